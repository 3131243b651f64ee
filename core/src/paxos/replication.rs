//! Log replication: what the leader sends to each member, and what it tracks about each.
//!
//! ```text
//!     durable            next                         last
//!   ─────┤    in flight   ├──── to be sent ─────────────┤     one window per member, in slots and
//!        │                │                                   bytes; go back to `durable` if silent
//! ```
//!
//! **Gaps.** A live member that missed an entry reports the gap in response to every later message:
//!
//! ```text
//!     sent         10 11 12 13 14 15          10..=15
//!     arrives         11 12 13 14 15          10..=15        (10 was lost)
//!     answered        9! 9! 9! 9! 9!   ...... 15             9!: a gap, 9 is held
//!     on 9!           └ sent again from 10; the other four were answered before that arrived
//! ```
//!
//! A response does not identify its request, but each message gets at most one. After a resend, the
//! leader therefore ignores as many gap reports as it had messages in flight, provided that they
//! report no progress. The window is then resent once per loss, not once per later message. If the
//! resend is lost too, the next report reveals that. If some of the ignored reports were lost as
//! well, a report after [`super::Settings::resend_nanos`] reveals it.
//!
//! **Silence.** If a live member acknowledges nothing for that long, the leader first asks what it
//! misses, because it may have everything and be waiting for its disk or for space. If the member
//! does not answer, the leader resends everything, with backoff ([`super::backoff`]). A member whose
//! shard is not heard gets nothing beyond its window until the shard is heard again. Once all
//! members have confirmed the leader's watermark, the group is idle and has no timer.
//!
//! **Announcing the watermark.** The watermark advances once more after the last acknowledgement.
//! Members need not answer that announcement, because the next entry's acknowledgement confirms it.
//! A write in a group of three therefore costs six messages instead of eight. If no entry follows
//! within the longest backoff, the leader asks for confirmation, and the write costs ten. The
//! scheme thus wins from two writes per second on. The leader asks immediately if something depends
//! on the response: a lease's support, a new trim slot, or a member's removal.
//!
//! **Trimming continues while the group is idle**, because full logs may be the reason that it is
//! idle. A member reports each new checkpoint, and the leader announces each new trim slot, even if
//! no other message is due. The leader repeats its announcement until it is answered.
//!
//! **Slots that the leader cannot read**, because its log is corrupt, are treated as trimmed:
//! members that need them get a snapshot.
//!
//! **A removed member** gets the entries and the watermark up to its removal, at the normal pace.
//! It gets nothing later and no trim slot, so it keeps its log. If it needs trimmed entries, it
//! gets the configuration instead. The leader stops when the member confirms that watermark or
//! refuses. It also stops when the member is silent at the longest backoff, or its shard is silent,
//! because a member that knows of its removal no longer responds. All this starts only once a
//! quorum of the others knows of the change. A member that knows of its removal answers no
//! candidate, and if the leader died earlier, members that do not know of the change could need its
//! promise.

use super::backoff;
use super::effect::Effect;
use super::input::At;
use super::membership::{Member, MemberId, MemberRole};
use super::message::{Message, PromiseReport};
use super::replica::{Replica, Role};
use super::settings::Settings;
use crate::ids::Slot;
use crate::liveness::{Epoch, Peer};
use crate::planted::{self, Bug};
use crate::time::Nanos;

/// What the leader knows of another member.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Progress {
    pub(super) id: MemberId,
    pub(super) peer: Peer,
    /// The slot of the entry that removed the member, once that is chosen. The member gets no later
    /// entry.
    removed_at: Option<Slot>,
    /// The next slot to send.
    next: Slot,
    /// The last slot acknowledged under this ballot.
    pub(super) durable: Slot,
    /// The chosen watermark that the member has reported.
    pub(super) chosen: Slot,
    /// The chosen watermark that was sent to the member.
    told: Slot,
    /// The trim slot that was sent to the member.
    told_trim: Slot,
    pub(super) applied: Slot,
    pub(super) checkpoint: Slot,
    in_flight_bytes: u64,
    in_flight_messages: u64,
    missed: Option<Missed>,
    /// The epoch of the member's support that this ballot's lease may count.
    pub(super) bound: Option<Epoch>,
    /// The epoch, if any, under which this shard has supported the member's shard since the member
    /// was last asked. The outer None means that it was not checked yet.
    supported: Option<Option<Epoch>>,
    /// The member has not answered this leader yet, or must confirm its support.
    ask: bool,
    /// Whether `next` is based on the member's own report, to this leader or in its promise.
    probed: bool,
    /// The member's shard is silent: nothing is sent until it is heard.
    parked: bool,
    /// The member knows nothing of its group yet.
    introduce: bool,
    pub(super) resend_at: Option<Nanos>,
    /// The leader has asked what the member misses, without a response so far. Also set when the
    /// connection broke, which makes asking unnecessary.
    inquired: bool,
    /// Resends since the member's last response.
    resends: u8,
}

