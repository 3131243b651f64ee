//! Change feeds in the store: staging compound entries, and reading a group's reserved rows.
//!
//! [`forebay_core::feed`] defines the records, and the rows that each writes.

use forebay_core::changes::{self, Search, Tail};
use forebay_core::digest::Digest;
use forebay_core::feed::rows::{self, Compound};
use forebay_core::feed::{Head, Record};
use forebay_core::ids::Slot;
use forebay_core::paxos::Handle;

use super::{GroupOrdinal, RangeEnd, Refused, Store, Visit};
use crate::log::format::record_bytes;
use crate::overlay::KeyHash;
use crate::tree::{PageRef, halve};

impl Store {
    /// Like [`Store::stage`], for a compound entry. All of its rows are admitted, or none.
    ///
    /// # Errors
    /// Nothing was taken; see [`Refused`].
    pub fn stage_record(
        &mut self,
        group: GroupOrdinal,
        record: Compound<'_>,
    ) -> Result<Handle, Refused> {
        let unlogged_bytes = record_bytes(record.bytes().len());
        self.memtable.admit_entry(record.bytes().len(), &self.disk)?;
        self.checkpointer.admit_at_pace(&self.wal, &self.memtable)?;
        self.admit_to_wal(group, unlogged_bytes)?;
        let (is_merged, claim) = (self.is_merged(group), self.memtable.claim());
        self.items(group).stage_record(record, unlogged_bytes, is_merged, claim)
    }

    /// Whether the group has reserved rows, or has inherited a feed or a change queue. False needs no page to be read.
    #[inline]
    #[must_use]
    pub fn has_feed(&self, group: GroupOrdinal) -> bool {
        let state = self.groups.get(group);
        state.has_reserved
            || state
                .lineage
                .as_ref()
                .is_some_and(|it| it.inherited_feed().is_some() || it.inherited_queue().is_some())
    }

    /// Whether this member has all of the group's rows, unlike a log replica or one that is being rebuilt.
    #[must_use]
    pub fn has_rows(&self, group: GroupOrdinal) -> bool {
        self.groups.get(group).member.as_ref().is_none_or(|member| member.keeps_state())
    }

    /// Whether the group has ever had a reserved row.
    #[must_use]
    pub fn has_records(&self, group: GroupOrdinal) -> bool {
        self.groups.get(group).has_reserved
    }

