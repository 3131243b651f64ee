//! Reads a tree page in place, together with what its parent has for it: a [patch](super::patch) at level 1, and
//! the marks of [dead entries](super::dead) for a leaf.

use std::cmp::Ordering;
use std::hint::select_unpredictable;
use std::ops::Range;

use forebay_core::digest::Digest;
use forebay_core::limits::ENCODED_KEY_BYTES_MAX;

use super::dead::Dead;
use super::entry::{self, Form};
use super::patch::{self, Found, Kind};
use super::{
    BIRTH, COUNT, HEADER_BYTES, LENGTH_MASK, LEVEL, OVERFLOW_BIT, PACKED_BIT, PREFIX, SLOT_BYTES,
    USED, hint_of, put, u16_at, u32_at, u64_at, u128_at,
};
use crate::block::BLOCK_BYTES;
use crate::tree::pack::Packed;
use crate::tree::{ChildRef, LEVEL_OVERFLOW, OverflowRef, PageRef, Subtree, Totals, Value};

/// Orders the concatenation of `parts` against `key`.
#[inline]
fn compare_parts(parts: [&[u8]; 3], mut key: &[u8]) -> Ordering {
    for part in parts.into_iter().filter(|part| !part.is_empty()) {
        let (head, rest) = key.split_at(part.len().min(key.len()));
        match part.cmp(head) {
            Ordering::Equal => key = rest,
            order => return order,
        }
    }
    0.cmp(&key.len())
}

