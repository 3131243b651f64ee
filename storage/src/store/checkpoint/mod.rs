//! The checkpointer: merges the overlay into the trees, and makes the result durable.
//!
//! ```text
//!   Idle ─ due ─► freeze: the WAL's durable point, a slot for each changed group
//!     ▲              │
//!     │              ▼ slices, paced by the write rate, or throttled
//!     │           Merging: each group into its tree; a batch of dropped pages freed
//!     │              ▼ frozen generation released: the cache's dirty pages hold it all
//!     │           Catalog: the changed groups' entries
//!     │              ▼
//!     │           Writing: the remaining dirty pages
//!     │              ▼
//!     │           Committing: bitmaps, a flush, and a wait until the applied entries are durable in this WAL
//!     │              ▼
//!     │           Superblock (durable) ─► WAL trimmed, pages freed earlier become reusable
//!     └──────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! [`Checkpointer`] runs one checkpoint at a time through these phases. Each of its parts owns its state:
//! [`schedule`] decides when a checkpoint begins, [`merge`] builds the trees, and [`commit`] writes them. [`pacing`]
//! and [`throttle`] set its speed and that of writes, and [`reservation`] keeps disk space for it.
//!
//! **Rule (superblock).** Pages and bitmaps are written and flushed before the superblock is written, and that
//! write is durable when it completes. The WAL is trimmed to the *older* of the two superblocks.
//!
//! **Snapshots.** A checkpoint includes a received snapshot that is ready. It adopts the new tree's pages and
//! frees the old tree's instead of merging that group, and keeps the frozen generation until the superblock is
//! durable ([`super::state_transfer`]).
//!
//! **Replicated groups.** An entry is applied when a quorum has it, and the quorum need not include this WAL. A
//! checkpoint allows peers to trim the entries that it contains, and the catalog names this WAL's last slot. So
//! the superblock waits until the WAL is durable up to its end at the freeze. The WAL is kept from the start of
//! the *history*: the oldest batch with an entry that a member may not trim (**Rule (trimming)**). The
//! [compactor](super::compactor) keeps long-lived entries from pinning it.

mod commit;
mod input;
mod merge;
mod pacer;
mod pacing;
mod reclaimer;
mod replaced;
mod reservation;
mod schedule;
mod shares;
mod throttle;

use forebay_core::admission::Units;
use forebay_core::time::Nanos;

use super::disk_queue::DiskQueue;
use super::{
    GroupOrdinal, Groups, Memtable, PageStore, Refused, SnapshotReceiver, StoreConfig, StoreStats,
    TYPICAL_ENTRY_BYTES, Wal, Work,
};
use crate::block::DiskDone;
use crate::superblock::Superblock;
use crate::tree::Subtree;
use commit::{Committer, Depth};
pub(super) use merge::CatalogChange;
use merge::{MergeProgress, Merger};
use pacing::Pacing;
use reservation::Reservation;
use schedule::Schedule;

pub(super) use reservation::{RESERVE_BLOCKS, compound_blocks, first_blocks};
pub use shares::{Shares, Tenant};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Phase {
    #[default]
    Idle,
    Merging,
    Catalog,
    Writing,
    Committing,
}

impl Phase {
    fn is_merging(self) -> bool {
        matches!(self, Phase::Merging | Phase::Catalog)
    }

    fn writes_pages(self) -> bool {
        self.is_merging() || self == Phase::Writing
    }
}

/// How far the checkpoint under way has come.
#[derive(Clone, Copy, Debug)]
struct Progress {
    phase: Phase,
    merge: MergeProgress,
    /// By all checkpoints since the store was opened.
    written_bytes: u64,
}

/// The store's other parts that a checkpoint uses in one turn.
pub(super) struct Context<'a> {
    pub(super) groups: &'a mut Groups,
    pub(super) wal: &'a mut Wal,
    pub(super) memtable: &'a mut Memtable,
    pub(super) pages: &'a mut PageStore,
    pub(super) receiver: &'a mut SnapshotReceiver,
    pub(super) disk: &'a mut DiskQueue,
}

