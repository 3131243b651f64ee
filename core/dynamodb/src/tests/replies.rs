//! What calls make of native replies: outcomes, stale tables, pages, batches, concurrent settings.

use forebay_core::admission::OVERLOAD_THROTTLE;
use forebay_core::global::{Member, Replicas};
use forebay_core::item::{Item, ItemRef, Number};
use forebay_core::key::KeyBuf;
use forebay_core::message::{
    ArchivedConfigureTableRequest, ArchivedEventual, ArchivedPutRequest, ArchivedScanRequest,
    GetReply, Kind, PageContent, PageReply, ScanRequest, SettingsReply, TableReply, WriteReply,
};
use forebay_core::table::TableSettings;

use super::*;
use crate::native::access;

fn put() -> Value {
    json!({ "TableName": "things", "Item": key(1) })
}

fn written() -> NativeReply {
    reply(&WriteReply { attributes: None })
}

pub(super) fn settings(settings: &TableSettings) -> NativeReply {
    reply(&SettingsReply { table: &settings.add_to(table(1).to_item()).to_bytes().unwrap() })
}

pub(super) fn totals(
    count: u32,
    bytes: u64,
    resume: Option<&[u8]>,
    next_hash: Option<u64>,
) -> NativeReply {
    super::with_bytes_read(
        reply(&PageReply { items: &[], count, scanned_count: 0, resume, next_hash }),
        bytes,
    )
}

#[test]
fn an_unknown_outcome_is_500_and_no_write_is_sent_twice() {
    for code in ErrorCode::ALL.iter().filter(|code| **code != ErrorCode::UnknownTable) {
        let (status, ..) = Script::new("PutItem", &put()).reply(0, error(*code, "why")).error();
        assert!(code.had_no_effect() || status == 500, "{code:?}");
    }
    let full =
        Script::new("PutItem", &put()).reply(0, error(ErrorCode::Overloaded, "full")).error();
    assert_eq!(full, (503, "ServiceUnavailable".to_owned(), "Full".to_owned()));
    let (status, body) =
        Script::new("PutItem", &put()).reply(0, overloaded(write_throttle())).response();
    assert_eq!(
        (status, &body["ThrottlingReasons"][0]["reason"]),
        (400, &json!("TableWriteProvisionedThroughputExceeded"))
    );
    let lag = ErrorDetail { index: Some("by-city"), ..write_throttle() };
    let (_, body) = Script::new("PutItem", &put()).reply(0, overloaded(lag)).response();
    let reason = &body["ThrottlingReasons"][0];
    assert_eq!(reason["reason"], "IndexWriteProvisionedThroughputExceeded");
    assert!(reason["resource"].as_str().unwrap().ends_with("/index/by-city"), "{reason}");
    let wrong_kind = reply(&GetReply { item: None });
    assert_eq!(Script::new("PutItem", &put()).reply(0, wrong_kind).error().0, 500);
}

#[test]
fn an_overloaded_shard_is_a_throttle_that_names_its_cause_and_its_retry_delay() {
    let (code, message) = (ErrorCode::Overloaded as u16, OVERLOAD_THROTTLE);
    let mut script = Script::new("PutItem", &put());
    let error = reply(&ErrorReply { code, retry_after_micros: 124_500, message, item: None });
    script.reply(0, with_detail(error, ErrorDetail::SHED));
    let (status, name, message) = script.error();
    assert_eq!((status, &*name), (400, "ThrottlingException"));
    assert!(message.contains("overloaded") && !message.contains("provision"), "{message}");
    let (Step::Respond(response), mut bytes) = (script.step, Vec::new()) else { unreachable!() };
    response.encode(Default::default(), Default::default(), |it| bytes.extend_from_slice(it));
    assert!(String::from_utf8(bytes).unwrap().contains("\r\nx-amz-retry-after: 125\r\n"));
}

