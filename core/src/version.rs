//! What the nodes of a cluster may say to each other, and write into their directories.
//!
//! One number stands for both. A cluster has it in force from the moment that all its nodes know it:
//! what an earlier version does not know is neither sent nor written before.
//!
//! | version | programs that know it |
//! |---|---|
//! | 1 | commit 3cbff81 and later |
//! | 2 | commits after it |
//! | 3 | those that keep each partition of a table as an item of its own |
//! | 4 | those in which a partition on a lone node is a group of one member |
//! | 5 | those in which partitions divide |
//! | 6 | those in which members that live move, and nodes change their zones |
//! | 7 | those that rebuild a replica range by range, and know of announced maintenance |
//! | 8 | those whose system group stores access keys |
//! | 9 | those in which partitions have change feeds, and tables can be restored from an archive |
//! | 10 | those in which tables have indexes, streams and TTL |
//! | 11 | those that serve transactions |
//! | 12 | those that replicate tables to other regions |
//! | 13 | those that prove backups and regions complete, check clocks and forks, report full disks and failed drives, link shards only where needed, move groups between shard numbers, run exports and imports, and store extended settings |
//! | 14 | those with one change log for all consumers |
//! | 15 | those whose servers identify their cluster, and whose nodes announce their addresses |

use serde::{Deserialize, Serialize};

/// See the module's docs. Where a list or a description has none, it is 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// What commit 3cbff81 knows, and no program knows less.
    pub const RELEASED: ClusterVersion = ClusterVersion(1);
    /// From it on the system group has an item for each partition.
    pub const PARTITION_ITEMS: ClusterVersion = ClusterVersion(3);
    /// From it on partitions divide.
    pub const SPLITS: ClusterVersion = ClusterVersion(5);
    /// From it on members move that live, groups may have learners, pages files holes, and snapshots origins.
    pub const MOVES: ClusterVersion = ClusterVersion(6);
    /// From it on a replica is rebuilt range by range while it follows the log.
    pub const REBUILDS: ClusterVersion = ClusterVersion(7);
    /// From it on operators can announce maintenance, and members are demoted to learners.
    pub const MAINTENANCE: ClusterVersion = ClusterVersion(7);
    /// From it on a table's item may hold [settings](crate::table::TableSettings), and MemDS finds tables by name.
    pub const TABLE_SETTINGS: ClusterVersion = ClusterVersion(7);
    /// From it on the system group may hold the access keys of the DynamoDB API.
    pub const ACCESS_KEYS: ClusterVersion = ClusterVersion(8);
    /// From it on partitions may have [change feeds](crate::changes::feed).
    pub const FEEDS: ClusterVersion = ClusterVersion(9);
    /// From it on tables may have [features](crate::table::Features), and partitions [change queues](crate::changes).
    pub const INDEXES: ClusterVersion = ClusterVersion(10);
    /// From it on partitions may have rows of [transactions](crate::transaction).
    pub const TRANSACTIONS: ClusterVersion = ClusterVersion(11);
    /// From it on tables may be [global](crate::global).
    pub const GLOBAL_TABLES: ClusterVersion = ClusterVersion(12);
    /// From it on index keys may have several attributes, and tables [extended settings](crate::table::ExtendedSettings).
    pub const EXTENDED_SETTINGS: ClusterVersion = ClusterVersion(13);
    /// From it on logs prove that backups and regions are complete, and a fork of history starts a new incarnation.
    pub const COMPLETENESS: ClusterVersion = ClusterVersion(13);
    /// From it on the nodes run exports and imports, and the archive has their records.
    pub const TRANSFERS: ClusterVersion = ClusterVersion(13);
    /// From it on shards link only to those that share a group, and shard 0 relays for its node.
    pub const SPARSE_LINKS: ClusterVersion = ClusterVersion(13);
    /// From it on a [cluster key](crate::keyring) may encrypt the archive and the stored secrets.
    pub const ENCRYPTION: ClusterVersion = ClusterVersion(13);
    /// From it on the system group holds the audit log, and the rights of certificates.
    pub const AUDIT: ClusterVersion = ClusterVersion(13);
    /// From it on a shard [reports](crate::message::peer::MemberStep::NoDrive) that its drive has failed.
    pub const DRIVES: ClusterVersion = ClusterVersion(13);
    /// From it on groups move between shard numbers, and nodes change their shard counts.
    pub const SHARD_MOVES: ClusterVersion = ClusterVersion(13);
    /// From it on a partition has one change log, with a cursor for each consumer.
    pub const CHANGE_LOG: ClusterVersion = ClusterVersion(14);
    /// From it on trees have pages of version 2.
    pub const PAGES_V2: ClusterVersion = ClusterVersion(14);
    /// From it on the table of transactions' homes can be drained and replaced.
    pub const HOME_DRAINS: ClusterVersion = ClusterVersion(14);
    /// From it on every server identifies its cluster, and nodes have host names and announce their addresses.
    pub const IDENTITY: ClusterVersion = ClusterVersion(15);
    /// From it on shards pass on routers' reports of unreachable shards, and canaries have a second internal table.
    pub const REACHABILITY: ClusterVersion = ClusterVersion(15);
    /// The newest that this program knows.
    pub const NEWEST: ClusterVersion = ClusterVersion::IDENTITY;

    /// The number by which greetings name it.
    #[must_use]
    pub const fn protocol(self) -> u16 {
        self.0 as u16
    }

    /// Whether nothing is in force that the first programs do not know.
    #[must_use]
    pub fn is_released(&self) -> bool {
        *self == ClusterVersion::RELEASED
    }
}

impl Default for ClusterVersion {
    fn default() -> ClusterVersion {
        ClusterVersion::RELEASED
    }
}

impl std::fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.0)
    }
}
