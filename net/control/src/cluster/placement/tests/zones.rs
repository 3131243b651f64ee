//! Zones that are lost, flap, are drained and return.

use forebay_core::message::peer::GroupLoad;
use forebay_core::testing::or_soak;

use super::*;
use crate::cluster::balance::ZoneRule;
use crate::cluster::placement::zones::Obstacle;

/// What `forebay generate cluster` makes of five servers. Node 2 is alone in its zone.
const FIVE: &[u16] = &[1, 2, 3, 1, 2];
const DELAY_SECONDS: u64 = 60;
const GIB: u64 = 1 << 30;

impl World {
    fn in_zones(seed: u64, azs: &[u16], groups: usize) -> World {
        World::with_sharing(true, seed, azs, groups)
    }

    fn with_sharing(shares_zones: bool, seed: u64, azs: &[u16], groups: usize) -> World {
        let mut world = World::new(seed, azs, groups);
        (world.loses, world.shares_zones) = (false, shares_zones);
        world.change_system_leader();
        world
    }

    /// The new leader does not rebalance.
    fn change_system_leader(&mut self) {
        self.plan_anew(false, &BTreeSet::new());
        self.placement.set_shares_zones(self.shares_zones);
        self.placement.absences.rebuild_after_nanos = Some(DELAY_SECONDS * Nanos::PER_SECOND);
    }

    /// For each group, the most voters that it has in one zone.
    fn crowding(&self) -> Vec<usize> {
        let most = |group: &Group| {
            let voters = || group.at.configuration.voters();
            voters().map(|one| voters().filter(|other| other.az == one.az).count()).max()
        };
        self.groups.values().filter_map(most).collect()
    }

    /// Lets time pass, during which no group has more than `voters_max` voters in a zone.
    #[track_caller]
    fn pass_with(&mut self, seconds: u64, voters_max: usize) {
        for _ in 0..seconds * Nanos::PER_SECOND / STEP_NANOS {
            self.step();
            assert!(self.crowding().iter().all(|it| *it <= voters_max), "at {:?}", self.now);
        }
    }

    #[track_caller]
    fn step_until(&mut self, is_so: impl Fn(&World) -> bool) {
        let deadline = self.now + 60 * Nanos::PER_SECOND;
        while !is_so(self) {
            assert!(self.now < deadline, "{:?}", self.placement);
            self.step();
        }
    }

    fn votes(&self, group: GroupId) -> usize {
        self.groups[&group].at.configuration.votes()
    }

    /// Whether every group has three working storage replicas, and this many in its fullest zone.
    fn is_whole_with(&self, voters: usize) -> bool {
        self.is_whole() && self.crowding().iter().all(|it| *it == voters)
    }

    fn obstacle(&self) -> Option<Obstacle> {
        self.placement.obstacle(&self.topology, |peer| self.is_up(peer))
    }

    fn founding_nodes(&self) -> BTreeSet<usize> {
        let founders = (0..self.down.len()).flat_map(|index| self.placement.founders(index));
        founders.map(|(peer, _)| node_of(peer)).collect()
    }

    fn remove_node(&mut self, node: usize) {
        if self.down[node].is_none() {
            self.kill(node);
        }
        self.topology = self.topology.struck_out(node).unwrap();
        self.placement.set_nodes(&self.topology);
    }

    /// Every group has 10 GiB, and every disk of 100 GiB has this much free.
    fn report_disks(&mut self, free_gib: u64) {
        let load = |group: &GroupId| GroupLoad { group: *group, bytes: 10 * GIB, units: 0 };
        let loads = Vec::from_iter(self.groups.keys().map(load));
        for node in 0..self.down.len() {
            let disk = (0, Some(free_gib * GIB), Some(100 * GIB));
            self.placement.weigh(super::super::peer_of(node, ShardId(0)), disk, &loads);
        }
    }
}

fn after_zone_loss(azs: &[u16]) -> World {
    let mut world = World::in_zones(1, azs, 6);
    world.kill(2);
    world.pass_with(DELAY_SECONDS + 10, 2);
    assert!(world.is_whole_with(2));
    world
}

