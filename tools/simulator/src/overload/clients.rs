//! Applications that call the DynamoDB API, as an SDK does: a connection for each request in flight, a timeout, and a
//! few attempts.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;

use forebay_core::time::Nanos;
use forebay_net::machine::{CloseReason, ConnId, Effects, Machine, SendBuf};
use forebay_storage::sim_disk::SimRandom;

use crate::between;

const TIMEOUT_NANOS: u64 = Nanos::PER_SECOND;
const ATTEMPTS_MAX: u32 = 3;
/// The longest pause before the second attempt. It doubles for the third.
const BACKOFF_NANOS: u64 = 50 * Nanos::PER_MILLI;
/// New streams start within this time.
const LOOK_NANOS: u64 = 10 * Nanos::PER_MILLI;

/// What a stream's requests do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    /// Puts 1 KB under a random key.
    Put,
    /// The same for the next 25 keys in order.
    BatchPut,
    Get,
    /// Creates the table with so many write units, once.
    Create(u64),
    /// Gives the table so many write units, once.
    Provision(u64),
}

/// How a stream's requests are timed.
#[derive(Clone, Copy, Debug)]
pub(super) enum Pace {
    /// An open loop.
    PerSecond(u64),
    /// A closed loop.
    InFlight(u64),
}

/// One application's requests.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stream {
    pub(super) table: &'static str,
    pub(super) operation: Operation,
    pub(super) keys: u64,
    pub(super) pace: Pace,
}

/// What a stream has seen.
#[derive(Clone, Debug, Default)]
pub(super) struct Tally {
    /// Of each request that has ended, from when it was due. It is `u64::MAX` if the request has failed.
    pub(super) latencies_nanos: Vec<u64>,
    pub(super) successes: u64,
    pub(super) attempts: u64,
    pub(super) throttles: u64,
    /// Attempts that timed out, or got another error than a throttle.
    pub(super) errors: u64,
}

impl Tally {
    pub(super) fn p99_micros(&self) -> u64 {
        let mut sorted = self.latencies_nanos.clone();
        sorted.sort_unstable();
        sorted.get(sorted.len() * 99 / 100).map_or(u64::MAX, |nanos| nanos / 1_000)
    }
}

#[derive(Default)]
struct Running {
    next_at: Option<Nanos>,
    started: u64,
    in_flight: u64,
    tally: Tally,
}

/// The streams by name. The script changes them while the clients run.
#[derive(Default)]
pub(super) struct Load {
    streams: BTreeMap<&'static str, Stream>,
    running: BTreeMap<&'static str, Running>,
}

impl Load {
    pub(super) fn start(&mut self, name: &'static str, stream: Stream) {
        self.streams.insert(name, stream);
        self.running.entry(name).or_default().next_at = None;
    }

    pub(super) fn stop(&mut self, name: &str) {
        self.streams.remove(name);
    }

    pub(super) fn tally(&mut self, name: &'static str) -> &mut Tally {
        &mut self.running.entry(name).or_default().tally
    }
}

struct Request {
    stream: &'static str,
    /// Its number in the stream.
    number: u64,
    /// What follows the SDK's headers.
    bytes: Vec<u8>,
    due: Nanos,
    attempts: u32,
}

impl Request {
    /// The request line of the next attempt, and the headers with which an SDK names it.
    fn first_lines(&self) -> String {
        let (Request { stream, number, .. }, attempt) = (self, self.attempts + 1);
        format!(
            "POST / HTTP/1.1\r\namz-sdk-invocation-id: {stream}-{number}\r\namz-sdk-request: attempt={attempt}\r\n"
        )
    }
}

/// An attempt on a connection.
struct Sent {
    request: Request,
    number: u64,
    response: Vec<u8>,
}

pub(super) struct Clients {
    router: SocketAddr,
    load: Rc<RefCell<Load>>,
    random: SimRandom,
    /// Requests that wait for their time, and those that wait for a connection.
    paused: BTreeMap<(Nanos, u64), Request>,
    ready: VecDeque<Request>,
    idle: Vec<ConnId>,
    dialing: usize,
    /// By slot.
    sent: BTreeMap<u32, Sent>,
    deadlines: VecDeque<(Nanos, ConnId, u64)>,
    last_number: u64,
}

