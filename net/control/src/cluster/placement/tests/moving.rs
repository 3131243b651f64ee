//! Tests of moves of healthy members, while nodes die and the system group's leader changes.

use super::*;

impl World {
    /// Changes the system group's leader. The new one knows only what is stored.
    pub(super) fn plan_anew(&mut self, balances: bool, drains: &BTreeSet<usize>) {
        let mut placement = Placement::new(self.replace_after);
        placement.set_nodes(&self.topology);
        placement.moving.enable(balances);
        placement.set_drains(drains);
        for (id, group) in &self.groups {
            let members = group.at.configuration.members().iter();
            placement.know(*id, ShardId(0), members.map(|member| member.peer));
        }
        self.placement = placement;
    }

    /// The numbers of members and leaders on each node.
    fn on_nodes(&self) -> Vec<(usize, usize)> {
        let mut nodes = vec![(0, 0); self.down.len()];
        for group in self.groups.values() {
            for member in group.at.configuration.members() {
                let (members, leads) = &mut nodes[node_of(member.peer)];
                *members += 1;
                *leads += usize::from(group.leader == Some(member.id));
            }
        }
        nodes
    }

    /// Steps, without failures, until each group has three members, none of them on `node`. With three zones, no two
    /// members may share a zone.
    fn steps_until_empty(&mut self, node: usize) -> usize {
        for steps in 0..3_000 {
            let has_ended = self.groups.values().all(|group| {
                let members = group.at.configuration.members();
                let azs: BTreeSet<Az> = members.iter().map(|member| member.az).collect();
                members.len() == 3
                    && members.iter().all(|member| node_of(member.peer) != node)
                    && (azs.len() == 3 || self.topology.azs() < 3)
            });
            if has_ended {
                return steps;
            }
            self.step();
            for (id, group) in &self.groups {
                let members = group.at.configuration.members().iter();
                let copies = members.filter(|m| m.role == MemberRole::Storage);
                assert!(copies.filter(|m| self.works(group, m)).count() >= 3, "{id:?}");
            }
        }
        let ill: Vec<_> = self.groups.iter().map(|(id, group)| (id, group.at)).collect();
        panic!("node {node} is never empty: {ill:?}\n{:?}", self.placement);
    }
}

#[test]
fn a_drain_finishes_despite_new_system_leaders_and_earlier_failures() {
    let clusters: [&[u16]; 5] =
        [&[0, 1, 2, 0], &[0, 0, 1, 1, 2, 2], &[0; 4], &[0, 1, 0, 1, 0], &[0; 7]];
    let mut left = 0;
    for seed in 0..150 {
        let azs = clusters[seed as usize % clusters.len()];
        let mut world = World::new(5_000 + seed, azs, 6);
        let drains = BTreeSet::from([0]);
        world.plan_anew(false, &drains);
        for _ in 0..300 {
            let node = world.random.below(azs.len());
            if world.random.chance(1, 12) {
                world.down[node] = None;
            } else if world.random.chance(1, 40) && !world.kills_quorum(node) {
                world.kill(node);
            }
            if world.random.chance(1, 30) {
                world.plan_anew(false, &drains);
            }
            world.step();
        }
        world.down.fill(None);
        world.loses = seed % 2 == 0;
        // Lost replicas are replaced first.
        for _ in 0..3_000 {
            if world.groups.values().all(|g| storage(g.at.configuration.members()) >= 3) {
                break;
            }
            world.step();
        }
        world.steps_until_empty(0);
        // Reports may have been lost.
        (0..50).for_each(|_| world.step());
        assert_eq!(world.placement.left_on(0, 0), (0, 0), "seed {seed}");
        left += world.left;
    }
    assert!(left > 300, "{left} members left a node that lived");
}

#[test]
fn a_cluster_of_three_is_replaced_by_three_others_and_never_has_fewer_copies() {
    for seed in 0..20 {
        let mut world = World::new(6_000 + seed, &[0, 1, 2, 0, 1, 2], 4);
        for gone in 0..3 {
            let drains: BTreeSet<usize> = (0..=gone).collect();
            world.plan_anew(false, &drains);
            world.steps_until_empty(gone);
        }
        let nodes = world.on_nodes();
        assert!(nodes[..3].iter().all(|node| *node == (0, 0)), "{nodes:?}");
    }
}

#[test]
fn a_node_that_joins_takes_its_share_and_then_nothing_moves() {
    for seed in 0..10 {
        let mut world = World::new(7_000 + seed, &[0; 3], 12);
        world.topology = topology(&[0; 4]);
        world.down.push(None);
        world.plan_anew(true, &BTreeSet::new());
        (0..2_000).for_each(|_| world.step());
        let nodes = world.on_nodes();
        assert!(nodes.iter().all(|(members, _)| (8..=10).contains(members)), "{nodes:?}");
        assert!(nodes.iter().all(|(_, leads)| (2..=4).contains(leads)), "{nodes:?}");
        let left = world.left;
        assert!((8..=12).contains(&left), "{left} members moved, and 9 had to");
        (0..1_000).for_each(|_| world.step());
        assert_eq!((world.on_nodes(), world.left), (nodes, left));
    }
}

#[test]
fn groups_are_spread_again_after_a_node_moves_into_another_nodes_zone() {
    for seed in 0..10 {
        let mut world = World::new(8_000 + seed, &[0, 1, 2], 6);
        world.topology = topology(&[1, 1, 2, 0]);
        world.down.push(None);
        world.plan_anew(true, &BTreeSet::new());
        (0..2_000).for_each(|_| world.step());
        for group in world.groups.values() {
            let members = group.at.configuration.members();
            let listed = |member: &Member| Az(world.topology.nodes[node_of(member.peer)].az);
            assert!(members.iter().all(|member| member.az == listed(member)), "{members:?}");
            let azs: BTreeSet<Az> = members.iter().map(listed).collect();
            assert_eq!((members.len(), azs.len()), (3, 3), "{members:?}");
        }
    }
}
