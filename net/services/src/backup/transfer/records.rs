//! Serves the calls about exports and imports, and keeps their records in the archive, as for backups.

use std::future::ready;
use std::pin::pin;
use std::time::Duration;

use forebay_archive::{ArchivedTable, ClusterId, Definition, JobRecords, TableKey};
use forebay_core::archive::Holder;
use forebay_core::digest::Digest;
use forebay_core::ids::TableId;
use forebay_core::plural::counted;
use forebay_core::table::TableStatus;
use forebay_dynamodb::backup::{BackupError, BackupFault, RestorePoint};
use forebay_dynamodb::transfer::{Direction, Outcome, Transfer, TransferRequest};
use futures_util::future::{Either, select};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::backup::system::unexpected;
use crate::backup::{Catalog, Result, Source, SystemClient, of_archive, time};

/// These three are DynamoDB's.
const TOKEN_MILLIS: u64 = 8 * 3_600_000;
const KEPT_MILLIS: u64 = 90 * 86_400_000;
const UNFINISHED_MAX: usize = 300;
const READS_MAX: usize = 16;
/// How long one attempt waits for the archive to reach the present.
const PATIENCE: Duration = Duration::from_secs(600);

/// A cluster's exports, or its imports.
pub(super) struct Transfers {
    /// The cluster and its archive.
    pub(super) catalog: Catalog,
    /// The stored [`Transfer`]s, and their steps.
    pub(super) records: JobRecords,
    pub(super) cluster: SystemClient,
    pub(super) cluster_id: ClusterId,
    direction: Direction,
}

impl Transfers {
    /// `catalog` must have its own cluster.
    pub(super) fn new(catalog: Catalog, direction: Direction) -> Transfers {
        let (cluster, cluster_id) = catalog.own.clone().expect("only a node runs transfers");
        let records = JobRecords::new(&catalog.archive, cluster_id, direction.name());
        Transfers { catalog, records, cluster, cluster_id, direction }
    }

    fn now_millis(&self) -> u64 {
        self.cluster.runtime().now_micros() / 1000
    }

    /// Stores a new transfer, unless one has the request's token. An import creates the table `definition`, for items of
    /// about so many bytes. No other `begin` or [`Transfers::unfinished`] may run meanwhile.
    pub(super) async fn begin(
        &self,
        table: String,
        request: TransferRequest,
        (definition, bytes): (&[u8], u64),
    ) -> Result<Transfer> {
        let (token, now) = (request.parameters["ClientToken"].as_str(), self.now_millis());
        let hash = match token {
            Some(token) => Digest::of(table.as_bytes(), token.as_bytes()).0 as u32,
            None => self.cluster.runtime().random() as u32,
        };
        let (suffix, ids) =
            (format!("-{hash:08x}"), self.records.list().await.map_err(of_archive)?);
        for id in ids.keys().filter(|id| token.is_some() && id.ends_with(&suffix)) {
            let earlier = self.get(id).await?;
            let is_recent = earlier.ended_unix_millis.is_none_or(|at| now < at + TOKEN_MILLIS);
            if is_recent
                && earlier.table == table
                && earlier.request.parameters["ClientToken"].as_str() == token
            {
                let words = "the ClientToken was used with other parameters";
                let conflict = BackupError::new(BackupFault::BackupInUse, words);
                return if earlier.request == request { Ok(earlier) } else { Err(conflict) };
            }
        }
        if ids.values().filter(|has_ended| !**has_ended).count() >= UNFINISHED_MAX {
            let message = format!("{UNFINISHED_MAX} {}s are unfinished", self.direction.name());
            return Err(BackupError::new(BackupFault::TooMany, message));
        }
        let mut transfer = Transfer {
            id: format!("{now:014}{suffix}"),
            table,
            record: Vec::new(),
            request,
            begun_unix_millis: now,
            ended_unix_millis: None,
            outcome: Outcome::default(),
        };
        if self.direction == Direction::Import {
            let definition = Definition::from_bytes(definition).ok_or_else(unexpected)?;
            return self.begin_import(transfer, definition, bytes).await;
        }
        let request = &transfer.request;
        let table = match request.backup.clone() {
            Some(backup) => {
                self.catalog.find(&transfer.table, None, &RestorePoint::Backup(backup)).await?.table
            }
            None => self.archived(&transfer.table).await?,
        };
        for unix_millis in
            request.increment.map(|it| it.from_unix_millis).into_iter().chain(request.unix_millis)
        {
            self.check_time(&table, unix_millis).await?;
        }
        transfer.record = record_of(table.definition.clone());
        self.records.begin(&transfer.id, &transfer).await.map_err(of_archive)?;
        if transfer.request.backup.is_none()
            && let Err(error) = self.catalog.hold(&table, Holder::Export, &transfer.id).await
        {
            // If the record stays, the export runs like any other.
            let _ = self.records.delete(&transfer.id).await;
            self.release(&transfer).await;
            return Err(error);
        }
        Ok(transfer)
    }

