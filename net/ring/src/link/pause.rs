//! Pause detection: after this process was paused, no peer times out until the sockets are drained.
//!
//! ```text
//!    meant to wake        SIGCONT
//!    ─────┼──────────────────┼─ poll ─ turn ─ poll ─ turn ─ poll ─ turn ───► time
//!         │  stopped         │    late, not yet  got bytes    nothing came:
//!                                               not yet      judge
//! ```
//!
//! After a pause (SIGSTOP, a suspended VM, heavy swapping), every peer seems silent by the clock, although its
//! heartbeats are waiting in the socket buffers. A shell therefore calls [`PauseGuard::may_judge`] in each turn,
//! and runs [`forebay_core::liveness::Liveness::tick`] and [`super::Links::tick`] only if it returns true. It
//! returns false in a turn that starts later than planned, and then for as long as polls still bring bytes. That
//! time is bounded, so that a flooding peer cannot disable failure detection.
//!
//! A pause within a turn needs no handling: the turn's `now` is older than the pause, and the next turn is late.

use forebay_core::time::Nanos;

use super::LinkSettings;

/// Detects pauses of this process.
#[derive(Clone, Copy, Debug)]
pub struct PauseGuard {
    late_nanos_max: u64,
    drain_nanos_max: u64,
    /// When the shell intended to run again.
    expected_by: Option<Nanos>,
    draining_since: Option<Nanos>,
    heard: bool,
    pauses: u64,
}

impl PauseGuard {
    /// A guard of a process that starts now.
    #[must_use]
    pub fn new(settings: &LinkSettings) -> PauseGuard {
        PauseGuard {
            late_nanos_max: settings.late_nanos_max,
            drain_nanos_max: settings.drain_nanos_max,
            expected_by: None,
            draining_since: None,
            heard: false,
            pauses: 0,
        }
    }

    /// Bytes arrived from a peer.
    pub fn heard(&mut self) {
        self.heard = true;
    }

    /// Whether timeouts can be trusted in this turn. If not, poll again without sleeping, and call this again.
    pub fn may_judge(&mut self, now: Nanos) -> bool {
        let late = self.expected_by.is_some_and(|by| now.since(by) > self.late_nanos_max);
        let heard = std::mem::take(&mut self.heard);
        self.expected_by = None;
        if late {
            self.pauses += 1;
            self.draining_since = Some(now);
            return false;
        }
        let Some(since) = self.draining_since else { return true };
        if heard && now.since(since) <= self.drain_nanos_max {
            return false;
        }
        self.draining_since = None;
        true
    }

    /// Records that the shell intends to run again by `wake_at`, which is now if it will not sleep.
    pub fn sleeps_until(&mut self, wake_at: Nanos) {
        self.expected_by = Some(wake_at);
    }

    /// Pauses noticed.
    #[must_use]
    pub fn pauses(&self) -> u64 {
        self.pauses
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MILLI: u64 = Nanos::PER_MILLI;

    fn guard() -> PauseGuard {
        let mut guard = PauseGuard::new(&LinkSettings::DEFAULT);
        assert!(guard.may_judge(Nanos(0)));
        guard.sleeps_until(Nanos(100 * MILLI));
        guard
    }

    #[test]
    fn a_long_sleep_that_was_meant_is_no_pause() {
        let mut guard = guard();
        assert!(guard.may_judge(Nanos(101 * MILLI)));
        assert_eq!(guard.pauses(), 0);
    }

    #[test]
    fn nobody_is_judged_before_a_poll_brought_nothing() {
        let mut guard = guard();
        assert!(!guard.may_judge(Nanos(5000 * MILLI)));
        guard.sleeps_until(Nanos(5000 * MILLI));
        guard.heard();
        assert!(!guard.may_judge(Nanos(5001 * MILLI)));
        guard.sleeps_until(Nanos(5001 * MILLI));
        assert!(guard.may_judge(Nanos(5002 * MILLI)));
        assert_eq!(guard.pauses(), 1);
    }

    #[test]
    fn a_flood_does_not_stop_the_judging() {
        let mut guard = guard();
        let mut now = 5000 * MILLI;
        let mut turns = 0;
        while !guard.may_judge(Nanos(now)) {
            turns += 1;
            guard.heard();
            guard.sleeps_until(Nanos(now));
            now += MILLI;
        }
        assert_eq!(turns, 51);
    }
}
