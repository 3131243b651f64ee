//! Admission control on one shard: decides whether a request is served or throttled.
//!
//! ```text
//!   admit ─► share of the quota ─► partition's bucket ─► share of the table ─► … served … ─► settle the rest
//!                  │ empty                  │ empty                │ empty
//!                  └──► Throttle: cause and retry delay
//! ```
//!
//! A request pays its minimum cost on arrival ([`Admission::admit`]), and the rest when its entry
//! is proposed or its response is built ([`Admission::settle`]). Checking on arrival but charging
//! only at the end would let thousands of waiting reads pass on one remaining unit.
//!
//! If no table has a limit, units are only counted.
//!
//! A partition may spend its burst capacity only while its shard has throughput to spare. A write
//! loads every replica's shard, so all of them must have some. GAC servers tell each shard which
//! others are saturated ([`Admission::set_saturated`]).

use std::collections::BTreeSet;

use super::bucket::{Bucket, Partition, UNIT, UNIT_A_SECOND, amount};
use super::quota::{QuotaBuckets, QuotaId};
use super::reservations::{BucketState, Reservations};
use super::searches::SearchBucket;
use super::share::{GRANT_NANOS, Share, WHOLE};
use super::{
    BURST_SECONDS, Capacity, Caps, Cause, Consumed, Grant, Operation, Report, Throttle, Units, Used,
};
use crate::ids::{IdMap, TableId};
use crate::liveness::Peer;
use crate::time::Nanos;

/// The weight of a write unit in a shard's total, in read units, as in DynamoDB's partition
/// limits.
pub(super) const READS_A_WRITE: u64 = 3;
/// The debt at which even the rest of a page is throttled: the cost of two full pages. Without a bound, pages that
/// begin on another shard could exceed this one's share for ever.
pub(super) const PAGE_DEBT_MAX: i64 = 512 * UNIT;
/// After this many consecutive writes whose old item did not raise the cost, the partition stops
/// looking up old items until the second ends, because each lookup costs a Put as much as a read.
/// The value exceeds a partition's default write limit. A shard without limits keeps one count for
/// all partitions.
const FRUITLESS_LOOKUPS_MAX: u32 = 1_024;

/// A request, as admission control sees it on arrival.
#[derive(Clone, Copy, Debug)]
pub struct Arrival {
    /// Its table.
    pub table: TableId,
    /// The ordinal of its partition's group on this shard.
    pub group: u32,
    /// Reads or writes.
    pub operation: Operation,
    /// Its minimum cost.
    pub minimum: Units,
    /// Whether the other replicas' shards allow a burst. Always true for reads.
    pub replicas_allow_burst: bool,
    /// A hash that identifies the request when the client retries it.
    pub request_hash: u32,
}

#[derive(Debug)]
struct Limited {
    partition: Partition,
    reservations: Reservations,
    /// When this bucket and the table's share were last refilled by an admitted request.
    refilled_at: Nanos,
}

/// The state of one partition on this shard.
#[derive(Debug, Default)]
struct Group {
    consumed: Consumed,
    /// The usage at the start of the current second, and during the last second.
    before: Consumed,
    last_second: Consumed,
    /// See [`FRUITLESS_LOOKUPS_MAX`].
    fruitless_lookups: u32,
    /// If its table has a limit.
    limits: Option<Box<Limits>>,
    /// The table for which `quota` was found, or 0. An ordinal may have belonged to another table's group before.
    quota_table: u64,
    quota: Option<QuotaId>,
}

/// A partition's token buckets.
#[derive(Debug)]
struct Limits {
    table: TableId,
    /// The table's index in [`Admission::metered`].
    index: usize,
    by_operation: [Limited; 2],
    searches: SearchBucket,
}

impl Limits {
    fn new(table: TableId, index: usize, caps: &Caps, now: Nanos) -> Box<Limits> {
        let by_operation = caps.of_partition().map(|limit| Limited {
            partition: Partition::new(limit, BURST_SECONDS, now),
            reservations: Reservations::default(),
            refilled_at: Nanos(u64::MAX),
        });
        let searches = SearchBucket::new(caps.partition_search_bytes, now);
        Box::new(Limits { table, index, by_operation, searches })
    }
}

