//! The errors of a data directory. Each message says what to do.

use std::io;
use std::path::PathBuf;

use crate::log::LogConfigError;

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    /// Stop the other process, or choose another directory.
    #[error(
        "{} is in use by another process{}; two processes would corrupt the WAL; stop the other one or \
         choose another directory",
        path.display(),
        holder.map(|pid| format!(" ({pid})")).unwrap_or_default()
    )]
    InUse {
        /// The directory.
        path: PathBuf,
        /// The other process, if it wrote its number.
        holder: Option<u32>,
    },
    /// Use a directory of its own.
    #[error(
        "{} holds other files (such as {example}) and no node.toml; nothing was changed; name an \
         empty or a new directory",
        path.display()
    )]
    NotADataDirectory {
        /// The directory.
        path: PathBuf,
        /// One of the files.
        example: String,
    },
    /// Damage: the data of a node without the file that says whose they are. Restore it.
    #[error(
        "{0} has the data of a node (shard-0/log), but node.toml, which identifies the node, is missing; \
         nothing was changed. Restore node.toml from a backup of this directory. Without a backup, if the \
         rest of its cluster is running, move {0} away and start the node with an empty directory: it \
         joins as a new node",
        path.display()
    )]
    NodeFileMissing {
        /// The directory.
        path: PathBuf,
    },
    /// Name the directory of one node.
    #[error(
        "{} is not a node's data directory: it has no valid node.toml; name one node's directory, such \
         as node-2 in the directory of `forebay dev`",
        path.display()
    )]
    NoNode {
        /// The directory.
        path: PathBuf,
    },
    /// Go on with it, or go back.
    #[error(
        "`forebay recover` was started on {0} and has not finished; `forebay recover --yes {0}` resumes \
         it, and `forebay recover --undo {0}` undoes it",
        path.display()
    )]
    Unfinished {
        /// The directory.
        path: PathBuf,
    },
    /// Nothing was changed.
    #[error(
        "there is nothing to undo in {}: `forebay recover` was not run on it, or the node has run since; \
         nothing was changed",
        path.display()
    )]
    NoWayBack {
        /// The directory.
        path: PathBuf,
    },
    /// Use the newer program again. Its older formats were read and replaced.
    #[error(
        "{} was written by a newer forebay: format {found}, and this binary supports up to {known}; \
         nothing was changed; use the newer binary",
        path.display()
    )]
    Newer {
        /// The directory.
        path: PathBuf,
        /// Its format.
        found: u32,
        /// The newest that this program knows.
        known: u32,
    },
    /// Start it as one of its cluster.
    #[error(
        "{} belongs to {}, and cannot serve as a standalone node: the cluster would lack the writes that \
         it acknowledged. Start it with its previous configuration, including the [cluster] section; if \
         `forebay dev` created the cluster, use `forebay dev --data` with the parent directory",
        path.display(),
        cluster.map_or_else(|| "a cluster".to_owned(), |id| format!("cluster {id:032x}"))
    )]
    OfCluster {
        /// The directory.
        path: PathBuf,
        /// Which cluster, if that is known.
        cluster: Option<u128>,
    },
    /// The cluster of its list began without its data.
    #[error(
        "{} holds a standalone node's data and a cluster.json: that cluster was created without this \
         data, and cannot adopt it; nothing was changed. To create a new cluster from the data, move \
         cluster.json away, start the node, and name it first in `forebay admin init`",
        path.display()
    )]
    StandsAlone {
        /// The directory.
        path: PathBuf,
    },
    /// A file was copied, or a directory put in another one's place.
    #[error(
        "{} belongs to cluster {found:032x}, and cannot join cluster {asked:032x}; restore its previous \
         cluster.json, or give the node an empty directory",
        path.display()
    )]
    OtherCluster {
        /// The directory.
        path: PathBuf,
        /// Its own.
        found: u128,
        /// The other one.
        asked: u128,
    },
    /// Leave the option away, or create another directory and copy the data.
    #[error(
        "{} was created with {field} = {found}, and {asked} was requested; the value is fixed when a \
         directory is created; omit the option or use a new directory",
        path.display()
    )]
    Geometry {
        /// The directory.
        path: PathBuf,
        /// Which setting.
        field: &'static str,
        /// As configured.
        asked: u64,
        /// As in node.toml.
        found: u64,
    },
    /// Choose other sizes. A directory that has them was made by another program or for a test:
    /// create another one and copy the data.
    #[error(
        "the log of {} cannot be used: {source}; set log_segment_bytes and log_segments; they are \
         fixed when a directory is created, so for one that exists create another",
        path.display()
    )]
    LogLimits {
        /// The directory.
        path: PathBuf,
        /// Which limit.
        source: LogConfigError,
    },
    /// Damage: restore the file from a copy, or the node from its peers.
    #[error("{} is corrupt: {source}restore it from a backup", path.display())]
    NodeFile {
        /// node.toml.
        path: PathBuf,
        /// Where and what.
        source: toml::de::Error,
    },
    /// Damage: restore the file from a copy, or the node from its peers.
    #[error("{} is corrupt: the value of {field} is invalid; restore it from a backup", path.display())]
    NodeFileField {
        /// node.toml.
        path: PathBuf,
        /// Which value.
        field: &'static str,
    },
    /// The file existed when the directory served. Restore it: it is never recreated.
    #[error(
        "{} is missing, though the directory has served; nothing was changed. Restore the entire data \
         directory from a consistent backup. Without a backup, if the rest of its cluster is running, \
         move the directory away and start the node with an empty one: it joins as a new node. A \
         standalone node's data is lost",
        path.display()
    )]
    FileMissing {
        /// The file.
        path: PathBuf,
    },
    /// Damage: a log never changes its length. Restore it.
    #[error(
        "{} has {found_bytes} bytes instead of {expected_bytes}; a log never changes its length; \
         restore the file",
        path.display()
    )]
    LogLength {
        /// The log.
        path: PathBuf,
        /// As node.toml implies.
        expected_bytes: u64,
        /// As found.
        found_bytes: u64,
    },
    /// Use a file system with O_DIRECT: ext4, xfs.
    #[error(
        "{} is on a file system without O_DIRECT; without it a flush cannot be bounded and pages \
         would be cached twice; use ext4 or xfs on a local disk",
        path.display()
    )]
    NoDirectIo {
        /// The file.
        path: PathBuf,
    },
    /// Use a file system on a disk.
    #[error(
        "{} is on a file system in memory (tmpfs or ramfs); an acknowledged write would not \
         survive a restart of the machine; use ext4 or xfs on a local disk",
        path.display()
    )]
    MemoryOnly {
        /// The directory.
        path: PathBuf,
    },
    /// Free space, or create the directory with a smaller log.
    #[error(
        "no space left for {} ({needed_bytes} bytes); free some, or create the directory with a \
         smaller log",
        path.display()
    )]
    DiskFull {
        /// The file.
        path: PathBuf,
        /// How much was asked for; 0 if unknown.
        needed_bytes: u64,
    },
    /// The node must end: what it acknowledges would be lost with its next start.
    #[error(
        "{} was deleted or replaced while this node has it open, so further acknowledged writes would be \
         lost; the node stops; {}",
        file.display(),
        match now_at {
            Some(now) => format!("its directory is {} now: start it with that path", now.display()),
            None => format!(
                "if {} was deleted, restore it from a backup, or start the node with an empty directory \
                 so that its cluster rebuilds the data",
                path.display()
            ),
        }
    )]
    Gone {
        /// The directory, as it was opened.
        path: PathBuf,
        /// One of its files.
        file: PathBuf,
        /// Where the directory is now, if it was moved.
        now_at: Option<PathBuf>,
    },
    /// Mount the drive, or give it up.
    #[error(
        "the drive that was at {} is missing or has failed; mount it, and list it in `data`. If it is lost, see \
         `forebay replace-drive --help`",
        path.display()
    )]
    DriveMissing {
        /// Where the node last found it.
        path: PathBuf,
    },
    /// `forebay admin recover` has continued its replicas' groups without them.
    #[error("the data in {} was given up by `forebay admin recover`; `forebay replace-drive` discards it", path.display())]
    DriveBarred {
        /// The data directory.
        path: PathBuf,
    },
    /// A directory in a list is never created, because its drive may not be mounted.
    #[error("the data directory {} does not exist; mount its drive, or create the directory", path.display())]
    NoDirectory {
        /// The directory.
        path: PathBuf,
    },
    /// Correct the mounts or the configuration.
    #[error("{} and {} {problem}; check the mounts, and `data` in the configuration", one.display(), other.display())]
    DriveConflict {
        /// A data directory.
        one: PathBuf,
        /// Another one.
        other: PathBuf,
        /// Why the node cannot use them.
        problem: &'static str,
    },
    /// The system refused: permissions, a missing path, a failing disk.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
}

impl DirectoryError {
    /// Whether data that was there is not there as it was.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        matches!(
            self,
            DirectoryError::NodeFile { .. }
                | DirectoryError::NodeFileField { .. }
                | DirectoryError::NodeFileMissing { .. }
                | DirectoryError::FileMissing { .. }
                | DirectoryError::DriveMissing { .. }
                | DirectoryError::DriveBarred { .. }
                | DirectoryError::LogLength { .. }
        )
    }
}
