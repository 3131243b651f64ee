//! What the audit log records, through power cuts and floods of denials.

use forebay_core::admission::Capacity;
use forebay_core::message::{
    ChangeRequest, DeleteTableRequest, DescribeTableRequest, ErrorCode, RestoreRequest,
};
use forebay_core::table::TableStatus;
use forebay_core::time::Nanos;
use forebay_dynamodb::auth::{AccessKey, Rights};
use forebay_net::admin::{
    AdminAnswer, AdminCommand, ArchiveCommand, ArchiveSettings, KeyCommand, RegionCommand,
};
use forebay_net::audit::{AuditCommand, Log, Record};

use crate::lists::follow;
use crate::requests::{bytes, item, key, put, scan};
use crate::rights::{admin, restricted, row, set};
use crate::shell::{Reply, Sim, SimConfig, create_table};

const CONFIG: SimConfig = SimConfig { audits: true, shards: 2, ..SimConfig::SMALL };

fn records(sim: &mut Sim, log: Log) -> Vec<Record> {
    let (operator, mut all) = (sim.connect_as(0, "operator.ada"), Vec::<Record>::new());
    loop {
        let after = all.last().map_or(0, |it| it.sequence);
        match admin(sim, operator, &AdminCommand::Audit(AuditCommand::Read { log, after })) {
            AdminAnswer::Audit(page) if page.is_empty() => break,
            AdminAnswer::Audit(page) => all.extend(page),
            other => panic!("{other:?}"),
        }
    }
    assert!(all.iter().map(|it| it.sequence).eq(1..=all.len() as u64));
    all
}

pub(crate) fn lines(sim: &mut Sim, log: Log) -> Vec<String> {
    let line = |it: &Record| {
        format!("{} {:?} {} {}{}", it.sender.identity, it.outcome, it.action, it.table, it.detail)
    };
    records(sim, log).iter().map(line).collect()
}

pub(crate) fn pass_seconds(sim: &mut Sim, seconds: u64) {
    for _ in 0..10 * seconds {
        sim.now = sim.now + 100 * Nanos::PER_MILLI;
        sim.steps(10);
    }
}

#[test]
fn each_change_has_one_record_without_items_or_secrets() {
    let sim = &mut Sim::new(CONFIG, 1);
    let (client, operator) = (sim.connect_as(0, "client.app"), sim.connect_as(0, "operator.ada"));
    let create = create_table("shop", b'S', None, 40);
    let table = sim.call(client, &create).table().id.0;
    assert_eq!(sim.call(client, &create).code(), Some(ErrorCode::TableExists));
    set(sim, "client.app", restricted(["a", "b", "c"]));
    sim.call(client, &put(table, &key("marker")));
    row("", &DeleteTableRequest { name: "shop" }).is_denied(sim, "node.a", Some("key.deploy"));
    let access = AccessKey::generate("app".to_owned(), Rights::default(), 0, || 0);
    let settings =
        ArchiveSettings { url: "/a".to_owned(), retention_days: 3, ..Default::default() };
    for command in [
        AdminCommand::Keys(KeyCommand::Create(Box::new(access.clone()))),
        AdminCommand::Keys(KeyCommand::Revoke { id: access.info.id.clone() }),
        AdminCommand::Regions(Box::new(RegionCommand::Name("eu".to_owned()))),
        AdminCommand::Archive(Box::new(ArchiveCommand::Start { settings, node_id: [1; 16] })),
        AdminCommand::Archive(Box::new(ArchiveCommand::Stop)),
    ] {
        (0..2).for_each(|_| drop(admin(sim, operator, &command)));
    }
    pass_seconds(sim, 2);
    let sim = &mut sim.after_power_cut();
    assert_eq!(
        lines(sim, Log::Changes),
        [
            "client.app Accepted CreateTable shop",
            "operator.ada Accepted RestrictCertificate client.app: read a; write b; admin c",
            "key.deploy Accepted DeleteTable shop",
            "operator.ada Accepted CreateKey app (FBAKAAAAAAAAAAAAAAAA): ",
            "operator.ada Accepted RevokeKey app (FBAKAAAAAAAAAAAAAAAA)",
            "operator.ada Accepted NameRegion eu",
            "operator.ada Accepted StartArchive /a, for 3 days",
            "operator.ada Accepted StopArchive ",
        ]
    );
    assert_eq!(
        lines(sim, Log::Refusals),
        ["client.app Failed CreateTable shop", "client.app Denied Put shop"]
    );
    let all = Log::ALL.map(|log| records(sim, log)).concat();
    assert!(all.iter().all(|it| it.sender.source.is_some() && it.unix_millis > 1_700_000_000_000));
    assert_eq!(all[2].sender.router.as_deref(), Some("node.a"));
    let json = serde_json::to_string(&all).unwrap();
    assert!(!json.contains("marker") && !json.contains(access.secret.expose()));
}

