//! The part of the admin protocol that concerns the cluster's archive.
//!
//! The system group stores the archive's location and settings, so that every node uses the same ones. Each node's
//! archiver polls the group's leader for them, and reports its own state in the same request.

mod board;
mod claims;
mod holds;
mod plans;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use board::{Board, BoardCall, BoardReply, ObjectFault, Posting, TaskFault};
pub use claims::{Claim, Claims};
pub use holds::{Hold, HoldCommand, Holder};
pub use plans::{BackupPlan, PlanCommand, RunState, RunSummary};

use crate::keyring::KeyId;

/// Ancestors that a cluster remembers. `--archive` finds the older ones.
const ANCESTORS_MAX: usize = 32;

/// The name under which a deleted table is found while its last writes wait for the archive.
#[must_use]
pub fn retired_name(table: u64) -> String {
    format!("forebay.deleted.{table:016x}")
}

/// Where a cluster archives, and how. Credentials are never part of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveSettings {
    /// An absolute directory, or `s3://bucket/prefix`.
    pub url: String,
    /// The URL of an S3-compatible server.
    pub endpoint: Option<String>,
    /// The bucket's region.
    pub region: Option<String>,
    /// Whether the bucket is named in the path instead of the host name.
    pub path_style: Option<bool>,
    /// Whether a node without other credentials may use those of its EC2 instance.
    pub instance_credentials: bool,
    /// The time between two uploads for a table.
    pub interval_millis: u64,
    /// How far back a table can be restored.
    pub retention_days: u32,
    /// The backlog at which a partition's feed stops.
    pub backlog_bytes: u64,
    /// The rate at which a node copies bases.
    pub copy_bytes_per_second: u64,
    /// The time between two verifications of a table.
    pub verify_seconds: u64,
    /// The rate at which verification reads the archive.
    pub verify_bytes_per_second: u64,
    /// The time between two reads of all objects, unless it is the default.
    #[serde(default, skip_serializing_if = "is_default")]
    pub full_read_days: Option<u32>,
}

/// The default of [`ArchiveSettings::full_read_days`].
pub const FULL_READ_DAYS: u32 = 7;

/// The requests and bytes by which an object store charges.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    /// PUT requests.
    pub puts: u64,
    /// GET requests.
    pub gets: u64,
    /// LIST requests, one for each page.
    pub lists: u64,
    /// DELETE requests.
    pub deletes: u64,
    /// The size of the objects that were put.
    pub uploaded_bytes: u64,
    /// The size of the objects that were read.
    pub downloaded_bytes: u64,
}

/// The archive as the system group stores it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterArchive {
    /// Names the cluster's folder in the archive. It survives a standalone node's change into a cluster, but no fork.
    pub cluster_id: [u8; 16],
    /// The node that started archiving to this location.
    pub started_by: [u8; 16],
    /// False after `forebay archive stop`.
    pub is_on: bool,
    /// Those that a node stored last.
    pub settings: ArchiveSettings,
    /// The folders that it had before, newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ancestors: Vec<Ancestor>,
    /// Its claims to the folder. A response has them in [`ArchiveState::claims`] instead.
    #[serde(default, skip_serializing_if = "Claims::is_empty")]
    pub claims: Claims,
}

/// A folder that a cluster has left at a fork. Another history may still write to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ancestor {
    /// Its name.
    pub cluster_id: [u8; 16],
    /// Until this time it holds the cluster's own past, in microseconds since 1970.
    pub shared_micros: u64,
    /// When the cluster left it.
    pub forked_micros: u64,
    /// An operator has confirmed that no other cluster needs it, so this one lets it expire.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_adopted: bool,
}

impl ClusterArchive {
    /// Continues in a new folder (**Rule (fork)**).
    pub fn fork(&mut self, new_id: [u8; 16], shared_micros: u64, forked_micros: u64) {
        let cluster_id = std::mem::replace(&mut self.cluster_id, new_id);
        // The original may still restore from them.
        self.ancestors.iter_mut().for_each(|it| it.is_adopted = false);
        self.ancestors
            .insert(0, Ancestor { cluster_id, shared_micros, forked_micros, is_adopted: false });
        self.ancestors.truncate(ANCESTORS_MAX);
        self.claims = Claims::default();
    }
}

/// A leader's random token, and the number of changes of tables in its term.
pub type Generation = (u64, u64);

/// Tables by ascending id, each with its record and settings unless the sender has them. The last page is empty.
pub type DefinitionsPage = Vec<(u64, Option<Vec<u8>>)>;

/// What a node's archiver reports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiverReport {
    /// The node's id.
    pub node_id: [u8; 16],
    /// What an operator has to fix.
    pub problems: Vec<String>,
    /// The retention in the node's configuration; 0 if that does not name this archive. None if it is not known.
    #[serde(default)]
    pub retention_days: Option<u32>,
    /// Changes when the node's files are copied, but not when they are renamed.
    #[serde(default)]
    pub directory_id: u64,
    /// The node runs with `--accept-copy`.
    #[serde(default)]
    pub accepts_copy: bool,
    /// The node's workers run, so it takes verifications and tasks.
    #[serde(default, skip_serializing_if = "is_default")]
    pub verifies: bool,
    /// Its keys and drives.
    #[serde(default, skip_serializing_if = "is_default")]
    pub encryption: EncryptionReport,
    /// Its requests to the archive, and the seconds in which it has counted them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub traffic: Option<(Traffic, u64)>,
}

