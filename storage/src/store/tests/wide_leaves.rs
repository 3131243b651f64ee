//! Wide leaves on a full disk whose free blocks are not contiguous.

use super::*;

const ITEMS: usize = 900;

fn short_key(number: usize) -> Vec<u8> {
    [&[1; 10][..], &number.to_be_bytes()].concat()
}

/// Far more wide leaves than the standing reserve has runs, and thousands of single free blocks.
fn fragmented(item_bytes: usize) -> (Rig, u64) {
    let mut config = tiny();
    (config.log.segment_bytes, config.overlay_generation_bytes) = (2 << 20, 4 << 20);
    let mut rig = Rig::new(config, 1);
    let group = rig.create();
    (0..ITEMS).for_each(|number| rig.put_patiently(group, &short_key(2 * number), item_bytes));
    (0..3).for_each(|_| rig.checkpoint_if_changed());
    assert!(rig.store.groups.get(rig.ordinal(group)).tree.wide_leaves_max() > 250);
    let space = rig.store.pages.space_mut();
    let grow = space.grow(1, 6_000, OpId(1)).expect("no growth under way");
    assert_eq!(space.grown(rig.disk.carry_out(grow).result), Ok(true));
    space.occupy(u64::MAX, 2);
    rig.disk.set_bytes_max(ShardFile::Pages, rig.disk.file_bytes(ShardFile::Pages));
    (rig, group)
}

/// Repeats a write until it is accepted (true) or rejected.
fn decide(rig: &mut Rig, write: impl Fn(&mut Rig) -> Result<Ticket, Refused>) -> bool {
    for _ in 0..50_000 {
        match write(rig) {
            Ok(_) => return true,
            Err(Refused::DiskFull { .. }) => return false,
            Err(_) => rig.pump(),
        }
    }
    panic!("the write still waits: {}", rig.store.checkpoint_phase());
}

#[test]
fn a_delete_in_every_wide_leaf_is_merged() {
    for item_bytes in [2_100, 4_200] {
        let (mut rig, group) = fragmented(item_bytes);
        for number in (0..ITEMS).step_by(3) {
            assert!(decide(&mut rig, |rig| rig.delete(group, &short_key(2 * number))));
        }
        rig.settle();
        rig.checkpoint();
        space::assert_no_leak_when_idle(&mut rig);
        rig.reopen();
    }
}

#[test]
fn every_accepted_put_between_large_entries_is_merged() {
    for (item_bytes, put_bytes) in [(5_200, 1_200), (4_200, 2_100), (2_100, 2_100)] {
        let (mut rig, group) = fragmented(item_bytes);
        let numbers = (0..ITEMS).step_by(3).map(|number| 2 * number + 1);
        let accepted =
            numbers.filter(|n| decide(&mut rig, |rig| rig.put(group, &short_key(*n), put_bytes)));
        assert!(accepted.count() > 10);
        rig.settle();
        rig.checkpoint();
        space::assert_no_leak_when_idle(&mut rig);
        rig.reopen();
    }
}

/// A store with `count` items in wide leaves, whose checkpoints begin only by volume.
fn loaded(count: usize) -> (Rig, u64) {
    let checkpoint_interval_nanos = 3_600 * Nanos::PER_SECOND;
    let mut rig = Rig::new(StoreConfig { checkpoint_interval_nanos, ..trim::roomy() }, 1);
    let group = rig.create();
    (0..count).for_each(|number| rig.put_patiently(group, &short_key(number), 4_500));
    full::all_merged(&mut rig);
    (rig, group)
}

#[test]
fn deleting_the_items_of_wide_leaves_hardly_grows_the_file() {
    let count = 9_000;
    let (mut rig, group) = loaded(count);
    let before = rig.disk.file_bytes(ShardFile::Pages);
    for number in 0..count {
        rig.delete_patiently(group, &short_key(number * 3_499 % count));
        // A checkpoint begins only in a turn.
        rig.pump();
    }
    let after = rig.disk.file_bytes(ShardFile::Pages);
    assert!(after <= before + before / 4, "from {before} to {after} bytes");
    rig.settle();
    rig.reopen();
}

#[test]
fn only_writes_to_a_tree_with_wide_leaves_reserve_runs() {
    let (mut rig, wide) = loaded(ITEMS);
    let narrow = rig.create();
    let mut reserved_by = |group| {
        rig.settle();
        let before = rig.store.pages.space().aside_blocks();
        (0..200).for_each(|number| rig.put_patiently(group, &short_key(number), 500));
        rig.store.pages.space().aside_blocks() - before
    };
    assert_eq!(reserved_by(narrow), 0);
    assert!(reserved_by(wide) >= 200 * 4);
}

#[test]
fn reserved_rows_reserve_runs_for_one_leaf_of_each_tree() {
    let (mut rig, group) = loaded(30);
    let tree = rig.store.groups.get(rig.ordinal(group)).tree;
    let space = rig.store.pages.space_mut();
    space.set_wide_leaves([10; 100].into_iter(), 0);
    (0..500).for_each(|_| space.count_wide_write(&tree, false));
    // Half of the standing reserve counts.
    assert_eq!(space.aside_blocks() + space.reserve_missing_blocks(), 100 * 6 + 128);
}

#[test]
fn a_disk_that_stays_full_merges_every_write_and_can_be_emptied() {
    let mixes = [[2_100, 2_100], [4_200, 5_200], [100, 4_200], [1_400, 5_200]];
    for seed in 0..forebay_core::testing::or_soak(4, 24) {
        let (sizes, keys) = (mixes[seed as usize % 4], 12_000);
        let mut rig = Rig::new(trim::roomy(), seed);
        let (group, mut rejected) = (rig.create(), 0);
        for round in 0..6 {
            rig.disk.set_bytes_max(ShardFile::Pages, 12 << 20);
            rig.store.pages.allow_version_2();
            rig.store.memtable.set_claim([Claim::Growth, Claim::Replication][round / 3]);
            for _ in 0..2_000 {
                let (key, bytes) = (short_key(rig.random.below(keys)), sizes[rig.random.below(2)]);
                match rig.random.chance(1, 4) {
                    true => assert!(decide(&mut rig, |rig| rig.delete(group, &key))),
                    false => {
                        rejected += u32::from(!decide(&mut rig, |rig| rig.put(group, &key, bytes)))
                    }
                }
            }
            let disk = rig.disk.after_power_cut(&mut rig.random);
            rig = rig.after_crash(disk);
        }
        assert!(rejected > 0, "seed {seed}");
        rig.disk.set_bytes_max(ShardFile::Pages, 12 << 20);
        for number in 0..keys {
            let key = short_key(number * 3_499 % keys);
            if rig.model.chosen[&group].contains_key(&key) {
                assert!(decide(&mut rig, |rig| rig.delete(group, &key)));
            }
        }
        full::all_merged(&mut rig);
        space::assert_no_leak_when_idle(&mut rig);
        assert!(rig.reopen().model.chosen[&group].is_empty());
    }
}

packed::with_packing! {
    a_disk_that_stays_full_merges_every_write_and_can_be_emptied,
}
