//! A small cluster around one router's thread: shards that serve, refuse, move and die; MemDS servers that may be
//! behind; a network with a clock of its own. Everything follows from the seed.
//!
//! ```text
//!   client ──► Router ──► Nodes: partitions with leaders, and a count of every write that was carried out
//!                 └─────► Memds: the records as they were when it last heard of them
//! ```

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashMap, HashSet};

use forebay_core::identity::{Affiliation, ClusterId, ClusterIdentity};
use forebay_core::ids::{Ballot, GroupId, Slot, TableId};
use forebay_core::item::{Item, ItemRef, Value, ValueRef};
use forebay_core::key::KeyBuf;
use forebay_core::liveness::Peer;
use forebay_core::message::transact::{Address, Commitment, Step, TransactReply, TransactRequest};
use forebay_core::message::{
    AdminReply, AnswerState, ArchivedBatchGetRequest, ArchivedBatchWriteRequest,
    ArchivedGetRequest, ArchivedLookupRequest, ArchivedPutRequest, BatchGetReply, BatchWriteReply,
    Envelope, ErrorCode, ErrorDetail, ErrorReply, GetReply, IdentityReply, Kind, ListTablesReply,
    LookupReply, Message, NotLeaderReply, OwnedEnvelope, PutRequest, Question, Report,
    ReturnValues, RouteAnswer, TableReply, WriteReply,
};
use forebay_core::paxos::{Az, Configuration, ConfigurationAt, MemberId};
use forebay_core::routing::{KeyRange, PartitionRecord};
use forebay_core::table::{KeySchema, KeyType, TableRecord, TableStatus, split_evenly};
use forebay_dynamodb::auth::AccessList;

use super::super::*;
use super::reply::{Reply, say, say_consumed};
use crate::frame::{self, Frame, FrameSerializer, Inbox, SIGN_OF_LIFE};

pub(super) const TABLE: u64 = 7;
pub(super) const MILLI: u64 = Nanos::PER_MILLI;
const PORT: u16 = 4700;
const MEMDS_PORT: u16 = 4600;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Client,
    Http,
    Node(usize),
    Memds(usize),
}

pub(super) enum What {
    Connected(u64, End),
    Refused(u64),
    ToRouter(ConnId, Vec<u8>),
    FromRouter(ConnId, Vec<u8>),
    Sent(ConnId, SendBuf),
    Closed(ConnId),
    Turn,
}

#[derive(Clone, Debug)]
pub(super) struct Partition {
    pub(super) record: PartitionRecord,
    /// The node that leads.
    pub(super) leader: usize,
}

impl Partition {
    fn nodes(&self) -> impl Iterator<Item = usize> + '_ {
        self.record
            .members
            .configuration
            .members()
            .iter()
            .map(|member| member.peer.0 as usize / 256)
    }
}

/// A MemDS server.
#[derive(Default)]
pub(super) struct Memds {
    pub(super) is_up: bool,
    pub(super) is_complete: bool,
    pub(super) records: Vec<Partition>,
    pub(super) questions: u64,
    pub(super) frames: u64,
    /// Its access list, whether that calls the drives encrypted, and how many polls for it have arrived.
    pub(super) access: Option<(AccessList, bool)>,
    pub(super) polls: u64,
}

/// Which Puts the shards refuse.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Overload {
    /// Those that the router has marked.
    Sheds,
    /// All.
    IsFull,
}

