//! The merge: applies a sorted stream of changes to a tree, and produces a new tree.
//!
//! ```text
//!   old tree, left to right            builders, one a level            new pages
//!
//!   level 1  [A B C D E]  ───untouched children───►  A B' C D1 D2 …  ──cut──►  …
//!                 │ │
//!   level 0      [B][D]  + changes ──entries──►  b1 b2 b3 …           ──cut──►  B'  D1 D2
//! ```
//!
//! The merge goes down to the leaf of the next change, passes the children on its left to the
//! builder of their level unread, mixes the leaf's entries with the changes, and cuts the mixture
//! into pages, whose references go to the builder of the next level. So each touched page is read
//! once and written once, from left to right, whatever the batch; and memory is a few pages a level.
//!
//! A page left underfull is not written: its entries stay in the builder, and the merge goes into
//! the next page of the level even if no change falls there, and both become one (or two halves).
//! A leaf that overflows does the same if the next one has space: that writes two pages, as a split does, and adds none.
//! A page whose entries did not change is passed on as it was, and so is a page of level 1 whose few changed
//! entries fit a patch in its parent. A leaf stays too if a new one would have only entries of it, as after a delete or
//! in one half of a split. Its reference then marks the other entries as dead.
//!
//! Neighbours that are all rewritten share what they hold: where the next page of the same parent
//! has changes, too, pages are cut nearly full (`Fill::Packed`) and the rest waits for it. Only
//! before an untouched page is what is left cut evenly, half a page of it at least. So a batch as
//! large as the tree packs it, no page is rewritten for the sake of packing alone, and the pages
//! written are hardly ever more than those replaced and those that the new bytes fill.
//!
//! It runs in slices: [`Merge::step`] stops when its budget is used, when a page is missing, when the
//! cache is full of unwritten pages or the file of allocated ones; every state in which it can stop
//! is a state from which it goes on.
//!
//! Separators: an entry's separator is a lower bound of its child and above everything to its left.
//! The first entry that a page gives to its builder carries the page's own separator, so that no
//! gap opens when the first children of a page vanish.
//!
//! Invariants: a builder holds only entries that come before everything still to be read at its
//! level; while a builder is not empty, no untouched child passes above it; input keys ascend
//! strictly.
//!
//! **A part of a tree** can be merged into alone ([`Merge::reset_within`]): a tree is cut so where a partition
//! was divided. The merge then enters the pages on the way to the part's borders whether changes fall there or
//! not, takes from them what is inside, and passes all between them on as ever. So both sides write fresh
//! pages along one path, and every other page belongs to one of them as it was.
//!
//! Left out: combining an underfull page with its left neighbour. Only the rightmost page of a level
//! has no right one, so at most one page a level stays small.

mod close;
mod input;
mod trim;

pub use input::{Change, MergeInput};

use super::build::{Builder, Fill};
use super::open::{Cut, Open, Within, first_separator, push_old};
use super::pack::Packer;
use super::page::{PAGE_BLOCKS_MAX, PageVersion, PageView, Run};
use super::place::{Blocked, Room, next_page, store_item};
use super::read_ahead::ReadAhead;
use super::{ChildRef, LEVELS_MAX, PageRef, TreeRef};
use crate::block::BLOCK_BYTES;
use crate::cache::PageCache;
use crate::space::SpaceMap;
use forebay_core::digest::Digest;

/// Budget units: one is about 100 ns.
const PAGE_OPEN_COST: usize = 3;
const PAGE_CUT_COST: usize = 15;
const BLOCK_COPY_COST: usize = 6;

/// Blocks that a merge of so many changes, of which so many bytes go to tree pages, may take at worst
/// in a tree of `live_blocks`, beside a few for its top. The space map reserves runs for wide leaves.
///
/// Each change rewrites its leaf and its share of the path. But no page is rewritten twice, and where
/// changes are so dense that this counts, neighbours are packed: a page cut from a run of them is
/// three quarters full even if its entries are as large as they get (15/16, less half an entry of a
/// third), and what the end of a run wastes, it has from the untouched page or the parent after it.
#[must_use]
pub fn blocks_max(changes: u64, bytes: u64, live_blocks: u64) -> u64 {
    let new = bytes.div_ceil(BLOCK_BYTES as u64);
    (3 * changes).min(live_blocks + live_blocks / 3) + new + new / 3
}

