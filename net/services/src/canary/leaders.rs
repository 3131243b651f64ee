//! Keeps a partition of the canary's table led by each shard.
//!
//! Failovers and the rebalancer move leadership without regard to tables, and a shard that leads none of the canary's
//! partitions gets no write from it. So the canary hands such a shard one from a shard that has two. The rebalancer
//! leaves a group alone for a minute after it has moved it, and restores its balance with another group.

use std::net::SocketAddr;

use forebay_core::liveness::Peer;

use super::{Environment, Survey};

/// A partition of the canary's table.
#[derive(Clone, Debug)]
pub(super) struct Partition {
    pub(super) group: u64,
    /// The shard that led it when the canary last used it.
    pub(super) leader: SocketAddr,
    pub(super) members: Vec<Peer>,
}

fn running_shards(survey: &Survey) -> impl Iterator<Item = (SocketAddr, Peer)> {
    let up = survey.nodes.iter().filter(|node| !node.is_down);
    up.flat_map(|node| node.shards.iter().copied().zip(node.peers.iter().copied()))
}

/// The running shards that lead none of the partitions.
pub(super) fn without_partition(
    survey: &Survey,
    partitions: &[Partition],
) -> impl Iterator<Item = (SocketAddr, Peer)> {
    running_shards(survey).filter(|(at, _)| !partitions.iter().any(|it| it.leader == *at))
}

/// Asks for the transfers. A refusal is harmless: the next call sees what is still missing.
pub(super) fn spread(
    environment: &dyn Environment,
    survey: &Survey,
    mut partitions: Vec<Partition>,
) {
    let shards = Vec::from_iter(running_shards(survey));
    let (addresses, peers): (Vec<_>, Vec<_>) = without_partition(survey, &partitions).unzip();
    let (leading, before) = (environment.are_leading(&addresses), partitions.clone());
    for (shard, is_leading) in addresses.into_iter().zip(peers).zip(leading) {
        // A shard that leads nothing serves no writes, and may be draining or about to stop.
        if is_leading {
            assign(&mut partitions, shard, &shards, &mut Vec::new());
        }
    }
    for (old, new) in before.iter().zip(&partitions).filter(|(old, new)| old.leader != new.leader) {
        if let Some((_, to)) = shards.iter().find(|(at, _)| *at == new.leader) {
            environment.move_leader(old.leader, old.group, *to);
        }
    }
}

/// Finds a partition for the shard: one whose leader has another, or can get another in the same way. This is the
/// search for an augmenting path in a bipartite matching. `tried` are the partitions on the paths so far.
fn assign(
    partitions: &mut [Partition],
    (at, peer): (SocketAddr, Peer),
    shards: &[(SocketAddr, Peer)],
    tried: &mut Vec<usize>,
) -> bool {
    let is_candidate = |it: &Partition| it.leader != at && it.members.contains(&peer);
    let candidates = (0..partitions.len()).filter(|index| is_candidate(&partitions[*index]));
    let is_only = |leader| partitions.iter().filter(|it| it.leader == leader).count() == 1;
    let mut candidates: Vec<_> =
        candidates.map(|index| (is_only(partitions[index].leader), index)).collect();
    candidates.sort_unstable();
    for (is_only, index) in candidates {
        if tried.contains(&index) {
            continue;
        }
        tried.push(index);
        let leader = shards.iter().find(|(other, _)| *other == partitions[index].leader);
        if !is_only || leader.is_some_and(|leader| assign(partitions, *leader, shards, tried)) {
            partitions[index].leader = at;
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_gets_a_partition_through_a_third_one_but_never_at_anothers_cost() {
        let shards =
            [0, 1, 2, 3].map(|n| (SocketAddr::from(([10, 0, 0, n], 4700)), Peer(n.into())));
        // Shards 0 and 3 are in one zone, and so share no group.
        let after = |leaders: &[usize]| {
            let partition = |(group, leader): (u64, &usize)| {
                let members = [if group < 2 { 0 } else { 3 }, 1, 2].map(Peer).to_vec();
                Partition { group, leader: shards[*leader].0, members }
            };
            let mut partitions: Vec<_> = (0..).zip(leaders).map(partition).collect();
            assign(&mut partitions, shards[0], &shards, &mut Vec::new());
            let place =
                |it: &Partition| shards.iter().position(|(at, _)| *at == it.leader).unwrap();
            partitions.iter().map(place).collect::<Vec<_>>()
        };
        assert_eq!(after(&[1, 2, 2, 3]), [1, 0, 2, 3]);
        assert_eq!(after(&[1, 2, 3, 3]), [0, 2, 1, 3]);
        assert_eq!(after(&[1, 2, 3]), [1, 2, 3]);
    }
}
