//! Salvages the trees: reads each in full, and rebuilds those with corrupt pages.
//!
//! In a group of one, a corrupt page blocks checkpoints and snapshots forever. So such a tree is replaced by a
//! tree of its readable items. That needs space for a second copy of the group, for two checkpoints.
//!
//! The check reads interior pages one by one, and leaves in disk order. A packed item that cannot be decoded is lost,
//! and its page counts as corrupt. The new tree has plain items.

use forebay_core::digest::Digest;
use forebay_core::ids::{GroupId, ShardId};

use super::{Found, Salvage};
use crate::block::{BLOCK_BYTES, BlockBuf, DiskOp, OpId, ShardFile};
use crate::cache::PageCache;
use crate::space::SpaceMap;
use crate::store::disk_queue::ops;
use crate::store::groups::TreeSharing;
use crate::store::recovery::{BlockingDisk, OpenError};
use crate::tree::merge::{Change, Merge, MergeInput, MergeStep};
use crate::tree::pack::{Dictionaries, Stored};
use crate::tree::page::{self, PageView};
use crate::tree::{ChildRef, PageRef, Subtree, TreeRef, Value};

/// Blocks read at a time, and blocks between two pages that are rather read than skipped.
const RUN_BLOCKS: u64 = 256;
const GAP_BLOCKS: u64 = 8;
/// Leaves put in order at a time: some tens of megabytes.
const LEAVES_MAX: usize = 1 << 20;
/// Of a merge's step, in its own units: a few milliseconds.
const MERGE_BUDGET: usize = 50_000;

/// How much has been looked at.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PagesProgress {
    /// Items in the trees that are done.
    pub done_items: u64,
    /// Items in all trees.
    pub total_items: u64,
}

/// What was found damaged in a tree.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Damage {
    pages: u64,
    items: u64,
}

impl Salvage {
    /// Reads all pages of these groups, and notes how many are damaged.
    pub fn check_pages(
        &mut self,
        which: &dyn Fn(GroupId) -> bool,
        disk: &mut dyn BlockingDisk,
        progress: &mut dyn FnMut(PagesProgress),
    ) {
        let shard = self.opening.config.log.shard;
        let groups = &self.opening.groups;
        let wanted = |(group, found): &(&GroupId, &mut Found)| !found.dropped && which(**group);
        let wanted: Vec<&mut Found> =
            self.found.iter_mut().filter(wanted).map(|(_, found)| found).collect();
        let items = |found: &&mut Found| groups.get(found.ordinal).tree.totals().items;
        let total_items = wanted.iter().map(items).sum();
        let mut done_items = 0;
        for found in wanted {
            let tree = self.opening.groups.get(found.ordinal).tree;
            let damage =
                check(shard, &tree, &self.opening.packing.dictionaries, disk, &mut |items| {
                    progress(PagesProgress { done_items: done_items + items, total_items });
                });
            (found.damaged_pages, found.damaged_items) = (damage.pages, damage.items);
            done_items += tree.totals().items;
        }
    }

    /// Everything that is in the group: what can be read of its tree, and what the log adds, in order.
    ///
    /// # Panics
    /// If the group is not here.
    pub fn items(&self, group: GroupId, disk: &mut dyn BlockingDisk) -> Vec<(Vec<u8>, Vec<u8>)> {
        let found = &self.found[&group];
        let tree = self.opening.groups.get(found.ordinal).tree;
        // What was divided may share tree and memory with others.
        let (first, end) = self.opening.groups.borders(found.ordinal);
        let mut items = std::collections::BTreeMap::new();
        let mut leaves =
            Leaves::of(self.opening.config.log.shard, &tree, &self.opening.packing.dictionaries);
        while let Some(leaf) = leaves.next(disk) {
            items.extend(leaf);
        }
        use std::ops::Bound::Unbounded;
        let number = self.opening.groups.in_overlay(found.ordinal);
        items.retain(|key: &Vec<u8>, _| self.opening.overlay.trimmed(number, key).is_none());
        for entry in self.opening.overlay.range(number, Unbounded, Unbounded, false) {
            match entry.item {
                Some(item) => _ = items.insert(entry.key.to_vec(), item.to_vec()),
                None => _ = items.remove(entry.key),
            }
        }
        items.retain(|key, _| first <= &key[..] && end.is_none_or(|end| &key[..] < end));
        items.into_iter().collect()
    }

