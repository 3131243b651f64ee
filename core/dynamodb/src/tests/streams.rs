//! The Streams API against a model of the catalog and of a stream table.

use std::collections::BTreeMap;
use std::sync::Arc;

use forebay_core::derived::stream::{
    Entry, Event, RETENTION_MICROS, Record, STORED_MICROS, Shard, ShardId, records_key, shards_key,
};
use forebay_core::derived::stream_table_name;
use forebay_core::item::{Item, ItemRef};
use forebay_core::key::KeyBuf;
use forebay_core::message::{
    ArchivedDescribeSettingsRequest, ArchivedListTablesRequest, ArchivedQueryRequest,
    ArchivedScanRequest, ErrorCode, Kind, ListTablesReply, PageReply, SettingsReply,
};
use forebay_core::routing::Separator;
use forebay_core::table::{Stream, StreamView, TableRecord, TableSettings, to_json};
use serde_json::{Value, json};

use super::{Script, error, key, merged, reply, table};
use crate::auth::{KeyInfo, Rights};
use crate::http::Request;
use crate::native::access;
use crate::{Call, Completion, NativeReply, NativeRequest, Options, Step, Task};

const SECOND: u64 = 1_000_000;
const CREATED: u64 = 1_767_268_800 * SECOND;
const ARN: &str =
    "arn:aws:dynamodb:us-east-1:000000000000:table/things/stream/2026-01-01T12:00:00.000";
const PARENT: ShardId = ShardId { opened_micros: CREATED + 1, group: 7 };
const CLOSED: u64 = CREATED + 50 * SECOND;
/// Rows of one native page.
const PAGE_ROWS: usize = 3;

/// The stream of `things` has a closed shard with four records, one a second, and two open children.
struct World {
    now_micros: u64,
    /// Of the router's clock.
    error_seconds: i64,
    table_id: u64,
    tables: BTreeMap<String, TableSettings>,
    rows: BTreeMap<(Vec<u8>, Vec<u8>), Vec<u8>>,
    readable: &'static str,
}

fn settings(created: &[u64]) -> TableSettings {
    let mut settings = TableSettings::default();
    let stream = |created: &u64| Stream {
        created: *created,
        view: StreamView::NewAndOldImages,
        disabled: None,
    };
    settings.feature_state.streams = created.iter().map(stream).collect();
    settings.feature_state.applied = CREATED;
    settings
}