pub(super) struct World {
    pub(super) router: Router,
    pub(super) now: Nanos,
    pub(super) random: u64,
    events: BinaryHeap<Reverse<(Nanos, u64)>>,
    whats: HashMap<u64, What>,
    sequence: u64,
    conns: HashMap<ConnId, (End, Inbox)>,
    arrives: HashMap<ConnId, Nanos>,
    next_conn: u32,
    pub(super) table: TableRecord,
    pub(super) partitions: Vec<Partition>,
    pub(super) nodes_up: Vec<bool>,
    pub(super) is_system_down: bool,
    pub(super) overload: Option<Overload>,
    pub(super) replicas: super::staleness::Replicas,
    pub(super) guard: super::senders::Guard,
    /// The most requests that one turn has begun.
    pub(super) turn_requests_max: usize,
    /// Nodes that take everything and say nothing.
    pub(super) mute: HashSet<usize>,
    pub(super) large_loss: super::paths::LargeLoss,
    pub(super) memds: Vec<Memds>,
    /// The servers that are not in cluster 1. None: an anonymous one.
    pub(super) strangers: HashMap<SocketAddr, Option<ClusterIdentity>>,
    pub(super) items: BTreeMap<Vec<u8>, Vec<u8>>,
    /// How often each write was carried out, by its number.
    pub(super) written: HashMap<u64, u32>,
    /// The names of the steps of transactions that leaders have taken.
    pub(super) steps: Vec<&'static str>,
    pub(super) replies: HashMap<u64, Reply>,
    /// Statuses of the responses to HTTP clients.
    statuses: HashMap<ConnId, Vec<u16>>,
    pub(super) client: ConnId,
    pub(super) is_client_paused: bool,
    /// Clients take nothing: buffers for them do not come back.
    pub(super) is_client_deaf: bool,
    held: Vec<(ConnId, SendBuf)>,
    /// Percent of nodes' answers that are lost with their connection, after the work was done.
    pub(super) loses: u64,
    jitter: u64,
    /// When the router wants its next turn.
    wake_at: Nanos,
}

pub(super) fn cluster(number: u8) -> ClusterIdentity {
    ClusterIdentity::of(ClusterId([number; 16]))
}

pub(super) fn address(node: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1 + node as u8], PORT))
}

pub(super) fn memds_address(server: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 1, 1 + server as u8], MEMDS_PORT))
}

impl World {
    /// So many nodes, and partitions on three of them each.
    pub(super) fn new(
        seed: u64,
        nodes: usize,
        partitions: u64,
        forget_nanos: Option<u64>,
    ) -> World {
        let table = TableRecord {
            id: TableId(TABLE),
            name: "users".to_owned(),
            schema: KeySchema::partition_only("k", KeyType::S),
            hash_seed: [9; 16],
            status: TableStatus::Active,
            created_unix_millis: 1,
            founded: true,
            capacity: None,
        };
        let context = RouterContext {
            node_id: [5; 16],
            ports: vec![4800, 4801],
            memds: vec![memds_address(0), memds_address(1)],
            zone: Some(2),
            forget_nanos,
            asks_on_miss_only: false,
            random_seed: seed,
            metrics: Arc::default(),
        };
        let mut world = World {
            router: Router::new(context),
            now: Nanos(Nanos::PER_SECOND),
            random: seed,
            events: BinaryHeap::new(),
            whats: HashMap::new(),
            sequence: 0,
            conns: HashMap::new(),
            arrives: HashMap::new(),
            next_conn: 0,
            table,
            partitions: Vec::new(),
            nodes_up: vec![true; nodes],
            is_system_down: false,
            overload: None,
            replicas: Default::default(),
            guard: Default::default(),
            turn_requests_max: 0,
            mute: HashSet::new(),
            large_loss: Default::default(),
            memds: Vec::new(),
            strangers: HashMap::new(),
            items: BTreeMap::new(),
            written: HashMap::new(),
            steps: Vec::new(),
            replies: HashMap::new(),
            statuses: HashMap::new(),
            client: ConnId { slot: 0, generation: 1 },
            is_client_paused: false,
            is_client_deaf: false,
            held: Vec::new(),
            loses: 0,
            jitter: 0,
            wake_at: Nanos(u64::MAX),
        };
        for ((first, last), number) in split_evenly(partitions).into_iter().zip(0..) {
            world.partitions.push(world.partition(
                10 + number,
                1,
                KeyRange::of_hashes(first, last),
                number,
            ));
        }
        for _ in 0..2 {
            let records = world.partitions.clone();
            world.memds.push(Memds { is_up: true, is_complete: true, records, ..Memds::default() });
        }
        world.client = world.connect_client();
        world.turn(Effects::default());
        world.run_for(5 * MILLI);
        world
    }

    /// Bytes take between 50 µs and this much longer.
    pub(super) fn jitter(mut self, nanos: u64) -> World {
        self.jitter = nanos;
        self
    }

    fn partition(&self, group: u64, epoch: u64, range: KeyRange, first: u64) -> Partition {
        let count = self.nodes_up.len();
        let nodes: Vec<usize> = (0..3.min(count)).map(|n| (first as usize + n) % count).collect();
        let record = record(TABLE, group, epoch, range, &nodes);
        Partition { record, leader: nodes[0] }
    }

