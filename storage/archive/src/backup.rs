//! Backups: a table's definition and items at one time, independent of all other objects and kept until deleted.

use serde::{Deserialize, Serialize};

use crate::archive::Archive;
use crate::definition::ArchivedTable;
use crate::error::Error;
use crate::layout::ClusterId;
use crate::replay::{Replay, Source};
use crate::snapshot::{Snapshot, Totals};
use crate::timeline::Timeline;

const BEGUN: &str = "begun";
const COMPLETE: &str = "complete";

/// A backup, complete or not.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// Unique, and in the form of DynamoDB's: milliseconds since 1970 and a random number.
    pub id: String,
    /// The user's label.
    pub name: String,
    /// The table when the backup was requested.
    pub table: ArchivedTable,
    /// When it was requested.
    pub created_micros: u64,
    /// The time that the partitions marked at the request, if they could. A complete backup has its own time here,
    /// unless commit 9d1ece1 has completed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub marked_micros: Option<u64>,
    contents: Option<Snapshot>,
}

impl Backup {
    /// Whether it can be restored.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.contents.is_some()
    }

    /// The time of its items, once it is complete.
    #[must_use]
    pub fn time_micros(&self) -> Option<u64> {
        self.contents.as_ref().map(|snapshot| snapshot.name.micros)
    }

    /// Of its items, once it is complete.
    #[must_use]
    pub fn totals(&self) -> Option<Totals> {
        self.contents.as_ref().map(Snapshot::plain_totals)
    }

    /// Its size in the archive, once it is complete.
    #[must_use]
    pub fn stored_bytes(&self) -> Option<u64> {
        self.contents.as_ref().map(|snapshot| snapshot.stored_bytes)
    }

    fn path(&self, state: &str) -> String {
        path(self.table.key.cluster, &self.id, state)
    }
}

fn path(cluster: ClusterId, id: &str, state: &str) -> String {
    format!("{cluster}/backups/{id}.{state}")
}

fn chunks_folder(cluster: ClusterId, id: &str) -> String {
    format!("{cluster}/backup-chunks/{id}")
}

/// Ids come from users and become part of paths.
fn check_id(id: &str) -> Result<(), Error> {
    let is_valid = id.len() == 23 && id.bytes().all(|it| it.is_ascii_hexdigit() || it == b'-');
    if is_valid { Ok(()) } else { Err(Error::UnknownBackup(id.to_owned())) }
}

impl Archive {
    /// Records a backup as incomplete, at once. [`Archive::write_backup`] completes it.
    pub async fn begin_backup(
        &self,
        table: ArchivedTable,
        name: &str,
        marked_micros: Option<u64>,
    ) -> Result<Backup, Error> {
        // The request has preceded its marks.
        let created_micros = self.runtime.now_micros().min(marked_micros.unwrap_or(u64::MAX));
        let name = name.to_owned();
        let id = format!("{:014}-{:08x}", created_micros / 1000, self.runtime.random() as u32);
        let backup = Backup { id, name, table, created_micros, marked_micros, contents: None };
        self.put_json(&backup.path(BEGUN), &backup).await?;
        Ok(backup)
    }

    /// Writes the items of a marked time, and then the manifest. After an error, call this again or delete the backup.
    pub async fn write_backup(
        &self,
        backup: &Backup,
        timeline: &Timeline,
        time_micros: u64,
    ) -> Result<Backup, Error> {
        let (table, id) = (backup.table.key, &backup.id);
        let source = Source::scan(self, timeline, time_micros).await?;
        let mut items = source.items(&[]).await?;
        let snapshot = source.write_chunks(&mut items, &chunks_folder(table.cluster, id)).await?;
        let contents = Some(Snapshot { anchors: Vec::new(), ..snapshot });
        let complete = Backup { contents, marked_micros: Some(time_micros), ..backup.clone() };
        self.patient().put_json(&backup.path(COMPLETE), &complete).await?;
        // A concurrent deletion removes this object first, and may have removed chunks since.
        if let Err(Error::Missing { .. }) = self.get(&backup.path(BEGUN)).await {
            self.delete_backup(table.cluster, id).await?;
            return Err(Error::UnknownBackup(id.clone()));
        }
        Ok(complete)
    }

