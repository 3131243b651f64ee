//! The Rust client, whose own CPU time counts. A row's floor is the same request of the DynamoDB API.

use std::time::Duration;

use forebay_net::client::{
    BatchResult, BatchWrite, Client, ClientConfig, Item, Table, UpdateExpression,
};
use forebay_storage::testing::order;
use tokio::task::JoinSet;

use super::inputs::{orders, string, table, word};
use super::lab::{Feature, KEYS, Lab, feature};
use super::reads::{GET, PUT, QUERY};
use crate::error::BenchError;
use crate::runner::tables::refused;
use crate::sys;

const ATTEMPTS_MAX: u32 = 20;

pub(super) fn measure(lab: &mut Lab) -> Result<(), BenchError> {
    lab.api.create(table("orders", &["id", "sk"], &[]))?;
    let row = |at| serde_json::json!({"id": string("list"), "sk": string(format!("{at:06}"))});
    lab.api.load("orders", orders(1000, row))?;
    let opened = lab.runner.block_on(async {
        Client::connect(lab.nodes(), ClientConfig::default()).await?.table("orders").await
    });
    let table = opened.map_err(refused("finding the table"))?;
    let large = Item::new().with("v", word(0, 300_000));
    for (name, item, [put, get]) in [
        ("an order", order(0), [PUT, GET]),
        ("300 KB", large, ["Put 300 KB of text", "Get 300 KB of text"]),
    ] {
        let row = feature(format!("client: put {name}")).floor(put);
        let items = |number| keyed(item.clone().with("u", number), number, 0);
        requests(
            lab,
            &table,
            row,
            items,
            |table, item| async move { table.put(&item).send().await },
        )?;
        let row = feature(format!("client: get {name}")).floor(get);
        let keys = |number| keyed(Item::new(), number, 0);
        requests(lab, &table, row, keys, |table, key| async move { table.get(&key).send().await })?;
    }
    let template = order(0);
    let item = |number, at| keyed(template.clone().with("u", number), number, at);
    let row = feature("client: batch of 100 puts").items(100).floor("BatchWriteItem of 25");
    let puts = |number| Vec::from_iter((0..100).map(|at| BatchWrite::Put(item(number, at))));
    requests(lab, &table, row, puts, |table, puts| async move {
        table.batch_write(&puts).await?.into_iter().collect::<BatchResult<()>>()
    })?;
    let row = feature("client: batch of 100 gets").items(100).floor("BatchGetItem of 100");
    let listed = |at: u64| Item::new().with("id", "list").with("sk", format!("{at:06}"));
    let keys = |_| Vec::from_iter((0..100).map(listed));
    requests(
        lab,
        &table,
        row,
        keys,
        |table, keys| async move { table.batch_get(&keys).send().await },
    )?;
    let row = feature("client: update").floor("UpdateItem of an order");
    requests(
        lab,
        &table,
        row,
        |number| listed(number % KEYS),
        |table, key| async move { table.update(&key, UpdateExpression::new().add("n", 1)).send().await },
    )?;
    for (count, floor) in [(20, "Query of 20"), (1000, QUERY)] {
        let row = feature(format!("client: query of {count}")).items(count.into()).floor(floor);
        requests(lab, &table, row, drop, move |table, ()| async move {
            table.query("list").limit(count).send().await
        })?;
    }
    for count in [2, 100] {
        let floor = format!("TransactWriteItems of {count}, one partition");
        let row = feature(format!("client: transaction of {count}")).items(count).floor(floor);
        let items = |number| Vec::from_iter((0..count).map(|at| item(number, at)));
        requests(lab, &table, row, items, |table, items| async move {
            let begun = table.client().transact_write();
            let whole = items.iter().fold(begun, |all, item| all.action(table.put(item)));
            whole.send().await
        })?;
    }
    Ok(())
}

fn keyed(item: Item, number: u64, at: u64) -> Item {
    item.with("id", (number % KEYS).to_string()).with("sk", at.to_string())
}

/// Measures `send`. The application's work, which `prepare` does, is not counted.
fn requests<I, T, E, F>(
    lab: &mut Lab,
    table: &Table,
    feature: Feature,
    prepare: impl Fn(u64) -> I,
    send: impl Fn(Table, I) -> F,
) -> Result<(), BenchError>
where
    T: Send + 'static,
    E: ToString + Send + 'static,
    F: Future<Output = Result<T, E>> + Send + 'static,
{
    lab.rounds(feature, 8, |lab, numbers| {
        let mut attempts = 0;
        loop {
            attempts += 1;
            let inputs = Vec::from_iter(numbers.clone().map(&prepare));
            let before_nanos = sys::own_cpu_nanos();
            let results = lab.runner.block_on(async {
                JoinSet::from_iter(inputs.into_iter().map(|it| send(table.clone(), it)))
                    .join_all()
                    .await
            });
            let used = Duration::from_nanos(sys::own_cpu_nanos() - before_nanos);
            // A busy machine may cost a leader its lease.
            match results.into_iter().find_map(Result::err) {
                None => return Ok(used),
                Some(error) if attempts == ATTEMPTS_MAX => {
                    return Err(BenchError::Refused {
                        what: "a request",
                        words: error.to_string(),
                    });
                }
                Some(_) => {}
            }
        }
    })
}