#[test]
fn groups_share_a_zone_once_another_was_down_for_the_delay_and_move_back_when_it_returns() {
    let mut world = World::in_zones(1, FIVE, 6);
    world.kill(2);
    world.pass_with(DELAY_SECONDS - 1, 1);
    assert_eq!(world.obstacle(), Some(Obstacle::Delay));
    assert!(world.founding_nodes().contains(&2), "new tables keep to three zones");
    world.pass_with(10, 2);
    assert!(world.is_whole_with(2));
    assert_eq!((world.obstacle(), world.placement.balance.groups_sharing_zone()), (None, 6));
    assert_eq!(world.placement.balance.layout.lost_zones(), [Az(3)].into());
    assert_eq!(world.founding_nodes(), [0, 1, 3, 4].into());

    world.down[2] = None;
    world.pass_with(40, 2);
    assert!(world.is_whole_with(1));
    assert_eq!(world.placement.balance.groups_sharing_zone(), 0);
}

const INTERRUPTED: GroupId = GroupId(1);

/// Two groups in zones 1 to 3, and a spare node in zone 1. Node 2 has died and returned. The group `INTERRUPTED` has
/// removed its member there, and has not added the replacement. The system group's leader is new.
fn after_interrupted_replacement() -> World {
    let mut world = World::in_zones(1, &[1, 2, 3, 1], 2);
    world.placement.absences.rebuild_after_nanos = None;
    world.kill(2);
    world.step_until(|it| it.votes(INTERRUPTED) == 2);
    world.down[2] = None;
    world.change_system_leader();
    world
}

#[test]
fn a_group_shares_a_zone_while_the_only_node_of_its_third_zone_keeps_a_removed_replica() {
    let mut world = after_interrupted_replacement();
    world.step_until(|it| it.votes(INTERRUPTED) == 3);
    assert_eq!(world.crowding()[1], 2);
    world.step_until(|it| it.is_whole_with(1));
}

#[test]
fn a_removed_replica_in_the_third_zone_does_not_lift_the_limits_on_shared_zones() {
    let mut world = after_interrupted_replacement();
    world.pass_with(10, 2);
    world.report_disks(29);
    // A slow spare would be dropped if the group's rule changed whenever the shard is asked again.
    for _ in 0..300 {
        world.step();
        assert_eq!(
            world.placement.zones.rule_of(INTERRUPTED, &world.placement.balance.layout),
            ZoneRule::Pairs
        );
    }
    world.step_until(|it| it.obstacle() == Some(Obstacle::Space(1)));
    assert_eq!(world.votes(INTERRUPTED), 2);

    let mut world = after_interrupted_replacement();
    world.placement.set_shares_zones(false);
    world.pass_with(60, 2);
    assert_eq!(world.votes(INTERRUPTED), 2);
}

#[test]
fn a_shard_that_declined_and_then_reports_no_drive_lets_no_group_share_a_zone_before_the_delay() {
    let (mut world, peer) = (after_interrupted_replacement(), super::super::peer_of(2, ShardId(0)));
    world.step_until(|it| {
        it.placement.zones.rule_of(INTERRUPTED, &it.placement.balance.layout) == ZoneRule::Pairs
    });
    for _ in 0..DELAY_SECONDS - 1 {
        world.placement.absences.note_driveless(peer, world.now);
        world.pass_with(1, 2);
    }
    assert_eq!(world.votes(INTERRUPTED), 2);
}

#[test]
fn a_group_with_three_storage_replicas_shares_no_zone_for_a_shard_that_declines() {
    let mut world = World::in_zones(1, &[1, 2, 3, 1], 1);
    world.step();
    world.placement.occupied(GroupId(0), super::super::peer_of(2, ShardId(0)), world.now);
    world.kill(2);
    world.pass_with(DELAY_SECONDS - 1, 1);
}

#[test]
fn a_new_system_leader_ends_a_move_with_one_leader_transfer_whichever_member_leads() {
    for (groups, leader) in (1..=8).flat_map(|groups| (0..4).map(move |it| (groups, it))) {
        // Two nodes of one zone are the preferred new leaders, so each would transfer leadership to the other.
        let mut world = World::in_zones(1, &[1, 1, 2, 3], groups);
        world.kill(3);
        world.pass_with(DELAY_SECONDS + 10, 2);
        world.down[3] = None;
        let has_four = |group: &Group| group.at.configuration.voters().count() == 4;
        let id = (0..10_000).find_map(|_| {
            world.step();
            world.groups.iter().find(|it| has_four(it.1)).map(|it| *it.0)
        });
        let id = id.expect("a member moves back");
        world.change_system_leader();
        let group = world.groups.get_mut(&id).unwrap();
        group.leader = group.at.configuration.voters().nth(leader).map(|it| it.id);
        group.ballot += 1;
        let ballot = group.ballot;
        world.pass_with(5, 2);
        let group = &world.groups[&id];
        assert!(!has_four(group) && group.ballot <= ballot + 1, "{groups} groups, leader {leader}");
    }
}