#[test]
fn a_capacity_is_recorded_in_words() {
    let sim = &mut Sim::new(CONFIG, 2);
    let operator = sim.connect_as(0, "operator.ada");
    sim.call(operator, &create_table("shop", b'S', None, 1)).table();
    let capacity = Some(Capacity::Provisioned { read_units: 7, write_units: 5 });
    admin(sim, operator, &AdminCommand::Table { name: "shop".to_owned(), capacity });
    pass_seconds(sim, 2);
    let words = "operator.ada Accepted SetCapacity shop7 read units and 5 write units a second";
    assert_eq!(lines(sim, Log::Changes).last().unwrap(), words);
}

#[test]
fn a_rejected_admin_command_is_recorded_unless_its_sender_retries_it() {
    let sim = &mut Sim::new(CONFIG, 6);
    let operator = sim.connect_as(0, "operator.ada");
    let retried = AdminCommand::Split { group: 2, epoch: 1, cut: None };
    for command in [retried, AdminCommand::MoveLeader { group: 2, to: 1 }] {
        assert!(matches!(admin(sim, operator, &command), AdminAnswer::Refused(_)));
    }
    pass_seconds(sim, 2);
    assert_eq!(lines(sim, Log::Refusals), ["operator.ada Failed MoveLeader group 2 to 1"]);
    assert!(lines(sim, Log::Changes).is_empty());
}

#[test]
fn after_a_power_cut_a_deletion_is_recorded_exactly_if_it_has_happened() {
    let (sim, mut seen) = (&mut Sim::new(CONFIG, 2), [false; 2]);
    sim.create_table("shop", None, 2);
    let client = sim.connect_as(0, "client.app");
    let asked = sim.ask(client, &DeleteTableRequest { name: "shop" });
    while sim.reply(client, asked).is_none() {
        let cut = &mut sim.after_power_cut();
        let reader = cut.connect(0);
        let found = cut.call(reader, &DescribeTableRequest { name: "shop" });
        let is_deleted = !matches!(found, Reply::Table(it) if it.status == TableStatus::Active);
        let expected = is_deleted.then_some("client.app Accepted DeleteTable shop");
        assert_eq!(&lines(cut, Log::Changes)[1..], expected.as_slice());
        seen[usize::from(is_deleted)] = true;
        sim.step();
    }
    assert_eq!(seen, [true; 2]);
}

#[test]
fn a_request_that_outlives_its_connection_is_not_recorded_as_denied() {
    let sim = &mut Sim::new(CONFIG, 4);
    let node = sim.connect_as(0, "node.a");
    let cursor = follow(sim, node, Default::default()).0.cursor;
    let correlation = sim.ask(node, &ChangeRequest::Follow(cursor));
    sim.steps(10);
    assert!(sim.reply(node, correlation).is_none(), "it waits for a change");
    sim.hang_up(node);
    assert!(row("", &ChangeRequest::Follow(cursor)).is_denied(sim, "client.app", None));
    pass_seconds(sim, 20);
    assert_eq!(lines(sim, Log::Refusals), ["client.app Denied Change "]);
}

#[test]
fn a_restore_is_denied_and_recorded_while_writes_wait_for_space() {
    let sim = &mut Sim::new(SimConfig { shards: 1, ..CONFIG }, 5);
    let table = sim.create_table("users", None, 1).id.0;
    let (writer, client) = (sim.connect(0), sim.connect_as(0, "client.app"));
    sim.hosts[0].hold_log = true;
    for number in 0..3_000 {
        sim.ask(writer, &put(table, &bytes(&item(&format!("u{number}"), "x".repeat(1_000)))));
    }
    sim.steps(5_000);
    sim.ask(client, &RestoreRequest::Digest(scan(table)));
    sim.steps(100);
    sim.hang_up(client);
    sim.hosts[0].hold_log = false;
    pass_seconds(sim, 200);
    assert_eq!(lines(sim, Log::Refusals), ["client.app Denied Restore "]);
}

#[test]
fn a_flood_of_denials_is_counted_in_few_records_and_a_restart_continues_the_log() {
    let mut sim = Sim::new(CONFIG, 3);
    set(&mut sim, "client.app", restricted(["other"; 3]));
    for round in 1..=2 {
        let clients = [0, 1].map(|shard| sim.connect_as(shard, "client.app"));
        for number in 0..3_000 {
            sim.ask(clients[number % 2], &DeleteTableRequest { name: &format!("table-{number}") });
            pass_seconds(&mut sim, (number % 100 == 0).into());
        }
        pass_seconds(&mut sim, 20);
        sim.stop();
        sim = sim.after_kill();
        let records = records(&mut sim, Log::Refusals);
        assert_eq!(records.iter().map(|it| it.count).sum::<u64>(), round * 3_000);
        assert!((130..=250).contains(&(records.len() as u64 / round)), "{}", records.len());
    }
}
