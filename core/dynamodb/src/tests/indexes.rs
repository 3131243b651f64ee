//! Indexes, stream settings and TTL: what is stored, what is awaited, and how reads of an index are translated.

use forebay_core::admission::Capacity;
use forebay_core::derived::index::sort_key_condition;
use forebay_core::derived::index_table_name;
use forebay_core::expression::SortKeyCondition;
use forebay_core::item::{Item, ItemRef, Number};
use forebay_core::key::KeyBuf;
use forebay_core::message::{
    ArchivedConfigureTableRequest, ArchivedQueryRequest, ArchivedScanRequest, Kind, PageContent,
    PageReply, TableReply,
};
use forebay_core::table::{Features, Index, Projected, StreamView, TableSettings};
use rkyv::deserialize;

use super::replies::{settings, totals};
use super::*;
use crate::native::access;

const INDEX_TABLE: u64 = 9;
const CREATED_MICROS: u64 = 1_431_379_293_291_000;

pub(super) fn index(is_local: bool) -> Index {
    let partition = if is_local { "pk" } else { "team" };
    Index {
        name: "by-age".to_owned(),
        schema: KeySchema::partition_only(partition, KeyType::S)
            .with_sort("age", KeyType::N)
            .into(),
        projected: Projected::Include(vec!["name".to_owned()]),
        is_local,
        declared_capacity: (!is_local).then_some(Capacity::OnDemand),
    }
}

/// The settings as the system group has them just after a change from no features.
pub(super) fn pending(mut settings: TableSettings) -> TableSettings {
    settings.feature_state.follow(&Features::default(), &settings.features, CREATED_MICROS);
    settings
}

pub(super) fn ready(mut settings: TableSettings) -> TableSettings {
    let state = &mut settings.feature_state;
    state.applied = state.revision;
    state.indexes.values_mut().for_each(|index| index.progress.backfilled = index.backfill);
    settings
}

pub(super) fn with_index(index: Index) -> TableSettings {
    let features = Features { indexes: vec![index], ..Features::default() };
    pending(TableSettings { features, ..TableSettings::default() })
}

pub(super) fn stored(script: &Script) -> TableSettings {
    let request = access::<ArchivedConfigureTableRequest<'_>>(&script.sent().payload).unwrap();
    TableSettings::from_item(ItemRef::trusted(&request.settings)).unwrap()
}

fn keys(names: &[&str]) -> Value {
    let element = |(name, role)| json!({ "AttributeName": name, "KeyType": role });
    names.iter().zip(["HASH", "RANGE"]).map(element).collect()
}

fn definition(key_names: &[&str]) -> Value {
    let projection = json!({ "ProjectionType": "INCLUDE", "NonKeyAttributes": ["name"] });
    json!({ "IndexName": "by-age", "KeySchema": keys(key_names), "Projection": projection })
}

fn types() -> Value {
    let types = [("age", "N"), ("pk", "S"), ("sk", "N"), ("team", "S")];
    types.map(|(name, letter)| json!({ "AttributeName": name, "AttributeType": letter })).into()
}

pub(super) fn create(more: &Value) -> Script {
    let valid = json!({
        "TableName": "things",
        "KeySchema": keys(&["pk", "sk"]),
        "AttributeDefinitions": types(),
        "BillingMode": "PAY_PER_REQUEST",
        "GlobalSecondaryIndexes": [definition(&["team", "age"])],
    });
    Script::new("CreateTable", &merged(valid, more))
}

pub(super) fn units(count: u64) -> Value {
    json!({ "ReadCapacityUnits": count, "WriteCapacityUnits": count })
}

pub(super) fn table_reply() -> NativeReply {
    reply(&TableReply { description: &table(1).to_item().to_bytes().unwrap() })
}

