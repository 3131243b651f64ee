//! The nodes that operators have asked to drain. The list is an item of the system group, so a drain continues
//! under any leader, and whether the node is up or down.
//!
//! [Rebalancing](crate::cluster::balance) moves the members off these nodes, and new partitions are placed elsewhere.

use std::collections::BTreeSet;

use forebay_core::liveness::Peer;
use forebay_core::version::ClusterVersion;

use crate::cluster::items::{DRAINS_KEY, drains_item};
use crate::cluster::{Context, Placement, SystemState, name_of};

/// The nodes that are being drained.
#[derive(Debug, Default)]
pub(crate) struct Drains {
    nodes: BTreeSet<[u8; 16]>,
}

impl Drains {
    /// These nodes, and no others, are to be emptied.
    pub(crate) fn set(
        &mut self,
        context: &Context,
        placement: &mut Placement,
        nodes: BTreeSet<[u8; 16]>,
    ) {
        self.nodes = nodes;
        self.apply(context, placement);
    }

    /// Nodes that are to be emptied, by place.
    pub(crate) fn places(&self, context: &Context) -> impl Iterator<Item = usize> {
        let nodes = context.topology.iter().flat_map(|topology| topology.nodes.iter().enumerate());
        let drains =
            nodes.filter(|(_, node)| !node.is_gone() && self.nodes.contains(&node.node_id));
        drains.map(|(place, _)| place)
    }

    /// The list of nodes has changed, or which ones are to be emptied.
    pub(crate) fn apply(&self, context: &Context, placement: &mut Placement) {
        let places: BTreeSet<usize> = self.places(context).collect();
        placement.set_drains(&places);
    }
}

impl SystemState {
    /// Has a node emptied, or no longer. Whether that is news: then it is being written down.
    ///
    /// # Errors
    /// Nothing was begun, for this reason, for people.
    pub(crate) fn drain(
        &mut self,
        node_id: &[u8; 16],
        cancel: bool,
        hears: &dyn Fn(Peer) -> bool,
    ) -> Result<bool, String> {
        let topology = self.context.topology.as_ref().ok_or("this node is in no cluster")?;
        let (version, needed) = (self.context.version, ClusterVersion::MOVES);
        if version < needed {
            return Err(format!(
                "drain requires cluster version {needed} (active: {version}); run `forebay admin finish-upgrade`"
            ));
        }
        let place = topology.place_of(node_id).filter(|place| !topology.nodes[*place].is_gone());
        let place = place.ok_or("the cluster has no such node")?;
        let is_listed = |id: &[u8; 16]| {
            topology.place_of(id).is_some_and(|place| !topology.nodes[place].is_gone())
        };
        let mut nodes = self.drains.nodes.clone();
        nodes.retain(is_listed);
        let is_news = if cancel { nodes.remove(node_id) } else { nodes.insert(*node_id) };
        if !is_news {
            return Ok(false);
        }
        if !cancel {
            let judged = self.placement.balance.judge(place, hears);
            let name = name_of(place, &topology.nodes[place]);
            judged.map_err(|refusal| format!("{name} cannot be drained: {refusal}"))?;
        }
        // Even an empty list is stored, because a deletion cannot carry an audit record.
        self.context.store(DRAINS_KEY, drains_item(&nodes));
        self.drains.set(&self.context, &mut self.placement, nodes);
        Ok(true)
    }
}
