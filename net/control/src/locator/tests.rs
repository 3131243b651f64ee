//! Locators on model machines. A link exists where a node that is not held has its peer's address.

use std::collections::BTreeMap;

use forebay_core::version::ClusterVersion;
use serde_json::{from_value, json};

use super::*;
use crate::admin::NodeSeen;

fn ip(number: u8) -> IpAddr {
    if number == 0 { [0; 4].into() } else { [10, 0, 0, number].into() }
}

fn entry(id: u8, at: u8) -> TopologyNode {
    let ([native, peer], node_id) =
        ([4700, 4800].map(|it| [SocketAddr::new(ip(at), it)]), [id; 16]);
    from_value(json!({ "node_id": node_id, "az": id, "native": native, "peer": peer })).unwrap()
}

/// Nodes 1 to 3, at the addresses with their numbers.
fn list(has_names: bool) -> Topology {
    let mut nodes = [1, 2, 3].map(|id| entry(id, id));
    nodes.iter_mut().for_each(|it| it.location.host = has_names.then(|| format!("db{}", it.az)));
    let (id, version) = ([7; 16], ClusterVersion::NEWEST);
    from_value(json!({ "cluster_id": id, "version": version, "nodes": nodes })).unwrap()
}

fn empty(id: u8) -> NodeDescription {
    let node_id = [id; 16];
    let node = json!({ "node_id": node_id, "clustered": true, "az": id, "native_ports": [4700], "peer": [] });
    from_value(node).unwrap()
}

/// The network, as the machine `here` sees it.
#[derive(Default)]
struct Network {
    here: u8,
    nodes: BTreeMap<u8, NodeDescription>,
    names: BTreeMap<String, IpAddr>,
    /// Pairs of machines that cannot connect.
    cuts: Vec<(u8, u8)>,
    /// Machines see only a private address of their own.
    has_nat: bool,
    requests: usize,
}

impl Network {
    fn reached(&self, from: u8, address: SocketAddr) -> Option<u8> {
        let is_cut = |to| self.cuts.contains(&(from, to)) || self.cuts.contains(&(to, from));
        self.nodes.keys().copied().find(|at| ip(*at) == address.ip() && !is_cut(*at))
    }

    fn local_ip(&self) -> IpAddr {
        if self.has_nat { [172, 17, 0, 2].into() } else { ip(self.here) }
    }
}

impl Surroundings for Network {
    fn is_local(&mut self, ip: IpAddr) -> bool {
        ip == self.local_ip() || ip.is_loopback()
    }

    fn source_towards(&mut self, _: SocketAddr) -> Option<IpAddr> {
        Some(self.local_ip())
    }

    fn resolve(&mut self, names: &[String]) -> Vec<SocketAddr> {
        names
            .iter()
            .filter_map(|name| Some(SocketAddr::new(*self.names.get(name)?, 4700)))
            .collect()
    }

    fn describe(&mut self, addresses: &[SocketAddr]) -> Vec<(SocketAddr, NodeDescription)> {
        self.requests += addresses.len();
        let ask = |at: &SocketAddr| Some((*at, self.nodes[&self.reached(self.here, *at)?].clone()));
        addresses.iter().filter_map(ask).collect()
    }

    fn is_copy(&mut self) -> Option<bool> {
        Some(self.nodes[&self.here].instance.is_copy)
    }
}

#[derive(Default)]
struct World {
    network: Network,
    locators: BTreeMap<u8, Locator>,
    accepts_copy: bool,
}

impl World {
    /// Nodes 1, 2 and so on run at these addresses, and their names follow.
    fn at(addresses: &[u8], list: &Topology) -> World {
        let mut world = World::default();
        for (id, at) in (1..).zip(addresses) {
            world.network.names.insert(format!("db{id}:4700"), ip(*at));
            world.start(id, *at, list);
        }
        world
    }

