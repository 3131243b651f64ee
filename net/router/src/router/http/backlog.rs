//! Refuses a throttled table's excess writes cheaply, while the router thread has a backlog.
//!
//! Checking the signature and converting the item are most of a throttled write's cost. Clients that retry such writes
//! could use up the thread, and so delay every table. A thread with a backlog therefore reads only the table's name, and
//! repeats that table's last throttling response. It does so only while most of the table's other writes are throttled,
//! so one hot key does not cost the whole table its writes.
//!
//! The connections that carry such writes are *deferred*: each turn serves all others first, and then only a few of
//! these. Turns therefore stay short, and other clients' requests do not wait in the backlog. If even the refusals exceed
//! a turn, the thread refuses the oldest requests and reads the newest, whose clients still have time to wait for a shard.
//!
//! A client that times out retries on a new connection. If those cost the full price, the thread would never catch up,
//! and all further requests would time out too. So new connections are deferred as well while any table is throttled.
//!
//! A refused request is not authenticated. So it gets the response only if its connection has had one for the same
//! table, or names an access key that has.

use std::collections::{BTreeSet, VecDeque};

use forebay_client::availability::Outcome;
use forebay_core::ids::IdMap;
use forebay_core::message::Kind;
use forebay_core::time::Nanos;
use forebay_dynamodb::auth::RetryIds;
use forebay_dynamodb::http::{Request, Response};

use super::{Http, TURN_BYTES};
use crate::machine::{ConnId, Effects};
use crate::router::Router;
use crate::router::requests::Caller;

/// The thread has a backlog while more deferred connections wait for it.
pub(super) const BACKLOG_POLLS: usize = 128;
/// The deferred connections that one turn serves as usual.
const SERVED_POLLS: usize = 16;
/// The connections beyond [`BACKLOG_POLLS`] that one turn handles besides those. Their writes may be refused.
const EXCESS_POLLS: usize = 48;
/// A response is repeated for so long after the last real throttle.
const REPEAT_NANOS: u64 = 200 * Nanos::PER_MILLI;
/// The bound of [`LastThrottle::excess`] in both directions, so that it reflects only recent writes.
const EXCESS_MAX: i32 = 64;
/// The access keys that are remembered for one table.
const KEYS_MAX: usize = 64;

/// Which requests are refused unread while a connection is polled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Refusing {
    #[default]
    Nothing,
    /// The writes to a table whose writes are mostly throttled.
    Throttled,
    /// All calls, because they are [stale](super::stale).
    All,
}

/// A table's last throttling response to the write of a single item.
#[derive(Debug)]
struct LastThrottle {
    table_name: String,
    response: Response,
    at: Nanos,
    /// The table's throttled writes minus its accepted ones, among those that were read.
    excess: i32,
    /// Of the connections that have had such a response.
    key_hashes: BTreeSet<u64>,
}

/// The responses that may be repeated, by table id.
#[derive(Debug, Default)]
pub(super) struct LastThrottles(IdMap<u64, LastThrottle>);

impl Http {
    /// Queues a connection after an event. It is deferred if it has written, or may be about to write, to a throttled table.
    #[inline]
    pub(super) fn queue_poll(&mut self, conn: ConnId, now: Nanos) {
        let Some(connection) = self.get(conn).filter(|it| it.queued_at.is_none()) else { return };
        connection.queued_at = Some(now);
        let is_deferred =
            match (connection.has_input(), connection.throttled_table, connection.is_new) {
                (true, Some(table), _) => self.last_throttles.0.contains_key(&table),
                (true, None, true) => !self.last_throttles.0.is_empty(),
                _ => false,
            };
        if is_deferred { &mut self.deferred } else { &mut self.ready }.push_back(conn);
    }

    /// A shard or a token bucket has throttled a request of the connection's call.
    pub(in crate::router) fn note_throttle(&mut self, caller: &Caller) {
        let Some(begun) = self.get(caller.conn).and_then(|it| it.begun.as_mut()) else { return };
        begun.throttled_table = Some(caller.table);
        if let Some(invocation) = begun.invocation
            && caller.writes_item()
            && begun.writes_one_item()
        {
            self.throttled_calls.insert(invocation);
        }
    }

