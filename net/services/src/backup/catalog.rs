//! Finds what to restore: a table by its name, at a time or in a backup.

use std::time::Duration;

use forebay_archive::{
    Archive, ArchivedTable, Backup, ClusterId, Error, Recipe, Replay, TableKey, Timeline, Work,
    timeout,
};
use forebay_core::archive::Holder;
use forebay_core::calendar::utc;
use forebay_core::table::TableStatus;
use forebay_dynamodb::backup::{BackupError, BackupFault, RestorePoint};
use serde::{Deserialize, Serialize};

use super::{Result, SystemClient, of_archive, of_job};

const SHOW_INTERVAL: Duration = Duration::from_millis(500);
/// How long a call that deletes a backup waits until the backup's chunks (its data objects in the archive) are deleted.
const DELETE_WAIT: Duration = Duration::from_secs(3);
/// The most restorable periods of a table that an error message lists. The message lists the newest periods.
const WINDOWS_SHOWN: usize = 5;

/// The source of a restore: one table in the archive, at one time or in one backup. The restore's job stores it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    /// The table's name.
    pub name: String,
    /// The table's cluster and id.
    pub key: TableKey,
    /// The point in time to restore, in microseconds since 1970.
    pub time_micros: u64,
    /// The backup's id, if the source is a backup.
    pub backup: Option<String>,
}

impl Source {
    /// Returns the definition of the source's table. For a backup, that is the definition stored with the backup.
    /// Otherwise it is the table's last archived definition.
    pub async fn table(&self, archive: &Archive) -> Result<ArchivedTable> {
        let table = match &self.backup {
            Some(id) => archive.backup(Some(self.key.cluster), id).await.map(|backup| backup.table),
            None => archive.table(self.key).await,
        };
        table.map_err(of_archive)
    }

    async fn find_backup(&self, archive: &Archive) -> std::result::Result<Option<Backup>, Error> {
        let Some(id) = &self.backup else { return Ok(None) };
        let backup = archive.backup(Some(self.key.cluster), id).await?;
        let is_same = backup.time_micros() == Some(self.time_micros);
        if is_same { Ok(Some(backup)) } else { Err(Error::IncompleteBackup(backup.id)) }
    }

    /// Whether the source is a backup that has been deleted. The archive must still have the backup's cluster, so that
    /// an unmounted directory does not pass for a deletion.
    pub(super) async fn is_deleted_backup(&self, archive: &Archive) -> bool {
        matches!(self.find_backup(archive).await, Err(Error::UnknownBackup(_)))
            && archive.clusters().await.is_ok_and(|it| it.contains(&self.key.cluster))
    }

    /// Returns the list of archive objects from which the source's items are rebuilt.
    pub async fn recipe(&self, archive: &Archive) -> std::result::Result<Recipe, Error> {
        match self.find_backup(archive).await? {
            Some(backup) => backup.recipe(archive).await,
            None => archive.recipe(&archive.timeline(self.key).await?, self.time_micros).await,
        }
    }

    /// Returns the list of archive objects from which the source's items are rebuilt. The first call stores this list
    /// in the archive, in the folder of the job `work`, so that every later attempt of the job reads the same objects.
    /// See [`Work::pinned`].
    pub async fn pinned(&self, work: &Work) -> Result<Recipe> {
        let name = format!("recipe-{}", self.time_micros);
        work.pinned(&name, Box::pin(self.recipe(&work.archive))).await.map_err(of_job)
    }

    /// Downloads the archive objects that are needed to rebuild the source's items, and returns a `Replay` that yields
    /// those items. During the download, `show` is called regularly with the number of bytes downloaded so far. If the
    /// source is a complete backup, its data objects are not downloaded here, but later, as the items are read.
    pub async fn replay(&self, archive: &Archive, mut show: impl FnMut(u64)) -> Result<Replay> {
        let mut replay = std::pin::pin!(async {
            match self.find_backup(archive).await?.filter(Backup::is_complete) {
                Some(backup) => backup.replay(archive),
                None => archive.replay_recipe(&self.recipe(archive).await?).await,
            }
        });
        loop {
            match timeout(&**archive.runtime(), SHOW_INTERVAL, &mut replay).await {
                Some(replay) => return replay.map_err(of_job),
                None => show(archive.store.read_bytes()),
            }
        }
    }
}

impl std::fmt::Display for Source {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} at {}", self.name, time(self.time_micros))
    }
}

/// Formats a time as RFC 3339, with milliseconds unless they are zero.
pub fn time(micros: u64) -> String {
    match (utc(micros / 1_000_000), micros / 1000 % 1000) {
        (second, 0) => second,
        (second, millis) => format!("{}.{millis:03}Z", second.trim_end_matches('Z')),
    }
}

