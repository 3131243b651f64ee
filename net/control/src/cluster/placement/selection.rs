//! Selects the shards for new members. It picks the least loaded shards among those that the rules for zones allow.
//!
//! A group's members are kept [aligned](crate::cluster::balance): on nodes with equal shard counts, they are on shards
//! with the same number. That limits the number of other shards with which a shard shares groups. Alignment is given up
//! if it would put a member on a dead shard, or on one with a full disk. The system group's members stay on shard 0,
//! because every client looks for them there.

use forebay_core::ids::{GroupId, ShardId};
use forebay_core::liveness::Peer;
use forebay_core::paxos::{Az, Member};

use super::{MEMBERS_WANTED, Node, Placement, node_of, peer_of};
use crate::cluster::balance::ZoneRule;

impl Placement {
    /// Sets up placement for a standalone node with this many shards.
    pub(crate) fn set_standalone(&mut self, shards: u16) {
        self.health.nodes = vec![Node { az: Az(0), shards }];
        self.balance.set_nodes([(Az(0), shards)].into_iter());
    }

    /// The best shard for a new member of the group, and its zone. `dead` is the member to replace, if it is still
    /// listed. `left` has the voters that remain. None if no shard is suitable.
    pub(super) fn choose(
        &self,
        id: GroupId,
        dead: Option<Member>,
        left: &[Member],
    ) -> Option<(Peer, Az)> {
        self.choose_with(id, dead, left, true)
    }

    /// Whether a shard for the group's new member would be found if there were no limit on how full a disk may get.
    pub(super) fn lacks_only_space(
        &self,
        id: GroupId,
        dead: Option<Member>,
        left: &[Member],
    ) -> bool {
        self.limits_space(id) && self.choose_with(id, dead, left, false).is_some()
    }

    fn choose_with(
        &self,
        id: GroupId,
        dead: Option<Member>,
        left: &[Member],
        limits_space: bool,
    ) -> Option<(Peer, Az)> {
        let is_shared = |az: Az| left.iter().any(|member| member.az == az);
        let rule = self.zones.rule_of(id, &self.balance.layout);
        let is_pair = |az: Az| rule == ZoneRule::Pairs && is_shared(az);
        let (beside, means) = (
            Vec::from_iter(left.iter().map(|it| it.peer)),
            self.balance.loads.means(&self.balance.layout),
        );
        let replaces_stalled = self.replaces_stalled(id, dead);
        let shard_on = |place: usize| {
            // Some rebuilds may fill a disk only up to `FILL_PERCENT_MAX`: those that replace a member whose disk is
            // full or hangs, and those that put a second voter into a zone. The system group is exempt, because it is
            // small, and all other groups depend on it.
            let is_limited = limits_space
                && id != GroupId::SYSTEM
                && (replaces_stalled || is_pair(self.health.nodes[place].az));
            if is_limited && self.awaits_sizes(id) {
                return None;
            }
            let limit = is_limited.then(|| self.balance.space_within_limit(place, id));
            let has_space = |peer: &Peer| limit.as_ref().is_none_or(|allows| allows(*peer));
            let own = dead.filter(|it| node_of(it.peer) == place && self.stays_on_shard(it));
            if let Some(own) = own {
                // Skip the dead member's shard if the group has lost contact with it, because the group would not reach
                // a new member there either. There is a second reason: the shard may be just returning, and may have
                // missed the split that created this group. When the shard applies that split, it must create its
                // original member of the group, and a new member there would prevent that.
                Some(own.peer).filter(has_space).filter(|_| !self.health.is_lost_to(left, &own))
            } else if id == GroupId::SYSTEM {
                Some(peer_of(place, self.groups[&id].shard)).filter(has_space)
            } else {
                let is_usable = |peer| {
                    !self.health.is_down(peer) && !self.is_occupied(id, peer) && has_space(&peer)
                };
                self.balance.best_shard(place, &beside, means, is_usable)
            }
        };
        let rank = |(peer, az): &(Peer, Az)| {
            // Prefer the dead member's zone. The exception is when two voters may share a zone, and a remaining voter
            // is already in that zone. If the new member went there too, and the dead member returned, the zone would
            // have three voters.
            let wrong_zone = dead.is_some_and(|dead| (dead.az == *az) == is_pair(*az));
            let drains = self.balance.layout.drains(node_of(*peer));
            let leaves = drains || self.maintenance.covers(*peer, &self.balance.layout);
            let misfits = self.balance.layout.misfits(*peer, &beside);
            (leaves, is_shared(*az), wrong_zone, misfits, self.groups.members_on(*peer), *peer)
        };
        let nodes = self.health.nodes.iter().enumerate();
        let candidates = nodes.filter_map(|(place, node)| Some((shard_on(place)?, node.az)));
        candidates.filter(|(peer, _)| self.is_free(id, *peer, left, rule)).min_by_key(rank)
    }

