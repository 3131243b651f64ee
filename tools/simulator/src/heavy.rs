//! Runs with `--heavy`: a turn takes time in proportion to its work, and a client sends bursts of expensive requests
//! (**Rule (bounded turns)**). Nothing else goes wrong.
//!
//! No leader may change, every Put beside a burst must succeed in time, and each Scan must return in one page exactly
//! the matching items that the client has written.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::Runtime;
use forebay_core::expression::{Condition, ConditionExpression, Operand};
use forebay_core::item::{Item, ItemRef};
use forebay_core::message::{CreateTableRequest, ErrorCode, PutRequest, ReturnValues, ScanRequest};
use forebay_core::table::TableDescription;
use forebay_core::time::Nanos;
use forebay_net::machine::Machine;
use futures_util::future::{join, join_all};

use super::process::{Host, Process, Response, START_MICROS};

pub(super) const TABLE: &str = "heavy";
/// A slow core, so that a small table makes long requests.
pub(super) const STEP_NANOS: u64 = 500;
const ITEMS: u64 = 1_000;
const SCANS: usize = 16;
const BURSTS: usize = 4;
/// A burst takes about a second.
const PUT_TIME_MAX: Duration = Duration::from_millis(300);

/// Starts the client. It panics if a check fails.
pub(super) fn start(shards: Vec<SocketAddr>, seed: u64, local: Nanos) -> Box<dyn Machine> {
    let host = Rc::new(Host::new(0, Rc::new(RefCell::new(())), seed, local, START_MICROS));
    let own = Rc::clone(&host);
    let task = async move {
        let limit = Duration::from_nanos(super::NANOS_MIN);
        let ended = forebay_archive::timeout(&*own, limit, run(&own, &shards)).await;
        assert!(ended.is_some(), "the expensive requests have not ended in {limit:?}");
        std::future::pending().await
    };
    Box::new(Process::new(host, vec![Box::pin(task)]))
}

fn item(key: &str, value: u64) -> Vec<u8> {
    Item::new().with("k", key).with("v", value).to_bytes().expect("it is small")
}

fn put(table: u64, item: &[u8], condition: Option<Condition>) -> PutRequest<'_> {
    let return_values = ReturnValues::None;
    PutRequest { table, epoch: 0, item, condition, return_values, return_old_on_failure: false }
}

/// Creates the table. Returns its id and its leader.
async fn create(host: &Host<()>, shards: &[SocketAddr]) -> (u64, SocketAddr) {
    let request = CreateTableRequest {
        name: TABLE,
        partition_key: "k",
        partition_key_type: b'S',
        sort_key: "",
        sort_key_type: 0,
        partitions: 1,
    };
    let padded = Item::new().with("k", "large").with("text", "x".repeat(16_000));
    let (large, mut table) = (padded.to_bytes().expect("it is valid"), None);
    for shard in shards.iter().copied().cycle() {
        host.sleep(Duration::from_millis(20)).await;
        if let Some(table) = table {
            if host.send(shard, &put(table, &large, None)).await.is_ok() {
                return (table, shard);
            }
        } else if let Ok(Response::Table(bytes)) = host.send(shard, &request).await {
            table = TableDescription::from_item(ItemRef::trusted(&bytes)).ok().map(|it| it.id.0);
        }
    }
    unreachable!("a cluster has shards")
}

async fn run(host: &Host<()>, shards: &[SocketAddr]) {
    let (table, leader) = create(host, shards).await;
    let write = async |item: &Vec<u8>| {
        host.send(leader, &put(table, item, None))
            .await
            .expect("a Put fails beside expensive requests");
    };
    let items = Vec::from_iter((0..ITEMS).map(|number| item(&number.to_string(), number)));
    for chunk in items.chunks(100) {
        join_all(chunk.iter().map(&write)).await;
    }
    let mut value = ITEMS;
    for _ in 0..BURSTS {
        host.sleep(Duration::from_millis(host.random() % 1_000)).await;
        let puts = async {
            for _ in 0..20 {
                host.sleep(Duration::from_millis(20)).await;
                let began = host.elapsed();
                value += 1;
                write(&item("beside", value)).await;
                let time = host.elapsed() - began;
                assert!(time < PUT_TIME_MAX, "a Put takes {time:?} beside expensive requests");
            }
        };
        let scans = join_all((0..SCANS).map(|_| scan(host, (table, leader), &items)));
        let conditions =
            join_all((0..host.random() % 64).map(|_| fail_condition(host, (table, leader))));
        join(join(scans, conditions), puts).await;
    }
}

/// Scans with `v IN (100 values)`.
async fn scan(host: &Host<()>, (table, leader): (u64, SocketAddr), written: &[Vec<u8>]) {
    let first = host.random() % (ITEMS - 100);
    let filter =
        ConditionExpression::is_in(Operand::path("v"), (first..first + 100).map(Operand::value));
    let request = ScanRequest {
        table,
        epoch: 0,
        hash_first: 0,
        hash_last: u64::MAX,
        limit: 0,
        filter: Some(filter.compile().expect("it is valid")),
        projection: None,
        resume: None,
    };
    let mut items = match host.send(leader, &request).await {
        Ok(Response::Page { items, resume: None, .. }) => items,
        other => {
            panic!("a Scan gets no complete page beside expensive requests: {:?}", other.err())
        }
    };
    let mut expected = written[first as usize..][..100].to_vec();
    items.sort_unstable();
    expected.sort_unstable();
    assert!(items == expected, "a Scan returns other items than were written");
}

/// Sends a Put whose condition looks for 100 attributes in the large item.
async fn fail_condition(host: &Host<()>, (table, leader): (u64, SocketAddr)) {
    let paths = (0..100).map(|number| Operand::path(format!("absent{number}")));
    let condition =
        ConditionExpression::is_in(Operand::path("text"), paths).compile().expect("it is valid");
    let reply = host.send(leader, &put(table, &item("large", 0), Some(condition))).await;
    let has_failed = matches!(reply, Err((Some(ErrorCode::ConditionFailed), _)));
    assert!(has_failed, "a false condition gets {reply:?} beside expensive requests");
}
