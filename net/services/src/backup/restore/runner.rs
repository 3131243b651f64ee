//! Runs the restore jobs that are meant for the cluster's nodes rather than for the `forebay restore` command. Every
//! node polls for these jobs, and a lease on each job decides which node runs it.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::time::Duration;

use forebay_archive::{Archive, ClusterId, Owner};
use forebay_dynamodb::backup::{BackupError, BackupFault};
use forebay_dynamodb::restore::{RestoreCommand, RestoreState};
use futures_util::future::{join, select};

use super::job::Lease;
use super::ranges::coordinate;
use super::{Job, Reader, Step, complete_under};
use crate::archiver::Coordinator;
use crate::backup::access::on_job_thread;
use crate::backup::{Access, Result, Source, SystemClient, UNMARKED};
use crate::runtime::scheduler::{self, JobKind, JobSet};

const LIST_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node waits before it takes another restore job, multiplied by the number of restores that it already
/// runs. The least busy node thus takes the next job.
const BUSY_PAUSE: Duration = Duration::from_millis(1_500);
/// The most polls of the job list for which a node waits before it retries a failed restore. The node retries earlier
/// if the job's lease has ended. While it waits, the node keeps the job in its scheduler. If each failing node instead
/// dropped the job and left it to another node, no node would ever report the job as stalled.
const LEASED_LISTS_MAX: u32 = 30;
/// How many times more work it is, approximately, to load an item than to verify it. This weights the two steps in a
/// restore's reported progress.
const LOAD_WEIGHT: u64 = 9;

/// Runs this node's share of the restores, with `run_restores`. Each small restore reads the archive on a thread of its
/// own. Never returns.
pub async fn serve_restores(cluster: &SystemClient, own: (&Archive, ClusterId), access: &Access) {
    let read = async |source: &Source, job: &scheduler::Job| {
        let source = source.clone();
        Reader::prepare(|feeder| {
            on_job_thread(access, job, async move |archive: Archive, _| {
                feeder.run(archive.persistent(), source, |_| {}).await
            })
        })
        .await
    };
    let report = |name: &str, source: &Source, result: &Result<()>| match result {
        Ok(()) => tracing::info!("restored {source} to table {name}"),
        Err(error) if error.fault == BackupFault::TableInUse => {
            tracing::info!("this node no longer restores table {name}: {}", error.message)
        }
        Err(error) if error.fault == BackupFault::Unavailable => {
            tracing::warn!(
                "the restore of {source} to table {name} will be retried: {}",
                error.message
            )
        }
        Err(error) => tracing::error!(
            "the restore of {source} to table {name} was interrupted: {}; the table stays closed. \
             `forebay restore {} --to {name}` shows whether it can be completed",
            error.message,
            source.name
        ),
    };
    run_restores(cluster, own, read, report).await;
}

