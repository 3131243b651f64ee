//! The time of day as a shard uses it (**Rule (checked clock)**). Its node's system clock is only one vote.
//!
//! ```text
//!   own system clock ────┐             ┌─ the later ───► timestamps
//!   the other nodes' ────┴─► agreed ───┤
//!   the time before a jump ─► steady ──┴─ the earlier ─► expiry
//! ```
//!
//! The *agreed* time is the own clock's while that is within a second of the median, and otherwise the median. So a
//! node with a wrong clock goes on leading. Where missing votes leave the median open, the shard counts on from its last
//! time, or from a peer's.
//!
//! The agreed time can still jump: on a standalone node, or when most clocks step together. Nothing tells an error from
//! a correction then. So the shard also keeps the *steady* time, which has not jumped, and uses whichever of the two
//! deletes nothing early. Only an operator accepts a jump forward. A jump backward is accepted after an hour.
//!
//! A shard that starts takes the steady time from a peer, or else from its node's [last run](LastRun). After a reboot,
//! nothing tells a jump from the time that the machine was off, until the kernel reports its clock as synchronized.
//!
//! Every time is kept as its *zero*: the milliseconds since 1970 at which the shard's monotonic clock was zero.

#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

use crate::message::peer::ClockStep;
use crate::planted::{self, Bug};
use crate::time::Nanos;

/// A system clock that is further from the median is not used.
const TOLERANCE_MILLIS: u64 = 1_000;
/// How far the times of two shards differ at most. A timestamp that is further ahead comes from a wrong clock.
pub const SKEW_MICROS_MAX: u64 = 2 * TOLERANCE_MILLIS * 1_000;
/// A time that is further ahead is no clock's error, but a malformed request.
pub const FUTURE_MICROS_MAX: u64 = 100 * 365 * 86_400_000_000;
/// A smaller change of the agreed time may be a switch between two tolerated clocks.
const JUMP_MILLIS: u64 = 3 * TOLERANCE_MILLIS;
/// How long a jump backward must last before the shard accepts it. If it is undone later, that is a jump forward.
const JUMP_NANOS: u64 = 3_600 * Nanos::PER_SECOND;
/// How often a shard reads each other node's clock.
pub const PROBE_NANOS: u64 = Nanos::PER_SECOND;
/// A reading outlasts two lost probes.
const READING_NANOS: u64 = 7 * PROBE_NANOS / 2;
/// A reading's error is up to half its round trip.
const ROUND_TRIP_NANOS_MAX: u64 = Nanos::PER_SECOND;

/// The steady time as a node has last saved it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastRun {
    /// The kernel's id of the boot, within which the monotonic clock goes on. Empty if it is unknown, or if the steady
    /// time is [from an earlier boot](WallClock::is_from_last_boot).
    pub boot: String,
    /// The steady time's zero.
    pub zero_millis: u64,
    /// The monotonic clock then.
    pub uptime_millis: u64,
}

/// Another node's clocks, as zeros.
#[derive(Clone, Copy, Debug)]
struct Reading {
    node: usize,
    at: Nanos,
    system: i64,
    steady: Option<i64>,
}

/// The cluster's time of day, from the votes of the nodes' clocks.
#[derive(Clone, Debug)]
pub struct WallClock {
    system: i64,
    agreed: i64,
    /// None until a majority or a peer has confirmed a time.
    steady: Option<i64>,
    /// Until the time is confirmed: the zero by the last run.
    recalled: Option<i64>,
    /// The steady time is that of the shutdown before a reboot. Peers get no word of it, so that each waits for its kernel.
    is_from_last_boot: bool,
    /// When the agreed time last jumped.
    jumped_at: Nanos,
    /// The nodes that vote, with this one.
    nodes: usize,
    readings: Vec<Reading>,
    /// When the first reading arrived.
    compared_at: Option<Nanos>,
    /// Reused by every update.
    votes: Vec<i64>,
}

fn millis(at: Nanos) -> i64 {
    (at.0 / Nanos::PER_MILLI) as i64
}

impl WallClock {
    /// A clock that has seen only the system clock, whose zero this is.
    #[must_use]
    pub fn new(system_millis: u64) -> WallClock {
        let (system, agreed) = (system_millis as i64, system_millis as i64);
        let (steady, jumped_at, readings, compared_at, votes) = Default::default();
        WallClock {
            system,
            agreed,
            steady,
            recalled: None,
            is_from_last_boot: false,
            jumped_at,
            nodes: 1,
            readings,
            compared_at,
            votes,
        }
    }

    /// Takes the system clock's zero. It counts from the next [`WallClock::update`] on.
    pub fn set_system(&mut self, zero_millis: u64) {
        self.system = zero_millis as i64;
    }

    /// Has the time confirmed again, and compared with that of the last run.
    pub fn recall(&mut self, last: &LastRun, boot: &str, now: Nanos) {
        let zero = last.zero_millis.min(1 << 50) as i64;
        self.steady = None;
        self.is_from_last_boot = boot.is_empty() || last.boot != boot;
        self.recalled = Some(match self.is_from_last_boot {
            true => zero + last.uptime_millis.min(1 << 50) as i64 - millis(now),
            false => zero,
        });
    }

    /// Accepts the agreed time, if that is known.
    pub fn accept(&mut self) {
        if self.steady.is_some() {
            (self.steady, self.is_from_last_boot) = (Some(self.agreed), false);
        }
    }

