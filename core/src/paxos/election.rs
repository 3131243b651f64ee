//! Leader election: canvass (a pre-vote), prepare (Paxos phase 1), and learning the values to
//! propose again.
//!
//! ```text
//!   promises of {A: chosen 9, 10..12 of ballot 4}  {B: chosen 7, 8..10 of ballot 4, 11..14 of ballot 3}
//!
//!     slot    8   9   10   11   12   13   14
//!     from    A's (chosen)  A's own   B's tail: it may be chosen     then a no-op at 15
//! ```
//!
//! **A candidate needs a majority of every configuration that its promises reveal**, except those
//! that a promise shows to be superseded (a later one is chosen, or another value is chosen in its
//! slot). Slots after the newest chosen change were chosen either by a majority of that
//! configuration, or by a majority of a later accepted change. In the second case, at least one
//! member of any majority reveals that change.
//!
//! **An entry is chosen only after the entries that its leader saw.** An entry depends on the state
//! that its leader read, for example on a condition that held. An unchosen entry must therefore
//! never be chosen later after entries that its leader did not know ("Zab: High-performance
//! broadcast for primary-backup systems", DSN'11, section 3: primary order). Each entry records its
//! *origin*, the ballot under which it was first proposed. A leader proposes only after its own
//! no-op is chosen, and then slot by slot. So a candidate learns an entry other than a no-op only
//! if the previous entry has the same origin, and otherwise discards the rest of that tail. The
//! tail cannot be chosen, because every later leader would have learned it, in order.
//!
//! ```text
//!     slot      7     8     9    10    11    12        ▒ not learned: ballot 4 proposed these after
//!     A         +4   4     4     4    4     4          its own entries in slots 9 and 10
//!     B, C      +4   4    +5     5
//!     learned   +4   4    +5     5   ▒4    ▒4          + the no-op that starts a leadership
//! ```
//!
//! **A corrupt range is unknown, not empty.** A promise with a corrupt range counts towards the
//! majority. It counts as a report of what was accepted only if another member knows the whole
//! range to be chosen, or for configurations that start after the range. The members whose reports
//! count must intersect every majority that may have chosen a value. With an odd number of members
//! that takes a majority. With an even number it takes one less, for example one of two ("Flexible
//! Paxos", OPODIS'16, section 4). A new member that has heard nothing yet has accepted nothing, so
//! it may promise.
//!
//! **A ballot is durable before it is used.** The candidate sends Prepare only once its own promise
//! is durable, so that no ballot is used twice ("Paxos Made Simple", section 3).
//!
//! There are no gaps to fill with no-ops, as "Paxos Made Simple" (section 3) does. Every acceptor
//! holds a prefix of the log, and a union of prefixes is a prefix.

use super::backoff;
use super::ballot::MemberNumber;
use super::effect::Effect;
use super::input::At;
use super::membership::{MemberId, MemberRole};
use super::message::{BallotRefusal, ConfigurationAt, Message, PromiseReport};
use super::replica::{Replica, Role};
use crate::ids::{Ballot, Slot};
use crate::liveness::Peer;
use crate::planted::{self, Bug};
use crate::time::Nanos;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Canvass {
    pub(super) ballot: Ballot,
    yes: Vec<MemberId>,
    pub(super) retry_at: Nanos,
    pub(super) give_up_at: Nanos,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Candidacy {
    pub(super) ballot: Ballot,
    pub(super) promises: Vec<(MemberId, PromiseReport)>,
    asked: Vec<MemberId>,
    pub(super) retry_at: Nanos,
    pub(super) give_up_at: Nanos,
}

impl Candidacy {
    /// Whether the promise of candidate `me` to itself is durable. No other member may hear of the
    /// ballot before that. A restart would forget the ballot and reuse it, and others would apply
    /// what they recorded about its first use (that it was relinquished) to the second.
    pub(super) fn is_durable(&self, me: MemberId) -> bool {
        self.promises.iter().any(|(id, _)| *id == me)
    }
}

/// A member's part in an election, for a shell that limits how many run at once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Campaign {
    /// It follows, serves, or waits for its timer.
    #[default]
    Idle,
    /// Its election is due. It has no timer, and starts at the first Tick that allows it to.
    Deferred {
        /// An earlier attempt has failed.
        is_retry: bool,
    },
    /// It is a candidate, or a leader that does not serve yet.
    Running,
}

