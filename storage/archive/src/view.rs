//! What maintenance remembers of a table's folder, and the index that it stores.

use crate::archive::Archive;
use crate::error::Error;
use crate::format::{Heartbeats, Idle};
use crate::index::Index;
use crate::layout::{Folder, TableKey};
use crate::reference::Verification;
use crate::timeline::Timeline;

/// What a table's folder held when it was read. With newer heartbeats, it describes an idle table without a request.
#[derive(Debug)]
pub struct TableView {
    /// The times that records alone prove.
    pub logged: Timeline,
    kept: Heartbeats,
    /// The last stored one.
    pub verification: Option<Verification>,
    /// The index, if it differs from the stored one.
    new_index: Option<Index>,
}

impl TableView {
    /// All restorable times, given the cluster's heartbeats.
    #[must_use]
    pub fn timeline(&self, shared: &Heartbeats) -> Timeline {
        self.logged.clone().with_heartbeats([shared, &self.kept])
    }

    /// Whether the folder has changed since the stored index.
    #[must_use]
    pub fn has_changed(&self) -> bool {
        self.new_index.is_some()
    }

    /// Whether retention has ever begun to delete objects.
    #[must_use]
    pub fn has_deletions(&self) -> bool {
        self.logged.index.expired_micros > 0
    }

    /// Whether the folder makes a heartbeat's claim redundant.
    #[must_use]
    pub fn proves(&self, idle: &Idle) -> bool {
        let is_logged = self.logged.index.run(idle.run).is_some_and(|run| {
            let mut coverage = run.coverage.iter();
            run.reach(idle.mark).closed_micros() >= idle.until_micros
                && coverage.any(|it| it.range == idle.range && it.until_micros >= idle.until_micros)
        });
        is_logged || self.kept.of(self.logged.table.id).any(|it| it == idle)
    }

    /// The time of the newest record that is no tick.
    #[must_use]
    pub fn written_micros(&self) -> u64 {
        self.logged.index.runs.iter().map(|run| run.written_micros).max().unwrap_or(0)
    }

    /// The time of the last snapshot, or else the first restorable one; None if no newer snapshot can be written.
    #[must_use]
    pub fn unsnapshotted_since_micros(&self) -> Option<u64> {
        self.logged.unsnapshotted_since_micros()
    }

    /// The stored size of the segments that have arrived since the last verification.
    #[must_use]
    pub fn unverified_bytes(&self) -> u64 {
        let last = self.verification.as_ref();
        let recent_bytes =
            self.logged.index.log_bytes_since(last.and_then(|it| it.time_micros).unwrap_or(0));
        recent_bytes.saturating_sub(last.map_or(0, |it| it.recent_log_bytes))
    }

    /// About what a verification downloads.
    #[must_use]
    pub fn verification_bytes(&self, reads_everything: bool) -> u64 {
        let snapshots = &self.logged.index.snapshots;
        let (micros, bytes) =
            snapshots.last().map_or((0, 0), |it| (it.name.micros, it.stored_bytes));
        let all = self.logged.index.log_bytes_since(0)
            + snapshots.iter().map(|it| it.stored_bytes).sum::<u64>();
        self.logged.index.log_bytes_since(micros) + if reads_everything { all } else { bytes }
    }
}

impl Archive {
    /// Reads the table's folder, from its newest index on.
    pub async fn view(&self, table: TableKey) -> Result<TableView, Error> {
        let kept = self.kept_heartbeats(table).await?;
        let verification = self.table_folder(table).last_verification().await?;
        let stored = self.stored_index(table).await?;
        let mut index = stored.clone();
        let logged = self.logged_timeline(table, &mut index).await?;
        Ok(TableView { logged, kept, verification, new_index: (index != stored).then_some(index) })
    }

    /// Stores the view's index, if it is new, and any finding that its history has vanished.
    pub async fn update_index(&self, view: &TableView) -> Result<(), Error> {
        let key = view.logged.table;
        for finding in self.vanished(&view.logged) {
            self.store.put_json(&finding.path(key), &finding).await?;
        }
        if let Some(index) = &view.new_index {
            self.store.prune(&key.folder(Folder::Definitions)).await?;
            self.put_index(key, index).await?;
        }
        Ok(())
    }
}
