//! A cluster of the released program becomes one of this program, node by node, under writes and strong
//! reads.
//!
//! ```text
//!   old old old ─► new old old ─► new new old ─► new new new ─► one back, and forward again
//!                                                                 └─► finish-upgrade: no way back
//! ```
//!
//! A second cluster mixes both programs in any order, kills them, and leaves nodes away for longer than logs
//! reach, so that each program gets the other one's snapshots; `FOREBAY_SEED` draws another order. A third one
//! splits a table, limits it and drains nodes while it is mixed.
//!
//! `tools/upgrade` builds the released program from the repository's history and runs this. The release may know
//! the newest cluster version already, or an older one.

use std::time::{Duration, Instant};

use forebay_core::item::Item;
use forebay_core::version::ClusterVersion;
use forebay_net::client::{Client, Table};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::support::nodes::{
    Layout, Members, Nodes, PATIENCE, Program, certificate_name, leads, metric, wait_for,
};
use crate::support::process::{code, stderr, stdout};
use crate::support::writers::{Load, check, create, delete, put_patiently};
use crate::support::{released, scratch};

/// The output of an operator's command, which must succeed.
#[track_caller]
fn admin(nodes: &Nodes, words: &[&str]) -> String {
    let output = nodes.admin(words);
    assert_eq!(code(&output), 0, "{words:?}: {}", stderr(&output));
    stdout(&output)
}

/// Waits until the node's members have what the leaders have by now, so that another node may go.
fn wait_until_level(nodes: &Nodes, place: usize) {
    nodes.wait_until_whole(3);
    let slot = |member: &serde_json::Value| member["applied_slot"].as_u64().expect("a number");
    let members = nodes.members().into_iter();
    let newest = |(group, members): (u64, Vec<(usize, serde_json::Value)>)| {
        (group, members.iter().map(|(_, member)| slot(member)).max().expect("it has members"))
    };
    let newest: Vec<(u64, u64)> = members.map(newest).collect();
    nodes.wait_for("level", |members| {
        let is_level = |&(group, newest): &(u64, u64)| {
            let mut members = members.get(&group).into_iter().flatten();
            members.any(|(at, member)| *at == place && slot(member) >= newest)
        };
        newest.iter().all(is_level).then_some(())
    });
}

/// Ends a node and starts it on the same directory with another program.
pub(super) fn replace(nodes: &mut Nodes, place: usize, program: &Program) {
    nodes.end(place);
    start(nodes, place, program);
}

fn start(nodes: &mut Nodes, place: usize, program: &Program) {
    let begun = Instant::now();
    nodes.programs[place] = program.clone();
    nodes.restart(place);
    wait_until_level(nodes, place);
    let name = if program.is_some() { "released" } else { "present" };
    eprintln!("node {place} runs the {name} program after {:?}", begun.elapsed());
}

/// Tables come and go, whoever runs what.
async fn use_a_table(client: &Client, name: &str) {
    let table = create(client, name, 2).await;
    let item = Item::new().with("id", name).with("number", 1);
    put_patiently(&table, &item).await;
    let found = table.get(&Item::new().with("id", name)).consistent(true).send().await;
    assert_eq!(found.expect("it is read"), Some(item));
    delete(client, name).await;
}

/// Writes until the logs do not reach back to what the node that is away has last applied.
async fn leave_behind(nodes: &Nodes, table: &Table, before: &Members) {
    let body = "v".repeat(20_000);
    let slot = |members: &Members, name: &str| {
        let mut members = members.values().flatten().filter(|(_, member)| leads(member));
        let leader = members.find(|(_, member)| member["table"] == table.name());
        leader.map_or(0, |(_, leader)| leader[name].as_u64().expect("a number"))
    };
    let applied = slot(before, "applied_slot");
    let begun = Instant::now();
    while slot(&nodes.members(), "trimmed_slot") <= applied + 100 {
        assert!(begun.elapsed() < 2 * PATIENCE, "nothing is trimmed");
        let write = |writer: usize| {
            let (table, body) = (table.clone(), body.clone());
            async move {
                for number in 0..60 {
                    let item = Item::new().with("id", format!("large-{writer}-{number}"));
                    put_patiently(&table, &item.with("body", body.as_str())).await;
                }
            }
        };
        let writers: Vec<_> = (0..4).map(|writer| tokio::spawn(write(writer))).collect();
        for writer in writers {
            writer.await.expect("a writer does not panic");
        }
    }
}

