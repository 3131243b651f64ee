//! [`ChangeLog`]: the state that a partition's leader keeps about the partition's change log. The leader uses it to
//! turn each write into one record for all consumers: indexes, the stream, other regions and the archive.
//!
//! Building a record does not modify this state, because the group may reject the proposal. The leader calls
//! [`ChangeLog::proposed`] once the record has been given a slot in the log.

use super::feed::{Feed, RecordStamp};
use super::old_image::Reduced;
use super::rows::Compound;
use super::{BaseConfig, Body, Change, Place, Queue, Tail};
use crate::entry::Write;
use crate::global::{Content, Version, Versioned, item_of};
use crate::planted::{self, Bug};

/// The divisor that reduces a consumer's backlog budget while the disk is full. The archive's reduced budget has a
/// second use, even if the disk is not full. The archive can read its records from the change queue's rows, and those
/// rows cannot be trimmed until the archive has them. Once such rows exceed the reduced budget, further records for the
/// archive are stored in separate rows.
pub const FULL_DISK_BUDGET_PART: u64 = 16;

/// Why a write is proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The write was requested by a client, by the delivery of a base table's change to an index or stream table, or by
    /// a restore.
    Client,
    /// The write is a delete by the background scan for expired rows.
    Expiry,
    /// Another region has sent the write, as a versioned value.
    Remote,
    /// The write belongs to a transaction that has committed, and that still holds the key's lock. The field is the
    /// transaction's commit time.
    Commit(u64),
}

/// The state of a partition's change queue, which determines whether indexes, the stream and other regions can consume
/// the change log.
#[derive(Debug, Default)]
pub enum QueuePhase {
    /// The leader has not read the queue's rows yet.
    #[default]
    Unloaded,
    /// The partition has not been told which indexes, stream and regions consume its change queue.
    Unconfigured {
        /// The position up to which the change queue is trimmed. If the queue has later records, `forebay recover` has
        /// left them in place.
        trimmed: Place,
        /// The last record that `forebay recover` has left in the queue.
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
    /// The value that the write replaces. The leader looks it up only if the log [needs
    /// it](ChangeLog::needs_old_values). None if the key has no value, or if the value was not looked up.
    pub stored: Option<&'a [u8]>,
    /// Why the write is proposed.
    pub cause: Cause,
    /// The wall clock, in microseconds since 1970.
    pub now_micros: u64,
    /// The slot and the time for the archive's record. None unless the partition is being archived.
    pub stamp: Option<RecordStamp>,
    /// Whether the archive may read this write from the change queue's row, which the other consumers use. If false,
    /// the archive gets a row of its own.
    pub may_share: bool,
    /// Whether the cluster version allows a [reduced old image](Change::changed_indexes), which has only the key
    /// attributes of the affected indexes instead of the whole replaced item.
    pub may_reduce: bool,
}

/// A partition's change log as its leader sees it: the position of the newest record, and each consumer's cursor. The
/// state includes records that are proposed but not chosen yet.
#[derive(Debug, Default)]
pub struct ChangeLog {
    /// The change feed: the state of archiving, and the archive's cursor.
    pub feed: Feed,
    /// The queue of the other consumers: indexes, the stream and other regions.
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

    /// The configuration of the table's indexes, stream, TTL and regions. None if the partition has no configuration,
    /// or belongs to a derived table (one that holds an index or streams).
    #[inline]
    #[must_use]
    pub fn base(&self) -> Option<&BaseConfig> {
        self.queue()?.config().base()
    }

    /// Whether records need the replaced value. They do if the log has a consumer other than the archive.
    #[inline]
    #[must_use]
    pub fn needs_old_values(&self) -> bool {
        self.base().is_some_and(BaseConfig::queues_changes)
    }

    /// Builds the record that the leader proposes for a write. The record both applies the write and stores it for all
    /// consumers of the change log. None if no consumer needs the write.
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
        let base = self.base().filter(|_| input.may_reduce);
        let change = base.and_then(|base| to.reduced.of(base, change)).unwrap_or(change);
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

/// Builds the change queue's description of a write, and returns it with its timestamp in microseconds. None if the
/// write changes nothing. In a global table, this function also gives the new value its version.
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
    // If an expiry deletes a stored value that is not an item, it purges a tombstone. Such a purge gets no version,
    // because every region purges its own tombstones.
    let Some(origin) = origin.filter(|_| !is_remote && (old.is_some() || !is_expiry)) else {
        return (is_remote || old != write.item).then_some((change, now_micros));
    };
    // The new value's version must be above that of the value that it replaces, even if the region that wrote the
    // replaced value has a clock that is far ahead.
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
