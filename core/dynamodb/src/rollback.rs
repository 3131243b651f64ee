//! The [calls](crate::backup) with which `forebay rollback` returns a live table to an earlier state.

use serde::{Deserialize, Serialize};

use crate::backup::{BackupError, RestorePoint};

/// The most partition keys that one rollback names.
pub const KEYS_MAX: usize = 1_000;

/// A call about a table's rollbacks. Each can be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RollbackAction {
    /// Marks the table, and begins a rollback or its preview.
    Begin(RollbackRequest),
    /// Describes the one with this id, or else the unfinished one.
    Describe(Option<String>),
    /// Ends the one with this id. What it has written stays.
    Cancel(String),
}

/// What to roll back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RollbackRequest {
    /// A random number, by which a repeated call finds its rollback.
    pub token: u64,
    /// The state to return to.
    pub point: RestorePoint,
    /// The values of the partition keys, as an encoded key has them. Empty for all keys.
    pub keys: Vec<Vec<u8>>,
    /// The differences are only counted.
    pub is_preview: bool,
}

/// A rollback or a preview.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollback {
    /// It has the form of a backup's id.
    pub id: String,
    /// The time of the state that it returns to.
    pub target_micros: u64,
    /// The id of the backup that has that state, if it returns to one.
    pub backup: Option<String>,
    /// The marked time, whose state it expects to find.
    pub mark_micros: u64,
    /// Its progress.
    pub permille: u64,
    /// Why its last attempt has failed, while it is retried.
    pub error: Option<String>,
    /// None until it has ended.
    pub outcome: Option<Result<Counts, BackupError>>,
}

/// The items that differ between the marked state and the target.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    /// Those that only the target has.
    pub added: u64,
    /// Those that both have.
    pub changed: u64,
    /// Those that only the marked state has.
    pub deleted: u64,
    /// Those that were left alone, because they no longer equalled the mark's. The counts above omit them.
    pub overwritten: u64,
    /// Likewise those that the table rejects, for example because of an index that is newer than they are.
    pub rejected: u64,
    /// The added and changed items that the table's TTL will delete again.
    pub expired: u64,
    /// What the comparison has downloaded from the archive.
    pub read_bytes: u64,
}

impl std::ops::Add for Counts {
    type Output = Counts;

    fn add(self, other: Counts) -> Counts {
        Counts {
            added: self.added + other.added,
            changed: self.changed + other.changed,
            deleted: self.deleted + other.deleted,
            overwritten: self.overwritten + other.overwritten,
            rejected: self.rejected + other.rejected,
            expired: self.expired + other.expired,
            read_bytes: self.read_bytes + other.read_bytes,
        }
    }
}
