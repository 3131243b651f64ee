//! A cluster's data directory never serves as a standalone node, however it is started.

use std::path::Path;

use forebay_core::version::ClusterVersion;

use crate::support::nodes::Nodes;
use crate::support::process::{Node, command, piped, refused};
use crate::support::{scratch, text};

/// `node` without a [cluster] section, on this directory.
pub(crate) fn alone(dir: &Path, data: &Path) -> String {
    let file = dir.join("alone.toml");
    let config = format!(
        "data = {data:?}\nnative = \"127.0.0.1:0\"\nhttp = \"127.0.0.1:0\"\nmemory = \"64MiB\"\n\
         pin_cores = false\ninsecure = true\n"
    );
    std::fs::write(&file, config).unwrap();
    text(&file).to_owned()
}

#[test]
fn a_node_of_dev_s_cluster_serves_nothing_alone() {
    let Some(dir) = scratch() else { return };
    let data = dir.path().join("split");
    let mut command = command();
    command.args(["dev", "--data"]).arg(&data);
    command.args(["--native", "127.0.0.1:0", "--http", "off"]);
    command.args(["--log", "64MiB", "--no-pin"]);
    piped(&mut command);
    Node::spawn(command).stop();
    let third = data.join("node-3");
    let node_file = std::fs::read_to_string(third.join("node.toml")).unwrap();
    assert!(
        node_file.contains(&format!("format = {}", ClusterVersion::NEWEST))
            && node_file.contains("cluster = "),
        "{node_file}"
    );
    let words = ["belongs to cluster", "cannot serve as a standalone node", "forebay dev --data"];
    refused(&["dev", "--data", text(&third)], 2, &words);
    refused(&["dev", "--nodes", "1", "--data", text(&third)], 2, &words);
    refused(&["node", "--config", &alone(dir.path(), &third)], 2, &words);
}

#[test]
fn a_node_refuses_the_list_of_another_directory() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Nodes::start(dir.path(), 2);
    nodes.init(2);
    nodes.wait_for("made", |groups| (groups.get(&0)?.len() == 2).then_some(()));
    nodes.kill(0);
    let file = nodes.data_dir(0).join("cluster.json");
    let known = std::fs::read(&file).unwrap();
    let other = nodes.data_dir(1).join("cluster.json");
    let mut other: serde_json::Value =
        serde_json::from_slice(&std::fs::read(other).unwrap()).unwrap();
    other["topology"]["nodes"][0]["node_id"] = serde_json::to_value([7u8; 16]).unwrap();
    std::fs::write(&file, serde_json::to_vec(&other).unwrap()).unwrap();
    let (code, said) = nodes.start_to_end(0);
    assert!(code == 2 && said.contains("belongs to another directory"), "{code}: {said}");
    std::fs::write(&file, known).unwrap();
    nodes.restart(0);
    nodes.wait_for("back", |groups| (groups.get(&0)?.len() == 2).then_some(()));
    nodes.stop();
}
