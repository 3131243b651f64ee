//! An application that calls the DynamoDB API as an SDK does: from a pool of connections that it opens on demand, with
//! a timeout, a few attempts, and a quota of retries. Its one thread handles events in their order.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;

use forebay_core::time::Nanos;
use forebay_net::machine::{CloseReason, ConnId, Effects, Machine, SendBuf};
use forebay_storage::sim_disk::SimRandom;

use super::https::{CERTIFICATE, FINISHED, HELLO};
use super::load::{Load, Request};
use crate::between;

/// The longest pause before the second attempt. It doubles for each further one.
const BACKOFF_NANOS: u64 = 50 * Nanos::PER_MILLI;
/// What a retry takes from the quota, after a response and after none.
const RETRY_TOKENS: u64 = 5;
const TIMEOUT_RETRY_TOKENS: u64 = 10;
/// The CPU time of an attempt, besides its I/O.
const ATTEMPT_NANOS: u64 = 30_000;

/// An SDK's settings.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sdk {
    /// The most connections.
    pub(super) pool: usize,
    /// The limit on an attempt with its handshake. A request that has waited so long for the pool fails.
    pub(super) timeout_millis: u64,
    pub(super) attempts: u32,
    /// The quota of retries, which successes refill. None: no limit.
    pub(super) retry_tokens: Option<u64>,
    pub(super) obeys_retry_after: bool,
    /// How long the client's side of a handshake keeps its thread busy, half of it for each flight.
    pub(super) handshake_micros: u64,
}

impl Sdk {
    /// The SDKs' standard retry mode, with a large pool and a short timeout.
    pub(super) const STANDARD: Sdk = Sdk {
        pool: 1_000,
        timeout_millis: 2_000,
        attempts: 3,
        retry_tokens: Some(500),
        obeys_retry_after: true,
        handshake_micros: 1_000,
    };
    /// So many processes that neither pools nor quotas restrain them.
    pub(super) const RELENTLESS: Sdk = Sdk {
        pool: usize::MAX,
        timeout_millis: 1_000,
        attempts: 3,
        retry_tokens: None,
        obeys_retry_after: false,
        handshake_micros: 0,
    };
}

/// An attempt that is under way.
struct Attempt {
    request: Request,
    /// None while its connection is being opened.
    conn: Option<ConnId>,
    response: Vec<u8>,
}

enum Event {
    /// With the number of the attempt that has asked for the connection.
    Connected(ConnId, u64),
    ConnectFailed(u64),
    Received(ConnId, Vec<u8>),
    Closed(ConnId),
}

/// How an attempt has ended.
enum Outcome<'a> {
    Response { head: &'a str, body: &'a str },
    Timeout,
    ConnectionLost,
}

pub(super) struct Clients {
    routers: Vec<SocketAddr>,
    is_https: bool,
    sdk: Sdk,
    load: Rc<RefCell<Load>>,
    cpu_nanos: Rc<Cell<u64>>,
    random: SimRandom,
    events: VecDeque<Event>,
    /// The end of the handshake's computation that occupies the thread.
    busy_until: Nanos,
    /// Requests that wait for their time, and those that wait for a connection.
    paused: BTreeMap<(Nanos, u64), Request>,
    ready: VecDeque<Request>,
    idle: Vec<ConnId>,
    /// By number.
    attempts: BTreeMap<u64, Attempt>,
    numbers: BTreeMap<ConnId, u64>,
    deadlines: VecDeque<(Nanos, u64)>,
    spent_tokens: u64,
    last_number: u64,
}

/// The head and the body, once all of the response has arrived.
fn parse(response: &[u8]) -> Option<(&str, &str)> {
    let (head, body) = std::str::from_utf8(response).ok()?.split_once("\r\n\r\n")?;
    (number_in(head, "Content-Length: ")? == body.len() as u64).then_some((head, body))
}

fn number_in(head: &str, name: &str) -> Option<u64> {
    head.lines().find_map(|line| line.strip_prefix(name))?.parse().ok()
}