fn item(key: u64, random: &mut SimRandom) -> String {
    let (indexed, text) = (random.bits(), "x".repeat(900));
    format!(r#"{{"id":{{"S":"{key}"}},"v":{{"S":"{indexed:x}"}},"text":{{"S":"{text}"}}}}"#)
}

impl Stream {
    fn request(&self, number: u64, random: &mut SimRandom) -> Vec<u8> {
        let (table, key) = (self.table, random.bits() % self.keys);
        let (action, members) = match self.operation {
            Operation::Put => {
                ("PutItem", format!(r#""TableName":"{table}","Item":{}"#, item(key, random)))
            }
            Operation::BatchPut => {
                let keys = (25 * number..).take(25).map(|key| key % self.keys);
                let put = |key| format!(r#"{{"PutRequest":{{"Item":{}}}}}"#, item(key, random));
                let puts = Vec::from_iter(keys.map(put)).join(",");
                ("BatchWriteItem", format!(r#""RequestItems":{{"{table}":[{puts}]}}"#))
            }
            Operation::Get => {
                ("GetItem", format!(r#""TableName":"{table}","Key":{{"id":{{"S":"{key}"}}}}"#))
            }
            Operation::Provision(units) => (
                "UpdateTable",
                format!(
                    r#""TableName":"{table}","ProvisionedThroughput":{{"ReadCapacityUnits":1,"WriteCapacityUnits":{units}}}"#
                ),
            ),
            Operation::Create(units) => (
                "CreateTable",
                format!(
                    r#""TableName":"{table}","KeySchema":[{{"AttributeName":"id","KeyType":"HASH"}}],
                    "AttributeDefinitions":[{{"AttributeName":"id","AttributeType":"S"}}],
                    "ProvisionedThroughput":{{"ReadCapacityUnits":1,"WriteCapacityUnits":{units}}}"#
                ),
            ),
        };
        let head = format!(
            "Host: forebay\r\nX-Amz-Target: DynamoDB_20120810.{action}\r\n\
             Content-Type: application/x-amz-json-1.0\r\nAuthorization: AWS4-HMAC-SHA256 \
             Credential=key/20230101/local/dynamodb/aws4_request, SignedHeaders=host, Signature=0\r\n\
             Content-Length: {}",
            members.len() + 2
        );
        format!("{head}\r\n\r\n{{{members}}}").into_bytes()
    }
}

/// The head and the body, once all of the response has arrived.
fn parse(response: &[u8]) -> Option<(&str, &str)> {
    let (head, body) = std::str::from_utf8(response).ok()?.split_once("\r\n\r\n")?;
    let length = head.lines().find_map(|line| line.strip_prefix("Content-Length: "))?;
    (length.parse() == Ok(body.len())).then_some((head, body))
}

impl Clients {
    pub(super) fn new(router: SocketAddr, load: Rc<RefCell<Load>>, seed: u64) -> Clients {
        let (paused, ready, idle, dialing, sent, deadlines, last_number) = Default::default();
        let random = SimRandom::new(seed);
        Clients { router, load, random, paused, ready, idle, dialing, sent, deadlines, last_number }
    }

    /// Starts the requests that are due. Returns when the next one is.
    fn start_requests(&mut self, now: Nanos) -> Nanos {
        let (Load { streams, running }, mut wake_at) =
            (&mut *self.load.borrow_mut(), now + LOOK_NANOS);
        for (name, stream) in streams {
            let running = running.get_mut(name).expect("it has started");
            loop {
                let due = match stream.pace {
                    _ if matches!(
                        stream.operation,
                        Operation::Create(_) | Operation::Provision(_)
                    ) && running.started > 0 =>
                    {
                        break;
                    }
                    Pace::InFlight(count) if running.in_flight >= count => break,
                    Pace::InFlight(_) => now,
                    Pace::PerSecond(rate) => {
                        let due = *running.next_at.get_or_insert(now);
                        if due > now {
                            wake_at = wake_at.min(due);
                            break;
                        }
                        let pause = between(&mut self.random, 0, 2 * Nanos::PER_SECOND / rate);
                        running.next_at = Some(due + pause);
                        due
                    }
                };
                let number = running.started;
                let bytes = stream.request(number, &mut self.random);
                self.ready.push_back(Request { stream: name, number, bytes, due, attempts: 0 });
                running.started += 1;
                running.in_flight += 1;
            }
        }
        wake_at
    }

    /// Ends an attempt, which has timed out if it has no response.
    fn end_attempt(&mut self, mut request: Request, response: Option<(&str, &str)>, now: Nanos) {
        let mut load = self.load.borrow_mut();
        let running = load.running.get_mut(request.stream).expect("it has started");
        let has_succeeded = response.is_some_and(|(head, _)| head.starts_with("HTTP/1.1 200"));
        let is_throttled = response.is_some_and(|(_, body)| {
            body.contains("#ThrottlingException") || body.contains("#ProvisionedThroughput")
        });
        let is_invalid = response.is_some_and(|(head, _)| head.starts_with("HTTP/1.1 4"));
        assert!(is_throttled || !is_invalid, "{response:?}");
        let tally = &mut running.tally;
        tally.attempts += 1;
        tally.successes += u64::from(has_succeeded);
        tally.throttles += u64::from(is_throttled);
        tally.errors += u64::from(!has_succeeded && !is_throttled);
        request.attempts += 1;
        if has_succeeded || request.attempts == ATTEMPTS_MAX {
            let nanos = if has_succeeded { now.since(request.due) } else { u64::MAX };
            tally.latencies_nanos.push(nanos);
            running.in_flight -= 1;
        } else {
            let pause = between(&mut self.random, 0, BACKOFF_NANOS << (request.attempts - 1));
            self.last_number += 1;
            self.paused.insert((now + pause, self.last_number), request);
        }
    }
}

impl Machine for Clients {
    fn connected(&mut self, conn: ConnId, _: usize, _: Option<u64>, _: Nanos) {
        self.dialing -= 1;
        self.idle.push(conn);
    }

    fn connect_failed(&mut self, _: u64, errno: i32, _: Nanos) {
        panic!("the router takes no connection: errno {errno}");
    }

    fn received(&mut self, conn: ConnId, bytes: &[u8], now: Nanos, _: &mut Effects) {
        let Some(mut sent) = self.sent.remove(&conn.slot) else { return };
        sent.response.extend_from_slice(bytes);
        match parse(&sent.response) {
            Some(response) => {
                self.end_attempt(sent.request, Some(response), now);
                self.idle.push(conn);
            }
            None => _ = self.sent.insert(conn.slot, sent),
        }
    }

    fn sent(&mut self, _: ConnId, _: SendBuf, _: Nanos) {}

    fn closed(&mut self, _: ConnId, reason: CloseReason, _: Nanos) {
        assert_eq!(reason, CloseReason::Asked, "the router has closed a connection");
    }

    fn turn(&mut self, now: Nanos, fx: &mut Effects) {
        while let Some((_, conn, number)) = self.deadlines.pop_front_if(|(at, ..)| *at <= now) {
            if self.sent.get(&conn.slot).is_some_and(|sent| sent.number == number) {
                let sent = self.sent.remove(&conn.slot).expect("it was just found");
                self.end_attempt(sent.request, None, now);
                fx.close.push(conn);
            }
        }
        while let Some(first) = self.paused.first_entry().filter(|it| it.key().0 <= now) {
            self.ready.push_back(first.remove());
        }
        let start_at = self.start_requests(now);
        while !self.ready.is_empty()
            && let Some(conn) = self.idle.pop()
        {
            let (request, mut out) =
                (self.ready.pop_front().expect("there is one"), SendBuf::new());
            out.extend_from_slice(request.first_lines().as_bytes());
            out.extend_from_slice(&request.bytes);
            fx.send.push((conn, out));
            self.last_number += 1;
            let number = self.last_number;
            self.deadlines.push_back((now + TIMEOUT_NANOS, conn, number));
            self.sent.insert(conn.slot, Sent { request, number, response: Vec::new() });
        }
        while self.dialing < self.ready.len() {
            self.dialing += 1;
            fx.connect.push((0, self.router));
        }
        fx.wake_at = Some(self.paused.keys().next().map_or(start_at, |it| it.0.min(start_at)));
    }
}
