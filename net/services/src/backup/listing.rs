//! Lists backups, and finds one by its id or its name. The work follows the table's own backups, or one page.
//!
//! A listing checks that each backup's chunks exist, for up to two seconds, and for a large backup in a sample of its
//! ranges. It does not read them.

use std::future::ready;
use std::ops::Range;
use std::pin::pin;

use forebay_archive::{Backup, BackupFilter, ClusterId, Error, ObjectError};
use forebay_core::archive::Ancestor;
use forebay_dynamodb::backup::{BackupError, BackupFault};
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};

use super::lineage::is_own;
use super::{Catalog, Result, of_archive, time};

/// Manifests that are read at a time.
const READS_MAX: usize = 16;
/// The candidates that a list takes at a time. One request lists their objects.
const CANDIDATES_MAX: usize = 256;

/// Backups' ids with their folders.
type Located = Vec<(String, ClusterId)>;

impl Catalog {
    /// The folders that may have the cluster's backups.
    pub(super) async fn folders(&self, ancestors: &[Ancestor]) -> Result<Vec<ClusterId>> {
        match self.cluster_id() {
            Some(own) => {
                Ok(ancestors.iter().map(|it| ClusterId(it.cluster_id)).chain([own]).collect())
            }
            None => self.archive.clusters().await.map_err(of_archive),
        }
    }

    async fn candidates(&self, folders: &[ClusterId], filter: BackupFilter<'_>) -> Result<Located> {
        let mut all = Vec::new();
        for &folder in folders {
            let ids =
                self.archive.backups_of(folder).candidates(filter).await.map_err(of_archive)?;
            all.extend(ids.into_iter().map(|id| (id, folder)));
        }
        all.sort();
        all.dedup();
        all.truncate(filter.limit.unwrap_or(usize::MAX));
        Ok(all)
    }

    /// The cluster's backups among these, with an error for each unreadable manifest.
    pub(super) fn manifests(
        &self,
        ancestors: &[Ancestor],
        ids: Located,
    ) -> impl Stream<Item = Result<Backup>> {
        let read = move |(id, cluster): (String, ClusterId)| async move {
            match self.archive.backup(Some(cluster), &id).await {
                Ok(backup) => Some(Ok(backup)),
                // It is being deleted.
                Err(Error::UnknownBackup(_)) => None,
                // Like a corrupt manifest, it must not hide the other backups.
                Err(error @ Error::Store { source: ObjectError::Cold(_), .. }) => {
                    Some(Err(BackupError::new(BackupFault::Corrupt, error.to_string())))
                }
                Err(error) => Some(Err(of_archive(error))),
            }
        };
        let backups = stream::iter(ids).map(read).buffered(READS_MAX).filter_map(ready);
        backups.try_filter(move |backup| ready(is_own(ancestors, backup)))
    }

    /// The first backups after an id: of one table, or else of the tables whose names have a prefix.
    pub(super) async fn list(
        &self,
        (table, prefix): (Option<&str>, &str),
        after: String,
        created_millis: Range<u64>,
        limit: usize,
    ) -> Result<Vec<Backup>> {
        let (ancestors, mut page) = (self.ancestors().await?, Vec::new());
        let folders = self.folders(&ancestors).await?;
        // An id begins with its time in 14 digits.
        let id_at = |millis: u64| format!("{:014}", millis.min(99_999_999_999_999));
        let mut after = after.max(
            created_millis.start.checked_sub(1).map(|it| id_at(it) + "-g").unwrap_or_default(),
        );
        let is_wanted = |name: &str| table.map_or(name.starts_with(prefix), |it| it == name);
        loop {
            let filter = BackupFilter {
                table,
                after: &after,
                limit: Some(CANDIDATES_MAX),
                is_thorough: self.own.is_none(),
                ..BackupFilter::default()
            };
            let mut ids = self.candidates(&folders, filter).await?;
            ids.retain(|(id, _)| *id < id_at(created_millis.end));
            let last = ids.get(CANDIDATES_MAX - 1).map(|it| it.0.clone());
            let mut manifests = pin!(self.manifests(&ancestors, ids));
            while page.len() < limit
                && let Some(manifest) = manifests.next().await
            {
                match manifest {
                    // `forebay archive verify` reports a corrupt or cold one.
                    Err(error) if error.fault == BackupFault::Corrupt => {}
                    manifest => {
                        page.extend(Some(manifest?).filter(|it| is_wanted(it.table.name())))
                    }
                }
            }
            match last.filter(|_| page.len() < limit) {
                Some(last) => after = last,
                None => return Ok(page),
            }
        }
    }

