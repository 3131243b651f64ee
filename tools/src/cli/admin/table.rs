//! `admin table`: shows or sets a table's capacity.
//!
//! A partition's throughput is limited. If the capacity needs more partitions than the table has,
//! the command first splits the table evenly.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use forebay_core::admission::{Capacity, even_cut};
use forebay_core::message::ErrorCode;
use forebay_core::plural::counted;
use forebay_core::routing::Separator;
use forebay_net::admin::{AdminAnswer, AdminCommand, RouteDescription, TableCapacity};
use forebay_server::admin_client::{
    Rejection, describe, resolve, system_leader, try_ask, unexpected,
};
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};

use super::routes::{collect, standalone_partitions};
use super::split::split_partition;

/// How long the cluster may take to record the capacity.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The most partitions that this command splits a table into.
const PARTITIONS_MAX: u64 = 1024;

/// The requested capacity.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct CapacityArgs {
    /// Provisioned read units per second
    #[arg(long, value_name = "N", requires = "write_units", conflicts_with_all = ["on_demand", "unmetered"])]
    read_units: Option<u64>,
    /// Provisioned write units per second
    #[arg(long, value_name = "N", requires = "read_units", conflicts_with_all = ["on_demand", "unmetered"])]
    write_units: Option<u64>,
    /// No table limit: only the per-partition limits apply
    #[arg(long, conflicts_with = "unmetered")]
    on_demand: bool,
    /// No limit: units are only counted
    #[arg(long)]
    unmetered: bool,
}

impl CapacityArgs {
    fn capacity(self) -> Option<Capacity> {
        match (self.read_units, self.write_units) {
            (Some(read_units), Some(write_units)) => {
                Some(Capacity::Provisioned { read_units, write_units })
            }
            _ if self.on_demand => Some(Capacity::OnDemand),
            _ => self.unmetered.then_some(Capacity::Unmetered),
        }
    }
}

/// The shard that leads the system group, as far as a node knows.
fn leader(node: SocketAddr) -> Result<SocketAddr, Rejection> {
    let known = describe(node).map_err(Rejection::permanent)?;
    Ok(system_leader(node, &known, known.topology.is_none())?)
}

/// Whether the cluster says that there is no such table.
pub(super) fn is_missing(node: SocketAddr, table: &str) -> bool {
    let command = AdminCommand::Table { name: table.to_owned(), capacity: None };
    let answer = leader(node).and_then(|leader| try_ask(leader, &command));
    answer.is_err_and(|rejection| rejection.code == Some(ErrorCode::UnknownTable))
}

/// Shows a table's capacity, or sets it.
pub(super) fn run(
    name: &str,
    table: &str,
    wanted: CapacityArgs,
    json: bool,
) -> Result<(), Failure> {
    let mut known = capacity([name], table, wanted.capacity())?;
    known.partitions = known.partitions.max(standalone_partitions(name, table).unwrap_or(0));
    console::print(&shown(table, &known, json));
    Ok(())
}

