//! Both ends of the [board](forebay_core::archive::Board): a large job's coordinator, and every node's workers.

use std::cell::Cell;
use std::collections::VecDeque;
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{
    Archive, ClusterId, Crew, Error, LocalBoxFuture, Owner, Stage, StageCache, Work,
};
use forebay_core::archive::{ArchiveCommand, BoardCall, ObjectFault, Posting, TaskFault};
use futures_util::future::{Either, join_all, select};
use tokio::sync::Mutex;

use super::Shards;
use crate::runtime::scheduler::{Budget, Job, JobKind, JobSpec};

/// Between two calls of a coordinator, or of a worker that has just had work.
const BRISK_PAUSE: Duration = Duration::from_millis(100);
const BRISK_PERIOD: Duration = Duration::from_secs(3);
/// Between two calls of an idle node, or for a running task.
const PAUSE: Duration = Duration::from_secs(1);
/// Offered tasks beyond twice the running ones.
const SPARE_TASKS: usize = 64;
/// A stage reports a failure once no task has ended for so long after it.
const STALL_MAX: Duration = Duration::from_secs(60);
/// A refusal ends its job, so it must outlast the replacement of a key. While tasks run, it may also be the fault of
/// one node, and the longer time applies.
const REFUSED_MAX: [Duration; 2] = [Duration::from_secs(30), Duration::from_secs(1800)];
/// A stage also fails if none of its tasks has run for so long, and no node has workers.
const UNSERVED_MAX: Duration = Duration::from_secs(180);
/// A task outlasts a change of its coordinator or of the board, but not a cancelled job.
const UNWANTED_MAX: Duration = Duration::from_secs(12);
/// The first and the longest pause of a worker that fails, during which others take its task.
const FAILURE_PAUSES: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(16)];

/// Coordinates one job. Clones share it.
#[derive(Clone)]
pub struct Coordinator {
    /// Shows the job's progress, and limits the node's coordinators.
    pub job: Job,
    cluster: Rc<Shards>,
    spec: JobSpec,
    done: Rc<Cell<f64>>,
}

impl Coordinator {
    /// The job's budget must be [`Budget::Light`] if it takes steps, or its tasks might never get a turn.
    #[must_use]
    pub fn new(cluster: Rc<Shards>, spec: JobSpec) -> Coordinator {
        Coordinator { job: cluster.job(spec.clone()), cluster, spec, done: Rc::default() }
    }

    /// The job's work in the cluster's folder of the archive.
    #[must_use]
    pub fn work(&self, archive: &Archive, cluster: ClusterId, owner: Owner) -> Work {
        Work::new(archive, cluster, owner, Rc::new(self.clone()))
    }

    /// From 0 to 1.
    #[must_use]
    pub fn share_done(&self) -> f64 {
        self.done.get()
    }

    /// They may all be busy with other jobs.
    async fn has_workers(&self) -> bool {
        let state = self.cluster.ask(ArchiveCommand::Describe).await;
        state.is_ok_and(|it| it.reports.iter().any(|it| it.verifies))
    }

    async fn offer(&self, stage: &Stage, wanted: Vec<u32>, span: Range<f64>) -> Result<(), Error> {
        let (runtime, JobSpec { kind, table, target, deadline, .. }) =
            (self.cluster.runtime(), self.spec.clone());
        let (folder, kind) = (stage.folder.clone(), kind.name().to_owned());
        let mut posting = Posting { folder, kind, table, target, is_behind: false };
        let (id, began, count) = (runtime.random(), runtime.elapsed(), wanted.len());
        let (mut wanted, mut running, mut served_at) = (VecDeque::from(wanted), 0, began);
        let (mut failing_since, mut refused_since) = (None, None);
        let task_share = (span.end - span.start) / f64::from(stage.count.max(1));
        while !wanted.is_empty() {
            let allowed = deadline
                .map(|it| it.mul_f64(task_share * (count - wanted.len() + running + 1) as f64));
            posting.is_behind = allowed.is_some_and(|it| runtime.elapsed() - began >= it);
            let next = wanted.iter().copied().take(2 * running + SPARE_TASKS).collect();
            let reply = self
                .cluster
                .board(BoardCall::Offer(id, posting.clone(), next))
                .await
                .unwrap_or_default();
            running = reply.running;
            let is_late = runtime.elapsed() > served_at + UNSERVED_MAX;
            if running > 0 || !reply.done.is_empty() || is_late && self.has_workers().await {
                served_at = runtime.elapsed();
            } else if is_late {
                let words = "no node takes the job's tasks; see `forebay archive status` and `forebay jobs`";
                return Err(Error::Task(
                    TaskFault::Unavailable,
                    words.to_owned(),
                    ObjectFault::None,
                ));
            }
            if !reply.done.is_empty() {
                wanted.retain(|it| !reply.done.contains(it));
                (failing_since, refused_since) = (None, None);
                self.done.update(|it| it.max(span.end - task_share * wanted.len() as f64));
                self.job.set_done((self.done.get() * 1e12) as u64, 1_000_000_000_000);
            }
            if let Some((fault, message)) = reply.failure.filter(|_| !wanted.is_empty()) {
                let (since, patience) = match fault {
                    TaskFault::Corrupt => (&mut failing_since, Duration::ZERO),
                    TaskFault::Invalid => {
                        (&mut refused_since, REFUSED_MAX[usize::from(running > 0)])
                    }
                    TaskFault::Unavailable | TaskFault::DiskFull => (&mut failing_since, STALL_MAX),
                };
                let now = runtime.elapsed();
                if now >= *since.get_or_insert(now) + patience {
                    let cause = reply.cause.unwrap_or(ObjectFault::None);
                    return Err(Error::Task(fault, message, cause));
                }
            }
            runtime.sleep(BRISK_PAUSE * u32::from(!wanted.is_empty())).await;
        }
        Ok(())
    }
}

