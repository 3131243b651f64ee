//! The client that overloads a table: an open loop of Puts that behaves like an application with an AWS SDK.
//!
//! ```text
//!   call ─► attempt ─ throttle, 5xx, lost connection, or no response in 1 s ─► backoff ─► attempt … (three in all)
//!              └─ takes an idle connection, or opens one; a timeout closes it
//! ```
//!
//! Retries and new connections amplify an overload, so they are part of the measurement. The generator has neither:
//! its connections are fixed. This client uses the generator's codecs on tokio's sockets instead.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use forebay_core::random;
use forebay_net::client::availability::lock;
use forebay_net::machine::SendBuf;
use serde::Serialize;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::error::BenchError;
use crate::generator::KEY_BYTES;
use crate::protocols::{CONNECT_TIMEOUT, Codec, Outcome, Request, Target};
use crate::runner::production::VALUE_BYTES;
use crate::workload::{KeySpelling, Mix, Mixed, Next, OpKind, Part, Shape, Sizes, Source};

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
const ATTEMPTS_MAX: u32 = 3;
/// The longest pause before the first retry. It doubles with each retry, and the actual pause is a random part of it.
const BACKOFF_MICROS: u64 = 50_000;
/// Connections that are opened before the first call.
const WARM_CONNECTIONS: u32 = 200;
/// A call that starts later than this shows that the client cannot offer its rate.
const LATE: Duration = Duration::from_millis(100);

/// How an attempt ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    Succeeded,
    Throttled,
    TimedOut,
    /// HTTP status 5xx.
    ServerError,
    ConnectionLost,
    /// An error that SDKs do not retry.
    Rejected,
    /// All of the client's connections were busy, so nothing was sent.
    NoConnection,
}

impl Ending {
    /// Classifies an error by its type, which precedes the message.
    fn of_error(words: &str) -> Ending {
        match words.split(':').next().unwrap_or(words) {
            "ThrottlingException"
            | "ProvisionedThroughputExceededException"
            | "RequestLimitExceeded" => Ending::Throttled,
            "InternalServerError" | "ServiceUnavailable" => Ending::ServerError,
            untyped if untyped.starts_with("HTTP status 5") => Ending::ServerError,
            _ => Ending::Rejected,
        }
    }
}

/// Attempts by their ending.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(super) struct Attempts {
    pub(super) succeeded: u64,
    pub(super) throttled: u64,
    pub(super) timed_out: u64,
    pub(super) server_errors: u64,
    pub(super) connections_lost: u64,
    pub(super) rejected: u64,
    pub(super) without_connection: u64,
}

impl Attempts {
    pub(super) fn of<'a>(endings: impl IntoIterator<Item = &'a Ending>) -> Attempts {
        let mut attempts = Attempts::default();
        for ending in endings {
            *match ending {
                Ending::Succeeded => &mut attempts.succeeded,
                Ending::Throttled => &mut attempts.throttled,
                Ending::TimedOut => &mut attempts.timed_out,
                Ending::ServerError => &mut attempts.server_errors,
                Ending::ConnectionLost => &mut attempts.connections_lost,
                Ending::Rejected => &mut attempts.rejected,
                Ending::NoConnection => &mut attempts.without_connection,
            } += 1;
        }
        attempts
    }

    /// Those that the client sent, or tried to send.
    pub(super) fn sent(&self) -> u64 {
        let Attempts { succeeded, throttled, timed_out, server_errors, .. } = self;
        succeeded + throttled + timed_out + server_errors + self.connections_lost + self.rejected
    }
}

/// One second of the client's run.
#[derive(Clone, Debug, Default)]
pub(super) struct Second {
    /// Of the calls that were due in it, from that moment and with their retries. A failed call's is infinite.
    pub(super) latencies_us: Vec<f64>,
    /// Of those calls' attempts.
    pub(super) endings: Vec<Ending>,
    /// Those calls that the client started late.
    pub(super) late_calls: u64,
    /// The calls that succeeded in it, whenever they were due.
    pub(super) goodput: u64,
    /// The connections that the client began to open in it. With TLS, each is a handshake.
    pub(super) connects: u64,
}

