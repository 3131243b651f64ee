//! The units that a partition has consumed, and the requests that it has throttled.

use super::shard::READS_A_WRITE;
use super::{Cause, Operation, READ_UNIT_BYTES, Units};

/// A partition's usage since its group was loaded on this shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Consumed {
    /// By operation: reads, writes.
    pub units: [Units; 2],
    /// Throttled requests, by operation.
    pub throttled: [u64; 2],
    /// The requests among them that exceeded the partition's limit.
    pub throttled_by_partition: [u64; 2],
    /// Those that exceeded the quota.
    pub throttled_by_quota: [u64; 2],
    /// The bytes that vector searches have read.
    pub search_bytes: u64,
    /// Pages of searches that exceeded the partition's limit. Their routers wait, and send them again.
    pub searches_delayed: u64,
    /// Requests that were queued for their share of the shard, or behind a lagging index or stream.
    pub queued: u64,
}

impl Consumed {
    /// Requests that were throttled, by DynamoDB's names for the causes that occurred.
    pub fn by_cause(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let of = |operation: Operation| {
            let at = operation as usize;
            let (by_partition, by_quota) =
                (self.throttled_by_partition[at], self.throttled_by_quota[at]);
            let by_table = self.throttled[at] - by_partition - by_quota;
            [
                (Cause::KeyRange, by_partition),
                (Cause::Provisioned, by_table),
                (Cause::Quota, by_quota),
            ]
            .map(|(cause, count)| (cause.name(operation), count))
        };
        let all = [of(Operation::Read), of(Operation::Write)];
        all.into_iter().flatten().filter(|(_, count)| *count > 0)
    }

    /// Requests that had to wait for capacity.
    #[must_use]
    pub fn waited(&self) -> u64 {
        self.searches_delayed + self.queued
    }

    /// The work for the shard, in half read units. A search counts like an eventually consistent Scan.
    #[inline]
    #[must_use]
    pub fn work_halves(&self) -> u64 {
        let [reads, writes] = self.units;
        reads.halves
            + READS_A_WRITE * writes.halves
            + self.search_bytes.div_ceil(READ_UNIT_BYTES as u64)
    }

    pub(super) fn since(&self, before: &Consumed) -> Consumed {
        let units = |at: usize| Units { halves: self.units[at].halves - before.units[at].halves };
        let count = |now: [u64; 2], before: [u64; 2]| [now[0] - before[0], now[1] - before[1]];
        Consumed {
            units: [units(0), units(1)],
            throttled: count(self.throttled, before.throttled),
            throttled_by_partition: count(
                self.throttled_by_partition,
                before.throttled_by_partition,
            ),
            throttled_by_quota: count(self.throttled_by_quota, before.throttled_by_quota),
            search_bytes: self.search_bytes - before.search_bytes,
            searches_delayed: self.searches_delayed - before.searches_delayed,
            queued: self.queued - before.queued,
        }
    }
}
