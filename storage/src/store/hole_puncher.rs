//! The hole puncher: returns free space that stayed unused for a period to the file system.
//!
//! It measures the minimum of spare space over the period, so a busy store keeps what its merges need. Checkpoints
//! may be further apart than a period, so what the writes until the next one will need is not spare either. If much
//! of the spare space lies between pages, it starts the [page mover](super::page_mover).
//!
//! Invariant: a hole is punched only when both superblocks record it.
//!
//! Closing the gaps takes at least a minute for each GiB of the shard's data, and longer under heavy writes.

use forebay_core::ids::ShardId;
use forebay_core::planted::{self, Bug};
use forebay_core::time::Nanos;

use super::disk_queue::DiskQueue;
use super::page_mover::PageMover;
use super::{Checkpointer, Memtable, PageStore, Work};
use crate::block::{BLOCK_BYTES, DiskError};

/// A node's period.
pub const UNUSED_NANOS: u64 = 45 * Nanos::PER_SECOND;
/// Kept for the next writes: this part of the trees, twice what the file grows by at a time; or a generation.
const KEPT_PART: u64 = 8;
const KEPT_GENERATION_BYTES_MAX: usize = 64 << 20;
/// Between two holes, for reads of the file.
const PAUSE_NANOS: u64 = 10 * Nanos::PER_MILLI;

/// Decides when free blocks return to the file system.
#[derive(Debug)]
pub struct HolePuncher {
    shard: ShardId,
    generation_bytes: usize,
    /// None disables it.
    period_nanos: Option<u64>,
    /// Every binary that may open the file supports holes.
    is_allowed: bool,
    /// When the period ends, and the least that was spare in it.
    period: Option<(Nanos, u64)>,
    /// Holes are punched once this checkpoint is the older superblock's, from this moment on.
    marked: Option<(u64, Nanos)>,
    pub(super) mover: PageMover,
}

impl HolePuncher {
    pub(super) fn new(shard: ShardId, generation_bytes: usize) -> HolePuncher {
        HolePuncher {
            shard,
            generation_bytes,
            period_nanos: None,
            is_allowed: false,
            period: None,
            marked: None,
            mover: PageMover::default(),
        }
    }

    /// Returns space that was unused for `nanos`, once [`HolePuncher::allow`] permits it.
    pub fn set_period(&mut self, nanos: u64) {
        self.period_nanos = Some(nanos);
    }

    /// For simulations: moves pages every few seconds, whether or not that gains space.
    pub fn force_moves(&mut self) {
        (self.period_nanos, self.mover.is_forced) = (Some(Nanos::PER_SECOND), true);
    }

    /// Sets whether every binary that may open the directory supports holes.
    pub fn allow(&mut self, are_known: bool) {
        self.is_allowed = are_known;
    }

    /// Does one turn's work. `needed` is the number of free blocks that merges and the next writes may take.
    #[expect(clippy::too_many_arguments, reason = "names each part that it uses")]
    pub(super) fn step(
        &mut self,
        needed: u64,
        now: Nanos,
        work: &mut Work,
        memtable: &Memtable,
        pages: &mut PageStore,
        checkpointer: &mut Checkpointer,
        disk: &mut DiskQueue,
    ) {
        let may = self.is_allowed && !disk.is_closing() && !pages.is_growing();
        let Some(period_nanos) = self.period_nanos.filter(|_| may) else {
            self.period = None;
            return;
        };
        if let Some((checkpoint, at)) = self.marked {
            return self.punch(checkpoint, at, now, work, pages, checkpointer, disk);
        }
        let generation = self.generation_bytes.min(KEPT_GENERATION_BYTES_MAX);
        let kept = (pages.space().live_blocks() / KEPT_PART).max((generation / BLOCK_BYTES) as u64);
        let expected = checkpointer.expected_blocks(period_nanos, now, memtable, pages);
        let spare = pages.space().free_blocks().saturating_sub(needed + expected + kept);
        let (ends_at, least) = self.period.get_or_insert((now + period_nanos, spare));
        *least = spare.min(*least);
        if now < *ends_at {
            return work.wake_by(*ends_at);
        }
        let before = pages.space().hole_blocks();
        // Less is not worth two checkpoints.
        pages.space_mut().make_holes(if *least >= kept / 2 { *least } else { 0 });
        let trapped = *least - (pages.space().hole_blocks() - before);
        // Pages of dropped trees cannot be moved, and freeing them may make a pass needless.
        let trapped = if checkpointer.merger.reclaimer.is_freeing() { 0 } else { trapped };
        self.mover.period_ended(trapped, kept, period_nanos, pages.space_mut());
        self.period = None;
        work.run_again = true;
        if pages.space().free_blocks() >= needed && pages.space().has_unpunched() {
            self.marked = Some((pages.space().building(), now));
        } else if pages.space().reclaimable_blocks() > kept + expected
            && checkpointer.is_idle()
            && now.since(checkpointer.schedule.finished_at()) >= period_nanos
        {
            // What the last checkpoint freed waits for the next one, which nothing else may ask for.
            checkpointer.schedule.demand();
        }
    }

    #[expect(clippy::too_many_arguments, reason = "names each part that it uses")]
    fn punch(
        &mut self,
        checkpoint: u64,
        at: Nanos,
        now: Nanos,
        work: &mut Work,
        pages: &mut PageStore,
        checkpointer: &mut Checkpointer,
        disk: &mut DiskQueue,
    ) {
        if checkpointer.superblock().checkpoint <= checkpoint && !planted::has(Bug::PunchEarly) {
            if checkpointer.is_idle() {
                checkpointer.schedule.demand();
            }
        } else if now < at {
            work.wake_by(at);
        } else if !pages.is_punching() && !pages.start_punch(disk) {
            (self.marked, work.run_again) = (None, true);
        }
    }

    /// Takes the result of a punch. After a failure the blocks are reallocated like any other hole.
    pub(super) fn punch_done(&mut self, result: Result<(), DiskError>, now: Nanos) {
        self.marked.iter_mut().for_each(|(_, at)| *at = now + PAUSE_NANOS);
        // XFS needs a few free blocks to punch a hole, so a full disk says nothing about the next one.
        if let Some(error) = result.err().filter(|error| error.errno != libc::ENOSPC) {
            self.period_nanos = None;
            tracing::warn!(
                "shard {}: punching a hole in the pages file failed ({error}); the shard stops returning \
                 free space to the file system",
                self.shard
            );
        }
    }
}
