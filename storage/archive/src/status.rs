//! A table's state in the archive, for `forebay archive status` and metrics.

use forebay_core::routing::KeyRange;
use serde::{Deserialize, Serialize};

use crate::archive::Archive;
use crate::definition::ArchivedTable;
use crate::error::Error;
use crate::findings::Mismatch;
use crate::layout::TableKey;
use crate::reference::Verification;
use crate::run::GapCause;
use crate::timeline::{Gap, Timeline, Window};

/// A summary of what the archive holds of one table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableStatus {
    /// The table's cluster and id.
    pub key: TableKey,
    /// Its name.
    pub name: String,
    /// When its deletion was recorded.
    pub deleted_micros: Option<u64>,
    /// Whether it has opted out.
    pub archive_disabled: bool,
    /// The restorable times, oldest first.
    pub windows: Vec<Window>,
    /// The times between and after them.
    pub gaps: Vec<Gap>,
    /// The age of the latest restorable time; None if there is none, or the table is deleted or has opted out.
    pub lag_micros: Option<u64>,
    /// The stored size of its segments.
    pub log_bytes: u64,
    /// The stored size of its snapshots.
    pub snapshot_bytes: u64,
    /// How many snapshots it has.
    pub snapshots: u64,
    /// While there is one, retention deletes nothing of the table.
    pub mismatches: Vec<Mismatch>,
    /// Missing, corrupt and conflicting objects, as messages.
    pub problems: Vec<String>,
    /// The last stored verification.
    pub verification: Option<Verification>,
}

impl TableStatus {
    /// Of a table that was restorable from this time on, and whose definition has vanished too.
    #[must_use]
    pub fn vanished(key: TableKey, from_micros: u64) -> TableStatus {
        TableStatus {
            key,
            name: format!("{:016x}", key.id),
            deleted_micros: None,
            archive_disabled: false,
            windows: Vec::new(),
            gaps: vec![Gap {
                from_micros,
                until_micros: None,
                range: KeyRange::ALL,
                cause: GapCause::Lost,
            }],
            lag_micros: None,
            log_bytes: 0,
            snapshot_bytes: 0,
            snapshots: 0,
            mismatches: Vec::new(),
            problems: vec![Error::UnknownTable(key.id).to_string()],
            verification: None,
        }
    }
}

impl Archive {
    /// Reads the table's status, from its newest index and the segments after it.
    pub async fn status(&self, table: &ArchivedTable) -> Result<TableStatus, Error> {
        let timeline = self.timeline(table.key).await?;
        let verification = self.table_folder(table.key).last_verification().await?;
        Ok(self.status_of(table, &timeline, verification))
    }

    /// The same from what was read before.
    #[must_use]
    pub fn status_of(
        &self,
        table: &ArchivedTable,
        timeline: &Timeline,
        verification: Option<Verification>,
    ) -> TableStatus {
        let archive_disabled = table.definition.settings.archive_disabled;
        let is_archived = !archive_disabled && table.deleted_micros.is_none();
        let latest = timeline.latest_micros().filter(|_| is_archived);
        let snapshots = &timeline.index.snapshots;
        let of_backups = verification.iter().flat_map(|it| &it.backup_problems);
        TableStatus {
            key: table.key,
            name: table.name().to_owned(),
            deleted_micros: table.deleted_micros,
            archive_disabled,
            windows: timeline.windows().to_vec(),
            gaps: timeline.gaps(),
            lag_micros: latest.map(|latest| self.runtime().now_micros().saturating_sub(latest)),
            log_bytes: timeline.index.log_bytes.values().sum(),
            snapshot_bytes: snapshots.iter().map(|snapshot| snapshot.stored_bytes).sum(),
            snapshots: snapshots.len() as u64,
            mismatches: timeline.mismatches(),
            problems: timeline.problems().into_iter().chain(of_backups.cloned()).collect(),
            verification,
        }
    }
}