/// What the client has recorded.
#[derive(Debug, Default)]
pub(super) struct Log {
    pub(super) seconds: Vec<Second>,
    /// The first response that was neither a success nor a throttle.
    pub(super) first_error: Option<String>,
}

impl Log {
    fn second(&mut self, since_start: Duration) -> &mut Second {
        let index = since_start.as_secs() as usize;
        self.seconds.resize_with(self.seconds.len().max(index + 1), Second::default);
        &mut self.seconds[index]
    }
}

/// The client, with its pool of connections.
pub(super) struct Heavy<T: Target> {
    target: Arc<T>,
    records: u64,
    /// The second 0 of its log begins here.
    pub(super) began: Instant,
    idle: Mutex<Vec<Connection<T::Codec>>>,
    /// One permit for each attempt in flight.
    in_flight: Semaphore,
    log: Mutex<Log>,
}

impl<T: Target<Codec: Send>> Heavy<T> {
    /// Opens the first connections.
    pub(super) async fn connect(
        target: &Arc<T>,
        records: u64,
        connections_max: u32,
    ) -> Result<Arc<Heavy<T>>, BenchError> {
        let mut idle = Vec::new();
        for _ in 0..WARM_CONNECTIONS.min(connections_max) {
            let opened = tokio::time::timeout(CONNECT_TIMEOUT, Connection::open(&**target)).await;
            let opened = opened.unwrap_or_else(|elapsed| Err(elapsed.into()));
            idle.push(
                opened.map_err(|source| BenchError::connection(target.addresses()[0], source))?,
            );
        }
        Ok(Arc::new(Heavy {
            target: Arc::clone(target),
            records,
            began: Instant::now(),
            idle: Mutex::new(idle),
            in_flight: Semaphore::new(connections_max as usize),
            log: Mutex::default(),
        }))
    }

    /// Offers each stage's calls per second for its number of seconds, on uniform keys, and waits for the last call.
    pub(super) async fn offer(self: Arc<Self>, stages: Vec<(u64, u64)>) {
        // With an earlier trial's seed, Puts would repeat their values, and leave the index as it is.
        let mut seed = forebay_net::ring::now().0;
        let sizes = Sizes::Fixed(VALUE_BYTES as usize);
        let shape = Shape { mix: Mix::of(&[(OpKind::Put, 100)]), ..Shape::of(sizes) };
        let alone = Part { thread: 0, threads: 1 };
        let mut source = Source::Mixed(Mixed::shaped(&shape, self.records, seed, alone));
        let (mut keys, mut calls, mut start) =
            (KeySpelling::new(KEY_BYTES), JoinSet::new(), self.began);
        for (rate, seconds) in stages {
            for number in 0..rate * seconds {
                let due = start + Duration::from_secs_f64(number as f64 / rate as f64);
                if due > Instant::now() {
                    tokio::time::sleep_until(due.into()).await;
                }
                let Next::Op(planned) = source.next(0) else { unreachable!("a mix has no end") };
                let (key, value) =
                    (keys.spell(planned.record).to_vec(), source.value(planned).to_vec());
                calls.spawn(Arc::clone(&self).call(due, key, value, random::next(&mut seed)));
                while calls.try_join_next().is_some() {}
            }
            start += Duration::from_secs(seconds);
        }
        calls.join_all().await;
    }

    /// Takes the log. No call may be in flight.
    pub(super) fn take_log(&self) -> Log {
        std::mem::take(&mut lock(&self.log))
    }