/// A resend after the member reported a gap.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Missed {
    /// Everything after this slot was resent.
    after: Slot,
    /// How many more reports of this gap are responses to messages from before the resend.
    older_answers: u64,
    /// After this time, no report is attributed to an earlier message.
    until: Nanos,
}

impl Progress {
    /// The initial progress of a member, from its promise if it sent one.
    pub(super) fn new(member: &Member, report: Option<&PromiseReport>, chosen: Slot) -> Progress {
        // A member durably holds everything that it knows to be chosen.
        let durable = report.map_or(Slot(0), |report| report.chosen);
        Progress {
            id: member.id,
            peer: member.peer,
            removed_at: None,
            next: report.map_or(chosen, |report| report.chosen).next(),
            durable,
            chosen: durable,
            told: durable,
            told_trim: Slot(0),
            applied: Slot(0),
            checkpoint: Slot(0),
            in_flight_bytes: 0,
            in_flight_messages: 0,
            missed: None,
            bound: report.and_then(|report| report.epoch),
            supported: None,
            ask: true,
            probed: report.is_some(),
            parked: false,
            introduce: false,
            resend_at: None,
            inquired: false,
            resends: 0,
        }
    }

    /// Whether this progress is based on the member's own report.
    pub(super) fn has_answered(&self) -> bool {
        self.probed
    }

    /// Marks the member as removed by the chosen entry at this slot.
    pub(super) fn leaves(mut self, removed_at: Option<Slot>) -> Progress {
        self.removed_at = removed_at;
        self
    }

    /// Whether the member may be told of its removal, given that a quorum knows the slots up to
    /// `known_slot` to be chosen.
    pub(super) fn may_notify_of_removal(&self, known_slot: Slot) -> bool {
        self.removed_at <= Some(known_slot)
    }

    fn in_flight(&self) -> u64 {
        if self.probed { (self.next.0 - 1).saturating_sub(self.durable.0) } else { 0 }
    }

    /// Scales the bytes and messages in flight to the slots that remain of `before`.
    fn leave_in_flight(&mut self, before: u64) {
        let after = self.in_flight();
        self.in_flight_bytes = share(self.in_flight_bytes, after, before);
        self.in_flight_messages = share(self.in_flight_messages, after, before);
    }

    /// Sends or resends everything after `held`.
    fn send_from(&mut self, held: Slot) {
        self.next = held.next();
        self.in_flight_bytes = 0;
        self.in_flight_messages = 0;
    }

    /// Handles a reported gap after `held`. Resends, unless the report answers a message from
    /// before the last resend.
    fn send_missed(&mut self, held: Slot, now: Nanos, resend_nanos: u64) {
        if let Some(missed) = &mut self.missed
            && held <= missed.after
            && missed.older_answers > 0
            && now < missed.until
        {
            missed.older_answers -= 1;
            return;
        }
        // Exclude two messages: the lost one, and the one that this report answers.
        let behind = (self.next.0 - 1).saturating_sub(held.0);
        let older_answers =
            share(self.in_flight_messages, behind, self.in_flight()).saturating_sub(2);
        self.missed = Some(Missed { after: held, older_answers, until: now + resend_nanos });
        self.send_from(held);
    }

    fn go_back(&mut self) {
        if self.probed {
            self.next = self.durable.next();
        }
        self.in_flight_bytes = 0;
        self.in_flight_messages = 0;
        self.missed = None;
        self.told = self.chosen;
        // Members do not acknowledge the trim slot, so send it again.
        self.told_trim = Slot(0);
        self.ask = true;
    }

    /// Whether the next announcement requests a response.
    fn asks(&self) -> bool {
        self.ask || self.removed_at.is_some()
    }

    /// Whether the member has acknowledged everything that it was sent, and has not been asked for
    /// a response since.
    fn was_only_told(&self, trimmed: Slot) -> bool {
        let reached = self.probed && self.in_flight() == 0 && self.next > trimmed;
        reached && !self.introduce && !self.asks()
    }

