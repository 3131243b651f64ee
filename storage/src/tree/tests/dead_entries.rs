//! Trees whose references mark dead entries, against a model: reads, merges, halving, cuts and crashes.

use super::harness::{Batch, Model, Store, apply, totals_of};
use super::{crash, cut};
use crate::cache::BUDGET_BYTES_MIN;
use crate::sim_disk::SimRandom;
use crate::testing::seeds;
use crate::tree::halve::{Middle, totals_before};
use crate::tree::page::PageVersion;
use crate::tree::verify::Report;
use crate::tree::walk::keys_near;

const KEYS: usize = 1_200;

/// Neighbours share a long prefix, so separators are long, and a small tree has four levels.
fn key(number: usize) -> Vec<u8> {
    [&[(number / 8) as u8; 200][..], &[number as u8 % 8]].concat()
}

/// A tree with its model.
struct Tree {
    store: Store,
    model: Model,
    random: SimRandom,
}

impl Tree {
    fn loaded(version: PageVersion, seed: u64, items: &Batch) -> Tree {
        let store = Store::create_v1(BUDGET_BYTES_MIN, seed);
        let mut tree = Tree { store, model: Model::new(), random: SimRandom::new(seed) };
        tree.store.cache.raise_page_version(version);
        tree.merge(items);
        tree
    }

    /// One that was loaded in any page version, and has dead entries now.
    fn marked(seed: u64) -> Tree {
        let items = (0..KEYS).step_by(2).map(|it| (key(it), Some(vec![0; 900]))).collect();
        let version = [PageVersion::V1, PageVersion::V3, PageVersion::V4][seed as usize % 3];
        let mut tree = Tree::loaded(version, seed, &items);
        tree.store.cache.raise_page_version(PageVersion::V4);
        let mut reports = (0..20).map(|_| {
            let changes = tree.changes(40, 60);
            tree.merge(&changes)
        });
        assert!(reports.any(|it| it.dead_entries > 10 && it.patched_pages > 0));
        tree
    }

    /// Of every 100 changes, about `deletes` are deletes. Some items have extents, and some make wide leaves.
    fn changes(&mut self, count: usize, deletes: usize) -> Batch {
        let random = &mut self.random;
        let change = |_| {
            let bytes = [8, 8, 300, 900, 900, 900, 2_000, 7_000][random.below(8)];
            let item = (!random.chance(deletes, 100)).then(|| vec![random.bits() as u8; bytes]);
            (key(random.below(KEYS)), item)
        };
        (0..count).map(change).collect()
    }

    fn merge(&mut self, batch: &Batch) -> Report {
        self.store.merge(batch);
        apply(&mut self.model, batch);
        self.store.checkpoint();
        self.store.check(&self.model);
        let tree = self.store.tree;
        self.store.verify(&tree).0
    }

    /// Deletes one key. Returns whether a leaf was written, and the tree's dead entries.
    fn delete(&mut self, key: &[u8]) -> (bool, u64) {
        let before = self.store.cache.stats().written.leaf_bytes;
        let report = self.merge(&Batch::from([(key.to_vec(), None)]));
        (self.store.cache.stats().written.leaf_bytes > before, report.dead_entries)
    }

    fn check_point(&mut self, key: &[u8]) {
        assert_eq!(self.store.get(key).as_ref(), self.model.get(key));
        let Store { cache, tree, .. } = &self.store;
        let before =
            self.model.range(..key.to_vec()).map(|(key, item)| (key.clone(), item.clone()));
        assert_eq!(totals_before(cache, tree, key), Ok(totals_of(&before.collect())));
        assert!(keys_near(cache, tree, key, |_| true).iter().all(|it| self.model.contains_key(it)));
    }
}

#[test]
fn a_tree_with_dead_entries_behaves_like_an_ordered_map() {
    for seed in seeds(3) {
        println!("seed {seed}");
        let mut tree = Tree::marked(seed);
        for round in 0..20 {
            let (count, deletes) = ([1, 20, 150][tree.random.below(3)], [30, 60, 100][round % 3]);
            let changes = tree.changes(count, deletes);
            tree.merge(&changes);
            for key in changes.keys() {
                assert_eq!(tree.store.get(key).as_ref(), tree.model.get(key));
            }
            changes.keys().take(2).for_each(|key| tree.check_point(key));
            if round % 10 == 0 {
                tree.store = tree.store.reopen();
                tree.store.check_reads(&tree.model);
            }
        }
        tree.store.check_reads(&tree.model);
        let all = tree.model.keys().map(|key| (key.clone(), None)).collect();
        assert_eq!(tree.merge(&all).blocks, 0);
    }
}