/// Why a slice ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MergeStep {
    /// The budget is used: step again.
    Progress,
    /// Read this page, and those of [`Merge::read_ahead`]. Then step again.
    Missing(PageRef),
    /// The cache has no room: carry out its writes ([`PageCache::next_write`]), then step again.
    CacheFull,
    /// The file has no run of this many blocks: let it grow ([`SpaceMap::grow`]), then step again.
    /// If it cannot, keep the merge until it can, or [`Merge::abandon`] it: the changes are still
    /// in the log and the overlay.
    NeedSpace(u64),
    /// The new tree. Its pages are dirty in the cache.
    Done(TreeRef),
}

impl From<Blocked> for MergeStep {
    fn from(blocked: Blocked) -> MergeStep {
        match blocked {
            Blocked::CacheFull => MergeStep::CacheFull,
            Blocked::NeedSpace(blocks) => MergeStep::NeedSpace(blocks),
        }
    }
}

enum State {
    /// Nothing has been done.
    Start,
    /// Going through the old tree; `open` is the path.
    Walk,
    /// Through an empty tree: all changes go to the leaf builder.
    Load,
    /// All that is left of the tree is in this level's builder and those above.
    Finish(usize),
    Done(TreeRef),
}

/// A merge under way.
pub struct Merge {
    tree: TreeRef,
    state: State,
    /// From the root down.
    open: Vec<Open>,
    builders: Vec<Builder>,
    version: PageVersion,
    /// The last change went after every key of the tree: more of the same may follow.
    appending: bool,
    /// The leaf builder has entries of a leaf in repeated use, so its new leaves should stay cached.
    replaces_reused_leaf: bool,
    /// The page that stopped the last action.
    missing: PageRef,
    read_ahead: ReadAhead,
    allocated: Vec<(u64, u16)>,
    freed: Vec<(u64, u16)>,
    /// Of `freed`.
    replaced_blocks: u64,
    separator: Vec<u8>,
    patch: Vec<u8>,
    /// Fences and bounds of pages that were left.
    spare_keys: Vec<Vec<u8>>,
    stats: MergeStats,
    /// What of the old tree it is about, if not all.
    within: Option<Within>,
    /// See [`Merge::lose`].
    lost: Option<PageRef>,
    /// Its pages are borrowed: no checkpoint holds them until it adopts them.
    borrows: bool,
    /// Packs the new items once it has a dictionary. Starting over takes that away.
    pub packer: Packer,
}

/// What a merge did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MergeStats {
    /// Changes taken.
    pub changes: u64,
    /// Tree pages of the old tree that were gone through.
    pub pages_read: u64,
    /// Tree pages and extents written.
    pub pages_written: u64,
    /// Their blocks.
    pub blocks_written: u64,
    /// Blocks of the old tree that the new one does not hold.
    pub blocks_freed: u64,
}

impl Merge {
    /// A merge into `tree`.
    #[must_use]
    pub fn new(tree: TreeRef) -> Merge {
        Merge {
            tree,
            state: State::Start,
            open: Vec::new(),
            builders: Vec::new(),
            version: PageVersion::V1,
            appending: false,
            replaces_reused_leaf: false,
            missing: PageRef::default(),
            read_ahead: ReadAhead::default(),
            allocated: Vec::new(),
            freed: Vec::new(),
            replaced_blocks: 0,
            separator: Vec::new(),
            patch: Vec::new(),
            spare_keys: Vec::new(),
            stats: MergeStats::default(),
            within: None,
            lost: None,
            borrows: false,
            packer: Packer::default(),
        }
    }

    /// Loads a new tree whose pages are borrowed ([`SpaceMap::borrow`]) until the caller, who gets
    /// them from [`Merge::take_allocated`], adopts them or gives them back.
    #[must_use]
    pub fn borrowing() -> Merge {
        Merge { borrows: true, ..Merge::new(TreeRef::EMPTY) }
    }

