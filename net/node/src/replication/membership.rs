//! A shard's part in membership changes: it reports the groups that it leads, executes orders, and finds
//! obsolete members.
//!
//! ```text
//!   leads a group ───────► reports it until acknowledged, and again after each change
//!   receives an order ───► executes it only under the configuration that it was planned for, one at a time;
//!                          never removes a current member unless three others have the state
//!   has a member that ───► was removed, was never added, or has long had no leader: asks whether to drop it
//! ```
//!
//! [`crate::cluster`] makes the decisions, and [`forebay_core::paxos::Change`] has the rules of a change.

use forebay_core::ids::{Ballot, GroupId, Slot};
use forebay_core::liveness::{Liveness, Peer};
use forebay_core::message::peer::{GroupReport, Marks};
use forebay_core::paxos::{
    At, Change, Configuration, Member as ConfiguredMember, MemberId, MemberRole, Replica, Settings,
};
use forebay_core::planted::{self, Bug};
use forebay_core::time::Nanos;
use forebay_storage::store::{GroupOrdinal, MemberDescriptor, Refused, Store, Ticket};

use super::conditions::Conditions;
use super::member::{A_MEMBER, Member, Members};
use super::mesh::Mesh;
use super::roster::Watcher;
use crate::cluster::{DEAD_AFTER_NANOS, MEMBERS_WANTED};
use crate::recover::is_unreleased;

/// An unacknowledged report is sent again after this.
const REPORT_AGAIN_NANOS: u64 = 300 * Nanos::PER_MILLI;
/// The most reports per call.
const REPORTS_MAX: usize = 256;
/// A notice that a member is absent expires after this.
const ABSENT_FRESH_NANOS: u64 = Nanos::PER_SECOND;
/// A member may be obsolete if it has had no leader, no message from its leader, or an unresolved membership change
/// for so long. A leader that removes a member can fail before it notifies the member.
const FORGOTTEN_NANOS: u64 = 3 * Nanos::PER_SECOND;
/// So many followers at a time are checked with the system group, because a leader's shard that has dropped the
/// group does not notify them.
const FOLLOWERS_AT_ONCE: usize = 8;
/// Messages to members that are not here, remembered for an answer at most.
const ABSENT_MAX: usize = 512;

/// A member's membership bookkeeping.
#[derive(Debug, Default)]
pub(super) struct Watched {
    /// A chosen configuration does not list it any more.
    pub(super) removed: bool,
    /// Its log and its leader's contradict each other: it takes no part any more.
    pub(super) contradicted: bool,
    /// The slot of the configuration in which a split last had to wait for a member.
    pub(super) split_waits_in: Option<Slot>,
    /// The report that was sent last: to whom, when, and whether it was noted.
    told: Option<(Watcher, GroupReport, Nanos, bool)>,
    /// Members whose shards say that they have none: since when, and when they said so last.
    absent: Vec<(MemberId, Nanos, Nanos)>,
    /// It has no leader, or one that tells it nothing, or not what became of a change.
    forgotten_since: Option<Nanos>,
    /// It stands in [`Members::news`].
    is_report_queued: bool,
}

/// What every report depends on besides its member: its recipient, and the shards that are reached or stalled.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Reporting {
    watcher: Option<Watcher>,
    reached: Vec<Peer>,
    stalled: Vec<Peer>,
}

impl Watched {
    /// The member's shard says that it has none.
    pub(super) fn is_absent(&mut self, member: MemberId, now: Nanos) {
        let absent = &mut self.absent;
        match absent.iter_mut().find(|(absent, _, _)| *absent == member) {
            Some((_, since, last)) => {
                if now.since(*last) >= ABSENT_FRESH_NANOS {
                    *since = now;
                }
                *last = now;
            }
            None => absent.push((member, now, now)),
        }
    }

    /// A message from the member has arrived.
    pub(super) fn heard(&mut self, member: MemberId) {
        if !self.absent.is_empty() {
            self.absent.retain(|(absent, _, _)| *absent != member);
        }
    }

