//! Changes of a node's shard count, as the list of nodes records them.
//!
//! ```text
//!   more    restart with more ─► the node updates its entry ─► rebalancing fills the new shards
//!   fewer   drain: `keeps` ─► `is_drained` ─► restart with fewer ─► the node updates its entry ─► deletes the files
//! ```
//!
//! Every node stores the list on its disk. So a node that is configured with fewer shards can check before it starts
//! that the surplus shards are drained.

use forebay_core::liveness::SHARDS_PER_NODE;
use forebay_core::plural::counted;
use serde::{Deserialize, Serialize};

use crate::cluster::{
    Catalog, Context, Creations, MEMBERS_WANTED, Placement, Topology, TopologyError, TopologyNode,
    name_of,
};

/// The part of a node's entry that concerns its shard count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Resize {
    /// The number of shards that the node keeps, if an operator is draining the others. Shards with this number or a
    /// higher one get no new members.
    pub keeps: Option<u16>,
    /// Whether the draining shards are empty.
    pub is_drained: bool,
    /// The value of [`Topology::published_shards`] when the node got its current shard count, or 0. That function
    /// normally returns the lowest shard count of any node, which needs no record. But its result must never fall,
    /// because clients may have cached the higher shard numbers. So the value is recorded here if this node or another
    /// one had fewer shards than the value.
    pub published: u16,
}

impl Resize {
    /// Whether nothing is recorded, so that the node list can omit this part.
    pub fn is_none(&self) -> bool {
        *self == Resize::default()
    }
}

impl TopologyNode {
    /// The number of the node's shards that are not being drained.
    #[must_use]
    pub fn kept_shards(&self) -> u16 {
        self.resize.keeps.unwrap_or(u16::MAX).min(self.peer.len() as u16)
    }
}

impl Topology {
    /// An exclusive upper bound on the shard numbers that have ever appeared in the table descriptions sent to clients.
    /// A client may cache a description forever. So every node advertises a port for each of these numbers, even if the
    /// node has fewer shards.
    #[must_use]
    pub fn published_shards(&self) -> usize {
        self.nodes.iter().map(|node| node.resize.published.into()).fold(self.shards(), usize::max)
    }

    pub(crate) fn resized_to(&self, shards: usize) -> Resize {
        let published = self.published_shards();
        let is_needed = shards < published || self.shards() < published;
        Resize { published: if is_needed { published as u16 } else { 0 }, ..Resize::default() }
    }

    /// Checks that the node at `place` may run with this number of shards.
    ///
    /// # Errors
    /// The node may not run with that count. The error tells the operator what to do first.
    pub fn check_resize(&self, place: usize, shards: usize) -> Result<(), TopologyError> {
        let node = &self.nodes[place];
        let listed = node.peer.len();
        if !(1..=SHARDS_PER_NODE as usize).contains(&shards) {
            return Err(TopologyError::Shards { shards });
        }
        let needed = if node.resize.is_drained { node.kept_shards().into() } else { listed };
        if shards < needed { Err(TopologyError::Undrained { shards, listed }) } else { Ok(()) }
    }

    /// Returns the node list in which the node keeps only its first `keeps` shards, and the others are being drained.
    /// If `keeps` is None, such a drain is cancelled. Returns None if the list is unchanged. An error is a message for
    /// the operator.
    pub fn keeping(
        &self,
        node_id: &[u8; 16],
        keeps: Option<u16>,
    ) -> Result<Option<Topology>, String> {
        let place = self.place_of(node_id).filter(|place| !self.nodes[*place].is_gone());
        let place = place.ok_or("the cluster has no such node")?;
        let node = &self.nodes[place];
        if node.resize.keeps == keeps {
            return Ok(None);
        }
        let shards = node.peer.len();
        if keeps.is_some_and(|keeps| !(1..shards).contains(&keeps.into())) {
            let name = name_of(place, node);
            return Err(format!(
                "{name} has {}: --keep-shards must be lower, and at least 1",
                counted(shards, "shard")
            ));
        }
        if keeps.is_some() && self.nodes.len() - self.former().count() < MEMBERS_WANTED {
            let words = "replicas move only in a cluster of three nodes or more: add a node first (`forebay admin \
                join`)";
            return Err(words.to_owned());
        }
        Ok(Some(self.with_resize(place, Resize { keeps, is_drained: false, ..node.resize })))
    }

