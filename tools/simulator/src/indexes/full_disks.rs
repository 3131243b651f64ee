//! Full disks: a user fills a majority of the disks with puts, and frees them in each of four ways.
//!
//! ```text
//!   ┌─► puts, until they stay rejected ─► delete items │ disable the stream │ drop the index │ delete the table ─┐
//!   └──────────────────────────────────── puts succeed again, although no disk has grown ◄──────────────────────┘
//! ```
//!
//! The disks differ in size, so leadership moves, and the replica on the smallest falls behind. The stream must have
//! every delete, and every acknowledged put must be there in the end.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use forebay_archive::{Runtime, timeout};
use forebay_core::derived::stream::{Entry, Event};
use forebay_core::derived::{Row, stream_table_name};
use forebay_core::item::Item;
use forebay_core::message::{
    CreateTableRequest, DeleteRequest, DeleteTableRequest, ErrorCode, PutRequest, ReturnValues,
};
use forebay_core::table::{Features, Index, KeySchema, KeyType, Projected, StreamView};
use forebay_core::time::Nanos;
use forebay_storage::sim_disk::SimRandom;

use super::super::plan::{FIRST_FAULT_NANOS, Fault, HEALED_BEFORE_END_NANOS, Plan, Planned};
use super::super::process::Reply;
use super::super::world::World;
use super::super::{between, mixed};
use super::auditor::{Auditor, RETRY, TIMEOUT};
use super::compare::Compared;

/// Its space is freed.
const OLD: &str = "old-data";
/// It fills the disks.
const NEW: &str = "new-data";
pub(super) const TABLES: [&str; 2] = [OLD, NEW];
/// Freed space first refills the reserves that a follower has used, some 200 blocks. The undeleted items have more.
const OLD_ITEMS: usize = 240;
const DELETED_ITEMS: usize = 80;
/// Each item needs two contiguous blocks.
const VALUE_BYTES: usize = 6_000;
/// Puts that must succeed after space was freed.
const PROOF_ITEMS: usize = 20;
/// After so many rejections in a row, the disks count as full.
const REJECTIONS: usize = 6;
const SPARE_BYTES_MAX: usize = 400 << 10;
const STEP_TIMEOUT: Duration = Duration::from_secs(15);

/// What the user tells the world.
#[derive(Debug, Default)]
pub(super) struct Filling {
    wants_full_disks: bool,
    /// The disks are to reject the smallest puts too.
    wants_no_gaps: bool,
    freed: u64,
}

impl Plan {
    /// For odd seeds, a short kill, power cut or blackout every few seconds.
    pub(crate) fn draw_crashes(seed: u64, nodes: usize, nanos: u64) -> Plan {
        let (mut random, mut faults) = (SimRandom::new(mixed(seed, 810)), Vec::new());
        let (mut at, end) = (FIRST_FAULT_NANOS, nanos - HEALED_BEFORE_END_NANOS);
        loop {
            at += between(&mut random, 4 * Nanos::PER_SECOND, 10 * Nanos::PER_SECOND);
            let nanos = between(&mut random, 300 * Nanos::PER_MILLI, Nanos::PER_SECOND);
            if at + nanos >= end || seed.is_multiple_of(2) {
                return Plan { faults };
            }
            let node = random.below(nodes);
            let kinds = [
                Fault::Kill { place: node },
                Fault::PowerCut { node },
                Fault::Blackout { stuck: 0 },
            ];
            faults.push(Planned { at, nanos, fault: kinds[random.below(kinds.len())] });
        }
    }
}

