//! The table of staged entries, indexed by [`Handle`].
//!
//! A handle is an index and that index's generation, so a released handle never matches a later entry. The
//! table grows to the size of the flow-control window, and then allocates no more.
//!
//! A compound entry is a chain with one place for each of its rows. Its handle names the first, which holds the record.

use forebay_core::changes::rows;
use forebay_core::paxos::Handle;
use forebay_core::retry::RetryRecord;

use crate::overlay::{EntryRef, KeyHash, Overlay, Staged};
use crate::space::Runs;
use crate::store::GroupOrdinal;

/// What a place holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) enum Part {
    /// A put, a delete or a split.
    Whole,
    /// A compound entry's record, as its feed row.
    Record,
    /// Another row of a compound entry.
    Derived,
}

/// The bytes of an entry, or of one of its rows, in memory.
#[derive(Clone, Copy, Debug)]
pub(in crate::store) struct StagedEntry {
    pub(in crate::store) group: GroupOrdinal,
    pub(in crate::store) staged: Staged,
    pub(in crate::store) hash: KeyHash,
    /// The contiguous blocks reserved for its merge.
    pub(in crate::store) runs: Runs,
    /// Key and item.
    pub(in crate::store) bytes: u32,
    /// The size of its record until that is appended, and then 0.
    pub(in crate::store) unlogged_bytes: u32,
    /// Its records in the WAL's queue.
    pub(in crate::store) queued: u32,
    /// This member proposed it, so conditions see it.
    pub(in crate::store) in_flight: bool,
    /// It is discarded, and kept only because a record of it is queued.
    pub(in crate::store) discarded: bool,
    pub(in crate::store) part: Part,
    pub(in crate::store) is_reserved: bool,
    /// The entry's next row, if it has one.
    pub(in crate::store) next: Handle,
}

impl StagedEntry {
    /// A whole entry that needs no record, and is not proposed.
    pub(in crate::store) fn new(
        group: GroupOrdinal,
        staged: Staged,
        overlay: &Overlay,
        runs: Runs,
    ) -> StagedEntry {
        let EntryRef { group: number, key, item, .. } = overlay.staged(staged);
        StagedEntry {
            group,
            staged,
            hash: KeyHash::of(number, key),
            runs,
            bytes: (key.len() + item.map_or(0, <[u8]>::len)) as u32,
            unlogged_bytes: 0,
            queued: 0,
            in_flight: false,
            discarded: false,
            part: Part::Whole,
            is_reserved: rows::is_reserved(key),
            next: Handle::NONE,
        }
    }
}

/// The rows of a compound entry that are staged so far.
#[derive(Clone, Copy, Debug)]
pub(in crate::store) struct Chain {
    /// The entry's handle.
    pub(in crate::store) first: Handle,
    last: Handle,
}

impl Chain {
    pub(in crate::store) const EMPTY: Chain = Chain { first: Handle::NONE, last: Handle::NONE };

    pub(in crate::store) fn push(&mut self, row: Handle, staged: &mut StagedEntries) {
        if self.first == Handle::NONE {
            (self.first, staged.get_mut(row).part) = (row, Part::Record);
        } else {
            staged.get_mut(self.last).next = row;
            staged.get_mut(row).part = Part::Derived;
        }
        self.last = row;
    }
}

#[derive(Debug, Default)]
struct Place {
    generation: u32,
    entry: Option<StagedEntry>,
    /// Empty if the entry has none.
    retry_record: Vec<u8>,
}

/// The entries that are admitted but not applied yet.
#[derive(Debug, Default)]
pub(in crate::store) struct StagedEntries {
    places: Vec<Place>,
    free: Vec<u32>,
    unlogged_bytes: u64,
}

/// A free place keeps a retry record's buffer up to this size.
const KEPT_BYTES_MAX: usize = 128;

const GONE: &str = "a handle is used while its entry is held";

impl StagedEntries {
    pub(in crate::store) fn insert(&mut self, entry: StagedEntry) -> Handle {
        let index = self.free.pop().unwrap_or_else(|| {
            self.places.push(Place::default());
            (self.places.len() - 1) as u32
        });
        let place = &mut self.places[index as usize];
        place.generation = place.generation.wrapping_add(1);
        self.unlogged_bytes += u64::from(entry.unlogged_bytes);
        place.entry = Some(entry);
        // Never `Handle::NONE`.
        Handle(u64::from(place.generation) << 32 | u64::from(index + 1))
    }

