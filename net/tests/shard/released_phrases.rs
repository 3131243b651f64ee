//! Released binaries (3cbff81, e6edb9c, 9d1ece1) decide by a message's wording whether to retry. These
//! tests provoke real refusals, and judge them by the phrases that those binaries match.
//!
//! The lists of phrases describe released code, so they must never change.

use forebay_core::admission::Capacity;
use forebay_core::message::{AdminRequest, ArchivedErrorReply, ErrorCode, Kind};
use forebay_net::admin::{AdminAnswer, AdminCommand};
use forebay_net::machine::SendBuf;

use crate::cluster::Cluster;
use crate::requests::{bytes, get, item, key, put};
use crate::shell::{Client, Reply, Sim, SimConfig, create_table};

/// Whether `forebay admin join`, `split`, `drain`, `forget` and `finish-upgrade` retry.
fn command_retries(message: &str) -> bool {
    ["does not lead", "try again"].iter().any(|phrase| message.contains(phrase))
}

/// Whether `forebay admin table` retries.
fn table_command_retries(message: &str) -> bool {
    ["try again", "no leader", "another question", "being loaded", "no room", "system group"]
        .iter()
        .any(|phrase| message.contains(phrase))
}

fn refusal(cluster: &mut Cluster, node: usize, command: &AdminCommand) -> String {
    match cluster.admin(node, command) {
        Some(AdminAnswer::Refused(message)) => message,
        other => panic!("{command:?} got {other:?}"),
    }
}

/// Three nodes in a cluster and two outside it, and the node that leads the system group.
fn cluster(seed: u64) -> (Cluster, usize) {
    let mut cluster = Cluster::new(seed, &[0, 1, 2, 3, 4], 3);
    let leader = cluster.leader_of_last();
    cluster.millis(100);
    (cluster, leader)
}

fn join(cluster: &Cluster, node: usize) -> AdminCommand {
    AdminCommand::Join { node: cluster.described(node), replaces: None }
}

fn forget(cluster: &Cluster, node: usize) -> AdminCommand {
    AdminCommand::Forget { node_id: cluster.described(node).node_id }
}

fn table_command(name: &str, capacity: Option<Capacity>) -> Vec<u8> {
    serde_json::to_vec(&AdminCommand::Table { name: name.to_owned(), capacity }).unwrap()
}

