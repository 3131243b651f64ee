//! A copy's progress, and the directory that keeps it. It is saved after the writes that it covers.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::fs::{self, File, TryLockError};
use std::path::PathBuf;

use forebay_server::exit::{Exit, Failure, of_file};
use serde::{Deserialize, Serialize};

use super::Result;
use super::scan::{Pass, Scan};
use super::shards::Shards;
use super::table::Table;
use crate::common::write_whole;

const FILE: &str = "state.json";

/// What a killed copy needs to resume.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct State {
    /// The identities of the source and the target.
    pub(super) tables: [String; 2],
    pub(super) overwrites: bool,
    /// Of the source's stream, unless only the copy has enabled one.
    pub(super) stream_view: Option<String>,
    /// None without `--follow`.
    pub(super) shards: Option<Shards>,
    /// The passes that are left.
    pub(super) scans: VecDeque<Scan>,
    /// Keys whose items differed, and for which the stream may still bring a record.
    pub(super) suspects: BTreeSet<String>,
    /// The distinct keys of the latest records, which `--finish` compares once more.
    #[serde(default)]
    pub(super) changed: VecDeque<String>,
    /// The items that the latest verification has copied again.
    #[serde(default)]
    pub(super) repairs: u64,
    /// The items that differ; None until a verification is asked for.
    pub(super) differences: Option<u64>,
    /// The target may be in use, so no item is written any more.
    pub(super) is_finished: bool,
}

impl State {
    pub(super) fn new(source: &Table<'_>, target: &Table<'_>, overwrites: bool) -> State {
        let passes = overwrites.then_some(Pass::Prune).into_iter().chain([Pass::Copy]);
        let (tables, scans) =
            ([source.identity(), target.identity()], passes.map(Scan::new).collect());
        State { tables, overwrites, scans, ..State::default() }
    }

    /// Whether the copy has followed an unbroken stream since before its scan, or before its latest comparison.
    pub(super) fn has_all_changes(&self) -> bool {
        self.shards.as_ref().is_some_and(|it| it.is_unbroken)
    }

    /// Whether only the stream is left.
    pub(super) fn is_scanned(&self) -> bool {
        self.scans.is_empty() && self.suspects.is_empty()
    }

    /// Drops a verification that is under way.
    pub(super) fn abandon_verification(&mut self) {
        self.scans.retain(|it| matches!(it.pass, Pass::Prune | Pass::Copy));
        self.suspects.clear();
    }

    /// Adds a verification, unless one is under way.
    pub(super) fn verify(&mut self) {
        if self.suspects.is_empty() && self.scans.iter().all(|it| it.pass != Pass::VerifyTarget)
            || self.differences.is_none()
        {
            self.scans.extend([Pass::VerifySource, Pass::VerifyTarget].map(Scan::new));
            (self.differences, self.repairs) = (Some(0), 0);
        }
    }
}

/// Locked, because two processes would apply records out of order.
pub(super) struct StateDirectory {
    path: PathBuf,
    handle: File,
}

impl fmt::Display for StateDirectory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.join(FILE).display().fmt(f)
    }
}

impl StateDirectory {
    pub(super) fn lock(path: PathBuf) -> Result<StateDirectory> {
        let handle = fs::create_dir_all(&path).and_then(|()| File::open(&path));
        let handle = handle.map_err(of_file(&path))?;
        match handle.try_lock() {
            Ok(()) => Ok(StateDirectory { path, handle }),
            Err(TryLockError::Error(error)) => Err(of_file(&path)(error)),
            Err(TryLockError::WouldBlock) => {
                let message = format!("another copy is using {}: stop it first", path.display());
                Err(Failure::new(Exit::InUse, message))
            }
        }
    }

    pub(super) fn load(&self) -> Result<Option<State>> {
        let path = self.path.join(FILE);
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(of_file(&path))?,
        };
        serde_json::from_slice(&bytes).map(Some).map_err(|error| {
            Failure::new(Exit::Damage, format!("{self}: {error}; {}", self.how_to_restart()))
        })
    }

    pub(super) fn save(&self, state: &State) -> Result<()> {
        let json = serde_json::to_string(state).expect("plain data serializes");
        write_whole(&self.path.join(FILE), &json)?;
        self.handle.sync_all().map_err(of_file(&self.path))
    }

    pub(super) fn how_to_restart(&self) -> String {
        format!("to copy everything again, remove {self} and add --overwrite")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_of_release_0_3_keeps_its_fields() {
        let stored = serde_json::json!({
            "tables": ["a", "b"], "overwrites": false, "stream_view": null, "scans": [], "suspects": [],
            "changed": ["key"], "repairs": 1, "differences": 2, "is_finished": false,
            "shards": {
                "arn": "arn", "listed_unix_seconds": 3, "polled_unix_seconds": 4, "is_unbroken": true,
                "by_id": {"id": {
                    "parent": null, "is_closed": false, "is_done": false, "first": "5", "is_continued": false,
                    "iterator": null, "last": null, "complete_unix_seconds": 6,
                }},
            },
        });
        assert_eq!(serde_json::json!(State::deserialize(&stored).unwrap()), stored);
    }
}
