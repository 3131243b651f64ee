//! Change feeds in the store: staging compound entries, and reading a group's reserved rows.
//!
//! [`forebay_core::changes::feed`] defines the records, and the rows that each writes.

use forebay_core::changes::rows::{self, Compound};
use forebay_core::digest::Digest;
use forebay_core::ids::Slot;
use forebay_core::paxos::Handle;

use super::{ChangeLogReader, GroupOrdinal, RangeEnd, Refused, Store, Visit};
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
        self.checkpointer.admit_at_pace(self.groups.tenant(group), &self.wal, &self.memtable)?;
        self.admit_to_wal(group, unlogged_bytes)?;
        let (is_merged, claim) = (self.is_merged(group), self.memtable.claim());
        self.items(group).stage_record(record, unlogged_bytes, is_merged, claim)
    }

    /// Whether the group has reserved rows, or has inherited a feed or a change queue. False needs no page to be read.
    #[inline]
    #[must_use]
    pub fn may_have_records(&self, group: GroupOrdinal) -> bool {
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

    /// The reader of the group's change log.
    pub fn change_log(&mut self, group: GroupOrdinal) -> ChangeLogReader<'_> {
        ChangeLogReader { store: self, group }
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
