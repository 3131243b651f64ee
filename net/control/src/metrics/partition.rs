//! What a shard publishes about each of its partitions, for `/status` and `/metrics`.

use serde::{Deserialize, Serialize};

use crate::admin::ComparisonStatus;

/// One partition: a key range of one table, and the group that holds it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionStatus {
    /// Its group.
    pub group: u64,
    /// Its table's number.
    pub table: u64,
    /// Its table's name.
    pub table_name: String,
    /// First hash of its key range.
    pub first_hash: u64,
    /// Last hash of its key range.
    pub last_hash: u64,
    /// Items in the tree, without those that are only in the overlay.
    pub items: u64,
    /// Bytes of those items.
    pub bytes: u64,
    /// Capacity used by reads here since the start, in half units.
    #[serde(default)]
    pub read_half_units: u64,
    /// Capacity used by writes, in units.
    #[serde(default)]
    pub write_units: u64,
    /// Reads refused because of the table's capacity.
    #[serde(default)]
    pub reads_throttled: u64,
    /// Writes refused because of it.
    #[serde(default)]
    pub writes_throttled: u64,
    /// Ballot of its leader.
    pub ballot: u64,
    /// Last chosen slot.
    pub chosen_slot: u64,
    /// Last applied slot.
    pub applied_slot: u64,
    /// Slot up to which the last checkpoint contains it.
    pub checkpoint_slot: u64,
    /// When its replicas were compared last, and what that came to; where its leader is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compared: Option<ComparisonStatus>,
    /// Whether this node leads it.
    #[serde(default)]
    pub leads: bool,
    /// How far a split is, as `forebay admin routes` says it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub split: Option<String>,
}
