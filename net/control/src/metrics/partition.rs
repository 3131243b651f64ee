//! The status that a shard publishes for each of its partitions, for `/status` and `/metrics`.

use serde::{Deserialize, Serialize};

use crate::admin::ComparisonStatus;

/// One partition: a key range of one table, and the group that holds it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionStatus {
    /// The id of the partition's group.
    pub group: u64,
    /// The table's id.
    pub table: u64,
    /// The table's name.
    pub table_name: String,
    /// The lowest partition key hash in the partition's key range.
    pub first_hash: u64,
    /// The highest partition key hash in the partition's key range.
    pub last_hash: u64,
    /// The number of items in the replica's B-tree. Items that are still only in the overlay (the memtable) are not
    /// counted.
    pub items: u64,
    /// The total size of the items that `items` counts, in bytes.
    pub bytes: u64,
    /// The read capacity that this replica has consumed since the node started, in halves of a read capacity unit.
    #[serde(default)]
    pub read_half_units: u64,
    /// The write capacity that this replica has consumed, in write capacity units.
    #[serde(default)]
    pub write_units: u64,
    /// Reads throttled because of the table's capacity.
    #[serde(default)]
    pub reads_throttled: u64,
    /// Writes throttled because of the table's capacity.
    #[serde(default)]
    pub writes_throttled: u64,
    /// The Paxos ballot (proposal number) of the group's leader.
    pub ballot: u64,
    /// The last slot of the group's log that this replica knows to be chosen (committed).
    pub chosen_slot: u64,
    /// The last slot of the group's log that this replica has applied.
    pub applied_slot: u64,
    /// The last slot that the last checkpoint contains.
    pub checkpoint_slot: u64,
    /// The time and result of the last check that the partition's replicas have the same data. Only the leader's node
    /// reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compared: Option<ComparisonStatus>,
    /// Whether this node leads the partition.
    #[serde(default)]
    pub leads: bool,
    /// The stage of the partition's unfinished split, or the reason why an oversized partition is not split yet.
    /// `forebay admin routes` shows this text. None if no split is in progress or waiting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub split: Option<String>,
}
