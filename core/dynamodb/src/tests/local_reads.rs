//! Reads of a local index, whose rows are whole items, and the limits of other Queries.

use forebay_core::item::{Item, ItemRef};
use forebay_core::message::{ArchivedEventual, ArchivedQueryRequest, PageReply, ScanRequest};

use super::indexes::{index, read_with};
use super::*;
use crate::native::access;

/// A read of the index by `age`, which also projects `name`.
fn read(operation: &str, is_local: bool, more: &Value) -> Script {
    let derived = Derived { table: 1, created: 1, index: Some(index(is_local)), is_ready: true };
    let partition = if is_local { "pk" } else { "team" };
    let mut body = json!({ "ReturnConsumedCapacity": "INDEXES" });
    if operation == "Query" {
        body["KeyConditionExpression"] = json!(format!("{partition} = :a"));
        body["ExpressionAttributeValues"] = json!({ ":a": { "S": "a" } });
    }
    read_with(operation, &merged(body, more), Some(derived), Options::default())
}

/// Responds as a shard would with rows whose unprojected `note` has these sizes. Unless `is_last`, the page is full.
fn serve(script: &mut Script, notes: &[usize], is_last: bool) {
    let payload = &script.sent().payload;
    let (filter, projection) = match script.sent().kind {
        forebay_core::message::Kind::Query => {
            let query = access::<ArchivedQueryRequest<'_>>(payload).unwrap();
            (&query.filter, &query.projection)
        }
        _ => {
            let scan = &access::<ArchivedEventual<ScanRequest<'_>>>(payload).unwrap().read;
            (&scan.filter, &scan.projection)
        }
    };
    assert!(filter.is_none());
    let framed = |row: &[u8]| [&(row.len() as u32).to_le_bytes()[..], row].concat();
    let (mut items, mut row, mut bytes) = (Vec::new(), Vec::new(), 0);
    for (age, note) in (1..).zip(notes) {
        let item = Item::new().with("pk", "a").with("sk", 1).with("age", age);
        row = item.with("note", "x".repeat(*note)).to_bytes().unwrap();
        let (whole, mut out) = (ItemRef::trusted(&row), Vec::new());
        bytes += whole.size_bytes() as u64;
        let projected = projection.as_ref().map(|it| it.apply_into(whole, &mut out).unwrap());
        items.extend(framed(projected.unwrap_or(&row)));
    }
    let resume = index(true).row_key(&table(1).hash_seed, b"k", ItemRef::trusted(&row)).unwrap();
    if !is_last {
        items.extend(framed(&row));
    }
    let (count, resume) = (notes.len() as u32, (!is_last).then_some(&resume[..]));
    let page = PageReply { items: &items, count, scanned_count: count, resume, next_hash: None };
    script.reply(0, with_bytes_read(reply(&page), bytes));
}

/// The count, and the units of the table and of the index.
fn outcome(script: &Script) -> Value {
    let (_, body) = script.response();
    let consumed = &body["ConsumedCapacity"];
    let index = &consumed["LocalSecondaryIndexes"]["by-age"];
    json!([body["Count"], consumed["Table"]["CapacityUnits"], index["CapacityUnits"]])
}

#[test]
fn a_local_index_costs_its_entries_and_each_fetched_item_costs_the_table() {
    for (more, table_units) in [
        (json!({}), 0.0),
        (json!({ "Select": "COUNT" }), 0.0),
        (json!({ "ProjectionExpression": "age" }), 0.0),
        (json!({ "ProjectionExpression": "note" }), 2.5),
        (json!({ "Select": "ALL_ATTRIBUTES" }), 2.5),
    ] {
        let mut script = read("Query", true, &more);
        serve(&mut script, &[10, 13_000], true);
        assert_eq!(outcome(&script), json!([2, table_units, 0.5]), "{more}");
    }
}

#[test]
fn a_scan_of_a_local_index_sees_unprojected_attributes_only_if_it_fetches() {
    let filter = json!({ "FilterExpression": "attribute_exists(note)" });
    let mut script = read("Scan", true, &filter);
    serve(&mut script, &[1], true);
    assert_eq!(outcome(&script), json!([0, 0.0, 0.5]));
    let mut script =
        read("Scan", true, &merged(filter, &json!({ "ProjectionExpression": "note" })));
    serve(&mut script, &[1], true);
    assert_eq!(script.response().1["Items"], json!([{ "note": { "S": "x" } }]));
}

#[test]
fn a_page_of_a_local_index_ends_by_its_entries_or_after_64_megabytes_of_items() {
    let pages = |more: Value| {
        let (mut script, mut pages) = (read("Query", true, &more), 0);
        while matches!(script.step, Step::Submit(_)) {
            serve(&mut script, &[350_000; 3], false);
            pages += 1;
        }
        assert_eq!(script.response().1["LastEvaluatedKey"]["age"]["N"], "3");
        pages
    };
    assert_eq!(pages(json!({ "Select": "ALL_ATTRIBUTES" })), 1);
    assert_eq!(pages(json!({ "Limit": 6 })), 2);
    assert_eq!(pages(json!({})), 64);
}

#[test]
fn a_query_of_an_index_rejects_unprojected_filters() {
    for is_local in [false, true] {
        read("Query", is_local, &json!({ "FilterExpression": "note = :a OR sk = :a" }))
            .assert_invalid("by-age does not project one or more filter attributes: [note]");
    }
}

#[test]
fn a_query_of_one_item_neither_takes_nor_returns_a_start_key() {
    let body = json!({
        "TableName": "things",
        "KeyConditionExpression": "pk = :a AND sk = :one",
        "ExpressionAttributeValues": { ":a": { "S": "a" }, ":one": { "N": "1" } },
        "Limit": 1,
    });
    Script::new("Query", &merged(body.clone(), &json!({ "ExclusiveStartKey": key(1) })))
        .assert_invalid("at most one row");
    let (_, found) = Script::new("Query", &body).reply(0, stopped_at(1)).response();
    assert_eq!((&found["Count"], found.get("LastEvaluatedKey")), (&json!(1), None));
}

/// A table's page that has reached its limit with the item of this sort key.
pub(super) fn stopped_at(sort: i64) -> NativeReply {
    let item = Item::new().with("pk", "a").with("sk", sort).to_bytes().unwrap();
    let (table, mut key) = (table(1), forebay_core::key::KeyBuf::new());
    table.schema.extract_from_item(&table.hash_seed, ItemRef::trusted(&item), &mut key).unwrap();
    let items = &[&(item.len() as u32).to_le_bytes()[..], &item].concat();
    let resume = Some(key.as_bytes());
    with_bytes_read(
        reply(&PageReply { items, count: 1, scanned_count: 1, resume, next_hash: None }),
        9,
    )
}
