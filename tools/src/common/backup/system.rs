//! The requests that backups and restores send to a cluster. Each is repeated through a short outage.

use std::time::{Duration, Instant};

use forebay_archive::Definition;
use forebay_core::item::ItemRef;
use forebay_core::message::{ArchivedAdminReply, ErrorCode, Kind};
use forebay_core::table::{TableDescription, TableRecord, TableSettings};
use forebay_dynamodb::backup::{BackupError, BackupFault};
use forebay_net::client::{Client, ClientError};
use forebay_net::replication::{AdminAnswer, AdminCommand, RestoreCommand, RestoreState};

use super::Result;
use crate::common::transient::{OUTAGE_MAX, is_transient};

const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// Paces the retries of one request.
#[derive(Debug, Default)]
pub(super) struct Backoff {
    failing_since: Option<Instant>,
}

impl Backoff {
    /// Pauses if the request should be sent again.
    pub(super) async fn wait(&mut self, error: ClientError) -> Result<()> {
        let elapsed = self.failing_since.get_or_insert_with(Instant::now).elapsed();
        // A load whose lease has expired is sent again with the next lease.
        let may_pass = is_transient(&error) || error.code() == Some(ErrorCode::ConditionFailed);
        if !may_pass || elapsed > OUTAGE_MAX {
            return Err(of_client(&error));
        }
        tokio::time::sleep(elapsed.clamp(PAUSE_MIN, PAUSE_MAX)).await;
        Ok(())
    }
}

pub(super) fn of_client(error: &ClientError) -> BackupError {
    let fault = match error.code() {
        Some(ErrorCode::TableExists) => BackupFault::TableExists,
        Some(ErrorCode::InvalidRequest | ErrorCode::AccessDenied) => BackupFault::Invalid,
        Some(ErrorCode::InvalidItem | ErrorCode::InvalidKey) => BackupFault::Corrupt,
        Some(ErrorCode::DiskFull) => BackupFault::DiskFull,
        _ => BackupFault::Unavailable,
    };
    BackupError::new(fault, error.to_string())
}

pub(super) fn unexpected() -> BackupError {
    BackupError::new(BackupFault::Unavailable, "a node sent an unexpected response")
}

/// A client with an operator's or a node's certificate.
#[derive(Clone, Debug)]
pub(crate) struct SystemClient(pub(crate) Client);

impl SystemClient {
    pub(crate) async fn admin(&self, command: &AdminCommand) -> Result<AdminAnswer> {
        let (command, mut backoff) = (command.to_json(), Backoff::default());
        let received = loop {
            match self.0.admin(&command).await {
                Ok(received) => break received,
                Err(error) => backoff.wait(error).await?,
            }
        };
        let reply = received.message::<ArchivedAdminReply<'_>>(Kind::AdminReply).ok();
        reply.and_then(|reply| AdminAnswer::from_json(&reply.answer).ok()).ok_or_else(unexpected)
    }

    pub(crate) async fn ask(&self, command: RestoreCommand) -> Result<RestoreState> {
        match self.admin(&AdminCommand::Restore(Box::new(command))).await? {
            AdminAnswer::Restore(state) => Ok(*state),
            _ => Err(unexpected()),
        }
    }

    /// The definition of the table that has this name.
    pub(crate) async fn definition(&self, name: &str) -> Result<Option<Definition>> {
        let state = self.ask(RestoreCommand::Read { name: name.to_owned() }).await?;
        let read = |bytes: Vec<u8>| {
            let item = ItemRef::validate(&bytes).ok()?;
            let record = TableRecord::from_item(item).ok()?;
            Some(Definition { record, settings: TableSettings::from_item(item).ok()? })
        };
        state.definition.map(|bytes| read(bytes).ok_or_else(unexpected)).transpose()
    }

    /// For the commands whose reply is a table's description.
    pub(super) async fn describe(&self, command: RestoreCommand) -> Result<TableDescription> {
        let command = AdminCommand::Restore(Box::new(command)).to_json();
        let mut backoff = Backoff::default();
        loop {
            match self.0.admin_describe(&command).await {
                Ok(description) => return Ok(description),
                Err(error) => backoff.wait(error).await?,
            }
        }
    }
}
