//! Gaps, flushes, backups, retention and statistics, one at a time.

use super::*;

mod backups;
mod plans;

#[test]
fn a_split_leaves_no_gap_while_the_child_has_no_base() {
    let mut setup = Setup::new(1);
    setup.pump_options.copy_bytes_per_second = 100;
    setup.run(async |pumps| {
        setup.world.pause(40_000).await;
        let mut times = vec![setup.settle().await];
        for parent in [1, 2, 3] {
            setup.model.split(parent);
            times.extend([setup.world.now_micros(), setup.write_for(300).await]);
            verify(&setup.archive, TABLE, SNAPSHOT).await.unwrap();
        }
        wait_restorable(&setup.archive, TABLE, setup.world.now_micros(), PATIENCE).await.unwrap();
        let mut tables = pumps.iter().flat_map(|pump| pump.stats().tables);
        assert!(tables.any(|table| table.copying_partitions > 0));
        for time in times {
            setup.restore(time).await.unwrap();
        }
        assert!(setup.world.scratch_files.get() > 0);
    });
}

#[test]
fn an_outage_beyond_the_budget_leaves_a_named_gap_and_a_new_run() {
    let mut setup = Setup::new(2);
    setup.pump_options.budget_bytes = 8000;
    setup.run(async |pumps| {
        setup.settle().await;
        setup.world.is_store_down.set(true);
        let (kept, lost) = (setup.write_for(1000).await, setup.write_for(8000).await);
        let stats = pumps[0].stats().tables.remove(0);
        assert_eq!((stats.stopped_partitions, stats.gaps[&GapCause::Budget]), (1, 1));
        assert!(stats.lag_micros > 8_000_000 && stats.last_error.is_some());
        let behind = pumps[0].flush(None, INTERVAL).await.unwrap_err().to_string();
        assert!(behind.contains("group 0 of table orders"), "{behind}");

        setup.world.is_store_down.set(false);
        setup.restore(setup.settle().await).await.unwrap();
        setup.restore(kept).await.unwrap();
        let error = setup.restore(lost).await.unwrap_err().to_string();
        assert!(
            error.contains("exceeded its budget; the nearest restorable time is 2027-"),
            "{error}"
        );
        assert_eq!(setup.gap_causes().await, [GapCause::Budget]);
        assert!(
            setup.model.partitions.borrow().iter().all(|it| it.rows.len() < 5),
            "rows are trimmed"
        );
    });
}

#[test]
fn times_outside_the_window_say_why() {
    let setup = Setup::new(3);
    setup.run(async |_| {
        let latest = setup.settle().await;
        let timeline = setup.archive.timeline(TABLE).await.unwrap();
        let cause = |time| match timeline.check(time) {
            Err(Error::NotRestorable { cause, .. }) => cause,
            other => panic!("{other:?}"),
        };
        assert_eq!(cause(0), GapCause::NotBegun);
        assert_eq!(cause(timeline.earliest_micros().unwrap() - 1), GapCause::BaseIncomplete);
        assert_eq!(cause(latest + 60_000_000), GapCause::NotYetArchived);
        assert_eq!(cause(u64::MAX), GapCause::NotYetArchived);
    });
}

#[test]
fn a_run_begins_within_a_second_and_a_flush_needs_no_interval() {
    let mut setup = Setup::new(4);
    setup.pump_options =
        PumpOptions { interval: Duration::from_secs(3600), ..PumpOptions::default() };
    setup.run(async |_| {
        setup.world.pause(1000).await;
        assert!(setup.model.partitions.borrow().iter().all(|it| it.feed.is_running()));
        let time = setup.write_for(1000).await;
        assert!(setup.restore(time).await.unwrap_err().is_transient());
        let pump = setup.pump(0..NODES);
        beside(pump.run(), pump.flush(None, Duration::from_secs(2))).await.unwrap();
        setup.restore(time).await.unwrap();
    });
}

#[test]
fn status_and_restores_read_only_the_segments_since_the_index_and_the_snapshot() {
    let setup = Setup::new(5);
    let options = MaintenanceOptions {
        index_interval: Duration::from_secs(1),
        verify_interval: Duration::from_secs(1),
        snapshots: SnapshotPolicy { log_bytes_min: 100_000, ..SnapshotPolicy::default() },
        ..MaintenanceOptions::default()
    };
    setup.run(async |_| {
        let maintenance = Maintenance::new(setup.archive.clone(), setup.client(0..NODES), options);
        let time = beside(setup.maintain(&maintenance), setup.write_for(60_000)).await;
        setup.world.segment_gets.set(0);
        let status = setup.archive.status(&setup.table().await).await.unwrap();
        for time in [time - 40_000_000, time - 2_000_000] {
            setup.restore(time).await.unwrap();
        }
        assert!(setup.world.segment_gets.get() < 70 && setup.paths("/log/").len() > 200);
        assert!(
            status.lag_micros < Some(1_000_000) && status.snapshots > 5 && status.log_bytes > 0
        );
        assert!(status.verification.as_ref().unwrap().is_ok());
        assert_eq!(
            serde_json::from_value::<TableStatus>(serde_json::to_value(&status).unwrap()).unwrap(),
            status
        );
    });
}

