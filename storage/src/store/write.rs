//! The write path: what a Paxos [`Replica`] requests from the store.
//!
//! ```text
//!   propose, or entries that arrived        Replica's effects                Replica's inputs
//!        │                                   │                                 ▲
//!        ▼                                   ▼                                 │
//!   stage ─► Handle ─► step ─► persist_entries, persist_promise, persist_base  │
//!                                  │ the WAL, shared by all groups             │
//!                                  └─────────────► take_persisted ─► Persisted │
//!                              choose ─► overlay ─► take_applied ────► Applied │
//!                              a checkpoint ends ─► take_checkpointed ► Checkpointed
//!                              trim ──────────────────────────────────► Trimmed
//!                              discard
//! ```
//!
//! The store handles slots, ballots and bytes. It sees no messages and makes no consensus decisions. A *storage
//! replica* applies an entry to its data when the entry is chosen. A *log replica* has no data: it *releases* a chosen
//! entry from memory, and keeps it only in the WAL.
//!
//! **Admission.** A Put is throttled or rejected when it is *staged* (copied into memory), in [`Store::stage`]. It
//! needs memory, WAL space for its record, and disk space for its merge into the tree. It also needs the permission of
//! the *pacer*, which slows writes down when checkpoints cannot keep up. An admitted entry is never rejected later: a
//! record that finds no buffer or no space waits in the WAL's queue. A part of the WAL is a reserve that admission does
//! not hand out. Queued records may use the first half of that reserve, and the [compactor](super::compactor) has the
//! second half. Paxos promises, and records that move the start of a member's log (*bases*), are never rejected.
//!
//! **Order.** Records are appended in the order of the `persist_…` calls, each of which has an id. When
//! [`Reports::take_persisted`](crate::store::Reports::take_persisted) reports an id as durable, the records of all
//! earlier calls are durable too.
//!
//! Invariants, asserted where the state changes:
//! - A storage replica trims its log only up to the slot of its checkpoint. A log replica trims only up to the last
//!   slot that it has released from memory.
//! - The store applies only slots that the caller has declared chosen, in order, and only once their records are
//!   appended to the WAL. The records need not be durable on this shard yet, but a checkpoint's superblock waits until
//!   they are.
//! - An entry is overwritten only under a higher ballot, and never after it was applied.
//!
//! [`Replica`]: forebay_core::paxos::Replica

use forebay_core::entry::{Entry, Write};
use forebay_core::ids::{Ballot, GroupId, Slot};
use forebay_core::paxos::{
    Configuration, ConfigurationAt, EntryKind, Handle, MemberId, MemberRole, PersistId,
};
use forebay_core::planted::{self, Bug};
use forebay_core::space::Claim;
use forebay_core::split::{Lineage, Split};

use super::groups::{Accepted, Upper};
use super::wal::Append;
use super::{Divided, GroupOrdinal, NewPass, Refused, Store, Tenant};
use crate::log::AppendError;
use crate::log::format::record_bytes;
use crate::space::Runs;

/// A member to be created.
#[derive(Clone, Copy, Debug)]
pub struct MemberDescriptor<'a> {
    /// The member's group.
    pub group: GroupId,
    /// A new random id, which is never reused.
    pub member: MemberId,
    /// The member's role. A storage replica keeps the group's log and its data, whereas a log replica keeps only the
    /// recent log.
    pub role: MemberRole,
    /// The group's first membership, if this member is one of the group's initial members. None for a member that joins
    /// later.
    pub configuration: Option<Configuration>,
    /// The shard's description of the group. The store keeps these bytes without interpreting them.
    pub payload: &'a [u8],
}

/// An entry to be logged, as the replica holds it.
#[derive(Clone, Copy, Debug)]
pub struct AcceptedEntry<'a> {
    /// The entry's kind.
    pub kind: EntryKind,
    /// The handle of the entry's bytes, which the store has staged in memory. [`Handle::NONE`] for an entry that has no
    /// such bytes because the Paxos replica made it itself: a no-op, or a change of membership.
    pub handle: Handle,
    /// The group's new membership, in an entry of [`EntryKind::Configuration`]. None for other entries.
    pub configuration: Option<&'a Configuration>,
    /// The ballot under which the entry was first proposed.
    pub origin: Ballot,
}

pub(super) const A_MEMBER: &str = "the group has a member of a replicated group here";