#[test]
fn a_table_that_was_created_again_is_resolved_again_once() {
    let target = |script: &Script| {
        access::<ArchivedPutRequest<'_>>(&script.sent().payload).unwrap().table.to_native()
    };
    let body = put().to_string();
    let mut script =
        Script::with_tables("PutItem", body.as_bytes(), [Some(table(1)), Some(table(3))]);
    assert_eq!(target(&script), 1);
    assert_eq!(target(script.reply(0, error(ErrorCode::UnknownTable, ""))), 3);
    assert_eq!(
        script.reply(0, error(ErrorCode::UnknownTable, "")).error().1,
        "ResourceNotFoundException"
    );
    let old = TableRecord { schema: KeySchema::partition_only("old", KeyType::B), ..table(1) };
    assert_eq!(
        target(&Script::with_tables("PutItem", body.as_bytes(), [Some(old), Some(table(3))])),
        3
    );
}

#[test]
fn a_page_reads_on_over_borders_with_what_is_left_of_limit_and_budget() {
    let encoded = |sort: i64| {
        let mut key = KeyBuf::new();
        key.set(&table(1).hash_seed, b"a", Number::from(sort).as_bytes()).unwrap();
        key.as_bytes().to_vec()
    };
    let page = |sort: Option<i64>, resume: Option<&[u8]>, next_hash, item_bytes: u64| {
        let item =
            sort.map(|sort| Item::new().with("pk", "a").with("sk", sort).to_bytes().unwrap());
        let items = item
            .map_or(Vec::new(), |item| [&(item.len() as u32).to_le_bytes()[..], &item].concat());
        let count = sort.is_some().into();
        let mut page =
            reply(&PageReply { items: &items, count, scanned_count: count, resume, next_hash });
        page = super::with_bytes_read(page, item_bytes);
        page
    };
    let asked = |script: &Script| {
        let payload = &script.sent().payload;
        let scan = access::<ArchivedScanRequest<'_>>(payload).unwrap();
        let used_bytes = (1 << 20) - script.sent().budget.unwrap().item_bytes_max;
        (scan.hash_first.to_native(), scan.resume.is_some(), scan.limit.to_native(), used_bytes)
    };
    let scan = json!({ "TableName": "things", "Limit": 2, "ConsistentRead": true, "ReturnConsumedCapacity": "TOTAL" });
    let mut script = Script::new("Scan", &scan);
    assert_eq!(asked(&script), (0, false, 2, 0));
    assert_eq!(asked(script.reply(0, page(Some(1), None, Some(70), 100))), (70, false, 1, 100));
    assert_eq!(asked(script.reply(0, page(None, Some(&encoded(5)), None, 0))), (70, true, 1, 100));
    let (_, body) = script.reply(0, page(Some(7), Some(&encoded(7)), None, 100)).response();
    let consumed = json!({ "TableName": "things", "CapacityUnits": 1.0 });
    assert_eq!(
        body,
        json!({ "Items": [key(1), key(7)], "Count": 2, "ScannedCount": 2, "LastEvaluatedKey": key(7), "ConsumedCapacity": consumed })
    );
    let (_, full) = Script::new("Scan", &scan)
        .reply(0, page(Some(1), Some(&encoded(1)), None, 1 << 20))
        .response();
    assert_eq!(full["LastEvaluatedKey"], key(1));
}

