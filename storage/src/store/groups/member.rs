//! The in-memory state of one member: its promise, slot watermarks, configurations and unapplied entries.
//!
//! ```text
//!      trimmed          released            last
//!   ──────┤  in the WAL     │ s+1 │ s+2 │ … │ in the WAL (or queued for it) and in memory
//!                           applied, or on a log replica chosen
//! ```
//!
//! When a snapshot makes a log replica a storage replica, its state is at the snapshot's slot.
//! [Catch-up](crate::store::catch_up) then reads the entries that it had released since from the WAL.

use std::cell::Cell;
use std::collections::VecDeque;

use forebay_core::ids::{Ballot, Lsn, Slot};
use forebay_core::paxos::{
    Configuration, ConfigurationAt, EntryKind, Handle, MemberId, MemberRole,
};
use forebay_core::planted::{self, Bug};
use forebay_core::split::Split;
use forebay_core::time::Nanos;

use super::digest_mark::DigestMark;
use super::positions::Positions;
use crate::store::catalog::{CatalogMember, UNCHOSEN_LSN};

/// An accepted entry in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) struct Accepted {
    pub(in crate::store) ballot: Ballot,
    pub(in crate::store) origin: Ballot,
    pub(in crate::store) handle: Handle,
    pub(in crate::store) kind: EntryKind,
    /// Its record is appended.
    pub(in crate::store) logged: bool,
}

impl Accepted {
    pub(in crate::store) const UNKNOWN: Accepted = Accepted {
        ballot: Ballot(0),
        origin: Ballot(0),
        handle: Handle::NONE,
        kind: EntryKind::Unknown,
        logged: true,
    };
}

/// The member's state as the checkpoint under way stores it.
#[derive(Clone, Debug, Default)]
pub(in crate::store) struct FrozenMember {
    pub(in crate::store) promised: Ballot,
    pub(in crate::store) chosen: Slot,
    pub(in crate::store) chosen_origin: Ballot,
    pub(in crate::store) trimmed: Slot,
    pub(in crate::store) last: Slot,
    pub(in crate::store) configurations: Vec<ConfigurationAt>,
    pub(in crate::store) has_unchosen: bool,
}

/// What the store keeps in memory of one Paxos member.
#[derive(Debug)]
pub(in crate::store) struct MemberState {
    pub(in crate::store) id: MemberId,
    pub(in crate::store) role: MemberRole,
    pub(in crate::store) created_lsn: Lsn,
    /// The highest ballot handed to the WAL, as a promise or with an entry.
    pub(in crate::store) promised: Ballot,
    /// The chosen slot as the caller declared it. Applying lags behind it while entries are queued for the WAL.
    pub(in crate::store) chosen: Slot,
    /// The highest chosen slot that a WAL record states.
    pub(in crate::store) noted: Slot,
    pub(in crate::store) trimmed: Slot,
    /// Splits whose halves both have durable roots on enough replicas.
    settled: Vec<Slot>,
    /// Entries up to here have left memory: applied, or on a log replica chosen.
    released: Slot,
    /// Of the entry at `released`; 0 if that was never here as the chosen one.
    released_origin: Ballot,
    /// **Rule (router's retry).** Since this time, the member has seen every entry that it has released. None after its
    /// start or a gap, until [`Groups::set_time`](crate::store::Groups::set_time).
    pub(in crate::store) gapless_since: Cell<Option<Nanos>>,
    /// The state contains every slot up to here; of no meaning on a log replica.
    state_slot: Slot,
    accepted: VecDeque<Accepted>,
    /// In force after `trimmed`, and every one accepted since.
    pub(in crate::store) configurations: Vec<ConfigurationAt>,
    pub(in crate::store) positions: Positions,
    pub(in crate::store) frozen: FrozenMember,
    /// Its promises are lost. It takes no part in its group, and waits to be recreated or dropped.
    pub(in crate::store) lost: bool,
    /// It is lost, and a recovery has applied entries that may never have been chosen. No new member may continue
    /// from its state.
    pub(in crate::store) has_unchosen: bool,
    /// The last slot that is known to be damaged in the log where it lies.
    pub(in crate::store) unreadable: Slot,
    /// Damaged pages of its state that are known of.
    pub(in crate::store) damaged_pages: Vec<u64>,
    /// Its digest differs from the majority's.
    pub(in crate::store) differs: bool,
    /// It will be dropped with its group; see [`Groups::expect_drop`](crate::store::Groups::expect_drop).
    pub(in crate::store) is_unneeded: bool,
    /// Its state is corrupt, applies no entries, and waits to be replaced.
    pub(in crate::store) stopped: bool,
    /// A slot whose digest is asked for.
    pub(in crate::store) digest_mark: Option<DigestMark>,
}

