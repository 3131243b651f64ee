//! The pump: works for the partitions that its node leads.
//!
//! ```text
//!   Watch ─► Read ─► Apply to each index, and to the stream table ─► Read, which acknowledges ─► …
//!   List ─┬─► backfill: Slice ─► Apply ─► Backfilled
//!         └─► sweep: TTL, an index's tombstones, a stream's old records
//! ```

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::Runtime;
use forebay_core::changes::Record;
use forebay_core::message::{ChangeRequest, PartitionRequest};
use futures_util::StreamExt;
use futures_util::future::{join, join_all, join5};
use futures_util::stream::FuturesUnordered;

use super::backfill;
use super::rows;
use crate::global_tables::{PeerStats, Shipper, Task, add_stats, copies};
use crate::runtime::ClusterError;
use crate::runtime::client::{Client, RETRY_PAUSE, Result};
use crate::runtime::cluster::{Partition, Transport};
use crate::runtime::led::Led;
use crate::streams;
use crate::ttl::Sweeps;
use crate::verification;

/// The pace of a [`Pump`].
#[derive(Clone, Copy, Debug)]
pub struct PumpOptions {
    /// How often the pump lists its partitions.
    pub list_interval: Duration,
    /// The least pause between two sweeps of a partition.
    pub ttl_pause: Duration,
}

impl Default for PumpOptions {
    fn default() -> PumpOptions {
        PumpOptions { list_interval: Duration::from_secs(1), ttl_pause: Duration::from_secs(1) }
    }
}

/// A pump's view of the partitions that it serves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PumpStats {
    /// The base tables, by name.
    pub tables: Vec<TableStats>,
    /// A current failure.
    pub last_error: Option<String>,
}

/// One table in [`PumpStats`]. Counters restart when the node has led none of its partitions for a moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TableStats {
    /// Its name.
    pub name: String,
    /// How long the oldest change has waited for the indexes and the stream.
    pub lag_micros: u64,
    /// Bytes of the changes that wait.
    pub backlog_bytes: u64,
    /// Counts the changes that were delivered.
    pub delivered_changes: u64,
    /// Counts the items that TTL has deleted.
    pub expired_items: u64,
    /// The other regions of a global table, by name.
    pub peers: BTreeMap<String, PeerStats>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Job {
    Watch(SocketAddr),
    List(SocketAddr),
    Deliver(u64),
    Ship(Task),
}

impl Job {
    fn is_remote(self) -> bool {
        matches!(self, Job::Ship(_))
    }
}

#[derive(Default)]
struct State {
    /// Groups that may have undelivered records.
    stirred: BTreeSet<u64>,
    /// By table name; only the counters.
    counts: BTreeMap<String, TableStats>,
    errors: BTreeMap<Job, String>,
}

/// See the module's docs.
pub struct Pump {
    client: Client,
    options: PumpOptions,
    led: Led,
    state: RefCell<State>,
    shipper: Shipper,
}

impl Pump {
    /// It does nothing until [`Pump::run`] is polled.
    pub fn new(cluster: Rc<dyn Transport>, runtime: Rc<dyn Runtime>, options: PumpOptions) -> Pump {
        Pump {
            client: Client::new(cluster, runtime),
            options,
            led: Led::default(),
            state: RefCell::default(),
            shipper: Shipper::default(),
        }
    }

    /// Never returns. The future may be dropped at any time.
    pub async fn run(&self) {
        let Pump { client, led, .. } = self;
        let backfills = backfill::run(client, led);
        let verifications = verification::ranges::run(client, led);
        let copies = copies::run(client, led, &self.shipper);
        let sweeps = Sweeps::new(client, led, self.options.ttl_pause);
        join5(self.run_deliveries(), backfills, verifications, copies, sweeps.run()).await;
    }

    async fn run_deliveries(&self) {
        let (mut running, mut jobs) = (BTreeSet::new(), FuturesUnordered::new());
        loop {
            for job in self.due_jobs(&running) {
                running.insert(job);
                jobs.push(async move {
                    self.work(job).await;
                    job
                });
            }
            match jobs.next().await {
                Some(job) => _ = running.remove(&job),
                None => self.client.runtime.sleep(self.options.list_interval).await,
            }
        }
    }

