//! Capacity accounting on a shard: the units that each request consumes, and the limits that
//! [`throttle`](super::throttle) enforces.
//!
//! The shard counts units for every table, with or without a limit. The system group's leader sends
//! it each table's capacity, and GAC servers send it its current share. [`forebay_core::admission`]
//! holds the token buckets.
//!
//! A write costs as much as the larger of the old and the new item. The shard looks for the old
//! item in the overlay and, if a limit or the client needs the size at once, in cached pages
//! ([`Admission::wants_old_size`]). A plain Put never reads a page from disk for this, and is then
//! charged for the new item only. If a later merge finds a larger old item, the difference is
//! counted but not charged.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::admission::{
    Admission, Capacity, Caps, Operation, Report, Units, partition_weight,
};
use forebay_core::global::item_of;
use forebay_core::ids::TableId;
use forebay_core::liveness::Peer;
use forebay_core::message::{ArchivedGrantsRequest, ErrorCode, GrantsReply, ReportEntry};
use forebay_core::time::Nanos;
use forebay_storage::store::{GroupOrdinal, Read};

use super::load_splits::HotPartitions;
use super::quotas::Quotas;
use super::sample::Sample;
use super::throttle::ReasonKey;
use super::warm_splits::WarmSplits;
use crate::cluster::CapacityNotice;
use crate::refusal::Refusal;
use crate::shard::Caller;
use crate::shard::groups::Groups;
use crate::shard::items::Items;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::Outcome;

/// How often the shard recomputes its default shares from the partitions that it leads.
const REFRESH_NANOS: u64 = Nanos::PER_SECOND / 4;
/// Tables whose shares are refreshed in turn each time, besides those whose leadership has moved.
const REFRESH_TABLES: usize = 64;

/// All GAC servers count as lost after this long without a poll. Each polls at least once a
/// second.
const GAC_SILENT_NANOS: u64 = 3 * Nanos::PER_SECOND;

/// The least demand that keeps a GAC server from counting a shard as idle, in thousandths of a unit a second.
const WANTED_TOKEN: u64 = 100;

/// A shard's capacity limits and consumed units.
#[derive(Debug)]
pub(in crate::shard) struct Metering {
    pub(in crate::shard) admission: Admission,
    /// The capacity of each table with a limit, from the system group's leader.
    capacities: BTreeMap<TableId, CapacityNotice>,
    pub(in crate::shard) quotas: Quotas,
    /// When a GAC server last polled this shard, if any has.
    gac_polled_at: Option<Nanos>,
    refresh_at: Nanos,
    /// Where the next refresh continues.
    refresh_from: TableId,
    /// The tables whose leadership has moved since the last refresh.
    moved: BTreeSet<TableId>,
    /// See [`Shard::set_start_allowance`](crate::shard::Shard::set_start_allowance).
    pub(in crate::shard) has_start_allowance: bool,
    pub(super) sample: Sample,
    pub(in crate::shard) hot: HotPartitions,
    pub(in crate::shard) warm: WarmSplits,
    /// This second's throttling messages. Formatting one costs more than serving the request.
    pub(super) reasons: BTreeMap<ReasonKey, String>,
}

impl Metering {
    pub(in crate::shard) fn new(now: Nanos) -> Metering {
        let (admission, sample) = (Admission::new(Caps::default(), now), Sample::new(now));
        let (capacities, hot, reasons) = Default::default();
        Metering {
            admission,
            capacities,
            quotas: Quotas::default(),
            gac_polled_at: None,
            refresh_from: TableId(0),
            moved: BTreeSet::new(),
            refresh_at: now,
            has_start_allowance: false,
            sample,
            hot,
            warm: WarmSplits::default(),
            reasons,
        }
    }

    /// Charges for reading items with a total of `size_bytes`.
    #[inline]
    pub(in crate::shard) fn read(
        &mut self,
        group: GroupOrdinal,
        size_bytes: usize,
        is_strong: bool,
    ) -> Units {
        let (total, minimum) = match is_strong {
            true => (Units::strong_read(size_bytes), Units::strong_read(0)),
            false => (Units::eventual_read(size_bytes), Units::eventual_read(0)),
        };
        self.admission.settle(group.0, Operation::Read, total, minimum);
        total
    }

    /// Charges for a page that has read `size_bytes` so far, of which earlier slices have paid `charged`. Returns the
    /// cost so far.
    pub(in crate::shard) fn read_slice(
        &mut self,
        (group, is_strong): (GroupOrdinal, bool),
        size_bytes: usize,
        charged: Units,
        is_last: bool,
    ) -> Units {
        let units = if is_strong { Units::strong_read } else { Units::eventual_read };
        let total = units(size_bytes);
        let part = Units { halves: total.halves - charged.halves };
        let paid = if charged == Units::ZERO { units(0) } else { Units::ZERO };
        self.admission.charge(group.0, Operation::Read, part, paid, is_last.then_some(total));
        total
    }

