//! `forebay recover` on what real nodes leave behind: the last of three, whose data are served again by one
//! node and then by three; and a lone node whose log is damaged.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use forebay_core::item::Item;
use forebay_core::transaction::HOME_TABLE;

use crate::support::front::{Front, MEMDS};
use crate::support::http;
use crate::support::nodes::{Nodes, members_of, wait_for};
use crate::support::process::{
    Node, code, command, forebay, log_path, piped, refused, stderr, stdout,
};
use crate::support::writers::{Load, check, create, put_patiently};
use crate::support::{scratch, text};

/// `forebay recover`, which must end well; what it says.
fn recover(args: &[&str]) -> String {
    let output = forebay(&[&["recover"], args].concat());
    assert_eq!(code(&output), 0, "{}", stderr(&output));
    stdout(&output)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn the_last_of_three_nodes_serves_everything_alone_and_grows_to_three_again() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Nodes::start(dir.path(), 3);
    nodes.init(3);
    let client = nodes.connect().await;
    let table = create(&client, "ledger", 4).await;
    nodes.wait_until_whole(3);
    let load = Load::begin(&table, 0);
    tokio::time::sleep(Duration::from_millis(700)).await;
    let written = load.end().await;
    let native = nodes.natives[2].to_string();
    let front = Front::start(dir.path(), &nodes);
    let routed = front.connect().await;
    check(&routed.table("ledger").await.unwrap(), &written).await;
    nodes.admin(&["keys", "create", "app", "--read", "*", "--node", &native]);
    nodes.admin(&["table", "--node", &native, "ledger", "--on-demand"]);
    let settings = |nodes: &Nodes| {
        [&["keys", "list", "--node", &native][..], &["table", "--node", &native, "ledger"]]
            .map(|words| stdout(&nodes.admin(words)))
    };
    let before = settings(&nodes);
    assert!(before[0].contains("app") && before[1].contains("demand"), "{before:?}");
    create(&client, HOME_TABLE, 1).await;
    nodes.wait_until_whole(3);
    assert_eq!(code(&nodes.admin(&["replace-transactions", "--node", &native, "--yes"])), 0);
    let keeps_tokens = || {
        let output = forebay(&["tables", "--node", &native, "describe", HOME_TABLE]);
        stderr(&output).contains("waits for request tokens")
    };
    wait_for("the table of homes is drained", keeps_tokens);
    nodes.wait_until_equal();
    let left = nodes.data_dir(2);
    let left = text(&left);
    refused(&["recover", left], 14, &["in use"]);
    (0..3).for_each(|place| nodes.kill(place));
    (0..2).for_each(|place| std::fs::remove_dir_all(nodes.data_dir(place)).unwrap());

    let is_healthy = || http::get(front.node(MEMDS[0]).http(), "/health").code == 200;
    wait_for("MemDS reports that it hears no shard", || !is_healthy());

    // Nothing happens without a clear yes, and what would is said.
    let output = forebay(&["recover", left]);
    assert_eq!(code(&output), 22, "{}", stderr(&output));
    for words in ["nothing was changed", "a new cluster", "wait for it"] {
        assert!(stderr(&output).contains(words), "{}", stderr(&output));
    }
    let said = stdout(&output);
    assert!(said.contains("table ledger: 4 partitions") && !said.contains("MISSING"), "{said}");
    assert!(!nodes.data_dir(2).join("before-recover").exists());

    // There is a way back, until the node runs.
    assert!(recover(&["--yes", left]).contains("the only node of the new cluster"));
    assert!(recover(&["--yes", left]).contains("already recovered"));
    assert!(recover(&["--undo", left]).contains("is restored to its state before"));
    assert!(!std::path::Path::new(left).join("recovered.txt").exists());
    refused(&["recover", "--undo", left], 2, &["nothing to undo"]);
    recover(&["--yes", "--replace", left]);

    nodes.restart(2);
    refused(&["recover", "--undo", left], 14, &["in use"]);
    let client = nodes.connect_to(2..3).await;
    let table = client.table("ledger").await.expect("the table is there");
    check(&table, &written).await;
    assert_eq!(settings(&nodes), before);
    wait_for("the replacement of the table of homes continues", keeps_tokens);

    // Routers that ran all along serve the new cluster: its old tables, and new ones.
    create(&client, "newer", 1).await;
    wait_for("MemDS has followed the new cluster", is_healthy);
    put_patiently(&routed.table("newer").await.unwrap(), &Item::new().with("id", "a")).await;
    check(&routed.table("ledger").await.unwrap(), &written).await;
    front.stop();

    let load = Load::begin(&table, 10);
    for place in 0..2 {
        nodes.restart(place);
        let output = nodes.admin(&["join", &nodes.natives[place].to_string(), "--node", &native]);
        assert_eq!(code(&output), 0, "{}", stderr(&output));
    }
    nodes.wait_until("three copies", |leader| {
        let members = members_of(leader);
        members.len() == 3 && members.iter().all(|(_, keeps)| keeps == "storage")
    });
    let later = load.end().await;
    // The recovered one may go now.
    nodes.kill(2);
    let client = nodes.connect_to(0..2).await;
    let table = client.table("ledger").await.expect("the others know the table");
    check(&table, &written).await;
    check(&table, &later).await;
    nodes.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn a_recovery_that_is_killed_again_and_again_ends_well_and_the_old_cluster_stays_apart() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Nodes::start(dir.path(), 3);
    nodes.init(3);
    let client = nodes.connect().await;
    let table = create(&client, "ledger", 2).await;
    nodes.wait_until_whole(3);
    let load = Load::begin(&table, 0);
    tokio::time::sleep(Duration::from_millis(300)).await;
    let written = load.end().await;
    nodes.wait_until_equal();
    (0..3).for_each(|place| nodes.kill(place));
    let left = nodes.data_dir(1);
    let mut cut_short = 0;
    // The steps grow, so that a slow machine does not take the square of its time.
    for millis in std::iter::successors(Some(0), |millis| Some(millis + 23 + millis / 8)) {
        let mut command = command();
        command.args(["recover", "--yes"]).arg(&left);
        piped(&mut command);
        let mut child = command.spawn().unwrap();
        std::thread::sleep(Duration::from_millis(millis));
        if child.try_wait().unwrap().is_some_and(|status| status.success()) {
            break;
        }
        child.kill().unwrap();
        child.wait().unwrap();
        cut_short += 1;
    }
    eprintln!("{cut_short} times cut short");
    assert!(recover(&["--yes", text(&left)]).contains("already recovered"));
    // A kill just before the last step leaves the new node list with the old identity.
    std::fs::copy(left.join("before-recover/node.toml"), left.join("node.toml")).unwrap();
    assert!(recover(&["--yes", text(&left)]).contains("the only node of the new cluster"));
    // While the old cluster lists the node's address, the side that starts later refuses to.
    nodes.restart(0);
    assert_start_refused(&mut nodes, 1);
    recover(&["--undo", text(&left)]);
    recover(&["--yes", text(&left)]);
    nodes.kill(0);
    nodes.restart(1);
    assert_start_refused(&mut nodes, 2);
    nodes.kill(1);
    [0, 2].into_iter().for_each(|place| nodes.restart(place));
    assert_start_refused(&mut nodes, 1);
    nodes.restart_elsewhere(1);
    let client = nodes.connect_to(1..2).await;
    check(&client.table("ledger").await.expect("it is there"), &written).await;
    let old = nodes.connect_to(0..1).await;
    let table = old.table("ledger").await.expect("two of three are a quorum");
    check(&table, &written).await;
    let id = |place: usize| {
        let known = std::fs::read_to_string(nodes.data_dir(place).join("cluster.json")).unwrap();
        let known: serde_json::Value = serde_json::from_str(&known).unwrap();
        known["topology"]["cluster_id"].clone()
    };
    assert_eq!(id(0), id(2));
    assert_ne!(id(0), id(1));
    nodes.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn last_replicas_are_readable_and_listed_after_a_power_cut_until_one_command_recovers_them() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Nodes::start(dir.path(), 5);
    nodes.init(5);
    let table = create(&nodes.connect().await, "ledger", 10).await;
    let items = Vec::from_iter((0..60).map(|id| Item::new().with("id", id.to_string())));
    for item in &items {
        put_patiently(&table, item).await;
    }
    nodes.wait_until_equal();
    (0..5).for_each(|place| nodes.kill(place));
    (0..3).for_each(|place| nodes.restart(place));
    let [first, fourth, fifth] = [0, 3, 4].map(|place| nodes.natives[place].to_string());
    let front = Front::start(dir.path(), &nodes);
    let table = front.connect().await.table("ledger").await.unwrap();
    for item in &items {
        table.get(item).consistent(false).send().await.unwrap();
    }
    let status = || stdout(&forebay(&["status", "--http", &nodes.https[0].to_string()]));
    wait_for("the status lists the partitions", || {
        status().contains("% of its keys: 1 replica left")
    });
    assert!(!status().contains("every shard is serving"));

    let command = ["admin", "recover", "--node", &first, "--lost", &fourth];
    refused(&command, 2, &["does not respond"]);
    refused(&[&command[..], &[&fifth, &first]].concat(), 2, &["is not lost"]);
    for (flags, words) in
        [(&[][..], "Add --yes"), (&["--yes"], "quorums again"), (&["--yes"], "nothing was changed")]
    {
        let output = forebay(&[&command[..], &[&fifth], flags].concat());
        assert!(stdout(&output).contains(words), "{}{}", stdout(&output), stderr(&output));
        // Unlike `forebay recover`, a plan without --yes is a success too.
        assert_eq!(code(&output), 0, "{}", stderr(&output));
    }
    for item in &items {
        assert_eq!(table.get(item).consistent(true).send().await.unwrap().as_ref(), Some(item));
    }
    front.stop();
    nodes.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_whose_other_members_lost_their_data_stops_and_says_what_to_do() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Nodes::start(dir.path(), 3);
    nodes.init(3);
    create(&nodes.connect().await, "ledger", 1).await;
    nodes.wait_until_whole(3);
    (0..3).for_each(|place| nodes.kill(place));
    (0..2).for_each(|place| std::fs::remove_dir_all(nodes.data_dir(place)).unwrap());
    (0..3).for_each(|place| nodes.restart(place));
    let native = nodes.natives[2].to_string();
    wait_for("said by `admin groups`", || {
        stdout(&nodes.admin(&["groups", "--node", &native]))
            .matches("forebay admin recover")
            .count()
            == 2
    });
    let client = nodes.connect_to(2..3).await;
    let error = client.table("ledger").await.expect_err("nobody leads").to_string();
    assert!(error.contains("forebay admin recover"), "{error}");
    let said = nodes.stop();
    assert!(said[2].1.contains("no quorum is left in"), "{}", said[2].1);
}

