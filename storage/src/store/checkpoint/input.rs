//! The input of a group's merge: its frozen entries and trimmed ranges, in key order.
//!
//! Entries in a trimmed range are skipped, so they never reach a page. Only if a [digest](DigestMark) is requested for a
//! slot before the trim, they become deletes between the parts of the range: that digest must include them.

use std::ops::Bound;

use forebay_core::changes::rows::{self, RowKey};
use forebay_core::digest::Digest;
use forebay_core::planted::{self, Bug};

use super::replaced::Replaced;
use crate::overlay::{EntryRef, FrozenCursor, Overlay, Trimmed};
use crate::store::GroupOrdinal;
use crate::store::groups::DigestMark;
use crate::tree::merge::{Change, MergeInput};

/// Bytes that are hashed in one unit of a merge's budget.
const HASHED_BYTES_PER_UNIT: usize = 512;

/// A group's keys among those of all groups that share its number in the overlay.
#[derive(Clone, Copy)]
pub(super) struct Span<'a> {
    pub(super) overlay: &'a Overlay,
    pub(super) number: u32,
    pub(super) reserved: (RowKey, RowKey),
    pub(super) first: &'a [u8],
    pub(super) end: Option<&'a [u8]>,
}

/// How far a group's merge has come.
pub(super) struct Position {
    cursor: FrozenCursor,
    /// The trimmed keys before this one are merged.
    trimmed_to: Vec<u8>,
}

impl<'a> Span<'a> {
    pub(super) fn start(&self) -> Position {
        Position { cursor: self.seek(&self.reserved.0), trimmed_to: Vec::new() }
    }

    fn seek(&self, key: &[u8]) -> FrozenCursor {
        self.overlay.frozen_cursor(self.number, Bound::Included(key))
    }

    /// The group's first entry from the cursor on, where it leaves the cursor.
    fn peek(&self, cursor: &mut FrozenCursor) -> Option<EntryRef<'a>> {
        let mut entry = self.overlay.frozen_peek(cursor)?;
        if entry.key < self.first {
            if entry.key < &self.reserved.1[..] {
                return Some(entry);
            }
            *cursor = self.seek(self.first);
            entry = self.overlay.frozen_peek(cursor)?;
        }
        self.end.is_none_or(|end| entry.key < end).then_some(entry)
    }

    /// The group's first trimmed range that ends after `key`. A split may have cut through it.
    fn next_trim(&self, key: &[u8]) -> Option<Trimmed<'a>> {
        let range = self.overlay.next_frozen_trim(self.number, key.max(&self.reserved.0[..]))?;
        if range.end <= &self.reserved.1[..] {
            return Some(range);
        }
        let range = self.overlay.next_frozen_trim(self.number, key.max(self.first))?;
        let first = range.first.max(self.first);
        let end = self.end.map_or(range.end, |end| end.min(range.end));
        (first < end && key < end).then_some(Trimmed { first, end, ..range })
    }
}