fn send(conn: ConnId, flight: &[u8], request: Option<&Request>, fx: &mut Effects) {
    let mut out = SendBuf::new();
    out.extend_from_slice(flight);
    if let Some(request) = request {
        out.extend_from_slice(request.first_lines().as_bytes());
        out.extend_from_slice(&request.bytes);
    }
    fx.send.push((conn, out));
}

impl Clients {
    pub(super) fn new(
        (routers, is_https): (Vec<SocketAddr>, bool),
        sdk: Sdk,
        load: Rc<RefCell<Load>>,
        cpu_nanos: Rc<Cell<u64>>,
        seed: u64,
    ) -> Clients {
        Clients {
            routers,
            is_https,
            sdk,
            load,
            cpu_nanos,
            random: SimRandom::new(seed),
            events: VecDeque::new(),
            busy_until: Nanos(0),
            paused: BTreeMap::new(),
            ready: VecDeque::new(),
            idle: Vec::new(),
            attempts: BTreeMap::new(),
            numbers: BTreeMap::new(),
            deadlines: VecDeque::new(),
            spent_tokens: 0,
            last_number: 0,
        }
    }

    fn handle(&mut self, event: Event, now: Nanos, fx: &mut Effects) {
        let flight_nanos = self.sdk.handshake_micros * Nanos::PER_MICRO / 2;
        match event {
            Event::Connected(conn, number) => {
                let Some(attempt) = self.attempts.get_mut(&number) else {
                    return fx.close.push(conn);
                };
                attempt.conn = Some(conn);
                self.numbers.insert(conn, number);
                match self.is_https {
                    true => {
                        self.busy_until = now + flight_nanos;
                        send(conn, &[HELLO], None, fx);
                    }
                    false => send(conn, &[], Some(&attempt.request), fx),
                }
            }
            Event::ConnectFailed(number) => self.end_attempt(number, Outcome::ConnectionLost, now),
            Event::Received(conn, bytes) => {
                let Some(&number) = self.numbers.get(&conn) else { return };
                let attempt = self.attempts.get_mut(&number).expect("its connection is in use");
                if bytes == [CERTIFICATE] {
                    self.busy_until = now + flight_nanos;
                    return send(conn, &[FINISHED], Some(&attempt.request), fx);
                }
                attempt.response.extend_from_slice(&bytes);
                let response = std::mem::take(&mut attempt.response);
                let Some((head, body)) = parse(&response) else {
                    return attempt.response = response;
                };
                self.end_attempt(number, Outcome::Response { head, body }, now);
                if head.contains("Connection: close") { &mut fx.close } else { &mut self.idle }
                    .push(conn);
            }
            Event::Closed(conn) => match self.numbers.get(&conn) {
                Some(&number) => self.end_attempt(number, Outcome::ConnectionLost, now),
                None => self.idle.retain(|it| *it != conn),
            },
        }
    }

    fn end_attempt(&mut self, number: u64, outcome: Outcome<'_>, now: Nanos) {
        let Some(Attempt { mut request, conn, .. }) = self.attempts.remove(&number) else { return };
        conn.and_then(|conn| self.numbers.remove(&conn));
        let (head, body, tokens) = match outcome {
            Outcome::Response { head, body } => (head, body, RETRY_TOKENS),
            Outcome::Timeout | Outcome::ConnectionLost => ("", "", TIMEOUT_RETRY_TOKENS),
        };
        let has_succeeded = head.starts_with("HTTP/1.1 200");
        let is_throttled =
            body.contains("#ThrottlingException") || body.contains("#ProvisionedThroughput");
        assert!(is_throttled || !head.starts_with("HTTP/1.1 4"), "{head} {body}");
        let mut load = self.load.borrow_mut();
        let tally = load.tally(request.stream);
        tally.attempts += 1;
        tally.throttles += u64::from(is_throttled);
        tally.errors += u64::from(!has_succeeded && !is_throttled);
        tally.timeouts += u64::from(matches!(outcome, Outcome::Timeout));
        tally.connections_lost += u64::from(matches!(outcome, Outcome::ConnectionLost));
        request.attempts += 1;
        if has_succeeded {
            self.spent_tokens = self.spent_tokens.saturating_sub(request.retry_tokens.max(1));
        }
        let has_tokens = self.sdk.retry_tokens.is_none_or(|it| self.spent_tokens + tokens <= it);
        if has_succeeded || request.attempts == self.sdk.attempts || !has_tokens {
            return load.end(&request, has_succeeded, now);
        }
        (self.spent_tokens, request.retry_tokens) = (self.spent_tokens + tokens, tokens);
        let asked = number_in(head, "x-amz-retry-after: ").filter(|_| self.sdk.obeys_retry_after);
        let backoff = between(&mut self.random, 0, BACKOFF_NANOS << (request.attempts - 1));
        self.paused
            .insert((now + backoff.max(asked.unwrap_or(0) * Nanos::PER_MILLI), number), request);
    }

