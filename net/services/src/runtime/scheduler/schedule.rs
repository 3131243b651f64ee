//! Decides which job steps next. It does no I/O, and the time is an argument.
//!
//! - A budget is time: a step costs its bytes, divided by the job's rate.
//! - Its table then waits that time for each table that uses the budget, so all get equal shares.
//! - The next turn goes to the table, and within it to the job, that has been ready longest.
//! - The rate of a job that is behind doubles at intervals. It spends no more time, so other tables lose nothing.
//! - A job that fails backs off without a turn, and one that hangs stops counting against its shard's limit.
//! - The kinds on the node's budget also share its memory. The next turn goes to the kind that has the fewest.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use forebay_core::key::hash_hint;

use super::{Budget, JobKind, JobSpec, JobStatus, SchedulerOptions};

/// Steps at once on one shard.
const SHARD_STEPS_MAX: usize = 8;
/// The same for the jobs of one kind, table and target, including their slow steps.
const TARGET_STEPS_MAX: usize = 4;
/// A longer step waits for something other than its shard: a throttled index, or another region.
const SLOW_STEP: Duration = Duration::from_millis(500);
/// How far all tables together may overdraw a budget. Without it, one table's large steps would hold up small ones.
const BURST: Duration = Duration::from_millis(250);
/// Timers are coarse, so shorter waits accumulate.
const WAIT_MIN: Duration = Duration::from_millis(5);
/// How often a job's rate doubles or halves.
const BOOST_INTERVAL: Duration = Duration::from_secs(2);
const BOOST_MAX: u64 = 8;
/// The first and the longest pause after a failure, on a shard's budget and on the node's.
const SHARD_BACKOFF: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(1)];
const NODE_BACKOFF: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(16)];
/// The latter grows by so many times the failed step's duration, because each attempt repeats its downloads.
const REPEAT_FACTOR: u32 = 8;

pub(super) type JobId = u64;
type PoolKey = (Budget, Option<JobKind>);

/// When a job may step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Turn {
    Now,
    /// It should request again after this time.
    After(Duration),
    /// It should request again when [`Schedule::next_beside`] names it.
    Queued,
}

#[derive(Debug)]
struct Entry {
    spec: JobSpec,
    is_queued: bool,
    bytes: u64,
    /// The share of its range that is done.
    done: f64,
    added_at: Duration,
    /// The first report of `done`, which includes the progress of earlier runs.
    first_done: Option<(Duration, f64)>,
    is_behind: bool,
    /// The factor of its rate, and when that was last reviewed.
    boost: (u64, Duration),
    /// Since when it has tried without progress.
    trying_since: Option<Duration>,
    /// The bytes of this step, and of the longest one that failed. Only reading further than that is progress.
    step_bytes: u64,
    failed_bytes: u64,
    /// Failures in a row.
    failures: u32,
    retry_at: Duration,
    error: Option<String>,
}

/// The jobs of one budget.
#[derive(Debug, Default)]
struct Pool {
    /// When its last step began.
    stepped_at: Duration,
    paid_until: Duration,
    tables: BTreeMap<String, Share>,
    /// With the start of each step.
    stepping: BTreeMap<JobId, Duration>,
}

/// One table's part of a pool.
#[derive(Debug, Default)]
struct Share {
    jobs: usize,
    /// It has paid for its steps then.
    ready_at: Duration,
    /// Until then it counts as using the budget.
    active_until: Duration,
    queue: VecDeque<JobId>,
}

/// A node's jobs, their turns and their budgets.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    pub(super) options: SchedulerOptions,
    last_id: JobId,
    jobs: BTreeMap<JobId, Entry>,
    pools: BTreeMap<PoolKey, Pool>,
}

impl Entry {
    fn is_on_shard(&self) -> bool {
        matches!(self.spec.budget, Budget::Shard(_))
    }

    fn pool(&self) -> PoolKey {
        (self.spec.budget, (!self.is_on_shard()).then_some(self.spec.kind))
    }

    fn time_left(&self, now: Duration) -> Option<Duration> {
        let (since, first) = self.first_done.filter(|(_, first)| self.done > *first)?;
        let seconds = now.saturating_sub(since).as_secs_f64();
        Duration::try_from_secs_f64(seconds * (1.0 - self.done) / (self.done - first)).ok()
    }

    fn review_boost(&mut self, now: Duration) {
        let (factor, at) = self.boost;
        if now >= at + BOOST_INTERVAL {
            let age = now.saturating_sub(self.added_at);
            let total = age.saturating_add(self.time_left(now).unwrap_or_default());
            let is_behind = self.is_behind || self.spec.deadline.is_some_and(|it| total > it);
            let factor = if is_behind && self.failures == 0 { factor * 2 } else { factor / 2 };
            self.boost = (factor.clamp(1, BOOST_MAX), now);
        }
    }

    fn note_progress(&mut self, now: Duration) {
        (self.trying_since, self.error) = (self.trying_since.and(Some(now)), None);
    }
}