    fn waits(&self, chosen: Slot) -> bool {
        self.in_flight() > 0 || self.chosen < chosen || self.ask || self.introduce
    }
}

/// `whole`, scaled from `before` slots to `after` slots.
fn share(whole: u64, after: u64, before: u64) -> u64 {
    (u128::from(whole) * u128::from(after.min(before)) / u128::from(before.max(1))) as u64
}

impl Replica {
    /// Schedules sending the configuration to a new member that asked for it.
    pub(super) fn introduce(&mut self, id: MemberId) {
        if let Role::Leading(leadership) = &mut self.role
            && let Some(progress) = leadership.sent_to_mut(id)
        {
            progress.introduce = true;
            progress.resend_at = None;
        }
    }

    pub(super) fn on_accepted(&mut self, from: MemberId, message: &Message, at: At<'_>) {
        let &Message::Accepted {
            ballot,
            held,
            durable,
            chosen,
            applied,
            checkpoint,
            gap,
            epoch,
            ..
        } = message
        else {
            return;
        };
        let last = self.acceptor.stream_slot();
        let stale = !planted::has(Bug::CountStaleAcknowledgement);
        let resend_nanos = self.settings.resend_nanos + at.liveness.round_trip_nanos() * 3 / 2;
        let Role::Leading(leadership) = &mut self.role else { return };
        if ballot > leadership.ballot || (ballot < leadership.ballot && stale) {
            return;
        }
        if ballot == leadership.ballot && (durable > last || held > last || durable > held) {
            // The member acknowledges slots that were never sent.
            self.protocol_errors += 1;
            return;
        }
        let current = ballot == leadership.ballot;
        let Some(progress) = leadership.sent_to_mut(from) else { return };
        if !progress.probed && current {
            progress.probed = true;
            // The member may have been probed more than once, and then repeats this response.
            let older_answers = progress.in_flight_messages.saturating_sub(1);
            let until = at.now + resend_nanos;
            progress.missed = Some(Missed { after: held, older_answers, until });
            progress.send_from(held);
        }
        if durable > progress.durable {
            let before = progress.in_flight();
            progress.durable = durable.min(last);
            progress.next = progress.next.max(progress.durable.next());
            progress.leave_in_flight(before);
            progress.resend_at = None;
        }
        if gap && current && held.next() < progress.next {
            // The entries were lost in transit, or the member's log was corrupted after it
            // acknowledged them. Its lower claim now counts. If this message is merely late, the
            // member acknowledges the entries again.
            progress.send_missed(held, at.now, resend_nanos);
            progress.durable = progress.durable.min(held);
        }
        progress.chosen = progress.chosen.max(chosen);
        // 0 means that the member keeps no state, or has dropped it.
        let keeps = applied > Slot(0);
        progress.applied = if keeps { progress.applied.max(applied) } else { Slot(0) };
        // A corrupt state also reports 0, so that its checkpoint allows no trimming.
        progress.checkpoint =
            if checkpoint > Slot(0) { progress.checkpoint.max(checkpoint) } else { Slot(0) };
        progress.ask = false;
        progress.introduce = false;
        progress.parked = false;
        progress.inquired = false;
        progress.resends = 0;
        if current {
            progress.bound = progress.bound.max(epoch);
        }
    }

    /// Handles a new connection to `peer`. The next [`super::Input::Tick`] resends what the old
    /// connection lost. This is urgent, because the follower's shard hears this one immediately,
    /// and then considers its own state up to date.
    pub fn reconnected(&mut self, peer: Peer) {
        let Role::Leading(leadership) = &mut self.role else { return };
        let sent_to = leadership.progress.iter_mut().chain(&mut leadership.leaving);
        for progress in sent_to.filter(|progress| progress.peer == peer) {
            if progress.resend_at.is_some() {
                (progress.resend_at, progress.resends) = (Some(Nanos(0)), 0);
                progress.inquired = true;
            }
        }
    }

