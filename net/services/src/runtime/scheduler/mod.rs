//! A node's scheduler: decides when each background job takes its next step.
//!
//! ```text
//!   JobSet: a task for each key range ─► Job::step ─► waits for a turn ─► reads, writes, stores its progress ─► …
//!                                            └─ bytes, progress, errors ─► Schedule ─► `forebay jobs`, alerts
//! ```
//!
//! The scheduler stores nothing. A job keeps its progress beside its data, so that any node can resume it.
//!
//! | module | job |
//! |---|---|
//! | `spec` | describes a job, and its status |
//! | `schedule` | the state machine: turns, budgets, back-off |
//! | `set` | runs one task for each job that is due |
//! | `partitions` | the same for the jobs that the led partitions need |
//! | this one | shares the state machine between a node's threads, and does the waiting |
//!
//! Backups, restores, exports, imports and the archive's verifications run in *slots*. Each kind may use one for every
//! four shards, at least two and at most eight. All kinds together may use one more, and a restore always gets one. The
//! job with the fewest running tasks comes first.

mod partitions;
mod schedule;
mod set;
mod spec;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use forebay_archive::{LocalBoxFuture, Meter, Runtime, timeout};
use tokio::sync::Notify;

use super::ClusterError;
use schedule::{JobId, Schedule, Turn};
pub use set::JobSet;
pub use spec::{Budget, JobKind, JobSpec, JobStatus, SchedulerOptions, hashes};

/// What a job is charged for these keys and values.
pub(crate) fn bytes_of(rows: &[(Vec<u8>, Vec<u8>)]) -> u64 {
    rows.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum()
}

/// Clones share one schedule. All threads that use it need runtimes with the same [`Runtime::elapsed`].
#[derive(Clone, Debug, Default)]
pub struct Scheduler(Arc<Mutex<Shared>>);

#[derive(Debug, Default)]
struct Shared {
    schedule: Schedule,
    wakers: BTreeMap<JobId, Arc<Notify>>,
    /// See [`Job::monitored_step`].
    failures: BTreeMap<JobId, String>,
}

impl Scheduler {
    /// A scheduler without jobs.
    #[must_use]
    pub fn new(options: SchedulerOptions) -> Scheduler {
        let shared = Shared { schedule: Schedule::new(options), ..Shared::default() };
        Scheduler(Arc::new(Mutex::new(shared)))
    }

    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn options(&self) -> SchedulerOptions {
        self.lock().schedule.options
    }

    /// A current failure of a [monitored step](Job::monitored_step).
    pub(crate) fn failure(&self) -> Option<String> {
        self.lock().failures.values().next().cloned()
    }

    /// Adds a job. Dropping the result ends it.
    #[must_use]
    pub fn job(&self, runtime: &Rc<dyn Runtime>, spec: JobSpec) -> Job {
        let (mut shared, waker) = (self.lock(), Arc::<Notify>::default());
        let id = shared.schedule.add(spec, runtime.elapsed());
        shared.wakers.insert(id, Arc::clone(&waker));
        let entry = Arc::new(Registration { scheduler: self.clone(), id, waker });
        Job { entry, runtime: Rc::clone(runtime) }
    }

    /// The jobs, with those that differ only in their ranges combined.
    #[must_use]
    pub fn statuses(&self, now: Duration) -> Vec<JobStatus> {
        JobStatus::combine(self.lock().schedule.statuses(now))
    }
}

struct Registration {
    scheduler: Scheduler,
    id: JobId,
    waker: Arc<Notify>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut shared = self.scheduler.lock();
        shared.schedule.remove(self.id);
        shared.wakers.remove(&self.id);
        shared.failures.remove(&self.id);
    }
}

/// One pass over one key range. It ends when its last clone is dropped.
#[derive(Clone)]
pub struct Job {
    entry: Arc<Registration>,
    runtime: Rc<dyn Runtime>,
}

/// Frees the turn, also if the step is cancelled or panics.
struct Stepping<'a>(&'a Job);

