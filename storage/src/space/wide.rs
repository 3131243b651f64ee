//! Space for *wide leaves*: leaves of several blocks, which hold large entries with little waste.
//!
//! Any write may fall into a wide leaf, and admission cannot know, because it reads no page. So each write adds runs
//! to the standing reserve, until the reserve covers all wide leaves of the shard. A shard without them reserves
//! nothing.
//!
//! New wide leaves need no reservation. If the file cannot grow, the merge writes narrow leaves instead, and an item
//! that exceeds a block goes to the extent that was reserved for it.

use forebay_core::space::Claim;

use super::SpaceMap;
use crate::block::BLOCK_BYTES;

/// Of the standing reserve, the runs that Puts leave to higher claims.
const KEPT_RUNS: usize = 16;

/// The writes of one generation.
#[derive(Clone, Copy, Default)]
struct Writes {
    all: u64,
    /// Those that may make a leaf wide.
    large: u64,
}

/// See the module's docs.
#[derive(Default)]
pub(super) struct WideLeaves {
    /// In the last checkpoint's trees. None until they are counted.
    count: Option<u64>,
    active: Writes,
    frozen: Writes,
    /// Of extents that the merge released. Leaves take these blocks without using up the merge's own reservation.
    released_blocks: u64,
}

impl WideLeaves {
    /// Page runs for both generations and `more` writes. A leaf becomes at worst three leaves of two blocks.
    pub(super) fn runs(&self, more: u64) -> usize {
        let count = self.count.unwrap_or(0);
        let later = count + self.frozen.large.div_ceil(2);
        let touched = self.frozen.all.min(count) + (self.active.all + more).min(later);
        (3 * touched).div_ceil(2) as usize
    }

    pub(super) fn end_merge(&mut self) {
        (self.frozen.all, self.released_blocks) = (0, 0);
    }
}

impl SpaceMap {
    /// Whether the file system refused the last growth.
    #[must_use]
    pub fn cannot_grow(&self) -> bool {
        self.is_full
    }

    /// Between checkpoints: the trees have `count` wide leaves, and `entries` are not merged yet.
    pub fn set_wide_leaves(&mut self, count: u64, entries: u64) {
        let wide = &mut self.wide;
        // Replayed entries were never counted, and discarded ones still are.
        wide.active.all = wide.count.map_or(entries, |_| wide.active.all.min(entries));
        wide.active.large = wide.active.large.min(entries);
        (wide.count, wide.frozen) = (Some(count), Writes::default());
        if count > 0 {
            self.fill_reserve();
        }
    }

    /// The active generation is frozen, except for `in_flight` entries.
    pub fn freeze_wide_writes(&mut self, in_flight: u64) {
        let Writes { all, large } = self.wide.active;
        self.wide.frozen = self.wide.active;
        self.wide.active = Writes { all: all.min(in_flight), large: large.min(in_flight) };
    }

    /// Reserves the runs for one more write of an item. False if they are missing.
    #[must_use]
    #[inline]
    pub fn reserve_wide_leaf(&mut self, claim: Claim) -> bool {
        let (before, needed) = (self.wide.runs(0), self.wide.runs(1));
        if needed == before {
            return true;
        }
        let reserved = self.fill_reserve_for(needed);
        match claim {
            Claim::Growth => reserved >= needed + KEPT_RUNS,
            // No checkpoint would free a run for the first write.
            _ => reserved >= needed || before == 0,
        }
    }

    /// Whether the active generation has writes of items.
    #[must_use]
    pub fn has_wide_writes(&self) -> bool {
        self.wide.active.all > 0
    }

    /// The write was staged.
    #[inline]
    pub fn count_wide_write(&mut self, is_large: bool) {
        self.wide.active.all += 1;
        self.wide.active.large += u64::from(is_large);
    }

    /// What the active generation's large entries would waste in narrow leaves, beyond the quarter that any page may.
    #[must_use]
    pub fn narrow_waste_bytes(&self) -> u64 {
        self.wide.active.large * BLOCK_BYTES as u64 / 4
    }

    /// Frees the extent that was reserved for an item that goes into a leaf.
    pub fn release_extent(&mut self, blocks: u16) {
        if let Some(id) = self.aside.pop_frozen_extent(blocks) {
            self.clear_busy(id, blocks);
            self.wide.released_blocks += u64::from(blocks);
        }
    }

    /// Takes a run for a wide leaf. Only one that replaces another may use the reserve.
    pub fn allocate_wide_leaf(&mut self, blocks: u16, is_rewrite: bool) -> Option<u64> {
        let id = match self.take(blocks) {
            Some(id) => {
                let released = self.wide.released_blocks.min(blocks.into());
                self.wide.released_blocks -= released;
                self.allocated_blocks += u64::from(blocks) - released;
                id
            }
            None if is_rewrite => self.take_page_run(blocks)?,
            None => return None,
        };
        self.make_live(id, blocks);
        Some(id)
    }
}
