//! The unlogged base of a restored table.

use forebay_archive::format::{Section, seal, unseal};
use forebay_core::table::Restore;

use super::*;

impl Setup {
    /// The table was restored. Its base takes some seconds, and several segments for each partition.
    fn restored(seed: u64) -> Setup {
        let mut setup = Setup::new(seed);
        let restore =
            Restore { source_table: "old".into(), backup: None, unix_millis: 1, job: None };
        setup.model.definition.borrow_mut().as_mut().unwrap().settings.restore = Some(restore);
        setup.pump_options.segment_bytes = 500;
        setup.pump_options.copy_bytes_per_second = 800;
        setup
    }

    fn logged_copies(&self) -> usize {
        self.model.partitions.borrow().iter().map(|it| it.logged_copies).sum()
    }

    /// The paths of the segments that hold unlogged bases.
    fn base_segments(&self) -> Vec<String> {
        let mut paths = self.paths("/log/");
        paths.retain(|path| {
            let body = unseal(path, &self.world.objects.contents()[path]).unwrap();
            let run = Section::parse_all(&body).unwrap()[0].run;
            run.group == run.unlogged_base().group
        });
        paths
    }

    /// Writes until every partition's base is complete, and returns a time after that.
    async fn write_until_restorable(&self) -> u64 {
        while self.archive.timeline(TABLE).await.unwrap().windows().is_empty() {
            self.write_for(200).await;
        }
        self.write_for(500).await;
        self.settle().await
    }

    /// Restores to a hundred times up to `last`. Exactly those from the first restorable time on must succeed.
    async fn restore_all_until(&self, last: u64) {
        let first = self.archive.timeline(TABLE).await.unwrap().earliest_micros().unwrap();
        let times = (0..=100).map(|at| last - (last - world::START_MICROS) * at / 100);
        for time in times.chain([first - 1, first]) {
            assert_eq!(self.restore(time).await.is_ok(), time >= first, "{time}, from {first}");
        }
    }
}

#[test]
fn what_an_earlier_release_would_take_for_corrupt_has_a_format_that_it_rejects() {
    let setup = Setup::restored(1);
    setup.run_sharing(async {
        setup.write_until_restorable().await;
        setup.archive.update_index(&setup.archive.view(TABLE).await.unwrap()).await.unwrap();
        let objects = setup.world.objects.contents().clone();
        let is_rejected = |path: &String| objects[path][12] > 4;
        assert!(setup.base_segments().iter().all(is_rejected));
        assert!(is_rejected(setup.paths("/indexes/").last().unwrap()));
        let others = setup.paths("/log/").len() - setup.base_segments().len();
        let rejected = setup.paths("/log/").iter().filter(|it| is_rejected(it)).count();
        // Of the others, only those that complete a base.
        assert!((1..others).contains(&(rejected - setup.base_segments().len())));
    });
}

#[test]
fn a_restored_table_is_archived_amid_writes_without_logging_an_item() {
    let setup = Setup::restored(1);
    setup.run_sharing(async {
        let last = setup.write_until_restorable().await;
        assert_eq!(setup.logged_copies(), 0);
        assert!(setup.base_segments().len() > 4);
        setup.restore_all_until(last).await;
        setup.restore_by_ranges(last).await.unwrap();
        let timeline = setup.archive.timeline(TABLE).await.unwrap();
        let half = setup.model.partitions.borrow()[0].range.clone();
        assert!(timeline.narrowed(&half).check(last).is_ok());

        // The child's keys are restorable through its parent's unlogged base.
        setup.model.split(0);
        setup.write_for(1000).await;
        setup.restore_all_until(setup.write_until_restorable().await).await;
        assert!(verify(&setup.archive, TABLE, EVERYTHING).await.unwrap().is_ok());
    });
}

