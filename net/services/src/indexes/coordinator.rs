//! The coordinator: brings partitions in line with their tables' features, and reports how far they are.
//!
//! Each round reads the catalog, lists the partitions of the tables that need a look, and then for each table:
//!
//! 1. asks for a rebuild if a partition has lost its configuration to `forebay recover` (**Rule F14**);
//! 2. configures the derived tables, with floors from the watermark (**Rule F9**), and then the base table;
//! 3. reports what holds for partitions that cover all keys (**Rule F8**).

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{Runtime, Throttle};
use forebay_core::changes::{BaseConfig, Config, IndexTarget, Limits, QueueStatus};
use forebay_core::derived::stream::STORED_MICROS;
use forebay_core::global::{PeerState, ReplicaChange};
use forebay_core::item::ItemRef;
use forebay_core::key::hash_hint;
use forebay_core::message::{CatalogRequest, ChangeRequest, PartitionRequest};
use forebay_core::table::{IndexState, Progress, TableRecord, TableSettings, to_json};
use futures_util::future::{join_all, join3};

use super::verify::Verifier;
use crate::global_tables::Overseer;
use crate::runtime::ClusterError;
use crate::runtime::catalog::{Catalog, Table};
use crate::runtime::client::{Client, Result};
use crate::runtime::cluster::{Partition, Transport, cover_all};

/// The pace and limits of a [`Coordinator`].
#[derive(Clone, Copy, Debug)]
pub struct CoordinatorOptions {
    /// How often it reads the catalog, and looks at tables whose features are changing.
    pub poll_interval: Duration,
    /// How often it looks at all other tables.
    pub check_interval: Duration,
    /// How often the floor of an index rises while its table changes.
    pub purge_interval: Duration,
    /// How often an index is verified. The first time is so long after its backfill.
    pub verify_interval: Duration,
    /// The pause between two verifications of a global table against a peer.
    pub compare_pause: Duration,
    /// How long a forced removal waits for an unreachable region.
    pub removal_timeout: Duration,
    /// The rate at which verification reads.
    pub verify_bytes_per_second: u64,
    /// How long streams keep their records.
    pub retention: Duration,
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
            verify_bytes_per_second: 4 << 20,
            retention: Duration::from_micros(STORED_MICROS),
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

/// The last verification of an index by this coordinator.
#[derive(Clone, Copy)]
struct Verified {
    /// It covers the writes up to this time.
    began_micros: u64,
    /// The time of the result before it, which a wrong clock may have put into the future.
    replaced_micros: u64,
    ended_at: Duration,
    differences: u64,
}

/// See the module's docs.
pub struct Coordinator {
    client: Client,
    options: CoordinatorOptions,
    catalog: RefCell<Rc<Catalog>>,
    /// By an index's table and backfill.
    verified: RefCell<BTreeMap<(u64, u64), Verified>>,
    /// The stream tables that have no orphaned shards. Only a recovery leaves any, and it restarts the process.
    without_orphans: RefCell<BTreeSet<u64>>,
}

impl Coordinator {
    /// It does nothing until [`Coordinator::run`] is polled.
    pub fn new(
        cluster: Rc<dyn Transport>,
        runtime: Rc<dyn Runtime>,
        options: CoordinatorOptions,
    ) -> Coordinator {
        let (catalog, verified, without_orphans) = Default::default();
        Coordinator {
            client: Client::new(cluster, runtime),
            options,
            catalog,
            verified,
            without_orphans,
        }
    }

    /// Never returns. It works while its node leads the system group. The future may be dropped at any time.
    pub async fn run(&self) {
        let overseer = Overseer::new(&self.client, &self.catalog, self.options);
        join3(self.run_rounds(), self.run_verifications(), overseer.run()).await;
    }

    /// The statistics now.
    #[must_use]
    pub fn stats(&self) -> CoordinatorStats {
        let of_table = |Table { record, settings }: &Table| -> Vec<_> {
            let indexes = settings.feature_state.indexes.clone().into_iter();
            indexes
                .map(|(name, state)| IndexStats { table: record.name.clone(), name, state })
                .collect()
        };
        let (catalog, mut peers) = (self.catalog.borrow(), Vec::new());
        for Table { record, settings } in catalog.bases() {
            let Some(replicas) = &settings.feature_state.replicas else { continue };
            peers.extend(replicas.regions.peers().map(|(region, _)| {
                let state = replicas.peers.get(region).cloned().unwrap_or_default();
                (record.name.clone(), region.to_owned(), state)
            }));
        }
        CoordinatorStats { indexes: catalog.bases().flat_map(of_table).collect(), peers }
    }

