//! The round-trip times from a node to the cluster's availability zones, and whether the leader lease is long enough
//! for those round trips.

use std::collections::BTreeMap;
use std::sync::PoisonError;

use forebay_core::liveness::{LivenessSettings, usable_nanos};
use forebay_core::time::Nanos;
use serde::{Deserialize, Serialize};

use super::ShardMetrics;
use crate::cluster::Leadership;

/// A node's availability zone, the round-trip times from the node to each zone, and the cluster's settings for leaders.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ZonesStatus {
    /// The node's own zone.
    pub zone: u16,
    /// The heartbeat round-trip time to each zone, by zone number. The value is that of the zone's farthest responding
    /// node, and excludes time spent in queues.
    pub round_trip_milliseconds: BTreeMap<u16, f64>,
    /// The duration of a leader's lease, as configured for the cluster.
    pub lease_milliseconds: u32,
    /// The zones in which groups should have their leaders, the preferred zone first.
    pub leading_zones: Vec<u16>,
    /// A warning with advice, if the lease is too short for a round trip.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

impl ZonesStatus {
    /// The status of a node in `zone` that has measured these round trips, in nanoseconds by zone.
    #[must_use]
    pub fn new(
        zone: u16,
        round_trips: &BTreeMap<u16, u64>,
        leadership: &Leadership,
    ) -> ZonesStatus {
        let millis = |nanos: u64| (nanos / Nanos::PER_MICRO) as f64 / 1000.0;
        let farthest = round_trips.iter().max_by_key(|(_, nanos)| **nanos);
        let usable = usable_nanos(leadership.leases_nanos().0);
        // The next heartbeat renews the lease, so the lease must last until that heartbeat's round trip is complete.
        // Allow two heartbeat intervals on top of the round trip: one until the heartbeat is due, and one in case it is
        // late.
        let spare = 2 * LivenessSettings::DEFAULT.heartbeat_nanos;
        let warning = farthest.filter(|(_, nanos)| **nanos + spare > usable).map(|(far, nanos)| {
            format!(
                "the lease of {} ms is too short for the round trip of {:.0} ms to zone {far}; \
                 run `forebay admin settings lease {}ms`",
                leadership.lease_millis,
                millis(*nanos),
                ZonesStatus::suitable_lease_millis(*nanos)
            )
        });
        ZonesStatus {
            zone,
            round_trip_milliseconds: round_trips
                .iter()
                .map(|(az, it)| (*az, millis(*it)))
                .collect(),
            lease_milliseconds: leadership.lease_millis,
            leading_zones: leadership.zones.clone(),
            warning,
        }
    }

    /// Returns the leader lease duration, in milliseconds, that the manual recommends for this round-trip time between
    /// zones: the default lease plus two round trips, rounded up.
    #[must_use]
    pub fn suitable_lease_millis(round_trip_nanos: u64) -> u32 {
        // Round down to a multiple of 10 ms, so that a few milliseconds of jitter do not change the recommended lease.
        let round_trip_millis = round_trip_nanos / Nanos::PER_MILLI / 10 * 10;
        let millis =
            LivenessSettings::DEFAULT.lease_nanos / Nanos::PER_MILLI + 2 * round_trip_millis;
        millis.next_multiple_of(100) as u32
    }
}

impl ShardMetrics {
    /// Publishes the node's `ZonesStatus`. Never blocks: the update is skipped while a reader holds the lock. Only
    /// shard 0 calls this.
    pub fn publish_zones(&self, status: ZonesStatus) {
        if let Ok(mut held) = self.zones.try_lock() {
            *held = Some(status);
        }
    }

    /// The node's `ZonesStatus`, as last published. None if this shard has published none.
    #[must_use]
    pub fn zones(&self) -> Option<ZonesStatus> {
        self.zones.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warning(lease_millis: u32, round_trip_millis: u64) -> Option<String> {
        let round_trips = BTreeMap::from([(2, 1), (3, round_trip_millis * Nanos::PER_MILLI)]);
        ZonesStatus::new(1, &round_trips, &Leadership { lease_millis, ..Default::default() })
            .warning
    }

    #[test]
    fn a_lease_that_is_too_short_gets_a_warning_whose_advice_ends_it() {
        assert_eq!(warning(400, 70), None);
        let words = warning(400, 200).unwrap();
        assert!(words.contains("200 ms to zone 3") && words.contains("lease 800ms"), "{words}");
        assert!(warning(400, 201).unwrap().contains("lease 800ms"));
        for millis in (0..2_000).step_by(7) {
            let suitable = ZonesStatus::suitable_lease_millis(millis * Nanos::PER_MILLI);
            assert_eq!(warning(suitable, millis), None);
        }
    }
}