    async fn archived(&self, name: &str) -> Result<ArchivedTable> {
        let table = self.catalog.existing(name).await?;
        if !table.definition.settings.is_archived() {
            let message = format!("point-in-time recovery is not enabled for table {name}");
            return Err(BackupError::new(BackupFault::NotArchived, message));
        }
        Ok(table)
    }

    /// Finds the faults that DynamoDB reports before it looks at the bucket.
    pub(super) async fn check_table(&self, name: &str, request: &TransferRequest) -> Result<()> {
        match (self.direction, self.catalog.live(name).await?, request.unix_millis) {
            (Direction::Import, Some(_), _) => Err(BackupError::new(
                BackupFault::TableExists,
                format!("table {name} exists already"),
            )),
            (Direction::Export, Some(table), Some(unix_millis)) => {
                self.check_time(&table, unix_millis).await
            }
            _ => Ok(()),
        }
    }

    /// A past time that the archive has yet to reach is valid.
    async fn check_time(&self, table: &ArchivedTable, unix_millis: u64) -> Result<()> {
        let created = table.definition.record.created_unix_millis;
        if !(created..=self.now_millis()).contains(&unix_millis) {
            let message = format!("the time must be from {} until now", time(created * 1000));
            return Err(BackupError::new(BackupFault::InvalidTime, message));
        }
        let timeline = self.catalog.archive.timeline(table.key).await.map_err(of_archive)?;
        if timeline.latest_micros() >= Some(unix_millis * 1000) {
            let point = RestorePoint::UnixMillis(unix_millis);
            self.catalog.find(table.name(), Some(table.key.id), &point).await?;
        }
        Ok(())
    }

    /// The state that an export writes. It waits for the archive to have that.
    pub(super) async fn source(&self, export: &Transfer) -> Result<Source> {
        if let Some(backup) = export.request.backup.clone() {
            return Ok(self
                .catalog
                .find(&export.table, None, &RestorePoint::Backup(backup))
                .await?
                .source);
        }
        let id = Definition::from_bytes(&export.record).ok_or_else(unexpected)?.record.id.0;
        let find = async |millis| {
            let point = RestorePoint::UnixMillis(millis);
            Ok(self.catalog.find(&export.table, Some(id), &point).await?.source)
        };
        let (name, wanted_millis) = (&export.table, export.request.unix_millis);
        if let Some(millis) = wanted_millis
            && let found @ Ok(_) = find(millis).await
        {
            return found;
        }
        let shards = self.cluster.shards(self.cluster_id);
        // It has no hold if an earlier release has begun it.
        shards.hold(id, Holder::Export, &export.id).await.map_err(of_archive)?;
        let unavailable = |why: String| BackupError::new(BackupFault::Unavailable, why);
        let lookup = async || {
            shards.table(name, TableId(id)).await.map_err(|it| unavailable(it.to_string()))
        };
        // A deleted table is still found until the archive has its last writes.
        if let Some(definition) = lookup().await?.filter(|it| it.settings.is_archived()) {
            let table = ArchivedTable::new(self.cluster_id, definition);
            let present = pin!(self.catalog.find_present(table, PATIENCE));
            match select(present, pin!(shards.until_dropped(name, id))).await {
                Either::Left((Ok(found), _)) if wanted_millis.is_none() => return Ok(found.source),
                Either::Left((Err(error), _)) => {
                    // Rule (accepted backups): it must not fail for good once its table is deleted.
                    let status = lookup().await?.map(|it| it.record.status);
                    let is_active = status == Some(TableStatus::Active);
                    return Err(if is_active { error } else { unavailable(error.message) });
                }
                _ => {}
            }
        }
        // A deleted table's last state is also that of any later time.
        let last_micros = shards.secured_micros(&export.id).await.map_err(of_archive)?;
        match last_micros.filter(|last| wanted_millis.is_none_or(|it| it * 1000 > *last)) {
            Some(time_micros) => {
                let key = TableKey { cluster: self.cluster_id, id };
                Ok(Source { name: name.clone(), key, time_micros, backup: None })
            }
            None => find(wanted_millis.unwrap_or(export.begun_unix_millis)).await,
        }
    }

    /// Ends the hold of an export that no longer needs its table. The worker's search releases what stays.
    pub(super) async fn release(&self, export: &Transfer) {
        let _ = self.cluster.shards(self.cluster_id).release(&export.id).await;
    }

