//! Replication of three shards over simulated disks and lossless links: catch-up after a long absence, and the
//! promotion of a log replica.

mod catch_up;
mod compaction;
mod elections;
mod mesh;
mod moves;
mod pacing;
mod reach;
mod rebuild;
mod risks;
mod snapshot;
mod split;
mod staleness;

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::ops::Bound;

use forebay_core::entry::Write;
use forebay_core::ids::{Ballot, ShardId};
use forebay_core::paxos::{
    At, Az, Change, ConfigurationAt, Handle, Input, Message, Offered, Payload,
};
use forebay_core::version::ClusterVersion;
use forebay_storage::block::{BLOCK_BYTES, BlockBuf, ShardFile};
use forebay_storage::log::LogConfig;
use forebay_storage::sim_disk::{SimDisk, SimRandom};
use forebay_storage::store::{self, RangeEnd, Read, StoreConfig, Visit};

use super::*;
use crate::machine::{CloseReason, SendBuf};

const NODES: usize = 3;
const GROUP: GroupId = GroupId(7);

pub(crate) fn store_config() -> StoreConfig {
    let log = LogConfig {
        shard: ShardId(0),
        log_id: 7,
        segment_bytes: 256 << 10,
        segments: 8,
        record_bytes_max: 40 << 10,
        reserve_bytes: 256 << 10,
        batch_bytes_max: 32 << 10,
        in_flight_max: 4,
    };
    StoreConfig {
        overlay_generation_bytes: 1 << 20,
        cache_bytes: 1 << 20,
        checkpoint_interval_nanos: 300 * Nanos::PER_MILLI,
        ..StoreConfig::new(log)
    }
}

fn member(node: usize) -> MemberId {
    MemberId(100 + node as u64)
}

fn configuration(roles: [MemberRole; NODES]) -> Configuration {
    let founder = |n: usize| (member(n), peer_of(n, ShardId(0)), Az(n as u16));
    let founders: Vec<_> = (0..NODES).map(founder).collect();
    let mut configuration = Configuration::bootstrap(&founders, 3).expect("three members");
    for index in (0..NODES).filter(|index| roles[*index] == MemberRole::Log) {
        let (id, peer, az) = founders[index];
        configuration = configuration.changed(Change::Remove { id }, 3).expect("two are left");
        let add = Change::AddLogReplica { id, peer, az };
        configuration = configuration.changed(add, 3).expect("there is room");
    }
    configuration
}

fn topology() -> Topology {
    let node = |n: usize| TopologyNode {
        node_id: [n as u8 + 1; 16],
        az: n as u16,
        certified: None,
        native: vec![SocketAddr::from(([127, 0, 0, 1], 1000 + n as u16))],
        peer: vec![SocketAddr::from(([127, 0, 0, 1], 2000 + n as u16))],
        struck_out: None,
        first_az: None,
        location: Default::default(),
        resize: Default::default(),
        moves: 0,
    };
    let version = ClusterVersion::NEWEST;
    Topology {
        cluster_id: [9; 16],
        version,
        secured: false,
        leadership: Default::default(),
        settings: Default::default(),
        lineage: Default::default(),
        nodes: (0..NODES).map(node).collect(),
    }
}

pub(crate) fn open(number: usize, config: StoreConfig, disk: &mut SimDisk, now: Nanos) -> Store {
    let blocks = config.log.batch_bytes_max as usize / BLOCK_BYTES;
    let buffers = (0..config.log.buffers_wanted()).map(|_| BlockBuf::zeroed(blocks)).collect();
    let id = number as u128 + 1;
    store::open(config, id, buffers, disk, now, 1, &mut |_| {}).expect("the disk is intact").store
}

fn start(number: usize, store: &Store, seed: u64, now: Nanos) -> Replication {
    let topology = topology();
    let me = ReplicationIdentity {
        cluster_id: topology.cluster_id,
        node_id: topology.nodes[number].node_id,
        peer: peer_of(number, ShardId(0)),
        shard: 0,
        az: number as u16,
    };
    let mut replication = Replication::new(me, store, seed + number as u64, now);
    replication.set_topology(Arc::new(topology), now);
    replication
}

