//! Partitions divide while clients read and write: nothing is refused, lost or told twice.

use std::collections::BTreeMap;

use forebay_core::expression::{Condition, ConditionExpression, Path, SortKeyCondition};
use forebay_core::ids::GroupId;
use forebay_core::item::Item;
use forebay_core::key::{KeyBuf, KeyRef};
use forebay_core::message::{
    ArchivedBatchGetReply, ArchivedBatchWriteReply, ArchivedErrorReply, ArchivedGetReply,
    ArchivedNotLeaderReply, BatchGetRequest, BatchOperation, DeleteTableRequest, ErrorCode, Kind,
    PutRequest,
};
use forebay_core::paxos::{NotProposed, NotSplit};
use forebay_core::routing::Separator;
use forebay_core::table::TableDescription;
use forebay_core::testing::or_soak;
use forebay_net::admin::{AdminAnswer, AdminCommand};
use forebay_net::machine::SendBuf;
use forebay_net::replication::NotDivided;
use forebay_net::shard::Shard;
use forebay_storage::block::ShardFile;

use super::cluster::Cluster;
use super::requests::*;
use super::shell::{Client, Got, Reply, Sim, SimConfig};

/// The group of a shard that has the keys around `cut`, and was or was not divided before.
fn group_around(shard: &Shard, cut: &Separator) -> GroupId {
    let store = shard.store();
    let holds = |(group, id): &(_, GroupId)| {
        let lineage = store.groups.lineage(*group);
        *id != GroupId::SYSTEM
            && lineage.is_none_or(|lineage| lineage.range().contains(cut.as_bytes()))
    };
    let groups = store.groups.list().map(|(group, descriptor)| (group, descriptor.id));
    groups.filter(holds).map(|(_, id)| id).next().expect("a partition has every key")
}

/// Whether it may be tried again soon.
fn is_early(refused: &NotDivided) -> bool {
    matches!(refused, NotDivided::NotNow(NotSplit::NotDurable { .. } | NotSplit::NotProposed(_)))
}

impl Sim {
    /// Divides the only table's partition there, as soon as that may be.
    fn divide(&mut self, cut: &Separator) {
        for _ in 0..10_000 {
            let (now, shard) = (self.now, &mut self.hosts[0].shard);
            let group = group_around(shard, cut);
            match shard.split(group, cut.clone(), now) {
                Ok(()) | Err(NotDivided::Outside) => return,
                Err(refused) => assert!(is_early(&refused), "{refused}"),
            }
            self.step();
        }
        panic!("nobody lets it divide");
    }
}

fn encoded(table: &TableDescription, pk: &str, sk: &str) -> KeyBuf {
    let mut key = KeyBuf::new();
    key.set(&table.hash_seed, pk.as_bytes(), sk.as_bytes()).expect("a key");
    key
}

const PARTITION_KEYS: [&str; 3] = ["ann", "bob", "cy"];

fn sort_key(n: usize) -> String {
    format!("{n:03}")
}

#[derive(Clone, Debug)]
struct Row {
    key: Vec<u8>,
    item: Item,
    /// Whether it passes the filter of these tests.
    third: bool,
}

/// A table of three partition keys, and what is in it, in its order.
struct Fixture {
    sim: Sim,
    client: Client,
    table: TableDescription,
    items: BTreeMap<KeyBuf, Row>,
}

impl Fixture {
    fn new(seed: u64) -> Fixture {
        let mut sim = Sim::new(SimConfig::SMALL, seed);
        let table = sim.create_table("ledger", Some(b'S'), 1);
        let client = sim.connect(0);
        let mut fixture = Fixture { sim, client, table, items: BTreeMap::new() };
        for pk in PARTITION_KEYS {
            for n in (0..60).step_by(2) {
                let sk = sort_key(n);
                let item = Item::new().with("pk", pk).with("sk", sk.as_str());
                let item = if n % 3 == 0 { item.with("third", 1) } else { item };
                let written = fixture.sim.call(client, &put(fixture.table.id.0, &bytes(&item)));
                assert_eq!(written, Reply::Written(None));
                let key = encoded(&fixture.table, pk, &sk);
                fixture.items.insert(key, Row { key: key_with(pk, sk), item, third: n % 3 == 0 });
            }
        }
        fixture
    }

