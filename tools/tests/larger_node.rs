//! A node with more shards than the others joins them, and all its shards help.

use std::collections::BTreeSet;

use crate::support::nodes::{Layout, Nodes, leads};
use crate::support::process::{bench, code, stderr};
use crate::support::scratch;
use crate::support::writers::{Load, check, create};

/// The two shards of the fourth node.
const LARGER: [u64; 2] = [768, 769];

fn wait_until_both_hold(nodes: &Nodes, table: &str) {
    nodes.wait_until_whole(3);
    nodes.wait_for("on both shards", |groups| {
        let members = groups.values().flatten().filter(|(_, member)| member["table"] == table);
        let listed = members.flat_map(|(_, member)| member["members"].as_array().unwrap());
        let shards: BTreeSet<u64> = listed.map(|member| member[0].as_u64().unwrap()).collect();
        LARGER.iter().all(|shard| shards.contains(shard)).then_some(())
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_larger_node_gets_new_groups_and_lost_replicas_on_all_its_shards() {
    let (Some(dir), Some(mut bench)) = (scratch(), bench()) else { return };
    let mut nodes = Layout::with_shards(&[1, 1, 1, 2]).start(dir.path());
    nodes.init(3);
    let before = create(&nodes.connect_to(0..3).await, "before", 6).await;
    let [first, larger] = [0, 3].map(|place| nodes.natives[place].to_string());
    let joined = nodes.admin(&["join", &larger, "--node", &first]);
    assert_eq!(code(&joined), 0, "{}", stderr(&joined));
    let after = create(&nodes.connect().await, "usertable", 6).await;
    wait_until_both_hold(&nodes, "usertable");

    // Clients find a leader on a shard that no other node has.
    nodes.wait_for("led on the further shard", |groups| {
        let is_there = |member: &serde_json::Value| {
            member["members"].as_array().unwrap().iter().any(|it| it[0] == LARGER[1])
        };
        let (place, leader) =
            groups.values().flatten().find(|(_, member)| leads(member) && is_there(member))?;
        let (group, to) = (leader["group"].to_string(), LARGER[1].to_string());
        nodes.admin(&["move-leader", "--node", &first, "--group", &group, "--to", &to]);
        (*place == 3).then_some(())
    });
    let target = format!("forebay://{first}");
    let loaded = bench.args(["load", "--records", "500", "--target", &target]).output().unwrap();
    assert_eq!(code(&loaded), 0, "{}", stderr(&loaded));

    let loads = [Load::begin(&before, 0), Load::begin(&after, 0)];
    nodes.kill(1);
    wait_until_both_hold(&nodes, "before");
    // Members on the further shard are replaced like any others.
    nodes.restart(1);
    nodes.kill(3);
    nodes.wait_until_whole(3);
    for (table, load) in [before, after].iter().zip(loads) {
        check(table, &load.end_whatever().await).await;
    }
    nodes.stop();
}
