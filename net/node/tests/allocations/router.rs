//! A warm router allocates nothing for a Put or a Get, its questions to MemDS and their answers included. A
//! request of the DynamoDB API costs a fixed number of allocations and messages.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use forebay_core::identity::{Affiliation, ClusterId, ClusterIdentity};
use forebay_core::ids::{Ballot, GroupId, Slot, TableId};
use forebay_core::item::{Item, ItemRef};
use forebay_core::liveness::Peer;
use forebay_core::message::{
    AdminReply, ArchivedLookupRequest, DescribeNodeReply, Envelope, GetReply, GetRequest,
    IdentityReply, Kind, LookupReply, PutRequest, Question, ReturnValues, RouteAnswer, WriteReply,
};
use forebay_core::paxos::{Az, Configuration, ConfigurationAt, MemberId};
use forebay_core::routing::{KeyRange, PartitionRecord};
use forebay_core::table::{KeySchema, KeyType, TableRecord, TableStatus};
use forebay_core::time::Nanos;
use forebay_dynamodb::auth::{
    AccessAnswer, AccessKey, AccessList, Change, Entry, Grants, KeyInfo, Rights, signed_request,
};
use forebay_net::admin::AdminAnswer;
use forebay_net::frame::{self, Frame};
use forebay_net::machine::{ConnId, Effects, Machine, SendBuf};
use forebay_router::router::{DynamoDbConfig, Router, RouterContext};

use crate::counting::{allocations, watched};

const CLIENTS: u32 = 8;
const TABLE: u64 = 7;
/// Requests of the DynamoDB API alternate between these names.
const NAMES: [&str; 3] = ["table", "second", "third"];

fn access_key() -> AccessKey {
    let all = vec!["*".to_owned()];
    let rights = Rights { read: all.clone(), write: all, admin: Vec::new() };
    let (id, name) = ("FBAKTESTTESTTESTTEST".to_owned(), "app".to_owned());
    let info = KeyInfo { id, name, created_unix_seconds: 0, rights, retry_ids: Default::default() };
    AccessKey { info, secret: "0123456789012345678901234567890123456789".into() }
}

fn shard() -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1], 4700))
}

/// What a node or a MemDS server answers.
struct Cluster {
    tables: [Vec<u8>; 3],
    partition: Vec<u8>,
    /// The response to every Get.
    item: Option<Vec<u8>>,
    /// Puts and Gets so far.
    requests: usize,
    /// Lookups of keys and names so far.
    lookups: usize,
}

impl Cluster {
    fn new() -> Cluster {
        let table = |name: &str| TableRecord {
            id: TableId(TABLE),
            name: name.to_owned(),
            schema: KeySchema::partition_only("pk", KeyType::S),
            hash_seed: [3; 16],
            status: TableStatus::Active,
            created_unix_millis: 1,
            founded: true,
            capacity: None,
        };
        let configuration = Configuration::bootstrap(&[(MemberId(1), Peer(0), Az(0))], 1);
        let partition = PartitionRecord {
            table: TableId(TABLE),
            range: KeyRange::ALL,
            epoch: 1,
            group: GroupId(9),
            ballot: Ballot(1),
            members: ConfigurationAt { slot: Slot(1), configuration: configuration.expect("one") },
            addresses: vec![Some(shard())],
        };
        let tables = NAMES.map(|name| table(name).to_item().to_bytes().expect("small"));
        Cluster { tables, partition: partition.to_bytes(), item: None, requests: 0, lookups: 0 }
    }

