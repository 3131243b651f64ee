//! The admin protocol: operators' commands to a cluster node, and the responses.
//!
//! They travel as JSON in frames of the native protocol ([`Kind::Admin`]), between binaries of any version.
//! Unknown fields are ignored, and unknown commands are rejected. [`AdminCommand::operation`] is the table of all
//! operations. A new one needs a row there, a handler in `shard/control`, and a command in `forebay admin`.
//!
//! [`Kind::Admin`]: forebay_core::message::Kind::Admin

mod operations;
mod replica_status;
mod work;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use forebay_core::admission::Capacity;
use forebay_core::identity::{ClusterId, ClusterIdentity};
use forebay_core::keyring::KeyId;
use forebay_core::message::{AdminRequest, ArchivedAdminReply, Kind};
use forebay_core::routing::{PartitionRecord, Separator};
use forebay_core::version::ClusterVersion;
use forebay_dynamodb::auth::{AccessKey, KeyInfo};
use forebay_dynamodb::backup::{BackupCall, BackupResult};
use serde::{Deserialize, Serialize};

use crate::audit::{AuditCommand, Record};
use crate::cluster::{Topology, TopologyNode};
use crate::frame::{self, Frame, SendBuf};
use crate::recover::{RecoverAnswer, RecoverCommand};
use crate::rights::{Policy, RightsCommand};

pub use crate::cluster::Rejected;
pub use crate::cluster::archive::protocol::*;
pub use crate::cluster::regions::pairings::*;
pub use operations::Operation;
pub use operations::{Recorded, Right};
pub use replica_status::{ComparisonStatus, CopyStatus};

/// Bytes of a command, at most. A recovery's can have the largest item, in Base64.
pub const ADMIN_BYTES_MAX: usize = 6 << 20;

/// A request of the admin protocol, which operators' commands send to a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AdminCommand {
    /// Describes the node.
    Describe,
    /// Makes the node a founder of this new cluster. Only for a node that is in none.
    Init(Topology),
    /// Adds a node to the cluster. Only for the shard that leads its system group; it is in the
    /// cluster when a description says so.
    Join {
        /// The node, in no cluster yet.
        node: TopologyNode,
        /// The node that it was before it lost its data.
        replaces: Option<[u8; 16]>,
    },
    /// Notifies the node that this cluster has added it. Only for a node that is in none, and that this list names.
    Joined(Topology),
    /// This cluster has replaced the node's own, so the node must stop. Only from a node.
    Supersede(ClusterIdentity),
    /// Lists the groups that have a member on the shard. It fails if they do not fit in a frame.
    Groups,
    /// One page of them, from this position on. The first page is at 0.
    GroupsFrom(u32),
    /// Lists the partitions that the shard leads, or, from a MemDS server, all of them.
    Routes {
        /// Only this table's.
        table: Option<String>,
        /// Where the previous page ended.
        behind: Option<String>,
    },
    /// Activates the newest cluster version. Only for the shard that leads the system group.
    FinishUpgrade,
    /// Permanently ends plain text in the cluster. Only for the shard that leads the system group.
    EndPlainText,
    /// Removes a node that is permanently lost. Only for the shard that leads the system group.
    Forget {
        /// The node.
        node_id: [u8; 16],
    },
    /// Drains a node. Only for the shard that leads the system group.
    Drain {
        /// The node.
        node_id: [u8; 16],
        /// Cancels the drain instead.
        cancel: bool,
    },
    /// Drain some of a node's shards. Only for the shard that leads the system group; it is recorded when a
    /// description says so.
    DrainShards {
        /// Which node.
        node_id: [u8; 16],
        /// How many shards stay. None cancels the drain.
        keeps: Option<u16>,
    },
    /// This node may be absent for maintenance. Only for the shard that leads the system group.
    Maintenance {
        /// The node.
        node_id: [u8; 16],
        /// For how long from now; 0 ends the maintenance.
        seconds: u32,
    },
    /// Lists the replicas that are moving. Only for the shard that leads the system group.
    Moves,
    /// These shards' data are gone: another node answers at their addresses. Replaces what was said before.
    Gone(Vec<u32>),
    /// From a router, to any shard: it cannot connect to these shards.
    Unreachable {
        /// Its random id.
        router: u64,
        /// Their client addresses.
        shards: Vec<SocketAddr>,
    },
    /// Replace the table of transactions, even if it looks healthy. Only for the shard that leads the system group.
    ReplaceTransactions,
    /// Reads or sets a table's capacity. Only for the shard that leads the system group.
    Table {
        /// Its name.
        name: String,
        /// The new capacity. None only reads it.
        capacity: Option<Capacity>,
    },
    /// Reports the shard's load.
    Load,
    /// To shard 0: lists the node's background jobs.
    Jobs,
    /// Reports the use of a table's partitions on the shard.
    Heat {
        /// Its name.
        table: String,
    },
    /// Let another shard lead this group.
    MoveLeader {
        /// The group.
        group: u64,
        /// The shard that is to lead.
        to: u32,
    },
    /// Splits a partition. Only for the shard that leads its group.
    Split {
        /// Its group.
        group: u64,
        /// The partition's epoch as the sender knows it. A partition that has split since is not split again.
        epoch: u64,
        /// Where the upper half begins, in hexadecimal digits; None: in the middle.
        cut: Option<String>,
    },
    /// About a table that is being restored.
    Restore(Box<RestoreCommand>),
    /// A backup operation of the DynamoDB API, from a router. Only for the shard that leads the system group.
    Backup(Box<BackupCall>),
    /// About access keys. Only for the shard that leads the system group.
    Keys(KeyCommand),
    /// About the cluster's archive. Only for the shard that leads the system group.
    Archive(Box<ArchiveCommand>),
    /// About the cluster's name and the regions that it is paired with. Only for the shard that leads the system group.
    Regions(Box<RegionCommand>),
    /// About the rights of certificates.
    Rights(RightsCommand),
    /// About the audit log.
    Audit(AuditCommand),
    /// A part of `forebay admin recover`.
    Recover(Box<RecoverCommand>),
}

