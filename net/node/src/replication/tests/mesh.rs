//! Nodes with many shards: which of them have links, what that costs, and what shard 0 relays.

use forebay_core::message::peer::MeshStep;
use forebay_storage::store::StoreFailure;

use super::*;

const LEASE_MILLIS: u64 = LivenessSettings::DEFAULT.lease_nanos / Nanos::PER_MILLI;

impl World {
    /// Three nodes without groups. Shard `s` of node `n` has the index `NODES * s + n`.
    pub(super) fn of_shards(shards: usize, config: StoreConfig) -> World {
        World::of_configs(&vec![config; NODES * shards])
    }

    /// The same, with a configuration for each shard.
    pub(super) fn of_configs(configs: &[StoreConfig]) -> World {
        let shards = configs.len() / NODES;
        let mut topology = topology();
        for (place, node) in topology.nodes.iter_mut().enumerate() {
            let at = |port: usize| SocketAddr::from(([127, 0, 0, 1], (port + place) as u16));
            let all = |port| (0..shards).map(|shard| at(port + NODES * shard)).collect();
            (node.native, node.peer) = (all(1000), all(2000));
        }
        let (mut world, topology) =
            (World::new([MemberRole::Storage; NODES], 1), Arc::new(topology));
        world.nodes.clear();
        for (index, &config) in configs.iter().enumerate() {
            let mut disk = SimDisk::new(config.log.capacity_bytes(), 2 * BLOCK_BYTES as u64);
            let store = open(index, config, &mut disk, world.now);
            let replication = start_shard(index, &store, &topology, world.now);
            world.nodes.push(Node::new(replication, store, disk, GroupOrdinal(0)));
        }
        world
    }

    /// Creates a group on these shards, each of another node.
    pub(super) fn found(&mut self, group: usize, shards: [usize; NODES]) {
        let founders = shards.map(|index| (member(index), peer(index), Az((index % NODES) as u16)));
        let configuration = Configuration::bootstrap(&founders, 3).unwrap();
        for index in shards {
            let Node { replication, store, .. } = &mut self.nodes[index];
            replication
                .create(store, GroupId(1 + group as u64), member(index), configuration, b"")
                .unwrap();
        }
    }

    pub(super) fn idle(&mut self, millis: u64) {
        for _ in 0..millis / 2 {
            self.now = self.now + 2 * Nanos::PER_MILLI;
            for index in 0..self.nodes.len() {
                if !self.nodes[index].away {
                    self.turn(index, None);
                }
            }
        }
    }

    pub(super) fn stop(&mut self, index: usize) {
        self.nodes[index].away = true;
        (0..self.nodes.len()).for_each(|other| self.disconnect(index, other));
    }

    /// The bytes that the average running shard sends in two idle seconds.
    fn idle_bytes(&mut self) -> u64 {
        let sent = |world: &World| {
            let running = || world.nodes.iter().filter(|node| !node.away);
            let bytes: u64 =
                running().map(|it| it.replication.mesh.links.counters().bytes_sent).sum();
            bytes / running().count() as u64
        };
        self.idle(3_000);
        let before = sent(self);
        self.idle(2_000);
        sent(self) - before
    }

    fn links_of(&self, index: usize) -> Vec<usize> {
        let links = &self.nodes[index].replication.mesh.links;
        (0..self.nodes.len()).filter(|other| links.is_up(peer(*other))).collect()
    }

    fn missed_by(&self, index: usize) -> Vec<usize> {
        let missed =
            |other: &usize| self.nodes[index].replication.missed_nanos(peer(*other), self.now) > 0;
        (0..self.nodes.len()).filter(missed).collect()
    }
}

fn peer(index: usize) -> Peer {
    peer_of(index % NODES, ShardId((index / NODES) as u16))
}

fn start_shard(index: usize, store: &Store, topology: &Arc<Topology>, now: Nanos) -> Replication {
    let (peer, TopologyNode { node_id, az, .. }) =
        (peer(index), topology.nodes[index % NODES].clone());
    let me = ReplicationIdentity {
        cluster_id: topology.cluster_id,
        node_id,
        peer,
        shard: peer.shard().0,
        az,
    };
    let mut replication = Replication::new(me, store, 2 * index as u64, now);
    replication.set_topology(Arc::clone(topology), now);
    replication.begin_wal_check(now);
    replication
}

