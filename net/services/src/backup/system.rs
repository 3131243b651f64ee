//! The requests that backups and restores send to a cluster. Each is repeated through a short outage.

use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{ClusterId, Definition, Remembered, Runtime};
use forebay_core::archive::{ArchiveCommand, ArchiveState, PlanCommand};
use forebay_core::item::ItemRef;
use forebay_core::message::ErrorCode;
use forebay_core::table::{TableDescription, from_json, to_json};
use forebay_dynamodb::backup::{BackupError, BackupFault};
use forebay_dynamodb::restore::{RestoreCommand, RestoreState};
use serde::{Deserialize, Serialize};

use super::{Access, Result};
use crate::archiver::{self, Coordinator, Shards};
use crate::runtime::client::Client;
use crate::runtime::cluster::Transport;
use crate::runtime::scheduler::{Budget, Job, JobKind, JobSpec};
use crate::runtime::{CallError, Reply, Request};

/// Longer than a node takes to restart.
const OUTAGE_MAX: Duration = Duration::from_secs(60);
/// Longer than the system group's leader waits for a backup call's result. A link notices a dead node sooner.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// A job that would take longer gets a larger budget.
const JOB_DEADLINE: Duration = Duration::from_secs(3_600);
/// A new leader of the system group has the reports of all nodes by then.
const REPORTS_WAIT: Duration = Duration::from_secs(10);
/// The jobs of one kind that a node coordinates at once.
const COORDINATED_MAX: usize = 8;
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// Paces the retries of one request.
#[derive(Debug, Default)]
pub(super) struct Backoff {
    failing_since: Option<Duration>,
}

impl Backoff {
    /// Pauses if the request should be sent again.
    pub(super) async fn wait(&mut self, runtime: &dyn Runtime, error: CallError) -> Result<()> {
        let now = runtime.elapsed();
        let elapsed = now - *self.failing_since.get_or_insert(now);
        if error.is_lasting() || elapsed > OUTAGE_MAX {
            return Err(of_call(&error));
        }
        runtime.sleep(elapsed.clamp(PAUSE_MIN, PAUSE_MAX)).await;
        Ok(())
    }
}