/// The result of a search for what to restore: the restore's source, and the definition of the source's table.
#[derive(Clone, Debug)]
pub struct Found {
    /// The table, and the time or backup, to restore.
    pub source: Source,
    /// The source table's definition.
    pub table: ArchivedTable,
    /// The estimated total size of the items, in bytes. It is exact only if the source is a backup that has been
    /// completely written.
    pub estimated_bytes: u64,
}

/// Looks up tables and backups in an archive.
pub struct Catalog {
    /// The archive to search.
    pub archive: Archive,
    /// A client of the cluster that owns the archive, and the id under which the archive stores that cluster. With
    /// None, the search covers all clusters in the archive.
    pub own: Option<(SystemClient, ClusterId)>,
    /// The only cluster whose folder in the archive is searched. With None, the field `own` decides which clusters are
    /// searched.
    pub only: Option<ClusterId>,
}

impl Catalog {
    pub(super) fn cluster_id(&self) -> Option<ClusterId> {
        self.only.or(self.own.as_ref().map(|(_, id)| *id))
    }

    /// Returns the table that currently has this name in the cluster that owns the archive. None if there is no such
    /// table, or if this catalog has no client of that cluster.
    pub async fn live(&self, name: &str) -> Result<Option<ArchivedTable>> {
        let Some((cluster, id)) = &self.own else { return Ok(None) };
        Ok(cluster.definition(name).await?.map(|definition| ArchivedTable::new(*id, definition)))
    }

    /// Like [`Catalog::find`], but searches only the archive folder of the cluster `folder`. With None, it searches the
    /// folders of all clusters.
    pub(super) async fn find_in(
        &self,
        folder: Option<ClusterId>,
        name: &str,
        id: Option<u64>,
        point: &RestorePoint,
    ) -> Result<Found> {
        let time_micros = match point {
            RestorePoint::Backup(backup) => return of_backup(self.backup(name, backup).await?),
            RestorePoint::Run(run) => return of_backup(self.backup_in_run(name, run).await?),
            RestorePoint::Latest => None,
            RestorePoint::UnixMillis(millis) => Some(millis.saturating_mul(1000)),
        };
        let table = self.table(folder, name, id, time_micros).await?;
        if let Some(time_micros) = time_micros {
            // Reject a time in a *skipped period*: a period that the table's timestamps have jumped over, because a
            // wrong clock put them into the future. The writes of that period have later timestamps, so the restore
            // would silently lack them. If the requested time is in the future, check the current time too. A current
            // time in a skipped period means that the timestamps are still ahead of the clock. The last second of
            // timestamps may then hold days of writes.
            for micros in [time_micros, time_micros.min(self.archive.runtime().now_micros())] {
                let folder = self.archive.table_folder(table.key);
                folder.check_time_of_day(micros).await.map_err(of_archive)?;
            }
        }
        let mut archive = self.archive.clone();
        // For a restore to the latest time, also use the cluster's own record of what it has archived. The newest
        // objects may have vanished from the archive, and the archive's background checks may not have noticed yet. The
        // cluster's record reveals such a loss, so that the restore does not silently use an older time.
        if let Some((cluster, id)) =
            self.own.as_ref().filter(|it| it.1 == table.key.cluster && time_micros.is_none())
        {
            archive = archive.remembering(cluster.remembered(*id).await?);
        }
        let timeline = archive.timeline(table.key).await.map_err(of_archive)?;
        self.archive.check_unaltered(&timeline, time_micros).await.map_err(of_archive)?;
        if time_micros.is_none() {
            timeline.check_latest().map_err(of_archive)?;
        }
        let time_micros = restorable(&table, &timeline, time_micros)?;
        let source = Source { name: name.to_owned(), key: table.key, time_micros, backup: None };
        self.found(source, table, &timeline).await
    }

    /// Builds a `Found` from a source and its table, by estimating the size of the items. The source's time must be
    /// restorable.
    pub(super) async fn found(
        &self,
        source: Source,
        table: ArchivedTable,
        timeline: &Timeline,
    ) -> Result<Found> {
        let recipe = self.archive.recipe(timeline, source.time_micros).await.map_err(of_archive)?;
        Ok(Found { source, table, estimated_bytes: recipe.estimated_bytes() })
    }

