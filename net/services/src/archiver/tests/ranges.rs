//! Snapshots in ranges, pins, and history that vanishes.

use futures_util::future::join;

use super::idle::brisk;
use super::*;
use crate::backup::SystemClient;
use crate::backup::tasks::run_tasks;
use crate::scheduler::JobKind;

impl Setup {
    fn system(&self) -> SystemClient {
        SystemClient::new(
            Rc::new(Client { model: self.model.clone(), nodes: vec![0] }),
            self.world.clone(),
        )
    }

    /// Runs the nodes' workers.
    pub(super) async fn take_tasks(&self) {
        let serve =
            async |node| run_tasks(&self.client([node]), &self.system(), &self.archive).await;
        join_all((0..NODES).map(serve)).await;
    }

    /// Runs maintenance, and the workers that take its tasks.
    pub(super) async fn maintain(&self, maintenance: &Maintenance) {
        join(maintenance.run(), self.take_tasks()).await;
    }

    pub(super) fn run_sharing(&self, test: impl Future<Output = ()>) {
        self.run(async |_| beside(self.take_tasks(), test).await);
    }

    pub(super) fn work(&self, owner: Owner) -> Work {
        self.system().coordinator(JobKind::Backup, "orders", "").work(
            &self.archive,
            TABLE.cluster,
            owner,
        )
    }

    /// Like [`Setup::restore`].
    pub(super) async fn restore_by_ranges(&self, time_micros: u64) -> Result<(), Error> {
        let (work, mut all) = (self.work(Owner::Command(self.world.random())), Vec::new());
        let recipe = self.archive.timeline(TABLE).await?.recipe(time_micros)?;
        for part in work.divide(&[recipe], 0.0..1.0).await?.remove(0) {
            let mut items = part.items(&self.archive).await?;
            while let Some(batch) = items.next_batch().await? {
                all.extend(batch.iter().map(|(key, item)| (key.to_vec(), item.to_vec())));
            }
        }
        assert_eq!(all, Vec::from_iter(self.model.contents_at(time_micros)));
        work.clear().await
    }

    pub(super) async fn verify_by_ranges(
        &self,
        options: VerifyOptions,
    ) -> Result<Verification, Error> {
        verify_with(&self.archive, TABLE, options, Some(&self.work(Owner::Verification(TABLE.id))))
            .await
    }

    pub(super) async fn write_and_snapshot(&self) -> u64 {
        self.write_for(1000).await;
        let time_micros = self.settle().await;
        let result = self.verify_by_ranges(SNAPSHOT).await.unwrap();
        assert!(result.is_ok() && result.compared_partitions == result.partitions, "{result:?}");
        time_micros
    }

    pub(super) async fn pin(&self, time_micros: u64) -> (Backup, Recipe) {
        let begun = self
            .archive
            .begin_backup(self.table().await, "monday", Some(time_micros))
            .await
            .unwrap();
        secure_backup(&self.archive, &self.client(0..NODES), &begun, PATIENCE).await.unwrap()
    }

    /// The format version of the last object in a folder. Released binaries reject all above 2.
    fn version(&self, folder: &str) -> u8 {
        let path = self.paths(folder).pop().unwrap();
        self.world.objects.contents()[&path][12]
    }
}

#[test]
fn ranges_follow_an_older_snapshot_splits_and_hours_of_writes_to_one_key() {
    let setup = Setup::new(1);
    setup.run_sharing(async {
        let mut times = vec![setup.settle().await];
        verify(&setup.archive, TABLE, SNAPSHOT).await.unwrap();
        assert_eq!(setup.version("/snapshots/"), 1);
        for parent in [0, 2] {
            setup.model.split(parent);
            times.extend([setup.write_for(200).await, setup.write_and_snapshot().await]);
        }
        (0..200).for_each(|_| setup.model.write(1));
        setup.settle().await;
        setup.world.skip(Duration::from_secs(3600));
        times.push(setup.write_and_snapshot().await);
        for time in times {
            setup.restore(time).await.unwrap();
            setup.restore_by_ranges(time).await.unwrap();
        }
        assert!(setup.verify_by_ranges(EVERYTHING).await.unwrap().is_ok());
        assert_eq!(setup.version("/snapshots/"), 3);
        assert!(
            setup.paths("/list").len() > 10
                && setup.paths("/work/").is_empty()
                && setup.paths("/pins/").is_empty()
        );
    });
}