    /// Visits the archive's applied records from `position` on: its own rows, merged with the shared changes.
    pub fn records(
        &mut self,
        group: GroupOrdinal,
        mut position: u64,
        visit: &mut dyn FnMut(Record<'_>) -> Visit,
    ) -> RangeEnd {
        loop {
            let (mut next_own, mut step) = (u64::MAX, Visit::Continue);
            let end = self.own_records(group, position, false, &mut |record| {
                if record.position() != position {
                    next_own = record.position();
                    return Visit::Stop;
                }
                (position, step) = (position + 1, visit(record));
                step
            });
            if step == Visit::Stop || completed(end).is_err() {
                return end;
            }
            let shared = self.find_shared(group, position).and_then(|from| {
                let Some(from) = from else { return Ok(()) };
                completed(self.queued(group, from, false, &mut |row| {
                    if let Some(record) = row.shared().filter(|it| it.position() < next_own) {
                        step = visit(record);
                    }
                    if row.shared_position() + 1 >= next_own { Visit::Stop } else { step }
                }))
            });
            match shared {
                Err(end) => return end,
                Ok(()) if step == Visit::Stop => return RangeEnd::Stopped,
                Ok(()) if next_own == u64::MAX => return RangeEnd::Exhausted,
                Ok(()) => position = next_own,
            }
        }
    }

    /// The head at the archive's last applied record up to `position`, unless that is trimmed.
    ///
    /// # Errors
    /// A page is missing or corrupt.
    pub fn head_at(
        &mut self,
        group: GroupOrdinal,
        position: u64,
    ) -> Result<Option<Head>, RangeEnd> {
        let mut head: Option<Head> = None;
        completed(self.own_records(group, position, true, &mut |record| {
            head = Some(record.head());
            Visit::Stop
        }))?;
        let position = position.min(self.tail(group)?.shared_position);
        if position > head.map_or(0, |it| it.position)
            && let Some(from) = self.find_shared(group, position)?
        {
            let shared =
                self.first_queued(group, from, false, |row| row.shared().map(|it| it.head()))?;
            head = shared.flatten().filter(|it| it.position == position).or(head);
        }
        Ok(head)
    }

    /// The queue's last applied record.
    ///
    /// # Errors
    /// A page is missing or corrupt.
    pub fn tail(&mut self, group: GroupOrdinal) -> Result<Tail, RangeEnd> {
        Ok(self.first_queued(group, u64::MAX, true, |row| Tail::from(row))?.unwrap_or_default())
    }

    /// The queue position from which on the rows have the shared changes at `feed_position` and later. None if no such
    /// change is applied.
    ///
    /// # Errors
    /// A page is missing or corrupt. The next call continues the search.
    pub fn find_shared(
        &mut self,
        group: GroupOrdinal,
        feed_position: u64,
    ) -> Result<Option<u64>, RangeEnd> {
        let target = feed_position.max(1);
        let known =
            self.groups.get(group).search.as_deref().filter(|it| it.target() == target).copied();
        let mut search = match known {
            Some(search) => search,
            None => match self.tail(group)? {
                tail if tail.shared_position < target => return Ok(None),
                tail => Search::new(target, tail.place.position),
            },
        };
        while !search.is_done() {
            if self
                .first_queued(group, search.position(), false, |row| search.narrow(row))?
                .is_none()
            {
                return Ok(None);
            }
            **self.groups.get_mut(group).search.get_or_insert_default() = search;
        }
        Ok(Some(search.position()))
    }

    /// Reads the first record that [`Store::queued`] visits.
    ///
    /// # Errors
    /// A page is missing or corrupt.
    pub fn first_queued<T>(
        &mut self,
        group: GroupOrdinal,
        position: u64,
        descending: bool,
        mut read: impl FnMut(changes::Record<'_>) -> T,
    ) -> Result<Option<T>, RangeEnd> {
        let mut first = None;
        completed(self.queued(group, position, descending, &mut |row| {
            first = Some(read(row));
            Visit::Stop
        }))?;
        Ok(first)
    }

    /// Like [`Store::queued`], for the rows that only the archive reads.
    fn own_records(
        &mut self,
        group: GroupOrdinal,
        position: u64,
        descending: bool,
        visit: &mut dyn FnMut(Record<'_>) -> Visit,
    ) -> RangeEnd {
        let key = |position| rows::feed_key(self.groups.id(group), position).to_vec();
        let (first, end) = span(position, descending);
        self.walk(group, key(first), Some(key(end)), descending, &mut |_, row| {
            visit(Record::trusted(row))
        })
    }

    /// Visits the queue's applied records from `position` on, upwards or downwards.
    pub fn queued(
        &mut self,
        group: GroupOrdinal,
        position: u64,
        descending: bool,
        visit: &mut dyn FnMut(changes::Record<'_>) -> Visit,
    ) -> RangeEnd {
        let key = |position| rows::queue_key(self.groups.id(group), position).to_vec();
        let (first, end) = span(position, descending);
        self.walk(group, key(first), Some(key(end)), descending, &mut |_, row| {
            visit(changes::Record::trusted(row))
        })
    }

    /// Visits the applied reserved rows from the first bound up to the second.
    pub fn reserved(
        &mut self,
        group: GroupOrdinal,
        (first, end): (rows::RowKey, rows::RowKey),
        visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit,
    ) -> RangeEnd {
        self.walk(group, first.to_vec(), Some(end.to_vec()), false, visit)
    }

    /// Whether this member has proposed a write of the key that is not applied yet.
    pub fn is_in_flight(&mut self, group: GroupOrdinal, key: &[u8]) -> bool {
        let number = self.groups.in_overlay(group);
        self.memtable.latest_in_flight(number, key, KeyHash::of(number, key)).is_some()
    }

    /// The slot of the group's newest checkpoint, and the digest of its items there. None if the group has split since,
    /// or the checkpoint cannot be read.
    ///
    /// # Errors
    /// A page to fetch first.
    pub fn checkpoint_digest(
        &self,
        group: GroupOrdinal,
    ) -> Result<Option<(Slot, Digest)>, PageRef> {
        let state = self.groups.get(group);
        if state.checkpoint_slot == Slot(0) || state.checkpoint_lineage != state.lineage {
            return Ok(None);
        }
        let tree = &state.checkpoint_tree;
        match halve::totals_before(self.pages.cache(), tree, &rows::ITEMS_FIRST) {
            Ok(reserved) => Ok(Some((
                state.checkpoint_slot,
                Digest(tree.totals().digest) - Digest(reserved.digest),
            ))),
            Err(page) if self.pages.is_unreadable(page) => Ok(None),
            Err(page) => Err(page),
        }
    }

    /// The largest key and item together, or record, that an entry can have on this shard.
    #[must_use]
    pub fn entry_bytes_max(&self) -> usize {
        self.memtable.entry_bytes_max()
    }
}

fn completed(end: RangeEnd) -> Result<(), RangeEnd> {
    if matches!(end, RangeEnd::Exhausted | RangeEnd::Stopped) { Ok(()) } else { Err(end) }
}

/// The positions from `position` on, upwards or downwards: the first, and the one after the last.
fn span(position: u64, descending: bool) -> (u64, u64) {
    if descending { (0, position.saturating_add(1)) } else { (position, u64::MAX) }
}
