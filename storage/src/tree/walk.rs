//! Point lookups and range cursors over a tree.
//!
//! ```text
//!   lookup:   root ─► child ─► … ─► leaf ─► item        any page absent ─► Missing(that page)
//!   cursor:   the same path, kept, so that the next entry is one step away
//! ```
//!
//! Nothing blocks here. After `Missing`, the caller fetches the page and calls again, and a cursor resumes. If
//! the tree has a new root by then, or a page of the path was evicted, the cursor finds its position by key.

use forebay_core::digest::Digest;

use super::pack::{Packed, Stored};
use super::page::PageView;
use super::page::dead::Dead;
use super::{LEVELS_MAX, OverflowRef, PageRef, TreeRef, Value};
use crate::cache::PageCache;
use crate::prefetch::touch_lines;

/// The result of a point lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lookup<'c> {
    /// The item's bytes, borrowed from the page cache.
    Found(&'c [u8]),
    /// The item in packed form, likewise.
    FoundPacked(Packed<'c>),
    /// The item is too large for its leaf, and is stored in separate contiguous blocks, called an *extent*.
    /// [`overflow`] reads the item from there.
    FoundOverflow(OverflowRef),
    /// No item has the key.
    Absent,
    /// This page is not cached. The caller reads it, and repeats the lookup.
    Missing(PageRef),
}

/// Looks up `key`. For a large item, which is stored outside its leaf, returns the reference to the blocks (the
/// *extent*) that hold it.
#[must_use]
pub fn lookup<'c>(cache: &'c PageCache, tree: &TreeRef, key: &[u8]) -> Lookup<'c> {
    let Some(root) = &tree.root else { return Lookup::Absent };
    let (mut page, mut patch) = (root.page, &[][..]);
    loop {
        let Some(bytes) = cache.get(&page) else { return Lookup::Missing(page) };
        let view = PageView::new(bytes, patch);
        if page.level > 0 {
            (page, patch) = view.descend(view.child_index(key));
            continue;
        }
        return in_leaf(&view, view.search(key));
    }
}

/// How far `keys_near` looks on each side of a key, measured in bytes of items. Its callers want keys whose leaf a
/// write to that key rewrites anyway, on every replica. Replicas split their leaves at different keys, so only a row
/// this close to the key is likely to be in the key's leaf on all of them.
const NEAR_BYTES: usize = 1_500;
/// The most keys that [`keys_near`] returns, which bounds the extra work of one write.
const NEAR_KEYS_MAX: usize = 4;

/// Returns a few keys that lie near `key` in the same leaf, and whose plain items satisfy `wanted`. The result is empty
/// unless the leaf is cached.
pub fn keys_near(
    cache: &PageCache,
    tree: &TreeRef,
    key: &[u8],
    wanted: impl Fn(&[u8]) -> bool,
) -> Vec<Vec<u8>> {
    let mut keys = Vec::new();
    let Some(leaf) = cached_leaf(cache, tree, key) else { return keys };
    let (before, after) = leaf.search(key).map_or_else(|at| (at, at), |at| (at, at + 1));
    let mut collect = |entries: &mut dyn Iterator<Item = usize>| {
        let mut distance = 0;
        for entry in entries {
            distance += match leaf.value(entry) {
                Value::Inline(item) => {
                    if keys.len() < NEAR_KEYS_MAX && wanted(item) {
                        keys.push(leaf.with_key(entry, <[u8]>::to_vec));
                    }
                    item.len()
                }
                Value::Packed(packed) => packed.packed_bytes(),
                Value::Overflow(_) => 0,
            };
            if distance > NEAR_BYTES {
                break;
            }
        }
    };
    collect(&mut (0..before).rev());
    collect(&mut (after..leaf.count()));
    keys
}

