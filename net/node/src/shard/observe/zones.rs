//! Publishes the round trips between zones, and logs when the lease is too short for them.

use crate::cluster::node_of;
use crate::metrics::{ShardMetrics, ZonesStatus};
use crate::replication::Replication;

/// Whether the log has warned that the lease is too short.
#[derive(Debug, Default)]
pub(super) struct LeaseWarning(bool);

impl LeaseWarning {
    /// Does nothing but on shard 0, which exchanges heartbeats with every node.
    pub(super) fn observe(&mut self, metrics: &ShardMetrics, replication: &Replication) {
        let me = replication.me().peer;
        let Some(topology) = replication.topology().filter(|_| me.is_first_shard()) else { return };
        let round_trips = replication.members.round_trips.by_zone(topology);
        let zone = topology.nodes[node_of(me)].az;
        let status = ZonesStatus::new(zone, &round_trips, &topology.leadership);
        let has_warned = std::mem::replace(&mut self.0, status.warning.is_some());
        if let Some(warning) = status.warning.as_ref().filter(|_| !has_warned) {
            tracing::warn!("{warning}");
        }
        metrics.publish_zones(status);
    }
}
