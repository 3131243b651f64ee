//! The pump: moves the feeds of the partitions that its node leads into the archive.
//!
//! ```text
//!   List ─► Begin ─► Copy …      Tick ─► Read ─► check ─► upload ─► download ─► confirm ─► Advance ─► trim
//!           └─ once a run ─┘     └──────── one segment a table and interval ─┘  └─ by partition ─────────┘
//! ```
//!
//! The pump keeps nothing durable, and delivers at least once: it may die at any step, and two pumps may serve one
//! partition. `state` decides which jobs are due, and `jobs` and `deliver` do them. `idle` replaces the ticks and
//! segments of all unchanged tables with one heartbeat. `unlogged` replaces the copy sweep of a restored table.

mod deliver;
mod fork;
mod idle;
mod jobs;
mod state;
mod unlogged;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{Archive, Error, GapCause, timeout};
use forebay_core::changes::feed::FeedStatus;
use forebay_core::ids::TableId;
use forebay_core::message::{FeedCommand, FeedReply, FeedRequest, IDLE_MARGIN_MICROS};
use futures_util::StreamExt;
use futures_util::future::{Either, select};
use futures_util::stream::FuturesUnordered;
use state::{Job, Partition, PartitionId, State, Table};
use tokio::sync::Semaphore;

use super::time::ClusterTime;
use crate::archiver::Shards;
use crate::runtime::ClusterError;

/// Segments in memory at once.
const DELIVERIES_MAX: usize = 16;
/// Partitions that copy their bases at once.
const COPIES_MAX: usize = 8;

/// With more tables, a heartbeat flushes the idle ones sooner than their own segments would.
const FLUSH_TICKS_MAX: usize = 64;
/// The turn of a pump for one table, at first: a client waits for it.
const HURRIED_TURN: Duration = Duration::from_millis(2);
const HURRY: Duration = Duration::from_millis(500);
/// How long the pump sleeps while no table has work.
const IDLE_TURN: Duration = Duration::from_millis(250);

/// The pace and limits of a [`Pump`].
#[derive(Clone, Copy, Debug)]
pub struct PumpOptions {
    /// How often each changing table gets a segment, and the idle ones a heartbeat. It bounds what the loss of the cluster can lose.
    pub interval: Duration,
    /// A segment is written early when so many bytes wait, and ends at about this size.
    pub segment_bytes: usize,
    /// The backlog at which a partition stops its feed, leaving a gap. It applies to new runs.
    pub budget_bytes: u64,
    /// The rate of all copy sweeps together.
    pub copy_bytes_per_second: u64,
    /// How long to wait for a shard's reply.
    pub request_timeout: Duration,
    /// Ignore all other tables.
    pub only_table: Option<TableId>,
    /// The cluster has left another folder, whose runs the pump must replace.
    pub has_forked: bool,
}

impl Default for PumpOptions {
    fn default() -> PumpOptions {
        PumpOptions {
            interval: Duration::from_secs(10),
            segment_bytes: 8 << 20,
            budget_bytes: 4 << 30,
            copy_bytes_per_second: 16 << 20,
            request_timeout: Duration::from_secs(2),
            only_table: None,
            has_forked: false,
        }
    }
}

/// A pump's view of the partitions that it serves.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PumpStats {
    /// By id.
    pub tables: Vec<TableStats>,
    /// A current failure that belongs to no table.
    pub last_error: Option<String>,
}

/// One table in [`PumpStats`]. Counters restart when the node has led none of its partitions for a moment.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TableStats {
    /// The table's id.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// False if it has opted out, and no backup needs it.
    pub is_archived: bool,
    /// The partitions that the node leads.
    pub partitions: u64,
    /// Those whose base is incomplete.
    pub copying_partitions: u64,
    /// Those in a gap: their run has stopped, and no other has begun.
    pub stopped_partitions: u64,
    /// The longest time for which a partition's writes are not known to be archived.
    pub lag_micros: u64,
    /// The records that the partitions store.
    pub backlog_bytes: u64,
    /// The largest share of its budget that a partition uses. At 1, a gap begins.
    pub budget_used: f64,
    /// Counts the runs that stopped, by cause.
    pub gaps: BTreeMap<GapCause, u64>,
    /// Counts segments.
    pub uploaded_segments: u64,
    /// Counts their records.
    pub uploaded_records: u64,
    /// Counts their stored bytes.
    pub uploaded_bytes: u64,
    /// A current failure; None once the step succeeds.
    pub last_error: Option<String>,
}

