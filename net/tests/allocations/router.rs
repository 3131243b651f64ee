//! A warm router allocates nothing for a Put or a Get, its questions to MemDS and their answers included.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use forebay_core::ids::{Ballot, GroupId, Slot, TableId};
use forebay_core::item::Item;
use forebay_core::liveness::Peer;
use forebay_core::message::{
    ArchivedLookupRequest, DescribeNodeReply, GetReply, GetRequest, Kind, LookupReply, PutRequest,
    ReturnValues, RouteAnswer, WriteReply,
};
use forebay_core::paxos::{Az, Configuration, ConfigurationAt, MemberId};
use forebay_core::routing::{KeyRange, PartitionRecord};
use forebay_core::table::{KeySchema, KeyType, TableRecord, TableStatus};
use forebay_core::time::Nanos;
use forebay_net::frame::{self, Frame};
use forebay_net::machine::{ConnId, Effects, Machine, SendBuf};
use forebay_net::router::{Router, RouterContext};

use crate::counting::{allocations, watched};

const CLIENTS: u32 = 8;
const TABLE: u64 = 7;

fn shard() -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1], 4700))
}

/// What a node or a MemDS server answers.
struct Cluster {
    table: Vec<u8>,
    partition: Vec<u8>,
}

impl Cluster {
    fn new() -> Cluster {
        let table = TableRecord {
            id: TableId(TABLE),
            name: "table".to_owned(),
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
        let table = table.to_item().to_bytes().expect("small");
        Cluster { table, partition: partition.to_bytes() }
    }

    fn answer(&self, frame: &Frame<'_>, out: &mut SendBuf) {
        match Kind::from_wire(frame.kind).expect("a request") {
            Kind::DescribeNode => {
                let (node_id, shards) = ([1; 16], Vec::new());
                let reply = DescribeNodeReply { node_id, shards, protocol_version: 1 };
                frame::append(out, frame.correlation, &reply);
            }
            Kind::Put => frame::append(out, frame.correlation, &WriteReply { attributes: None }),
            Kind::Get => frame::append(out, frame.correlation, &GetReply { item: None }),
            Kind::Lookup => {
                let request = frame.message::<ArchivedLookupRequest<'_>>().expect("questions");
                let answer = |empty| RouteAnswer {
                    state: 0,
                    leader: 0,
                    table: &self.table,
                    partition: if empty { &[] } else { &self.partition },
                };
                let answers = request.questions.iter().map(|asked| answer(asked.key.is_empty()));
                frame::append(out, frame.correlation, &LookupReply { answers: answers.collect() });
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
    fn new() -> Bench {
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
            bench.router.connected(ConnId { slot, generation: 1 }, 0, None, bench.now);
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
    let mut bench = Bench::new();
    let (puts, gets) = (frames(false), frames(true));
    let rounds: Vec<_> = (0..4).map(|_| (bench.run(&puts), bench.run(&gets))).collect();
    assert!(rounds[0].0 > 0, "the allocator counts");
    assert_eq!(rounds[3], (0, 0), "{rounds:?}");
}
