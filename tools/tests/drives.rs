//! Nodes with two drives, of which one fills, fails, is not mounted or is lost.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use forebay_core::item::Item;
use forebay_net::client::{Client, ClientConfig};

use crate::support::disk::{FileSystem, SmallDisk};
use crate::support::http::{get, health};
use crate::support::nodes::{Layout, Nodes, wait_for};
use crate::support::process::{Node, code, forebay, refused, stderr, stdout};
use crate::support::writers::{Load, check, create, put_patiently};
use crate::support::{scratch, text};

fn directory(parent: &Path, name: &str) -> PathBuf {
    fs::create_dir(parent.join(name)).unwrap();
    parent.join(name)
}

#[track_caller]
fn run(args: &[&str]) -> String {
    let output = forebay(args);
    assert_eq!(code(&output), 0, "{}", stderr(&output));
    stdout(&output)
}

/// A metric of one shard of the first node.
fn metric(nodes: &Nodes, shard: u16, name: &str) -> u64 {
    nodes.node(0).metric(&format!("forebay_shard_{name}{{shard=\"{shard}\"}}"))
}

fn wait_for_writes(nodes: &Nodes, shard: u16) {
    let before = metric(nodes, shard, "log_entry_bytes_total");
    wait_for("written to", || metric(nodes, shard, "log_entry_bytes_total") > before + 10_000);
}

fn lacks_drive(node: &Node) -> bool {
    health(node.http()).1.iter().any(|why| why == "drive_failed")
}

