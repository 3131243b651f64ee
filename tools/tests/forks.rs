//! Data directories that are put back or recovered under an archive, and a deletion while the archive is away.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use forebay_core::archive::Claim;
use forebay_core::table::{KeySchema, KeyType, Projected, StreamView};
use forebay_net::client::{Client, ClientConfig, Item, StreamStart};
use forebay_net::definitions::Definitions;

use crate::archive::{run_well, wait_until_archived};
use crate::support::nodes::{Layout, Nodes, PATIENCE, wait_for};
use crate::support::process::{Node, code, forebay, smallest_config, stderr};
use crate::support::writers::{create, delete, put_patiently, repeat};
use crate::support::{scratch, text};

const KEYS: [&str; 3] = ["shared", "original", "copy"];

fn section(dir: &Path) -> String {
    format!("[archive]\nurl = {:?}\ninterval_seconds = 0.5\n", dir.join("archive"))
}

/// The configuration of a standalone node with the data directory `name`.
fn standalone(dir: &Path, name: &str) -> PathBuf {
    let file = dir.join(format!("{name}.toml"));
    smallest_config(&file, &dir.join(name), 1);
    fs::write(&file, fs::read_to_string(&file).unwrap() + &section(dir)).unwrap();
    file
}

fn on(node: &Node, command: &[&str]) -> String {
    run_well(command, &["--node", &node.native().to_string()])
}

/// For a command that can be repeated. A node that a busy machine suspends past its lease closes its connections.
fn patiently(command: &[&str]) -> String {
    let mut printed = String::new();
    wait_for("done", || {
        let output = forebay(command);
        eprint!("{}", stderr(&output));
        printed = String::from_utf8_lossy(&output.stdout).into_owned();
        code(&output) == 0
    });
    printed
}

fn patiently_on(node: &Node, command: &[&str]) -> String {
    patiently(&[command, &["--node", &node.native().to_string()]].concat())
}

