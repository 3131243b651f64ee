//! What ten thousands of tables cost a node that starts, and a table of more partitions than clients are told
//! of.

use std::time::Duration;

use forebay_core::item::Item;
use forebay_core::table::RANGES_MAX;

use crate::support::client::{Answer, Client, create_table};
use crate::support::nodes::Nodes;
use crate::support::process::{Node, cpu_seconds};
use crate::support::writers::{create as create_one, delete, put_patiently};
use crate::support::{SATURATING, scratch};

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
