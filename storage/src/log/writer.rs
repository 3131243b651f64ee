//! The WAL writer: collects records into batches, submits the batches, and acknowledges them in order.
//!
//! ```text
//!  append ─> open batch ─(full)─> ready ─┐
//!                └──────(end of turn)────┴─seal─> in flight (at most in_flight_max) ─done─> durable_lsn
//!                                                     │                               │
//!                                   DiskOp::Write{buf}┘         pool of buffers <─────┘
//! ```
//!
//! A store drives the writer as follows:
//!
//! 1. It calls [`LogWriter::append`] for each record of a turn. If an action must wait until the record is durable, the
//!    store queues that action under the returned position.
//!
//! 2. It calls [`LogWriter::seal`] once at the end of the turn.
//!
//! 3. It calls [`LogWriter::done`] for each completed disk write. The actions that are queued under positions below
//!    [`LogWriter::durable_lsn`] may then proceed.
//!
//! 4. If a turn was idle and [`LogWriter::needs_marker`] is true, the store waits a few milliseconds, and then calls
//!    [`LogWriter::marker`]. A *marker* is a batch without records, which proves that the batches before it are
//!    durable.
//!
//! The writer's memory is bounded. It has a pool of buffers for ordinary batches, a few one-block buffers for batches
//! without records, and at most two buffers for large records. When no suitable buffer is free, an append fails with
//! [`AppendError::Busy`] and changes nothing.
//!
//! **Rule (failed write or flush).** The first failed write is final. The writer then accepts and submits nothing, and
//! its `durable_lsn` does not advance, even for batches whose writes succeed later. Recovery determines what is on the
//! disk.

use std::collections::VecDeque;

use forebay_core::ids::Lsn;

use super::format::{
    BATCH_HEADER_BYTES, BatchHeader, BatchKind, RecordHeader, batch_bytes_for, encode_record,
    record_bytes, sum_record,
};
use super::{BLOCK, LogConfig, LogPoint, OpIds, RecoveredLog};
use crate::block::{BlockBuf, DiskDone, DiskOp, Durability, OpId, ShardFile};
use crate::prefetch::touch_for_write;

/// The most batches with one large record each that may be queued or in flight.
const LARGE_BUFFERS_MAX: usize = 2;
/// The number of bytes after the open batch's last record that are prefetched into the CPU cache, because the next
/// record will be written there.
const TOUCHED_BYTES: usize = 320;

/// Why a record was not appended. Nothing changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AppendError {
    /// The circular WAL is full of records that are still needed. The caller rejects the write, and hastens the
    /// checkpoint.
    #[error("the log is full: {needed_bytes} bytes needed, {free_bytes} free")]
    Full {
        /// The WAL space needed up to the end of the batch that would hold the record.
        needed_bytes: u64,
        /// The free space that this caller may use.
        free_bytes: u64,
    },
    /// Every buffer is full or in flight, or the [write limit](LogWriter::set_reach) is about to be raised. The caller
    /// calls [`LogWriter::seal`], and appends again after the next completion.
    #[error("all log buffers are in use, with {in_flight} batches in flight")]
    Busy {
        /// Batches that the device has not finished.
        in_flight: usize,
    },
    /// The record is longer than the configured limit. The caller rejects the write.
    #[error("a record of {bytes} bytes exceeds the log's limit of {max}")]
    TooLarge {
        /// The size of the record's payload.
        bytes: u64,
        /// The configured limit.
        max: u64,
    },
    /// An earlier write has failed: see [`LogFailed`].
    #[error(transparent)]
    Failed(#[from] LogFailed),
}

/// A WAL write has failed, and the WAL is closed permanently. Every group on the shard steps down, and the shard serves
/// nothing until it has recovered from the disk. The write must not be retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "writing the WAL at lsn {lsn} failed: {}; check the device", std::io::Error::from_raw_os_error(*errno)
)]
pub struct LogFailed {
    /// The position of the batch whose write failed.
    pub lsn: Lsn,
    /// The operating system's error number.
    pub errno: i32,
}

