//! WAL compaction: appends old entries that members still need at the WAL's head, so that they do not pin the
//! WAL. It rests while all members keep up.
//!
//! ```text
//!   trim_lsn      oldest needed              head - 1/2                        head
//!   ──┼── gone ──────┤ · · x · · · x x · · ·   ┤ · · · · · · · · · · · · · · · · ┤ x' x' x'
//!                    └── read, checked ─────────────────────────────── appended ──┘
//!                    next checkpoint: its history begins behind what was copied
//! ```
//!
//! A slot stays in a member's log until two storage replicas' checkpoints contain it (**Rule (trimming)**). So
//! one peer that is down pins its groups' entries while other groups keep writing. When the oldest needed entry
//! is more than half of the WAL ([`SPAN_EIGHTHS`]) behind the head, the compactor reads the oldest part, and
//! appends the needed entries again with the same slot, ballot and bytes. The member's positions then point to
//! the copies. The next checkpoint takes the WAL's start from those positions, and its superblock waits until
//! the copies are durable. The originals are overwritten only when both superblocks are past them.
//!
//! **Invariant.** At every position of the WAL, the latest record of a slot is what the member held then, if
//! there is one. So a record is copied only if it is still current when the copy is appended: its ballot and
//! batch match the positions. Recovery takes the last of equal records.
//!
//! **Bounds.** Between two checkpoints, copies take at most one [`COPIES_PART`]th of the client space. The
//! second half of the WAL's reserve belongs to the compactor, so it can proceed however much promises and
//! elections have used. That half must hold the needed entries of one run of positions, so runs are a fraction
//! of the reserve (`LogConfig::run_bytes`). One read of [`READ_BYTES`] is in flight at a time, and a turn
//! appends about [`TURN_BYTES`]. Copies from many batches share a block, which is why needed bytes are counted
//! without padding.
//!
//! **Trimmable entries are not copied.** They stay for members that were briefly away, but beyond
//! [`KEPT_EIGHTHS`] of the WAL, [`Store::old_slots`](crate::store::Store::old_slots) names them for trimming. A member that was away longer
//! gets a snapshot. One exception avoids a large snapshot for a few entries: while a member is behind, entries of
//! at most a [`WORTH_PART`]th of the group's size stay, up to a [`SMALL_PART`]th of the WAL in total. A read error
//! suspends that exception.
//!
//! **Limits per group.** The needed entries of all members may take half of the WAL, beyond which compaction
//! could not keep up.
//! * Above three eighths, [`Store::may_keep`](crate::store::Store::may_keep) is false for members with more than their share. Their leader
//!   trims what no follower is known to lack, and if necessary the rest. That follower then gets a snapshot.
//! * Above half, new entries of such a member are rejected ([`super::Refused::Overloaded`]) until it may trim.
//!   Needed entries are never dropped, and the shard's other groups keep writing.
//!
//! **Corruption.** A needed record that is unreadable is neither copied nor dropped. Compaction stops, counts
//! [`super::StoreStats::log_read_errors`], and retries after [`RETRY_NANOS`]. A restart marks such entries
//! unknown, and the other members send them again. So if the WAL fills behind such a record, the store fails
//! ([`StoreFailure::Unreadable`]) rather than reject writes forever.

use std::collections::VecDeque;
use std::ops::Range;

use forebay_core::ids::{Lsn, Slot};
use forebay_core::time::Nanos;

use super::disk_queue::{DiskQueue, ops};
use super::{
    Checkpointer, GroupOrdinal, Groups, Memtable, SnapshotSender, StoreFailure, StoreStats,
    TYPICAL_ENTRY_BYTES, Wal, Work,
};
use crate::block::{DiskDone, OpId};
use crate::log::format::{Batch, record_bytes};
use crate::log::reader::{ChainStep, LogFrom};
use crate::log::recovery::READ_BYTES;
use crate::log::{AppendError, BLOCK, LogConfig, RecordHeader};

