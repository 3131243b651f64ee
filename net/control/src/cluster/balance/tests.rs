//! Tests of the balancer on simulated clusters, in which moves complete at once or after a delay.

mod numbers;

use forebay_core::ids::GroupId;
use forebay_core::liveness::Peer;
use forebay_core::paxos::Az;
use forebay_core::time::Nanos;
use forebay_storage::sim_disk::SimRandom;

use super::choose::has_space;
use super::refusals::DrainRefusal;
use super::*;

const GIB: u64 = 1 << 30;

struct Held {
    places: Vec<Peer>,
    leader: Peer,
    load: Load,
}

struct Cluster {
    balance: Balance,
    random: SimRandom,
    azs: Vec<u16>,
    shards: u16,
    groups: Vec<Held>,
    now: Nanos,
    /// Every move so far: the group, the source and the target.
    moved: Vec<(GroupId, Peer, Peer)>,
}

impl Cluster {
    /// A cluster whose groups are on its `first` nodes only.
    fn new(seed: u64, azs: &[u16], shards: u16, groups: usize, first: usize) -> Cluster {
        let mut balance = Balance::default();
        balance.set_nodes(azs.iter().map(|az| (Az(*az), shards)));
        let (random, azs, now) = (SimRandom::new(seed), azs.to_vec(), Nanos(Nanos::PER_SECOND));
        let (moved, held) = (Vec::new(), Vec::with_capacity(groups));
        let mut cluster = Cluster { balance, random, azs, shards, groups: held, now, moved };
        for index in 0..groups {
            cluster.add(index, first);
        }
        cluster
    }

    fn zones(&self) -> usize {
        self.azs.iter().collect::<BTreeSet<_>>().len()
    }

    fn add(&mut self, index: usize, first: usize) {
        let (number, from) = ((index % usize::from(self.shards)) as u16, self.random.below(first));
        let mut nodes: Vec<usize> = Vec::new();
        for node in (0..first).map(|step| (from + step) % first) {
            let is_apart = |other: &usize| self.azs[*other] != self.azs[node];
            if nodes.len() < 3 && (self.zones() < 3 || nodes.iter().all(is_apart)) {
                nodes.push(node);
            }
        }
        assert_eq!(nodes.len(), 3, "enough nodes in enough zones");
        let places: Vec<Peer> = nodes.iter().map(|node| shard_of(*node, number)).collect();
        // A few groups have most of the units, as in real tables.
        let tail = 1 << self.random.below(12);
        let bytes = (1 + self.random.below(1000) as u64) << 20;
        let load = Load { bytes, units: tail * self.random.below(8) as u64 };
        self.groups.push(Held { leader: places[0], places, load });
        self.tell(index, None);
        self.balance.weigh(GroupId(index as u64), load);
    }

    fn tell(&mut self, index: usize, incoming: Option<Peer>) {
        let held = &self.groups[index];
        self.balance.hold(GroupId(index as u64), &held.places, incoming, Some(held.leader), true);
    }

    fn next(&mut self, balances: bool) -> Vec<Move> {
        self.now = self.now + 2 * Nanos::PER_SECOND;
        let mut moves = Vec::new();
        self.balance.next(
            self.now,
            &PassInput {
                may_lead: &|_, _, _| true,
                is_alive: &|_| true,
                balances,
                spreads: balances,
            },
            &mut moves,
        );
        moves
    }

    /// Moves a member, and checks that the target is allowed.
    fn put(&mut self, group: GroupId, from: Peer, to: Peer) {
        let all_zones = self.zones();
        let held = &mut self.groups[group.0 as usize];
        let place = held.places.iter().position(|place| *place == from).expect("it is there");
        held.places[place] = to;
        if held.leader == from {
            held.leader = held.places[(place + 1) % 3];
        }
        let nodes: BTreeSet<usize> = held.places.iter().map(|place| node_of(*place)).collect();
        let zones: BTreeSet<u16> = nodes.iter().map(|node| self.azs[*node]).collect();
        assert_eq!(nodes.len(), 3, "on three nodes");
        assert!(zones.len() == 3 || all_zones < 3, "in three zones");
        self.moved.push((group, from, to));
    }

    fn carry_out(&mut self, next: Move) {
        let group = match next {
            Move::Lead { group, from, to } => {
                let held = &mut self.groups[group.0 as usize];
                assert!(held.leader == from && held.places.contains(&to));
                held.leader = to;
                group
            }
            Move::Member { group, from, to } => {
                self.put(group, from, to);
                group
            }
        };
        self.tell(group.0 as usize, None);
    }

