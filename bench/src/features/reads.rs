//! Queries, batches, transactions and PartiQL on orders. The floor is mostly a Get or a Put of one order.

use serde_json::{Value, json};

use super::inputs::{index, key, number, order, orders, string, table, with, word};
use super::lab::{KEYS, Lab, feature};
use crate::error::BenchError;

pub(super) const GET: &str = "GetItem of an order";
pub(super) const PUT: &str = "PutItem of an order";
pub(super) const QUERY: &str = "Query of 1,000";
const BATCH_GET: &str = "BatchGetItem of 100";

pub(super) fn measure(lab: &mut Lab) -> Result<(), BenchError> {
    let indexes = json!({"GlobalSecondaryIndexes": [index(&["g"], "ALL")]});
    lab.api.create(table("orders", &["id"], &[]))?;
    lab.api.create(table("lists", &["id", "sk"], &[]))?;
    lab.api.create(with(table("indexed", &["id"], &["g"]), indexes))?;
    lab.command(&["tables", "create", "spread", "--key", "id:S", "--partitions", "16"])?;
    let ids =
        |at| if at < KEYS { key(at) } else { key(format!("{}-{}", at % KEYS, at / KEYS - 1)) };
    lab.api.load("orders", orders(KEYS * 101, ids))?;
    lab.api
        .load("indexed", orders(KEYS * 20, |at| with(key(at), json!({"g": string(at % KEYS)}))))?;
    let row = |id: &str, at: u64| json!({"id": string(id), "sk": string(format!("{at:06}"))});
    lab.api.load("lists", orders(1000, |at| row("orders", at)))?;
    let small = |at| with(row("small", at), json!({"v": string(word(at, 80))})).to_string();
    lab.api.load("lists", (0..1000).map(small))?;
    lab.meter.wait_until_quiet();
    lab.restart()?;
    lab.api.scan("orders")?;
    gets(lab)?;
    queries(lab)?;
    writes(lab)
}

/// Different keys for each request of a wave.
fn keys(count: u64) -> impl Iterator<Item = Value> {
    (0..count).map(|at| key(format!("@K-{at}")))
}

fn statement(text: &str, parameters: impl IntoIterator<Item = Value>) -> Value {
    json!({"Statement": text, "Parameters": Value::from_iter(parameters)})
}

fn gets(lab: &mut Lab) -> Result<(), BenchError> {
    let get = |key| json!({"TableName": "orders", "Key": key});
    lab.requests(feature(GET), "GetItem", get(key("@K")))?;
    let projected =
        with(get(key("@K")), json!({"ProjectionExpression": "email, shippingAddress.city"}));
    lab.requests(feature("GetItem with a projection").floor(GET), "GetItem", projected)?;
    let batch = json!({"RequestItems": {"orders": {"Keys": Value::from_iter(keys(100))}}});
    lab.requests(feature(BATCH_GET).items(100).floor(GET), "BatchGetItem", batch)?;
    for count in [2, 100] {
        let gets = Value::from_iter(keys(count).map(|key| json!({"Get": get(key)})));
        let row = feature(format!("TransactGetItems of {count}")).items(count).floor(GET);
        lab.requests(row, "TransactGetItems", json!({"TransactItems": gets}))?;
    }
    let select = |id| statement("SELECT * FROM orders WHERE id = ?", [id]);
    let ids = |count| keys(count).map(|mut key| key["id"].take());
    let row = feature("PartiQL SELECT by key").floor(GET);
    lab.requests(row, "ExecuteStatement", select(string("@K")))?;
    let among = format!("SELECT * FROM orders WHERE id IN [{}]", ["?"; 50].join(","));
    let row = feature("PartiQL IN of 50").items(50).floor(BATCH_GET);
    lab.requests(row, "ExecuteStatement", statement(&among, ids(50)))?;
    let batch = json!({"Statements": Value::from_iter(ids(25).map(select))});
    let row = feature("PartiQL batch of 25 SELECTs").items(25).floor(BATCH_GET);
    lab.requests(row, "BatchExecuteStatement", batch)
}

