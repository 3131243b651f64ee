//! Partitions divide while the processes around them are killed: nothing acknowledged is lost, and every group has
//! three whole members again.

use std::net::SocketAddr;
use std::process::Output;
use std::time::Duration;

use forebay_net::client::{Client, ClientConfig, Table};
use forebay_net::replication::DEAD_AFTER_NANOS;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::support;
use crate::support::nodes::{Layout, Nodes};
use crate::support::process::{Node, code, forebay, stderr, stdout};
use crate::support::writers::{Load, Written, check, create};
use crate::support::{scratch, text};

/// Divides the largest partition of the table; waits until both halves are led.
fn split(native: SocketAddr) -> Output {
    forebay(&["admin", "split", "--node", &native.to_string(), "--table", "ledger"])
}

fn split_well(native: SocketAddr) {
    let output = split(native);
    assert_eq!(code(&output), 0, "{}", stderr(&output));
}

/// The groups of the table, as many as there are.
fn wait_for_groups(nodes: &Nodes, count: usize) {
    nodes.wait_for(&format!("{count} groups"), |groups| {
        let of_table = |members: &&Vec<(usize, serde_json::Value)>| {
            members.iter().any(|(_, member)| member["table"] == "ledger")
        };
        (groups.values().filter(of_table).count() == count).then_some(())
    });
}

