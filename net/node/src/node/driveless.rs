//! A shard whose drive has failed or is missing, on a cluster's node with several drives.
//!
//! ```text
//!   a failed write, an unreadable drive ─► the shard stops as in a crash ─► it reopens on an empty store in memory
//! ```
//!
//! The shard keeps its ports, because clients probe them and shard 0 works for the whole node. It redirects requests,
//! takes no members, and tells the leaders of its former members that those are gone, so they are rebuilt elsewhere.
//!
//! **Rule (failed drive).** It leaves the drive's files alone, and peers keep what they know of the WAL there. So if
//! the drive is back at a later start, the members that were not replaced continue, unless a recovery has barred it.

use std::fmt::Display;

use forebay_core::ids::ShardId;
use forebay_storage::directory::{DataDirectory, DirectoryError, ShardFiles};
use forebay_storage::log::{LogConfig, SEGMENT_BYTES_MIN, SEGMENTS_MIN};
use forebay_storage::store::{INCARNATION_STEP_MAX, Store, StoreConfig, StoreFailure};

use super::NodeError;
use super::config::MEMORY_BYTES_PER_SHARD_MIN;
use super::shard_thread::ShardPlan;
use crate::metrics::ShardMetrics;
use crate::operator::boottime_nanos;
use crate::recover::Drive;
use crate::shard::Shard;

/// Records that the shard's drive has failed. A running shard stops using it in its next turn.
pub(super) fn mark(metrics: &ShardMetrics) {
    if !is_marked(metrics) {
        metrics.drive_failed_since_boottime_nanoseconds.set(boottime_nanos());
    }
    metrics.disk_available_bytes.set(0);
}

pub(super) fn is_marked(metrics: &ShardMetrics) -> bool {
    metrics.drive_failed_since_boottime_nanoseconds.get() > 0
}

/// Like [`mark`], and logs the reason.
pub(super) fn give_up(metrics: &ShardMetrics, reason: &dyn Display) {
    tracing::error!(
        "shard {} continues without its drive, and holds no replicas: {reason}",
        metrics.shard()
    );
    mark(metrics);
}

/// Whether the shard must stop using its drive now.
pub(super) fn is_due(store: &Store, metrics: &ShardMetrics, directory: &DataDirectory) -> bool {
    if store.is_driveless {
        return false;
    }
    let failure = store.failure().filter(|it| !matches!(it, StoreFailure::Forgotten { .. }));
    if let Some(failure) =
        failure.filter(|_| !is_marked(metrics) && directory.survives_drive_failure())
    {
        give_up(metrics, &failure);
    }
    is_marked(metrics)
}

/// Opens the shard's files, or else files in memory. The flag is true for the latter.
pub(super) fn open_files(
    directory: &DataDirectory,
    shard: ShardId,
    metrics: &ShardMetrics,
) -> Result<(ShardFiles, bool), NodeError> {
    if !is_marked(metrics) {
        match directory.open_shard(shard) {
            Err(error @ DirectoryError::InUse { .. }) => return Err(error.into()),
            Err(error) if directory.survives_drive_failure() => give_up(metrics, &error),
            opened => return Ok((opened?, false)),
        }
    }
    let files = ShardFiles::in_memory(SEGMENT_BYTES_MIN * u64::from(SEGMENTS_MIN));
    Ok((files.map_err(NodeError::Thread)?, true))
}

/// What the node has stored of the shard's drive.
pub(super) fn describe(directory: &DataDirectory, shard: ShardId) -> Drive {
    Drive {
        path: directory.drive_path(shard).display().to_string(),
        is_barred: directory.is_barred(shard),
    }
}

/// Bars the drive if a recovery has asked for that. The shard has no replicas, so it may block.
pub(super) fn bar_if_asked(shard: &mut Shard, number: ShardId, directory: &DataDirectory) {
    if shard.take_drive_to_bar() {
        match directory.bar_shard(number) {
            Ok(()) => shard.set_drive_state(describe(directory, number)),
            Err(error) => {
                tracing::error!("cannot store that shard {number} has lost its drive: {error}")
            }
        }
    }
}

/// The smallest sizes, for a store that stays empty.
pub(super) fn store_config(usual: StoreConfig) -> StoreConfig {
    let memory_bytes = MEMORY_BYTES_PER_SHARD_MIN as usize;
    StoreConfig {
        log: LogConfig { segment_bytes: SEGMENT_BYTES_MIN, segments: SEGMENTS_MIN, ..usual.log },
        overlay_generation_bytes: memory_bytes / 8,
        cache_bytes: memory_bytes / 4 * 3,
        ..usual
    }
}

/// A peer knows a later incarnation than the remaining drives do. A store in memory cannot carry that to its next
/// opening, so the drives record it.
pub(super) fn pass_incarnation(plan: &ShardPlan, store: &Store) -> Result<(), DirectoryError> {
    match store.failure() {
        Some(StoreFailure::Forgotten { seen, .. }) if store.is_driveless => {
            plan.directory.note_incarnation(plan.shard, seen.incarnation + INCARNATION_STEP_MAX)
        }
        _ => Ok(()),
    }
}
