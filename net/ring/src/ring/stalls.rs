//! For `forebay dev`: a clock that stands still while any event loop of the process is late for a timer or in a turn.
//!
//! All nodes of `dev` share one process, so a silent one has not failed: the machine is starved or asleep. No lease or
//! deadline ends meanwhile. Leases stay safe because all their parties read this clock: no other node can join
//! a cluster of `dev`. Shards add the skipped time to the time of day.

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use forebay_core::time::Nanos;

use super::clock::now;

/// A heartbeat, its response and their receipt can each be so late within one lease.
const LATE_NANOS_MAX: u64 = 30 * Nanos::PER_MILLI;
/// While the clock stands, a loop with a near timer must not take the CPU from the late one.
const HELD_SLEEP_NANOS: u64 = 5 * Nanos::PER_MILLI;

static IS_USED: AtomicBool = AtomicBool::new(false);
static CLOCK: SharedClock = SharedClock::new();

/// Makes [`now`] skip stalls. Call it before any event loop runs.
pub fn skip_stalls() {
    IS_USED.store(true, Relaxed);
}

/// How far [`now`] is behind the machine's clock.
#[inline]
pub fn skipped_nanos() -> u64 {
    CLOCK.skipped_nanos.load(Acquire)
}

#[inline]
pub(super) fn read(machine: impl Fn() -> Nanos) -> Nanos {
    if IS_USED.load(Relaxed) { CLOCK.read(machine) } else { machine() }
}

struct SharedClock {
    /// When each loop should next begin or end a turn.
    loops: Mutex<Vec<Weak<AtomicU64>>>,
    /// The clock may run up to here without a look at the loops. It never falls.
    limit: AtomicU64,
    /// It rises only while the clock is at the limit.
    skipped_nanos: AtomicU64,
}

impl SharedClock {
    const fn new() -> SharedClock {
        SharedClock {
            loops: Mutex::new(Vec::new()),
            limit: AtomicU64::new(0),
            skipped_nanos: AtomicU64::new(0),
        }
    }

    fn add_loop(&self, now: Nanos) -> Arc<AtomicU64> {
        let due = Arc::new(AtomicU64::new(now.0));
        let mut loops = self.loops.lock().unwrap_or_else(PoisonError::into_inner);
        loops.retain(|it| it.strong_count() > 0);
        loops.push(Arc::downgrade(&due));
        due
    }

    fn read(&self, machine: impl Fn() -> Nanos) -> Nanos {
        // In this order, a new limit comes with all that was skipped before it, so the clock never falls.
        let sample = || {
            let (limit, skipped) = (self.limit.load(Acquire), self.skipped_nanos.load(Acquire));
            (limit, machine().0 - skipped)
        };
        let (limit, time) = sample();
        if time <= limit {
            return Nanos(time);
        }
        let loops = self.loops.lock().unwrap_or_else(PoisonError::into_inner);
        let (limit, time) = sample();
        let due = loops.iter().filter_map(Weak::upgrade).map(|it| it.load(Relaxed));
        let limit = limit.max(due.fold(time, u64::min) + LATE_NANOS_MAX);
        self.skipped_nanos.fetch_add(time.saturating_sub(limit), Release);
        self.limit.store(limit, Release);
        Nanos(time.min(limit))
    }
}

/// An event loop's part in the clock, until it is dropped. It does nothing unless stalls are skipped.
pub(super) struct Pace {
    due: Option<Arc<AtomicU64>>,
    /// When the turn began.
    skipped_nanos: u64,
}

impl Pace {
    pub(super) fn new() -> Pace {
        Pace { due: IS_USED.load(Relaxed).then(|| CLOCK.add_loop(now())), skipped_nanos: 0 }
    }

    /// Returns the time.
    #[inline]
    pub(super) fn begin_turn(&mut self) -> Nanos {
        let now = now();
        if let Some(due) = &self.due {
            due.store(now.0, Relaxed);
            self.skipped_nanos = skipped_nanos();
        }
        now
    }

    /// What the clock has skipped during this turn. Metrics include it.
    #[inline]
    pub(super) fn held_nanos(&self) -> u64 {
        skipped_nanos() - self.skipped_nanos
    }

    /// Announces a sleep until `wake_at`, and returns when to end it.
    #[inline]
    pub(super) fn sleep(&self, wake_at: Option<Nanos>) -> Option<Nanos> {
        let Some(due) = &self.due else { return wake_at };
        let (now, is_held) = (now(), self.held_nanos() > 0);
        let wake_at = wake_at
            .map(|at| at.max(if is_held && at > now { now + HELD_SLEEP_NANOS } else { now }));
        due.store(wake_at.map_or(u64::MAX, |at| at.0), Relaxed);
        wake_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_waits_for_the_latest_loop_and_then_continues_without_a_jump() {
        let (clock, millis) = (SharedClock::new(), Nanos::PER_MILLI);
        let read = |at: u64| clock.read(|| Nanos(at * millis)).0 / millis;
        let [first, second] = [100, 200].map(|due| clock.add_loop(Nanos(due * millis)));
        assert_eq!([50, 120, 5_000, 9_000].map(read), [50, 120, 130, 130]);
        first.store(u64::MAX, Relaxed);
        assert_eq!([9_010, 10_000].map(read), [140, 230]);
        drop(second);
        assert_eq!(read(20_000), 10_230);
    }
}