#[test]
fn tasks_report_a_lost_chunk_or_segment_and_a_mismatch() {
    let setup = Setup::new(2);
    let lose = |part: &str| {
        setup.paths(part).pop().inspect(|it| drop(setup.world.objects.contents().remove(it)))
    };
    setup.run_sharing(async {
        setup.write_and_snapshot().await;
        setup.write_for(1000).await;
        let list = lose("/list").unwrap();
        assert!(setup.verify_by_ranges(STORE).await.unwrap().problems[0].contains(&list));
        setup.model.partitions.borrow_mut()[1].items.pop_first();
        let time = setup.settle().await;
        assert_eq!(setup.verify_by_ranges(SNAPSHOT).await.unwrap().mismatches.len(), 1);
        assert_eq!(setup.paths("/ranges").len(), 1);

        setup.archive.update_index(&setup.archive.view(TABLE).await.unwrap()).await.unwrap();
        lose(&setup.paths("/log/")[4]);
        assert!(matches!(setup.restore_by_ranges(time).await, Err(Error::LostRecords { .. })));
    });
}

#[test]
fn a_pin_holds_against_a_deposed_leader_deletion_and_adoption_until_its_backup_is_copied() {
    let (setup, mut pinned) = (Setup::new(3), None);
    let Setup { archive, world, .. } = &setup;
    setup.run_sharing(async {
        setup.write_and_snapshot().await;
        let (time, later) = (setup.write_for(500).await, setup.write_and_snapshot().await);
        let stale = archive.timeline(TABLE).await.unwrap();
        pinned = Some(setup.pin(time).await);
        assert_eq!(setup.version("/indexes/"), 3);
        // It has decided before the pin, and acts after it.
        archive.expire_before(&stale, later).await.unwrap();
        let (backup, _) = pinned.as_ref().unwrap();
        let work = setup.work(Owner::Command(1));
        work.pinned("restore", backup.recipe(archive)).await.unwrap();
        work.clear().await.unwrap();
        let second = archive.begin_backup(setup.table().await, "late", Some(time)).await.unwrap();
        second.pin(archive, &stale.recipe(time).unwrap()).await.unwrap_err();
        assert_eq!(archive.backup(None, &second.id).await.unwrap().time_micros(), None);
        archive.backups_of(TABLE.cluster).delete(&second.id).await.unwrap();
    });
    let (backup, recipe) = pinned.unwrap();
    setup.model.definition.take();
    let maintenance =
        setup.maintenance(MaintenanceOptions { retention: Duration::from_secs(1), ..brisk() });
    world.block_on(beside(setup.maintain(&maintenance), async {
        world.pause(20_000).await;
        let [pin] = &maintenance.pins()[..] else { panic!() };
        assert!(
            pin.owner == Owner::Backup(backup.id.clone())
                && pin.created_micros >= Some(backup.created_micros)
        );
        expire_folder(archive, TABLE.cluster, Duration::ZERO).await.unwrap();
        setup.compare(&archive.replay_recipe(&recipe).await.unwrap()).await.unwrap();
        let work = setup.work(Owner::Backup(backup.id.clone()));
        let backup = copy_backup(archive, &backup, &recipe, Some(&work)).await.unwrap();
        world.pause(60_000).await;
        assert_eq!(setup.paths(""), [setup.paths("/backup"), setup.paths("/catalog/")].concat());
        assert!(maintenance.statuses().is_empty() && maintenance.pins().is_empty());
        setup.compare(&backup.replay(archive).unwrap()).await.unwrap();
        assert!(
            serde_json::json!(backup)["contents"].is_null(),
            "released binaries must find no items"
        );
    }));
}

