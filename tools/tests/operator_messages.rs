//! Messages to operators agree with what clients observe, and say what to do.

use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::FileExt as _;
use std::process::Stdio;

use forebay_net::admin::{AdminAnswer, AdminCommand};
use forebay_net::client::{Client, ClientConfig};

use crate::support::nodes::{Nodes, ask, wait_for};
use crate::support::process::{
    Node, code, command, forebay, piped, refused, smallest_config, stderr, stdout,
};
use crate::support::{http, scratch, text};

fn health(nodes: &Nodes, place: usize) -> (u16, Vec<String>) {
    http::health(nodes.node(place).http())
}

#[test]
#[cfg_attr(quick, ignore = "slow")]
fn a_cluster_says_who_is_in_it_and_what_it_refuses_and_why() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Nodes::start(dir.path(), 3);
    let names: Vec<String> = nodes.natives.iter().map(ToString::to_string).collect();
    let admin = |nodes: &Nodes, words: &[&str], expected: i32| {
        let output = nodes.admin(words);
        let said = format!("{}{}", stdout(&output), stderr(&output));
        assert_eq!(code(&output), expected, "{said}");
        said
    };
    wait_for("refused for want of a cluster", || {
        health(&nodes, 0) == (503, vec!["no_cluster".to_owned()])
    });
    let wait_for_line = |nodes: &Nodes, words: &str| {
        wait_for(words, || nodes.node(0).said().contains(words));
    };
    wait_for_line(&nodes, "(no_cluster)");
    let said = admin(&nodes, &["groups", "--node", &names[0]], 2);
    assert!(said.contains("admin init"), "{said}");
    refused(&["tables", "--node", &names[0]], 1, &["in no cluster yet", "admin init"]);

    // Whoever asks is ended in the middle of it, asks again, and once more to be sure.
    let init = ["init", &names[0], &names[1], &names[2]];
    let mut interrupted = command();
    interrupted.arg("admin").args(init).stdout(Stdio::null()).stderr(Stdio::null());
    let mut interrupted = interrupted.spawn().unwrap();
    wait_for("begun", || match ask(nodes.natives[0], &AdminCommand::Describe) {
        AdminAnswer::Node(node) => node.topology.is_some(),
        other => panic!("{other:?}"),
    });
    interrupted.kill().unwrap();
    interrupted.wait().unwrap();
    let clusters = [(); 2].map(|()| {
        let said = admin(&nodes, &init, 0);
        assert!(said.contains("of 3 nodes, started by an earlier call"), "{said}");
        said.split_whitespace().nth(1).map(str::to_owned)
    });
    assert_eq!(clusters[0], clusters[1]);
    wait_for("served", || (0..3).all(|place| health(&nodes, place) == (200, Vec::new())));
    wait_for("led by the second", || {
        let moved =
            nodes.admin(&["move-leader", "--node", &names[0], "--group", "0", "--to", &names[1]]);
        let shown = admin(&nodes, &["nodes", "--node", &names[0]], 0);
        let leads =
            |line: &&str| line.contains(&names[1]) && line.contains("including the system group");
        code(&moved) == 0 && shown.lines().any(|line| leads(&line))
    });

    nodes.kill(1);
    nodes.kill(2);
    wait_for("refused for want of a quorum", || {
        health(&nodes, 0) == (200, vec!["no_quorum".to_owned()])
    });
    wait_for_line(&nodes, "(no_quorum)");
    let http = nodes.node(0).http().to_string();
    // A shard without groups may report the outage first.
    let words = "REJECTS   writes and strongly consistent reads of 1 group, since 20";
    wait_for(words, || stdout(&forebay(&["status", "--http", &http])).contains(words));
    let groups = admin(&nodes, &["groups", "--node", &names[0]], 0);
    for gone in &names[1..] {
        let is_shown = |line: &str| line.contains(gone) && line.contains("unreachable");
        assert!(groups.lines().any(is_shown), "no {gone} in {groups}");
    }
    nodes.restart(1);
    wait_for("served again", || health(&nodes, 0) == (200, Vec::new()));
    wait_for_line(&nodes, "the outage (no_quorum) has ended");
    nodes.stop();
}

