//! Measures a prototype that buffers sparse writes in sorted runs with Bloom filters. The README has the results.
//!
//! A checkpoint writes its Puts as a run, which is a small tree, and four runs of a tier become one. It also drains the
//! next slice of the hash space from all runs into the tree. There are no deletes and no recovery.

use super::harness::{Batch, SHARD, Store};
use super::versions::records;
use crate::block::BLOCK_BYTES;
use crate::cache::PageCache;
use crate::sim_disk::SimRandom;
use crate::tree::TreeRef;
use crate::tree::walk::{Cursor, Direction, Lookup, Step, lookup};

const ITEMS: usize = 100_000;
const USER_BYTES: usize = 124;
const LEAVES: usize = ITEMS / 23;
/// The changes that a leaf gets when its slice is drained.
const DENSE: usize = 4;
const CACHE_BYTES: usize = LEAVES * BLOCK_BYTES / 10;
const RANGE_ITEMS: u64 = 10;

struct Run {
    tree: TreeRef,
    filter: Vec<bool>,
    born: usize,
    tier: u32,
}

struct Prototype {
    store: Store,
    tree: TreeRef,
    runs: Vec<Run>,
    /// For each key. With none, Puts go straight to the tree.
    filter_bits: usize,
    slices: usize,
    checkpoints: usize,
    written_blocks: u64,
}

fn hash(key: &[u8]) -> u64 {
    u64::from_be_bytes(*key.first_chunk().unwrap())
}

impl Prototype {
    fn probes(&self, key: &[u8], bits: usize) -> Vec<usize> {
        let mut random = SimRandom::new(hash(key));
        Vec::from_iter((0..self.filter_bits * 7 / 10).map(|_| random.below(bits)))
    }

    fn slice_width(&self) -> u64 {
        u64::MAX / self.slices as u64 + 1
    }

    fn is_undrained(&self, run: &Run, key: &[u8]) -> bool {
        let slice = (hash(key) / self.slice_width()) as usize;
        (slice + self.slices - run.born % self.slices) % self.slices >= self.checkpoints - run.born
    }

    fn merge(&mut self, tree: TreeRef, batch: &Batch) -> TreeRef {
        self.store.tree = tree;
        self.store.merge(batch);
        self.written_blocks += self.store.merge.stats().blocks_written;
        self.store.tree
    }

    fn add_run(&mut self, mut batch: Batch) {
        let mut tier = 0;
        while 4_usize.pow(tier + 2) <= self.slices
            && self.runs.iter().filter(|run| run.tier == tier).count() == 3
        {
            for run in self.runs.split_off(self.runs.len() - 3).iter().rev() {
                self.store.tree = run.tree;
                for (key, item) in self.store.scan(&[], None, Direction::Forward) {
                    if self.is_undrained(run, &key) {
                        batch.entry(key).or_insert(Some(item));
                    }
                }
            }
            tier += 1;
        }
        let bits = self.filter_bits * batch.len();
        let mut filter = vec![false; bits];
        batch.keys().flat_map(|key| self.probes(key, bits)).for_each(|bit| filter[bit] = true);
        self.written_blocks += bits.div_ceil(8 * BLOCK_BYTES) as u64;
        let tree = self.merge(TreeRef::EMPTY, &batch);
        self.runs.push(Run { tree, filter, born: self.checkpoints, tier });
    }

    /// Returns the blocks that it wrote.
    fn checkpoint(&mut self, mut batch: Batch) -> u64 {
        self.written_blocks = 0;
        if self.filter_bits > 0 {
            self.add_run(std::mem::take(&mut batch));
        }
        let first = (self.checkpoints % self.slices) as u64 * self.slice_width();
        let end = first.checked_add(self.slice_width()).map(|end| end.to_be_bytes().to_vec());
        for run in &self.runs {
            self.store.tree = run.tree;
            let items = self.store.scan(&first.to_be_bytes(), end.as_deref(), Direction::Forward);
            batch.extend(items.into_iter().map(|(key, item)| (key, Some(item))));
        }
        self.checkpoints += 1;
        self.runs.retain(|run| self.checkpoints - run.born < self.slices);
        self.tree = self.merge(self.tree, &batch);
        self.store.checkpoint();
        self.written_blocks
    }