#[test]
fn only_writes_without_effect_are_unprocessed() {
    let writes =
        json!([{ "PutRequest": { "Item": key(1) } }, { "DeleteRequest": { "Key": key(2) } }]);
    let run = |first, second| {
        let mut script =
            Script::new("BatchWriteItem", &json!({ "RequestItems": { "things": writes } }));
        assert!(matches!(script.reply(1, second).step, Step::Wait));
        script.reply(0, first);
        script
    };
    let (throttled, lost) =
        (|| overloaded(write_throttle()), || error(ErrorCode::LeadershipLost, ""));
    // The leader knows an index that the router does not know yet.
    let invalid = || error(ErrorCode::InvalidItem, "Type mismatch for Index Key");
    assert_eq!(
        run(invalid(), written()).response(),
        (200, json!({ "UnprocessedItems": { "things": [writes[0]] } }))
    );
    assert_eq!(run(invalid(), throttled()).error().1, "ValidationException");
    for rejection in [
        throttled(),
        invalid(),
        error(ErrorCode::TableNotActive, ""),
        error(ErrorCode::NotLeader, ""),
        error(ErrorCode::UnknownTable, ""),
    ] {
        assert_eq!(
            run(written(), rejection).response(),
            (200, json!({ "UnprocessedItems": { "things": [writes[1]] } }))
        );
    }
    assert_eq!(run(throttled(), throttled()).error().1, "ProvisionedThroughputExceededException");
    assert_eq!(run(written(), lost()).error().0, 500);
    assert_eq!(run(lost(), error(ErrorCode::UnknownTable, "")).error().0, 500);
}

#[test]
fn unprocessed_keys_repeat_their_tables_parameters() {
    let read = |keys: Value| json!({ "Keys": keys, "ProjectionExpression": "#a", "ExpressionAttributeNames": { "#a": "b" } });
    let mut script = Script::new(
        "BatchGetItem",
        &json!({ "RequestItems": { "things": read(json!([key(1), key(2)])) } }),
    );
    script.reply(0, reply(&GetReply { item: None })).reply(1, overloaded(write_throttle()));
    let expected = json!({ "Responses": { "things": [] }, "UnprocessedKeys": { "things": read(json!([key(2)])) } });
    assert_eq!(script.response(), (200, expected));
}

#[test]
fn a_change_of_settings_that_loses_a_race_is_applied_to_the_winners() {
    let tag = json!({ "ResourceArn": "arn:aws:dynamodb:r:1:table/things", "Tags": [{ "Key": "mine", "Value": "" }] });
    let mut script = Script::new("TagResource", &tag);
    script
        .reply(0, settings(&TableSettings::default()))
        .reply(0, settings(&TableSettings::default()))
        .reply(0, error(ErrorCode::ConditionFailed, ""));
    let tags = [("theirs".to_owned(), String::new())].into();
    script.reply(0, settings(&TableSettings { revision: 1, tags, ..TableSettings::default() }));
    let request = access::<ArchivedConfigureTableRequest<'_>>(&script.sent().payload).unwrap();
    let stored = TableSettings::from_item(ItemRef::trusted(&request.settings)).unwrap();
    assert!(stored.revision == 2 && stored.tags.keys().eq(["mine", "theirs"]), "{stored:?}");
    assert_eq!(script.reply(0, settings(&stored)).response(), (200, json!({})));
}

#[test]
fn delete_table_responds_when_the_name_is_free() {
    let mut script = Script::new("DeleteTable", &json!({ "TableName": "things" }));
    let described = || settings(&TableSettings::default());
    script.reply(0, described()).reply(0, totals(3, 30, None, None));
    assert_eq!(script.sent().kind, Kind::DeleteTable);
    script.reply(0, reply(&TableReply { description: &[] })).reply(0, described());
    assert!(matches!(&script.step, Step::Submit(tasks) if matches!(tasks[..], [Task::Sleep(_)])));
    assert_eq!(script.complete(0, Completion::Slept).sent().kind, Kind::DescribeSettings);
    let (status, body) = script.reply(0, error(ErrorCode::UnknownTable, "")).response();
    assert_eq!((status, &body["TableDescription"]["TableStatus"]), (200, &json!("DELETING")));
    assert_eq!(body["TableDescription"]["ItemCount"], 3);
}

