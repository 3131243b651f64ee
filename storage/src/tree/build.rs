//! The page builder: packs the entries of one tree level into new pages.
//!
//! A merge appends entries on the right and cuts pages off on the left. How many entries a page
//! gets, and how many blocks it has, is decided here, from sizes after prefix truncation: the
//! common prefix of a sorted run is that of its first and last key.
//!
//! Large entries fill a single block poorly: one of 2.1 KB leaves half of it empty. They get a *wide leaf* of up to
//! four blocks. It is as narrow as a good fill allows, because every read and write moves all of it.

mod appends;
mod patching;

use forebay_core::changes::rows;
use forebay_core::digest::Digest;
use forebay_core::key::KEY_HEADER_BYTES;
use forebay_core::planted::{self, Bug};

use super::page::entry::{self, Form};
use super::page::{
    self, ENTRY_BYTES_MAX, HEADER_BYTES, PAGE_BLOCKS_MAX, PageVersion, PageView, PageWriter, Place,
    SLOT_BYTES, common_prefix_bytes,
};
use super::{ChildRef, PageRef, Totals, Value};
use crate::block::BLOCK_BYTES;
use patching::Omitted;

/// Bytes of entries in a page of `blocks`.
fn capacity(blocks: usize) -> usize {
    blocks * BLOCK_BYTES - HEADER_BYTES
}

/// Blocks of a page with `bytes` of entries.
fn blocks_for(bytes: usize) -> usize {
    (HEADER_BYTES + bytes).div_ceil(BLOCK_BYTES)
}

/// Under this a page is combined with the next one.
const UNDERFULL_BYTES: usize = (BLOCK_BYTES - HEADER_BYTES) * 2 / 5;
/// From this on, an underfull leaf is combined with the next one only if they fit one page.
const LAZY_BYTES: usize = (BLOCK_BYTES - HEADER_BYTES) / 4;
/// From this on, pages are cut off while more entries are coming. It holds a largest page and
/// enough more that the last pages can still be balanced.
const STREAM_BYTES: usize = (PAGE_BLOCKS_MAX + 2) * BLOCK_BYTES;
/// A page that is cut nearly full is filled up to here.
const PACKED_BYTES: usize = (BLOCK_BYTES - HEADER_BYTES) / 16 * 15;
/// From this on, a nearly full page can be cut off and half a page stays.
const PACKED_AND_HALF_BYTES: usize = PACKED_BYTES + (BLOCK_BYTES - HEADER_BYTES) / 2;
/// A small entry is at most this part of a page.
const SMALL_PART: usize = 10;
/// Entries per page so that it is one block; a page that cannot have them grows.
const FANOUT_MIN: usize = 3;
/// A leaf grows no wider once it is so full.
const WIDE_FILL_PERCENT: usize = 75;
/// The same for one block with two entries, which an insert splits unevenly.
const PAIR_FILL_PERCENT: usize = 86;

/// How full to make pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fill {
    /// The entries at hand evenly over as few pages as hold them: room to grow in each.
    Even,
    /// As near to 15/16 of a page as entries allow, but small ones leave room for one more, so that
    /// a few inserts after a large load do not split every page. What is left goes to the next page,
    /// which is rewritten anyway. (7/8 was measured, too: more pages for updates and inserts alike.)
    Packed,
    /// Small entries fill at most 15/16 of a page: more entries follow in order, and none will come between.
    Stream,
    /// So many entries, or as many as fit: [behind appends](appends).
    First(usize),
}

/// The builder's bytes from `at` are the whole key, the fixed part and the tail.
#[derive(Clone, Copy)]
struct Entry {
    at: u32,
    key_bytes: u32,
    fixed_bytes: u32,
    tail_bytes: u32,
    form: Form,
    is_from_wide_leaf: bool,
    is_packed: bool,
    /// Its slot in the old leaf, unless it is new.
    old_slot: Option<u16>,
    /// Zero in an interior page, as is the digest.
    item_bytes: u32,
    digest: u128,
}

impl Entry {
    /// An entry with only a fixed part.
    fn new(form: Form, fixed: &[u8]) -> Entry {
        Entry {
            at: 0,
            key_bytes: 0,
            fixed_bytes: fixed.len() as u32,
            tail_bytes: 0,
            form,
            is_from_wide_leaf: false,
            is_packed: false,
            old_slot: None,
            item_bytes: 0,
            digest: 0,
        }
    }