    /// The device reads of a Get, or of a short range from the key on, which no filter of keys can serve.
    fn reads(&mut self, key: &[u8], is_range: bool) -> u64 {
        let passes =
            |run: &Run| self.probes(key, run.filter.len()).iter().all(|bit| run.filter[*bit]);
        let runs = self
            .runs
            .iter()
            .rev()
            .filter(|run| self.is_undrained(run, key) && (is_range || passes(run)));
        let trees = Vec::from_iter(runs.map(|run| run.tree).chain([self.tree]));
        let end = hash(key).saturating_add(u64::MAX / ITEMS as u64 * RANGE_ITEMS).to_be_bytes();
        let mut reads = 0;
        for tree in trees {
            let mut cursor = Cursor::new(key, Some(&end[..]), Direction::Forward);
            loop {
                let missing = match is_range {
                    true => match cursor.next(&self.store.cache, &tree) {
                        Step::Missing(page) => page,
                        Step::Entry { .. } => continue,
                        Step::End => break,
                    },
                    false => match lookup(&self.store.cache, &tree, key) {
                        Lookup::Missing(page) => page,
                        Lookup::Absent => break,
                        _ => return reads,
                    },
                };
                self.store.read(&missing);
                reads += 1;
            }
        }
        assert!(is_range, "every key exists");
        reads
    }
}

fn summary(mut counts: Vec<u64>) -> String {
    counts.sort_unstable();
    let (sum, count): (u64, usize) = (counts.iter().sum(), counts.len());
    let [p99, p999, max] = [count * 99 / 100, count * 999 / 1_000, count - 1].map(|at| counts[at]);
    format!("mean {:.2}, p99 {p99}, p99.9 {p999}, max {max}", sum as f64 / count as f64)
}

fn measure(puts: usize, filter_bits: usize) {
    let (mut store, mut random) = (Store::create(CACHE_BYTES, 1), SimRandom::new(3));
    store.merge(&records(0..ITEMS, USER_BYTES));
    let (tree, runs, slices) = (store.tree, Vec::new(), DENSE * LEAVES / puts);
    let mut prototype =
        Prototype { store, tree, runs, filter_bits, slices, checkpoints: 0, written_blocks: 0 };
    let mut draw = |count: usize| records((0..count).map(|_| random.below(ITEMS)), USER_BYTES);
    let rounds = if filter_bits > 0 { slices } else { 4 };
    for _ in 0..rounds {
        prototype.checkpoint(draw(puts));
    }
    let (mut written, mut reads) = (Vec::new(), [Vec::new(), Vec::new()]);
    for round in 0..rounds {
        written.push(prototype.checkpoint(draw(puts)));
        if !round.is_multiple_of(rounds / 4) {
            continue;
        }
        let filter_bytes: usize = prototype.runs.iter().map(|run| run.filter.len() / 8).sum();
        prototype.store.cache = PageCache::new(SHARD, CACHE_BYTES - filter_bytes).unwrap();
        for (counts, is_range) in reads.iter_mut().zip([false, true]) {
            let keys = (0..3_000).flat_map(|_| draw(1).into_keys());
            let all = Vec::from_iter(keys.map(|key| prototype.reads(&key, is_range)));
            // The first ones warm the cache.
            counts.extend_from_slice(&all[1_000..]);
        }
    }
    let bytes = written.iter().sum::<u64>() as usize * BLOCK_BYTES / rounds / puts;
    let ([gets, ranges], blocks) = (reads.map(summary), summary(written));
    println!("{puts} Puts a checkpoint, {filter_bits} filter bits: {bytes} B a Put");
    println!("  blocks a checkpoint: {blocks}\n  reads a Get: {gets}\n  reads a range: {ranges}");
}

#[test]
#[ignore = "a measurement"]
fn sparse_writes_with_and_without_runs() {
    for puts in [LEAVES / 100, LEAVES / 10, LEAVES] {
        [0, 12, 20].into_iter().for_each(|filter_bits| measure(puts, filter_bits));
    }
}