    fn place(&self, handle: Handle) -> Option<usize> {
        let index = (handle.0 as u32).checked_sub(1)? as usize;
        let place = self.places.get(index)?;
        (u64::from(place.generation) == handle.0 >> 32 && place.entry.is_some()).then_some(index)
    }

    /// The entry, if it is still held.
    pub(in crate::store) fn find(&self, handle: Handle) -> Option<&StagedEntry> {
        let index = self.place(handle)?;
        self.places[index].entry.as_ref()
    }

    pub(in crate::store) fn get(&self, handle: Handle) -> &StagedEntry {
        self.find(handle).expect(GONE)
    }

    /// Gives an entry its retry record, which adds `unlogged_bytes` to its record.
    #[inline]
    pub(in crate::store) fn set_retry_record(
        &mut self,
        handle: Handle,
        retry_record: RetryRecord<'_>,
        unlogged_bytes: u32,
    ) {
        let index = self.place(handle).expect(GONE);
        let place = &mut self.places[index];
        place.retry_record.extend_from_slice(retry_record.bytes());
        place.entry.as_mut().expect(GONE).unlogged_bytes += unlogged_bytes;
        self.unlogged_bytes += u64::from(unlogged_bytes);
    }

    /// The entry's retry record, if it is still held and has one.
    #[inline]
    pub(in crate::store) fn retry_record(&self, handle: Handle) -> Option<RetryRecord<'_>> {
        let bytes = &self.places[self.place(handle)?].retry_record;
        (!bytes.is_empty()).then(|| RetryRecord::trusted(bytes))
    }

    /// Where a staged entry's bytes are in the overlay.
    pub(in crate::store) fn bytes_at(&self, handle: Handle) -> Staged {
        self.get(handle).staged
    }

    pub(in crate::store) fn get_mut(&mut self, handle: Handle) -> &mut StagedEntry {
        let index = self.place(handle).expect(GONE);
        self.places[index].entry.as_mut().expect(GONE)
    }

    /// Notes that a record of the entry was appended.
    pub(in crate::store) fn logged(&mut self, handle: Handle) {
        let bytes = std::mem::take(&mut self.get_mut(handle).unlogged_bytes);
        self.unlogged_bytes -= u64::from(bytes);
    }

    /// Removes an entry's rows, as the caller takes them. [`Handle::NONE`] has none.
    #[inline]
    pub(in crate::store) fn remove(
        &mut self,
        mut handle: Handle,
    ) -> impl Iterator<Item = StagedEntry> {
        std::iter::from_fn(move || {
            let index = (handle != Handle::NONE).then(|| self.place(handle).expect(GONE))?;
            let place = &mut self.places[index];
            let entry = place.entry.take().expect(GONE);
            place.retry_record.clear();
            place.retry_record.shrink_to(KEPT_BYTES_MAX);
            self.free.push(index as u32);
            self.unlogged_bytes -= u64::from(entry.unlogged_bytes);
            handle = entry.next;
            Some(entry)
        })
    }

    /// Visits an entry's rows.
    #[inline]
    pub(in crate::store) fn for_each_row(
        &mut self,
        mut handle: Handle,
        mut visit: impl FnMut(&mut StagedEntry),
    ) {
        while handle != Handle::NONE {
            let row = self.get_mut(handle);
            visit(row);
            handle = row.next;
        }
    }

    /// Handles of a group's entries.
    pub(in crate::store) fn of_group(&self, group: GroupOrdinal) -> Vec<Handle> {
        let places = self.places.iter().enumerate();
        let is_first = |entry: StagedEntry| entry.group == group && entry.part != Part::Derived;
        let handles = places.filter(|(_, place)| place.entry.is_some_and(is_first));
        let name = |(index, place): (usize, &Place)| {
            Handle(u64::from(place.generation) << 32 | (index as u64 + 1))
        };
        handles.map(name).collect()
    }

    /// The runs reserved for all staged entries.
    pub(in crate::store) fn runs(&self) -> impl Iterator<Item = Runs> + '_ {
        let entries = self.places.iter().filter_map(|place| place.entry.as_ref());
        entries.map(|entry| entry.runs).filter(|runs| !runs.is_none())
    }

    pub(in crate::store) fn iter_mut(&mut self) -> impl Iterator<Item = &mut StagedEntry> {
        self.places.iter_mut().filter_map(|place| place.entry.as_mut())
    }

    /// Rows in memory.
    pub(in crate::store) fn len(&self) -> usize {
        self.places.len() - self.free.len()
    }

    /// Bytes of records still to come.
    pub(in crate::store) fn unlogged_bytes(&self) -> u64 {
        self.unlogged_bytes
    }
}
