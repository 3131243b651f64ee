//! The limit on a router thread's client connections.
//!
//! The ring can only close a connection, because it knows neither HTTP nor TLS. It therefore has spare slots, in which
//! the router tells the clients beyond the limit why. Its own connections to shards use those slots too.
//!
//! The last quarter of the connections is kept for clients that come later. Strangers are dismissed from it.
//! An HTTP call holds its connection while it waits for a shard. If one table's calls hold most of the connections, its
//! further writes are refused at once, so that its clients reuse their connections instead of taking the rest.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;

use forebay_core::message::{ErrorCode, ErrorReply};
use forebay_core::time::Nanos;
use forebay_ring::rejections::LOG_INTERVAL;

use super::{Router, http};
use crate::machine::ConnId;

/// The ring's slots beyond `connections_max`.
pub(super) const SPARE_CONNECTIONS: u32 = 256;
pub(super) const FULL: &str = "this router takes no more connections: close some, or raise connections_max and the limit of open files";

/// Enforces the maximum number of client connections.
#[derive(Debug, Default)]
pub(super) struct ConnectionLimit {
    /// None without a ring.
    pub(super) connections_max: Option<usize>,
    /// The table whose calls held most of the connections at the last look.
    crowding_table: Option<u64>,
    pub(super) refused: u64,
    logged: u64,
    log_at: Nanos,
}

impl ConnectionLimit {
    /// More calls of one table leave the others too few connections.
    fn calls_max(&self) -> usize {
        self.connections_max.map_or(usize::MAX, |max| max / 4 * 3)
    }

    /// Whether the table's writes are refused while the thread has so many requests in flight.
    #[inline]
    pub(super) fn is_crowded_by(&self, table: u64, requests: usize) -> bool {
        self.crowding_table == Some(table) && requests > self.calls_max()
    }
}

impl Router {
    /// Sets the most connections of this thread, those to shards and MemDS servers included.
    pub fn limit_connections(&mut self, connections_max: usize) {
        self.limit.connections_max = Some(connections_max);
    }

    pub(super) fn find_crowding_table(&mut self) {
        let (calls_max, mut calls) = (self.limit.calls_max(), BTreeMap::<u64, usize>::new());
        if self.requests.count() > calls_max / 2 {
            self.requests.tables_of_calls().for_each(|it| *calls.entry(it).or_default() += 1);
        }
        self.limit.crowding_table =
            calls.into_iter().find(|it| it.1 > calls_max / 4 * 3).map(|it| it.0);
    }

    fn open_connections(&self) -> usize {
        let outward = self.context.metrics.connections_outward.get() as usize;
        self.clients.open_count() + self.http.open_count + outward
    }

    /// The HTTP connections that all others leave to those without a signed call. Some always remain, or a full router
    /// would dismiss every new client that is slow to send its first request.
    pub(super) fn connections_for_strangers(&self) -> usize {
        let (calls_max, others) =
            (self.limit.calls_max(), self.open_connections() - self.http.door.unsigned_count());
        calls_max.saturating_sub(others).max(calls_max / 12)
    }

    /// Takes a client's new connection, or rejects it.
    pub(super) fn accept(&mut self, conn: ConnId, listener: usize, now: Nanos) {
        let is_refused =
            self.limit.connections_max.is_some_and(|max| self.open_connections() >= max);
        self.limit.refused += u64::from(is_refused);
        if listener >= http::LISTENER {
            return self.http.opened(conn, is_refused, now);
        }
        self.clients.opened(conn);
        if is_refused {
            let (code, retry_after_micros) = (ErrorCode::Overloaded as u16, 1_000_000);
            self.clients
                .refuse(conn, &ErrorReply { code, retry_after_micros, message: FULL, item: None });
        }
    }

    /// Publishes the number of rejected connections, and logs it as rarely as other rejections.
    pub(super) fn report_refused(&mut self) {
        let (total, limit) =
            (self.limit.refused + self.ring.refused.load(Relaxed), &mut self.limit);
        self.context.metrics.connections_refused.set_total(total);
        if total > limit.logged && self.now >= limit.log_at {
            tracing::warn!(refused = total - limit.logged, "{FULL}");
            (limit.logged, limit.log_at) = (total, self.now + LOG_INTERVAL.as_nanos() as u64);
        }
    }
}