/// Of the log, in eighths, at least and at most: needed entries farther behind its head are copied. What
/// remains has room for the writes of two checkpoints, because the log is trimmed to the older
/// superblock, and for those of the time that the second takes.
const SPAN_EIGHTHS: (u64, u64) = (4, 5);
/// Of the log, in eighths: so much else is written before what is needed is copied again. Otherwise copies
/// would be of copies only.
const BETWEEN_EIGHTHS: u64 = 2;
/// Of the log, in eighths: what may be trimmed is, farther behind its head. With what a checkpoint's
/// interval adds to that, little of it ever lies beyond [`SPAN_EIGHTHS`].
const KEPT_EIGHTHS: u64 = 2;
/// The eighths of the WAL that members' entries may take before writes are refused.
const FULL_EIGHTHS: u64 = 4;
/// Steps of [`Store::history_level`](crate::store::Store::history_level) in a whole log.
const LEVELS: u64 = 32;
/// Entries of at most this part of their group's items are worth keeping, however old.
const WORTH_PART: u64 = 64;
/// What is kept for being worth it, of all members: at most this part of what clients may fill.
const SMALL_PART: u64 = 32;
/// Copies between two checkpoints take at most this part of what clients may fill.
const COPIES_PART: u64 = 8;
/// Copies appended in one turn, about: the turn's writes come first.
const TURN_BYTES: usize = 64 << 10;
/// After a record could not be read.
const RETRY_NANOS: u64 = Nanos::PER_SECOND;

/// A record to be appended again.
#[derive(Debug)]
struct Copy {
    group: GroupOrdinal,
    header: RecordHeader,
    /// In [`Compactor::bytes`].
    payload: Range<usize>,
    /// The batch that it was read from.
    batch: Lsn,
}

#[derive(Debug)]
struct Reading {
    log: LogFrom,
    /// Batches from here on are left for another time.
    upto: Lsn,
    op: Option<OpId>,
}

/// Copies the oldest needed entries to the WAL's head.
#[derive(Debug)]
pub struct Compactor {
    log_config: LogConfig,
    reading: Option<Reading>,
    copies: VecDeque<Copy>,
    bytes: Vec<u8>,
    /// At most where the oldest needed entry is: that only moves forward.
    oldest: Lsn,
    /// Appended since the last checkpoint began.
    copied_bytes: u64,
    retry_at: Nanos,
    /// The last reading ended at something that cannot be read.
    cannot_read: bool,
    /// See [`Compactor::keep_old`].
    keeps_old: bool,
    /// All that is needed before this was listed, and is appended again by when nothing waits to be.
    listed: Lsn,
    issued: u64,
    /// Records appended again, ever.
    copied: u64,
    /// Bytes read and appended, ever.
    read_bytes: u64,
    written_bytes: u64,
    /// Batches that could not be read, ever.
    errors: u64,
}

impl Compactor {
    pub(super) fn new(log_config: LogConfig) -> Compactor {
        Compactor {
            log_config,
            reading: None,
            copies: VecDeque::new(),
            bytes: Vec::new(),
            oldest: Lsn(0),
            copied_bytes: 0,
            retry_at: Nanos(0),
            cannot_read: false,
            keeps_old: false,
            listed: Lsn(0),
            issued: 0,
            copied: 0,
            read_bytes: 0,
            written_bytes: 0,
            errors: 0,
        }
    }

    /// A checkpoint begins, whose history starts behind everything copied so far.
    pub(super) fn checkpoint_began(&mut self) {
        self.copied_bytes = 0;
    }

    /// See [`Store::history_level`](crate::store::Store::history_level).
    pub(super) fn history_level(&self, groups: &Groups) -> u64 {
        let all = self.log_config.client_bytes();
        match groups.history_bytes().checked_sub(all / 8 * KEPT_EIGHTHS) {
            Some(beyond) => beyond * LEVELS / all,
            None => 0,
        }
    }

    /// Rises as the WAL advances. The caller should then look for [old slots](crate::store::Store::old_slots), so that
    /// it trims them before they are copied.
    #[must_use]
    pub fn wal_level(&self, wal: &Wal) -> u64 {
        wal.log().end_lsn().0 / (self.log_config.client_bytes() / LEVELS)
    }

