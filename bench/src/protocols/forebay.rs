//! The codec for Forebay's native protocol.
//!
//! A record is an item with two attributes: `id` (S, the key) and `v` (B, the value). The table has
//! `id` as its partition key and no sort key, so it maps one-to-one onto a plain key-value store.
//! Keys are therefore in hash order, and a scan (workload e) reads the items whose hashes follow
//! the start key's, within its partition.
//!
//! Requests are unconditional puts and strongly consistent gets. Each goes directly to the shard
//! that leads its partition. With one node, that shard is known from the start. With several
//! (`forebay://A:P,B:P,C:P`), any node may lead any partition, and leaders change:
//!
//! ```text
//!   addresses   node A: shard 0, shard 1 │ node B: shard 0, shard 1 │ node C: …     a part for each node
//!   leading     part of a partition ─► address      one atomic number each, shared by all threads
//! ```
//!
//! Eventually consistent gets and queries (`run --eventual`) go to the nodes round-robin.
//!
//! Requests for a partition go to the first node until a response names another
//! ([`Outcome::Declined`]). A connection carries operations only after its node has responded once,
//! because the kernel also accepts connections for a paused process.

mod setup;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU32, Ordering};

use forebay_core::expression::{Condition, ConditionExpression, SortKeyCondition};
use forebay_core::item::{ItemRef, ItemWriter, ValueRef};
use forebay_core::key::partition_hash;
use forebay_core::message::{
    ArchivedErrorReply, ArchivedGetReply, ArchivedNotLeaderReply, Envelope, ErrorCode, GetRequest,
    Kind, PutRequest, QueryRequest, ReturnValues, ScanRequest,
};
use forebay_core::routing::NodeRefusal;
use forebay_core::time::Nanos;
use forebay_net::client::guard;
use forebay_net::frame::{self, Frame, Inbox};
use forebay_net::machine::SendBuf;
use forebay_net::tls::ClientTls;

use super::{Codec, Outcome, ProtocolError, Request, Setup, Target, TargetUrl, split_key};
use crate::error::BenchError;

/// The key attribute.
const ID: &str = "id";
/// The sort key attribute, in tables that have one.
const SORT: &str = "n";
/// The value attribute.
const VALUE: &str = "v";
/// Parts of a partition whose leaders are known apart.
const PARTS: usize = 64;
/// Correlation of what a connection asks for itself; no operation has it.
const PROBE: u64 = u64::MAX;

/// A cluster, and a table on it.
#[derive(Debug)]
pub(crate) struct Forebay {
    /// Of the shards that hold partitions of the table, node by node.
    addresses: Vec<SocketAddr>,
    nodes: usize,
    /// By part of a partition, the address that its requests go to: partitions divide during a run.
    leading: Vec<AtomicU32>,
    facts: Vec<(String, String)>,
    route: Route,
}

/// What a codec needs to know of the table.
#[derive(Clone, Debug)]
struct Route {
    table: u64,
    hash_seed: [u8; 16],
    /// Last hash of each partition, ascending.
    partitions: Vec<u64>,
    /// Digits at a key's end that are its sort key.
    sort_digits: usize,
    consistent: bool,
    /// There are several nodes, so connections begin with a question.
    is_replicated: bool,
}

impl Route {
    fn hash(&self, key: &[u8]) -> u64 {
        partition_hash(&self.hash_seed, split_key(key, self.sort_digits).0)
    }

    /// The number of a hash's place in [`Forebay::leading`].
    fn place(&self, hash: u64) -> usize {
        let partition = self.partition(hash);
        let first = partition.checked_sub(1).map_or(0, |before| self.partitions[before] + 1);
        let bits = u64::BITS - (self.partitions[partition] - first).leading_zeros();
        partition * PARTS + ((hash - first) >> bits.saturating_sub(PARTS.ilog2())) as usize
    }

    /// The number of a hash's partition.
    fn partition(&self, hash: u64) -> usize {
        self.partitions.partition_point(|&last| last < hash)
    }
}

