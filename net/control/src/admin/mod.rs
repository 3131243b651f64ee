//! The admin protocol: operators' commands to a cluster node, and the responses.
//!
//! Commands and responses travel as JSON in frames of the native protocol ([`Kind::Admin`]), between binaries of any
//! version. Unknown fields are ignored, and unknown commands are rejected. [`AdminCommand::operation`] is the table of
//! all operations. A new operation needs a row in that table, a handler in `shard/control`, and a command in `forebay
//! admin`.
//!
//! [`Kind::Admin`]: forebay_core::message::Kind::Admin

mod keys;
mod moves;
mod operations;
mod replica_status;
mod work;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use forebay_core::admission::Capacity;
use forebay_core::identity::{ClusterId, ClusterIdentity};
use forebay_core::keyring::KeyId;
use forebay_core::message::AdminRequest;
use forebay_core::routing::{PartitionRecord, Separator};
use forebay_core::version::ClusterVersion;
use forebay_dynamodb::auth::{AccessAnswer, AccessCommand, KeyInfo};
use forebay_dynamodb::backup::{BackupCall, BackupResult};
use serde::{Deserialize, Serialize};

use crate::audit::{AuditCommand, Record};
use crate::cluster::{FileSettings, LeadershipChange, SettingsChange, Topology, TopologyNode};
use crate::frame::{self, SendBuf};
use crate::quotas::{QuotaCommand, QuotaUsage};
use crate::recover::{RecoverAnswer, RecoverCommand};
use crate::rights::{Enforcement, Policy, RightsCommand};

pub use crate::cluster::Rejected;
pub use crate::cluster::archive::protocol::*;
pub use crate::cluster::regions::pairings::*;
pub use keys::{KeyCommand, KeyList, SECRETS_DENIED};
pub use moves::{DrainStatus, MOVES_MAX, MaintenanceStatus, MoveStatus, MovesStatus};
pub use operations::Operation;
pub use operations::{Recorded, Right};
pub use replica_status::{ComparisonStatus, CopyStatus};

/// The maximum size of a command. A recovery command can hold the largest item, in Base64.
pub const ADMIN_BYTES_MAX: usize = 6 << 20;

