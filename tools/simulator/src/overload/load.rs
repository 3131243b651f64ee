//! What an application asks for: streams of requests, and the tally of their results.

use std::collections::{BTreeMap, VecDeque};

use forebay_core::time::Nanos;
use forebay_storage::sim_disk::SimRandom;

use crate::between;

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
    /// Creates the table with so many read and write units.
    Create(u64),
    /// Gives the table so many write units.
    Provision(u64),
}

/// How a stream's requests are timed.
#[derive(Clone, Copy, Debug)]
pub(super) enum Pace {
    /// An open loop.
    PerSecond(u64),
    /// A closed loop.
    InFlight(u64),
    /// So many requests at once, and no more.
    Burst(u64),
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
    /// The errors that were timeouts, and those that were connections which failed or which the router closed.
    pub(super) timeouts: u64,
    pub(super) connections_lost: u64,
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

    /// Counts a request that has succeeded, or has failed for good.
    pub(super) fn end(&mut self, request: &Request, has_succeeded: bool, now: Nanos) {
        let running = self.running.get_mut(request.stream).expect("it has started");
        running.tally.successes += u64::from(has_succeeded);
        running.tally.latencies_nanos.push(if has_succeeded {
            now.since(request.due)
        } else {
            u64::MAX
        });
        running.in_flight -= 1;
    }

    /// Adds the requests that are due to `ready`. Returns when the next one is due.
    pub(super) fn start_requests(
        &mut self,
        ready: &mut VecDeque<Request>,
        random: &mut SimRandom,
        now: Nanos,
    ) -> Nanos {
        let mut wake_at = now + LOOK_NANOS;
        for (name, stream) in &self.streams {
            let running = self.running.get_mut(name).expect("it has started");
            loop {
                let due = match stream.pace {
                    Pace::Burst(count) if running.started >= count => break,
                    Pace::InFlight(count) if running.in_flight >= count => break,
                    Pace::InFlight(_) | Pace::Burst(_) => now,
                    Pace::PerSecond(rate) => {
                        let due = *running.next_at.get_or_insert(now);
                        if due > now {
                            wake_at = wake_at.min(due);
                            break;
                        }
                        running.next_at =
                            Some(due + between(random, 0, 2 * Nanos::PER_SECOND / rate));
                        due
                    }
                };
                let number = running.started;
                let bytes = stream.request(number, random);
                ready.push_back(Request {
                    stream: name,
                    number,
                    bytes,
                    due,
                    attempts: 0,
                    retry_tokens: 0,
                });
                running.started += 1;
                running.in_flight += 1;
            }
        }
        wake_at
    }
}

/// One call of the API, with all its attempts.
pub(super) struct Request {
    pub(super) stream: &'static str,
    /// Its number in the stream.
    number: u64,
    /// What follows the SDK's headers.
    pub(super) bytes: Vec<u8>,
    pub(super) due: Nanos,
    pub(super) attempts: u32,
    /// What its last retry has taken from the quota.
    pub(super) retry_tokens: u64,
}

impl Request {
    /// The request line of the next attempt, and the headers with which an SDK names it.
    pub(super) fn first_lines(&self) -> String {
        let (Request { stream, number, .. }, attempt) = (self, self.attempts + 1);
        format!(
            "POST / HTTP/1.1\r\nuser-agent: Boto3/1\r\n\
             amz-sdk-invocation-id: {stream}-{number}\r\namz-sdk-request: attempt={attempt}\r\n"
        )
    }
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
                    "ProvisionedThroughput":{{"ReadCapacityUnits":{units},"WriteCapacityUnits":{units}}}"#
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
