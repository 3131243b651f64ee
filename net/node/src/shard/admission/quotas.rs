//! A shard's part in [quotas](crate::quotas): it reports its partitions' sizes, and enforces the state that the system
//! group's leader returns. The state stays while that leader is unreachable.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::admission::{Admission, Quota, QuotaId};
use forebay_core::ids::{IdMap, TableId};
use forebay_core::size::ByteSize;
use forebay_core::time::Nanos;
use forebay_storage::store::GroupOrdinal;

use crate::quotas::{PartitionUsage, QuotaStates, REPORTED_PARTITIONS_MAX, UsageReport, advice};
use crate::refusal::Refusal;
use crate::shard::groups::Groups;

const REPORT_NANOS: u64 = Nanos::PER_SECOND;
/// Unchanged partitions are reported this often, because a report may be lost.
const REPEAT_NANOS: u64 = 10 * Nanos::PER_SECOND;
/// The least time between two checkpoints for quotas. A checkpoint merges the writes of all the shard's tables.
const CHECKPOINT_NANOS: u64 = 3 * Nanos::PER_SECOND;

/// The quotas of the tables on this shard.
#[derive(Debug, Default)]
pub(in crate::shard) struct Quotas {
    tables: BTreeMap<TableId, QuotaId>,
    /// Each quota's limits, whether it is full, and its streams' bytes.
    known: BTreeMap<QuotaId, (Quota, bool, u64)>,
    /// The tables whose quota is full.
    full: IdMap<TableId, QuotaId>,
    /// By group id.
    reported: BTreeMap<u64, PartitionUsage>,
    /// Of the system group's leader that has those reports.
    ballot: u64,
    report_at: Nanos,
    repeat_at: Nanos,
    checkpoint_at: Nanos,
}

impl Quotas {
    /// Rejects a Put or an Update if its table's quota is full.
    #[inline(always)]
    pub(in crate::shard) fn check_bytes(
        &self,
        groups: &Groups,
        group: GroupOrdinal,
    ) -> Result<(), Refusal> {
        if self.full.is_empty() {
            return Ok(());
        }
        // A follower redirects the write instead.
        let table = groups
            .tables
            .table_of(group)
            .filter(|it| self.full.contains_key(it) && groups.leads(group));
        table.map_or(Ok(()), |table| self.check_table(table))
    }

    /// The same for any partition of the table.
    #[cold]
    pub(in crate::shard) fn check_table(&self, table: TableId) -> Result<(), Refusal> {
        let Some((quota, _, stream_bytes)) =
            self.full.get(&table).and_then(|id| self.known.get(id))
        else {
            return Ok(());
        };
        Err(Refusal::over_quota(format!(
            "the tables under the quota {} have used up its {}; {}",
            quota.pattern,
            ByteSize(quota.bytes.unwrap_or(0)),
            advice(*stream_bytes)
        )))
    }

    /// The pattern of the table's quota.
    pub(super) fn pattern_of(&self, table: TableId) -> Option<&str> {
        Some(&self.known.get(self.tables.get(&table)?)?.0.pattern)
    }

    /// Puts a table under a quota, or under none.
    pub(super) fn assign(
        &mut self,
        admission: &mut Admission,
        table: TableId,
        quota: Option<QuotaId>,
    ) {
        if self.tables.get(&table) == quota.as_ref() {
            return;
        }
        admission.assign_quota(table, quota);
        self.tables.remove(&table);
        self.full.remove(&table);
        let Some(id) = quota else { return };
        self.tables.insert(table, id);
        match self.known.get(&id) {
            Some((_, is_full, _)) => self.full.extend(is_full.then_some((table, id))),
            None => self.report_at = Nanos(0),
        }
    }

    /// When the next report is due. None without quotas.
    #[inline]
    pub(in crate::shard) fn report_at(&self) -> Option<Nanos> {
        (!self.tables.is_empty() || !self.known.is_empty()).then_some(self.report_at)
    }