    /// Whether this member takes part no more.
    pub(super) fn has_ended(&self) -> bool {
        self.removed || self.contradicted
    }

    /// Whether the member's shard has just reported that it does not have it.
    pub(super) fn is_missing(&self, member: MemberId, now: Nanos) -> bool {
        self.absent
            .iter()
            .any(|(id, _, last)| *id == member && now.since(*last) < ABSENT_FRESH_NANOS)
    }

    pub(super) fn is_lost(&self, member: MemberId, now: Nanos) -> bool {
        let lost = |(_, since, last): &(MemberId, Nanos, Nanos)| {
            last.since(*since) >= DEAD_AFTER_NANOS && now.since(*last) < ABSENT_FRESH_NANOS
        };
        self.absent.iter().filter(|(absent, _, _)| *absent == member).any(lost)
    }
}

impl Member {
    fn report(
        &self,
        me: Peer,
        (liveness, conditions): (&Liveness, &Conditions),
        now: Nanos,
    ) -> Option<GroupReport> {
        let at = *self.replica.configuration()?;
        let mut marks = Marks::default();
        for (place, member) in at.configuration.members().iter().enumerate() {
            let is_stalled = conditions.does_without(&at.configuration, member.peer, liveness, now);
            if member.peer != me && (is_stalled || !liveness.reaches(member.peer, now)) {
                marks.set_unreached(place);
            }
            if self.watched.is_lost(member.id, now) {
                marks.set_lost(place);
            }
            if self.is_incomplete(member) {
                marks.set_incomplete();
            }
        }
        if self.replica.is_changing() {
            marks.set_changing();
        }
        if self.watched.split_waits_in == Some(at.slot) {
            marks.set_split_waits();
        }
        let ballot = self.replica.figures().promised;
        Some(GroupReport { group: self.group, ballot, at, marks })
    }

    /// Whether another storage replica of the group, which this member leads, has reported that it has no state.
    pub(super) fn is_incomplete(&self, other: &ConfiguredMember) -> bool {
        let progress = self.replica.progress_of(other.id).filter(|progress| progress.answered);
        other.role == MemberRole::Storage && progress.is_some_and(|it| it.applied == Slot(0))
    }

    /// Reports if there is something to report. Whether to look again.
    fn tell_news(
        &mut self,
        me: Peer,
        watcher: Watcher,
        peers: (&Liveness, &Conditions),
        now: Nanos,
        reports: &mut Vec<(Peer, GroupReport)>,
    ) -> bool {
        let report = self.report(me, peers, now).filter(|_| self.serves);
        let Some(report) = report else { return true };
        let told = self.watched.told;
        let known = told.filter(|(to, told, _, _)| (*to, *told) == (watcher, report));
        if let Some((_, _, _, true)) = known {
            // An absent member becomes lost without a further event.
            return !self.watched.absent.is_empty();
        }
        if known.is_none_or(|(_, _, sent_at, _)| now.since(sent_at) >= REPORT_AGAIN_NANOS) {
            self.watched.told = Some((watcher, report, now, false));
            reports.push((watcher.peer, report));
        }
        true
    }

