//! A journal that lists which of this shard's change queues have changed. A *change queue* is the part of a partition's
//! change log that indexes, the stream and other regions read. The journal covers only the partitions that this shard
//! leads. Two services poll it: the pump, which delivers the records, and the index coordinator, which configures the
//! partitions for their tables' indexes and streams. An idle queue adds no entries.
//!
//! | event | what the journal reports, and when |
//! |---|---|
//! | a queue gets a new record after the pump has read all earlier ones | that the queue has records, at once |
//! | this shard starts or stops leading a queue's partition, or the queue is configured | its status, at once |
//! | any other log entry is applied, or a consumer lags | the queue's status, within a second |

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::changes::check::Order;
use forebay_core::changes::{Config, Queue};
use forebay_core::time::Nanos;
use forebay_storage::store::GroupOrdinal;

use super::Groups;
use crate::change_order::ChangeOrder;
use crate::partition::{LocalTables, Partition};

/// How often the status of a busy queue is reported.
const STATUS_NANOS: u64 = Nanos::PER_SECOND;

/// An entry of the journal: a group's queue has a new status, or new records. The number is the group's id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::shard) enum News {
    Status(u64),
    Records(u64),
}

/// A summary of the tombstones that an index's partition has stored since this shard became its leader, and is not yet
/// allowed to purge.
#[derive(Clone, Copy, Debug, Default)]
struct Tombstones {
    /// The estimated number of tombstones. Tombstones may be purged if their version is below the index's *floor*. The
    /// number is inexact because single versions are not tracked: when the floor rises without passing
    /// `newest_version`, the count is just halved.
    count: u64,
    newest_version: u64,
    floor: u64,
}

/// The journal of this shard's change queues, which the delivery services poll, and the state needed to keep it up to
/// date.
#[derive(Debug, Default)]
pub(in crate::shard) struct Watch {
    pub(in crate::shard) journal: ChangeOrder<News>,
    /// The groups that have an entry in the journal, each with its group id.
    listed: BTreeMap<GroupOrdinal, u64>,
    /// The groups whose queue status may have changed. They are added to the journal at the time `report_at`.
    pub(in crate::shard) touched: BTreeSet<GroupOrdinal>,
    report_at: Nanos,
    tombstones: BTreeMap<GroupOrdinal, Tombstones>,
    serial: u64,
    /// The index verifications that were requested, by group id and target table. Each value says what to compare, and
    /// when the request expires.
    pub(in crate::shard) checks: BTreeMap<(u64, u64), (Order, Nanos)>,
    /// The time at which the requests that wait for a change queue run again, even if no queue has changed.
    pub(in crate::shard) check_at: Nanos,
}

impl Watch {
    pub(super) fn new(random_seed: u64) -> Watch {
        Watch { journal: ChangeOrder::new(random_seed), ..Watch::default() }
    }

    /// The next serial number for a response about change queues. The numbers rise, so a service can order responses
    /// that have overtaken each other.
    pub(in crate::shard) fn next_serial(&mut self, now: Nanos) -> u64 {
        self.serial = now.0.max(self.serial + 1);
        self.serial
    }

    pub(in crate::shard) fn note_tombstone(
        &mut self,
        group: GroupOrdinal,
        version: u64,
        floor: u64,
    ) {
        let known = self.tombstones.entry(group).or_default();
        if known.floor != floor {
            known.count = if known.newest_version < floor { 0 } else { known.count / 2 };
        }
        *known = Tombstones {
            count: known.count + 1,
            newest_version: known.newest_version.max(version),
            floor,
        };
    }

    /// The approximate number of tombstones that an index's partition may not purge yet. See
    /// [`QueueStatus::tombstones`](forebay_core::changes::QueueStatus::tombstones).
    pub(in crate::shard) fn tombstones(&self, group: GroupOrdinal, config: &Config) -> Option<u64> {
        match (self.tombstones.get(&group), config) {
            (Some(known), Config::Index { floor, .. }) if known.newest_version >= *floor => {
                Some(known.count)
            }
            _ => None,
        }
    }
}

