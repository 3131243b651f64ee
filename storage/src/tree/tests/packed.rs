//! Trees with packed items: they behave like plain ones, reject wrong bytes, and take half the space for orders.

use std::sync::Arc;

use forebay_core::digest::Digest;
use forebay_core::testing::or_soak;

use super::harness::{Batch, Model, Store, apply};
use crate::block::BLOCK_BYTES;
use crate::sim_disk::SimRandom;
use crate::testing::{order, seeds};
use crate::tree::build::Builder;
use crate::tree::pack::{Dictionaries, Dictionary, Packed, Packer, Sample, Undecodable};
use crate::tree::page::PageVersion;
use crate::tree::walk::{Cursor, Direction, Step};
use crate::tree::{ChildRef, PageRef, Totals, Value};

type Row = (Vec<u8>, Vec<u8>);

fn key_of(hash: u64, partition: &str, sort: &str) -> Vec<u8> {
    let length = (partition.len() as u16).to_be_bytes();
    [&hash.to_be_bytes()[..], &length, partition.as_bytes(), sort.as_bytes()].concat()
}

/// Order `number`, of a customer with `orders` of them. With one each, there is no sort key.
fn order_row(number: usize, orders: usize) -> Row {
    let hash = SimRandom::new((number / orders) as u64).bits();
    let (partition, mut item) = (format!("C#{:012x}", hash >> 16), order(number as u64));
    item = item.with("pk", partition.as_str());
    let sort = if orders > 1 {
        format!("ORDER#{:08x}", SimRandom::new(!number as u64).bits() >> 32)
    } else {
        String::new()
    };
    if orders > 1 {
        item = item.with("sk", sort.as_str());
    }
    let mut bytes = Vec::new();
    item.encode(&mut bytes);
    (key_of(hash, &partition, &sort), bytes)
}

fn train(number: u16, rows: impl Iterator<Item = Row>) -> Option<Arc<Dictionary>> {
    let mut packer = Packer::default();
    packer.sample = Some((Sample::new(128 << 10), 0));
    Model::from_iter(rows).iter().for_each(|(key, item)| _ = packer.pack(key, item, 0));
    Some(Arc::new(Dictionary::new(number, packer.sample?.0.train(None)?)))
}

fn for_orders(number: u16) -> Arc<Dictionary> {
    train(number, (0..200).map(|it| order_row(usize::from(number) * 200 + it, 1))).unwrap()
}

fn pack(dictionary: &Arc<Dictionary>, (key, item): &Row) -> Option<Vec<u8>> {
    let mut packer = Packer::default();
    packer.set_dictionary(Some(dictionary.clone()));
    packer.pack(key, item, Digest::of(key, item).0).map(<[u8]>::to_vec)
}

#[test]
fn a_tree_with_packed_items_behaves_like_an_ordered_map() {
    let dictionaries = [0, 1, 2].map(for_orders);
    for seed in seeds(3) {
        let (mut store, mut model) = (Store::create(1 << 20, seed), Model::new());
        let mut random = SimRandom::new(seed);
        for round in 0..12 {
            // The first rounds write plain items.
            store.dictionaries = dictionaries[..round / 3].iter().cloned().collect();
            let mut change = |_| {
                let (key, mut item) = order_row(random.below(600), 5);
                for _ in 0..[0, 0, 0, 0, 2, 4, 9, 14, 20][random.below(9)] {
                    item.extend(order_row(random.below(1 << 30), 1).1);
                }
                match random.below(10) {
                    0 => item.fill_with(|| random.bits() as u8),
                    1 => item.truncate(random.below(200)),
                    _ => {}
                }
                (key, random.chance(3, 4).then_some(item))
            };
            let batch = Batch::from_iter((0..[200, 5, 40][round % 3]).map(&mut change));
            store.merge(&batch);
            store.checkpoint();
            apply(&mut model, &batch);
            store.check(&model);
            store = store.reopen();
        }
        store.check_reads(&model);
        let tree = store.tree;
        let report = store.verify(&tree).0;
        assert!(report.packed_items > 100 && report.dead_entries > 0, "{report:?}");
    }
}

forebay_core::catches! {
    CountPackedBytes => a_tree_with_packed_items_behaves_like_an_ordered_map,
}

