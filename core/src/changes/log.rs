//! [`ChangeLog`]: the state that a partition's leader keeps about the partition's change log. The change log stores
//! each write as a record, until all consumers have it: indexes, the stream, other regions and the archive. The log has
//! two parts. The *change feed* is the part that the archive reads. The *change queue* is the part that all other
//! consumers read, and it also holds the replaced items. The leader uses `ChangeLog` to turn each write into one record
//! that serves both parts.
//!
//! Building a record does not modify the `ChangeLog`, because the leader's proposal of the record may still be
//! rejected. The leader calls [`ChangeLog::proposed`] once the record has been given a slot in the group's Paxos log.

use super::feed::{Feed, RecordStamp};
use super::old_image::Reduced;
use super::rows::Compound;
use super::{BaseConfig, Body, Change, Place, Queue, Tail};
use crate::entry::Write;
use crate::global::{Content, Version, Versioned, item_of};
use crate::planted::{self, Bug};

/// The divisor that reduces the backlog budgets of the archive and of other regions while the disk is full. A backlog
/// budget is the most bytes of undelivered change records that a partition keeps for a consumer. The archive's budget,
/// divided by this number, also has a second use, even if the disk is not full. The archive can share the rows of the
/// change queue with indexes, the stream and other regions. A shared row cannot be deleted until the archive has read
/// it. Once the shared rows that wait for the archive exceed the divided budget, the leader stores further records for
/// the archive in separate rows.
pub const FULL_DISK_BUDGET_PART: u64 = 16;

/// Why a write is proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// An ordinary write. It comes from a client, from a restore, or from the pump, which copies a table's changes to
    /// the internal tables that hold its indexes and its stream.
    Client,
    /// The write is a delete by the background scan for expired rows.
    Expiry,
    /// The write was replicated from another region of a global table. Its value already has the version that the other
    /// region has given it.
    Remote,
    /// The write belongs to a transaction that has committed, and that still holds the key's lock. The field is the
    /// transaction's commit time.
    Commit(u64),
}

/// How far the leader is in setting up a partition's change queue. The change queue is the part of the change log that
/// indexes, the stream and other regions read.
#[derive(Debug, Default)]
pub enum QueuePhase {
    /// The leader has not yet loaded the change queue's state from the partition's B-tree.
    #[default]
    Unloaded,
    /// The partition has not been told which indexes, stream and regions consume its change queue.
    Unconfigured {
        /// The position up to which the change queue's records have been deleted. Any later records are old ones that
        /// `forebay recover` has kept when it rebuilt the partition.
        trimmed: Place,
        /// The position of the last record that `forebay recover` has kept in the change queue, with the other facts
        /// that a new leader needs about that record.
        tail: Tail,
        /// Whether writes must wait until the partition has the configuration of its consumers. True for a partition
        /// that `forebay recover` has rebuilt. Without the configuration, a write would never reach the stream or the
        /// other regions.
        is_held: bool,
    },
    /// The partition was created by a split, and has not yet obtained the configuration of the consumers from its
    /// parent partition. It accepts no writes until then.
    Heir,
    /// The partition has a configuration of its consumers, and records writes for them.
    Running(Box<Queue>),
}

/// Reusable buffers in which a write's record is built.
#[derive(Debug, Default)]
pub struct RecordBuffers {
    change: Vec<u8>,
    archived: Vec<u8>,
    versioned: Vec<u8>,
    reduced: Reduced,
}

/// A write, together with the information that the leader needs to build the write's change record.
#[derive(Clone, Copy, Debug)]
pub struct LeaderWrite<'a> {
    /// The key and the new item.
    pub write: Write<'a>,
    /// The value that the write replaces. The leader looks it up only if the change log [needs
    /// it](ChangeLog::needs_old_values). None if the key has no value, or if the value was not looked up.
    pub stored: Option<&'a [u8]>,
    /// Why the write is proposed.
    pub cause: Cause,
    /// The wall clock, in microseconds since 1970.
    pub now_micros: u64,
    /// The data from which the write's record for the archive is made: the Paxos slot that the write will take, the
    /// wall clock, and the times of the partition's transactions. None unless the partition is being archived.
    pub stamp: Option<RecordStamp>,
    /// Whether the archive may read this write from the same stored row as indexes, the stream and other regions do,
    /// which is a row of the change queue. If false, the archive's record is stored in a row of its own.
    pub may_share: bool,
}

/// A partition's change log as its leader sees it: the position of the newest record, and each consumer's cursor. The
/// state includes records that are proposed but not chosen yet.
#[derive(Debug, Default)]
pub struct ChangeLog {
    /// The change feed, which is the part of the change log that the archive reads. It holds the state of archiving,
    /// and the archive's cursor.
    pub feed: Feed,
    /// The state of the change queue, which is the part of the change log that indexes, the stream and other regions
    /// read.
    pub phase: QueuePhase,
}

impl ChangeLog {
    /// The change queue, which indexes, the stream and other regions consume. None unless the partition has a
    /// configuration of those consumers.
    #[inline]
    #[must_use]
    pub fn queue(&self) -> Option<&Queue> {
        if let QueuePhase::Running(queue) = &self.phase { Some(queue) } else { None }
    }

