//! Carries out what the [door](super::door) decides, and refuses requests before they cost much.
//!
//! Checking the signature and converting the item are most of a throttled write's cost. So with a backlog, a connection
//! whose write has been throttled gets the same response again, while most writes to that table are throttled.

use std::sync::atomic::Ordering::Relaxed;

use forebay_core::message::Kind;
use forebay_core::time::Nanos;
use forebay_dynamodb::auth::RetryIds;
use forebay_dynamodb::http::{Framing, Request, Response};
use forebay_wire::availability::Outcome;

use super::door::{Shortage, TURN_POLLS, Verdict};
use super::{Http, TURN_BYTES, out_of_memory};
use crate::machine::{ConnId, Effects};
use crate::router::Router;
use crate::router::limit::FULL;
use crate::router::requests::Caller;

/// A connection's last call, if that was a throttled write of a single item.
#[derive(Debug)]
pub(super) struct LastThrottle {
    table: u64,
    table_name: String,
    response: Response,
}

impl Http {
    /// Handles a client that has closed its connection, or has ended its input. Over TCP, the two look the same at first.
    pub(super) fn note_hangup(&mut self, conn: ConnId, now: Nanos) {
        if self
            .get(conn)
            .is_some_and(|it| !it.has_input_ended && (it.is_calling() || it.has_input()))
        {
            self.door.hung_up(conn, now);
        }
    }

    /// Notes that a shard or a token bucket has throttled a request of the connection's call.
    pub(in crate::router) fn note_throttle(&mut self, caller: &Caller) {
        let begun = self.get(caller.conn).and_then(|it| it.begun.as_mut());
        let Some(begun) = begun.filter(|it| it.writes_one_item()) else { return };
        begun.throttled_table = Some(caller.table);
        if let Some(invocation) = begun.invocation.filter(|_| caller.writes_item()) {
            self.throttled_calls.insert(invocation);
        }
    }

    /// Keeps the response of the connection's call, if that is a throttled write.
    pub(super) fn keep_throttle(&mut self, conn: ConnId, response: &Response) {
        let Some(connection) = self.get(conn) else { return };
        let Some(table) = connection.begun.and_then(|it| it.throttled_table) else { return };
        let Some(name) = connection.call().and_then(|(call, _)| call.table_name()) else { return };
        let (table_name, response) = (name.to_owned(), response.clone());
        connection.last_throttle = Some(LastThrottle { table, table_name, response });
    }

    /// The response to the head of a large request that names no access key of the cluster. A signature covers the
    /// body, so a mismatch means nothing yet.
    fn refuse_head(&mut self, conn: ConnId) -> Option<Response> {
        let head = self.get(conn)?.take_large_head()?;
        let response = self
            .access
            .as_mut()
            .filter(|it| it.has_keys() && !it.is_dev)?
            .call(head, self.options)
            .err()?;
        let reason = response.denial.as_ref()?.reason.as_str();
        let is_keyless = matches!(
            reason,
            "MissingAuthenticationToken" | "IncompleteSignature" | "UnrecognizedClient"
        );
        is_keyless.then_some(response)
    }
}

impl Router {
    /// Whether this thread has a backlog of new connections, so that further handshakes should wait.
    #[must_use]
    pub fn is_jammed(&self) -> bool {
        self.http.is_jammed.load(Relaxed)
    }

    /// Polls this turn's share of the connections, and then dismisses the strangers that take too much.
    pub(super) fn poll_connections(&mut self, fx: &mut Effects) {
        let now = self.now;
        self.http.turn_bytes = 0;
        // Retries of a throttled table fill every turn. A call on another table waits for two turns: one for its request,
        // and one for the shard's response. Shorter turns limit that wait.
        let polls = if self.throttles.is_empty() { TURN_POLLS } else { TURN_POLLS / 4 };
        for _ in 0..polls {
            let next = (self.http.turn_bytes < TURN_BYTES).then(|| self.http.door.next(now));
            let Some(pass) = next.flatten() else { break };
            let (conn, has_memory) = (pass.conn, self.http.has_room(0));
            match self
                .http
                .update(conn, |it| it.poll(has_memory, (pass.queued_at, now), fx))
                .flatten()
            {
                Some(Ok(request)) => self.http_request(conn, request, pass.verdict, fx),
                Some(Err(response)) => self.respond(conn, response, Framing::default(), fx),
                None => self
                    .http
                    .refuse_head(conn)
                    .into_iter()
                    .for_each(|it| self.respond(conn, it, Framing::default(), fx)),
            }
            self.http.count_input(conn, now);
        }
        self.http.is_jammed.store(self.http.door.is_jammed(), Relaxed);
        let connections = self.connections_for_strangers();
        while let Some((conn, shortage)) = self.http.door.next_dismissal(connections, now) {
            self.limit.refused += u64::from(shortage == Shortage::Connections);
            if self.http.update(conn, |it| it.dismiss(fx)) == Some(true) {
                let response = match shortage {
                    Shortage::Connections => Response::unavailable(FULL),
                    Shortage::Memory => out_of_memory(),
                };
                self.respond(conn, response, Framing::default(), fx);
            }
        }
    }

    /// The response to a call that is neither authenticated nor converted, if it is one.
    #[inline]
    pub(super) fn refuse_unread(
        &mut self,
        conn: ConnId,
        request: &Request,
        verdict: Verdict,
    ) -> Option<Response> {
        match verdict {
            Verdict::Serve => None,
            Verdict::ServeUnlessThrottled => self.repeat_throttle(conn, request),
            // Status 503 says nothing about earlier attempts, so even a retry needs no lookup.
            Verdict::Refuse => {
                self.context.metrics.dynamodb_calls_shed.add(1);
                let words = "The router is overloaded; send fewer requests, or add routers";
                Some(Response::unavailable(words))
            }
        }
    }

    fn repeat_throttle(&mut self, conn: ConnId, request: &Request) -> Option<Response> {
        let is_large = self.http.is_large(request.body.len());
        let connection = self
            .http
            .get(conn)
            .filter(|it| it.begun.is_some_and(|it| it.writes_one_item()) && !is_large)?;
        let LastThrottle { table, ref table_name, ref response } =
            *connection.last_throttle.as_ref()?;
        let is_throttled =
            self.throttles.refuses_most(table) && request.table_name()? == *table_name;
        let response = is_throttled.then(|| response.clone())?;
        let key_id = self
            .http
            .access
            .as_ref()
            .filter(|it| !it.is_dev)
            .and_then(|_| request.key_id())
            .unwrap_or_default();
        // The key is not verified yet, so its setting may turn any id on.
        if let Some(invocation) = request.invocation(&key_id, RetryIds::On) {
            // **Rule (lookup first).** An earlier attempt may have taken effect.
            if invocation.attempt > 1 && !self.http.throttled_calls.take_previous(invocation) {
                return None;
            }
            self.http.throttled_calls.insert(invocation);
        }
        self.context.metrics.throttled.add(1);
        self.by_table.count(table, Kind::Put, Outcome::Throttled);
        Some(response)
    }
}
