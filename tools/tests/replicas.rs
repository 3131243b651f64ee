//! A real cluster in which one member's state differs from the others', under checksums that are all right:
//! it is found while the nodes serve, named, and made good.

use std::collections::BTreeMap;
use std::path::Path;

use forebay_core::ids::ShardId;
use forebay_core::item::Item;
use forebay_core::time::Nanos;
use forebay_net::node::config::NodeConfig;
use forebay_storage::block::{BLOCK_BYTES, BlockBuf};
use forebay_storage::directory::{DataDirectory, Request};
use forebay_storage::log::LogConfig;
use forebay_storage::store::{self, BlockingDisk, Opened, StoreConfig};

use crate::support::nodes::{Layout, Nodes, metric, wait_for};
use crate::support::process::{forebay, stdout};
use crate::support::writers::{create, put_patiently};
use crate::support::{scratch, text};

/// Puts an item that nobody has written into the largest state of a node that does not run. Everything on
/// its disk is as if it belonged there.
fn forge(data: &Path) {
    let request = Request {
        defaults: NodeConfig::NEW_DIRECTORY,
        shards: None,
        log_segment_bytes: None,
        log_segments: None,
        log: LogConfig::standard(ShardId(0), 0),
    };
    let directory = DataDirectory::open_or_create(data, &request, &mut |_| {}).unwrap();
    let mut log = LogConfig::standard(ShardId(0), directory.log_id());
    log.segment_bytes = directory.geometry().log_segment_bytes;
    log.segments = directory.geometry().log_segments;
    let config = StoreConfig {
        overlay_generation_bytes: 16 << 20,
        cache_bytes: 16 << 20,
        checkpoint_interval_nanos: Nanos::PER_SECOND,
        overlay_fill_percent: 75,
        marker_nanos: Nanos::PER_MILLI,
        ..StoreConfig::new(log)
    };
    let mut disk = directory.open_shard(ShardId(0)).unwrap();
    let blocks = config.log.batch_bytes_max as usize / BLOCK_BYTES;
    let buffers = (0..config.log.buffers_wanted()).map(|_| BlockBuf::zeroed(blocks)).collect();
    let (node, mut now) = (directory.node_id(), Nanos(Nanos::PER_SECOND));
    let opened = store::open(config, node, buffers, &mut disk, now, 1, &mut |_| {});
    let Opened { mut store, .. } = opened.unwrap();
    let groups = store.groups.members().map(|(group, _, _)| group);
    let largest = groups.max_by_key(|group| store.groups.stats(*group).items).unwrap();
    assert!(store.groups.stats(largest).items > 0, "a checkpoint has the table's items");
    assert!(store.forge(largest, b"\0forged\0\0\x01x", b"forged"));
    store.close();
    let mut ops = Vec::new();
    while !store.is_closed() {
        now = now + Nanos::PER_MILLI;
        store.turn(now, &mut ops);
        for op in ops.drain(..) {
            store.disk_done(disk.carry_out(op), now);
        }
        assert_eq!(store.failure(), None);
    }
}

/// The digests of the groups' trees in a stopped node's directory.
fn digests(data: &Path) -> BTreeMap<String, String> {
    let shown = stdout(&forebay(&["inspect", "tree", text(data)]));
    let (mut group, mut found) = (String::new(), BTreeMap::new());
    for line in shown.lines() {
        if let Some(rest) = line.strip_prefix("group ") {
            group = rest.split(':').next().unwrap().to_owned();
        } else if let Some((_, digest)) = line.split_once(", digest ") {
            found.insert(group.clone(), digest.to_owned());
        }
    }
    // The catalog's own tree comes before all groups.
    found.remove("");
    found
}

/// Of all nodes that run.
fn sum(nodes: &Nodes, name: &str) -> u64 {
    (0..3).filter(|place| nodes.runs(*place)).map(|place| metric(nodes, place, name)).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_state_that_differs_is_named_and_replaced_while_the_nodes_serve() {
    let Some(dir) = scratch() else { return };
    let lines = "checkpoint_seconds = 1\ncompare_seconds = 1\n";
    let mut nodes = Layout::of(3).lines(lines).start(dir.path());
    nodes.init(3);
    let client = nodes.connect().await;
    let table = create(&client, "ledger", 1).await;
    for number in 0..100 {
        let item = Item::new().with("id", format!("{number}")).with("text", "some words");
        put_patiently(&table, &item).await;
    }
    nodes.wait_until_equal();
    // Each group was compared since.
    let before = sum(&nodes, "digests_compared_total");
    wait_for("compared", || sum(&nodes, "digests_compared_total") >= before + 4);
    assert_eq!(sum(&nodes, "digests_different_total"), 0);
    let shown = stdout(&nodes.admin(&["groups", "--node", &nodes.node(0).native().to_string()]));
    assert!(shown.contains("3 same, "), "{shown}");

    let victim = (nodes.leader("ledger") + 1) % 3;
    let data = nodes.data_dir(victim);
    nodes.kill(victim);
    forge(&data);
    let forged = digests(&data);
    // With one other member nobody can tell who is wrong, and nobody's state is touched.
    let third = 3 - victim - nodes.leader("ledger");
    nodes.kill(third);
    nodes.restart(victim);
    wait_for("found", || sum(&nodes, "groups_undecided") > 0);
    assert_eq!(sum(&nodes, "damage_members"), 0);
    nodes.restart(third);
    wait_for("replaced", || {
        metric(&nodes, victim, "snapshots_installed_total") > 0
            && metric(&nodes, victim, "damage_members") == 0
    });
    nodes.wait_until_equal();
    let dirs: Vec<_> = (0..3).map(|place| nodes.data_dir(place)).collect();
    let named = format!("the replica at {}", nodes.node(victim).native());
    let said = nodes.stop();
    let own = said.iter().any(|(place, said)| *place == victim && said.contains(&named));
    assert!(own, "{said:?}");
    let trees: Vec<_> = dirs.iter().map(|data| digests(data)).collect();
    assert!(trees[0].len() >= 2 && trees.iter().all(|tree| *tree == trees[0]), "{trees:?}");
    assert_ne!(trees[0], forged, "it was another one");
}