    /// Most often inside a partition key: behind one that is there, or none.
    fn random_cut(&mut self) -> Separator {
        let random = &mut self.sim.random;
        let pk = PARTITION_KEYS[random.below(3)];
        let key = encoded(&self.table, pk, &sort_key(random.below(62)));
        match random.chance(1, 4) {
            true => Separator::before_hash(key.as_key().hash()),
            false => Separator::behind_key(key.as_key()).expect("a short key"),
        }
    }

    fn maybe_divide(&mut self) {
        if self.sim.random.chance(1, 12) {
            let cut = self.random_cut();
            self.sim.divide(&cut);
        }
    }

    /// Reads page after page, and says which items came.
    fn read(
        &mut self,
        mut ask: impl FnMut(&mut Sim, Client, Option<Resume>) -> Reply,
    ) -> Vec<Item> {
        let (mut items, mut resume) = (Vec::new(), None);
        for _ in 0..1_000 {
            self.maybe_divide();
            let page = ask(&mut self.sim, self.client, resume.take()).page();
            items.extend(page.items);
            resume = match (page.resume, page.next_hash) {
                (None, None) => return items,
                (Some(key), None) => {
                    KeyRef::validate(&key).expect("released clients look at it");
                    Some(Resume::Key(key))
                }
                (None, Some(hash)) => Some(Resume::Hash(hash)),
                both => panic!("{both:?}"),
            };
        }
        panic!("it does not end");
    }

    fn query(&mut self) {
        let (id, random) = (self.table.id.0, &mut self.sim.random);
        let pk = PARTITION_KEYS[random.below(3)];
        let (low, high) = (random.below(60), random.below(60));
        let sorts = match random.below(5) {
            0 => Some(SortKeyCondition::Between(
                sort_key(low.min(high)).into_bytes(),
                sort_key(low.max(high)).into_bytes(),
            )),
            1 => Some(SortKeyCondition::Less(sort_key(high).into_bytes())),
            2 => Some(SortKeyCondition::BeginsWith(b"02".to_vec())),
            _ => None,
        };
        let (descending, limit) = (random.chance(1, 2), random.below(9) as u32);
        let filter = random.chance(1, 3).then(third);
        let is_wanted = |(key, row): &(&KeyBuf, &Row)| {
            let key = key.as_key();
            key.partition_key() == pk.as_bytes()
                && sorts.as_ref().is_none_or(|sorts| is_within(sorts, key.sort_key()))
                && (filter.is_none() || row.third)
        };
        let expected = self.items.iter().filter(is_wanted);
        let mut expected: Vec<Item> = expected.map(|(_, row)| row.item.clone()).collect();
        if descending {
            expected.reverse();
        }
        let found = self.read(|sim, client, resume| {
            let mut request = query(id, pk.as_bytes());
            (request.descending, request.limit) = (descending, limit);
            (request.sort_key, request.filter) = (sorts.clone(), filter.clone());
            request.resume = match &resume {
                None => None,
                Some(Resume::Key(key)) => Some(key),
                Some(Resume::Hash(_)) => panic!("a query has one hash"),
            };
            sim.call(client, &request)
        });
        assert_eq!(found, expected, "{pk} {sorts:?} descending {descending} limit {limit}");
    }

    fn scan(&mut self) {
        let (id, random) = (self.table.id.0, &mut self.sim.random);
        let (limit, filter) = (random.below(20) as u32, random.chance(1, 3).then(third));
        let passes = self.items.values().filter(|row| filter.is_none() || row.third);
        let expected: Vec<Item> = passes.map(|row| row.item.clone()).collect();
        let mut hash_first = 0;
        let found = self.read(|sim, client, resume| {
            let mut request = scan(id);
            if let Some(Resume::Hash(hash)) = &resume {
                hash_first = *hash;
            }
            request.resume = match &resume {
                Some(Resume::Key(key)) => Some(key),
                _ => None,
            };
            (request.limit, request.hash_first) = (limit, hash_first);
            request.filter = filter.clone();
            sim.call(client, &request)
        });
        assert_eq!(found, expected);
    }
}

enum Resume {
    Key(Vec<u8>),
    Hash(u64),
}

/// Of the conditions that these tests use.
fn is_within(condition: &SortKeyCondition, sort_key: &[u8]) -> bool {
    match condition {
        SortKeyCondition::Between(low, high) => (&low[..]..=&high[..]).contains(&sort_key),
        SortKeyCondition::Less(high) => sort_key < &high[..],
        SortKeyCondition::BeginsWith(prefix) => sort_key.starts_with(prefix),
        other => panic!("{other:?}"),
    }
}