fn assert_start_refused(nodes: &mut Nodes, place: usize) {
    let (status, said) = nodes.start_to_end(place);
    assert!(status == 2 && said.contains("clients would write to both"), "{status}: {said}");
}

/// Changes bytes in the middle of what the log holds since its last checkpoint.
fn damage_log(data: &Path) {
    let file = OpenOptions::new().read(true).write(true).open(log_path(data, 0)).unwrap();
    let mut bytes = vec![0; 4 << 20];
    file.read_exact_at(&mut bytes, 0).unwrap();
    let end = bytes.chunks(4096).position(|block| block.iter().all(|byte| *byte == 0));
    let middle = end.expect("it is not full") as u64 / 2;
    // One block alone may be the marker of an idle moment, which holds no write.
    file.write_all_at(&[0xee; 2 * 4096], middle * 4096).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lone_node_with_a_damaged_log_opens_again_with_what_is_left() {
    let Some(dir) = scratch() else { return };
    let data = dir.path().join("alone");
    let mut node = Node::dev(&data, &["--checkpoint-seconds", "600"]);
    let config = forebay_net::client::ClientConfig::default();
    let client = forebay_net::client::Client::connect(&[node.native()][..], config.clone()).await;
    let table = create(&client.expect("it serves"), "ledger", 1).await;
    for number in 0..200 {
        let item = Item::new().with("id", format!("k{number}")).with("number", number);
        put_patiently(&table, &item).await;
    }
    node.kill();
    drop(node.end());
    damage_log(&data);
    let mut command = Node::dev_command(&data, &[]);
    command.stdout(std::process::Stdio::piped());
    let (status, said) = Node::try_spawn(command).err().expect("it does not guess");
    assert_eq!(status.code(), Some(17), "{said}");
    assert!(said.contains("forebay recover"), "{said}");
    let preview = forebay(&["recover", text(&data)]);
    let said = stderr(&preview);
    assert_eq!(code(&preview), 22, "{said}");
    assert!(said.contains("keeps everything that is readable"), "{said}");
    assert!(!said.contains("cluster") && !said.contains("wait"), "{said}");
    let said = recover(&["--yes", text(&data)]);
    assert!(said.contains("the WAL is corrupt") && said.contains("is recovered"), "{said}");
    let node = Node::dev(&data, &[]);
    let client = forebay_net::client::Client::connect(&[node.native()][..], config).await;
    let table = client.expect("it serves").table("ledger").await.expect("the table is there");
    let mut found = 0;
    for number in 0..200 {
        let key = Item::new().with("id", format!("k{number}"));
        found += u32::from(table.get(&key).consistent(true).send().await.unwrap().is_some());
    }
    assert!((150..200).contains(&found), "{found}");
    node.stop();
}