    /// Pages and extents written so far, for a merge that borrows them.
    pub fn take_allocated(&mut self) -> Vec<(u64, u16)> {
        assert!(self.borrows && self.open.is_empty());
        std::mem::take(&mut self.allocated)
    }

    /// Starts over with another tree, reusing the buffers. The last merge is done or abandoned.
    pub fn reset(&mut self, tree: TreeRef) {
        assert!(self.open.is_empty() && self.allocated.is_empty() && self.freed.is_empty());
        assert!(self.builders.iter().all(Builder::is_empty));
        self.tree = tree;
        self.state = State::Start;
        (self.appending, self.replaces_reused_leaf) = (false, false);
        (self.within, self.lost) = (None, None);
        self.read_ahead.reset();
        self.packer.reset();
        self.stats = MergeStats::default();
    }

    /// Starts over with the items from `first` on and before `end` of a tree that others have the rest of.
    /// All changes are to be in between, or to insert keys that the tree lacks before `first`. Pages that hold items on both sides of a border are freed by
    /// whoever has the lower side.
    pub fn reset_within(&mut self, tree: TreeRef, first: &[u8], end: Option<&[u8]>) {
        self.reset(tree);
        self.within = Some(Within::new(first, end));
    }

    /// Sets whether read-ahead leaves most of the device's queue to requests.
    pub fn yield_to_requests(&mut self, yields: bool) {
        self.read_ahead.yields = yields;
    }

    /// Pages that the merge will need soon. Each is named once; call this after every step.
    pub fn read_ahead<I: MergeInput>(&mut self, input: &I, cache: &PageCache) -> &[PageRef] {
        self.read_ahead.refill(&self.tree, input, cache)
    }

    /// The page that the merge misses cannot be read: the new tree will lack the items below it. The blocks that only
    /// this page refers to stay allocated.
    pub fn lose(&mut self, page: PageRef) {
        self.lost = Some(page);
    }

    /// Blocks of the old tree that the new one will not hold, as far as the merge has come.
    #[must_use]
    pub fn replaced_blocks(&self) -> u64 {
        self.replaced_blocks
    }

    /// What was done so far.
    #[must_use]
    pub fn stats(&self) -> MergeStats {
        self.stats
    }

    /// Gives up: what was written is freed, the old tree stays.
    pub fn abandon(&mut self, cache: &mut PageCache, space: &mut SpaceMap) {
        for open in self.open.drain(..) {
            open.frame.into_iter().for_each(|frame| cache.unpin(frame));
        }
        assert!(!self.borrows, "whoever borrowed gives back");
        // They stay in the cache as replaced pages do, and are written before they can be reused.
        space.free_all(&mut self.allocated, self.stats.blocks_written);
        self.freed.clear();
        self.replaced_blocks = 0;
        self.builders.iter_mut().for_each(Builder::clear);
        self.packer.reset();
        self.state = State::Done(self.tree);
    }

    /// Works for about `budget` times 100 ns.
    pub fn step<I: MergeInput>(
        &mut self,
        input: &mut I,
        cache: &mut PageCache,
        space: &mut SpaceMap,
        budget: usize,
    ) -> MergeStep {
        self.version = cache.page_version();
        self.builders.iter_mut().for_each(|builder| builder.version = self.version);
        let mut left = budget;
        while left > 0 {
            let cost = match self.state {
                State::Start => Ok(self.start(input, cache)),
                State::Walk => self.walk(input, cache, space, left),
                State::Load => self.load(input, cache, space, left),
                State::Finish(level) => self.finish(level, cache, space),
                State::Done(tree) => {
                    assert!(input.peek().is_none(), "the new tree has every change");
                    self.commit(space);
                    return MergeStep::Done(tree);
                }
            };
            match cost {
                Ok(Some(cost)) => left = left.saturating_sub(cost + input.take_cost()),
                Ok(None) => {
                    self.read_ahead.start();
                    return MergeStep::Missing(self.missing);
                }
                Err(blocked) => return blocked.into(),
            }
        }
        MergeStep::Progress
    }

