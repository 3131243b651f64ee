//! Measures the round trips to peers by their heartbeats, so that timeouts fit zones that are far apart.
//!
//! A peer's round trip is the shortest of the last seconds. That leaves out queueing, so load does not lengthen it.

use std::collections::BTreeMap;

use forebay_core::liveness::{Liveness, Peer};
use forebay_core::time::Nanos;

use crate::cluster::{Topology, node_of};

/// A sample counts for one to two periods of this length.
const PERIOD_NANOS: u64 = 5 * Nanos::PER_SECOND;
/// Timeouts grow in steps of this size, and so stay as they are within a data centre.
const STEP_NANOS: u64 = 10 * Nanos::PER_MILLI;

/// The recent round trips to each peer.
#[derive(Debug, Default)]
pub struct RoundTrips {
    /// The shortest sample of the current period, and of the previous one. `u64::MAX` stands for none.
    shortest: BTreeMap<Peer, [u64; 2]>,
    period_ends_at: Nanos,
}

impl RoundTrips {
    /// Records the acknowledgement of a heartbeat that was sent at `echo`, and updates the liveness protocol's timeouts.
    pub(super) fn record(&mut self, liveness: &mut Liveness, peer: Peer, echo: Nanos, now: Nanos) {
        let starts_period = now >= self.period_ends_at;
        if starts_period {
            self.period_ends_at = now + PERIOD_NANOS;
            self.shortest.retain(|_, it| {
                *it = [u64::MAX, it[0]];
                it[1] < u64::MAX
            });
        }
        let (nanos, samples) =
            (now.since(echo), self.shortest.entry(peer).or_insert([u64::MAX; 2]));
        let is_shorter = nanos / STEP_NANOS < samples[0].min(samples[1]) / STEP_NANOS;
        samples[0] = samples[0].min(nanos);
        if starts_period || is_shorter {
            // A peer that is farther away than a lease lasts can support no leader, so no timeout waits for it.
            let usable_nanos = liveness.settings().usable_nanos();
            let farthest = self.all().map(|it| it.1).filter(|it| *it < usable_nanos).max();
            liveness.set_round_trip(farthest.unwrap_or(0) / STEP_NANOS * STEP_NANOS);
        }
    }

    fn all(&self) -> impl Iterator<Item = (Peer, u64)> {
        self.shortest.iter().map(|(peer, samples)| (*peer, samples[0].min(samples[1])))
    }

    /// By zone, the round trip to its farthest node.
    #[must_use]
    pub fn by_zone(&self, topology: &Topology) -> BTreeMap<u16, u64> {
        let mut zones = BTreeMap::new();
        for (peer, nanos) in self.all().filter(|(peer, _)| peer.is_first_shard()) {
            if let Some(node) = topology.nodes.get(node_of(peer)) {
                zones.entry(node.az).and_modify(|it| *it = nanos.max(*it)).or_insert(nanos);
            }
        }
        zones
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::liveness::LivenessSettings;

    use super::*;

    #[test]
    fn timeouts_follow_the_farthest_peer_but_neither_a_queue_nor_a_peer_that_has_gone() {
        let mut liveness = Liveness::new(Peer(0), 1, LivenessSettings::DEFAULT, true, Nanos(0));
        let mut trips = RoundTrips::default();
        let mut measure = |peer, second: u64, millis: u64| {
            let echo = Nanos(second * Nanos::PER_SECOND);
            trips.record(&mut liveness, Peer(peer), echo, echo + millis * Nanos::PER_MILLI);
            liveness.round_trip_nanos() / Nanos::PER_MILLI
        };
        assert_eq!([measure(256, 1, 2), measure(512, 1, 95), measure(512, 2, 71)], [0, 90, 70]);
        assert_eq!([measure(256, 3, 300), measure(768, 3, 900), measure(256, 7, 300)], [70; 3]);
        assert_eq!(measure(256, 13, 2), 0);
    }
}
