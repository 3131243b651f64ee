//! Certificates that must not be accepted: those of a CA that was replaced, and one that another node already has.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use forebay_core::item::Item;
use forebay_net::client::Client;

use crate::support::nodes::{Layout, Nodes, client_secured, wait_for};
use crate::support::process::{code, forebay, refused_with, stderr, stdout};
use crate::support::writers::{create, put_patiently};
use crate::support::{scratch, skip, text};

fn certs(directory: &Path, words: &str) {
    let output = forebay(&[vec!["certs", text(directory)], words.split(' ').collect()].concat());
    assert_eq!(code(&output), 0, "{}", stderr(&output));
}

/// One step of a rotation, and a reload of every node.
fn step(nodes: &Nodes, words: &str) {
    certs(&nodes.certificates(), words);
    for node in (0..3).map(|place| nodes.node(place)) {
        let reloads = || node.said().matches("reloaded the certificates").count();
        let before = reloads();
        node.signal("HUP");
        wait_for("reloaded", || reloads() > before);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn a_replaced_ca_ends_open_connections_and_the_cluster_goes_on() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Layout::of(3).secured().with_roles().start(dir.path());
    nodes.init(3);
    let item = Item::new().with("id", "k");
    create(&nodes.connect().await, "orders", 3).await;
    let router: SocketAddr = nodes.node(0).value("router").parse().unwrap();
    wait_for("routing", || {
        nodes.node(0).metric("forebay_router_memds_complete{thread=\"0\"}") >= 2
    });
    let certificates = nodes.certificates();
    let through_router = async || {
        let client = Client::connect(router, client_secured(&certificates)).await.unwrap();
        client.table("orders").await.unwrap()
    };
    let routed = through_router().await;
    step(&nodes, "--new-authority");
    // A direct client connects to a shard when it needs it, so it must trust the new CA too.
    let old = [nodes.connect().await.table("orders").await.unwrap(), routed];
    step(&nodes, "a b c client operator --renew");
    for table in &old {
        put_patiently(table, &item).await;
    }
    step(&nodes, &format!("--end-old-authority --node {}", nodes.natives[0]));
    for table in &old {
        let put = table.put(&item).timeout(Duration::from_secs(2)).send().await;
        assert!(put.is_err(), "the old certificate still writes");
    }
    nodes.wait_until_whole(3);
    put_patiently(&through_router().await, &item).await;

    // The leader takes a wiped node in again as a client of it, which needs the new certificate too.
    nodes.kill(2);
    fs::remove_dir_all(nodes.data_dir(2)).unwrap();
    nodes.restart(2);
    wait_for("rejoined", || nodes.data_dir(2).join("cluster.json").exists());
    nodes.stop();
}

#[test]
fn openssl_accepts_certificates_of_both_cas_during_a_rotation() {
    let Some(dir) = scratch() else { return };
    certs(dir.path(), "a b --host 10.0.0.1");
    certs(dir.path(), "--new-authority");
    certs(dir.path(), "b --renew");
    let mut openssl = Command::new("openssl");
    openssl.args(
        "verify -x509_strict -verify_ip 10.0.0.1 -CAfile authority.pem a.pem b.pem".split(' '),
    );
    let Ok(output) = openssl.current_dir(dir.path()).output() else {
        return skip("no openssl; Debian: openssl");
    };
    assert!(output.status.success(), "{}{}", stdout(&output), stderr(&output));
}

#[test]
fn init_and_join_refuse_a_second_node_with_the_same_certificate() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Layout::of(3).secured().start(dir.path());
    nodes.kill(2);
    nodes.start_as(2, "a");
    let [a, b, twin] = [0, 1, 2].map(|place| nodes.natives[place].to_string());
    refused_with(nodes.admin(&["init", &a, &b, &twin]), 2, &[&a, &twin, "same certificate"]);
    nodes.init(2);
    refused_with(nodes.admin(&["join", &twin, "--node", &a]), 2, &[&a, "node.a", "forebay certs"]);
    nodes.kill(2);
    nodes.restart(2);
    assert_eq!(code(&nodes.admin(&["join", &twin, "--node", &a])), 0);
    nodes.stop();
}
