//! Nothing that a process prints, and no reader of its output, can end or delay it.

use std::fs::File;
use std::io::{Write, pipe};
use std::process::Stdio;
use std::time::{Duration, Instant};

use forebay_core::item::Item;
use forebay_launcher::Process;
use forebay_net::client::{Client, ClientConfig};

use crate::support::nodes::{Layout, PATIENCE};
use crate::support::process::{Node, command, free_addresses};
use crate::support::writers::{create, put_patiently};
use crate::support::{http, scratch, text};

/// As a log file on a full disk.
fn full() -> Stdio {
    File::options().write(true).open("/dev/full").expect("Linux has it").into()
}

/// As after `| head`.
fn closed() -> Stdio {
    pipe().expect("a pipe").1.into()
}

/// Its reader sleeps until the test is over.
fn unread() -> Stdio {
    let (reader, writer) = pipe().expect("a pipe");
    let mut filling = writer.try_clone().expect("another end");
    std::thread::spawn(move || {
        let _asleep = reader;
        while filling.write_all(&[b'\n'; 4096]).is_ok() {}
    });
    writer.into()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_nobody_hears_outlives_each_of_its_nodes() {
    let Some(dir) = scratch() else { return };
    let errors = |place: usize| [full, closed, unread][place]();
    let mut three = Layout::of(3).errors(errors).start(dir.path());
    three.init(3);
    let client = three.connect().await;
    let table = create(&client, "unheard", 3).await;
    for victim in 0..3 {
        three.wait_until_whole(3);
        three.kill(victim);
        // The others notice, and would like to say so.
        let begun = Instant::now();
        let item = Item::new().with("id", format!("after {victim}"));
        while let Err(error) = table.put(&item).send().await {
            assert!(begun.elapsed() < PATIENCE, "nobody leads after node {victim}: {error}");
        }
        three.restart(victim);
    }
    three.wait_until_whole(3);
    // All ends are clean ones.
    three.stop();
}

#[tokio::test]
async fn a_node_serves_and_stops_whoever_reads_its_output() {
    let Some(dir) = scratch() else { return };
    for (name, out, errors) in
        [("full", full(), full()), ("closed", closed(), closed()), ("unread", unread(), unread())]
    {
        let addresses = free_addresses(2);
        let [native, status] = [0, 1].map(|index: usize| addresses[index].to_string());
        let mut dev = command();
        dev.args(["dev", "--nodes", "1", "--memory", "64MiB", "--log", "64MiB"]);
        dev.args(["--native", &native, "--http", &status, "--data", text(&dir.path().join(name))]);
        let dev = Process::start(dev.stdout(out).stderr(errors)).unwrap();
        let client = connect(&native).await;
        let table = create(&client, "heard", 1).await;
        put_patiently(&table, &Item::new().with("id", "x")).await;
        assert_eq!(http::get(addresses[1], "/health").code, 200, "{name}");
        dev.signal("TERM");
        assert_eq!(dev.wait().unwrap().code(), Some(0), "{name}");
    }
}

/// Waits until a node answers there.
async fn connect(native: &str) -> Client {
    let begun = Instant::now();
    loop {
        match Client::connect(native, ClientConfig::default()).await {
            Ok(client) => return client,
            Err(error) => assert!(begun.elapsed() < PATIENCE, "{native}: {error}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[test]
fn programs_read_messages_as_json() {
    let Some(dir) = scratch() else { return };
    let node = Node::dev(dir.path(), &["--http", "off", "--log-format", "json"]);
    let address = node.native().to_string();
    let said = node.stop();
    let lines: Vec<serde_json::Value> =
        said.lines().map(|line| serde_json::from_str(line).expect(line)).collect();
    assert!(
        lines.iter().all(|line| line["time"].is_string() && line["level"].is_string()),
        "{said}"
    );
    let stops = lines.last().expect("it says that it stops");
    assert!(stops["message"].as_str().unwrap().starts_with("SIGTERM, stopping"), "{said}");
    assert_eq!(stops["node"], address.as_str());
}
