//! Retry delays that hold: a throttled request gets a time to retry, and its units are reserved for
//! it.
//!
//! ```text
//!   now                      due                      due + grace
//!    │ throttled ─────────────►│ units reserved ────────►│ released
//!    │ the next request ───────────►│ …
//! ```
//!
//! A bucket that only reported when its next unit arrives would give every client the same time,
//! and then throttle all but one again. Each request therefore gets a time after those before it,
//! and new requests cannot take its units until it returns or the grace period ends. A request is
//! identified by a hash, because clients of every version retry it unchanged.
//!
//! If most clients do not return in time, fewer units are reserved. Otherwise the units would be
//! withheld for the grace period and then released at once, and the table would be served in waves.
//!
//! Beyond [`RESERVATIONS_MAX`], requests still get ordered retry times, but no reservation. No
//! memory is used while nothing is throttled.

use std::collections::VecDeque;

use crate::time::Nanos;

/// The most reservations: 100 KB.
const RESERVATIONS_MAX: usize = 4096;
/// How long a reservation lasts once it is due. Clients add jitter: a quarter of the delay, up to
/// 100 ms.
const GRACE_NANOS: u64 = 150 * Nanos::PER_MILLI;
/// The longest retry delay.
pub(super) const WAIT_NANOS_MAX: u64 = 10 * Nanos::PER_SECOND;
/// The retry delay while the refill rate is zero or negative.
const NO_REFILL_NANOS: u64 = 200 * Nanos::PER_MILLI;
/// The moving average of request costs covers about this many requests.
const COSTS_AVERAGED: i64 = 32;
/// The no-show rate is a fraction of `ALL`, averaged over about `RESERVATIONS_AVERAGED`
/// reservations.
const ALL: i64 = 1 << 16;
const RESERVATIONS_AVERAGED: i64 = 256;
/// Units for this many requests stay reserved, however high the no-show rate.
const KEPT_REQUESTS_MIN: i64 = 8;

#[derive(Clone, Copy, Debug)]
struct Reservation {
    request_hash: u32,
    /// Zero once the request has returned.
    reserved: i64,
    due: Nanos,
}

/// A bucket's level and refill rate.
#[derive(Clone, Copy, Debug)]
pub(super) struct BucketState {
    pub(super) level: i64,
    pub(super) rate: i64,
}

/// How long `amount` takes to come in at a positive rate, up to [`WAIT_NANOS_MAX`].
pub(super) fn wait_nanos(amount: i64, rate: i64) -> u64 {
    // Billionths of a unit by thousandths a second are microseconds.
    let micros = (amount.max(0) as u64).div_ceil(rate as u64);
    micros.saturating_mul(Nanos::PER_MICRO).min(WAIT_NANOS_MAX)
}

/// The units promised to throttled requests. Amounts and rates are those of [`super::bucket`].
#[derive(Debug, Default)]
pub(super) struct Reservations {
    /// Ordered by due time.
    queue: VecDeque<Reservation>,
    /// How many reservations are due, and their total amount.
    due_count: usize,
    owed: i64,
    /// The total amount of the reservations that are not due yet.
    pending: i64,
    last_due: Nanos,
    /// The average final cost of a request, and its mean deviation.
    mean: i64,
    spread: i64,
    /// The fraction of requests that did not return in time, out of [`ALL`].
    no_shows: i64,
}

impl Reservations {
    /// Checks whether a request with the minimum cost `cost` may pass. If not, returns its retry
    /// delay in nanoseconds.
    #[inline]
    pub(super) fn check(
        &mut self,
        request_hash: u32,
        cost: i64,
        state: BucketState,
        now: Nanos,
    ) -> Result<(), u64> {
        if self.is_free(cost, state.level) {
            return Ok(());
        }
        self.check_contended(request_hash, cost, state, now)
    }

    /// Whether any request may take `cost`: the level suffices, and nothing is reserved.
    #[inline]
    pub(super) fn is_free(&self, cost: i64, level: i64) -> bool {
        self.queue.is_empty() && level >= cost
    }

    #[cold]
    fn check_contended(
        &mut self,
        request_hash: u32,
        cost: i64,
        state: BucketState,
        now: Nanos,
    ) -> Result<(), u64> {
        self.advance(now);
        let free = state.level - self.held_back(cost);
        if free >= cost && (self.queue.is_empty() || free >= cost + self.slack()) {
            return Ok(());
        }
        // Other due requests may be late, so the one that has returned goes first.
        if state.level >= cost && self.find(request_hash).is_some() {
            return Ok(());
        }
        Err(self.reserve(request_hash, cost, state, now))
    }

    /// The amount that new requests must leave for due ones: twice what is likely to be claimed,
    /// and at most what is owed.
    fn held_back(&self, cost: i64) -> i64 {
        let likely = (self.owed / ALL).saturating_mul(ALL - self.no_shows);
        let least = cost.max(self.mean).saturating_mul(KEPT_REQUESTS_MIN);
        self.owed.min(likely.saturating_mul(2).max(least))
    }