    /// The table's backups with this name or id, and the error of an unreadable manifest that may be another.
    async fn search(
        &self,
        table: &str,
        wanted: &str,
        is_thorough: bool,
    ) -> Result<(Vec<Backup>, Option<String>)> {
        let (ancestors, mut named, mut corrupt) = (self.ancestors().await?, Vec::new(), None);
        let filter = BackupFilter { table: Some(table), is_thorough, ..BackupFilter::default() };
        let ids = self.candidates(&self.folders(&ancestors).await?, filter).await?;
        let mut all = pin!(self.manifests(&ancestors, ids));
        while let Some(backup) = all.next().await {
            match backup {
                Ok(it) if it.name == wanted || it.id == wanted => named.push(it),
                Ok(_) => {}
                Err(error) if error.fault == BackupFault::Corrupt => corrupt = Some(error.message),
                Err(error) => return Err(error),
            }
        }
        Ok((named, corrupt))
    }

    /// Finds a backup in the cluster's folder, or in one from before a fork.
    async fn backup_by_id(&self, id: &str) -> Result<Option<Backup>> {
        match self.archive.backup(self.cluster_id(), id).await {
            Err(Error::UnknownBackup(_)) => {}
            found => return found.map(Some).map_err(of_archive),
        }
        let ancestors = self.ancestors().await?;
        let ids = ancestors.iter().map(|it| (id.to_owned(), ClusterId(it.cluster_id))).collect();
        pin!(self.manifests(&ancestors, ids)).try_next().await
    }

    /// The table's backup that has this id, or else this name.
    pub async fn backup(&self, table: &str, wanted: &str) -> Result<Backup> {
        // Without a cluster, nothing updates the catalog.
        self.find_backup(table, wanted, self.own.is_none()).await
    }

    /// The same. With `is_thorough`, it also sees a namesake that was put back since the catalog's last update.
    pub(super) async fn find_backup(
        &self,
        table: &str,
        wanted: &str,
        is_thorough: bool,
    ) -> Result<Backup> {
        let (mut backups, mut corrupt) = match self.backup_by_id(wanted).await? {
            Some(backup) => (vec![backup], None),
            None => self.search(table, wanted, is_thorough && !Backup::is_id(wanted)).await?,
        };
        if backups.is_empty() && !is_thorough && !Backup::is_id(wanted) {
            (backups, corrupt) = self.search(table, wanted, true).await?;
        }
        backups.retain(|backup| backup.table.name() == table);
        if backups.len() > 1 {
            let line = |it: &Backup| format!("\n  {}  {}", it.id, time(it.created_micros));
            let lines: String = backups.iter().map(line).collect();
            let message =
                format!("table {table} has several backups named {wanted}; use an id:{lines}");
            return Err(BackupError::new(BackupFault::Invalid, message));
        }
        // A corrupt manifest's name is unknown, so it may be the backup that was meant.
        if let Some((found, cause)) = backups.first().zip(corrupt.as_ref())
            && found.id != wanted
        {
            let message = format!(
                "an unreadable backup may also be named {wanted}: {cause}. For the one of {}, use its id {}",
                time(found.created_micros),
                found.id
            );
            return Err(BackupError::new(BackupFault::Corrupt, message));
        }
        backups.pop().ok_or_else(|| {
            let note =
                corrupt.map(|it| format!(". That list lacks a backup: {it}")).unwrap_or_default();
            let message =
                format!("table {table} has no backup {wanted}; see `forebay backup list`{note}");
            BackupError::new(BackupFault::NoBackup, message)
        })
    }
}