    pub(super) fn below(&mut self, bound: u64) -> u64 {
        random::next(&mut self.random) % bound.max(1)
    }

    pub(super) fn metrics(&self) -> &RouterMetrics {
        &self.router.context.metrics
    }

    fn after(&mut self, nanos: u64, what: What) {
        self.at(self.now + nanos, what);
    }

    fn at(&mut self, at: Nanos, what: What) {
        self.sequence += 1;
        self.events.push(Reverse((at, self.sequence)));
        self.whats.insert(self.sequence, what);
    }

    /// Bytes of one connection arrive in order.
    fn arrive(&mut self, conn: ConnId, what: What) {
        if let Some((End::Node(node), _)) = self.conns.get(&conn)
            && self.large_loss.drops(*node, &what)
        {
            return;
        }
        let delay = 50_000 + self.below(self.jitter);
        let earliest = self.arrives.get(&conn).copied().unwrap_or_default();
        let at = (self.now + delay).max(earliest);
        self.arrives.insert(conn, at);
        self.at(at, what);
    }

    fn new_conn(&mut self, end: End) -> ConnId {
        // Slots are used again, as the ring does.
        let slot = (0..).find(|slot| !self.conns.keys().any(|conn| conn.slot == *slot)).unwrap();
        self.next_conn += 1;
        let conn = ConnId { slot, generation: self.next_conn };
        self.conns.insert(conn, (end, Inbox::default()));
        conn
    }

    pub(super) fn connect_client(&mut self) -> ConnId {
        let conn = self.new_conn(End::Client);
        self.router.connected(conn, 0, None, self.now);
        conn
    }

    pub(super) fn connect_http(&mut self) -> ConnId {
        let conn = self.new_conn(End::Http);
        self.router.connected(conn, http::LISTENER, None, self.now);
        conn
    }

    /// The router does not run for so long. What is due meanwhile happens afterwards, and its own turn first.
    pub(super) fn pause_router(&mut self, nanos: u64) {
        self.now = self.now + nanos;
        for Reverse((at, number)) in std::mem::take(&mut self.events) {
            self.events.push(Reverse((at + nanos, number)));
        }
        self.turn(Effects::default());
    }

    /// The requests arrive in one turn.
    pub(super) fn send_http_at_once(&mut self, requests: &[(ConnId, Vec<u8>)]) {
        let mut fx = Effects::default();
        for (conn, bytes) in requests {
            self.router.received(*conn, bytes, self.now, &mut fx);
        }
        self.turn(fx);
    }

    pub(super) fn send_http(&mut self, conn: ConnId, bytes: Vec<u8>) {
        self.arrive(conn, What::ToRouter(conn, bytes));
    }

    pub(super) fn take_statuses(&mut self, conn: ConnId) -> Vec<u16> {
        self.statuses.remove(&conn).unwrap_or_default()
    }

    pub(super) fn reset(&mut self, conn: ConnId) {
        self.after(0, What::Closed(conn));
    }

    pub(super) fn is_open(&self, conn: ConnId) -> bool {
        self.conns.contains_key(&conn)
    }

    pub(super) fn run_for(&mut self, nanos: u64) {
        let until = self.now + nanos;
        while let Some(Reverse((at, number))) = self.events.peek().copied()
            && at <= until
        {
            self.events.pop();
            self.now = at;
            let what = self.whats.remove(&number).unwrap();
            self.happen(what);
        }
        self.now = until;
    }

    /// Until the client has an answer to all of these.
    pub(super) fn run_until_answered(&mut self, correlations: impl IntoIterator<Item = u64>) {
        for correlation in correlations {
            let began = self.now;
            while !self.replies.contains_key(&correlation) {
                assert!(
                    self.now.since(began) < 80 * Nanos::PER_SECOND,
                    "{correlation} has no answer"
                );
                self.run_for(MILLI);
            }
        }
    }