impl Store {
    /// Admits an entry that has arrived or is about to be proposed, and copies it into memory. The entry has no
    /// slot yet and is not durable.
    ///
    /// # Errors
    /// Returns [`Refused`] if the store does not admit the entry; nothing is staged then.
    pub fn stage(
        &mut self,
        group: GroupOrdinal,
        key: &[u8],
        item: Option<&[u8]>,
    ) -> Result<Handle, Refused> {
        let runs = if self.is_merged(group) { Runs::of(key, item) } else { Runs::default() };
        self.stage_entry(
            group,
            key,
            item,
            runs,
            self.memtable.claim().max(Claim::of_write(Write { key, item })),
        )
    }

    /// Calls `stage`, which must stage an entry that replaces another entry in a slot that the replica already holds.
    /// The new entry is admitted even if unchosen entries fill the memory. Those unchosen entries are freed only when
    /// they are replaced, so waiting for memory would be a deadlock.
    pub fn stage_replacement<T>(&mut self, stage: impl FnOnce(&mut Store) -> T) -> T {
        self.memtable.is_replacing = true;
        let staged = stage(self);
        self.memtable.is_replacing = false;
        staged
    }

    /// Whether this shard merges the group's entries into a B-tree. That is true if the member keeps the group's data
    /// (a storage replica), or is being rebuilt. It is false for any other member, which keeps only the log.
    pub(super) fn is_merged(&self, group: GroupOrdinal) -> bool {
        self.groups.member(group).keeps_state() || self.receiver.is_rebuilding(group)
    }

    /// Stages a split entry. The caller has validated the bytes, which come from [`Split::to_bytes`].
    ///
    /// # Errors
    /// Returns [`Refused`] if the store does not admit the entry; nothing is staged then.
    pub fn stage_split(&mut self, group: GroupOrdinal, split: &[u8]) -> Result<Handle, Refused> {
        // A split entry writes nothing to the tree and needs no disk blocks. So it is staged with `Claim::Release`, the
        // class of entries that the store admits even on a full disk.
        self.stage_entry(group, &[], Some(split), Runs::default(), Claim::Release)
    }

    /// Stages an entry. Also reserves `runs`, the ranges of contiguous disk blocks that a checkpoint may need to merge
    /// the entry into the tree.
    fn stage_entry(
        &mut self,
        group: GroupOrdinal,
        key: &[u8],
        item: Option<&[u8]>,
        runs: Runs,
        claim: Claim,
    ) -> Result<Handle, Refused> {
        let claim = self.pages.claim_for(group, key, claim, &self.groups);
        self.admit(
            self.groups.tenant(group),
            key.len() + item.map_or(0, <[u8]>::len),
            runs,
            claim,
        )?;
        let write = Write { key, item };
        let unlogged_bytes = record_bytes(Entry::Write(write).payload_bytes());
        self.admit_to_wal(group, unlogged_bytes)?;
        self.items(group).stage_write(write, runs, claim, unlogged_bytes)
    }

    /// Checks that the WAL has space for one more record of the group.
    pub(super) fn admit_to_wal(
        &mut self,
        group: GroupOrdinal,
        bytes: usize,
    ) -> Result<(), Refused> {
        assert!(!self.groups.get(group).dropped, "nobody writes to a dropped group");
        if self.compactor.history_is_full(group, &self.groups)
            || !self.wal.has_space_for(bytes, &self.memtable)
        {
            self.checkpointer.schedule.hasten();
            return Err(Refused::Overloaded);
        }
        Ok(())
    }

    /// Checks whether the store can admit an entry of `bytes`. The checks are, in this order: the store has not failed
    /// and is not closing; the entry is not too large; writes need not wait for a checkpoint to catch up; and the disk
    /// has space.
    pub(super) fn admit(
        &self,
        tenant: Tenant,
        bytes: usize,
        runs: Runs,
        claim: Claim,
    ) -> Result<(), Refused> {
        self.memtable.admit_entry(bytes, &self.disk)?;
        self.checkpointer.admit_at_pace(tenant, &self.wal, &self.memtable)?;
        self.checkpointer.reservation.admit(
            runs.single_bytes(bytes),
            runs,
            claim,
            &self.memtable,
            &self.pages,
        )
    }

    /// Converts the error of a failed WAL append into the reason for rejecting the write. If the WAL is full, also
    /// makes the next checkpoint begin sooner.
    pub(super) fn log_refused(&mut self, error: AppendError) -> Refused {
        match error {
            AppendError::TooLarge { bytes, .. } => Refused::TooLarge { bytes: bytes as usize },
            AppendError::Failed(_) => Refused::Failed,
            AppendError::Busy { .. } => Refused::Overloaded,
            AppendError::Full { .. } => {
                self.checkpointer.schedule.hasten();
                Refused::Overloaded
            }
        }
    }

