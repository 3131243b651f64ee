//! The reclaimer: frees dropped trees in the background. It reads every leaf, because only a leaf names its extents.
//!
//! ```text
//!   dropped tree ─► subtrees ── a root is read ──► batch ── the next checkpoint ──► space map
//!                      ▲  its children  │
//!                      └────────────────┘
//! ```
//!
//! The walk changes only memory. A checkpoint frees the batch and lists the remaining subtrees in the
//! [catalog](crate::store::catalog), under one superblock. So a crash repeats only the reads of one batch.
//!
//! The walk is depth-first and takes one tree at a time, so the list has one page's children for each level, and the
//! roots of the other trees. Formats before 15 have no such list: their checkpoint waits for the walk.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use forebay_core::time::Nanos;

use super::merge::CatalogChange;
use crate::store::catalog::{dropped_key, dropped_value};
use crate::store::disk_queue::DiskQueue;
use crate::store::{PageStore, Work};
use crate::tree::page::PageView;
use crate::tree::{PageRef, Subtree, TreeRef, Value};

/// The walk reads a block in this time, 32 MiB a second, unless it is urgent.
const BLOCK_NANOS: u64 = Nanos::PER_SECOND / 8_192;
/// Pages that one turn handles, and reads in flight.
const SLICE_PAGES: usize = 16;
/// Reads in flight take at most this part of a small cache.
const CACHE_PART: usize = 32;
/// Pages and extents that one checkpoint frees: at least 1 GiB, listed in 4 MiB. Unit tests have small files.
const BATCH_EXTENTS: usize = if cfg!(test) { 128 } else { 260_000 };
/// The least pause before a checkpoint that frees less than a batch.
const CHECKPOINT_PAUSE_NANOS: u64 = Nanos::PER_SECOND;

/// What remains of the dropped trees.
#[derive(Debug, Default)]
pub(in crate::store) struct Reclaimer {
    /// Every binary that may open the file reads the catalog's list.
    pub(super) may_list: bool,
    /// The last one is next.
    subtrees: VecDeque<Subtree>,
    /// The root pages that the catalog lists.
    listed: BTreeSet<u64>,
    batch: Vec<(u64, u16)>,
    batch_blocks: u64,
    /// Pages whose first read has failed, and when their second was due.
    failed: BTreeMap<u64, Nanos>,
    due_at: Nanos,
}

impl Reclaimer {
    /// Continues with the catalog's list.
    pub(super) fn resume(mut subtrees: Vec<Subtree>) -> Reclaimer {
        subtrees.sort_by_key(|it| std::cmp::Reverse(it.root.page.level));
        Reclaimer {
            may_list: !subtrees.is_empty(),
            listed: subtrees.iter().map(|it| it.root.page.id).collect(),
            subtrees: subtrees.into(),
            ..Reclaimer::default()
        }
    }

    /// Takes a tree that the checkpoint under way no longer has in any group.
    pub(super) fn add(&mut self, tree: TreeRef) {
        tree.subtree().into_iter().for_each(|root| self.subtrees.push_front(root));
    }

    /// Frees the batch in the checkpoint under way, and appends the catalog's changes. Returns false if the checkpoint
    /// must wait for the walk.
    pub(super) fn commit(
        &mut self,
        changes: &mut Vec<CatalogChange>,
        work: &mut Work,
        pages: &mut PageStore,
    ) -> bool {
        work.run_again |= !self.batch.is_empty();
        pages.space_mut().free_all(&mut self.batch, std::mem::take(&mut self.batch_blocks));
        if !self.may_list {
            return self.subtrees.is_empty();
        }
        let mut gone = std::mem::take(&mut self.listed);
        for subtree @ Subtree { root, .. } in &self.subtrees {
            self.listed.insert(root.page.id);
            if !gone.remove(&root.page.id) {
                changes.push((dropped_key(root.page.id), Some(dropped_value(subtree))));
            }
        }
        changes.extend(gone.into_iter().map(|id| (dropped_key(id), None)));
        true
    }

    fn next_page(&self) -> Option<PageRef> {
        self.subtrees.back().map(|it| it.root.page).filter(|_| self.batch.len() < BATCH_EXTENTS)
    }

