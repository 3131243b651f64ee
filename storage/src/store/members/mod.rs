//! Members of replicated groups: what a [`Replica`] asks of the shard's storage.
//!
//! ```text
//!   propose, or entries that arrived        Replica's effects                Replica's inputs
//!        │                                   │                                 ▲
//!        ▼                                   ▼                                 │
//!   stage ─► Handle ─► step ─► persist_entries, persist_promise, persist_base  │
//!                                  │ the log, with all other groups' records   │
//!                                  └─────────────► take_persisted ─► Persisted │
//!                              choose ─► overlay ─► take_applied ────► Applied │
//!                              a checkpoint ends ─► take_checkpointed ► Checkpointed
//!                              trim ──────────────────────────────────► Trimmed
//!                              discard
//! ```
//!
//! The store knows slots, ballots and bytes; it knows no messages, and decides nothing about
//! agreement. A *storage replica* stages entries in the overlay and applies them when they are
//! chosen. A *log replica* stages them there too, because that memory is bounded and its room is
//! what admission goes by, and lets go of them when they are chosen; its log is all that it keeps.
//!
//! **Admission** is when an entry is staged: then there is room for its record in the log, for the
//! entry in memory and for its merge on the disk, or it is refused. What was admitted is never
//! refused again: a record that finds no buffer (or no room, where an election logs a whole window
//! again) waits in a queue, in order, and may use the first half of the log's reserve: the rest is
//! what copies of old entries need to make room again ([`carry`]). Promises and bases are not
//! refused at all.
//!
//! **Order.** Records are appended in the order of the calls, so what [`Store::take_persisted`]
//! names is durable with everything asked for before it.
//!
//! Invariants, asserted where the state changes:
//! * `trimmed <= checkpoint slot` on a storage replica, `trimmed <= released` on a log replica;
//! * only slots that the caller called chosen are applied, in order, and only once they are in the
//!   log (not necessarily durably: a quorum of other logs may have them; but a checkpoint's
//!   superblock waits until they are);
//! * an entry is overwritten under a higher ballot only, and never once it is applied.
//!
//! [`Replica`]: forebay_core::paxos::Replica

mod append;
mod carry;
mod lone;
mod positions;
mod read_back;
mod recovery;
mod staged;
mod state;
mod watch;

use forebay_core::entry::{Entry, Write};
use forebay_core::ids::{Ballot, GroupId, Slot};
use forebay_core::paxos::{
    Configuration, ConfigurationAt, EntryKind, Handle, Held, MemberId, MemberRole, PersistId,
    Recovered,
};
use forebay_core::split::Split;

use super::digest_mark;
use super::groups::GroupState;
use super::split::staged_split;
use super::{GroupOrdinal, PendingEntry, Refused, Store, TOGETHER_MAX, Ticket};
use crate::log::format::record_bytes;
use crate::log::{MemberCreate, RecordHeader, RecordKind};
use crate::overlay::{KeyHash, Overlay, Staged};
use crate::space::Runs;

pub(super) use append::Append;
pub(super) use carry::Carrier;
pub(super) use read_back::OWN_TOKEN;
pub use read_back::PastEntries;
pub(super) use read_back::ReadBack;
pub(super) use staged::StagedEntries;
pub(super) use state::MemberState;
pub use watch::ChosenEntry;

use staged::StagedEntry;
use state::Accepted;

/// A member to be created.
#[derive(Clone, Copy, Debug)]
pub struct MemberDescriptor<'a> {
    /// The group.
    pub group: GroupId,
    /// Fresh and random; it never comes back.
    pub member: MemberId,
    /// What it keeps.
    pub role: MemberRole,
    /// The group's first configuration, at a founder; none for a member that joins.
    pub configuration: Option<Configuration>,
    /// The shard's own description of the group.
    pub payload: &'a [u8],
}

/// An entry to be logged, as the replica holds it.
#[derive(Clone, Copy, Debug)]
pub struct AcceptedEntry<'a> {
    /// What it is.
    pub kind: EntryKind,
    /// Of its staged bytes; [`Handle::NONE`] for what the replica made itself.
    pub handle: Handle,
    /// What an entry of [`EntryKind::Configuration`] says.
    pub configuration: Option<&'a Configuration>,
    /// Under which it was proposed for the first time.
    pub origin: Ballot,
}