/// Returns a second whose restore has the key.
fn put_and_archive(node: &Node, key: &str) -> String {
    patiently_on(node, &["put", "orders", &format!(r#"{{"id":"{key}"}}"#)]);
    wait_until_archived("orders", &["--node", &node.native().to_string()]).1.to_string()
}

/// Which of [`KEYS`] a restore has.
fn restored(node: &Node, options: &[&str]) -> Vec<&'static str> {
    let name = format!("restored-{}", rand::random::<u32>());
    on(node, &[&["restore", "orders", "--to", &name], options].concat());
    let items = patiently_on(node, &["scan", &name]);
    KEYS.into_iter().filter(|key| items.contains(key)).collect()
}

fn forks(node: &Node) -> Vec<serde_json::Value> {
    let status: serde_json::Value =
        serde_json::from_str(&patiently_on(node, &["archive", "status", "--json"])).unwrap();
    status["forks"].as_array().unwrap().clone()
}

#[test]
#[cfg_attr(quick, ignore = "slow")]
fn a_directory_that_is_put_back_archives_to_a_new_folder() {
    let Some(dir) = scratch() else { return };
    let [original, copy] = ["original", "copy"].map(|name| standalone(dir.path(), name));
    let node = Node::configured(&original);
    on(&node, &["tables", "create", "orders", "--key", "id:S"]);
    put_and_archive(&node, "shared");
    node.stop();
    for name in ["copy", "early"] {
        assert!(
            Command::new("cp")
                .args(["-a", "original", name])
                .current_dir(dir.path())
                .status()
                .unwrap()
                .success()
        );
    }
    let early = Node::configured(&standalone(dir.path(), "early"));
    wait_for("a fork, although it uploads first", || forks(&early).len() == 1);
    early.stop();
    let node = Node::configured(&original);
    let abandoned = put_and_archive(&node, "original");
    on(&node, &["backup", "create", "orders", "before"]);
    assert!(forks(&node).is_empty(), "a restart is no fork");
    node.stop();

    let node = Node::configured(&copy);
    put_and_archive(&node, "copy");
    assert_eq!(restored(&node, &[]), ["shared", "copy"]);
    assert_eq!(restored(&node, &["--backup", "before"]), ["shared", "original"]);
    let refusal = |command: &[&str]| {
        stderr(&forebay(&[command, &["--node", &node.native().to_string()]].concat()))
    };
    assert!(refusal(&["backup", "delete", "orders", "before", "--yes"]).contains("before a fork"));
    let folder = forks(&node)[0]["cluster"].as_str().unwrap().to_owned();
    assert!(
        refusal(&["restore", "orders", "--to", "other", "--time", &abandoned]).contains(&folder)
    );
    assert_eq!(restored(&node, &["--cluster-id", &folder]), ["shared", "original"]);
    assert!(refusal(&["archive", "adopt", &folder]).contains("--yes"));
    patiently_on(&node, &["archive", "adopt", &folder, "--yes"]);
    wait_for("deleted", || {
        refusal(&["backup", "delete", "orders", "before", "--yes"]);
        !patiently_on(&node, &["backup", "list"]).contains("before")
    });
    node.stop();
    run_well(&["archive", "verify"], &["--archive", text(&dir.path().join("archive"))]);
}

/// The fourth node has no replica of the system group, and lacks some partitions.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[cfg_attr(quick, ignore = "slow")]
async fn a_recovered_copy_keeps_its_tables_definitions_and_leaves_the_originals_archive_alone() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Layout::with_shards(&[1; 4]).sections(&section(dir.path())).start(dir.path());
    nodes.init(4);
    let table = create(&nodes.connect_patiently().await, "orders", 4).await;
    let schema = KeySchema::partition_only("size", KeyType::N);
    let add_index = || async {
        if !table.indexes().await?.is_empty() {
            return Ok(());
        }
        table.add_index("by-size", schema.clone(), Projected::KeysOnly).await
    };
    repeat(add_index).await.unwrap();
    repeat(|| table.set_stream_view(Some(StreamView::KeysOnly))).await.unwrap();
    table.wait_for_index("by-size", |_| {}).await.unwrap();
    patiently_on(nodes.node(0), &["put", "orders", r#"{"id":"shared"}"#]);
    let capacity = |node: &Node, more: &[&str]| {
        let native = node.native().to_string();
        patiently(&[&["admin", "table", "--node", native.as_str(), "orders"][..], more].concat())
    };
    capacity(nodes.node(0), &["--on-demand"]);
    repeat(|| table.set_ttl(Some("last-change"))).await.unwrap();
    let before = wait_until_archived("orders", &["--node", &nodes.natives[0].to_string()]).1;
    wait_for("saved", || {
        let saved = Definitions::read(&nodes.data_dir(3)).tables;
        saved.values().any(|item| String::from_utf8_lossy(item).contains("last-change"))
    });
    nodes.kill(3);
    assert!(
        run_well(&["recover", "--yes", text(&nodes.data_dir(3))], &[])
            .contains("was on other nodes")
    );
    nodes.restart_elsewhere(3);

    let (original, copy) = (nodes.node(0), nodes.node(3));
    // The first writes reach the stream, also those to the lost partitions.
    let recovered = connect(copy).await.table("orders").await.unwrap();
    let mut early = Vec::from_iter((0..24).map(|it| Item::new().with("id", it.to_string())));
    futures_util::future::join_all(early.iter().map(|it| put_patiently(&recovered, it))).await;
    put_and_archive(copy, "copy");
    put_and_archive(original, "original");
    assert_eq!(restored(original, &[]), ["shared", "original"]);
    let latest = restored(copy, &[]);
    assert!(latest.contains(&"copy") && !latest.contains(&"original"), "{latest:?}");
    assert_eq!(restored(copy, &["--time", &before.to_string()]), ["shared"]);
    assert_eq!((forks(original).len(), forks(copy).len()), (0, 1));

    let mut follower = recovered.follow(StreamStart::Oldest).await.unwrap();
    while !early.is_empty() {
        let next = tokio::time::timeout(PATIENCE, follower.next()).await.expect("a record");
        let key = next.unwrap().unwrap().key;
        early.retain(|it| *it != key);
    }
    assert_eq!(recovered.ttl().await.unwrap().as_deref(), Some("last-change"));
    assert_eq!(recovered.stream_view().await.unwrap(), Some(StreamView::KeysOnly));
    assert_eq!(recovered.indexes().await.unwrap()[0].name, "by-size");
    assert!(capacity(copy, &[]).contains("demand"));
    nodes.stop();
}

/// Three nodes whose table has an archived item, and their folder in the archive.
fn archived_cluster(dir: &Path) -> (Nodes, PathBuf) {
    let nodes = Layout::of(3).sections(&section(dir)).start(dir);
    nodes.init(3);
    on(nodes.node(0), &["tables", "create", "orders", "--key", "id:S"]);
    put_and_archive(nodes.node(0), "shared");
    nodes.wait_until_equal();
    let mut folders = fs::read_dir(dir.join("archive")).unwrap().map(|it| it.unwrap().path());
    (nodes, folders.find(|it| it.join("claims").exists()).unwrap())
}

/// Runs `admin recover` on node 0, and returns whether the recovery was recorded in `folder`.
fn recover_first_node(nodes: &Nodes, folder: &Path) -> bool {
    let [second, third] = [1, 2].map(|place| nodes.natives[place].to_string());
    patiently_on(nodes.node(0), &["admin", "recover", "--yes", "--lost", &second, &third]);
    let mut tables = fs::read_dir(folder.join("tables")).unwrap();
    tables.any(|it| it.unwrap().path().join("recoveries").exists())
}

/// Stores a claim that the cluster does not know. It follows all that a test's cluster makes.
fn put_unknown_claim(folder: &Path, number: u64) {
    let claim = Claim { number: 1_000_000 + number, token: 1, micros: 1 };
    fs::write(folder.join("claims").join(claim.to_string()), "").unwrap();
}

#[test]
#[cfg_attr(quick, ignore = "slow")]
fn a_recovery_that_is_rehearsed_on_copied_files_does_not_hide_the_originals_later_writes() {
    let Some(dir) = scratch() else { return };
    let (mut nodes, folder) = archived_cluster(dir.path());
    (0..3).for_each(|place| nodes.kill(place));
    let (data, original) = (nodes.data_dir(0), dir.path().join("original"));
    fs::rename(&data, &original).unwrap();
    assert!(Command::new("cp").arg("-a").args([&original, &data]).status().unwrap().success());
    nodes.restart(0);
    assert!(!recover_first_node(&nodes, &folder));
    put_and_archive(nodes.node(0), "copy");
    assert_eq!(restored(nodes.node(0), &[]), ["shared", "copy"]);
    nodes.kill(0);

    fs::remove_dir_all(&data).unwrap();
    fs::rename(&original, &data).unwrap();
    (0..3).for_each(|place| nodes.restart(place));
    put_and_archive(nodes.node(0), "original");
    assert_eq!(restored(nodes.node(0), &[]), ["shared", "original"]);
    assert!(forks(nodes.node(0)).is_empty());
    nodes.stop();
}

/// The files of a disk snapshot do not show that they are copies, so only the original's new claims reveal a rehearsal.
#[test]
#[cfg_attr(quick, ignore = "slow")]
fn a_recovery_takes_the_folder_only_if_no_other_cluster_keeps_claiming_it() {
    for is_rehearsal in [false, true] {
        let Some(dir) = scratch() else { return };
        let (mut nodes, folder) = archived_cluster(dir.path());
        (1..3).for_each(|place| nodes.kill(place));
        put_unknown_claim(&folder, 0);
        let is_recorded = std::thread::scope(|scope| {
            let (_running, stopped) = std::sync::mpsc::channel::<()>();
            let folder = &folder;
            scope.spawn(move || {
                let timeout = Err(std::sync::mpsc::RecvTimeoutError::Timeout);
                let mut number = 0;
                while is_rehearsal && stopped.recv_timeout(Duration::from_millis(500)) == timeout {
                    number += 1;
                    put_unknown_claim(folder, number);
                }
            });
            recover_first_node(&nodes, folder)
        });
        put_and_archive(nodes.node(0), "copy");
        assert_eq!((is_recorded, forks(nodes.node(0)).len()), (!is_rehearsal, is_rehearsal.into()));
        nodes.stop();
    }
}

#[tokio::test]
async fn a_recovery_closes_the_streams_old_shards() {
    let Some(dir) = scratch() else { return };
    let data = dir.path().join("data");
    let node = Node::dev(&data, &[]);
    let table = create(&connect(&node).await, "orders", 2).await;
    repeat(|| table.set_stream_view(Some(StreamView::KeysOnly))).await.unwrap();
    put_patiently(&table, &Item::new().with("id", "a")).await;
    table.follow(StreamStart::Oldest).await.unwrap().next().await.unwrap();
    node.stop();
    run_well(&["recover", "--yes", text(&data)], &[]);

    let node = Node::dev(&data, &[]);
    let table = connect(&node).await.table("orders").await.unwrap();
    let mut follower = table.follow(StreamStart::Oldest).await.unwrap();
    repeat(|| table.set_stream_view(None)).await.unwrap();
    assert!(follower.next().await.unwrap().is_some());
    let end = tokio::time::timeout(PATIENCE, follower.next()).await.expect("every shard ends");
    assert_eq!(end.unwrap(), None);
    node.stop();
}

async fn connect(node: &Node) -> Client {
    let config = ClientConfig {
        request_timeout: PATIENCE,
        silence_max: PATIENCE,
        ..ClientConfig::default()
    };
    Client::connect(node.native(), config).await.unwrap()
}

#[tokio::test]
async fn a_table_that_is_deleted_while_the_archive_is_away_keeps_its_last_writes() {
    let Some(dir) = scratch() else { return };
    let (file, [archive, away]) =
        (standalone(dir.path(), "data"), ["archive", "away"].map(|it| dir.path().join(it)));
    let node = Node::configured(&file);
    let client = connect(&node).await;
    let table = create(&client, "orders", 2).await;
    let id = format!("{:016x}", table.description().id.0);
    put_and_archive(&node, "shared");
    fs::rename(&archive, &away).unwrap();
    put_patiently(&table, &Item::new().with("id", "original")).await;
    delete(&client, "orders").await;
    assert_eq!(on(&node, &["tables", "list"]).trim(), "");
    create(&client, "orders", 1).await;
    node.stop();

    // An upload that was under way may have created the directory again.
    let _ = fs::remove_dir_all(&archive);
    fs::rename(&away, &archive).unwrap();
    let node = Node::configured(&file);
    let (retired, native) = (format!("forebay.deleted.{id}"), node.native().to_string());
    wait_for("dropped", || {
        code(&forebay(&["tables", "describe", &retired, "--node", &native])) != 0
    });
    assert_eq!(restored(&node, &["--table-id", &id]), ["shared", "original"]);
    node.stop();
}