    /// Makes one call with its retries, and records it.
    pub(super) async fn call(
        self: Arc<Self>,
        due: Instant,
        key: Vec<u8>,
        value: Vec<u8>,
        mut seed: u64,
    ) {
        let (is_late, mut endings) = (due.elapsed() > LATE, Vec::new());
        for attempt in 0..ATTEMPTS_MAX {
            if attempt > 0 {
                let micros = random::next(&mut seed) % (BACKOFF_MICROS << (attempt - 1));
                tokio::time::sleep(Duration::from_micros(micros)).await;
            }
            let ending = self.attempt(Request::Put { key: &key, value: &value }).await;
            endings.push(ending);
            if matches!(ending, Ending::Succeeded | Ending::Rejected | Ending::NoConnection) {
                break;
            }
        }
        let (succeeded, latency) = (endings.contains(&Ending::Succeeded), due.elapsed());
        let mut log = lock(&self.log);
        log.second(self.began.elapsed()).goodput += u64::from(succeeded);
        let second = log.second(due - self.began);
        second.latencies_us.push(if succeeded {
            latency.as_micros() as f64
        } else {
            f64::INFINITY
        });
        second.endings.extend(endings);
        second.late_calls += u64::from(is_late);
    }

    async fn attempt(&self, request: Request<'_>) -> Ending {
        let Ok(_permit) = self.in_flight.try_acquire() else { return Ending::NoConnection };
        let exchange = async {
            let idle = lock(&self.idle).pop();
            let mut connection = match idle {
                Some(connection) => connection,
                None => {
                    lock(&self.log).second(self.began.elapsed()).connects += 1;
                    Connection::open(&*self.target).await?
                }
            };
            let response = connection.exchange(request).await?;
            lock(&self.idle).push(connection);
            io::Result::Ok(response)
        };
        let (ending, words) = match tokio::time::timeout(ATTEMPT_TIMEOUT, exchange).await {
            Ok(Ok(Ok(()))) => return Ending::Succeeded,
            Ok(Ok(Err(words))) => (Ending::of_error(&words), words),
            Ok(Err(error)) => (Ending::ConnectionLost, format!("the connection failed: {error}")),
            Err(_) => return Ending::TimedOut,
        };
        if ending != Ending::Throttled {
            lock(&self.log).first_error.get_or_insert(words);
        }
        ending
    }
}

/// A success, or the server's error.
type Response = Result<(), String>;

struct Connection<C> {
    stream: TcpStream,
    codec: C,
    out: SendBuf,
}

impl<C: Codec> Connection<C> {
    async fn open(target: &impl Target<Codec = C>) -> io::Result<Connection<C>> {
        let stream = TcpStream::connect(target.addresses()[0]).await?;
        stream.set_nodelay(true)?;
        let mut connection = Connection { stream, codec: target.codec(), out: SendBuf::new() };
        connection.send().await?;
        while !connection.codec.is_ready() {
            connection.receive().await?;
            connection.send().await?;
        }
        Ok(connection)
    }

    async fn exchange(&mut self, request: Request<'_>) -> io::Result<Response> {
        self.codec.encode(request, 0, &mut self.out);
        loop {
            self.send().await?;
            if let Some(response) = self.receive().await? {
                return Ok(response);
            }
        }
    }

    async fn send(&mut self) -> io::Result<()> {
        self.codec.speak(&mut self.out);
        self.stream.write_all(&self.out).await?;
        self.out.clear();
        Ok(())
    }

    /// Reads once, and returns the response if it is complete.
    async fn receive(&mut self) -> io::Result<Option<Response>> {
        let (mut bytes, mut response) = ([0; 2048], None);
        let read = self.stream.read(&mut bytes).await?;
        if read == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let decoded = self.codec.decode(&bytes[..read], &mut |_, outcome| {
            response = Some(match outcome {
                Outcome::Done => Ok(()),
                Outcome::Refused(words) => Err(words.to_owned()),
                other => Err(format!("an unexpected response to a Put: {other:?}")),
            });
        });
        decoded.map(|()| response).map_err(io::Error::other)
    }
}
