//! A rollback's task: compares two archived states of some keys, and writes the differences to the live table. Later
//! releases must read it.
//!
//! A task may run twice, and may outlive its rollback. So each write has a deadline, at most a [`LEASE`] after a moment
//! at which the task found the rollback unfinished.

use std::cell::Cell;
use std::time::Duration;

use forebay_archive::{
    Archive, ArchivedTable, Definition, Difference, JobRecords, Limits, Part, Recipe, Totals,
};
use forebay_core::changes::has_expired;
use forebay_core::item::ItemRef;
use forebay_core::key::KeyRef;
use forebay_core::message::{
    BatchOperation, BatchWriteRequest, ErrorCode, RestoreRequest, item_digest,
};
use forebay_core::table::TableStatus;
use forebay_dynamodb::backup::{BackupError, BackupFault};
use forebay_dynamodb::restore::{LOAD_ITEMS_MAX, RestoreCommand};
use forebay_dynamodb::rollback::Counts;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use super::KIND;
use crate::backup::system::{Backoff, unexpected};
use crate::backup::{Result, SystemClient, of_archive, of_job};
use crate::runtime::{CallError, Reply, Request};

pub(super) const LEASE: Duration = Duration::from_secs(6);
/// A request ends with the item that reaches this size.
const BATCH_BYTES: usize = 128 << 10;
const BATCHES_IN_FLIGHT: usize = 8;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RollbackTask {
    pub(super) id: String,
    pub(super) table: ArchivedTable,
    pub(super) is_preview: bool,
    pub(super) states: States,
}

/// The target and the marked state.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum States {
    /// One key range of a large table.
    Range([Part; 2]),
    /// The partition keys with these prefixes, or all keys of a small table.
    Keys([Recipe; 2], Vec<Vec<u8>>),
}

/// The table's current definition, and the cluster's time in Unix milliseconds. It fails if the table is gone.
pub(super) async fn read_live(
    cluster: &SystemClient,
    table: &ArchivedTable,
) -> Result<(Definition, u64)> {
    let state = cluster.ask(RestoreCommand::Read { name: table.name().to_owned() }).await?;
    let live = state.definition.and_then(|it| Definition::from_bytes(&it));
    let live =
        live.filter(|it| it.record.id.0 == table.key.id && it.record.status == TableStatus::Active);
    let deleted =
        || BackupError::new(BackupFault::NoTable, format!("table {} was deleted", table.name()));
    Ok((live.ok_or_else(deleted)?, state.unix_millis))
}

fn corrupt(error: impl std::fmt::Display) -> BackupError {
    BackupError::new(BackupFault::Corrupt, format!("an archived item is invalid: {error}"))
}

impl RollbackTask {
    /// Also returns what it has read of the two states' snapshots.
    pub(crate) async fn perform(
        &self,
        archive: &Archive,
        cluster: &SystemClient,
    ) -> Result<(Counts, [Totals; 2])> {
        let archive = &archive
            .clone()
            .with_limits(Limits { sort_bytes: archive.limits.sort_bytes / 2, ..archive.limits });
        let read_before = archive.store.read_bytes();
        let open = async |at: usize| match &self.states {
            States::Range(parts) => parts[at].items(archive).await.map_err(of_job),
            States::Keys(recipes, prefixes) => {
                recipes[at].items(archive, prefixes).await.map_err(of_job)
            }
        };
        let (mut target, mut marked) = (open(0).await?, open(1).await?);
        let (live, unix_millis) = read_live(cluster, &self.table).await?;
        let ttl = live.settings.features.ttl_attribute.map(|it| (it, unix_millis / 1000));
        let records = JobRecords::new(archive, self.table.key.cluster, KIND);
        let writer = Writer {
            task: self,
            cluster,
            records,
            ttl,
            lease: Mutex::default(),
            counts: Cell::default(),
        };
        while let Some(differences) = target.next_differences(&mut marked).await.map_err(of_job)? {
            if self.is_preview {
                differences.iter().try_for_each(|it| writer.count(it))?;
                continue;
            }
            let (mut items, mut bytes) = (0, 0);
            let batches = differences.split_inclusive(|it| {
                (items, bytes) =
                    (items + 1, bytes + it.new.as_ref().map_or(it.key.len(), Vec::len));
                let is_full = items == LOAD_ITEMS_MAX || bytes >= BATCH_BYTES;
                (items, bytes) = if is_full { (0, 0) } else { (items, bytes) };
                is_full
            });
            stream::iter(batches)
                .map(|it| writer.write(it))
                .buffer_unordered(BATCHES_IN_FLIGHT)
                .try_collect::<()>()
                .await?;
        }
        let counts =
            Counts { read_bytes: archive.store.read_bytes() - read_before, ..writer.counts.get() };
        Ok((counts, [target.snapshot_totals(), marked.snapshot_totals()]))
    }
}