impl World {
    fn new() -> World {
        let mut rows = BTreeMap::new();
        let child = |group| (ShardId { opened_micros: CLOSED, group }, Some(PARENT), None);
        for (id, parent, closed_micros) in [(PARENT, None, Some(CLOSED)), child(7), child(8)] {
            let shard = to_json(&Shard { stream: CREATED, id, parent, closed_micros });
            rows.insert((shards_key(CREATED), id.to_bytes().to_vec()), shard.into_bytes());
        }
        let item = Item::new().with("pk", "a").with("sk", 1).to_bytes().unwrap();
        let mut key = KeyBuf::new();
        table(1).schema.extract_from_item(&[1; 16], ItemRef::trusted(&item), &mut key).unwrap();
        let mut add = |time: u64, entry: Entry<'_>| {
            rows.insert((records_key(PARENT), time.to_be_bytes().to_vec()), entry.to_bytes());
        };
        for event in [Event::Insert, Event::Modify, Event::Remove, Event::Expire] {
            let time_micros = CREATED + event as u64 * SECOND;
            let old = (event != Event::Insert).then_some(&item[..]);
            let new = matches!(event, Event::Insert | Event::Modify).then_some(&item[..]);
            add(
                time_micros,
                Entry::Record(Record { event, time_micros, key: key.as_bytes(), old, new }),
            );
        }
        add(CLOSED, Entry::End);
        let tables = [("things".to_owned(), settings(&[CREATED]))].into();
        World {
            now_micros: CREATED + 60 * SECOND,
            error_seconds: 0,
            table_id: 1,
            tables,
            rows,
            readable: "things",
        }
    }

    /// Makes the parent an open shard without entries.
    fn empty_and_reopen(&mut self) {
        self.rows.retain(|(key, _), _| *key != records_key(PARENT));
        let open = Shard { stream: CREATED, id: PARENT, parent: None, closed_micros: None };
        self.rows
            .insert((shards_key(CREATED), PARENT.to_bytes().to_vec()), to_json(&open).into_bytes());
    }

    fn query(&self, request: &NativeRequest) -> NativeReply {
        let query = access::<ArchivedQueryRequest<'_>>(&request.payload).unwrap();
        assert!(query.consistent && query.table == self.table_id + 1);
        let mut rows: Vec<_> = self.rows.iter().collect();
        rows.retain(|((partition, sort), _)| {
            partition == query.partition_key.get()
                && query.sort_key.as_ref().is_none_or(|range| range.matches(sort))
                && query.resume.as_ref().is_none_or(|last| &sort[..] > last.get())
        });
        if query.descending {
            rows.reverse();
        }
        let limit = match query.limit.to_native() {
            0 => PAGE_ROWS,
            limit => PAGE_ROWS.min(limit as usize),
        };
        rows.truncate(limit);
        let framed = |row: &[u8]| [&(row.len() as u32).to_le_bytes(), row].concat();
        let items: Vec<u8> = rows.iter().flat_map(|(_, row)| framed(row)).collect();
        let resume = rows.get(limit - 1).map(|((_, sort), _)| &sort[..]);
        let count = rows.len() as u32;
        super::with_bytes_read(
            reply(&PageReply {
                items: &items,
                count,
                scanned_count: count,
                resume,
                next_hash: None,
            }),
            0,
        )
    }

    fn serve(&self, request: &NativeRequest) -> NativeReply {
        match request.kind {
            Kind::Query => self.query(request),
            Kind::ListTables => {
                let list = access::<ArchivedListTablesRequest<'_>>(&request.payload).unwrap();
                let mut rest = self.tables.keys().filter(|it| it.as_str() > list.start_after.get());
                let names = rest.by_ref().take(list.limit.to_native() as usize).cloned().collect();
                reply(&ListTablesReply { names, more: rest.next().is_some() })
            }
            _ => {
                let describe = access::<ArchivedDescribeSettingsRequest<'_>>(&request.payload);
                let name = describe.unwrap().name.get().to_owned();
                let Some(settings) = self.tables.get(&name) else {
                    return error(ErrorCode::UnknownTable, "");
                };
                let record = TableRecord { name, ..table(self.table_id) };
                reply(&SettingsReply {
                    table: &settings
                        .add_to(record.to_item())
                        .with(SettingsReply::NOW, self.now_micros)
                        .to_bytes()
                        .unwrap(),
                })
            }
        }
    }

    fn call(&self, operation: &str, body: &Value) -> Value {
        let target = format!("DynamoDBStreams_20120810.{operation}");
        let mut request = Request::unsigned(&target, body.to_string().as_bytes());
        request.unix_seconds = (self.now_micros / SECOND).saturating_add_signed(self.error_seconds);
        let rights = Rights { read: vec![self.readable.to_owned()], ..Rights::default() };
        let key = KeyInfo {
            id: String::new(),
            name: String::new(),
            created_unix_seconds: 0,
            rights,
            retry_ids: Default::default(),
        };
        let mut call = match Call::signed(request, Options::default(), &key) {
            Ok(call) => call,
            Err(response) => return serde_json::from_slice(&response.body).unwrap(),
        };
        let mut step = call.begin();
        loop {
            let tasks = match std::mem::replace(&mut step, Step::Wait) {
                Step::Submit(tasks) => tasks,
                Step::Respond(response) => return serde_json::from_slice(&response.body).unwrap(),
                Step::Wait => panic!("no task is outstanding"),
            };
            for (index, task) in tasks.iter().enumerate().rev() {
                let completion = match task {
                    Task::Send(request) => Completion::Reply(self.serve(request)),
                    Task::Resolve { name, .. } => {
                        let id = self.table_id + u64::from(*name == stream_table_name("things"));
                        Completion::Table(Arc::new(table(id)))
                    }
                    Task::Locate(_) | Task::FindPartition { .. } => {
                        unreachable!("there is no barrier")
                    }
                    Task::Sleep(_) => Completion::Slept,
                };
                step = call.complete(index, completion);
            }
        }
    }

    fn describe(&self, more: &Value) -> Value {
        self.call("DescribeStream", &merged(json!({ "StreamArn": ARN }), more))["StreamDescription"]
            .take()
    }

    /// GetShardIterator for the parent. Its response is GetRecords' request.
    fn iterator(&self, kind: &str, sequence_number: &Value) -> Value {
        let shard = "shardId-00000001767268800000-00100007";
        let body = json!({ "StreamArn": ARN, "ShardId": shard, "ShardIteratorType": kind, "SequenceNumber": sequence_number });
        self.call("GetShardIterator", &body)
    }

    /// `LastExpiredMicros`, and the iterator that follows it.
    fn after_expired(&self) -> (u64, Value) {
        let shard = "shardId-00000001767268800000-00100007";
        let body = json!({ "StreamArn": ARN, "ShardId": shard, "ShardIteratorType": "TRIM_HORIZON", "ReturnLastExpired": true });
        let found = self.call("GetShardIterator", &body);
        (
            found["LastExpiredMicros"].as_u64().unwrap(),
            json!({ "ShardIterator": found["ShardIterator"] }),
        )
    }

    /// The records up to the shard's end.
    fn read(&self, mut request: Value) -> Vec<Value> {
        let mut records = Vec::new();
        while !request["ShardIterator"].is_null() {
            let page = self.call("GetRecords", &request);
            records.extend(page["Records"].as_array().unwrap_or_else(|| panic!("{page}")).clone());
            request["ShardIterator"] = page["NextShardIterator"].clone();
        }
        records
    }
}

