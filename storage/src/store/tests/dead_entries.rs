//! A store whose tree has dead entries: power cuts, digests, snapshots, the scrubber, the page mover, a drop and a
//! full disk.

use super::patches::short_key;
use super::three::contents_digest;
use super::*;
use crate::testing::seeds;
use crate::tree::verify::verify;

const ITEMS: usize = 900;

pub(super) fn dead_entries(rig: &mut Rig, group: u64) -> u64 {
    let tree = rig.store.groups.get(rig.ordinal(group)).checkpoint_tree;
    verify(ShardId(3), &tree, &mut |page| space::read(&mut rig.disk, page), &mut |_| {})
        .dead_entries
}

/// Deletes some items, and puts a few, which can split leaves.
fn change_a_few(rig: &mut Rig, group: u64) {
    for _ in 0..12 {
        let key = short_key(rig.random.below(2 * ITEMS));
        match rig.random.chance(1, 4) {
            true => rig.put_patiently(group, &key, 1_100),
            false => rig.delete_patiently(group, &key),
        }
    }
    rig.store.checkpointer.want();
}

pub(super) fn marked(seed: u64) -> (Rig, u64) {
    let mut rig = Rig { version_2_from: 0, eager: true, ..Rig::new(tiny(), seed) };
    let group = rig.create();
    (0..ITEMS).for_each(|number| rig.put_patiently(group, &short_key(2 * number), 1_100));
    for _ in 0..8 {
        change_a_few(&mut rig, group);
        full::all_merged(&mut rig);
    }
    assert!(dead_entries(&mut rig, group) > 10);
    (rig, group)
}

#[test]
fn no_power_cut_revives_a_dead_entry_while_pages_move() {
    for seed in seeds(2) {
        println!("seed {seed}");
        let (mut rig, group) = marked(seed);
        for _ in 0..12 {
            rig.store.holes.allow(true);
            rig.store.holes.force_moves();
            for _ in 0..rig.random.below(3) {
                rig.now.0 += Nanos::PER_SECOND;
                (0..200).for_each(|_| rig.pump());
            }
            change_a_few(&mut rig, group);
            (0..rig.random.below(40)).for_each(|_| rig.pump());
            let disk = rig.disk.after_power_cut(&mut rig.random);
            rig = rig.after_crash(disk);
            rig.settle();
            space::assert_no_leak_when_idle(&mut rig);
        }
    }
}

#[test]
fn the_page_mover_moves_leaves_with_dead_entries_and_changes_no_item() {
    let (mut rig, group) = marked(1);
    let before = dead_entries(&mut rig, group);
    rig.store.holes.allow(true);
    rig.store.holes.force_moves();
    (0..4).for_each(|_| rig.checkpoint_if_changed());
    assert!(dead_entries(&mut rig, group) < before);
    rig.reopen();
}

#[test]
fn the_digest_at_a_slot_has_no_dead_entry() {
    let (mut rig, group) = marked(2);
    for _ in 0..10 {
        let (ordinal, mut digests) = (rig.ordinal(group), Vec::new());
        let digest = contents_digest(&rig.model.chosen[&group]);
        rig.store.request_digest(ordinal, rig.store.groups.applied_slot(ordinal));
        change_a_few(&mut rig, group);
        full::all_merged(&mut rig);
        rig.store.reports.take_digests(&mut digests);
        assert_eq!(Vec::from_iter(digests.iter().map(|it| it.digest)), [Some(digest)]);
    }
}

#[test]
fn a_snapshot_has_no_dead_entry() {
    let (mut rig, group) = marked(6);
    let (pin, head) = rig.store.pin_snapshot(rig.ordinal(group), Slot(1), rig.now).expect("a slot");
    let mut found = Items::new();
    loop {
        let after = found.last_key_value().map_or(Vec::new(), |(key, _)| key.clone());
        match rig.store.read_snapshot(pin, &after, rig.now) {
            SnapshotRead::Part { entries, last } => {
                let entries = forebay_core::message::peer::snapshot::entries(entries);
                found.extend(entries.map(|(key, item)| (key.to_vec(), item.to_vec())));
                if last {
                    break;
                }
            }
            SnapshotRead::NotYet { .. } => rig.pump(),
            SnapshotRead::Damaged | SnapshotRead::Gone => panic!("it is pinned"),
        }
    }
    assert!(found == rig.model.chosen[&group] && head.items == found.len() as u64);
}

#[test]
fn the_scrubber_reads_each_leaf_with_dead_entries_and_no_freed_one() {
    let (mut rig, _) = marked(3);
    rig.store.scrubber.set_period(Some(Nanos::PER_SECOND));
    rig.scrub(1);
    assert_eq!(rig.store.scrubber.stats().damaged, 0);
    let mut leaves = scrub::pages(&rig.store, &rig.disk);
    leaves.retain(|page| page.level == 0);
    for leaf in &leaves {
        rig.disk.flip_bit(ShardFile::Pages, leaf.id * BLOCK_BYTES as u64 + 100, 1);
    }
    rig.scrub(1);
    assert_eq!(rig.store.scrubber.stats().damaged, leaves.len() as u64);
}

#[test]
fn a_dropped_tree_with_dead_entries_is_freed_across_restarts() {
    let (mut rig, group) = marked(4);
    rig.cold_start();
    rig.settle();
    rig.drop_group(group);
    rig.settle();
    let mut listed_marks = false;
    for _ in 0..200 {
        dropped::checkpoint_now(&mut rig);
        rig.cold_start();
        let listed = rig.store.checkpointer.merger.reclaimer.unfreed().0;
        listed_marks |= listed.iter().any(|it| it.root.page.level == 0 && !it.patch.is_empty());
        if listed.is_empty() {
            break;
        }
        (0..100).for_each(|_| rig.pump());
    }
    space::assert_no_leak_when_idle(&mut rig);
    assert!(listed_marks && rig.store.stats().pages_live_blocks == 0);
}

#[test]
fn deletes_on_a_full_disk_mark_nothing_and_free_every_page() {
    let (mut rig, group) = marked(5);
    rig.disk.set_bytes_max(ShardFile::Pages, rig.disk.file_bytes(ShardFile::Pages));
    let Store { checkpointer, memtable, pages, .. } = &mut rig.store;
    checkpointer.occupy_free_space(0, memtable, pages);
    rig.settle();
    assert!(rig.store.pages.is_disk_full());
    let keys = Vec::from_iter(rig.model.chosen[&group].keys().cloned());
    let before = dead_entries(&mut rig, group);
    keys.iter().step_by(50).for_each(|key| rig.delete_patiently(group, key));
    full::all_merged(&mut rig);
    assert!(dead_entries(&mut rig, group) <= before);
    (0..2 * ITEMS).for_each(|it| rig.delete_patiently(group, &short_key(it * 277 % (2 * ITEMS))));
    full::all_merged(&mut rig);
    assert_eq!(rig.store.stats().pages_live_blocks, 1, "the catalog");
}

#[test]
fn a_tree_with_dead_entries_survives_a_power_cut_at_each_step_of_its_checkpoint() {
    for seed in seeds(1) {
        println!("seed {seed}");
        let (mut rig, group) = marked(seed);
        change_a_few(&mut rig, group);
        let number = rig.store.checkpointer.number();
        while rig.store.checkpointer.number() == number {
            rig.pump();
            let mut disk = rig.disk.after_power_cut(&mut rig.random);
            let mut store = open_on(&rig.config, &mut disk, rig.now).expect("it opens").store;
            let found = contents(&mut store, &mut disk, rig.now).expect("no corruption");
            rig.model.recovered(found, "during the checkpoint");
        }
    }
}
