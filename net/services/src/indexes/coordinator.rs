//! The coordinator: brings partitions in line with their tables' features, and reports how far they are.
//!
//! It follows the journals of the catalog and of all shards, which name the tables that have changed. A round lists the
//! partitions of those tables, and of those with unfinished work, and then for each table:
//!
//! 1. asks for a rebuild if a partition has lost its configuration to `forebay recover` (**Rule (recovered runs)**);
//! 2. configures the derived tables, with floors from the watermark (**Rule (index floor)**), and then the base table;
//! 3. reports what holds for partitions that cover all keys (**Rule (complete backfill)**).

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{Runtime, timeout};
use forebay_core::changes::{BaseConfig, Config, Consumer, IndexTarget, Limits, QueueStatus};
use forebay_core::global::{PeerState, ReplicaChange};
use forebay_core::key::hash_hint;
use forebay_core::message::{CatalogRequest, ChangeRequest, JournalCursor, PartitionRequest};
use forebay_core::table::{IndexState, Progress, to_json};
use futures_util::future::{join_all, join5};

use super::{floors, verifications};
use crate::global_tables::Overseer;
use crate::runtime::catalog::{Catalog, Table};
use crate::runtime::client::{Client, Result};
use crate::runtime::cluster::{Partition, Transport, cover_all};
use crate::runtime::led::Inbox;

/// Tables in one round.
const TABLES_MAX: usize = 128;
/// The first looks at a change follow each other so quickly, because CreateTable's response waits for them.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(1);

/// The pace and limits of a [`Coordinator`].
#[derive(Clone, Copy, Debug)]
pub struct CoordinatorOptions {
    /// How often it looks at a table whose features have been changing for about half a second.
    pub poll_interval: Duration,
    /// How often it looks at a table that is written to.
    pub check_interval: Duration,
    /// How often the floor of an index rises at least while its table changes. Tombstones make it rise sooner.
    pub purge_interval: Duration,
    /// How often a small table's index is verified. The first time is so long after its backfill.
    pub verify_interval: Duration,
    /// The pause between two verifications of a global table against a peer.
    pub compare_pause: Duration,
    /// How long a forced removal waits for an unreachable region.
    pub removal_timeout: Duration,
    /// How often the indexes and replicas of a table without writes are verified.
    pub idle_verify_interval: Duration,
    /// Of each partition's queue.
    pub limits: Limits,
}

impl Default for CoordinatorOptions {
    fn default() -> CoordinatorOptions {
        CoordinatorOptions {
            poll_interval: Duration::from_millis(50),
            check_interval: Duration::from_secs(2),
            purge_interval: Duration::from_secs(300),
            verify_interval: Duration::from_secs(6 * 3_600),
            compare_pause: Duration::from_secs(60),
            removal_timeout: Duration::from_secs(20),
            idle_verify_interval: Duration::from_secs(7 * 86_400),
            limits: Limits::default(),
        }
    }
}

/// A coordinator's view of the indexes. It is empty while its node does not lead the system group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CoordinatorStats {
    /// By table id and name.
    pub indexes: Vec<IndexStats>,
    /// For each peer of each global table: the table's name, the region, and what is known of it.
    pub peers: Vec<(String, String, PeerState)>,
}

/// One index in [`CoordinatorStats`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IndexStats {
    /// Its table's name.
    pub table: String,
    /// Its name.
    pub name: String,
    /// As the system group has it.
    pub state: IndexState,
}

/// The service that configures partitions, on the system leader's node.
pub struct Coordinator {
    client: Client,
    options: CoordinatorOptions,
    catalog: RefCell<Rc<Catalog>>,
    /// The stream tables that have no orphaned shards. Only a recovery leaves any.
    without_orphans: RefCell<BTreeSet<u64>>,
    /// The base tables that need a look now.
    changed: Inbox,
    /// The same for the overseer.
    to_oversee: Inbox,
    /// None after the catalog has changed.
    stats: RefCell<Option<CoordinatorStats>>,
}

