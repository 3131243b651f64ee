//! Serves the backup and restore calls of the DynamoDB API and of `forebay backup`. Each call ends within seconds,
//! because it only begins or describes the work. The items are copied later, in the background.

use std::time::Duration;

use forebay_archive::{ArchivedTable, Backup, Error, Maker, Window, timeout};
use forebay_core::admission::Capacity;
use forebay_core::archive::Holder;
use forebay_core::table::{Index, TableSettings, TableStatus};
use forebay_dynamodb::backup::{
    BackupAction, BackupCall, BackupDefect, BackupError, BackupFault, BackupInfo, BackupReply,
    RestorePoint,
};
use futures_util::{StreamExt as _, stream};

use super::restore::create_closed;
use super::{Catalog, Result, Source, of_archive};
use crate::archiver::{new_backup, wait_restorable};

/// The most backups in one reply. The admin protocol limits a reply's size.
const LISTED_MAX: usize = 101;
/// The longest time that an API call spends checking whether the objects of backups are missing from the archive.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
const CHECKS_MAX: usize = 16;
/// How long a restore waits for the archive to reach its time. The system group's leader gives a call up after 9 s.
const RECENT_WAIT: Duration = Duration::from_secs(7);

impl Catalog {
    /// Executes one backup or restore call of the API. If the call asks for a new backup or restore, that work is only
    /// begun.
    pub async fn serve(&self, call: BackupCall) -> Result<BackupReply> {
        let BackupCall { table, action, table_id, is_from_operator } = call;
        let check_table = |found: &ArchivedTable| match table_id.is_none_or(|it| it == found.key.id)
        {
            true => Ok(()),
            false => Err(BackupError::new(
                BackupFault::NoBackup,
                "the backup is of an earlier table with this name, whose tags the caller's policies cannot check",
            )),
        };
        let describes = matches!(action, BackupAction::Describe(_) | BackupAction::List { .. });
        let backups = match action {
            BackupAction::Window | BackupAction::Enable => return self.window(&table).await,
            BackupAction::Transfer(..) | BackupAction::Rollback(_) => {
                unreachable!("a node passes these to their own services")
            }
            BackupAction::ListRuns { after } => {
                return Ok(BackupReply {
                    runs: self.runs(&after, LISTED_MAX).await?,
                    ..BackupReply::default()
                });
            }
            BackupAction::DeleteRun(id) => {
                return self.delete_run(&id).await.map(|()| BackupReply::default());
            }
            BackupAction::Create(name) => {
                let table = self.existing(&table).await?;
                let definition = &table.definition;
                if definition.settings.is_restoring()
                    || definition.record.status != TableStatus::Active
                {
                    let message =
                        format!("table {} is being created, restored or deleted", table.name());
                    return Err(BackupError::new(BackupFault::TableInUse, message));
                }
                let (cluster, id) = self.own.as_ref().expect("the table is live");
                let new = new_backup(&self.archive, &cluster.shards(*id), table, &name).await;
                let mut new = new.map_err(of_archive)?;
                new.maker = is_from_operator.then_some(Maker::Operator);
                let begun = new.begin(&self.archive).await.map_err(of_archive)?;
                if let Err(error) = self.hold(&begun.table, Holder::Backup(name), &begun.id).await {
                    // The backup is rejected, so delete its record from the archive. If that deletion fails, the backup
                    // worker later finds the record, and completes the backup or reports it as failed.
                    let _ = self.delete(&begun).await;
                    return Err(error);
                }
                vec![begun]
            }
            BackupAction::Describe(backup) => {
                let backup = self.backup(&table, &backup).await?;
                check_table(&backup.table)?;
                vec![backup]
            }
            BackupAction::Delete(backup) => {
                let backup = self.find_backup(&table, &backup, true).await?;
                check_table(&backup.table)?;
                self.check_maker(&backup, is_from_operator).await?;
                self.check_deletable(&backup).await?;
                self.check_unread(|id| id == backup.id).await?;
                self.delete(&backup).await?;
                vec![backup]
            }
            BackupAction::List { prefix, after, created, limit } => {
                let table = Some(table.as_str()).filter(|it| !it.is_empty());
                self.list((table, &prefix), after, created, limit.min(LISTED_MAX)).await?
            }
            BackupAction::Restore {
                point,
                target,
                capacity,
                enforce_capacity,
                global_indexes,
                local_indexes,
                vector_indexes,
                on_demand_max,
                kms_key,
            } => {
                let mut found = match self.find(&table, table_id, &point).await {
                    Err(error) if error.fault == BackupFault::InvalidTime => {
                        self.await_recent(&table, &point, &target, error).await?;
                        self.find(&table, table_id, &point).await?
                    }
                    found => found?,
                };
                check_table(&found.table)?;
                if matches!(point, RestorePoint::UnixMillis(_)) {
                    self.check_reported(&found.source).await?;
                }
                let definition = &mut found.table.definition;
                // Reject a restore to the latest time if archiving is disabled for the table. Such a restore would
                // silently use the old time at which the table's archiving ended.
                if point == RestorePoint::Latest && definition.settings.archive_disabled {
                    let message =
                        format!("point-in-time recovery is not enabled for table {table}");
                    return Err(BackupError::new(BackupFault::NotArchived, message));
                }
                let is_global = |index: &Index| !index.is_local && !index.is_vector();
                let features = &mut definition.settings.features;
                // As on DynamoDB, the new table has no stream.
                features.stream_view = None;
                if capacity.is_some() {
                    for index in features.indexes.iter_mut().filter(|index| is_global(index)) {
                        index.declared_capacity = capacity;
                    }
                    // **Rule (operator's limit).**
                    let limit = definition.settings.operator_limit(definition.record.capacity);
                    definition.settings.declared_capacity = capacity;
                    definition.record.capacity = limit.or(capacity.filter(|_| enforce_capacity));
                    definition.settings.note_limit(definition.record.capacity, limit.is_some());
                }
                let billing = definition.settings.declared_capacity.or(definition.record.capacity);
                let is_provisioned = matches!(billing, Some(Capacity::Provisioned { .. }));
                let settings = &mut definition.settings;
                global_indexes
                    .apply(settings, is_provisioned, is_global)
                    .and_then(|()| vector_indexes.apply(settings, is_provisioned, Index::is_vector))
                    .and_then(|()| local_indexes.apply(settings, is_provisioned, |it| it.is_local))
                    .map_err(|message| BackupError::new(BackupFault::Invalid, message))?;
                if is_provisioned
                    && capacity.is_some()
                    && settings.features.indexes.iter().any(Index::is_vector)
                {
                    let words = "vector indexes require PAY_PER_REQUEST; an empty VectorIndexOverride leaves them out";
                    return Err(BackupError::new(BackupFault::Invalid, words));
                }
                if is_provisioned && on_demand_max.iter().flatten().any(|units| *units > 0) {
                    let message = format!(
                        "table {table} is provisioned, so OnDemandThroughputOverride needs the BillingModeOverride PAY_PER_REQUEST"
                    );
                    return Err(BackupError::new(BackupFault::Invalid, message));
                }
                let mut throughput = definition.settings.throughput(None);
                throughput.on_demand_max =
                    [0, 1].map(|at| on_demand_max[at].unwrap_or(throughput.on_demand_max[at]));
                definition.settings.set_throughput(None, throughput);
                if let Some(arn) = kms_key {
                    definition.settings.set_kms_key(arn);
                }
                let (cluster, _) = self.own.as_ref().expect("only a node serves restores");
                create_closed(cluster, found, &target, true).await?;
                Vec::new()
            }
        };
        let mut infos = Vec::from_iter(backups.iter().map(|it| info(it, backups.len() == 1)));
        if describes {
            self.note_missing_objects(&backups, &mut infos).await;
        }
        Ok(BackupReply { backups: infos, ..BackupReply::default() })
    }

