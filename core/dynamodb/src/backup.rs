//! Calls that need the archive. A router sends them to the system group's leader, which relays them to a node's worker
//! thread, because only that thread may wait for the object store. They travel as JSON.

use forebay_core::admission::Capacity;
use forebay_core::archive::{BackupPlan, ObjectFault, RunSummary};
use serde::{Deserialize, Serialize};

use crate::auth::pattern_matches;
pub use crate::index_choice::{ChosenIndex, IndexChoice};
use crate::rollback::{Rollback, RollbackAction};
use crate::transfer::{Direction, Place, Transfer, TransferAction};

/// What a router asks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupCall {
    /// The table that the call is about. Only a listing may leave it empty, for all tables.
    pub table: String,
    /// What to do.
    pub action: BackupAction,
    /// The id of the table whose tags have decided a policy. The call must then not reach the backups or the history of
    /// an earlier table with the same name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub table_id: Option<u64>,
    /// An operator's command has sent the call, and not a router on behalf of an access key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_from_operator: bool,
}

impl BackupCall {
    /// A call about any table that has or had this name.
    pub fn new(table: impl Into<String>, action: BackupAction) -> BackupCall {
        BackupCall { table: table.into(), action, table_id: None, is_from_operator: false }
    }

    /// The same from an operator's command.
    pub fn of_operator(table: impl Into<String>, action: BackupAction) -> BackupCall {
        BackupCall { is_from_operator: true, ..BackupCall::new(table, action) }
    }
}

/// Whether a plan's patterns name the table.
#[must_use]
pub fn plan_covers(plan: &BackupPlan, table: &str) -> bool {
    plan.tables.iter().any(|pattern| pattern_matches(pattern, table))
}

/// See [`BackupCall`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupAction {
    /// Finds the times to which the table can be restored.
    Window,
    /// The same before recovery is enabled. Only `dev`'s routers send it.
    Enable,
    /// About exports or imports.
    Transfer(Direction, TransferAction),
    /// About rolling the table back in place. Since cluster version 18.
    Rollback(RollbackAction),
    /// Lists a page of the runs of backup plans, in the order of their ids. The page after the last one is empty.
    ListRuns {
        /// The id of the previous page's last run, or empty.
        after: String,
    },
    /// Lets the run with this id expire now.
    DeleteRun(String),
    /// Starts a backup of this name.
    Create(String),
    /// Describes the backup with this id or name.
    Describe(String),
    /// Deletes the backup with this id or name.
    Delete(String),
    /// Lists backups in the order of their ids, which is that of their creation.
    List {
        /// Only those of tables whose names begin with this.
        #[serde(default)]
        prefix: String,
        /// The id of the previous page's last backup, or empty.
        after: String,
        /// The creation times to list, in Unix milliseconds.
        created: std::ops::Range<u64>,
        /// At most so many.
        limit: usize,
    },
    /// Creates a closed table, which the nodes then load.
    Restore {
        /// Which state of the table.
        point: RestorePoint,
        /// The new table's name.
        target: String,
        /// Replaces the capacity that the source declared.
        capacity: Option<Capacity>,
        /// That capacity is also enforced.
        enforce_capacity: bool,
        /// Which of the source's global indexes the new table has.
        #[serde(default, rename = "without_global_indexes")]
        global_indexes: IndexChoice,
        /// The same for local indexes.
        #[serde(default, rename = "without_local_indexes")]
        local_indexes: IndexChoice,
        /// The same for vector indexes.
        #[serde(default)]
        vector_indexes: IndexChoice,
        /// Replaces the source's on-demand maxima of read and write units; 0 is none.
        #[serde(default)]
        on_demand_max: [Option<u64>; 2],
        /// Replaces the KMS key that `dev` describes; an empty one is none.
        #[serde(default)]
        kms_key: Option<String>,
    },
}

impl BackupAction {
    /// Whether `dev` starts an archive for it.
    #[must_use]
    pub fn wants_archive(&self) -> bool {
        matches!(
            self,
            Self::Enable
                | Self::Create(_)
                | Self::Transfer(_, TransferAction::Begin { .. } | TransferAction::Inspect(_))
        )
    }
}

/// The state of a table that is restored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestorePoint {
    /// The latest restorable time.
    Latest,
    /// This time.
    UnixMillis(u64),
    /// The backup with this id or name.
    Backup(String),
    /// The table's backup in the run with this id, or in the last complete run of the plan with this name.
    Run(String),
}

/// What a router gets.
pub type BackupResult = Result<BackupReply, BackupError>;

/// The result of a successful call. Each action fills in what it has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupReply {
    /// The earliest and the latest restorable second, unless there is none.
    pub window: Option<(u64, u64)>,
    /// The archive's retention.
    pub retention_days: u32,
    /// The backups that were named or listed.
    pub backups: Vec<BackupInfo>,
    /// The same for exports and imports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub transfers: Vec<Transfer>,
    /// For [`TransferAction::Inspect`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub place: Option<Box<Place>>,
    /// For [`BackupAction::ListRuns`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub runs: Vec<RunSummary>,
    /// For [`BackupAction::Rollback`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollback: Option<Box<Rollback>>,
}

/// A backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupInfo {
    /// The last part of its ARN.
    pub id: String,
    /// The name that it was given.
    pub name: String,
    /// When it was requested.
    pub unix_millis: u64,
    /// Its items and their bytes; None until it is complete.
    pub totals: Option<(u64, u64)>,
    /// Its estimated size while it is restorable through a pin, but not complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned_bytes: Option<u64>,
    /// Why the last attempt to complete it failed, or the details of its defect.
    pub error: Option<String>,
    /// Why it cannot be restored, whatever the other fields say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub defect: Option<BackupDefect>,
    /// Its partitions have logged marks, which prove that it has all earlier writes. Commit 9d1ece1 logs none.
    #[serde(default)]
    pub is_marked: bool,
    /// An item with the source table's record and settings.
    pub table: Vec<u8>,
}

/// See [`BackupInfo::defect`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupDefect {
    /// Its table was deleted before the archive had the items, so it will never be complete.
    Failed,
    /// The archive lacks some of its objects, for example while an operator puts them back.
    MissingObjects,
}

/// Why a call failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupError {
    /// Selects the exception.
    pub fault: BackupFault,
    /// For people.
    pub message: String,
    /// What the error says about an object of the archive. Only the process in which the error arose has this.
    #[serde(skip)]
    pub object: ObjectFault,
}

impl std::fmt::Display for BackupError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}

impl BackupError {
    /// An error with this message.
    pub fn new(fault: BackupFault, message: impl Into<String>) -> BackupError {
        BackupError { fault, message: message.into(), object: ObjectFault::None }
    }
}

/// The kinds of [`BackupError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupFault {
    /// The cluster has no archive.
    NoArchive,
    /// There is no such table.
    NoTable,
    /// There is no such backup or transfer.
    NoBackup,
    /// The table is not archived, or not yet.
    NotArchived,
    /// The table cannot be restored to that time.
    InvalidTime,
    /// A table has the target's name.
    TableExists,
    /// The table is being restored or deleted.
    TableInUse,
    /// The backup is not complete, or a transfer's token was used for another request.
    BackupInUse,
    /// Too many transfers are unfinished.
    TooMany,
    /// The request cannot succeed as it is.
    Invalid,
    /// An object of the archive is missing or corrupt.
    Corrupt,
    /// A node's disk is full.
    DiskFull,
    /// The object store or the cluster did not respond; a retry may succeed.
    Unavailable,
}
