//! A table's capacity limit: stored in its item, and sent to the shards that serve it.
//!
//! ```text
//!   set ─► the table's item: logged, chosen ─► every shard with a member ─► again after 1 s, 2 s, … 32 s
//!                                                  ▲
//!   the leader or the members change ──────────────┘ at once
//! ```
//!
//! Shards keep the limit only in memory, and messages can be lost. So once a limit was set, the system group's leader
//! resends it for as long as the table exists. The same notice names the table's [quota](super::quotas).
//!
//! **Rule (operator's limit).** No right on tables changes a capacity that an operator has set, or a quota.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::admission::{BURST_SECONDS, Capacity, QuotaId, partition_weight};
use forebay_core::ids::{GroupId, TableId};
use forebay_core::item::{Item, ItemRef, ValueRef};
use forebay_core::table::{TableStatus, Throughput};
use forebay_core::time::Nanos;

use crate::cluster::{Catalog, Chosen, Context, Order, Rejected, SLICE, SystemState};

/// The first and the longest interval at which a table's `CapacityNotice` is resent.
const AGAIN_NANOS: (u64, u64) = (Nanos::PER_SECOND, 32 * Nanos::PER_SECOND);

/// The most partitions that a table may have for its `CapacityNotice` to include the sum of their weights. A
/// partition's weight depends on the width of its key range, and shards divide the table's capacity in proportion to
/// the weights. Summing more weights would block the event loop for too long. In a larger table, each shard leads so
/// many partitions that dividing the capacity by the number of partitions is just as accurate.
const WEIGHED_PARTITIONS_MAX: usize = 4096;

/// A table's capacity, as the system group's leader sends it to the shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CapacityNotice {
    /// The table's capacity.
    pub capacity: Capacity,
    /// The table's number of partitions.
    pub partitions: u64,
    /// The sum of the partitions' [`partition_weight`]s. None if the table has more than `WEIGHED_PARTITIONS_MAX`
    /// partitions.
    pub weight: Option<u64>,
    /// The most read and write units a second while the table is in on-demand mode; 0 means that no maximum is set. See
    /// [`Throughput::on_demand_max`].
    pub on_demand_max: [u64; 2],
    /// The number of equal partitions into which the table is split in advance, for the traffic that its user expects.
    /// See [`Throughput::warm_partitions`].
    pub warm_partitions: u64,
    /// An upper bound on the burst capacity that remains from the table's creation, in seconds of its provisioned rate.
    pub initial_burst_seconds: u64,
    /// The quota that the table is under.
    pub quota: Option<QuotaId>,
}

/// Whether the table's shards need a [`CapacityNotice`]. They do if the table has a capacity setting. They also do if
/// its partitions are to be split in advance, for the traffic that its user expects (DynamoDB's *warm throughput*), or
/// if it is under a quota.
fn has_notice(catalog: &Catalog, id: TableId) -> bool {
    catalog.get(id).is_some_and(|it| {
        it.record.capacity.is_some() || it.settings.throughput(None).warm_partitions > 0
    }) || catalog.quota_of(id).is_some()
}

/// The burst capacity that remains from the table's creation, in seconds of its provisioned rate. A provisioned table
/// of the DynamoDB API begins with its full burst capacity, and so does each of its indexes. The amount shrinks as the
/// table ages, because the unused capacity that the table accumulates replaces it. None if nothing remains, or if an
/// operator has set the limit: such a limit begins without burst capacity.
fn initial_burst_seconds(catalog: &Catalog, id: TableId, unix_millis: u64) -> Option<u64> {
    let table = catalog.get(id)?;
    let base = catalog.get(table.settings.derived.as_ref().map_or(id, |it| TableId(it.table)))?;
    let is_declared = matches!(base.record.capacity, Some(Capacity::Provisioned { .. }))
        && base.record.capacity == base.settings.declared_capacity
        && base.settings.operator_limit(base.record.capacity).is_none();
    let age_seconds = unix_millis.saturating_sub(table.record.created_unix_millis) / 1000;
    (BURST_SECONDS as u64).checked_sub(age_seconds).filter(|_| is_declared)
}