    /// The backups of one cluster or of all, oldest first. A backup without an intact manifest is logged and left out.
    pub async fn backups(&self, cluster: Option<ClusterId>) -> Result<Vec<Backup>, Error> {
        let mut backups = Vec::new();
        for cluster in self.clusters_or(cluster).await? {
            for id in self.backup_ids(cluster).await? {
                match self.backup(Some(cluster), &id).await {
                    Ok(backup) => backups.push(backup),
                    Err(Error::UnknownBackup(_)) => {}
                    Err(error @ Error::Corrupt { .. }) => {
                        tracing::warn!(%error, "skipping a backup")
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        backups.sort_by_key(|backup| backup.created_micros);
        Ok(backups)
    }

    /// The ids of a cluster's backups, which sort by the time of creation.
    pub async fn backup_ids(&self, cluster: ClusterId) -> Result<Vec<String>, Error> {
        let entries = self.list(&format!("{cluster}/backups")).await?;
        let ids = entries.iter().filter_map(|entry| Some(entry.name.split_once('.')?.0.to_owned()));
        let mut ids: Vec<_> = ids.collect();
        ids.dedup();
        Ok(ids)
    }

    /// Finds a backup in one cluster or in all.
    pub async fn backup(&self, cluster: Option<ClusterId>, id: &str) -> Result<Backup, Error> {
        check_id(id)?;
        for cluster in self.clusters_or(cluster).await? {
            for state in [COMPLETE, BEGUN] {
                match self.get_json(&path(cluster, id, state)).await {
                    Err(Error::Missing { .. }) => {}
                    found => return found,
                }
            }
        }
        Err(Error::UnknownBackup(id.to_owned()))
    }

    /// Deletes a backup in any state. It succeeds if there is none, and may be repeated after an error.
    pub async fn delete_backup(&self, cluster: ClusterId, id: &str) -> Result<(), Error> {
        check_id(id)?;
        self.admit(&path(cluster, id, BEGUN)).await?;
        for state in [BEGUN, COMPLETE] {
            self.delete(&path(cluster, id, state)).await?;
        }
        let parent = chunks_folder(cluster, id);
        for name in self.names(&parent).await? {
            self.clear(&format!("{parent}/{name}")).await?;
        }
        Ok(())
    }

    /// Deletes the chunks that an interrupted [`Archive::delete_backup`] has left.
    pub async fn delete_orphaned_backups(&self, cluster: ClusterId) -> Result<(), Error> {
        // Listed first, because a backup is recorded before its first chunk.
        let folders = self.list(&format!("{cluster}/backup-chunks")).await?;
        let ids = self.backup_ids(cluster).await?;
        for folder in
            folders.iter().filter(|it| check_id(&it.name).is_ok() && !ids.contains(&it.name))
        {
            self.delete_backup(cluster, &folder.name).await?;
        }
        Ok(())
    }

    /// The backup's items. A missing or corrupt chunk fails when the stream reaches it.
    pub fn replay_backup(&self, backup: &Backup) -> Result<Replay, Error> {
        let incomplete = || Error::IncompleteBackup(backup.id.clone());
        let parent = chunks_folder(backup.table.key.cluster, &backup.id);
        Ok(Replay::of_snapshot(self, backup.contents.as_ref().ok_or_else(incomplete)?, &parent))
    }

    /// Reads all of the backup, and compares it with its manifest.
    pub async fn verify_backup(&self, backup: &Backup) -> Result<(), Error> {
        let mut items = self.replay_backup(backup)?.items(None).await?;
        while items.next_batch().await?.is_some() {}
        Ok(())
    }
}