    /// In a page with a prefix of `common` bytes, slot included.
    fn size(&self, common: usize) -> usize {
        let key_bytes =
            if self.form.has_spans() { KEY_HEADER_BYTES } else { self.key_bytes as usize };
        SLOT_BYTES
            + (self.fixed_bytes + self.tail_bytes) as usize
            + key_bytes.saturating_sub(common)
    }

    fn is_large(&self) -> bool {
        self.size(0) > ENTRY_BYTES_MAX
    }
}

/// Sums over a run of entries.
#[derive(Clone, Copy, Default)]
struct Size {
    /// Keys not truncated.
    bytes: usize,
    entries: usize,
    with_spans: usize,
    large: usize,
}

impl Size {
    fn add(&mut self, entry: &Entry) {
        self.bytes += entry.size(0);
        self.entries += 1;
        self.with_spans += usize::from(entry.form.has_spans());
        self.large += usize::from(entry.is_large());
    }

    fn remove(&mut self, entry: &Entry) {
        self.bytes -= entry.size(0);
        self.entries -= 1;
        self.with_spans -= usize::from(entry.form.has_spans());
        self.large -= usize::from(entry.is_large());
    }

    /// In a page with a prefix of `common` bytes, which is included.
    fn truncated(&self, common: usize) -> usize {
        let saved = self.with_spans * common.min(KEY_HEADER_BYTES)
            + (self.entries - self.with_spans) * common;
        self.bytes + common - saved
    }
}

/// Entries of one level, in order; the first `start` have gone into pages.
pub(crate) struct Builder {
    level: u8,
    /// It may rise at any time, because version 2 has the forms of version 1.
    pub(crate) version: PageVersion,
    bytes: Vec<u8>,
    entries: Vec<Entry>,
    start: usize,
    /// Of the entries from `start`, and of the omitted ones.
    size: Size,
    omitted: Omitted,
    /// Leaf level: the separator of the next page. Interior pages take their first entry's.
    fence: Vec<u8>,
}

/// How the next page is to be made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) entries: usize,
    pub(crate) blocks: usize,
}

impl Builder {
    pub(crate) fn new(level: u8, version: PageVersion) -> Builder {
        let (bytes, entries, fence) = (Vec::new(), Vec::new(), Vec::new());
        let (size, omitted) = (Size::default(), Omitted::default());
        Builder { level, version, bytes, entries, start: 0, size, omitted, fence }
    }