fn third() -> Condition {
    ConditionExpression::exists(Path::attribute("third")).compile().expect("valid")
}

#[test]
fn every_item_comes_once_and_in_order_wherever_partitions_divide_meanwhile() {
    for seed in 0..or_soak(4, 12) {
        let mut fixture = Fixture::new(seed);
        for _ in 0..25 {
            fixture.query();
            fixture.query();
            fixture.scan();
        }
        assert!(fixture.sim.hosts[0].shard.store().groups.list().count() > 4, "it was divided");
    }
}

#[test]
fn a_table_grows_from_one_partition_to_many_and_no_request_fails() {
    const BYTES_MAX: u64 = 100 << 10;
    let mut fixture = Fixture::new(60);
    let (id, client) = (fixture.table.id.0, fixture.client);
    let sim = &mut fixture.sim;
    sim.hosts[0].shard.set_split_bytes(Some(BYTES_MAX));
    let row = |n: usize| {
        // Every third item has the same partition key.
        let pk = if n.is_multiple_of(3) { "hot".to_owned() } else { format!("p{}", n % 50) };
        let sk = format!("{n:06}");
        let item = Item::new().with("pk", pk.as_str()).with("sk", sk.as_str());
        (key_with(&pk, sk), item.with("data", vec![n as u8; 400]))
    };
    for first in (0..4_000).step_by(40) {
        let asked: Vec<(u64, u64, usize)> = (first..first + 40)
            .map(|n| {
                let (old, new) = (row(first / 2), row(n));
                (sim.ask(client, &put(id, &bytes(&new.1))), sim.ask(client, &get(id, &old.0)), n)
            })
            .collect();
        for (written, read, n) in asked {
            assert_eq!(sim.wait(client, written), Reply::Written(None), "item {n}");
            assert!(sim.wait(client, read).item().is_some() || first == 0);
        }
    }
    let sizes = |sim: &Sim| {
        let store = sim.hosts[0].shard.store();
        let groups = store.groups.list().filter(|(_, descriptor)| descriptor.id != GroupId::SYSTEM);
        groups.map(|(group, _)| store.groups.stats(group).bytes).collect::<Vec<_>>()
    };
    let is_even = |sim: &Sim| sizes(sim).iter().all(|bytes| *bytes <= BYTES_MAX);
    (0..200).find(|_| {
        sim.steps(500);
        is_even(sim)
    });
    let sizes = sizes(sim);
    assert!(sizes.len() > 16 && sizes.iter().all(|bytes| *bytes <= BYTES_MAX), "{sizes:?}");
    for n in (0..4_000).step_by(7) {
        let (key, item) = row(n);
        assert_eq!(sim.call(client, &get(id, &key)).item(), Some(item));
    }
    let (mut seen, mut resume) = (0, None::<Vec<u8>>);
    loop {
        let mut hot = query(id, b"hot");
        (hot.descending, hot.resume) = (true, resume.as_deref());
        let page = sim.call(client, &hot).page();
        seen += page.items.len();
        resume = page.resume;
        if resume.is_none() {
            break;
        }
    }
    assert_eq!(seen, 4_000_usize.div_ceil(3));
}

#[test]
fn keys_that_change_groups_wait_beside_all_others() {
    let mut fixture = Fixture::new(40);
    let (id, client) = (fixture.table.id.0, fixture.client);
    let rows: Vec<Row> = fixture.items.values().cloned().collect();
    let [lower, .., upper] = &rows[..] else { panic!("there are many") };
    let middle = fixture.items.keys().nth(45).expect("ninety").clone();
    let cut = Separator::behind_key(middle.as_key()).expect("a short key");
    fixture.sim.steps(2_000);
    fixture.sim.hosts[0].hold_log = true;
    fixture.sim.divide(&cut);
    let sim = &mut fixture.sim;
    let read = sim.ask(client, &get(id, &upper.key));
    let written = sim.ask(client, &put(id, &bytes(&upper.item.clone().with("new", 1))));
    let both = vec![
        BatchOperation { delete: true, bytes: &lower.key },
        BatchOperation { delete: true, bytes: &upper.key },
    ];
    let batch = sim.ask(client, &batch(id, both));
    assert_eq!(
        sim.call(client, &get(id, &lower.key)),
        Reply::Item(Some(lower.item.clone())),
        "served"
    );
    sim.steps(500);
    assert!([read, written, batch].iter().all(|id| sim.reply(client, *id).is_none()));
    // More than may wait are told to come back, and others are served all the same.
    let many: Vec<u64> = (0..2_500).map(|_| sim.ask(client, &get(id, &upper.key))).collect();
    sim.steps(500);
    let refused = many.iter().filter_map(|id| sim.reply(client, *id));
    let refused: Vec<Reply> = refused.collect();
    assert!(refused.len() > 400, "{}", refused.len());
    for reply in refused {
        let Reply::Error(refused) = reply else { panic!("{reply:?}") };
        assert_eq!(refused.code, ErrorCode::NotLeader);
        assert!(refused.retry_after_micros > 0);
    }
    assert!(sim.call(client, &get(id, &lower.key)).item().is_some());
    sim.hosts[0].hold_log = false;
    assert_eq!(sim.wait(client, read).item().as_ref(), Some(&upper.item));
    assert_eq!(sim.wait(client, written), Reply::Written(None));
    assert_eq!(sim.wait(client, batch), Reply::Outcomes(vec![0, 0]));
    for row in [lower, upper] {
        assert_eq!(sim.call(client, &get(id, &row.key)), Reply::Item(None));
    }
}