    fn happen(&mut self, what: What) {
        let (now, mut fx) = (self.now, Effects::default());
        match what {
            What::Connected(token, end) => {
                let conn = self.new_conn(end);
                self.router.connected(conn, 0, Some(token), now);
            }
            What::Refused(token) => self.router.connect_failed(token, 111, now),
            What::ToRouter(conn, bytes) if self.conns.contains_key(&conn) => {
                self.router.received(conn, &bytes, now, &mut fx);
            }
            What::Sent(conn, buf) if self.conns.contains_key(&conn) => {
                self.router.sent(conn, buf, now)
            }
            What::Closed(conn) if self.conns.remove(&conn).is_some() => {
                self.router.closed(conn, CloseReason::Peer, now);
            }
            What::FromRouter(conn, bytes) => return self.hear(conn, &bytes),
            // Another turn came before, and wanted another time.
            What::Turn if now != self.wake_at => return,
            What::Turn => {}
            _ => return,
        }
        self.turn(fx);
    }

    fn turn(&mut self, mut fx: Effects) {
        let before = self.router.requests.count();
        self.router.turn(self.now, &mut fx);
        let begun = self.router.requests.count().saturating_sub(before);
        self.turn_requests_max = self.turn_requests_max.max(begun);
        for (token, to) in fx.connect.drain(..) {
            let node = (0..self.nodes_up.len()).find(|node| address(*node) == to);
            let server = (0..self.memds.len()).find(|server| memds_address(*server) == to);
            let what = match (node, server) {
                (Some(node), _) if self.nodes_up[node] => What::Connected(token, End::Node(node)),
                (_, Some(server)) if self.memds[server].is_up => {
                    What::Connected(token, End::Memds(server))
                }
                _ => What::Refused(token),
            };
            self.after(50_000, what);
        }
        for (conn, buf) in std::mem::take(&mut fx.send) {
            if self.is_client_deaf
                && self.conns.get(&conn).is_some_and(|(end, _)| *end == End::Client)
            {
                self.held.push((conn, buf));
                continue;
            }
            match self.conns.get(&conn) {
                Some((End::Http, _)) => {
                    let status = str::from_utf8(&buf[9..12]).unwrap().parse().unwrap();
                    self.statuses.entry(conn).or_default().push(status);
                }
                _ => self.arrive(conn, What::FromRouter(conn, buf.to_vec())),
            }
            self.after(10_000, What::Sent(conn, buf));
        }
        for conn in std::mem::take(&mut fx.close) {
            self.after(10_000, What::Closed(conn));
        }
        self.is_client_paused |= fx.pause_receive.contains(&self.client);
        self.is_client_paused &= !fx.resume_receive.contains(&self.client);
        let soon = self.now + 1_000;
        let wake_at = if fx.run_again { soon } else { fx.wake_at.unwrap_or(soon).max(soon) };
        if wake_at != self.wake_at {
            self.wake_at = wake_at;
            self.at(wake_at, What::Turn);
        }
    }

    fn hear(&mut self, conn: ConnId, bytes: &[u8]) {
        let Some((end, inbox)) = self.conns.get_mut(&conn) else { return };
        let (end, mut inbox, mut out) = (*end, std::mem::take(inbox), SendBuf::new());

        let mut frames = Vec::new();
        inbox
            .receive_opened(bytes, |frame, envelope| {
                let mut payload = SendBuf::new();
                payload.extend_from_slice(frame.payload);
                let header = (frame.kind, frame.message_version, frame.correlation);
                frames.push((header, payload, OwnedEnvelope::from(envelope)));
            })
            .expect("the router speaks the protocol");
        self.conns.get_mut(&conn).unwrap().1 = inbox;
        for ((kind, message_version, correlation), payload, envelope) in frames {
            let envelope = envelope.get();
            let frame =
                Frame { kind, message_version, correlation, payload: &payload, frame_bytes: 0 };
            match end {
                End::Client => {
                    let consumed = envelope.consumed;
                    let before =
                        self.replies.insert(correlation, Reply { kind, payload, consumed });
                    assert!(before.is_none(), "{correlation} was answered twice");
                }
                End::Http => unreachable!("its bytes are no frames"),
                End::Node(node) if self.mute.contains(&node) => {}
                End::Node(node) => self.serve(node, &frame, &envelope, &mut out),
                End::Memds(server) if correlation == SIGN_OF_LIFE => {
                    self.identify(memds_address(server), &mut out)
                }
                End::Memds(server) if kind == Kind::Admin as u16 => {
                    self.memds[server].polls += 1;
                    let answer = super::http::access_page(&self.memds[server], &frame);
                    let answer = serde_json::to_vec(&answer).unwrap();
                    frame::append(&mut out, correlation, &AdminReply { answer: &answer });
                }
                End::Memds(server) => self.look_up(server, &frame, &mut out),
            }
        }
        if out.is_empty() {
            return;
        }
        if matches!(end, End::Node(_)) && self.below(100) < self.loses {
            return self.after(20_000, What::Closed(conn));
        }
        let slow_nanos = if matches!(end, End::Memds(_)) { self.replicas.memds_nanos } else { 0 };
        self.arrives.entry(conn).and_modify(|at| *at = (*at).max(self.now + slow_nanos));
        self.arrive(conn, What::ToRouter(conn, out.to_vec()));
    }

