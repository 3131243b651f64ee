//! The [`Locks`] of the partitions that this shard leads: loads them once a term, and keeps writes and splits off them.
//!
//! The [handler](crate::shard::items::transact) serves the steps of transactions.

use forebay_core::changes::rows;
use forebay_core::clock::SKEW_MICROS_MAX;
use forebay_core::message::ErrorCode;
use forebay_core::planted::{self, Bug};
use forebay_core::routing::Separator;
use forebay_core::time::Nanos;
use forebay_core::transaction::{CONFLICT, Locks};
use forebay_storage::store::{GroupOrdinal, Read, Visit};

use super::Groups;
use super::feeds::{Unread, read};
use crate::shard::request::refusal::Refusal;

/// How long a plain write or a transactional read waits for a lock.
pub(in crate::shard) const LOCK_WAIT_NANOS: u64 = 50 * Nanos::PER_MILLI;
/// How often the requests that wait for locks check their deadlines.
const LOOK_NANOS: u64 = 10 * Nanos::PER_MILLI;
/// How long a split waits for a moment without locks.
const SPLIT_WAIT_NANOS: u64 = 5 * Nanos::PER_SECOND;
/// For this part of each second of that wait, new transactions wait too. A lock that stays costs them no more.
const DRAIN_NANOS: u64 = 200 * Nanos::PER_MILLI;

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

    /// Whether new locks must wait for a split.
    pub(in crate::shard) fn is_draining(&self, now: Nanos, group: GroupOrdinal) -> bool {
        let drains = |since: Nanos| now.since(since) % Nanos::PER_SECOND < DRAIN_NANOS;
        self.splits.iter().any(|(other, _, since)| *other == group && drains(*since))
    }

    /// Whether the requests that wait for locks should run now, and when to ask again.
    pub(in crate::shard) fn poll(&mut self, now: Nanos) -> (bool, Nanos) {
        let is_due = std::mem::take(&mut self.has_news) || now >= self.look_at;
        if is_due {
            self.look_at = now + LOOK_NANOS;
        }
        (is_due, self.look_at)
    }
}

impl Groups {
    /// The group's locks, if they were loaded in this term.
    #[inline]
    pub(in crate::shard) fn locks(&self, group: GroupOrdinal) -> Option<&Locks> {
        self.led(group).map(|led| &led.locks)
    }

    /// The same for a step of a transaction.
    pub(in crate::shard) fn locks_mut(&mut self, group: GroupOrdinal) -> Option<&mut Locks> {
        if !self.locks(group)?.is_used() {
            self.feeds.with_locks.insert(group);
        }
        self.feeds.led.get_mut(&group).map(|led| &mut led.locks)
    }

    /// Whether the group has served transactions, or may have.
    pub(super) fn may_have_locks(&self, group: GroupOrdinal) -> bool {
        let floor = || rows::TransactionRow::Floor.key(self.store.groups.id(group));
        self.store.has_records(group) && !matches!(self.store.get(group, &floor()), Read::Absent)
    }

    pub(super) fn stored_locks(&mut self, group: GroupOrdinal) -> Result<Locks, Unread> {
        let inherited = self.store.groups.lineage(group).and_then(|it| it.inherited_transactions());
        let (mut locks, now_micros) = (Locks::new(inherited.cloned()), self.unix_micros());
        let mut is_intact = true;
        if self.store.has_records(group) {
            let bounds = rows::lock_bounds(self.store.groups.id(group));
            read(self.store.reserved(group, bounds, &mut |key, value| {
                is_intact &= locks.load(key, value, now_micros);
                Visit::Continue
            }))?;
        }
        if is_intact { Ok(locks) } else { Err(Unread::Damaged) }
    }

    /// **Rule (binding locks).** Rejects a plain write of a locked key. The caller may let it wait and try again.
    #[inline]
    pub(super) fn check_unlocked(
        &mut self,
        group: GroupOrdinal,
        key: &[u8],
    ) -> Result<(), Refusal> {
        let is_locked = self.locks(group).is_some_and(|locks| locks.is_locked(key));
        if is_locked && !planted::has(Bug::WriteThroughLock) {
            self.note_contended(group, key);
            return Err(Refusal::constant(ErrorCode::Overloaded, CONFLICT).retry_after(LOOK_NANOS));
        }
        Ok(())
    }

    /// Like [`Groups::check_unlocked`], before a write reads its item: a condition must not fail on what a committed
    /// transaction is about to replace. False if that has to wait.
    #[inline]
    pub(in crate::shard) fn is_unlocked(
        &mut self,
        group: GroupOrdinal,
        key: &[u8],
    ) -> Result<bool, Refusal> {
        if !self.has_feed(group) {
            return Ok(true);
        }
        Ok(self.load_feed(group)? && self.check_unlocked(group, key).map(|()| true)?)
    }

    /// Notes that a request has met the key's lock.
    pub(in crate::shard) fn note_contended(&mut self, group: GroupOrdinal, key: &[u8]) {
        let now = self.now;
        self.led_mut(group).into_iter().for_each(|led| led.contention.note(key, now));
    }

    /// **Rule (closed time).** A commit from before the feed's run has no record, and its commit time may be ahead of
    /// this node's clock. A base that is copied before that time would put its writes, alone, into an earlier restore.
    pub(in crate::shard) fn may_copy_base(&self, group: GroupOrdinal) -> bool {
        self.led(group).is_none_or(|led| {
            led.locks.inheritance(0).is_none()
                || self.now.since(led.recording_since) >= SKEW_MICROS_MAX * Nanos::PER_MICRO
        })
    }

    /// Proposes the splits whose partitions have no more locks. One that fails is ordered again, like one that a new
    /// leader has lost.
    pub(in crate::shard) fn propose_deferred_splits(&mut self) {
        for (group, cut, since) in std::mem::take(&mut self.lock_waits.splits) {
            match self.leads(group).then(|| self.locks(group)).flatten().map(Locks::count) {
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

    /// The loaded locks of the partitions that have served transactions, by group.
    pub(in crate::shard) fn used_locks(&self) -> impl Iterator<Item = (GroupOrdinal, &Locks)> {
        let loaded = self.feeds.with_locks.iter().filter_map(|it| Some((*it, self.locks(*it)?)));
        loaded.filter(|(_, locks)| locks.is_used())
    }
}