struct Node {
    replication: Replication,
    store: Store,
    disk: SimDisk,
    group: GroupOrdinal,
    fx: Effects,
    /// To whom a connection leads, and what it is called there.
    conns: BTreeMap<ConnId, (usize, ConnId)>,
    next_slot: u32,
    inbox: VecDeque<(ConnId, Vec<u8>)>,
    sent: Vec<(ConnId, SendBuf)>,
    /// Stands still: a process that is stopped, and whose machine drops what comes.
    away: bool,
    /// Of its disk, in a turn.
    disk_ops: usize,
    /// Its disk was restored from a backup, so its store may fail.
    is_stale: bool,
}

impl Node {
    fn new(replication: Replication, store: Store, disk: SimDisk, group: GroupOrdinal) -> Node {
        let (fx, conns, next_slot, inbox, sent, away) = Default::default();
        Node {
            replication,
            store,
            disk,
            group,
            fx,
            conns,
            next_slot,
            inbox,
            sent,
            away,
            disk_ops: 8,
            is_stale: false,
        }
    }

    fn hear(&mut self, from: Peer, step: MemberStep, now: Nanos) {
        let Node { replication, store, .. } = self;
        match step {
            MemberStep::Absent { group, member, split } => {
                replication.absent(store, from, (group, member), split, None, now);
            }
            MemberStep::Unborn { group, member, origin, .. } => {
                let answer = replication.members.unborn(store, (group, member), origin);
                answer.iter().for_each(|answer| replication.mesh.send_member(from, answer));
            }
            MemberStep::Stalled { fault, nanos } => {
                replication.members.conditions.note_stall(from, fault, nanos, now);
            }
            _ => {}
        }
    }
}

struct World {
    nodes: Vec<Node>,
    now: Nanos,
    random: SimRandom,
    /// What was acknowledged.
    items: BTreeMap<Vec<u8>, Vec<u8>>,
    number: u64,
    /// One in so many turns of the leader has a write.
    write_one_in: usize,
    /// What is written: so many keys, items of these sizes, and now and then a delete.
    keys: u64,
    item_bytes: std::ops::Range<usize>,
    deletes: bool,
    /// The key whose page was damaged.
    hit: Option<Vec<u8>>,
}

impl World {
    fn new(roles: [MemberRole; NODES], seed: u64) -> World {
        World::with_stores(roles, seed, store_config())
    }

    fn with_stores(roles: [MemberRole; NODES], seed: u64, config: StoreConfig) -> World {
        let now = Nanos(Nanos::PER_SECOND);
        let node = |number: usize| {
            let mut disk = SimDisk::new(config.log.capacity_bytes(), 2 * BLOCK_BYTES as u64);
            let mut store = open(number, config, &mut disk, now);
            let (group, _) = store
                .create_member(MemberDescriptor {
                    group: GROUP,
                    member: member(number),
                    role: roles[number],
                    configuration: Some(configuration(roles)),
                    payload: b"",
                })
                .expect("there is room");
            let replication = start(number, &store, seed, now);
            Node::new(replication, store, disk, group)
        };
        World {
            nodes: (0..NODES).map(node).collect(),
            now,
            random: SimRandom::new(seed),
            items: BTreeMap::new(),
            number: 0,
            write_one_in: 1,
            keys: 300,
            item_bytes: 2000..6000,
            deletes: false,
            hit: None,
        }
    }

    fn new_conn(&mut self, node: usize) -> ConnId {
        let found = &mut self.nodes[node];
        found.next_slot += 1;
        ConnId { slot: found.next_slot, generation: 0 }
    }