    /// Logs a promise: the member accepts no ballot below `ballot` from now on.
    pub fn persist_promise(&mut self, group: GroupOrdinal, id: PersistId, ballot: Ballot) {
        let state = self.groups.get_mut(group);
        state.changed = true;
        let member = state.member.as_deref_mut().expect(A_MEMBER);
        member.promised = member.promised.max(ballot);
        if !planted::has(Bug::SkipPromiseRecord) {
            self.append_or_queue(group, Append::Promise(ballot));
        }
        self.append_or_queue(group, Append::Id(id));
    }

    /// Logs that the member's log now begins after the slot `base`. `at` is the group's membership as of that slot. The
    /// member keeps its entries after `base`.
    pub fn persist_base(
        &mut self,
        group: GroupOrdinal,
        id: PersistId,
        base: Slot,
        at: ConfigurationAt,
    ) {
        check_base(base, &at);
        let state = self.groups.get_mut(group);
        state.changed = true;
        let member = state.member.as_deref_mut().expect(A_MEMBER);
        assert!(!member.keeps_state() || base <= member.released(), "a state has no gap");
        let before = member.history_bytes();
        let gone = member.begin_after(base, at);
        self.memtable.discard_passed(&gone, &mut self.pages);
        self.receiver.begin_new_pass(group, NewPass::LogGap, &mut self.groups);
        self.groups.history_changed(group, before);
        let state = self.groups.get(group);
        let keeps_state = state.member.as_ref().is_some_and(|member| member.keeps_state());
        let lineage = state.lineage.clone().filter(|_| !keeps_state);
        self.append_or_queue(group, Append::Base(base, Box::new(at), lineage));
        self.append_or_queue(group, Append::Id(id));
    }