    /// Fails if the caller may not delete the backup: no one while a run needs it, and only an operator if no
    /// application has made it.
    async fn check_maker(&self, backup: &Backup, is_from_operator: bool) -> Result<()> {
        let runs = self.archive.backups_of(backup.table.key.cluster).runs();
        let message = match &backup.maker {
            Some(Maker::Run(maker)) if is_from_operator => {
                match runs.needing(&backup.id, maker).await.map_err(of_archive)? {
                    Some(run) => format!(
                        "run {} of the backup plan {} needs this backup, which is deleted with the last run that does; \
                         see `forebay backup runs`",
                        run.id, run.plan
                    ),
                    None => return Ok(()),
                }
            }
            Some(Maker::Run(_)) => {
                "this backup belongs to a backup plan, and expires with that plan's runs".to_owned()
            }
            Some(Maker::Operator) if !is_from_operator => {
                "an operator has made this backup, so only `forebay backup delete` can delete it"
                    .to_owned()
            }
            Some(Maker::Operator) | None => return Ok(()),
        };
        Err(BackupError::new(BackupFault::BackupInUse, message))
    }

    /// Fails if an unfinished restore or rollback of the cluster reads a backup whose id `is_meant`.
    pub(super) async fn check_unread(&self, is_meant: impl Fn(&str) -> bool) -> Result<()> {
        let Some((cluster, own)) = &self.own else { return Ok(()) };
        cluster.check_unread(&is_meant).await?;
        super::rollback::check_unread(&self.archive, *own, &is_meant).await
    }

