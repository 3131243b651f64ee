//! Capacity units: what operations cost, what a table's limit refuses, and in which words.

use forebay_core::admission::{Capacity, Caps, Grant, Operation};
use forebay_core::expression::UpdateExpression;
use forebay_core::ids::GroupId;
use forebay_core::item::Value;
use forebay_core::message::{
    AdminRequest, ArchivedGrantsReply, BatchGetRequest, BatchOperation, ErrorCode, GetRequest,
    GrantsRequest, Kind, PageBudget, PageContent, PutRequest, ReturnValues,
};
use forebay_core::time::Nanos;
use forebay_core::vector::{Distance, Probe};
use forebay_net::admin::{AdminAnswer, AdminCommand, GroupDescription, SplitNote, TableCapacity};
use forebay_net::frame;
use forebay_net::machine::SendBuf;
use forebay_net::operator::outages;

use crate::cluster::Cluster;
use crate::requests::{batch, bytes, delete, get, item, key, put, query, scan, update};
use crate::shell::{Client, Refused, Reply, Sim, SimConfig};

pub(crate) fn capacity(
    sim: &mut Sim,
    client: Client,
    table: &str,
    capacity: Option<Capacity>,
) -> AdminAnswer {
    let command = AdminCommand::Table { name: table.to_owned(), capacity };
    let command = serde_json::to_vec(&command).unwrap();
    match sim.call(client, &AdminRequest { command: &command }) {
        Reply::Admin(answer) => serde_json::from_slice(&answer).unwrap(),
        other => panic!("not an operator's answer: {other:?}"),
    }
}

pub(crate) fn provisioned(read_units: u64, write_units: u64) -> Capacity {
    Capacity::Provisioned { read_units, write_units }
}

fn refused(reply: Reply) -> Refused {
    match reply {
        Reply::Error(refused) => refused,
        other => panic!("not refused: {other:?}"),
    }
}

/// Half units of reads and units of writes since the last time.
fn used(sim: &mut Sim, before: &mut (u64, u64)) -> (u64, u64) {
    // They are published a few times a second.
    sim.now = sim.now + Nanos::PER_SECOND / 2;
    sim.steps(2);
    let metrics = &sim.hosts[0].metrics;
    let now = (metrics.consumed_read_half_units.get(), metrics.consumed_write_units.get());
    let used = (now.0 - before.0, now.1 - before.1);
    *before = now;
    used
}

#[test]
fn requests_that_wait_for_a_new_leader_are_charged() {
    let mut cluster = Cluster::new(31, &[0, 1, 2], 3);
    let table = cluster.create_table("ledger", 1);
    let capacity = Some(Capacity::Provisioned { read_units: 1, write_units: 1 });
    let system_leader = cluster.leader_of(GroupId::SYSTEM);
    cluster.admin(system_leader, &AdminCommand::Table { name: "ledger".to_owned(), capacity });
    cluster.millis(3_000);
    let group = table.partitions[0].group;
    let old = cluster.leader_of(group);
    let (new, key) = ((old + 1) % 3, key("a"));
    // The new leader cannot serve before its promise is durable.
    cluster.nodes[new].log_hangs = true;
    cluster.admin(old, &AdminCommand::MoveLeader { group: group.0, to: 256 * new as u32 });
    cluster.millis(20);
    let mut frames = SendBuf::new();
    (100..150).for_each(|number| frame::append(&mut frames, number, &get(table.id.0, &key)));
    cluster.connect_and_send(new, &frames);
    cluster.millis(20);
    cluster.nodes[new].log_hangs = false;
    cluster.millis(200);
    let served = cluster.responses.range(100..150).filter(|(_, kind)| **kind == Kind::GetReply);
    assert!((1..10).contains(&served.count()), "{:?}", cluster.responses);
}

