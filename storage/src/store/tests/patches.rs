//! A store whose tree has patches: power cuts, scrubbing and a full disk.

use super::*;
use crate::tree::verify::verify;

const ITEMS: usize = 1_500;

pub(super) fn short_key(number: usize) -> [u8; 8] {
    (usize::MAX / 2 + number).to_be_bytes()
}

pub(super) fn patched_pages(rig: &mut Rig, group: u64) -> u64 {
    let tree = rig.store.groups.get(rig.ordinal(group)).checkpoint_tree;
    verify(ShardId(3), &tree, &mut |page| space::read(&mut rig.disk, page), &mut |_| {})
        .patched_pages
}

fn update_a_few(rig: &mut Rig, group: u64) {
    for _ in 0..4 {
        let key = short_key(rig.random.below(ITEMS));
        rig.put_patiently(group, &key, 1_100);
    }
    rig.store.checkpointer.want();
}

/// The blocks that its stale references name have been reused.
pub(super) fn patched(seed: u64) -> (Rig, u64) {
    let mut rig = Rig { version_2_from: 0, eager: true, ..Rig::new(tiny(), seed) };
    let group = rig.create();
    (0..ITEMS).for_each(|number| rig.put_patiently(group, &short_key(number), 1_100));
    for _ in 0..8 {
        update_a_few(&mut rig, group);
        full::all_merged(&mut rig);
    }
    assert!(patched_pages(&mut rig, group) > 1);
    (rig, group)
}

#[test]
fn power_cuts_lose_no_write_to_a_tree_with_patches() {
    let (mut rig, group) = patched(2);
    for _ in 0..40 {
        update_a_few(&mut rig, group);
        (0..rig.random.below(40)).for_each(|_| rig.pump());
        let disk = rig.disk.after_power_cut(&mut rig.random);
        rig = rig.after_crash(disk);
        rig.settle();
        space::assert_no_leak_when_idle(&mut rig);
    }
}

#[test]
fn the_scrubber_sees_patches() {
    let (mut rig, group) = patched(3);
    let old = scrub::pages(&rig.store, &rig.disk);
    update_a_few(&mut rig, group);
    full::all_merged(&mut rig);
    rig.store.scrubber.set_period(Some(Nanos::PER_SECOND));
    rig.scrub(1);
    assert_eq!(rig.store.scrubber.stats().damaged, 0);
    let mut new = scrub::pages(&rig.store, &rig.disk);
    new.retain(|page| page.level == 0 && !old.contains(page));
    for leaf in &new {
        rig.disk.flip_bit(ShardFile::Pages, leaf.id * BLOCK_BYTES as u64 + 100, 1);
    }
    rig.scrub(1);
    assert!(!new.is_empty() && rig.store.scrubber.stats().damaged == new.len() as u64);
}

#[test]
fn deletes_from_a_tree_with_patches_are_merged_on_a_full_disk() {
    let (mut rig, group) = patched(4);
    rig.disk.set_bytes_max(ShardFile::Pages, rig.disk.file_bytes(ShardFile::Pages));
    let Store { checkpointer, memtable, pages, .. } = &mut rig.store;
    checkpointer.occupy_free_space(0, memtable, pages);
    rig.settle();
    assert!(rig.store.pages.is_disk_full());
    (0..ITEMS).for_each(|number| rig.delete_patiently(group, &short_key(number * 277 % ITEMS)));
    full::all_merged(&mut rig);
    assert_eq!(rig.store.stats().pages_live_blocks, 1, "the catalog");
}
