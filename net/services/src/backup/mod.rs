//! Backups, restores, rollbacks, exports and imports, as commands and nodes carry them out.
//!
//! | module | job |
//! |---|---|
//! | `worker` | on the system leader's node: receives the API's calls, and completes backups |
//! | `calls` | serves one [`BackupCall`](forebay_dynamodb::backup::BackupCall) |
//! | [`restore`] | every step of a restore |
//! | [`plans`] | makes the runs of backup plans, and lets them expire |
//! | [`rollback`] | returns a live table to an earlier state |
//! | `transfer` | the API's exports and imports |
//! | [`tasks`] | on every node: performs the tasks of large jobs |
//! | `catalog` | finds a table's past state or a backup in the archive |
//! | `listing` | lists backups, and finds one by its id or name |
//! | `present` | finds the state with all acknowledged writes |
//! | `lineage` | finds states and backups from before a fork |
//! | `system`, `access`, `detached` | requests to the system group's leader; real archives and threads |

mod access;
mod calls;
mod catalog;
mod detached;
mod lineage;
mod listing;
pub mod plans;
mod present;
pub mod restore;
pub mod rollback;
mod system;
pub mod tasks;
mod transfer;
mod worker;

use forebay_archive::{Error, GapCause};
use forebay_core::archive::TaskFault;
use forebay_dynamodb::backup::{BackupError, BackupFault};

pub use access::{Access, location, on_thread};
pub use catalog::{Catalog, Found, Source, time};
pub use present::UNMARKED;
pub use system::SystemClient;
pub use worker::{Connect, serve_calls};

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
        Error::Newer { .. } | Error::Key { .. } | Error::Task(TaskFault::Invalid, ..) => {
            BackupFault::Invalid
        }
        Error::Task(TaskFault::DiskFull, ..) => BackupFault::DiskFull,
        Error::Store { .. } => BackupFault::Unavailable,
        error if error.is_transient() => BackupFault::Unavailable,
        _ => BackupFault::Corrupt,
    };
    BackupError { fault, message: error.to_string(), object: error.object_fault() }
}

/// The same within a job, which ends if the store keeps rejecting it. A call reports that store as unavailable.
fn of_job(error: Error) -> BackupError {
    match error {
        Error::Store { .. } if !error.is_transient() => {
            BackupError { fault: BackupFault::Invalid, ..of_archive(error) }
        }
        error => of_archive(error),
    }
}
