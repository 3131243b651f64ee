//! One member of one group: its state, its inputs, and the order in which it reacts.
//!
//! ```text
//!                 leader missed            quorum says yes       quorum promised
//!     Following ───────────────► Canvassing ─────────────► Preparing ──────────► Learning
//!         ▲                                                                         │ all learned
//!         │ higher ballot · relinquished · removed · log failed                     ▼
//!         └────────────────────────────────────────────────────────────────────  Leading
//! ```
//!
//! Every input changes state first; then [`Replica::settle`] looks at what follows from it, in the
//! order acceptor, follower, candidate, leader. So an effect never depends on which input brought
//! the state about, and many inputs of one turn share their messages: [`Replica::propose`] does
//! nothing but take the next slot, and [`Input::Tick`] at the turn's end sends.

use super::acceptor::Acceptor;
use super::configurations::Configurations;
use super::effect::Effect;
use super::election::{Candidacy, Canvass, Learning};
use super::input::{At, Figures, Input, Recovered, RoleName};
use super::journal::Held;
use super::leader::Leadership;
use super::membership::{Configuration, Member, MemberId, MemberRole};
use super::message::{ConfigurationAt, Message, Offered};
use super::offered::discard;
use super::planted::{Bug, Planted};
use super::replication::Progress;
use super::settings::Settings;
use crate::ids::{Ballot, Slot};
use crate::liveness::{Epoch, Peer};
use crate::time::Nanos;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Role {
    Following,
    Canvassing(Canvass),
    Preparing(Candidacy),
    Learning(Learning),
    Leading(Box<Leadership>),
}

/// Whose highest ballot was promised, and under which support.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Owner {
    pub(super) member: Option<MemberId>,
    pub(super) peer: Option<Peer>,
    /// The start of its shard in which it was heard last.
    pub(super) incarnation: u64,
    /// The newest support that this member has told the owner of.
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

/// One member's state machine. See the module's docs and [`crate::paxos`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Replica {
    pub(super) id: MemberId,
    pub(super) settings: Settings,
    pub(super) acceptor: Acceptor,
    pub(super) configurations: Configurations,
    pub(super) owner: Owner,
    /// It is of an earlier process: whom that told of its support is not known.
    pub(super) restarted: bool,
    pub(super) leader: Option<LeaderSeen>,
    /// Its owner has said that it uses it no more.
    pub(super) relinquished: Ballot,
    /// The own ballot that was used last and is used no more: this process has given it up, or one before
    /// had it promised to itself. Members that missed it are told again whenever nobody leads, also after
    /// another leader, whom they may never have heard: they refuse everybody for the sake of this ballot,
    /// and may have heard it only after the restart.
    pub(super) abandoned: Ballot,
    pub(super) successor: bool,
    /// To whom the last leader handed over, and until when that is news.
    pub(super) handed: Option<(MemberId, Nanos)>,
    pub(super) highest_seen: Ballot,
    pub(super) known_chosen: Slot,
    pub(super) told_chosen: Slot,
    pub(super) applied: Slot,
    pub(super) checkpoint: Slot,
    /// See [`Replica::vouch`].
    pub(super) vouched: Slot,
    pub(super) trimmed: Slot,
    /// Up to here the log is damaged somewhere: the slots are in it, and nobody gets them from it.
    pub(super) unreadable: Slot,
    pub(super) may_trim: Slot,
    pub(super) told_trim: Slot,
    pub(super) was_member: bool,
    pub(super) removed: bool,
    pub(super) failed: bool,
    /// Its state is damaged and waits to be replaced.
    pub(super) damaged: bool,
    /// See [`Replica::drop_state`].
    pub(super) stateless: bool,
    pub(super) role: Role,
    pub(super) election_at: Option<Nanos>,
    /// To be elected, since a leader was heard last.
    pub(super) attempts: u8,
    /// A Promise to send once it is durable.
    pub(super) promise_due: Option<(Ballot, MemberId)>,
    pub(super) answer_due: bool,
    pub(super) gap: bool,
    pub(super) told_durable: Slot,
    pub(super) protocol_errors: u64,
    pub(super) planted: Planted,
}

