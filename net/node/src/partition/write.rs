//! The path of a write through a partition: admit it, read the old value, make one record, and append that.

use std::collections::BTreeSet;

use forebay_core::changes::rows::Compound;
use forebay_core::changes::{Cause, LeaderWrite, Queue, QueuePhase, Record, RecordBuffers};
use forebay_core::derived::index::check_item;
use forebay_core::entry::Write;
use forebay_core::global::item_of;
use forebay_core::item::{ItemRef, ValueRef};
use forebay_core::limits::ITEM_BYTES_MAX;
use forebay_core::message::{ErrorCode, IndexUnits};
use forebay_core::planted::{self, Bug};
use forebay_core::retry::RetryRecord;
use forebay_core::time::Nanos;
use forebay_storage::store::{Current, Read};

use super::{Blocked, Log, Mark, Partition};
use crate::refusal::{RETRY_NANOS, Refusal};
use crate::replication::Proposal;

/// The retry delay for a request that has found its key locked by a transaction.
pub(crate) const LOCK_RETRY_NANOS: u64 = 10 * Nanos::PER_MILLI;

/// DynamoDB's messages for an item that is too large.
pub(crate) const PUT_TOO_LARGE: &str = "item size has exceeded the maximum allowed size";
pub(crate) const UPDATE_TOO_LARGE: &str =
    "item size to update has exceeded the maximum allowed size";

/// A put or a delete of one item, together with its origin, such as another region or a transaction's commit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ItemWrite<'a> {
    pub(crate) write: Write<'a>,
    pub(crate) cause: Cause,
    /// Whether the client has asked for the capacity that the write consumes in each index.
    pub(crate) wants_index_units: bool,
    pub(crate) retry_record: Option<RetryRecord<'a>>,
    /// The message for [`Partition::check_local_entries`]. None skips that check.
    pub(crate) too_large: Option<&'static str>,
}

impl<'a> ItemWrite<'a> {
    #[inline(always)]
    pub(crate) fn new(key: &'a [u8], item: Option<&'a [u8]>, cause: Cause) -> ItemWrite<'a> {
        ItemWrite {
            write: Write { key, item },
            cause,
            wants_index_units: false,
            retry_record: None,
            too_large: None,
        }
    }

    /// Whether the write deletes an item. A delete from another region counts too, although it arrives as a put of a
    /// tombstone value.
    pub(crate) fn is_delete(self) -> bool {
        self.write.item.is_none_or(|value| self.cause == Cause::Remote && item_of(value).is_none())
    }
}

/// A write that was proposed, and has a slot in the group's log.
#[derive(Debug)]
pub(crate) struct Proposed {
    /// The log position that the write's response waits for.
    pub(crate) mark: Mark,
    /// The capacity consumed in each index. Empty unless the write asked for it.
    pub(crate) index_units: Vec<IndexUnits>,
}

/// Scratch buffers that all writes of a shard reuse. Nothing reads them after the write.
#[derive(Debug, Default)]
pub(super) struct Buffers {
    old: Vec<u8>,
    record: RecordBuffers,
}

impl Partition {
    /// Proposes one entry that applies the write and stores it for the change log's consumers. The partition's change
    /// queue, which has the consumers' configuration and cursors, must be [loaded](Partition::load_queue).
    pub(crate) fn propose(
        &mut self,
        log: &mut Log<'_>,
        request: ItemWrite<'_>,
    ) -> Result<Proposed, Blocked> {
        self.admit(log, request)?;
        let ItemWrite { write, cause, wants_index_units, retry_record, too_large } = request;
        let mut buffers = std::mem::take(&mut log.agenda.buffers);
        let proposed = self.read_old(log, write.key, &mut buffers.old).and_then(|stored| {
            if let Some((item, words)) = write.item.zip(too_large) {
                self.check_local_entries(stored.and_then(item_of), item, words)?;
            }
            let stamp = self.changes.feed.is_running().then(|| self.stamp(log, cause));
            // Normally one row stores the change both for the archive and for the change queue (which indexes, the
            // stream and other regions read). On a full disk, the archive gets a separate row. The queue's row also
            // holds the item's old value, and can then be trimmed without waiting for the archive.
            let may_share =
                stamp.is_some() && self.changes.needs_old_values() && !log.replica().is_disk_full();
            let input =
                LeaderWrite { write, stored, cause, now_micros: log.unix_micros, stamp, may_share };
            let record = self.changes.record_of(input, &mut buffers.record);
            let mark = match record {
                Some(record) => self.append_with_retry_record(log, record, retry_record)?,
                None => log.append_with_retry_record(Proposal::Write(write), retry_record)?,
            };
            self.note_for_sweeps(log, write, record);
            let base = self.changes.base().filter(|_| wants_index_units);
            let units =
                base.map(|it| IndexUnits::of_write(it, stored.and_then(item_of), write.item));
            Ok(Proposed { mark, index_units: units.unwrap_or_default() })
        });
        log.agenda.buffers = buffers;
        proposed
    }

