//! Reads a group's keys with their digests, a slice at a time, for both ends of a rebuild.
//!
//! A leaf holds the digest of each item, so a scan reads no overflow extent unless its visitor asks for one.

use std::ops::Bound;

use forebay_core::digest::Digest;

use crate::store::PageStore;
use crate::store::items::GroupItems;
use crate::store::read::just_after;
use crate::store::{RangeEnd, Visit};
use crate::tree::walk::{Cursor, Direction};
use crate::tree::{PageRef, Value};

/// Entries that one turn handles.
const SLICE_ENTRIES: usize = 1024;
/// Bytes that one turn copies, about.
const SLICE_BYTES: usize = 128 << 10;
/// Pages fetched ahead of a scan.
const READ_AHEAD_PAGES: usize = 64;
/// They take at most this part of a small cache, or they would evict the page that the scan waits for.
const READ_AHEAD_CACHE_PART: usize = 32;

/// The work done in one turn, which keeps the shard's turns short.
#[derive(Debug, Default)]
pub(super) struct Slice {
    entries: usize,
    bytes: usize,
}

impl Slice {
    /// Counts an entry of which `bytes` were copied.
    pub(super) fn spend(&mut self, bytes: usize) -> Visit {
        self.entries += 1;
        self.bytes += bytes;
        if self.is_used() { Visit::Stop } else { Visit::Continue }
    }

    pub(super) fn is_used(&self) -> bool {
        self.entries >= SLICE_ENTRIES || self.bytes >= SLICE_BYTES
    }
}

/// Why a scan ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ScanEnd {
    Exhausted,
    Stopped,
    /// A page is being read: scan again from the last visited key.
    Waits,
    Corrupt(Corrupt),
}

/// A page that a scan cannot read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Corrupt {
    pub(super) page: PageRef,
    /// In the range of the scan and of the page.
    pub(super) key: Vec<u8>,
    /// All of the page lies beyond where the scan began.
    pub(super) is_ahead: bool,
}

/// A range of a group's keys.
#[derive(Debug)]
pub(super) struct Scan {
    lower: Vec<u8>,
    upper: Option<Vec<u8>>,
}

impl Scan {
    /// The keys after `after` and up to `last`.
    pub(super) fn new(after: &[u8], last: Option<&[u8]>) -> Scan {
        Scan { lower: just_after(after), upper: last.map(just_after) }
    }

    /// Visits each of the group's keys, reserved ones too, with its item and digest. A visitor that needs an absent extent returns its page.
    pub(super) fn run(
        self,
        items: &mut GroupItems<'_>,
        mut visit: impl FnMut(&PageStore, &[u8], Value<'_>, Digest) -> Result<Visit, PageRef>,
    ) -> ScanEnd {
        for (first, end) in items.spans() {
            let upper = [end, self.upper.clone()].into_iter().flatten().min();
            match (Scan { lower: first.max(self.lower.clone()), upper }).run_span(items, &mut visit)
            {
                ScanEnd::Exhausted => {}
                end => return end,
            }
        }
        ScanEnd::Exhausted
    }

    fn run_span(
        self,
        items: &mut GroupItems<'_>,
        mut visit: impl FnMut(&PageStore, &[u8], Value<'_>, Digest) -> Result<Visit, PageRef>,
    ) -> ScanEnd {
        let Scan { lower, upper } = self;
        if upper.as_ref().is_some_and(|upper| *upper <= lower) {
            return ScanEnd::Exhausted;
        }
        let mut cursor = Cursor::new(&lower, upper.as_deref(), Direction::Forward);
        let end = upper.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let bounds = (Bound::Included(&lower[..]), end);
        let walked = items.walk(bounds, &mut cursor, |key, value, digest| {
            let digest = match (digest, value) {
                (None, Value::Inline(item)) => Digest::of(key, item),
                _ => digest.expect("a leaf has the digests of its extents and packed items"),
            };
            visit(items.pages(), key, value, digest)
        });
        match walked {
            Ok(RangeEnd::Exhausted) => ScanEnd::Exhausted,
            Ok(_) => ScanEnd::Stopped,
            Err(page) if items.report_if_unreadable(page) => {
                let key = cursor.key_of_missing(items.cache());
                ScanEnd::Corrupt(Corrupt { page, is_ahead: key > lower, key })
            }
            Err(page) => {
                let mut ahead = Vec::new();
                let pages = READ_AHEAD_PAGES.min(items.cache().blocks() / READ_AHEAD_CACHE_PART);
                cursor.read_ahead(items.cache(), pages, &mut ahead);
                items.fetch(page);
                ahead.into_iter().for_each(|page| items.prefetch(page));
                ScanEnd::Waits
            }
        }
    }
}