const A_MEMBER: &str = "the group has a member of a replicated group here";

impl Store {
    /// Creates a member of a replicated group on this shard. Where an earlier one was lost with the log,
    /// the new one begins with its state.
    ///
    /// # Errors
    /// Nothing was begun; see [`Refused`]. [`Refused::Overloaded`] also while an earlier member of
    /// the group leaves its last traces here, until the next checkpoint.
    pub fn create_member(
        &mut self,
        descriptor: MemberDescriptor<'_>,
    ) -> Result<(GroupOrdinal, Ticket), Refused> {
        self.admit(descriptor.payload.len(), Runs::default(), false)?;
        if let Some(earlier) = self.groups.find(descriptor.group) {
            if self.groups.get(earlier).member.as_ref().is_some_and(|member| member.lost)
                && !self.groups.get(earlier).dropped
            {
                return self.be_reborn(earlier, descriptor);
            }
            assert!(self.groups.get(earlier).dropped, "group {} exists", descriptor.group);
            self.checkpoint.hasten();
            return Err(Refused::Overloaded);
        }
        let MemberDescriptor { group, member, role, configuration, payload } = descriptor;
        let create = MemberCreate { member, role, configuration, payload };
        let kind = RecordKind::MEMBER_CREATE;
        let (slot, none) = (Slot(0), Ballot(0));
        let header = RecordHeader { kind, group, slot, ballot: none, origin: none };
        let appended = self.log.append(&header, &[&create.prefix(), payload]);
        let position = appended.map_err(|error| self.log_refused(error))?;
        let mut state = GroupState::new(group, payload.to_vec());
        state.member = Some(Box::new(MemberState::new(member, role, position, create.first())));
        let ordinal = self.groups.insert(group, state);
        self.members += 1;
        let ticket = self.enqueue(position, ordinal, PendingEntry::GroupCreate);
        Ok((ordinal, ticket))
    }

    /// Every member on this shard that was not dropped or lost: its identity, and its role.
    pub fn members(&self) -> impl Iterator<Item = (GroupOrdinal, MemberId, MemberRole)> {
        let states = self.groups.iter().filter(|(_, state)| state.is_here());
        states.filter_map(|(group, state)| {
            state.member.as_ref().map(|member| (group, member.id, member.role))
        })
    }

    pub(super) fn member(&self, group: GroupOrdinal) -> &MemberState {
        self.groups.get(group).member.as_deref().expect(A_MEMBER)
    }

    /// Takes the bytes of an entry into memory: one that arrived, or that is about to be proposed.
    /// It has no slot yet, and nothing is durable.
    ///
    /// # Errors
    /// Nothing was taken; see [`Refused`].
    pub fn stage(
        &mut self,
        group: GroupOrdinal,
        key: &[u8],
        item: Option<&[u8]>,
    ) -> Result<Handle, Refused> {
        let runs = match self.member(group).keeps_state() || self.is_rebuilding(group) {
            true => Runs::of(key, item),
            false => Runs::default(),
        };
        self.stage_entry(group, key, item, runs, item.is_none())
    }

    /// The same, where it is known what its merge takes, and whether that makes room.
    pub(super) fn stage_entry(
        &mut self,
        group: GroupOrdinal,
        key: &[u8],
        item: Option<&[u8]>,
        runs: Runs,
        frees_space: bool,
    ) -> Result<Handle, Refused> {
        assert!(!self.groups.get(group).dropped, "nobody writes to a dropped group");
        let bytes = key.len() + item.map_or(0, <[u8]>::len);
        self.admit(bytes, runs, frees_space)?;
        if self.history_is_full(group) {
            self.checkpoint.hasten();
            return Err(Refused::Overloaded);
        }
        let unlogged_bytes = record_bytes(Entry::Write(Write { key, item }).payload_bytes());
        if !self.log_takes(unlogged_bytes) {
            self.checkpoint.hasten();
            return Err(Refused::Overloaded);
        }
        self.set_aside(runs, frees_space)?;
        let number = self.groups.in_overlay(group);
        let mut staged = self.overlay.stage(number, Slot(0), key, item);
        if staged.is_err() && self.reclaim_memory() {
            staged = self.overlay.stage(number, Slot(0), key, item);
        }
        let Ok(staged) = staged else {
            self.space.give_back(runs);
            self.checkpoint.hasten();
            return Err(Refused::Overloaded);
        };
        self.staged_count += 1;
        Ok(self.staged.insert(StagedEntry {
            group,
            staged,
            hash: KeyHash::of(number, key),
            runs,
            bytes: bytes as u32,
            unlogged_bytes: unlogged_bytes as u32,
            queued: 0,
            in_flight: false,
            discarded: false,
        }))
    }

