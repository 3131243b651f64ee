//! Rolling procedures that rely on `/ready` and `admin can-stop`.

use std::io::{BufRead, BufReader};

use forebay_core::item::Item;

use crate::support::nodes::{Layout, Nodes, wait_for};
use crate::support::process::{code, command, piped, stderr};
use crate::support::writers::{create, put_patiently};
use crate::support::{http, scratch};

fn can_stop(nodes: &Nodes, places: &[usize], more: &[&str]) -> (i32, String) {
    let names = Vec::from_iter(places.iter().map(|it| nodes.natives[*it].to_string())).join(",");
    let output = nodes.admin(&[&["can-stop", &names], more].concat());
    (code(&output), stderr(&output))
}

#[test]
fn can_stop_waits_for_a_node_that_stalls_before_the_first_request() {
    let Some(dir) = scratch() else { return };
    let nodes = Layout::of(3).start(dir.path());
    nodes.init(3);
    nodes.node(0).signal("STOP");
    let mut command = command();
    command.args([
        "admin",
        "can-stop",
        &nodes.natives[0].to_string(),
        "--wait",
        "--timeout",
        "60s",
    ]);
    piped(&mut command);
    let mut waiting = command.spawn().unwrap();
    let both = format!("{},{}", nodes.natives[0], nodes.natives[1]);
    let listed = nodes.admin(&["nodes", "--node", &both]);
    let first = BufReader::new(waiting.stderr.as_mut().unwrap()).lines().next().unwrap().unwrap();
    nodes.node(0).signal("CONT");
    let output = waiting.wait_with_output().unwrap();
    assert!(first.contains("did not respond within 5 s"), "{first}");
    assert_eq!(code(&listed), 0, "a list skips the stalled node: {}", stderr(&listed));
    assert_eq!(code(&output), 0, "{}", stderr(&output));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn emptying_each_node_as_soon_as_the_last_one_is_ready_loses_nothing() {
    let Some(dir) = scratch() else { return };
    let layout = Layout::of(3).secured().lines("snapshot_bytes_per_second = \"1MiB\"\n");
    let mut nodes = layout.start(dir.path());
    assert_eq!(http::get(nodes.node(0).http(), "/ready").code, 503, "it is in no cluster");
    nodes.init(3);
    let table = create(&nodes.connect().await, "ledger", 1).await;
    let keys = Vec::from_iter((0..20).map(|it| Item::new().with("id", it.to_string())));
    for key in &keys {
        put_patiently(&table, &key.clone().with("text", "x".repeat(100_000))).await;
    }
    let wait = ["--wait", "--timeout", "60s"];
    assert_eq!(can_stop(&nodes, &[0], &wait).0, 0);
    let (exit, said) = can_stop(&nodes, &[0, 1], &["--wait", "--timeout", "1s"]);
    assert!(exit == 24 && said.contains("cannot stop"), "{said}");

    let mut was_only_healthy = false;
    for place in 0..3 {
        nodes.kill(place);
        if place == 0 {
            assert_eq!(can_stop(&nodes, &[1], &[]).0, 24);
        }
        std::fs::remove_dir_all(nodes.data_dir(place)).unwrap();
        nodes.restart(place);
        wait_for("ready", || {
            let ready = http::get(nodes.node(place).http(), "/ready");
            was_only_healthy |= ready.body.contains("catching_up");
            ready.code == 200
        });
    }
    assert!(was_only_healthy, "no rebuild was seen");
    assert_eq!(can_stop(&nodes, &[0], &wait).0, 0);
    let table = nodes.connect_patiently().await.table("ledger").await.unwrap();
    for key in &keys {
        assert!(table.get(key).consistent(true).send().await.unwrap().is_some(), "{key:?}");
    }
}