    /// Clients take what waits for them.
    pub(super) fn listen_again(&mut self) {
        self.is_client_deaf = false;
        for (conn, buf) in std::mem::take(&mut self.held) {
            self.arrive(conn, What::FromRouter(conn, buf.to_vec()));
            self.after(10_000, What::Sent(conn, buf));
        }
    }

    /// A node's connections break.
    pub(super) fn cut(&mut self, node: usize) {
        let conns = self.conns.iter().filter(|(_, (end, _))| *end == End::Node(node));
        let conns: Vec<ConnId> = conns.map(|(conn, _)| *conn).collect();
        conns.into_iter().for_each(|conn| self.after(1_000, What::Closed(conn)));
    }

    pub(super) fn stop_memds(&mut self, server: usize) {
        self.memds[server].is_up = false;
        let conns = self.conns.iter().filter(|(_, (end, _))| *end == End::Memds(server));
        let conns: Vec<ConnId> = conns.map(|(conn, _)| *conn).collect();
        conns.into_iter().for_each(|conn| self.after(1_000, What::Closed(conn)));
    }

    fn look_up(&mut self, server: usize, frame: &Frame<'_>, out: &mut SendBuf) {
        let request = frame.message::<ArchivedLookupRequest<'_>>().expect("a question");
        let Memds { is_complete, records, .. } = &self.memds[server];
        let table = self.table.to_item().to_bytes().unwrap();
        let system = record(0, GroupId::SYSTEM.0, 1, KeyRange::ALL, &[0]);
        let mut bytes = Vec::new();
        for question in request.questions.iter() {
            let key = &question.key[..];
            let found = records.iter().find(|partition| partition.record.range.contains(key));
            bytes.push(match (question.table.to_native(), found) {
                (0, _) => (0, Vec::new(), system.to_bytes()),
                _ if self.replicas.is_table_deleted
                    && self.replicas.stale_memds != Some(server) =>
                {
                    (RouteAnswer::NO_LEADER, Vec::new(), Vec::new())
                }
                (Question::BY_NAME, _) if key == b"users" => (0, table.clone(), Vec::new()),
                (TABLE, _) if key.is_empty() => (0, table.clone(), Vec::new()),
                (TABLE, Some(found)) => {
                    (256 * found.leader as u32, table.clone(), found.record.to_bytes())
                }
                (TABLE, None) => (RouteAnswer::NO_LEADER, table.clone(), Vec::new()),
                _ => (RouteAnswer::NO_LEADER, Vec::new(), Vec::new()),
            });
        }
        let unknown = if *is_complete { AnswerState::Unknown } else { AnswerState::NotYet };
        let answers = bytes.iter().map(|(leader, table, partition)| {
            let is_known = *leader != RouteAnswer::NO_LEADER;
            let state = if is_known { AnswerState::Known } else { unknown };
            RouteAnswer { state: state as u8, leader: *leader, table, partition }
        });
        frame::append(out, frame.correlation, &LookupReply { answers: answers.collect() });
        let asked = request.questions.iter().filter(|it| it.table.to_native() != u64::MAX).count();
        self.memds[server].questions += asked as u64;
        self.memds[server].frames += u64::from(asked > 0);
    }

    fn key_of(&self, bytes: &[u8]) -> KeyBuf {
        let mut key = KeyBuf::new();
        let item = ItemRef::validate(bytes).unwrap();
        self.table.schema.extract_from_item(&self.table.hash_seed, item, &mut key).unwrap();
        key
    }

