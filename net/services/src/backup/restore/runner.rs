//! Runs the restores that the DynamoDB API has begun. Every node looks for them, and leases decide which one
//! loads which range.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::time::Duration;

use forebay_core::table::even_range;
use forebay_dynamodb::backup::{BackupError, BackupFault};
use forebay_dynamodb::restore::{RestoreCommand, RestoreState};
use futures_util::future::{join, select};

use super::job::Lease;
use super::{Job, Reader, Step, complete_under};
use crate::backup::access::on_job_thread;
use crate::backup::{Access, Result, Source, SystemClient, UNMARKED};
use crate::runtime::scheduler::{self, JobKind, JobSet, JobSpec};

const LIST_INTERVAL: Duration = Duration::from_secs(1);
/// A leader of an older release rejects every list.
const REJECTED_PAUSE: Duration = Duration::from_secs(10);
/// A node waits so long for each range that it has already, so that the least busy node takes the next one.
const BUSY_PAUSE: Duration = Duration::from_millis(1_500);
/// Lists for which a node keeps a job that has failed, while a lease is on it. The job's stall would never show if
/// failing nodes passed it round.
const LEASED_LISTS_MAX: u32 = 30;
/// Loading an item takes about so many times as long as verifying it.
const LOAD_WEIGHT: u64 = 9;

/// Runs a node's restores from a real archive, each replay on a thread of its own. Never returns.
pub async fn serve_restores(cluster: &SystemClient, access: &Access) {
    let read = async |source: &Source, hashes: (u64, u64), job: &scheduler::Job| {
        let source = source.clone();
        if source.is_unmarked(&access.open()?).await.unwrap_or(false) {
            tracing::warn!("restoring {source}: {UNMARKED}");
        }
        Reader::prepare(|feeder| {
            on_job_thread(access, job, async move |archive, _| {
                feeder.within(hashes).run(archive, source, |_| {}).await
            })
        })
        .await
    };
    let report = |name: &str, source: &Source, result: &Result<()>| match result {
        Ok(()) => tracing::info!("restored {source} to table {name}"),
        Err(error) => tracing::error!(
            "the restore of {source} to table {name} was interrupted: {}; the table stays closed. \
             `forebay restore {} --to {name}` shows whether it can be completed",
            error.message,
            source.name
        ),
    };
    run_restores(cluster, read, report).await;
}

/// Never returns. `read` replays a source's hash range for a job. `report` gets the new table's name when it opens, and
/// each failure.
pub async fn run_restores(
    cluster: &SystemClient,
    read: impl AsyncFn(&Source, (u64, u64), &scheduler::Job) -> Result<Reader>,
    report: impl Fn(&str, &Source, &Result<()>),
) {
    let (set, listed) = (JobSet::default(), RefCell::new(RestoreState::default()));
    let runtime = cluster.runtime();
    let look = async {
        loop {
            if let Ok(state) = cluster.ask(RestoreCommand::List).await {
                for stored in &state.jobs {
                    let job = Job::of(stored).filter(|it| needs_worker(it, state.unix_millis));
                    let workers =
                        job.map_or(0, |it| it.range_count().min(cluster.ranges_per_node()));
                    (0..workers)
                        .for_each(|worker| set.start((stored.table, stored.name.clone(), worker)));
                }
                listed.replace(state);
            } else {
                runtime.sleep(REJECTED_PAUSE).await;
            }
            runtime.sleep(LIST_INTERVAL).await;
        }
    };
    let stored =
        |table: u64| listed.borrow().jobs.iter().find(|it| it.table == table).and_then(Job::of);
    let is_leased =
        |job: Job| job.failure.is_none() && !job.waits_for_a_node(listed.borrow().unix_millis);
    let taken = Cell::new(0);
    let attempt = async |name: &str, job: &scheduler::Job| {
        let Some(lease) = Lease::take_free(cluster, name).await? else {
            return Ok(());
        };
        let (source, hashes) = (lease.job.borrow().source.clone(), lease.hashes());
        let result = load(lease, cluster, read(&source, hashes, job), job).await;
        if result != Ok(false) {
            report(name, &source, &result.clone().map(drop));
        }
        result.map(drop)
    };
    let restore = async |(table, name, _): (u64, String, usize)| {
        runtime.sleep(BUSY_PAUSE * taken.replace(taken.get() + 1)).await;
        // Only the range's width matters for the progress.
        let hashes = even_range(0, stored(table).map_or(1, |it| it.range_count() as u64));
        let job = cluster.0.job(JobSpec { hashes, ..cluster.job_spec(JobKind::Restore, &name) });
        let (is_stepping, has_failed) = (Cell::new(false), Cell::new(false));
        let step = async || {
            is_stepping.set(true);
            match stored(table).and_then(|it| it.failure) {
                Some(failure) => Err(BackupError::new(BackupFault::Corrupt, failure)),
                None => attempt(&name, &job).await,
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
        // The wait for a turn can take hours, during which another node may do the work.
        let while_needed = async {
            let is_needed = |it: Job| has_failed.get() || !is_leased(it);
            while is_stepping.get() || stored(table).is_some_and(is_needed) {
                runtime.sleep(LIST_INTERVAL).await;
            }
        };
        select(pin!(while_needed), pin!(work)).await;
        taken.update(|count| count - 1);
    };
    let _: ((), ()) = join(look, set.run(&restore)).await;
}

/// After a lasting failure the table stays closed until an operator acts, so a worker keeps the job in sight.
fn needs_worker(job: &Job, unix_millis: u64) -> bool {
    job.waits_for_a_node(unix_millis) || job.is_for_nodes && job.failure.is_some()
}

async fn load(
    lease: Lease<'_>,
    cluster: &SystemClient,
    reader: impl Future<Output = Result<Reader>>,
    job: &scheduler::Job,
) -> Result<bool> {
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
