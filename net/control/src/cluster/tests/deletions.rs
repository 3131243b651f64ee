//! Deletions while nodes are absent (**Rule (no wait for a minority)**).

use super::*;

impl World {
    fn pass_millis(&mut self, millis: usize) {
        (0..millis).for_each(|_| self.turn());
    }

    /// Makes exactly these nodes absent.
    fn set_absent(&mut self, nodes: &[usize]) {
        let shards = |node: &usize| [0, 1].map(|shard| peer_of(*node, ShardId(shard)));
        self.away = nodes.iter().flat_map(shards).collect();
    }
}

#[test]
fn a_deleted_table_frees_its_name_without_one_node_and_keeps_its_record_until_that_returns() {
    let mut world = World::new();
    let old = world.create("table", 1000);
    world.settle();
    world.answers.clear();
    world.set_absent(&[1, 2]);
    world.state.delete(old);
    world.pass_millis(500);
    assert!(world.answers.is_empty(), "two nodes are still a quorum");
    assert!(world.state.catalog.named("table").is_some() && world.state.catalog.exists(old));

    world.set_absent(&[1]);
    world.pass_millis(250);
    assert_eq!(world.answers.len(), 1);
    assert!(world.state.catalog.named("table").is_none(), "the name is free");
    let new = world.create("table", 2);
    for _ in 0..2 {
        world.pass_millis(500);
        assert_eq!(world.state.catalog.named("table").unwrap().id, new);
        assert!(world.state.catalog.table(old).is_some() && !world.state.catalog.exists(old));
        assert_eq!(
            world.state.placement.groups.held_by(0).count(),
            2,
            "a drain waits for these groups"
        );
        world.lead_anew();
    }
    world.pass_millis(10);
    world.set_absent(&[]);
    world.settle();
    world.check();
    assert_eq!(Vec::from_iter(world.state.catalog.names().values()), [&new]);
}

#[test]
fn an_absent_shard_gets_one_order_at_a_time_and_its_return_or_removal_ends_all_deletions() {
    for is_removed in [false, true] {
        let mut world = World::new();
        let tables = Vec::from_iter((0..40).map(|it| world.create(&format!("table-{it}"), 1)));
        world.settle();
        world.set_absent(&[2]);
        tables.iter().for_each(|table| world.state.delete(*table));
        world.pass_millis(10);
        world.most = 0;
        world.pass_millis(1000);
        assert!((1..=world.away.len()).contains(&world.most), "{} orders at once", world.most);
        match is_removed {
            true => world.state.set_nodes(topology().struck_out(2).unwrap().into()),
            false => world.set_absent(&[]),
        }
        world.pass_millis(700);
        assert!(world.items.is_empty() && world.state.wake_at().is_none());
    }
}

forebay_core::catches! {
    DeletionAwaitsAll => a_deleted_table_frees_its_name_without_one_node_and_keeps_its_record_until_that_returns,
}
