//! Counts the page reads of requests and checkpoints, with a table that is larger than the page cache.

use Request::{BlindPut, Get, Put, Query};

use super::*;

const CACHE_BYTES: usize = 1 << 20;
/// Three rows fill a leaf.
const ITEM_BYTES: usize = 1_200;
/// The interior pages of so many rows fill 0.9 of the cache.
const ROWS: usize = 57_000;

fn row_key(number: usize) -> Vec<u8> {
    let hash = SimRandom::new(number as u64).bits().to_be_bytes();
    [&hash[..], &[0, 8], &number.to_be_bytes()].concat()
}

#[derive(Clone, Copy, Debug)]
enum Request {
    Get,
    /// Reads 20 rows, without an upper bound.
    Query,
    /// A Put that does not read the old item.
    BlindPut,
    /// A Put that reads it, as with a condition or an index.
    Put,
}

struct Table {
    rig: Rig,
    group: u64,
}

impl Table {
    fn load() -> Table {
        let mut config = tiny();
        (config.log.segment_bytes, config.log.batch_bytes_max) = (4 << 20, 256 << 10);
        (config.cache_bytes, config.overlay_generation_bytes) = (8 << 20, 4 << 20);
        config.checkpoint_interval_nanos = 1_000 * Nanos::PER_SECOND;
        let mut rig = Rig { version_2_from: 0, ..Rig::new(config, 0) };
        let group = rig.create();
        let mut table = Table { rig, group };
        let mut keys = Vec::from_iter((0..ROWS).map(row_key));
        keys.sort_unstable();
        keys.iter().for_each(|key| table.put(key));
        table
    }

    /// Restarts with a cold cache, and an overlay in a node's proportion to it.
    fn restart(&mut self, cache_bytes: usize) {
        self.rig.settle();
        self.rig.checkpoint_if_changed();
        self.rig.config.cache_bytes = cache_bytes;
        self.rig.config.overlay_generation_bytes = cache_bytes / 6;
        self.rig.cold_start();
    }

    fn put(&mut self, key: &[u8]) {
        let item = item(self.rig.random.bits(), ITEM_BYTES);
        while let Err(refused) = self.rig.write(self.group, key, Some(&item)) {
            assert_eq!(refused, Refused::Overloaded);
            self.rig.pump();
        }
    }

    /// Carries out the request, while checkpoints go on.
    fn serve(&mut self, request: Request, row: usize) {
        let (group, mut key, mut rows) = (self.rig.ordinal(self.group), row_key(row), 0);
        loop {
            let store = &mut self.rig.store;
            let page = match request {
                Request::Get if let Some(page) = store.page_to_fetch(group, &key) => page,
                Request::Put
                    if let Current::Wait(page) = store.current(group, &key, &mut Vec::new()) =>
                {
                    page
                }
                Request::Query => {
                    let from = key.clone();
                    let mut visit = |found: &[u8], _: &[u8]| {
                        (key, rows) = (found.to_vec(), rows + 1);
                        if rows < 20 { Visit::Continue } else { Visit::Stop }
                    };
                    let from = Bound::Excluded(&from[..]);
                    match store.range(group, from, Bound::Unbounded, false, &mut visit) {
                        RangeEnd::Wait(page) => page,
                        _ => break,
                    }
                }
                _ => break,
            };
            load(store, &mut self.rig.disk, page, self.rig.now);
        }
        if matches!(request, Request::Put | Request::BlindPut) {
            self.put(&key);
        }
        self.rig.pump();
    }

    /// The reads per request of the second half of `count` requests, which repeat `mix`.
    fn reads(&mut self, count: usize, mix: &[Request], mut row: impl FnMut() -> usize) -> f64 {
        let [warm, end] = [(); 2].map(|()| {
            mix.iter().cycle().take(count / 2).for_each(|request| self.serve(*request, row()));
            self.rig.disk.stats().reads
        });
        (end - warm) as f64 / (count / 2) as f64
    }
}

fn uniform(rows: std::ops::Range<usize>) -> impl FnMut() -> usize {
    let mut random = SimRandom::new(1);
    move || rows.start + random.below(rows.len())
}

/// Zipf's law with YCSB's exponent of 0.99.
fn zipfian() -> impl FnMut() -> usize {
    let (mut random, mut sum) = (SimRandom::new(1), 0.0);
    let sums = Vec::from_iter((1..=ROWS).map(|rank| {
        sum += (rank as f64).powf(-0.99);
        sum
    }));
    move || {
        let point = sum * (random.bits() as f64 / u64::MAX as f64);
        sums.partition_point(|it| *it < point)
    }
}

#[test]
fn a_uniform_get_reads_one_page_if_the_interior_pages_fill_nine_tenths_of_the_cache() {
    let mut table = Table::load();
    table.restart(16 * CACHE_BYTES);
    table.reads(3_000, &[Get], uniform(0..ROWS));
    let interior_bytes = table.rig.store.pages.cache().stats().read.interior_bytes as usize;
    table.restart(CACHE_BYTES);
    let percent = 100 * interior_bytes / (table.rig.store.pages.cache().blocks() * BLOCK_BYTES);
    let reads = table.reads(10_000, &[Get], uniform(0..ROWS));
    println!("interior pages of {percent} % of the cache: {reads:.3} reads per Get");
    assert!((89..=91).contains(&percent) && reads < 1.02);
}

/// Checks the most reads per request of each mix of requests.
fn assert_reads<R: FnMut() -> usize>(rows: impl Fn() -> R, cases: &[(&[Request], f64)]) {
    let mut table = Table::load();
    for &(mix, reads_max) in cases {
        table.restart(CACHE_BYTES);
        let count = 8_048 / if matches!(mix, [Query]) { 4 } else { 1 };
        let reads = table.reads(count, mix, rows());
        println!("{mix:?}: {reads:.3} reads per request");
        assert!(reads <= reads_max);
    }
}

#[test]
fn popular_leaves_stay_cached_under_zipfs_law_with_and_without_puts() {
    // Without probation: 0.838, 1.177 and 0.962.
    assert_reads(zipfian, &[(&[Get], 0.75), (&[Get, Put], 0.95), (&[Get, BlindPut], 0.9)]);
}

#[test]
fn a_querys_leaves_displace_no_interior_pages_and_a_puts_leaf_stays_for_the_merge() {
    // Without probation: 13.5 and 1.73.
    assert_reads(|| uniform(0..ROWS), &[(&[Query], 11.0), (&[Put], 1.4)]);
}

#[test]
fn a_new_working_set_displaces_the_old_one_and_stays_cached_across_checkpoints() {
    let mut table = Table::load();
    table.restart(CACHE_BYTES);
    table.reads(4_000, &[BlindPut], zipfian());
    // The leaves and interior pages of these rows fill about 0.6 of the cache.
    let reads = table.reads(8_000, &[BlindPut], uniform(5_000..5_081));
    println!("{reads:.3} reads per Put");
    assert!(reads < 0.05);
}
