//! Stores the [quotas](Quota), adds up their tables' bytes, and decides when they are full. [`crate::quotas`] has the
//! messages.
//!
//! ```text
//!   open ── stored + unmerged bytes reach the quota ──► leaders checkpoint ── stored bytes reach it ──► full
//! ```
//!
//! A plain Put does not read the item that it replaces, so only a checkpoint tells growth from overwrites. Until then
//! every write counts as new. That can cause a checkpoint, but never a refusal.
//!
//! Sizes are kept by partition, so one counts once while its leadership moves, and still counts without a leader. They
//! are in memory only.
//!
//! A deleted table's [kept stream](super::kept_streams) counts too. A full quota deletes those early, as a full disk does.

use std::collections::BTreeMap;

use forebay_core::admission::{Quota, QuotaId};
use forebay_core::ids::{GroupId, TableId};
use forebay_core::key::KeyBuf;
use forebay_core::plural::counted;
use forebay_core::size::ByteSize;
use forebay_core::table::{Index, Projected, TableStatus};
use forebay_core::time::Nanos;
use forebay_core::version::ClusterVersion;
use forebay_dynamodb::auth::{check_pattern, pattern_matches, patterns_overlap};
use forebay_wire::availability::is_internal_table;

use crate::cluster::items::{QUOTAS_KEY, json_item};
use crate::cluster::{Catalog, Chosen, Context, Creations, SystemState, system_key};
use crate::quotas::{QuotaState, QuotaStates, QuotaUsage, UsageReport, advice};

/// So many fit into one item, and into one message to a shard.
const QUOTAS_MAX: usize = 512;
/// A higher rate would overflow a token bucket.
const UNITS_MAX: u64 = 1_000_000_000;
/// A quota's partitions are added up at most this often.
const SUM_NANOS: u64 = 250 * Nanos::PER_MILLI;
/// A quota is full once its bytes have been used up for a round of reports. The reports of a split's halves can overlap
/// for less than that.
const CONFIRM_NANOS: u64 = Nanos::PER_SECOND;
/// A new leader has all partitions' sizes after this long.
const LEARN_NANOS: u64 = 3 * Nanos::PER_SECOND;
/// The size of a partition that is not in the catalog counts for this long after its last report. A standalone node
/// does not record splits, and a recovery replaces groups.
const UNLISTED_NANOS: u64 = 30 * Nanos::PER_SECOND;

/// The stored quotas, in the order of their patterns.
pub(in crate::cluster) type QuotaList = Vec<(QuotaId, Quota)>;

fn covers(quota: &Quota, table: &str) -> bool {
    pattern_matches(&quota.pattern, table) && !is_internal_table(table)
}

impl Catalog {
    /// The name by which a table falls under a quota: its own, or that of the table whose index or stream it holds. None
    /// once that table is deleted, but for a stream that is kept.
    fn quota_name(&self, id: TableId) -> Option<&str> {
        let live = |id| self.get(id).filter(|it| it.record.status != TableStatus::Deleting);
        let settings = &live(id)?.settings;
        if let Some(base) = &settings.deleted_base {
            return Some(&base.name);
        }
        let base = settings.derived.as_ref().map_or(id, |it| TableId(it.table));
        Some(&live(base)?.record.name)
    }

    fn quota_for(&self, name: &str) -> Option<&(QuotaId, Quota)> {
        self.quotas.iter().find(|(_, quota)| covers(quota, name))
    }

    /// The quota that a table, an index or a stream is under.
    pub fn quota_of(&self, id: TableId) -> Option<&(QuotaId, Quota)> {
        self.quota_for(self.quota_name(id).filter(|_| !self.quotas.is_empty())?)
    }

    fn count_tables(&self, creations: &Creations, quota: &Quota) -> u64 {
        let prefix = quota.pattern.split('*').next().unwrap_or_default();
        let names =
            self.names().range(prefix.to_owned()..).take_while(|it| it.0.starts_with(prefix));
        let live =
            names.filter(|(name, id)| covers(quota, name) && self.quota_name(**id).is_some());
        let new = creations.queue.iter().filter(|it| covers(quota, &it.record.name));
        (live.count() + new.count()) as u64
    }

