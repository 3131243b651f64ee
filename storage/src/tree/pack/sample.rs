//! Trains a dictionary on a sample of a merge's items.
//!
//! zstd's own trainer would block the shard for too long, and would copy strings that only one item has. Here, a
//! string is a candidate only if all of it occurs under several partition keys. The candidates are chosen greedily by
//! the windows of eight bytes that they add, as in Liao, Petri, Moffat and Wirth, "Effective construction of
//! relative Lempel-Ziv dictionaries" (WWW 2016). zstd then adds its entropy tables.

use std::collections::{BinaryHeap, HashMap};
use std::iter::successors;
use std::ops::Range;

use forebay_core::key::KEY_HASH_BYTES;
use zstd::zstd_safe::{CCtx, CDict, compress_bound, zstd_sys};

use super::{Dictionary, HEAD_BYTES, LEVEL, MAGIC};
use crate::tree::page::{LEAF_FIXED_BYTES, u64_at};

/// With more, zstd would look for longer matches only. A dictionary also fits a run of the space map's reserve.
const DICTIONARY_BYTES_MAX: usize = 15 << 10;
/// The entropy tables take less.
const TABLES_BYTES: usize = 256;
/// **Rule (dictionary privacy).** A string must occur under so many partition keys.
const PARTITION_KEYS_MIN: usize = 4;
/// A string is compared with so many earlier ones that begin like it.
const COMPARED_MAX: usize = 8;
const WINDOW_BYTES: usize = 8;
const STRING_BYTES_MAX: usize = 256;
/// An item adds no more to the sample.
const ITEM_BYTES_MAX: usize = 4 << 10;
/// Of an item collection, the first items are sampled, and then one of so many.
const COLLECTION_ITEMS: usize = 4;
/// One of so many items is kept out of the training, to judge the result.
const TEST_PART: usize = 4;

/// Items in key order, without their keys' values.
#[derive(Debug, Default)]
pub struct Sample {
    bytes_max: usize,
    training: Items,
    test: Items,
    /// For each item of `training`, the number of its partition key.
    collections: Vec<u32>,
    /// The current collection: its number, its key's hash, and the items that were offered.
    collection: (u32, Vec<u8>, usize),
}

#[derive(Debug, Default)]
struct Items {
    bytes: Vec<u8>,
    lengths: Vec<usize>,
}

impl Items {
    fn ranges(&self) -> impl Iterator<Item = Range<usize>> {
        self.lengths.iter().scan(0, |end, length| Some(std::mem::replace(end, *end + length)..*end))
    }
}

/// The windows of some items, by their offsets.
struct Windows {
    /// Equal windows have equal numbers. Number 0 stands for those that cross an item's end.
    numbers: Vec<u32>,
    /// The offset of an equal window under the last partition key before this one that has it.
    earlier: Vec<Option<u32>>,
    /// By number: the partition keys that have the window.
    counts: Vec<u32>,
}

impl Windows {
    fn of(items: &Items, collections: &[u32]) -> Windows {
        let length = items.bytes.len();
        let mut all =
            Windows { numbers: vec![0; length], earlier: vec![None; length], counts: vec![0] };
        // For each window: its number, its last partition key, and its offsets under that and under the one before.
        let mut known = HashMap::with_capacity(length);
        for (item, &collection) in items.ranges().zip(collections) {
            for (at, text) in (item.start..).zip(items.bytes[item].windows(WINDOW_BYTES)) {
                let (number, last_collection, last, earlier) =
                    known.entry(u64_at(text, 0)).or_insert_with(|| {
                        all.counts.push(0);
                        (all.counts.len() as u32 - 1, 0, None, None)
                    });
                if *last_collection != collection {
                    (*last_collection, *earlier) = (collection, last.replace(at as u32));
                    all.counts[*number as usize] += 1;
                }
                (all.numbers[at], all.earlier[at]) = (*number, *earlier);
            }
        }
        all
    }

    /// How many windows from `at` on form a string that enough other partition keys have too, all of it.
    fn shared_from(&self, at: usize) -> usize {
        let next = |at: &usize| self.earlier[*at].map(|it| it as usize);
        let mut lengths = [0; COMPARED_MAX];
        for (length, other) in lengths.iter_mut().zip(successors(next(&at), next)) {
            let pairs = self.numbers[at..].iter().zip(&self.numbers[other..]);
            *length = pairs.take(STRING_BYTES_MAX).take_while(|(a, b)| a == b && **a > 0).count();
        }
        lengths.sort_unstable();
        lengths[COMPARED_MAX - (PARTITION_KEYS_MIN - 1)]
    }
}

impl Sample {
    /// An empty sample that is full at `bytes_max`.
    #[must_use]
    pub fn new(bytes_max: usize) -> Sample {
        Sample { bytes_max, ..Sample::default() }
    }