impl Forebay {
    /// Finds or creates `table` on the nodes at `url`.
    pub(crate) fn setup(url: &TargetUrl, setup: &Setup<'_>) -> Result<Forebay, BenchError> {
        setup::setup(url, setup, None)
    }

    /// The same, over TLS.
    pub(crate) fn setup_over(
        url: &TargetUrl,
        setup: &Setup<'_>,
        tls: &ClientTls,
    ) -> Result<Forebay, BenchError> {
        setup::setup(url, setup, Some(tls))
    }
}

impl Target for Forebay {
    type Codec = ForebayCodec;

    fn codec(&self) -> ForebayCodec {
        ForebayCodec::new(self.route.clone())
    }

    fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    fn route(&self, key: &[u8]) -> usize {
        if self.addresses.len() == 1 {
            return 0;
        }
        let place = self.route.place(self.route.hash(key));
        self.leading[place].load(Ordering::Relaxed) as usize
    }

    fn route_read(&self, key: &[u8], turn: u32) -> usize {
        let leader = self.route(key);
        if self.route.consistent || self.nodes == 1 {
            return leader;
        }
        // The same place in another node's part.
        let part = self.addresses.len() / self.nodes;
        (leader + turn as usize % self.nodes * part) % self.addresses.len()
    }

    fn replicas(&self) -> usize {
        self.nodes
    }

    fn lead(&self, key: &[u8], from: usize, to: usize) {
        let leading = &self.leading[self.route.place(self.route.hash(key))];
        // Where another was faster, its word is as good.
        let _ =
            leading.compare_exchange(from as u32, to as u32, Ordering::Relaxed, Ordering::Relaxed);
    }

    fn facts(&self) -> &[(String, String)] {
        &self.facts
    }
}

/// One connection to one shard.
#[derive(Debug)]
pub(crate) struct ForebayCodec {
    route: Route,
    greeting: Handshake,
    /// The first frame, with the offer, has been sent.
    has_offered: bool,
    /// The item being sent.
    item: Vec<u8>,
    inbox: Inbox,
    /// The condition of conditional puts, while none is being encoded.
    exists: Option<Condition>,
    /// A sort key's buffer, likewise.
    sort: Vec<u8>,
}

/// How far the node's first sign of life is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Handshake {
    Due,
    Asked,
    Answered,
}

impl ForebayCodec {
    fn new(route: Route) -> ForebayCodec {
        let exists = ConditionExpression::exists(ID).compile();
        let greeting = if route.is_replicated { Handshake::Due } else { Handshake::Answered };
        ForebayCodec {
            route,
            greeting,
            has_offered: false,
            item: Vec::new(),
            inbox: Inbox::default(),
            exists: Some(exists.expect("a condition on one attribute")),
            sort: Vec::new(),
        }
    }

    /// A put, perhaps on a condition, which comes back for the next one.
    fn put(
        &mut self,
        key: &[u8],
        value: &[u8],
        condition: Option<Condition>,
        correlation: u64,
        out: &mut SendBuf,
    ) -> Option<Condition> {
        self.write_item(key, Some(value));
        let message = PutRequest {
            table: self.route.table,
            epoch: 0,
            item: &self.item,
            condition,
            return_values: ReturnValues::None,
            return_old_on_failure: false,
        };
        frame::append(out, correlation, &message);
        message.condition
    }

    fn write_item(&mut self, key: &[u8], value: Option<&[u8]>) {
        // Keys are spelled in ASCII and lengths were checked on the command line.
        let key = std::str::from_utf8(key).expect("keys are ASCII");
        self.item.clear();
        let mut writer = ItemWriter::new(&mut self.item);
        let (partition, sort) = key.split_at(key.len() - self.route.sort_digits);
        writer
            .push(ID, ValueRef::S(partition))
            .and_then(|()| match sort {
                "" => Ok(()),
                sort => writer.push(SORT, ValueRef::S(sort)),
            })
            .and_then(|()| match value {
                Some(value) => writer.push(VALUE, ValueRef::B(value)),
                None => Ok(()),
            })
            .and_then(|()| writer.finish().map(drop))
            .expect("a record is a valid item");
    }
}