/// The WAL's counters since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogStats {
    /// Records appended.
    pub records: u64,
    /// The total size of the records' payloads.
    pub payload_bytes: u64,
    /// The number of batches submitted. This includes the two kinds without records: markers, which prove that earlier
    /// batches are durable, and batches that fill the unused rest of a WAL segment.
    pub batches: u64,
    /// The total size of all batches written. Divided by `payload_bytes`, this is the WAL's write amplification.
    pub written_bytes: u64,
    /// Appends refused because no buffer was free.
    pub busy: u64,
    /// Appends refused because the WAL was full.
    pub full: u64,
}

/// A segment (a fixed-size part of the WAL) that is completely written, with the information needed to verify it. The
/// segment will not change before it is trimmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SealedSegment {
    /// The segment's number: `lsn / segment_bytes`.
    pub number: u64,
    /// The start of the segment's first batch. Each batch carries the checksum of the batch before it, and a verifier
    /// follows that chain from this point.
    pub start: LogPoint,
    /// The position and checksum at which the segment's chain of batches must end, if the segment is intact.
    pub end: LogPoint,
}

/// The pool that a batch's buffer comes from and returns to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pool {
    Batch,
    Block,
    Large,
}

/// The position and the buffer that a new batch would get.
struct BatchPlan {
    batch_bytes: usize,
    here: Lsn,
    segment_end: Lsn,
    skip: bool,
    lsn: Lsn,
    pool: Pool,
}

#[derive(Debug)]
struct Pending {
    header: BatchHeader,
    buf: BlockBuf,
    pool: Pool,
    /// Bytes of `buf` in use.
    used: usize,
    /// The offset in `buf` of the last record, if that record has no checksum yet. Otherwise it equals `used`.
    unsummed: usize,
    /// The number of bytes of `buf` that the batch may use. This is less than the buffer's size if the WAL segment ends
    /// first, because a batch never spans two segments.
    room: usize,
}

#[derive(Debug)]
struct InFlight {
    op: OpId,
    lsn: Lsn,
    /// The WAL position after this batch, together with the batch's checksum. This value becomes the end of the WAL's
    /// durable part once this batch and all earlier batches are durable.
    after: LogPoint,
    pool: Pool,
    finished: bool,
}

impl Pending {
    /// Computes the checksum of the last record, if it has none yet. This is delayed until the next record is appended,
    /// because reading bytes that were just written stalls the CPU until their cache lines are loaded. That stall was
    /// measured at 60 of the 950 ns that a Put of 100 bytes cost.
    #[inline]
    fn sum_last(&mut self) {
        if self.unsummed < self.used {
            let record = &mut self.buf[self.unsummed..self.used];
            self.header.records_checksum = sum_record(record, self.header.records_checksum);
            self.unsummed = self.used;
        }
    }
}

/// The writing end of a shard's WAL.
#[derive(Debug)]
pub struct LogWriter {
    config: LogConfig,
    ops: OpIds,
    incarnation: u64,
    /// The position below which records are no longer needed.
    trim_lsn: Lsn,
    /// The write limit: nothing is written at or after this position, so recovery searches no further.
    reach: Lsn,
    /// The start of the next batch to submit, with the checksum of the batch before it.
    submitted: LogPoint,
    durable: LogPoint,
    /// The end of the last closed batch, whether it is submitted or only ready.
    closed_lsn: Lsn,
    open: Option<Pending>,
    ready: VecDeque<Pending>,
    in_flight: VecDeque<InFlight>,
    batch_buffers: Vec<BlockBuf>,
    block_buffers: Vec<BlockBuf>,
    large_buffers: usize,
    /// The start of each segment, oldest first, including the one being written.
    segments: VecDeque<LogPoint>,
    /// Whether the last submitted batch was a *marker*, or no batch was ever written. A marker is a batch without
    /// records, which proves that the batches before it are durable.
    marked: bool,
    failed: Option<LogFailed>,
    stats: LogStats,
}