impl Crew for Coordinator {
    fn run<'a>(
        &'a self,
        stage: &'a Stage,
        wanted: Vec<u32>,
        span: Range<f64>,
    ) -> LocalBoxFuture<'a, Result<(), Error>> {
        Box::pin(self.offer(stage, wanted, span))
    }
}

/// How a task has ended.
type TaskResult = Result<(), (TaskFault, String, ObjectFault)>;

/// Runs a node's workers, and never returns. `perform` gets a task's folder and number, within a step of the job.
pub(crate) async fn take_tasks(
    cluster: &Shards,
    verify_bytes_per_second: u64,
    perform: impl AsyncFn(String, u32, Job, StageCache) -> TaskResult,
) {
    let runtime = cluster.runtime();
    let (idle, busy_until) = (Mutex::new(()), Cell::new(Duration::ZERO));
    let work = async |id: u64| {
        let take = async || cluster.board(BoardCall::Take(id)).await?.task;
        let (mut next, mut last, mut pause) =
            (None::<(Posting, u32)>, None::<(String, Job, StageCache)>, FAILURE_PAUSES[0]);
        loop {
            let Some((posting, number)) = next else {
                last = None;
                // One worker looks for all.
                let _idle = idle.lock().await;
                runtime
                    .sleep(if runtime.elapsed() < busy_until.get() { BRISK_PAUSE } else { PAUSE })
                    .await;
                next = take().await;
                busy_until.update(|it| {
                    if next.is_some() { runtime.elapsed() + BRISK_PERIOD } else { it }
                });
                continue;
            };
            // A job's rate rises only while the job lasts.
            last.take_if(|(folder, ..)| *folder != posting.folder);
            let new = || {
                (
                    posting.folder.clone(),
                    cluster.job(spec_of(cluster, &posting, verify_bytes_per_second)),
                    StageCache::default(),
                )
            };
            let (folder, job, cache) = last.get_or_insert_with(new).clone();
            job.set_behind(posting.is_behind);
            let step = job.step(async {
                Ok::<_, String>(Box::pin(perform(folder.clone(), number, job.clone(), cache)).await)
            });
            let result =
                match select(pin!(step), pin!(hold(cluster, id, (folder.clone(), number)))).await {
                    Either::Left((Ok(result), _)) => result,
                    _ => Err((
                        TaskFault::Unavailable,
                        "its job had no coordinator".to_owned(),
                        ObjectFault::None,
                    )),
                };
            let end = match result.clone() {
                Err((fault, message, cause)) => {
                    BoardCall::Fail(id, (folder, number), (fault, message), cause)
                }
                Ok(()) => BoardCall::End(id, (folder, number), None),
            };
            // If this is lost, the next worker finds the result.
            cluster.board(end).await;
            busy_until.set(runtime.elapsed() + BRISK_PERIOD);
            drop(job);
            if let Err((_, error, _)) = result {
                tracing::info!(
                    "a task of the {} of table {} has failed: {error}",
                    posting.kind,
                    posting.table
                );
                last = None;
                runtime.sleep(pause).await;
                pause = FAILURE_PAUSES[1].min(2 * pause);
            } else {
                pause = FAILURE_PAUSES[0];
            }
            next = take().await;
        }
    };
    let _: Vec<()> =
        join_all((0..cluster.scheduler_options().node_steps_max).map(|_| work(runtime.random())))
            .await;
}

fn spec_of(cluster: &Shards, posting: &Posting, verify_bytes_per_second: u64) -> JobSpec {
    let transfers =
        [JobKind::Backup, JobKind::Restore, JobKind::Export, JobKind::Import, JobKind::Rollback];
    let (kind, bytes_per_second) = match transfers.into_iter().find(|it| it.name() == posting.kind)
    {
        Some(kind) => (
            kind,
            cluster.scheduler_options().transfer_bytes_per_second
                * cluster.shards().len().max(1) as u64,
        ),
        None => (JobKind::VerifyArchive, verify_bytes_per_second),
    };
    let spec = JobSpec::new(kind, &posting.table, Budget::Node { bytes_per_second });
    // The coordinator shows what is left.
    JobSpec { target: posting.target.clone(), hashes: (0, 0), ..spec }
}

/// Renews a task's lease, until no coordinator wants it.
async fn hold(cluster: &Shards, worker: u64, task: (String, u32)) {
    let runtime = cluster.runtime();
    let mut wanted_at = runtime.elapsed();
    while runtime.elapsed() < wanted_at + UNWANTED_MAX {
        runtime.sleep(PAUSE).await;
        if cluster
            .board(BoardCall::Hold(worker, task.clone()))
            .await
            .is_some_and(|it| it.task.is_some())
        {
            wanted_at = runtime.elapsed();
        }
    }
}