impl AdminCommand {
    /// Appends the frame of this command.
    pub fn append_to(&self, out: &mut SendBuf, correlation: u64) {
        frame::append(out, correlation, &AdminRequest { command: &self.to_json() });
    }

    /// The payload of a request.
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
    /// The payload of a response.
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

/// A command about the access keys of the DynamoDB API. Each can be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyCommand {
    /// Store this key.
    Create(Box<AccessKey>),
    /// Remove a key.
    Revoke {
        /// Its id.
        id: String,
    },
    /// Change whether a key's invocation ids are used. Since cluster version 17.
    SetRetryIds {
        /// The key's id.
        id: String,
        /// The new setting.
        retry_ids: forebay_dynamodb::auth::RetryIds,
    },
    /// List the keys without their secrets.
    List,
    /// Send the keys with their secrets. Only for a node's certificate; MemDS servers answer it too.
    Fetch {
        /// The revision that the caller has.
        revision: Option<u64>,
    },
}

/// The error of a [`KeyCommand::Fetch`] with any other certificate.
pub const SECRETS_DENIED: &str = "secret keys are sent only to a node's certificate";

/// The response to [`KeyCommand::Fetch`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyList {
    /// Identifies the list.
    pub revision: u64,
    /// How long ago the system group's leader confirmed it.
    pub age_millis: u64,
    /// None if the caller has this revision, or the leader cannot unwrap the secrets.
    pub keys: Option<Vec<AccessKey>>,
    /// What such a leader can still tell: a revision, and the ids of its keys. The keys of earlier revisions that are
    /// not among them were revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remaining: Option<(u64, BTreeSet<String>)>,
    /// All nodes' drives are encrypted. It changes only with the revision.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub drives_encrypted: bool,
}

impl KeyList {
    /// The current list, for a caller that has the revision `known`.
    pub fn since(known: Option<u64>, revision: u64, keys: &[AccessKey]) -> KeyList {
        KeyList {
            revision,
            age_millis: 0,
            keys: (known != Some(revision)).then(|| keys.to_vec()),
            remaining: None,
            drives_encrypted: false,
        }
    }

