//! The write side of a checkpoint: pages, bitmaps, flush and superblock, in that order.
//!
//! The [parent module](super) states the rules that this order keeps.

use forebay_core::planted::{self, Bug};
use forebay_core::time::Nanos;

use super::{Checkpointer, Phase, throttle};
use crate::block::{BLOCK_BYTES, BlockBuf, DiskDone, DiskOp, Durability, ShardFile};
use crate::space::SpaceRoot;
use crate::store::disk_queue::DiskQueue;
use crate::store::groups::TreeSharing;
use crate::store::{
    Groups, Memtable, PageStore, Reports, SnapshotReceiver, StoreFailure, Wal, Work,
};
use crate::superblock::{LogGeometry, Superblock};

/// Page writes in flight while nothing is urgent: the log shares the device.
const PAGE_WRITES_MAX: usize = 4;

impl Checkpointer {
    /// Keeps a few page writes in flight, or many when writes are about to wait for the checkpoint.
    pub(in crate::store) fn write_pages(
        &mut self,
        wal: &Wal,
        memtable: &Memtable,
        pages: &mut PageStore,
        disk: &mut DiskQueue,
    ) {
        let hurry = disk.is_closing() || self.is_falling_behind(wal, memtable, pages);
        self.write_pages_up_to(
            if hurry { usize::MAX } else { PAGE_WRITES_MAX },
            u64::MAX,
            pages,
            disk,
        );
    }

    /// Starts the page writes of one step of a throttled checkpoint.
    pub(in crate::store) fn write_pages_throttled(
        &mut self,
        pages: &mut PageStore,
        disk: &mut DiskQueue,
    ) {
        self.write_pages_up_to(PAGE_WRITES_MAX, throttle::STEP_BYTES, pages, disk);
    }

