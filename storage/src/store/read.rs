//! The read path: the overlay first, then the tree through the page cache.
//!
//! A read never blocks. If it needs a page that is not cached, it returns that page. The caller passes the page
//! to [`Store::fetch`], and repeats the read when [`PageStore::take_loaded`](crate::store::PageStore::take_loaded) names it.

use std::ops::Bound;

use forebay_core::changes::rows::is_reserved;
use forebay_core::global::item_of;
use forebay_core::ids::Slot;
use forebay_core::planted::{self, Bug};

use super::long_reads::absent_ahead;
use super::{GroupOrdinal, Store};
use crate::overlay::KeyHash;
use crate::tree::halve::{self, Middle};
use crate::tree::walk::{self, Cursor, Direction, Lookup};
use crate::tree::{PageRef, Value};

pub use crate::tree::walk::TOGETHER_MAX;

/// A page's place in the pages file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PageId(pub u64);

/// The result of a point read.
#[derive(Clone, Copy, Debug)]
pub enum Read<'a> {
    /// The item, where it lies.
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
    /// Reads the chosen item under the encoded `key`.
    #[must_use]
    pub fn get(&self, group: GroupOrdinal, key: &[u8]) -> Read<'_> {
        self.get_hashed(group, key, KeyHash::of(self.groups.in_overlay(group), key))
    }

    /// The chosen item under `key`, if it has not been merged into the tree yet. Touches no page.
    #[must_use]
    pub fn get_unmerged(&self, group: GroupOrdinal, key: &[u8]) -> Option<&[u8]> {
        let number = self.groups.in_overlay(group);
        self.memtable.overlay().get(number, key, KeyHash::of(number, key))?.item
    }

    /// Reads up to [`TOGETHER_MAX`] chosen items with overlapping cache misses. `reads[i]` is the result of
    /// [`Store::get`] for `wanted[i]`.
    pub fn get_together<'s>(&'s self, wanted: &[(GroupOrdinal, &[u8])], reads: &mut [Read<'s>]) {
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
        for (lookup, &i) in lookups.into_iter().zip(&in_tree[..len]) {
            reads[i] = self.pages.resolve(wanted[i].0, lookup, &self.groups);
        }
    }

    fn get_hashed(&self, group: GroupOrdinal, key: &[u8], hash: KeyHash) -> Read<'_> {
        if let Some(entry) = self.memtable.overlay().get(self.groups.in_overlay(group), key, hash) {
            return entry.item.map_or(Read::Absent, Read::Item);
        }
        self.pages.resolve(
            group,
            walk::lookup(self.pages.cache(), &self.groups.get(group).tree, key),
            &self.groups,
        )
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
        match self.pages.cache().before_write(|| self.get_hashed(group, key, hash)) {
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
        let end = self.walk_rows::<false>(group, &lower, upper.as_deref(), descending, visit);
        // A consumer whose backlog has left the cache must not get slower, or it would never catch up.
        if matches!(end, RangeEnd::Wait(_)) && !descending && is_reserved(&lower) {
            for page in absent_ahead(self, group, (&lower, upper.as_deref())) {
                self.pages.prefetch_in_bulk(page, &mut self.disk);
            }
        }
        end
    }

    /// Like [`Store::walk`]. With `DELETES`, the overlay's deletes are empty items.
    pub(super) fn walk_rows<const DELETES: bool>(
        &mut self,
        group: GroupOrdinal,
        lower: &[u8],
        upper: Option<&[u8]>,
        descending: bool,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit,
    ) -> RangeEnd {
        if upper.is_some_and(|upper| upper <= lower) {
            return RangeEnd::Exhausted;
        }
        let direction = if descending { Direction::Backward } else { Direction::Forward };
        let mut cursor = Cursor::new(lower, upper, direction);
        let bounds = (Bound::Included(lower), upper.map_or(Bound::Unbounded, Bound::Excluded));
        let walked = self.memtable.walk_range::<DELETES>(
            self.groups.tree(group),
            self.pages.cache(),
            bounds,
            descending,
            &mut cursor,
            |key, value, _| {
                let item = match value {
                    Value::Inline(item) => item,
                    Value::Overflow(extent) => {
                        walk::overflow(self.pages.cache(), &extent).ok_or(extent.page)?
                    }
                };
                Ok(visit(key, item))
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
