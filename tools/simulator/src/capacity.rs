//! Checks that a table with a capacity limit uses no more than that limit plus its saved burst.
//!
//! ```text
//!   units ▲          ╱ a hundredth more than the limit, from one second's worth on
//!         │      ╱ ▪▪▪
//!         │  ╱ ▪▪   what was answered may never be above it
//!         └──────────────► time
//! ```
//!
//! Whatever was answered by some moment was admitted before it, so answers may be late, and the reference bucket here
//! need not know when exactly each request passed. It keeps what is not used as long as shards do.
//!
//! In these runs nodes are healthy, and a partition's own limit is low. In half of them, partitions that reach it
//! split automatically.

use forebay_core::admission::{BURST_SECONDS, Capacity, Caps, Operation};

const SECOND: f64 = 1e9;

/// What a partition and a shard give.
pub(super) const CAPS: Caps = Caps {
    partition_read_units: 60,
    partition_write_units: 40,
    partition_search_bytes: 1_000_000,
    shard_units: 1_000,
};
/// What the table has a second: two partitions can give it, one cannot.
const READ_UNITS: u64 = 20;
const WRITE_UNITS: u64 = 60;
/// The table's limit.
pub(super) const LIMIT: Capacity =
    Capacity::Provisioned { read_units: READ_UNITS, write_units: WRITE_UNITS };
/// Of the limit: clocks differ, and grants are on their way.
const MORE: f64 = 1.01;
/// Each shard begins with a second's worth of its part; parts of reads may come to more than the whole until
/// somebody grants them.
const BEGINS_WITH_SECONDS: f64 = 2.0;
/// One request a router.
const REQUESTS: f64 = 2.0;

#[derive(Debug)]
struct Level {
    limit: f64,
    saved: f64,
    at: u64,
    answered: u64,
}

impl Level {
    fn new(limit: u64, now: u64) -> Level {
        let limit = limit as f64;
        Level { limit, saved: BEGINS_WITH_SECONDS * limit, at: now, answered: 0 }
    }

    fn answered(&mut self, now: u64) -> bool {
        let seconds = (now - self.at) as f64 / SECOND;
        let most = self.limit * BURST_SECONDS as f64;
        self.saved = (self.saved + MORE * self.limit * seconds).min(most) - 1.0;
        (self.at, self.answered) = (now, self.answered + 1);
        self.saved >= -REQUESTS
    }
}

/// What the table has used.
#[derive(Debug)]
pub(super) struct Limit {
    since: u64,
    /// By operation.
    levels: [Level; 2],
}

impl Limit {
    /// Creates the checker for a capacity limit that applies from `now` on.
    pub(super) fn new(now: u64) -> Limit {
        Limit { since: now, levels: [READ_UNITS, WRITE_UNITS].map(|limit| Level::new(limit, now)) }
    }

    /// A request of one unit was answered.
    pub(super) fn answered(&mut self, operation: Operation, now: u64) -> Result<(), String> {
        let level = &mut self.levels[operation as usize];
        if level.answered(now) {
            return Ok(());
        }
        Err(format!(
            "a table with {} units a second for {operation:?} has used {} since {:.6} s, and may not have saved that",
            level.limit,
            level.answered,
            self.since as f64 / SECOND
        ))
    }

    /// Units of both kinds.
    pub(super) fn used(&self) -> u64 {
        self.levels.iter().map(|level| level.answered).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_may_use_its_limit_and_what_it_saved_but_no_more() {
        let nanos = |seconds: f64| (seconds * SECOND) as u64;
        let mut limit = Limit::new(0);
        // Nothing for ten seconds, then everything at once.
        let burst = (12 * READ_UNITS) as usize;
        for _ in 0..burst {
            limit.answered(Operation::Read, nanos(10.0)).unwrap();
        }
        let mut second = |from: f64, units: u64| {
            let at = |unit: u64| nanos(from + (unit + 1) as f64 / units as f64);
            (0..units).all(|unit| limit.answered(Operation::Read, at(unit)).is_ok())
        };
        assert!((10..20).all(|from| second(f64::from(from), READ_UNITS)));
        assert!(!(20..26).all(|from| second(f64::from(from), READ_UNITS + 2)));
    }
}