/// The state of the group with this ordinal, which is added if necessary.
#[inline]
fn group_at(groups: &mut Vec<Group>, ordinal: u32) -> &mut Group {
    let number = ordinal as usize;
    if groups.len() <= number {
        groups.resize_with(number + 1, Group::default);
    }
    &mut groups[number]
}

#[derive(Debug)]
struct Metered {
    table: TableId,
    capacity: Capacity,
    /// The table's limits by operation, in units a second.
    limits: [Option<u64>; 2],
    /// One for each limit.
    shares: [Option<Share>; 2],
}

/// A shard's token buckets: its own, its tables' and its partitions'.
#[derive(Debug)]
pub struct Admission {
    caps: Caps,
    shard: Bucket,
    metered: Vec<Metered>,
    /// Each table's index in `metered`.
    indexes: IdMap<TableId, usize>,
    /// The tables that have a share. Most on-demand tables have none.
    shared: BTreeSet<TableId>,
    quotas: QuotaBuckets,
    /// By group ordinal.
    groups: Vec<Group>,
    all: Consumed,
    /// See [`FRUITLESS_LOOKUPS_MAX`].
    fruitless_lookups: u32,
    /// The saturated shards, and when that information expires.
    saturated: (Vec<Peer>, Nanos),
}

fn weight(operation: Operation) -> i64 {
    match operation {
        Operation::Read => 1,
        Operation::Write => READS_A_WRITE as i64,
    }
}

/// A fraction (numerator, denominator) in units of 1/[`WHOLE`].
pub(super) fn part_of((own, all): (u64, u64)) -> u64 {
    (u128::from(WHOLE) * u128::from(own.min(all)) / u128::from(all.max(1))) as u64
}

pub(super) fn thousandths(units: u64) -> i64 {
    i64::try_from(units).unwrap_or(i64::MAX).saturating_mul(UNIT_A_SECOND)
}

impl Admission {
    /// Creates the state of a shard on which no table has a limit.
    #[must_use]
    pub fn new(caps: Caps, now: Nanos) -> Admission {
        let mut shard = Bucket::new(thousandths(caps.shard_units), 1, now);
        shard.fill();
        let (metered, indexes, shared, groups, all, fruitless_lookups) = Default::default();
        let saturated = (Vec::new(), now);
        Admission {
            caps,
            shard,
            metered,
            indexes,
            shared,
            quotas: QuotaBuckets::default(),
            groups,
            all,
            fruitless_lookups,
            saturated,
        }
    }

    /// The throughput limits of partitions and of the shard.
    #[must_use]
    pub fn caps(&self) -> &Caps {
        &self.caps
    }

    /// Changes those limits. The partitions lose their saved burst capacity, and the tables keep their shares.
    pub fn set_caps(&mut self, caps: Caps, now: Nanos) {
        if std::mem::replace(&mut self.caps, caps) != caps {
            self.shard = Admission::new(caps, now).shard;
            self.groups.iter_mut().for_each(|group| group.limits = None);
        }
    }

    /// Sets a table's capacity. `parts` is this shard's share while no GAC server grants one: a
    /// fraction (numerator, denominator) for reads and one for writes.
    pub fn set_capacity(
        &mut self,
        table: TableId,
        capacity: Capacity,
        parts: [(u64, u64); 2],
        now: Nanos,
    ) {
        self.set_limits(table, capacity, [0; 2], parts, now);
    }

    /// The same with an on-demand table's maxima of read and write units; 0 is none.
    pub fn set_limits(
        &mut self,
        table: TableId,
        capacity: Capacity,
        on_demand_max: [u64; 2],
        parts: [(u64, u64); 2],
        now: Nanos,
    ) {
        let limits = match capacity {
            Capacity::Unmetered => return self.lift_limit(table),
            Capacity::OnDemand => on_demand_max.map(|units| (units > 0).then_some(units)),
            Capacity::Provisioned { read_units, write_units } => {
                [read_units, write_units].map(Some)
            }
        };
        let parts = parts.map(part_of);
        let index = *self.indexes.entry(table).or_insert_with(|| {
            self.metered.push(Metered { table, capacity, limits, shares: [None, None] });
            self.metered.len() - 1
        });
        let metered = &mut self.metered[index];
        (metered.capacity, metered.limits) = (capacity, limits);
        match limits {
            [None, None] => self.shared.remove(&table),
            _ => self.shared.insert(table),
        };
        for ((share, limit), part) in metered.shares.iter_mut().zip(limits).zip(parts) {
            match (limit.map(thousandths), share) {
                (Some(limit), Some(share)) => share.configure(limit, part, now),
                (limit, share) => {
                    *share = limit.map(|limit| Share::new(table.0, limit, BURST_SECONDS, part, now))
                }
            }
        }
    }