    /// The statistics now.
    #[must_use]
    pub fn stats(&self) -> PumpStats {
        let (state, partitions) = (self.state.borrow(), self.led.all());
        let mut tables = BTreeMap::new();
        for partition in partitions.values().filter(|it| it.base().is_some()) {
            let name = &partition.table_name;
            let counts = || TableStats {
                name: name.clone(),
                expired_items: self.led.expired_items.borrow().get(name).copied().unwrap_or(0),
                ..state.counts.get(name).cloned().unwrap_or_default()
            };
            let table = tables.entry(name).or_insert_with(counts);
            add_stats(partition, &mut table.peers);
            for status in partition.status.iter() {
                table.lag_micros = table.lag_micros.max(status.lag_micros);
                table.backlog_bytes += status.backlog_bytes;
            }
        }
        PumpStats {
            tables: tables.into_values().collect(),
            // Another region's outage is no fault of this node, and shows as that peer's lag.
            last_error: state
                .errors
                .iter()
                .find(|(job, _)| !job.is_remote())
                .map(|(_, it)| it.clone())
                .or_else(|| self.led.error()),
        }
    }

    fn due_jobs(&self, running: &BTreeSet<Job>) -> Vec<Job> {
        let state = self.state.borrow();
        let shards = self.client.cluster.own_shards().into_iter();
        let mut due: Vec<Job> =
            shards.flat_map(|shard| [Job::Watch(shard), Job::List(shard)]).collect();
        due.extend(state.stirred.iter().copied().map(Job::Deliver));
        due.extend(self.shipper.tasks().into_iter().map(Job::Ship));
        due.retain(|job| !running.contains(job));
        due
    }

    /// Does a job, and rests after a list, a check or a failure.
    async fn work(&self, job: Job) {
        let pause =
            if matches!(job, Job::List(_)) { self.options.list_interval } else { Duration::ZERO };
        let result = match job {
            Job::Watch(shard) => self.watch(shard).await,
            Job::List(shard) => self.list(shard).await,
            Job::Deliver(group) => self.deliver(group).await,
            Job::Ship(task) => self.ship(task).await,
        };
        let pause = match result {
            Ok(()) => {
                self.state.borrow_mut().errors.remove(&job);
                pause
            }
            Err(ClusterError::Stale) => pause.max(RETRY_PAUSE * 3),
            Err(ClusterError::Failed(error)) => {
                let errors = &mut self.state.borrow_mut().errors;
                if errors.keys().all(|other| other.is_remote() != job.is_remote()) {
                    tracing::warn!(?job, %error, "work on indexes, streams, TTL or other regions failed, and will be retried");
                }
                errors.insert(job, error);
                self.options.list_interval / 4
            }
        };
        if !pause.is_zero() {
            self.client.runtime.sleep(pause).await;
        }
    }

    async fn watch(&self, shard: SocketAddr) -> Result<()> {
        for reported in self.client.call(shard, ChangeRequest::Watch).await?.partitions {
            let partition = self.led.update(Partition::new(shard, reported));
            self.shipper.stir(&partition);
            self.state.borrow_mut().stirred.insert(partition.group);
        }
        Ok(())
    }

    async fn list(&self, shard: SocketAddr) -> Result<()> {
        let listed = self.client.list(shard, Vec::new()).await?;
        let listed: Vec<_> =
            listed.into_iter().map(|partition| self.led.update(partition)).collect();
        let State { stirred, counts, errors } = &mut *self.state.borrow_mut();
        let groups: BTreeSet<_> = listed.iter().map(|it| it.group).collect();
        let own = self.client.cluster.own_shards();
        let is_gone = |it: &&Rc<Partition>| {
            if it.shard == shard { !groups.contains(&it.group) } else { !own.contains(&it.shard) }
        };
        let gone: Vec<_> = self.led.all().values().filter(is_gone).map(|it| it.group).collect();
        gone.into_iter().for_each(|group| self.led.remove(group));
        let partitions = &*self.led.all();
        let has_backlog = |it: &&Rc<Partition>| {
            it.status.as_ref().is_some_and(|it| it.backlog_bytes > 0 || !it.is_settled)
        };
        stirred.extend(listed.iter().filter(has_backlog).map(|it| it.group));
        listed.iter().for_each(|it| self.shipper.stir(it));
        self.shipper.retain(partitions);
        stirred.retain(|group| partitions.contains_key(group));
        let tasks = BTreeSet::from_iter(self.shipper.tasks());
        errors.retain(|job, _| match job {
            Job::Deliver(group) => partitions.contains_key(group),
            Job::Ship(task) => tasks.contains(task),
            Job::Watch(_) | Job::List(_) => true,
        });
        let names: BTreeSet<_> = partitions.values().map(|it| &it.table_name).collect();
        counts.retain(|name, _| names.contains(name));
        self.led.expired_items.borrow_mut().retain(|name, _| names.contains(name));
        let bases = partitions.values().filter_map(|it| it.base());
        let targets: BTreeSet<_> = bases
            .flat_map(|it| it.indexes.iter().map(|target| target.table).chain(it.stream_table))
            .collect();
        self.client.retain_routes(|table| targets.contains(&table));
        Ok(())
    }