impl LogWriter {
    /// Creates a writer that continues where recovery ended. Everything below `trim_lsn` may be overwritten.
    ///
    /// The ids of this writer's disk operations are derived from `op_base`, so that their completions can be recognized
    /// (see [`LogWriter::owns`]). The caller supplies [`LogConfig::buffers_wanted`] buffers of
    /// [`LogConfig::batch_bytes_max`] bytes each, and may have registered them with its io_uring.
    #[must_use]
    pub fn new(
        config: LogConfig,
        recovered: &RecoveredLog,
        trim_lsn: Lsn,
        op_base: u64,
        buffers: Vec<BlockBuf>,
    ) -> LogWriter {
        config.validate().expect("a log's configuration is validated when it is read");
        assert!(!buffers.is_empty(), "a log needs buffers");
        for buf in &buffers {
            assert_eq!(buf.len(), config.batch_bytes_max as usize);
        }
        let point = recovered.point;
        assert!(trim_lsn <= point.lsn && point.lsn.0 - trim_lsn.0 <= config.capacity_bytes());
        let mut segments: VecDeque<LogPoint> =
            VecDeque::with_capacity(config.segments as usize + 2);
        segments.extend(recovered.segments.iter());
        let starts_here = point.lsn.0.is_multiple_of(config.segment_bytes);
        if starts_here && segments.back().is_none_or(|start| start.lsn < point.lsn) {
            segments.push_back(point);
        }
        let blocks = config.in_flight_max as usize + 1;
        LogWriter {
            config,
            ops: OpIds::new(op_base),
            incarnation: point.incarnation,
            trim_lsn,
            reach: Lsn(u64::MAX),
            submitted: point,
            durable: point,
            closed_lsn: point.lsn,
            open: None,
            ready: VecDeque::with_capacity(buffers.len() + blocks + LARGE_BUFFERS_MAX),
            in_flight: VecDeque::with_capacity(config.in_flight_max as usize),
            batch_buffers: buffers,
            block_buffers: (0..blocks).map(|_| BlockBuf::zeroed(1)).collect(),
            large_buffers: 0,
            segments,
            marked: recovered.ends_with_marker,
            failed: None,
            stats: LogStats::default(),
        }
    }

    /// Copies a record, whose payload is given in parts, into the open batch. The record is durable when
    /// [`LogWriter::durable_lsn`] is above the returned position. Positions only grow.
    #[inline]
    pub fn append(&mut self, record: &RecordHeader, parts: &[&[u8]]) -> Result<Lsn, AppendError> {
        self.append_below(self.client_limit(), record, parts)
    }

    /// Like [`LogWriter::append`], but may use the WAL's reserve, which clients' records cannot use. The compactor
    /// copies old entries to the WAL's head with this method, so that a WAL full of clients' records can still be
    /// emptied.
    pub fn append_reserved(
        &mut self,
        record: &RecordHeader,
        parts: &[&[u8]],
    ) -> Result<Lsn, AppendError> {
        self.append_below(self.limit(), record, parts)
    }

    /// Like [`LogWriter::append_reserved`], which may use the WAL space that is reserved from clients' records, but
    /// leaves the last `kept_bytes` of that reserve free.
    pub fn append_keeping(
        &mut self,
        kept_bytes: u64,
        record: &RecordHeader,
        parts: &[&[u8]],
    ) -> Result<Lsn, AppendError> {
        assert!(kept_bytes <= self.config.reserve_bytes);
        self.append_below(Lsn(self.limit().0.saturating_sub(kept_bytes)), record, parts)
    }

    /// Checks whether [`LogWriter::append`] would accept a record with this payload size now.
    #[inline]
    pub fn check_room(&self, payload_bytes: usize) -> Result<(), AppendError> {
        if let Some(failed) = self.failed {
            return Err(failed.into());
        }
        let limit = self.client_limit();
        let bytes = record_bytes(payload_bytes);
        if let Some(open) = &self.open
            && open.used + bytes <= open.room
        {
            let end = open.header.lsn.after(padded(open.used + bytes));
            return if end > limit { Err(self.full(end, limit)) } else { Ok(()) };
        }
        self.check_batch(bytes, limit).map(|_| ())
    }

