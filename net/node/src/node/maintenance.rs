//! The shard's side of the maintenance lane: it submits sealed WAL segments for verification, and handles the
//! results.
//!
//! A segment that is kept for long is verified once, at a bounded rate, on a separate thread. The shard
//! exchanges only small messages with it. A mismatch is corruption only if the WAL still holds the segment when the
//! report arrives; otherwise the WAL has wrapped around, and the reader saw newer bytes. After corruption, the
//! shard takes a checkpoint, so that recovery no longer needs the segment.

use std::time::{Duration, Instant};

use forebay_core::time::Nanos;
use forebay_storage::maintenance::{
    KeptSegments, Verifier, VerifyJob, VerifyOutcome, VerifyReport,
};

use crate::metrics::ShardMetrics;
use crate::shard::Shard;

/// Bytes a second that background verification reads of each shard's log: a full log in about ten
/// seconds, a small part of what a device can do.
pub(super) const VERIFY_BYTES_PER_SECOND: u64 = 24 << 20;
/// Jobs on their way.
pub(super) const VERIFY_JOBS: usize = 8;
/// A segment that was not read by then is left.
const PIN: Duration = Duration::from_secs(60);

/// One shard's queues to and from the maintenance lane.
pub(super) struct Maintenance {
    verifier: Verifier,
    kept: KeptSegments,
}

impl Maintenance {
    pub(super) fn new(verifier: Verifier) -> Maintenance {
        Maintenance { verifier, kept: KeptSegments::default() }
    }

    /// Takes reports and hands out new segments. Now and then, not every turn.
    pub(super) fn step(&mut self, shard: &mut Shard, metrics: &ShardMetrics, now: Nanos) {
        while let Some(report) = self.verifier.poll() {
            take(&report, shard, metrics);
        }
        let wal = &shard.store().wal;
        self.kept.step(wal.sealed_segments(), wal.trim_lsn(), now, |segment| {
            self.verifier.submit(VerifyJob { segment, expires: Instant::now() + PIN }).is_ok()
        });
    }
}

/// What is wrong with a segment.
fn describe(found: &VerifyOutcome) -> String {
    match found {
        VerifyOutcome::Suspect { lsn, bad } => format!("at lsn {lsn}, {bad}"),
        VerifyOutcome::WrongEnd { .. } => {
            "its last batch is not the one that was written".to_owned()
        }
        VerifyOutcome::Unreadable { offset_bytes, errno: 0 } => {
            format!("short read at offset {offset_bytes}")
        }
        VerifyOutcome::Unreadable { offset_bytes, errno } => {
            let error = std::io::Error::from_raw_os_error(*errno);
            format!("reading at offset {offset_bytes} failed: {error}")
        }
        VerifyOutcome::Verified | VerifyOutcome::Expired => "nothing".to_owned(),
    }
}

fn take(report: &VerifyReport, shard: &mut Shard, metrics: &ShardMetrics) {
    metrics.maintenance_verified_bytes.add(report.bytes);
    let found = match &report.outcome {
        VerifyOutcome::Verified => {
            metrics.maintenance_verified_segments.add(1);
            return;
        }
        VerifyOutcome::Expired => return,
        found => found,
    };
    if shard.store().wal.still_holds(report.segment.start.lsn) {
        metrics.maintenance_damage_found.add(1);
        tracing::error!(
            "shard {}: WAL segment {} is corrupt on disk: {}. The node continues from memory, and is taking a \
             checkpoint after which recovery will not need the segment. If this happens again, replace the \
             device.",
            shard.store().shard(),
            report.segment.number,
            describe(found)
        );
        shard.note_log_damage();
    }
}
