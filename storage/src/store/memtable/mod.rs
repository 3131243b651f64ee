//! The memtable: all entries in memory, from admission until a checkpoint has merged them.
//!
//! ```text
//!   stage ─► staged, under a Handle ─┬─ chosen ─► applied: visible in the overlay
//!               │ propose            └─ replaced or cut off ─► discarded
//!               ▼
//!            in flight: visible to conditions only
//! ```
//!
//! The bytes of an entry are copied once, into the [overlay](crate::overlay)'s memory. A log replica stages entries
//! too, because admission goes by this memory, and releases them when they are chosen.
//!
//! Invariants:
//! * a staged entry is applied or discarded exactly once;
//! * entries are applied in slot order, and only when they are chosen and appended to the WAL;
//! * an entry whose record is queued for the WAL keeps its bytes, even after it is discarded.

mod staged;

use std::cmp::Ordering;
use std::ops::Bound;

use forebay_core::changes::rows;
use forebay_core::digest::Digest;
use forebay_core::entry::{Entry, Write};
use forebay_core::ids::Slot;
use forebay_core::paxos::{EntryKind, Handle};
use forebay_core::planted::{self, Bug};
use forebay_core::retry::{RecentWrites, RetryRecord};
use forebay_core::space::Claim;
use forebay_core::split::Split;
use forebay_core::time::Nanos;

use super::disk_queue::DiskQueue;
use super::groups::{Accepted, GroupState, apply_row, staged_split};
use super::write::A_MEMBER;
use super::{
    ChosenEntry, GroupOrdinal, Groups, PageStore, RangeEnd, Refused, Reports, SnapshotReceiver,
    StoreStats, Visit, WRITES_IN_FLIGHT,
};
use crate::cache::PageCache;
use crate::overlay::{EntryRef, InFlight, KeyHash, Overlay, Staged};
use crate::space::Runs;
use crate::tree::walk::{Cursor, Lookup, Step, TOGETHER_MAX, lookup};
use crate::tree::{PageRef, TreeRef, Value};

pub(super) use staged::{Chain, Part, StagedEntries, StagedEntry};

/// A shard's entries in memory: the staged ones and the overlay.
pub struct Memtable {
    /// The retry records of the latest chosen entries.
    pub recent: RecentWrites,
    overlay: Overlay,
    in_flight: InFlight,
    staged: StagedEntries,
    /// Entries staged since the store was opened.
    staged_count: u64,
    generation_bytes: usize,
    /// Largest key and item together that WAL, overlay and cache can all hold.
    entry_bytes_max: usize,
    /// Set during [`Store::stage_replacement`](crate::store::Store::stage_replacement).
    pub(super) is_replacing: bool,
    /// See [`Memtable::claim`].
    claim: Claim,
}

impl Memtable {
    /// Takes over what recovery has replayed.
    pub(super) fn new(
        overlay: Overlay,
        staged: StagedEntries,
        recent: RecentWrites,
        generation_bytes: usize,
        entry_bytes_max: usize,
    ) -> Memtable {
        let in_flight = InFlight::with_capacity(WRITES_IN_FLIGHT);
        Memtable {
            recent,
            overlay,
            in_flight,
            staged,
            staged_count: 0,
            generation_bytes,
            entry_bytes_max,
            is_replacing: false,
            claim: Claim::Growth,
        }
    }

    /// Whether the group owns the key, and no checkpoint has frozen the key's last chosen write. A write that replaces
    /// that one before the next checkpoint keeps it out of the pages.
    #[must_use]
    pub fn is_unfrozen(&self, group: GroupOrdinal, key: &[u8], groups: &Groups) -> bool {
        let (number, (first, end)) = (groups.in_overlay(group), groups.borders(group));
        first <= key
            && end.is_none_or(|end| key < end)
            && self.overlay().is_active(number, key, KeyHash::of(number, key))
    }

    /// The least claim of the entries that are staged now.
    #[inline]
    #[must_use]
    pub fn claim(&self) -> Claim {
        self.claim
    }

    /// Sets [`Memtable::claim`], for entries whose bytes do not show their purpose. Returns the value to restore.
    #[inline]
    pub fn set_claim(&mut self, claim: Claim) -> Claim {
        std::mem::replace(&mut self.claim, claim)
    }

