//! Which replicas are complete and caught up, for `/ready` and `admin can-stop`.
//!
//! A replica counts
//! only if its own shard and its leader agree on it, so a shard that does not respond never causes a wrong "yes".

mod judge;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::Duration;

use forebay_core::liveness::{Peer, SHARDS_PER_NODE};
use forebay_net::admin::{AdminAnswer, AdminCommand, GroupDescription};
use forebay_net::client::availability::lock;
use forebay_net::replication::Topology;

use crate::admin_client::{ask, describe};
use crate::exit::Exit;

pub(crate) use judge::Objections;

/// A replica is caught up if it has what its group had chosen this long ago.
const LAG: Duration = Duration::from_secs(1);
const NODES_AT_ONCE: usize = 16;

/// The replicas of a cluster, as their shards describe them.
pub struct Census<'a> {
    list: &'a Topology,
    /// By group, each with its shard.
    groups: BTreeMap<u64, Vec<(u32, GroupDescription)>>,
    /// The places of the nodes with a shard that has not responded.
    silent: BTreeSet<usize>,
    /// Each group's chosen slot in the previous census.
    earlier: BTreeMap<u64, u64>,
    /// The system group's leader cannot place lost replicas at the moment.
    are_rebuilds_blocked: bool,
}

/// A node's place in the list, and where to reach its shards.
pub(crate) type Source<'a> = (usize, &'a [SocketAddr]);

fn place_of(shard: u32) -> usize {
    (shard / SHARDS_PER_NODE) as usize
}

/// Every node of the cluster, at its listed addresses.
pub fn sources(list: &Topology) -> Vec<Source<'_>> {
    let nodes = list.nodes.iter().enumerate().filter(|(_, node)| !node.is_gone());
    nodes.map(|(place, node)| (place, &node.native[..])).collect()
}

/// Judges a census. Under writes a follower is always a little behind, so objections count only if a second census
/// has them too, measured against the slots of the first.
pub fn check(
    list: &Topology,
    sources: &[Source<'_>],
    judge: impl Fn(&Census<'_>) -> Objections,
) -> Objections {
    let mut first = Census::take(list, sources);
    // Just after a node's start, its own absence may still block the rebuilds, so both censuses must say so.
    let was_blocked = std::mem::take(&mut first.are_rebuilds_blocked);
    if judge(&first).is_empty() {
        return Objections::default();
    }
    let earlier = first.into_chosen_slots();
    std::thread::sleep(LAG);
    let second = Census::take(list, sources);
    let are_rebuilds_blocked = was_blocked && second.are_rebuilds_blocked;
    judge(&Census { earlier, are_rebuilds_blocked, ..second })
}

impl<'a> Census<'a> {
    fn new(list: &'a Topology) -> Census<'a> {
        let (groups, silent, earlier) = Default::default();
        Census { list, groups, silent, earlier, are_rebuilds_blocked: false }
    }

    /// Asks the shards of these nodes.
    pub(crate) fn take(list: &'a Topology, sources: &[Source<'_>]) -> Census<'a> {
        let (census, queue) = (Mutex::new(Census::new(list)), Mutex::new(sources.iter().copied()));
        let next = || lock(&queue).next();
        std::thread::scope(|scope| {
            for _ in 0..sources.len().min(NODES_AT_ONCE) {
                scope.spawn(|| {
                    while let Some(source) = next() {
                        if !take_node(list, source, &census) {
                            lock(&census).silent.insert(source.0);
                        }
                    }
                });
            }
        });
        census.into_inner().expect("the scope passes a panic on")
    }

    fn add(&mut self, shard: u32, replica: GroupDescription) {
        self.groups.entry(replica.group).or_default().push((shard, replica));
    }

    fn into_chosen_slots(self) -> BTreeMap<u64, u64> {
        let groups = self.groups.into_iter();
        groups.filter_map(|(id, replicas)| Some((id, leader(&replicas)?.1.chosen_slot))).collect()
    }
}

fn leader(replicas: &[(u32, GroupDescription)]) -> Option<&(u32, GroupDescription)> {
    replicas.iter().filter(|(_, it)| it.lease).max_by_key(|(_, it)| it.ballot)
}

/// Returns whether all shards of the node have responded.
fn take_node(list: &Topology, (place, shards): Source<'_>, census: &Mutex<Census<'_>>) -> bool {
    // Another node may have taken over the address. A node that is stopping is as good as gone.
    let found = shards.first().and_then(|first| describe(*first).ok());
    if found.is_none_or(|it| it.node_id != list.nodes[place].node_id || it.instance.is_stopping) {
        return false;
    }
    let mut is_complete = true;
    for (Peer(shard), address) in list.peers_of(place).zip(shards) {
        match ask(*address, &AdminCommand::Groups) {
            Ok(AdminAnswer::Groups(replicas)) => {
                let is_blocked = replicas.iter().any(|it| it.group == 0 && it.lease)
                    && matches!(
                        ask(*address, &AdminCommand::Moves),
                        Ok(AdminAnswer::Moves(moves)) if moves.rebuilds_blocked_by.is_some()
                    );
                let mut census = lock(census);
                census.are_rebuilds_blocked |= is_blocked;
                replicas.into_iter().for_each(|replica| census.add(shard, replica));
            }
            // Each further shard could take a timeout too.
            Err(failure) if failure.exit == Exit::Unreachable => return false,
            _ => is_complete = false,
        }
    }
    is_complete
}
