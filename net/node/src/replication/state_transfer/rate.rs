//! The rate limit of a copy.
//!
//! A receiver pauses while a checkpoint waits for its last pages, and between consecutive copies. It makes up
//! for those pauses, at no more than twice the rate. A source cannot know its receivers' pauses, and always
//! allows that.
//!
//! A copy for a move slows down while the source's writes are about to wait for a checkpoint ([`rest_nanos`]).
//! A copy that replaces a lost replica does not.

use forebay_core::time::Nanos;

use super::SnapshotSettings;

/// The rate of a move, and the least of any copy: on NVMe and a data centre's network it takes a few percent of device,
/// link and processor.
const BASE_BYTES_PER_SECOND: u64 = 64 << 20;
/// A group is to lack a replica no longer than this, however large it is.
const EXPOSURE_SECONDS: u64 = 60;
/// Of the members that wait for the same shard, so many raise the rate.
const WAITING_MAX: usize = 3;
/// Longer pauses are made up for no more than this.
const OWED_NANOS_MAX: u64 = 3 * Nanos::PER_SECOND;
/// A copy that begins so soon after the last part is of the same series.
const SERIES_NANOS: u64 = 10 * Nanos::PER_SECOND;
/// Times the rate, while they are.
const HASTE: u64 = 2;
/// Of the rate, what is left to a copy that gives way: it comes to its end under any load.
const GIVEN_WAY_PART: u64 = 4;
/// Well within what a receiver takes for silence.
const REST_NANOS_MAX: u64 = 250 * Nanos::PER_MILLI;

/// The rate of a copy of `bytes_total` if the operator has set none. `waiting` members get theirs after it.
pub(super) fn needed(is_move: bool, bytes_total: u64, waiting: usize) -> u64 {
    if is_move {
        return BASE_BYTES_PER_SECOND;
    }
    let alone = BASE_BYTES_PER_SECOND.max(bytes_total / EXPOSURE_SECONDS);
    alone * (1 + waiting.min(WAITING_MAX) as u64)
}

pub(super) fn nanos_of(bytes: usize, bytes_per_second: u64) -> u64 {
    (bytes as u128 * u128::from(Nanos::PER_SECOND) / u128::from(bytes_per_second.max(1))) as u64
}

/// From such a part to the next, of a copy that gives way.
pub(super) fn rest_nanos(bytes: usize, settings: SnapshotSettings) -> u64 {
    let bytes_per_second = settings.bytes_per_second.unwrap_or(BASE_BYTES_PER_SECOND);
    (GIVEN_WAY_PART * nanos_of(bytes, bytes_per_second)).min(REST_NANOS_MAX)
}

/// The earliest time for the next part of a transfer.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Rate {
    /// When what has gone so far would have, at the rate, and in haste.
    steady_at: Nanos,
    hasty_at: Nanos,
    /// Until when a copy that begins is of the same series.
    series_until: Nanos,
}

impl Rate {
    /// The first part of a copy is here.
    pub(super) fn begin_copy(&mut self, now: Nanos) {
        if now >= self.series_until {
            self.steady_at = now;
        }
    }

    /// The next part does not go before.
    pub(super) fn next_at(self) -> Nanos {
        self.steady_at.max(self.hasty_at)
    }

    /// A part has gone.
    pub(super) fn spend(&mut self, bytes: usize, bytes_per_second: u64, now: Nanos) {
        let nanos = nanos_of(bytes, bytes_per_second);
        let ago = |nanos: u64| Nanos(now.0.saturating_sub(nanos));
        self.steady_at = self.steady_at.max(ago(OWED_NANOS_MAX)) + nanos;
        self.hasty_at = self.hasty_at.max(ago(nanos / HASTE)) + nanos / HASTE;
        self.series_until = self.hasty_at + SERIES_NANOS;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_is_made_up_for_at_twice_the_rate_and_a_long_one_in_part() {
        // Ten parts a second, but for the seconds of a pause.
        let by_second = |pause: std::ops::Range<u64>| {
            let (mut rate, mut parts) = (Rate::default(), [0; 14]);
            for millis in (0..14_000).filter(|millis| !pause.contains(&(millis / 1000))) {
                let now = Nanos(millis * Nanos::PER_MILLI);
                if now >= rate.next_at() {
                    rate.spend(100, 1000, now);
                    parts[millis as usize / 1000] += 1;
                }
            }
            parts
        };
        assert_eq!(by_second(0..0), [10; 14]);
        assert_eq!(by_second(1..2)[..5], [10, 0, 20, 10, 10]);
        assert_eq!(by_second(1..9)[8..], [0, 21, 20, 19, 10, 10]);
    }

    #[test]
    fn a_copy_that_gives_way_is_never_taken_for_silent() {
        let part = forebay_core::message::peer::snapshot::PART_BYTES;
        let at =
            |rate| SnapshotSettings { bytes_per_second: Some(rate), ..SnapshotSettings::DEFAULT };
        assert_eq!(rest_nanos(part, at(100 * part as u64)), 40 * Nanos::PER_MILLI);
        assert!(2 * rest_nanos(part, at(1)) <= SnapshotSettings::DEFAULT.silent_nanos);
    }

    #[test]
    fn the_rate_grows_with_what_is_missing_and_not_for_a_move() {
        let mib = |is_move, gib: u64, waiting| needed(is_move, gib << 30, waiting) >> 20;
        assert_eq!([mib(false, 1, 0), mib(false, 15, 0), mib(false, 1, 100)], [64, 256, 256]);
        assert_eq!(mib(true, 15, 100), 64);
    }

    #[test]
    fn the_pause_between_copies_of_a_series_is_made_up_for_and_no_other() {
        let mut rate = Rate::default();
        // Of 40 parts, which take four seconds at the rate.
        let mut copy_millis = |begin_seconds: u64| {
            let begin = Nanos(begin_seconds * Nanos::PER_SECOND);
            rate.begin_copy(begin);
            (0..40).for_each(|_| rate.spend(100, 1000, rate.next_at().max(begin)));
            rate.next_at().since(begin) / Nanos::PER_MILLI
        };
        assert_eq!([5, 10, 100].map(&mut copy_millis), [4000, 3000, 4000]);
    }
}
