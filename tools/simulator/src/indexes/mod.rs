//! Secondary indexes and a stream: an indexer beside each node, and an auditor that adds them and checks them.
//!
//! ```text
//!   nodes ─ change queues ─► indexers ─► derived tables ─► the auditor ─┐
//!     └─ applied entries ─► each key's chosen writes ───────────────────┴─► equal
//! ```
//!
//! An *indexer* runs a node's production pump and coordinator. Indexers are killed and paused at random. Their requests
//! are delayed, and some arrive again seconds later, as from a pump that was paused after it sent them. The derived
//! tables split. Intervals and stream shards are so small that a run purges tombstones, verifies its indexes, and
//! closes shards many times. These faults come on top of the run's plan.
//!
//! A second table, of [`sessions`], has a TTL and a local index. Every fourth short run ends with a [`forgery`].
//! In another fourth, the sessions' stream has a short [`retention`].
//! The same indexers replicate a global table, in runs with [`regions`].

pub(super) mod auditor;
pub(super) mod compare;
mod forgery;
mod full_disks;
pub(super) mod regions;
mod retention;
mod sessions;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{LocalBoxFuture, Runtime};
use forebay_core::changes::Limits;
use forebay_core::derived;
use forebay_core::ids::GroupId;
use forebay_core::item::ItemRef;
use forebay_core::message::{CatalogRequest, ChangeRequest, PartitionRequest};
use forebay_core::routing::Separator;
use forebay_core::table::{
    Features, Index, KeySchema, KeyType, Progress, Projected, StreamView, TableDescription,
    TableRecord, from_json,
};
use forebay_core::time::Nanos;
use forebay_net::machine::Machine;
use forebay_services::scheduler::{Scheduler, SchedulerOptions};
use forebay_services::{
    CallError, Coordinator, CoordinatorOptions, Pump, PumpOptions, Reply, Request, Transport,
};
use forebay_storage::sim_disk::SimRandom;
use forebay_storage::store::ChosenEntry;
use futures_util::future::{Either, select};

use super::archive::clocks::step_together;
use super::items::PK;
use super::membership::leads_system;
use super::node::Node;
use super::process::{Host, Process, unix_micros};
use super::world::World;
use super::{FailureKind, Options, between, mixed, transactions};
use auditor::Auditor;
use compare::{Compared, Rows, Writes};

const SECOND: u64 = 1_000_000_000;

/// No write is chosen later than this after the clients have stopped.
const QUIET_NANOS: u64 = 3 * SECOND;
/// One request in so many is delayed, and by how many milliseconds at most.
const DELAYS: (u64, u64) = (8, 300);
/// One request in so many arrives again, and after how many microseconds at most.
const REPEATS: (u64, u64) = (16, 8_000_000);

/// What the world, the indexers and the auditor tell each other.
#[derive(Debug, Default)]
pub(super) struct Shared {
    /// By node.
    shards: Vec<Vec<SocketAddr>>,
    /// By node: its shard that led the system group at the last look.
    system_leaders: Vec<Option<SocketAddr>>,
    table: Option<TableRecord>,
    /// The table of sessions, once its users have begun.
    sessions: Option<TableRecord>,
    /// The encoded keys that they have tried to write.
    session_keys: BTreeSet<Vec<u8>>,
    /// Their reads of the local index that were checked.
    strong_reads: u64,
    has_faults: bool,
    /// Requests fail when their shard gives no sign of life, as on a production link.
    pub(super) detects_silence: bool,
    /// The pumps find no shards of their own yet.
    are_pumps_late: bool,
    /// Their requests wait for the end of an upgrade.
    are_pumps_stalled: bool,
    /// A replica's state was forged, so verification may find a difference.
    is_forged: bool,
    /// Timestamps may be in the future, and tombstones stay until then.
    keeps_tombstones: bool,
    /// Requests that are to arrive again, by their time in microseconds.
    repeats: BTreeMap<u64, (SocketAddr, ChangeRequest)>,
    writes: Writes,
    /// The rows that pumps have sent to derived tables, in runs with a short [`retention`].
    sent_rows: Option<Rows>,
    /// A difference that a coordinator has reported.
    alarm: Option<String>,
    /// What the auditor waits for.
    awaited: String,
    verdict: Option<Result<Compared, String>>,
    /// In runs with [`full_disks`].
    filling: Option<full_disks::Filling>,
}

impl Shared {
    /// Takes lost nodes out of the processes' lists, and switches the delays of their requests.
    pub(super) fn leave_out(&mut self, nodes: impl Iterator<Item = usize>, has_faults: bool) {
        for node in nodes {
            (self.shards[node], self.system_leaders[node]) = (Vec::new(), None);
        }
        (self.are_pumps_late, self.has_faults) = (false, has_faults);
    }

