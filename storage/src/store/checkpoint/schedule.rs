//! Decides when the next checkpoint begins, and whether it is urgent.

use forebay_core::time::Nanos;

use crate::log::AppendError;
use crate::store::{Groups, Memtable, StoreConfig, TYPICAL_ENTRY_BYTES, Wal, Work};
use crate::superblock::Superblock;

/// The delay from a split to the checkpoint that separates the halves. The child's first election takes several
/// WAL writes in sequence, and each would queue behind the checkpoint's pages.
const SPLIT_DELAY_NANOS: u64 = 100 * Nanos::PER_MILLI;

/// The longest interval before a checkpoint that other work waits for, but not urgently: one that drops a tree, or the
/// first one of a new replica, without which a split is not settled.
const AWAITED_INTERVAL_NANOS: u64 = 30 * Nanos::PER_SECOND;

/// How long a routine checkpoint waits for the trims that are due: enough for a quorum to choose them.
const TRIM_DELAY_NANOS: u64 = 10 * Nanos::PER_MILLI;

/// When the WAL holds more than this share of its client space, a checkpoint begins, provided that it or the
/// next one trims [`LOG_GAIN_PART`] of that space.
const LOG_HELD_PERCENT_MAX: u64 = 75;
/// The least gain that justifies such a checkpoint. Members may need most of the WAL for a long time, and
/// back-to-back checkpoints would then trim a few batches each.
const LOG_GAIN_PART: u64 = 8;

/// The requests for a checkpoint since the last freeze.
#[derive(Debug, Default)]
pub(in crate::store) struct Schedule {
    /// A checkpoint is due even without changes.
    demanded: bool,
    /// A caller waits for the changes to be in a checkpoint.
    pub(super) wanted: bool,
    /// A write was rejected that a checkpoint makes space for.
    pub(super) hastened: bool,
    is_early: bool,
    /// See [`AWAITED_INTERVAL_NANOS`].
    pub(in crate::store) is_awaited: bool,
    /// A group was split since the freeze.
    pub(super) has_split: bool,
    split_due_at: Option<Nanos>,
    /// A change log may have rows to trim.
    pub(super) expects_trims: bool,
    /// When the routine checkpoint begins that waits for those trims.
    pub(super) trims_due_at: Option<Nanos>,
    /// The last checkpoint was empty, to free pages for the next one, which follows at once.
    pub(super) cleared: bool,
    /// The checkpoint under way began because of time or volume.
    is_routine: bool,
    pub(super) finished_at: Nanos,
}

impl Schedule {
    pub(super) fn new(is_new_shard: bool, now: Nanos) -> Schedule {
        Schedule { demanded: is_new_shard, finished_at: now, ..Schedule::default() }
    }

    /// Lets the next checkpoint begin as soon as it can.
    pub(in crate::store) fn hasten(&mut self) {
        self.hastened = true;
    }

    /// Lets the next checkpoint begin at once, whether anything has changed or not.
    pub(in crate::store) fn demand(&mut self) {
        self.demanded = true;
    }

    /// Like [`Schedule::demand`], but the checkpoint is not urgent.
    pub(in crate::store) fn begin_early(&mut self) {
        self.is_early = true;
    }

    /// The next checkpoint merges at once, without an empty one before it.
    pub(in crate::store) fn skip_clearing(&mut self) {
        self.cleared = true;
    }

    pub(in crate::store) fn finished_at(&self) -> Nanos {
        self.finished_at
    }

    /// When the timer begins the next checkpoint.
    pub(super) fn timer_at(&self, config: &StoreConfig) -> Nanos {
        let nanos_max = if self.is_awaited { AWAITED_INTERVAL_NANOS } else { u64::MAX };
        self.finished_at + config.checkpoint_interval_nanos.min(nanos_max)
    }

    /// Sets the deadline of the checkpoint that must follow a split.
    pub(in crate::store) fn schedule_split(&mut self, now: Nanos) {
        if self.has_split {
            self.split_due_at.get_or_insert(now + SPLIT_DELAY_NANOS);
        }
    }

    /// Whether a request calls for a checkpoint now.
    pub(super) fn is_requested(&self, changed: bool, now: Nanos) -> bool {
        let is_split_due = self.split_due_at.is_some_and(|at| now >= at);
        self.demanded || self.cleared || is_split_due || (changed && self.wanted)
    }

    /// Whether a checkpoint begins now: one that `is_needed`, or a routine one from `routine_at` on.
    pub(super) fn decide(
        &mut self,
        is_needed: bool,
        routine_at: Option<Nanos>,
        now: Nanos,
        work: &mut Work,
    ) -> bool {
        if self.expects_trims
            && self.trims_due_at.is_none()
            && routine_at.is_some_and(|at| now >= at)
        {
            (self.trims_due_at, work.run_again) = (Some(now + TRIM_DELAY_NANOS), true);
        }
        let routine_at = self.trims_due_at.or(routine_at);
        if !(is_needed || self.is_early || routine_at.is_some_and(|at| now >= at)) {
            routine_at.into_iter().chain(self.split_due_at).for_each(|at| work.wake_by(at));
            return false;
        }
        self.is_routine = !is_needed && self.split_due_at.is_none() && !self.hastened;
        true
    }

    /// The checkpoint that begins now satisfies all requests.
    pub(super) fn freeze(&mut self, installs_snapshot: bool) {
        let (is_routine, is_awaited) = (self.is_routine, self.has_split || installs_snapshot);
        *self = Schedule { is_routine, is_awaited, ..Schedule::new(false, self.finished_at) };
    }

    /// Whether a caller waits for the checkpoint under way, or for the next.
    pub(super) fn is_urgent(&self) -> bool {
        !self.is_routine || self.hastened || self.wanted || self.demanded || self.has_split
    }

    /// Whether trimming the WAL needs a checkpoint, with or without changes. The WAL is trimmed to the older
    /// superblock, so a second checkpoint may have to follow the first before any write fits.
    pub(super) fn log_needs_checkpoint(
        &self,
        config: &StoreConfig,
        superblock: &Superblock,
        groups: &Groups,
        wal: &Wal,
    ) -> bool {
        let (trim, start) = (wal.log().trim_lsn(), superblock.log_start.lsn);
        // What another checkpoint trims to.
        let next_trim = superblock.history_start();
        let (held, all) = (wal.log().end_lsn().0 - trim.0, config.log.client_bytes());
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
}

/// Whether the overlay, the WAL or the deletes' budget has reached its checkpoint threshold.
pub(super) fn is_filling(
    config: &StoreConfig,
    superblock: &Superblock,
    deletes_used: f64,
    wal: &Wal,
    memtable: &Memtable,
) -> bool {
    let end = wal.log().end_lsn().0;
    let percent = u64::from(config.log_fill_percent) * config.log.client_bytes();
    // The WAL is trimmed to the older superblock, so it holds the writes of two checkpoints.
    let log_filling = (end - wal.log().trim_lsn().0) * 100 >= percent
        && (end - superblock.log_start.lsn.0) * 200 >= percent;
    let overlay = memtable.overlay().fill().active.max(deletes_used) * 100.0;
    overlay >= f64::from(config.overlay_fill_percent) || log_filling
}
