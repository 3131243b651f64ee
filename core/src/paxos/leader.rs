//! The leader: proposes entries, decides which are chosen, changes membership, and transfers
//! leadership.
//!
//! ```text
//!   become leader ─► no-op under its own ballot ─► chosen, applied ─► serving
//!                                                                     │ change: one at a time,
//!                                                                     │ nothing follows it until
//!   hand_over(to): Reserve ─► no more proposals ─►                    │ both majorities hold it
//!                  `to` holds all ─► Relinquish
//! ```
//!
//! **A membership change** needs a serving leader, and no other change in progress. A leader serves only after an entry
//! of its own ballot is chosen, as the 2015 correction to Raft's single-server changes requires. A *configuration* is
//! the list of a group's members. The change is chosen by majorities of both the old and the new configuration. The
//! leader proposes no further entry until the change is chosen. A removed member still gets the entries up to its
//! removal (see [`super::replication`]), because it has no other way to learn that it was removed.
//!
//! **A leader transfer** (hand-over) delays a client's write by two WAL writes: the successor's no-op, and the client's
//! own entry. The Paxos promise for the successor's ballot adds no third write. The other members write that promise to
//! their WALs in advance, together with the last entries (see [`super::acceptor`]). The advance record is called a
//! *reservation*, and does not bind a running member. If the transfer fails and a member with a reservation restarts,
//! that member cannot tell the reservation from a real promise. The member then rejects the old leader's ballot, so the
//! old leader needs a new one.
//!
//! **Trimming.** A slot may be deleted from the log when the checkpoints of two storage replicas contain it. A storage
//! replica is a member that stores the group's data, and not only its log. In a group with one member, that member's
//! checkpoint suffices.
//!
//! A leader that has had no lease for [`super::Settings::give_up_nanos`] relinquishes its ballot. The members that
//! still receive the leader's messages are then free to vote for another candidate.

use thiserror::Error;

use super::effect::{Effect, Handle};
use super::input::At;
use super::journal::Held;
use super::membership::{
    Change, ChangeRefused, Configuration, MEMBERS_MAX, Member, MemberId, MemberRole,
};
use super::message::{EntryKind, Message, PromiseReport};
use super::replica::{Replica, Role};
use super::replication::Progress;
use super::split::Fence;
use crate::ids::{Ballot, Slot};
use crate::planted::{self, Bug};
use crate::time::Nanos;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Leadership {
    pub(super) ballot: Ballot,
    /// The slot of the no-op that this leader proposed as its first entry. All earlier entries come from previous
    /// leaders.
    pub(super) no_op: Option<Slot>,
    /// Whether the leader serves requests. It does once its first entry, a no-op, is chosen and applied.
    pub(super) serving: bool,
    pub(super) progress: Vec<Progress>,
    /// Removed members that may not know of their removal yet. They count towards no quorum.
    pub(super) leaving: Vec<Progress>,
    /// The highest slot that a quorum of members knows to be chosen, according to their acknowledgements.
    pub(super) known_slot: Slot,
    /// The total size of the entries that are proposed and not yet chosen.
    pub(super) unchosen_bytes: u64,
    /// The split point of the newest split that was proposed under this ballot. The leader no longer serves requests
    /// for keys from that point on.
    pub(super) fence: Option<Fence>,
    handing_over: Option<(MemberId, Nanos)>,
    lease_lost_at: Option<Nanos>,
    give_up_nanos: u64,
}

/// The reason why a member has refused to propose an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum NotProposed {
    /// This member is not the leader. Redirect the request to the leader, if one is known.
    #[error("this member does not lead")]
    NotLeading,
    /// Retry shortly: the entries taken over from previous leaders are not yet chosen and applied.
    #[error("the leader does not serve yet")]
    NotYet,
    /// Retry after a round trip: a membership change is in progress.
    #[error("a membership change is in progress")]
    Changing,
    /// Retry shortly: a split is in progress.
    #[error("a split is on its way")]
    Dividing,
    /// Leadership is being transferred. Retry shortly, at the next leader.
    #[error("the leader hands over")]
    HandingOver,
    /// Too many entries are proposed and not yet chosen, because the members' disks or links do not keep up. Back off.
    #[error("{slots} slots and {bytes} bytes wait for a quorum")]
    WindowFull {
        /// Slots proposed and not yet chosen.
        slots: u64,
        /// The total size of those slots' entries.
        bytes: u64,
    },
}