#[test]
fn a_changed_or_cut_entry_gives_an_error_or_the_same_item() {
    let (dictionary, row) = (for_orders(0), order_row(7_000, 5));
    let all = Dictionaries::from_iter([dictionary.clone(), for_orders(1)]);
    let unpack = |key: &[u8], entry: &[u8]| {
        let mut out = b"kept".to_vec();
        let unpacked = all.unpack(key, Packed::parse(entry).ok_or(Undecodable)?, &mut out);
        assert_eq!(out, [&b"kept"[..], if unpacked.is_ok() { &row.1 } else { &[] }].concat());
        unpacked
    };
    let entry = pack(&dictionary, &row).unwrap();
    assert_eq!(unpack(&row.0, &entry), Ok(()));
    assert_eq!(unpack(&order_row(7_001, 5).0, &entry), Err(Undecodable));
    for at in 0..entry.len() {
        assert_eq!(unpack(&row.0, &entry[..at]), Err(Undecodable));
        for bit in 0..8 {
            let mut changed = entry.clone();
            changed[at] ^= 1 << bit;
            _ = unpack(&row.0, &changed);
        }
    }
}

#[test]
fn the_keys_values_may_be_anywhere_in_the_item_or_overlap_or_be_absent() {
    let (dictionary, text) = (for_orders(0), order_row(7_000, 1).1);
    let all = Dictionaries::from_iter([dictionary.clone()]);
    for (partition, sort) in [("<", ">"), (">", "<"), ("<[", "["), ("?#?", ">"), ("<", "?#?")] {
        let row = (key_of(u64::MAX, partition, sort), [&b"<["[..], &text, b"]>"].concat());
        let (entry, mut item) = (pack(&dictionary, &row).unwrap(), Vec::new());
        all.unpack(&row.0, Packed::parse(&entry).unwrap(), &mut item).unwrap();
        assert_eq!(item, row.1);
    }
}

/// Another version of zstd may write another frame, but must decode this one.
#[test]
fn golden_bytes_of_a_packed_entry() {
    let dictionary = Arc::new(Dictionary::new(0x0102, b"a dictionary without tables".to_vec()));
    let header = [1, 0, 0, 0, 77, 0, 0];
    let item = [&header[..], b"sort", &b" without tables".repeat(9), b"partition"].concat();
    let row = (key_of(u64::MAX, "partition", "sort"), item);
    let mut golden = Digest::of(&row.0, &row.1).to_bytes().to_vec();
    golden.extend([155, 0, 0, 0x40, 2, 1, 77, 0, 146, 0, 7, 0]);
    assert_eq!(pack(&dictionary, &row).unwrap()[..golden.len()], golden);
    golden.extend([32, 142, 133, 0, 0, 56, 1, 0, 0, 0, 77, 0, 0, 2, 0, 85, 102, 10, 178, 155, 70]);
    let (all, mut item) = (Dictionaries::from_iter([dictionary]), Vec::new());
    all.unpack(&row.0, Packed::parse(&golden).unwrap(), &mut item).unwrap();
    assert_eq!(item, row.1);
}

#[test]
fn a_dictionary_has_no_string_of_fewer_than_four_partition_keys() {
    const SECRET: &[u8] = b"Zq7#correct-horse-battery-staple#Xw9";
    for (customers, is_kept) in [(3, false), (12, true)] {
        let rows = (0..120).map(|number| {
            let (key, item) = order_row(number, 4);
            let secret = if number < 4 * customers { SECRET.repeat(2) } else { Vec::new() };
            (key, [item, secret].concat())
        });
        let dictionary = train(0, rows).unwrap();
        let has = |part: &[u8]| memchr::memmem::find(dictionary.bytes(), part).is_some();
        assert_eq!(SECRET.windows(8).any(has), is_kept);
    }
}

#[test]
fn a_dictionary_has_no_rare_combination_of_common_values() {
    let rows = Vec::from_iter((0..1_500).map(|number| {
        let mut random = SimRandom::new(number);
        let fields = ["city", "diagnosis", "firstName", "lastName"].map(|name| {
            format!("{name:>12}={:07x}", SimRandom::new(random.bits() % 40).bits() >> 36)
        });
        (key_of(random.bits(), "absent", ""), fields.concat().into_bytes())
    }));
    let dictionary = train(0, rows.iter().cloned()).unwrap();
    assert!(rows.iter().all(|(_, item)| memchr::memmem::find(dictionary.bytes(), item).is_none()));
}

#[test]
fn random_values_get_no_dictionary_and_are_seldom_tried() {
    let row = |number: usize| {
        let mut random = SimRandom::new(number as u64);
        (order_row(number, 1).0, Vec::from_iter((0..900).map(|_| random.bits() as u8)))
    };
    assert!(train(0, (0..200).map(row)).is_none());
    let mut packer = Packer::default();
    packer.set_dictionary(Some(for_orders(0)));
    let tried = (0..328).map(row).filter(|(key, item)| {
        assert_eq!(packer.pack(key, item, Digest::of(key, item).0), None);
        packer.take_cost() > 0
    });
    assert_eq!(tried.count(), 8 + 10);
}