/// When to send each table's next [`CapacityNotice`].
#[derive(Debug, Default)]
pub(crate) struct CapacityNotices {
    due: BTreeSet<(Nanos, TableId)>,
    /// For each table: when its next notice is due, and how many nanoseconds later the notice is to be resent.
    tables: BTreeMap<TableId, (Nanos, u64)>,
    /// The tables after this one have yet to learn of a change of the quotas.
    walked: Option<TableId>,
}

impl CapacityNotices {
    /// Makes the table's `CapacityNotice` due at `now`, and resets its resend interval. It is called when the table's
    /// capacity or its shards have changed.
    pub(crate) fn begin(&mut self, table: TableId, now: Nanos) {
        self.set(table, now, AGAIN_NANOS.0);
    }

    pub(crate) fn begin_if_needed(&mut self, catalog: &Catalog, table: TableId, now: Nanos) {
        if has_notice(catalog, table) {
            self.begin(table, now);
        }
    }

    /// Makes the notices of all tables under quotas due, a slice at a time.
    pub(crate) fn begin_all(&mut self) {
        self.walked = Some(TableId(0));
    }

    fn set(&mut self, table: TableId, at: Nanos, pause: u64) {
        if let Some((before, _)) = self.tables.insert(table, (at, pause)) {
            self.due.remove(&(before, table));
        }
        self.due.insert((at, table));
    }

    pub(crate) fn wake_at(&self) -> Option<Nanos> {
        if self.walked.is_some() { Some(Nanos(0)) } else { self.due.first().map(|(at, _)| *at) }
    }

    fn next(&mut self, now: Nanos) -> Option<TableId> {
        let due = self.due.first().copied().filter(|(at, _)| *at <= now)?;
        self.due.remove(&due);
        Some(due.1)
    }

    /// Makes the `CapacityNotice` of the group's table due at once. It is called when the group may have a new leader
    /// or new members, whose shards may lack the notice.
    pub(crate) fn repeat_for(&mut self, catalog: &Catalog, group: GroupId) {
        if let Some(table) = catalog.table_of(group) {
            self.begin_if_needed(catalog, table, Nanos(0));
        }
    }

    /// Queues the orders that send each due `CapacityNotice` to its table's shards, for up to `SLICE` tables.
    pub(crate) fn send_due(&mut self, context: &mut Context, catalog: &Catalog, now: Nanos) {
        for _ in 0..SLICE {
            let Some(last) = self.walked else { break };
            self.walked = catalog.after(last);
            if let Some(id) = self.walked.filter(|id| catalog.quota_of(*id).is_some()) {
                self.begin(id, now);
            }
        }
        for _ in 0..SLICE {
            let Some(id) = self.next(now) else { return };
            let known = catalog.get(id).filter(|t| t.record.status == TableStatus::Active);
            let (quota, is_closed) = (catalog.quota_of(id).map(|it| it.0), catalog.is_closed(id));
            let is_needed = if is_closed { quota.is_some() } else { has_notice(catalog, id) };
            let Some(table) = known.filter(|_| is_needed) else {
                self.tables.remove(&id);
                continue;
            };
            let partitions = table.partitions.len() as u64;
            let weight = (table.partitions.len() <= WEIGHED_PARTITIONS_MAX).then(|| {
                let all = table.partitions.some(0, usize::MAX);
                all.map(|record| partition_weight(record.range.hashes(), partitions)).sum()
            });
            let capacity = table.record.capacity.unwrap_or_default();
            let Throughput { on_demand_max, warm_partitions, .. } = table.settings.throughput(None);
            let initial_burst_seconds =
                initial_burst_seconds(catalog, id, context.unix_millis(now)).unwrap_or(0);
            let notice = CapacityNotice {
                capacity,
                partitions,
                weight,
                on_demand_max,
                warm_partitions,
                initial_burst_seconds,
                quota,
            };
            // Send no limit while the table is closed to clients, so that the writes of a restore are not charged to
            // the table's capacity.
            let notice = if is_closed {
                CapacityNotice { quota, ..CapacityNotice::default() }
            } else {
                notice
            };
            let tell = |to| Order::Capacity { to, table: id, notice };
            context.orders.extend(table.partitions.holders().map(tell));
            let (_, pause) = self.tables[&id];
            self.set(id, now + pause, (2 * pause).min(AGAIN_NANOS.1));
        }
    }
}

