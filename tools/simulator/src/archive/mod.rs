//! Archiving: a pump beside each node, an object store with faults, and restores that must equal the chosen history.
//!
//! ```text
//!   nodes ─ feeds ─► pumps ─► object store ─► restore to a random time ─┐
//!     └─ applied entries ─► chosen history ─► the items at that time ───┴─► equal
//! ```
//!
//! The pumps are killed at random, and the nodes' wall clocks differ and step. Intervals, budgets and retention are so
//! small that a run has gaps, snapshots and expiry. Some runs have small disks. These faults come on top of the
//! run's plan.

mod chosen;
pub(super) mod clocks;
pub(super) mod forks;
mod idle;
mod plans;
mod restored;
pub(super) mod restores;
mod rollbacks;
mod store;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use forebay_archive::{
    Archive, Batch, ClusterId, Definition, Limits, LocalBoxFuture, MemoryObjects, Mismatch, Replay,
    TableKey, Timeline,
};
use forebay_core::changes::feed::{Event, Records};
use forebay_core::ids::{GroupId, ShardId};
use forebay_core::message::{ErrorCode, FeedCommand, FeedReply, FeedRequest};
use forebay_core::table::{TableDescription, TableSettings};
use forebay_core::time::Nanos;
use forebay_net::machine::Machine;
use forebay_services::archiver::{
    Maintenance, MaintenanceOptions, Pump, PumpOptions, Shards, SnapshotPolicy, VerifyOptions,
    verify,
};
use forebay_services::backup::SystemClient;
use forebay_services::backup::tasks::run_tasks;
use forebay_services::scheduler::{Scheduler, SchedulerOptions};
use forebay_services::{CallError, Reply, Request, Transport};
use forebay_storage::sim_disk::SimRandom;

use super::process::{Host, Process, Refusal, START_MICROS, unix_micros};
use super::world::World;
use super::{FailureKind, Options, Stats, between, mixed, transactions};
pub(super) use chosen::Chosen;
use chosen::Contents;
use restores::Restoring;
use store::FaultyObjects;

const MILLI: u64 = 1_000_000;
const SECOND: u64 = 1_000_000_000;

pub(super) const CLUSTER: ClusterId = ClusterId([0x5e; 16]);
/// A budget that no backlog reaches.
const UNLIMITED_BYTES: u64 = 1 << 40;
/// The least size of a disk that the table and its backlog can fill, and how much more it may have.
const DISK_BYTES: (u64, u64) = (3_424 << 10, 600 << 10);
const CHECK_NANOS: u64 = 4 * SECOND;
/// Restores in each check, and in the last one.
const RESTORES: (usize, usize) = (2, 8);
/// No write is chosen later than this after the clients have stopped.
const QUIET_NANOS: u64 = 3 * SECOND;
const LIMITS: Limits =
    Limits { sort_bytes: 96 << 10, chunk_bytes: 64 << 10, range_bytes: 1 << 20, bins_max: 6 };

/// What the world and the pumps' processes tell each other.
#[derive(Debug, Default)]
struct Shared {
    /// By node.
    shards: Vec<Vec<SocketAddr>>,
    tables: Vec<Definition>,
    /// The transactions' second table is archived too.
    has_second_table: bool,
    /// The only table whose segments the store accepts.
    favoured_table: Option<u64>,
    /// The restored tables, whose segments the store often rejects.
    restored_tables: Vec<u64>,
    is_store_down: bool,
    has_faults: bool,
    /// The pumps' reads and commands since the last check.
    exchanges: Vec<(FeedRequest, Result<FeedReply, Refusal>)>,
}

impl Transport for Host<Shared> {
    fn own_shards(&self) -> Vec<SocketAddr> {
        self.shared.borrow().shards[self.node].clone()
    }

    fn all_shards(&self) -> Vec<SocketAddr> {
        self.shared.borrow().shards.concat()
    }

    fn scheduler(&self) -> Scheduler {
        // Even these small tables are restored by all nodes.
        Scheduler::new(SchedulerOptions { restore_range_bytes: 1 << 10, ..Default::default() })
    }

    fn shards_numbered(&self, number: ShardId) -> Vec<SocketAddr> {
        self.shared
            .borrow()
            .shards
            .iter()
            .filter_map(|node| node.get(usize::from(number.0)).copied())
            .collect()
    }

