//! Exit codes, and the error type that pairs one with a message.

use std::io;
use std::path::Path;

use forebay_archive::{Error, ObjectError};
use forebay_core::message::ErrorCause;
use forebay_dynamodb::backup::{BackupError, BackupFault};
use forebay_net::node::config::ConfigError;
use forebay_net::operator::ControlError;
use forebay_net::ring::RingError;
use forebay_net::tls::TlsError;
use forebay_storage::directory::DirectoryError;

macro_rules! exits {
    ($( $(#[doc = $doc:literal])+ $name:ident = $code:literal, )*) => {
        /// Exit codes. They never change their meaning.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(u8)]
        pub enum Exit { $( $(#[doc = $doc])+ $name = $code, )* }

        const ALL: &[(u8, &str)] = &[$( ($code, concat!($($doc,)+)), )*];
    };
}

/// The table for `--help`.
pub fn table() -> String {
    let mut text =
        String::from("Exit codes:\n   0  success, or a clean shutdown after SIGINT or SIGTERM\n");
    for (code, meaning) in ALL {
        text.push_str(&format!("  {code:>2}  {}\n", meaning.trim()));
    }
    text.push_str(" 130  stopped immediately by a second signal\n");
    text
}

exits! {
    /// any other error
    Other = 1,
    /// invalid arguments or an invalid configuration file
    Usage = 2,
    /// io_uring is missing, too old or disabled
    NoRing = 10,
    /// the file system does not support O_DIRECT, or is in memory
    NoDirectIo = 11,
    /// the memlock limit is too low
    Memlock = 12,
    /// a port is already in use
    PortTaken = 13,
    /// another process is using the data directory
    InUse = 14,
    /// the disk is full
    DiskFull = 15,
    /// the data format is newer than this binary
    Newer = 16,
    /// stored data is corrupt or missing
    Damage = 17,
    /// the node is unreachable
    Unreachable = 18,
    /// a shard failed while serving
    ShardFailed = 19,
    /// a simulation failed (simulate)
    Simulation = 20,
    /// the data directory was deleted, moved or replaced while the node was running
    DirectoryGone = 21,
    /// nothing was changed, because --yes is required
    NotAgreed = 22,
    /// this server cannot run a node as configured (check)
    NotFit = 23,
    /// the cluster cannot do without these nodes now (admin can-stop)
    CannotStop = 24,
    /// the cluster has warnings (health)
    Warnings = 25,
    /// the cluster has a critical problem (health)
    Unwell = 26,
}

/// A fatal error. The message says what happened and what to do.
#[derive(Clone, Debug)]
pub struct Failure {
    /// For scripts.
    pub exit: Exit,
    /// For callers that handle the failure.
    pub cause: ErrorCause,
    /// For people.
    pub message: String,
}

impl Failure {
    pub fn new(exit: Exit, message: impl Into<String>) -> Failure {
        Failure { exit, cause: ErrorCause::Other, message: message.into() }
    }
}

/// The failure for an I/O error on a file.
pub fn of_file(path: &Path) -> impl Fn(io::Error) -> Failure + '_ {
    move |error| {
        let exit =
            if error.kind() == io::ErrorKind::StorageFull { Exit::DiskFull } else { Exit::Other };
        Failure::new(exit, format!("{}: {error}", path.display()))
    }
}

impl From<DirectoryError> for Failure {
    fn from(error: DirectoryError) -> Failure {
        let exit = match &error {
            DirectoryError::InUse { .. } => Exit::InUse,
            DirectoryError::NotADataDirectory { .. }
            | DirectoryError::NoNode { .. }
            | DirectoryError::NoDirectory { .. }
            | DirectoryError::DriveConflict { .. }
            | DirectoryError::NoWayBack { .. }
            | DirectoryError::Geometry { .. }
            | DirectoryError::OfCluster { .. }
            | DirectoryError::StandsAlone { .. }
            | DirectoryError::OtherCluster { .. }
            | DirectoryError::LogLimits { .. } => Exit::Usage,
            DirectoryError::Newer { .. } => Exit::Newer,
            DirectoryError::NodeFile { .. }
            | DirectoryError::NodeFileField { .. }
            | DirectoryError::NodeFileMissing { .. }
            | DirectoryError::FileMissing { .. }
            | DirectoryError::DriveMissing { .. }
            | DirectoryError::DriveBarred { .. }
            | DirectoryError::Unfinished { .. }
            | DirectoryError::LogLength { .. } => Exit::Damage,
            DirectoryError::NoDirectIo { .. } | DirectoryError::MemoryOnly { .. } => {
                Exit::NoDirectIo
            }
            DirectoryError::DiskFull { .. } => Exit::DiskFull,
            DirectoryError::Gone { .. } => Exit::DirectoryGone,
            DirectoryError::Io { .. } => Exit::Other,
        };
        Failure::new(exit, error.to_string())
    }
}

impl From<RingError> for Failure {
    fn from(error: RingError) -> Failure {
        let exit = match &error {
            RingError::KernelTooOld { .. } | RingError::NotAvailable | RingError::Forbidden => {
                Exit::NoRing
            }
            RingError::MemlockTooSmall { .. } => Exit::Memlock,
            RingError::PortTaken { .. } => Exit::PortTaken,
            RingError::DirectUnsupported { .. } => Exit::NoDirectIo,
            RingError::Config(_) | RingError::CoreNotAllowed { .. } => Exit::Usage,
            RingError::TooFewFiles { .. }
            | RingError::MemoryShort { .. }
            | RingError::Listen { .. }
            | RingError::Open { .. }
            | RingError::System { .. } => Exit::Other,
        };
        Failure::new(exit, error.to_string())
    }
}

impl From<ControlError> for Failure {
    fn from(error: ControlError) -> Failure {
        let exit = match &error {
            ControlError::PortTaken { .. } => Exit::PortTaken,
            ControlError::Bind { .. } | ControlError::Threads(_) => Exit::Other,
        };
        Failure::new(exit, error.to_string())
    }
}

impl From<TlsError> for Failure {
    fn from(error: TlsError) -> Failure {
        let exit = match &error {
            TlsError::Threads(_) => Exit::Other,
            _ => Exit::Usage,
        };
        Failure::new(exit, error.to_string())
    }
}

impl From<ConfigError> for Failure {
    fn from(error: ConfigError) -> Failure {
        Failure::new(Exit::Usage, error.to_string())
    }
}

impl From<ObjectError> for Failure {
    fn from(error: ObjectError) -> Failure {
        Failure::new(exit_of(&error), error.to_string())
    }
}

fn exit_of(error: &ObjectError) -> Exit {
    match error {
        ObjectError::NotFound => Exit::Damage,
        ObjectError::Denied(_) | ObjectError::Cold(_) | ObjectError::Configuration(_) => {
            Exit::Usage
        }
        ObjectError::Unavailable(_) => Exit::Unreachable,
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let exit = match &error {
            Error::Store { source, .. } => exit_of(source),
            Error::Missing { .. }
            | Error::Corrupt { .. }
            | Error::CutShort { .. }
            | Error::LostRecords { .. }
            | Error::Conflict { .. }
            | Error::Task(forebay_core::archive::TaskFault::Corrupt, ..) => Exit::Damage,
            Error::Key { .. } => Exit::Usage,
            Error::Newer { .. } => Exit::Newer,
            _ => Exit::Other,
        };
        Failure::new(exit, error.to_string())
    }
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Failure {
        let exit = match error.fault {
            BackupFault::Corrupt => Exit::Damage,
            BackupFault::DiskFull => Exit::DiskFull,
            BackupFault::Unavailable => Exit::Unreachable,
            BackupFault::TableInUse | BackupFault::BackupInUse => Exit::Other,
            _ => Exit::Usage,
        };
        Failure::new(exit, error.message)
    }
}
