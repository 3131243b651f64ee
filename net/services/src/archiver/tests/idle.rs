//! Idle tables: what they cost, and that no heartbeat hides a change.

use forebay_core::changes::feed::StopReason;

use super::*;

impl Setup {
    pub(super) fn vouching(seed: u64) -> Setup {
        let setup = Setup::new(seed);
        setup.model.vouches.set(true);
        setup
    }

    pub(super) fn maintenance(&self, options: MaintenanceOptions) -> Maintenance {
        Maintenance::new(self.archive.clone(), self.client(0..NODES), options)
    }

    /// Returns a restorable time that only heartbeats prove.
    pub(super) async fn rest(&self) -> u64 {
        self.world.pause(15_000).await;
        let timeline = self.archive.timeline(TABLE).await.unwrap();
        let time = self.world.now_micros() - 4_000_000;
        assert!(timeline.newest_record_micros() < Some(time));
        self.restore(time).await.unwrap();
        time
    }

    async fn latest_micros(&self) -> u64 {
        self.archive.timeline(TABLE).await.unwrap().latest_micros().unwrap()
    }
}

pub(super) fn brisk() -> MaintenanceOptions {
    let second = Duration::from_secs(1);
    MaintenanceOptions { index_interval: second, verify_interval: second, ..Default::default() }
}

/// The requests to the store and the work of the shards, while a verification of every table would be due.
fn idle_cost(tables: u64) -> [u64; 2] {
    let mut setup = Setup::vouching(1);
    setup.pump_options = PumpOptions::default();
    (1..tables).for_each(|table| setup.model.add_empty_table(100 + table));
    let Setup { world, model, .. } = &setup;
    let verify_interval = Duration::from_secs(60);
    let maintenance =
        setup.maintenance(MaintenanceOptions { verify_interval, ..Default::default() });
    let mut cost = [0; 2];
    let measure = async {
        let is_verified = |it: &&TableStatus| it.verification.is_some();
        let verified = async {
            while maintenance.statuses().iter().filter(is_verified).count() < tables as usize {
                world.pause(10_000).await;
            }
        };
        // The workers' polls would count as the pumps' requests.
        beside(setup.take_tasks(), verified).await;
        world.pause(10_000).await;
        let own_objects = setup.paths("/tables/");
        let counters = [&world.store_requests, &model.work];
        let before = counters.map(|it| it.get());
        world.pause(120_000).await;
        cost = [0, 1].map(|at| counters[at].get() - before[at]);
        assert!(setup.paths("/tables/") == own_objects);
        assert!(maintenance.statuses().iter().all(|it| it.lag_micros.unwrap() < 14_000_000));
        assert!(setup.paths("/heartbeats/").len() < 20 * usize::from(NODES));
        setup.restore(world.now_micros() - 14_000_000).await.unwrap();
    };
    setup.run(async |pumps| {
        world.pause(40_000).await;
        beside(maintenance.run(), measure).await;
        let now_micros = world.now_micros();
        for flushed in join_all(pumps.iter().map(|it| it.flush(None, Duration::from_secs(5)))).await
        {
            flushed.unwrap();
        }
        setup.restore(now_micros).await.unwrap();
    });
    cost
}

#[test]
fn a_thousand_idle_tables_cost_at_most_twice_the_requests_of_ten() {
    let (few, many) = (idle_cost(10), idle_cost(1000));
    println!("requests to the store and to shards: {few:?} with 10 tables, {many:?} with 1,000");
    assert!(many[0] <= 2 * few[0] && many[1] <= 2 * few[1], "{few:?}, {many:?}");
    let per_second = few[1] as f64 / 120.0 / f64::from(NODES);
    assert!(per_second < 5.0, "an idle pump has sent {per_second} requests a second");
}

#[test]
fn two_thousand_new_tables_are_all_restorable_within_an_interval() {
    let mut setup = Setup::vouching(1);
    setup.pump_options = PumpOptions::default();
    let (Setup { world, model, .. }, pump) = (&setup, setup.pump(0..NODES));
    let test = async {
        for table in 0..2000 {
            model.add_empty_table(100 + table);
            if table % 100 == 99 {
                world.pause(100).await;
            }
        }
        let created_micros = world.now_micros();
        pump.flush(None, Duration::from_secs(600)).await.unwrap();
        let millis = (world.now_micros() - created_micros) / 1000;
        println!("the last table was archived after {millis} ms");
        assert!(pump.stats().tables.len() > 2000 && millis < 10_000, "{millis} ms");
    };
    world.block_on(beside(pump.run(), test));
}