/// Runs this node's share of the restores, and never returns. `read` rebuilds the items of a source that is small
/// enough for one node. `report` is called with the new table's name, the source and the result, after each success or
/// failure.
pub async fn run_restores(
    cluster: &SystemClient,
    (archive, id): (&Archive, ClusterId),
    read: impl AsyncFn(&Source, &scheduler::Job) -> Result<Reader>,
    report: impl Fn(&str, &Source, &Result<()>),
) {
    let (set, listed) = (JobSet::default(), RefCell::new(RestoreState::default()));
    let runtime = cluster.runtime();
    let poll = async {
        loop {
            if let Ok(state) = cluster.ask(RestoreCommand::List).await {
                for stored in &state.jobs {
                    if let Some(job) =
                        Job::of(stored).filter(|it| needs_worker(it, state.unix_millis))
                    {
                        set.start((stored.table, stored.name.clone(), job.by_ranges.is_some()));
                    }
                }
                listed.replace(state);
            }
            runtime.sleep(LIST_INTERVAL).await;
        }
    };
    let stored =
        |table: u64| listed.borrow().jobs.iter().find(|it| it.table == table).and_then(Job::of);
    let is_leased =
        |job: Job| job.failure.is_none() && !job.waits_for_a_node(listed.borrow().unix_millis);
    let taken = Cell::new(0);
    let attempt = async |name: &str, job: &scheduler::Job, coordinator: Option<&Coordinator>| {
        let Some(lease) = Lease::take_free(cluster, name).await? else {
            return Ok(());
        };
        let source = lease.job.borrow().source.clone();
        let result = match coordinator {
            // The job's working folder in the archive is not deleted here. The archive's maintenance deletes it.
            Some(coordinator) => {
                let work = coordinator.work(archive, id, Owner::Restore(lease.table));
                Box::pin(coordinate(lease, name, coordinator, &work)).await
            }
            None => load(lease, cluster, read(&source, job), job).await,
        };
        report(name, &source, &result);
        if result.is_ok() && source.is_unmarked(archive).await.unwrap_or(false) {
            tracing::warn!("restoring {source}: {UNMARKED}");
        }
        result
    };
    let restore = async |(table, name, by_ranges): (u64, String, bool)| {
        runtime.sleep(BUSY_PAUSE * taken.replace(taken.get() + 1)).await;
        let coordinator = by_ranges.then(|| cluster.coordinator(JobKind::Restore, &name, ""));
        let job = coordinator
            .as_ref()
            .map_or_else(|| cluster.job(JobKind::Restore, &name, ""), |it| it.job.clone());
        let (is_stepping, has_failed) = (Cell::new(false), Cell::new(false));
        let step = async || {
            is_stepping.set(true);
            match stored(table).and_then(|it| Some((it.source, it.failure?))) {
                // Nothing can complete this restore, so its table would stay closed for ever.
                Some((source, _)) if Box::pin(source.is_deleted_backup(archive)).await => {
                    tracing::error!(
                        "the backup of {source} was deleted during its restore, so the unfinished table {name} is deleted too"
                    );
                    Box::pin(cluster.delete_closed(&name, table)).await
                }
                Some((source, failure)) => {
                    let words = format!(
                        "failed; resume with `forebay restore {} --to {name}`: {failure}",
                        source.name
                    );
                    Err(BackupError::new(BackupFault::Corrupt, words))
                }
                None => Box::pin(attempt(&name, &job, coordinator.as_ref())).await,
            }
        };
        let work = async {
            while job.step(step()).await.is_err() {
                is_stepping.set(false);
                has_failed.set(true);
                for _ in 0..LEASED_LISTS_MAX {
                    runtime.sleep(LIST_INTERVAL).await;
                    if !stored(table).is_some_and(is_leased) {
                        break;
                    }
                }
            }
        };
        // The restore can wait for hours in this node's scheduler. This future ends that wait if another node takes or
        // finishes the job meanwhile.
        let while_needed = async {
            let is_needed = |it: Job| has_failed.get() || !is_leased(it);
            while is_stepping.get() || stored(table).is_some_and(is_needed) {
                runtime.sleep(LIST_INTERVAL).await;
            }
        };
        select(pin!(while_needed), pin!(work)).await;
        taken.update(|count| count - 1);
    };
    let _: ((), ()) = join(poll, set.run(&restore)).await;
}

/// Whether a node should start a worker for the restore job. That is the case if the job waits for a node, and also if
/// it has failed permanently. A failed job's table stays closed until an operator acts, and the worker keeps showing
/// the error among the node's jobs until then.
fn needs_worker(job: &Job, unix_millis: u64) -> bool {
    job.waits_for_a_node(unix_millis) || job.is_for_nodes && job.failure.is_some()
}

async fn load(
    lease: Lease<'_>,
    cluster: &SystemClient,
    reader: impl Future<Output = Result<Reader>>,
    job: &scheduler::Job,
) -> Result<()> {
    let total = Cell::new(0);
    let reader = async { reader.await.inspect(|reader| total.set(reader.totals.items)) };
    let show = |step, items: u64| {
        let done = match step {
            Step::Loading => items * LOAD_WEIGHT,
            Step::Verifying => total.get() * LOAD_WEIGHT + items,
        };
        job.set_done(done, total.get() * (LOAD_WEIGHT + 1));
    };
    complete_under(lease, cluster, reader, show).await
}
