//! A shard's part in the [identity check](forebay_core::identity): it shows its cluster, and learns of a successor.

use forebay_core::identity::{Affiliation, ClusterId, ClusterIdentity};
use forebay_core::message::IdentityReply;
use forebay_wire::guard::SharedGuard;

use crate::cluster::standalone_identity;
use crate::replication::Replication;
use crate::shard::Shard;
use crate::shard::groups::Groups;

/// What the node tells its shards about its cluster's identity.
#[derive(Debug, Default)]
pub(in crate::shard) struct NodeIdentity {
    guard: SharedGuard,
    /// The cluster id in the node's configuration.
    pub(super) configured: Option<ClusterId>,
}

impl NodeIdentity {
    /// Passes a successor's record to the node, which then stops.
    pub(super) fn supersede(&self, by: &ClusterIdentity) -> Result<(), String> {
        match self.guard.with(|it| it.supersede(by)) {
            true => Ok(()),
            false => Err(format!("cluster {} has not replaced this node's cluster", by.id)),
        }
    }
}

/// The response to a connection's first frame.
pub(in crate::shard) fn reply(groups: &Groups) -> IdentityReply {
    let affiliation = match groups.cluster().and_then(Replication::topology) {
        Some(topology) => Affiliation::Cluster(topology.identity()),
        None if groups.is_clustered() => Affiliation::Unjoined,
        None => Affiliation::Cluster(standalone_identity(groups.context.node_id)),
    };
    IdentityReply { node: groups.description(), affiliation }
}

impl Shard {
    /// Supplies the node's guard, and the cluster id in its configuration.
    pub fn set_guard(&mut self, guard: SharedGuard, configured: Option<ClusterId>) {
        self.control.identity = NodeIdentity { guard, configured };
    }
}