    /// The new tree stands: what it does not share with the old one is free once older checkpoints
    /// are gone.
    fn commit(&mut self, space: &mut SpaceMap) {
        if !self.borrows {
            self.allocated.clear();
        }
        self.stats.blocks_freed += self.replaced_blocks;
        space.free_all(&mut self.freed, self.replaced_blocks);
        self.replaced_blocks = 0;
        assert!(self.open.is_empty() && self.builders.iter().all(Builder::is_empty));
    }

    fn start<I: MergeInput>(&mut self, input: &I, cache: &mut PageCache) -> Option<usize> {
        if input.peek().is_none() && !input.is_unfinished() && self.within.is_none() {
            self.state = State::Done(self.tree);
            return Some(1);
        }
        let Some(root) = self.tree.root else {
            self.builder(0).set_fence(&[]);
            self.state = State::Load;
            return Some(1);
        };
        let cut = self.within.as_ref().map_or(Cut::default(), Within::of_root);
        let cost = self.open_page(cache, root, None, cut)?;
        self.state = State::Walk;
        Some(cost)
    }

    fn builder(&mut self, level: usize) -> &mut Builder {
        assert!(level < LEVELS_MAX);
        while self.builders.len() <= level {
            self.builders.push(Builder::new(self.builders.len() as u8, self.version));
        }
        &mut self.builders[level]
    }

    /// Enters a page of the old tree; None if it is missing. `bounds` are its separator and upper
    /// bound, unless it is the root, and `cut` says on which sides it reaches out of the part.
    fn open_page(
        &mut self,
        cache: &mut PageCache,
        child: ChildRef,
        bounds: Option<(Vec<u8>, Option<Vec<u8>>)>,
        cut: Cut,
    ) -> Option<usize> {
        if self.lost == Some(child.page) {
            return Some(self.open_as_empty(child, bounds.unwrap_or_default(), cut));
        }
        let Some(frame) = cache.pin(&child.page) else {
            self.missing = child.page;
            return None;
        };
        let parent = self.open.last();
        let patch = parent.map_or(&[][..], |parent| parent.view(cache).patch_of(parent.index - 1));
        let view = PageView::new(cache.pinned(frame), patch);
        let inside = self.within.as_ref().map(|within| within.entries(&view, cut));
        let inside = inside.unwrap_or(0..view.count());
        if child.page.level > 0 && inside.is_empty() {
            // The part ends between the page's separator and its first entry, where a subtree was deleted.
            cache.unpin(frame);
            return Some(self.open_as_empty(child, bounds.unwrap_or_default(), cut));
        }
        let ((fence, upper), dead) = (bounds.unwrap_or_default(), view.dead());
        let builder = self.builder(usize::from(child.page.level));
        let opened_clean = builder.is_empty();
        if opened_clean && child.page.level == 0 {
            builder.set_fence(&fence);
        }
        if child.page.level == 0 {
            self.replaces_reused_leaf &= !opened_clean;
            self.replaces_reused_leaf |= cache.is_reused(&child.page);
        }
        let parent = self.open.last().filter(|_| child.page.level == 1);
        self.open.push(Open {
            parent: parent.and_then(|parent| Some((parent.frame?, parent.index - 1))),
            dead,
            is_kept: false,
            child,
            frame: Some(frame),
            begin: inside.start,
            index: inside.start,
            count: inside.end,
            fence,
            upper,
            changed: cut != Cut::default(),
            pushed: false,
            opened_clean,
            was_read_ahead: self.read_ahead.enter(&child.page),
            cut,
        });
        self.stats.pages_read += 1;
        Some(PAGE_OPEN_COST)
    }

    /// Enters a page as if it led to one empty leaf, which takes the changes in the page's range.
    fn open_as_empty(
        &mut self,
        child: ChildRef,
        bounds: (Vec<u8>, Option<Vec<u8>>),
        cut: Cut,
    ) -> usize {
        for level in (0..=child.page.level).rev() {
            let (fence, upper) = bounds.clone();
            let builder = self.builder(usize::from(level));
            if level == 0 && builder.is_empty() {
                builder.set_fence(&fence);
            }
            // Only the topmost is a page that can be freed.
            let cut = Cut { below: cut.below || level < child.page.level, ..cut };
            let child = ChildRef { page: PageRef { level, ..child.page }, ..child };
            self.open.push(Open::empty(child, fence, upper, cut));
        }
        PAGE_OPEN_COST
    }

