//! Serves the DynamoDB API on a router thread. This module manages the HTTP connections, and runs each request's
//! [`forebay_dynamodb::Call`], the state machine that executes the request.
//!
//! ```text
//!   connection ─► Call ─► tasks ─► `submit`, as a native client's requests ─► shards, MemDS
//!                  ▲                                                            │
//!                  └───────────────── queue of completions ◄────────────────────┘
//! ```
//!
//! The handlers of socket events only buffer their input. [`Router::serve_http`] does the work, once in each turn of
//! the event loop. A call issues *tasks*, such as requests to shards. A task may complete before the `submit` that
//! starts it has returned, so its result reaches the call through a queue instead of directly. The call of a
//! transaction keeps running after its client has disconnected. Otherwise the transaction's locks would be held until
//! the cluster's recovery of abandoned transactions releases them.

pub(super) mod access;
mod admit;
pub(super) mod connection;
pub(super) mod dev;
mod door;
pub(super) mod health;
pub(super) mod latency;
pub(super) mod throttled_calls;
pub(super) mod worker;

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use forebay_core::message::transact::Address;
use forebay_core::message::{Kind, Report};
use forebay_core::time::Nanos;
use forebay_dynamodb::http::{
    self, CommonHeaders, Framing, Method, Request, Response, cors_headers,
};
use forebay_dynamodb::{
    Call, Completion, Faults, NativeReply, NativeRequest, Options, Placement, Step, Task,
};

use super::Router;
use super::drain::Drain;
use super::forward::Reply;
use super::requests::{Caller, Origin};
use crate::large_buffers;
use crate::machine::{ConnId, Effects, SendBuf};
use crate::metrics::{SlowLog, table_of};
use access::Access;
use connection::Connection;
use door::{Door, Verdict};

/// The index of the HTTP port among a router thread's listeners. In `dev`, its twin for IPv6 follows it.
pub(super) const LISTENER: usize = 1;
/// The budget of bytes for each phase of one turn of the event loop. The phases handle deferred requests to shards, the
/// worker thread's results, the clients' requests, and the shards' replies. Work beyond a phase's budget waits for a
/// later turn.
const TURN_BYTES: usize = 256 * 1024;
/// The size up to which a request to a shard is never deferred to a later turn.
const SMALL_BYTES: usize = 4 * 1024;
/// The most memory that one thread holds in requests and responses. Beyond this, new work gets status 503.
pub(super) const HELD_BYTES_MAX: usize = 256 * 1024 * 1024;
/// The maximum number of different unknown JSON fields in requests for which one thread logs a warning.
const IGNORED_MEMBERS_MAX: usize = 100;
/// How often the connections' deadlines are checked.
const SWEEP_NANOS: u64 = Nanos::PER_SECOND;

/// Returns the time by which the timeouts of API calls are measured. That is `now`, except in `forebay dev`, which
/// [pauses `now` during a stall](crate::ring::skip_stalls) of the process. A transaction must time out before its
/// *receipt*, the stored proof of its commit, expires (**Rule (receipts)**). Receipts expire by the wall clock, which
/// does not pause. The returned time therefore advances by 1/30 of each pause. A transaction's 10 s timeout then lasts
/// at most 300 s of wall-clock time, which is half of a receipt's lifetime.
fn call_time(now: Nanos) -> Nanos {
    now + crate::ring::skipped_nanos() / 30
}