fn cached_leaf<'c>(cache: &'c PageCache, tree: &TreeRef, key: &[u8]) -> Option<PageView<'c>> {
    let mut view = PageView::new(cache.peek(&tree.root?.page)?, &[]);
    while view.level() > 0 {
        let (page, patch) = view.descend(view.child_index(key));
        view = PageView::new(cache.peek(&page)?, patch);
    }
    Some(view)
}

/// The most keys in one call of [`lookup_together`].
pub const TOGETHER_MAX: usize = 16;

/// The number of bytes at the start of a page that are prefetched into the CPU cache for a search. They cover the
/// page's header and, if its items are small, its array of entry slots.
const SEARCHED_BYTES: usize = 320;
/// The bytes of an entry that are prefetched for a read: the digest, the key and a small item.
const ENTRY_BYTES: usize = 192;

/// Looks up several keys, each in its tree, level by level. The data for every key's next step is prefetched before any
/// key takes that step, so their CPU cache misses overlap. `found[i]` gets what [`lookup`] would return for key `i`.
pub fn lookup_together<'c>(
    cache: &'c PageCache,
    wanted: &[(&TreeRef, &[u8])],
    found: &mut [Lookup<'c>],
) {
    assert!(wanted.len() <= TOGETHER_MAX && found.len() == wanted.len());
    let mut going = [(0, PageRef::default()); TOGETHER_MAX];
    let mut patches: [&[u8]; TOGETHER_MAX] = [&[]; _];
    let mut len = 0;
    for (i, (tree, _)) in wanted.iter().enumerate() {
        found[i] = Lookup::Absent;
        if let Some(root) = &tree.root {
            going[len] = (i, root.page);
            len += 1;
        }
    }
    while len > 0 {
        let mut views = [None; TOGETHER_MAX];
        let mut places = [0; TOGETHER_MAX];
        cache.touch(going[..len].iter().map(|(_, page)| page));
        for (view, (i, page)) in views.iter_mut().zip(&going[..len]) {
            let bytes = cache.get(page);
            touch_lines(bytes.unwrap_or_default(), SEARCHED_BYTES);
            *view = bytes.map(|bytes| PageView::new(bytes, patches[*i]));
        }
        for ((place, view), (i, _)) in places.iter_mut().zip(&views[..len]).zip(&going) {
            if let Some(view) = view {
                *place = view.near(wanted[*i].1);
                // In an interior page, the wanted child is usually the entry before the search position.
                let entry = place.saturating_sub(usize::from(view.level() > 0));
                touch_lines(view.from_entry(entry), ENTRY_BYTES);
            }
        }
        let mut still = 0;
        for at in 0..len {
            let (i, page) = going[at];
            let Some(view) = &views[at] else {
                found[i] = Lookup::Missing(page);
                continue;
            };
            let place = view.resolve(wanted[i].1, places[at]);
            if page.level > 0 {
                let (child, patch) = view.descend(view.child_at(place));
                (going[still], patches[i]) = ((i, child), patch);
                still += 1;
            } else {
                found[i] = in_leaf(view, place);
            }
        }
        len = still;
    }
}

#[inline]
fn in_leaf<'c>(view: &PageView<'c>, place: Result<usize, usize>) -> Lookup<'c> {
    match place {
        Err(_) => Lookup::Absent,
        Ok(i) => match view.value(i) {
            Value::Inline(item) => Lookup::Found(item),
            Value::Packed(packed) => Lookup::FoundPacked(packed),
            Value::Overflow(extent) => Lookup::FoundOverflow(extent),
        },
    }
}

/// The large item that is stored in `extent`, its own range of blocks outside the leaf. None if those blocks are not in
/// the cache.
#[must_use]
pub fn overflow<'c>(cache: &'c PageCache, extent: &OverflowRef) -> Option<Stored<'c>> {
    cache.get(&extent.page).map(|bytes| extent.stored(bytes))
}

/// The order in which a cursor yields keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Ascending keys.
    Forward,
    /// Descending keys.
    Backward,
}