    async fn run_rounds(&self) {
        let (runtime, mut check_at) = (&*self.client.runtime, Duration::ZERO);
        loop {
            match self.client.cluster.system_leader() {
                // The next round repeats what fails.
                Some(leader) if self.read_catalog(leader).await.is_ok() => {
                    let is_check = runtime.elapsed() >= check_at;
                    self.round(leader, is_check).await;
                    if is_check {
                        check_at = runtime.elapsed() + self.options.check_interval;
                    }
                }
                Some(_) => {}
                None => _ = self.catalog.take(),
            }
            runtime.sleep(self.options.poll_interval).await;
        }
    }

    async fn read_catalog(&self, leader: SocketAddr) -> Result<()> {
        let (known, mut catalog, mut after) =
            (self.catalog.borrow().generation, Catalog::default(), Some(0));
        while let Some(from) = after {
            let request =
                CatalogRequest::Read { known: if from == 0 { known } else { 0 }, after: from };
            let reply = self.client.call(leader, ChangeRequest::Catalog(request)).await?;
            if from == 0 {
                catalog.generation = reply.generation;
            }
            if catalog.generation == known {
                return Ok(());
            }
            let table = |bytes: &Vec<u8>| {
                let item = ItemRef::validate(bytes).ok()?;
                let (record, settings) =
                    (TableRecord::from_item(item).ok()?, TableSettings::from_item(item).ok()?);
                Some((record.name.clone(), Table { record, settings }))
            };
            catalog.tables.extend(reply.definitions.iter().filter_map(table));
            after = reply.last_table;
        }
        self.catalog.replace(Rc::new(catalog));
        Ok(())
    }

    async fn round(&self, leader: SocketAddr, is_check: bool) {
        let catalog = Rc::clone(&self.catalog.borrow());
        let due = catalog.bases().filter(|table| is_check || table.is_changing());
        let due: Vec<_> = due
            .filter_map(|table| Some((table, catalog.config(table, self.options.limits)?)))
            .collect();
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
        join_all(due.iter().map(|(table, config)| self.look_at(leader, table, config, &by_table)))
            .await;
    }

    async fn look_at(
        &self,
        leader: SocketAddr,
        table: &Table,
        config: &BaseConfig,
        by_table: &ByTable<'_>,
    ) -> Result<()> {
        let (id, state) = (table.record.id.0, &table.settings.feature_state);
        let of = |table: u64| by_table.get(&table).map_or(&[][..], Vec::as_slice);
        let has_blank = |table: u64| of(table).iter().any(|it| it.status.is_none() && !it.is_heir);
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
            return self.client.call(leader, ChangeRequest::Catalog(request)).await.map(drop);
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
            return self.client.call(leader, ChangeRequest::Catalog(request)).await.map(drop);
        }

