//! Nodes are emptied while they serve, are absent for maintenance, and take their share when they join.

use std::process::Stdio;
use std::time::{Duration, Instant};

use crate::support::nodes::{Layout, Members, Nodes, members_of, metric, wait_for};
use crate::support::process::{code, command, stderr, stdout};
use crate::support::scratch;
use crate::support::writers::{Load, check, create};

/// Copies of each group's state, by its leader, of those that have one.
fn copies(groups: &Members) -> Vec<usize> {
    let leader = |members: &Vec<(usize, serde_json::Value)>| {
        let (_, leader) = members.iter().find(|(_, member)| member["lease"] == true)?;
        Some(members_of(leader).iter().filter(|(_, keeps)| keeps == "storage").count())
    };
    groups.values().filter_map(leader).collect()
}

fn admin(nodes: &Nodes, words: &[&str], expected: i32) -> String {
    let output = nodes.admin(words);
    let said = format!("{}{}", stdout(&output), stderr(&output));
    assert_eq!(code(&output), expected, "{said}");
    said
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn three_machines_are_replaced_by_three_others_under_load() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Layout::of(6).start(dir.path());
    nodes.init(3);
    let names: Vec<String> = nodes.natives.iter().map(ToString::to_string).collect();
    let table = create(&nodes.connect_to(0..3).await, "ledger", 6).await;
    nodes.wait_until_whole(3);
    let load = Load::begin_with_reads(&table, 0);
    for old in 0..3 {
        let (old_name, new_name) = (&names[old], &names[old + 3]);
        admin(&nodes, &["join", new_name, "--node", old_name], 0);
        let mut drain = command();
        drain.args(["admin", "drain", old_name]).stdin(Stdio::null());
        let mut drain = drain.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        if old == 1 {
            // It is the cluster that does it.
            std::thread::sleep(Duration::from_millis(300));
            drain.kill().unwrap();
            drain.wait().unwrap();
        }
        let begun = Instant::now();
        while drain.try_wait().unwrap().is_none() {
            let copies = copies(&nodes.members());
            assert!(copies.iter().all(|copies| *copies >= 3), "{copies:?}");
            assert!(begun.elapsed() < Duration::from_secs(300), "node {old} is never empty");
        }
        assert!(admin(&nodes, &["drain", old_name], 0).contains("is drained"));
        eprintln!("node {old} was empty after {:?}", begun.elapsed());
        nodes.end(old);
        let forget = ["forget", old_name.as_str(), "--node", new_name.as_str()];
        wait_for("struck out", || code(&nodes.admin(&forget)) == 0);
    }
    nodes.wait_until_whole(3);
    let all = load.end().await;
    assert!(all.iter().all(|written| written.unknown == 0), "every write is answered");
    check(&table, &all).await;
    let table = nodes.connect_to(3..6).await.table("ledger").await.expect("it is there");
    check(&table, &all).await;
    nodes.stop();
}

#[test]
fn a_node_that_the_others_cannot_replace_is_refused_by_name() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Layout::of(4).start(dir.path());
    nodes.init(3);
    let names: Vec<String> = nodes.natives.iter().map(ToString::to_string).collect();
    let said = admin(&nodes, &["drain", &names[1]], 2);
    assert!(said.contains(&names[1]) && said.contains("forebay admin join"), "{said}");
    // One that is dead is emptied by the others, who are asked.
    admin(&nodes, &["join", &names[3], "--node", &names[0]], 0);
    nodes.wait_until_whole(3);
    nodes.kill(1);
    assert!(admin(&nodes, &["drain", &names[1]], 18).contains("--node"));
    admin(&nodes, &["drain", &names[1], "--node", &names[0]], 0);
    nodes.wait_until_whole(3);
    let said = admin(&nodes, &["moves", "--node", &names[0]], 0);
    assert!(said.contains("draining nodes") && said.contains(&names[1]), "{said}");
    let cancel = ["drain", &names[1], "--node", &names[0], "--cancel"];
    assert!(admin(&nodes, &cancel, 0).contains("is cancelled"));
    nodes.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn a_node_in_maintenance_gets_its_replicas_back_and_nothing_is_copied_elsewhere() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Layout::of(4).start(dir.path());
    nodes.init(3);
    let names: Vec<String> = nodes.natives.iter().map(ToString::to_string).collect();
    let table = create(&nodes.connect_to(0..3).await, "ledger", 2).await;
    admin(&nodes, &["join", &names[3], "--node", &names[0]], 0);
    nodes.wait_until_whole(3);
    let load = Load::begin_with_reads(&table, 0);
    admin(&nodes, &["maintenance", &names[1], "--for", "10min"], 0);
    nodes.end(1);
    let spare_keeps = |leader: &serde_json::Value| {
        members_of(leader).into_iter().find(|(place, _)| *place == 3).map(|(_, keeps)| keeps)
    };
    nodes.wait_until("log replicas", |leader| spare_keeps(leader).is_some());
    wait_for("shown", || {
        admin(&nodes, &["nodes", "--node", &names[0]], 0).contains("in maintenance for")
    });
    nodes.restart(1);
    nodes.wait_until("the old members", |leader| spare_keeps(leader).is_none());
    nodes.wait_until_whole(3);
    assert_eq!(metric(&nodes, 3, "snapshots_installed_total"), 0);
    // The log replicas vote: the groups survive the loss of another node. That loss may start copies.
    nodes.end(1);
    nodes.wait_until("log replicas again", |leader| spare_keeps(leader).is_some());
    nodes.kill(2);
    nodes.wait_for("a leader for each group", |groups| (copies(groups).len() == 3).then_some(()));
    nodes.restart(2);
    nodes.restart(1);
    nodes.wait_until_whole(3);
    admin(&nodes, &["maintenance", &names[1], "--end"], 0);
    assert!(!admin(&nodes, &["moves", "--node", &names[0]], 0).contains("maintenance"));
    check(&table, &load.end().await).await;
    nodes.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn a_node_that_joins_takes_its_share() {
    let Some(dir) = scratch() else { return };
    let nodes = Layout::of(4).balances().start(dir.path());
    nodes.init(3);
    let names: Vec<String> = nodes.natives.iter().map(ToString::to_string).collect();
    let table = create(&nodes.connect_to(0..3).await, "ledger", 11).await;
    let load = Load::begin_with_reads(&table, 0);
    admin(&nodes, &["join", &names[3], "--node", &names[0]], 0);
    // Of 36 members. It begins when the cluster has been as it is for a while.
    let begun = Instant::now();
    loop {
        let groups = nodes.members();
        let here =
            groups.values().flatten().filter(|(place, m)| *place == 3 && m["keeps"] == "storage");
        let count = here.count();
        if count >= 8 {
            break;
        }
        assert!(begun.elapsed() < Duration::from_secs(180), "{count} members");
        std::thread::sleep(Duration::from_millis(200));
    }
    let all = load.end().await;
    check(&table, &all).await;
    nodes.stop();
}