    fn note_request(&mut self, shard: SocketAddr, request: &ChangeRequest, runtime: &dyn Runtime) {
        if let ChangeRequest::Catalog(CatalogRequest::Report { progress, .. }) = request {
            let progress: Progress = from_json(progress.as_bytes()).expect("a report is JSON");
            let differing = progress.indexes.iter().find(|(_, it)| it.differences > 0);
            if let Some((name, index)) = differing.filter(|_| !self.is_forged) {
                let count = index.differences;
                self.alarm = Some(format!("verification finds {count} differences in {name}"));
            }
        }
        if let (Some(sent), ChangeRequest::Partition(_, PartitionRequest::Apply { rows })) =
            (&mut self.sent_rows, request)
        {
            sent.extend(rows.iter().cloned());
        }
        let has_effect = !matches!(
            request,
            ChangeRequest::List { .. }
                | ChangeRequest::ListFrom { .. }
                | ChangeRequest::Follow(_)
                | ChangeRequest::ChangedTables(_)
                | ChangeRequest::Catalog(CatalogRequest::Follow(_))
        );
        if self.has_faults && has_effect && runtime.random().is_multiple_of(REPEATS.0) {
            let due_micros = runtime.now_micros() + runtime.random() % REPEATS.1;
            self.repeats.insert(due_micros, (shard, request.clone()));
        }
    }
}

impl Transport for Host<Shared> {
    fn own_shards(&self) -> Vec<SocketAddr> {
        let shared = self.shared.borrow();
        if shared.are_pumps_late { Vec::new() } else { shared.shards[self.node].clone() }
    }

    fn all_shards(&self) -> Vec<SocketAddr> {
        self.shared.borrow().shards.concat()
    }

    fn system_leader(&self) -> Option<SocketAddr> {
        self.shared.borrow().system_leaders[self.node]
    }

    fn scheduler(&self) -> Scheduler {
        // A backfill lasts long enough for faults and splits.
        Scheduler::new(SchedulerOptions { copy_bytes_per_second: 48 << 10, ..Default::default() })
    }

    fn call<'a>(
        &'a self,
        shard: SocketAddr,
        request: Request<'a>,
    ) -> LocalBoxFuture<'a, Result<Reply, CallError>> {
        Box::pin(async move {
            while self.shared.borrow().are_pumps_stalled {
                self.sleep(auditor::RETRY).await;
            }
            if let Request::Change(request) = request {
                self.shared.borrow_mut().note_request(shard, request, self);
            }
            if self.shared.borrow().has_faults && self.random().is_multiple_of(DELAYS.0) {
                let longest_millis = 1 + self.random() % DELAYS.1;
                self.sleep(Duration::from_millis(self.random() % longest_millis)).await;
            }
            if !self.shared.borrow().detects_silence {
                return self.request(shard, request).await;
            }
            match select(pin!(self.request(shard, request)), pin!(self.until_silent(shard))).await {
                Either::Left((reply, _)) => reply,
                Either::Right(_) => Err(CallError::silent(format!("{shard} is silent"))),
            }
        })
    }
}

/// The table services and the auditor of a run.
pub(super) struct Indexing {
    pub(super) shared: Rc<RefCell<Shared>>,
    random: SimRandom,
    features: Features,
    /// When the features are added, and when the last write has been chosen.
    times: (u64, u64),
    /// The pumps start then, so that partitions split with a backlog, and before their backfill.
    pumps_from: u64,
    shard_bytes: u64,
    /// The auditor forges rows of an index in the end.
    forges: bool,
    /// Of a partition's change queue.
    backlog_bytes: u64,
    has_indexes: bool,
    site: Option<regions::Site>,
}

/// Whether the node has a member of this group, and the group belongs to a derived table, or to one that runs with
/// indexes or transactions add.
pub(super) fn is_auxiliary(node: &Node, group: GroupId) -> bool {
    let groups = node.shard.iter().flat_map(|shard| shard.store().groups.list());
    groups.filter(|(_, known)| known.id == group).any(|(_, known)| {
        let table = ItemRef::validate(known.payload).ok().map(TableDescription::from_item);
        let name = table.and_then(Result::ok).map(|table| table.name);
        let is_added = |name: &str| {
            [sessions::TABLE, regions::TABLE].contains(&name)
                || full_disks::TABLES.contains(&name)
                || transactions::TABLES.contains(&name)
                || name.starts_with(super::archive::restores::PREFIX)
                || name == super::heavy::TABLE
        };
        name.is_some_and(|name| is_added(&name) || derived::kind_of(&name).is_some())
    })
}