    /// Whether a replacement that is placed on the dead member's node must use the dead member's shard, and no other
    /// shard of that node. The reason is that this shard may still have the data: if it is silent while the node's
    /// other shards respond, it may only need longer to replay its WAL. False if the shard has no drive, no longer
    /// exists, or is being drained to reduce its node's shard count.
    fn stays_on_shard(&self, dead: &Member) -> bool {
        self.balance.layout.is_kept(dead.peer) && !self.absences.is_driveless(dead.peer)
    }

    #[cfg(test)]
    pub(crate) fn founders(&self, index: usize) -> Vec<(Peer, Az)> {
        self.founders_beside(index, |_| 0)
    }

    /// Chooses the shards for the initial members of a new table's partition with this `index`, and returns each shard
    /// with its zone. `of_table` returns how many members of the same table a shard already has. Shards with fewer are
    /// preferred, because a table's partitions all get their traffic at the same time. The first member in the result
    /// is the first to stand for election, so it normally becomes the leader. The node that comes first rotates with
    /// `index`, which spreads the leaders over the nodes.
    pub(crate) fn founders_beside(
        &self,
        index: usize,
        of_table: impl Fn(Peer) -> u32,
    ) -> Vec<(Peer, Az)> {
        let (balance, places) = (&self.balance, self.founding_nodes(index));
        let numbers = places.iter().map(|place| balance.layout.size(*place)).max().unwrap_or(1);
        let shards =
            |number: u16| places.iter().map(move |place| balance.layout.fold(*place, number));
        let is_unfit = |peer: &Peer| self.health.is_down(*peer) || balance.disks.is_full(*peer);
        let means = balance.loads.means(&balance.layout);
        let rank = |number: &u16| {
            let own: u32 = shards(*number).map(&of_table).sum();
            let load: u64 = shards(*number).map(|peer| balance.loads.pressure(peer, means)).sum();
            (shards(*number).filter(is_unfit).count(), own, load)
        };
        let in_turn = (index..index + usize::from(numbers)).map(|at| at % usize::from(numbers));
        let number = in_turn.map(|at| at as u16).min_by_key(rank).unwrap_or(0);
        let founder = |peer: Peer| {
            let other = || balance.best_shard(node_of(peer), &[], means, |it| !is_unfit(&it));
            let other = is_unfit(&peer).then(other).flatten();
            (other.unwrap_or(peer), self.health.nodes[node_of(peer)].az)
        };
        shards(number).map(founder).collect()
    }

