//! Write pacing: how much merge work a turn does, and when writes wait for the checkpoint.
//!
//! A checkpoint's *headroom* is the space that new writes may use until it ends: the active generation or the
//! WAL's free space, whichever runs out first.
//!
//! **Writes pay for the merge.** Each write of a turn pays for the remaining merge work divided by the writes
//! that still fit the headroom. So the merge ends before the headroom does, at any write rate that the CPU and
//! the device can sustain. An idle shard merges in slices of the configured length.
//!
//! **Faster writes wait.** Above that rate, the [pacer](super::pacer) releases the headroom at the checkpoint's
//! measured speed, so each write waits a little. A follower's entries pass the same admission, and its
//! acknowledgements pace the leader. Tables get equal [shares](super::shares) of that rate.
//!
//! Both need headroom, so checkpoints begin while half of the WAL is free. Then no write waits longer than the
//! device takes for the operations that it has in flight.

use forebay_core::ids::Lsn;
use forebay_core::time::Nanos;

use super::pacer::{DONE_AT, HEAD_START, Pacer};
use super::{Phase, Progress};
use crate::block::BLOCK_BYTES;
use crate::space::GROW_BLOCKS_MIN;
use crate::store::{Groups, Memtable, PageStore, Refused, StoreConfig, Wal, Work};
use crate::tree::TreeRef;
use crate::tree::page::ENTRY_BYTES_MAX;

/// A unit of merge work is about 100 ns.
const UNITS_PER_MICRO: usize = 10;
/// Most work in a turn, in slices.
const SLICES_PER_TURN_MAX: usize = 4;
/// Least work in a turn while a merge is under way.
const SLICE_UNITS_MIN: usize = 200;
/// Work that one write pays for at most, unless entries cost more, as packed ones do: a leaf read and written for each.
const UNITS_PER_WRITE_MAX: usize = 60;
/// First guess of the work for each entry, until the merge has shown it.
const UNITS_PER_ENTRY_GUESS: usize = 12;
/// The log holds the writes of three checkpoints. If one used more than its third, the next two would have less, and
/// the write rate would oscillate.
const CHECKPOINTS_IN_LOG: u64 = 3;
/// In a cluster an entry stays until two replicas' checkpoints contain it, which takes up to two checkpoints more.
const CHECKPOINTS_IN_REPLICATED_LOG: u64 = 5;
/// With less than this part of the WAL free, page writes run at full speed. A slow checkpoint would leave the
/// next one too little headroom for a slow flush, and writes would stall at a full WAL.
const TIGHT_PART: u64 = 6;
/// What an entry takes in log and overlay beside its bytes, about.
const ENTRY_OVERHEAD_BYTES: u64 = 64;
/// The largest lag of a follower. It is a fraction of a second on a fast device, which bounds a new leader's
/// wait, and less than a link queues.
pub(super) const FOLLOWER_WINDOW_BYTES_MAX: u64 = 6 << 20;
/// Writes after which their use of the log is known well enough.
const WRITES_KNOWN: u64 = 1_000;
/// Leaders may trim this many generations' bytes for each checkpoint: more than writes can add.
pub(super) const TRIMMED_GENERATIONS_MAX: u64 = 4;
/// One generation's deletes may reserve this part of the trees for wide leaves, or a generation's bytes.
const DELETES_PART: u64 = 8;
/// What a write reserves for a wide leaf, and the large items of such a leaf.
const WIDE_RESERVE_BLOCKS: f64 = 6.0;
const WIDE_LEAF_ITEMS: u64 = 3;
/// An item below this part of its tree's mean counts as a tombstone.
const TOMBSTONE_PART: u64 = 16;

/// The WAL position and the counters at the checkpoint's start.
#[derive(Clone, Copy, Debug, Default)]
struct Begun {
    end_lsn: Lsn,
    log_headroom_bytes: u64,
    writes: u64,
    written_bytes: u64,
}

/// Balances writes against the checkpoint under way.
pub(in crate::store) struct Pacing {
    config: StoreConfig,
    pub(super) pacer: Pacer,
    begun: Begun,
    /// Writes begun when the last slice ran.
    paid_writes: u64,
    /// What this shard's leaders have trimmed since the last freeze.
    pub(super) trimmed_bytes: u64,
    /// The share of their budget that deletes have used since then; see [`Pacing::count_delete`].
    pub(super) deletes_used: f64,
}

