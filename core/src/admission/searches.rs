//! The limit of a partition's vector searches. As in DynamoDB, they are metered in bytes, and use no read units.
//!
//! A page's size is unknown when it arrives. So a page is admitted while the bucket is not in debt, and pays as it reads.

use super::bucket::{Bucket, UNIT, UNIT_A_SECOND, during};
use super::reservations::WAIT_NANOS_MAX;
use crate::time::Nanos;

/// The bucket's unit is a megabyte.
const UNIT_BYTES: i64 = 1_000_000;

/// Holds at most one second of the limit.
#[derive(Debug)]
pub(super) struct SearchBucket(Bucket);

impl SearchBucket {
    pub(super) fn new(bytes_a_second: u64, now: Nanos) -> SearchBucket {
        let rate = bytes_a_second.div_ceil((UNIT_BYTES / UNIT_A_SECOND) as u64);
        let mut bucket = Bucket::new(rate.max(1) as i64, 1, now);
        bucket.fill();
        SearchBucket(bucket)
    }

    /// Admits a page, or returns its retry delay in nanoseconds. A search that `has_begun` may borrow one second of the
    /// limit, so that it ends before new searches start.
    pub(super) fn admit(&mut self, has_begun: bool, now: Nanos) -> Result<(), u64> {
        self.0.refill(now);
        let debt = -self.0.level() - during(self.0.rate(), has_begun.into());
        if debt < 0 {
            return Ok(());
        }
        let micros = (debt / self.0.rate()) as u64 + 1;
        Err(micros.saturating_mul(Nanos::PER_MICRO).min(WAIT_NANOS_MAX))
    }

    pub(super) fn take(&mut self, bytes: usize) {
        self.0.take(bytes as i64 * (UNIT / UNIT_BYTES));
    }
}

#[cfg(test)]
mod tests {
    use crate::admission::{Admission, Capacity, Caps, Units};
    use crate::ids::TableId;
    use crate::time::Nanos;

    const PARTITION: (TableId, u32) = (TableId(7), 0);

    fn shard(capacity: Capacity) -> Admission {
        let mut admission = Admission::new(Caps::default(), Nanos(0));
        admission.set_capacity(PARTITION.0, capacity, [(1, 1); 2], Nanos(0));
        admission
    }

    #[test]
    fn searches_get_a_gigabyte_a_second_and_use_no_read_units() {
        for (capacity, expected) in [(Capacity::OnDemand, 440), (Capacity::Unmetered, 10_000)] {
            let (mut admission, mut served) = (shard(capacity), 0);
            // Ten seconds, and the one that a new bucket holds.
            for millis in 0..10_000 {
                if admission
                    .admit_search(PARTITION, false, Nanos(millis * Nanos::PER_MILLI))
                    .is_ok()
                {
                    admission.charge_search(0, 25_000_000);
                    served += 1;
                }
            }
            assert_eq!((served, admission.consumed(0).units), (expected, [Units::ZERO; 2]));
        }
    }

    #[test]
    fn a_search_that_has_begun_goes_before_a_new_one() {
        let mut admission = shard(Capacity::OnDemand);
        admission.admit_search(PARTITION, false, Nanos(0)).unwrap();
        admission.charge_search(0, 1_500_000_000);
        let throttle = admission.admit_search(PARTITION, false, Nanos(0)).unwrap_err();
        assert_eq!(throttle.retry_after_nanos / Nanos::PER_MILLI, 500);
        admission.admit_search(PARTITION, true, Nanos(0)).unwrap();
        admission.charge_search(0, 500_000_000);
        assert!(admission.admit_search(PARTITION, true, Nanos(0)).is_err());
    }

    #[test]
    fn searches_count_for_the_fair_queue_and_make_a_partition_hot_at_half_of_its_limit() {
        let mut admission = shard(Capacity::OnDemand);
        admission.admit_search(PARTITION, false, Nanos(0)).unwrap();
        for (bytes, hot) in [(100_000 * 4096, 0), (125_000 * 4096, 1)] {
            admission.charge_search(0, bytes);
            admission.end_second();
            assert_eq!((admission.hot().count(), admission.active().count()), (hot, 1));
        }
        assert_eq!(admission.served_halves(), 225_000);
    }

    #[test]
    fn searches_make_a_partition_of_an_unmetered_index_hot_too() {
        let mut admission = shard(Capacity::Unmetered);
        admission.charge_search(0, 600_000_000);
        admission.end_second();
        assert!(admission.used(0).is_hot());
    }
}
