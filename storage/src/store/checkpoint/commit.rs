//! The write side of a checkpoint: pages, bitmaps, flush and superblock, in that order.
//!
//! The [parent module](super) states the rules that this order keeps.

use forebay_core::ids::Lsn;
use forebay_core::planted::{self, Bug};
use forebay_core::time::Nanos;

use crate::block::{BLOCK_BYTES, BlockBuf, DiskDone, DiskOp, Durability, OpId, ShardFile};
use crate::log::{LogConfig, LogPoint};
use crate::space::SpaceRoot;
use crate::store::disk_queue::DiskQueue;
use crate::store::{Groups, PageStore, StoreFailure, Wal, Work};
use crate::superblock::{LogGeometry, Superblock};
use crate::tree::TreeRef;

/// Page writes in flight while nothing is urgent: the log shares the device.
const PAGE_WRITES_MAX: usize = 4;
/// Their bytes, in writes of the largest size. A write of the log or a client's read may have to wait for all of them.
const WHOLE_WRITES_MAX: usize = 2;

/// How many page writes may be in flight.
#[derive(Clone, Copy, Debug)]
pub(super) enum Depth {
    Few,
    /// Any number of small writes, with the bytes of a few whole ones. More would not speed up a busy device, but delay
    /// the log and clients' reads.
    FewBytes,
    Unbounded,
}

impl Depth {
    fn has_room(self, writes: usize, pages: &PageStore) -> bool {
        let has_few_bytes = pages.cache().whole_writes_in_flight() < WHOLE_WRITES_MAX;
        match self {
            Depth::Few => has_few_bytes && writes < PAGE_WRITES_MAX,
            Depth::FewBytes => has_few_bytes,
            Depth::Unbounded => true,
        }
    }
}

/// What a commit waits for.
#[derive(Debug)]
pub(super) enum Step {
    Idle,
    /// The bitmaps' writes. There is no root until the last bitmap is encoded.
    Sealing {
        writes_left: usize,
        root: Option<SpaceRoot>,
    },
    Flushing {
        op: OpId,
        root: SpaceRoot,
    },
    /// The WAL, up to `required_lsn`.
    Logging {
        root: SpaceRoot,
    },
    Superblock {
        op: OpId,
        superblock: Superblock,
    },
}

/// Writes a checkpoint to the disk.
pub(super) struct Committer {
    node_id: u128,
    log: LogConfig,
    /// The newest durable one.
    pub(super) superblock: Superblock,
    pub(super) step: Step,
    catalog: TreeRef,
    point: LogPoint,
    /// The oldest entry that a member needs, at most the point.
    history_start: Lsn,
    /// The WAL must be durable up to here before the superblock is written.
    required_lsn: Lsn,
    pub(super) written_bytes: u64,
    /// Page writes in flight.
    pub(super) page_writes: usize,
}

impl Committer {
    pub(super) fn new(node_id: u128, log: LogConfig, superblock: Superblock) -> Committer {
        Committer {
            node_id,
            log,
            superblock,
            step: Step::Idle,
            catalog: superblock.catalog,
            point: LogPoint::default(),
            history_start: Lsn(0),
            required_lsn: Lsn(0),
            written_bytes: 0,
            page_writes: 0,
        }
    }

    /// Fixes the start of the WAL that this checkpoint needs.
    pub(super) fn freeze_history(&mut self, groups: &Groups, wal: &Wal) {
        let point = wal.log().durable_point();
        self.point = point;
        // This includes members whose drop is not durable yet.
        let kept = groups.iter().filter(|(_, state)| !state.drop_chosen);
        let members = kept.filter_map(|(_, state)| state.member.as_ref());
        let oldest = members.filter_map(|member| member.oldest_needed()).min();
        self.history_start = oldest.map_or(point.lsn, |oldest| oldest.min(point.lsn));
        let needs_log = groups.member_count() > 0 || oldest.is_some();
        self.required_lsn = if needs_log { wal.log().end_lsn() } else { Lsn(0) };
    }

    /// An empty checkpoint needs the same WAL as the previous one.
    pub(super) fn keep_history(&mut self) {
        self.point = self.superblock.log_start;
        self.history_start = self.superblock.history_start();
        self.required_lsn = Lsn(0);
    }

    /// Starts page writes until `depth` is reached or `bytes_max` were started. While the merge still produces
    /// pages and the device is busy, it waits for adjacent pages to fill a write.
    pub(super) fn write_pages(
        &mut self,
        depth: Depth,
        bytes_max: u64,
        more_to_come: bool,
        pages: &mut PageStore,
        disk: &mut DiskQueue,
    ) {
        let end_bytes = self.written_bytes.saturating_add(bytes_max);
        while depth.has_room(self.page_writes, pages) && self.written_bytes < end_bytes {
            let may_wait = more_to_come && !pages.cache().is_half_dirty();
            if may_wait && self.page_writes > 0 && !pages.cache().has_whole_write() {
                return;
            }
            let op = disk.next_op();
            let Some(write) = pages.cache_mut().next_write(op) else { return };
            if let DiskOp::Write { bytes, .. } = &write {
                self.written_bytes += *bytes as u64;
            }
            self.page_writes += 1;
            disk.push(write);
        }
    }

