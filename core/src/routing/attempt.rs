//! The retry state machine of one request. The table in the [parent module](super) describes its
//! decisions.

use super::{Candidates, State, pause_nanos};
use crate::message::{ErrorCode, Kind};
use crate::planted::{self, Bug};
use crate::time::Nanos;

/// How many consecutive leader redirects are followed immediately. After that the request pauses,
/// in case members redirect in a circle.
const FOLLOWED_AT_ONCE: u32 = 3;
/// The pause while reconnecting to a named leader that had failed. The request does not wait for
/// the connection itself, because members keep naming a dead leader until they detect its death.
const RECONNECT_PAUSE_NANOS: u64 = 2 * Nanos::PER_MILLI;
/// How long to keep trying while all reachable nodes say that they do not know the partition. This
/// exceeds a failover, so any surviving member would have responded by then.
const UNKNOWN_PARTITION_NANOS_MAX: u64 = Nanos::PER_SECOND;
/// The shortest and the longest pause between checks while no node is reachable.
const POLL_NANOS: (u64, u64) = (2 * Nanos::PER_MILLI, 25 * Nanos::PER_MILLI);

/// Clients that were told the same retry time add up to a quarter of it as jitter, but at most this
/// much.
const JITTER_NANOS_MAX: u64 = 100 * Nanos::PER_MILLI;

fn jitter(nanos: u64, random: u64) -> u64 {
    ((u128::from((nanos / 4).min(JITTER_NANOS_MAX)) * u128::from(random)) >> 64) as u64
}

/// A write that was refused is resent only if at least this much time remains. Sent any later, its
/// outcome would be unknown.
const ANSWER_NANOS_MIN: u64 = 5 * Nanos::PER_MILLI;

/// A caller's retry limits and backoff.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    /// The most retries of a request that a busy node refused.
    pub retries_max: u32,
    /// The most redirects of a request because a node is not the leader, or is shutting down.
    pub redirects_max: u32,
    /// Whether a read is sent a second time if its response is lost, or has not arrived by half of
    /// the timeout.
    pub repeats_reads: bool,
    /// The first backoff pause. Each later pause is twice as long, and half of each is random.
    pub pause_nanos: u64,
    /// The longest pause for a busy node that advises no retry time.
    pub busy_pause_nanos_max: u64,
    /// The longest pause while looking for a leader. A group elects one in well under a second.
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
    /// Send the request to `to`. Report any result other than a response as an [`Event`], and
    /// report [`Event::Late`] if nothing has arrived by `until`.
    Send {
        /// The destination.
        to: A,
        /// When to stop waiting.
        until: Nanos,
    },
    /// Wait, then ask for the next step.
    Wait {
        /// The duration, which ends before the deadline.
        nanos: u64,
    },
    /// The request has failed.
    GiveUp(Reason<A>),
}

/// Why a send produced no successful response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event<A> {
    /// There was no connection and none could be made.
    Unreachable,
    /// The connection ended.
    Lost {
        /// Whether any of the request may have reached the node.
        sent: bool,
    },
    /// The wait timed out.
    Late {
        /// Whether any of the request may have reached the node.
        sent: bool,
    },
    /// The node refused the request.
    Refused(NodeRefusal<A>),
}

/// A node's refusal of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeRefusal<A> {
    /// The error code.
    pub code: ErrorCode,
    /// The advised delay before a retry.
    pub retry_after_nanos: Option<u64>,
    /// The leader, according to the refusing node.
    pub leader: Option<A>,
}

/// Why a request failed. After [`Reason::Unknown`], a write may or may not have taken effect. After
/// every other reason, it had no effect and never will.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reason<A> {
    /// The last refusal is final.
    Refused,
    /// A write may have reached a node, and no response arrived.
    Unknown,
    /// The connection closed after each send of a read.
    Lost,
    /// The deadline passed.
    Timeout,
    /// The deadline passed and no node was reachable, including this one.
    Unreachable(A),
    /// No node has an address for the requested shard.
    Nowhere,
}

/// The properties of a request that decide how it is routed and retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    /// The request may change data, so a lost response leaves its outcome unknown.
    pub writes: bool,
    /// Only the group's leader can answer it.
    pub needs_leader: bool,
    /// The request names a partition, which a node may not know. Requests to the system group name
    /// none, so "unknown table" is a final response to them.
    pub names_partition: bool,
}

impl Request {
    /// A request of this kind. `needs_leader` is false if any member may answer.
    #[must_use]
    pub fn new(kind: Kind, needs_leader: bool) -> Request {
        // Any kind that is not known to be read-only counts as a write.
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

/// The routing and retry state of one request. `A` is the caller's address type, as in
/// [`Candidates::At`].
#[derive(Clone, Debug)]
pub struct Attempt<A> {
    request: Request,
    policy: Policy,
    deadline: Nanos,
    /// The index of the next node to try.
    turn: usize,
    asked: Option<A>,
    /// The last node refused the request.
    was_refused: bool,
    /// Whether a read was already sent once without a response, and whether it has used its
    /// half-time resend.
    sent_before: bool,
    halved: bool,
    /// How often a node was busy.
    busy: u32,
    /// How often the request was redirected, and how many pauses that took.
    redirects: u32,
    waits: u32,
    followed: u32,
    /// The nodes that reported not to know the partition, since a node last did know it.
    unaware_nodes: Vec<A>,
    strange_since: Option<Nanos>,
}

impl<A: Clone + PartialEq> Attempt<A> {
    /// A request that must finish by `deadline`. If no leader is known or needed, it starts at node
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
            unaware_nodes: Vec::new(),
            strange_since: None,
        }
    }

    /// The request's deadline.
    #[must_use]
    pub fn deadline(&self) -> Nanos {
        self.deadline
    }

