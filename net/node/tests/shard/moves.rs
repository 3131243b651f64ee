//! Members that live move, over production shards in memory.

use forebay_net::admin::{AdminAnswer, AdminCommand};

use super::cluster::Cluster;
use super::healing::{Members, check_all, dead, on, put_all};

/// Asks one node after the other, until whoever leads the system group has accepted it.
fn order(cluster: &mut Cluster, command: &AdminCommand) {
    for turn in 0..3_000 {
        let place = turn % cluster.nodes.len();
        if cluster.admin(place, command) == Some(AdminAnswer::Accepted) {
            return;
        }
        cluster.millis(10);
    }
    panic!("nobody takes {command:?}");
}

pub(crate) fn drain(cluster: &mut Cluster, place: usize) {
    let node_id = cluster.described(place).node_id;
    order(cluster, &AdminCommand::Drain { node_id, cancel: false });
}

/// Every group that has a leader has three copies of its state, at least.
pub(crate) fn has_copies(members: &Members) -> bool {
    members.iter().filter(|(_, member)| member.lease).all(|(_, leader)| {
        leader.members.iter().filter(|(_, _, keeps)| keeps == "storage").count() >= 3
    })
}

fn wait_until_on(cluster: &mut Cluster, places: &[u32]) {
    cluster.wait_until("moved", |members| {
        assert!(has_copies(members), "{members:#?}");
        on(places, members)
    });
}

fn planner(cluster: &mut Cluster) -> usize {
    let members = cluster.members();
    let system = members.iter().find(|(_, member)| member.group == 0 && member.lease);
    system.map_or(0, |(place, _)| *place)
}

#[test]
fn a_node_is_emptied_whoever_falls_out_at_whatever_step() {
    for step in 0..12 {
        let mut cluster = Cluster::new(300 + step, &[0, 1, 2, 0], 4);
        let table = cluster.create_table("ledger", 4).id.0;
        put_all(&mut cluster, table, 20);
        drain(&mut cluster, 0);
        // From the first copy to the last removal.
        cluster.millis(40 + 70 * (step / 3));
        let victim = match step % 3 {
            0 => planner(&mut cluster),
            1 => 3,
            _ => 0,
        };
        cluster.kill(victim);
        cluster.millis(1500);
        put_all(&mut cluster, table, 22);
        cluster.start(victim);
        wait_until_on(&mut cluster, &[1, 2, 3]);
        check_all(&mut cluster, table, 22);
        let moves = (0..4).find_map(|place| match cluster.admin(place, &AdminCommand::Moves) {
            Some(AdminAnswer::Moves(moves)) => Some(moves),
            _ => None,
        });
        let drains = moves.expect("one decides it").drains;
        assert_eq!((drains.len(), drains[0].place, drains[0].members), (1, 0, 0));
    }
}

#[test]
fn three_nodes_are_replaced_by_three_others() {
    let mut cluster = Cluster::new(400, &[0, 1, 2, 0, 1, 2], 6);
    let table = cluster.create_table("ledger", 6).id.0;
    put_all(&mut cluster, table, 20);
    for place in 0..3 {
        drain(&mut cluster, place);
        let left: Vec<u32> = (place as u32 + 1..6).collect();
        wait_until_on(&mut cluster, &left);
        cluster.kill(place);
        dead(&mut cluster);
        let node_id = cluster.described(place).node_id;
        order(&mut cluster, &AdminCommand::Forget { node_id });
        put_all(&mut cluster, table, 22 + 2 * place as u64);
    }
    check_all(&mut cluster, table, 26);
}

#[test]
fn a_node_that_cannot_be_emptied_keeps_everything() {
    let mut cluster = Cluster::new(410, &[0, 1, 2], 3);
    cluster.create_table("ledger", 1);
    let node_id = cluster.described(1).node_id;
    let refused = (0..300).find_map(|turn| {
        cluster.millis(10);
        match cluster.admin(turn % 3, &AdminCommand::Drain { node_id, cancel: false }) {
            Some(AdminAnswer::Refused(words)) => Some(words),
            _ => None,
        }
    });
    assert!(refused.expect("one decides it").contains("only 2 other"));
}

#[test]
fn a_node_that_joins_takes_its_share() {
    let mut cluster = Cluster::new(420, &[0; 4], 3);
    for node in &mut cluster.nodes {
        node.shard.as_mut().expect("it runs").set_balance(true);
    }
    let table = cluster.create_table("ledger", 8).id.0;
    put_all(&mut cluster, table, 20);
    let join = AdminCommand::Join { node: cluster.described(3), replaces: None };
    order(&mut cluster, &join);
    cluster.millis(300);
    let Some(AdminAnswer::Node(known)) = cluster.admin(0, &AdminCommand::Describe) else {
        panic!("a node describes itself")
    };
    let topology = known.topology.expect("it is in a cluster");
    assert_eq!(cluster.admin(3, &AdminCommand::Joined(topology)), Some(AdminAnswer::Accepted));
    // Of 27 members.
    cluster.wait_until("balanced", |members| {
        assert!(has_copies(members), "{members:#?}");
        let here = |place| {
            members.iter().filter(move |(at, member)| *at == place && member.keeps == "storage")
        };
        let settled = members.iter().all(|(_, member)| !member.lease || member.members.len() == 3);
        settled && (0..4).all(|place| (6..=8).contains(&here(place).count()))
    });
    check_all(&mut cluster, table, 20);
}