/// An answer's bytes, where they can be read.
fn aligned(payload: &[u8]) -> SendBuf {
    let mut aligned = SendBuf::new();
    aligned.extend_from_slice(payload);
    aligned
}

/// A cluster whose only table is divided in the middle, each half led by another node.
struct Halves {
    cluster: Cluster,
    table: u64,
    /// Keys of each half.
    keys: [Vec<String>; 2],
    leaders: [usize; 2],
}

fn cluster_of_one_partition(seed: u64) -> (Cluster, TableDescription, [Vec<String>; 2]) {
    let mut cluster = Cluster::new(seed, &[0, 1, 2], 3);
    let table = cluster.create_table("ledger", 1);
    let mut keys = [Vec::new(), Vec::new()];
    for n in 0..20 {
        let pk = format!("row-{n}");
        cluster.ask_all(&put(table.id.0, &bytes(&item(&pk, n))), Kind::WriteReply);
        let half = encoded(&table, &pk, "").as_key().hash() >> 63;
        keys[half as usize].push(pk);
    }
    (cluster, table, keys)
}

impl Cluster {
    /// Splits the group in the middle of the key order. Returns the node that led it.
    pub(crate) fn halve(&mut self, group: GroupId) -> usize {
        self.split_at(group, &Separator::before_hash(1 << 63))
    }

    fn split_at(&mut self, group: GroupId, cut: &Separator) -> usize {
        for _ in 0..1_000 {
            let now = self.now;
            for place in 0..self.nodes.len() {
                let node = &mut self.nodes[place];
                let Some(shard) = node.shard.as_mut().filter(|_| !node.stopped) else { continue };
                match shard.split(group, cut.clone(), now) {
                    Ok(()) => return place,
                    Err(NotDivided::NotNow(NotSplit::Moving { .. })) => {}
                    Err(refused) => assert!(is_early(&refused), "{refused}"),
                }
            }
            self.millis(10);
        }
        panic!("nobody divides it");
    }

    /// Who leads a group.
    pub(crate) fn leader_of(&mut self, group: GroupId) -> usize {
        for _ in 0..1_000 {
            let members = self.members();
            let leads = members.iter().find(|(_, m)| m.group == group.0 && m.lease);
            if let Some((place, _)) = leads {
                return *place;
            }
            self.millis(10);
        }
        panic!("nobody leads {group}");
    }
}

fn halves(seed: u64) -> Halves {
    let (mut cluster, table, keys) = cluster_of_one_partition(seed);
    let group = table.partitions[0].group;
    cluster.halve(group);
    cluster.millis(200);
    let store = cluster.nodes[0].shard.as_ref().expect("it runs").store();
    let lineage = store
        .groups
        .lineage(store.groups.ordinal(group).expect("a member"))
        .expect("it was divided");
    let (_, child) = lineage.children(group).next().expect("once");
    let own = cluster.leader_of(group);
    let mut other = cluster.leader_of(child);
    while other == own {
        let to = ((own + 1) % 3 * 256) as u32;
        let moved = cluster.admin(own, &AdminCommand::MoveLeader { group: child.0, to });
        assert!(matches!(moved, Some(AdminAnswer::Accepted | AdminAnswer::Refused(_))));
        cluster.millis(100);
        other = cluster.leader_of(child);
    }
    Halves { cluster, table: table.id.0, keys, leaders: [own, other] }
}

