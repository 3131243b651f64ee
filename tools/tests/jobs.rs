//! Background jobs on a node with several service threads, as operators see them.

use std::process::Stdio;

use forebay_net::client::{Client, ClientConfig, Item};
use serde_json::{Value, json};

use crate::support::nodes::wait_for;
use crate::support::process::{Node, command, forebay, stdout};
use crate::support::writers::{create, put_patiently};
use crate::support::{http, scratch};

#[tokio::test(flavor = "multi_thread")]
async fn throttled_backfills_are_shown_and_keep_no_other_waiting() {
    let Some(dir) = scratch() else { return };
    let mut dev = command();
    dev.arg("dev").arg("--data").arg(dir.path().join("data"));
    dev.args(["--nodes", "1", "--shards", "5", "--log", "64MiB"]);
    dev.args(["--native", "127.0.0.1:0", "--http", "127.0.0.1:0", "--dynamodb", "127.0.0.1:0"]);
    dev.args(["--throttle", "--no-pin"]).stdout(Stdio::piped()).stderr(Stdio::piped());
    let node = Node::spawn(dev);
    let api = node.value("dynamodb").trim_start_matches("http://").parse().unwrap();
    let call = |operation, body: Value| http::dynamodb(api, operation, &body);
    let (client, native) = (
        Client::connect(node.native(), ClientConfig::default()).await.unwrap(),
        node.native().to_string(),
    );
    let jobs = || {
        let all: Value =
            serde_json::from_str(&stdout(&forebay(&["jobs", "--node", &native, "--json"])))
                .unwrap();
        let jobs = all["jobs"].as_array().unwrap().iter();
        Vec::from_iter(jobs.filter(|it| it["kind"] == "backfill").cloned())
    };
    let units = |count: u32| json!({"ReadCapacityUnits": 1_000, "WriteCapacityUnits": count});
    for (name, write_units) in [("slow", 1), ("quick", 10_000)] {
        let table = create(&client, name, 10).await;
        for id in (0..100).map(|it: u32| it.to_string()) {
            let item =
                Item::new().with("id", &*id).with("city", &*id).with("body", "x".repeat(30_000));
            put_patiently(&table, &item).await;
        }
        let provision = json!({"TableName": name, "BillingMode": "PROVISIONED", "ProvisionedThroughput": units(1_000)});
        wait_for("provisioned", || call("UpdateTable", provision.clone()).is_some());
        let index = json!({
            "TableName": name,
            "AttributeDefinitions": [{"AttributeName": "city", "AttributeType": "S"}],
            "GlobalSecondaryIndexUpdates": [{"Create": {
                "IndexName": "by-city",
                "KeySchema": [{"AttributeName": "city", "KeyType": "HASH"}],
                "Projection": {"ProjectionType": "ALL"},
                "ProvisionedThroughput": units(write_units),
            }}],
        });
        wait_for("declared", || call("UpdateTable", index.clone()).is_some());
        wait_for("held up", || {
            jobs().iter().any(|it| it["table"] == "slow" && it["ranges"].as_u64() > Some(4))
        });
    }
    // Its partitions are on all shards, so every service thread has a part.
    wait_for("filled", || {
        let described = call("DescribeTable", json!({"TableName": "quick"})).unwrap_or_default();
        described["Table"]["GlobalSecondaryIndexes"][0]["IndexStatus"] == "ACTIVE"
    });
    wait_for(
        "stalled",
        || matches!(&jobs()[..], [job] if job["target"] == "by-city" && job["stalled_seconds"] != 0),
    );
    wait_for("measured", || node.metric("forebay_shard_job_stalled_seconds{shard=\"0\"}") > 0);
    wait_for("on the overview", || http::get(node.http(), "/overview").body.contains(">backfill<"));
    assert!(
        call("DeleteTable", json!({"TableName": "slow"})).is_none(),
        "its index is being created"
    );
    let deletion = ["tables", "delete", "slow", "--yes", "--node", &node.native().to_string()];
    assert!(crate::support::process::forebay(&deletion).status.success());
    wait_for("cancelled", || jobs().is_empty());
    node.stop();
}