    fn answer(&mut self, frame: &Frame<'_>, out: &mut SendBuf) {
        self.requests += usize::from([Kind::Put as u16, Kind::Get as u16].contains(&frame.kind));
        match Kind::from_wire(frame.kind).expect("a request") {
            Kind::DescribeNode => {
                let (node_id, shards) = ([1; 16], Vec::new());
                let node = DescribeNodeReply { node_id, shards, protocol_version: 1 };
                let affiliation = Affiliation::Cluster(ClusterIdentity::of(ClusterId([1; 16])));
                let envelope = Envelope { accepts_offer: true, ..Envelope::EMPTY };
                frame::append_with(
                    out,
                    frame.correlation,
                    &envelope,
                    &IdentityReply { node, affiliation },
                );
            }
            Kind::Put => frame::append(out, frame.correlation, &WriteReply { attributes: None }),
            Kind::Get => {
                frame::append(out, frame.correlation, &GetReply { item: self.item.as_deref() })
            }
            Kind::Lookup => {
                let request = frame.message::<ArchivedLookupRequest<'_>>().expect("questions");
                self.lookups += request.questions.iter().filter(|it| !it.key.is_empty()).count();
                let answers = request.questions.iter().map(|asked| {
                    let named = NAMES.iter().position(|name| name.as_bytes() == asked.key.get());
                    let has_no_key = asked.key.is_empty() || asked.table == Question::BY_NAME;
                    RouteAnswer {
                        state: 0,
                        leader: 0,
                        table: &self.tables[named.unwrap_or(0)],
                        partition: if has_no_key { &[] } else { &self.partition },
                    }
                });
                frame::append(out, frame.correlation, &LookupReply { answers: answers.collect() });
            }
            Kind::Admin => {
                let (mut list, entry) =
                    (AccessList::default(), Entry::Key(access_key(), Grants::default()));
                list.apply(Change { name: entry.name(), revision: 1, entry: Some(entry.into()) });
                let answer =
                    serde_json::to_vec(&AdminAnswer::Access(AccessAnswer::Page(list.page(0))))
                        .expect("plain data");
                frame::append(out, frame.correlation, &AdminReply { answer: &answer });
            }
            kind => panic!("{kind:?}"),
        }
    }
}

struct Bench {
    router: Router,
    cluster: Cluster,
    fx: Effects,
    now: Nanos,
    /// Answers on their way to the router.
    coming: HashMap<ConnId, SendBuf>,
    replies: usize,
    next: u32,
}

impl Bench {
    /// Clients connect to this listener: 0 is the native protocol's, and 1 the DynamoDB API's.
    fn new(listener: usize) -> Bench {
        let memds = (1..3).map(|host| SocketAddr::from(([10, 0, 1, host], 4600))).collect();
        let router = Router::new(RouterContext {
            node_id: [1; 16],
            ports: vec![4500],
            memds,
            zone: None,
            forget_nanos: None,
            asks_on_miss_only: false,
            random_seed: 1,
            metrics: Arc::default(),
        });
        let (fx, now, coming) = (Effects::default(), Nanos(Nanos::PER_SECOND), HashMap::new());
        let cluster = Cluster::new();
        let mut bench = Bench { router, cluster, fx, now, coming, replies: 0, next: CLIENTS };
        (0..CLIENTS).for_each(|slot| {
            bench.router.connected(ConnId { slot, generation: 1 }, listener, None, bench.now);
        });
        (0..10).for_each(|_| bench.turn());
        bench
    }

    fn turn(&mut self) {
        self.now = self.now + 1_000;
        for (conn, bytes) in self.coming.drain() {
            watched(|| self.router.received(conn, &bytes, self.now, &mut self.fx));
        }
        watched(|| self.router.turn(self.now, &mut self.fx));
        for (token, _) in self.fx.connect.drain(..) {
            let conn = ConnId { slot: self.next, generation: 1 };
            self.router.connected(conn, 0, Some(token), self.now);
            self.next += 1;
        }
        for (conn, buf) in self.fx.send.drain(..) {
            let (mut at, mut out) = (0, SendBuf::new());
            if buf.starts_with(b"HTTP/") {
                assert!(buf.starts_with(b"HTTP/1.1 200"), "{}", String::from_utf8_lossy(&buf));
                (at, self.replies) = (buf.len(), self.replies + 1);
            }
            while let Some(frame) = frame::split(&buf[at..]).expect("whole frames") {
                match conn.slot < CLIENTS {
                    true => self.replies += 1,
                    false => self.cluster.answer(&frame, &mut out),
                }
                at += frame.frame_bytes;
            }
            if !out.is_empty() {
                self.coming.insert(conn, out);
            }
            watched(|| self.router.sent(conn, buf, self.now));
        }
    }

    /// Sends all of them, some at a time, and returns the allocations that it took.
    fn run(&mut self, frames: &[SendBuf]) -> u64 {
        let before = allocations();
        for round in frames.chunks(4 * CLIENTS as usize) {
            for (frame, slot) in round.iter().zip((0..CLIENTS).cycle()) {
                let conn = ConnId { slot, generation: 1 };
                watched(|| self.router.received(conn, frame, self.now, &mut self.fx));
            }
            let expected = self.replies + round.len();
            while self.replies < expected {
                self.turn();
            }
        }
        allocations() - before
    }
}