#[test]
fn who_does_not_serve_a_key_says_who_does_and_batches_are_answered_key_by_key() {
    let Halves { mut cluster, table, keys, leaders } = halves(81);
    let item_of = |pk: &String| bytes(&item(pk, 7));
    for half in 0..2 {
        let (here, there) = (leaders[half], leaders[1 - half]);
        let (own, foreign) = (&keys[half], &keys[1 - half]);
        let other = item_of(&foreign[0]);
        let request = put(table, &other);
        let (kind, payload) = cluster.ask(here, &request).expect("an answer");
        assert_eq!(kind, Kind::NotLeaderReply);
        let reply = aligned(&payload);
        let reply = rkyv::access::<ArchivedNotLeaderReply, rkyv::rancor::Failure>(&reply);
        assert_eq!(reply.expect("an archive").leader_port.to_native(), 4700 + there as u16);
        // Some of it is served here: each write has its own outcome, and each key.
        let items = [item_of(&foreign[0]), item_of(&own[0]), item_of(&foreign[1])];
        let writes = items.iter().map(|bytes| BatchOperation { delete: false, bytes }).collect();
        let (kind, payload) = cluster.ask(here, &batch(table, writes)).expect("an answer");
        assert_eq!(kind, Kind::BatchWriteReply);
        let reply = aligned(&payload);
        let reply = rkyv::access::<ArchivedBatchWriteReply, rkyv::rancor::Failure>(&reply);
        let outcomes = reply.expect("an archive").outcomes.iter().map(|code| code.to_native());
        let elsewhere = ErrorCode::NotLeader as u16;
        assert_eq!(outcomes.collect::<Vec<_>>(), [elsewhere, 0, elsewhere]);
        let wanted = [key(&foreign[0]), key(&own[0])];
        let mut reads = BatchGetRequest {
            table,
            epoch: 0,
            keys: wanted.iter().map(|key| &key[..]).collect(),
            projection: None,
        };
        let (kind, payload) = cluster.ask(here, &reads).expect("an answer");
        assert_eq!(kind, Kind::BatchGetReply);
        let reply = aligned(&payload);
        let reply = rkyv::access::<ArchivedBatchGetReply<'_>, rkyv::rancor::Failure>(&reply);
        let got = super::shell::lengths(reply.expect("an archive").items.get());
        assert_eq!(got, [Got::NotRead, Got::Item(item(&own[0], 7))]);
        // None of it is: it goes there as a whole.
        reads.keys.pop();
        assert_eq!(cluster.ask(here, &reads).expect("an answer").0, Kind::NotLeaderReply);
        let writes = vec![BatchOperation { delete: false, bytes: &items[0] }];
        let answer = cluster.ask(here, &batch(table, writes));
        assert_eq!(answer.expect("an answer").0, Kind::NotLeaderReply);
    }
}

#[test]
fn an_old_description_does_for_a_while_and_then_every_shard_says_that_there_is_a_newer_one() {
    let Halves { mut cluster, table, keys, leaders } = halves(83);
    let item = bytes(&item(&keys[0][0], 7));
    let by_epoch = |epoch| PutRequest { epoch, ..put(table, &item) };
    assert_eq!(cluster.ask(leaders[0], &by_epoch(1)).expect("an answer").0, Kind::WriteReply);
    cluster.millis(4_000);
    for place in 0..3 {
        let (kind, payload) = cluster.ask(place, &by_epoch(1)).expect("an answer");
        assert_eq!(kind, Kind::ErrorReply);
        let reply = aligned(&payload);
        let reply = rkyv::access::<ArchivedErrorReply<'_>, rkyv::rancor::Failure>(&reply);
        let reply = reply.expect("an archive");
        assert_eq!(reply.code.to_native(), ErrorCode::WrongPartition as u16);
        assert_eq!(reply.retry_after_micros.to_native(), 1, "nobody else need be asked");
    }
    assert_eq!(cluster.ask(leaders[0], &by_epoch(2)).expect("an answer").0, Kind::WriteReply);
}