#[test]
fn a_description_adds_up_the_partitions_within_one_budget() {
    let asked = |script: &Script| {
        let payload = &script.sent().payload;
        let scan = &access::<ArchivedEventual<ScanRequest<'_>>>(payload).unwrap().read;
        let budget = script.sent().budget.unwrap();
        assert_eq!(budget.content, PageContent::Totals);
        (scan.hash_first.to_native(), scan.resume.is_some(), budget.item_bytes_max)
    };
    let mut script = Script::new("DescribeTable", &json!({ "TableName": "things" }));
    assert_eq!(asked(script.reply(0, settings(&TableSettings::default()))), (0, false, 1 << 20));
    assert_eq!(asked(script.reply(0, totals(1, 1 << 19, None, Some(70)))), (70, false, 1 << 19));
    assert_eq!(asked(script.reply(0, totals(20, 1 << 20, Some(b"key"), None))), (70, true, 0));
    let (_, body) = script.reply(0, totals(300, 1 << 19, None, None)).response();
    assert_eq!([&body["Table"]["ItemCount"], &body["Table"]["TableSizeBytes"]], [321, 1 << 21]);
}

#[test]
fn a_table_with_an_unavailable_partition_is_described_without_totals() {
    let mut script = Script::new("DescribeTable", &json!({ "TableName": "things" }));
    script.reply(0, settings(&TableSettings::default())).reply(0, totals(1, 9, None, Some(70)));
    let (status, body) = script.reply(0, error(ErrorCode::NotLeader, "")).response();
    assert_eq!((status, &body["Table"]["TableStatus"]), (200, &json!("ACTIVE")));
    assert_eq!(body["Table"].get("ItemCount"), None);
}

#[test]
fn update_table_counts_after_it_has_stored_the_settings() {
    let update = json!({ "TableName": "things", "DeletionProtectionEnabled": true });
    let mut script = Script::new("UpdateTable", &update);
    let stored = TableSettings { deletion_protection: true, ..TableSettings::default() };
    script.reply(0, settings(&TableSettings::default())).reply(0, settings(&stored));
    let table = &script.reply(0, totals(3, 30, None, None)).response().1["TableDescription"];
    assert!(table["DeletionProtectionEnabled"] == true && table["ItemCount"] == 3, "{table}");
}

#[test]
fn a_replica_is_described_with_the_settings_in_which_it_differs() {
    let (mut replicas, mut stored) = (Replicas::first(1, "here", 1), TableSettings::default());
    replicas.regions.members.insert("far".to_owned(), Member::default());
    replicas.peers.entry("far".to_owned()).or_default().differing_parts.push("TTL".to_owned());
    stored.feature_state.replicas = Some(replicas);
    let mut script = Script::new("DescribeTable", &json!({ "TableName": "things" }));
    let (_, body) =
        script.reply(0, settings(&stored)).reply(0, totals(0, 0, None, None)).response();
    assert_eq!(body["Table"]["Replicas"][0]["ReplicaStatusDescription"], "differs in TTL");
}

#[test]
fn a_throttle_at_a_border_ends_the_page_after_its_last_item() {
    let item = Item::new().with("pk", "a").with("sk", 7).with("x", 1).to_bytes().unwrap();
    let items = [&(item.len() as u32).to_le_bytes()[..], &item].concat();
    let mut page = reply(&PageReply {
        items: &items,
        count: 1,
        scanned_count: 1,
        resume: None,
        next_hash: Some(9),
    });
    page = super::with_bytes_read(page, 20);
    for (operation, body) in [
        ("Scan", json!({ "TableName": "things" })),
        ("ExecuteStatement", json!({ "Statement": "SELECT * FROM things" })),
    ] {
        let mut script = Script::new(operation, &body);
        script.reply(0, page.clone()).reply(0, totals(0, 0, None, Some(99)));
        let (status, body) = script.reply(0, overloaded(write_throttle())).response();
        assert_eq!((status, &body["LastEvaluatedKey"]), (200, &key(7)));
    }
}

#[test]
fn the_rest_of_a_page_has_a_smaller_budget_even_after_an_empty_partition() {
    let budget = |script: &Script| script.sent().budget.unwrap().item_bytes_max;
    let mut script = Script::new("Scan", &json!({ "TableName": "things" }));
    assert_eq!(budget(&script), 1 << 20);
    assert_eq!(budget(script.reply(0, totals(0, 0, None, Some(9)))), (1 << 20) - 1);
}
