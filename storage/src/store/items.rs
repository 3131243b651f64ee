//! Direct access to one group's rows. This module *stages* writes: it copies them into memory, where they wait to be
//! applied. For the transfer of a group's data between replicas, it also scans rows, and makes writes that bypass the
//! WAL.
//!
//! Replica rebuilds use this module, and so does catch-up, which applies entries from the WAL to a replica whose data
//! is behind its log. A write that bypasses the WAL passes the same checks for memory and disk space as a log entry. It
//! becomes durable with the next checkpoint.

use std::ops::Bound;

use forebay_core::changes::rows::{Compound, ITEMS_FIRST};
use forebay_core::digest::Digest;
use forebay_core::entry::{Entry, Write};
use forebay_core::ids::Slot;
use forebay_core::paxos::Handle;
use forebay_core::space::Claim;
use forebay_core::transaction::locked_key;
use forebay_core::trim::Trim;

use super::disk_queue::DiskQueue;
use super::groups::MemberState;
use super::lock_scan::lock_key;
use super::memtable::Chain;
use super::write::A_MEMBER;
use super::{
    Checkpointer, GroupOrdinal, Groups, Memtable, PageStore, RangeEnd, Refused, Visit, Wal,
};
use crate::cache::PageCache;
use crate::overlay::KeyHash;
use crate::space::Runs;
use crate::tree::page::{PAGE_BLOCKS_MAX, PageVersion};
use crate::tree::walk::Cursor;
use crate::tree::{PageRef, Value};

/// One group's items in the overlay and in its tree.
pub(super) struct GroupItems<'a> {
    group: GroupOrdinal,
    groups: &'a mut Groups,
    memtable: &'a mut Memtable,
    pages: &'a mut PageStore,
    checkpointer: &'a mut Checkpointer,
    disk: &'a mut DiskQueue,
}