#[test]
fn units_are_counted_for_every_table_as_dynamodb_counts_them() {
    let mut sim = Sim::new(SimConfig::SMALL, 1);
    let table = sim.create_table("users", None, 1).id.0;
    let client = sim.connect(0);
    let mut before = (0, 0);
    used(&mut sim, &mut before);
    let large = bytes(&item("large", "x".repeat(9000)));
    let small = bytes(&item("small", "x"));
    for (item, units) in [(&large, 9), (&small, 1)] {
        sim.call(client, &put(table, item));
        assert_eq!(used(&mut sim, &mut before), (0, units));
    }
    let (large_key, small_key, no_key) = (key("large"), key("small"), key("nobody"));
    for (key, halves) in [(&large_key, 6), (&small_key, 2), (&no_key, 2)] {
        sim.call(client, &get(table, key));
        assert_eq!(used(&mut sim, &mut before), (halves, 0));
        sim.call(client, &GetRequest { consistent: false, ..get(table, key) });
        assert_eq!(used(&mut sim, &mut before), (halves / 2, 0));
    }
    let keys = vec![&large_key[..], &small_key, &no_key];
    sim.call(client, &BatchGetRequest { table, epoch: 0, keys, projection: None });
    assert_eq!(used(&mut sim, &mut before), (10, 0));
    sim.call(client, &query(table, b"small"));
    assert_eq!(used(&mut sim, &mut before), (2, 0));
    // All items together, rounded once.
    sim.call(client, &scan(table));
    assert_eq!(used(&mut sim, &mut before), (6, 0));
    let write = |(delete, bytes)| BatchOperation { delete, bytes };
    let writes = [(false, &large[..]), (false, &small), (true, &no_key)].map(write);
    sim.call(client, &batch(table, writes.into()));
    assert_eq!(used(&mut sim, &mut before), (0, 11));
}

#[test]
fn whoever_asks_hears_what_was_counted() {
    let mut sim = Sim::new(SimConfig::SMALL, 8);
    let table = sim.create_table("users", None, 1).id.0;
    let client = sim.connect(0);
    let mut before = (0, 0);
    used(&mut sim, &mut before);
    macro_rules! consumes {
        ($halves:literal, $message:expr) => {{
            let (reply, consumed) = sim.call_asking(client, &$message);
            let (read, written) = used(&mut sim, &mut before);
            assert_eq!((consumed.halves, read + 2 * written), ($halves, $halves), "{reply:?}");
            reply
        }};
    }
    let (large, small) = (bytes(&item("a", "x".repeat(9000))), bytes(&item("a", "x")));
    let (here, nobody) = (key("a"), key("nobody"));
    consumes!(18, put(table, &large));
    // The larger of the old and the new one, which lies in memory.
    consumes!(18, put(table, &small));
    consumes!(18, PutRequest { return_values: ReturnValues::AllOld, ..put(table, &large) });
    consumes!(18, update(table, &here, UpdateExpression::new().remove("value").compile().unwrap()));
    consumes!(2, update(table, &nobody, UpdateExpression::new().remove("v").compile().unwrap()));
    consumes!(2, put(table, &small));
    consumes!(2, delete(table, &here));
    consumes!(18, put(table, &large));
    assert!(consumes!(6, get(table, &here)).item().is_some());
    assert!(consumes!(3, GetRequest { consistent: false, ..get(table, &here) }).item().is_some());
    assert!(consumes!(2, get(table, &nobody)).item().is_none());
    assert_eq!(consumes!(6, query(table, b"a")).page().items.len(), 1);
    assert_eq!(consumes!(6, scan(table)).page().items.len(), 1);
    let keys = vec![&here[..], &nobody];
    consumes!(8, BatchGetRequest { table, epoch: 0, keys, projection: None });
    let write = |(delete, bytes)| BatchOperation { delete, bytes };
    consumes!(20, batch(table, [(false, &small[..]), (true, &nobody)].map(write).into()));
}

#[test]
fn totals_are_counted_or_checkpointed_and_neither_charged_nor_throttled() {
    let mut sim = Sim::new(SimConfig::SMALL, 3);
    let table = sim.create_table("users", None, 1).id.0;
    let client = sim.connect(0);
    for name in ["a", "b", "c"] {
        sim.call(client, &put(table, &bytes(&item(name, "x".repeat(8992)))));
    }
    let totals = |sim: &mut Sim, item_bytes_max| {
        let budget = PageBudget { item_bytes_max, content: PageContent::Totals };
        sim.call_within(client, budget, &scan(table))
    };
    let mut before = (0, 0);
    assert_eq!(totals(&mut sim, 1 << 20), Reply::Counted(3, 27_000));
    assert_eq!(used(&mut sim, &mut before).0, 0);
    // Time for a checkpoint, whose bytes include the encoded keys.
    sim.steps(5_000);
    capacity(&mut sim, client, "users", Some(provisioned(1, 1)));
    while sim.call(client, &scan(table)).code().is_none() {}
    assert!(matches!(totals(&mut sim, 0), Reply::Counted(3, 27_001..27_300)));
}