#[test]
fn a_backup_outlives_its_table_which_expires_entirely() {
    let setup = Setup::new(6);
    let Setup { archive, world, model, .. } = &setup;
    let (mut backups, mut last) = (Vec::new(), 0);
    setup.run(async |_| {
        let past = setup.settle().await;
        setup.write_for(1000).await;
        for time in [Some(past), None] {
            let begun = archive.begin_backup(setup.table().await, "nightly", time).await.unwrap();
            assert!(matches!(begun.replay(archive), Err(Error::IncompleteBackup(_))));
            let backup = setup.finish(&begun).await.unwrap();
            let allowed = time.map_or(begun.created_micros..=world.now_micros(), |it| it..=it);
            assert!(allowed.contains(&backup.time_micros().unwrap()));
            backups.push(backup);
        }
        last = setup.settle().await;
    });
    model.definition.take();
    let options = MaintenanceOptions {
        retention: Duration::from_secs(30),
        index_interval: Duration::from_secs(1),
        verify_interval: Duration::from_secs(1),
        ..MaintenanceOptions::default()
    };
    let maintenance = Maintenance::new(archive.clone(), setup.client(0..3), options);
    world.block_on(beside(setup.maintain(&maintenance), async {
        world.pause(20_000).await;
        assert!(setup.table().await.deleted_micros.is_some());
        // By the other nodes' clocks, the retention period has not passed.
        model.skew_micros.set([0, -100_000_000, -100_000_000]);
        world.pause(20_000).await;
        setup.restore(last).await.unwrap();
        model.skew_micros.set([0; 3]);
        world.pause(5000).await;
        assert_eq!(setup.paths("/tables/"), [""; 0]);

        assert_eq!(archive.backups(None).await.unwrap(), backups);
        for backup in &backups {
            assert_eq!(backup.table.definition, model::definition());
            setup.compare(&backup.replay(archive).unwrap()).await.unwrap();
        }
        let chunk = setup
            .paths(&format!("chunks/{}", backups[0].id))
            .into_iter()
            .rfind(|it| it.ends_with("/00000000"))
            .unwrap();
        world.objects.contents().remove(&chunk);
        assert!(backups[0].verify(archive).await.unwrap_err().to_string().contains(&chunk));
        archive.backups_of(TABLE.cluster).delete(&backups[0].id).await.unwrap();
        for id in [&backups[0].id, "../tables"] {
            assert!(matches!(archive.backup(None, id).await, Err(Error::UnknownBackup(_))));
        }
        // A deletion that was interrupted after the manifests.
        archive.backups_of(TABLE.cluster).forget(&backups[1].id).await.unwrap();
        world.pause(3000).await;
        assert_eq!(setup.paths(""), [""; 0]);
    }));
}

#[test]
fn a_run_that_begins_after_a_split_is_not_on_the_timeline_of_the_childs_keys() {
    let setup = Setup::new(7);
    setup.run(async |_| {
        setup.settle().await;
        setup.model.set_archive_disabled(true);
        setup.write_for(3000).await;
        setup.model.split(0);
        let child = setup.model.partitions.borrow().last().unwrap().range.clone();
        let split_micros = setup.world.now_micros() - 1_000;
        setup.model.set_archive_disabled(false);
        setup.write_for(3000).await;
        let whole = setup.archive.timeline(TABLE).await.unwrap();
        let first = whole.next_run_micros(0, 0);
        assert!(first.unwrap() < split_micros && whole.next_run_micros(0, split_micros) > first);
        let narrowed = whole.narrowed(&child);
        assert_eq!([0, split_micros].map(|it| narrowed.next_run_micros(0, it)), [first, None]);
    });
}

#[test]
fn a_table_that_has_opted_out_is_archived_only_for_a_backup() {
    let setup = Setup::new(7);
    let Setup { archive, model, .. } = &setup;
    model.set_archive_disabled(true);
    setup.run(async |_| {
        setup.write_for(2000).await;
        assert_eq!(setup.paths(""), [""; 0]);
        for _ in 0..2 {
            let table =
                ArchivedTable::new(TABLE.cluster, model.definition.borrow().clone().unwrap());
            let begun = archive.begin_backup(table, "once", None).await.unwrap();
            let backup = beside(setup.write_for(60_000), setup.finish(&begun)).await;
            setup.compare(&backup.unwrap().replay(archive).unwrap()).await.unwrap();
            setup.write_for(2000).await;
            assert!(
                model
                    .partitions
                    .borrow()
                    .iter()
                    .all(|it| !it.feed.is_running() && it.rows.len() <= 1)
            );
        }
        assert_eq!(setup.gap_causes().await, [GapCause::TurnedOff; 2]);
    });
}