/// Why a membership change or a leader transfer was not started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum NotBegun {
    /// The leader cannot propose anything now.
    #[error(transparent)]
    NotProposed(#[from] NotProposed),
    /// The change would leave the group with a list of members that breaks one of the membership rules.
    #[error(transparent)]
    Refused(#[from] ChangeRefused),
    /// The member lags too far behind. Retry after the member has installed its snapshot and caught up with the log.
    #[error("member {id} has applied slot {applied} of {chosen}")]
    NotCaughtUp {
        /// The id of the lagging member.
        id: u64,
        /// The last slot that the member has applied.
        applied: u64,
        /// The last chosen slot.
        chosen: u64,
    },
    /// The change would remove the leader, or demote it to a member without a vote. Leadership must be transferred
    /// first.
    #[error("the leader does not remove itself")]
    RemovesLeader,
    /// The requested successor cannot take over. A successor must be another member that stores the group's data (a
    /// storage replica), and that is reachable and caught up.
    #[error("member {id} cannot lead now")]
    CannotLead {
        /// The id of the requested successor.
        id: u64,
    },
}

/// Another member's replication progress, as the leader knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerProgress {
    /// The last slot that the member has acknowledged under this leader's ballot.
    pub durable: Slot,
    /// The last slot that the member has applied to its data. 0 if the member stores only the log.
    pub applied: Slot,
    /// The last slot in the member's durable checkpoint.
    pub checkpoint: Slot,
    /// Whether the slots in this struct were reported by the member itself, either in a response to this leader or in
    /// the member's promise.
    pub answered: bool,
}

impl Leadership {
    pub(super) fn progress(&self, id: MemberId) -> Option<&Progress> {
        self.progress.iter().find(|progress| progress.id == id)
    }

    /// The replication progress of the member `id`. Also finds a removed member to which the leader still sends
    /// entries, so that the member learns of its removal.
    pub(super) fn sent_to_mut(&mut self, id: MemberId) -> Option<&mut Progress> {
        self.progress.iter_mut().chain(&mut self.leaving).find(|progress| progress.id == id)
    }

    pub(super) fn next_due(&self) -> Option<Nanos> {
        let told =
            self.leaving.iter().filter(|leaving| leaving.may_notify_of_removal(self.known_slot));
        let sent_to = self.progress.iter().chain(told);
        let resends = sent_to.filter_map(|progress| progress.resend_at);
        let hand_over = self.handing_over.map(|(_, until)| until);
        let give_up = self.lease_lost_at.map(|at| at + self.give_up_nanos);
        resends.chain(hand_over).chain(give_up).min()
    }
}

impl Replica {
    /// Another member's replication progress. None if this member is not the leader, or `id` is unknown.
    #[must_use]
    pub fn progress_of(&self, id: MemberId) -> Option<PeerProgress> {
        let Role::Leading(leadership) = &self.role else { return None };
        let progress = leadership.progress(id)?;
        let Progress { durable, applied, checkpoint, .. } = *progress;
        Some(PeerProgress { durable, applied, checkpoint, answered: progress.has_answered() })
    }

    /// Whether this member is the leader, and is transferring leadership.
    #[must_use]
    pub fn is_handing_over(&self) -> bool {
        matches!(&self.role, Role::Leading(leadership) if leadership.handing_over.is_some())
    }

    /// Whether member `id` has caught up enough to be promoted to a storage replica, which is a voting member that
    /// stores the group's data. The member's last applied slot must be within `promote_lag_slots` of the last chosen
    /// slot.
    #[must_use]
    pub fn may_promote(&self, id: MemberId) -> bool {
        let applied = self.progress_of(id).map_or(Slot(0), |progress| progress.applied).0;
        applied > 0 && applied + self.settings.promote_lag_slots >= self.acceptor.chosen().0
    }