impl Groups {
    /// Updates the journal that the pump and the index coordinator poll, after an entry of the group was applied.
    #[inline]
    pub(in crate::shard) fn notify_services(&mut self, group: GroupOrdinal) {
        if self.watch.listed.is_empty() {
            return;
        }
        let Some(queue) = self.queue(group) else { return };
        let is_global = !queue.state().cursors.is_empty();
        let has_records =
            queue.behind().next().is_some() && std::mem::take(&mut self.loaded(group).0.is_watched);
        self.watch.touched.insert(group);
        if has_records {
            self.agenda.has_news = true;
            // For a global table, report the full status instead of only "new records". Only the status shows which
            // regions lack the records.
            match self.watch.listed.get(&group).filter(|_| !is_global) {
                Some(id) => self.watch.journal.note(News::Records(*id)),
                None => self.agenda.report_status(group),
            }
        }
    }

    /// Whether the journal reports on the group. It does if the group's change queue is either loaded on this shard or
    /// waits for its parent's configuration after a split. A deleted table has only its stream left to deliver to, and
    /// is reported once its configuration says so.
    pub(in crate::shard) fn is_followed(&self, group: GroupOrdinal) -> bool {
        if self.tables.is_retired(group) {
            let base = self.queue(group).and_then(|it| it.config().base());
            return base.is_some_and(|it| {
                it.indexes.is_empty() && it.stream.is_none() && it.stream_table.is_some()
            });
        }
        self.tables.table_of(group).is_some()
            && (self.queue(group).is_some()
                || self.partition(group).is_some_and(Partition::is_heir))
    }

    /// Brings the journal up to date, before it is read.
    pub(in crate::shard) fn update_journal(&mut self) {
        let mut changed = std::mem::take(&mut self.tables.withdrawn);
        if self.now >= self.watch.report_at {
            self.watch.report_at = self.now + STATUS_NANOS;
            changed.append(&mut self.watch.touched);
            changed.extend(self.full_streams());
        }
        changed.append(&mut self.agenda.unreported);
        for group in changed {
            let is_led = self.tables.table_of(group).is_some() && self.leads(group);
            // Call `load_queue` even for a queue that is already loaded, because that call also adapts the queue to the
            // current cluster version. Loading can fail, for example on a full disk, and is then tried again at the
            // next status report.
            let is_unloaded = is_led
                && (self.queue(group).is_some() || self.replica(group).may_have_queue())
                && self.load_queue(group).is_err();
            let id = self.is_followed(group).then(|| self.store.groups.id(group).0);
            if is_unloaded || id.is_some() && self.queue(group).is_none_or(is_unfinished) {
                self.watch.touched.insert(group);
            }
            let Watch { journal, listed, tombstones, .. } = &mut self.watch;
            if let Some(former) = listed.remove(&group).filter(|it| Some(*it) != id) {
                journal.discard(News::Records(former));
                journal.remove(News::Status(former));
                tombstones.remove(&group);
            }
            if let Some(id) = id {
                listed.insert(group, id);
                journal.note(News::Status(id));
            }
        }
    }

    /// Returns the partitions of stream tables that this shard leads, if a disk on this shard or on a peer is full.
    /// Otherwise returns none. The status of these partitions is reported even if no client writes to them. The index
    /// coordinator thus learns of the full disk, and can delete disabled streams to free space.
    fn full_streams(&self) -> Vec<GroupOrdinal> {
        if !self.store.pages.is_short_of_space(self.now)
            && !self.cluster().is_some_and(|it| it.members.full_disks.knows_full_peer())
        {
            return Vec::new();
        }
        let is_stream = |it: &Queue| matches!(it.config(), Config::Stream { .. });
        let listed = self.watch.listed.keys().copied();
        listed
            .filter(|it| self.is_followed(*it) && self.queue(*it).is_some_and(is_stream))
            .collect()
    }
}

/// Whether a consumer lags, or an index backfill or a full copy to another region is unfinished. The status of such a
/// queue can change even though no new log entry is applied.
fn is_unfinished(queue: &Queue) -> bool {
    let mut peers = queue.state().cursors.values();
    queue.behind().next().is_some()
        || queue.state().backfill.is_some()
        || peers.any(|it| {
            it.copy_after.is_some() || it.delivered.is_none_or(|it| it.position < queue.due())
        })
}
