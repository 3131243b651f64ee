//! Random histories: every restore equals the model, and what was restorable stays so for the retention period.

use forebay_archive::{micros, timeout};
use forebay_core::changes::feed::StopReason;
use forebay_core::planted::{Bug, plant};
use futures_util::future::{join, join4};

use super::world::START_MICROS;
use super::*;

const RETENTION: Duration = Duration::from_secs(8);

/// Odd seeds also stop runs, which leaves gaps. Every other pair of seeds has transactions, and every other four
/// have idle periods. Two seeds of five also restore by ranges. Returns the objects at the end.
fn history(seed: u64) -> Vec<String> {
    let (mut setup, has_stops) = (Setup::new(seed), seed % 2 == 1);
    println!("seed {seed}");
    let has_pauses = seed % 8 >= 4;
    setup.model.vouches.set(has_pauses);
    if has_stops {
        setup.pump_options.budget_bytes = 12_000;
    }
    let Setup { world, archive, .. } = &setup;
    let options = MaintenanceOptions {
        retention: RETENTION,
        index_interval: Duration::from_millis(700),
        verify_interval: Duration::from_secs(1),
        read_everything_interval: Duration::from_secs(5),
        snapshots: SnapshotPolicy { log_bytes_min: 200_000, ..SnapshotPolicy::default() },
        ..MaintenanceOptions::default()
    };
    let maintain = async || {
        Maintenance::new(archive.clone(), setup.client(0..NODES), options).run().await;
    };
    // The last pump duplicates all others. Each dies at any step.
    let pumps = [0..1, 1..2, 2..3, 0..NODES].map(async |nodes| {
        loop {
            let lifetime =
                Duration::from_millis(world.below(if has_pauses { 30_000 } else { 8000 }));
            timeout(&**world, lifetime, setup.pump(nodes.clone()).run()).await;
            world.pause(world.below(nodes.len() as u64 * 700)).await;
        }
    });
    let has_ranges = [1, 2].contains(&(seed % 5));
    let ranges = async {
        let check = has_ranges.then(|| Box::pin(check_ranges(&setup)));
        join(setup.take_tasks(), join_all(check)).await;
    };
    let background = join4(join_all(pumps), maintain(), maintain(), ranges);
    world.block_on(beside(background, async {
        world.fault_percent.set(seed % 3 * 2);
        let writes = async {
            let (bursts, millis, pause_millis) =
                if has_pauses { (4, 1000, 14_000) } else { (1, 25_000, 1) };
            for _ in 0..bursts {
                let transactions =
                    join_all((0..seed / 2 % 2 * 2).map(|_| transact_for(&setup, millis)));
                join(setup.write_for(millis), transactions).await;
                world.pause(pause_millis / 2 + world.below(pause_millis) / 2).await;
            }
        };
        beside(join(disturb(&setup, has_stops), check_restores(&setup)), writes).await;
        world.fault_percent.set(0);
        world.is_store_down.set(false);
        setup.model.set_archive_disabled(false);
        setup.write_for(4000).await;
        // A gap that the faults have left would expire before the last checks.
        let gaps = archive.status(&setup.table().await).await.unwrap().gaps;
        assert!(has_stops || gaps.is_empty(), "{gaps:?}");
        // The faults make a job with many tasks outlast the history.
        setup.write_for(20_000).await;
        if has_ranges {
            let (time, expired) = (setup.settle().await, setup.paths("/expired/"));
            if let Err(error) = setup.restore_by_ranges(time).await {
                // This restore pins no snapshot, so retention may delete the one that it reads.
                assert!(expired != setup.paths("/expired/"), "{error}");
                setup.restore_by_ranges(setup.settle().await).await.unwrap();
            }
        }
        setup.restore(setup.settle().await).await.unwrap();

        let start_micros = world.now_micros() - micros(RETENTION) + 1_000_000;
        let status = archive.status(&setup.table().await).await.unwrap();
        assert_eq!((&status.mismatches[..], &status.problems[..]), (&[][..], &[][..]));
        if !has_stops {
            assert!(
                status.gaps.is_empty() && status.windows[0].from_micros < start_micros,
                "{status:?}"
            );
            assert!(status.windows[0].from_micros > START_MICROS + 5_000_000, "nothing expired");
        }
        let verification = verify(archive, TABLE, VerifyOptions::default()).await.unwrap();
        assert!(verification.is_ok(), "{verification:?}");
        assert_eq!(verification.compared_partitions, setup.model.partitions.borrow().len() as u64);
    }));
    setup.paths("")
}

