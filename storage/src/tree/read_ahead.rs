//! Read-ahead for a merge: the pages that its next changes fall into, across parents.
//!
//! ```text
//!   level 1    [A]   [B]   [C]   [D]   [E]        parents are requested first,
//!   level 0   a  a    b   c c c                   then their leaves
//!             ▲ merge         ▲ leaves    ▲ parents
//! ```
//!
//! In a table far larger than the overlay, each parent has only a few changed leaves. Reading ahead within one
//! parent would keep two or three reads in flight, and the merge would run at the device's latency.
//!
//! Read-ahead costs a seek and a descent for each page, so it starts at the first miss, and stops when all pages
//! that it finds are cached.

use std::collections::VecDeque;

use super::merge::MergeInput;
use super::page::PageView;
use super::{PageRef, TreeRef};
use crate::cache::PageCache;

/// The page reads in flight that keep a device busy. A merge requests so many pages of one level ahead.
pub(crate) const WINDOW_PAGES_MAX: usize = 64;
/// The same while requests read from the device too.
pub(crate) const YIELDING_PAGES_MAX: usize = 16;
/// Read-ahead stops after this many cached pages in a row.
const CACHED_PAGES_MAX: usize = 4 * WINDOW_PAGES_MAX;

/// Finds the pages that a merge needs next.
#[derive(Debug, Default)]
pub(super) struct ReadAhead {
    /// By level: leaves and their parents. Higher pages are few, and are requested on the way.
    levels: [Level; 2],
    pub(super) yields: bool,
    /// How many more cached pages may be found before it stops; 0 while it is stopped.
    cached_pages_left: usize,
    /// The bytes of a full leaf, and for how many more leaves a full one's neighbour is read too.
    full_bytes: u64,
    sharing_leaves_left: usize,
    requests: Vec<PageRef>,
    upper: Vec<u8>,
}

/// How far ahead one level is.
#[derive(Debug, Default)]
struct Level {
    /// The pages of all changes before this key were found.
    next_key: Vec<u8>,
    is_at_end: bool,
    /// Pages that the merge has yet to enter, in order, and whether each had to be read.
    window: VecDeque<(u64, bool)>,
}

impl ReadAhead {
    /// Forgets the previous tree.
    pub(super) fn reset(&mut self) {
        for level in &mut self.levels {
            level.next_key.clear();
            level.is_at_end = false;
            level.window.clear();
        }
        self.cached_pages_left = 0;
    }

    /// The merge has missed a page.
    pub(super) fn start(&mut self) {
        self.cached_pages_left = CACHED_PAGES_MAX;
    }

    /// A leaf has overflowed into its neighbour, so the next ones of `full_bytes` probably will.
    pub(super) fn expect_sharing(&mut self, full_bytes: u64) {
        (self.full_bytes, self.sharing_leaves_left) = (full_bytes, WINDOW_PAGES_MAX);
    }

    /// The merge enters a page. Returns whether the page was read for this merge.
    pub(super) fn enter(&mut self, page: &PageRef) -> bool {
        let Some(Level { window, .. }) = self.levels.get_mut(usize::from(page.level)) else {
            return false;
        };
        let Some(at) = window.iter().position(|(id, _)| *id == page.id) else { return false };
        window.drain(..=at).next_back().is_some_and(|(_, was_read)| was_read)
    }

    /// The pages to read now, so that the windows are full again.
    pub(super) fn refill<I: MergeInput>(
        &mut self,
        tree: &TreeRef,
        input: &I,
        cache: &PageCache,
    ) -> &[PageRef] {
        self.requests.clear();
        let Some(root) = tree.root.filter(|_| self.cached_pages_left > 0) else { return &[] };
        // No more than will surely still be cached when the merge comes to them.
        let cached_max = (cache.room_blocks() / 16).max(2);
        let pages_max =
            cached_max.min(if self.yields { YIELDING_PAGES_MAX } else { WINDOW_PAGES_MAX });
        for level in (0..root.page.level.min(2)).rev() {
            // Reads are submitted in batches, in which the kernel joins adjacent ones.
            if self.levels[usize::from(level)].window.len() <= pages_max / 2 {
                while self.levels[usize::from(level)].window.len() < pages_max
                    && self.find_next(root.page, level, input, cache).is_some()
                {}
            }
        }
        &self.requests
    }

    /// Adds the next changed page of `level` to its window; None at the end, or if an ancestor is not cached yet.
    fn find_next<I: MergeInput>(
        &mut self,
        root: PageRef,
        level: u8,
        input: &I,
        cache: &PageCache,
    ) -> Option<()> {
        let ahead = &mut self.levels[usize::from(level)];
        let key = if ahead.is_at_end { None } else { input.first_key_from(&ahead.next_key) }?;
        let (mut page, mut is_last, mut neighbour) = (root, true, None);
        let mut patch: &[u8] = &[];
        while page.level > level {
            let Some(bytes) = cache.peek(&page) else {
                self.requests.extend(Some(page).filter(|page| !cache.expects(page)));
                return None;
            };
            let view = PageView::new(bytes, patch);
            let index = view.child_index(key);
            if index + 1 < view.count() {
                self.upper.clear();
                view.key_into(index + 1, &mut self.upper);
                is_last = false;
                if page.level == 1 && self.sharing_leaves_left > 0 {
                    self.sharing_leaves_left -= 1;
                    let (leaf, next) = (view.child(index).totals, view.child(index + 1));
                    let is_full = leaf.bytes + leaf.bytes / leaf.items.max(1) > self.full_bytes;
                    let has_space = next.totals.bytes < self.full_bytes - self.full_bytes / 10;
                    neighbour =
                        (is_full && has_space && !cache.expects(&next.page)).then_some(next.page);
                }
            }
            (page, patch) = view.descend(index);
        }
        std::mem::swap(&mut ahead.next_key, &mut self.upper);
        ahead.is_at_end = is_last;
        let is_absent = !cache.expects(&page);
        ahead.window.push_back((page.id, is_absent));
        ahead.window.extend(neighbour.map(|page| (page.id, true)));
        self.requests.extend(neighbour);
        if is_absent {
            self.requests.push(page);
            self.start();
        } else {
            self.cached_pages_left = self.cached_pages_left.saturating_sub(1);
        }
        Some(())
    }
}
