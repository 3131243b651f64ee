//! Long Scans share the shard's turns with other requests.

use forebay_core::expression::{ConditionExpression, Operand};
use forebay_core::message::{BatchOperation, ScanRequest};

use crate::requests::{batch, bytes, item, put, query, scan};
use crate::shell::{Client, Reply, Sim, SimConfig};

const ITEMS: u32 = 2_000;

/// A cached table, and a Scan whose filter compares each item with 100 values, of which one matches.
fn table_and_scan() -> (Sim, Client, ScanRequest<'static>) {
    let mut sim = Sim::new(SimConfig::SMALL, 1);
    let (table, client) = (sim.create_table("tiny", None, 1).id.0, sim.connect(0));
    let items: Vec<_> = (0..ITEMS).map(|n| bytes(&item(&n.to_string(), i64::from(n)))).collect();
    for chunk in items.chunks(25) {
        let puts = chunk.iter().map(|bytes| BatchOperation { delete: false, bytes }).collect();
        sim.call(client, &batch(table, puts));
    }
    sim.call(client, &scan(table));
    let filter =
        ConditionExpression::is_in(Operand::path("value"), (-99..=0_i64).map(Operand::value));
    (sim, client, ScanRequest { filter: Some(filter.compile().unwrap()), ..scan(table) })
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
