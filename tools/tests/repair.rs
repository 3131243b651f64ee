//! Clusters of the real binary whose disks change bytes at rest: the nodes become whole again from each
//! other, and nothing that was acknowledged is lost.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use forebay_core::item::Item;
use forebay_net::client::{Client, ClientConfig, Table};
use forebay_storage::block::BLOCK_BYTES;

use crate::support::nodes::{Layout, Nodes, metric, wait_for, wait_for_checkpoint};
use crate::support::process::{Node, code, forebay, inspect_field, log_path, stdout};
use crate::support::writers::{Load, check, create, put_patiently};
use crate::support::{scratch, text};

/// A tree in a directory at rest, as `forebay inspect` shows it.
#[derive(Debug)]
struct Tree {
    root: u64,
    items: u64,
    digest: String,
}

/// The trees of a stopped shard's groups.
fn trees(data: &Path, shard: u16) -> BTreeMap<String, Tree> {
    let shown = stdout(&forebay(&["inspect", "tree", text(data), "--shard", &shard.to_string()]));
    let (mut group, mut found) = (String::new(), BTreeMap::new());
    for line in shown.lines() {
        if let Some(rest) = line.strip_prefix("group ") {
            group = rest.split(':').next().unwrap().to_owned();
        }
        let Some(rest) = line.trim().strip_prefix("tree: root page ") else { continue };
        let words: Vec<&str> = rest.split([' ', ',']).filter(|word| !word.is_empty()).collect();
        let items = words.iter().position(|word| *word == "items").expect("it says so");
        let tree = Tree {
            root: words[0].parse().unwrap(),
            items: words[items - 1].parse().unwrap(),
            digest: (*words.last().unwrap()).to_owned(),
        };
        found.insert(group.clone(), tree);
    }
    found
}

/// Changes a byte.
fn flip(path: &Path, at: u64) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 0x20], at).unwrap();
    file.sync_all().unwrap();
}

/// Items that fill a table, and the text of each.
const FILLER: u64 = 200;
const FILLER_BYTES: u64 = 1_500;

async fn fill(table: &Table, items: u64) {
    let filler = "x".repeat(FILLER_BYTES as usize);
    for number in 0..items {
        let item = Item::new().with("id", format!("filler-{number}")).with("text", filler.as_str());
        put_patiently(table, &item).await;
    }
}

async fn check_filler(table: &Table, items: u64) {
    for number in 0..items {
        let key = Item::new().with("id", format!("filler-{number}"));
        let found = table.get(&key).consistent(true).send().await.expect("a leader answers");
        assert!(found.is_some(), "filler-{number} was acknowledged");
    }
}