fn frames(gets: bool) -> Vec<SendBuf> {
    let frame_of = |n: u64| {
        let mut out = SendBuf::new();
        let key = Item::new().with("pk", format!("user{n:010}"));
        let item = key.clone().with("value", vec![n as u8; 100]);
        let (key, item) = (key.to_bytes().expect("valid"), item.to_bytes().expect("valid"));
        let (table, epoch) = (TABLE, 0);
        match gets {
            true => {
                let (projection, consistent) = (None, true);
                let get = GetRequest { table, epoch, key: &key, projection, consistent };
                frame::append(&mut out, n, &get);
            }
            false => {
                let put = PutRequest {
                    table,
                    epoch,
                    item: &item,
                    condition: None,
                    return_values: ReturnValues::None,
                    return_old_on_failure: false,
                };
                frame::append(&mut out, n, &put);
            }
        }
        out
    };
    (1..2_000).map(frame_of).collect()
}

#[test]
fn a_warm_router_passes_puts_and_gets_on_without_allocating() {
    let mut bench = Bench::new(0);
    let (puts, gets) = (frames(false), frames(true));
    let rounds: Vec<_> = (0..4).map(|_| (bench.run(&puts), bench.run(&gets))).collect();
    assert!(rounds[0].0 > 0, "the allocator counts");
    assert_eq!(rounds[3], (0, 0), "{rounds:?}");
}

/// Allocations for each signed PutItem and GetItem of an item with so many attributes: text, numbers and binaries.
fn api_allocations(attributes: usize) -> [u64; 2] {
    const REQUESTS: usize = 960;
    let mut bench = Bench::new(1);
    bench.router.serve_dynamodb(&DynamoDbConfig {
        listen: shard(),
        may_move: false,
        enforce_capacity: false,
        staleness_max_millis: Some(1_000),
        is_dev: false,
        is_like_local: false,
        separates_tables: false,
        starts_archive: false,
        policy: None,
        allowed_origins: Vec::new(),
        https: None,
        drain: None,
    });
    let item = (1..attributes).fold(Item::new().with("pk", "a"), |item, n| match n % 3 {
        0 => item.with(format!("a{n}"), "x".repeat(150)),
        1 => item.with(format!("a{n}"), vec![7_u8; 150]),
        _ => item.with(format!("a{n}"), n as u64),
    });
    let item = bench.cluster.item.insert(item.to_bytes().expect("valid"));
    let put = format!(r#""Item":{}"#, forebay_dynamodb::item_to_json(ItemRef::trusted(item)));
    let (key, now) = (access_key(), std::time::UNIX_EPOCH.elapsed().expect("later").as_secs());
    [("PutItem", &*put), ("GetItem", r#""Key":{"pk":{"S":"a"}}"#)].map(|(operation, member)| {
        let request = |name: &&str| {
            let (body, mut out) = (format!(r#"{{"TableName":"{name}",{member}}}"#), SendBuf::new());
            let signed = signed_request("db", operation, &body, (&key.info.id, &key.secret), now);
            out.extend_from_slice(signed.as_bytes());
            out
        };
        let requests = Vec::from_iter(NAMES.iter().cycle().take(REQUESTS).map(request));
        let mut pass = |requests: &[SendBuf]| {
            let before = allocations();
            (bench.cluster.requests, bench.cluster.lookups) = (0, 0);
            bench.run(requests);
            // The last lookups wait for their batch.
            bench.now = bench.now + 5 * Nanos::PER_MILLI;
            (0..10).for_each(|_| bench.turn());
            (allocations() - before, bench.cluster.requests, bench.cluster.lookups)
        };
        // The access keys arrive, and then the routes.
        pass(&[]);
        pass(&requests);
        let (made, to_shards, lookups) = pass(&requests);
        // Two MemDS servers get the name and the key.
        assert_eq!((to_shards, lookups), (REQUESTS, 4 * REQUESTS), "{operation}");
        made / REQUESTS as u64
    })
}

#[test]
fn a_signed_request_costs_one_message_to_a_shard_and_no_allocation_per_attribute() {
    // With ten times the attributes, a few buffers of a PutItem grow by doubling.
    for (attributes, put_max) in [(10, 32), (100, 36)] {
        let [put, get] = api_allocations(attributes);
        assert!(put <= put_max && get <= 28, "{attributes} attributes: {put} and {get}");
    }
}