/// A router thread's HTTP connections and their calls.
#[derive(Debug, Default)]
pub(super) struct Http {
    pub(super) options: Options,
    pub(super) is_https: bool,
    /// The access keys and policies. With None, any request is served.
    pub(super) access: Option<Access>,
    /// The faults to inject. Only `forebay dev` injects faults, and it serves the API on a single thread.
    pub(super) faults: Option<Faults>,
    /// Set in `forebay dev`.
    pub(super) dev: Option<dev::DevHooks>,
    /// A function that reads the wall clock, in microseconds since 1970. None while the DynamoDB API is not served.
    pub(super) unix_micros: Option<fn() -> u64>,
    pub(super) health: health::Health,
    pub(super) drain: Arc<Drain>,
    pub(super) open_count: usize,
    /// New connections that exceed the connection limit, and are to be rejected.
    refused: Vec<ConnId>,
    pub(super) allowed_origins: Vec<http::Origin>,
    /// The names of the unknown JSON fields in requests that this thread has already logged.
    ignored_members: BTreeSet<String>,
    /// The connections, indexed by slot.
    connections: Vec<Option<Box<Connection>>>,
    /// The transactions that must still finish although their connections have closed. Each entry has the closed
    /// connection's id, the call, and the bytes that the call contributes to `held_bytes`.
    orphans: Vec<(ConnId, Box<Call>, usize)>,
    /// The connections whose running calls began before the router switched to another cluster. All further requests of
    /// these calls fail, so that none reaches the new cluster.
    stale_calls: HashSet<ConnId>,
    pub(super) door: Door,
    /// Whether this thread had a backlog of new connections after the last turn of its event loop
    /// ([`Door::is_jammed`]). The code that performs TLS handshakes reads this flag, and starts no handshake while it
    /// is set.
    pub(super) is_jammed: Arc<AtomicBool>,
    /// The results of the tasks that calls have issued, such as requests to shards. Each entry has the call's
    /// connection, the task's index within the call, and the result.
    completions: VecDeque<(ConnId, usize, Completion)>,
    /// Large requests to shards that wait for a later turn of the event loop, because their own turn had used up its
    /// budget of bytes. Each has the `Caller` that gets its reply.
    unsent: VecDeque<(Caller, NativeRequest)>,
    sleeps: Vec<(Nanos, ConnId, usize)>,
    held_bytes: usize,
    /// The worker thread for large bodies. None while the API is not served.
    pub(super) worker: Option<worker::Worker>,
    /// The connections whose calls have moved to the worker thread. The value is 0 while the connection is open. After
    /// the connection has closed, the value is the bytes that its call still contributes to `held_bytes`.
    offloaded: HashMap<ConnId, usize>,
    /// The bytes of memory that the worker thread's jobs hold. They are counted separately, because a job can outlive
    /// its connection.
    job_bytes: usize,
    /// The bytes handled so far in the current phase of this turn of the event loop, such as the phase for the clients'
    /// requests or for the shards' replies. Each phase has a budget of [`TURN_BYTES`].
    turn_bytes: usize,
    sweep_at: Nanos,
    slow: SlowLog<latency::SlowCall>,
    pub(super) throttled_calls: Arc<throttled_calls::ThrottledCalls>,
}

impl Http {
    fn get(&mut self, conn: ConnId) -> Option<&mut Connection> {
        let connection = self.connections.get_mut(conn.slot as usize)?.as_deref_mut();
        connection.filter(|connection| connection.id == conn)
    }

    /// Applies `change` to a connection, and then updates the connection's part of the thread's memory total. Returns
    /// None if `conn` is not an HTTP connection.
    fn update<T>(&mut self, conn: ConnId, change: impl FnOnce(&mut Connection) -> T) -> Option<T> {
        let connection = self.get(conn)?;
        let result = change(connection);
        let held_bytes = connection.held_bytes();
        let counted_bytes = std::mem::replace(&mut connection.counted_bytes, held_bytes);
        self.held_bytes = self.held_bytes + held_bytes - counted_bytes;
        Some(result)
    }

    pub(super) fn owns(&mut self, conn: ConnId) -> bool {
        self.get(conn).is_some()
    }

    /// Whether the connection's call is a PutItem, an UpdateItem or a DeleteItem.
    #[cfg(test)]
    pub(super) fn writes_one_item(&mut self, conn: ConnId) -> bool {
        self.get(conn).and_then(|it| it.begun).is_some_and(|it| it.writes_one_item())
    }

    pub(super) fn opened(&mut self, conn: ConnId, is_refused: bool, now: Nanos) {
        self.open_count += 1;
        self.refused.extend(is_refused.then_some(conn));
        let slot = conn.slot as usize;
        if self.connections.len() <= slot {
            self.connections.resize_with(slot + 1, || None);
        }
        self.connections[slot] = Some(Box::new(Connection::new(conn, now)));
        self.door.opened(conn, now);
    }

    fn count_input(&mut self, conn: ConnId, now: Nanos) {
        let bytes = self.get(conn).map_or(0, |it| it.input_bytes());
        self.door.holds(conn, bytes, now);
    }

    pub(super) fn received(&mut self, conn: ConnId, bytes: &[u8], now: Nanos) {
        if self.update(conn, |connection| connection.received(bytes)).is_some() {
            self.count_input(conn, now);
            self.door.queue(conn, now);
        }
    }

