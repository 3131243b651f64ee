//! The nodes that operators have asked to drain. The set is stored as an item of the system group, so a drain survives
//! a change of that group's leader. A drain continues whether the node is up or down.
//!
//! [Rebalancing](crate::cluster::balance) moves the members off the draining nodes, and new partitions are placed on
//! other nodes.

use std::collections::BTreeSet;

use forebay_core::liveness::Peer;

use crate::cluster::items::{DRAINS_KEY, drains_item};
use crate::cluster::{Context, Placement, name_of};

/// The nodes that are being drained.
#[derive(Debug, Default)]
pub struct Drains {
    nodes: BTreeSet<[u8; 16]>,
}

impl Drains {
    /// Replaces the set of draining nodes.
    pub fn set(&mut self, context: &Context, placement: &mut Placement, nodes: BTreeSet<[u8; 16]>) {
        self.nodes = nodes;
        self.apply(context, placement);
    }

    /// The indexes of the draining nodes in the node list.
    pub fn places(&self, context: &Context) -> impl Iterator<Item = usize> {
        let nodes = context.topology.iter().flat_map(|topology| topology.nodes.iter().enumerate());
        let drains =
            nodes.filter(|(_, node)| !node.is_gone() && self.nodes.contains(&node.node_id));
        drains.map(|(place, _)| place)
    }

    /// Tells `placement` which nodes are draining. It is called after the set of draining nodes or the node list has
    /// changed.
    pub fn apply(&self, context: &Context, placement: &mut Placement) {
        let places: BTreeSet<usize> = self.places(context).collect();
        placement.set_drains(&places);
    }

    /// Starts or cancels a node's drain. Returns true, and queues a write, if that changes anything.
    pub fn drain(
        &mut self,
        context: &mut Context,
        placement: &mut Placement,
        node_id: &[u8; 16],
        cancel: bool,
        is_alive: &dyn Fn(Peer) -> bool,
    ) -> Result<bool, String> {
        let topology = context.topology.as_ref().ok_or("this node is in no cluster")?;
        let place = topology.place_of(node_id).filter(|place| !topology.nodes[*place].is_gone());
        let place = place.ok_or("the cluster has no such node")?;
        let is_listed = |id: &[u8; 16]| {
            topology.place_of(id).is_some_and(|place| !topology.nodes[place].is_gone())
        };
        let mut nodes = self.nodes.clone();
        nodes.retain(is_listed);
        let is_changed = if cancel { nodes.remove(node_id) } else { nodes.insert(*node_id) };
        if !is_changed {
            return Ok(false);
        }
        if !cancel {
            let judged = placement.balance.check_drain(place, is_alive);
            let name = name_of(place, &topology.nodes[place]);
            judged.map_err(|refusal| format!("{name} cannot be drained: {refusal}"))?;
        }
        // Store the list even if it is empty. The audit record of a change travels in the item that is written, so
        // deleting the item would lose that record.
        context.store(DRAINS_KEY, drains_item(&nodes));
        self.set(context, placement, nodes);
        Ok(true)
    }
}
