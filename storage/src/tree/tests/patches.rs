//! Trees with patches against a model: reads, merges, cuts and crashes.

use forebay_core::changes::rows::queue_key;
use forebay_core::ids::GroupId;
use forebay_core::testing::or_soak;

use super::harness::{Batch, Model, Store, apply, totals_of};
use super::{crash, cut};
use crate::cache::BUDGET_BYTES_MIN;
use crate::sim_disk::SimRandom;
use crate::tree::halve::totals_before;
use crate::tree::page::PageVersion;
use crate::tree::verify::Report;

const KEYS: usize = 1_200;

/// Neighbours share a long prefix, so separators are long, and a small tree has four levels.
fn key(number: usize) -> Vec<u8> {
    [&[(number / 8) as u8; 250][..], &[number as u8 % 8]].concat()
}

/// Of every 100 changes, about `uneven` change an item's size, or delete it.
fn changes(count: usize, uneven: usize, random: &mut SimRandom) -> Batch {
    let change = |_| {
        let bytes = if random.chance(uneven, 100) {
            [0, 0, 8, 2_000, 7_000][random.below(5)]
        } else {
            1_000
        };
        (key(random.below(KEYS)), (bytes > 0).then(|| vec![random.bits() as u8; bytes]))
    };
    (0..count).map(change).collect()
}

fn merge(store: &mut Store, model: &mut Model, batch: &Batch) -> Report {
    store.merge(batch);
    apply(model, batch);
    store.checkpoint();
    store.check(model);
    let tree = store.tree;
    store.verify(&tree).0
}

/// A tree that was loaded in any page version, and has patches now: of version 4 too, unless 4 divides the seed.
fn patched(seed: u64) -> (Store, Model, SimRandom) {
    let mut store = Store::create_v1(BUDGET_BYTES_MIN, seed);
    let (mut model, mut random) = (Model::new(), SimRandom::new(seed));
    store.cache.raise_page_version([PageVersion::V1, PageVersion::V2][seed as usize % 2]);
    merge(&mut store, &mut model, &(0..KEYS).map(|it| (key(it), Some(vec![0; 1_000]))).collect());
    assert_eq!(merge(&mut store, &mut model, &changes(30, 0, &mut random)).patched_pages, 0);
    store.cache.raise_page_version(PageVersion::V3);
    merge(&mut store, &mut model, &changes(30, 0, &mut random));
    // By chance, one merge can overflow most patches, and so rewrite their pages.
    let mut reports = (0..4).map(|_| merge(&mut store, &mut model, &changes(30, 0, &mut random)));
    assert!(reports.any(|it| it.patched_pages > 3), "seed {seed}");
    if !seed.is_multiple_of(4) {
        store.cache.raise_page_version(PageVersion::V4);
        (0..2).for_each(|_| _ = merge(&mut store, &mut model, &changes(40, 60, &mut random)));
    }
    (store, model, random)
}

#[test]
fn a_tree_with_patches_behaves_like_an_ordered_map() {
    for seed in 0..or_soak(4, 200) {
        println!("seed {seed}");
        let (mut store, mut model, mut random) = patched(seed);
        for round in 0..40 {
            let (count, uneven) = ([1, 10, 60][random.below(3)], [0, 10, 60][random.below(3)]);
            let mut batch = changes(count, uneven, &mut random);
            if random.chance(1, 10) {
                let first = random.below(KEYS).saturating_sub(200);
                batch.extend((first..first + random.below(300)).map(|it| (key(it), None)));
            }
            merge(&mut store, &mut model, &batch);
            let place = key(random.below(KEYS));
            store.get(&place);
            let mut before = model.clone();
            before.split_off(&place);
            assert_eq!(totals_before(&store.cache, &store.tree, &place), Ok(totals_of(&before)));
            if round % 10 == 0 {
                store = store.reopen();
                store.check_reads(&model);
            }
        }
    }
}

#[test]
fn a_tree_that_shrinks_to_one_patched_page_keeps_the_patch() {
    let (mut store, mut model, _) = patched(4);
    let mut lone = 0;
    for end in (1..100).rev() {
        let mut batch = Batch::from_iter((end..KEYS).map(|it| (key(it), None)));
        batch.insert(key(0), Some(vec![end as u8; 1_000]));
        let report = merge(&mut store, &mut model, &batch);
        lone += u64::from((report.interiors, report.patched_pages) == (2, 1));
    }
    assert!(lone > 0);
    assert_eq!(store.tree.root.unwrap().page.level, 0);
}

#[test]
fn the_pieces_of_a_tree_keep_its_patches() {
    for seed in 0..or_soak(12, 400) {
        let (mut store, model, mut random) = patched(seed);
        let cuts = cut::some_cuts(&model, &mut random);
        cut::cut(&mut store, &model, &changes(random.below(40), 10, &mut random), &cuts);
    }
}

#[test]
fn every_crash_image_of_a_tree_with_patches_is_one_checkpoint() {
    let (mut store, mut model, mut random) = patched(1);
    for seed in 0..or_soak(2, 20) {
        let (before, batch) = (model.clone(), changes(40, 10, &mut random));
        store.merge(&batch);
        apply(&mut model, &batch);
        store.write_pages();
        crash::check_images(&store, &before, &model, false, seed);
        store.checkpoint();
        crash::check_images(&store, &model, &model, false, seed);
    }
}

#[test]
fn a_page_beyond_the_boundary_is_rewritten_and_not_patched() {
    let (mut store, mut model, _) = patched(1);
    store.space.vacate_last(u64::MAX);
    let batch = (0..KEYS).step_by(16).map(|it| (key(it), Some(vec![1; 1_000]))).collect();
    assert!(merge(&mut store, &mut model, &batch).patched_pages <= 3);
}

#[test]
fn paired_rows_beside_large_items_make_no_wide_leaf_of_their_own() {
    let mut store = Store::create_v1(BUDGET_BYTES_MIN, 1);
    store.cache.raise_page_version(PageVersion::V3);
    let (mut model, mut random) = (Model::new(), SimRandom::new(1));
    let row = |position: usize| queue_key(GroupId(1), position as u64).to_vec();
    for round in 0..100 {
        let keys = (5 * round..5 * round + 1 + random.below(5)).map(row).chain([vec![1], vec![2]]);
        let sizes = [100, 1_400, 1_990, 2_300, 4_500];
        let mut batch =
            Batch::from_iter(keys.map(|it| (it, Some(vec![1; sizes[random.below(5)]]))));
        batch.extend((0..2 * round).map(|it| (row(it), None)));
        merge(&mut store, &mut model, &batch);
        assert!(store.tree.wide_leaves_max() <= 2, "each has one of the items");
    }
}