#[test]
fn idle_traffic_grows_neither_with_the_shards_nor_with_a_dead_node() {
    let [(one, _), (healthy, degraded)] = [1, 16].map(|shards| {
        let mut world = World::of_shards(shards, store_config());
        for group in 0..16 * shards {
            world.found(group, [0, 1, 2].map(|node| NODES * (group % shards) + node));
        }
        let healthy = world.idle_bytes();
        (0..shards).for_each(|shard| world.stop(NODES * shard + 2));
        let degraded = world.idle_bytes();
        let running = world.nodes.iter().filter(|node| !node.away);
        let leaders =
            running.flat_map(|node| node.replication.members.statuses()).filter(|it| it.serves);
        assert_eq!(leaders.count(), 16 * shards);
        (healthy, degraded)
    });
    assert!(healthy <= 2 * one && degraded <= healthy, "{one}, {healthy}, {degraded}");
}

#[test]
fn a_link_lasts_while_either_side_needs_it() {
    let mut world = World::of_shards(3, store_config());
    world.idle(1_000);
    assert_eq!([0, 3].map(|it| world.links_of(it)), [vec![1, 2, 3, 6], vec![0]]);
    world.found(0, [3, 7, 5]);
    world.idle(1_000);
    assert_eq!(world.links_of(3), [0, 5, 7]);

    [3, 5].into_iter().for_each(|it| world.nodes[it].replication.remove(GroupOrdinal(0)));
    world.idle(15_000);
    assert_eq!((world.links_of(3), world.missed_by(7)), (vec![0, 7], vec![]));
    world.nodes[7].replication.remove(GroupOrdinal(0));
    world.idle(15_000);
    assert_eq!((world.links_of(3), world.missed_by(3)), (vec![0], vec![]));
}

#[test]
fn no_new_link_is_dialed_to_a_node_that_shard_0_does_not_reach() {
    let links = |world: &mut World, from: usize, to| {
        let Replication { mesh, members, .. } = &mut world.nodes[from].replication;
        mesh.need(members, peer(to), world.now);
        world.idle(1_000);
        world.links_of(from).contains(&to)
    };
    let mut world = World::of_shards(2, store_config());
    world.stop(1);
    world.idle(4_000);
    assert!(!links(&mut world, 3, 4) && !links(&mut world, 0, 4));
    assert!(links(&mut world, 4, 5), "a node without its shard 0 still dials");
    world.nodes[1].away = false;
    world.idle(3_000);
    assert!(links(&mut world, 3, 4));
}

#[test]
fn every_shard_learns_of_absences_and_of_the_system_groups_leader() {
    let mut world = World::of_shards(3, store_config());
    world.found(0, [3, 4, 5]);
    (0..NODES)
        .for_each(|it| world.nodes[it].replication.mesh.roster.watched_by(peer(0), Ballot(9)));
    world.idle(1_000);
    assert!(world.nodes.iter().all(|it| it.replication.mesh.roster.watcher() == Some(peer(0))));
    assert_eq!(
        world.nodes[0].replication.incarnation_of(peer(8)),
        world.nodes[8].store.wal.incarnation()
    );

    world.stop(4);
    world.idle(2 * LEASE_MILLIS);
    assert_eq!(world.missed_by(6), [4]);
    let Node { replication, store, .. } = &mut world.nodes[5];
    replication.yield_leads(store, world.now);
    world.idle(LEASE_MILLIS);
    let seen = world.nodes[0].replication.see(peer(5), &[], world.now);
    assert!(matches!(seen.unreached, Some([(unreached, _)]) if *unreached == peer(4)));

    world.nodes[4].away = false;
    [2, 5, 8].into_iter().for_each(|index| world.stop(index));
    world.idle(2_000);
    assert_eq!(world.missed_by(6), [2, 5, 8]);
}

#[test]
fn a_relayed_message_arrives_unless_a_later_one_has_overtaken_it() {
    for is_overtaken in [false, true] {
        let mut world = World::of_shards(2, store_config());
        world.idle(1_000);
        world.nodes[3].replication.mesh.send_table(peer(4), StepKind::Drop, TableId(1), &[]);
        world.turn(3, None);
        if is_overtaken {
            world.nodes[0].away = true;
            let Replication { mesh, members, .. } = &mut world.nodes[3].replication;
            mesh.need(members, peer(4), world.now);
            world.idle(20);
            world.nodes[3].replication.mesh.links.send_routed(peer(4), &MeshStep::Wanted);
            world.idle(20);
        }
        [0, 0, 0, 0, 1, 1, 1, 1].into_iter().for_each(|index| _ = world.turn(index, None));
        let Node { replication, store, inbox, .. } = &mut world.nodes[4];
        inbox.iter().for_each(|(conn, bytes)| replication.received(store, *conn, bytes, world.now));
        let is_it = |event: &Event| matches!(event, Event::Table { from, .. } if *from == peer(3));
        assert_eq!(replication.members.events.iter().any(is_it), !is_overtaken);
    }
}

