//! A cluster's nodes, and which of them are down.

use std::net::SocketAddr;

use forebay_core::liveness::Peer;

/// A member of the cluster, or a standalone node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SurveyedNode {
    /// `HOST:PORT` of its first shard, with its host name if that is known.
    pub label: String,
    /// The client addresses of its shards; at least one.
    pub shards: Vec<SocketAddr>,
    /// The same shards as members of groups; none if it is standalone.
    pub peers: Vec<Peer>,
    /// None if it is standalone.
    pub zone: Option<u16>,
    /// It does not respond, and no node that does has heard from it. A node that only some cannot reach is not down.
    pub is_down: bool,
}

impl SurveyedNode {
    /// Its name as an endpoint.
    pub fn name(&self) -> String {
        format!("node {}", self.label)
    }
}

/// A cluster's nodes, as one of them lists them.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    /// At least one.
    pub nodes: Vec<SurveyedNode>,
    /// The index of the first node that responded.
    pub first: usize,
    /// The shard that leads the system group, if one is known.
    pub system_leader: Option<SocketAddr>,
}

impl Survey {
    /// The node that has this shard.
    pub fn node_of(&self, shard: SocketAddr) -> Option<&SurveyedNode> {
        self.nodes.iter().find(|node| node.shards.contains(&shard))
    }

    /// The first shard of each node.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|node| node.shards[0]).collect()
    }
}
