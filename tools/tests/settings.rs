//! Cluster settings on real nodes: their first values, changes online, and files that differ.

use std::process::Output;

use forebay_launcher::relay::Way;

use crate::support::nodes::{Layout, Nodes, wait_for};
use crate::support::process::{code, forebay, stderr, stdout};
use crate::support::writers::create;
use crate::support::{scratch, text};

fn run(nodes: &Nodes, places: &[usize], words: &str) -> Output {
    let named = Vec::from_iter(places.iter().map(|it| nodes.natives[*it].to_string())).join(",");
    forebay(&[words.split(' ').collect(), vec!["--node", &named]].concat())
}

#[track_caller]
fn run_well(nodes: &Nodes, places: &[usize], words: &str) -> String {
    let output = run(nodes, places, words);
    assert_eq!(code(&output), 0, "{}", stderr(&output));
    stdout(&output) + &stderr(&output)
}

fn value(nodes: &Nodes, place: usize, name: &str) -> String {
    let output = run(nodes, &[place], &format!("admin settings {name} --json"));
    let rows: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    rows[0]["value"].as_str().unwrap_or_default().to_owned()
}

/// Edits a node's file, and waits until SIGHUP has logged these words.
fn edit(nodes: &Nodes, place: usize, [old, new]: [&str; 2], logged: &str) {
    let path = nodes.data_dir(place).with_file_name(format!("node-{place}.toml"));
    std::fs::write(&path, std::fs::read_to_string(&path).unwrap().replace(old, new)).unwrap();
    nodes.node(place).signal("HUP");
    wait_for(logged, || nodes.node(place).said().contains(logged));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn a_setting_binds_all_nodes_and_a_returning_node_uses_its_saved_copy() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Layout::with_shards(&[1; 3]).relayed().start(dir.path());
    nodes.init(3);
    create(&nodes.connect_patiently().await, "orders", 1).await;
    run_well(&nodes, &[0], "admin settings partition_write_units 1 --yes");
    assert!((0..3).all(|place| value(&nodes, place, "partition_write_units") == "1"));
    let capacity = "admin table orders --read-units 1 --write-units 1000000";
    assert!(stderr(&run(&nodes, &[0], capacity)).contains("needs 1000000 partitions"));
    assert!(run_well(&nodes, &[0], "audit").contains("partition_write_units = 1, was 1000"));
    assert_eq!(code(&run(&nodes, &[0], "admin settings partition_write_units 0")), 2);

    nodes.kill(2);
    [0, 1].into_iter().for_each(|other| nodes.relay().set_both(2, other, Way::Hold));
    nodes.restart(2);
    // The command passes over the node that is cut off, and does not fail because of it.
    let said = run_well(&nodes, &[2, 0], "admin settings partition_write_units --reset");
    assert!(said.contains("on 2 of 3 nodes") && said.contains("is cut off"), "{said}");
    assert_eq!(value(&nodes, 2, "partition_write_units"), "1");
    nodes.relay().heal();
    wait_for("the change", || value(&nodes, 2, "partition_write_units") == "1000");

    run_well(&nodes, &[0], "admin settings archive.retention_days 365");
    (0..3).for_each(|place| nodes.kill(place));
    let recovered = forebay(&["recover", text(&nodes.data_dir(0)), "--yes"]);
    assert_eq!(code(&recovered), 0, "{}", stderr(&recovered));
    nodes.restart(0);
    wait_for("the salvaged setting", || value(&nodes, 0, "archive.retention_days") == "365");
}

#[test]
#[cfg_attr(quick, ignore = "slow")]
fn files_must_agree_at_first_and_one_that_differs_later_is_ignored_and_reported() {
    let Some(dir) = scratch() else { return };
    let archive =
        format!("[archive]\nurl = {:?}\nretention_days = 9\n", dir.path().join("archive"));
    std::fs::create_dir(dir.path().join("archive")).unwrap();
    let mut nodes = Layout::with_shards(&[1; 3]).sections(&archive).prepare(dir.path());
    nodes.own_sections[2] = "share_zones = true\n".to_owned();
    (0..3).for_each(|place| nodes.restart(place));
    let names = Vec::from_iter(nodes.natives.iter().map(ToString::to_string));
    let init = || nodes.admin(&["init", &names[0], &names[1], &names[2]]);
    let refused = init();
    assert_eq!(code(&refused), 2);
    assert!(stderr(&refused).contains(&format!("true on {}", names[2])), "{}", stderr(&refused));
    edit(&nodes, 2, ["share_zones = true", "compress_nothing = true"], "the next start would fail");
    edit(&nodes, 2, ["compress_nothing = true", ""], "edits of share_zones: they take effect");
    wait_for("the cluster", || code(&init()) == 0);

    let is_reported = |words: &str| stdout(&run(&nodes, &[0], "health")).contains(words);
    edit(&nodes, 1, ["balance = false", "balance = true"], "edits of balance: the cluster has");
    wait_for("reported", || is_reported(&format!("{} ignores balance = true", names[1])));
    edit(&nodes, 1, ["balance = true", "# no balance"], "SIGHUP");
    wait_for("no longer reported", || !is_reported("ignores"));

    let shorter = "admin settings archive.retention_days 3";
    assert!(stderr(&run(&nodes, &[0], shorter)).contains("--yes"));
    let said = run_well(&nodes, &[0], &format!("{shorter} --yes"));
    assert!(said.contains("ignores archive.retention_days = 9"), "{said}");
    nodes.end(2);
    nodes.restart(2);
    for node in (0..3).map(|place| nodes.node(place)) {
        wait_for("the retention", || node.said().contains("with a retention of 3 days"));
    }
    assert!(nodes.node(2).said().contains("ignores share_zones = true (the cluster has false)"));
}
