//! Exports and imports. The system leader's node serves their calls and coordinates them; all nodes run their
//! [tasks](super::tasks).
//!
//! | module | job |
//! |---|---|
//! | `buckets` | opens a request's bucket, if the operator has allowed it |
//! | `export` | writes a state in the archive as DynamoDB's export files |
//! | `import` | reads objects as items, and loads them into a closed table |
//! | `pipe` | overlaps a task's requests with its computation |
//! | `records` | each transfer's record in the archive |

mod buckets;
mod export;
mod import;
mod pipe;
mod records;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use forebay_archive::{ClusterId, Owner, Work};
use forebay_dynamodb::backup::{BackupError, BackupFault, BackupReply};
use forebay_dynamodb::transfer::{CANCELLED, Direction, Outcome, Transfer, TransferAction};
use tokio::sync::{Mutex, watch};
use tokio::time::sleep;

use super::tasks::Coordinator;
use super::{Catalog, Result, SystemClient};
use crate::scheduler::{Job, JobKind, JobSet};
pub(super) use buckets::Buckets;
pub(super) use export::ExportTask;
pub(super) use import::ImportTask;
use records::Transfers;

const SEARCH_INTERVAL: Duration = Duration::from_secs(30);
const LIFE_SIGN_INTERVAL: Duration = Duration::from_secs(10);

/// What the description of an unfinished transfer shows.
type Progress = watch::Sender<Outcome>;

/// The exports and imports that this node coordinates.
pub(super) struct Runner {
    buckets: Buckets,
    own: (SystemClient, ClusterId),
    /// Held while a transfer begins, so that a token is used once and no import runs before its table exists.
    beginning: Mutex<()>,
    /// By id, each with its counts and the error of its last attempt.
    running: RefCell<BTreeMap<String, Progress>>,
    jobs: JobSet<JobKey>,
}

/// With the table's name and the transfer's id.
type JobKey = (JobKind, String, String);

fn key_of(direction: Direction, transfer: &Transfer) -> JobKey {
    let kind = if direction == Direction::Export { JobKind::Export } else { JobKind::Import };
    (kind, transfer.table.clone(), transfer.id.clone())
}

/// One run of a transfer's coordinator.
struct Attempt<'a> {
    all: &'a Transfers,
    buckets: &'a Buckets,
    transfer: &'a Transfer,
    work: &'a Work,
    job: &'a Job,
    progress: Progress,
}

impl Attempt<'_> {
    /// Awaits tasks that may take hours. Their own jobs report a stall, so the coordinator's must not.
    async fn without_stall<T>(&self, tasks: impl Future<Output = T>) -> T {
        let mut tasks = Box::pin(tasks);
        loop {
            match tokio::time::timeout(LIFE_SIGN_INTERVAL, &mut tasks).await {
                Ok(result) => return result,
                Err(_) => self.job.charge(1),
            }
        }
    }
}

impl Runner {
    pub(super) fn new(own: (SystemClient, ClusterId), buckets: Buckets) -> Runner {
        let (beginning, running, jobs) = Default::default();
        Runner { buckets, own, beginning, running, jobs }
    }

    /// Never returns. It also resumes the transfers that other nodes, or earlier runs of this one, have begun.
    pub(super) async fn run(&self) {
        tokio::join!(self.resume(), self.jobs.run(|key| self.finish(key)));
    }

    fn start(&self, direction: Direction, transfer: &Transfer) {
        self.jobs.start(key_of(direction, transfer));
    }

    fn transfers(&self, direction: Direction) -> Result<Transfers> {
        let (archive, own) = (self.buckets.access.open()?, Some(self.own.clone()));
        Ok(Transfers::new(Catalog { archive, own, only: None }, direction))
    }

