//! Backups and restores of a table in which a wrong clock has left timestamps in the future.

use super::*;
use crate::archiver::ahead::AheadWatch;
use crate::archiver::marks::mark;

const DAY_MICROS: u64 = 86_400_000_000;

impl Setup {
    async fn begin(&self) -> Backup {
        let table =
            ArchivedTable::new(TABLE.cluster, self.model.definition.borrow().clone().unwrap());
        begin_backup(&self.archive, &self.client(0..NODES), table, "nightly").await.unwrap()
    }

    pub(super) async fn finish(&self, begun: &Backup) -> Result<Backup, Error> {
        finish_backup(&self.archive, &self.client(0..NODES), begun, PATIENCE).await
    }

    /// What the clients have written.
    fn written(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        Vec::from_iter(self.model.contents_at(u64::MAX))
    }

    async fn backed_up(&self, begun: &Backup) -> Vec<(Vec<u8>, Vec<u8>)> {
        let backup = self.finish(begun).await.unwrap();
        read(&backup.replay(&self.archive).unwrap(), None).await.unwrap()
    }

    /// The first round of a node that has just started.
    async fn watch(&self) {
        AheadWatch::default().round(&self.archive, &self.client(0..NODES)).await.unwrap();
    }

    fn stamp_two_days_ahead(&self, partition: usize) {
        self.model.raise(partition, self.world.now_micros() + 2 * DAY_MICROS);
    }
}

#[test]
fn a_backup_has_exactly_the_writes_before_its_request_although_timestamps_are_in_the_future() {
    for ahead in 0..2 {
        let setup = Setup::new(20);
        setup.run(async |_| {
            setup.settle().await;
            setup.stamp_two_days_ahead(ahead);
            // The other partition's records go into segments that are named two days ahead, and then into earlier ones.
            for leader in [ahead as u16, 2] {
                setup.model.partitions.borrow_mut()[1 - ahead].leader = leader;
                setup.write_for(2000).await;
            }
            setup.model.split(ahead);
            let (written, begun) = (setup.written(), setup.begin().await);
            setup.write_for(1000).await;
            assert_eq!(setup.backed_up(&begun).await, written);
        });
    }
}

#[test]
fn a_backup_that_needs_a_base_is_complete_although_timestamps_are_in_the_future() {
    let setup = Setup::new(21);
    setup.run(async |_| {
        setup.settle().await;
        setup.stamp_two_days_ahead(0);
        setup.model.set_archive_disabled(true);
        setup.write_for(3000).await;
        assert_eq!(setup.backed_up(&setup.begin().await).await, setup.written());
    });
}

#[test]
fn a_backup_waits_for_a_lock_and_says_so() {
    let setup = Setup::new(22);
    setup.run(async |_| {
        setup.settle().await;
        let transaction = setup.model.prepare((0..9).map(model::key));
        setup.model.decide(transaction);
        setup.model.unlock_one(transaction);
        let begun = setup.begin().await;
        let error = setup.finish(&begun).await.unwrap_err().to_string();
        assert!(error.contains("a transaction holds a lock"), "{error}");
        while setup.model.unlock_one(transaction) {}
        assert_eq!(setup.backed_up(&begun).await, setup.written());
    });
}

#[test]
fn the_latest_time_keeps_up_with_timestamps_in_the_future_and_skipped_times_are_named() {
    let setup = Setup::new(23);
    let options =
        MaintenanceOptions { index_interval: Duration::from_secs(3), ..Default::default() };
    let maintenance = Maintenance::new(setup.archive.clone(), setup.client(0..NODES), options);
    let test = async {
        let before = setup.settle().await;
        setup.write_for(2000).await;
        setup.stamp_two_days_ahead(1);
        let during = setup.write_for(200).await;
        setup.write_for(3000).await;
        setup.world.pause(3000).await;
        let timeline = setup.archive.timeline(TABLE).await.unwrap();
        let latest = setup.archive.replay(&timeline, timeline.latest_micros().unwrap()).await;
        assert_eq!(read(&latest.unwrap(), None).await.unwrap(), setup.written());
        setup.archive.table_folder(TABLE).check_time_of_day(before).await.unwrap();
        let refused = setup.archive.table_folder(TABLE).check_time_of_day(during).await;
        assert!(matches!(refused, Err(Error::Skipped(_))), "{refused:?}");
        let recorded = setup.paths("/skipped/");
        setup.write_for(3000).await;
        assert_eq!(setup.paths("/skipped/"), recorded);
    };
    setup.run(async |_| beside(setup.maintain(&maintenance), test).await);
}

