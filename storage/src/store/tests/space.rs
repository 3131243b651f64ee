//! Every block of the pages file is accounted for, once.

use std::collections::HashSet;

use super::*;
use crate::block::DiskError;
use crate::space::{REGION_BLOCKS, SLOTS, SUPERBLOCKS, regions_of};
use crate::store::groups::TreeSharing;
use crate::tree::{PageRef, verify};

/// The bytes of an extent as a later read would find them.
pub(super) fn read(disk: &mut SimDisk, page: &PageRef) -> Result<BlockBuf, DiskError> {
    let done = disk.carry_out(DiskOp::Read {
        op: OpId(1),
        file: ShardFile::Pages,
        offset_bytes: page.id * BLOCK_BYTES as u64,
        buf: BlockBuf::zeroed(usize::from(page.blocks)),
    });
    done.result?;
    Ok(done.buf.expect("a read brings its buffer back"))
}

/// Pages of the catalog and every group's tree, free and deferred blocks and metadata are together
/// the file, and no page is in two trees. Between checkpoints, when all pages are written.
pub(super) fn assert_no_leak_when_idle(rig: &mut Rig) {
    assert_no_leak(&rig.store, &mut rig.disk);
}

/// The same of a store and its disk.
pub(super) fn assert_no_leak(store: &Store, disk: &mut SimDisk) {
    if !store.checkpointer.is_idle() || !store.pages.cache().is_written() {
        return;
    }
    let (mut trees, batch) = store.checkpointer.merger.reclaimer.unfreed();
    for (_, state) in store.groups.iter() {
        // Groups that have just parted have one tree.
        if !(state.sharing == TreeSharing::Shared
            && trees.iter().any(|it| Some(it.root) == state.tree.root))
        {
            trees.extend(state.tree.subtree());
        }
    }
    trees.extend(store.checkpointer.catalog().subtree());
    let mut blocks = HashSet::new();
    let space = store.pages.space();
    for block in batch.iter().flat_map(|(id, blocks)| *id..id + u64::from(*blocks)) {
        assert!(space.is_live(block, 1) && blocks.insert(block), "block {block} is freed twice");
    }
    for tree in trees {
        // A group needs only the dictionaries that it lists, and a dropped tree none.
        let owners = store.groups.iter().filter(|(_, it)| it.tree.root == Some(tree.root));
        let owner = owners.map(|(_, it)| it).find(|it| !it.dropped);
        let dictionaries = owner.iter().flat_map(|it| it.dictionaries.iter().cloned()).collect();
        let mut report = verify::verify_subtree(
            ShardId(3),
            Some(tree.clone()),
            &dictionaries,
            &mut |page| read(disk, page),
            &mut |page| {
                assert!(space.is_live(page.id, page.blocks), "{page:?} is marked free");
                for block in page.id..page.id + u64::from(page.blocks) {
                    assert!(blocks.insert(block), "block {block} is in use twice");
                }
            },
        );
        if owner.is_none() {
            report.damages.retain(|it| !matches!(it, verify::Damage::Undecodable { .. }));
        }
        packed::count_items(report.packed_items);
        assert_eq!(report.damages, []);
        assert_eq!(report.totals, tree.root.totals);
    }
    let file = space.file_blocks();
    let metadata = SUPERBLOCKS + SLOTS * regions_of(file);
    assert!(file < REGION_BLOCKS, "one region is enough for these tests");
    assert_eq!(blocks.len() as u64, space.live_blocks(), "leaked blocks");
    let sum = space.live_blocks() + space.free_blocks() + space.deferred_blocks() + metadata;
    assert_eq!(sum + space.aside_blocks() + space.borrowed_blocks() + space.hole_blocks(), file);
}

#[test]
fn checkpoints_of_groups_that_come_and_go_leak_nothing_and_use_nothing_twice() {
    let mut rig = Rig::new(tiny(), 7);
    let keep = rig.create();
    for round in 0..40 {
        let passing = rig.create();
        for number in 0..30 {
            rig.put_patiently(passing, &key(number), 200 + 97 * number);
            let bytes = if number % 10 == 3 { 9_000 } else { 300 };
            rig.put_patiently(keep, &key((number * 7 + round) % 60), bytes);
        }
        rig.checkpoint();
        assert_no_leak_when_idle(&mut rig);
        rig.drop_group(passing);
        rig.checkpoint();
        assert_no_leak_when_idle(&mut rig);
        if round % 10 == 9 {
            rig = rig.reopen();
            assert_no_leak_when_idle(&mut rig);
        }
    }
    // What was freed came back: the file did not grow with the rounds.
    assert!(rig.store.pages.space().file_blocks() <= 3 * crate::space::GROW_BLOCKS_MIN);
    let number = rig.store.checkpointer.number();
    eprintln!("{number} checkpoints accounted for");
}