    fn turn(&mut self, index: usize, put: Option<(&[u8], Option<&[u8]>)>) -> bool {
        let now = self.now;
        let node = &mut self.nodes[index];
        for (conn, buffer) in std::mem::take(&mut node.sent) {
            node.replication.mesh.links.sent(conn, buffer);
        }
        while let Some((conn, bytes)) = node.inbox.pop_front() {
            node.replication.received(&mut node.store, conn, &bytes, now);
        }
        for _ in 0..node.disk_ops {
            let Some(done) = node.disk.complete_one(&mut self.random) else { break };
            node.store.disk_done(done, now);
        }
        let mut pages = Vec::new();
        node.store.pages.take_loaded(&mut pages);
        node.replication.begin_turn(&mut node.store, now, &mut node.fx);
        // As shards do.
        for (from, group, member) in node.replication.members.take_absent() {
            let step = MemberStep::Absent { group, member, split: Slot(0) };
            node.replication.mesh.send_member(from, &step);
        }
        let mut events = Vec::new();
        node.replication.take_events(&mut events);
        for event in events {
            if let Event::Member(from, step) = event {
                node.hear(from, step, now);
            }
        }
        let proposed = put.is_some_and(|(key, item)| {
            let (group, store) = (node.group, &mut node.store);
            !node.replication.holds_writes()
                && node
                    .replication
                    .propose(store, group, Proposal::Write(Write { key, item }))
                    .is_ok()
        });
        node.replication.propose_all(&mut node.store, now);
        node.store.turn(now, &mut node.fx.disk);
        node.replication.end_turn(now, &mut node.fx);
        assert_eq!(node.store.failure().filter(|_| !node.is_stale), None);
        let fx = std::mem::take(&mut node.fx);
        fx.disk.into_iter().for_each(|op| node.disk.submit(op));
        for (conn, buffer) in fx.send {
            let (to, there) = self.nodes[index].conns[&conn];
            if !self.nodes[to].away {
                self.nodes[to].inbox.push_back((there, buffer.to_vec()));
            }
            self.nodes[index].sent.push((conn, buffer));
        }
        for (token, address) in fx.connect {
            let to = usize::from(address.port() - 2000);
            if self.nodes[to].away {
                self.nodes[index].replication.mesh.links.connect_failed(token, now);
                continue;
            }
            let (here, there) = (self.new_conn(index), self.new_conn(to));
            self.nodes[index].conns.insert(here, (to, there));
            self.nodes[to].conns.insert(there, (index, here));
            self.nodes[index].replication.mesh.connected(here, Some(token), None, now);
            self.nodes[to].replication.mesh.connected(there, None, None, now);
        }
        for conn in fx.close {
            let Some((to, there)) = self.nodes[index].conns.remove(&conn) else { continue };
            self.nodes[to].conns.remove(&there);
            self.nodes[to].inbox.retain(|(other, _)| *other != there);
            self.nodes[to].sent.retain(|(other, _)| *other != there);
            self.nodes[index].sent.retain(|(other, _)| *other != conn);
            self.nodes[index].replication.mesh.links.closed(conn, CloseReason::Asked, now);
            self.nodes[to].replication.mesh.links.closed(there, CloseReason::Peer, now);
        }
        proposed
    }

    fn run(&mut self, millis: u64, writes: bool) {
        for _ in 0..4 * millis {
            self.now = self.now + Nanos::PER_MILLI / 4;
            let leader = self.leader();
            for index in 0..NODES {
                if self.nodes[index].away {
                    continue;
                }
                let due = writes && self.random.chance(1, self.write_one_in);
                if !due || leader != Some(index) {
                    self.turn(index, None);
                    continue;
                }
                self.number += 1;
                let key = format!("key-{:05}", self.number * 7919 % self.keys).into_bytes();
                let bytes = self.item_bytes.start + self.random.below(self.item_bytes.len());
                let item = format!("{:08}-{}", self.number, "x".repeat(bytes)).into_bytes();
                let item = Some(item).filter(|_| !(self.deletes && self.random.chance(1, 8)));
                if self.turn(index, Some((&key, item.as_deref()))) {
                    match item {
                        Some(item) => self.items.insert(key, item),
                        None => self.items.remove(&key),
                    };
                }
            }
        }
    }

    /// The leader begins to remove another node's member, by the entry of this slot.
    fn remove(&mut self, leader: usize, removed: usize) -> Slot {
        let (now, node) = (self.now, &mut self.nodes[leader]);
        let Members { liveness, list, effects, .. } = &mut node.replication.members;
        let replica = &mut list[node.group.0 as usize].as_deref_mut().expect("it leads").replica;
        let at = At { now, liveness, random: 0 };
        let change = Change::Remove { id: member(removed) };
        let slot = replica.change(change, 3, at, effects).expect("two are left");
        node.replication.members.carry_out(&mut node.store, node.group);
        slot
    }

    /// The connections between two nodes break, and what is on its way is lost.
    fn disconnect(&mut self, one: usize, other: usize) {
        for (from, to) in [(one, other), (other, one)] {
            let node = &mut self.nodes[from];
            let broken = node.conns.extract_if(.., |_, (there, _)| *there == to);
            for (conn, _) in broken.collect::<Vec<_>>() {
                node.inbox.retain(|(of, _)| *of != conn);
                node.sent.retain(|(of, _)| *of != conn);
                node.replication.mesh.links.closed(conn, CloseReason::Peer, self.now);
            }
        }
    }

