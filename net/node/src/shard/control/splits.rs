//! Splits partitions that this shard leads, at an operator's request or because they have grown too
//! large.
//!
//! ```text
//!   checkpoint ─► above the size limit? ─► find the midpoint ─► allowed now? ─► split
//!                                          └ reads pages ┘       └ no: retried; `forebay status` shows why
//! ```
//!
//! A partition's size is the size of its B-tree, so it changes only at checkpoints. **Rule (one at a time).**
//! A partition that has just split waits until both halves have their own trees.

use std::collections::BTreeMap;

use forebay_core::changes::Queue;
use forebay_core::ids::{GroupId, TableId};
use forebay_core::planted::{self, Bug};
use forebay_core::routing::Separator;
use forebay_core::split::Origin;
use forebay_core::time::Nanos;
use forebay_storage::store::{GroupOrdinal, Refused};
use forebay_storage::tree::PageRef;
use forebay_storage::tree::halve::Middle;

use super::Control;
use crate::partition::LocalTables;
use crate::replication::{MEMBERS_WANTED, NotDivided, SplitOrder};
use crate::shard::groups::Groups;

/// The interval between size checks.
const LOOK_NANOS: u64 = Nanos::PER_SECOND / 4;
/// The interval while a page that is needed to find the midpoint is being read.
const PAGE_NANOS: u64 = 2 * Nanos::PER_MILLI;
/// Partitions looked at in one turn.
const LOOKED_AT_ONCE: u32 = 1_024;

/// Finds and splits the partitions that exceed the size limit.
#[derive(Debug, Default)]
pub(in crate::shard) struct SizeSplits {
    /// A larger partition is split. `None` disables size-based splits.
    pub(in crate::shard) bytes_max: Option<u64>,
    look_at: Nanos,
    /// The group ordinal at which the next check starts.
    next: u32,
    /// The store's checkpoint number at the last check. Sizes change only when it does.
    checkpoint: u64,
    /// Partitions that are too large, and why they are not split yet.
    pending: BTreeMap<GroupOrdinal, NotDivided>,
}

/// Why a partition's middle is not known.
pub(in crate::shard) enum NoMidpoint {
    /// This page has to be read first.
    Wait(PageRef),
    /// The partition has no midpoint.
    Nowhere(NotDivided),
}

impl Groups {
    /// See [`Shard::split`](crate::shard::Shard::split).
    pub(in crate::shard) fn split(
        &mut self,
        group: GroupId,
        cut: Separator,
        now: Nanos,
    ) -> Result<(), NotDivided> {
        if cut.divides_hash() && cut.key_before().is_none() {
            return Err(NotDivided::BehindNoKey);
        }
        let group = self.store.groups.ordinal(group).ok_or(NotDivided::NotHere)?;
        let (_, founded, epoch) = self.tables.partition_of(group).ok_or(NotDivided::NotHere)?;
        let inherits = self.replica(group).lineage().is_some_and(|it| {
            it.inherited_transactions().is_some() || it.inherited_recovery_micros() > 0
        });
        if self.leads(group)
            && (self.needs_partition(group) || inherits)
            && self.load_queue(group).is_err()
        {
            return Err(Refused::Overloaded.into());
        }
        let partition = self.partition(group);
        // A retired table's child would lack the row that closes it to clients.
        if partition.is_some_and(|it| it.is_heir() || it.awaits_config())
            || self.tables.is_retired(group)
        {
            return Err(Refused::Overloaded.into());
        }
        let queue = self.queue(group).map(Queue::inheritance);
        let feed = partition.and_then(|it| it.changes.feed.inheritance());
        let transactions = partition.and_then(|it| it.clock_for_child(self.unix_micros()));
        let recovered_micros = partition.map_or(0, |it| it.recovered_micros);
        // **Rule (steps by key).** Locks are reserved rows, which would stay with the parent.
        let has_locks =
            partition.is_some_and(|it| it.locks.count() > 0) && !planted::has(Bug::SplitWithLocks);
        let replication = self.replication.as_deref_mut().ok_or(NotDivided::NotHere)?;
        let nodes = match replication.topology() {
            Some(topology) => topology.nodes.iter().filter(|node| !node.is_gone()).count(),
            None => 1,
        };
        let storage_replicas = nodes.min(MEMBERS_WANTED);
        let order = SplitOrder {
            cut: cut.clone(),
            founded,
            epoch,
            storage_replicas,
            feed,
            queue,
            transactions,
            recovered_micros,
            is_dry_run: has_locks,
        };
        replication.split(&mut self.store, group, order, now)?;
        if has_locks {
            self.lock_waits.defer_split(self.now, group, cut);
        }
        Ok(())
    }

