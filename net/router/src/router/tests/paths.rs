//! The health check on a network that loses large packets.

use std::collections::HashSet;
use std::net::SocketAddr;

use forebay_core::message::DescribeNodeReply;

use super::http::put;
use super::world::{MILLI, Overload, What, World, address};
use crate::machine::ConnId;

/// The largest packet that passes: a little less than a jumbo frame.
const PASSING_BYTES: usize = 8_900;

/// The nodes whose paths lose large packets.
#[derive(Default)]
pub(super) struct LargeLoss {
    to_nodes: Vec<usize>,
    from_nodes: Vec<usize>,
    /// TCP delivers nothing after a lost packet.
    blocked: HashSet<(ConnId, bool)>,
    /// All bytes in both directions.
    bytes: usize,
}

impl LargeLoss {
    pub(super) fn drops(&mut self, node: usize, event: &What) -> bool {
        let (conn, bytes, is_from_node) = match event {
            What::ToRouter(conn, bytes) => (*conn, bytes.len(), true),
            What::FromRouter(conn, bytes) => (*conn, bytes.len(), false),
            _ => return false,
        };
        self.bytes += bytes;
        let nodes = if is_from_node { &self.from_nodes } else { &self.to_nodes };
        if bytes > PASSING_BYTES && nodes.contains(&node) {
            self.blocked.insert((conn, is_from_node));
        }
        self.blocked.contains(&(conn, is_from_node))
    }
}

/// Each address has a node id of its own.
pub(super) fn description(at: SocketAddr) -> DescribeNodeReply {
    let SocketAddr::V4(at) = at else { unreachable!() };
    let node_id = u128::from(at.ip().to_bits()).to_be_bytes();
    DescribeNodeReply { node_id, shards: Vec::new(), protocol_version: 1 }
}

/// A router in the process of node 0, which knows all nodes.
fn world(nodes: usize) -> World {
    let mut world = World::new(1, nodes, nodes as u64, None);
    (world.router.paths.probes, world.router.paths.own_node) =
        (true, Some(description(address(0)).node_id));
    (0..20 * nodes as u64).for_each(|id| world.put(1 + id, &id.to_string()));
    world.run_for(100 * MILLI);
    world
}

/// The statuses of a load balancer's checks, one a second.
fn checks(world: &mut World, seconds: usize) -> Vec<u16> {
    let check = |_| {
        let conn = world.connect_http();
        world.send_http(conn, b"GET / HTTP/1.1\r\nConnection: close\r\n\r\n".to_vec());
        world.run_for(1_000 * MILLI);
        world.take_statuses(conn)[0]
    };
    (0..seconds).map(check).collect()
}

#[test]
fn the_check_fails_within_five_seconds_while_most_paths_lose_large_packets_in_either_direction() {
    for (nodes, sick) in [(3, 1..3), (4, 1..4), (4, 2..4), (20, 1..20)] {
        for is_inbound in [false, true] {
            let mut world = world(nodes);
            assert_eq!(checks(&mut world, 5), [200; 5]);
            let LargeLoss { to_nodes, from_nodes, .. } = &mut world.large_loss;
            if is_inbound { from_nodes } else { to_nodes }.extend(sick.clone());
            assert_eq!(checks(&mut world, 25)[5..], [503; 20], "{nodes} nodes, {sick:?}");
            (world.large_loss.to_nodes, world.large_loss.from_nodes) = Default::default();
            assert_eq!(checks(&mut world, 10)[4..], [200; 6]);
        }
    }
}

#[test]
fn one_sick_peer_silent_nodes_and_throttles_never_fail_the_check() {
    let faults: [fn(&mut World); 4] = [
        |world| world.large_loss.to_nodes.push(1),
        |world| {
            world.large_loss.from_nodes.push(1);
            world.mute.insert(2);
        },
        |world| world.mute.extend([1, 2]),
        |world| world.overload = Some(Overload::IsFull),
    ];
    for (number, fault) in faults.into_iter().enumerate() {
        let mut world = world(3);
        checks(&mut world, 5);
        fault(&mut world);
        assert_eq!(checks(&mut world, 20), [200; 20], "fault {number}");
        assert_eq!(world.metrics().nodes_losing_large_packets.get(), u64::from(number < 2));
    }
}

#[test]
fn a_router_sends_one_large_probe_a_second_and_none_without_a_load_balancer() {
    let mut world = world(20);
    let bytes_in = |world: &mut World, run: &dyn Fn(&mut World)| {
        let before = world.large_loss.bytes;
        run(world);
        world.large_loss.bytes - before
    };
    let idle = |world: &mut World| world.run_for(70_000 * MILLI);
    assert_eq!(bytes_in(&mut world, &idle), 0);
    checks(&mut world, 5);
    let bytes = bytes_in(&mut world, &|world| _ = checks(world, 10));
    assert!((180_000..280_000).contains(&bytes), "{bytes}");
    idle(&mut world);
    assert_eq!(bytes_in(&mut world, &idle), 0);
}

#[test]
fn a_router_that_fails_its_check_ends_the_connections_that_it_serves_badly() {
    let mut world = world(3);
    let call = |world: &mut World| {
        let conn = world.connect_http();
        world.send_http(conn, put("users", 1));
        checks(world, 12);
        (world.take_statuses(conn), world.is_open(conn))
    };
    assert_eq!(call(&mut world), (vec![200], true));
    world.large_loss.to_nodes = vec![1, 2];
    checks(&mut world, 5);
    assert_eq!(call(&mut world), (vec![200], false));
    world.large_loss.to_nodes.clear();
    world.nodes_up = vec![false; 3];
    (0..3).for_each(|node| world.cut(node));
    checks(&mut world, 5);
    assert_eq!(call(&mut world), (vec![503], false));
}
