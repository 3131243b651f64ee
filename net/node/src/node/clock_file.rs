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
    // A time from before a reboot is saved too, because it has run on since. But the next start must doubt it again.
    let is_from_last_boot = shards.iter().any(|it| it.clock_from_last_boot.get() > 0);
    if saved.as_ref().is_none_or(|it| {
        uptime_millis > it.uptime_millis + AGE_MILLIS_MAX
            || zero_millis.abs_diff(it.zero_millis) > STEP_MILLIS_MAX
    }) {
        let boot = if is_from_last_boot { String::new() } else { boot_id() };
        let last = saved.insert(LastRun { boot, zero_millis, uptime_millis });
        // An outdated file causes at most a false alarm.
        let _ = replace_file(directory, FILE_NEW, FILE, to_json(last).as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::ids::ShardId;

    use super::*;
    use crate::metrics::MetricNames;

    #[test]
    fn a_time_from_before_a_reboot_is_saved_without_this_boots_id_until_it_is_accepted() {
        let names = MetricNames { requests: &[], replies: &[], refusals: &[] };
        let shards = [Arc::new(ShardMetrics::new(ShardId(0), names))];
        let (directory, mut saved) = (tempfile::tempdir().unwrap(), None);
        for (is_from_last_boot, zero_millis, boot) in
            [(1, 5_000, String::new()), (0, 9_000, boot_id())]
        {
            shards[0].clock_from_last_boot.set(is_from_last_boot);
            shards[0].clock_boot_time_microseconds.set(zero_millis * 1_000);
            update(directory.path(), &shards, &mut saved);
            let last = read(directory.path()).unwrap();
            assert_eq!((last.zero_millis, last.boot), (zero_millis, boot));
        }
    }
}