#[test]
fn two_leaders_that_pin_and_copy_at_once_leave_an_intact_backup() {
    let setup = Setup::new(7);
    let archive = &setup.archive;
    setup.run_sharing(async {
        let time = setup.write_and_snapshot().await;
        let recipe = async || archive.timeline(TABLE).await.unwrap().recipe(time).unwrap();
        let (first, _, second) = (recipe().await, setup.write_for(1000).await, recipe().await);
        let begun = archive.begin_backup(setup.table().await, "twice", Some(time)).await.unwrap();
        // Each reads back what the other has written.
        setup.world.store_millis.set(200);
        let lead = async |recipe| {
            let (pinned, work) = (
                begun.pin(archive, recipe).await.unwrap(),
                setup.work(Owner::Backup(begun.id.clone())),
            );
            pinned.recipe(archive).await.unwrap();
            copy_backup(archive, &pinned, recipe, Some(&work)).await
        };
        assert!(
            join_all([&first, &second].map(|it| Box::pin(lead(it))))
                .await
                .iter()
                .any(Result::is_ok)
        );
        setup
            .compare(&archive.backup(None, &begun.id).await.unwrap().replay(archive).unwrap())
            .await
            .unwrap();
    });
}

#[test]
fn an_unreadable_pin_suspends_expiry() {
    let setup = Setup::new(4);
    setup.run_sharing(async {
        setup.write_and_snapshot().await;
        setup.pin(setup.write_for(500).await).await;
        let (pin, oldest) = (setup.paths("/pins/").remove(0), setup.paths("/log/").remove(0));
        let intact = setup.world.objects.contents().remove(&pin).unwrap();
        for (path, object, kept) in [
            (pin.replace("backup", "later"), &intact[..], 1),
            (pin.clone(), b"cut", 1),
            (pin, &intact, 0),
        ] {
            setup.world.objects.contents().insert(path.clone(), object.to_vec());
            let expired = expire(&setup.archive, &setup.table().await, Duration::ZERO, None).await;
            assert_eq!((expired.is_err(), setup.paths(&oldest).len()), (kept == 1, kept));
            setup.world.objects.contents().remove(&path);
        }
    });
}

#[test]
fn an_emptied_folder_is_a_gap_also_for_a_new_leader_and_a_deleted_table() {
    let setup = Setup::vouching(5);
    let empty = || setup.world.objects.contents().retain(|path, _| !path.contains("/tables/"));
    let lead = async || {
        let maintenance = setup.maintenance(brisk());
        beside(maintenance.run(), setup.world.pause(20_000)).await;
        maintenance.statuses().remove(0)
    };
    setup.run_sharing(async {
        let from_micros = lead().await.windows[0].from_micros;
        empty();
        let TableStatus { windows, gaps, problems, .. } = lead().await;
        assert_eq!(
            (gaps[0].from_micros, gaps[0].until_micros),
            (from_micros, Some(windows[0].from_micros - 1))
        );
        assert!(problems.iter().any(|it| it.contains("vanished")), "{problems:?}");
        assert_eq!(setup.gap_causes().await, [GapCause::Lost]);
        setup.archive.table_folder(TABLE).clear_findings().await.unwrap();
        assert_eq!(lead().await.gaps, []);
    });
    setup.model.definition.take();
    empty();
    assert_eq!(setup.world.block_on(lead()).gaps.len(), 1);
}

#[test]
fn a_deleted_table_that_loses_its_last_or_first_times_has_a_gap() {
    let (setup, mut older) = (Setup::new(8), None);
    setup.run_sharing(async {
        setup.settle().await;
        older = Some(setup.world.objects.contents().clone());
        setup.write_and_snapshot().await;
        setup.write_for(1000).await;
        setup.settle().await;
    });
    setup.model.definition.take();
    let lead = || {
        let maintenance = setup.maintenance(brisk());
        setup.world.block_on(beside(maintenance.run(), setup.world.pause(10_000)));
        maintenance.statuses().remove(0)
    };
    let before = lead();
    assert!(before.gaps.is_empty() && before.problems.is_empty());
    let mut newer = std::mem::replace(&mut *setup.world.objects.contents(), older.clone().unwrap());
    let after = lead();
    assert!(after.gaps[0].cause == GapCause::Lost && after.problems[0].contains("vanished"));
    let catalog = crate::backup::Catalog { archive: setup.archive.clone(), own: None, only: None };
    let latest = catalog.find("orders", None, &forebay_dynamodb::backup::RestorePoint::Latest);
    assert!(setup.world.block_on(latest).unwrap_err().message.contains("nearest restorable time"));
    assert_eq!(after.gaps[0].until_micros, Some(before.windows[0].until_micros));

    let is_early =
        |path: &String| path.contains("/log/") && older.iter().any(|it| it.contains_key(path));
    newer.retain(|path, _| !is_early(path) && !path.contains("/indexes/"));
    *setup.world.objects.contents() = newer;
    assert_eq!(lead().gaps[0].from_micros, before.windows[0].from_micros);
}

