//! Runs the DynamoDB API's exports and imports, beside the [backups](super::worker).
//!
//! | module | job |
//! |---|---|
//! | `buckets` | opens a request's bucket, if the operator has allowed it |
//! | `export` | writes a state in the archive as DynamoDB's export files |
//! | `read`, `import` | reads objects as items; loads them into a closed table |
//! | `records` | each transfer's record in the archive |

mod buckets;
mod export;
mod import;
mod read;
mod records;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use forebay_archive::{Archive, Bucket, ClusterId};
use forebay_dynamodb::backup::{BackupError, BackupFault, BackupReply};
use forebay_dynamodb::transfer::{Direction, Outcome, Transfer, TransferAction, TransferRequest};
use tokio::sync::{Mutex, watch};
use tokio::time::sleep;

use super::access::on_job_thread;
use super::{Access, Catalog, Result, SystemClient};
use crate::scheduler::{Job, JobKind, JobSet};
use records::Transfers;

const SEARCH_INTERVAL: Duration = Duration::from_secs(30);

/// The exports and imports that this node is running.
pub(super) struct Runner {
    access: Access,
    allowed_buckets: Vec<String>,
    own: (SystemClient, ClusterId),
    /// Held while a transfer begins, so that a token is used once and no import runs before its table exists.
    beginning: Mutex<()>,
    /// By id, each with an export's progress and the error of the last attempt.
    running: RefCell<BTreeMap<String, watch::Receiver<Outcome>>>,
    /// Each with its table's name and its id.
    jobs: JobSet<(JobKind, String, String)>,
}

impl Runner {
    pub(super) fn new(
        own: (SystemClient, ClusterId),
        access: Access,
        allowed_buckets: Vec<String>,
    ) -> Runner {
        let (beginning, running, jobs) = Default::default();
        Runner { access, allowed_buckets, own, beginning, running, jobs }
    }

    /// Never returns. It also resumes the transfers that other nodes, or earlier runs of this one, have begun.
    pub(super) async fn run(&self) {
        tokio::join!(
            self.resume(),
            self.jobs.run(|(kind, table, id)| self.finish(kind, table, id))
        );
    }

    fn start(&self, direction: Direction, transfer: &Transfer) {
        let kind = if direction == Direction::Export { JobKind::Export } else { JobKind::Import };
        self.jobs.start((kind, transfer.table.clone(), transfer.id.clone()));
    }

    fn transfers(&self, direction: Direction) -> Result<Transfers> {
        let (archive, own) = (self.access.open()?, Some(self.own.clone()));
        Ok(Transfers::new(Catalog { archive, own, only: None }, direction))
    }

    fn bucket(&self, direction: Direction, request: &TransferRequest) -> Result<Bucket> {
        buckets::open(&self.access, &self.allowed_buckets, direction, request)
    }

    pub(super) async fn serve(
        &self,
        table: String,
        direction: Direction,
        action: TransferAction,
    ) -> Result<BackupReply> {
        let all = self.transfers(direction)?;
        let transfers = match action {
            TransferAction::Begin { request, table: definition } => {
                let bucket = self.bucket(direction, &request)?;
                let bytes = match direction {
                    Direction::Export => 0,
                    Direction::Import => {
                        read::objects(&bucket, &request).await?.iter().map(|it| it.1).sum()
                    }
                };
                let _beginning = self.beginning.lock().await;
                let transfer = all.begin(table, *request, (&definition, bytes)).await?;
                self.start(direction, &transfer);
                vec![transfer]
            }
            TransferAction::Describe(id) => {
                let mut transfer = all.describe(&table, &id).await?;
                let local = self.running.borrow().get(&id).map(|it| it.borrow().clone());
                match local.filter(|_| transfer.ended_unix_millis.is_none()) {
                    Some(local) if direction == Direction::Export => transfer.outcome = local,
                    Some(local) => transfer.outcome.failure = local.failure,
                    None => {}
                }
                vec![transfer]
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
            if is_listed && self.allowed_buckets.is_empty() {
                return;
            }
            sleep(SEARCH_INTERVAL).await;
        }
    }

    /// Tries until the transfer has an outcome.
    async fn finish(&self, kind: JobKind, table: String, id: String) {
        let direction = if kind == JobKind::Export { Direction::Export } else { Direction::Import };
        let (progress, shown) = watch::channel(Outcome::default());
        self.running.borrow_mut().insert(id.clone(), shown);
        let job = self.own.0.job(kind, &table, &id);
        if direction == Direction::Export {
            // The first attempt reports what fails here.
            let _ = self.fix_time(&id).await;
        }
        while let Err(error) = job.step(self.attempt(direction, &id, &progress, &job)).await {
            tracing::warn!("{} {id} will be retried: {}", direction.name(), error.message);
            progress.send_modify(|it| it.failure = Some(("Retrying".to_owned(), error.message)));
        }
        self.running.borrow_mut().remove(&id);
    }

    /// Fixes the state that an export writes, before it waits for its turn.
    async fn fix_time(&self, id: &str) -> Result<()> {
        let all = self.transfers(Direction::Export)?;
        let transfer = all.get(id).await?;
        if transfer.ended_unix_millis.is_none() {
            let bucket = self.bucket(Direction::Export, &transfer.request)?;
            export::Export::resume(&all, transfer, bucket).await?;
        }
        Ok(())
    }

    async fn attempt(
        &self,
        direction: Direction,
        id: &str,
        progress: &watch::Sender<Outcome>,
        job: &Job,
    ) -> Result<()> {
        let all = self.transfers(direction)?;
        let transfer = all.get(id).await?;
        if transfer.ended_unix_millis.is_some() {
            return Ok(());
        }
        progress.send_modify(|it| it.failure = None);
        let ended = match self.work(direction, &all, transfer.clone(), progress.clone(), job).await
        {
            // An import goes on until its table is deleted, so that no table stays closed without a job.
            Err(error)
                if direction == Direction::Export && error.fault != BackupFault::Unavailable =>
            {
                let failure = Some((format!("{:?}", error.fault), error.message));
                Transfer { outcome: Outcome { failure, ..Outcome::default() }, ..transfer }
            }
            ended => ended?,
        };
        let (name, Transfer { table, outcome, .. }) = (direction.name(), &ended);
        match &outcome.failure {
            Some((_, why)) => tracing::warn!("{name} {id} of table {table} failed: {why}"),
            None => tracing::info!(
                "{name} {id} of table {table} is complete: {} item(s)",
                outcome.items
            ),
        }
        all.end(ended).await
    }

    async fn work(
        &self,
        direction: Direction,
        all: &Transfers,
        transfer: Transfer,
        progress: watch::Sender<Outcome>,
        job: &Job,
    ) -> Result<Transfer> {
        let request = transfer.request.clone();
        let bucket = self.bucket(direction, &request);
        if direction == Direction::Import {
            let read = |table, cursor, chunks| {
                on_job_thread(&self.access, job, async move |archive: Archive, job| {
                    read::read(&archive.runtime, &bucket?, &request, table, cursor, chunks, job)
                        .await
                })
            };
            return all.import(transfer, read).await;
        }
        let export = export::Export::resume(all, transfer, bucket?).await?;
        let cluster = self.own.1;
        on_job_thread(&self.access, job, async move |archive, job| {
            export.write(&archive, cluster, &progress, &job).await
        })
        .await
    }
}

/// The error for a temporary file.
fn of_scratch(error: impl std::fmt::Display) -> BackupError {
    BackupError::new(BackupFault::Unavailable, format!("cannot use a temporary file: {error}"))
}