/// Why a job ended early. The greater matters more.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Failure {
    /// The pump's knowledge is outdated, or a replica lags. The job is retried soon, without a report.
    Stale,
    Error(String),
}

impl From<ClusterError> for Failure {
    fn from(error: ClusterError) -> Failure {
        match error {
            ClusterError::Stale => Failure::Stale,
            ClusterError::Failed(_, error) => Failure::Error(error),
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Error(error.to_string())
    }
}

/// For a job of which only some run at once: the index of its queue, and that number.
fn scarce(job: Job) -> Option<(usize, usize)> {
    match job {
        Job::Deliver(_) => Some((0, DELIVERIES_MAX)),
        Job::Copy(_) => Some((1, COPIES_MAX)),
        _ => None,
    }
}

/// The service that uploads one node's feeds. Share it by reference or `Rc` between [`Pump::run`] and other calls on the same thread.
pub struct Pump {
    archive: Archive,
    time: Rc<ClusterTime>,
    cluster: Rc<Shards>,
    options: PumpOptions,
    started_at: Duration,
    state: RefCell<State>,
    /// The segments in flight beyond one for each table.
    lanes: Semaphore,
}

impl Pump {
    /// It does nothing until [`Pump::run`] is polled.
    pub fn new(mut archive: Archive, cluster: Rc<Shards>, options: PumpOptions) -> Pump {
        let time = ClusterTime::install(&mut archive);
        let started_at = archive.runtime().elapsed();
        let lanes = Semaphore::new(
            (archive.limits.sort_bytes / options.segment_bytes.max(1)).saturating_sub(1),
        );
        Pump { archive, time, cluster, options, started_at, lanes, state: RefCell::default() }
    }

    /// Never returns. The future may be dropped at any time.
    pub async fn run(&self) {
        let runtime = &**self.archive.runtime();
        let (mut running, mut resting) = (BTreeSet::new(), BTreeMap::new());
        let mut jobs = FuturesUnordered::new();
        let start = |job: Job| async move { (job, self.work(job).await) };
        loop {
            // `due_jobs` consumes the news.
            let has_news = self.has_news();
            let (due, mut queues) = self.due_jobs(&running, &mut resting);
            running.extend(due.iter().copied());
            jobs.extend(due.into_iter().map(start));
            let is_idle = !has_news && running.iter().all(|it| it.table().is_none());
            let mut turn = runtime.sleep(if is_idle { self.idle_turn() } else { self.turn() });
            loop {
                match select(&mut turn, jobs.next()).await {
                    Either::Left(_) => break,
                    Either::Right((None, _)) => break turn.await,
                    Either::Right((Some((job, result)), _)) => {
                        // Neither a queued job nor a busy table's next segment waits for the next turn.
                        let queue = scarce(job).filter(|_| result.is_ok());
                        let next = queue.and_then(|(index, _)| queues[index].pop_front());
                        let continues =
                            matches!(job, Job::Deliver(_)) && result.is_ok() && next.is_none();
                        running.extend(next);
                        jobs.extend(next.map(start));
                        running.remove(&job);
                        resting.insert(job, runtime.elapsed() + self.finished(job, result));
                        if continues || is_idle && self.has_news() {
                            break;
                        }
                    }
                }
            }
        }
    }