#[track_caller]
fn assert_error(response: &Value, name: &str) {
    let found = response["__type"].as_str().unwrap_or_default();
    assert!(found.ends_with(&format!("#{name}Exception")), "{response}");
}

#[test]
fn shards_are_described_with_their_lineage_in_pages() {
    let mut world = World::new();
    let all = world.describe(&json!({}));
    assert_eq!((&all["StreamStatus"], &all["StreamArn"]), (&json!("ENABLED"), &json!(ARN)));
    let [parent, left, right] = &all["Shards"].as_array().unwrap()[..] else { panic!("{all}") };
    assert_eq!([&left["ParentShardId"], &right["ParentShardId"]], [&parent["ShardId"]; 2]);
    assert_eq!(parent["SequenceNumberRange"]["EndingSequenceNumber"], "100001767268850000000");
    assert!(left["SequenceNumberRange"]["EndingSequenceNumber"].is_null());

    let first = world.describe(&json!({ "Limit": 2 }));
    assert_eq!(first["Shards"], json!([parent, left]));
    let last = world
        .describe(&json!({ "Limit": 1, "ExclusiveStartShardId": first["LastEvaluatedShardId"] }));
    assert_eq!((&last["Shards"], &last["LastEvaluatedShardId"]), (&json!([right]), &Value::Null));
    for (of, children) in [(parent, json!([left, right])), (left, json!([]))] {
        let filter = json!({ "ShardFilter": { "Type": "CHILD_SHARDS", "ShardId": of["ShardId"] } });
        assert_eq!(world.describe(&filter)["Shards"], children);
    }

    world.tables.get_mut("things").unwrap().feature_state.applied = 0;
    let early = world.describe(&json!({}));
    assert_eq!((&early["StreamStatus"], &early["Shards"]), (&json!("ENABLING"), &json!([])));
}

#[test]
fn every_iterator_type_reads_from_its_position_to_the_end_of_a_closed_shard() {
    let world = World::new();
    let start = world.iterator("TRIM_HORIZON", &Value::Null);
    let all = world.read(start.clone());
    assert_eq!(world.read(merged(start, &json!({ "Limit": 1 }))), all);
    let names: Vec<_> = all.iter().map(|it| it["eventName"].clone()).collect();
    assert_eq!(names, ["INSERT", "MODIFY", "REMOVE", "REMOVE"]);
    let insert = json!({
        "ApproximateCreationDateTime": 1_767_268_801,
        "Keys": key(1),
        "NewImage": key(1),
        "SequenceNumber": "100001767268801000000",
        "SizeBytes": 14,
        "StreamViewType": "NEW_AND_OLD_IMAGES",
    });
    assert_eq!(all[0]["dynamodb"], insert);
    assert!(all[2]["userIdentity"].is_null());
    assert_eq!(all[3]["userIdentity"]["PrincipalId"], "dynamodb.amazonaws.com");

    let second = &all[1]["dynamodb"]["SequenceNumber"];
    assert_eq!(world.read(world.iterator("AT_SEQUENCE_NUMBER", second)), all[1..]);
    assert_eq!(world.read(world.iterator("AFTER_SEQUENCE_NUMBER", second)), all[2..]);
    assert_eq!(
        world.call("GetRecords", &world.iterator("LATEST", &Value::Null)),
        json!({ "Records": [] })
    );
}

