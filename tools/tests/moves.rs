//! A node that comes back at other addresses or in another zone is found there.

use forebay_core::item::Item;
use forebay_net::admin::{AdminAnswer, AdminCommand};

use crate::support::nodes::{Nodes, ask, wait_for};
use crate::support::process::stdout;
use crate::support::scratch;
use crate::support::writers::{create, put_patiently};

/// Where the cluster says that its nodes are, as the node in this place knows it.
fn listed(nodes: &Nodes, place: usize) -> Vec<std::net::SocketAddr> {
    match ask(nodes.natives[place], &AdminCommand::Describe) {
        AdminAnswer::Node(node) => {
            node.topology.expect("it is in a cluster").nodes.iter().map(|it| it.native[0]).collect()
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_and_nodes_find_a_node_that_has_moved() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Nodes::start(dir.path(), 3);
    nodes.init(3);
    let table = create(&nodes.connect().await, "items", 1).await;
    let item = |number: u64| Item::new().with("id", format!("{number}"));
    put_patiently(&table, &item(0)).await;
    nodes.end(1);
    nodes.restart_elsewhere(1);
    wait_for("listed", || (0..3).all(|place| listed(&nodes, place) == nodes.natives));
    nodes.wait_until_whole(3);
    // Whoever knows only the others is sent to it.
    let client = nodes.connect_to(2..3).await;
    let table = client.table("items").await.unwrap();
    let (node, shard) = (nodes.natives[2].to_string(), 256.to_string());
    wait_for("handed over", || {
        let members = nodes.members();
        let group = members.iter().find(|(_, all)| all.iter().any(|(_, m)| m["table"] == "items"));
        let group = group.expect("the table has one").0.to_string();
        nodes.admin(&["move-leader", "--node", &node, "--group", &group, "--to", &shard]);
        nodes.leader("items") == 1
    });
    put_patiently(&table, &item(1)).await;
    // The old members of its links are gone with the other two: the third finds it by the list, too.
    nodes.end(2);
    nodes.restart(2);
    nodes.wait_until_whole(3);
    nodes.wait_until_equal();
    nodes.stop();
}

#[test]
fn a_node_that_is_named_by_another_of_its_addresses_stays_where_it_is_listed() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Nodes::start(dir.path(), 3);
    nodes.init(3);
    let listed_at = nodes.natives[1];
    nodes.end(1);
    nodes.natives[1].set_ip([0, 0, 0, 0].into());
    nodes.restart(1);
    nodes.natives[1] = listed_at;
    nodes.wait_until_whole(3);
    let other = format!("127.0.0.2:{}", listed_at.port());
    let cluster = nodes.natives[0].to_string();
    let said = stdout(&nodes.admin(&["join", &other, "--node", &cluster]));
    assert!(said.contains("at index 1"), "{said}");
    assert!((0..3).all(|place| listed(&nodes, place) == nodes.natives));
    nodes.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_changes_its_zone_is_found_there_also_by_one_that_was_away() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Nodes::start(dir.path(), 3);
    nodes.init(3);
    let table = create(&nodes.connect().await, "items", 2).await;
    let item = |number: u64| Item::new().with("id", format!("{number}"));
    put_patiently(&table, &item(0)).await;
    nodes.end(1);
    nodes.end(2);
    nodes.zones[1] = 7;
    nodes.restart(1);
    let all_know = |nodes: &Nodes| {
        let groups = nodes.members();
        let is_known = |(_, member): &(usize, serde_json::Value)| {
            let mut members = member["members"].as_array().unwrap().iter();
            members.any(|member| member[0].as_u64().unwrap() / 256 == 1 && member[1] == 7)
        };
        groups.len() == 3 && groups.values().flatten().all(is_known)
    };
    wait_for("in its zone in every group", || all_know(&nodes));
    // The only one who can tell the third is the one that has moved.
    nodes.end(0);
    nodes.restart(2);
    put_patiently(&table, &item(1)).await;
    wait_for("known to the third", || all_know(&nodes));
    assert!(table.get(&item(0)).send().await.unwrap().is_some());
    nodes.restart(0);
    nodes.wait_until_whole(3);
    nodes.stop();
}