impl Replica {
    /// While this is set, the member starts no election, unless it is the named successor or the
    /// only member. It still votes.
    #[inline]
    pub fn defer_elections(&mut self, defers: bool) {
        self.defers_elections = defers;
    }

    /// Multiplies the waits before it retries or gives up, for a shard whose messages queue. Leases
    /// keep their length.
    #[inline]
    pub fn stretch_timeouts(&mut self, factor: u8) {
        self.stretch = factor;
    }

    /// The timeout for other members' responses, given the one for a calm shard within a data centre.
    pub(super) fn stretched(&self, nanos: u64, at: At<'_>) -> u64 {
        nanos.saturating_mul(self.stretch.into()) + at.liveness.round_trip_nanos() * 3 / 2
    }

    /// Its part in an election now.
    #[inline]
    #[must_use]
    pub fn campaign(&self) -> Campaign {
        match &self.role {
            Role::Following if self.has_deferred && !self.failed && !self.removed => {
                Campaign::Deferred { is_retry: self.attempts > 0 }
            }
            Role::Following => Campaign::Idle,
            Role::Leading(leadership) if leadership.serving => Campaign::Idle,
            _ => Campaign::Running,
        }
    }

    /// Whether this member may start an election. It must be a storage replica in the newest
    /// configuration, be listed in a chosen one (so that its number is unique), and have a complete
    /// state.
    pub(super) fn may_campaign(&self) -> bool {
        if planted::has(Bug::LogReplicaLeads) {
            return self.my_role().is_some() && self.was_member;
        }
        let is_forced = self.forced.is_some() && self.keeps_state();
        self.my_role().is_some_and(|role| role == MemberRole::Storage || is_forced)
            && self.was_member
            && !self.damaged
            && !self.stateless
            && self.applied >= self.trimmed
    }

    /// Delays this member's election, so that the successor of a leader transfer goes first.
    pub(super) fn yield_to_successor(&mut self, successor: MemberId, at: At<'_>) {
        self.handed = Some((successor, at.now + self.hand_over_nanos(at)));
        let retry_nanos = self.settings.election_retry_nanos + at.liveness.round_trip_nanos();
        self.election_at = Some(at.now + 2 * retry_nanos);
    }

    /// The timeout of a leader transfer, which takes up to three round trips.
    pub(super) fn hand_over_nanos(&self, at: At<'_>) -> u64 {
        self.settings.hand_over_nanos + 3 * at.liveness.round_trip_nanos()
    }

    /// Whether this member believes that the group has no working leader.
    fn misses_leader(&self, at: At<'_>) -> bool {
        let Some(leader) = self.leader else { return true };
        if self.is_relinquished(leader.ballot) {
            return true;
        }
        if at.liveness.heard_incarnation(leader.peer) > leader.incarnation {
            // The leader's process has restarted, so it no longer leads.
            return true;
        }
        let Some(known) = self.configurations.newest() else { return false };
        let mut peers = [Peer(0); super::membership::MEMBERS_MAX];
        let votes = known.configuration.votes();
        for (peer, member) in peers.iter_mut().zip(known.configuration.voters()) {
            *peer = member.peer;
        }
        at.liveness.suspects(leader.peer, &peers[..votes], at.now)
    }

    pub(super) fn spread(&self, at: At<'_>, nanos: u64) -> u64 {
        if nanos == 0 { 0 } else { at.random % nanos }
    }

    /// Advances the election: starts one when its timer is due, and continues one in progress.
    pub(super) fn settle_candidate(&mut self, at: At<'_>, effects: &mut Vec<Effect>) {
        if matches!(self.role, Role::Following) {
            self.consider_election(at, effects);
        }
        if matches!(self.role, Role::Canvassing(_)) {
            self.settle_canvass(at, effects);
        }
        if matches!(self.role, Role::Preparing(_)) {
            self.settle_candidacy(at, effects);
        }
        if matches!(self.role, Role::Learning(_)) {
            self.settle_learning(at, effects);
        }
    }