    /// The newest proposal for the key that is not chosen yet.
    pub(super) fn latest_in_flight(
        &mut self,
        number: u32,
        key: &[u8],
        hash: KeyHash,
    ) -> Option<Staged> {
        self.in_flight.latest(&self.overlay, number, key, hash)
    }

    /// An upper bound of the entries that may still be applied.
    pub(super) fn unapplied_entries(&self) -> usize {
        self.in_flight.len() + self.staged.len()
    }

    /// Rejects an entry that no amount of waiting would admit.
    pub(super) fn admit_entry(&self, bytes: usize, disk: &DiskQueue) -> Result<(), Refused> {
        if disk.has_failed() {
            return Err(Refused::Failed);
        }
        if disk.is_closing() {
            return Err(Refused::Closing);
        }
        if bytes > self.entry_bytes_max {
            return Err(Refused::TooLarge { bytes });
        }
        Ok(())
    }

    /// Copies an admitted entry into the overlay's memory. None if the memory is full.
    pub(super) fn stage(
        &mut self,
        group: GroupOrdinal,
        key: &[u8],
        item: Option<&[u8]>,
        runs: Runs,
        unlogged_bytes: usize,
        groups: &Groups,
    ) -> Option<Handle> {
        let number = groups.in_overlay(group);
        let mut staged = self.overlay.stage(number, Slot(0), key, item);
        if staged.is_err() && self.may_exceed_bound() {
            staged = Ok(self.overlay.stage_unbounded(number, Slot(0), key, item));
        } else if staged.is_err() && self.reclaim_memory() {
            staged = self.overlay.stage(number, Slot(0), key, item);
        }
        let staged = staged.ok()?;
        self.staged_count += 1;
        let entry = StagedEntry::new(group, staged, &self.overlay, runs);
        Some(self.staged.insert(StagedEntry { unlogged_bytes: unlogged_bytes as u32, ..entry }))
    }

    /// Whether the entry being staged is a replacement, and no merge would free memory for it. A replaced entry
    /// keeps its memory while it is queued for the WAL, so a stalled WAL ends the exception.
    fn may_exceed_bound(&self) -> bool {
        self.is_replacing
            && self.overlay.is_idle()
            && self.staged.unlogged_bytes() < self.generation_bytes as u64
    }

    /// Frees memory that no merge will free, because nothing was applied. Undecided entries can stay
    /// indefinitely, and if each kept its own chunk, no new entry would fit.
    pub(super) fn reclaim_memory(&mut self) -> bool {
        if self.overlay.reclaim() {
            return true;
        }
        let staged_bytes = self.staged.iter_mut().map(|entry| entry.bytes as usize).sum::<usize>();
        if !self.overlay.is_idle() || staged_bytes * 2 > self.generation_bytes {
            return false;
        }
        // The in-flight table refers to entries by address, and gathering moves them.
        for entry in self.staged.iter_mut().filter(|entry| entry.in_flight) {
            self.in_flight.remove(&self.overlay, entry.staged, entry.hash);
        }
        self.overlay.gather(self.staged.iter_mut().map(|entry| &mut entry.staged));
        let proposed = self.staged.iter_mut().filter(|entry| entry.in_flight);
        let mut proposed: Vec<_> = proposed.map(|entry| (entry.staged, entry.hash)).collect();
        proposed.sort_by_key(|(staged, _)| self.overlay.staged(*staged).slot);
        for (staged, hash) in proposed {
            self.in_flight.insert(staged, hash);
        }
        self.overlay.reclaim()
    }

    /// Records that this member proposes the staged entry in `slot`. From now on [`Store::current`](crate::store::Store::current) returns it.
    /// Only a serving leader proposes, so all entries that it inherited are applied by then.
    pub fn propose(&mut self, handle: Handle, slot: Slot) {
        self.staged.for_each_row(handle, |row| {
            assert!(!row.in_flight, "an entry is proposed once");
            self.overlay.set_slot(row.staged, slot);
            // **Rule (applied records).** Only applied entries are records.
            row.in_flight = row.part != Part::Record
                || planted::has(Bug::ExportInFlight)
                || planted::has(Bug::DeliverInFlight);
            if row.in_flight {
                self.in_flight.insert(row.staged, row.hash);
            }
        });
    }

    /// Gives a staged entry its slot.
    pub(super) fn set_slot(&mut self, handle: Handle, slot: Slot) {
        self.staged.for_each_row(handle, |row| self.overlay.set_slot(row.staged, slot));
    }

