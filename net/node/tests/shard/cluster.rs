//! A cluster in memory: one shard a node, each over a simulated disk, with wires between them. No
//! ring, no socket, no thread; a seed repeats everything.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use forebay_core::ids::ShardId;
use forebay_core::item::ItemRef;
use forebay_core::message::{
    AdminRequest, ArchivedAdminReply, ArchivedTableReply, CreateTableRequest, Kind, Message,
    OwnedEnvelope,
};
use forebay_core::table::TableDescription;
use forebay_core::time::Nanos;
use forebay_core::version::ClusterVersion;
use forebay_net::admin::{AdminAnswer, AdminCommand, GroupDescription};
use forebay_net::frame::{self, FrameSerializer, Inbox};
use forebay_net::machine::{CloseReason, ConnId, Effects, Machine, SendBuf};
use forebay_net::metrics::ShardMetrics;
use forebay_net::replication::{Topology, TopologyNode};
use forebay_net::shard::{
    Clock, ClusterContext, METRIC_NAMES, PEER_LISTENER, Shard, ShardContext, ShardMessage,
};
use forebay_storage::block::{BLOCK_BYTES, BlockBuf, DiskOp, OpId, ShardFile};
use forebay_storage::sim_disk::{Fault, SimDisk, SimRandom};
use forebay_storage::store::{self, BlockingDisk};

use super::shell::SimConfig;

const STEP_NANOS: u64 = 2 * Nanos::PER_MILLI;
const NATIVE_PORT: u16 = 4700;
const PEER_PORT: u16 = 4800;
/// Steps in which something must have an answer.
const PATIENCE: usize = 10_000;

/// Where a wire ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Node(usize, ConnId),
    /// The test, which asks one question.
    Test,
}

#[derive(Debug)]
struct Wire {
    ends: [End; 2],
    /// Bytes on their way to each end.
    to: [Vec<u8>; 2],
    /// A packet to that end was lost, so nothing behind it arrives.
    is_blocked: [bool; 2],
}

/// A node: a process with one shard, and what it stands on.
pub(crate) struct Node {
    pub(crate) shard: Option<Shard>,
    node_id: u128,
    pub(crate) disk: SimDisk,
    fx: Effects,
    slots: u32,
    /// What its cluster.json says.
    known: Option<Topology>,
    incarnations: u64,
    /// The process is stopped (SIGSTOP).
    pub(crate) stopped: bool,
    /// The timer that its last turn has asked for.
    pub(crate) wake_at: Option<Nanos>,
    /// Nothing on its log completes.
    pub(crate) log_hangs: bool,
    /// The same for its pages.
    pub(crate) pages_hang: bool,
    /// Sends to and from its peers are lost if they need a full-size packet.
    pub(crate) loses_large_packets: bool,
    /// The time that the lease check at the end of a turn reads. At 0, no lease expires during a turn.
    pub(crate) turn_end_nanos: Arc<AtomicU64>,
    pub(crate) metrics: Option<Arc<ShardMetrics>>,
}

/// Nodes of one shard each, with simulated disks and links.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    pub(crate) now: Nanos,
    pub(crate) random: SimRandom,
    /// The nodes between which all packets are lost.
    pub(crate) broken_link: Option<[usize; 2]>,
    /// The node that loses all packets to and from its peers. The test still reaches it.
    pub(crate) cut_off: Option<usize>,
    config: SimConfig,
    wires: BTreeMap<u64, Wire>,
    next_wire: u64,
    azs: Vec<u16>,
    answer: Option<(Kind, Vec<u8>)>,
    /// The kind of the latest response with each correlation id.
    pub(crate) responses: BTreeMap<u64, Kind>,
    /// The envelope of the latest response.
    pub(crate) envelope: OwnedEnvelope,
    inbox: Inbox,
}

fn address(port: u16, node: usize) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port + node as u16))
}

fn empty_disk(config: &SimConfig) -> SimDisk {
    let mut disk = SimDisk::new(config.segment_bytes * u64::from(config.segments), 0);
    let end_bytes = 64 * BLOCK_BYTES as u64;
    let grow = DiskOp::Grow { op: OpId(1), file: ShardFile::Pages, offset_bytes: 0, end_bytes };
    disk.carry_out(grow);
    disk
}

