//! `forebay health` on real nodes: its first line names the faulty node and the cause.

use std::process::Output;

use forebay_launcher::relay::Way;

use crate::support::nodes::{Layout, Nodes, wait_for};
use crate::support::process::{code, forebay, stderr, stdout};
use crate::support::writers::{create, put_patiently};
use crate::support::{http, scratch, text};

fn health(nodes: &Nodes, more: &[&str]) -> Output {
    let all = Vec::from_iter(nodes.natives.iter().map(ToString::to_string)).join(",");
    forebay(&[&["health", "--node", &all], more].concat())
}

/// Waits until the verdict is critical, and its first line begins with this node and has these words.
#[track_caller]
fn wait_until_blamed(nodes: &Nodes, more: &[&str], place: usize, words: &str) {
    wait_for(words, || {
        let output = health(nodes, more);
        let said = stdout(&output);
        println!("{said}{}", stderr(&output));
        let first = said.lines().next().unwrap_or_default();
        let is_blamed = first.starts_with(&format!("CRITICAL  {} ", nodes.natives[place]));
        code(&output) == 26 && is_blamed && first.contains(words)
    });
}

/// The disk of the machine that runs the tests may be low.
fn wait_until_well(nodes: &Nodes, more: &[&str]) {
    wait_for("well", || {
        let output = health(nodes, &[more, &["--json"]].concat());
        let findings: Vec<serde_json::Value> =
            serde_json::from_slice(&output.stdout).unwrap_or_default();
        println!("{}{}", stdout(&output), stderr(&output));
        let expected = if findings.is_empty() { 0 } else { 25 };
        code(&output) == expected && findings.iter().all(|it| it["kind"] == "disk")
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn the_first_line_names_a_node_that_is_cut_off_paused_or_dead() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Layout::of(3).relayed().start(dir.path());
    nodes.init(3);
    create(&nodes.connect_patiently().await, "orders", 2).await;
    wait_until_well(&nodes, &[]);
    [0, 2].into_iter().for_each(|other| nodes.relay().set_both(1, other, Way::Hold));
    wait_until_blamed(&nodes, &[], 1, "runs, but is cut off from 2 other nodes");
    nodes.relay().heal();
    nodes.node(0).signal("STOP");
    wait_until_blamed(&nodes, &[], 0, "did not respond");
    nodes.node(0).signal("CONT");
    wait_until_well(&nodes, &[]);
    [0, 1].into_iter().for_each(|place| nodes.kill(place));
    wait_until_blamed(&nodes, &[], 0, "Connection refused");
    wait_for("no quorum", || {
        stdout(&health(&nodes, &[])).contains("There is no quorum for 3 partitions")
    });
    nodes.kill(2);
    assert_eq!(code(&health(&nodes, &[])), 18);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn a_bundle_has_no_secret_and_a_node_that_missed_a_rotation_is_named() {
    let Some(dir) = scratch() else { return };
    let nodes = Layout::of(3).secured().with_roles().start(dir.path());
    nodes.init(3);
    let table = create(&nodes.connect_patiently().await, "orders", 2).await;
    let item =
        forebay_core::item::Item::new().with("id", "a-private-key").with("v", "a-private-value");
    put_patiently(&table, &item).await;
    let node = nodes.natives[0].to_string();
    let key = nodes.admin(&["keys", "create", "app", "--read", "*", "--json", "--node", &node]);
    let key: serde_json::Value = serde_json::from_slice(&key.stdout).unwrap();
    let (certificates, bundle) = (nodes.certificates(), dir.path().join("bundle.json"));
    let secured = ["--certificates", text(&certificates)];
    wait_until_well(&nodes, &[&secured[..], &["--bundle", text(&bundle)]].concat());
    let bundle = std::fs::read_to_string(bundle).unwrap();
    assert!(bundle.contains("forebay_shard_groups_led") && bundle.contains("orders"));
    for private in ["a-private", "PRIVATE KEY", key["SecretAccessKey"].as_str().unwrap()] {
        assert!(!bundle.contains(private), "{private}");
    }

    let certs = |words: &str| {
        forebay(&[vec!["certs", text(&certificates)], words.split(' ').collect()].concat())
    };
    let (renew, end) = ("a b c client operator --renew", "--end-old-authority --unchecked");
    for (words, reloading) in [("--new-authority", 3), (renew, 2), (end, 2)] {
        if words == end {
            let refused = certs(&format!("--end-old-authority --node {node}"));
            let named = nodes.natives.iter().map(|at| stderr(&refused).contains(&at.to_string()));
            assert_eq!((code(&refused), Vec::from_iter(named)), (2, vec![false, false, true]));
        }
        let output = certs(words);
        assert_eq!(code(&output), 0, "{}", stderr(&output));
        for node in (0..reloading).map(|place| nodes.node(place)) {
            let reloads = || node.said().matches("reloaded the certificates").count();
            let before = reloads();
            node.signal("HUP");
            wait_for("reloaded", || reloads() > before);
        }
    }
    wait_until_blamed(&nodes, &secured, 2, "current certificates");
    wait_for("its own advice", || {
        let page = http::get(nodes.node(2).http(), "/health").body;
        page.contains("a step of the CA's rotation") && !page.contains("admin recover")
    });
}