#[test]
fn a_write_wakes_an_idle_table_and_every_second_stays_restorable() {
    let setup = Setup::vouching(2);
    let maintenance = setup.maintenance(brisk());
    let test = async {
        let first = setup.rest().await;
        for _ in 0..3 {
            setup.model.write(KEYS);
            let written = setup.world.now_micros();
            setup.rest().await;
            let verification = maintenance.statuses().remove(0).verification.unwrap();
            assert!(verification.time_micros >= Some(written), "the idle partition has ticked");
        }
        for time in (first..setup.latest_micros().await).step_by(1_000_000) {
            setup.restore(time).await.unwrap();
        }
        assert!(setup.paths("/heartbeats/").iter().all(|it| !it.contains("/tables/")));
        setup.model.partitions.borrow_mut().iter_mut().for_each(model::Partition::checkpoint);
        setup.rest().await;
        assert_eq!(maintenance.statuses().remove(0).verification.unwrap().compared_partitions, 2);
    };
    setup.run(async |_| beside(setup.maintain(&maintenance), test).await);
}

#[test]
fn a_verification_reaches_the_idle_times_but_a_snapshot_does_not() {
    let setup = Setup::vouching(13);
    setup.run(async |_| {
        setup.settle().await;
        let idle = setup.rest().await;
        for options in [EVERYTHING, SNAPSHOT, EVERYTHING] {
            let verified = verify(&setup.archive, TABLE, options).await.unwrap();
            assert!(verified.is_ok() && verified.compared_partitions == 2, "{verified:?}");
            assert_eq!(verified.time_micros >= Some(idle), options.snapshots.is_none());
        }
    });
}

#[test]
fn no_heartbeat_passes_a_lock() {
    let setup = Setup::vouching(3);
    setup.run(async |_| {
        setup.rest().await;
        let transaction = setup.model.prepare((0..9).map(model::key));
        setup.model.decide(transaction);
        setup.world.pause(10_000).await;
        setup.restore(setup.latest_micros().await).await.unwrap();
        while setup.model.unlock_one(transaction) {}
        setup.rest().await;
    });
}

#[test]
fn no_heartbeat_covers_the_keys_of_a_child_that_is_not_archived() {
    let setup = Setup::vouching(4);
    setup.run(async |_| {
        let idle = setup.rest().await;
        setup.model.split(0);
        setup.model.partitions.borrow_mut()[2].leader = NODES;
        let keys: Vec<_> = setup.model.partitions.borrow()[2].items.keys().cloned().collect();
        let transaction = setup.model.prepare(keys);
        setup.model.decide(transaction);
        while setup.model.unlock_one(transaction) {}
        setup.world.pause(10_000).await;
        for time in [idle, setup.latest_micros().await] {
            setup.restore(time).await.unwrap();
        }
    });
}

#[test]
fn idle_times_before_a_gap_stay_restorable_for_the_retention_period_and_no_longer() {
    let setup = Setup::vouching(5);
    let maintenance =
        setup.maintenance(MaintenanceOptions { retention: Duration::from_secs(30), ..brisk() });
    let test = async {
        setup.world.pause(60_000).await;
        let idle = setup.rest().await;
        setup.model.set_archive_disabled(true);
        for partition in setup.model.partitions.borrow_mut().iter_mut() {
            partition.stop(&setup.world, StopReason::DiskFull, true);
        }
        setup.write_for(20_000).await;
        assert!(setup.paths("/heartbeats/").iter().all(|it| it.contains("/tables/")));
        setup.restore(idle).await.unwrap();
        setup.restore(idle + 5_000_000).await.unwrap_err();
        setup.world.pause(20_000).await;
        for folder in ["/heartbeats/", "/log/", "/chunks/"] {
            assert_eq!(setup.paths(folder), [""; 0]);
        }
    };
    setup.run(async |_| beside(setup.maintain(&maintenance), test).await);
}

#[test]
fn a_heartbeat_reveals_the_loss_of_the_last_segments() {
    let setup = Setup::vouching(6);
    setup.run(async |_| {
        setup.rest().await;
        let kept = setup.paths("/log/");
        setup.write_for(200).await;
        let idle = setup.rest().await;
        setup.world.objects.contents().retain(|it, _| !it.contains("/log/") || kept.contains(it));
        setup.restore(idle).await.unwrap_err();
        beside(setup.maintenance(brisk()).run(), setup.rest()).await;
        assert_eq!(setup.gap_causes().await, [GapCause::Lost]);
    });
}

