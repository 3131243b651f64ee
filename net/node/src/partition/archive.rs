//! The archive as a consumer of a partition's change log: begins and stops its runs, copies bases, and moves its cursor.

use std::ops::Bound;

use forebay_core::changes::Cause;
use forebay_core::changes::feed::{
    Base, Event, Feed, FeedStatus, Head, RecordStamp, RunUpdate, StopReason, Times, UnloggedBase,
};
use forebay_core::changes::rows::Compound;
use forebay_core::clock::SKEW_MICROS_MAX;
use forebay_core::entry::Write;
use forebay_core::message::ErrorCode;
use forebay_core::planted::{self, Bug};
use forebay_core::routing::KeyRange;
use forebay_core::time::Nanos;
use forebay_storage::store::{RangeEnd, Visit};

use super::trims::{TRIMS_MAX, rows_at_once};
use super::{Blocked, Log, Mark, Partition};
use crate::refusal::Refusal;

/// Bytes of items in one slice of a base.
const COPY_BYTES_MAX: usize = 64 << 10;

impl Partition {
    /// The latest time for which the archive may have the partition's keys.
    ///
    /// **Rule (commit time).** The lost members' run may reach a recovery's floor, which may be ahead of this node's
    /// clock. A commit before that time would be in the other partitions' restores, but not in this one's. A floor
    /// that a wrong clock has left far in the future does not count, because commits would pass it on to other tables.
    pub(crate) fn archived_micros(&self, now_micros: u64) -> u64 {
        let is_near = self.floor_micros <= now_micros + 2 * SKEW_MICROS_MAX;
        self.changes.feed.time_micros().max(if is_near { self.floor_micros } else { 0 })
    }

    /// The slot and the times of the archive's next record.
    #[inline]
    pub(super) fn stamp(&self, log: &Log<'_>, cause: Cause) -> RecordStamp {
        let commit_micros = if let Cause::Commit(micros) = cause { Some(micros) } else { None };
        RecordStamp {
            slot: log.replication.last_slot(log.group).next(),
            now_micros: log.unix_micros,
            times: Times { open_since_micros: self.locks.open_since_micros(), commit_micros },
        }
    }

