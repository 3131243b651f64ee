//! A node in memory: shards over simulated disks, simulated connections, and a clock that the test
//! turns. No ring, no socket, no thread; a seed repeats everything.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use forebay_core::admission::Units;
use forebay_core::ids::ShardId;
use forebay_core::message::{
    CreateTableRequest, Envelope, ErrorCode, Message, OwnedEnvelope, PageBudget,
};
use forebay_core::paxos::Az;
use forebay_core::table::TableDescription;
use forebay_core::time::Nanos;
use forebay_net::frame::{self, FrameSerializer, Inbox};
use forebay_net::machine::{CloseReason, ConnId, Effects, Machine, SendBuf};
use forebay_net::metrics::ShardMetrics;
use forebay_net::replication::ReplicationIdentity;
use forebay_net::shard::{METRIC_NAMES, Shard, ShardContext, Shown};
use forebay_storage::block::{BLOCK_BYTES, BlockBuf, DiskOp, OpId, ShardFile};
use forebay_storage::log::LogConfig;
use forebay_storage::sim_disk::{SimDisk, SimRandom};
use forebay_storage::store::{self, BlockingDisk, NewIdentity, Opened, Salvage, StoreConfig};
use forebay_wire::guard;

use crate::replies::decode;
pub(crate) use crate::replies::{Got, Page, Refused, Reply, Routes, lengths};

/// The far end of a connection.
#[derive(Default)]
pub(crate) struct Peer {
    /// Not yet delivered to the shard.
    outgoing: Vec<u8>,
    incoming: Inbox,
    on_its_way: Option<SendBuf>,
    /// Replies that nobody has looked at, by correlation id, each with its place in the stream.
    pub(crate) replies: HashMap<u64, Reply>,
    /// Correlation ids in the order of the replies.
    pub(crate) order: Vec<u64>,
    /// What was consumed, of the replies that say it.
    envelopes: HashMap<u64, OwnedEnvelope>,
    pub(crate) signs_of_life: usize,
    pub(crate) taken_bytes: usize,
    pub(crate) takes_replies: bool,
    pub(crate) paused: bool,
    pub(crate) was_paused: bool,
    /// The shard asked for it.
    closing: bool,
    pub(crate) closed: bool,
}

/// Names a connection of a test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Client {
    pub(crate) shard: usize,
    conn: ConnId,
}

/// One shard with its disk and its connections.
pub(crate) struct Host {
    pub(crate) shard: Shard,
    pub(crate) disk: SimDisk,
    pub(crate) metrics: Arc<ShardMetrics>,
    peers: BTreeMap<u32, (u32, Peer)>,
    fx: Effects,
    /// Nothing on the log completes.
    pub(crate) hold_log: bool,
    /// Nothing on the pages completes.
    pub(crate) hold_pages: bool,
    pub(crate) stopped: bool,
    /// Operations in flight: which file.
    files: HashMap<OpId, ShardFile>,
}

/// One node's shards, with simulated disks, connections and time.
pub(crate) struct Sim {
    pub(crate) hosts: Vec<Host>,
    pub(crate) now: Nanos,
    pub(crate) random: SimRandom,
    pub(crate) config: SimConfig,
    next_correlation: u64,
    next_generation: u32,
    /// Messages between shards are held back.
    pub(crate) hold_mail: bool,
    mail: Vec<forebay_net::shard::Mail>,
}

/// Sizes of a simulated shard.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SimConfig {
    pub(crate) node_id: u128,
    pub(crate) shards: usize,
    pub(crate) audits: bool,
    pub(crate) segment_bytes: u64,
    pub(crate) segments: u32,
    pub(crate) record_bytes_max: u32,
    pub(crate) batch_bytes_max: u32,
    pub(crate) generation_bytes: usize,
    pub(crate) cache_bytes: usize,
    pub(crate) checkpoint_interval_nanos: u64,
}

impl SimConfig {
    /// Small enough for thousands of restarts: items up to some 50 KB.
    pub(crate) const SMALL: SimConfig = SimConfig {
        node_id: 0x5eed,
        shards: 1,
        audits: false,
        segment_bytes: 256 << 10,
        segments: 8,
        record_bytes_max: 60 << 10,
        batch_bytes_max: 64 << 10,
        generation_bytes: 1 << 20,
        cache_bytes: 2 << 20,
        checkpoint_interval_nanos: 50 * Nanos::PER_MILLI,
    };

