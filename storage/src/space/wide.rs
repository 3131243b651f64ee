//! Space for *wide leaves*: leaves of several blocks, which hold large entries with little waste.
//!
//! Admission reads no page, so it cannot know whether a write falls into a wide leaf. Each write to a tree with such
//! leaves therefore adds runs to the standing reserve, until the reserve covers all wide leaves of the shard.
//!
//! New wide leaves need no reservation. If the file cannot grow, the merge writes narrow leaves instead, and an item
//! that exceeds a block goes to the extent that was reserved for it.

use forebay_core::space::Claim;

use super::SpaceMap;
use crate::tree::TreeRef;

/// Of the standing reserve, the runs that Puts leave to higher claims.
const KEPT_RUNS: usize = 16;
/// So many runs may be missing, because no checkpoint would free any for the rows of a generation's first entry. The
/// [long run](super::long_run) stands in for them.
const FIRST_ENTRY_RUNS: usize = 12;

/// The writes of one generation.
#[derive(Clone, Copy, Default)]
struct Writes {
    /// Those that may fall into a wide leaf.
    all: u64,
    /// Of these, the writes to trees that had none yet.
    to_narrow_trees: u64,
    /// And the writes of reserved rows.
    of_reserved_rows: u64,
    /// Those that may make a leaf wide.
    large: u64,
}

/// The space that is reserved for rewriting wide leaves.
#[derive(Default)]
pub(super) struct WideLeaves {
    /// In the last checkpoint's trees. None until they are counted.
    count: Option<u64>,
    /// The trees that have any.
    trees: u64,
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

    /// Whether one more write to this tree needs runs. The merge under way may give any tree its first wide leaves.
    /// Reserved rows share only one leaf of each tree with items.
    #[inline]
    fn may_touch(&self, tree: &TreeRef, is_item: bool) -> bool {
        match tree.wide_leaves_max() {
            0 => self.active.to_narrow_trees < self.frozen.large,
            _ => is_item || self.active.of_reserved_rows < self.trees,
        }
    }

    pub(super) fn count_large(&mut self, is_large: bool) {
        self.active.large += u64::from(is_large);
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

    /// Between checkpoints: the trees have these `counts` of wide leaves, and `entries` are not merged yet.
    pub fn set_wide_leaves(&mut self, counts: impl Iterator<Item = u64>, entries: u64) {
        let (count, trees) = counts.fold((0, 0), |(sum, trees), it| (sum + it, trees + it.min(1)));
        let wide = &mut self.wide;
        // Replayed entries were never counted, and discarded ones still are.
        wide.active.all = wide.count.map_or(entries, |_| wide.active.all.min(entries));
        wide.active.of_reserved_rows = wide.active.of_reserved_rows.min(wide.active.all);
        wide.active.large = wide.active.large.min(entries);
        (wide.count, wide.trees, wide.frozen) = (Some(count), trees, Writes::default());
        if count > 0 {
            self.fill_reserve();
        }
    }

    /// The active generation is frozen, except for `in_flight` entries.
    pub fn freeze_wide_writes(&mut self, in_flight: u64) {
        // Nothing is counted while pages have version 1.
        let all = self.wide.count.map_or(0, |_| in_flight);
        let large = self.wide.active.large.min(in_flight);
        self.wide.frozen = self.wide.active;
        self.wide.active = Writes { all, large, ..Writes::default() };
    }

    /// Reserves the runs for one more write to this tree. False if they are missing.
    #[must_use]
    #[inline]
    pub fn reserve_wide_leaf(&mut self, tree: &TreeRef, is_item: bool, claim: Claim) -> bool {
        if !self.wide.may_touch(tree, is_item) {
            return true;
        }
        let (before, needed) = (self.wide.runs(0), self.wide.runs(1));
        if needed == before {
            return true;
        }
        let reserved = self.fill_reserve_for(needed);
        match claim {
            Claim::Growth => reserved >= needed + KEPT_RUNS,
            _ => reserved >= needed || needed <= FIRST_ENTRY_RUNS,
        }
    }

    /// Whether the active generation has writes that may fall into wide leaves.
    #[must_use]
    pub fn has_wide_writes(&self) -> bool {
        self.wide.active.all > 0
    }

    /// A write to this tree was staged.
    #[inline]
    pub fn count_wide_write(&mut self, tree: &TreeRef, is_item: bool) {
        if self.wide.may_touch(tree, is_item) {
            self.wide.active.all += 1;
            match tree.wide_leaves_max() {
                0 => self.wide.active.to_narrow_trees += 1,
                _ => self.wide.active.of_reserved_rows += u64::from(!is_item),
            }
        }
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
