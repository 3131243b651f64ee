//! The *pump*: the service that delivers the changes of the partitions that its node leads to indexes, streams and
//! other regions. It also runs those partitions' background jobs.
//!
//! ```text
//!   Follow, one for each shard ─┬─► new records ─► deliveries to indexes and streams, and to other regions
//!                               └─► new statuses ─► backfills, copies, verifications, sweeps
//! ```
//!
//! The pump sends no request about a partition that has not changed.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{Runtime, timeout};
use forebay_core::message::{ChangeReply, ChangeRequest, JournalCursor, JournalPage};
use futures_util::StreamExt;
use futures_util::future::{join, join4, join5};
use futures_util::stream::FuturesUnordered;

use super::backfill;
use super::delivery::{Deliveries, Tally};
use super::verify::WithIndex;
use crate::global_tables::{PeerStats, Remotes, Shipper, Task, add_stats, clocks, copies};
use crate::runtime::ClusterError;
use crate::runtime::client::{Client, RETRY_PAUSE};
use crate::runtime::cluster::{Partition, Transport};
use crate::runtime::led::{Inbox, Led};
use crate::ttl::Sweeps;
use crate::verification;

/// How often the pump lists the shards that it serves, normally its node's, to start watching any new one.
const SHARDS_INTERVAL: Duration = Duration::from_secs(1);
const FAILURE_PAUSE: Duration = Duration::from_millis(250);
/// A failure to reach another region is logged only if the previous failure was at least this long ago. One outage thus
/// causes one log line.
const OUTAGE_GAP: Duration = Duration::from_secs(300);
/// How long the pump keeps a table's cached routes and counters after this node has stopped leading any of the table's
/// partitions.
const FORGET_PAUSE: Duration = Duration::from_secs(10);

/// The timing and memory settings of a [`Pump`].
#[derive(Clone, Copy, Debug)]
pub struct PumpOptions {
    /// The minimum pause between two TTL sweeps of a partition. A sweep scans the partition, and deletes the expired
    /// items.
    pub ttl_pause: Duration,
    /// The minimum time between two deliveries to a global index under load. The rows that accumulate in this time
    /// share requests and WAL writes.
    pub index_linger: Duration,
    /// The bytes of memory in which one shard's backfills sort their rows. A backfill builds a new index from a
    /// partition's existing items.
    pub backfill_bytes: u64,
    /// The maximum size of the temporary file in which a backfill sorts one batch of index rows. A backfill builds a
    /// new index from a partition's existing items. If the partition's leader changes, the new leader repeats the
    /// unfinished batch. With 0, backfills sort only in memory, and start no thread.
    pub backfill_scratch_bytes: u64,
}

impl Default for PumpOptions {
    fn default() -> PumpOptions {
        PumpOptions {
            ttl_pause: Duration::from_secs(1),
            index_linger: Duration::from_millis(60),
            backfill_bytes: 64 << 20,
            backfill_scratch_bytes: 2 << 30,
        }
    }
}

/// A pump's view of the partitions that it serves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PumpStats {
    /// The statistics of each base table, ordered by name. A base table is a table that clients write to, as opposed to
    /// the internal table of an index or a stream.
    pub tables: Vec<TableStats>,
    /// A current failure, if there is one.
    pub last_error: Option<String>,
    /// For each other region whose clocks differ from this cluster's, a message for the operator.
    pub clock_problems: BTreeMap<String, String>,
}

/// One table in [`PumpStats`]. The counters restart from zero if, for a while, the node has led none of the table's
/// partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TableStats {
    /// The table's name.
    pub name: String,
    /// How long the table's oldest undelivered change has been waiting for delivery to an index or the stream.
    pub lag_micros: u64,
    /// The size of the undelivered changes.
    pub backlog_bytes: u64,
    /// Counts the changes that were delivered.
    pub delivered_changes: u64,
    /// Counts the items that TTL has deleted.
    pub expired_items: u64,
    /// The other regions of a global table, by name.
    pub peers: BTreeMap<String, PeerStats>,
}

