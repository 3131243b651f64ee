//! Chooses the page that leaves the cache.
//!
//! ```text
//!   leaf, extent ──► probation queue ──► has a chance? ── no ──► evicted
//!                                              │ yes
//!   interior page ─────────────────────────► CLOCK ── no chance left ──► evicted
//! ```
//!
//! In a large table, most leaves are used once. They pass through the queue, and so do not displace the interior pages,
//! each of which leads to a hundred leaves. Eviction takes from the queue while that holds over 1/32 of the cache.
//!
//! The CLOCK has all other frames. A hand passes over them, takes a chance from each page, and evicts a page that has
//! none. The hand also moves one frame for each eviction from the queue. So pages that nothing uses any more leave the
//! CLOCK, and the queue grows into their space, where it can detect a new working set. A page that a merge has
//! replaced returns to the queue.
//!
//! A leaf has a chance if a second request has used it, if it was read and is still unused, if a write has used it and
//! a merge will therefore need it, or if it replaces a [reused](PageCache::is_reused) leaf.
//!
//! Left out: full scan resistance. A scan of more than twice the cache clears it of leaves that no request uses
//! meanwhile.
//!
//! Sources: Corbató, "A Paging Experiment with the Multics System" (1968), for CLOCK; Johnson and Shasha, "2Q" (VLDB
//! 1994), for the queue and for correlated uses.

use super::{Frame, PageCache, State};
use crate::tree::{LEVEL_OVERFLOW, PageRef};

/// The queue keeps at least this part of the cache.
const PROBATION_PART: usize = 32;
/// One request uses a leaf several times: for each row, and after each wait for another page. So its use counts as a
/// second request's only two *epochs* after the first. An epoch ends when this part of the cache has been refilled.
const EPOCH_PART: usize = 8 * PROBATION_PART;
/// Passes of the hand that a leaf or an extent survives.
const LEAF_CHANCES: u8 = 1;
/// The same for an interior page.
const INTERIOR_CHANCES: u8 = 4;

/// Epochs wrap below the other values of [`Usage::first_use`].
const EPOCHS: u8 = 254;
const UNUSED: u8 = EPOCHS;
const REUSED: u8 = EPOCHS + 1;

/// How a cached page was used.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Usage {
    chances: u8,
    /// An epoch, [`UNUSED`] or [`REUSED`].
    first_use: u8,
}

impl Usage {
    /// The chance keeps a page that was read ahead until its first use.
    pub(super) const READ: Usage = Usage { chances: 1, first_use: UNUSED };

    /// Writing a page is its first use. The next merge needs nearly all interior pages again.
    pub(super) fn written(page: &PageRef) -> Usage {
        Usage { chances: if is_interior(page) { INTERIOR_CHANCES } else { 0 }, first_use: REUSED }
    }

    #[inline]
    fn reused(page: &PageRef) -> Usage {
        let chances = if is_interior(page) { INTERIOR_CHANCES } else { LEAF_CHANCES };
        Usage { chances, first_use: REUSED }
    }
}

impl PageCache {
    /// Runs a lookup for a write. The leaves that it uses stay for the merge, which would otherwise read them again.
    pub fn before_write<T>(&self, lookup: impl FnOnce() -> T) -> T {
        self.is_before_write.set(true);
        let found = lookup();
        self.is_before_write.set(false);
        found
    }

    /// Whether the page is cached, and was written or has served more than one request.
    #[must_use]
    pub fn is_reused(&self, page: &PageRef) -> bool {
        self.find(page).is_some_and(|at| self.frames[at as usize].usage.get().first_use == REUSED)
    }

    /// Treats the page as one in repeated use: a merge has patched it, or has written it in place of such a page.
    pub fn favour(&self, page: &PageRef) {
        if let Some(index) = self.find(page) {
            self.frames[index as usize].usage.set(Usage::reused(page));
        }
    }

