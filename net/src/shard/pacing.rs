//! When throttles leave the shard.
//!
//! To send a refusal costs most of what it costs to serve the request. If each left at once, a client that ignores
//! them would fill the shard however low its table's limit is. So sends that carry nothing but throttles are paced:
//! such a client waits, and its throttles travel together. Any other reply leaves at once, and takes them along.

use std::collections::VecDeque;

use forebay_core::time::Nanos;

use crate::machine::ConnId;

/// Between two sends, on average: they take a few hundredths of the core.
const INTERVAL_NANOS: u64 = 250 * Nanos::PER_MICRO;
/// Sends that may leave at once after a calm.
const BURST: u64 = 64;
/// Nobody waits longer, so that he is back while his units are kept for him.
const HOLD_NANOS_MAX: u64 = 40 * Nanos::PER_MILLI;

/// See the module's docs.
#[derive(Debug, Default)]
pub(super) struct Pacing {
    /// Connections with throttles, and since when.
    held: VecDeque<(ConnId, Nanos)>,
    next_at: Nanos,
}

impl Pacing {
    pub(super) fn hold(&mut self, conn: ConnId, now: Nanos) {
        self.held.push_back((conn, now));
    }

    /// When the next one leaves.
    pub(super) fn due_at(&self) -> Option<Nanos> {
        self.held.front().map(|(_, since)| self.next_at.min(*since + HOLD_NANOS_MAX))
    }

    /// A connection whose throttles may leave now.
    pub(super) fn release(&mut self, now: Nanos) -> Option<ConnId> {
        self.due_at().filter(|at| *at <= now)?;
        let earliest = Nanos(now.0.saturating_sub(BURST * INTERVAL_NANOS));
        self.next_at = self.next_at.clamp(earliest, now) + INTERVAL_NANOS;
        self.held.pop_front().map(|(conn, _)| conn)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_leave_at_once_the_next_at_a_pace_and_none_waits_long() {
        let (mut pacing, now) = (Pacing::default(), Nanos(Nanos::PER_SECOND));
        (0..1_000).for_each(|slot| pacing.hold(ConnId { slot, generation: 0 }, now));
        let released = [0, 10, 40].map(|millis| {
            std::iter::from_fn(|| pacing.release(now + millis * Nanos::PER_MILLI)).count()
        });
        assert_eq!(released, [65, 40, 895]);
        assert_eq!(pacing.due_at(), None);
    }
}