/// Stops the nodes, whose trees must all have the same contents.
fn stop_equal(nodes: Nodes) {
    nodes.wait_until_equal();
    let dirs: Vec<_> = (0..3).map(|place| nodes.data_dir(place)).collect();
    let shards = nodes.shape.shards[0];
    nodes.stop();
    let all: Vec<BTreeMap<String, (u64, String)>> = dirs
        .iter()
        .map(|dir| (0..shards).flat_map(|shard| trees(dir, shard)))
        .map(|trees| trees.map(|(id, t)| (id, (t.items, t.digest))).collect())
        .collect();
    assert!(all[0].len() >= 3, "{all:?}");
    assert!(all.iter().all(|trees| *trees == all[0]), "{all:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_pages_are_made_good_by_the_other_nodes_while_clients_write() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Layout::of(3).lines("checkpoint_seconds = 1\n").start(dir.path());
    nodes.init(3);
    let client = nodes.connect().await;
    let table = create(&client, "ledger", 2).await;
    fill(&table, FILLER).await;
    let victim = nodes.leader("ledger");
    wait_for_checkpoint(&nodes, victim, FILLER / 4);
    let load = Load::begin(&table, 0);
    // Give recovery some writes to replay over the corrupt roots.
    fill(&table, 20).await;
    nodes.kill(victim);
    // Each of the table's trees on shard 0 is hit at its root, so whatever is written next finds it.
    let data = nodes.data_dir(victim);
    let hit: Vec<u64> = trees(&data, 0).values().filter(|t| t.items > 20).map(|t| t.root).collect();
    assert!(!hit.is_empty(), "a checkpoint has them");
    for root in &hit {
        flip(&data.join("shard-0/pages"), root * BLOCK_BYTES as u64 + 700);
    }
    let inspected = forebay(&["inspect", "tree", text(&data)]);
    assert_eq!((code(&inspected), stdout(&inspected).contains("CORRUPT")), (17, true));
    nodes.restart(victim);
    wait_for("repaired", || {
        metric(&nodes, victim, "damage_pages_repaired_total") >= hit.len() as u64
            && metric(&nodes, victim, "damage_members") == 0
    });
    let status = nodes.node(victim).status();
    let damage = &status["shards"][0]["damage"];
    assert_eq!(damage["pages_found"], damage["pages_repaired"], "{damage}");
    let written = load.end().await;
    check(&table, &written).await;
    check_filler(&table, FILLER).await;
    stop_equal(nodes);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn a_node_with_a_damaged_log_comes_back_with_new_members_that_keep_what_it_had() {
    let Some(dir) = scratch() else { return };
    // A checkpoint just before the kill would leave no WAL to corrupt. A comparison may start one too.
    let lines = "checkpoint_seconds = 3600\ncompare_seconds = 0\n";
    let mut nodes = Layout::of(3).lines(lines).start(dir.path());
    nodes.init(3);
    let client = nodes.connect().await;
    // Both tables have a partition on each shard.
    let shards = nodes.shape.shards[0];
    let table = create(&client, "ledger", shards.into()).await;
    // Nobody writes here any more.
    let quiet = create(&client, "quiet", shards.into()).await;
    fill(&quiet, FILLER).await;
    nodes.wait_until_equal();
    // A clean stop writes a checkpoint.
    for place in 0..3 {
        nodes.end(place);
        nodes.restart(place);
    }
    let load = Load::begin(&table, 0);
    fill(&table, FILLER).await;
    let victim = nodes.leader("ledger");
    let data = nodes.data_dir(victim);
    let start = inspect_field(&data, "superblock", "log_start lsn");
    // A bad batch that is not known to be durable counts as a torn tail.
    wait_for("marked", || inspect_field(&data, "marks", "durable_lsn") > start);
    let before = identities(&nodes, victim);
    let sources = (0..3).filter(|place| *place != victim);
    let served = |nodes: &Nodes| -> u64 {
        sources.clone().map(|place| metric(nodes, place, "snapshot_served_bytes_total")).sum()
    };
    let served_before = served(&nodes);
    nodes.kill(victim);
    assert_eq!(inspect_field(&data, "superblock", "log_start lsn"), start);
    let kept_items = trees(&data, 0).values().map(|tree| tree.items).max().unwrap();
    assert!(kept_items > 20, "the checkpoint has a partition of the quiet table");
    let log = log_path(&data, 0);
    flip(&log, start % log.metadata().unwrap().len() + 30);
    nodes.restart(victim);
    wait_for("counted", || metric(&nodes, victim, "damage_log_ranges_total") == 1);
    nodes.wait_until_whole(3);
    wait_for("replaced", || metric(&nodes, victim, "damage_members_lost") == 0);
    let after = identities(&nodes, victim);
    assert!(after.iter().all(|id| !before.contains(id)), "{before:?} {after:?}");
    assert_eq!(after.len(), before.len());
    // The victim kept the items of its checkpoint, and got the later writes from the other nodes' WALs.
    let copied = served(&nodes) - served_before;
    assert!(copied < kept_items * FILLER_BYTES / 2, "{copied} bytes were copied");
    let written = load.end().await;
    check(&table, &written).await;
    check_filler(&table, FILLER).await;
    check_filler(&quiet, FILLER).await;
    // A table that is made now has its three members, too.
    let later = create(&client, "later", 2).await;
    nodes.wait_until_whole(3);
    let load = Load::begin(&later, 10);
    tokio::time::sleep(Duration::from_millis(300)).await;
    check(&later, &load.end().await).await;
    stop_equal(nodes);
    assert_eq!(inspect_field(&data, "superblock", "logs_lost"), 1);
}

/// Of the members on a node's shard 0.
fn identities(nodes: &Nodes, place: usize) -> Vec<u64> {
    let groups = nodes.members();
    let members = groups.values().flatten().filter(|(at, _)| *at == place);
    // On equal nodes, the members of a group share a shard number.
    let members = members.filter(|(_, it)| it["members"][0][0].as_u64().unwrap() % 256 == 0);
    members.map(|(_, member)| member["member"].as_u64().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_keeps_the_tables_of_a_standalone_node_whose_table_list_is_corrupt() {
    let Some(dir) = scratch() else { return };
    let data = dir.path().join("standalone");
    let connect =
        async |node: &Node| Client::connect(node.native(), ClientConfig::default()).await.unwrap();
    let items = Vec::from_iter((0..20).map(|id| Item::new().with("id", id.to_string())));
    let node = Node::dev(&data, &[]);
    let table = create(&connect(&node).await, "ledger", 3).await;
    for item in &items {
        put_patiently(&table, item).await;
    }
    node.stop();
    let (_, list) = trees(&data, 0).pop_first().expect("the system group has the lowest id");
    flip(&data.join("shard-0/pages"), list.root * BLOCK_BYTES as u64 + 100);

    std::fs::write(data.join("recovered.txt"), "the report of an earlier recovery").unwrap();
    let report = stdout(&forebay(&["recover", "--yes", text(&data)]));
    assert!(report.starts_with(&std::fs::read_to_string(data.join("recovered.txt")).unwrap()));
    for words in
        ["the table list is corrupt", "table ledger: 3 partition", "its settings are unknown"]
    {
        assert!(report.contains(words), "{report}");
    }
    let node = Node::dev(&data, &[]);
    let table = connect(&node).await.table("ledger").await.unwrap();
    for item in &items {
        assert_eq!(table.get(item).consistent(true).send().await.unwrap().as_ref(), Some(item));
    }
    node.stop();
}