/// Sets a table's capacity. Returns the message if that is refused.
fn set_capacity(sim: &mut Sim, client: Client, name: &str, units: u64) -> Option<String> {
    let capacity = Capacity::Provisioned { read_units: units, write_units: units };
    match sim.call(client, &AdminRequest { command: &table_command(name, Some(capacity)) }) {
        Reply::Error(error) => Some(error.message),
        Reply::Admin(answer) => match serde_json::from_slice(&answer).unwrap() {
            AdminAnswer::Refused(message) => Some(message),
            _ => None,
        },
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_command_that_reaches_a_follower_is_retried() {
    let (mut cluster, leader) = cluster(1);
    let follower = (leader + 1) % 3;
    for command in [join(&cluster, 3), forget(&cluster, 2), AdminCommand::FinishUpgrade] {
        let message = refusal(&mut cluster, follower, &command);
        assert!(command_retries(&message), "{message}");
    }
}

#[test]
fn a_change_of_the_node_list_is_retried_while_another_is_in_flight() {
    let (mut cluster, leader) = cluster(2);
    cluster.nodes.iter_mut().for_each(|node| node.log_hangs = true);
    let (first, second) = (join(&cluster, 3), join(&cluster, 4));
    assert_eq!(cluster.admin(leader, &first), Some(AdminAnswer::Accepted));
    let message = refusal(&mut cluster, leader, &second);
    assert!(message.contains("try again"), "{message}");
}

#[test]
fn a_change_of_the_node_list_is_retried_during_a_leader_transfer() {
    let (mut cluster, leader) = cluster(3);
    let target = (leader + 1) % 3;
    cluster.nodes[target].stopped = true;
    let transfer = AdminCommand::MoveLeader { group: 0, to: target as u32 };
    assert_eq!(cluster.admin(leader, &transfer), Some(AdminAnswer::Accepted));
    let command = join(&cluster, 3);
    let message = refusal(&mut cluster, leader, &command);
    assert!(command_retries(&message), "{message}");
}

#[test]
fn removing_a_node_is_retried_only_if_it_has_just_stopped() {
    let (mut cluster, leader) = cluster(4);
    let victim = (leader + 1) % 3;
    let (running, unknown) = (forget(&cluster, victim), forget(&cluster, 4));
    for command in [&running, &unknown] {
        let message = refusal(&mut cluster, leader, command);
        assert!(!command_retries(&message), "{message}");
    }
    cluster.kill(victim);
    cluster.millis(2_000);
    let message = refusal(&mut cluster, leader, &running);
    assert!(command_retries(&message), "{message}");
}

#[test]
fn a_split_is_retried_unless_the_request_is_wrong() {
    let (mut cluster, _) = cluster(5);
    let table = cluster.create_table("users", 1);
    let leader = cluster.leader_of_last();
    cluster.millis(1_000);
    let (group, epoch) = (table.partitions[0].group.0, table.partitions[0].epoch);
    let split = |epoch, cut: &str| AdminCommand::Split { group, epoch, cut: Some(cut.to_owned()) };
    for command in [split(epoch + 1, "80"), split(epoch, "not hex")] {
        let message = refusal(&mut cluster, leader, &command);
        assert!(!command_retries(&message), "{message}");
    }
    let message = refusal(&mut cluster, (leader + 1) % 3, &split(epoch, "80"));
    assert!(command_retries(&message), "{message}");

    cluster.nodes.iter_mut().for_each(|node| node.log_hangs = true);
    assert_eq!(cluster.admin(leader, &split(epoch, "80")), Some(AdminAnswer::Accepted));
    let message = refusal(&mut cluster, leader, &split(epoch, "40"));
    assert!(command_retries(&message), "{message}");
}

#[test]
fn admin_table_is_retried_while_a_new_leader_loads_the_tables() {
    let mut cluster = Cluster::new(6, &[0], 1);
    // Loading this many partitions takes several turns.
    cluster.create_table("users", 128);
    cluster.kill(0);
    cluster.start(0);
    let command = table_command("users", None);
    let (_, payload) = (0..5_000)
        .filter_map(|_| cluster.ask(0, &AdminRequest { command: &command }))
        .find(|(kind, _)| *kind != Kind::NotLeaderReply)
        .expect("the node elects itself");
    let mut aligned = SendBuf::new();
    aligned.extend_from_slice(&payload);
    let error = rkyv::access::<ArchivedErrorReply<'_>, rkyv::rancor::Failure>(&aligned).unwrap();
    assert!(error.message.get().contains("being loaded"), "{}", error.message.get());
}

#[test]
fn admin_table_is_retried_while_the_table_is_being_created() {
    let mut sim = Sim::new(SimConfig { shards: 2, ..SimConfig::SMALL }, 7);
    let client = sim.connect(0);
    sim.hold_mail = true;
    sim.ask(client, &create_table("users", b'S', None, 2));
    sim.steps(200);
    let message = set_capacity(&mut sim, client, "users", 10).unwrap();
    assert!(table_command_retries(&message), "{message}");
}

#[test]
fn admin_table_is_retried_while_writes_are_stalled() {
    let mut sim = Sim::new(SimConfig::SMALL, 8);
    let table = sim.create_table("users", None, 1).id.0;
    let (writer, operator) = (sim.connect(0), sim.connect(0));
    sim.hosts[0].hold_log = true;
    for number in 0..3_000 {
        sim.ask(writer, &put(table, &bytes(&item(&format!("u{number}"), "x".repeat(1_000)))));
    }
    sim.steps(5_000);
    let message = set_capacity(&mut sim, operator, "users", 10).unwrap();
    assert!(message.contains("no room"), "{message}");
}

#[test]
fn admin_table_is_not_retried_for_an_unknown_table_or_an_invalid_capacity() {
    let mut sim = Sim::new(SimConfig::SMALL, 9);
    sim.create_table("users", None, 1);
    let client = sim.connect(0);
    for (name, units) in [("absent", 10), ("users", 0)] {
        let message = set_capacity(&mut sim, client, name, units).unwrap();
        assert!(!table_command_retries(&message), "{message}");
    }
}

#[test]
fn a_throttling_error_starts_with_its_cause() {
    let mut sim = Sim::new(SimConfig::SMALL, 10);
    let table = sim.create_table("users", None, 1).id.0;
    let client = sim.connect(0);
    assert_eq!(set_capacity(&mut sim, client, "users", 1), None);
    let (item, key) = (bytes(&item("ann", "x")), key("ann"));
    for (is_write, cause) in [
        (true, "TableWriteProvisionedThroughputExceeded"),
        (false, "TableReadProvisionedThroughputExceeded"),
    ] {
        let throttled = (0..20).find_map(|_| {
            let reply = match is_write {
                true => sim.call(client, &put(table, &item)),
                false => sim.call(client, &get(table, &key)),
            };
            if let Reply::Error(error) = reply { Some(error) } else { None }
        });
        let error = throttled.expect("one unit a second is soon spent");
        assert_eq!(error.code, ErrorCode::Overloaded);
        assert!(error.message.starts_with(cause), "{error:?}");
    }
}