#[test]
fn what_waited_for_a_split_and_was_never_proposed_had_no_effect_when_the_lead_ends() {
    let (mut cluster, table, keys) = cluster_of_one_partition(82);
    let group = table.partitions[0].group;
    let leader = cluster.halve(group);
    // Its followers hear nothing of the split.
    (0..3).filter(|place| *place != leader).for_each(|place| cluster.nodes[place].stopped = true);
    let written = bytes(&item(&keys[1][0], 9));
    let (kind, _) = cluster.ask(leader, &put(table.id.0, &written)).expect("an answer");
    assert_eq!(kind, Kind::NotLeaderReply, "not begun, so it may be sent again");
    cluster.nodes.iter_mut().for_each(|node| node.stopped = false);
    cluster.ask_all(&put(table.id.0, &written), Kind::WriteReply);
    let refused = |refused: &NotDivided| {
        matches!(refused, NotDivided::NotNow(NotSplit::NotProposed(NotProposed::NotLeading)))
    };
    let follower = cluster
        .nodes
        .iter_mut()
        .filter_map(|node| node.shard.as_mut())
        .map(|shard| shard.split(group, Separator::before_hash(1 << 62), cluster.now));
    assert!(follower.filter_map(Result::err).any(|error| refused(&error)));
}

impl Cluster {
    /// The answer of whoever serves it: as a client, it goes where it is sent, and comes back after a pause.
    fn serve<M>(&mut self, at: &mut usize, request: &M, wanted: Kind) -> Vec<u8>
    where
        M: forebay_core::message::Message
            + for<'a> rkyv::Serialize<forebay_net::frame::FrameSerializer<'a>>,
    {
        for _ in 0..200 {
            let (kind, payload) = self.ask(*at, request).expect("an answer");
            if kind == wanted {
                return payload;
            }
            assert_eq!(kind, Kind::NotLeaderReply, "a request failed");
            let reply = aligned(&payload);
            let reply = rkyv::access::<ArchivedNotLeaderReply, rkyv::rancor::Failure>(&reply);
            match reply.expect("an archive").leader_port.to_native() {
                0 => {
                    *at = (*at + 1) % self.nodes.len();
                    self.millis(10);
                }
                port => *at = usize::from(port - 4700),
            }
        }
        panic!("nobody serves it");
    }
}

#[test]
fn a_child_splits_without_a_stalled_node_whose_members_are_not_lost_while_it_catches_up() {
    let (mut cluster, table, _) = cluster_of_one_partition(85);
    let cuts = [2 << 62, 3 << 62].map(Separator::before_hash);
    let around =
        |cluster: &Cluster, cut| group_around(cluster.nodes[0].shard.as_ref().unwrap(), cut);
    // With a hung log, the node is stalled, and cannot pass the first split.
    cluster.nodes[2].log_hangs = true;
    cluster.millis(6_000);
    for cut in &cuts {
        cluster.split_at(around(&cluster, cut), cut);
        cluster.millis(1_000);
    }
    let grandchild = around(&cluster, &cuts[1]).0;
    let is_in_it = |pk: &String| encoded(&table, pk, "").as_bytes() >= cuts[1].as_bytes();
    let pk = (0..).map(|n| format!("row-{n}")).find(is_in_it).unwrap();
    let mut at = 0;
    for n in 0..100 {
        cluster.serve(&mut at, &put(table.id.0, &bytes(&item(&pk, n))), Kind::WriteReply);
        cluster.millis(100);
        for replication in cluster.nodes.iter().filter_map(|it| it.shard.as_ref()?.replication()) {
            assert!(!replication.members.has_lost_member(GroupId(grandchild), cluster.now));
        }
    }
    cluster.nodes[2].log_hangs = false;
    cluster.wait_until("caught up", |members| {
        let own = members.iter().filter(|(place, _)| *place == 2);
        own.filter(|(_, it)| it.role == "following" && !it.needs_snapshot).count() >= 3
            && members.iter().any(|(place, it)| *place == 2 && it.group == grandchild)
    });
}

#[test]
fn a_node_that_passes_a_split_by_snapshot_gets_its_members_of_later_splits_too() {
    let (mut cluster, table, _) = cluster_of_one_partition(86);
    let cuts = [2 << 62, 3 << 62].map(Separator::before_hash);
    let around =
        |cluster: &Cluster, cut| group_around(cluster.nodes[0].shard.as_ref().unwrap(), cut);
    cluster.nodes[2].stopped = true;
    cluster.millis(10_000);
    for cut in &cuts {
        cluster.split_at(around(&cluster, cut), cut);
        cluster.millis(1_000);
    }
    let grandchild = around(&cluster, &cuts[1]).0;
    // These writes replace the splits in the other nodes' WALs.
    for n in 0..100 {
        let large = item(&format!("row-{}", n % 8), n).with("data", vec![0; 40_000]);
        cluster.ask_all(&put(table.id.0, &bytes(&large)), Kind::WriteReply);
    }
    cluster.millis(10_000);
    cluster.nodes[2].stopped = false;
    cluster.millis(20_000);
    let members = cluster.members();
    let own = members.iter().find(|(place, it)| (*place, it.group) == (2, grandchild));
    assert_eq!(own.map(|(_, it)| it.keeps.as_str()), Some("storage"));
}

