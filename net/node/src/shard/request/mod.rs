//! The request path: everything between a frame's arrival and its response, except the handlers.
//!
//! | module | contents |
//! |---|---|
//! | [`connections`] | client connections and backpressure |
//! | [`dispatch`] | from a frame to its handler |
//! | [`access`], [`regions`] | what a restricted certificate and another region may ask |
//! | [`waiting`] | the table of requests that cannot finish yet |
//! | [`resume`] | suspending and resuming those requests |
//! | [`leased`] | the responses that the second lease check can withdraw |
//! | [`caller`] | a response's recipient |
//!
//! [`Requests`] owns this state, and sends responses and errors.

mod access;
pub(super) mod caller;
mod connections;
pub(super) mod dispatch;
mod leased;
pub(super) mod regions;
mod resume;
pub(super) mod waiting;

use std::collections::BTreeMap;
use std::sync::Arc;

use forebay_core::message::transact::{ArchivedStep, ArchivedTransactRequest, TransactReply};
use forebay_core::message::{
    BatchWriteReply, Envelope, ErrorCode, ErrorReply, Kind, NotLeaderReply, WriteReply,
};
use forebay_core::retry::Stamp;
use forebay_core::time::Nanos;
use forebay_wire::availability::Outcome;

use crate::audit::{Record, Verdict};
use crate::frame::{FrameError, Template};
use crate::machine::{ConnId, SendBuf};
use crate::metrics::METRIC_NAMES;
use crate::metrics::{ShardMetrics, SlowLog, TableCounter};
use crate::refusal::Refusal;
use crate::rights::Policy;
use crate::shard::Caller;
use crate::shard::control::audit::Recorder;
use crate::shard::observe::{reply_index, request_index};
use crate::shard::scheduler::controller::Controller;
use crate::shard::scheduler::run::Queued;
use connections::Connections;
use dispatch::Payload;
use waiting::Waiting;
use waiting::{Request, Then, Wait};

/// A shard's client connections, and the requests that have no response yet.
#[derive(Debug)]
pub(super) struct Requests {
    pub(super) connections: Connections,
    pub(super) waiting: Waiting,
    pub(super) controller: Controller<Queued>,
    pub(super) policy: Arc<Policy>,
    /// When each client certificate with all rights and no grant was last seen.
    pub(super) unrestricted: BTreeMap<String, Nanos>,
    pub(super) recorder: Recorder,
    leased: Vec<leased::Leased>,
    /// The reply to a write that returns nothing.
    written: Template,
    pub(super) metrics: Arc<ShardMetrics>,
    pub(super) by_table: TableCounter,
    pub(super) slow: SlowLog<Caller>,
    /// The time of the current event, at which latency measurements end.
    pub(super) now: Nanos,
}

impl Requests {
    pub(super) fn new(metrics: Arc<ShardMetrics>, now: Nanos) -> Requests {
        let (connections, waiting, controller, by_table, policy, recorder, slow) =
            Default::default();
        let written = Template::of(&WriteReply { attributes: None });
        Requests {
            connections,
            waiting,
            controller,
            policy,
            unrestricted: BTreeMap::new(),
            recorder,
            leased: Vec::new(),
            written,
            metrics,
            by_table,
            slow,
            now,
        }
    }

    #[inline]
    pub(super) fn set_time(&mut self, now: Nanos) {
        (self.now, self.waiting.now) = (now, now);
    }

    /// Acknowledges a write that returns no attributes.
    #[inline]
    pub(super) fn acknowledge_write(&mut self, caller: Caller) {
        match caller.reports_consumed() {
            true => self.connections.answer(caller, &WriteReply { attributes: None }),
            false => {
                self.connections.reply_from_template(
                    caller.conn,
                    caller.correlation,
                    &self.written,
                );
            }
        }
    }

    pub(super) fn refuse(&mut self, caller: Caller, refusal: &Refusal) {
        if refusal.code == ErrorCode::AccessDenied {
            let sender = self.connections.sender(caller.conn, None);
            let record = Record { sender, ..Record::new(&format!("{:?}", caller.kind), "", "") };
            self.record_denial(caller, record, refusal);
        }
        self.send_refusal(caller, refusal);
    }

