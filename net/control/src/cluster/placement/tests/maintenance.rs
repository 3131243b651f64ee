//! Nodes whose absence is announced.

use super::*;

const GROUP: GroupId = GroupId(0);

impl World {
    fn announce(&mut self, node: usize, seconds: u64) {
        let mut until: BTreeMap<usize, Nanos> =
            self.placement.maintenance.nodes(self.now).collect();
        until.insert(node, self.now + seconds * Nanos::PER_SECOND);
        self.placement.set_maintenance(until);
    }

    pub(super) fn pass(&mut self, seconds: u64) {
        (0..seconds * Nanos::PER_SECOND / STEP_NANOS).for_each(|_| self.step());
    }

    /// The nodes of the group's voters, and whether each is a storage replica.
    pub(super) fn voters(&self) -> Vec<(usize, bool)> {
        let voters = self.groups[&GROUP].at.configuration.voters();
        voters.map(|member| (node_of(member.peer), member.role == MemberRole::Storage)).collect()
    }
}

/// One group on nodes 0 to 2. Node 2 has been absent for 30 of 60 announced seconds.
fn during_maintenance(azs: &[u16]) -> World {
    let mut world = World::new(3, azs, 1);
    world.placement.moving.enable(false);
    world.announce(2, 60);
    world.kill(2);
    world.pass(30);
    world
}

#[test]
fn a_log_replica_keeps_the_quorum_and_the_node_gets_its_place_back_without_a_copy() {
    for (azs, ends_at_return) in [([0, 1, 2, 2], false), ([0, 1, 2, 3], true)] {
        let mut world = during_maintenance(&azs);
        assert_eq!(world.voters(), [(0, true), (1, true), (3, false)]);
        assert!(!world.kills_quorum(0) && !world.kills_quorum(1));
        assert_eq!(world.placement.moving.under_way().count(), 0, "it is no move");
        world.down[2] = None;
        if ends_at_return {
            world.announce(2, 0);
        }
        world.pass(5);
        assert_eq!(world.voters(), [(0, true), (1, true), (2, true)]);
        assert!(world.is_whole());
        assert_eq!((world.copies, world.placement.moving.moved().members), (0, 0));
    }
}

#[test]
fn replicas_are_rebuilt_when_maintenance_expires_is_ended_or_the_node_is_drained() {
    let ends: [fn(&mut World); 3] = [
        |world| world.pass(30),
        |world| world.announce(2, 0),
        |world| world.placement.set_drains(&BTreeSet::from([2])),
    ];
    for end in ends {
        let mut world = during_maintenance(&[0, 1, 2, 2]);
        end(&mut world);
        world.pass(5);
        assert_eq!(world.voters(), [(0, true), (1, true), (3, true)]);
        assert!(world.is_whole());
    }
}

#[test]
fn a_group_that_loses_a_second_storage_replica_does_not_wait() {
    let mut world = during_maintenance(&[0; 5]);
    world.kill(1);
    world.pass(15);
    assert!(world.is_whole(), "{:?}", world.voters());
}

#[test]
fn without_a_spare_node_the_member_keeps_its_vote() {
    let world = during_maintenance(&[0, 1, 2]);
    assert_eq!(world.voters(), [(0, true), (1, true), (2, true)]);
}

#[test]
fn every_group_becomes_complete_whatever_happens_during_maintenance() {
    let clusters: [&[u16]; 3] = [&[0, 1, 2, 0], &[0, 0, 1, 1, 2, 2], &[0; 5]];
    for seed in 0..90 {
        let azs = clusters[seed as usize % clusters.len()];
        let mut world = World::new(seed, azs, 5);
        world.placement.moving.enable(false);
        for _ in 0..600 {
            let (node, seconds) = (world.random.below(azs.len()), world.random.below(30));
            match world.random.below(40) {
                0 => world.down[node] = None,
                1 if !world.kills_quorum(node) => world.kill(node),
                2 | 3 => world.announce(node, seconds as u64),
                _ => {}
            }
            world.step();
        }
        world.loses = false;
        world.down.fill(None);
        world.steps_until_whole(400);
    }
}
