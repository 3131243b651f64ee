//! Times the calls of the DynamoDB API by operation, and logs the slow ones.

use forebay_core::retry::Invocation;
use forebay_core::time::Nanos;
use forebay_dynamodb::http::{Method, Request};

use crate::machine::ConnId;
use crate::metrics::Slowest;
use crate::router::Router;

/// The operations with a histogram of their own, the most frequent first. The last stands for all others, so that a
/// client cannot create labels.
pub(in crate::router) const OPERATIONS: [&str; 16] = [
    "GetItem",
    "PutItem",
    "UpdateItem",
    "Query",
    "DeleteItem",
    "BatchGetItem",
    "BatchWriteItem",
    "Scan",
    "TransactGetItems",
    "TransactWriteItems",
    "ExecuteStatement",
    "BatchExecuteStatement",
    "ExecuteTransaction",
    "SearchVectors",
    "GetRecords",
    "other",
];
const OTHER: usize = OPERATIONS.len() - 1;

/// A call that has no response yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct Begun {
    /// The index in [`OPERATIONS`].
    operation: usize,
    at: Nanos,
    /// How long it has waited for the thread.
    pub(super) queued_nanos: u64,
    /// The table that has throttled it, if it writes one item.
    pub(super) throttled_table: Option<u64>,
    /// None until it has submitted a write with its client's id.
    pub(super) invocation: Option<Invocation>,
}

impl Begun {
    /// None for health checks and preflight requests.
    pub(super) fn of(request: &Request, at: Nanos, now: Nanos) -> Option<Begun> {
        let name = request.target.rsplit('.').next().unwrap_or_default();
        let operation = OPERATIONS.iter().position(|it| *it == name).unwrap_or(OTHER);
        let begun = Begun {
            operation,
            at,
            queued_nanos: now.since(at),
            throttled_table: None,
            invocation: None,
        };
        (request.method == Method::Post).then_some(begun)
    }

    pub(super) fn writes_one_item(self) -> bool {
        matches!(OPERATIONS[self.operation], "PutItem" | "UpdateItem" | "DeleteItem")
    }
}

/// A slow call's operation, its first table if that is known, and its response's status.
pub(super) type SlowCall = (&'static str, Option<String>, u16);

impl Router {
    /// Records the time of the connection's call, which now has a response.
    pub(super) fn time_call(&mut self, conn: ConnId, status: u16) {
        let connection = self.http.connections.get_mut(conn.slot as usize);
        let Some(connection) =
            connection.and_then(|it| it.as_deref_mut()).filter(|it| it.id == conn)
        else {
            return;
        };
        let Some(Begun { operation, at, .. }) = connection.begun.take() else { return };
        // A router answers some calls within the turn that has read them.
        let nanos = self.now.since(at).max(1);
        self.context.metrics.api[operation].record(nanos);
        // Changes of tables take long by nature.
        if operation != OTHER {
            self.http.slow.note(nanos, || {
                let table = connection.call().and_then(|(call, _)| call.table_name());
                (OPERATIONS[operation], table.map(str::to_owned), status)
            });
        }
    }

    /// The line names no key and no value, because logs are not protected as items are.
    pub(super) fn log_slow_calls(&mut self) {
        let Some(Slowest { request, nanos, count }) = self.http.slow.take_due(self.now) else {
            return;
        };
        let (operation, table, status) = request;
        let table = table.map(|name| format!(" of table {name}")).unwrap_or_default();
        tracing::info!(
            "slow calls of the DynamoDB API on this thread: {count}; the slowest was one {operation}{table}, took {} ms, \
             and got status {status}",
            nanos / Nanos::PER_MILLI
        );
    }
}