impl Cluster {
    /// Nodes in these AZs, of which the first `founders` make a cluster.
    pub(crate) fn new(seed: u64, azs: &[u16], founders: usize) -> Cluster {
        Cluster::with_config(SimConfig::SMALL, seed, azs, founders)
    }

    pub(crate) fn with_config(
        config: SimConfig,
        seed: u64,
        azs: &[u16],
        founders: usize,
    ) -> Cluster {
        let node = |place: usize| Node {
            shard: None,
            node_id: 0x5eed_0000 + place as u128,
            disk: empty_disk(&config),
            fx: Effects::default(),
            slots: 0,
            known: None,
            incarnations: 0,
            stopped: false,
            wake_at: None,
            log_hangs: false,
            pages_hang: false,
            loses_large_packets: false,
            turn_end_nanos: Arc::default(),
            metrics: None,
        };
        let mut cluster = Cluster {
            nodes: (0..azs.len()).map(node).collect(),
            now: Nanos(Nanos::PER_SECOND),
            random: SimRandom::new(seed),
            broken_link: None,
            cut_off: None,
            config,
            wires: BTreeMap::new(),
            next_wire: 0,
            azs: azs.to_vec(),
            answer: None,
            responses: BTreeMap::new(),
            envelope: OwnedEnvelope::default(),
            inbox: Inbox::default(),
        };
        let nodes = (0..founders).map(|place| cluster.described(place)).collect();
        let topology = Topology {
            cluster_id: [0x5e; 16],
            version: ClusterVersion::NEWEST,
            secured: false,
            leadership: Default::default(),
            settings: Default::default(),
            lineage: Default::default(),
            nodes,
        };
        for place in 0..azs.len() {
            let founds = place < founders;
            cluster.nodes[place].known = founds.then(|| topology.clone());
            cluster.start(place);
        }
        cluster
    }

    /// The node as the others must know it.
    pub(crate) fn described(&self, place: usize) -> TopologyNode {
        TopologyNode {
            node_id: self.nodes[place].node_id.to_be_bytes(),
            az: self.azs[place],
            certified: None,
            native: vec![address(NATIVE_PORT, place)],
            peer: vec![address(PEER_PORT, place)],
            struck_out: None,
            first_az: None,
            location: Default::default(),
            resize: Default::default(),
            moves: 0,
        }
    }

    /// Its data are gone: the next start is another node's.
    pub(crate) fn delete_data(&mut self, place: usize) {
        let node = &mut self.nodes[place];
        assert!(node.shard.is_none(), "it does not run");
        node.node_id += 0x1_0000;
        (node.disk, node.known, node.incarnations) = (empty_disk(&self.config), None, 0);
    }

    pub(crate) fn start(&mut self, place: usize) {
        let config = self.config.store(0);
        let now = self.now;
        let seed = self.random.bits();
        let az = self.azs[place];
        let node = &mut self.nodes[place];
        let blocks = config.log.batch_bytes_max as usize / BLOCK_BYTES;
        let buffers = (0..config.log.buffers_wanted()).map(|_| BlockBuf::zeroed(blocks)).collect();
        let opened =
            store::open(config, node.node_id, buffers, &mut node.disk, now, 1, &mut |_| {});
        let turn_end_nanos = Arc::clone(&node.turn_end_nanos);
        let context = ShardContext {
            shard: ShardId(0),
            node_id: node.node_id.to_be_bytes(),
            ports: vec![NATIVE_PORT + place as u16],
            random_seed: seed,
            unix_millis_at_zero: 1_700_000_000_000,
            metrics: Arc::new(ShardMetrics::new(ShardId(0), METRIC_NAMES)),
            cluster: Some(ClusterContext {
                az,
                peer: vec![address(PEER_PORT, place)],
                clock: Clock(Arc::new(move || Nanos(turn_end_nanos.load(Ordering::Relaxed)))),
                belongs_to: None,
            }),
        };
        node.metrics = Some(Arc::clone(&context.metrics));
        let mut shard = Shard::new(context, opened.expect("the store opens").store, now);
        if let Some(topology) = node.known.clone() {
            let (topology, bootstrap) = (Arc::new(topology), node.incarnations == 0);
            shard.deliver(ShardMessage::Topology { topology, bootstrap }, now);
        }
        node.incarnations += 1;
        node.shard = Some(shard);
    }

