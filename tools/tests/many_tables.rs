//! What ten thousands of tables cost a node that starts, and a table of more partitions than clients are told
//! of. Idle and deleted tables cost the background services nothing.

use std::process::Stdio;
use std::time::{Duration, Instant};

use forebay_core::item::Item;
use forebay_core::table::RANGES_MAX;
use serde_json::json;

use crate::support::client::{Answer, Client, create_table};
use crate::support::nodes::{Nodes, wait_for};
use crate::support::process::{Node, command, cpu_seconds};
use crate::support::writers::{create as create_one, delete, put_patiently};
use crate::support::{SATURATING, http, scratch};

/// Requests on their way at a time.
const PIPELINED: usize = 32;

/// Creates the tables numbered so.
fn create(client: &mut Client, numbers: std::ops::Range<usize>) {
    let (mut open, mut numbers) = (0, numbers.map(|number| format!("table-{number}")));
    loop {
        while open < PIPELINED
            && let Some(name) = numbers.next()
        {
            client.queue(&create_table(&name, ""));
            open += 1;
        }
        if open == 0 {
            return;
        }
        client.flush().unwrap();
        match client.receive().unwrap() {
            (_, Answer::Table(_)) => open -= 1,
            (_, other) => panic!("{other:?}"),
        }
    }
}

/// Restarts the node, and says what that costs.
fn restart(node: Node, data: &std::path::Path, options: &[&str]) -> (Node, f64) {
    node.stop();
    let node = Node::dev(data, options);
    std::thread::sleep(Duration::from_secs(1));
    let seconds = cpu_seconds(node.pid());
    (node, seconds)
}

fn measure(options: &[&str], tables: usize) -> f64 {
    let Some(dir) = scratch() else { return 0.0 };
    let data = dir.path().join("data");
    let mut node = Node::dev(&data, options);
    create(&mut Client::connect(node.native()).unwrap(), 0..1);
    let (few, many);
    (node, few) = restart(node, &data, options);
    create(&mut Client::connect(node.native()).unwrap(), 1..tables);
    (node, many) = restart(node, &data, options);
    node.stop();
    println!("{tables} tables: a restart takes {many:.2} s of CPU, {few:.2} s with one table");
    many - few
}

#[test]
fn a_restart_with_many_tables_costs_little_more_than_with_one() {
    // A hundredth of a second for each hundred would be quadratic soon.
    assert!(measure(&["--shards", "1"], 500) < 1.0);
}

#[test]
#[ignore = "measures for a minute or more"]
fn a_restart_with_20_000_tables_takes_at_most_a_second_more() {
    assert!(measure(&["--shards", "1"], 20_000) < 1.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn a_table_of_more_partitions_than_clients_are_told_of_serves_them() {
    let _turn = SATURATING.lock().await;
    let (partitions, items) = (RANGES_MAX as u32 + 500, 300);
    let Some(dir) = scratch() else { return };
    let nodes = Nodes::start(dir.path(), 3);
    nodes.init(3);
    let client = nodes.connect_patiently().await;
    let table = create_one(&client, "large", partitions).await;
    let described = table.description().partitions.len();
    assert!(described <= RANGES_MAX && described > RANGES_MAX / 2, "{described} ranges");
    let item = |n: u64| Item::new().with("id", format!("k{n}")).with("n", n);
    for n in 0..items {
        put_patiently(&table, &item(n)).await;
    }
    for n in 0..items {
        let found = table.get(&Item::new().with("id", format!("k{n}"))).send().await;
        assert_eq!(found.expect("it is read"), Some(item(n)));
    }
    let mut scanned = 0;
    let mut pages = table.scan().pages();
    while let Some(page) = pages.next().await.expect("a page") {
        scanned += page.items.len();
    }
    assert_eq!(scanned as u64, items);
    delete(&client, "large").await;
    nodes.stop();
}

#[test]
fn idle_tables_are_not_polled_and_deleted_ones_leave_no_threads_or_metrics() {
    let Some(dir) = scratch() else { return };
    let mut dev = command();
    dev.arg("dev").arg("--data").arg(dir.path().join("data"));
    dev.args(["--nodes", "1", "--shards", "1", "--memory", "64MiB", "--log", "64MiB"]);
    dev.args(["--native", "127.0.0.1:0", "--http", "127.0.0.1:0", "--dynamodb", "127.0.0.1:0"]);
    dev.stdout(Stdio::piped()).stderr(Stdio::piped());
    let node = Node::spawn(dev);
    let api = node.value("dynamodb").trim_start_matches("http://").parse().unwrap();
    let create = |name: &str| {
        let key = json!([{"AttributeName": "id", "KeyType": "HASH"}]);
        let table = json!({
            "TableName": name,
            "KeySchema": key,
            "AttributeDefinitions": [{"AttributeName": "id", "AttributeType": "S"}],
            "BillingMode": "PAY_PER_REQUEST",
            "GlobalSecondaryIndexes":
                [{"IndexName": "by-id", "KeySchema": key, "Projection": {"ProjectionType": "ALL"}}],
            "StreamSpecification": {"StreamEnabled": true, "StreamViewType": "KEYS_ONLY"},
        });
        wait_for("created", || http::dynamodb(api, "CreateTable", &table).is_some());
        let ttl = json!({"Enabled": true, "AttributeName": "expires"});
        let ttl = json!({"TableName": name, "TimeToLiveSpecification": ttl});
        wait_for("expiring", || http::dynamodb(api, "UpdateTimeToLive", &ttl).is_some());
    };
    // The kernel keeps io_uring's workers, and the requests for metrics keep one of the control lane.
    let threads = || {
        let threads = forebay_launcher::procfs::threads(node.pid(), "comm");
        threads.filter(|(name, _)| !name.starts_with("iou-") && name != "control").count()
    };
    create("first");
    let (threads_before, names) =
        (threads(), Vec::from_iter((0..24).map(|it| format!("idle-{it}"))));
    std::thread::scope(|scope| {
        for name in &names {
            scope.spawn(move || create(name));
        }
    });

    // One list of these partitions has over 40 KB.
    let sent_bytes = || node.metric("forebay_shard_sent_bytes_total{shard=\"0\"}");
    wait_for("idle", || {
        let (began, before) = (Instant::now(), sent_bytes());
        std::thread::sleep(Duration::from_secs(3));
        (sent_bytes() - before) / began.elapsed().as_secs() < 8_000
    });
    let is_served = || {
        let metrics = http::get(node.http(), "/metrics").body;
        metrics.lines().any(|it| it.starts_with("forebay_indexer") && it.contains("idle-"))
    };
    assert!(is_served());
    for name in &names {
        http::dynamodb(api, "DeleteTable", &json!({"TableName": name})).unwrap();
    }
    wait_for("forgotten", || !is_served() && threads() <= threads_before);
    node.stop();
}
