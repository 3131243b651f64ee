//! DynamoDB's rules for the sizes, depths and paths in requests on items, and when it applies them.

use forebay_core::item::{Item, ItemRef};
use forebay_core::limits::ITEM_BYTES_MAX;
use forebay_core::message::{ArchivedScanRequest, WriteReply};
use forebay_core::table::IndexKey;

use super::*;
use crate::native::access;

fn update(text: &str, value: Value) -> Value {
    let values = json!({ ":v": value });
    json!({ "TableName": "things", "Key": key(1), "UpdateExpression": text, "ExpressionAttributeValues": values })
}

fn text(bytes: usize) -> Value {
    json!({ "S": "x".repeat(bytes) })
}

fn in_transaction(update: &Value) -> Value {
    json!({ "TransactItems": [{ "Update": update }] })
}

/// A call whose table has two indexes with the key `colour`.
fn indexed(operation: &str, body: &Value) -> Script {
    let schema = KeySchema::partition_only("colour", KeyType::S);
    let index = |name: &str| IndexKey {
        name: name.to_owned(),
        schema: schema.clone().into(),
        is_local: false,
    };
    let found = Completion::Indexed(Arc::new(table(1)), [index("zeta"), index("alpha")].into());
    let request = Request::unsigned(operation, body.to_string().as_bytes());
    let mut call = match Call::new(request, Options::default()) {
        Ok(call) => call,
        refused => return Script::of_call(refused),
    };
    let mut step = call.begin();
    while matches!(&step, Step::Submit(tasks) if matches!(tasks[..], [Task::Resolve { .. }])) {
        step = call.complete(0, found.clone());
    }
    Script { call: Some(call), step, tables: [None, None], derived: None }
}

#[test]
fn an_update_is_limited_by_the_names_of_its_targets_and_each_use_of_a_value() {
    // Two uses, and four bytes of names. Neither the removed name nor the one that is read counts.
    let twice =
        |bytes| update("SET ab[7].c = :v, d = if_not_exists(another, :v) REMOVE gone", text(bytes));
    let largest = (ITEM_BYTES_MAX - 4) / 2;
    Script::new("UpdateItem", &twice(largest)).sent();
    let words = "Item size to update has exceeded";
    Script::new("UpdateItem", &twice(largest + 1)).assert_invalid(words);
    Script::new("TransactWriteItems", &in_transaction(&twice(largest + 1))).assert_invalid(words);
    let added = update("ADD s :v", json!({ "SS": ["x".repeat(ITEM_BYTES_MAX)] }));
    Script::new("UpdateItem", &added).assert_invalid(words);
    let legacy = json!({ "a": { "Value": text(ITEM_BYTES_MAX) } });
    Script::new(
        "UpdateItem",
        &json!({ "TableName": "things", "Key": key(1), "AttributeUpdates": legacy }),
    )
    .assert_invalid(words);
}

#[test]
fn a_value_that_only_a_condition_uses_may_be_larger_and_one_level_deeper_than_an_item() {
    let compared = |value| {
        let body = merged(update("REMOVE a", value), &json!({ "ConditionExpression": "a <> :v" }));
        Script::new("UpdateItem", &body)
    };
    let deep = |levels| (0..levels).fold(text(1), |inner, _| json!({ "L": [inner] }));
    compared(text(ITEM_BYTES_MAX + 1)).sent();
    compared(deep(32)).sent();
    compared(deep(33)).assert_invalid("Nesting Levels have exceeded");
    let refused =
        with_detail(error(ErrorCode::InvalidItem, "too deep"), ErrorCause::TooDeep.into());
    let (.., message) =
        Script::new("UpdateItem", &update("SET a = :v", deep(32))).reply(0, refused).error();
    assert_eq!(message, "Nesting Levels have exceeded supported limits");
}

