//! Saves a table's capacity with its export, and restores it on import.
//!
//! Capacity is an admin setting, so with TLS this needs `operator.pem` beside the client
//! certificate.

use forebay_core::admission::Capacity;
use forebay_server::exit::Failure;

use crate::cli::admin::capacity;
use crate::cli::connection::Connection;

/// What the table has, once it has what is wanted.
pub(super) fn of(
    connection: &Connection,
    table: &str,
    wanted: Option<Capacity>,
) -> Result<Capacity, Failure> {
    connection.use_operator_certificate()?;
    Ok(capacity(connection.nodes(), table, wanted)?.capacity)
}

/// The command that sets it by hand.
pub(super) fn by_hand(connection: &Connection, table: &str, capacity: Capacity) -> String {
    let limit = match capacity {
        Capacity::Unmetered => "--unmetered".to_owned(),
        Capacity::OnDemand => "--on-demand".to_owned(),
        Capacity::Provisioned { read_units, write_units } => {
            format!("--read-units {read_units} --write-units {write_units}")
        }
    };
    let certificates =
        connection.certificates().map(|dir| format!(" --certificates {}", dir.display()));
    format!(
        "forebay admin table {table} {limit} --node {}{}",
        connection.nodes().next().unwrap_or_default(),
        certificates.unwrap_or_default()
    )
}