/// Starts four nodes. The first has its two shards on two small disks, which are returned too.
fn start_with_two_disks(dir: &Path, sections: &str) -> Option<([SmallDisk; 2], Nodes)> {
    let disk = |kind, name| SmallDisk::of(kind, &dir.join(name), 200 << 20);
    let disks = [disk(FileSystem::Xfs, "0.img")?, disk(FileSystem::Ext4, "1.img")?];
    let drives = disks.iter().map(|disk| directory(disk.path(), "data")).collect();
    let nodes = Layout::with_shards(&[2; 4]).drives(vec![drives]).sections(sections).start(dir);
    nodes.init(4);
    Some((disks, nodes))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn a_full_drive_stops_only_its_own_shard_until_it_has_space_again() {
    let Some(dir) = scratch() else { return };
    // The stalled shard keeps its replicas, however long a busy machine takes.
    let keeps_replicas = "rebuild_after_seconds = 600\n";
    let Some(([_first, second], nodes)) = start_with_two_disks(dir.path(), keeps_replicas) else {
        return;
    };
    let table = create(&nodes.connect_patiently().await, "ledger", 8).await;
    nodes.wait_until_whole(3);
    let load = Load::begin(&table, 0);

    let ballast = second.path().join("filler");
    Command::new("fallocate").args(["-l", "1G"]).arg(&ballast).output().unwrap();
    wait_for("full", || (1..1 << 20).contains(&metric(&nodes, 1, "disk_available_bytes")));
    let filler = "x".repeat(100_000);
    // More than the shard's file has room for.
    let fillers = 0..metric(&nodes, 1, "pages_file_bytes") * 3 / 100_000;
    for number in fillers.clone() {
        put_patiently(
            &table,
            &Item::new().with("id", format!("{number}")).with("text", filler.as_str()),
        )
        .await;
    }
    assert!(metric(&nodes, 0, "disk_available_bytes") > 1 << 20);
    wait_for_writes(&nodes, 0);

    fs::remove_file(ballast).unwrap();
    wait_for_writes(&nodes, 1);
    let written = load.end_whatever().await;
    nodes.wait_until_whole(3);
    nodes.wait_until_equal();
    check(&table, &written).await;
    for key in fillers.map(|number| Item::new().with("id", number.to_string())) {
        assert!(table.get(&key).consistent(true).send().await.unwrap().is_some());
    }
    nodes.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn of_two_drives_one_fails_and_is_replaced() {
    let Some(dir) = scratch() else { return };
    let Some(([first, _second], mut nodes)) = start_with_two_disks(dir.path(), "") else { return };
    let client = nodes.connect_patiently().await;
    let table = create(&client, "ledger", 8).await;
    nodes.wait_until_whole(3);
    let load = Load::begin(&table, 0);
    wait_for_writes(&nodes, 0);

    if !first.fail() {
        return;
    }
    wait_for("noticed", || lacks_drive(nodes.node(0)) && metric(&nodes, 0, "members") == 0);
    wait_for_writes(&nodes, 1);
    nodes.wait_until_whole(3);
    create(&client, "later", 4).await;
    nodes.end(0);
    nodes.restart(0);
    assert!(lacks_drive(nodes.node(0)));
    wait_for_writes(&nodes, 1);
    let written = load.end_whatever().await;

    // The mount point stands for the new drive.
    wait_for("unmounted", || {
        Command::new("umount").arg(first.path()).output().unwrap().status.success()
    });
    run(&["replace-drive", text(&directory(first.path(), "data"))]);
    nodes.end(0);
    nodes.restart(0);
    assert!(!lacks_drive(nodes.node(0)));
    nodes.wait_until_whole(3);
    nodes.kill(1);
    nodes.wait_until_whole(3);
    wait_for("used again", || metric(&nodes, 0, "members") > 0);
    check(&table, &written).await;
    nodes.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_start_of_most_nodes_without_their_first_drives_loses_nothing() {
    let Some(dir) = scratch() else { return };
    let of_node = |node| {
        vec![directory(dir.path(), &format!("a{node}")), directory(dir.path(), &format!("b{node}"))]
    };
    let drives = [0, 1].map(of_node);
    let mut nodes = Layout::with_shards(&[2; 3]).drives(drives.to_vec()).start(dir.path());
    nodes.init(3);
    let table = create(&nodes.connect_patiently().await, "ledger", 4).await;
    let load = Load::begin(&table, 0);
    wait_for_writes(&nodes, 0);
    let written = load.end_whatever().await;
    (0..2).for_each(|node| nodes.kill(node));
    for (node, paths) in drives.iter().enumerate() {
        fs::rename(&paths[0], paths[0].with_extension("away")).unwrap();
        fs::create_dir(&paths[0]).unwrap();
        nodes.restart(node);
        assert!(lacks_drive(nodes.node(node)));
    }
    wait_for("linked", || metric(&nodes, 0, "links_up") >= 2);
    for (node, paths) in drives.iter().enumerate() {
        nodes.kill(node);
        // The drives come back at each other's mount points.
        fs::rename(&paths[1], &paths[0]).expect("the mount point is still empty");
        fs::rename(paths[0].with_extension("away"), &paths[1]).unwrap();
        nodes.restart(node);
    }
    nodes.wait_until_whole(3);
    check(&table, &written).await;
    nodes.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn offline_commands_find_the_shards_and_recover_what_one_drive_has() {
    let Some(dir) = scratch() else { return };
    let drives = ["a", "b"].map(|name| directory(dir.path(), name));
    let ([a, b], file) = ([text(&drives[0]), text(&drives[1])], dir.path().join("node.toml"));
    let settings = "shards = 2\nnative = \"127.0.0.1:0\"\nhttp = \"off\"\nmemory = \"64MiB\"\nlog_segments = 4";
    fs::write(&file, format!("data = {drives:?}\n{settings}")).unwrap();
    // Counts the items, and writes them all.
    let serve = async |is_new: bool| {
        let node = Node::configured(&file);
        let client = Client::connect(&[node.native()][..], ClientConfig::default()).await.unwrap();
        let table = if is_new {
            create(&client, "items", 2).await
        } else {
            client.table("items").await.unwrap()
        };
        let mut found = 0;
        for item in (0..60).map(|id| Item::new().with("id", id.to_string())) {
            found += usize::from(table.get(&item).consistent(true).send().await.unwrap().is_some());
            put_patiently(&table, &item).await;
        }
        node.stop();
        found
    };
    serve(true).await;
    run(&["inspect", "tree", b, "--shard", "1"]);
    refused(&["inspect", "tree", a, "--shard", "1"], 2, &["another drive"]);
    assert!(stdout(&forebay(&["check", "--config", text(&file)])).contains("on one file system"));
    refused(&["recover", "--yes", b], 2, &["shard 0 is missing", "--drives-lost"]);
    run(&["recover", "--yes", "--drives-lost", b]);
    run(&["recover", "--undo", b]);
    run(&["recover", "--yes", b, a]);
    assert_eq!(serve(false).await, 60);

    fs::remove_dir_all(a).unwrap();
    refused(&["node", "--config", text(&file)], 17, &["is missing or has failed"]);
    assert!(run(&["recover", "--yes", "--drives-lost", b]).contains("shard 0: MISSING"));
    assert!((1..60).contains(&serve(false).await));
    assert_eq!(serve(false).await, 60);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn under_tls_a_node_without_a_spare_rebuilds_on_its_other_drive_and_gains_a_shard() {
    let Some(dir) = scratch() else { return };
    let drives = ["a", "b"].map(|name| directory(dir.path(), name));
    let layout = Layout::with_shards(&[3, 2, 2]).starting_with(&[2; 3]).secured();
    let mut nodes = layout.drives(vec![drives.to_vec()]).start(dir.path());
    nodes.init(3);
    let table = create(&nodes.connect_patiently().await, "ledger", 4).await;
    let load = Load::begin(&table, 0);
    wait_for_writes(&nodes, 1);
    fs::remove_dir_all(drives[1].join("shard-1")).unwrap();
    wait_for("rebuilt", || metric(&nodes, 0, "members") >= 5);
    nodes.wait_until_whole(3);
    let written = load.end_whatever().await;

    nodes.kill(0);
    nodes.restart(0);
    let lock = drives[1].join("forebay.lock");
    wait_for("released", || fs::File::open(&lock).unwrap().try_lock().is_ok());
    run(&["replace-drive", text(&drives[1])]);
    nodes.kill(0);
    nodes.shape.shards[0] = 3;
    nodes.restart(0);
    assert!(!lacks_drive(nodes.node(0)));
    nodes.wait_until_whole(3);
    nodes.kill(1);
    check(&table, &written).await;
    nodes.stop();
}

#[test]
fn an_idle_group_with_a_replica_on_a_failed_drive_is_at_risk() {
    let Some(dir) = scratch() else { return };
    let drives = ["a", "b"].map(|name| directory(dir.path(), name));
    let nodes = Layout::with_shards(&[2; 3]).drives(vec![drives.to_vec()]).start(dir.path());
    nodes.init(3);
    nodes.wait_until_equal();
    fs::remove_dir_all(drives[0].join("shard-0")).unwrap();
    let reports =
        |node| get(nodes.node(node).http(), "/health").body.contains("does not have its replica");
    wait_for("at risk", || (1..3).any(reports));
    nodes.stop();
}
