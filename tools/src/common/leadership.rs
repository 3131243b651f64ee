//! The options for a new cluster's lease and leading zones, and their texts.

use forebay_core::liveness::{LEASE_NANOS_MAX, LivenessSettings};
use forebay_net::replication::LeadershipChange;

/// The settings for leaders of a new cluster.
#[derive(Debug, clap::Args)]
pub(crate) struct LeadershipArgs {
    /// How long a leader's lease lasts; for zones that are far apart, 400ms plus two round trips [default: 400ms]
    #[arg(long, value_name = "TIME", value_parser = lease_millis)]
    lease: Option<u32>,
    /// The zones in which partitions should have their leaders, the preferred one first [default: all alike]
    #[arg(long, value_name = "ZONE", value_delimiter = ',')]
    pub(crate) leading_zones: Vec<u16>,
}

impl LeadershipArgs {
    /// The changes that lead from the defaults to these settings.
    pub(crate) fn changes(&self) -> impl Iterator<Item = LeadershipChange> {
        let zones = Some(self.leading_zones.clone()).filter(|it| !it.is_empty());
        self.lease
            .map(LeadershipChange::Lease)
            .into_iter()
            .chain(zones.map(LeadershipChange::Zones))
    }

    /// The same options for a command line, each with a space in front.
    pub(crate) fn to_flags(&self) -> String {
        let zones = Vec::from_iter(self.leading_zones.iter().map(u16::to_string)).join(",");
        let zones = (!zones.is_empty()).then(|| format!(" --leading-zones {zones}"));
        self.lease.map(|it| format!(" --lease {it}ms")).into_iter().chain(zones).collect()
    }
}

/// Parses a lease. The unit is required.
pub(crate) fn lease_millis(text: &str) -> Result<u32, String> {
    let valid = u128::from(LivenessSettings::DEFAULT.lease_nanos)..=LEASE_NANOS_MAX.into();
    let lease = humantime::parse_duration(text).ok().filter(|it| valid.contains(&it.as_nanos()));
    let millis = lease.map(|it| it.as_millis() as u32);
    millis.ok_or_else(|| "expected a time from 400ms to 10s, such as 800ms or 2s".to_owned())
}

/// Such as "zone 1, then 2".
pub(crate) fn zone_list(zones: &[u16]) -> String {
    format!("zone {}", Vec::from_iter(zones.iter().map(u16::to_string)).join(", then "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_needs_a_unit_and_is_bounded() {
        assert_eq!(["400ms", "1s 500ms", "10s"].map(lease_millis), [400, 1_500, 10_000].map(Ok));
        for text in ["", "800", "399ms", "11s", "-1s", "1h"] {
            assert!(lease_millis(text).is_err(), "{text}");
        }
    }
}
