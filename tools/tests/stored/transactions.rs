//! The transactions that a stored directory has from format 11 on: one that has ended, one that has committed at its
//! home only, and one that holds a lock without a decision.

use std::time::{Duration, Instant, SystemTime};

use forebay_core::item::{Item, ItemRef};
use forebay_core::key::KeyBuf;
use forebay_core::message::transact::{Action, Address, TransactRequest, Verb};
use forebay_core::transaction::{Coordinator, Located, Next, Request, Response};
use forebay_net::client::{Client, ConditionExpression, Table};

use super::shards;
use crate::support::client::Answer;
use crate::support::nodes::PATIENCE;
use crate::support::process::Node;

pub(super) const BANK: &str = "bank";
/// Each pair's first account is the home of a transfer to its second.
const COMMITTED: [&str; 2] = ["ada", "bob"];
const UNDECIDED: [&str; 2] = ["cy", "di"];

fn account(name: &str, balance: i64) -> Item {
    Item::new().with("id", name).with("balance", balance)
}

/// The accounts once the abandoned transactions are recovered.
pub(super) fn recovered_accounts() -> impl Iterator<Item = Item> {
    let balances = COMMITTED.into_iter().zip([90, 110]).chain(UNDECIDED.map(|name| (name, 100)));
    balances.map(|(name, balance)| account(name, balance))
}

/// Opens the accounts, in a transaction that also checks another table.
pub(super) async fn open_accounts(client: &Client, bank: &Table, other: &Table) {
    let absent = ConditionExpression::not_exists("id");
    let check = other.check(&Item::new().with("id", "nobody"), absent);
    let names = COMMITTED.into_iter().chain(UNDECIDED);
    let all = names.fold(client.transact_write().action(check), |all, name| {
        all.action(bank.put(&account(name, 100)))
    });
    all.token("opening").send().await.expect("it commits");
}

fn send(node: &Node, request: &TransactRequest) -> Response {
    let reply = shards(node).find_map(|mut shard| match shard.try_call(request) {
        Ok(Answer::Transact(reply)) => Some(reply),
        _ => None,
    });
    Ok(reply.expect("a shard leads the partition"))
}

/// Leaves two transfers to recovery. The node must end within a second.
pub(super) fn abandon(node: &Node, bank: &Table) {
    let table = bank.description();
    for ([from, to], rounds, random) in [(COMMITTED, 2, 1), (UNDECIDED, 1, 2)] {
        let put = |(item, partition): (Item, u64)| {
            let (item, mut key) = (item.to_bytes().unwrap(), KeyBuf::new());
            table
                .schema
                .extract_from_item(&table.hash_seed, ItemRef::trusted(&item), &mut key)
                .unwrap();
            let address = Address { table: table.id.0, key: key.as_bytes().to_vec() };
            let operation =
                Action { item, verb: Verb::Put, condition: None, return_old_on_failure: false };
            Located { address, partition, operation }
        };
        let actions = [(account(from, 90), 0), (account(to, 110), 1)].map(put).into();
        let now_micros = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_micros() as u64;
        let request = Request {
            actions,
            token: None,
            home_table: None,
            now_micros,
            random,
            timeout_micros: 1,
        };
        let (mut coordinator, mut next) = Coordinator::new(request).unwrap();
        for _ in 0..rounds {
            let Next::Round { requests, .. } = next else { panic!("it has ended: {next:?}") };
            next = coordinator.advance(requests.iter().map(|it| send(node, it)).collect(), 0);
        }
    }
}

/// Waits until recovery has removed the locks. The caller then compares the items.
pub(super) async fn wait_for_recovery(client: &Client) {
    let (bank, begun) = (client.table(BANK).await.expect("it is there"), Instant::now());
    let read = || {
        let keys = COMMITTED.into_iter().chain(UNDECIDED).map(|name| Item::new().with("id", name));
        keys.fold(client.transact_get(), |all, key| all.get(bank.get(&key))).send()
    };
    while let Err(error) = read().await {
        assert!(begun.elapsed() < PATIENCE, "{error}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
