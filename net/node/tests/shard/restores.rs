//! A table that is being restored, and the relay of backup calls.

use forebay_core::digest::Digest;
use forebay_core::item::{ItemRef, Value};
use forebay_core::key::KeyBuf;
use forebay_core::message::{
    AdminRequest, BatchOperation, DeleteTableRequest, DescribeTableRequest, ErrorCode, Kind,
    RestoreRequest, RoutesRequest,
};
use forebay_core::table::{Features, Restore, TableDescription, TableRecord, TableSettings};
use forebay_core::time::Nanos;
use forebay_dynamodb::backup::{BackupAction, BackupCall, BackupFault, BackupReply};
use forebay_net::admin::{
    AdminAnswer, AdminCommand, ArchiveCommand, ArchiveSettings, RestoreCommand,
};

use crate::cluster::Cluster;
use crate::requests::{batch, bytes, get, item, key, put, scan};
use crate::shell::{Client, Reply, Sim, SimConfig};

fn ask(sim: &mut Sim, client: Client, command: &AdminCommand) -> u64 {
    sim.ask(client, &AdminRequest { command: &serde_json::to_vec(command).unwrap() })
}

fn restore(sim: &mut Sim, client: Client, command: RestoreCommand) -> Reply {
    let asked = ask(sim, client, &AdminCommand::Restore(Box::new(command)));
    sim.wait(client, asked)
}

fn answer(reply: Reply) -> AdminAnswer {
    let Reply::Admin(json) = reply else { panic!("{reply:?}") };
    serde_json::from_slice(&json).unwrap()
}

fn create_closed(sim: &mut Sim, client: Client) -> TableDescription {
    let source = sim.create_table("source", None, 1).record();
    let (source_table, job) = (source.name.clone(), Some(String::new()));
    let origin = Some(Restore { source_table, backup: None, unix_millis: 1, job });
    // Commit 9d1ece1 passes on the source's TTL.
    let features = Features { ttl_attribute: Some("expires".to_owned()), ..Features::default() };
    let settings = TableSettings {
        restore: origin,
        features,
        deletion_protection: true,
        ..Default::default()
    };
    let table =
        bytes(&settings.add_to(TableRecord { name: "copy".to_owned(), ..source }.to_item()));
    restore(sim, client, RestoreCommand::Create { table, bytes: 0 }).table()
}

fn load<'a>(table: u64, items: &'a [Vec<u8>], deadline_unix_millis: u64) -> RestoreRequest<'a> {
    let operations = items.iter().map(|bytes| BatchOperation { delete: false, bytes });
    RestoreRequest::Load { deadline_unix_millis, batch: batch(table, operations.collect()) }
}

#[test]
fn clients_and_memds_learn_of_a_restored_table_only_when_it_is_opened() {
    let mut sim = Sim::new(SimConfig::SMALL, 1);
    let client = sim.connect(0);
    let table = create_closed(&mut sim, client).id.0;
    let seen = |sim: &mut Sim| {
        let list = RoutesRequest { list: 0, after: 0, nodes: 0, tables: true };
        let Reply::Routes(routes) = sim.call(client, &list) else { panic!("it is a list") };
        let is_listed = routes.changes.iter().any(|(id, _)| *id == table);
        (is_listed, sim.call(client, &DescribeTableRequest { name: "copy" }).code())
    };
    assert_eq!(seen(&mut sim), (false, Some(ErrorCode::TableNotActive)));
    restore(&mut sim, client, RestoreCommand::Store { table, revision: 0, job: None });
    assert_eq!(seen(&mut sim), (true, None));
}

#[test]
fn a_restored_table_opens_without_the_ttl_that_it_was_created_with() {
    let mut sim = Sim::new(SimConfig::SMALL, 5);
    let client = sim.connect(0);
    let table = create_closed(&mut sim, client).id.0;
    let has_ttl = |sim: &mut Sim| {
        let read = restore(sim, client, RestoreCommand::Read { name: "copy".to_owned() });
        let AdminAnswer::Restore(state) = answer(read) else { panic!("a read gets a state") };
        let settings = TableSettings::from_item(ItemRef::trusted(&state.definition.unwrap()));
        settings.unwrap().features.ttl_attribute.is_some()
    };
    assert!(has_ttl(&mut sim));
    restore(&mut sim, client, RestoreCommand::Store { table, revision: 0, job: None });
    assert!(!has_ttl(&mut sim));
}

#[test]
fn a_closed_table_takes_only_loads_until_it_is_opened_whenever_the_power_is_cut() {
    let mut sim = Sim::new(SimConfig::SMALL, 5);
    let client = sim.connect(0);
    let (table, items) = (create_closed(&mut sim, client).id.0, [bytes(&item("raw", 1))]);
    let write = |sim: &mut Sim| {
        let client = sim.connect(0);
        sim.call(client, &put(table, &items[0])).code()
    };
    assert_eq!(write(&mut sim), Some(ErrorCode::Overloaded));
    let raw = batch(table, vec![BatchOperation { delete: false, bytes: &items[0] }]);
    assert_eq!(sim.call(client, &raw), Reply::Outcomes(vec![ErrorCode::Overloaded as u16]));
    assert_eq!(sim.call(client, &load(table, &items, u64::MAX)), Reply::Outcomes(vec![0]));
    sim = sim.after_power_cut();
    sim.steps(5_000);
    assert_eq!(write(&mut sim), Some(ErrorCode::Overloaded));

    // No checkpoint stores the opening, so the shard has to ask for it.
    let client = sim.connect(0);
    sim.hosts[0].hold_pages = true;
    restore(&mut sim, client, RestoreCommand::Store { table, revision: 0, job: None });
    assert_eq!(write(&mut sim), None);
    let delayed = sim.call(client, &load(table, &items, u64::MAX));
    assert_eq!(
        delayed.code(),
        Some(ErrorCode::ConditionFailed),
        "a wrong clock has set its deadline"
    );
    sim = sim.after_power_cut();
    sim.steps(5_000);
    assert_eq!(write(&mut sim), None);
    assert_eq!(write(&mut sim.after_power_cut()), None);
}