impl Pacing {
    pub(super) fn new(config: StoreConfig) -> Pacing {
        let (pacer, begun) = Default::default();
        Pacing { config, pacer, begun, paid_writes: 0, trimmed_bytes: 0, deletes_used: 0.0 }
    }

    /// Rejects a write as overloaded if writes are too far ahead of the checkpoint.
    pub(super) fn admit(
        &self,
        priority: impl FnOnce() -> f64,
        progress: Progress,
        wal: &Wal,
        memtable: &Memtable,
    ) -> Result<(), Refused> {
        if self.pacer.is_saturated() {
            return Err(Refused::Overloaded);
        }
        // A blocked checkpoint has no rate to pace by, so writes may use all of its room.
        if progress.phase == Phase::Idle || progress.merge.is_blocked {
            return Ok(());
        }
        let used = self.headroom_used(wal, memtable);
        if used <= self.pacer.allowed()
            || self.pacer.is_within_batch
            || used <= self.pacer.allowed_with(priority())
        {
            Ok(())
        } else {
            Err(Refused::Overloaded)
        }
    }

    /// Counts a write of `item_bytes` against the headroom if it is a delete or a tombstone. These hardly fill the
    /// overlay, so one generation of them would reserve more than the table's size. Each counts like the Put of an
    /// average leaf entry, or by its reservation for a wide leaf.
    #[inline]
    pub(in crate::store) fn count_delete(
        &mut self,
        tree: &TreeRef,
        item_bytes: usize,
        pages: &PageStore,
    ) {
        let totals = tree.totals();
        if (TOMBSTONE_PART * item_bytes as u64).saturating_mul(totals.items) >= totals.bytes {
            return;
        }
        let generation =
            ((self.config.overlay_generation_bytes / BLOCK_BYTES) as u64).max(GROW_BLOCKS_MIN);
        let items = totals.items.max(1) as f64;
        let as_put = (totals.bytes as f64 / items).min(ENTRY_BYTES_MAX as f64) / BLOCK_BYTES as f64;
        let wide_share = ((WIDE_LEAF_ITEMS * tree.wide_leaves_max()) as f64 / items).min(1.0);
        let wide_budget = (pages.space().live_blocks() / DELETES_PART).max(generation) as f64;
        self.deletes_used +=
            (as_put / generation as f64).max(WIDE_RESERVE_BLOCKS * wide_share / wide_budget);
    }

    /// To be called as a checkpoint begins.
    pub(super) fn begin(
        &mut self,
        progress: Progress,
        now: Nanos,
        groups: &Groups,
        wal: &Wal,
        memtable: &Memtable,
    ) {
        let log = &self.config.log;
        // Admission keeps room for a batch.
        let free_bytes = wal.log().free_bytes().saturating_sub(log.largest_batch_bytes());
        let is_replicated = groups.member_count() > 0 && !groups.is_standalone();
        let checkpoints =
            if is_replicated { CHECKPOINTS_IN_REPLICATED_LOG } else { CHECKPOINTS_IN_LOG };
        self.begun = Begun {
            end_lsn: wal.log().end_lsn(),
            log_headroom_bytes: free_bytes.min(log.client_bytes() / checkpoints),
            writes: writes_begun(wal, memtable),
            written_bytes: progress.written_bytes,
        };
        let used = self.headroom_used(wal, memtable);
        self.pacer.begin(progress.merge.frozen_entries, used, now);
    }

    /// Releases more headroom, and wakes the shard while writes may be waiting for it.
    pub(super) fn step(
        &mut self,
        progress: Progress,
        now: Nanos,
        work: &mut Work,
        wal: &Wal,
        memtable: &Memtable,
        pages: &PageStore,
    ) {
        let holds = |it: &Pacing| it.admit(|| 0.0, progress, wal, memtable).is_err();
        let was_holding = holds(self);
        if now >= self.pacer.next_tick() {
            let share = progress.phase.writes_pages().then(|| self.finished_share(progress, pages));
            self.pacer.tick(share, now);
        }
        let is_holding = holds(self);
        work.run_again |= is_holding != was_holding;
        if is_holding {
            work.wake_by(self.pacer.next_tick());
        }
    }

    /// The writes so far owe no more merge work.
    pub(super) fn mark_writes_paid(&mut self, wal: &Wal, memtable: &Memtable) {
        self.paid_writes = writes_begun(wal, memtable);
    }