    /// Counts what each half has of a tree that both still share.
    pub(super) fn count_halves(&mut self, disk: &mut dyn BlockingDisk) {
        let shard = self.opening.config.log.shard;
        for found in self.found.values_mut() {
            let state = self.opening.groups.get(found.ordinal);
            if state.sharing == TreeSharing::Shared && !found.dropped {
                let borders = self.opening.groups.borders(found.ordinal);
                let root = state.tree.subtree();
                found.items = root.map(|root| count(shard, &root, borders, disk));
            }
        }
    }

    /// Puts a tree of all that can be read in the place of each that has damaged pages.
    pub(super) fn replace_damaged_trees(
        &mut self,
        disk: &mut dyn BlockingDisk,
    ) -> Result<(), OpenError> {
        let shard = self.opening.config.log.shard;
        let mut replaced: Vec<(TreeRef, TreeRef)> = Vec::new();
        // An intact tree may list a lost dictionary too, if all of its items have been overwritten.
        self.opening.groups.iter_mut().for_each(|(_, state)| state.dictionaries.forget_lost());
        for found in self.found.values().filter(|found| found.damaged_pages > 0) {
            let opening = &mut self.opening;
            let state = opening.groups.get_mut(found.ordinal);
            // Both halves of a group may have the same one.
            if let Some((_, new)) = replaced.iter().find(|(old, _)| *old == state.tree) {
                (state.tree, state.dictionaries) = (*new, Default::default());
                continue;
            }
            let (old, mut leaves) =
                (state.tree, Leaves::of(shard, &state.tree, &opening.packing.dictionaries));
            state.tree = load(&mut leaves, disk, &mut opening.cache, &mut opening.space)?;
            state.dictionaries = Default::default();
            replaced.push((old, state.tree));
            // What is below a damaged interior page cannot be found: those blocks stay taken.
            for page in leaves.passed {
                opening.space.free(page.id, page.blocks);
                opening.cache.forget(page.id);
            }
        }
        Ok(())
    }
}

/// Items below a page from one key up to another: only pages on the borders are read.
fn count(
    shard: ShardId,
    subtree: &Subtree,
    (first, end): (&[u8], Option<&[u8]>),
    disk: &mut dyn BlockingDisk,
) -> u64 {
    let (page, patch) = (&subtree.root.page, &subtree.patch);
    let Some(buf) = read(shard, page, disk) else { return 0 };
    let view = PageView::new(&buf, patch);
    let mut keys = vec![Vec::new(); view.count()];
    keys.iter_mut().enumerate().for_each(|(index, key)| view.key_into(index, key));
    let is_before_end = |key: &[u8]| end.is_none_or(|end| key < end);
    if page.level == 0 {
        return keys.iter().filter(|key| first <= &key[..] && is_before_end(key)).count() as u64;
    }
    let mut items = 0;
    for (index, key) in keys.iter().enumerate() {
        // Behind the last one there may be anything.
        let next = keys.get(index + 1);
        if !is_before_end(key) || next.is_some_and(|next| &next[..] <= first) {
            continue;
        }
        let is_inside =
            first <= &key[..] && (end.is_none() || next.is_some_and(|n| is_before_end(n)));
        let child = view.child(index);
        items += match is_inside {
            true => child.totals.items,
            false => count(shard, &view.subtree(index), (first, end), disk),
        };
    }
    items
}

/// Looks at every page of a tree. `passed` is told how many items have been gone by.
fn check(
    shard: ShardId,
    tree: &TreeRef,
    dictionaries: &Dictionaries,
    disk: &mut dyn BlockingDisk,
    passed: &mut dyn FnMut(u64),
) -> Damage {
    let mut damage = Damage::default();
    let mut stack = Vec::from_iter(tree.subtree());
    let (mut leaves, mut items) = (Vec::new(), 0);
    while let Some(Subtree { root: child, patch }) = stack.pop() {
        if child.page.level == 0 {
            leaves.push(Subtree { root: child, patch });
        } else if let Some(buf) = read(shard, &child.page, disk) {
            let view = PageView::new(&buf, &patch);
            stack.extend((0..view.count()).map(|index| view.subtree(index)));
        } else {
            damage.pages += 1;
            damage.items += child.totals.items;
        }
        if leaves.len() >= LEAVES_MAX || stack.is_empty() {
            items += leaves.iter().map(|leaf| leaf.root.totals.items).sum::<u64>();
            check_leaves(shard, &mut leaves, dictionaries, disk, &mut damage);
            passed(items);
        }
    }
    damage
}