    fn consider_election(&mut self, at: At<'_>, effects: &mut Vec<Effect>) {
        self.has_deferred = false;
        if !self.misses_leader(at) {
            self.election_at = None;
            self.attempts = 0;
            return;
        }
        let may_campaign = self.may_campaign();
        if !may_campaign && self.abandoned == Ballot(0) {
            self.election_at = None;
            return;
        }
        let may_promise = self.may_promise(at.liveness.me(), at);
        if core::mem::take(&mut self.successor) && may_campaign && may_promise {
            return self.prepare(at, effects);
        }
        // A sole member has no competitors, so it needs no random delay.
        let nanos = if self.is_sole() { 0 } else { self.settings.election_spread_nanos };
        let spread = self.spread(at, nanos);
        let due = *self.election_at.get_or_insert(at.now + spread);
        if at.now < due {
            return;
        }
        if self.defers_elections && !self.is_sole() {
            self.has_deferred = true;
            return;
        }
        if self.abandoned > Ballot(0) {
            // Repeat the Relinquish: a member that missed it refuses all other candidates while
            // this shard is alive.
            let message = Message::Relinquish { ballot: self.abandoned, successor: None };
            self.ask_all(&message, &[], effects);
        }
        if !may_campaign || !may_promise {
            // A member that just restarted must wait anyway, and learns of any leader meanwhile.
            let waits = self.restarted && at.now < at.liveness.promises_from();
            let again = if waits {
                at.liveness.promises_from() + spread
            } else {
                at.now + self.next_attempt(at)
            };
            self.election_at = Some(again);
            return;
        }
        if self.forced.is_some() { self.prepare(at, effects) } else { self.canvass(at, effects) }
    }

    /// Counts an attempt, and returns how long to wait for its responses; see [`backoff`].
    fn next_attempt(&mut self, at: At<'_>) -> u64 {
        self.attempts = backoff::count(self.attempts);
        let nanos = backoff::wait_nanos(
            self.stretched(self.settings.election_retry_nanos, at),
            self.attempts,
        );
        nanos + self.spread(at, nanos)
    }

    /// Starts an election now, ignoring the timers. For models and operators.
    pub fn stand(&mut self, at: At<'_>, effects: &mut Vec<Effect>) {
        let stands = matches!(self.role, Role::Following | Role::Canvassing(_))
            && !self.failed
            && !self.removed
            && self.may_campaign();
        if stands && self.may_promise(at.liveness.me(), at) {
            self.prepare(at, effects);
            self.step(super::Input::Tick, at, effects);
        }
    }

    fn next_ballot(&self) -> Option<Ballot> {
        Some(self.ballot_for(self.find_member(self.id)?.number))
    }

    /// A ballot of `number` that is higher than any that this member has seen. This is the reserved
    /// ballot if that qualifies.
    pub(super) fn ballot_for(&self, number: MemberNumber) -> Ballot {
        let reserved = self.acceptor.reserved();
        let highest = self.highest_seen.max(self.acceptor.promised());
        if reserved > highest && reserved.number() == number {
            return reserved;
        }
        highest.max(reserved).above(number)
    }

    pub(super) fn ask_all(
        &self,
        message: &Message,
        except: &[MemberId],
        effects: &mut Vec<Effect>,
    ) {
        let mut asked = except.to_vec();
        for known in self.configurations.relevant() {
            for member in known.configuration.members() {
                if member.id != self.id && !asked.contains(&member.id) {
                    asked.push(member.id);
                    let message = message.clone();
                    effects.push(Effect::Send { to: member.id, message, last: Slot(0) });
                }
            }
        }
    }

    pub(super) fn configuration_slot(&self) -> Slot {
        self.configurations.active().map_or(Slot(0), |known| known.slot)
    }

    fn canvass(&mut self, at: At<'_>, effects: &mut Vec<Effect>) {
        let Some(ballot) = self.next_ballot() else { return };
        let (last, configuration_slot) =
            (self.acceptor.journal().last(), self.configuration_slot());
        let message = Message::Canvass { ballot, last, configuration_slot };
        self.ask_all(&message, &[], effects);
        let retry_at = at.now + self.next_attempt(at);
        let give_up_at = at.now + self.settings.give_up_nanos + at.liveness.round_trip_nanos();
        self.role = Role::Canvassing(Canvass { ballot, yes: vec![self.id], retry_at, give_up_at });
    }

    fn settle_canvass(&mut self, at: At<'_>, effects: &mut Vec<Effect>) {
        let Role::Canvassing(canvass) = &self.role else { return };
        if !self.may_campaign() || !self.misses_leader(at) || at.now >= canvass.give_up_at {
            // A new canvass must not start before this one's retry time.
            self.election_at = Some(canvass.retry_at);
            self.role = Role::Following;
            return;
        }
        let relevant = self.configurations.relevant();
        let agreed = relevant
            .iter()
            .all(|known| known.configuration.has_quorum(|member| canvass.yes.contains(&member.id)));
        if agreed && self.may_promise(at.liveness.me(), at) {
            self.prepare(at, effects);
        } else if at.now >= canvass.retry_at {
            let give_up_at = canvass.give_up_at;
            self.canvass(at, effects);
            if let Role::Canvassing(canvass) = &mut self.role {
                canvass.give_up_at = give_up_at;
            }
        }
    }

