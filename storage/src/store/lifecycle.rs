//! The lifecycle of a member on this shard: creation, demotion, a new state, and the drop.
//!
//! Each of these steps changes several parts of the store at once, so [`Store`] coordinates them.

use forebay_core::ids::{Ballot, GroupId, Slot};
use forebay_core::liveness::Peer;
use forebay_core::paxos::{MemberId, Recovered};
use forebay_core::planted::{self, Bug};
use forebay_core::space::Claim;

use super::groups::{GroupState, MemberState, SOLE_BALLOT};
use super::wal::PendingEntry;
use super::write::A_MEMBER;
use super::{GroupOrdinal, Installed, MemberDescriptor, Refused, Reports, Store, Ticket};
use crate::log::{MemberCreate, RecordHeader, RecordKind};
use crate::marks::{Life, Seen};
use crate::space::Runs;

impl Store {
    /// Creates a member of a group on this shard. If an earlier member was lost with the WAL, the new one takes
    /// over its state.
    ///
    /// # Errors
    /// Returns [`Refused`] if the store rejects the member. The error is also [`Refused::Overloaded`] while an
    /// earlier member of the group is still being removed here, until the next checkpoint.
    pub fn create_member(
        &mut self,
        descriptor: MemberDescriptor<'_>,
    ) -> Result<(GroupOrdinal, Ticket), Refused> {
        if self.is_driveless {
            return Err(Refused::Failed);
        }
        // A table cannot be deleted before its founders exist.
        let is_founder = descriptor.configuration.is_some();
        let claim = if is_founder { Claim::Delivery } else { Claim::Growth };
        self.admit(super::Tenant::default(), descriptor.payload.len(), Runs::default(), claim)?;
        if let Some(earlier) = self.groups.find(descriptor.group) {
            if self.groups.get(earlier).member.as_ref().is_some_and(|member| member.lost)
                && !self.groups.get(earlier).dropped
            {
                return self.recreate_member(earlier, descriptor);
            }
            assert!(self.groups.get(earlier).dropped, "group {} exists", descriptor.group);
            self.checkpointer.schedule.hasten();
            return Err(Refused::Overloaded);
        }
        let MemberDescriptor { group, member, role, configuration, payload } = descriptor;
        let create = MemberCreate { member, role, configuration, payload };
        let kind = RecordKind::MEMBER_CREATE;
        let (slot, none) = (Slot(0), Ballot(0));
        let header = RecordHeader { kind, group, slot, ballot: none, origin: none };
        let appended = self.wal.log_mut().append(&header, &[&create.prefix(), payload]);
        let position = appended.map_err(|error| self.log_refused(error))?;
        let mut state = GroupState::new(group, payload.to_vec());
        state.member = Some(Box::new(MemberState::new(member, role, position, create.first())));
        let ordinal = self.groups.insert(group, state);
        self.groups.count_member();
        let ticket = self.wal.enqueue(position, ordinal, PendingEntry::GroupCreate);
        Ok((ordinal, ticket))
    }

    /// Gives a lost member's place and state to a new member.
    fn recreate_member(
        &mut self,
        group: GroupOrdinal,
        descriptor: MemberDescriptor<'_>,
    ) -> Result<(GroupOrdinal, Ticket), Refused> {
        let MemberDescriptor { member, role, configuration, payload, .. } = descriptor;
        assert!(configuration.is_none(), "nobody founds a group again");
        let create = MemberCreate { member, role, configuration, payload };
        let kind = RecordKind::MEMBER_CREATE;
        let (slot, ballot) = (Slot(0), Ballot(0));
        let header = RecordHeader { kind, group: descriptor.group, slot, ballot, origin: ballot };
        let appended = self.wal.log_mut().append(&header, &[&create.prefix(), payload]);
        let position = appended.map_err(|error| self.log_refused(error))?;
        if self.groups.is_stopped(group) || self.groups.has_unchosen(group) {
            self.repair.count_repaired(group, &mut self.groups);
        }
        let before = self.groups.member(group).history_bytes();
        let state = self.groups.get_mut(group);
        let recreated = state.member.as_deref_mut().expect("it was lost");
        let gone = recreated.recreate(member, position);
        self.memtable.discard_passed(&gone, &mut self.pages);
        if recreated.is_damaged() {
            // The earlier report named the earlier member.
            self.repair.report_again(group);
        }
        let is_log = !recreated.keeps_state();
        (state.payload, state.changed) = (payload.to_vec(), true);
        self.groups.history_changed(group, before);
        if is_log {
            // A rebuild may have left entries of slots that the new member has yet to reach.
            self.memtable.drop_entries(group, &self.groups);
        }
        Ok((group, self.wal.enqueue(position, group, PendingEntry::GroupCreate)))
    }