#[test]
fn a_restore_pins_its_source_in_an_adopted_folder() {
    let (setup, own, mut time) = (Setup::new(9), ClusterId([7; 16]), 0);
    setup.run_sharing(async { time = setup.write_and_snapshot().await });
    let archive = &setup.archive.adopted_by(own);
    let work = setup.system().coordinator(JobKind::Restore, "again", "").work(
        &setup.archive,
        own,
        Owner::Restore(1),
    );
    setup.world.block_on(async {
        work.pinned("source", async { archive.timeline(TABLE).await?.recipe(time) }).await.unwrap();
        expire_folder(archive, TABLE.cluster, Duration::ZERO).await.unwrap();
        setup.restore(time).await.unwrap();
        work.clear().await.unwrap();
        expire_folder(archive, TABLE.cluster, Duration::ZERO).await.unwrap();
        assert_eq!(setup.paths("/tables/"), [""; 0]);
    });
}

#[test]
fn an_estimate_leaves_out_the_log_that_a_snapshot_has_replaced() {
    let setup = Setup::new(10);
    setup.run_sharing(async {
        setup.write_for(30_000).await;
        setup.write_and_snapshot().await;
        let (time, timeline) = (setup.settle().await, setup.archive.timeline(TABLE).await.unwrap());
        let estimate = setup.archive.recipe(&timeline, time).await.unwrap().estimated_bytes();
        assert!(4 * estimate < timeline.recipe(time).unwrap().estimated_bytes());
    });
}

#[test]
fn a_pump_overlaps_a_busy_tables_segments_and_the_index_reads_only_their_outlines() {
    let millis = [300, 1 << 20].map(|sort_bytes| {
        let mut setup = Setup::new(6);
        setup.archive.limits.sort_bytes = sort_bytes;
        (0..5).flat_map(|round| 0..2 << round).for_each(|parent| setup.model.split(parent));
        setup.pump_options.interval = Duration::from_secs(3600);
        let pump = setup.pump(0..NODES);
        setup.world.block_on(beside(pump.run(), async {
            pump.flush(None, PATIENCE).await.unwrap();
            let mut index = Index::default();
            setup.archive.logged_timeline(TABLE, &mut index).await.unwrap();
            setup.world.store_millis.set(100);
            (0..10_000).for_each(|_| setup.model.write(1000));
            let (began, time_micros) = (setup.world.elapsed(), setup.world.now_micros());
            // A long flush would ask for more ticks than such small segments can carry.
            while pump.stats().tables[0].uploaded_records < 10_000 {
                assert!(setup.world.elapsed() < began + 5 * PATIENCE);
                setup.world.pause(50).await;
            }
            let took = setup.world.elapsed() - began;
            setup.world.store_millis.set(0);
            pump.flush(None, PATIENCE).await.unwrap();
            setup.world.segment_gets.set(0);
            setup
                .archive
                .logged_timeline(TABLE, &mut index)
                .await
                .unwrap()
                .check(time_micros)
                .unwrap();
            assert!(setup.world.segment_gets.get() < 5);
            setup.restore(time_micros).await.unwrap();
            took.as_millis()
        }))
    });
    assert!(2 * millis[1] < millis[0], "{millis:?}");
}

forebay_core::catches! {
    IgnorePins => a_pin_holds_against_a_deposed_leader_deletion_and_adoption_until_its_backup_is_copied,
}
