//! A table that loses most of its items at random returns its space, because the store moves its pages.

use super::three::contents_digest;
use super::*;

/// Keys are in random order.
fn short_key(number: usize) -> Vec<u8> {
    key(33 * number + 2)
}

/// A store with a node's intervals, in which one in 20 of `count` items is left, and its file's former bytes.
fn shrunk(seed: u64, count: usize, bytes: usize) -> (Rig, u64, u64) {
    let (overlay_generation_bytes, checkpoint_interval_nanos) =
        (1 << 20, CHECKPOINT_INTERVAL_NANOS);
    let config =
        StoreConfig { overlay_generation_bytes, checkpoint_interval_nanos, ..trim::roomy() };
    let mut rig = Rig::new(config, seed);
    let group = rig.create();
    let mut keys = Vec::from_iter((0..count).map(short_key));
    keys.sort();
    keys.iter().for_each(|key| rig.put_patiently(group, key, bytes));
    rig.checkpoint_if_changed();
    let former_bytes = rig.disk.allocated_bytes(ShardFile::Pages);
    // A checkpoint changes few of a large table's leaves.
    let mut checkpoint_at = count;
    for number in (count / 20..count).rev() {
        rig.delete_patiently(group, &short_key(number));
        if number < checkpoint_at {
            rig.store.checkpointer.want();
            rig.settle();
            checkpoint_at = number - number / 30;
        }
    }
    rig.store.holes.set_period(UNUSED_NANOS);
    rig.store.holes.allow(true);
    (rig, group, former_bytes)
}

/// Works until the store sleeps, and then advances the time to its own wake-up.
fn sleep(rig: &mut Rig) {
    rig.settle();
    let work = rig.turn();
    if rig.disk.in_flight().len() == 0 && !work.run_again {
        rig.now = rig.now.max(work.wake_at.expect("the hole puncher has a period"));
    }
}

fn sleep_ten_minutes(rig: &mut Rig) {
    let end = rig.now + 600 * Nanos::PER_SECOND;
    while rig.now < end {
        sleep(rig);
    }
}

#[test]
fn ten_minutes_after_most_items_are_deleted_the_file_takes_a_quarter() {
    for (count, bytes) in [(40_000, 1_000), (9_000, 4_500), (1_500, 30_000)] {
        let (mut rig, _, former_bytes) = shrunk(2, count, bytes);
        sleep_ten_minutes(&mut rig);
        let (left_bytes, stats) = (rig.disk.allocated_bytes(ShardFile::Pages), rig.store.stats());
        eprintln!(
            "items of {bytes}: {left_bytes} of {former_bytes} bytes, {} moved",
            stats.pages_moved_bytes
        );
        assert!(left_bytes <= former_bytes / 4);
        assert!(stats.pages_moved_bytes <= stats.pages_live_blocks * stats.page_bytes * 3 / 2);
        sleep_ten_minutes(&mut rig);
        assert_eq!(rig.store.checkpointer.number(), stats.checkpoint_number, "it comes to rest");
        space::assert_no_leak_when_idle(&mut rig);
        rig.reopen();
    }
}

#[test]
fn moves_change_no_item_and_no_digest_beside_writes_and_crashes() {
    let (mut rig, group, _) = shrunk(4, 3_000, 10_000);
    let (mut moved_bytes, mut slices, mut compared) = (0, 0, 0);
    let (mut expected, mut digests) = (BTreeMap::<Slot, _>::new(), Vec::new());
    let end = rig.now + 600 * Nanos::PER_SECOND;
    while rig.now < end {
        sleep(&mut rig);
        rig.store.reports.take_digests(&mut digests);
        for DigestAt { slot, digest, .. } in digests.drain(..) {
            assert_eq!(digest, Some(expected[&slot]));
            compared += 1;
        }
        let moved_now = rig.store.stats().pages_moved_bytes;
        if std::mem::replace(&mut moved_bytes, moved_now) == moved_now {
            continue;
        }
        slices += 1;
        let (ordinal, digest) = (rig.ordinal(group), contents_digest(&rig.model.chosen[&group]));
        let slot = rig.store.groups.applied_slot(ordinal);
        expected.insert(slot, digest);
        rig.store.request_digest(ordinal, slot);
        for _ in 0..12 {
            let key = short_key(rig.random.below(150));
            match rig.random.chance(1, 4) {
                true => rig.delete_patiently(group, &key),
                false => rig.put_patiently(group, &key, 100),
            }
        }
        // Power is cut at each step of a checkpoint that moves pages.
        let number = rig.store.checkpointer.number();
        while slices % 4 == 0 && rig.store.checkpointer.number() == number {
            rig.store.checkpointer.want();
            rig.pump();
            let mut disk = rig.disk.after_power_cut(&mut rig.random);
            let mut store = open_on(&rig.config, &mut disk, rig.now).expect("it opens").store;
            let found = contents(&mut store, &mut disk, rig.now).expect("no corruption");
            rig.model.recovered(found, "while pages move");
        }
    }
    assert!(slices >= 4 && compared >= 2, "{slices} slices, {compared} digests");
    rig.reopen();
}

forebay_core::catches! {
    MoveOlderItem => moves_change_no_item_and_no_digest_beside_writes_and_crashes,
    MoveNoPages => ten_minutes_after_most_items_are_deleted_the_file_takes_a_quarter,
}

packed::with_packing! {
    moves_change_no_item_and_no_digest_beside_writes_and_crashes,
}
