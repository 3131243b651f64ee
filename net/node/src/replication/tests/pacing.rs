//! Followers whose merges are slower than the leader's, or whose memory is full.

use forebay_core::admission::Units;
use forebay_core::message::peer::Entry;
use forebay_core::paxos::EntryKind;
use forebay_storage::store::Tenant;

use super::*;

fn roomy_world() -> World {
    // Log and overlay in the proportion of the defaults.
    let mut config = StoreConfig { overlay_generation_bytes: 4 << 20, ..store_config() };
    (config.log.segments, config.overlay_fill_percent) = (64, 75);
    config.checkpoint_interval_nanos = 3_600 * Nanos::PER_SECOND;
    World::with_stores([MemberRole::Storage; NODES], 5, config)
}

#[test]
fn followers_that_merge_slowly_slow_the_leader_evenly() {
    let mut world = roomy_world();
    let leader = world.await_leader(false);
    // 400 writes are offered, 16 at a time.
    let mut tenth_of_a_second = |are_followers_slow: bool| {
        let mut taken = 0;
        for turn in 0..400 {
            world.now = world.now + Nanos::PER_MILLI / 4;
            for _ in 0..if turn % 16 == 0 { 16 } else { 0 } {
                let key = world.random.bits().to_be_bytes();
                let Node { replication, store, group, .. } = &mut world.nodes[leader];
                let is_taken = !replication.holds_writes()
                    && replication
                        .propose(
                            store,
                            *group,
                            Proposal::Write(Write { key: &key, item: Some(&[7; 900]) }),
                        )
                        .is_ok();
                taken += u64::from(is_taken);
            }
            for index in 0..NODES {
                world.nodes[index].disk_ops =
                    if are_followers_slow && index != leader { turn % 2 } else { 32 };
                world.turn(index, None);
            }
        }
        taken
    };
    (0..25).for_each(|_| _ = tenth_of_a_second(false));
    let taken: Vec<u64> = (0..90).map(|_| tenth_of_a_second(true)).skip(45).collect();
    let mean = taken.iter().sum::<u64>() / taken.len() as u64;
    assert!((50..350).contains(&mean), "the followers are the limit: {taken:?}");
    assert!(taken.iter().all(|taken| taken.abs_diff(mean) <= mean / 3), "{taken:?}");
}

#[test]
fn a_follower_whose_memory_is_full_of_unchosen_entries_accepts_their_replacements() {
    let mut config = store_config();
    config.log.segments = 32;
    let mut world = World::with_stores([MemberRole::Storage; NODES], 5, config);
    (world.nodes[1].away, world.nodes[2].away) = (true, true);
    let accept = |world: &mut World, leader: usize, slot: Slot, chosen: Slot| {
        let ballot = Ballot(((leader as u64) << 20) + leader as u64 + 1);
        let mut bytes = Vec::new();
        let write = Write { key: &slot.0.to_be_bytes(), item: Some(&[7; 8_000]) };
        forebay_core::entry::Entry::Write(write).append_to_message(&mut bytes);
        let entry = Entry { slot, kind: EntryKind::Data, origin: ballot, bytes: &bytes };
        let message = Message::Accept { ballot, first: slot, chosen, trim: Slot(0) };
        let from = (member(leader), peer_of(leader, ShardId(0)));
        let Node { replication, store, group, .. } = &mut world.nodes[0];
        replication.members.hand_in(store, *group, from, &message, [entry].into_iter(), world.now);
        world.run(1, false);
    };
    (1..=150).for_each(|slot| accept(&mut world, 1, Slot(slot), Slot(0)));
    let last = world.status(0).figures.last_slot;
    assert!(
        last < Slot(150) && !world.nodes[0].store.has_room(Tenant::default()),
        "{:?}",
        world.status(0)
    );

    (1..=last.0).for_each(|slot| accept(&mut world, 2, Slot(slot), Slot(slot)));
    world.run(500, false);
    assert_eq!(world.status(0).figures.applied_slot, last);
    assert!(world.nodes[0].store.has_room(Tenant::default()));
}

/// Returns the node that leads both groups, and the second group, which belongs to `tenant`.
fn world_with_two_groups(tenant: Tenant) -> (World, usize, GroupOrdinal) {
    let mut world = roomy_world();
    let leader = world.await_leader(false);
    let (quiet, members) = (GroupOrdinal(1), configuration([MemberRole::Storage; NODES]));
    for (index, Node { replication, store, .. }) in world.nodes.iter_mut().enumerate() {
        let created = replication.create(store, GroupId(8), member(index), members, b"");
        assert_eq!(created.unwrap().0, quiet);
        store.groups.set_tenant(quiet, tenant);
    }
    world.run(2_000, false);
    for Node { replication, store, .. } in &mut world.nodes {
        _ = replication.members.hand_over(store, quiet, peer_of(leader, ShardId(0)), world.now);
    }
    world.run(100, false);
    (world, leader, quiet)
}

