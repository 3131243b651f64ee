//! The sessions: a second table, with a TTL, a local index and a stream, and the users who write and read it.
//!
//! ```text
//!   put, expires about now ─► perhaps renewed at once ─► barrier at the table ─► query of the index
//!                  ▲ sweeps race with the renewal                                 ▲ has every acknowledged write
//! ```
//!
//! Each user has a partition key of its own, and never deletes. It gives up a key after a write whose outcome is
//! unknown, so it knows what its other keys hold.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use forebay_archive::{Runtime, timeout};
use forebay_core::derived::index_table_name;
use forebay_core::item::{Item, ItemRef, ValueRef};
use forebay_core::key::KeyBuf;
use forebay_core::message::{
    ConfigureTableRequest, ConfigureTarget, CreateTableRequest, ErrorCode, PutRequest,
    QueryRequest, ReturnValues,
};
use forebay_core::table::{
    Features, Index, KeySchema, KeyType, Projected, StreamView, TableRecord, TableSettings,
};
use forebay_services::Transport;

use super::super::process::{Reply, Response};
use super::auditor::{Auditor, RETRY, TIMEOUT};

pub(super) const TABLE: &str = "sessions";
const INDEX: &str = "by-expiry";
pub(super) const TTL: &str = "expires";
const USERS: [&str; 2] = ["ada", "grace"];
/// Keys that a user writes at one time.
const KEYS: usize = 4;
const PAUSE_MILLIS_MAX: u64 = 300;
/// No node's wall clock is further ahead.
const SKEW_SECONDS: u64 = 1;

fn features() -> Features {
    let index = Index {
        name: INDEX.to_owned(),
        schema: KeySchema::partition_only("user", KeyType::S).with_sort(TTL, KeyType::N).into(),
        projected: Projected::KeysOnly,
        is_local: true,
        declared_capacity: None,
    };
    Features {
        indexes: vec![index],
        ttl_attribute: Some(TTL.to_owned()),
        stream_view: Some(StreamView::NewAndOldImages),
    }
}

fn number(item: &[u8], name: &str) -> Option<u64> {
    let ValueRef::N(number) = ItemRef::trusted(item).get(name)? else { return None };
    number.to_number().to_u64()
}

/// Whether the item has a TTL that has passed by then.
pub(super) fn is_expired(item: &[u8], micros: u64) -> bool {
    number(item, TTL).is_some_and(|seconds| seconds <= micros / 1_000_000)
}

/// Creates the table at `from_micros`, and uses it until `until_micros`. It never ends.
pub(super) async fn run(auditor: Auditor, from_micros: u64, until_micros: u64) {
    auditor.sleep_until(from_micros).await;
    let (table, index) = loop {
        match create(&auditor).await {
            Some(created) => break created,
            None => auditor.0.sleep(RETRY).await,
        }
    };
    auditor.0.shared.borrow_mut().sessions = Some(table.clone());
    let user = |name| User {
        auditor: &auditor,
        table: &table,
        index,
        name,
        leaders: BTreeMap::new(),
        items: BTreeMap::new(),
    };
    let [first, second] = USERS.map(|name| user(name).run(until_micros));
    futures_util::future::join(first, second).await;
    std::future::pending().await
}

/// The table and its index's id, once the index is ready and the auditor expects each write in a stream.
async fn create(auditor: &Auditor) -> Option<(TableRecord, u64)> {
    if let Some((table, settings)) = auditor.describe(TABLE).await {
        let is_ready = settings.feature_state.indexes[INDEX].is_ready();
        let index = auditor.describe(&index_table_name(TABLE, INDEX)).await?.0.id.0;
        return (is_ready && auditor.0.shared.borrow().writes.is_streamed)
            .then_some((table, index));
    }
    let settings = TableSettings { features: features(), ..TableSettings::default() };
    let request = ConfigureTableRequest {
        table: ConfigureTarget::New(CreateTableRequest {
            name: TABLE,
            partition_key: "user",
            partition_key_type: b'S',
            sort_key: "id",
            sort_key_type: b'N',
            partitions: 0,
        }),
        settings: &settings.add_to(Item::new()).to_bytes().expect("they are small"),
        enforce_capacity: false,
    };
    timeout(&*auditor.0, TIMEOUT, auditor.0.send(auditor.system_leader()?, &request)).await;
    None
}

struct User<'a> {
    auditor: &'a Auditor,
    table: &'a TableRecord,
    /// The id of the index's table.
    index: u64,
    name: &'static str,
    /// By table id: which of all shards is asked first.
    leaders: BTreeMap<u64, usize>,
    /// The acknowledged items, by id.
    items: BTreeMap<u64, Vec<u8>>,
}

/// Why a request has no response.
#[derive(PartialEq, Eq)]
enum Failed {
    NoEffect,
    Unknown,
}