#[test]
fn a_restarted_shard_waits_for_partners_that_its_directory_does_not_know() {
    let mut world = World::of_shards(3, store_config());
    world.found(0, [3, 7, 5]);
    world.idle(1_000);
    world.stop(3);
    let Node { replication, store, .. } = &mut world.nodes[3];
    store.drop_group(GroupOrdinal(0)).unwrap();
    let topology = Arc::clone(replication.topology().unwrap());
    world.nodes[3].replication.remove(GroupOrdinal(0));
    (0..20).for_each(|_| _ = world.turn(3, None));
    world.stop(3);
    let node = &mut world.nodes[3];
    node.disk = node.disk.after_process_crash(&mut world.random);
    node.store = open(3, store_config(), &mut node.disk, world.now);
    (node.replication, node.away) = (start_shard(3, &node.store, &topology, world.now), false);
    assert_eq!(node.replication.members.statuses().count(), 0);

    world.nodes[7].away = true;
    world.idle(300);
    assert!(world.nodes[3].replication.wal_check.waits());
    world.nodes[7].away = false;
    world.idle(500);
    assert!(!world.nodes[3].replication.wal_check.waits(), "before its patience has ended");
}

#[test]
fn a_former_partner_reveals_a_stale_restore_even_if_it_responds_late() {
    for absent in [&[][..], &[7, 5], &[1, 4, 7, 2, 5, 8]] {
        let mut world = World::of_shards(3, store_config());
        world.idle(1_000);
        let backup = world.nodes[3].disk.after_process_crash(&mut world.random);
        world.found(0, [3, 7, 5]);
        world.idle(1_000);
        [3, 7, 5].into_iter().for_each(|it| world.nodes[it].replication.remove(GroupOrdinal(0)));
        world.idle(10_000);
        assert_eq!(world.links_of(3), [0]);

        absent.iter().chain(&[3]).for_each(|index| world.stop(*index));
        let node = &mut world.nodes[3];
        let topology = Arc::clone(node.replication.topology().unwrap());
        (node.disk, node.is_stale, node.away) = (backup, true, false);
        node.store = open(3, store_config(), &mut node.disk, world.now);
        node.replication = start_shard(3, &node.store, &topology, world.now);
        if !absent.is_empty() {
            world.idle(10_000);
            assert_eq!(world.nodes[3].store.failure(), None);
            absent.iter().for_each(|index| world.nodes[*index].away = false);
        }
        let is_revealed = (0..3_000).any(|_| {
            assert_eq!(world.nodes[3].replication.wal_check.waits(), absent.is_empty());
            world.idle(2);
            matches!(world.nodes[3].store.failure(), Some(StoreFailure::Forgotten { .. }))
        });
        assert!(is_revealed, "after an absence of {absent:?}");
        assert_eq!(world.links_of(3), [0]);
    }
}

forebay_core::catches! {
    AskOnlyKnownPeers => a_restarted_shard_waits_for_partners_that_its_directory_does_not_know,
}

#[test]
fn a_follower_whose_leader_and_majority_are_gone_reports_the_lost_quorum() {
    let mut world = World::of_shards(1, store_config());
    world.found(0, [0, 1, 2]);
    world.idle(2_000);
    let group = GroupOrdinal(0);
    let survivor = world.nodes.iter().position(|it| !it.replication.leads(group)).unwrap();
    let replication = &mut world.nodes[survivor].replication;
    replication.quorum_loss.set_gone((0..NODES).map(peer).collect());
    assert!(replication.leader(group, world.now).is_some(), "heartbeats refute an old report");
    replication.quorum_loss.set_gone([].into());
    let mut topology = topology();
    for lost in (0..NODES).filter(|it| *it != survivor) {
        world.stop(lost);
        topology.nodes[lost].native.clear();
        topology.nodes[lost].peer.clear();
    }
    let view = |world: &mut World| {
        world.idle(2_000);
        let replication = &world.nodes[survivor].replication;
        (
            replication.leader(group, world.now).is_some(),
            replication.has_lost_quorum(group, world.now),
        )
    };
    assert_eq!(view(&mut world), (true, false), "the nodes may return");
    world.nodes[survivor].replication.set_topology(Arc::new(topology), world.now);
    assert_eq!(view(&mut world), (false, true));
}

#[test]
fn a_dropped_group_has_no_full_peer() {
    let mut world = World::of_shards(1, store_config());
    world.found(0, [0, 1, 2]);
    world.idle(2_000);
    let (group, replication) = (GroupOrdinal(0), &mut world.nodes[0].replication);
    replication.members.full_disks.note_full_disk(peer(1), None, None, world.now);
    assert!(replication.has_full_peer(group));
    replication.members.remove(group);
    assert!(!replication.has_full_peer(group));
}
