//! Serves stream readers of earlier releases.

use super::stream::{CLOCK_LAG_MICROS_MAX, RETENTION_MICROS};
use crate::expression::ArchivedSortKeyCondition;

/// A follower or router of commit 9d1ece1. It assumes the default retention and cannot decode a stub, so the stream
/// table's leader checks stubs for it.
#[derive(Clone, Copy, Debug)]
pub struct LegacyReader {
    /// When it started; 0 if it has read a record of the shard.
    started_micros: u64,
}

impl LegacyReader {
    /// The reader that queries entries with this condition. Later releases use [`super::stream::entries_from`].
    #[must_use]
    pub fn of(condition: &ArchivedSortKeyCondition, now_micros: u64) -> Option<LegacyReader> {
        use ArchivedSortKeyCondition::{Greater, GreaterOrEqual};
        let (Greater(bound) | GreaterOrEqual(bound)) = condition else { return None };
        // The bound is the last record that it has read, or else 24 hours before its start.
        let started_micros =
            u64::from_be_bytes(bound.as_slice().try_into().ok()?).saturating_add(RETENTION_MICROS);
        let is_start = started_micros <= now_micros.saturating_add_signed(CLOCK_LAG_MICROS_MAX);
        Some(LegacyReader { started_micros: if is_start { started_micros } else { 0 } })
    }

    /// Whether it should have read this stub's record. Otherwise it starts after the stub.
    #[must_use]
    pub fn has_missed(self, stub_micros: u64) -> bool {
        stub_micros >= self.started_micros
    }
}