    /// A request that outlives its connection has no certificate any more. It is rejected when it runs again, but
    /// its sender did nothing wrong.
    pub(super) fn record_denial(&mut self, caller: Caller, record: Record, refusal: &Refusal) {
        if self.connections.kept(caller.conn).is_some() {
            self.record(record.refused(Verdict::Denied, &refusal.message));
        }
    }

    /// Like [`Requests::refuse`], without an audit record.
    pub(super) fn send_refusal(&mut self, caller: Caller, refusal: &Refusal) {
        self.count_failure(caller, refusal);
        if refusal.is_leader_redirect() {
            let reply = refusal.leader.map_or_else(
                || NotLeaderReply::unknown(refusal.retry_after_micros),
                NotLeaderReply::leader_is,
            );
            return self.connections.reply(caller.conn, caller.correlation, &reply);
        }
        let (reply, detail) = (refusal.reply(), refusal.detail.borrowed());
        if detail.cause.is_throttle() {
            return self.connections.throttle(caller, (&reply, detail), self.now);
        }
        self.connections.reply_with(
            caller.conn,
            caller.correlation,
            &Envelope::of_error(detail),
            &reply,
        );
    }

    /// Like [`Requests::send_refusal`], for a request that has had no effect. A transaction's vote gets a rejection,
    /// because after an error its coordinator would keep asking whether it has committed.
    pub(super) fn refuse_unstarted(&mut self, caller: Caller, payload: &[u8], refusal: Refusal) {
        let votes = |it: &ArchivedTransactRequest| {
            matches!(it.step, ArchivedStep::Prepare(..) | ArchivedStep::Decide(_))
        };
        if caller.kind != Kind::Transact || !dispatch::message(payload).is_ok_and(votes) {
            return self.send_refusal(caller, &refusal);
        }
        self.count_failure(caller, &refusal);
        self.reply_to_step(caller, &TransactReply::Rejected(refusal.into()), &Vec::new());
    }

    pub(super) fn refuse_stream(&mut self, conn: ConnId, error: FrameError) {
        self.count_bad_frame(error.name());
        let code = match error {
            FrameError::Version { .. } => ErrorCode::UnsupportedVersion,
            _ => ErrorCode::MalformedMessage,
        };
        let message = error.to_string();
        let reply =
            ErrorReply { code: code as u16, retry_after_micros: 0, message: &message, item: None };
        self.connections.refuse(conn, &reply);
    }

    /// Fails a waiting request: with `unknown` if any part of it may still take effect, otherwise
    /// with `not_started`.
    pub(super) fn fail(&mut self, request: Request, unknown: &Refusal, not_started: &Refusal) {
        let Request { caller, then } = request;
        match then {
            Then::Step(_) => {}
            Then::Run(_, Some(progress)) if progress.has_written() => self.refuse(caller, unknown),
            Then::Run(..) | Then::Derived(_) => self.refuse(caller, not_started),
            // **Rule (waiting writes).** Each write gets its own outcome. Only a failed shard
            // fails the whole batch, so that the client stops using the shard.
            Then::Batch(mut outcomes, _) if unknown.code != ErrorCode::ShardFailed => {
                // A rollback's condition may have failed on an entry in flight, which may now never be chosen.
                let is_open =
                    |outcome: u16| outcome == 0 || outcome == ErrorCode::ConditionFailed as u16;
                let begun = outcomes.iter_mut().filter(|outcome| is_open(**outcome));
                begun.for_each(|outcome| *outcome = unknown.code as u16);
                self.connections.answer(caller, &BatchWriteReply { outcomes });
                self.answered(caller);
            }
            Then::Written
            | Then::Attributes(_)
            | Then::Indexed(_)
            | Then::Batch(..)
            | Then::Feed(_)
            | Then::Change(_)
            | Then::Transact(_)
            | Then::Admin(_)
            | Then::Describe => self.refuse(caller, unknown),
        }
    }

    /// Fails all requests that wait for `wait`.
    pub(super) fn fail_queue(&mut self, wait: Wait, unknown: &Refusal, not_started: &Refusal) {
        let mut queue = self.waiting.take(wait);
        while let Some(request) = self.waiting.next(&mut queue) {
            self.fail(request, unknown, not_started);
        }
    }