    /// Carries out all moves at once until there are none.
    fn settle(&mut self) {
        let mut calm = 0;
        for _ in 0..100_000 {
            let moves = self.next(true);
            calm = if moves.is_empty() { calm + 1 } else { 0 };
            if calm > 6 * self.shards {
                return;
            }
            moves.into_iter().for_each(|next| self.carry_out(next));
        }
        panic!("it never comes to rest");
    }

    /// The shards that are compared with each other.
    fn compared(&self) -> Vec<Vec<Peer>> {
        let zones: BTreeSet<u16> = match self.zones() {
            3 => self.azs.iter().copied().collect(),
            _ => BTreeSet::from([0]),
        };
        let is_in = |node: &usize, zone: u16| zones.len() == 1 || self.azs[*node] == zone;
        let all = (0..self.shards).flat_map(|number| zones.iter().map(move |zone| (number, *zone)));
        let shards = |(number, zone)| {
            let nodes = (0..self.azs.len()).filter(|node| is_in(node, zone));
            nodes
                .filter(|node| !self.balance.layout.drains(*node))
                .map(|node| shard_of(node, number))
                .collect()
        };
        all.map(shards).collect()
    }

    fn weights(&self, peer: Peer, of: fn(Load) -> u64) -> Vec<u64> {
        let members = &self.balance.loads.shard(peer).members;
        members.keys().map(|id| of(self.groups[id.0 as usize].load)).collect()
    }

    /// The number of overloaded shards, in bytes or in units.
    fn excessive(&self, of: fn(Load) -> u64, least: u64) -> usize {
        let mut excessive = 0;
        for shards in self.compared() {
            let weights: Vec<Vec<u64>> = shards.iter().map(|at| self.weights(*at, of)).collect();
            let lowest = weights.iter().map(|all| all.iter().sum::<u64>()).min().unwrap_or(0);
            for all in &weights {
                let (sum, largest) = (all.iter().sum::<u64>(), all.iter().max().unwrap_or(&0));
                let is_more = sum * 5 > lowest.max(least) * 6;
                excessive += usize::from(is_more && sum - largest > lowest);
            }
        }
        excessive
    }
}

fn bytes_of(load: Load) -> u64 {
    load.bytes + MEMBER_BYTES
}

fn units_of(load: Load) -> u64 {
    load.units
}

#[test]
fn nodes_that_join_take_their_share_and_then_nothing_moves() {
    let clusters: [&[u16]; 5] =
        [&[0, 1, 2, 0, 1, 2], &[0, 1, 2, 2], &[0; 5], &[0, 1, 0, 1, 0, 1], &[0, 1, 2, 3, 4, 0, 1]];
    let (mut bytes, mut units, mut moves, mut returns) = (0, 0, 0, 0);
    for seed in 0..60 {
        let azs = clusters[seed as usize % clusters.len()];
        let mut cluster = Cluster::new(seed, azs, 2, 120, 3);
        cluster.settle();
        let newest = shard_of(azs.len() - 1, 0);
        assert!(!cluster.balance.loads.shard(newest).members.is_empty());
        bytes += cluster.excessive(bytes_of, 0);
        units += cluster.excessive(units_of, 1000);
        for (at, (group, from, _)) in cluster.moved.iter().enumerate() {
            let later = &cluster.moved[at..];
            returns += usize::from(later.iter().any(|(other, _, to)| other == group && to == from));
        }
        let moved = cluster.moved.len();
        moves += moved;
        cluster.settle();
        assert_eq!(cluster.moved.len(), moved);
    }
    // Of 700 shards, some stay overloaded: a few groups have most of the units, and their zones are taken.
    assert!(units < 40, "{units} shards have more units than they should");
    assert!(bytes < 3, "{bytes} shards have more bytes than they should");
    assert!(
        returns * 200 < moves,
        "in {moves} moves, {returns} members returned to a shard that they had left"
    );
}

#[test]
fn a_larger_node_fills_all_its_shards_and_can_be_drained() {
    let mut cluster = Cluster::new(1, &[0; 4], 2, 120, 3);
    cluster.balance.set_nodes([2, 2, 2, 4].into_iter().map(|shards| (Az(0), shards)));
    cluster.settle();
    assert!((0..4).all(|number| cluster.weights(shard_of(3, number), bytes_of).len() > 15));
    assert_eq!(cluster.balance.check_drain(3, &|_| true), Ok(()));
    cluster.balance.set_drains(&BTreeSet::from([3]));
    cluster.settle();
    assert_eq!(cluster.balance.loads.held_by(3, 0), (0, 0));
}