    /// Releases the reservation of an admitted request, if it has one.
    #[inline]
    pub(super) fn redeem(&mut self, request_hash: u32) {
        if self.owed > 0
            && let Some(at) = self.find(request_hash)
        {
            self.owed -= std::mem::take(&mut self.queue[at].reserved);
        }
    }

    /// Adds a request's final cost to the averages.
    #[inline]
    pub(super) fn record_cost(&mut self, cost: i64) {
        let beyond = cost - self.mean;
        // Skip the update when all requests cost about the same, since it would change nothing.
        if beyond.abs().max(self.spread) >= 2 * COSTS_AVERAGED {
            self.spread += (beyond.abs() - self.spread) / COSTS_AVERAGED;
            self.mean += beyond / COSTS_AVERAGED;
        }
    }

    /// An extra margin that new requests must leave, because the waiting requests may cost more
    /// than estimated. It is the likely total error.
    fn slack(&self) -> i64 {
        2 * self.spread * self.queue.len().isqrt() as i64
    }

    /// The amount reserved for requests that are due.
    pub(super) fn owed(&self) -> i64 {
        self.owed
    }

    /// The amount reserved for all throttled requests that have not returned.
    pub(super) fn waiting(&self) -> i64 {
        self.owed + self.pending
    }

    #[cold]
    fn find(&self, request_hash: u32) -> Option<usize> {
        let mut due = self.queue.iter().take(self.due_count);
        due.position(|reservation| {
            reservation.request_hash == request_hash && reservation.reserved > 0
        })
    }

    pub(super) fn advance(&mut self, now: Nanos) {
        while let Some(next) = self.queue.get(self.due_count).filter(|next| next.due <= now) {
            self.pending -= next.reserved;
            self.owed += next.reserved;
            self.due_count += 1;
        }
        while let Some(first) = self.queue.front().filter(|first| first.due + GRACE_NANOS <= now) {
            let no_shows = if first.reserved > 0 { ALL } else { 0 };
            self.no_shows += (no_shows - self.no_shows) / RESERVATIONS_AVERAGED;
            self.owed -= first.reserved;
            self.due_count -= 1;
            self.queue.pop_front();
        }
    }

    fn reserve(&mut self, request_hash: u32, cost: i64, state: BucketState, now: Nanos) -> u64 {
        if state.rate <= 0 {
            return NO_REFILL_NANOS;
        }
        let reserved = cost.max(self.mean);
        let nanos = |amount: i64| wait_nanos(amount, state.rate);
        let before = self.owed + self.pending + self.slack();
        let alone = nanos(before + reserved - state.level);
        let behind = self.last_due.since(now).saturating_add(nanos(reserved));
        // If the rate has risen since earlier requests were throttled, do not queue behind their
        // times.
        let is_order_kept = self.last_due > now && behind / 2 <= alone;
        let wait = if is_order_kept || self.queue.len() >= RESERVATIONS_MAX {
            alone.max(behind)
        } else {
            alone
        };
        if wait >= WAIT_NANOS_MAX {
            return WAIT_NANOS_MAX;
        }
        let due = now + wait;
        self.last_due = due;
        if self.queue.len() < RESERVATIONS_MAX {
            let at = self.queue.partition_point(|other| other.due <= due).max(self.due_count);
            self.queue.insert(at, Reservation { request_hash, reserved, due });
            self.pending += reserved;
        }
        wait.max(Nanos::PER_MICRO)
    }
}

#[cfg(test)]
mod tests {
    use std::cmp::Reverse;
    use std::collections::BinaryHeap;

    use super::super::bucket::{Bucket, UNIT, UNIT_A_SECOND};
    use super::*;