    pub(crate) fn kill(&mut self, place: usize) {
        let node = &mut self.nodes[place];
        if node.shard.take().is_none() {
            return;
        }
        node.disk = node.disk.after_process_crash(&mut self.random);
        node.fx = Effects::default();
        let ends = |wire: &Wire| {
            wire.ends.iter().any(|end| matches!(end, End::Node(at, _) if *at == place))
        };
        let gone: Vec<u64> =
            self.wires.iter().filter(|(_, wire)| ends(wire)).map(|(id, _)| *id).collect();
        gone.into_iter().for_each(|id| self.cut(id));
    }

    pub(crate) fn is_up(&self, place: usize) -> bool {
        self.nodes[place].shard.is_some()
    }

    /// Resets the connections between two nodes, which loses the bytes on their way.
    pub(crate) fn reset_link(&mut self, places: [usize; 2]) {
        let is_between = |wire: &Wire| {
            wire.ends.iter().all(|end| matches!(end, End::Node(at, _) if places.contains(at)))
        };
        let ids = Vec::from_iter(self.wires.iter().filter(|it| is_between(it.1)).map(|it| *it.0));
        ids.into_iter().for_each(|id| self.cut(id));
    }

    /// The wire is over for whoever is still there.
    fn cut(&mut self, id: u64) {
        let Some(wire) = self.wires.remove(&id) else { return };
        for end in wire.ends {
            if let End::Node(place, conn) = end
                && let Some(shard) = &mut self.nodes[place].shard
            {
                shard.closed(conn, CloseReason::Peer, self.now);
            }
        }
    }

    fn opens(&mut self, place: usize, listener: usize, token: Option<u64>) -> ConnId {
        let node = &mut self.nodes[place];
        node.slots += 1;
        let conn = ConnId { slot: node.slots, generation: 1 };
        let shard = node.shard.as_mut().expect("it runs");
        shard.connected(conn, listener, token, self.now);
        conn
    }

    fn wire(&mut self, ends: [End; 2]) -> u64 {
        self.next_wire += 1;
        self.wires
            .insert(self.next_wire, Wire { ends, to: Default::default(), is_blocked: [false; 2] });
        self.next_wire
    }

    fn deliver(&mut self) {
        let ids: Vec<u64> = self.wires.keys().copied().collect();
        for id in ids {
            for side in 0..2 {
                let Some(wire) = self.wires.get_mut(&id) else { break };
                if let End::Node(place, _) = wire.ends[side]
                    && self.nodes[place].stopped
                {
                    continue;
                }
                let bytes = std::mem::take(&mut wire.to[side]);
                if bytes.is_empty() {
                    continue;
                }
                match wire.ends[side] {
                    End::Node(place, conn) => {
                        let node = &mut self.nodes[place];
                        let shard = node.shard.as_mut().expect("its wires end with it");
                        shard.received(conn, &bytes, self.now, &mut node.fx);
                    }
                    End::Test => {
                        let (answer, responses) = (&mut self.answer, &mut self.responses);
                        let taken = self.inbox.receive_opened(&bytes, |frame, envelope| {
                            self.envelope = envelope.into();
                            let kind = Kind::from_wire(frame.kind).expect("a known kind");
                            responses.insert(frame.correlation, kind);
                            *answer = Some((kind, frame.payload.to_vec()));
                        });
                        taken.expect("a shard sends whole frames");
                    }
                }
            }
        }
    }