    /// Lets go of a page of the path.
    fn leave(&mut self, open: Open, cache: &mut PageCache) {
        open.frame.into_iter().for_each(|frame| cache.unpin(frame));
        // The root's fence is empty, and not one of the spare ones.
        let keys = [Some(open.fence), open.upper].into_iter().flatten();
        self.spare_keys.extend(keys.filter(|key| key.capacity() > 0));
    }

    /// Lets go of a page that has changed, and frees it unless it is a leaf that was kept with marks.
    fn leave_behind(&mut self, open: Open, cache: &mut PageCache) {
        if open.is_kept {
            return self.leave(open, cache);
        }
        if !open.cut.below {
            self.freed.push((open.child.page.id, open.child.page.blocks));
            self.replaced_blocks += u64::from(open.child.page.blocks);
        }
        let (page, was_read_ahead) = (open.child.page, open.was_read_ahead);
        self.leave(open, cache);
        cache.retire(&page, was_read_ahead);
    }

    /// Room for a key: a merge goes through many pages, and allocates for none of them once warm.
    fn spare_key(&mut self) -> Vec<u8> {
        let mut key = self.spare_keys.pop().unwrap_or_default();
        key.clear();
        key
    }

    /// One action at the end of the path.
    fn walk<I: MergeInput>(
        &mut self,
        input: &mut I,
        cache: &mut PageCache,
        space: &mut SpaceMap,
        budget: usize,
    ) -> Result<Option<usize>, Blocked> {
        let open = self.open.last_mut().expect("the path ends in a page");
        let level = usize::from(open.child.page.level);
        if self.builders[level].is_streaming() {
            // Even an unchanged page can get here, if its separator lacks the prefix of its entries. Once some of them
            // are in a new page, the old one must go.
            open.changed = true;
            self.builders[level].copy_omitted(&open.view(cache));
            return self.cut(level, Fill::Stream, cache, space).map(Some);
        }
        if level == 0 {
            self.walk_leaf(input, cache, space, budget).map(Some)
        } else if open.index < open.count {
            Ok(self.walk_interior(input, cache))
        } else {
            self.close_page(input, cache, space).map(Some)
        }
    }

    /// Passes untouched children on, or enters the next touched one; None if that is missing.
    fn walk_interior<I: MergeInput>(&mut self, input: &I, cache: &mut PageCache) -> Option<usize> {
        let depth = self.open.len() - 1;
        let open = &mut self.open[depth];
        let level = usize::from(open.child.page.level);
        let (lower, upper) = self.builders.split_at_mut(level);
        let carrying = lower.iter().any(|builder| !builder.is_empty());
        let view = open.view(cache);
        let next_key = input.peek().map(|(key, _)| key);
        // The first child to enter: the next one while entries wait below, else the next change's.
        let enter = if carrying {
            open.index
        } else {
            match next_key {
                Some(key) if open.upper.as_deref().is_none_or(|upper| key < upper) => {
                    view.child_index(key).max(open.begin)
                }
                _ => open.count,
            }
        };
        let within = self.within.as_ref();
        let enter = within.map_or(enter, |within| open.next_entered(&view, within, enter));
        debug_assert!(enter >= open.index, "changes ascend");
        let passed = enter - open.index;
        while open.index < enter {
            let entry = match view.first_run(open.index..enter) {
                Run::Slots(slots) if open.pushed => {
                    open.index += slots.len();
                    upper[0].push_slots(&view, slots);
                    continue;
                }
                // The first entry may get the page's own separator.
                Run::Slots(slots) => view.stored_entry(slots.start),
                Run::Edited(entry) => entry,
            };
            upper[0].push_stored_child(first_separator(open, view.prefix(), entry.1[1]), entry);
            (open.index, open.pushed) = (open.index + 1, true);
        }
        if passed > 0 || enter == open.count {
            return Some(1 + passed / 2);
        }
        let child = view.child(enter);
        if !cache.contains(&child.page) && self.lost != Some(child.page) {
            self.missing = child.page;
            return None;
        }
        let (mut fence, mut bound) = (self.spare_key(), self.spare_key());
        let open = &self.open[depth];
        let view = open.view(cache);
        let cut = self.within.as_ref().map_or(Cut::default(), |w| open.cut_of(&view, w, enter));
        if enter == open.begin {
            fence.extend_from_slice(&open.fence);
        } else {
            view.key_into(enter, &mut fence);
        }
        let bound = if enter + 1 < open.count {
            view.key_into(enter + 1, &mut bound);
            Some(bound)
        } else if let Some(upper) = &open.upper {
            bound.extend_from_slice(upper);
            Some(bound)
        } else {
            self.spare_keys.push(bound);
            None
        };
        self.open[depth].index += 1;
        let cost = self.open_page(cache, child, Some((fence, bound)), cut);
        debug_assert!(cost.is_some());
        cost
    }