    pub(super) async fn serve(
        &self,
        table: String,
        direction: Direction,
        action: TransferAction,
    ) -> Result<BackupReply> {
        let (all, runtime) = (self.transfers(direction)?, self.own.0.runtime());
        let transfers = match action {
            TransferAction::Begin { request, table: definition } => {
                let bucket = buckets::open(&self.buckets, direction, &request);
                if bucket.is_err() {
                    all.check_table(&table, &request).await?;
                }
                let bucket = bucket?;
                let bytes = match direction {
                    Direction::Export => 0,
                    Direction::Import => import::estimate(runtime, &bucket, &request).await?,
                };
                let _beginning = self.beginning.lock().await;
                let transfer = all.begin(table, *request, (&definition, bytes)).await?;
                self.start(direction, &transfer);
                vec![transfer]
            }
            TransferAction::Describe(id) => {
                let mut transfer = all.describe(&table, &id).await?;
                if let Some(progress) = self.running.borrow().get(&id)
                    && transfer.ended_unix_millis.is_none()
                    && transfer.outcome.failure.is_none()
                {
                    transfer.outcome = progress.borrow().clone();
                }
                vec![transfer]
            }
            TransferAction::Cancel(id) if direction == Direction::Export => {
                let export = all
                    .fail(
                        all.describe(&table, &id).await?,
                        CANCELLED,
                        "an operator has cancelled it",
                    )
                    .await?;
                self.jobs.cancel(&key_of(direction, &export));
                self.start(direction, &export);
                vec![export]
            }
            TransferAction::Inspect(request) => {
                let bucket = buckets::open(&self.buckets, Direction::Import, &request)?;
                let place = Some(import::inspect(runtime, &bucket, &request).await?.into());
                return Ok(BackupReply { place, ..BackupReply::default() });
            }
            TransferAction::Cancel(_) | TransferAction::Gated(_) => {
                return Err(BackupError::new(BackupFault::Invalid, "there is no such call"));
            }
            TransferAction::List { prefix, before, limit } => {
                let is_wanted =
                    |name: &str| name == table || table.is_empty() && name.starts_with(&prefix);
                all.list(is_wanted, before.as_ref(), limit).await?
            }
        };
        Ok(BackupReply { transfers, ..BackupReply::default() })
    }

    async fn resume(&self) {
        loop {
            let mut is_listed = true;
            for direction in [Direction::Export, Direction::Import] {
                let _beginning = self.beginning.lock().await;
                // The pump reports a failing store.
                let ids = async { self.transfers(direction)?.unfinished().await }.await;
                is_listed &= ids.is_ok();
                for id in ids.unwrap_or_default() {
                    if !self.running.borrow().contains_key(&id) {
                        let transfer = async { self.transfers(direction)?.get(&id).await }.await;
                        is_listed &= transfer.map(|it| self.start(direction, &it)).is_ok();
                    }
                }
            }
            // One search lets other nodes' transfers report that this node does not allow their buckets.
            if is_listed && self.buckets.allowed.is_empty() {
                return;
            }
            sleep(SEARCH_INTERVAL).await;
        }
    }

    /// Tries until the transfer has an outcome.
    async fn finish(&self, (kind, table, id): JobKey) {
        let direction = if kind == JobKind::Export { Direction::Export } else { Direction::Import };
        let progress = Progress::default();
        self.running.borrow_mut().insert(id.clone(), progress.clone());
        let coordinator = self.own.0.coordinator(kind, &table, &id);
        if direction == Direction::Export {
            // The first attempt reports what fails here.
            let _ = self.prepare_export(&id).await;
        }
        while let Err(error) =
            coordinator.job.step(self.attempt(direction, &id, &coordinator)).await
        {
            tracing::warn!("{} {id} will be retried: {}", direction.name(), error.message);
            progress.send_modify(|it| it.failure = Some(("Retrying".to_owned(), error.message)));
        }
        self.running.borrow_mut().remove(&id);
    }

    /// Does what must not wait for a turn: fixes the state that the export writes, or ends a cancelled one.
    async fn prepare_export(&self, id: &str) -> Result<()> {
        let all = self.transfers(Direction::Export)?;
        let export = all.get(id).await?;
        match export.outcome.failure.is_some() || export.ended_unix_millis.is_some() {
            true => export::abandon(&all, &self.buckets, export).await,
            false => export::fixed_source(&all, &export).await.map(drop),
        }
    }

    async fn attempt(
        &self,
        direction: Direction,
        id: &str,
        coordinator: &Coordinator,
    ) -> Result<()> {
        let all = &self.transfers(direction)?;
        let transfer = &all.get(id).await?;
        let owner = if direction == Direction::Export { Owner::Export } else { Owner::Import }(
            id.to_owned(),
        );
        let work = &coordinator.work(&all.catalog.archive, all.cluster_id, owner.clone());
        if transfer.ended_unix_millis.is_none() {
            let (job, progress) = (&coordinator.job, self.running.borrow()[id].clone());
            progress.send_replace(Outcome::default());
            let attempt = Attempt { all, buckets: &self.buckets, transfer, work, job, progress };
            match direction {
                Direction::Export => export::run(&attempt).await?,
                Direction::Import => all.end(Box::pin(import::run(&attempt)).await?).await?,
            }
        }
        // Maintenance deletes what stays.
        let _ = work.archive.folder(all.cluster_id).end_work(&owner).await;
        Ok(())
    }
}