impl Codec for ForebayCodec {
    fn encode(&mut self, request: Request<'_>, correlation: u64, out: &mut SendBuf) {
        let table = self.route.table;
        match request {
            Request::Get { key } => {
                self.write_item(key, None);
                let message = GetRequest {
                    table,
                    epoch: 0,
                    key: &self.item,
                    projection: None,
                    consistent: self.route.consistent,
                };
                frame::append(out, correlation, &message);
            }
            Request::Put { key, value } => {
                self.put(key, value, None, correlation, out);
            }
            Request::PutExisting { key, value } => {
                let exists = self.exists.take();
                self.exists = self.put(key, value, exists, correlation, out);
            }
            Request::Query { key, items } => {
                let (partition_key, sort) = split_key(key, self.route.sort_digits);
                self.sort.clear();
                self.sort.extend_from_slice(sort);
                let sort_key = (!sort.is_empty())
                    .then(|| SortKeyCondition::GreaterOrEqual(std::mem::take(&mut self.sort)));
                let message = QueryRequest {
                    table,
                    epoch: 0,
                    partition_key,
                    sort_key,
                    descending: false,
                    limit: items,
                    filter: None,
                    projection: None,
                    resume: None,
                    consistent: self.route.consistent,
                };
                frame::append(out, correlation, &message);
                if let Some(SortKeyCondition::GreaterOrEqual(sort)) = message.sort_key {
                    self.sort = sort;
                }
            }
            Request::Scan { key, items } => {
                let hash = self.route.hash(key);
                let message = ScanRequest {
                    table,
                    epoch: 0,
                    hash_first: hash,
                    hash_last: self.route.partitions[self.route.partition(hash)],
                    limit: items,
                    filter: None,
                    projection: None,
                    resume: None,
                };
                frame::append(out, correlation, &message);
            }
        }
    }

