//! The state machine of one member of one group: its state, its inputs, and the order in which it
//! reacts.
//!
//! ```text
//!                 leader missed            quorum says yes       quorum promised
//!     Following ───────────────► Canvassing ─────────────► Preparing ──────────► Learning
//!         ▲                                                                         │ all learned
//!         │ higher ballot · relinquished · removed · log failed                     ▼
//!         └────────────────────────────────────────────────────────────────────  Leading
//! ```
//!
//! Every input first changes the state. [`Replica::settle`] then derives the consequences, in the
//! order acceptor, follower, candidate, leader. An effect therefore never depends on which input
//! caused the state, and the inputs of one turn share their messages. [`Replica::propose`] only
//! assigns the next slot, and the [`Input::Tick`] at the end of the turn sends.

use super::acceptor::Acceptor;
use super::configurations::Configurations;
use super::effect::Effect;
use super::election::{Candidacy, Canvass};
use super::forced::Forced;
use super::input::{At, Figures, Input, Recovered, RoleName};
use super::journal::Held;
use super::leader::Leadership;
use super::learning::Learning;
use super::membership::{Configuration, Member, MemberId, MemberRole};
use super::message::{ConfigurationAt, Message, Offered};
use super::offered::discard;
use super::replication::Progress;
use super::settings::Settings;
use crate::ids::{Ballot, Slot};
use crate::liveness::{Epoch, Peer};
use crate::planted::{self, Bug};
use crate::time::Nanos;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Role {
    Following,
    Canvassing(Canvass),
    Preparing(Candidacy),
    Learning(Learning),
    Leading(Box<Leadership>),
}

/// The owner of the highest promised ballot, and this member's support for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Owner {
    pub(super) member: Option<MemberId>,
    pub(super) peer: Option<Peer>,
    /// The incarnation of the owner's shard when it was last heard.
    pub(super) incarnation: u64,
    /// The newest support epoch that this member has sent to the owner.
    pub(super) epoch: Option<Epoch>,
}

/// The leader as this member knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct LeaderSeen {
    pub(super) ballot: Ballot,
    pub(super) member: MemberId,
    pub(super) peer: Peer,
    pub(super) incarnation: u64,
}

/// One member's state machine. [`crate::paxos`] describes the protocol.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Replica {
    pub(super) id: MemberId,
    pub(super) settings: Settings,
    pub(super) acceptor: Acceptor,
    pub(super) configurations: Configurations,
    pub(super) owner: Owner,
    /// The member may have existed in an earlier process, and does not know which leader that
    /// process supported.
    pub(super) restarted: bool,
    pub(super) leader: Option<LeaderSeen>,
    /// A ballot whose owner has announced that it no longer uses it.
    pub(super) relinquished: Ballot,
    /// This member's own last ballot, if it no longer uses it: this process gave it up, or an
    /// earlier process had promised it to itself. The member repeats its Relinquish whenever the
    /// group has no leader. Members that missed it refuse all other candidates for this ballot's
    /// sake. That holds even after another leader, which they may never have heard, and they may
    /// have first seen the ballot after the restart.
    pub(super) abandoned: Ballot,
    pub(super) successor: bool,
    /// The successor that the last leader named, and when that hint expires.
    pub(super) handed: Option<(MemberId, Nanos)>,
    pub(super) highest_seen: Ballot,
    pub(super) known_chosen: Slot,
    pub(super) told_chosen: Slot,
    pub(super) applied: Slot,
    pub(super) checkpoint: Slot,
    /// See [`Replica::vouch`].
    pub(super) vouched: Slot,
    pub(super) trimmed: Slot,
    /// The log is corrupt somewhere up to this slot, so it cannot supply these slots to other
    /// members.
    pub(super) unreadable: Slot,
    pub(super) may_trim: Slot,
    pub(super) told_trim: Slot,
    pub(super) was_member: bool,
    pub(super) removed: bool,
    pub(super) failed: bool,
    /// The member's state is corrupt, and waits to be replaced.
    pub(super) damaged: bool,
    /// See [`Replica::drop_state`].
    pub(super) stateless: bool,
    pub(super) forced: Option<Box<Forced>>,
    /// See [`Replica::lease_lost_at`].
    pub(super) lease_lost_at: Option<Nanos>,
    pub(super) role: Role,
    pub(super) election_at: Option<Nanos>,
    /// Election attempts since a leader was last heard.
    pub(super) attempts: u8,
    /// See [`Replica::defer_elections`].
    pub(super) defers_elections: bool,
    pub(super) has_deferred: bool,
    /// See [`Replica::stretch_timeouts`].
    pub(super) stretch: u8,
    /// A Promise to send once it is durable.
    pub(super) promise_due: Option<(Ballot, MemberId)>,
    pub(super) answer_due: bool,
    pub(super) gap: bool,
    pub(super) told_durable: Slot,
    pub(super) protocol_errors: u64,
}

