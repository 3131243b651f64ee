//! Frees extents in slices, because one checkpoint can replace millions of pages.
//!
//! ```text
//!   replaced ── `live` cleared ──► deferred ── the lifetime rule ──► reusable ── `busy` cleared ──► free
//!               before the seal                                                  in later turns
//! ```
//!
//! The counters change at once, and only the bits follow in slices. So admission does not depend on how far the slices
//! have come: an allocation that finds no run clears more bits first.

use forebay_core::planted::{self, Bug};

use super::SpaceMap;

/// Extents whose bits change in one turn. Unit tests have small files.
pub(super) const SLICE_EXTENTS: usize = if cfg!(test) { 16 } else { 4096 };

/// Extents, as first block and length.
#[derive(Default)]
pub(super) struct Extents {
    list: Vec<(u64, u16)>,
    pub(super) blocks: u64,
}

impl Extents {
    /// Joins neighbours, so that a dropped table needs no entry for each page. Bitmap slots separate the regions.
    pub(super) fn push(&mut self, id: u64, blocks: u16) {
        self.blocks += u64::from(blocks);
        match self.list.last_mut() {
            Some(last) if last.0 + u64::from(last.1) == id || id + u64::from(blocks) == last.0 => {
                *last = (last.0.min(id), last.1 + blocks);
            }
            _ => self.list.push((id, blocks)),
        }
    }
}

/// Lists of extents whose bits have yet to change.
#[derive(Default)]
pub(super) struct PendingExtents {
    /// None is empty.
    lists: Vec<Vec<(u64, u16)>>,
    pub(super) blocks: u64,
}

impl PendingExtents {
    fn add(&mut self, list: Vec<(u64, u16)>, blocks: u64) {
        self.lists.push(list);
        self.blocks += blocks;
    }

    fn pop(&mut self) -> Option<(u64, u16)> {
        let (id, blocks) = self.lists.last_mut()?.pop()?;
        self.lists.pop_if(|list| list.is_empty());
        self.blocks -= u64::from(blocks);
        Some((id, blocks))
    }
}

impl SpaceMap {
    /// Frees an extent that the checkpoint being built no longer holds, though older ones may.
    pub fn free(&mut self, id: u64, blocks: u16) {
        self.count_freed(blocks.into());
        self.defer(self.building, id, blocks);
    }

    /// Like [`SpaceMap::free`] for all these extents, which have `blocks` together. Leaves the list empty.
    pub fn free_all(&mut self, extents: &mut Vec<(u64, u16)>, blocks: u64) {
        if extents.len() <= SLICE_EXTENTS {
            return extents.drain(..).for_each(|(id, blocks)| self.free(id, blocks));
        }
        self.count_freed(blocks);
        self.replaced.add(std::mem::take(extents), blocks);
    }

    /// Gives borrowed extents back. Their pages may still be unwritten, so they are deferred.
    pub fn return_borrowed(&mut self, mut extents: Vec<(u64, u16)>) {
        if extents.is_empty() {
            return;
        }
        let blocks: u64 = extents.iter().map(|(_, blocks)| u64::from(*blocks)).sum();
        self.borrowed_blocks -= blocks;
        self.deferred_blocks += blocks;
        let deferred = self.deferred.entry(self.building).or_default();
        extents.append(&mut deferred.list);
        *deferred = Extents { list: extents, blocks: deferred.blocks + blocks };
    }

    fn count_freed(&mut self, blocks: u64) {
        assert!(self.sealing.is_none(), "the bitmaps of a closed checkpoint must not change");
        self.live_blocks -= blocks;
        self.deferred_blocks += blocks;
        self.freed_blocks += blocks;
    }

    fn defer(&mut self, checkpoint: u64, id: u64, blocks: u16) {
        self.clear_live(id, blocks);
        if planted::has(Bug::ReusePagesAtOnce) {
            self.deferred_blocks -= u64::from(blocks);
            return self.clear_busy(id, blocks);
        }
        self.deferred.entry(checkpoint).or_default().push(id, blocks);
    }

    /// Defers a slice of the extents that `checkpoint` has replaced. Returns whether more remain.
    pub(super) fn defer_slice(&mut self, checkpoint: u64) -> bool {
        for _ in 0..SLICE_EXTENTS {
            let Some((id, blocks)) = self.replaced.pop() else { return false };
            self.defer(checkpoint, id, blocks);
        }
        true
    }

    /// Makes deferred extents reusable where the lifetime rule allows.
    pub(super) fn reuse(&mut self) {
        let oldest_hold = self.holds.keys().next().copied();
        while let Some(entry) = self.deferred.first_entry() {
            let freed_by = *entry.key();
            if freed_by >= self.durable || oldest_hold.is_some_and(|held| held < freed_by) {
                break;
            }
            let Extents { list, blocks } = entry.remove();
            self.deferred_blocks -= blocks;
            self.reusable.add(list, blocks);
        }
        self.clear_reusable_slice();
        self.is_reusing |= self.reusable.blocks > 0;
    }

    pub(super) fn clear_reusable_slice(&mut self) {
        for _ in 0..SLICE_EXTENTS {
            let Some((id, blocks)) = self.reusable.pop() else { return };
            self.clear_busy(id, blocks);
        }
    }

    /// Does one turn's work on the reusable extents. Returns whether more remains.
    pub fn step(&mut self) -> bool {
        if self.is_reusing {
            self.clear_reusable_slice();
            self.is_reusing = self.reusable.blocks > 0;
            self.renew_long_run();
        }
        self.is_reusing
    }
}