#[test]
fn retention_deletes_an_unlogged_base_once_a_snapshot_replaces_it() {
    let setup = Setup::restored(2);
    setup.run_sharing(async {
        let first = setup.write_until_restorable().await;
        let last = setup.write_and_snapshot().await;
        expire(&setup.archive, &setup.table().await, Duration::from_secs(60), None).await.unwrap();
        setup.restore(first).await.unwrap();
        expire(&setup.archive, &setup.table().await, Duration::ZERO, None).await.unwrap();
        assert_eq!(setup.base_segments(), [""; 0]);
        assert!(setup.restore(first).await.is_err() && first < last);
        setup.restore(setup.write_until_restorable().await).await.unwrap();
        assert!(verify(&setup.archive, TABLE, EVERYTHING).await.unwrap().is_ok());
        assert_eq!(setup.logged_copies(), 0);
    });
}

#[test]
fn the_copy_sweep_takes_over_an_unlogged_base_that_its_leader_has_forgotten() {
    let setup = Setup::restored(3);
    setup.run(async |_| {
        while setup.base_segments().len() < 2 {
            setup.write_for(20).await;
        }
        setup.model.partitions.borrow_mut().iter_mut().for_each(|it| it.unlogged_base = None);
        let last = setup.write_until_restorable().await;
        assert!(setup.logged_copies() > 40);
        setup.restore_all_until(last).await;
        assert!(verify(&setup.archive, TABLE, EVERYTHING).await.unwrap().is_ok());
    });
}

#[test]
fn a_lost_segment_of_an_unlogged_base_fails_restores_and_leads_to_a_new_base() {
    for (is_indexed, is_last) in [(false, false), (false, true), (true, false), (true, true)] {
        let setup = Setup::restored(4);
        setup.run(async |_| {
            let before = setup.write_until_restorable().await;
            if is_indexed {
                setup
                    .archive
                    .update_index(&setup.archive.view(TABLE).await.unwrap())
                    .await
                    .unwrap();
            }
            let segments = setup.base_segments();
            let lost = &segments[if is_last { segments.len() - 1 } else { 0 }];
            setup.world.objects.contents().remove(lost);
            match setup.restore(before).await.unwrap_err() {
                Error::NotRestorable { cause: GapCause::Lost, .. } if !is_indexed => {}
                Error::LostRecords { .. } if is_indexed => {}
                error => panic!("{error}"),
            }
            assert!(!verify(&setup.archive, TABLE, STORE).await.unwrap().is_ok());
            setup.restore_all_until(setup.write_until_restorable().await).await;
        });
    }
}

#[test]
fn an_index_finds_a_segment_of_an_unlogged_base_that_later_segments_have_overtaken() {
    let setup = Setup::restored(5);
    setup.run(async |_| {
        while setup.base_segments().is_empty() {
            setup.write_for(20).await;
        }
        // To the index, this is an upload that takes a second.
        let path = setup.base_segments().remove(0);
        setup.world.pause(20).await;
        let late = setup.world.objects.contents().remove(&path).unwrap();
        let mut index = Index::default();
        for _ in 0..4 {
            setup.write_for(300).await;
            setup.archive.refreshed_timeline(TABLE, &mut index).await.unwrap();
        }
        assert!(setup.model.partitions.borrow().iter().all(|it| it.unlogged_base.is_some()));
        setup.world.objects.contents().insert(path, late);
        let last = setup.write_until_restorable().await;
        setup.archive.refreshed_timeline(TABLE, &mut index).await.unwrap().check(last).unwrap();
    });
}

#[test]
fn a_restore_fails_if_an_earlier_release_has_dropped_the_unlogged_base_from_the_index() {
    let setup = Setup::restored(6);
    setup.run(async |_| {
        let last = setup.write_until_restorable().await;
        setup.archive.update_index(&setup.archive.view(TABLE).await.unwrap()).await.unwrap();
        let path = setup.paths("/indexes/").pop().unwrap();
        let json = unseal(&path, &setup.world.objects.contents()[&path]).unwrap();
        let json = String::from_utf8(json).unwrap().replace("unlogged_base_end", "unknown");
        setup.world.objects.contents().insert(path.clone(), seal(&path, json.as_bytes()));
        let error = setup.restore(last).await.unwrap_err();
        assert!(matches!(error, Error::Conflict { .. }), "{error}");
    });
}