impl User<'_> {
    async fn run(mut self, until_micros: u64) {
        let (host, mut ids) = (&*self.auditor.0, std::array::from_fn::<_, KEYS, _>(|at| at as u64));
        while host.now_micros() < until_micros {
            let id = &mut ids[host.random() as usize % KEYS];
            let now_seconds = host.now_micros() / 1_000_000;
            let renewed = [None, None, Some(2), Some(3_600)][host.random() as usize % 4];
            let expiry = now_seconds - 1 + host.random() % 3;
            for expiry in [expiry].into_iter().chain(renewed.map(|seconds| now_seconds + seconds)) {
                if self.put(*id, expiry).await == Err(Failed::Unknown) {
                    self.items.remove(id);
                    *id += KEYS as u64;
                }
            }
            if let Ok(rows) = self.read_index().await {
                let checked = self.check(&rows, host.now_micros());
                let mut shared = host.shared.borrow_mut();
                shared.strong_reads += 1;
                shared.verdict = shared.verdict.take().or(checked.err().map(Err));
            }
            host.sleep(Duration::from_millis(host.random() % PAUSE_MILLIS_MAX)).await;
        }
    }

    /// Offers a request to each shard in turn, until one takes it.
    async fn call(
        &mut self,
        table: u64,
        send: impl AsyncFn(SocketAddr) -> Reply,
    ) -> Result<Response, Failed> {
        let (host, leader) = (&*self.auditor.0, self.leaders.entry(table).or_default());
        let shards = host.all_shards();
        for _ in 0..shards.len() {
            let code = match timeout(host, TIMEOUT, send(shards[*leader % shards.len()])).await {
                Some(Ok(response)) => return Ok(response),
                Some(Err((code, _))) => code,
                None => None,
            };
            *leader += 1;
            if !code.is_some_and(ErrorCode::had_no_effect) {
                return Err(Failed::Unknown);
            }
        }
        Err(Failed::NoEffect)
    }

    async fn put(&mut self, id: u64, expiry_seconds: u64) -> Result<(), Failed> {
        let (host, table) = (&*self.auditor.0, self.table);
        let item = Item::new().with("user", self.name).with("id", id).with(TTL, expiry_seconds);
        let item = item.with("nonce", host.random()).to_bytes().expect("it is small");
        let mut key = KeyBuf::new();
        let extracted =
            table.schema.extract_from_item(&table.hash_seed, ItemRef::trusted(&item), &mut key);
        extracted.expect("it has a key");
        host.shared.borrow_mut().session_keys.insert(key.as_bytes().to_vec());
        let put = PutRequest {
            table: table.id.0,
            epoch: 0,
            item: &item,
            condition: None,
            return_values: ReturnValues::None,
            return_old_on_failure: false,
        };
        self.call(put.table, async |shard| host.send(shard, &put).await).await?;
        self.items.insert(id, item);
        Ok(())
    }

    /// A strongly consistent query of the index, as the client and the DynamoDB API make it.
    async fn read_index(&mut self) -> Result<Vec<Vec<u8>>, Failed> {
        let host = &*self.auditor.0;
        let barrier = query(self.table.id.0, self.name, None);
        self.call(barrier.table, async |shard| host.send_barrier(shard, &barrier).await).await?;
        let (mut rows, mut after) = (Vec::new(), None);
        loop {
            let query = query(self.index, self.name, after.as_deref());
            let page = self.call(query.table, async |shard| host.send(shard, &query).await).await?;
            let Response::Page { items, resume, .. } = page else { panic!("{page:?} is no page") };
            rows.extend(items);
            after = resume;
            if after.is_none() {
                return Ok(rows);
            }
        }
    }

    /// Each acknowledged item has exactly its row, unless it may have expired.
    fn check(&self, rows: &[Vec<u8>], now_micros: u64) -> Result<(), String> {
        for (id, item) in &self.items {
            let rows: Vec<_> = rows.iter().filter(|row| number(row, "id") == Some(*id)).collect();
            let problem = match rows[..] {
                [row] if row == item => continue,
                [] if is_expired(item, now_micros + SKEW_SECONDS * 1_000_000) => continue,
                [] => "lacks",
                _ => "has an outdated row of",
            };
            return Err(format!(
                "a strong read of {INDEX} {problem} session {id} of {}",
                self.name
            ));
        }
        Ok(())
    }
}

fn query<'a>(table: u64, user: &'a str, resume: Option<&'a [u8]>) -> QueryRequest<'a> {
    QueryRequest {
        table,
        epoch: 0,
        partition_key: user.as_bytes(),
        sort_key: None,
        descending: false,
        limit: 0,
        filter: None,
        projection: None,
        resume,
        consistent: true,
    }
}