    pub(super) fn sent(&mut self, conn: ConnId, buf: SendBuf, now: Nanos) {
        if self.update(conn, |connection| connection.sent(buf, now)) == Some(true) {
            self.door.queue(conn, now);
        }
    }

    /// Handles a client's closing of its sending side of the connection. Returns true if `conn` is an HTTP connection.
    /// Such a client still gets the responses to the requests that it has already sent.
    pub(super) fn input_ended(&mut self, conn: ConnId, now: Nanos) -> bool {
        self.note_hangup(conn, now);
        let ended = self.update(conn, |connection| connection.has_input_ended = true);
        ended.map(|()| self.door.queue(conn, now)).is_some()
    }

    pub(super) fn closed(&mut self, conn: ConnId, now: Nanos) {
        self.note_hangup(conn, now);
        let Some(connection) = self.connections[conn.slot as usize].take() else { return };
        self.open_count -= 1;
        self.door.closed(conn);
        let counted_bytes = connection.counted_bytes;
        match connection.into_unfinished_call() {
            Some(call) => self.orphans.push((conn, call, counted_bytes)),
            None if self.offloaded.contains_key(&conn) => {
                _ = self.offloaded.insert(conn, counted_bytes)
            }
            None => self.held_bytes -= counted_bytes,
        }
    }

    /// Returns the running `Call` of the connection, and the HTTP framing with which its response must be sent. Also
    /// finds a transaction that continues after its connection has closed.
    fn call(&mut self, conn: ConnId) -> Option<(&mut Call, Framing)> {
        match self.orphans.iter().position(|(id, ..)| *id == conn) {
            Some(at) => Some((&mut *self.orphans[at].1, Framing::default())),
            None => self.get(conn)?.call(),
        }
    }

    /// Prepares for a switch to another cluster. Drops the cached access keys, and marks the running calls, so that
    /// none of their further requests reaches the new cluster.
    pub(super) fn forget_cluster(&mut self) {
        self.access = self.access.as_ref().map(|it| Access::new(it.unix_seconds).in_dev(it.is_dev));
        let calling = self.connections.iter().flatten().filter(|it| it.is_calling());
        let detached = self.orphans.iter().map(|it| it.0).chain(self.offloaded.keys().copied());
        self.stale_calls = calling.map(|it| it.id).chain(detached).collect();
    }

    fn end_orphan(&mut self, conn: ConnId) {
        if !self.offloaded.is_empty() {
            self.held_bytes -= self.offloaded.remove(&conn).unwrap_or(0);
        }
        let ended = self.orphans.extract_if(.., |(id, ..)| *id == conn);
        self.held_bytes -= ended.map(|(.., counted_bytes)| counted_bytes).sum::<usize>();
    }

    fn log_ignored_members(&mut self, call: &Call) {
        for member in call.ignored_members() {
            if self.ignored_members.len() < IGNORED_MEMBERS_MAX
                && self.ignored_members.insert(member.clone())
            {
                tracing::warn!(?member, "ignoring an unknown member of DynamoDB requests");
            }
        }
    }

    fn unix_micros(&self) -> u64 {
        self.unix_micros.map_or(0, |clock| clock())
    }

    pub(super) fn has_room(&self, bytes: usize) -> bool {
        self.held_bytes.max(self.job_bytes) + bytes <= HELD_BYTES_MAX
    }

    /// Whether the thread has unfinished HTTP work, which means that a response is being produced or sent. Once a
    /// graceful shutdown (drain) has begun, a partly received request also counts.
    pub(super) fn is_busy(&self) -> bool {
        let is_awaited = |it: &Connection| self.drain.has_begun() && it.has_input();
        !self.orphans.is_empty()
            || !self.offloaded.is_empty()
            || self.connections.iter().flatten().any(|it| it.is_busy() || is_awaited(it))
    }

    pub(super) fn complete(&mut self, caller: &Caller, completion: Completion) {
        self.completions.push_back((caller.conn, caller.correlation as usize, completion));
    }

    pub(super) fn complete_with(&mut self, caller: &Caller, reply: &Reply<'_>) {
        let Reply { kind, version, payload: bytes, envelope } = *reply;
        let mut payload = SendBuf::with_capacity(bytes.len());
        payload.extend_from_slice(bytes);
        self.update(caller.conn, |connection| connection.work_bytes += bytes.len());
        self.complete(
            caller,
            Completion::Reply(NativeReply { kind, version, payload, envelope: envelope.into() }),
        );
    }