    /// The node loses what it has not flushed, and starts again.
    fn cut_power(&mut self, index: usize) {
        (0..NODES).for_each(|other| self.disconnect(index, other));
        let (now, node) = (self.now, &mut self.nodes[index]);
        let settings = node.replication.transfers.settings;
        node.disk = node.disk.after_power_cut(&mut self.random);
        node.store = open(index, store_config(), &mut node.disk, now);
        node.group = node.store.groups.ordinal(GROUP).expect("its creation was durable");
        node.replication = start(index, &node.store, self.random.bits() >> 1, now);
        node.replication.transfers.set_settings(settings);
    }

    fn use_snapshots_only(&mut self) {
        self.nodes.iter_mut().for_each(|it| it.replication.members.only_snapshots = true);
    }

    fn set_rate(&mut self, bytes_per_second: u64) {
        let bytes_per_second = Some(bytes_per_second);
        let settings = SnapshotSettings { bytes_per_second, ..SnapshotSettings::DEFAULT };
        self.nodes.iter_mut().for_each(|node| node.replication.transfers.set_settings(settings));
    }

    fn served_bytes(&self, node: usize) -> u64 {
        self.nodes[node].store.stats().snapshot_served_bytes
    }

    fn leader(&self) -> Option<usize> {
        let leads = |node: &Node| !node.away && node.replication.leads(node.group);
        self.nodes.iter().position(leads)
    }

    /// Who leads first, a while after it began: a member that starts waits one lease length.
    fn await_leader(&mut self, writes: bool) -> usize {
        self.run(LivenessSettings::DEFAULT.restart_wait_nanos() / Nanos::PER_MILLI, writes);
        for _ in 0..100 {
            self.run(10, writes);
            if let Some(leader) = self.leader() {
                self.run(100, writes);
                return leader;
            }
        }
        panic!("nobody leads: {:?}", [0, 1, 2].map(|index| self.status(index)));
    }

    fn status(&self, index: usize) -> MemberStatus {
        self.nodes[index].replication.members.statuses().next().expect("one member")
    }

    /// What a node's state has.
    fn contents(&mut self, index: usize) -> BTreeMap<Vec<u8>, Vec<u8>> {
        let mut items = BTreeMap::new();
        for _ in 0..10_000 {
            let last = items.last_key_value().map(|(key, _): (&Vec<u8>, &Vec<u8>)| key.clone());
            let from = last.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
            let node = &mut self.nodes[index];
            let mut visit = |key: &[u8], item: &[u8]| {
                items.insert(key.to_vec(), item.to_vec());
                Visit::Continue
            };
            match node.store.range(node.group, from, Bound::Unbounded, false, &mut visit) {
                RangeEnd::Exhausted => return items,
                RangeEnd::Wait(page) => {
                    node.store.fetch(page);
                    self.run(1, false);
                }
                other => panic!("{other:?}"),
            }
        }
        panic!("pages never arrive");
    }

    fn assert_equal(&mut self) {
        self.run(500, false);
        for index in 0..NODES {
            let expected = self.items.clone();
            assert!(self.contents(index) == expected, "node {index}: {:?}", self.status(index));
        }
    }

    /// The node misses some entries, one of which is then corrupt in the leader's log.
    fn miss_what_the_leader_cannot_read(&mut self, away: usize) {
        self.write_one_in = 16;
        let leader = self.leader().expect("somebody leads");
        self.run(100, false);
        self.nodes[away].away = true;
        self.nodes[away].inbox.clear();
        let (chosen, log) = (self.status(away).figures.chosen_slot, store_config().log);
        let durable = |world: &World| world.nodes[leader].store.stats().durable_lsn.0;
        let first = durable(self);
        self.run(200, true);
        self.run(20, false);
        let half = forebay_core::ids::Lsn(first + (durable(self) - first) / 2);
        self.nodes[leader].disk.flip_bit(ShardFile::Log, log.offset_bytes(half), 3);
        let status = self.status(leader);
        assert!(
            status.serves && status.figures.trimmed_slot <= chosen,
            "its log has it: {status:?}"
        );
        self.nodes[away].away = false;
    }

