//! A follower that returns after writes to many groups: what the leaders read, and what they report.

use super::*;

const WRITES: usize = 8_192;

/// Shard 2 has missed the same writes, however many groups they are spread over.
fn after_an_absence(groups: usize) -> World {
    let log = LogConfig {
        segment_bytes: 8 << 20,
        reserve_bytes: 8 << 20,
        batch_bytes_max: 256 << 10,
        ..store_config().log
    };
    let config = StoreConfig {
        log,
        overlay_generation_bytes: 16 << 20,
        checkpoints_off: true,
        ..store_config()
    };
    let mut world = World::of_shards(1, config);
    for group in 0..groups {
        world.found(group, [0, 1, 2]);
        world.idle(2);
    }
    world.idle(1_000);
    world.stop(2);
    world.idle(2_000);
    for number in 0..WRITES {
        let group = GroupOrdinal(world.random.below(groups) as u32);
        let leader = (0..2).find(|it| world.nodes[*it].replication.leads(group)).unwrap();
        let write =
            Write { key: &[b"key", &number.to_be_bytes()[..]].concat(), item: Some(&[7; 300]) };
        // A write waits while the pages file grows.
        let is_proposed = (0..1_000).any(|attempt| {
            world.idle(if attempt > 0 { 2 } else { 0 });
            let Node { replication, store, .. } = &mut world.nodes[leader];
            replication.propose(store, group, Proposal::Write(write)).is_ok()
        });
        assert!(is_proposed, "write {number}");
        world.idle(if number % 8 == 0 { 2 } else { 0 });
    }
    world.idle(100);
    world
}

fn lagging_groups(world: &World) -> usize {
    let [leader, follower] = [0, 2].map(|it| world.nodes[it].replication.members.statuses());
    leader.zip(follower).filter(|(a, b)| a.figures.last_slot != b.figures.last_slot).count()
}

#[test]
fn catch_up_reads_the_wal_about_once_for_any_number_of_groups() {
    let [few, many] = [16, 1_024].map(|groups| {
        let mut world = after_an_absence(groups);
        let before = world.nodes[0].disk.stats().reads;
        world.nodes[2].away = false;
        world.idle(3_000);
        assert_eq!(lagging_groups(&world), 0);
        let reads = world.nodes[0].disk.stats().reads - before;
        let pieces = world.nodes[0].store.stats().durable_lsn.0 / (256 << 10);
        println!("{groups} groups: {reads} reads of a WAL of {pieces} pieces");
        assert!(reads > 0 && reads <= 2 * pieces);
        reads
    });
    assert!(many <= 3 * few);
}

#[test]
fn groups_are_at_risk_without_a_break_until_the_follower_has_caught_up() {
    let mut world = after_an_absence(16);
    let at_risk = |world: &mut World| {
        world.idle(250);
        let now = world.now;
        let risks = world.nodes[..2].iter_mut().flat_map(|it| it.replication.risks(now));
        risks.map(|risk| risk.groups).sum::<u64>()
    };
    (0..12).for_each(|_| _ = at_risk(&mut world));
    (world.nodes[2].away, world.nodes[2].disk_ops) = (false, 0);
    (0..20).for_each(|_| assert_eq!(at_risk(&mut world), 16));
    world.nodes[2].disk_ops = 8;
    world.idle(3_000);
    assert_eq!((lagging_groups(&world), at_risk(&mut world)), (0, 0));
}
