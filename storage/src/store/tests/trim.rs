//! Trims: their cost, and their effect on digests, splits, snapshots and full disks.
//!
//! [`super::model`], [`super::crash`], [`super::salvage`] and [`super::rebuild`] have trims in their own tests.

use forebay_core::changes::rows;
use forebay_core::paxos::MemberRole;
use forebay_core::testing::or_soak;

use super::three::{NODES, Three, contents_digest};
use super::*;

/// A key of one of three sequences, in which it ascends with its number.
pub(super) fn sequence_key(number: usize) -> Vec<u8> {
    [key([2, 12, 25][number % 3]), (number as u32).to_be_bytes().to_vec()].concat()
}

pub(super) fn trim_key(end: &[u8]) -> Vec<u8> {
    Trim::before(end).expect("it is a key").key()
}

/// Holds thousands of rows in one generation.
pub(super) fn roomy() -> StoreConfig {
    let mut config =
        StoreConfig { overlay_generation_bytes: 4 << 20, cache_bytes: 4 << 20, ..tiny() };
    (config.log.segment_bytes, config.log.batch_bytes_max) = (4 << 20, 64 << 10);
    config
}

impl Rig {
    pub(super) fn delete_patiently(&mut self, group: u64, key: &[u8]) {
        for _ in 0..100_000 {
            match self.delete(group, key) {
                Ok(_) => return,
                Err(Refused::Overloaded) => self.pump(),
                Err(other) => panic!("{other}"),
            }
        }
        panic!("never admitted: {}", self.store.checkpoint_phase());
    }
}

#[test]
fn rows_that_are_trimmed_before_a_checkpoint_reach_no_page() {
    let mut rig = Rig::new(roomy(), 2);
    let group = rig.create();
    let key = |position| rows::feed_key(GroupId(group), position);
    for position in 0..5_000 {
        rig.put_patiently(group, &key(position), 100);
        if position % 100 == 99 {
            let (first, end) = (key(u64::saturating_sub(position, 101)), key(position - 1));
            rig.delete_patiently(group, &Trim::between(&first, &end).expect("one tree").key());
        }
    }
    rig.settle();
    assert_eq!(rig.store.memtable.overlay().entries(), 5_000 + 2, "one range for all trims");
    let before = rig.store.pages.space().allocated_blocks();
    rig.checkpoint();
    assert_eq!(rig.store.pages.space().allocated_blocks() - before, 2, "a leaf, and the catalog");
    assert_eq!(rig.store.checkpointer.merged_entries(), 2);
    let stats = rig.store.groups.stats(rig.ordinal(group));
    assert_eq!(stats.checkpoint_digest, Some(contents_digest(&rig.model.chosen[&group])));
}

#[test]
fn a_scan_skips_trimmed_pages_and_the_merge_reads_ahead_in_short_turns() {
    let mut rig = Rig::new(roomy(), 2);
    let group = rig.create();
    for number in 0..6_000 {
        rig.put_patiently(
            group,
            &sequence_key(3 * number),
            if number % 50 == 1 { 30_000 } else { 900 },
        );
    }
    rig.close();
    rig.config.merge_slice_micros = 10;
    rig.cold_start();
    rig.delete_patiently(group, &trim_key(&sequence_key(3 * 5_999)));
    rig.settle();
    for descending in [false, true] {
        let (ordinal, all, mut waits) = (rig.ordinal(group), Bound::Unbounded, 0);
        while let RangeEnd::Wait(page) =
            rig.store.range(ordinal, all, all, descending, &mut |_, _| Visit::Continue)
        {
            load(&mut rig.store, &mut rig.disk, page, rig.now);
            waits += 1;
            assert!(waits < 8, "it needs only the paths to both edges");
        }
    }
    let (number, mut turns, mut reads_max) = (rig.store.checkpointer.number(), 0, 0);
    let before = rig.store.pages.space().allocated_blocks();
    rig.store.checkpointer.want();
    while rig.store.checkpointer.number() == number {
        rig.turn();
        (turns, reads_max) = (turns + 1, reads_max.max(rig.disk.in_flight().len()));
        while rig.complete() {}
    }
    assert!((30..300).contains(&turns) && reads_max > 16, "{turns} turns, {reads_max} reads");
    assert_eq!(rig.store.pages.space().allocated_blocks() - before, 2, "a leaf, and the catalog");
    let stats = rig.store.groups.stats(rig.ordinal(group));
    assert_eq!((stats.items, stats.bytes), (1, sequence_key(0).len() as u64 + 900));
    space::assert_no_leak_when_idle(&mut rig);
}

#[test]
fn a_full_disk_admits_a_trim_which_frees_it() {
    for bytes in [900, 4_500, 12_000] {
        let mut rig = Rig::new(tiny(), 1);
        let group = rig.create();
        rig.settle();
        rig.disk.set_bytes_max(ShardFile::Pages, rig.disk.file_bytes(ShardFile::Pages));
        let mut number = 0usize;
        for _ in 0..2 {
            let first = number;
            loop {
                match rig.put(group, &sequence_key(3 * number), bytes) {
                    Ok(_) => number += 1,
                    Err(Refused::Overloaded) => rig.pump(),
                    Err(Refused::DiskFull { .. }) => break,
                    Err(other) => panic!("{other}"),
                }
            }
            assert!(number - first > 100.max(first / 2), "{first} and then {number} rows");
            rig.delete_patiently(group, &trim_key(&sequence_key(3 * number)));
            rig.checkpoint_if_changed();
            rig.store.checkpointer.schedule.demand();
            rig.checkpoint();
            space::assert_no_leak_when_idle(&mut rig);
        }
        rig.reopen();
    }
}

#[test]
fn a_checkpoint_renews_the_leaders_budget_for_trims() {
    let mut rig = Rig::new(tiny(), 1);
    rig.store.checkpointer.note_trim(1 << 30);
    assert!(!rig.store.checkpointer.may_trim());
    rig.settle();
    assert!(rig.store.checkpointer.may_trim());
}

#[test]
fn digests_at_any_slot_are_exact_with_trims_crashes_and_snapshots() {
    for seed in 0..or_soak(2, 12) {
        let mut three = Three::new(seed, [MemberRole::Storage; NODES]).with_snapshots();
        (three.has_sequences, three.asked) = (true, Some(Default::default()));
        three.run(3_000, true);
        three.converge();
    }
}

#[test]
fn a_trim_deletes_nothing_that_a_split_has_moved() {
    for seed in 0..or_soak(3, 12) {
        let mut three = Three::new(seed, [MemberRole::Storage; NODES]);
        (three.has_sequences, three.splits_one_in) = (true, Some(60));
        three.asked = Some(Default::default());
        three.run(2_000, true);
        three.converge();
    }
}

forebay_core::catches! {
    DigestAfterTrim => digests_at_any_slot_are_exact_with_trims_crashes_and_snapshots,
    TrimOtherHalf => a_trim_deletes_nothing_that_a_split_has_moved,
}