impl Replica {
    /// A member of a new group. Its log contains only the group's first configuration.
    #[must_use]
    pub fn bootstrap(id: MemberId, settings: Settings, configuration: Configuration) -> Replica {
        let first = ConfigurationAt { slot: Slot(0), configuration };
        // Counts as restarted: an earlier incarnation of its shard may have created it too, and
        // supported a leader.
        Replica::new(id, settings, vec![first], true)
    }

    /// A member that was just added to a group. It learns the configuration from the leader.
    #[must_use]
    pub fn joining(id: MemberId, settings: Settings) -> Replica {
        Replica::new(id, settings, Vec::new(), false)
    }

    fn new(
        id: MemberId,
        settings: Settings,
        configurations: Vec<ConfigurationAt>,
        restarted: bool,
    ) -> Replica {
        let recovered = Recovered {
            promised: Ballot(0),
            chosen: Slot(0),
            chosen_origin: Ballot(0),
            applied: Slot(0),
            checkpoint: Slot(0),
            trimmed: Slot(0),
            configurations,
            entries: Vec::new(),
        };
        Replica::assemble(id, settings, recovered, restarted)
    }

    /// A member after a restart.
    ///
    /// # Panics
    /// If the recovered numbers contradict each other.
    #[must_use]
    pub fn recover(id: MemberId, settings: Settings, mut recovered: Recovered) -> Replica {
        if planted::has(Bug::ForgetAccepted) {
            let chosen = recovered.chosen;
            recovered.entries.clear();
            recovered.configurations.retain(|at| at.slot <= chosen);
        }
        if planted::has(Bug::ForgetPromise) {
            recovered.promised = Ballot(0);
        }
        Replica::assemble(id, settings, recovered, true)
    }

    fn assemble(
        id: MemberId,
        settings: Settings,
        recovered: Recovered,
        restarted: bool,
    ) -> Replica {
        let Recovered { promised, chosen, applied, checkpoint, trimmed, .. } = recovered;
        assert!(checkpoint <= applied || applied == Slot(0), "recovery restores the checkpoint");
        assert!(applied <= chosen && trimmed <= chosen, "only chosen slots are applied or trimmed");
        let configurations = Configurations::recovered(recovered.configurations, chosen);
        let (entries, origin) = (recovered.entries.into_iter(), recovered.chosen_origin);
        let acceptor = Acceptor::recovered(promised, (chosen, origin), entries);
        let promised = acceptor.promised();
        let mut replica = Replica {
            id,
            settings,
            acceptor,
            configurations,
            owner: Owner { member: None, peer: None, incarnation: 0, epoch: None },
            restarted,
            leader: None,
            relinquished: Ballot(0),
            abandoned: Ballot(0),
            successor: false,
            handed: None,
            highest_seen: promised,
            known_chosen: chosen,
            told_chosen: chosen,
            applied,
            checkpoint,
            vouched: Slot(u64::MAX),
            trimmed,
            unreadable: Slot(0),
            may_trim: trimmed,
            told_trim: trimmed,
            was_member: false,
            removed: false,
            failed: false,
            damaged: false,
            stateless: false,
            forced: None,
            lease_lost_at: None,
            role: Role::Following,
            election_at: None,
            attempts: 0,
            defers_elections: false,
            has_deferred: false,
            stretch: 1,
            promise_due: None,
            answer_due: false,
            gap: false,
            told_durable: Slot(0),
            protocol_errors: 0,
        };
        let owner = replica.find_owner(promised).copied();
        replica.owner.member = owner.map(|member| member.id);
        replica.owner.peer = owner.map(|member| member.peer);
        if restarted && replica.owner.member == Some(id) {
            replica.abandoned = promised;
        }
        replica.note_membership();
        replica
    }

    /// Its identity.
    #[must_use]
    pub fn id(&self) -> MemberId {
        self.id
    }

    /// The newest configuration that it knows to be chosen; None until a new member has heard from
    /// the leader.
    #[must_use]
    pub fn configuration(&self) -> Option<&ConfigurationAt> {
        self.configurations.active()
    }