    /// Waits until the archive has every write that the pump's partitions, of one table or all, acknowledged before
    /// this call. [`Pump::run`] must be polled meanwhile. The error names what is missing after `patience`.
    pub async fn flush(&self, table: Option<TableId>, patience: Duration) -> Result<(), Error> {
        let runtime = &**self.archive.runtime();
        let deadline = runtime.elapsed().saturating_add(patience);
        let round = self.state.borrow_mut().next_round();
        let began_micros = runtime.now_micros();
        let mut vouch_at = runtime.elapsed() + Duration::from_micros(IDLE_MARGIN_MICROS);
        while let Some(missing) = self.unflushed(table, round, began_micros) {
            if runtime.elapsed() >= vouch_at {
                let state = &mut *self.state.borrow_mut();
                state.pulse.round = state.next_round();
                vouch_at += self.turn() * 5;
            }
            if runtime.elapsed() >= deadline {
                return Err(Error::Behind(missing));
            }
            runtime.sleep(self.turn() / 4).await;
        }
        Ok(())
    }

    /// The statistics now.
    #[must_use]
    pub fn stats(&self) -> PumpStats {
        let (state, now_micros) = (self.state.borrow(), self.archive.runtime().now_micros());
        let tables = state.tables.keys().map(|id| state.table_stats(*id, now_micros)).collect();
        let last_error = state.error_of(None);
        PumpStats { tables, last_error }
    }

    /// How often the pump looks for work.
    fn turn(&self) -> Duration {
        if self.options.only_table.is_some()
            && self.archive.runtime().elapsed() < self.started_at + HURRY
        {
            return HURRIED_TURN;
        }
        (self.options.interval / 4).clamp(Duration::from_millis(4), Duration::from_millis(100))
    }

    /// How often the pump looks for work while no table has any. A client waits for a pump of one table.
    fn idle_turn(&self) -> Duration {
        match self.options.only_table {
            Some(_) => self.turn(),
            None => IDLE_TURN.min(self.options.interval / 4).max(self.turn()),
        }
    }

    fn has_news(&self) -> bool {
        !self.state.borrow().awake.is_empty()
    }

    /// The jobs to start, and the queues of those that wait for a [`scarce`] place. `resting` has the time from which
    /// each job may run.
    fn due_jobs(
        &self,
        running: &BTreeSet<Job>,
        resting: &mut BTreeMap<Job, Duration>,
    ) -> (Vec<Job>, [VecDeque<Job>; 2]) {
        let (runtime, mut state) = (self.archive.runtime(), self.state.borrow_mut());
        let now = runtime.elapsed();
        state.start_interval(now, self.options.interval);
        let mut wanted = BTreeSet::from_iter(state.jobs(&self.options, runtime.now_micros()));
        let shards = self.cluster.shards();
        wanted.extend(state.needs_heartbeat(&shards).then_some(Job::Heartbeat));
        wanted.extend(shards.into_iter().map(Job::List).chain([Job::Requests, Job::Catalog]));
        // A failed heartbeat is repeated, but not while it waits for the shards.
        state.errors.retain(|job, _| wanted.contains(job) || *job == Job::Heartbeat);
        resting.retain(|job, until| *until > now || wanted.contains(job));

        // The job that has waited longest gets a scarce place first. A new job has waited for no time.
        let waiting = wanted.into_iter().filter(|job| !running.contains(job));
        let mut due = Vec::from_iter(waiting.map(|job| (*resting.entry(job).or_insert(now), job)));
        due.retain(|(since, _)| *since <= now);
        due.sort_unstable();
        let (mut starting, mut counts, mut queues) =
            (Vec::new(), [0; 2], [const { VecDeque::new() }; 2]);
        running.iter().filter_map(|job| scarce(*job)).for_each(|(index, _)| counts[index] += 1);
        for (_, job) in due {
            match scarce(job) {
                Some((index, limit)) if counts[index] >= limit => queues[index].push_back(job),
                place => {
                    place.into_iter().for_each(|(index, _)| counts[index] += 1);
                    starting.push(job);
                }
            }
        }
        (starting, queues)
    }