    /// Chooses up to three nodes for a new partition's initial members, and returns their indexes. It prefers the nodes
    /// with the fewest members per shard, as far as the zones allow. Ties and the order of the result rotate with the
    /// partition's `index`.
    fn founding_nodes(&self, index: usize) -> Vec<usize> {
        let nodes = self.health.nodes.len();
        let turn = |place: usize| (place + nodes - index % nodes) % nodes;
        let system = self.groups.get(&GroupId::SYSTEM);
        let mut ranked =
            Vec::from_iter((0..nodes).filter(|place| self.health.nodes[*place].shards > 0));
        ranked.sort_by_cached_key(|&place| {
            // The system group's member is too small to count towards a node's load.
            let has_system = system.is_some_and(|it| it.holders().any(|at| node_of(at) == place));
            let members = u64::from(self.groups.members_from(place, 0) - u32::from(has_system));
            let live = self.live_shards(place);
            (
                live == 0,
                self.balance.layout.drains(place),
                (members << 16) / live.max(1),
                turn(place),
            )
        });
        let mut chosen: Vec<usize> = Vec::with_capacity(MEMBERS_WANTED);
        let rule = self.balance.layout.zone_rule();
        let lost_zones = (rule == ZoneRule::Pairs).then(|| self.balance.layout.lost_zones());
        while chosen.len() < MEMBERS_WANTED {
            let az = |place: &usize| self.health.nodes[*place].az;
            let near = |place: &usize| chosen.iter().filter(|other| az(other) == az(place)).count();
            // If members may share zones, prefer a running node in a zone that already has a member to a node that is
            // down in another zone.
            let unfitness = |place: &usize| {
                let lost_zones = lost_zones.as_ref()?;
                Some((self.live_shards(*place) == 0, lost_zones.contains(&az(place))))
            };
            let allowed = ranked.iter().enumerate().filter(|(_, it)| near(it) < rule.voters_max());
            let best = allowed.min_by_key(|(_, it)| (unfitness(it), near(it) > 0));
            let Some((at, _)) = best else { break };
            chosen.push(ranked.remove(at));
        }
        chosen.sort_by_key(|place| turn(*place));
        chosen
    }