    /// Whether its group, which it leads, may remove this one: it has no vote, or its state is gone, or it is silent or
    /// stalled, or three others that are reached have the state (**Rule (membership)**). One of four voters may also
    /// lose its vote to another in its zone, if that costs no copy of the data (**Rule (two zones)**).
    fn check_removal(
        &self,
        known: &Configuration,
        (id, is_demoted): (MemberId, bool),
        (liveness, conditions): (&Liveness, &Conditions),
        now: Nanos,
    ) -> Result<(), String> {
        let Some(removed) = known.find(id).filter(|_| !known.is_learner(id)) else { return Ok(()) };
        // **Rule (healing).** A full disk accepts the change, unless an earlier entry waits for space.
        let chosen = self.replica.figures().chosen_slot;
        let is_blocked = |other: &ConfiguredMember| {
            conditions.disk_hangs(other.peer)
                || conditions.disk_stall(other.peer).is_some()
                    && !self.replica.is_durable_at(other.id, chosen)
        };
        if let Some(blocked) = known.voters().find(|it| it.id != id && is_blocked(it))
            && !known.has_quorum(|it| it.id != id && !is_blocked(it))
            && !planted::has(Bug::RelyOnStalled)
        {
            return Err(format!(
                "the group would depend on member {}, which is stalled",
                blocked.id.0
            ));
        }
        let has_state = |other: &&ConfiguredMember| {
            let reached = liveness.reaches(other.peer, now) && self.replica.may_promote(other.id);
            other.role == MemberRole::Storage && (other.id == self.id || reached)
        };
        let others = known.members().iter().filter(|other| other.id != id).filter(has_state);
        let is_second_in_zone = known.votes() > MEMBERS_WANTED
            && (is_demoted || removed.role == MemberRole::Log)
            && others.clone().any(|other| other.az == removed.az);
        let is_spared = others.count() >= MEMBERS_WANTED
            || is_second_in_zone
            || self.may_displace(known, id, liveness, now)
            || conditions.does_without(known, removed.peer, liveness, now);
        if is_spared || planted::has(Bug::RemoveNeeded) || self.watched.is_lost(id, now) {
            return Ok(());
        }
        if liveness.reaches(removed.peer, now) {
            return Err(format!(
                "member {} is reachable from the leader, and the group needs it",
                id.0
            ));
        }
        let hears = |other: &&ConfiguredMember| {
            other.role == MemberRole::Storage
                && liveness.reached_by(other.peer, now).contains(&removed.peer)
        };
        match known.members().iter().find(hears) {
            Some(other) => Err(format!("member {} is reachable from member {}", id.0, other.id.0)),
            None => Ok(()),
        }
    }

    /// Whether its group has it as a member, as far as it knows.
    fn is_listed(&self) -> bool {
        let listed = |id| self.replica.configuration()?.configuration.find(id).map(drop);
        !self.watched.removed && listed(self.id).is_some()
    }

    /// Whether its group relies on its state.
    pub(super) fn is_promoted(&self) -> bool {
        let known = self.replica.configuration();
        let listed = known.and_then(|known| known.configuration.find(self.id));
        listed.is_some_and(|listed| listed.role == MemberRole::Storage)
    }

    /// What it does, for operators.
    pub(super) fn state(&self) -> MemberState {
        if self.watched.contradicted {
            return MemberState::Contradicted;
        }
        match (self.watched.removed, self.is_listed()) {
            (true, _) => MemberState::Removed,
            (false, false) => MemberState::Joining,
            (false, true) if (self.role == MemberRole::Storage) != self.is_promoted() => {
                MemberState::Filling
            }
            (false, true) => MemberState::Listed,
        }
    }
}

/// A member's state in its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberState {
    /// The configuration lists it.
    Listed,
    /// It has the log, and is receiving the state.
    Filling,
    /// It was created, and was not added yet as far as it knows.
    Joining,
    /// It was removed.
    Removed,
    /// It has stopped: its log and its leader's contradict each other. It keeps what it has.
    Contradicted,
}

impl Members {
    /// Marks the group's report as possibly outdated, if it is led here.
    pub(super) fn queue_report(&mut self, ordinal: GroupOrdinal) {
        let Some(member) = self.find(ordinal).filter(|member| member.serves) else { return };
        if !std::mem::replace(&mut member.watched.is_report_queued, true) {
            self.news.push(ordinal);
        }
    }

    /// Whether the member has heard of no leader for long, or not what became of a change of its group's
    /// members. To be asked now and then: that is how it finds out since when.
    fn is_forgotten(&mut self, ordinal: GroupOrdinal, now: Nanos) -> bool {
        let in_doubt = self.is_in_doubt(ordinal, now);
        let member = self.find(ordinal).expect(A_MEMBER);
        let untold = !member.serves && member.replica.is_changing();
        let forgotten = in_doubt || untold || member.replica.leader().is_none();
        let since = &mut member.watched.forgotten_since;
        *since = forgotten.then(|| since.unwrap_or(now));
        since.is_some_and(|since| now.since(since) >= FORGOTTEN_NANOS)
    }