    /// See [`Store::may_keep`](crate::store::Store::may_keep).
    pub(super) fn may_keep(&self, group: GroupOrdinal, groups: &Groups) -> bool {
        !self.takes_more_than(3, group, groups)
    }

    /// See [`Store::old_slots`](crate::store::Store::old_slots).
    pub(super) fn old_slots(
        &self,
        group: GroupOrdinal,
        groups: &Groups,
        wal: &Wal,
        sender: &SnapshotSender,
        is_member_behind: bool,
    ) -> Option<Slot> {
        let log = &self.log_config;
        // A run's records may lie that far behind its begin.
        let kept = log.client_bytes() / 8 * KEPT_EIGHTHS + log.run_bytes();
        let old = wal.log().end_lsn().0.checked_sub(kept).filter(|_| !self.keeps_old)?;
        let stays =
            sender.is_pinned(group) || is_member_behind && self.is_worth_keeping(group, groups);
        if stays { None } else { groups.member(group).positions.last_before(Lsn(old)) }
    }

    /// Whether this member's entries are few beside what a snapshot would send in their place.
    fn is_worth_keeping(&self, group: GroupOrdinal, groups: &Groups) -> bool {
        if self.cannot_read {
            return false;
        }
        let own = groups.member(group).history_bytes();
        let share =
            self.log_config.client_bytes() / SMALL_PART / groups.member_count().max(1) as u64;
        own <= share && own <= groups.get(group).tree.totals().bytes / WORTH_PART
    }

    /// For simulations: copies what may be trimmed, until it takes too much of the log. So copying is
    /// seen at work while everybody is well, too.
    pub fn keep_old(&mut self) {
        self.keeps_old = true;
    }

    /// Whether entries of this member are refused, so that other groups' writes go on.
    pub(super) fn history_is_full(&self, group: GroupOrdinal, groups: &Groups) -> bool {
        // A single member's entries leave with the next checkpoint, which paces them.
        self.takes_more_than(FULL_EIGHTHS, group, groups)
            && !(groups.is_standalone() && groups.member(group).is_sole())
    }

    /// Whether all members take more than so many eighths of the log, and this one more than its
    /// share.
    fn takes_more_than(&self, eighths: u64, group: GroupOrdinal, groups: &Groups) -> bool {
        let own = groups.member(group).history_bytes();
        self.all_take_more_than(eighths, groups)
            && own * groups.member_count() as u64 >= groups.history_bytes()
    }

    /// Whether the members' entries take so much of the WAL that the largest groups' writes are refused.
    #[must_use]
    pub fn is_any_history_full(&self, groups: &Groups) -> bool {
        self.all_take_more_than(FULL_EIGHTHS, groups)
    }

    fn all_take_more_than(&self, eighths: u64, groups: &Groups) -> bool {
        groups.history_bytes() > self.log_config.client_bytes() / 8 * eighths
    }

    /// Does one turn's copying.
    #[expect(clippy::too_many_arguments, reason = "names each part that it uses")]
    pub(super) fn step(
        &mut self,
        now: Nanos,
        work: &mut Work,
        groups: &mut Groups,
        wal: &mut Wal,
        memtable: &Memtable,
        checkpointer: &Checkpointer,
        disk: &mut DiskQueue,
    ) {
        if groups.member_count() == 0 || disk.is_closing() {
            return;
        }
        let copied = self.copied;
        self.append_copies(groups, wal);
        if !self.copies.is_empty() {
            // Without progress they wait for a buffer, or for a checkpoint.
            work.run_again |= self.copied > copied;
            return;
        }
        self.bytes.clear();
        if self.reading.as_ref().is_some_and(|reading| reading.op.is_some()) {
            return;
        }
        if now < self.retry_at {
            if self.is_pinned(groups, wal, checkpointer) {
                work.wake_by(self.retry_at);
            }
            return;
        }
        if self.reading.is_none() && !self.begin_reading(groups, wal, checkpointer) {
            return;
        }
        self.scan_batches(now, groups, wal, memtable, disk);
        work.run_again |= !self.copies.is_empty();
    }

