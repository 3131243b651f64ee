//! Which groups their leader reports as at risk, and as confined to one zone.

use super::*;

/// Three nodes, and one group whose members are in these zones, from the first node on.
fn with_group(zones: &[u16]) -> World {
    let mut world = World::of_shards(1, store_config());
    let founder = |(node, az): (usize, &u16)| (member(node), peer_of(node, ShardId(0)), Az(*az));
    let founders = Vec::from_iter(zones.iter().enumerate().map(founder));
    let configuration = Configuration::bootstrap(&founders, 3).unwrap();
    for (index, node) in world.nodes.iter_mut().enumerate().take(zones.len()) {
        let Node { replication, store, .. } = node;
        replication.create(store, GroupId(1), member(index), configuration, b"").unwrap();
    }
    world
}

/// The causes that the nodes report after some seconds, and their groups at risk and in one zone.
fn reported(mut world: World) -> (Vec<Cause>, u64, u64) {
    let mut causes = Vec::new();
    for _ in 0..6 {
        world.idle(1_000);
        let now = world.now;
        let risks = world.nodes.iter_mut().flat_map(|it| it.replication.risks(now));
        causes = risks.map(|risk| risk.cause).collect();
    }
    let sum =
        |count: fn(&Replication) -> u64| world.nodes.iter().map(|it| count(&it.replication)).sum();
    (causes, sum(Replication::groups_at_risk), sum(Replication::groups_in_one_zone))
}

#[test]
fn a_group_of_one_replica_is_at_risk_only_if_the_cluster_has_had_three_nodes() {
    assert_eq!(reported(with_group(&[0])), (vec![Cause::Few], 1, 0));
    let (mut world, mut list) = (with_group(&[0]), topology());
    list.nodes.truncate(2);
    world.stop(2);
    for node in &mut world.nodes[..2] {
        node.replication.set_topology(Arc::new(list.clone()), world.now);
    }
    assert_eq!(reported(world), (vec![], 0, 0));
}

#[test]
fn three_replicas_in_two_zones_are_reported_as_sharing_a_zone_and_not_as_at_risk() {
    assert_eq!(reported(with_group(&[0, 1, 2])), (vec![], 0, 0));
    assert_eq!(reported(with_group(&[0, 1, 0])), (vec![], 0, 1));
}

#[test]
fn a_group_with_a_log_replica_in_place_of_its_third_copy_is_at_risk() {
    let world = World::new([MemberRole::Storage, MemberRole::Storage, MemberRole::Log], 1);
    assert_eq!(reported(world), (vec![Cause::Copying], 1, 0));
}
