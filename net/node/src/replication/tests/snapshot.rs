//! A member gets a state although the logs lack what it needs.

use super::*;

#[test]
fn a_member_that_finds_nothing_in_the_logs_gets_a_snapshot_while_writes_go_on() {
    let mut world = World::new([MemberRole::Storage; NODES], 1);
    let away = world.leave_behind();
    // At a rate at which the logs reach back for longer than the snapshot takes.
    world.write_one_in = 16;
    let mut seen = false;
    for _ in 0..300 {
        world.run(10, true);
        seen |= world.status(away).needs_snapshot;
        if seen && !world.status(away).needs_snapshot {
            break;
        }
    }
    let status = world.status(away);
    assert!(seen && !status.needs_snapshot, "{status:?}");
    assert!(world.nodes[away].store.stats().snapshots_installed >= 1);
    world.assert_equal();
}

#[test]
fn another_source_is_asked_when_the_first_serves_nothing() {
    let mut world = World::new([MemberRole::Storage; NODES], 2);
    world.use_snapshots_only();
    let away = world.leave_behind();
    // The test takes all snapshot pins of the leader, and reads none of them.
    let leader = world.leader().expect("somebody leads");
    let mut pinned = 0;
    for _ in 0..400 {
        let now = world.now;
        let node = &mut world.nodes[leader];
        // Each free pin is taken before the returning member requests one.
        while node.store.pin_snapshot(node.group, Slot(1), now).is_ok() {
            pinned += 1;
        }
        world.run(10, false);
    }
    assert!(pinned >= 4);
    let other = (0..NODES).find(|node| *node != leader && *node != away).expect("three");
    let status = world.status(away);
    let both = [leader, other].map(|node| world.served_bytes(node));
    assert!(both[1] > 0 && !status.needs_snapshot, "{pinned} {both:?} {status:?}");
    world.assert_equal();
}

#[test]
fn a_log_replica_that_is_told_to_keeps_state_and_catches_up() {
    let roles = [MemberRole::Storage, MemberRole::Storage, MemberRole::Log];
    let mut world = World::new(roles, 3);
    world.run(1500, true);
    assert_eq!(world.status(2).role, MemberRole::Log);
    let mut ready = false;
    for _ in 0..500 {
        if let Some(leader) = world.leader() {
            let now = world.now;
            let node = &mut world.nodes[leader];
            node.replication.begin_promotion(node.group, member(2), now).expect("it leads");
            ready = node.replication.members.promotion(node.group, member(2)) == Promotion::Ready;
        }
        if ready {
            break;
        }
        world.run(10, true);
    }
    assert!(ready, "{:?}", world.status(2));
    assert_eq!(world.status(2).role, MemberRole::Storage);
    world.run(300, true);
    world.assert_equal();
}

#[test]
fn a_member_that_needs_what_its_leader_cannot_read_of_its_log_gets_a_snapshot() {
    let mut world = World::new([MemberRole::Storage; NODES], 12);
    let leader = world.await_leader(true);
    let away = (leader + 1) % NODES;
    world.miss_what_the_leader_cannot_read(away);
    let lacks = |world: &World| {
        world.status(away).figures.applied_slot < world.status(leader).figures.chosen_slot
    };
    for _ in 0..500 {
        world.run(10, false);
        if !lacks(&world) {
            break;
        }
    }
    assert!(!lacks(&world), "{:?}", world.status(away));
    assert!(world.nodes[away].store.stats().snapshots_installed >= 1);
    world.assert_equal();
}
