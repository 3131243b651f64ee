//! The mark writer: records the WAL's progress in the [marks](crate::marks) file, and reads it at startup.
//!
//! ```text
//!   startup: marks ─► highest durable_lsn and incarnation known outside the WAL ─► WAL scan
//!                        a new incarnation is recorded durably before its first WAL write
//!   running: durable_lsn ─┬─ in a new segment, or the  │
//!                         │  first after a checkpoint ─┤
//!                         ├─ MARK_BYTES farther ───────┼─► one write, which nothing waits for
//!                         └─ farther, and time passed ─┘
//!            WAL's end ───── near its reach ──────────────► two durable writes, and the WAL may grow
//! ```
//!
//! A closing store writes a last mark, so the marks cover all of a cleanly closed WAL.
//!
//! The marks also hold the WAL positions that peers report, which a restarting peer requests. They are written
//! with the next mark, or at once after a peer's restart. If a peer reveals that this WAL was rolled back, the
//! shard records that before it stops, and the next start abandons its members ([`super::repair`]).
//!
//! If the marks record a reach, recovery relies on them, and a failed mark write stops the shard like a failed
//! WAL write. Otherwise the shard logs one warning and continues without marks.
//!
//! Invariants: one mark write is in flight at a time, and the WAL gets a new reach only when both slots hold it
//! durably.

use forebay_core::ids::Lsn;
use forebay_core::liveness::Peer;
use forebay_core::planted::{self, Bug};
use forebay_core::time::Nanos;

use super::disk_queue::{DiskQueue, ops};
use super::{BlockingDisk, Checkpointer, Groups, StoreFailure, Wal, Work};
use crate::block::{
    BLOCK_BYTES, BlockBuf, DiskDone, DiskError, DiskOp, Durability, OpId, ShardFile,
};
use crate::log::{BadBatch, KnownBy, LogConfig, LogDamage, LogPoint, RecoveredLog};
use crate::marks::{FileIds, Life, Marks, SLOT_BYTES, Seen};
use crate::notice;

/// A mark is written when the log is durable so much farther than the last one says.
const MARK_BYTES: u64 = 4 << 20;
/// And when so much time has passed, if it is durable any farther.
const MARK_NANOS: u64 = 200 * Nanos::PER_MILLI;
/// The distance from the WAL's end to a new reach, which is what recovery scans in vain. The reach is extended
/// at half of it, a tenth of a second early at 300 MB/s.
const REACH_BYTES: u64 = 64 << 20;
/// A reach counts when this many marks, one per slot, hold it durably. It then survives the loss of any later
/// mark.
const REACH_MARKS: u8 = 2;

/// Keeps the marks file up to date with the WAL.
#[derive(Debug)]
pub struct MarkWriter {
    log_config: LogConfig,
    marks: Marks,
    /// None while a write owns it, and for good where marks cannot be written.
    buf: Option<BlockBuf>,
    writing: Option<OpId>,
    /// A mark write failed, and the shard runs without marks.
    off: bool,
    written_at: Nanos,
    /// The files as they are; the marks have them as they were when the shard last took part.
    files: FileIds,
    /// The mark that records a rollback was issued.
    is_final: bool,
    /// The log may not be searched beyond its reach, so it has one.
    has_reach: bool,
    /// Marks that are still to be durable before the newest reach counts.
    reach_wants: u8,
    /// The next mark is due at once, although the WAL may be idle: a peer has restarted, whose restore from an earlier
    /// backup must be detected, or copied files were accepted, which the next start must not doubt again.
    has_news: bool,
}

impl MarkWriter {
    /// Reads the marks. If they are unreadable, nothing is known, which is not an error. For `has_reach`, see
    /// [`StoreConfig::log_has_reach`](super::StoreConfig::log_has_reach).
    pub(super) fn read(
        log: &LogConfig,
        has_reach: bool,
        disk: &mut dyn BlockingDisk,
    ) -> MarkWriter {
        let mut is_there = true;
        let mut read = |slot: u64| {
            let (op, file, offset_bytes) = (OpId(0), ShardFile::Marks, slot * SLOT_BYTES as u64);
            let buf = BlockBuf::zeroed(SLOT_BYTES / BLOCK_BYTES);
            let done = disk.carry_out(DiskOp::Read { op, file, offset_bytes, buf });
            let mut buf = done.buf.expect("a read brings its buffer back");
            if done.result.is_err() {
                is_there = false;
                buf.fill(0);
            }
            buf
        };
        let slots = [read(0), read(1)];
        let known = crate::marks::choose([&slots[0], &slots[1]], log.shard, log.log_id);
        let mut marks = known.unwrap_or_else(|| Marks::new(log.shard, log.log_id));
        let has_reach = has_reach && is_there;
        marks.reach = marks.reach.filter(|_| has_reach);
        let [buf, _] = slots;
        MarkWriter {
            log_config: *log,
            marks,
            buf: Some(buf),
            writing: None,
            off: false,
            written_at: Nanos(0),
            files: disk.file_ids(),
            is_final: false,
            has_reach,
            reach_wants: 0,
            has_news: false,
        }
    }