    /// Lets this shard spend one second of the table's capacity beyond its share.
    pub fn add_allowance(&mut self, table: TableId) {
        let Some(&index) = self.indexes.get(&table) else { return };
        self.metered[index].shares.iter_mut().flatten().for_each(Share::add_allowance);
    }

    /// Lets this shard spend so many seconds of a fraction of a new table's capacity, beyond its share. Later calls only
    /// lower what is left of that.
    pub fn set_initial_burst(
        &mut self,
        table: TableId,
        fraction: (u64, u64),
        seconds: u64,
        is_first: bool,
    ) {
        let Some(&index) = self.indexes.get(&table) else { return };
        let seconds = seconds.min(BURST_SECONDS as u64) as i64;
        for share in self.metered[index].shares.iter_mut().flatten() {
            share.set_initial_burst(part_of(fraction), seconds, is_first);
        }
    }

    /// Removes a table's buckets, so that usage without a limit is not a debt when it gets a limit
    /// again.
    fn lift_limit(&mut self, table: TableId) {
        let Some(index) = self.indexes.remove(&table) else { return };
        self.shared.remove(&table);
        self.metered.swap_remove(index);
        let last = self.metered.len();
        self.indexes.extend(self.metered.get(index).map(|moved| (moved.table, index)));
        for group in &mut self.groups {
            group.limits.take_if(|limits| limits.table == table);
            if let Some(limits) = group.limits.as_mut().filter(|limits| limits.index == last) {
                limits.index = index;
            }
        }
    }

    /// The table's capacity, if it has a limit.
    #[must_use]
    pub fn capacity(&self, table: TableId) -> Option<Capacity> {
        self.indexes.get(&table).map(|index| self.metered[*index].capacity)
    }

    /// Whether any table has a limit.
    #[inline]
    #[must_use]
    pub fn is_metered(&self) -> bool {
        !self.metered.is_empty()
    }

    /// Sets a quota's read and write units a second. `parts` is as in [`Admission::set_capacity`].
    pub fn set_quota(
        &mut self,
        id: QuotaId,
        limits: [Option<u64>; 2],
        parts: [(u64, u64); 2],
        now: Nanos,
    ) {
        let before = self.quotas.len();
        self.quotas.set(id, limits, parts, now);
        if self.quotas.len() != before {
            (0..self.groups.len() as u32).for_each(|group| self.forget_quota(group));
        }
    }

    /// Puts a table under a quota, or under none.
    pub fn assign_quota(&mut self, table: TableId, quota: Option<QuotaId>) {
        self.quotas.assign(table, quota);
        let own = self.groups.iter_mut().filter(|it| it.quota_table == table.0);
        own.for_each(|it| (it.quota_table, it.quota) = (0, None));
    }

    /// Stops charging the group's units to a quota, until [`Admission::has_quota`] has found one for it again.
    pub fn forget_quota(&mut self, group: u32) {
        let group = group_at(&mut self.groups, group);
        (group.quota_table, group.quota) = (0, None);
    }

    /// Whether a quota limits the units of this table, or with None of any table.
    #[inline]
    #[must_use]
    pub fn is_under_quota(&self, table: Option<TableId>) -> bool {
        !self.quotas.is_empty() && table.is_none_or(|it| self.quotas.of(it).is_some())
    }

    /// The same for a request whose partition is known. It hashes nothing after the partition's first request.
    #[inline(always)]
    pub fn has_quota(&mut self, table: TableId, group: u32) -> bool {
        if self.quotas.is_empty() {
            return false;
        }
        let group = group_at(&mut self.groups, group);
        if group.quota_table != table.0 {
            (group.quota_table, group.quota) = (table.0, self.quotas.of(table));
        }
        group.quota.is_some()
    }

