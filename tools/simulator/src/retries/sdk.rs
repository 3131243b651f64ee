//! An impatient SDK on a bad network: it retries each call through the other router, while some of its attempts are
//! delayed and some responses are dropped. Each attempt has a connection of its own.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;

use forebay_core::time::Nanos;
use forebay_net::machine::{CloseReason, ConnId, Effects, Machine, SendBuf};
use forebay_storage::sim_disk::SimRandom;

use super::super::checks::SETUP_NANOS_MAX;
use super::super::client::TABLE;
use super::super::history::{Call, OpName, Outcome};
use super::super::{between, roles};
use super::{Calls, KEY_PREFIX, KEYS_PER_SECOND, MILLI, SECOND, Write, eventual};

const OPEN_CALLS_MAX: usize = 48;
const ATTEMPTS_MAX: u8 = 4;
/// Returned items of this size soon overwrite a small ring of ids.
const PAD_BYTES: usize = 400;

/// A call that has not ended.
struct OpenCall {
    ops: Vec<OpName>,
    /// The key and the start of an eventually consistent read, which has no `ops`.
    eventual: Option<(usize, u64)>,
    operation: &'static str,
    body: String,
    /// Otherwise it has no invocation id, and only one attempt.
    may_retry: bool,
    attempts: u8,
    /// When it stops waiting for its last attempt.
    due_at: u64,
}

/// One HTTP request. It goes on after the SDK has stopped waiting for it, as it would behind a proxy.
struct Exchange {
    call: u64,
    attempt: u8,
    request: String,
    /// None once it has dialled.
    dial_at: Option<u64>,
    response: Vec<u8>,
}

pub(super) struct Sdk {
    recorded: Rc<RefCell<Calls>>,
    random: SimRandom,
    next_at: u64,
    stops_at: u64,
    /// By invocation id.
    calls: BTreeMap<u64, OpenCall>,
    /// By token.
    exchanges: BTreeMap<u64, Exchange>,
    tokens: BTreeMap<ConnId, u64>,
    opened: Vec<ConnId>,
    /// The last acknowledged value of each key, which conditions expect.
    latest: BTreeMap<usize, u64>,
}

