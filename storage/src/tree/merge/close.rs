//! Decides what becomes of an old page when the merge leaves it: it stays, gets a patch or marks, is rewritten, or
//! shares its entries with the next page.

use super::{Merge, MergeInput, PAGE_CUT_COST, State};
use crate::block::BLOCK_BYTES;
use crate::cache::PageCache;
use crate::space::SpaceMap;
use crate::tree::ChildRef;
use crate::tree::build::{Builder, Fill};
use crate::tree::open::first_separator;
use crate::tree::page::PageVersion;
use crate::tree::place::Blocked;

/// A leaf with more dead bytes is rewritten if the next one has changes too, so that dense deletes pack the tree.
const DEAD_BYTES_MAX: usize = BLOCK_BYTES / 8;

impl Merge {
    /// Leaves the page at the path's end, all of whose entries were looked at. Cuts one page from
    /// its builder if there is more than may stay there; called again until the page is left.
    pub(super) fn close_page<I: MergeInput>(
        &mut self,
        input: &I,
        cache: &mut PageCache,
        space: &mut SpaceMap,
    ) -> Result<usize, Blocked> {
        let depth = self.open.len() - 1;
        let open = &self.open[depth];
        debug_assert_eq!(open.index, open.count);
        let level = usize::from(open.child.page.level);
        if !open.changed && open.opened_clean {
            // Nothing changed: the old page serves on.
            let open = self.open.pop().expect("looked at above");
            self.builders[level].clear();
            match self.open.last_mut() {
                None => self.state = State::Done(self.tree),
                Some(parent) => {
                    let separator = first_separator(parent, &[], &open.fence);
                    let patch = parent.view(cache).patch_of(parent.index - 1);
                    self.builders[level + 1].push_child(separator, &open.child, patch);
                    parent.pushed = true;
                }
            }
            self.leave(open, cache);
            return Ok(1);
        }
        let at_right_edge = open.upper.is_none();
        let nothing_above = self.builders[level + 1..].iter().all(Builder::is_empty);
        let is_last = depth == 0 || at_right_edge && nothing_above;
        if level == 1 {
            if !is_last && self.leave_patched(cache, space) {
                return Ok(PAGE_CUT_COST);
            }
            self.builders[1].copy_omitted(&self.open[depth].view(cache));
        }
        if is_last {
            // What is left of the tree is in this builder (and, below a root that outgrew its page,
            // in those above): the old pages above are gone.
            while let Some(open) = self.open.pop() {
                self.leave_behind(open, cache);
            }
            if nothing_above {
                self.builders[level].make_leftmost();
            }
            self.state = State::Finish(level);
            return Ok(1);
        }
        let (builder, upper) = (&self.builders[level], self.open[depth].upper.as_deref());
        if self.next_is_touched(input, cache) {
            if builder.fills_a_page_and_more() {
                return self.cut(level, Fill::Packed, cache, space);
            }
            if self.has_little_to_pack(cache) && self.keep_leaf(Fill::Even, cache, space) {
                return Ok(PAGE_CUT_COST);
            }
        } else if let Some(fill) = upper.and_then(|it| builder.fill_behind_append(it)) {
            return self.keep_or_cut(level, fill, cache, space);
        } else if let Some(full_bytes) = self.next_has_space(cache) {
            self.read_ahead.expect_sharing(full_bytes);
        } else if !(builder.is_empty()
            || !at_right_edge && builder.is_underfull(self.next_sibling(cache)))
        {
            let fill = if at_right_edge && self.appending { Fill::Stream } else { Fill::Even };
            return self.keep_or_cut(level, fill, cache, space);
        }
        let open = self.open.pop().expect("looked at above");
        self.leave_behind(open, cache);
        // Its entries are in the builder, or in pages already; nothing else refers to it.
        let parent = self.open.last_mut().expect("the root is at the right edge");
        parent.changed = true;
        Ok(1)
    }

    fn keep_or_cut(
        &mut self,
        level: usize,
        fill: Fill,
        cache: &mut PageCache,
        space: &mut SpaceMap,
    ) -> Result<usize, Blocked> {
        match self.keep_leaf(fill, cache, space) {
            true => Ok(PAGE_CUT_COST),
            false => self.cut(level, fill, cache, space),
        }
    }

    /// Lets the open page serve as the next leaf, with marks for the entries that are deleted or go to other leaves.
    /// The tree gets the shape that a rewrite would give it. Returns false if the leaf has to be written.
    fn keep_leaf(&mut self, fill: Fill, cache: &PageCache, space: &SpaceMap) -> bool {
        let open = self.open.last_mut().expect("a page is being closed");
        let page = open.child.page;
        let is_leaf = page.level == 0 && open.opened_clean && !open.is_kept;
        // Marks lengthen the parent, which on a full disk might have to split although nothing is freed.
        if !is_leaf || self.version < PageVersion::V4 || space.cannot_grow() || open.must_go(space)
        {
            return false;
        }
        let old = (page, &open.view(cache));
        let Some(child) =
            self.builders[0].cut_by_marks(fill, old, &mut self.patch, &mut self.separator)
        else {
            return false;
        };
        open.is_kept = true;
        self.push_cut(&child);
        true
    }

    /// Whether the open page is a leaf that has lost too few entries to be worth packing with the next one.
    fn has_little_to_pack(&self, cache: &PageCache) -> bool {
        let (open, builder) = (&self.open[self.open.len() - 1], &self.builders[0]);
        open.child.page.level == 0
            && open.opened_clean
            && !builder.is_underfull(None)
            && builder.unused_bytes(&open.view(cache)).is_some_and(|bytes| bytes <= DEAD_BYTES_MAX)
    }

    /// Keeps the open page of level 1, if a patch can hold its changes.
    fn leave_patched(&mut self, cache: &mut PageCache, space: &SpaceMap) -> bool {
        let [.., parent, open] = &mut self.open[..] else { return false };
        let page = open.child.page;
        // A patch lengthens the parent, which on a full disk might have to split although nothing is freed.
        if open.must_go(space) || space.cannot_grow() {
            return false;
        }
        let old = (page, &open.view(cache));
        let Some(child) = self.builders[1].take_as_patch(old, &mut self.patch, &mut self.separator)
        else {
            return false;
        };
        self.builders[2].push_child(
            first_separator(parent, &[], &self.separator),
            &child,
            &self.patch,
        );
        (parent.changed, parent.pushed) = (true, true);
        cache.favour(&page);
        let open = self.open.pop().expect("matched above");
        self.leave(open, cache);
        true
    }

    /// Whether a change falls into the page after the one at the path's end, under the same parent.
    fn next_is_touched<I: MergeInput>(&self, input: &I, cache: &PageCache) -> bool {
        let parent = &self.open[self.open.len() - 2];
        let Some((key, _)) = input.peek() else { return false };
        if parent.index + 1 < parent.count {
            let view = parent.view(cache);
            return view.compare(parent.index + 1, key).is_gt();
        }
        parent.index < parent.count && parent.upper.as_deref().is_none_or(|upper| key < upper)
    }

    /// See [`Builder::fits_beside`], for the changed leaf at the path's end.
    fn next_has_space(&self, cache: &PageCache) -> Option<u64> {
        self.open.last().filter(|leaf| leaf.changed && leaf.child.page.level == 0)?;
        self.builders[0].fits_beside(&self.next_sibling(cache)?)
    }

    fn next_sibling(&self, cache: &PageCache) -> Option<ChildRef> {
        let [.., parent, _] = &self.open[..] else { return None };
        (parent.index < parent.count).then(|| parent.view(cache).child(parent.index))
    }
}