/// Looks at leaves, and at the big items outside of them, in the order of the disk.
fn check_leaves(
    shard: ShardId,
    leaves: &mut Vec<Subtree>,
    dictionaries: &Dictionaries,
    disk: &mut dyn BlockingDisk,
    damage: &mut Damage,
) {
    let (mut extents, mut buffer) = (Vec::new(), Vec::new());
    let mut is_lost =
        |key: &[u8], stored: Stored<'_>| dictionaries.plain(key, stored, &mut buffer).is_err();
    leaves.sort_unstable_by_key(|leaf| leaf.root.page.id);
    let pages: Vec<PageRef> = leaves.iter().map(|leaf| leaf.root.page).collect();
    read_all(shard, &pages, disk, &mut |at, bytes| match bytes {
        Some(bytes) => {
            let (view, before) = (PageView::new(bytes, &leaves[at].patch), damage.items);
            for index in 0..view.count() {
                match view.value(index) {
                    Value::Inline(_) => {}
                    Value::Packed(item) => {
                        let is_lost =
                            view.with_key(index, |key| is_lost(key, Stored::Packed(item)));
                        damage.items += u64::from(is_lost);
                    }
                    Value::Overflow(extent) => {
                        let key = extent.is_packed.then(|| view.with_key(index, <[u8]>::to_vec));
                        extents.push((extent, key.unwrap_or_default()));
                    }
                }
            }
            damage.pages += u64::from(damage.items > before);
        }
        None => {
            damage.pages += 1;
            damage.items += leaves[at].root.totals.items;
        }
    });
    leaves.clear();
    extents.sort_unstable_by_key(|(extent, _)| extent.page.id);
    let pages: Vec<PageRef> = extents.iter().map(|(extent, _)| extent.page).collect();
    read_all(shard, &pages, disk, &mut |at, bytes| {
        let (extent, key) = &extents[at];
        if bytes.is_none_or(|bytes| is_lost(key, extent.stored(bytes))) {
            damage.pages += 1;
            damage.items += 1;
        }
    });
}

/// Reads pages that are in the order of the disk; `each` gets the number of a page, and its bytes unless it
/// is damaged.
fn read_all(
    shard: ShardId,
    pages: &[PageRef],
    disk: &mut dyn BlockingDisk,
    each: &mut dyn FnMut(usize, Option<&[u8]>),
) {
    let end_of = |page: &PageRef| page.id + u64::from(page.blocks);
    let mut begin = 0;
    while begin < pages.len() {
        let first = pages[begin].id;
        let follows = |pair: &[PageRef]| {
            pair[1].id <= end_of(&pair[0]) + GAP_BLOCKS && end_of(&pair[1]) - first <= RUN_BLOCKS
        };
        let count = 1 + pages[begin..].windows(2).take_while(|pair| follows(pair)).count();
        let run = &pages[begin..begin + count];
        let blocks = end_of(run.last().expect("one at least")) - first;
        let (op, file) = (OpId(ops::OTHER), ShardFile::Pages);
        let (offset_bytes, buf) = (first * BLOCK_BYTES as u64, BlockBuf::zeroed(blocks as usize));
        let done = disk.carry_out(DiskOp::Read { op, file, offset_bytes, buf });
        let whole = done.buf.filter(|_| done.result.is_ok());
        for (index, page) in run.iter().enumerate() {
            let at = (page.id - first) as usize * BLOCK_BYTES;
            let bytes =
                whole.as_ref().map(|buf| &buf[at..at + usize::from(page.blocks) * BLOCK_BYTES]);
            match bytes.filter(|bytes| page::validate(bytes, page, shard).is_ok()) {
                Some(bytes) => each(begin + index, Some(bytes)),
                // Alone, and once more: the device may have been at fault for a moment, or for a neighbour.
                None => each(begin + index, read(shard, page, disk).as_deref()),
            }
        }
        begin += count;
    }
}