    /// Begins the commit. Every page must be written.
    pub(super) fn begin(&mut self, catalog: TreeRef) {
        self.catalog = catalog;
        self.step = Step::Sealing { writes_left: 0, root: None };
    }

    /// Writes the bitmaps, one slice at a time. The flush and the superblock follow.
    pub(super) fn advance(
        &mut self,
        work: &mut Work,
        wal: &Wal,
        pages: &mut PageStore,
        disk: &mut DiskQueue,
    ) {
        match self.step {
            Step::Logging { root } => return self.write_superblock_when_logged(root, wal, disk),
            Step::Sealing { writes_left: 0, root: None } => {}
            _ => return,
        }
        let mut writes = Vec::new();
        let root =
            pages.space_mut().seal_slice(|| disk.next_op(), || BlockBuf::zeroed(1), &mut writes);
        work.run_again |= root.is_none() && writes.is_empty();
        self.written_bytes += (writes.len() * BLOCK_BYTES) as u64;
        self.step = Step::Sealing { writes_left: writes.len(), root };
        disk.ops_mut().append(&mut writes);
        self.flush_when_sealed(wal, disk);
    }

    fn flush_when_sealed(&mut self, wal: &Wal, disk: &mut DiskQueue) {
        if let Step::Sealing { writes_left: 0, root: Some(root) } = self.step {
            if planted::has(Bug::SkipPageFlush) {
                return self.write_superblock_when_logged(root, wal, disk);
            }
            let op = disk.next_op();
            disk.push(DiskOp::Flush { op, file: ShardFile::Pages });
            self.step = Step::Flushing { op, root };
        }
    }

    /// Takes the completion of one of its operations. Returns the superblock if that is now durable.
    pub(super) fn disk_done(
        &mut self,
        done: DiskDone,
        now: Nanos,
        wal: &Wal,
        pages: &mut PageStore,
        disk: &mut DiskQueue,
    ) -> Option<Superblock> {
        if disk.has_failed() {
            // The store has failed: only return the buffer.
            if pages.cache().owns_write(done.op) {
                let _ = pages.cache_mut().finish_write(done);
            }
            return None;
        }
        if pages.owns_growth(done.op) {
            pages.growth_done(done.result, now);
            return None;
        }
        if pages.cache().owns_write(done.op) {
            self.page_writes -= 1;
            if let Err(error) = pages.cache_mut().finish_write(done) {
                disk.fail(StoreFailure::Checkpoint(error));
            }
            return None;
        }
        if let Err(error) = done.result {
            disk.fail(StoreFailure::Checkpoint(error));
            return None;
        }
        match self.step {
            Step::Sealing { writes_left, root } => {
                self.step = Step::Sealing { writes_left: writes_left - 1, root };
                self.flush_when_sealed(wal, disk);
            }
            Step::Flushing { op, root } if op == done.op => {
                self.write_superblock_when_logged(root, wal, disk);
            }
            Step::Superblock { op, superblock } if op == done.op => return Some(superblock),
            ref step => unreachable!("{:?} ends in {step:?}", done.op),
        }
        None
    }

    fn write_superblock_when_logged(&mut self, root: SpaceRoot, wal: &Wal, disk: &mut DiskQueue) {
        let is_logged = wal.log().durable_lsn() >= self.required_lsn;
        if !is_logged && !planted::has(Bug::SuperblockBeforeLog) {
            self.step = Step::Logging { root };
        } else {
            self.write_superblock(root, wal, disk);
        }
    }

    fn write_superblock(&mut self, root: SpaceRoot, wal: &Wal, disk: &mut DiskQueue) {
        let superblock = Superblock {
            node: self.node_id,
            shard: self.log.shard,
            checkpoint: root.checkpoint,
            log_start: self.point,
            history_bytes: self.point.lsn.0 - self.history_start.0,
            durable_lsn: wal.log().durable_lsn(),
            log: LogGeometry::of(&self.log),
            catalog: self.catalog,
            file_blocks: root.file_blocks,
            space_digest: root.digest,
            logs_lost: self.superblock.logs_lost,
        };
        let mut buf = BlockBuf::zeroed(1);
        superblock.encode(&mut buf);
        let op = disk.next_op();
        disk.push(DiskOp::Write {
            op,
            file: ShardFile::Pages,
            offset_bytes: superblock.block() * BLOCK_BYTES as u64,
            buf,
            bytes: BLOCK_BYTES,
            durability: Durability::Durable,
        });
        self.step = Step::Superblock { op, superblock };
    }

    /// Releases the WAL and the pages that only the replaced superblock needed.
    pub(super) fn finish(&mut self, superblock: Superblock, wal: &mut Wal, pages: &mut PageStore) {
        let older = std::mem::replace(&mut self.superblock, superblock);
        assert!(superblock.checkpoint > older.checkpoint, "checkpoints are numbered upwards");
        pages.space_mut().superblock_durable(superblock.checkpoint);
        wal.log_mut().trim_to(older.history_start());
        self.step = Step::Idle;
    }
}
