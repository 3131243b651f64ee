//! A log-linear latency histogram that one thread writes and others read.
//!
//! Values are nanoseconds. Each value below 32 has its own bucket. From 32 on, the range between two consecutive powers
//! of two (an *octave*) is divided into 32 equal buckets. A bucket's width is thus at most 1/32 of its lower bound (3.1
//! %), and its middle is at most 1.6 % away from any value in it. This is the layout of HdrHistogram (Gil Tene) with
//! five bits of precision. Recording a value takes a shift, an index and three plain stores, with no allocation and no
//! atomic read-modify-write instruction. The operator HTTP server computes percentiles from a
//! [`LatencyHistogram::snapshot`], with the `hdrhistogram` crate.
//!
//! ```text
//!   value   0 … 31 │ 32 … 63 │ 64 … 127 │ 128 … 255 │ …  │ 2^39 … 2^40-1 (18 minutes) │ more
//!   width      1   │    1    │     2    │      4    │    │        2^34                │ last
//! ```

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use hdrhistogram::Histogram;

/// The number of bits after a value's leading 1 bit that select its bucket, among the buckets of the same power of two.
const PRECISION_BITS: u32 = 5;
/// Buckets per power of two.
const BUCKETS_PER_OCTAVE: usize = 1 << PRECISION_BITS;
/// The number of bits in the largest value that the histogram distinguishes. All values from 2^40 ns (18 minutes) on
/// count in the last bucket. Every timeout is far shorter than that.
const VALUE_BITS: u32 = 40;
/// The total number of buckets: one for each value below 32, and then 32 for each of the 35 powers of two from 2^5 to
/// 2^39.
const BUCKETS: usize = BUCKETS_PER_OCTAVE * (VALUE_BITS - PRECISION_BITS + 1) as usize;

/// The lowest bucket bound in `/metrics`, as a power of two of nanoseconds: about 1 µs.
const EXPORT_BITS_MIN: u32 = 10;
/// The highest finite bucket bound in `/metrics`: about 17 s.
const EXPORT_BITS_MAX: u32 = 34;

const _: () = assert!(BUCKETS == 1152, "nine kilobytes a histogram");
const _: () = assert!(bucket_of(u64::MAX) == BUCKETS - 1);
const _: () = assert!(bucket_of((1 << VALUE_BITS) - 1) == BUCKETS - 1);
const _: () = assert!(bucket_of(31) == 31 && bucket_of(32) == 32 && bucket_of(64) == 64);

const fn bucket_of(value: u64) -> usize {
    let value = if value >> VALUE_BITS == 0 { value } else { (1 << VALUE_BITS) - 1 };
    if value < BUCKETS_PER_OCTAVE as u64 {
        return value as usize;
    }
    let shift = 63 - value.leading_zeros() - PRECISION_BITS;
    // `value >> shift` lies in 32..64, and selects one of the 32 buckets of the value's power of two. Those 32 buckets
    // come after the buckets of all smaller powers of two.
    shift as usize * BUCKETS_PER_OCTAVE + (value >> shift) as usize
}

/// Smallest value of a bucket.
const fn lower_bound(bucket: usize) -> u64 {
    if bucket < 2 * BUCKETS_PER_OCTAVE {
        return bucket as u64;
    }
    let shift = bucket / BUCKETS_PER_OCTAVE - 1;
    ((bucket - shift * BUCKETS_PER_OCTAVE) as u64) << shift
}

/// The midpoint of a bucket's range, which represents all values in the bucket.
const fn middle(bucket: usize) -> u64 {
    let low = lower_bound(bucket);
    low + (lower_bound(bucket + 1) - low - 1) / 2
}

/// A histogram of nanosecond values. One thread writes it, and any thread may read it.
///
/// Invariant: the number of recorded values is the sum of the buckets; there is no second count
/// that could disagree with it.
pub struct LatencyHistogram {
    buckets: Box<[AtomicU64]>,
    sum_nanos: AtomicU64,
    max_nanos: AtomicU64,
}

impl Default for LatencyHistogram {
    fn default() -> LatencyHistogram {
        LatencyHistogram {
            buckets: (0..BUCKETS).map(|_| AtomicU64::new(0)).collect(),
            sum_nanos: AtomicU64::new(0),
            max_nanos: AtomicU64::new(0),
        }
    }
}

impl LatencyHistogram {
    /// Counts one value. Only the owning thread calls this.
    #[inline]
    pub fn record(&self, nanos: u64) {
        let bucket = &self.buckets[bucket_of(nanos)];
        bucket.store(bucket.load(Relaxed) + 1, Relaxed);
        self.sum_nanos.store(self.sum_nanos.load(Relaxed).wrapping_add(nanos), Relaxed);
        if nanos > self.max_nanos.load(Relaxed) {
            self.max_nanos.store(nanos, Relaxed);
        }
    }

    /// Largest value so far, exactly.
    #[must_use]
    pub fn max_nanos(&self) -> u64 {
        self.max_nanos.load(Relaxed)
    }

    /// Sum of all values.
    #[must_use]
    pub fn sum_nanos(&self) -> u64 {
        self.sum_nanos.load(Relaxed)
    }