#[test]
fn a_page_ends_before_the_record_that_exceeds_one_megabyte() {
    let mut world = World::new();
    let large = Item::new().with("v", "x".repeat(400_000).as_str()).to_bytes().unwrap();
    for row in world.rows.values_mut() {
        if let Some(Entry::Record(record)) = Entry::parse(row) {
            *row = Entry::Record(Record { new: Some(&large), ..record }).to_bytes();
        }
    }
    let start = world.iterator("TRIM_HORIZON", &Value::Null);
    assert_eq!(world.call("GetRecords", &start)["Records"].as_array().unwrap().len(), 2);
    assert_eq!(world.read(start).len(), 4);
}

#[test]
fn iterators_records_shards_and_disabled_streams_expire() {
    let mut world = World::new();
    let start = world.iterator("TRIM_HORIZON", &Value::Null);
    let all = world.read(start.clone());
    world.now_micros += 900 * SECOND;
    assert_eq!(world.read(start.clone()), all);
    world.now_micros += SECOND;
    assert_error(&world.call("GetRecords", &start), "ExpiredIterator");

    world.now_micros = CREATED + RETENTION_MICROS;
    let first = &all[0]["dynamodb"]["SequenceNumber"];
    let (oldest, at_first) =
        (world.iterator("TRIM_HORIZON", &Value::Null), world.iterator("AT_SEQUENCE_NUMBER", first));
    world.now_micros += 3 * SECOND;
    assert_eq!(world.read(oldest.clone()), all[2..]);
    assert_error(&world.call("GetRecords", &at_first), "TrimmedDataAccess");
    assert_error(&world.iterator("AT_SEQUENCE_NUMBER", first), "TrimmedDataAccess");

    world.now_micros += 60 * SECOND;
    assert_eq!(world.call("GetRecords", &oldest), json!({ "Records": [] }));
    assert_error(&world.iterator("TRIM_HORIZON", &Value::Null), "ResourceNotFound");
    assert_eq!(world.describe(&json!({}))["Shards"].as_array().unwrap().len(), 2);
    world.tables.get_mut("things").unwrap().feature_state.streams[0].disabled = Some(CLOSED);
    assert_error(&world.call("DescribeStream", &json!({ "StreamArn": ARN })), "ResourceNotFound");
}

#[test]
fn an_iterator_that_falls_behind_reports_the_trim_for_as_long_as_it_is_valid() {
    let mut world = World::new();
    world.now_micros = CREATED + SECOND + RETENTION_MICROS;
    let at_first = world.iterator("AT_SEQUENCE_NUMBER", &json!("100001767268801000000"));
    world.now_micros += 900 * SECOND;
    // The stream table's sweep, by a clock that is five minutes ahead.
    let oldest = (world.now_micros + 300 * SECOND - STORED_MICROS).to_be_bytes();
    world
        .rows
        .retain(|(partition, sort), _| *partition != records_key(PARENT) || sort[..] >= oldest[..]);
    assert_error(&world.call("GetRecords", &at_first), "TrimmedDataAccess");
}

#[test]
fn a_checkpoint_of_any_age_resumes_unless_a_later_record_has_expired() {
    let (third, last) = (json!("100001767268803000000"), json!("100001767268804000000"));
    let start = json!("100001767268800000001");
    for (is_swept, is_listed) in [(false, true), (true, true), (true, false)] {
        let mut world = World::new();
        world.now_micros =
            CREATED + RETENTION_MICROS + if is_listed { 9 } else { 900_000 } * SECOND;
        let kept = (CREATED + 4 * SECOND).to_be_bytes();
        world.rows.retain(|(key, sort), _| {
            !is_swept || *key != records_key(PARENT) || sort[..] >= kept[..]
        });
        let resumed = world.iterator("AFTER_SEQUENCE_NUMBER", &last);
        assert_eq!(world.call("GetRecords", &resumed), json!({ "Records": [] }), "{resumed}");
        let error = if is_listed { "TrimmedDataAccess" } else { "ResourceNotFound" };
        for (kind, number) in [("AFTER", &third), ("AT", &last), ("AT", &start)] {
            assert_error(&world.iterator(&format!("{kind}_SEQUENCE_NUMBER"), number), error);
        }
    }
    // The shard is older than a day, and its records are not.
    let world = World { now_micros: CREATED + SECOND + RETENTION_MICROS, ..World::new() };
    assert_eq!(world.read(world.iterator("AT_SEQUENCE_NUMBER", &start)).len(), 4);
}