    /// How much merge work this turn's writes must pay for.
    pub(super) fn slice_units(&self, progress: Progress, wal: &Wal, memtable: &Memtable) -> usize {
        let slice = self.whole_slice_units();
        let writes = (writes_begun(wal, memtable) - self.paid_writes) as usize;
        if writes == 0 && !wal.has_pending() {
            return slice;
        }
        let per_entry = match progress.merge.merged_entries {
            0 => UNITS_PER_ENTRY_GUESS,
            merged => (progress.merge.units_used / merged).max(1),
        };
        let left =
            progress.merge.frozen_entries.saturating_sub(progress.merge.merged_entries) * per_entry;
        let per_write =
            (left / self.writes_left(wal, memtable)).min(per_entry.max(UNITS_PER_WRITE_MAX));
        // A turn of many writes may take a few slices' time, but not more: a merge that falls behind
        // makes writes wait, which is smoother than one long turn.
        (writes * per_write).clamp(SLICE_UNITS_MIN, SLICES_PER_TURN_MAX * slice)
    }

    /// The work of a slice of the configured length.
    pub(in crate::store) fn whole_slice_units(&self) -> usize {
        self.config.merge_slice_micros as usize * UNITS_PER_MICRO
    }

    /// Writes that still fit before the merge should be done.
    fn writes_left(&self, wal: &Wal, memtable: &Memtable) -> usize {
        let begun = &self.begun;
        let active_bytes = memtable.overlay().active_bytes() as u64;
        let entry_bytes =
            active_bytes / memtable.overlay().active_entries().max(1) as u64 + ENTRY_OVERHEAD_BYTES;
        let generation = self.config.overlay_generation_bytes as f64;
        let in_overlay = (generation * DONE_AT - active_bytes as f64) / entry_bytes as f64;

        let writes = writes_begun(wal, memtable) - begun.writes;
        let used_bytes = wal.log().end_lsn().0 - begun.end_lsn.0;
        let record_bytes =
            if writes < WRITES_KNOWN { entry_bytes } else { (used_bytes / writes).max(1) };
        let log = begun.log_headroom_bytes as f64 * DONE_AT - used_bytes as f64;
        in_overlay.min(log / record_bytes as f64).max(1.0) as usize
    }

    /// The finished share of the checkpoint: the share of entries merged, times the share of their pages
    /// written.
    pub(super) fn finished_share(&self, progress: Progress, pages: &PageStore) -> f64 {
        let merged = match (progress.phase, progress.merge.frozen_entries) {
            (Phase::Merging, 1..) => {
                progress.merge.merged_entries as f64 / progress.merge.frozen_entries as f64
            }
            _ => 1.0,
        };
        let written = (progress.written_bytes - self.begun.written_bytes) as f64;
        let unwritten = pages.cache().unwritten_bytes() as f64;
        merged.min(1.0) * (written + 1.0) / (written + unwritten + 1.0)
    }

    /// The share of the headroom that writes have used since the checkpoint began.
    pub(super) fn headroom_used(&self, wal: &Wal, memtable: &Memtable) -> f64 {
        let begun = &self.begun;
        let of_log = (wal.log().end_lsn().0 - begun.end_lsn.0) as f64
            / (begun.log_headroom_bytes as f64).max(1.0);
        of_log.max(memtable.overlay().active_used()).max(self.deletes_used)
    }

    /// Whether writes outrun the checkpoint or wait for its end.
    pub(super) fn is_falling_behind(
        &self,
        progress: Progress,
        wal: &Wal,
        memtable: &Memtable,
        pages: &PageStore,
    ) -> bool {
        let used = self.headroom_used(wal, memtable);
        let is_late = used > DONE_AT || used * DONE_AT > self.finished_share(progress, pages);
        is_late || self.are_writes_pressed(progress, wal, memtable)
    }

    /// See [`Store::are_writes_pressed`](crate::store::Store::are_writes_pressed).
    pub(super) fn are_writes_pressed(
        &self,
        progress: Progress,
        wal: &Wal,
        memtable: &Memtable,
    ) -> bool {
        if progress.phase == Phase::Idle || progress.merge.is_blocked {
            return false;
        }
        self.headroom_used(wal, memtable) + HEAD_START / 2.0 > self.pacer.allowed()
    }

    /// Whether writes will soon wait for the WAL to be trimmed.
    pub(super) fn is_log_tight(&self, wal: &Wal) -> bool {
        wal.log().free_bytes() < self.config.log.client_bytes() / TIGHT_PART
    }
}

/// Writes begun since the store was opened.
fn writes_begun(wal: &Wal, memtable: &Memtable) -> u64 {
    wal.tickets_issued() + memtable.staged_count()
}
