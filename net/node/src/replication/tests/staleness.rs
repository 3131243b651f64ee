//! The age that a follower reports for its state.

use super::*;

const MILLI: u64 = Nanos::PER_MILLI;

#[test]
fn a_follower_does_not_understate_its_age_while_a_slow_link_lets_leases_lapse() {
    let mut world = World::new([MemberRole::Storage; NODES], 1);
    let leader = world.await_leader(false);
    let follower = (leader + 1) % NODES;
    // The leader's applied slot in each millisecond.
    let mut applied = Vec::new();
    let mut delayed = VecDeque::new();
    for millis in 0..5_000 {
        world.now = world.now + MILLI;
        // The leader pauses only if its resend timer expires between two writes.
        let put = (millis % 150 == 0).then_some((&b"key"[..], Some(&b"item"[..])));
        world.turn(leader, put);
        applied.push(world.status(leader).figures.applied_slot);

        let (now, node) = (world.now, &mut world.nodes[follower]);
        let due = now + if (500..3_000).contains(&millis) { 900 * MILLI } else { 0 };
        delayed.extend(node.inbox.drain(..).map(|bytes| (due, bytes)));
        world.turn((leader + 2) % NODES, None);
        let node = &mut world.nodes[follower];
        while let Some((_, bytes)) = delayed.pop_front_if(|(due, _)| *due <= now) {
            node.inbox.push_back(bytes);
        }
        world.turn(follower, None);

        let node = &mut world.nodes[follower];
        let age_millis = node.replication.lag(node.group, now).unwrap().age_millis;
        let complete_at = u64::checked_sub(millis, age_millis.saturating_add(10));
        let wanted = complete_at.map(|at| applied[at as usize]);
        assert!(
            Some(world.status(follower).figures.applied_slot) >= wanted,
            "{age_millis} at {millis}"
        );
        assert!(millis < 4_500 || age_millis < 200, "{age_millis} after the link has recovered");
    }
    assert_eq!(world.leader(), Some(leader));
}
