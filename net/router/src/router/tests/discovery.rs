//! A router whose list of MemDS servers changes.

use super::world::{MILLI, Memds, World, memds_address};

/// Lists these servers, and returns how many lookups each server gets for 100 writes.
fn lookups_with(world: &mut World, listed: &[usize]) -> Vec<u64> {
    world.router.memds_list.set(listed.iter().copied().map(memds_address).collect());
    world.run_for(2500 * MILLI);
    let before: Vec<u64> = world.memds.iter().map(|server| server.questions).collect();
    let first = world.replies.len() as u64 + 1;
    for id in first..first + 100 {
        world.put(id, &format!("user-{id}"));
        world.run_until_answered([id]);
        assert_eq!(world.replies[&id].code(), None);
    }
    world.run_for(20 * MILLI);
    // In hundreds: the table's schema and the periodic probe add a few.
    world
        .memds
        .iter()
        .zip(before)
        .map(|(server, before)| (server.questions - before) / 100)
        .collect()
}

#[test]
fn two_of_the_listed_servers_are_asked_as_servers_join_fail_and_leave() {
    for seed in 1..=4 {
        let mut world = World::new(seed, 3, 4, Some(0));
        let records = world.partitions.clone();
        world.memds.push(Memds { is_up: true, is_complete: true, records, ..Memds::default() });
        assert_eq!(lookups_with(&mut world, &[0]), [1, 0, 0]);
        assert_eq!(lookups_with(&mut world, &[0, 1, 2]).iter().sum::<u64>(), 2);
        assert_eq!(lookups_with(&mut world, &[1, 2]), [0, 1, 1]);
        world.stop_memds(1);
        assert_eq!(lookups_with(&mut world, &[0, 1, 2]), [1, 0, 1]);
        assert_eq!(lookups_with(&mut world, &[0, 2]), [1, 0, 1]);
        let lost = world.metrics().connections_lost.get();
        world.run_for(5000 * MILLI);
        assert_eq!(world.metrics().connections_lost.get(), lost, "a removed server is not dialed");
        assert_eq!(world.metrics().memds_complete.get(), 2);
    }
}
