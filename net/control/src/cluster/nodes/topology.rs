//! The topology: the cluster's list of nodes and their addresses, which a shard needs before it can accept any
//! peer.
//!
//! ```text
//!   peer number = 256 * node + shard, the node by its place in the list, which never changes
//!
//!   nodes   A  B  C          join D          A  B  C  D         C's data is gone: it is E now
//!   place   0  1  2   ─────────────────────► 0  1  2  3   ────► A  B  –  D  E
//! ```
//!
//! A node's index in the list is called its *place*. A *peer number* identifies one shard in the whole cluster, and is
//! computed from the place as shown above. A node that lost its data rejoins with a new id, in a new place. Its old
//! entry stays in the list without addresses, as does the entry of a node that an operator removed. **A peer number
//! always means the same data directory**, so a node is never mistaken for its former self.
//!
//! List A is newer than list B if merging A into B changes B. A node that returns with other addresses or in another
//! zone gets an updated entry ([`Topology::moved`]).

use std::net::SocketAddr;

use forebay_core::digest::Digest;
use forebay_core::ids::ShardId;
use forebay_core::liveness::{Peer, SHARDS_PER_NODE};
use forebay_core::message::peer::Expected;
use forebay_core::paxos::{Az, MemberId};
use forebay_core::plural::counted;
use forebay_core::version::ClusterVersion;
use serde::{Deserialize, Serialize};

use crate::cluster::nodes::location::Location;
use crate::cluster::nodes::resize::Resize;
use crate::cluster::{ClusterSettings, Leadership, Lineage};
use crate::link::PeerInfo;

/// The number of nodes that hold the system group's initial members. Each of these nodes has its member on shard 0.
const FOUNDERS: usize = 3;

/// A node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopologyNode {
    /// The random id of the node's data directory.
    pub node_id: [u8; 16],
    /// The node's availability zone.
    pub az: u16,
    /// The name in the node's certificate, without the prefix `node.`. None if certificates are not in use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certified: Option<String>,
    /// The client address of each shard, by shard number.
    pub native: Vec<SocketAddr>,
    /// The peer address of each shard, by shard number. Empty if the node was removed.
    pub peer: Vec<SocketAddr>,
    /// The client address that the node's shard 0 had when an operator removed the node. None if no operator has
    /// removed the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub struck_out: Option<SocketAddr>,
    /// The zone in which the node joined the cluster. None if the node has never changed its zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_az: Option<u16>,
    /// The node's host name, and its changes of address.
    #[serde(default, skip_serializing_if = "Location::is_none")]
    pub location: Location,
    /// The state of a change of the node's shard count, such as how many shards the node keeps while the others are
    /// being drained.
    #[serde(default, skip_serializing_if = "Resize::is_none")]
    pub resize: Resize,
    /// The number of changes to this entry since the node joined. A merge of two lists prefers the entry with the
    /// higher number. When a node announces a new address by itself, the change is not counted here, but only in
    /// `location`.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub moves: u32,
}

fn is_zero(count: &u32) -> bool {
    *count == 0
}

impl TopologyNode {
    /// Whether the node has left the cluster: it lost its data, or an operator removed it.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        self.peer.is_empty()
    }

    /// Merges two versions of one node's entry. The later version wins, except that the addresses come from the version
    /// with the later `location`. Ties are broken arbitrarily, but in the same way on every node.
    fn later<'a>(&'a self, other: &'a TopologyNode) -> TopologyNode {
        let order = |node: &'a TopologyNode| {
            let TopologyNode { az, certified, native, peer, struck_out, moves, .. } = node;
            (node.is_gone(), struck_out, moves, az, certified, native, peer, node.resize)
        };
        let (earlier, later) =
            if order(other) > order(self) { (self, other) } else { (other, self) };
        match earlier.location > later.location {
            true => later.located_as(earlier),
            false => later.clone(),
        }
    }

    /// Whether both entries have the same addresses.
    #[must_use]
    pub fn is_where(&self, other: &TopologyNode) -> bool {
        (&self.native, &self.peer) == (&other.native, &other.peer)
    }

    /// The zone that the node names in handshakes: the zone in which it joined, even if it has changed its zone since.
    /// A peer that has missed the change would reject a handshake with the new zone. That peer would then have no link
    /// through which to learn of the change.
    #[must_use]
    pub fn handshake_az(&self) -> u16 {
        self.first_az.unwrap_or(self.az)
    }

    pub(super) fn remove(&mut self) {
        (self.native, self.peer) = (Vec::new(), Vec::new());
        // Another node may use the certificate name from now on.
        self.certified = None;
    }
}