#[test]
fn a_full_disk_gets_neither_leaders_nor_members() {
    let (mut cluster, full) = (Cluster::new(3, &[0; 4], 1, 60, 3), shard_of(3, 0));
    for index in 0..5 {
        cluster.groups[index].places[2] = full;
        cluster.tell(index, None);
    }
    cluster.balance.disks.set_free_bytes(full, Some(1));
    cluster.settle();
    assert!(cluster.groups.iter().all(|group| group.leader != full));
    assert_eq!(cluster.balance.loads.held_by(3, 0).0, 5);
}

#[test]
fn noise_in_the_load_moves_nothing() {
    let mut cluster = Cluster::new(2, &[0; 4], 1, 5, 4);
    for round in 0..2_000 {
        for group in 0..5 {
            let units = 9_500 + cluster.random.below(1_000) as u64;
            cluster.balance.weigh(GroupId(group), Load { bytes: GIB + units, units });
        }
        let moves = cluster.next(true);
        assert!(round < 100 || moves.is_empty(), "round {round}: {moves:?}");
        moves.into_iter().for_each(|next| cluster.carry_out(next));
    }
}

#[test]
fn traffic_is_balanced_by_leader_transfers_before_any_member_moves() {
    for seed in 0..20 {
        let mut cluster = Cluster::new(seed, &[0, 1, 2], 1, 60, 3);
        for index in 0..60 {
            let held = &mut cluster.groups[index];
            (held.leader, held.load.units) = (shard_of(0, 0), 0);
            cluster.balance.forget(GroupId(index as u64));
            cluster.tell(index, None);
        }
        cluster.settle();
        assert!(cluster.moved.is_empty(), "all three have all");
        let led = |node| cluster.groups.iter().filter(|g| g.leader == shard_of(node, 0)).count();
        let led = [0, 1, 2].map(led);
        assert!(led.iter().all(|count| (18..=22).contains(count)), "{led:?}");
    }
}

#[test]
fn a_shard_with_few_leaders_transfers_one_per_pass() {
    let mut cluster = Cluster::new(1, &[0, 1, 2], 1, 6, 3);
    for index in 0..6 {
        let held = &mut cluster.groups[index];
        (held.leader, held.load.units) = (shard_of(0, 0), 0);
        cluster.balance.forget(GroupId(index as u64));
        cluster.tell(index, None);
    }
    let counts = [(); 5].map(|()| {
        let moves = cluster.next(true);
        moves.iter().for_each(|next| cluster.carry_out(*next));
        moves.len()
    });
    assert_eq!(counts, [1, 1, 1, 1, 0]);
}

#[test]
fn a_drain_sends_each_shard_one_replica_at_a_time_and_no_rebalancing_runs_meanwhile() {
    for seed in 0..30 {
        let azs: &[u16] =
            [&[0, 1, 2, 1][..], &[0, 0, 0, 0, 0], &[0, 1, 2, 0, 1, 2]][seed as usize % 3];
        let mut cluster = Cluster::new(100 + seed, azs, 2, 40, azs.len());
        assert_eq!(cluster.balance.check_drain(1, &|_| true), Ok(()));
        cluster.balance.set_drains(&BTreeSet::from([1]));
        let mut under_way: Vec<(GroupId, Peer, Peer)> = Vec::new();
        for _ in 0..2_000 {
            for next in cluster.next(false) {
                let Move::Member { group, from, to } = next else {
                    cluster.carry_out(next);
                    continue;
                };
                assert_eq!(node_of(from), 1, "only that one is emptied");
                assert!(under_way.iter().all(|(other, _, there)| *there != to && *other != group));
                cluster.put(group, from, to);
                cluster.tell(group.0 as usize, Some(to));
                under_way.push((group, from, to));
            }
            // Some snapshot transfers finish.
            if !under_way.is_empty() && cluster.random.chance(1, 3) {
                let at = cluster.random.below(under_way.len());
                let (group, ..) = under_way.swap_remove(at);
                cluster.tell(group.0 as usize, None);
            }
        }
        assert!(
            under_way.is_empty() && cluster.balance.loads.held_by(1, 0) == (0, 0),
            "seed {seed}"
        );
        assert!(cluster.groups.iter().all(|group| node_of(group.leader) != 1));
        // After its drain is cancelled, the node gets its share again.
        cluster.balance.set_drains(&BTreeSet::new());
        cluster.settle();
        assert!(cluster.balance.loads.held_by(1, 0).0 > 0);
    }
}