    /// Like [`KeyList::since`], for keys whose secrets are wrapped.
    pub fn without_secrets(known: Option<u64>, revision: u64, keys: &[AccessKey]) -> KeyList {
        let ids = keys.iter().map(|key| key.info.id.clone());
        let remaining = (known != Some(revision)).then(|| (revision, ids.collect()));
        KeyList { remaining, ..KeyList::since(Some(revision), revision, keys) }
    }

    /// None if the frame is anything else, such as an error.
    pub fn in_frame(frame: &Frame<'_>) -> Option<KeyList> {
        let is_answer = frame.kind == Kind::AdminReply as u16;
        let reply = frame.message::<ArchivedAdminReply<'_>>().filter(|_| is_answer)?;
        match AdminAnswer::from_json(&reply.answer) {
            Ok(AdminAnswer::Keys(list)) => Some(list),
            _ => None,
        }
    }
}

/// A node as it describes itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeDescription {
    /// Random, kept with its data.
    pub node_id: [u8; 16],
    /// Whether it was configured to be one of a cluster.
    pub clustered: bool,
    /// Where it stands.
    pub az: u16,
    /// Its name in its certificate, without `node.`; none where no certificates are in use.
    #[serde(default)]
    pub certified: Option<String>,
    /// Its shards' ports for clients.
    pub native_ports: Vec<u16>,
    /// Its shards' addresses for peers; an unspecified one stands for the one at which the node was
    /// reached.
    pub peer: Vec<SocketAddr>,
    /// The cluster that it is in.
    pub topology: Option<Topology>,
    /// The shard that leads the system group, as far as it knows.
    pub system_leader: Option<u32>,
    /// Shards that it has not heard for longer than a heartbeat is good for.
    #[serde(default)]
    pub missed: Vec<u32>,
    /// The newest version that its program knows.
    #[serde(default)]
    pub knows: ClusterVersion,
    /// What it knows of the cluster's nodes, by place.
    #[serde(default)]
    pub seen: Vec<NodeSeen>,
    /// What distinguishes it from another process with the same id or address.
    #[serde(default)]
    pub instance: Instance,
    /// It holds data that it began to keep while it stood alone: a cluster may begin with them, and only with one
    /// node's.
    #[serde(default)]
    pub began_alone: bool,
    /// The cluster id in its configuration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expects: Option<ClusterId>,
    /// The ids of the keys in its key file.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cluster_keys: Vec<KeyId>,
}

/// A node's process and files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Instance {
    /// Random, drawn when the process started.
    pub process: u64,
    /// The host names and IP addresses in its certificate.
    pub hosts: Vec<String>,
    /// The responding shard has detected that its files are copies.
    pub is_copy: bool,
    /// Its directory belonged to a cluster at its start, even if it has lost the node list.
    pub has_joined: bool,
    /// It has begun a graceful shutdown.
    pub is_stopping: bool,
    /// Where its HTTP port listens, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http: Option<SocketAddr>,
}

/// What one node knows of another, or of itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSeen {
    /// The newest version that the other's program knew when it greeted last; None if it has not since this
    /// one started.
    #[serde(default)]
    pub shown: Option<ClusterVersion>,
    /// How long one of its shards has not been heard; 0 while all are.
    #[serde(default)]
    pub missed_millis: u64,
}