impl MemberState {
    pub(in crate::store) fn new(
        id: MemberId,
        role: MemberRole,
        created_lsn: Lsn,
        first: Option<ConfigurationAt>,
    ) -> MemberState {
        MemberState {
            id,
            role,
            created_lsn,
            promised: Ballot(0),
            chosen: Slot(0),
            noted: Slot(0),
            trimmed: Slot(0),
            settled: Vec::new(),
            released: Slot(0),
            released_origin: Ballot(0),
            gapless_since: Cell::new(None),
            state_slot: Slot(0),
            accepted: VecDeque::new(),
            configurations: first.into_iter().collect(),
            positions: Positions::after(Slot(0)),
            frozen: FrozenMember::default(),
            lost: false,
            has_unchosen: false,
            unreadable: Slot(0),
            damaged_pages: Vec::new(),
            differs: false,
            is_unneeded: false,
            stopped: false,
            digest_mark: None,
        }
    }

    /// A member whose log holds `trimmed..=last`, whose knowledge is at `chosen` and whose state is at
    /// `applied`.
    pub(in crate::store) fn restored(
        member: CatalogMember,
        promised: Ballot,
        chosen: Slot,
        applied: Slot,
    ) -> MemberState {
        let keeps_state = member.role == MemberRole::Storage;
        let state_slot = if keeps_state { applied } else { Slot(0) };
        let released = chosen.max(state_slot);
        let known = released == chosen;
        let released_origin = if known { member.chosen_origin } else { Ballot(0) };
        MemberState {
            id: member.id,
            role: member.role,
            created_lsn: member.created_lsn,
            promised,
            chosen: released,
            noted: released,
            trimmed: member.trimmed_slot,
            settled: Vec::new(),
            released,
            released_origin,
            gapless_since: Cell::new(None),
            state_slot,
            accepted: VecDeque::new(),
            configurations: member.configurations,
            positions: Positions::unread(member.trimmed_slot, member.last_slot),
            frozen: FrozenMember::default(),
            lost: member.lost,
            has_unchosen: member.created_lsn == UNCHOSEN_LSN,
            unreadable: Slot(0),
            damaged_pages: Vec::new(),
            differs: false,
            is_unneeded: false,
            stopped: false,
            digest_mark: None,
        }
    }

    /// The only member of a group that was founded from existing data. Its state and its log begin at `at`.
    pub(in crate::store) fn sole(
        id: MemberId,
        promised: Ballot,
        at: ConfigurationAt,
        created_lsn: Lsn,
    ) -> MemberState {
        let slot = at.slot;
        let mut member = MemberState::new(id, MemberRole::Storage, created_lsn, Some(at));
        (member.promised, member.positions) = (promised, Positions::after(slot));
        (member.chosen, member.noted, member.trimmed) = (slot, slot, slot);
        (member.released, member.state_slot) = (slot, slot);
        member
    }

    /// A member that a split created. Its log begins after the split's slot, and so does its state if it has
    /// the items.
    pub(in crate::store) fn born(
        id: MemberId,
        role: MemberRole,
        at: ConfigurationAt,
        has_items: bool,
    ) -> MemberState {
        let slot = at.slot;
        let mut member = MemberState::new(id, role, Lsn(0), Some(at));
        member.positions = Positions::after(slot);
        (member.chosen, member.noted, member.trimmed) = (slot, slot, slot);
        member.released = slot;
        member.state_slot = if has_items { slot } else { Slot(0) };
        member
    }

    /// Whether it is the only member of every configuration that it knows, so that no peer can repair it.
    pub(in crate::store) fn is_sole(&self) -> bool {
        let mut known = self.configurations.iter();
        !self.configurations.is_empty() && known.all(|at| at.configuration.is_sole(self.id))
    }

    /// The last slot that the log has an entry of, or had.
    pub(in crate::store) fn last_in_log(&self) -> Slot {
        self.positions.last()
    }

    /// Whether entries are applied here.
    pub(in crate::store) fn keeps_state(&self) -> bool {
        self.role == MemberRole::Storage
    }

    /// The member keeps the log only from here on.
    pub(in crate::store) fn demote(&mut self) {
        (self.role, self.state_slot, self.stopped) = (MemberRole::Log, Slot(0), false);
    }

    /// Whether something is known to be wrong with its state.
    pub(in crate::store) fn is_damaged(&self) -> bool {
        self.differs || !self.damaged_pages.is_empty()
    }