    /// The next marks name a reach of this log's end, which counts when they are durable.
    fn extend_reach(&mut self, end: Lsn) {
        self.marks.reach = self.has_reach.then(|| end.after(reach_bytes(&self.log_config)));
        // Without a reach, too: no slot keeps one of before.
        self.reach_wants = REACH_MARKS;
    }

    /// What is known of the log from outside.
    pub(super) fn seen(&self) -> Seen {
        let durable_lsn = match planted::has(Bug::IgnoreMarks) {
            true => Lsn(0),
            false => self.marks.durable_lsn,
        };
        Seen { incarnation: self.marks.last_life().incarnation, durable_lsn }
    }

    /// The marks as they were read, or as they will be written next.
    pub(super) fn marks(&self) -> &Marks {
        &self.marks
    }

    /// Treats the WAL as marked up to `lsn`, so that no mark is due for it.
    pub(super) fn assume_marked(&mut self, lsn: Lsn) {
        self.marks.durable_lsn = lsn;
    }

    /// Whether a detected rollback is on disk, or cannot be written.
    pub(super) fn is_rollback_persisted(&self) -> bool {
        self.off || (self.is_final && self.writing.is_none())
    }

    /// The write of the next mark.
    fn next(&mut self, durable_lsn: Lsn, op: OpId, durability: Durability) -> Option<DiskOp> {
        let durability = if self.reach_wants > 0 { Durability::Durable } else { durability };
        let mut buf = self.buf.take()?;
        self.has_news = false;
        self.marks.number += 1;
        self.marks.durable_lsn = self.marks.durable_lsn.max(durable_lsn);
        let bytes = self.marks.encode(&mut buf);
        let offset_bytes = self.marks.slot() * SLOT_BYTES as u64;
        self.writing = Some(op);
        Some(DiskOp::Write { op, file: ShardFile::Marks, offset_bytes, buf, bytes, durability })
    }

    /// The reach that counts from now on, if there is a new one.
    fn done(&mut self, done: DiskDone) -> Result<Option<Lsn>, DiskError> {
        self.writing = None;
        self.buf = done.buf;
        if let Err(error) = done.result {
            (self.off, self.buf, self.reach_wants) = (true, None, 0);
            if self.has_reach {
                return Err(error);
            }
            notice::say(format_args!(
                "shard {}: writing the marks file failed ({error}); the shard continues without it, and \
                 may not detect a loss of the WAL's end",
                self.marks.shard
            ));
        }
        if self.reach_wants == 0 {
            return Ok(None);
        }
        self.reach_wants -= 1;
        Ok(self.marks.reach.filter(|_| self.reach_wants == 0))
    }

    /// Ok if a mark is due now, or else when one will be. `replayed_from` is where a recovery would begin: only
    /// a mark beyond it can reveal a lost end.
    fn is_due(
        &self,
        (replayed_from, durable_lsn): (Lsn, Lsn),
        closing: bool,
        now: Nanos,
    ) -> Result<(), Option<Nanos>> {
        let marked = self.marks.durable_lsn;
        if self.buf.is_some() && (self.has_news || self.reach_wants > 0) {
            return Ok(());
        }
        if self.buf.is_none() || durable_lsn <= marked {
            return Err(None);
        }
        // The last byte counts: a segment has been begun when something in it is durable.
        let segment = |lsn: Lsn| self.log_config.segment_of(Lsn(lsn.0.saturating_sub(1)));
        let is_far = durable_lsn.0 - marked.0 >= MARK_BYTES
            || segment(durable_lsn) > segment(marked)
            || (marked <= replayed_from && durable_lsn > replayed_from);
        let due_at = self.written_at + MARK_NANOS;
        if is_far || closing || now >= due_at { Ok(()) } else { Err(Some(due_at)) }
    }

    /// Records the incarnation that a recovery begins, before any WAL write, so that the list of incarnations
    /// has no gaps.
    pub(super) fn begin_incarnation(
        &mut self,
        recovered: &RecoveredLog,
        disk: &mut dyn BlockingDisk,
        now: Nanos,
        groups: &Groups,
        wal: &mut Wal,
    ) -> Result<(), DiskError> {
        let life = Life { incarnation: recovered.point.incarnation, start: recovered.point.lsn };
        self.marks.begin_life(life, recovered.named_incarnation);
        if !self.is_copy() || groups.member_count() == 0 {
            self.accept_files();
        }
        self.marks.forgotten = None;
        self.extend_reach(life.start);
        loop {
            let op = self.next_op();
            let write = self.next(life.start, op, Durability::Durable);
            let done = disk.carry_out(write.expect("nothing is in flight"));
            let reach = self.done(done)?;
            reach.into_iter().for_each(|reach| wal.log_mut().set_reach(reach));
            if self.reach_wants == 0 {
                break;
            }
        }
        self.written_at = now;
        Ok(())
    }