    /// Items of every size.
    pub(crate) const LARGE: SimConfig = SimConfig {
        node_id: 0x5eed,
        shards: 1,
        audits: false,
        segment_bytes: 16 << 20,
        segments: 4,
        record_bytes_max: forebay_storage::log::RECORD_BYTES_MAX as u32,
        batch_bytes_max: 256 << 10,
        generation_bytes: 16 << 20,
        cache_bytes: 24 << 20,
        checkpoint_interval_nanos: Nanos::PER_SECOND,
    };

    pub(crate) fn store(&self, shard: usize) -> StoreConfig {
        let mut log = LogConfig::standard(ShardId(shard as u16), self.node_id as u64);
        log.segment_bytes = self.segment_bytes;
        log.segments = self.segments;
        log.record_bytes_max = self.record_bytes_max;
        log.batch_bytes_max = self.batch_bytes_max;
        log.reserve_bytes = self.segment_bytes;
        log.validate().expect("a valid log");
        StoreConfig {
            overlay_generation_bytes: self.generation_bytes,
            cache_bytes: self.cache_bytes,
            checkpoint_interval_nanos: self.checkpoint_interval_nanos,
            ..StoreConfig::new(log)
        }
    }
}

fn op_id(op: &DiskOp) -> (OpId, ShardFile) {
    match op {
        DiskOp::Read { op, file, .. }
        | DiskOp::Write { op, file, .. }
        | DiskOp::Flush { op, file }
        | DiskOp::Punch { op, file, .. }
        | DiskOp::Grow { op, file, .. } => (*op, *file),
    }
}

impl Host {
    fn open(config: &SimConfig, shard: usize, mut disk: SimDisk, now: Nanos, seed: u64) -> Host {
        let store_config = config.store(shard);
        let buffers = (0..store_config.log.buffers_wanted())
            .map(|_| BlockBuf::zeroed(store_config.log.batch_bytes_max as usize / BLOCK_BYTES))
            .collect();
        let Opened { store, .. } =
            store::open(store_config, config.node_id, buffers, &mut disk, now, 1, &mut |_| {})
                .expect("the store opens");
        let id = ShardId(shard as u16);
        let metrics = Arc::new(ShardMetrics::new(id, METRIC_NAMES));
        let context = ShardContext {
            shard: id,
            node_id: config.node_id.to_be_bytes(),
            ports: (0..config.shards).map(|shard| 4700 + shard as u16).collect(),
            random_seed: seed,
            unix_millis_at_zero: 1_700_000_000_000,
            metrics: Arc::clone(&metrics),
            cluster: None,
        };
        let mut shard = Shard::new(context, store, now);
        if config.audits {
            shard.enable_audit();
        }
        Host {
            shard,
            disk,
            metrics,
            peers: BTreeMap::new(),
            fx: Effects::default(),
            hold_log: false,
            hold_pages: false,
            stopped: false,
            files: HashMap::new(),
        }
    }

    /// Delivers a piece of what each peer has sent.
    fn deliver(&mut self, random: &mut SimRandom, now: Nanos) {
        for (slot, (generation, peer)) in &mut self.peers {
            if peer.paused || peer.closing || peer.outgoing.is_empty() {
                continue;
            }
            let conn = ConnId { slot: *slot, generation: *generation };
            let all = peer.outgoing.len();
            let bytes = if random.chance(1, 2) { all } else { 1 + random.below(all) };
            let piece: Vec<u8> = peer.outgoing.drain(..bytes).collect();
            // Half of the time somewhere within a buffer, as after a cut frame.
            let mut shifted = vec![0; 1 + random.below(15)];
            let at = shifted.len();
            shifted.extend_from_slice(&piece);
            let bytes = if random.chance(1, 2) { &piece } else { &shifted[at..] };
            self.shard.received(conn, bytes, now, &mut self.fx);
        }
    }

    /// Completes a few disk operations in any order; returns whether there were any.
    fn complete(&mut self, random: &mut SimRandom, most: usize, now: Nanos) -> bool {
        let mut any = false;
        for _ in 0..most {
            let free: Vec<OpId> = self
                .disk
                .in_flight()
                .filter(|op| match self.files[op] {
                    ShardFile::Log => !self.hold_log,
                    ShardFile::Pages => !self.hold_pages,
                    ShardFile::Marks => true,
                })
                .collect();
            if free.is_empty() {
                return any;
            }
            let op = free[random.below(free.len())];
            self.files.remove(&op);
            let done = self.disk.complete(op).expect("in flight");
            self.shard.disk_done(done, now);
            any = true;
        }
        any
    }

