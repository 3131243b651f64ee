//! `admin maintenance`: announces a node's absence to the leader of the system group.

use forebay_core::size::duration;
use forebay_net::admin::AdminCommand;
use forebay_server::console;
use forebay_server::exit::Failure;

use super::cluster_changes::find;
use super::drain::cluster_around;
use crate::cli::connection::Connection;

/// The longest maintenance period that may be announced, in seconds. The absent node's replicas are not rebuilt
/// elsewhere during the period, so its groups have only two replicas with data. The limit keeps a mistyped duration
/// from leaving the groups in that state for months.
const SECONDS_MAX: u32 = 7 * 86_400;

/// Parses the duration given to `--for` into seconds. The text must include a unit.
pub(super) fn seconds(text: &str) -> Result<u32, String> {
    crate::common::parse_seconds(text, SECONDS_MAX)
}

/// Tells the cluster that the node `name` is in maintenance for the next `seconds` seconds. A value of 0 ends the
/// node's maintenance.
pub(super) fn announce(name: &str, connection: &Connection, seconds: u32) -> Result<(), Failure> {
    let (cluster, list) = cluster_around(name, connection)?;
    cluster.submit(&AdminCommand::Maintenance { node_id: find(&list, name)?, seconds })?;
    console::print(&match seconds {
        0 => format!(
            "{name} is not in maintenance; if it is absent, its replicas are rebuilt on nodes that can take them\n"
        ),
        _ => format!(
            "{name} is in maintenance for {}; until then its replicas are not rebuilt elsewhere\n",
            duration(seconds.into())
        ),
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_needs_a_unit_and_is_bounded() {
        assert_eq!(["90s", "15min", "2 h", "7d"].map(seconds), [90, 900, 7_200, 604_800].map(Ok));
        for text in ["", "15", "0s", "8d", "-1h", "1.5h", "min", "4294967295d"] {
            assert!(seconds(text).is_err(), "{text}");
        }
    }
}
