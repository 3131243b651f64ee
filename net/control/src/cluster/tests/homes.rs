//! The replacement of the table of homes.

use forebay_core::routing::KeyRange;
use forebay_core::transaction::HOME_TABLE;

use super::*;

fn with_home() -> (World, TableId) {
    let mut world = World::new();
    let id = world.state.creations.create_home(&mut world.state.context, 1).unwrap();
    world.settle();
    (world, id)
}

impl World {
    fn keeps_for(&mut self, table: TableId, seconds: u64) -> bool {
        for _ in 0..seconds {
            self.now = self.now + Nanos::PER_SECOND;
            self.turn();
        }
        self.state.catalog.table(table).is_some()
    }
}

#[test]
fn the_table_stays_until_all_keys_are_drained_and_tokens_have_expired() {
    let (mut world, old) = with_home();
    world.state.replace_home(old, 1).unwrap();
    world.turn();
    world.lead_anew();
    let record = world.state.catalog.get(old).unwrap().partitions.get(0).clone();
    let part = |group, first, last| PartitionRecord {
        group: GroupId(group),
        range: KeyRange::of_hashes(first, last),
        ..record.clone()
    };
    world.state.lingering.home_drained(part(1, 0, 9));
    world.state.lingering.home_drained(part(2, 20, u64::MAX));
    assert!(world.keeps_for(old, 1000), "an unrecorded child has not reported");
    world.state.lingering.home_drained(part(3, 10, 19));
    assert!(world.keeps_for(old, 620));
    assert!(!world.keeps_for(old, 30));
    assert!(world.state.catalog.named(HOME_TABLE).is_some());
    world.check();
}

#[test]
fn a_partition_counts_as_lost_only_when_most_of_its_nodes_are_removed() {
    let (mut world, old) = with_home();
    world.state.replace_home(old, 1).unwrap();
    let mut nodes = topology();
    for (place, is_kept) in [(1, true), (2, false)] {
        nodes = Arc::new(nodes.struck_out(place).unwrap());
        world.state.set_nodes(Arc::clone(&nodes));
        assert_eq!(world.keeps_for(old, 1000), is_kept);
    }
}

#[test]
fn a_new_leader_continues_the_drop_without_asking_dropped_partitions() {
    let (mut world, old) = with_home();
    world.state.replace_home(old, 1).unwrap();
    world.turn();
    world.away.insert(peer_of(1, ShardId(0)));
    world.state.drop_home(old, world.now);
    assert!(world.keeps_for(old, 10));
    world.lead_anew();
    world.away.clear();
    assert!(!world.keeps_for(old, 20));
    assert!(world.state.catalog.named(HOME_TABLE).is_some());
}
