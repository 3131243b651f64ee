//! Thousands of groups elect leaders on shards that get little CPU time.

use super::*;

const GROUPS: u64 = 4_000;
/// What each message costs its sender, and its receiver.
const MESSAGE_NANOS: u64 = 100 * Nanos::PER_MICRO;

fn crowded_world() -> World {
    let (roles, mut config) = ([MemberRole::Storage; NODES], store_config());
    (config.log.segment_bytes, config.checkpoints_off) = (8 << 20, true);
    let mut world = World::with_stores(roles, 1, config);
    world.nodes.iter_mut().for_each(|node| node.away = true);
    for index in 0..NODES {
        for number in 1..GROUPS {
            let Node { replication, store, .. } = &mut world.nodes[index];
            let group = GroupId(GROUP.0 + number);
            replication.create(store, group, member(index), configuration(roles), b"").unwrap();
            if number.is_multiple_of(32) {
                world.now = world.now + Nanos::PER_MILLI;
                world.turn(index, None);
            }
        }
    }
    world.nodes.iter_mut().for_each(|node| node.away = false);
    world
}

fn messages(node: &Node) -> u64 {
    let counters = node.replication.mesh.links.counters();
    counters.messages_sent + counters.messages_received
}

/// Runs until every group has a leader with a lease. Each shard is stalled until its time in `busy_until`.
fn elect_all(world: &mut World, mut busy_until: [Nanos; NODES]) {
    let mut history = Vec::new();
    while history.last() != Some(&GROUPS) {
        assert!(history.len() < 40, "groups with a lease, each second: {history:?}");
        for _ in 0..1_000 {
            world.now = world.now + Nanos::PER_MILLI;
            for (index, until) in busy_until.iter_mut().enumerate() {
                if world.now >= *until {
                    let before = messages(&world.nodes[index]);
                    world.turn(index, None);
                    *until = world.now + (messages(&world.nodes[index]) - before) * MESSAGE_NANOS;
                }
            }
        }
        let leased = |Node { replication, .. }: &Node| {
            let led = replication.members.statuses().filter(|it| it.serves);
            led.filter(|it| replication.holds_lease(it.ordinal, world.now)).count() as u64
        };
        history.push(world.nodes.iter().map(leased).sum::<u64>());
    }
    println!("groups with a lease, each second: {history:?}");
}

#[test]
fn slow_shards_elect_thousands_of_leaders_after_a_start_and_after_stalls() {
    let world = &mut crowded_world();
    for stalls in [[0, 0, 0], [0, 2, 3], [2, 2, 2], [0, 0, 600]] {
        let busy_until = stalls.map(|seconds: u64| world.now + seconds * Nanos::PER_SECOND);
        elect_all(world, busy_until);
    }
}

#[test]
fn a_crowded_shard_keeps_its_leaders_through_a_short_outage_but_not_a_long_one() {
    let world = &mut crowded_world();
    let start = [world.now; NODES];
    elect_all(world, start);
    world.nodes[1..].iter_mut().for_each(|node| node.away = true);
    let led = |world: &World| {
        world.nodes[0].replication.members.statuses().filter(|it| it.serves).count()
    };
    let before = led(world);
    world.run(3_000, false);
    assert!(before > 0 && led(world) == before);
    world.run(3_000, false);
    assert_eq!(led(world), 0);
}