    fn leave_behind(&mut self) -> usize {
        let away = (self.await_leader(true) + 1) % NODES;
        self.nodes[away].away = true;
        self.nodes[away].inbox.clear();
        let applied = self.status(away).figures.applied_slot;
        for _ in 0..200 {
            self.run(100, true);
            let trimmed = self.leader().map(|leader| self.status(leader).figures.trimmed_slot);
            if trimmed.is_some_and(|trimmed| trimmed > applied) {
                self.nodes[away].away = false;
                return away;
            }
        }
        panic!("the others trim nothing: {:?}", self.nodes[(away + 1) % NODES].store.stats());
    }
}

#[test]
fn a_state_that_changes_after_it_was_compared_is_found_although_nothing_is_written() {
    let mut world = World::new([MemberRole::Storage; NODES], 13);
    let period_nanos = Some(Nanos::PER_SECOND);
    for node in &mut world.nodes {
        node.replication.comparisons.set_settings(CompareSettings { period_nanos });
    }
    let leader = world.await_leader(true);
    world.run(4_000, false);
    let node = &mut world.nodes[(leader + 1) % NODES];
    assert_eq!(node.store.stats().members_different, 0);
    assert!(node.store.forge(node.group, b"key", b"nobody has written this"));
    world.run(4_000, false);
    assert_eq!(world.nodes[(leader + 1) % NODES].store.stats().members_different, 1);
    world.assert_equal();
}

#[test]
fn a_member_that_lives_is_not_removed_while_fewer_than_three_others_have_the_state() {
    let mut world = World::new([MemberRole::Storage; NODES], 12);
    let leader = world.await_leader(true);
    let (now, node) = (world.now, &mut world.nodes[leader]);
    let (_, _, members) = node.replication.lead(node.group).expect("it leads");
    let change = Change::Remove { id: member((leader + 1) % NODES) };
    let begun = node.replication.change(&mut node.store, node.group, members.slot, change, now);
    assert!(begun.unwrap_err().contains("the group needs it"));
}

#[test]
fn a_member_whose_removal_was_lost_with_a_connection_hears_of_it_over_the_next() {
    let mut world = World::new([MemberRole::Storage; NODES], 11);
    let leader = world.await_leader(true);
    world.run(200, true);
    let removed = (leader + 1) % NODES;
    let state = |world: &World| {
        let node = &world.nodes[removed];
        node.replication.member(node.group).1
    };
    world.remove(leader, removed);
    world.turn(leader, None);
    world.disconnect(leader, removed);
    assert_eq!(state(&world), MemberState::Listed);
    let missed = |world: &World| {
        world.nodes[leader].replication.missed_nanos(peer_of(removed, ShardId(0)), world.now)
    };
    for _ in 0..40 {
        world.run(10, true);
        assert_eq!(missed(&world), 0, "neither misses the other");
    }
    assert_eq!(state(&world), MemberState::Removed);
}

#[test]
fn a_member_that_holds_its_own_removal_asks_whether_it_is_one_still() {
    let mut world = World::new([MemberRole::Storage; NODES], 11);
    let leader = world.await_leader(true);
    world.run(200, true);
    let removed = (leader + 1) % NODES;
    let slot = world.remove(leader, removed);
    'chosen: loop {
        world.now = world.now + Nanos::PER_MILLI / 4;
        for index in 0..NODES {
            world.turn(index, None);
            if world.status(leader).figures.chosen_slot >= slot {
                break 'chosen;
            }
        }
    }
    // It has accepted that, and hears a shard which leads nothing any more and never says so.
    world.disconnect(leader, removed);
    let (now, node) = (world.now, &mut world.nodes[leader]);
    node.replication.members.fail(&mut node.store, now);
    let mut asked = false;
    for _ in 0..40 {
        world.run(100, false);
        let now = world.now;
        let node = &mut world.nodes[removed];
        assert_eq!(node.replication.member(node.group).1, MemberState::Listed);
        let relics = node.replication.members.relics(now);
        asked |= relics.iter().any(|(group, id, _)| (*group, *id) == (GROUP, member(removed)));
    }
    assert!(asked, "its state would be kept for nobody");
}