    /// Whether the oldest needed entry, as far as is known, is too far behind the log's head.
    fn is_pinned(&self, groups: &Groups, wal: &Wal, checkpointer: &Checkpointer) -> bool {
        let known = self.oldest.max(checkpointer.superblock().history_start());
        wal.log().end_lsn().0 - known.0 > self.span_bytes(groups)
    }

    fn span_bytes(&self, groups: &Groups) -> u64 {
        let eighth = self.log_config.client_bytes() / 8;
        let (least, most) = (SPAN_EIGHTHS.0 * eighth, SPAN_EIGHTHS.1 * eighth);
        (groups.history_bytes() + BETWEEN_EIGHTHS * eighth).clamp(least, most)
    }

    fn begin_reading(&mut self, groups: &Groups, wal: &Wal, checkpointer: &Checkpointer) -> bool {
        if !self.is_pinned(groups, wal, checkpointer) || !self.has_copies_left(BLOCK, wal) {
            return false;
        }
        let states = groups.iter().map(|(_, state)| state).filter(|state| !state.dropped);
        let members = states.filter_map(|state| state.member.as_deref());
        let oldest = members.filter_map(|member| member.oldest_needed()).min();
        let oldest = oldest.unwrap_or_else(|| wal.log().end_lsn());
        assert!(oldest >= wal.log().trim_lsn(), "what is needed is not trimmed");
        self.oldest = oldest;
        let durable = wal.log().durable_lsn();
        if !self.is_pinned(groups, wal, checkpointer) {
            return false;
        }
        // The oldest run of positions, copied in part, stays the oldest.
        let listed = self.listed;
        let is_within = listed > oldest && listed.0 - oldest.0 < self.log_config.run_bytes();
        let begin = if is_within { listed } else { oldest };
        if begin >= durable {
            return false;
        }
        let upto = begin.after(READ_BYTES).min(durable);
        let log = LogFrom::batch(self.log_config, begin);
        self.reading = Some(Reading { log, upto, op: None });
        true
    }

    fn has_copies_left(&self, bytes: u64, wal: &Wal) -> bool {
        let (config, copied) = (&self.log_config, self.copied_bytes);
        let few = copied == 0 || copied + bytes <= config.client_bytes() / COPIES_PART;
        few && wal.log().reserved_bytes() > bytes + BLOCK
    }

    /// Lists what is needed of the batches read; asks for more of them.
    fn scan_batches(
        &mut self,
        now: Nanos,
        groups: &Groups,
        wal: &mut Wal,
        memtable: &Memtable,
        disk: &mut DiskQueue,
    ) {
        let Some(mut reading) = self.reading.take() else { return };
        loop {
            self.listed = reading.log.lsn();
            if reading.log.lsn() >= reading.upto {
                // The range is done. The next step searches for the oldest needed entry again.
                self.cannot_read = false;
                return reading.log.end(wal.spare_bufs());
            }
            let more = match reading.log.next() {
                ChainStep::Batch(batch) => {
                    self.list_needed(&batch, groups);
                    None
                }
                ChainStep::More => Some(self.read_on(&mut reading, wal, disk)),
                ChainStep::Bad(_) => Some(false),
            };
            match more {
                None => {}
                Some(true) => {
                    self.reading = Some(reading);
                    return;
                }
                Some(false) => {
                    // Unless it was trimmed and overwritten in the meantime.
                    if wal.log().still_holds(reading.log.lsn()) {
                        self.read_failed(now, wal, memtable, disk);
                    }
                    return reading.log.end(wal.spare_bufs());
                }
            }
            if self.bytes.len() >= TURN_BYTES {
                // They are appended first.
                self.reading = Some(reading);
                return;
            }
        }
    }

    fn read_failed(&mut self, now: Nanos, wal: &Wal, memtable: &Memtable, disk: &mut DiskQueue) {
        self.errors += 1;
        self.cannot_read = true;
        self.retry_at = now + RETRY_NANOS;
        // Use admission's limit, which is reached before appends fail.
        if !wal.has_space_for(record_bytes(TYPICAL_ENTRY_BYTES), memtable) {
            disk.fail(StoreFailure::Unreadable { lsn: self.oldest });
        }
    }