/// Reads an item of a table of one partition from the replica on this node.
async fn read_from(nodes: &Nodes, place: usize, table: &Table, key: &Item) -> Option<Item> {
    let node = nodes.natives[place].to_string();
    let group = table.description().partitions[0].group.0;
    // A new member may refuse to lead for a moment.
    nodes.wait_for("led by that node", |groups| {
        let (_, member) = groups.get(&group)?.iter().find(|(at, _)| *at == place)?;
        if leads(member) {
            return Some(());
        }
        let mut shards = member["members"].as_array()?.iter().filter_map(|it| it[0].as_u64());
        let shard = shards.find(|it| it / 256 == place as u64)?.to_string();
        nodes.admin(&[
            "move-leader",
            "--node",
            &node,
            "--group",
            &group.to_string(),
            "--to",
            &shard,
        ]);
        std::thread::sleep(Duration::from_millis(200));
        None
    });
    table.get(key).consistent(true).send().await.expect("it is read")
}

/// Both programs in any mixture, ended in any way, and away for longer than logs reach.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a released binary: tools/upgrade runs it"]
async fn nodes_of_both_programs_are_killed_and_get_snapshots_from_each_other() {
    let old = released("forebay");
    let Some(dir) = scratch() else { return };
    let seed = std::env::var("FOREBAY_SEED").map_or(1, |seed| seed.parse().expect("a number"));
    println!("FOREBAY_SEED={seed}");
    let mut random = SmallRng::seed_from_u64(seed);
    let lines = "log_segment_bytes = \"16MiB\"\nlog_segments = 4\ncheckpoint_seconds = 1\n";
    let mut nodes = Layout::of(3).lines(lines).program(&old).start(dir.path());
    let (old, new) = (Some(old), None);
    nodes.init(3);
    let client = nodes.connect_patiently().await;
    let table = create(&client, "ledger", 2).await;
    let large = create(&client, "large", 1).await;
    wait_until_level(&nodes, 0);
    let version = nodes.format(0);
    let load = Load::begin_with_reads(&table, 0);
    // The node, the program that it comes back with, and whether it needs a snapshot then. The first snapshot
    // can only come from a released node, and the second only from a present one.
    let fixed = [(0, &new, true), (1, &new, false), (2, &old, true)];
    let drawn = [(&new, false), (&old, true), (&new, true), (&old, false), (&new, false)];
    let drawn = drawn.map(|(program, lags)| (random.random_range(0..3), program, lags));
    for (step, (place, program, lags)) in fixed.into_iter().chain(drawn).enumerate() {
        wait_until_level(&nodes, place);
        let before = nodes.members();
        if random.random_bool(0.6) {
            nodes.kill(place)
        } else {
            nodes.end(place)
        }
        let missed = Item::new().with("id", format!("missed-{step}"));
        put_patiently(&large, &missed).await;
        if lags {
            leave_behind(&nodes, &large, &before).await;
        }
        start(&mut nodes, place, program);
        if lags {
            wait_for("filled by a snapshot", || {
                metric(&nodes, place, "snapshots_installed_total") > 0
            });
            assert_eq!(read_from(&nodes, place, &large, &missed).await, Some(missed));
        }
        use_a_table(&client, &format!("step-{step}")).await;
    }
    for place in 0..3 {
        replace(&mut nodes, place, &new);
    }
    finish(&mut nodes, &old, version);
    let written = load.end().await;
    check(&table, &written).await;
    nodes.wait_until_equal();
    nodes.stop();
}