impl Replica {
    /// A member of a new group. Nothing is in its log yet but the group's first configuration.
    #[must_use]
    pub fn bootstrap(id: MemberId, settings: Settings, configuration: Configuration) -> Replica {
        let first = ConfigurationAt { slot: Slot(0), configuration };
        // An earlier life of its shard may have founded it, too, and supported somebody.
        Replica::new(id, settings, vec![first], true)
    }

    /// A member that was added to a group and knows nothing of it yet: the leader will tell.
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
        Replica::assemble(id, settings, recovered, restarted, Planted::of_thread())
    }

    /// A member after a restart.
    ///
    /// # Panics
    /// If the recovered numbers contradict each other.
    #[must_use]
    pub fn recover(id: MemberId, settings: Settings, recovered: Recovered) -> Replica {
        Replica::recover_planted(id, settings, recovered, Planted::of_thread())
    }

    /// The same member with a bug, to see that the tests catch it.
    #[cfg(any(test, feature = "planted-bugs"))]
    #[must_use]
    pub fn with_bug(mut self, bug: Option<Bug>) -> Replica {
        self.planted = Planted(bug);
        self.acceptor.plant(self.planted);
        self
    }

    /// A member after a restart, with a bug.
    #[cfg(any(test, feature = "planted-bugs"))]
    #[must_use]
    pub fn recover_with_bug(
        id: MemberId,
        settings: Settings,
        recovered: Recovered,
        bug: Option<Bug>,
    ) -> Replica {
        Replica::recover_planted(id, settings, recovered, Planted(bug))
    }

    fn recover_planted(
        id: MemberId,
        settings: Settings,
        mut recovered: Recovered,
        planted: Planted,
    ) -> Replica {
        if planted.has(Bug::ForgetAccepted) {
            let chosen = recovered.chosen;
            recovered.entries.clear();
            recovered.configurations.retain(|at| at.slot <= chosen);
        }
        if planted.has(Bug::ForgetPromise) {
            recovered.promised = Ballot(0);
        }
        Replica::assemble(id, settings, recovered, true, planted)
    }

    fn assemble(
        id: MemberId,
        settings: Settings,
        recovered: Recovered,
        restarted: bool,
        planted: Planted,
    ) -> Replica {
        let Recovered { promised, chosen, applied, checkpoint, trimmed, .. } = recovered;
        assert!(checkpoint <= applied || applied == Slot(0), "recovery restores the checkpoint");
        assert!(applied <= chosen && trimmed <= chosen, "only chosen slots are applied or trimmed");
        let configurations = Configurations::recovered(recovered.configurations, chosen);
        let (entries, origin) = (recovered.entries.into_iter(), recovered.chosen_origin);
        let acceptor = Acceptor::recovered(promised, (chosen, origin), entries, planted);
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
            role: Role::Following,
            election_at: None,
            attempts: 0,
            promise_due: None,
            answer_due: false,
            gap: false,
            told_durable: Slot(0),
            protocol_errors: 0,
            planted,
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

    /// The newest configuration that it knows to be chosen; none before a new member has heard from
    /// the leader.
    #[must_use]
    pub fn configuration(&self) -> Option<&ConfigurationAt> {
        self.configurations.in_force()
    }

    /// Whether it holds a change of the membership that it does not know to be chosen.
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

    /// Shards that hold a member, by any configuration that may be in force, or one that this leader tells
    /// of its removal.
    pub fn peers(&self) -> impl Iterator<Item = Peer> + '_ {
        let relevant = self.configurations.relevant().iter();
        let members = relevant.flat_map(|at| at.configuration.members());
        members.map(|member| member.peer).chain(self.leaving().iter().map(|leaving| leaving.peer))
    }

    /// The shard of a member, by any configuration that may be in force, or of one that this leader tells
    /// of its removal.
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

    /// Entries that the leader of `ballot` proposes up to this slot are held here as it proposed them:
    /// sent again, they say nothing new.
    #[must_use]
    pub fn taken_upto(&self, ballot: Ballot) -> Slot {
        if ballot == self.acceptor.stream() { self.acceptor.stream_slot() } else { Slot(0) }
    }

    /// Up to here the own log has, durably, what the leader that it follows proposes, or it itself.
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

    /// The member that the last leader handed over to: it leads within moments, as far as is known.
    #[must_use]
    pub fn successor(&self, now: Nanos) -> Option<MemberId> {
        self.handed.filter(|(_, until)| now < *until).map(|(successor, _)| successor)
    }

    /// Whether this member was handed the lead, or is the only one that can have it, and is about to serve.
    #[must_use]
    pub fn takes_over(&self, now: Nanos) -> bool {
        let is_sole = self.is_sole();
        let is_on_its_way = match &self.role {
            Role::Following | Role::Canvassing(_) => {
                (self.successor || is_sole) && self.may_stand() && !self.failed
            }
            Role::Preparing(_) | Role::Learning(_) => true,
            Role::Leading(leadership) => !leadership.serving,
        };
        is_on_its_way && (is_sole || self.successor(now) == Some(self.id))
    }

    /// The member that this one follows, unless it has given up its lead.
    #[must_use]
    pub fn follows(&self) -> Option<MemberId> {
        let leader = self.leader?;
        (!self.is_relinquished(leader.ballot)).then_some(leader.member)
    }

    /// Figures for operators.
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

    /// Its state is damaged and waits to be replaced, or is whole again. Until then it votes and logs,
    /// does not stand for election, and tells its leader that it keeps no state, so that no log is trimmed
    /// by its checkpoints (**Rule (trimming)**). A leader hands over first.
    pub fn set_damaged(&mut self, damaged: bool) {
        debug_assert!(!damaged || !matches!(self.role, Role::Leading(_)), "it hands over first");
        self.damaged = damaged;
        self.answer_due = true;
    }

    /// Whether the group's durable checkpoints make this member's state unnecessary: it has none, or two other
    /// storage replicas are beyond its checkpoint. Until then no log is trimmed past that checkpoint, and the member
    /// may be needed to lead.
    #[must_use]
    pub fn is_state_superseded(&self) -> bool {
        self.may_trim > self.checkpoint
    }

    /// The member has no complete state, whatever role its group gives it, until [`Input::SnapshotInstalled`]. It
    /// acts as a log replica: it keeps its promises, votes, never leads, and vouches for no checkpoint.
    ///
    /// # Panics
    /// If it leads, or is a candidate.
    pub fn drop_state(&mut self) {
        assert!(matches!(self.role, Role::Following), "only a follower drops its state");
        self.answer_due |= self.applied > Slot(0);
        (self.stateless, self.applied, self.checkpoint) = (true, Slot(0), Slot(0));
        self.release();
    }

    /// Takes an input and appends what follows from it to `effects`.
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
                // The leader is told even if the group is idle: logs are trimmed by it.
                self.answer_due |= slot > self.checkpoint;
                self.checkpoint = self.checkpoint.max(slot);
            }
            Input::Trimmed { slot } => {
                assert!(slot <= self.may_trim, "slot {slot} is still needed");
                self.trimmed = self.trimmed.max(slot);
                self.configurations.forget_before(slot);
            }
            Input::Unreadable { slot } => {
                // Later ones are still in memory.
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
        // The leader counts it as a storage replica from its first report of a state on.
        self.answer_due |= self.applied == Slot(0);
        self.applied = slot;
        // The leader waits for a log replica to have caught up, and an idle group sends nothing else.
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

    /// Everything up to `base` is chosen, and is not in this member's log.
    pub(super) fn begin_after(&mut self, base: Slot, configuration: ConfigurationAt) {
        assert!(base >= self.acceptor.chosen());
        self.acceptor.begin_after(base);
        self.configurations.begin_after(base, configuration);
        self.trimmed = base;
        self.may_trim = self.may_trim.max(base);
        self.note_membership();
    }

    /// Lets go of what nobody applies any more.
    pub(super) fn release(&mut self) {
        self.acceptor.release(self.released());
    }

    /// Entries up to this slot are needed in memory no more.
    fn released(&self) -> Slot {
        if self.keeps_state() { self.applied } else { self.acceptor.chosen() }
    }

    /// Entries up to this slot nobody can get from this member's log.
    pub(super) fn gone(&self) -> Slot {
        self.trimmed.max(self.unreadable)
    }

    /// Whether entries are applied here: on storage replicas, and on log replicas that are on their
    /// way to become one, or were demoted, even before they had applied anything.
    pub(super) fn keeps_state(&self) -> bool {
        self.applied > Slot(0) || (!self.stateless && self.configurations.ever_stores(self.id))
    }

    pub(super) fn my_role(&self) -> Option<MemberRole> {
        let newest = self.configurations.newest()?;
        newest.configuration.find(self.id).map(|member| member.role)
    }

    /// The member as a configuration in force knows it.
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

    /// Notices that it is, or was, a member by a chosen configuration.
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
                    if self.is_lacked(*ballot, promised, *last.max(chosen)) {
                        return self.stop_contradicted(self.acceptor.chosen(), effects);
                    }
                    self.on_chosen(*chosen, *last, *trim, *ask);
                }
            }
            Message::Trimmed { ballot, base, configuration, .. } => {
                self.on_trimmed(from, peer, *ballot, *base, **configuration, at, effects);
            }
            Message::Accepted { .. } => self.on_accepted(from, message, at.now),
            Message::Reserve { ballot, next } => self.on_reserve(from, *ballot, *next, effects),
            Message::Relinquish { ballot, successor } => {
                self.on_relinquish(from, *ballot, *successor, at);
            }
        }
    }

    /// What follows from the state.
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
        // A promise to itself, or a slot that a group of one just chose, may lead on at once. Who goes on
        // following or leading, and has nothing of the kind, has settled.
        let stays = matches!(self.role, Role::Following | Role::Leading(_))
            && role == core::mem::discriminant(&self.role);
        if !stays || before != watched(self) {
            self.settle_candidate(at, effects);
            self.settle_leader(at, effects);
            self.acceptor.log_accepted(effects);
        }
        self.settle_chosen(effects);
    }

    /// Announces the watermark, and what it makes of the membership.
    fn settle_chosen(&mut self, effects: &mut Vec<Effect>) {
        let chosen = self.acceptor.chosen();
        if chosen > self.told_chosen {
            self.told_chosen = chosen;
            effects.push(Effect::Chosen { slot: chosen });
            self.release();
        }
        if !self.removed && self.note_membership() {
            let slot = self.configurations.in_force().map_or(Slot(0), |at| at.slot);
            self.leave(slot, effects);
        }
    }

    /// The configuration chosen at `slot` does not list this member.
    pub(super) fn leave(&mut self, slot: Slot, effects: &mut Vec<Effect>) {
        self.step_down(effects);
        self.removed = true;
        effects.push(Effect::Removed { slot });
    }

    /// Back to following, whatever it was.
    pub(super) fn step_down(&mut self, effects: &mut Vec<Effect>) {
        self.give_up(None, effects);
    }

    /// Back to following. What was promised to this member is free again: it uses the ballot no
    /// more, and says so, because members refuse all others while they support its shard.
    pub(super) fn give_up(&mut self, successor: Option<MemberId>, effects: &mut Vec<Effect>) {
        let role = core::mem::replace(&mut self.role, Role::Following);
        let ballot = match role {
            Role::Following | Role::Canvassing(_) => None,
            // Nobody was asked for it, and after a restart it may be used.
            Role::Preparing(candidacy)
                if !candidacy.is_durable(self.id)
                    && !self.planted.has(Bug::PrepareUndurableBallot) =>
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

    /// When a Tick is due, if ever without another input.
    #[must_use]
    pub fn next_due(&self) -> Option<Nanos> {
        if self.failed || self.removed {
            return None;
        }
        match &self.role {
            Role::Following => self.election_at,
            Role::Canvassing(canvass) => Some(canvass.retry_at.min(canvass.give_up_at)),
            Role::Preparing(candidacy) => Some(candidacy.retry_at.min(candidacy.give_up_at)),
            Role::Learning(learning) => Some(learning.retry_at.min(learning.give_up_at)),
            Role::Leading(leadership) => leadership.next_due(),
        }
    }
}
