//! Two clusters that meet: at a reused address, and after `forebay recover --replace`.

use std::net::{SocketAddr, TcpStream};
use std::process::Command;

use forebay_core::identity::{ClusterId, ClusterIdentity};
use forebay_core::item::Item;
use forebay_net::admin::AdminCommand;
use forebay_net::client::{Client, ClientConfig, ClientTls};

use crate::support::nodes::{Layout, Nodes, PATIENCE, ask_on, wait_for};
use crate::support::process::{code, forebay, refused, stderr, stdout};
use crate::support::writers::{create, put_patiently};
use crate::support::{scratch, text};

fn id_at(nodes: &Nodes, place: usize) -> ClusterId {
    let output = nodes.admin(&["id", "--node", &nodes.natives[place].to_string()]);
    stdout(&output).parse().unwrap_or_else(|_| panic!("{}", stderr(&output)))
}

fn recover(nodes: &Nodes, place: usize, flags: &[&str]) {
    let output = forebay(&[&["recover", text(&nodes.data_dir(place))], flags].concat());
    assert_eq!(code(&output), 0, "{}", stderr(&output));
}

fn item(number: u32) -> Item {
    Item::new().with("id", format!("k{number}"))
}

fn count_at(node: SocketAddr) -> usize {
    let output = forebay(&["scan", "orders", "--node", &node.to_string()]);
    assert_eq!(code(&output), 0, "{}", stderr(&output));
    stdout(&output).lines().count()
}

/// A copy is the worst stranger, because it has the same tables and groups.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_at_a_dead_nodes_address_gets_no_write_of_routers_clients_or_commands() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Layout::of(3).with_roles().start(dir.path());
    nodes.init(3);
    let direct = create(&nodes.connect().await, "orders", 6).await;
    nodes.wait_until_whole(3);
    nodes.wait_until_equal();
    let (id, taken) = (id_at(&nodes, 0), nodes.natives[2]);
    nodes.kill(2);
    // Without its old node list, the copy's start cannot notice the original.
    std::fs::remove_file(nodes.data_dir(2).join("cluster.json")).unwrap();
    recover(&nodes, 2, &["--yes"]);
    nodes.restart(2);
    let mut tables = vec![direct];
    for node in [0, 1].map(|place| nodes.node(place)) {
        wait_for("met", || {
            node.metric("forebay_router_foreign_connections_total{thread=\"0\"}") > 0
        });
        let addresses = format!("{taken},{}", node.value("router"));
        let client = Client::connect_to_cluster(id, addresses, ClientConfig::default()).await;
        tables.push(client.unwrap().table("orders").await.unwrap());
    }
    for (table, number) in tables.iter().cycle().zip(0..60) {
        put_patiently(table, &item(number)).await;
    }
    let (id, address) = (id.to_string(), taken.to_string());
    for command in
        [&["delete", "orders", "k1", "--node"][..], &["admin", "finish-upgrade", "--node"]]
    {
        let words = [&["--expect-cluster", &id], command, &[&address]].concat();
        refused(&words, 18, &["belongs to another cluster"]);
    }
    assert_eq!([nodes.natives[0], taken].map(count_at), [60, 0]);
    nodes.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replaced_cluster_stops_when_it_returns_and_stays_stopped_until_it_is_reinstated() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Layout::of(3).secured().start(dir.path());
    nodes.init(3);
    let table = create(&nodes.connect().await, "orders", 2).await;
    put_patiently(&table, &item(1)).await;
    nodes.wait_until_whole(3);
    nodes.wait_until_equal();

    let forged = ClusterIdentity {
        predecessors: vec![id_at(&nodes, 0)],
        ..ClusterIdentity::of(ClusterId([7; 16]))
    };
    let operator = ClientTls::operator_in_directory(&nodes.certificates()).unwrap();
    let stream = operator.wrap(TcpStream::connect(nodes.natives[1]).unwrap()).unwrap();
    let response = format!("{:?}", ask_on(stream, &AdminCommand::Supersede(forged)));
    assert!(response.contains("only a node's certificate"), "{response}");

    // Node 1 runs all along, and node 2 starts later.
    [0, 2].into_iter().for_each(|place| nodes.kill(place));
    recover(&nodes, 0, &["--yes", "--replace"]);
    refused(&["recover", "--yes", text(&nodes.data_dir(0))], 2, &["with --replace"]);
    nodes.restart(0);
    let (status, _, log) = nodes.take(1).end();
    assert!(status.code() == Some(2) && log.contains("recover --reinstate"), "{status}: {log}");
    assert_eq!(nodes.start_to_end(2).0, 2);
    table.get(&item(1)).timeout(PATIENCE).send().await.unwrap();
    assert_eq!(table.client().cluster_id(), Some(id_at(&nodes, 0)));
    put_patiently(&table, &item(2)).await;

    recover(&nodes, 2, &["--yes", "--replace"]);
    let (status, log) = nodes.start_to_end(2);
    assert!(status == 2 && log.contains("from the same cluster"), "{status}: {log}");
    recover(&nodes, 2, &["--undo"]);

    nodes.kill(0);
    for place in [1, 2] {
        let (status, log) = nodes.start_to_end(place);
        assert!(status == 2 && log.contains("has replaced this node's cluster"), "{status}: {log}");
        recover(&nodes, place, &["--reinstate"]);
        nodes.restart(place);
    }
    let old = nodes.connect_patiently().await.table("orders").await.unwrap();
    for (number, is_there) in [(1, true), (2, false)] {
        let found = old.get(&item(number)).consistent(true).send().await.unwrap();
        assert_eq!(found.is_some(), is_there);
    }
    nodes.stop();
}

#[test]
fn a_copy_that_was_recovered_with_replace_does_not_stop_its_running_original() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Nodes::start(dir.path(), 2);
    nodes.init(1);
    (0..2).for_each(|place| nodes.end(place));
    std::fs::remove_dir_all(nodes.data_dir(1)).unwrap();
    let copied = Command::new("cp").arg("-a").args([0, 1].map(|it| nodes.data_dir(it))).status();
    assert!(copied.unwrap().success());
    nodes.restart(0);
    recover(&nodes, 1, &["--yes", "--replace"]);
    let (status, log) = nodes.start_to_end(1);
    assert!(status == 2 && log.contains("is a copy of the node"), "{status}: {log}");
    recover(&nodes, 1, &["--undo"]);
    nodes.stop();
}
