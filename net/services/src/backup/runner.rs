//! Runs the restores that the DynamoDB API has begun. Every node looks for them, and a lease decides which one works.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use forebay_dynamodb::backup::{BackupError, BackupFault};
use forebay_dynamodb::restore::{RestoreCommand, RestoreState};
use futures_util::future::join;

use super::job::Lease;
use super::restore::complete_under;
use super::{Job, Reader, Result, Source, Step, SystemClient};
use crate::runtime::scheduler::{self, JobKind, JobSet};

const LIST_INTERVAL: Duration = Duration::from_secs(1);
/// A leader of an older release rejects every list.
const REJECTED_PAUSE: Duration = Duration::from_secs(10);
/// A node waits so long for each restore that it has already, so that the least busy node takes the next one.
const BUSY_PAUSE: Duration = Duration::from_millis(1_500);
/// Lists for which a node keeps a job that has failed, while a lease is on it. The job's stall would never show if
/// failing nodes passed it round.
const LEASED_LISTS_MAX: u32 = 30;
/// Loading an item takes about so many times as long as verifying it.
const LOAD_WEIGHT: u64 = 9;

/// Never returns. `read` replays a source for a job. `report` gets the new table's name and each attempt's result.
pub async fn run_restores(
    cluster: &SystemClient,
    read: impl AsyncFn(&Source, &scheduler::Job) -> Result<Reader>,
    report: impl Fn(&str, &Source, &Result<()>),
) {
    let (set, listed) = (JobSet::default(), RefCell::new(RestoreState::default()));
    let runtime = cluster.runtime();
    let look = async {
        loop {
            if let Ok(state) = cluster.ask(RestoreCommand::List).await {
                for stored in &state.jobs {
                    if Job::of(stored).is_some_and(|job| job.waits_for_a_node(state.unix_millis)) {
                        set.start((stored.table, stored.name.clone()));
                    }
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
        let Some(lease) = Lease::take_if(cluster, name, Job::waits_for_a_node).await? else {
            return Ok(());
        };
        let source = lease.job.borrow().source.clone();
        let result = load(lease, cluster, read(&source, job), job).await;
        report(name, &source, &result);
        result
    };
    let restore = async |(table, name): (u64, String)| {
        runtime.sleep(BUSY_PAUSE * taken.replace(taken.get() + 1)).await;
        let job = cluster.job(JobKind::Restore, &name, "");
        let step = async || match stored(table).and_then(|it| it.failure) {
            // The table stays closed until an operator acts, so the job stays in sight.
            Some(failure) => Err(BackupError::new(BackupFault::Corrupt, failure)),
            None => attempt(&name, &job).await,
        };
        while stored(table).is_some() && job.step(step()).await.is_err() {
            for _ in 0..LEASED_LISTS_MAX {
                runtime.sleep(LIST_INTERVAL).await;
                if !stored(table).is_some_and(is_leased) {
                    break;
                }
            }
        }
        taken.update(|count| count - 1);
    };
    let _: ((), ()) = join(look, set.run(&restore)).await;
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