async fn upgrade(layout: Layout) {
    let old = released("forebay");
    let Some(dir) = scratch() else { return };
    let mut nodes = layout.program(&old).start(dir.path());
    let (old, new) = (Some(old), None);
    nodes.init(3);
    let client = nodes.connect_patiently().await;
    let table = create(&client, "ledger", 3).await;
    wait_until_level(&nodes, 0);
    let version = nodes.format(0);
    let load = Load::begin_with_reads(&table, 0);
    let steps = [(0, &new), (1, &new), (2, &new), (1, &old), (1, &new)];
    for (step, (place, program)) in steps.into_iter().enumerate() {
        replace(&mut nodes, place, program);
        use_a_table(&client, &format!("step-{step}")).await;
    }
    finish(&mut nodes, &old, version);
    // The operator's released program goes on working.
    nodes.operator = old;
    wait_until_level(&nodes, 0);
    use_a_table(&client, "finished").await;
    let written = load.end().await;
    check(&table, &written).await;
    nodes.stop();
}

/// Activates the newest version while a node is away. That node may come back with the released program only if
/// the release knows that version too.
fn finish(nodes: &mut Nodes, old: &Program, released: ClusterVersion) {
    let away = 1;
    assert_eq!(nodes.format(away), released, "only the operator raises it");
    nodes.end(away);
    nodes.operator = None;
    admin(nodes, &["finish-upgrade", "--node", &nodes.natives[0].to_string()]);
    if released == ClusterVersion::NEWEST {
        start(nodes, away, old);
        return replace(nodes, away, &None);
    }

    // Its directory has not heard of it, so that program takes it, and is refused by the others.
    nodes.programs[away] = old.clone();
    nodes.restart(away);
    let refused = "link_refusals_total{shard=\"0\",reason=\"version_too_old\"}";
    wait_for("refused by name", || metric_of(nodes, 0, refused) + metric_of(nodes, 2, refused) > 0);

    // Once it has heard, the directory refuses that program as well.
    replace(nodes, away, &None);
    wait_for("told", || nodes.format(away) == ClusterVersion::NEWEST);
    nodes.end(away);
    nodes.programs[away] = old.clone();
    let (status, said) = nodes.try_start_as(away, &certificate_name(away)).unwrap_err();
    assert!(said.contains("was written by a newer forebay"), "{status}: {said}");
    nodes.programs[away] = None;
    nodes.restart(away);
    wait_until_level(nodes, away);
}

fn metric_of(nodes: &Nodes, place: usize, name: &str) -> u64 {
    nodes.node(place).metric(&format!("forebay_shard_{name}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a released binary: tools/upgrade runs it"]
async fn a_released_cluster_is_upgraded_under_load() {
    upgrade(Layout::of(3)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a released binary: tools/upgrade runs it"]
async fn a_released_cluster_that_speaks_tls_is_upgraded_under_load() {
    upgrade(Layout::of(3).secured()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a released binary: tools/upgrade runs it"]
async fn a_mixed_cluster_splits_limits_and_drains() {
    let old = released("forebay");
    let Some(dir) = scratch() else { return };
    let mut nodes = Layout::of(4).program(&old).start(dir.path());
    nodes.init(4);
    let table = create(&nodes.connect_patiently().await, "ledger", 2).await;
    nodes.wait_until_whole(3);
    let load = Load::begin_with_reads(&table, 0);
    for place in [0, 1] {
        nodes.end(place);
        nodes.programs[place] = None;
        nodes.restart(place);
        nodes.wait_until_whole(3);
    }
    let names: Vec<String> = nodes.natives.iter().map(ToString::to_string).collect();
    // A released node is drained, and then a present one, whose replicas can only go to the released one.
    for (place, operator) in [(3, None), (0, Some(old))] {
        nodes.operator = operator;
        let node = names[place].as_str();
        admin(&nodes, &["split", "--node", node, "--table", "ledger"]);
        admin(&nodes, &["drain", node]);
        nodes.wait_until_whole(3);
        admin(&nodes, &["drain", node, "--cancel"]);
    }
    let written = load.end().await;
    check(&table, &written).await;
    let limit =
        ["table", "--node", &names[0], "ledger", "--read-units", "2000", "--write-units", "500"];
    let set = admin(&nodes, &limit);
    assert!(set.contains("with 4 partition") && set.contains("500 write units"), "{set}");
    let show = [&limit[..4], &["--json"]].concat();
    let shown = admin(&nodes, &show);
    nodes.operator = None;
    assert_eq!(admin(&nodes, &show), shown);
    nodes.stop();
}
