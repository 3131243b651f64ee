//! Defers the spans of a large partition until enough of them has expired.
//!
//! With random keys and a long TTL, nearly every span always has an expired item. A slice sees all expiries of its
//! keys, so it knows when a thirtieth of their bytes will have expired. Its span waits until then, and at most a day.

use super::Due;

/// Smaller partitions defer nothing.
pub const LARGE_PARTITION_BYTES: u64 = 256 << 20;
const READ_PER_DELETED: u64 = 30;
pub(super) const DAY_MICROS: u64 = 86_400_000_000;

/// Until when a span's expired items wait. The default defers nothing.
#[derive(Clone, Copy, Debug, Default)]
pub struct Deferral {
    until_micros: u64,
    /// Of the writes that expire earlier, and the last of their expiries.
    written_bytes: u64,
    written_micros: u64,
}

impl Deferral {
    /// For a slice that keeps these rows, each with its expiry and its bytes.
    #[must_use]
    pub fn of(mut rows: Vec<(u64, u64)>, now_micros: u64) -> Deferral {
        let (all_bytes, mut expired_bytes) = (rows.iter().map(|(_, bytes)| bytes).sum(), 0);
        rows.sort_unstable();
        let enough = rows.iter().find(|(_, bytes)| {
            expired_bytes += bytes;
            READ_PER_DELETED * expired_bytes >= all_bytes
        });
        let until_micros = enough.map_or(0, |(micros, _)| *micros).min(now_micros + DAY_MICROS);
        Deferral { until_micros, ..Deferral::default() }
    }

    pub(super) fn applied_to(self, due: Due) -> Due {
        Due { time_micros: due.time_micros.max(self.until_micros), ..due }
    }

    pub(super) fn note_write(&mut self, due: Due, bytes: u64, span_bytes: u64) {
        if due.time_micros < self.until_micros {
            self.written_bytes += bytes;
            self.written_micros = self.written_micros.max(due.time_micros);
            if READ_PER_DELETED * self.written_bytes >= span_bytes {
                *self = Deferral { until_micros: self.written_micros, ..Deferral::default() };
            }
        }
    }

    /// For the union of two spans of these sizes. Their mean counts, because the earliest of many is much too early.
    pub(super) fn joined(spans: [(Deferral, u64); 2]) -> Deferral {
        let [(first, first_bytes), (second, second_bytes)] = spans;
        let weighted = spans.map(|(it, bytes)| u128::from(it.until_micros) * u128::from(bytes));
        let bytes = u128::from(first_bytes + second_bytes).max(1);
        Deferral {
            until_micros: ((weighted[0] + weighted[1]) / bytes) as u64,
            written_bytes: first.written_bytes + second.written_bytes,
            written_micros: first.written_micros.max(second.written_micros),
        }
    }
}