    /// The mutable form of [`ChangeLog::queue`].
    #[inline]
    pub fn queue_mut(&mut self) -> Option<&mut Queue> {
        if let QueuePhase::Running(queue) = &mut self.phase { Some(queue) } else { None }
    }

    /// Gives each consumer its own cursor, if the queue was stored with one cursor for all. See [`Queue::upgrade`].
    #[inline]
    pub fn migrate(&mut self) {
        if let Some(queue) = self.queue_mut() {
            queue.upgrade();
        }
    }

    /// The configuration of the table's indexes, stream, TTL and regions. None if the partition has no configuration,
    /// or belongs to a derived table (one that holds an index or streams).
    #[inline]
    #[must_use]
    pub fn base(&self) -> Option<&BaseConfig> {
        self.queue()?.config().base()
    }

    /// Whether the record of a write must contain the value that the write replaces. True if the table has an index, a
    /// stream or a replica in another region. The archive alone does not need replaced values.
    #[inline]
    #[must_use]
    pub fn needs_old_values(&self) -> bool {
        self.base().is_some_and(BaseConfig::queues_changes)
    }

    /// Builds the change record that the leader proposes in place of a plain write. When a replica applies the record,
    /// it both writes the item and stores the change for all consumers of the change log. None if no consumer needs the
    /// write.
    #[inline]
    pub fn record_of<'a>(
        &self,
        input: LeaderWrite<'_>,
        to: &'a mut RecordBuffers,
    ) -> Option<Compound<'a>> {
        let queue = self.queue().filter(|_| self.needs_old_values());
        let change = queue.and_then(|queue| change_of(queue, input, &mut to.versioned));
        let write = change.map_or(input.write, |(change, _)| change.write);
        let archived = input.stamp.map(|stamp| self.feed.write(stamp, write, &mut to.archived));
        let Some((queue, (change, time_micros))) = queue.zip(change) else {
            return archived.map(Compound::Feed);
        };
        let held_bytes_max =
            input.may_share.then(|| self.feed.budget_bytes() / FULL_DISK_BUDGET_PART);
        let change = queue.with_stream(Change { archived, ..change });
        let base = self.base();
        let change = base.and_then(|base| to.reduced.of(base, change)).unwrap_or(change);
        // No consumer of the queue would make anything of this change, so it is neither stored for them nor read.
        if change.changed_indexes.is_some_and(|it| it.0.is_empty())
            && base.is_some_and(|it| it.stream.is_none() && it.regions.is_none())
        {
            return archived.map(Compound::Feed);
        }
        Some(Compound::Queue(queue.change(change, held_bytes_max, time_micros, &mut to.change)))
    }

    /// Advances the change log past `record`, which the leader has just proposed. Returns whether the archive needs the
    /// record.
    #[inline]
    pub fn proposed(&mut self, record: Compound<'_>, now_micros: u64) -> bool {
        let archived = match record {
            Compound::Feed(record) => Some(record),
            Compound::Queue(record) => {
                self.queue_mut().expect("it made the record").proposed(record, now_micros);
                if let Body::Change(change) = record.body() { change.archived } else { None }
            }
        };
        archived.inspect(|record| self.feed.proposed(*record)).is_some()
    }
}

/// Describes a write for the change queue, which indexes, the stream and other regions read. Returns the description
/// and its timestamp in microseconds. In a global table, this function also gives a local write's value its version,
/// and encodes the versioned value into `value`. None if the write leaves the item unchanged, unless the write carries
/// a version.
fn change_of<'a>(
    queue: &Queue,
    input: LeaderWrite<'a>,
    value: &'a mut Vec<u8>,
) -> Option<(Change<'a>, u64)> {
    let LeaderWrite { write, stored, cause, now_micros, .. } = input;
    let (old, is_expiry, is_remote) =
        (stored.and_then(item_of), cause == Cause::Expiry, cause == Cause::Remote);
    let change = Change {
        write,
        old,
        is_expiry,
        is_remote,
        stream: None,
        archived: None,
        changed_indexes: None,
    };
    let origin = queue.config().base().and_then(BaseConfig::origin);
    // Three kinds of writes get no version here. A table without other regions needs no versions. A write from another
    // region already has its version. An expiry that finds no item only purges a tombstone, and every region purges its
    // own tombstones.
    let Some(origin) = origin.filter(|_| !is_remote && (old.is_some() || !is_expiry)) else {
        return (is_remote || old != write.item).then_some((change, now_micros));
    };
    // Regions keep the value with the higher version. So the new value's version must be above that of the value that
    // it replaces, even if the region that wrote the replaced value has a clock that is far ahead.
    let stored = stored.map(Versioned::of);
    let replaced = stored.filter(|_| !planted::has(Bug::VersionByOwnClock));
    let time_micros =
        queue.next_time(now_micros.max(replaced.map_or(0, |it| it.written_micros() + 1)));
    let version =
        stored.filter(|_| is_expiry).map_or(Version { time_micros, origin }, |it| it.version);
    let content =
        write.item.map_or(Content::Tombstone { deleted_micros: time_micros }, Content::Item);
    Versioned { version, content }.encode(value);
    Some((Change { write: Write { key: write.key, item: Some(value) }, ..change }, time_micros))
}