fn put_at(world: &mut World, leader: usize, group: GroupOrdinal) -> Option<Slot> {
    let key = world.random.bits().to_be_bytes();
    let Node { replication, store, .. } = &mut world.nodes[leader];
    let write = Proposal::Write(Write { key: &key, item: Some(&[7; 900]) });
    (!replication.holds_writes_of(store, group))
        .then(|| replication.propose(store, group, write).ok())?
}

#[test]
fn slow_followers_admit_an_indexs_entries_while_its_table_keeps_their_buffers_full() {
    let (mut world, leader, index) = world_with_two_groups(Tenant::default());
    let (table, mut pending, mut applied) = (world.nodes[leader].group, None, 0);
    for turn in 0..20_000 {
        world.now = world.now + Nanos::PER_MILLI / 4;
        if turn > 12_000 {
            pending = pending.or_else(|| put_at(&mut world, leader, index));
        }
        while put_at(&mut world, leader, table).is_some() {}
        let applied_slot = world.nodes[leader].store.groups.applied_slot(index);
        applied += usize::from(pending.take_if(|it| *it <= applied_slot).is_some());
        for node in 0..NODES {
            world.nodes[node].disk_ops = if node == leader { 32 } else { 1 };
            world.turn(node, None);
        }
    }
    assert!(applied >= 20, "{applied} entries, one after the other, in 2 s");
}

#[test]
fn a_group_within_its_share_writes_on_credit_while_slow_followers_pace_another() {
    let (mut world, leader, quiet) = world_with_two_groups(Tenant(1));
    let put = |world: &mut World, group| put_at(world, leader, group);
    let (busy, mut pending, mut latencies, mut held) =
        (world.nodes[leader].group, None, Vec::new(), 0);
    for turn in 0..30_000 {
        world.now = world.now + Nanos::PER_MILLI / 4;
        // The busy group takes all of the window first.
        while turn % 16 == 0 && put(&mut world, busy).is_some() {}
        if turn > 15_000 && turn % 64 == 0 && pending.is_none() {
            held += usize::from(world.nodes[leader].replication.holds_writes());
            pending = Some((turn, None));
        }
        if let Some((since, slot)) = &mut pending {
            *slot = slot.or_else(|| put(&mut world, quiet));
            if slot.is_some_and(|it| it <= world.nodes[leader].store.groups.applied_slot(quiet)) {
                latencies.push(turn - *since);
                pending = None;
            }
        }
        for index in 0..NODES {
            world.nodes[index].disk_ops = if index == leader { 32 } else { 1 };
            world.turn(index, None);
        }
    }
    latencies.sort_unstable();
    assert!(held > 100, "the window was full for {held} of {latencies:?}");
    assert!(latencies[latencies.len() * 99 / 100] < 100, "{latencies:?}");

    // Credit ends if the followers acknowledge nothing.
    while put(&mut world, busy).is_some() {}
    let lent = std::iter::from_fn(|| put(&mut world, quiet)).count();
    assert!((100..150).contains(&lent), "{lent} writes");
}

#[test]
fn entries_after_a_gap_do_not_use_up_a_followers_memory() {
    let mut world = World::with_stores([MemberRole::Storage; NODES], 5, store_config());
    let (ballot, mut bytes) = (Ballot((1 << 20) + 2), Vec::new());
    let write = Write { key: b"key", item: Some(&[7; 8_000]) };
    forebay_core::entry::Entry::Write(write).append_to_message(&mut bytes);
    let entry = |slot: u32| Entry {
        slot: Slot(slot.into()),
        kind: EntryKind::Data,
        origin: ballot,
        bytes: &bytes,
    };
    let from = (member(1), peer_of(1, ShardId(0)));
    let Node { replication, store, group, .. } = &mut world.nodes[0];
    for (slots, staged) in [(1..2, Units::write(0, 8_000)), (50..150, Units::default())] {
        let first = Slot(u64::from(slots.start));
        let message = Message::Accept { ballot, first, chosen: Slot(0), trim: Slot(0) };
        replication.members.hand_in(store, *group, from, &message, slots.map(entry), world.now);
        assert_eq!(replication.members.taken_in(), staged);
    }
}