impl World {
    /// Keeps the disks from growing while the user wants that, but not beyond the time of faults.
    pub(super) fn fill_disks(&mut self) {
        let Some(indexing) = &mut self.indexing else { return };
        let Some(filling) = &mut indexing.shared.borrow_mut().filling else { return };
        let is_wanted = filling.wants_full_disks && self.now < self.healed_at;
        let is_full = self.nodes.iter().any(|node| node.disk.is_full);
        if is_full {
            self.stats.disks_freed = filling.freed;
        }
        if filling.wants_no_gaps {
            self.nodes.iter_mut().filter(|it| it.disk.is_full).for_each(|it| it.fill_disk(0));
        }
        if is_wanted == is_full {
            return;
        }
        // In half of the clusters, one node always has space.
        let nodes = self.options.nodes;
        let spared = (nodes > 1).then(|| indexing.random.below(2 * nodes));
        for node in &mut self.nodes {
            match is_wanted && spared != Some(node.number % nodes) {
                true => node.fill_disk(indexing.random.below(SPARE_BYTES_MAX)),
                false => node.disk.set_full(false),
            }
        }
    }
}

/// It never ends.
pub(super) async fn run(auditor: Auditor) {
    let user = User(auditor);
    let verdict = user.fill_and_free().await;
    user.tell(|filling| filling.wants_full_disks = false);
    user.0.0.shared.borrow_mut().verdict = Some(verdict.map(|()| Compared::default()));
    std::future::pending().await
}

struct User(Auditor);

impl User {
    async fn fill_and_free(&self) -> Result<(), String> {
        let index = Index {
            name: "by-id".to_owned(),
            schema: KeySchema::partition_only("id", KeyType::N).into(),
            projected: Projected::All,
            is_local: false,
            declared_capacity: None,
        };
        let (plain, stream_view) = (Features::default(), Some(StreamView::NewAndOldImages));
        let indexed = Features { indexes: vec![index], ..Features::default() };
        let old = self.declare(OLD, &Features { stream_view, ..indexed.clone() }).await;
        let (new, mut items) = (self.declare(NEW, &plain).await, Vec::new());
        self.put_more(old, &mut Vec::new(), OLD_ITEMS).await;
        self.await_records(Event::Insert, OLD_ITEMS).await;
        self.tell(|filling| filling.wants_full_disks = true);
        self.0.0.sleep(2 * RETRY).await;

        self.round((new, &mut items), "deleting items", self.delete_items(old)).await?;
        self.round((new, &mut items), "disabling a stream", self.declare(OLD, &indexed)).await?;
        self.round((new, &mut items), "dropping an index", self.declare(OLD, &plain)).await?;
        self.round((new, &mut items), "deleting a table", self.delete_table()).await?;

        // The auditor reads only tables that have a feature.
        self.declare(NEW, &Features { ttl_attribute: Some("never".to_owned()), ..plain }).await;
        let stored = self.0.until("the items", async || self.0.read(NEW).await).await;
        let stored = BTreeSet::from_iter(stored.into_values());
        let lost = items.iter().position(|item| !stored.contains(item));
        lost.map_or(Ok(()), |number| Err(format!("the acknowledged put {number} is lost")))
    }

    fn tell(&self, change: impl FnOnce(&mut Filling)) {
        change(self.0.0.shared.borrow_mut().filling.as_mut().expect("the run has full disks"));
    }

    /// Fills the disks, and checks that `remedy` frees them.
    async fn round(
        &self,
        (table, items): (u64, &mut Vec<Vec<u8>>),
        name: &str,
        remedy: impl Future,
    ) -> Result<(), String> {
        let (host, mut rejections) = (&*self.0.0, 0);
        let fill = async {
            while rejections < REJECTIONS && host.shared.borrow().has_faults {
                let Err(code) = self.put(table, items).await else {
                    rejections = 0;
                    continue;
                };
                rejections += usize::from(code == Some(ErrorCode::DiskFull));
                host.sleep(RETRY).await;
            }
        };
        timeout(host, 2 * STEP_TIMEOUT, fill).await.ok_or("full disks do not reject puts")?;
        self.tell(|filling| filling.wants_no_gaps = true);
        host.sleep(3 * RETRY).await;
        self.tell(|filling| filling.wants_no_gaps = false);
        timeout(host, STEP_TIMEOUT, remedy).await.ok_or(format!("full disks prevent {name}"))?;
        let proof = timeout(host, STEP_TIMEOUT, self.put_more(table, items, PROOF_ITEMS));
        proof.await.ok_or(format!("{name} frees no space"))?;
        self.tell(|filling| filling.freed += 1);
        Ok(())
    }

