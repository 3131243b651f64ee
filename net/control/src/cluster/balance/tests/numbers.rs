//! Groups that change their shard numbers, on nodes that change their sizes.

use super::*;

impl Cluster {
    /// Empty groups, all on shard 0 of the first three nodes. The first one is the system group.
    fn on_shard_0(sizes: &[u16], groups: usize) -> Cluster {
        let azs = Vec::from_iter((0..sizes.len() as u16).map(|node| node % 3));
        let mut cluster = Cluster::new(1, &azs, 1, groups, 3);
        cluster.resize(sizes);
        (0..groups).for_each(|index| cluster.set_load(index, Load::default()));
        cluster
    }

    fn set_load(&mut self, index: usize, load: Load) {
        self.balance.divided(GroupId(index as u64));
        self.balance.weigh(GroupId(index as u64), load);
    }

    fn resize(&mut self, sizes: &[u16]) {
        self.shards = *sizes.iter().max().unwrap();
        self.balance.set_nodes(self.azs.iter().zip(sizes).map(|(az, size)| (Az(*az), *size)));
    }

    fn count(&self, peer: Peer) -> usize {
        self.groups.iter().filter(|group| group.places.contains(&peer)).count()
    }

    /// Carries out moves for a while, during which one shard is dead.
    fn run_without(&mut self, dead: Peer, balances: bool) {
        for _ in 0..500 {
            self.now = self.now + Nanos::PER_SECOND;
            let mut moves = Vec::new();
            self.balance.next(
                self.now,
                &PassInput {
                    may_lead: &|_, _, _| true,
                    is_alive: &|it| it != dead,
                    balances,
                    spreads: balances,
                },
                &mut moves,
            );
            moves.into_iter().for_each(|next| self.carry_out(next));
        }
    }

    #[track_caller]
    fn assert_even(&self, sizes: &[u16]) {
        for (node, size) in sizes.iter().enumerate() {
            let counts = Vec::from_iter((0..*size).map(|it| self.count(shard_of(node, it))));
            let (most, sum) = (counts.iter().max().unwrap(), counts.iter().sum::<usize>());
            assert!(2 * most * counts.len() <= 3 * sum, "node {node} of {sizes:?}: {counts:?}");
            assert!(!counts.contains(&0), "node {node} of {sizes:?}: {counts:?}");
        }
        for Held { places, .. } in &self.groups {
            let size = |peer: &Peer| sizes[node_of(*peer)];
            for one in places {
                let mut equals = places.iter().filter(|other| size(other) == size(one));
                assert!(equals.all(|other| other.shard() == one.shard()), "{sizes:?}: {places:?}");
                assert!(one.shard().0 < size(one), "{sizes:?}: {places:?}");
            }
        }
        assert!(self.groups[0].places.iter().all(|place| place.is_first_shard()));
    }
}

#[test]
fn groups_on_one_shard_number_spread_over_all_shards_and_then_stay() {
    let clusters: [(&[u16], usize); 6] = [
        (&[4; 3], 17),
        (&[62; 3], 500),
        (&[8; 9], 200),
        (&[1, 4, 8], 64),
        (&[6, 8, 8], 96),
        (&[8, 8, 8, 2, 4, 16], 200),
    ];
    for (sizes, groups) in clusters {
        let mut cluster = Cluster::on_shard_0(sizes, groups);
        cluster.settle();
        cluster.assert_even(sizes);
        let moved = cluster.moved.len();
        assert!(moved <= 2 * 3 * groups, "{sizes:?}: {moved} moves");
        cluster.now = cluster.now + 3600 * Nanos::PER_SECOND;
        cluster.settle();
        assert_eq!(cluster.moved.len(), moved, "{sizes:?}");
    }
}

#[test]
fn hot_groups_get_a_shard_each() {
    let mut cluster = Cluster::on_shard_0(&[4; 3], 40);
    cluster.settle();
    let is_on_1 = |index: &usize| number_of(cluster.groups[*index].places[0]) == 1;
    let hot = Vec::from_iter((0..40).filter(is_on_1).take(4));
    hot.iter().for_each(|index| cluster.set_load(*index, Load { bytes: 0, units: 3_000 }));
    cluster.now = cluster.now + 3600 * Nanos::PER_SECOND;
    cluster.settle();
    let numbers = hot.iter().map(|index| number_of(cluster.groups[*index].places[0]));
    assert_eq!(BTreeSet::from_iter(numbers).len(), 4);
}

#[test]
fn nodes_gain_and_lose_shards_one_after_the_other() {
    let mut sizes = [2; 3];
    let mut cluster = Cluster::on_shard_0(&sizes, 60);
    for (size, node) in [4, 3, 2].into_iter().flat_map(|size| [0, 1, 2].map(|it| (size, it))) {
        sizes[node] = size;
        cluster.resize(&sizes);
        cluster.now = cluster.now + 3600 * Nanos::PER_SECOND;
        cluster.settle();
        cluster.assert_even(&sizes);
    }
}

#[test]
fn a_displaced_member_waits_for_its_shard_and_then_returns() {
    let (mut cluster, dead) = (Cluster::on_shard_0(&[2; 3], 8), shard_of(0, 1));
    cluster.settle();
    for index in Vec::from_iter((0..8).filter(|it| cluster.groups[*it].places.contains(&dead))) {
        let group = GroupId(index as u64);
        cluster.carry_out(Move::Member { group, from: dead, to: shard_of(0, 0) });
    }
    cluster.moved.clear();
    cluster.run_without(dead, true);
    assert_eq!(cluster.moved, []);
    cluster.settle();
    assert_eq!(cluster.moved.len(), 4);
    cluster.assert_even(&[2; 3]);
}

#[test]
fn a_node_drains_to_one_whose_aligned_shard_is_dead() {
    let mut cluster = Cluster::new(1, &[0, 1, 2, 0], 2, 12, 3);
    cluster.balance.set_drains(&BTreeSet::from([0]));
    cluster.run_without(shard_of(3, 1), false);
    assert_eq!(cluster.count(shard_of(3, 0)), 12);
}

#[test]
fn a_drain_counts_the_free_space_of_each_drive_once() {
    let mut cluster = Cluster::on_shard_0(&[2; 4], 4);
    (0..4).for_each(|index| cluster.set_load(index, Load { bytes: GIB, units: 0 }));
    (0..2).for_each(|number| {
        cluster.balance.disks.set_free_bytes(shard_of(3, number), Some(3 * GIB))
    });
    assert!(matches!(cluster.balance.check_drain(0, &|_| true), Err(DrainRefusal::Room { .. })));
    let own_disk =
        crate::cluster::balance::Disk { drive: 1, free_bytes: Some(3 * GIB), drive_bytes: None };
    cluster.balance.disks.set(shard_of(3, 1), own_disk);
    assert_eq!(cluster.balance.check_drain(0, &|_| true), Ok(()));
}