    async fn ship(&self, task: Task) -> Result<()> {
        let partition = self.led.get(task.group())?;
        let reported = self.shipper.work(&self.client, &partition, task).await?;
        reported.into_iter().for_each(|it| _ = self.led.update(it));
        Ok(())
    }

    /// Delivers records until there are none.
    async fn deliver(&self, group: u64) -> Result<()> {
        self.state.borrow_mut().stirred.remove(&group);
        let (mut partition, mut delivered) = (self.led.get(group)?, None);
        let delivery = async {
            loop {
                let (reply, now) =
                    self.client.ask(&partition, PartitionRequest::Read { delivered }).await?;
                let is_settled =
                    |it: &Partition| it.status.as_ref().is_some_and(|it| it.is_settled);
                let was_settled = is_settled(&partition);
                partition = self.led.update(now);
                let records: Option<Vec<_>> =
                    reply.records.iter().map(|bytes| Record::parse(bytes)).collect();
                let records = records.ok_or_else(|| {
                    ClusterError::Failed(format!("group {group} sent an invalid record"))
                })?;
                let Some(last) = records.last().map(Record::place) else { return Ok(false) };
                // Under steady writes the loop never ends, and a backfill may be waiting to start.
                if !was_settled && is_settled(&partition) {
                    return Ok(true);
                }
                self.apply(&partition, &records).await?;
                delivered = Some((last.position, last.time_micros));
            }
        };
        let has_more = delivery.await;
        if has_more != Ok(false) && self.led.get(group).is_ok() {
            self.state.borrow_mut().stirred.insert(group);
        }
        has_more.map(drop)
    }

    async fn apply(&self, partition: &Partition, records: &[Record<'_>]) -> Result<()> {
        let Some(config) = partition.base() else { return Ok(()) };
        for (parent, position) in
            records.iter().filter_map(|record| streams::rows::note_of(record).after)
        {
            // A deposed leader that does not know of the split does not know the backlog either.
            let is_parent = |it: &Partition| {
                it.group == parent && it.end.as_ref().is_some_and(|end| *end <= partition.first)
            };
            let found =
                self.client.survey(&[partition.table], |found| found.iter().any(is_parent)).await;
            let mut statuses =
                found.iter().filter(|it| is_parent(it)).filter_map(|it| it.status.as_ref());
            // `forebay recover` can take the parent's last records. A parent without a backlog has no more.
            if !statuses.any(|it| {
                it.delivered.position >= position || it.is_settled && it.backlog_bytes == 0
            }) {
                return Err(ClusterError::Stale);
            }
        }
        let indexes = config
            .indexes
            .iter()
            .map(|it| self.client.apply(it.table, rows::of_changes(config, &it.index, records)));
        let stream = async {
            let Some(table) = config.stream_table else { return Ok(()) };
            self.client
                .apply_in_order(
                    table,
                    &streams::rows::of_stream(&config.hash_seed, partition.group, records),
                )
                .await
        };
        let (indexes, stream) = join(join_all(indexes), stream).await;
        indexes.into_iter().chain([stream]).collect::<Result<()>>()?;
        let changes = records.iter().filter(|record| record.write().is_some()).count();
        self.state.borrow_mut().counts_of(partition).delivered_changes += changes as u64;
        Ok(())
    }
}

impl State {
    fn counts_of(&mut self, partition: &Partition) -> &mut TableStats {
        self.counts.entry(partition.table_name.clone()).or_default()
    }
}
