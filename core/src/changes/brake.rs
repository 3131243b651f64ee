//! Slows a partition's writes to the rate at which an index or a stream takes them.
//!
//! Each delivered record allows [`rate_factor`] further writes, so under overload the lag settles at its target.
//! ScyllaDB delays base writes for its views in a similar way.
//!
//! The oldest record's age stays high long after the backlog has shrunk. A brake that followed only that age would empty
//! the backlog, release itself, and let the next flood in. So it follows the time that the backlog needs at the recent
//! delivery rate, if that is lower.
//!
//! Only an acknowledged delivery applies the brake, so a consumer that stands still slows nothing here. Lag is also
//! *excused* if it arose while the consumer was throttled or unreachable, or before the pump began. The brake then acts
//! only if the lag grows beyond that, and [`Limits`](super::Limits) bound the rest.

use crate::overload::rate_factor;

/// The lag at which writes equal deliveries. Braking starts at two thirds of it, above the longest linger of a batch.
const TARGET_MICROS: u64 = 1_000_000;

/// One consumer's brake.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Brake {
    excused_micros: u64,
    /// At the last delivery.
    lag_micros: u64,
    applied: Option<Applied>,
}

/// What the last delivery has allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Applied {
    /// The log may grow up to this position.
    position: u64,
    from_micros: u64,
    /// The brake is released then, unless a delivery renews it.
    until_micros: u64,
    /// The recent deliveries, and the time that they took. Both sums decay.
    records: u64,
    micros: u64,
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
        let Acknowledged { records, backlog, lag_micros, was_impeded } = delivery;
        // Only the growth is excused. Otherwise each change of leaders in an overload would raise the lag for good.
        let growth = lag_micros.saturating_sub(std::mem::replace(&mut self.lag_micros, lag_micros));
        self.excused_micros =
            lag_micros.min(self.excused_micros + if was_impeded { growth } else { 0 });
        let last = self.applied.take();
        let is_used_up = backlog > 0 && last.is_some_and(|it| head >= it.position);
        if was_impeded || lag_micros - self.excused_micros < TARGET_MICROS * 2 / 3 && !is_used_up {
            return;
        }
        let round_micros = last.map_or(0, |it| now_micros.saturating_sub(it.from_micros));
        let recent =
            last.map(|it| (it.records * 3 / 4 + records, it.micros * 3 / 4 + round_micros));
        let expected_micros =
            recent.map_or(lag_micros, |(records, micros)| backlog.saturating_mul(micros) / records);
        let unexcused = lag_micros.min(expected_micros).saturating_sub(self.excused_micros);
        let writes = (records as f64 * rate_factor(unexcused, TARGET_MICROS)).ceil() as u64;
        // Commits of transactions are logged although the limit was reached.
        let overdrawn = last.map_or(0, |it| head.saturating_sub(it.position)).min(records);
        // Under overload a round can take seconds. A release in each round would let the lag grow without bound.
        let hold_micros = 3 * TARGET_MICROS;
        let (records, micros) = recent.unwrap_or_default();
        self.applied = Some(Applied {
            position: head + writes - overdrawn,
            from_micros: now_micros,
            until_micros: now_micros + hold_micros,
            records,
            micros,
        });
    }

    /// Whether the record after `head` has to wait. A clock that was set back releases the brake.
    #[inline]
    pub(super) fn holds(&self, head: u64, now_micros: u64) -> bool {
        self.applied.is_some_and(|it| {
            head >= it.position && (it.from_micros..it.until_micros).contains(&now_micros)
        })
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
    }

    impl Log {
        /// Returns how many of the offered writes were allowed.
        fn write(&mut self, offered: u64) -> u64 {
            let is_allowed = |ahead: &u64| !self.brake.holds(self.head + ahead, self.now_micros);
            let writes = (0..offered).take_while(is_allowed).count() as u64;
            self.times.extend((0..writes).map(|_| self.now_micros));
            (self.head, self.now_micros) = (self.head + writes, self.now_micros + ROUND_MICROS);
            writes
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
    fn after_a_flood_the_brake_stays_applied_until_the_overload_ends() {
        let mut log = Log::default();
        for round in 0..600 {
            let (writes, lag_micros) = (log.write(1_000), log.deliver(false));
            assert!(round < 12 || writes <= 200, "{writes} writes in round {round}");
            assert!(round < 300 || lag_micros < 2 * SECOND, "{lag_micros} µs in round {round}");
        }
        (0..30).for_each(|_| _ = (log.write(40), log.deliver(false)));
        assert_eq!(log.brake, Brake::default());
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
        assert_eq!(log.brake, Brake::default(), "the excuse has ended with the lag");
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
        assert_eq!((writes[1..30].iter().sum::<u64>(), writes[30]), (0, 200));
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
