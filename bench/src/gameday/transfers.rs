//! The [transfers] of a game day, in a table of their own.

use std::time::Duration;

use forebay_core::item::Item;
use forebay_net::client::{ErrorCode, Table, TransactionError};
use tokio::runtime::Runtime;

use super::traffic::TIMEOUT;
use super::verify::{Check, until};
use crate::error::BenchError;
use crate::transfers::{self, Load, Shape, Teller};

const TABLE: &str = "transfers";
const PARTITIONS: u32 = 3;
const CLIENTS: usize = 4;
const SHAPE: Shape = Shape { banks: 8, reads_percent: 30, think_time: Duration::from_millis(25) };

/// Whether the cluster's active version has transactions.
pub(super) fn are_supported(runtime: &Runtime, table: &Table) -> Result<bool, BenchError> {
    use ErrorCode::{InvalidRequest, UnknownKind};
    until("trying a transaction", || {
        let get = table.get(&Item::new().with("id", "none"));
        match runtime.block_on(table.client().transact_get().get(get).send()) {
            Err(TransactionError::Client(error))
                if matches!(error.code(), Some(InvalidRequest | UnknownKind)) =>
            {
                Ok(false)
            }
            result => result.map(|_| true).map_err(|error| error.to_string()),
        }
    })
}

/// Starts clients that take turns on the connections of `tables`.
pub(super) fn start(runtime: &Runtime, tables: &[Table]) -> Result<Load, BenchError> {
    let open = |table: &Table| {
        let attempt = || runtime.block_on(transfers::open(table.client(), TABLE, PARTITIONS));
        until("opening the accounts", || attempt().map_err(|error| error.to_string()))
    };
    let tables = tables.iter().map(open).collect::<Result<Vec<_>, _>>()?;
    let tables = tables.iter().cycle().take(CLIENTS);
    let tellers = tables.map(|it| Teller::Forebay(it.with_request_timeout(TIMEOUT))).collect();
    runtime.block_on(Load::start(tellers, SHAPE)).map_err(|words| BenchError::CannotBegin { words })
}

pub(super) fn check(runtime: &Runtime, load: Load) -> Check {
    let outcome = runtime.block_on(load.audit()).map(|record| record.summary());
    Check::of("Transfers are atomic and happen once", outcome)
}