    /// Makes this member the leader. The prepare phase must be complete: the member has accepted, under its own ballot,
    /// every entry that the other members reported in their promises. Those entries need not be durable yet.
    pub(super) fn lead(&mut self, at: At<'_>, effects: &mut Vec<Effect>) {
        let Role::Learning(learning) = core::mem::replace(&mut self.role, Role::Following) else {
            unreachable!("a leader has learned first");
        };
        assert!(self.may_campaign());
        let (stream, chosen) = (self.acceptor.stream_slot(), self.acceptor.chosen());
        assert_eq!(learning.ballot, self.acceptor.stream());
        let unchosen_bytes = self.acceptor.journal().bytes(chosen.next(), stream);
        self.election_at = None;
        self.role = Role::Leading(Box::new(Leadership {
            ballot: learning.ballot,
            no_op: None,
            serving: false,
            progress: Vec::new(),
            leaving: Vec::new(),
            known_slot: Slot(0),
            unchosen_bytes,
            fence: None,
            handing_over: None,
            lease_lost_at: None,
            give_up_nanos: self.settings.give_up_nanos,
        }));
        self.update_progress(&learning.promises);
        self.settle_leader(at, effects);
    }

    /// Keeps one `Progress` for every other member of the group, according to both the current membership and any
    /// proposed change of it. Members whose removal has been chosen move to `leaving`.
    pub(super) fn update_progress(&mut self, promises: &[(MemberId, PromiseReport)]) {
        let Role::Leading(leadership) = &mut self.role else { return };
        let relevant = self.configurations.relevant();
        let members = || relevant.iter().flat_map(|known| known.configuration.members());
        let removed_at = relevant.first().map(|known| known.slot);
        let gone = leadership
            .progress
            .extract_if(.., |progress| members().all(|member| member.id != progress.id));
        leadership.leaving.extend(gone.map(|progress| progress.leaves(removed_at)));
        // If a removed member's shard now holds a new member of the group, the removed member no longer exists, and
        // need not be notified.
        leadership.leaving.retain(|progress| members().all(|member| member.peer != progress.peer));
        let excess = leadership.leaving.len().saturating_sub(MEMBERS_MAX);
        leadership.leaving.drain(..excess);
        for member in members() {
            if member.id == self.id || leadership.progress(member.id).is_some() {
                continue;
            }
            let report = promises.iter().find(|(id, _)| *id == member.id);
            let progress =
                Progress::new(member, report.map(|(_, report)| report), self.acceptor.chosen());
            leadership.progress.push(progress);
        }
    }

    /// Assigns the next slot to an entry whose bytes the caller has stored under `handle`. The next
    /// [`super::Input::Tick`] sends the entry, together with the other entries proposed in this turn of the event loop.
    ///
    /// # Errors
    /// Nothing was proposed; see [`NotProposed`].
    pub fn propose(&mut self, handle: Handle, bytes: u32) -> Result<Slot, NotProposed> {
        self.may_propose()?;
        let Role::Leading(leadership) = &mut self.role else { unreachable!("just looked") };
        leadership.unchosen_bytes += u64::from(bytes);
        let ballot = leadership.ballot;
        self.acceptor.accept(Held { ballot, origin: ballot, handle, bytes, kind: EntryKind::Data });
        Ok(self.acceptor.stream_slot())
    }

    pub(super) fn may_propose(&self) -> Result<(), NotProposed> {
        let Role::Leading(leadership) = &self.role else { return Err(NotProposed::NotLeading) };
        if !leadership.serving {
            return Err(NotProposed::NotYet);
        }
        if leadership.handing_over.is_some() {
            return Err(NotProposed::HandingOver);
        }
        let overlaps = planted::has(Bug::TwoChangesAtOnce);
        if self.configurations.is_changing() && !overlaps {
            return Err(NotProposed::Changing);
        }
        let slots = self.acceptor.stream_slot().0 - self.acceptor.chosen().0;
        let bytes = leadership.unchosen_bytes;
        if leadership.progress.is_empty() {
            // A group's only member needs no limit on the entries in flight. It waits only for its own disk, like all
            // other work on its shard.
            return Ok(());
        }
        if slots >= self.settings.window_slots || bytes >= self.settings.window_bytes {
            return Err(NotProposed::WindowFull { slots, bytes });
        }
        Ok(())
    }

