//! Reserves contiguous runs of blocks at admission, so that a checkpoint never waits for one.
//!
//! ```text
//!   write admitted ──► a run for its extent ──► active ──freeze──► frozen ──merge──► live
//!                                                  ▲                  └─ not needed: free again
//!   in flight at the freeze ───────────────────────┘
//! ```
//!
//! Any free blocks serve as a merge's single blocks, so those are only counted. A large value needs contiguous
//! blocks, and so does a tree page with long keys. On a fragmented disk, enough free blocks do not guarantee a
//! run, and a merge that waited for one would wait forever. So admission reserves the run, or rejects the
//! write.
//!
//! Runs are kept by length, not by write. If an entry is overwritten or dropped before the merge, its run is
//! freed when the merge ends.
//!
//! A standing reserve of runs as long as the largest tree page serves the catalog, small merges, and deletes of
//! long keys on a full, fragmented disk. It is refilled as blocks are freed, and grows for [wide leaves](super::wide).
//!
//! Reservations exist only in memory. Recovery reserves runs again for the entries that it replays, longest
//! first. Only mixed lengths on a completely full disk can fail to fit again, and then the merge waits for
//! space.

use std::collections::BTreeMap;

use forebay_core::changes::rows::is_reserved;
use forebay_core::space::Claim;

use super::SpaceMap;
use crate::block::BLOCK_BYTES;
use crate::tree::pack;
use crate::tree::page::{
    CHILD_BYTES, ENTRY_BYTES_MAX, PAGE_BLOCKS_MAX, SLOT_BYTES, goes_to_overflow, overflow_blocks,
};

/// Length of the runs kept for tree pages.
const PAGE_RUN: u16 = PAGE_BLOCKS_MAX as u16;
/// Page runs for an entry with a long key: its leaf and its share of the path.
const PAGE_RUNS_OF_LONG_KEY: u8 = 3;
/// Longer keys may make a tree page larger than a block: fewer than three separators fit one.
const SHORT_KEY_BYTES_MAX: usize = ENTRY_BYTES_MAX - SLOT_BYTES - CHILD_BYTES;
/// The bytes for which [`blocks_max`](crate::tree::merge::blocks_max) counts one block.
const COUNTED_BLOCK_BYTES: usize = BLOCK_BYTES / 4 * 3;
/// Runs that the reserve frees in one turn.
const SHRINK_RUNS_MAX: usize = 256;

/// The runs that merging one entry may need.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Runs {
    /// Blocks of the value's extent, if they are several.
    extent: u16,
    /// Runs for tree pages.
    pages: u8,
    /// What an item that may take a block by itself must count beyond its own bytes.
    padding_bytes: u16,
    /// The item may make a leaf wide, as it is or packed (**Rule (packed space)**).
    is_large: bool,
}

impl Runs {
    /// What an entry of this key and item needs.
    #[must_use]
    pub fn of(key: &[u8], item: Option<&[u8]>) -> Runs {
        let bytes = item.map(<[u8]>::len).filter(|bytes| goes_to_overflow(key.len(), *bytes));
        let extent = bytes.map_or(0, overflow_blocks);
        let long = key.len() > SHORT_KEY_BYTES_MAX;
        Runs {
            extent: if extent > 1 { extent as u16 } else { 0 },
            pages: if long { PAGE_RUNS_OF_LONG_KEY } else { 0 },
            padding_bytes: bytes.map_or(0, |it| COUNTED_BLOCK_BYTES.saturating_sub(it) as u16),
            is_large: bytes.is_some_and(|bytes| bytes <= pack::ITEM_BYTES_MAX) && !is_reserved(key),
        }
    }

    /// Whether there is nothing to reserve.
    #[must_use]
    pub fn is_none(&self) -> bool {
        *self == Runs::default()
    }

    /// Blocks of all of them.
    #[must_use]
    pub fn blocks(&self) -> u64 {
        u64::from(self.extent) + u64::from(self.pages) * u64::from(PAGE_RUN)
    }

    /// Of an entry's bytes, those that go to single blocks.
    #[must_use]
    pub fn single_bytes(&self, bytes: usize) -> usize {
        bytes.saturating_sub(self.extent_bytes() as usize)
    }

    /// Blocks of the longest.
    #[must_use]
    pub fn longest(&self) -> u64 {
        u64::from(self.extent.max(if self.pages > 0 { PAGE_RUN } else { 0 }))
    }

    /// Bytes of the item that are in whole blocks of its extent.
    fn extent_bytes(&self) -> u64 {
        u64::from(self.extent.saturating_sub(1)) * BLOCK_BYTES as u64
    }
}

/// Runs of one generation of entries.
#[derive(Default)]
pub(super) struct Aside {
    /// First blocks, by length.
    extents: BTreeMap<u16, Vec<u64>>,
    pages: Vec<u64>,
    blocks: u64,
    /// Of the items that the extents are for, those already merged included.
    extent_bytes: u64,
    padding_bytes: u64,
}