#[test]
fn a_shorter_retention_applies_to_records_and_iterators() {
    let mut world = World::new();
    let settings = world.tables.get_mut("things").unwrap();
    settings.extended.get_or_insert_default().stream_retention_seconds = Some(57);
    let start = world.iterator("TRIM_HORIZON", &Value::Null);
    assert_eq!(world.read(start.clone()).len(), 2);
    world.now_micros += 29 * SECOND;
    assert_error(&world.call("GetRecords", &start), "ExpiredIterator");
}

#[test]
fn a_gap_is_reported_whatever_retention_the_reader_assumes() {
    let mut world = World::new();
    let [first, third] = [json!("100001767268801000000"), json!("100001767268803000000")];
    let overtaken = world.iterator("AFTER_SEQUENCE_NUMBER", &first);
    // The retention was short for a while.
    let key =
        |second: u64| (records_key(PARENT), (CREATED + second * SECOND).to_be_bytes().to_vec());
    world.rows.retain(|it, _| !(key(1)..key(3)).contains(it));
    let Some(Entry::Record(record)) = Entry::parse(&world.rows[&key(3)]) else {
        panic!("no record")
    };
    let stub = Entry::Record(record.stub()).to_bytes();
    world.rows.insert(key(3), stub);
    let (last, rest) = world.after_expired();
    assert_eq!((last, world.read(rest).len()), (CREATED + 3 * SECOND, 1));
    for response in [
        world.call("GetRecords", &overtaken),
        world.iterator("AFTER_SEQUENCE_NUMBER", &first),
        world.iterator("AT_SEQUENCE_NUMBER", &third),
        world.iterator("AT_SEQUENCE_NUMBER", &json!("100001767268800000001")),
    ] {
        assert!(response.to_string().contains("past the oldest stream record"), "{response}");
    }
    for (kind, number) in [("TRIM_HORIZON", Value::Null), ("AFTER_SEQUENCE_NUMBER", third)] {
        assert_eq!(
            world.read(merged(world.iterator(kind, &number), &json!({ "Limit": 1 }))).len(),
            1
        );
    }
}

#[test]
fn the_start_of_a_shard_that_an_earlier_release_has_trimmed_is_rejected() {
    let mut world = World { now_micros: CLOSED + STORED_MICROS, ..World::new() };
    world.empty_and_reopen();
    let start = json!("100001767268800000001");
    assert_error(&world.iterator("AT_SEQUENCE_NUMBER", &start), "TrimmedDataAccess");
}

#[test]
fn the_last_expired_record_is_named_and_no_later_one_is_skipped() {
    let mut world = World { now_micros: CREATED + RETENTION_MICROS, ..World::new() };
    let (last, early) = world.after_expired();
    let all = world.read(early.clone());
    assert_eq!((last, all.len()), (0, 4));
    world.now_micros += 3 * SECOND;
    assert_error(&world.call("GetRecords", &early), "TrimmedDataAccess");
    let (last, rest) = world.after_expired();
    assert_eq!((last, &world.read(rest)[..]), (CREATED + 2 * SECOND, &all[2..]));
    world.now_micros += 9 * RETENTION_MICROS;
    world.empty_and_reopen();
    assert_eq!(world.after_expired().0, 0, "an idle shard of any age has no gap");
}

#[test]
fn a_reader_of_an_empty_shard_notices_records_that_arrive_expired() {
    let mut world = World { now_micros: CREATED + RETENTION_MICROS, ..World::new() };
    world.empty_and_reopen();
    let page = world.call("GetRecords", &world.iterator("TRIM_HORIZON", &Value::Null));
    let world = World { now_micros: world.now_micros + 60 * SECOND, ..World::new() };
    let next = json!({ "ShardIterator": page["NextShardIterator"] });
    assert_error(&world.call("GetRecords", &next), "TrimmedDataAccess");
}

#[test]
fn a_shard_ends_after_its_ending_sequence_number() {
    let world = World::new();
    let after_end = world.iterator("AFTER_SEQUENCE_NUMBER", &json!("100001767268850000000"));
    assert_eq!(world.call("GetRecords", &after_end), json!({ "Records": [] }));
}