    /// Proposes a membership change. `cluster_azs` is the number of availability zones in the cluster. The change takes
    /// effect when its slot is chosen.
    ///
    /// # Errors
    /// Nothing was proposed; see [`NotBegun`].
    pub fn change(
        &mut self,
        change: Change,
        cluster_azs: u16,
        at: At<'_>,
        effects: &mut Vec<Effect>,
    ) -> Result<Slot, NotBegun> {
        self.may_begin()?;
        let known = self.configurations.newest().expect("a leader has a configuration");
        let new = known.configuration.changed(change, cluster_azs)?;
        let Role::Leading(leadership) = &self.role else { unreachable!("just looked") };
        match change {
            Change::Remove { id } | Change::Demote { id } if id == self.id => {
                return Err(NotBegun::RemovesLeader);
            }
            Change::Promote { id } if !self.may_promote(id) => {
                let applied = leadership.progress(id).map_or(Slot(0), |p| p.applied).0;
                let chosen = self.acceptor.chosen().0;
                return Err(NotBegun::NotCaughtUp { id: id.0, applied, chosen });
            }
            _ => {}
        }
        let slot = self.propose_own(EntryKind::Configuration, Some(&new));
        self.update_progress(&[]);
        self.step(super::Input::Tick, at, effects);
        Ok(slot)
    }

    /// Proposes an empty entry, to learn which members can accept entries at this moment.
    ///
    /// # Errors
    /// Nothing was proposed; see [`NotBegun`].
    pub fn probe(&mut self, at: At<'_>, effects: &mut Vec<Effect>) -> Result<Slot, NotBegun> {
        self.may_begin()?;
        let slot = self.propose_own(EntryKind::NoOp, None);
        self.step(super::Input::Tick, at, effects);
        Ok(slot)
    }

    /// Whether this leader knows that member `id` has durably stored the entry at `slot`. `id` may be the leader
    /// itself.
    #[must_use]
    pub fn is_durable_at(&self, id: MemberId, slot: Slot) -> bool {
        match id == self.id {
            true => self.acceptor.stream_durable() >= slot,
            false => self.progress_of(id).is_some_and(|progress| progress.durable >= slot),
        }
    }

    pub(super) fn propose_own(
        &mut self,
        kind: EntryKind,
        configuration: Option<&Configuration>,
    ) -> Slot {
        let ballot = self.acceptor.stream();
        let (origin, handle) = (ballot, Handle::NONE);
        self.acceptor.accept(Held { ballot, origin, handle, bytes: 0, kind });
        let slot = self.acceptor.stream_slot();
        self.configurations.accept(slot, configuration);
        slot
    }

    /// Transfers leadership to `to`. This member stops accepting proposals, and relinquishes its
    /// ballot once `to` holds all entries.
    ///
    /// # Errors
    /// Nothing was started; see [`NotBegun`].
    pub fn hand_over(
        &mut self,
        to: MemberId,
        at: At<'_>,
        effects: &mut Vec<Effect>,
    ) -> Result<(), NotBegun> {
        self.may_begin()?;
        let known = self.configurations.newest().expect("a leader has a configuration");
        let able = |member: &&Member| {
            member.role == MemberRole::Storage
                && at.liveness.reaches(member.peer, at.now)
                && self.may_promote(member.id)
        };
        let successor = known.configuration.find(to).filter(|_| to != self.id).filter(able);
        let Some(successor) = successor else {
            return Err(NotBegun::CannotLead { id: to.0 });
        };
        let next = self.ballot_for(successor.number);
        let until = at.now + self.hand_over_nanos(at);
        let Role::Leading(leadership) = &mut self.role else { unreachable!("just looked") };
        leadership.handing_over = Some((to, until));
        let ballot = leadership.ballot;
        // `Reserve` asks the other members to write a promise for the successor's ballot to their WALs in advance. The
        // leader writes no such promise itself. After a restart, the leader must still find its own ballot in its WAL,
        // so that it can relinquish that ballot.
        self.highest_seen = self.highest_seen.max(next);
        self.ask_all(&Message::Reserve { ballot, next }, &[], effects);
        self.step(super::Input::Tick, at, effects);
        Ok(())
    }