    /// Takes the pages that have arrived, and starts to read the next ones.
    fn walk(&mut self, now: Nanos, work: &mut Work, pages: &mut PageStore, disk: &mut DiskQueue) {
        let is_urgent = !self.may_list || pages.is_short_of_space(now);
        if !is_urgent && now < self.due_at {
            return work.wake_by(self.due_at);
        }
        let taken = (0..SLICE_PAGES).map_while(|_| self.take_page(pages));
        let blocks: u64 = taken.map(|page| u64::from(page.blocks)).sum();
        self.due_at = now + blocks * BLOCK_NANOS;
        let Some(next) = self.next_page() else { return };
        let window = (pages.cache().room_blocks() / CACHE_PART).clamp(1, SLICE_PAGES);
        for Subtree { root, .. } in self.subtrees.iter().rev().take(window) {
            match pages.retry_at(root.page) {
                Some(at) => _ = self.failed.entry(root.page.id).or_insert(at),
                None => pages.prefetch(root.page, disk),
            }
        }
        if blocks > 0 {
            work.run_again = true;
        } else if !pages.cache().expects(&next) {
            // No read is in flight whose completion would cause a turn.
            work.wake_by(pages.retry_at(next).unwrap_or(now + Nanos::PER_MILLI));
        }
    }

    /// Moves the next page and its extents to the batch, unless it has yet to be read.
    fn take_page(&mut self, pages: &mut PageStore) -> Option<PageRef> {
        let page = self.next_page()?;
        let bytes = pages.cache().peek(&page);
        if bytes.is_none() && !self.is_lost(page, pages) {
            return None;
        }
        let patch = self.subtrees.pop_back()?.patch;
        self.failed.remove(&page.id);
        // Blocks that only a lost page refers to stay allocated.
        if let Some(view) = bytes.map(|bytes| PageView::new(bytes, &patch)) {
            for index in 0..view.count() {
                if page.level > 0 {
                    self.subtrees.push_back(view.subtree(index));
                } else if let Value::Overflow(extent) = view.value(index) {
                    self.add_to_batch(extent.page);
                }
            }
        }
        self.add_to_batch(page);
        pages.cache_mut().retire(&page, true);
        Some(page)
    }

    /// Whether the page has failed twice, or once while a checkpoint waits.
    fn is_lost(&self, page: PageRef, pages: &PageStore) -> bool {
        let is_second = |at| self.failed.get(&page.id).is_some_and(|first| *first < at);
        pages.retry_at(page).is_some_and(|at| !self.may_list || is_second(at))
    }

    fn add_to_batch(&mut self, page: PageRef) {
        self.batch.push((page.id, page.blocks));
        self.batch_blocks += u64::from(page.blocks);
    }

    /// Bytes of the keys and items that the walk has yet to pass.
    pub(super) fn remaining_bytes(&self) -> u64 {
        self.subtrees.iter().map(|it| it.root.totals.bytes).sum()
    }

    /// Whether dropped trees still have allocated pages.
    pub(in crate::store) fn is_freeing(&self) -> bool {
        !(self.subtrees.is_empty() && self.batch.is_empty())
    }

    /// Does one turn's work on dropped trees. Returns when a checkpoint should free the batch, if the last one
    /// ended at `finished_at`.
    pub(super) fn step(
        &mut self,
        finished_at: Nanos,
        now: Nanos,
        work: &mut Work,
        pages: &mut PageStore,
        disk: &mut DiskQueue,
    ) -> Option<Nanos> {
        if !self.is_freeing() || (disk.is_closing() && self.may_list) {
            return None;
        }
        self.walk(now, work, pages, disk);
        match (self.subtrees.is_empty(), pages.is_short_of_space(now)) {
            _ if self.batch.is_empty() => None,
            _ if self.batch.len() >= BATCH_EXTENTS => Some(now),
            (true, true) => Some(now),
            (true, false) | (false, true) => Some(finished_at + CHECKPOINT_PAUSE_NANOS),
            (false, false) => None,
        }
    }

    /// The subtrees and the batch: all that dropped trees still have allocated.
    #[cfg(test)]
    pub(in crate::store) fn unfreed(&self) -> (Vec<Subtree>, &[(u64, u16)]) {
        (self.subtrees.clone().into(), &self.batch)
    }
}