    /// Whether the group's writes are charged to a limit or a quota on this shard.
    #[inline]
    #[must_use]
    pub fn may_charge(&self, group: u32) -> bool {
        self.is_metered() || self.groups.get(group as usize).is_some_and(|it| it.quota.is_some())
    }

    /// Admits a request and charges its minimum cost, or throttles it. Called once per request, on
    /// arrival.
    ///
    /// # Errors
    /// The partition's bucket, or the share of the table or its quota, is empty. Nothing was charged.
    pub fn admit(&mut self, arrival: &Arrival, now: Nanos) -> Result<(), Throttle> {
        self.admit_part(arrival, false, now)
    }

    /// The same, but a request that `continues_page` may run into debt. The page's first part may have emptied the
    /// buckets, and would do so in every retry.
    ///
    /// # Errors
    /// As for [`Admission::admit`].
    pub fn admit_part(
        &mut self,
        arrival: &Arrival,
        continues_page: bool,
        now: Nanos,
    ) -> Result<(), Throttle> {
        let Arrival { table, group, operation, minimum, .. } = *arrival;
        let quota = self.has_quota(table, group).then(|| self.groups[group as usize].quota);
        let Some(id) = quota.flatten() else {
            return self.admit_exempt(arrival, continues_page, now);
        };
        if let Err(throttle) = self.quotas.check(id, arrival, continues_page, now) {
            for consumed in [&mut self.groups[group as usize].consumed, &mut self.all] {
                consumed.throttled[operation as usize] += 1;
                consumed.throttled_by_quota[operation as usize] += 1;
            }
            return Err(throttle);
        }
        self.admit_exempt(arrival, continues_page, now)?;
        if let Some(share) = self.quotas.share(id, operation) {
            share.settle(amount(minimum));
        }
        Ok(())
    }

    /// The same for a request that no quota throttles.
    ///
    /// # Errors
    /// The partition's bucket or the table's share is empty.
    pub fn admit_exempt(
        &mut self,
        arrival: &Arrival,
        continues_page: bool,
        now: Nanos,
    ) -> Result<(), Throttle> {
        let Arrival { table, group, operation, minimum, replicas_allow_burst, request_hash } =
            *arrival;
        if let Some(group) = self.groups.get_mut(group as usize) {
            // The ordinal may have belonged to another table's group before.
            group.limits.take_if(|limits| limits.table != table);
        }
        let Some(&index) = self.indexes.get(&table) else { return Ok(()) };
        let metered = &mut self.metered[index];
        let (cost, at) = (amount(minimum), operation as usize);
        let limits = self.caps.of_partition();
        let new = || Limits::new(table, index, &self.caps, now);
        let Group { consumed, limits: known, .. } = group_at(&mut self.groups, group);
        let Limited { partition, reservations, refilled_at } =
            &mut known.get_or_insert_with(new).by_operation[at];
        self.shard.refill(now);
        partition.refill(now);
        let level = partition.level(self.shard.level() > 0 && replicas_allow_burst);
        if continues_page
            && level > -PAGE_DEBT_MAX
            && metered.shares[at].as_mut().is_none_or(|it| it.level_at(now) > -PAGE_DEBT_MAX)
        {
            if let Some(share) = &mut metered.shares[at] {
                share.settle(cost);
            }
            partition.take(cost);
            return Ok(());
        }
        let state = BucketState { level, rate: partition.rate() };
        let mut verdict = reservations
            .check(request_hash, cost, state, now)
            .map_err(|nanos| (Cause::KeyRange, nanos));
        if let Some(share) = metered.shares[at].as_mut().filter(|_| verdict.is_ok()) {
            verdict =
                share.check(request_hash, cost, now).map_err(|nanos| (Cause::Provisioned, nanos));
            if verdict.is_ok() {
                share.take(request_hash, cost);
            }
        }
        let Err((cause, retry_after_nanos)) = verdict else {
            reservations.redeem(request_hash);
            partition.take(cost);
            *refilled_at = now;
            return Ok(());
        };
        let limit =
            metered.limits[at].filter(|_| cause == Cause::Provisioned).unwrap_or(limits[at]);
        for consumed in [consumed, &mut self.all] {
            consumed.throttled[at] += 1;
            consumed.throttled_by_partition[at] += u64::from(cause == Cause::KeyRange);
        }
        Err(Throttle { cause, operation, limit, retry_after_nanos })
    }

