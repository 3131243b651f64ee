//! Transactions whose coordinator stops halfway: the node finishes them, and shows their locks to its operator.

use forebay_core::item::Item;
use forebay_core::key::KeyBuf;
use forebay_core::message::transact::{Action, Address, Step, TransactReply, Verb};
use forebay_core::message::{
    ConfigureTableRequest, ConfigureTarget, DeleteTableRequest, ErrorCode,
};
use forebay_core::table::{TableDescription, TableSettings};
use forebay_core::transaction::{Coordinator, HOME_TABLE, Located, Next, Request};

use crate::support::client::{Answer, Client, create_table, key};
use crate::support::nodes::wait_for;
use crate::support::process::{Node, forebay, smallest_config, stdout};
use crate::support::scratch;

fn put_of(table: &TableDescription, k: &str) -> Located<Action> {
    let mut encoded = KeyBuf::new();
    encoded.set(&table.hash_seed, k.as_bytes(), &[]).unwrap();
    let operation =
        Action { item: key(k), verb: Verb::Put, condition: None, return_old_on_failure: false };
    Located {
        address: Address { table: table.id.0, key: encoded.as_bytes().to_vec() },
        partition: 0,
        operation,
    }
}

/// Puts the key into the tables, but stops before the first step that `is_unsent`. False if it ends before that.
fn abandon(
    client: &mut Client,
    tables: [&TableDescription; 2],
    k: &str,
    is_unsent: fn(&Step) -> bool,
) -> bool {
    let (mut coordinator, mut next) = Coordinator::new(Request {
        actions: tables.map(|table| put_of(table, k)).into(),
        token: None,
        home_table: Some(client.describe_table(HOME_TABLE).id.0),
        now_micros: std::time::UNIX_EPOCH.elapsed().unwrap().as_micros() as u64,
        random: rand::random(),
        timeout_micros: 1,
    })
    .unwrap();
    while let Next::Round { requests, .. } = next {
        if is_unsent(&requests[0].step) {
            return true;
        }
        let responses = requests.iter().map(|request| match client.call(request) {
            Answer::Transact(reply) => Ok(reply),
            other => panic!("{other:?}"),
        });
        next = coordinator.advance(responses.collect(), 0);
    }
    false
}

fn is_decide(step: &Step) -> bool {
    matches!(step, Step::Decide(_))
}

fn is_commit(step: &Step) -> bool {
    matches!(step, Step::Commit { .. })
}

#[test]
fn a_node_finishes_abandoned_transactions_after_a_restart_and_a_deletion() {
    let Some(dir) = scratch() else { return };
    let file = dir.path().join("forebay.toml");
    smallest_config(&file, &dir.path().join("data"), 1);
    let mut node = Node::configured(&file);
    let mut client = Client::connect(node.native()).unwrap();
    let [kept, other, deleted, _] =
        ["kept", "other", "deleted", HOME_TABLE].map(|it| client.create_table(it));
    wait_for("prepared", || abandon(&mut client, [&kept, &other], "aborted", is_decide));
    wait_for("decided", || abandon(&mut client, [&kept, &other], "committed", is_commit));
    node.kill();

    let node = Node::configured(&file);
    let mut client = Client::connect(node.native()).unwrap();
    let locks = || node.metric("forebay_shard_transaction_locks{shard=\"0\"}");
    for table in [kept.id.0, other.id.0] {
        wait_for("committed", || client.get(table, "committed").is_some());
        assert_eq!(client.get(table, "aborted"), None);
    }
    wait_for("unlocked", || locks() == 0);

    let recovered = |outcome| {
        node.metric(&format!(
            "forebay_indexer_recovered_transactions_total{{outcome=\"{outcome}\"}}"
        ))
    };
    wait_for("decided", || abandon(&mut client, [&kept, &deleted], "half", is_commit));
    assert!(matches!(client.call(&DeleteTableRequest { name: "deleted" }), Answer::Table(_)));
    wait_for("committed", || client.get(kept.id.0, "half").is_some());
    wait_for("counted", || recovered("committed") > 0);

    let heat =
        || stdout(&forebay(&["admin", "heat", "--node", &node.native().to_string(), "kept"]));
    wait_for("contended", || {
        abandon(&mut client, [&kept, &other], "hot", is_decide);
        heat().contains("most for key \"hot\"")
    });
    wait_for("counted", || recovered("aborted") > 0 && locks() == 0);
    node.stop();
}

#[test]
fn clients_cannot_configure_or_fill_the_table_of_homes() {
    let Some(dir) = scratch() else { return };
    let file = dir.path().join("forebay.toml");
    smallest_config(&file, &dir.path().join("data"), 1);
    let node = Node::configured(&file);
    let mut client = Client::connect(node.native()).unwrap();
    let settings = TableSettings { revision: 1, ..TableSettings::default() };
    let settings = settings.add_to(Item::new()).to_bytes().unwrap();
    let configure =
        |table| ConfigureTableRequest { table, settings: &settings, enforce_capacity: false };
    let check = |answer: Answer, words: &str| match answer {
        Answer::Refused { code: ErrorCode::InvalidRequest, message, .. } => {
            assert!(message.contains(words), "{message}")
        }
        other => panic!("{other:?}"),
    };
    let create = || create_table(HOME_TABLE, "sort");
    check(client.call(&configure(ConfigureTarget::New(create()))), "is reserved");
    let Answer::Table(homes) = client.call(&create()) else { panic!("it is created") };
    assert_eq!((&homes.schema.partition.name[..], &homes.schema.sort), ("token", &None));
    assert_eq!(client.call(&create()).refused(), ErrorCode::TableExists);
    check(client.call(&configure(ConfigureTarget::Existing(homes.id.0))), "is reserved");
    check(client.put(homes.id.0, &Item::new().with("token", vec![1_u8])), "has no items");
    let read = put_of(&homes, "k").address.request(Step::Read { gets: Vec::new(), watches: false });
    let answer = client.call(&read);
    let Answer::Transact(TransactReply::Rejected(failure)) = answer else { panic!("{answer:?}") };
    assert!(failure.message.contains("has no items"), "{failure:?}");

    // Earlier versions allowed this name.
    client.create_table("forebay.transactions");
    let listed = stdout(&forebay(&["tables", "--node", &node.native().to_string()]));
    assert!(listed.contains("forebay.transactions") && !listed.contains(HOME_TABLE), "{listed}");
    node.stop();
}