impl Coordinator {
    /// It does nothing until [`Coordinator::run`] is polled.
    pub fn new(
        cluster: Rc<dyn Transport>,
        runtime: Rc<dyn Runtime>,
        options: CoordinatorOptions,
    ) -> Coordinator {
        let (catalog, without_orphans, changed, stats) = Default::default();
        Coordinator {
            client: Client::new(cluster, runtime),
            options,
            catalog,
            without_orphans,
            changed,
            to_oversee: Inbox::default(),
            stats,
        }
    }

    /// Never returns. It works while its node leads the system group. The future may be dropped at any time.
    pub async fn run(&self) {
        let overseer = Overseer::new(&self.client, &self.catalog, self.options);
        let verifications = verifications::run(&self.client, &self.catalog, self.options);
        join5(
            self.follow_catalog(),
            self.follow_shards(),
            self.run_rounds(),
            verifications,
            overseer.run(&self.to_oversee),
        )
        .await;
    }

    /// The statistics now.
    #[must_use]
    pub fn stats(&self) -> CoordinatorStats {
        self.stats.borrow_mut().get_or_insert_with(|| self.gather_stats()).clone()
    }

    fn gather_stats(&self) -> CoordinatorStats {
        let of_table = |Table { record, settings }: &Table| -> Vec<_> {
            let indexes = settings.feature_state.indexes.clone().into_iter();
            indexes
                .map(|(name, state)| IndexStats { table: record.name.clone(), name, state })
                .collect()
        };
        let (catalog, mut peers) = (self.catalog.borrow(), Vec::new());
        for Table { record, settings } in catalog.global() {
            let Some(replicas) = &settings.feature_state.replicas else { continue };
            peers.extend(replicas.regions.peers().map(|(region, _)| {
                let state = replicas.peers.get(region).cloned().unwrap_or_default();
                (record.name.clone(), region.to_owned(), state)
            }));
        }
        CoordinatorStats { indexes: catalog.bases().flat_map(of_table).collect(), peers }
    }

    fn note_change(&self, base: u64) {
        self.changed.push(base);
        self.to_oversee.push(base);
    }

    async fn follow_catalog(&self) {
        let mut cursor = JournalCursor::default();
        loop {
            match self.client.cluster.system_leader() {
                Some(leader) => {
                    if let Ok(next) = self.read_catalog(leader, cursor).await {
                        cursor = next;
                        continue;
                    }
                }
                None => {
                    cursor = JournalCursor::default();
                    self.catalog.take();
                    self.stats.take();
                }
            }
            self.client.runtime.sleep(self.options.poll_interval).await;
        }
    }

    /// Waits a moment for changes after `known`, and applies them all at once.
    async fn read_catalog(
        &self,
        leader: SocketAddr,
        known: JournalCursor,
    ) -> Result<JournalCursor> {
        let (mut cursor, mut changes, mut has_more) = (known, BTreeMap::new(), true);
        while has_more {
            let request = ChangeRequest::Catalog(CatalogRequest::Follow(cursor));
            let (page, reply) = self.client.read_journal(leader, request).await?;
            if page.cursor.journal != cursor.journal {
                changes.clear();
            }
            let tables = reply.definitions.iter().filter_map(|it| Table::parse(it));
            changes.extend(tables.map(|it| (it.record.id.0, Some(it))));
            changes.extend(page.removed.iter().map(|id| (*id, None)));
            (cursor, has_more) = (page.cursor, page.has_more);
        }
        if cursor.journal != known.journal {
            self.catalog.take();
        }
        if cursor != known {
            let mut shared = self.catalog.borrow_mut();
            let catalog = Rc::make_mut(&mut *shared);
            for (id, table) in changes {
                catalog.set(id, table);
                match catalog.base_of(id) {
                    Some(base) => self.note_change(base),
                    None => _ = self.without_orphans.borrow_mut().remove(&id),
                }
            }
            self.stats.take();
        }
        Ok(cursor)
    }

    async fn follow_shards(&self) {
        let mut cursors = BTreeMap::<SocketAddr, JournalCursor>::new();
        loop {
            self.client.runtime.sleep(self.options.check_interval).await;
            self.client.retain_routes(|_| false);
            if self.client.cluster.system_leader().is_none() {
                continue;
            }
            let shards = self.client.cluster.all_shards();
            let reads = shards
                .iter()
                .map(|it| self.read_shard(*it, cursors.get(it).copied().unwrap_or_default()));
            let read = join_all(reads).await;
            if read.contains(&None) {
                self.catalog.borrow().bases().for_each(|it| self.note_change(it.record.id.0));
            }
            cursors =
                shards.into_iter().zip(read).filter_map(|(shard, it)| Some((shard, it?))).collect();
        }
    }