    /// Sends each member whatever is due.
    pub(super) fn replicate(&mut self, at: At<'_>, effects: &mut Vec<Effect>) {
        let chosen = self.acceptor.chosen();
        let Role::Leading(leadership) = &mut self.role else { return };
        if let (false, Some(in_force)) =
            (leadership.leaving.is_empty(), self.configurations.relevant().first())
        {
            let known = |member: &Member| match leadership.progress(member.id) {
                Some(progress) => progress.chosen,
                None => chosen,
            };
            leadership.known_slot = in_force.configuration.quorum_value(known);
        }
        let known_slot = leadership.known_slot;
        let mut progresses = core::mem::take(&mut leadership.progress);
        let mut leaving = core::mem::take(&mut leadership.leaving);
        let is_waited_for =
            leaving.iter().any(|progress| !progress.may_notify_of_removal(known_slot));
        for progress in &mut progresses {
            progress.ask |= is_waited_for && progress.chosen < chosen;
            self.replicate_to(progress, at, effects);
        }
        leaving.retain_mut(|progress| {
            if !progress.may_notify_of_removal(known_slot) {
                return true;
            }
            let told = Some(progress.chosen) >= progress.removed_at;
            if !told {
                self.replicate_to(progress, at, effects);
            }
            !told && !progress.parked
        });
        let Role::Leading(leadership) = &mut self.role else { return };
        (leadership.progress, leadership.leaving) = (progresses, leaving);
    }

    /// The limits for this member: the last slot to send, the chosen watermark to announce, and the
    /// trim slot.
    fn bounds(&self, progress: &Progress) -> (Slot, Slot, Slot) {
        match progress.removed_at {
            Some(slot) => (slot, slot, Slot(0)),
            None => (self.acceptor.stream_slot(), self.acceptor.chosen(), self.may_trim),
        }
    }

    fn replicate_to(&self, progress: &mut Progress, at: At<'_>, effects: &mut Vec<Effect>) {
        let (_, chosen, trim) = self.bounds(progress);
        let leaves = progress.removed_at.is_some();
        let granted = at.liveness.granted(progress.peer).filter(|(_, until)| at.now < *until);
        if progress.parked {
            if granted.is_none() {
                return;
            }
            progress.parked = false;
            progress.go_back();
        }
        let gone = self.unavailable_for(progress);
        let was_only_told = progress.was_only_told(gone);
        if granted.is_some_and(|(epoch, _)| progress.bound < Some(epoch)) {
            // The support has expired since. This group needs one round before the support counts
            // again.
            progress.ask = true;
        }
        let supports = at.liveness.supports(progress.peer, at.now);
        if supports > *progress.supported.get_or_insert(supports) {
            // The member's shard was not heard for a while, so the member cannot know that it still
            // belongs to the group.
            progress.supported = Some(supports);
            progress.ask = true;
        }
        let is_late = progress.resend_at.is_some_and(|resend_at| at.now >= resend_at);
        let due = is_late && progress.waits(chosen);
        let given_up = leaves && backoff::is_slowest(progress.resends);
        if due && (granted.is_none() || given_up) {
            progress.parked = true;
            progress.resend_at = None;
            return;
        }
        let inquires = due && progress.probed && progress.in_flight() > 0 && !progress.inquired;
        if inquires {
            (progress.inquired, progress.ask) = (true, true);
        } else if due {
            progress.resends = backoff::count(progress.resends);
            progress.go_back();
        }
        let fresh = due || was_only_told || progress.resend_at.is_none();
        // Only a message that expects a response restarts the timer.
        let mut sent = false;
        if progress.introduce || (progress.probed && progress.next <= gone) {
            if fresh {
                if progress.probed && !progress.introduce && progress.told_trim < trim {
                    // A storage replica uses the trim slot to decide whether the group still needs
                    // its state.
                    self.send_chosen(progress, effects);
                }
                self.send_trimmed(progress, effects);
                sent = true;
            }
        } else {
            while progress.probed && self.send_entries(progress, effects) {
                sent = true;
            }
            let news = progress.told_trim < trim;
            progress.ask |= news && !sent;
            // An announcement must not postpone the timer while a response is already due.
            let asks_anew = inquires || (!sent && fresh && progress.asks());
            if asks_anew || (!sent && (news || progress.told < chosen)) {
                self.send_chosen(progress, effects);
                sent |= asks_anew;
            }
        }
        if !progress.waits(chosen) {
            progress.resend_at = None;
        } else if sent || progress.resend_at.is_none() {
            let only_told = progress.was_only_told(gone);
            // An answered inquiry never backs off. Thousands of them would delay the WAL reads that
            // their members wait for.
            let is_patient = only_told || (inquires && self.stretch > 1);
            let attempts = if is_patient { backoff::SLOWEST } else { progress.resends };
            let wait_nanos = backoff::wait_nanos(self.settings.resend_nanos, attempts);
            progress.resend_at = Some(at.now + self.stretched(wait_nanos, at));
        }
    }