#[test]
fn a_partition_splits_twelve_times_without_a_node_which_then_gets_a_member_of_every_child() {
    let (mut cluster, table, _) = cluster_of_one_partition(87);
    let cuts = Vec::from_iter((1..=12).map(|n| Separator::before_hash(u64::MAX >> n)));
    let around =
        |cluster: &Cluster, cut| group_around(cluster.nodes[0].shard.as_ref().unwrap(), cut);
    cluster.nodes[2].stopped = true;
    cluster.millis(10_000);
    for cut in &cuts {
        cluster.split_at(around(&cluster, cut), cut);
        cluster.millis(6_000);
    }
    // These writes replace the splits in the other nodes' WALs, so the absent node needs the lineage.
    for n in 0..100 {
        let large = item(&format!("row-{}", n % 8), n).with("data", vec![0; 40_000]);
        cluster.ask_all(&put(table.id.0, &bytes(&large)), Kind::WriteReply);
    }
    cluster.millis(10_000);
    cluster.nodes[2].stopped = false;
    let children = Vec::from_iter(cuts.iter().map(|cut| around(&cluster, cut)));
    for _ in 0..200 {
        cluster.millis(100);
        for replication in cluster.nodes.iter().filter_map(|it| it.shard.as_ref()?.replication()) {
            let has_lost =
                |child: &GroupId| replication.members.has_lost_member(*child, cluster.now);
            assert!(!children.iter().any(has_lost));
        }
    }
    let members = cluster.members();
    for child in children {
        let (_, own) =
            members.iter().find(|(place, it)| (*place, it.group) == (2, child.0)).unwrap();
        assert_eq!((own.keeps.as_str(), own.needs_snapshot), ("storage", false));
    }
}

#[test]
fn a_partition_splits_beyond_its_lineage_without_a_node_whose_replicas_are_then_replaced() {
    // A WAL record must hold a full lineage.
    let config =
        SimConfig { record_bytes_max: 160 << 10, segment_bytes: 384 << 10, ..SimConfig::SMALL };
    let mut cluster = Cluster::with_config(config, 88, &[0, 1, 2], 3);
    let table = cluster.create_table("ledger", 1);
    // Long borders fill the lineage within 32 splits.
    let keys = Vec::from_iter((0..36).map(|n| format!("{n:02000}")));
    let behind = |pk: &String| Separator::behind_key(encoded(&table, pk, "").as_key()).unwrap();
    let mut cuts = Vec::from_iter(keys.iter().map(behind));
    cuts.sort_by(|a, b| b.cmp(a));
    let around =
        |cluster: &Cluster, cut| group_around(cluster.nodes[0].shard.as_ref().unwrap(), cut);
    cluster.nodes[2].stopped = true;
    cluster.millis(10_000);
    for cut in &cuts {
        cluster.split_at(around(&cluster, cut), cut);
        cluster.millis(6_000);
    }
    // These writes replace the splits in the other nodes' WALs, so the absent node needs the lineage.
    for n in 0..100 {
        let large = item(&keys[n as usize % keys.len()], n).with("data", vec![0; 40_000]);
        cluster.ask_all(&put(table.id.0, &bytes(&large)), Kind::WriteReply);
    }
    cluster.millis(10_000);
    let children = Vec::from_iter(cuts.iter().map(|cut| around(&cluster, cut)));
    cluster.nodes[2].stopped = false;
    let mut has_lost_one = false;
    for _ in 0..3_000 {
        cluster.millis(10);
        for replication in cluster.nodes.iter().filter_map(|it| it.shard.as_ref()?.replication()) {
            has_lost_one |= replication.members.has_lost_member(children[0], cluster.now);
        }
    }
    assert!(has_lost_one, "the first split is forgotten");
    let members = cluster.members();
    for child in children {
        let (_, own) =
            members.iter().find(|(place, it)| (*place, it.group) == (2, child.0)).unwrap();
        assert_eq!((own.keeps.as_str(), own.needs_snapshot), ("storage", false));
    }
    // With another node down, a write needs the new replicas' votes.
    cluster.nodes[0].stopped = true;
    cluster.millis(2_000);
    for pk in &keys {
        cluster.ask_all(&put(table.id.0, &bytes(&item(pk, 0))), Kind::WriteReply);
    }
}

