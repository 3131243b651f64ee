//! The node's settings for replication, which starts only when the shard knows the topology.

use crate::admin::Instance;
use crate::replication::state_transfer::CopyBudget;
use crate::replication::{CompareSettings, Replication, SnapshotSettings};

/// Settings that are kept until replication starts.
#[derive(Debug)]
pub(in crate::shard) struct ReplicationSettings {
    pub(in crate::shard) snapshots: SnapshotSettings,
    pub(in crate::shard) copy_budget: CopyBudget,
    pub(in crate::shard) comparisons: CompareSettings,
    /// The name in this node's certificate, if it uses TLS.
    pub(in crate::shard) certified: Option<String>,
    /// Peers without a certificate are accepted too.
    pub(in crate::shard) accepts_plain_text: bool,
    /// The shard must not dial its peers.
    pub(in crate::shard) is_held: bool,
    pub(in crate::shard) instance: Instance,
    /// See [`Shard::set_share_zones`](crate::shard::Shard::set_share_zones).
    pub(in crate::shard) shares_zones: bool,
}

impl Default for ReplicationSettings {
    fn default() -> ReplicationSettings {
        ReplicationSettings {
            snapshots: SnapshotSettings::DEFAULT,
            copy_budget: CopyBudget::default(),
            comparisons: CompareSettings::DEFAULT,
            certified: None,
            accepts_plain_text: false,
            is_held: false,
            instance: Instance::default(),
            shares_zones: false,
        }
    }
}

impl ReplicationSettings {
    pub(super) fn apply(&self, replication: &mut Replication) {
        replication.transfers.set_settings(self.snapshots);
        replication.transfers.set_copy_budget(&self.copy_budget);
        replication.comparisons.set_settings(self.comparisons);
        if self.certified.is_some() {
            replication.mesh.links.demand_certificates();
        }
        if self.accepts_plain_text {
            replication.mesh.links.accept_plain_text();
        }
    }
}