    /// Mixes the open leaf's entries with the changes.
    fn walk_leaf<I: MergeInput>(
        &mut self,
        input: &mut I,
        cache: &mut PageCache,
        space: &mut SpaceMap,
        budget: usize,
    ) -> Result<usize, Blocked> {
        let open = self.open.last_mut().expect("the path ends in a leaf");
        let next =
            input.peek().filter(|(key, _)| open.upper.as_deref().is_none_or(|upper| *key < upper));
        let view = open.view(cache);
        let Some((key, change)) = next else {
            // No change left here: the rest as it is.
            let rest = open.count - open.index;
            push_old(&mut self.builders[0], &view, open.index..open.count);
            open.index = open.count;
            open.pushed |= rest > 0;
            return Ok(self.close_page(input, cache, space)? + rest);
        };
        let (at, same) = match view.search(key) {
            Ok(i) => (i, true),
            Err(i) => (i.max(open.begin), false),
        };
        debug_assert!(at >= open.index, "changes ascend");
        // In parts, so that a page of long entries does not outgrow the builder or the budget.
        let passed = (at - open.index).min(budget);
        push_old(&mut self.builders[0], &view, open.index..open.index + passed);
        open.index += passed;
        open.pushed |= passed > 0;
        if open.index < at {
            return Ok(passed);
        }
        if let Change::Trim { .. } = change {
            return Ok(passed + self.trim_leaf(input, cache));
        }
        let old = same.then(|| view.value(at));
        let old_bytes = old.map(|old| old.item_bytes());
        let replaced = old.and_then(|old| old.extent());
        let gone = if same { Digest(view.digest(at)) } else { Digest::EMPTY };
        let mut put = Digest::EMPTY;
        let appending = at == open.count && open.upper.is_none();
        let mut cost = 2;
        match change {
            Change::Put(item) => {
                put = Digest::of(key, item);
                cost += self.put((key, item, put), cache, space)?;
                self.appending = appending;
            }
            Change::Delete => {}
            Change::Trim { .. } => unreachable!("handled above"),
        }
        // Only now, when nothing can stop the change any more.
        let (open, is_put) =
            (self.open.last_mut().expect("looked at above"), matches!(change, Change::Put(_)));
        open.pushed |= is_put;
        open.changed |= is_put || same;
        if let Some(PageRef { id, blocks, .. }) = replaced {
            self.freed.push((id, blocks));
            self.replaced_blocks += u64::from(blocks);
        }
        open.index += usize::from(same);
        if let Some(old_bytes) = old_bytes {
            input.replaces(old_bytes);
        }
        input.advance(gone, put);
        self.stats.changes += 1;
        Ok(cost + passed)
    }

    /// Gives a new item to the leaf builder, and returns the cost.
    #[inline]
    fn put(
        &mut self,
        (key, item, digest): (&[u8], &[u8], Digest),
        cache: &mut PageCache,
        space: &mut SpaceMap,
    ) -> Result<usize, Blocked> {
        let room = if self.borrows { Room::Borrowed } else { Room::Extent };
        let forms = (item, self.packer.pack(key, item, digest.0));
        let value =
            store_item(&mut self.stats, key, forms, room, cache, space, &mut self.allocated)?;
        self.builders[0].push_item([key, &[]], &value, digest.0);
        let blocks = value.extent().map_or(0, |extent| usize::from(extent.blocks));
        Ok(blocks * BLOCK_COPY_COST + self.packer.take_cost())
    }

