//! The indexes, the stream and the TTL that a stored directory has from format 10 on.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use forebay_core::derived::stream::{Entry, Event, Record};
use forebay_core::derived::{Row, stream_table_name};
use forebay_core::item::{Item, ItemRef};
use forebay_core::key::KeyRef;
use forebay_core::message::{ChangeRequest, PartitionRequest};
use forebay_core::table::{KeySchema, KeyType, Projected, StreamView};
use forebay_net::client::{Client, StreamStart, Table};
use serde_json::json;

use super::expected::digest;
use super::placement::dynamodb_address;
use super::{addresses, all_items, shards};
use crate::support::client::Answer;
use crate::support::http;
use crate::support::nodes::PATIENCE;
use crate::support::process::Node;
use crate::support::writers::{put_patiently, read_patiently, repeat};

/// The table with a local index. Only the DynamoDB API creates one, so only clusters have it.
pub(super) const ORDERS: &str = "orders";
const TTL: &str = "expires";
/// The year 2500.
const NEVER_SECONDS: u64 = 16_725_225_600;

/// Adds a global index, a stream and a TTL to an empty table, in which an item then expires.
pub(super) async fn declare(table: &Table) {
    let (schema, projected) =
        (KeySchema::partition_only("number", KeyType::N), Projected::KeysOnly);
    table.add_index("by-number", schema, projected).await.expect("it is added");
    table.set_ttl(Some(TTL)).await.expect("it is set");
    table.set_stream_view(Some(StreamView::NewAndOldImages)).await.expect("it is enabled");
    table.wait_for_index("by-number", |_| {}).await.expect("it is backfilled");
    expire_an_item(table).await;
}

/// An item that the TTL must keep.
pub(super) fn lasting_item() -> Item {
    Item::new().with("id", "lasting").with(TTL, NEVER_SECONDS)
}

pub(super) fn create_orders(node: &Node) {
    let key = |sort| json!([{"AttributeName": "user", "KeyType": "HASH"}, {"AttributeName": sort, "KeyType": "RANGE"}]);
    let attributes = [("user", "S"), ("number", "N"), ("price", "N")]
        .map(|(name, kind)| json!({"AttributeName": name, "AttributeType": kind}));
    let body = json!({
        "TableName": ORDERS,
        "BillingMode": "PAY_PER_REQUEST",
        "AttributeDefinitions": attributes,
        "KeySchema": key("number"),
        "LocalSecondaryIndexes":
            [{"IndexName": "by-price", "KeySchema": key("price"), "Projection": {"ProjectionType": "ALL"}}],
    });
    http::dynamodb(dynamodb_address(node), "CreateTable", &body).expect("it is created");
}

/// Writes an expired item, and sees it come and go in the stream.
async fn expire_an_item(table: &Table) {
    // The follower must start behind the backlog, which a strongly consistent read of an index waits for.
    let index = table.index("by-number").await.expect("it is ready");
    all_items(index.scan()).await;
    let mut follower = table.follow(StreamStart::Latest).await.expect("it has a stream");
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let item = Item::new().with("id", "expired").with("number", 0).with(TTL, now - 1);
    put_patiently(table, &item).await;
    for expected in [(Event::Insert, None), (Event::Expire, Some(item))] {
        let record = read_patiently(async || follower.next().await).await;
        let record = record.expect("the stream is enabled");
        assert_eq!((record.event, record.old), expected);
    }
    // A repeated Put may have inserted it again.
    let key = Item::new().with("id", "expired");
    repeat(|| table.delete(&key).send()).await.expect("it is deleted");
}

/// The index has these attributes of the items that have the last of them.
async fn check_index(table: &Table, name: &str, attributes: &[&str]) {
    let mut items = all_items(table.scan()).await;
    items.retain(|item| item.get(attributes[attributes.len() - 1]).is_some());
    items.iter_mut().for_each(|item| item.0.retain(|name, _| attributes.contains(&name.as_str())));
    let mut rows = all_items(table.index(name).await.expect("it is ready").scan()).await;
    items.sort_by_key(digest);
    rows.sort_by_key(digest);
    assert!(items.len() > 10, "{items:?}");
    assert_eq!(rows, items, "{name}");
}

/// The rows of a table's partitions that have a leader now. It bypasses the followers' limit of 24 hours.
pub(super) fn rows(node: &Node, table: u64) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let mut rows = BTreeMap::new();
    for mut shard in shards(node) {
        let Ok(Answer::Change(listed)) =
            shard.try_call(&ChangeRequest::List { tables: vec![table] })
        else {
            continue;
        };
        for partition in listed.partitions {
            let mut next = Some(Vec::new());
            while let Some(after) = next
                && let Ok(Answer::Change(slice)) = shard.try_call(&ChangeRequest::Partition(
                    partition.group,
                    PartitionRequest::Slice { after },
                ))
            {
                rows.extend(slice.rows);
                next = slice.next;
            }
        }
    }
    rows
}

/// The records in a stream's rows, by time.
fn records(rows: &BTreeMap<Vec<u8>, Vec<u8>>) -> Vec<Record<'_>> {
    let entries = rows.iter().filter(|(key, _)| KeyRef::trusted(key).partition_key()[0] == b'r');
    let entries = entries.map(|(_, row)| Entry::parse(Row::parse(row)?.payload));
    let mut records: Vec<_> = entries
        .filter_map(|entry| match entry.expect("it is an entry") {
            Entry::Record(record) => Some(record),
            Entry::End => None,
        })
        .collect();
    records.sort_by_key(|record| record.time_micros);
    records
}

/// The digests of the items that a stream's records lead to; None if a record lacks its predecessor.
fn replay(records: &[Record<'_>]) -> Option<BTreeSet<u128>> {
    let mut items = BTreeMap::new();
    for record in records {
        if items.insert(record.key, record.new).flatten() != record.old {
            return None;
        }
    }
    Some(items.into_values().flatten().map(|item| digest(&ItemRef::trusted(item).into())).collect())
}

/// The indexes equal their tables, the stream has every change, and all of them continue. Leaves the items as they were.
pub(super) async fn check(node: &Node, client: &Client) {
    let mixed = client.table("mixed").await.expect("it is there");
    check_index(&mixed, "by-number", &["id", "number"]).await;
    if addresses(node, "native").len() > 1 {
        let orders = client.table(ORDERS).await.expect("it is there");
        assert!(orders.indexes().await.expect("they are listed")[0].is_local);
        check_index(&orders, "by-price", &["user", "number", "note", "price"]).await;
    }
    let items = Some(all_items(mixed.scan()).await.iter().map(digest).collect());
    wait_for_stream(node, &mixed, |records| replay(records) == items).await;
    expire_an_item(&mixed).await;
}

/// Waits until the records of the table's stream are complete.
pub(super) async fn wait_for_stream(
    node: &Node,
    table: &Table,
    is_complete: impl Fn(&[Record<'_>]) -> bool,
) {
    let name = stream_table_name(table.name());
    let stream = table.client().describe_table(&name).await.expect("it is there");
    let begun = Instant::now();
    while !is_complete(&records(&rows(node, stream.id.0))) {
        assert!(begun.elapsed() < PATIENCE, "{name} does not have each change once");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