    #[inline]
    fn append_below(
        &mut self,
        limit: Lsn,
        record: &RecordHeader,
        parts: &[&[u8]],
    ) -> Result<Lsn, AppendError> {
        assert!(record.kind.0 != 0, "kind 0 names no record");
        if let Some(failed) = self.failed {
            return Err(failed.into());
        }
        let payload_bytes = parts.iter().map(|part| part.len()).sum::<usize>();
        if payload_bytes > self.config.record_bytes_max as usize {
            let (bytes, max) = (payload_bytes as u64, self.config.record_bytes_max.into());
            return Err(AppendError::TooLarge { bytes, max });
        }
        let payload_bytes = payload_bytes + record.origin_bytes();
        let bytes = record_bytes(payload_bytes);
        let fits = match &self.open {
            Some(open) if open.used + bytes <= open.room => {
                let end = open.header.lsn.after(padded(open.used + bytes));
                if end > limit {
                    self.stats.full += 1;
                    return Err(self.full(end, limit));
                }
                true
            }
            _ => false,
        };
        if !fits {
            self.open_batch(bytes, limit)?;
        }
        let open = self.open.as_mut().expect("a batch is open");
        let lsn = open.header.lsn.after(open.used as u64);
        let to = &mut open.buf[open.used..open.used + bytes];
        encode_record(to, record, parts, payload_bytes);
        open.sum_last();
        open.header.record_count += 1;
        open.used += bytes;
        let next = open.used..open.room.min(open.used + TOUCHED_BYTES);
        touch_for_write(&open.buf[next]);
        self.stats.records += 1;
        self.stats.payload_bytes += payload_bytes as u64;
        Ok(lsn)
    }

    /// Closes the open batch, and opens a new one with space for a record of `bytes`. If the rest of the current
    /// segment is too short, the new batch starts in the next segment. On an error, nothing has changed.
    #[cold]
    fn open_batch(&mut self, bytes: usize, limit: Lsn) -> Result<(), AppendError> {
        let plan = self.check_batch(bytes, limit).inspect_err(|refused| match refused {
            AppendError::Full { .. } => self.stats.full += 1,
            _ => self.stats.busy += 1,
        });
        let BatchPlan { batch_bytes, here, segment_end, skip, lsn, pool } = plan?;

        self.close_batch();
        if skip {
            let seal = self.empty_batch(BatchKind::Seal, segment_end.0 - here.0);
            self.closed_lsn = seal.header.next_lsn();
            self.ready.push_back(seal);
        }
        let buf = match pool {
            Pool::Large => {
                self.large_buffers += 1;
                BlockBuf::zeroed(batch_bytes / BLOCK as usize)
            }
            _ => self.batch_buffers.pop().expect("a free buffer was seen"),
        };
        let header = self.header(BatchKind::Data, 0);
        let left = self.config.segment_end(lsn).min(self.reach).0 - lsn.0;
        let room = buf.len().min(usize::try_from(left).unwrap_or(usize::MAX));
        assert!(header.lsn == lsn && room >= batch_bytes);
        self.open = Some(Pending {
            header,
            buf,
            pool,
            used: BATCH_HEADER_BYTES,
            unsummed: BATCH_HEADER_BYTES,
            room,
        });
        Ok(())
    }

    /// Plans a new batch for a record of `bytes`. Fails if there is no space or no buffer for it.
    fn check_batch(&self, bytes: usize, limit: Lsn) -> Result<BatchPlan, AppendError> {
        let batch_bytes = batch_bytes_for(bytes);
        let here = self.end_lsn();
        let segment_end = self.config.segment_end(here);
        let skip = here.after(batch_bytes as u64) > segment_end;
        let lsn = if skip { segment_end } else { here };
        let end = lsn.after(batch_bytes as u64);
        if end > limit {
            return Err(self.full(end, limit));
        }
        let large = batch_bytes > self.config.batch_bytes_max as usize;
        let pool = if large { Pool::Large } else { Pool::Batch };
        let buffer_free = match pool {
            Pool::Large => self.large_buffers < LARGE_BUFFERS_MAX,
            _ => !self.batch_buffers.is_empty(),
        };
        if !buffer_free || end > self.reach || skip && self.block_buffers.is_empty() {
            return Err(AppendError::Busy { in_flight: self.in_flight.len() });
        }
        Ok(BatchPlan { batch_bytes, here, segment_end, skip, lsn, pool })
    }

