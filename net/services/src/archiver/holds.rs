//! A job's side of its [hold](Hold) on a table (**Rule (accepted backups)**).

use std::time::Duration;

use forebay_archive::{Error, timeout};
use forebay_core::archive::{ArchiveCommand, Hold, HoldCommand, Holder};
use forebay_core::ids::TableId;

use super::Shards;
use super::time::REQUEST_TIMEOUT;

/// A caller waits for these requests, so they outlast only a brief outage.
const ATTEMPTS_MAX: u32 = 3;
const RETRY_PAUSE: Duration = Duration::from_millis(200);
const DROP_POLL_INTERVAL: Duration = Duration::from_millis(500);

impl Shards {
    async fn ask_holds(&self, command: HoldCommand) -> Result<Vec<Hold>, Error> {
        let attempt =
            async || self.ask(ArchiveCommand::Holds(command.clone())).await.map(|it| it.holds);
        for _ in 1..ATTEMPTS_MAX {
            match attempt().await {
                Ok(holds) => return Ok(holds),
                Err(_) => self.runtime().sleep(RETRY_PAUSE).await,
            }
        }
        attempt().await.map_err(|it| Error::Behind(it.message))
    }

    /// Holds the table for a job whose record is stored. False if the table is not active, or too many jobs have holds.
    pub async fn hold(&self, table: u64, holder: Holder, id: &str) -> Result<bool, Error> {
        let hold = Hold { table, id: id.to_owned(), holder, secured_micros: None };
        Ok(!self.ask_holds(HoldCommand::Add(hold)).await?.is_empty())
    }

    /// The holds of all jobs.
    pub async fn holds(&self) -> Result<Vec<Hold>, Error> {
        self.ask_holds(HoldCommand::List(None)).await
    }

    /// See [`HoldCommand::Secure`].
    pub(super) async fn secure(
        &self,
        table: u64,
        id: Option<&str>,
        time_micros: u64,
    ) -> Result<(), Error> {
        let id = id.map(str::to_owned);
        self.ask_holds(HoldCommand::Secure { table, id, time_micros }).await.map(drop)
    }

    /// The job's [`Hold::secured_micros`].
    pub(crate) async fn secured_micros(&self, id: &str) -> Result<Option<u64>, Error> {
        let holds = self.ask_holds(HoldCommand::List(Some(id.to_owned()))).await?;
        Ok(holds.first().and_then(|it| it.secured_micros))
    }

    /// Removes the job's hold, if it has one.
    pub async fn release(&self, id: &str) -> Result<(), Error> {
        self.ask_holds(HoldCommand::Release(id.to_owned())).await.map(drop)
    }

    /// Whether the system group confirms that the table's partitions are gone.
    pub(super) async fn is_dropped(&self, name: &str, table: u64) -> bool {
        let lookup = timeout(self.runtime(), REQUEST_TIMEOUT, self.table(name, TableId(table)));
        matches!(lookup.await, Some(Ok(None)))
    }

    /// Ends when they are. The archive then gets nothing more, so a job must stop waiting for a mark.
    pub(crate) async fn until_dropped(&self, name: &str, table: u64) {
        while !self.is_dropped(name, table).await {
            self.runtime().sleep(DROP_POLL_INTERVAL).await;
        }
    }
}
