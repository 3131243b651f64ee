//! An operator's quota for all tables whose names match a pattern, and a shard's buckets for its units.
//!
//! To a GAC server, a quota is one more table. Its buckets save only one second, and put no limit on partitions.
//!
//! A shard's share of one second can be smaller than one request. So any request passes while the shard's debt is small.
//! For the same reason, nothing is [reserved](super::reservations) for throttled requests: the reservations of clients
//! that do not return would hold the whole bucket.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::bucket::{UNIT, amount};
use super::grants::WANTED_IDLE;
use super::shard::{PAGE_DEBT_MAX, part_of, thousandths};
use super::share::Share;
use super::{Arrival, Cause, Operation, Report, Throttle};
use crate::ids::{IdMap, TableId};
use crate::plural::counted;
use crate::size::ByteSize;
use crate::time::Nanos;

/// A shard admits requests until it has this debt, so that a few may arrive together however small its share is.
const CREDIT: i64 = 4 * UNIT;

/// Limits for all tables that match a pattern, together. None is no limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Quota {
    /// The tables' names. `*` stands for any characters.
    pub pattern: String,
    /// The bytes of their items, indexes and streams, in one replica and before compression.
    pub bytes: Option<u64>,
    /// Their number.
    pub tables: Option<u64>,
    /// Units a second.
    pub read_units: Option<u64>,
    /// Units a second.
    pub write_units: Option<u64>,
}

impl Quota {
    /// The limits in units a second, by operation.
    #[must_use]
    pub fn units(&self) -> [Option<u64>; 2] {
        [self.read_units, self.write_units]
    }
}

impl core::fmt::Display for Quota {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        let limits = [
            self.bytes.map(|it| ByteSize(it).to_string()),
            self.tables.map(|it| counted(it, "table")),
            self.read_units.map(|it| format!("{} a second", counted(it, "read unit"))),
            self.write_units.map(|it| format!("{} a second", counted(it, "write unit"))),
        ];
        let limits = Vec::from_iter(limits.into_iter().flatten()).join(", ");
        write!(f, "{}: {}", self.pattern, if limits.is_empty() { "no limit" } else { &limits })
    }
}

/// Identifies a quota while its limits change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct QuotaId(pub u64);

impl QuotaId {
    /// An even id above 0. Tables have odd ones, so GAC servers keep both apart.
    #[must_use]
    pub fn from_random(random: u64) -> QuotaId {
        QuotaId(random & !1 | 2)
    }
}

/// A shard's shares of the quotas that limit units.
#[derive(Debug, Default)]
pub(super) struct QuotaBuckets {
    /// By operation: the limit in units a second, and the share.
    shares: BTreeMap<QuotaId, [Option<(u64, Share)>; 2]>,
    tables: IdMap<TableId, QuotaId>,
}

