//! The cluster version: which messages nodes may send, and which formats they may write.
//!
//! A version becomes active once all nodes support it. Until then, no node sends or writes what that version added.
//! Each constant names the version that added a feature. Versions 2 and 4 have none: 2 introduced versions, and 4
//! made each partition of a standalone node a group of one member.

use serde::{Deserialize, Serialize};

/// A version of the protocol and of the stored formats. A node list or directory without one has version 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// The version of the first release, which every binary supports.
    pub const FIRST: ClusterVersion = ClusterVersion(1);
    /// The system group has an item for each partition.
    pub const PARTITION_ITEMS: ClusterVersion = ClusterVersion(3);
    /// Partitions split.
    pub const SPLITS: ClusterVersion = ClusterVersion(5);
    /// Healthy replicas move. Groups may have learners, pages files may have holes, and snapshots name their origin.
    pub const MOVES: ClusterVersion = ClusterVersion(6);
    /// A replica is rebuilt range by range while it follows the log.
    pub const REBUILDS: ClusterVersion = ClusterVersion(7);
    /// Operators can announce maintenance, and members are demoted to learners.
    pub const MAINTENANCE: ClusterVersion = ClusterVersion(7);
    /// A table's item may hold [settings](crate::table::TableSettings), and MemDS finds tables by name.
    pub const TABLE_SETTINGS: ClusterVersion = ClusterVersion(7);
    /// The system group may hold the access keys of the DynamoDB API.
    pub const ACCESS_KEYS: ClusterVersion = ClusterVersion(8);
    /// Partitions may have [change feeds](crate::changes::feed).
    pub const FEEDS: ClusterVersion = ClusterVersion(9);
    /// Tables may have [features](crate::table::Features), and partitions [change queues](crate::changes).
    pub const INDEXES: ClusterVersion = ClusterVersion(10);
    /// Partitions may have rows of [transactions](crate::transaction).
    pub const TRANSACTIONS: ClusterVersion = ClusterVersion(11);
    /// Tables may be [global](crate::global).
    pub const GLOBAL_TABLES: ClusterVersion = ClusterVersion(12);
    /// Index keys may have several attributes, and tables [extended settings](crate::table::ExtendedSettings).
    pub const EXTENDED_SETTINGS: ClusterVersion = ClusterVersion(13);
    /// Logs prove that backups and regions are complete, and a fork of history starts a new incarnation.
    pub const COMPLETENESS: ClusterVersion = ClusterVersion(13);
    /// The nodes run exports and imports, and the archive has their records.
    pub const TRANSFERS: ClusterVersion = ClusterVersion(13);
    /// Shards link only to those that share a group, and shard 0 relays for its node.
    pub const SPARSE_LINKS: ClusterVersion = ClusterVersion(13);
    /// A [cluster key](crate::keyring) may encrypt the archive and the stored secrets.
    pub const ENCRYPTION: ClusterVersion = ClusterVersion(13);
    /// The system group holds the audit log, and the rights of certificates.
    pub const AUDIT: ClusterVersion = ClusterVersion(13);
    /// A shard [reports](crate::message::peer::MemberStep::NoDrive) that its drive has failed.
    pub const DRIVES: ClusterVersion = ClusterVersion(13);
    /// Groups move between shard numbers, and nodes change their shard counts.
    pub const SHARD_MOVES: ClusterVersion = ClusterVersion(13);
    /// A partition has one change log, with a cursor for each consumer.
    pub const CHANGE_LOG: ClusterVersion = ClusterVersion(14);
    /// Trees have pages of version 2.
    pub const PAGES_V2: ClusterVersion = ClusterVersion(14);
    /// The table of transactions' homes can be drained and replaced.
    pub const HOME_DRAINS: ClusterVersion = ClusterVersion(14);
    /// Every server identifies its cluster, and nodes have host names and announce their addresses.
    pub const IDENTITY: ClusterVersion = ClusterVersion(15);
    /// Tables may have [vector indexes](crate::vector).
    pub const VECTORS: ClusterVersion = ClusterVersion(15);
    /// A region may delete the tables of its removed replicas.
    pub const REPLICA_DELETION: ClusterVersion = ClusterVersion(15);
    /// Tables may have their own recovery periods.
    pub const RECOVERY_PERIODS: ClusterVersion = ClusterVersion(15);
    /// Exports may be incremental, and transfers may use Ion and zstd.
    pub const TRANSFER_FORMATS: ClusterVersion = ClusterVersion(15);
    /// A change's old image has only what its consumers need.
    pub const REDUCED_IMAGES: ClusterVersion = ClusterVersion(15);
    /// Shards pass on routers' reports of unreachable shards, and canaries have a second internal table.
    pub const REACHABILITY: ClusterVersion = ClusterVersion(15);
    /// The archive has snapshots in key ranges and pins, and all nodes share the tasks of its jobs.
    pub const RANGES: ClusterVersion = ClusterVersion(15);
    /// An operator can continue groups without a quorum, and their last replicas publish their routes.
    pub const FORCED_RECOVERY: ClusterVersion = ClusterVersion(15);
    /// While a zone is lost, two voters of a group may share one of the remaining zones.
    pub const SHARED_ZONES: ClusterVersion = ClusterVersion(16);
    /// After a recovery, the archive's new runs name the runs that they supersede.
    pub const SUPERSEDING_RUNS: ClusterVersion = ClusterVersion(16);
    /// Writes of the DynamoDB API have [ids](crate::retry), which their log entries carry.
    pub const WRITE_IDS: ClusterVersion = ClusterVersion(16);
    /// The deletion of a table respects the backups and exports that still need the table.
    pub const GUARDED_DELETION: ClusterVersion = ClusterVersion(16);
    /// A backfill's rows have [their own request](crate::message::PartitionRequest::Fill), and yield to other writes.
    pub const ELASTIC_BACKFILLS: ClusterVersion = ClusterVersion(16);
    /// Every backup enters the archive's catalog at its creation, and the period of the archive's full read is a setting.
    pub const ARCHIVE_CATALOG: ClusterVersion = ClusterVersion(16);
    /// A pairing follows the other region's nodes, its CAs, and the renewals of its certificate.
    pub const PAIRING_UPDATES: ClusterVersion = ClusterVersion(16);
    /// A shard [reports](crate::message::peer::MemberStep::Stalled) that its disk stalls it, and its replicas are replaced.
    pub const CONDITIONS: ClusterVersion = ClusterVersion(17);
    /// Links begin with a [probe](crate::message::peer::Probe), and mark acknowledgements that overtake. A link uses
    /// both as soon as its two ends support this version.
    pub const LINK_PROBES: ClusterVersion = ClusterVersion(17);
    /// The system group's leader sends each change of the certificates' rights to all nodes.
    pub const PUSHED_RIGHTS: ClusterVersion = ClusterVersion(17);
    /// A recovery keeps the access keys and pairings of a system group whose replicas have all lost their votes.
    pub const RECOVERED_SECRETS: ClusterVersion = ClusterVersion(17);
    /// An access key may say whether its clients' invocation ids are used.
    pub const RETRY_IDS: ClusterVersion = ClusterVersion(17);
    /// A split waits for no absent member: neither for its member of a child, nor for it to pass the oldest split that
    /// the group remembers.
    pub const SPLITS_WITHOUT_ALL: ClusterVersion = ClusterVersion(17);
    /// The node list may set the lease and the leading zones, and acknowledgements may grant a longer lease.
    pub const LEADERSHIP: ClusterVersion = ClusterVersion(17);
    /// The system group stores policies, roles and issuers, and each access key in an item of its own.
    pub const POLICIES: ClusterVersion = ClusterVersion(17);
    /// Each principal has its own claims of tokens, and a home looks for a receipt under both its names.
    pub const PRINCIPAL_TOKENS: ClusterVersion = ClusterVersion(17);
    /// Trees have pages of version 4.
    pub const PAGES_V4: ClusterVersion = ClusterVersion(17);
    /// The newest version that this binary supports.
    pub const NEWEST: ClusterVersion = ClusterVersion::CONDITIONS;

    /// Its number in a link's handshake.
    #[must_use]
    pub const fn protocol(self) -> u16 {
        self.0 as u16
    }

    /// Whether this is version 1.
    #[must_use]
    pub fn is_first(&self) -> bool {
        *self == ClusterVersion::FIRST
    }
}

impl Default for ClusterVersion {
    fn default() -> ClusterVersion {
        ClusterVersion::FIRST
    }
}

impl std::fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.0)
    }
}
