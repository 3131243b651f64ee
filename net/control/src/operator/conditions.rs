//! The nodes that are slow, stalled or unreachable as this node sees them, for `/health` and `/status`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::metrics::ShardMetrics;

/// The shards of one node that have the same condition.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct UnhealthyNode {
    /// The `HOST:PORT` under which the cluster lists the unhealthy node. The unhealthy node may be the one that makes
    /// this report.
    pub node: String,
    /// The affected shards, among those that the reporting node has links to.
    pub shards: BTreeSet<u16>,
    /// `slow`, `stalled` or `unreachable`.
    pub condition: String,
    /// The cause of a stall: `disk_full`, `disk_hangs`, `large_packets` or `unknown`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// The condition and its cause, in words for operators.
    pub reason: String,
    /// How long the condition has lasted.
    pub seconds: f64,
}

/// Builds the list of unhealthy nodes from the reports that this node's `shards` have published. Reports with the same
/// node and the same condition are merged into one entry.
pub(super) fn unhealthy_nodes<'a>(
    shards: impl Iterator<Item = &'a ShardMetrics>,
    now_boottime_nanos: u64,
) -> Vec<UnhealthyNode> {
    let mut nodes = BTreeMap::new();
    for note in shards.flat_map(ShardMetrics::conditions) {
        let Some(cause) = note.condition.cause() else { continue };
        let (condition, stall) = note.condition.names();
        let node =
            nodes.entry((note.node.clone(), note.condition)).or_insert_with(|| UnhealthyNode {
                reason: cause.words(&note.node),
                node: note.node,
                shards: BTreeSet::new(),
                condition: condition.to_owned(),
                cause: stall.map(str::to_owned),
                seconds: 0.0,
            });
        node.shards.insert(note.shard);
        let nanos = now_boottime_nanos.saturating_sub(note.since_boottime_nanoseconds);
        node.seconds = node.seconds.max(nanos as f64 / 1e9);
    }
    nodes.into_values().collect()
}
