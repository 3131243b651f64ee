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
//!     │           Writing: the remaining dirty pages, and the space map's bitmaps
//!     │              ▼
//!     │           Flushing ─► Logging: waits until the applied entries are durable in this WAL
//!     │              ▼
//!     │           Superblock (durable) ─► WAL trimmed, pages freed earlier become reusable
//!     └──────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! This module decides when a checkpoint begins, and freezes its input. [`merge`] and [`commit`] carry it out.
//! [`pacing`], [`pacer`] and [`throttle`] set its speed and that of writes, and [`reservation`] keeps disk
//! space for it. The [`reclaimer`] finds the pages of dropped trees.
//!
//! One checkpoint runs at a time, and the checkpointer owns the superblock and the catalog's root.
//!
//! **Rule (superblock).** Pages and bitmaps are written and flushed before the superblock is written, and that
//! write is durable when it completes. The WAL is trimmed to the *older* of the two superblocks.
//!
//! **Snapshots.** A checkpoint includes a received snapshot that is ready. It adopts the new tree's pages and
//! frees the old tree's instead of merging that group, and keeps the frozen generation until the superblock is
//! durable ([`super::snapshot`]).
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
mod throttle;

use forebay_core::ids::Lsn;
use forebay_core::time::Nanos;

use super::disk_queue::DiskQueue;
use super::groups::TreeSharing;
use super::{
    GroupOrdinal, Groups, Memtable, PageStore, SnapshotReceiver, StoreConfig, StoreStats,
    TYPICAL_ENTRY_BYTES, Wal, Work,
};
use crate::block::OpId;
use crate::log::{AppendError, LogPoint};
use crate::space::SpaceRoot;
use crate::superblock::Superblock;
use crate::tree::merge::Merge;
use crate::tree::{ChildRef, PageRef, TreeRef};
use pacer::Pacer;
use pacing::Begun;
use reclaimer::Reclaimer;
use replaced::Replaced;
use reservation::Merging;

pub(super) use reservation::{RESERVE_BLOCKS, compound_blocks, first_blocks};

/// The delay from a split to the checkpoint that separates the halves. The child's first election takes several
/// WAL writes in sequence, and each would queue behind the checkpoint's pages.
const SPLIT_DELAY_NANOS: u64 = 100 * Nanos::PER_MILLI;

/// When the WAL holds more than this share of its client space, a checkpoint begins, provided that it or the
/// next one trims [`LOG_GAIN_PART`] of that space.
const LOG_HELD_PERCENT_MAX: u64 = 75;
/// The least gain that justifies such a checkpoint. Members may need most of the WAL for a long time, and
/// back-to-back checkpoints would then trim a few batches each.
const LOG_GAIN_PART: u64 = 8;

#[derive(Debug)]
pub(super) enum Phase {
    Idle,
    Merging,
    Catalog,
    Writing,
    Sealing {
        writes_left: usize,
        /// None until the last bitmap is encoded.
        root: Option<SpaceRoot>,
    },
    Flushing {
        op: OpId,
        root: SpaceRoot,
    },
    /// Waits until the WAL is durable up to `required_lsn`.
    Logging {
        root: SpaceRoot,
    },
    Superblock {
        op: OpId,
        superblock: Superblock,
    },
}

/// One group's work in a checkpoint.
#[derive(Clone, Copy, Debug)]
struct Part {
    group: GroupOrdinal,
    drop: bool,
    /// Its tree has the items of other groups, too: it gets one of its own.
    cuts: bool,
}

/// See the module's docs.
pub struct Checkpointer {
    config: StoreConfig,
    node_id: u128,
    /// The newest durable one.
    superblock: Superblock,
    /// The catalog tree as of the last merge.
    catalog: TreeRef,
    phase: Phase,
    merge: Merge,
    cursor: Option<input::Position>,
    replaced: Replaced,
    /// Pages that the merge needs soon; empty between turns.
    read_ahead: Vec<PageRef>,
    parts: Vec<Part>,
    /// A group was divided since it began.
    divided: bool,
    /// When the next one begins for that, at the latest.
    cuts_at: Option<Nanos>,
    next_part: usize,
    reclaimer: Reclaimer,
    catalog_changes: Vec<merge::CatalogChange>,
    next_change: usize,
    point: LogPoint,
    /// The oldest entry that a member needs, at most the point.
    history_start: Lsn,
    /// The log is durable up to here before the superblock is written.
    required_lsn: Lsn,
    /// Entries frozen and entries merged.
    frozen_entries: usize,
    merged_entries: usize,
    units_used: usize,
    begun: Begun,
    pacer: Pacer,
    merging: Merging,
    /// The last checkpoint was empty, to free pages for the next one, which follows at once.
    cleared: bool,
    /// Writes begun when the last slice ran.
    paid_writes: u64,
    /// It waits for a corrupt page or for space on a full disk, possibly forever.
    blocked: bool,
    /// A write was rejected that a checkpoint makes space for.
    hastened: bool,
    /// A caller waits for the changes to be in a checkpoint.
    wanted: bool,
    /// See [`Checkpointer::begin_early`].
    is_early: bool,
    /// What this shard's leaders have trimmed since the last freeze.
    trimmed_bytes: u64,
    /// The share of their budget that deletes have used since then; see [`Checkpointer::count_delete`].
    deletes_used: f64,

