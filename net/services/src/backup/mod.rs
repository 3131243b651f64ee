//! Restores and backups, as the commands and the nodes' workers carry them out.
//!
//! ```text
//!   archive ─► reader thread ─► batches in key order ─► Loader ─► closed table ─► digest compared ─► opened
//!                                                         └─ progress ─► Lease ─► the table's settings
//! ```
//!
//! | module | job |
//! |---|---|
//! | `catalog` | finds a table's past state or a backup in the archive |
//! | `present` | finds the state with all acknowledged writes |
//! | `lineage` | finds states and backups from before a fork |
//! | `restore` | the steps of a restore |
//! | `runner` | on every node: takes the restores that the DynamoDB API has begun |
//! | `job`, `load` | its stored progress and lease; its requests to the new table |
//! | `all`, `common_time` | restores all tables of a cluster; chooses their time |
//! | `calls` | serves a [`BackupCall`](forebay_dynamodb::backup::BackupCall) |
//! | `transfers`, `import` | the records of the API's exports and imports; the load of an import |
//! | `system` | requests to the system group's leader |

mod all;
mod calls;
mod catalog;
mod common_time;
mod import;
mod job;
mod lineage;
mod load;
mod present;
mod restore;
mod runner;
mod system;
mod transfers;

use forebay_archive::{Error, GapCause};
use forebay_dynamodb::backup::{BackupError, BackupFault};

pub use all::{Plan, Planned, Selection, When};
pub use catalog::{Catalog, Found, Source, time};
pub use import::{Chunk, Cursor};
pub use job::{Job, Occupant, Prefix};
pub use present::UNMARKED;
pub use restore::{Feeder, Reader, Step, complete, create_closed};
pub use runner::run_restores;
pub use system::SystemClient;
pub use transfers::Transfers;

/// The result of any step.
pub type Result<T> = std::result::Result<T, BackupError>;

/// An archive's error, as the commands and the DynamoDB API report it.
#[must_use]
pub fn of_archive(error: Error) -> BackupError {
    let fault = match &error {
        Error::NotRestorable { cause: GapCause::Lost | GapCause::Conflict, .. } => {
            BackupFault::Corrupt
        }
        Error::NotRestorable { .. } | Error::Skipped(_) => BackupFault::InvalidTime,
        Error::UnknownTable(_) => BackupFault::NoTable,
        Error::UnknownBackup(_) => BackupFault::NoBackup,
        Error::IncompleteBackup(_) => BackupFault::BackupInUse,
        Error::Newer { .. } | Error::Key { .. } => BackupFault::Invalid,
        Error::Store { .. } => BackupFault::Unavailable,
        error if error.is_transient() => BackupFault::Unavailable,
        _ => BackupFault::Corrupt,
    };
    BackupError::new(fault, error.to_string())
}