#[test]
fn create_table_responds_when_its_indexes_and_stream_are_ready() {
    let stream = json!({ "StreamEnabled": true, "StreamViewType": "NEW_IMAGE" });
    let mut script = create(&json!({ "StreamSpecification": stream }));
    let new = pending(stored(&script));
    assert_eq!(new.features.indexes, [index(false)]);
    let mut applied = new.clone();
    applied.feature_state.applied = CREATED_MICROS;
    script.reply(0, table_reply()).reply(0, settings(&new)).complete(0, Completion::Slept);
    script.reply(0, settings(&applied)).complete(0, Completion::Slept);
    let table = &script.reply(0, settings(&ready(new))).response().1["TableDescription"];
    assert_eq!(table["TableStatus"], "ACTIVE");
    assert_eq!(table["AttributeDefinitions"], types());
    assert_eq!(table["StreamSpecification"], stream);
    assert_eq!(table["LatestStreamLabel"], "2015-05-11T21:21:33.291");
    let described = &table["GlobalSecondaryIndexes"][0];
    assert_eq!(*described, merged(described.clone(), &definition(&["team", "age"])));
    assert_eq!(described["IndexStatus"], "ACTIVE");
}

#[test]
fn a_wait_that_times_out_or_fails_is_no_error() {
    let mut script = create(&json!({}));
    let new = pending(stored(&script));
    script.reply(0, table_reply());
    while matches!(script.reply(0, settings(&new)).step, Step::Submit(_)) {
        script.complete(0, Completion::Slept);
    }
    assert_eq!(script.response().1["TableDescription"]["TableStatus"], "CREATING");
    let mut script = create(&json!({}));
    script.reply(0, table_reply()).reply(0, error(ErrorCode::NotLeader, ""));
    assert_eq!(script.response().1["TableDescription"]["TableStatus"], "CREATING");
}

#[test]
fn create_table_names_what_is_wrong_with_an_index() {
    let valid = definition(&["team", "age"]);
    let global = |more: Value| json!({ "GlobalSecondaryIndexes": [merged(valid.clone(), &more)] });
    let local = |names| json!({ "LocalSecondaryIndexes": [definition(names)] });
    for (more, words) in [
        (json!({ "GlobalSecondaryIndexes": [] }), "List of GlobalSecondaryIndexes is empty"),
        (json!({ "GlobalSecondaryIndexes": vec![&valid; 21] }), "per-table limit of 20"),
        (global(json!({ "KeySchema": keys(&["other"]) })), "Keys: [other]"),
        (global(json!({ "KeySchema": keys(&["team"]) })), "Some AttributeDefinitions are not used"),
        (global(json!({ "Projection": {} })), "Unknown ProjectionType: null"),
        (global(json!({ "Projection": { "ProjectionType": "INCLUDE" } })), "is not specified"),
        (global(json!({ "ProvisionedThroughput": units(1) })), "should not be specified for index"),
        (
            json!({ "BillingMode": null, "ProvisionedThroughput": units(1) }),
            "must be specified for index: by-age",
        ),
        (local(&["pk"]), "Index KeySchema does not have a range key"),
        (local(&["team", "age"]), "the same leading hash key"),
        (local(&["pk", "age"]), "Duplicate index name: by-age"),
    ] {
        create(&more).assert_invalid(words);
    }
}

#[test]
fn derived_tables_cannot_be_named() {
    let name = index_table_name("things", "by-age");
    let arn = format!("arn:aws:dynamodb:r:000000000000:table/{name}");
    for (operation, body) in [
        ("Scan", json!({ "TableName": name })),
        ("DeleteTable", json!({ "TableName": arn })),
        ("BatchGetItem", json!({ "RequestItems": { &name: { "Keys": [key(1)] } } })),
        ("ListTagsOfResource", json!({ "ResourceArn": arn })),
    ] {
        Script::new(operation, &body).assert_invalid(&name);
    }
}

pub(super) fn change(operation: &str, current: &TableSettings, more: &Value) -> Script {
    let mut script = Script::new(operation, &merged(json!({ "TableName": "things" }), more));
    script.reply(0, settings(current));
    script
}

