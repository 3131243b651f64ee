//! Backups whose table is deleted, whose objects are put back, or which the store does not serve.

use std::collections::BTreeMap;

use forebay_dynamodb::backup::{BackupAction, BackupCall, BackupDefect};

use super::*;
use crate::archiver::tests::idle::brisk;
use crate::backup::Catalog;

/// Longer than several rounds of maintenance.
const ROUNDS_MILLIS: u64 = 10_000;

impl Setup {
    async fn back_up(&self) -> Backup {
        let time_micros = self.settle().await;
        let begun =
            self.archive.begin_backup(self.table().await, "monday", Some(time_micros)).await;
        self.finish(&begun.unwrap()).await.unwrap()
    }

    /// What DescribeBackup finds wrong with a backup that has a manifest.
    async fn defect(&self, backup: &Backup) -> Option<BackupDefect> {
        let catalog = Catalog { archive: self.archive.clone(), own: None, only: None };
        let action = BackupAction::Describe(backup.id.clone());
        catalog.serve(BackupCall::new("orders", action)).await.unwrap().backups[0].defect
    }

    /// Removes the objects whose paths contain `part`, and returns them.
    fn take_objects(&self, part: &str) -> BTreeMap<String, Vec<u8>> {
        self.world.objects.contents().extract_if(.., |path, _| path.contains(part)).collect()
    }
}

#[test]
fn a_call_for_one_table_id_reaches_no_backup_of_a_namesake() {
    let setup = Setup::new(1);
    setup.run(async |_| {
        let id = setup.back_up().await.id;
        let catalog = Catalog { archive: setup.archive.clone(), own: None, only: None };
        let fault = async |action, table_id| {
            let call = BackupCall { table_id: Some(table_id), ..BackupCall::new("orders", action) };
            catalog.serve(call).await.err().map(|it| it.fault)
        };
        let restore = serde_json::json!({ "restore": {
            "point": { "backup": id }, "target": "copy", "capacity": null, "enforce_capacity": false,
        } });
        let restore = serde_json::from_value(restore).unwrap();
        let describe = BackupAction::Describe(id.clone());
        for action in [restore, BackupAction::Delete(id), describe.clone()] {
            assert_eq!(fault(action, TABLE.id + 1).await, Some(forebay_dynamodb::backup::BackupFault::NoBackup));
        }
        assert_eq!(fault(describe, TABLE.id).await, None);
    });
}

#[test]
fn rights_on_its_table_do_not_delete_an_operators_backup() {
    let setup = Setup::new(1);
    setup.run(async |_| {
        let mut backup = Backup::new(
            &*setup.world,
            ArchivedTable::new(TABLE.cluster, model::definition()),
            "monday",
            None,
        );
        backup.maker = Some(Maker::Operator);
        let delete = BackupAction::Delete(backup.begin(&setup.archive).await.unwrap().id);
        let catalog = Catalog { archive: setup.archive.clone(), own: None, only: None };
        let refused = catalog.serve(BackupCall::new("orders", delete.clone())).await.unwrap_err();
        assert!(refused.message.contains("an operator has made"), "{refused}");
        catalog.serve(BackupCall::of_operator("orders", delete)).await.unwrap();
    });
}

#[test]
fn a_young_tables_backup_completes_at_once_when_the_table_is_dropped_before_a_later_mark_is_archived()
 {
    let (mut setup, mut begun) = (Setup::new(1), None);
    setup.pump_options.copy_bytes_per_second = 300;
    setup.run(async |_| {
        let table = ArchivedTable::new(TABLE.cluster, model::definition());
        begun = begin_backup(&setup.archive, &setup.client(0..NODES), table, "last").await.ok();
        setup.settle().await;
    });
    let (begun, cluster, began) = (begun.unwrap(), setup.client(0..NODES), setup.world.elapsed());
    let drop_table = async {
        setup.world.pause(3000).await;
        setup.model.definition.take();
        std::future::pending::<()>().await
    };
    setup.world.block_on(beside(drop_table, async {
        let backup = finish_backup(&setup.archive, &cluster, &begun, 30 * PATIENCE).await.unwrap();
        assert!(backup.time_micros() > begun.marked_micros, "its first mark precedes the base");
        assert!(setup.world.elapsed() < began + Duration::from_secs(5));
        setup.compare(&backup.replay(&setup.archive).unwrap()).await.unwrap();
    }));
}

