//! Leaders go to the zones that an operator names, and return there after a failure.

use std::collections::BTreeSet;

use forebay_core::time::Nanos;
use forebay_net::admin::{AdminAnswer, AdminCommand};
use forebay_net::replication::LeadershipChange::{self, Lease, TableZones, Zones};

use super::cluster::Cluster;
use super::healing::{Members, put_all};

fn change(cluster: &mut Cluster, change: LeadershipChange) -> Result<(), String> {
    let leader = cluster.members().iter().find(|(_, it)| it.group == 0 && it.lease).unwrap().0;
    let answer = cluster.admin(leader, &AdminCommand::Leadership(change));
    cluster.millis(100);
    match answer {
        Some(AdminAnswer::Refused(reason)) => Err(reason),
        Some(AdminAnswer::Accepted) => Ok(()),
        other => panic!("{other:?}"),
    }
}

/// The nodes that lead the table's groups.
fn leaders(members: &Members, table: &str) -> Vec<usize> {
    let led = members.iter().filter(|(_, it)| it.lease && it.table.as_deref() == Some(table));
    Vec::from_iter(BTreeSet::from_iter(led.map(|(place, _)| *place)))
}

fn await_leaders(cluster: &mut Cluster, table: &str, places: &[usize]) -> u64 {
    let began = cluster.now;
    cluster.wait_until("led there", |it| leaders(it, table) == places);
    cluster.now.since(began) / Nanos::PER_SECOND
}

/// A cluster of three zones with a table, and the zones in the order of their preference. The first does not lead the
/// system group, whose next leader would know of no earlier failure.
fn start(seed: u64) -> (Cluster, u64, [usize; 3]) {
    let mut cluster = Cluster::new(seed, &[0, 1, 2], 3);
    let table = cluster.create_table("ledger", 6).id.0;
    let leader = cluster.members().iter().find(|(_, it)| it.group == 0 && it.lease).unwrap().0;
    let order = [1, 2, 0].map(|it| (leader + it) % 3);
    change(&mut cluster, Zones(vec![order[0] as u16, order[1] as u16])).unwrap();
    assert_eq!(await_leaders(&mut cluster, "ledger", &[order[0]]), 0);
    (cluster, table, order)
}

#[test]
fn leaders_fall_back_to_the_next_zone_and_return_later_after_each_failure() {
    let (mut cluster, _, [first, second, _]) = start(1);
    for wait_seconds in [10, 20] {
        // The system group's leader must know of the last transfer, or it blames the second zone for the election.
        cluster.millis(500);
        cluster.kill(first);
        // The election's winner may be ordered to hand over before it can, and the order is repeated after 2 s.
        let seconds = await_leaders(&mut cluster, "ledger", &[second]);
        assert!(seconds < 4, "{seconds}");
        cluster.start(first);
        cluster.millis(1_000 * (wait_seconds - 1));
        assert_eq!(leaders(&cluster.members(), "ledger"), [second]);
        assert!(await_leaders(&mut cluster, "ledger", &[first]) < 3);
    }
}

#[test]
fn a_stalled_node_does_not_lead_because_of_its_zone() {
    let (mut cluster, table, [first, second, _]) = start(2);
    (cluster.nodes[first].log_hangs, cluster.nodes[first].pages_hang) = (true, true);
    put_all(&mut cluster, table, 60);
    await_leaders(&mut cluster, "ledger", &[second]);
    for _ in 0..30 {
        cluster.millis(1_000);
        assert_eq!(leaders(&cluster.members(), "ledger"), [second]);
    }
}

#[test]
fn leaders_stay_out_of_the_leading_zone_while_one_of_its_links_is_broken() {
    let (mut cluster, _, [first, second, third]) = start(8);
    cluster.broken_link = Some([first, third]);
    await_leaders(&mut cluster, "ledger", &[second]);
    for _ in 0..70 {
        cluster.millis(500);
        assert_eq!(leaders(&cluster.members(), "ledger"), [second]);
    }
    cluster.broken_link = None;
    await_leaders(&mut cluster, "ledger", &[first]);
}

#[test]
fn a_table_has_its_own_zones_until_they_are_reset_and_a_new_table_follows_the_cluster() {
    let (mut cluster, _, [first, _, third]) = start(3);
    change(&mut cluster, TableZones("ledger".into(), Some(vec![third as u16]))).unwrap();
    cluster.create_table("other", 6);
    await_leaders(&mut cluster, "ledger", &[third]);
    await_leaders(&mut cluster, "other", &[first]);
    // The system group's next leader knows the zones too.
    cluster.kill(third);
    cluster.millis(2_000);
    cluster.start(third);
    await_leaders(&mut cluster, "ledger", &[third]);
    change(&mut cluster, TableZones("ledger".into(), None)).unwrap();
    await_leaders(&mut cluster, "ledger", &[first]);
}

#[test]
fn rebalancing_keeps_leaders_in_the_leading_zone_and_spreads_them_over_its_nodes() {
    let mut cluster = Cluster::new(4, &[0, 1, 2, 0], 4);
    cluster.create_table("ledger", 8);
    change(&mut cluster, Zones(vec![0])).unwrap();
    await_leaders(&mut cluster, "ledger", &[0, 3]);
    let leads = |it: &Cluster| {
        it.nodes.iter().map(|it| it.metrics.as_ref().unwrap().leads_won.get()).sum::<u64>()
    };
    cluster.millis(1_000);
    let before = leads(&cluster);
    cluster.millis(45_000);
    assert_eq!((leaders(&cluster.members(), "ledger"), leads(&cluster)), (vec![0, 3], before));
}

#[test]
fn a_longer_lease_outlasts_a_pause_that_ends_the_default_one() {
    let (mut cluster, _, [first, ..]) = start(5);
    for (lease_millis, stays) in [(3_000, true), (400, false)] {
        change(&mut cluster, Lease(lease_millis)).unwrap();
        cluster.millis(3_000);
        cluster.nodes[first].stopped = true;
        cluster.millis(2_000);
        cluster.nodes[first].stopped = false;
        cluster.millis(1_000);
        assert_eq!(leaders(&cluster.members(), "ledger") == [first], stays, "{lease_millis} ms");
    }
}

#[test]
fn an_invalid_change_is_rejected_with_its_reason() {
    let (mut cluster, ..) = start(6);
    for (invalid, words) in [
        (Zones(vec![1, 7]), "no node is in zone 7; the cluster's zones are 0, 1, 2"),
        (Zones(vec![1, 1]), "zone 1 is listed twice"),
        (TableZones("absent".into(), Some(vec![1])), "there is no table absent"),
        (Lease(399), "from 400ms to 10s"),
        (Lease(10_001), "from 400ms to 10s"),
    ] {
        let reason = change(&mut cluster, invalid).unwrap_err();
        assert!(reason.contains(words), "{reason}");
    }
}

forebay_core::catches! {
    ReturnLeadersAtOnce => leaders_fall_back_to_the_next_zone_and_return_later_after_each_failure,
}