/// A cluster's id, its active version, and its nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Topology {
    /// A random id, drawn when the cluster was created.
    pub cluster_id: [u8; 16],
    /// The active cluster version, which limits the message and record formats that nodes may produce. An operator
    /// raises it after a rolling upgrade, once every node runs a release that can read the new formats.
    #[serde(default)]
    pub version: ClusterVersion,
    /// Whether plain-text connections have been disabled permanently. Connections without a certificate are then
    /// rejected, whatever a node's configuration says.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub secured: bool,
    /// The cluster's other identities: a second id from its first nodes' configuration files, and the ids of the
    /// earlier clusters that it has replaced.
    #[serde(default, skip_serializing_if = "Lineage::is_empty")]
    pub lineage: Lineage,
    /// The lease duration, and the preferred zones for leaders.
    #[serde(default, skip_serializing_if = "Leadership::is_default")]
    pub leadership: Leadership,
    /// The other settings that must be equal on all nodes, from cluster version 18 on.
    #[serde(default, skip_serializing_if = "ClusterSettings::is_empty")]
    pub settings: ClusterSettings,
    /// The node list. A node's index, also called its *place*, is never reused.
    pub nodes: Vec<TopologyNode>,
}

/// A new node list, which a node stores and then passes to all its shards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joined {
    /// The new list.
    pub topology: Topology,
    /// Whether the cluster is new, so that its first nodes create the system group.
    pub founded: bool,
}

/// The index of a shard's node in the node list.
pub fn node_of(peer: Peer) -> usize {
    (peer.0 / SHARDS_PER_NODE) as usize
}

/// Why a node cannot join, or why two node lists cannot be merged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TopologyError {
    /// The node is already in the list.
    #[error("node {node_id:032x} is in the cluster already, at index {place}")]
    Joined {
        /// The node's id.
        node_id: u128,
        /// The node's index in the list.
        place: usize,
    },
    /// Another node is listed at one of the node's addresses.
    #[error(
        "{address} is the address of node {node_id:032x}, at index {place}; start that node at its new address, or, \
         if it is lost, add `--replace {node_id:032x}`"
    )]
    AddressTaken {
        /// The conflicting address.
        address: SocketAddr,
        /// The id of the node that has the address.
        node_id: u128,
        /// The index of the node that has the address.
        place: usize,
    },
    /// Another node has the same certificate name.
    #[error(
        "the certificate of node.{name} belongs to the node at {holder}, and each node needs its own: make one \
         with `forebay certs DIR NEW-NAME` and restart the new node with it. If the node at {holder} is gone for \
         good, `forebay admin join --replace {holder}` replaces it, and `forebay admin forget` frees its name"
    )]
    CertificateTaken {
        /// The name in the certificate.
        name: String,
        /// The client address of the node that has the name.
        holder: SocketAddr,
    },
    /// The node's shard count is invalid.
    #[error("the node has {shards} shards, and must have from 1 to 256")]
    Shards {
        /// The node's shard count.
        shards: usize,
    },
    /// The node is configured with fewer shards than before, but the surplus shards have not been drained: their
    /// replicas must first move to other shards.
    #[error(
        "the node cannot run with {} until the others are drained: start it with `shards = \
         {listed}`, and run `forebay admin drain NODE --keep-shards {shards}`",
        counted(shards, "shard")
    )]
    Undrained {
        /// The shard count with which the node is now configured.
        shards: usize,
        /// The node's shard count in the node list.
        listed: usize,
    },
    /// Other nodes cannot connect to one of the node's addresses.
    #[error("{address} is not an address that other nodes can reach")]
    Unreachable {
        /// The unreachable address.
        address: SocketAddr,
    },
    /// The two lists belong to different clusters.
    #[error("the list of nodes belongs to cluster {found:032x}, not {expected:032x}")]
    OtherCluster {
        /// This cluster's id.
        expected: u128,
        /// The cluster id in the other list.
        found: u128,
    },
    /// The two lists have different nodes at one index, although an index is never reused. So one of the lists is
    /// invalid. To find out which, an operator can compare the nodes' `cluster.json` files.
    #[error("the list of nodes has a different node at index {place} than before")]
    Rewritten {
        /// The index at which the lists differ.
        place: usize,
    },
    /// The node never was in the cluster, or has been removed from it.
    #[error("node {node_id:032x} was removed from the cluster")]
    Gone {
        /// The node's id.
        node_id: u128,
    },
    /// The node list is full.
    #[error("a cluster can have at most {max} nodes, including removed ones")]
    Full {
        /// The most entries that the list can have.
        max: usize,
    },
}

