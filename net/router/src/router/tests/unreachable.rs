//! Reports of the shards that the router cannot connect to.

use super::world::{MILLI, World};

#[test]
fn a_running_shard_is_reported_until_it_is_reached_and_a_dead_one_only_while_it_is_needed() {
    for is_running in [true, false] {
        let mut world = World::new(1, 3, 1, None);
        let reports_in = |world: &mut World, seconds: u64| {
            world.run_for(seconds * 1000 * MILLI);
            std::mem::take(&mut world.guard.reported).len()
        };
        world.guard.are_running = is_running;
        world.put(1, "a");
        assert_eq!(reports_in(&mut world, 5), 0);
        world.mute.insert(world.partitions[0].leader);
        world.put(2, "a");
        world.run_for(1000 * MILLI);
        world.put(3, "a");
        assert!(reports_in(&mut world, 8) >= 4);
        reports_in(&mut world, 120);
        let expected = if is_running { 9..=10 } else { 0..=0 };
        let count = reports_in(&mut world, 40);
        assert!(expected.contains(&count), "{count}");
        world.mute.clear();
        reports_in(&mut world, 3);
        assert_eq!(reports_in(&mut world, 20), 0);
    }
}