/// The service that delivers changes to indexes, streams and other regions, and runs background jobs, for the
/// partitions that a few shards lead.
pub struct Pump {
    client: Client,
    options: PumpOptions,
    led: Led,
    tally: RefCell<Tally>,
    /// The current error of each shard whose journal (its list of changed partitions) cannot be read.
    errors: RefCell<BTreeMap<SocketAddr, String>>,
    shipper: Shipper,
    /// Notified when there may be new tasks for replication to other regions.
    to_ship: Inbox,
    shipping_failed_at: Cell<Option<Duration>>,
    /// The tables' statistics as last computed, and an inbox with the ids of the partitions that have changed since
    /// then.
    stats: (RefCell<Vec<TableStats>>, Rc<Inbox>),
}

impl Pump {
    /// A pump that does nothing until [`Pump::run`] is polled.
    pub fn new(cluster: Rc<dyn Transport>, runtime: Rc<dyn Runtime>, options: PumpOptions) -> Pump {
        let (client, led) = (Client::new(cluster, runtime), Led::default());
        let (tally, errors, shipper, to_ship, shipping_failed_at) = Default::default();
        let stats = (RefCell::default(), led.subscribe());
        Pump { client, options, led, tally, errors, shipper, to_ship, shipping_failed_at, stats }
    }

    /// Runs the pump, and never returns. The future may be dropped at any time.
    pub async fn run(&self) {
        let Pump { client, led, .. } = self;
        let deliveries = Deliveries::new(client, led, &self.tally, self.options.index_linger);
        let own =
            join4(self.follow_all(&deliveries), deliveries.run(), self.ship_all(), self.forget());
        let backfills = backfill::run(client, led, self.options);
        let verifications = join(
            verification::ranges::run(client, led, WithIndex),
            verification::ranges::run(client, led, Remotes::default()),
        );
        let regions = join(copies::run(client, led, &self.shipper), clocks::run(client, led));
        let sweeps = Sweeps::new(client, led, self.options.ttl_pause);
        join5(own, backfills, verifications, regions, sweeps.run()).await;
    }

    /// The current statistics.
    #[must_use]
    pub fn stats(&self) -> PumpStats {
        let ((tables, changed), tally) = (&self.stats, self.tally.borrow());
        if !changed.take().is_empty() {
            tables.replace(self.table_stats(&tally));
        }
        // Failures to reach another region are left out of `last_error`, because they are no fault of this node. They
        // show as that region's lag instead.
        let error = self.errors.borrow().values().chain(tally.errors.values()).next().cloned();
        let error = error.or_else(|| self.client.scheduler.failure());
        let clock_problems = self.led.clock_problems.borrow().clone();
        PumpStats { tables: tables.borrow().clone(), last_error: error, clock_problems }
    }

    fn table_stats(&self, tally: &Tally) -> Vec<TableStats> {
        let (partitions, mut tables) = (self.led.all(), BTreeMap::new());
        for partition in partitions.values().filter(|it| it.base().is_some()) {
            let name = &partition.table_name;
            let table = tables.entry(name).or_insert_with(|| TableStats {
                name: name.clone(),
                delivered_changes: tally.delivered_changes.get(name).copied().unwrap_or(0),
                expired_items: self.led.expired_items.borrow().get(name).copied().unwrap_or(0),
                ..TableStats::default()
            });
            add_stats(partition, &mut table.peers);
            for status in partition.status.iter() {
                table.lag_micros = table.lag_micros.max(status.lag_micros);
                table.backlog_bytes += status.backlog_bytes;
            }
        }
        tables.into_values().collect()
    }

    async fn follow_all(&self, deliveries: &Deliveries<'_>) {
        let (mut followed, mut tasks) = (BTreeSet::new(), FuturesUnordered::new());
        loop {
            let new =
                self.client.cluster.own_shards().into_iter().filter(|it| followed.insert(*it));
            tasks.extend(new.map(|shard| self.follow(shard, deliveries)));
            match timeout(&*self.client.runtime, SHARDS_INTERVAL, tasks.next()).await {
                Some(Some(shard)) => _ = followed.remove(&shard),
                Some(None) => self.client.runtime.sleep(SHARDS_INTERVAL).await,
                None => {}
            }
        }
    }