    fn call<'a>(
        &'a self,
        shard: SocketAddr,
        request: Request<'a>,
    ) -> LocalBoxFuture<'a, Result<Reply, CallError>> {
        Box::pin(async move {
            // Only the workload's own tables and the restored ones are archived.
            if let Request::Settings(name) = request
                && !name.starts_with(restores::PREFIX)
                && !(name == transactions::SECOND_TABLE && self.shared.borrow().has_second_table)
            {
                let tables = &self.shared.borrow().tables;
                let found = tables.iter().find(|table| table.record.name == name);
                let unknown = || CallError::new(ErrorCode::UnknownTable, name);
                return found.map(|table| Reply::Settings(table.to_bytes())).ok_or_else(unknown);
            }
            let reply = self.request(shard, request).await;
            if let Request::Feed(
                request @ (FeedRequest::Read { .. } | FeedRequest::Command { .. }),
            ) = request
            {
                let reply = match &reply {
                    Ok(Reply::Feed(reply)) => Ok(reply.clone()),
                    Ok(other) => panic!("{other:?} in response to {request:?}"),
                    Err(error) => Err((error.code, error.message.clone())),
                };
                self.shared.borrow_mut().exchanges.push((*request, reply));
            }
            reply
        })
    }
}

/// The pumps, object store and restores of a run.
pub(super) struct Archiving {
    pub(super) chosen: Chosen,
    pub(super) restoring: Option<Rc<RefCell<Restoring>>>,
    clocks: Option<clocks::Clocks>,
    vouched: idle::Vouched,
    objects: MemoryObjects,
    shared: Rc<RefCell<Shared>>,
    random: SimRandom,
    seed: u64,
    has_transactions: bool,
    budget_bytes: u64,
    retention: Duration,
    outages: Vec<Range<u64>>,
    /// The size of every pages file at most, until the faults end.
    pub(super) disk_bytes: Option<u64>,
    /// The first time that was ever restorable.
    first_micros: Option<u64>,
    /// The archive has every write, and the pumps have stopped.
    is_finished: bool,
}

/// Runs a future that waits for nothing.
fn finish<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return result;
        }
    }
}

pub(super) async fn batches(replay: &Replay) -> Result<Vec<Batch>, forebay_archive::Error> {
    let (mut items, mut batches) = (replay.items(None).await?, Vec::new());
    while let Some(batch) = items.next_batch().await? {
        batches.push(batch);
    }
    Ok(batches)
}

impl Archiving {
    /// It has a random stream of its own.
    pub(super) fn draw(options: &Options) -> Archiving {
        let seed = mixed(options.seed, 700);
        let mut random = SimRandom::new(seed);
        let budget_bytes = [60 << 10, 300 << 10, UNLIMITED_BYTES, UNLIMITED_BYTES][random.below(4)];
        // Full disks make gaps, and a backlog gives way at a part of its budget.
        let budget_bytes =
            if options.full_disks { budget_bytes.min(1 << 20) } else { budget_bytes };
        let retention = Duration::from_secs([8, 20, 1_000][random.below(3)]);
        // A restore that faults have delayed must still find its time.
        let retention = if options.restores { Duration::from_secs(1_000) } else { retention };
        let outages = (0..random.below(4)).map(|_| {
            let from = between(&mut random, 0, options.nanos);
            from..from + between(&mut random, 100 * MILLI, 15 * SECOND)
        });
        let outages = outages.collect();
        // A full disk makes a gap, which only runs with a budget expect. Calm runs expect writes to continue.
        let is_calm = options.disks || options.restarts || options.full_disks;
        let is_small = budget_bytes != UNLIMITED_BYTES && !is_calm && seed.is_multiple_of(2);
        let disk_bytes = is_small.then(|| DISK_BYTES.0 + mixed(seed, 1) % DISK_BYTES.1);
        let (chosen, objects, shared, first_micros, is_finished) = Default::default();
        Archiving {
            chosen,
            restoring: options.restores.then(|| Rc::new(Restoring::draw(options).into())),
            clocks: options.clocks.then(|| clocks::Clocks::draw(options)),
            vouched: idle::Vouched::new(),
            objects,
            shared,
            random,
            seed,
            has_transactions: options.transactions,
            budget_bytes,
            retention,
            outages,
            disk_bytes,
            first_micros,
            is_finished,
        }
    }

