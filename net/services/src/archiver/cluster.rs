//! The requests of the pump and of maintenance.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{ClusterId, Definition, Error, Remembered, Runtime};
use forebay_client::availability::is_internal_table;
use forebay_core::archive::{
    ArchiveCommand, ArchiveState, BoardCall, BoardReply, Generation, retired_name,
};
use forebay_core::ids::TableId;
use forebay_core::message::{ErrorCode, FeedReply, FeedRequest, PartitionFeed};
use forebay_core::table::FeatureState;
use forebay_dynamodb::restore::{RestoreCommand, RestoreState};
use serde::{Deserialize, Serialize};

use crate::runtime::client::Client;
use crate::runtime::cluster::{Transport, cover_all};
use crate::runtime::scheduler::{Job, JobSpec, SchedulerOptions};
use crate::runtime::{CallError, Class, ClusterError, Reply, Request};

const FEED_TIMEOUT: Duration = Duration::from_secs(5);
/// Less than the pump waits, so that the client notices a dead leader.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(1500);

/// The variant of the admin protocol's commands and responses that concerns the archive.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Admin<T> {
    Archive(T),
}

/// An archived cluster. Callers may send many requests at once, and drop any.
pub struct Shards {
    id: ClusterId,
    feeds: Client,
    lookups: Client,
    spans_cluster: bool,
}

impl Shards {
    /// `id` is the cluster's in the archive.
    pub fn new(id: ClusterId, transport: Rc<dyn Transport>, runtime: Rc<dyn Runtime>) -> Shards {
        let client =
            |timeout| Client::new(Rc::clone(&transport), Rc::clone(&runtime)).with_timeout(timeout);
        Shards {
            id,
            feeds: client(FEED_TIMEOUT),
            lookups: client(LOOKUP_TIMEOUT),
            spans_cluster: false,
        }
    }

    /// The same for work on the partitions of all nodes.
    #[must_use]
    pub fn of_all_nodes(self) -> Shards {
        Shards { spans_cluster: true, ..self }
    }

    /// The cluster's id.
    #[must_use]
    pub fn id(&self) -> ClusterId {
        self.id
    }

    /// The native addresses of the shards whose partitions the pump archives: normally its own node's.
    #[must_use]
    pub fn shards(&self) -> Vec<SocketAddr> {
        let transport = &self.feeds.cluster;
        if self.spans_cluster { transport.all_shards() } else { transport.own_shards() }
    }

    /// Sends one request to one shard, without following redirects.
    pub async fn feed(
        &self,
        shard: SocketAddr,
        request: FeedRequest,
    ) -> Result<FeedReply, ClusterError> {
        match self.feeds.call_shard(shard, Request::Feed(&request)).await? {
            Reply::Feed(reply) => Ok(reply),
            _ => Err(CallError::unexpected(shard).into()),
        }
    }

    /// The tables whose keys are all in these partitions.
    pub async fn covered_tables(&self, listed: &[PartitionFeed]) -> BTreeSet<u64> {
        let (tables, groups): (BTreeSet<_>, BTreeSet<_>) =
            listed.iter().map(|it| (it.table, it.group)).unzip();
        // A list of feeds has no key ranges.
        let mut found = self.feeds.survey(&Vec::from_iter(tables), |_| listed.is_empty()).await;
        found.retain(|it| groups.contains(&it.group));
        found.sort_by_key(|it| it.table);
        found
            .chunk_by(|a, b| a.table == b.table)
            .filter(|it| cover_all(*it))
            .map(|it| it[0].table)
            .collect()
    }

    /// Sends a command to the system group's leader.
    pub async fn ask(&self, command: ArchiveCommand) -> Result<ArchiveState, CallError> {
        let command = serde_json::to_vec(&Admin::Archive(command)).expect("plain data serializes");
        let state = match self.lookups.call_system(Request::Admin(&command)).await? {
            Reply::Admin(json) => serde_json::from_slice(&json).ok(),
            _ => None,
        };
        let unexpected =
            || CallError::new(ErrorCode::MalformedMessage, "a node sent an unexpected response");
        state.map(|Admin::Archive(state)| state).ok_or_else(unexpected)
    }