    /// Notes the tables that have changed on a shard. None if the shard rejects the request.
    async fn read_shard(
        &self,
        shard: SocketAddr,
        mut cursor: JournalCursor,
    ) -> Option<JournalCursor> {
        loop {
            let page =
                match self.client.read_journal(shard, ChangeRequest::ChangedTables(cursor)).await {
                    Ok((page, _)) => page,
                    Err(error) => return (!error.is_lasting()).then_some(cursor),
                };
            for base in page.changed.iter().filter_map(|id| self.catalog.borrow().base_of(*id)) {
                self.note_change(base);
            }
            cursor = page.cursor;
            if !page.has_more {
                return Some(cursor);
            }
        }
    }

    async fn run_rounds(&self) {
        let runtime = &*self.client.runtime;
        // By table: when its next look is due.
        let mut looks = BTreeMap::<u64, Duration>::new();
        loop {
            let (mut due, now) = (self.changed.take(), runtime.elapsed());
            due.extend(looks.iter().filter(|(_, at)| **at <= now).map(|(id, _)| *id));
            looks.retain(|id, _| !due.contains(id));
            for ids in Vec::from_iter(due).chunks(TABLES_MAX) {
                let pauses = self.round(ids).await;
                looks.extend(pauses.into_iter().map(|(id, pause)| (id, runtime.elapsed() + pause)));
            }
            match looks.values().min() {
                Some(at) => {
                    _ = timeout(
                        runtime,
                        at.saturating_sub(runtime.elapsed()),
                        self.changed.changed(),
                    )
                    .await
                }
                None => self.changed.changed().await,
            }
        }
    }

    /// Returns the tables that need another look even if they do not change, and how soon.
    async fn round(&self, ids: &[u64]) -> Vec<(u64, Duration)> {
        self.report_full_streams(ids).await;
        let with_config = |id: &u64| {
            let catalog = self.catalog.borrow();
            let table = catalog.get(*id).filter(|it| !it.is_kept_stream())?;
            Some((Rc::clone(table), catalog.config(table, self.options.limits)?))
        };
        let due = Vec::from_iter(ids.iter().filter_map(with_config));
        let Some(leader) = self.client.cluster.system_leader() else {
            return due
                .iter()
                .map(|(it, _)| (it.record.id.0, self.options.check_interval))
                .collect();
        };
        let ids =
            due.iter().flat_map(|(table, config)| derived_ids(config).chain([table.record.id.0]));
        let mut ids: Vec<u64> = ids.collect();
        ids.sort_unstable();
        let is_complete = |found: &[Partition]| {
            let by_table = by_table(found);
            ids.iter().all(|id| by_table.get(id).is_some_and(|it| cover_all(it.iter().copied())))
        };
        let found = self.client.survey(&ids, is_complete).await;
        let by_table = by_table(&found);
        let looks =
            due.iter().map(|(table, config)| self.look_at(leader, table, config, &by_table));
        let next = due.iter().zip(join_all(looks).await).filter_map(|((table, _), result)| {
            let CoordinatorOptions { poll_interval, check_interval, .. } = self.options;
            // A change that has lasted long, like a backfill, is not about to end.
            let age_micros =
                self.client.runtime.now_micros().abs_diff(table.settings.feature_state.revision);
            let pause = match table.is_changing() {
                true => Duration::from_micros(age_micros / 16).min(check_interval / 2).max(
                    poll_interval.min(Duration::from_micros(age_micros / 8).max(POLL_INTERVAL_MIN)),
                ),
                false => result.unwrap_or(Some(check_interval))?,
            };
            Some((table.record.id.0, pause))
        });
        next.collect()
    }

