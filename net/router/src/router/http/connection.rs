//! One HTTP connection. It reads a request, waits until the `Call` (the state machine that executes the request) has
//! produced a response, sends that response, and only then reads the next request.

use forebay_core::time::Nanos;
use forebay_dynamodb::Call;
use forebay_dynamodb::http::{CONTINUE, CommonHeaders, Decoder, Event, Framing, Request, Response};

use super::admit::LastThrottle;
use super::dev::Excerpt;
use super::latency::Begun;
use crate::large_buffers;
use crate::machine::{ConnId, Effects, SendBuf};

/// How long an idle connection stays open. The AWS SDKs close their idle connections sooner, so the client closes
/// first.
pub(in crate::router) const IDLE_NANOS: u64 = 300 * Nanos::PER_SECOND;
/// The time limit for receiving a request, counted from its first byte. The same limit applies to sending a response.
pub(in crate::router) const TRANSFER_NANOS: u64 = 60 * Nanos::PER_SECOND;
/// A limit with two uses. A connection that is busy with a request buffers this much pipelined input before it pauses
/// reading. And once an arriving body exceeds this size, the router checks that the request names a known access key,
/// without waiting for the rest of the body.
const READ_AHEAD_BYTES: usize = 64 * 1024;
/// The largest send buffer that a connection keeps for reuse.
const KEEP_BYTES: usize = 32 * 1024;

#[derive(Debug)]
enum State {
    /// Nothing of the next request has arrived.
    Idle,
    Receiving,
    Calling {
        call: Box<Call>,
        framing: Framing,
    },
    /// The worker thread or the health check is producing the response.
    Waiting,
    Sending {
        keep_alive: bool,
    },
    Closed,
}

#[derive(Debug)]
pub(super) struct Connection {
    pub(super) id: ConnId,
    state: State,
    deadline: Nanos,
    decoder: Decoder,
    out: SendBuf,
    /// An estimate of the memory that the current call or response holds.
    pub(super) work_bytes: usize,
    /// The CORS headers for the next response.
    pub(super) cors_headers: Option<String>,
    /// The bytes that are currently counted for this connection in the thread's memory total, which [`super::Http`]
    /// keeps.
    pub(super) counted_bytes: usize,
    pub(super) has_input_ended: bool,
    pub(super) begun: Option<Begun>,
    pub(super) last_throttle: Option<LastThrottle>,
    pub(super) excerpt: Excerpt,
    /// Whether `take_large_head` has already returned the head of the arriving request, for the early check of its
    /// access key.
    is_head_taken: bool,
    is_paused: bool,
}

impl Connection {
    pub(super) fn new(id: ConnId, now: Nanos) -> Connection {
        Connection {
            id,
            state: State::Idle,
            deadline: now + IDLE_NANOS,
            decoder: Decoder::without_decompression(),
            out: SendBuf::new(),
            work_bytes: 0,
            cors_headers: None,
            counted_bytes: 0,
            has_input_ended: false,
            begun: None,
            last_throttle: None,
            excerpt: Excerpt::default(),
            is_head_taken: false,
            is_paused: false,
        }
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.input_bytes() + self.work_bytes
    }

    pub(super) fn input_bytes(&self) -> usize {
        self.decoder.buffered_bytes()
    }

    /// Returns the arriving request without its body, so that its access key can be checked before the rest of the body
    /// arrives. Returns it only once for each request, when the body has exceeded `READ_AHEAD_BYTES`. Otherwise returns
    /// None.
    pub(super) fn take_large_head(&mut self) -> Option<Request> {
        let is_due = matches!(self.state, State::Receiving) && !self.is_head_taken;
        let request =
            self.decoder.unfinished().filter(|it| is_due && it.body.len() > READ_AHEAD_BYTES)?;
        self.is_head_taken = true;
        let Request { method, target, head, .. } = request;
        Some(Request {
            method: *method,
            target: target.clone(),
            head: head.clone(),
            ..Request::unsigned("", &[])
        })
    }

    /// Evicts the connection, because the thread is short of connections or memory. Discards the buffered input, and
    /// accepts no further request. Returns true if an unanswered request was discarded, in which case the caller must
    /// send a final error response.
    pub(super) fn dismiss(&mut self, fx: &mut Effects) -> bool {
        let is_waiting = self.has_input();
        (self.decoder, self.has_input_ended) = (Decoder::default(), true);
        match self.state {
            State::Idle | State::Receiving if is_waiting => return true,
            State::Idle | State::Receiving | State::Sending { .. } => self.close(fx),
            State::Calling { .. } | State::Waiting | State::Closed => {}
        }
        false
    }

    /// Whether a response is being made or sent.
    pub(super) fn is_busy(&self) -> bool {
        matches!(self.state, State::Calling { .. } | State::Waiting | State::Sending { .. })
    }

    /// Whether a request has been read, and has no response yet.
    pub(super) fn is_calling(&self) -> bool {
        matches!(self.state, State::Calling { .. } | State::Waiting)
    }

    /// Whether a part of the next request has arrived.
    pub(super) fn has_input(&self) -> bool {
        !self.decoder.is_idle()
    }

    pub(super) fn is_overdue(&self, now: Nanos) -> bool {
        now >= self.deadline
    }

    pub(super) fn received(&mut self, bytes: &[u8]) {
        if !self.has_input_ended
            && !matches!(self.state, State::Closed | State::Sending { keep_alive: false })
        {
            self.decoder.push(bytes);
        }
    }