/// One step of a cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step<'k, 'c> {
    /// The next entry.
    Entry {
        /// The entry's key, valid until the next step.
        key: &'k [u8],
        /// The entry's item. For a large item, this is the reference to the blocks outside the leaf (the *extent*) that
        /// hold it.
        value: Value<'c>,
        /// The digest of the key and the item, if the leaf stores it. A leaf always stores the digest of a large item,
        /// whose bytes are outside the leaf.
        digest: Option<Digest>,
    },
    /// This page is not cached. The caller reads it, perhaps with those of [`Cursor::read_ahead`], and steps again.
    Missing(PageRef),
    /// The range is exhausted.
    End,
}

/// A position in a range of keys. A cursor holds no page and no reference to the cache. [`Cursor::set`] reuses its
/// buffers.
///
/// Invariant: while `positioned` is true, `path` leads from the root to a leaf. The index that `path` stores with that
/// leaf is the number of the leaf's entries before the cursor.
#[derive(Debug)]
pub struct Cursor {
    direction: Direction,
    /// The inclusive lower bound.
    lower: Vec<u8>,
    /// The exclusive upper bound. None means the end of the tree.
    upper: Option<Vec<u8>>,
    /// The key of the entry that the cursor has yielded last.
    key: Vec<u8>,
    /// Whether an entry was yielded since the bounds were set.
    started: bool,
    positioned: bool,
    path: Vec<(PageRef, usize)>,
    /// The dead entries of the path's leaf, so that a step needs no parent.
    dead: Dead,
}

impl Cursor {
    /// A cursor over the keys from `lower` (inclusive) to `upper` (exclusive; None: to the end).
    #[must_use]
    pub fn new(lower: &[u8], upper: Option<&[u8]>, direction: Direction) -> Cursor {
        let path = Vec::with_capacity(LEVELS_MAX);
        let (key, started) = (Vec::new(), false);
        let (lower, upper) = (lower.to_vec(), upper.map(<[u8]>::to_vec));
        Cursor {
            direction,
            lower,
            upper,
            key,
            started,
            positioned: false,
            path,
            dead: Dead::default(),
        }
    }

    /// Starts over with other bounds, reusing the buffers.
    pub fn set(&mut self, lower: &[u8], upper: Option<&[u8]>, direction: Direction) {
        self.direction = direction;
        self.lower.clear();
        self.lower.extend_from_slice(lower);
        match (&mut self.upper, upper) {
            (Some(buf), Some(upper)) => {
                buf.clear();
                buf.extend_from_slice(upper);
            }
            (buf, upper) => *buf = upper.map(<[u8]>::to_vec),
        }
        self.started = false;
        self.positioned = false;
        self.path.clear();
    }

    /// Skips the keys from `first` (inclusive) to `end` (exclusive). That range must include the key that the cursor
    /// has yielded last.
    pub fn skip(&mut self, first: &[u8], end: &[u8]) {
        match self.direction {
            Direction::Forward => end.clone_into(&mut self.lower),
            Direction::Backward => first.clone_into(self.upper.get_or_insert_default()),
        }
        (self.started, self.positioned) = (false, false);
    }

