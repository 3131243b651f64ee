//! What a router tells the client of a retried write that no leader looks up. The simulator tests the lookups.

use super::http::put;
use super::world::{MILLI, Overload, World};

fn attempt(id: u64, number: u8) -> Vec<u8> {
    let headers =
        format!("\r\namz-sdk-invocation-id: {id}\r\namz-sdk-request: attempt={number}\r\n");
    String::from_utf8(put("users", id)).unwrap().replacen("\r\n", &headers, 1).into_bytes()
}

#[test]
fn without_a_leader_a_first_attempt_had_no_effect_and_a_retry_has_an_unknown_outcome() {
    let mut world = World::new(1, 3, 1, None);
    world.guard.knows_stamps = true;
    let (leader, conn) = (world.partitions[0].leader, world.connect_http());
    world.nodes_up[leader] = false;
    world.send_http(conn, [attempt(1, 1), attempt(2, 2)].concat());
    world.run_for(21_000 * MILLI);
    assert_eq!(world.take_statuses(conn), [503, 500]);
    assert_eq!(world.metrics().retries_undecided.get(), 1);
}

#[test]
fn a_retry_is_sent_for_its_lookup_while_the_router_throttles_first_attempts() {
    let mut world = World::new(1, 3, 1, None);
    (world.guard.knows_stamps, world.overload) = (true, Some(Overload::Sheds));
    let conn = world.connect_http();
    let throttled = [1, 2].map(|number| {
        world.send_http(conn, Vec::from_iter((0..200).flat_map(|id| attempt(id, number))));
        world.run_for(100 * MILLI);
        assert_eq!(world.take_statuses(conn).len(), 200);
        world.metrics().throttled.get()
    });
    assert!(throttled[0] > 0 && throttled[1] == throttled[0], "{throttled:?}");
}

#[test]
fn shards_that_refuse_stamps_get_each_attempt_without_one() {
    let mut world = World::new(1, 3, 1, None);
    let conn = world.connect_http();
    for number in 1..=2 {
        world.send_http(conn, attempt(1, number));
        world.run_for(2_000 * MILLI);
    }
    assert_eq!((world.take_statuses(conn), world.written[&1]), (vec![200, 200], 2));
}

forebay_core::catches! {
    RefuseBeforeLookup => without_a_leader_a_first_attempt_had_no_effect_and_a_retry_has_an_unknown_outcome,
}
