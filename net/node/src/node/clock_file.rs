//! The file `clock`: a [`LastRun`] in JSON, which reveals a jump of the clock across a restart.

use std::path::Path;
use std::sync::Arc;

use forebay_core::clock::LastRun;
use forebay_core::table::{from_json, to_json};
use forebay_core::time::Nanos;
use forebay_storage::directory::replace_file;

use crate::metrics::ShardMetrics;
use crate::ring::since_boot;

const FILE: &str = "clock";
const FILE_NEW: &str = "clock.new";
/// The file is replaced at this age, or when the clock was stepped by the next amount.
const AGE_MILLIS_MAX: u64 = 300_000;
const STEP_MILLIS_MAX: u64 = 500;

/// See [`LastRun::boot`].
pub(super) fn boot_id() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

/// None if the file is missing or unreadable.
pub(super) fn read(directory: &Path) -> Option<LastRun> {
    from_json(&std::fs::read(directory.join(FILE)).ok()?)
}

/// Replaces the file if `saved`, which this process wrote last, is outdated.
pub(super) fn update(directory: &Path, shards: &[Arc<ShardMetrics>], saved: &mut Option<LastRun>) {
    let zeros = shards.iter().map(|it| it.clock_boot_time_microseconds.get() / 1_000);
    let Some(zero_millis) = zeros.filter(|it| *it > 0).min() else { return };
    let uptime_millis = since_boot().0 / Nanos::PER_MILLI;
    if saved.as_ref().is_none_or(|it| {
        uptime_millis > it.uptime_millis + AGE_MILLIS_MAX
            || zero_millis.abs_diff(it.zero_millis) > STEP_MILLIS_MAX
    }) {
        let last = saved.insert(LastRun { boot: boot_id(), zero_millis, uptime_millis });
        // An outdated file causes at most a false alarm.
        let _ = replace_file(directory, FILE_NEW, FILE, to_json(last).as_bytes());
    }
}