    /// A peer sent a message to a member that is not here.
    pub(super) fn note_misdirected(&mut self, from: Peer, group: GroupId, member: MemberId) {
        self.ignored.note_misdirected(from, group, member);
        let absent = (from, group, member);
        if self.absent.len() < ABSENT_MAX && !self.absent.contains(&absent) {
            self.absent.push(absent);
        }
    }

    /// Creates a log replica of a group here, which the group's leader will add: an empty one, or one with
    /// the state of an earlier member that was lost with the shard's log ([`Store::create_member`]).
    ///
    /// # Errors
    /// Returns [`Refused`] if the store rejects the group; nothing has changed then.
    pub fn create_joining(
        &mut self,
        store: &mut Store,
        group: GroupId,
        member: MemberId,
        payload: &[u8],
    ) -> Result<(GroupOrdinal, Ticket), Refused> {
        let (role, configuration) = (MemberRole::Log, None);
        let descriptor = MemberDescriptor { group, member, role, configuration, payload };
        let (ordinal, ticket) = store.create_member(descriptor)?;
        let recovered = store.recovered(ordinal);
        if recovered.applied > Slot(0) {
            let (role, trimmed) = (MemberRole::Storage, recovered.trimmed);
            let replica = Replica::recover(member, Settings::DEFAULT, recovered);
            self.insert(group, ordinal, role, replica, trimmed);
        } else {
            let replica = Replica::joining(member, Settings::DEFAULT);
            self.insert(group, ordinal, role, replica, Slot(0));
        }
        Ok((ordinal, ticket))
    }

    /// Whether the member can be dropped without loss: its group does not list it, it keeps no state, and it
    /// has never promised or accepted anything, or has long had no leader. Such a member was created
    /// for a plan that came to nothing, perhaps after its group's leader had written to it: the entry that
    /// should add it was lost with that leader.
    pub fn is_stray(&mut self, store: &Store, group: GroupOrdinal, now: Nanos) -> bool {
        let member = self.get(group);
        let keeps_state = member.role == MemberRole::Storage || store.receiver.is_committing(group);
        if member.is_listed() || keeps_state {
            return false;
        }
        store.may_be_recreated(group) || self.is_forgotten(group, now)
    }

    pub(super) fn change(
        &mut self,
        store: &mut Store,
        group: GroupOrdinal,
        slot: Slot,
        change: Change,
        azs: u16,
        now: Nanos,
    ) -> Result<(), String> {
        let Members { liveness, conditions, list, effects, .. } = self;
        let member = list[group.0 as usize].as_deref_mut().expect(A_MEMBER);
        let at = At { now, liveness, random: 0 };
        let known = member.replica.configuration().filter(|known| known.slot == slot);
        let Some(known) = known.filter(|_| !member.replica.is_changing()) else {
            return Err(format!(
                "the change was planned for the configuration of slot {slot}, which is no longer current"
            ));
        };
        if let Change::Remove { id } | Change::Demote { id } = change {
            let leaver = (id, matches!(change, Change::Demote { .. }));
            member.check_removal(&known.configuration, leaver, (at.liveness, conditions), now)?;
        }
        // **Rule (one vote per node).**
        let other_voter = match change {
            Change::AddLogReplica { peer, .. } => known.configuration.voter_beside(peer),
            Change::Promote { id } => known.configuration.displaced_by(id),
            _ => None,
        };
        if let Some(other) = other_voter {
            return Err(format!("member {} on the same node has a vote", other.id.0));
        }
        // The second voter is part of every quorum.
        if let Change::AddLogReplica { id, peer, .. } = change
            && known.configuration.votes() == 1
            && known.configuration.is_learner(id)
            && !(at.liveness.reaches(peer, now)
                && member.replica.is_durable_at(id, slot)
                && !member.watched.is_missing(id, now))
        {
            return Err(format!("member {} does not follow the log yet", id.0));
        }
        if !member.replica.holds_lease(at) {
            return Err("this member does not lead with a lease".to_owned());
        }
        let begun = member.replica.change(change, azs, at, effects);
        self.carry_out(store, group);
        begun.map(drop).map_err(|error| error.to_string())
    }