#[test]
fn a_drain_without_a_destination_fails_with_its_cause() {
    let check_drain = |azs: &[u16], room: Option<u64>, dead: &[usize]| {
        let mut cluster = Cluster::new(7, azs, 1, 12, 3);
        for node in 0..azs.len() {
            cluster.balance.disks.set_free_bytes(shard_of(node, 0), room);
        }
        cluster.balance.check_drain(1, &|peer| !dead.contains(&node_of(peer)))
    };
    assert_eq!(check_drain(&[0, 0, 0], None, &[]), Err(DrainRefusal::Nodes { left: 2 }));
    assert_eq!(check_drain(&[0, 0, 0, 0], None, &[3]), Err(DrainRefusal::Down));
    assert_eq!(
        check_drain(&[0, 1, 2, 1, 2], None, &[3]),
        Err(DrainRefusal::Down),
        "the zone's other node"
    );
    assert_eq!(check_drain(&[0, 0, 0], None, &[2]), Err(DrainRefusal::Nodes { left: 2 }));
    assert_eq!(check_drain(&[0, 1, 2, 2], None, &[]), Err(DrainRefusal::Zone { az: 1 }));
    assert_eq!(check_drain(&[0, 1, 2, 1], None, &[]), Ok(()));
    assert_eq!(check_drain(&[0, 1, 2, 1], Some(100 * GIB), &[1]), Ok(()), "it may be dead itself");
    assert!(matches!(check_drain(&[0, 1, 2, 1], Some(GIB), &[]), Err(DrainRefusal::Room { .. })));
    assert!(has_space(2 * GIB, GIB) && !has_space(2 * GIB - 1, GIB));
}

#[test]
fn the_choice_of_a_surplus_member_does_not_depend_on_the_previous_choice() {
    let mut balance = Balance::default();
    balance.set_nodes([0, 0, 1, 2].into_iter().map(|az| (Az(az), 1)));
    let seats = [0, 1, 2, 3].map(|node| Seat { peer: shard_of(node, 0), number: node as u32 });
    let [first, second] = [0, 1].map(|stays| {
        balance.hold(GroupId(1), &[stays, 2, 3].map(|node| shard_of(node, 0)), None, None, false);
        balance.leaver(GroupId(1), &seats)
    });
    assert!(first.is_some() && first == second, "{first:?}, then {second:?}");
}

#[test]
fn the_surplus_member_is_one_that_shares_a_zone_or_is_on_a_draining_node() {
    let seat = |node, number| Seat { peer: shard_of(node, 0), number };
    let mut balance = Balance::default();
    let nodes = |azs: &'static [u16]| azs.iter().map(|az| (Az(*az), 1));
    balance.set_nodes(nodes(&[0, 1, 2, 1]));
    let seats = [seat(0, 1), seat(1, 2), seat(2, 3), seat(3, 4)];
    assert_eq!(balance.leaver(GroupId(1), &seats), Some(shard_of(1, 0)), "the older one of AZ 1");
    balance.set_drains(&BTreeSet::from([0, 3]));
    assert_eq!(
        balance.leaver(GroupId(1), &seats),
        Some(shard_of(3, 0)),
        "only members in the shared zone are candidates"
    );
    balance.set_nodes(nodes(&[0, 0, 0, 0]));
    balance.set_drains(&BTreeSet::from([2]));
    assert_eq!(balance.leaver(GroupId(1), &seats), Some(shard_of(2, 0)));
}

#[test]
fn a_group_with_two_members_in_a_zone_is_spread_when_there_are_three() {
    let mut balance = Balance::default();
    let azs = [0, 1, 2, 0];
    balance.set_nodes(azs.into_iter().map(|az| (Az(az), 1)));
    let places = [0, 3, 2].map(|node| shard_of(node, 0));
    balance.hold(GroupId(1), &places, None, Some(places[0]), true);
    let mut next = |balances| {
        let mut moves = Vec::new();
        balance.next(
            Nanos(u64::from(balances) * Nanos::PER_SECOND),
            &PassInput {
                may_lead: &|_, _, _| true,
                is_alive: &|_| true,
                balances,
                spreads: balances,
            },
            &mut moves,
        );
        moves.into_iter().find(|next| matches!(next, Move::Member { .. }))
    };
    assert_eq!(next(false), None);
    let Some(Move::Member { from, to, .. }) = next(true) else { panic!("it stays") };
    assert!([0, 3].contains(&node_of(from)) && to == shard_of(1, 0));
}