    async fn table(
        &self,
        folder: Option<ClusterId>,
        name: &str,
        id: Option<u64>,
        time_micros: Option<u64>,
    ) -> Result<ArchivedTable> {
        let live = self.live(name).await?.filter(|live| {
            folder == Some(live.key.cluster)
                && id.is_none_or(|id| id == live.key.id)
                && !live.definition.settings.is_restoring()
        });
        if let Some(live) = live.as_ref().filter(|live| existed(live, time_micros)) {
            return Ok(live.clone());
        }
        let mut tables = self.archive.tables_named(folder, Some(name)).await.map_err(of_archive)?;
        self.archive.check_listed(folder, &tables, (name, id)).await.map_err(of_archive)?;
        tables.retain(|table| table.name() == name && id.is_none_or(|id| id == table.key.id));
        if tables.is_empty() {
            return live.ok_or_else(|| self.no_table(name));
        }
        choose(tables, time_micros)
    }

    fn no_table(&self, name: &str) -> BackupError {
        let message = match self.own {
            Some(_) => format!(
                "neither this cluster nor its archive has a table {name}; `forebay restore --archive URL` also finds \
                 the tables of other clusters"
            ),
            None => format!(
                "the archive has no such table {name}; `forebay archive status` lists its tables"
            ),
        };
        BackupError::new(BackupFault::NoTable, message)
    }

    /// Deletes a backup. If this catalog has a client of the cluster (`own`), the call waits only `DELETE_WAIT` for the
    /// deletion of the backup's data objects. The archive's background maintenance deletes any objects that remain.
    pub(super) async fn delete(&self, backup: &Backup) -> Result<()> {
        let (archive, cluster) = (&self.archive, backup.table.key.cluster);
        archive.backups_of(cluster).forget(&backup.id).await.map_err(of_archive)?;
        let rest = archive.backups_of(cluster).finish_deletion(&backup.id);
        let Some((system, id)) = &self.own else { return rest.await.map_err(of_archive) };
        // Release the hold with which the backup protects its table from deletion. If this fails, the backup worker's
        // periodic search for stale holds releases it.
        let _ = system.shards(*id).release(&backup.id).await;
        timeout(&**archive.runtime(), DELETE_WAIT, rest).await.unwrap_or(Ok(())).map_err(of_archive)
    }

    /// Places a *hold* on a table of the cluster, which protects the table from deletion while the backup or export
    /// with this `id` needs it. The caller must already have stored the record of that backup or export. The caller
    /// accepts the backup or export only if this call succeeds, so that an accepted one never loses its table
    /// (**Rule (accepted backups)**).
    pub(super) async fn hold(&self, table: &ArchivedTable, holder: Holder, id: &str) -> Result<()> {
        let (cluster, own) = self.own.as_ref().expect("the table is live");
        if cluster.shards(*own).hold(table.key.id, holder, id).await.map_err(of_archive)? {
            return Ok(());
        }
        let is_active = |it: ArchivedTable| {
            it.key == table.key && it.definition.record.status == TableStatus::Active
        };
        Err(match self.live(table.name()).await?.is_some_and(is_active) {
            true => BackupError::new(
                BackupFault::TooMany,
                "too many backups and exports are unfinished",
            ),
            false => BackupError::new(
                BackupFault::TableInUse,
                format!("table {} is being created or deleted", table.name()),
            ),
        })
    }
}

pub(super) fn of_backup(backup: Backup) -> Result<Found> {
    let bytes = backup.totals().map(|it| it.bytes).or(backup.pinned_bytes);
    let Some((time_micros, estimated_bytes)) = backup.time_micros().zip(bytes) else {
        return Err(of_archive(Error::IncompleteBackup(backup.name)));
    };
    let Backup { id, table, .. } = backup;
    let source =
        Source { name: table.name().to_owned(), key: table.key, time_micros, backup: Some(id) };
    Ok(Found { source, table, estimated_bytes })
}

fn created_micros(table: &ArchivedTable) -> u64 {
    table.definition.record.created_unix_millis.saturating_mul(1000)
}

/// Whether the table had been created by `time_micros`. None stands for the present, and always gives true.
fn existed(table: &ArchivedTable, time_micros: Option<u64>) -> bool {
    time_micros.is_none_or(|time| created_micros(table) <= time)
}

