//! One node dies and returns, in a cluster of any size. Only the groups that it led may get another leader, and in
//! the end only shard 0 may have a link that no group needs.

use std::collections::BTreeMap;

use forebay_core::ids::{Ballot, GroupId};
use forebay_core::liveness::Peer;
use forebay_storage::sim_disk::SimRandom;

use super::node::Node;
use super::plan::{FIRST_FAULT_NANOS, Fault, HEALED_BEFORE_END_NANOS, Plan, Planned};
use super::world::World;
use super::{FailureKind, between, mixed};

const SECOND: u64 = 1_000_000_000;

/// Each group's leader: its shard, that shard's process, and its ballot.
#[derive(Debug, Default)]
pub(super) struct Leaders(BTreeMap<GroupId, (usize, u32, Ballot)>);

impl Plan {
    /// The outage may or may not last until the node's replicas are replaced.
    pub(super) fn draw_outage(seed: u64, nodes: usize, nanos: u64) -> Plan {
        let mut random = SimRandom::new(mixed(seed, 0x6f75_7461_6765));
        let at = FIRST_FAULT_NANOS + between(&mut random, SECOND / 2, SECOND);
        let nanos = between(&mut random, 2 * SECOND, nanos - HEALED_BEFORE_END_NANOS - at);
        // The first three nodes have the system group.
        let among = if random.chance(1, 2) { 3 } else { nodes };
        let node = random.below(among);
        let fault = if random.chance(1, 2) {
            Fault::Kill { place: node }
        } else {
            Fault::PowerCut { node }
        };
        Plan { faults: vec![Planned { at, nanos, fault }] }
    }
}

/// A link outside the backbone to a shard with which this one shares no group.
fn needless_link(node: &Node) -> Option<String> {
    let replication = node.shard.as_ref()?.replication().filter(|_| node.part.0 > 0)?;
    let members =
        replication.members.statuses().flat_map(|status| replication.members_of(status.ordinal));
    let needed: Vec<Peer> =
        members.map(|it| it.peer).chain([replication.me().peer.first_shard()]).collect();
    let mut peers = node.topology.as_ref()?.peers().map(|(info, _)| Peer(info.expected.peer));
    let peer = peers.find(|peer| replication.mesh.links.is_up(*peer) && !needed.contains(peer))?;
    Some(format!("node {} keeps a link to peer {} without a common group", node.number, peer.0))
}

impl World {
    /// Fails the run if a leader whose process lives has lost its ballot.
    pub(super) fn look_at_leaders(&mut self) {
        if !self.options.outage || self.now < FIRST_FAULT_NANOS {
            return;
        }
        let mut deposed = None;
        for node in &self.nodes {
            let replication = node.shard.as_ref().and_then(|shard| shard.replication());
            for status in
                replication.into_iter().flat_map(|it| it.members.statuses()).filter(|it| it.serves)
            {
                let leader = (node.number, node.shell.incarnation, status.figures.promised);
                let before = self.leaders.0.insert(status.group, leader).filter(|it| *it != leader);
                let alive = before.filter(|it| self.nodes[it.0].shell.incarnation == it.1);
                deposed = deposed.or(alive.map(|it| (status.group, it.0)));
            }
        }
        if let Some((group, number)) = deposed {
            let message =
                format!("group {group} held an election while its leader, node {number}, lived");
            self.fail(FailureKind::Election, message);
        }
    }

    /// A link that should be closed by the end of the run.
    pub(super) fn what_stays_linked(&self) -> Option<String> {
        self.nodes.iter().filter(|_| self.options.outage).find_map(needless_link)
    }
}