    /// Offers an item.
    pub fn add(&mut self, key: &[u8], item: &[u8]) {
        let (number, hash, offered) = &mut self.collection;
        let new_hash = &key[..key.len().min(KEY_HASH_BYTES)];
        if hash != new_hash {
            new_hash.clone_into(hash);
            (*number, *offered) = (*number + 1, 0);
        }
        *offered += 1;
        if *offered > COLLECTION_ITEMS && !offered.is_multiple_of(COLLECTION_ITEMS) {
            return;
        }
        let is_test = self.training.lengths.len() > (TEST_PART - 1) * self.test.lengths.len();
        self.collections.extend((!is_test).then_some(*number));
        let items = if is_test { &mut self.test } else { &mut self.training };
        let item = &item[..item.len().min(ITEM_BYTES_MAX)];
        items.bytes.extend_from_slice(item);
        items.lengths.push(item.len());
    }

    fn bytes(&self) -> usize {
        self.training.bytes.len() + self.test.bytes.len()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.bytes() >= self.bytes_max
    }

    /// Whether it is worth training on, if its merge has no more items.
    pub(crate) fn is_usable(&self) -> bool {
        4 * self.bytes() >= self.bytes_max
    }

    /// A dictionary that saves a tenth against the `current` one, or against plain items.
    #[must_use]
    pub fn train(&self, current: Option<&Dictionary>) -> Option<Vec<u8>> {
        let dictionary = self.add_entropy_tables(&self.shared_strings())?;
        let before = current.and_then(|it| self.packed_test_bytes(it.bytes()));
        let after = self.packed_test_bytes(&dictionary)?;
        (10 * after < 9 * before.unwrap_or(self.test.bytes.len())).then_some(dictionary)
    }

    fn packed_test_bytes(&self, dictionary: &[u8]) -> Option<usize> {
        let (mut context, tables) = (CCtx::create(), CDict::try_create(dictionary, LEVEL)?);
        let mut frame = vec![0; compress_bound(ITEM_BYTES_MAX)];
        let sizes = self.test.ranges().map(|range| {
            let item = &self.test.bytes[range];
            let frame_bytes = context.compress_using_cdict(&mut frame[..], item, &tables).ok()?;
            Some(item.len().min(LEAF_FIXED_BYTES + HEAD_BYTES + frame_bytes - MAGIC.len()))
        });
        sizes.sum()
    }

    /// The dictionary's content. The best strings are last, where offsets are shortest.
    fn shared_strings(&self) -> Vec<u8> {
        let index = Windows::of(&self.training, &self.collections);
        let (windows, mut counts) = (&index.numbers, index.counts.clone());
        let gain = |counts: &[u32], run: &Range<usize>| {
            let sum: u32 = windows[run.clone()].iter().map(|it| counts[*it as usize]).sum();
            16 * sum as usize / (run.len() + 2 * WINDOW_BYTES)
        };
        let (mut candidates, mut at) = (BinaryHeap::new(), 0);
        while at < windows.len() {
            let run = at..at + index.shared_from(at);
            at = run.end.max(at + 1);
            candidates.extend((!run.is_empty()).then(|| (gain(&counts, &run), run.start, run.end)));
        }
        let (mut chosen, mut left) = (Vec::new(), DICTIONARY_BYTES_MAX - TABLES_BYTES);
        while let Some((earlier_gain, start, end)) = candidates.pop() {
            // Gains only fall, so a candidate that has kept most of its gain is nearly the best.
            let gain = gain(&counts, &(start..end));
            let string = &self.training.bytes[start..end + WINDOW_BYTES - 1];
            if 8 * gain < 7 * earlier_gain {
                candidates.push((gain, start, end));
            } else if gain > 0 && string.len() <= left {
                windows[start..end].iter().for_each(|it| counts[*it as usize] = 0);
                left -= string.len();
                chosen.push(string);
            }
        }
        chosen.reverse();
        chosen.concat()
    }

    #[expect(unsafe_code, reason = "zstd's Rust binding lacks this function")]
    fn add_entropy_tables(&self, content: &[u8]) -> Option<Vec<u8>> {
        let Items { bytes, lengths } = &self.training;
        let mut dictionary = vec![0_u8; DICTIONARY_BYTES_MAX];
        let parameters =
            zstd_sys::ZDICT_params_t { compressionLevel: LEVEL, notificationLevel: 0, dictID: 1 };
        // SAFETY: each pointer comes with its buffer's length, and `lengths` sum up to the length of `bytes`. The
        // function keeps no pointer.
        let written = unsafe {
            zstd_sys::ZDICT_finalizeDictionary(
                dictionary.as_mut_ptr().cast(),
                dictionary.len(),
                content.as_ptr().cast(),
                content.len(),
                bytes.as_ptr().cast(),
                lengths.as_ptr(),
                lengths.len().try_into().ok()?,
                parameters,
            )
        };
        // Error codes are larger than any buffer.
        dictionary.get(..written).map(<[u8]>::to_vec)
    }
}