impl QuotaBuckets {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.shares.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.shares.len()
    }

    pub(super) fn set(
        &mut self,
        id: QuotaId,
        limits: [Option<u64>; 2],
        parts: [(u64, u64); 2],
        now: Nanos,
    ) {
        let mut shares = self.shares.remove(&id).unwrap_or_default();
        for ((share, limit), part) in shares.iter_mut().zip(limits).zip(parts.map(part_of)) {
            *share = limit.map(|limit| match share.take() {
                Some((_, mut share)) => {
                    share.configure(thousandths(limit), part, now);
                    (limit, share)
                }
                None => (limit, Share::new(id.0, thousandths(limit), 1, part, now)),
            });
        }
        if limits != [None; 2] {
            self.shares.insert(id, shares);
        }
    }

    pub(super) fn assign(&mut self, table: TableId, quota: Option<QuotaId>) {
        match quota {
            Some(id) => self.tables.insert(table, id),
            None => self.tables.remove(&table),
        };
    }

    /// The table's quota, if that limits units.
    pub(super) fn of(&self, table: TableId) -> Option<QuotaId> {
        self.tables.get(&table).copied().filter(|id| self.shares.contains_key(id))
    }

    pub(super) fn share(&mut self, id: QuotaId, operation: Operation) -> Option<&mut Share> {
        self.shares.get_mut(&id)?[operation as usize].as_mut().map(|(_, share)| share)
    }

    /// Whether the quota lets a request pass. It charges nothing, because another bucket may still throttle it.
    pub(super) fn check(
        &mut self,
        id: QuotaId,
        arrival: &Arrival,
        continues_page: bool,
        now: Nanos,
    ) -> Result<(), Throttle> {
        let Arrival { operation, minimum, .. } = *arrival;
        let share = self.shares.get_mut(&id).and_then(|it| it[operation as usize].as_mut());
        let Some((limit, share)) = share else { return Ok(()) };
        if continues_page && share.level_at(now) > -PAGE_DEBT_MAX {
            return Ok(());
        }
        share.check_credit(CREDIT, amount(minimum), now).map_err(|retry_after_nanos| Throttle {
            cause: Cause::Quota,
            operation,
            limit: *limit,
            retry_after_nanos,
        })
    }

    /// Charges the `rest` of a request's cost, beyond what it has paid on arrival.
    #[inline(never)]
    pub(super) fn charge(&mut self, id: QuotaId, operation: Operation, rest: i64) {
        if let Some(share) = self.share(id, operation) {
            share.settle(rest.max(0));
        }
    }

    /// Adds the demand for the quotas at these positions. It is never idle, because the buckets are too small to last
    /// between the rare polls of an idle GAC server.
    pub(super) fn report(
        &mut self,
        positions: &std::ops::Range<usize>,
        now: Nanos,
        reports: &mut Vec<Report>,
    ) {
        for (id, shares) in self.shares.iter_mut().take(positions.end).skip(positions.start) {
            for (share, operation) in shares.iter_mut().zip([Operation::Read, Operation::Write]) {
                let Some((_, share)) = share else { continue };
                let (wanted, saved) = share.report(now);
                reports.push(Report {
                    table: id.0,
                    operation,
                    wanted: wanted.max(WANTED_IDLE),
                    saved,
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Admission, Caps, Units};
    use super::*;

    const QUOTA: QuotaId = QuotaId(2);
    const START: Nanos = Nanos(Nanos::PER_SECOND);

    /// A shard with the whole quota, which covers the tables 1 and 3. Each table's group has the same number.
    fn shard(write_units: u64) -> Admission {
        let mut shard = Admission::new(Caps::default(), START);
        shard.set_quota(QUOTA, [None, Some(write_units)], [(1, 1); 2], START);
        [1, 3].into_iter().for_each(|table| shard.assign_quota(TableId(table), Some(QUOTA)));
        shard
    }

    fn write(shard: &mut Admission, table: u32, items: u64, now: Nanos) -> Result<(), Throttle> {
        let (operation, minimum) = (Operation::Write, Units { halves: 2 * items });
        let (table, group) = (TableId(table.into()), table);
        let arrival = Arrival {
            table,
            group,
            operation,
            minimum,
            replicas_allow_burst: true,
            request_hash: 0,
        };
        shard.admit(&arrival, now)?;
        shard.settle(group, operation, minimum, minimum);
        Ok(())
    }

    fn served(shard: &mut Admission, table: u32, now: Nanos) -> usize {
        (0..100_000).take_while(|_| write(shard, table, 1, now).is_ok()).count()
    }

    #[test]
    fn tables_share_one_second_of_their_quota_without_a_partition_limit() {
        let (mut shard, later) = (shard(5_000), START + 100 * Nanos::PER_SECOND);
        assert_eq!([1, 3, 5].map(|table| served(&mut shard, table, later)), [5_004, 0, 100_000]);
        let throttle = write(&mut shard, 3, 1, later).unwrap_err();
        assert_eq!((throttle.cause, throttle.limit), (Cause::Quota, 5_000));
        assert!(shard.consumed(1).by_cause().eq([("TableWriteAccountLimitExceeded", 1)]));
        shard.set_quota(QUOTA, [None; 2], [(1, 1); 2], later);
        assert_eq!(served(&mut shard, 1, later), 100_000);
    }

    #[test]
    fn a_small_share_is_used_up_by_clients_that_never_retry() {
        for (units, per_second) in [(1_u64, 1_u64), (1, 50), (20, 50)] {
            let mut shard = shard(2);
            let at = |number: u64| START + number * Nanos::PER_SECOND / per_second;
            let is_served = |number: &u64| write(&mut shard, 1, units, at(*number)).is_ok();
            let served = units * (0..200 * per_second).filter(is_served).count() as u64;
            let expected = 200 * per_second.min(2);
            assert!(served.abs_diff(expected) <= expected / 10, "{served} of {expected} units");
        }
    }

    #[test]
    fn a_batch_that_exceeds_the_bucket_passes_and_leaves_a_debt() {
        let mut shard = shard(10);
        assert_eq!(write(&mut shard, 1, 25, START), Ok(()));
        assert_eq!(
            write(&mut shard, 3, 1, START).unwrap_err().retry_after_nanos,
            1_100 * Nanos::PER_MILLI
        );
    }

    #[test]
    fn index_writes_leave_a_debt_of_at_most_one_second_and_a_backfill_none() {
        for (is_backfill, retry_millis) in [(true, None), (false, Some(960))] {
            let mut shard = shard(100);
            assert!(shard.has_quota(TableId(3), 3));
            (0..1_000).for_each(|_| shard.settle_exempt_write(3, (0, 5_000), is_backfill, START));
            let retry_nanos = write(&mut shard, 1, 1, START).err().map(|it| it.retry_after_nanos);
            assert_eq!(retry_nanos.map(|it| it / Nanos::PER_MILLI), retry_millis);
            assert_eq!(shard.consumed(3).units[1].as_f64(), 5_000.0);
        }
    }
}
