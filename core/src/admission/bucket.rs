//! Token buckets.
//!
//! Amounts are in billionths of a unit, and rates in thousandths of a unit per second. The refill
//! for a whole number of microseconds is then an exact product. A fraction of a microsecond carries
//! over to the next refill.
//!
//! Invariant: a refill never raises the level above the depth. The level goes negative (a debt) if
//! a request costs more than its minimum, or if the rate is negative because the shard is taking
//! over another shard's debt. A debt is repaid before anything else is admitted.

use super::Units;
use crate::time::Nanos;

/// One capacity unit, as an amount.
pub(super) const UNIT: i64 = 1_000_000_000;
/// One capacity unit per second, as a rate.
pub(super) const UNIT_A_SECOND: i64 = 1_000;

/// A bound that keeps sums of levels from overflowing, whatever is granted.
const DEBT_MAX: i64 = i64::MIN / 4;

/// Converts units to an amount.
#[inline]
pub(super) fn amount(units: Units) -> i64 {
    i64::try_from(units.halves).unwrap_or(i64::MAX).saturating_mul(UNIT / 2)
}

/// The amount that `rate` yields in `seconds`.
pub(super) fn during(rate: i64, seconds: i64) -> i64 {
    rate.saturating_mul(UNIT / UNIT_A_SECOND).saturating_mul(seconds)
}

/// Tokens that accrue at a rate, up to a burst.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Bucket {
    level: i64,
    depth: i64,
    rate: i64,
    at: Nanos,
}

impl Bucket {
    /// An empty bucket that can hold `depth_seconds` of refill.
    pub(super) fn new(rate: i64, depth_seconds: i64, now: Nanos) -> Bucket {
        Bucket { level: 0, depth: during(rate, depth_seconds), rate, at: now }
    }

    /// Changes rate and depth; call [`Bucket::refill`] first. The level is kept, even above the
    /// new depth.
    pub(super) fn set_rate(&mut self, rate: i64, depth: i64) {
        (self.rate, self.depth) = (rate, depth);
    }

    /// Discards savings above `level_max`.
    pub(super) fn cap(&mut self, level_max: i64) {
        self.level = self.level.min(level_max);
    }

    pub(super) fn fill(&mut self) {
        self.level = self.depth;
    }

    /// Adds the tokens for the elapsed time. Returns the overflow.
    #[inline]
    pub(super) fn refill(&mut self, now: Nanos) -> i64 {
        let micros = now.since(self.at) / Nanos::PER_MICRO;
        if micros == 0 {
            return 0;
        }
        self.at = self.at + micros * Nanos::PER_MICRO;
        let change = self.rate.saturating_mul(micros as i64);
        if change < 0 {
            self.level = self.level.saturating_add(change).max(DEBT_MAX);
            return 0;
        }
        let room = self.depth.saturating_sub(self.level).max(0);
        self.level += change.min(room);
        change - change.min(room)
    }

    #[inline]
    pub(super) fn take(&mut self, amount: i64) {
        self.level = self.level.saturating_sub(amount);
    }

    #[inline]
    pub(super) fn level(&self) -> i64 {
        self.level
    }

    #[inline]
    pub(super) fn rate(&self) -> i64 {
        self.rate
    }
}

/// A partition's tokens: one second of allocated capacity, plus burst capacity saved from earlier
/// seconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Partition {
    allocated: Bucket,
    saved: i64,
    saved_max: i64,
}

impl Partition {
    /// Starts with a full allocation and no burst capacity.
    pub(super) fn new(units_a_second: u64, burst_seconds: i64, now: Nanos) -> Partition {
        let rate = units_a_second as i64 * UNIT_A_SECOND;
        let mut allocated = Bucket::new(rate, 1, now);
        allocated.fill();
        let saved_max = units_a_second as i64 * UNIT * burst_seconds;
        Partition { allocated, saved: 0, saved_max }
    }

    pub(super) fn refill(&mut self, now: Nanos) {
        let left = self.allocated.refill(now);
        self.saved = self.saved.saturating_add(left).min(self.saved_max);
    }

    /// The available tokens, including burst capacity if `may_burst`.
    #[inline]
    pub(super) fn level(&self, may_burst: bool) -> i64 {
        self.allocated.level() + if may_burst { self.saved } else { 0 }
    }