#[test]
fn groups_that_share_a_zone_survive_and_heal_the_loss_of_any_further_node() {
    for node in [0, 1, 3, 4] {
        let mut world = after_zone_loss(FIVE);
        assert!(!world.kills_quorum(node));
        world.kill(node);
        world.pass_with(DELAY_SECONDS + 10, 2);
        assert!(world.is_whole_with(2), "node {node}");
    }
}

#[test]
fn no_zone_is_shared_with_the_setting_off() {
    let mut world = World::in_zones(1, FIVE, 6);
    world.placement.set_shares_zones(false);
    world.kill(2);
    world.pass_with(3 * DELAY_SECONDS, 1);
    let advice = world.obstacle().unwrap().to_string();
    assert!(advice.contains("add 1 node in another zone"), "{advice}");
    assert!(world.placement.balance.check_drain(2, &|_| true).is_err());
}

#[test]
fn no_zone_is_shared_while_three_of_four_are_usable() {
    let mut world = World::in_zones(1, &[1, 2, 3, 4, 1, 2], 8);
    world.kill(2);
    world.pass_with(DELAY_SECONDS + 10, 1);
    assert!(world.is_whole());
}

#[test]
fn each_return_of_a_flapping_zone_restarts_the_delay() {
    let mut world = World::in_zones(1, FIVE, 6);
    for _ in 0..4 {
        world.kill(2);
        world.pass_with(DELAY_SECONDS - 1, 1);
        world.down[2] = None;
        world.pass_with(1, 1);
    }
    assert_eq!((world.removed, world.copies), (0, 0));
}

#[test]
fn no_replica_moves_back_to_a_zone_that_keeps_flapping() {
    let mut world = after_zone_loss(FIVE);
    let copies = world.copies;
    for _ in 0..10 {
        world.down[2] = None;
        world.pass_with(8, 2);
        world.kill(2);
        world.pass_with(8, 2);
    }
    assert_eq!(world.copies, copies);
}

#[test]
fn a_new_system_leader_continues_the_delay_of_a_lost_zone() {
    let mut world = World::in_zones(1, FIVE, 6);
    world.kill(2);
    world.pass_with(DELAY_SECONDS - 20, 1);
    world.change_system_leader();
    world.pass_with(19, 1);
    world.pass_with(10, 2);
    assert!(world.is_whole_with(2));
}

#[test]
fn a_zone_that_only_the_system_leader_does_not_reach_is_not_lost() {
    let mut world = World::in_zones(1, FIVE, 6);
    world.watcher = Some(0);
    world.break_link(0, 2);
    world.pass_with(2 * DELAY_SECONDS, 1);
    assert!(world.placement.balance.layout.lost_zones().is_empty());
}

#[test]
fn a_zone_in_announced_maintenance_is_lost_only_when_that_ends() {
    let mut world = World::in_zones(1, FIVE, 6);
    world.placement.set_maintenance([(2, world.now + 200 * Nanos::PER_SECOND)].into());
    world.kill(2);
    world.pass_with(199, 1);
    world.pass_with(10, 2);
    assert!(world.is_whole_with(2));
}

#[test]
fn a_zone_whose_nodes_respond_without_their_drives_is_lost_after_the_delay() {
    let (mut world, peer) = (World::in_zones(1, FIVE, 6), super::super::peer_of(2, ShardId(0)));
    world.groups.values_mut().for_each(|group| _ = group.held.remove(&peer));
    for second in 0..DELAY_SECONDS + 10 {
        world.placement.absences.note_driveless(peer, world.now);
        world.pass_with(1, if second < DELAY_SECONDS - 1 { 1 } else { 2 });
    }
    assert!(world.is_whole_with(2));
}