#[test]
fn an_unfinished_restore_can_be_deleted_despite_the_sources_protection() {
    let mut sim = Sim::new(SimConfig::SMALL, 2);
    let client = sim.connect(0);
    create_closed(&mut sim, client);
    assert_eq!(sim.call(client, &DeleteTableRequest { name: "copy" }).code(), None);
}

#[test]
fn a_load_stores_what_was_ever_storable_until_its_deadline() {
    let mut sim = Sim::new(SimConfig::SMALL, 3);
    let client = sim.connect(0);
    let copy = create_closed(&mut sim, client);
    let table = copy.id.0;
    let mut items: Vec<Vec<u8>> = (0..100).map(|n| bytes(&item(&n.to_string(), n))).collect();
    let (lists, mut nested) =
        ((0..32).fold(Value::Null, |inner, _| Value::L(vec![inner])), Vec::new());
    item("nested", lists).encode(&mut nested);
    assert!(ItemRef::validate_new(&nested).is_err());
    items.push(nested);

    let late = sim.call(client, &load(table, &items, 1));
    assert_eq!(late.code(), Some(ErrorCode::ConditionFailed));
    assert_eq!(sim.call(client, &get(table, &key("0"))).item(), None);
    assert_eq!(sim.call(client, &load(table, &items, u64::MAX)), Reply::Outcomes(vec![0; 101]));

    let digest = |item: &Vec<u8>| {
        let mut key = KeyBuf::new();
        copy.schema.extract_from_item(&copy.hash_seed, ItemRef::trusted(item), &mut key).unwrap();
        Digest::of(key.as_bytes(), item)
    };
    let expected = Reply::Digest(101, items.iter().map(digest).sum());
    assert_eq!(sim.call(client, &RestoreRequest::Digest(scan(table))), expected);
}

#[test]
fn a_backup_call_gets_a_workers_result_or_an_error_that_says_why_not() {
    let mut sim = Sim::new(SimConfig::SMALL, 4);
    sim.create_table("source", None, 1);
    let (router, worker) = (sim.connect(0), sim.connect(0));
    let call = BackupCall::new("source", BackupAction::Window);
    let command = AdminCommand::Backup(Box::new(call.clone()));
    let result = |sim: &mut Sim, asked| match answer(sim.wait(router, asked)) {
        AdminAnswer::Backup(result) => result.map_err(|error| error.fault),
        other => panic!("{other:?}"),
    };
    let asked = ask(&mut sim, router, &command);
    assert_eq!(result(&mut sim, asked), Err(BackupFault::NoArchive));

    let settings = ArchiveSettings { url: "/archive".to_owned(), ..ArchiveSettings::default() };
    let start =
        AdminCommand::Archive(Box::new(ArchiveCommand::Start { settings, node_id: [0; 16] }));
    let started = ask(&mut sim, worker, &start);
    sim.wait(worker, started);
    let asked = ask(&mut sim, router, &command);
    let AdminAnswer::Restore(polled) = answer(restore(&mut sim, worker, RestoreCommand::Poll))
    else {
        panic!("a poll gets a state");
    };
    let (id, relayed) = polled.call.unwrap();
    assert_eq!(relayed, call);
    let reply = BackupReply { window: Some((1, 2)), ..BackupReply::default() };
    restore(&mut sim, worker, RestoreCommand::Respond { id, result: Ok(reply.clone()) });
    assert_eq!(result(&mut sim, asked), Ok(reply));

    let asked = ask(&mut sim, router, &command);
    sim.steps(2);
    sim.now = sim.now + 9 * Nanos::PER_SECOND;
    assert_eq!(sim.wait(router, asked).code(), Some(ErrorCode::Overloaded));
}

#[test]
fn a_load_yields_to_a_lagging_follower_only_until_it_is_overdue() {
    let mut cluster = Cluster::new(1, &[0, 1, 2], 3);
    let table = cluster.create_table("copy", 1).id.0;
    cluster.ask_all(&put(table, &bytes(&item("first", 0))), Kind::WriteReply);
    let leader = cluster.leader_of_last();
    cluster.nodes[(leader + 1) % 3].log_hangs = true;
    let items = Vec::from_iter((0..50).map(|n| bytes(&item(&n.to_string(), "x".repeat(4_000)))));
    let began = cluster.now;
    let deadline_unix_millis = 1_700_000_000_000 + began.0 / Nanos::PER_MILLI + 5_000;
    let reply = cluster.ask(leader, &load(table, &items, deadline_unix_millis));
    let (kind, millis) = (reply.map(|it| it.0), cluster.now.since(began) / Nanos::PER_MILLI);
    assert_eq!(kind, Some(Kind::BatchWriteReply), "after {millis} ms");
    assert!((500..1_000).contains(&millis), "{millis} ms");
}