#[test]
fn a_routers_wrong_clock_hides_no_stream_shard_or_record() {
    for error_seconds in [200_000, -200_000] {
        let mut world = World { error_seconds, ..World::new() };
        world.tables.get_mut("things").unwrap().feature_state.streams[0].disabled = Some(CLOSED);
        assert_eq!(world.call("ListStreams", &json!({}))["Streams"][0]["StreamArn"], ARN);
        assert_eq!(world.describe(&json!({}))["Shards"].as_array().unwrap().len(), 3);
        let start = world.iterator("TRIM_HORIZON", &Value::Null);
        assert_eq!(world.read(start.clone()).len(), 4);
        world.error_seconds = 0;
        assert_error(&world.call("GetRecords", &start), "ExpiredIterator");
    }
}

#[test]
fn an_iterator_follows_the_clusters_time_when_that_catches_up_after_an_outage() {
    let mut world = World { error_seconds: 200_000, ..World::new() };
    world.rows.remove(&(records_key(PARENT), CLOSED.to_be_bytes().to_vec()));
    let (key, open) = (
        (shards_key(CREATED), PARENT.to_bytes().to_vec()),
        Shard { stream: CREATED, id: PARENT, parent: None, closed_micros: None },
    );
    world.rows.insert(key, to_json(&open).into_bytes());
    let mut iterator = world.iterator("LATEST", &Value::Null);
    (world.now_micros, world.error_seconds) = (world.now_micros + 200_000 * SECOND, 0);
    for _ in 0..2 {
        let page = world.call("GetRecords", &iterator);
        assert_eq!(page["Records"], json!([]), "{page}");
        iterator = json!({ "ShardIterator": page["NextShardIterator"] });
        world.rows.retain(|(partition, _), _| *partition != records_key(PARENT));
    }
}

#[test]
fn a_consumer_whose_last_record_was_rolled_back_gets_an_error() {
    let mut world = World::new();
    let start = merged(world.iterator("TRIM_HORIZON", &Value::Null), &json!({ "Limit": 2 }));
    let page = world.call("GetRecords", &start);
    let last = &page["Records"][1]["dynamodb"]["SequenceNumber"];
    let resumed = world.iterator("AFTER_SEQUENCE_NUMBER", last);
    world.rows.remove(&(records_key(PARENT), (CREATED + 2 * SECOND).to_be_bytes().to_vec()));
    for iterator in [resumed, json!({ "ShardIterator": page["NextShardIterator"] })] {
        assert_error(&world.call("GetRecords", &iterator), "TrimmedDataAccess");
    }
    let range = world.describe(&json!({}))["Shards"][0]["SequenceNumberRange"].take();
    for kind in ["AT_SEQUENCE_NUMBER", "AFTER_SEQUENCE_NUMBER"] {
        assert_error(&world.iterator(kind, last), "TrimmedDataAccess");
        assert_eq!(world.read(world.iterator(kind, &range["StartingSequenceNumber"])).len(), 3);
        assert_eq!(world.read(world.iterator(kind, &json!("100001767268801000001"))).len(), 2);
    }
}

#[test]
fn an_iterator_grants_no_right_and_does_not_outlive_its_table() {
    let mut world = World::new();
    let iterator = world.iterator("TRIM_HORIZON", &Value::Null);
    world.table_id = 5;
    assert_error(&world.call("GetRecords", &iterator), "ResourceNotFound");
    world.readable = "other";
    assert_error(&world.call("GetRecords", &iterator), "AccessDenied");
    assert_error(&world.iterator("LATEST", &Value::Null), "AccessDenied");
    assert_error(&world.call("DescribeStream", &json!({ "StreamArn": ARN })), "AccessDenied");
}

#[test]
fn malformed_parameters_are_rejected() {
    let world = World::new();
    for (kind, number) in [
        ("AT_SEQUENCE_NUMBER", Value::Null),
        ("LATEST", json!("100001767268801000000")),
        ("AT_SEQUENCE_NUMBER", json!("100001767268851000000")),
        ("AT_SEQUENCE_NUMBER", json!("9".repeat(40))),
        ("EARLIEST", Value::Null),
    ] {
        assert_error(&world.iterator(kind, &number), "Validation");
    }
    for (operation, body) in [
        ("GetRecords", json!({})),
        ("GetRecords", json!({ "ShardIterator": "e30" })),
        ("GetShardIterator", json!({})),
        ("DescribeStream", json!({ "StreamArn": ARN.replace("stream", "backup") })),
        ("DescribeStream", json!({ "StreamArn": ARN, "ExclusiveStartShardId": "too-short" })),
    ] {
        assert_error(&world.call(operation, &body), "Validation");
    }
    let too_many = merged(world.iterator("LATEST", &Value::Null), &json!({ "Limit": 1001 }));
    assert_error(&world.call("GetRecords", &too_many), "LimitExceeded");
}