    /// Drops this shard's member of a group. It serves nothing from now on, and its pages are freed in the
    /// background.
    ///
    /// # Errors
    /// Returns [`Refused`] if the store rejects the request; nothing has changed then.
    pub fn drop_group(&mut self, group: GroupOrdinal) -> Result<Ticket, Refused> {
        self.admit(super::Tenant::default(), 0, Runs::default(), Claim::Release)?;
        if self.groups.is_splitting(group) && !planted::has(Bug::DropHalf) {
            // **Rule (both or neither).**
            self.checkpointer.schedule.hasten();
            return Err(Refused::Overloaded);
        }
        if self.receiver.has_birth_pending(group) || !self.may_forget(group) {
            return Err(Refused::Overloaded);
        }
        let state = self.groups.get_mut(group);
        assert!(!state.dropped, "a group is dropped once");
        let header = RecordHeader {
            kind: RecordKind::GROUP_DROP,
            group: state.id,
            slot: Slot(0),
            ballot: SOLE_BALLOT,
            origin: SOLE_BALLOT,
        };
        let appended = self.wal.log_mut().append(&header, &[]);
        let position = appended.map_err(|error| self.log_refused(error))?;
        self.groups.get_mut(group).dropped = true;
        self.drop_member(group);
        Ok(self.wal.enqueue(position, group, PendingEntry::GroupDrop))
    }

    /// Releases a dropped member's entries, transfers and repair state.
    fn drop_member(&mut self, group: GroupOrdinal) {
        if self.groups.get(group).member.is_none() {
            return;
        }
        self.end_snapshots_of(group);
        self.repair.forget(group, &mut self.pages);
        self.repair.count_repaired(group, &mut self.groups);
        self.groups.uncount_member(group);
        self.wal.forget_queued(group);
        self.wal_reader.forget(group);
        self.memtable.discard_group(group, &mut self.pages);
    }

    /// Whether a member that a split created may be dropped. It may not while a recovery could apply the split
    /// again, which would recreate the member without its promises.
    fn may_forget(&mut self, group: GroupOrdinal) -> bool {
        let state = self.groups.get(group);
        let (id, own) = (state.id, state.member.as_ref().map(|member| member.id));
        let Some(origin) = state.lineage.as_ref().and_then(|lineage| lineage.origin()) else {
            return true;
        };
        let Some(parent) = self.groups.ordinal(origin.parent) else { return true };
        let made_it = |parent: &MemberState| own == Some(origin.member(id, parent.id));
        let parent_state = self.groups.get(parent).member.as_deref();
        let Some(made_by) = parent_state.filter(|parent| made_it(parent)) else { return true };
        made_by.released() >= origin.slot && self.log_chosen(parent, origin.slot)
    }

    /// The drop's record is durable: the entries leave memory now, and the next checkpoint drops the tree.
    pub(super) fn group_dropped(&mut self, group: GroupOrdinal) {
        self.memtable.drop_entries(group, &self.groups);
        let state = self.groups.get_mut(group);
        state.drop_chosen = true;
        state.changed = true;
        self.checkpointer.schedule.is_awaited = true;
    }

    /// Drops a lost member's state. Returns false if it is gone already.
    ///
    /// # Errors
    /// Returns [`Refused`] if the store rejects the request; nothing has changed then.
    pub fn drop_lost(&mut self, group: GroupId, member: MemberId) -> Result<bool, Refused> {
        let mut lost =
            self.groups.live_members().filter(|(_, state)| state.lost && state.id == member);
        let found = lost.find(|(ordinal, _)| self.groups.id(*ordinal) == group);
        let found = found.map(|(ordinal, _)| ordinal);
        drop(lost);
        let Some(ordinal) = found else { return Ok(false) };
        self.drop_group(ordinal).map(|_| true)
    }

    /// Whether a new member may take over this one's place and state, because it has never promised or accepted
    /// anything.
    #[must_use]
    pub fn may_be_recreated(&self, group: GroupOrdinal) -> bool {
        self.groups.member(group).may_be_recreated() && !self.receiver.is_committing(group)
    }

    /// Takes the member out of service. The next member created for the group gets its place and state.
    ///
    /// # Panics
    /// If it has a part; see [`Store::may_be_recreated`].
    pub fn abandon_member(&mut self, group: GroupOrdinal) {
        assert!(self.may_be_recreated(group), "it may have promised something");
        self.receiver.cancel_install(group, &mut self.pages);
        self.end_snapshots_of(group);
        self.repair.forget(group, &mut self.pages);
        let member = self.groups.get_mut(group).member.as_deref_mut().expect("just looked");
        member.lost = true;
        self.groups.note_fault();
    }

    /// For a recovery that copies the member's items: applies its entries up to [`Groups::log_end`](super::Groups::log_end),
    /// which may have been acknowledged (**Rule (whole disk)**). The member is lost from then on. A split among the
    /// entries has no effect, so the state keeps both halves. Returns false, and changes nothing, if the store is busy.
    pub fn apply_unchosen(&mut self, group: GroupOrdinal) -> bool {
        if self.wal.has_queued() || self.receiver.is_committing(group) {
            return false;
        }
        let (_, end) = self.groups.log_end(group, &self.memtable);
        self.groups.forget_digest(group, &mut self.reports);
        let before = self.groups.member(group).history_bytes();
        let member = self.groups.get_mut(group).member.as_deref_mut().expect(A_MEMBER);
        (member.lost, member.has_unchosen) = (true, true);
        if !planted::has(Bug::SkipUnchosenEntries) {
            member.chosen = end;
        }
        // The group's chosen membership decides when this state is dropped.
        member.configurations = member.configurations_until(member.released());
        self.abandon_member(group);
        // No replica is left to take the reports.
        let (Store { groups, memtable, pages, receiver, .. }, mut reports) =
            (self, Reports::default());
        while memtable.apply_until_split(group, groups, pages, receiver, &mut reports).is_some() {}
        let state = groups.get_mut(group);
        let member = state.member.as_deref_mut().expect(A_MEMBER);
        memtable.discard_passed(&member.drop_accepted(), pages);
        member.restart_log();
        state.changed = true;
        groups.history_changed(group, before);
        true
    }

