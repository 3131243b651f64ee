//! Data directories that released programs wrote open whole in this one.
//!
//! ```text
//!   FORMAT/CASE.tar.xz ── unpack ──► start ──► everything in CASE.items is there, nothing else
//!                                      ▲                 │ a write more
//!                                      └──── stop ◄──────┘
//! ```
//!
//! README.md beside this file says how the directories were made, and how the next format gets its own.

mod archive;
mod backlog;
mod expected;
mod features;
mod games;
mod nodes;
mod notes;
mod placement;
mod records;
mod regions;
mod security;
mod sparse;
mod transactions;
mod trees;
mod write;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use expected::{Expected, digest, key_of};
use forebay_core::expression::UpdateExpression;
use forebay_core::item::{Item, Value};
use forebay_core::table::{KeySchema, KeyType};
use forebay_core::testing::or_soak;
use forebay_core::version::ClusterVersion;
use forebay_net::client::{Client, ClientConfig, Scan};
use placement::Placement;

use crate::support::process::{Node, piped, smallest_config};
use crate::support::writers::{create_with, put_patiently, read_patiently, repeat};
use crate::support::{self, scratch, text};

/// How a directory was written.
#[derive(Clone, Copy, Debug)]
struct Case {
    name: &'static str,
    /// Of a new directory. Several are one process of `forebay dev`, one is `forebay node`.
    nodes: u16,
    shards: u16,
    /// By SIGKILL under writes, not by SIGTERM.
    killed: bool,
}

const LONE_CLOSED: Case = Case { name: "lone-closed", nodes: 1, shards: 2, killed: false };
const LONE_KILLED: Case = Case { name: "lone-killed", nodes: 1, shards: 1, killed: true };
const CLUSTER_CLOSED: Case = Case { name: "cluster-closed", nodes: 4, shards: 1, killed: false };
const CLUSTER_KILLED: Case = Case { name: "cluster-killed", nodes: 4, shards: 1, killed: true };

/// Where the formats' directories are.
fn stored() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/stored")
}

/// The case's tarball of each format that has one.
fn tarballs(case: &str) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(stored()).unwrap().map(|it| it.unwrap().path().join(case));
    let paths = paths.flat_map(|path| ["tar.gz", "tar.xz"].map(|it| path.with_extension(it)));
    let found: Vec<_> = paths.filter(|it| it.exists()).collect();
    assert!(!found.is_empty(), "no stored directory is called {case}");
    found
}

/// Returns the items that the unpacked directories must have.
fn unpack(tarball: &Path, dir: &Path) -> Expected {
    let mut tar = Command::new("tar");
    tar.args(["-xf", text(tarball)]).arg("-C").arg(dir);
    assert!(tar.status().expect("tar is there").success(), "{}", tarball.display());
    let items = std::fs::read_to_string(tarball.with_extension("").with_extension("items"));
    Expected::parse(&items.expect("what must be there"))
}

fn format_of(tarball: &Path) -> ClusterVersion {
    let number = tarball.parent().and_then(|it| text(it).rsplit_once('-')?.1.parse().ok());
    ClusterVersion(number.expect("a directory format-N"))
}

impl Case {
    /// Serves the data in `dir`, with the smallest geometry that a program takes. New data gets an archive.
    fn start(self, program: Command, dir: &Path) -> Node {
        self.start_with(program, dir, "1")
    }

    fn start_with(self, mut program: Command, dir: &Path, checkpoint_seconds: &str) -> Node {
        let data = dir.join("data");
        program.current_dir(dir);
        if self.nodes == 1 {
            let file = dir.join("forebay.toml");
            smallest_config(&file, &data, self.shards);
            let interval = format!("checkpoint_seconds = {checkpoint_seconds}");
            let mut text = std::fs::read_to_string(&file)
                .unwrap()
                .replace("checkpoint_seconds = 1", &interval);
            if !data.exists() {
                text += &format!("[archive]\nurl = {:?}\n", archive::URL);
            }
            if dir.join(security::KEY_FILE).exists() {
                text += &format!("[encryption]\nkey_file = {:?}\n", security::KEY_FILE);
            }
            std::fs::write(&file, text).unwrap();
            program.arg("node").arg("--config").arg(file);
        } else {
            program.arg("dev").arg("--data").arg(&data).args(security::key_options(dir));
            if !data.exists() {
                program.args(["--nodes", &self.nodes.to_string(), "--archive", archive::URL]);
            }
            program.args(["--native", "127.0.0.1:0", "--http", "127.0.0.1:0"]);
            program.args(or_soak(&[][..], &["--memory", "256MiB"])).args(["--log", "64MiB"]);
            program.args(["--checkpoint-seconds", checkpoint_seconds]);
        }
        piped(&mut program);
        Node::spawn(program)
    }
}

/// The addresses behind `name=` on the ready line.
fn addresses(node: &Node, name: &str) -> Vec<SocketAddr> {
    node.value(name).split(',').map(|at| at.parse().expect("an address")).collect()
}

