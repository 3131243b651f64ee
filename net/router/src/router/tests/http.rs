//! The DynamoDB API among simulated shards: constant work, outcomes, deadlines and memory.

use forebay_core::message::ArchivedAdminRequest;
use forebay_dynamodb::auth::{
    AccessAnswer, AccessKey, AccessList, AccessPage, Change, Entry, Grants, KeyInfo, Rights,
};

use super::world::{MILLI, Memds, World};
use crate::admin::{AdminAnswer, AdminCommand, KeyCommand};
use crate::frame::Frame;
use crate::router::http::access::Access;
use crate::router::http::connection::{IDLE_NANOS, TRANSFER_NANOS};
use crate::router::http::worker::{Jobs, Worker};

/// An access list with this key, or with its tombstone.
pub(super) fn access_list(revision: u64, key: &AccessKey, exists: bool) -> AccessList {
    let (mut list, entry) = (AccessList::default(), Entry::Key(key.clone(), Grants::default()));
    list.apply(Change { name: entry.name(), revision, entry: exists.then(|| entry.into()) });
    list
}

/// The server's response to a poll for access keys.
pub(super) fn access_page(server: &Memds, poll: &Frame<'_>) -> AdminAnswer {
    let command =
        AdminCommand::from_json(&poll.message::<ArchivedAdminRequest<'_>>().unwrap().command);
    match (command.unwrap(), &server.access) {
        (
            AdminCommand::Keys(KeyCommand::Fetch { after: Some(after), .. }),
            Some((list, drives_encrypted)),
        ) => {
            let page = AccessPage { drives_encrypted: *drives_encrypted, ..list.page(after) };
            AdminAnswer::Access(AccessAnswer::Page(page))
        }
        _ => AdminAnswer::Refused(String::new()),
    }
}

pub(super) fn put(table: &str, id: u64) -> Vec<u8> {
    let body =
        format!(r#"{{"TableName":"{table}","Item":{{"k":{{"S":"{id}"}},"id":{{"N":"{id}"}}}}}}"#);
    post("PutItem", &body)
}

pub(super) fn post(operation: &str, body: &str) -> Vec<u8> {
    let head = format!("POST / HTTP/1.1\r\nX-Amz-Target: DynamoDB_20120810.{operation}");
    format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).into_bytes()
}

#[test]
fn every_request_asks_memds_for_its_table_name_and_a_cached_name_does_not_wait() {
    let mut world = World::new(1, 3, 4, None);
    let conn = world.connect_http();
    let mut questions = |table: &str, ids: std::ops::Range<u64>, status| {
        let before = world.memds[0].questions;
        ids.clone().for_each(|id| world.send_http(conn, put(table, id)));
        world.run_for(200 * MILLI);
        assert_eq!(world.take_statuses(conn), vec![status; ids.count()]);
        world.memds[0].questions - before
    };
    assert_eq!(questions("users", 0..1, 200), 2, "the name and the key");
    assert_eq!(questions("users", 1..41, 200), 2 * 40);
    assert_eq!(questions("absent", 41..51, 400), 10);
    (0..2).for_each(|server| world.stop_memds(server));
    world.run_for(MILLI);
    world.send_http(conn, [put("users", 0), put("others", 0)].concat());
    world.run_for(200 * MILLI);
    assert_eq!(world.take_statuses(conn), [200, 503], "an outage is not a missing table");
}

#[test]
fn each_call_is_timed_under_its_operation_and_includes_its_wait_for_a_leader() {
    let mut world = World::new(2, 3, 1, None);
    let (leader, conn) = (world.partitions[0].leader, world.connect_http());
    world.nodes_up[leader] = false;
    world.cut(leader);
    world.run_for(MILLI);
    world.send_http(conn, [put("users", 1), post("Unheard", "{}")].concat());
    world.run_for(300 * MILLI);
    world.nodes_up[leader] = true;
    world.run_for(3_000 * MILLI);
    assert_eq!(world.take_statuses(conn), [200, 400]);
    let timed = world.metrics().api_latencies().filter(|(_, it)| it.max_nanos() > 0);
    let timed = timed.map(|(name, it)| (name, it.snapshot().len(), it.max_nanos() > 290 * MILLI));
    assert_eq!(Vec::from_iter(timed), [("PutItem", 1, true), ("other", 1, false)]);
}

#[test]
fn a_write_without_an_id_whose_reply_is_lost_gets_500_and_is_not_repeated() {
    let mut world = World::new(2, 3, 4, None);
    let conn = world.connect_http();
    world.loses = 25;
    let mut unknown = 0;
    for id in 0..200 {
        world.send_http(conn, put("users", id));
        let mut statuses = Vec::new();
        while statuses.is_empty() {
            world.run_for(MILLI);
            statuses = world.take_statuses(conn);
        }
        match (statuses[0], world.written.get(&id).copied().unwrap_or(0)) {
            (200, 1) | (503, 0) => {}
            (500, 0 | 1) => unknown += 1,
            other => panic!("{id}: status and writes {other:?}"),
        }
    }
    assert!(unknown > 10, "{unknown}");
}

#[test]
fn a_write_that_waits_for_a_leader_ends_with_its_clients_connection() {
    let mut world = World::new(2, 3, 1, None);
    let (leader, [gone, waiting]) =
        (world.partitions[0].leader, [(); 2].map(|()| world.connect_http()));
    world.nodes_up[leader] = false;
    world.cut(leader);
    world.run_for(MILLI);
    world.put(1, "native");
    world.send_http(gone, put("users", 2));
    world.send_http(waiting, put("users", 3));
    world.run_for(500 * MILLI);
    [world.client, gone].into_iter().for_each(|conn| world.reset(conn));
    world.run_for(MILLI);
    world.nodes_up[leader] = true;
    world.run_for(3_000 * MILLI);
    assert_eq!(Vec::from_iter(world.written.keys()), [&3]);
}

#[test]
fn slow_and_idle_connections_are_closed_at_their_deadlines() {
    let mut world = World::new(3, 3, 1, None);
    let [slow, idle] = [world.connect_http(), world.connect_http()];
    for byte in &put("users", 1)[..59] {
        world.send_http(slow, vec![*byte]);
        world.run_for(TRANSFER_NANOS / 60);
    }
    assert!(world.is_open(slow));
    world.run_for(4000 * MILLI);
    assert_eq!(
        (world.take_statuses(slow), world.is_open(slow), world.is_open(idle)),
        (vec![408], false, true)
    );
    world.run_for(IDLE_NANOS - TRANSFER_NANOS);
    assert_eq!((world.take_statuses(idle), world.is_open(idle)), (vec![], false));
}

#[test]
fn unfinished_large_requests_are_rejected_beyond_the_memory_limit_and_small_ones_served() {
    let mut world = World::new(4, 3, 1, None);
    let large =
        [&b"POST / HTTP/1.1\r\nContent-Length: 16000000\r\n\r\n"[..], &vec![b' '; 15_000_000]]
            .concat();
    let mut rejected = 0;
    for _ in 0..20 {
        let conn = world.connect_http();
        world.send_http(conn, put("users", 0));
        world.run_for(100 * MILLI);
        world.send_http(conn, large.clone());
        world.run_for(MILLI);
        rejected += usize::from(world.take_statuses(conn) == [200, 503]);
    }
    assert_eq!(rejected, 3, "17 of them fit into 256 MiB");
    let conn = world.connect_http();
    world.send_http(conn, put("users", 1));
    world.run_for(100 * MILLI);
    assert_eq!(world.take_statuses(conn), [200]);
    world.run_for(TRANSFER_NANOS + 3000 * MILLI);
    assert!(world.router.http.has_room(256 << 20), "all memory is accounted for");
}

/// A signed DescribeLimits, its key, and the clock at which it is valid.
pub(super) fn signed_request() -> (&'static str, AccessKey, fn() -> u64) {
    // botocore signed it at this time.
    let unix_seconds = || 1_767_268_800;
    let signed = "POST / HTTP/1.1\r\nHost: db:8000\r\nX-Amz-Target: DynamoDB_20120810.DescribeLimits\r\n\
        X-Amz-Date: 20260101T120000Z\r\nAuthorization: AWS4-HMAC-SHA256 \
        Credential=FBAKTESTTESTTESTTEST/20260101/eu-west-1/dynamodb/aws4_request, \
        SignedHeaders=host;x-amz-date;x-amz-target, \
        Signature=d9720f26b89d18a6596fd245d8b3a92da023ccf733ce908d55768d574c38ccf7\r\nContent-Length: 2\r\n\r\n{}";
    let (id, name) = ("FBAKTESTTESTTESTTEST".to_owned(), "app".to_owned());
    let info = KeyInfo {
        id,
        name,
        created_unix_seconds: 0,
        rights: Rights { read: vec!["another".to_owned()], ..Rights::default() },
        retry_ids: Default::default(),
    };
    let key = AccessKey { info, secret: "0123456789012345678901234567890123456789".into() };
    (signed, key, unix_seconds)
}

#[test]
fn access_keys_are_polled_at_a_fixed_rate_and_kept_through_an_outage_unless_the_router_is_cut_off()
{
    let (signed, key, unix_seconds) = signed_request();
    let mut world = World::new(5, 3, 1, None);
    world.router.http.access = Some(Access::new(unix_seconds));
    let mut jobs = add_worker(&mut world);
    let conn = world.connect_http();
    let statuses = |world: &mut World| {
        world.send_http(
            conn,
            [signed.as_bytes(), &put("users", 1), b"GET / HTTP/1.1\r\n\r\n"].concat(),
        );
        world.run_for(1000 * MILLI);
        world.take_statuses(conn)
    };
    assert_eq!(statuses(&mut world), [503; 3], "without a list, no key is called unknown");
    let publish = |world: &mut World, revision, exists| {
        world.memds[1].access = Some((access_list(revision, &key, exists), revision == 2));
        world.run_for(260 * MILLI);
        assert_eq!(world.router.http.options.accepts_encryption, revision == 2);
    };
    publish(&mut world, 1, true);
    let polls = world.memds[0].polls;
    assert_eq!(statuses(&mut world), [200, 400, 200]);
    assert_eq!(
        (world.memds[0].polls - polls, world.memds[0].questions),
        (4, 2),
        "only the health check and the report of the key's use have a lookup"
    );
    world.send_http(conn, large_put(2));
    run_jobs(&mut world, &mut jobs);
    assert_eq!(world.take_statuses(conn), [400], "the worker checks signatures too");
    publish(&mut world, 2, false);
    assert_eq!(statuses(&mut world), [400, 400, 200]);
    publish(&mut world, 3, true);
    (0..2).for_each(|server| world.stop_memds(server));
    world.run_for(60_000 * MILLI);
    assert_eq!(statuses(&mut world), [200, 400, 200]);
    assert!((60..63).contains(&world.metrics().access_keys_age_seconds.get()));

    for (are_cut_off, expected) in [(true, 503), (false, 200)] {
        world.guard.are_cut_off = are_cut_off;
        world.run_for(11_000 * MILLI);
        let conn = world.connect_http();
        world.send_http(conn, signed.as_bytes().to_vec());
        world.run_for(1000 * MILLI);
        assert_eq!(world.take_statuses(conn), [expected], "its shards are cut off: {are_cut_off}");
    }
}

#[test]
fn access_keys_are_polled_once_a_second_once_both_servers_have_a_list() {
    let mut world = World::new(5, 3, 1, None);
    world.router.http.access = Some(Access::new(|| 0));
    for (server, expected) in [(0, 16), (1, 4)] {
        world.memds[server].access = Some(Default::default());
        world.run_for(1000 * MILLI);
        let polls = world.memds[0].polls;
        world.run_for(4000 * MILLI);
        assert_eq!(world.memds[0].polls - polls, expected);
    }
    let polls = world.memds[0].polls;
    while world.memds[0].polls == polls {
        world.run_for(10 * MILLI);
    }
    world.stop_memds(1);
    world.run_for(100 * MILLI);
    assert!(world.memds[0].polls > polls + 1, "a signal may be lost with its connection");
}

#[test]
fn a_transaction_follows_cached_routes_and_outlives_its_client() {
    let mut world = World::new(6, 3, 4, None);
    let conn = world.connect_http();
    (0..40).for_each(|id| world.send_http(conn, put("users", id)));
    world.run_for(200 * MILLI);
    assert_eq!(world.take_statuses(conn), [200; 40]);
    let transaction = |count: u64| {
        let put =
            |id| format!(r#"{{"Put":{{"TableName":"users","Item":{{"k":{{"S":"{id}"}}}}}}}}"#);
        let puts = Vec::from_iter((0..count).map(put)).join(",");
        post("TransactWriteItems", &format!(r#"{{"TransactItems":[{puts}]}}"#))
    };
    let steps = "Prepare Prepare Prepare Decide Commit Commit Commit Release";
    // The reply to the Release arrives during the next call.
    world.send_http(conn, [transaction(40), put("users", 0), transaction(1)].concat());
    world.run_for(200 * MILLI);
    assert_eq!(world.take_statuses(conn), [200; 3]);
    assert_eq!(std::mem::take(&mut world.steps).join(" "), format!("{steps} Decide"));

    world.send_http(conn, transaction(40));
    while world.steps.is_empty() {
        world.run_for(MILLI / 100);
    }
    world.reset(conn);
    world.run_for(200 * MILLI);
    assert_eq!((world.steps.join(" "), world.take_statuses(conn)), (steps.to_owned(), Vec::new()));
    assert!(world.router.http.has_room(256 << 20) && !world.router.http.is_busy());
}

pub(super) fn add_worker(world: &mut World) -> Jobs {
    let (worker, jobs) = Worker::new();
    world.router.http.worker = Some(worker);
    jobs
}

/// Runs the worker until it is idle. Nothing wakes the router here, so each result waits for its timer.
pub(super) fn run_jobs(world: &mut World, jobs: &mut Jobs) {
    world.run_for(10 * MILLI);
    while jobs.run_next() {
        world.run_for(1_100 * MILLI);
    }
}

fn large_put(id: u64) -> Vec<u8> {
    let item =
        format!(r#""k":{{"S":"{id}"}},"id":{{"N":"{id}"}},"v":{{"S":"{}"}}"#, "x".repeat(300_000));
    post("PutItem", &format!(r#"{{"TableName":"users","Item":{{{item}}}}}"#))
}

#[test]
fn large_bodies_wait_for_the_worker_while_small_requests_are_served() {
    let mut world = World::new(7, 3, 1, None);
    let mut jobs = add_worker(&mut world);
    let [large, small] = [world.connect_http(), world.connect_http()];
    let get =
        post("GetItem", r#"{"TableName":"users","Key":{"k":{"S":"1"}},"ConsistentRead":true}"#);
    let compressed = b"POST / HTTP/1.1\r\nX-Amz-Target: DynamoDB_20120810.DescribeLimits\r\n\
        Content-Encoding: gzip\r\nContent-Length: 22\r\n\r\n\
        \x1f\x8b\x08\0\0\0\0\0\0\x03\xab\xae\x05\0\x43\xbf\xa6\xa3\x02\0\0\0";
    for request in [large_put(1), get, compressed.to_vec()] {
        world.send_http(large, [request, put("absent", 0)].concat());
        world.send_http(small, put("users", 0));
        world.run_for(100 * MILLI);
        assert_eq!((world.take_statuses(large), world.take_statuses(small)), (vec![], vec![200]));
        run_jobs(&mut world, &mut jobs);
        assert_eq!(world.take_statuses(large), [200, 400], "pipelined requests stay in order");
    }
    assert_eq!(world.written[&1], 1);

    for jobs_before_reset in 0..3 {
        let conn = world.connect_http();
        world.send_http(conn, large_put(2));
        world.run_for(10 * MILLI);
        for _ in 0..jobs_before_reset {
            assert!(jobs.run_next());
            world.run_for(1_100 * MILLI);
        }
        world.reset(conn);
        run_jobs(&mut world, &mut jobs);
        assert!(world.router.http.has_room(256 << 20) && !world.router.http.is_busy());
        let was_sent = jobs_before_reset == 2;
        assert_eq!(world.written.contains_key(&2), was_sent, "nothing is sent after a reset");
    }
}

#[test]
fn a_large_batch_goes_to_the_shards_over_several_turns() {
    let mut world = World::new(7, 3, 1, None);
    let (conn, value) = (world.connect_http(), "x".repeat(300_000));
    let put = |id| {
        format!(
            r#"{{"PutRequest":{{"Item":{{"k":{{"S":"{id}"}},"id":{{"N":"{id}"}},"v":{{"S":"{value}"}}}}}}}}"#
        )
    };
    let puts = Vec::from_iter((1..=10).map(put)).join(",");
    // The route is known and the connection open, so nothing else delays the writes.
    world.send_http(conn, self::put("users", 0));
    world.run_for(200 * MILLI);
    world.send_http(
        conn,
        post("BatchWriteItem", &format!(r#"{{"RequestItems":{{"users":[{puts}]}}}}"#)),
    );
    world.run_for(200 * MILLI);
    assert_eq!(world.take_statuses(conn), [200, 200]);
    assert!((1..=10).all(|id| world.written[&id] == 1));
    assert!(world.turn_requests_max <= 2, "{}", world.turn_requests_max);
}

#[test]
fn a_transaction_on_the_worker_outlives_its_client() {
    let mut world = World::new(10, 3, 4, None);
    let mut jobs = add_worker(&mut world);
    let conn = world.connect_http();
    (0..40).for_each(|id| world.send_http(conn, put("users", id)));
    world.run_for(200 * MILLI);
    let put = |id| format!(r#"{{"Put":{{"TableName":"users","Item":{{"k":{{"S":"{id}"}}}}}}}}"#);
    let puts = Vec::from_iter((0..40).map(put)).join(",") + &" ".repeat(300_000);
    world.send_http(conn, post("TransactWriteItems", &format!(r#"{{"TransactItems":[{puts}]}}"#)));
    for _ in 0..100 {
        jobs.run_next();
        // The request stands in for the worker's wakeup.
        world.put(world.now.0, "a");
        world.run_for(5 * MILLI);
        if !world.steps.is_empty() {
            world.reset(conn);
        }
    }
    let steps = "Prepare Prepare Prepare Decide Commit Commit Commit Release";
    assert_eq!(world.steps.join(" "), steps);
    assert!(world.router.http.has_room(256 << 20) && !world.router.http.is_busy());
}

#[test]
fn an_idle_router_stays_healthy_while_only_the_system_group_is_down() {
    let mut world = World::new(11, 3, 4, None);
    let conn = world.connect_http();
    (0..40).for_each(|id| world.put(1 + id, &id.to_string()));
    let check = |world: &mut World| {
        world.run_for(6_000 * MILLI);
        world.send_http(conn, b"GET / HTTP/1.1\r\n\r\n".to_vec());
        world.run_for(950 * MILLI);
        (world.take_statuses(conn), std::mem::take(&mut world.steps).len())
    };
    assert_eq!(check(&mut world), (vec![200], 0));
    world.is_system_down = true;
    assert_eq!(check(&mut world), (vec![200], 4));
    world.mute.extend(0..3);
    assert_eq!(check(&mut world), (vec![503], 0));
}

#[test]
fn the_health_check_fails_while_no_quorum_is_reached() {
    let mut world = World::new(8, 3, 1, None);
    for (nodes_up, status) in [(3, 200), (1, 503), (2, 200), (0, 503), (3, 200)] {
        let conn = world.connect_http();
        world.nodes_up = (0..3).map(|node| node < nodes_up).collect();
        (nodes_up..3).for_each(|node| world.cut(node));
        world.run_for(5_000 * MILLI);
        world.send_http(conn, b"GET / HTTP/1.1\r\n\r\n".to_vec());
        world.run_for(950 * MILLI);
        assert_eq!(world.take_statuses(conn), [status], "with {nodes_up} nodes");
    }
}

#[test]
fn a_connection_beyond_the_limit_gets_503_and_is_counted() {
    let mut world = World::new(9, 3, 1, None);
    // The native client and the two MemDS servers have one each. The latter are counted periodically.
    world.run_for(100 * MILLI);
    world.router.limit.connections_max = Some(4);
    let conns = [world.connect_http(), world.connect_http()];
    conns.iter().for_each(|conn| world.send_http(*conn, put("users", 1)));
    world.run_for(200 * MILLI);
    let ends = conns.map(|conn| (world.take_statuses(conn), world.is_open(conn)));
    assert_eq!(ends, [(vec![200], true), (vec![503], false)]);
    assert_eq!(world.metrics().connections_refused.get(), 1);
}

#[test]
fn a_stopping_router_fails_its_health_check_first_and_closes_only_between_requests() {
    let mut world = World::new(12, 3, 1, None);
    assert!(World::new(12, 3, 1, None).router.http.drain.begin(world.now).is_zero());
    world.run_for(200 * MILLI);
    let [check, busy, slow] = [(); 3].map(|()| world.connect_http());
    let exchange = |world: &mut World, conn, bytes: &[u8]| {
        world.send_http(conn, bytes.to_vec());
        world.run_for(200 * MILLI);
        (world.take_statuses(conn), world.is_open(conn))
    };
    let (get, put) = (b"GET / HTTP/1.1\r\n\r\n", put("users", 1));
    assert_eq!(exchange(&mut world, check, get), (vec![200], true));
    assert_eq!(world.router.http.drain.begin(world.now).as_secs(), 5);
    assert_eq!(exchange(&mut world, check, get), (vec![503], false));
    assert_eq!(exchange(&mut world, busy, &put), (vec![200], false));
    assert_eq!(exchange(&mut world, slow, &put[..30]), (vec![], true));
    world.router.stop();
    world.run_for(3_000 * MILLI);
    assert!(!world.router.has_stopped());
    assert_eq!(exchange(&mut world, slow, &put[30..]), (vec![200], false));
    assert!(world.router.has_stopped());
}

#[test]
fn a_write_that_a_stopping_shard_has_not_read_is_sent_again() {
    let mut world = World::new(13, 3, 1, None);
    let conn = world.connect_http();
    world.guard.stops = true;
    world.send_http(conn, put("users", 1));
    world.run_for(400 * MILLI);
    assert_eq!(
        (world.take_statuses(conn), world.written[&1], world.guard.stops),
        (vec![200], 1, false)
    );
}

#[test]
fn a_router_forgets_the_tables_that_were_deleted_through_other_routers() {
    let mut world = World::new(1, 3, 4, None);
    let conn = world.connect_http();
    world.send_http(conn, put("users", 0));
    world.run_for(200 * MILLI);
    for id in 1000..1040 {
        let mut deleted = world.table.clone();
        (deleted.id.0, deleted.name) = (id, id.to_string());
        world.router.routes.know_table(deleted);
    }
    world.run_for(60_000 * MILLI);
    assert_eq!(Vec::from_iter(world.router.routes.table_names()), ["users"]);
}

#[test]
fn a_write_with_injected_latency_takes_effect_only_if_its_client_still_waits() {
    let mut world = World::new(7, 3, 1, None);
    let rules = r#"{"rules":[{"fault":"latency","milliseconds":500}]}"#;
    world.router.http.faults = Some(serde_json::from_str(rules).unwrap());
    let [gone, waiting] = [(); 2].map(|()| world.connect_http());
    world.send_http(gone, put("users", 1));
    world.send_http(waiting, put("users", 2));
    world.run_for(100 * MILLI);
    world.router.http.input_ended(gone, world.router.now);
    world.run_for(2_000 * MILLI);
    assert_eq!((Vec::from_iter(world.written.keys()), world.is_open(gone)), (vec![&2], false));
}
