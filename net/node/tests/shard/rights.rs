//! Who may send which request, and what restricting and revoking a certificate do.

use forebay_core::derived::stream_table_name;
use forebay_core::item::Item;
use forebay_core::message::transact::{
    Action, Address, ArchivedStep, ArchivedTransactRequest, Attempt, Claim, ClaimNames, Decide,
    Identity, Step, TransactReply, Verb,
};
use forebay_core::message::*;
use forebay_core::message::{Envelope, Tag};
use forebay_core::table::{Features, StreamView, TableSettings};
use forebay_core::transaction::HOME_TABLE;
use forebay_dynamodb::auth::{AccessKey, Rights};
use forebay_net::admin::{
    AdminAnswer, AdminCommand, ArchiveCommand, KeyCommand, RegionCommand, RestoreCommand,
};
use forebay_net::audit::{AuditCommand, Log, Sender};
use forebay_net::frame::{self, FrameSerializer, SendBuf};
use forebay_net::rights::{self, Limit, RightsCommand};
use forebay_net::shard::ShardMessage;
use forebay_wire::guard;

use crate::requests::{absent, add, batch, bytes, delete, get, key, put, query, scan, update};
use crate::shell::{Client, Reply, Sim, SimConfig, create_table};

/// Each with its letter in the rows.
const IDENTITIES: [(char, &str); 11] = [
    ('N', "node.a"),
    ('O', "operator.ada"),
    ('C', "client.unrestricted"),
    ('r', "client.reader"),
    ('w', "client.writer"),
    ('a', "client.admin"),
    ('s', "client.stranger"),
    ('r', "client.marked-reader"),
    ('m', "client.marked"),
    ('x', "client.revoked"),
    ('G', "region.eu"),
];

pub(crate) fn admin(sim: &mut Sim, client: Client, command: &AdminCommand) -> AdminAnswer {
    match sim.call(client, &AdminRequest { command: &command.to_json() }) {
        Reply::Admin(json) => {
            let answer = AdminAnswer::from_json(&json).unwrap();
            assert!((command.operation().responds_with)(&answer), "{command:?}: {answer:?}");
            answer
        }
        other => panic!("{other:?}"),
    }
}

pub(crate) fn set(sim: &mut Sim, name: &str, limit: Option<Limit>) {
    let operator = sim.connect_as(0, "operator.ada");
    let command = AdminCommand::Rights(RightsCommand::Set { name: name.to_owned(), limit });
    assert_eq!(admin(sim, operator, &command), AdminAnswer::Accepted);
    sim.steps(2);
}

/// With patterns for reading, writing and administration.
pub(crate) fn restricted(patterns: [&str; 3]) -> Option<Limit> {
    let [read, write, admin] = patterns.map(|it| vec![it.to_owned()]);
    Some(Limit::Restricted(Rights { read, write, admin }))
}

/// A request, and the letters of the identities that may send it.
pub(crate) struct Row {
    allowed: &'static str,
    kind: Kind,
    version: u16,
    payload: SendBuf,
}

