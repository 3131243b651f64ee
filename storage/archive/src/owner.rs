//! Names the job that a work folder or a pin belongs to.

use std::fmt;

use crate::layout::ClusterId;

/// The job that a work folder or a pin belongs to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Owner {
    /// The verification of the table with this id.
    Verification(u64),
    /// The check before that table's objects expire.
    Expiry(u64),
    /// A command, with a random number.
    Command(u64),
    /// The restore into the table with this id.
    Restore(u64),
    /// The backup with this id.
    Backup(String),
    /// The export with this id.
    Export(String),
    /// The import with this id.
    Import(String),
    /// The rollback with this id.
    Rollback(String),
}

impl Owner {
    pub(crate) fn parse(name: &str) -> Option<Owner> {
        Some(match name.split_once('-')? {
            ("verification", id) => Owner::Verification(id.parse().ok()?),
            ("expiry", id) => Owner::Expiry(id.parse().ok()?),
            ("command", id) => Owner::Command(id.parse().ok()?),
            ("restore", id) => Owner::Restore(id.parse().ok()?),
            ("backup", id) => Owner::Backup(id.to_owned()),
            ("export", id) => Owner::Export(id.to_owned()),
            ("import", id) => Owner::Import(id.to_owned()),
            ("rollback", id) => Owner::Rollback(id.to_owned()),
            _ => return None,
        })
    }

    /// Its work folder.
    #[must_use]
    pub fn folder(&self, cluster: ClusterId) -> String {
        format!("{cluster}/work/{self}")
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Owner::Verification(id) => write!(f, "verification-{id}"),
            Owner::Expiry(id) => write!(f, "expiry-{id}"),
            Owner::Command(id) => write!(f, "command-{id}"),
            Owner::Restore(id) => write!(f, "restore-{id}"),
            Owner::Backup(id) => write!(f, "backup-{id}"),
            Owner::Export(id) => write!(f, "export-{id}"),
            Owner::Import(id) => write!(f, "import-{id}"),
            Owner::Rollback(id) => write!(f, "rollback-{id}"),
        }
    }
}