/// A request of the admin protocol, which operators' commands send to a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AdminCommand {
    /// Describes the node.
    Describe,
    /// Makes the receiving node one of the initial nodes of a new cluster, which has the given node list. The node must
    /// not belong to a cluster yet.
    Init(Topology),
    /// Adds a node to the cluster. The command must be sent to the system group's leader. The join is complete when a
    /// [`NodeDescription`] lists the node.
    Join {
        /// The new node, which belongs to no cluster yet.
        node: TopologyNode,
        /// The id under which the node belonged to the cluster before it lost its data. None for a node that replaces
        /// no earlier one.
        replaces: Option<[u8; 16]>,
    },
    /// Notifies a node that the cluster with this node list has added it. The node must be in the list, and in no other
    /// cluster.
    Joined(Topology),
    /// Notifies a node that a recovery has created a new cluster in place of the node's own, so the node must stop. The
    /// field identifies the new cluster. Only nodes may send this command.
    Supersede(ClusterIdentity),
    /// Lists the groups that have a member on the receiving shard. The command fails if the list does not fit in one
    /// frame.
    Groups,
    /// Lists one page of the shard's groups, starting at this position. The first page is at 0.
    GroupsFrom(u32),
    /// Lists the partitions that the shard leads. A MemDS server lists all partitions.
    Routes {
        /// Restricts the list to this table.
        table: Option<String>,
        /// The cursor from the previous page, after which this page starts. None for the first page.
        behind: Option<String>,
    },
    /// Activates the newest cluster version. Only for the shard that leads the system group.
    FinishUpgrade,
    /// Permanently ends unencrypted connections in the cluster. Only for the shard that leads the system group.
    EndPlainText,
    /// Removes a node that is permanently lost. Only for the shard that leads the system group.
    Forget {
        /// The id of the lost node.
        node_id: [u8; 16],
    },
    /// Drains a node, which moves all of its replicas to other nodes. Only for the shard that leads the system group.
    Drain {
        /// The id of the node to drain.
        node_id: [u8; 16],
        /// If true, the command cancels the node's drain instead of starting one.
        cancel: bool,
    },
    /// Drains some of a node's shards, which moves their replicas to other shards. Only for the system group's leader.
    /// The sender knows that the request is durably stored once a [`NodeDescription`] shows the drain.
    DrainShards {
        /// The id of the node whose shards are drained.
        node_id: [u8; 16],
        /// The number of shards that the node keeps. The shards with this index or a higher one are drained. None
        /// cancels the drain.
        keeps: Option<u16>,
    },
    /// Announces that a node may be down for maintenance. Only for the shard that leads the system group.
    Maintenance {
        /// The id of the node in maintenance.
        node_id: [u8; 16],
        /// The duration of the maintenance, from now. 0 ends it.
        seconds: u32,
    },
    /// Lists the replicas that are moving. Only for the shard that leads the system group.
    Moves,
    /// Tells a shard which other shards have lost their data. A node sends this command to its own shards while the
    /// system group has no leader to detect the loss. A shard counts as having lost its data if a node with another
    /// identity responds at its address. The field holds the ids of the lost shards, and replaces the list of the
    /// previous command.
    Gone(Vec<u32>),
    /// A router's report of the shards that the router cannot connect to. The report may be sent to any shard.
    Unreachable {
        /// The router's random id.
        router: u64,
        /// The client addresses of the unreachable shards.
        shards: Vec<SocketAddr>,
    },
    /// Replaces the hidden table that stores the commit decisions of transactions over several tables, even if that
    /// table looks healthy. Only for the shard that leads the system group.
    ReplaceTransactions,
    /// Reads or sets a table's capacity. Only for the shard that leads the system group.
    Table {
        /// The table's name.
        name: String,
        /// The new capacity. With None, the command only reads the capacity.
        capacity: Option<Capacity>,
    },
    /// Lists or changes the quotas. Only for the shard that leads the system group.
    Quotas(QuotaCommand),
    /// Reports the shard's load.
    Load,
    /// Lists the node's background jobs. Only for shard 0.
    Jobs,
    /// Reports the traffic of each of a table's partitions on the shard.
    Heat {
        /// The table's name.
        table: String,
    },
    /// Transfers a group's leadership to another shard.
    MoveLeader {
        /// The group's id.
        group: u64,
        /// The shard that should become the group's leader.
        to: u32,
    },
    /// Splits a partition. Only for the shard that leads its group.
    Split {
        /// The id of the partition's group.
        group: u64,
        /// The partition's epoch as the sender knows it. The epoch is a counter that rises with every split. A repeated
        /// command therefore has an outdated epoch, and does not split the partition again.
        epoch: u64,
        /// The split point, which is the first key of the upper half, in hexadecimal digits. With None, the partition
        /// is split in the middle.
        cut: Option<String>,
    },
    /// Creates, reads or updates the job of a table that is being restored.
    Restore(Box<RestoreCommand>),
    /// A backup operation of the DynamoDB API, from a router. Only for the shard that leads the system group.
    Backup(Box<BackupCall>),
    /// Manages access keys. Only for the shard that leads the system group.
    Keys(KeyCommand),
    /// Reads or changes access policies, roles and token issuers. Only for the shard that leads the system group.
    Access(Box<AccessCommand>),
    /// Manages the cluster's archive. Only for the shard that leads the system group.
    Archive(Box<ArchiveCommand>),
    /// Manages the cluster's region name and its pairings with other regions. Only for the system group's leader.
    Regions(Box<RegionCommand>),
    /// Lists or changes the access rights that are granted to the holders of TLS certificates.
    Rights(RightsCommand),
    /// Reads the audit log, or adds the requests that a router has denied to that log.
    Audit(AuditCommand),
    /// One step of a forced recovery, which `forebay admin recover` runs for groups that have lost their quorum.
    Recover(Box<RecoverCommand>),
    /// Changes the leaders' lease duration, or the zones preferred for leaders.
    Leadership(LeadershipChange),
    /// Changes the cluster settings. Only for the shard that leads the system group.
    Settings(SettingsChange),
    /// Reports the node's time of day.
    Time {
        /// Also lets data expire by that time, although the clocks have jumped to it.
        accept: bool,
    },
}