    fn with_resize(&self, place: usize, resize: Resize) -> Topology {
        let mut new = self.clone();
        new.nodes[place].resize = resize;
        new.nodes[place].moves += 1;
        new
    }
}

impl Context {
    /// Returns the node list in which the draining shards of the node with the index `place` are marked as empty.
    /// `known` is the current node list. Returns None if the state machine's own node list differs from `known`,
    /// because the state machine has then found the shards empty under another version of the list.
    pub fn with_drained(&self, known: &Topology, place: usize) -> Option<Topology> {
        let seen = self.topology.as_deref().filter(|seen| *seen == known)?;
        Some(seen.with_resize(place, Resize { is_drained: true, ..seen.nodes[place].resize }))
    }
}

impl Placement {
    /// The index of a node whose draining shards have become empty, if its entry does not record that yet.
    pub fn newly_drained(
        &self,
        context: &Context,
        catalog: &Catalog,
        creations: &Creations,
    ) -> Option<usize> {
        let mut nodes = context.topology.iter().flat_map(|known| &known.nodes).enumerate();
        nodes.position(|(place, node)| {
            let keeps = node.resize.keeps.filter(|_| !node.resize.is_drained && !node.is_gone());
            keeps.is_some_and(|keeps| {
                self.is_drained(place, keeps, |it| creations.is_being_deleted(catalog, it))
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: u8, shards: u16) -> TopologyNode {
        let at = |port: u16| (port..port + shards).map(|it| ([10, 0, 0, id], it).into()).collect();
        TopologyNode {
            node_id: [id; 16],
            az: 0,
            certified: None,
            native: at(4700),
            peer: at(4800),
            struck_out: None,
            first_az: None,
            location: Default::default(),
            resize: Resize::default(),
            moves: 0,
        }
    }

    fn three() -> Topology {
        let nodes = (1..=3).map(|id| node(id, 4)).collect();
        Topology {
            cluster_id: [7; 16],
            version: forebay_core::version::ClusterVersion::NEWEST,
            secured: false,
            leadership: Default::default(),
            settings: Default::default(),
            lineage: Default::default(),
            nodes,
        }
    }

    #[test]
    fn a_node_loses_only_drained_shards_and_their_numbers_stay_published() {
        let four = three();
        let undrained = |shards| Err(TopologyError::Undrained { shards, listed: 4 });
        let draining = four.keeping(&[1; 16], Some(2)).unwrap().unwrap();
        assert_eq!(draining.moved(&node(1, 2)), undrained(2));
        let drained =
            draining.with_resize(0, Resize { is_drained: true, ..draining.nodes[0].resize });
        assert_eq!(drained.moved(&node(1, 1)), undrained(1));
        let cancelled = drained.keeping(&[1; 16], None).unwrap().unwrap();
        assert_eq!(drained.merged(&cancelled).unwrap().moved(&node(1, 2)), undrained(2));
        let two = drained.moved(&node(1, 2)).unwrap();
        assert_eq!((two.shards(), two.published_shards()), (2, 4));
        let stored = serde_json::to_string(&two.nodes[0].resize).unwrap();
        assert_eq!(stored, r#"{"keeps":null,"is_drained":false,"published":4}"#);
        let later = two.joined(node(4, 1), None).unwrap().moved(&node(1, 8)).unwrap();
        assert_eq!((later.shards(), later.published_shards()), (1, 4));
        assert!(
            four.keeping(&[1; 16], Some(0)).is_err() && four.keeping(&[1; 16], Some(4)).is_err()
        );
    }
}