    /// Closes the open batch, if there is one: pads its last block with zeros, and queues it for submission.
    fn close_batch(&mut self) {
        let Some(mut open) = self.open.take() else { return };
        assert!(open.header.record_count > 0, "a batch is opened for a record");
        open.sum_last();
        let written = padded(open.used) as usize;
        open.buf[open.used..written].fill(0);
        open.header.payload_bytes = (open.used - BATCH_HEADER_BYTES) as u32;
        open.header.batch_bytes = written as u32;
        self.closed_lsn = open.header.next_lsn();
        self.ready.push_back(open);
    }

    /// A batch of one block without records.
    fn empty_batch(&mut self, kind: BatchKind, batch_bytes: u64) -> Pending {
        let mut buf = self.block_buffers.pop().expect("a free block was seen");
        buf.fill(0);
        let batch_bytes = u32::try_from(batch_bytes).expect("a segment is at most 1 GiB");
        let header = self.header(kind, batch_bytes);
        Pending {
            header,
            buf,
            pool: Pool::Block,
            used: BATCH_HEADER_BYTES,
            unsummed: BATCH_HEADER_BYTES,
            room: BLOCK as usize,
        }
    }

    /// Builds the header for the next batch, which follows the last closed batch. Some fields are known only when the
    /// batch is submitted, and are filled in at that time.
    fn header(&self, kind: BatchKind, batch_bytes: u32) -> BatchHeader {
        let mut header = BatchHeader {
            shard: self.config.shard,
            log_id: self.config.log_id,
            incarnation: self.incarnation,
            segment: self.config.segment_of(self.closed_lsn),
            lsn: self.closed_lsn,
            durable_lsn: Lsn(0),
            batch_bytes,
            payload_bytes: 0,
            record_count: 0,
            records_checksum: 0,
            previous_checksum: 0,
            kind,
        };
        header.records_checksum = header.identity_checksum();
        header
    }

    /// Submits waiting batches to the disk, until the limit on batches in flight is reached. The store calls this once
    /// at the end of every turn, including turns that only brought completions.
    pub fn seal(&mut self, out: &mut Vec<DiskOp>) {
        if self.failed.is_some() {
            return;
        }
        while self.in_flight.len() < self.config.in_flight_max as usize {
            if self.ready.is_empty() {
                self.close_batch();
            }
            let Some(batch) = self.ready.pop_front() else { return };
            out.push(self.submit(batch));
        }
    }

    fn submit(&mut self, mut batch: Pending) -> DiskOp {
        let header = &mut batch.header;
        assert_eq!(header.lsn, self.submitted.lsn, "batches are submitted in order");
        header.durable_lsn = self.durable.lsn;
        header.previous_checksum = self.submitted.previous_checksum;
        let to = batch.buf.first_chunk_mut().expect("a buffer holds a batch header");
        let checksum = header.encode(to);
        let next = header.next_lsn();
        assert!(next <= self.limit(), "needed space is never overwritten");
        assert!(next <= self.reach, "recovery looks no farther");
        assert!(next <= self.config.segment_end(header.lsn), "a batch stays in its segment");
        self.submitted =
            LogPoint { lsn: next, previous_checksum: checksum, incarnation: self.incarnation };
        if next.0.is_multiple_of(self.config.segment_bytes) {
            self.segments.push_back(self.submitted);
        }
        while self.segments.front().is_some_and(|start| !self.still_holds(start.lsn)) {
            self.segments.pop_front();
        }
        self.marked = header.kind == BatchKind::Marker;
        let bytes = header.written_bytes();
        self.stats.batches += 1;
        self.stats.written_bytes += bytes as u64;
        let op = self.ops.issue();
        let (lsn, pool) = (header.lsn, batch.pool);
        self.in_flight.push_back(InFlight {
            op,
            lsn,
            after: self.submitted,
            pool,
            finished: false,
        });
        DiskOp::Write {
            op,
            file: ShardFile::Log,
            offset_bytes: self.config.offset_bytes(lsn),
            buf: batch.buf,
            bytes,
            durability: Durability::Durable,
        }
    }