    /// The active configuration, and the pending ones.
    #[must_use]
    pub fn configurations(&self) -> &[ConfigurationAt] {
        self.configurations.relevant()
    }

    /// Whether its elections keep failing.
    #[must_use]
    pub fn is_leaderless(&self) -> bool {
        self.attempts > 1 && !matches!(self.role, Role::Leading(_))
    }

    /// When it last lost its lease as a serving leader.
    #[must_use]
    pub fn lease_lost_at(&self) -> Option<Nanos> {
        self.lease_lost_at
    }

    /// Whether it has accepted a membership change that it does not know to be chosen.
    #[must_use]
    pub fn is_changing(&self) -> bool {
        !self.configurations.pending().is_empty()
    }

    /// The configuration that governs the slots after `slot`, for a checkpoint or a snapshot.
    #[must_use]
    pub fn configuration_after(&self, slot: Slot) -> Option<&ConfigurationAt> {
        self.configurations.after(slot)
    }

    /// The configuration that the entry at `slot` carries.
    #[must_use]
    pub fn configuration_entry(&self, slot: Slot) -> Option<&Configuration> {
        let at = self.configurations.after(slot).filter(|at| at.slot == slot)?;
        Some(&at.configuration)
    }

    /// The shards of all members in the active and pending configurations, and of removed members
    /// that this leader still notifies.
    pub fn peers(&self) -> impl Iterator<Item = Peer> + '_ {
        let relevant = self.configurations.relevant().iter();
        let members = relevant.flat_map(|at| at.configuration.members());
        members.map(|member| member.peer).chain(self.leaving().iter().map(|leaving| leaving.peer))
    }

    /// The shard of the leader that this member follows. Its configurations may not list it yet.
    #[must_use]
    pub fn leader_peer(&self) -> Option<Peer> {
        self.leader.map(|leader| leader.peer)
    }

    /// The shard of a member of the active or a pending configuration, or of a removed member that
    /// this leader still notifies.
    #[must_use]
    pub fn peer_of(&self, id: MemberId) -> Option<Peer> {
        let leaving = || self.leaving().iter().find(|leaving| leaving.id == id);
        let member = self.find_member(id).map(|member| member.peer);
        member.or_else(|| leaving().map(|leaving| leaving.peer))
    }

    fn leaving(&self) -> &[Progress] {
        match &self.role {
            Role::Leading(leadership) => &leadership.leaving,
            _ => &[],
        }
    }

    /// The slot up to which this member already holds the entries of `ballot`'s leader. Resent
    /// entries up to it are duplicates.
    #[must_use]
    pub fn taken_upto(&self, ballot: Ballot) -> Slot {
        if ballot == self.acceptor.stream() { self.acceptor.stream_slot() } else { Slot(0) }
    }

    /// The slot up to which the WAL durably holds the current leader's entries, whether that is
    /// another member or this one.
    #[must_use]
    pub fn durable_slot(&self) -> Slot {
        self.acceptor.stream_durable()
    }

    /// The entry at `slot`, while it is in memory: accepted and not applied.
    #[must_use]
    pub fn held(&self, slot: Slot) -> Option<&Held> {
        self.acceptor.journal().get(slot)
    }

    /// The leader that it follows, if it knows one.
    #[must_use]
    pub fn leader(&self) -> Option<MemberId> {
        match self.role {
            Role::Leading(_) => Some(self.id),
            _ => self.leader.map(|leader| leader.member),
        }
    }

    /// The successor that the last leader named, which is expected to lead shortly.
    #[must_use]
    pub fn successor(&self, now: Nanos) -> Option<MemberId> {
        self.handed.filter(|(_, until)| now < *until).map(|(successor, _)| successor)
    }

    /// Whether this member is about to serve as leader, because it is the named successor or the
    /// only possible leader.
    #[must_use]
    pub fn takes_over(&self, now: Nanos) -> bool {
        let is_sole = self.is_sole();
        let is_on_its_way = match &self.role {
            Role::Following | Role::Canvassing(_) => {
                (self.successor || is_sole) && self.may_campaign() && !self.failed
            }
            Role::Preparing(_) | Role::Learning(_) => true,
            Role::Leading(leadership) => !leadership.serving,
        };
        is_on_its_way && (is_sole || self.successor(now) == Some(self.id))
    }

    /// The leader that this member follows, unless that leader has relinquished its ballot.
    #[must_use]
    pub fn follows(&self) -> Option<MemberId> {
        let leader = self.leader?;
        (!self.is_relinquished(leader.ballot)).then_some(leader.member)
    }

    /// Statistics for operators.
    #[must_use]
    pub fn figures(&self) -> Figures {
        let role = match self.role {
            Role::Following => RoleName::Following,
            Role::Canvassing(_) => RoleName::Canvassing,
            Role::Preparing(_) => RoleName::Preparing,
            Role::Learning(_) => RoleName::Learning,
            Role::Leading(_) => RoleName::Leading,
        };
        Figures {
            role,
            promised: self.acceptor.promised(),
            last_slot: self.acceptor.journal().last(),
            chosen_slot: self.acceptor.chosen(),
            applied_slot: self.applied,
            trimmed_slot: self.trimmed,
            protocol_errors: self.protocol_errors,
        }
    }

    /// Marks this member's state as corrupt and awaiting replacement, or as intact again. While it
    /// is corrupt, the member votes and logs, but starts no election. It reports that it keeps no
    /// state, so that its checkpoints allow no trimming (**Rule (trimming)**). A leader must
    /// transfer leadership first.
    pub fn set_damaged(&mut self, damaged: bool) {
        debug_assert!(!damaged || !matches!(self.role, Role::Leading(_)), "it hands over first");
        self.damaged = damaged;
        self.answer_due = true;
    }

    /// Whether the group no longer needs this member's state: it has none, or two other storage
    /// replicas have durable checkpoints beyond its own. Until then, no log is trimmed past its
    /// checkpoint, and the member may be needed as leader.
    #[must_use]
    pub fn is_state_superseded(&self) -> bool {
        self.may_trim > self.checkpoint
    }

    /// Marks the member as having no complete state, whatever its role, until
    /// [`Input::SnapshotInstalled`]. It acts as a log replica: it keeps its promises and votes, but
    /// never leads and reports no checkpoint.
    ///
    /// # Panics
    /// If it is the leader or a candidate.
    pub fn drop_state(&mut self) {
        assert!(matches!(self.role, Role::Following), "only a follower drops its state");
        self.answer_due |= self.applied > Slot(0);
        (self.stateless, self.applied, self.checkpoint) = (true, Slot(0), Slot(0));
        self.release();
    }

    /// Processes an input, and appends the resulting effects to `effects`.
    pub fn step(&mut self, input: Input<'_>, at: At<'_>, effects: &mut Vec<Effect>) {
        if self.failed || self.removed {
            if let Input::Message { entries, .. } = input {
                discard(entries, effects);
            }
            return;
        }
        match input {
            Input::Message { from, peer, message, entries } => {
                self.receive(from, peer, message, entries, at, effects);
                if self.failed {
                    return;
                }
            }
            Input::Persisted { upto } => self.acceptor.persisted(upto),
            Input::LogFailed => {
                self.step_down(effects);
                self.failed = true;
                return;
            }
            Input::Applied { slot } => self.applied(slot),
            Input::Checkpointed { slot } => {
                assert!(slot <= self.applied, "a checkpoint contains what was applied");
                // Report the checkpoint even if the group is idle, because trimming depends on it.
                self.answer_due |= slot > self.checkpoint;
                self.checkpoint = self.checkpoint.max(slot);
            }
            Input::Trimmed { slot } => {
                assert!(slot <= self.may_trim, "slot {slot} is still needed");
                self.trimmed = self.trimmed.max(slot);
                self.configurations.forget_before(slot);
            }
            Input::Unreadable { slot } => {
                // Entries after the released ones are still in memory, so they remain available.
                self.unreadable = self.unreadable.max(slot.min(self.released()));
            }
            Input::SnapshotInstalled { slot, origin, configuration } => {
                self.snapshot_installed(slot, *configuration);
                self.acceptor.hear_origin(slot, origin);
            }
            Input::Tick => {}
        }
        self.settle(at, effects);
    }

    fn applied(&mut self, slot: Slot) {
        assert!(slot >= self.applied, "slots are applied in order");
        assert!(slot <= self.acceptor.chosen(), "only chosen slots are applied");
        assert!(slot == self.applied || self.applied >= self.trimmed, "slots are missing between");
        // The leader counts this member as a storage replica only after its first report of a
        // state.
        self.answer_due |= self.applied == Slot(0);
        self.applied = slot;
        // The leader waits for a log replica to catch up, and an idle group sends no other message.
        self.answer_due |=
            slot == self.acceptor.chosen() && self.my_role() == Some(MemberRole::Log);
        self.release();
    }

    fn snapshot_installed(&mut self, slot: Slot, configuration: ConfigurationAt) {
        if slot <= self.applied {
            return;
        }
        if slot > self.acceptor.chosen() {
            self.begin_after(slot, configuration);
        }
        self.stateless = false;
        self.applied = slot;
        self.checkpoint = slot;
        self.known_chosen = self.known_chosen.max(slot);
        self.answer_due = true;
        self.release();
    }

    /// Starts this member's log after `base`. Everything up to it is chosen.
    pub(super) fn begin_after(&mut self, base: Slot, configuration: ConfigurationAt) {
        assert!(base >= self.acceptor.chosen());
        self.acceptor.begin_after(base);
        self.configurations.begin_after(base, configuration);
        self.trimmed = base;
        self.may_trim = self.may_trim.max(base);
        self.note_membership();
    }

    /// Drops the entries that no longer need to be applied from memory.
    pub(super) fn release(&mut self) {
        self.acceptor.release(self.released());
    }

    /// The last slot that is no longer needed in memory.
    fn released(&self) -> Slot {
        if self.keeps_state() { self.applied } else { self.acceptor.chosen() }
    }

    /// The last slot that this member's log cannot supply, because it is trimmed or unreadable.
    #[must_use]
    pub fn gone(&self) -> Slot {
        self.trimmed.max(self.unreadable)
    }

    /// Whether this member applies entries. Storage replicas do. So do log replicas that are being
    /// promoted or were demoted, even if they have applied nothing yet.
    pub(super) fn keeps_state(&self) -> bool {
        self.applied > Slot(0)
            || (!self.stateless && self.configurations.ever_storage_replica(self.id))
    }

    pub(super) fn my_role(&self) -> Option<MemberRole> {
        let newest = self.configurations.newest()?;
        newest.configuration.find(self.id).map(|member| member.role)
    }

    /// Finds a member in the active or a pending configuration.
    pub(super) fn find_member(&self, id: MemberId) -> Option<&Member> {
        let relevant = self.configurations.relevant().iter().rev();
        relevant.filter_map(|at| at.configuration.find(id)).next()
    }

    fn find_owner(&self, ballot: Ballot) -> Option<&Member> {
        let relevant = self.configurations.relevant().iter().rev();
        relevant.filter_map(|at| at.configuration.find_number(ballot.number())).next()
    }

    /// Whether `from` may use `ballot`, as far as this member can tell.
    pub(super) fn owns(&self, from: MemberId, ballot: Ballot) -> bool {
        self.find_member(from).is_none_or(|member| member.number == ballot.number())
    }

    /// Records whether a chosen configuration lists, or has listed, this member.
    pub(super) fn note_membership(&mut self) -> bool {
        let listed = self.configuration().map(|at| at.configuration.find(self.id).is_some());
        match listed {
            Some(true) => self.was_member = true,
            Some(false) if self.was_member => return true,
            _ => {}
        }
        false
    }

    fn receive(
        &mut self,
        from: MemberId,
        peer: Peer,
        message: &Message,
        entries: &[Offered<'_>],
        at: At<'_>,
        effects: &mut Vec<Effect>,
    ) {
        if from == self.id {
            self.protocol_errors += 1;
            return discard(entries, effects);
        }
        match message {
            Message::Canvass { ballot, last, configuration_slot } => {
                self.on_canvass(from, peer, *ballot, *last, *configuration_slot, at, effects);
            }
            Message::CanvassAnswer { ballot } => self.on_canvass_answer(from, *ballot),
            Message::Prepare { ballot, last, configuration_slot } => {
                self.on_prepare(from, peer, *ballot, *last, *configuration_slot, at, effects);
            }
            Message::Promise { ballot, report } => self.on_promise(from, *ballot, report),
            Message::Refused { ballot, promised, reason } => {
                self.on_refused(from, *ballot, *promised, *reason, at, effects);
            }
            Message::Fetch { ballot, first, last } => {
                self.on_fetch(from, *ballot, *first, *last, effects);
            }
            Message::Fetched { ballot, first } => {
                self.on_fetched(from, *ballot, *first, entries, effects);
            }
            Message::Accept { ballot, first, chosen, trim } => {
                if self.follow(from, peer, *ballot, at, effects) {
                    self.on_accept(*first, *chosen, *trim, entries, effects);
                } else {
                    discard(entries, effects);
                }
            }
            Message::Chosen { ballot, chosen, last, trim, ask } => {
                let promised = self.acceptor.promised();
                if self.follow(from, peer, *ballot, at, effects) {
                    if self.leader_lacks_chosen(*ballot, promised, *last.max(chosen)) {
                        return self.stop_contradicted(self.acceptor.chosen(), effects);
                    }
                    self.on_chosen(*chosen, *last, *trim, *ask);
                }
            }
            Message::Trimmed { ballot, base, configuration, .. } => {
                self.on_trimmed(from, peer, *ballot, *base, **configuration, at, effects);
            }
            Message::Accepted { .. } => self.on_accepted(from, message, at),
            Message::Reserve { ballot, next } => self.on_reserve(from, *ballot, *next, effects),
            Message::Relinquish { ballot, successor } => {
                self.on_relinquish(from, *ballot, *successor, at);
            }
        }
    }

    /// Derives the effects that follow from the current state.
    fn settle(&mut self, at: At<'_>, effects: &mut Vec<Effect>) {
        let role = core::mem::discriminant(&self.role);
        self.settle_candidate(at, effects);
        self.settle_leader(at, effects);
        let watched = |replica: &Replica| {
            let acceptor = &replica.acceptor;
            (acceptor.chosen(), acceptor.stream_durable(), replica.promise_due)
        };
        let before = watched(self);
        self.acceptor.log_accepted(effects);
        self.settle_follower(at, effects);
        self.settle_promise(at, effects);
        // A promise to itself, or a slot that a group of one just chose, may enable another step
        // immediately. A follower or leader that kept its role and has no such news is done.
        let stays = matches!(self.role, Role::Following | Role::Leading(_))
            && role == core::mem::discriminant(&self.role);
        if !stays || before != watched(self) {
            self.settle_candidate(at, effects);
            self.settle_leader(at, effects);
            self.acceptor.log_accepted(effects);
        }
        self.settle_chosen(effects);
    }

    /// Reports the chosen watermark to the shell, and handles newly chosen membership changes.
    fn settle_chosen(&mut self, effects: &mut Vec<Effect>) {
        let chosen = self.acceptor.chosen();
        if chosen > self.told_chosen {
            self.told_chosen = chosen;
            effects.push(Effect::Chosen { slot: chosen });
            self.release();
        }
        if !self.removed && self.note_membership() {
            let slot = self.configurations.active().map_or(Slot(0), |at| at.slot);
            self.leave(slot, effects);
        }
    }

    /// The configuration chosen at `slot` does not list this member.
    pub(super) fn leave(&mut self, slot: Slot, effects: &mut Vec<Effect>) {
        self.step_down(effects);
        self.removed = true;
        effects.push(Effect::Removed { slot });
    }

    /// Returns to the follower role.
    pub(super) fn step_down(&mut self, effects: &mut Vec<Effect>) {
        self.give_up(None, effects);
    }

    /// Returns to the follower role and announces that this member's ballot is free. Without the
    /// announcement, members refuse all other candidates while they support this shard.
    pub(super) fn give_up(&mut self, successor: Option<MemberId>, effects: &mut Vec<Effect>) {
        let role = core::mem::replace(&mut self.role, Role::Following);
        let ballot = match role {
            Role::Following | Role::Canvassing(_) => None,
            // No other member has seen this ballot, and a restart may reuse it, so it must not be
            // relinquished.
            Role::Preparing(candidacy)
                if !candidacy.is_durable(self.id) && !planted::has(Bug::PrepareUndurableBallot) =>
            {
                None
            }
            Role::Preparing(candidacy) => Some(candidacy.ballot),
            Role::Learning(learning) => Some(learning.ballot),
            Role::Leading(leadership) => {
                effects.push(Effect::StepsDown { ballot: leadership.ballot });
                Some(leadership.ballot)
            }
        };
        if let Some(ballot) = ballot {
            self.note_relinquished(ballot);
            self.abandoned = ballot;
            self.ask_all(&Message::Relinquish { ballot, successor }, &[], effects);
        }
        self.leader = None;
        self.election_at = None;
    }

    /// When the next Tick is due if no other input arrives.
    #[must_use]
    pub fn next_due(&self) -> Option<Nanos> {
        if self.failed || self.removed {
            return None;
        }
        match &self.role {
            Role::Following => self.election_at.filter(|_| !self.has_deferred),
            Role::Canvassing(canvass) => Some(canvass.retry_at.min(canvass.give_up_at)),
            Role::Preparing(candidacy) => Some(candidacy.retry_at.min(candidacy.give_up_at)),
            Role::Learning(learning) => Some(learning.retry_at.min(learning.give_up_at)),
            Role::Leading(leadership) => leadership.next_due(),
        }
    }
}
