//! Backup plans, which the system group stores, and the summaries of their *runs*, which the archive stores. A run is
//! one backup of each of the plan's tables, all of one time.
//!
//! ```text
//!   start ──── interval ────┬──── interval ────┬────►  the time by which items expire
//!     └─ run 1              └─ run 2           └─ run 3     each is kept for the plan's retention
//! ```

use serde::{Deserialize, Serialize};

use crate::identity::ClusterId;

const MICROS_PER_SECOND: u64 = 1_000_000;

/// Which tables the cluster backs up by itself, how often, and for how long it keeps the backups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupPlan {
    /// It has the form of a table's name.
    pub name: String,
    /// Patterns of tables' names, in which `*` stands for any characters.
    pub tables: Vec<String>,
    /// When the first run is due, in microseconds since 1970.
    pub start_micros: u64,
    /// The time between two runs.
    pub interval_seconds: u64,
    /// How long a run is kept.
    pub retention_seconds: u64,
}

impl BackupPlan {
    /// The time between two runs. It is never 0.
    #[must_use]
    pub fn interval_micros(&self) -> u64 {
        self.interval_seconds.max(1).saturating_mul(MICROS_PER_SECOND)
    }

    /// The last time up to `now_micros` at which a run became due. None before the plan's start.
    #[must_use]
    pub fn due_micros(&self, now_micros: u64) -> Option<u64> {
        Some(now_micros - now_micros.checked_sub(self.start_micros)? % self.interval_micros())
    }

    /// The first such time after `now_micros`.
    #[must_use]
    pub fn next_micros(&self, now_micros: u64) -> u64 {
        let due = self.due_micros(now_micros);
        due.map_or(self.start_micros, |it| it.saturating_add(self.interval_micros()))
    }
}

/// Reads or changes the plans. Each command can be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PlanCommand {
    /// Changes nothing.
    List,
    /// Adds a plan, or replaces the one of its name.
    Put(BackupPlan),
    /// Deletes the plan of this name, if there is one. Its runs stay.
    Delete(String),
}

/// How far a run is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunState {
    /// Its backups are being made.
    Running,
    /// Each of its tables has a backup.
    Complete,
    /// It has ended, and lacks a backup of some tables.
    Partial,
}

/// A run without its list of tables.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunSummary {
    /// The archive's folder that has the run.
    pub cluster: ClusterId,
    /// It has the form of a backup's id, and is greater than those of the plan's earlier runs.
    pub id: String,
    /// Its plan's name.
    pub plan: String,
    /// Orders the plan's runs, whatever the clocks showed.
    pub number: u64,
    /// The time of its items.
    pub time_micros: u64,
    /// When it began, on the clock by which items expire.
    pub begun_micros: u64,

    /// The id of the run whose backups it reuses, if it reuses any.
    pub previous: Option<String>,
    /// How far it is.
    pub state: RunState,
    /// The number of its tables.
    pub tables: usize,
    /// Those that had not changed since the previous run.
    pub reused: usize,
    /// Those that have no backup.
    pub missing: usize,
    /// The name of one such table, with the reason.
    pub failure: Option<String>,
}

impl RunSummary {
    /// When the run's retention ends. Without its plan it never does, because a plan's absence permits no deletion
    /// (**Rule (evidence)**).
    #[must_use]
    pub fn expiry_micros(&self, plans: &[BackupPlan]) -> Option<u64> {
        let seconds = plans.iter().find(|it| it.name == self.plan)?.retention_seconds;
        Some(self.begun_micros.saturating_add(seconds.saturating_mul(MICROS_PER_SECOND)))
    }

    /// The last complete one of a plan's runs.
    pub fn last_complete<'a>(runs: &'a [RunSummary], plan: &str) -> Option<&'a RunSummary> {
        let complete = runs.iter().filter(|it| it.plan == plan && it.state == RunState::Complete);
        complete.max_by_key(|it| (it.number, &it.id))
    }
}