/// A member of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupDescription {
    /// The group; 0 is the system group.
    pub group: u64,
    /// The table that it holds a partition of.
    pub table: Option<String>,
    /// The member's own identity.
    pub member: u64,
    /// What it keeps: `storage` or `log`.
    pub keeps: String,
    /// What it does: `leading`, `following`, …; `joining` before its group has it as a member,
    /// `filling` while it gets what a storage replica needs, `removed` when it is a member no more
    /// and kept until its group is whole; `stopped` when its log contradicts its leader's.
    pub role: String,
    /// A change of the group's members is on its way.
    #[serde(default)]
    pub changing: bool,
    /// Who is to become a member next, by the leader of the system group: its shard.
    #[serde(default)]
    pub spare: Option<u32>,
    /// Whether it leads, serves, and holds the lease at this moment.
    pub lease: bool,
    /// The shard that leads, as far as it knows.
    pub leader: Option<u32>,
    /// Of its newest configuration that is chosen: shard, AZ, and what the member keeps.
    pub members: Vec<(u32, u16, String)>,
    /// By the group's leader: the shards of the members without a vote. None from releases up to 0.2.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub learners: Option<Vec<u32>>,
    /// By the group's leader: the shards of the members that it does not reach, or whose WAL accepts nothing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreached: Vec<u32>,
    /// The highest ballot promised.
    pub ballot: u64,
    /// The last slot that it holds.
    pub last_slot: u64,
    /// Known to be chosen.
    pub chosen_slot: u64,
    /// In its state.
    pub applied_slot: u64,
    /// Left its log.
    pub trimmed_slot: u64,
    /// What it needs next has left the logs of the others.
    pub needs_snapshot: bool,
    /// Its state is damaged, and waits for another member's.
    #[serde(default)]
    pub damaged: bool,
    /// Too many members are gone with their data: the group stops for good.
    #[serde(default)]
    pub forsaken: bool,
    /// How much of a snapshot has arrived: bytes, and of how many.
    #[serde(default)]
    pub snapshot_bytes: Option<(u64, u64)>,
    /// The copy that it receives, or waits for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<CopyStatus>,
    /// By the group's leader: when its replicas were compared last, and what that came to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compared: Option<ComparisonStatus>,
}

/// Moves that an answer names: the oldest ones.
pub const MOVES_MAX: usize = 32;

/// Members and leads that move, by the shard that decides it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovesStatus {
    /// Members that have moved since this shard began to lead the system group.
    pub members_moved: u64,
    /// Bytes of their states.
    pub bytes_moved: u64,
    /// Leads that have.
    pub leads_moved: u64,
    /// Members on their way.
    pub moving: u64,
    /// Some of them.
    pub moves: Vec<MoveStatus>,
    /// Nodes that are to be emptied.
    pub drains: Vec<DrainStatus>,
    /// Nodes in maintenance.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub maintenance: Vec<MaintenanceStatus>,
    /// Zones whose nodes are all draining, or have been down for the rebuild delay.
    #[serde(default)]
    pub lost_zones: Vec<u16>,
    /// Groups with two replicas in one zone, in a cluster that has had three zones.
    #[serde(default)]
    pub groups_sharing_zone: u64,
    /// How many more running nodes three replicas of each group need.
    #[serde(default)]
    pub nodes_to_add: u64,
    /// Why lost replicas are not being rebuilt, and what to do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebuilds_blocked_by: Option<String>,
}

impl MovesStatus {
    /// What reduces the cluster's redundancy, as sentences for operators.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let zones = self.lost_zones.iter().map(|zone| format!("Zone {zone} has no usable node."));
        let shared = Some(self.groups_sharing_zone).filter(|groups| *groups > 0).map(|groups| {
            let subject = if groups == 1 { "group has" } else { "groups have" };
            format!(
                "{groups} {subject} two replicas in one zone, so acknowledged writes may be in that zone only."
            )
        });
        let blocked = self
            .rebuilds_blocked_by
            .iter()
            .map(|why| format!("Lost replicas cannot be rebuilt now: {why}."));
        zones.chain(shared).chain(blocked).collect()
    }
}

/// A node whose absence is announced.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MaintenanceStatus {
    /// Its place in the list of nodes.
    pub place: usize,
    /// Where it listens.
    pub node: String,
    /// Until its replicas are rebuilt elsewhere, if it is still absent then.
    pub seconds_left: u64,
}

/// A member on its way.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveStatus {
    /// Of this group.
    pub group: u64,
    /// Of this table; None for the system group.
    pub table: Option<String>,
    /// The shard that it leaves, as far as was planned.
    pub from: Option<String>,
    /// The shard that gets a copy.
    pub to: String,
    /// Of the group's state.
    pub bytes: u64,
    /// For so long.
    pub seconds: u64,
    /// How far the copy is. The shard `to` knows that, and `forebay admin moves` asks it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<CopyStatus>,
}