    /// Frees memory where no merge would, because nothing was applied. Entries that others must decide on may
    /// stay for as long as it takes, and no new one would ever come in if each kept a chunk.
    pub(super) fn reclaim_memory(&mut self) -> bool {
        if self.overlay.reclaim() {
            return true;
        }
        let staged_bytes = self.staged.iter_mut().map(|entry| entry.bytes as usize).sum::<usize>();
        if !self.overlay.is_idle() || staged_bytes * 2 > self.config.overlay_generation_bytes {
            return false;
        }
        // Conditions find what was proposed here by its place.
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

    /// Whether the log has room for another entry that will take so many bytes of it.
    pub(super) fn log_takes(&self, unlogged_bytes: usize) -> bool {
        // What is staged and not logged comes before it, and may begin a batch in a new segment.
        let before = self.staged.unlogged_bytes() + self.config.log.largest_batch_bytes();
        self.log.free_bytes() >= before + unlogged_bytes as u64
    }

    /// The staged entry is proposed in `slot` by this member: from now on [`Store::current`] tells
    /// of it. Only a leader that serves proposes, so all that it learned is applied by then.
    pub fn propose(&mut self, handle: Handle, slot: Slot) {
        let entry = self.staged.get_mut(handle);
        assert!(!entry.in_flight, "an entry is proposed once");
        entry.in_flight = true;
        let (staged, hash) = (entry.staged, entry.hash);
        self.overlay.set_slot(staged, slot);
        self.in_flight.insert(staged, hash);
    }

    /// The keys from `cut` on have left the group: what was proposed here for them and never chosen is in flight no
    /// more. Where an earlier leader still holds some, the group that has these keys now would find it.
    pub(super) fn withdraw(&mut self, group: GroupOrdinal, cut: &[u8]) {
        let proposed = self.staged.iter_mut().filter(|e| e.in_flight && e.group == group);
        for entry in proposed {
            if self.overlay.staged(entry.staged).key >= cut {
                entry.in_flight = false;
                self.in_flight.remove(&self.overlay, entry.staged, entry.hash);
            }
        }
    }

    /// A staged entry of this kind; None once it is applied, though its replica may not know yet.
    #[must_use]
    pub fn staged_entry(&self, kind: EntryKind, handle: Handle) -> Option<Entry<'_>> {
        Some(entry_at(&self.overlay, kind, self.staged.find(handle)?.staged))
    }

    /// The entry will not be held any more: it was not taken, or was replaced or cut off.
    pub fn discard(&mut self, handle: Handle) {
        let entry = self.staged.get_mut(handle);
        assert!(!entry.discarded, "an entry is let go of once");
        if std::mem::take(&mut entry.in_flight) {
            let (staged, hash) = (entry.staged, entry.hash);
            self.in_flight.remove(&self.overlay, staged, hash);
        }
        if self.staged.get(handle).queued > 0 {
            self.staged.get_mut(handle).discarded = true;
            return;
        }
        let entry = self.staged.remove(handle);
        self.overlay.abandon(entry.staged);
        self.space.give_back(entry.runs);
    }

    /// Lets go of what a member held in slots that it has passed. What its replica has cut off the end is in the log
    /// still, and was let go of then.
    pub(in crate::store) fn discard_passed(&mut self, gone: &[Accepted]) {
        for Accepted { handle, .. } in gone {
            if self.staged.find(*handle).is_some_and(|entry| !entry.discarded) {
                self.discard(*handle);
            }
        }
    }

    /// Every slot up to this one is chosen. Entries are applied at once where they can be; see
    /// [`Store::take_applied`].
    pub fn choose(&mut self, group: GroupOrdinal, slot: Slot) {
        let state = self.groups.get_mut(group);
        let member = state.member.as_deref_mut().expect(A_MEMBER);
        assert!(slot <= member.last().max(member.chosen), "slot {slot} is chosen but not held");
        member.chosen = member.chosen.max(slot);
        self.apply_chosen(group);
    }

