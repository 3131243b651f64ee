//! Throttles requests that exceed their table's or partition's capacity, or their quota's units.
//!
//! ```text
//!   request arrives ─► partition's bucket ─► table's bucket ─► handler ─► rest of the cost charged
//!                            │ empty               │ empty
//!                            └──► Overloaded: "TableWrite…ThroughputExceeded: …; retry in 12 ms"
//! ```
//!
//! [`Items::throttle_located`] checks each request once, on arrival, before anything is read or
//! written. It charges the request's minimum cost: one write unit for a Put. The handler later
//! charges the rest through [`Metering`], when it knows the item's size. The token buckets are in
//! [`Admission::admit`](forebay_core::admission::Admission::admit).

use forebay_core::admission::{Arrival, Capacity, Cause, Operation, Throttle, Units};
use forebay_core::ids::{GroupId, TableId};
use forebay_core::key::KeyRef;
use forebay_core::message::{ErrorDetail, ExceededLimit};
use forebay_core::split::Lineage;
use forebay_core::time::Nanos;
use forebay_storage::store::GroupOrdinal;

use super::cost::{RequestCost, Target, continues_page, is_search};
use super::metering::Metering;
use crate::refusal::Refusal;
use crate::replication::Replication;
use crate::shard::Caller;
use crate::shard::groups::Groups;
use crate::shard::items::Items;

/// The key under which the text of a throttling error is cached. Its fields are, in order: the partition's group; the
/// partition's epoch, which each split increments; the cause and the operation, one byte each; whether the limit is an
/// on-demand maximum; and the limit.
pub(in crate::shard) type ReasonKey = (GroupId, Option<u64>, [u8; 2], bool, u64);

impl Items {
    /// Finds the request's partition, and throttles the request if it exceeds a capacity limit.
    /// Returns the partition, if it was looked up.
    pub(in crate::shard) fn throttle(
        &mut self,
        groups: &Groups,
        caller: Caller,
        payload: &[u8],
    ) -> Result<Option<Target>, Refusal> {
        // A vector search is not throttled here. Its handler does that, because only the handler knows in which
        // partition the result page begins.
        let has_quota = self.metering.admission.is_under_quota(Some(TableId(caller.table)));
        if !has_quota && !self.metering.inspects_requests() || is_search(caller) {
            return Ok(None);
        }
        // A request that is invalid or belongs to another shard has no cost, and is not throttled. Its handler rejects
        // it later.
        let Some(mut cost) = self.request_cost(groups, caller, payload) else { return Ok(None) };
        cost.continues_page = continues_page(caller);
        self.throttle_located(groups, caller, &cost)?;
        Ok(Some(cost.target))
    }

    /// Charges a request's minimum cost to its partition's and its table's token buckets, or
    /// rejects it with `Overloaded` if either bucket is empty. The request's key is in `self.key`.
    #[inline(always)]
    pub(in crate::shard) fn throttle_located(
        &mut self,
        groups: &Groups,
        caller: Caller,
        cost: &RequestCost,
    ) -> Result<(), Refusal> {
        let RequestCost { target: Target { table, group }, operation, needs_leader, .. } = *cost;
        // If the request needs the leader and another replica leads, the handler redirects the request, so the request
        // is not charged. But if this replica is about to become the leader, the request waits on this shard instead. A
        // waiting request does not pass throttling again, so it is charged now.
        let will_lead =
            || groups.leads(group) || groups.takes_over(group) || groups.expects_leader(group);
        let has_quota = self.metering.admission.has_quota(table, group.0);
        if !has_quota && !self.metering.inspects_requests() || needs_leader && !will_lead() {
            return Ok(());
        }
        // A router adds a *stamp* to each write: an id, and the term (period of leadership) in which the write may run.
        // If that is not the current term, the handler does not execute the write, and only looks for the result of an
        // earlier attempt. So the write is not charged. If there was no earlier attempt, the router sends the write
        // again.
        if caller.is_stamped() && groups.replica(group).leader_term() != Some(self.stamp.term) {
            return Ok(());
        }
        let Metering { admission, sample, .. } = &mut self.metering;
        let (is_sampled, minimum) = (sample.should_sample(), cost.minimum());
        if !is_sampled
            && !has_quota
            && admission.admit_fast((table, group.0), operation, minimum, groups.now)
        {
            return Ok(());
        }
        self.throttle_slow(groups, caller, cost, is_sampled)
    }

