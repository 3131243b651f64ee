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

use super::pacer::HEAD_START;
use crate::store::{StoreConfig, Wal};

/// Throttling stops after this time without a WAL write.
const IDLE_NANOS: u64 = 50 * Nanos::PER_MILLI;
/// A throttled checkpoint ends within this time or the checkpoint interval, which bounds the replay after a
/// crash.
const THROTTLED_NANOS_MAX: u64 = 10 * Nanos::PER_SECOND;
/// A throttled step starts no further page write after this many bytes.
pub(super) const STEP_BYTES: u64 = 64 << 10;

/// Whether pauses would help WAL writes.
pub(super) fn is_useful(config: &StoreConfig, now: Nanos, wal: &Wal) -> bool {
    config.checkpoint_rest_nanos > 0 && now < wal.last_write_at() + IDLE_NANOS
}

/// Whether a checkpoint's `finished` share exceeds the used share of its time, and of the pacer's head start. So it ends
/// before the pacer slows any write. It has a head start of its own, because a merge shows no progress at first.
pub(super) fn is_ahead(
    config: &StoreConfig,
    nanos: u64,
    headroom_used: f64,
    finished: f64,
) -> bool {
    let of_time = nanos as f64 / THROTTLED_NANOS_MAX.min(config.checkpoint_interval_nanos) as f64;
    of_time.max(headroom_used / HEAD_START) <= HEAD_START + (1.0 - HEAD_START) * finished
}
