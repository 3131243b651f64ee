//! Limits the rate at which a shard sends throttling errors.
//!
//! Sending an error costs almost as much as serving the request. If every throttling error were
//! sent at once, a client that ignores them could saturate the shard, however low its table's
//! limit. Sends that contain only throttling errors are therefore paced: such a client waits, and
//! gets its errors in batches. Any other response is sent at once, together with the connection's
//! queued errors.

use std::collections::VecDeque;

use forebay_core::time::Nanos;

use crate::machine::ConnId;

/// The average interval between sends. At this rate they take a few percent of the core.
const INTERVAL_NANOS: u64 = 250 * Nanos::PER_MICRO;
/// The longest delay. It is short enough for the client to retry while its units are still
/// reserved. A quiet period saves the sends of at most this time.
const HOLD_NANOS_MAX: u64 = 40 * Nanos::PER_MILLI;

/// A shard's budget for throttling errors.
#[derive(Debug, Default)]
pub(in crate::shard) struct Pacing {
    /// Connections with queued throttling errors, and since when.
    held: VecDeque<(ConnId, Nanos)>,
    next_at: Nanos,
}

impl Pacing {
    pub(in crate::shard) fn hold(&mut self, conn: ConnId, now: Nanos) {
        self.held.push_back((conn, now));
    }

    /// When the next send is due.
    pub(in crate::shard) fn due_at(&self) -> Option<Nanos> {
        self.held.front().map(|(_, since)| self.next_at.min(*since + HOLD_NANOS_MAX))
    }

    /// Returns a connection whose errors may be sent now.
    pub(in crate::shard) fn release(&mut self, now: Nanos) -> Option<ConnId> {
        self.due_at().filter(|at| *at <= now)?;
        let earliest = Nanos(now.0.saturating_sub(HOLD_NANOS_MAX));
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
        assert_eq!(released, [161, 40, 799]);
        assert_eq!(pacing.due_at(), None);
    }
}
