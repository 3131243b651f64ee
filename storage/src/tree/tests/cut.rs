//! A tree is cut in parts, each with changes of its own: together they are what it was.

use std::collections::HashSet;

use super::harness::{Batch, Model, Store, apply, totals_of};
use super::model::{Keys, batch};
use crate::sim_disk::SimRandom;
use crate::tree::{Totals, TreeRef};

/// Cuts the store's tree at these keys, merges a part of the batch into each piece, in any order, and checks
/// that every page belongs to one piece and none was lost.
pub(super) fn cut(
    store: &mut Store,
    model: &Model,
    changes: &Batch,
    cuts: &[Vec<u8>],
) -> Vec<TreeRef> {
    let pieces = cuts.len() + 1;
    let border = |n: usize| cuts.get(n).map(Vec::as_slice);
    let (mut trees, mut order) = (vec![TreeRef::EMPTY; pieces], Vec::from_iter(0..pieces));
    while let Some(piece) = (!order.is_empty()).then(|| store.random.below(order.len())) {
        let piece = order.swap_remove(piece);
        let first = piece.checked_sub(1).and_then(border).unwrap_or_default();
        let end = border(piece);
        let inside = |key: &&Vec<u8>| &key[..] >= first && end.is_none_or(|end| &key[..] < end);
        let part = changes.iter().filter(|(key, _)| inside(key));
        let part: Batch = part.map(|(key, change)| (key.clone(), change.clone())).collect();
        trees[piece] = store.merge_within(&part, first, end);
        let mut expected: Model = model.iter().filter(|(key, _)| inside(key)).map(own).collect();
        apply(&mut expected, &part);
        assert_eq!(trees[piece].totals(), totals_of(&expected), "piece {piece} of {cuts:02x?}");
    }
    store.checkpoint();
    let (mut all, mut sum) = (HashSet::new(), Totals::default());
    for tree in &trees {
        let (report, blocks) = store.verify(tree);
        assert_eq!(report.damages, []);
        assert_eq!(tree.totals(), report.totals);
        sum.add(&report.totals);
        for block in blocks {
            assert!(all.insert(block), "block {block} is in two pieces");
        }
    }
    let mut whole = model.clone();
    apply(&mut whole, changes);
    assert_eq!(sum, totals_of(&whole), "the sums of the pieces are those of the whole");
    assert_eq!(store.space.live_blocks(), all.len() as u64, "no block leaked");
    trees
}

fn own((key, item): (&Vec<u8>, &Vec<u8>)) -> (Vec<u8>, Vec<u8>) {
    (key.clone(), item.clone())
}

/// Places on, before and behind keys, and where none are.
pub(super) fn some_cuts(model: &Model, random: &mut SimRandom) -> Vec<Vec<u8>> {
    let keys: Vec<&Vec<u8>> = model.keys().collect();
    let mut cuts: Vec<Vec<u8>> = (0..1 + random.below(3))
        .map(|_| {
            let near = if keys.is_empty() { &[7][..] } else { keys[random.below(keys.len())] };
            let mut cut = near.to_vec();
            match random.below(4) {
                0 => cut.push(0),
                1 => cut.truncate(cut.len() / 2),
                2 => cut.insert(0, random.bits() as u8),
                _ => {}
            }
            cut
        })
        .filter(|cut| !cut.is_empty())
        .collect();
    cuts.sort();
    cuts.dedup();
    cuts
}

#[test]
fn pieces_of_a_tree_are_what_it_was_and_share_no_page() {
    for (seed, keys) in
        [Keys::Hashed, Keys::Sequential, Keys::Long, Keys::Tiny].repeat(6).into_iter().enumerate()
    {
        let seed = seed as u64;
        let mut random = SimRandom::new(seed);
        let (mut store, mut model) = (Store::create(4 << 20, seed), Model::new());
        for _ in 0..random.below(4) {
            let size = [1, 40, 900][random.below(3)];
            let changes = batch(keys, size, 10, &mut random);
            store.merge(&changes);
            apply(&mut model, &changes);
            store.checkpoint();
        }
        let cuts = some_cuts(&model, &mut random);
        let size = [0, 3, 200][random.below(3)];
        let changes = batch(keys, size, 40, &mut random);
        println!(
            "{keys:?} seed {seed}: {} items, {} changes, {} cuts",
            model.len(),
            changes.len(),
            cuts.len()
        );
        let trees = cut(&mut store, &model, &changes, &cuts);
        // Each goes on by itself.
        apply(&mut model, &changes);
        let last = cuts.last().cloned().unwrap_or_default();
        store.tree = trees[trees.len() - 1];
        let mut upper: Model = model.range(last.clone()..).map(own).collect();
        let more = batch(keys, 50, 30, &mut random).split_off(&last);
        store.merge(&more);
        apply(&mut upper, &more);
        assert_eq!(store.tree.totals(), totals_of(&upper));
        store.check_reads(&upper);
    }
}

#[test]
fn a_cut_without_changes_writes_one_path_on_each_side() {
    let mut random = SimRandom::new(9);
    let (mut store, mut model) = (Store::create(4 << 20, 9), Model::new());
    let changes = batch(Keys::Hashed, 3_000, 0, &mut random);
    store.merge(&changes);
    apply(&mut model, &changes);
    store.checkpoint();
    let levels = u64::from(store.tree.root.expect("it has items").page.level) + 1;
    let cut_at = model.keys().nth(model.len() / 2).expect("there are many").clone();
    for (first, end) in [(&[][..], Some(&cut_at[..])), (&cut_at[..], None)] {
        store.merge_within(&Batch::new(), first, end);
        // An underfull page takes its neighbour in.
        let written = store.merge.stats().pages_written;
        assert!(levels > 1 && written <= 2 * levels, "{written} pages of {levels} levels");
    }
}
