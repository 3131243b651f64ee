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
//! half of the largest lag since its last row. Its next write then has the highest priority.

use forebay_core::ids::IdMap;

use super::pacer::HEAD_START;

/// The most that a tenant can be behind, which bounds the burst of one that was idle.
const LAG_BYTES_MAX: u64 = 1 << 20;
/// A row costs this much besides its bytes, because even a small one rewrites a part of a leaf.
const ROW_BYTES: u64 = 512;

/// Names the groups that have one share together: those of a table, its indexes and its streams. The default is for
/// the system group, and for work that belongs to no table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tenant(pub u64);

/// What one tenant has written.
#[derive(Clone, Copy, Debug, Default)]
struct Written {
    count: u64,
    /// [`Shares::total`] after its last row.
    last_total: u64,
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
        // In a small generation, one tenant's burst must leave half of the overdraft to the others.
        let lag_bytes_max = LAG_BYTES_MAX.min((generation_bytes as f64 * HEAD_START / 2.0) as u64);
        Shares { written: IdMap::default(), total: 0, front: 0, lag_bytes_max }
    }

    /// Counts a staged row.
    #[inline]
    pub(in crate::store) fn charge(&mut self, tenant: Tenant, bytes: usize) {
        let cost = ROW_BYTES + bytes as u64;
        self.total += cost;
        let written = self.written.entry(tenant).or_default();
        let least = self.front.saturating_sub(self.lag_bytes_max);
        (written.count, written.last_total) = (least.max(written.count) + cost, self.total);
        self.front = self.front.max(written.count);
    }

    /// How far the tenant is behind the busiest one, from 0 to 1 for the largest lag. It is 1 if the tenant is overdue.
    pub(super) fn priority(&self, tenant: Tenant) -> f64 {
        let Written { count, last_total } = self.written.get(&tenant).copied().unwrap_or_default();
        match self.total - last_total >= self.lag_bytes_max / 2 {
            true => 1.0,
            false => ((self.front - count) as f64 / self.lag_bytes_max as f64).min(1.0),
        }
    }

    /// Whether the tenant writes clearly less than the busiest one.
    #[must_use]
    pub fn is_within_share(&self, tenant: Tenant) -> bool {
        self.priority(tenant) >= 0.5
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
    fn the_busiest_tenant_gets_the_highest_priority_again_while_many_others_catch_up() {
        let mut shares = Shares::new(1 << 30);
        shares.charge(Tenant(0), 1 << 30);
        let priorities = Vec::from_iter((1..=400).map(|other| {
            shares.charge(Tenant(other), 1_000);
            shares.priority(Tenant(0))
        }));
        assert_eq!([priorities[300], priorities[399]], [0.0, 1.0]);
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