    /// Transfers leadership to `to` immediately, without waiting for entries in flight and without writing anything. A
    /// leader calls this function when its own WAL has stalled, while the other members' WALs still work. The function
    /// does not answer the requests that wait for this leader's entries, because the leader is not allowed to apply any
    /// more entries.
    ///
    /// # Errors
    /// Nothing was started; see [`NotBegun`].
    pub fn step_aside(
        &mut self,
        to: MemberId,
        at: At<'_>,
        effects: &mut Vec<Effect>,
    ) -> Result<(), NotBegun> {
        let Role::Leading(_) = &self.role else { return Err(NotProposed::NotLeading.into()) };
        let known = self.configurations.active().expect("a leader has a configuration");
        let able = |member: &&Member| {
            member.role == MemberRole::Storage && at.liveness.reaches(member.peer, at.now)
        };
        if known.configuration.find(to).filter(|_| to != self.id).filter(able).is_none() {
            return Err(NotBegun::CannotLead { id: to.0 });
        }
        self.relinquish(Some(to), effects);
        self.yield_to_successor(to, at);
        // Delay this member's next candidacy. Its WAL has stalled, so its promise to itself would not become durable,
        // and its election would block those of the other members.
        self.election_at = Some(at.now + self.settings.give_up_nanos);
        Ok(())
    }

    /// Does the leader's pending work: advances the chosen slot from the members' acknowledgements, sends the messages
    /// that are due, and checks the leader transfer and the lease.
    pub(super) fn settle_leader(&mut self, at: At<'_>, effects: &mut Vec<Effect>) {
        if !matches!(self.role, Role::Leading(_)) {
            return;
        }
        self.count();
        if self.note_membership() {
            // A chosen membership change has removed this leader from the group. The change has been announced to the
            // remaining members, so they can elect a new leader.
            return self.relinquish(None, effects);
        }
        self.settle_release();
        self.begin_serving(effects);
        self.choose_trim(effects);
        self.replicate(at, effects);
        self.settle_hand_over(at, effects);
        self.settle_lease(at, effects);
    }

    /// Advances the last chosen slot to the highest slot that a quorum of members holds durably.
    fn count(&mut self) {
        loop {
            let Role::Leading(leadership) = &self.role else { return };
            let own = self.acceptor.stream_durable();
            let durable = |member: &Member| {
                if member.id == self.id {
                    return own;
                }
                leadership.progress(member.id).map_or(Slot(0), |progress| progress.durable)
            };
            let reached = |configuration: &Configuration| {
                if self.forced.as_ref().is_some_and(|it| it.overrides(configuration)) {
                    return own;
                }
                if planted::has(Bug::AcceptQuorumTooSmall) {
                    let best = configuration.members().iter().map(durable).max();
                    return best.unwrap_or_default();
                }
                configuration.quorum_value(durable)
            };
            let known = self.configurations.active().expect("a leader has a configuration");
            let mut upto = reached(&known.configuration);
            // A membership change is chosen only when majorities of both the old members and the new members hold it.
            let wrong = planted::has(Bug::WrongConfiguration);
            if let Some(change) = self.configurations.pending().first().filter(|_| !wrong)
                && upto >= change.slot
            {
                let both = reached(&change.configuration) >= change.slot;
                upto = if both { change.slot } else { Slot(change.slot.0 - 1) };
            }
            let upto = upto.min(self.acceptor.stream_slot());
            let before = self.acceptor.chosen();
            if upto <= before {
                return;
            }
            let bytes = self.acceptor.journal().bytes(before.next(), upto);
            self.advance_chosen(upto);
            self.update_progress(&[]);
            let Role::Leading(leadership) = &mut self.role else { return };
            leadership.unchosen_bytes = leadership.unchosen_bytes.saturating_sub(bytes);
        }
    }

