//! One request on its way: see the table in the module's docs.

use super::{Candidates, State, pause_nanos};
use crate::message::{ErrorCode, Kind};
use crate::planted::{self, Flaw};
use crate::time::Nanos;

/// So many answers "the leader is …" are followed at once, one after the other; members that send a
/// request in a circle are asked again after a pause.
const FOLLOWED_AT_ONCE: u32 = 3;
/// Until there is a connection to a leader that had failed and is back, if it is: nobody waits for it, because
/// members name a leader that has died until they know.
const RECONNECT_PAUSE_NANOS: u64 = 2 * Nanos::PER_MILLI;
/// Longer than nobody leads after a death: members that can be asked say so within that time, if there
/// are any.
const STRANGE_NANOS_MAX: u64 = Nanos::PER_SECOND;
/// Between two looks at nodes none of which can be asked.
const LOOK_NANOS: (u64, u64) = (2 * Nanos::PER_MILLI, 25 * Nanos::PER_MILLI);

/// Those who were told the same time come back one after the other: a little later, by a quarter of it at most.
const JITTER_NANOS_MAX: u64 = 100 * Nanos::PER_MILLI;

fn jitter(nanos: u64, random: u64) -> u64 {
    ((u128::from((nanos / 4).min(JITTER_NANOS_MAX)) * u128::from(random)) >> 64) as u64
}

/// For an answer to a write that was refused before: sent in the last moment, its outcome could not be
/// learned any more.
const ANSWER_NANOS_MIN: u64 = 5 * Nanos::PER_MILLI;

/// How patient a caller is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    /// How often a request is sent again that a node refused because it was busy.
    pub retries_max: u32,
    /// How often a request goes on to another node because the one asked does not lead, or stops.
    pub redirects_max: u32,
    /// A read whose answer was lost, or has not come at half time, is sent a second time.
    pub repeats_reads: bool,
    /// The first pause; each one after it is twice as long, half of it random.
    pub pause_nanos: u64,
    /// The longest at a busy node that names none.
    pub busy_pause_nanos_max: u64,
    /// The longest while a leader is looked for: a group without one has a new one well within a second.
    pub election_pause_nanos_max: u64,
}

impl Default for Policy {
    fn default() -> Policy {
        Policy {
            retries_max: 8,
            redirects_max: 256,
            repeats_reads: true,
            pause_nanos: 10 * Nanos::PER_MILLI,
            busy_pause_nanos_max: Nanos::PER_SECOND,
            election_pause_nanos_max: 100 * Nanos::PER_MILLI,
        }
    }
}

/// What to do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step<A> {
    /// Send the request there. What comes of it, other than an answer, is an [`Event`]; if nothing has
    /// come at `until`, that is [`Event::Late`].
    Send {
        /// To whom.
        to: A,
        /// Up to when.
        until: Nanos,
    },
    /// Do nothing for so long, then ask for the next step.
    Wait {
        /// From now on; it ends before the deadline.
        nanos: u64,
    },
    /// It is over without an answer.
    GiveUp(Reason<A>),
}

/// What became of a request that was sent, or should have been, if it was not answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event<A> {
    /// There was no connection and none could be made.
    Unreachable,
    /// The connection ended.
    Lost {
        /// Whether any of the request may have reached the node.
        sent: bool,
    },
    /// Its time was up.
    Late {
        /// Whether any of the request may have reached the node.
        sent: bool,
    },
    /// The node said why not.
    Refused(Refusal<A>),
}

/// A node's reason not to answer a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refusal<A> {
    /// Its name.
    pub code: ErrorCode,
    /// When it may help to try again.
    pub retry_after_nanos: Option<u64>,
    /// Who leads, according to whom was asked.
    pub leader: Option<A>,
}

/// Why a request ended without an answer. After [`Reason::Unknown`] a write may or may not have taken
/// effect; after every other reason it had none and never will.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reason<A> {
    /// The last refusal stands.
    Refused,
    /// A write may have reached a node, and there is no answer.
    Unknown,
    /// The connections of a read ended, each time after it was sent.
    Lost,
    /// The deadline came.
    Timeout,
    /// The deadline came and nobody could be reached, this one neither.
    Unreachable(A),
    /// No node has such a place.
    Nowhere,
}

