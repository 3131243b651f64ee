//! A cluster that was begun in plain text gets certificates, node by node, under writes and strong reads.

use std::time::Duration;

use forebay_core::item::Item;
use forebay_net::client::{Client, ClientConfig};

use crate::support::nodes::{Layout, Nodes, Speaks, certificate_name, make_certificates, wait_for};
use crate::support::process::{code, stderr, stdout};
use crate::support::scratch;
use crate::support::writers::{Load, check, create, put_patiently};

/// What the node has written down of the cluster.
fn known(nodes: &Nodes, place: usize) -> serde_json::Value {
    let file = std::fs::read(nodes.data_dir(place).join("cluster.json")).expect("it is in one");
    serde_json::from_slice::<serde_json::Value>(&file).expect("JSON")["topology"].clone()
}

fn end_plain_text(nodes: &Nodes) -> (i32, String) {
    let output = nodes.admin(&["end-plain-text", "--node", &nodes.natives[0].to_string()]);
    (code(&output), stderr(&output) + &stdout(&output))
}

/// Stops the node, which must cost nothing, and starts it so.
fn go_over(nodes: &mut Nodes, place: usize, speaks: Speaks) {
    nodes.end(place);
    nodes.speak[place] = speaks;
    nodes.restart(place);
    nodes.wait_until_whole(3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn a_cluster_begun_in_plain_text_gets_certificates_node_by_node() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Layout::of(3).waits_at_stop().start(dir.path());
    nodes.init(3);
    make_certificates(&nodes.certificates(), &["a", "b", "c"]);
    let client = nodes.connect_patiently().await;
    let table = create(&client, "ledger", 3).await;
    nodes.wait_until_whole(3);
    let load = Load::begin_with_reads(&table, 0);
    for place in 0..3 {
        go_over(&mut nodes, place, Speaks::Both);
        let name = certificate_name(place);
        let is_listed = |at: usize| known(&nodes, at)["nodes"][place]["certified"] == name.as_str();
        wait_for("listed", || (0..3).all(is_listed));
        if place < 2 {
            nodes.shows_certificates = true;
            let (code, said) = end_plain_text(&nodes);
            nodes.shows_certificates = false;
            assert_eq!(code, 2, "{said}");
            assert!(said.contains(&nodes.natives[2].to_string()), "{said}");
        }
    }
    // Clients that have no certificate yet have noticed nothing; now they get theirs.
    let (code, said) = end_plain_text(&nodes);
    assert!(code == 2 && said.contains("--certificates"), "{code}: {said}");
    let written = load.end().await;
    nodes.shows_certificates = true;
    let secured = nodes.connect_patiently().await.table("ledger").await.expect("it is there");
    check(&secured, &written).await;
    let load = Load::begin_with_reads(&secured, 4);
    // Links have gone over by themselves.
    wait_for("ended", || {
        let (code, said) = end_plain_text(&nodes);
        assert!(code == 0 || said.contains("currently uses plain text"), "{said}");
        code == 0
    });
    wait_for("written down", || (0..3).all(|at| known(&nodes, at)["secured"] == true));
    let put = table.put(&Item::new().with("id", "plain")).timeout(Duration::from_secs(2)).send();
    let put = put.await;
    assert!(put.is_err(), "plain text has ended");
    for native in &nodes.natives {
        let error = Client::connect(*native, ClientConfig::default()).await.unwrap_err();
        assert!(error.to_string().contains("this port speaks TLS"), "{error}");
    }
    let written = load.end().await;
    check(&secured, &written).await;

    // It does not return, whatever a configuration says.
    nodes.end(1);
    nodes.speak[1] = Speaks::PlainText;
    let (_, said) = nodes.try_start_as(1, "b").unwrap_err();
    assert!(said.contains("has disabled plain text"), "{said}");
    nodes.speak[1] = Speaks::Both;
    nodes.restart(1);
    let error = Client::connect(nodes.natives[1], ClientConfig::default()).await.unwrap_err();
    assert!(error.to_string().contains("this port speaks TLS"), "{error}");
    nodes.wait_until_whole(3);

    // A node with another one's certificate is told which is its own.
    nodes.end(1);
    make_certificates(&nodes.certificates(), &["d"]);
    nodes.start_as(1, "d");
    assert!(nodes.node(1).said().contains("knows this node as node.b"), "{}", nodes.node(1).said());
    put_patiently(&secured, &Item::new().with("id", "without it")).await;
    nodes.end(1);
    nodes.restart(1);
    nodes.wait_until_equal();
    nodes.stop();
}

/// Everything stopped, and started with certificates: an outage, and nothing else.
#[test]
fn a_cluster_begun_in_plain_text_may_also_be_started_anew_with_certificates() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Layout::of(3).start(dir.path());
    nodes.init(3);
    make_certificates(&nodes.certificates(), &["a", "b", "c"]);
    (0..3).for_each(|place| nodes.kill(place));
    nodes.speak = vec![Speaks::Tls; 3];
    nodes.shows_certificates = true;
    (0..3).for_each(|place| nodes.restart(place));
    nodes.wait_until_whole(3);
    wait_for("listed", || known(&nodes, 0)["nodes"][2]["certified"] == "c");
    nodes.stop();
}
