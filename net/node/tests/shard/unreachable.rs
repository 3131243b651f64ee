//! Leaders that routers cannot reach.

use std::ops::Range;

use forebay_net::admin::{AdminAnswer, AdminCommand};

use super::cluster::Cluster;

/// Each router reports these nodes once a second.
fn report(cluster: &mut Cluster, routers: Range<u64>, places: &[usize], seconds: u64) {
    for _ in 0..seconds {
        for (router, place) in routers.clone().flat_map(|it| places.iter().map(move |at| (it, *at)))
        {
            let shards = cluster.described(place).native;
            let running = AdminAnswer::Running(shards.iter().copied().collect());
            let command = AdminCommand::Unreachable { router, shards };
            assert_eq!(cluster.admin((place + 1) % 3, &command), Some(running));
        }
        cluster.millis(1000);
    }
}

/// Each leader's place, group and ballot.
fn leaders(cluster: &mut Cluster) -> Vec<(usize, u64, u64)> {
    let leaders = cluster.members().into_iter().filter(|(_, it)| it.lease);
    leaders.map(|(place, it)| (place, it.group, it.ballot)).collect()
}

fn start() -> Cluster {
    let mut cluster = Cluster::new(1, &[0, 1, 2], 3);
    cluster.nodes.iter_mut().flat_map(|it| &mut it.shard).for_each(|it| it.set_balance(true));
    cluster.create_table("ledger", 6);
    cluster.millis(1000);
    assert!(leaders(&mut cluster).iter().any(|it| it.0 == 0));
    cluster
}

#[test]
fn a_shard_leads_nothing_while_two_routers_report_it() {
    let mut cluster = start();
    let metrics = cluster.nodes[0].metrics.clone().unwrap();
    let is_reported = || metrics.unreachable_since_boottime_nanoseconds.get() > 0;
    let before = leaders(&mut cluster);
    // The same router before its restart.
    report(&mut cluster, 9..10, &[0], 6);
    report(&mut cluster, 0..1, &[0], 8);
    report(&mut cluster, 0..2, &[0], 2);
    assert!(leaders(&mut cluster) == before && !is_reported(), "one router, and a short fault");

    report(&mut cluster, 0..2, &[0], 4);
    let (after, won) = (leaders(&mut cluster), metrics.leads_won.get());
    assert!(after.len() == 7 && after.iter().all(|it| it.0 != 0) && is_reported(), "{after:?}");
    let refused = cluster.admin(after[0].0, &AdminCommand::MoveLeader { group: after[0].1, to: 0 });
    assert!(matches!(refused, Some(AdminAnswer::Refused(it)) if it.contains("routers")));
    report(&mut cluster, 0..2, &[0], 60);
    assert_eq!(metrics.leads_won.get(), won, "rebalancing has given it a group");

    cluster.millis(90_000);
    assert!(leaders(&mut cluster).iter().any(|it| it.0 == 0) && !is_reported());
}

#[test]
fn leadership_comes_to_rest_if_every_replica_is_reported() {
    let mut cluster = start();
    report(&mut cluster, 0..2, &[0, 1, 2], 7);
    let before = leaders(&mut cluster);
    report(&mut cluster, 0..2, &[0, 1, 2], 7);
    assert_eq!((before.len(), leaders(&mut cluster)), (7, before));
}
