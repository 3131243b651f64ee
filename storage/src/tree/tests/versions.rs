//! Page version 2: the space that it takes, and trees with both versions.

use forebay_core::item::{Item, Value};
use forebay_core::testing::or_soak;

use super::harness::{Batch, Model, Store, apply};
use crate::block::BLOCK_BYTES;
use crate::sim_disk::SimRandom;
use crate::tree::page::PageVersion;

const CACHE: usize = 32 << 20;
const KEY_BYTES: usize = 24;

/// The benchmark's records, whose key and value have `user_bytes` together.
pub(super) fn records(numbers: impl Iterator<Item = usize>, user_bytes: usize) -> Batch {
    let record = |n: usize| {
        let (name, hash) = (format!("user{n:020}"), SimRandom::new(n as u64).bits());
        let key = [&hash.to_be_bytes()[..], &[0, KEY_BYTES as u8], name.as_bytes()].concat();
        let value = Value::from(vec![n as u8; user_bytes - KEY_BYTES]);
        (key, Some(Item::new().with("pk", name.as_str()).with("v", value).to_bytes().unwrap()))
    };
    numbers.map(record).collect()
}

/// The tree's bytes per user byte, after a load in random order.
fn amplification(user_bytes: usize, items: usize, merges: usize) -> f64 {
    let mut store = Store::create(CACHE, 1);
    for merge in 0..merges {
        store.merge(&records((merge..items).step_by(merges), user_bytes));
        store.checkpoint();
    }
    store.space.live_blocks() as f64 * BLOCK_BYTES as f64 / (items * user_bytes) as f64
}

#[test]
fn a_load_of_small_items_takes_at_most_1_9_times_their_bytes() {
    for merges in [1, 10, 200] {
        let ratio = amplification(124, 8_000, merges);
        assert!(ratio <= 1.9, "{ratio:.3} after {merges} merges");
    }
}

#[test]
fn a_load_of_any_size_from_500_bytes_to_16_kb_takes_at_most_1_7_times_its_bytes() {
    let check = |user_bytes, items, merges| {
        let ratio = amplification(user_bytes, items, merges);
        println!("{user_bytes} B, {merges} merges: {ratio:.3}");
        assert!(ratio <= 1.7);
    };
    let sizes = std::iter::successors(Some(500), |bytes| Some(bytes + bytes / or_soak(16, 200)));
    for user_bytes in sizes.take_while(|bytes| *bytes < 16_384).chain([16_384]) {
        check(user_bytes, 300, 4);
    }
    // The worst sizes, at which a page holds one entry less or an extent gains a block, in sparse merges too.
    for user_bytes in [537, 634, 769, 972, 1_310, 1_702, 1_986, 2_600, 4_043, 5_221, 8_131] {
        check(user_bytes, 300, 1);
        check(user_bytes, 3_000_000 / user_bytes, 40);
    }
}

#[test]
fn pages_convert_as_they_are_rewritten_and_totals_stay() {
    let (mut store, mut model) = (Store::create_v1(CACHE, 1), Model::new());
    let mut all = records(0..2_000, 124);
    all.extend(records(2_000..2_100, 1_400));
    apply(&mut model, &all);
    let merge = |store: &mut Store, batch: &Batch| {
        store.merge(batch);
        store.checkpoint();
        store.check(&model);
        let tree = store.tree;
        store.verify(&tree).0
    };
    let old = merge(&mut store, &all);
    assert_eq!((old.version_1_pages, old.extents), (old.leaves + old.interiors, 100));

    store.cache.raise_page_version(PageVersion::V2);
    let mixed = merge(&mut store, &records(0..1, 124));
    assert_eq!(mixed.version_1_pages, old.version_1_pages - 3, "one path");
    store.check_reads(&model);

    // After a restart, only the pages name the version.
    let mut store = store.reopen();
    let new = merge(&mut store, &all);
    assert_eq!((new.version_1_pages, new.extents), (0, 0));
    assert!(3 * new.blocks < 2 * old.blocks);
}

#[test]
fn items_up_to_a_third_of_a_block_never_get_wide_leaves() {
    for (user_bytes, wide_leaves) in [(1_024, 0), (1_300, 0), (2_100, 100), (4_200, 100)] {
        let mut store = Store::create(CACHE, 1);
        store.merge(&records(0..300, user_bytes));
        store.checkpoint();
        assert_eq!(store.reopen().tree.wide_leaves_max(), wide_leaves, "{user_bytes} B");
    }
}
