//! One shard's address, with its connections and its health.
//!
//! ```text
//!   New ──connecting──► Open ──its connections close──► New      it had responded: reconnect immediately
//!    └───── fails ─────┐  └── silent, or never responded ────────┐
//!                      ▼                                         ▼
//!                    Resting ──backoff over──► Due ──one attempt in the background──► Open or Resting
//! ```
//!
//! Requests wait only for a new address to connect. A failed address is retried in the background,
//! with a backoff that doubles from 10 ms to one second and is half random. This happens even if no
//! request needs the address, so a returning node is connected before it leads again. Meanwhile
//! requests go to other nodes, so a dead node does not delay them. Each attempt is its own task, so
//! a caller that cancels does not abort an attempt that others wait for.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::config::ClientConfig;
use super::connection::{Connection, Hello};
use super::deadline::{Deadline, back_off};
use super::guard::SharedGuard;

/// What may be expected of an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// It has a connection.
    Open,
    /// Nothing speaks against it; whoever asks waits for the connection.
    New,
    /// It failed and is being tried again, or will be after so long.
    Resting(Duration),
    /// It failed, and may be tried again.
    Due,
}

/// A place for one connection.
#[derive(Debug, Default)]
struct Place {
    /// Read on every request; never held while waiting.
    current: Mutex<Option<Arc<Connection>>>,
    making: AtomicBool,
}

impl Place {
    fn current(&self) -> MutexGuard<'_, Option<Arc<Connection>>> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn open(&self) -> Option<Arc<Connection>> {
        self.current().as_ref().filter(|connection| connection.is_usable()).cloned()
    }
}

/// Takes out the place's connection, if it is such.
fn take_if(place: &Place, such: impl Fn(&Connection) -> bool) -> Option<Arc<Connection>> {
    let mut current = place.current();
    if current.as_ref().is_some_and(|connection| such(connection)) { current.take() } else { None }
}

/// What connecting has come to so far.
#[derive(Debug, Default)]
struct Health {
    failures: u32,
    not_before: Option<Instant>,
    error: Option<(io::ErrorKind, String)>,
    /// Attempts under way.
    making: usize,
    /// A task waits for the end of the pause.
    will_try: bool,
    /// Of the newest connection, until somebody takes it.
    news: Option<Hello>,
}

impl Health {
    fn failed(&mut self, kind: io::ErrorKind, words: String) {
        self.failures = self.failures.saturating_add(1);
        self.not_before = Some(Instant::now() + back_off(self.failures));
        self.error = Some((kind, words));
    }

    fn backoff_until(&self, now: Instant) -> Option<Instant> {
        self.not_before.filter(|at| now < *at)
    }
}

/// A pool of connections to one shard, which backs off after failures.
#[derive(Debug)]
pub(super) struct Endpoint {
    /// For tasks that must not keep it alive.
    me: Weak<Endpoint>,
    addr: SocketAddr,
    config: Arc<ClientConfig>,
    guard: SharedGuard,
    places: Vec<Place>,
    next: AtomicUsize,
    health: Mutex<Health>,
    has_news: AtomicBool,
    /// An attempt ended.
    changed: Notify,
}

/// One endpoint, one address: there is no other that is equal.
impl PartialEq for Endpoint {
    fn eq(&self, other: &Endpoint) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Endpoint {
    pub(super) fn new(
        addr: SocketAddr,
        config: Arc<ClientConfig>,
        guard: SharedGuard,
    ) -> Arc<Endpoint> {
        let places = (0..config.connections_per_shard).map(|_| Place::default()).collect();
        Arc::new_cyclic(|me| Endpoint {
            me: me.clone(),
            addr,
            config,
            guard,
            places,
            next: AtomicUsize::new(0),
            health: Mutex::default(),
            has_news: AtomicBool::new(false),
            changed: Notify::new(),
        })
    }

    pub(super) fn addr(&self) -> SocketAddr {
        self.addr
    }

    fn health(&self) -> MutexGuard<'_, Health> {
        self.health.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What may be expected of it at this moment.
    pub(super) fn state(&self) -> State {
        self.reap_closed();
        if self.places.iter().any(|place| place.open().is_some()) {
            return State::Open;
        }
        let (health, now) = (self.health(), Instant::now());
        match (health.failures, health.backoff_until(now)) {
            (0, _) => State::New,
            (_, Some(until)) => State::Resting(until.saturating_duration_since(now)),
            (_, None) if health.making > 0 => State::Resting(self.config.connect_timeout),
            (_, None) => State::Due,
        }
    }

    /// What the node said of itself on the newest connection, once.
    pub(super) fn take_news(&self) -> Option<Hello> {
        if !self.has_news.swap(false, Ordering::AcqRel) {
            return None;
        }
        self.health().news.take()
    }

    /// Why it cannot be reached.
    pub(super) fn error(&self) -> io::Error {
        match &self.health().error {
            Some((kind, words)) => io::Error::new(*kind, words.clone()),
            None => io::ErrorKind::TimedOut.into(),
        }
    }

    /// Tries to connect in the background, if it is time to and nobody does.
    pub(super) fn wake(self: &Arc<Self>) {
        if self.places.iter().all(|place| place.open().is_none()) {
            self.make(0);
        }
    }

    /// A connection to use: the next in turn with room, or one made now. An error is that of one
    /// attempt at most.
    pub(super) async fn connection(
        self: &Arc<Self>,
        deadline: Deadline,
    ) -> io::Result<Arc<Connection>> {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            // From here on no change is missed.
            changed.as_mut().enable();
            self.reap_closed();
            let turn = self.next.fetch_add(1, Ordering::Relaxed);
            if let Some(connection) = self.pick(turn) {
                return Ok(connection);
            }
            self.make(turn % self.places.len());
            let (making, backoff_until) = {
                let health = self.health();
                (health.making > 0, health.backoff_until(Instant::now()).is_some())
            };
            if !making || backoff_until {
                return Err(self.error());
            }
            if timeout_at(deadline.at, changed).await.is_err() {
                return Err(io::ErrorKind::TimedOut.into());
            }
        }
    }