#[test]
fn the_rest_of_a_page_runs_into_a_bounded_debt() {
    let mut sim = Sim::new(SimConfig::SMALL, 3);
    let table = sim.create_table("users", None, 1).id.0;
    let client = sim.connect(0);
    for name in ["a", "b", "c"] {
        sim.call(client, &put(table, &bytes(&item(name, "x".repeat(8992)))));
    }
    capacity(&mut sim, client, "users", Some(provisioned(1, 1)));
    while sim.call(client, &scan(table)).code().is_none() {}
    let mut served = |item_bytes_max: u32| {
        let budget = PageBudget { item_bytes_max, content: PageContent::Count };
        (0..200)
            .take_while(|_| sim.call_within(client, budget, &scan(table)).code().is_none())
            .count()
    };
    assert_eq!(served(1 << 20), 0);
    let rests = served((1 << 20) - 1);
    assert!((70..80).contains(&rests), "{rests} reads of 7 units, for a debt of 512");
}

#[test]
fn throttles_of_many_clients_are_paced_and_no_other_reply_waits_for_them() {
    let mut sim = Sim::new(SimConfig::SMALL, 2);
    let table = sim.create_table("users", None, 1).id.0;
    let clients: Vec<Client> = (0..1_000).map(|_| sim.connect(0)).collect();
    capacity(&mut sim, clients[0], "users", Some(provisioned(1000, 1)));
    // It leaves a debt.
    sim.call(clients[0], &put(table, &bytes(&item("a", "x".repeat(9000)))));
    let small = bytes(&item("b", "x"));
    let ask = |client: &Client| (*client, sim.ask(*client, &put(table, &small)));
    let asked: Vec<_> = clients.iter().map(ask).collect();
    let began = sim.now;
    let millis = |sim: &Sim| sim.now.since(began) / Nanos::PER_MILLI;
    assert!(sim.call(clients[999], &get(table, &key("b"))).item().is_none());
    assert!(millis(&sim) < 20, "a read after {} ms", millis(&sim));
    for (client, correlation) in asked {
        assert_eq!(refused(sim.wait(client, correlation)).code, ErrorCode::Overloaded);
    }
    assert!((40..100).contains(&millis(&sim)), "the last throttle after {} ms", millis(&sim));
}

#[test]
fn a_tables_limit_refuses_by_name_and_says_when_to_come_back() {
    let mut sim = Sim::new(SimConfig::SMALL, 2);
    let table = sim.create_table("users", None, 2).id.0;
    let client = sim.connect(0);
    let set = capacity(&mut sim, client, "users", Some(provisioned(1000, 10)));
    let known = TableCapacity { capacity: provisioned(1000, 10), partitions: 2, needed: None };
    assert_eq!(set, AdminAnswer::Table(known));
    let names: Vec<Vec<u8>> = (0..40).map(|n| bytes(&item(&format!("u{n}"), "x"))).collect();
    let mut served = 0;
    let first = loop {
        let reply = sim.call(client, &put(table, &names[served]));
        match reply {
            Reply::Written(_) => served += 1,
            other => break refused(other),
        }
    };
    assert!((10..16).contains(&served), "{served} writes with a limit of 10 a second");
    assert_eq!(first.code, ErrorCode::Overloaded);
    assert!((1..=100_000).contains(&first.retry_after_micros), "{first:?}");
    let words = &first.message;
    for part in [
        "TableWriteProvisionedThroughputExceeded",
        "table users",
        "10 write units",
        "; the request was for the partition of group ",
    ] {
        assert!(words.contains(part), "no {part:?} in {words:?}");
    }
    // Reads have a limit of their own, and who comes back in time is served.
    let small = key("u0");
    assert!(matches!(sim.call(client, &get(table, &small)), Reply::Item(Some(_))));
    sim.now = sim.now + first.retry_after_micros * Nanos::PER_MICRO;
    assert!(matches!(sim.call(client, &put(table, &names[served])), Reply::Written(_)));
    // A batch is refused whole or not at all.
    let writes = names.iter().take(25).map(|item| BatchOperation { delete: false, bytes: item });
    let all = batch(table, writes.collect());
    assert_eq!(refused(sim.call(client, &all)).code, ErrorCode::Overloaded);
    // It holds after a restart.
    let mut sim = sim.after_power_cut();
    let client = sim.connect(0);
    assert_eq!(capacity(&mut sim, client, "users", None), AdminAnswer::Table(known));
    let mut served = 0;
    while let Reply::Written(_) = sim.call(client, &put(table, &names[served])) {
        served += 1;
    }
    assert!((10..16).contains(&served), "{served} writes with a limit of 10 a second");
    // Without a limit nothing is refused.
    let set = capacity(&mut sim, client, "users", Some(Capacity::Unmetered));
    assert_eq!(
        set,
        AdminAnswer::Table(TableCapacity {
            capacity: Capacity::Unmetered,
            partitions: 2,
            needed: None
        })
    );
    for name in &names {
        assert!(matches!(sim.call(client, &put(table, name)), Reply::Written(_)));
    }
}