#[test]
fn followers_ask_in_their_turn_whether_they_are_members_still() {
    let mut world = World::new([MemberRole::Storage; NODES], 13);
    let leader = world.await_leader(true);
    world.run(200, true);
    let now = world.now;
    for (number, node) in world.nodes.iter_mut().enumerate() {
        // A leader that dropped the group, on a shard that lives, would never say so.
        let asked: Vec<MemberId> =
            node.replication.members.relics(now).into_iter().map(|(_, member, _)| member).collect();
        let expected = if number == leader { vec![] } else { vec![member(number)] };
        assert_eq!(asked, expected);
    }
}

#[test]
fn a_member_that_was_written_to_and_never_added_is_in_nobodys_way() {
    let mut world = World::new([MemberRole::Storage; NODES], 13);
    let leader = world.await_leader(false);
    let (host, from) = ((leader + 1) % NODES, peer_of(leader, ShardId(0)));
    let roles = [MemberRole::Storage; NODES];
    // As two leaders would do that ended before the entry that adds the member was chosen.
    let mut strays = Vec::new();
    for (group, writes) in [(GroupId(8), false), (GroupId(9), true)] {
        let (now, Node { replication, store, .. }) = (world.now, &mut world.nodes[host]);
        let (id, ballot) = (MemberId(500 + group.0), Ballot((1 << 20) + 1));
        let (ordinal, _) = replication.members.create_joining(store, group, id, b"").expect("room");
        assert!(replication.members.is_stray(store, ordinal, now), "nobody has written to it yet");
        let at = ConfigurationAt { slot: Slot(0), configuration: configuration(roles) };
        let trimmed = Message::Trimmed {
            ballot,
            base: Slot(5),
            configuration: Box::new(at),
            lineage: Box::default(),
        };
        let chosen = Slot(5);
        let accept = Message::Accept { ballot, first: Slot(6), chosen, trim: Slot(0) };
        let entry =
            Offered { handle: Handle::NONE, bytes: 0, payload: Payload::NoOp, origin: ballot };
        let mut hear = |message: &Message, entries: &[Offered<'_>]| {
            let input = Input::Message { from: member(0), peer: from, message, entries };
            replication.members.step(store, ordinal, input, now);
        };
        hear(&trimmed, &[]);
        if writes {
            hear(&accept, &[entry]);
        }
        strays.push(ordinal);
    }
    world.run(100, false);
    let is_stray = |world: &mut World, at: usize| {
        let (now, Node { replication, store, .. }) = (world.now, &mut world.nodes[host]);
        replication.members.is_stray(store, strays[at], now)
    };
    assert!(is_stray(&mut world, 0), "it has accepted nothing");
    assert!(!is_stray(&mut world, 1), "its leader may count on what it accepted");
    for _ in 0..40 {
        world.run(100, false);
        if is_stray(&mut world, 1) {
            return;
        }
    }
    panic!("nobody leads it, and it stays");
}

#[test]
fn a_leader_reports_until_it_was_noted_and_again_when_a_member_is_reached_no_more() {
    let mut world = World::new([MemberRole::Storage; NODES], 4);
    let leader = world.await_leader(true);
    let me = peer_of(leader, ShardId(0));
    let reports = |world: &mut World| {
        let (now, mut reports) = (world.now, Vec::new());
        world.nodes[leader].replication.reports(now, &mut reports);
        reports.into_iter().map(|(_, report)| report).collect::<Vec<_>>()
    };
    assert_eq!(reports(&mut world), [], "nobody to report to is known");
    world.nodes[leader].replication.mesh.roster.watched_by(me, Ballot(1));
    let first = reports(&mut world);
    assert_eq!(first.len(), 1);
    assert_eq!(reports(&mut world), [], "it was told just now");
    world.run(400, false);
    assert_eq!(reports(&mut world), first, "nobody took note");
    let told = first[0];
    let replication = &mut world.nodes[leader].replication;
    replication.members.noted(me, told.group, told.ballot, told.at.slot, told.marks);
    world.run(400, true);
    assert_eq!(reports(&mut world), []);
    assert!(world.nodes[leader].replication.members.news.is_empty(), "it costs nothing now");
    let away = (leader + 1) % NODES;
    world.nodes[away].away = true;
    world.run(2000, false);
    let after = reports(&mut world);
    let place = told.at.configuration.members().iter().position(|at| at.id == member(away));
    assert!(after[0].marks.is_unreached(place.expect("it is a member")), "{after:?}");
}