#[test]
fn an_underfull_leaf_of_packed_items_joins_a_sibling_that_has_space() {
    let dictionary = for_orders(0);
    let rows = Model::from_iter((1_000..1_003).map(|it| order_row(it, 1)));
    let mut builder = Builder::new(0, PageVersion::V5);
    for row in rows {
        let entry = pack(&dictionary, &row).unwrap();
        builder.push_item([&row.0, &[]], &Value::Packed(Packed::parse(&entry).unwrap()), 0);
    }
    let sibling = |items| {
        let totals = Totals { items, bytes: 1_100 * items, digest: 0 };
        Some(ChildRef { page: PageRef::default(), totals, wide_leaves: 0 })
    };
    assert!(builder.is_underfull(sibling(4)) && !builder.is_underfull(sibling(8)));
}

/// What a table costs, in blocks and in pages per operation.
#[derive(Debug)]
struct Cost {
    blocks: f64,
    get_reads: f64,
    query_reads: f64,
    /// Of a Put that also moves its row in an index, for which the same tree stands.
    put_pages: f64,
}

/// Loads the rows in random order, without and with packing. The cache has a 70th of the rows' bytes, and a checkpoint
/// follows each 280th of the Puts.
fn measure(rows: &[Row], first_keys: &[Vec<u8>]) -> [Cost; 2] {
    let bytes: usize = rows.iter().map(|(key, item)| key.len() + item.len()).sum();
    let put = |(key, item): &Row| (key.clone(), Some(item.clone()));
    [false, true].map(|packs| {
        let (mut store, mut random) = (Store::create(bytes / 70, 1), SimRandom::new(1));
        let mut order = Vec::from_iter(rows);
        order.sort_by_cached_key(|_| random.bits());
        if packs {
            let first = order[..rows.len() / 20].iter().map(|row| (*row).clone());
            store.dictionaries = train(0, first).into_iter().collect();
        }
        for batch in order.chunks(rows.len().div_ceil(20)) {
            store.merge(&batch.iter().copied().map(put).collect());
            store.checkpoint();
        }
        let blocks = store.space.live_blocks() as f64;
        let mut reads = |keys: &[&[u8]], rows: usize| {
            let before = store.disk.stats().reads;
            for key in keys {
                let (mut cursor, mut left) = (Cursor::new(key, None, Direction::Forward), rows);
                while left > 0 {
                    match cursor.next(&store.cache, &store.tree) {
                        Step::Missing(page) => store.read(&page),
                        Step::Entry { .. } | Step::End => left -= 1,
                    }
                }
            }
            (store.disk.stats().reads - before) as f64 / keys.len() as f64
        };
        let get_reads = reads(&Vec::from_iter(order.iter().take(5_000).map(|it| &it.0[..])), 1);
        let query_reads = reads(&Vec::from_iter(first_keys.iter().map(|it| &it[..])), 20);
        let written = |store: &Store| {
            let written = store.cache.stats().written;
            (written.leaf_bytes + written.interior_bytes) / BLOCK_BYTES as u64
        };
        let (before, puts) = (written(&store), rows.len() / 280);
        for batch in order.chunks(puts).take(30) {
            // Each row gets another one's item, so leaves also grow and shrink.
            let other =
                |row: &&Row| put(&(row.0.clone(), rows[random.below(rows.len())].1.clone()));
            store.merge(&batch.iter().map(other).collect());
            store.checkpoint();
        }
        for batch in order.chunks(puts).skip(30).take(30) {
            let moved = |(key, item): &&Row| {
                let new_key = [&random.bits().to_be_bytes(), &key[8..]].concat();
                [(key.clone(), None), (new_key, Some(item.clone()))]
            };
            store.merge(&batch.iter().flat_map(moved).collect());
            store.checkpoint();
        }
        let put_pages = (written(&store) - before) as f64 / (30 * puts) as f64;
        Cost { blocks, get_reads, query_reads, put_pages }
    })
}

#[test]
fn packed_orders_take_half_the_blocks_and_fewer_reads() {
    for orders in [1, 20] {
        let rows = Vec::from_iter((0..or_soak(20_000, 200_000)).map(|it| order_row(it, orders)));
        let first_key = |collection: &[Row]| collection.iter().map(|it| it.0.clone()).min();
        let first_keys = Vec::from_iter(rows.chunks(orders).take(1_000).filter_map(first_key));
        let [plain, packed] = measure(&rows, &first_keys);
        eprintln!("{orders} to a partition key:\n  plain  {plain:.2?}\n  packed {packed:.2?}");
        assert!(packed.blocks <= 0.52 * plain.blocks);
        assert!(packed.query_reads <= 0.65 * plain.query_reads);
        assert!(packed.get_reads <= plain.get_reads.min(if orders == 1 { 1.2 } else { 1.5 }));
        assert!(packed.put_pages <= 0.97 * plain.put_pages);
    }
}