    /// Checks whether a candidate may proceed, and returns the refusal if not.
    fn check_candidate(
        &self,
        from: MemberId,
        ballot: Ballot,
        last: Slot,
        configuration_slot: Slot,
    ) -> Result<(), BallotRefusal> {
        // A new member without a configuration has accepted nothing, so it may promise.
        if let Some(known) = self.configurations.active()
            && known.configuration.find(from).is_none()
            && known.slot > configuration_slot
        {
            return Err(BallotRefusal::NotAMember { slot: known.slot });
        }
        if ballot < self.acceptor.promised() {
            return Err(BallotRefusal::Promised);
        }
        if self.gone() > last {
            return Err(BallotRefusal::TooFarBehind { trimmed: self.gone() });
        }
        Ok(())
    }

    #[allow(clippy::too_many_arguments)] // The message's fields and the step's circumstances.
    pub(super) fn on_canvass(
        &mut self,
        from: MemberId,
        peer: Peer,
        ballot: Ballot,
        last: Slot,
        configuration_slot: Slot,
        at: At<'_>,
        effects: &mut Vec<Effect>,
    ) {
        if let Err(reason) = self.check_candidate(from, ballot, last, configuration_slot) {
            return self.refuse(from, ballot, reason, effects);
        }
        let hears_leader = match &self.role {
            Role::Leading(_) => self.holds_lease(at),
            _ => {
                self.leader.is_some() && !self.misses_leader(at) && {
                    let leader = self.leader.expect("just looked");
                    leader.peer != peer && at.liveness.supports(leader.peer, at.now).is_some()
                }
            }
        };
        if hears_leader || !self.may_promise(peer, at) {
            return self.refuse(from, ballot, BallotRefusal::Supporting, effects);
        }
        let message = Message::CanvassAnswer { ballot };
        effects.push(Effect::Send { to: from, message, last: Slot(0) });
    }

    pub(super) fn on_canvass_answer(&mut self, from: MemberId, ballot: Ballot) {
        if let Role::Canvassing(canvass) = &mut self.role
            && canvass.ballot == ballot
            && !canvass.yes.contains(&from)
        {
            canvass.yes.push(from);
        }
    }

    fn prepare(&mut self, at: At<'_>, effects: &mut Vec<Effect>) {
        let Some(ballot) = self.next_ballot() else { return };
        self.role = Role::Following;
        self.leader = None;
        self.acceptor.promise(ballot, effects);
        self.highest_seen = ballot;
        self.own(self.id, at.liveness.me(), at);
        self.promise_due = Some((ballot, self.id));
        let retry_nanos = self.stretched(self.settings.election_retry_nanos, at);
        self.role = Role::Preparing(Candidacy {
            ballot,
            promises: Vec::new(),
            asked: Vec::new(),
            retry_at: at.now + retry_nanos,
            give_up_at: at.now
                + self.stretched(self.settings.give_up_nanos, at)
                + self.spread(at, retry_nanos),
        });
        if planted::has(Bug::PrepareUndurableBallot) {
            self.ask_promises(effects);
        }
    }

    /// Sends Prepare to every member that has not promised.
    fn ask_promises(&mut self, effects: &mut Vec<Effect>) {
        let Role::Preparing(candidacy) = &self.role else { return };
        if !candidacy.is_durable(self.id) && !planted::has(Bug::PrepareUndurableBallot) {
            return;
        }
        let message = Message::Prepare {
            ballot: candidacy.ballot,
            last: self.acceptor.journal().last(),
            configuration_slot: self.configuration_slot(),
        };
        let mut except: Vec<MemberId> = candidacy.promises.iter().map(|(id, _)| *id).collect();
        let revealed: Vec<MemberId> = candidacy
            .promises
            .iter()
            .flat_map(|(_, report)| &report.configurations)
            .flat_map(|known| known.configuration.members())
            .map(|member| member.id)
            .chain(self.survivors().unwrap_or_default().iter().copied())
            .collect();
        self.ask_all(&message, &except, effects);
        for known in self.configurations.relevant() {
            except.extend(known.configuration.members().iter().map(|member| member.id));
        }
        for id in revealed {
            if id != self.id && !except.contains(&id) {
                except.push(id);
                effects.push(Effect::Send { to: id, message: message.clone(), last: Slot(0) });
            }
        }
        let Role::Preparing(candidacy) = &mut self.role else { return };
        candidacy.asked = except;
    }

