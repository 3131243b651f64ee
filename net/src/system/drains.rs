//! The nodes that operators have asked to drain. The list is an item of the system group, so a drain continues
//! under any leader, and whether the node is up or down.
//!
//! [Rebalancing](super::balance) moves the members off these nodes, and new partitions are placed elsewhere.

use std::collections::BTreeSet;

use forebay_core::ids::TableId;
use forebay_core::key::KeyBuf;
use forebay_core::liveness::Peer;
use forebay_core::version::ClusterVersion;

use super::items::{DRAINS_KEY, drains_item};
use super::{SystemState, Write, name_of, system_key};

impl SystemState {
    /// These nodes, and no others, are to be emptied.
    pub(super) fn set_drains(&mut self, nodes: BTreeSet<[u8; 16]>) {
        self.drains = nodes;
        self.apply_drains();
    }

    /// Nodes that are to be emptied, by place.
    pub(crate) fn drains(&self) -> impl Iterator<Item = usize> + '_ {
        let nodes = self.topology.iter().flat_map(|topology| topology.nodes.iter().enumerate());
        let drains =
            nodes.filter(|(_, node)| !node.is_gone() && self.drains.contains(&node.node_id));
        drains.map(|(place, _)| place)
    }

    /// The list of nodes has changed, or which ones are to be emptied.
    pub(super) fn apply_drains(&mut self) {
        let places: BTreeSet<usize> = self.drains().collect();
        self.placement.set_drains(&places);
    }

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
        let topology = self.topology.as_ref().ok_or("this node is in no cluster")?;
        let (version, needed) = (self.version, ClusterVersion::MOVES);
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
        let mut nodes = self.drains.clone();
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
        let mut key = KeyBuf::new();
        system_key(DRAINS_KEY, &mut key);
        // Even an empty list is stored, because a deletion cannot carry an audit record.
        let item = Some(drains_item(&nodes));
        let (table, then, shows) = (TableId(0), None, true);
        self.writes.push_back(Write { key, item, table, then, shows });
        self.set_drains(nodes);
        Ok(true)
    }
}
