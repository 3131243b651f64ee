//! Expensive requests share the shard's turns with other requests.

use forebay_core::expression::work::SLICE_STEPS;
use forebay_core::expression::{
    Comparison, Condition, ConditionExpression, Operand, Path, UpdateExpression,
};
use forebay_core::item::{Item, Value};
use forebay_core::message::{
    ArchivedBatchWriteReply, BatchGetRequest, BatchOperation, ErrorCode, Kind, PageBudget,
    PageContent, PutRequest, ScanRequest,
};
use forebay_core::time::Nanos;
use forebay_core::vector::{Distance, Probe};
use forebay_net::frame;
use forebay_net::machine::SendBuf;

use crate::cluster::Cluster;
use crate::healing::put_all;
use crate::requests::{add, batch, bytes, get, item, key, put, query, scan, update};
use crate::shell::{Client, Got, Reply, Sim, SimConfig};

const ITEMS: u32 = 2_000;

/// A cached table, and a Scan whose filter compares each item with 100 values, of which one matches.
fn table_and_scan() -> (Sim, Client, ScanRequest<'static>) {
    let mut sim = Sim::new(SimConfig::SMALL, 1);
    let (client, scan) = add_table(&mut sim, "tiny");
    (sim, client, scan)
}

fn add_table(sim: &mut Sim, name: &str) -> (Client, ScanRequest<'static>) {
    let (table, client) = (sim.create_table(name, None, 1).id.0, sim.connect(0));
    let items: Vec<_> = (0..ITEMS).map(|n| bytes(&item(&n.to_string(), i64::from(n)))).collect();
    for chunk in items.chunks(25) {
        let puts = chunk.iter().map(|bytes| BatchOperation { delete: false, bytes }).collect();
        sim.call(client, &batch(table, puts));
    }
    sim.call(client, &scan(table));
    let filter =
        ConditionExpression::is_in(Operand::path("value"), (-99..=0_i64).map(Operand::value));
    (client, ScanRequest { filter: Some(filter.compile().unwrap()), ..scan(table) })
}

#[test]
fn other_requests_overtake_expensive_scans_whose_pages_stay_complete() {
    let (mut sim, client, scan) = table_and_scan();
    let scans: Vec<u64> = (0..16).map(|_| sim.ask(client, &scan)).collect();
    assert!(matches!(sim.call(client, &query(scan.table, b"7")), Reply::Page(_)));
    let written = sim.call(client, &put(scan.table, &bytes(&item("7", 7))));
    assert!(matches!(written, Reply::Written(_)));
    assert!(sim.peer(client).replies.len() < scans.len() / 2, "the Scans held the shard");
    for correlation in scans {
        let Reply::Page(page) = sim.wait(client, correlation) else { panic!("no page") };
        assert_eq!((page.items, page.scanned, page.resume), (vec![item("0", 0)], ITEMS, None));
    }
}

#[test]
fn a_stop_ends_a_scan_with_a_short_page() {
    let (mut sim, client, scan) = table_and_scan();
    let last = (0..16).map(|_| sim.ask(client, &scan)).collect::<Vec<_>>()[15];
    sim.call(client, &query(scan.table, b"7"));
    sim.stop();
    let Some(Reply::Page(page)) = sim.reply(client, last) else { panic!("no page") };
    assert!(page.scanned < ITEMS && page.resume.is_some(), "{page:?}");
}

#[test]
fn a_stop_sends_the_rest_of_a_batch_to_the_next_leader() {
    let mut cluster = Cluster::new(1, &[0, 1, 2], 3);
    let table = cluster.create_table("items", 1).id.0;
    put_all(&mut cluster, table, 1);
    let leader = cluster.leader_of_last();
    let encode = |n: i64| bytes(&item(&n.to_string(), n).with("text", "x".repeat(60_000)));
    let items = Vec::from_iter((0..25).map(encode));
    let puts = items.iter().map(|bytes| BatchOperation { delete: false, bytes });
    let mut request = SendBuf::new();
    frame::append(&mut request, 1, &batch(table, puts.collect()));
    let reply = cluster.send_and(leader, &request, |cluster| {
        cluster.step();
        cluster.nodes[leader].shard.as_mut().unwrap().stop();
    });
    let Some((Kind::BatchWriteReply, payload)) = reply else { panic!("{reply:?}") };
    let mut aligned = SendBuf::new();
    aligned.extend_from_slice(&payload);
    let reply = rkyv::access::<ArchivedBatchWriteReply, rkyv::rancor::Failure>(&aligned).unwrap();
    let mut outcomes = Vec::from_iter(reply.outcomes.iter().map(|it| it.to_native()));
    outcomes.dedup();
    assert_eq!(outcomes, [0, ErrorCode::NotLeader as u16]);
}