    /// Offers a request to each shard in turn. An error has a code if it is a leader's.
    async fn call(&self, send: impl AsyncFn(SocketAddr) -> Reply) -> Result<(), Option<ErrorCode>> {
        let shards = self.0.0.shared.borrow().shards.concat();
        for shard in shards {
            match timeout(&*self.0.0, TIMEOUT, send(shard)).await.ok_or(None)? {
                Ok(_) => return Ok(()),
                Err((
                    Some(
                        ErrorCode::NotLeader | ErrorCode::WrongPartition | ErrorCode::UnknownTable,
                    ),
                    _,
                )) => {}
                Err((code, _)) => return Err(code),
            }
        }
        Err(None)
    }

    /// Puts the item that follows `items`, and adds it if it is acknowledged.
    async fn put(&self, table: u64, items: &mut Vec<Vec<u8>>) -> Result<(), Option<ErrorCode>> {
        let host = &*self.0.0;
        let item = Item::new().with("id", items.len() as u64).with("nonce", host.random());
        let item = item.with("value", "x".repeat(VALUE_BYTES)).to_bytes().expect("it is valid");
        let put = PutRequest {
            table,
            epoch: 0,
            item: &item,
            condition: None,
            return_values: ReturnValues::None,
            return_old_on_failure: false,
        };
        self.call(async |shard| host.send(shard, &put).await).await?;
        items.push(item);
        Ok(())
    }

    async fn put_more(&self, table: u64, items: &mut Vec<Vec<u8>>, count: usize) {
        for _ in 0..count {
            while self.put(table, items).await.is_err() {
                self.0.0.sleep(RETRY).await;
            }
        }
    }

    async fn delete_items(&self, table: u64) {
        for id in 0..DELETED_ITEMS as u64 {
            let key = &Item::new().with("id", id).to_bytes().expect("it is valid");
            let delete = DeleteRequest {
                table,
                epoch: 0,
                key,
                condition: None,
                return_values: ReturnValues::None,
                return_old_on_failure: false,
            };
            let send = async |shard| self.0.0.send(shard, &delete).await;
            self.0.until("a delete", async || self.call(&send).await.ok()).await;
        }
        self.await_records(Event::Remove, DELETED_ITEMS).await;
    }

    async fn await_records(&self, event: Event, count: usize) {
        let is_meant = |value: &&Vec<u8>| {
            let entry = Row::parse(value).and_then(|row| Entry::parse(row.payload));
            matches!(entry, Some(Entry::Record(record)) if record.event == event)
        };
        let has_all = async || {
            let rows = self.0.read(&stream_table_name(OLD)).await?;
            (rows.values().filter(is_meant).count() == count).then_some(())
        };
        self.0.until("the stream's records", has_all).await;
    }

    async fn delete_table(&self) {
        let delete = async || {
            let reply =
                self.0.0.send(self.0.system_leader()?, &DeleteTableRequest { name: OLD }).await;
            matches!(reply, Err((Some(ErrorCode::UnknownTable), _))).then_some(())
        };
        self.0.until("the table's deletion", delete).await;
    }

    /// Creates or changes the table, and returns its id when all its partitions follow the features.
    async fn declare(&self, name: &str, features: &Features) -> u64 {
        let create = async || {
            let found = self.0.describe(name).await;
            if found.is_none() {
                let create = CreateTableRequest {
                    name,
                    partition_key: "id",
                    partition_key_type: b'N',
                    sort_key: "",
                    sort_key_type: 0,
                    // Space is freed shard by shard, so all tables share one.
                    partitions: 1,
                };
                let _ = self.0.0.send(self.0.system_leader()?, &create).await;
            }
            found
        };
        let (table, _) = self.0.until("a new table", create).await;
        self.0.until("a table's features", async || self.0.configure(&table, features).await).await;
        table.id.0
    }
}
