//! What a shard does with a router's writes when it cannot keep up. The simulator's tests measure the whole path.

use std::collections::HashMap;

use forebay_core::admission::OVERLOAD_THROTTLE;
use forebay_core::message::transact::{
    Action, Address, Attempt, Decide, Identity, Step, TransactReply, Verb,
};
use forebay_core::message::{BatchGetRequest, Envelope, PutRequest, ReturnValues};
use forebay_core::time::Nanos;
use forebay_net::frame;
use forebay_net::machine::SendBuf;

use crate::fair::two_tables_on;
use crate::requests::{bytes, get, item, key, put};
use crate::shell::{Client, Reply, Sim, SimConfig};
use crate::waiting::{ITEMS, cold, row};

const SHEDDABLE: Envelope<'static> = Envelope { is_sheddable: true, ..Envelope::EMPTY };

/// A shard with a router's connection, and the ids of a busy and a quiet table.
fn routed() -> (Sim, Client, [u64; 2]) {
    let interval = 60 * Nanos::PER_SECOND;
    let config =
        SimConfig { segments: 64, checkpoint_interval_nanos: interval, ..SimConfig::SMALL };
    let (mut sim, [(router, busy), (_, quiet)]) = two_tables_on(Sim::new(config, 1));
    greet_as_router(&mut sim, router);
    (sim, router, [busy, quiet])
}

/// Sends a router's handshake.
fn greet_as_router(sim: &mut Sim, client: Client) {
    let mut greeting = SendBuf::new();
    forebay_net::client::guard::append_router_request(&mut greeting, 0);
    sim.send_bytes(client, &greeting);
}

/// Sends a Put whose key is its correlation id.
fn send_put(sim: &mut Sim, client: Client, table: u64, correlation: u64) -> u64 {
    send_put_with(sim, client, table, correlation, &Envelope::EMPTY)
}

fn send_put_with(
    sim: &mut Sim,
    client: Client,
    table: u64,
    correlation: u64,
    envelope: &Envelope<'_>,
) -> u64 {
    let (row, mut out) = (bytes(&item(&correlation.to_string(), "x".repeat(900))), SendBuf::new());
    frame::append_with(&mut out, correlation, envelope, &put(table, &row));
    sim.send_bytes(client, &out);
    correlation
}

/// Sends a transaction's only step, which may be shed.
fn send_decide(sim: &mut Sim, client: Client, table: u64, correlation: u64) -> u64 {
    let (home, attempt) =
        (Address { table, key: Vec::new() }, Attempt { start_micros: 1, id: correlation });
    let action =
        Action { item: key("k"), verb: Verb::Put, condition: None, return_old_on_failure: false };
    let decide = Decide {
        identity: Identity { attempt, token: 1, home: home.clone() },
        digest: 0,
        actions: vec![(0, action)],
        participants: Vec::new(),
        prepared_micros: 0,
        prepared_bytes: 0,
        may_commit: true,
        consulted: None,
    };
    let mut out = SendBuf::new();
    frame::append_with(&mut out, correlation, &SHEDDABLE, &home.request(Step::Decide(decide)));
    sim.send_bytes(client, &out);
    correlation
}

/// Waits for these Puts, and checks that exactly the acknowledged ones have had an effect. Returns how many were refused.
fn refusals(sim: &mut Sim, client: Client, table: u64, correlations: &[u64]) -> usize {
    let mut is_refused = |correlation: &&u64| {
        let is_refused = match sim.wait(client, **correlation) {
            Reply::Error(error) => {
                assert_eq!(error.message, OVERLOAD_THROTTLE);
                true
            }
            _ => false,
        };
        let found = sim.call(client, &get(table, &key(&correlation.to_string()))).item();
        assert_eq!(found.is_none(), is_refused);
        is_refused
    };
    correlations.iter().filter(|it| is_refused(it)).count()
}

#[test]
fn one_tables_stalled_writes_never_pause_a_routers_connection() {
    let (mut sim, router, [busy, quiet]) = routed();
    sim.hosts[0].hold_log = true;
    let sent = Vec::from_iter((1..=6_000).map(|it| send_put(&mut sim, router, busy, it << 32)));
    assert!(sim.call(router, &get(quiet, &key("a"))).item().is_some());
    let other = send_put(&mut sim, router, quiet, 1 << 30);
    sim.steps(100);
    assert!(!sim.peer(router).was_paused);
    sim.hosts[0].hold_log = false;
    assert!((1..2_000).contains(&refusals(&mut sim, router, busy, &sent)));
    assert_eq!(refusals(&mut sim, router, quiet, &[other]), 0);
}