#[test]
fn a_clusters_table_grows_from_one_partition_to_several_and_all_of_them_stay() {
    let mut cluster = Cluster::new(84, &[0, 1, 2], 3);
    let table = cluster.create_table("ledger", 1).id.0;
    for node in &mut cluster.nodes {
        node.shard.as_mut().expect("it runs").set_split_bytes(Some(64 << 10));
    }
    let row = |n: usize| item(&format!("row-{n}"), n as i64).with("data", vec![n as u8; 1_500]);
    let mut at = 0;
    for n in 0..300 {
        cluster.serve(&mut at, &put(table, &bytes(&row(n))), Kind::WriteReply);
        cluster.serve(&mut at, &get(table, &key(&format!("row-{}", n / 2))), Kind::GetReply);
    }
    cluster.wait_until("divided", |members| {
        let mut groups: Vec<u64> = members.iter().map(|(_, member)| member.group).collect();
        groups.sort_unstable();
        groups.dedup();
        groups.len() > 5
    });
    // Longer than members stay that nobody knows of.
    cluster.millis(12_000);
    for n in 0..300 {
        let read = cluster.serve(&mut at, &get(table, &key(&format!("row-{n}"))), Kind::GetReply);
        let read = aligned(&read);
        let read = rkyv::access::<ArchivedGetReply<'_>, rkyv::rancor::Failure>(&read);
        let found = read.expect("an archive").item.as_ref().map(|item| item.get().to_vec());
        assert_eq!(found, Some(bytes(&row(n))), "row {n}");
    }
}

#[test]
fn a_divided_table_whose_pages_are_damaged_is_deleted_and_its_shard_goes_on() {
    let Fixture { mut sim, table, .. } = Fixture::new(95);
    sim.stop();
    let mut sim = sim.after_kill();
    let client = sim.connect(0);
    let disk = &mut sim.hosts[0].disk;
    let pages = disk.image(ShardFile::Pages);
    let has_items = |block: &[u8]| block.windows(5).any(|word| word == b"third");
    let of_the_table = pages.chunks(4096).enumerate().filter(|(_, block)| has_items(block));
    let of_the_table: Vec<u64> = of_the_table.map(|(at, _)| at as u64 * 4096).collect();
    assert!(!of_the_table.is_empty());
    for block in of_the_table {
        disk.flip_bit(ShardFile::Pages, block + 100, 3);
    }
    let middle = encoded(&table, PARTITION_KEYS[1], &sort_key(30));
    sim.divide(&Separator::behind_key(middle.as_key()).expect("a short key"));
    // Both halves' next checkpoint needs the damaged pages.
    for pk in PARTITION_KEYS {
        for n in [1, 59] {
            let item = Item::new().with("pk", pk).with("sk", sort_key(n).as_str());
            let written = sim.call(client, &put(table.id.0, &bytes(&item)));
            assert_eq!(written, Reply::Written(None));
        }
    }
    let number = |sim: &Sim| sim.hosts[0].shard.store().stats().checkpoint_number;
    sim.steps(2_000);
    let waits = number(&sim);
    sim.steps(2_000);
    assert_eq!(number(&sim), waits, "it waits for the pages");
    sim.call(client, &DeleteTableRequest { name: "ledger" }).table();
    let next = sim.create_table("next", None, 1);
    for n in 0..200 {
        let item = Item::new().with("pk", sort_key(n).as_str());
        assert_eq!(sim.call(client, &put(next.id.0, &bytes(&item))), Reply::Written(None));
        sim.steps(50);
    }
    assert!(number(&sim) > waits + 1, "{} after {waits}", number(&sim));
}

forebay_core::catches! {
    IgnoreEarlierAncestor => a_child_splits_without_a_stalled_node_whose_members_are_not_lost_while_it_catches_up,
    ReadBehindFence => keys_that_change_groups_wait_beside_all_others,
    WaitedIsLost => what_waited_for_a_split_and_was_never_proposed_had_no_effect_when_the_lead_ends,
    KeepOldRange => who_does_not_serve_a_key_says_who_does_and_batches_are_answered_key_by_key,
    EndAtBorder => every_item_comes_once_and_in_order_wherever_partitions_divide_meanwhile,
}