impl AdminCommand {
    /// Appends this command to `out` as a frame.
    pub fn append_to(&self, out: &mut SendBuf, correlation: u64) {
        frame::append(out, correlation, &AdminRequest { command: &self.to_json() });
    }

    /// Encodes the command as the payload of a request.
    #[must_use]
    pub fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("plain data serializes")
    }

    /// Parses the payload of a request.
    ///
    /// # Errors
    /// The payload is malformed, or from a newer version.
    pub fn from_json(json: &[u8]) -> serde_json::Result<AdminCommand> {
        serde_json::from_slice(json)
    }
}

impl AdminAnswer {
    /// Encodes the response as the payload of a frame.
    #[must_use]
    pub fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("plain data serializes")
    }

    /// Parses the payload of a response.
    ///
    /// # Errors
    /// The payload is malformed, or from a newer version.
    pub fn from_json(json: &[u8]) -> serde_json::Result<AdminAnswer> {
        serde_json::from_slice(json)
    }
}

/// A node's description of itself: the response to [`AdminCommand::Describe`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeDescription {
    /// The node's random id, which is stored with its data.
    pub node_id: [u8; 16],
    /// Whether the node is configured as a cluster node, not as a standalone one.
    pub clustered: bool,
    /// The node's availability zone.
    pub az: u16,
    /// The name in the node's certificate, without the prefix `node.`. None if certificates are not in use.
    #[serde(default)]
    pub certified: Option<String>,
    /// The client port of each shard.
    pub native_ports: Vec<u16>,
    /// The address at which each shard accepts connections from other nodes. An unspecified IP address, such as
    /// 0.0.0.0, stands for the IP address at which the caller has reached the node.
    pub peer: Vec<SocketAddr>,
    /// The node list of the node's cluster, if it has joined one.
    pub topology: Option<Topology>,
    /// The shard that leads the system group, as far as this node knows.
    pub system_leader: Option<u32>,
    /// The shards whose heartbeats are overdue at this node.
    #[serde(default)]
    pub missed: Vec<u32>,
    /// The newest cluster version that the node's binary supports.
    #[serde(default)]
    pub knows: ClusterVersion,
    /// This node's view of each node, in the order of the node list.
    #[serde(default)]
    pub seen: Vec<NodeSeen>,
    /// The facts that distinguish this process from another one with the same node id or address.
    #[serde(default)]
    pub instance: Instance,
    /// Whether the node holds data from its time as a standalone node. At most one of a new cluster's initial nodes may
    /// hold such data.
    #[serde(default)]
    pub began_alone: bool,
    /// The cluster id that the node's configuration specifies. None if the configuration specifies no id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expects: Option<ClusterId>,
    /// The ids of the cluster encryption keys in the node's key file.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cluster_keys: Vec<KeyId>,
}

impl NodeDescription {
    /// The client address of the system group's leader, if this node receives its heartbeats.
    #[must_use]
    pub fn reached_leader(&self) -> Option<SocketAddr> {
        let leader = self.system_leader.filter(|leader| !self.missed.contains(leader))?;
        self.topology.as_ref()?.native(forebay_core::liveness::Peer(leader))
    }
}

