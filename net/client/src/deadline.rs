//! The deadline of one operation, across all its attempts.

use std::hash::{BuildHasher, Hasher, RandomState};
use std::time::Duration;

use forebay_core::routing::pause_nanos;
use forebay_core::time::Nanos;
use tokio::time::{Instant, sleep};

use super::error::ClientError;

/// First and longest pause between attempts, at connecting and at a busy node.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// When an operation began and when it must be over.
#[derive(Clone, Copy, Debug)]
pub(super) struct Deadline {
    began: Instant,
    pub(super) at: Instant,
}

impl Deadline {
    pub(super) fn after(timeout: Duration) -> Deadline {
        let began = Instant::now();
        Deadline { began, at: began + timeout }
    }

    pub(super) fn waited(&self) -> Duration {
        self.began.elapsed()
    }

    pub(super) fn remaining(&self) -> Duration {
        self.at.saturating_duration_since(Instant::now())
    }

    pub(super) fn timeout(&self) -> ClientError {
        ClientError::Timeout { waited: self.waited() }
    }

    /// The time since the operation began.
    pub(super) fn now(&self) -> Nanos {
        Nanos(self.waited().as_nanos() as u64)
    }

    /// When it must be over, counted from its beginning.
    pub(super) fn end(&self) -> Nanos {
        Nanos((self.at - self.began).as_nanos() as u64)
    }

    /// The moment that is `at` after the beginning.
    pub(super) fn instant(&self, at: Nanos) -> Instant {
        self.began + Duration::from_nanos(at.0)
    }

    /// Waits, unless that would take all the time there is: false then, at once.
    pub(super) async fn pause(&self, length: Duration) -> bool {
        let enough = Instant::now() + length < self.at;
        if enough {
            sleep(length).await;
        }
        enough
    }
}

/// The pause after `failures` failures in a row: twice as long each time, up to a second; half of it is
/// random, so that clients of a restarted node do not come all at once.
pub(super) fn back_off(failures: u32) -> Duration {
    let (first, longest) = (PAUSE_MIN.as_nanos() as u64, PAUSE_MAX.as_nanos() as u64);
    Duration::from_nanos(pause_nanos(first, longest, failures, random()))
}

/// From the standard library's only source of randomness; good enough to spread clients.
pub(super) fn random() -> u64 {
    RandomState::new().build_hasher().finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_to_a_second_and_half_of_each_is_random() {
        for (failures, longest_millis) in
            [(0, 10), (1, 10), (2, 20), (5, 160), (8, 1000), (99, 1000)]
        {
            let longest = Duration::from_millis(longest_millis);
            let pauses: Vec<_> = (0..50).map(|_| back_off(failures)).collect();
            assert!(pauses.iter().all(|pause| (longest / 2..=longest).contains(pause)));
            assert!(pauses.iter().any(|pause| *pause != pauses[0]));
        }
    }
}