    /// The first step, or the step after a pause.
    pub fn next(&mut self, now: Nanos, known: &mut impl Candidates<At = A>) -> Step<A> {
        // A request that any replica may answer goes to the leader only after a redirect. Skip a
        // remembered leader that does not know this partition: another request may have recorded
        // it.
        if (self.request.needs_leader || self.redirects > 0)
            && let Some(leader) =
                known.leader().filter(|leader| !self.unaware_nodes.contains(leader))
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
                    if self.asked.as_ref() == Some(&at) || self.unaware_nodes.contains(&at) =>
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
        let nanos = soonest.unwrap_or(POLL_NANOS.1).clamp(POLL_NANOS.0, POLL_NANOS.1);
        self.wait(nanos, now, Reason::Unreachable(dead))
    }

    /// The step after sending to `from` ended in `event`.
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
                self.next_node(&from, known);
                (now >= self.deadline).then(|| Step::GiveUp(Reason::Unreachable(from.clone())))
            }
            Event::Lost { sent } => {
                self.next_node(&from, known);
                self.lost(sent)
            }
            Event::Late { sent } => self.late(sent),
            Event::Refused(refusal) => self.refused(&from, refusal, now, random, known),
        };
        self.asked = Some(from);
        step.unwrap_or_else(|| self.next(now, known))
    }

    /// Records that `from` responded successfully.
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

    /// Whether no further send follows if this one gets no response.
    fn is_last_try(&self) -> bool {
        self.request.writes || self.sent_before || self.halved || !self.policy.repeats_reads
    }

    /// Waits for `nanos`, or gives up with `otherwise` if that would reach the deadline.
    fn wait(&self, nanos: u64, now: Nanos, otherwise: Reason<A>) -> Step<A> {
        match nanos < self.deadline.since(now) {
            true => Step::Wait { nanos },
            false => Step::GiveUp(otherwise),
        }
    }

    // Handles a closed connection. Here and in the handlers below, None means: choose a destination
    // again immediately.

    fn lost(&mut self, sent: bool) -> Option<Step<A>> {
        if !sent {
            return None;
        }
        if self.request.writes && !planted::has(Bug::RepeatLostWrite) {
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
        // A new connection to the same shard is as good as another node.
        (self.sent_before, self.halved) = (sent, true);
        None
    }

    fn refused(
        &mut self,
        from: &A,
        refusal: NodeRefusal<A>,
        now: Nanos,
        random: u64,
        known: &mut impl Candidates<At = A>,
    ) -> Option<Step<A>> {
        let code = refusal.code;
        match code {
            // This write's outcome is unknown. Later requests should go to the next leader.
            ErrorCode::LeadershipLost | ErrorCode::ShardFailed if self.request.writes => {
                self.next_node(from, known);
                Some(Step::GiveUp(Reason::Unknown))
            }
            ErrorCode::NotLeader | ErrorCode::LeadershipLost => {
                self.redirected(from, refusal, now, random, known)
            }
            // This node cannot serve the request, but another may. Another replica may be more up
            // to date, and the leader always is.
            ErrorCode::ShuttingDown | ErrorCode::ShardFailed | ErrorCode::TooStale => {
                match known.count() {
                    ..=1 => Some(Step::GiveUp(Reason::Refused)),
                    _ => self.redirected(from, refusal, now, random, known),
                }
            }
            // A newer table description is already available, so there is no need to ask other
            // nodes.
            ErrorCode::WrongPartition if refusal.retry_after_nanos.is_some() => {
                Some(Step::GiveUp(Reason::Refused))
            }
            ErrorCode::UnknownTable | ErrorCode::WrongPartition if self.request.names_partition => {
                self.unknown_partition(from, now, random, known)
            }
            _ => Some(self.busy(from, refusal, now, random, known)),
        }
    }

    /// Handles a refusal from the right node. Retries there if the node is only busy.
    fn busy(
        &mut self,
        from: &A,
        refusal: NodeRefusal<A>,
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

    /// Handles a node that does not know the partition: it has no member of the group, or the
    /// caller's table description is stale. If no node knows the partition, the description is
    /// stale. But the nodes that do know it may be dead, with their replacements still starting.
    fn unknown_partition(
        &mut self,
        from: &A,
        now: Nanos,
        random: u64,
        known: &mut impl Candidates<At = A>,
    ) -> Option<Step<A>> {
        self.next_node(from, known);
        let again = self.unaware_nodes.contains(from);
        if !again {
            self.unaware_nodes.push(from.clone());
        }
        let since = *self.strange_since.get_or_insert(now);
        if self.unaware_nodes.len() >= known.count()
            || now.since(since) >= UNKNOWN_PARTITION_NANOS_MAX
        {
            return Some(Step::GiveUp(Reason::Refused));
        }
        if !again {
            return None;
        }
        let nanos = self.election_pause(random);
        Some(self.wait(nanos, now, Reason::Refused))
    }

    /// Handles a "not leader" response, which may name the leader.
    fn redirected(
        &mut self,
        from: &A,
        refusal: NodeRefusal<A>,
        now: Nanos,
        random: u64,
        known: &mut impl Candidates<At = A>,
    ) -> Option<Step<A>> {
        self.unaware_nodes.clear();
        self.strange_since = None;
        self.next_node(from, known);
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
                        // Send to the named leader, not the remembered one, which can change at any
                        // time: partitions that a stale description shows as one have several
                        // leaders.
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
        // Retry soon at first, because a leader transfer takes milliseconds. Later, use the delay
        // that the member advises.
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

    /// Forgets `from` as the leader, and moves on to the next node.
    fn next_node(&mut self, from: &A, known: &mut impl Candidates<At = A>) {
        known.does_not_lead(from);
        self.turn = self.turn.wrapping_add(1);
    }
}
