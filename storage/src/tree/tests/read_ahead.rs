//! What a sparse merge into a tree larger than the cache reads, and how often it waits.

use super::harness::{Batch, Input, Store};
use crate::tree::merge::MergeStep;

const ITEMS: u64 = 24_000;
/// Changes of a merge: about three for each parent of leaves.
const CHANGES: usize = 300;

fn batch(numbers: impl Iterator<Item = u64>) -> Batch {
    numbers.map(|number| (number.to_be_bytes().to_vec(), Some(vec![7; 900]))).collect()
}

/// Merges random changes. Returns how often the merge waited, and how many leaves and interior pages it read.
fn merge(store: &mut Store) -> (usize, [usize; 2]) {
    let changes = batch((0..CHANGES).map(|_| store.random.bits() % ITEMS));
    merge_batch(store, &changes)
}

fn merge_batch(store: &mut Store, changes: &Batch) -> (usize, [usize; 2]) {
    let (mut input, mut waits, mut reads) = (Input::new(changes), 0, [0; 2]);
    store.merge.reset(store.tree);
    loop {
        let step = store.merge.step(&mut input, &mut store.cache, &mut store.space, 100_000);
        let mut pages = store.merge.read_ahead(&input, &store.cache).to_vec();
        match step {
            MergeStep::Missing(page) => {
                waits += 1;
                pages.push(page);
            }
            MergeStep::NeedSpace(blocks) => store.grow(blocks).unwrap(),
            MergeStep::Progress | MergeStep::CacheFull => {}
            MergeStep::Done(tree) => {
                store.tree = tree;
                store.checkpoint();
                return (waits, reads);
            }
        }
        store.write_pages();
        for page in pages {
            reads[usize::from(page.level > 0)] += usize::from(!store.cache.contains(&page));
            store.read(&page);
        }
    }
}

/// 24 MB of leaves, and a cold cache of 2 MB.
fn cold_store() -> Store {
    let mut store = Store::create(2 << 20, 1);
    store.merge(&batch(0..ITEMS));
    store.checkpoint();
    store.reopen()
}

#[test]
fn leaves_of_many_parents_are_read_at_once_and_no_others() {
    let (waits, [leaves, parents]) = merge(&mut cold_store());
    assert!(parents > CHANGES / 5 && leaves <= CHANGES, "{parents} parents, {leaves} leaves");
    assert!(10 * waits < leaves, "{waits} waits for {leaves} leaves");
}

#[test]
fn the_neighbours_that_full_leaves_overflow_into_are_read_ahead() {
    let mut store = cold_store();
    // A leaf has four items. Every second one loses an item, and some of the others get one.
    store.merge(&batch((5..ITEMS).step_by(8)).into_keys().map(|key| (key, None)).collect());
    store.checkpoint();
    let mut store = store.reopen();
    let blocks = store.space.live_blocks();
    let inserts = batch((1..ITEMS).step_by(80)).into_iter();
    let inserts = inserts.map(|(key, item)| ([key, vec![1]].concat(), item)).collect();
    let (waits, [leaves, _]) = merge_batch(&mut store, &inserts);
    assert!(store.space.live_blocks() < blocks + CHANGES as u64 / 10, "leaves were split");
    assert!(5 * waits < leaves, "{waits} waits for {leaves} leaves");
}

#[test]
fn interior_pages_stay_cached_from_one_merge_to_the_next() {
    let mut store = cold_store();
    let interior: Vec<usize> = (0..10).map(|_| merge(&mut store).1[1]).collect();
    assert!(interior[2..].iter().sum::<usize>() < interior[0], "{interior:?}");
}