    /// Whether its state is complete and may be compared or copied.
    pub(in crate::store) fn tells_of_state(&self) -> bool {
        self.keeps_state() && !self.stopped && !self.lost && self.state_slot >= self.trimmed
    }

    /// The state contains every slot up to here; 0 on a log replica.
    pub(in crate::store) fn applied(&self) -> Slot {
        if self.keeps_state() { self.state_slot } else { Slot(0) }
    }

    /// The state is that after `slot`.
    pub(in crate::store) fn set_applied(&mut self, slot: Slot) {
        assert!(self.keeps_state() && slot >= self.state_slot, "a state grows");
        self.state_slot = slot;
    }

    /// Slots up to this one are not in memory.
    pub(in crate::store) fn released(&self) -> Slot {
        self.released
    }

    /// Of the entry at [`MemberState::released`]; 0 if it was never here.
    pub(in crate::store) fn released_origin(&self) -> Ballot {
        self.released_origin
    }

    /// The last slot in memory.
    pub(in crate::store) fn last(&self) -> Slot {
        Slot(self.released.0 + self.accepted.len() as u64)
    }

    pub(in crate::store) fn get(&self, slot: Slot) -> Option<&Accepted> {
        let index = slot.0.checked_sub(self.released.0 + 1)?;
        self.accepted.get(usize::try_from(index).ok()?)
    }

    pub(in crate::store) fn get_mut(&mut self, slot: Slot) -> Option<&mut Accepted> {
        let index = slot.0.checked_sub(self.released.0 + 1)?;
        self.accepted.get_mut(usize::try_from(index).ok()?)
    }

    /// Puts an entry into its slot, and returns the entry that it replaces. Skipped slots become unknown, which
    /// happens only in recovery from a corrupt WAL.
    pub(in crate::store) fn put(&mut self, slot: Slot, entry: Accepted) -> Option<Accepted> {
        assert!(slot > self.released, "slot {slot} is applied: nobody overwrites it");
        self.promised = self.promised.max(entry.ballot);
        while self.last().next() < slot {
            self.accepted.push_back(Accepted::UNKNOWN);
        }
        let index = (slot.0 - self.released.0 - 1) as usize;
        if index == self.accepted.len() {
            self.accepted.push_back(entry);
            return None;
        }
        let old = &mut self.accepted[index];
        assert!(old.ballot <= entry.ballot, "an entry is overwritten under a higher ballot only");
        Some(std::mem::replace(old, entry))
    }