#[test]
fn a_debt_is_paid_before_anything_else_is_served() {
    let mut sim = Sim::new(SimConfig::SMALL, 3);
    let table = sim.create_table("users", None, 1).id.0;
    let client = sim.connect(0);
    capacity(&mut sim, client, "users", Some(provisioned(5, 1000)));
    sim.call(client, &put(table, &bytes(&item("large", "x".repeat(40_000)))));
    let large = key("large");
    assert!(matches!(sim.call(client, &get(table, &large)), Reply::Item(Some(_))));
    // Ten units were read, with five a second.
    let refusal = refused(sim.call(client, &get(table, &large)));
    assert!(refusal.message.starts_with("TableReadProvisionedThroughputExceeded"), "{refusal:?}");
    assert!(refusal.retry_after_micros > 900_000, "{refusal:?}");
    // The time is capped, and the message says so.
    capacity(&mut sim, client, "users", Some(provisioned(5, 1)));
    let large = bytes(&item("large", "x".repeat(50_000)));
    let mut replies = (0..20).map(|_| sim.call(client, &put(table, &large)));
    let refusal = refused(replies.find(|reply| reply.code().is_some()).unwrap());
    assert!(refusal.message.ends_with("retry in 10000 ms at the earliest"), "{refusal:?}");
}

#[test]
fn a_node_that_stands_alone_takes_limits_beyond_what_its_partitions_give_now() {
    let mut sim = Sim::new(SimConfig::SMALL, 4);
    sim.create_table("users", None, 2);
    let client = sim.connect(0);
    for wanted in [provisioned(6001, 1), Capacity::OnDemand] {
        let known = TableCapacity { capacity: wanted, partitions: 2, needed: None };
        let answer = capacity(&mut sim, client, "users", Some(wanted));
        assert_eq!(answer, AdminAnswer::Table(known));
    }
}

#[test]
fn a_shard_spends_what_a_gac_server_grants_it_and_says_what_is_wanted() {
    let mut sim = Sim::new(SimConfig::SMALL, 5);
    let table = sim.create_table("users", None, 1).id.0;
    let client = sim.connect(0);
    capacity(&mut sim, client, "users", Some(provisioned(1000, 100)));
    let server = sim.connect(0);
    let mut number = 0;
    let mut write_until_refused = |sim: &mut Sim| {
        for served in 0.. {
            number += 1;
            if let Reply::Error(_) =
                sim.call(client, &put(table, &bytes(&item(&format!("{number}"), "x"))))
            {
                return served;
            }
        }
        unreachable!("it is refused")
    };
    assert!(write_until_refused(&mut sim) >= 100, "all of it, without any server");
    let part = (1 << 32) / 10;
    let (mut served, mut wanted) = (0, 0);
    for _ in 0..30 {
        let grant = Grant { table, operation: Operation::Write, part, moved: 0 };
        let grants = vec![(&grant).into()];
        let request = GrantsRequest { server: 7, nodes: 0, grants, crowded: Vec::new() };
        let Reply::Reports(reports, shards) = sim.call(server, &request) else {
            panic!("it reports");
        };
        assert_eq!((reports.len(), shards), (2, 1));
        let writes = reports.iter().find(|report| report.operation == Operation::Write).unwrap();
        assert_eq!(writes.table, table);
        wanted = writes.wanted;
        sim.now = sim.now + 100 * Nanos::PER_MILLI;
        served += write_until_refused(&mut sim);
    }
    assert!((25..=36).contains(&served), "{served} writes in 3 seconds with 10 a second");
    assert!(wanted > 10_000, "{wanted} thousandths are wanted, with those who wait");
}

