//! The rounds of SearchVectors.

use forebay_core::item::Item;
use forebay_core::message::{ArchivedScanRequest, PageReply};
use forebay_core::table::Index;
use forebay_core::vector::{Distance, Probe, VectorSchema};

use super::indexes::{index, read_with};
use super::*;
use crate::Placement;
use crate::native::access;

/// A search for two items, in two partitions.
fn search() -> Script {
    let schema = VectorSchema {
        attribute: "v",
        dimensions: 1,
        distance: Distance::Euclidean,
        hash: None,
        filters: &[],
    };
    let index = Some(Index { schema: schema.to_schema(), ..index(false) });
    let derived = Derived { table: 1, created: 1, index, is_ready: true };
    let body =
        json!({ "SearchVector": [{ "N": "1" }], "TopK": 2, "ReturnConsumedCapacity": "TOTAL" });
    let mut script = read_with("SearchVectors", &body, Some(derived), Options::default());
    let partitions = (0..64).map(|slice| Some(slice / 32)).collect();
    script.complete(0, Completion::Located(Placement { partitions, unix_micros: 0, random: 0 }));
    script
}

fn page(ranks: &[f64], next_hash: Option<u64>) -> NativeReply {
    let item = Item::new().to_bytes().unwrap();
    let entry =
        |rank: &f64| [&rank.to_le_bytes()[..], &(item.len() as u32).to_le_bytes(), &item].concat();
    let items = &Vec::from_iter(ranks.iter().flat_map(entry));
    super::with_bytes_read(
        reply(&PageReply { items, count: 0, scanned_count: 0, resume: None, next_hash }),
        100,
    )
}

fn throttle() -> NativeReply {
    overloaded(ErrorDetail::throttled(ExceededLimit::new(Cause::KeyRange, Operation::Read)))
}

#[test]
fn a_throttled_search_continues_at_the_leader_with_the_rank_to_beat() {
    let mut script = search();
    script.reply(1, throttle()).reply(0, page(&[2.0, 4.0], None)).complete(0, Completion::Slept);
    for (first, bound, page) in
        [(1 << 63, 4.0, page(&[3.0], Some(3 << 62))), (3 << 62, 3.0, page(&[1.0], None))]
    {
        let payload = &script.sent().payload;
        let scan = access::<ArchivedScanRequest<'_>>(payload).unwrap();
        assert_eq!((scan.hash_first.to_native(), scan.hash_last.to_native()), (first, u64::MAX));
        assert_eq!(Probe::parse(payload).unwrap().rank_bound, bound);
        script.reply(0, page);
    }
    let results = [1.0, 2.0].map(|score| json!({ "Item": {}, "Score": score }));
    let consumed = json!({ "VectorSearchRequestBytes": 1024.0 });
    assert_eq!(
        script.response().1,
        json!({ "SearchResults": results, "ConsumedCapacity": consumed })
    );
}

#[test]
fn a_null_for_a_required_member_is_of_the_wrong_type() {
    let script = Script::new("SearchVectors", &json!({ "TopK": null }));
    assert_eq!(script.error().1, "SerializationException");
}

#[test]
fn a_search_never_responds_without_one_of_its_partitions() {
    assert_eq!(
        search().reply(0, error(ErrorCode::NotLeader, "")).reply(1, page(&[1.0], None)).error().0,
        503
    );
}

#[test]
fn a_search_that_gets_no_page_for_a_second_is_throttled() {
    let (mut script, mut waited_nanos) = (search(), 0);
    while let Step::Submit(tasks) = &script.reply(0, throttle()).reply(1, throttle()).step {
        let [Task::Sleep(nanos)] = tasks[..] else { panic!("{tasks:?}") };
        waited_nanos += nanos;
        script.complete(0, Completion::Slept);
    }
    assert_eq!((waited_nanos / 100_000_000, &*script.error().1), (10, "ThrottlingException"));
}
