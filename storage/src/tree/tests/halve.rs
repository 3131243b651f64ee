//! A tree is divided by its bytes.

use forebay_core::key::KeyBuf;

use super::harness::{Batch, Store};
use crate::tree::halve::{Middle, middle};

impl Store {
    /// The middle of the tree, and how many pages were read for it.
    pub(super) fn middle(&mut self) -> (Middle, usize) {
        for read in 0.. {
            match middle(&self.cache, &self.tree) {
                Middle::Missing(page) => self.read(&page),
                found => return (found, read),
            }
        }
        unreachable!("a tree has an end")
    }
}

/// Items of so many bytes each, of these partition keys.
fn filled(sizes: &[(&str, usize, usize)]) -> (Store, Batch) {
    let (mut store, mut items) = (Store::create(4 << 20, 5), Batch::new());
    for (pk, count, bytes) in sizes {
        for n in 0..*count {
            let mut key = KeyBuf::new();
            key.set(&[7; 16], pk.as_bytes(), format!("{n:06}").as_bytes()).expect("a key");
            items.insert(key.as_bytes().to_vec(), Some(vec![1; *bytes]));
        }
    }
    store.merge(&items);
    store.checkpoint();
    (store.reopen(), items)
}

/// Percent of the bytes that lie before the middle, and whether it separates items of one partition key.
fn share(sizes: &[(&str, usize, usize)]) -> (usize, bool) {
    let (mut store, items) = filled(sizes);
    let levels = usize::from(store.tree.root.expect("it has items").page.level) + 1;
    let (found, read) = store.middle();
    let Middle::At(place) = found else { panic!("{found:?}") };
    assert!(read <= 3 * levels, "{read} pages of {levels} levels");
    let bytes =
        |(key, item): (&Vec<u8>, &Option<Vec<u8>>)| key.len() + item.as_ref().map_or(0, Vec::len);
    let all: usize = items.iter().map(bytes).sum();
    let before: usize = items.range(..place.as_bytes().to_vec()).map(bytes).sum();
    assert!(!place.divides_hash() || items.contains_key(place.key_before().unwrap().as_bytes()));
    (before * 100 / all, place.divides_hash())
}

#[test]
fn each_side_keeps_about_half_and_partition_keys_stay_whole_where_that_is_possible() {
    let names: Vec<String> = (0..400).map(|n| format!("customer-{n}")).collect();
    let even: Vec<_> = names.iter().map(|name| (name.as_str(), 5, 200)).collect();
    let (percent, divides) = share(&even);
    assert!((48..=52).contains(&percent) && !divides, "{percent} {divides}");
    // One has a third of all bytes.
    let (percent, divides) = share(&[&even[..], &[("large", 4_000, 35)]].concat());
    assert!((25..=75).contains(&percent) && !divides, "{percent} {divides}");
    // One has nearly all.
    let (percent, divides) = share(&[&even[..30], &[("large", 5_000, 100)]].concat());
    assert!((45..=55).contains(&percent) && divides, "{percent} {divides}");
    // Two items, and a large one.
    for sizes in [&[("a", 2, 10)][..], &[("a", 1, 10), ("b", 1, 500)]] {
        let (percent, _) = share(sizes);
        assert!((1..=99).contains(&percent), "{percent}");
    }
}

#[test]
fn one_item_has_no_middle() {
    let (mut store, _) = filled(&[("a", 1, 100)]);
    assert_eq!(store.middle().0, Middle::Nowhere);
    assert_eq!(Store::create(4 << 20, 5).middle().0, Middle::Nowhere);
}