    fn admit(&mut self, log: &mut Log<'_>, request: ItemWrite<'_>) -> Result<(), Blocked> {
        let ItemWrite { write, cause, .. } = request;
        let is_commit = matches!(cause, Cause::Commit(_));
        if !is_commit {
            self.check_unlocked(write.key, log.now)?;
        }
        self.locks.note_write(write.key);
        self.stop_run_over_budget(log)?;
        // **Rule (commit space).** A prepared transaction must be able to commit, even if the partition is throttled or
        // its disk is full. So a commit skips the checks below, which already ran when the transaction was prepared. If
        // an index was added since then and the item's key for that index is invalid, the index just omits the item.
        // The exception is a recovered partition that still waits for its configuration: there, `check_backlog` below
        // rejects the commit until the configuration arrives. Otherwise the committed value would be stored without a
        // global table's version, and another region's older value could replace it.
        if is_commit && !self.awaits_config() {
            return Ok(());
        }
        // A write from another region skips the next two checks. In particular, that region may have other indexes, so
        // its items need not have valid keys for this region's indexes.
        if cause != Cause::Remote {
            self.check_not_leaving()?;
            write.item.map_or(Ok(()), |item| self.check_index_keys(item))?;
        }
        if request.is_delete() {
            self.admit_delete(log.replica())?;
        }
        Ok(self.check_backlog(log.unix_micros)?)
    }

    /// Rejects a write outside a transaction if a transaction has locked the key. The caller may let the write wait and
    /// try again. **Rule (binding locks).** A lock blocks such writes as soon as it is proposed, even before it is
    /// chosen.
    #[inline]
    pub(crate) fn check_unlocked(&mut self, key: &[u8], now: Nanos) -> Result<(), Refusal> {
        if !self.locks.is_locked(key) || planted::has(Bug::WriteThroughLock) {
            return Ok(());
        }
        self.contention.note(key, now);
        Err(Refusal::conflict().retry_after(LOCK_RETRY_NANOS))
    }

    /// Rejects a write if this region's replica of the global table is being removed (**Rule (region drain)**), or was
    /// removed and is not released yet. A new write might never reach the other regions.
    pub(crate) fn check_not_leaving(&self) -> Result<(), Refusal> {
        if !self.changes.queue().is_some_and(Queue::is_leaving)
            || planted::has(Bug::WriteWhileLeaving)
        {
            return Ok(());
        }
        let words = "this replica of the global table is being removed, or was removed; write in another region, or \
                     make it an ordinary table with `forebay replicas release` after the removal";
        Err(Refusal::constant(ErrorCode::TableNotActive, words))
    }

    /// Checks the types and sizes of an item's index keys.
    pub(crate) fn check_index_keys(&self, item: &[u8]) -> Result<(), Refusal> {
        let mut indexes = self.changes.base().into_iter().flat_map(|base| &base.indexes);
        indexes
            .try_for_each(|it| check_item(&it.index.name, &it.index.schema, ItemRef::trusted(item)))
            .map_err(|(_, words)| Refusal::new(ErrorCode::InvalidItem, words))
    }

    /// Rejects an item that exceeds 400 KB together with its entry in a local index, unless the item that it replaces
    /// was as large. Restores, imports and other regions may store such items, and they must stay writable. Only the
    /// leader checks, before it logs the write, so replicas of any release apply the same log.
    pub(crate) fn check_local_entries(
        &self,
        old: Option<&[u8]>,
        new: &[u8],
        words: &'static str,
    ) -> Result<(), Refusal> {
        let Some(base) = self.changes.base() else { return Ok(()) };
        let local = || base.indexes.iter().map(|it| &it.index).filter(|it| it.is_local);
        let size = |item: &[u8]| {
            let item = ItemRef::trusted(item);
            let entries =
                local().filter(|it| it.row_key(&base.hash_seed, &[], item).is_ok()).map(|index| {
                    let entry = item.iter().filter(|(name, _)| index.projects(&base.schema, name));
                    entry.map(|(name, value)| name.len() + value.size_bytes()).sum()
                });
            item.size_bytes() + entries.max().unwrap_or(0)
        };
        let may_exceed =
            local().next().is_some() && 2 * ItemRef::trusted(new).size_bytes() > ITEM_BYTES_MAX;
        match may_exceed && size(new) > old.map_or(0, size).max(ITEM_BYTES_MAX) {
            true => Err(Refusal::constant(ErrorCode::InvalidItem, words)),
            false => Ok(()),
        }
    }