#[test]
fn what_a_partition_saved_waits_while_a_members_shard_has_no_room() {
    let mut sim = Sim::new(SimConfig::SMALL, 9);
    let caps = Caps { partition_write_units: 10, ..Caps::default() };
    sim.hosts[0].shard.set_caps(caps);
    let table = sim.create_table("users", None, 4).id.0;
    let client = sim.connect(0);
    capacity(&mut sim, client, "users", Some(Capacity::OnDemand));
    let server = sim.connect(0);
    let item = bytes(&item("ann", "x"));
    let served = |sim: &mut Sim, crowded: Vec<u32>| {
        let request = GrantsRequest { server: 7, nodes: 0, grants: Vec::new(), crowded };
        assert!(matches!(sim.call(server, &request), Reply::Reports(..)));
        (0..).take_while(|_| sim.call(client, &put(table, &item)).code().is_none()).count()
    };
    served(&mut sim, Vec::new());
    sim.now = sim.now + 20 * Nanos::PER_SECOND;
    let due = served(&mut sim, vec![0]);
    assert!((10..20).contains(&due), "{due} writes with 10 a second");
    let saved = served(&mut sim, Vec::new());
    assert!(saved > 150, "{saved} writes of what was saved in 20 seconds");
}

#[test]
fn a_key_that_stands_out_is_named() {
    let mut sim = Sim::new(SimConfig::SMALL, 6);
    let table = sim.create_table("users", None, 1).id.0;
    let client = sim.connect(0);
    capacity(&mut sim, client, "users", Some(provisioned(2000, 1000)));
    let hot = bytes(&item("ann", "x"));
    let mut refusals = Vec::new();
    for number in 0..5000 {
        let cold = bytes(&item(&format!("{number}"), "x"));
        let reply = sim.call(client, &put(table, if number % 2 == 0 { &hot } else { &cold }));
        refusals.extend(reply.code().map(|_| refused(reply)));
    }
    let last = &refusals.last().expect("it is more than a partition gives").message;
    for words in
        ["TableWriteKeyRangeThroughputExceeded", "the partition of group", "are for one key"]
    {
        assert!(last.contains(words), "no {words} in {last}");
    }
    assert!(!last.contains("ann"), "another client's key is in {last}");
}

#[test]
fn the_throttle_of_an_on_demand_table_that_cannot_grow_names_the_setting() {
    for (mode, splits, is_named) in [
        (Capacity::OnDemand, false, true),
        (Capacity::OnDemand, true, false),
        (provisioned(40, 40), false, false),
    ] {
        let mut sim = Sim::new(SimConfig::SMALL, 6);
        sim.hosts[0].shard.set_caps(Caps { partition_write_units: 10, ..Caps::default() });
        sim.hosts[0].shard.set_split_by_load(splits);
        let table = sim.create_table("users", None, 4).id.0;
        let client = sim.connect(0);
        capacity(&mut sim, client, "users", Some(mode));
        let hot = bytes(&item("ann", "x"));
        let mut replies = (0..5000).map(|_| sim.call(client, &put(table, &hot)));
        let message = refused(replies.find(|reply| reply.code().is_some()).unwrap()).message;
        assert_eq!(message.contains("split_by_load = true"), is_named, "{message}");
    }
}

/// What operators are told of partitions that used more than their part, after ten seconds in which these items were
/// written, as often as that was allowed.
fn splits_after(divides: bool, items: &[Vec<u8>]) -> (Vec<SplitNote>, usize) {
    splits_of_load(divides, None, |_| items.to_vec())
}

