//! Merges a [`Change::Trim`], one leaf at a time. Each leaf is read, because only it names its items' extents.

use forebay_core::digest::Digest;

use super::{Change, Merge, MergeInput};
use crate::cache::PageCache;
use crate::tree::Value;

impl Merge {
    /// Drops the open leaf's entries from its index up to the end of the input's trim. Returns the cost.
    pub(super) fn trim_leaf<I: MergeInput>(&mut self, input: &mut I, cache: &PageCache) -> usize {
        let Some((_, Change::Trim { end, sums_digests })) = input.peek() else {
            unreachable!("the caller has seen a trim")
        };
        let open = self.open.last_mut().expect("the path ends in a leaf");
        let view = open.view(cache);
        let (Ok(after) | Err(after)) = view.search(end);
        let dropped = open.index..after.min(open.count).max(open.index);
        let mut gone = Digest::EMPTY;
        for index in dropped.clone() {
            if let Value::Overflow(extent) = view.value(index) {
                self.freed.push((extent.page.id, extent.page.blocks));
                self.replaced_blocks += u64::from(extent.page.blocks);
            }
            if sums_digests {
                gone += Digest(view.digest(index));
            }
        }
        open.index = dropped.end;
        open.changed |= !dropped.is_empty();
        match open.upper.as_deref().filter(|upper| **upper < *end) {
            Some(upper) => input.trim_to(upper, gone),
            None => input.advance(gone, Digest::EMPTY),
        }
        self.stats.changes += 1;
        2 + dropped.len() / if sums_digests { 1 } else { 8 }
    }
}
