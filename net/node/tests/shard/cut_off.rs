//! A node that reaches neither the system group's leader nor most nodes refuses applications.

use forebay_core::message::{Eventual, Kind};
use forebay_net::admin::{AdminAnswer, AdminCommand};
use forebay_net::frame::SendBuf;
use forebay_net::rights::RightsCommand;
use forebay_wire::guard;

use super::cluster::Cluster;
use super::requests::scan;
use super::rights::{append_tagged, row};

/// Whether the node serves a read of any age that a router sends for this client. None is an access key.
fn serves(cluster: &mut Cluster, place: usize, table: u64, client: Option<&str>) -> bool {
    let mut out = SendBuf::new();
    guard::append_router_request(&mut out, 0);
    let read = Eventual { read: scan(table), staleness_max_millis: 0 };
    append_tagged(&mut out, 77, client, &row("", &read));
    cluster.connect_and_send(place, &out);
    cluster.millis(20);
    ![Kind::ErrorReply, Kind::NotLeaderReply].contains(&cluster.responses.remove(&77).unwrap())
}

fn is_cut_off(cluster: &Cluster, place: usize) -> bool {
    cluster.nodes[place].metrics.as_ref().unwrap().cut_off.get() == 1
}

#[test]
fn a_cut_off_node_serves_applications_only_for_ten_seconds_or_at_an_operators_word() {
    let cluster = &mut Cluster::new(1, &[0, 1, 2], 3);
    let table = cluster.create_table("shop", 1).id.0;
    let serve_alone = AdminCommand::Rights(RightsCommand::ServeAlone(true));
    assert!(matches!(cluster.admin(0, &serve_alone), Some(AdminAnswer::Refused(_))));
    // An operator's word lasts only until the node is back.
    for _ in 0..2 {
        cluster.millis(3_000);
        cluster.cut_off = Some(0);
        cluster.millis(9_000);
        assert!(serves(cluster, 0, table, None));
        cluster.millis(1_200);
        let clients =
            [None, Some("client.app"), Some("client.client"), Some("operator.ada"), Some("node.a")];
        assert_eq!(
            clients.map(|it| serves(cluster, 0, table, it)),
            [false, false, true, true, true]
        );
        assert!(!is_cut_off(cluster, 1) && !is_cut_off(cluster, 2));
        assert_eq!(cluster.admin(0, &serve_alone), Some(AdminAnswer::Accepted));
        cluster.millis(15_000);
        assert!(serves(cluster, 0, table, None));
        cluster.cut_off = None;
        cluster.millis(3_000);
    }
}

#[test]
fn a_restart_gives_a_cut_off_node_no_new_ten_seconds() {
    let cluster = &mut Cluster::new(1, &[0, 1, 2], 3);
    let table = cluster.create_table("shop", 1).id.0;
    cluster.millis(3_000);
    cluster.kill(0);
    cluster.cut_off = Some(0);
    cluster.start(0);
    cluster.millis(3_000);
    assert_eq!([None, Some("operator.ada")].map(|it| serves(cluster, 0, table, it)), [false, true]);
    cluster.cut_off = None;
    cluster.millis(3_000);
    assert!(serves(cluster, 0, table, None));
}

/// The places of the nodes with a member of the system group, and of the others.
fn system_and_others(cluster: &mut Cluster) -> (Vec<usize>, Vec<usize>) {
    cluster.millis(3_000);
    let members = cluster.members();
    (0..cluster.nodes.len()).partition(|place| members.iter().any(|it| it.0 == *place))
}

#[test]
fn a_majority_without_the_system_group_keeps_serving() {
    let cluster = &mut Cluster::new(1, &[0, 1, 2, 0, 1, 2, 0], 7);
    let (system, others) = system_and_others(cluster);
    system[..system.len() / 2 + 1].iter().for_each(|it| cluster.kill(*it));
    cluster.millis(15_000);
    assert!(!others.is_empty() && others.iter().all(|it| !is_cut_off(cluster, *it)));
}

#[test]
fn a_minority_serves_only_while_the_system_group_has_a_leader() {
    let cluster = &mut Cluster::new(1, &[0, 1, 2, 0, 1, 2, 0, 1], 8);
    let (system, others) = system_and_others(cluster);
    let (quorum, rest) = system.split_at(system.len() / 2 + 1);
    rest.iter().chain(&others[1..]).for_each(|it| cluster.kill(*it));
    cluster.millis(15_000);
    assert!(!is_cut_off(cluster, others[0]) && !is_cut_off(cluster, quorum[0]));
    // The last known leader still runs.
    let leader = cluster.members().into_iter().find(|it| it.1.lease).unwrap().0;
    quorum.iter().filter(|it| **it != leader).for_each(|it| cluster.kill(*it));
    cluster.millis(11_000);
    assert!(is_cut_off(cluster, others[0]) && is_cut_off(cluster, leader));
}
