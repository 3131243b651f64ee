//! Decides when a table is verified. A verification reads the entire table, so a large one waits until enough has
//! changed, and an unchanged one for the *scrub*, which reads every object.
//!
//! A table of up to 16 MiB is verified after any change. Snapshots and backups are read back after they are written,
//! and a snapshot again before older objects expire. The next scrub skips those objects.

use std::time::Duration;

use forebay_archive::{ArchivedTable, TableView, micros};

use super::MaintenanceOptions;
use crate::archiver::{SnapshotPolicy, VerifyOptions};
use crate::runtime::scheduler::{Budget, JobKind, JobSpec};

/// Verifications of a large table download about so many bytes for each byte of new segments.
const READ_FACTOR: u64 = 16;
/// A verification speeds up if it would take longer.
const DEADLINE: Duration = Duration::from_secs(12 * 3600);
/// The verifications that one node coordinates at once.
const COORDINATED_MAX: usize = 2;

impl MaintenanceOptions {
    pub(in crate::archiver) fn retention_of(&self, table: &ArchivedTable) -> Duration {
        // A deletion may be noticed only after days.
        let days = table
            .definition
            .settings
            .recovery_days()
            .filter(|_| table.deleted_micros.is_none())
            .unwrap_or(u32::MAX);
        self.retention.min(Duration::from_secs(u64::from(days) * 86_400))
    }

    fn snapshot_age_max(&self) -> Duration {
        self.snapshots.age_max.min(self.retention / 2)
    }

    /// Since when the table's verification has been due, as far as the archive shows. `now_micros` stands in for an
    /// unknown time.
    pub(super) fn due_micros(&self, view: &TableView, now_micros: u64) -> Option<u64> {
        let Some(last) = &view.verification else {
            return Some(view.logged.earliest_micros().unwrap_or(now_micros).min(now_micros));
        };
        let rested = passed(last.finished_micros, self.verify_interval, now_micros)?;
        let bytes = view.verification_bytes(false);
        let (new_bytes, latest_micros) = (view.unverified_bytes(), view.logged.latest_micros());
        let has_changed = new_bytes > 0 || last.time_micros != latest_micros;
        let is_worthwhile = has_changed && bytes <= self.small_bytes.max(new_bytes * READ_FACTOR);
        let snapshot_age_micros = (view.unsnapshotted_since_micros())
            .map(|since| latest_micros.unwrap_or(0).max(now_micros).saturating_sub(since));
        let needs_snapshot = snapshot_age_micros >= Some(micros(self.snapshot_age_max()));
        let scrub_micros = self.scrub_micros(view, now_micros).map(|it| it.max(rested));
        scrub_micros.or((is_worthwhile || needs_snapshot).then_some(now_micros))
    }

    fn scrub_micros(&self, view: &TableView, now_micros: u64) -> Option<u64> {
        let last = view.verification.as_ref().and_then(|it| it.everything_read_micros);
        last.map_or(Some(now_micros), |it| passed(it, self.read_everything_interval, now_micros))
    }

    pub(super) fn verify_options(&self, view: &TableView, now_micros: u64) -> VerifyOptions {
        VerifyOptions {
            reads_everything: self.scrub_micros(view, now_micros).is_some(),
            read_since_micros: view.verification.as_ref().and_then(|it| it.everything_read_micros),
            stores_result: true,
            snapshots: Some(SnapshotPolicy { age_max: self.snapshot_age_max(), ..self.snapshots }),
        }
    }

    pub(super) fn job(&self, table: &str) -> JobSpec {
        let bytes_per_second = self.bytes_per_second;
        let budget = Budget::Light { bytes_per_second, steps_max: COORDINATED_MAX };
        JobSpec { deadline: Some(DEADLINE), ..JobSpec::new(JobKind::VerifyArchive, table, budget) }
    }
}

/// When `interval` had passed after `last_micros`. A time that far in the future comes from a wrong clock.
fn passed(last_micros: u64, interval: Duration, now_micros: u64) -> Option<u64> {
    (last_micros.abs_diff(now_micros) >= micros(interval))
        .then(|| last_micros.saturating_add(micros(interval)).min(now_micros))
}