    fn next_op(&self) -> OpId {
        OpId(ops::MARKS | (self.marks.number + 1))
    }

    /// Writes a mark if one is due.
    pub(super) fn step(
        &mut self,
        now: Nanos,
        work: &mut Work,
        wal: &Wal,
        checkpointer: &Checkpointer,
        disk: &mut DiskQueue,
    ) {
        let durable_lsn = wal.log().durable_lsn();
        let (end, ahead) = (wal.log().end_lsn(), reach_bytes(&self.log_config) / 2);
        let is_near = |reach: Lsn| reach < end.after(ahead);
        if self.buf.is_some() && self.reach_wants == 0 && self.marks.reach.is_some_and(is_near) {
            self.extend_reach(end);
        }
        let places = (checkpointer.superblock().log_start.lsn, durable_lsn);
        match self.is_due(places, disk.is_closing(), now) {
            Ok(()) => {
                let op = self.next_op();
                let write = self.next(durable_lsn, op, Durability::Volatile);
                disk.ops_mut().extend(write);
                self.written_at = now;
            }
            Err(due_at) => due_at.into_iter().for_each(|at| work.wake_by(at)),
        }
    }

    pub(super) fn write_done(&mut self, done: DiskDone, wal: &mut Wal, disk: &mut DiskQueue) {
        debug_assert_eq!(self.writing, Some(done.op), "one at a time");
        match self.done(done) {
            Ok(reach) => reach.into_iter().for_each(|reach| wal.log_mut().set_reach(reach)),
            Err(error) => disk.fail(StoreFailure::Marks(error)),
        }
    }

    /// Whether the directory is a file-level copy that has not served yet. Its contents may be stale.
    #[must_use]
    pub fn is_copy(&self) -> bool {
        self.marks.files.differ(&self.files)
    }

    /// Accepts the current files as the shard's own, even if they are a copy.
    pub fn accept_files(&mut self) {
        self.has_news |= self.is_copy();
        self.marks.files = self.files;
    }

    /// Records how far a peer's WAL is durable.
    pub fn remember(&mut self, peer: Peer, seen: Seen) {
        self.has_news |= self.marks.remember(peer, seen);
    }

    /// The peers that have reported a position.
    pub fn peers(&self) -> impl Iterator<Item = Peer> + '_ {
        self.marks.peers.iter().map(|(peer, _)| *peer)
    }

    /// The last position that the peer reported.
    #[must_use]
    pub fn remembered(&self, peer: Peer) -> Seen {
        self.marks.remembered(peer).unwrap_or_default()
    }

    /// See [`Store::compare_with`](crate::store::Store::compare_with).
    pub(super) fn compare_with(&mut self, by: Peer, seen: Seen, wal: &Wal, disk: &mut DiskQueue) {
        let forgets = !planted::has(Bug::IgnoreObservers);
        if forgets && self.marks.has_forgotten(seen, wal.log().durable_lsn()) {
            self.marks.forgotten = Some(seen);
            disk.fail(StoreFailure::Forgotten { by, seen });
        }
    }

    /// Records a detected rollback, so that no later start takes part with the old members.
    pub(super) fn persist_rollback(&mut self, wal: &Wal, disk: &mut DiskQueue) {
        if matches!(disk.failure(), Some(StoreFailure::Forgotten { .. }))
            && self.marks.forgotten.is_some()
            && self.buf.is_some()
            && !self.is_final
        {
            self.is_final = true;
            let (op, durable_lsn) = (self.next_op(), wal.log().durable_lsn());
            disk.ops_mut().extend(self.next(durable_lsn, op, Durability::Durable));
        }
    }

    /// Whether a closed log has its last mark, or never will.
    pub(super) fn is_marked(&self, wal: &Wal) -> bool {
        self.off || (self.writing.is_none() && self.marks.durable_lsn >= wal.log().durable_lsn())
    }
}

/// How far beyond its end a log may go: a quarter of what it holds, more if it takes few records.
fn reach_bytes(log: &LogConfig) -> u64 {
    let largest = 4 * log.largest_batch_bytes();
    REACH_BYTES.min(log.capacity_bytes() / 4).max(largest).next_multiple_of(BLOCK_BYTES as u64)
}

/// Describes a WAL that is intact, but older than the position that a peer has seen.
pub(super) fn forgotten(recovered: &RecoveredLog, seen: Seen) -> LogDamage {
    let LogPoint { lsn, incarnation, .. } = recovered.point;
    let durable_lsn = seen.durable_lsn.max(lsn);
    LogDamage {
        lsn,
        durable_lsn,
        known_by: KnownBy::Peers,
        bad: BadBatch::Position { expected: durable_lsn.0, found: lsn.0 },
        next_good_lsn: None,
        incarnation: seen.incarnation.max(incarnation),
    }
}