#[test]
fn update_table_adds_an_index_without_waiting_for_its_backfill_and_deletes_it() {
    let create = json!({
        "AttributeDefinitions": types(),
        "GlobalSecondaryIndexUpdates": [{ "Create": definition(&["team", "age"]) }],
    });
    let mut script = change("UpdateTable", &TableSettings::default(), &create);
    let mut new = pending(stored(&script));
    assert_eq!(new.features.indexes, [index(false)]);
    script.reply(0, settings(&new));
    new.feature_state.applied = CREATED_MICROS;
    script.reply(0, settings(&new)).reply(0, totals(3, 30, None, None));
    let table = &script.response().1["TableDescription"];
    let added = &table["GlobalSecondaryIndexes"][0];
    assert_eq!([&table["TableStatus"], &added["IndexStatus"]], ["UPDATING", "CREATING"]);
    assert_eq!(added["Backfilling"], false);
    assert_eq!(change("UpdateTable", &new, &create).error().1, "ResourceInUseException");
    change("UpdateTable", &ready(new.clone()), &create).assert_invalid("already exists");
    let mut deletion = change("DeleteTable", &new, &json!({}));
    assert_eq!(deletion.reply(0, totals(3, 30, None, None)).error().1, "ResourceInUseException");
    let delete =
        json!({ "GlobalSecondaryIndexUpdates": [{ "Delete": { "IndexName": "by-age" } }] });
    assert_eq!(stored(&change("UpdateTable", &new, &delete)).features, Features::default());
    let of_local = change("UpdateTable", &with_index(index(true)), &delete);
    of_local.assert_invalid("is a local secondary index");
}

#[test]
fn global_indexes_follow_their_tables_billing_mode() {
    let on_demand = with_index(index(false));
    let provision = json!({ "BillingMode": "PROVISIONED", "ProvisionedThroughput": units(5) });
    change("UpdateTable", &on_demand, &provision).assert_invalid("must be specified for index");
    let update = json!({ "Update": { "IndexName": "by-age", "ProvisionedThroughput": units(7) } });
    let both = merged(provision, &json!({ "GlobalSecondaryIndexUpdates": [update] }));
    let provisioned = stored(&change("UpdateTable", &on_demand, &both));
    assert_eq!(
        provisioned.features.indexes[0].declared_capacity,
        Some(Capacity::Provisioned { read_units: 7, write_units: 7 })
    );
    let back = change("UpdateTable", &provisioned, &json!({ "BillingMode": "PAY_PER_REQUEST" }));
    assert_eq!(stored(&back).features, on_demand.features);
}

#[test]
fn stream_and_ttl_switch_only_from_the_other_state() {
    let off = TableSettings::default();
    let stream = |is_on| json!({ "StreamSpecification": { "StreamEnabled": is_on, "StreamViewType": "KEYS_ONLY" } });
    let on = stored(&change("UpdateTable", &off, &stream(true)));
    assert_eq!(on.features.stream_view, Some(StreamView::KeysOnly));
    change("UpdateTable", &on, &stream(true)).assert_invalid("already has an enabled stream");
    change("UpdateTable", &off, &stream(false)).assert_invalid("no stream to disable");
    assert_eq!(stored(&change("UpdateTable", &on, &stream(false))).features, off.features);

    let ttl = |name, is_on| json!({ "TimeToLiveSpecification": { "AttributeName": name, "Enabled": is_on } });
    let mut script = change("UpdateTimeToLive", &off, &ttl("ends", true));
    let on = pending(stored(&script));
    script.reply(0, settings(&on)).reply(0, settings(&on)).complete(0, Completion::Slept);
    assert_eq!(script.reply(0, settings(&ready(on.clone()))).response(), (200, ttl("ends", true)));
    assert_eq!(
        change("DescribeTimeToLive", &on, &json!({})).response().1["TimeToLiveDescription"],
        json!({ "AttributeName": "ends", "TimeToLiveStatus": "ENABLED" })
    );
    change("UpdateTimeToLive", &on, &ttl("ends", true)).assert_invalid("already enabled");
    change("UpdateTimeToLive", &on, &ttl("other", false)).assert_invalid("different AttributeName");
    assert_eq!(
        stored(&change("UpdateTimeToLive", &on, &ttl("ends", false))).features,
        off.features
    );
}

