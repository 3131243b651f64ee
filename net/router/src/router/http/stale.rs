//! Keeps a router thread that lacks CPU time from serving only requests whose clients have given up.
//!
//! A queue in arrival order grows until every request in it times out. Each timeout then adds a new connection and a
//! lookup to the thread's work, so the thread would not catch up even after the cause has gone.
//!
//! A thread therefore *sheds* once several clients have closed their connections during calls. It refuses the *stale*
//! requests of its backlog without authenticating or converting them. It also serves only a few others in each turn, so
//! that a backlog in the kernel moves into the thread's queues, where its age is known.
//!
//! While no client gives up, nothing is refused here, because a loader with bounded concurrency only needs to wait.

use std::collections::VecDeque;

use forebay_core::time::Nanos;
use forebay_dynamodb::http::{Request, Response};

use super::Http;
use super::backlog::{BACKLOG_POLLS, Refusing};
use crate::machine::{ConnId, Effects};
use crate::router::Router;

/// A request is stale after this wait for the thread. A shard's queue may add twice as much.
const STALE_NANOS: u64 = 250 * Nanos::PER_MILLI;
/// Shedding begins with so many hangups in a second. A few are normal, as from probes and cancelled calls.
const HANGUPS_MIN: u32 = 16;
/// It lasts so long. Refusals do not prolong it, or it would last as long as a loader runs.
const SHEDDING_NANOS: u64 = 5 * Nanos::PER_SECOND;
/// The connections that a shedding turn serves besides the deferred ones. The ring delivers more in each turn.
const SHEDDING_POLLS: usize = 32;

/// Selects one of the two queues of connections.
type Queue = fn(&mut Http) -> &mut VecDeque<ConnId>;

impl Http {
    /// The client has closed the connection, or has ended its input. Over TCP, the two look the same at first.
    pub(super) fn note_hangup(&mut self, conn: ConnId, now: Nanos) {
        let connection = self.get(conn).filter(|it| !it.has_input_ended);
        if !connection.is_some_and(|it| it.is_calling() || it.has_input()) {
            return;
        }
        self.hangups += 1;
        if self.hangups >= HANGUPS_MIN {
            self.sheds_until = now + SHEDDING_NANOS;
        }
    }

    /// Removes the first connection of a queue with a backlog, if it is stale or closed.
    fn pop_stale(&mut self, queue: Queue, now: Nanos) -> Option<ConnId> {
        let first = *queue(self).front()?;
        let queued_at = self.get(first).and_then(|it| it.queued_at);
        let is_stale = queued_at.is_none_or(|at| now.since(at) > STALE_NANOS);
        let has_backlog = queue(self).len() > BACKLOG_POLLS;
        queue(self).pop_front_if(|_| is_stale && has_backlog)
    }
}

impl Router {
    /// Refuses the stale requests if the thread sheds. Returns how many of the ready connections this turn may serve.
    #[inline]
    pub(super) fn shed_stale(&mut self, fx: &mut Effects) -> usize {
        if self.now >= self.http.sheds_until {
            return usize::MAX;
        }
        self.http.refusing = Refusing::All;
        let queues: [Queue; 2] = [|it| &mut it.deferred, |it| &mut it.ready];
        for queue in queues {
            while let Some(conn) = self.http.pop_stale(queue, self.now) {
                self.poll_connection(conn, fx);
            }
        }
        self.http.refusing = Refusing::Nothing;
        SHEDDING_POLLS
    }

    /// The response to a stale request. Status 503 says nothing about earlier attempts, so even a retry needs no lookup.
    pub(super) fn refuse_stale(&mut self, conn: ConnId, request: &Request) -> Response {
        self.context.metrics.dynamodb_calls_shed.add(1);
        self.repeat_throttle(conn, request).unwrap_or_else(|| {
            Response::unavailable("The router is overloaded; send fewer requests, or add routers")
        })
    }
}