    /// Handles a completed send. Returns true if the connection must be polled again: it has buffered input, its input
    /// has ended, or its deadline has passed.
    pub(super) fn sent(&mut self, mut buf: SendBuf, now: Nanos) -> bool {
        buf.clear();
        match buf.capacity() > KEEP_BYTES {
            true => large_buffers::recycle(buf),
            false => self.out = buf,
        }
        self.work_bytes = 0;
        if let State::Sending { keep_alive } = self.state {
            // Without keep-alive, the deadline is set to now. The next poll then finds an idle connection past its
            // deadline, and closes it.
            (self.state, self.deadline) =
                (State::Idle, if keep_alive { now + IDLE_NANOS } else { now });
        }
        self.has_input() || self.has_input_ended || self.is_overdue(now)
    }

    /// Advances the connection. Returns the next complete request, or an error response that ends the connection, or
    /// None if there is neither. `has_memory` is false if the thread has reached its memory limit. A large request is
    /// then rejected before all of it has arrived.
    pub(super) fn poll(
        &mut self,
        has_memory: bool,
        (queued_at, now): (Nanos, Nanos),
        fx: &mut Effects,
    ) -> Option<Result<Request, Response>> {
        let pause = self.is_busy() && self.decoder.buffered_bytes() > READ_AHEAD_BYTES;
        if std::mem::replace(&mut self.is_paused, pause) != pause {
            if pause { &mut fx.pause_receive } else { &mut fx.resume_receive }.push(self.id);
        }
        match self.state {
            State::Idle | State::Sending { .. } if self.is_overdue(now) => self.close(fx),
            State::Idle | State::Receiving => return self.read(has_memory, (queued_at, now), fx),
            State::Calling { .. } | State::Waiting | State::Sending { .. } | State::Closed => {}
        }
        None
    }

    fn read(
        &mut self,
        has_memory: bool,
        (queued_at, now): (Nanos, Nanos),
        fx: &mut Effects,
    ) -> Option<Result<Request, Response>> {
        let is_over = self.has_input_ended || self.is_overdue(now);
        match self.decoder.next_event() {
            Some(Event::Request(request)) => {
                (self.begun, self.is_head_taken) = (Begun::of(&request, queued_at, now), false);
                return Some(Ok(request));
            }
            Some(Event::Invalid(response)) => return Some(Err(response)),
            Some(Event::Continue) => {
                self.out.extend_from_slice(CONTINUE);
                self.send(true, now, fx);
            }
            None if is_over && self.decoder.is_idle() => self.close(fx),
            None if is_over => return Some(Err(Response::incomplete())),
            None if self.decoder.is_idle() => {}
            None if !has_memory && self.held_bytes() > READ_AHEAD_BYTES => {
                return Some(Err(super::out_of_memory()));
            }
            None if matches!(self.state, State::Idle) => {
                (self.state, self.deadline) = (State::Receiving, now + TRANSFER_NANOS);
            }
            None => {}
        }
        None
    }

    /// Stores the `Call` that executes the current request. The connection has no deadline while the call runs, because
    /// each request that the call sends to a shard or to MemDS has its own deadline.
    pub(super) fn begin_call(&mut self, call: Call, framing: Framing) {
        self.last_throttle = None;
        (self.state, self.deadline) =
            (State::Calling { call: Box::new(call), framing }, Nanos(u64::MAX));
    }

    /// Makes the connection wait for a response that the worker thread or the health check will produce. If the
    /// connection has a running `Call`, that call is moved out and returned.
    pub(super) fn await_response(&mut self) -> Option<(Box<Call>, Framing)> {
        self.deadline = Nanos(u64::MAX);
        match std::mem::replace(&mut self.state, State::Waiting) {
            State::Calling { call, framing } => Some((call, framing)),
            _ => None,
        }
    }

    pub(super) fn call(&mut self) -> Option<(&mut Call, Framing)> {
        match &mut self.state {
            State::Calling { call, framing } => Some((call, *framing)),
            _ => None,
        }
    }

    /// Closes the connection, and thereby drops its call, if the client has disconnected while the call is delayed by
    /// an injected fault.
    pub(super) fn close_if_abandoned(&mut self, fx: &mut Effects) {
        if self.has_input_ended && self.call().is_some_and(|(call, _)| call.is_delayed()) {
            self.close(fx);
        }
    }

    /// Consumes a closed connection. Returns its call if the call must finish even without a client, as a transaction
    /// must in order to release its locks.
    pub(super) fn into_unfinished_call(self) -> Option<Box<Call>> {
        match self.state {
            State::Calling { call, .. } if call.must_finish() => Some(call),
            _ => None,
        }
    }

    pub(super) fn respond(
        &mut self,
        response: Response,
        framing: Framing,
        stamp: CommonHeaders,
        now: Nanos,
        fx: &mut Effects,
    ) {
        response.encode(framing, stamp, |bytes| self.out.extend_from_slice(bytes));
        let encoded = std::mem::take(&mut self.out);
        self.respond_with(encoded, framing, now, fx);
    }

    pub(super) fn respond_with(
        &mut self,
        encoded: SendBuf,
        framing: Framing,
        now: Nanos,
        fx: &mut Effects,
    ) {
        self.out = encoded;
        if !framing.keep_alive {
            self.decoder = Decoder::default();
        }
        self.send(framing.keep_alive, now, fx);
    }

    fn send(&mut self, keep_alive: bool, now: Nanos, fx: &mut Effects) {
        self.work_bytes = self.out.len();
        fx.send.push((self.id, std::mem::take(&mut self.out)));
        (self.state, self.deadline) = (State::Sending { keep_alive }, now + TRANSFER_NANOS);
    }

    fn close(&mut self, fx: &mut Effects) {
        (self.state, self.deadline, self.decoder) =
            (State::Closed, Nanos(u64::MAX), Decoder::default());
        fx.close.push(self.id);
    }
}