    /// Asks for more of the log; false if there is no more.
    fn read_on(&mut self, reading: &mut Reading, wal: &mut Wal, disk: &mut DiskQueue) -> bool {
        self.issued += 1;
        let op = OpId(ops::COMPACTOR | self.issued);
        let ends = (reading.upto, wal.log().durable_lsn());
        let Some(read) = reading.log.read(ends, op, wal.spare_bufs()) else { return false };
        reading.op = Some(op);
        disk.push(read);
        true
    }

    /// A read ended.
    pub(super) fn read_done(
        &mut self,
        done: DiskDone,
        now: Nanos,
        wal: &mut Wal,
        memtable: &Memtable,
        disk: &mut DiskQueue,
    ) {
        let buf = done.buf.expect("a read brings its buffer back");
        self.read_bytes += buf.len() as u64;
        let Some(mut reading) = self.reading.take() else { return };
        assert_eq!(reading.op.take(), Some(done.op), "one read at a time");
        if done.result.is_err() {
            self.read_failed(now, wal, memtable, disk);
        } else {
            reading.log.give(buf, wal.spare_bufs());
            self.reading = Some(reading);
        }
    }

    /// Notes the records of a batch that members need.
    fn list_needed(&mut self, batch: &Batch<'_>, groups: &Groups) {
        let lsn = batch.header.lsn;
        for record in batch.records() {
            let header = record.header;
            let Some(group) = groups.find(header.group) else { continue };
            if header.kind.is_entry() && self.is_needed(group, &header, lsn, groups) {
                let begin = self.bytes.len();
                self.bytes.extend_from_slice(record.payload);
                let payload = begin..self.bytes.len();
                self.copies.push_back(Copy { group, header, payload, batch: lsn });
            }
        }
    }

    /// Whether this record, in the batch at `batch`, is the current one for its slot.
    fn is_needed(
        &self,
        group: GroupOrdinal,
        header: &RecordHeader,
        batch: Lsn,
        groups: &Groups,
    ) -> bool {
        let state = groups.get(group);
        let Some(member) = state.member.as_deref().filter(|_| !state.dropped) else { return false };
        // Of an earlier member on this shard nothing is found: it was before all of this one's.
        member.positions.find(header.slot).is_some_and(|(from, ballot, _)| {
            ballot == header.ballot
                && from <= batch
                && batch.0 - from.0 < self.log_config.run_bytes()
        })
    }

    fn append_copies(&mut self, groups: &mut Groups, wal: &mut Wal) {
        let mut left = TURN_BYTES;
        while let Some(copy) = self.copies.front() {
            let Copy { group, header, batch, .. } = *copy;
            let bytes = record_bytes(copy.payload.len() + header.origin_bytes());
            let known = groups.find(header.group) == Some(group);
            if !known || !self.is_needed(group, &header, batch, groups) {
                // Trimmed, overwritten or dropped since.
                self.copies.pop_front();
                continue;
            }
            if left < bytes.min(TURN_BYTES) || !self.has_copies_left(bytes as u64, wal) {
                return;
            }
            let payload = &self.bytes[copy.payload.clone()];
            match wal.append_copy(&header, payload) {
                Ok(()) => {}
                Err(AppendError::TooLarge { .. }) => unreachable!("it was in this log"),
                // For the moment, or for good.
                Err(_) => return,
            }
            self.copies.pop_front();
            let at = wal.log().batch_lsn();
            let state = groups.get_mut(group);
            let member = state.member.as_deref_mut().expect("it was looked at");
            let before = member.history_bytes();
            member.positions.note(&self.log_config, header.slot, header.ballot, at, bytes as u64);
            groups.history_changed(group, before);
            self.copied += 1;
            self.written_bytes += bytes as u64;
            self.copied_bytes += bytes as u64;
            left = left.saturating_sub(bytes);
        }
    }

    /// Fills in its part of the statistics.
    pub(super) fn add_stats(&self, stats: &mut StoreStats) {
        stats.log_read_errors = self.errors;
        stats.log_copied_records = self.copied;
        stats.log_compaction_read_bytes = self.read_bytes;
        stats.log_compaction_written_bytes = self.written_bytes;
    }
}