impl Drop for Stepping<'_> {
    fn drop(&mut self) {
        self.0.update_and_wake(|schedule, id, _| schedule.release(id));
    }
}

impl Job {
    fn update<T>(&self, change: impl FnOnce(&mut Schedule, JobId, Duration) -> T) -> T {
        let now = self.runtime.elapsed();
        change(&mut self.entry.scheduler.lock().schedule, self.entry.id, now)
    }

    /// Only the job that is next in line has a timer, so every change of the order wakes that job.
    fn update_and_wake<T>(&self, change: impl FnOnce(&mut Schedule, JobId, Duration) -> T) -> T {
        let (result, next) = self.update(|it, id, now| (change(it, id, now), it.next_beside(id)));
        let waker = next.and_then(|id| self.entry.scheduler.lock().wakers.get(&id).cloned());
        waker.inspect(|it| it.notify_one());
        result
    }

    /// Waits for a turn, and runs `work`. After an error, the next step backs off. A job takes one step at a time.
    pub async fn step<T, E: Display>(
        &self,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let _stepping = Stepping(self);
        loop {
            let woken = self.entry.waker.notified();
            match self.update_and_wake(Schedule::request) {
                Turn::Now => break,
                Turn::After(wait) => _ = timeout(&*self.runtime, wait, woken).await,
                Turn::Queued => woken.await,
            }
        }
        let result = work.await;
        let error = result.as_ref().err().map(ToString::to_string);
        self.update(|schedule, id, now| schedule.finish(id, error, now));
        result
    }

    /// The same for work within the cluster. Until it succeeds again, a failure shows in the node's health; a throttle or
    /// a change of leader does not.
    pub(crate) async fn monitored_step<T>(
        &self,
        work: impl Future<Output = Result<T, ClusterError>>,
    ) -> Result<T, ClusterError> {
        let result = self.step(work).await;
        let failures = &mut self.entry.scheduler.lock().failures;
        match &result {
            Ok(_) => _ = failures.remove(&self.entry.id),
            Err(ClusterError::Failed(_, error)) => {
                if failures.is_empty() {
                    tracing::warn!(%error, "a backfill or a sweep failed, and will be retried");
                }
                failures.insert(self.entry.id, error.clone());
            }
            Err(ClusterError::Stale) => {}
        }
        result
    }

    /// Counts bytes that were read or written. They delay the next turns on the job's budget.
    pub fn charge(&self, bytes: u64) {
        self.update_and_wake(|schedule, id, now| schedule.charge(id, bytes, now));
    }

    /// The same within a long step: it waits until the budget has covered them.
    pub async fn pay(&self, bytes: u64) {
        let wait = self.update_and_wake(|schedule, id, now| schedule.charge(id, bytes, now));
        if !wait.is_zero() {
            self.runtime.sleep(wait).await;
        }
    }

    /// Notes that the job is done up to this encoded key.
    pub fn reach(&self, key: &[u8]) {
        self.update(|schedule, id, now| schedule.reach(id, key, now));
    }

    /// The same for a job that counts items or bytes.
    pub fn set_done(&self, done: u64, total: u64) {
        let share = done as f64 / total.max(1) as f64;
        self.update(|schedule, id, now| schedule.set_done(id, share, now));
    }

    /// Says whether work arrives faster than the job does it. Its rate then rises, as before a missed deadline.
    pub fn set_behind(&self, is_behind: bool) {
        self.update(|schedule, id, _| schedule.set_behind(id, is_behind));
    }

    /// A clone for another thread, which supplies its own runtime.
    pub fn for_thread(&self) -> impl FnOnce(&Rc<dyn Runtime>) -> Job + Send + use<> {
        let entry = Arc::clone(&self.entry);
        move |runtime| Job { entry, runtime: Rc::clone(runtime) }
    }
}

impl Meter for Job {
    fn pay(&self, bytes: u64, _: u64) -> LocalBoxFuture<'_, ()> {
        Box::pin(Job::pay(self, bytes))
    }
}