#[test]
fn a_corrupt_heartbeat_is_reported_and_the_one_before_stands_in() {
    let (setup, mut idle) = (Setup::vouching(7), 0);
    setup.run(async |_| {
        idle = setup.rest().await;
        setup.world.pause(2000).await;
    });
    let newest = setup.paths("/heartbeats/").pop().unwrap();
    setup.world.objects.contents().get_mut(&newest).unwrap().pop();
    setup.world.block_on(async {
        setup.restore(idle).await.unwrap();
        assert!(setup.archive.timeline(TABLE).await.unwrap().problems()[0].contains(&newest));
    });
}

#[test]
fn heartbeats_from_clocks_that_have_fallen_since_hide_no_write() {
    let setup = Setup::vouching(8);
    let Setup { archive, model, world, .. } = &setup;
    setup.run(async |_| {
        setup.rest().await;
        model.skew_micros.set([86_400_000_000; 3]);
        world.pause(3000).await;
    });
    model.skew_micros.set([0; 3]);
    world.block_on(async {
        setup.write_for(1000).await;
        let marked = mark(&setup.client(0..NODES), &**world, TABLE.id, PATIENCE).await.unwrap();
        assert!(setup.latest_micros().await > marked);
        wait_marked(archive, TABLE, marked, Duration::ZERO).await.unwrap_err();
    });
    setup.run(async |_| {
        let vouched = setup.latest_micros().await;
        world.pause(3000).await;
        assert!(
            model.partitions.borrow().iter().all(|it| it.feed.time_micros() > vouched - 1_000_000)
        );
        setup.restore(setup.latest_micros().await).await.unwrap();
    });
}

#[test]
fn idle_times_that_a_fallen_clock_gives_to_later_writes_are_rejected() {
    // The archive may be unreachable until the clocks have caught up.
    for outage_millis in [0, 60_000] {
        let (setup, mut idle) = (Setup::vouching(10), 0);
        let Setup { archive, model, world, .. } = &setup;
        setup.run(async |_| {
            idle = setup.rest().await;
            model.skew_micros.set([20_000_000; 3]);
            world.pause(3000).await;
        });
        model.skew_micros.set([0; 3]);
        let vouched = world.block_on(setup.latest_micros());
        model.write(KEYS);
        let written = world.now_micros();
        world.block_on(world.pause(outage_millis));
        setup.run(async |_| {
            world.pause(30_000).await;
            for time in [written, vouched] {
                archive.table_folder(TABLE).check_time_of_day(time).await.unwrap_err();
            }
            for time in [idle, written - 1, vouched + 1_000_000] {
                archive.table_folder(TABLE).check_time_of_day(time).await.unwrap();
                setup.restore(time).await.unwrap();
            }
        });
    }
}

#[test]
fn a_backlog_beside_the_heartbeats_of_other_partitions_skips_no_time() {
    let setup = Setup::vouching(11);
    setup.run(async |_| {
        setup.rest().await;
        setup.model.partitions.borrow_mut()[0].leader = NODES;
        setup.write_for(1000).await;
        setup.world.pause(15_000).await;
    });
    setup.model.partitions.borrow_mut()[0].leader = 0;
    setup.run(async |_| _ = setup.rest().await);
    assert_eq!(setup.paths("/skipped/"), [""; 0]);
}

#[test]
fn an_idle_table_whose_folder_is_lost_is_archived_again() {
    let setup = Setup::vouching(12);
    setup.run(async |_| {
        setup.rest().await;
        setup.world.objects.contents().retain(|path, _| !path.contains("/tables/"));
        beside(setup.maintenance(brisk()).run(), setup.world.pause(200_000)).await;
        setup.rest().await;
        setup.table().await;
    });
}

/// The time is virtual, and a request takes up to 5 ms of it.
#[test]
fn the_flush_of_a_deleted_table_waits_for_no_timer() {
    let mut setup = Setup::vouching(9);
    setup.pump_options = PumpOptions::default();
    setup.run(async |_| {
        let written = setup.write_for(2000).await;
        flush_deleted(&setup.archive, &setup.client(0..NODES), setup.pump_options, TABLE.id)
            .await
            .unwrap();
        assert!(setup.world.now_micros() - written < 200_000);
        setup.restore(written).await.unwrap();
    });
}

forebay_core::catches! {
    IdleDespiteWrite => a_write_wakes_an_idle_table_and_every_second_stays_restorable,
    IgnoreFallenClock => idle_times_that_a_fallen_clock_gives_to_later_writes_are_rejected,
    IdleDespiteLock => no_heartbeat_passes_a_lock,
    IdleDespiteSplit => no_heartbeat_covers_the_keys_of_a_child_that_is_not_archived,
    DropLastHeartbeat => idle_times_before_a_gap_stay_restorable_for_the_retention_period_and_no_longer,
}
