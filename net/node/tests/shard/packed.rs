//! Packed items give the responses and the costs that they gave in the overlay, and counting them decodes nothing.

use forebay_core::expression::{ConditionExpression, Path};
use forebay_core::message::{PageBudget, PageContent, QueryRequest};
use forebay_core::time::Nanos;
use forebay_storage::testing::order;

use crate::requests::*;
use crate::shell::{Reply, Sim, SimConfig};

#[test]
fn packed_items_are_read_and_charged_like_plain_ones_and_counted_without_decoding() {
    let checkpoint_interval_nanos = 600 * Nanos::PER_SECOND;
    let mut sim = Sim::new(SimConfig { checkpoint_interval_nanos, ..SimConfig::LARGE }, 1);
    let table = sim.create_table("orders", Some(b'S'), 1).id.0;
    let client = sim.connect(0);
    let write = |sim: &mut Sim, pk: &str, number: u64| {
        let item = order(number).with("pk", pk).with("sk", format!("order {number}"));
        assert_eq!(sim.call(client, &put(table, &bytes(&item))), Reply::Written(None));
    };
    let checkpoint = |sim: &mut Sim| {
        let number = |sim: &Sim| sim.hosts[0].shard.store().stats().checkpoint_number;
        let before = number(sim);
        sim.now = sim.now + checkpoint_interval_nanos;
        while number(sim) == before {
            sim.steps(100);
        }
    };
    (0..5_000).for_each(|number| write(&mut sim, &number.to_string(), number));
    checkpoint(&mut sim);
    (0..40).for_each(|number| write(&mut sim, "ada", number));

    let one = key_with("ada", "order 7");
    let has_customer = || ConditionExpression::exists(Path::attribute("customerId")).compile().ok();
    let read = |sim: &mut Sim| {
        let decoded = |sim: &Sim| sim.hosts[0].shard.store().pages.dictionaries().decoded();
        let count = PageBudget { content: PageContent::Count, ..PageBudget::default() };
        let before = decoded(sim);
        let counted = sim.call_within(client, count, &query(table, b"ada"));
        assert_eq!(decoded(sim), before);
        let replies = [
            sim.call_asking(client, &get(table, &one)),
            sim.call_asking(client, &query(table, b"ada")),
            sim.call_asking(
                client,
                &QueryRequest { limit: 9, descending: true, ..query(table, b"ada") },
            ),
            sim.call_asking(
                client,
                &QueryRequest { filter: has_customer(), ..query(table, b"ada") },
            ),
        ];
        ((counted, replies), decoded(sim) - before)
    };
    let (plain, decoded) = read(&mut sim);
    assert!(matches!(plain.0, Reply::Counted(40, _)) && decoded == 0, "{:?} {decoded}", plain.0);
    checkpoint(&mut sim);
    assert_eq!(read(&mut sim), (plain, 1 + 40 + 9 + 40));
}