    /// The first open connection from `turn` on that has room; if none has, one to wait at. A place
    /// that is empty is filled in the background.
    fn pick(self: &Arc<Self>, turn: usize) -> Option<Arc<Connection>> {
        let (mut full, mut empty, mut found) = (None, None, None);
        for index in (0..self.places.len()).map(|other| (turn + other) % self.places.len()) {
            match self.places[index].open() {
                None => empty = empty.or(Some(index)),
                Some(open) if open.in_flight() < self.config.in_flight_max => {
                    found = Some(open);
                    break;
                }
                Some(open) => full = full.or(Some(open)),
            }
        }
        let found = found.or(full)?;
        if let Some(empty) = empty {
            self.make(empty);
        }
        Some(found)
    }

    /// Takes note of connections that have ended. To be called when one has: the pause begins now.
    pub(super) fn reap_closed(&self) {
        let (mut fell_silent, mut failed) = (false, false);
        for place in &self.places {
            let ended = take_if(place, |connection| !connection.is_open());
            let Some(ended) = ended else { continue };
            let mut health = self.health();
            if ended.has_answered() {
                // Whatever had been wrong before was over.
                health.failures = 0;
            }
            if ended.fell_silent() {
                (fell_silent, failed) = (true, true);
                health.failed(io::ErrorKind::TimedOut, String::from("it fell silent"));
            } else if !ended.has_answered() {
                failed = true;
                let words = String::from("the connection broke without an answer");
                health.failed(io::ErrorKind::ConnectionAborted, words);
            } else if !fell_silent {
                health.failures = 0;
                health.not_before = None;
            }
        }
        if fell_silent {
            // Those that nobody waits on had no chance to show it.
            for place in &self.places {
                drop(take_if(place, |connection| connection.in_flight() == 0));
            }
            self.changed.notify_waiters();
        }
        if failed {
            self.try_later();
        }
    }

    /// Sees to it that there is an attempt when the pause is over.
    fn try_later(&self) {
        let mut health = self.health();
        let Some(until) = health.not_before.filter(|_| !health.will_try) else { return };
        health.will_try = true;
        let endpoint = self.me.clone();
        tokio::spawn(async move {
            sleep_until(until).await;
            if let Some(endpoint) = endpoint.upgrade() {
                endpoint.health().will_try = false;
                endpoint.wake();
            }
        });
    }

    /// Begins to fill a place, if it is time to and nobody does.
    fn make(self: &Arc<Self>, index: usize) {
        let mut health = self.health();
        let place = &self.places[index];
        if health.backoff_until(Instant::now()).is_some()
            || place.making.swap(true, Ordering::AcqRel)
        {
            return;
        }
        health.making += 1;
        drop(health);
        let endpoint = self.clone();
        tokio::spawn(async move {
            let opened = Connection::open(endpoint.addr, &endpoint.config, &endpoint.guard).await;
            endpoint.made(index, opened);
        });
    }

    fn made(&self, index: usize, opened: io::Result<(Connection, Hello)>) {
        let place = &self.places[index];
        let mut health = self.health();
        health.making -= 1;
        let failed = opened.is_err();
        match opened {
            Ok((connection, hello)) => {
                *place.current() = Some(Arc::new(connection));
                health.news = Some(hello);
                self.has_news.store(true, Ordering::Release);
            }
            Err(error) => health.failed(error.kind(), error.to_string()),
        }
        place.making.store(false, Ordering::Release);
        drop(health);
        if failed {
            self.try_later();
        }
        self.changed.notify_waiters();
    }
}