    /// **Rule (free space).** Reports the streams of deleted tables that are on full disks. Their shards keep naming
    /// them as changed, so a failure is made up for.
    async fn report_full_streams(&self, ids: &[u64]) {
        let is_kept =
            |id: &u64| self.catalog.borrow().get(*id).is_some_and(|it| it.is_kept_stream());
        let kept = Vec::from_iter(ids.iter().copied().filter(is_kept));
        let leader = self.client.cluster.system_leader().filter(|_| !kept.is_empty());
        let Some(leader) = leader else { return };
        let is_complete = |found: &[Partition]| {
            let by_table = by_table(found);
            kept.iter().all(|id| by_table.get(id).is_some_and(|it| cover_all(it.iter().copied())))
        };
        let found = self.client.survey(&kept, is_complete).await;
        let full = found.iter().filter(|it| it.status.as_ref().is_some_and(|it| it.is_disk_full));
        for table in BTreeSet::from_iter(full.map(|it| it.table)) {
            let progress = to_json(&Progress { is_stream_full: true, ..Progress::default() });
            let request = ChangeRequest::Catalog(CatalogRequest::Report { table, progress });
            let _ = self.client.call(leader, request).await;
        }
    }

    /// Returns when the table needs another look, if any work is left.
    async fn look_at(
        &self,
        leader: SocketAddr,
        table: &Table,
        config: &BaseConfig,
        by_table: &ByTable<'_>,
    ) -> Result<Option<Duration>> {
        let soon = Some(self.options.check_interval / 2);
        let (id, state) = (table.record.id.0, &table.settings.feature_state);
        let of = |table: u64| by_table.get(&table).map_or(&[][..], Vec::as_slice);
        let has_blank = |table: u64| of(table).iter().any(|it| it.status.is_none() && !it.is_heir);
        if let Some(streams) = config.stream_table.filter(|_| has_blank(id)) {
            self.without_orphans.borrow_mut().remove(&streams);
        }
        let is_suspect = |it: &&IndexTarget| {
            it.backfill <= state.applied && (has_blank(id) || has_blank(it.table))
        };
        if let Some(IndexTarget { index, .. }) = config.indexes.iter().find(is_suspect) {
            tracing::warn!(
                "a partition was recovered: rebuilding the index {} of {}",
                index.name,
                table.record.name
            );
            let request = CatalogRequest::Rebuild { table: id, index: Some(index.name.clone()) };
            return self.client.call(leader, ChangeRequest::Catalog(request)).await.map(|_| soon);
        }

        // Copies that were requested for another reason leave out the values below the floor.
        let replicas = state.replicas.as_ref().filter(|it| it.safeguards.is_some());
        let seems_intact = state.applied > 0
            && replicas.is_some_and(|it| {
                it.regions.floor_micros > 0 || it.resync().is_none_or(|it| it.is_copying)
            });
        if let Some(regions) = &config.regions
            && regions.has_peers()
            && (regions.copy <= state.applied || seems_intact)
            && has_blank(id)
        {
            tracing::warn!(
                "a partition was recovered: copying {} between its regions",
                table.record.name
            );
            let change =
                to_json(&ReplicaChange::Resync { after: regions.copy, has_lost_values: true });
            let request = CatalogRequest::ChangeReplicas { table: id, change };
            return self.client.call(leader, ChangeRequest::Catalog(request)).await.map(|_| soon);
        }

        let (mut offers, mut ticks, mut pauses) = (Vec::new(), BTreeSet::new(), Vec::new());
        for target in &config.indexes {
            let oldest = state.indexes[&target.index.name].progress.backfilled;
            let time = (self.client.runtime.now_micros(), self.options.purge_interval);
            let plan = floors::plan(Consumer::of_index(target), of(id), of(target.table), time);
            offers.push((target.table, Config::Index { floor: plan.floor.max(oldest), oldest }));
            ticks.extend(plan.ticks);
            pauses.extend(plan.pause.map(|it| it.max(self.options.check_interval / 2)));
        }
        offers.extend(config.stream_table.map(|it| (it, Config::of_stream(&table.settings))));
        offers.push((id, Config::Base(Box::new(config.clone()))));
        let offers =
            offers.iter().flat_map(|(table, offer)| of(*table).iter().map(move |it| (*it, offer)));
        let is_news = |(partition, offer): &(&Partition, &Config)| {
            partition.status.as_ref().is_none_or(|status| status.config.updated(offer).is_some())
        };
        let configure = offers
            .filter(is_news)
            .map(|(it, offer)| (it, PartitionRequest::Configure(to_json(offer))));
        let idle = of(id).iter().filter(|it| ticks.contains(&it.group));
        let requests = configure.chain(idle.map(|it| (*it, PartitionRequest::Tick)));
        let sent =
            join_all(requests.map(|(partition, request)| self.client.ask(partition, request)))
                .await;
        let is_known =
            derived_ids(config).chain([id]).all(|table| cover_all(of(table).iter().copied()));
        pauses.extend(soon.filter(|_| !is_known || !sent.is_empty()));

        let progress = self.progress(table, config, by_table);
        let mut reported = state.clone();
        reported.report(&progress);
        if reported != *state {
            let request = CatalogRequest::Report { table: id, progress: to_json(&progress) };
            self.client.call(leader, ChangeRequest::Catalog(request)).await?;
        }
        if let Some(streams) =
            config.stream_table.filter(|it| !self.without_orphans.borrow().contains(it))
            && cover_all(of(streams).iter().copied().filter(|it| it.status.is_some()))
        {
            of(streams).iter().for_each(|it| _ = self.client.learn((*it).clone()));
            crate::streams::orphans::close(&self.client, table, streams, of(id)).await?;
            self.without_orphans.borrow_mut().insert(streams);
        }
        Ok(pauses.into_iter().min())
    }