    /// Hides the unchosen proposals for keys from `cut` on, which a split has moved out of the group. Otherwise
    /// conditions in the child group would see them.
    pub(super) fn withdraw(&mut self, group: GroupOrdinal, cut: &[u8]) {
        let proposed = self.staged.iter_mut().filter(|e| e.in_flight && e.group == group);
        for entry in proposed {
            if self.overlay.staged(entry.staged).key >= cut {
                entry.in_flight = false;
                self.in_flight.remove(&self.overlay, entry.staged, entry.hash);
            }
        }
    }

    /// The staged entry, or None once it is applied, which its replica may not know yet.
    #[must_use]
    pub fn staged_entry(&self, kind: EntryKind, handle: Handle) -> Option<Entry<'_>> {
        Some(entry_at(&self.overlay, kind, self.staged.find(handle)?))
    }

    /// Adds a retry record to the entry that was just staged.
    ///
    /// # Errors
    /// Both together exceed a WAL record, so the caller must discard the entry.
    #[inline]
    pub fn stage_retry_record(
        &mut self,
        handle: Handle,
        retry_record: RetryRecord<'_>,
        wal: &super::Wal,
    ) -> Result<(), Refused> {
        // With the entry's kind byte, and the record's padding.
        let added_bytes = (retry_record.bytes().len() + 1).next_multiple_of(8);
        let bytes = self.staged.get(handle).unlogged_bytes as usize + added_bytes;
        if bytes > wal.log().config().record_bytes_max as usize {
            return Err(Refused::TooLarge { bytes });
        }
        // The entry's admission has left a batch's space in the WAL, and the next admission counts these bytes.
        self.staged.set_retry_record(handle, retry_record, added_bytes as u32);
        Ok(())
    }

    /// The staged entry's retry record, if it has one.
    #[inline]
    #[must_use]
    pub fn staged_retry_record(&self, handle: Handle) -> Option<RetryRecord<'_>> {
        self.staged.retry_record(handle)
    }

    /// [`Memtable::recent`] has the id of every write that was sent after this time, and that the group's member has
    /// applied. None if there is no such time yet.
    #[must_use]
    pub fn ids_since(&self, group: GroupOrdinal, groups: &Groups) -> Option<Nanos> {
        Some(groups.member(group).gapless_since.get()?.max(self.recent.complete_since()?))
    }

    /// See [`Store::discard`](crate::store::Store::discard).
    pub(super) fn discard(&mut self, handle: Handle, pages: &mut PageStore) {
        assert!(!self.staged.get(handle).discarded, "an entry is let go of once");
        self.staged.for_each_row(handle, |row| {
            if std::mem::take(&mut row.in_flight) {
                self.in_flight.remove(&self.overlay, row.staged, row.hash);
            }
        });
        if self.staged.get(handle).queued > 0 {
            self.staged.get_mut(handle).discarded = true;
            return;
        }
        for row in self.staged.remove(handle) {
            self.overlay.abandon(row.staged);
            pages.space_mut().give_back(row.runs);
        }
    }

    /// Applies a staged entry that no replica holds.
    pub(super) fn apply_direct(&mut self, handle: Handle, slot: Slot, state: &mut GroupState) {
        let mut mark = state.member.as_deref_mut().and_then(|member| member.digest_mark.as_mut());
        for StagedEntry { staged, hash, is_reserved, .. } in self.staged.remove(handle) {
            state.has_reserved |= is_reserved;
            self.overlay.set_slot(staged, slot);
            let owner = (state.id, state.lineage.as_deref());
            state.written.applied +=
                apply_row(&mut self.overlay, owner, mark.as_deref_mut(), staged, hash);
        }
        state.changed = true;
    }

    /// Discards the entries of slots that a member has skipped. Entries that its replica truncated are
    /// discarded already.
    pub(super) fn discard_passed(&mut self, gone: &[Accepted], pages: &mut PageStore) {
        for Accepted { handle, .. } in gone {
            if self.staged.find(*handle).is_some_and(|entry| !entry.discarded) {
                self.discard(*handle, pages);
            }
        }
    }

    /// Discards all staged entries of a group, including the queued ones.
    pub(super) fn discard_group(&mut self, group: GroupOrdinal, pages: &mut PageStore) {
        for handle in self.staged.of_group(group) {
            let entry = self.staged.get_mut(handle);
            (entry.queued, entry.discarded) = (0, false);
            self.discard(handle, pages);
        }
    }

    /// Applies chosen entries up to the next split, and returns that split for the caller to apply.
    pub(super) fn apply_until_split(
        &mut self,
        group: GroupOrdinal,
        groups: &mut Groups,
        pages: &mut PageStore,
        receiver: &mut SnapshotReceiver,
        reports: &mut Reports,
    ) -> Option<(Slot, Split, bool)> {
        // A snapshot is about to replace the state, so a split must wait (**Rule (both or neither)**).
        let is_replaced = receiver.is_committing(group);
        let state = groups.get_mut(group);
        let member = state.member.as_deref_mut().expect(A_MEMBER);
        let (before, applied_before) = (member.released(), member.applied());
        let id = state.id;
        let mut rebuild = receiver.rebuild_of(group);
        let (mut near, mut split) = (0usize, None);
        while split.is_none() && !(is_replaced && member.splits_next()) {
            if near == 0 && member.keeps_state() {
                // Prefetch for the next entries together, so that their cache misses overlap.
                let (mut writes, mut rows) =
                    (<[(Staged, KeyHash); 2 * TOGETHER_MAX]>::default(), 0);
                let entries = member.next_chosen().take(TOGETHER_MAX);
                for entry in entries.filter_map(|handle| self.staged.find(handle)) {
                    // A compound entry's item is its second row.
                    for row in [Some(entry), self.staged.find(entry.next)].into_iter().flatten() {
                        writes[rows] = (row.staged, row.hash);
                        rows += 1;
                    }
                    near += 1;
                }
                self.overlay.touch_for_apply(&writes[..rows]);
            }
            let Some((slot, accepted, follows)) = member.pop_chosen() else { break };
            near = near.saturating_sub(1);
            if let Some(watched) = reports.watched_mut() {
                let entry = self.staged_entry(accepted.kind, accepted.handle);
                watched.push(ChosenEntry::of(id, slot, accepted.kind, entry));
            }
            if let Some(retry_record) = self.staged.retry_record(accepted.handle) {
                self.recent.append(retry_record);
            }
            for row in self.staged.remove(accepted.handle) {
                let StagedEntry { staged, hash, in_flight, queued, runs, is_reserved, .. } = row;
                assert!(queued == 0, "what is applied is in the log");
                debug_assert_eq!(self.overlay.staged(staged).slot, slot);
                if in_flight {
                    self.in_flight.remove(&self.overlay, staged, hash);
                }
                state.has_reserved |= is_reserved;
                if accepted.kind == EntryKind::Split {
                    split = Some((slot, staged_split(&self.overlay, staged), follows));
                    self.overlay.abandon(staged);
                } else if follows || rebuild.is_some() {
                    if let Some(rebuild) = &mut rebuild {
                        let EntryRef { key, item, .. } = self.overlay.staged(staged);
                        rebuild.note_written(Write { key, item }, hash);
                    }
                    let mark = member.digest_mark.as_mut();
                    let owner = (id, state.lineage.as_deref());
                    state.written.applied +=
                        apply_row(&mut self.overlay, owner, mark, staged, hash);
                } else {
                    self.overlay.abandon(staged);
                    pages.space_mut().give_back(runs);
                }
            }
        }
        let (released, applied) = (member.released(), member.applied());
        if released > before {
            state.changed = true;
        }
        if applied > applied_before {
            reports.note_applied(group, applied);
        }
        split
    }

    /// Removes the group's entries from the overlay.
    pub(super) fn drop_entries(&mut self, group: GroupOrdinal, groups: &Groups) {
        groups.drop_entries(group, &mut self.overlay);
    }

    /// The chosen item under `key`, if it has not been merged into the tree yet. Touches no page.
    #[must_use]
    pub fn unmerged(&self, group: GroupOrdinal, key: &[u8], groups: &Groups) -> Option<&[u8]> {
        let number = groups.in_overlay(group);
        self.overlay.get(number, key, KeyHash::of(number, key))?.item
    }

    /// Looks for the chosen item in the overlay, and then in the tree.
    #[inline]
    pub(super) fn look_up<'a>(
        &'a self,
        tree: (u32, &TreeRef),
        cache: &'a PageCache,
        key: &[u8],
    ) -> Lookup<'a> {
        self.look_up_hashed(tree, cache, key, KeyHash::of(tree.0, key))
    }

    #[inline]
    pub(super) fn look_up_hashed<'a>(
        &'a self,
        (number, tree): (u32, &TreeRef),
        cache: &'a PageCache,
        key: &[u8],
        hash: KeyHash,
    ) -> Lookup<'a> {
        match self.overlay.get(number, key, hash) {
            Some(entry) => entry.item.map_or(Lookup::Absent, Lookup::Found),
            None => lookup(cache, tree, key),
        }
    }

    /// Visits the overlay's items and the tree's in key order. Extents always come with their digests. The
    /// error is a page that the cursor or the visitor needs. With `DELETES`, the overlay's deletes are empty items.
    pub(super) fn walk_range<const DELETES: bool>(
        &self,
        (number, tree): (u32, &TreeRef),
        cache: &PageCache,
        (from, to): (Bound<&[u8]>, Bound<&[u8]>),
        descending: bool,
        cursor: &mut Cursor,
        mut visit: impl FnMut(&[u8], Value<'_>, Option<Digest>) -> Result<Visit, PageRef>,
    ) -> Result<RangeEnd, PageRef> {
        let newer = self.overlay.range(number, from, to, descending);
        let (has_trims, mut newer) = (newer.has_trims(), newer.peekable());
        loop {
            let step = match cursor.next(cache, tree) {
                Step::Missing(page) => return Err(page),
                Step::End => None,
                Step::Entry { key, value, digest } => Some((key, value, digest)),
            };
            // Overlay entries up to and including the tree's next key come first; one of the same
            // key replaces it.
            let mut replaced = false;
            while let Some(entry) = newer.peek() {
                let order = step.map_or(Ordering::Less, |(key, ..)| {
                    let order = entry.key.cmp(key);
                    if descending { order.reverse() } else { order }
                });
                if order.is_gt() {
                    break;
                }
                let EntryRef { key, item, .. } = newer.next().expect("just peeked");
                replaced |= order.is_eq();
                if let Some(item) = item.or(DELETES.then_some(&[][..]))
                    && visit(key, Value::Inline(item), None)? == Visit::Stop
                {
                    return Ok(RangeEnd::Stopped);
                }
            }
            let Some((key, value, digest)) = step else { return Ok(RangeEnd::Exhausted) };
            if has_trims && let Some(trim) = self.overlay.trimmed(number, key) {
                cursor.skip(trim.first, trim.end);
            } else if !replaced && visit(key, value, digest)? == Visit::Stop {
                return Ok(RangeEnd::Stopped);
            }
        }
    }

    /// Fills in its part of the statistics.
    pub(super) fn add_stats(&self, stats: &mut StoreStats) {
        stats.overlay_active_bytes = self.overlay.active_bytes() as u64;
        stats.overlay_frozen_bytes = self.overlay.frozen_bytes() as u64;
        stats.overlay_capacity_bytes = 2 * self.generation_bytes as u64;
    }

    pub(super) fn overlay(&self) -> &Overlay {
        &self.overlay
    }

    pub(super) fn overlay_mut(&mut self) -> &mut Overlay {
        &mut self.overlay
    }

    pub(super) fn staged(&self) -> &StagedEntries {
        &self.staged
    }

    pub(super) fn staged_mut(&mut self) -> &mut StagedEntries {
        &mut self.staged
    }

    pub(super) fn staged_count(&self) -> u64 {
        self.staged_count
    }

    pub(super) fn entry_bytes_max(&self) -> usize {
        self.entry_bytes_max
    }
}

/// The entry that is staged there. The bytes of a split or a record take the place of an item.
#[inline]
pub(super) fn entry_at<'a>(
    overlay: &'a Overlay,
    kind: EntryKind,
    entry: &StagedEntry,
) -> Entry<'a> {
    let staged = overlay.staged(entry.staged);
    match (kind, entry.part) {
        (EntryKind::Split, _) => Entry::Split(staged.item.expect("a split has bytes")),
        (_, Part::Record) => {
            rows::Compound::entry_of(staged.key, staged.item.expect("a record has bytes"))
        }
        _ => Entry::Write(Write { key: staged.key, item: staged.item }),
    }
}