    /// The slow path of throttling, for a request that may exceed a limit, or was picked for the sample that finds hot
    /// keys.
    #[inline(never)]
    fn throttle_slow(
        &mut self,
        groups: &Groups,
        caller: Caller,
        cost: &RequestCost,
        is_sampled: bool,
    ) -> Result<(), Refusal> {
        let RequestCost { target: Target { table, group }, operation, .. } = *cost;
        let halves = is_sampled.then(|| self.cost_of(groups, cost));
        let key = self.key.as_bytes();
        let hash = key.first_chunk().map_or(0, |hash| u64::from_be_bytes(*hash));
        let request_hash =
            (hash >> 32) as u32 ^ hash as u32 ^ caller.conn.slot.wrapping_mul(0x9e37_79b9);
        let replicas_allow_burst =
            operation == Operation::Read || !self.metering.has_saturated_replica(groups, group);
        let minimum = cost.minimum();
        let arrival = Arrival {
            table,
            group: group.0,
            operation,
            minimum,
            replicas_allow_burst,
            request_hash,
        };
        let admitted = match cost.is_exempt {
            true => self.metering.admission.admit_exempt(&arrival, false, groups.now),
            false => self.metering.admission.admit_part(&arrival, cost.continues_page, groups.now),
        };
        if let Some(halves) = halves {
            let halves = if admitted.is_ok() { halves } else { 0 };
            self.metering.sample.take(group, key, halves);
        }
        admitted.map_err(|throttle| self.metering.throttling_error(groups, group, &throttle))
    }

    /// Estimates a request's cost in halves of a capacity unit, without disk reads. The request's key is in `self.key`.
    fn cost_of(&self, groups: &Groups, cost: &RequestCost) -> u64 {
        let RequestCost { target, operation, items, new_bytes, needs_leader, .. } = *cost;
        // Estimate the cost from the item's size only while the partition is being watched for a load-based split.
        // Otherwise the minimum cost is good enough. The estimate also needs the key of a single item. A Scan has no
        // such key, because it starts at a hash.
        if !self.metering.hot.watches(target.group)
            || items != 1
            || KeyRef::validate(self.key.as_bytes()).is_err()
        {
            return cost.minimum().halves;
        }
        let bytes = self.cached_bytes(groups, target.group);
        let units = match (operation, needs_leader) {
            (Operation::Write, _) => Units::write(bytes, new_bytes),
            (Operation::Read, true) => Units::strong_read(bytes),
            (Operation::Read, false) => Units::eventual_read(bytes),
        };
        units.halves
    }
}

impl Metering {
    /// Admits a page of a vector search, or rejects it with `Overloaded`.
    pub(in crate::shard) fn admit_search(
        &mut self,
        (table, group): (u64, GroupOrdinal),
        has_begun: bool,
        now: Nanos,
    ) -> Result<(), Refusal> {
        let admitted = self.admission.admit_search((TableId(table), group.0), has_begun, now);
        admitted.map_err(|Throttle { cause, operation, limit, retry_after_nanos }| {
            let name = cause.name(operation);
            let message =
                format!("{name}: a partition's searches are limited to {limit} bytes a second");
            let detail = ErrorDetail::throttled(ExceededLimit::new(cause, operation));
            Refusal::throttled(message, detail).retry_after(retry_after_nanos)
        })
    }

