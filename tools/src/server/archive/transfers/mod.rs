//! Runs the DynamoDB API's exports and imports, beside the [backups and restores](super::jobs).
//!
//! | module | job |
//! |---|---|
//! | `buckets` | opens a request's bucket, if the operator has allowed it |
//! | `export` | writes a state in the archive as DynamoDB's export files |
//! | `import` | reads objects as items |

mod buckets;
mod export;
mod import;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::ClusterId;
use forebay_dynamodb::backup::{BackupError, BackupFault, BackupReply};
use forebay_dynamodb::transfer::{Direction, Outcome, Transfer, TransferAction};
use forebay_services::backup::{Catalog, Result, SystemClient, Transfers};
use tokio::sync::{Mutex, Semaphore, watch};
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::workers::Target;
use crate::common::backup::{Access, on_thread};

/// Each holds a replay's memory, or an object in a temporary file.
const AT_ONCE: usize = 2;
const SEARCH_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_secs(2);
const DOUBLINGS_MAX: u32 = 7;

/// See the module's docs.
pub(super) struct Runner {
    access: Access,
    allowed_buckets: Vec<String>,
    own: (SystemClient, ClusterId),
    /// Held while a transfer begins, so that a token is used once and no import runs before its table exists.
    beginning: Mutex<()>,
    /// By id, each with an export's progress and the error of the last attempt.
    running: RefCell<BTreeMap<String, watch::Receiver<Outcome>>>,
    places: Semaphore,
}

impl Runner {
    /// Also resumes the transfers that other nodes, or earlier runs of this one, have begun.
    pub(super) fn start(target: &Target, cluster: SystemClient) -> Rc<Runner> {
        let runner = Rc::new(Runner {
            access: target.access.clone(),
            allowed_buckets: target.allowed_buckets.clone(),
            own: (cluster, ClusterId(target.archive.cluster_id)),
            beginning: Mutex::new(()),
            running: RefCell::default(),
            places: Semaphore::new(AT_ONCE),
        });
        spawn_local(Rc::clone(&runner).resume());
        runner
    }

    fn transfers(&self, direction: Direction) -> Result<Transfers> {
        let (archive, own) = (self.access.open()?, Some(self.own.clone()));
        Ok(Transfers::new(Catalog { archive, own, only: None }, direction))
    }

    pub(super) async fn serve(
        self: &Rc<Runner>,
        table: String,
        direction: Direction,
        action: TransferAction,
    ) -> Result<BackupReply> {
        let all = self.transfers(direction)?;
        let transfers = match action {
            TransferAction::Begin { request, table: definition } => {
                let bucket =
                    buckets::open(&self.access, &self.allowed_buckets, direction, &request)?;
                let bytes = match direction {
                    Direction::Export => 0,
                    Direction::Import => {
                        import::objects(&bucket, &request).await?.iter().map(|it| it.1).sum()
                    }
                };
                let _beginning = self.beginning.lock().await;
                let transfer = all.begin(table, *request, (&definition, bytes)).await?;
                spawn_local(Rc::clone(self).finish(direction, transfer.id.clone()));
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

    async fn resume(self: Rc<Runner>) {
        loop {
            let mut is_listed = true;
            for direction in [Direction::Export, Direction::Import] {
                let _beginning = self.beginning.lock().await;
                // The pump reports a failing store.
                let ids = async { self.transfers(direction)?.unfinished().await }.await;
                is_listed &= ids.is_ok();
                for id in ids.unwrap_or_default() {
                    spawn_local(Rc::clone(&self).finish(direction, id));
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
    async fn finish(self: Rc<Runner>, direction: Direction, id: String) {
        if self.running.borrow().contains_key(&id) {
            return;
        }
        let (progress, shown) = watch::channel(Outcome::default());
        self.running.borrow_mut().insert(id.clone(), shown);
        for attempt in 0.. {
            let Err(error) = self.attempt(direction, &id, &progress).await else { break };
            tracing::warn!("{} {id} will be retried: {}", direction.name(), error.message);
            progress.send_modify(|it| it.failure = Some(("Retrying".to_owned(), error.message)));
            sleep(RETRY_PAUSE * (1 << attempt.min(DOUBLINGS_MAX))).await;
        }
        self.running.borrow_mut().remove(&id);
    }

    async fn attempt(
        &self,
        direction: Direction,
        id: &str,
        progress: &watch::Sender<Outcome>,
    ) -> Result<()> {
        let all = self.transfers(direction)?;
        let transfer = all.get(id).await?;
        if transfer.ended_unix_millis.is_some() {
            return Ok(());
        }
        progress.send_modify(|it| it.failure = None);
        let ended = match self.work(direction, &all, transfer.clone(), progress.clone()).await {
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
    ) -> Result<Transfer> {
        let request = transfer.request.clone();
        let bucket = buckets::open(&self.access, &self.allowed_buckets, direction, &request);
        if direction == Direction::Import {
            let _place = self.places.acquire().await;
            let read = |table, cursor, chunks| {
                on_thread(&self.access, async move |_| {
                    import::read(&bucket?, &request, table, cursor, chunks).await
                })
            };
            return all.import(transfer, read).await;
        }
        // The export's time is fixed before it waits for its turn.
        let export = export::Export::resume(all, transfer, bucket?).await?;
        let (_place, cluster) = (self.places.acquire().await, self.own.1);
        on_thread(&self.access, async move |archive| {
            export.write(&archive, cluster, &progress).await
        })
        .await
    }
}

/// The error for a temporary file.
fn of_scratch(error: impl std::fmt::Display) -> BackupError {
    BackupError::new(BackupFault::Unavailable, format!("cannot use a temporary file: {error}"))
}
