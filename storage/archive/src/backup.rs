//! Backups: a table's definition and items at one time, independent of all other objects and kept until deleted.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::archive::Archive;
use crate::definition::ArchivedTable;
use crate::error::Error;
use crate::layout::{ClusterId, TableKey};
use crate::replay::{Replay, Source};
use crate::requests::Request;
use crate::runtime::micros;
use crate::snapshot::{Snapshot, Totals};
use crate::timeline::Timeline;

const BEGUN: &str = "begun";
const COMPLETE: &str = "complete";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The least time between two marks for one backup.
const MARK_INTERVAL: Duration = Duration::from_secs(2);

/// The result of asking a table's partitions for marks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Marked {
    /// The state at this time has every write that was acknowledged before.
    At(u64),
    /// The table is gone.
    Deleted,
}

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
    /// Records a backup as incomplete, at once. [`Archive::finish_backup`] does the work.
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

    /// Waits up to `patience` for the archive to reach a marked time, then writes the items. If the table has opted
    /// out, the pumps archive it meanwhile. After an error, call this again or delete the backup.
    pub async fn finish_backup(
        &self,
        backup: &Backup,
        patience: Duration,
        mark: impl AsyncFn() -> Result<Marked, Error>,
    ) -> Result<Backup, Error> {
        let (table, id) = (backup.table.key, &backup.id);
        let until_micros = self.runtime.now_micros().saturating_add(micros(patience));
        let request =
            Request::Temporary { table: table.id, until_micros, author: self.runtime.random() };
        self.put(&request.path(table.cluster), &[]).await?;
        let restorable = self.wait_for_marks(backup, patience, mark).await;
        // If this fails, the request expires.
        let _ = self.delete(&request.path(table.cluster)).await;
        let (timeline, time_micros) = restorable?;
        let source = Source::scan(self, &timeline, time_micros).await?;
        let mut items = source.items(&[]).await?;
        let snapshot = source.write_chunks(&mut items, &chunks_folder(table.cluster, id)).await?;
        let contents = Some(Snapshot { anchors: Vec::new(), ..snapshot });
        let complete = Backup { contents, marked_micros: Some(time_micros), ..backup.clone() };
        self.put_json(&backup.path(COMPLETE), &complete).await?;
        // A concurrent deletion removes this object first, and may have removed chunks since.
        if let Err(Error::Missing { .. }) = self.get(&backup.path(BEGUN)).await {
            self.delete_backup(table.cluster, id).await?;
            return Err(Error::UnknownBackup(id.clone()));
        }
        Ok(complete)
    }

    /// **Rule (completeness).** Waits until a marked time is restorable. The first one never is if it precedes a base
    /// or lies in a gap.
    async fn wait_for_marks(
        &self,
        backup: &Backup,
        patience: Duration,
        mark: impl AsyncFn() -> Result<Marked, Error>,
    ) -> Result<(Timeline, u64), Error> {
        let (table, deadline) = (backup.table.key, self.runtime.elapsed().saturating_add(patience));
        let (mut marks, mut mark_at) = (Vec::from_iter(backup.marked_micros), Duration::ZERO);
        let mut index = self.stored_index(table).await?;
        loop {
            let mut obstacle = match self.logged_timeline(table, &mut index).await {
                Ok(timeline) => {
                    match marks.iter().find(|it| timeline.first_from(**it) == Some(**it)) {
                        Some(time_micros) => return Ok((timeline, *time_micros)),
                        None => marks.last().and_then(|it| timeline.check(*it).err()),
                    }
                }
                Err(error) if error.is_transient() => Some(error),
                Err(error) => return Err(error),
            };
            let is_coming = obstacle.as_ref().is_some_and(Error::is_transient);
            if !is_coming && self.runtime.elapsed() >= mark_at {
                match (mark().await, marks.first()) {
                    (Ok(Marked::At(time_micros)), _) => marks.push(time_micros),
                    // Any later time has the marked writes too.
                    (Ok(Marked::Deleted), Some(first)) => {
                        return self.wait_marked(table, *first, patience).await;
                    }
                    (Ok(Marked::Deleted), None) => {
                        return Err(Error::Behind("the table was deleted too soon".into()));
                    }
                    (Err(error), _) => obstacle = Some(error),
                }
                mark_at = self.runtime.elapsed() + MARK_INTERVAL;
            }
            if let Some(error) = obstacle.filter(|_| self.runtime.elapsed() >= deadline) {
                return Err(error);
            }
            self.runtime.sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits up to `patience` until `from_micros` or a later time is restorable, and returns the first such time.
    pub async fn wait_restorable(
        &self,
        table: TableKey,
        from_micros: u64,
        patience: Duration,
    ) -> Result<(Timeline, u64), Error> {
        self.wait_until(table, from_micros, patience, false).await
    }

    /// The same for a marked time, which only records can prove (**Rule (completeness)**).
    pub async fn wait_marked(
        &self,
        table: TableKey,
        from_micros: u64,
        patience: Duration,
    ) -> Result<(Timeline, u64), Error> {
        self.wait_until(table, from_micros, patience, true).await
    }

    async fn wait_until(
        &self,
        table: TableKey,
        from_micros: u64,
        patience: Duration,
        is_marked: bool,
    ) -> Result<(Timeline, u64), Error> {
        let deadline = self.runtime.elapsed().saturating_add(patience);
        let mut index = self.stored_index(table).await?;
        let timeline = loop {
            let is_last = self.runtime.elapsed() >= deadline;
            let read = match is_marked {
                true => self.logged_timeline(table, &mut index).await,
                false => self.refreshed_timeline(table, &mut index).await,
            };
            match read {
                Ok(timeline) if !is_last && timeline.latest_micros() < Some(from_micros) => {}
                Err(error) if !is_last && error.is_transient() => {}
                result => break result?,
            }
            self.runtime.sleep(POLL_INTERVAL).await;
        };
        let time_micros = timeline.first_from(from_micros).unwrap_or(from_micros);
        timeline.check(time_micros)?;
        Ok((timeline, time_micros))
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
    pub(crate) async fn delete_orphaned_backups(&self, cluster: ClusterId) -> Result<(), Error> {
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