    /// Starts a node's pump, whose clock shows `local`. The first two nodes also do the maintenance.
    pub(super) fn start_pump(
        &self,
        node: usize,
        seed: u64,
        local: Nanos,
        now: u64,
    ) -> Box<dyn Machine> {
        let shared = Rc::clone(&self.shared);
        let host = Rc::new(Host::new(node, Rc::clone(&shared), seed, local, unix_micros(now)));
        let objects = FaultyObjects { objects: self.objects.clone(), host: host.clone(), shared };
        let archive = Archive::new(Rc::new(objects), host.clone()).with_limits(LIMITS);
        let options = PumpOptions {
            interval: Duration::from_secs(1),
            segment_bytes: 64 << 10,
            budget_bytes: self.budget_bytes,
            copy_bytes_per_second: 100 << 10,
            ..PumpOptions::default()
        };
        let cluster = Rc::new(Shards::new(CLUSTER, host.clone(), host.clone()));
        let pump = Pump::new(archive.clone(), Rc::clone(&cluster), options);
        let mut tasks: Vec<LocalBoxFuture<'static, ()>> =
            vec![Box::pin(async move { pump.run().await })];
        let (own, system, shared) =
            (Rc::clone(&cluster), SystemClient::new(host.clone(), host.clone()), archive.clone());
        tasks.push(Box::pin(async move { run_tasks(&own, &system, &shared).await }));
        tasks.extend(self.restoring.iter().flat_map(|it| restores::tasks(&host, &archive, it)));
        if let Some(clocks) = &self.clocks {
            host.clock_errors.replace(clocks.errors_of(node));
            if node == 0 {
                let cluster = Shards::new(CLUSTER, host.clone(), host.clone()).of_all_nodes();
                let backups = Rc::clone(&clocks.backups);
                tasks.push(Box::pin(clocks::take_backups(archive.clone(), cluster, backups)));
            }
        }
        if node <= (self.seed % 2) as usize {
            let options = MaintenanceOptions {
                retention: self.retention,
                index_interval: Duration::from_secs(2),
                verify_interval: Duration::from_secs(4),
                read_everything_interval: Duration::from_secs(30),
                snapshots: SnapshotPolicy {
                    log_bytes_min: 200 << 10,
                    age_max: Duration::from_secs(20),
                },
                ..MaintenanceOptions::default()
            };
            // Only a view of all nodes can raise every partition's clock.
            let all = || Rc::new(Shards::new(CLUSTER, host.clone(), host.clone()).of_all_nodes());
            let cluster = if self.clocks.is_some() { all() } else { cluster };
            let maintenance = Maintenance::new(archive, cluster, options);
            tasks.push(Box::pin(async move { maintenance.run().await }));
        }
        Box::new(Process::new(host, tasks))
    }

    /// Why the run is not over yet.
    pub(super) fn what_is_left(&self) -> Option<String> {
        (!self.is_finished)
            .then(|| "the archive does not reach the last write".to_owned())
            .or_else(|| self.restoring.as_ref()?.borrow().what_is_left())
    }

    /// The archive as a reader without faults sees it.
    fn reader(&mut self, now: u64) -> Archive {
        let host =
            Host::new(0, Rc::clone(&self.shared), self.random.bits(), Nanos(0), unix_micros(now));
        Archive::new(Rc::new(self.objects.clone()), Rc::new(host)).with_limits(LIMITS)
    }