/// A node that is to be emptied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainStatus {
    /// Its place in the list of nodes.
    pub place: usize,
    /// Where it listens.
    pub node: String,
    /// Only the shards from this number on are drained.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keeps_shards: Option<u16>,
    /// Members that it still has.
    pub members: u64,
    /// Bytes of their states.
    pub bytes: u64,
    /// Why some of them cannot go at the moment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<String>,
}

/// Partitions that one page of an answer has, at most.
pub const ROUTES_PAGE: usize = 256;

/// A part of what is known of partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutesPage {
    /// From a MemDS server: whether it knows everything.
    #[serde(default)]
    pub complete: Option<bool>,
    /// In any order.
    pub routes: Vec<RouteDescription>,
    /// Where to go on, if there is more.
    #[serde(default)]
    pub next: Option<String>,
}

/// A partition and who leads it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteDescription {
    /// Its table's name; None for the system group.
    pub table: Option<String>,
    /// Its group.
    pub group: u64,
    /// Where its keys begin, in hexadecimal digits; empty for the first key.
    pub first: String,
    /// Where they end, exclusive; None for the last key.
    pub end: Option<String>,
    /// Raised whenever the range changes.
    pub epoch: u64,
    /// Of the leader.
    pub ballot: u64,
    /// Where the shard that leads serves clients.
    pub leader: Option<SocketAddr>,
    /// In the leader's tree, where it was asked itself.
    #[serde(default)]
    pub items: Option<u64>,
    /// Bytes of these items.
    #[serde(default)]
    pub bytes: Option<u64>,
    /// How far a split is, where one is not at its end: `proposed`, `cutting` (until the halves have trees of
    /// their own) or `recording` (until the system group has written the halves down).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub split: Option<String>,
}

impl RouteDescription {
    /// What a partition's record says.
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

/// How much of a table may be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableCapacity {
    /// Its mode.
    pub capacity: Capacity,
    /// Its partitions, each of which gives so much at most.
    pub partitions: usize,
    /// It was to have another capacity, which needs so many partitions: nothing has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub needed: Option<u64>,
}

/// What became of a partition that used more than its part.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SplitNote {
    /// When that was decided.
    pub seconds_ago: u64,
    /// Its table's name.
    pub table: String,
    /// Its group.
    pub group: u64,
    /// Whether it was divided.
    pub divided: bool,
    /// Where, or why not.
    pub words: String,
}

/// Partitions in one answer about a table's heat: the most used ones.
pub const HEAT_MAX: usize = 256;

/// What is used of a table at one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableHeat {
    /// Its name.
    #[serde(default)]
    pub table: String,
    /// Its limit, as far as the shard was told.
    pub capacity: Capacity,
    /// Of its partitions here the most used ones.
    pub partitions: Vec<PartitionHeat>,
    /// The same for its indexes, under their own names.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub indexes: Vec<TableHeat>,
    /// What became of those that used more than their part, the newest first.
    #[serde(default)]
    pub splits: Vec<SplitNote>,
}

/// What was used of a partition during the last whole second.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionHeat {
    /// Its group.
    pub group: u64,
    /// Where its keys begin, in hexadecimal digits; empty for the first key.
    pub first: String,
    /// Where they end, exclusive; None for the last key.
    pub end: Option<String>,
    /// The shard leads it; others answer eventual reads only.
    pub leads: bool,
    /// Halves of read units.
    pub read_half_units: u64,
    /// Write units.
    pub write_units: u64,
    /// Bytes that vector searches have read.
    #[serde(default)]
    pub search_bytes: u64,
    /// Requests that had to wait for capacity.
    #[serde(default)]
    pub waited: u64,
    /// Reads that were refused because of the table's capacity.
    pub reads_throttled: u64,
    /// Writes that were.
    pub writes_throttled: u64,
    /// Both by the names of DynamoDB's `ThrottlingReasons`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub causes: BTreeMap<String, u64>,
    /// The partition keys that most requests are for, and how many of a hundred each has. Looked for where a table has
    /// a limit.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub top_keys: Vec<(String, u8)>,
    /// How often a request found its key locked by a transaction. One that waits counts each time that it looks.
    #[serde(default)]
    pub lock_conflicts: u64,
    /// The key with the most of these.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contended_key: Option<String>,
}