impl SystemState {
    /// Stores an operator's capacity that has passed [`Capacity::check`]. Returns false if the table already has it.
    pub fn set_capacity(&mut self, id: TableId, capacity: Capacity) -> Result<bool, Rejected> {
        let table = self.catalog.get_mut(id).ok_or("there is no such table")?;
        if table.record.status != TableStatus::Active {
            return Err(Rejected::temporary("the table is changing at this moment; try again"));
        }
        if table.settings.derived.is_some() {
            return Err("an index's capacity is declared with the index; use UpdateTable".into());
        }
        if table.record.name == forebay_core::transaction::HOME_TABLE {
            return Err(
                "this table holds the decisions of transactions, and has no capacity".into()
            );
        }
        if table.record.capacity.unwrap_or_default() == capacity
            && table.settings.operator_limit(table.record.capacity).unwrap_or_default() == capacity
        {
            return Ok(false);
        }
        table.record.capacity = Some(capacity);
        table.settings.note_limit(table.record.capacity, true);
        let record = table.record.clone();
        self.write_table(&record, Some(Chosen::Capacity(id)));
        Ok(true)
    }
}

const CAPACITY: &str = "capacity";
const PARTITIONS: &str = "partitions";
const WEIGHT: &str = "weight";
const QUOTA: &str = "quota";
/// The names of the attributes that hold the throughput fields in an encoded `CapacityNotice`. An attribute is omitted
/// if its value is 0.
const THROUGHPUT: [&str; 4] =
    ["read_units_max", "write_units_max", "warm_partitions", "initial_burst_seconds"];

impl CapacityNotice {
    /// Encodes the notice as the body of an order.
    pub fn to_bytes(self) -> Vec<u8> {
        let mut item =
            Item::new().with(CAPACITY, self.capacity.to_value()).with(PARTITIONS, self.partitions);
        if let Some(weight) = self.weight {
            item = item.with(WEIGHT, weight);
        }
        if let Some(QuotaId(id)) = self.quota {
            item = item.with(QUOTA, id);
        }
        let numbers = self
            .on_demand_max
            .into_iter()
            .chain([self.warm_partitions, self.initial_burst_seconds]);
        for (name, number) in THROUGHPUT.into_iter().zip(numbers).filter(|it| it.1 > 0) {
            item = item.with(name, number);
        }
        item.to_bytes().expect("a small item")
    }

    /// Decodes a notice. None if this release cannot decode it.
    pub fn from_bytes(bytes: &[u8]) -> Option<CapacityNotice> {
        let item = ItemRef::validate(bytes).ok()?;
        let number = |name| match item.get(name) {
            Some(ValueRef::N(number)) => number.to_number().to_u64(),
            _ => None,
        };
        let Some(ValueRef::M(capacity)) = item.get(CAPACITY) else { return None };
        let (capacity, partitions) = (Capacity::from_map(capacity)?, number(PARTITIONS)?);
        let [on_demand_max @ .., warm_partitions, initial_burst_seconds] =
            THROUGHPUT.map(|it| number(it).unwrap_or(0));
        let weight = number(WEIGHT);
        Some(CapacityNotice {
            capacity,
            partitions,
            weight,
            on_demand_max,
            warm_partitions,
            initial_burst_seconds,
            quota: number(QUOTA).map(QuotaId),
        })
    }
}