    /// A fast path for [`Admission::admit`]. It applies if another request was admitted at the
    /// same instant, no throttled request has a reservation, and the allocated capacity suffices.
    /// If it returns false, nothing was charged, and `admit` must decide. It ignores quotas.
    #[inline(always)]
    pub fn admit_fast(
        &mut self,
        (table, group): (TableId, u32),
        operation: Operation,
        minimum: Units,
        now: Nanos,
    ) -> bool {
        let limits = self.groups.get_mut(group as usize).and_then(|it| it.limits.as_deref_mut());
        let Some(limits) = limits.filter(|limits| limits.table == table) else { return false };
        let (cost, at) = (amount(minimum), operation as usize);
        let Limited { partition, reservations, refilled_at } = &mut limits.by_operation[at];
        if *refilled_at != now || !reservations.is_free(cost, partition.level(false)) {
            return false;
        }
        let share = self.metered[limits.index].shares[at].as_mut();
        if share.is_some_and(|share| !share.take_if_free(cost)) {
            return false;
        }
        partition.take_allocated(cost);
        true
    }

    /// Records a request's `total` cost, and charges the part beyond the `minimum` that was paid
    /// on arrival. Also called for tables without a limit.
    #[inline]
    pub fn settle(&mut self, group: u32, operation: Operation, total: Units, minimum: Units) {
        self.charge(group, operation, total, minimum, Some(total));
    }

    /// Charges `part` of a request's cost, of which `paid` was taken on arrival. The last part comes with the `total`.
    #[inline]
    pub fn charge(
        &mut self,
        group: u32,
        operation: Operation,
        part: Units,
        paid: Units,
        total: Option<Units>,
    ) {
        let at = operation as usize;
        let Group { consumed, limits, quota, .. } = group_at(&mut self.groups, group);
        consumed.units[at] += part;
        self.all.units[at] += part;
        let cost = amount(part);
        self.shard.take(cost * weight(operation));
        if let Some(id) = *quota {
            self.quotas.charge(id, operation, cost - amount(paid));
        }
        let Some(limits) = limits else { return };
        let Limited { partition, reservations, .. } = &mut limits.by_operation[at];
        let share = self.metered[limits.index].shares[at].as_mut();
        if let Some(total) = total {
            reservations.record_cost(amount(total));
        }
        if part > paid {
            partition.take(cost - amount(paid));
        }
        if let Some(share) = share {
            if let Some(total) = total {
                share.record_cost(amount(total));
            }
            if part > paid {
                share.settle(cost - amount(paid));
            }
        }
    }

    /// Admits a page of a vector search, which is a later one if the search `has_begun`.
    ///
    /// # Errors
    /// The partition's searches have exceeded their limit.
    pub fn admit_search(
        &mut self,
        (table, group): (TableId, u32),
        has_begun: bool,
        now: Nanos,
    ) -> Result<(), Throttle> {
        let Group { consumed, limits, .. } = group_at(&mut self.groups, group);
        limits.take_if(|limits| limits.table != table);
        let Some(&index) = self.indexes.get(&table) else { return Ok(()) };
        let limits = limits.get_or_insert_with(|| Limits::new(table, index, &self.caps, now));
        let Err(retry_after_nanos) = limits.searches.admit(has_begun, now) else { return Ok(()) };
        consumed.searches_delayed += 1;
        self.all.searches_delayed += 1;
        let limit = self.caps.partition_search_bytes;
        Err(Throttle {
            cause: Cause::KeyRange,
            operation: Operation::Read,
            limit,
            retry_after_nanos,
        })
    }

    /// Charges for the bytes that a slice of a vector search has read.
    pub fn charge_search(&mut self, group: u32, bytes: usize) {
        let Group { consumed, limits, .. } = group_at(&mut self.groups, group);
        consumed.search_bytes += bytes as u64;
        self.all.search_bytes += bytes as u64;
        if let Some(limits) = limits {
            limits.searches.take(bytes);
        }
    }

    /// See [`Consumed::queued`].
    pub fn count_queued(&mut self, group: u32) {
        group_at(&mut self.groups, group).consumed.queued += 1;
        self.all.queued += 1;
    }

