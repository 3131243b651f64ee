//! Pins the pages that a Put writes and a Get reads, for rows of 1.2 KB with uniform keys.

use forebay_core::changes::rows::queue_key;
use forebay_core::ids::GroupId;

use super::harness::{Batch, Store};
use crate::block::BLOCK_BYTES;
use crate::sim_disk::SimRandom;
use crate::tree::page::PageVersion;
use crate::tree::walk::{Lookup, keys_near, lookup};

const ROWS: usize = 27_000;
/// After the load, about.
const TREE_BYTES: usize = ROWS * 1_600;
/// About one Put for each page of level 1.
const PUTS_PER_CHECKPOINT: usize = ROWS / 250;
const MEASURED_PUTS: usize = 5_000;

fn key(number: usize) -> Vec<u8> {
    let hash = SimRandom::new(number as u64).bits().to_be_bytes();
    [&hash[..], &[0, 105], &[7; 123]].concat()
}

fn row(number: usize) -> (Vec<u8>, Option<Vec<u8>>) {
    (key(number), Some(vec![1; 1_100]))
}

/// Pages per operation.
#[derive(Debug)]
struct Cost {
    leaves_written: f64,
    interiors_written: f64,
    get_reads: f64,
    rows_per_leaf: f64,
}

/// A tree with a cache of 1/150 of its size.
struct Replica {
    store: Store,
    overlay: Batch,
    puts: usize,
}

impl Replica {
    /// Replicas with different seeds checkpoint at different Puts.
    fn load(version: PageVersion, seed: usize) -> Replica {
        let mut store = Store::create_v1(TREE_BYTES / 150, seed as u64);
        store.cache.raise_page_version(version);
        let merges = 20 + 3 * seed;
        for merge in 0..merges {
            store.merge(&(merge..ROWS).step_by(merges).map(row).collect());
            store.checkpoint();
        }
        Replica { store, overlay: Batch::new(), puts: seed * PUTS_PER_CHECKPOINT / 2 }
    }

    fn put(&mut self, writes: Batch) {
        self.overlay.extend(writes);
        self.puts += 1;
        if self.puts.is_multiple_of(PUTS_PER_CHECKPOINT) {
            self.store.merge(&std::mem::take(&mut self.overlay));
            self.store.checkpoint();
        }
    }

    fn get(&mut self, key: &[u8]) {
        while let Lookup::Missing(page) = lookup(&self.store.cache, &self.store.tree, key) {
            self.store.read(&page);
        }
    }
}

/// The cost on each replica after `warmup` Puts. `writes` gets the Put's number and the leader.
fn measure<const N: usize>(
    version: PageVersion,
    warmup: usize,
    mut writes: impl FnMut(usize, &mut Replica) -> Batch,
) -> [Cost; N] {
    let mut replicas: [_; N] = std::array::from_fn(|seed| Replica::load(version, seed));
    let [before, after] = [0..warmup, warmup..warmup + MEASURED_PUTS].map(|puts| {
        for put in puts {
            let writes = writes(put, &mut replicas[0]);
            replicas.iter_mut().for_each(|replica| replica.put(writes.clone()));
        }
        replicas.each_ref().map(|replica| replica.store.cache.stats().written)
    });
    let per_put = |bytes: u64| bytes as f64 / (BLOCK_BYTES * MEASURED_PUTS) as f64;
    std::array::from_fn(|at| {
        let replica = &mut replicas[at];
        let (tree, reads) = (replica.store.tree, replica.store.disk.stats().reads);
        (0..10_000).for_each(|number| replica.get(&key(number)));
        Cost {
            leaves_written: per_put(after[at].leaf_bytes - before[at].leaf_bytes),
            interiors_written: per_put(after[at].interior_bytes - before[at].interior_bytes),
            get_reads: (replica.store.disk.stats().reads - reads) as f64 / 10_000.0,
            rows_per_leaf: ROWS as f64 / replica.store.verify(&tree).0.leaves as f64,
        }
    })
}

#[test]
fn a_put_rewrites_its_leaf_and_rarely_the_parent() {
    let [[without], [with]] = [PageVersion::V2, PageVersion::V3].map(|version| {
        let mut random = SimRandom::new(1);
        measure(version, 3_000, |_, _| Batch::from([row(random.below(ROWS))]))
    });
    println!("without patches {without:.2?}\nwith patches {with:.2?}");
    assert!((0.9..1.02).contains(&with.leaves_written));
    assert!(with.interiors_written < 0.2 && without.interiors_written > 0.6);
    assert!(with.get_reads < 1.05 * without.get_reads);
}

/// Each Put changes an index key, and the floor is two checkpoints behind.
fn index<const N: usize>(version: PageVersion, purges_beside_writes: bool) -> [Cost; N] {
    let (mut random, mut live, mut dead) = (SimRandom::new(1), Vec::from_iter(0..ROWS), Vec::new());
    // By then the number of tombstones is stable.
    measure(version, ROWS * 3 / 2, |put, leader| {
        let old = std::mem::replace(&mut live[random.below(ROWS)], ROWS + put);
        dead.push(old);
        let mut writes =
            Batch::from([(key(old), Some(put.to_le_bytes().to_vec())), row(ROWS + put)]);
        let Some(floor) = put.checked_sub(2 * PUTS_PER_CHECKPOINT) else { return writes };
        if !purges_beside_writes {
            writes.insert(key(dead[floor]), None);
            return writes;
        }
        let is_expired =
            |value: &[u8]| value.try_into().is_ok_and(|it| usize::from_le_bytes(it) < floor);
        for key in [key(old), key(ROWS + put)] {
            leader.get(&key);
            let expired = keys_near(&leader.store.cache, &leader.store.tree, &key, is_expired);
            writes.extend(expired.into_iter().map(|key| (key, None)));
        }
        writes
    })
}

#[test]
fn a_changed_index_key_rewrites_about_two_and_a_half_leaves() {
    let ([swept], [leader, follower]) =
        (index(PageVersion::V2, false), index(PageVersion::V3, true));
    println!("swept {swept:.2?}\nleader {leader:.2?}\nfollower {follower:.2?}");
    assert!(leader.leaves_written < 2.5 && follower.leaves_written < 2.65);
    for cost in [leader, follower] {
        assert!(cost.interiors_written < 0.9 && cost.get_reads < 1.05 * swept.get_reads);
        assert!(cost.rows_per_leaf > 0.95 * swept.rows_per_leaf);
    }
}

#[test]
fn two_rows_of_a_change_log_share_a_block_and_no_leaf_is_wide() {
    let [without, with] = [PageVersion::V2, PageVersion::V3].map(|version| {
        let mut store = Store::create_v1(4 << 20, 1);
        store.cache.raise_page_version(version);
        store.merge(&(0..100).map(row).collect());
        let mut write = |positions: std::ops::Range<u64>, row: Option<Vec<u8>>| {
            let key = |position| queue_key(GroupId(1), position).to_vec();
            store.merge(&positions.map(|it| (key(it), row.clone())).collect());
            store.checkpoint();
            assert_eq!(store.tree.wide_leaves_max(), 0);
            store.merge.stats().blocks_written
        };
        let blocks: u64 =
            (0..10).map(|it| write(101 * it..101 * (it + 1), Some(vec![1; 1_500]))).sum();
        assert!((0..5).all(|it| write(it..it + 1, None) <= 5), "a delete moves no other rows");
        blocks
    });
    assert!(without > 1_010 && with < 580, "{without} {with}");
}