    /// The last slot that this log cannot supply to the member. For a storage replica this includes
    /// unreadable slots, because it keeps its own log until it has a snapshot. A log replica would
    /// restart its log immediately, and must not drop more than the others (**Rule (trimming)**).
    fn unavailable_for(&self, progress: &Progress) -> Slot {
        if progress.introduce && self.is_stand_in(progress.id) {
            // It is unlikely to ever need the data, so it skips what two checkpoints have.
            return self.may_trim.max(self.trimmed);
        }
        let gone = self.gone();
        if gone == self.trimmed {
            return gone;
        }
        let member = self.find_member(progress.id);
        let keeps_state = member.is_some_and(|member| member.role == MemberRole::Storage);
        if keeps_state { gone } else { gone.min(self.may_trim.max(self.trimmed)) }
    }

    /// Whether the member is a log replica that votes in place of an absent member, which is listed as a learner.
    fn is_stand_in(&self, id: MemberId) -> bool {
        self.configurations.relevant().last().is_some_and(|newest| {
            let configuration = &newest.configuration;
            let is_it = |voter: &Member| voter.id == id && voter.role == MemberRole::Log;
            configuration.members().len() > configuration.votes()
                && configuration.voters().any(is_it)
        })
    }

    /// Sends the next range, if the windows allow one.
    fn send_entries(&self, progress: &mut Progress, effects: &mut Vec<Effect>) -> bool {
        let Settings { peer_window_slots, peer_window_bytes, .. } = self.settings;
        let (end, chosen, trim) = self.bounds(progress);
        if progress.next > end || progress.in_flight_bytes >= peer_window_bytes {
            return false;
        }
        let catches_up = self.held(progress.next).is_none();
        let (window, batch) = if catches_up {
            (self.settings.catch_up_window_slots, self.settings.catch_up_slots)
        } else {
            (peer_window_slots, self.settings.batch_slots)
        };
        let room = window.saturating_sub(progress.in_flight()).min(batch);
        if room == 0 {
            return false;
        }
        let first = progress.next;
        let mut last = first;
        let mut bytes = self.held(first).map_or(0, |held| u64::from(held.bytes));
        while last < end && last.0 - first.0 + 1 < room {
            let next = self.held(last.next());
            bytes += next.map_or(0, |held| u64::from(held.bytes));
            if bytes > self.settings.batch_bytes || next.is_none() != catches_up {
                break;
            }
            last = last.next();
        }
        let message = Message::Accept { ballot: self.acceptor.stream(), first, chosen, trim };
        effects.push(Effect::Send { to: progress.id, message, last });
        progress.next = last.next();
        (progress.told, progress.told_trim) = (chosen, trim);
        progress.in_flight_bytes += bytes;
        progress.in_flight_messages += 1;
        true
    }

    fn send_chosen(&self, progress: &mut Progress, effects: &mut Vec<Effect>) {
        let (ballot, (end, chosen, trim)) = (self.acceptor.stream(), self.bounds(progress));
        // Report the last slot sent, not the last proposed, so that the member sees no false gap.
        // Report at least its chosen slot: after a crash, it may take this for a new leader's first
        // message (`contradiction`).
        let sent = Slot(progress.next.0 - 1).max(progress.chosen);
        let last = if progress.probed { sent.min(end) } else { end };
        let message = Message::Chosen { ballot, chosen, last, trim, ask: progress.asks() };
        (progress.told, progress.told_trim) = (chosen, trim);
        if !progress.probed || progress.in_flight() > 0 {
            // The response may report a gap, so count this message as in flight.
            progress.in_flight_messages += 1;
        }
        effects.push(Effect::Send { to: progress.id, message, last: Slot(0) });
    }

    fn send_trimmed(&self, progress: &mut Progress, effects: &mut Vec<Effect>) {
        // A removed member gets the configuration that excludes it, and needs no log or snapshot.
        let base = self.unavailable_for(progress).max(progress.removed_at.unwrap_or_default());
        let Some(&configuration) = self.configurations.after(base) else { return };
        let (ballot, configuration) = (self.acceptor.stream(), Box::new(configuration));
        let lineage = Box::default();
        let message = Message::Trimmed { ballot, base, configuration, lineage };
        effects.push(Effect::Send { to: progress.id, message, last: Slot(0) });
    }
}