    /// Whether a write should look for the size of the item that it replaces.
    #[inline]
    #[must_use]
    pub fn wants_old_size(&self, group: u32) -> bool {
        let is_fruitless = |group: &Group| group.fruitless_lookups >= FRUITLESS_LOOKUPS_MAX;
        match self.is_metered() {
            true => !self.groups.get(group as usize).is_some_and(is_fruitless),
            false => self.fruitless_lookups < FRUITLESS_LOOKUPS_MAX,
        }
    }

    /// Calls [`Admission::settle`] for a write that replaces an item, and returns its cost.
    #[inline]
    pub fn settle_write(&mut self, group: u32, old_bytes: usize, new_bytes: usize) -> Units {
        let total = Units::write(old_bytes, new_bytes);
        self.settle(group, Operation::Write, total, Units::write(0, 0));
        let is_fruitless = total == Units::write(0, new_bytes);
        for looks in
            [&mut self.groups[group as usize].fruitless_lookups, &mut self.fruitless_lookups]
        {
            *looks = if is_fruitless { looks.saturating_add(1) } else { 0 };
        }
        total
    }

    /// Settles a write that [`Admission::admit_exempt`] has admitted: one to an index or a stream, or from another
    /// region. Nothing slows these down, so their debt to the quota is bounded, and a backfill is free. Otherwise
    /// they could block the table's own writes for hours.
    pub fn settle_exempt_write(
        &mut self,
        group: u32,
        (old_bytes, new_bytes): (usize, usize),
        is_backfill: bool,
        now: Nanos,
    ) {
        let quota = group_at(&mut self.groups, group).quota.take();
        let total = self.settle_write(group, old_bytes, new_bytes);
        self.groups[group as usize].quota = quota;
        let share = quota.and_then(|id| self.quotas.share(id, Operation::Write));
        if let Some(share) = share.filter(|_| !is_backfill) {
            share.settle_bounded(amount(total), now);
        }
    }

    /// Counts units of earlier writes, whose old items turned out larger when they were merged. They go into the
    /// totals only: they are neither this second's load nor a debt.
    pub fn count_late(&mut self, group: u32, units: Units) {
        let Some(Group { consumed, before, .. }) = self.groups.get_mut(group as usize) else {
            return;
        };
        for total in [consumed, before, &mut self.all] {
            total.units[Operation::Write as usize] += units;
        }
    }

    /// Counts writes that this shard replicated as a follower, which use its throughput too.
    #[inline]
    pub fn count_replicated(&mut self, units: Units) {
        self.shard.take(amount(units) * weight(Operation::Write));
    }

    /// Whether this shard has throughput to spare for bursts.
    pub fn has_spare_throughput(&mut self, now: Nanos) -> bool {
        self.shard.refill(now);
        self.shard.level() > 0
    }

    /// Records which shards a GAC server reports as saturated.
    pub fn set_saturated(&mut self, shards: impl Iterator<Item = Peer>, now: Nanos) {
        let (saturated, until) = &mut self.saturated;
        saturated.clear();
        saturated.extend(shards);
        *until = now + GRANT_NANOS;
    }

    /// The shards currently known to be saturated.
    #[inline]
    #[must_use]
    pub fn saturated(&self, now: Nanos) -> &[Peer] {
        let (saturated, until) = &self.saturated;
        if now < *until { saturated } else { &[] }
    }

    /// A partition's total usage.
    #[must_use]
    pub fn consumed(&self, group: u32) -> Consumed {
        self.groups.get(group as usize).map_or(Consumed::default(), |group| group.consumed)
    }

    /// Each partition's total units, by group ordinal and operation.
    pub fn units_by_group(&self) -> impl ExactSizeIterator<Item = [Units; 2]> {
        self.groups.iter().map(|group| group.consumed.units)
    }

    /// Closes the statistics of the current second.
    pub fn end_second(&mut self) {
        self.fruitless_lookups = 0;
        for group in &mut self.groups {
            group.last_second = group.consumed.since(&group.before);
            (group.before, group.fruitless_lookups) = (group.consumed, 0);
        }
    }

    /// A partition's usage during the last complete second.
    #[must_use]
    pub fn in_last_second(&self, group: u32) -> Consumed {
        self.groups.get(group as usize).map_or(Consumed::default(), |group| group.last_second)
    }

