//! A cluster's origin, and the [identity](forebay_core::identity) that its servers present to clients.

use std::collections::BTreeSet;

use forebay_core::identity::{ClusterId, ClusterIdentity};
use forebay_storage::directory::origin_of;
use serde::{Deserialize, Serialize};

use crate::cluster::Topology;

/// A cluster's alias, and the earlier clusters that it has replaced. The *alias* is a second cluster id, taken from the
/// configuration files of the cluster's first nodes. This part of the node list is fixed when the cluster is created or
/// recovered.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Lineage {
    /// The cluster id in the configuration files of the cluster's first nodes: see [`ClusterIdentity::alias`].
    pub alias: Option<ClusterId>,
    /// The ids of the clusters that `forebay recover --replace` has superseded. If the first of these clusters was
    /// created from a standalone node, that node's id is listed too.
    pub predecessors: Vec<ClusterId>,
    /// The HOST:PORT of each node of the superseded clusters. Such a node must stop if it ever runs again.
    pub former: BTreeSet<String>,
}

impl Lineage {
    /// The lineage of a new cluster. `standalone` is the id of the standalone node from which the cluster is created,
    /// if any. That node's clients then accept the cluster as the node's successor.
    #[must_use]
    pub fn founding(alias: Option<ClusterId>, standalone: Option<[u8; 16]>) -> Lineage {
        let predecessors = Vec::from_iter(standalone.map(|it| standalone_identity(it).id));
        Lineage { alias, predecessors, former: BTreeSet::new() }
    }

    /// The lineage of a cluster that supersedes `old`.
    #[must_use]
    pub fn replacing(old: &Topology) -> Lineage {
        let ClusterIdentity { id, alias, mut predecessors, .. } = old.identity();
        predecessors.push(id);
        let mut former = old.lineage.former.clone();
        former.extend(old.nodes.iter().filter_map(|it| Some(it.native.first()?.to_string())));
        former.extend(old.nodes.iter().filter(|it| !it.is_gone()).map(|it| it.name()));
        Lineage { alias, predecessors, former }
    }

    /// Whether the cluster has no alias and no predecessor.
    pub fn is_empty(&self) -> bool {
        *self == Lineage::default()
    }
}

/// The identity that a standalone node presents to its clients. A repair with `forebay recover` does not change it.
pub fn standalone_identity(node_id: [u8; 16]) -> ClusterIdentity {
    ClusterIdentity::of(ClusterId(origin_of(u128::from_be_bytes(node_id)).to_be_bytes()))
}

impl Topology {
    /// The identity that the cluster's servers present to their clients.
    #[must_use]
    pub fn identity(&self) -> ClusterIdentity {
        ClusterIdentity {
            id: ClusterId(self.cluster_id),
            alias: self.lineage.alias,
            predecessors: self.lineage.predecessors.clone(),
            is_upgraded: true,
        }
    }
}
