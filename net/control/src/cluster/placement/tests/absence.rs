//! Nodes that are absent without an announcement.

use super::*;

fn with_delay(seconds: u64, mut world: World) -> World {
    world.placement.moving.enable(false);
    world.placement.absences.rebuild_after_nanos = Some(seconds * Nanos::PER_SECOND);
    world
}

/// One group on nodes 0 to 2 of four. Node 2 has been absent for a minute.
fn during_absence() -> World {
    let mut world = with_delay(600, World::new(3, &[0, 1, 2, 2], 1));
    world.loses = false;
    world.kill(2);
    world.pass(7);
    assert_eq!(world.voters(), [(0, true), (1, true), (3, false)]);
    world.pass(53);
    world
}

#[test]
fn the_copy_begins_when_the_delay_ends_and_a_returning_replica_is_preferred_to_it() {
    for (returns, third) in [(false, 3), (true, 2)] {
        let mut world = during_absence();
        world.pass(539);
        assert_eq!(world.copies, 0);
        for _ in 0..15 {
            if world.copies == 0 {
                world.step();
            }
        }
        assert_eq!((world.copies, world.voters()[2]), (1, (3, false)));
        if returns {
            world.down[2] = None;
        }
        world.pass(3);
        assert_eq!(world.voters(), [(0, true), (1, true), (third, true)]);
        assert!(world.is_whole());
    }
}

#[test]
fn a_running_delay_follows_a_change_of_the_setting() {
    for (seconds, waits) in [(120, 55), (900, 835), (0, 0)] {
        let mut world = during_absence();
        let delay = (seconds > 0).then_some(seconds * Nanos::PER_SECOND);
        world.placement.set_delays(DEAD_AFTER_NANOS, delay);
        world.pass(waits);
        assert_eq!(world.copies, 0, "{seconds}");
        world.pass(10);
        assert_eq!(world.copies, 1, "{seconds}");
    }
}

#[test]
fn a_second_silent_replica_or_a_drain_ends_the_delay() {
    let ends: [fn(&mut World); 3] = [
        |world| world.kill(1),
        |world| world.placement.set_drains(&BTreeSet::from([2])),
        |world| world.placement.set_drains(&BTreeSet::from([1])),
    ];
    for end in ends {
        let mut world = during_absence();
        world.kill(1);
        world.pass(1);
        world.down[1] = None;
        world.pass(5);
        assert_eq!(world.copies, 0, "a pause is no reason");
        end(&mut world);
        world.pass(3);
        assert!(world.voters().contains(&(3, true)), "{:?}", world.voters());
    }
}

#[test]
fn a_drain_awaits_the_copy_even_if_its_node_returns_or_another_one_fails() {
    let rebuilding =
        |world: &World| world.placement.groups.rebuilding(&world.placement.health).count();
    let events: [fn(&mut World); 4] =
        [|_| (), |it| it.down[2] = None, |it| it.kill(0), |it| it.kill(1)];
    for event in events {
        let mut world = with_delay(600, World::new(3, &[0, 1, 2, 2], 1));
        assert_eq!(rebuilding(&world), 1, "the group has not reported yet");
        world.loses = false;
        world.kill(2);
        world.placement.set_drains(&[2].into());
        while world.placement.left_on(2, 0).0 > 0 {
            world.step();
        }
        assert_eq!(rebuilding(&world), 1);
        event(&mut world);
        for _ in 0..20 * Nanos::PER_SECOND / STEP_NANOS {
            world.step();
            assert!(
                rebuilding(&world) == 1
                    || storage(world.groups[&GroupId(0)].at.configuration.members()) == 3
            );
        }
        world.down = vec![None; 4];
        world.pass(20);
        assert_eq!(rebuilding(&world), 0);
    }
}