/// Runs a shard's checkpoints.
pub struct Checkpointer {
    config: StoreConfig,
    phase: Phase,
    begun_at: Nanos,
    last_nanos: u64,
    pub(super) schedule: Schedule,
    pub(super) merger: Merger,
    committer: Committer,
    pub(super) pacing: Pacing,
    /// Each table's use of the merge rate.
    pub shares: Shares,
    /// When a throttled checkpoint takes its next step.
    paused_until: Nanos,
    pub(super) reservation: Reservation,
}

impl Checkpointer {
    pub(super) fn new(
        config: StoreConfig,
        node_id: u128,
        superblock: Superblock,
        dropped: Vec<Subtree>,
        now: Nanos,
    ) -> Checkpointer {
        Checkpointer {
            config,
            phase: Phase::Idle,
            begun_at: now,
            last_nanos: 0,
            schedule: Schedule::new(superblock.checkpoint == 0, now),
            merger: Merger::new(superblock.catalog, dropped),
            committer: Committer::new(node_id, config.log, superblock),
            pacing: Pacing::new(config),
            shares: Shares::new(config.overlay_generation_bytes),
            paused_until: Nanos(0),
            reservation: Reservation::default(),
        }
    }

    /// Whether a checkpoint should begin now. If not, `work` says when to check again.
    pub(super) fn is_due(&mut self, now: Nanos, work: &mut Work, context: Context<'_>) -> bool {
        let Context { groups, wal, memtable, pages, receiver, disk } = context;
        let Checkpointer { config, schedule, pacing, reservation, .. } = self;
        let is_saturated = pacing.pacer.take_saturated();
        work.run_again |= is_saturated;
        // Memory and disk differ from a snapshot's superblock until the shell takes the snapshot.
        if receiver.is_durable() {
            work.run_again = true;
            return false;
        }
        let (superblock, finished_at) = (&self.committer.superblock, schedule.finished_at);
        let changed = memtable.overlay().active_entries() > 0 || groups.any_changed();
        let is_needed = schedule.is_requested(changed, now)
            || receiver.is_ready()
            || (changed
                && (disk.is_closing() || !memtable.overlay().has_room(TYPICAL_ENTRY_BYTES)))
            || schedule.log_needs_checkpoint(config, superblock, groups, wal)
            || reservation.disk_needs_checkpoint(changed, finished_at, now, work, memtable, pages);
        let routine_at = (changed && !config.checkpoints_off).then(|| {
            let is_full = is_saturated
                || schedule::is_filling(config, superblock, pacing.deletes_used, wal, memtable);
            if is_full { now } else { schedule.timer_at(config) }
        });
        // Writes wait for a saturated pacer's next checkpoint.
        schedule.expects_trims &= !is_saturated;
        schedule.decide(is_needed, routine_at, now, work)
    }

    /// Begins a checkpoint, and returns whether it froze the overlay. If the merge lacks space, an empty checkpoint
    /// comes first: it replaces the older superblock, which makes freed pages reusable.
    pub(super) fn begin(&mut self, now: Nanos, context: Context<'_>) -> bool {
        let Context { groups, wal, memtable, pages, receiver, .. } = context;
        let freezes = self.schedule.cleared || !reservation::needs_clearing(memtable, pages);
        if freezes {
            let bytes = reservation::active_single_bytes(memtable, pages);
            let frozen = memtable.overlay_mut().freeze();
            let (entries, visible_keys) = frozen.map_or((0, 0), |it| (it.entries, it.visible_keys));
            self.reservation.begin(entries as u64, bytes, pages);
            pages.space_mut().freeze_aside(memtable.staged().runs());
            pages.space_mut().freeze_wide_writes(memtable.unapplied_entries() as u64);
            pages.clear_run_refused();
            self.schedule.freeze(receiver.is_ready());
            (self.pacing.trimmed_bytes, self.pacing.deletes_used) = (0, 0.0);
            self.merger.freeze(visible_keys, groups);
            self.committer.freeze_history(groups, wal);
            self.enter(Phase::Merging);
            receiver.freeze_install(groups, pages, self);
        } else {
            self.reservation.begin(0, 0, pages);
            self.schedule.cleared = true;
            (self.merger.progress.frozen_entries, self.merger.progress.merged_entries) = (0, 0);
            self.committer.keep_history();
            self.enter(Phase::Writing);
        }
        self.begun_at = now;
        self.shares.forget_idle();
        self.pacing.begin(self.progress(), now, groups, wal, memtable);
        freezes
    }