#[test]
fn streams_are_listed_in_pages_across_many_tables() {
    let mut world = World::new();
    for number in 0..100 {
        let streams = if number % 45 == 0 { &[CREATED, CREATED + 1000][..] } else { &[] };
        world.tables.insert(format!("table-{number:02}"), settings(streams));
    }
    let all = world.call("ListStreams", &json!({}))["Streams"].as_array().unwrap().clone();
    assert_eq!((all.len(), &all[6]["StreamArn"]), (7, &json!(ARN)));
    let mut start = Value::Null;
    for expected in all.chunks(3) {
        let page =
            world.call("ListStreams", &json!({ "Limit": 3, "ExclusiveStartStreamArn": start }));
        assert_eq!(page["Streams"], json!(expected));
        start = page["LastEvaluatedStreamArn"].clone();
    }
    assert!(start.is_null());
    assert_eq!(
        world.call("ListStreams", &json!({ "TableName": "table-45" }))["Streams"],
        json!(all[2..4])
    );
    assert_eq!(world.call("ListStreams", &json!({ "TableName": "absent" }))["Streams"], json!([]));
}

#[test]
fn an_iterator_starts_at_any_timestamp_that_is_not_in_the_future() {
    let world = World::new();
    let shard = world.describe(&json!({}))["Shards"][0]["ShardId"].take();
    let at = |seconds: f64| {
        let time = (CREATED / SECOND) as f64 + seconds;
        let body = json!({ "StreamArn": ARN, "ShardId": shard, "ShardIteratorType": "AT_TIMESTAMP", "Timestamp": time });
        world.call("GetShardIterator", &body)
    };
    assert_eq!([-1e9, 2.0, 2.001, 60.5].map(|seconds| world.read(at(seconds)).len()), [4, 3, 2, 0]);
    assert_error(&at(61.0), "Validation");
    assert_error(&world.iterator("AT_TIMESTAMP", &Value::Null), "Validation");
}

#[test]
fn an_unknown_shard_is_not_found_but_a_list_can_start_after_it() {
    let world = World::new();
    for (id, later) in [
        ("shardId-00000001767268801000-1a2b3c4d", 2),
        ("shardId-00000001767268800000-éé", 3),
        (&"a".repeat(40), 3),
        (&"z".repeat(40), 0),
    ] {
        let body = json!({ "StreamArn": ARN, "ShardId": id, "ShardIteratorType": "LATEST" });
        assert_error(&world.call("GetShardIterator", &body), "ResourceNotFound");
        let listed = world.describe(&json!({ "ExclusiveStartShardId": id }));
        assert_eq!(listed["Shards"].as_array().unwrap().len(), later, "{id}");
    }
}

#[test]
fn in_dev_a_read_waits_only_for_its_shards_partition_if_that_route_is_cached() {
    let world = World::new();
    let body = world.iterator("TRIM_HORIZON", &Value::Null).to_string();
    for (cached, hash_first, next) in
        [(Some(Separator::before_hash(1 << 62)), 1 << 62, false), (None, 0, true)]
    {
        let request = Request::unsigned("DynamoDBStreams_20120810.GetRecords", body.as_bytes());
        let options = Options { consistent_indexes: true, ..Options::default() };
        let mut script = Script::of_call(Call::new(request, options));
        assert!(
            matches!(&script.step, Step::Submit(it) if matches!(it[..], [Task::FindPartition { table: 1, group: 7 }]))
        );
        let payload = &script.complete(0, Completion::Partition(cached)).sent().payload;
        assert_eq!(
            access::<ArchivedScanRequest<'_>>(payload).unwrap().hash_first.to_native(),
            hash_first
        );
        let mut page = reply(&PageReply {
            items: &[],
            count: 0,
            scanned_count: 0,
            resume: None,
            next_hash: Some(1 << 63),
        });
        page = super::with_bytes_read(page, 0);
        let step = &script.reply(0, page).step;
        let waits_again = matches!(step, Step::Submit(it) if matches!(&it[..], [Task::Send(it)] if it.kind == Kind::Scan));
        assert_eq!(waits_again, next);
    }
}