/// Facts about a node's running process and its data directory. They distinguish the process from another one with the
/// same node id or address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Instance {
    /// A random id, drawn when the process started.
    pub process: u64,
    /// The version and commit of the node's binary. Release 0.5.0 leaves it empty.
    pub release: String,
    /// The host names and IP addresses in the node's certificate.
    pub hosts: Vec<String>,
    /// Whether the responding shard has detected that its data directory is a file-level copy of another directory, and
    /// has not served from that copy yet. The data of such a copy may be stale.
    pub is_copy: bool,
    /// Whether the data directory belonged to a cluster when the process started. True even if the directory has lost
    /// its list of the cluster's nodes.
    pub has_joined: bool,
    /// Whether the node has begun a graceful shutdown.
    pub is_stopping: bool,
    /// The address of the node's HTTP port, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http: Option<SocketAddr>,
    /// The cluster settings in the node's file, as of its start or its last SIGHUP.
    pub file: FileSettings,
    /// Whether the node has been unable to store the node list that it reports, as when its disk hangs. It does not act
    /// on that list yet.
    pub is_list_unstored: bool,
}

/// One node's view of another node, or of itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSeen {
    /// The newest cluster version that the observed node supported at its last handshake with the reporting node. None
    /// if the two have had no handshake since the reporting node started.
    #[serde(default)]
    pub shown: Option<ClusterVersion>,
    /// The longest time for which any shard of the observed node has been silent. 0 while all of its shards send
    /// heartbeats.
    #[serde(default)]
    pub missed_millis: u64,
    /// Why one of the observed node's shards is stalled, as the [number](crate::condition::Cause::number) of the cause.
    /// None if no shard of that node is stalled. A stalled shard runs, but cannot keep up with the leaders of its
    /// groups, for example because its disk is full.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stall: Option<u8>,
}

/// The state of one member of a replication group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupDescription {
    /// The group's id; 0 is the system group.
    pub group: u64,
    /// The name of the table that the group's partition belongs to.
    pub table: Option<String>,
    /// The member's id.
    pub member: u64,
    /// What the member stores: `storage` for the group's log and its data, or `log` for only the recent log.
    pub keeps: String,
    /// The member's role: `leading`, `following`, and so on. The special roles are:
    ///
    /// - `joining`: the group has not added the member yet.
    ///
    /// - `filling`: the member has the group's log, and is still receiving a snapshot of the group's data.
    ///
    /// - `removed`: the group has removed the member. The shard keeps the member's data until the group is fully
    ///   replicated again.
    ///
    /// - `stopped`: the member no longer takes part in the group, because its log contradicts its leader's log.
    pub role: String,
    /// Whether a membership change is in progress.
    #[serde(default)]
    pub changing: bool,
    /// The shard on which a new member of this group is being created, if there is one. Only the shard that leads the
    /// system group fills in this field.
    #[serde(default)]
    pub spare: Option<u32>,
    /// Whether the member is the serving leader, and holds the lease at this moment.
    pub lease: bool,
    /// The shard that leads the group, as far as this member knows.
    pub leader: Option<u32>,
    /// The group's members, as of the newest chosen membership change. Each tuple is a member's shard, its availability
    /// zone, and what it stores (`storage` or `log`).
    pub members: Vec<(u32, u16, String)>,
    /// The shards of the non-voting members. Only the group's leader reports them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub learners: Option<Vec<u32>>,
    /// The shards of the members that are unreachable, or whose WAL accepts no writes. Only the group's leader reports
    /// this list.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreached: Vec<u32>,
    /// The bytes of the member's items, as of its last checkpoint. None from release 0.5.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// The highest ballot that the member has promised.
    pub ballot: u64,
    /// The last slot in the member's log.
    pub last_slot: u64,
    /// The last slot that the member knows to be chosen.
    pub chosen_slot: u64,
    /// The last slot that the member has applied to its state.
    pub applied_slot: u64,
    /// The last slot that the member has trimmed from its log.
    pub trimmed_slot: u64,
    /// Whether this member needs a snapshot, because the other members have already trimmed the log entries that it
    /// needs next.
    pub needs_snapshot: bool,
    /// Whether the member's data is corrupt, so that the member waits for a snapshot from another member.
    #[serde(default)]
    pub damaged: bool,
    /// Whether the group has permanently lost its quorum, because too many members have lost their data.
    #[serde(default)]
    pub forsaken: bool,
    /// The received bytes and the total bytes of an incoming snapshot.
    #[serde(default)]
    pub snapshot_bytes: Option<(u64, u64)>,
    /// The snapshot transfer that the member is receiving, or waiting for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<CopyStatus>,
    /// The time and result of the last check that the group's replicas hold the same data. Only the group's leader
    /// reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compared: Option<ComparisonStatus>,
}