    /// Applies what is chosen and in the log; on a log replica, lets go of it.
    pub(super) fn apply_chosen(&mut self, group: GroupOrdinal) {
        while let Some((slot, split, follows)) = self.apply_to_split(group) {
            self.divide(group, slot, &split, follows);
        }
    }

    /// The same, up to the next split, which the caller applies.
    fn apply_to_split(&mut self, group: GroupOrdinal) -> Option<(Slot, Split, bool)> {
        // Its state is about to be another one (**Rule S10**).
        let is_replaced = self.is_committing_install(group);
        let state = self.groups.get_mut(group);
        let member = state.member.as_deref_mut().expect(A_MEMBER);
        let (before, applied_before) = (member.released(), member.applied());
        let id = state.id;
        let mut rebuild = self.snapshots.rebuild.as_deref_mut().filter(|it| it.is_of(group));
        let (mut near, mut split) = (0, None);
        while split.is_none() && !(is_replaced && member.splits_next()) {
            if near == 0 && member.keeps_state() {
                // What the next ones will be applied to is brought near, so that memory is waited for once.
                let mut writes: [(Staged, KeyHash); TOGETHER_MAX] = Default::default();
                for (place, handle) in writes.iter_mut().zip(member.next_chosen()) {
                    if let Some(entry) = self.staged.find(handle) {
                        *place = (entry.staged, entry.hash);
                        near += 1;
                    }
                }
                self.overlay.touch_for_apply(&writes[..near]);
            }
            let Some((slot, accepted, follows)) = member.pop_chosen() else { break };
            near = near.saturating_sub(1);
            if let Some(watched) = &mut self.watched {
                let staged = self.staged.find(accepted.handle).map(|entry| entry.staged);
                let bytes = staged.map(|staged| self.overlay.staged(staged));
                let bytes = bytes.map(|entry| Write { key: entry.key, item: entry.item });
                watched.push(ChosenEntry::of(id, slot, accepted.kind, bytes));
            }
            if accepted.handle == Handle::NONE {
                continue;
            }
            let StagedEntry { staged, hash, in_flight, queued, runs, .. } =
                self.staged.remove(accepted.handle);
            assert!(queued == 0, "what is applied is in the log");
            debug_assert_eq!(self.overlay.staged(staged).slot, slot);
            if in_flight {
                self.in_flight.remove(&self.overlay, staged, hash);
            }
            if accepted.kind == EntryKind::Split {
                split = Some((slot, staged_split(&self.overlay, staged), follows));
                self.overlay.abandon(staged);
            } else if follows || rebuild.is_some() {
                rebuild.iter_mut().for_each(|rebuild| rebuild.note_written(hash));
                let mark = member.digest_mark.as_mut();
                digest_mark::apply(&mut self.overlay, mark, staged, hash);
            } else {
                self.overlay.abandon(staged);
                self.space.give_back(runs);
            }
        }
        let (released, applied) = (member.released(), member.applied());
        if released > before {
            state.changed = true;
        }
        if applied > applied_before {
            self.note_applied(group, applied);
        }
        split
    }

    pub(super) fn note_applied(&mut self, group: GroupOrdinal, applied: Slot) {
        match self.applied.last_mut() {
            Some((last, slot)) if *last == group => *slot = applied,
            _ => self.applied.push((group, applied)),
        }
    }

    /// Members that this start found without entries in their logs that their state in the newest
    /// checkpoint has: none, unless the log is damaged (**Rule (superblock)**).
    #[must_use]
    pub fn members_without_entries(&self) -> u64 {
        self.members_without_entries
    }

    /// Slots up to this one are not in this member's log.
    #[must_use]
    pub fn trimmed_slot(&self, group: GroupOrdinal) -> Slot {
        self.member(group).trimmed
    }

    /// Slots up to this one may leave this member's log: the caller knows two storage replicas'
    /// durable checkpoints that contain them (in a group of one, its own). How long it may keep what
    /// a follower still lacks, [`Store::may_keep`] says.
    ///
    /// # Panics
    /// If this member still needs one of them itself.
    pub fn trim(&mut self, group: GroupOrdinal, slot: Slot) {
        let state = self.groups.get_mut(group);
        let checkpoint = state.checkpoint_slot;
        let member = state.member.as_deref_mut().expect(A_MEMBER);
        let limit = if member.keeps_state() { checkpoint } else { member.released() };
        assert!(slot <= limit, "slot {slot} is still needed here, beyond {limit}");
        let before = member.history_bytes();
        state.changed |= slot > member.trimmed;
        member.trim(slot);
        self.history_changed(group, before);
    }