    /// A shard has accepted a request.
    #[inline]
    pub(in crate::router) fn note_success(&mut self, caller: &Caller) {
        let Some(throttle) = self.last_throttles.0.get_mut(&caller.table) else { return };
        throttle.excess = (throttle.excess - i32::from(caller.writes_item())).max(-EXCESS_MAX);
        // Otherwise one hot key would defer a whole pool in the end.
        if throttle.excess <= 0
            && let Some(connection) = self.get(caller.conn)
        {
            connection.throttled_table = None;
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
        let key_hash = connection.key_hash;
        let last = self.last_throttles.0.remove(&table).map(|it| (it.excess, it.key_hashes));
        let (excess, mut key_hashes) = last.unwrap_or_default();
        key_hashes.extend(key_hash.filter(|_| key_hashes.len() < KEYS_MAX));
        let excess = EXCESS_MAX.min(excess + 1);
        self.last_throttles
            .0
            .insert(table, LastThrottle { table_name, response, at: now, excess, key_hashes });
    }

    pub(in crate::router) fn expire_throttles(&mut self, now: Nanos) {
        self.last_throttles.0.retain(|_, it| now.since(it.at) < REPEAT_NANOS);
    }
}

impl Router {
    /// Serves this turn's share of the deferred connections.
    pub(super) fn poll_deferred(&mut self, fx: &mut Effects) {
        self.http.turn_bytes = 0;
        let excess = self.http.deferred.len().saturating_sub(BACKLOG_POLLS);
        self.http.refusing = Refusing::Throttled;
        self.poll_some(excess.min(EXCESS_POLLS), |http| http.deferred.pop_front(), fx);
        self.http.refusing = Refusing::Nothing;
        let pop = if excess > EXCESS_POLLS { VecDeque::pop_back } else { VecDeque::pop_front };
        self.poll_some(SERVED_POLLS, |http| pop(&mut http.deferred), fx);
    }

    /// Serves up to `polls` connections from `pop`, while the turn's bytes last.
    pub(super) fn poll_some(
        &mut self,
        mut polls: usize,
        pop: impl Fn(&mut Http) -> Option<ConnId>,
        fx: &mut Effects,
    ) {
        while polls > 0
            && self.http.turn_bytes < TURN_BYTES
            && let Some(conn) = pop(&mut self.http)
        {
            self.poll_connection(conn, fx);
            polls -= 1;
        }
    }

    /// The response to a request that is refused unread, if it is one.
    #[inline]
    pub(super) fn repeat_throttle(&mut self, conn: ConnId, request: &Request) -> Option<Response> {
        if self.http.refusing == Refusing::Nothing {
            return None;
        }
        let connection = self.http.get(conn)?;
        connection.begun.filter(|it| it.writes_one_item())?;
        let (own_table, key_hash) = (connection.throttled_table, connection.key_hash);
        let throttles = self.http.last_throttles.0.iter().filter(|(table, it)| {
            let is_key_known = || key_hash.is_some_and(|key| it.key_hashes.contains(&key));
            it.excess > 0 && (own_table == Some(**table) || is_key_known())
        });
        let mut throttles = throttles.peekable();
        throttles.peek()?;
        let table_name = request.table_name()?;
        let (&table, throttle) = throttles.find(|(_, it)| it.table_name == table_name)?;
        let key_id = self.http.access.as_ref().and_then(|_| request.key_id()).unwrap_or_default();
        // The key is not verified yet, so its setting may turn any id on.
        if let Some(invocation) = request.invocation(&key_id, RetryIds::On) {
            // **Rule (lookup first).** An earlier attempt may have taken effect.
            if invocation.attempt > 1 && !self.http.throttled_calls.take_previous(invocation) {
                return None;
            }
            self.http.throttled_calls.insert(invocation);
        }
        let response = throttle.response.clone();
        self.http.get(conn)?.throttled_table = Some(table);
        // Refusals must not use up the turn, or no write would be read at all.
        self.http.turn_bytes = self.http.turn_bytes.saturating_sub(request.body.len());
        self.context.metrics.throttled.add(1);
        self.by_table.count(table, Kind::Put, Outcome::Throttled);
        Some(response)
    }
}