/// Waits for the replies. Returns them, and the most steps that one turn has taken.
fn longest_turn(sim: &mut Sim, client: Client, asked: &[u64]) -> (Vec<Reply>, usize) {
    let mut longest = 0;
    for _ in 0..100_000 {
        if asked.iter().all(|it| sim.peer(client).replies.contains_key(it)) {
            return (asked.iter().map(|it| sim.wait(client, *it)).collect(), longest as usize);
        }
        let before = sim.hosts[0].shard.work_steps();
        sim.step();
        longest = longest.max(sim.hosts[0].shard.work_steps() - before);
    }
    panic!("a request has no reply");
}

/// Steps until the shard has done one slice of a condition.
pub(crate) fn begin_evaluating(sim: &mut Sim) {
    let until = sim.hosts[0].shard.work_steps() + SLICE_STEPS as u64;
    while sim.hosts[0].shard.work_steps() < until {
        sim.step();
    }
}

pub(crate) fn large(pk: &str, value: i64) -> Item {
    item(pk, value).with("text", "x".repeat(400_000))
}

/// `value = expected`, and 500 more tests that hold. On a [`large`] item, it takes twelve slices.
pub(crate) fn long_condition(expected: i64) -> Option<Condition> {
    let first = ConditionExpression::compare(
        Operand::path("value"),
        Comparison::Equal,
        Operand::value(expected),
    );
    let rest = (0..500).map(|number| ConditionExpression::not_exists(format!("a{number}")));
    Some(rest.fold(first, ConditionExpression::and).compile().unwrap())
}

fn large_table() -> (Sim, Client, u64) {
    let mut sim = Sim::new(SimConfig::LARGE, 2);
    let (table, client) = (sim.create_table("large", None, 1).id.0, sim.connect(0));
    sim.call(client, &put(table, &bytes(&large("a", 0))));
    (sim, client, table)
}

#[test]
fn a_turn_is_bounded_however_many_reads_arrive_in_it() {
    let (mut sim, client, scan) = table_and_scan();
    let scan = ScanRequest { limit: 5, ..scan };
    let asked = Vec::from_iter((0..2_000).map(|_| sim.ask(client, &scan)));
    let (replies, steps) = longest_turn(&mut sim, client, &asked);
    assert!(replies.iter().all(|it| matches!(it, Reply::Page(page) if page.scanned == 5)));
    assert!(steps < 70_000, "{steps}");
}

/// A shard sends its heartbeats between turns, so searches then cost it no leadership.
#[test]
fn many_vector_searches_neither_lengthen_a_turn_nor_hold_up_another_tables_scan() {
    let mut sim = Sim::new(SimConfig::LARGE, 2);
    let (table, client) = (sim.create_table("vectors", None, 1).id.0, sim.connect(0));
    let vector = 1_f32.to_le_bytes().repeat(2_048);
    let row = |n: u32| bytes(&item(&n.to_string(), 0).with("v", Value::B(vector.clone())));
    (0..200).for_each(|n| _ = sim.call(client, &put(table, &row(n))));
    // Every row is ranked, and none is near enough for the reply.
    let probe = Probe {
        attribute: "v".to_owned(),
        vector: vector.clone(),
        distance: Distance::Euclidean,
        top_k: 1,
        rank_bound: 0.0,
    };
    let budget = PageBudget { content: PageContent::Nearest, ..PageBudget::default() };
    let search = (budget, &probe.to_bytes()[..]);
    let before = sim.hosts[0].shard.work_steps();
    let asked = Vec::from_iter((0..32).map(|_| sim.ask_within(client, search, &scan(table))));
    let (replies, steps) = longest_turn(&mut sim, client, &asked);
    assert!(
        replies.iter().all(|it| matches!(it, Reply::Counted(0, bytes) if *bytes > 200 * 8_192)),
        "{replies:?}"
    );
    let total = sim.hosts[0].shard.work_steps() - before;
    assert!(steps < 40_000 && total > 200_000, "{steps} of {total} steps in one turn");

    let (quiet, one) = add_table(&mut sim, "quiet");
    let [alone, beside] = [0, 256].map(|searches| {
        (0..searches).for_each(|_| _ = sim.ask_within(client, search, &scan(table)));
        let before = sim.hosts[0].shard.work_steps();
        sim.call(quiet, &one);
        sim.hosts[0].shard.work_steps() - before
    });
    assert!(beside < 4 * alone, "{beside} steps, and {alone} alone");
}