fn of_call(error: &CallError) -> BackupError {
    let fault = match error.code {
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

/// The variant of the admin protocol's commands and responses that restores use.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Admin<T> {
    Restore(T),
}

/// A client with an operator's or a node's certificate.
#[derive(Clone)]
pub struct SystemClient(pub(super) Rc<Client>);

impl SystemClient {
    /// It sends nothing yet.
    pub fn new(transport: Rc<dyn Transport>, runtime: Rc<dyn Runtime>) -> SystemClient {
        SystemClient(Rc::new(Client::new(transport, runtime).with_timeout(REQUEST_TIMEOUT)))
    }

    /// The shards of all nodes. `id` is the cluster's in the archive.
    #[must_use]
    pub fn shards(&self, id: ClusterId) -> Shards {
        Shards::new(id, Rc::clone(&self.0.cluster), Rc::clone(&self.0.runtime)).of_all_nodes()
    }

    /// Adds a job that moves a table to or from an object store.
    #[must_use]
    pub fn job(&self, kind: JobKind, table: &str, target: &str) -> Job {
        self.0.job(JobSpec { target: target.to_owned(), ..self.job_spec(kind, table) })
    }

    pub(super) fn job_spec(&self, kind: JobKind, table: &str) -> JobSpec {
        let shards = self.0.cluster.own_shards().len().max(1) as u64;
        let bytes_per_second = self.0.scheduler.options().transfer_bytes_per_second * shards;
        let spec = JobSpec::new(kind, table, Budget::Node { bytes_per_second });
        JobSpec { deadline: Some(JOB_DEADLINE), ..spec }
    }

    /// Adds a job whose tasks all nodes share.
    #[must_use]
    pub fn coordinator(&self, kind: JobKind, table: &str, target: &str) -> Coordinator {
        let budget = Budget::Light { bytes_per_second: u64::MAX, steps_max: COORDINATED_MAX };
        let spec = JobSpec { target: target.to_owned(), budget, ..self.job_spec(kind, table) };
        // The board does not depend on the cluster's folder.
        Coordinator::new(Rc::new(self.shards(ClusterId([0; 16]))), spec)
    }

    pub(super) fn restores_by_ranges(&self, bytes: u64) -> bool {
        bytes > self.0.scheduler.options().restore_range_bytes
    }

    /// Whether the nodes take tasks, and read the same archive with the same keys.
    pub async fn reaches(&self, access: &Access) -> Result<bool> {
        let (ours, keys) = (&access.settings, access.keys.keyring.ids());
        let mut deadline = None;
        loop {
            let state = self.archive_state().await?;
            let theirs = state.archive.filter(|it| it.is_on).map(|it| it.settings);
            let is_same = theirs.is_some_and(|it| {
                it.url == ours.url && (ours.endpoint.is_none() || it.endpoint == ours.endpoint)
            });
            let (mut working, now) = (
                state.reports.iter().filter(|it| it.verifies).peekable(),
                self.runtime().elapsed(),
            );
            if !is_same
                || working.peek().is_some()
                || now > *deadline.get_or_insert(now + REPORTS_WAIT)
            {
                return Ok(is_same
                    && working.any(|it| keys.iter().all(|key| it.encryption.keys.contains(key))));
            }
            self.runtime().sleep(PAUSE_MAX).await;
        }
    }

    pub(super) fn runtime(&self) -> &dyn Runtime {
        &*self.0.runtime
    }

    async fn call(&self, command: &[u8]) -> Result<Reply> {
        let mut backoff = Backoff::default();
        loop {
            match self.0.call_system(Request::Admin(command)).await {
                Ok(reply) => return Ok(reply),
                Err(error) => backoff.wait(self.runtime(), error).await?,
            }
        }
    }

    /// Sends an admin command, in JSON, to the system group's leader.
    pub async fn admin<A>(&self, command: &[u8], decode: fn(&[u8]) -> Option<A>) -> Result<A> {
        let Reply::Admin(json) = self.call(command).await? else { return Err(unexpected()) };
        decode(&json).ok_or_else(unexpected)
    }

    /// The same for the restore commands whose response is a state.
    pub async fn ask(&self, command: RestoreCommand) -> Result<RestoreState> {
        let command = to_json(&Admin::Restore(command));
        self.admin(command.as_ref(), from_json).await.map(|Admin::Restore(state)| state)
    }

    /// The cluster's archive and its keys.
    pub async fn archive_state(&self) -> Result<ArchiveState> {
        self.ask_archive(ArchiveCommand::Describe).await
    }

    /// Sends a command about backup plans. The response has all plans.
    pub async fn plans(&self, command: PlanCommand) -> Result<ArchiveState> {
        self.ask_archive(ArchiveCommand::Plans(command)).await
    }

    /// The definitions of all tables, as the archive stores them.
    pub async fn definitions(&self) -> Result<Vec<Definition>> {
        let (mut all, mut after) = (Vec::new(), 0);
        loop {
            let page = self
                .ask_archive(ArchiveCommand::Definitions { known: (0, 0), after })
                .await?
                .definitions;
            let Some((last, _)) = page.last() else { return Ok(all) };
            after = *last;
            for (_, item) in page {
                let mut definition =
                    item.and_then(|it| Definition::from_bytes(&it)).ok_or_else(unexpected)?;
                definition.settings.feature_state = Default::default();
                all.push(definition);
            }
        }
    }

    pub(super) async fn remembered(&self, id: ClusterId) -> Result<Remembered> {
        let read = ArchiveCommand::Remember { cluster_id: id.0, changes: Default::default() };
        Ok(Remembered(self.ask_archive(read).await?.archived))
    }

    /// A rejection by the archive's store does not end a job while a node reports a problem with archiving. Other nodes
    /// may succeed, and an alert has the operator repair that one.
    pub(super) async fn unless_reported<T>(&self, result: Result<T>) -> Result<T> {
        let Err(mut error) = result else { return result };
        let is_calm = |state: ArchiveState| state.reports.iter().all(|it| it.problems.is_empty());
        if error.fault == BackupFault::Invalid
            && error.object == forebay_core::archive::ObjectFault::Store
            && !self.archive_state().await.is_ok_and(is_calm)
        {
            error.fault = BackupFault::Unavailable;
        }
        Err(error)
    }

    async fn ask_archive(&self, command: ArchiveCommand) -> Result<ArchiveState> {
        let command = to_json(&archiver::Admin::Archive(command));
        self.admin(command.as_ref(), from_json).await.map(|archiver::Admin::Archive(state)| state)
    }

    /// The definition of the table that has this name.
    pub async fn definition(&self, name: &str) -> Result<Option<Definition>> {
        let state = self.ask(RestoreCommand::Read { name: name.to_owned() }).await?;
        state.definition.map(|it| Definition::from_bytes(&it).ok_or_else(unexpected)).transpose()
    }

    /// For the commands whose reply is a table's description.
    pub(super) async fn describe(&self, command: RestoreCommand) -> Result<TableDescription> {
        let Reply::Table(bytes) = self.call(to_json(&Admin::Restore(command)).as_ref()).await?
        else {
            return Err(unexpected());
        };
        let item = ItemRef::validate(&bytes).map_err(|_| unexpected())?;
        TableDescription::from_item(item).map_err(|_| unexpected())
    }
}