    /// Stops a corrupt state until it is replaced: it serves no reads, applies no entries, and checkpoints skip
    /// it. See [`Groups::may_stop`](crate::store::Groups::may_stop).
    ///
    /// # Panics
    /// If it keeps no state.
    pub fn stop_state(&mut self, group: GroupOrdinal) {
        let state = self.groups.get_mut(group);
        state.changed = true;
        let member = state.member.as_deref_mut().expect("a member's state is stopped");
        assert!(member.keeps_state(), "a log replica has no state");
        member.stopped = true;
        self.groups.forget_digest(group, &mut self.reports);
        self.catch_up.forget(group);
        self.repair.forget(group, &mut self.pages);
    }

    /// Makes a storage replica a log replica that keeps its items for a rebuild. False if a checkpoint must come first.
    ///
    /// The caller has dropped the replica's state too ([`forebay_core::paxos::Replica::drop_state`]) before it takes
    /// the store's next reports.
    pub fn demote(&mut self, group: GroupOrdinal) -> bool {
        // **Rule (both or neither).**
        if self.groups.is_splitting(group) || self.receiver.is_committing(group) {
            return false;
        }
        // The merge may have skipped a stopped state. Its frozen entries would vanish after a pass had compared them.
        if self.groups.is_stopped(group) && self.memtable.overlay().is_frozen() {
            return false;
        }
        self.groups.forget_digest(group, &mut self.reports);
        self.end_snapshots_of(group);
        self.repair.forget(group, &mut self.pages);
        self.reports.forget_state(group);
        let state = self.groups.get_mut(group);
        (state.frozen_slot, state.checkpoint_slot, state.changed) = (Slot(0), Slot(0), true);
        state.member.as_deref_mut().expect("members are demoted").demote();
        true
    }

    /// Ends every transfer to or from the member.
    fn end_snapshots_of(&mut self, group: GroupOrdinal) {
        self.receiver.drop_install_of(group, &mut self.groups, &mut self.pages);
        if self.receiver.is_rebuilding(group) {
            self.receiver.end_rebuild(&mut self.groups);
        }
        self.sender.release_pins_of(group, &mut self.pages);
        self.catch_up.forget(group);
    }

    /// Makes a snapshot or a rebuild that has become durable the member's state. The caller must step the
    /// replica with [`forebay_core::paxos::Input::SnapshotInstalled`] before anything else.
    pub fn take_installed(&mut self) -> Option<Installed> {
        if !self.receiver.is_durable() {
            return None;
        }
        let Some((installed, children)) = self.receiver.take_snapshot(
            &mut self.groups,
            &mut self.memtable,
            &mut self.pages,
            &mut self.catch_up,
            &mut self.repair,
            &mut self.reports,
        ) else {
            return self.receiver.take_rebuilt(
                &mut self.groups,
                &mut self.pages,
                &mut self.repair,
                &mut self.reports,
            );
        };
        let group = installed.group;

        for child in children {
            self.announce_child(group, child);
        }
        // A split may have waited for the state to be the new one.
        self.apply_chosen(group);
        Some(installed)
    }

    /// The member's recovered state, for its replica. Call it right after [`super::open`], before any other
    /// request for the member.
    #[must_use]
    pub fn recovered(&self, group: GroupOrdinal) -> Recovered {
        self.groups.recovered(group, &self.memtable)
    }

    /// Compares the WAL with the position that a peer has seen. If the WAL is older, the store fails with
    /// [`Forgotten`](super::StoreFailure::Forgotten).
    pub fn compare_with(&mut self, by: Peer, seen: Seen) {
        // The peer remembers the WAL of a failed drive, whose loss is known.
        let is_earlier = |first: &Life| first.start.0 == 0 && seen.incarnation < first.incarnation;
        if self.repair.logs_lost() > 0 && self.marks.marks().lives.first().is_some_and(is_earlier) {
            return;
        }
        self.marks.compare_with(by, seen, &self.wal, &mut self.disk);
    }

    /// Marks a state whose digest differs from the majority's, so that it is replaced like a corrupt one.
    /// Returns false if it is marked already.
    pub fn found_different(&mut self, group: GroupOrdinal) -> bool {
        self.repair.found_different(group, &mut self.groups)
    }

    /// Notes a corrupt range of the WAL that recovery would need, and requests a checkpoint that makes it
    /// unnecessary.
    pub fn note_log_damage(&mut self) {
        self.repair.note_log_damage(&mut self.checkpointer);
    }
}