    /// Logs the entries `first..=last` as accepted under `ballot`. `entry` returns the replica's entry in a
    /// slot.
    pub fn persist_entries<'a>(
        &mut self,
        group: GroupOrdinal,
        id: PersistId,
        ballot: Ballot,
        (first, last): (Slot, Slot),
        mut entry: impl FnMut(Slot) -> AcceptedEntry<'a>,
    ) {
        let state = self.groups.get_mut(group);
        state.changed = true;
        let member = state.member.as_deref_mut().expect(A_MEMBER);
        let chosen = member.released();
        self.log_chosen(group, chosen);
        let mut slot = first;
        while slot <= last {
            let accepted = entry(slot);
            let AcceptedEntry { kind, handle, configuration, origin } = accepted;
            assert_eq!(kind.is_staged(), handle != Handle::NONE, "what is staged has bytes");
            self.memtable.set_slot(handle, slot);
            let member = self.groups.get_mut(group).member.as_deref_mut().expect(A_MEMBER);
            assert!(slot <= member.last().next(), "slot {slot} would leave a gap");
            member.put(slot, held(ballot, &accepted, false));
            member.accept_configuration(slot, configuration);
            let configuration = configuration.copied().map(Box::new);
            let append = Append::Entry { slot, ballot, origin, kind, handle, configuration };
            self.append_or_queue(group, append);
            slot = slot.next();
        }
        self.append_or_queue(group, Append::Id(id));
    }

    /// Writes a WAL record which says that the slots up to `slot` are chosen, unless an earlier record says so. The
    /// entry of `slot` must already be applied, or be released from memory if the member keeps only the log. Returns
    /// true if the WAL's queue of waiting records is empty, which proves that the record has been appended. Returns
    /// false if the record may still be waiting in that queue.
    pub(super) fn log_chosen(&mut self, group: GroupOrdinal, slot: Slot) -> bool {
        let member = self.groups.get_mut(group).member.as_deref_mut().expect(A_MEMBER);
        if slot > member.noted {
            member.noted = member.released();
            let noted = member.noted;
            self.append_or_queue(group, Append::Chosen(noted));
        }
        !self.wal.has_queued()
    }

    /// Appends a record, or queues it if the WAL has no space or earlier records are queued.
    pub(super) fn append_or_queue(&mut self, group: GroupOrdinal, append: Append) {
        if self.disk.has_failed() {
            return;
        }
        if !self.wal.has_queued() && self.append(group, &append) {
            return;
        }
        if let Append::Entry { handle, .. } = append
            && handle != Handle::NONE
        {
            self.memtable.staged_mut().get_mut(handle).queued += 1;
        }
        self.wal.queue(group, append);
    }

    /// Appends queued records while the WAL has space.
    pub(super) fn append_queued(&mut self) {
        while let Some((group, append)) = self.wal.pop_queued() {
            if !self.append(group, &append) {
                self.wal.requeue(group, append);
                return;
            }
            let Append::Entry { slot, handle, .. } = append else { continue };
            if handle != Handle::NONE {
                let entry = self.memtable.staged_mut().get_mut(handle);
                entry.queued -= 1;
                if entry.queued == 0 && std::mem::take(&mut entry.discarded) {
                    self.memtable.discard(handle, &mut self.pages);
                }
            }
            if slot <= self.groups.member(group).chosen {
                self.apply_chosen(group);
            }
        }
    }

    /// Appends a record. Returns false if the WAL cannot take it now.
    fn append(&mut self, group: GroupOrdinal, append: &Append) -> bool {
        if let Append::Id(persist) = append
            && planted::has(Bug::ReportUndurable)
        {
            self.reports.note_persisted(group, *persist);
            return true;
        }
        match self.wal.append_member(group, append, &mut self.groups, &mut self.memtable) {
            Ok(()) => {}
            Err(AppendError::Full { .. }) => {
                self.checkpointer.schedule.hasten();
                return false;
            }
            Err(AppendError::Busy { .. }) => return false,
            // The WAL has failed. Drop the record, and treat it as handled: it will never be reported as durable.
            Err(AppendError::Failed(_)) => {}
            Err(AppendError::TooLarge { .. }) => unreachable!("checked when it was staged"),
        }
        true
    }

    /// Declares every slot up to `slot` chosen, and applies the entries that are ready; see
    /// [`Reports::take_applied`](crate::store::Reports::take_applied).
    pub fn choose(&mut self, group: GroupOrdinal, slot: Slot) {
        let state = self.groups.get_mut(group);
        let member = state.member.as_deref_mut().expect(A_MEMBER);
        assert!(slot <= member.last().max(member.chosen), "slot {slot} is chosen but not held");
        member.chosen = member.chosen.max(slot);
        self.apply_chosen(group);
    }

    /// Applies the entries that are chosen, and whose records are appended to the WAL. A member that keeps only the log
    /// (a log replica) has no data to apply them to, and only releases them from memory.
    pub(super) fn apply_chosen(&mut self, group: GroupOrdinal) {
        while let Some((slot, split, follows)) = self.memtable.apply_until_split(
            group,
            &mut self.groups,
            &mut self.pages,
            &mut self.receiver,
            &mut self.reports,
        ) {
            self.apply_split(group, slot, &split, follows);
        }
        // Record in the WAL that the latest change of membership is chosen. A member that restarted without knowing
        // this would need a majority of the previous membership as well as of the new one. If the previous membership
        // had only two voters, that majority would need both of them.
        let member = self.groups.member(group);
        if let Some(active) = member.configuration_after(member.released()) {
            self.log_chosen(group, active.slot);
        }
    }

    /// Applies a split entry. `follows` is true if the member's data reflects every entry before the split. It is false
    /// for a member that keeps only the log, and for a replica that is still catching up.
    fn apply_split(&mut self, parent: GroupOrdinal, slot: Slot, split: &Split, follows: bool) {
        if follows {
            // Cancel a pending request for the member's digest: that digest would cover both halves of the split.
            self.groups.forget_digest(parent, &mut self.reports);
        }
        let upper = self.groups.divide(parent, slot, split, follows);
        if upper == Upper::Stays {
            return;
        }
        self.receiver.reset_verification(parent, &mut self.groups);
        self.memtable.withdraw(parent, split.cut().as_bytes());
        // **Rule (one at a time).** The group must not split again until a checkpoint has given each half of this split
        // a tree of its own. So tell the checkpointer that such a checkpoint is needed.
        self.checkpointer.note_split();
        match upper {
            Upper::Child(child) => {
                self.groups.count_member();
                return self.announce_child(parent, child);
            }
            Upper::Orphan(upper) => {
                // No member on this shard takes over the upper half of the keys, so drop that half's entries from the
                // overlay's active generation. Keep that half's entries in the frozen generation, which a checkpoint
                // under way is merging. That checkpoint must cover the entire partition, because it may become the
                // snapshot for a member that needs both halves.
                let (first, end) = self.groups.borders(upper);
                self.memtable.overlay_mut().drop_active_range(
                    self.groups.in_overlay(upper),
                    first,
                    end,
                );
            }
            Upper::Stays | Upper::Elsewhere => {}
        }
        self.reports.note_split(Divided { parent, slot, child: None });
    }

    /// Reports that a split of `parent` has created the member `child`. Also logs the child's creation in the WAL,
    /// before any other record of the child.
    pub(super) fn announce_child(&mut self, parent: GroupOrdinal, child: GroupOrdinal) {
        let birth = self.groups.get(child).birth.as_ref().expect("it was just made");
        self.reports.note_split(Divided { parent, slot: birth.slot, child: Some(child) });
        if self.groups.is_behind(child) {
            // The child has no items on this shard, so pass it to the catch-up task. That task finds that the WAL
            // cannot supply the items, and reports that the child needs a snapshot.
            self.catch_up.add(child);
        }
        self.append_or_queue(child, Append::Birth);
    }

    /// Prepares a member that is about to skip the log entries up to `upto`, because its log will begin after that slot
    /// ([`Store::persist_base`]). The member never applies the split entries among them, so this function creates the
    /// children of those splits. `lineage` describes the group's key range and its recent splits. A member without data
    /// also takes over the key range that `lineage` has at `upto`.
    pub fn pass_splits(&mut self, group: GroupOrdinal, lineage: Lineage, upto: Slot) {
        // A lineage remembers only the group's latest splits. If a snapshot is older than those, the lineage cannot
        // show whether the snapshot precedes a forgotten split. So abandon the installation of such a snapshot.
        if let Some(slot) = lineage.forgets_next() {
            self.receiver.give_up_before(group, slot, &mut self.pages);
        }
        let made = self.groups.create_missed_children(group, &lineage, upto);
        let state = self.groups.get_mut(group);
        if state.member.as_ref().is_some_and(|member| !member.keeps_state()) {
            state.lineage = Some(Box::new(lineage.at(upto)));
        }
        for child in made {
            self.announce_child(group, child);
        }
    }

    /// For simulations: inserts an item that no entry wrote, with valid checksums. Returns false if there is no
    /// space.
    pub fn forge(&mut self, group: GroupOrdinal, key: &[u8], item: &[u8]) -> bool {
        let slot = self.groups.applied_slot(group);
        !self.checkpointer.holds_writes(&self.wal, &self.memtable)
            && self.items(group).write(slot, key, Some(item)).is_ok()
    }

    /// Releases a staged entry that the replica rejected, replaced or truncated.
    pub fn discard(&mut self, handle: Handle) {
        self.memtable.discard(handle, &mut self.pages);
    }

    /// Whether writes wait for the checkpoint under way, or soon will. Background work should yield the device
    /// and the CPU then.
    #[must_use]
    pub fn are_writes_pressed(&self) -> bool {
        self.checkpointer.are_writes_pressed(&self.wal, &self.memtable)
    }

    /// The highest [`Claim`] whose entries are rejected now because the disk is full. A claim says how much of the
    /// disk's reserved space an entry may use. None if no entries are rejected.
    #[must_use]
    pub fn rejected_claim(&self) -> Option<Claim> {
        let rejects =
            |it: &Claim| self.checkpointer.reservation.rejects(*it, &self.memtable, &self.pages);
        Claim::REJECTABLE.into_iter().take_while(rejects).last()
    }

    /// A coarse measure of the WAL space that the members' retained log entries take beyond their allowance. The
    /// *allowance* is the part of the WAL that those entries may always occupy. The result is 0 while the entries stay
    /// within the allowance. When the result rises, the caller should look for entries to trim.
    #[must_use]
    pub fn history_level(&self) -> u64 {
        self.compactor.history_level(&self.groups)
    }

    /// Whether the WAL has enough space to keep log entries of this group that could be trimmed, but that a lagging
    /// follower still needs.
    #[must_use]
    pub fn may_keep(&self, group: GroupOrdinal) -> bool {
        self.compactor.may_keep(group, &self.groups)
    }

    /// The group's last slot whose entry is so old that the compactor would soon have to copy it to the WAL's head. The
    /// caller should trim the log up to that slot, if trimming is allowed. None if no entry is that old, or if the
    /// receiver of a snapshot will need the old entries. Also None if `is_member_behind`, and the entries are small
    /// compared with the snapshot that the lagging member would need instead.
    #[must_use]
    pub fn old_slots(&self, group: GroupOrdinal, is_member_behind: bool) -> Option<Slot> {
        self.compactor.old_slots(group, &self.groups, &self.wal, &self.sender, is_member_behind)
    }
}

/// Builds the in-memory record of an entry that the member has accepted under `ballot`. `logged` says whether the entry
/// is already appended to the WAL.
fn held(ballot: Ballot, entry: &AcceptedEntry<'_>, logged: bool) -> Accepted {
    Accepted { ballot, origin: entry.origin, handle: entry.handle, kind: entry.kind, logged }
}

/// Checks the arguments of [`Store::persist_base`].
fn check_base(base: Slot, at: &ConfigurationAt) {
    assert!(at.slot <= base, "the configuration is in force after slot {base}");
}