impl Aside {
    fn push_extent(&mut self, blocks: u16, id: u64) {
        self.extents.entry(blocks).or_default().push(id);
        self.blocks += u64::from(blocks);
    }

    fn pop_extent(&mut self, blocks: u16) -> Option<u64> {
        let id = self.extents.get_mut(&blocks)?.pop()?;
        self.blocks -= u64::from(blocks);
        Some(id)
    }

    fn push_page(&mut self, id: u64) {
        self.pages.push(id);
        self.blocks += u64::from(PAGE_RUN);
    }

    fn pop_page(&mut self) -> Option<u64> {
        let id = self.pages.pop()?;
        self.blocks -= u64::from(PAGE_RUN);
        Some(id)
    }
}

/// The runs that are reserved for admitted entries.
#[derive(Default)]
pub(super) struct SetAside {
    active: Aside,
    frozen: Aside,
    /// The standing reserve of page runs.
    reserve: Vec<u64>,
    reserve_runs: usize,
}

impl SetAside {
    pub(super) fn pop_frozen_extent(&mut self, blocks: u16) -> Option<u64> {
        self.frozen.pop_extent(blocks)
    }

    pub(super) fn blocks(&self) -> u64 {
        self.active.blocks + self.frozen.blocks + self.reserve.len() as u64 * u64::from(PAGE_RUN)
    }
}

impl SpaceMap {
    /// Keeps a reserve of `blocks` in runs for tree pages, as far as there are such runs.
    pub fn keep_reserve(&mut self, blocks: u64) {
        self.aside.reserve_runs = blocks.div_ceil(u64::from(PAGE_RUN)) as usize;
        self.fill_reserve();
    }

    /// Blocks that the reserve lacks.
    #[must_use]
    pub fn reserve_missing_blocks(&self) -> u64 {
        let missing =
            self.reserve_target(self.wide.runs(0)).saturating_sub(self.aside.reserve.len());
        missing as u64 * u64::from(PAGE_RUN)
    }

    pub(super) fn fill_reserve(&mut self) {
        self.hold_long_run();
        self.fill_reserve_for(self.wide.runs(0));
    }

    /// The first few wide leaves are a small merge, which the standing reserve covers.
    fn reserve_target(&self, wide_runs: usize) -> usize {
        self.aside.reserve_runs.max(self.aside.reserve_runs / 2 + wide_runs)
    }

    /// Returns the runs that the reserve then has.
    pub(super) fn fill_reserve_for(&mut self, wide_runs: usize) -> usize {
        while self.aside.reserve.len() < self.reserve_target(wide_runs)
            && let Some(id) = self.take(PAGE_RUN)
        {
            self.aside.reserve.push(id);
        }
        self.aside.reserve.len()
    }

    /// Frees some of the runs that wide leaves no longer need. Returns whether more are left.
    pub fn shrink_reserve(&mut self) -> bool {
        let wanted = self.reserve_target(self.wide.runs(0));
        let surplus = self.aside.reserve.len().saturating_sub(wanted);
        for _ in 0..surplus.min(SHRINK_RUNS_MAX) {
            let id = self.aside.reserve.pop().expect("counted above");
            self.clear_busy(id, PAGE_RUN);
        }
        surplus > SHRINK_RUNS_MAX
    }

    /// Sets runs aside for an entry of the active generation; false, and nothing happened, if they
    /// are not there. An `urgent` one may use the reserve.
    #[must_use]
    pub fn set_aside(&mut self, runs: Runs, urgent: bool) -> bool {
        let mut taken = Runs::default();
        if runs.extent > 0 {
            let Some(id) = self.take(runs.extent) else { return false };
            self.aside.active.push_extent(runs.extent, id);
            self.aside.active.extent_bytes += runs.extent_bytes();
            taken.extent = runs.extent;
        }
        while taken.pages < runs.pages {
            let mut found = self.take(PAGE_RUN);
            if found.is_none() && urgent {
                found = self.aside.reserve.pop();
            }
            let Some(id) = found else {
                self.give_back(taken);
                return false;
            };
            self.aside.active.push_page(id);
            taken.pages += 1;
        }
        self.aside.active.padding_bytes += u64::from(runs.padding_bytes);
        self.wide.count_large(runs.is_large);
        true
    }

    /// Like [`SpaceMap::set_aside`], and with the reserves that the claim may use.
    #[must_use]
    pub fn set_aside_for(&mut self, runs: Runs, claim: Claim) -> bool {
        let urgent = claim == Claim::Release;
        if self.set_aside(runs, urgent)
            || claim == Claim::Commit
                && self.free_commit_run(runs.longest())
                && self.set_aside(runs, urgent)
            || claim > Claim::Growth && self.with_long_run(|map| map.set_aside(runs, urgent))
        {
            return true;
        }
        // The catalog's items and a queue's configuration must fit even if large values have used the long run.
        let fits = urgent && (1..=PAGE_RUN).contains(&runs.extent);
        let Some(id) = self.aside.reserve.pop_if(|_| fits) else { return false };
        self.clear_busy(id, PAGE_RUN);
        self.set_aside(runs, urgent)
    }