#[test]
fn a_standing_queue_refuses_only_the_writes_that_a_router_has_marked() {
    let (mut sim, router, [busy, _]) = routed();
    sim.hosts[0].shard.set_write_queue_nanos(100 * Nanos::PER_MILLI);
    let native = sim.connect(0);
    let [mut marked, mut unmarked, mut direct, mut decides] = [(); 4].map(|()| Vec::new());
    for step in 1..12_000_u64 {
        match step % 100 {
            0 => unmarked.push(send_put(&mut sim, router, busy, step << 32)),
            2 => direct.push(send_put_with(&mut sim, native, busy, step << 32, &SHEDDABLE)),
            4 => decides.push(send_decide(&mut sim, router, busy, step << 32)),
            _ if step % 2 == 1 => {
                marked.push(send_put_with(&mut sim, router, busy, step << 32, &SHEDDABLE));
            }
            _ => {}
        }
        sim.hosts[0].hold_pages = step % 100 != 0;
        sim.step();
    }
    sim.hosts[0].hold_pages = false;
    let refused = refusals(&mut sim, router, busy, &marked);
    assert!(refused > 1_000, "{refused}");
    // After an error, a coordinator would have to resolve its transaction.
    let rejected = decides.iter().filter(|it| match sim.wait(router, **it) {
        Reply::Transact(reply) => matches!(*reply, TransactReply::Rejected(_)),
        other => panic!("{other:?}"),
    });
    let rejected = rejected.count();
    assert!(rejected > 0);
    assert_eq!(sim.hosts[0].metrics.writes_shed.get(), (refused + rejected) as u64);
    assert_eq!(refusals(&mut sim, router, busy, &unmarked), 0);
    assert_eq!(refusals(&mut sim, native, busy, &direct), 0);
}

#[test]
fn slow_page_reads_do_not_hold_an_overloaded_tables_writes_far_beyond_the_target() {
    const TARGET_MILLIS: u64 = 200;
    let (mut sim, router, table) = cold(1);
    greet_as_router(&mut sim, router);
    sim.hosts[0].shard.set_write_queue_nanos(TARGET_MILLIS * Nanos::PER_MILLI);
    let (mut sent_at, mut millis_max, mut written) = (HashMap::new(), 0, 0);
    // A step takes 0.1 ms on average: 2,000 writes a second meet about 450 page reads.
    for step in 1..45_000_u64 {
        if step % 5 == 0 && step < 40_000 {
            let (item, mut out) = (bytes(&row(sim.random.below(ITEMS))), SendBuf::new());
            let request = PutRequest { return_values: ReturnValues::AllOld, ..put(table, &item) };
            frame::append_with(&mut out, step << 32, &SHEDDABLE, &request);
            sim.send_bytes(router, &out);
            sent_at.insert(step << 32, sim.now);
        }
        sim.hosts[0].hold_pages = step % 100 != 0;
        sim.step();
        let replies = std::mem::take(&mut sim.peer(router).replies);
        for (correlation, reply) in replies {
            // The first half includes the start of the overload.
            if let Some(at) = sent_at.remove(&correlation).filter(|_| correlation >> 32 > 20_000) {
                millis_max = millis_max.max(sim.now.since(at) / Nanos::PER_MILLI);
                written += u64::from(!matches!(reply, Reply::Error(_)));
            }
        }
    }
    assert_eq!(sent_at.len(), 0);
    // The disk completes its reads in a random order, so a single one can take as long as the target.
    assert!(millis_max < 3 * TARGET_MILLIS && written > 500, "{millis_max} ms; {written} written");
}

#[test]
fn another_tables_get_does_not_wait_for_a_burst_of_large_replies_on_a_routers_connection() {
    const BATCHES: usize = 100;
    let (mut sim, [(router, busy), (_, quiet)]) = two_tables_on(Sim::new(SimConfig::LARGE, 1));
    greet_as_router(&mut sim, router);
    let names = Vec::from_iter((0..4).map(|it| it.to_string()));
    for name in &names {
        sim.call(router, &put(busy, &bytes(&item(name, vec![7_u8; 250_000]))));
    }
    let keys = Vec::from_iter(names.iter().map(|it| key(it)));
    let keys = Vec::from_iter(keys.iter().map(Vec::as_slice));
    let batch = BatchGetRequest { table: busy, epoch: 0, keys, projection: None };
    let burst = Vec::from_iter((0..BATCHES).map(|_| sim.ask(router, &batch)));
    let small = sim.ask(router, &get(quiet, &key("a")));
    // The router takes a megabyte in each step.
    let (mut answered, mut taken_bytes, mut ahead) = (0, sim.peer(router).taken_bytes, None);
    for _ in 0..100_000 {
        taken_bytes += 1 << 20;
        sim.peer(router).takes_replies = sim.peer(router).taken_bytes < taken_bytes;
        sim.step();
        for (correlation, reply) in std::mem::take(&mut sim.peer(router).replies) {
            assert_eq!(reply.code(), None);
            match correlation == small {
                true => ahead = Some(answered),
                false => answered += 1,
            }
        }
        if answered == burst.len() && ahead.is_some() {
            break;
        }
    }
    assert!(
        answered == BATCHES && ahead.is_some_and(|it| it <= 12),
        "{ahead:?} of {answered} came first"
    );
    assert!(!sim.peer(router).was_paused);
}