    pub(super) fn rate(&self) -> i64 {
        self.allocated.rate()
    }

    /// [`Partition::take`] where what is allocated suffices.
    #[inline]
    pub(super) fn take_allocated(&mut self, amount: i64) {
        self.allocated.take(amount);
    }

    /// Takes from the allocation first, then from the burst capacity. The rest becomes a debt.
    pub(super) fn take(&mut self, amount: i64) {
        let allocated = amount.min(self.allocated.level().max(0));
        let saved = (amount - allocated).min(self.saved);
        self.saved -= saved;
        self.allocated.take(amount - saved);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn step() -> impl Strategy<Value = (u64, i64, i64)> {
        // Time since the one before, the least that a request costs, and what it costs beyond that.
        (0..3 * Nanos::PER_SECOND / 100, 1..4 * UNIT, 0..200 * UNIT)
    }

    proptest! {
        #[test]
        fn no_more_is_spent_than_came_in_was_saved_and_one_request_costs_beyond_its_least(
            rate in 1_u64..5000,
            burst_seconds in 0_i64..4,
            idle_seconds in 0_u64..6,
            steps in prop::collection::vec(step(), 1..400),
        ) {
            let began = Nanos(123_456_789);
            let mut partition = Partition::new(rate, burst_seconds, began);
            let mut bucket = Bucket::new(rate as i64 * UNIT_A_SECOND, 1 + burst_seconds, began);
            bucket.fill();
            let mut now = began + idle_seconds * Nanos::PER_SECOND;
            partition.refill(now);
            bucket.refill(now);
            let (mut spent, mut spent_of_bucket, mut beyond_max) = (0_i128, 0_i128, 0);
            let begins = now;
            for (pause, least, beyond) in steps {
                now = now + pause;
                partition.refill(now);
                bucket.refill(now);
                beyond_max = beyond_max.max(beyond);
                if partition.level(true) >= least {
                    partition.take(least);
                    partition.take(beyond);
                    spent += i128::from(least + beyond);
                }
                if bucket.level() >= least {
                    bucket.take(least);
                    bucket.take(beyond);
                    spent_of_bucket += i128::from(least + beyond);
                }
                let came_in = i128::from(now.since(begins)) * i128::from(rate);
                let saved = i128::from(rate) * i128::from(1 + burst_seconds) * i128::from(UNIT);
                // A part of a microsecond before the beginning may count after it.
                let most = came_in + saved + i128::from(beyond_max) + i128::from(rate) * 1000;
                prop_assert!(spent <= most, "{spent} of {most}");
                prop_assert!(spent_of_bucket <= most, "{spent_of_bucket} of {most}");
            }
        }

        #[test]
        fn nothing_that_comes_in_is_lost_however_time_is_cut(
            rate in 1_i64..10_000_000,
            pauses in prop::collection::vec(0..20 * Nanos::PER_MICRO, 1..300),
        ) {
            let mut cut = Bucket::new(rate, 1, Nanos(5));
            let mut whole = cut;
            let mut now = Nanos(5);
            for pause in pauses {
                now = now + pause;
                cut.refill(now);
            }
            whole.refill(now);
            prop_assert_eq!(cut, whole);
        }
    }

    #[test]
    fn a_negative_rate_drains_the_savings_and_then_makes_a_debt() {
        let mut bucket = Bucket::new(10 * UNIT_A_SECOND, 2, Nanos(0));
        bucket.fill();
        bucket.set_rate(-15 * UNIT_A_SECOND, 20 * UNIT);
        bucket.refill(Nanos(Nanos::PER_SECOND));
        assert_eq!(bucket.level(), 5 * UNIT);
        bucket.refill(Nanos(2 * Nanos::PER_SECOND));
        assert_eq!(bucket.level(), -10 * UNIT);
    }

    #[test]
    fn a_partition_saves_what_its_allocation_has_no_room_for() {
        let mut partition = Partition::new(10, 300, Nanos(0));
        partition.refill(Nanos(1000 * Nanos::PER_SECOND));
        assert_eq!((partition.level(false), partition.level(true)), (10 * UNIT, 3010 * UNIT));
        partition.take(25 * UNIT);
        assert_eq!((partition.level(false), partition.level(true)), (0, 2985 * UNIT));
        partition.take(3000 * UNIT);
        assert_eq!(partition.level(true), -15 * UNIT);
    }
}