    /// A copy from which percentiles can be computed, in nanoseconds.
    #[must_use]
    pub fn snapshot(&self) -> Histogram<u64> {
        let mut copy = Histogram::new_with_bounds(1, 1 << VALUE_BITS, 3)
            .expect("constant bounds that hdrhistogram accepts");
        for (index, bucket) in self.buckets.iter().enumerate() {
            let count = bucket.load(Relaxed);
            if count > 0 {
                copy.saturating_record_n(middle(index).max(1), count);
            }
        }
        copy
    }

    /// Returns the buckets for `/metrics`: each upper bound in seconds, with the number of values in that bucket alone.
    /// The last bound is infinite, and is printed as `+Inf`. A value equal to a bound counts in the next bucket.
    /// OpenMetrics defines bounds as inclusive, so each bound is off by one nanosecond.
    #[must_use]
    pub fn export(&self) -> Vec<(f64, u64)> {
        let mut bounds = Vec::with_capacity((EXPORT_BITS_MAX - EXPORT_BITS_MIN) as usize + 2);
        let mut first = 0;
        for bits in EXPORT_BITS_MIN..=EXPORT_BITS_MAX {
            let end = bucket_of(1 << bits);
            bounds.push(((1u64 << bits) as f64 / 1e9, self.count_in(first, end)));
            first = end;
        }
        bounds.push((f64::INFINITY, self.count_in(first, BUCKETS)));
        bounds
    }

    fn count_in(&self, first: usize, end: usize) -> u64 {
        self.buckets[first..end].iter().map(|bucket| bucket.load(Relaxed)).sum()
    }
}

/// The sum of several latency histograms, in the coarser buckets that [`LatencyHistogram::export`] produces for
/// `/metrics`.
#[derive(Debug, Default)]
pub struct LatencySum {
    /// Each bucket's upper bound in seconds, with the number of values in that bucket. Empty until a histogram is
    /// added.
    pub buckets: Vec<(f64, u64)>,
    /// The sum of all values.
    pub sum_nanos: u64,
}

impl LatencySum {
    /// Adds up the histograms that have the same label. A label whose histograms are all empty is left out.
    pub fn by_label<'a>(
        histograms: impl IntoIterator<Item = (&'static str, &'a LatencyHistogram)>,
    ) -> BTreeMap<&'static str, LatencySum> {
        let mut sums = BTreeMap::<_, LatencySum>::new();
        for (label, histogram) in histograms.into_iter().filter(|(_, it)| it.max_nanos() > 0) {
            sums.entry(label).or_default().add(histogram);
        }
        sums
    }

    /// Adds a histogram.
    pub fn add(&mut self, histogram: &LatencyHistogram) {
        let earlier = std::mem::replace(&mut self.buckets, histogram.export());
        self.buckets.iter_mut().zip(earlier).for_each(|(sum, (_, count))| sum.1 += count);
        self.sum_nanos = self.sum_nanos.wrapping_add(histogram.sum_nanos());
    }

    /// The buckets' counts.
    #[must_use]
    pub fn counts(&self) -> Vec<u64> {
        self.buckets.iter().map(|(_, count)| *count).collect()
    }
}

impl std::fmt::Debug for LatencyHistogram {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LatencyHistogram")
            .field("count", &self.count_in(0, BUCKETS))
            .field("max_nanos", &self.max_nanos())
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_tile_the_values_without_gap_or_overlap() {
        for bucket in 0..BUCKETS - 1 {
            let (low, next) = (lower_bound(bucket), lower_bound(bucket + 1));
            assert!(low < next);
            assert_eq!(bucket_of(low), bucket);
            assert_eq!(bucket_of(next - 1), bucket);
        }
    }

    #[test]
    fn a_bucket_is_never_wider_than_a_thirty_second_of_its_values() {
        for bucket in BUCKETS_PER_OCTAVE..BUCKETS - 1 {
            let (low, next) = (lower_bound(bucket), lower_bound(bucket + 1));
            assert!((next - low) * 32 <= low, "bucket {bucket}");
        }
    }

    #[test]
    fn percentiles_are_within_two_percent_of_exact_ones() {
        let histogram = LatencyHistogram::default();
        for value in 1..=100_000u64 {
            histogram.record(value * 10);
        }
        let snapshot = histogram.snapshot();
        assert_eq!(snapshot.len(), 100_000);
        for quantile in [0.5, 0.9, 0.99, 0.999] {
            let exact = quantile * 1e6;
            let found = snapshot.value_at_quantile(quantile) as f64;
            assert!((found - exact).abs() / exact < 0.02, "{quantile}: {found} for {exact}");
        }
        assert_eq!(histogram.max_nanos(), 1_000_000);
    }

    #[test]
    fn export_counts_every_value_once() {
        let histogram = LatencyHistogram::default();
        for value in [0, 1, 1023, 1024, 5_000_000, u64::MAX] {
            histogram.record(value);
        }
        let export = histogram.export();
        assert_eq!(export[0], (1.024e-6, 3));
        assert_eq!(export.iter().map(|(_, count)| count).sum::<u64>(), 6);
        assert_eq!(*export.last().unwrap(), (f64::INFINITY, 1));
    }
}
