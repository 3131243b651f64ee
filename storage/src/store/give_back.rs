//! Room that nothing has needed for a while goes back to the file system, as holes in the pages file.
//!
//! What is spare is measured by its least amount in a period, so a store that is written all the time keeps what
//! its merges need. No page is moved for it: free blocks between pages stay the file's.

use forebay_core::planted::{self, Flaw};
use forebay_core::time::Nanos;

use super::{Store, Work};
use crate::block::{BLOCK_BYTES, DiskError, DiskOp, OpId, ShardFile};

/// The period of a node: longer than checkpoints are apart by default.
pub const UNUSED_NANOS: u64 = 45 * Nanos::PER_SECOND;
/// Kept for the next writes: this part of the trees, twice what the file grows by at a time; or a generation.
const KEPT_PART: u64 = 8;
const KEPT_GENERATION_BYTES_MAX: usize = 64 << 20;
/// Between two holes, for reads of the file.
const PAUSE_NANOS: u64 = 10 * Nanos::PER_MILLI;

/// See the module's docs.
#[derive(Debug, Default)]
pub(super) struct GiveBack {
    /// None: nothing is given back.
    period_nanos: Option<u64>,
    /// No program that knows no holes will open the file.
    is_allowed: bool,
    /// When the period ends, and the least that was spare in it.
    period: Option<(Nanos, u64)>,
    /// Holes are punched once this checkpoint is the older superblock's, from this moment on.
    marked: Option<(u64, Nanos)>,
    /// The hole that is being punched. The file does not grow meanwhile.
    pub(super) punch: Option<OpId>,
}

impl Store {
    /// Room that was not needed for so long goes back to the file system, once [`Store::allow_holes`] says so.
    pub fn give_back_after(&mut self, nanos: u64) {
        self.give_back.period_nanos = Some(nanos);
    }

    /// Whether every program that may open the directory knows of holes.
    pub fn allow_holes(&mut self, are_known: bool) {
        self.give_back.is_allowed = are_known;
    }

    /// A turn's worth. `needed` are the free blocks that merges and the next writes may take.
    pub(super) fn give_back(&mut self, needed: u64, now: Nanos, work: &mut Work) {
        let may = self.give_back.is_allowed && !self.closing && self.checkpoint.grow.is_none();
        let Some(period_nanos) = self.give_back.period_nanos.filter(|_| may) else {
            self.give_back.period = None;
            return;
        };
        if let Some((checkpoint, at)) = self.give_back.marked {
            return self.punch(checkpoint, at, now, work);
        }
        let generation = self.config.overlay_generation_bytes.min(KEPT_GENERATION_BYTES_MAX);
        let kept = (self.space.live_blocks() / KEPT_PART).max((generation / BLOCK_BYTES) as u64);
        let spare = self.space.free_blocks().saturating_sub(needed + kept);
        let (ends_at, least) = self.give_back.period.get_or_insert((now + period_nanos, spare));
        *least = spare.min(*least);
        if now < *ends_at {
            return work.wake_by(*ends_at);
        }
        // Less is not worth two checkpoints.
        self.space.make_holes(if *least >= kept / 2 { *least } else { 0 });
        self.give_back.period = None;
        work.run_again = true;
        if self.space.free_blocks() >= needed && self.space.has_unpunched() {
            self.give_back.marked = Some((self.space.building(), now));
        } else if self.space.reclaimable_blocks() > kept
            && self.checkpoint.is_idle()
            && now.since(self.checkpoint.finished_at()) >= period_nanos
        {
            // What the last checkpoint freed waits for the next one, which nothing else may ask for.
            self.checkpoint.demand();
        }
    }

    fn punch(&mut self, checkpoint: u64, at: Nanos, now: Nanos, work: &mut Work) {
        if self.superblock.checkpoint <= checkpoint && !planted::has(Flaw::PunchEarly) {
            if self.checkpoint.is_idle() {
                self.checkpoint.demand();
            }
        } else if now < at {
            work.wake_by(at);
        } else if self.give_back.punch.is_none() {
            let Some(blocks) = self.space.take_unpunched() else {
                (self.give_back.marked, work.run_again) = (None, true);
                return;
            };
            let (op, offset_bytes) = (self.next_op(), blocks.start * BLOCK_BYTES as u64);
            let bytes = (blocks.count() * BLOCK_BYTES) as u32;
            self.give_back.punch = Some(op);
            self.disk.push(DiskOp::Punch { op, file: ShardFile::Pages, offset_bytes, bytes });
        }
    }

    /// A hole was punched. If not, it is taken again like any other.
    pub(super) fn punched(&mut self, result: Result<(), DiskError>, now: Nanos) {
        self.give_back.punch = None;
        self.give_back.marked.iter_mut().for_each(|(_, at)| *at = now + PAUSE_NANOS);
        // XFS needs a few free blocks to punch a hole, so a full disk says nothing about the next one.
        if let Some(error) = result.err().filter(|error| error.errno != libc::ENOSPC) {
            self.give_back.period_nanos = None;
            tracing::warn!(
                "shard {}: the file system takes no room back ({error}); the shard keeps it",
                self.shard()
            );
        }
    }
}