    /// The next entry of the range in `tree`.
    pub fn next<'k, 'c>(&'k mut self, cache: &'c PageCache, tree: &TreeRef) -> Step<'k, 'c> {
        let Some(root) = &tree.root else { return Step::End };
        if self.positioned && self.path.first().is_some_and(|(page, _)| *page != root.page) {
            self.positioned = false;
        }
        if !self.positioned && self.upper.as_ref().is_some_and(|upper| *upper <= self.lower) {
            return Step::End;
        }
        if !self.positioned
            && let Err(missing) = self.seek(cache, root.page)
        {
            return Step::Missing(missing);
        }
        loop {
            let (page, index) = *self.path.last().expect("a positioned cursor has a leaf");
            let Some(bytes) = cache.get(&page) else {
                self.positioned = false;
                return Step::Missing(page);
            };
            let view = PageView::of_leaf(bytes, self.dead);
            let entry = match self.direction {
                Direction::Forward => (index < view.count()).then_some(index),
                Direction::Backward => index.checked_sub(1),
            };
            let Some(entry) = entry else {
                match self.next_leaf(cache) {
                    Ok(true) => continue,
                    Ok(false) => return Step::End,
                    Err(missing) => return Step::Missing(missing),
                }
            };
            let outside = match self.direction {
                Direction::Forward => {
                    self.upper.as_deref().is_some_and(|upper| view.compare(entry, upper).is_ge())
                }
                Direction::Backward => view.compare(entry, &self.lower).is_lt(),
            };
            if outside {
                return Step::End;
            }
            let place = self.path.last_mut().expect("looked at above");
            place.1 = if self.direction == Direction::Forward { index + 1 } else { entry };
            self.key.clear();
            view.key_into(entry, &mut self.key);
            self.started = true;
            let (value, digest) = (view.value(entry), view.stored_digest(entry).map(Digest));
            return Step::Entry { key: &self.key, value, digest };
        }
    }

    /// Positions the cursor at the first entry that it has not yielded yet.
    fn seek(&mut self, cache: &PageCache, root: PageRef) -> Result<(), PageRef> {
        if self.started {
            match self.direction {
                // Resume at the smallest possible key after the last one yielded, which is that key with a zero byte
                // appended.
                Direction::Forward => {
                    self.lower.clone_from(&self.key);
                    self.lower.push(0);
                }
                Direction::Backward => {
                    let upper = self.upper.get_or_insert_with(Vec::new);
                    upper.clone_from(&self.key);
                }
            }
            self.started = false;
        }
        self.path.clear();
        let target = match self.direction {
            Direction::Forward => Some(self.lower.as_slice()),
            Direction::Backward => self.upper.as_deref(),
        };
        let mut page = root;
        loop {
            let view = self.view(cache, self.path.len(), page)?;
            if page.level == 0 {
                let index = target.map_or(view.count(), |key| match view.search(key) {
                    Ok(i) | Err(i) => i,
                });
                self.path.push((page, index));
                (self.dead, self.positioned) = (view.dead(), true);
                return Ok(());
            }
            let index = target.map_or(view.count() - 1, |key| view.child_index(key));
            self.path.push((page, index));
            page = view.child_page(index);
        }
    }

