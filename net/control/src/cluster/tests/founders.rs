//! A table is never active without a quorum, whichever founders decline.

use forebay_core::transaction::HOME_TABLE;

use super::*;

fn shards_of(node: usize) -> [Peer; 2] {
    [0, 1].map(|shard| peer_of(node, ShardId(shard)))
}

#[test]
fn a_founder_that_declines_is_no_part_of_a_majority() {
    let mut world = World::new();
    world.declining.extend(shards_of(0));
    world.away.extend(shards_of(1));
    let table = world.create("table", 40);
    (0..3_000).for_each(|_| world.turn());
    assert_eq!(world.state.catalog.table(table).unwrap().status, TableStatus::Creating);
    world.away.clear();
    world.settle();
    assert_eq!(world.state.catalog.table(table).unwrap().status, TableStatus::Active);
}

#[test]
fn a_creation_without_a_quorum_is_cancelled_and_can_be_repeated() {
    for turns in 0..12 {
        let mut world = World::new();
        world.declining.extend([0, 1].into_iter().flat_map(shards_of));
        world.state.creations.create_home(&mut world.state.context, 1).unwrap();
        (0..turns).for_each(|_| world.turn());
        world.lead_anew();
        world.settle();
        assert!(world.items.is_empty() && world.groups.is_empty(), "{turns} turns");
        assert!(world.answers.iter().all(|it| it.is_cancelled));
        world.declining.clear();
        world.state.creations.create_home(&mut world.state.context, 2).unwrap();
        world.settle();
        world.check();
        assert!(world.state.catalog.named(HOME_TABLE).is_some());
    }
}

#[test]
fn a_founder_that_loses_its_data_while_the_creation_waits_counts_no_more() {
    let mut world = World::new();
    world.declining.extend(shards_of(0));
    world.away.extend(shards_of(1));
    world.create("table", 2);
    (0..100).for_each(|_| world.turn());
    world.declining.extend(shards_of(2));
    (0..2_000).for_each(|_| world.turn());
    world.away.clear();
    world.settle();
    assert!(matches!(world.answers[..], [Answer { is_cancelled: true, .. }]));
    assert!(world.items.is_empty());
}
