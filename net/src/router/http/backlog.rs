//! Refuses a throttled table's excess writes cheaply, while the router thread has a backlog.
//!
//! Checking the signature and converting the item are most of a throttled write's cost. Clients that retry such writes
//! could use up the thread, and so delay every table. A thread with a backlog therefore reads only the table's name, and
//! repeats that table's last throttling response.
//!
//! Such a request is not authenticated. So it gets this response only if its connection has had one for the same table.

use forebay_client::availability::Outcome;
use forebay_core::ids::IdMap;
use forebay_core::message::Kind;
use forebay_core::time::Nanos;
use forebay_dynamodb::http::{Request, Response};

use super::Http;
use crate::machine::ConnId;
use crate::router::Router;

/// The thread has a backlog while more events of connections wait for it.
const BACKLOG_EVENTS: usize = 128;
/// A response is repeated for so long after the last real throttle.
const REPEAT_NANOS: u64 = 200 * Nanos::PER_MILLI;

/// A table's last throttling response to the write of a single item.
#[derive(Debug)]
struct Throttle {
    table_name: String,
    response: Response,
    at: Nanos,
}

/// The responses that may be repeated, by table id.
#[derive(Debug, Default)]
pub(super) struct LastThrottles(IdMap<u64, Throttle>);

#[derive(serde::Deserialize)]
struct Named<'a> {
    #[serde(rename = "TableName")]
    table_name: &'a str,
}

impl Http {
    /// A shard or a token bucket has throttled a request of the connection's call.
    pub(in crate::router) fn note_throttle(&mut self, conn: ConnId, table: u64) {
        if let Some(begun) = self.get(conn).and_then(|it| it.begun.as_mut()) {
            begun.throttled_table = Some(table);
        }
    }

    /// Keeps the response of the connection's call, if that is a throttled write.
    pub(super) fn keep_throttle(&mut self, conn: ConnId, response: &Response, now: Nanos) {
        let Some(connection) = self.get(conn) else { return };
        let write = connection.begun.filter(|it| it.writes_one_item());
        let Some(table) = write.and_then(|it| it.throttled_table) else { return };
        let Some(name) = connection.call().and_then(|(call, _)| call.table_name()) else { return };
        let throttle =
            Throttle { table_name: name.to_owned(), response: response.clone(), at: now };
        connection.throttled_table = Some(table);
        self.last_throttles.0.insert(table, throttle);
    }

    pub(in crate::router) fn expire_throttles(&mut self, now: Nanos) {
        self.last_throttles.0.retain(|_, it| now.since(it.at) < REPEAT_NANOS);
    }
}

impl Router {
    /// The response to a request that is refused unread, if it is one.
    #[inline]
    pub(super) fn repeat_throttle(&mut self, conn: ConnId, request: &Request) -> Option<Response> {
        if self.http.ready.len() <= BACKLOG_EVENTS {
            return None;
        }
        let connection = self.http.get(conn)?;
        let table =
            connection.begun.filter(|it| it.writes_one_item()).and(connection.throttled_table)?;
        let throttle = self.http.last_throttles.0.get(&table)?;
        let named: Named<'_> = serde_json::from_slice(&request.body).ok()?;
        (named.table_name == throttle.table_name).then(|| {
            self.context.metrics.throttled.add(1);
            self.by_table.count(table, Kind::Put, Outcome::Throttled);
            throttle.response.clone()
        })
    }
}