/// What of a request decides where it may go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    /// It may change something, so its outcome matters when it is lost.
    pub writes: bool,
    /// Only the group's leader can answer it.
    pub needs_leader: bool,
    /// It names a partition, which a node may not know. The system group has none, and "unknown table"
    /// is its answer.
    pub names_partition: bool,
}

impl Request {
    /// Of this kind; `needs_leader` unless any member may answer.
    #[must_use]
    pub fn new(kind: Kind, needs_leader: bool) -> Request {
        // What is not known to be harmless writes.
        let reads = matches!(
            kind,
            Kind::Get
                | Kind::Query
                | Kind::Scan
                | Kind::BatchGet
                | Kind::DescribeTable
                | Kind::DescribeSettings
                | Kind::ListTables
                | Kind::DescribeNode
        );
        Request { writes: !reads, needs_leader, names_partition: !kind.is_about_tables() }
    }
}

/// See the module's docs. `A` names a place, as in [`Candidates::At`].
#[derive(Clone, Debug)]
pub struct Attempt<A> {
    request: Request,
    policy: Policy,
    deadline: Nanos,
    /// The number of the node to go on with.
    turn: usize,
    asked: Option<A>,
    /// The node asked last had a reason not to answer.
    was_refused: bool,
    /// A read that was sent once without an answer, and one that has had its half of the time.
    sent_before: bool,
    halved: bool,
    /// How often a node was busy.
    busy: u32,
    /// How often the request went on to another node, and how many pauses that took.
    redirects: u32,
    waits: u32,
    followed: u32,
    /// Nodes that do not know the partition, since one last did.
    strangers: Vec<A>,
    strange_since: Option<Nanos>,
}

impl<A: Clone + PartialEq> Attempt<A> {
    /// A request that must be over at `deadline`. Where no leader is known or needed, it begins with node
    /// number `turn`.
    #[must_use]
    pub fn new(request: Request, policy: Policy, deadline: Nanos, turn: usize) -> Attempt<A> {
        Attempt {
            request,
            policy,
            deadline,
            turn,
            asked: None,
            was_refused: false,
            sent_before: false,
            halved: false,
            busy: 0,
            redirects: 0,
            waits: 0,
            followed: 0,
            strangers: Vec::new(),
            strange_since: None,
        }
    }

    /// When it must be over.
    #[must_use]
    pub fn deadline(&self) -> Nanos {
        self.deadline
    }

    /// What to do at the beginning, and after a pause.
    pub fn next(&mut self, now: Nanos, known: &mut impl Candidates<At = A>) -> Step<A> {
        // A request that any replica may answer goes to the leader once one was named.
        // Other requests may remember one for the group that does not know this one's partition.
        if (self.request.needs_leader || self.redirects > 0)
            && let Some(leader) = known.leader().filter(|leader| !self.strangers.contains(leader))
        {
            if known.state(&leader) == State::Ready {
                return self.send(leader, now);
            }
            known.does_not_lead(&leader);
        }
        let count = known.count();
        let (mut again, mut soonest, mut dead) = (None, None, None);
        for nth in 0..count {
            let Some(at) = known.nth(self.turn.wrapping_add(nth) % count) else { continue };
            match known.state(&at) {
                State::Ready
                    if self.asked.as_ref() == Some(&at) || self.strangers.contains(&at) =>
                {
                    again = Some(at.clone());
                }
                State::Ready => return self.send(at, now),
                State::Resting { nanos } => {
                    soonest = Some(soonest.unwrap_or(nanos).min(nanos));
                }
                State::Due => known.wake(&at),
            }
            dead = Some(at);
        }
        known.search();
        if let Some(again) = again {
            return self.send(again, now);
        }
        let Some(dead) = dead else { return Step::GiveUp(Reason::Nowhere) };
        let nanos = soonest.unwrap_or(LOOK_NANOS.1).clamp(LOOK_NANOS.0, LOOK_NANOS.1);
        self.wait(nanos, now, Reason::Unreachable(dead))
    }