    /// Restores the table to random times, among them the edges of its windows and the commit times of transactions.
    /// The table began with the `founded` groups. Returns how many times were restorable.
    fn check_restores(
        &mut self,
        (archive, timeline): (&Archive, &Timeline),
        (founded, has_transactions): (&BTreeSet<GroupId>, bool),
        count: usize,
        now: u64,
    ) -> Result<u64, String> {
        let mut edges: Vec<u64> =
            timeline.windows().iter().flat_map(|it| [it.from_micros, it.until_micros]).collect();
        let commits = self.chosen.commit_times();
        for _ in 0..commits.len().min(2) {
            edges.push(commits[self.random.below(commits.len())]);
        }
        let mut restored = 0;
        for _ in 0..count {
            let edge = edges.get(self.random.below(2 * edges.len() + 1)).copied();
            let time_micros =
                edge.unwrap_or_else(|| unix_micros(between(&mut self.random, 0, now)));
            let at = format!("a restore to {} µs", time_micros - START_MICROS.min(time_micros));
            let is_offered = timeline
                .windows()
                .iter()
                .any(|it| (it.from_micros..=it.until_micros).contains(&time_micros));
            let replay = match finish(archive.replay(timeline, time_micros)) {
                Ok(replay) => replay,
                Err(_) if !is_offered => continue,
                Err(error) => return Err(format!("{at} fails: {error}")),
            };
            if has_transactions {
                let batches =
                    finish(batches(&replay)).map_err(|error| format!("{at} fails: {error}"))?;
                transactions::check_restored(batches.iter().flat_map(Batch::iter))
                    .map_err(|problem| format!("{at} gives {problem}"))?;
            }
            let totals = replay.totals();
            let (found, expected) = (
                Contents { items: totals.items, digest: totals.digest },
                self.chosen.contents_at(founded, time_micros),
            );
            if found != expected {
                return Err(format!("{at} gives {found:?}, and the chosen history {expected:?}"));
            }
            restored += 1;
        }
        Ok(restored)
    }

    /// Checks the bases that pumps have read, and that no full disk keeps a cursor from moving (**Rule (trim space)**).
    fn check_exchanges(&self, stats: &mut Stats) -> Result<(), String> {
        for exchange in std::mem::take(&mut self.shared.borrow_mut().exchanges) {
            match exchange {
                (FeedRequest::Read { group, .. }, Ok(reply)) => Records(&reply.records)
                    .flatten()
                    .filter(|record| record.control().is_some_and(|it| it.event == Event::Copy))
                    .try_for_each(|copy| self.chosen.check_copy(GroupId(group), copy))?,
                (
                    FeedRequest::Command { group, command: FeedCommand::Advance { .. }, .. },
                    Err((Some(ErrorCode::DiskFull), _)),
                ) => return Err(format!("a full disk keeps group {group} from trimming its feed")),
                (FeedRequest::Command { command, .. }, Ok(_)) => match command {
                    FeedCommand::ReadBase { hash: 0 } => stats.unlogged_bases_begun += 1,
                    FeedCommand::CompleteBase { .. } => stats.unlogged_bases += 1,
                    _ => {}
                },
                _ => {}
            }
        }
        Ok(())
    }

    /// Without a budget there is no gap, and only what has left the retention period expires (**Rule (retention)**).
    fn check_window(&mut self, timeline: &Timeline, now: u64) -> Result<(), String> {
        self.first_micros = self.first_micros.or(timeline.earliest_micros());
        let Some(first_micros) = self.first_micros.filter(|_| self.budget_bytes == UNLIMITED_BYTES)
        else {
            return Ok(());
        };
        let kept_micros =
            first_micros.max(unix_micros(now + SECOND) - self.retention.as_micros() as u64);
        match timeline.windows() {
            [window] if window.from_micros <= kept_micros => Ok(()),
            windows => Err(format!(
                "all times from {kept_micros} on should be restorable, not {windows:?}"
            )),
        }
    }
}

impl World {
    /// Tells the pumps where their nodes are, which tables exist, and whether the store works.
    pub(super) fn inform_pumps(&mut self) {
        let Some(archiving) = &self.archiving else { return };
        let tables = self.work.table.iter().chain(&self.work.passing.table);
        let definition = |table: &TableDescription| Definition {
            record: table.record(),
            settings: TableSettings::default(),
        };
        let has_faults = self.now < self.healed_at;
        let exchanges = archiving.shared.take().exchanges;
        *archiving.shared.borrow_mut() = Shared {
            exchanges,
            shards: self.shards_by_node(),
            tables: tables.map(definition).collect(),
            has_second_table: self.options.restores,
            favoured_table: self.work.table.as_ref().map(|it| it.id.0).filter(|_| {
                archiving.restoring.as_ref().is_some_and(|it| it.borrow().delays_other_tables())
            }),
            restored_tables: (archiving.restoring.iter())
                .flat_map(|it| Vec::from_iter(it.borrow().restored.tables.keys().copied()))
                .collect(),
            is_store_down: has_faults && archiving.outages.iter().any(|it| it.contains(&self.now)),
            has_faults,
        };
    }