fn queries(lab: &mut Lab) -> Result<(), BenchError> {
    let values = |id: &str| json!({":k": string(id)});
    let query = json!({
        "TableName": "lists",
        "KeyConditionExpression": "id = :k",
        "ExpressionAttributeValues": values("orders"),
    });
    let of_index = json!({
        "TableName": "indexed",
        "IndexName": "by-g",
        "KeyConditionExpression": "g = :k",
        "ExpressionAttributeValues": values("@K"),
    });
    let filter = json!({
        "FilterExpression": "tax > :t",
        "ExpressionAttributeValues": with(values("orders"), json!({":t": number(1000)})),
    });
    let projection = json!({"ProjectionExpression": "sk, email, shippingAddress.city"});
    for (name, items, floor, more) in [
        ("Query of 1", 1, GET, json!({"Limit": 1})),
        ("Query of 20", 20, GET, json!({"Limit": 20})),
        ("Query of 20 in a global index", 20, "Query of 20", of_index),
        (QUERY, 1000, "Query of 20", json!({})),
        (
            "Query of 1,000 small items",
            1000,
            QUERY,
            json!({"ExpressionAttributeValues": values("small")}),
        ),
        ("Query of 1,000, backwards", 1000, QUERY, json!({"ScanIndexForward": false})),
        ("Query of 1,000 with a filter", 1000, QUERY, filter),
        ("Query of 1,000 with a projection", 1000, QUERY, projection),
        ("Query of 1,000, COUNT", 1000, QUERY, json!({"Select": "COUNT"})),
    ] {
        lab.requests(feature(name).items(items).floor(floor), "Query", with(query.clone(), more))?;
    }
    let select = statement("SELECT * FROM lists WHERE id = ?", [string("orders")]);
    let row = feature("PartiQL SELECT of 1,000").items(1000).floor(QUERY);
    lab.requests(row, "ExecuteStatement", select)
}

fn writes(lab: &mut Lab) -> Result<(), BenchError> {
    let item = |key| with(with(order(0), key), json!({"u": string("@U")}));
    lab.requests(feature(PUT), "PutItem", json!({"TableName": "orders", "Item": item(key("@K"))}))?;
    let puts = Value::from_iter(keys(25).map(|key| json!({"PutRequest": {"Item": item(key)}})));
    let row = feature("BatchWriteItem of 25").items(25).floor(PUT);
    lab.requests(row, "BatchWriteItem", json!({"RequestItems": {"orders": puts}}))?;
    for (table, partitions) in [("orders", "one partition"), ("spread", "16 partitions")] {
        for count in [2, 10, 100] {
            let put = |key| json!({"Put": {"TableName": table, "Item": item(key)}});
            let puts = Value::from_iter(keys(count).map(put));
            let row = feature(format!("TransactWriteItems of {count}, {partitions}"));
            let request = json!({"TransactItems": puts, "ClientRequestToken": "@U"});
            lab.requests(row.items(count).floor(PUT), "TransactWriteItems", request)?;
        }
    }
    let update = json!({
        "TableName": "orders",
        "Key": key("@K"),
        "UpdateExpression": "SET note = :u",
        "ExpressionAttributeValues": {":u": string("@U")},
    });
    lab.requests(feature("UpdateItem of an order").floor(PUT), "UpdateItem", update)?;
    let update = |id| statement("UPDATE orders SET note = ? WHERE id = ?", [string("@U"), id]);
    let row = feature("PartiQL UPDATE").floor("UpdateItem of an order");
    lab.requests(row, "ExecuteStatement", update(string("@K")))?;
    let updates = Value::from_iter(keys(10).map(|mut key| update(key["id"].take())));
    let row = feature("PartiQL transaction of 10").floor("TransactWriteItems of 10, one partition");
    let request = json!({"TransactStatements": updates, "ClientRequestToken": "@U"});
    lab.requests(row.items(10), "ExecuteTransaction", request)
}