    /// The transfer with this id, as it was stored last.
    pub(super) async fn get(&self, id: &str) -> Result<Transfer> {
        self.records.get(id).await.map_err(of_archive)?.ok_or_else(|| self.unknown(id))
    }

    fn unknown(&self, id: &str) -> BackupError {
        BackupError::new(
            BackupFault::NoBackup,
            format!("there is no {} {id}", self.direction.name()),
        )
    }

    /// The same with an import's new table, if it is of this table: the caller has a right only to that.
    pub(super) async fn describe(&self, table: &str, id: &str) -> Result<Transfer> {
        match self.get(id).await? {
            other if other.table != table => Err(self.unknown(id)),
            import if self.direction == Direction::Import && import.ended_unix_millis.is_none() => {
                self.with_table(import).await
            }
            transfer => Ok(transfer),
        }
    }

    /// The newest transfers before an id, of the tables that `is_wanted` accepts.
    pub(super) async fn list(
        &self,
        is_wanted: impl Fn(&str) -> bool,
        before: Option<&String>,
        limit: usize,
    ) -> Result<Vec<Transfer>> {
        let ids = self.records.list().await.map_err(of_archive)?;
        let ids = ids.keys().rev().filter(|id| before.is_none_or(|before| *id < before));
        let read =
            stream::iter(ids).map(|id| self.records.get_listed::<Transfer>(id)).buffered(READS_MAX);
        let wanted = read.try_filter_map(|it| ready(Ok(it.filter(|it| is_wanted(&it.table)))));
        wanted.take(limit).try_collect().await.map_err(of_archive)
    }

    /// The ids of the transfers that have not ended. It also deletes a few expired records.
    pub(super) async fn unfinished(&self) -> Result<Vec<String>> {
        let mut ids = self.records.list().await.map_err(of_archive)?;
        let oldest = format!("{:014}", self.now_millis().saturating_sub(KEPT_MILLIS));
        for (id, _) in ids.range(..oldest).filter(|(_, has_ended)| **has_ended).take(READS_MAX) {
            self.records.delete(id).await.map_err(of_archive)?;
        }
        ids.retain(|_, has_ended| !*has_ended);
        Ok(ids.into_keys().collect())
    }

    /// Stores that an export has failed, so that its files are deleted under any leader. Returns its last record.
    pub(super) async fn fail(
        &self,
        mut export: Transfer,
        code: &str,
        why: &str,
    ) -> Result<Transfer> {
        if export.ended_unix_millis.is_none() && export.outcome.failure.is_none() {
            export.outcome.failure = Some((code.to_owned(), why.to_owned()));
            self.records.begin(&export.id, &export).await.map_err(of_archive)?;
        }
        self.release(&export).await;
        self.get(&export.id).await
    }

    /// Stores a transfer's outcome, unless another node has done so.
    pub(super) async fn end(&self, transfer: Transfer) -> Result<()> {
        if self.get(&transfer.id).await?.ended_unix_millis.is_some() {
            return Ok(());
        }
        self.store_end(transfer).await
    }

    /// The same, even if it has an outcome.
    pub(super) async fn store_end(&self, mut transfer: Transfer) -> Result<()> {
        let (name, Transfer { id, table, outcome, .. }) = (self.direction.name(), &transfer);
        match &outcome.failure {
            // The reason may quote an item.
            Some((code, _)) if self.direction == Direction::Import => {
                tracing::warn!(
                    "{name} {id} of table {table} failed with {code}; DescribeImport has the reason"
                );
            }
            Some((_, why)) => tracing::warn!("{name} {id} of table {table} failed: {why}"),
            None => tracing::info!(
                "{name} {id} of table {table} is complete: {}",
                counted(outcome.items, "item")
            ),
        }
        transfer.ended_unix_millis = Some(self.now_millis());
        self.records.end(&transfer.id, &transfer).await.map_err(of_archive)
    }
}

/// See [`Transfer::record`].
pub(super) fn record_of(definition: Definition) -> Vec<u8> {
    Definition { settings: Default::default(), ..definition }.to_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_transfer_is_read() {
        let golden = r#"{"id":"00000000000005-0000000a","table":"orders","record":[1],"request":{"table_arn":"arn","bucket":"b","prefix":"p/","unix_millis":null,"parameters":{"ClientToken":"t"}},"begun_unix_millis":5,"ended_unix_millis":6,"outcome":{"items":1,"read_items":2,"errors":1,"bytes":9,"unix_millis":4,"failure":["Code","why"]}}"#;
        let transfer: Transfer = serde_json::from_str(golden).unwrap();
        assert_eq!(serde_json::to_string(&transfer).unwrap(), golden);
        assert_eq!(transfer.folder(), "p/AWSDynamoDB/00000000000005-0000000a");
    }
}