    fn start(&mut self, id: u8, at: u8, list: &Topology) -> &mut NodeDescription {
        self.network.here = at;
        let setup = Setup { accepts_copy: self.accepts_copy, is_direct: !self.network.has_nat };
        self.locators.insert(at, Locator::new(setup, list, &entry(id, 0), &mut self.network));
        let (topology, seen) = (Some(list.clone()), vec![NodeSeen::default(); 3]);
        let mut node = NodeDescription { topology, seen, ..empty(id) };
        node.instance.process = at.into();
        self.network.nodes.entry(at).insert_entry(node).into_mut()
    }

    fn list(&self, at: u8) -> Topology {
        self.network.nodes[&at].topology.clone().unwrap()
    }

    fn link(&mut self) {
        for (&from, _) in self.locators.iter().filter(|(_, it)| !it.is_held()) {
            for peer in self.list(from).nodes {
                let to = self.network.reached(from, peer.peer[0]);
                let to = to.filter(|to| self.network.nodes[to].node_id == peer.node_id);
                let Some(to) = to else { continue };
                let Ok(merged) = self.list(from).merged(&self.list(to)) else { continue };
                for (one, other) in [(from, to), (to, from)] {
                    let place = merged.place_of(&self.network.nodes[&other].node_id).unwrap();
                    let node = self.network.nodes.get_mut(&one).unwrap();
                    node.seen[place].shown = Some(ClusterVersion::NEWEST);
                    node.topology = Some(merged.clone());
                }
            }
        }
    }

    /// Returns the obstacles that remain. All nodes step at the same moment, which is the hardest case.
    fn settle(&mut self) -> Vec<Obstacle> {
        let mut outcomes = Vec::new();
        for _ in 0..4 {
            self.link();
            outcomes.clear();
            for (&at, locator) in &mut self.locators {
                self.network.here = at;
                let own = self.network.nodes[&at].clone();
                outcomes.push((at, locator.step(&own, &mut self.network)));
            }
            for (at, outcome) in outcomes.iter().filter(|(_, it)| it.list.is_some()) {
                self.network.nodes.get_mut(at).unwrap().topology.clone_from(&outcome.list);
            }
        }
        outcomes.into_iter().filter_map(|(_, outcome)| outcome.obstacle).collect()
    }

    #[track_caller]
    fn assert_all_list(&self, addresses: [u8; 3]) {
        for at in self.locators.keys() {
            let listed = Vec::from_iter(self.list(*at).nodes.iter().map(|it| it.peer[0].ip()));
            assert_eq!(listed, addresses.map(ip), "on machine {at}");
        }
    }
}

#[test]
fn nodes_find_each_other_at_any_new_or_swapped_addresses() {
    let all = (0..216).map(|n| [n % 6 + 1, n / 6 % 6 + 1, n / 36 + 1]);
    for addresses in all.filter(|[a, b, c]| a != b && b != c && a != c) {
        // Without names, the nodes meet at an old address.
        let can_meet = addresses.iter().filter(|at| **at <= 3).count() >= 2
            || addresses.iter().zip(1..).any(|(at, old)| *at == old);
        for has_names in [true, !can_meet] {
            let mut world = World::at(&addresses, &list(has_names));
            assert_eq!(world.settle(), [], "{addresses:?}");
            world.assert_all_list(addresses);
            assert!(world.locators.values().all(|it| !it.is_held()));
        }
    }
}

#[test]
fn names_that_do_not_resolve_are_retried_and_a_loopback_address_is_not_announced() {
    let mut world = World::at(&[4, 5, 6], &list(true));
    let names = std::mem::take(&mut world.network.names);
    assert_eq!(world.settle(), vec![Obstacle::FewResponses { responses: 0, needed: 1 }; 3]);
    world.network.names = names;
    world.settle();
    world.assert_all_list([4, 5, 6]);
    let (loopback, listed) = (SocketAddr::from(([127, 0, 1, 1], 4700)), entry(3, 3));
    let locator = world.locators.get_mut(&6).unwrap();
    let own = locator.own_ip(&listed, &[loopback], listed.native[0], &mut world.network);
    assert_eq!(own, Some(ip(6)));
}