#[test]
fn draining_the_last_node_of_a_zone_moves_its_replicas_without_the_delay() {
    for is_down in [false, true] {
        let mut world = World::in_zones(1, FIVE, 6);
        world.pass_with(20, 1);
        world.down[2] = is_down.then_some(world.now);
        assert_eq!(world.placement.balance.check_drain(2, &|peer| world.is_up(peer)), Ok(()));
        world.placement.set_drains(&[2].into());
        world.pass_with(20, 2);
        assert!(world.is_whole_with(2) && world.placement.left_on(2, 0) == (0, 0), "{is_down}");
        assert_eq!(world.founding_nodes(), [0, 1, 3, 4].into());
    }
}

#[test]
fn three_voters_never_share_a_zone_even_after_another_zone_was_removed() {
    let mut world = World::in_zones(1, &[1, 2, 3, 1, 1], 6);
    world.kill(2);
    world.pass_with(20, 1);
    world.remove_node(2);
    world.pass_with(30, 2);
    assert!(world.is_whole_with(2));
    // The drained replica would vote beside its successor for a moment.
    let refusal = world.placement.balance.check_drain(0, &|_| true).unwrap_err().to_string();
    assert!(refusal.contains("add a node in another AZ"), "{refusal}");
    world.kill(1);
    world.pass_with(3 * DELAY_SECONDS, 2);
    assert!(!world.is_whole());
    assert_eq!(world.obstacle().map(Obstacle::nodes_to_add), Some(1));
    assert!(world.placement.founders(0).iter().any(|(_, az)| *az == Az(2)));
}

#[test]
fn rebuilds_in_a_shared_zone_stop_at_80_percent_of_a_disk_and_resume_with_more_space() {
    let mut world = World::in_zones(1, &[1, 2, 3, 1], 6);
    let incomplete = |world: &World| {
        let is_dead = |member: &Member| !world.is_up(member.peer);
        world.groups.values().filter(|it| it.at.configuration.voters().any(is_dead)).count()
    };
    world.report_disks(29);
    world.kill(2);
    world.pass_with(DELAY_SECONDS + 5, 2);
    // The limit does not apply to the system group.
    assert_eq!((incomplete(&world), world.obstacle()), (5, Some(Obstacle::Space(5))));
    // Each of the two disks in zone 1 has space for one copy, and the second must not start beside it.
    world.report_disks(39);
    while incomplete(&world) == 5 {
        world.step();
    }
    world.report_disks(29);
    world.pass_with(30, 2);
    assert_eq!((incomplete(&world), world.obstacle()), (3, Some(Obstacle::Space(3))));
    let refusal = world.placement.balance.check_drain(2, &|peer| world.is_up(peer)).unwrap_err();
    assert!(refusal.to_string().contains("beyond 80 %"), "{refusal}");
    world.report_disks(90);
    world.pass_with(30, 2);
    assert!(world.is_whole_with(2) && world.obstacle().is_none());
}

#[test]
fn groups_move_back_to_a_returned_zone_before_any_replica_moves_for_balance() {
    let mut world = World::in_zones(1, FIVE, 30);
    world.kill(2);
    world.pass_with(DELAY_SECONDS + 30, 2);
    // An empty node joins zone 1 as zone 3 returns.
    world.topology = topology(&[1, 2, 3, 1, 2, 1]);
    world.down = vec![None; 6];
    world.plan_anew(true, &BTreeSet::new());
    for _ in 0..3_000 {
        world.step();
        let has_balanced = world.placement.left_on(5, 0).0 > 0;
        assert!(!has_balanced || world.placement.balance.groups_sharing_zone() == 0);
    }
    assert!(world.is_whole_with(1) && world.placement.left_on(5, 0).0 > 0);
}

#[test]
fn a_cluster_that_has_had_three_nodes_says_how_many_to_add() {
    let mut world = World::in_zones(1, &[1, 2, 3], 1);
    let advice = |world: &World| world.obstacle().map(|it| it.to_string()).unwrap_or_default();
    assert_eq!(advice(&world), "");
    world.kill(2);
    assert!(advice(&world).contains("start the nodes that are down, or add 1 node with"));
    [1, 2].into_iter().for_each(|node| world.remove_node(node));
    assert!(advice(&world).contains("; add 2 nodes with"), "{}", advice(&world));
    assert_eq!(topology(&[1, 2]).shortage(true, |_| true), None);
}