    /// Whether a member here has yet to pass a split before `origin`, and so may still create the parent of the
    /// partition that begins at this key (**Rule (every path)**).
    pub(super) fn has_earlier_ancestor(
        &self,
        (table, first): &(TableId, Separator),
        origin: Origin,
    ) -> bool {
        let (Ok(table), Some(replication)) = (self.tables.get(table.0), self.cluster()) else {
            return false;
        };
        let mut holders = table.partitions().filter(|(_, range)| range.contains(first.as_bytes()));
        holders.any(|(group, _)| {
            let id = self.store.groups.id(group);
            // The table's ranges lag behind the splits that a member has passed by snapshot.
            let is_earlier = match self.store.groups.lineage(group) {
                Some(it) => it.range().contains(first.as_bytes()) && it.epoch() < origin.epoch,
                None => self.tables.partition_of(group).is_some_and(|it| it.2 < origin.epoch),
            };
            id != origin.parent
                && !planted::has(Bug::IgnoreEarlierAncestor)
                && is_earlier
                && !replication.members.has_ended(id)
        })
    }

    /// The point with about half of the partition's bytes on each side.
    pub(in crate::shard) fn middle(&self, group: GroupOrdinal) -> Result<Separator, NoMidpoint> {
        match self.store.middle(group) {
            Middle::At(place) => Ok(place),
            Middle::Missing(page) => Err(NoMidpoint::Wait(page)),
            Middle::Damaged => Err(NoMidpoint::Nowhere(NotDivided::Damaged)),
            Middle::Nowhere => Err(NoMidpoint::Nowhere(NotDivided::NoMiddle)),
        }
    }

    /// The middle of the partition's hash range.
    pub(super) fn middle_hash(&self, group: GroupOrdinal) -> Option<Separator> {
        let (_, range, _) = self.tables.partition_of(group)?;
        let (first, last) = range.hashes();
        (first < last).then(|| Separator::before_hash(first + (last - first).div_ceil(2)))
    }
}

impl SizeSplits {
    /// The number of oversized partitions that are waiting to split.
    pub(in crate::shard) fn pending_count(&self) -> u64 {
        self.pending.len() as u64
    }

    /// Splits partitions that have grown too large. Returns when to run again.
    pub(in crate::shard) fn split_large(
        &mut self,
        groups: &mut Groups,
        now: Nanos,
    ) -> Option<Nanos> {
        let bytes_max = self.bytes_max.filter(|_| !groups.stopping)?;
        let checkpoint = groups.store.checkpointer.number();
        let has_work = self.next > 0 || checkpoint != self.checkpoint || !self.pending.is_empty();
        if now < self.look_at {
            return has_work.then_some(self.look_at);
        }
        self.look_at = now + LOOK_NANOS;
        if !has_work {
            return None;
        }
        let places = groups.replication.as_deref().map_or(0, |replication| replication.places());
        if self.next == 0 {
            self.checkpoint = checkpoint;
        }
        let first = self.next;
        let end = places.min(first + LOOKED_AT_ONCE);
        self.next = if end < places { end } else { 0 };
        for place in first..end {
            let group = GroupOrdinal(place);
            let leads =
                groups.replication.as_deref().is_some_and(|known| known.lead(group).is_some());
            let is_large = leads
                && groups.store.groups.stats(group).bytes > bytes_max
                && groups.tables.partition_of(group).is_some();
            if !is_large {
                self.pending.remove(&group);
                continue;
            }
            let split = match groups.middle(group) {
                Ok(cut) => groups.split(groups.store.groups.id(group), cut, now),
                Err(NoMidpoint::Nowhere(reason)) => Err(reason),
                Err(NoMidpoint::Wait(page)) => {
                    groups.store.fetch(page);
                    self.next = place;
                    self.look_at = now + PAGE_NANOS;
                    break;
                }
            };
            match split {
                Ok(()) => _ = self.pending.remove(&group),
                Err(reason) => _ = self.pending.insert(group, reason),
            }
        }
        Some(self.look_at)
    }
}

impl Control {
    /// Describes a split's progress, or why an oversized partition is not split yet.
    pub(in crate::shard) fn describe_split(
        &self,
        groups: &Groups,
        group: GroupOrdinal,
    ) -> Option<String> {
        let step = self.split_reports.step(groups, group).map(str::to_owned);
        step.or_else(|| Some(format!("waits: {}", self.size_splits.pending.get(&group)?)))
    }
}