impl<'a> GroupItems<'a> {
    pub(super) fn new(
        group: GroupOrdinal,
        groups: &'a mut Groups,
        memtable: &'a mut Memtable,
        pages: &'a mut PageStore,
        checkpointer: &'a mut Checkpointer,
        disk: &'a mut DiskQueue,
    ) -> GroupItems<'a> {
        GroupItems { group, groups, memtable, pages, checkpointer, disk }
    }

    pub(super) fn member(&self) -> &MemberState {
        self.groups.member(self.group)
    }

    pub(super) fn is_behind(&self) -> bool {
        self.groups.is_behind(self.group)
    }

    pub(super) fn cache(&self) -> &PageCache {
        self.pages.cache()
    }

    pub(super) fn pages(&self) -> &PageStore {
        self.pages
    }

    pub(super) fn key_hash(&self, key: &[u8]) -> KeyHash {
        KeyHash::of(self.groups.in_overlay(self.group), key)
    }

    /// The key ranges in which the group can have rows, in ascending order. The first range is for the group's
    /// *reserved rows* (rows that are not items, such as change log records and locks), and is omitted if the group has
    /// none. The other range is for its items. Each range is an inclusive first key and an exclusive end, where None
    /// means no upper bound.
    pub(super) fn spans(&self) -> impl Iterator<Item = (Vec<u8>, Option<Vec<u8>>)> + use<> {
        let has_reserved = self.groups.get(self.group).has_reserved;
        self.groups.spans(self.group).into_iter().skip(usize::from(!has_reserved))
    }

    /// Visits the items in ascending order; see [`Memtable::walk_range`].
    pub(super) fn walk(
        &self,
        bounds: (Bound<&[u8]>, Bound<&[u8]>),
        cursor: &mut Cursor,
        visit: impl FnMut(&[u8], Value<'_>, Option<Digest>) -> Result<Visit, PageRef>,
    ) -> Result<RangeEnd, PageRef> {
        self.memtable.walk_range::<false>(
            self.groups.tree(self.group),
            self.cache(),
            bounds,
            false,
            cursor,
            visit,
        )
    }

    pub(super) fn fetch(&mut self, page: PageRef) {
        self.pages.fetch(page, self.disk);
    }

    pub(super) fn prefetch(&mut self, page: PageRef) {
        self.pages.prefetch(page, self.disk);
    }

    /// Returns whether the last read of `page` has failed. If so, also reports the page as possibly corrupt for this
    /// group, which can lead to a repair.
    pub(super) fn report_if_unreadable(&self, page: PageRef) -> bool {
        let is_unreadable = self.pages.is_unreadable(page);
        if is_unreadable {
            self.pages.suspect(self.group, page, self.groups);
        }
        is_unreadable
    }

    /// Copies an admitted write into memory. Also reserves `runs`, the ranges of contiguous disk blocks that a
    /// checkpoint may need to merge the write into the tree.
    #[inline]
    fn stage(
        &mut self,
        Write { key, item }: Write<'_>,
        runs: Runs,
        claim: Claim,
        unlogged_bytes: usize,
    ) -> Result<Handle, Refused> {
        let trim = Trim::of(Write { key, item });
        let is_item = *trim.map_or(key, |trim| trim.end) >= ITEMS_FIRST[..];
        let is_v2 = self.pages.cache().page_version() > PageVersion::V1;
        let tree = &self.groups.get(self.group).tree;
        if is_v2 && !self.pages.space_mut().reserve_wide_leaf(tree, is_item, claim) {
            return Err(self.pages.lack_run(PAGE_BLOCKS_MAX as u64, claim));
        }
        self.pages.set_aside(runs, claim)?;
        let staged = self.memtable.stage(self.group, key, item, runs, unlogged_bytes, self.groups);
        let Some(handle) = staged else {
            self.pages.space_mut().give_back(runs);
            self.checkpointer.schedule.hasten();
            return Err(Refused::Overloaded);
        };
        let bytes = key.len() + item.map_or(0, <[u8]>::len);
        self.checkpointer.shares.charge(self.groups.tenant(self.group), bytes);
        if is_item {
            self.checkpointer.pacing.count_delete(tree, item.map_or(0, <[u8]>::len), self.pages);
        }
        if is_v2 {
            // A trim deletes a key range, and rewrites the leaves at both ends of that range. So it counts as two
            // writes.
            for _ in 0..1 + usize::from(trim.is_some()) {
                self.pages.space_mut().count_wide_write(tree, is_item);
            }
        }
        Ok(handle)
    }

    /// Like [`GroupItems::stage`], with special handling of a transaction's lock rows. Staging a lock also reserves the
    /// disk space that its commit will need. Staging the lock's deletion releases that space.
    #[inline]
    pub(super) fn stage_write(
        &mut self,
        write: Write<'_>,
        runs: Runs,
        claim: Claim,
        unlogged_bytes: usize,
    ) -> Result<Handle, Refused> {
        let Some(key) = lock_key(write.key) else {
            return self.stage(write, runs, claim, unlogged_bytes);
        };
        let (id, space) = (self.groups.id(self.group), self.pages.space_mut());
        let reserved = write.item.map_or(Ok(()), |row| {
            space.reserve_commit(
                id,
                key,
                Some(locked_key(&key, row).unwrap_or_default()),
                row.len(),
            )
        });
        let staged = match reserved {
            // The disk space for the lock's commit could not be reserved. A leader then rejects the lock. (A leader
            // stages locks with `Claim::Growth`, the class of entries that may not use the disk's reserve.) A follower
            // rejects the lock only while its pages file can still grow. If the follower's disk is full, it accepts the
            // lock without a reservation, so that it does not block the group's log.
            Err(blocks) if claim == Claim::Growth || !self.pages.is_disk_full() => {
                Err(self.pages.lack_run(blocks.into(), claim))
            }
            _ => self.stage(write, runs, claim, unlogged_bytes),
        };
        if staged.is_ok() != write.item.is_some() {
            self.pages.space_mut().release_commit(&key);
        }
        staged
    }

    /// Checks a write's size, and the disk space for its merge.
    fn admit(&self, write: Write<'_>, runs: Runs, claim: Claim) -> Result<(), Refused> {
        let bytes = write.key.len() + write.item.map_or(0, <[u8]>::len);
        self.memtable.admit_entry(bytes, self.disk)?;
        self.checkpointer.reservation.admit(
            runs.single_bytes(bytes),
            runs,
            claim,
            self.memtable,
            self.pages,
        )
    }

    /// Admits and stages all the rows that a change log record writes, or none of them. A record and the item that it
    /// describes must always be applied together (**Rule (atomic records)**).
    pub(super) fn stage_record(
        &mut self,
        record: Compound<'_>,
        mut unlogged_bytes: usize,
        is_merged: bool,
        claim: Claim,
    ) -> Result<Handle, Refused> {
        let (mut chain, mut claim) = (Chain::EMPTY, claim.max(Claim::of_record(record)));
        if self.pages.is_disk_full() && claim < Claim::Release {
            let write = match record {
                Compound::Feed(record) => record.writes().next(),
                Compound::Queue(record) => record.write(),
            };
            claim = write
                .map_or(claim, |it| self.pages.claim_for(self.group, it.key, claim, self.groups));
            self.checkpointer.reservation.admit_record(record, claim, self.memtable, self.pages)?;
        }
        let staged = record.for_each(self.groups.id(self.group), |row| {
            let runs = if is_merged { Runs::of(row.key, row.item) } else { Runs::default() };
            self.admit(row, runs, claim)?;
            let row = self.stage(row, runs, claim, std::mem::take(&mut unlogged_bytes))?;
            chain.push(row, self.memtable.staged_mut());
            Ok(())
        });
        if staged.is_err() && chain.first != Handle::NONE {
            self.memtable.discard(chain.first, self.pages);
        }
        staged.map(|()| chain.first)
    }

    /// Puts or deletes a row, if memory and disk have space.
    pub(super) fn write(
        &mut self,
        slot: Slot,
        key: &[u8],
        item: Option<&[u8]>,
    ) -> Result<(), Refused> {
        self.write_with(slot, Write { key, item }, Claim::Growth)
    }

    /// Writes a row again with its unchanged value, so that the next checkpoint replaces the pages that hold it.
    pub(super) fn rewrite(&mut self, row: Write<'_>) -> Result<(), Refused> {
        let (runs, slot) = (Runs::of(row.key, row.item), self.member().applied());
        self.admit(row, runs, Claim::Growth)?;
        let handle = self.stage(row, runs, Claim::Growth, 0)?;
        self.memtable.apply_direct(handle, slot, self.groups.get_mut(self.group));
        Ok(())
    }

    fn write_with(&mut self, slot: Slot, write: Write<'_>, claim: Claim) -> Result<(), Refused> {
        let (runs, claim) = (Runs::of(write.key, write.item), claim.max(Claim::of_write(write)));
        let claim = self.pages.claim_for(self.group, write.key, claim, self.groups);
        self.admit(write, runs, claim)?;
        let handle = self.stage_write(write, runs, claim, 0)?;
        self.memtable.apply_direct(handle, slot, self.groups.get_mut(self.group));
        Ok(())
    }

    /// Applies all of a log entry's writes, or none of them. The *pacer*, which slows writes down to the rate that
    /// checkpoints can sustain, may reject the entry, just as it may reject a client's write.
    pub(super) fn apply(&mut self, slot: Slot, entry: Entry<'_>, wal: &Wal) -> Result<(), Refused> {
        self.checkpointer.admit_at_pace(self.groups.tenant(self.group), wal, self.memtable)?;
        match entry {
            Entry::Write(write) => self.write_with(slot, write, Claim::Replication)?,
            Entry::Compound(_) | Entry::Queued(_) => {
                let record = Compound::of(entry).expect("it is one");
                let handle = self.stage_record(record, 0, true, Claim::Replication)?;
                self.memtable.apply_direct(handle, slot, self.groups.get_mut(self.group));
            }
            Entry::NoOp | Entry::Configuration(_) | Entry::Split(_) => {}
        }
        Ok(())
    }

    /// Records that the items reflect every entry up to `slot`.
    pub(super) fn set_applied(&mut self, slot: Slot) {
        let state = self.groups.get_mut(self.group);
        state.changed = true;
        state.member.as_deref_mut().expect(A_MEMBER).set_applied(slot);
    }
}
