//! Packed items in a whole store: the life of dictionaries, their loss, and which reads decode.
//!
//! Other modules run their scenarios once more [with packing](with_packing).

use std::cell::Cell;

use super::*;
use crate::store::catalog::dictionary_row;
use crate::tree::pack::Dictionaries;
use crate::tree::page::PageVersion;
use crate::tree::verify::{Report, verify_subtree};
use crate::tree::walk::{Cursor, Direction, Step};

thread_local! {
    /// While a scenario runs with packing: the packed items that its checks have met.
    static PACKED_ITEMS: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Runs a scenario whose [items](item) can be compressed, on stores that pack from their first few items on.
pub(super) fn run(scenario: impl FnOnce()) {
    PACKED_ITEMS.set(Some(0));
    scenario();
    assert_ne!(PACKED_ITEMS.take(), Some(0), "the scenario has packed nothing");
}

/// Adds a second test for each of these, which [runs](run) it with packing.
macro_rules! with_packing {
    ($($test:ident,)+) => {
        mod packed_items {
            $(#[test]
            fn $test() {
                crate::store::tests::packed::run(super::$test);
            })+
        }
    };
}
pub(super) use with_packing;

pub(super) fn is_on() -> bool {
    PACKED_ITEMS.get().is_some()
}

pub(super) fn count_items(count: u64) {
    PACKED_ITEMS.set(PACKED_ITEMS.get().map(|sum| sum + count));
}

/// Replaces most of a random item by words. The vocabulary changes with the number, so replicas train new dictionaries.
pub(super) fn add_words(number: u64, item: &mut [u8]) {
    let (mut random, vocabulary) = (SimRandom::new(number), number / 150 % 8);
    let words_of_8 = [7, 7, 6, 7, 4, 7, 0][number as usize % 7];
    for word in item.chunks_mut(32) {
        if random.chance(words_of_8, 8) {
            let mut letters = SimRandom::new(vocabulary << 8 | random.below(24) as u64);
            word.fill_with(|| letters.bits() as u8);
        }
    }
}

/// Verifies the group's tree with only the dictionaries that the group lists.
pub(super) fn report(store: &Store, disk: &mut SimDisk, group: GroupOrdinal) -> Report {
    let state = store.groups.get(group);
    let own = Dictionaries::from_iter(state.dictionaries.iter().cloned());
    let read = &mut |page: &PageRef| space::read(disk, page);
    verify_subtree(ShardId(3), state.tree.subtree(), &own, read, &mut |_| {})
}

/// The catalog's rows about dictionaries, each with its extent.
fn rows(store: &mut Store, disk: &mut SimDisk) -> Vec<(Vec<u8>, Option<PageRef>)> {
    let (catalog, mut rows) = (store.checkpointer.catalog(), Vec::new());
    let mut cursor = Cursor::new(&[], None, Direction::Forward);
    loop {
        match cursor.next(store.pages.cache(), &catalog) {
            Step::Missing(page) => load(store, disk, page, Nanos::default()),
            Step::Entry { key, value, .. } => {
                rows.extend(dictionary_row(key).map(|_| (key.to_vec(), value.extent())));
            }
            Step::End => return rows,
        }
    }
}

/// Corrupts these copies of the group's newest dictionary.
pub(super) fn corrupt_dictionary(rig: &mut Rig, group: GroupOrdinal, copies: &[u8]) {
    let number = rig.store.groups.get(group).dictionaries.iter().last().unwrap().number();
    for (key, extent) in rows(&mut rig.store, &mut rig.disk) {
        if copies.iter().any(|copy| key == catalog::dictionary_key(number, *copy)) {
            let at = extent.expect("each copy has one").id * BLOCK_BYTES as u64 + 99;
            rig.disk.flip_bit(ShardFile::Pages, at, 1);
        }
    }
}

pub(super) fn fill(rig: &mut Rig, group: u64, numbers: std::ops::Range<usize>) {
    for number in numbers {
        rig.put_patiently(group, &key(3 * number), [900, 300, 6_000, 900, 12_000][number % 5]);
        rig.pump();
    }
    rig.settle();
    rig.checkpoint_if_changed();
}

/// A store with two groups of packed items.
pub(super) fn two_groups() -> (Rig, [u64; 2]) {
    let mut rig = Rig::new(trim::roomy(), 1);
    let groups = [rig.create(), rig.create()];
    for group in groups {
        (0..4).for_each(|_| fill(&mut rig, group, 0..120));
        let ordinal = rig.ordinal(group);
        assert!(report(&rig.store, &mut rig.disk, ordinal).packed_items > 40);
    }
    (rig, groups)
}

#[test]
fn a_replica_trains_new_dictionaries_up_to_its_limit_and_they_leave_with_it() {
    run(|| {
        let (mut rig, [group, other]) = two_groups();
        let count =
            |rig: &Rig| rig.store.groups.get(rig.ordinal(group)).dictionaries.iter().count();
        rig.drop_group(other);
        for _ in 0..100 {
            rig.next_item += 150;
            fill(&mut rig, group, 0..60);
        }
        assert_eq!(count(&rig), 15);
        let mut rig = rig.reopen();
        assert_eq!((count(&rig), rows(&mut rig.store, &mut rig.disk).len()), (15, 1 + 2 * 15));
        rig.drop_group(group);
        rig.settle();
        rig.checkpoint_if_changed();
        assert_eq!(rows(&mut rig.store, &mut rig.disk), []);
        space::assert_no_leak_when_idle(&mut rig);
    });
}

/// Opens the rig's disk with this setting, and does not allow page version 5.
pub(super) fn open_with(rig: &mut Rig, pack_from_bytes: Option<u64>) {
    let config = StoreConfig { pack_from_bytes, ..rig.config };
    let opened = open(config, NODE, buffers(&config), &mut rig.disk, rig.now, 1, &mut |_| {});
    rig.store = opened.unwrap().store;
    sole::resume(&mut rig.store);
}

#[test]
fn nothing_is_packed_before_page_version_5_is_allowed() {
    run(|| {
        let mut rig = Rig::new(trim::roomy(), 1);
        rig.disk = device(&rig.config);
        open_with(&mut rig, Some(12 << 10));
        let group = rig.create();
        fill(&mut rig, group, 0..120);
        assert_eq!(rig.store.pages.cache().page_version(), PageVersion::V4);
        assert_eq!(rows(&mut rig.store, &mut rig.disk), []);
        rig.store.pages.allow_version_5();
        fill(&mut rig, group, 0..120);
        space::assert_no_leak_when_idle(&mut rig);
    });
}

#[test]
fn with_packing_off_packed_items_are_read_and_new_ones_are_plain() {
    run(|| {
        let (mut rig, [group, _]) = two_groups();
        rig.close();
        open_with(&mut rig, None);
        assert!(contents(&mut rig.store, &mut rig.disk, rig.now).as_ref() == Ok(&rig.model.chosen));
        fill(&mut rig, group, 0..120);
        let ordinal = rig.ordinal(group);
        let report = report(&rig.store, &mut rig.disk, ordinal);
        assert_eq!((report.packed_items, report.totals.items), (0, 120));
    });
}

#[test]
fn a_dictionary_with_one_corrupt_copy_is_stored_twice_again() {
    run(|| {
        let (mut rig, [group, _]) = two_groups();
        for copy in [0, 1, 0] {
            rig.close();
            let ordinal = rig.ordinal(group);
            corrupt_dictionary(&mut rig, ordinal, &[copy]);
            rig = rig.store_again(None);
            rig.checkpoint();
            space::assert_no_leak_when_idle(&mut rig);
        }
    });
}

#[test]
fn a_pass_of_the_scrubber_replaces_the_copies_of_dictionaries_that_decayed_meanwhile() {
    run(|| {
        let (mut rig, groups) = two_groups();
        for group in groups {
            let ordinal = rig.ordinal(group);
            corrupt_dictionary(&mut rig, ordinal, &[0, 1]);
        }
        rig.store.scrubber.set_period(Some(Nanos::PER_MILLI));
        rig.scrub(1);
        rig.store.scrubber.set_period(None);
        rig.checkpoint_if_changed();
        rig.cold_start();
        assert!(contents(&mut rig.store, &mut rig.disk, rig.now).as_ref() == Ok(&rig.model.chosen));
    });
}

#[test]
fn a_lost_dictionary_fails_only_the_reads_of_its_items_and_the_scrubber_finds_them() {
    run(|| {
        let (mut rig, [group, other]) = two_groups();
        rig.close();
        let ordinal = rig.ordinal(group);
        corrupt_dictionary(&mut rig, ordinal, &[0, 1]);
        rig.cold_start();
        let lost = [group, other].map(|group| {
            let (ordinal, mut lost) = (rig.ordinal(group), 0);
            for (key, item) in &rig.model.chosen[&group] {
                while let Some(page) = rig.store.page_to_fetch(ordinal, key) {
                    load(&mut rig.store, &mut rig.disk, page, rig.now);
                }
                match rig.store.get(ordinal, key, &mut Vec::new()) {
                    Read::Item(found) => assert_eq!(found, item),
                    Read::Damaged => lost += 1,
                    other => panic!("{other:?}"),
                }
            }
            assert_eq!(report(&rig.store, &mut rig.disk, ordinal).damages.len(), lost);
            lost
        });
        assert!(lost[0] > 0 && lost[1] == 0, "{lost:?}");
        count_items(rig.store.pages.dictionaries().decoded());
        rig.store.scrubber.set_period(Some(Nanos::PER_MILLI));
        rig.scrub(1);
        assert!(rig.store.scrubber.stats().damaged > 0);
    });
}

#[test]
fn merges_searches_and_counts_decode_nothing() {
    run(|| {
        let (mut rig, [group, _]) = two_groups();
        let ordinal = rig.ordinal(group);
        fill(&mut rig, group, 200..260);
        let (mut bytes, mut packed) = (0, 0);
        let end = LongReads(&mut rig.store).live_range(
            ordinal,
            (&[], None),
            false,
            |_| false,
            |_, found| {
                bytes += found.item_bytes();
                packed += u64::from(matches!(found, Found::Packed(_)));
                Some(Visit::Continue)
            },
        );
        let items = &rig.model.chosen[&group];
        assert_eq!((end, bytes), (RangeEnd::Exhausted, items.values().map(Vec::len).sum()));
        assert!(items.keys().all(|key| rig.store.page_to_fetch(ordinal, key).is_none()));
        assert_eq!(rig.store.pages.dictionaries().decoded(), 0);
        count_items(packed);
    });
}