    /// What became durable since the last call: of each group, in order.
    pub fn take_persisted(&mut self, persisted: &mut Vec<(GroupOrdinal, PersistId)>) {
        persisted.append(&mut self.persisted);
    }

    /// Storage replicas whose state grew since the last call, and up to which slot.
    pub fn take_applied(&mut self, applied: &mut Vec<(GroupOrdinal, Slot)>) {
        applied.append(&mut self.applied);
    }

    /// Storage replicas that a checkpoint since the last call contains, and up to which slot.
    pub fn take_checkpointed(&mut self, checkpointed: &mut Vec<(GroupOrdinal, Slot)>) {
        checkpointed.append(&mut self.checkpointed);
    }

    /// Members whose log turned out damaged since the last call, where it was read again, and up to which
    /// slot that may be.
    pub fn take_unreadable(&mut self, unreadable: &mut Vec<(GroupOrdinal, Slot)>) {
        unreadable.append(&mut self.unreadable);
    }

    /// Whether there is something for [`Store::take_persisted`], [`Store::take_applied`],
    /// [`Store::take_checkpointed`], [`Store::take_digests`] or [`Store::take_divided`].
    #[must_use]
    pub fn has_reports(&self) -> bool {
        !(self.persisted.is_empty()
            && self.applied.is_empty()
            && self.checkpointed.is_empty()
            && self.digests.is_empty()
            && self.divided.is_empty())
    }

    /// A member as it is on the disk, for its replica: right after [`super::open`], before anything
    /// else is asked of it.
    #[must_use]
    pub fn recovered(&self, group: GroupOrdinal) -> Recovered {
        let state = self.groups.get(group);
        let member = self.member(group);
        let entries = member.accepted().map(|accepted| Held {
            ballot: accepted.ballot,
            origin: accepted.origin,
            handle: accepted.handle,
            bytes: self.staged.find(accepted.handle).map_or(0, |entry| entry.bytes),
            kind: accepted.kind,
        });
        Recovered {
            promised: member.promised,
            chosen: member.released(),
            chosen_origin: member.released_origin(),
            applied: member.applied(),
            checkpoint: if member.keeps_state() { state.checkpoint_slot } else { Slot(0) },
            trimmed: member.trimmed,
            configurations: member.configurations.clone(),
            entries: entries.collect(),
        }
    }

    /// A member is dropped: lets go of all its entries.
    pub(super) fn drop_member(&mut self, group: GroupOrdinal) {
        if self.groups.get(group).member.is_none() {
            return;
        }
        self.end_snapshots_of(group);
        self.repair.forget(group);
        self.repair.repaired_pages += self.take_damaged_pages(group);
        self.members -= 1;
        self.history_bytes -= self.member(group).history_bytes();
        self.appends.retain(|(of, _)| *of != group);
        self.unreadable.retain(|(of, _)| *of != group);
        for handle in self.staged.of_group(group) {
            let entry = self.staged.get_mut(handle);
            (entry.queued, entry.discarded) = (0, false);
            self.discard(handle);
        }
    }
}

/// The entry whose bytes are staged there. A split's stand in the place of an item.
#[inline]
fn entry_at(overlay: &Overlay, kind: EntryKind, staged: Staged) -> Entry<'_> {
    let staged = overlay.staged(staged);
    match kind {
        EntryKind::Split => Entry::Split(staged.item.expect("a split has bytes")),
        _ => Entry::Write(Write { key: staged.key, item: staged.item }),
    }
}

/// What is put in memory of an entry that was handed to the log.
fn held(ballot: Ballot, entry: &AcceptedEntry<'_>, logged: bool) -> Accepted {
    Accepted { ballot, origin: entry.origin, handle: entry.handle, kind: entry.kind, logged }
}

/// What [`Store::persist_base`] is told.
fn check_base(base: Slot, at: &ConfigurationAt) {
    assert!(at.slot <= base, "the configuration is in force after slot {base}");
}