/// In a [`Difference`], `old` is the marked item, and `new` the target's.
struct Writer<'a> {
    task: &'a RollbackTask,
    cluster: &'a SystemClient,
    records: JobRecords,
    /// The table's TTL attribute, and the time in seconds.
    ttl: Option<(String, u64)>,
    /// The writes' deadline in Unix milliseconds, and when to renew it.
    lease: Mutex<(u64, Duration)>,
    counts: Cell<Counts>,
}

impl Writer<'_> {
    fn add(&self, counts: Counts) {
        self.counts.update(|sum| sum + counts);
    }

    /// Counts an item that now has, or would get, the target's state.
    fn count(&self, Difference { old, new, .. }: &Difference) -> Result<()> {
        let mut counts = Counts::default();
        *match (old, new) {
            (None, _) => &mut counts.added,
            (_, None) => &mut counts.deleted,
            _ => &mut counts.changed,
        } = 1;
        if let Some(((attribute, seconds), item)) = self.ttl.as_ref().zip(new.as_ref()) {
            counts.expired =
                has_expired(ItemRef::validate(item).map_err(corrupt)?, attribute, *seconds).into();
        }
        self.add(counts);
        Ok(())
    }

    async fn deadline_unix_millis(&self) -> Result<u64> {
        let mut lease = self.lease.lock().await;
        let now = self.cluster.runtime().elapsed();
        if now >= lease.1 {
            // The time is read first, so the deadline is less than a lease after the rollback's end.
            let (_, unix_millis) = read_live(self.cluster, &self.task.table).await?;
            if !self.records.is_unfinished(&self.task.id).await.map_err(of_archive)? {
                return Err(BackupError::new(BackupFault::TableInUse, "the rollback has ended"));
            }
            *lease = (unix_millis + LEASE.as_millis() as u64, now + LEASE / 3);
        }
        Ok(lease.0)
    }

    /// Sends the writes until each has a final outcome.
    async fn write(&self, differences: &[Difference]) -> Result<()> {
        let mut left = Vec::new();
        for difference in differences {
            let mut key = Vec::new();
            if difference.new.is_none() {
                let schema = &self.task.table.definition.record.schema;
                schema
                    .write_key(KeyRef::validate(&difference.key).map_err(corrupt)?, &mut key)
                    .map_err(corrupt)?;
            }
            left.push((difference, key));
        }
        let mut backoff = Backoff::default();
        while !left.is_empty() {
            let (before, error) = (left.len(), self.send(&mut left).await?);
            if left.len() < before {
                backoff = Backoff::default();
            }
            if let Some(error) = error {
                backoff.wait(self.cluster.runtime(), error).await?;
            }
        }
        Ok(())
    }

    /// Sends the first partition's writes once, and removes those that have ended. Returns the error of any other.
    async fn send(&self, left: &mut Vec<(&Difference, Vec<u8>)>) -> Result<Option<CallError>> {
        let (client, table) = (&self.cluster.0, self.task.table.key.id);
        let deadline_unix_millis = self.deadline_unix_millis().await?;
        let Ok(route) = client.route(table, &left[0].0.key).await else {
            return Ok(Some(CallError::silent("a partition has no leader")));
        };
        let sent = &left[..left.partition_point(|it| route.contains(&it.0.key))];
        let operations = sent.iter().map(|(it, key)| BatchOperation {
            delete: it.new.is_none(),
            bytes: it.new.as_ref().unwrap_or(key),
        });
        let request = RestoreRequest::Replace {
            deadline_unix_millis,
            batch: BatchWriteRequest { table, epoch: 0, operations: operations.collect() },
            expected: sent.iter().map(|(it, _)| item_digest(it.old.as_deref())).collect(),
        };
        let outcomes = match client.call_route(&route, Request::Restore(&request)).await {
            Ok(Reply::Outcomes(outcomes)) if outcomes.len() == sent.len() => outcomes,
            Ok(_) => return Err(unexpected()),
            Err(error) => return Ok(Some(error)),
        };
        let (mut failure, mut has_ended) = (None, Vec::new());
        for ((difference, _), outcome) in sent.iter().zip(outcomes) {
            has_ended.push(true);
            match (outcome != 0)
                .then(|| ErrorCode::from_wire(outcome).ok_or_else(unexpected))
                .transpose()?
            {
                None => self.count(difference)?,
                Some(ErrorCode::ConditionFailed) => {
                    self.add(Counts { overwritten: 1, ..Counts::default() })
                }
                Some(ErrorCode::InvalidItem) => {
                    self.add(Counts { rejected: 1, ..Counts::default() })
                }
                Some(code) => {
                    *has_ended.last_mut().expect("it was just added") = false;
                    let error = CallError::new(
                        code,
                        format!("a node did not store an item: {}", code.name()),
                    );
                    if !error.class().keeps_route() {
                        client.forget(&route);
                    }
                    failure = Some(error);
                }
            }
        }
        let mut has_ended = has_ended.into_iter();
        left.retain(|_| has_ended.next() != Some(true));
        Ok(failure)
    }
}