    /// The number of the node's shards that are not down, among those that can hold a new group's initial members.
    fn live_shards(&self, place: usize) -> u64 {
        let shards = (0..self.balance.layout.size(place)).map(ShardId);
        shards.filter(|it| !self.health.is_down(peer_of(place, *it))).count() as u64
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use forebay_core::ids::{Ballot, Slot};
    use forebay_core::message::peer::{GroupReport, Marks, MemberStep};
    use forebay_core::paxos::{Change, Configuration, ConfigurationAt, MemberId};
    use forebay_core::time::Nanos;

    use super::super::{DEAD_AFTER_NANOS, Next};
    use super::*;
    use crate::cluster::balance::Load;

    /// A placement for nodes with these zones and shard counts.
    fn placement(nodes: &[(u16, u16)]) -> Placement {
        let nodes =
            nodes.iter().map(|(az, shards)| Node { az: Az(*az), shards: *shards }).collect();
        let mut placement = Placement::new(DEAD_AFTER_NANOS);
        placement.health.nodes = nodes;
        placement
            .balance
            .set_nodes(placement.health.nodes.iter().map(|node| (node.az, node.shards)));
        placement
    }

    fn found(placement: &mut Placement, index: usize) -> Vec<(Peer, Az)> {
        let founders = placement.founders(index);
        let peers = || founders.iter().map(|(peer, _)| *peer);
        let id = GroupId(placement.groups.ids_from(GroupId(0)).count() as u64 + 1);
        placement.know(id, peers().map(Peer::shard).min().unwrap(), peers());
        founders
    }

    #[test]
    fn a_new_groups_members_are_in_three_zones_if_the_cluster_has_three() {
        let mut placement = placement(&[(0, 1), (0, 1), (1, 1), (2, 1), (2, 1)]);
        for index in 0..10 {
            let azs: BTreeSet<Az> =
                found(&mut placement, index).iter().map(|(_, az)| *az).collect();
            assert_eq!(azs.len(), 3, "partition {index}");
        }
    }

    #[test]
    fn a_new_group_in_a_single_zone_gets_three_nodes_and_skips_a_removed_one() {
        let founders = placement(&[(0, 1), (0, 0), (0, 1), (0, 1)]).founders(1);
        assert_eq!(founders, [2, 3, 0].map(|node| (peer_of(node, ShardId(0)), Az(0))));
    }

    #[test]
    fn tables_of_one_partition_spread_evenly_over_the_live_nodes() {
        let mut placement = placement(&[(0, 1), (1, 1), (2, 1), (3, 1), (4, 1)]);
        placement.health.dead.insert(peer_of(2, ShardId(0)));
        (0..8).for_each(|_| drop(found(&mut placement, 0)));
        assert_eq!(
            [0, 1, 2, 3, 4].map(|node| placement.groups.members_on(peer_of(node, ShardId(0)))),
            [6, 6, 0, 6, 6]
        );
    }

    #[test]
    fn new_partitions_avoid_busy_and_dead_shards_and_those_of_their_table() {
        let mut placement = placement(&[(0, 4), (1, 4), (2, 4)]);
        let numbers = |all: Vec<(Peer, Az)>| Vec::from_iter(all.iter().map(|it| it.0.shard().0));
        for number in 0..4 {
            assert_eq!(numbers(found(&mut placement, 0)), [number; 3]);
        }
        placement.balance.weigh(GroupId(1), Load { bytes: 1 << 30, units: 0 });
        placement.balance.weigh(GroupId(2), Load { bytes: 0, units: 5_000 });
        placement.health.dead.insert(peer_of(1, ShardId(2)));
        assert_eq!(numbers(placement.founders(0)), [3; 3]);
        assert_eq!(numbers(placement.founders_beside(0, |it| it.shard().0.into())), [0; 3]);
        placement.health.dead.extend([0, 1, 3].map(|number| peer_of(0, ShardId(number))));
        assert!(placement.founders(0).iter().all(|(peer, _)| !placement.health.is_dead(*peer)));
    }

    #[test]
    fn a_group_that_a_move_has_left_with_two_voters_gets_its_third_node_back() {
        let (mut placement, group) = (placement(&[(0, 2), (1, 2), (2, 2)]), GroupId(1));
        let [a, b, old, new] =
            [(0, 0), (1, 0), (2, 0), (2, 1)].map(|it| peer_of(it.0, ShardId(it.1)));
        let voters = [(MemberId(1), a, Az(0)), (MemberId(2), b, Az(1))];
        let two = Configuration::bootstrap(&voters, 2).unwrap();
        let learner = Change::AddLearner { id: MemberId(4), peer: new, az: Az(2) };
        let at = ConfigurationAt { slot: Slot(9), configuration: two.changed(learner, 3).unwrap() };
        let mut report = GroupReport { group, ballot: Ballot(1), at, marks: Marks::default() };
        placement.know(group, ShardId(0), [a, b, old].into_iter());

        report.marks.set_unreached(2);
        placement.reported(a, report);
        (placement.health.responsive, placement.health.apart) =
            ([a, b].into(), [(a, new), (b, new)].into());
        assert!(matches!(placement.next(group, &mut || 5), Next::Wait));

        placement.reported(a, GroupReport { marks: Marks::default(), ..report });
        placement.health.responsive.extend([old, new]);
        let next = placement.next(group, &mut || 5);
        assert!(matches!(next, Next::Order(_, MemberStep::Add { member: MemberId(4), .. }, _)));

        // A replacement avoids the shard that keeps the old voter's data.
        placement.occupied(group, old, Nanos(0));
        assert_eq!(placement.choose(group, None, two.members()), Some((new, Az(2))));
    }

    #[test]
    fn larger_nodes_use_all_their_shards_and_equal_nodes_use_the_same_shard_number() {
        let mut placement = placement(&[(0, 4), (1, 4), (2, 4), (3, 4), (4, 8), (5, 8)]);
        for index in 0..320 {
            let peers = Vec::from_iter(found(&mut placement, index).iter().map(|it| it.0));
            assert!(
                peers.iter().all(|it| placement.balance.layout.misfits(*it, &peers) == 0),
                "{peers:?}"
            );
        }
        let counts =
            Vec::from_iter(placement.health.shards().map(|it| placement.groups.members_on(it)));
        assert!(counts.iter().all(|members| (29..=31).contains(members)), "{counts:?}");
    }
}