#[test]
fn a_node_that_is_listed_at_loopback_announces_its_address_if_a_peer_is_on_another_machine() {
    let at_loopback =
        |node: &TopologyNode| entry(node.az as u8, 0).reached_at([127, 0, 1, 1].into());
    let mut stored = list(true);
    stored.nodes[0] = stored.nodes[0].located_as(&at_loopback(&stored.nodes[0]));
    let mut world = World::at(&[1, 2, 3], &stored);
    assert_eq!(world.settle(), []);
    world.assert_all_list([1, 2, 3]);
    assert!(world.locators.values().all(|it| !it.is_held()));

    // A cluster on one machine keeps its loopback addresses.
    let nodes = Vec::from_iter(stored.nodes.iter().map(at_loopback));
    let on_one_machine = Topology { nodes, ..stored };
    let mut world = World::at(&[1], &on_one_machine);
    assert_eq!((world.settle(), world.list(1)), (vec![], on_one_machine));
}

#[test]
fn a_clone_never_displaces_an_original_that_responds() {
    for (cuts, accepts_copy, obstacle) in [
        (vec![], true, Obstacle::Twin(entry(3, 3).native[0])),
        (vec![(9, 3)], true, Obstacle::TwinLinked("db1:4700".to_owned())),
        (vec![(9, 1), (9, 2), (9, 3)], false, Obstacle::FewResponses { responses: 0, needed: 1 }),
    ] {
        let mut world = World { accepts_copy, ..World::at(&[1, 2, 3], &list(true)) };
        world.network.cuts = cuts;
        world.network.names.insert("db3:4700".to_owned(), ip(9));
        world.start(3, 9, &list(true));
        assert_eq!(world.settle(), [obstacle]);
        assert!(world.locators[&9].is_held());
        world.assert_all_list([1, 2, 3]);
    }
}

#[test]
fn an_old_snapshot_at_the_address_that_its_original_has_left_is_held() {
    let mut world = World::at(&[1, 2, 4], &list(false));
    world.settle();
    world.start(3, 3, &list(false));
    assert_eq!(world.settle(), [Obstacle::Twin(entry(3, 4).native[0])]);
    assert!(world.locators[&3].is_held());
}

#[test]
fn a_snapshot_that_finds_its_moved_peers_is_held_before_it_can_dial_them() {
    let mut world = World::at(&[4, 5, 6], &list(true));
    world.settle();
    let mut own = world.start(3, 3, &list(true)).clone();
    // Snapshots of a majority have a leader of their own.
    (own.system_leader, own.missed) = (Some(peer_of(1, ShardId(0)).0), vec![0]);
    let locator = world.locators.get_mut(&3).unwrap();
    assert!(!locator.is_held(), "nobody responds at the old addresses");
    assert!(locator.step(&own, &mut world.network).list.is_some() && locator.is_held());
}

#[test]
fn nobody_takes_the_list_of_a_clone_whose_original_is_linked() {
    let mut world = World::at(&[1, 2, 3], &list(true));
    world.settle();
    world.start(3, 9, &list(true).relocated(&entry(3, 9)).unwrap());
    // Its handshakes are rejected, but it responds under its original's name.
    world.locators.remove(&9);
    world.network.names.insert("db3:4700".to_owned(), ip(9));
    assert_eq!(world.settle(), []);
    world.assert_all_list([1, 2, 3]);
}