    /// Forgets the tables that have left the shard, and returns the reports about the others.
    pub(in crate::shard) fn reports(
        &mut self,
        admission: &mut Admission,
        groups: &Groups,
    ) -> Vec<UsageReport> {
        let now = groups.now;
        self.report_at = now + REPORT_NANOS;
        for table in Vec::from_iter(
            self.tables.keys().copied().filter(|it| groups.tables.get(it.0).is_err()),
        ) {
            self.assign(admission, table, None);
        }
        let quotas = BTreeSet::from_iter(self.tables.values().copied());
        for (id, _) in self.known.extract_if(.., |id, _| !quotas.contains(id)) {
            admission.set_quota(id, [None; 2], [(0, 1); 2], now);
        }
        let mut before = std::mem::take(&mut self.reported);
        if now >= self.repeat_at {
            self.repeat_at = now + REPEAT_NANOS;
            before.clear();
        }
        let store = &groups.store.groups;
        let led = self.partitions(groups).filter(|(.., group)| groups.leads(*group));
        let sizes = Vec::from_iter(led.map(|(quota, table, group)| PartitionUsage {
            quota,
            table: table.0,
            group: store.id(group).0,
            bytes: store.stored_bytes(group),
            unmerged_bytes: store.unmerged_bytes(group),
        }));
        self.reported = sizes.iter().map(|it| (it.group, *it)).collect();
        let changed =
            Vec::from_iter(sizes.into_iter().filter(|it| before.get(&it.group) != Some(it)));
        let report =
            |partitions: &[_]| UsageReport { partitions: partitions.to_vec(), quotas: Vec::new() };
        let mut reports = Vec::from_iter(changed.chunks(REPORTED_PARTITIONS_MAX).map(report));
        if !quotas.is_empty() {
            let last = reports.pop().unwrap_or_default();
            reports.push(UsageReport { quotas: quotas.into_iter().collect(), ..last });
        }
        reports
    }

    /// The partitions here that are under a quota.
    fn partitions(
        &self,
        groups: &Groups,
    ) -> impl Iterator<Item = (QuotaId, TableId, GroupOrdinal)> {
        self.tables.iter().flat_map(move |(table, quota)| {
            let partitions = groups.tables.get(table.0).into_iter().flat_map(|it| it.partitions());
            partitions.map(move |(group, _)| (*quota, *table, group))
        })
    }

    /// Applies the response to a report.
    pub(in crate::shard) fn apply(
        &mut self,
        admission: &mut Admission,
        groups: &mut Groups,
        response: QuotaStates,
    ) {
        let now = groups.now;
        if std::mem::replace(&mut self.ballot, response.ballot) != response.ballot {
            self.reported.clear();
        }
        // For each quota: the partitions that the shard holds, those that it leads, and the unmerged bytes.
        let mut local = BTreeMap::<QuotaId, [u64; 3]>::new();
        for (quota, _, group) in self.partitions(groups) {
            let [held, led, unmerged_bytes] = local.entry(quota).or_default();
            *held += 1;
            *led += u64::from(groups.leads(group));
            // A follower checkpoints too, or it would report an old size once it leads.
            *unmerged_bytes += groups.store.groups.unmerged_bytes(group);
        }
        for (id, state) in response.states {
            let Some(state) = state else {
                for table in
                    Vec::from_iter(self.tables.iter().filter(|it| *it.1 == id).map(|it| *it.0))
                {
                    self.assign(admission, table, None);
                }
                continue;
            };
            let [held, led, unmerged_bytes] = local.get(&id).copied().unwrap_or_default();
            if state.wants_checkpoints && unmerged_bytes > 0 && now >= self.checkpoint_at {
                self.checkpoint_at = now + CHECKPOINT_NANOS;
                groups.store.checkpointer.want();
            }
            // The shares without GAC servers. Any of three replicas may answer eventual reads.
            let parts = [(held.max(3 * led), 3 * state.partitions), (led, state.partitions)];
            // The first state can arrive before a new table has leaders, and would give the shard an empty bucket.
            if self.known.contains_key(&id) {
                admission.set_quota(id, state.quota.units(), parts, now);
            }
            let was_full = self.known.get(&id).is_some_and(|it| it.1);
            let is_full = state.is_full.unwrap_or(was_full) && state.quota.bytes.is_some();
            self.known.insert(id, (state.quota, is_full, state.stream_bytes));
        }
        let full = self.tables.iter().filter(|(_, id)| self.known.get(id).is_some_and(|it| it.1));
        self.full = full.map(|(table, id)| (*table, *id)).collect();
    }
}
