//! Writes to a table with indexes: their keys, their units, and item collection metrics.

use forebay_core::admission::Units;
use forebay_core::message::{
    ArchivedQueryRequest, Envelope, IndexUnits, PageContent, Report, WriteReply,
};
use forebay_core::table::IndexKey;

use super::replies::totals;
use super::*;
use crate::native::access;

/// A call whose table's cached entry has an index on `age`. A fresh lookup is left to the test.
fn script(operation: &str, body: &Value, is_local: bool) -> Script {
    let request = Request::unsigned(operation, body.to_string().as_bytes());
    let mut call = Call::new(request, Options::default()).unwrap();
    call.begin();
    let step = call.complete(0, indexed(is_local));
    Script { call: Some(call), step, ..Script::new(operation, body) }
}

fn indexed(is_local: bool) -> Completion {
    let schema = KeySchema::partition_only("pk", KeyType::S).with_sort("age", KeyType::N);
    let key = IndexKey { name: "by-age".to_owned(), schema: schema.into(), is_local };
    Completion::Indexed(Arc::new(table(1)), [key].into())
}

fn batch(items: &[Value], more: &Value) -> Value {
    let puts: Vec<_> = items.iter().map(|item| json!({ "PutRequest": { "Item": item } })).collect();
    merged(json!({ "RequestItems": { "things": puts } }), more)
}

/// One unit of the table, and two of the index.
fn written(is_local: bool) -> NativeReply {
    let written = reply(&WriteReply { attributes: None });
    let index = IndexUnits { name: "by-age".to_owned(), is_local, halves: 4, vector_bytes: None };
    let json = serde_json::to_vec(&[index]).unwrap();
    let envelope = Envelope {
        consumed: Some(Units { halves: 2 }),
        index_units: Some(&json),
        ..Envelope::EMPTY
    };
    NativeReply { envelope: (&envelope).into(), ..written }
}

#[test]
fn a_batch_with_an_invalid_index_key_sends_nothing_unless_the_index_is_gone() {
    let body = batch(&[key(1), merged(key(2), &json!({ "age": { "S": "old" } }))], &json!({}));
    let mut rejected = script("BatchWriteItem", &body, false);
    rejected.complete(0, indexed(false)).assert_invalid("Type mismatch for Index Key age");

    let mut dropped = script("BatchWriteItem", &body, false);
    dropped.resolve();
    assert!(matches!(&dropped.step, Step::Submit(tasks) if tasks.len() == 2));
}

#[test]
fn consumed_capacity_includes_the_indexes() {
    let put =
        |report| json!({ "TableName": "things", "Item": key(1), "ReturnConsumedCapacity": report });
    assert_eq!(Script::new("PutItem", &put("TOTAL")).sent().report, Report::Table);
    assert_eq!(script("PutItem", &put("NONE"), false).sent().report, Report::Nothing);
    let mut total = script("PutItem", &put("TOTAL"), false);
    assert_eq!(total.sent().report, Report::Indexes);
    assert_eq!(
        total.reply(0, written(false)).response().1["ConsumedCapacity"],
        json!({ "TableName": "things", "CapacityUnits": 3.0 })
    );

    let body = batch(&[key(1), key(2)], &json!({ "ReturnConsumedCapacity": "INDEXES" }));
    for (is_local, kind) in [(false, "GlobalSecondaryIndexes"), (true, "LocalSecondaryIndexes")] {
        let mut batch = script("BatchWriteItem", &body, is_local);
        batch.reply(1, written(is_local)).reply(0, written(is_local));
        let expected = json!([{
            "TableName": "things",
            "CapacityUnits": 6.0,
            "Table": { "CapacityUnits": 2.0 },
            kind: { "by-age": { "CapacityUnits": 4.0 } },
        }]);
        assert_eq!(batch.response().1["ConsumedCapacity"], expected);
    }
}

#[test]
fn a_collection_is_bounded_by_all_its_partitions_and_its_local_indexes() {
    let body =
        json!({ "TableName": "things", "Key": key(1), "ReturnItemCollectionMetrics": "SIZE" });
    let mut global = script("DeleteItem", &body, false);
    assert_eq!(global.reply(0, written(false)).response().1, json!({}));

    let mut local = script("DeleteItem", &body, true);
    let request =
        local.reply(0, written(true)).reply(0, totals(1, 1 << 30, Some(b"cut"), None)).sent();
    assert_eq!(request.budget.unwrap().content, PageContent::Totals);
    let query = access::<ArchivedQueryRequest<'_>>(&request.payload).unwrap();
    assert_eq!(
        (query.partition_key.get(), query.resume.as_ref().unwrap().get()),
        (&b"a"[..], &b"cut"[..])
    );
    assert_eq!(
        local.reply(0, totals(1, 3 << 28, None, None)).response().1["ItemCollectionMetrics"],
        json!({ "ItemCollectionKey": { "pk": { "S": "a" } }, "SizeEstimateRangeGB": [0.0, 4.0] })
    );
}

#[test]
fn a_batch_lists_each_written_collection_once_and_survives_a_failed_estimate() {
    let of = |pk| merged(key(1), &json!({ "pk": { "S": pk } }));
    let body = batch(
        &[key(1), key(2), of("b"), of("c")],
        &json!({ "ReturnItemCollectionMetrics": "SIZE" }),
    );
    let mut batch = script("BatchWriteItem", &body, true);
    (0..3).for_each(|index| _ = batch.reply(index, written(true)));
    batch.reply(3, error(ErrorCode::NotLeader, ""));
    batch.reply(1, error(ErrorCode::UnknownTable, "")).reply(0, totals(0, 0, None, None));
    let expected = json!({ "things": [
        { "ItemCollectionKey": { "pk": { "S": "a" } }, "SizeEstimateRangeGB": [0.0, 1.0] },
        { "ItemCollectionKey": { "pk": { "S": "b" } } },
    ] });
    assert_eq!(batch.response().1["ItemCollectionMetrics"], expected);
}
