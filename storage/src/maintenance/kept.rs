//! Chooses the WAL segments to verify. A busy shard trims its segments within seconds, and reading them all would
//! double the WAL's traffic.

use std::collections::VecDeque;

use forebay_core::ids::Lsn;
use forebay_core::time::Nanos;

use crate::log::SealedSegment;

/// A segment is verified if it is still needed so long after it was sealed.
const KEPT_NANOS: u64 = 300 * Nanos::PER_SECOND;

/// The sealed segments that are neither trimmed nor verified.
#[derive(Debug, Default)]
pub struct KeptSegments {
    /// With the time at which each is due.
    waiting: VecDeque<(SealedSegment, Nanos)>,
    next_number: u64,
}

impl KeptSegments {
    /// Offers the segments that are due to `submit`, until that returns false.
    pub fn step(
        &mut self,
        sealed: impl Iterator<Item = SealedSegment>,
        trim_lsn: Lsn,
        now: Nanos,
        mut submit: impl FnMut(SealedSegment) -> bool,
    ) {
        for segment in sealed {
            if segment.number >= self.next_number {
                self.next_number = segment.number + 1;
                self.waiting.push_back((segment, now + KEPT_NANOS));
            }
        }
        while let Some(&(segment, due_at)) = self.waiting.front()
            && (segment.end.lsn <= trim_lsn || now >= due_at && submit(segment))
        {
            self.waiting.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::LogPoint;

    #[test]
    fn only_segments_that_are_kept_for_long_are_verified_and_each_once() {
        let point = |lsn| LogPoint { lsn: Lsn(lsn), ..LogPoint::default() };
        let segment =
            |number| SealedSegment { number, start: point(number), end: point(number + 1) };
        let mut kept = KeptSegments::default();
        let mut offered = |sealed, trimmed, nanos, is_taken| {
            let mut numbers = Vec::new();
            kept.step((0..sealed).map(segment), Lsn(trimmed), Nanos(nanos), |segment| {
                numbers.push(segment.number);
                is_taken
            });
            numbers
        };
        assert!(offered(4, 0, 0, true).is_empty());
        assert_eq!(offered(5, 2, KEPT_NANOS, false), [2]);
        assert_eq!(offered(5, 2, KEPT_NANOS, true), [2, 3]);
        assert_eq!(offered(5, 2, 2 * KEPT_NANOS, true), [4]);
    }
}
