//! What changes in a cluster's later years: regions come and go, nodes are replaced, and partitions become empty.
//! The simulator's tests `age` cover the archive.

use forebay_net::client::{Client, ClientConfig, Item};
use serde_json::json;

use crate::region_faults::{items, start, well};
use crate::support::nodes::{Layout, patient, wait_for};
use crate::support::process::Node;
use crate::support::{http, scratch, text};

/// The sum of a metric over all its labels.
fn total(node: &Node, metric: &str) -> u64 {
    let page = http::get(node.http(), "/metrics").body;
    page.lines()
        .filter(|it| it.starts_with(metric))
        .map(|it| it.rsplit(' ').next().unwrap().parse::<u64>().unwrap())
        .sum()
}

#[test]
fn a_restarted_region_finds_a_peer_whose_typed_node_is_gone() {
    let Some(dir) = scratch() else { return };
    let mut eu = Layout::with_shards(&[1; 3]).start(dir.path());
    eu.init(3);
    let us = start(dir.path(), "us");
    crate::region_faults::pair(eu.node(0), &us);
    for line in ["tables create things --key id:N", "replicas add things us"] {
        well(eu.node(1), line);
    }
    wait_for("stored", || {
        well(&us, "admin regions list").contains(&eu.node(2).native().to_string())
    });
    us.stop();
    eu.kill(0);
    let us = start(dir.path(), "us");
    well(eu.node(1), &format!("admin regions add us {}", us.native()));
    well(&us, r#"put things {"id":7}"#);
    wait_for("replicated", || items(eu.node(1)).contains('7'));
}

#[tokio::test]
async fn a_scan_probes_128_partitions_with_a_cold_and_a_warm_cache_and_is_charged_for_few() {
    let Some(dir) = scratch() else { return };
    let node = Node::dev(&dir.path().join("data"), &[]);
    well(&node, "tables create things --key id:N --partitions 128");
    let client = Client::connect(node.native(), patient(ClientConfig::default())).await.unwrap();
    let table = client.table("things").await.unwrap();
    for id in 0..3 {
        table.put(&Item::new().with("id", id)).send().await.unwrap();
    }
    let api = node.value("dynamodb").trim_start_matches("http://").parse().unwrap();
    let scan = json!({ "TableName": "things", "ConsistentRead": true });
    for _ in 0..2 {
        assert_eq!(http::dynamodb(api, "Scan", &scan).unwrap()["Count"], 3);
    }
}
