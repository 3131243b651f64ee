//! Nodes go from two shards to four and back, and a smaller node joins, while clients use their old descriptions.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use forebay_net::admin::{AdminAnswer, AdminCommand};

use crate::split::{released, try_split};
use crate::support::nodes::{Layout, Members, Nodes, ask, certificate_name, leads, wait_for};
use crate::support::process::{code, command, stderr, stdout};
use crate::support::writers::{Load, check, create};
use crate::support::{scratch, steady};

#[track_caller]
fn admin(nodes: &Nodes, words: &[&str]) {
    let output = nodes.admin(words);
    assert_eq!(code(&output), 0, "{words:?}: {}", stderr(&output));
}

/// Restarts a node, and waits until all nodes list and reach its shards.
fn restart_with(nodes: &mut Nodes, place: usize, shards: u16) {
    if nodes.runs(place) {
        nodes.end(place);
    }
    nodes.shape.shards[place] = shards;
    nodes.restart(place);
    let lists_it = |at: &SocketAddr| {
        let AdminAnswer::Node(node) = ask(*at, &AdminCommand::Describe) else { return false };
        let listed = node.topology.map(|list| list.nodes[place].peer.len());
        listed == Some(shards.into()) && node.missed.is_empty()
    };
    wait_for("listed", || nodes.natives[..3].iter().all(lists_it));
    nodes.wait_until_whole(3);
}

/// Makes sure that two nodes lead the table's partitions. The client of 3cbff81 may not know the nodes that it has never
/// used, and takes `ShuttingDown` from its only node as final.
fn use_second_node(nodes: &Nodes, table: &str) {
    nodes.wait_for("led by two nodes", |groups| {
        let all = groups.values().flatten();
        let leaders = Vec::from_iter(all.filter(|(_, it)| it["table"] == table && leads(it)));
        let [(place, leader), (other, _)] = leaders[..] else { return None };
        if place == other {
            let mut peers = leader["members"].as_array()?.iter().filter_map(|it| it[0].as_u64());
            let to = peers.find(|peer| peer / 256 != *place as u64)?.to_string();
            let (node, group) = (nodes.natives[0].to_string(), leader["group"].to_string());
            nodes.admin(&["move-leader", "--node", &node, "--group", &group, "--to", &to]);
        }
        (place != other).then_some(())
    });
}

/// How many groups have each shard number; None while one has several numbers.
fn by_number(groups: &Members) -> Option<[usize; 4]> {
    let mut counts = [0; 4];
    for members in groups.values() {
        let (_, leader) = members.iter().find(|(_, member)| leads(member))?;
        let members = leader["members"].as_array()?.iter();
        let numbers = Vec::from_iter(members.map(|member| member[0].as_u64().unwrap() % 256));
        (numbers == [numbers[0]; 3]).then_some(())?;
        counts[numbers[0] as usize] += 1;
    }
    Some(counts)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn nodes_gain_and_lose_shards_under_load() {
    resize(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a released binary: tools/upgrade runs it"]
async fn the_released_client_finds_partitions_under_any_old_shard_number() {
    resize(true).await;
}

async fn resize(with_released_client: bool) {
    let Some(dir) = scratch() else { return };
    let layout = Layout::with_shards(&[4, 4, 4, 1]).starting_with(&[2, 2, 2, 1]);
    let mut nodes = layout.balances().waits_at_stop().start(dir.path());
    nodes.init(3);
    let names = Vec::from_iter(nodes.natives.iter().map(ToString::to_string));
    let client = nodes.connect_to(0..3).await;
    let ledger = create(&client, "ledger", 2).await;
    let load = Load::begin_with_reads(&ledger, 0);
    let (stop, mut old, mut new) = (Arc::new(AtomicBool::new(false)), Vec::new(), Vec::new());
    let mut use_table = |nodes: &Nodes, name: &'static str| {
        match with_released_client {
            true => old.push(released(&nodes.natives[..3], name)),
            false => new.push(tokio::spawn(steady::run(client.clone(), name, stop.clone()))),
        }
        let is_used = |member: &serde_json::Value| {
            member["table"] == name && member["applied_slot"].as_u64() > Some(50)
        };
        nodes.wait_for("in use", |all| all.values().flatten().find(|it| is_used(&it.1)).map(drop));
        if with_released_client {
            use_second_node(nodes, name);
        }
    };

    // A description shows the partitions of one partition key as one range, with one shard number.
    use_table(&nodes, "early");
    for day in ["10", "20", "30", "40", "50"] {
        try_split(&nodes, "early", &["user-1", day]).expect("no partition starts there");
    }
    (0..3).for_each(|place| restart_with(&mut nodes, place, 4));
    // This table never splits, so its client keeps its first description.
    use_table(&nodes, "late");
    let late = client.describe_table("late").await.unwrap();
    assert!(late.partitions.iter().any(|partition| partition.shard.0 >= 2), "{late:?}");
    let is_spread = |counts: &[usize; 4]| counts[2] + counts[3] > 2;
    nodes.wait_for("rebalancing", |groups| {
        by_number(groups).is_none_or(|it| is_spread(&it)).then_some(())
    });
    let is_even =
        |counts: &[usize; 4]| counts.iter().all(|it| 8 * it <= 3 * counts.iter().sum::<usize>());
    eprintln!(
        "groups by number: {:?}",
        nodes.wait_for("even", |all| by_number(all).filter(is_even))
    );

    nodes.end(0);
    nodes.shape.shards[0] = 2;
    let (_, said) = nodes.try_start_as(0, &certificate_name(0)).unwrap_err();
    assert!(said.contains("--keep-shards 2"), "{said}");
    let mut checks = command();
    checks.args(["check", "--config"]).arg(dir.path().join("node-0.toml"));
    let said = stdout(&checks.output().unwrap());
    assert!(said.contains("--keep-shards 2"), "{said}");
    restart_with(&mut nodes, 0, 4);
    for (place, name) in names[..3].iter().enumerate() {
        admin(&nodes, &["drain", name, "--keep-shards", "2"]);
        restart_with(&mut nodes, place, 2);
        wait_for("deleted", || !nodes.data_dir(place).join("shard-3").exists());
    }
    nodes.wait_for("aligned", by_number);

    // A removed number returns, beside a node that has one shard.
    restart_with(&mut nodes, 1, 3);
    admin(&nodes, &["join", &names[3], "--node", &names[0]]);
    admin(&nodes, &["drain", &names[0]]);
    create(&client, "last", 3).await;
    nodes.wait_until_whole(3);

    stop.store(true, Relaxed);
    for task in new {
        task.await.unwrap().unwrap();
    }
    for mut child in old {
        drop(child.stdin.take());
        let output = child.wait_with_output().unwrap();
        assert!(output.status.success(), "{}", stderr(&output));
        eprint!("{}", stdout(&output));
    }
    check(&ledger, &load.end().await).await;

    // A follower that came by a move must not answer for other partitions of the same partition key.
    let early = nodes.connect_to(3..4).await.table("early").await.unwrap();
    nodes.wait_until_equal();
    let mut counts = [0; 13];
    for (index, count) in counts.iter_mut().enumerate() {
        let mut items = early.query("user-1").consistent(index == 12).items();
        while items.next().await.unwrap().is_some() {
            *count += 1;
        }
    }
    assert_eq!(counts, [counts[12]; 13]);
    nodes.stop();
}