/// Runs slow transactions one after the other, so that ticks, snapshots and stops meet their locks.
async fn transact_for(Setup { world, model, .. }: &Setup, millis: u64) {
    let end_micros = world.now_micros() + millis * 1000;
    while world.now_micros() < end_micros {
        let transaction = model.prepare((0..3).map(|_| model::key(world.below(KEYS))));
        world.pause(world.below(100)).await;
        if world.below(5) > 0 {
            model.decide(transaction);
        }
        while model.unlock_one(transaction) {
            world.pause(world.below(400)).await;
        }
    }
}

async fn disturb(Setup { world, model, .. }: &Setup, has_stops: bool) {
    loop {
        world.pause(world.below(500)).await;
        let index = world.below(model.partitions.borrow().len() as u64) as usize;
        match world.below(40) {
            0..3 => model.split(index),
            3..10 => model.partitions.borrow_mut()[index].leader = world.below(NODES.into()) as u16,
            10..12 => world.is_store_down.set(true),
            12..22 => world.is_store_down.set(false),
            22 if has_stops => {
                model.partitions.borrow_mut()[index].stop(world, StopReason::DiskFull, true)
            }
            23 if has_stops => model.set_archive_disabled(true),
            24..32 => model.set_archive_disabled(false),
            _ => model.partitions.borrow_mut()[index].checkpoint(),
        }
    }
}

async fn check_ranges(setup: &Setup) {
    loop {
        setup.world.pause(500).await;
        let time = setup.world.now_micros() - setup.world.below(3_000_000);
        // This restore pins no snapshot, so retention may delete the one that it reads.
        let expired = setup.paths("/expired/");
        match setup.restore_by_ranges(time).await {
            Ok(()) | Err(Error::NotRestorable { .. }) => {}
            Err(error) => {
                assert!(error.is_transient() || expired != setup.paths("/expired/"), "{error}")
            }
        }
    }
}

/// Tries random times and the edges of windows.
async fn check_restores(setup: &Setup) {
    let Setup { world, archive, .. } = setup;
    let mut promised: Vec<Window> = Vec::new();
    loop {
        world.pause(200).await;
        let Ok(timeline) = archive.timeline(TABLE).await else { continue };
        promised.extend(timeline.windows());
        let mut times = vec![world.now_micros() - world.below(micros(RETENTION))];
        for window in timeline.windows() {
            times.extend([window.from_micros - 1, window.from_micros, window.until_micros]);
        }
        let time = times[world.below(2) as usize * world.below(times.len() as u64) as usize];
        if let Err(error) = setup.restore(time).await {
            let was_promised =
                promised.iter().any(|it| (it.from_micros..=it.until_micros).contains(&time));
            let is_retained = time >= world.now_micros() - micros(RETENTION);
            assert!(
                matches!(error, Error::Store { .. }) || !(was_promised && is_retained),
                "{error}"
            );
        }
    }
}

#[test]
fn restores_equal_the_model_through_splits_faults_and_retention() {
    let number = |name, default| std::env::var(name).map_or(default, |it| it.parse().unwrap());
    let first = number("FOREBAY_SEED", 0);
    (first..first + number("FOREBAY_ARCHIVE_SEEDS", 1)).for_each(|seed| drop(history(seed)));
}

#[test]
fn a_seed_repeats_its_history() {
    assert_eq!(history(5), history(5));
}

/// Whether one of the first histories fails with the bug. The soak runs them all without it.
fn by_histories(bug: Bug, count: u64) -> bool {
    plant(Some(bug));
    let is_caught = (0..count).any(|seed| std::panic::catch_unwind(|| history(seed)).is_err());
    plant(None);
    is_caught
}

forebay_core::catches! {
    Bug::AdvanceBeforeUpload => by_histories(8),
    Bug::IgnoreUncovered => by_histories(8),
    Bug::RestoreIncomplete => by_histories(8),
    Bug::ExpireNeeded => by_histories(8),
    Bug::ChildWithoutBase => by_histories(8),
}