    fn decode(
        &mut self,
        bytes: &[u8],
        reply: &mut impl FnMut(u64, Outcome<'_>),
    ) -> Result<(), ProtocolError> {
        let mut damaged = None;
        let (greeting, is_replicated) = (&mut self.greeting, self.route.is_replicated);
        self.inbox
            .receive_opened(bytes, |frame, envelope| {
                match outcome_of(frame, envelope, is_replicated) {
                    // Whatever it says, it lives.
                    _ if frame.correlation == PROBE => *greeting = Handshake::Answered,
                    _ if frame.correlation == frame::SIGN_OF_LIFE => {}
                    Ok(outcome) => reply(frame.correlation, outcome),
                    Err(what) => damaged = Some(what),
                }
            })
            .map_err(|error| ProtocolError::Damaged { what: error.name() })?;
        match damaged {
            None => Ok(()),
            Some(what) => Err(ProtocolError::Damaged { what }),
        }
    }

    fn speak(&mut self, out: &mut SendBuf) {
        if self.greeting == Handshake::Due {
            self.greeting = Handshake::Asked;
        }
        if !std::mem::replace(&mut self.has_offered, true) {
            self.probe(out);
        }
    }

    fn is_ready(&self) -> bool {
        self.greeting == Handshake::Answered
    }

    fn probe(&mut self, out: &mut SendBuf) {
        guard::append_offer(out, PROBE);
    }
}

fn outcome_of<'a>(
    frame: &Frame<'a>,
    envelope: &Envelope<'_>,
    is_replicated: bool,
) -> Result<Outcome<'a>, &'static str> {
    match Kind::from_wire(frame.kind) {
        Some(Kind::WriteReply | Kind::PageReply) => Ok(Outcome::Done),
        Some(Kind::GetReply) => {
            let reply = frame.message::<ArchivedGetReply<'_>>().ok_or("get reply")?;
            let Some(item) = reply.item.as_ref() else { return Ok(Outcome::Missing) };
            let item = ItemRef::validate(item).map_err(|_| "item")?;
            match item.get(VALUE) {
                Some(ValueRef::B(value)) => Ok(Outcome::Value(value)),
                _ => Err("item without its value"),
            }
        }
        Some(Kind::ErrorReply) => {
            let reply = frame.message::<ArchivedErrorReply<'_>>().ok_or("error reply")?;
            let wish = reply.retry_after_micros.to_native();
            if let Some(name) = envelope.error.and_then(|it| it.limit).map(|it| it.name()) {
                let retry_after_nanos = wish.saturating_mul(Nanos::PER_MICRO);
                return Ok(Outcome::Throttled { name, retry_after_nanos });
            }
            Ok(match ErrorCode::from_wire(reply.code.to_native()) {
                Some(code) if is_replicated => Outcome::Declined(refusal(code, wish, None)),
                // What it has begun may still be chosen, or not.
                Some(code) if !code.had_no_effect() => Outcome::Unknown(code.name()),
                _ => Outcome::Refused(code_name(reply)),
            })
        }
        Some(Kind::NotLeaderReply) => {
            let reply = frame.message::<ArchivedNotLeaderReply>().ok_or("leader's address")?;
            let wish = reply.retry_after_micros.to_native();
            let leader = reply.leader(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
            Ok(Outcome::Declined(refusal(ErrorCode::NotLeader, wish, leader)))
        }
        _ => Err("reply of an unknown kind"),
    }
}

/// Why a node has no answer. It wishes to be asked again after so long; 0: as the caller likes.
fn refusal(
    code: ErrorCode,
    wish_micros: u64,
    leader: Option<SocketAddr>,
) -> NodeRefusal<SocketAddr> {
    let nanos = wish_micros.saturating_mul(Nanos::PER_MICRO);
    NodeRefusal { code, retry_after_nanos: Some(nanos).filter(|nanos| *nanos > 0), leader }
}

fn code_name(reply: &ArchivedErrorReply<'_>) -> &'static str {
    ErrorCode::from_wire(reply.code.to_native()).map_or("an unknown error code", ErrorCode::name)
}

#[cfg(test)]
mod tests {
    use forebay_core::message::{
        ArchivedPutRequest, ArchivedQueryRequest, ArchivedScanRequest, DescribeNodeReply,
        ErrorReply, GetReply, NotLeaderReply, WriteReply,
    };

    use super::super::tests::{Owned, a_warm_codec_allocates_nothing, every_split_decodes_alike};
    use super::*;

    fn codec() -> ForebayCodec {
        let half = u64::MAX / 2;
        let route = Route {
            table: 7,
            hash_seed: [3; 16],
            partitions: vec![half, u64::MAX],
            sort_digits: 0,
            consistent: true,
            is_replicated: false,
        };
        ForebayCodec::new(route)
    }

    #[test]
    fn every_hash_has_a_place_among_its_partitions() {
        let quarter = u64::MAX / 4;
        let route = Route { partitions: vec![quarter, quarter + 1, u64::MAX], ..codec().route };
        let places =
            [0, 1, quarter, quarter + 1, quarter + 2, u64::MAX].map(|hash| route.place(hash));
        assert_eq!((places[0], places[2], places[3], places[4]), (0, PARTS - 1, PARTS, 2 * PARTS));
        assert!(places.is_sorted() && places[5] < 3 * PARTS, "{places:?}");
    }

    #[test]
    fn a_put_is_an_item_of_key_and_value() {
        let mut out = SendBuf::new();
        codec().encode(Request::Put { key: b"user1", value: b"abc" }, 9, &mut out);
        let frame = frame::split(&out).unwrap().unwrap();
        assert_eq!((frame.kind, frame.correlation), (Kind::Put as u16, 9));
        let put = frame.message::<ArchivedPutRequest<'_>>().unwrap();
        assert_eq!(put.table.to_native(), 7);
        let item = ItemRef::validate(&put.item).unwrap();
        assert_eq!(item.get(ID), Some(ValueRef::S("user1")));
        assert_eq!(item.get(VALUE), Some(ValueRef::B(b"abc")));
    }

    #[test]
    fn the_last_digits_of_a_key_are_its_sort_key_where_a_table_has_one() {
        let mut codec = codec();
        codec.route.sort_digits = 3;
        let mut out = SendBuf::new();
        codec.encode(Request::PutExisting { key: b"user00042017", value: b"abc" }, 1, &mut out);
        let frame = frame::split(&out).unwrap().unwrap();
        let put = frame.message::<ArchivedPutRequest<'_>>().unwrap();
        let item = ItemRef::validate(&put.item).unwrap();
        assert_eq!(item.get(ID), Some(ValueRef::S("user00042")));
        assert_eq!(item.get(SORT), Some(ValueRef::S("017")));
        assert!(put.condition.is_some());
        for _ in 0..2 {
            out.clear();
            codec.encode(Request::Query { key: b"user00042017", items: 9 }, 1, &mut out);
            let frame = frame::split(&out).unwrap().unwrap();
            let query = frame.message::<ArchivedQueryRequest<'_>>().unwrap();
            assert_eq!((&*query.partition_key, query.limit.to_native()), (&b"user00042"[..], 9));
            assert!(query.sort_key.is_some() && query.consistent);
        }
        assert!(codec.exists.is_some(), "the condition is there for the next put");
        let other = codec.route.hash(b"user00042999");
        assert_eq!(codec.route.hash(b"user00042000"), other, "one partition key, one place");
    }

    #[test]
    fn a_scan_stays_in_its_partition() {
        let mut codec = codec();
        let mut out = SendBuf::new();
        codec.encode(Request::Scan { key: b"user1", items: 42 }, 1, &mut out);
        let frame = frame::split(&out).unwrap().unwrap();
        let scan = frame.message::<ArchivedScanRequest<'_>>().unwrap();
        let hash = codec.route.hash(b"user1");
        let last = codec.route.partitions[codec.route.partition(hash)];
        assert_eq!((scan.hash_first.to_native(), scan.hash_last.to_native()), (hash, last));
        assert!(hash <= last);
        assert_eq!(scan.limit.to_native(), 42);
    }

    #[test]
    fn partitions_are_found_by_their_bounds() {
        let route = codec().route;
        let half = u64::MAX / 2;
        for (hash, partition) in [(0, 0), (half, 0), (half + 1, 1), (u64::MAX, 1)] {
            assert_eq!(route.partition(hash), partition, "hash {hash}");
        }
    }

    /// Three nodes of two shards each, with a partition on every shard.
    fn cluster() -> Forebay {
        let addresses = (1..=6).map(|port| SocketAddr::from(([10, 0, 0, 1], port))).collect();
        Forebay {
            addresses,
            nodes: 3,
            leading: (0..2 * PARTS).map(|place| AtomicU32::new((place / PARTS) as u32)).collect(),
            facts: Vec::new(),
            route: Route { is_replicated: true, ..codec().route },
        }
    }

    #[test]
    fn reads_that_need_no_leader_go_to_the_same_shard_of_every_node_in_turn() {
        let mut cluster = cluster();
        let at = |cluster: &Forebay, turn| cluster.route_read(b"user1", turn);
        let leader = cluster.route(b"user1");
        assert!((0..9).all(|turn| at(&cluster, turn) == leader), "as long as it is consistent");
        cluster.route.consistent = false;
        let mut asked: Vec<usize> = (0..3).map(|turn| at(&cluster, turn)).collect();
        assert!((3..9).all(|turn| at(&cluster, turn) == asked[turn as usize % 3]));
        asked.sort_unstable();
        assert_eq!(asked, [leader % 2, leader % 2 + 2, leader % 2 + 4]);
    }

    #[test]
    fn a_connection_to_one_of_several_nodes_is_ready_once_the_node_has_answered() {
        let mut alone = codec();
        let mut out = SendBuf::new();
        alone.speak(&mut out);
        assert!(alone.is_ready() && guard::has_offer(&frame::split(&out).unwrap().unwrap()));
        out.clear();
        let mut codec = cluster().codec();
        assert!(!codec.is_ready());
        codec.speak(&mut out);
        let asked = frame::split(&out).unwrap().unwrap();
        assert_eq!((asked.kind, asked.correlation), (Kind::DescribeNode as u16, PROBE));
        let bytes = out.len();
        codec.speak(&mut out);
        assert_eq!(out.len(), bytes, "asked once");
        let mut answer = SendBuf::new();
        let reply = DescribeNodeReply { node_id: [1; 16], shards: Vec::new(), protocol_version: 1 };
        frame::append(&mut answer, PROBE, &reply);
        codec.decode(&answer, &mut |_, _| panic!("no operation's answer")).unwrap();
        assert!(codec.is_ready());
    }

    #[test]
    fn a_replica_that_has_no_answer_says_why_and_a_node_that_stands_alone_refuses() {
        let mut stream = SendBuf::new();
        let at = SocketAddr::from(([10, 0, 0, 2], 4701));
        frame::append(&mut stream, 1, &NotLeaderReply::leader_is(at));
        frame::append(&mut stream, 2, &NotLeaderReply::unknown(5));
        let codes = [ErrorCode::WrongPartition, ErrorCode::LeadershipLost];
        for (correlation, code) in (3..).zip(codes) {
            let (code, message) = (code as u16, "as the shard says");
            let error = ErrorReply { code, retry_after_micros: 0, message, item: None };
            frame::append(&mut stream, correlation, &error);
        }
        let declined = |code, retry_after_nanos, leader| {
            Owned::Declined(NodeRefusal { code, retry_after_nanos, leader })
        };
        let not_leader = [
            (1, declined(ErrorCode::NotLeader, None, Some(at))),
            (2, declined(ErrorCode::NotLeader, Some(5_000), None)),
        ];
        let replicated = || {
            let mut codec = codec();
            codec.route.is_replicated = true;
            codec
        };
        let reasons = (3..).zip(codes.map(|code| declined(code, None, None)));
        let expected: Vec<_> = not_leader.clone().into_iter().chain(reasons).collect();
        every_split_decodes_alike(replicated, &stream, &expected);
        let refused = [
            (3, Owned::Refused("WrongPartition".to_owned())),
            (4, Owned::Unknown("LeadershipLost".to_owned())),
        ];
        let expected: Vec<_> = not_leader.into_iter().chain(refused).collect();
        every_split_decodes_alike(codec, &stream, &expected);
    }

    #[test]
    fn a_warm_connection_allocates_nothing() {
        let answers = |out: &mut SendBuf| {
            frame::append(out, 0, &WriteReply { attributes: None });
            frame::append(out, 1, &GetReply { item: None });
        };
        a_warm_codec_allocates_nothing(codec(), answers, 2);
    }

    #[test]
    fn replies_in_any_pieces_are_found_by_their_correlation() {
        let mut item = Vec::new();
        let mut writer = ItemWriter::new(&mut item);
        writer.push(ID, ValueRef::S("user1")).unwrap();
        writer.push(VALUE, ValueRef::B(b"abc")).unwrap();
        writer.finish().unwrap();
        let mut stream = SendBuf::new();
        frame::append(&mut stream, 5, &WriteReply { attributes: None });
        frame::append(&mut stream, 4, &GetReply { item: Some(&item) });
        frame::append(&mut stream, 3, &GetReply { item: None });
        let error = ErrorReply {
            code: ErrorCode::Overloaded as u16,
            retry_after_micros: 100,
            message: "the queue is full",
            item: None,
        };
        frame::append(&mut stream, 2, &error);
        let expected = [
            (5, Owned::Done),
            (4, Owned::Value(b"abc".to_vec())),
            (3, Owned::Missing),
            (2, Owned::Refused("Overloaded".to_owned())),
        ];
        every_split_decodes_alike(codec, &stream, &expected);
        let mut broken = stream.clone();
        broken[40] ^= 1;
        let error = codec().decode(&broken, &mut |_, _| {});
        assert_eq!(error, Err(ProtocolError::Damaged { what: "checksum" }));
    }
}