    /// A merge has replaced the page, which serves reads only until that merge ends. It goes on probation without a
    /// chance, or is dropped at once if it was read for the merge and no request has used it.
    pub fn retire(&mut self, page: &PageRef, was_read_for_merge: bool) {
        let Some(index) = self.find(page) else { return };
        let frame = &self.frames[index as usize];
        let usage = frame.usage.get();
        frame.usage.set(Usage { chances: 0, ..usage });
        if was_read_for_merge && usage.first_use == UNUSED && frame.is_evictable() {
            self.release(index);
        } else if frame.is_evictable() && !self.probation.contains(index) {
            self.probation.push(index, page.blocks);
        }
    }

    #[inline]
    pub(super) fn note_use(&self, frame: &Frame) {
        if frame.usage.get() != Usage::reused(&frame.page) {
            frame.usage.set(self.after_use(frame.usage.get(), &frame.page));
        }
    }

    fn after_use(&self, usage: Usage, page: &PageRef) -> Usage {
        let epoch_blocks = self.blocks().div_ceil(EPOCH_PART) as u64;
        let epoch = (self.entered_blocks / epoch_blocks % u64::from(EPOCHS)) as u8;
        let for_write = u8::from(self.is_before_write.get() && page.level == 0);
        match usage.first_use {
            UNUSED => Usage { chances: for_write, first_use: epoch },
            REUSED => Usage::reused(page),
            first if !is_interior(page) && [first, (first + 1) % EPOCHS].contains(&epoch) => {
                Usage { chances: usage.chances.max(for_write), ..usage }
            }
            _ => Usage::reused(page),
        }
    }

    /// The frame's read or write has ended. A leaf or an extent enters the queue only now, so that eviction never has
    /// to pass a run of unwritten pages there.
    pub(super) fn make_clean(&mut self, index: u32) {
        let frame = &mut self.frames[index as usize];
        frame.state = State::Clean;
        self.entered_blocks += u64::from(frame.page.blocks);
        if !is_interior(&frame.page) {
            self.probation.push(index, frame.page.blocks);
        }
    }

    /// Frees one or two frames; None if all are dirty, pinned or in flight.
    pub(super) fn evict(&mut self) -> Option<()> {
        if self.evict_on_probation(self.blocks() / PROBATION_PART) {
            self.advance_hand();
            return Some(());
        }
        // The queue's last pages go only if the CLOCK has none to give.
        (self.evict_from_clock() || self.evict_on_probation(0) || self.evict_from_clock())
            .then_some(())
    }

    /// Shortens the queue toward `blocks_min` until a page is evicted. Pages with a chance or a pin join the CLOCK.
    fn evict_on_probation(&mut self, blocks_min: usize) -> bool {
        while self.probation.blocks() > blocks_min
            && let Some(index) = self.probation.pop_oldest()
        {
            let frame = &self.frames[index as usize];
            if frame.is_evictable() && frame.usage.get().chances == 0 {
                self.release(index);
                self.evictions += 1;
                return true;
            }
        }
        false
    }

    fn evict_from_clock(&mut self) -> bool {
        (0..(1 + usize::from(INTERIOR_CHANCES)) * self.frames.len()).any(|_| self.advance_hand())
    }

    /// Moves the hand over one frame. Returns whether that frame was evicted.
    fn advance_hand(&mut self) -> bool {
        let index = self.hand;
        self.hand = if index + 1 == self.frames.len() { 0 } else { index + 1 };
        let frame = &self.frames[index];
        if !frame.is_evictable() || self.probation.contains(index as u32) {
            return false;
        }
        let usage = frame.usage.get();
        if usage.chances > 0 {
            frame.usage.set(Usage { chances: usage.chances - 1, ..usage });
            return false;
        }
        self.release(index as u32);
        self.evictions += 1;
        true
    }
}

impl Frame {
    fn is_evictable(&self) -> bool {
        self.state == State::Clean && self.pins == 0
    }
}

fn is_interior(page: &PageRef) -> bool {
    (1..LEVEL_OVERFLOW).contains(&page.level)
}