        let (watermark, changed_micros) = watermark(of(id));
        let purge_micros = self.options.purge_interval.as_micros() as u64;
        let (mut offers, mut tick_before) = (Vec::new(), 0);
        for target in &config.indexes {
            let floors =
                of(target.table).iter().map(|it| match it.status.as_ref().map(|it| &it.config) {
                    Some(Config::Index { floor, .. }) => *floor,
                    _ => 0,
                });
            let (mut floor, oldest) =
                (floors.max().unwrap_or(0), state.indexes[&target.index.name].progress.backfilled);
            if floor <= changed_micros && floor + purge_micros <= self.client.runtime.now_micros() {
                tick_before = tick_before.max(floor + purge_micros);
            }
            if floor <= changed_micros && floor + purge_micros <= watermark {
                floor = watermark;
            }
            offers.push((target.table, Config::Index { floor: floor.max(oldest), oldest }));
        }
        let retention_micros = self.options.retention.as_micros() as u64;
        offers
            .extend(config.stream_table.map(|table| (table, Config::Stream { retention_micros })));
        offers.push((id, Config::Base(Box::new(config.clone()))));
        let offers =
            offers.iter().flat_map(|(table, offer)| of(*table).iter().map(move |it| (*it, offer)));
        let is_news = |(partition, offer): &(&Partition, &Config)| {
            partition.status.as_ref().is_none_or(|status| status.config.updated(offer).is_some())
        };
        let configure = offers
            .filter(is_news)
            .map(|(it, offer)| (it, PartitionRequest::Configure(to_json(offer))));
        let is_idle = |it: &QueueStatus| it.backlog_bytes == 0 && it.state.backfill.is_none();
        let idle = of(id).iter().filter(|it| {
            it.status
                .as_ref()
                .is_some_and(|it| is_idle(it) && it.delivered.time_micros < tick_before)
        });
        let requests = configure.chain(idle.map(|it| (*it, PartitionRequest::Tick)));
        join_all(requests.map(|(partition, request)| self.client.ask(partition, request))).await;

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
            super::orphans::close(&self.client, table, streams, of(id)).await?;
            self.without_orphans.borrow_mut().insert(streams);
        }
        Ok(())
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
        for &IndexTarget { ref index, table, backfill } in &config.indexes {
            let mut progress = state.indexes[&index.name].progress.clone();
            if progress.backfilled < backfill {
                let done: f64 = of(id).map(|partition| backfilled_share(partition, backfill)).sum();
                progress.percent = progress.percent.max((done * 100.0).min(99.0) as u8);
                if applied >= backfill && holds(id, &|it| it.state.backfilled >= backfill) {
                    (progress.backfilled, progress.percent) = (backfill, 100);
                }
            }
            if let Some(own) = self.verified.borrow().get(&(table, backfill))
                && (own.began_micros > progress.verified_micros
                    || own.replaced_micros == progress.verified_micros)
            {
                (progress.verified_micros, progress.differences) =
                    (own.began_micros, own.differences);
            }
            indexes.insert(index.name.clone(), progress);
        }
        let mut streams = config.stream_table.into_iter().flat_map(of);
        let is_stream_full = streams.any(|it| it.status.as_ref().is_some_and(|it| it.is_disk_full));
        Progress { revision: config.revision, applied, indexes, is_stream_full }
    }

    async fn run_verifications(&self) {
        let (runtime, throttle) =
            (&*self.client.runtime, Throttle::new(self.options.verify_bytes_per_second));
        loop {
            runtime.sleep(self.options.check_interval).await;
            let catalog = Rc::clone(&self.catalog.borrow());
            let configs = catalog
                .bases()
                .filter_map(|table| Some((table, catalog.config(table, self.options.limits)?)));
            let configs: Vec<_> = configs.collect();
            let current = |key: &(u64, u64)| {
                configs
                    .iter()
                    .flat_map(|(_, it)| &it.indexes)
                    .any(|it| (it.table, it.backfill) == *key)
            };
            self.verified.borrow_mut().retain(|key, _| current(key));
            for (table, config) in &configs {
                for target in &config.indexes {
                    // One that fails is due again at once.
                    let _ = self.verify(table, config, target, &throttle).await;
                }
            }
            self.client.retain_routes(|_| false);
        }
    }

    /// Verifies an index, if that is due.
    async fn verify(
        &self,
        table: &Table,
        config: &BaseConfig,
        target: &IndexTarget,
        throttle: &Throttle,
    ) -> Result<()> {
        let (runtime, key) = (&*self.client.runtime, (target.table, target.backfill));
        let progress = &table.settings.feature_state.indexes[&target.index.name].progress;
        let (interval, replaced_micros) = (self.options.verify_interval, progress.verified_micros);
        let ended_at = self.verified.borrow().get(&key).map(|own| own.ended_at);
        let is_due = |now_micros: u64| {
            Duration::from_micros(now_micros.abs_diff(replaced_micros.max(target.backfill)))
                >= interval
                && ended_at.is_none_or(|at| runtime.elapsed() >= at + interval)
        };
        if progress.backfilled < target.backfill || !is_due(runtime.now_micros()) {
            return Ok(());
        }
        // The shards' time counts, because this node's clock may be wrong.
        let leader = self.client.cluster.system_leader().ok_or(ClusterError::Stale)?;
        let began_micros =
            self.client.call(leader, ChangeRequest::List { tables: vec![0] }).await?.now_micros;
        if !is_due(began_micros) {
            return Ok(());
        }
        let verifier =
            Verifier { client: &self.client, throttle, table: table.record.id.0, config, target };
        let differences = verifier.count_differences().await?;
        self.client.cluster.system_leader().ok_or(ClusterError::Stale)?;
        if differences > 0 {
            let (table, index) = (&table.record.name, &target.index.name);
            tracing::error!(
                "the index {index} differs from its table {table} in {differences} row(s); run `forebay admin rebuild-index {table} --index {index}`"
            );
        }
        self.verified.borrow_mut().insert(
            key,
            Verified { began_micros, replaced_micros, ended_at: runtime.elapsed(), differences },
        );
        Ok(())
    }
}

type ByTable<'a> = BTreeMap<u64, Vec<&'a Partition>>;

fn by_table(partitions: &[Partition]) -> ByTable<'_> {
    let mut by_table = ByTable::new();
    partitions.iter().for_each(|it| by_table.entry(it.table).or_default().push(it));
    by_table
}

fn derived_ids(config: &BaseConfig) -> impl Iterator<Item = u64> {
    config.indexes.iter().map(|target| target.table).chain(config.stream_table)
}

/// The time up to which all changes and all backfilled rows are delivered, or 0; and the time of the last change.
fn watermark(partitions: &[&Partition]) -> (u64, u64) {
    let statuses = || partitions.iter().map(|it| it.status.as_ref());
    let delivered = statuses().map(|it| {
        it.filter(|it| it.state.backfill.is_none()).map_or(0, |it| it.delivered.time_micros)
    });
    let watermark = delivered.min().filter(|_| cover_all(partitions.iter().copied()));
    (watermark.unwrap_or(0), statuses().flatten().map(|it| it.changed_micros).max().unwrap_or(0))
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