    pub(crate) fn len(&self) -> usize {
        self.size.entries
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn clear(&mut self) {
        self.bytes.clear();
        self.entries.clear();
        self.start = 0;
        self.size = Size::default();
        self.omitted.clear();
    }

    pub(crate) fn set_fence(&mut self, fence: &[u8]) {
        self.fence.clear();
        self.fence.extend_from_slice(fence);
    }

    /// The separator of the leftmost page of a tree is empty.
    pub(crate) fn make_leftmost(&mut self) {
        self.fence.clear();
        if self.level > 0
            && let Some(first) = self.entries.get_mut(self.start)
        {
            self.size.remove(first);
            first.at += first.key_bytes;
            first.key_bytes = 0;
            self.size.add(first);
        }
    }

    fn key(&self, entry: &Entry) -> &[u8] {
        &self.bytes[entry.at as usize..][..entry.key_bytes as usize]
    }

    fn fixed_and_tail(&self, entry: &Entry) -> (&[u8], &[u8]) {
        let (fixed, rest) = self.bytes[(entry.at + entry.key_bytes) as usize..]
            .split_at(entry.fixed_bytes as usize);
        (fixed, &rest[..entry.tail_bytes as usize])
    }

    /// Appends the key of the next entry, and returns where it begins.
    fn push_key(&mut self, key: [&[u8]; 2]) -> usize {
        let at = self.bytes.len();
        key.iter().for_each(|part| self.bytes.extend_from_slice(part));
        at
    }

    /// Completes the entry whose key begins at `at`.
    fn push(&mut self, at: usize, form: Form, fixed: &[u8], tail: &[u8]) -> &mut Entry {
        let entry = Entry {
            at: at as u32,
            key_bytes: (self.bytes.len() - at) as u32,
            tail_bytes: tail.len() as u32,
            ..Entry::new(form, fixed)
        };
        self.bytes.extend_from_slice(fixed);
        if !tail.is_empty() {
            self.bytes.extend_from_slice(tail);
        }
        self.size.add(&entry);
        self.entries.push(entry);
        self.entries.last_mut().expect("just pushed")
    }

    /// Appends an item; the key comes in two parts.
    pub(crate) fn push_item(&mut self, key: [&[u8]; 2], value: &Value<'_>, digest: u128) {
        let at = self.push_key(key);
        self.push_value(at, value, digest);
    }

    fn push_value(&mut self, at: usize, value: &Value<'_>, digest: u128) -> &mut Entry {
        debug_assert!(self.level == 0);
        let mut item_bytes = value.item_bytes() as u32;
        let body = |flags, overflow| page::leaf_body(digest, item_bytes | flags, overflow);
        let entry = match value {
            Value::Inline(item) if self.version > PageVersion::V1 => {
                let (form, spans) = entry::find_spans(&self.bytes[at..], item);
                self.push(at, form, &spans[..form.fixed_bytes(0)], item)
            }
            Value::Inline(item) => self.push(at, Form::Full, &body(0, false), item),
            Value::Packed(packed) => {
                assert!(
                    self.version >= PageVersion::V5,
                    "its dictionary or its leaf raised the version"
                );
                if planted::has(Bug::CountPackedBytes) {
                    item_bytes = packed.packed_bytes() as u32;
                }
                self.push(at, Form::Full, packed.fixed, packed.body)
            }
            Value::Overflow(extent) => {
                let flags = if extent.is_packed { page::PACKED_BIT } else { 0 };
                self.push(at, Form::Full, &body(flags, true), &page::overflow_tail(&extent.page))
            }
        };
        (entry.item_bytes, entry.digest) = (item_bytes, digest);
        entry.is_packed = matches!(value, Value::Packed(_));
        entry
    }

    /// Appends entry `i` of an old leaf, and converts it if it is of version 1.
    pub(crate) fn push_stored(&mut self, leaf: &PageView<'_>, i: usize) {
        let at = self.bytes.len();
        leaf.key_into(i, &mut self.bytes);
        let entry = match leaf.stored_digest(i) {
            Some(digest) => self.push_value(at, &leaf.value(i), digest),
            None => {
                assert!(self.version > PageVersion::V1, "reading the leaf raised the version");
                let (form, [spans, _, item]) = leaf.entry(i);
                let digest = Digest::of(&self.bytes[at..], item).0;
                let entry = self.push(at, form, spans, item);
                (entry.item_bytes, entry.digest) = (item.len() as u32, digest);
                entry
            }
        };
        entry.is_from_wide_leaf = leaf.blocks() > 1;
        entry.old_slot = Some(leaf.slot_of(i) as u16);
    }

    /// Appends a child with its patch.
    pub(crate) fn push_child(&mut self, separator: [&[u8]; 2], child: &ChildRef, patch: &[u8]) {
        let since = if self.level == 1 { PageVersion::V4 } else { PageVersion::V3 };
        assert!(patch.is_empty() || self.version >= since, "reading it raised the version");
        debug_assert!(self.level == child.page.level + 1);
        let at = self.push_key(separator);
        match entry::encode_short_child(child).filter(|_| self.version > PageVersion::V1) {
            Some(short) => self.push(at, Form::Short, &short, patch),
            None => self.push(at, Form::Full, &page::encode_child(child), patch),
        };
    }

    /// Appends an unchanged entry of an old interior page. Only version 1's references to leaves are converted.
    pub(crate) fn push_stored_child(
        &mut self,
        separator: [&[u8]; 2],
        (form, [reference, _, patch]): (Form, [&[u8]; 3]),
    ) {
        if self.level == 1 && form == Form::Full {
            return self.push_child(separator, &entry::child(form, reference), patch);
        }
        let at = self.push_key(separator);
        let is_lost = self.level == 1 && planted::has(Bug::ForgetDeadEntries);
        self.push(at, form, reference, if is_lost { &[] } else { patch });
    }

    /// The only entry of an interior level, unless it has a patch, which needs a parent.
    pub(crate) fn only_child(&self) -> Option<ChildRef> {
        let [only] = &self.entries[self.start..] else { return None };
        (self.level > 0 && only.tail_bytes == 0)
            .then(|| entry::child(only.form, self.fixed_and_tail(only).0))
    }

    /// The bytes of the `old` leaf that these entries do not need, if they fit its blocks.
    pub(crate) fn unused_bytes(&self, old: &PageView<'_>) -> Option<usize> {
        let bytes = self.truncated_size();
        let unused = (old.used_bytes() as usize - HEADER_BYTES).saturating_sub(bytes);
        (bytes <= capacity(old.blocks())).then_some(unused)
    }

    /// Like [`Builder::cut`], but keeps the `old` leaf instead of filling a new one, if that would have only entries of
    /// it, and as many blocks. The leaf's other entries are then `dead`. All old entries here are from that leaf.
    pub(crate) fn cut_by_marks(
        &mut self,
        fill: Fill,
        (page, old): (PageRef, &PageView<'_>),
        dead: &mut Vec<u8>,
        separator: &mut Vec<u8>,
    ) -> Option<ChildRef> {
        let entries = &self.entries[self.start..];
        let unchanged = entries.iter().take_while(|entry| entry.old_slot.is_some()).count();
        // A Put that splits nothing is the usual case, and needs no plan.
        if unchanged == 0 || unchanged < entries.len() && self.truncated_size() <= capacity(1) {
            return None;
        }
        let plan = self.plan_wide(fill).unwrap_or_else(|| self.plan(fill));
        if plan.entries > unchanged || plan.blocks != old.blocks() {
            return None;
        }
        let entries = &entries[..plan.entries];
        dead.clear();
        old.marks_for(entries.iter().flat_map(|entry| entry.old_slot).map(usize::from))?
            .encode(dead);
        let mut leaf = ChildRef { page, totals: Totals::default(), wide_leaves: 0 };
        entries.iter().for_each(|entry| leaf.totals.add(&self.leaf_totals(entry)));
        // Only the short form has marks.
        entry::encode_short_child(&leaf)?;
        self.drop_first(plan.entries, separator);
        Some(leaf)
    }

    fn leaf_totals(&self, entry: &Entry) -> Totals {
        Totals::of(self.key(entry), entry.item_bytes.into(), entry.digest)
    }

    /// Whether a page should be cut off although more entries are coming.
    pub(crate) fn is_streaming(&self) -> bool {
        self.size.bytes >= STREAM_BYTES && self.truncated_size() >= STREAM_BYTES
    }

    /// Size of all entries if they shared a page.
    fn truncated_size(&self) -> usize {
        let entries = &self.entries[self.start..];
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return 0 };
        self.size.truncated(common_prefix_bytes(self.key(first), self.key(last)))
    }

    /// For each entry: the size of a page that ends with it, and its own part of that.
    fn page_sizes(&self) -> impl Iterator<Item = (usize, usize)> {
        let first = self.key(&self.entries[self.start]);
        let (mut size, mut common) = (Size::default(), first.len());
        self.entries[self.start..].iter().map(move |entry| {
            common = common_prefix_bytes(&first[..common], self.key(entry));
            size.add(entry);
            (size.truncated(common), entry.size(common))
        })
    }

    fn makes_v2_leaves(&self) -> bool {
        self.level == 0 && self.version > PageVersion::V1
    }

    fn may_widen(&self) -> bool {
        self.size.large > 0 && self.makes_v2_leaves()
    }

    /// Whether the entries should join the `next` page of their parent, because they are too few for their own. A large
    /// one never does: it could push another out of each following leaf.
    pub(crate) fn is_underfull(&self, next: Option<ChildRef>) -> bool {
        let bytes = self.truncated_size();
        // Evening out two leaves would write both, and free none.
        let stay_two = |next: ChildRef| {
            bytes as u64 + self.as_packed(next.totals.bytes) + SLOT_BYTES as u64 * next.totals.items
                > capacity(1) as u64
        };
        let is_lazy = || self.makes_v2_leaves() && next.is_some_and(stay_two);
        !self.may_widen() && (bytes < LAZY_BYTES || bytes < UNDERFULL_BYTES && !is_lazy())
    }

    /// Estimates the stored size of a sibling's [`Totals::bytes`], which are plain, by the ratio of these entries
    /// (**Rule (packed estimates)**).
    fn as_packed(&self, plain_bytes: u64) -> u64 {
        let (mut plain, mut stored) = (1, 1);
        for entry in &self.entries[self.start..] {
            let packed = entry.fixed_bytes + entry.tail_bytes;
            plain += u64::from(entry.key_bytes + entry.item_bytes);
            stored += u64::from(
                entry.key_bytes + if entry.is_packed { packed } else { entry.item_bytes },
            );
        }
        plain_bytes.saturating_mul(stored) / plain
    }

    /// Whether a nearly full page can be cut off and what stays fills half of another. Large entries wait until they
    /// stream, so that their leaf can have any width.
    pub(crate) fn fills_a_page_and_more(&self) -> bool {
        self.size.bytes >= PACKED_AND_HALF_BYTES
            && self.truncated_size() >= PACKED_AND_HALF_BYTES
            && !self.may_widen()
    }

    /// If the entries exceed one leaf, and would fit two together with those of the `next`: the [`Totals::bytes`] of
    /// a full one. It is an estimate, because `next` has not been read. All bytes are plain, so it assumes that
    /// both leaves are packed alike.
    pub(crate) fn fits_beside(&self, next: &ChildRef) -> Option<u64> {
        let overflows = (capacity(1) + 1..PACKED_AND_HALF_BYTES).contains(&self.truncated_size());
        if !overflows || !self.makes_v2_leaves() || self.may_widen() || next.page.blocks > 1 {
            return None;
        }
        let fit = self.page_sizes().take_while(|(bytes, _)| *bytes <= capacity(1)).count();
        let bytes_of = |count: usize| -> u64 {
            self.entries[self.start..][..count]
                .iter()
                .map(|it| u64::from(it.key_bytes + it.item_bytes))
                .sum()
        };
        // Small entries leave free space in both, or the next insert would rewrite both again.
        let (full, pair) = (bytes_of(fit), (2 * fit - fit / 8 * 2) as u64);
        let fits = (1..=pair.saturating_sub(self.len() as u64)).contains(&next.totals.items)
            && bytes_of(self.len()) + next.totals.bytes <= 2 * full + full / 16;
        fits.then_some(full)
    }

    /// A wide leaf, if a large entry keeps a single block from being well filled.
    pub(crate) fn plan_wide(&self, fill: Fill) -> Option<Plan> {
        if !self.may_widen() {
            return None;
        }
        let entries = &self.entries[self.start..];
        let pages = |blocks| {
            let sizes = self.page_sizes().map(|(bytes, _)| bytes);
            (1..).zip(sizes.take_while(move |bytes| *bytes <= capacity(blocks)))
        };
        let percent = |bytes: usize| 100 * bytes / capacity(blocks_for(bytes));
        let (fit, bytes): (usize, usize) = pages(1).last().unwrap_or_default();
        let enough = if fit < FANOUT_MIN { PAIR_FILL_PERCENT } else { WIDE_FILL_PERCENT };
        let next = entries.get(fit)?;
        if !next.is_large() || rows::is_reserved(self.key(next)) || percent(bytes) >= enough {
            return None;
        }
        let widest = (blocks_for(entries[fit].size(0)) + 2).min(self.size.large + 1);
        let total = self.truncated_size();
        // Where most entries are small, two narrow leaves are better than one of two blocks.
        let splits_well = 2 * self.size.large <= entries.len()
            && total <= bytes + capacity(1)
            && bytes >= UNDERFULL_BYTES;
        let (entries, bytes) = if splits_well {
            (fit, bytes)
        } else if total <= capacity(widest) {
            (entries.len(), total)
        } else if fill == Fill::Even {
            let target = total / total.div_ceil(capacity(widest));
            pages(widest).min_by_key(|&(_, bytes)| {
                let rest = total.saturating_sub(bytes);
                (
                    bytes.min(rest) < UNDERFULL_BYTES,
                    blocks_for(bytes) + blocks_for(rest),
                    bytes.abs_diff(target),
                )
            })?
        } else {
            let fullest = (2..=widest).filter_map(|blocks| pages(blocks).last());
            fullest.min_by_key(|&(_, bytes)| WIDE_FILL_PERCENT.saturating_sub(percent(bytes)))?
        };
        Some(Plan { entries, blocks: blocks_for(bytes) })
    }

    /// Whether all large entries of the planned leaf come from wide leaves.
    pub(crate) fn rewrites_wide_leaf(&self, plan: Plan) -> bool {
        let entries = &self.entries[self.start..][..plan.entries];
        entries.iter().all(|entry| entry.is_from_wide_leaf || !entry.is_large())
    }

    /// The next page, with the fewest blocks. There are entries.
    pub(crate) fn plan(&self, fill: Fill) -> Plan {
        let entries = &self.entries[self.start..];
        let fanout_min = if self.makes_v2_leaves() { 1 } else { FANOUT_MIN };
        for blocks in [1, 2, PAGE_BLOCKS_MAX] {
            let room = capacity(blocks);
            let target = match fill {
                Fill::Packed | Fill::Stream => room - room / 16,
                Fill::First(_) => room,
                Fill::Even => {
                    let size = self.truncated_size();
                    size / size.div_ceil(room)
                }
            };
            // Entries that come nearest to the target, and entries that fit at all.
            let (mut wanted, mut fit, mut distance) = (0, 0, usize::MAX);
            for (truncated, entry_bytes) in self.page_sizes() {
                if truncated > room || (truncated > target && fit > wanted + FANOUT_MIN) {
                    break;
                }
                fit += 1;
                let is_small = entry_bytes <= room / SMALL_PART;
                let is_candidate = match fill {
                    Fill::Even => true,
                    Fill::First(count) => fit <= count,
                    Fill::Packed => truncated + entry_bytes <= room || !is_small,
                    Fill::Stream => truncated <= target || !is_small && self.makes_v2_leaves(),
                };
                if truncated.abs_diff(target) < distance && is_candidate {
                    distance = truncated.abs_diff(target);
                    wanted = fit;
                }
            }
            if fit < fanout_min && fit < entries.len() && blocks < PAGE_BLOCKS_MAX {
                continue;
            }
            assert!(fit > 0, "the largest page holds any three entries");
            if fit == entries.len() {
                return Plan { entries: fit, blocks };
            }
            // An interior page with one child only makes the tree higher.
            let least = if self.level > 0 { fit.min(2) } else { 1 };
            return Plan { entries: wanted.clamp(least, fit), blocks };
        }
        unreachable!("the largest page is the last tried")
    }

    /// Fills a page with the first entries, as planned, and drops them. Returns the page; its
    /// separator is in `separator`.
    pub(crate) fn cut(
        &mut self,
        plan: Plan,
        place: Place,
        buf: &mut [u8],
        separator: &mut Vec<u8>,
    ) -> ChildRef {
        assert_eq!(buf.len(), plan.blocks * BLOCK_BYTES);
        assert!(self.omitted.is_empty(), "the merge has copied them");
        let entries = &self.entries[self.start..self.start + plan.entries];
        let first = self.key(&entries[0]);
        let last = entries[entries.len() - 1];
        let prefix = &first[..common_prefix_bytes(first, self.key(&last))];
        let mut writer =
            PageWriter::new(buf, place, self.version, self.level, entries.len(), prefix);
        let (mut totals, mut wide_leaves) = (Totals::default(), 0_u16);
        for entry in entries {
            let (key, (fixed, tail)) = (self.key(entry), self.fixed_and_tail(entry));
            writer.push(entry.form, fixed, key, tail);
            if self.level == 0 {
                totals.add(&self.leaf_totals(entry));
            } else {
                let child = entry::child(entry.form, fixed);
                totals.add(&child.totals);
                wide_leaves = wide_leaves.saturating_add(child.wide_leaves_within());
            }
        }
        let wide_leaves = if self.version > PageVersion::V1 { wide_leaves } else { 0 };
        let page = ChildRef { page: writer.finish(), totals, wide_leaves };
        self.drop_first(plan.entries, separator);
        page
    }

    /// Drops the first `count` entries, which a page now has, and gives that page's `separator`.
    fn drop_first(&mut self, count: usize, separator: &mut Vec<u8>) {
        let (gone, rest) = self.entries[self.start..].split_at(count);
        separator.clear();
        if self.level == 0 {
            separator.extend_from_slice(&self.fence);
            let mut fence = std::mem::take(&mut self.fence);
            fence.clear();
            if let Some(next) = rest.first() {
                fence
                    .extend_from_slice(page::separator(self.key(&gone[count - 1]), self.key(next)));
            }
            self.fence = fence;
        } else {
            separator.extend_from_slice(self.key(&gone[0]));
        }
        if rest.is_empty() {
            return self.clear();
        }
        gone.iter().for_each(|entry| self.size.remove(entry));
        self.start += count;
        self.compact();
    }

    /// Drops the bytes of entries that have gone, once they are the larger part.
    fn compact(&mut self) {
        if self.start * 2 > self.entries.len() {
            let gone = self.entries[self.start].at;
            self.bytes.drain(..gone as usize);
            self.entries.drain(..self.start);
            self.entries.iter_mut().for_each(|entry| entry.at -= gone);
            self.start = 0;
        }
    }
}
