//! Where a leaf is cut behind appends to an item collection.
//!
//! ```text
//!   an even split      [c1 c2 c3      ] [c4 c5 C6 d1   ]     no row will ever come between c1 and c3
//!   behind the append  [c1 c2 c3 c4 c5] [C6 d1         ]
//! ```
//!
//! Rows with ascending sort keys, such as times, always arrive at their collection's end. Even splits would leave
//! half-empty leaves behind for good. A collection's first leaf is split evenly all the same, because a short
//! collection would not fill a second one.
//!
//! Left out: descending sort keys, and rows so large that their leaves may be wide.

use forebay_core::key::KeyRef;

use super::{Builder, Fill, capacity};

impl Builder {
    /// How to fill the next leaf, if it continues a collection whose last row is new. The old leaf's keys end before
    /// `upper`.
    pub(crate) fn fill_behind_append(&self, upper: &[u8]) -> Option<Fill> {
        if !self.makes_v2_leaves() || self.may_widen() {
            return None;
        }
        let entries = &self.entries[self.start..];
        let collection = KeyRef::validate(self.key(entries.first()?)).ok()?.partition_prefix();
        if !self.fence.starts_with(collection) || upper.starts_with(collection) {
            return None;
        }
        let rows = entries.partition_point(|entry| self.key(entry).starts_with(collection));
        if entries[rows - 1].old_slot.is_some() {
            return None;
        }
        // Even a few rows get a leaf, instead of joining the next one: more will follow.
        if self.truncated_size() <= capacity(1) {
            return Some(Fill::Even);
        }
        let (bytes, _) = self.page_sizes().nth(rows - 1)?;
        (2 * bytes > capacity(1)).then_some(Fill::First(rows))
    }
}
