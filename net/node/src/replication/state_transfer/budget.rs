//! A node's budget for copies: the bytes that all its shards send and receive for rebuilds and moves.
//!
//! The shards share one atomic time, at which all bytes so far are paid for. A shard adds each response to it, and
//! waits until the resulting time before its next one. So busy shards take turns, and one shard alone gets the whole
//! budget.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use forebay_core::message::peer::ranges::RESPONSE_BYTES;
use forebay_core::time::Nanos;

use super::rate::nanos_of;

/// Unused budget is kept for this long, which covers the round trip of a request.
const SAVED_NANOS: u64 = 50 * Nanos::PER_MILLI;

/// One user's handle on the budget. Clones share the budget. The default has no limit.
#[derive(Clone, Debug, Default)]
pub struct CopyBudget {
    bytes_per_second: Option<u64>,
    paid_at: Arc<AtomicU64>,
    /// The time in which every shard sends one response and receives one. A source with the same budget may be
    /// silent for so long.
    pub(super) round_nanos: u64,
    /// This user's next response waits until then.
    pub(super) next_at: Nanos,
}

impl CopyBudget {
    /// A budget of this rate for so many shards. None: no limit.
    #[must_use]
    pub fn new(bytes_per_second: Option<u64>, shards: usize) -> CopyBudget {
        let round_nanos =
            bytes_per_second.map_or(0, |rate| nanos_of(2 * shards * RESPONSE_BYTES, rate));
        CopyBudget { bytes_per_second, round_nanos, ..CopyBudget::default() }
    }

    /// The lower of a shard's rate and the node's.
    pub(super) fn limit(&self, bytes_per_second: u64) -> u64 {
        bytes_per_second.min(self.bytes_per_second.unwrap_or(u64::MAX))
    }

    pub(in crate::replication) fn spend(&mut self, bytes: usize, now: Nanos) {
        let Some(bytes_per_second) = self.bytes_per_second else { return };
        let nanos = nanos_of(bytes, bytes_per_second);
        self.paid_at.fetch_max(now.0.saturating_sub(SAVED_NANOS), Relaxed);
        self.next_at = Nanos(self.paid_at.fetch_add(nanos, Relaxed) + nanos);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_number_of_shards_share_the_rate_evenly() {
        for count in [1, 4, 62] {
            let mut shards = vec![(CopyBudget::new(Some(100_000), count), 0_usize); count];
            for millis in 5_000..15_000 {
                let now = Nanos(millis * Nanos::PER_MILLI);
                for (budget, responses) in shards.iter_mut().filter(|(it, _)| it.next_at <= now) {
                    budget.spend(1_000, now);
                    *responses += 1;
                }
            }
            let total: usize = shards.iter().map(|(_, responses)| responses).sum();
            assert!((1_000..=1_005 + count).contains(&total), "{count} shards: {total}");
            assert!(shards.iter().all(|(_, responses)| responses.abs_diff(total / count) <= 1));
        }
    }
}