/// The values of the items in a response.
fn values_in(body: &str) -> impl Iterator<Item = u64> {
    body.split(r#""v":{"N":""#).skip(1).filter_map(|rest| rest.split('"').next()?.parse().ok())
}

/// The status and the body, once a response is complete.
fn parse(response: &[u8]) -> Option<(u16, &str)> {
    let (head, body) = str::from_utf8(response).ok()?.split_once("\r\n\r\n")?;
    let head = head.to_ascii_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "))?;
    (length.parse() == Ok(body.len())).then_some((head[9..12].parse().ok()?, body))
}

/// The operation and the body of a call.
fn request(ops: &[(usize, Call)]) -> (&'static str, String) {
    let pk = |key| format!(r#""pk":{{"S":"{KEY_PREFIX}{key}"}}"#);
    let pad = "x".repeat(PAD_BYTES);
    let item = |key, value| {
        format!(r#""Item":{{{},"v":{{"N":"{value}"}},"pad":{{"S":"{pad}"}}}}"#, pk(key))
    };
    let values = |value| format!(r#""ExpressionAttributeValues":{{":v":{{"N":"{value}"}}}}"#);
    let (operation, members) = match *ops {
        [(key, Call::Read)] => {
            ("GetItem", format!(r#""Key":{{{}}},"ConsistentRead":true"#, pk(key)))
        }
        [(key, Call::Write(value))] => ("PutItem", item(key, value)),
        [(key, Call::Exchange(value))] => {
            let update = r#""UpdateExpression":"SET v = :v","ReturnValues":"ALL_OLD""#;
            ("UpdateItem", format!(r#""Key":{{{}}},{update},{}"#, pk(key), values(value)))
        }
        [(key, Call::Swap { from, to })] => {
            let condition = match from {
                Some(from) => format!(r#""v = :v",{}"#, values(from)),
                None => r#""attribute_not_exists(v)""#.to_owned(),
            };
            let returns = r#""ReturnValuesOnConditionCheckFailure":"ALL_OLD""#;
            ("PutItem", format!(r#"{},{returns},"ConditionExpression":{condition}"#, item(key, to)))
        }
        _ => {
            let put = |(key, call): &(usize, Call)| {
                Some(format!(r#"{{"PutRequest":{{{}}}}}"#, item(*key, call.leaves()??)))
            };
            let puts = Vec::from_iter(ops.iter().filter_map(put)).join(",");
            return ("BatchWriteItem", format!(r#"{{"RequestItems":{{"{TABLE}":[{puts}]}}}}"#));
        }
    };
    (operation, format!(r#"{{"TableName":"{TABLE}",{members}}}"#))
}

impl Sdk {
    pub(super) fn new(recorded: Rc<RefCell<Calls>>, seed: u64, stops_at: u64) -> Sdk {
        let (calls, exchanges, tokens, opened, latest) = Default::default();
        let (random, next_at) = (SimRandom::new(seed), SETUP_NANOS_MAX);
        Sdk { recorded, random, next_at, stops_at, calls, exchanges, tokens, opened, latest }
    }

    fn begin_call(&mut self, now: u64) {
        let Calls { history, writes, .. } = &mut *self.recorded.borrow_mut();
        let key = (now / SECOND) as usize * KEYS_PER_SECOND + self.random.below(KEYS_PER_SECOND);
        let mut value = |key| {
            writes.push(Write { key, began_at: now, ..Write::default() });
            writes.len() as u64 - 1
        };
        let ops = match self.random.below(6) {
            0 => vec![(key, Call::Read)],
            1 => vec![(key, Call::Write(value(key)))],
            2 => vec![(key, Call::Swap { from: self.latest.get(&key).copied(), to: value(key) })],
            3 => Vec::from([key, key ^ 1].map(|key| (key, Call::Write(value(key))))),
            _ => vec![(key, Call::Exchange(value(key)))],
        };
        let (operation, body) = request(&ops);
        let ops = ops.into_iter().map(|(key, call)| history.begin(0, key, call, now)).collect();
        let may_retry = self.random.chance(1, 2);
        self.calls.insert(
            self.random.bits(),
            OpenCall { ops, eventual: None, operation, body, may_retry, attempts: 0, due_at: now },
        );
    }

    /// Reads a key that was last written one or two seconds ago.
    fn begin_eventual_read(&mut self, now: u64) {
        let second = (now / SECOND) as usize;
        let key =
            second.saturating_sub(2) * KEYS_PER_SECOND + self.random.below(2 * KEYS_PER_SECOND);
        let (operation, body) = eventual::request(key, self.random.below(3));
        let (ops, eventual) = (Vec::new(), Some((key, now)));
        let call =
            OpenCall { ops, eventual, operation, body, may_retry: false, attempts: 0, due_at: now };
        self.calls.insert(self.random.bits(), call);
    }

    /// Begins the call's next attempt, or gives the call up.
    fn attempt(&mut self, id: u64, now: u64) {
        let call = self.calls.get_mut(&id).expect("it is open");
        if call.attempts == if call.may_retry { ATTEMPTS_MAX } else { 1 } {
            return self.end_call(id, now, |_| Outcome::Unknown);
        }
        call.attempts += 1;
        let OpenCall { operation, ref body, attempts: attempt, .. } = *call;
        let mut request =
            format!("POST / HTTP/1.1\r\nX-Amz-Target: DynamoDB_20120810.{operation}\r\n");
        let (mut timeout, mut delay) = (12 * SECOND, 0);
        if call.may_retry {
            request += &format!(
                "user-agent: Boto3/1\r\namz-sdk-invocation-id: {id}\r\namz-sdk-request: attempt={attempt}\r\n"
            );
            timeout = [5 * MILLI, 100 * MILLI, SECOND, SECOND][self.random.below(4)];
            delay = between(&mut self.random, 0, SECOND) * u64::from(self.random.chance(1, 6));
        }
        request += &format!("Content-Length: {}\r\n\r\n{body}", body.len());
        call.due_at = now + timeout;
        let Calls { history, writes, .. } = &mut *self.recorded.borrow_mut();
        for value in call.ops.iter().filter_map(|op| history.call(*op).leaves()?) {
            writes[value as usize].retried_at = (attempt > 1).then_some(now);
        }
        let exchange = Exchange {
            call: id,
            attempt,
            request,
            dial_at: Some(now + delay),
            response: Vec::new(),
        };
        self.exchanges.insert(self.random.bits(), exchange);
    }

    /// An exchange has its response, or has failed.
    fn end_exchange(&mut self, token: u64, now: u64) {
        let Some(Exchange { call: id, attempt, response, .. }) = self.exchanges.remove(&token)
        else {
            return;
        };
        let Some(call) = self.calls.get_mut(&id).filter(|it| it.attempts == attempt) else {
            return;
        };
        let is_dropped = call.may_retry && self.random.chance(1, 6);
        match parse(&response).filter(|_| !is_dropped) {
            Some((200, body)) if let Some((key, asked_at)) = call.eventual => {
                if !body.contains(r#""Keys""#) {
                    let found = values_in(body).next();
                    self.recorded.borrow_mut().eventual.answered(key, found, asked_at, now);
                }
                self.calls.remove(&id);
            }
            Some((200, body)) => self.end_call(id, now, |call| match call {
                Call::Read | Call::Exchange(_) => Outcome::Found(values_in(body).next()),
                Call::Write(value) if values_in(body).any(|unprocessed| unprocessed == value) => {
                    Outcome::NoEffect
                }
                _ => Outcome::Done,
            }),
            Some((400, body)) if body.contains("#ConditionalCheckFailed") => {
                self.end_call(id, now, |_| Outcome::Found(values_in(body).next()));
            }
            Some((400, body)) if body.contains("#Validation") => {
                panic!("the SDK's request is invalid: {body}")
            }
            Some((400 | 503, _)) if !call.may_retry => {
                self.end_call(id, now, |_| Outcome::NoEffect)
            }
            _ => call.due_at = now + between(&mut self.random, 0, 50 * MILLI),
        }
    }

    fn end_call(&mut self, id: u64, now: u64, outcome_of: impl Fn(Call) -> Outcome) {
        let Calls { history, writes, .. } = &mut *self.recorded.borrow_mut();
        for op in self.calls.remove(&id).expect("it is open").ops {
            let call = history.call(op);
            let outcome = outcome_of(call);
            history.end(op, outcome, now);
            let Some(value) = call.leaves().flatten() else { continue };
            let write = &mut writes[value as usize];
            write.ended_at = now;
            match (call, outcome) {
                (_, Outcome::NoEffect) | (Call::Swap { .. }, Outcome::Found(_)) => {
                    write.is_denied = true
                }
                (_, Outcome::Unknown) => {}
                _ => _ = self.latest.insert(op.key, value),
            }
        }
    }
}

impl Machine for Sdk {
    fn connected(&mut self, conn: ConnId, _: usize, token: Option<u64>, _: Nanos) {
        self.tokens.insert(conn, token.expect("it has no listener"));
        self.opened.push(conn);
    }

    fn connect_failed(&mut self, token: u64, _: i32, now: Nanos) {
        self.end_exchange(token, now.0);
    }

    fn received(&mut self, conn: ConnId, bytes: &[u8], now: Nanos, fx: &mut Effects) {
        let token = self.tokens[&conn];
        let Some(exchange) = self.exchanges.get_mut(&token) else { return };
        exchange.response.extend_from_slice(bytes);
        if parse(&exchange.response).is_some() {
            fx.close.push(conn);
            self.end_exchange(token, now.0);
        }
    }

    fn sent(&mut self, _: ConnId, _: SendBuf, _: Nanos) {}

    fn closed(&mut self, conn: ConnId, _: CloseReason, now: Nanos) {
        let token = self.tokens.remove(&conn).expect("it was open");
        self.end_exchange(token, now.0);
    }

    fn turn(&mut self, Nanos(now): Nanos, fx: &mut Effects) {
        if (self.next_at..self.stops_at).contains(&now) {
            self.next_at = now + between(&mut self.random, 0, 25 * MILLI);
            if self.calls.len() < OPEN_CALLS_MAX {
                self.begin_call(now);
                if self.random.chance(1, 4) {
                    self.begin_eventual_read(now);
                }
            }
        }
        let due = self.calls.iter().filter(|(_, call)| call.due_at <= now);
        Vec::from_iter(due.map(|(id, _)| *id)).into_iter().for_each(|id| self.attempt(id, now));
        for (token, exchange) in &mut self.exchanges {
            if exchange.dial_at.take_if(|at| *at <= now).is_some() {
                let router = (exchange.call ^ u64::from(exchange.attempt)) % 2;
                // A router serves the DynamoDB API at its second address.
                let port = roles::address(router as usize).port();
                fx.connect.push((*token, SocketAddr::from(([127, 0, 1, 1], port))));
            }
        }
        for conn in self.opened.drain(..) {
            let Some(exchange) = self.tokens.get(&conn).and_then(|it| self.exchanges.get(it))
            else {
                continue;
            };
            let mut out = SendBuf::new();
            out.extend_from_slice(exchange.request.as_bytes());
            fx.send.push((conn, out));
        }
        let dials = self.exchanges.values().filter_map(|it| it.dial_at);
        let timers = self.calls.values().map(|it| it.due_at).chain(dials);
        fx.wake_at = timers.chain((now < self.stops_at).then_some(self.next_at)).min().map(Nanos);
    }
}