    /// Whether arriving requests need to be inspected: a table has a limit, or a hot partition is
    /// being sampled.
    #[inline]
    fn inspects_requests(&self) -> bool {
        self.admission.is_metered() || self.hot.is_watching()
    }

    /// Whether any of the group's replicas is on a shard with no throughput to spare for bursts.
    fn has_saturated_replica(&self, groups: &Groups, group: GroupOrdinal) -> bool {
        let saturated = self.admission.saturated(groups.now);
        let is_saturated = |members: &Replication| {
            members.members_of(group).any(|member| saturated.contains(&member.peer))
        };
        !saturated.is_empty() && groups.replication.as_deref().is_some_and(is_saturated)
    }

    #[cold]
    fn throttling_error(
        &mut self,
        groups: &Groups,
        group: GroupOrdinal,
        throttle: &Throttle,
    ) -> Refusal {
        let Throttle { cause, operation, limit, retry_after_nanos } = *throttle;
        let epoch = groups.store.groups.lineage(group).map(Lineage::epoch);
        let capacity = groups.tables.table_of(group).and_then(|id| self.admission.capacity(id));
        let is_on_demand_max = cause == Cause::Provisioned && capacity == Some(Capacity::OnDemand);
        let key = (
            groups.store.groups.id(group),
            epoch,
            [cause as u8, operation as u8],
            is_on_demand_max,
            limit,
        );
        if !self.reasons.contains_key(&key) {
            self.reasons.insert(key, self.reason(groups, group, throttle, is_on_demand_max));
        }
        let millis = retry_after_nanos.div_ceil(Nanos::PER_MILLI).to_string();
        let end = if throttle.may_last_longer() { " ms at the earliest" } else { " ms" };
        let message = [&self.reasons[&key], "; retry in ", &millis, end].concat();
        let exceeded = ExceededLimit { scope: cause, operation, is_on_demand_max };
        Refusal::throttled(message, ErrorDetail::throttled(exceeded)).retry_after(retry_after_nanos)
    }

    /// Builds the text of a throttling error, which names the cause, the table and the partition. It has no key and no
    /// boundary, because it goes to all clients of the partition, also to those that may not read it.
    fn reason(
        &self,
        groups: &Groups,
        group: GroupOrdinal,
        throttle: &Throttle,
        is_on_demand_max: bool,
    ) -> String {
        let Throttle { cause, operation, limit, .. } = *throttle;
        let table = groups.tables.name_of(group).unwrap_or_default();
        let units = match operation {
            Operation::Read => "read units",
            Operation::Write => "write units",
        };
        let name = cause.name(operation);
        let id = groups.store.groups.id(group).0;
        let why = if is_on_demand_max { Cause::ON_DEMAND_MAX } else { "" };
        let limit = match cause {
            Cause::Provisioned => format!(
                "table {table} is limited to {limit} {units} a second{why}; the request was for the \
                 partition of group {id}"
            ),
            Cause::Quota => {
                let pattern =
                    groups.tables.table_of(group).and_then(|it| self.quotas.pattern_of(it));
                let pattern = pattern.unwrap_or_default();
                return format!(
                    "{name}: the tables under the quota {pattern} are limited to {limit} {units} a second"
                );
            }
            Cause::KeyRange => format!(
                "the partition of group {id} in table {table} is limited to {limit} \
                 {units} a second"
            ),
        };
        let hottest = self.hottest_key(groups, group).map_or_else(String::new, |(_, percent)| {
            format!("; {percent}% of the partition's requests are for one key")
        });
        let capacity = groups
            .tables
            .partition_of(group)
            .and_then(|(table, ..)| self.admission.capacity(table));
        let advice = match capacity {
            Some(Capacity::OnDemand) if cause == Cause::KeyRange && !self.hot.splits => {
                "; an on-demand table grows only with the setting split_by_load = true"
            }
            _ => "",
        };
        format!("{name}: {limit}{hottest}{advice}")
    }
}
