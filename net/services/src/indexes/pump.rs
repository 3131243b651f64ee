//! The pump: works for the partitions that its node leads.
//!
//! ```text
//!   Watch ─► Read ─► Apply to each index, and to the stream table ─► Read, which acknowledges ─► …
//!   List ─┬─► backfill: Slice ─► Apply ─► Backfilled
//!         └─► sweep: TTL, an index's tombstones, a stream's old records
//! ```

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{Runtime, Throttle};
use forebay_core::changes::{Config, Record};
use forebay_core::message::{ChangeRequest, PartitionRequest};
use futures_util::StreamExt;
use futures_util::future::{join, join_all};
use futures_util::stream::FuturesUnordered;

use super::rows;
use crate::global_tables::{PeerStats, Shipper, Task, TtlChecks, add_stats};
use crate::runtime::ClusterError;
use crate::runtime::client::{Client, RETRY_PAUSE, Result};
use crate::runtime::cluster::{Partition, Transport};

/// Backfills at once, and sweeps at once.
const SCANS_MAX: usize = 4;
/// Slices after which a backfill logs its progress.
const SLICES_PER_RECORD: u32 = 8;
/// What the throttle counts for one slice of a sweep.
const SLICE_BYTES: u64 = 256 << 10;
/// Clocks are compared this often, while the node sweeps.
const CLOCK_INTERVAL: Duration = Duration::from_secs(10);

/// The pace of a [`Pump`].
#[derive(Clone, Copy, Debug)]
pub struct PumpOptions {
    /// How often the pump lists its partitions.
    pub list_interval: Duration,
    /// The rate of all backfills together.
    pub backfill_bytes_per_second: u64,
    /// The rate at which all sweeps together read.
    pub sweep_bytes_per_second: u64,
    /// The least pause between two sweeps of a table with a TTL. A long sweep is followed by a longer one.
    pub ttl_pause: Duration,
    /// The same for a derived table.
    pub purge_pause: Duration,
}

impl Default for PumpOptions {
    fn default() -> PumpOptions {
        PumpOptions {
            list_interval: Duration::from_secs(1),
            backfill_bytes_per_second: 16 << 20,
            sweep_bytes_per_second: 8 << 20,
            ttl_pause: Duration::from_secs(1),
            purge_pause: Duration::from_secs(300),
        }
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
    Backfill(u64),
    Sweep(u64),
    Ship(Task),
    /// Of the table with this id.
    CheckTtl(u64),
}

impl Job {
    fn is_remote(self) -> bool {
        matches!(self, Job::Ship(_))
    }
}

/// A partition's next slice to sweep.
#[derive(Clone, Default, PartialEq)]
struct Sweep {
    due: Duration,
    after: Vec<u8>,
    /// Those before it in this sweep.
    slices: u32,
}

#[derive(Default)]
struct State {
    /// By group.
    partitions: BTreeMap<u64, Rc<Partition>>,
    /// Groups that may have undelivered records.
    stirred: BTreeSet<u64>,
    /// By group.
    sweeps: BTreeMap<u64, Sweep>,
    /// By table name; only the counters.
    counts: BTreeMap<String, TableStats>,
    errors: BTreeMap<Job, String>,
}

/// See the module's docs.
pub struct Pump {
    client: Client,
    options: PumpOptions,
    backfill_throttle: Throttle,
    sweep_throttle: Throttle,
    /// When the clocks were compared, and what most of them showed when [`Runtime::elapsed`] was zero.
    clock: Cell<Option<(Duration, i64)>>,
    state: RefCell<State>,
    shipper: Shipper,
    ttl_checks: TtlChecks,
}

impl Pump {
    /// It does nothing until [`Pump::run`] is polled.
    pub fn new(cluster: Rc<dyn Transport>, runtime: Rc<dyn Runtime>, options: PumpOptions) -> Pump {
        Pump {
            client: Client::new(cluster, runtime),
            options,
            backfill_throttle: Throttle::new(options.backfill_bytes_per_second),
            sweep_throttle: Throttle::new(options.sweep_bytes_per_second),
            clock: Cell::default(),
            state: RefCell::default(),
            shipper: Shipper::default(),
            ttl_checks: TtlChecks::default(),
        }
    }