    fn turn(&mut self, place: usize) {
        let (now, node) = (self.now, &mut self.nodes[place]);
        let Some(shard) = node.shard.as_mut().filter(|_| !node.stopped) else { return };
        let ops: Vec<OpId> = node.disk.in_flight().collect();
        for op in ops {
            let hangs = match node.disk.file_of(op) {
                Some(ShardFile::Log) => node.log_hangs,
                Some(ShardFile::Pages) => node.pages_hang,
                _ => false,
            };
            if !hangs {
                shard.disk_done(node.disk.complete(op).expect("it is in flight"), now);
            }
        }
        shard.turn(now, &mut node.fx);
        if let Some(joined) = shard.take_joined() {
            let topology = Arc::new(joined.topology.clone());
            node.known = Some(joined.topology);
            shard.deliver(ShardMessage::Topology { topology, bootstrap: joined.founded }, now);
        }
        let mut fx = std::mem::take(&mut node.fx);
        fx.disk.drain(..).for_each(|op| node.disk.submit(op));
        for (conn, buf) in fx.send.drain(..) {
            let here = End::Node(place, conn);
            let wire = self.wires.values_mut().find(|wire| wire.ends.contains(&here));
            if let Some(wire) = wire {
                let there = usize::from(wire.ends[0] == here);
                let is_end =
                    |it| wire.ends.iter().any(|end| matches!(end, End::Node(at, _) if *at == it));
                let is_narrow = |it: usize| self.nodes[it].loses_large_packets && is_end(it);
                let is_lost = buf.len() > 1_300 && (0..self.nodes.len()).any(is_narrow)
                    || self.broken_link.is_some_and(|ends| ends.into_iter().all(is_end))
                    || self.cut_off.is_some_and(is_end);
                wire.is_blocked[there] |= is_lost && wire.ends[there] != End::Test;
                if !wire.is_blocked[there] {
                    wire.to[there].extend_from_slice(&buf);
                }
            }
            self.nodes[place].shard.as_mut().expect("it runs").sent(conn, buf, now);
        }
        for conn in fx.close.drain(..) {
            let here = End::Node(place, conn);
            let found = self.wires.iter().find(|(_, wire)| wire.ends.contains(&here));
            match found.map(|(id, _)| *id) {
                Some(id) => {
                    // What was handed out before arrives before the end.
                    self.deliver();
                    self.cut(id);
                }
                None => self.nodes[place].shard.as_mut().expect("it runs").closed(
                    conn,
                    CloseReason::Asked,
                    now,
                ),
            }
        }
        for (token, to) in fx.connect.drain(..) {
            let peer = usize::from(to.port() - PEER_PORT);
            if !self.is_up(peer) {
                let shard = self.nodes[place].shard.as_mut().expect("it runs");
                shard.connect_failed(token, 111, now);
                continue;
            }
            let (from, to) =
                (self.opens(place, 0, Some(token)), self.opens(peer, PEER_LISTENER, None));
            self.wire([End::Node(place, from), End::Node(peer, to)]);
        }
        self.nodes[place].wake_at = fx.wake_at.take();
        fx.run_again = false;
        self.nodes[place].fx = fx;
    }

    pub(crate) fn step(&mut self) {
        self.now = self.now + STEP_NANOS;
        self.deliver();
        for place in 0..self.nodes.len() {
            self.turn(place);
        }
    }

    pub(crate) fn millis(&mut self, millis: u64) {
        let until = self.now + millis * Nanos::PER_MILLI;
        while self.now < until {
            self.step();
        }
    }

    /// The answer of one node, if it gives one in time.
    pub(crate) fn ask<M>(&mut self, place: usize, request: &M) -> Option<(Kind, Vec<u8>)>
    where
        M: Message + for<'a> rkyv::Serialize<FrameSerializer<'a>>,
    {
        if !self.is_up(place) {
            return None;
        }
        let mut bytes = SendBuf::new();
        frame::append(&mut bytes, 1, request);
        self.send(place, &bytes)
    }

    /// Sends frames to a running node on a new wire, and returns the wire.
    pub(crate) fn connect_and_send(&mut self, place: usize, frames: &[u8]) -> u64 {
        let conn = self.opens(place, 0, None);
        let id = self.wire([End::Node(place, conn), End::Test]);
        self.wires.get_mut(&id).expect("just made").to[0].extend_from_slice(frames);
        id
    }

    /// Sends further frames on a wire, which must still be open.
    pub(crate) fn send_more(&mut self, wire: u64, frames: &[u8]) {
        self.wires.get_mut(&wire).expect("it is open").to[0].extend_from_slice(frames);
    }

    /// Sends frames to a running node at once, and waits for one response.
    pub(crate) fn send(&mut self, place: usize, frames: &[u8]) -> Option<(Kind, Vec<u8>)> {
        self.send_and(place, frames, |_| {})
    }

    /// The same, but calls `meanwhile` before it waits.
    pub(crate) fn send_and(
        &mut self,
        place: usize,
        frames: &[u8],
        meanwhile: impl FnOnce(&mut Cluster),
    ) -> Option<(Kind, Vec<u8>)> {
        let id = self.connect_and_send(place, frames);
        (self.answer, self.inbox) = (None, Inbox::default());
        meanwhile(self);
        for _ in 0..1000 {
            self.step();
            if self.answer.is_some() || !self.wires.contains_key(&id) {
                break;
            }
        }
        self.cut(id);
        self.answer.take()
    }