    /// What to do after `event` at `from`, whom it was to be sent to.
    pub fn failed(
        &mut self,
        from: A,
        event: Event<A>,
        now: Nanos,
        random: u64,
        known: &mut impl Candidates<At = A>,
    ) -> Step<A> {
        self.was_refused = matches!(event, Event::Refused(_));
        let step = match event {
            Event::Unreachable => {
                self.go_on(&from, known);
                (now >= self.deadline).then(|| Step::GiveUp(Reason::Unreachable(from.clone())))
            }
            Event::Lost { sent } => {
                self.go_on(&from, known);
                self.lost(sent)
            }
            Event::Late { sent } => self.late(sent),
            Event::Refused(refusal) => self.refused(&from, refusal, now, random, known),
        };
        self.asked = Some(from);
        step.unwrap_or_else(|| self.next(now, known))
    }

    /// `from` has answered.
    pub fn answered(&self, from: &A, known: &mut impl Candidates<At = A>) {
        if self.request.needs_leader {
            known.leads(from);
        }
    }

    fn send(&self, to: A, now: Nanos) -> Step<A> {
        let needed = if self.request.writes { ANSWER_NANOS_MIN } else { 1 };
        if self.was_refused && self.deadline.since(now) < needed {
            return Step::GiveUp(Reason::Refused);
        }
        if now >= self.deadline {
            return Step::GiveUp(Reason::Timeout);
        }
        let until = match self.is_last_try() {
            true => self.deadline,
            false => now + self.deadline.since(now) / 2,
        };
        Step::Send { to, until }
    }

    /// Whether there is none after it if no answer comes.
    fn is_last_try(&self) -> bool {
        self.request.writes || self.sent_before || self.halved || !self.policy.repeats_reads
    }

    /// Waits, unless that would take all the time there is.
    fn wait(&self, nanos: u64, now: Nanos, otherwise: Reason<A>) -> Step<A> {
        match nanos < self.deadline.since(now) {
            true => Step::Wait { nanos },
            false => Step::GiveUp(otherwise),
        }
    }

    // Of the following, None means: choose anew at once.

    fn lost(&mut self, sent: bool) -> Option<Step<A>> {
        if !sent {
            return None;
        }
        if self.request.writes && !planted::has(Flaw::RepeatLostWrite) {
            return Some(Step::GiveUp(Reason::Unknown));
        }
        if self.sent_before || !self.policy.repeats_reads {
            return Some(Step::GiveUp(Reason::Lost));
        }
        self.sent_before = true;
        None
    }

    fn late(&mut self, sent: bool) -> Option<Step<A>> {
        if sent && self.request.writes {
            return Some(Step::GiveUp(Reason::Unknown));
        }
        if self.is_last_try() {
            return Some(Step::GiveUp(Reason::Timeout));
        }
        // The same shard on another connection is as good as another node.
        (self.sent_before, self.halved) = (sent, true);
        None
    }

    fn refused(
        &mut self,
        from: &A,
        refusal: Refusal<A>,
        now: Nanos,
        random: u64,
        known: &mut impl Candidates<At = A>,
    ) -> Option<Step<A>> {
        let code = refusal.code;
        match code {
            // What comes next is for the leader that follows.
            ErrorCode::LeadershipLost | ErrorCode::ShardFailed if self.request.writes => {
                self.go_on(from, known);
                Some(Step::GiveUp(Reason::Unknown))
            }
            ErrorCode::NotLeader | ErrorCode::LeadershipLost => {
                self.redirected(from, refusal, now, random, known)
            }
            // The node cannot do it. Another one may; of replicas another may be fresher, and the leader is.
            ErrorCode::ShuttingDown | ErrorCode::ShardFailed | ErrorCode::TooStale => {
                match known.count() {
                    ..=1 => Some(Step::GiveUp(Reason::Refused)),
                    _ => self.redirected(from, refusal, now, random, known),
                }
            }
            // A newer description is ready for whoever asks, so no other node need say so.
            ErrorCode::WrongPartition if refusal.retry_after_nanos.is_some() => {
                Some(Step::GiveUp(Reason::Refused))
            }
            ErrorCode::UnknownTable | ErrorCode::WrongPartition if self.request.names_partition => {
                self.estranged(from, now, random, known)
            }
            _ => Some(self.busy(from, refusal, now, random, known)),
        }
    }

