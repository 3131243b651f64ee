//! [`RoutedWrite`]: a router's decisions about one write that has an id.

use super::{Absent, Invocation, LeaderTerm, Stamp, WriteAttempt};
use crate::liveness::DRIFT_PER_MILLE_MAX;
use crate::planted::{self, Bug};
use crate::time::Nanos;

/// A write is given up after so many lost responses. A failed standalone shard would otherwise hold it to its deadline.
const LOSSES_MAX: u8 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// It is an SDK's retry, and its leader has not looked it up yet.
    Retried,
    /// No earlier attempt is known to have an effect, so it may be executed.
    Ready,
    /// The response to its last execution was lost.
    Lost,
}

/// Whether a write is to be executed or only looked up.
#[derive(Clone, Copy, Debug)]
pub struct RoutedWrite {
    invocation: Invocation,
    nonce: u32,
    state: State,
    losses: u8,
    /// An SDK's earlier attempt may have taken effect, or still be on its way.
    has_rival: bool,
    /// The term that a leader has reported since the last send.
    reported: Option<LeaderTerm>,
    /// The term and the time of the last send that could be executed.
    sent: (LeaderTerm, Nanos),
}

impl RoutedWrite {
    /// A write of this call. If the client has not named its call, the write gets a random id.
    #[inline]
    pub fn new(invocation: Option<Invocation>, mut random: impl FnMut() -> u64) -> RoutedWrite {
        let nonce = random();
        let unnamed =
            || Invocation { hash: u128::from(nonce) << 32 ^ u128::from(random()), attempt: 1 };
        let invocation = invocation.unwrap_or_else(unnamed);
        let has_rival = invocation.attempt > 1;
        let state = if has_rival { State::Retried } else { State::Ready };
        let sent = (LeaderTerm::NONE, Nanos(0));
        RoutedWrite {
            invocation,
            nonce: nonce as u32,
            state,
            losses: 0,
            has_rival,
            reported: None,
            sent,
        }
    }

    /// The SDK's earlier attempts are known to have had no effect, so the write is sent like a first attempt.
    pub fn skip_lookup(&mut self) {
        (self.state, self.has_rival) = (State::Ready, false);
    }

    /// Whether an earlier attempt may have taken effect, so that no error may say otherwise.
    #[inline]
    #[must_use]
    pub fn is_in_doubt(&self) -> bool {
        self.state != State::Ready
    }

    /// Whether that earlier attempt was this router's.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.state == State::Lost
    }

    /// The stamp for a send at `now`. `cached` is the term of the key's route.
    #[inline]
    pub fn stamp(&mut self, table: u64, key: &[u8], cached: LeaderTerm, now: Nanos) -> Stamp {
        let id = self.invocation.write_id(table, key);
        let attempt = WriteAttempt { id, nonce: self.nonce, number: self.invocation.attempt };
        let reported = self.reported.take();
        // After a redirect, an earlier attempt may have reached the next leader.
        if self.state == State::Ready && self.has_rival && reported.is_none() {
            self.state = State::Retried;
        }
        if self.is_in_doubt() {
            return Stamp { attempt, term: LeaderTerm::NONE };
        }
        self.sent = (reported.unwrap_or(cached), now);
        Stamp { attempt, term: self.sent.0 }
    }

    /// The last send's outcome is unknown. Returns whether to look the write up.
    pub fn on_loss(&mut self) -> bool {
        if self.state == State::Ready {
            self.state = State::Lost;
        }
        self.losses += 1;
        self.losses < LOSSES_MAX
    }

    /// A leader's response has arrived at `now`. Returns whether to have the write executed; otherwise its outcome stays
    /// unknown.
    pub fn on_absent(&mut self, absent: Absent, now: Nanos) -> bool {
        if absent == Absent::SUPERSEDED || self.is_lost() && !self.proves_no_effect(absent, now) {
            return false;
        }
        (self.state, self.reported) = (State::Ready, Some(absent.term));
        true
    }

    /// **Rule (router's retry).**
    fn proves_no_effect(&self, absent: Absent, now: Nanos) -> bool {
        let (term, sent_at) = self.sent;
        let is_later = absent.term > term && absent.term.ballot.era() == term.ballot.era();
        // The leader's clock may run fast, and the router's slow.
        let complete_nanos =
            absent.complete_nanos / (1000 + DRIFT_PER_MILLE_MAX) * (1000 - DRIFT_PER_MILLE_MAX);
        (is_later || planted::has(Bug::RetryInSameTerm))
            && (complete_nanos > now.since(sent_at) || planted::has(Bug::RetryWithoutIds))
    }
}