/// The same with this type of sort key, and other items in each second.
fn splits_of_load(
    divides: bool,
    sort: Option<u8>,
    items: impl Fn(u64) -> Vec<Vec<u8>>,
) -> (Vec<SplitNote>, usize) {
    let mut sim = Sim::new(SimConfig::SMALL, 7);
    let shard = &mut sim.hosts[0].shard;
    shard.set_caps(Caps { partition_write_units: 100, ..Caps::default() });
    shard.set_split_by_load(divides);
    let table = sim.create_table("users", sort, 1).id.0;
    let client = sim.connect(0);
    capacity(&mut sim, client, "users", Some(provisioned(100, 100)));
    for second in 0..10 {
        for item in &items(second) {
            sim.call(client, &put(table, item));
        }
        sim.now = sim.now + Nanos::PER_SECOND;
        sim.steps(4);
    }
    let command = serde_json::to_vec(&AdminCommand::Heat { table: "users".to_owned() }).unwrap();
    let Reply::Admin(answer) = sim.call(client, &AdminRequest { command: &command }) else {
        panic!("it answers");
    };
    match serde_json::from_slice(&answer).unwrap() {
        AdminAnswer::Heat(heat) => (heat.splits, heat.partitions.len()),
        other => panic!("not heat: {other:?}"),
    }
}

#[test]
fn a_partition_near_its_cap_is_divided_where_its_load_halves_if_partitions_may_divide() {
    let items: Vec<Vec<u8>> = (0..400).map(|n| bytes(&item(&format!("u{n}"), "x"))).collect();
    let (notes, partitions) = splits_after(true, &items);
    assert!(partitions > 1, "{notes:?}");
    let first = notes.last().unwrap();
    assert!(first.divided && first.words.contains("where its load halves: "), "{notes:?}");
    let (notes, partitions) = splits_after(false, &items);
    assert_eq!((notes.len(), partitions), (1, 1), "{notes:?}");
    assert!(!notes[0].divided && notes[0].words.contains("split_by_load is off"), "{notes:?}");
}

#[test]
fn one_item_with_all_of_the_load_is_named_and_not_divided() {
    let ann = vec![bytes(&item("ann", "x")); 400];
    let (notes, partitions) = splits_after(true, &ann);
    assert_eq!((notes.len(), partitions), (1, 1), "{notes:?}");
    assert!(
        notes[0].words.starts_with("one item has 100% of the load, with key \"ann\""),
        "{notes:?}"
    );
}

#[test]
fn appends_are_named_and_not_split() {
    let append = |number: u64| bytes(&item("log", "x").with("sk", number));
    let appends = |second: u64| (400 * second..400 * (second + 1)).map(append).collect();
    let (notes, partitions) = splits_of_load(true, Some(b'N'), appends);
    assert_eq!((notes.len(), partitions), (1, 1), "{notes:?}");
    assert_eq!(notes[0].words, "appends in key order, with key \"log\": no split helps");
}

#[test]
fn partitions_that_are_too_wide_for_the_capacity_split_evenly_when_they_are_used() {
    let mut sim = Sim::new(SimConfig::SMALL, 10);
    sim.hosts[0].shard.set_caps(Caps { partition_write_units: 100, ..Caps::default() });
    let table = sim.create_table("users", None, 1).id.0;
    let client = sim.connect(0);
    capacity(&mut sim, client, "users", Some(provisioned(100, 300)));
    let mut served = Vec::new();
    for second in 0..16 {
        let ends_at = sim.now + Nanos::PER_SECOND;
        let mut write =
            |n| sim.call(client, &put(table, &bytes(&item(&format!("{second}-{n}"), 1))));
        served.push((0..450).filter(|n| write(*n).code().is_none()).count());
        while sim.now < ends_at {
            sim.now = sim.now + Nanos::PER_MILLI;
            sim.step();
        }
    }
    let partitions = sim.hosts[0].metrics.partitions();
    let mut firsts: Vec<u64> = partitions.iter().map(|it| it.first_hash >> 56).collect();
    firsts.sort_unstable();
    assert_eq!(firsts, [0, 0x55, 0xaa]);
    assert!((2_880..=3_120).contains(&served[6..].iter().sum::<usize>()), "{served:?}");
}