#[test]
fn a_tree_is_halved_by_its_live_entries() {
    let items = super::model::batch(super::model::Keys::Encoded, 300, 0, &mut SimRandom::new(1));
    let [mut rewritten, mut marked] =
        [PageVersion::V3, PageVersion::V4].map(|version| Tree::loaded(version, 1, &items));
    let mut dead_entries = 0;
    for key in items.keys().step_by(3) {
        rewritten.delete(key);
        dead_entries += marked.delete(key).1;
        let middle = marked.store.middle().0;
        assert!(matches!(middle, Middle::At(_)) && middle == rewritten.store.middle().0);
    }
    assert!(dead_entries > 100);
}

#[test]
fn no_piece_of_a_cut_tree_revives_a_dead_entry() {
    for seed in seeds(6) {
        println!("seed {seed}");
        let mut tree = Tree::marked(seed);
        let (cuts, changes) = (cut::some_cuts(&tree.model, &mut tree.random), tree.changes(40, 70));
        cut::cut(&mut tree.store, &tree.model, &changes, &cuts);
    }
}

#[test]
fn every_crash_image_of_a_tree_with_dead_entries_is_one_checkpoint() {
    for seed in seeds(1) {
        println!("seed {seed}");
        let mut tree = Tree::marked(seed);
        let (before, batch) = (tree.model.clone(), tree.changes(30, 70));
        tree.store.merge(&batch);
        apply(&mut tree.model, &batch);
        let superblock = tree.store.prepare_checkpoint();
        tree.store.disk.submit(superblock);
        crash::check_images(&tree.store, &before, &tree.model, true, seed);
    }
}

/// Three items of `bytes` fill a leaf, and so do 200 of one byte.
fn numbered(version: PageVersion, bytes: impl Fn(u16) -> usize) -> Tree {
    let items = (0..900_u16).map(|it| (it.to_be_bytes().to_vec(), Some(vec![1; bytes(it)])));
    Tree::loaded(version, 1, &items.collect())
}

#[test]
fn a_leaf_is_marked_only_from_version_4_on_and_is_freed_unwritten_when_all_is_dead() {
    assert_eq!(numbered(PageVersion::V3, |_| 1_200).delete(&[0, 4]), (true, 0));
    let mut tree = numbered(PageVersion::V4, |_| 1_200);
    let blocks = tree.store.space.live_blocks();
    assert_eq!([4, 3, 5].map(|it| tree.delete(&[0, it])), [(false, 1), (false, 2), (false, 0)]);
    assert_eq!(tree.store.space.live_blocks(), blocks - 1);
    assert_eq!(tree.delete(&[0, 7]), (false, 1));
    assert_eq!(tree.merge(&Batch::from([(vec![0, 7], Some(vec![2]))])).dead_entries, 0);
}

#[test]
fn a_delete_rewrites_its_leaf_for_an_extent_beyond_the_marks_and_for_the_page_mover() {
    let mut tree = numbered(PageVersion::V4, |it| if it == 9 { 7_000 } else { 1 });
    for (marked, rewritten) in [(63, 64), (8, 9)] {
        assert_eq!(tree.delete(&[0, marked]), (false, 1));
        assert_eq!(tree.delete(&[0, rewritten]), (true, 0));
    }
    let mut leaves = numbered(PageVersion::V4, |_| 1_200);
    leaves.store.space.vacate_last(u64::MAX);
    assert_eq!(leaves.delete(&[3, 0]), (true, 0));
}

#[test]
fn deletes_in_neighbouring_leaves_pack_them() {
    let mut tree = numbered(PageVersion::V4, |_| 1_200);
    let thirds = (0..900_u16).step_by(3).map(|it| (it.to_be_bytes().to_vec(), None));
    assert!(tree.merge(&thirds.collect()).leaves <= 204);
}

forebay_core::catches! {
    ForgetDeadEntries => a_tree_with_dead_entries_behaves_like_an_ordered_map,
}
