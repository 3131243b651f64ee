//! `admin leading-zones`: shows and changes the zones that are preferred for leaders.

use std::fmt::Write as _;

use forebay_net::admin::AdminCommand;
use forebay_net::replication::{Leadership, LeadershipChange, Topology};
use forebay_server::admin_client::{describe, resolve};
use forebay_server::console;
use forebay_server::exit::Failure;

use super::cluster_changes::{follow, list_of, request_change};
use crate::cli::connection::Connection;
use crate::common::leadership::zone_list;

const ZONES_EXAMPLES: &str = "Examples:
  forebay admin leading-zones                          show the cluster's zones, and those of single tables
  forebay admin leading-zones 1,2                      zone 1 leads, and zone 2 while zone 1 cannot
  forebay admin leading-zones 3 --table orders         this table, its indexes and its streams are led in zone 3
  forebay admin leading-zones --reset --table orders   the table follows the cluster again
  forebay admin leading-zones --reset                  leaders spread over all zones

`forebay admin nodes` shows each node's zone, and `forebay admin groups` the leaders.";

/// Show or change the zones in which partitions should have their leaders
#[derive(Debug, clap::Args)]
#[command(after_help = ZONES_EXAMPLES)]
#[command(group = clap::ArgGroup::new("change"))]
pub(super) struct ZonesArgs {
    /// The zones, the preferred one first, separated by commas
    #[arg(value_name = "ZONE", value_delimiter = ',', group = "change")]
    zones: Vec<u16>,
    /// Prefer no zone; with --table, follow the cluster's zones
    #[arg(long, group = "change")]
    reset: bool,
    /// Change only this table
    #[arg(long, requires = "change")]
    table: Option<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn leading_zones(args: &ZonesArgs, connection: &Connection) -> Result<(), Failure> {
    let zones = args.zones.clone();
    let change = (args.reset || !zones.is_empty()).then(|| match args.table.clone() {
        Some(name) => LeadershipChange::TableZones(name, Some(zones).filter(|_| !args.reset)),
        None => LeadershipChange::Zones(zones),
    });
    let Leadership { zones, tables, .. } = change_and_read(connection, change)?;
    if args.json {
        console::print(&format!("{}\n", serde_json::json!({ "zones": zones, "tables": tables })));
        return Ok(());
    }
    let mut text = match zones.is_empty() {
        true => "the cluster prefers no zone for its leaders\n".to_owned(),
        false => format!("the cluster's leaders belong in {}\n", zone_list(&zones)),
    };
    for (name, zones) in &tables {
        let _ = writeln!(text, "table {name}: {}", zone_list(zones));
    }
    console::print(&text);
    Ok(())
}

/// Makes the change, if there is one, and returns the cluster's settings.
fn change_and_read(
    connection: &Connection,
    change: Option<LeadershipChange>,
) -> Result<Leadership, Failure> {
    let node = resolve(connection.any_node())?;
    let Some(change) = change else {
        return Ok(list_of(node, &describe(node)?)?.leadership.clone());
    };
    Ok(apply(node, change)?.leadership)
}

/// Makes the change, and waits until the reachable nodes have recorded it. Returns the new node list.
pub(super) fn apply(
    node: std::net::SocketAddr,
    change: LeadershipChange,
) -> Result<Topology, Failure> {
    let command = AdminCommand::Leadership(change.clone());
    let (list, _) = request_change(node, &command, |it| it.leadership.has(&change))?;
    let revision = list.leadership.revision;
    follow(&list, |it| it.leadership.revision >= revision, "the change is recorded")?;
    Ok(list)
}