/// What a shard does.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardLoad {
    /// By global table and region, over the partitions that it leads: those with the longest lag.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<PeerLoad>,
    /// One word.
    pub phase: String,
    /// Groups that it leads.
    pub leads: u64,
    /// Clients' connections.
    pub connections: u64,
    /// Reads, writes and replies that wait for something.
    pub waiting: u64,
    /// Requests for items answered since its start, by their latency: the first ones took less than 1.024 µs, the next ones
    /// less than twice as long, and so on.
    pub answered: Vec<u64>,
    /// The same for each [stage](crate::metrics::Timings::labelled). Older releases send none.
    #[serde(default)]
    pub stages: std::collections::BTreeMap<String, Vec<u64>>,
    /// From shard 0: the same for each operation of the DynamoDB API at the node's router.
    #[serde(default)]
    pub api: std::collections::BTreeMap<String, Vec<u64>>,
    /// Tables that were used here during the last second, and those with a limit.
    pub tables: Vec<TableLoad>,
    /// What became of partitions that used more than their part, the newest first.
    #[serde(default)]
    pub splits: Vec<SplitNote>,
}

/// What was used of a table at one shard during the last whole second.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableLoad {
    /// Its name.
    pub name: String,
    /// Its limit.
    pub capacity: Capacity,
    /// Halves of read units.
    pub read_half_units: u64,
    /// Write units.
    pub write_units: u64,
    /// Bytes that vector searches have read.
    #[serde(default)]
    pub search_bytes: u64,
    /// Requests that had to wait for capacity.
    #[serde(default)]
    pub waited: u64,
    /// Requests that the table's limit refused, and those that a partition's did.
    pub throttled: (u64, u64),
    /// The partition key that most requests of a partition were for, if one stands out, and how many of a hundred.
    pub hottest: Option<(String, u8)>,
}

/// The response to an [`AdminCommand`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AdminAnswer {
    /// To [`AdminCommand::Describe`].
    Node(Box<NodeDescription>),
    /// To [`AdminCommand::Groups`].
    Groups(Vec<GroupDescription>),
    /// To [`AdminCommand::GroupsFrom`], with the position of the next page.
    GroupsPage(Vec<GroupDescription>, Option<u32>),
    /// To [`AdminCommand::Routes`].
    Routes(RoutesPage),
    /// To [`AdminCommand::Table`].
    Table(TableCapacity),
    /// To [`AdminCommand::Heat`].
    Heat(TableHeat),
    /// To [`AdminCommand::Load`].
    Load(ShardLoad),
    /// To [`AdminCommand::Jobs`]: JSON, as the node's services have published it.
    Jobs(String),
    /// To [`AdminCommand::Moves`].
    Moves(MovesStatus),
    /// To [`AdminCommand::Unreachable`]: those of the shards that their peers reach.
    Running(BTreeSet<SocketAddr>),
    /// To [`KeyCommand::List`].
    KeyInfos(Vec<KeyInfo>),
    /// To [`KeyCommand::Fetch`].
    Keys(KeyList),
    /// To [`AdminCommand::Archive`].
    Archive(Box<ArchiveState>),
    /// To [`AdminCommand::Regions`].
    Regions(Box<Pairings>),
    /// To [`AdminCommand::Rights`].
    Rights(Policy),
    /// To [`AuditCommand::Read`].
    Audit(Vec<Record>),
    /// It is being done; ask again to see when it has happened.
    Accepted,
    /// To [`AdminCommand::Restore`].
    Restore(Box<RestoreState>),
    /// To [`AdminCommand::Backup`].
    Backup(BackupResult),
    /// To [`AdminCommand::Recover`].
    Recover(Box<RecoverAnswer>),
    /// The command was [`Rejected`], with this message.
    Refused(String),
}
