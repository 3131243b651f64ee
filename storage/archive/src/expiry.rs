//! Deletes the objects of a table from before a time, in an order that is safe for readers. The caller chooses the time.

use std::cell::Cell;
use std::future::ready;

use futures_util::TryStreamExt;

use crate::archive::Archive;
use crate::error::{Error, time};
use crate::findings::Finding;
use crate::folders::TableFolder;
use crate::format::json;
use crate::layout::{Folder, Name};
use crate::timeline::Timeline;
use crate::work::Work;

impl Timeline {
    /// The latest time of any segment or heartbeat; None if the table has none left.
    #[must_use]
    pub fn newest_object_micros(&self) -> Option<u64> {
        let segments = self.index.runs.iter().map(|run| run.segment_micros_max);
        segments.chain(self.idle_micros.values().copied()).max()
    }

    /// Whether the table has a mismatch, or an unreadable finding that may be one.
    #[must_use]
    pub fn may_mismatch(&self) -> bool {
        !self.mismatches().is_empty() || !self.unreadable_findings.is_empty()
    }

    /// Whether a snapshot up to this time replaces objects that have not expired yet.
    #[must_use]
    pub fn has_replaced(&self, micros: u64) -> bool {
        let replacing = self.index.expired_micros + 1..=micros;
        self.index.snapshots.iter().any(|it| replacing.contains(&it.name.micros))
    }
}

impl Archive {
    /// Deletes what is older than this time, and what an interrupted call has left, unless it is pinned.
    pub async fn expire_before(
        &self,
        timeline: &Timeline,
        before_micros: u64,
    ) -> Result<(), Error> {
        let (key, expired_micros) = (timeline.table, timeline.index.expired_micros);
        // The marker comes first, so that no timeline offers a time whose objects are being deleted. It is also the
        // record that permits deleting snapshots (Rule (deletion intent)).
        if before_micros > expired_micros
            && (!timeline.index.runs.is_empty()
                || self.table_folder(key).has_snapshot_objects().await?)
        {
            let marker = key.path(Folder::Expired, self.store.name_at(before_micros));
            self.store.put(&marker, &json::encode(&self.runtime().now_micros())).await?;
        }
        // Rule (pins): they are listed after the marker is stored.
        let pinned_micros = self.table_folder(key).pinned_micros().await?;
        self.delete_before(timeline, before_micros.max(expired_micros).min(pinned_micros)).await
    }

    /// Reads all of the last snapshot up to `start_micros`, and returns its time; 0 if it replaces nothing new.
    pub async fn replaced_micros(
        &self,
        timeline: &Timeline,
        start_micros: u64,
        work: Option<&Work>,
    ) -> Result<u64, Error> {
        let Timeline { table, index, .. } = timeline;
        let snapshot = index.snapshots.iter().rfind(|it| it.name.micros <= start_micros);
        let Some(snapshot) = snapshot.filter(|it| it.name.micros > index.expired_micros) else {
            return Ok(0);
        };
        self.store.get(&table.path(Folder::Snapshots, snapshot.name)).await?;
        snapshot.stored_in(&table.folder(Folder::Chunks)).check(self, work, 0.0..1.0).await?;
        Ok(snapshot.name.micros)
    }

    async fn delete_before(&self, timeline: &Timeline, before_micros: u64) -> Result<(), Error> {
        let (table, is_logged) = (timeline.table, Cell::new(false));
        // Most passes find nothing to delete.
        let is_old = |name: &Name| {
            if name.micros < before_micros && !is_logged.replace(true) {
                let (id, before) = (table.id, time(before_micros));
                tracing::info!("deleting the expired objects of table {id:016x}, before {before}");
            }
            name.micros < before_micros
        };
        for folder in [Folder::Snapshots, Folder::Heartbeats] {
            let names = self.store.names(&table.folder(folder)).await?;
            let old = names.iter().filter(|name| is_old(name));
            self.store.delete_all(old.map(|name| table.path(folder, name)).collect()).await?;
        }
        for name in self.store.names(&table.folder(Folder::Chunks)).await? {
            if is_old(&name) {
                self.store.clear_tree(&table.path(Folder::Chunks, name)).await?;
            }
        }
        for folder in [Folder::Outlines, Folder::Log] {
            (self.table_folder(table).hourly(folder, 0).await?)
                .try_take_while(|(name, _)| ready(Ok(is_old(name))))
                .map_ok(
                    |(name, _)| async move { self.store.delete(&table.hourly(folder, name)).await },
                )
                .try_buffered(self.store.deletions_max())
                .try_collect::<()>()
                .await?;
        }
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
            Finding::Vanished { from_micros } => *from_micros < before_micros,
            Finding::Mismatch(_) => false,
        };
        let expired = timeline.findings.iter().filter(has_expired);
        self.store.delete_all(expired.map(|finding| finding.path(table)).collect()).await?;
        self.store.prune(&table.folder(Folder::Expired)).await
    }
}

impl TableFolder<'_> {
    /// The time of the snapshot that retention has last read in full, and when it did so. Earlier releases do not say.
    pub(crate) async fn read_for_expiry(self) -> Option<(u64, u64)> {
        let marker = self.store.names(&self.key.folder(Folder::Expired)).await.ok()?.pop()?;
        Some((
            marker.micros,
            self.store.get_json(&self.key.path(Folder::Expired, marker)).await.ok()?,
        ))
    }

    async fn has_snapshot_objects(self) -> Result<bool, Error> {
        Ok(!self.store.names(&self.key.folder(Folder::Snapshots)).await?.is_empty()
            || !self.store.names(&self.key.folder(Folder::Chunks)).await?.is_empty())
    }

    /// Deletes the rest of a table that has no segments left.
    pub async fn delete(self) -> Result<(), Error> {
        if self.is_pinned().await? {
            return Ok(());
        }
        tracing::info!("deleting the definition of table {:016x}, which has expired", self.key.id);
        self.forget().await?;
        self.store.clear(&self.key.folder(Folder::Definitions)).await
    }

    /// Deletes what was written for a table while it was deleted. It leaves any other table alone.
    pub async fn delete_leftovers(self) -> Result<(), Error> {
        for folder in [Folder::Definitions, Folder::Log, Folder::Snapshots, Folder::Chunks] {
            if self.store.holds_object(&self.key.folder(folder)).await? {
                return Ok(());
            }
        }
        self.forget().await
    }

    /// Deletes what describes the segments of a table that has none left.
    async fn forget(self) -> Result<(), Error> {
        self.clear_findings().await?;
        self.store.clear(&self.key.folder(Folder::Skipped)).await?;
        self.store.clear(&self.key.folder(Folder::Recoveries)).await?;
        self.store.clear(&self.key.folder(Folder::Heartbeats)).await?;
        self.store.clear(&self.key.folder(Folder::Expired)).await
    }
}
