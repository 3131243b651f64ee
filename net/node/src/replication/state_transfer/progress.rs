//! The progress of a member's copy, for status, commands and the log.

use std::fmt;

use forebay_core::ids::{GroupId, Slot};
use forebay_core::size::{ByteSize, duration};
use forebay_core::time::Nanos;
use forebay_storage::store::{InstallProgress, InstallStage};

use crate::admin::CopyStatus;

/// The rate is measured over windows of this length.
const WINDOW_NANOS: u64 = Nanos::PER_SECOND;
/// The rate follows a new window by this part.
const SMOOTHING_PART: u64 = 4;
/// Between two lines of progress in the log.
const LOG_NANOS: u64 = 10 * Nanos::PER_SECOND;

/// What a member remembers from its first transfer until it has its state.
#[derive(Debug)]
pub(in crate::replication) struct Progress {
    group: GroupId,
    begun_at: Nanos,
    status: CopyStatus,
    /// When the rate's window began, and the bytes that were done and contended then.
    window: (Nanos, u64, u64),
    log_at: Nanos,
    /// The bytes received up to the last interruption in the log.
    logged_bytes: u64,
    /// A source is ahead of the member's log, which has stood at this slot since then.
    pub(super) behind: Option<(Slot, Nanos)>,
    /// How often a source took too long to tell its digest.
    pub(super) digest_timeouts: u32,
}

impl Progress {
    pub(super) fn new(group: GroupId, now: Nanos) -> Progress {
        let (status, log_at) = (CopyStatus::default(), now + LOG_NANOS);
        Progress {
            group,
            begun_at: now,
            status,
            window: (now, 0, 0),
            log_at,
            logged_bytes: 0,
            behind: None,
            digest_timeouts: 0,
        }
    }

    /// `stage` is that of the store's copy, if that is this member's.
    pub(super) fn status(
        group: GroupId,
        this: Option<&Self>,
        stage: Option<InstallStage>,
    ) -> CopyStatus {
        let mut status = this.map(|this| this.status.clone()).unwrap_or_default();
        if stage != Some(InstallStage::Loading) {
            (status.bytes_per_second, status.seconds_left, status.slows_writes) = (0, None, false);
        }
        let stage = stage.map_or("waiting", |stage| match stage {
            InstallStage::Loading => "copying",
            InstallStage::Committing => "verifying",
        });
        CopyStatus { group: group.0, stage: stage.to_owned(), ..status }
    }

    pub(super) fn received(&mut self, bytes: u64) {
        self.status.bytes_received += bytes;
    }

    /// Takes the store's numbers, and logs them now and then. Returns when to call again at the latest.
    pub(super) fn update(&mut self, progress: Option<InstallProgress>, now: Nanos) -> Nanos {
        let status = &mut self.status;
        (status.bytes, status.bytes_total) =
            progress.map_or((0, 0), |it| (it.bytes, it.bytes_total));
        let (since, before, contended_before) = self.window;
        if now >= since + WINDOW_NANOS {
            let grown = u128::from(status.bytes.saturating_sub(before));
            let rate =
                (grown * u128::from(Nanos::PER_SECOND) / u128::from(now.since(since))) as u64;
            status.bytes_per_second = match status.bytes_per_second {
                0 => rate,
                before => (before * (SMOOTHING_PART - 1) + rate) / SMOOTHING_PART,
            };
            let left = status.bytes_total.saturating_sub(status.bytes);
            status.seconds_left =
                left.checked_div(status.bytes_per_second).filter(|_| status.bytes_total > 0);
            let contended = progress.map_or(0, |progress| progress.contended_bytes);
            status.slows_writes = contended > contended_before;
            self.window = (now, status.bytes, contended);
        }
        if now >= self.log_at {
            self.log_at = now + LOG_NANOS;
            let group = self.group;
            let status = Self::status(group, Some(self), progress.map(|it| it.stage));
            tracing::info!(group = group.0, "the replica of group {group} is incomplete: {status}");
        }
        self.window.0 + WINDOW_NANOS
    }

    /// The transfer has ended early, and the next one begins at the first key if it `restarts`.
    pub(super) fn interrupted(&mut self, reason: &dyn fmt::Display, restarts: bool) {
        let (group, status, reason) = (self.group, &mut self.status, reason.to_string());
        // Attempts in which nothing arrived follow each other quickly, and count as one.
        let has_received = std::mem::replace(&mut self.logged_bytes, status.bytes_received)
            < status.bytes_received;
        let is_first = status.interruption.is_none();
        if restarts && (has_received || status.interruption.as_ref() != Some(&reason)) {
            status.restarts += 1;
            tracing::warn!(group = group.0, "the copy of group {group} restarts: {reason}");
        } else if has_received || is_first {
            tracing::info!(group = group.0, "the copy of group {group} is interrupted: {reason}");
        }
        status.interruption = Some(reason);
    }

    /// The member has its state.
    pub(super) fn finish(&self, now: Nanos) {
        let (group, CopyStatus { bytes, bytes_received, .. }) = (self.group, &self.status);
        tracing::info!(
            group = group.0,
            "the replica of group {group} is complete: {} in {}, {} received",
            ByteSize(*bytes),
            duration(now.since(self.begun_at) as f64 / Nanos::PER_SECOND as f64),
            ByteSize(*bytes_received),
        );
    }
}

#[cfg(test)]
mod tests {
    use forebay_storage::store::GroupOrdinal;

    use super::*;

    #[test]
    fn status_has_the_measured_rate_the_time_left_and_the_restarts() {
        let mut progress = Progress::new(GroupId(7), Nanos(0));
        let stage = InstallStage::Loading;
        for second in 1..=3 {
            let (group, slot, bytes) = (GroupOrdinal(0), Slot(9), second * (10 << 20));
            let (items, items_total, bytes_total) = (0, 0, 100 << 20);
            let at = InstallProgress {
                group,
                slot,
                stage,
                items,
                items_total,
                bytes,
                bytes_total,
                contended_bytes: second,
            };
            progress.received(1);
            progress.update(Some(at), Nanos(second * Nanos::PER_SECOND));
        }
        progress.interrupted(&"the disk is full", true);
        progress.interrupted(&"the disk is full", true);
        let status = Progress::status(GroupId(7), Some(&progress), Some(stage));
        assert_eq!((status.bytes_per_second, status.seconds_left), (10 << 20, Some(7)));
        let words = status.to_string();
        assert!(
            words.starts_with("copying, 30 MiB of 100 MiB, 10 MiB a second, about 7"),
            "{words}"
        );
        assert!(words.contains("writes are slowed"), "{words}");
        assert!(words.ends_with("1 restart, last interruption: the disk is full"), "{words}");
        assert_eq!(Progress::status(GroupId(7), None, None).to_string(), "waiting");
    }
}