    /// The API reports a window from its first whole second on. As in DynamoDB, an earlier time is rejected.
    async fn check_reported(&self, source: &Source) -> Result<()> {
        let timeline = self.archive.timeline(source.key).await.map_err(of_archive)?;
        let unreported = |it: &Window| it.from_micros..it.from_micros.next_multiple_of(1_000_000);
        if timeline.windows().iter().any(|it| unreported(it).contains(&source.time_micros)) {
            let message = format!("{source} is before the first restorable second");
            return Err(BackupError::new(BackupFault::InvalidTime, message));
        }
        Ok(())
    }

    /// Follows the `refusal` of a restore's time. As in DynamoDB, a time that has passed is accepted although the
    /// archive has not reached it yet.
    async fn await_recent(
        &self,
        table: &str,
        point: &RestorePoint,
        target: &str,
        refusal: BackupError,
    ) -> Result<()> {
        let (RestorePoint::UnixMillis(millis), Some(live)) = (point, self.live(table).await?)
        else {
            return Err(refusal);
        };
        let (micros, runtime) = (millis.saturating_mul(1000), &**self.archive.runtime());
        if micros > runtime.now_micros() || live.definition.settings.archive_disabled {
            return Err(refusal);
        }
        // It ends at once for a time that the archive has passed. The next search reports what is still wrong.
        let reached = wait_restorable(&self.archive, live.key, micros, Duration::MAX);
        if timeout(runtime, RECENT_WAIT, reached).await.is_some() {
            return Ok(());
        }
        // Trying again would not help a request whose target exists.
        if self.live(target).await?.is_some() {
            let message = format!("table already exists: {target}");
            return Err(BackupError::new(BackupFault::TableExists, message));
        }
        let words = "the archive has not reached that time yet; try again";
        Err(BackupError::new(BackupFault::Unavailable, words))
    }

    /// Sets `defect` in the info of each backup that has missing or corrupt objects in the archive. A backup consists
    /// of data objects (*chunks*) and a manifest. The manifest proves only that all chunks were once stored and read
    /// back, not that they are present now. For example, an operator who copies a backup's objects back into the
    /// archive may have copied the manifest before the chunks. If the object store is too slow for the check, the
    /// manifest is trusted.
    async fn note_missing_objects(&self, backups: &[Backup], infos: &mut [BackupInfo]) {
        let check = async |(backup, info): (&Backup, &mut BackupInfo)| {
            if let Err(error @ (Error::Missing { .. } | Error::Corrupt { .. })) =
                backup.check_present(&self.archive).await
            {
                (info.defect, info.error) =
                    (Some(BackupDefect::MissingObjects), Some(error.to_string()));
            }
        };
        let checks =
            stream::iter(backups.iter().zip(infos)).for_each_concurrent(CHECKS_MAX, &check);
        timeout(&**self.archive.runtime(), CHECK_TIMEOUT, checks).await;
    }

    pub(super) async fn existing(&self, name: &str) -> Result<ArchivedTable> {
        let missing = || BackupError::new(BackupFault::NoTable, format!("table not found: {name}"));
        self.live(name).await?.ok_or_else(missing)
    }

    /// Returns the table's newest *window*. A window is a period without gaps, such that the table can be restored to
    /// any time in it. Earlier windows are left out, because DynamoDB promises that every second from
    /// `EarliestRestorableDateTime` to `LatestRestorableDateTime` is restorable.
    async fn window(&self, name: &str) -> Result<BackupReply> {
        let timeline =
            self.archive.timeline(self.existing(name).await?.key).await.map_err(of_archive)?;
        let window = timeline.windows().last();
        let seconds =
            window.map(|it| (it.from_micros.div_ceil(1_000_000), it.until_micros / 1_000_000));
        Ok(BackupReply {
            window: seconds.filter(|(from, until)| from <= until),
            ..BackupReply::default()
        })
    }
}

fn info(backup: &Backup, has_features: bool) -> BackupInfo {
    let definition = &backup.table.definition;
    let declared_capacity = definition.settings.declared_capacity;
    // The table's tags are left out because they may be large. The table's features, such as its indexes, may be large
    // too, so a reply that lists several backups leaves them out.
    let mut settings = TableSettings { declared_capacity, ..TableSettings::default() };
    if has_features {
        settings.features.clone_from(&definition.settings.features);
        settings.extended.clone_from(&definition.settings.extended);
    }
    BackupInfo {
        id: backup.id.clone(),
        name: backup.name.clone(),
        unix_millis: backup.created_micros / 1000,
        totals: backup.totals().map(|totals| (totals.items, totals.bytes)),
        pinned_bytes: backup.pinned_bytes,
        error: None,
        defect: None,
        is_marked: backup.marked_micros.is_some(),
        table: settings.add_to(definition.record.to_item()).to_bytes().expect("it was stored"),
    }
}