    /// Stores a quota, in place of the one with the same pattern. The error is a message for the operator.
    pub fn set_quota(&mut self, context: &mut Context, quota: Quota) -> Result<(), String> {
        if context.version() < ClusterVersion::V18 {
            return Err(
                "quotas require cluster version 18; run `forebay admin finish-upgrade`".to_owned()
            );
        }
        check_pattern(&quota.pattern)?;
        if quota.units().into_iter().flatten().any(|units| !(1..=UNITS_MAX).contains(&units)) {
            return Err(format!("a quota has 1 to {UNITS_MAX} units a second"));
        }
        let mut others =
            self.quotas.iter().map(|it| &it.1.pattern).filter(|it| **it != quota.pattern);
        if let Some(other) = others.find(|it| patterns_overlap(it, &quota.pattern)) {
            return Err(format!(
                "the pattern {} overlaps that of the quota {other}, and a table can be under only one quota; choose \
                 another pattern, or remove that quota",
                quota.pattern
            ));
        }
        match self.quotas.binary_search_by(|it| it.1.pattern.cmp(&quota.pattern)) {
            Ok(at) if self.quotas[at].1 == quota => return Ok(()),
            Ok(at) => self.quotas[at].1 = quota,
            Err(_) if self.quotas.len() >= QUOTAS_MAX => {
                return Err(format!("a cluster has at most {QUOTAS_MAX} quotas"));
            }
            Err(at) => self.quotas.insert(at, (QuotaId::from_random(context.random()), quota)),
        }
        self.store_quotas(context);
        Ok(())
    }

    /// Removes the quota with this pattern, if there is one.
    pub fn remove_quota(&mut self, context: &mut Context, pattern: &str) {
        if self.quotas.extract_if(.., |it| it.1.pattern == pattern).count() > 0 {
            self.store_quotas(context);
        }
    }

    fn store_quotas(&self, context: &mut Context) {
        let item = json_item(QUOTAS_KEY, &self.quotas).expect("their number is bounded");
        let mut key = KeyBuf::new();
        system_key(QUOTAS_KEY, &mut key);
        context.write(TableId(0), Some(Chosen::Quotas), item, key);
    }
}

/// A partition's last report.
#[derive(Clone, Copy, Debug)]
struct Size {
    bytes: u64,
    unmerged_bytes: u64,
    reported_at: Nanos,
}

/// The usage of one quota.
#[derive(Debug, Default)]
struct Account {
    tables: BTreeMap<TableId, BTreeMap<GroupId, Size>>,
    /// The sizes that unfinished restores will reach.
    restores: BTreeMap<TableId, u64>,
    first_reported_at: Option<Nanos>,
    /// The sums, and when they are next renewed.
    bytes: u64,
    stream_bytes: u64,
    unmerged_bytes: u64,
    partitions: u64,
    sum_at: Nanos,
    used_up_since: Option<Nanos>,
    is_full: bool,
    /// The kept stream that must give way, until a report takes it.
    surplus: Option<TableId>,
}

impl Account {
    fn bytes_of(&self, table: TableId) -> u64 {
        self.tables.get(&table).map_or(0, |sizes| sizes.values().map(|it| it.bytes).sum())
    }

    /// The bytes once the restores and backfills have ended, without the kept streams, which would give way. An index
    /// may become as large as its table.
    fn expected_bytes(&self, catalog: &Catalog) -> u64 {
        let table = |id: &TableId| {
            let settings = catalog.settings(*id).filter(|it| it.deleted_base.is_none())?;
            let backfills = settings.feature_state.indexes.values().filter(|it| !it.is_ready());
            Some(self.bytes_of(*id) * (1 + backfills.count() as u64))
        };
        let restore = |(id, bytes): (&TableId, &u64)| bytes.saturating_sub(table(id).unwrap_or(0));
        let parts = self.tables.keys().filter_map(table).chain(self.restores.iter().map(restore));
        parts.fold(0, u64::saturating_add)
    }

    /// The oldest kept stream that has all its records.
    fn oldest_kept_stream(&self, catalog: &Catalog) -> Option<TableId> {
        let deleted_at = |id: &TableId| {
            let base = catalog.settings(*id)?.deleted_base.as_ref()?;
            (base.is_complete && catalog.is_usable(*id)).then_some((base.revision, *id))
        };
        self.tables.keys().filter_map(deleted_at).min().map(|it| it.1)
    }

