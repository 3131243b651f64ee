//! The [`Brake`]: slows a partition's writes to the rate at which an index or a stream takes them.
//!
//! Each acknowledged delivery sets a *pace*: the recent delivery rate, times the [`rate_factor`] of the time that the
//! backlog needs at that rate. Under overload the lag therefore settles at its target. ScyllaDB delays base writes for
//! its views in a similar way.
//!
//! A write that is ahead of the pace waits while the brake is applied. Once the lag exceeds its
//! [limit](super::Limits::lag_micros), that write is throttled instead.
//!
//! Only an acknowledged delivery applies the brake, so a consumer that stands still makes no write wait. Lag is also
//! *excused* if it arose while the consumer was throttled or unreachable, or before the pump began. The brake is then
//! applied only if the lag grows beyond that.

use crate::overload::rate_factor;

/// The lag at which writes equal deliveries. Braking starts at two thirds of it, above the longest linger of a batch.
const TARGET_MICROS: u64 = 1_000_000;
/// The backlog from which its size predicts the lag. A smaller one may be a burst that the next delivery takes at once.
const FLOOD_RECORDS: u64 = 128;

/// One consumer's brake.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Brake {
    /// The last delivery's time, the lag after it, and the excused part of that lag.
    from_micros: u64,
    lag_micros: u64,
    excused_micros: u64,
    was_impeded: bool,
    /// The recent deliveries, and the time that they took. Both sums decay.
    records: u64,
    micros: u64,
    /// The pace: from this position on, the log may grow by so many writes, evenly within `micros`.
    position: u64,
    writes: u64,
    is_applied: bool,
}

/// An acknowledged delivery.
#[derive(Clone, Copy, Debug)]
pub(super) struct Acknowledged {
    pub(super) records: u64,
    /// The records that still wait, and the age of the oldest.
    pub(super) backlog: u64,
    pub(super) lag_micros: u64,
    pub(super) was_impeded: bool,
}

impl Brake {
    /// `head` is the position of the log's last record.
    pub(super) fn update(&mut self, delivery: Acknowledged, head: u64, now_micros: u64) {
        let (Acknowledged { records, backlog, lag_micros, was_impeded }, last) = (delivery, *self);
        // Only the growth is excused. Otherwise each change of leaders in an overload would raise the lag for good.
        let growth = if was_impeded { lag_micros.saturating_sub(last.lag_micros) } else { 0 };
        let excused_micros = lag_micros.min(last.excused_micros + growth);
        // Neither an idle period nor an outage says anything about the consumer's speed.
        let passed_micros = now_micros.saturating_sub(last.from_micros);
        let round_micros = match last.lag_micros {
            0 => passed_micros.min(lag_micros),
            _ => passed_micros,
        };
        let kept = |sum: u64| if last.was_impeded { 0 } else { sum * 3 / 4 };
        let (recent, micros) = (kept(last.records) + records, kept(last.micros) + round_micros);
        // The oldest record's age rises only long after a flood has begun, and stays high long after it has ended.
        let foresight = if backlog < FLOOD_RECORDS { 1 } else { 4 };
        let backlog_micros = (backlog.saturating_mul(micros) / recent)
            .saturating_sub(excused_micros)
            .min(foresight * (lag_micros - excused_micros));
        let allowed = if last.is_applied { last.allowed(now_micros) } else { head };
        // A release at the first dip of the backlog would let the next flood in.
        let is_in_use = backlog > 0 && head + records / 4 >= allowed;
        let is_needed = match last.is_applied {
            true => backlog_micros >= TARGET_MICROS / 3 || is_in_use,
            false => backlog_micros >= TARGET_MICROS * 2 / 3,
        };
        let is_applied = is_needed && !was_impeded;
        // The pace of a released brake matters only beyond the limit, where no lag is excused.
        let factor =
            rate_factor(if is_applied { backlog_micros } else { lag_micros }, TARGET_MICROS);
        *self = Brake {
            from_micros: now_micros,
            lag_micros,
            excused_micros,
            was_impeded,
            records: recent,
            micros,
            // Commits of transactions are logged although they are ahead of the pace.
            position: head - head.saturating_sub(allowed).min(records),
            writes: (recent as f64 * factor).ceil() as u64,
            is_applied,
        };
    }

    /// The position up to which the log may have grown by now.
    fn allowed(&self, now_micros: u64) -> u64 {
        let micros = self.micros.max(1);
        let passed_micros = now_micros.saturating_sub(self.from_micros).min(micros);
        self.position + self.writes.saturating_mul(passed_micros).div_ceil(micros)
    }

    /// Whether the record after `head` would be ahead of the pace.
    #[inline]
    pub(super) fn is_ahead(&self, head: u64, now_micros: u64) -> bool {
        head >= self.allowed(now_micros)
    }

