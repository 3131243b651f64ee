//! The table that a stored cluster has from format 13 on, with throughput settings and an index of several attributes.

use forebay_core::item::Item;
use serde_json::{Value, json};

use super::placement::dynamodb_address;
use crate::support::http;
use crate::support::nodes::wait_for;
use crate::support::process::Node;

pub(super) const TABLE: &str = "games";

fn call(node: &Node, operation: &str, mut body: Value) -> Option<Value> {
    body["TableName"] = TABLE.into();
    http::dynamodb(dynamodb_address(node), operation, &body)
}

pub(super) fn create(node: &Node) {
    let key = |name: &str, kind: &str| json!({"AttributeName": name, "KeyType": kind});
    let types =
        ["id", "a", "b", "c", "d"].map(|it| json!({"AttributeName": it, "AttributeType": "N"}));
    let body = json!({
        "AttributeDefinitions": types,
        "KeySchema": [key("id", "HASH")],
        "BillingMode": "PAY_PER_REQUEST",
        "OnDemandThroughput": {"MaxReadRequestUnits": 30000, "MaxWriteRequestUnits": 20000},
        "GlobalSecondaryIndexes": [{
            "IndexName": "by-all",
            "KeySchema": [key("a", "HASH"), key("b", "HASH"), key("c", "RANGE"), key("d", "RANGE")],
            "Projection": {"ProjectionType": "ALL"},
            "WarmThroughput": {"ReadUnitsPerSecond": 12001, "WriteUnitsPerSecond": 4000},
        }],
    });
    call(node, "CreateTable", body).expect("it is created");
    let is_active = |it: Value| it["Table"]["TableStatus"] == "ACTIVE";
    wait_for("active", || call(node, "DescribeTable", json!({})).is_some_and(is_active));
}

pub(super) fn items() -> impl Iterator<Item = Item> {
    (0..24_u64).map(|id| {
        Item::new()
            .with("id", id)
            .with("a", id % 2)
            .with("b", id % 3)
            .with("c", id / 12)
            .with("d", 30 - id)
    })
}

pub(super) fn check(node: &Node) {
    let query = json!({
        "IndexName": "by-all",
        "KeyConditionExpression": "a = :a AND b = :b",
        "ExpressionAttributeValues": {":a": {"N": "1"}, ":b": {"N": "2"}},
        "ProjectionExpression": "id",
    });
    let expected = ["11", "5", "23", "17"].map(|id| json!({"id": {"N": id}}));
    wait_for("in the index's order", || {
        call(node, "Query", query.clone()).is_some_and(|it| it["Items"] == json!(expected))
    });
    let found = call(node, "DescribeTable", json!({})).expect("it is described");
    assert_eq!(found["Table"]["OnDemandThroughput"]["MaxWriteRequestUnits"], 20000);
    assert_eq!(
        found["Table"]["GlobalSecondaryIndexes"][0]["WarmThroughput"]["ReadUnitsPerSecond"],
        12001
    );
}
