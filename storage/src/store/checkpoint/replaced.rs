//! Write units that are known only at the merge. A write costs the larger of the old and the new item, but a plain Put
//! reads no page for the old one. The merge does, and adds up by how much the replaced items were larger.
//!
//! Keys whose old size was counted at the write are kept in a bit filter, so that they are not counted twice. A false
//! positive leaves an item out. Sizes are those of the encoded items, and only whole units of their difference count.

use forebay_core::admission::{Units, WRITE_UNIT_BYTES};
use forebay_core::ids::IdMap;
use xxhash_rust::xxh3::xxh3_64;

use crate::store::GroupOrdinal;

/// 32 KiB for each filter.
const FILTER_WORDS: usize = 4096;

/// The write units that merges have found, by group.
pub(super) struct Replaced {
    /// Keys counted since the last checkpoint ended, and in the period before. A write is merged by the end of the
    /// second checkpoint after it.
    counted: [Vec<u64>; 2],
    uncounted: IdMap<GroupOrdinal, Units>,
}

/// A key's word in a filter, and its bit.
fn place(key: &[u8]) -> (usize, u64) {
    let hash = xxh3_64(key);
    ((hash >> 6) as usize % FILTER_WORDS, 1 << (hash % 64))
}

impl Replaced {
    pub(super) fn new() -> Replaced {
        Replaced { counted: [(); 2].map(|()| vec![0; FILTER_WORDS]), uncounted: IdMap::default() }
    }

    /// The merge has replaced an item by one that is `shrunk_bytes` smaller, or deleted it.
    #[inline]
    pub(super) fn merged(&mut self, group: GroupOrdinal, key: &[u8], shrunk_bytes: u64) {
        let units = shrunk_bytes / WRITE_UNIT_BYTES as u64;
        if units == 0 {
            return;
        }
        let (word, bit) = place(key);
        if self.counted.iter().all(|filter| filter[word] & bit == 0) {
            *self.uncounted.entry(group).or_default() += Units { halves: 2 * units };
        }
    }

    pub(super) fn checkpoint_ended(&mut self) {
        self.counted.swap(0, 1);
        self.counted[0].fill(0);
    }

    pub(super) fn old_size_counted(&mut self, key: &[u8]) {
        let (word, bit) = place(key);
        self.counted[0][word] |= bit;
    }

    pub(super) fn take_uncounted_units(&mut self) -> Vec<(GroupOrdinal, Units)> {
        self.uncounted.drain().collect()
    }
}