    /// The next time at which the thread has HTTP work even if no socket event arrives. The connections' deadlines are
    /// not included, because a router thread wakes every second anyway.
    pub(super) fn wake_at(&self, now: Nanos) -> Option<Nanos> {
        let poll_at = self.access.as_ref().map(|access| access.poll_at);
        let timer = self
            .sleeps
            .iter()
            .map(|(at, ..)| *at)
            .chain(poll_at)
            .chain(self.health.wake_at())
            .min();
        if self.completions.is_empty() && !self.door.has_queued() && self.unsent.is_empty() {
            timer
        } else {
            Some(now)
        }
    }

    fn run_timers(&mut self, now: Nanos) {
        let over = self.sleeps.extract_if(.., |(at, ..)| *at <= now);
        self.completions.extend(over.map(|(_, conn, index)| (conn, index, Completion::Slept)));
        if now >= self.sweep_at {
            self.sweep_at = now + SWEEP_NANOS;
            let overdue = self.connections.iter().flatten().filter(|it| it.is_overdue(now));
            overdue.for_each(|connection| self.door.queue(connection.id, now));
        }
    }
}

/// The bytes of memory that a request's body occupies. A compressed body is kept beside its decompressed form, because
/// the request's signature covers the compressed bytes.
fn body_bytes(request: &Request) -> usize {
    request.body.len() + request.compressed_body.as_ref().map_or(0, Vec::len)
}

fn reply_bytes(completion: &Completion) -> usize {
    if let Completion::Reply(reply) = completion { reply.payload.len() } else { 0 }
}

fn out_of_memory() -> Response {
    Response::unavailable("Large requests and responses fill the router's memory")
}

impl Router {
    /// Advances every HTTP connection and call, as far as the budget of bytes for this turn of the event loop allows.
    pub(super) fn serve_http(&mut self, fx: &mut Effects) {
        let now = self.now;
        self.http.run_timers(now);
        self.poll_keys();
        while let Some(conn) = self.http.refused.pop() {
            self.respond(conn, Response::unavailable(super::limit::FULL), Framing::default(), fx);
        }
        self.send_unsent();
        self.take_results(fx);
        self.poll_connections(fx);
        self.http.turn_bytes = 0;
        while self.http.turn_bytes < TURN_BYTES
            && let Some((conn, index, completion)) = self.http.completions.pop_front()
        {
            if matches!(completion, Completion::Slept) {
                self.http.update(conn, |connection| connection.close_if_abandoned(fx));
            }
            if self.http.needs_worker(conn) {
                self.complete_on_worker(conn, index, completion);
                continue;
            }
            self.http.turn_bytes += reply_bytes(&completion);
            let Some((call, framing)) = self.http.call(conn) else { continue };
            call.set_clock(call_time(now));
            let step = call.complete(index, completion);
            for request in call.take_afterwards() {
                self.send(self.caller(Origin::Detached, conn, 0), &request);
            }
            self.take_step(conn, step, framing, fx);
        }
        self.answer_health_checks(fx);
        self.log_slow_calls();
    }

