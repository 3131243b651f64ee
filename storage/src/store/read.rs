//! The read path: the overlay first, then the tree through the page cache.
//!
//! A read never blocks. If it needs a page that is not cached, it returns that page. The caller passes the page
//! to [`Store::fetch`], and repeats the read when [`PageStore::take_loaded`](crate::store::PageStore::take_loaded) names it.
//!
//! A plain item is read in place. A packed one is decoded into a buffer of the caller's.

use std::ops::Bound;

use forebay_core::changes::rows::{RowKey, is_reserved};
use forebay_core::global::item_of;
use forebay_core::ids::Slot;
use forebay_core::planted::{self, Bug};

use super::long_reads::absent_ahead;
use super::packing::UNDECODABLE;
use super::{GroupOrdinal, Groups, PageStore, Store};
use crate::overlay::KeyHash;
use crate::tree::PageRef;
use crate::tree::halve::{self, Middle};
use crate::tree::pack::{Packed, Stored};
use crate::tree::walk::{self, Cursor, Direction, Lookup};

pub use crate::tree::walk::TOGETHER_MAX;

/// A page's place in the pages file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PageId(pub u64);

/// The result of a point read.
#[derive(Clone, Copy, Debug)]
pub enum Read<'a> {
    /// The item, in its page or in the caller's buffer.
    Item(&'a [u8]),
    /// There is none.
    Absent,
    /// Fetch this page and ask again.
    Wait(PageRef),
    /// A page on the way is damaged or cannot be read.
    Damaged,
}

impl<'a> Read<'a> {
    /// What clients see: the item without its [version](forebay_core::global::Versioned), and no tombstone.
    #[inline]
    #[must_use]
    pub fn visible(self) -> Read<'a> {
        match self {
            Read::Item(value) => item_of(value).map_or(Read::Absent, Read::Item),
            other => other,
        }
    }
}

/// An item that a range read has found.
#[derive(Clone, Copy)]
pub enum Found<'a> {
    /// It can be read in place.
    Plain(&'a [u8]),
    /// It is decoded only on request. It is no tombstone.
    Packed(PackedItem<'a>),
}

/// A packed item, with all that its decoding needs.
#[derive(Clone, Copy)]
pub struct PackedItem<'a> {
    /// Has the plain item's sizes.
    pub entry: Packed<'a>,
    key: &'a [u8],
    source: &'a (GroupOrdinal, &'a PageStore, &'a Groups),
}

impl PackedItem<'_> {
    /// Appends the plain item to `out`, and returns it. None if it is corrupt, which is reported for repair.
    pub fn append_to<'o>(&self, out: &'o mut Vec<u8>) -> Option<&'o [u8]> {
        let (&(group, pages, groups), start) = (self.source, out.len());
        let unpacked = pages.dictionaries().unpack(self.key, self.entry, out);
        unpacked.inspect_err(|_| pages.suspect(group, UNDECODABLE, groups)).ok()?;
        Some(&out[start..])
    }
}

impl<'a> Found<'a> {
    /// The plain item's length.
    #[inline]
    #[must_use]
    pub fn item_bytes(&self) -> usize {
        match self {
            Found::Plain(item) => item.len(),
            Found::Packed(packed) => packed.entry.item_bytes(),
        }
    }

    /// The plain item: in place, or decoded into `buffer`. See [`PackedItem::append_to`].
    #[inline]
    pub fn read(self, buffer: &'a mut Vec<u8>) -> Option<&'a [u8]> {
        match self {
            Found::Plain(item) => Some(item),
            Found::Packed(packed) => {
                buffer.clear();
                packed.append_to(buffer)
            }
        }
    }
}

/// The result of a point read that includes proposed entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Current {
    /// The item was copied out.
    Item {
        /// It is not chosen yet.
        in_flight: bool,
    },
    /// There is none.
    Absent {
        /// Its delete is not chosen yet.
        in_flight: bool,
    },
    /// Fetch this page and ask again.
    Wait(PageRef),
    /// A page on the way is damaged or cannot be read.
    Damaged,
}