impl Indexing {
    /// It has a random stream of its own.
    pub(super) fn draw(options: &Options) -> Indexing {
        let mut random = SimRandom::new(mixed(options.seed, 800));
        let index = |name: &str, key, key_type, projected| Index {
            name: name.to_owned(),
            schema: KeySchema::partition_only(key, key_type).into(),
            projected,
            is_local: false,
            declared_capacity: None,
        };
        // Every write moves an item's row in the first index, and replaces it in the second.
        let mut indexes = vec![
            index("by-value", "v", KeyType::N, Projected::KeysOnly),
            index("by-key", PK, KeyType::S, Projected::All),
        ];
        indexes.truncate(1 + random.below(2));
        let stream_view = Some(StreamView::NewAndOldImages);
        let features = Features { indexes, stream_view, ttl_attribute: None };
        // New tables have elections, which a run of gray failures allows only at its start.
        let latest = if options.gray || options.backlogs { 0 } else { options.nanos / 2 };
        let times = (between(&mut random, 0, latest), options.nanos + QUIET_NANOS);
        let shard_bytes = [20 << 10, 200 << 10, Limits::default().shard_bytes][random.below(3)];
        let pumps_from = times.0 + [0, 3 * SECOND, 8 * SECOND][random.below(3)];
        // A larger table's slow rebuild would outlast the run.
        let forges = options.seed.is_multiple_of(4)
            && options.nanos <= 30 * SECOND
            && !step_together(options);
        // A cut link overflows the small budget, which an index would answer by rejecting writes.
        let has_indexes = options.indexes;
        let is_small = !has_indexes && !options.full_disks && random.chance(1, 3);
        let filling = options.full_disks.then(Default::default);
        let sent_rows =
            (has_indexes && options.seed % 4 == 3 && !step_together(options)).then(Rows::new);
        Indexing {
            shared: Rc::new(RefCell::new(Shared { filling, sent_rows, ..Shared::default() })),
            random,
            features,
            times,
            pumps_from: if has_indexes { pumps_from } else { 0 },
            shard_bytes,
            forges,
            backlog_bytes: if is_small { 8 << 10 } else { Limits::default().backlog_bytes },
            has_indexes,
            site: None,
        }
    }

    /// Starts a node's indexer, whose clock shows `local`.
    pub(super) fn start_indexer(
        &self,
        node: usize,
        seed: u64,
        local: Nanos,
        now: u64,
    ) -> Box<dyn Machine> {
        let host = Rc::new(Host::new(node, Rc::clone(&self.shared), seed, local, unix_micros(now)));
        let options = PumpOptions {
            // Sweeps often meet a renewal in flight.
            ttl_pause: Duration::from_millis(50),
            index_linger: Duration::from_millis(seed % 2 * 50),
            // A backfill stores its progress after each slice.
            backfill_bytes: 1,
            backfill_scratch_bytes: 0,
        };
        let cluster: Rc<dyn Transport> = match &self.site {
            Some(site) => Rc::new(regions::Regional::new(&host, site)),
            None => host.clone(),
        };
        let pump = Pump::new(Rc::clone(&cluster), host.clone(), options);
        let limits = Limits {
            shard_bytes: self.shard_bytes,
            // So that shards of the middle size close by age, after two seconds.
            shard_micros: (10 * self.shard_bytes).max(2_000_000),
            backlog_bytes: self.backlog_bytes,
            ..Limits::default()
        };
        let options = CoordinatorOptions {
            poll_interval: Duration::from_millis(100),
            check_interval: Duration::from_millis(500),
            purge_interval: Duration::from_secs(1),
            verify_interval: Duration::from_secs(3),
            idle_verify_interval: Duration::from_secs(4),
            compare_pause: Duration::from_secs(1),
            removal_timeout: Duration::from_secs(1),
            limits,
        };
        let coordinator = Coordinator::new(cluster, host.clone(), options);
        let tasks: Vec<LocalBoxFuture<'static, ()>> = vec![
            Box::pin(async move { pump.run().await }),
            Box::pin(async move { coordinator.run().await }),
        ];
        Box::new(Process::new(host, tasks))
    }

    /// Starts the auditor, which is never killed.
    pub(super) fn start_auditor(&self, seed: u64, local: Nanos, now: u64) -> Box<dyn Machine> {
        let host = Rc::new(Host::new(0, Rc::clone(&self.shared), seed, local, unix_micros(now)));
        let auditor = || Auditor(Rc::clone(&host));
        let [from, end, quiet] =
            [self.times.0, self.times.1 - QUIET_NANOS, self.times.1].map(unix_micros);
        let mut tasks: Vec<LocalBoxFuture<'static, ()>> =
            vec![Box::pin(auditor().repeat_requests())];
        if self.has_indexes {
            tasks.insert(
                0,
                Box::pin(auditor().run(self.features.clone(), (from, quiet), self.forges)),
            );
            tasks.push(Box::pin(sessions::run(auditor(), from, end)));
        }
        if self.shared.borrow().sent_rows.is_some() {
            tasks.push(Box::pin(retention::shorten(auditor(), end)));
        }
        if self.shared.borrow().filling.is_some() {
            tasks.push(Box::pin(full_disks::run(auditor())));
        }
        tasks.extend(self.site.iter().flat_map(|site| regions::tasks(&host, site)));
        Box::new(Process::new(host, tasks))
    }

    /// A member has applied this entry. True if it is a new write of the global table.
    pub(super) fn applied(&self, entry: &ChosenEntry) -> bool {
        self.shared.borrow_mut().writes.applied(entry);
        self.site.as_ref().is_some_and(|site| site.applied(entry))
    }

    /// Why the run is not over yet.
    pub(super) fn what_is_left(&self) -> Option<String> {
        let shared = self.shared.borrow();
        let is_auditing =
            (self.has_indexes || shared.filling.is_some()) && shared.verdict.is_none();
        let audit = is_auditing.then(|| format!("the auditor waits for {}", shared.awaited));
        audit.or_else(|| self.site.as_ref()?.what_is_left())
    }
}