#[test]
fn dropping_every_group_gives_all_their_blocks_back() {
    let mut rig = Rig::new(tiny(), 8);
    let groups: Vec<u64> = (0..6).map(|_| rig.create()).collect();
    for number in 0..200 {
        for group in &groups {
            rig.put_patiently(*group, &key(number), 700);
        }
    }
    // The pacer delays a drop while the overlay is nearly full.
    full::all_merged(&mut rig);
    for group in groups {
        rig.drop_group(group);
    }
    for _ in 0..3 {
        let group = rig.create();
        rig.checkpoint();
        rig.drop_group(group);
        rig.checkpoint();
    }
    rig.checkpoint_if_changed();
    assert_no_leak_when_idle(&mut rig);
    assert_eq!(rig.store.groups.iter().count(), 0);
    assert!(
        rig.store.pages.space().live_blocks() <= 1,
        "{}",
        rig.store.pages.space().live_blocks()
    );
}

/// A store that has held much, and holds little: the group that is left.
fn emptied(seed: u64, by_deletes: bool) -> (Rig, u64) {
    let mut rig = Rig::new(tiny(), seed);
    let (stays, goes) = (rig.create(), rig.create());
    (0..30).for_each(|number| rig.put_patiently(stays, &key(number), 700));
    (0..1_000).for_each(|number| rig.put_patiently(goes, &key(number), 9_000));
    rig.checkpoint_if_changed();
    if by_deletes {
        for number in 0..1_000 {
            while rig.delete(goes, &key(number)).is_err() {
                rig.pump();
            }
        }
    } else {
        rig.drop_group(goes);
    }
    rig.store.holes.set_period(rig.config.checkpoint_interval_nanos);
    (rig, stays)
}

#[test]
fn what_drops_and_deletes_free_goes_back_and_is_taken_again_before_the_file_grows() {
    for by_deletes in [false, true] {
        let (mut rig, group) = emptied(4, by_deletes);
        rig.checkpoint_if_changed();
        let length = rig.disk.file_bytes(ShardFile::Pages);
        assert_eq!(
            rig.disk.allocated_bytes(ShardFile::Pages),
            length,
            "an older program may return"
        );
        rig.store.holes.allow(true);
        (0..3).for_each(|_| rig.checkpoint_if_changed());
        let left = rig.disk.allocated_bytes(ShardFile::Pages);
        assert!(left < length / 3, "{left} of {length}");
        assert_no_leak_when_idle(&mut rig);
        let mut rig = rig.reopen();
        assert_eq!(rig.store.stats().pages_returned_bytes, length - left);
        (0..500).for_each(|number| rig.put_patiently(group, &key(number), 9_000));
        rig.checkpoint_if_changed();
        assert_no_leak_when_idle(&mut rig);
        assert_eq!(rig.disk.file_bytes(ShardFile::Pages), length);
        rig.reopen();
    }
}

#[test]
fn after_a_crash_no_hole_counts_as_free() {
    let (mut rig, _) = emptied(6, false);
    rig.store.holes.allow(true);
    let mut crashes = 0;
    for _ in 0..2_000 {
        rig.now.0 += rig.config.checkpoint_interval_nanos / 100;
        rig.turn();
        if rig.store.pages.is_punching() {
            let mut disk = rig.disk.after_process_crash(&mut rig.random);
            let store = open_on(&rig.config, &mut disk, rig.now).expect("it opens").store;
            let holes = disk.file_bytes(ShardFile::Pages) - disk.allocated_bytes(ShardFile::Pages);
            assert!(store.stats().pages_returned_bytes >= holes);
            crashes += 1;
        }
        rig.complete();
    }
    assert!(crashes > 1);
}

forebay_core::catches! {
    PunchEarly => after_a_crash_no_hole_counts_as_free,
}
