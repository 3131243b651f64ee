//! Holds: the backups and exports that still need their table (**Rule (accepted backups)**).
//!
//! ```text
//!   the job's record is stored ─► Add ─► the job is accepted ─► Secure ─► Release
//!                                  └── the table must stay, or be archived ──┘
//! ```
//!
//! The system group orders holds and deletions, so either a deletion sees the hold, or the job is not accepted.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The kind of job that has a [`Hold`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Holder {
    /// A backup with this name.
    Backup(String),
    /// An export.
    Export,
}

impl Holder {
    /// As `forebay jobs` shows it.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Holder::Backup(_) => "backup",
            Holder::Export => "export",
        }
    }
}

/// An unfinished job's claim on its table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// The table's id.
    pub table: u64,
    /// The job's id.
    pub id: String,
    /// The job's kind.
    pub holder: Holder,
    /// A restorable time with every write that was acknowledged before the job's request. With it, the job no longer
    /// needs the table.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secured_micros: Option<u64>,
}

impl fmt::Display for Hold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.holder {
            // Refusals have a length limit, and must keep their advice.
            Holder::Backup(name) => write!(f, "backup {name:.100} ({})", self.id),
            Holder::Export => write!(f, "export {}", self.id),
        }
    }
}

/// Reads or changes the holds. Each command can be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HoldCommand {
    /// Returns the hold of the job with this id, or all holds.
    List(Option<String>),
    /// Adds a hold, and returns it. It returns none if the table is not active, or if there are too many holds.
    Add(Hold),
    /// Sets [`Hold::secured_micros`] where it is not set yet.
    Secure {
        /// The table's id.
        table: u64,
        /// The job's id. None stands for all jobs of a deleted table, whose last writes are archived.
        id: Option<String>,
        /// The restorable time.
        time_micros: u64,
    },
    /// Removes the hold of the job with this id.
    Release(String),
}
