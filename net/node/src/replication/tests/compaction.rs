//! The WAL compactor rests while all members keep up.

use super::*;

const BUSY: u32 = 0;
const QUIET: u32 = 1;

fn put(world: &mut World, group: u32, bytes: usize) {
    let (group, key) = (GroupOrdinal(group), format!("key {}", world.random.below(400)));
    let write = Write { key: key.as_bytes(), item: Some(&vec![7; bytes]) };
    let is_proposed = (0..5_000).any(|_| {
        world.idle(2);
        world.nodes.iter_mut().any(|Node { replication, store, away, .. }| {
            !*away
                && replication.leads(group)
                && replication.propose(store, group, Proposal::Write(write)).is_ok()
        })
    });
    assert!(is_proposed);
}

/// Fills the WAL twice. Returns the bytes that the compactors have read meanwhile.
fn two_laps(world: &mut World) -> u64 {
    let read = |world: &World| -> u64 {
        world.nodes.iter().map(|it| it.store.stats().log_compaction_read_bytes).sum()
    };
    let (before, stats) = (read(world), world.nodes[0].store.stats());
    while world.nodes[0].store.stats().next_lsn.0 < stats.next_lsn.0 + 2 * stats.log_capacity_bytes
    {
        (0..100).for_each(|_| put(world, BUSY, 3_000));
        put(world, QUIET, 10);
    }
    read(world) - before
}

#[test]
fn the_compactor_works_only_while_a_member_is_away() {
    let mut config = store_config();
    config.log.segments = 32;
    let mut world = World::of_shards(1, config);
    for group in [BUSY, QUIET] {
        world.found(group as usize, [0, 1, 2]);
        world.idle(1_000);
    }
    (0..400).for_each(|_| put(&mut world, QUIET, 3_000));
    assert_eq!(two_laps(&mut world), 0);
    world.stop(2);
    assert!(two_laps(&mut world) > 0, "the quiet group's few entries wait for it");
    world.nodes[2].away = false;
    world.idle(10_000);
    two_laps(&mut world);
    assert_eq!(two_laps(&mut world), 0);
}

#[test]
fn a_shard_with_a_small_wal_does_not_wait_for_the_timers_of_peers_with_large_ones() {
    let checkpoint_interval_nanos = 3_600 * Nanos::PER_SECOND;
    let small = StoreConfig { checkpoint_interval_nanos, ..store_config() };
    let mut large = StoreConfig { overlay_generation_bytes: 16 << 20, ..small };
    large.log.segments = 128;
    let mut world = World::of_configs(&[small, large, large]);
    world.found(BUSY as usize, [0, 1, 2]);
    world.idle(1_000);
    for _ in 0..small.log.capacity_bytes() / 3_000 {
        put(&mut world, BUSY, 3_000);
    }
    world.idle(11_000);
    let applied =
        [0, 1, 2].map(|node| world.nodes[node].store.groups.applied_slot(GroupOrdinal(BUSY)));
    assert_eq!(applied, [applied[1]; 3]);
}