/// The most partitions in one [`RoutesPage`].
pub const ROUTES_PAGE: usize = 256;

/// One page of the response to [`AdminCommand::Routes`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutesPage {
    /// Whether the responding server of the metadata service (MemDS) knows all routes. None if the response comes from
    /// a shard instead of a MemDS server.
    #[serde(default)]
    pub complete: Option<bool>,
    /// The partitions of this page, in any order.
    pub routes: Vec<RouteDescription>,
    /// The cursor of the next page, if there is one.
    #[serde(default)]
    pub next: Option<String>,
}

/// A partition's key range and its leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteDescription {
    /// The table's name; None for the system group.
    pub table: Option<String>,
    /// The id of the partition's group.
    pub group: u64,
    /// The start of the key range, in hexadecimal digits. Empty for the table's first partition.
    pub first: String,
    /// The exclusive end of the key range. None for the table's last partition.
    pub end: Option<String>,
    /// A counter that rises whenever the key range changes.
    pub epoch: u64,
    /// The leader's ballot.
    pub ballot: u64,
    /// The client address of the leader's shard.
    pub leader: Option<SocketAddr>,
    /// The number of items in the B-tree of the partition's leader. None unless the response comes from that leader.
    #[serde(default)]
    pub items: Option<u64>,
    /// The total size of the items in the B-tree of the partition's leader, in bytes. None unless the response comes
    /// from that leader.
    #[serde(default)]
    pub bytes: Option<u64>,
    /// The stage of an unfinished split, or None if no split is in progress. `proposed` means that the leader has
    /// proposed the split. `cutting` lasts until each half has a B-tree of its own. `recording` lasts until the system
    /// group has stored both halves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub split: Option<String>,
}

impl RouteDescription {
    /// Describes a partition from its routing metadata (`record`), which has its key range, members and leader.
    #[must_use]
    pub fn of(
        record: &PartitionRecord,
        table: Option<String>,
        leader: Option<SocketAddr>,
    ) -> RouteDescription {
        let digits = |border: &Separator| format!("{border:?}");
        RouteDescription {
            table,
            group: record.group.0,
            first: digits(record.range.first()),
            end: record.range.end().map(digits),
            epoch: record.epoch,
            ballot: record.ballot.0,
            leader,
            items: None,
            bytes: None,
            split: None,
        }
    }
}

/// A table's capacity: the response to [`AdminCommand::Table`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableCapacity {
    /// The table's capacity mode and limits.
    pub capacity: Capacity,
    /// The number of partitions. Each has a throughput limit of its own.
    pub partitions: usize,
    /// The number of partitions that the requested capacity needs, if the table has fewer than that. In that case the
    /// command has not changed the capacity. Otherwise None.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub needed: Option<u64>,
}

/// The decision whether to split a partition that exceeded its share of the throughput.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SplitNote {
    /// How long ago the decision was made.
    pub seconds_ago: u64,
    /// The name of the partition's table.
    pub table: String,
    /// The id of the partition's group.
    pub group: u64,
    /// Whether the partition was split.
    pub divided: bool,
    /// A text for operators that says where the partition was split, or why it was not split.
    pub words: String,
}

/// The most partitions in a [`TableHeat`]. If the shard has more, only the busiest ones are listed.
pub const HEAT_MAX: usize = 256;

