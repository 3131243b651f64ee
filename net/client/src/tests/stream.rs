//! A follower against a scripted stream table.

use std::sync::atomic::{AtomicU64, Ordering};

use forebay_core::derived::stream::{Entry, Event, Record, Shard, ShardId, shards_key};
use forebay_core::item::ItemRef;
use forebay_core::key::KeyBuf;
use forebay_core::message::{ArchivedQueryRequest, ErrorCode, Kind, PageReply, SettingsReply};
use forebay_core::table::{Stream, StreamView, TableSettings, to_json};

use super::fake::{Act, Asked, FakeNode, description};
use super::key;
use crate::{ClientConfig, Follower, StreamStart};

const HOUR_MICROS: u64 = 3_600_000_000;
/// The cluster's time. The follower's own clock is decades ahead.
const NOW_MICROS: u64 = 100 * HOUR_MICROS;

/// One open shard, which always returns a record of `time_micros`.
fn serve(asked: &Asked, now_micros: u64, time_micros: u64) -> Act {
    let table = description(1, 1);
    if asked.kind == Kind::DescribeSettings {
        let mut settings = TableSettings::default();
        settings.feature_state.streams =
            vec![Stream { created: 1, view: StreamView::KeysOnly, disabled: None }];
        return asked.reply(&SettingsReply {
            table: &settings
                .add_to(table.to_item())
                .with(SettingsReply::NOW, now_micros)
                .to_bytes()
                .unwrap(),
        });
    }
    let row = if *asked.message::<ArchivedQueryRequest<'_>>().partition_key.get() == shards_key(1) {
        let id = ShardId { opened_micros: 1, group: 1 };
        to_json(&Shard { stream: 1, id, parent: None, closed_micros: None }).into_bytes()
    } else {
        let (item, mut key) = (key(1).to_bytes().unwrap(), KeyBuf::new());
        table
            .schema
            .extract_from_item(&table.hash_seed, ItemRef::trusted(&item), &mut key)
            .unwrap();
        let (event, key) = (Event::Insert, key.as_bytes());
        Entry::Record(Record { event, time_micros, key, old: None, new: None }).to_bytes()
    };
    page(asked, &row)
}

fn page(asked: &Asked, row: &[u8]) -> Act {
    let items = &[&(row.len() as u32).to_le_bytes(), row].concat();
    asked.reply(&PageReply { items, count: 1, scanned_count: 1, resume: None, next_hash: None })
}

async fn follow(node: &FakeNode) -> Follower {
    let table = node.table(ClientConfig::default()).await;
    let mut stream_table = description(1, 1);
    stream_table.schema = forebay_core::derived::schema();
    node.describe_as(stream_table);
    table.follow(StreamStart::Oldest).await.unwrap()
}

#[tokio::test]
async fn a_follower_fails_for_good_once_its_last_record_may_have_been_deleted() {
    for (age_hours, expected) in [(24, None), (25, Some(ErrorCode::TooStale))] {
        let time_micros = NOW_MICROS - age_hours * HOUR_MICROS;
        let node = FakeNode::start(1, move |asked| serve(&asked, NOW_MICROS, time_micros)).await;
        let mut follower = follow(&node).await;
        assert_eq!(follower.next().await.unwrap().unwrap().time_micros, time_micros);
        for _ in 0..2 {
            assert_eq!(follower.next().await.err().map(|error| error.code().unwrap()), expected);
        }
    }
}

#[tokio::test]
async fn a_follower_fails_when_another_record_has_replaced_its_last_one() {
    let time_micros = AtomicU64::new(NOW_MICROS);
    let node = FakeNode::start(1, move |asked| {
        serve(&asked, NOW_MICROS, time_micros.fetch_add(1, Ordering::Relaxed))
    })
    .await;
    let mut follower = follow(&node).await;
    follower.next().await.unwrap();
    for _ in 0..2 {
        assert!(follower.next().await.unwrap_err().to_string().contains("was put back"));
    }
}

#[tokio::test]
async fn a_follower_goes_on_when_the_clusters_time_catches_up_after_an_outage() {
    let (later_micros, mut queries) = (NOW_MICROS + 48 * HOUR_MICROS, 0);
    let node = FakeNode::start(1, move |asked| {
        queries += u32::from(asked.kind == Kind::Query);
        // A poll has two queries. The time steps after the first poll, and the sweep follows the second.
        let after = |count| if queries > count { later_micros } else { NOW_MICROS };
        serve(&asked, after(2), after(4))
    })
    .await;
    let mut follower = follow(&node).await;
    for time_micros in [NOW_MICROS, later_micros] {
        assert_eq!(follower.next().await.unwrap().unwrap().time_micros, time_micros);
    }
}

#[tokio::test]
async fn a_follower_starts_after_a_stub_and_fails_at_a_later_one() {
    let mut queries = 0;
    let node = FakeNode::start(1, move |asked| {
        queries += u64::from(asked.kind == Kind::Query);
        // A poll has two queries. Only the second poll finds a record.
        let time_micros = NOW_MICROS - HOUR_MICROS + queries;
        if asked.kind != Kind::Query || queries % 2 == 1 || queries == 4 {
            return serve(&asked, NOW_MICROS, time_micros);
        }
        let stub = Record { event: Event::Insert, time_micros, key: &[], old: None, new: None };
        page(&asked, &Entry::Record(stub).to_bytes())
    })
    .await;
    let mut follower = follow(&node).await;
    assert_eq!(follower.next().await.unwrap().unwrap().time_micros, NOW_MICROS - HOUR_MICROS + 4);
    assert!(follower.next().await.unwrap_err().to_string().contains("missed records"));
}