pub(crate) fn row<M>(allowed: &'static str, message: &M) -> Row
where
    M: Message + for<'a> rkyv::Serialize<FrameSerializer<'a>>,
{
    let mut payload = SendBuf::new();
    frame::archive(&mut payload, message);
    Row { allowed, kind: M::KIND, version: M::VERSION, payload }
}

impl Row {
    /// Sends it on a new connection, which is a router's if there is a tag.
    pub(crate) fn is_denied(&self, sim: &mut Sim, name: &str, tag: Option<&str>) -> bool {
        let (client, mut out) = (sim.connect_as(0, name), SendBuf::new());
        let source = "10.0.0.7:7".parse().ok();
        let sender =
            |it: &str| Sender { needs_grant: it.contains("marked"), ..Sender::new(it, source) };
        let tag = tag.map(|it| rights::tag(&sender(it)));
        let envelope = Envelope { tag: tag.as_deref().map(Tag), ..Envelope::EMPTY };
        let header =
            frame::Header { kind: self.kind as u16, version: self.version, correlation: 1 };
        frame::append_payload(&mut out, header, &envelope, |out| {
            out.extend_from_slice(&self.payload)
        });
        sim.send_bytes(client, &out);
        let is_revoked = name == "client.revoked";
        let reply = sim.wait(client, if is_revoked { 0 } else { 1 });
        if !is_revoked {
            sim.hang_up(client);
        }
        assert_ne!(reply.code(), Some(ErrorCode::MalformedMessage));
        match reply {
            Reply::Transact(reply) => {
                matches!(*reply, TransactReply::Rejected(it) if it.is(ErrorCode::AccessDenied))
            }
            reply => {
                let is_denied = reply.code() == Some(ErrorCode::AccessDenied);
                assert!(!(is_denied && self.is_vote() && tag.is_none() && !is_revoked), "{name}");
                is_denied
            }
        }
    }

    /// Whether a denial must be a rejection, because a coordinator takes an error for an unknown outcome.
    fn is_vote(&self) -> bool {
        let request = rkyv::access::<ArchivedTransactRequest, rkyv::rancor::Failure>(&self.payload);
        let votes = |it: &ArchivedTransactRequest| {
            matches!(it.step, ArchivedStep::Prepare(..) | ArchivedStep::Decide(_))
        };
        self.kind == Kind::Transact && request.is_ok_and(votes)
    }
}

fn item_rows(table: u64, stream: u64) -> Vec<Row> {
    let key = key("k");
    let writes = || batch(table, vec![BatchOperation { delete: false, bytes: &key }]);
    vec![
        row("NOCr", &get(table, &key)),
        row("NOCr", &query(table, b"k")),
        row("NOCr", &scan(table)),
        row("NOCr", &scan(stream)),
        row("NOCr", &BatchGetRequest { table, epoch: 0, keys: vec![&key[..]], projection: None }),
        row("NOCw", &put(table, &key)),
        row("NOCw", &update(table, &key, add(1))),
        row("NOCw", &writes()),
        row("NOCw", &delete(table, &key)),
        row("NO", &RestoreRequest::Load { deadline_unix_millis: 0, batch: writes() }),
        row("NO", &RestoreRequest::Digest(scan(table))),
    ]
}

fn step_rows(table: u64, home: u64) -> Vec<Row> {
    let [at, home] = [table, home].map(|table| Address { table, key: Vec::new() });
    // It is too old to take a lock.
    let (attempt, token) = (Attempt { start_micros: 1, id: 1 }, 1);
    let identity = Identity { attempt, token, home: home.clone() };
    let actions = |verbs: &[Verb]| {
        let action = |verb| Action {
            item: key("k"),
            verb,
            condition: Some(absent()),
            return_old_on_failure: true,
        };
        Vec::from_iter((0..).zip(verbs.iter().cloned().map(action)))
    };
    let decide = |verbs: &[Verb]| {
        Step::Decide(Decide {
            identity: identity.clone(),
            digest: 0,
            actions: actions(verbs),
            participants: Vec::new(),
            prepared_micros: 0,
            prepared_bytes: 0,
            may_commit: true,
            consulted: None,
        })
    };
    let mut rows = vec![
        row("NOCr", &at.request(Step::Read { gets: Vec::new(), watches: false })),
        row("NOCr", &at.request(Step::Validate { keys: Vec::new(), slot: 0 })),
        row("NO", &at.request(Step::Overdue { receipt_micros: 1 })),
    ];
    for (allowed, verbs) in [
        ("NOCr", vec![Verb::Check]),
        ("NOCw", vec![Verb::Put]),
        ("NOCw", vec![Verb::Delete]),
        ("NOCw", vec![Verb::Update(add(1))]),
        ("NOC", vec![Verb::Check, Verb::Put]),
    ] {
        rows.push(row(allowed, &at.request(Step::Prepare(identity.clone(), actions(&verbs)))));
        rows.push(row(allowed, &at.request(decide(&verbs))));
    }
    let claim = Claim { identity: identity.clone(), name_hash: 0 };
    let names = ClaimNames { own: token + 1, shared: token };
    for step in [
        decide(&[]),
        Step::Lookup { token, digest: 0 },
        Step::Commit { attempt, commit_micros: 1 },
        Step::Release(attempt),
        Step::Resolve { attempt, token },
        Step::ClaimAs { claim: claim.clone(), names, replaces: None, consulted: None },
        Step::FindClaimAs(names),
        Step::Claim { claim, replaces: None, consulted: None },
        Step::FindClaim { token },
    ] {
        rows.extend([row("NOCrw", &at.request(step.clone())), row("NOCrwas", &home.request(step))]);
    }
    rows
}

fn control_rows(table: u64) -> Vec<Row> {
    let command =
        |allowed, it: AdminCommand| row(allowed, &AdminRequest { command: &it.to_json() });
    let settings = bytes(&TableSettings::default().add_to(Item::new()));
    let configure = |table| {
        row("NOCa", &ConfigureTableRequest { table, settings: &settings, enforce_capacity: false })
    };
    vec![
        row("NOCrwasmG", &DescribeNodeRequest { protocol_version: 1 }),
        row("NOCrwas", &ListTablesRequest { start_after: "", limit: 0 }),
        row("NOCrwa", &DescribeTableRequest { name: "shop" }),
        row("NOCrwa", &DescribeTableRequest { name: &stream_table_name("shop") }),
        row("NOCrwas", &DescribeTableRequest { name: HOME_TABLE }),
        row("NOCrwa", &DescribeSettingsRequest { name: "shop" }),
        row("NOCa", &create_table("shop-2", b'S', None, 1)),
        row("NOCrwas", &create_table(HOME_TABLE, b'S', None, 1)),
        row("NOCa", &DeleteTableRequest { name: "shop-2" }),
        configure(ConfigureTarget::New(create_table("shop-3", b'S', None, 1))),
        configure(ConfigureTarget::Existing(table)),
        configure(ConfigureTarget::Replica { action: ReplicaAction::Add, region: "eu", table }),
        row("NOC", &LookupRequest { questions: Vec::new() }),
        row("NOC", &RoutesRequest { list: 0, after: 0, nodes: 0, tables: false }),
        row("NO", &GrantsRequest { server: 1, nodes: 0, grants: Vec::new(), crowded: Vec::new() }),
        row("NO", &FeedRequest::List),
        row("NO", &FeedRequest::Survey { scope: forebay_core::message::SurveyScope::All, from: 0 }),
        row("NOG", &ChangeRequest::List { tables: Vec::new() }),
        row("NO", &ChangeRequest::Follow(Default::default())),
        row("NO", &ChangeRequest::ChangedTables(Default::default())),
        row("NO", &ChangeRequest::Read(Vec::new())),
        row("NO", &ChangeRequest::Catalog(CatalogRequest::Follow(Default::default()))),
        row("NO", &ChangeRequest::Catalog(CatalogRequest::Read { known: 0, after: 0 })),
        row("NO", &ChangeRequest::Partition(1, PartitionRequest::Slice { after: Vec::new() })),
        row("NO", &ChangeRequest::Partition(1, PartitionRequest::Check(String::new()))),
        command("NOG", AdminCommand::Describe),
        command("NO", AdminCommand::Jobs),
        command("NO", AdminCommand::Rights(RightsCommand::Report)),
        command("NO", AdminCommand::Rights(RightsCommand::ServeAlone(false))),
        command("NO", AdminCommand::Restore(Box::new(RestoreCommand::List))),
        command(
            "NO",
            AdminCommand::Archive(Box::new(ArchiveCommand::AwaitDeletion { known: Vec::new() })),
        ),
        command("NO", AdminCommand::Keys(KeyCommand::List)),
        command("N", AdminCommand::Keys(KeyCommand::Fetch { revision: None, after: None })),
        command("N", AdminCommand::Regions(Box::new(RegionCommand::Fetch))),
        command(
            "N",
            AdminCommand::Regions(Box::new(RegionCommand::Update {
                region: "us".to_owned(),
                old: Box::default(),
                new: Box::default(),
            })),
        ),
        command("NOG", AdminCommand::Regions(Box::new(RegionCommand::Issued("us".to_owned())))),
        command(
            "NO",
            AdminCommand::Rights(RightsCommand::Set { name: "client.b".to_owned(), limit: None }),
        ),
        command("NO", AdminCommand::Audit(AuditCommand::Read { log: Log::Changes, after: 0 })),
        command("N", AdminCommand::Audit(AuditCommand::Report(Vec::new()))),
    ]
}

#[test]
fn every_kind_of_request_is_allowed_to_exactly_these_identities() {
    let sim = &mut Sim::new(SimConfig { audits: true, ..SimConfig::SMALL }, 1);
    let (client, table) =
        (sim.connect(0), ConfigureTarget::New(create_table("shop", b'S', None, 1)));
    let features = Features { stream_view: Some(StreamView::OldImage), ..Features::default() };
    let settings = &bytes(&TableSettings { features, ..Default::default() }.add_to(Item::new()));
    let table = sim
        .call(client, &ConfigureTableRequest { table, settings, enforce_capacity: false })
        .table()
        .id
        .0;
    let home = sim.create_table(HOME_TABLE, None, 1).id.0;
    set(sim, "client.reader", restricted(["shop*", "other", "other"]));
    set(sim, "client.marked-reader", restricted(["shop*", "other", "other"]));
    set(sim, "client.writer", restricted(["other", "shop*", "other"]));
    set(sim, "client.admin", restricted(["other", "other", "shop*"]));
    set(sim, "client.stranger", restricted(["other"; 3]));
    set(sim, "client.revoked", Some(Limit::Revoked));
    sim.steps(2_000);
    let stream =
        sim.call(client, &DescribeTableRequest { name: &stream_table_name("shop") }).table().id.0;

    let rows = [item_rows(table, stream), step_rows(table, home), control_rows(table)];
    let rows = Vec::from_iter(rows.into_iter().flatten());
    for kind in Kind::ALL.into_iter().filter(|kind| kind.is_request()) {
        assert!(rows.iter().any(|row| row.kind == kind), "{kind:?} needs a row");
    }
    for (number, row) in rows.iter().enumerate() {
        for (letter, name) in IDENTITIES {
            let (is_denied, case) =
                (!row.allowed.contains(letter), format!("row {number}, {:?}, {name}", row.kind));
            assert_eq!(row.is_denied(sim, name, None), is_denied, "{case}");
            if letter.is_lowercase() {
                assert_eq!(
                    row.is_denied(sim, "node.a", Some(name)),
                    is_denied,
                    "{case}, by a router"
                );
            }
            assert!(
                letter == 'N' || row.is_denied(sim, name, Some("node.a")),
                "{case}, with a tag"
            );
        }
    }
    let read = Eventual { read: scan(table), staleness_max_millis: 0 };
    assert!(row("", &read).is_denied(sim, "client.writer", None));
}

#[test]
fn a_change_reaches_the_open_connections_of_every_shard_and_survives_a_restart() {
    let sim = &mut Sim::new(SimConfig { shards: 2, ..SimConfig::SMALL }, 2);
    let table = sim.create_table("shop", None, 2).id.0;
    let clients = [0, 1].map(|shard| sim.connect_as(shard, "client.app"));
    let denials = |sim: &mut Sim| {
        clients
            .map(|it| sim.call(it, &put(table, &key("k"))).code() == Some(ErrorCode::AccessDenied))
    };
    assert_eq!(denials(sim), [false; 2]);
    set(sim, "client.app", restricted(["*", "other", "*"]));
    assert_eq!(denials(sim), [true; 2]);
    set(sim, "client.app", None);
    assert_eq!(denials(sim), [false; 2]);
    let other = sim.connect_as(1, "client.other");
    set(sim, "client.app", Some(Limit::Revoked));
    sim.steps(100);
    assert!(clients.iter().all(|it| sim.peer(*it).closed) && !sim.peer(other).closed);

    let sim = &mut sim.after_power_cut();
    let client = sim.connect_as(1, "client.app");
    assert_eq!(sim.wait(client, 0).code(), Some(ErrorCode::AccessDenied));
    let (name, limit) = ("operator.ada".to_owned(), Some(Limit::Revoked));
    let operator = sim.connect_as(0, &name);
    let own = admin(sim, operator, &AdminCommand::Rights(RightsCommand::Set { name, limit }));
    assert!(matches!(own, AdminAnswer::Refused(_)), "{own:?}");
}

/// Appends a request that a router sends for the client `name`.
pub(crate) fn append_tagged(out: &mut SendBuf, correlation: u64, name: Option<&str>, row: &Row) {
    let tag = name.map(|it| rights::tag(&Sender::new(it, None)));
    let envelope = Envelope { tag: tag.as_deref().map(Tag), ..Envelope::EMPTY };
    let header = frame::Header { kind: row.kind as u16, version: row.version, correlation };
    frame::append_payload(out, header, &envelope, |out| out.extend_from_slice(&row.payload));
}

#[test]
fn a_router_that_omits_marks_serves_only_certificates_with_a_grant() {
    let sim = &mut Sim::new(SimConfig::SMALL, 1);
    let read = row("", &scan(sim.create_table("shop", None, 1).id.0));
    set(sim, "client.granted", restricted(["*"; 3]));
    for is_released in [false, true] {
        let (router, mut current, mut out) =
            (sim.connect_as(0, "node.a"), SendBuf::new(), SendBuf::new());
        guard::append_router_request(&mut current, 0);
        let greeting = frame::split(&current).unwrap().unwrap();
        let mut payload = greeting.payload.to_vec();
        payload[9] = u8::from(!is_released);
        let (kind, version, correlation) =
            (greeting.kind, greeting.message_version, greeting.correlation);
        let header = frame::Header { kind, version, correlation };
        frame::append_payload(&mut out, header, &Envelope::EMPTY, |out| {
            out.extend_from_slice(&payload)
        });
        let names = ["client.earlier", "client.granted", "client.client", "key.app"];
        (101..).zip(names).for_each(|(id, name)| append_tagged(&mut out, id, Some(name), &read));
        sim.send_bytes(router, &out);
        let denials = [101, 102, 103, 104].map(|id| sim.wait(router, id).code().is_some());
        assert_eq!(denials, [is_released, false, false, false]);
        // With a fresh policy, that router would name no client at all.
        let polled = admin(sim, router, &AdminCommand::Rights(RightsCommand::Poll(0)));
        assert_eq!(matches!(polled, AdminAnswer::Refused(_)), is_released);
    }
}

#[test]
fn a_shard_names_the_certificates_that_are_in_use_with_all_rights_and_no_grant() {
    let sim = &mut Sim::new(SimConfig::SMALL, 1);
    let read = row("", &scan(sim.create_table("shop", None, 1).id.0));
    for name in ["client.direct", "client.later-granted", "client.marked", "operator.ada"] {
        read.is_denied(sim, name, None);
    }
    for name in ["client.routed", "client.marked-routed", "key.app"] {
        read.is_denied(sim, "node.a", Some(name));
    }
    set(sim, "client.later-granted", restricted(["*"; 3]));
    let operator = sim.connect_as(0, "operator.ada");
    let answer = admin(sim, operator, &AdminCommand::Rights(RightsCommand::Report));
    let AdminAnswer::Enforcement(report) = answer else { panic!("{answer:?}") };
    assert_eq!(Vec::from_iter(report.unrestricted.keys()), ["client.direct", "client.routed"]);
}

#[test]
fn a_nodes_copy_of_the_policy_revokes_a_key_that_a_recovery_has_brought_back() {
    let key = |created| AccessKey::generate("app".to_owned(), Rights::default(), created, || 1);
    let run = |sim: &mut Sim, command| {
        let operator = sim.connect_as(0, "operator.ada");
        admin(sim, operator, &AdminCommand::Keys(command))
    };
    let count = |sim: &mut Sim| match run(sim, KeyCommand::List) {
        AdminAnswer::KeyInfos(keys) => keys.len(),
        other => panic!("{other:?}"),
    };
    let [mut lost, mut recovered] = [1, 2].map(|seed| Sim::new(SimConfig::SMALL, seed));
    for sim in [&mut lost, &mut recovered] {
        assert_eq!(run(sim, KeyCommand::Create(Box::new(key(1)))), AdminAnswer::Accepted);
    }
    run(&mut lost, KeyCommand::Revoke { id: key(1).info.id });
    lost.steps(2);
    let copy = ShardMessage::Policy(lost.hosts[0].shard.policy().clone());
    recovered.hosts[0].shard.deliver(copy, recovered.now);
    assert_eq!(count(&mut recovered), 0);
    run(&mut recovered, KeyCommand::Create(Box::new(key(2))));
    assert_eq!(count(&mut recovered), 1, "an operator may import the id again");
}