#[test]
fn a_description_counts_each_index_in_its_derived_table() {
    let mut script = change("DescribeTable", &ready(with_index(index(true))), &json!({}));
    script.reply(0, totals(3, 30, None, None)).reply(0, settings(&TableSettings::default()));
    let table = &script.reply(0, totals(2, 20, None, None)).response().1["Table"];
    let local = &table["LocalSecondaryIndexes"][0];
    assert_eq!([&table["ItemCount"], &local["ItemCount"], &local["IndexSizeBytes"]], [3, 2, 20]);
}

/// What MemDS has for a table with these settings.
fn published(settings: &TableSettings) -> Option<Derived> {
    settings.feature_state.derived_tables(1, "things", &settings.features).pop().map(|(_, it)| it)
}

pub(super) fn read_with(
    operation: &str,
    body: &Value,
    derived: Option<Derived>,
    options: Options,
) -> Script {
    let body = merged(json!({ "TableName": "things", "IndexName": "by-age" }), body).to_string();
    let mut call = Call::new(Request::unsigned(operation, body.as_bytes()), options).unwrap();
    let (step, tables) = (call.begin(), [Some(table(1)), Some(table(1))]);
    let derived = derived.map(|derived| (table(INDEX_TABLE), derived));
    let mut script = Script { call: Some(call), step, tables, derived };
    script.resolve();
    script
}

fn query(is_local: bool, more: &Value) -> Script {
    let index = index(is_local);
    let body = json!({
        "KeyConditionExpression": format!("{} = :a AND age > :age", index.schema.partition[0].name),
        "ExpressionAttributeValues": { ":a": { "S": "a" }, ":age": { "N": "18" } },
    });
    read_with(
        "Query",
        &merged(body, more),
        published(&ready(with_index(index))),
        Options::default(),
    )
}

fn row(age: i64) -> Vec<u8> {
    Item::new()
        .with("pk", "a")
        .with("sk", 1)
        .with("team", "a")
        .with("age", age)
        .with("name", "n")
        .to_bytes()
        .unwrap()
}

fn row_key(age: i64) -> Value {
    merged(key(1), &json!({ "team": { "S": "a" }, "age": { "N": age.to_string() } }))
}

fn sent_query(script: &Script) -> &ArchivedQueryRequest<'_> {
    access(&script.sent().payload).unwrap()
}

#[test]
fn a_page_of_an_index_ends_with_the_last_row_read_and_resumes_after_it() {
    let mut script = query(false, &json!({ "Limit": 2, "ReturnConsumedCapacity": "INDEXES" }));
    let sent = sent_query(&script);
    assert_eq!((sent.table.to_native(), sent.consistent), (INDEX_TABLE, false));
    let adult = SortKeyCondition::Greater(Number::from(18).as_bytes().to_vec());
    let condition = deserialize::<SortKeyCondition, Failure>(sent.sort_key.as_ref().unwrap());
    assert_eq!(condition.unwrap(), sort_key_condition(&adult));

    let (last, seed, mut item_key) = (row(30), table(1).hash_seed, KeyBuf::new());
    table(1).schema.extract_from_item(&seed, ItemRef::trusted(&last), &mut item_key).unwrap();
    let resume = index(false).row_key(&seed, item_key.as_bytes(), ItemRef::trusted(&last)).unwrap();
    let framed = |row: Vec<u8>| [&(row.len() as u32).to_le_bytes()[..], &row].concat();
    let mut page = reply(&PageReply {
        items: &[framed(row(20)), framed(last)].concat(),
        count: 1,
        scanned_count: 2,
        resume: Some(&resume),
        next_hash: None,
    });
    page = super::with_bytes_read(page, 60);
    let (_, body) = script.reply(0, page).response();
    assert_eq!(body["Items"], json!([merged(row_key(20), &json!({ "name": { "S": "n" } }))]));
    assert_eq!(body["LastEvaluatedKey"], row_key(30));
    assert_eq!(body["ConsumedCapacity"]["GlobalSecondaryIndexes"]["by-age"]["CapacityUnits"], 0.5);

    let next = query(false, &json!({ "ExclusiveStartKey": row_key(30) }));
    assert_eq!(sent_query(&next).resume.as_ref().unwrap().get(), resume);
}