    /// A view of `page`, which is at `depth` of the path. A page of level 1 (a parent of leaves) may have outdated
    /// entries, and a leaf may have dead ones. The page's parent then holds the changes as a *patch*, which this
    /// function applies. If the page or such a parent is not cached, the error names the missing page.
    fn view<'c>(
        &self,
        cache: &'c PageCache,
        depth: usize,
        page: PageRef,
    ) -> Result<PageView<'c>, PageRef> {
        let mut patch = &[][..];
        let parents = usize::from(2_u8.saturating_sub(page.level));
        for &(parent, index) in &self.path[depth.saturating_sub(parents)..depth] {
            patch = PageView::new(cache.peek(&parent).ok_or(parent)?, patch).patch_of(index);
        }
        Ok(PageView::new(cache.get(&page).ok_or(page)?, patch))
    }

    /// Goes to the next leaf in the cursor's direction; false if there is none.
    fn next_leaf(&mut self, cache: &PageCache) -> Result<bool, PageRef> {
        // Ascend to the first page that has another child in this direction.
        let mut depth = self.path.len() - 1;
        let mut page = loop {
            if depth == 0 {
                return Ok(false);
            }
            depth -= 1;
            let (page, index) = self.path[depth];
            let view = self.view(cache, depth, page).inspect_err(|_| self.positioned = false)?;
            let next = match self.direction {
                Direction::Forward => (index + 1 < view.count()).then_some(index + 1),
                Direction::Backward => index.checked_sub(1),
            };
            if let Some(next) = next {
                // Stop if the next child lies entirely outside the cursor's range, so that its page is not read.
                if self.direction == Direction::Forward
                    && self.upper.as_deref().is_some_and(|key| view.compare(next, key).is_ge())
                {
                    return Ok(false);
                }
                if self.direction == Direction::Backward && view.compare(index, &self.lower).is_le()
                {
                    return Ok(false);
                }
                self.path.truncate(depth);
                self.path.push((page, next));
                break view.child_page(next);
            }
        };
        // Descend to a leaf of that child: the first leaf when going forward, and the last when going backward.
        loop {
            // If a page is not cached, the path stays incomplete. Clear `positioned`, so that the next step searches
            // for the cursor's key from the root.
            let view =
                self.view(cache, self.path.len(), page).inspect_err(|_| self.positioned = false)?;
            let forward = self.direction == Direction::Forward;
            if page.level == 0 {
                self.path.push((page, if forward { 0 } else { view.count() }));
                self.dead = view.dead();
                return Ok(true);
            }
            let index = if forward { 0 } else { view.count() - 1 };
            self.path.push((page, index));
            page = view.child_page(index);
        }
    }

    /// Returns a key in the cursor's range whose lookup would reach the uncached page. Call this after a forward cursor
    /// has returned `Missing`.
    #[must_use]
    pub fn key_of_missing(&self, cache: &PageCache) -> Vec<u8> {
        let mut key = self.lower.clone();
        for (depth, &(page, index)) in self.path.iter().enumerate() {
            let Ok(view) = self.view(cache, depth, page) else { break };
            if view.level() > 0 && index > 0 && view.compare(index, &key).is_gt() {
                key.clear();
                view.key_into(index, &mut key);
            }
        }
        key
    }

    /// Lists uncached pages to read ahead, up to `max` blocks. If the cursor's last step returned `Missing`, the listed
    /// pages are the siblings that the cursor will visit next. If the last step returned an entry, they are the blocks
    /// (*extents*) that hold the large items among the next entries of the leaf.
    pub fn read_ahead(&self, cache: &PageCache, max: usize, out: &mut Vec<PageRef>) {
        let Some((page, index)) = self.path.last() else { return };
        let Ok(view) = self.view(cache, self.path.len() - 1, *page) else { return };
        if page.level == 0 {
            let extents = self.extents_ahead(&view, *index).scan(max, |left, extent| {
                *left = left.checked_sub(extent.blocks.into())?;
                Some(extent)
            });
            return out.extend(extents.filter(|extent| !cache.expects(extent)));
        }
        let mut blocks = 0;
        for distance in 1..=max {
            let (sibling, within) = match self.direction {
                Direction::Forward if index + distance < view.count() => {
                    let sibling = index + distance;
                    let upper = self.upper.as_deref();
                    (sibling, upper.is_none_or(|key| view.compare(sibling, key).is_lt()))
                }
                Direction::Backward if *index >= distance => {
                    let sibling = index - distance;
                    (sibling, view.compare(sibling + 1, &self.lower).is_gt())
                }
                _ => return,
            };
            let sibling = view.child_page(sibling);
            blocks += usize::from(sibling.blocks);
            if !within || blocks > max {
                return;
            }
            if !cache.expects(&sibling) {
                out.push(sibling);
            }
        }
    }

    /// The *extents* of the leaf's entries that the cursor has not reached yet. An extent is the range of blocks that
    /// holds a large item outside the leaf. `index` is the number of entries before the cursor.
    fn extents_ahead(&self, leaf: &PageView<'_>, index: usize) -> impl Iterator<Item = PageRef> {
        let entries = (0..).map_while(move |distance| match self.direction {
            Direction::Forward => Some(index + distance).filter(|entry| {
                *entry < leaf.count()
                    && self.upper.as_deref().is_none_or(|key| leaf.compare(*entry, key).is_lt())
            }),
            Direction::Backward => index
                .checked_sub(distance + 1)
                .filter(|entry| leaf.compare(*entry, &self.lower).is_ge()),
        });
        entries.filter_map(|entry| leaf.value(entry).extent())
    }
}