    /// Begins an attempt for each waiting request that the pool has a connection for.
    fn begin_attempts(&mut self, now: Nanos, fx: &mut Effects) {
        let timeout_nanos = self.sdk.timeout_millis * Nanos::PER_MILLI;
        let is_late = |it: &mut Request| it.attempts == 0 && now.since(it.due) > timeout_nanos;
        while let Some(request) = self.ready.pop_front_if(is_late) {
            self.load.borrow_mut().end(&request, false, now);
        }
        while self.attempts.len() < self.sdk.pool
            && let Some(request) = self.ready.pop_front()
        {
            self.last_number += 1;
            let (number, conn) = (self.last_number, self.idle.pop());
            match conn {
                Some(conn) => send(conn, &[], Some(&request), fx),
                None => {
                    fx.connect.push((number, self.routers[self.random.below(self.routers.len())]))
                }
            }
            self.numbers.extend(conn.map(|conn| (conn, number)));
            self.deadlines.push_back((now + timeout_nanos, number));
            self.attempts.insert(number, Attempt { request, conn, response: Vec::new() });
            self.cpu_nanos.set(self.cpu_nanos.get() + ATTEMPT_NANOS);
        }
    }
}

impl Machine for Clients {
    fn connected(&mut self, conn: ConnId, _: usize, token: Option<u64>, _: Nanos) {
        self.events.push_back(Event::Connected(conn, token.expect("it has no listener")));
    }

    fn connect_failed(&mut self, token: u64, _: i32, _: Nanos) {
        self.events.push_back(Event::ConnectFailed(token));
    }

    fn received(&mut self, conn: ConnId, bytes: &[u8], _: Nanos, _: &mut Effects) {
        self.events.push_back(Event::Received(conn, bytes.to_vec()));
    }

    fn sent(&mut self, _: ConnId, _: SendBuf, _: Nanos) {}

    fn closed(&mut self, conn: ConnId, _: CloseReason, _: Nanos) {
        self.events.push_back(Event::Closed(conn));
    }

    fn turn(&mut self, now: Nanos, fx: &mut Effects) {
        while self.busy_until <= now
            && let Some(event) = self.events.pop_front()
        {
            self.handle(event, now, fx);
        }
        while let Some((_, number)) = self.deadlines.pop_front_if(|(at, _)| *at <= now) {
            fx.close.extend(self.attempts.get(&number).and_then(|it| it.conn));
            self.end_attempt(number, Outcome::Timeout, now);
        }
        while let Some(first) = self.paused.first_entry().filter(|it| it.key().0 <= now) {
            self.ready.push_back(first.remove());
        }
        let start_at =
            self.load.borrow_mut().start_requests(&mut self.ready, &mut self.random, now);
        self.begin_attempts(now, fx);
        let resume_at = self.events.front().map(|_| self.busy_until);
        fx.wake_at = self
            .paused
            .keys()
            .next()
            .map(|it| it.0)
            .into_iter()
            .chain(resume_at)
            .chain([start_at])
            .min();
    }
}
