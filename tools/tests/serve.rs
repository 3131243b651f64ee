//! The real process: it says when it serves, answers its operator, stops in order, starts again.

use std::net::TcpListener;
use std::time::Duration;

use forebay_launcher::relay::Relay;
use forebay_net::client::{Client, ClientConfig, Item};

use crate::support::process::{Node, command, log_path, piped, smallest_config, stderr};
use crate::support::scratch;
use crate::support::writers::{create, delete, put_patiently};

fn status(http: &str, more: &[&str]) -> String {
    let mut command = command();
    let output = command.args(["status", "--http", http]).args(more).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

fn node_id(http: &str) -> String {
    let status: serde_json::Value = serde_json::from_str(&status(http, &["--json"])).unwrap();
    status["node_id"].as_str().unwrap().to_owned()
}

#[test]
fn one_ready_line_then_a_clean_end_by_either_signal_and_the_same_node_again() {
    let Some(dir) = scratch() else { return };
    let mut ids = Vec::new();
    for signal in ["TERM", "INT", "TERM"] {
        let dev = Node::dev(dir.path(), &["--http", "127.0.0.1:0"]);
        let http = dev.value("http").to_owned();
        assert!(dev.value("native").starts_with("127.0.0.1:"));
        assert_eq!(dev.value("shards"), "1");
        let table = status(&http, &[]);
        for block in
            ["every shard is serving", "\nWAL\n", "\ncache\n", "\noverlay and checkpoint\n"]
        {
            assert!(table.contains(block), "no {block:?} in:\n{table}");
        }
        ids.push(node_id(&http));
        dev.signal(signal);
        let (status, rest, _) = dev.end();
        assert_eq!(status.code(), Some(0));
        assert_eq!(rest, "", "one line on standard output");
    }
    assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");
}

#[test]
fn several_shards_listen_on_ports_of_their_own_and_the_directory_remembers_them() {
    let Some(dir) = scratch() else { return };
    let dev = Node::dev(dir.path(), &["--shards", "2", "--http", "off"]);
    assert_eq!(dev.value("shards"), "2");
    assert!(!dev.ready_line().contains("http="));
    dev.signal("TERM");
    assert_eq!(dev.end().0.code(), Some(0));
    let again = Node::dev(dir.path(), &["--http", "off"]);
    assert_eq!(again.value("shards"), "2");
    again.signal("TERM");
    assert_eq!(again.end().0.code(), Some(0));
}

#[test]
fn a_killed_node_starts_again() {
    let Some(dir) = scratch() else { return };
    let dev = Node::dev(dir.path(), &["--http", "off"]);
    dev.signal("KILL");
    assert_eq!(dev.end().0.code(), None);
    let again = Node::dev(dir.path(), &["--http", "off"]);
    again.signal("TERM");
    assert_eq!(again.end().0.code(), Some(0));
}

#[test]
fn a_second_process_is_refused_and_does_not_disturb_the_first() {
    let Some(dir) = scratch() else { return };
    let first = Node::dev(dir.path(), &["--http", "127.0.0.1:0"]);
    let second = Node::dev_command(dir.path(), &["--http", "off"]).output().unwrap();
    assert_eq!(second.status.code(), Some(14));
    let message = stderr(&second);
    assert!(message.contains(&first.pid().to_string()), "{message}");
    assert!(status(first.value("http"), &[]).contains("every shard is serving"));
    first.signal("TERM");
    assert_eq!(first.end().0.code(), Some(0));
}

#[test]
fn a_start_waits_a_moment_for_a_killed_owner() {
    let Some(dir) = scratch() else { return };
    let mut first = Node::dev(dir.path(), &["--http", "off"]);
    let second = std::thread::scope(|scope| {
        let second = scope.spawn(|| Node::dev(dir.path(), &["--http", "off"]));
        // The second one finds the directory in use, and then its owner gone.
        std::thread::sleep(Duration::from_millis(500));
        first.kill();
        second.join().unwrap()
    });
    assert_eq!(first.end().0.code(), None);
    second.stop();
}

#[test]
fn a_taken_port_is_named() {
    let Some(dir) = scratch() else { return };
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let at = taken.local_addr().unwrap().to_string();
    for option in ["--http", "--native"] {
        let mut command = command();
        command.arg("dev").arg("--data").arg(dir.path()).args(["--log", "64MiB", option, &at]);
        let other = if option == "--http" { "--native" } else { "--http" };
        let output = command.args([other, "127.0.0.1:0"]).output().unwrap();
        let message = stderr(&output);
        assert_eq!(output.status.code(), Some(13), "{option}: {message}");
        assert!(message.contains(&at), "{message}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "nothing was written first");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dev_starts_light_suggests_commands_and_is_quiet_about_tables() {
    let Some(dir) = scratch() else { return };
    let mut dev = command();
    dev.arg("dev").arg("--data").arg(dir.path()).args(["--native", "127.0.0.1:0", "--http", "off"]);
    piped(&mut dev);
    let dev = Node::spawn(dev);
    let log = log_path(&dir.path().join("node-1"), 0);
    assert_eq!(log.metadata().unwrap().len(), 64 << 20);
    let kib = forebay_launcher::procfs::memory_bytes(dev.pid(), "RssAnon").unwrap() >> 10;
    assert!(kib < 200 << 10, "{kib} KiB of the 512 MiB were taken at the start");
    let client = Client::connect(dev.value("native"), ClientConfig::default()).await.unwrap();
    create(&client, "passing", 6).await;
    delete(&client, "passing").await;
    tokio::time::sleep(Duration::from_millis(1200)).await;
    let said = dev.stop();
    assert!(said.contains("forebay tables create") && said.contains("aws dynamodb"), "{said}");
    for noise in ["nothing to recover", "MemDS", "misdirected", "stale_", "ulimit -l"] {
        assert!(!said.contains(noise), "{said}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_behind_a_mapped_port_is_sent_nowhere_else() {
    let Some(dir) = scratch() else { return };
    // At this address, nothing but the mapped port leads to the node.
    let outside = TcpListener::bind("127.0.0.2:0").unwrap();
    let (mapped, file) = (outside.local_addr().unwrap(), dir.path().join("node.toml"));
    smallest_config(&file, &dir.path().join("data"), 1);
    let rest = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, format!("advertise_port = {}\n{rest}", mapped.port())).unwrap();
    let node = Node::configured(&file);
    let mut relay = Relay::new(2);
    relay.forward(outside, node.native(), [0, 1]).unwrap();
    let client = Client::connect(&[mapped][..], ClientConfig::default()).await.unwrap();
    let (table, item) = (create(&client, "mapped", 1).await, Item::new().with("id", "one"));
    put_patiently(&table, &item).await;
    assert_eq!(table.get(&item).send().await.unwrap(), Some(item));
    node.stop();
}