    /// Charges for a write, or for a write whose condition failed.
    #[inline]
    pub(in crate::shard) fn wrote(
        &mut self,
        group: GroupOrdinal,
        old_bytes: usize,
        new_bytes: usize,
    ) -> Units {
        self.admission.settle_write(group.0, old_bytes, new_bytes)
    }

    /// Applies a table's capacity, as received from the system group's leader.
    pub(in crate::shard) fn set_capacity(
        &mut self,
        groups: &Groups,
        table: TableId,
        notice: CapacityNotice,
    ) {
        self.warm.want(table, notice.warm_partitions);
        self.quotas.assign(&mut self.admission, table, notice.quota);
        let is_new = !self.capacities.contains_key(&table);
        if notice.capacity == Capacity::Unmetered {
            self.capacities.remove(&table);
        } else {
            self.capacities.insert(table, notice);
        }
        // Leaders may not be elected yet, so the burst follows the partitions that the shard holds.
        let held = self.apply_capacity(groups, table, notice);
        if !self.has_start_allowance {
            self.admission.set_initial_burst(table, held, notice.initial_burst_seconds, is_new);
        } else if is_new {
            self.admission.add_allowance(table);
        }
    }

    /// Sets the capacity, and the default shares that this shard uses without GAC servers. Returns the fraction of
    /// the table that has a replica here.
    fn apply_capacity(
        &mut self,
        groups: &Groups,
        table: TableId,
        notice: CapacityNotice,
    ) -> (u64, u64) {
        let CapacityNotice { capacity, partitions, weight, on_demand_max, .. } = notice;
        let here = groups.tables.get(table.0).ok();
        let here = here.into_iter().flat_map(|table| table.partitions());
        // On a standalone node, both halves of a split stay on the shard, and the notice counts
        // them as one partition.
        let is_upper =
            |group| groups.store.groups.lineage(group).is_some_and(|it| it.origin().is_some());
        let here = here.filter(|(group, _)| groups.is_clustered() || !is_upper(*group));
        // Splits by load leave partitions with about equal loads, whatever their widths.
        let weight = weight.filter(|_| groups.is_clustered() && !self.hot.splits);
        let (mut held, mut led) = (0, 0);
        for (group, range) in here {
            let own = weight.map_or(1, |_| partition_weight(range.hashes(), partitions));
            held += own;
            led += if groups.leads(group) { own } else { 0 };
        }
        let all = weight.unwrap_or(partitions);
        // Any of three replicas may answer eventual reads.
        let parts = [(held.max(3 * led), all.saturating_mul(3)), (led, all)];
        self.admission.set_limits(table, capacity, on_demand_max, parts, groups.now);
        (held, all)
    }

    /// Sets whether hot partitions are split. The default shares depend on that, so the next refresh updates them.
    pub(in crate::shard) fn set_split_by_load(&mut self, splits: bool) {
        if std::mem::replace(&mut self.hot.splits, splits) != splits {
            self.moved.extend(self.capacities.keys());
        }
    }

    /// Makes the next refresh update the shares of the group's table.
    pub(in crate::shard) fn leadership_changed(&mut self, groups: &Groups, group: GroupOrdinal) {
        // A restore's writes are not admitted, so they would be charged to the quota of the ordinal's last table.
        self.admission.forget_quota(group.0);
        self.moved
            .extend(groups.tables.table_of(group).filter(|it| self.capacities.contains_key(it)));
    }

    /// Periodic work: closes each second's statistics, and updates the default shares as
    /// leadership moves.
    pub(in crate::shard) fn refresh(&mut self, groups: &Groups, requests: &mut Requests) {
        if let Some(drawn) = self.sample.end_second(groups.now) {
            self.admission.end_second();
            self.reasons.clear();
            self.watch_hot(groups, &drawn);
            self.sample.reuse(drawn);
            self.publish_heat(groups);
            let active = self.admission.active().map(GroupOrdinal);
            let mut tables = active.filter_map(|group| groups.tables.table_of(group));
            let first = tables.next();
            let is_shared = tables.any(|table| Some(table) != first);
            requests.controller.is_shared = is_shared;
        }
        if self.capacities.is_empty() || groups.now < self.refresh_at {
            return;
        }
        self.refresh_at = groups.now + REFRESH_NANOS;
        let mut due = std::mem::take(&mut self.moved);
        let mut next = self.capacities.range(self.refresh_from..).map(|(table, _)| *table);
        due.extend(next.by_ref().take(REFRESH_TABLES));
        self.refresh_from = next.next().unwrap_or(TableId(0));
        for table in due {
            let Some(&notice) = self.capacities.get(&table) else { continue };
            match groups.tables.get(table.0) {
                Ok(_) => _ = self.apply_capacity(groups, table, notice),
                // The table was deleted, or has moved to other shards.
                Err(_) => self.set_capacity(groups, table, CapacityNotice::default()),
            }
        }
    }