/// A table's traffic at one shard, by partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableHeat {
    /// The table's name.
    #[serde(default)]
    pub table: String,
    /// The table's capacity, as far as the shard knows it.
    pub capacity: Capacity,
    /// The table's busiest partitions on this shard.
    pub partitions: Vec<PartitionHeat>,
    /// The traffic of each of the table's indexes. In these entries, `table` holds the index's name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub indexes: Vec<TableHeat>,
    /// Recent decisions about splitting busy partitions, newest first.
    #[serde(default)]
    pub splits: Vec<SplitNote>,
}

/// A partition's traffic during the last full second.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionHeat {
    /// The id of the partition's group.
    pub group: u64,
    /// The start of the key range, in hexadecimal digits. Empty for the table's first partition.
    pub first: String,
    /// The exclusive end of the key range. None for the table's last partition.
    pub end: Option<String>,
    /// Whether the shard leads the partition. Followers serve only eventually consistent reads.
    pub leads: bool,
    /// The consumed read capacity, in halves of a read capacity unit. An eventually consistent read can cost half a
    /// unit.
    pub read_half_units: u64,
    /// Consumed write capacity, in units.
    pub write_units: u64,
    /// Bytes that vector searches have read.
    #[serde(default)]
    pub search_bytes: u64,
    /// The number of requests that had to wait for capacity.
    #[serde(default)]
    pub waited: u64,
    /// Reads that were throttled because of the table's capacity.
    pub reads_throttled: u64,
    /// Writes that were throttled because of the table's capacity.
    pub writes_throttled: u64,
    /// The number of throttled reads and writes for each cause. The keys are the names that DynamoDB uses in
    /// `ThrottlingReasons`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub causes: BTreeMap<String, u64>,
    /// The most requested partition keys, each with its percentage of the requests. Keys are tracked only for tables
    /// with a capacity limit.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub top_keys: Vec<(String, u8)>,
    /// How often a request found its key locked by a transaction. A request that waits for a lock is counted again each
    /// time that it is retried.
    #[serde(default)]
    pub lock_conflicts: u64,
    /// The key with the most lock conflicts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contended_key: Option<String>,
}

/// A shard's current load: the response to [`AdminCommand::Load`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardLoad {
    /// How far the replication of global tables to other regions lags behind. Each entry is for one table and one
    /// region, and has the longest lag among the partitions that the shard leads.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<PeerLoad>,
    /// The name of the shard's current `ShardPhase`, which says whether the shard is starting, recovering, serving,
    /// stopping or has failed. It is `disk hangs` while a disk operation does not complete.
    pub phase: String,
    /// The number of groups that the shard leads.
    pub leads: u64,
    /// The number of client connections.
    pub connections: u64,
    /// The number of requests that are in progress at the shard: the sum of its waiting reads, waiting writes and
    /// pending replies.
    pub waiting: u64,
    /// A latency histogram of the item requests since the shard started, as a count for each bucket. The first bucket
    /// ends at 1.024 µs, and each further bucket at twice the previous bound.
    pub answered: Vec<u64>,
    /// A latency histogram for each [stage](crate::metrics::Timings::labelled) of request processing, with the same
    /// buckets as `answered`.
    #[serde(default)]
    pub stages: std::collections::BTreeMap<String, Vec<u64>>,
    /// A latency histogram for each DynamoDB operation at the node's router, with the same buckets as `answered`. Only
    /// shard 0 reports these histograms.
    #[serde(default)]
    pub api: std::collections::BTreeMap<String, Vec<u64>>,
    /// The total number of writes that the shard has refused under overload, for each kind of
    /// [bottleneck](forebay_core::overload::Bottleneck), in the order of `Bottleneck::ALL`.
    #[serde(default)]
    pub bottlenecks: Vec<u64>,
    /// The tables that had traffic at this shard during the last second, and the tables with a capacity limit. The
    /// busiest table comes first, and at most `HEAT_MAX` tables are listed.
    pub tables: Vec<TableLoad>,
    /// Recent decisions about splitting busy partitions, newest first.
    #[serde(default)]
    pub splits: Vec<SplitNote>,
}