    /// Does one turn's work on the checkpoint under way, if there is one.
    pub(super) fn step(&mut self, now: Nanos, work: &mut Work, context: Context<'_>) {
        if self.is_idle() {
            // Writes pay for merge work only while there is something to merge.
            return self.pacing.mark_writes_paid(context.wal, context.memtable);
        }
        let is_throttled = self.is_throttled(now, &context);
        let Context { groups, wal, memtable, pages, receiver, disk } = context;
        self.pacing.step(self.progress(), now, work, wal, memtable, pages);
        let budget = match is_throttled {
            true => self.pacing.whole_slice_units(),
            false => self.pacing.slice_units(self.progress(), wal, memtable),
        };
        self.pacing.mark_writes_paid(wal, memtable);
        if is_throttled {
            if now < self.paused_until {
                return work.wake_by(self.paused_until);
            }
            self.paused_until = now + self.config.checkpoint_rest_nanos;
        }
        let merger = &mut self.merger;
        let next = match self.phase {
            Phase::Merging => merger
                .merge_groups(budget, now, work, groups, memtable, pages, receiver, disk)
                .then_some(Phase::Catalog),
            Phase::Catalog => {
                merger.merge_catalog(budget, now, work, pages, disk).then_some(Phase::Writing)
            }
            _ => None,
        };
        merger.start_read_ahead(pages, disk);
        // Also within a phase: the reservation needs the blocks that this slice has replaced.
        self.enter(next.unwrap_or(self.phase));
        if is_throttled {
            let (bytes, is_merging) = (throttle::STEP_BYTES, self.phase.is_merging());
            self.committer.write_pages(Depth::Few, bytes, is_merging, pages, disk);
        } else {
            self.write_pages(wal, memtable, pages, disk);
        }
        if self.phase == Phase::Writing && pages.cache().is_written() {
            self.committer.begin(self.merger.catalog);
            self.enter(Phase::Committing);
        }
        self.committer.advance(work, wal, pages, disk);
    }

    /// Whether the checkpoint under way pauses between its steps.
    fn is_throttled(&self, now: Nanos, context: &Context<'_>) -> bool {
        let Context { wal, memtable, pages, receiver, disk, .. } = context;
        if !(self.phase.writes_pages() && throttle::is_useful(&self.config, now, wal)) {
            return false;
        }
        let is_urgent = self.schedule.is_urgent()
            || self.are_writes_pressed(wal, memtable)
            || self.pacing.is_log_tight(wal)
            || disk.is_closing()
            || receiver.progress().is_some()
            || pages.cache().is_half_dirty()
            || pages.is_disk_full()
            || !memtable.overlay().has_room(TYPICAL_ENTRY_BYTES);
        let used = self.pacing.headroom_used(wal, memtable);
        let finished = self.pacing.finished_share(self.progress(), pages);
        !is_urgent && throttle::is_ahead(&self.config, now.since(self.begun_at), used, finished)
    }

    /// Keeps a few page writes in flight, or more when writes are about to wait for the checkpoint.
    pub(super) fn write_pages(
        &mut self,
        wal: &Wal,
        memtable: &Memtable,
        pages: &mut PageStore,
        disk: &mut DiskQueue,
    ) {
        let is_running = !self.is_idle();
        let is_urgent = is_running && (self.schedule.hastened || self.pacing.is_log_tight(wal));
        let depth = if is_urgent || disk.is_closing() {
            Depth::Unbounded
        } else if is_running && self.pacing.is_falling_behind(self.progress(), wal, memtable, pages)
        {
            Depth::FewBytes
        } else {
            Depth::Few
        };
        self.committer.write_pages(depth, u64::MAX, self.phase.is_merging(), pages, disk);
    }

