//! A node's host name and its changes of address, as the node list records them.
//!
//! A node updates its own address in its copy of the node list, without the system group's leader. That leader may
//! change the rest of the node's entry in another copy at the same time. So the address has a version counter of its
//! own, and a merge of the two copies keeps both changes.

use std::net::SocketAddr;

use forebay_core::liveness::Peer;
use serde::{Deserialize, Serialize};

use crate::cluster::{Topology, TopologyError, TopologyNode, node_of};

/// The part of a node's entry that helps other nodes find it after its address has changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Location {
    /// Counts the changes of the node's addresses and host name.
    pub serial: u32,
    /// The node's host name, without a port.
    pub host: Option<String>,
    /// Whether the node's certificate contained the host name in `host`. If so, a server without data counts as this
    /// node's replacement only if its certificate contains that host name too.
    pub is_certified: bool,
    /// The node's client address before its last move. Other nodes also query this address when they look for their
    /// peers: if two nodes have swapped addresses, the other one now listens here.
    pub previous: Option<SocketAddr>,
}

impl Location {
    /// Whether nothing is recorded, so that the node list can omit the location.
    pub fn is_none(&self) -> bool {
        *self == Location::default()
    }
}

/// Shortens or extends a node's `listed` addresses to one for each of `shards` shards. Added shards get the consecutive
/// ports after the last listed one.
fn resized(listed: &[SocketAddr], shards: usize) -> Vec<SocketAddr> {
    let next = |at: &SocketAddr| Some(SocketAddr::new(at.ip(), at.port().checked_add(1)?));
    let further = std::iter::successors(listed.last().and_then(next), next);
    listed.iter().copied().chain(further).take(shards).collect()
}

impl TopologyNode {
    /// The node's name in messages: `HOST:PORT` of its first shard, or its id if it has no address.
    #[must_use]
    pub fn name(&self) -> String {
        match self.native.first().or(self.struck_out.as_ref()) {
            Some(address) => self.name_at(*address),
            None => format!("{:032x}", u128::from_be_bytes(self.node_id)),
        }
    }

    fn name_at(&self, address: SocketAddr) -> String {
        match &self.location.host {
            Some(host) => format!("{host}:{}", address.port()),
            None => address.to_string(),
        }
    }

    /// A copy of this entry, with its address lists shortened or extended to `shards` shards.
    #[must_use]
    pub fn with_shards(&self, shards: usize) -> TopologyNode {
        let [native, peer] = [&self.native, &self.peer].map(|it| resized(it, shards));
        TopologyNode { native, peer, ..self.clone() }
    }

    /// Whether shard 0 has the same client address and the same peer address in this entry as in `other`.
    #[must_use]
    pub fn begins_where(&self, other: &TopologyNode) -> bool {
        (self.native.first(), self.peer.first()) == (other.native.first(), other.peer.first())
    }

    /// This entry, with the addresses and location of `other`.
    pub(crate) fn located_as(&self, other: &TopologyNode) -> TopologyNode {
        let TopologyNode { native, peer, location, .. } = other.with_shards(self.peer.len());
        TopologyNode { native, peer, location, ..self.clone() }
    }

    /// The [`Location`] of this node after it has moved to the addresses of `next`. The host name is that of `next`, or
    /// stays unchanged if `next` has none.
    pub(crate) fn next_location(&self, next: &TopologyNode) -> Location {
        let named = if next.location.host.is_some() { &next.location } else { &self.location };
        let Location { serial, previous, .. } = self.location;
        if self.begins_where(next) && named.host == self.location.host {
            return self.location.clone();
        }
        let left = self.native.first().filter(|_| !self.begins_where(next)).copied();
        Location { serial: serial.saturating_add(1), previous: left.or(previous), ..named.clone() }
    }
}

impl Topology {
    /// The list after `node` has started again, for a process that runs all nodes and so knows where each one listens.
    /// An unknown node replaces the one in its zone, whose data is gone.
    #[must_use]
    pub fn restarted(mut self, node: TopologyNode) -> Topology {
        match self.place_of(&node.node_id).map(|place| &mut self.nodes[place]) {
            Some(listed) if listed.is_gone() => {}
            Some(listed) => {
                let (location, moves) = (listed.next_location(&node), listed.moves + 1);
                *listed = TopologyNode { location, moves, resize: listed.resize, ..node };
            }
            None => {
                self.nodes.iter_mut().filter(|it| it.az == node.az).for_each(TopologyNode::remove);
                self.nodes.push(node);
            }
        }
        self
    }

    /// A shard's name in messages: `HOST:PORT`, with its node's host name if that is known.
    #[must_use]
    pub fn name(&self, peer: Peer) -> Option<String> {
        Some(self.nodes.get(node_of(peer))?.name_at(self.native(peer)?))
    }

    /// The name that messages use for the shard at this client address: `HOST:PORT` if its node's host name is known,
    /// otherwise the address.
    #[must_use]
    pub fn name_at(&self, address: SocketAddr) -> String {
        let node = self.nodes.iter().find(|node| node.native.contains(&address));
        node.map_or_else(|| address.to_string(), |node| node.name_at(address))
    }

    /// The entry of the node with this id, unless it was removed.
    #[must_use]
    pub fn member(&self, node_id: &[u8; 16]) -> Option<&TopologyNode> {
        self.place_of(node_id).map(|place| &self.nodes[place]).filter(|node| !node.is_gone())
    }

    /// Returns the node list in which the entry of `node` has the addresses of `node`, and its host name if it has one.
    /// Another node may still be listed at these addresses, because nodes can swap addresses.
    ///
    /// # Errors
    /// Fails if the node was removed, or if other nodes could not connect to the new addresses.
    pub fn relocated(&self, node: &TopologyNode) -> Result<Topology, TopologyError> {
        let gone = TopologyError::Gone { node_id: u128::from_be_bytes(node.node_id) };
        let listed = self.member(&node.node_id).ok_or(gone)?;
        if !listed.native.first().is_some_and(|at| at.ip().is_loopback()) {
            self.check_reachable(node)?;
        }
        let mut new = self.clone();
        new.nodes[self.place_of(&node.node_id).expect("it is listed")] =
            TopologyNode { location: listed.next_location(node), ..listed.located_as(node) };
        Ok(new)
    }
}