    /// Logs a change of the run, with a timestamp of at least `least_micros`, and with the `items` of a base. `make` gets
    /// the keys that the record may vouch for.
    pub(crate) fn log_run<'w>(
        &mut self,
        log: &mut Log<'_>,
        least_micros: u64,
        items: impl IntoIterator<Item = Write<'w>>,
        make: impl FnOnce(&Feed, KeyRange) -> RunUpdate,
    ) -> Result<Mark, Blocked> {
        let range = log.replica().unfenced_range().ok_or_else(Refusal::not_here)?;
        let (mut update, mut stamp) =
            (make(&self.changes.feed, range), self.stamp(log, Cause::Client));
        update.recovered_micros = self.recovered_micros;
        // The record follows every prepare time, so its closed time shows whether a lock is open.
        stamp.now_micros = stamp
            .now_micros
            .max(least_micros)
            .max(self.floor_micros)
            .max(self.locks.time_micros() + 1);
        let mut bytes = Vec::new();
        let record = self.changes.feed.control(stamp, &update, items, &mut bytes);
        let mark = self.append(log, Compound::Feed(record))?;
        if let Event::Begin(_) = update.event {
            (self.begun_slot, self.recording_since) = (stamp.slot, log.now);
        }
        Ok(mark)
    }

    /// Ends the run. With `discards`, the archive never gets the backlog.
    pub(crate) fn stop_run(
        &mut self,
        log: &mut Log<'_>,
        reason: StopReason,
        discards: bool,
    ) -> Result<Mark, Blocked> {
        self.log_run(log, 0, [], |feed, range| feed.stop(range, reason, discards))
    }

    /// Writes never wait for the archive.
    #[inline]
    pub(super) fn stop_run_over_budget(&mut self, log: &mut Log<'_>) -> Result<(), Blocked> {
        if self.changes.feed.is_running() && self.changes.feed.is_over_budget() {
            self.stop_run(log, StopReason::Budget, false)?;
        }
        Ok(())
    }

    /// Moves the archive's cursor, and logs as many trims as the store takes now.
    pub(crate) fn advance_archive(
        &mut self,
        log: &mut Log<'_>,
        cursor: u64,
    ) -> Result<Mark, Blocked> {
        let mut last = None;
        for _ in 0..TRIMS_MAX {
            match self.trim_feed(log, cursor) {
                Ok(Some(mark)) => last = Some(mark),
                Err(reason) if last.is_none() => return Err(reason),
                Ok(None) | Err(_) => break,
            }
            if !self.changes.feed.status().is_some_and(|it| it.is_trim_due()) {
                break;
            }
        }
        self.trim_delivered(log);
        Ok(last.unwrap_or(log.last_mark()))
    }

    /// None if the record would change nothing.
    fn trim_feed(&mut self, log: &mut Log<'_>, cursor: u64) -> Result<Option<Mark>, Blocked> {
        let status = self.changes.feed.status().expect("a run has begun");
        let (run, head) = (&status.state, status.head);
        let mut last = Head { position: run.trimmed, ..Head::default() };
        if log.store.checkpointer.may_trim() {
            let rows = head.position.saturating_sub(run.trimmed);
            let rows_max = rows_at_once(rows, status.backlog_bytes());
            last.position = self.changes.feed.next_trimmed(cursor, rows_max);
            last.offset_bytes = match last.position == head.position {
                true => head.offset_bytes,
                false => log.rows().head_at(last.position)?.map_or(0, |it| it.offset_bytes),
            };
        }
        if last.position == run.trimmed && cursor <= run.cursor {
            return Ok(None);
        }
        let bytes = last.offset_bytes.saturating_sub(run.trimmed_bytes);
        let advance = |feed: &Feed, range| feed.advance(range, cursor, last);
        log.trimming(bytes, |log| self.log_run(log, 0, [], advance)).map(Some)
    }

    /// **Rule (closed time).** A commit from before the run has no record, and its commit time may be ahead of this
    /// node's clock. A base that is copied before that time would put its writes, alone, into an earlier restore.
    pub(crate) fn may_copy_base(&self, now: Nanos) -> bool {
        self.locks.inheritance(0).is_none()
            || now.since(self.recording_since) >= SKEW_MICROS_MAX * Nanos::PER_MICRO
    }

    /// The run's first record, unless it is applied. Until then, writes without records may be in flight.
    pub(crate) fn unapplied_begin(&self, log: &Log<'_>) -> Option<Mark> {
        let is_ahead = self.begun_slot > log.store.groups.applied_slot(log.group);
        is_ahead.then_some(Mark::Slot(log.group, self.begun_slot, log.term))
    }

    /// Logs the slice of the base that follows the key `after`.
    pub(crate) fn copy_base(&mut self, log: &mut Log<'_>, after: &[u8]) -> Result<Mark, Blocked> {
        let Slice { mut items, reached } = Slice::read(log, after)?;
        // **Rule (base copy).** A write in flight precedes this record, and has a newer item than the applied one.
        items.retain(|(key, _)| {
            planted::has(Bug::CopyStale) || !log.store.is_in_flight(log.group, key)
        });
        let items = items.iter().map(|(key, item)| Write { key, item: Some(item) });
        self.log_run(log, 0, items, |feed, range| feed.copy(range, reached))
    }

    /// Appends to `to` the record of the unlogged base that follows the record with this hash. 0 begins the base.
    pub(crate) fn read_unlogged_base(
        &mut self,
        log: &mut Log<'_>,
        run: &FeedStatus,
        hash: u64,
        to: &mut Vec<u8>,
    ) -> Result<(), Blocked> {
        let range = log.replica().unfenced_range().ok_or_else(Refusal::not_here)?;
        if hash == 0 {
            self.unlogged_base = Some(Box::new(UnloggedBase::begin(run, range, to)));
            return Ok(());
        }
        let base = self.unlogged_base.as_mut().ok_or_else(unknown_base)?;
        let after = base.copied_key(run, hash).ok_or_else(unknown_base)?;
        let Slice { mut items, reached } = Slice::read(log, &after)?;
        items.pop_if(|_| planted::has(Bug::ShortenUnloggedSlices));
        let items = items.iter().map(|(key, item)| Write { key, item: Some(item) });
        base.copy(run, range, (items, reached), to);
        Ok(())
    }

    /// Logs that the archive has the unlogged base, whose last record has this hash.
    pub(crate) fn complete_unlogged_base(
        &mut self,
        log: &mut Log<'_>,
        run: &FeedStatus,
        hash: u64,
    ) -> Result<Mark, Blocked> {
        let end = self.unlogged_base.as_ref().and_then(|base| base.end(run, hash));
        let end = end.ok_or_else(unknown_base)?;
        // A replay of any time from this record on must include all of the base's records.
        let least_micros = end.time_micros + 1;
        let mark =
            self.log_run(log, least_micros, [], |feed, range| feed.base_stored(range, end))?;
        self.unlogged_base = None;
        Ok(mark)
    }
}

fn unknown_base() -> Refusal {
    Refusal::constant(ErrorCode::ConditionFailed, "this leader has not read that unlogged base")
}

/// Consecutive applied items, for a base.
struct Slice {
    /// Each key with its item.
    items: Vec<(Vec<u8>, Vec<u8>)>,
    /// How far the base is with these items.
    reached: Base,
}

impl Slice {
    /// Reads the slice that follows the key `after`.
    fn read(log: &mut Log<'_>, after: &[u8]) -> Result<Slice, Blocked> {
        let bytes_max = COPY_BYTES_MAX.min(log.store.entry_bytes_max() / 4);
        let (group, from, mut items, mut bytes) =
            (log.group, Bound::Excluded(after), Vec::new(), 0);
        let end = log.store.range(group, from, Bound::Unbounded, false, &mut |key, item| {
            bytes += key.len() + item.len();
            if bytes > bytes_max && !items.is_empty() {
                return Visit::Stop;
            }
            items.push((key.to_vec(), item.to_vec()));
            Visit::Continue
        });
        let reached = match (end, items.last()) {
            (RangeEnd::Exhausted, _) => Base::Complete,
            (_, Some((last, _))) => Base::Copying(last.clone()),
            (_, None) => return Err(end.into()),
        };
        Ok(Slice { items, reached })
    }
}