    /// The size for which a write pays. As in DynamoDB, an indexed vector counts 4 bytes for each dimension.
    pub(crate) fn billed_bytes(&self, item: ItemRef<'_>) -> usize {
        let indexes = self.changes.base().into_iter().flat_map(|base| &base.indexes);
        // Several indexes can have the same vector.
        let vectors: BTreeSet<_> =
            indexes.filter_map(|it| it.index.schema.vector()).map(|it| it.attribute).collect();
        vectors.into_iter().fold(item.size_bytes(), |bytes, name| match item.get(name) {
            Some(vector @ ValueRef::L(list)) => bytes - vector.size_bytes() + 4 * list.len(),
            _ => bytes,
        })
    }

    /// Rejects a write if an index or the stream lags too far behind the change log. Also rejects the write if the
    /// partition does not know its indexes and stream yet, because it still waits for its configuration after a split
    /// or a recovery.
    pub(crate) fn check_backlog(&self, now_micros: u64) -> Result<(), Refusal> {
        let (words, retry_nanos) = match &self.changes.phase {
            QueuePhase::Heir => (
                "the partition has just split, and waits for its indexes' definitions".to_owned(),
                RETRY_NANOS,
            ),
            QueuePhase::Unconfigured { is_held: true, .. } => (
                "the partition was recovered, and waits for its table's definition".to_owned(),
                100 * Nanos::PER_MILLI,
            ),
            QueuePhase::Running(queue) if self.changes.needs_old_values() => {
                let Some(consumer) = queue.throttled_by(now_micros) else { return Ok(()) };
                let (words, detail) = consumer.throttle(queue.config());
                return Err(Refusal::throttled(words, detail).retry_after(50 * Nanos::PER_MILLI));
            }
            _ => return Ok(()),
        };
        Err(Refusal::new(ErrorCode::Overloaded, words).retry_after(retry_nanos))
    }

    /// Reads the value that a write replaces, if the change log needs it. **Rule (old images).** The read also sees
    /// writes that are still in flight. The caller proposes the write's record in the same turn, so no other write
    /// comes between the two.
    fn read_old<'a>(
        &self,
        log: &mut Log<'_>,
        key: &[u8],
        old: &'a mut Vec<u8>,
    ) -> Result<Option<&'a [u8]>, Blocked> {
        if !self.changes.needs_old_values() {
            return Ok(None);
        }
        old.clear();
        match log.store.current(log.group, key, old) {
            Current::Wait(page) => return Err(Blocked::Page(page)),
            Current::Damaged => return Err(Blocked::damaged()),
            Current::Item { .. } | Current::Absent { .. } => {}
        }
        if planted::has(Bug::OldImageStale)
            && let Read::Item(applied) = log.store.get(log.group, key, &mut Vec::new())
        {
            applied.clone_into(old);
        }
        Ok(Some(&old[..]).filter(|old| !old.is_empty()))
    }

    /// Appends a record to the group's log, and advances the change log's head.
    pub(super) fn append(
        &mut self,
        log: &mut Log<'_>,
        record: Compound<'_>,
    ) -> Result<Mark, Blocked> {
        self.append_with_retry_record(log, record, None)
    }

    fn append_with_retry_record(
        &mut self,
        log: &mut Log<'_>,
        record: Compound<'_>,
        retry_record: Option<RetryRecord<'_>>,
    ) -> Result<Mark, Blocked> {
        let mark = match record {
            Compound::Queue(record) => {
                log.append_with_retry_record(Proposal::Queued(record), retry_record)?
            }
            Compound::Feed(record) => log
                .append_with_retry_record(Proposal::Record(record), retry_record)
                .inspect(|mark| {
                    assert_eq!(
                        *mark,
                        Mark::Slot(log.group, record.slot(), log.term),
                        "a record names its slot"
                    );
                })?,
        };
        if self.changes.proposed(record, log.unix_micros) {
            log.agenda.feed_news.note(log.group, log.now);
        }
        Ok(mark)
    }

    /// Appends a record that changes no item, such as a cursor update. `make` builds it from the time and a buffer.
    pub(crate) fn log_control(
        &mut self,
        log: &mut Log<'_>,
        make: impl for<'a> FnOnce(&Queue, u64, &'a mut Vec<u8>) -> Record<'a>,
    ) -> Result<Mark, Blocked> {
        let mut bytes = Vec::new();
        let record = make(self.queue(), log.unix_micros, &mut bytes);
        self.append(log, Compound::Queue(record))
    }
}