/// A table's traffic at one shard during the last full second.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableLoad {
    /// The table's name.
    pub name: String,
    /// The table's capacity mode and limits.
    pub capacity: Capacity,
    /// The consumed read capacity, in halves of a read capacity unit. An eventually consistent read can cost half a
    /// unit.
    pub read_half_units: u64,
    /// Consumed write capacity, in units.
    pub write_units: u64,
    /// Bytes that vector searches have read.
    #[serde(default)]
    pub search_bytes: u64,
    /// The number of requests that had to wait for capacity.
    #[serde(default)]
    pub waited: u64,
    /// The numbers of throttled requests, as (throttled by the table's limit, throttled by a partition's limit).
    pub throttled: (u64, u64),
    /// The hottest partition key, if one stands out, and its percentage of its partition's requests.
    pub hottest: Option<(String, u8)>,
}

/// The response to an [`AdminCommand`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AdminAnswer {
    /// The response to [`AdminCommand::Describe`].
    Node(Box<NodeDescription>),
    /// The response to [`AdminCommand::Groups`].
    Groups(Vec<GroupDescription>),
    /// The response to [`AdminCommand::GroupsFrom`]: one page of groups, and the position of the next page. The
    /// position is None after the last page.
    GroupsPage(Vec<GroupDescription>, Option<u32>),
    /// The response to [`AdminCommand::Routes`].
    Routes(RoutesPage),
    /// The response to [`AdminCommand::Table`].
    Table(TableCapacity),
    /// The response to [`QuotaCommand::List`].
    Quotas(Vec<QuotaUsage>),
    /// The response to [`KeyCommand::LastUses`]: times in Unix seconds, by the keys' ids.
    LastUses(BTreeMap<String, u64>),
    /// The response to [`AdminCommand::Heat`].
    Heat(TableHeat),
    /// The response to [`AdminCommand::Load`].
    Load(ShardLoad),
    /// The response to [`AdminCommand::Jobs`]: the list of jobs that the node's background services have last
    /// published, as JSON text.
    Jobs(String),
    /// The response to [`AdminCommand::Moves`].
    Moves(MovesStatus),
    /// The response to [`AdminCommand::Unreachable`]: the addresses of those reported shards that the responding shard
    /// knows to be running, although the router cannot reach them.
    Running(BTreeSet<SocketAddr>),
    /// The response to [`KeyCommand::List`].
    KeyInfos(Vec<KeyInfo>),
    /// The response to [`KeyCommand::Fetch`].
    Keys(KeyList),
    /// The response to [`AdminCommand::Access`], and to [`KeyCommand::Fetch`] with `after`.
    Access(AccessAnswer),
    /// The response to [`AdminCommand::Archive`].
    Archive(Box<ArchiveState>),
    /// The response to [`AdminCommand::Regions`].
    Regions(Box<Pairings>),
    /// The rights of certificates. This is the response to `RightsCommand::List`. It is also the response to
    /// `RightsCommand::Poll`, if the shard has a newer version of those rights than the sender.
    Rights(Policy),
    /// The response to [`RightsCommand::Report`].
    Enforcement(Enforcement),
    /// The response to [`AuditCommand::Read`].
    Audit(Vec<Record>),
    /// The node has accepted the command, which may not have taken effect yet. The sender repeats its request to learn
    /// when the command has taken effect.
    Accepted,
    /// The response to [`AdminCommand::Restore`].
    Restore(Box<RestoreState>),
    /// The response to [`AdminCommand::Backup`].
    Backup(BackupResult),
    /// The response to [`AdminCommand::Recover`].
    Recover(Box<RecoverAnswer>),
    /// The command was [`Rejected`], with this message.
    Refused(String),
    /// The response to [`AdminCommand::Time`].
    Time {
        /// The time for timestamps, in milliseconds since 1970.
        unix_millis: u64,
        /// How far the clocks have jumped without being accepted.
        jump_millis: i64,
    },
}