    /// Clients that always have a next request, and come back when they are told to, with jitter. What they
    /// were served in a second, and how many of a hundred that waited passed at the first try.
    fn busy(clients: u32, units_a_second: i64, costs: &[i64]) -> (f64, f64) {
        let rate = units_a_second * UNIT_A_SECOND;
        let mut bucket = Bucket::new(rate, 1, Nanos(0));
        let mut reservations = Reservations::default();
        let mut random = 7_u64;
        let mut draw = move |below: u64| {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695);
            (random >> 33) % below.max(1)
        };
        let mut events: BinaryHeap<Reverse<(u64, u32, u32, bool)>> = (0..clients)
            .map(|client| Reverse((u64::from(client) * 1000, client, client, false)))
            .collect();
        let (begin, end) = (5 * Nanos::PER_SECOND, 25 * Nanos::PER_SECOND);
        let (mut spent, mut back, mut passed, mut number) = (0_i64, 0_u32, 0_u32, clients);
        while let Some(Reverse((at, client, request_hash, waited))) = events.pop()
            && at < end
        {
            let now = Nanos(at);
            bucket.refill(now);
            let state = BucketState { level: bucket.level(), rate: bucket.rate() };
            let asked = reservations.check(request_hash, UNIT, state, now);
            if waited && at > begin {
                back += 1;
                passed += u32::from(asked.is_ok());
            }
            match asked {
                Ok(()) => {
                    let cost = costs[number as usize % costs.len()];
                    reservations.redeem(request_hash);
                    reservations.record_cost(cost);
                    bucket.take(cost);
                    spent += if at > begin { cost } else { 0 };
                    number += 1;
                    events.push(Reverse((at + 200_000 + draw(100_000), client, number, false)));
                }
                Err(nanos) => {
                    let jitter = draw((nanos / 4).min(100 * Nanos::PER_MILLI));
                    events.push(Reverse((
                        at + nanos + jitter + 100_000,
                        client,
                        request_hash,
                        true,
                    )));
                }
            }
        }
        let seconds = (end - begin) as f64 / Nanos::PER_SECOND as f64;
        (spent as f64 / UNIT as f64 / seconds, 100.0 * f64::from(passed) / f64::from(back))
    }

    #[test]
    fn who_comes_back_when_told_passes_and_nothing_is_wasted() {
        for (clients, costs) in [
            (8, &[UNIT][..]),
            (100, &[UNIT]),
            (900, &[UNIT]),
            (3000, &[UNIT]),
            (100, &[UNIT, 3 * UNIT]),
        ] {
            let (rate, first_try) = busy(clients, 1000, costs);
            assert!((980.0..1050.0).contains(&rate), "{clients} clients: {rate} units a second");
            assert!(first_try >= 95.0, "{clients} clients: {first_try} of 100 at the first try");
        }
    }

    #[test]
    fn who_comes_back_passes_beside_many_who_do_not() {
        // 2,000 strangers a second. Of those who are refused one in fifty comes back, 40 ms late.
        let mut bucket = Bucket::new(1200 * UNIT_A_SECOND, 1, Nanos(0));
        let (mut reservations, mut back) =
            (Reservations::default(), BinaryHeap::<Reverse<(Nanos, u32)>>::new());
        let mut check = |request_hash: u32, now: Nanos| -> Result<(), u64> {
            bucket.refill(now);
            reservations.check(
                request_hash,
                UNIT,
                BucketState { level: bucket.level(), rate: bucket.rate() },
                now,
            )?;
            reservations.redeem(request_hash);
            bucket.take(UNIT);
            Ok(())
        };
        let (mut refused, mut passed) = (0_u32, Vec::new());
        for request_hash in 0..40_000 {
            let now = Nanos(u64::from(request_hash) * 500 * Nanos::PER_MICRO);
            while let Some(Reverse((_, request_hash))) =
                back.peek().copied().filter(|Reverse((at, _))| *at <= now)
            {
                back.pop();
                passed.push(check(request_hash, now).is_ok());
            }
            if let Err(nanos) = check(request_hash, now) {
                refused += 1;
                let at = now + nanos + 40 * Nanos::PER_MILLI;
                back.extend(refused.is_multiple_of(50).then_some(Reverse((at, request_hash))));
            }
        }
        assert!(passed.len() > 200 && !passed.contains(&false), "{passed:?}");
    }

    #[test]
    fn what_is_kept_for_somebody_is_anybodys_after_a_while() {
        let mut reservations = Reservations::default();
        let state = |level| BucketState { level, rate: 10 * UNIT_A_SECOND };
        let wait = reservations.check(1, UNIT, state(0), Nanos(0)).unwrap_err();
        assert_eq!(wait, 100 * Nanos::PER_MILLI);
        assert_eq!(reservations.check(2, UNIT, state(0), Nanos(0)), Err(200 * Nanos::PER_MILLI));
        let due = Nanos(wait);
        assert!(reservations.check(3, UNIT, state(UNIT), due).is_err(), "a stranger");
        assert_eq!(reservations.check(1, UNIT, state(UNIT), due), Ok(()));
        let second_due = Nanos(2 * wait);
        assert!(reservations.check(4, UNIT, state(UNIT), second_due + GRACE_NANOS - 1).is_err());
        let mut alone = Reservations::default();
        assert_eq!(alone.check(1, UNIT, state(0), Nanos(0)), Err(wait));
        assert_eq!(alone.check(4, UNIT, state(UNIT), due + GRACE_NANOS), Ok(()));
    }

    #[test]
    fn nobody_waits_for_the_times_of_those_who_were_sent_away_when_less_came_in() {
        let mut reservations = Reservations::default();
        let mut told = |request_hash, units_a_second| {
            let state = BucketState { level: 0, rate: units_a_second * UNIT_A_SECOND };
            reservations.check(request_hash, UNIT, state, Nanos(0)).unwrap_err() / Nanos::PER_MILLI
        };
        assert_eq!((1..=8).map(|request_hash| told(request_hash, 1)).max(), Some(8000));
        assert_eq!([told(9, 10), told(10, 10)], [900, 1000]);
    }
}