    /// Lets peers take what was sent to them.
    fn take_sent(&mut self, random: &mut SimRandom, now: Nanos) {
        for (slot, (generation, peer)) in &mut self.peers {
            let conn = ConnId { slot: *slot, generation: *generation };
            if peer.takes_replies
                && random.chance(3, 4)
                && let Some(buf) = peer.on_its_way.take()
            {
                peer.taken_bytes += buf.len();
                let Peer { replies, order, envelopes, signs_of_life, .. } = peer;
                peer.incoming
                    .receive_opened(&buf, |&frame, envelope| {
                        if guard::affiliation_in(&frame).is_some() {
                            return;
                        }
                        if frame.correlation == frame::SIGN_OF_LIFE {
                            assert_eq!(decode(frame, envelope).code(), Some(ErrorCode::Overloaded));
                            *signs_of_life += 1;
                            return;
                        }
                        order.push(frame.correlation);
                        envelopes.insert(frame.correlation, envelope.into());
                        let old = replies.insert(frame.correlation, decode(frame, envelope));
                        assert!(old.is_none(), "one reply to request {}", frame.correlation);
                    })
                    .expect("a shard sends whole frames");
                self.shard.sent(conn, buf, now);
            }
        }
        let gone: Vec<u32> = self
            .peers
            .iter()
            .filter(|(_, (_, peer))| peer.closing && peer.on_its_way.is_none() && !peer.closed)
            .map(|(slot, _)| *slot)
            .collect();
        for slot in gone {
            let (generation, peer) = self.peers.get_mut(&slot).expect("listed");
            peer.closed = true;
            let conn = ConnId { slot, generation: *generation };
            self.shard.closed(conn, CloseReason::Asked, now);
        }
    }

    fn turn(&mut self, now: Nanos) {
        self.shard.turn(now, &mut self.fx);
        let fx = &mut self.fx;
        assert!(fx.connect.is_empty());
        for op in fx.disk.drain(..) {
            let (id, file) = op_id(&op);
            self.files.insert(id, file);
            self.disk.submit(op);
        }
        for (conn, buf) in fx.send.drain(..) {
            let (generation, peer) = self.peers.get_mut(&conn.slot).expect("open");
            assert_eq!(*generation, conn.generation);
            assert!(peer.on_its_way.is_none(), "one buffer in flight for each connection");
            assert!(!peer.closing, "nothing is sent after a close");
            peer.on_its_way = Some(buf);
        }
        for conn in fx.close.drain(..) {
            let (_, peer) = self.peers.get_mut(&conn.slot).expect("open");
            assert!(!peer.closing, "closed once");
            peer.closing = true;
        }
        for conn in fx.pause_receive.drain(..) {
            let (_, peer) = self.peers.get_mut(&conn.slot).expect("open");
            assert!(!peer.paused);
            (peer.paused, peer.was_paused) = (true, true);
        }
        for conn in fx.resume_receive.drain(..) {
            let (_, peer) = self.peers.get_mut(&conn.slot).expect("open");
            assert!(peer.paused);
            peer.paused = false;
        }
        self.stopped |= std::mem::take(&mut fx.stop);
        fx.run_again = false;
        fx.wake_at = None;
    }
}

impl Sim {
    pub(crate) fn new(config: SimConfig, seed: u64) -> Sim {
        let disks = (0..config.shards)
            .map(|_| SimDisk::new(config.segment_bytes * u64::from(config.segments), 0))
            .map(|disk| {
                let mut disk = disk;
                // The superblocks' two blocks are there from the start, as in a data directory.
                let grow = DiskOp::Grow {
                    op: OpId(1),
                    file: ShardFile::Pages,
                    offset_bytes: 0,
                    end_bytes: 64 * BLOCK_BYTES as u64,
                };
                disk.carry_out(grow);
                disk
            })
            .collect();
        Sim::over(config, disks, seed)
    }

    fn over(config: SimConfig, disks: Vec<SimDisk>, seed: u64) -> Sim {
        let now = Nanos(Nanos::PER_SECOND);
        let hosts = disks.into_iter().enumerate();
        let mut sim = Sim {
            hosts: hosts
                .map(|(shard, disk)| Host::open(&config, shard, disk, now, seed + shard as u64))
                .collect(),
            now,
            random: SimRandom::new(seed),
            config,
            next_correlation: 1,
            next_generation: 1,
            hold_mail: false,
            mail: Vec::new(),
        };
        // As a node that says it serves.
        for _ in 0..1_000 {
            sim.step();
            if sim.hosts.iter().all(|host| host.shard.is_ready()) {
                break;
            }
        }
        sim
    }