    fn http_request(
        &mut self,
        conn: ConnId,
        mut request: Request,
        verdict: Verdict,
        fx: &mut Effects,
    ) {
        request.unix_seconds = self.http.unix_micros() / 1_000_000;
        (request.source, request.is_https) = (self.senders.source(conn), self.http.is_https);
        let (framing, body_bytes) = (request.framing, body_bytes(&request));
        self.http.turn_bytes += body_bytes;
        self.http.note_request(conn, &request);
        let needs_worker = request.compressed_body.is_some() || self.http.is_large(body_bytes);
        // Once a graceful shutdown (drain) has begun, only health checks (GET) are rejected. Other requests are still
        // served, because their number is bounded: the port is closed, and each connection brings at most one more
        // request.
        let is_rejected = match self.http.drain.has_begun() {
            true => matches!(request.method, Method::Get),
            false => self.stop_by.is_some(),
        };
        let is_allowed_origin = cors_headers(&request, &self.http.allowed_origins)
            .and_then(|headers| self.http.update(conn, |it| it.cors_headers = Some(headers)))
            .is_some();
        let call = match request.method {
            Method::Options => Err(Response::preflight(is_allowed_origin)),
            // `dev` checks no signature, and a browser sends a request to its page's own host without a preflight.
            _ if self.http.faults.is_some()
                && !is_allowed_origin
                && request.has_header("Origin") =>
            {
                Err(Response::preflight(false))
            }
            _ if let Some(faults) = &mut self.http.faults
                && let Some(response) = faults.serve(&request) =>
            {
                Err(response)
            }
            _ if is_rejected => Err(Response::unavailable("The router is stopping")),
            _ if self.http.is_initializing() => {
                Err(Response::unavailable("The tables of --init are being created"))
            }
            method if self.http.is_reset(&request) => {
                return self.http.reset(conn, method, framing);
            }
            _ if self.http.access.as_ref().is_some_and(|access| !access.has_keys()) => {
                Err(Response::unavailable("The router has not received the access keys yet"))
            }
            _ if self.contact.is_cut_off => Err(Response::unavailable(super::contact::CUT_OFF)),
            Method::Get if self.context.metrics.has_been_ready.get() > 0 => {
                return self.check_health(conn, framing);
            }
            Method::Get => Err(Response::unavailable("No MemDS server is ready yet")),
            Method::Post if let Some(refusal) = self.refuse_unread(conn, &request, verdict) => {
                Err(refusal)
            }
            Method::Post if !self.http.has_room(body_bytes) => Err(out_of_memory()),
            Method::Post if needs_worker => {
                match self.http.door.may_offload(conn, body_bytes, self.http.job_bytes) {
                    true => return self.http.parse_on_worker(conn, request, framing),
                    false => Err(out_of_memory()),
                }
            }
            Method::Post => match &mut self.http.access {
                Some(access) => access.call(request, self.http.options),
                None => Call::new(request, self.http.options),
            },
        };
        self.begin_call(conn, call, (framing, body_bytes), fx);
    }

    fn begin_call(
        &mut self,
        conn: ConnId,
        call: Result<Call, Response>,
        (framing, body_bytes): (Framing, usize),
        fx: &mut Effects,
    ) {
        let mut call = match call {
            Ok(call) => call,
            Err(response) => return self.respond(conn, response, framing, fx),
        };
        self.http.log_ignored_members(&call);
        self.senders.sign(conn, call.administrator());
        if let Some(faults) = &mut self.http.faults {
            faults.inject(&mut call);
        }
        let step = call.begin();
        self.http.update(conn, |connection| {
            connection.begin_call(call, framing);
            connection.work_bytes = body_bytes;
        });
        self.take_step(conn, step, framing, fx);
    }

    fn take_step(&mut self, conn: ConnId, step: Step, framing: Framing, fx: &mut Effects) {
        let tasks = match step {
            Step::Wait => return,
            Step::Respond(response) => return self.respond(conn, response, framing, fx),
            Step::Submit(tasks) => tasks,
        };
        let is_batch = tasks.len() > 1;
        for (index, task) in tasks.into_iter().enumerate() {
            let caller = self.caller(Origin::Http, conn, index);
            let sender = Caller { is_sheddable: index > 0 || !is_batch, ..caller };
            match task {
                Task::Resolve { name, is_fresh } => self.resolve(caller, &name, is_fresh),
                Task::Send(query) if query.kind == Kind::Lookup => {
                    self.find_boundaries(caller, &query.payload)
                }
                // A large request waits for a later turn if this turn's budget is used up. A request that goes into the
                // audit log never waits, because the client's identity is known only while its connection is open.
                Task::Send(request)
                    if !super::senders::is_audited(request.kind)
                        && self.http.turn_bytes >= TURN_BYTES
                        && request.payload.len() > SMALL_BYTES =>
                {
                    self.http.unsent.push_back((sender, request));
                }
                Task::Send(request) => self.send(sender, &request),
                Task::Sleep(nanos) => self.http.sleeps.push((self.now + nanos, conn, index)),
                Task::FindPartition { table, group } => {
                    let route = self.routes.find_group(table, group);
                    let first = route.map(|it| it.record().range.first().clone());
                    self.http.completions.push_back((conn, index, Completion::Partition(first)));
                }
                Task::Locate(addresses) => {
                    let located = Completion::Located(self.placement(&addresses));
                    self.http.completions.push_back((conn, index, located));
                }
            }
        }
    }