    /// The entries that [`MemberState::pop_chosen`] gives next, as far as they are data.
    pub(in crate::store) fn next_chosen(&self) -> impl Iterator<Item = Handle> + '_ {
        let left = self.chosen.0.saturating_sub(self.released.0) as usize;
        let chosen = self.accepted.iter().take(left);
        let ready = chosen.take_while(|entry| entry.logged && entry.kind != EntryKind::Unknown);
        ready.map(|entry| entry.handle).take_while(|handle| *handle != Handle::NONE)
    }

    /// Releases the next entry if it is chosen and appended. The flag says whether it directly follows the
    /// state, and so must be applied.
    pub(in crate::store) fn pop_chosen(&mut self) -> Option<(Slot, Accepted, bool)> {
        let front = self.accepted.front()?;
        if self.released >= self.chosen || !front.logged || front.kind == EntryKind::Unknown {
            return None;
        }
        if front.origin.era() > self.released_origin.plain().era() {
            // A forced recovery may restore writes whose entries were lost.
            self.gapless_since.set(None);
        }
        (self.released, self.released_origin) = (self.released.next(), front.origin);
        let follows =
            self.keeps_state() && !self.stopped && self.released == self.state_slot.next();
        if follows {
            self.state_slot = self.released;
        }
        Some((self.released, self.accepted.pop_front().expect("just looked"), follows))
    }

    /// Releases the next entry up to `slot` without applying it.
    pub(in crate::store) fn pop_upto(&mut self, slot: Slot) -> Option<Accepted> {
        while self.released < slot {
            if !planted::has(Bug::VouchForSkipped) {
                self.gapless_since.set(None);
            }
            // The entry here may be an old leader's that was never chosen.
            (self.released, self.released_origin) = (self.released.next(), Ballot(0));
            match self.accepted.pop_front() {
                Some(entry) => return Some(entry),
                None => self.released = slot,
            }
        }
        None
    }

    /// Marks all entries in memory as unknown, and returns them.
    pub(in crate::store) fn lose(&mut self) -> Vec<Accepted> {
        self.accepted.iter_mut().map(|entry| std::mem::replace(entry, Accepted::UNKNOWN)).collect()
    }

    /// Marks as unknown every slot that the WAL had and recovery could not read.
    pub(in crate::store) fn fill_unknown(&mut self) {
        while self.last() < self.positions.last() {
            self.accepted.push_back(Accepted::UNKNOWN);
        }
    }

    pub(in crate::store) fn accepted(&self) -> impl Iterator<Item = &Accepted> {
        self.accepted.iter()
    }

    /// Repeats the configuration at the split's slot if the split was proposed for it, and returns whether it
    /// was.
    pub(in crate::store) fn restate(&mut self, slot: Slot, split: &Split) -> bool {
        let is_meant = self.configuration_after(Slot(slot.0 - 1)).as_ref() == Some(split.members());
        self.accept_configuration(slot, is_meant.then_some(&split.members().configuration));
        is_meant
    }

    /// What is held in memory of this kind, and where.
    pub(in crate::store) fn held(&self, kind: EntryKind) -> impl Iterator<Item = (Slot, Handle)> {
        let slots = (self.released.0 + 1..).map(Slot);
        let held = slots.zip(&self.accepted).filter(move |(_, accepted)| accepted.kind == kind);
        held.map(|(slot, accepted)| (slot, accepted.handle))
    }

    /// Whether the next entry to be applied is a split.
    pub(in crate::store) fn splits_next(&self) -> bool {
        self.accepted.front().is_some_and(|next| next.kind == EntryKind::Split)
    }

    /// Every slot up to this one is chosen, as far as they are held.
    pub(in crate::store) fn choose_held(&mut self, slot: Slot) {
        let slot = slot.min(self.last());
        (self.chosen, self.noted) = (self.chosen.max(slot), self.noted.max(slot));
    }

    /// The split at this slot needs no more care: two storage replicas have durable roots of both halves.
    pub(in crate::store) fn settle(&mut self, slot: Slot) {
        self.settled.retain(|settled| *settled > self.trimmed && *settled != slot);
        self.settled.push(slot);
    }

    /// Whether that is known: what has left the log was vouched for by two.
    pub(in crate::store) fn is_settled(&self, slot: Slot) -> bool {
        slot <= self.trimmed || self.settled.contains(&slot)
    }

    /// `slot` holds this configuration now, or none.
    pub(in crate::store) fn accept_configuration(
        &mut self,
        slot: Slot,
        configuration: Option<&Configuration>,
    ) {
        let newest = self.configurations.last().map(|at| at.slot);
        if configuration.is_none() && newest.is_none_or(|newest| newest < slot) {
            return;
        }
        self.configurations.retain(|at| at.slot != slot);
        if let Some(&configuration) = configuration {
            let place = self.configurations.partition_point(|at| at.slot < slot);
            self.configurations.insert(place, ConfigurationAt { slot, configuration });
        }
    }

    /// The configuration that governs the slots after `slot`, which is not trimmed.
    pub(in crate::store) fn configuration_after(&self, slot: Slot) -> Option<ConfigurationAt> {
        self.configurations.iter().rev().find(|at| at.slot <= slot).copied()
    }

    /// The newest that is known.
    pub(in crate::store) fn newest_configuration(&self) -> Option<ConfigurationAt> {
        self.configurations.last().copied()
    }

    /// Those of slots up to this one.
    pub(in crate::store) fn configurations_until(&self, slot: Slot) -> Vec<ConfigurationAt> {
        self.configurations.iter().filter(|at| at.slot <= slot).copied().collect()
    }

    /// Lets the member's log begin after `base`, and returns the entries that it releases.
    pub(in crate::store) fn begin_after(
        &mut self,
        base: Slot,
        at: ConfigurationAt,
    ) -> Vec<Accepted> {
        let mut gone = Vec::new();
        while let Some(entry) = self.pop_upto(base) {
            gone.push(entry);
        }
        self.chosen = self.chosen.max(base);
        self.noted = self.noted.max(base);
        self.configurations.retain(|known| known.slot > base);
        self.configurations.insert(0, at);
        self.trim(base);
        gone
    }

    /// Takes from a snapshot the origin ballot of the entry chosen in `slot`.
    pub(in crate::store) fn hear_origin(&mut self, slot: Slot, origin: Ballot) {
        if slot == self.released && self.released_origin == Ballot(0) {
            self.released_origin = origin.hearsay();
        }
    }

    /// Slots up to `slot` leave the log.
    pub(in crate::store) fn trim(&mut self, slot: Slot) {
        if slot <= self.trimmed {
            return;
        }
        self.trimmed = slot;
        self.positions.release(slot);
        let in_force = self.configurations.partition_point(|at| at.slot <= slot);
        self.configurations.drain(..in_force.saturating_sub(1));
    }

    /// The WAL is abandoned, and with it the member's promises. Its state stays, and so do the entries that follow
    /// the state, which the caller must append to the new WAL. Returns the entries that it releases.
    pub(in crate::store) fn lose_log(&mut self) -> Vec<Accepted> {
        self.lost = true;
        self.gapless_since.set(None);
        let mut gone = Vec::new();
        if !self.keeps_state() || self.released != self.state_slot {
            if self.own_state().is_some() {
                (self.released, self.released_origin) = (self.state_slot, Ballot(0));
            }
            gone = self.drop_accepted();
        }
        self.restart_log();
        gone
    }

    /// Lets the log begin after the released entries.
    pub(in crate::store) fn restart_log(&mut self) {
        self.trim(self.released);
        (self.trimmed, self.chosen, self.noted) = (self.released, self.released, self.released);
        self.positions = Positions::after(self.released);
    }

    /// Forgets the entries in memory, and returns them.
    pub(in crate::store) fn drop_accepted(&mut self) -> Vec<Accepted> {
        self.configurations.retain(|at| at.slot <= self.released);
        self.accepted.drain(..).collect()
    }

    /// The configuration after the state's last slot, if the member has a state from which a log can continue.
    fn own_state(&self) -> Option<ConfigurationAt> {
        let keeps = self.keeps_state() && self.state_slot > Slot(0);
        self.configuration_after(self.state_slot).filter(|_| keeps)
    }

    /// Whether a new member may take over its state: it has never promised or accepted anything, or it is lost.
    pub(in crate::store) fn may_be_recreated(&self) -> bool {
        self.lost || (self.promised == Ballot(0) && self.accepted.is_empty())
    }

    /// Becomes a new member that keeps the old one's state, if that is complete, and nothing else. Returns the old
    /// one's entries.
    pub(in crate::store) fn recreate(&mut self, id: MemberId, created_lsn: Lsn) -> Vec<Accepted> {
        assert!(self.may_be_recreated() && id != self.id, "an identity never comes back");
        let gone = self.drop_accepted();
        let whole = self.own_state().is_some() && self.released == self.state_slot;
        if !whole || self.stopped || self.has_unchosen {
            *self = MemberState::new(id, MemberRole::Log, created_lsn, None);
            return gone;
        }
        (self.id, self.created_lsn) = (id, created_lsn);
        (self.promised, self.lost) = (Ballot(0), false);
        self.restart_log();
        // The checkpoint under way must not expect the old member's entries in the new one's log.
        self.frozen.last = self.frozen.last.min(self.frozen.chosen);
        gone
    }

    /// Fixes what the checkpoint that begins now stores.
    pub(in crate::store) fn freeze(&mut self) {
        // A log replica has a mark while it is rebuilt, and then applies what it releases.
        let applied = if self.keeps_state() { self.state_slot } else { self.released };
        self.digest_mark.iter_mut().for_each(|mark| mark.freeze(applied));
        let chosen = self.released.max(self.state_slot);
        let configurations = self.configurations.iter().filter(|at| at.slot <= chosen);
        self.frozen = FrozenMember {
            promised: self.promised,
            chosen,
            chosen_origin: if chosen == self.released { self.released_origin } else { Ballot(0) },
            trimmed: self.trimmed,
            last: self.positions.last(),
            configurations: configurations.copied().collect(),
            has_unchosen: self.has_unchosen,
        };
    }

    /// The checkpoint just frozen needs no entry that its state contains. The entries stay until it is durable.
    pub(in crate::store) fn freeze_trimmed(&mut self) {
        self.positions.seal();
        let (slot, frozen) = (self.state_slot, &mut self.frozen);
        frozen.trimmed = frozen.trimmed.max(slot);
        let in_force = frozen.configurations.partition_point(|at| at.slot <= slot);
        frozen.configurations.drain(..in_force.saturating_sub(1));
    }

    /// Approximate WAL bytes of the entries that it may not trim.
    pub(in crate::store) fn history_bytes(&self) -> u64 {
        self.positions.bytes()
    }

    /// The start of the oldest batch that the member needs after the checkpoint under way.
    pub(in crate::store) fn oldest_needed(&self) -> Option<Lsn> {
        self.positions.oldest_after(self.frozen.trimmed)
    }
}