    fn begin_serving(&mut self, effects: &mut Vec<Effect>) {
        let Role::Leading(leadership) = &self.role else { return };
        if leadership.no_op.is_none() && self.configurations.pending().is_empty() {
            let slot = self.propose_own(EntryKind::NoOp, None);
            let Role::Leading(leadership) = &mut self.role else { return };
            leadership.no_op = Some(slot);
            return;
        }
        let (chosen, applied) = (self.acceptor.chosen(), self.applied);
        let Role::Leading(leadership) = &mut self.role else { return };
        let done = leadership.no_op.is_some_and(|slot| chosen >= slot && applied >= slot);
        if done && !leadership.serving {
            leadership.serving = true;
            if self.forced.is_none() {
                effects.push(Effect::Leads { ballot: leadership.ballot });
            }
        }
    }

    /// Advances the slot up to which the log may be trimmed. That is the highest slot that the checkpoints of two
    /// storage replicas (members that store the group's data) contain. In a group with one member, the leader's own
    /// checkpoint suffices.
    fn choose_trim(&mut self, effects: &mut Vec<Effect>) {
        let Role::Leading(leadership) = &self.role else { return };
        let known = self.configurations.active().expect("a leader has a configuration");
        let members = known.configuration.members();
        let (mut first, mut second) = (Slot(0), Slot(0));
        for member in members.iter().filter(|member| member.role == MemberRole::Storage) {
            let checkpoint = if member.id == self.id {
                self.vouched_checkpoint()
            } else {
                leadership.progress(member.id).map_or(Slot(0), |progress| progress.checkpoint)
            };
            second = second.max(first.min(checkpoint));
            first = first.max(checkpoint);
        }
        let is_alone = members.len() == 1 || self.survivors() == Some(&[self.id]);
        let safe = if is_alone { first } else { second };
        self.may_trim = self.may_trim.max(safe.min(self.acceptor.chosen()));
        self.tell_trim(effects);
    }

    fn settle_hand_over(&mut self, at: At<'_>, effects: &mut Vec<Effect>) {
        let Role::Leading(leadership) = &mut self.role else { return };
        let Some((to, until)) = leadership.handing_over else { return };
        if at.now >= until {
            leadership.handing_over = None;
            return;
        }
        let last = self.acceptor.stream_slot();
        let ready = leadership.progress(to).is_some_and(|progress| progress.durable == last);
        // Wait until all entries are applied, so that every pending request is answered before the
        // leadership ends.
        if ready && self.acceptor.chosen() == last && self.applied == last {
            self.relinquish(Some(to), effects);
            self.yield_to_successor(to, at);
        }
    }

    /// Relinquishes leadership after too long without a lease.
    fn settle_lease(&mut self, at: At<'_>, effects: &mut Vec<Effect>) {
        let held = self.forced.is_some() || self.holds_lease(at);
        let give_up_nanos = self.stretched(self.settings.give_up_nanos, at);
        let Role::Leading(leadership) = &mut self.role else { return };
        if held {
            leadership.lease_lost_at = None;
            return;
        }
        let lost_at = *leadership.lease_lost_at.get_or_insert(at.now);
        leadership.give_up_nanos = give_up_nanos;
        // A leader whose process was paused notices only afterwards that its lease has expired. So
        // `Replica::lease_lost_at` reports the end of the lease, if that is earlier than the time at which the leader
        // noticed the loss. The wait before the leader relinquishes its ballot still counts from the time at which it
        // noticed.
        if leadership.serving
            && let until @ Nanos(1..) = self.lease_until(at)
        {
            self.lease_lost_at = Some(lost_at.min(until));
        }
        if at.now.since(lost_at) >= give_up_nanos {
            self.relinquish(None, effects);
        }
    }

    /// Gives up the current ballot. This member never again leads or serves under that ballot.
    fn relinquish(&mut self, successor: Option<MemberId>, effects: &mut Vec<Effect>) {
        if planted::has(Bug::ServeAfterRelinquish) {
            self.relinquished = self.acceptor.stream();
            let ballot = self.relinquished;
            return self.ask_all(&Message::Relinquish { ballot, successor }, &[], effects);
        }
        self.give_up(successor, effects);
    }
}
