//! The requests and splits that wait for transactions' locks.
//!
//! The [handler](crate::shard::items::transact) serves the steps of transactions.

use forebay_core::routing::Separator;
use forebay_core::time::Nanos;
use forebay_storage::store::GroupOrdinal;

use super::Groups;
use crate::partition::LOCK_RETRY_NANOS;

/// How long a plain write or a transactional read waits for a lock.
const LOCK_WAIT_NANOS: u64 = 50 * Nanos::PER_MILLI;
/// How long a split waits for a moment without locks.
const SPLIT_WAIT_NANOS: u64 = 5 * Nanos::PER_SECOND;
/// For this long at a time, new transactions wait too, and in all for a fifth of that wait. A lock that stays costs
/// them no more.
const DRAIN_NANOS: u64 = 200 * Nanos::PER_MILLI;
/// A transaction holds its locks for about this many round trips. Between far zones, both waits add them.
const LOCKED_ROUND_TRIPS: u64 = 4;

/// What waits for locks to be removed.
#[derive(Debug, Default)]
pub(in crate::shard) struct LockWaits {
    /// A lock was removed since the waiting requests last ran.
    pub(in crate::shard) has_news: bool,
    /// When they run again in any case.
    look_at: Nanos,
    /// Splits, and when they were ordered.
    splits: Vec<(GroupOrdinal, Separator, Nanos)>,
}

impl LockWaits {
    /// Has the partition split as soon as it has no locks.
    pub(in crate::shard) fn defer_split(
        &mut self,
        now: Nanos,
        group: GroupOrdinal,
        cut: Separator,
    ) {
        if self.splits.iter().all(|(other, ..)| *other != group) {
            self.splits.push((group, cut, now));
        }
    }

    /// Whether the requests that wait for locks should run now, and when to ask again.
    pub(in crate::shard) fn poll(&mut self, now: Nanos) -> (bool, Nanos) {
        let is_due = std::mem::take(&mut self.has_news) || now >= self.look_at;
        if is_due {
            self.look_at = now + LOCK_RETRY_NANOS;
        }
        (is_due, self.look_at)
    }
}

impl Groups {
    fn locked_nanos(&self) -> u64 {
        LOCKED_ROUND_TRIPS * self.replication.as_deref().map_or(0, |it| it.round_trip_nanos())
    }

    /// Whether a request that arrived at this time may still wait for a lock.
    pub(in crate::shard) fn may_await_lock(&self, arrived_at: Nanos) -> bool {
        self.now.since(arrived_at) < LOCK_WAIT_NANOS + self.locked_nanos()
    }

    /// Whether the group's new locks must wait for a split.
    pub(in crate::shard) fn is_draining_locks(&self, group: GroupOrdinal) -> bool {
        self.lock_waits.splits.iter().any(|(other, _, since)| {
            let drain_nanos = DRAIN_NANOS + self.locked_nanos();
            *other == group && self.now.since(*since) % (5 * drain_nanos) < drain_nanos
        })
    }

    /// Proposes the splits whose partitions have no more locks. One that fails is ordered again, like one that a new
    /// leader has lost.
    pub(in crate::shard) fn propose_deferred_splits(&mut self) {
        for (group, cut, since) in std::mem::take(&mut self.lock_waits.splits) {
            match self.partition(group).filter(|_| self.leads(group)).map(|it| it.locks.count()) {
                Some(0) => {
                    let _ = self.split(self.store.groups.id(group), cut, self.now);
                    self.lock_waits.has_news = true;
                }
                Some(_) if self.now.since(since) < SPLIT_WAIT_NANOS => {
                    self.lock_waits.splits.push((group, cut, since));
                }
                _ => {}
            }
        }
    }
}