/// Sets the capacity if one is `wanted`, splitting the table as needed, and returns the table's
/// capacity. Tries each of `nodes`.
pub(crate) fn capacity<'a>(
    nodes: impl IntoIterator<Item = &'a str, IntoIter: Clone>,
    table: &str,
    wanted: Option<Capacity>,
) -> Result<TableCapacity, Failure> {
    let nodes = nodes.into_iter();
    let mut until = Instant::now() + CHANGE_TIMEOUT;
    let command = AdminCommand::Table { name: table.to_owned(), capacity: wanted };
    loop {
        let mut last = Rejection::permanent(Failure::new(Exit::Usage, "no node was given"));
        for name in nodes.clone() {
            let answer = resolve(name).map_err(Rejection::permanent).and_then(|node| {
                let leader = leader(node)?;
                Ok((node, leader, try_ask(leader, &command)?))
            });
            let rejection = match answer {
                Ok((node, leader, AdminAnswer::Table(known))) => {
                    let Some(needed) = known.needed else { return Ok(known) };
                    if split_evenly(node, table, needed)? {
                        until = Instant::now() + CHANGE_TIMEOUT;
                    }
                    let words =
                        format!("{leader} has not recorded all {needed} partitions yet; try again");
                    Failure::new(Exit::Other, words).into()
                }
                Ok((_, leader, _)) => return Err(unexpected(leader)),
                Err(rejection) => rejection,
            };
            // A temporary failure deserves a retry, whatever the next node responds.
            if !last.is_temporary {
                last = rejection;
            }
        }
        if !last.is_temporary || Instant::now() > until {
            return Err(last.failure);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Splits the table until no partition is wider than one of `needed` equal ones. False if none is.
fn split_evenly(node: SocketAddr, table: &str, needed: u64) -> Result<bool, Failure> {
    if needed > PARTITIONS_MAX {
        let message = format!(
            "that capacity needs {needed} partitions, and this command creates at most \
             {PARTITIONS_MAX}: set a lower capacity, or raise `partition_read_units` and \
             `partition_write_units` with `forebay admin settings`"
        );
        return Err(Failure::new(Exit::Usage, message));
    }
    let mut has_split = false;
    loop {
        let routes = collect(node, Some(table))?.routes;
        // A partition without a leader is not listed; the caller asks again while the table has too few.
        let Some(cut) = next_cut(&routes, needed) else { return Ok(has_split) };
        let have = routes.len();
        console::note(&match (have as u64) < needed {
            true => format!("table {table} needs {needed} partitions, and has {have}: splitting"),
            false => {
                format!("table {table} has {have} partitions, but some are too wide: splitting")
            }
        });
        split_partition(node, table, Some(&cut))?;
        has_split = true;
    }
}

/// The cut in the widest partition, if that is too wide: load comes by hash.
fn next_cut(routes: &[RouteDescription], needed: u64) -> Option<Separator> {
    let hash = |digits: &str| {
        let digits = digits.get(..16).unwrap_or(digits);
        u64::from_str_radix(&format!("{digits:0<16}"), 16).unwrap_or(0)
    };
    let hashes = |route: &RouteDescription| {
        let first = hash(&route.first);
        let last = route.end.as_deref().map_or(u64::MAX, |end| hash(end).saturating_sub(1));
        (first, last.max(first))
    };
    even_cut(routes.iter().map(hashes).max_by_key(|(first, last)| last - first)?, needed)
}

fn shown(table: &str, known: &TableCapacity, json: bool) -> String {
    if json {
        return serde_json::to_string_pretty(known).expect("plain data serializes") + "\n";
    }
    let TableCapacity { capacity, partitions, .. } = known;
    format!("table {table}, with {}: {capacity}\n", counted(partitions, "partition"))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        wanted: CapacityArgs,
    }

    fn capacity(words: &[&str]) -> Option<Option<Capacity>> {
        let line = Line::try_parse_from([&["table"], words].concat()).ok()?;
        Some(line.wanted.capacity())
    }

    #[test]
    fn a_table_has_one_mode() {
        let provisioned = Capacity::Provisioned { read_units: 5, write_units: 7 };
        assert_eq!(capacity(&["--read-units", "5", "--write-units", "7"]), Some(Some(provisioned)));
        assert_eq!(capacity(&["--on-demand"]), Some(Some(Capacity::OnDemand)));
        assert_eq!(capacity(&["--unmetered"]), Some(Some(Capacity::Unmetered)));
        assert_eq!(capacity(&[]), Some(None));
        for wrong in [&["--read-units", "5"][..], &["--on-demand", "--unmetered"]] {
            assert_eq!(capacity(wrong), None);
        }
        let both = ["--read-units", "5", "--write-units", "7", "--on-demand"];
        assert_eq!(capacity(&both), None);
    }

    #[test]
    fn the_widest_partition_is_cut_into_equal_pieces() {
        let route = |first: &str, end: Option<&str>| RouteDescription {
            table: None,
            group: 0,
            first: first.to_owned(),
            end: end.map(str::to_owned),
            epoch: 0,
            ballot: 0,
            leader: None,
            items: None,
            bytes: None,
            split: None,
        };
        let cut = |routes: &[RouteDescription], needed| {
            next_cut(routes, needed).map(|at| format!("{at:?}"))
        };
        let third = "5555555555555555";
        assert_eq!(cut(&[route("", None)], 3).as_deref(), Some(third));
        let two = [route("", Some(third)), route(third, None)];
        assert_eq!(cut(&two, 3).as_deref(), Some("aaaaaaaaaaaaaaaa"));
        let three = [route("", Some("40")), route("40", Some("c0")), route("c0", None)];
        assert_eq!((cut(&three, 3).as_deref(), cut(&three, 2)), (Some("80"), None));
        // Keys that divide a hash are longer than one.
        let inside = ["00000000000000ff0001610000", "00000000000000ff0001620000"];
        assert_eq!((cut(&[route(inside[0], Some(inside[1]))], 3), cut(&[], 3)), (None, None));
    }

    #[test]
    fn what_a_table_has_is_shown_in_a_line() {
        let capacity = Capacity::Provisioned { read_units: 5, write_units: 7 };
        let known = TableCapacity { capacity, partitions: 3, needed: None };
        assert_eq!(
            shown("users", &known, false),
            "table users, with 3 partitions: 5 read units and 7 write units a second\n"
        );
        let json: serde_json::Value = serde_json::from_str(&shown("users", &known, true)).unwrap();
        assert_eq!(json["capacity"]["mode"], "provisioned");
        assert_eq!(json["capacity"]["read_units"], 5);
    }
}