#[test]
fn a_read_of_an_index_obeys_its_keys_and_projection() {
    for (more, words) in [
        (json!({ "ConsistentRead": true }), "not supported on global secondary indexes"),
        (json!({ "Select": "ALL_ATTRIBUTES" }), "its projection type is not ALL"),
        (json!({ "ProjectionExpression": "sk, city.zip" }), "by-age does not project [city]"),
        (json!({ "FilterExpression": "age > :age" }), "Primary key attribute: age"),
        (json!({ "ExclusiveStartKey": key(1) }), "The provided starting key is invalid"),
        (json!({ "ExclusiveStartKey": row_key(18) }), "does not match the range key predicate"),
    ] {
        query(false, &more).assert_invalid(words);
    }
    query(false, &json!({ "FilterExpression": "sk > :age" })).sent();
    let local = query(true, &json!({}));
    let projected =
        sent_query(&local).projection.as_ref().unwrap().apply(ItemRef::trusted(&row(1)));
    assert!(projected.unwrap().0.keys().eq(["age", "name", "pk", "sk"]));
    assert!(sent_query(&query(true, &json!({ "Select": "ALL_ATTRIBUTES" }))).projection.is_none());
}

#[test]
fn a_consistent_read_waits_for_the_tables_deliveries() {
    let content = |script: &Script| script.sent().budget.unwrap().content;
    let mut local = query(true, &json!({ "ConsistentRead": true }));
    assert_eq!(
        (sent_query(&local).table.to_native(), content(&local)),
        (1, PageContent::Delivered)
    );
    let read = sent_query(local.reply(0, totals(0, 0, None, None)));
    assert_eq!((read.table.to_native(), read.consistent), (INDEX_TABLE, true));

    let scanned = |script: &Script| {
        let scan = access::<ArchivedScanRequest<'_>>(&script.sent().payload).unwrap();
        (scan.table.to_native(), scan.hash_first.to_native(), content(script))
    };
    let dev = Options { consistent_indexes: true, ..Options::default() };
    let mut global =
        read_with("Scan", &json!({}), published(&ready(with_index(index(false)))), dev);
    assert_eq!(scanned(&global), (1, 0, PageContent::Delivered));
    assert_eq!(
        scanned(global.reply(0, totals(0, 0, None, Some(70)))),
        (1, 70, PageContent::Delivered)
    );
    assert_eq!(
        scanned(global.reply(0, totals(0, 0, None, None))),
        (INDEX_TABLE, 0, PageContent::Items)
    );
}

#[test]
fn the_system_group_decides_about_an_index_that_memds_does_not_show_as_ready() {
    let new = with_index(index(false));
    let scan = |derived, current: &TableSettings| {
        let mut script = read_with("Scan", &json!({}), derived, Options::default());
        script.reply(0, settings(current));
        script
    };
    scan(None, &TableSettings::default())
        .assert_invalid("does not have the specified index: by-age");
    scan(published(&new), &new)
        .assert_invalid("Cannot read from backfilling global secondary index");
    let ready = ready(new.clone());
    assert_eq!(scan(published(&new), &ready).sent().kind, Kind::Scan);
    // The index of an earlier table of this name.
    let mut behind = scan(published(&ready).map(|it| Derived { table: 2, ..it }), &ready);
    behind.derived = published(&ready).map(|derived| (table(INDEX_TABLE), derived));
    assert_eq!(behind.complete(0, Completion::Slept).sent().kind, Kind::Scan);
}

#[test]
fn an_attribute_is_projected_once() {
    let mut index = definition(&["team", "age"]);
    index["Projection"]["NonKeyAttributes"] = json!(["a", "b", "a"]);
    create(&json!({ "GlobalSecondaryIndexes": [index] })).assert_invalid("in NonKeyAttributes: a");
}