/// The most nodes that a cluster can ever have, including removed ones. Peer numbers would allow far more.
const NODES_MAX: usize = 4096;

/// The cluster-wide peer number of a node's shard.
#[must_use]
pub fn peer_of(node: usize, shard: ShardId) -> Peer {
    Peer(node as u32 * SHARDS_PER_NODE + u32::from(shard.0))
}

impl Topology {
    /// Raises the version of a stored list to the oldest one at which this binary runs.
    #[must_use]
    pub fn migrated(self) -> Topology {
        Topology { version: self.version.max(ClusterVersion::OLDEST), ..self }
    }

    /// Every shard of every node, with its node's AZ.
    pub fn peers(&self) -> impl Iterator<Item = (PeerInfo, Az)> + '_ {
        self.nodes.iter().enumerate().flat_map(|(place, node)| {
            node.peer.iter().enumerate().map(move |(shard, address)| {
                let (node_id, az, shard) = (node.node_id, node.handshake_az(), shard as u16);
                let Peer(peer) = peer_of(place, ShardId(shard));
                let expected = Expected { node_id, peer, shard, az };
                (PeerInfo { expected, address: *address }, Az(node.az))
            })
        })
    }

    /// Whether the shard or its node was removed from the cluster.
    #[must_use]
    pub fn is_gone(&self, peer: Peer) -> bool {
        self.nodes.get(node_of(peer)).is_some_and(|node| node.peer.len() <= peer.shard().0.into())
    }

    /// The shards of the node at `place`.
    pub fn peers_of(&self, place: usize) -> impl Iterator<Item = Peer> + Clone + use<> {
        let shards = self.nodes.get(place).map_or(0, |node| node.peer.len());
        (0..shards).map(move |shard| peer_of(place, ShardId(shard as u16)))
    }

    /// A shard's client address.
    #[must_use]
    pub fn native(&self, peer: Peer) -> Option<SocketAddr> {
        let node = self.nodes.get(node_of(peer))?;
        node.native.get((peer.0 % SHARDS_PER_NODE) as usize).copied()
    }

    /// The node whose certificate bears this name.
    #[must_use]
    pub fn certified(&self, name: &str) -> Option<&TopologyNode> {
        self.nodes.iter().find(|node| node.certified.as_deref() == Some(name))
    }

    /// The index of the node with this id, if it is listed.
    #[must_use]
    pub fn place_of(&self, node_id: &[u8; 16]) -> Option<usize> {
        self.nodes.iter().position(|node| node.node_id == *node_id)
    }

    /// The list with one more node. `replaces` is the index of a node that has lost its data: that node is removed, so
    /// the new one may take its addresses.
    ///
    /// # Errors
    /// The node is already listed, conflicts with a listed node, or does not fit this cluster.
    pub fn joined(
        &self,
        mut node: TopologyNode,
        replaces: Option<usize>,
    ) -> Result<Topology, TopologyError> {
        if let Some(place) = self.place_of(&node.node_id) {
            let node_id = u128::from_be_bytes(node.node_id);
            return Err(TopologyError::Joined { node_id, place });
        }
        if self.nodes.len() >= NODES_MAX {
            return Err(TopologyError::Full { max: NODES_MAX });
        }
        let shards = node.peer.len();
        if !(1..=SHARDS_PER_NODE as usize).contains(&shards) || shards != node.native.len() {
            return Err(TopologyError::Shards { shards });
        }
        node.resize = self.resized_to(shards);
        let mut new = self.clone();
        if let Some(replaced) = replaces.and_then(|place| new.nodes.get_mut(place)) {
            replaced.remove();
        }
        new.check_addresses(&node)?;
        new.check_certificate(&node)?;
        new.nodes.push(node);
        Ok(new)
    }

    /// Whether `node` names another zone than its entry in the list.
    #[must_use]
    pub fn changes_zone(&self, node: &TopologyNode) -> bool {
        let listed = self.place_of(&node.node_id).map(|place| &self.nodes[place]);
        listed.is_some_and(|listed| listed.az != node.az)
    }

    /// Returns the node list in which the existing entry of `node` is updated to the addresses and the zone of `node`.
    /// The entry keeps its certificate name.
    ///
    /// # Errors
    /// The node is not in the cluster, or other nodes could not reach it at the new addresses.
    pub fn moved(&self, node: &TopologyNode) -> Result<Topology, TopologyError> {
        let node_id = u128::from_be_bytes(node.node_id);
        let place = self.place_of(&node.node_id).filter(|place| !self.nodes[*place].is_gone());
        let place = place.ok_or(TopologyError::Gone { node_id })?;
        let (shards, expected) = (node.peer.len(), self.nodes[place].peer.len());
        if shards != node.native.len() {
            return Err(TopologyError::Shards { shards });
        }
        self.check_resize(place, shards)?;
        self.check_addresses(node)?;
        let mut new = self.clone();
        let listed = &mut new.nodes[place];
        listed.location = listed.next_location(node);
        (listed.native, listed.peer) = (node.native.clone(), node.peer.clone());
        if shards != expected {
            listed.resize = self.resized_to(shards);
        }
        if self.changes_zone(node) {
            (listed.first_az, listed.az) = (Some(listed.handshake_az()), node.az);
        }
        listed.moves += 1;
        Ok(new)
    }

    /// Checks that no other node has this node's certificate name. Peer links identify a node by that name, so only one
    /// of two nodes with the same name could ever connect.
    ///
    /// # Errors
    /// Another node has the same certificate name.
    pub fn check_certificate(&self, node: &TopologyNode) -> Result<(), TopologyError> {
        let Some(name) = &node.certified else { return Ok(()) };
        let other = self.certified(name).filter(|other| other.node_id != node.node_id);
        match other.and_then(|other| other.native.first()) {
            Some(&holder) => Err(TopologyError::CertificateTaken { name: name.clone(), holder }),
            None => Ok(()),
        }
    }

    /// Checks that other nodes could connect to the addresses of `node`.
    pub(crate) fn check_reachable(&self, node: &TopologyNode) -> Result<(), TopologyError> {
        let mut others = self.current().filter(|other| other.node_id != node.node_id);
        let loopback = others.any(|other| other.peer.iter().all(|at| at.ip().is_loopback()));
        let is_bad = |at: &&SocketAddr| {
            at.port() == 0 || at.ip().is_unspecified() || (at.ip().is_loopback() && !loopback)
        };
        let bad = node.native.iter().chain(&node.peer).find(is_bad);
        bad.map_or(Ok(()), |&address| Err(TopologyError::Unreachable { address }))
    }

    /// Checks that the node's addresses are reachable, and that no other node has one of them.
    fn check_addresses(&self, node: &TopologyNode) -> Result<(), TopologyError> {
        let others =
            || self.nodes.iter().filter(|other| !other.is_gone() && other.node_id != node.node_id);
        self.check_reachable(node)?;
        for address in node.native.iter().chain(&node.peer).copied() {
            let has = |other: &&TopologyNode| {
                other.native.contains(&address) || other.peer.contains(&address)
            };
            if let Some(other) = others().find(has) {
                let node_id = u128::from_be_bytes(other.node_id);
                let place = self.place_of(&other.node_id).unwrap_or(0);
                return Err(TopologyError::AddressTaken { address, node_id, place });
            }
        }
        Ok(())
    }

    /// The list with the node at `place` permanently removed.
    ///
    /// # Errors
    /// No node has this index, or the node was already removed.
    pub fn struck_out(&self, place: usize) -> Result<Topology, TopologyError> {
        let mut new = self.clone();
        let node = new.nodes.get_mut(place).filter(|node| !node.is_gone());
        let Some(node) = node else {
            let node_id = self.nodes.get(place).map_or(0, |node| u128::from_be_bytes(node.node_id));
            return Err(TopologyError::Gone { node_id });
        };
        node.struck_out = node.native.first().copied();
        node.remove();
        Ok(new)
    }

    /// Whether the entry at the index `place` is only a duplicate of a removed node's entry. Stored lists of version 1
    /// have such duplicates, and an index is never reused.
    #[must_use]
    pub fn is_echo(&self, place: usize) -> bool {
        self.nodes.get(place).is_some_and(|node| self.place_of(&node.node_id) != Some(place))
    }

    /// Merges two lists. Each index takes the later entry, and the higher cluster version wins.
    ///
    /// # Errors
    /// The lists belong to different clusters, or have different nodes at the same index.
    pub fn merged(&self, other: &Topology) -> Result<Topology, TopologyError> {
        if self.cluster_id != other.cluster_id {
            let [expected, found] = [self, other].map(|list| u128::from_be_bytes(list.cluster_id));
            return Err(TopologyError::OtherCluster { expected, found });
        }
        let both = || self.nodes.iter().zip(&other.nodes);
        if let Some(place) = both().position(|(here, there)| here.node_id != there.node_id) {
            return Err(TopologyError::Rewritten { place });
        }
        let longer = if self.nodes.len() < other.nodes.len() { other } else { self };
        let rest = &longer.nodes[self.nodes.len().min(other.nodes.len())..];
        let later = both().map(|(here, there)| here.later(there));
        Ok(Topology {
            cluster_id: self.cluster_id,
            version: self.version.max(other.version),
            secured: self.secured || other.secured,
            lineage: if self.lineage.is_empty() { other } else { self }.lineage.clone(),
            leadership: self.leadership.later(&other.leadership),
            settings: (&self.settings).max(&other.settings).clone(),
            nodes: later.chain(rest.iter().cloned()).collect(),
        })
    }

    /// A non-zero hash of the list. Nodes compare it to detect different lists without sending them.
    #[must_use]
    pub fn mark(&self) -> u64 {
        Digest::of(&self.cluster_id, &self.to_json()).0 as u64 | 1
    }

    /// Encodes the list for other nodes.
    #[must_use]
    pub fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("plain data serializes")
    }

    /// Parses the result of [`Topology::to_json`].
    pub fn from_json(json: &[u8]) -> serde_json::Result<Topology> {
        serde_json::from_slice(json)
    }

    /// A version number of the list, which counts its joins, changed entries and removals. Of two lists, the newer one
    /// has the higher number.
    #[must_use]
    pub fn age(&self) -> u64 {
        let changes = |node: &TopologyNode| u64::from(node.moves) + u64::from(node.location.serial);
        let moves: u64 = self.current().map(changes).sum();
        // The sum `moves` leaves out removed nodes, so a removal can lower it. Each removal therefore adds 2^32, to
        // make sure that the total still grows.
        self.nodes.len() as u64 + moves + ((self.former().count() as u64) << 32)
    }

    /// The nodes that have left the cluster.
    pub fn former(&self) -> impl Iterator<Item = &TopologyNode> {
        self.nodes.iter().filter(|node| node.is_gone())
    }

    /// Nodes that are in the cluster.
    fn current(&self) -> impl Iterator<Item = &TopologyNode> {
        self.nodes.iter().filter(|node| !node.is_gone())
    }

    /// The lowest shard count of any node in the cluster.
    #[must_use]
    pub fn shards(&self) -> usize {
        self.current().map(|node| node.peer.len()).min().unwrap_or(0)
    }

    /// The number of availability zones that have a node.
    #[must_use]
    pub fn azs(&self) -> u16 {
        let mut azs: Vec<u16> = self.current().map(|node| node.az).collect();
        azs.sort_unstable();
        azs.dedup();
        azs.len() as u16
    }

    /// The system group's initial members: one on shard 0 of each of the first three nodes.
    #[must_use]
    pub fn system_founders(&self) -> Vec<(MemberId, Peer, Az)> {
        let founders = self.nodes.iter().take(FOUNDERS).enumerate();
        let founder = |(place, node): (usize, &TopologyNode)| {
            // The member id is a hash of the cluster's id and the node's id, so all nodes compute the same id without
            // communicating.
            let id = Digest::of(&self.cluster_id, &node.node_id).0 as u64;
            (MemberId(id | 1), peer_of(place, ShardId(0)), Az(node.handshake_az()))
        };
        founders.map(founder).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn topology(azs: &[u16]) -> Topology {
        let address = |port: u16| vec![SocketAddr::from(([127, 0, 0, 1], port))];
        let node = |(place, az): (usize, &u16)| TopologyNode {
            node_id: [place as u8; 16],
            az: *az,
            certified: None,
            native: address(1000 + place as u16),
            peer: address(2000 + place as u16),
            struck_out: None,
            first_az: None,
            location: Default::default(),
            resize: Default::default(),
            moves: 0,
        };
        Topology {
            cluster_id: [7; 16],
            version: ClusterVersion::NEWEST,
            secured: false,
            leadership: Default::default(),
            settings: Default::default(),
            lineage: Default::default(),
            nodes: azs.iter().enumerate().map(node).collect(),
        }
    }

    #[test]
    fn numbers_name_addresses() {
        let topology = topology(&[0, 1, 2]);
        let peer = peer_of(2, ShardId(0));
        assert_eq!(topology.native(peer), Some(SocketAddr::from(([127, 0, 0, 1], 1002))));
        assert_eq!(topology.native(peer_of(3, ShardId(0))), None);
        assert_eq!(topology.peers().count(), 3);
        assert_eq!(topology.azs(), 3);
    }

    #[test]
    fn a_node_joins_in_a_place_of_its_own() {
        let node = |n: u8, port: u16| TopologyNode {
            node_id: [n; 16],
            az: 0,
            certified: None,
            native: vec![SocketAddr::from(([127, 0, 0, 1], port))],
            peer: vec![SocketAddr::from(([127, 0, 0, 1], port + 1000))],
            struck_out: None,
            first_az: None,
            location: Default::default(),
            resize: Default::default(),
            moves: 0,
        };
        let three = topology(&[0, 1, 2]);
        let four = three.joined(node(9, 1003), None).unwrap();
        assert_eq!(three.merged(&four), Ok(four.clone()));
        assert_eq!(four.merged(&three), Ok(four.clone()));
        assert_eq!(four.place_of(&[9; 16]), Some(3));
        let joined = four.joined(node(9, 1004), None);
        assert!(matches!(joined, Err(TopologyError::Joined { place: 3, .. })));
        let taken = four.joined(node(10, 1001), None);
        assert!(matches!(taken, Err(TopologyError::AddressTaken { place: 1, .. })), "{taken:?}");
        let other = Topology { cluster_id: [8; 16], ..three.clone() };
        assert!(matches!(other.merged(&three), Err(TopologyError::OtherCluster { .. })));
        let mut rewritten = four.clone();
        rewritten.nodes[1].node_id = [77; 16];
        assert_eq!(rewritten.merged(&three), Err(TopologyError::Rewritten { place: 1 }));
    }

    #[test]
    fn a_node_that_changes_its_zone_is_greeted_as_before() {
        let three = topology(&[0, 1, 2]);
        let in_zone = |az| TopologyNode { az, ..three.nodes[1].clone() };
        let twice = three.moved(&in_zone(7)).unwrap().moved(&in_zone(0)).unwrap();
        assert_eq!((twice.nodes[1].az, twice.azs()), (0, 2));
        assert_eq!(three.merged(&twice), Ok(twice.clone()));
        let expected = |list: &Topology| list.peers().nth(1).unwrap().0.expected;
        assert_eq!(expected(&twice), expected(&three));
        assert_eq!(twice.system_founders(), three.system_founders());
    }

    #[test]
    fn a_node_that_lost_its_data_is_another_one() {
        let three = topology(&[0, 1, 2]);
        let again = TopologyNode { node_id: [9; 16], ..three.nodes[1].clone() };
        assert!(three.joined(again.clone(), None).is_err(), "the addresses are the old one's");
        let four = three.joined(again.clone(), Some(1)).unwrap();
        assert_eq!(four.native(peer_of(1, ShardId(0))), None);
        assert_eq!(four.native(peer_of(3, ShardId(0))), Some(again.native[0]));
        assert_eq!((four.peers().count(), four.azs(), four.shards()), (3, 3, 1));
    }

    #[test]
    fn a_node_cannot_join_with_the_certificate_of_one_that_it_does_not_replace() {
        let mut two = topology(&[0, 1]);
        two.nodes[0].certified = Some("a".to_owned());
        let certified = two.nodes[0].certified.clone();
        let node = TopologyNode { certified, ..topology(&[0, 1, 2]).nodes[2].clone() };
        let refused = two.joined(node.clone(), None);
        assert!(matches!(refused, Err(TopologyError::CertificateTaken { .. })), "{refused:?}");
        assert!(two.joined(node.clone(), Some(1)).is_err());
        assert!(two.joined(node.clone(), Some(0)).is_ok());
        assert!(two.struck_out(0).unwrap().joined(node, None).is_ok());
    }

    #[test]
    fn a_removed_node_stays_removed_after_a_merge_and_its_addresses_are_free() {
        let two = topology(&[0, 1]);
        let struck = two.struck_out(1).unwrap();
        assert_eq!((struck.peers().count(), struck.nodes.len()), (1, 2));
        assert_eq!(struck.nodes[1].struck_out, Some(two.nodes[1].native[0]));
        assert!(matches!(struck.struck_out(1), Err(TopologyError::Gone { .. })));
        assert!(struck.struck_out(7).is_err());
        let node = TopologyNode { node_id: [9; 16], ..two.nodes[1].clone() };
        let joined = struck.joined(node, None).unwrap();
        assert_eq!(two.merged(&joined), Ok(joined));
    }

    /// The history of a list under operators' changes.
    fn grown(steps: &[u8]) -> Vec<Topology> {
        let mut lists = vec![topology(&[0, 1, 2])];
        for (number, step) in steps.iter().enumerate() {
            let last = lists.last().unwrap();
            let place = usize::from(*step / 8) % last.nodes.len();
            let port = 3000 + number as u16;
            let node = TopologyNode {
                node_id: [100 + number as u8; 16],
                native: vec![SocketAddr::from(([127, 0, 0, 1], port))],
                peer: vec![SocketAddr::from(([127, 0, 0, 1], port + 1000))],
                ..topology(&[1]).nodes[0].clone()
            };
            let next = match step % 8 {
                0..2 => last.joined(node, None),
                2 => last.joined(node, Some(place)),
                3 => last.relocated(&TopologyNode { node_id: last.nodes[place].node_id, ..node }),
                4..7 => last.struck_out(place),
                _ => Ok(Topology { version: ClusterVersion(last.version.0 + 1), ..last.clone() }),
            };
            lists.extend(next);
        }
        lists
    }

    proptest! {
        #[test]
        fn merging_is_the_same_in_any_order_and_loses_nothing(
            steps in proptest::collection::vec(any::<u8>(), 1..12),
            chosen in any::<[prop::sample::Index; 3]>(),
        ) {
            let lists = grown(&steps);
            let [a, b, c] = chosen.map(|index| index.get(&lists).clone());
            let merge = |a: &Topology, b: &Topology| a.merged(b).unwrap();
            let ab = merge(&a, &b);
            prop_assert_eq!(&ab, &merge(&b, &a));
            prop_assert_eq!(merge(&ab, &c), merge(&a, &merge(&b, &c)));
            prop_assert_eq!(&merge(&a, &a), &a);
            prop_assert_eq!(&merge(&ab, &a), &ab);
            prop_assert!(ab.version >= a.version && ab.nodes.len() >= a.nodes.len());
            for (place, node) in a.nodes.iter().enumerate() {
                prop_assert!(!node.is_gone() || ab.nodes[place].is_gone());
                prop_assert!(node.struck_out.is_none() || ab.nodes[place].struck_out.is_some());
            }
            prop_assert_eq!(ab == a, ab.mark() == a.mark());
            prop_assert!(ab.age() >= a.age());
        }
    }
}