    /// Keeps reading a shard's journal, which lists the partitions that have changed, and schedules the work for those
    /// partitions. Returns the shard's address once this pump no longer serves the shard.
    async fn follow(&self, shard: SocketAddr, deliveries: &Deliveries<'_>) -> SocketAddr {
        let mut cursor = JournalCursor::default();
        while self.client.cluster.own_shards().contains(&shard) {
            let read = self.client.read_journal(shard, ChangeRequest::Follow(cursor)).await;
            match read.map_err(ClusterError::from) {
                Ok((page, reply)) => {
                    self.errors.borrow_mut().remove(&shard);
                    if page.cursor.journal != cursor.journal {
                        self.led.remove_all(shard);
                    }
                    cursor = page.cursor;
                    self.take_in(shard, page, reply, deliveries);
                }
                Err(error) => {
                    if let ClusterError::Failed(_, error) = error
                        && self.errors.borrow_mut().insert(shard, error.clone()).is_none()
                    {
                        tracing::warn!(%error, "work on indexes, streams, TTL or other regions failed, and will be retried");
                    }
                    self.client.runtime.sleep(FAILURE_PAUSE).await;
                }
            }
        }
        self.led.remove_all(shard);
        self.errors.borrow_mut().remove(&shard);
        shard
    }

    fn take_in(
        &self,
        shard: SocketAddr,
        page: JournalPage,
        reply: ChangeReply,
        deliveries: &Deliveries<'_>,
    ) {
        for reported in reply.partitions {
            let partition = Partition::new(shard, reported).numbered(reply.generation);
            for status in
                partition.status.iter().flat_map(|it| it.consumers()).filter(|it| it.lag.bytes > 0)
            {
                deliveries.wake(&partition, status.consumer);
            }
            if partition.regions().is_some() {
                self.shipper.stir(&partition);
                self.to_ship.push(0);
            }
            self.led.insert(partition);
        }
        page.removed.iter().for_each(|group| self.led.remove(shard, *group));
        // Schedule deliveries for the removed partitions too. A partition that this shard no longer leads may now be
        // led by another shard of this node.
        for partition in
            page.changed.iter().chain(&page.removed).filter_map(|it| self.led.get(*it).ok())
        {
            for status in partition.status.iter().flat_map(|it| it.consumers()) {
                deliveries.wake(&partition, status.consumer);
            }
        }
    }

    async fn ship_all(&self) {
        let (mut running, mut tasks) = (BTreeSet::new(), FuturesUnordered::new());
        loop {
            self.to_ship.take();
            self.shipper.retain(&self.led.all());
            let new = self.shipper.tasks().into_iter().filter(|task| running.insert(*task));
            tasks.extend(new.map(|task| self.ship(task)));
            if let Some(task) = self.to_ship.or_next(&mut tasks).await {
                running.remove(&task);
            }
        }
    }

    async fn ship(&self, task: Task) -> Task {
        let Ok(partition) = self.led.get(task.group()) else { return task };
        match self.shipper.work(&self.client, &partition, task).await {
            Ok(reported) => reported.into_iter().for_each(|it| _ = self.led.update(it)),
            Err(ClusterError::Stale) => self.client.runtime.sleep(RETRY_PAUSE * 3).await,
            Err(ClusterError::Failed(_, error)) => {
                let now = self.client.runtime.elapsed();
                if self
                    .shipping_failed_at
                    .replace(Some(now))
                    .is_none_or(|at| now >= at + OUTAGE_GAP)
                {
                    tracing::warn!(?task, %error, "a delivery to another region failed, and will be retried");
                }
                self.client.runtime.sleep(FAILURE_PAUSE).await;
            }
        }
        task
    }

    /// Keeps removing the cached routes and the counters of the tables of which this node no longer leads any
    /// partition. Never returns.
    async fn forget(&self) {
        let inbox = self.led.subscribe();
        loop {
            inbox.changed().await;
            self.client.runtime.sleep(FORGET_PAUSE).await;
            if inbox.take().into_iter().all(|group| self.led.get(group).is_ok()) {
                continue;
            }
            let partitions = self.led.all();
            let names = BTreeSet::from_iter(partitions.values().map(|it| &it.table_name));
            self.tally.borrow_mut().delivered_changes.retain(|name, _| names.contains(name));
            self.led.expired_items.borrow_mut().retain(|name, _| names.contains(name));
            let bases = partitions.values().filter_map(|it| it.base());
            let targets = BTreeSet::from_iter(bases.flat_map(super::coordinator::derived_ids));
            self.client.retain_routes(|table| targets.contains(&table));
        }
    }
}