#[test]
fn groups_end_in_three_zones_and_never_have_three_voters_in_one_whatever_fails_or_is_drained() {
    let clusters: [&[u16]; 3] = [FIVE, &[1, 2, 3, 1, 1], &[1, 2, 3, 1, 2, 3, 1]];
    let mut shared = 0;
    let enough = or_soak(200, 1_000);
    for seed in 0..60 {
        if seed >= or_soak(12, 60) && shared > enough {
            break;
        }
        let azs = clusters[seed as usize % clusters.len()];
        let mut world = World::in_zones(seed, azs, 5);
        world.loses = true;
        for _ in 0..200 {
            let node = world.random.below(azs.len());
            match world.random.below(30) {
                0..3 => world.down[node] = None,
                3..6 if !world.kills_quorum(node) => world.kill(node),
                6 => world.placement.set_drains(&[node].into()),
                7 => world.change_system_leader(),
                _ => {}
            }
            world.placement.absences.rebuild_after_nanos =
                (seed % 7 != 1).then_some(seed % 20 * Nanos::PER_SECOND);
            world.pass_with(1, 2);
            shared += world.placement.balance.groups_sharing_zone();
        }
        world.loses = false;
        world.down.fill(None);
        world.placement.set_drains(&BTreeSet::new());
        world.pass_with(70, 2);
        assert!(world.is_whole_with(1), "seed {seed}");
    }
    assert!(shared > enough, "{shared}");
}

/// `World::change` fails if an order leaves a quorum in one zone.
#[test]
fn a_voter_that_is_lost_while_two_of_four_share_a_zone_leaves_no_quorum_in_that_zone() {
    let group = GroupId(0);
    // The fourth voter is the target of a move, or the log replica that stood in for an absent node.
    let preludes: [fn(&mut World); 2] = [
        |it| it.placement.set_drains(&[0].into()),
        |it| {
            it.kill(0);
            it.pass_with(10, 1);
            it.down[0] = None;
        },
    ];
    // The lost voter's replacement goes to a spare node, or to its own shard.
    let losses: [fn(&mut World); 2] =
        [|it| it.kill(2), |it| _ = it.groups.get_mut(&GroupId(0)).unwrap().held.remove(&Peer(512))];
    for (prelude, loss) in preludes.into_iter().flat_map(|it| losses.map(|loss| (it, loss))) {
        let mut world = World::with_sharing(false, 1, &[1, 2, 3, 1, 3], 1);
        world.pass_with(20, 1);
        prelude(&mut world);
        world.step_until(|it| it.votes(group) == 4);
        loss(&mut world);
        world.pass_with(DELAY_SECONDS, 2);
        world.step_until(|it| it.is_whole_with(1));
    }
}

#[test]
fn by_default_no_zone_becomes_a_quorum_whatever_fails_or_is_drained() {
    let clusters: [&[u16]; 4] = [&[1, 2, 3, 1], FIVE, &[1, 2, 3, 4, 1], &[1, 2, 3, 1, 2, 3, 1]];
    for seed in 0..or_soak(40, 400) {
        let azs = clusters[seed as usize % clusters.len()];
        let mut world = World::with_sharing(false, seed, azs, 5);
        world.loses = true;
        for _ in 0..2_000 {
            let node = world.random.below(azs.len());
            match world.random.below(200) {
                0..3 => world.down[node] = None,
                3..6 if !world.kills_quorum(node) => world.kill(node),
                6..8 => world.placement.set_drains(&[node].into()),
                8 => world.change_system_leader(),
                _ => {}
            }
            world.placement.absences.rebuild_after_nanos =
                (seed % 7 != 1).then_some(seed % 20 * Nanos::PER_SECOND);
            world.step();
        }
        world.loses = false;
        world.down.fill(None);
        world.placement.set_drains(&BTreeSet::new());
        world.pass_with(70, 2);
        assert!(world.is_whole_with(1), "seed {seed}");
    }
}

forebay_core::catches! {
    ShareZoneUnasked => by_default_no_zone_becomes_a_quorum_whatever_fails_or_is_drained,
    LeaveQuorumInZone => a_voter_that_is_lost_while_two_of_four_share_a_zone_leaves_no_quorum_in_that_zone,
    ShareZoneEarly => each_return_of_a_flapping_zone_restarts_the_delay,
}