/// A connection to each shard.
fn shards(node: &Node) -> impl Iterator<Item = support::client::Client> {
    let connect = |at| support::client::Client::connect(at).expect("it listens");
    let shards_of = |at: SocketAddr| {
        connect(at).ports().into_iter().map(move |port| SocketAddr::new(at.ip(), port))
    };
    let shards: BTreeSet<_> = addresses(node, "native").into_iter().flat_map(shards_of).collect();
    shards.into_iter().map(connect)
}

async fn connect(node: &Node) -> Client {
    let config = support::nodes::patient(ClientConfig::default());
    Client::connect(&addresses(node, "native")[..], config).await.expect("it serves")
}

async fn all_items(scan: Scan<'_>) -> Vec<Item> {
    let (mut pages, mut items) = (scan.consistent(true).items(), Vec::new());
    while let Some(item) = read_patiently(async || pages.next().await).await {
        items.push(item);
    }
    items
}

/// An item of 32 nested containers, which the first programs took and DynamoDB does not, can be changed
/// elsewhere, and not be stored anew. Leaves it as it was.
async fn updates_the_deepest(client: &Client) {
    let table = client.table("mixed").await.expect("it is there");
    let key = Item::new().with("id", "deepest");
    let before = table.get(&key).send().await.expect("it is read").expect("it is there");
    let update = UpdateExpression::new().set("mark", Value::from(1));
    repeat(|| table.update(&key, update.clone()).send()).await.expect("it is updated");
    let marked = table.get(&key).send().await.expect("it is read").expect("it is there");
    assert_eq!(marked, before.clone().with("mark", 1));
    let update = UpdateExpression::new().remove("mark");
    repeat(|| table.update(&key, update.clone()).send()).await.expect("it is updated");
    let refused =
        repeat(|| table.put(&before).send()).await.expect_err("it is too deep for a new one");
    assert!(refused.to_string().contains("31 maps and lists"), "{refused}");
}

/// Opens the case's directory of every format, twice.
async fn opens_whole(case: Case) {
    for tarball in tarballs(case.name) {
        println!("{}", tarball.display());
        let Some(dir) = scratch() else { return };
        let mut expected = unpack(&tarball, dir.path());
        // Format 1 has no splits, moves or limits, and allowed one more level of nesting.
        let is_first = tarball.starts_with(stored().join("format-1"));
        let placement = (!is_first).then(|| {
            let json = std::fs::read(tarball.with_extension("").with_extension("json"));
            serde_json::from_slice::<Placement>(&json.expect("where it must be")).unwrap()
        });

        let format = format_of(&tarball);
        let has_features = format >= ClusterVersion(10);
        let has_change_log = format >= ClusterVersion(14);
        let dropped = (format >= ClusterVersion(15)).then(|| trees::check(dir.path(), format));
        let has_archive = dir.path().join("archive").exists();
        if has_archive {
            archive::verify(dir.path());
        }
        // The other closed cases wrote one more segment as they stopped.
        let is_idle = case.killed || (case.nodes == 1 && format == ClusterVersion(14));
        if has_change_log && is_idle {
            assert!(archive::relies_on_heartbeat(dir.path()));
        }

        let node = case.start(support::process::command(), dir.path());
        let client = connect(&node).await;
        if format >= ClusterVersion(11) {
            transactions::wait_for_recovery(&client).await;
        }
        expected.check(&client).await;
        placement.iter().for_each(|placement| placement.check(&node));
        if has_features {
            features::check(&node, &client).await;
        }
        if has_change_log {
            backlog::check(&node, &client).await;
        }
        if is_first {
            updates_the_deepest(&client).await;
        }
        // It goes on from there.
        let schema = KeySchema::partition_only("id", KeyType::S);
        let table = create_with(&client, "later", schema.clone(), 3).await;
        let item = Item::new().with("id", "later");
        put_patiently(&table, &item).await;
        let items = BTreeMap::from([(key_of(&schema, &item), vec![Some(digest(&item))])]);
        expected.0.insert("later".to_owned(), (schema, items));
        drop(client);
        node.stop();

        let node = case.start(support::process::command(), dir.path());
        let client = connect(&node).await;
        expected.check(&client).await;
        placement.iter().for_each(|placement| placement.check(&node));
        if has_features {
            features::check(&node, &client).await;
        }
        if format >= ClusterVersion(13) {
            security::check(dir.path(), &node);
            if case.nodes > 1 {
                games::check(&node);
            }
        }
        if let Some(dropped) = dropped {
            notes::check_rows(&node, &client).await;
            notes::check(&client, (case.nodes > 1).then(|| placement::dynamodb_address(&node)))
                .await;
            trees::wait_until_freed(dir.path(), &dropped);
        }
        // A cluster's restores are slow, and the lone nodes' archives have the same formats.
        if has_archive && or_soak(case.nodes == 1 || format >= ClusterVersion(15), true) {
            archive::check_restores(dir.path(), &node, &client).await;
        }
        drop(client);
        node.stop();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn a_lone_nodes_directory_that_was_closed_opens_whole() {
    opens_whole(LONE_CLOSED).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn a_lone_nodes_directory_that_was_killed_opens_whole() {
    opens_whole(LONE_KILLED).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn a_clusters_directories_that_were_closed_open_whole() {
    opens_whole(CLUSTER_CLOSED).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn a_clusters_directories_that_were_killed_open_whole() {
    opens_whole(CLUSTER_KILLED).await;
}