#[test]
fn a_backup_fails_for_good_if_its_table_was_dropped_without_reaching_the_archive() {
    let setup = Setup::new(2);
    setup.model.definition.take();
    setup.world.block_on(async {
        for marked_micros in [None, Some(setup.world.now_micros())] {
            let table = ArchivedTable::new(TABLE.cluster, model::definition());
            let begun = setup.archive.begin_backup(table, "stuck", marked_micros).await.unwrap();
            assert!(matches!(setup.finish(&begun).await, Err(Error::UnknownTable(_))));
        }
    });
}

#[test]
fn an_old_unfinished_backup_without_a_hold_resumes_only_if_its_own_time_is_restorable() {
    let setup = Setup::new(2);
    setup.run(async |_| {
        let (time_micros, archive) = (setup.settle().await, &setup.archive);
        let young = archive.begin_backup(setup.table().await, "monday", None).await.unwrap();
        assert!(crate::archiver::may_resume_backup(archive, &young).await.unwrap());
        for (marked_micros, resumes) in [(None, false), (Some(1), false), (Some(time_micros), true)]
        {
            let mut old = young.clone();
            (old.created_micros, old.marked_micros) = (1, marked_micros);
            assert_eq!(crate::archiver::may_resume_backup(archive, &old).await.unwrap(), resumes);
        }
    });
}

#[test]
fn a_deleted_backup_can_be_put_back_in_any_order_while_maintenance_runs() {
    let setup = Setup::new(3);
    let (archive, world, maintenance) = (&setup.archive, &setup.world, setup.maintenance(brisk()));
    let test = async {
        let backup = setup.back_up().await;
        let mut copy = world.objects.contents().clone();
        copy.retain(|path, _| path.contains(&backup.id));
        for are_chunks_first in [true, false] {
            archive.backups_of(TABLE.cluster).delete(&backup.id).await.unwrap();
            assert_eq!(setup.paths(&backup.id), [""; 0], "the intent has ended too");
            let (first, rest): (Vec<_>, Vec<_>) = copy
                .clone()
                .into_iter()
                .partition(|it| it.0.contains("chunks/") == are_chunks_first);
            world.objects.contents().extend(first);
            world.pause(ROUNDS_MILLIS).await;
            match are_chunks_first {
                true => assert_eq!(maintenance.unexplained_backups(), [&*backup.id]),
                false => {
                    assert_eq!(setup.defect(&backup).await, Some(BackupDefect::MissingObjects))
                }
            }
            world.objects.contents().extend(rest);
            world.pause(ROUNDS_MILLIS).await;
            assert_eq!(setup.defect(&backup).await, None);
            setup.compare(&backup.replay(archive).unwrap()).await.unwrap();
        }
        setup.take_objects("/backups/");
        archive.backups_of(TABLE.cluster).delete_unexplained(&backup.id).await.unwrap();
        world.pause(ROUNDS_MILLIS).await;
        assert_eq!(setup.paths(&backup.id), [""; 0]);
    };
    setup.run(async |_| beside(setup.maintain(&maintenance), test).await);
}

#[test]
fn an_old_intent_that_is_put_back_after_its_backup_deletes_nothing() {
    let setup = Setup::new(4);
    let (archive, world) = (&setup.archive, &setup.world);
    setup.run(async |_| {
        let backup = setup.back_up().await;
        let (objects, copy) = (setup.paths("/backup"), world.objects.contents().clone());
        archive.backups_of(TABLE.cluster).forget(&backup.id).await.unwrap();
        world.objects.contents().extend(copy.into_iter().filter(|it| it.0.contains("/backups/")));
        beside(setup.maintenance(brisk()).run(), world.pause(7 * ROUNDS_MILLIS)).await;
        assert_eq!((setup.paths("/backup"), setup.paths("/deletions/")), (objects, Vec::new()));
    });
}

#[test]
fn maintenance_deletes_the_chunks_that_a_cancelled_backups_tasks_write_late() {
    let setup = Setup::new(5);
    let (archive, world) = (&setup.archive, &setup.world);
    setup.run(async |_| {
        let time_micros = setup.settle().await;
        let begun = archive.begin_backup(setup.table().await, "late", None).await.unwrap();
        archive.backups_of(TABLE.cluster).delete(&begun.id).await.unwrap();
        let recipe = archive.timeline(TABLE).await.unwrap().recipe(time_micros).unwrap();
        begun.write(archive, &recipe, None).await.unwrap_err();
        assert!(!setup.paths("/backup-chunks/").is_empty());
        beside(setup.maintenance(brisk()).run(), world.pause(7 * ROUNDS_MILLIS)).await;
        assert_eq!(setup.paths(&begun.id), [""; 0]);
    });
}