    /// Never returns. The future may be dropped at any time.
    pub async fn run(&self) {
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
        let state = self.state.borrow();
        let mut tables = BTreeMap::new();
        for partition in state.partitions.values().filter(|it| it.base().is_some()) {
            let name = &partition.table_name;
            let counts = || TableStats {
                name: name.clone(),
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
                .map(|(_, it)| it.clone()),
        }
    }

    fn due_jobs(&self, running: &BTreeSet<Job>) -> Vec<Job> {
        let (state, now) = (self.state.borrow(), self.client.runtime.elapsed());
        let shards = self.client.cluster.own_shards().into_iter();
        let mut due: Vec<Job> =
            shards.flat_map(|shard| [Job::Watch(shard), Job::List(shard)]).collect();
        due.extend(state.stirred.iter().copied().map(Job::Deliver));
        due.extend(self.shipper.tasks().into_iter().map(Job::Ship));
        due.extend(self.ttl_checks.tables().into_iter().map(Job::CheckTtl));
        due.retain(|job| !running.contains(job));
        // Each peer has its own share, so that one that is cut off keeps no other waiting.
        let mut copies = BTreeMap::<u64, usize>::new();
        let owed = state.partitions.values().flat_map(|it| Shipper::copies(it)).map(Job::Ship);
        for job in running.iter().copied().chain(owed.filter(|job| !running.contains(job))) {
            let Job::Ship(Task::Copy((_, peer))) = job else { continue };
            let count = copies.entry(peer).or_default();
            *count += 1;
            due.extend((*count <= SCANS_MAX && !running.contains(&job)).then_some(job));
        }

        let statuses =
            state.partitions.iter().filter_map(|(group, it)| Some((*group, it.status.as_ref()?)));
        let backfills = statuses.filter(|(_, it)| it.is_settled && it.state.backfill.is_some());
        let backfills =
            backfills.map(|(group, _)| Job::Backfill(group)).filter(|job| !running.contains(job));
        let busy = running.iter().filter(|job| matches!(job, Job::Backfill(_))).count();
        due.extend(backfills.take(SCANS_MAX - busy));

        let sweeps = state.sweeps.iter().map(|(group, sweep)| (sweep.due, Job::Sweep(*group)));
        let mut sweeps: Vec<_> =
            sweeps.filter(|(due, job)| *due <= now && !running.contains(job)).collect();
        sweeps.sort_unstable();
        let busy = running.iter().filter(|job| matches!(job, Job::Sweep(_))).count();
        due.extend(sweeps.into_iter().map(|(_, job)| job).take(SCANS_MAX - busy));
        due
    }

    /// Does a job, and rests after a list, a check or a failure.
    async fn work(&self, job: Job) {
        let pause = if matches!(job, Job::List(_) | Job::CheckTtl(_)) {
            self.options.list_interval
        } else {
            Duration::ZERO
        };
        let result = match job {
            Job::Watch(shard) => self.watch(shard).await,
            Job::List(shard) => self.list(shard).await,
            Job::Deliver(group) => self.deliver(group).await,
            Job::Backfill(group) => self.backfill(group).await,
            Job::Sweep(group) => self.sweep(group).await,
            Job::Ship(task) => self.ship(task).await,
            Job::CheckTtl(table) => {
                self.ttl_checks.check(&self.client, table).await;
                Ok(())
            }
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

    fn partition(&self, group: u64) -> Result<Rc<Partition>> {
        self.state.borrow().partitions.get(&group).cloned().ok_or(ClusterError::Stale)
    }

    /// Takes in a leader's report.
    fn update(&self, partition: Partition) -> Rc<Partition> {
        let (mut state, partition) = (self.state.borrow_mut(), Rc::new(partition));
        let now = self.client.runtime.elapsed();
        let first_sweep = match partition.status.as_ref().map(|status| &status.config) {
            Some(Config::Base(base)) if base.ttl_attribute.is_some() => {
                // A purge that is due later must not keep a new TTL waiting.
                if state
                    .partitions
                    .get(&partition.group)
                    .and_then(|it| it.base())
                    .is_some_and(|it| it.ttl_attribute.is_none())
                {
                    state.sweeps.remove(&partition.group);
                }
                Some(now)
            }
            Some(Config::Base(base)) => {
                base.regions.as_ref().map(|_| now + self.options.purge_pause)
            }
            Some(Config::Index { floor: 0, .. }) | None => None,
            // What a rebuild has left over is wrong, and must not wait.
            Some(Config::Index { oldest, .. })
                if state.oldest_of(partition.group).is_none_or(|it| it < *oldest) =>
            {
                state.sweeps.remove(&partition.group);
                Some(now)
            }
            Some(_) => Some(now + self.options.purge_pause),
        };
        match first_sweep {
            Some(due) => {
                _ = state.sweeps.entry(partition.group).or_insert(Sweep { due, ..Sweep::default() })
            }
            None => _ = state.sweeps.remove(&partition.group),
        }
        state.partitions.insert(partition.group, Rc::clone(&partition));
        partition
    }

    async fn watch(&self, shard: SocketAddr) -> Result<()> {
        for reported in self.client.call(shard, ChangeRequest::Watch).await?.partitions {
            let partition = self.update(Partition::new(shard, reported));
            self.shipper.stir(&partition);
            self.state.borrow_mut().stirred.insert(partition.group);
        }
        Ok(())
    }

    async fn list(&self, shard: SocketAddr) -> Result<()> {
        let listed = self.client.list(shard, Vec::new()).await?;
        let listed: Vec<_> = listed.into_iter().map(|partition| self.update(partition)).collect();
        let State { partitions, stirred, sweeps, counts, errors } = &mut *self.state.borrow_mut();
        let groups: BTreeSet<_> = listed.iter().map(|it| it.group).collect();
        let own = self.client.cluster.own_shards();
        partitions.retain(|group, it| {
            if it.shard == shard { groups.contains(group) } else { own.contains(&it.shard) }
        });
        let has_backlog = |it: &&Rc<Partition>| {
            it.status.as_ref().is_some_and(|it| it.backlog_bytes > 0 || !it.is_settled)
        };
        stirred.extend(listed.iter().filter(has_backlog).map(|it| it.group));
        listed.iter().for_each(|it| self.shipper.stir(it));
        self.shipper.retain(partitions);
        self.ttl_checks.follow(partitions);
        stirred.retain(|group| partitions.contains_key(group));
        sweeps.retain(|group, _| partitions.contains_key(group));
        let tasks = BTreeSet::from_iter(self.shipper.tasks());
        errors.retain(|job, _| match job {
            Job::Deliver(group) | Job::Backfill(group) | Job::Sweep(group) => {
                partitions.contains_key(group)
            }
            Job::Ship(task @ Task::Copy(_)) => partitions
                .get(&task.group())
                .is_some_and(|it| Shipper::copies(it).any(|it| it == *task)),
            Job::Ship(task) => tasks.contains(task),
            Job::Watch(_) | Job::List(_) | Job::CheckTtl(_) => true,
        });
        let names: BTreeSet<_> = partitions.values().map(|it| &it.table_name).collect();
        counts.retain(|name, _| names.contains(name));
        let bases = partitions.values().filter_map(|it| it.base());
        let targets: BTreeSet<_> = bases
            .flat_map(|it| it.indexes.iter().map(|target| target.table).chain(it.stream_table))
            .collect();
        self.client.retain_routes(|table| targets.contains(&table));
        Ok(())
    }

    async fn ship(&self, task: Task) -> Result<()> {
        let partition = self.partition(task.group())?;
        let reported =
            self.shipper.work(&self.client, &self.backfill_throttle, &partition, task).await?;
        reported.into_iter().for_each(|it| _ = self.update(it));
        Ok(())
    }

    /// Delivers records until there are none.
    async fn deliver(&self, group: u64) -> Result<()> {
        self.state.borrow_mut().stirred.remove(&group);
        let (mut partition, mut delivered) = (self.partition(group)?, None);
        let delivery = async {
            loop {
                let (reply, now) =
                    self.client.ask(&partition, PartitionRequest::Read { delivered }).await?;
                let is_settled =
                    |it: &Partition| it.status.as_ref().is_some_and(|it| it.is_settled);
                let was_settled = is_settled(&partition);
                partition = self.update(now);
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
        if has_more != Ok(false) && self.partition(group).is_ok() {
            self.state.borrow_mut().stirred.insert(group);
        }
        has_more.map(drop)
    }

    async fn apply(&self, partition: &Partition, records: &[Record<'_>]) -> Result<()> {
        let Some(config) = partition.base() else { return Ok(()) };
        for (parent, position) in records.iter().filter_map(|record| rows::note_of(record).after) {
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
                    &rows::of_stream(&config.hash_seed, partition.group, records),
                )
                .await
        };
        let (indexes, stream) = join(join_all(indexes), stream).await;
        indexes.into_iter().chain([stream]).collect::<Result<()>>()?;
        let changes = records.iter().filter(|record| record.write().is_some()).count();
        self.state.borrow_mut().counts_of(partition).delivered_changes += changes as u64;
        Ok(())
    }

    /// Copies some slices into the indexes that need them, and logs the progress.
    async fn backfill(&self, group: u64) -> Result<()> {
        let partition = self.partition(group)?;
        let Some(backfill) = partition.status.as_ref().and_then(|it| it.state.backfill.clone())
        else {
            return Ok(());
        };
        let mut up_to = Some(backfill.after);
        for _ in 0..SLICES_PER_RECORD {
            let Some(after) = up_to else { break };
            let (slice, now) =
                self.client.ask(&partition, PartitionRequest::Slice { after }).await?;
            let now = self.update(now);
            // Until the configuration is applied, writes without records may be in flight.
            let status = now.status.as_ref().filter(|it| it.is_settled);
            let status = status.filter(|it| {
                it.state.backfill.as_ref().is_some_and(|it| it.revision == backfill.revision)
            });
            let (status, config) = status.zip(now.base()).ok_or(ClusterError::Stale)?;
            let targets = config.indexes.iter().filter(|it| it.backfill > status.state.backfilled);
            let copies = targets.map(|it| {
                self.client
                    .apply(it.table, rows::of_items(config, &it.index, &slice.rows, slice.version))
            });
            join_all(copies).await.into_iter().collect::<Result<()>>()?;
            let bytes = slice.rows.iter().map(|(key, item)| (key.len() + item.len()) as u64).sum();
            self.backfill_throttle.pay(&*self.client.runtime, bytes).await;
            up_to = slice.next;
        }
        let request = PartitionRequest::Backfilled { revision: backfill.revision, up_to };
        self.update(self.client.ask(&partition, request).await?.1);
        Ok(())
    }

    /// Sweeps one slice, so that large partitions take turns with small ones.
    async fn sweep(&self, group: u64) -> Result<()> {
        let (partition, runtime) = (self.partition(group)?, &*self.client.runtime);
        let sweep = {
            let sweeps = &mut self.state.borrow_mut().sweeps;
            let sweep = sweeps.get_mut(&group).ok_or(ClusterError::Stale)?;
            // If it fails, the others come first.
            sweep.due = runtime.elapsed();
            sweep.clone()
        };
        let now_micros = self.common_time().await?;
        let request = PartitionRequest::Sweep {
            after: sweep.after.clone(),
            now_micros: self.ttl_checks.expiry_micros(&partition, runtime.elapsed(), now_micros),
        };
        let (reply, _) = self.client.ask(&partition, request).await?;
        let has_ttl = partition.base().is_some_and(|it| it.ttl_attribute.is_some());
        if has_ttl {
            self.state.borrow_mut().counts_of(&partition).expired_items += reply.count;
        }
        let pause = match has_ttl {
            true => self.options.ttl_pause * (sweep.slices / 8).clamp(1, 600),
            false => self.options.purge_pause,
        };
        // The last slice, which is all of a small partition, is mostly short.
        self.sweep_throttle
            .pay(runtime, if reply.next.is_some() { SLICE_BYTES } else { SLICE_BYTES / 8 })
            .await;
        let next = match reply.next {
            Some(after) => Sweep { due: runtime.elapsed(), after, slices: sweep.slices + 1 },
            None => Sweep { due: runtime.elapsed() + pause, ..Sweep::default() },
        };
        // A new configuration may have restarted the sweep.
        if let Some(known) =
            self.state.borrow_mut().sweeps.get_mut(&group).filter(|it| **it == sweep)
        {
            *known = next;
        }
        Ok(())
    }

    /// The median of the shards' clocks, so that one fast clock deletes nothing early (**Rule F6**).
    async fn common_time(&self) -> Result<u64> {
        let runtime = &*self.client.runtime;
        let known = self.clock.get().filter(|(at, _)| runtime.elapsed() < *at + CLOCK_INTERVAL);
        let (at, zero_micros) = match known {
            Some(known) => known,
            None => {
                let compare = |shard| async move {
                    let reply = self
                        .client
                        .call(shard, ChangeRequest::List { tables: vec![0] })
                        .await
                        .ok()?;
                    Some(reply.now_micros as i64 - runtime.elapsed().as_micros() as i64)
                };
                let clocks =
                    join_all(self.client.cluster.all_shards().into_iter().map(compare)).await;
                let mut clocks: Vec<i64> = clocks.into_iter().flatten().collect();
                clocks.sort_unstable();
                let median =
                    clocks.get(clocks.len().saturating_sub(1) / 2).ok_or(ClusterError::Stale)?;
                (runtime.elapsed(), *median)
            }
        };
        self.clock.set(Some((at, zero_micros)));
        Ok((runtime.elapsed().as_micros() as u64).saturating_add_signed(zero_micros))
    }
}

impl State {
    fn counts_of(&mut self, partition: &Partition) -> &mut TableStats {
        self.counts.entry(partition.table_name.clone()).or_default()
    }

    fn oldest_of(&self, group: u64) -> Option<u64> {
        match self.partitions.get(&group)?.status.as_ref()?.config {
            Config::Index { oldest, .. } => Some(oldest),
            _ => None,
        }
    }
}
