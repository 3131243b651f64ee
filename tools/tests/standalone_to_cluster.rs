//! A standalone node becomes a cluster, and keeps its data.

use std::path::Path;

use forebay_core::item::Item;
use forebay_net::client::{Client, ClientConfig, Table};

use crate::support::nodes::{Layout, wait_for};
use crate::support::process::{Node, code, command, forebay, piped, refused, stderr, stdout};
use crate::support::writers::{create, delete, put_patiently};
use crate::support::{scratch, text};

const ITEMS: u64 = 500;

fn item(number: u64) -> Item {
    Item::new().with("id", format!("item-{number}")).with("number", number)
}

async fn connect(node: &Node) -> Client {
    let at: Vec<std::net::SocketAddr> =
        node.value("native").split(',').map(|at| at.parse().expect("an address")).collect();
    Client::connect(&at[..], ClientConfig::default()).await.expect("it serves")
}

/// A node that stands alone writes, and ends.
async fn write_alone(data: &Path) {
    let node = Node::dev(data, &["--shards", "2"]);
    let client = connect(&node).await;
    let table = create(&client, "ledger", 4).await;
    for number in 0..ITEMS {
        put_patiently(&table, &item(number)).await;
    }
    create(&client, "gone", 1).await;
    delete(&client, "gone").await;
    node.stop();
}

async fn check(table: &Table) {
    for number in 0..ITEMS {
        let key = Item::new().with("id", format!("item-{number}"));
        let found = table.get(&key).consistent(true).send().await.expect("it is read");
        assert_eq!(found, Some(item(number)));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn a_lone_node_s_data_begin_a_cluster_and_outlive_the_node() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Layout::with_shards(&[2; 3]).start(dir.path());
    nodes.kill(1);
    std::fs::remove_dir_all(nodes.data_dir(1)).unwrap();
    write_alone(&nodes.data_dir(1)).await;
    // In another zone than before, and not the first that is named.
    nodes.restart(1);
    let [first, began] = [0, 1].map(|place| nodes.natives[place].to_string());
    nodes.init(3);
    nodes.init(3);
    nodes.wait_for("whole", |groups| {
        let whole = |members: &Vec<(usize, serde_json::Value)>| {
            let leader = members.iter().find(|(_, member)| member["lease"] == true);
            leader.is_some_and(|(_, leader)| {
                let listed = leader["members"].as_array().unwrap();
                let mut zones: Vec<u64> =
                    listed.iter().map(|member| member[1].as_u64().unwrap()).collect();
                zones.sort_unstable();
                zones == [0, 1, 2] && listed.iter().all(|member| member[2] == "storage")
            })
        };
        (groups.len() == 5 && groups.values().all(whole)).then_some(())
    });
    let client = nodes.connect().await;
    let table = client.table("ledger").await.expect("it came along");
    check(&table).await;
    nodes.kill(1);
    let table = nodes.connect_to(0..1).await.table("ledger").await.expect("it is there");
    check(&table).await;
    put_patiently(&table, &item(ITEMS)).await;
    delete(&client, "ledger").await;
    // What it held belongs to the cluster now.
    let data = nodes.data_dir(1);
    refused(
        &["dev", "--data", text(&data)],
        2,
        &["belongs to cluster", "cannot serve as a standalone node"],
    );
    // Two nodes with data of their own make none, nor does one join another's.
    let other = dir.path().join("other");
    let mut others = Layout::with_shards(&[2]).start(&other_dir(&other));
    others.kill(0);
    std::fs::remove_dir_all(others.data_dir(0)).unwrap();
    write_alone(&others.data_dir(0)).await;
    others.restart(0);
    let third = others.natives[0].to_string();
    let words = ["holds data from running standalone", "nothing was changed"];
    refused(&["admin", "join", &third, "--node", &first], 2, &words);
    refused(&["admin", "init", &third, &first], 2, &["is already in a cluster"]);
    assert_ne!(first, began);
    others.stop();
    nodes.stop();
}

fn other_dir(path: &Path) -> std::path::PathBuf {
    std::fs::create_dir(path).unwrap();
    path.to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dev_with_one_node_becomes_dev_with_three() {
    let Some(dir) = scratch() else { return };
    let data = dir.path().join("one");
    write_alone(&data).await;
    let dev = |more: &[&str]| {
        let mut command = command();
        command.args(["dev", "--data"]).arg(&data).args(["--native", "127.0.0.1:0"]);
        command.args(["--http", "off", "--no-pin"]).args(more);
        piped(&mut command);
        Node::spawn(command)
    };
    let node = dev(&["--nodes", "3"]);
    check(&connect(&node).await.table("ledger").await.expect("it came along")).await;
    let first = node.value("native").split(',').next().unwrap().to_owned();
    wait_for("three copies of everything", || {
        let output = forebay(&["admin", "groups", "--node", &first, "--json"]);
        assert_eq!(code(&output), 0, "{}", stderr(&output));
        let all: Vec<(String, serde_json::Value)> = serde_json::from_str(&stdout(&output)).unwrap();
        let led = || all.iter().filter(|(_, member)| member["lease"] == true);
        let whole = |member: &serde_json::Value| {
            let listed = member["members"].as_array().unwrap();
            listed.len() == 3 && listed.iter().all(|member| member[2] == "storage")
        };
        led().count() == 5 && led().all(|(_, member)| whole(member))
    });
    node.stop();
    // The next start keeps the added shard.
    dev(&["--shards", "3"]).stop();
    let node = dev(&[]);
    assert_eq!(node.value("shards"), "9");
    check(&connect(&node).await.table("ledger").await.expect("it is there")).await;
    node.stop();
    refused(&["dev", "--nodes", "1", "--data", text(&data)], 2, &["has 3 nodes"]);
}