    /// Records a job's result, and returns how long the job rests.
    fn finished(&self, job: Job, result: Result<(), Failure>) -> Duration {
        let (interval, mut state) = (self.options.interval, self.state.borrow_mut());
        let retry = match result {
            Ok(()) => {
                state.errors.remove(&job);
                Duration::ZERO
            }
            Err(Failure::Stale) => self.turn(),
            Err(Failure::Error(error)) => {
                if !state.errors.values().any(|known| *known == error)
                    && !state.errors.contains_key(&job)
                {
                    tracing::warn!(?job, %error, "archiving failed, and will be retried");
                }
                state.errors.insert(job, error);
                (interval / 10).max(self.turn())
            }
        };
        retry.max(match job {
            Job::List(_) => self.turn() * 3 / 2,
            Job::Requests => interval / 2,
            Job::Catalog => interval / 5,
            Job::Describe(_) => self.turn() * 2,
            _ => Duration::ZERO,
        })
    }

    /// Asks for the ticks that a flush needs, and returns what it still waits for.
    fn unflushed(&self, only: Option<TableId>, round: u64, began_micros: u64) -> Option<String> {
        let (mut state, now_micros) =
            (self.state.borrow_mut(), self.archive.runtime().now_micros());
        let ids = state.tables.keys().copied().filter(|id| only.is_none_or(|it| it.0 == *id));
        let mut ids: Vec<_> = ids.collect();
        let spares_idle = ids.len() > FLUSH_TICKS_MAX;
        ids.retain(|id| {
            let table = state.table(*id).expect("it was just listed");
            let is_idle = table.partitions.values().all(|it| it.delivery.idle_micros.is_some());
            if spares_idle && is_idle && table.is_at_rest() {
                return table.partitions.values().any(|it| it.archived_micros < began_micros);
            }
            table.tick_round = table.tick_round.max(round);
            table.partitions.values_mut().for_each(|it| it.tick_until_closed(began_micros));
            true
        });
        let is_listed =
            |shard: &SocketAddr| state.listings.get(shard).is_some_and(|it| it.round >= round);
        let silent = self.cluster.shards().into_iter().find(|shard| !is_listed(shard));
        let unflushed = ids.into_iter().find_map(|id| state.unflushed(id, round, now_micros));
        unflushed.or(silent.map(|shard| format!("the shard at {shard} has not responded")))
    }

    fn with_table<T>(&self, id: u64, visit: impl FnOnce(&mut Table) -> T) -> Result<T, Failure> {
        self.state.borrow_mut().table(id).map(visit).ok_or(Failure::Stale)
    }

    fn with_partition<T>(
        &self,
        id: PartitionId,
        visit: impl FnOnce(&mut Partition) -> T,
    ) -> Result<T, Failure> {
        self.state.borrow_mut().partition(id).map(visit).ok_or(Failure::Stale)
    }

    async fn send(
        &self,
        shard: SocketAddr,
        request: FeedRequest,
    ) -> Result<FeedReply, ClusterError> {
        let reply = self.cluster.feed(shard, request);
        let reply = timeout(&**self.archive.runtime(), self.options.request_timeout, reply).await;
        reply
            .ok_or_else(|| ClusterError::failed(format!("the shard at {shard} does not respond")))?
    }

    /// Sends a command for a run, by default the current one, and returns the feed after it.
    async fn command(
        &self,
        id: PartitionId,
        incarnation: Option<u64>,
        command: FeedCommand,
    ) -> Result<FeedStatus, Failure> {
        let (shard, current) = self.with_partition(id, |it| (it.shard, it.incarnation()))?;
        let (group, incarnation) = (id.1, incarnation.or(current).ok_or(Failure::Stale)?);
        let mut reply =
            self.send(shard, FeedRequest::Command { group, incarnation, command }).await?;
        let feed = reply.partitions.pop().and_then(|it| it.feed).ok_or(Failure::Stale)?;
        let round = self.state.borrow_mut().next_round();
        // Replies to concurrent commands arrive in any order.
        let is_newest = self.with_partition(id, |partition| {
            partition.replied_round = round;
            partition.feed.as_ref().is_none_or(|known| known.head.position <= feed.head.position)
        })?;
        if is_newest {
            self.with_table(id.0, |table| table.update(group, Some(feed.clone())))?;
        }
        Ok(feed)
    }
}
