//! Divides the merge rate between tables.
//!
//! The [pacer](super::pacer) limits the sum of all writes. This module counts what each [`Tenant`] has written, as a
//! leader or as a follower. A tenant's *priority* is how far it is behind the busiest one, and it may overdraw the
//! pacer's allowance in proportion. The busiest tenant then waits until the overdraft is repaid.
//!
//! So tenants that all want more than their share advance together, and a tenant that wants less is never paced. A
//! shard with one tenant is paced as if this module did not exist.
//!
//! Many tenants can be behind at once, and need long to catch up. So a tenant is *overdue* once the others have written
//! half of the largest lag since its last row. Its next write then goes first.
//!
//! A backfill writes many times more to a table's index than clients write to the table. While that is so, the index's
//! priority is lower, so that it leaves the table a margin of the allowance. Followers know nothing else of a backfill.

use forebay_core::ids::IdMap;

/// The most that a tenant can be behind, which bounds the burst of one that was idle.
const LAG_BYTES_MAX: u64 = 1 << 20;
/// The same as a part of a small overlay generation.
const LAG_GENERATION_PART: u64 = 8;
/// A row costs this much besides its bytes, because even a small one rewrites a part of a leaf.
const ROW_BYTES: u64 = 512;
/// Derived tables yield to their base table if they write more than so many times as much.
const DERIVED_FACTOR: u64 = 8;
/// The priority of the busiest tenant's derived tables while they yield.
pub(super) const PRIORITY_MIN: f64 = -0.5;

/// Names the groups that have one share together: those of a table, its indexes and its streams. The default is for
/// the system group, and for work that belongs to no table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tenant(pub u64);

impl Tenant {
    const DERIVED: u64 = 1 << 63;

    /// The tenant of a table, or of its indexes and streams.
    #[must_use]
    pub fn new(family: u64, is_derived: bool) -> Tenant {
        Tenant(if is_derived { family | Tenant::DERIVED } else { family & !Tenant::DERIVED })
    }

    /// That of the base table, under which all of them are counted.
    #[inline]
    #[must_use]
    pub fn base(self) -> Tenant {
        Tenant::new(self.0, false)
    }
}

/// What one tenant has written.
#[derive(Clone, Copy, Debug, Default)]
struct Written {
    count: u64,
    /// [`Shares::total`] after its last row.
    last_total: u64,
    /// What its derived tables have written beyond [`DERIVED_FACTOR`] times the base table's rows.
    derived_surplus: u64,
}

/// What each tenant has written, on a scale that all of them share.
#[derive(Debug)]
pub struct Shares {
    /// A tenant without an entry has the largest lag.
    written: IdMap<Tenant, Written>,
    /// The cost of all rows.
    total: u64,
    /// The busiest tenant's count.
    front: u64,
    lag_bytes_max: u64,
}

impl Shares {
    pub(super) fn new(generation_bytes: usize) -> Shares {
        let lag_bytes_max = LAG_BYTES_MAX.min(generation_bytes as u64 / LAG_GENERATION_PART);
        Shares { written: IdMap::default(), total: 0, front: 0, lag_bytes_max }
    }

    /// Counts a staged row.
    #[inline]
    pub(in crate::store) fn charge(&mut self, tenant: Tenant, bytes: usize) {
        let cost = ROW_BYTES + bytes as u64;
        self.total += cost;
        let written = self.written.entry(tenant.base()).or_default();
        let least = self.front.saturating_sub(self.lag_bytes_max);
        (written.count, written.last_total) = (least.max(written.count) + cost, self.total);
        written.derived_surplus = match tenant == tenant.base() {
            true => written.derived_surplus.saturating_sub(DERIVED_FACTOR * cost),
            false => self.lag_bytes_max.min(written.derived_surplus + cost),
        };
        self.front = self.front.max(written.count);
    }

    fn written(&self, tenant: Tenant) -> Written {
        self.written.get(&tenant.base()).copied().unwrap_or_default()
    }

    /// How far the tenant is behind the busiest one; more than the largest lag if it is overdue.
    /// Waiting tenants are served in descending order of it.
    #[must_use]
    pub fn lag_bytes(&self, tenant: Tenant) -> u64 {
        let Written { count, last_total, .. } = self.written(tenant);
        match self.total - last_total {
            passed if passed >= self.lag_bytes_max / 2 => self.lag_bytes_max + passed,
            _ => self.lag_bytes_max.min(self.front - count),
        }
    }

    /// From 0 for the busiest tenant, to 1. Derived tables that yield have up to [`PRIORITY_MIN`] added.
    pub(super) fn priority(&self, tenant: Tenant) -> f64 {
        let part = |bytes: u64| (bytes as f64 / self.lag_bytes_max as f64).min(1.0);
        let surplus =
            if tenant == tenant.base() { 0 } else { self.written(tenant).derived_surplus };
        part(self.lag_bytes(tenant)) + PRIORITY_MIN * part(surplus)
    }

    /// Whether the tenant writes clearly less than the busiest one.
    #[must_use]
    pub fn is_within_share(&self, tenant: Tenant) -> bool {
        self.priority(tenant.base()) >= 0.5
    }

    /// Drops the entries that no longer affect a priority, such as those of deleted tables.
    pub(super) fn forget_idle(&mut self) {
        self.written.retain(|_, it| self.front - it.count < self.lag_bytes_max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_busiest_tenant_keeps_writing_while_many_others_catch_up() {
        for others in [50, 1_000] {
            let mut shares = Shares::new(1 << 30);
            shares.charge(Tenant(0), 1 << 30);
            let mut waited_rows = 0;
            for _ in 0..5_000 {
                let next = (0..=others).map(Tenant).max_by_key(|it| shares.lag_bytes(*it)).unwrap();
                shares.charge(next, 1_000);
                waited_rows = if next == Tenant(0) { 0 } else { waited_rows + 1 };
                assert!(waited_rows <= others.max(350), "beside {others} tenants");
            }
        }
    }

    #[test]
    fn an_index_yields_to_its_table_only_while_it_writes_many_times_as_much() {
        let (mut shares, [table, index]) =
            (Shares::new(1 << 30), [false, true].map(|it| Tenant::new(u64::MAX, it)));
        for (index_rows, expected) in [(50, PRIORITY_MIN), (3, 0.0)] {
            for _ in 0..1_000 {
                shares.charge(table, 1_000);
                (0..index_rows).for_each(|_| shares.charge(index, 1_000));
            }
            assert_eq!(shares.priority(table), 0.0);
            assert!((shares.priority(index) - expected).abs() < 0.01, "{index_rows} rows");
        }
    }

    #[test]
    fn an_idle_tenant_saves_only_a_bounded_burst_and_takes_no_memory() {
        let (mut shares, [busy, idle]) = (Shares::new(1 << 30), [1, 2].map(Tenant));
        shares.charge(idle, 0);
        shares.charge(busy, 1 << 30);
        shares.forget_idle();
        assert_eq!(shares.written.len(), 1);
        assert_eq!([busy, idle].map(|it| shares.priority(it)), [0.0, 1.0]);
        shares.charge(idle, LAG_BYTES_MAX as usize);
        assert_eq!(shares.priority(idle), 0.0);
    }
}