#[test]
fn without_gac_servers_a_shard_has_the_part_of_the_keys_that_it_leads() {
    let mut cluster = Cluster::new(11, &[0, 1, 2], 3);
    let table = cluster.create_table("users", 2);
    let command = AdminCommand::Table { name: "users".into(), capacity: Some(provisioned(1, 400)) };
    let (group, epoch) = (table.partitions[0].group.0, table.partitions[0].epoch);
    let split = AdminCommand::Split { group, epoch, cut: Some("40".to_owned()) };
    for command in [command, split] {
        let is_done = |turn: usize| {
            cluster.millis(10);
            let answer = cluster.admin(turn % 3, &command);
            matches!(answer, Some(AdminAnswer::Table(_) | AdminAnswer::Accepted))
        };
        assert!((0..600).any(is_done), "{command:?}");
    }
    cluster.millis(8_000);
    // A request without grants reads what the shard has saved.
    let request = GrantsRequest { server: 7, nodes: 0, grants: Vec::new(), crowded: Vec::new() };
    let saved = |cluster: &mut Cluster, place: usize| {
        let (kind, payload) = cluster.ask(place, &request).expect("it runs");
        assert_eq!(kind, Kind::GrantsReply);
        let mut aligned = SendBuf::new();
        aligned.extend_from_slice(&payload);
        let reply = rkyv::access::<ArchivedGrantsReply, rkyv::rancor::Failure>(&aligned).unwrap();
        reply.reports[1].to_report().saved / 1000
    };
    let members = cluster.members();
    let leads_half =
        |(_, it): &&(usize, GroupDescription)| it.lease && it.group == table.partitions[1].group.0;
    let (place, _) = members.iter().find(leads_half).expect("it has a leader");
    let led = members.iter().filter(|(at, it)| at == place && it.lease && it.table.is_some());
    let quarters = 1 + led.count() as i64;
    assert!(quarters < 4, "one shard leads everything");
    let before = saved(&mut cluster, *place);
    cluster.millis(1_000);
    let rate = saved(&mut cluster, *place) - before;
    assert!(rate.abs_diff(100 * quarters) <= 4, "{rate} units a second for {quarters} quarters");
}

#[test]
fn the_loss_of_all_gac_servers_is_reported_while_a_table_is_provisioned() {
    let mut sim = Sim::new(SimConfig::SMALL, 12);
    sim.create_table("users", None, 1);
    let client = sim.connect(0);
    capacity(&mut sim, client, "users", Some(provisioned(10, 10)));
    let reported_after = |sim: &mut Sim, seconds: u64| {
        sim.now = sim.now + seconds * Nanos::PER_SECOND;
        sim.steps(2);
        let all = outages::of(&[&sim.hosts[0].metrics], &[], sim.now.0, std::time::UNIX_EPOCH);
        all.iter().any(|outage| outage.why == "no_gac")
    };
    assert!(!reported_after(&mut sim, 10), "none ever ran");
    let request = GrantsRequest { server: 7, nodes: 0, grants: Vec::new(), crowded: Vec::new() };
    for _ in 0..2 {
        sim.call(client, &request);
        assert!(!reported_after(&mut sim, 2));
        assert!(reported_after(&mut sim, 2));
    }
    capacity(&mut sim, client, "users", Some(Capacity::Unmetered));
    assert!(!reported_after(&mut sim, 1));
}

#[test]
fn a_larger_old_item_is_counted_once_wherever_it_lies() {
    let (large, small) = (bytes(&item("a", "x".repeat(40_000))), bytes(&item("a", "x")));
    for limit in [Capacity::Unmetered, Capacity::OnDemand] {
        for place in ["overlay", "cache", "disk"] {
            let mut sim = Sim::new(SimConfig::SMALL, 13);
            let table = sim.create_table("users", None, 1).id.0;
            let mut client = sim.connect(0);
            capacity(&mut sim, client, "users", Some(limit));
            let checkpoints = |sim: &mut Sim| {
                for _ in 0..2_000 {
                    sim.now = sim.now + Nanos::PER_MILLI;
                    sim.step();
                }
            };
            sim.call(client, &put(table, &large));
            if place != "overlay" {
                checkpoints(&mut sim);
            }
            if place == "disk" {
                sim = sim.after_power_cut();
                client = sim.connect(0);
                checkpoints(&mut sim);
            }
            sim.call(client, &put(table, &small));
            checkpoints(&mut sim);
            // Counters begin at zero after a restart.
            let expected = if place == "disk" { 40 } else { 80 };
            assert_eq!(used(&mut sim, &mut (0, 0)).1, expected, "{limit}, {place}");
        }
    }
}