fn read(shard: ShardId, page: &PageRef, disk: &mut dyn BlockingDisk) -> Option<BlockBuf> {
    let (op, file, offset_bytes) =
        (OpId(ops::OTHER), ShardFile::Pages, page.id * BLOCK_BYTES as u64);
    let buf = BlockBuf::zeroed(usize::from(page.blocks).max(1));
    let done = disk.carry_out(DiskOp::Read { op, file, offset_bytes, buf });
    let buf = done.buf.filter(|_| done.result.is_ok())?;
    page::validate(&buf, page, shard).is_ok().then_some(buf)
}

/// The readable leaves of a tree, from left to right.
struct Leaves<'a> {
    shard: ShardId,
    dictionaries: &'a Dictionaries,
    /// The next one is the last.
    stack: Vec<Subtree>,
    /// Every page met.
    passed: Vec<PageRef>,
}

impl<'a> Leaves<'a> {
    fn of(shard: ShardId, tree: &TreeRef, dictionaries: &'a Dictionaries) -> Leaves<'a> {
        let stack = Vec::from_iter(tree.subtree());
        Leaves { shard, dictionaries, stack, passed: Vec::new() }
    }

    /// The items of the next leaf, without those that cannot be read.
    fn next(&mut self, disk: &mut dyn BlockingDisk) -> Option<Vec<(Vec<u8>, Vec<u8>)>> {
        loop {
            let Subtree { root: ChildRef { page, .. }, patch } = self.stack.pop()?;
            self.passed.push(page);
            let Some(buf) = read(self.shard, &page, disk) else { continue };
            let view = PageView::new(&buf, &patch);
            if page.level > 0 {
                self.stack.extend((0..view.count()).rev().map(|index| view.subtree(index)));
                continue;
            }
            let (mut items, mut buffer) = (Vec::with_capacity(view.count()), Vec::new());
            for index in 0..view.count() {
                let (key, value) = (view.with_key(index, <[u8]>::to_vec), view.value(index));
                self.passed.extend(value.extent());
                let extent = value.extent().and_then(|extent| read(self.shard, &extent, disk));
                if let Ok(stored) = value.stored(|_| extent.as_deref())
                    && let Ok(item) = self.dictionaries.plain(&key, stored, &mut buffer)
                {
                    items.push((key, item.to_vec()));
                }
            }
            return Some(items);
        }
    }
}

/// What goes into a new tree next.
struct Input {
    /// In order, the next one last.
    items: Vec<(Vec<u8>, Vec<u8>)>,
    complete: bool,
}

impl MergeInput for Input {
    fn peek(&self) -> Option<(&[u8], Change<'_>)> {
        self.items.last().map(|(key, item)| (&key[..], Change::Put(item)))
    }

    fn advance(&mut self, _: Digest, _: Digest) {
        self.items.pop();
    }

    fn first_key_from(&self, _: &[u8]) -> Option<&[u8]> {
        unreachable!("nothing is read ahead of a tree that is new")
    }

    fn is_unfinished(&self) -> bool {
        !self.complete
    }
}

/// A new tree of these leaves' items.
fn load(
    leaves: &mut Leaves<'_>,
    disk: &mut dyn BlockingDisk,
    cache: &mut PageCache,
    space: &mut SpaceMap,
) -> Result<TreeRef, OpenError> {
    let mut merge = Merge::new(TreeRef::EMPTY);
    let mut input = Input { items: Vec::new(), complete: false };
    let mut issued = ops::OTHER;
    loop {
        while input.items.is_empty() && !input.complete {
            match leaves.next(disk) {
                Some(items) => input.items = items.into_iter().rev().collect(),
                None => input.complete = true,
            }
        }
        issued += 1;
        match merge.step(&mut input, cache, space, MERGE_BUDGET) {
            MergeStep::Progress => {}
            MergeStep::CacheFull => {
                let write = cache.next_write(OpId(issued)).expect("it is full of pages to write");
                cache.finish_write(disk.carry_out(write))?;
            }
            MergeStep::NeedSpace(run) => {
                let grow = space.grow(run, run, OpId(issued)).expect("one growth at a time");
                space.grown(disk.carry_out(grow).result)?;
            }
            MergeStep::Missing(_) => unreachable!("a new tree has nothing to read"),
            MergeStep::Done(tree) => return Ok(tree),
        }
    }
}