    begun_at: Nanos,
    finished_at: Nanos,
    last_nanos: u64,
    number: u64,
    written_bytes: u64,
    page_writes: usize,
    /// A checkpoint is due even without changes.
    format: bool,
    /// It began because of time or volume, and nothing waits for it.
    is_routine: bool,
    /// The last one had no time to spare.
    was_pressed: bool,
    /// A throttled checkpoint pauses until then.
    paused_until: Nanos,
}

impl Checkpointer {
    pub(super) fn new(
        config: StoreConfig,
        node_id: u128,
        superblock: Superblock,
        dropped: Vec<ChildRef>,
        now: Nanos,
    ) -> Checkpointer {
        let number = superblock.checkpoint;
        Checkpointer {
            config,
            node_id,
            superblock,
            catalog: superblock.catalog,
            phase: Phase::Idle,
            merge: Merge::new(TreeRef::EMPTY),
            cursor: None,
            replaced: Replaced::new(),
            read_ahead: Vec::new(),
            parts: Vec::new(),
            divided: false,
            cuts_at: None,
            next_part: 0,
            reclaimer: Reclaimer::resume(dropped),
            catalog_changes: Vec::new(),
            next_change: 0,
            point: LogPoint::default(),
            history_start: Lsn(0),
            required_lsn: Lsn(0),
            frozen_entries: 0,
            merged_entries: 0,
            units_used: 0,
            begun: Begun::default(),
            pacer: Pacer::default(),
            merging: Merging::default(),
            cleared: false,
            paid_writes: 0,
            blocked: false,
            hastened: false,
            wanted: false,
            is_early: false,
            trimmed_bytes: 0,
            deletes_used: 0.0,

            begun_at: now,
            finished_at: now,
            last_nanos: 0,
            number,
            written_bytes: 0,
            page_writes: 0,
            format: number == 0,
            is_routine: false,
            was_pressed: false,
            paused_until: now,
        }
    }

    /// Lets the next checkpoint begin as soon as it can.
    pub(super) fn hasten(&mut self) {
        self.hastened = true;
    }

    /// Begins the next checkpoint as soon as anything has changed.
    pub fn want(&mut self) {
        self.wanted = true;
    }

    /// Lets the next checkpoint begin at once, whether anything has changed or not.
    pub(super) fn demand(&mut self) {
        self.format = true;
    }

    /// Like [`Checkpointer::demand`], but the checkpoint is not urgent.
    pub(super) fn begin_early(&mut self) {
        self.is_early = true;
    }

    /// Whether it waits for a corrupt page or for space on a full disk.
    pub(super) fn is_blocked(&self) -> bool {
        self.blocked
    }

    pub(super) fn is_idle(&self) -> bool {
        matches!(self.phase, Phase::Idle)
    }