    /// Why `node` does not serve the key, if it does not.
    fn refusal(&self, node: usize, key: &KeyBuf, out: &mut SendBuf, correlation: u64) -> bool {
        let partition = self.partitions.iter().find(|it| it.record.range.contains(key.as_bytes()));
        let partition = partition.expect("ranges cover everything");
        if !partition.nodes().any(|member| member == node) {
            say(out, correlation, ErrorCode::WrongPartition);
            return true;
        }
        let leader = partition.leader;
        if leader == node {
            return false;
        }
        let reply = match self.nodes_up[leader] {
            true => NotLeaderReply::leader_is(address(leader)),
            false => NotLeaderReply::unknown(2_000),
        };
        frame::append(out, correlation, &reply);
        true
    }

    fn write(&mut self, key: &KeyBuf, item: &[u8]) {
        if let Some(ValueRef::N(number)) = ItemRef::validate(item).unwrap().get("id") {
            *self.written.entry(number.to_number().to_u64().unwrap()).or_default() += 1;
        }
        self.items.insert(key.as_bytes().to_vec(), item.to_vec());
    }

    fn identify(&self, at: SocketAddr, out: &mut SendBuf) {
        let node = super::paths::description(at);
        let identity = self.strangers.get(&at).cloned().unwrap_or(Some(cluster(1)));
        match identity.map(Affiliation::Cluster) {
            Some(affiliation) => {
                let envelope = Envelope { accepts_offer: true, ..Envelope::EMPTY };
                let reply = IdentityReply { node, affiliation };
                frame::append_with(out, SIGN_OF_LIFE, &envelope, &reply)
            }
            None => frame::append(out, SIGN_OF_LIFE, &node),
        }
    }

    fn serve(
        &mut self,
        node: usize,
        frame: &Frame<'_>,
        envelope: &Envelope<'_>,
        out: &mut SendBuf,
    ) {
        let correlation = frame.correlation;
        if correlation == SIGN_OF_LIFE {
            return self.identify(address(node), out);
        }
        if !self.guard.pass(frame, envelope, out) {
            return;
        }
        match Kind::from_wire(frame.kind).unwrap() {
            _ if self.replicas.serve(node, frame, envelope, out) => {}
            Kind::Put
                if self
                    .overload
                    .is_some_and(|it| it == Overload::IsFull || envelope.is_sheddable) =>
            {
                // The delay is that of `write_queue_milliseconds = 30000`.
                let (code, retry_after_micros) = (ErrorCode::Overloaded as u16, 7_500_000);
                let error = ErrorReply { code, retry_after_micros, message: "shed", item: None };
                frame::append_error(out, correlation, (&error, ErrorDetail::SHED))
            }
            Kind::Put => {
                let put = frame.message::<ArchivedPutRequest<'_>>().unwrap();
                let key = self.key_of(&put.item);
                if !self.refusal(node, &key, out, correlation) {
                    self.write(&key, &put.item);
                    frame::append(out, correlation, &WriteReply { attributes: None });
                }
            }
            Kind::Get => {
                let get = frame.message::<ArchivedGetRequest<'_>>().unwrap();
                let key = self.key_of(&get.key);
                if !get.consistent || !self.refusal(node, &key, out, correlation) {
                    let item = self.items.get(key.as_bytes()).map(|item| &item[..]);
                    frame::append(out, correlation, &GetReply { item });
                }
            }
            Kind::BatchWrite => {
                let batch = frame.message::<ArchivedBatchWriteRequest<'_>>().unwrap();
                for operation in batch.operations.iter() {
                    let key = self.key_of(&operation.bytes);
                    if self.refusal(node, &key, out, correlation) {
                        return;
                    }
                }
                for operation in batch.operations.iter() {
                    self.write(&self.key_of(&operation.bytes), &operation.bytes);
                }
                let outcomes = vec![0; batch.operations.len()];
                say_consumed(
                    out,
                    (frame, envelope),
                    &BatchWriteReply { outcomes },
                    batch.operations.len(),
                );
            }
            Kind::BatchGet => {
                let batch = frame.message::<ArchivedBatchGetRequest<'_>>().unwrap();
                let mut items = Vec::new();
                for key in batch.keys.iter() {
                    let key = self.key_of(key);
                    if self.refusal(node, &key, out, correlation) {
                        return;
                    }
                    let item = self.items.get(key.as_bytes()).map_or(&[][..], |item| item);
                    items.extend_from_slice(&(item.len() as u32).to_le_bytes());
                    items.extend_from_slice(item);
                }
                say_consumed(
                    out,
                    (frame, envelope),
                    &BatchGetReply { items: &items },
                    batch.keys.len(),
                );
            }
            Kind::Transact => {
                let request = rkyv::from_bytes::<_, rkyv::rancor::Failure>(frame.payload);
                frame::append(out, correlation, &self.take_step(request.unwrap()));
            }
            Kind::DescribeTable => {
                let table =
                    self.table.describe(self.partitions.len(), |at| &self.partitions[at].record);
                let item = table.to_item().with("nodes", vec![Value::S(address(0).to_string())]);
                let description = item.to_bytes().unwrap();
                frame::append(out, correlation, &TableReply { description: &description });
            }
            Kind::ListTables
                if self.is_system_down
                    || 2 * self.nodes_up.iter().filter(|up| **up).count() < self.nodes_up.len() =>
            {
                frame::append(out, correlation, &NotLeaderReply::unknown(2_000))
            }
            Kind::ListTables => {
                frame::append(out, correlation, &ListTablesReply { names: Vec::new(), more: false })
            }
            kind => panic!("{kind:?} is not served here"),
        }
    }