    /// Five times a second.
    pub(super) fn look_at_archive(&mut self) {
        self.inform_pumps();
        let archiving = self.archiving.as_mut().expect("it archives");
        if archiving.disk_bytes.take_if(|_| self.now >= self.healed_at).is_some() {
            self.nodes.iter_mut().for_each(|node| node.disk.set_full(false));
        }
        for pump in self.pumps() {
            let archiving = self.archiving.as_mut().expect("it has pumps");
            let has_faults = self.now < self.healed_at;
            if archiving.what_is_left().is_none() || has_faults && archiving.random.chance(1, 100) {
                self.kill_role(pump);
            } else if !has_faults || archiving.random.chance(1, 3) {
                self.start_role(pump);
            }
        }
        if let Err(message) = self
            .check_restored_tables()
            .and_then(|()| self.check_plan_runs())
            .and_then(|()| self.check_rollback())
        {
            self.fail(FailureKind::Archive, message);
        }
        if let Err(message) = self.check_backups().and_then(|()| self.check_heartbeats()) {
            return self.fail(FailureKind::Archive, message);
        }
        let is_ending = self.now > self.options.nanos + QUIET_NANOS;
        if self.now.is_multiple_of(if is_ending { SECOND } else { CHECK_NANOS })
            && let Err(message) = self.check_archive().and_then(|()| self.check_restored_archives())
        {
            self.fail(FailureKind::Archive, message);
        }
    }

    fn check_archive(&mut self) -> Result<(), String> {
        let (Some(archiving), Some(table)) = (&mut self.archiving, &self.work.table) else {
            return Ok(());
        };
        if archiving.is_finished {
            return Ok(());
        }
        let (archive, key) =
            (archiving.reader(self.now), TableKey { cluster: CLUSTER, id: table.id.0 });
        let timeline = finish(archive.timeline(key)).map_err(|error| error.to_string())?;
        archiving.is_finished = timeline.latest_micros()
            >= Some(unix_micros(self.options.nanos + QUIET_NANOS))
            && archiving.clocks.as_ref().is_none_or(|it| it.has_last_backup);
        self.stats.archive_gaps = self.stats.archive_gaps.max(timeline.gaps().len() as u64);
        self.trace.say(self.now, || {
            format!("restorable: {:?}; gaps: {:?}", timeline.windows(), timeline.gaps())
        });
        // A forged item may be in a base or a digest. If it has reached most replicas, no base is ever accepted.
        if self.agreement.expects_differences() {
            archiving.is_finished = self.now > self.options.nanos + QUIET_NANOS;
            return Ok(());
        }
        archiving.check_exchanges(&mut self.stats)?;
        let count = if archiving.is_finished { RESTORES.1 } else { RESTORES.0 };
        let founded = table.partitions.iter().map(|partition| partition.group).collect();
        let table = (&founded, archiving.has_transactions);
        self.stats.restores +=
            archiving.check_restores((&archive, &timeline), table, count, self.now)?;
        archiving.check_window(&timeline, self.now)?;
        let (mut mismatches, mut problems) = (timeline.mismatches(), timeline.problems());
        if archiving.is_finished {
            let options = VerifyOptions { reads_everything: true, ..VerifyOptions::default() };
            let verified =
                finish(verify(&archive, key, options)).map_err(|error| error.to_string())?;
            self.stats.references_compared += verified.compared_partitions;
            (mismatches, problems) = (verified.mismatches, verified.problems);
        }
        check_findings(&mismatches, &problems)
    }
}

fn check_findings(mismatches: &[Mismatch], problems: &[String]) -> Result<(), String> {
    match (mismatches.first(), problems.first()) {
        (Some(mismatch), _) => Err(format!("the reference replica differs: {mismatch}")),
        (_, Some(problem)) => Err(format!("verification reports: {problem}")),
        (None, None) => Ok(()),
    }
}