    /// Whether the next checkpoints may free a run.
    #[must_use]
    pub fn may_regain_runs(&self) -> bool {
        self.deferred_blocks + self.aside.active.blocks + self.aside.frozen.blocks > 0
            || self.wide.runs(0) > 0
    }

    /// The inverse of [`SpaceMap::set_aside`]: the entry was not written after all.
    pub fn give_back(&mut self, runs: Runs) {
        self.aside.active.padding_bytes -= u64::from(runs.padding_bytes);
        if runs.extent > 0 {
            let id = self.aside.active.pop_extent(runs.extent).expect("set aside before");
            self.aside.active.extent_bytes -= runs.extent_bytes();
            self.clear_busy(id, runs.extent);
        }
        for _ in 0..runs.pages {
            let id = self.aside.active.pop_page().expect("set aside before");
            self.clear_busy(id, PAGE_RUN);
        }
        self.fill_reserve();
    }

    /// The active generation is frozen: its runs are the merge's from now on, but for those of
    /// entries that are `in_flight`, which belong to the next one.
    pub fn freeze_aside(&mut self, in_flight: impl Iterator<Item = Runs>) {
        let SetAside { active, frozen, .. } = &mut self.aside;
        assert_eq!(frozen.blocks, 0, "the last merge gave back what it did not use");
        std::mem::swap(active, frozen);
        active.padding_bytes = 0;
        for runs in in_flight {
            active.padding_bytes += u64::from(runs.padding_bytes);
            if runs.extent > 0 {
                let id = frozen.pop_extent(runs.extent).expect("set aside before");
                active.push_extent(runs.extent, id);
                active.extent_bytes += runs.extent_bytes();
                frozen.extent_bytes -= runs.extent_bytes();
            }
            for _ in 0..runs.pages {
                active.push_page(frozen.pop_page().expect("set aside before"));
            }
        }
    }

    /// The frozen generation is merged: what it did not use is free.
    pub fn drop_frozen_aside(&mut self) {
        let mut frozen = std::mem::take(&mut self.aside.frozen);
        for (blocks, ids) in &mut frozen.extents {
            ids.drain(..).for_each(|id| self.clear_busy(id, *blocks));
        }
        frozen.pages.drain(..).for_each(|id| self.clear_busy(id, PAGE_RUN));
        (frozen.blocks, frozen.extent_bytes) = (0, 0);
        // Its lists keep their memory.
        self.aside.frozen = frozen;
        self.wide.end_merge();
        self.fill_reserve();
    }

    /// Takes a run for a value of the frozen generation: what was set aside for it, or any.
    pub fn allocate_extent(&mut self, blocks: u16) -> Option<u64> {
        match self.aside.frozen.pop_extent(blocks) {
            Some(id) => {
                self.make_live(id, blocks);
                Some(id)
            }
            None => self.allocate(blocks),
        }
    }

    /// Like [`SpaceMap::allocate_extent`], for a packed item whose plain form has an extent of `reserved` blocks.
    pub fn allocate_within_extent(&mut self, blocks: u16, reserved: u16) -> Option<u64> {
        let Some(id) = self.aside.frozen.pop_extent(reserved) else { return self.allocate(blocks) };
        self.clear_busy(id + u64::from(blocks), reserved - blocks);
        self.make_live(id, blocks);
        Some(id)
    }

    /// Room for a tree page where there is no other.
    pub(super) fn take_page_run(&mut self, blocks: u16) -> Option<u64> {
        if blocks > PAGE_RUN {
            return None;
        }
        // A single block is never short while entries are admitted by count; it is the reserve's.
        let set_aside = if blocks > 1 { self.aside.frozen.pop_page() } else { None };
        let id = set_aside.or_else(|| self.aside.reserve.pop())?;
        if blocks < PAGE_RUN {
            self.clear_busy(id + u64::from(blocks), PAGE_RUN - blocks);
        }
        Some(id)
    }

    /// Blocks that are neither free nor held by any checkpoint, but set aside.
    #[must_use]
    pub fn aside_blocks(&self) -> u64 {
        self.aside.blocks()
    }

    /// Bytes of items of the active generation for which extents were set aside.
    #[must_use]
    pub fn active_aside_bytes(&self) -> u64 {
        self.aside.active.extent_bytes
    }

    /// What the active generation's items may leave empty in their blocks, beyond the quarter that any page may.
    #[must_use]
    pub fn active_padding_bytes(&self) -> u64 {
        self.aside.active.padding_bytes
    }

    /// Bytes of items in both generations for which extents were set aside.
    #[cfg(test)]
    pub(super) fn aside_bytes(&self) -> u64 {
        self.aside.active.extent_bytes + self.aside.frozen.extent_bytes
    }
}