impl Pool {
    fn share(&mut self, job: &Entry) -> &mut Share {
        self.tables.get_mut(&job.spec.table).expect("it counts the job")
    }

    /// How long the job's table has to wait.
    fn debt(&self, job: &Entry, now: Duration) -> Duration {
        let until =
            self.tables[&job.spec.table].ready_at.max(self.paid_until.saturating_sub(BURST));
        Some(until.saturating_sub(now)).filter(|it| *it >= WAIT_MIN).unwrap_or_default()
    }
}

impl Schedule {
    pub(super) fn new(options: SchedulerOptions) -> Schedule {
        Schedule { options, ..Schedule::default() }
    }

    pub(super) fn add(&mut self, spec: JobSpec, now: Duration) -> JobId {
        self.last_id += 1;
        let job = Entry {
            spec,
            is_queued: false,
            bytes: 0,
            done: 0.0,
            added_at: now,
            first_done: None,
            is_behind: false,
            boost: (1, now),
            trying_since: None,
            step_bytes: 0,
            failed_bytes: 0,
            failures: 0,
            retry_at: now,
            error: None,
        };
        self.jobs.insert(self.last_id, job);
        let (job, pool) = self.entry(self.last_id);
        let new = Share { ready_at: now, ..Share::default() };
        pool.tables.entry(job.spec.table.clone()).or_insert(new).jobs += 1;
        self.last_id
    }

    pub(super) fn remove(&mut self, id: JobId) {
        self.release(id);
        let (job, pool) = self.entry(id);
        pool.share(job).jobs -= 1;
        if pool.share(job).jobs == 0 {
            pool.tables.remove(&job.spec.table);
        }
        self.jobs.remove(&id);
    }

    fn entry(&mut self, id: JobId) -> (&mut Entry, &mut Pool) {
        let job = self.jobs.get_mut(&id).expect("its handle exists");
        let pool = self.pools.entry(job.pool()).or_default();
        (job, pool)
    }

    /// Queues the job, and begins its step if its turn has come.
    pub(super) fn request(&mut self, id: JobId, now: Duration) -> Turn {
        let node_steps_max = match self.jobs[&id].spec.budget {
            Budget::Light { steps_max, .. } => steps_max,
            _ => self.options.node_steps_max,
        };
        let (job, pool) = self.entry(id);
        if now < job.retry_at {
            return Turn::After(job.retry_at - now);
        }
        if !std::mem::replace(&mut job.is_queued, true) {
            pool.share(job).queue.push_back(id);
        }
        if self.next(id) != Some(id) {
            return Turn::Queued;
        }
        let (job, pool) = self.entry(id);
        if !job.is_on_shard() && pool.stepping.len() >= node_steps_max {
            return Turn::Queued;
        }
        let fast = pool.stepping.values().map(|since| (*since + SLOW_STEP).saturating_sub(now));
        let fast = fast.filter(|left| !left.is_zero());
        let is_full = fast.clone().count() >= SHARD_STEPS_MAX;
        let wait = fast.min().filter(|_| is_full).unwrap_or_default().max(pool.debt(job, now));
        // A long step pays as it goes, and keeps its budget in debt.
        if job.is_on_shard() && !wait.is_zero() {
            return Turn::After(wait);
        }
        pool.share(job).ready_at = pool.share(job).ready_at.max(now);
        pool.share(job).queue.retain(|it| *it != id);
        pool.stepping.insert(id, now);
        pool.stepped_at = now;
        (job.is_queued, job.step_bytes) = (false, 0);
        job.trying_since.get_or_insert(now);
        Turn::Now
    }

    /// The job that is next in line on this job's budget, if that is another one.
    pub(super) fn next_beside(&self, id: JobId) -> Option<JobId> {
        self.next(id).filter(|next| *next != id)
    }

    fn next(&self, beside: JobId) -> Option<JobId> {
        let (key, steps_max) = (self.jobs[&beside].pool(), self.options.node_steps_max);
        let is_on_node = |(budget, _): &PoolKey| matches!(budget, Budget::Node { .. });
        if !is_on_node(&key) {
            return self.next_in(&self.pools[&key]);
        }
        let pools = self.pools.iter().filter(|(key, _)| is_on_node(key));
        let is_full = pools.clone().map(|(_, pool)| pool.stepping.len()).sum::<usize>() > steps_max;
        // A small job is one turn, for which a restore must not wait.
        let pools = pools
            .filter(|((_, kind), pool)| {
                !is_full || *kind == Some(JobKind::Restore) && pool.stepping.is_empty()
            })
            .map(|(_, pool)| pool);
        let waiting =
            pools.filter_map(|it| Some((it.stepping.len(), it.stepped_at, self.next_in(it)?)));
        waiting.min().map(|(_, _, id)| id)
    }