    /// Sends the large requests to shards that earlier turns of the event loop have deferred, up to `TURN_BYTES` bytes.
    fn send_unsent(&mut self) {
        self.http.turn_bytes = 0;
        while self.http.turn_bytes < TURN_BYTES
            && let Some((caller, request)) = self.http.unsent.pop_front()
        {
            self.send(caller, &request);
        }
    }

    /// Builds the `Caller` that routes a reply back to the task with this `index` in the connection's call. The
    /// `Caller` has the request kind `Lookup`, which suits the lookup of a table. For other requests, `send` overwrites
    /// the kind and the related fields.
    fn caller(&self, origin: Origin, conn: ConnId, index: usize) -> Caller {
        let (correlation, asked_at) = (index as u64, self.now);
        Caller {
            origin,
            conn,
            correlation,
            kind: Kind::Lookup,
            version: 1,
            table: 0,
            asked_at,
            report: Report::Nothing,
            budget: None,
            is_sheddable: false,
        }
    }

    fn send(&mut self, caller: Caller, request: &NativeRequest) {
        let NativeRequest { kind, version, ref payload, report, budget, invocation } = *request;
        self.http.turn_bytes += payload.len();
        self.context.metrics.asked(kind);
        let caller = Caller { kind, version, report, budget, ..caller };
        // A probe is a speculative read with which a Query or a Scan skips empty partitions. Its failure does not fail
        // the API call, so it gets table id 0, and is left out of the table's counts of responses.
        let table = if caller.is_probe() { 0 } else { table_of(kind, version, payload) };
        let mut caller = Caller { table, ..caller };
        if table != 0 {
            self.http.door.uses_table(caller.conn, table);
        }
        // A shard limits how long a write may wait in queues. Move the write's arrival time back by the time that it
        // has already waited for this router thread, so that this wait counts towards the limit.
        if caller.writes_item() {
            let begun = self.http.get(caller.conn).and_then(|it| it.begun);
            caller.asked_at =
                Nanos(caller.asked_at.0.saturating_sub(begun.map_or(0, |it| it.queued_nanos)));
        }
        match self.http.stale_calls.contains(&caller.conn) {
            true => self.deliver_refusal(&caller, &super::identity::replaced()),
            false => self.submit_for_call(caller, payload, invocation),
        }
    }

    fn placement(&mut self, addresses: &[Address]) -> Placement {
        let group = |it: &Address| Some(self.routes.find(it.table, &it.key)?.record().group.0);
        let partitions = addresses.iter().map(group).collect();
        Placement { partitions, unix_micros: self.http.unix_micros(), random: self.random() }
    }

    fn respond(
        &mut self,
        conn: ConnId,
        response: Response,
        mut framing: Framing,
        fx: &mut Effects,
    ) {
        framing.keep_alive &= self.stop_by.is_none()
            && !self.http.drain.has_begun()
            && !self.sends_client_away(response.status);
        if response.status == 400 {
            self.http.keep_throttle(conn, &response);
        }
        self.time_call(conn, response.status);
        self.http.log_response(conn, &response);
        self.http.end_orphan(conn);
        if !self.http.stale_calls.is_empty() {
            self.http.stale_calls.remove(&conn);
        }
        if let Some(denial) = &response.denial {
            self.senders.deny(conn, denial);
        }
        let metrics = &self.context.metrics;
        metrics.dynamodb_responses.add(1);
        metrics.dynamodb_client_errors.add((400..500).contains(&response.status).into());
        metrics.dynamodb_server_errors.add((response.status >= 500).into());
        let (request_id, now) =
            (u128::from(self.random()) << 64 | u128::from(self.random()), self.now);
        let cors_headers = self.http.get(conn).and_then(|it| it.cors_headers.take());
        let unix_seconds = self.http.unix_micros() / 1_000_000;
        let stamp = CommonHeaders { request_id, unix_seconds, cors_headers };
        let bytes = response.body.len();
        if self.http.is_large(bytes) {
            self.http.await_worker(conn, bytes);
            let mut out = SendBuf::new();
            large_buffers::prepare(&mut out, bytes);
            let job = move |_: &mut worker::State| {
                response.encode(framing, stamp, |bytes| out.extend_from_slice(bytes));
                out
            };
            return self.http.offload(bytes, job, move |router, out, fx| {
                let now = router.now;
                router.http.update(conn, |it| it.respond_with(out, framing, now, fx));
            });
        }
        self.http.update(conn, |connection| connection.respond(response, framing, stamp, now, fx));
    }
}
