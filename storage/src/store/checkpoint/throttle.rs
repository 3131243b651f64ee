//! Throttles non-urgent checkpoints, so that WAL writes do not queue behind page writes.
//!
//! ```text
//!   at full speed   ████████                               30 MB in a tenth of a second
//!   throttled       ▌ ▌ ▌ ▌ ▌ ▌ ▌ ▌ ▌ ▌ ▌ ▌ ▌ ▌ ▌ ▌ ▌ ▌    a slice and a page write, then a pause
//! ```
//!
//! Every WAL write is flushed, so it waits for all pages that the device accepted before it. At full speed
//! those are megabytes, and one table's checkpoint sets the tail latency of all tables.
//!
//! Throttling never delays a write. The checkpoint stays ahead of the writes that use up its
//! [headroom](super::pacing), and runs at full speed as soon as anything waits for it or the WAL is idle.

use forebay_core::time::Nanos;

use crate::store::{StoreConfig, Wal, Work};

/// A throttled checkpoint aims to end when writes have used this share of the headroom, before the pacer slows
/// any.
const THROTTLED_DONE_AT: f64 = 0.2;
/// The part of that share which writes may use before any progress. The first write takes an entire overlay
/// chunk.
const THROTTLED_HEAD_START: f64 = 0.33;
/// If writes have used more headroom at a checkpoint's end, the device is busy, and the next checkpoint is not
/// throttled.
const PRESSED_AT: f64 = 0.4;
/// Throttling stops after this time without a WAL write.
const IDLE_NANOS: u64 = 50 * Nanos::PER_MILLI;
/// A throttled checkpoint ends within this time or the checkpoint interval, which bounds the replay after a
/// crash.
const THROTTLED_NANOS_MAX: u64 = 10 * Nanos::PER_SECOND;
/// A throttled step starts no further page write after this many bytes.
pub(super) const STEP_BYTES: u64 = 64 << 10;

/// Decides when a non-urgent checkpoint pauses.
#[derive(Debug, Default)]
pub(super) struct CheckpointThrottle {
    /// The last checkpoint had no time to spare.
    was_pressed: bool,
    paused_until: Nanos,
}

impl CheckpointThrottle {
    /// Whether pauses would help WAL writes.
    pub(super) fn is_useful(&self, config: &StoreConfig, now: Nanos, wal: &Wal) -> bool {
        config.checkpoint_rest_nanos > 0
            && !self.was_pressed
            && now < wal.last_write_at() + IDLE_NANOS
    }

    /// Whether the pause has ended. If so, the next one begins.
    pub(super) fn take_step(&mut self, config: &StoreConfig, now: Nanos, work: &mut Work) -> bool {
        if now < self.paused_until {
            work.wake_by(self.paused_until);
            return false;
        }
        self.paused_until = now + config.checkpoint_rest_nanos;
        true
    }

    pub(super) fn checkpoint_ended(&mut self, headroom_used: f64) {
        self.was_pressed = headroom_used > PRESSED_AT;
    }
}

/// Whether a checkpoint's `finished` share exceeds the used share of its headroom and of its time.
pub(super) fn is_ahead(
    config: &StoreConfig,
    nanos: u64,
    headroom_used: f64,
    finished: f64,
) -> bool {
    let of_time = nanos as f64 / THROTTLED_NANOS_MAX.min(config.checkpoint_interval_nanos) as f64;
    let used = of_time.max(headroom_used / THROTTLED_DONE_AT);
    used <= THROTTLED_HEAD_START + (1.0 - THROTTLED_HEAD_START) * finished
}
