//! The response to `admin moves`: the moves, drains and maintenance in progress.

use serde::{Deserialize, Serialize};

use super::CopyStatus;

/// The most moves that a response lists. If more are in progress, the response lists the oldest ones.
pub const MOVES_MAX: usize = 32;

/// The status of rebalancing, drains and maintenance, as the system group's leader sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovesStatus {
    /// The number of members (replicas) that have moved to another shard since the responding shard became the system
    /// group's leader.
    pub members_moved: u64,
    /// The total size of the data of the members that `members_moved` counts, in bytes.
    pub bytes_moved: u64,
    /// The number of leader transfers since the responding shard became the system group's leader.
    pub leads_moved: u64,
    /// The number of members that are moving now.
    pub moving: u64,
    /// The oldest moves in progress, up to [`MOVES_MAX`].
    pub moves: Vec<MoveStatus>,
    /// Nodes that are being drained.
    pub drains: Vec<DrainStatus>,
    /// Nodes in maintenance.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub maintenance: Vec<MaintenanceStatus>,
    /// The zones in which every node is draining, or has been down for longer than the delay before its replicas are
    /// rebuilt (`rebuild_after_seconds`).
    #[serde(default)]
    pub lost_zones: Vec<u16>,
    /// The number of groups with two replicas in one zone. Such groups are counted only if the cluster has, or once
    /// had, at least three zones.
    #[serde(default)]
    pub groups_sharing_zone: u64,
    /// How many more running nodes the cluster needs so that each group can have three replicas.
    #[serde(default)]
    pub nodes_to_add: u64,
    /// A message for the operator that says why lost replicas are not being rebuilt, and what to do about it. None if
    /// nothing blocks the rebuilds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebuilds_blocked_by: Option<String>,
}

impl MovesStatus {
    /// Describes each problem that reduces the cluster's redundancy, in sentences for operators.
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

/// A node in maintenance: an operator has announced its downtime.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MaintenanceStatus {
    /// The node's index in the node list.
    pub place: usize,
    /// The node's address.
    pub node: String,
    /// The time until the node's replicas are rebuilt elsewhere, if it is still down then.
    pub seconds_left: u64,
}

/// A member that is moving to another shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveStatus {
    /// The id of the member's group.
    pub group: u64,
    /// The name of the group's table; None for the system group.
    pub table: Option<String>,
    /// The address of the shard that the member leaves. None if no particular member was chosen to leave.
    pub from: Option<String>,
    /// The address of the shard that receives the new replica.
    pub to: String,
    /// The size of the group's data, in bytes.
    pub bytes: u64,
    /// How long ago the move began.
    pub seconds: u64,
    /// The progress of the snapshot transfer. `forebay admin moves` fetches it from the shard `to`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<CopyStatus>,
}

/// A node that is being drained.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainStatus {
    /// The node's index in the node list.
    pub place: usize,
    /// The node's address.
    pub node: String,
    /// The number of shards that the node keeps, if only some of its shards are drained. The shards with this number
    /// and higher numbers are drained. None if the whole node is drained.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keeps_shards: Option<u16>,
    /// The number of members that have yet to leave the drained node or shards.
    pub members: u64,
    /// The total size of the data of the members that have yet to leave, in bytes.
    pub bytes: u64,
    /// The number of groups in the whole cluster that have fewer than three replicas with data on working shards.
    /// If a draining node is down, or cannot keep up with its leaders, its members are removed before their
    /// replacements have the data. So `members` can be 0 while groups are still being rebuilt.
    #[serde(default)]
    pub groups_rebuilding: u64,
    /// Whether no rebuild can proceed. True if `groups_rebuilding` is above 0, and each of the groups that it counts
    /// has lost its quorum or has no shard that can take its new replica.
    #[serde(default)]
    pub are_rebuilds_blocked: bool,
    /// A message for the operator that says why some members cannot leave the node at the moment. None if nothing
    /// blocks the drain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<String>,
}