    fn sum(&mut self, catalog: &Catalog, quota: &Quota, now: Nanos) {
        self.sum_at = now + SUM_NANOS;
        (self.bytes, self.unmerged_bytes, self.partitions) = (0, 0, 0);
        self.tables
            .retain(|table, _| catalog.quota_name(*table).is_some_and(|it| covers(quota, it)));
        for sizes in self.tables.values_mut() {
            sizes.retain(|group, it| {
                now.since(it.reported_at) < UNLISTED_NANOS || catalog.find(*group).is_some()
            });
            self.bytes += sizes.values().map(|it| it.bytes).sum::<u64>();
            self.unmerged_bytes += sizes.values().map(|it| it.unmerged_bytes).sum::<u64>();
            self.partitions += sizes.len() as u64;
        }
        let is_stream = |id: &&TableId| {
            catalog
                .settings(**id)
                .and_then(|it| it.derived.as_ref())
                .is_some_and(|it| it.index.is_none())
        };
        self.stream_bytes = self.tables.keys().filter(is_stream).map(|id| self.bytes_of(*id)).sum();
        let is_used_up = quota.bytes.is_some_and(|max| self.bytes >= max);
        self.used_up_since = is_used_up.then(|| self.used_up_since.unwrap_or(now));
        let is_full = self.used_up_since.is_some_and(|at| now.since(at) >= CONFIRM_NANOS);
        self.surplus = if is_full { self.oldest_kept_stream(catalog) } else { None };
        match (std::mem::replace(&mut self.is_full, is_full), is_full) {
            (false, true) => {
                tracing::warn!("the quota {} is full: Puts and Updates fail", quota.pattern)
            }
            (true, false) => tracing::info!("the quota {} is no longer full", quota.pattern),
            _ => {}
        }
    }

    fn state(&self, quota: &Quota, now: Nanos) -> QuotaState {
        let has_learned = self.first_reported_at.is_some_and(|at| now.since(at) >= LEARN_NANOS);
        QuotaState {
            quota: quota.clone(),
            partitions: self.partitions,
            stream_bytes: self.stream_bytes,
            wants_checkpoints: quota
                .bytes
                .is_some_and(|max| self.bytes + self.unmerged_bytes >= max),
            is_full: (self.is_full || has_learned && self.used_up_since.is_none())
                .then_some(self.is_full),
        }
    }
}

/// The usage of all quotas, as the shards have reported it to this leader.
#[derive(Debug, Default)]
pub struct QuotaAccounts {
    accounts: BTreeMap<QuotaId, Account>,
    /// A kept stream that must give way.
    surplus: Option<TableId>,
}

impl QuotaAccounts {
    /// Records a shard's report, and returns the states that it asks for.
    pub fn report(
        &mut self,
        catalog: &Catalog,
        ballot: u64,
        report: &UsageReport,
        now: Nanos,
    ) -> QuotaStates {
        for it in &report.partitions {
            let size =
                Size { bytes: it.bytes, unmerged_bytes: it.unmerged_bytes, reported_at: now };
            let sizes = self
                .accounts
                .entry(it.quota)
                .or_default()
                .tables
                .entry(TableId(it.table))
                .or_default();
            sizes.insert(GroupId(it.group), size);
        }
        let state = |id: &QuotaId| {
            let Some((_, quota)) = catalog.quotas.iter().find(|it| it.0 == *id) else {
                self.accounts.remove(id);
                return (*id, None);
            };
            let account = self.accounts.entry(*id).or_default();
            account.first_reported_at.get_or_insert(now);
            if now >= account.sum_at {
                account.sum(catalog, quota, now);
            }
            self.surplus = account.surplus.take().or(self.surplus);
            (*id, Some(account.state(quota, now)))
        };
        QuotaStates { ballot, states: report.quotas.iter().map(state).collect() }
    }

    fn current(
        &mut self,
        catalog: &Catalog,
        (id, quota): &(QuotaId, Quota),
        now: Nanos,
    ) -> &mut Account {
        let account = self.accounts.entry(*id).or_default();
        account.sum(catalog, quota, now);
        account
    }

    /// All quotas with their usage.
    pub fn list(
        &mut self,
        catalog: &Catalog,
        creations: &Creations,
        now: Nanos,
    ) -> Vec<QuotaUsage> {
        let usage = |stored: &(QuotaId, Quota)| {
            let Account { bytes: used_bytes, stream_bytes, unmerged_bytes, is_full, .. } =
                *self.current(catalog, stored, now);
            let (quota, used_tables) =
                (stored.1.clone(), catalog.count_tables(creations, &stored.1));
            QuotaUsage { quota, used_bytes, stream_bytes, unmerged_bytes, used_tables, is_full }
        };
        catalog.quotas.iter().map(usage).collect()
    }
}

/// The indexes among these that copy whole items.
fn full_copies(indexes: &[&Index]) -> u64 {
    indexes.iter().filter(|it| it.projected == Projected::All).count() as u64
}