async fn check_all(table: &Table, all: &[Vec<Written>]) {
    for written in all {
        check(table, written).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn the_leader_dies_at_any_moment_of_a_split() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Nodes::start(dir.path(), 3);
    nodes.init(3);
    let client = nodes.connect_patiently().await;
    let table = create(&client, "ledger", 1).await;
    nodes.wait_until_whole(3);
    let mut random = SmallRng::seed_from_u64(5);
    let mut all = Vec::new();
    for round in 0..6 {
        let load = Load::begin(&table, 4 * round);
        tokio::time::sleep(Duration::from_millis(300)).await;
        let leader = nodes.leader("ledger");
        let other = nodes.natives[(leader + 1) % 3];
        let order = std::thread::spawn(move || split(other));
        // The tool takes some of it to find the leader.
        tokio::time::sleep(Duration::from_millis(random.random_range(20..500))).await;
        nodes.kill(leader);
        tokio::time::sleep(Duration::from_millis(random.random_range(0..1500))).await;
        nodes.restart(leader);
        let output = order.join().expect("it only waits");
        assert_eq!(code(&output), 0, "round {round}: {}", stderr(&output));
        wait_for_groups(&nodes, round + 2);
        let written = load.end_whatever().await;
        check(&table, &written).await;
        all.push(written);
    }
    nodes.wait_until_whole(3);
    nodes.wait_until_equal();
    check_all(&table, &all).await;
    // All at once, and nobody has anything but what is on the disks.
    (0..3).for_each(|place| nodes.kill(place));
    (0..3).for_each(|place| nodes.restart(place));
    nodes.wait_until_whole(3);
    wait_for_groups(&nodes, 7);
    check_all(&nodes.connect_patiently().await.table("ledger").await.unwrap(), &all).await;
    nodes.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn a_node_away_across_a_split_comes_back_when_others_have_its_place() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Nodes::start(dir.path(), 4);
    nodes.init(4);
    let client = nodes.connect_patiently().await;
    let table = create(&client, "ledger", 1).await;
    nodes.wait_until_whole(3);
    let load = Load::begin(&table, 0);
    let leader = nodes.leader("ledger");
    let members = nodes.wait_for("led", |groups| {
        let mut all = groups.values().flatten();
        let led = all.find(|(_, member)| member["table"] == "ledger" && member["lease"] == true);
        led.map(|(_, member)| support::nodes::members_of(member))
    });
    let (away, _) = *members.iter().find(|(place, _)| *place != leader).expect("there are three");
    nodes.kill(away);
    split_well(nodes.natives[leader]);
    tokio::time::sleep(Duration::from_nanos(DEAD_AFTER_NANOS) + Duration::from_secs(1)).await;
    nodes.wait_until_whole(3);
    // It passes the split in a log of its own that nobody goes on with, or is told that it is needed no more.
    nodes.restart(away);
    nodes.wait_for("without it", |groups| {
        let of_table = |members: &&Vec<(usize, serde_json::Value)>| {
            members.iter().any(|(_, member)| member["table"] == "ledger")
        };
        let of_table: Vec<_> = groups.values().filter(of_table).collect();
        let is_elsewhere = |members: &&Vec<(usize, serde_json::Value)>| {
            members.len() == 3 && members.iter().all(|(place, _)| *place != away)
        };
        (of_table.len() == 2 && of_table.iter().all(is_elsewhere)).then_some(())
    });
    split_well(nodes.natives[leader]);
    let written = load.end_whatever().await;
    nodes.wait_until_whole(3);
    check(&table, &written).await;
    nodes.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_one_node_has_of_a_partition_that_has_just_been_divided_begins_a_new_cluster() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Nodes::start(dir.path(), 3);
    nodes.init(3);
    let client = nodes.connect_patiently().await;
    let table = create(&client, "ledger", 1).await;
    nodes.wait_until_whole(3);
    let mut all = Vec::new();
    for round in 0..2 {
        let load = Load::begin(&table, 4 * round);
        tokio::time::sleep(Duration::from_millis(500)).await;
        all.push(load.end_whatever().await);
        nodes.wait_until_equal();
        split_well(nodes.natives[0]);
    }
    (0..3).for_each(|place| nodes.kill(place));
    let left = nodes.data_dir(2);
    let output = forebay(&["recover", "--yes", text(&left)]);
    assert_eq!(code(&output), 0, "{}", stderr(&output));
    let said = stdout(&output);
    assert!(said.contains("table ledger: 3 partitions") && !said.contains("MISSING"), "{said}");
    nodes.restart(2);
    let client = nodes.connect_to(2..3).await;
    let table = client.table("ledger").await.expect("the table is there");
    check_all(&table, &all).await;
    let load = Load::begin(&table, 20);
    split_well(nodes.natives[2]);
    let written = load.end_whatever().await;
    check(&table, &written).await;
    nodes.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn children_are_led_where_fewest_groups_are() {
    let Some(dir) = scratch() else { return };
    let nodes = Nodes::start(dir.path(), 3);
    nodes.init(3);
    let table = create(&nodes.connect_patiently().await, "ledger", 1).await;
    nodes.wait_until_whole(3);
    let load = Load::begin(&table, 0);
    (0..3).for_each(|_| split_well(nodes.natives[0]));
    nodes.wait_for("spread", |groups| {
        let mut led = [0; 3];
        let all = groups.values().flatten().filter(|(_, member)| member["lease"] == true);
        all.for_each(|(place, _)| led[*place] += 1);
        (led.iter().sum::<usize>() == 5 && led.iter().all(|groups| *groups <= 2)).then_some(())
    });
    let written = load.end().await;
    check(&table, &written).await;
    nodes.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn a_lone_node_divides_dies_and_grows_into_a_cluster_with_both_halves() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Layout::with_shards(&[2; 3]).start(dir.path());
    nodes.kill(0);
    std::fs::remove_dir_all(nodes.data_dir(0)).unwrap();
    let mut all = Vec::new();
    for round in 0..3 {
        let mut node = Node::dev(&nodes.data_dir(0), &["--shards", "2"]);
        let client = Client::connect(&[node.native()][..], ClientConfig::default()).await;
        let client = client.expect("it serves");
        let table = match round {
            0 => create(&client, "ledger", 1).await,
            _ => client.table("ledger").await.expect("it is there"),
        };
        check_all(&table, &all).await;
        let load = Load::begin(&table, 4 * round);
        tokio::time::sleep(Duration::from_millis(300)).await;
        split_well(node.native());
        tokio::time::sleep(Duration::from_millis(100 * round as u64)).await;
        node.kill();
        drop(node.end());
        all.push(load.end_whatever().await);
    }
    nodes.restart(0);
    nodes.init(3);
    nodes.wait_until_whole(3);
    wait_for_groups(&nodes, 4);
    let table = nodes.connect_patiently().await.table("ledger").await.expect("it came along");
    check_all(&table, &all).await;
    split_well(nodes.natives[1]);
    nodes.wait_until_whole(3);
    // What the first one knew the others have.
    nodes.kill(0);
    let table = nodes.connect_to(1..3).await.table("ledger").await.expect("it is there");
    check_all(&table, &all).await;
    nodes.stop();
}