#[derive(Clone, Copy)]
enum Next<'a> {
    Entry(EntryRef<'a>),
    /// An entry that was trimmed after the mark's slot.
    Hidden(EntryRef<'a>),
    /// From [`Position::trimmed_to`] on.
    Range {
        end: &'a [u8],
        is_after_mark: bool,
    },
}

/// One group's frozen changes, as a merge reads them.
pub(super) struct FrozenInput<'a> {
    span: Span<'a>,
    position: &'a mut Position,
    next: Option<Next<'a>>,
    trim: Option<Trimmed<'a>>,
    /// Entries that were merged.
    pub(super) taken: usize,
    hashed_bytes: usize,
    /// A slot of this generation whose digest is requested.
    mark: Option<&'a mut DigestMark>,
    replaced: (GroupOrdinal, &'a mut Replaced),
}

impl<'a> FrozenInput<'a> {
    pub(super) fn new(
        span: Span<'a>,
        position: &'a mut Position,
        mark: Option<&'a mut DigestMark>,
        replaced: (GroupOrdinal, &'a mut Replaced),
    ) -> FrozenInput<'a> {
        let (next, trim) = (None, span.next_trim(&position.trimmed_to));
        let mut input =
            FrozenInput { span, position, next, trim, taken: 0, hashed_bytes: 0, mark, replaced };
        input.look();
        input
    }

    fn look(&mut self) {
        let Position { cursor, trimmed_to } = &mut *self.position;
        let entry = self.span.peek(cursor);
        let Some(trim) = self.trim.filter(|trim| entry.is_none_or(|it| trim.first <= it.key))
        else {
            self.next = entry.map(Next::Entry);
            return;
        };
        if &trimmed_to[..] < trim.first {
            trim.first.clone_into(trimmed_to);
        }
        let is_after_mark = self.mark.as_ref().is_some_and(|mark| mark.is_before(trim.slot));
        self.next = Some(match entry.filter(|entry| entry.key < trim.end) {
            Some(entry) if is_after_mark && entry.key <= &trimmed_to[..] => Next::Hidden(entry),
            Some(entry) if is_after_mark => Next::Range { end: entry.key, is_after_mark },
            hidden => {
                if hidden.is_some() {
                    *cursor = self.span.seek(trim.end);
                }
                Next::Range { end: trim.end, is_after_mark }
            }
        });
    }
}

impl MergeInput for FrozenInput<'_> {
    fn peek(&self) -> Option<(&[u8], Change<'_>)> {
        Some(match self.next? {
            Next::Entry(EntryRef { key, item, .. }) => {
                let is_lost = planted::has(Bug::MergeLosesItem)
                    && key.ends_with(b"77")
                    && !rows::is_reserved(key);
                (key, item.filter(|_| !is_lost).map_or(Change::Delete, Change::Put))
            }
            Next::Hidden(entry) => (entry.key, Change::Delete),
            Next::Range { end, is_after_mark } => {
                (&self.position.trimmed_to[..], Change::Trim { end, sums_digests: is_after_mark })
            }
        })
    }

    fn replaces(&mut self, old_bytes: u64) {
        if let Some(Next::Entry(entry)) = self.next
            && !rows::is_reserved(entry.key)
        {
            let (group, replaced) = &mut self.replaced;
            let new_bytes = entry.item.map_or(0, <[u8]>::len) as u64;
            replaced.merged(*group, entry.key, old_bytes.saturating_sub(new_bytes));
        }
    }

    fn advance(&mut self, gone: Digest, put: Digest) {
        let (overlay, cursor) = (self.span.overlay, &mut self.position.cursor);
        match self.next.expect("only what was seen is taken") {
            Next::Entry(entry) => {
                if let Some(mark) = &mut self.mark {
                    let first = overlay.frozen_first_slot(cursor).unwrap_or(entry.slot);
                    mark.merged(first, entry.slot, gone, put);
                }
                overlay.frozen_advance(cursor);
                self.taken += 1;
                self.look();
            }
            Next::Hidden(entry) => {
                let first = overlay.frozen_first_slot(cursor).unwrap_or(entry.slot);
                self.mark.as_mut().expect("it is after the mark").hidden(first, &entry, gone);
                self.hashed_bytes += entry.item.map_or(0, <[u8]>::len);
                overlay.frozen_advance(cursor);
                self.trim_to(&[entry.key, &[0]].concat(), Digest::EMPTY);
            }
            Next::Range { end, .. } => self.trim_to(end, gone),
        }
    }

    fn trim_to(&mut self, key: &[u8], gone: Digest) {
        if let Some(mark) = &mut self.mark {
            mark.trimmed(gone);
        }
        key.clone_into(&mut self.position.trimmed_to);
        self.trim = self.span.next_trim(key);
        self.look();
    }

    fn take_cost(&mut self) -> usize {
        std::mem::take(&mut self.hashed_bytes) / HASHED_BYTES_PER_UNIT
    }

    fn first_key_from<'k>(&'k self, bound: &'k [u8]) -> Option<&'k [u8]> {
        let (next, _) = self.peek()?;
        if next >= bound {
            return Some(next);
        }
        let written = self.span.peek(&mut self.span.seek(bound)).map(|entry| entry.key);
        let trimmed = self.span.next_trim(bound).map(|trim| bound.max(trim.first));
        [trimmed, written].into_iter().flatten().min()
    }
}