#[test]
fn a_pinned_backup_keeps_its_pin_while_its_manifests_are_away() {
    let setup = Setup::new(6);
    setup.run_sharing(async {
        let (backup, _) = setup.pin(setup.write_and_snapshot().await).await;
        let (manifests, maintenance) =
            (setup.take_objects("/backups/"), setup.maintenance(brisk()));
        beside(setup.maintain(&maintenance), setup.world.pause(ROUNDS_MILLIS)).await;
        assert_eq!(maintenance.unexplained_backups(), [&*backup.id]);
        setup.world.objects.contents().extend(manifests);
        assert_eq!(setup.defect(&backup).await, None);
        setup.take_objects("/pins/");
        assert_eq!(setup.defect(&backup).await, Some(BackupDefect::MissingObjects));
    });
}

/// A store whose objects with this part in their paths are in Glacier.
struct Cold(Rc<World>, String);

impl Objects for Cold {
    fn put<'a>(
        &'a self,
        path: &'a str,
        bytes: Vec<u8>,
    ) -> LocalBoxFuture<'a, Result<(), ObjectError>> {
        self.0.put(path, bytes)
    }

    fn get<'a>(&'a self, path: &'a str) -> LocalBoxFuture<'a, Result<Vec<u8>, ObjectError>> {
        match path.contains(&self.1) {
            true => Box::pin(async { Err(ObjectError::Cold("403".into())) }),
            false => self.0.get(path),
        }
    }

    fn list<'a>(&'a self, folder: &'a str) -> LocalBoxFuture<'a, Result<Vec<Entry>, ObjectError>> {
        self.0.list(folder)
    }

    fn delete<'a>(&'a self, path: &'a str) -> LocalBoxFuture<'a, Result<(), ObjectError>> {
        self.0.delete(path)
    }
}

#[test]
fn a_cold_object_is_reported_as_unread_and_stops_neither_other_checks_nor_the_snapshot() {
    let setup = Setup::new(7);
    setup.run(async |_| {
        let (cold, corrupt) = (setup.back_up().await, setup.back_up().await);
        setup.take_objects(&setup.paths(&format!("chunks/{}", corrupt.id))[0]);
        verify(&setup.archive, TABLE, SNAPSHOT).await.unwrap();
        let snapshot = setup.paths("/chunks/").remove(0);
        let (chunks, manifest) = (format!("chunks/{}", cold.id), format!("{}.complete", cold.id));
        for part in [chunks, manifest, snapshot, setup.paths("/log/").remove(0)] {
            setup.write_for(100).await;
            setup.settle().await;
            setup.archive.update_index(&setup.archive.view(TABLE).await.unwrap()).await.unwrap();
            let archive =
                Archive::new(Rc::new(Cold(setup.world.clone(), part)), setup.world.clone());
            let snapshots = setup.paths("/snapshots/").len();
            verify(&archive, TABLE, VerifyOptions { reads_everything: true, ..SNAPSHOT })
                .await
                .unwrap();
            assert_eq!(setup.paths("/snapshots/").len(), snapshots + 1);
            // A verification that reads no backup keeps both reports.
            let Verification { unread, .. } = verify(&archive, TABLE, STORE).await.unwrap();
            assert!(unread.len() == 1 && unread[0].contains("Glacier"), "{unread:?}");
            let problems = archive.status(&setup.table().await).await.unwrap().problems;
            assert!(problems.len() == 1 && problems[0].contains(&corrupt.id), "{problems:?}");
        }
    });
}

#[test]
fn a_listing_of_exports_leaves_out_a_corrupt_or_cold_record_and_fails_in_an_outage() {
    let setup = Setup::new(8);
    setup.world.block_on(async {
        let archive =
            Archive::new(Rc::new(Cold(setup.world.clone(), "cold".into())), setup.world.clone());
        let [stored, read] =
            [&setup.archive, &archive].map(|it| JobRecords::new(it, TABLE.cluster, "export"));
        for id in ["cold", "corrupt", "intact"] {
            stored.begin(id, &7).await.unwrap();
        }
        let path = setup.paths("corrupt").remove(0);
        setup.world.objects.contents().insert(path, b"garbage".to_vec());
        for id in ["cold", "corrupt"] {
            read.get::<u8>(id).await.unwrap_err();
            assert_eq!(read.get_listed::<u8>(id).await.unwrap(), None);
        }
        assert_eq!(read.get_listed::<u8>("intact").await.unwrap(), Some(7));
        setup.world.is_store_down.set(true);
        read.get_listed::<u8>("intact").await.unwrap_err();
    });
}

forebay_core::catches! {
    DeleteWithoutIntent => a_deleted_backup_can_be_put_back_in_any_order_while_maintenance_runs,
}
