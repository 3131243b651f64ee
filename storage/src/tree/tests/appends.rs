//! Counts how full the leaves of item collections are, after appends and after random inserts.

use forebay_core::item::{Item, Value};
use forebay_core::key::KeyBuf;

use super::harness::{Batch, Model, Store, apply};
use crate::sim_disk::SimRandom;

const CACHE: usize = 32 << 20;

/// A row of about `bytes`, whose value does not compress.
fn row(collection: usize, sort: u64, bytes: usize) -> (Vec<u8>, Option<Vec<u8>>) {
    let mut random = SimRandom::new(sort ^ (collection as u64) << 32);
    let (partition, sort) = (format!("device{collection:06}"), format!("{sort:020}"));
    let mut key = KeyBuf::new();
    key.set(&[7; 16], partition.as_bytes(), sort.as_bytes()).unwrap();
    let value = Value::B((0..bytes - 37).map(|_| random.bits() as u8).collect());
    let item = Item::new().with("pk", partition).with("sk", sort).with("v", value);
    (key.as_bytes().to_vec(), Some(item.to_bytes().unwrap()))
}

#[derive(Clone, Copy, Debug)]
struct Load {
    collections: usize,
    rows: usize,
    row_bytes: usize,
    /// For each collection.
    rows_per_checkpoint: usize,
    /// Gives a row's sort key from its number.
    order: fn(u64) -> u64,
}

const APPENDS: Load =
    Load { collections: 60, rows: 200, row_bytes: 200, rows_per_checkpoint: 2, order: |it| it };

#[derive(Debug)]
struct Cost {
    /// The part of the tree's blocks that live entries fill.
    live_fill: f64,
    blocks: u64,
    pages_per_row: f64,
}

fn measure(load: Load) -> Cost {
    let (mut store, mut model, mut pages) = (Store::create(CACHE, 1), Model::new(), 0);
    for first in (0..load.rows).step_by(load.rows_per_checkpoint) {
        let numbers = first..load.rows.min(first + load.rows_per_checkpoint);
        let rows_of = |collection: usize| {
            let sort = move |number| (load.order)((collection * load.rows + number) as u64);
            numbers.clone().map(move |number| row(collection, sort(number), load.row_bytes))
        };
        let batch: Batch = (0..load.collections).flat_map(rows_of).collect();
        apply(&mut model, &batch);
        store.merge(&batch);
        pages += store.merge.stats().pages_written;
        store.checkpoint();
    }
    store.check(&model);
    // A tree that one merge has loaded has no dead entries.
    let mut fresh = Store::create(CACHE, 1);
    fresh.merge(&model.iter().map(|(key, item)| (key.clone(), Some(item.clone()))).collect());
    let [aged, fresh] = [store, fresh].map(|mut store| store.verify(&{ store.tree }).0);
    Cost {
        live_fill: fresh.used_bytes as f64 / aged.page_bytes as f64,
        blocks: aged.blocks,
        pages_per_row: pages as f64 / model.len() as f64,
    }
}

// The limits refer to the results of even splits.

#[test]
fn appends_leave_full_leaves_behind_and_write_no_more_pages() {
    let small = measure(APPENDS);
    let large = measure(Load { rows: 60, row_bytes: 850, rows_per_checkpoint: 1, ..APPENDS });
    println!("200 B: {small:.3?}\n850 B: {large:.3?}");
    // Even splits: 0.567 and 0.487.
    assert!(small.live_fill > 0.88 && large.live_fill > 0.85);
    assert!(small.pages_per_row < 0.565 && large.pages_per_row < 1.148);
}

#[test]
fn random_inserts_take_no_more_space() {
    let cost = measure(Load { order: |it| SimRandom::new(it).bits(), ..APPENDS });
    println!("{cost:.3?}");
    assert!(cost.blocks <= 998 * 101 / 100);
}

#[test]
fn collections_that_end_after_two_leaves_lose_little_and_longer_ones_gain() {
    let sizes = [(20, 89, 103), (30, 143, 114), (40, 212, 100), (50, 273, 100), (60, 344, 100)];
    let costs = sizes.map(|(rows, ..)| measure(Load { rows, ..APPENDS }));
    println!("{costs:.3?}");
    for (cost, (_, blocks_before, percent_max)) in costs.iter().zip(sizes) {
        assert!(100 * cost.blocks <= percent_max * blocks_before);
    }
}