impl World {
    /// Reads a key of every node that leads, strongly, as clients do; false if that met damage.
    fn read_a_key(&mut self) -> bool {
        let at = self.random.below(self.items.len());
        let any = self.items.iter().nth(at).expect("that many");
        let hit = self.hit.as_ref().filter(|_| self.random.chance(1, 2));
        let (key, item) = hit.and_then(|key| self.items.get_key_value(key)).unwrap_or(any);
        let Some(leader) = self.nodes.iter().position(|node| node.replication.leads(node.group))
        else {
            return true;
        };
        let node = &mut self.nodes[leader];
        match node.store.get(node.group, key, &mut Vec::new()) {
            Read::Item(found) => assert!(found == item, "never served: {key:?}"),
            Read::Absent => panic!("{key:?} was acknowledged"),
            Read::Damaged => return false,
            Read::Wait(page) => {
                node.store.fetch(page);
            }
        }
        true
    }

    /// Changes a bit of a page that a key of the state is in.
    fn damage(&mut self, index: usize) {
        for key in self.items.keys() {
            let node = &mut self.nodes[index];
            if let Read::Wait(page) = node.store.get(node.group, key, &mut Vec::new()) {
                let id = node.store.fetch(page).0;
                node.disk.flip_bit(ShardFile::Pages, id * BLOCK_BYTES as u64 + 100, 3);
                self.hit = Some(key.clone());
                return;
            }
        }
        panic!("everything is in the cache");
    }
}

#[test]
fn a_leader_whose_state_is_damaged_hands_over_and_becomes_whole_while_writes_go_on() {
    let mut world = World::new([MemberRole::Storage; NODES], 5);
    world.write_one_in = 8;
    world.run(3000, true);
    // Nothing that was written last is in flight when the ledger is read.
    world.run(100, false);
    let leader = world.leader().expect("somebody leads");
    world.damage(leader);
    let (mut stopped, mut moved, mut met) = (false, false, 0);
    for _ in 0..4_000 {
        world.run(1, false);
        met += u64::from(!world.read_a_key());
        let status = world.status(leader);
        moved |= world.leader().is_some_and(|now| now != leader);
        if status.damaged {
            stopped = true;
            assert!(!status.serves);
            let (node, now) = (&mut world.nodes[leader], world.now);
            assert_eq!(node.replication.lag(node.group, now), None, "nobody reads it");
        }
        if world.nodes[leader].store.stats().repaired_pages > 0 {
            break;
        }
    }
    let stats = world.nodes[leader].store.stats();
    assert!(stopped && moved && met > 0, "stopped {stopped}, moved {moved}, met {met} times");
    assert_eq!((stats.damaged_pages, stats.repaired_pages, stats.members_damaged), (1, 1, 0));
    world.run(300, true);
    world.assert_equal();
}

#[test]
fn a_leader_that_nobody_can_replace_serves_what_it_can_read() {
    let roles = [MemberRole::Storage, MemberRole::Storage, MemberRole::Log];
    let mut world = World::new(roles, 6);
    world.run(2000, true);
    world.run(100, false);
    let leader = world.leader().expect("somebody leads");
    let other = (0..2).find(|index| *index != leader).expect("two keep the state");
    world.nodes[other].away = true;
    // Until it is missed, it would be handed the lead.
    world.run(800, false);
    assert_eq!(world.leader(), Some(leader));
    world.damage(leader);
    let (mut served, mut met) = (0, 0);
    for _ in 0..1_500 {
        world.run(1, false);
        match world.read_a_key() {
            true => served += 1,
            false => met += 1,
        }
    }
    assert!(served > 100 && met > 0, "{served} reads, {met} met the damage");
    assert_eq!(world.leader(), Some(leader));
    assert!(!world.status(leader).damaged, "it is not stopped");
    // The other one comes back, and leads.
    world.nodes[other].away = false;
    for _ in 0..500 {
        world.run(10, false);
        if world.nodes[leader].store.stats().repaired_pages > 0 {
            break;
        }
    }
    assert_eq!(world.nodes[leader].store.stats().repaired_pages, 1, "{:?}", world.status(leader));
}

forebay_core::catches! {
    RemoveNeeded => a_member_that_lives_is_not_removed_while_fewer_than_three_others_have_the_state,
}
