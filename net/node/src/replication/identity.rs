//! A shard's identity, in a cluster or on a standalone node.

use forebay_core::digest::Digest;
use forebay_core::ids::{GroupId, ShardId};
use forebay_core::liveness::Peer;
use forebay_core::paxos::{Az, Configuration, MemberId};

use super::peer_of;
use crate::link::NOBODY;

/// Which shard of which cluster this is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicationIdentity {
    /// The cluster.
    pub cluster_id: [u8; 16],
    /// The node.
    pub node_id: [u8; 16],
    /// The shard's number in the cluster.
    pub peer: Peer,
    /// Its number on the node.
    pub shard: u16,
    /// Where the node stands.
    pub az: u16,
}

impl ReplicationIdentity {
    /// A standalone node's shard. It is numbered as in the first node of a cluster, which the node may become.
    #[must_use]
    pub fn alone(node_id: [u8; 16], shard: ShardId) -> ReplicationIdentity {
        let peer = peer_of(0, shard);
        ReplicationIdentity { cluster_id: NOBODY, node_id, peer, shard: shard.0, az: 0 }
    }

    /// The only member of a group that begins here: as random as the node's id and the group's.
    #[must_use]
    pub fn sole_member(&self, group: GroupId) -> (MemberId, Configuration) {
        let id = MemberId(Digest::of(&self.node_id, &group.0.to_be_bytes()).0 as u64 | 1);
        let sole = Configuration::bootstrap(&[(id, self.peer, Az(self.az))], 1);
        (id, sole.expect("it keeps state"))
    }
}