    /// Every transaction commits.
    fn take_step(
        &mut self,
        TransactRequest { table, key, step }: TransactRequest,
    ) -> TransactReply {
        let (name, reply) = match step {
            Step::Prepare(..) => {
                ("Prepare", TransactReply::Prepared { time_micros: 1, costs: Vec::new() })
            }
            Step::Decide(decide) => {
                let (attempt, participants) = (decide.identity.attempt, decide.participants);
                let keeper = (!participants.is_empty()).then_some(Address { table, key });
                let commitment = Commitment {
                    attempt,
                    commit_micros: 2,
                    participants,
                    keeper,
                    costs: Vec::new(),
                };
                ("Decide", TransactReply::Committed(commitment))
            }
            Step::Commit { .. } => ("Commit", TransactReply::Done),
            Step::Validate { .. } => ("Validate", TransactReply::Done),
            Step::Release(_) => ("Release", TransactReply::Done),
            step => panic!("{step:?} is not served here"),
        };
        self.steps.push(name);
        reply
    }

    /// Sends a client's request that asks what it consumes.
    pub(super) fn ask_consumed<M>(&mut self, correlation: u64, message: &M)
    where
        M: Message + for<'a> rkyv::Serialize<FrameSerializer<'a>>,
    {
        let mut out = SendBuf::new();
        let envelope = Envelope { report: Report::Table, ..Envelope::EMPTY };
        frame::append_with(&mut out, correlation, &envelope, message);
        self.arrive(self.client, What::ToRouter(self.client, out.to_vec()));
    }

    /// Sends a client's request.
    pub(super) fn ask<M>(&mut self, correlation: u64, message: &M)
    where
        M: Message + for<'a> rkyv::Serialize<FrameSerializer<'a>>,
    {
        let mut out = SendBuf::new();
        frame::append(&mut out, correlation, message);
        self.arrive(self.client, What::ToRouter(self.client, out.to_vec()));
    }

    pub(super) fn put(&mut self, correlation: u64, key: &str) {
        let item = item(key, correlation).to_bytes().unwrap();
        self.ask(correlation, &put_request(&item));
    }
}

pub(super) fn put_request(item: &[u8]) -> PutRequest<'_> {
    PutRequest {
        table: TABLE,
        epoch: 0,
        item,
        condition: None,
        return_values: ReturnValues::None,
        return_old_on_failure: false,
    }
}

/// An item that names the write that it was stored by.
pub(super) fn item(key: &str, id: u64) -> Item {
    Item::new().with("k", key).with("id", id)
}

/// A record of members on these nodes.
pub(super) fn record(
    table: u64,
    group: u64,
    epoch: u64,
    range: KeyRange,
    nodes: &[usize],
) -> PartitionRecord {
    let member =
        |node: &usize| (MemberId(1 + *node as u64), Peer(256 * *node as u32), Az(*node as u16));
    let members: Vec<_> = nodes.iter().map(member).collect();
    let configuration = Configuration::bootstrap(&members, nodes.len() as u16).unwrap();
    PartitionRecord {
        table: TableId(table),
        range,
        epoch,
        group: GroupId(group),
        ballot: Ballot(1),
        members: ConfigurationAt { slot: Slot(1), configuration },
        addresses: nodes.iter().map(|node| Some(address(*node))).collect(),
    }
}