    fn next_in(&self, pool: &Pool) -> Option<JobId> {
        let target = |id: &JobId| {
            let JobSpec { kind, table, target, .. } = &self.jobs[id].spec;
            (kind, table, target)
        };
        let mut steps = BTreeMap::<_, usize>::new();
        pool.stepping.keys().for_each(|id| *steps.entry(target(id)).or_default() += 1);
        let may_step = |id: &&JobId| {
            !self.jobs[id].is_on_shard()
                || steps.get(&target(id)).is_none_or(|it| *it < TARGET_STEPS_MAX)
        };
        let mut best = None;
        for share in pool.tables.values() {
            if best.is_none_or(|(ready_at, _)| share.ready_at < ready_at) {
                best = share.queue.iter().find(may_step).map(|id| (share.ready_at, *id)).or(best);
            }
        }
        best.map(|(_, id)| id)
    }

    /// Returns how long the budget takes to cover what was charged.
    pub(super) fn charge(&mut self, id: JobId, bytes: u64, now: Duration) -> Duration {
        let shard_rate = self.jobs[&id].spec.kind.bytes_per_second(&self.options);
        let (job, pool) = self.entry(id);
        (job.bytes, job.step_bytes) = (job.bytes + bytes, job.step_bytes + bytes);
        if bytes > 0 && !job.is_on_shard() && job.step_bytes > job.failed_bytes {
            job.note_progress(now);
        }
        job.review_boost(now);
        let rate = match job.spec.budget {
            Budget::Shard(_) => shard_rate,
            Budget::Node { bytes_per_second } | Budget::Light { bytes_per_second, .. } => {
                bytes_per_second
            }
        };
        let rate = rate.max(1).saturating_mul(job.boost.0);
        let cost = Duration::from_micros(bytes.saturating_mul(1_000_000) / rate);
        pool.paid_until = pool.paid_until.max(now) + cost;
        let others = pool
            .tables
            .iter()
            .filter(|(name, it)| now < it.active_until && **name != job.spec.table);
        let wait = cost * (others.count() as u32 + 1);
        // The step's own duration counts, so that slow reads do not lower the rate.
        let began = pool.stepping.get(&id).map_or(now, |it| now.saturating_sub(wait).max(*it));
        let share = pool.share(job);
        share.ready_at = share.ready_at.max(began) + wait;
        share.active_until = share.ready_at + wait;
        pool.debt(job, now)
    }

    pub(super) fn reach(&mut self, id: JobId, key: &[u8], now: Duration) {
        let (first, last) = self.jobs[&id].spec.hashes;
        let passed = hash_hint(key).saturating_sub(first);
        self.set_done(id, passed as f64 / last.saturating_sub(first).max(1) as f64, now);
    }

    pub(super) fn set_done(&mut self, id: JobId, share: f64, now: Duration) {
        let (job, share) = (self.entry(id).0, share.min(1.0));
        job.first_done.get_or_insert((now, share));
        if share > job.done {
            // Unrelated failures during a step of several days must not add up to hours of back-off.
            (job.done, job.failures) = (share, 0);
            job.note_progress(now);
        }
    }

    pub(super) fn set_behind(&mut self, id: JobId, is_behind: bool) {
        self.entry(id).0.is_behind = is_behind;
    }

    /// Notes a step's outcome.
    pub(super) fn finish(&mut self, id: JobId, error: Option<String>, now: Duration) {
        let (job, pool) = self.entry(id);
        if error.is_some() {
            let [first, longest] = if job.is_on_shard() { SHARD_BACKOFF } else { NODE_BACKOFF };
            let began = pool.stepping.get(&id).filter(|_| !job.is_on_shard()).unwrap_or(&now);
            let longest = longest + now.saturating_sub(*began) * REPEAT_FACTOR;
            job.retry_at = now + longest.min(first * (1 << job.failures.min(16)));
            job.failures = job.failures.saturating_add(1);
            job.failed_bytes = job.failed_bytes.max(job.step_bytes);
        } else {
            (job.failures, job.failed_bytes, job.trying_since) = (0, 0, None);
        }
        job.error = error;
    }

    /// Ends the job's step, or its wait for one.
    pub(super) fn release(&mut self, id: JobId) {
        let (job, pool) = self.entry(id);
        pool.stepping.remove(&id);
        if std::mem::take(&mut job.is_queued) {
            pool.share(job).queue.retain(|it| *it != id);
        }
    }

    pub(super) fn statuses(&self, now: Duration) -> Vec<JobStatus> {
        let status = |job: &Entry| {
            let JobSpec { kind, table, target, hashes: (first, last), .. } = job.spec.clone();
            let seconds = now.saturating_sub(job.added_at).as_secs_f64().max(1.0);
            JobStatus {
                kind: kind.name().to_owned(),
                table,
                target,
                ranges: 1,
                share_left: (1.0 - job.done) * last.saturating_sub(first) as f64 / u64::MAX as f64,
                bytes: job.bytes,
                bytes_per_second: (job.bytes as f64 / seconds) as u64,
                seconds_left: job.time_left(now).map(|left| left.as_secs()),
                is_behind: job.boost.0 > 1,
                stalled_seconds: job.trying_since.map_or(0, |it| now.saturating_sub(it).as_secs()),
                error: job.error.clone(),
            }
        };
        self.jobs.values().map(status).collect()
    }
}
