//! When checkpoints begin with a node's default interval, and what they write.

use super::*;

const ITEMS: usize = 6_000;

fn short_key(number: usize) -> Vec<u8> {
    key(33 * number + 2)
}

/// A store with items of 100 bytes, whose overlay and WAL hold some minutes of the tests' writes.
fn loaded(checkpoint_interval_nanos: u64) -> (Rig, u64) {
    let mut config = StoreConfig { checkpoint_interval_nanos, ..tiny() };
    (config.overlay_generation_bytes, config.log.segments) = (1 << 20, 128);
    let mut rig = Rig::new(config, 1);
    let group = rig.create();
    (0..ITEMS).for_each(|number| rig.put_patiently(group, &short_key(number), 100));
    rig.settle();
    dropped::checkpoint_now(&mut rig);
    (rig, group)
}

/// Puts an item every second. Returns the checkpoints, and their pages per Put.
fn trickle(rig: &mut Rig, group: u64, seconds: u64) -> (u64, f64) {
    let before = rig.store.stats();
    for _ in 0..seconds {
        rig.now.0 += Nanos::PER_SECOND;
        let key = short_key(rig.random.below(ITEMS));
        rig.put_patiently(group, &key, 100);
        rig.settle();
    }
    let after = rig.store.stats();
    let bytes = after.checkpoint_written_bytes - before.checkpoint_written_bytes;
    let checkpoints = after.checkpoint_number - before.checkpoint_number;
    (checkpoints, bytes as f64 / (seconds * BLOCK_BYTES as u64) as f64)
}

#[test]
fn slow_writes_share_more_pages_with_the_default_interval_than_with_30_seconds() {
    let [often, default] = [30 * Nanos::PER_SECOND, CHECKPOINT_INTERVAL_NANOS].map(|nanos| {
        let (mut rig, group) = loaded(nanos);
        trickle(&mut rig, group, 480)
    });
    println!("checkpoints and pages per Put: {often:.2?} at 30 s, {default:.2?} by default");
    assert_eq!((often.0, default.0), (16, 2));
    assert!(default.1 < 0.75 * often.1);
}

#[test]
fn the_hole_puncher_adds_no_checkpoints_to_steady_writes() {
    let (mut rig, group) = loaded(CHECKPOINT_INTERVAL_NANOS);
    rig.store.holes.set_period(UNUSED_NANOS);
    rig.store.holes.allow(true);
    let mut put_a_lot = |seconds: u64| {
        let number = rig.store.checkpointer.number();
        for _ in 0..seconds {
            rig.now.0 += Nanos::PER_SECOND;
            let key = short_key(rig.random.below(ITEMS));
            rig.put_patiently(group, &key, 2_000);
            rig.settle();
        }
        rig.store.checkpointer.number() - number
    };
    put_a_lot(480);
    assert_eq!(put_a_lot(960), 4);
}

#[test]
fn a_dropped_tree_waits_no_more_than_30_seconds_for_its_checkpoint() {
    let (mut rig, group) = loaded(CHECKPOINT_INTERVAL_NANOS);
    rig.drop_group(group);
    rig.settle();
    let number = rig.store.checkpointer.number();
    rig.now.0 += 30 * Nanos::PER_SECOND;
    rig.settle();
    assert!(rig.store.checkpointer.number() > number);
}
