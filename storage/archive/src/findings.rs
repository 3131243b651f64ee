//! What verification has found wrong. Each finding is an object of its own, so concurrent verifiers lose none.

use std::fmt;

use forebay_core::digest::Digest;
use forebay_core::routing::KeyRange;
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::folders::TableFolder;
use crate::format::{RunId, json};
use crate::layout::{Folder, Name, TableKey};
use crate::run::Break;

/// A live partition differs from its reference replica. One of them is wrong, and only an operator can tell which.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mismatch {
    /// The partition's group.
    pub group: u64,
    /// Its keys.
    #[serde(with = "json::range")]
    pub range: KeyRange,
    /// The slot of both digests.
    pub slot: u64,
    /// The digest of the leader's checkpoint.
    #[serde(with = "json::digest")]
    pub live: Digest,
    /// The digest of the items rebuilt from the archive.
    #[serde(with = "json::digest")]
    pub archived: Digest,
}

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Mismatch { group, range, slot, live, archived } = self;
        let range = json::range::text(range);
        write!(f, "group {group} ({range}) has digest {live} at slot {slot}, ")?;
        write!(f, "but the archive gives {archived}")
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Finding {
    Mismatch(Mismatch),
    /// Records that the index includes have since been lost or contradicted.
    Break {
        run: RunId,
        at: Break,
        error: String,
    },
    /// A chunk of the snapshot is missing or corrupt.
    Snapshot {
        name: Name,
        error: String,
    },
    /// The table was restorable at this time, and retention has not deleted that.
    Vanished {
        from_micros: u64,
    },
}

impl Finding {
    /// Finding the same fault again gives the same path.
    pub(crate) fn path(&self, table: TableKey) -> String {
        let name = match self {
            Finding::Mismatch(mismatch) => format!("mismatch-{}", mismatch.group),
            Finding::Break { run, at, .. } => {
                format!("break-{}-{}-{}", run.group, run.incarnation, at.after.position)
            }
            Finding::Snapshot { name, .. } => format!("snapshot-{name}"),
            Finding::Vanished { from_micros } => format!("vanished-{from_micros}"),
        };
        table.path(Folder::Findings, name)
    }
}

impl TableFolder<'_> {
    /// Forgets the table's findings, which resumes deletion, and its index, so that repaired objects are read again.
    /// The next verification reports whatever is still wrong.
    pub async fn clear_findings(self) -> Result<(), Error> {
        for folder in [Folder::Indexes, Folder::Findings, Folder::Verifications] {
            self.store.clear(&self.key.folder(folder)).await?;
        }
        if self.is_pinned().await? {
            self.archive.put_index(self.key, &crate::Index::default()).await?;
        }
        Ok(())
    }

    /// The intact findings, and the errors of the others.
    pub(crate) async fn findings(self) -> Result<(Vec<Finding>, Vec<String>), Error> {
        let (mut findings, mut unreadable) = (Vec::new(), Vec::new());
        for entry in self.store.list(&self.key.folder(Folder::Findings)).await? {
            match self.store.get_json(&self.key.path(Folder::Findings, entry.name)).await {
                Ok(finding) => findings.push(finding),
                Err(Error::Missing { .. }) => {}
                Err(error @ Error::Corrupt { .. }) => unreadable.push(error.to_string()),
                Err(error) => return Err(error),
            }
        }
        Ok((findings, unreadable))
    }
}