    /// Starts page writes until `max` are in flight or `bytes_max` were started. While the merge still produces
    /// pages and the device is busy, it waits for adjacent pages to fill a write.
    fn write_pages_up_to(
        &mut self,
        max: usize,
        bytes_max: u64,
        pages: &mut PageStore,
        disk: &mut DiskQueue,
    ) {
        let end_bytes = self.written_bytes.saturating_add(bytes_max);
        let more_to_come = matches!(self.phase, Phase::Merging | Phase::Catalog);
        while self.page_writes < max && self.written_bytes < end_bytes {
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

    /// Once every page is written, writes the bitmaps, one slice at a time. The flush and the superblock follow.
    pub(in crate::store) fn finish_writing(
        &mut self,
        work: &mut Work,
        wal: &Wal,
        pages: &mut PageStore,
        disk: &mut DiskQueue,
    ) {
        match self.phase {
            Phase::Writing if pages.cache().is_written() => {}
            Phase::Sealing { writes_left: 0, root: None } => {}
            _ => return,
        }
        let mut writes = Vec::new();
        let root =
            pages.space_mut().seal_slice(|| disk.next_op(), || BlockBuf::zeroed(1), &mut writes);
        work.run_again |= root.is_none() && writes.is_empty();
        self.written_bytes += (writes.len() * BLOCK_BYTES) as u64;
        self.phase = Phase::Sealing { writes_left: writes.len(), root };
        disk.ops_mut().append(&mut writes);
        self.flush_when_sealed(wal, disk);
    }

    fn flush_when_sealed(&mut self, wal: &Wal, disk: &mut DiskQueue) {
        if let Phase::Sealing { writes_left: 0, root: Some(root) } = self.phase {
            if planted::has(Bug::SkipPageFlush) {
                return self.write_superblock_when_logged(root, wal, disk);
            }
            let op = disk.next_op();
            disk.push(DiskOp::Flush { op, file: ShardFile::Pages });
            self.phase = Phase::Flushing { op, root };
        }
    }

    /// Takes the completion of one of its operations. Returns the superblock if that is now durable.
    pub(in crate::store) fn disk_done(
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
        match self.phase {
            Phase::Sealing { writes_left, root } => {
                self.phase = Phase::Sealing { writes_left: writes_left - 1, root };
                self.flush_when_sealed(wal, disk);
            }
            Phase::Flushing { op, root } if op == done.op => {
                self.write_superblock_when_logged(root, wal, disk);
            }
            Phase::Superblock { op, superblock } if op == done.op => return Some(superblock),
            ref phase => unreachable!("{:?} ends in {phase:?}", done.op),
        }
        None
    }

    pub(in crate::store) fn write_superblock_when_logged(
        &mut self,
        root: SpaceRoot,
        wal: &Wal,
        disk: &mut DiskQueue,
    ) {
        let is_logged = wal.log().durable_lsn() >= self.required_lsn;
        if !is_logged && !planted::has(Bug::SuperblockBeforeLog) {
            self.phase = Phase::Logging { root };
        } else {
            self.write_superblock(root, wal, disk);
        }
    }

    fn write_superblock(&mut self, root: SpaceRoot, wal: &Wal, disk: &mut DiskQueue) {
        let superblock = Superblock {
            node: self.node_id,
            shard: self.config.log.shard,
            checkpoint: root.checkpoint,
            log_start: self.point,
            history_bytes: self.point.lsn.0 - self.history_start.0,
            durable_lsn: wal.log().durable_lsn(),
            log: LogGeometry::of(&self.config.log),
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
        self.phase = Phase::Superblock { op, superblock };
    }

    /// Ends the checkpoint: releases the WAL and the pages that only the replaced superblock needed.
    pub(in crate::store) fn superblock_durable(
        &mut self,
        superblock: Superblock,
        now: Nanos,
        wal: &mut Wal,
        memtable: &mut Memtable,
        pages: &mut PageStore,
    ) {
        let used = self.headroom_used(wal, memtable);
        self.was_pressed = used > throttle::PRESSED_AT;
        self.pacer.end(used, now);
        let older = std::mem::replace(&mut self.superblock, superblock);
        assert!(superblock.checkpoint > older.checkpoint, "checkpoints are numbered upwards");
        pages.space_mut().superblock_durable(superblock.checkpoint);
        wal.log_mut().trim_to(older.history_start());
        if memtable.overlay().is_frozen() {
            memtable.overlay_mut().drop_frozen();
        }

        self.number = superblock.checkpoint;
        self.replaced.checkpoint_ended();
        self.finished_at = now;
        self.last_nanos = now.since(self.begun_at);
        self.phase = Phase::Idle;
    }

    /// Records in each group of the finished checkpoint what is durable now, and reports it.
    pub(in crate::store) fn publish(
        &mut self,
        groups: &mut Groups,
        pages: &mut PageStore,
        receiver: &mut SnapshotReceiver,
        reports: &mut Reports,
    ) {
        receiver.superblock_durable();
        let mut parts = std::mem::take(&mut self.parts);
        for part in parts.drain(..) {
            if receiver.commits_install(part.group) {
                receiver.install_durable(part.group, groups, pages);
                continue;
            }
            let state = groups.get_mut(part.group);
            if part.drop {
                groups.remove(part.group);
            } else {
                state.in_catalog = true;
                let frozen = state.member.as_ref().map(|member| &member.frozen);
                let level = frozen.filter(|frozen| frozen.chosen == state.frozen_slot);
                state.checkpoint_origin =
                    level.map(|frozen| frozen.chosen_origin).unwrap_or_default();
                state.checkpoint_slot = state.frozen_slot;
                state.checkpoint_tree = state.tree;
                state.checkpoint_lineage = state.frozen_lineage.take();
                if state.sharing == TreeSharing::Cut {
                    state.sharing = TreeSharing::None;
                }
                if state.member.as_ref().is_some_and(|member| member.keeps_state()) {
                    reports.note_checkpointed(part.group, state.frozen_slot);
                }
                if let Some(member) = state.member.as_deref_mut().filter(|_| !state.dropped) {
                    let before = member.history_bytes();
                    member.trim(member.frozen.trimmed);
                    groups.history_changed(part.group, before);
                }
                groups.settle_digest(part.group, reports);
            }
        }

        self.parts = parts;
    }
}
