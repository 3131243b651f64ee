//! Three-node clusters of `forebay node` that were killed after they had removed a node, while one replica of each
//! group lagged.
//!
//! Unlike `forebay dev`, these nodes store their list of nodes. The tests run in a network namespace, because the
//! stored list fixes the ports.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::Path;

use forebay_core::item::Item;
use forebay_core::table::{KeySchema, KeyType};
use forebay_core::version::ClusterVersion;
use forebay_net::client::Table;

use super::expected::{Expected, digest, key_of};
use super::write::pack;
use super::{format_of, stored, tarballs, unpack};
use crate::directory_check::alone;
use crate::support::nodes::{Layout, Nodes, members_of, wait_for, wait_for_checkpoint};
use crate::support::process::{code, refused};
use crate::support::released;
use crate::support::servers::Servers;
use crate::support::writers::{create, delete, put_patiently, repeat};

const CASE: &str = "nodes-killed";
const TABLE: &str = "ledger";
/// The node that was killed before the last writes.
const LAGGING: usize = 1;

/// Nodes of two shards at the stored addresses.
fn prepare(count: usize, dir: &Path) -> Nodes {
    let lines = "log_segment_bytes = \"16MiB\"\nlog_segments = 4\ncheckpoint_seconds = 2\n";
    let mut nodes = Layout::with_shards(&vec![2; count]).lines(lines).prepare(dir);
    for place in 0..count {
        let at = |port: u16| SocketAddr::from(([127, 0, 0, 1], port + 10 * place as u16));
        (nodes.natives[place], nodes.peers[place]) = (at(4700), at(4800));
    }
    nodes
}

/// Writes the items with these numbers, deletes every seventh of them, and records the result.
async fn write_items(table: &Table, numbers: Range<u64>, expected: &mut Expected) {
    let (schema, items) = expected.0.get_mut(TABLE).expect("it was created");
    for number in numbers.clone() {
        let key = Item::new().with("id", format!("item-{number}"));
        let item = key.clone().with("round", numbers.start).with("body", "v".repeat(300));
        put_patiently(table, &item).await;
        let is_deleted = (number - numbers.start).is_multiple_of(7);
        if is_deleted {
            repeat(|| table.delete(&key).send()).await.expect("it is deleted");
        }
        items.insert(key_of(schema, &key), vec![(!is_deleted).then(|| digest(&item))]);
    }
}

/// Format 1 does not mark a directory as a cluster's. Its node list shows that, and so do its replicas.
fn check_that_it_cannot_run_alone(dir: &Path, data: &Path) {
    let command = ["node", "--config", &alone(dir, data)];
    refused(&command, 2, &["belongs to cluster"]);
    let (list, aside) = (data.join("cluster.json"), dir.join("cluster.json"));
    std::fs::rename(&list, &aside).unwrap();
    refused(&command, 2, &["belongs to a cluster", "cannot serve as a standalone node"]);
    std::fs::rename(&aside, &list).unwrap();
}

/// Without the operator's consent, a node changes none of its files.
fn check_that_it_needs_the_flag(nodes: &mut Nodes) {
    let data = nodes.data_dir(0);
    let files = ["node.toml", "cluster.json", "shard-0/log"];
    let read = || files.map(|file| std::fs::read(data.join(file)).unwrap());
    let before = read();
    let (status, said) = nodes.try_start_as(0, "a").unwrap_err();
    assert!(status.code() == Some(2) && said.contains("--offline-upgrade"), "{status}: {said}");
    assert!(read() == before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn the_killed_nodes_of_every_release_open_whole() {
    let Some(_namespace) = Servers::enter() else { return };
    for tarball in tarballs(CASE) {
        println!("{}", tarball.display());
        let dir = tempfile::tempdir_in(std::env::current_dir().unwrap()).unwrap();
        let mut expected = unpack(&tarball, dir.path());
        let (mut nodes, format) = (prepare(3, dir.path()), format_of(&tarball));
        if format == ClusterVersion::FIRST {
            check_that_it_cannot_run_alone(dir.path(), &nodes.data_dir(0));
        }
        if format < ClusterVersion::OLDEST {
            check_that_it_needs_the_flag(&mut nodes);
            nodes.arguments.push("--offline-upgrade");
        }
        (0..3).for_each(|place| nodes.restart(place));
        expected.check(&nodes.connect_patiently().await).await;
        nodes.wait_until_equal();
        assert_eq!([0, 1, 2].map(|it| nodes.format(it)), [format.max(ClusterVersion::OLDEST); 3]);

        // Later starts need no flag. Without node 0, every quorum includes the node that has lagged.
        (0..3).for_each(|place| nodes.kill(place));
        nodes.arguments.clear();
        [LAGGING, 2].into_iter().for_each(|place| nodes.restart(place));
        let client = nodes.connect_patiently().await;
        let table = repeat(|| client.table(TABLE)).await.expect("it is there");
        write_items(&table, 130..150, &mut expected).await;
        expected.check(&client).await;
        nodes.stop();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "writes the stored directories anew, with the release that FOREBAY_RELEASED names"]
async fn write_the_directories() {
    let Some(_namespace) = Servers::enter() else { return };
    let dir = std::env::current_dir().unwrap();
    let mut nodes = prepare(4, &dir);
    nodes.operator = Some(released("forebay"));
    nodes.programs.fill(nodes.operator.clone());
    (0..4).for_each(|place| nodes.restart(place));
    let names: Vec<String> = nodes.natives.iter().map(ToString::to_string).collect();
    nodes.init(4);
    let client = nodes.connect_to(0..1).await;
    let table = create(&client, TABLE, 4).await;
    create(&client, "gone", 2).await;
    let schema = KeySchema::partition_only("id", KeyType::S);
    let mut expected = Expected(BTreeMap::from([(TABLE.to_owned(), (schema, BTreeMap::new()))]));
    write_items(&table, 0..80, &mut expected).await;

    nodes.kill(3);
    wait_for("removed", || code(&nodes.admin(&["forget", &names[3], "--node", &names[0]])) == 0);
    nodes.wait_until("rebuilt", |leader| {
        let members = members_of(leader);
        members.len() == 3 && members.iter().all(|(at, keeps)| *at != 3 && keeps == "storage")
    });
    delete(&client, "gone").await;
    write_items(&table, 60..120, &mut expected).await;
    wait_for_checkpoint(&nodes, LAGGING, 1);
    nodes.kill(LAGGING);
    write_items(&table, 100..140, &mut expected).await;
    for place in [0, 2] {
        nodes.kill(place);
    }

    let case = stored().join(format!("format-{}", nodes.format(0))).join(CASE);
    std::fs::write(case.with_extension("items"), expected.to_text()).unwrap();
    pack(&dir, &["data-0", "data-1", "data-2"], &case.with_extension("tar.xz"));
}