    /// All changes into an empty tree.
    fn load<I: MergeInput>(
        &mut self,
        input: &mut I,
        cache: &mut PageCache,
        space: &mut SpaceMap,
        budget: usize,
    ) -> Result<Option<usize>, Blocked> {
        let mut cost = 0;
        while cost < budget {
            // All levels, so that memory is a few pages each however large the tree.
            if let Some(level) = self.builders.iter().position(Builder::is_streaming) {
                return Ok(Some(cost + self.cut(level, Fill::Stream, cache, space)?));
            }
            let Some((key, change)) = input.peek() else {
                if input.is_unfinished() {
                    return Ok(Some(budget));
                }
                self.appending = true;
                self.state = State::Finish(0);
                return Ok(Some(cost + 1));
            };
            cost += 2;
            let mut put = Digest::EMPTY;
            if let Change::Put(item) = change {
                put = Digest::of(key, item);
                cost += self.put((key, item, put), cache, space)?;
            }
            input.advance(Digest::EMPTY, put);
            cost += input.take_cost();
            self.stats.changes += 1;
        }
        Ok(Some(cost))
    }

    /// Cuts a page off a builder and gives it to the next one.
    fn cut(
        &mut self,
        level: usize,
        fill: Fill,
        cache: &mut PageCache,
        space: &mut SpaceMap,
    ) -> Result<usize, Blocked> {
        self.builder(level + 1);
        let (plan, (mut buf, place)) =
            next_page(&self.builders[level], fill, self.borrows, cache, space)?;
        let child = self.builders[level].cut(plan, place, &mut buf, &mut self.separator);
        cache.insert(child.page, buf);
        if self.replaces_reused_leaf {
            cache.favour(&child.page);
        }
        self.allocated.push((child.page.id, child.page.blocks));
        self.stats.pages_written += 1;
        self.stats.blocks_written += plan.blocks as u64;
        self.patch.clear();
        self.push_cut(&child);
        Ok(PAGE_CUT_COST * plan.blocks)
    }

    /// Gives the page that was cut last, with its separator and patch, to the builder of the next level.
    fn push_cut(&mut self, child: &ChildRef) {
        let level = usize::from(child.page.level);
        // The path holds the levels from the root down to some level not above this one.
        let root_level = self.open.first().map_or(0, |open| usize::from(open.child.page.level));
        let parent = (root_level > level).then(|| &mut self.open[root_level - level - 1]);
        match parent {
            Some(parent) => {
                parent.changed = true;
                let separator = first_separator(parent, &[], &self.separator);
                self.builders[level + 1].push_child(separator, child, &self.patch);
                parent.pushed = true;
            }
            None => self.builders[level + 1].push_child([&self.separator, &[]], child, &self.patch),
        }
    }

    /// Makes pages of what the builders hold, from `level` up to a single root.
    fn finish(
        &mut self,
        level: usize,
        cache: &mut PageCache,
        space: &mut SpaceMap,
    ) -> Result<Option<usize>, Blocked> {
        self.builder(level + 1);
        let above = !self.builders[level + 1].is_empty();
        if self.builders[level].is_empty() {
            self.state = if above { State::Finish(level + 1) } else { State::Done(TreeRef::EMPTY) };
            return Ok(Some(1));
        }
        if !above && let Some(root) = self.builders[level].only_child() {
            self.builders[level].clear();
            self.state = State::Done(TreeRef { root: Some(root) });
            return Ok(Some(1));
        }
        let fill = if self.appending { Fill::Stream } else { Fill::Even };
        self.cut(level, fill, cache, space).map(Some)
    }
}

impl std::fmt::Debug for Merge {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Merge").field("stats", &self.stats).finish_non_exhaustive()
    }
}

const _: () = assert!(PAGE_BLOCKS_MAX <= u16::MAX as usize);