    /// Takes the completion of one of its operations. Returns whether that ended the checkpoint.
    pub(super) fn disk_done(&mut self, done: DiskDone, now: Nanos, context: Context<'_>) -> bool {
        let Context { wal, memtable, pages, disk, .. } = context;
        let Some(superblock) = self.committer.disk_done(done, now, wal, pages, disk) else {
            return false;
        };
        let used = self.pacing.headroom_used(wal, memtable);
        self.pacing.pacer.end(used, now);
        self.committer.finish(superblock, wal, pages);
        if memtable.overlay().is_frozen() {
            memtable.overlay_mut().drop_frozen();
        }
        self.merger.replaced.checkpoint_ended();
        self.schedule.finished_at = now;
        self.last_nanos = now.since(self.begun_at);
        self.enter(Phase::Idle);
        true
    }

    /// Does one turn's work on dropped trees, and requests the checkpoints that an idle shard would not begin.
    pub(super) fn step_reclaimer(
        &mut self,
        now: Nanos,
        work: &mut Work,
        pages: &mut PageStore,
        disk: &mut DiskQueue,
    ) {
        let due_at = self.merger.reclaimer.step(self.schedule.finished_at, now, work, pages, disk);
        if let Some(due_at) = due_at.filter(|_| self.is_idle()) {
            if now < due_at { work.wake_by(due_at) } else { self.schedule.begin_early() }
        }
    }

    fn enter(&mut self, phase: Phase) {
        self.phase = phase;
        self.reservation.update(phase, self.merger.replaced_blocks());
    }

    fn progress(&self) -> Progress {
        let written_bytes = self.committer.written_bytes;
        Progress { phase: self.phase, merge: self.merger.progress, written_bytes }
    }

    /// Rejects a write as overloaded if its tenant is too far ahead of the checkpoint.
    pub(super) fn admit_at_pace(
        &self,
        tenant: Tenant,
        wal: &Wal,
        memtable: &Memtable,
    ) -> Result<(), Refused> {
        self.pacing.admit(|| self.shares.priority(tenant), self.progress(), wal, memtable)
    }

    /// Whether the busiest tenant's writes wait for the checkpoint.
    pub(super) fn holds_writes(&self, wal: &Wal, memtable: &Memtable) -> bool {
        self.pacing.admit(|| 0.0, self.progress(), wal, memtable).is_err()
    }

    pub(super) fn are_writes_pressed(&self, wal: &Wal, memtable: &Memtable) -> bool {
        self.pacing.are_writes_pressed(self.progress(), wal, memtable)
    }

    /// The blocks that the writes until the timer's checkpoint will reserve, at their rate since the last checkpoint.
    /// That rate is averaged over at least `nanos_min`.
    pub(super) fn expected_blocks(
        &self,
        nanos_min: u64,
        now: Nanos,
        memtable: &Memtable,
        pages: &PageStore,
    ) -> u64 {
        let nanos = now.since(self.schedule.finished_at).max(nanos_min);
        let left_nanos = self.config.checkpoint_interval_nanos.saturating_sub(nanos);
        // The overlay may fill before the timer ends.
        let growth_max = (1.0 / memtable.overlay().fill().active - 1.0).max(0.0);
        let growth = (left_nanos as f64 / nanos as f64).min(growth_max);
        (2.0 * reservation::active_blocks_max(memtable, pages) as f64 * growth) as u64
    }

    /// A split was applied: a checkpoint must give each half a tree of its own.
    pub(super) fn note_split(&mut self) {
        (self.schedule.has_split, self.merger.has_split) = (true, true);
    }

    /// Whether it waits for a corrupt page or for space on a full disk.
    pub(super) fn is_blocked(&self) -> bool {
        self.merger.progress.is_blocked
    }

    pub(super) fn is_idle(&self) -> bool {
        self.phase == Phase::Idle
    }

    pub(super) fn phase(&self) -> Phase {
        self.phase
    }

    pub(super) fn superblock(&self) -> &Superblock {
        &self.committer.superblock
    }

    pub(super) fn add_stats(&self, stats: &mut StoreStats) {
        stats.checkpoint_number = self.number();
        stats.checkpoint_finished_at = self.schedule.finished_at;
        stats.checkpoint_nanos = self.last_nanos;
        stats.checkpoint_written_bytes = self.committer.written_bytes;
        stats.pages_dropped_bytes = self.merger.reclaimer.remaining_bytes();
    }