#[test]
fn only_requests_for_items_are_load() {
    let mut sim = Sim::new(SimConfig::SMALL, 14);
    let table = sim.create_table("users", None, 1).id.0;
    let client = sim.connect(0);
    sim.call(client, &GrantsRequest { server: 7, nodes: 0, grants: vec![], crowded: vec![] });
    capacity(&mut sim, client, "users", None);
    sim.call(client, &get(table, &key("a")));
    sim.call(client, &batch(table, vec![BatchOperation { delete: true, bytes: &key("a") }]));
    let command = serde_json::to_vec(&AdminCommand::Load).unwrap();
    let Reply::Admin(answer) = sim.call(client, &AdminRequest { command: &command }) else {
        panic!("it answers");
    };
    let Ok(AdminAnswer::Load(load)) = serde_json::from_slice(&answer) else { panic!("no load") };
    assert_eq!(load.answered.iter().sum::<u64>(), 2);
}

#[test]
fn a_shard_whose_disk_hangs_does_not_report_that_it_is_serving() {
    let mut sim = Sim::new(SimConfig::SMALL, 14);
    let (client, command) = (sim.connect(0), serde_json::to_vec(&AdminCommand::Load).unwrap());
    for (hung_since, phase) in [(0, "serving"), (1, "disk hangs")] {
        sim.hosts[0].metrics.disk_hung_since_boottime_nanoseconds.set(hung_since);
        let Reply::Admin(answer) = sim.call(client, &AdminRequest { command: &command }) else {
            panic!("it answers");
        };
        let Ok(AdminAnswer::Load(load)) = serde_json::from_slice(&answer) else {
            panic!("no load")
        };
        assert_eq!(load.phase, phase);
    }
}

#[test]
fn searches_use_no_read_units_wait_at_their_own_limit_and_split_their_partition() {
    let mut sim = Sim::new(SimConfig::LARGE, 7);
    sim.hosts[0].shard.set_caps(Caps { partition_search_bytes: 1_000_000, ..Caps::default() });
    sim.hosts[0].shard.set_split_by_load(true);
    let (table, client) = (sim.create_table("docs", None, 1).id.0, sim.connect(0));
    let vector = 1_f32.to_le_bytes().repeat(256);
    for number in 0..100 {
        let row = item(&number.to_string(), 0).with("v", Value::B(vector.clone()));
        sim.call(client, &put(table, &bytes(&row)));
    }
    capacity(&mut sim, client, "docs", Some(provisioned(1, 1)));
    let probe = Probe {
        attribute: "v".to_owned(),
        vector,
        distance: Distance::Euclidean,
        top_k: 1,
        rank_bound: 0.0,
    };
    let budget = PageBudget { content: PageContent::Nearest, ..PageBudget::default() };
    let search = (budget, &probe.to_bytes()[..]);
    let served = [(); 10].map(|()| {
        sim.now = sim.now + Nanos::PER_SECOND;
        sim.steps(4);
        let is_served = |_: &u32| {
            let asked = sim.ask_within(client, search, &scan(table));
            matches!(sim.wait(client, asked), Reply::Counted(..))
        };
        (0..14).filter(is_served).count()
    });
    // A search reads a tenth of the limit. After the split, this page of it reads half as much.
    assert!((9..=11).contains(&served[1]) && served[9] == 14, "{served:?}");
    let metrics = &sim.hosts[0].metrics;
    assert!(metrics.searches_delayed.get() > 0 && metrics.consumed_search_bytes.get() > 5_000_000);
    assert_eq!(metrics.consumed_read_half_units.get(), 0);
}