/// Chooses which of several archived tables with the same name to restore. `tables` is sorted oldest first. Within one
/// cluster, such tables existed one after another, so `time_micros` selects one. Without a time, the newest table is
/// chosen only if it still exists or is the only one. An ambiguous choice is an error.
fn choose(tables: Vec<ArchivedTable>, time_micros: Option<u64>) -> Result<ArchivedTable> {
    let candidates: Vec<_> = tables.iter().filter(|table| existed(table, time_micros)).collect();
    // If no table existed at the requested time, choose the oldest table. The restore then fails with an error that
    // names the period to which that table can be restored, which is the most helpful message.
    let last = candidates.last().copied().unwrap_or(&tables[0]);
    let is_one_cluster = candidates.iter().all(|table| table.key.cluster == last.key.cluster);
    let is_meant = time_micros.is_some() || last.deleted_micros.is_none() || candidates.len() == 1;
    if is_one_cluster && is_meant {
        return Ok(last.clone());
    }
    let line = |table: &&ArchivedTable| {
        let TableKey { cluster, id } = table.key;
        let deleted = table.deleted_micros.map(|at| format!(", deleted {}", time(at)));
        let (created, deleted) = (time(created_micros(table)), deleted.unwrap_or_default());
        format!("\n  --table-id {id:016x} --cluster-id {cluster}  created {created}{deleted}")
    };
    let lines: String = candidates.iter().map(line).collect();
    let message =
        format!("the archive has several tables named {}; choose one:{lines}", last.name());
    Err(BackupError::new(BackupFault::Invalid, message))
}

/// Returns the time to restore to: `wanted_micros`, or the table's latest time if that is None. Fails if the archive
/// cannot restore the table to that time.
fn restorable(
    table: &ArchivedTable,
    timeline: &Timeline,
    wanted_micros: Option<u64>,
) -> Result<u64> {
    let name = table.name();
    let Some(latest_micros) = timeline.latest_micros() else {
        let problems = timeline.problems();
        let (fault, why) = match problems.first() {
            Some(problem) => (BackupFault::Corrupt, problem.as_str()),
            None if table.definition.settings.archive_disabled => {
                (BackupFault::NotArchived, "it is excluded from the archive")
            }
            None => (BackupFault::NotArchived, "the archive has no complete base of it yet"),
        };
        return Err(BackupError::new(fault, format!("table {name} has no restorable time: {why}")));
    };
    let time_micros = wanted_micros.or(timeline.lost_end_micros()).unwrap_or(latest_micros);
    timeline.check(time_micros).map(|()| time_micros).map_err(|error| {
        let windows = timeline.windows().iter().rev().take(WINDOWS_SHOWN).rev();
        let windows = windows
            .map(|it| format!("from {} to {}", time(it.from_micros + 999), time(it.until_micros)));
        let (error, windows) = (of_archive(error), windows.collect::<Vec<_>>().join(" and "));
        BackupError::new(
            error.fault,
            format!("{}. Table {name} is restorable {windows}", error.message),
        )
    })
}

#[cfg(test)]
mod tests {
    use forebay_archive::Definition;
    use forebay_core::ids::TableId;
    use forebay_core::table::{KeySchema, KeyType, TableRecord};

    use super::*;

    /// A table that was created at second `id`.
    fn table(cluster: u8, id: u64, is_deleted: bool) -> ArchivedTable {
        let record = TableRecord {
            id: TableId(id),
            name: "orders".to_owned(),
            schema: KeySchema::partition_only("id", KeyType::S),
            hash_seed: [0; 16],
            status: TableStatus::Active,
            created_unix_millis: id * 1000,
            founded: true,
            capacity: None,
        };
        let definition = Definition { record, settings: Default::default() };
        let deleted_micros = is_deleted.then_some((id + 5) * 1_000_000);
        ArchivedTable { deleted_micros, ..ArchivedTable::new(ClusterId([cluster; 16]), definition) }
    }

    #[test]
    fn a_namesake_is_chosen_only_if_no_other_can_be_meant() {
        let chosen = |tables: &[ArchivedTable], second: Option<u64>| {
            let chosen = choose(tables.to_vec(), second.map(|second| second * 1_000_000));
            chosen
                .map(|table| table.key.id)
                .map_err(|error| error.message.matches("--table-id").count())
        };
        let [first, second] = [10, 20].map(|id| table(1, id, true));
        assert_eq!(chosen(std::slice::from_ref(&first), None), Ok(10));
        assert_eq!(chosen(&[first.clone(), table(1, 20, false)], None), Ok(20));
        let deleted = [first.clone(), second];
        assert_eq!(chosen(&deleted, None), Err(2));
        assert_eq!(
            [5, 12, 22].map(|second| chosen(&deleted, Some(second))),
            [Ok(10), Ok(10), Ok(20)]
        );
        let clusters = [first, table(2, 12, false)];
        assert_eq!(
            [None, Some(11), Some(13)].map(|it| chosen(&clusters, it)),
            [Err(2), Ok(10), Err(2)]
        );
    }
}