#[test]
fn a_missing_table_is_reported_before_an_oversized_item() {
    let body = json!({ "TableName": "things", "Item": merged(key(1), &json!({ "v": text(ITEM_BYTES_MAX) })) });
    let missing = Script::with_tables("PutItem", body.to_string().as_bytes(), [None, None]);
    assert_eq!(missing.error().1, "ResourceNotFoundException");
    assert_eq!(
        Script::new("PutItem", &body).error().2,
        "Item size has exceeded the maximum allowed size"
    );
}

#[test]
fn an_empty_index_key_fails_a_transaction_and_a_mistyped_one_cancels_it() {
    let set =
        |value| indexed("TransactWriteItems", &in_transaction(&update("SET colour = :v", value)));
    set(text(0)).assert_invalid("attempted to update a secondary index key");
    let (_, cancelled) = set(json!({ "N": "1" })).response();
    let reason = cancelled["CancellationReasons"][0]["Message"].as_str().unwrap();
    assert!(reason.ends_with("Expected: S Actual: N IndexName: alpha"), "{reason}");
    indexed("UpdateItem", &update("SET colour = :v", text(1))).sent();
    indexed("UpdateItem", &update("SET paint.colour = :v", text(0))).sent();
}

#[test]
fn a_path_may_name_size_but_has_only_plain_indexes_and_never_leads_into_an_indexs_key() {
    let get = |path| {
        indexed(
            "GetItem",
            &json!({ "TableName": "things", "Key": key(1), "ProjectionExpression": path }),
        )
    };
    get("size, l[0], l[10], l[2147483647], colour").sent();
    get("l[01]").assert_invalid("Syntax error; token: \"1\"");
    get("l[2147483648]").assert_invalid("not within the allowable range");
    get("colour.x").assert_invalid("IndexKey: colour");
    let filter = json!({ "TableName": "things", "FilterExpression": "size > size(size)" });
    Script::new("Scan", &filter).sent();
}

#[test]
fn a_legacy_in_takes_thousands_of_values() {
    let choices: Value = (0..3000).map(|it| json!({ "N": (2 * it).to_string() })).collect();
    let filter = json!({ "n": { "ComparisonOperator": "IN", "AttributeValueList": choices } });
    let script = Script::new(
        "Scan",
        &json!({ "TableName": "things", "ScanFilter": filter, "ConsistentRead": true }),
    );
    let scan = access::<ArchivedScanRequest<'_>>(&script.sent().payload).unwrap();
    let passes = |item: Item| {
        let item = item.to_bytes().unwrap();
        scan.filter.as_ref().unwrap().evaluate(Some(ItemRef::trusted(&item))).unwrap()
    };
    let items = [
        Item::new().with("n", 5998),
        Item::new().with("n", 5),
        Item::new().with("n", "2"),
        Item::new(),
    ];
    assert_eq!(items.map(passes), [true, false, false, false]);
}

#[test]
fn a_null_in_a_set_and_an_exponent_beyond_64_bits_are_invalid_values() {
    let set = |value| Script::new("UpdateItem", &update("SET a = :v", value));
    set(json!({ "SS": ["a", null] })).assert_invalid("null as a member");
    set(json!({ "N": format!("1e{}", u64::MAX) })).assert_invalid("cannot be converted");
}

#[test]
fn a_batch_of_reads_reports_its_own_faults_before_its_size() {
    let keys = |count| json!({ "Keys": (0..count).map(|it| key(it % 55)).collect::<Value>() });
    Script::new(
        "BatchGetItem",
        &json!({ "RequestItems": { "things": keys(56), "others": keys(50) } }),
    )
    .assert_invalid("contains duplicates");
}

#[test]
fn a_batch_without_local_indexes_reports_an_empty_map_of_item_collections() {
    let writes = json!({ "things": [{ "PutRequest": { "Item": key(1) } }] });
    let mut script = Script::new(
        "BatchWriteItem",
        &json!({ "RequestItems": writes, "ReturnItemCollectionMetrics": "SIZE" }),
    );
    let (_, body) = script.reply(0, reply(&WriteReply { attributes: None })).response();
    assert_eq!(body["ItemCollectionMetrics"], json!({}));
}
