//! Which retried writes a router looks up, and what it tells the clients of the others. The simulator tests the leaders.

use super::http::{post, put};
use super::world::{MILLI, Overload, World};
use crate::router::requests::REQUESTS_MAX;

/// The request as an attempt of an SDK's call.
pub(super) fn named(request: Vec<u8>, id: u64, number: u8) -> Vec<u8> {
    let headers = format!(
        "\r\nuser-agent: Boto3/1\r\namz-sdk-invocation-id: {id}\r\namz-sdk-request: attempt={number}\r\n"
    );
    String::from_utf8(request).unwrap().replacen("\r\n", &headers, 1).into_bytes()
}

fn attempt(id: u64, number: u8) -> Vec<u8> {
    named(put("users", id), id, number)
}

/// An attempt of a batch with two items of 1 KB.
fn batch(id: u64, number: u8) -> Vec<u8> {
    let text = "x".repeat(1_000);
    let put = |key| {
        format!(r#"{{"PutRequest":{{"Item":{{"k":{{"S":"{key}"}},"v":{{"S":"{text}"}}}}}}}}"#)
    };
    let body = format!(r#"{{"RequestItems":{{"users":[{},{}]}}}}"#, put(1), put(2));
    named(post("BatchWriteItem", &body), id, number)
}

/// Sends requests on one connection. Returns their statuses, and the number of lookups.
fn call(world: &mut World, requests: Vec<u8>, millis: u64) -> (Vec<u16>, usize) {
    let conn = world.connect_http();
    world.guard.lookups.clear();
    world.send_http(conn, requests);
    world.run_for(millis * MILLI);
    (world.take_statuses(conn), world.guard.lookups.len())
}

/// A world whose shard has just throttled a write.
fn overloaded(overload: Overload) -> World {
    let mut world = World::new(1, 3, 1, None);
    world.overload = Some(overload);
    assert_eq!(call(&mut world, put("users", 0), 50).0, [400]);
    world
}

#[test]
fn without_a_leader_a_first_attempt_had_no_effect_and_a_retry_has_an_unknown_outcome() {
    let mut world = World::new(1, 3, 1, None);
    let conn = world.connect_http();
    world.guard.is_electing = true;
    world.send_http(conn, [attempt(1, 1), attempt(2, 2)].concat());
    world.run_for(21_000 * MILLI);
    assert_eq!(world.take_statuses(conn), [503, 500]);
    assert_eq!(world.metrics().retries_undecided.get(), 1);
}

#[test]
fn a_retry_is_throttled_without_a_lookup_only_if_the_attempt_before_it_was() {
    let mut world = overloaded(Overload::Sheds);
    // Another router gets the fourth attempts, and a proxy repeats the sixth.
    for (number, lookups) in [(1, 0), (2, 0), (3, 0), (5, 150), (6, 0), (6, 150)] {
        let attempts = Vec::from_iter((0..150).flat_map(|id| attempt(id, number)));
        assert_eq!(call(&mut world, attempts, 300), (vec![400; 150], lookups), "attempt {number}");
    }
    world.overload = None;
    world.run_for(2_000 * MILLI);
    let outcomes = [7, 7, 8].map(|number| call(&mut world, attempt(1, number), 20));
    assert_eq!(outcomes, [0, 1, 1].map(|lookups| (vec![200], lookups)));
}

#[test]
fn a_retried_batch_is_looked_up_by_its_keys_even_if_all_of_it_was_throttled() {
    let mut world = overloaded(Overload::IsFull);
    assert_eq!(call(&mut world, batch(1, 1), 20), (vec![400], 0));
    world.overload = Some(Overload::Sheds);
    assert_eq!(call(&mut world, batch(1, 2), 20), (vec![200], 2));
    assert!(world.guard.lookups.iter().all(|bytes| *bytes < 200), "{:?}", world.guard.lookups);
    assert_eq!(Vec::from_iter(world.items.values().map(|it| it.len() / 1_000)), [1]);
}

#[test]
fn lookups_that_wait_for_a_silent_leader_leave_space_for_first_attempts() {
    let mut world = overloaded(Overload::Sheds);
    world.mute.insert(world.partitions[0].leader);
    let put = |key| format!(r#"{{"PutRequest":{{"Item":{{"k":{{"S":"{key}"}}}}}}}}"#);
    let puts = Vec::from_iter((0..25).map(put)).join(",");
    let batch = post("BatchWriteItem", &format!(r#"{{"RequestItems":{{"users":[{puts}]}}}}"#));
    let retry = |id| (world.connect_http(), named(batch.clone(), id as u64, 2));
    let retries = Vec::from_iter((0..REQUESTS_MAX / 25 + 1).map(retry));
    world.send_http_at_once(&retries);
    world.run_for(100 * MILLI);
    assert_eq!(world.router.requests.count(), REQUESTS_MAX / 2);
    assert_eq!(world.take_statuses(retries[retries.len() - 1].0), [500]);
}

forebay_core::catches! {
    RefuseBeforeLookup => without_a_leader_a_first_attempt_had_no_effect_and_a_retry_has_an_unknown_outcome,
}
