//! Reads that pass many rows: skipping runs of dead ones, reading far ahead, and fetching pages in bulk.

use super::read::just_after;
use super::{Found, GroupOrdinal, PageId, RangeEnd, Store, Visit};
use crate::block::BLOCK_BYTES;
use crate::cache::PageCache;
use crate::tree::page::PageView;
use crate::tree::{PageRef, Value, halve};

/// So many dead rows in a row are remembered as a run. Passing fewer is cheaper than a new search.
const RUN_ROWS_MIN: usize = 8;
/// What [`LongReads::read_ahead`] requests at most.
const AHEAD_BYTES_MAX: usize = 1 << 20;

/// The dead rows since the last live one.
#[derive(Default)]
struct Streak {
    rows: usize,
    first: Vec<u8>,
    /// Exclusive.
    end: Vec<u8>,
    /// The bounds of the earlier streaks that were long enough.
    runs: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Streak {
    fn extend(&mut self, key: &[u8], descending: bool) {
        if self.rows == 0 || descending {
            key.clone_into(&mut self.first);
        }
        if self.rows == 0 || !descending {
            key.clone_into(&mut self.end);
            self.end.push(0);
        }
        self.rows += 1;
    }

    #[inline]
    fn close(&mut self) {
        if std::mem::take(&mut self.rows) >= RUN_ROWS_MIN {
            self.runs.push((std::mem::take(&mut self.first), std::mem::take(&mut self.end)));
        }
    }
}

/// A store's operations for reads that pass many rows or pages.
#[derive(Debug)]
pub struct LongReads<'a>(pub &'a mut Store);

impl LongReads<'_> {
    /// Like [`Store::range`] from `first` on and before `end`, but skips the long runs of tombstones and deletes that
    /// earlier calls have passed. All calls for a group must agree on `is_tombstone`. The visitor decodes the
    /// packed items that it needs, and returns None if that fails.
    pub fn live_range(
        &mut self,
        group: GroupOrdinal,
        (first, end): (&[u8], Option<&[u8]>),
        descending: bool,
        is_tombstone: impl Fn(&[u8]) -> bool,
        mut visit: impl FnMut(&[u8], Found<'_>) -> Option<Visit>,
    ) -> RangeEnd {
        let (mut lower, mut upper) =
            self.0.groups.within_borders(group, first.to_vec(), end.map(<[u8]>::to_vec));
        let (number, mut streak) = (self.0.groups.in_overlay(group), Streak::default());
        let mut known = std::mem::take(&mut self.0.memtable.overlay_mut().dead_runs);
        let ended = loop {
            let mut skipped = None;
            let ended = self.0.walk_rows::<true>(
                group,
                &lower,
                upper.as_deref(),
                descending,
                &mut |key, found| {
                    let value = match found {
                        Found::Plain(value) if value.is_empty() || is_tombstone(value) => value,
                        _ => {
                            streak.close();
                            return visit(key, found);
                        }
                    };
                    streak.extend(key, descending);
                    if streak.rows % RUN_ROWS_MIN == 1 {
                        skipped = known.around(number, key);
                    }
                    match skipped {
                        Some(_) => Some(Visit::Stop),
                        None if value.is_empty() => Some(Visit::Continue),
                        None => visit(key, found),
                    }
                },
            );
            let Some((first, end)) = skipped else { break ended };
            streak.rows = RUN_ROWS_MIN;
            if descending { upper = Some(first.to_vec()) } else { end.clone_into(&mut lower) }
        };
        streak.close();
        for (first, end) in streak.runs {
            known.insert(number, first, end, descending);
        }
        self.0.memtable.overlay_mut().dead_runs = known;
        ended
    }

    /// How much [`LongReads::read_ahead`] requests now. It is little enough to stay cached until it is used.
    #[must_use]
    pub fn read_ahead_bytes(&self) -> usize {
        AHEAD_BYTES_MAX.min(self.0.pages.cache().room_blocks() * BLOCK_BYTES / 16)
    }

    /// Starts to read the pages of the items after this key. Returns the last absent one, to wait for.
    pub fn read_ahead(&mut self, group: GroupOrdinal, after: &[u8]) -> Option<PageRef> {
        let (first, end) = self.0.groups.within_borders(group, just_after(after), None);
        let absent = absent_ahead(self.0, group, (&first, end.as_deref()));
        absent.iter().for_each(|page| self.0.pages.prefetch(*page, &mut self.0.disk));
        absent.last().copied()
    }

    /// Like [`Store::fetch`], for work that reads many pages at once. The read may wait behind other such reads.
    pub fn fetch_in_bulk(&mut self, page: PageRef) -> PageId {
        self.0.pages.fetch_in_bulk(page, &mut self.0.disk)
    }

    /// The size of the items from `first` on and before `end`, in the group's newest tree.
    ///
    /// # Errors
    /// A page to fetch first. An unreadable one gives 0 instead.
    pub fn bytes_between(
        &self,
        group: GroupOrdinal,
        first: &[u8],
        end: &[u8],
    ) -> Result<u64, PageRef> {
        let before =
            |key| halve::totals_before(self.0.pages.cache(), &self.0.groups.get(group).tree, key);
        match before(first).and_then(|first| Ok(before(end)?.bytes.saturating_sub(first.bytes))) {
            Err(page) if self.0.pages.is_unreadable(page) => Ok(0),
            bytes => bytes,
        }
    }
}

/// The pages to read ahead, for any rows from the first bound on and before the second.
pub(super) fn absent_ahead(
    store: &mut Store,
    group: GroupOrdinal,
    bounds: (&[u8], Option<&[u8]>),
) -> Vec<PageRef> {
    let Some(root) = store.groups.get(group).tree.root.map(|it| it.page) else { return Vec::new() };
    let (mut blocks, mut absent) = (LongReads(store).read_ahead_bytes() / BLOCK_BYTES, Vec::new());
    find_absent(store.pages.cache(), (root, &[]), bounds, &mut blocks, &mut absent);
    absent.retain(|page| !store.pages.is_unreadable(*page));
    absent
}

/// Collects the absent ones of the next `blocks` of pages and extents from `first` on.
fn find_absent(
    cache: &PageCache,
    (page, patch): (PageRef, &[u8]),
    (first, end): (&[u8], Option<&[u8]>),
    blocks: &mut usize,
    absent: &mut Vec<PageRef>,
) {
    *blocks = blocks.saturating_sub(page.blocks.into());
    let Some(view) = cache.peek(&page).map(|bytes| PageView::new(bytes, patch)) else {
        // Its children come first.
        if page.level > 0 {
            *blocks /= 2;
        }
        return absent.push(page);
    };
    let start = match page.level {
        0 => view.search(first).unwrap_or_else(|at| at),
        _ => view.child_index(first),
    };
    for at in start..view.count() {
        if *blocks == 0 || at > start && end.is_some_and(|end| view.compare(at, end).is_ge()) {
            return;
        }
        if page.level > 0 {
            find_absent(cache, view.descend(at), (first, end), blocks, absent);
        } else if let Value::Overflow(extent) = view.value(at) {
            *blocks = blocks.saturating_sub(extent.page.blocks.into());
            absent.extend(Some(extent.page).filter(|page| !cache.contains(page)));
        }
    }
}