    fn progress(&self, table: &Table, config: &BaseConfig, by_table: &ByTable<'_>) -> Progress {
        let (id, state) = (table.record.id.0, &table.settings.feature_state);
        let of = |table: u64| by_table.get(&table).into_iter().flatten().copied();
        let holds = |table: u64, holds: &dyn Fn(&QueueStatus) -> bool| {
            cover_all(of(table).filter(|it| it.status.as_ref().is_some_and(holds)))
        };
        let is_current = |it: &QueueStatus| {
            it.is_settled && it.config.base().is_some_and(|it| it.revision >= config.revision)
        };
        let is_applied = holds(id, &is_current)
            && derived_ids(config).all(|table| holds(table, &|it| it.is_settled));
        let applied = if is_applied { config.revision } else { state.applied };
        let mut indexes = BTreeMap::new();
        for &IndexTarget { ref index, backfill, .. } in &config.indexes {
            let mut progress = state.indexes[&index.name].progress.clone();
            if progress.backfilled < backfill {
                let done: f64 = of(id).map(|partition| backfilled_share(partition, backfill)).sum();
                progress.percent = progress.percent.max((done * 100.0).min(99.0) as u8);
                if applied >= backfill && holds(id, &|it| it.state.backfilled >= backfill) {
                    (progress.backfilled, progress.percent) = (backfill, 100);
                }
            }
            indexes.insert(index.name.clone(), progress);
        }
        let mut streams = config.stream_table.into_iter().flat_map(of);
        let is_stream_full = streams.any(|it| it.status.as_ref().is_some_and(|it| it.is_disk_full));
        Progress { revision: config.revision, applied, indexes, is_stream_full }
    }
}

type ByTable<'a> = BTreeMap<u64, Vec<&'a Partition>>;

fn by_table(partitions: &[Partition]) -> ByTable<'_> {
    let mut by_table = ByTable::new();
    partitions.iter().for_each(|it| by_table.entry(it.table).or_default().push(it));
    by_table
}

pub(super) fn derived_ids(config: &BaseConfig) -> impl Iterator<Item = u64> {
    config.indexes.iter().map(|target| target.table).chain(config.stream_table)
}

/// The share of all hashes that a partition has backfilled.
fn backfilled_share(partition: &Partition, revision: u64) -> f64 {
    let Some(QueueStatus { state, .. }) = &partition.status else { return 0.0 };
    let reached = match &state.backfill {
        _ if state.backfilled >= revision => partition.end.as_deref().map_or(u64::MAX, hash_hint),
        Some(backfill) if backfill.revision >= revision => hash_hint(&backfill.after),
        _ => 0,
    };
    reached.saturating_sub(hash_hint(&partition.first)) as f64 / u64::MAX as f64
}