    /// The number of the last complete checkpoint.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number
    }

    pub(super) fn finished_at(&self) -> Nanos {
        self.finished_at
    }

    pub(super) fn last_nanos(&self) -> u64 {
        self.last_nanos
    }

    /// A split was applied: a checkpoint must give each half a tree of its own.
    pub(super) fn note_split(&mut self) {
        self.divided = true;
    }

    /// The next checkpoint merges at once, without an empty one before it.
    pub(super) fn skip_clearing(&mut self) {
        self.cleared = true;
    }

    /// Adds a group that was created as the checkpoint began.
    pub(super) fn include(&mut self, group: GroupOrdinal) {
        self.parts.push(Part { group, drop: false, cuts: false });
    }

    pub(super) fn includes(&self, group: GroupOrdinal) -> bool {
        self.parts.iter().any(|part| part.group == group)
    }

    /// Sets the deadline of the checkpoint that must follow a split.
    pub(super) fn schedule_split(&mut self, now: Nanos) {
        if self.divided {
            self.cuts_at.get_or_insert(now + SPLIT_DELAY_NANOS);
        }
    }

    /// Whether a checkpoint should begin now. If not, `work` says when to check again.
    #[expect(clippy::too_many_arguments, reason = "names each part that it uses")]
    pub(super) fn is_due(
        &mut self,
        now: Nanos,
        work: &mut Work,
        groups: &Groups,
        wal: &Wal,
        memtable: &Memtable,
        pages: &PageStore,
        receiver: &SnapshotReceiver,
        disk: &DiskQueue,
    ) -> bool {
        let is_saturated = self.pacer.take_saturated();
        work.run_again |= is_saturated;
        // Memory and disk differ from a snapshot's superblock until the shell takes the snapshot.
        if receiver.is_durable() {
            work.run_again = true;
            return false;
        }
        let config = &self.config;
        let changed = memtable.overlay().active_entries() > 0 || groups.any_changed();
        let due_at = self.finished_at + config.checkpoint_interval_nanos;
        let paced = !config.checkpoints_off
            && (now >= due_at || is_saturated || self.is_filling(wal, memtable));
        let cuts_at = self.cuts_at;
        let is_needed = self.format
            || cuts_at.is_some_and(|at| now >= at)
            || receiver.is_ready()
            || (changed && self.wanted)
            || (changed
                && (disk.is_closing() || !memtable.overlay().has_room(TYPICAL_ENTRY_BYTES)))
            || self.cleared
            || self.log_needs_checkpoint(groups, wal)
            || self.disk_needs_checkpoint(changed, now, work, memtable, pages);
        if !(is_needed || self.is_early || changed && paced) {
            if changed && !config.checkpoints_off {
                work.wake_by(due_at);
            }
            cuts_at.into_iter().for_each(|at| work.wake_by(at));
            return false;
        }
        self.is_routine = !is_needed && cuts_at.is_none() && !self.hastened;
        true
    }

    /// Whether the overlay, the WAL or the deletes' budget has reached its checkpoint threshold.
    fn is_filling(&self, wal: &Wal, memtable: &Memtable) -> bool {
        let (config, end) = (&self.config, wal.log().end_lsn().0);
        let percent = u64::from(config.log_fill_percent) * config.log.client_bytes();
        // The WAL is trimmed to the older superblock, so it holds the writes of two checkpoints.
        let log_filling = (end - wal.log().trim_lsn().0) * 100 >= percent
            && (end - self.superblock.log_start.lsn.0) * 200 >= percent;
        let overlay = memtable.overlay().fill().active.max(self.deletes_used) * 100.0;
        overlay >= f64::from(config.overlay_fill_percent) || log_filling
    }

    /// Whether trimming the WAL needs a checkpoint, with or without changes. The WAL is trimmed to the older
    /// superblock, so a second checkpoint may have to follow the first before any write fits.
    fn log_needs_checkpoint(&self, groups: &Groups, wal: &Wal) -> bool {
        let (trim, start) = (wal.log().trim_lsn(), self.superblock.log_start.lsn);
        // What another checkpoint trims to.
        let next_trim = self.superblock.history_start();
        let (held, all) = (wal.log().end_lsn().0 - trim.0, self.config.log.client_bytes());
        let gain = next_trim.0.saturating_sub(trim.0);
        // The compactor may copy as fast as the WAL is written, so a checkpoint may release that much.
        let written =
            if groups.member_count() > 0 { wal.log().durable_lsn().0 - start.0 } else { 0 };
        let nearly_full = held * 100 >= all * LOG_HELD_PERCENT_MAX;
        let pays = nearly_full && gain.max(written) >= all / LOG_GAIN_PART;
        let full = || {
            let room = wal.log().check_room(TYPICAL_ENTRY_BYTES);
            self.hastened || matches!(room, Err(AppendError::Full { .. }))
        };
        pays || (trim < next_trim || start < wal.log().durable_lsn()) && full()
    }

    /// Begins an empty checkpoint. It only replaces the older superblock, which makes freed pages reusable.
    pub(super) fn begin_clearing(
        &mut self,
        now: Nanos,
        groups: &Groups,
        wal: &Wal,
        memtable: &Memtable,
        pages: &PageStore,
    ) {
        self.begin_reservation(0, 0, pages);

        self.cleared = true;
        self.point = self.superblock.log_start;
        self.history_start = self.superblock.history_start();
        self.required_lsn = Lsn(0);
        self.begun_at = now;
        (self.frozen_entries, self.merged_entries) = (0, 0);
        self.phase = Phase::Writing;
        self.begin_pace(now, groups, wal, memtable);
    }

    /// Begins a checkpoint: freezes the overlay, and a slot of each changed group.
    pub(super) fn freeze(
        &mut self,
        now: Nanos,
        groups: &mut Groups,
        wal: &Wal,
        memtable: &mut Memtable,
        pages: &mut PageStore,
    ) {
        let point = wal.log().durable_point();
        let bytes = self.active_single_bytes(memtable, pages);
        let frozen = memtable.overlay_mut().freeze();
        let (entries, visible_keys) = frozen.map_or((0, 0), |it| (it.entries, it.visible_keys));
        self.begin_reservation(entries as u64, bytes, pages);
        pages.space_mut().freeze_aside(memtable.staged().runs());
        pages.space_mut().freeze_wide_writes(memtable.unapplied_entries() as u64);

        pages.clear_run_refused();
        self.format = false;
        self.cleared = false;
        self.hastened = false;
        self.wanted = false;
        self.is_early = false;
        self.trimmed_bytes = 0;
        self.deletes_used = 0.0;
        self.point = point;
        self.begun_at = now;
        self.frozen_entries = visible_keys;
        self.merged_entries = 0;
        self.units_used = 0;
        self.parts.clear();
        (self.divided, self.cuts_at) = (false, None);
        self.next_part = 0;
        self.catalog_changes.clear();
        self.next_change = 0;
        let is_standalone = groups.is_standalone();
        for (group, state) in groups.iter_mut() {
            if std::mem::take(&mut state.changed) {
                state.frozen_slot = state.applied_slot();
                if let Some(member) = &mut state.member {
                    member.freeze();
                    // **Rule (trimming).** In a group of one, this checkpoint is enough. If the entries went only
                    // with the next one, the log would hold three checkpoints' worth, not two.
                    let is_whole = state.sharing == TreeSharing::None && !member.is_damaged();
                    if is_standalone && is_whole && member.is_sole() {
                        member.freeze_trimmed();
                    }
                }
                state.frozen_lineage.clone_from(&state.lineage);
                state.tree_of = None;
                let cuts = state.sharing == TreeSharing::Shared;
                self.parts.push(Part { group, drop: state.drop_chosen, cuts });
            }
        }
        // The tree's original owner goes first: if the tree is corrupt, no child gets a part of it.

        self.parts.sort_by_key(|part| part.cuts && !groups.get(part.group).in_catalog);
        self.phase = Phase::Merging;
        self.freeze_history(point, groups, wal);
    }

    /// Fixes the start of the WAL that this checkpoint needs.
    fn freeze_history(&mut self, point: LogPoint, groups: &Groups, wal: &Wal) {
        // This includes members whose drop is not durable yet.
        let kept = groups.iter().filter(|(_, state)| !state.drop_chosen);
        let members = kept.filter_map(|(_, state)| state.member.as_ref());
        let oldest = members.filter_map(|member| member.oldest_needed()).min();
        self.history_start = oldest.map_or(point.lsn, |oldest| oldest.min(point.lsn));
        let needs_log = groups.member_count() > 0 || oldest.is_some();
        self.required_lsn = if needs_log { wal.log().end_lsn() } else { Lsn(0) };
    }

    /// Fills in its part of the statistics.
    pub(super) fn add_stats(&self, stats: &mut StoreStats) {
        stats.checkpoint_number = self.number();
        stats.checkpoint_finished_at = self.finished_at();
        stats.checkpoint_nanos = self.last_nanos();
        stats.checkpoint_written_bytes = self.written_bytes;
        stats.pages_dropped_bytes = self.reclaimer.remaining_bytes();
    }

    pub(super) fn superblock(&self) -> &Superblock {
        &self.superblock
    }

    pub(super) fn phase(&self) -> &Phase {
        &self.phase
    }
}

#[cfg(test)]
impl Checkpointer {
    pub(super) fn phase_name(&self) -> String {
        format!("{:?}", self.phase)
    }

    pub(super) fn config_mut(&mut self) -> &mut StoreConfig {
        &mut self.config
    }

    pub(super) fn force_phase(&mut self, phase: Phase) {
        self.phase = phase;
    }

    pub(super) fn force_blocked(&mut self, blocked: bool) {
        self.blocked = blocked;
    }

    pub(super) fn merged_entries(&self) -> usize {
        self.merged_entries
    }

    pub(super) fn page_writes(&self) -> usize {
        self.page_writes
    }

    pub(super) fn is_clearing(&self) -> bool {
        self.cleared
    }

    pub(super) fn catalog(&self) -> TreeRef {
        self.catalog
    }
}