#[test]
fn the_tables_that_are_ahead_get_a_common_time_after_all_their_writes() {
    let setup = Setup::new(24);
    setup.run(async |_| _ = setup.settle().await);
    setup.model.split(0);
    for (table, partition) in (0..).zip(setup.model.partitions.borrow_mut().iter_mut()) {
        partition.table = table;
    }
    setup.stamp_two_days_ahead(0);
    setup.model.raise(1, setup.world.now_micros() + DAY_MICROS);
    let times = || [0, 1, 2].map(|at| setup.model.partitions.borrow()[at].feed.time_micros());
    let before = times();
    setup.world.block_on(setup.watch());
    let after = times();
    assert!(after[1] > before[0]);
    assert_eq!(after, [after[1], after[1], before[2]]);
}

#[test]
fn times_that_were_skipped_before_a_restart_are_named_too() {
    let setup = Setup::new(25);
    setup.run(async |_| {
        let before = setup.settle().await;
        (0..2).for_each(|partition| setup.stamp_two_days_ahead(partition));
        let during = setup.write_for(2000).await;
        setup.write_for(2000).await;
        setup.watch().await;
        setup.archive.table_folder(TABLE).check_time_of_day(before).await.unwrap();
        for skipped in [during, during + DAY_MICROS] {
            setup.archive.table_folder(TABLE).check_time_of_day(skipped).await.unwrap_err();
        }
    });
}

#[test]
fn a_backup_is_proved_complete_only_if_this_release_has_finished_it() {
    let setup = Setup::new(27);
    setup.run(async |_| {
        setup.settle().await;
        let begun = setup.archive.begin_backup(setup.table().await, "old", None).await.unwrap();
        let mut backup = setup.finish(&begun).await.unwrap();
        let source = crate::backup::Source {
            name: String::new(),
            key: TABLE,
            time_micros: 0,
            backup: Some(begun.id),
        };
        assert!(!source.is_unmarked(&setup.archive).await.unwrap());
        backup.marked_micros = None;
        setup
            .archive
            .store
            .put_verified(&setup.paths(".complete")[0], &serde_json::to_vec(&backup).unwrap())
            .await
            .unwrap();
        assert!(source.is_unmarked(&setup.archive).await.unwrap());
    });
}

#[test]
fn a_start_with_a_clock_that_is_behind_leaves_the_past_restorable() {
    let setup = Setup::new(26);
    setup.run(async |_| {
        let past = setup.settle().await;
        setup.write_for(2000).await;
        setup.model.skew_micros.set([-(DAY_MICROS as i64); 3]);
        setup.watch().await;
        setup.archive.table_folder(TABLE).check_time_of_day(past).await.unwrap();
    });
}

#[test]
fn marks_wait_for_a_partition_that_is_out_of_reach() {
    let setup = Setup::new(28);
    setup.run(async |_| {
        setup.settle().await;
        for (leader, partition) in (0..).zip(setup.model.partitions.borrow_mut().iter_mut()) {
            partition.leader = leader;
        }
        let runtime = &**setup.archive.runtime();
        let error = mark(&setup.client(0..1), runtime, TABLE.id, PATIENCE).await.unwrap_err();
        assert!(error.to_string().contains("a partition has no leader"), "{error}");
        mark(&setup.client(0..NODES), runtime, TABLE.id, PATIENCE).await.unwrap();
        for (nodes, is_partial) in [(1, true), (NODES, false)] {
            assert_eq!(backlog(&setup.client(0..nodes), runtime, TABLE.id).await.1, is_partial);
        }
    });
}

forebay_core::catches! {
    MarkSomeKeys => marks_wait_for_a_partition_that_is_out_of_reach,
}