    #[allow(clippy::too_many_arguments)] // The message's fields and the step's circumstances.
    pub(super) fn on_prepare(
        &mut self,
        from: MemberId,
        peer: Peer,
        ballot: Ballot,
        last: Slot,
        configuration_slot: Slot,
        at: At<'_>,
        effects: &mut Vec<Effect>,
    ) {
        if let Err(reason) = self.check_candidate(from, ballot, last, configuration_slot) {
            return self.refuse(from, ballot, reason, effects);
        }
        self.highest_seen = self.highest_seen.max(ballot);
        if ballot == self.acceptor.promised() {
            let again = self.owner.member == Some(from) && self.acceptor.stream() != ballot;
            if again && !self.may_promise(peer, at) {
                // After a restart, the promise in the WAL may be only a reservation, so the lease
                // rules still apply.
                return self.refuse(from, ballot, BallotRefusal::Supporting, effects);
            }
            if again {
                self.owner.peer = Some(peer);
                self.owner.incarnation = at.liveness.heard_incarnation(peer);
                self.promise_due = Some((ballot, from));
            }
            return;
        }
        let serving = matches!(self.role, Role::Leading(_)) && self.holds_lease(at);
        if serving || !self.may_promise(peer, at) {
            return self.refuse(from, ballot, BallotRefusal::Supporting, effects);
        }
        self.step_down(effects);
        self.acceptor.promise(ballot, effects);
        self.own(from, peer, at);
        self.promise_due = Some((ballot, from));
        self.successor = false;
        // The candidate needs a round trip and a disk write. Starting an election meanwhile would
        // preempt it.
        let spread = self.spread(at, self.settings.election_spread_nanos);
        self.election_at =
            Some(at.now + self.stretched(self.settings.election_retry_nanos, at) + spread);
    }

    /// Sends the promise that has become durable, or counts it if this member is the candidate.
    pub(super) fn settle_promise(&mut self, at: At<'_>, effects: &mut Vec<Effect>) {
        let Some((ballot, to)) = self.promise_due else { return };
        if ballot < self.acceptor.promised() {
            self.promise_due = None;
            return;
        }
        if self.acceptor.promised_durable() < ballot {
            return;
        }
        self.promise_due = None;
        let epoch = self.owner.peer.filter(|_| to != self.id).and_then(|peer| self.bind(peer, at));
        let chosen = self.acceptor.chosen();
        let report = PromiseReport {
            epoch,
            chosen,
            chosen_origin: self.acceptor.origin(chosen).unwrap_or_default(),
            trimmed: self.gone(),
            runs: self.acceptor.journal().runs_after(chosen),
            configurations: self.configurations.relevant().to_vec(),
        };
        if to == self.id {
            self.on_promise(to, ballot, &report);
        } else {
            let message = Message::Promise { ballot, report: Box::new(report) };
            effects.push(Effect::Send { to, message, last: Slot(0) });
        }
    }

    pub(super) fn on_promise(&mut self, from: MemberId, ballot: Ballot, report: &PromiseReport) {
        if let Role::Preparing(candidacy) = &mut self.role
            && candidacy.ballot == ballot
            && candidacy.promises.iter().all(|(id, _)| *id != from)
        {
            candidacy.promises.push((from, report.clone()));
        }
    }