    /// Whether to [accept](WallClock::accept) the time as soon as the kernel reports the system clock as synchronized.
    #[must_use]
    pub fn awaits_synchronized(&self) -> bool {
        self.is_from_last_boot() && self.error_millis() == 0
    }

    /// The steady time, unless it is only that of the last shutdown.
    fn confirmed(&self) -> Option<i64> {
        self.steady.filter(|_| !self.is_from_last_boot)
    }

    /// Takes a message from another node, and returns the response to it.
    pub fn receive(&mut self, node: usize, step: ClockStep, now: Nanos) -> Option<ClockStep> {
        let sent_at = Nanos(step.sent_at);
        if step.system_millis == 0 {
            let time = |zero: i64| (zero + millis(now)).max(1) as u64;
            let (system_millis, steady_millis) =
                (time(self.system), self.confirmed().map_or(0, time));
            return Some(ClockStep { system_millis, steady_millis, ..step });
        }
        if sent_at <= now && now.since(sent_at) <= ROUND_TRIP_NANOS_MAX {
            // The limit keeps any peer's number from overflowing as microseconds.
            let zero = |time: u64| time.min(1 << 50) as i64 - millis(now - now.since(sent_at) / 2);
            let steady = (step.steady_millis > 0).then(|| zero(step.steady_millis));
            self.readings.retain(|it| it.node != node);
            self.readings.push(Reading { node, at: now, system: zero(step.system_millis), steady });
            self.compared_at.get_or_insert(now);
        }
        None
    }

    /// Recomputes the time. `nodes` counts all that vote, whether they respond or not.
    pub fn update(&mut self, nodes: usize, now: Nanos) {
        // What a node believed alone has no weight in a cluster.
        if std::mem::replace(&mut self.nodes, nodes) == 1 && nodes > 1 {
            self.steady = None;
        }
        self.readings.retain(|it| now.since(it.at) < READING_NANOS);
        if self.confirmed().is_none()
            && let Some(steady) = self.readings.iter().filter_map(|it| it.steady).min()
        {
            (self.steady, self.recalled, self.is_from_last_boot) = (Some(steady), None, false);
            // A jump from before the start gets its hour too.
            self.jumped_at = now;
        }
        self.votes.clear();
        self.votes.extend(self.readings.iter().map(|it| it.system).chain([self.system]));
        self.votes.sort_unstable();

        let (votes, majority) = (&self.votes, nodes.max(self.votes.len()) / 2 + 1);
        // Whatever the missing votes are, the median is within these bounds.
        let bounds = votes.len().checked_sub(majority).map(|at| (votes[at], votes[majority - 1]));
        let expected = self.steady.unwrap_or(votes[0]);
        let median = bounds.map_or(expected, |(least, most)| expected.clamp(least, most));
        let is_tolerated =
            self.system.abs_diff(median) <= TOLERANCE_MILLIS || planted::has(Bug::TrustOwnClock);
        let agreed = if is_tolerated { self.system } else { median };

        let is_near = |zero: &i64| zero.abs_diff(agreed) <= JUMP_MILLIS;
        if !is_near(&std::mem::replace(&mut self.agreed, agreed)) {
            self.jumped_at = now;
        }
        let is_accepted = match self.steady {
            None => bounds.is_some_and(|(least, most)| is_near(&least) && is_near(&most)),
            // If most nodes have seen no jump, this node's monotonic clock has stood still.
            Some(steady) => {
                let witnesses = self.readings.iter().filter_map(|it| it.steady).filter(is_near);
                is_near(&steady)
                    || witnesses.count() >= majority
                    || agreed < steady && now.since(self.jumped_at) >= JUMP_NANOS
            }
        };
        if is_accepted || planted::has(Bug::AcceptJump) {
            // A clock that has fallen expires nothing early, and timestamps never fall anyway.
            let jumped = self.recalled.take().filter(|zero| agreed - zero > JUMP_MILLIS as i64);
            self.is_from_last_boot &= jumped.is_some();
            self.steady = Some(jumped.unwrap_or(agreed));
        }
    }

    /// Whether another node has confirmed the time, or all have had their chance to settle a disagreement.
    #[must_use]
    pub fn has_compared(&self, now: Nanos) -> bool {
        self.compared_at.is_some_and(|at| self.steady.is_some() || now.since(at) >= PROBE_NANOS)
    }

    /// The zero for timestamps. A late timestamp makes nothing expire early.
    #[must_use]
    pub fn stamp_zero_millis(&self) -> u64 {
        self.agreed.max(self.steady.unwrap_or(0)).max(0) as u64
    }

    /// The zero of the steady time; 0 until that is known.
    #[must_use]
    pub fn steady_zero_millis(&self) -> u64 {
        self.steady.unwrap_or(0).max(0) as u64
    }

    /// Whether the steady time only runs on from the shutdown before a reboot.
    #[must_use]
    pub fn is_from_last_boot(&self) -> bool {
        self.is_from_last_boot && self.steady.is_some()
    }

    /// How far the agreed time has jumped ahead, until the jump is undone or accepted. Expiry lags behind timestamps
    /// by its absolute value.
    #[must_use]
    pub fn jump_millis(&self) -> i64 {
        self.steady.map_or(0, |steady| self.agreed - steady)
    }

    /// How far the system clock is ahead of the agreed time; 0 while it is tolerated.
    #[must_use]
    pub fn error_millis(&self) -> i64 {
        self.system - self.agreed
    }
}