    /// See [`ArchiveCommand::Remember`].
    pub async fn remember(&self, changes: BTreeMap<u64, Option<u64>>) -> Result<Remembered, Error> {
        let state = self.ask(ArchiveCommand::Remember { cluster_id: self.id.0, changes }).await;
        Ok(Remembered(state.map_err(|it| Error::Behind(it.message))?.archived))
    }

    /// None if the system group's leader does not respond, as in the next.
    pub(super) async fn board(&self, call: BoardCall) -> Option<BoardReply> {
        Some(self.ask(ArchiveCommand::Board(call)).await.ok()?.board)
    }

    /// The ids of the tables that are being restored.
    pub(super) async fn closed_tables(&self) -> Option<Vec<u64>> {
        let command = serde_json::json!({ "restore": RestoreCommand::List }).to_string();
        let reply = self.lookups.call_system(Request::Admin(command.as_bytes())).await;
        let Ok(Reply::Admin(json)) = reply else { return None };
        let mut state: BTreeMap<String, RestoreState> = serde_json::from_slice(&json).ok()?;
        Some(state.remove("restore")?.jobs.iter().map(|it| it.table).collect())
    }

    pub(super) fn runtime(&self) -> &dyn Runtime {
        &*self.feeds.runtime
    }

    pub(super) fn scheduler_options(&self) -> SchedulerOptions {
        self.feeds.scheduler.options()
    }

    /// Adds a job to the node's scheduler.
    pub(super) fn job(&self, spec: JobSpec) -> Job {
        self.feeds.job(spec)
    }

    /// The tables whose definitions are the same in the `current` generation as in the `known` one; None if all are.
    pub(super) async fn unchanged_tables(
        &self,
        known: Option<Generation>,
        current: Option<Generation>,
    ) -> Result<Option<BTreeSet<u64>>, CallError> {
        let (mut unchanged, mut after) = (BTreeSet::new(), 0);
        let known = match known.zip(current) {
            Some((known, current)) if known == current => return Ok(None),
            Some((known, current)) if known.0 == current.0 => known,
            // A new leader cannot tell.
            _ => return Ok(Some(unchanged)),
        };
        loop {
            let page = self.ask(ArchiveCommand::Definitions { known, after }).await?.definitions;
            let Some((last, _)) = page.last() else { return Ok(Some(unchanged)) };
            after = *last;
            unchanged.extend(page.iter().filter(|(_, item)| item.is_none()).map(|(id, _)| *id));
        }
    }

    /// The table's current definition, also while its deletion waits for the archive. None once it is gone.
    pub async fn table(&self, name: &str, id: TableId) -> Result<Option<Definition>, ClusterError> {
        match self.table_named(name, id).await? {
            None => {
                let retired = self.table_named(&retired_name(id.0), id).await?;
                // A dropped table's record stays for as long as one of its nodes is absent.
                Ok(retired.filter(|it| !it.settings.history.is_drained))
            }
            found => Ok(found),
        }
    }

    async fn table_named(
        &self,
        name: &str,
        id: TableId,
    ) -> Result<Option<Definition>, ClusterError> {
        let found = match self.lookups.call_system(Request::Settings(name)).await {
            Ok(Reply::Settings(bytes)) => Definition::from_bytes(&bytes),
            Ok(_) => None,
            Err(error) if error.code == Some(ErrorCode::UnknownTable) => return Ok(None),
            // Another node is about to lead.
            Err(error) if error.class() == Class::Silent => return Err(ClusterError::Stale),
            Err(error) => return Err(error.into()),
        };
        let invalid = || ClusterError::failed(format!("the definition of table {name} is invalid"));
        let Definition { record, mut settings } = found.ok_or_else(invalid)?;
        // Canaries and reports would keep every archive busy.
        settings.archive_disabled |= is_internal_table(&record.name);
        // A restore resets the feature state, so the archive does not store it.
        settings.feature_state = FeatureState::default();
        Ok((record.id == id).then_some(Definition { record, settings }))
    }
}