    /// The answer of kind `wanted` of whichever node gives it.
    pub(crate) fn ask_all<M>(&mut self, request: &M, wanted: Kind) -> Vec<u8>
    where
        M: Message + for<'a> rkyv::Serialize<FrameSerializer<'a>>,
    {
        for turn in 0..PATIENCE {
            let place = turn % self.nodes.len();
            match self.ask(place, request) {
                Some((kind, payload)) if kind == wanted => return payload,
                _ => self.millis(10),
            }
        }
        panic!("no node answers with {wanted:?}");
    }

    pub(crate) fn create_table(&mut self, name: &str, partitions: u32) -> TableDescription {
        let request = CreateTableRequest {
            name,
            partition_key: "pk",
            partition_key_type: b'S',
            sort_key: "",
            sort_key_type: 0,
            partitions,
        };
        self.ask_for_table(&request)
    }

    pub(crate) fn ask_for_table<M>(&mut self, request: &M) -> TableDescription
    where
        M: Message + for<'a> rkyv::Serialize<FrameSerializer<'a>>,
    {
        let payload = self.ask_all(request, Kind::TableReply);
        let mut aligned = SendBuf::new();
        aligned.extend_from_slice(&payload);
        let reply = rkyv::access::<ArchivedTableReply<'_>, rkyv::rancor::Failure>(&aligned);
        let item = ItemRef::validate(reply.expect("an archive").description.get());
        TableDescription::from_item(item.expect("an item")).expect("a description")
    }

    pub(crate) fn admin(&mut self, place: usize, command: &AdminCommand) -> Option<AdminAnswer> {
        let command = serde_json::to_vec(command).expect("plain data");
        let (kind, payload) = self.ask(place, &AdminRequest { command: &command })?;
        if matches!(kind, Kind::ErrorReply | Kind::NotLeaderReply) {
            // Its shard has failed, or does not know.
            return None;
        }
        assert_eq!(kind, Kind::AdminReply);
        let mut aligned = SendBuf::new();
        aligned.extend_from_slice(&payload);
        let reply = rkyv::access::<ArchivedAdminReply<'_>, rkyv::rancor::Failure>(&aligned);
        Some(serde_json::from_slice(&reply.expect("an archive").answer).expect("an answer"))
    }

    /// Every member that runs, with its node's place.
    pub(crate) fn members(&mut self) -> Vec<(usize, GroupDescription)> {
        let mut all = Vec::new();
        for place in 0..self.nodes.len() {
            if let Some(AdminAnswer::Groups(groups)) = self.admin(place, &AdminCommand::Groups) {
                all.extend(groups.into_iter().map(|group| (place, group)));
            }
        }
        all
    }

    /// The node that leads the newest group.
    pub(crate) fn leader_of_last(&mut self) -> usize {
        for _ in 0..PATIENCE {
            let members = self.members();
            let newest = members.iter().map(|(_, member)| member.group).max();
            let leads = |(_, member): &&(usize, GroupDescription)| {
                member.lease && Some(member.group) == newest
            };
            if let Some((place, _)) = members.iter().find(leads) {
                return *place;
            }
            self.millis(10);
        }
        panic!("nobody leads");
    }

    /// The node's file system has no more room for pages than are there, or has again.
    pub(crate) fn fill_disk(&mut self, place: usize, is_full: bool) {
        let disk = &mut self.nodes[place].disk;
        let bytes = if is_full { disk.file_bytes(ShardFile::Pages) } else { u64::MAX };
        disk.set_bytes_max(ShardFile::Pages, bytes);
    }

    /// The next write to the node's log fails.
    pub(crate) fn fail_log(&mut self, place: usize) {
        self.nodes[place].disk.inject(ShardFile::Log, Fault::Write(5));
    }

    /// Waits until `is_so` of what the members say.
    pub(crate) fn wait_until(
        &mut self,
        what: &str,
        is_so: impl Fn(&[(usize, GroupDescription)]) -> bool,
    ) {
        let until = self.now + 60 * Nanos::PER_SECOND;
        loop {
            let members = self.members();
            if is_so(&members) {
                return;
            }
            assert!(self.now < until, "not {what}: {members:#?}");
            self.millis(50);
        }
    }
}