    /// Fails all waiting requests after a store failure.
    pub(super) fn fail_all(&mut self, not_started: &Refusal) {
        let unknown = Refusal::constant(
            ErrorCode::ShardFailed,
            "the shard's disk failed while this write was in flight; its outcome is not known",
        );
        for request in self.waiting.drain().chain(self.controller.drain().map(|it| it.request)) {
            self.fail(request, &unknown, not_started);
        }
        self.connections.unstall_all();
    }

    /// Fails all requests that wait for a table to be created or deleted.
    pub(super) fn refuse_changes(&mut self, refusal: &Refusal) {
        let table = |wait| if let Wait::Table(table) = wait { Some(table) } else { None };
        for table in self.waiting.awaited(table) {
            self.fail_queue(Wait::Table(table), refusal, refusal);
        }
    }

    /// The connection's next deferred Get. A Get is deferred if it was already queued when earlier
    /// responses filled the outbox.
    #[inline]
    pub(super) fn next_deferred(&mut self, conn: ConnId) -> Option<Request> {
        if self.waiting.counts().outbox == 0 { None } else { self.waiting.pop(Wait::Outbox(conn)) }
    }

    /// Drops the state of a closed connection.
    pub(super) fn forget_connection(&mut self, conn: ConnId) {
        while self.next_deferred(conn).is_some() {}
        self.connections.closed(conn);
    }

    /// The payload's copy for a wait. A `stamp` precedes the archive, which is read from its end.
    fn keep(&mut self, stamp: Option<Stamp>, payload: Payload<'_>) -> SendBuf {
        match payload {
            Payload::Arrived(bytes) if let Some(stamp) = stamp => {
                self.waiting.copy(&stamp.to_bytes(), bytes)
            }
            Payload::Arrived(bytes) => self.waiting.copy(&[], bytes),
            Payload::Copied(copy) => copy,
        }
    }

    pub(super) fn done_with(&mut self, payload: Payload<'_>) {
        if let Payload::Copied(copy) = payload {
            self.waiting.reuse(copy);
        }
    }

    pub(super) fn count_request(&self, kind: Kind) {
        self.metrics.requests[request_index(kind)].add(1);
    }

    /// Records a successful response in the metrics.
    pub(super) fn answered(&mut self, caller: Caller) {
        if caller.is_timed {
            self.controller.end(caller.table, true, self.now);
        }
        self.by_table.count(caller.table, caller.kind, Outcome::Succeeded);
        self.count_response(caller, 0);
    }

    /// Like [`Requests::count_refusal`], and also in its table's metrics.
    fn count_failure(&mut self, caller: Caller, refusal: &Refusal) {
        self.count_refusal(caller, refusal.code);
        if let Some(outcome) = refusal.outcome() {
            self.by_table.count(caller.table, caller.kind, outcome);
        }
    }

    /// Records an error response in the metrics.
    pub(super) fn count_refusal(&mut self, caller: Caller, code: ErrorCode) {
        if caller.is_timed {
            self.controller.end(caller.table, code == ErrorCode::ConditionFailed, self.now);
        }
        if code == ErrorCode::NotLeader {
            // A redirected request was not served here, so it has no latency.
            return self.metrics.replies[reply_index(code)].add(1);
        }
        self.count_response(caller, reply_index(code));
    }

    #[inline]
    fn count_response(&mut self, caller: Caller, code_index: usize) {
        let latency_nanos = self.now.since(caller.arrived_at);
        self.metrics.replied(request_index(caller.kind), code_index, latency_nanos);
        // Only requests for items name a table. Those of services may wait on purpose.
        if caller.has_waited() && caller.table != 0 {
            caller.waits().for_each(|(stage, nanos)| self.metrics.timings.of(stage).record(nanos));
            self.slow.note(latency_nanos, || caller);
        }
    }

    pub(super) fn count_bad_frame(&self, reason: &str) {
        let at = METRIC_NAMES.refusals.iter().position(|name| *name == reason);
        self.metrics.refusals[at.expect("every reason is listed")].add(1);
    }
}