    /// The last second's usage as percentages of the partition's and the shard's limits.
    #[must_use]
    pub fn used(&self, group: u32) -> Used {
        self.groups.get(group as usize).map_or(Used::default(), |group| self.used_of(group))
    }

    fn used_of(&self, group: &Group) -> Used {
        let Consumed {
            units: [reads, writes],
            throttled_by_partition,
            search_bytes,
            searches_delayed,
            ..
        } = group.last_second;
        let percent = |halves: u64, cap: u64| halves * 50 / cap.max(1);
        let of_searches = search_bytes * 100 / self.caps.partition_search_bytes.max(1);
        let [reads_max, writes_max] = self.caps.of_partition();
        let capacity = group.limits.as_ref().map(|limits| self.metered[limits.index].capacity);
        let of_partition = match capacity {
            None => 0,
            Some(_) if throttled_by_partition != [0; 2] || searches_delayed > 0 => 100,
            Some(_) => percent(reads.halves, reads_max)
                .max(percent(writes.halves, writes_max))
                .max(of_searches),
        };
        Used {
            of_partition,
            // Searches at their limit count as a whole shard, so that an unmetered index splits too.
            of_shard: percent(reads.halves + READS_A_WRITE * writes.halves, self.caps.shard_units)
                + of_searches,
            is_on_demand: capacity == Some(Capacity::OnDemand),
        }
    }

    /// The partitions that were hot enough to split during the last complete second.
    pub fn hot(&self) -> impl Iterator<Item = u32> {
        let groups = (0..).zip(&self.groups);
        groups.filter(|(_, group)| self.used_of(group).is_hot()).map(|(number, _)| number)
    }

    /// Partitions that were used during the last whole second.
    pub fn active(&self) -> impl Iterator<Item = u32> {
        let is_used = |group: &Group| group.last_second.work_halves() > 0;
        let groups = (0..).zip(&self.groups);
        groups.filter(move |(_, group)| is_used(group)).map(|(number, _)| number)
    }

    /// The partitions that served or throttled a request during the last complete second.
    pub fn requested(&self) -> impl Iterator<Item = u32> {
        let groups = (0..).zip(&self.groups);
        groups.filter(|(_, it)| it.last_second != Consumed::default()).map(|(number, _)| number)
    }

    /// The shard's total usage since it started, in half read units.
    #[inline]
    #[must_use]
    pub fn served_halves(&self) -> u64 {
        self.all.work_halves()
    }

    /// The usage of all partitions since the shard started, including those that have left.
    #[must_use]
    pub fn consumed_by_all(&self) -> Consumed {
        self.all
    }

    /// The demand for each quota and provisioned table, for GAC servers.
    pub fn reports(&mut self, now: Nanos) -> Vec<Report> {
        self.report_page(0..usize::MAX, now).0
    }

    /// Those of the tables at these positions, and whether more follow. A table that moves to an earlier position
    /// between two pages misses one round.
    pub fn report_page(
        &mut self,
        tables: std::ops::Range<usize>,
        now: Nanos,
    ) -> (Vec<Report>, bool) {
        let mut reports = Vec::new();
        self.quotas.report(&tables, now, &mut reports);
        let has_more = tables.end < self.quotas.len() + self.shared.len();
        let tables = tables.start.saturating_sub(self.quotas.len())
            ..tables.end.saturating_sub(self.quotas.len());
        for table in self.shared.iter().take(tables.end).skip(tables.start) {
            let shares = &mut self.metered[self.indexes[table]].shares;
            for (share, operation) in shares.iter_mut().zip([Operation::Read, Operation::Write]) {
                let Some(share) = share else { continue };
                let (wanted, saved) = share.report(now);
                reports.push(Report { table: table.0, operation, wanted, saved });
            }
        }
        (reports, has_more)
    }

    /// Applies a GAC server's grant.
    pub fn apply_grant(&mut self, server: u64, grant: &Grant, now: Nanos) {
        let index = self.indexes.get(&TableId(grant.table));
        let at = grant.operation as usize;
        let share = index.and_then(|index| self.metered[*index].shares[at].as_mut());
        if let Some(share) =
            share.or_else(|| self.quotas.share(QuotaId(grant.table), grant.operation))
        {
            share.apply_grant(server, grant, now);
        }
    }
}