    /// The system group's leader has acknowledged a report.
    pub fn noted(&mut self, from: Peer, group: GroupId, ballot: Ballot, slot: Slot, marks: Marks) {
        let Some(ordinal) = self.ordinal(group) else { return };
        let Some(member) = self.find(ordinal) else { return };
        if let Some((to, told, _, noted)) = &mut member.watched.told {
            let same = (told.ballot, told.at.slot, told.marks) == (ballot, slot, marks);
            *noted |= same && to.peer == from;
        }
    }

    /// The senders of messages to members that are not here, since the last call.
    pub fn take_absent(&mut self) -> Vec<(Peer, GroupId, MemberId)> {
        std::mem::take(&mut self.absent)
    }

    /// The members that may be obsolete, each with the slot of its configuration. The system group decides
    /// whether to drop them.
    pub fn relics(&mut self, now: Nanos) -> Vec<(GroupId, MemberId, Slot)> {
        let mut relics = Vec::new();
        let count = self.list.len();
        let first = self.asked_next % count.max(1);
        self.asked_next = first + FOLLOWERS_AT_ONCE;
        for index in 0..count {
            let in_turn = (index + count - first) % count < FOLLOWERS_AT_ONCE;
            if self.list[index].is_none() {
                continue;
            }
            let forgotten = self.is_forgotten(GroupOrdinal(index as u32), now);
            let member = self.list[index].as_deref().expect("just looked");
            let is_new = member
                .replica
                .configuration()
                .is_some_and(|it| is_unreleased(&it.configuration, member.id));
            if member.watched.contradicted || is_new || member.replica.survivors().is_some() {
                // What it has may be all that is left of acknowledged writes.
                continue;
            }
            if forgotten || !member.is_listed() || (in_turn && !member.serves) {
                let slot = member.replica.configuration().map_or(Slot(0), |known| known.slot);
                relics.push((member.group, member.id, slot));
            }
        }
        relics
    }

    /// Members that have stopped because their logs and their leaders' contradict each other, and the
    /// shards of the others of their groups.
    pub fn contradicted(&self) -> impl Iterator<Item = (GroupId, MemberId, Vec<Peer>)> + '_ {
        let members = self.list.iter().take_while(|_| self.has_contradicted).flatten();
        let stopped = members.filter(|member| member.watched.contradicted);
        let me = self.liveness.me();
        stopped.map(move |member| {
            let others = member.replica.peers().filter(|peer| *peer != me).collect();
            (member.group, member.id, others)
        })
    }
}

impl Reporting {
    /// Visits only the groups that may have changed, so idle groups cost nothing.
    pub(super) fn reports(
        &mut self,
        members: &mut Members,
        mesh: &Mesh,
        now: Nanos,
        reports: &mut Vec<(Peer, GroupReport)>,
    ) {
        let (Some(watcher), me) = (mesh.roster.watcher, mesh.me) else { return };
        let liveness = &members.liveness;
        let reached = liveness.peers().filter(|peer| liveness.reaches(*peer, now)).collect();
        let stalled = members.conditions.stalled().collect();
        let reporting = Reporting { watcher: Some(watcher), reached, stalled };
        if *self != reporting {
            *self = reporting;
            (0..members.list.len() as u32).for_each(|it| members.queue_report(GroupOrdinal(it)));
        }
        let Members { liveness, conditions, list, news, .. } = members;
        news.retain(|ordinal| {
            let Some(member) = list[ordinal.0 as usize].as_deref_mut() else { return false };
            let waits = reports.len() >= REPORTS_MAX
                || member.tell_news(me, watcher, (liveness, conditions), now, reports);
            member.watched.is_report_queued = member.serves && waits;
            member.watched.is_report_queued
        });
    }
}