/// Admits the restores and indexes for which their quota has space.
pub struct QuotaSpace<'a> {
    catalog: &'a Catalog,
    creations: &'a Creations,
    quota_accounts: &'a mut QuotaAccounts,
}

impl<'a> QuotaSpace<'a> {
    /// Borrows the leader's tables and accounts.
    pub fn of(lead: &'a mut SystemState) -> QuotaSpace<'a> {
        let SystemState { catalog, creations, quota_accounts, .. } = lead;
        QuotaSpace { catalog, creations, quota_accounts }
    }

    /// Checks that the quota of the table `name` has space for so many more bytes. The error is a message for the user.
    fn check_bytes(
        &mut self,
        name: &str,
        bytes: impl FnOnce(&Account) -> u64,
        now: Nanos,
    ) -> Result<(), String> {
        let (catalog, creations) = (self.catalog, self.creations);
        let Some(stored @ (_, Quota { pattern, bytes: Some(max), .. })) = catalog.quota_for(name)
        else {
            return Ok(());
        };
        let account = self.quota_accounts.current(catalog, stored, now);
        account.restores.retain(|id, _| {
            catalog.is_restoring(*id) && catalog.quota_name(*id).is_some()
                || creations.queue.iter().any(|it| it.record.id == *id)
        });
        let (expected, bytes) = (account.expected_bytes(catalog), bytes(account));
        if expected.saturating_add(bytes) < *max {
            return Ok(());
        }
        let more = if bytes > 0 {
            format!(", and this may need {}", ByteSize(bytes))
        } else {
            String::new()
        };
        Err(format!(
            "the tables under the quota {pattern} take {} of {}, with unfinished restores and indexes{more}; {}",
            ByteSize(expected),
            ByteSize(*max),
            advice(account.stream_bytes)
        ))
    }

    /// Checks that the quota has space for a restore of items of so many `bytes`, and for its indexes. Returns the bytes
    /// for [`QuotaSpace::reserve`].
    pub fn check_restore(
        &mut self,
        name: &str,
        bytes: u64,
        indexes: &[Index],
        now: Nanos,
    ) -> Result<u64, String> {
        let bytes = bytes.saturating_mul(1 + full_copies(&Vec::from_iter(indexes)));
        self.check_bytes(name, |_| bytes, now).map(|()| bytes)
    }

    /// Counts the bytes of a restore that has just begun. A new leader does not know them, but shards refuse a
    /// restore's writes under a full quota.
    pub fn reserve(&mut self, name: &str, table: TableId, bytes: u64) {
        if let Some((id, _)) = self.catalog.quota_for(name).filter(|it| it.1.bytes.is_some()) {
            self.quota_accounts.accounts.entry(*id).or_default().restores.insert(table, bytes);
        }
    }

    /// Checks that the quota has space for those of the `indexes` that the table lacks, because nothing refuses a
    /// backfill's writes. One index that omits attributes may begin whatever its size, which only its backfill tells.
    pub fn check_indexes(
        &mut self,
        table: TableId,
        indexes: &[Index],
        now: Nanos,
    ) -> Result<(), String> {
        let Some(old) = self.catalog.get(table) else { return Ok(()) };
        let new = Vec::from_iter(
            indexes.iter().filter(|it| old.settings.features.index(&it.name).is_none()),
        );
        let Some(others) = (new.len() as u64).checked_sub(1) else { return Ok(()) };
        let (name, copies) = (old.record.name.clone(), full_copies(&new).max(others));
        self.check_bytes(&name, |account| copies * account.bytes_of(table), now)
    }
}

/// Deletes a kept stream whose quota is full.
#[inline]
pub fn delete_surplus_stream(lead: &mut SystemState) {
    if let Some(id) = lead.quota_accounts.surplus.take()
        && lead.may_work()
        && lead.catalog.is_usable(id)
    {
        let name = lead.catalog.quota_name(id).unwrap_or_default();
        tracing::warn!("a quota is full: deleting the stream of the deleted table {name} early");
        lead.delete(id);
    }
}

impl Creations {
    /// Checks that no quota forbids one more table of this name. The error is a message for the user.
    pub fn check_quota(&self, catalog: &Catalog, name: &str) -> Result<(), String> {
        match catalog.quota_for(name) {
            Some((_, quota @ Quota { pattern, tables: Some(max), .. }))
                if catalog.count_tables(self, quota) >= *max =>
            {
                Err(format!(
                    "the quota {pattern} allows {}; delete a table, or ask an operator to raise the quota",
                    counted(max, "table")
                ))
            }
            _ => Ok(()),
        }
    }
}