    /// The node after power was cut at this moment.
    pub(crate) fn after_power_cut(&mut self) -> Sim {
        let random = &mut self.random;
        let disks = self.hosts.iter().map(|host| host.disk.after_power_cut(random)).collect();
        let seed = self.random.bits();
        Sim::over(self.config, disks, seed)
    }

    /// The node started again after it stopped in order (or was killed with power on).
    pub(crate) fn after_kill(&mut self) -> Sim {
        let random = &mut self.random;
        let disks = self.hosts.iter().map(|host| host.disk.after_process_crash(random)).collect();
        let seed = self.random.bits();
        Sim::over(self.config, disks, seed)
    }

    /// The node of one shard, after a kill and `forebay recover`, which holds the writes of this partition.
    pub(crate) fn after_recover(&mut self, held: Option<forebay_core::ids::GroupId>) -> Sim {
        let mut disk = self.hosts[0].disk.after_process_crash(&mut self.random);
        let (store, old_id) = (self.config.store(0), self.config.node_id);
        let mut salvage = Salvage::read(store, old_id, &mut disk, &mut |_| {}).unwrap();
        held.into_iter().for_each(|group| salvage.hold_writes(group).unwrap());
        let node_id = old_id + 1;
        let me = ReplicationIdentity::alone(node_id.to_be_bytes(), ShardId(0));
        let member = &|group| me.sole_member(group).0;
        let identity =
            NewIdentity { node_id, log_id: node_id as u64, peer: me.peer, az: Az(0), member };
        salvage.refound(&identity, &mut disk, self.now).unwrap();
        Sim::over(SimConfig { node_id, ..self.config }, vec![disk], self.random.bits())
    }

    pub(crate) fn connect(&mut self, shard: usize) -> Client {
        self.connect_as(shard, "")
    }

    /// With the certificate of a name such as `client.shop`. One that begins with `client.marked` needs a grant.
    pub(crate) fn connect_as(&mut self, shard: usize, name: &str) -> Client {
        let shown = name.split_once('.').map(|(role, name)| Shown {
            name,
            operates: ["node", "operator"].contains(&role),
            is_node: role == "node",
            is_region: role == "region",
            needs_grant: name.starts_with("marked"),
            source: "10.0.0.9:9".parse().ok(),
        });
        let host = &mut self.hosts[shard];
        // Slots are reused, as by the ring.
        let free = host.peers.iter().find(|(_, (_, peer))| peer.closed).map(|(slot, _)| *slot);
        let slot = free.unwrap_or(host.peers.len() as u32);
        let conn = ConnId { slot, generation: self.next_generation };
        self.next_generation += 1;
        let peer = Peer { takes_replies: true, ..Peer::default() };
        host.peers.insert(slot, (conn.generation, peer));
        host.shard.connected_as(conn, 0, None, shown, self.now);
        Client { shard, conn }
    }

    pub(crate) fn peer(&mut self, client: Client) -> &mut Peer {
        let (generation, peer) =
            self.hosts[client.shard].peers.get_mut(&client.conn.slot).expect("connected");
        assert_eq!(*generation, client.conn.generation);
        peer
    }

    /// The peer hangs up.
    pub(crate) fn hang_up(&mut self, client: Client) {
        let (conn, now) = (client.conn, self.now);
        let peer = self.peer(client);
        let buf = peer.on_its_way.take();
        peer.closed = true;
        peer.outgoing.clear();
        peer.paused = false;
        let shard = &mut self.hosts[client.shard].shard;
        if let Some(buf) = buf {
            shard.sent(conn, buf, now);
        }
        shard.closed(conn, CloseReason::Peer, now);
    }

    /// Sends bytes as they are.
    pub(crate) fn send_bytes(&mut self, client: Client, bytes: &[u8]) {
        self.peer(client).outgoing.extend_from_slice(bytes);
    }

    /// Sends a request; its correlation id.
    pub(crate) fn ask<M>(&mut self, client: Client, message: &M) -> u64
    where
        M: Message + for<'a> rkyv::Serialize<FrameSerializer<'a>>,
    {
        let correlation = self.next_correlation;
        self.next_correlation += 1;
        let mut frame = SendBuf::new();
        frame::append(&mut frame, correlation, message);
        self.send_bytes(client, &frame);
        correlation
    }

    /// One round: everything may happen a little.
    pub(crate) fn step(&mut self) {
        self.now = Nanos(self.now.0 + 1_000 + self.random.bits() % 200_000);
        let now = self.now;
        for host in &mut self.hosts {
            host.deliver(&mut self.random, now);
            let most = 1 + self.random.below(8);
            host.complete(&mut self.random, most, now);
            host.take_sent(&mut self.random, now);
            host.turn(now);
            self.mail.extend(host.shard.take_messages());
        }
        if !self.hold_mail {
            for mail in std::mem::take(&mut self.mail) {
                self.hosts[usize::from(mail.to.0)].shard.deliver(mail.message, now);
            }
        }
    }

