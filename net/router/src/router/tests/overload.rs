//! What clients see of an overloaded shard.

use super::http::{post, put};
use super::retry::named;
use super::world::{MILLI, Overload, World};
use crate::machine::Machine as _;

/// Of 200 writes that arrive together, 128 may wait, and the first turn reads the newest 16.
const REFUSED: u64 = 200 - 128 - 16;

#[test]
fn an_overloaded_shard_throttles_a_put_but_takes_a_batchs_first_item_and_native_writes() {
    let mut world = World::new(1, 3, 1, None);
    let conn = world.connect_http();
    world.overload = Some(Overload::Sheds);
    let item = |id: u64| {
        format!(r#"{{"PutRequest":{{"Item":{{"k":{{"S":"{id}"}},"id":{{"N":"{id}"}}}}}}}}"#)
    };
    let batch = format!(r#"{{"RequestItems":{{"users":[{}]}}}}"#, [2, 3, 4].map(item).join(","));
    world.send_http(conn, [put("users", 1), post("BatchWriteItem", &batch)].concat());
    world.put(5, "native");
    world.run_for(50 * MILLI);
    assert_eq!(world.take_statuses(conn), [400, 200]);
    assert_eq!(world.written, std::collections::HashMap::from([(2, 1), (5, 1)]));
}

#[test]
fn a_native_write_waits_in_the_router_while_the_shards_queue_is_full() {
    let mut world = World::new(1, 3, 1, None);
    world.overload = Some(Overload::IsFull);
    world.put(1, "native");
    world.run_for(1_000 * MILLI);
    assert!(world.replies.is_empty());
    world.overload = None;
    world.run_for(200 * MILLI);
    assert_eq!((world.replies[&1].code(), world.written[&1]), (None, 1));
}

#[test]
fn a_table_whose_calls_hold_most_connections_gets_no_more_of_them() {
    let mut world = World::new(1, 3, 1, None);
    let first = world.connect_http();
    world.send_http(first, put("users", 0));
    world.run_for(50 * MILLI);
    world.router.limit.connections_max = Some(100);
    world.mute.insert(world.partitions[0].leader);
    let mut call = |id| {
        let conn = world.connect_http();
        world.send_http(conn, put("users", id));
        world.run_for(4 * MILLI);
        world.take_statuses(conn)
    };
    let statuses = Vec::from_iter((1..=80).map(&mut call));
    assert!(statuses[..75].iter().all(Vec::is_empty), "{statuses:?}");
    assert_eq!(statuses[75..], [[400]; 5]);
}

#[test]
fn with_a_backlog_a_throttled_tables_writes_are_refused_unread_but_nothing_else() {
    let mut world = World::new(1, 3, 1, None);
    let [stranger, reader, other] = [(); 3].map(|()| world.connect_http());
    let writers = Vec::from_iter((0..200).map(|_| world.connect_http()));
    let puts = |conns: &[_]| Vec::from_iter(conns.iter().map(|it| (*it, put("users", 1))));
    world.overload = Some(Overload::Sheds);
    world.send_http_at_once(&puts(&[&writers[..], &[reader, other]].concat()));
    world.run_for(50 * MILLI);
    for conn in writers.iter().chain([&reader, &other]) {
        assert_eq!(world.take_statuses(*conn), [400]);
    }

    // Only a request that is read can be found invalid, and only the others count as throttled.
    let invalid = |operation, table| post(operation, &format!(r#"{{"TableName":"{table}"}}"#));
    let mut requests = vec![
        (stranger, invalid("PutItem", "users")),
        (reader, invalid("GetItem", "users")),
        (other, invalid("PutItem", "others")),
    ];
    requests.extend(writers.iter().map(|it| (*it, invalid("PutItem", "users"))));
    let refused_unread = |world: &mut World, requests: &[_]| {
        let before = world.router.context.metrics.throttled.get();
        world.send_http_at_once(requests);
        world.run_for(MILLI);
        world.router.context.metrics.throttled.get() - before
    };
    assert_eq!(refused_unread(&mut world, &requests[..129]), 0);
    assert_eq!(refused_unread(&mut world, &requests), REFUSED);
    // A retry is refused unread only if the attempt before it was.
    for (number, refused) in [(2, 0), (1, REFUSED), (2, REFUSED), (3, REFUSED), (5, 0)] {
        let attempt =
            |(conn, id): (&_, u64)| (*conn, named(invalid("PutItem", "users"), id, number));
        let attempts = Vec::from_iter(writers.iter().zip(0..).map(attempt));
        assert_eq!(refused_unread(&mut world, &attempts), refused, "attempt {number}");
    }

    // Most of the table's writes succeed again.
    world.overload = None;
    (0..64).for_each(|id| world.put(id, "native"));
    world.run_until_answered(0..64);
    assert_eq!(refused_unread(&mut world, &requests), 0);
}

#[test]
fn a_turn_serves_other_clients_and_only_the_oldest_and_newest_of_a_long_backlog() {
    for is_mostly_throttled in [true, false] {
        let mut world = World::new(1, 3, 1, None);
        let conns = Vec::from_iter((0..=1_000).map(|_| world.connect_http()));
        let invalid = post("PutItem", r#"{"TableName":"users"}"#);
        world.overload = Some(Overload::Sheds);
        world.send_http(conns[1_000], invalid.clone());
        conns[..1_000].iter().for_each(|it| world.send_http(*it, put("users", 1)));
        world.run_for(50 * MILLI);
        assert!(conns.iter().all(|it| world.take_statuses(*it) == [400]));
        if !is_mostly_throttled {
            world.overload = None;
            (0..64).for_each(|id| world.put(id, "native"));
            world.run_until_answered(0..64);
        }

        world.send_http_at_once(&Vec::from_iter(conns.iter().map(|it| (*it, invalid.clone()))));
        let answered = |world: &mut World| {
            Vec::from_iter((0..conns.len()).filter(|at| world.take_statuses(conns[*at]) == [400]))
        };
        assert_eq!(answered(&mut world), Vec::from_iter((0..48).chain(984..=1_000)));
        world.run_for(MILLI);
        assert_eq!(answered(&mut world), Vec::from_iter(48..984));
    }
}

#[test]
fn writes_on_new_connections_are_refused_unread_only_if_their_access_key_was_throttled() {
    let with_key = |id: &str, request: Vec<u8>| {
        let header = format!("\r\nAuthorization: AWS4-HMAC-SHA256 Credential={id}/20270101/x\r\n");
        String::from_utf8(request).unwrap().replacen("\r\n", &header, 1).into_bytes()
    };
    let mut world = World::new(1, 3, 1, None);
    let first = world.connect_http();
    let pools = [(); 2].map(|()| Vec::from_iter((0..200).map(|_| world.connect_http())));
    world.overload = Some(Overload::Sheds);
    world.send_http(first, with_key("WRITER", put("users", 1)));
    world.run_for(50 * MILLI);
    assert_eq!(world.take_statuses(first), [400]);
    for (pool, (id, refused)) in pools.iter().zip([("STRANGER", 0), ("WRITER", REFUSED)]) {
        let invalid = with_key(id, post("PutItem", r#"{"TableName":"users"}"#));
        let before = world.router.context.metrics.throttled.get();
        world.send_http_at_once(&Vec::from_iter(pool.iter().map(|it| (*it, invalid.clone()))));
        world.run_for(20 * MILLI);
        assert_eq!(world.router.context.metrics.throttled.get() - before, refused, "{id}");
        assert!(pool.iter().all(|it| world.take_statuses(*it) == [400]));
    }
}

#[test]
fn a_router_that_is_slow_itself_does_not_take_a_shard_for_dead() {
    let mut world = World::new(1, 3, 1, None);
    world.put(1, "first");
    world.run_until_answered([1]);
    world.put(2, "second");
    while world.router.requests.count() == 0 {
        world.run_for(1_000);
    }
    (0..3).for_each(|_| world.pause_router(600 * MILLI));
    world.run_until_answered([2]);
    assert_eq!(world.replies[&2].code(), None);
}

#[test]
fn a_slow_router_refuses_stale_requests_only_soon_after_several_clients_have_given_up() {
    let large = |id: u64| {
        let item = format!(r#"{{"k":{{"S":"{id}"}},"id":{{"N":"{id}"}}}}"#);
        post("PutItem", &format!("{:4096}", format!(r#"{{"TableName":"users","Item":{item}}}"#)))
    };
    // The first turn reads 32 requests, and 128 may wait.
    let stale = 500 - 32 - 128;
    for (hangups, calm_millis, pause_millis, refused) in
        [(16, 50, 300, stale), (15, 50, 900, 0), (16, 50, 200, 0), (16, 5_000, 300, 0)]
    {
        let mut world = World::new(1, 3, 1, None);
        let conns = Vec::from_iter((0..500).map(|_| world.connect_http()));
        let calls = Vec::from_iter((0..hangups).map(|_| (world.connect_http(), put("users", 500))));
        world.run_for(50 * MILLI);
        world.send_http_at_once(&calls);
        calls.iter().for_each(|(conn, _)| _ = world.router.input_ended(*conn));
        world.run_for(calm_millis * MILLI);
        world.send_http_at_once(&Vec::from_iter(conns.iter().copied().zip((0..).map(large))));
        world.pause_router(pause_millis * MILLI);
        world.run_for(200 * MILLI);
        assert_eq!(world.router.context.metrics.dynamodb_calls_shed.get(), refused);
        for (conn, id) in conns.iter().zip(0..) {
            let is_refused = (32..32 + refused).contains(&id);
            assert_eq!(world.take_statuses(*conn), [if is_refused { 503 } else { 200 }], "{id}");
            assert_eq!(world.written.contains_key(&id), !is_refused, "{id}");
        }
    }
}