    /// Handles the completion of one of this writer's writes, and returns the durable position.
    pub fn done(&mut self, done: DiskDone) -> Result<Lsn, LogFailed> {
        let at = self.in_flight.iter().position(|batch| batch.op == done.op);
        let at = at.expect("a completion belongs to a batch in flight");
        let batch = &mut self.in_flight[at];
        assert!(!batch.finished, "a batch completes once");
        batch.finished = true;
        let buf = done.buf.expect("a write returns its buffer");
        match batch.pool {
            Pool::Batch => self.batch_buffers.push(buf),
            Pool::Block => self.block_buffers.push(buf),
            Pool::Large => self.large_buffers -= 1,
        }
        if let (Err(error), None) = (done.result, self.failed) {
            self.failed = Some(LogFailed { lsn: batch.lsn, errno: error.errno });
        }
        if let Some(failed) = self.failed {
            return Err(failed);
        }
        while self.in_flight.front().is_some_and(|batch| batch.finished) {
            let batch = self.in_flight.pop_front().expect("there is a front");
            assert!(batch.after.lsn > self.durable.lsn, "durable_lsn only grows");
            self.durable = batch.after;
        }
        Ok(self.durable.lsn)
    }

    /// Whether a *marker* batch is needed, which has no records and proves that the batches before it are durable.
    /// Without a marker, recovery would mistake corruption of the last batch for a write that a crash has torn. The
    /// store writes the marker when the shard stays idle, or before it closes.
    #[must_use]
    pub fn needs_marker(&self) -> bool {
        self.failed.is_none() && self.is_idle() && !self.marked
    }

    /// Submits a marker batch, if one is needed and there is space for it. Returns whether it did.
    pub fn marker(&mut self, out: &mut Vec<DiskOp>) -> bool {
        let room = self.end_lsn().after(BLOCK) <= self.limit().min(self.reach);
        if !self.needs_marker() || !room || self.block_buffers.is_empty() {
            return false;
        }
        let marker = self.empty_batch(BatchKind::Marker, BLOCK);
        self.closed_lsn = marker.header.next_lsn();
        out.push(self.submit(marker));
        true
    }