    pub(crate) fn steps(&mut self, count: usize) {
        for _ in 0..count {
            self.step();
        }
    }

    /// Takes the reply to a request if it has come.
    pub(crate) fn reply(&mut self, client: Client, correlation: u64) -> Option<Reply> {
        self.peer(client).replies.remove(&correlation)
    }

    /// Steps until the reply is here.
    pub(crate) fn wait(&mut self, client: Client, correlation: u64) -> Reply {
        for _ in 0..200_000 {
            if let Some(reply) = self.reply(client, correlation) {
                return reply;
            }
            assert!(!self.peer(client).closed, "the connection was closed");
            self.step();
        }
        panic!("no reply to request {correlation}");
    }

    /// Asks and waits.
    pub(crate) fn call<M>(&mut self, client: Client, message: &M) -> Reply
    where
        M: Message + for<'a> rkyv::Serialize<FrameSerializer<'a>>,
    {
        let correlation = self.ask(client, message);
        self.wait(client, correlation)
    }

    /// The same, and what it consumed, as the answer says.
    pub(crate) fn call_asking<M>(&mut self, client: Client, message: &M) -> (Reply, Units)
    where
        M: Message + for<'a> rkyv::Serialize<FrameSerializer<'a>>,
    {
        let correlation = self.next_correlation;
        self.next_correlation += 1;
        let mut frame = SendBuf::new();
        let envelope = Envelope { report: forebay_core::message::Report::Table, ..Envelope::EMPTY };
        frame::append_with(&mut frame, correlation, &envelope, message);
        self.send_bytes(client, &frame);
        let reply = self.wait(client, correlation);
        (reply, self.envelope(client, correlation).get().consumed.expect("it says it"))
    }

    /// The envelope of a reply that has arrived.
    pub(crate) fn envelope(&mut self, client: Client, correlation: u64) -> OwnedEnvelope {
        self.peer(client).envelopes.remove(&correlation).expect("the reply has arrived")
    }

    /// Sends a Query or Scan with a budget, and waits.
    pub(crate) fn call_within<M>(&mut self, client: Client, budget: PageBudget, read: &M) -> Reply
    where
        M: Message + for<'a> rkyv::Serialize<FrameSerializer<'a>>,
    {
        let correlation = self.ask_within(client, (budget, &[]), read);
        self.wait(client, correlation)
    }

    /// Sends a Query or Scan with a budget and a vector search's probe, and returns its correlation.
    pub(crate) fn ask_within<M>(
        &mut self,
        client: Client,
        (budget, probe): (PageBudget, &[u8]),
        read: &M,
    ) -> u64
    where
        M: Message + for<'a> rkyv::Serialize<FrameSerializer<'a>>,
    {
        let correlation = self.next_correlation;
        self.next_correlation += 1;
        let mut out = SendBuf::new();
        let header = frame::Header { kind: M::KIND as u16, version: M::VERSION, correlation };
        let envelope = Envelope { budget: Some(budget), ..Envelope::EMPTY };
        frame::append_payload(&mut out, header, &envelope, |out| {
            out.extend_from_slice(probe);
            frame::archive(out, read);
        });
        self.send_bytes(client, &out);
        correlation
    }

    /// Stops every shard in order.
    pub(crate) fn stop(&mut self) {
        for host in &mut self.hosts {
            host.shard.stop();
        }
        for _ in 0..200_000 {
            if self.hosts.iter().all(|host| host.stopped) {
                return;
            }
            self.step();
        }
        panic!("the node does not stop");
    }

    /// Creates a table and waits until it is active.
    pub(crate) fn create_table(
        &mut self,
        name: &str,
        sort: Option<u8>,
        partitions: u32,
    ) -> TableDescription {
        let client = self.connect(0);
        let table = self.call(client, &create_table(name, b'S', sort, partitions)).table();
        self.hang_up(client);
        table
    }
}

/// Partition key `pk`; sort key `sk` of the type given.
pub(crate) fn create_table(
    name: &str,
    key_type: u8,
    sort: Option<u8>,
    partitions: u32,
) -> CreateTableRequest<'_> {
    CreateTableRequest {
        name,
        partition_key: "pk",
        partition_key_type: key_type,
        sort_key: if sort.is_some() { "sk" } else { "" },
        sort_key_type: sort.unwrap_or(0),
        partitions,
    }
}