    /// The node is the right one. If it is only busy, it is asked again.
    fn busy(
        &mut self,
        from: &A,
        refusal: Refusal<A>,
        now: Nanos,
        random: u64,
        known: &mut impl Candidates<At = A>,
    ) -> Step<A> {
        let Policy { retries_max, pause_nanos: first, busy_pause_nanos_max, .. } = self.policy;
        let nanos = match refusal.retry_after_nanos {
            Some(nanos) => nanos + jitter(nanos, random),
            None if refusal.code == ErrorCode::Overloaded => {
                pause_nanos(first, busy_pause_nanos_max, self.busy + 1, random)
            }
            None => return Step::GiveUp(Reason::Refused),
        };
        if self.busy >= retries_max {
            return Step::GiveUp(Reason::Refused);
        }
        self.busy += 1;
        if self.request.needs_leader {
            known.leads(from);
        }
        self.wait(nanos, now, Reason::Refused)
    }

    /// The node has no member of the group, or the description is old. If no node knows the partition,
    /// it is the description; but those that do may be dead, and their successors on their way.
    fn estranged(
        &mut self,
        from: &A,
        now: Nanos,
        random: u64,
        known: &mut impl Candidates<At = A>,
    ) -> Option<Step<A>> {
        self.go_on(from, known);
        let again = self.strangers.contains(from);
        if !again {
            self.strangers.push(from.clone());
        }
        let since = *self.strange_since.get_or_insert(now);
        if self.strangers.len() >= known.count() || now.since(since) >= STRANGE_NANOS_MAX {
            return Some(Step::GiveUp(Reason::Refused));
        }
        if !again {
            return None;
        }
        let nanos = self.election_pause(random);
        Some(self.wait(nanos, now, Reason::Refused))
    }

    /// Another one leads, perhaps a named one.
    fn redirected(
        &mut self,
        from: &A,
        refusal: Refusal<A>,
        now: Nanos,
        random: u64,
        known: &mut impl Candidates<At = A>,
    ) -> Option<Step<A>> {
        self.strangers.clear();
        self.strange_since = None;
        self.go_on(from, known);
        self.redirects = self.redirects.saturating_add(1);
        if self.redirects > self.policy.redirects_max {
            return Some(Step::GiveUp(Reason::Refused));
        }
        let mut is_back = false;
        if let Some(leader) = refusal.leader.filter(|leader| leader != from) {
            match known.state(&leader) {
                State::Ready => {
                    known.leads(&leader);
                    self.followed += 1;
                    if self.followed <= FOLLOWED_AT_ONCE {
                        // What is remembered may be another one at once: partitions that a description shows as
                        // one have several leaders.
                        return Some(self.send(leader, now));
                    }
                }
                State::Due => {
                    known.wake(&leader);
                    is_back = true;
                }
                State::Resting { .. } => {}
            }
        }
        self.followed = 0;
        // Soon at first, because a hand-over takes milliseconds; then as often as the member wishes.
        let pause = self.election_pause(random);
        let pause = if is_back { RECONNECT_PAUSE_NANOS } else { pause };
        let nanos = refusal.retry_after_nanos.map_or(pause, |wish| wish.min(pause));
        Some(self.wait(nanos, now, Reason::Refused))
    }

    fn election_pause(&mut self, random: u64) -> u64 {
        let Policy { pause_nanos: first, election_pause_nanos_max: longest, .. } = self.policy;
        self.waits = self.waits.saturating_add(1);
        pause_nanos(first, longest, self.waits, random)
    }

    /// `from` was not the right one.
    fn go_on(&mut self, from: &A, known: &mut impl Candidates<At = A>) {
        known.does_not_lead(from);
        self.turn = self.turn.wrapping_add(1);
    }
}
