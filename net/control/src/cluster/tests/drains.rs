//! Tests of node drains.

use super::*;

impl World {
    pub(super) fn drain(&mut self, node: &[u8; 16], cancel: bool) -> Result<bool, String> {
        let SystemState { drains, context, placement, .. } = &mut self.state;
        drains.drain(context, placement, node, cancel, &|_| true)
    }
}

/// One more node, beside node 2.
fn four() -> Arc<Topology> {
    let mut list = Topology::clone(&topology());
    let address = |port: u16| vec![SocketAddr::from(([127, 0, 0, 1], port)); 2];
    let (native, peer) = (address(1003), address(2003));
    list.nodes.push(TopologyNode { node_id: [3; 16], native, peer, ..list.nodes[2].clone() });
    Arc::new(list)
}

fn refused(world: &mut World, place: u8) -> String {
    let words = world.drain(&[place; 16], false).unwrap_err();
    assert!(
        world.state.context.writes.is_empty()
            && world.state.drains.places(&world.state.context,).count() == 0
    );
    words
}

#[test]
fn a_node_that_cannot_be_emptied_is_refused_by_name() {
    let mut world = World::new();
    let words = refused(&mut world, 1);
    assert!(words.contains("index 1") && words.contains("only 2 other"), "{words}");
    world.state.set_nodes(four());
    let words = refused(&mut world, 1);
    assert!(words.contains("AZ 1") && words.contains("forebay admin join"), "{words}");
    assert!(refused(&mut world, 77).contains("no such node"));
}

#[test]
fn the_order_to_empty_a_node_outlives_whoever_leads_and_can_be_taken_back() {
    let mut world = World::new();
    world.state.set_nodes(four());
    let order = |world: &mut World, cancel| world.drain(&[2; 16], cancel).unwrap();
    assert!(order(&mut world, false), "it is to be written down");
    assert!(!order(&mut world, false), "once");
    world.turn();
    world.lead_anew();
    world.state.set_nodes(four());
    assert_eq!(world.state.drains.places(&world.state.context,).collect::<Vec<_>>(), [2]);
    world.create("table", 20);
    world.settle();
    assert!(world.groups.iter().all(|(_, peer)| node_of(*peer) != 2), "new ones begin elsewhere");
    assert!(order(&mut world, true));
    world.turn();
    world.lead_anew();
    assert_eq!(world.state.drains.places(&world.state.context,).count(), 0);
    world.check();
}

#[test]
fn an_unreported_group_that_has_its_replacement_does_not_prevent_a_drain() {
    let mut world = World::new();
    world.state.set_nodes(four());
    world.state.placement.know(GroupId(5), ShardId(0), (0..4).map(|it| peer_of(it, ShardId(0))));
    assert_eq!(world.drain(&[2; 16], false), Ok(true));
}
