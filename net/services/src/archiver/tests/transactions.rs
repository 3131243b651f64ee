//! **Rule (closed time).** A transaction is whole or absent at every restorable time.

use forebay_core::changes::feed::StopReason;
use futures_util::future::join;

use super::*;

/// Locks a key in each of the two partitions.
fn prepare(setup: &Setup) -> u64 {
    let in_half = |half| (0..).map(model::key).find(|key| key[0] >> 7 == half).unwrap();
    setup.model.prepare([in_half(0), in_half(1)])
}

async fn latest(setup: &Setup) -> u64 {
    setup.archive.timeline(TABLE).await.unwrap().latest_micros().unwrap()
}

#[test]
fn a_restore_takes_a_transaction_by_its_commit_time() {
    let setup = Setup::new(1);
    setup.run(async |_| {
        setup.settle().await;
        let transaction = prepare(&setup);
        let prepared_micros = setup.world.now_micros();
        setup.write_for(100).await;
        let commit_micros = setup.model.decide(transaction);
        setup.model.unlock_one(transaction);
        let between_micros = setup.write_for(3000).await;
        assert_eq!(latest(&setup).await, prepared_micros, "the watermark waits at the lock");

        setup.model.unlock_one(transaction);
        setup.settle().await;
        for time_micros in [commit_micros - 1, commit_micros, between_micros] {
            setup.restore(time_micros).await.unwrap();
        }
        let backup = setup.archive.begin_backup(setup.table().await, "b", Some(commit_micros));
        let backup = setup.finish(&backup.await.unwrap()).await.unwrap();
        setup.compare(&backup.replay(&setup.archive).unwrap()).await.unwrap();
    });
}

/// After a split, the snapshot may not know a digest's range yet.
#[test]
fn a_snapshot_with_a_late_commit_is_not_compared_with_earlier_digests() {
    for splits in [false, true] {
        let setup = Setup::new(2);
        let Setup { world, model, archive, .. } = &setup;
        setup.run(async |_| {
            setup.settle().await;
            if splits {
                (0..2).for_each(|index| model.split(index));
            }
            let late = model.prepare((0..KEYS / 2).map(model::key));
            model.decide(late);
            // Its locks hold the watermark, and so the snapshot, just after that commit time.
            let holder = model.prepare([model::key(KEYS)]);
            let snapshot_micros = world.now_micros();
            world.pause(3000).await;
            model.partitions.borrow_mut().iter_mut().for_each(model::Partition::checkpoint);
            world.pause(3000).await;
            while model.unlock_one(late) {}
            world.pause(2000).await;
            let verification = verify(archive, TABLE, SNAPSHOT).await.unwrap();
            assert_eq!(verification.time_micros, Some(snapshot_micros));
            assert!(verification.is_ok() && setup.paths("/snapshots/").len() == 1);
            setup.restore(snapshot_micros).await.unwrap();

            // The ticks still carry the digests from before the late commit.
            model.unlock_one(holder);
            setup.write_for(2000).await;
            let verification = verify(archive, TABLE, STORE).await.unwrap();
            assert!(verification.is_ok(), "{verification:?}");
            setup.restore(snapshot_micros + 1).await.unwrap();
            setup.restore(setup.settle().await).await.unwrap();
            let verification = verify(archive, TABLE, STORE).await.unwrap();
            assert!(verification.is_ok(), "{verification:?}");
            assert_eq!(verification.compared_partitions, verification.partitions);
        });
    }
}

#[test]
fn a_gap_begins_at_the_closed_time() {
    let setup = Setup::new(3);
    setup.run(async |_| {
        setup.settle().await;
        let transaction = prepare(&setup);
        let prepared_micros = setup.world.now_micros();
        setup.model.decide(transaction);
        setup.model.unlock_one(transaction);
        setup.write_for(1000).await;
        setup.model.partitions.borrow_mut()[1].stop(&setup.world, StopReason::Budget, false);
        setup.model.unlock_one(transaction);
        setup.restore(setup.settle().await).await.unwrap();
        let gaps = setup.archive.timeline(TABLE).await.unwrap().gaps();
        let gaps: Vec<_> = gaps.iter().map(|gap| (gap.from_micros, gap.cause)).collect();
        assert_eq!(gaps, [(prepared_micros + 1, GapCause::Budget)]);
        setup.restore(prepared_micros).await.unwrap();
    });
}

#[test]
fn a_flush_ticks_again_until_earlier_locks_are_gone() {
    let mut setup = Setup::new(4);
    setup.pump_options.interval = Duration::from_secs(60);
    setup.run(async |pumps| {
        let flush = async || {
            let flushes = join_all(pumps.iter().map(|pump| pump.flush(None, PATIENCE))).await;
            flushes.into_iter().for_each(Result::unwrap);
        };
        flush().await;
        let transaction = prepare(&setup);
        let commit_micros = setup.model.decide(transaction);
        let commit = async {
            setup.world.pause(1500).await;
            while setup.model.unlock_one(transaction) {}
        };
        join(flush(), commit).await;
        setup.restore(commit_micros).await.unwrap();
    });
}

forebay_core::catches! {
    RestoreByRecordTime => a_restore_takes_a_transaction_by_its_commit_time,
}