#[test]
fn one_tables_scan_does_not_wait_for_each_of_anothers() {
    let (mut sim, busy, many) = table_and_scan();
    let (quiet, one) = add_table(&mut sim, "quiet");
    let work = |sim: &mut Sim| {
        let before = sim.hosts[0].shard.work_steps();
        sim.call(quiet, &one);
        sim.hosts[0].shard.work_steps() - before
    };
    let alone = work(&mut sim);
    (0..16).for_each(|_| _ = sim.ask(busy, &many));
    let beside = work(&mut sim);
    assert!(beside < 4 * alone, "{beside} steps, and {alone} alone");
}

#[test]
fn a_scan_is_charged_as_it_goes_and_costs_the_same_in_slices() {
    let (mut sim, client, filtered) = table_and_scan();
    let charged = |sim: &mut Sim| {
        sim.now = sim.now + Nanos::PER_SECOND;
        sim.step();
        sim.hosts[0].metrics.consumed_read_half_units.get()
    };
    let cost = sim.call_asking(client, &scan(filtered.table)).1;
    assert_eq!(sim.call_asking(client, &filtered).1, cost);
    let (before, asked) = (charged(&mut sim), sim.ask(client, &filtered));
    begin_evaluating(&mut sim);
    assert!((1..cost.halves).contains(&(charged(&mut sim) - before)));
    sim.wait(client, asked);
    assert_eq!(charged(&mut sim) - before, cost.halves);
}

#[test]
fn a_scan_returns_what_it_has_before_its_client_times_out() {
    let (mut sim, client, scan) = table_and_scan();
    let asked = sim.ask(client, &scan);
    begin_evaluating(&mut sim);
    sim.now = sim.now + 2 * Nanos::PER_SECOND;
    let Reply::Page(first) = sim.wait(client, asked) else { panic!("no page") };
    assert!(first.scanned < ITEMS);
    let rest = ScanRequest { resume: first.resume.as_deref(), ..scan };
    let Reply::Page(rest) = sim.call(client, &rest) else { panic!("no page") };
    assert_eq!((first.scanned + rest.scanned, rest.resume), (ITEMS, None));
}

#[test]
fn large_batches_and_updates_take_several_turns_and_stay_complete() {
    let (mut sim, client, table) = large_table();
    let items = Vec::from_iter((0..25).map(|number| large(&number.to_string(), 0)));
    let encoded = Vec::from_iter(items.iter().map(bytes));
    let puts = encoded.iter().map(|bytes| BatchOperation { delete: false, bytes });
    let asked = sim.ask(client, &batch(table, puts.collect()));
    let (replies, steps) = longest_turn(&mut sim, client, &[asked]);
    assert_eq!(replies, [Reply::Outcomes(vec![0; 25])]);
    // A write counts four passes over its item, so these are six items.
    assert!(steps < 38_000, "{steps}");

    let keys = Vec::from_iter((0..25).map(|number| key(&number.to_string())));
    let keys = keys.iter().map(Vec::as_slice).collect();
    let asked = sim.ask(client, &BatchGetRequest { table, epoch: 0, keys, projection: None });
    let (replies, steps) = longest_turn(&mut sim, client, &[asked]);
    assert!(replies == [Reply::Items(items.into_iter().map(Got::Item).collect())]);
    assert!(steps < 36_000, "{steps}");

    let asked = Vec::from_iter((0..50).map(|_| sim.ask(client, &update(table, &key("a"), add(1)))));
    let (_, steps) = longest_turn(&mut sim, client, &asked);
    assert!(steps < 80_000, "{steps}");
    assert!(sim.call(client, &get(table, &key("a"))).item() == Some(large("a", 50)));
}