    /// Whether no batch is open, queued or in flight.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.open.is_none() && self.ready.is_empty() && self.in_flight.is_empty()
    }

    /// Sets the *reach*, a write limit: nothing is written at or after this position until a higher reach is set.
    /// Recovery searches the WAL only up to the reach, so the caller must first persist the new value where recovery
    /// reads it ([`crate::marks`]). Without a reach, recovery searches the whole WAL.
    pub fn set_reach(&mut self, reach: Lsn) {
        assert!(reach >= self.end_lsn(), "what is written stays within reach");
        self.reach = reach;
    }

    /// Frees the WAL's space below `lsn`. The caller must ensure that no checkpoint from which recovery could still
    /// start needs the records there.
    pub fn trim_to(&mut self, lsn: Lsn) {
        assert!(lsn >= self.trim_lsn, "trimming goes forward");
        assert!(lsn <= self.durable.lsn, "what is not durable is needed");
        self.trim_lsn = lsn;
    }

    /// The WAL segments that are completely durable, oldest first, for the background verifier. A segment stays on the
    /// disk, even if it is trimmed, until the circular WAL overwrites it: see [`LogWriter::still_holds`]. Segments
    /// before the position at which the last recovery began to read are not listed.
    pub fn sealed_segments(&self) -> impl Iterator<Item = SealedSegment> + '_ {
        let starts = self.segments.iter().zip(self.segments.iter().skip(1));
        starts.filter(|(_, end)| end.lsn <= self.durable.lsn).map(|(start, end)| SealedSegment {
            number: self.config.segment_of(start.lsn),
            start: *start,
            end: *end,
        })
    }

    /// Whether the bytes from `lsn` on have not been overwritten by a newer submitted batch. A background reader that
    /// finds a checksum mismatch calls this after its read. The mismatch is corruption only if the result is still
    /// true.
    #[must_use]
    pub fn still_holds(&self, lsn: Lsn) -> bool {
        self.submitted.lsn.0 <= lsn.0 + self.config.capacity_bytes()
    }

    /// Whether a disk operation is this writer's, according to the `op_base` that it was created with.
    #[must_use]
    pub fn owns(&self, op: OpId) -> bool {
        self.ops.owns(op)
    }

    /// The position below which every record is durable.
    #[must_use]
    pub fn durable_lsn(&self) -> Lsn {
        self.durable.lsn
    }

    /// The end of the durable part of the WAL, with the checksum needed to read on from there. A checkpoint that
    /// contains all durable records stores this point in its superblock, and recovery starts to read the WAL at it.
    #[must_use]
    pub fn durable_point(&self) -> LogPoint {
        LogPoint { incarnation: self.incarnation, ..self.durable }
    }

    /// The WAL position after everything that was appended so far, including padding.
    #[must_use]
    pub fn end_lsn(&self) -> Lsn {
        match &self.open {
            Some(open) => open.header.lsn.after(padded(open.used)),
            None => self.closed_lsn,
        }
    }

    /// The start of the open batch, which holds the newest record. If no batch is open, the end of the last closed
    /// batch.
    #[must_use]
    pub fn batch_lsn(&self) -> Lsn {
        self.open.as_ref().map_or(self.closed_lsn, |open| open.header.lsn)
    }

    /// Bytes that may still be appended with [`LogWriter::append_reserved`].
    #[must_use]
    pub fn reserved_bytes(&self) -> u64 {
        self.limit().0.saturating_sub(self.end_lsn().0)
    }

    /// The position below which the WAL may be overwritten.
    #[must_use]
    pub fn trim_lsn(&self) -> Lsn {
        self.trim_lsn
    }

    /// The bytes of WAL space that clients' records may still use, for admission control. Records can use more space
    /// than their own size: if a batch does not fit into the current WAL segment, the rest of that segment is skipped,
    /// which wastes up to the size of one batch.
    #[must_use]
    pub fn free_bytes(&self) -> u64 {
        self.client_limit().0.saturating_sub(self.end_lsn().0)
    }

    /// The number of batches that the device has not finished.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.in_flight.iter().filter(|batch| !batch.finished).count()
    }

    /// The bytes that are appended, but not submitted yet.
    #[must_use]
    pub fn waiting_bytes(&self) -> u64 {
        self.end_lsn().0 - self.submitted.lsn.0
    }

    /// The incarnation that this writer puts into its batches' headers. The *incarnation* is the WAL's restart counter,
    /// which crash recovery increments.
    #[must_use]
    pub fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// The WAL's geometry and limits.
    #[must_use]
    pub fn config(&self) -> &LogConfig {
        &self.config
    }

    /// The failure that closed the log, if one did.
    #[must_use]
    pub fn failed(&self) -> Option<LogFailed> {
        self.failed
    }

    /// The WAL's counters since it was opened.
    #[must_use]
    pub fn stats(&self) -> LogStats {
        self.stats
    }

    /// The first position that may not be written. The WAL is circular, so the limit lies just before the oldest needed
    /// record. One block between them stays free for the [`opening`](super::opening) block that the next recovery
    /// writes.
    fn limit(&self) -> Lsn {
        self.trim_lsn.after(self.config.capacity_bytes() - BLOCK)
    }

    fn client_limit(&self) -> Lsn {
        self.trim_lsn.after(self.config.client_bytes()).min(self.limit())
    }

    #[cold]
    fn full(&self, end: Lsn, limit: Lsn) -> AppendError {
        let here = self.end_lsn();
        AppendError::Full {
            needed_bytes: end.0 - here.0,
            free_bytes: limit.0.saturating_sub(here.0),
        }
    }
}

fn padded(bytes: usize) -> u64 {
    bytes.next_multiple_of(BLOCK as usize) as u64
}