impl World {
    /// Tells the indexers where the nodes are, and which of them leads the system group.
    pub(super) fn inform_indexers(&mut self) {
        let Some(indexing) = &self.indexing else { return };
        let leader = |node| {
            let mut shards = self.beside(node).map(|number| &self.nodes[number]);
            shards.find(|shard| leads_system(shard)).map(Node::native)
        };
        let mut shared = indexing.shared.borrow_mut();
        shared.shards = self.shards_by_node();
        indexing.site.iter().for_each(|site| site.set_shards(shared.shards.concat()));
        shared.system_leaders = (0..self.options.nodes).map(leader).collect();
        shared.table = self.work.table.as_ref().map(TableDescription::record);
        shared.has_faults = self.now < self.healed_at;
        shared.are_pumps_late = self.now < indexing.pumps_from;
        let half = self.options.nanos / 2;
        shared.are_pumps_stalled = self.options.backlogs
            && (half.saturating_sub(3 * SECOND)..half + SECOND).contains(&self.now);
        shared.is_forged = self.agreement.expects_differences();
        shared.keeps_tombstones = step_together(&self.options);
    }

    /// Five times a second.
    pub(super) fn look_at_indexes(&mut self) {
        self.inform_indexers();
        self.fill_disks();
        let indexing = self.indexing.as_mut().expect("it indexes");
        let mut random = SimRandom::new(indexing.random.bits());
        let verdict = indexing.shared.borrow().verdict.clone();
        self.stats.strong_index_reads = indexing.shared.borrow().strong_reads;
        let (has_faults, is_over) = (self.now < self.healed_at, indexing.what_is_left().is_none());
        match indexing.site.as_ref().map(regions::Site::result) {
            Some(Ok(replicated)) => self.stats.regions = replicated,
            Some(Err(message)) => return self.fail(FailureKind::Regions, message),
            None => {}
        }
        for indexer in self.indexers() {
            // Indexers never stop writing, and the replicas are to be compared at rest.
            self.disturb_role(indexer, is_over, &mut random);
        }
        if has_faults && !self.options.gray && random.chance(1, 20) {
            self.split_auxiliary(&mut random);
        }
        match verdict {
            Some(Ok(compared)) => {
                self.stats.index_rows = compared.index_rows;
                self.stats.stream_records = compared.stream_records;
                self.stats.stream_shards = compared.stream_shards;
                self.stats.trimmed_records = compared.trimmed_records;
                self.stats.expired_items = compared.expired_items;
                self.stats.forged_rows = compared.forged_rows;
            }
            Some(Err(message)) => self.fail(FailureKind::Index, message),
            None => {}
        }
    }

    /// Splits a partition of an [auxiliary](is_auxiliary) table, if a random shard leads one that has a random key.
    pub(super) fn split_auxiliary(&mut self, random: &mut SimRandom) {
        let number = random.below(self.nodes.len());
        let node = &mut self.nodes[number];
        let mut groups = node.members();
        groups.retain(|(group, _)| is_auxiliary(node, *group));
        let local = node.shell.clock.local(self.now);
        let Some(shard) = node.shard.as_mut().filter(|_| node.shell.paused_until <= self.now)
        else {
            return;
        };
        let cut = Separator::before_hash(random.bits().max(1));
        let split =
            groups.iter().find(|(group, _)| shard.split(*group, cut.clone(), local).is_ok());
        if let Some((group, _)) = split {
            self.trace.say(self.now, || format!("node {number} splits the group {group}"));
            self.turn_soon(number);
        }
    }
}