/// Consecutive entries of an interior page.
pub(crate) enum Run<'a> {
    /// The page stores them in these slots.
    Slots(Range<usize>),
    /// One [entry](PageView::entry) that the patch has inserted or replaced.
    Edited((Form, [&'a [u8]; 3])),
}

/// A validated tree page, read in place. Its entries are those of the page with its patch, which for a leaf are
/// the live ones. Indexes count those entries.
///
/// Only [`validate`](super::validate()) (for bytes from a device) and the page builders make the bytes that this type
/// may look at, so its slicing cannot fail.
#[derive(Clone, Copy)]
pub struct PageView<'a> {
    bytes: &'a [u8],
    slots: &'a [[u8; SLOT_BYTES]],
    prefix: &'a [u8],
    /// Empty unless the page is of level 1.
    patch: &'a [u8],
    /// Empty unless it is a leaf.
    dead: Dead,
}

impl<'a> PageView<'a> {
    /// Looks at validated bytes, with the [patch](PageView::patch_of) that the page's parent has for it. A root's is
    /// empty.
    #[inline]
    #[must_use]
    pub fn new(bytes: &'a [u8], patch: &'a [u8]) -> PageView<'a> {
        let count = usize::from(u16_at(bytes, COUNT));
        let prefix_bytes = usize::from(u16_at(bytes, PREFIX));
        let slots_end = HEADER_BYTES + count * SLOT_BYTES;
        let (slots, _) = bytes[HEADER_BYTES..slots_end].as_chunks::<SLOT_BYTES>();
        let prefix = &bytes[slots_end..slots_end + prefix_bytes];
        let (patch, dead) = if bytes[LEVEL] == 0 { (&[][..], patch) } else { (patch, &[][..]) };
        PageView { bytes, slots, prefix, patch, dead: Dead::decode(dead) }
    }

    /// The same for a leaf, with what [`PageView::dead`] gave for it.
    #[inline]
    pub(crate) fn of_leaf(bytes: &'a [u8], dead: Dead) -> PageView<'a> {
        PageView { dead, ..PageView::new(bytes, &[]) }
    }

    /// A leaf's dead entries.
    pub(crate) fn dead(&self) -> Dead {
        self.dead
    }

    /// The slot of a leaf's entry `i`.
    pub(crate) fn slot_of(&self, i: usize) -> usize {
        self.dead.slot_of(i)
    }

    /// The marks that leave only these slots of a leaf, which ascend. None if another slot cannot be marked.
    pub(crate) fn marks_for(&self, live: impl Iterator<Item = usize>) -> Option<Dead> {
        let (stored, mut live) = (self.as_stored(), live.peekable());
        let mut dead = (0..self.slots.len()).filter(|slot| live.next_if_eq(slot).is_none());
        // Each reference to an extent is its only one.
        dead.try_fold(Dead::default(), |dead, slot| {
            dead.with(slot).filter(|_| stored.value(slot).extent().is_none())
        })
    }

    /// The page without its patch, which is not part of any tree.
    pub(crate) fn as_stored(&self) -> PageView<'a> {
        PageView::new(self.bytes, &[])
    }

    /// Whether the patch names only stored entries, hides no extent, and leaves some entries, in order. Page and patch
    /// are validated apart, so a writer's bug could break that.
    #[must_use]
    pub fn fits_patch(&self) -> bool {
        let is_found = |i| {
            let mut key = Vec::new();
            self.key_into(i, &mut key);
            self.search(&key) == Ok(i)
        };
        let has_extent = |slot| self.as_stored().value(slot).extent().is_some();
        patch::edits(self.patch).all(|edit| edit.next_index() <= self.slots.len())
            && self.dead.end() <= self.slots.len()
            && !self.dead.slots().any(has_extent)
            && self.count() > 0
            && (self.patch.is_empty() || (0..self.count()).all(is_found))
    }

    /// The patch for child `i`. A leaf's patch is the marks of its dead entries.
    #[inline]
    #[must_use]
    pub fn patch_of(&self, i: usize) -> &'a [u8] {
        self.descend(i).1
    }

    /// The page of child `i`, and the patch for it.
    #[inline]
    #[must_use]
    pub fn descend(&self, i: usize) -> (PageRef, &'a [u8]) {
        debug_assert!(self.level() > 0);
        let (form, [reference, _, patch]) = self.entry(i);
        (entry::child_page(form, reference), patch)
    }

    /// Child `i` with its patch.
    #[must_use]
    pub fn subtree(&self, i: usize) -> Subtree {
        Subtree { root: self.child(i), patch: self.patch_of(i).to_vec() }
    }

    /// Entries.
    #[inline]
    #[must_use]
    pub fn count(&self) -> usize {
        patch::count(self.patch, self.slots.len()) - self.dead.count()
    }

    /// What all keys begin with.
    #[must_use]
    pub fn prefix(&self) -> &'a [u8] {
        self.prefix
    }

    /// 0 for a leaf.
    #[inline]
    #[must_use]
    pub fn level(&self) -> u8 {
        self.bytes[LEVEL]
    }

    /// Checkpoint that wrote the page.
    #[must_use]
    pub fn birth(&self) -> u64 {
        u64_at(self.bytes, BIRTH)
    }

    /// Bytes in use.
    #[must_use]
    pub fn used_bytes(&self) -> u32 {
        u32_at(self.bytes, USED)
    }

    /// Bytes in use, without those of a leaf's dead entries.
    #[must_use]
    pub fn live_bytes(&self) -> u32 {
        let parts = self.dead.slots().flat_map(|slot| self.stored_entry(slot).1);
        let dead = parts.map(<[u8]>::len).sum::<usize>() + self.dead.count() * SLOT_BYTES;
        self.used_bytes() - dead as u32
    }

    /// The page's length.
    pub(crate) fn blocks(&self) -> usize {
        self.bytes.len() / BLOCK_BYTES
    }

    /// Hint, offset, form, and the key's stored bytes.
    #[inline]
    fn slot(&self, i: usize) -> (u32, usize, Form, usize) {
        let slot = u64::from_le_bytes(self.slots[i]);
        let (form, key_bytes) = Form::of_slot((slot >> 48) as u16);
        (slot as u32, (slot >> 32) as u16 as usize, form, key_bytes)
    }

    /// The form of entry `i`; and its fixed part, its key's stored bytes, and what follows them.
    #[inline]
    pub(crate) fn entry(&self, i: usize) -> (Form, [&'a [u8]; 3]) {
        match self.patch.is_empty() {
            true => self.stored_entry(self.dead.slot_of(i)),
            false => self.found_entry(patch::find(self.patch, i)),
        }
    }

    fn found_entry(&self, found: Found<'a>) -> (Form, [&'a [u8]; 3]) {
        match found {
            Found::Stored { index, .. } => self.stored_entry(index),
            Found::Edited(edit) if edit.kind == Kind::Insert => {
                (Form::Short, [edit.reference, edit.suffix, edit.dead])
            }
            Found::Edited(edit) => {
                (Form::Short, [edit.reference, self.stored_entry(edit.index).1[1], edit.dead])
            }
        }
    }

    /// The first entries in `range` of an interior page, with one search of its patch.
    pub(crate) fn first_run(&self, range: Range<usize>) -> Run<'a> {
        match patch::find(self.patch, range.start) {
            Found::Stored { index, run } => Run::Slots(index..index + run.min(range.len())),
            edited @ Found::Edited(_) => Run::Edited(self.found_entry(edited)),
        }
    }

    /// The entry of slot `i`.
    #[inline(always)]
    pub(crate) fn stored_entry(&self, i: usize) -> (Form, [&'a [u8]; 3]) {
        let (_, at, form, key_bytes) = self.slot(i);
        let end =
            if i + 1 < self.slots.len() { self.slot(i + 1).1 } else { self.used_bytes() as usize };
        let (fixed, rest) = self.bytes[at..end].split_at(form.fixed_bytes(self.level()));
        let (key, tail) = rest.split_at(key_bytes);
        (form, [fixed, key, tail])
    }

    /// The separator of child `i` after the prefix.
    #[inline]
    #[must_use]
    pub fn suffix(&self, i: usize) -> &'a [u8] {
        assert!(self.level() > 0, "a leaf's keys are not contiguous");
        self.entry(i).1[1]
    }

    /// The key (or separator) of an entry after the prefix.
    #[inline]
    fn suffix_parts(&self, (form, [fixed, key, tail]): (Form, [&'a [u8]; 3])) -> [&'a [u8]; 3] {
        if !form.has_spans() {
            return [key, &[], &[]];
        }
        let [partition, sort] = entry::spanned(fixed, tail, self.prefix.len()).expect("validated");
        [key, partition, sort]
    }

    /// Appends the whole key (or separator) of entry `i`.
    pub fn key_into(&self, i: usize, out: &mut Vec<u8>) {
        out.extend_from_slice(self.prefix);
        self.suffix_parts(self.entry(i)).iter().for_each(|part| out.extend_from_slice(part));
    }

    /// Calls `with` for the key of entry `i`, without allocating.
    pub(crate) fn with_key<T>(&self, i: usize, with: impl FnOnce(&[u8]) -> T) -> T {
        let [stored, partition, sort] = self.suffix_parts(self.entry(i));
        let parts = [self.prefix, stored, partition, sort];
        let key_bytes: usize = parts.iter().map(|part| part.len()).sum();
        let key: &mut [u8] =
            if key_bytes <= 256 { &mut [0; 256] } else { &mut [0; ENCODED_KEY_BYTES_MAX] };
        let mut at = 0;
        for part in parts {
            put(key, at, part);
            at += part.len();
        }
        with(&key[..at])
    }

    /// Orders entry `i` against `key`.
    #[must_use]
    pub fn compare(&self, i: usize, key: &[u8]) -> Ordering {
        let common = self.prefix.len().min(key.len());
        self.prefix[..common].cmp(&key[..common]).then_with(|| {
            if key.len() < self.prefix.len() {
                Ordering::Greater
            } else {
                compare_parts(self.suffix_parts(self.entry(i)), &key[common..])
            }
        })
    }

    /// The place of `key`: Ok(i) if entry `i` has it, Err(i) if it would stand before entry `i`.
    #[inline]
    pub fn search(&self, key: &[u8]) -> Result<usize, usize> {
        self.resolve(key, self.near(key))
    }

    /// The first half of a search, which reads the slots alone: no entry before this slot has the
    /// key. [`PageView::resolve`] goes on from there, at the entry.
    #[inline]
    #[must_use]
    pub fn near(&self, key: &[u8]) -> usize {
        let Some(rest) = self.after_prefix(key) else {
            return if key < self.prefix { 0 } else { self.slots.len() };
        };
        let hint = hint_of(rest);
        // The number of slots with a smaller hint, without branches that a random key would miss.
        let mut low = 0;
        let mut size = self.slots.len();
        while size > 1 {
            let half = size / 2;
            let smaller = self.slot(low + half - 1).0 < hint;
            low = select_unpredictable(smaller, low + half, low);
            size -= half;
        }
        low + usize::from(size == 1 && self.slot(low).0 < hint)
    }

    /// The key without the page's prefix, if it has that.
    #[inline]
    fn after_prefix<'k>(&self, key: &'k [u8]) -> Option<&'k [u8]> {
        // A few bytes as a rule, for which a comparison of any length is a long way round.
        if let (1..=8, Some(key_head)) = (self.prefix.len(), key.first_chunk()) {
            let prefix_at = HEADER_BYTES + self.slots.len() * SLOT_BYTES;
            if let Some(prefix_head) = self.bytes[prefix_at..].first_chunk() {
                let differ = u64::from_le_bytes(*key_head) ^ u64::from_le_bytes(*prefix_head);
                let beyond = 64 - 8 * self.prefix.len() as u32;
                return (differ << beyond == 0).then(|| &key[self.prefix.len()..]);
            }
        }
        key.strip_prefix(self.prefix)
    }

    /// The bytes of the entry at a place from [`PageView::near`], and what follows it.
    #[inline]
    #[must_use]
    pub fn from_entry(&self, place: usize) -> &'a [u8] {
        if place == self.slots.len() { &[] } else { &self.bytes[self.slot(place).1..] }
    }

    /// The second half of a search.
    #[inline]
    pub fn resolve(&self, key: &[u8], near: usize) -> Result<usize, usize> {
        match self.after_prefix(key) {
            Some(rest) if self.level() == 0 => self.dead.search(self.search_slots(rest, near)),
            Some(rest) => patch::search(self.patch, rest, self.search_slots(rest, near)),
            None => Err(if key < self.prefix { 0 } else { self.count() }),
        }
    }

    /// Searches the stored entries from slot `low` on for a key that has `rest` after the prefix.
    #[inline]
    fn search_slots(&self, rest: &[u8], mut low: usize) -> Result<usize, usize> {
        let hint = hint_of(rest);
        if low == self.slots.len() || self.slot(low).0 != hint {
            return Err(low);
        }
        // Usually one or two entries share a hint; long runs of equal hints are halved.
        let mut high = self.slots.len();
        let mut step = 1;
        while low + step < high {
            if self.slot(low + step).0 != hint {
                high = low + step;
                break;
            }
            step *= 2;
        }
        while low < high {
            let middle = low + (high - low) / 2;
            let order =
                self.slot(middle).0.cmp(&hint).then_with(|| {
                    compare_parts(self.suffix_parts(self.stored_entry(middle)), rest)
                });
            match order {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return Ok(middle),
                Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    /// Index of the child whose range has `key`: the last whose separator is not greater, or the
    /// first child.
    #[inline]
    #[must_use]
    pub fn child_index(&self, key: &[u8]) -> usize {
        self.child_at(self.search(key))
    }

    /// As [`PageView::child_index`], of what a search found.
    #[inline]
    #[must_use]
    pub fn child_at(&self, found: Result<usize, usize>) -> usize {
        match found {
            Ok(i) => i,
            Err(i) => i.saturating_sub(1),
        }
    }

    /// Child `i` of an interior page.
    #[inline]
    #[must_use]
    pub fn child(&self, i: usize) -> ChildRef {
        debug_assert!(self.level() > 0);
        let (form, [reference, ..]) = self.entry(i);
        entry::child(form, reference)
    }

    /// Page of child `i`, without its totals.
    #[inline]
    #[must_use]
    pub fn child_page(&self, i: usize) -> PageRef {
        self.descend(i).0
    }

    /// Content digest of leaf entry `i`, if the entry has it.
    #[must_use]
    pub fn stored_digest(&self, i: usize) -> Option<u128> {
        let (form, [fixed, ..]) = self.entry(i);
        (form == Form::Full).then(|| u128_at(fixed, 0))
    }

    /// Content digest of leaf entry `i`. It may have to hash the item.
    #[must_use]
    pub fn digest(&self, i: usize) -> u128 {
        let hash = || self.with_key(i, |key| Digest::of(key, self.entry(i).1[2]).0);
        self.stored_digest(i).unwrap_or_else(hash)
    }

    /// Item of leaf entry `i`.
    #[inline]
    #[must_use]
    pub fn value(&self, i: usize) -> Value<'a> {
        debug_assert!(self.level() == 0);
        let (form, [fixed, _, bytes]) = self.entry(i);
        let length = if form == Form::Full { u32_at(fixed, 16) } else { 0 };
        if length <= LENGTH_MASK {
            return Value::Inline(bytes);
        }
        if length & OVERFLOW_BIT == 0 {
            let fixed = fixed.try_into().expect("a full entry");
            return Value::Packed(Packed { fixed, body: bytes });
        }
        Value::Overflow(OverflowRef {
            page: PageRef {
                id: u64_at(bytes, 0),
                crc: u32_at(bytes, 8),
                blocks: u16_at(bytes, 12),
                level: LEVEL_OVERFLOW,
            },
            item_bytes: length & LENGTH_MASK,
            is_packed: length & PACKED_BIT != 0,
        })
    }

    /// What the page's entries sum up to.
    #[must_use]
    pub fn totals(&self) -> Totals {
        let mut totals = Totals::default();
        (0..self.count()).for_each(|i| totals.add(&self.totals_of(i)));
        totals
    }

    /// What entry `i` holds.
    #[must_use]
    pub fn totals_of(&self, i: usize) -> Totals {
        if self.level() > 0 {
            return self.child(i).totals;
        }
        self.with_key(i, |key| Totals::of(key, self.value(i).item_bytes(), self.digest(i)))
    }
}