    /// The number of the last complete checkpoint.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.superblock().checkpoint
    }

    /// Begins the next checkpoint as soon as anything has changed.
    pub fn want(&mut self) {
        self.schedule.wanted = true;
    }

    /// While this is set, writes are not paced: they belong to a trim, or to a sweep's slice whose first delete was
    /// admitted. Later writes wait for it instead. Otherwise a sweep would read a slice for every few deletes. Returns the
    /// previous value.
    pub fn set_within_batch(&mut self, is_within_batch: bool) -> bool {
        std::mem::replace(&mut self.pacing.pacer.is_within_batch, is_within_batch)
    }

    /// Whether a leader should propose a [trim](forebay_core::trim) now. A merge reads every trimmed leaf, so writes would
    /// wait for a checkpoint with too many. After a refusal, the next checkpoint begins as soon as it can, and renews the
    /// budget.
    pub fn may_trim(&mut self) -> bool {
        let bytes_max =
            pacing::TRIMMED_GENERATIONS_MAX * self.config.overlay_generation_bytes as u64;
        if self.pacing.trimmed_bytes >= bytes_max {
            self.schedule.demand();
        }
        self.pacing.trimmed_bytes < bytes_max
    }

    /// Sets whether a change log may have rows to trim. A routine checkpoint then waits briefly before it freezes the
    /// overlay, because rows that are trimmed by then never reach a page.
    pub fn expect_trims(&mut self, expects_trims: bool) {
        self.schedule.expects_trims = expects_trims;
    }

    /// Until when a checkpoint waits for trims, if one does.
    #[must_use]
    pub fn awaits_trims_until(&self) -> Option<Nanos> {
        self.schedule.trims_due_at
    }

    /// A trim of about `bytes` has its slot. One that has to wait must not count, or it would block its own retry.
    pub fn note_trim(&mut self, bytes: u64) {
        self.pacing.trimmed_bytes = self.pacing.trimmed_bytes.saturating_add(bytes);
    }

    /// How far a follower with this configuration may lag its leader. Entries that its pacer delays wait in its
    /// memory.
    #[must_use]
    pub fn follower_window_bytes(&self) -> u64 {
        let of_memory = self.config.overlay_generation_bytes as u64 / 4;
        of_memory.min(self.config.log.client_bytes() / 16).min(pacing::FOLLOWER_WINDOW_BYTES_MAX)
    }

    /// From now on no checkpoint waits until a dropped tree is freed. Formats before 15 cannot store that.
    pub fn allow_background_freeing(&mut self) {
        self.merger.reclaimer.may_list = true;
    }

    /// A write of `key` was counted by the size of the item that it replaces.
    pub fn old_size_counted(&mut self, key: &[u8]) {
        self.merger.replaced.old_size_counted(key);
    }

    /// Write units that merges have found since the last call, beyond what was counted at the writes.
    pub fn take_uncounted_units(&mut self) -> Vec<(GroupOrdinal, Units)> {
        self.merger.replaced.take_uncounted_units()
    }

    /// For simulations: occupies the file's free blocks until the next start, except for the reserves and what a Put of
    /// `bytes` needs.
    pub fn occupy_free_space(&self, bytes: usize, memtable: &Memtable, pages: &mut PageStore) {
        self.reservation.occupy_free_space(bytes, memtable, pages);
    }
}

#[cfg(test)]
impl Checkpointer {
    pub(super) fn phase_name(&self) -> String {
        match self.phase {
            Phase::Committing => format!("{:?}", self.committer.step),
            phase => format!("{phase:?}"),
        }
    }

    pub(super) fn config_mut(&mut self) -> &mut StoreConfig {
        &mut self.config
    }

    pub(super) fn force_phase(&mut self, phase: Phase) {
        self.enter(phase);
    }

    pub(super) fn force_blocked(&mut self, blocked: bool) {
        self.merger.progress.is_blocked = blocked;
    }

    pub(super) fn merged_entries(&self) -> usize {
        self.merger.progress.merged_entries
    }

    pub(super) fn page_writes(&self) -> usize {
        self.committer.page_writes
    }

    pub(super) fn is_clearing(&self) -> bool {
        self.schedule.cleared
    }

    pub(super) fn catalog(&self) -> crate::tree::TreeRef {
        self.merger.catalog
    }
}