#[test]
fn a_displaced_node_waits_for_its_twin_before_it_takes_its_place_back() {
    let mut world = World::at(&[1, 2, 3], &list(true));
    world.network.nodes.get_mut(&1).unwrap().topology = list(true).relocated(&entry(3, 9)).ok();
    assert_eq!(world.settle(), [Obstacle::Displaced(entry(3, 9).native[0])]);
    assert!(world.locators[&3].is_held());
    (0..DISPLACED_STEPS).for_each(|_| _ = world.settle());
    world.assert_all_list([1, 2, 3]);
}

#[test]
fn a_detected_copy_announces_nothing_until_it_is_accepted() {
    let mut world = World::at(&[1, 2], &list(true));
    world.start(3, 9, &list(true)).instance.is_copy = true;
    assert_eq!(world.settle(), [Obstacle::Copy]);
    world.assert_all_list([1, 2, 3]);
    world.accepts_copy = true;
    world.start(3, 9, &list(true));
    world.settle();
    world.assert_all_list([1, 2, 9]);
}

#[test]
fn another_clusters_nodes_confirm_nothing() {
    let mut world = World::at(&[1, 2, 3], &Topology { cluster_id: [8; 16], ..list(false) });
    world.start(3, 9, &list(false));
    assert_eq!(world.settle(), [Obstacle::FewResponses { responses: 0, needed: 1 }]);
    world.assert_all_list([1, 2, 3]);
}

#[test]
fn nodes_behind_nat_keep_their_listed_addresses() {
    for cuts in [vec![], vec![(1, 1), (2, 2), (3, 3)]] {
        let mut world = World::default();
        (world.network.has_nat, world.network.cuts) = (true, cuts);
        (1..=3).for_each(|id| _ = world.start(id, id, &list(false)));
        world.settle();
        world.assert_all_list([1, 2, 3]);
        assert!(world.locators.values().all(|it| !it.is_held() && !it.is_direct()));
    }
}

#[test]
fn a_healthy_cluster_sends_nothing() {
    let mut world = World::at(&[1, 2, 3], &list(true));
    assert!(world.locators.values().all(|it| !it.is_held()));
    world.network.nodes.values_mut().for_each(|node| node.system_leader = Some(0));
    world.network.requests = 0;
    assert_eq!((world.settle(), world.network.requests), (vec![], 0));
}

#[test]
fn a_merge_keeps_both_a_new_address_and_the_leaders_change_of_the_entry() {
    let list = list(true);
    let announced = list.relocated(&entry(3, 9)).unwrap();
    let changed = list.moved(&TopologyNode { az: 7, ..entry(3, 3).with_shards(2) }).unwrap();
    let both = announced.merged(&changed).unwrap();
    assert_eq!(changed.merged(&announced).as_ref(), Ok(&both));
    assert!(both.nodes[2].is_where(&entry(3, 9).with_shards(2)) && both.nodes[2].az == 7);
    assert_eq!(both.name(peer_of(2, ShardId(1))).unwrap(), "db3:4701");
    assert!(both.age() > announced.age().max(changed.age()));
    assert!(both.merged(&list.struck_out(2).unwrap()).unwrap().nodes[2].is_gone());
}

#[test]
fn only_the_same_server_without_data_replaces_a_node() {
    let mut old = TopologyNode { certified: Some("c".to_owned()), ..list(true).nodes.remove(2) };
    old.location.is_certified = true;
    let mut same = NodeDescription { az: 3, certified: old.certified.clone(), ..empty(9) };
    same.instance.hosts = vec!["db3".to_owned()];
    assert!(may_replace(&old, &same));
    let changes: [fn(&mut NodeDescription); 6] = [
        |it| it.az = 2,
        |it| it.certified = Some("b".to_owned()),
        |it| it.instance.hosts = vec!["test3".to_owned()],
        |it| it.instance.has_joined = true,
        |it| it.topology = Some(list(true)),
        |it| it.began_alone = true,
    ];
    for change in changes {
        let mut other = same.clone();
        change(&mut other);
        assert!(!may_replace(&old, &other), "{other:?}");
    }
}