    /// Whether the record after `head` has to wait. A clock that was set back releases the brake, and so does a silent
    /// consumer. Under overload a round can take seconds, and a release in each round would let the lag grow for good.
    #[inline]
    pub(super) fn holds(&self, head: u64, now_micros: u64) -> bool {
        self.is_applied
            && (self.from_micros..self.from_micros + 3 * TARGET_MICROS).contains(&now_micros)
            && self.is_ahead(head, now_micros)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const SECOND: u64 = 1_000_000;
    const ROUND_MICROS: u64 = SECOND / 10;

    /// A log whose consumer takes 100 records in each round.
    #[derive(Default)]
    struct Log {
        brake: Brake,
        times: VecDeque<u64>,
        head: u64,
        now_micros: u64,
        is_over_limit: bool,
    }

    impl Log {
        /// Offers writes evenly for a round. Returns how many were allowed.
        fn write(&mut self, offered: u64) -> u64 {
            let (before, began_micros) = (self.head, self.now_micros);
            for step in 1..=offered {
                self.now_micros = began_micros + ROUND_MICROS * step / offered;
                let is_over_limit =
                    self.is_over_limit && self.brake.is_ahead(self.head, self.now_micros);
                if !is_over_limit && !self.brake.holds(self.head, self.now_micros) {
                    self.times.push_back(self.now_micros);
                    self.head += 1;
                }
            }
            self.head - before
        }

        /// Returns the lag.
        fn deliver(&mut self, was_impeded: bool) -> u64 {
            let records = self.times.drain(..self.times.len().min(100)).count() as u64;
            let lag_micros = self.times.front().map_or(0, |time| self.now_micros - time);
            let backlog = self.times.len() as u64;
            let delivery = Acknowledged { records, backlog, lag_micros, was_impeded };
            self.brake.update(delivery, self.head, self.now_micros);
            lag_micros
        }
    }

    #[test]
    fn under_overload_the_lag_settles_at_one_second_and_writes_at_the_delivery_rate() {
        for offered in [110, 200, 400] {
            let mut log = Log::default();
            let rounds = Vec::from_iter((0..900).map(|_| (log.write(offered), log.deliver(false))));
            assert!(rounds.iter().all(|(_, lag)| *lag < 5 * SECOND), "{offered} offered");
            for (writes, lag_micros) in &rounds[600..] {
                assert!(writes.abs_diff(100) <= 5, "{writes} of {offered}");
                assert!(lag_micros.abs_diff(SECOND) <= SECOND / 4, "{lag_micros} µs");
            }
        }
    }

    #[test]
    fn a_flood_is_braked_before_its_records_are_old_and_the_brake_ends_with_it() {
        let mut log = Log::default();
        for round in 0..600 {
            let (writes, lag_micros) = (log.write(1_000), log.deliver(false));
            assert!(round < 2 || writes <= 200, "{writes} writes in round {round}");
            assert!(lag_micros < 3 * SECOND, "{lag_micros} µs in round {round}");
        }
        (0..30).for_each(|_| _ = (log.write(40), log.deliver(false)));
        assert!(!log.brake.is_applied);
    }

    #[test]
    fn a_burst_that_one_delivery_takes_applies_no_brake_even_after_a_long_linger() {
        let mut log = Log::default();
        for offered in [1, 1, 1, 1, 60, 1] {
            (0..3).for_each(|_| assert_eq!(log.write(offered), offered));
            log.deliver(false);
            assert!(!log.brake.is_applied);
        }
    }

    #[test]
    fn beyond_the_limit_the_writes_of_a_throttled_consumer_get_half_its_rate() {
        let mut log = Log::default();
        (0..700).for_each(|_| _ = (log.write(200), log.deliver(true)));
        log.is_over_limit = true;
        for _ in 0..100 {
            assert_eq!(log.write(200), 50);
            log.deliver(true);
        }
    }

    #[test]
    fn a_consumer_that_catches_up_after_an_outage_slows_no_write() {
        let mut log = Log::default();
        (0..200).for_each(|_| assert_eq!(log.write(90), 90));
        assert!(log.deliver(true) > 19 * SECOND);
        for _ in 0..2_000 {
            assert_eq!(log.write(90), 90);
            log.deliver(false);
        }
        assert_eq!(log.brake.excused_micros, 0, "the excuse has ended with the lag");
    }

    #[test]
    fn a_throttled_consumer_slows_no_write_and_a_silent_one_only_for_three_seconds() {
        let mut log = Log::default();
        for _ in 0..300 {
            assert_eq!(log.write(200), 200);
            log.deliver(true);
        }
        for _ in 0..100 {
            log.write(200);
            log.deliver(false);
        }
        let writes = Vec::from_iter((0..31).map(|_| log.write(200)));
        assert_eq!((writes[5..29].iter().sum::<u64>(), writes[30]), (0, 200));
    }

    #[test]
    fn the_lag_stays_bounded_if_deliveries_are_over_a_second_apart_and_leaders_change() {
        for (steps_per_round, offered, impeded_every) in [(16, 20, usize::MAX), (1, 200, 50)] {
            let mut log = Log::default();
            for round in 1..=600 {
                (0..steps_per_round).for_each(|_| _ = log.write(offered));
                let lag_micros = log.deliver(round % impeded_every == 0);
                assert!(round < 100 || lag_micros < 6 * SECOND, "{lag_micros} µs in round {round}");
            }
        }
    }
}