#[test]
fn lost_files_are_named_with_what_to_do() {
    let Some(dir) = scratch() else { return };
    let data = dir.path().join("data");
    Node::dev(&data, &["--http", "off"]).stop();
    let start = ["dev", "--data", text(&data), "--native", "127.0.0.1:0", "--http", "off"];
    let (file, aside) = (data.join("node.toml"), dir.path().join("aside"));
    fs::rename(&file, &aside).unwrap();
    refused(&start, 17, &["node.toml", "Restore node.toml", "joins as a new node"]);
    fs::rename(&aside, &file).unwrap();
    let pages = fs::OpenOptions::new().write(true).open(data.join("shard-0/pages")).unwrap();
    pages.write_all_at(&[0; 8192], 0).unwrap();
    refused(&start, 17, &["both superblocks are blank", "Nothing was changed", "from one backup"]);
    let output = forebay(&["inspect", "superblock", text(&data)]);
    assert_eq!(code(&output), 17, "{}", stderr(&output));
    assert!(
        stdout(&output).contains("both superblocks are blank, but the WAL is not"),
        "{}",
        stdout(&output)
    );
}

#[test]
fn the_directory_that_dev_makes_can_be_inspected() {
    let Some(dir) = scratch() else { return };
    let data = dir.path().join("data");
    let mut dev = command();
    dev.args(["dev", "--data", text(&data), "--native", "127.0.0.1:0", "--http", "off"]);
    dev.args(["--log", "64MiB"]);
    piped(&mut dev);
    Node::spawn(dev).stop();
    for (what, words) in [("superblock", "chosen: checkpoint"), ("tree", "group 0: 3 members")] {
        let output = forebay(&["inspect", what, text(&data)]);
        assert_eq!(code(&output), 0, "{}", stderr(&output));
        assert_eq!(stdout(&output).matches(words).count(), 3, "{}", stdout(&output));
    }
    refused(
        &["dev", "--data", text(&dir.path().join("x")), "--log", "16MiB"],
        2,
        &["--log:", "64 MiB"],
    );
}

#[tokio::test]
async fn a_client_that_finds_no_place_reads_which_limit_was_reached() {
    let Some(dir) = scratch() else { return };
    let (config, data) = (dir.path().join("forebay.toml"), dir.path().join("data"));
    smallest_config(&config, &data, 1);
    let lines = fs::read_to_string(&config).unwrap();
    fs::write(&config, format!("connections_max = 64\n{lines}")).unwrap();
    let node = Node::configured(&config);
    let connect = || TcpStream::connect(node.native()).unwrap();
    let held: Vec<TcpStream> = (0..64).map(|_| connect()).collect();
    let refused = Client::connect(node.native(), ClientConfig::default()).await.unwrap_err();
    assert!(refused.to_string().contains("raise connections_max"), "{refused}");
    // Its operator reads the same.
    wait_for("said by the node", || {
        drop(connect());
        http::health(node.http()) == (200, vec!["connections_max".to_owned()])
            && node.said().contains("(connections_max)")
    });
    drop(held);
    node.stop();
}

#[test]
fn a_restart_reads_as_much_log_as_there_is_and_says_what_it_found() {
    let Some(dir) = scratch() else { return };
    let start = || Node::dev(dir.path(), &["--http", "127.0.0.1:0"]);
    start().stop();
    let node = start();
    let status = node.status();
    let shard = &status["shards"][0];
    let number = |topic: &str, field: &str| shard[topic][field].as_u64().unwrap();
    let (read, there) = (number("recovery", "replayed_bytes"), number("log", "capacity_bytes"));
    assert!(
        read < there / 2,
        "{read} of {there} bytes, after a first life that wrote next to nothing"
    );
    let (used, cache) = (number("cache", "used_bytes"), number("cache", "capacity_bytes"));
    assert!(0 < used && used <= cache, "{used} of {cache} bytes");
    let said = node.stop();
    let about = |line: &&str| line.contains("shard 0") && line.contains(" of WAL in ");
    assert_eq!(said.lines().filter(about).count(), 1, "{said}");
}
