//! Exponential backoff for elections and resends.
//!
//! ```text
//!     attempt      1    2    3    4     5      6 and later
//!     waits       40   40   40   80   160    320 ms, plus up to as much again as jitter
//!                 └── quick ──┘└──── doubled ──┘
//! ```
//!
//! A shard has thousands of groups, and they lose their leaders together. If each retried at a
//! fixed interval that is shorter than the time to answer all of them, requests would pile up,
//! heartbeats would queue behind them, and more leases would expire. Such an election storm
//! sustains itself; ten thousand groups are enough to cause one. So the first attempts are quick,
//! because a few groups elect in one round trip, and later ones back off (Metcalfe and Boggs,
//! "Ethernet", CACM 1976, section 3.5.2). That is not enough on a slow or busy core, so the shell
//! also limits the elections that run at once ([`super::Campaign`]).
//!
//! *Invariant*: attempts count from the last time that a leader was heard, not per candidacy. A
//! candidate that gives up and starts again keeps its count.

/// Attempts before the wait grows.
const QUICK: u8 = 3;
/// How many times the wait doubles at most.
const DOUBLINGS_MAX: u8 = 3;
/// The number of attempts at which the wait reaches its maximum.
pub(super) const SLOWEST: u8 = QUICK + DOUBLINGS_MAX;

/// How long to wait after this many attempts, without jitter.
pub(super) fn wait_nanos(first_nanos: u64, attempts: u8) -> u64 {
    first_nanos.saturating_mul(1 << attempts.saturating_sub(QUICK).min(DOUBLINGS_MAX))
}

/// Counts one more attempt. The count saturates once the wait is at its maximum.
pub(super) fn count(attempts: u8) -> u8 {
    (attempts + 1).min(SLOWEST)
}

/// Whether the wait has reached its maximum after this many attempts.
pub(super) fn is_slowest(attempts: u8) -> bool {
    attempts >= SLOWEST
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_attempts_are_quick_and_later_ones_wait_longer_up_to_a_bound() {
        let (mut attempts, mut waits) = (0, Vec::new());
        for _ in 0..10 {
            attempts = count(attempts);
            waits.push(wait_nanos(40, attempts));
        }
        assert_eq!(waits, [40, 40, 40, 80, 160, 320, 320, 320, 320, 320]);
        assert_eq!(wait_nanos(u64::MAX, u8::MAX), u64::MAX);
    }
}