#[test]
fn a_long_condition_decides_on_the_item_as_it_is_in_its_last_slice() {
    let (mut sim, client, table) = large_table();
    let (changed, small) = (bytes(&large("a", 1)), bytes(&item("a", 2)));
    let replace = |value| PutRequest { condition: long_condition(value), ..put(table, &small) };
    let asked = sim.ask(client, &replace(0));
    begin_evaluating(&mut sim);
    sim.call(client, &put(table, &changed));
    assert_eq!(sim.wait(client, asked).code(), Some(ErrorCode::ConditionFailed));

    sim.call(client, &put(table, &bytes(&large("b", 0))));
    let filtered = ScanRequest { filter: long_condition(1), ..scan(table) };
    let Reply::Page(page) = sim.call(client, &filtered) else { panic!("no page") };
    assert!((page.items, page.scanned, page.resume) == (vec![large("a", 1)], 2, None));
    assert_eq!(sim.call(client, &replace(1)), Reply::Written(None));
}

#[test]
fn long_conditions_and_filters_finish_although_their_item_keeps_changing() {
    let (mut sim, client, table) = large_table();
    let (writer, key, same) = (sim.connect(0), key("a"), bytes(&large("a", 0)));
    let mut changes = 0_i64;
    let mut beside_changes = |sim: &mut Sim, asked| {
        for _ in 0..200 {
            changes += 1;
            let change = UpdateExpression::new().set("changes", Value::from(changes));
            let changed = sim.ask(writer, &update(table, &key, change.compile().unwrap()));
            sim.steps(4);
            if let Some(reply) = sim.reply(client, asked) {
                assert_eq!(sim.wait(writer, changed), Reply::Written(None));
                return reply;
            }
        }
        panic!("the request starves");
    };
    let asked = sim.ask(client, &ScanRequest { filter: long_condition(0), ..scan(table) });
    assert!(matches!(beside_changes(&mut sim, asked), Reply::Page(page) if page.items.len() == 1));
    let asked = sim.ask(client, &PutRequest { condition: long_condition(0), ..put(table, &same) });
    assert_eq!(beside_changes(&mut sim, asked), Reply::Written(None));
}

#[test]
fn an_update_reads_many_paths_of_a_large_item_and_stops_copying_at_the_size_limit() {
    let (mut sim, client, table) = large_table();
    let list = Value::L((0..50_000_i64).map(Value::from).collect());
    let mut expected = item("a", list).with("map", Value::M(Default::default()));
    sim.call(client, &put(table, &bytes(&expected)));
    let (mut picks, mut copies) = (UpdateExpression::new(), UpdateExpression::new());
    for index in 49_700..50_000 {
        let name = format!("e{index}");
        picks = picks.set(name.as_str(), Path::attribute("value").element(index));
        copies = copies.set(Path::attribute("map").entry(&name), Path::attribute("value"));
        expected = expected.with(name.as_str(), i64::from(index));
    }
    sim.call(client, &update(table, &key("a"), picks.compile().unwrap()));
    // An update that made all copies first would fail at this last action.
    let copies = copies.set(Path::attribute("map").entry("z"), Path::attribute("absent"));
    let refused = sim.call(client, &update(table, &key("a"), copies.compile().unwrap()));
    assert_eq!(refused.code(), Some(ErrorCode::ItemTooLarge));
    assert!(sim.call(client, &get(table, &key("a"))).item() == Some(expected));
}

forebay_core::catches! {
    NeverYield => large_batches_and_updates_take_several_turns_and_stay_complete,
    ContinueOnChangedItem => a_long_condition_decides_on_the_item_as_it_is_in_its_last_slice,
}
