//! Refuses a throttled table's excess writes cheaply, while the router thread has a backlog.
//!
//! Checking the signature and converting the item are most of a throttled write's cost. Clients that retry such writes
//! could use up the thread, and so delay every table. A thread with a backlog therefore reads only the table's name, and
//! repeats that table's last throttling response. It does so only while most of the table's other writes are throttled,
//! so one hot key does not cost the whole table its writes.
//!
//! The connections that carry such writes are *deferred*: each turn serves all others first, and then only a few of
//! these. Turns therefore stay short, and other clients' requests do not wait in the backlog.
//!
//! A refused request is not authenticated. So it gets this response only if its connection has had one for the same table.

use forebay_client::availability::Outcome;
use forebay_core::ids::IdMap;
use forebay_core::message::Kind;
use forebay_core::time::Nanos;
use forebay_dynamodb::http::{Request, Response};

use super::{Http, TURN_BYTES};
use crate::machine::{ConnId, Effects};
use crate::router::Router;

/// The thread has a backlog while more events of deferred connections wait for it.
const BACKLOG_EVENTS: usize = 128;
/// The events of deferred connections that one turn handles, besides half of those beyond [`BACKLOG_EVENTS`].
const DEFERRED_EVENTS: usize = 16;
/// A response is repeated for so long after the last real throttle.
const REPEAT_NANOS: u64 = 200 * Nanos::PER_MILLI;
/// The bound of [`Throttle::excess`] in both directions, so that it reflects only recent writes.
const EXCESS_MAX: i32 = 64;

/// A table's last throttling response to the write of a single item.
#[derive(Debug)]
struct Throttle {
    table_name: String,
    response: Response,
    at: Nanos,
    /// The table's throttled writes minus its accepted ones, among those that were read.
    excess: i32,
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
    /// Whether the connection was throttled for a table whose writes still mostly are.
    #[inline]
    pub(super) fn is_deferred(&mut self, conn: ConnId) -> bool {
        let table = self.get(conn).and_then(|it| it.throttled_table);
        table.and_then(|it| self.last_throttles.0.get(&it)).is_some_and(|it| it.excess > 0)
    }

    /// A shard or a token bucket has throttled a request of the connection's call.
    pub(in crate::router) fn note_throttle(&mut self, conn: ConnId, table: u64) {
        if let Some(begun) = self.get(conn).and_then(|it| it.begun.as_mut()) {
            begun.throttled_table = Some(table);
        }
    }

    /// A shard has accepted a request.
    #[inline]
    pub(in crate::router) fn note_success(&mut self, table: u64, kind: Kind) {
        if !self.last_throttles.0.is_empty()
            && matches!(kind, Kind::Put | Kind::Update | Kind::Delete)
            && let Some(throttle) = self.last_throttles.0.get_mut(&table)
        {
            throttle.excess = (throttle.excess - 1).max(-EXCESS_MAX);
        }
    }

    /// Keeps the response of the connection's call, if that is a throttled write.
    pub(super) fn keep_throttle(&mut self, conn: ConnId, response: &Response, now: Nanos) {
        let Some(connection) = self.get(conn) else { return };
        let write = connection.begun.filter(|it| it.writes_one_item());
        let Some(table) = write.and_then(|it| it.throttled_table) else { return };
        let Some(name) = connection.call().and_then(|(call, _)| call.table_name()) else { return };
        let (table_name, response) = (name.to_owned(), response.clone());
        connection.throttled_table = Some(table);
        let excess =
            self.last_throttles.0.get(&table).map_or(1, |it| EXCESS_MAX.min(it.excess + 1));
        self.last_throttles.0.insert(table, Throttle { table_name, response, at: now, excess });
    }

    pub(in crate::router) fn expire_throttles(&mut self, now: Nanos) {
        self.last_throttles.0.retain(|_, it| now.since(it.at) < REPEAT_NANOS);
    }
}

impl Router {
    /// Serves this turn's share of the deferred connections.
    pub(super) fn poll_deferred(&mut self, fx: &mut Effects) {
        self.http.turn_bytes = 0;
        let mut events =
            DEFERRED_EVENTS + self.http.deferred.len().saturating_sub(BACKLOG_EVENTS) / 2;
        while events > 0
            && self.http.turn_bytes < TURN_BYTES
            && let Some(conn) = self.http.deferred.pop_front()
        {
            self.poll_connection(conn, fx);
            events -= 1;
        }
    }

    /// The response to a request that is refused unread, if it is one.
    #[inline]
    pub(super) fn repeat_throttle(&mut self, conn: ConnId, request: &Request) -> Option<Response> {
        if self.http.deferred.len() <= BACKLOG_EVENTS {
            return None;
        }
        let connection = self.http.get(conn)?;
        let table =
            connection.begun.filter(|it| it.writes_one_item()).and(connection.throttled_table)?;
        let throttle = self.http.last_throttles.0.get(&table).filter(|it| it.excess > 0)?;
        let named: Named<'_> = serde_json::from_slice(&request.body).ok()?;
        (named.table_name == throttle.table_name).then(|| {
            self.context.metrics.throttled.add(1);
            self.by_table.count(table, Kind::Put, Outcome::Throttled);
            throttle.response.clone()
        })
    }
}