#[test]
fn a_drain_does_not_count_a_replica_whose_node_is_down() {
    let rebuilding =
        |world: &World| world.placement.groups.rebuilding(&world.placement.health).count();
    let mut world = with_delay(600, World::new(3, &[0, 1, 2, 2, 1], 1));
    world.loses = false;
    world.pass(20);
    world.placement.set_drains(&[2].into());
    world.pass(20);
    assert_eq!((world.placement.left_on(2, 0).0, rebuilding(&world)), (0, 0));
    // The replica on node 1 is first still a voter, and later loses its vote to a log replica.
    world.kill(1);
    for seconds in [2, 60] {
        world.pass(seconds);
        assert_eq!(rebuilding(&world), 1, "after {seconds} s");
        assert!(!world.placement.is_drained(2, 0, |_| false));
    }
    world.down[1] = None;
    world.pass(20);
    assert_eq!(rebuilding(&world), 0);
}

#[test]
fn a_rebuild_counts_as_blocked_only_without_a_quorum_or_a_destination() {
    let is_blocked = |world: &World| world.placement.is_rebuild_blocked(GroupId(0));
    for victims in [&[][..], &[3], &[0, 1]] {
        let mut world = with_delay(600, World::new(3, &[0, 1, 2, 2], 1));
        world.loses = false;
        world.kill(2);
        world.placement.set_drains(&[2].into());
        while world.placement.left_on(2, 0).0 > 0 {
            world.step();
        }
        victims.iter().for_each(|it| world.kill(*it));
        for _ in 0..20 * Nanos::PER_SECOND / STEP_NANOS {
            let is_rebuilding =
                world.placement.groups.rebuilding(&world.placement.health).next().is_some();
            assert!(!(victims.is_empty() && is_rebuilding && is_blocked(&world)));
            world.step();
        }
        let is_rebuilding =
            world.placement.groups.rebuilding(&world.placement.health).next().is_some();
        assert_eq!(is_rebuilding && is_blocked(&world), !victims.is_empty(), "{victims:?}");
    }
}

#[test]
fn a_group_does_not_wait_for_the_dead_target_of_a_drain() {
    for seconds_later in [0, 2] {
        let mut world = with_delay(600, World::new(3, &[0, 1, 2, 2, 2], 1));
        world.loses = false;
        world.pass(20);
        world.placement.set_drains(&[2].into());
        let target = loop {
            world.step();
            let configuration = world.groups[&GroupId(0)].at.configuration;
            if let Some(it) =
                configuration.members().iter().find(|it| configuration.is_learner(it.id))
            {
                break node_of(it.peer);
            }
        };
        world.kill(target);
        world.down[2] = Some(Nanos(world.now.0 - seconds_later * Nanos::PER_SECOND));
        world.pass(20);
        assert_eq!(world.voters(), [(0, true), (1, true), (7 - target, true)]);
    }
}

#[test]
fn the_stand_in_gets_the_data_if_a_second_replica_is_lost_and_no_shard_is_free() {
    let mut world = during_absence();
    world.groups.get_mut(&GroupId(0)).unwrap().held.remove(&Peer(256));
    world.placement.absences.note_driveless(Peer(256), world.now);
    world.pass(1);
    assert!(world.voters().contains(&(3, true)), "{:?}", world.voters());
}

#[test]
fn every_group_regains_three_replicas_after_random_absences() {
    let clusters: [&[u16]; 3] = [&[0, 1, 2, 0], &[0, 0, 1, 1, 2, 2], &[0; 5]];
    for seed in 0..90 {
        let azs = clusters[seed as usize % clusters.len()];
        let mut world = with_delay(seed % 20, World::new(seed, azs, 5));
        for _ in 0..600 {
            let node = world.random.below(azs.len());
            match world.random.below(30) {
                0 => world.down[node] = None,
                1 if !world.kills_quorum(node) => world.kill(node),
                _ => {}
            }
            world.step();
        }
        world.loses = false;
        world.down.fill(None);
        world.steps_until_whole(400);
    }
}

forebay_core::catches! {
    RebuildAtOnce => the_copy_begins_when_the_delay_ends_and_a_returning_replica_is_preferred_to_it,
}
