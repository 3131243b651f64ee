//! Retention: deletes what no restore within the retention period needs.
//!
//! **Rule (retention).** Objects are deleted only if they are older than a snapshot that is itself no newer than the
//! period's start, and that was just read in full. A snapshot has all keys, so it replaces them for every descendant. A
//! table that is no longer archived expires entirely once its last segment and heartbeat have left the period. A
//! mismatch suspends both.

use std::future::ready;
use std::time::Duration;

use forebay_core::planted::{self, Flaw};
use futures_util::TryStreamExt;

use crate::archive::{Archive, REQUESTS_MAX};
use crate::definition::ArchivedTable;
use crate::error::Error;
use crate::findings::Finding;
use crate::layout::{ClusterId, Folder, TableKey};
use crate::runtime::micros;
use crate::timeline::Timeline;

impl Timeline {
    /// Whether the table is no longer archived, and has no time from `start_micros` on.
    fn has_ended(&self, table: &ArchivedTable, start_micros: u64) -> bool {
        (table.deleted_micros.is_some() || table.definition.settings.archive_disabled)
            && self.index.runs.iter().all(|run| run.segment_micros_max < start_micros)
            && self.idle_micros.values().all(|until_micros| *until_micros < start_micros)
    }

    /// Whether [`Archive::expire`] has anything new to delete if the retention period starts at this time.
    #[must_use]
    pub fn has_expired(&self, table: &ArchivedTable, start_micros: u64) -> bool {
        let replacing = self.index.expired_micros + 1..=start_micros;
        let is_forgotten = table.deleted_micros.is_some_and(|it| it < start_micros);
        self.index.snapshots.iter().any(|it| replacing.contains(&it.name.micros))
            || self.has_ended(table, start_micros) && (is_forgotten || !self.index.runs.is_empty())
    }
}

impl Archive {
    /// Deletes what restores of the last `retention` do not need. It may be interrupted, and run twice at once.
    pub async fn expire(&self, table: &ArchivedTable, retention: Duration) -> Result<(), Error> {
        let (key, timeline) = (table.key, self.timeline(table.key).await?);
        if !timeline.mismatches().is_empty() || !timeline.unreadable_findings.is_empty() {
            return Ok(());
        }
        let start_micros = self.runtime.now_micros().saturating_sub(micros(retention));
        let has_ended = timeline.has_ended(table, start_micros);
        let before_micros = if has_ended || planted::has(Flaw::ExpireNeeded) {
            start_micros
        } else {
            self.replaced_micros(&timeline, start_micros).await?
        };
        let expired_micros = timeline.index.expired_micros;
        // The marker comes first, so that no timeline offers a time whose objects are being deleted.
        if before_micros > expired_micros && !timeline.index.runs.is_empty() {
            self.put(&key.path(Folder::Expired, self.name_at(before_micros)), &[]).await?;
        }
        self.delete_before(&timeline, before_micros.max(expired_micros)).await?;
        if has_ended && table.deleted_micros.is_some_and(|deleted| deleted < start_micros) {
            self.forget(key).await?;
            self.clear(&key.folder(Folder::Definitions)).await?;
        }
        Ok(())
    }

    /// Deletes the tables of a folder that no cluster has claimed within `retention`. Its backups stay.
    pub async fn expire_folder(
        &self,
        cluster: ClusterId,
        retention: Duration,
    ) -> Result<(), Error> {
        let start_micros = self.runtime.now_micros().saturating_sub(micros(retention));
        let is_claimed = async || {
            let claims = self.claims(cluster).await?;
            Ok::<_, Error>(claims.last().is_some_and(|it| it.micros >= start_micros))
        };
        if is_claimed().await? {
            return Ok(());
        }
        let tables = self.tables(Some(cluster)).await?;
        if tables.is_empty() {
            self.clear_heartbeats(cluster).await?;
        }
        for table in tables {
            if is_claimed().await? {
                break;
            }
            self.expire(&ArchivedTable { deleted_micros: Some(0), ..table }, retention).await?;
        }
        Ok(())
    }

    /// Deletes what describes the segments of a table that has none left.
    pub(crate) async fn forget(&self, table: TableKey) -> Result<(), Error> {
        self.clear_findings(table).await?;
        self.clear(&table.folder(Folder::Skipped)).await?;
        self.clear(&table.folder(Folder::Heartbeats)).await?;
        self.clear(&table.folder(Folder::Expired)).await
    }

    /// The time of the snapshot that replaces older objects; 0 if there is no new one.
    async fn replaced_micros(&self, timeline: &Timeline, start_micros: u64) -> Result<u64, Error> {
        let Timeline { table, index, .. } = timeline;
        let snapshot = index.snapshots.iter().rfind(|it| it.name.micros <= start_micros);
        let Some(snapshot) = snapshot.filter(|it| it.name.micros > index.expired_micros) else {
            return Ok(0);
        };
        self.get(&table.path(Folder::Snapshots, snapshot.name)).await?;
        snapshot.chunks_in(&table.folder(Folder::Chunks)).check(self).await?;
        Ok(snapshot.name.micros)
    }

    async fn delete_before(&self, timeline: &Timeline, before_micros: u64) -> Result<(), Error> {
        let table = timeline.table;
        for folder in [Folder::Snapshots, Folder::Heartbeats] {
            let names = self.names(&table.folder(folder)).await?;
            let old = names.iter().filter(|name| name.micros < before_micros);
            self.delete_all(old.map(|name| table.path(folder, name)).collect()).await?;
        }
        for name in self.names(&table.folder(Folder::Chunks)).await? {
            if name.micros < before_micros {
                self.clear(&table.path(Folder::Chunks, name)).await?;
            }
        }
        (self.segments(table, 0).await?)
            .try_take_while(|(name, _)| ready(Ok(name.micros < before_micros)))
            .map_ok(|(name, _)| async move { self.delete(&table.segment(name)).await })
            .try_buffered(REQUESTS_MAX)
            .try_collect::<()>()
            .await?;
        let has_expired = |finding: &&Finding| match finding {
            // A break just after the oldest snapshot's anchor has a time before that snapshot's.
            Finding::Break { run, at, .. } => {
                let kept =
                    timeline.index.snapshots.iter().find(|it| it.name.micros >= before_micros);
                let anchor = kept.and_then(|snapshot| snapshot.anchor(*run));
                at.after.time_micros < before_micros
                    && anchor.is_none_or(|anchor| at.after.position < anchor.mark.position)
            }
            Finding::Snapshot { name, .. } => name.micros < before_micros,
            Finding::Mismatch(_) => false,
        };
        let expired = timeline.findings.iter().filter(has_expired);
        self.delete_all(expired.map(|finding| finding.path(table)).collect()).await?;
        self.prune(&table.folder(Folder::Expired)).await
    }
}
