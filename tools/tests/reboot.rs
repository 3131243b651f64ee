//! A node that reboots while the cluster has a spare one.

use std::time::Instant;

use forebay_core::item::Item;

use crate::support::nodes::{Layout, Nodes, members_of, metric, wait_for};
use crate::support::scratch;
use crate::support::writers::{create, put_patiently};

const ITEMS: u64 = 100;
const ITEM_BYTES: u64 = 50_000;

async fn fill_three_and_add_spare(nodes: &Nodes, partitions: u32) {
    nodes.init(3);
    let table = &create(&nodes.connect_to(0..3).await, "items", partitions).await;
    let text = "x".repeat(ITEM_BYTES as usize);
    for id in 0..ITEMS {
        put_patiently(table, &Item::new().with("id", id.to_string()).with("text", text.as_str()))
            .await;
    }
    let [first, spare] = [0, 3].map(|node| nodes.natives[node].to_string());
    assert!(nodes.admin(&["join", &spare, "--node", &first]).status.success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_absent_node_gets_log_replicas_and_its_place_back_without_a_copy() {
    let Some(dir) = scratch() else { return };
    let layout = Layout::with_shards(&[1; 4]).lines("checkpoint_seconds = 1\n");
    let mut nodes = layout.sections("rebuild_after_seconds = 600\n").start(dir.path());
    fill_three_and_add_spare(&nodes, 1).await;
    nodes.wait_until_equal();
    let in_memory = |node| {
        metric(&nodes, node, "overlay_active_bytes") + metric(&nodes, node, "overlay_frozen_bytes")
    };
    let is_logged = |node| metric(&nodes, node, "log_entry_bytes_total") >= ITEMS * ITEM_BYTES;
    wait_for("checkpointed", || (0..3).all(|node| is_logged(node) && in_memory(node) < ITEM_BYTES));
    let (absent, spare) = (2, 3);
    nodes.end(absent);
    nodes.wait_until("stood in for", |leader| {
        members_of(leader).iter().any(|(node, _)| *node == spare)
    });
    nodes.wait_for("caught up", |groups| {
        let is_even = |all: &Vec<(usize, serde_json::Value)>| {
            all.len() == 3
                && all
                    .iter()
                    .all(|(_, it)| it["chosen_slot"].as_u64().unwrap() == all[0].1["chosen_slot"])
        };
        groups.values().all(is_even).then_some(())
    });
    nodes.restart(absent);
    nodes.wait_until_whole(3);
    nodes.wait_until("as before", |leader| {
        members_of(leader).iter().any(|(node, _)| *node == absent)
    });
    let copied: u64 = (0..4).map(|node| metric(&nodes, node, "snapshot_served_bytes_total")).sum();
    let logged = metric(&nodes, spare, "log_entry_bytes_total");
    assert!(copied + logged < ITEMS * ITEM_BYTES / 20, "{copied} bytes copied, {logged} logged");
    nodes.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn after_the_delay_the_rebuilds_of_all_shards_share_the_nodes_budget() {
    let Some(dir) = scratch() else { return };
    let layout = Layout::with_shards(&[2; 4]).lines("rebuild_bytes_per_second = \"1MiB\"\n");
    let mut nodes = layout.sections("rebuild_after_seconds = 7\n").start(dir.path());
    fill_three_and_add_spare(&nodes, 2).await;
    let killed = Instant::now();
    nodes.kill(2);
    nodes.wait_until_whole(3);
    // A slow machine only adds to this: the delay, and over 4 MiB before each shard's last response.
    assert!(killed.elapsed().as_secs() >= 7 + 4, "{:?}", killed.elapsed());
    nodes.stop();
}