/// Whether a range read goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Visit {
    /// The next item, please.
    Continue,
    /// That was the last one wanted.
    Stop,
}

/// Why a range read ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RangeEnd {
    /// Everything in the range was visited.
    Exhausted,
    /// The visitor stopped it.
    Stopped,
    /// Fetch this page and go on behind the last visited key.
    Wait(PageRef),
    /// A page on the way is damaged or cannot be read.
    Damaged,
}

/// Pages fetched ahead of a range read.
const READ_AHEAD_PAGES: usize = 8;

impl Store {
    /// Reads the chosen item under the encoded `key`. A packed item is decoded into `buffer`.
    #[must_use]
    pub fn get<'a>(&'a self, group: GroupOrdinal, key: &[u8], buffer: &'a mut Vec<u8>) -> Read<'a> {
        let lookup = self.memtable.look_up(self.groups.tree(group), self.pages.cache(), key);
        self.pages.resolve((group, key), lookup, buffer, &self.groups)
    }

    /// Like [`Store::get`], for a reserved row. Those are never packed.
    #[must_use]
    pub fn get_reserved(&self, group: GroupOrdinal, key: &RowKey) -> Read<'_> {
        let value = match self.memtable.look_up(self.groups.tree(group), self.pages.cache(), key) {
            Lookup::Found(row) => return Read::Item(row),
            Lookup::Absent => return Read::Absent,
            Lookup::Missing(page) => Err(page),
            Lookup::FoundOverflow(at) => walk::overflow(self.pages.cache(), &at).ok_or(at.page),
            Lookup::FoundPacked(packed) => Ok(Stored::Packed(packed)),
        };
        match value {
            Ok(Stored::Plain(row)) => Read::Item(row),
            Ok(Stored::Packed(_)) => Read::Damaged,
            Err(page) => self.pages.without_page(group, page, &self.groups),
        }
    }

    /// The page that [`Store::get`] would wait for. Decodes nothing.
    #[must_use]
    pub fn page_to_fetch(&self, group: GroupOrdinal, key: &[u8]) -> Option<PageRef> {
        let page = match self.memtable.look_up(self.groups.tree(group), self.pages.cache(), key) {
            Lookup::Missing(page) => page,
            Lookup::FoundOverflow(at) if self.pages.cache().get(&at.page).is_none() => at.page,
            _ => return None,
        };
        (!self.pages.is_unreadable(page)).then_some(page)
    }

    /// Reads up to [`TOGETHER_MAX`] chosen items with overlapping cache misses. `reads[i]` is the result of
    /// [`Store::get`] for `wanted[i]`.
    pub fn get_together<'s>(
        &'s self,
        wanted: &[(GroupOrdinal, &[u8])],
        buffers: &'s mut [Vec<u8>; TOGETHER_MAX],
        reads: &mut [Read<'s>],
    ) {
        assert!(wanted.len() <= TOGETHER_MAX && wanted.len() == reads.len());
        let mut hashes = [KeyHash::default(); TOGETHER_MAX];
        for (hash, (group, key)) in hashes.iter_mut().zip(wanted) {
            *hash = KeyHash::of(self.groups.in_overlay(*group), key);
        }
        self.memtable.overlay().touch(&hashes[..wanted.len()]);
        let mut in_tree = [0; TOGETHER_MAX];
        let mut len = 0;
        for (i, ((group, key), hash)) in wanted.iter().zip(hashes).enumerate() {
            match self.memtable.overlay().get(self.groups.in_overlay(*group), key, hash) {
                Some(entry) => reads[i] = entry.item.map_or(Read::Absent, Read::Item),
                None => {
                    in_tree[len] = i;
                    len += 1;
                }
            }
        }
        if len == 0 {
            return;
        }
        let mut trees = [(&self.groups.get(wanted[0].0).tree, &[][..]); TOGETHER_MAX];
        let mut lookups = [Lookup::Absent; TOGETHER_MAX];
        for (tree, &i) in trees.iter_mut().zip(&in_tree[..len]) {
            let (group, key) = wanted[i];
            *tree = (&self.groups.get(group).tree, key);
        }
        walk::lookup_together(self.pages.cache(), &trees[..len], &mut lookups[..len]);
        for ((lookup, buffer), &i) in lookups.into_iter().zip(buffers).zip(&in_tree[..len]) {
            reads[i] = self.pages.resolve(wanted[i], lookup, buffer, &self.groups);
        }
    }

    /// Copies the newest item under `key`, chosen or in flight, to the end of `item`.
    pub fn current(&mut self, group: GroupOrdinal, key: &[u8], item: &mut Vec<u8>) -> Current {
        let number = self.groups.in_overlay(group);
        let hash = KeyHash::of(number, key);
        let in_flight = self.memtable.latest_in_flight(number, key, hash);
        if let Some(staged) = in_flight.filter(|_| !planted::has(Bug::IgnoreInFlight)) {
            return match self.memtable.overlay().staged(staged).item {
                Some(bytes) => {
                    item.extend_from_slice(bytes);
                    Current::Item { in_flight: true }
                }
                None => Current::Absent { in_flight: true },
            };
        }
        let (cache, mut buffer) = (self.pages.cache(), Vec::new());
        let lookup = cache.before_write(|| {
            self.memtable.look_up_hashed(self.groups.tree(group), cache, key, hash)
        });
        if let Lookup::FoundPacked(entry) = lookup {
            let packed = PackedItem { entry, key, source: &(group, &self.pages, &self.groups) };
            let unpacked = packed.append_to(item);
            return unpacked.map_or(Current::Damaged, |_| Current::Item { in_flight: false });
        }
        match cache
            .before_write(|| self.pages.resolve((group, key), lookup, &mut buffer, &self.groups))
        {
            Read::Item(bytes) => {
                item.extend_from_slice(bytes);
                Current::Item { in_flight: false }
            }
            Read::Absent => Current::Absent { in_flight: false },
            Read::Wait(page) => Current::Wait(page),
            Read::Damaged => Current::Damaged,
        }
    }

    /// Like [`Store::current`], but [as clients see it](Read::visible). `item` is empty at first.
    pub fn current_visible(
        &mut self,
        group: GroupOrdinal,
        key: &[u8],
        item: &mut Vec<u8>,
    ) -> Current {
        let current = self.current(group, key, item);
        let Current::Item { in_flight } = current else { return current };
        let visible_bytes = item_of(item).map(<[u8]>::len);
        item.drain(..item.len() - visible_bytes.unwrap_or(0));
        visible_bytes.map_or(Current::Absent { in_flight }, |_| current)
    }

    /// Visits the chosen items between the bounds in key order. When a page is absent, it and some
    /// after it are fetched.
    pub fn range(
        &mut self,
        group: GroupOrdinal,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        descending: bool,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit,
    ) -> RangeEnd {
        let lower = match from {
            Bound::Included(key) => key.to_vec(),
            Bound::Excluded(key) => just_after(key),
            Bound::Unbounded => Vec::new(),
        };
        let upper = match to {
            Bound::Included(key) => Some(just_after(key)),
            Bound::Excluded(key) => Some(key.to_vec()),
            Bound::Unbounded => None,
        };
        let (lower, upper) = self.groups.within_borders(group, lower, upper);
        self.walk(group, lower, upper, descending, visit)
    }

    /// Like [`Store::range`], for any rows from `lower` on and before `upper`.
    pub(super) fn walk(
        &mut self,
        group: GroupOrdinal,
        lower: Vec<u8>,
        upper: Option<Vec<u8>>,
        descending: bool,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit,
    ) -> RangeEnd {
        let mut buffer = Vec::new();
        let visit = &mut |key: &[u8], found: Found<'_>| Some(visit(key, found.read(&mut buffer)?));
        let end = self.walk_rows::<false>(group, &lower, upper.as_deref(), descending, visit);
        // A consumer whose backlog has left the cache must not get slower, or it would never catch up.
        if matches!(end, RangeEnd::Wait(_)) && !descending && is_reserved(&lower) {
            for page in absent_ahead(self, group, (&lower, upper.as_deref())) {
                self.pages.prefetch_in_bulk(page, &mut self.disk);
            }
        }
        end
    }

    /// Like [`Store::walk`]. With `DELETES`, the overlay's deletes are empty items. The visitor returns None if it
    /// could not decode the item.
    pub(super) fn walk_rows<const DELETES: bool>(
        &mut self,
        group: GroupOrdinal,
        lower: &[u8],
        upper: Option<&[u8]>,
        descending: bool,
        visit: &mut dyn FnMut(&[u8], Found<'_>) -> Option<Visit>,
    ) -> RangeEnd {
        if upper.is_some_and(|upper| upper <= lower) {
            return RangeEnd::Exhausted;
        }
        let direction = if descending { Direction::Backward } else { Direction::Forward };
        let mut cursor = Cursor::new(lower, upper, direction);
        let bounds = (Bound::Included(lower), upper.map_or(Bound::Unbounded, Bound::Excluded));
        let source = &(group, &self.pages, &self.groups);
        let walked = self.memtable.walk_range::<DELETES>(
            self.groups.tree(group),
            self.pages.cache(),
            bounds,
            descending,
            &mut cursor,
            |key, value, _| {
                let found = match value.stored(|extent| self.pages.cache().get(extent))? {
                    Stored::Plain(item) => Found::Plain(item),
                    Stored::Packed(entry) => Found::Packed(PackedItem { entry, key, source }),
                };
                visit(key, found).ok_or(UNDECODABLE)
            },
        );
        match walked {
            Ok(end) => end,
            Err(page) if self.pages.is_unreadable(page) => {
                self.pages.suspect(group, page, &self.groups);
                RangeEnd::Damaged
            }
            Err(page) => {
                let mut ahead = Vec::new();
                cursor.read_ahead(self.pages.cache(), READ_AHEAD_PAGES, &mut ahead);
                for page in ahead {
                    self.pages.prefetch(page, &mut self.disk);
                }
                RangeEnd::Wait(page)
            }
        }
    }

    /// A split point with about half of the group's bytes on each side, as of its newest tree.
    #[must_use]
    pub fn middle(&self, group: GroupOrdinal) -> Middle {
        match halve::middle(self.pages.cache(), &self.groups.get(group).tree) {
            Middle::Missing(page) if self.pages.is_unreadable(page) => {
                self.pages.suspect(group, page, &self.groups);
                Middle::Damaged
            }
            found => found,
        }
    }

    /// Requests the digest of the member's state right after `slot`. [`Reports::take_digests`](crate::store::Reports::take_digests) has the result
    /// once a checkpoint contains the slot. A later request replaces an earlier one.
    pub fn request_digest(&mut self, group: GroupOrdinal, slot: Slot) {
        self.groups.request_digest(group, slot, &mut self.reports);
    }

    /// Starts to read a page. [`PageStore::take_loaded`](crate::store::PageStore::take_loaded) names it when the read has succeeded or failed.
    pub fn fetch(&mut self, page: PageRef) -> PageId {
        self.pages.fetch(page, &mut self.disk)
    }

    /// Starts to read a group's entries from the WAL; [`WalReader::take_read_entries`](crate::store::WalReader::take_read_entries) has the result. Returns
    /// false if the slots are trimmed, corrupt or not durable yet. Concurrent reads need different tokens.
    pub fn read_entries(
        &mut self,
        group: GroupOrdinal,
        first: Slot,
        last: Slot,
        token: u64,
    ) -> bool {
        !self.disk.has_failed()
            && self.wal_reader.read_entries(group, (first, last), token, &self.groups, &self.wal)
    }
}

/// The smallest key after `key`.
pub(super) fn just_after(key: &[u8]) -> Vec<u8> {
    let mut after = Vec::with_capacity(key.len() + 1);
    after.extend_from_slice(key);
    after.push(0);
    after
}
