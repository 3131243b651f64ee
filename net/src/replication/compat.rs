//! What replication must leave out while the cluster runs at an older version. No other module here compares versions.

use forebay_core::version::ClusterVersion;

/// The protocols that every node understands. At the newest version, all of them are on.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Features {
    /// Otherwise a restarted shard votes at once.
    pub(super) wal_check: bool,
    pub(super) comparisons: bool,
    /// Otherwise a node stops without asking its peers.
    pub(super) graceful_shutdown: bool,
    /// A snapshot names the ballot of its last entry.
    pub(super) snapshot_origin: bool,
    /// Otherwise every state transfer is a snapshot, and no replica is reported as incomplete.
    pub(super) rebuilds: bool,
    pub(super) full_disk_notices: bool,
    /// Otherwise all shards exchange heartbeats, because an older release counts any silent shard as dead.
    pub(super) sparse_links: bool,
    /// Shards relay that a router cannot connect.
    pub(super) router_reports: bool,
    /// Otherwise a stalled shard keeps its replicas.
    pub(super) stall_notices: bool,
}

impl Features {
    pub(super) fn of(version: ClusterVersion) -> Features {
        Features {
            wal_check: version > ClusterVersion::FIRST,
            comparisons: version > ClusterVersion::FIRST,
            graceful_shutdown: version > ClusterVersion::FIRST,
            snapshot_origin: version >= ClusterVersion::MOVES,
            rebuilds: version >= ClusterVersion::REBUILDS,
            full_disk_notices: version >= ClusterVersion::COMPLETENESS,
            sparse_links: version >= ClusterVersion::SPARSE_LINKS,
            router_reports: version >= ClusterVersion::REACHABILITY,
            stall_notices: version >= ClusterVersion::CONDITIONS,
        }
    }
}
