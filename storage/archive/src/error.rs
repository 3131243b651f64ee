//! Why an operation on the archive failed.

use forebay_core::archive::{ObjectFault, TaskFault};
use forebay_core::calendar::utc;
use forebay_core::routing::KeyRange;

use crate::format::{FormatError, KeyError, Mark, RunId, json};
use crate::objects::ObjectError;
use crate::run::{GapCause, Window};

/// An error of the archive. Only [`Error::is_transient`] errors are worth a retry.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The object store failed.
    #[error("{source} (archive path /{path})")]
    Store {
        /// The object or folder.
        path: String,
        /// Why.
        source: ObjectError,
    },
    /// An object that another one refers to is gone.
    #[error("the archive object {path} is missing")]
    Missing {
        /// The object.
        path: String,
    },
    /// An object is truncated, changed or misplaced.
    #[error("the archive object {path} is corrupt: {source}")]
    Corrupt {
        /// The object.
        path: String,
        /// How.
        source: FormatError,
    },
    /// The keys do not fit the object. Unlike corruption, this is never stored as a finding.
    #[error("cannot use the archive object {path}: {source}")]
    Key {
        /// The object.
        path: String,
        /// Why.
        source: KeyError,
    },
    /// A corrupt object hides the wanted time or definition.
    #[error("{cause}{}", until_micros.map_or(String::new(), |it| format!("; the last restorable time before it is {}", time(it / 1000 * 1000))))]
    CutShort {
        /// The object's error.
        cause: String,
        /// Where the restorable times end.
        until_micros: Option<u64>,
    },
    /// A later release wrote the object.
    #[error("the archive object {path} has format version {version}; use a newer release")]
    Newer {
        /// The object.
        path: String,
        /// Its format.
        version: u16,
    },
    /// The time is outside the table's restorable windows (**Rule (coverage)**, **Rule (restorable times)**).
    #[error(
        "{} is not restorable for {}: {cause}{}",
        time(*time_micros),
        json::range::text(range),
        nearest_micros.map_or(String::new(), |it| format!("; the nearest restorable time is {}", time(it)))
    )]
    NotRestorable {
        /// The requested time.
        time_micros: u64,
        /// Keys whose state is unknown then.
        range: KeyRange,
        /// Why.
        cause: GapCause,
        /// The closest time that is restorable.
        nearest_micros: Option<u64>,
    },
    /// No intact segment has a record that a replay needs.
    #[error(
        "the archive has lost record {} of group {}, written after {}{}",
        after.position + 1,
        run.group,
        time(after.time_micros),
        corrupt.iter().map(|error| format!("; {error}")).collect::<String>()
    )]
    LostRecords {
        /// Its run.
        run: RunId,
        /// The last record before it.
        after: Mark,
        /// The errors of the unreadable segments that may have held it.
        corrupt: Vec<String>,
    },
    /// Two segments have different records at one position.
    #[error(
        "the archive has conflicting records of group {} after position {}; one is in {path}",
        run.group,
        after.position
    )]
    Conflict {
        /// Their run.
        run: RunId,
        /// Where the second segment's records begin.
        after: Mark,
        /// That segment.
        path: String,
    },
    /// A guard has rejected a write.
    #[error("cannot claim the cluster's folder in the archive: {0}")]
    Unclaimed(String),
    /// The archive has no definition of the table.
    #[error("the archive has no table with id {0:016x}")]
    UnknownTable(u64),
    /// No backup has this id.
    #[error("the archive has no backup {0}")]
    UnknownBackup(String),
    /// The backup is still being created, or its creation was interrupted.
    #[error("backup {0} is not complete")]
    IncompleteBackup(String),
    /// A flush ran out of time, or retention overtook a verification.
    #[error("the archive has not caught up: {0}")]
    Behind(String),
    /// The time is in a period that the table's timestamps have skipped.
    #[error(
        "a wrong clock has made the table's timestamps skip from {} to {}; restore an earlier time, the latest time \
         or a backup",
        time(.0.from_micros),
        time(.0.until_micros)
    )]
    Skipped(Window),
    /// Retention cannot tell what this pin keeps (**Rule (pins)**).
    #[error(
        "expiry is suspended, because the pin {0} is unreadable; it goes when its backup or job ends, and if it has none, delete it"
    )]
    UnreadablePin(String),
    /// A job has lost this temporary object. Its next run makes it again.
    #[error("a temporary object was lost, so the job {} ({path})", if *is_restarted { "begins again" } else { "repeats a task" })]
    Repeating {
        /// The object or its folder.
        path: String,
        /// All tasks are repeated.
        is_restarted: bool,
    },
    /// A task has failed, perhaps on another node.
    #[error("{1}")]
    Task(TaskFault, String, ObjectFault),
    /// A temporary file failed.
    #[error("cannot sort records in a temporary file; check its directory's free space: {0}")]
    Scratch(#[from] std::io::Error),
}

impl Error {
    /// Whether the same call may succeed later without any repair of the archive.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        matches!(
            self,
            Error::Store { source: ObjectError::Unavailable(_), .. }
                | Error::Behind(_)
                | Error::Repeating { .. }
                | Error::Unclaimed(_)
                | Error::Scratch(_)
                | Error::Task(TaskFault::Unavailable | TaskFault::DiskFull, ..)
                | Error::NotRestorable { cause: GapCause::NotYetArchived, .. }
        )
    }

    /// Whether an object in this folder is missing or corrupt.
    pub(crate) fn is_loss_in(&self, folder: &str) -> bool {
        self.lost_path().is_some_and(|it| it.starts_with(folder))
    }

    /// The object that is missing or corrupt.
    pub(crate) fn lost_path(&self) -> Option<&str> {
        match self {
            Error::Missing { path } | Error::Corrupt { path, .. } => Some(path),
            Error::Task(TaskFault::Corrupt, _, ObjectFault::Lost(path)) => Some(path),
            _ => None,
        }
    }

    /// What the error says about an object of the archive.
    #[must_use]
    pub fn object_fault(&self) -> ObjectFault {
        match self {
            Error::Store { .. } => ObjectFault::Store,
            Error::Task(_, _, cause) => cause.clone(),
            _ => self.lost_path().map_or(ObjectFault::None, |it| ObjectFault::Lost(it.to_owned())),
        }
    }

    pub(crate) fn malformed(path: &str) -> Error {
        Error::Corrupt { path: path.to_owned(), source: FormatError::Malformed }
    }
}

/// RFC 3339, with a fraction only if there is one.
pub(crate) fn time(micros: u64) -> String {
    match (utc(micros / 1_000_000), micros % 1_000_000) {
        (second, 0) => second,
        (second, fraction) => format!("{}.{fraction:06}Z", second.trim_end_matches('Z')),
    }
}