/// What a node has for encryption.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncryptionReport {
    /// The keys in its key file, oldest first.
    pub keys: Vec<KeyId>,
    /// All its data directories are on encrypted drives.
    pub drives_encrypted: bool,
}

/// What the cluster has concluded from its nodes' [`EncryptionReport`]s.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncryptionState {
    /// The active cluster key.
    pub key: Option<KeyId>,
    /// All nodes' drives are encrypted.
    pub drives_encrypted: bool,
    /// Why the system group's leader cannot unwrap or wrap the secrets.
    pub problem: Option<String>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Only for the shard that leads the system group. Each command can be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ArchiveCommand {
    /// Changes nothing.
    Describe,
    /// A node's periodic poll.
    Report(ArchiverReport),
    /// Stores these settings, unless the cluster archives to another location.
    Start {
        /// Those of the node's configuration.
        settings: ArchiveSettings,
        /// The node.
        node_id: [u8; 16],
    },
    /// Stops archiving, for all tables.
    Stop,
    /// Opts a table out of the archive, or in again.
    Table {
        /// Its name.
        name: String,
        /// False opts it out.
        is_archived: bool,
    },
    /// The archive has the last writes of this table, so its deletion can proceed.
    Flushed {
        /// Its id.
        table: u64,
    },
    /// Logs the next claim, unless the cluster has left this folder.
    Claim {
        /// The folder.
        cluster_id: [u8; 16],
        /// See [`Claims::checked`].
        checked: Claim,
    },
    /// Leaves this folder, which another history has claimed.
    Fork {
        /// The folder.
        cluster_id: [u8; 16],
    },
    /// Sets [`Ancestor::is_adopted`].
    Adopt {
        /// The folder.
        cluster_id: [u8; 16],
    },
    /// Waits a moment, or until [`ArchiveState::deleting`] has another table.
    AwaitDeletion {
        /// The tables that the sender knows of, in order.
        known: Vec<u64>,
    },
    /// Reads a page of the tables' definitions.
    Definitions {
        /// The generation whose definitions the sender has.
        known: Generation,
        /// The last table of the page before; 0 at first.
        after: u64,
    },
    /// The response has only the board's reply.
    Board(BoardCall),
    /// Changes [`ArchiveState::archived`], unless the cluster has left this folder, and reads it.
    Remember {
        /// The folder.
        cluster_id: [u8; 16],
        /// None removes an entry.
        changes: BTreeMap<u64, Option<u64>>,
    },
    /// Reads or changes the holds, which outlast the leader's term.
    Holds(HoldCommand),
    /// Reads or changes the backup plans. Since cluster version 18.
    Plans(PlanCommand),
}

/// The response to every [`ArchiveCommand`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveState {
    /// None if the cluster never had one, and in response to [`ArchiveCommand::Definitions`].
    pub archive: Option<ClusterArchive>,
    /// The ids of tables whose deletion waits for [`ArchiveCommand::Flushed`].
    pub deleting: Vec<u64>,
    /// The reports of the last seconds, one for each node.
    pub reports: Vec<ArchiverReport>,
    /// None without an archive, and in response to [`ArchiveCommand::Report`].
    #[serde(default)]
    pub claims: Option<Claims>,
    /// Changes with every table's definition.
    #[serde(default)]
    pub generation: Option<Generation>,
    /// In response to [`ArchiveCommand::Definitions`].
    #[serde(default)]
    pub definitions: DefinitionsPage,
    /// It does not depend on an archive.
    #[serde(default, skip_serializing_if = "is_default")]
    pub encryption: EncryptionState,
    /// Always true in a description. Without it, the nodes of release 0.5.0 take no tasks during an upgrade.
    #[serde(default, skip_serializing_if = "is_default")]
    pub shares_tasks: bool,
    /// In response to [`ArchiveCommand::Board`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub board: BoardReply,
    /// In response to [`ArchiveCommand::Remember`]: the tables' restorable times. The archive's crate defines the entries.
    #[serde(default, skip_serializing_if = "is_default")]
    pub archived: BTreeMap<u64, u64>,
    /// Likewise; without it, they place no holds.
    #[serde(default, skip_serializing_if = "is_default")]
    pub keeps_holds: bool,
    /// In response to [`ArchiveCommand::Holds`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub holds: Vec<Hold>,
    /// Likewise; without it, they distrust the catalog of backups.
    #[serde(default, skip_serializing_if = "is_default")]
    pub catalogs_backups: bool,
    /// Whether the cluster has a backup plan.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_plans: bool,
    /// In response to [`ArchiveCommand::Plans`], by name.
    #[serde(default, skip_serializing_if = "is_default")]
    pub plans: Vec<BackupPlan>,
    /// In the same response: the time by which items expire, unless the leader has yet to compare its clock.
    #[serde(default, skip_serializing_if = "is_default")]
    pub expiry_micros: Option<u64>,
}
