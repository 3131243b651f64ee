//! A router among the servers of several clusters.

use forebay_core::identity::{ClusterId, ClusterIdentity};
use forebay_core::message::ErrorCode;

use super::world::{MILLI, World, address, cluster, memds_address};
use crate::router::http::access::Access;

fn successor() -> ClusterIdentity {
    ClusterIdentity { predecessors: vec![cluster(1).id], ..cluster(2) }
}

/// A server of this cluster, or an anonymous one, takes a MemDS server's address.
fn replace_memds(world: &mut World, server: usize, by: Option<ClusterIdentity>) {
    world.strangers.insert(memds_address(server), by);
    world.stop_memds(server);
    world.memds[server].is_up = true;
}

fn put(world: &mut World, id: u64) -> Option<ErrorCode> {
    world.put(id, "ada");
    world.run_until_answered([id]);
    world.replies[&id].code()
}

fn in_use(world: &World) -> Option<ClusterId> {
    world.router.watch.affiliation.id()
}

#[test]
fn no_write_reaches_another_clusters_node_at_the_leaders_address() {
    for stranger in [Some(cluster(2)), None] {
        let mut world = World::new(1, 3, 1, None);
        assert_eq!(put(&mut world, 1), None);
        world.strangers.insert(address(0), stranger);
        world.cut(0);
        world.run_for(MILLI);
        assert_eq!(put(&mut world, 2), Some(ErrorCode::NotLeader));
        assert!(!world.written.contains_key(&2) && world.metrics().foreign_connections.get() > 0);
        world.partitions[0].leader = 1;
        assert_eq!(put(&mut world, 3), None);
    }
}

#[test]
fn another_clusters_memds_supplies_neither_routes_nor_keys_until_all_servers_are_its_own() {
    let mut world = World::new(1, 3, 1, None);
    replace_memds(&mut world, 1, Some(cluster(2)));
    world.run_for(MILLI);
    world.router.http.access = Some(Access::new(|| 0));
    assert_eq!(put(&mut world, 1), None);
    world.run_for(3000 * MILLI);
    let was_asked =
        |server: usize| [world.memds[server].questions > 0, world.memds[server].polls > 0];
    assert_eq!([0, 1].map(was_asked), [[true; 2], [false; 2]]);
    assert_eq!(in_use(&world), Some(cluster(1).id));
    replace_memds(&mut world, 0, Some(cluster(2)));
    world.run_for(100 * MILLI);
    assert_eq!((in_use(&world), world.router.routes.count()), (Some(cluster(2).id), 0));
}

#[test]
fn a_write_that_waits_for_a_leader_is_not_carried_over_to_the_successor() {
    let mut world = World::new(1, 3, 1, None);
    world.nodes_up[0] = false;
    world.put(1, "ada");
    world.run_for(100 * MILLI);
    world.strangers.insert(address(0), Some(successor()));
    world.nodes_up[0] = true;
    world.run_for(2000 * MILLI);
    assert_eq!(in_use(&world), Some(successor().id));
    assert!(world.written.is_empty() && !world.is_open(world.client));
    world.client = world.connect_client();
    assert_eq!(put(&mut world, 2), Some(ErrorCode::Overloaded), "the old MemDS servers are out");
    replace_memds(&mut world, 0, Some(successor()));
    world.run_for(2000 * MILLI);
    assert_eq!(put(&mut world, 3), None);
}
