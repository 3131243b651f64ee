//! The real binary on directories that have lost something although every checksum is right: the end of a
//! log, and everything since an older copy.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use forebay_core::item::Item;
use forebay_net::client::{Client, ClientConfig, Table};

use crate::support::nodes::{Layout, Nodes, metric, wait_for};
use crate::support::process::{
    Node, code, command, forebay, inspect_field, log_path, piped, stderr, stdout,
};
use crate::support::writers::{create, put_patiently};
use crate::support::{scratch, text};

const SEGMENT_BYTES: u64 = 16 << 20;
/// So many items of this size go into the second segment.
const ITEMS: u64 = 60;
const ITEM_BYTES: usize = 350_000;

fn marks(data: &Path) -> String {
    stdout(&forebay(&["inspect", "marks", text(data)]))
}

async fn put(table: &Table, numbers: std::ops::Range<u64>) {
    let text = "x".repeat(ITEM_BYTES);
    for number in numbers {
        let item = Item::new().with("id", format!("{number}")).with("text", text.as_str());
        put_patiently(table, &item).await;
    }
}

async fn missing(table: &Table, numbers: std::ops::Range<u64>) -> u64 {
    let mut missing = 0;
    for number in numbers {
        let key = Item::new().with("id", format!("{number}"));
        let found = table.get(&key).consistent(true).send().await.expect("it is read");
        missing += u64::from(found.is_none());
    }
    missing
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lone_node_whose_disk_has_lost_the_end_of_the_log_says_so_and_how_to_go_on() {
    let Some(dir) = scratch() else { return };
    let (data, file) = (dir.path().join("data"), dir.path().join("forebay.toml"));
    // No checkpoint: all of it is in the log.
    let config = format!(
        "data = {data:?}\nnative = \"127.0.0.1:0\"\nhttp = \"127.0.0.1:0\"\nmemory = \"256MiB\"\n\
         overlay_bytes = \"128MiB\"\nlog_segment_bytes = \"16MiB\"\nlog_segments = 8\n\
         pin_cores = false\ncheckpoint_seconds = 3600\n"
    );
    std::fs::write(&file, config).unwrap();
    let mut node = Node::configured(&file);
    let client = Client::connect(&[node.native()][..], ClientConfig::default()).await.unwrap();
    let table = create(&client, "items", 1).await;
    put(&table, 0..ITEMS).await;
    wait_for("marked", || inspect_field(&data, "marks", "durable_lsn") > SEGMENT_BYTES);
    drop((table, client));
    node.kill();
    drop(node.end());

    let log = File::options().write(true).open(log_path(&data, 0)).unwrap();
    log.write_all_at(&vec![0; SEGMENT_BYTES as usize], SEGMENT_BYTES).unwrap();
    log.sync_all().unwrap();
    let mut start = command();
    start.arg("node").arg("--config").arg(&file);
    piped(&mut start);
    let refused = start.output().unwrap();
    let said = stderr(&refused);
    assert_eq!(code(&refused), 17, "{said}");
    assert!(said.contains("has lost its end") && said.contains("delete shard-0/marks"), "{said}");

    std::fs::remove_file(data.join("shard-0/marks")).unwrap();
    let node = Node::configured(&file);
    let client = Client::connect(&[node.native()][..], ClientConfig::default()).await.unwrap();
    let table = client.table("items").await.expect("it is in the first segment");
    let missing = missing(&table, 0..ITEMS).await;
    assert!(missing > 0 && missing < ITEMS, "{missing} are missing");
    node.stop();
}

/// Nodes with small logs, one table, and items that all of them have.
async fn three_with_items(dir: &Path, items: u64) -> (Nodes, Table) {
    let lines = "log_segment_bytes = \"16MiB\"\nlog_segments = 4\n";
    let nodes = Layout::of(3).lines(lines).start(dir);
    nodes.init(3);
    let table = create(&nodes.connect().await, "items", 1).await;
    put_small(&table, 0..items).await;
    nodes.wait_until_equal();
    (nodes, table)
}

async fn put_small(table: &Table, numbers: std::ops::Range<u64>) {
    for number in numbers {
        put_patiently(table, &Item::new().with("id", format!("{number}"))).await;
    }
}

/// Whoever answers a strong read knows the item.
async fn nobody_denies(nodes: &Nodes, number: u64) {
    let client = nodes.connect_to(0..2).await;
    let Ok(table) = client.table("items").await else { return };
    let key = Item::new().with("id", format!("{number}"));
    let read = table.get(&key).consistent(true).timeout(Duration::from_secs(3));
    if let Ok(found) = read.send().await {
        assert!(found.is_some(), "item {number} was acknowledged");
    }
}

/// Everything is there in the end, and the node's members are other ones.
async fn ends_whole(nodes: Nodes, forgetful: usize, before: Vec<u64>, items: u64) {
    nodes.wait_until_whole(3);
    wait_for("replaced", || metric(&nodes, forgetful, "damage_members_lost") == 0);
    let after = identities(&nodes, forgetful);
    assert!(after.iter().all(|id| !before.contains(id)), "{before:?} {after:?}");
    let table = nodes.connect().await.table("items").await.expect("it is there");
    assert_eq!(missing(&table, 0..items).await, 0);
    nodes.wait_until_equal();
    nodes.stop();
}

fn identities(nodes: &Nodes, place: usize) -> Vec<u64> {
    let groups = nodes.members();
    let members = groups.values().flatten().filter(|(at, _)| *at == place);
    members.map(|(_, member)| member["member"].as_u64().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn a_member_whose_disk_has_lost_the_end_of_the_log_does_not_vote_as_if_nothing_were() {
    let Some(dir) = scratch() else { return };
    let (mut nodes, table) = three_with_items(dir.path(), 50).await;
    let before = identities(&nodes, 0);
    nodes.kill(1);
    put_small(&table, 50..250).await;
    let data = nodes.data_dir(0);
    let durable = || nodes.node(0).status()["shards"][0]["log"]["durable_lsn"].as_u64().unwrap();
    wait_for("marked", || inspect_field(&data, "marks", "durable_lsn") == durable());
    nodes.kill(0);
    nodes.kill(2);
    let log = File::options().write(true).open(log_path(&data, 0)).unwrap();
    log.write_all_at(&vec![0; SEGMENT_BYTES as usize], 0).unwrap();
    log.sync_all().unwrap();
    nodes.restart(0);
    nodes.restart(1);
    nobody_denies(&nodes, 249).await;
    nodes.restart(2);
    ends_whole(nodes, 0, before, 250).await;
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let (entry, to) = (entry.as_ref().unwrap(), to.join(entry.as_ref().unwrap().file_name()));
        match entry.file_type().unwrap().is_dir() {
            true => copy(&entry.path(), &to),
            false => drop(std::fs::copy(entry.path(), to).unwrap()),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn a_directory_that_was_put_back_from_an_older_copy_does_not_vote_as_if_nothing_were() {
    let Some(dir) = scratch() else { return };
    let (mut nodes, table) = three_with_items(dir.path(), 50).await;
    let before = identities(&nodes, 0);
    let (data, older) = (nodes.data_dir(0), dir.path().join("older"));
    nodes.kill(0);
    copy(&data, &older);
    nodes.restart(0);
    nodes.wait_until_equal();
    nodes.kill(1);
    put_small(&table, 50..250).await;
    nodes.kill(0);
    nodes.kill(2);
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&older, &data).unwrap();
    nodes.restart(0);
    nodes.restart(1);
    nobody_denies(&nodes, 249).await;
    nodes.restart(2);
    ends_whole(nodes, 0, before, 250).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn a_recovery_keeps_the_access_keys_after_all_nodes_of_the_system_group_were_put_back() {
    let Some(dir) = scratch() else { return };
    let mut nodes =
        Layout::of(4).lines("log_segment_bytes = \"16MiB\"\nlog_segments = 4\n").start(dir.path());
    nodes.init(4);
    put_small(&create(&nodes.connect().await, "items", 2).await, 0..20).await;
    let native = nodes.natives[0].to_string();
    let admin = |nodes: &Nodes, line: &str| {
        let output = nodes.admin(&Vec::from_iter(line.split(' ').chain(["--node", &native])));
        format!("{}{}", stdout(&output), stderr(&output))
    };
    admin(&nodes, "keys create shop --read * --retry-ids off");
    nodes.wait_until_equal();
    let system = Vec::from_iter(nodes.members()[&0].iter().map(|(place, _)| *place));
    let older = |place: usize| dir.path().join(format!("older-{place}"));
    // The fourth node is down while only two others run, so it gets no replica of the system group.
    let fourth = (0..4).find(|place| !system.contains(place)).unwrap();
    nodes.end(fourth);
    for &place in &system {
        nodes.end(place);
        copy(&nodes.data_dir(place), &older(place));
    }
    system.iter().for_each(|place| nodes.restart(*place));
    nodes.restart(fourth);
    nodes.wait_until_equal();
    // The fourth node keeps running, and reveals the rollbacks once it has heard of the others' restarts.
    for &place in &system {
        let incarnation = inspect_field(&nodes.data_dir(place), "marks", "incarnation");
        let restart = format!("incarnation {incarnation},");
        wait_for("remembered", || marks(&nodes.data_dir(fourth)).contains(&restart));
    }
    system.iter().for_each(|place| nodes.kill(*place));
    for &place in &system {
        std::fs::remove_dir_all(nodes.data_dir(place)).unwrap();
        std::fs::rename(older(place), nodes.data_dir(place)).unwrap();
        nodes.restart(place);
    }
    wait_for("planned", || {
        admin(&nodes, "recover").contains("replica of the system group cannot vote")
    });
    let groups = admin(&nodes, "groups");
    assert!(!groups.contains("no response"), "{groups}");
    let recovered = admin(&nodes, "recover --yes");
    assert!(recovered.contains("quorums again"), "{recovered}");
    wait_for("listed", || admin(&nodes, "keys list").contains("read * (retry ids off)"));
    let table = nodes.connect_patiently().await.table("items").await.unwrap();
    assert_eq!(missing(&table, 0..20).await, 0);
    nodes.stop();
}

/// Two of three, one of them a copy of its newest state: nobody can tell that it is the newest but the third,
/// which is gone, or the operator.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_takes_part_when_the_others_have_spoken_or_the_operator_has() {
    let Some(dir) = scratch() else { return };
    let (mut nodes, _) = three_with_items(dir.path(), 50).await;
    for place in 0..3 {
        nodes.end(place);
    }
    let (data, newest) = (nodes.data_dir(0), dir.path().join("newest"));
    copy(&data, &newest);
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&newest, &data).unwrap();
    nodes.restart(0);
    nodes.restart(1);
    let held_back = |nodes: &Nodes| metric(nodes, 0, "members_held_back");
    wait_for("held back", || held_back(&nodes) > 0);
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(held_back(&nodes) > 0, "node 2 has not spoken");
    nodes.end(0);
    nodes.arguments = vec!["--accept-copy"];
    nodes.restart(0);
    let table = nodes.connect_to(0..2).await.table("items").await.expect("two of three serve");
    put_small(&table, 50..60).await;
    assert_eq!(missing(&table, 0..60).await, 0);
    nodes.restart(2);
    nodes.wait_until_equal();
    nodes.stop();
}