    pub(super) fn on_refused(
        &mut self,
        from: MemberId,
        ballot: Ballot,
        promised: Ballot,
        reason: BallotRefusal,
        at: At<'_>,
        effects: &mut Vec<Effect>,
    ) {
        if let Role::Leading(leadership) = &mut self.role
            && leadership.leaving.iter().any(|leaving| leaving.id == from)
        {
            // The sender was removed. If it has promised a higher ballot, stop sending to it, but
            // do not step down.
            let obeys = reason != BallotRefusal::Promised || promised <= leadership.ballot;
            return leadership.leaving.retain(|leaving| leaving.id != from || obeys);
        }
        self.highest_seen = self.highest_seen.max(promised);
        let asking = match &self.role {
            Role::Canvassing(canvass) => canvass.ballot == ballot,
            Role::Preparing(candidacy) => candidacy.ballot == ballot,
            Role::Learning(learning) => learning.ballot == ballot,
            Role::Leading(leadership) => leadership.ballot == ballot,
            Role::Following => false,
        };
        if !asking {
            return;
        }
        match reason {
            BallotRefusal::Promised if promised > ballot => self.back_off(at, effects),
            BallotRefusal::NotAMember { slot } if slot > self.configuration_slot() => {
                self.leave(slot, effects);
            }
            BallotRefusal::TooFarBehind { trimmed } => {
                effects.push(Effect::NeedsSnapshot { from, at_least: trimmed });
                self.back_off(at, effects);
            }
            BallotRefusal::Unconfigured => self.introduce(from),
            _ => {}
        }
    }

    /// Abandons this attempt, and schedules the next one after a random delay.
    pub(super) fn back_off(&mut self, at: At<'_>, effects: &mut Vec<Effect>) {
        self.step_down(effects);
        self.election_at = Some(at.now + self.next_attempt(at));
    }

    fn settle_candidacy(&mut self, at: At<'_>, effects: &mut Vec<Effect>) {
        let Role::Preparing(candidacy) = &self.role else { return };
        let promises = &candidacy.promises;
        // The newest configuration that any member knows to be chosen.
        let own = self.configurations.relevant();
        let told = promises.iter().filter_map(|(_, report)| report.configurations.first());
        let chosen = told.chain(own.first()).max_by_key(|known| known.slot);
        let chosen = *chosen.expect("a candidate has a configuration");
        if chosen.configuration.find(self.id).is_none() && chosen.slot > self.configuration_slot() {
            return self.leave(chosen.slot, effects);
        }
        let max_chosen = promises.iter().map(|(_, report)| report.chosen).max();
        let max_chosen = max_chosen.unwrap_or_default().max(self.acceptor.chosen());
        let revealed = promises.iter().flat_map(|(_, report)| &report.configurations).chain(own);
        let mut needed: Vec<ConfigurationAt> = vec![chosen];
        for known in revealed {
            // If a configuration's slot is known to be chosen with another value, that
            // configuration was never chosen.
            if known.slot > chosen.slot.max(max_chosen) && !needed.contains(known) {
                needed.push(*known);
            }
        }
        if planted::has(Bug::IgnoreRevealed) {
            needed = own[..1].to_vec();
        }
        let ignores_unknown = planted::has(Bug::IgnoreUnknownRange);
        // A configuration governs the slots after it, so a report counts only if none of those
        // undecided slots is corrupt.
        let knows = |report: &PromiseReport, from: Slot| {
            let decided = max_chosen.max(from);
            report.runs.iter().all(|run| !run.unknown || run.last <= decided)
        };
        let missing = usize::from(planted::has(Bug::PromiseQuorumTooSmall));
        // The own promise must be durable. Whether the own log is intact is checked with the other
        // reports.
        let own_promise = candidacy.is_durable(self.id);
        let promised = own_promise
            && needed.iter().all(|known| {
                let configuration = &known.configuration;
                let has_vote =
                    |id| configuration.find(id).is_some() && !configuration.is_learner(id);
                let votes = promises.iter().filter(|(id, _)| has_vote(*id));
                let knowing = votes
                    .clone()
                    .filter(|(_, report)| ignores_unknown || knows(report, known.slot));
                let quorum = configuration.quorum();
                // Any set of this many voters intersects every quorum.
                let enough = configuration.votes() + 1 - quorum;
                votes.count() + missing >= quorum && knowing.count() + missing >= enough
            });
        let unasked = own_promise
            && needed.iter().flat_map(|known| known.configuration.members()).any(|member| {
                member.id != self.id
                    && !candidacy.asked.contains(&member.id)
                    && promises.iter().all(|(id, _)| *id != member.id)
            });
        if self.forced.as_ref().map_or(promised, |it| own_promise && it.have_promised(promises)) {
            self.learn(max_chosen, at, effects);
        } else if at.now >= candidacy.give_up_at {
            self.back_off(at, effects);
        } else if at.now >= candidacy.retry_at || unasked {
            let retry_at = at.now + self.next_attempt(at);
            self.ask_promises(effects);
            if let Role::Preparing(candidacy) = &mut self.role {
                candidacy.retry_at = retry_at;
            }
        }
    }
}
