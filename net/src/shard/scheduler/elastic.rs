//! When elastic work may write: backfills, restores, imports and sweeps.
//!
//! The shard has *slack* while its pacer keeps a margin and no follower is more than a small step behind. Elastic work
//! that takes only the slack delays no client's write, and still runs at the device's full speed on an idle shard.
//!
//! Without slack, it has a guaranteed minimum: a share of what the shard's leaders write, and a step for each request
//! that has waited for [`PATIENCE_NANOS`].

use forebay_core::time::Nanos;

use crate::shard::Caller;
use crate::shard::groups::Groups;

/// Elastic work earns this part of the bytes that the shard's leaders write.
const GUARANTEED_PART: u64 = 8;
/// The most that it can save.
const CREDIT_BYTES_MAX: i64 = 32 << 10;
/// The wait after which a service's request is overdue. It is well within the service's timeout.
const PATIENCE_NANOS: u64 = 500 * Nanos::PER_MILLI;

/// Elastic work's guaranteed share.
#[derive(Debug, Default)]
pub(in crate::shard) struct Guarantee {
    credit_bytes: i64,
    /// The leaders' total when the credit was last updated.
    proposed_bytes: u64,
}

impl Guarantee {
    /// Whether there is credit, given what the leaders have proposed in all. If so, `bytes` are charged.
    fn take(&mut self, bytes: usize, proposed_bytes: u64) -> bool {
        let before = std::mem::replace(&mut self.proposed_bytes, proposed_bytes);
        let earned = proposed_bytes.saturating_sub(before) / GUARANTEED_PART;
        self.credit_bytes = self.credit_bytes.saturating_add_unsigned(earned).min(CREDIT_BYTES_MAX);
        let has_credit = self.credit_bytes > 0;
        self.credit_bytes -= if has_credit { bytes as i64 } else { 0 };
        has_credit
    }
}

impl Groups {
    /// Whether elastic work may write so many bytes now.
    pub(in crate::shard) fn admits_elastic(&mut self, bytes: usize) -> bool {
        let Some(replication) = self.replication.as_deref() else { return true };
        !self.store.are_writes_pressed() && replication.has_slack()
            || self.guarantee.take(bytes, replication.proposed_bytes())
    }

    /// Whether a service's request has waited so long that it must make progress, or report the progress so far.
    pub(in crate::shard) fn is_overdue(&self, caller: Caller) -> bool {
        self.now.since(caller.arrived_at) >= PATIENCE_NANOS || self.stopping
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elastic_work_gets_an_eighth_of_a_saturated_shard_and_saves_little() {
        let (mut guarantee, mut proposed_bytes) = (Guarantee::default(), 1 << 40);
        let mut rows_after = |client_bytes: u64| {
            proposed_bytes += client_bytes;
            let admits = || guarantee.take(1_000, proposed_bytes).then(|| proposed_bytes += 1_000);
            std::iter::from_fn(admits).count()
        };
        assert!(rows_after(0) <= 40);
        assert_eq!((0..7_000).map(|_| rows_after(1_000)).sum::<usize>(), 1_000);
    }
}
