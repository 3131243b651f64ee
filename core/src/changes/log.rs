//! [`ChangeLog`]: a leader's state of a partition's change log, which turns each write into one record for all
//! consumers.
//!
//! Making a record changes nothing, because the group may reject the proposal. [`ChangeLog::proposed`] follows once the
//! record has its slot.

use super::feed::{Feed, RecordStamp};
use super::old_image::Reduced;
use super::rows::Compound;
use super::{BaseConfig, Body, Change, Place, Queue, Tail};
use crate::entry::Write;
use crate::global::{Content, Version, Versioned, item_of};
use crate::planted::{self, Bug};

/// The factor by which a full disk divides the archive's backlog budget. The rows that the archive shares with other
/// consumers, and keeps from being trimmed, never exceed the reduced budget.
pub const FULL_DISK_BUDGET_PART: u64 = 16;

/// Why a write is proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// A client, a delivery to a derived table, or a restore has requested the write.
    Client,
    /// A sweep for expired rows deletes the row.
    Expiry,
    /// Another region has sent the write, as a versioned value.
    Remote,
    /// A transaction has committed at this time, and still holds the key's lock.
    Commit(u64),
}

/// Whether indexes, the stream and other regions can consume the log.
#[derive(Debug, Default)]
pub enum QueuePhase {
    /// The leader has not read the queue's rows yet.
    #[default]
    Unloaded,
    /// The partition has no configuration of its consumers.
    Unconfigured {
        /// The position up to which the log is trimmed. Any later records were left in place by `forebay recover`.
        trimmed: Place,
        /// The last of those leftover records.
        tail: Tail,
        /// Whether writes must wait, because they would miss the stream and the other regions.
        is_held: bool,
    },
    /// The partition is a split's child that has not found its parent's configuration yet. It accepts no writes.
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

/// A write, with what the leader has looked up for its record.
#[derive(Clone, Copy, Debug)]
pub struct LeaderWrite<'a> {
    /// The key and the new item.
    pub write: Write<'a>,
    /// The value that the write replaces, if the log [needs it](ChangeLog::needs_old_values).
    pub stored: Option<&'a [u8]>,
    /// Why the write is proposed.
    pub cause: Cause,
    /// The wall clock, in microseconds since 1970.
    pub now_micros: u64,
    /// The slot and the time for the archive's record. None unless the partition is being archived.
    pub stamp: Option<RecordStamp>,
    /// Whether the archive may share the other consumers' row instead of getting its own.
    pub may_share: bool,
    /// Whether the cluster version allows a [reduced old image](Change::changed_indexes).
    pub may_reduce: bool,
}

/// The head of a partition's change log and its consumers' cursors, as the leader has proposed them.
#[derive(Debug, Default)]
pub struct ChangeLog {
    /// The change feed: the state of archiving, and the archive's cursor.
    pub feed: Feed,
    /// The queue of the other consumers: indexes, the stream and other regions.
    pub phase: QueuePhase,
}

impl ChangeLog {
    /// The change queue. None unless the partition has a configuration.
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

    /// The indexes, stream, TTL and regions of a base table.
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

    /// The record that applies the write and stores it for all consumers. None if no consumer needs it.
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

    /// Advances the head after the record has got its slot. Returns whether the archive needs the record.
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

/// The change and its time. None if the write changes nothing. In a global table, the new value gets its version here.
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
    // An expired value that is not an item is a tombstone. Its purge gets no version, because other regions purge their
    // own.
    let Some(origin) = origin.filter(|_| !is_remote && (old.is_some() || !is_expiry)) else {
        return (is_remote || old != write.item).then_some((change, now_micros));
    };
    // A write's version is above the one that it replaces, however far ahead the clock of that value's region is.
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