    /// When GAC servers stopped polling, if they did and a table's limit on this shard is
    /// affected.
    pub(in crate::shard) fn gac_lost_since(&self, now: Nanos) -> Option<Nanos> {
        let has_limit = |notice: &CapacityNotice| {
            notice.capacity != Capacity::OnDemand || notice.on_demand_max != [0; 2]
        };
        let silent_since = self.gac_polled_at.filter(|at| now.since(*at) >= GAC_SILENT_NANOS);
        silent_since.filter(|_| {
            self.admission.is_under_quota(None) || self.capacities.values().any(has_limit)
        })
    }

    /// Counts the old items' sizes that merges have found. Every replica finds them; the leader counts.
    pub(in crate::shard) fn count_merged(&mut self, groups: &mut Groups) {
        for (group, units) in groups.store.checkpointer.take_uncounted_units() {
            if groups.tables.table_of(group).is_some() && groups.leads(group) {
                self.admission.count_late(group.0, units);
            }
        }
    }

    /// Reports a token demand while the shard has saved less than a second of some limit, as after that was set or
    /// raised. GAC servers do not know the limits, and would otherwise poll too rarely for a sudden load.
    fn ask_for_savings(&self, reports: &mut [Report]) {
        let lacks_savings = |report: &Report| {
            let Some(notice) = self.capacities.get(&TableId(report.table)) else { return false };
            let limits = match notice.capacity {
                Capacity::Provisioned { read_units, write_units } => [read_units, write_units],
                _ => notice.on_demand_max,
            };
            i128::from(report.saved) < 1000 * i128::from(limits[report.operation as usize])
        };
        if let Some(report) = reports.iter_mut().find(|it| lacks_savings(it)) {
            report.wanted = report.wanted.max(WANTED_TOKEN);
        }
    }

    /// Handles a GAC server's poll: applies its grants, and responds with this shard's demand.
    pub(in crate::shard) fn handle_grants(
        &mut self,
        groups: &Groups,
        requests: &mut Requests,
        caller: Caller,
        request: &ArchivedGrantsRequest,
    ) -> Result<Outcome, Refusal> {
        if !requests.connections.takes_commands(caller.conn) {
            let message =
                "only GAC servers may grant capacity, and they must present a node's certificate";
            return Err(Refusal::constant(ErrorCode::AccessDenied, message));
        }
        self.gac_polled_at = Some(groups.now);
        let server = request.server.to_native();
        for grant in request.grants.iter() {
            self.admission.apply_grant(server, &grant.to_grant(), groups.now);
        }
        let saturated = request.crowded.iter().map(|peer| Peer(peer.to_native()));
        self.admission.set_saturated(saturated, groups.now);
        let (mut reports, has_more) = self.admission.report_page(request.tables(), groups.now);
        self.ask_for_savings(&mut reports);
        let has_room = self.admission.has_spare_throughput(groups.now);
        let (cluster, nodes, shards) = groups.shard_places(request.nodes.to_native());
        let reports =
            reports.iter().map(Into::into).chain(has_more.then_some(ReportEntry::MORE)).collect();
        let reply = GrantsReply { cluster, nodes, peer: groups.me().0, reports, shards, has_room };
        requests.connections.reply(caller.conn, caller.correlation, &reply);
        requests.answered(caller);
        Ok(Outcome::Done)
    }
}

impl Items {
    /// The size of the item that a write to `self.key` replaces. Returns 0 if it is not needed, or
    /// not in memory.
    #[inline]
    pub(in crate::shard) fn old_bytes(
        &self,
        groups: &Groups,
        caller: Caller,
        group: GroupOrdinal,
    ) -> usize {
        let admission = &self.metering.admission;
        if !admission.wants_old_size(group.0) && !caller.reports_consumed() {
            return 0;
        }
        if admission.may_charge(group.0) || caller.reports_consumed() {
            return self.cached_bytes(groups, group);
        }
        // An old item in the B-tree is counted later, by the merge.
        let unmerged =
            groups.store.memtable.unmerged(group, self.key.as_bytes(), &groups.store.groups);
        unmerged.and_then(item_of).map_or(0, |item| groups.billed_bytes(group, item))
    }

    pub(super) fn cached_bytes(&self, groups: &Groups, group: GroupOrdinal) -> usize {
        match groups.store.get(group, self.key.as_bytes(), &mut Vec::new()).visible() {
            Read::Item(item) => groups.billed_bytes(group, item),
            Read::Absent | Read::Wait(_) | Read::Damaged => 0,
        }
    }
}
