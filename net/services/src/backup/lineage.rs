//! Searches the archive folders that a cluster used before a *fork*. A fork happens when two histories continue from
//! the same data, such as a cluster and a copy of it. The cluster then continues in a new folder, and the other history
//! may keep writing to the old one. A search returns only the cluster's own past, never the other history's data
//! (**Rule (fork)**).

use forebay_archive::{Backup, ClusterId};
use forebay_core::archive::{Ancestor, ArchiveState, retired_name};
use forebay_dynamodb::backup::{BackupError, BackupFault, RestorePoint};

use super::{Catalog, Found, Result, Source, of_archive, time};

impl Catalog {
    async fn state(&self) -> Result<ArchiveState> {
        let Some((cluster, _)) = &self.own else { return Ok(ArchiveState::default()) };
        cluster.archive_state().await
    }

    /// Returns the archive folders that the cluster used earlier, newest first. The cluster left each folder at a
    /// *fork*: a point from which another cluster, such as a copy of this one, may have continued with the same data.
    pub(super) async fn ancestors(&self) -> Result<Vec<Ancestor>> {
        Ok(self.state().await?.archive.map_or(Vec::new(), |archive| archive.ancestors))
    }

    /// Finds the source for a restore of the table `name` to `point`. If several archived tables have this name, `id`
    /// selects one by its table id.
    pub async fn find(&self, name: &str, id: Option<u64>, point: &RestorePoint) -> Result<Found> {
        let wanted_micros = match point {
            _ if self.only.is_some() => return self.find_in(self.only, name, id, point).await,
            RestorePoint::Backup(_) | RestorePoint::Run(_) => {
                return self.find_in(None, name, id, point).await;
            }
            RestorePoint::Latest => u64::MAX,
            RestorePoint::UnixMillis(millis) => millis.saturating_mul(1000),
        };
        let ancestors = self.ancestors().await?;
        let folders = ancestors.iter().map(|it| Some(ClusterId(it.cluster_id)));
        let too_new = ancestors.iter().take_while(|it| wanted_micros < it.forked_micros).count();
        // Search the cluster's folders from newest to oldest, and skip those that it began to use after the wanted
        // time. If a table id is given, search all clusters' folders last (None), so that an id also finds another
        // cluster's table.
        let mut folders = [self.cluster_id()]
            .into_iter()
            .chain(folders)
            .skip(too_new)
            .chain(id.map(|_| None))
            .peekable();
        let found = loop {
            match self.find_in(folders.next().flatten(), name, id, point).await {
                Err(error) if error.fault == BackupFault::NoTable && folders.peek().is_some() => {}
                found => break found?,
            }
        };
        let folder = found.source.key.cluster;
        if let Some(ancestor) = ancestors.iter().find(|it| it.cluster_id == folder.0)
            && found.source.time_micros > ancestor.shared_micros
        {
            let message = format!(
                "this cluster's history has forked, and after {} the archive may hold the other history of table \
                 {name}; to restore that, add --cluster-id {folder}",
                time(ancestor.shared_micros)
            );
            return Err(BackupError::new(BackupFault::InvalidTime, message));
        }
        if Some(folder) == self.cluster_id() {
            self.check_current(&found.source, *point == RestorePoint::Latest).await?;
        }
        Ok(found)
    }

    /// Fails if the archive's data for `source` may still be wrong or incomplete. That happens when another cluster
    /// with the same origin, such as a copy of this one, has written to this cluster's folder, and this cluster has not
    /// yet moved to a new folder. For a restore to the latest time (`is_latest`), it also happens when a deleted
    /// table's last writes are not archived yet.
    pub(super) async fn check_current(&self, source: &Source, is_latest: bool) -> Result<()> {
        let key = source.key;
        let listed = self.archive.folder(key.cluster).claims().await.map_err(of_archive)?;
        let ArchiveState { claims, deleting, .. } = self.state().await?;
        let message = if claims.is_some_and(|own| own.foreign(&listed).next().is_some()) {
            format!(
                "another history has written to this cluster's folder in the archive; try again when `forebay archive \
                 status` shows the fork, or restore that history with --cluster-id {}",
                key.cluster
            )
        } else if is_latest && deleting.contains(&key.id) {
            format!(
                "the archive still lacks the last writes of the deleted table, which wait as {}; try again, or name a \
                 time up to {}",
                retired_name(key.id),
                time(source.time_micros)
            )
        } else {
            return Ok(());
        };
        Err(BackupError::new(BackupFault::Unavailable, message))
    }

    /// Fails if the backup is in an archive folder that this cluster has left at a *fork*, where another cluster, such
    /// as a copy of this one, may have continued with the same data. That other cluster may still rely on the backup.
    /// The deletion is allowed once an operator has confirmed with `forebay archive adopt` that no other cluster needs
    /// the folder.
    pub(super) async fn check_deletable(&self, backup: &Backup) -> Result<()> {
        let arguments = format!("{} {}", backup.table.name(), backup.id);
        self.check_folder_deletable(backup.table.key.cluster, &arguments).await
    }

    /// The same for anything in `folder` that `forebay backup delete` deletes with these arguments.
    pub(super) async fn check_folder_deletable(
        &self,
        folder: ClusterId,
        arguments: &str,
    ) -> Result<()> {
        if self.cluster_id().is_none_or(|own| own == folder)
            || self.ancestors().await?.iter().any(|it| it.is_adopted && it.cluster_id == folder.0)
        {
            return Ok(());
        }
        let message = format!(
            "this backup is from before a fork, and may belong to another cluster too; delete it with `forebay backup \
             delete {arguments} --archive URL --yes`, or after `forebay archive adopt {folder}`"
        );
        Err(BackupError::new(BackupFault::BackupInUse, message))
    }
}

/// Whether the backup belongs to this cluster. `ancestors` are the archive folders that the cluster has left at
/// *forks*, where another cluster, such as a copy of this one, may have continued with the same data. A backup in such
/// a folder belongs to this cluster only if it is restorable and was created before the fork.
pub(super) fn is_own(ancestors: &[Ancestor], backup: &Backup) -> bool {
    let ancestor = ancestors.iter().find(|it| it.cluster_id == backup.table.key.cluster.0);
    ancestor
        .is_none_or(|it| backup.time_micros().is_some() && backup.created_micros < it.forked_micros)
}
