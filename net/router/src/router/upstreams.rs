//! A router thread's outgoing connections: one to each shard that it uses, and one to each MemDS server. The
//! requests of all clients share them.
//!
//! ```text
//!   Idle ── something to send ──► Connecting ──► Greeting ──► Open
//!    ▲                                 └───── fails ──┴─► Resting ── pause over ──► Connecting
//!    └──────────────── an open one ends ──────────────────────────────────────────────┘
//! ```
//!
//! A connection carries requests only after the server has shown its cluster. That also excludes a stopped process,
//! for which the kernel accepts connections. Later, if requests are in flight and nothing arrives, the router
//! probes again after half of [`SILENCE_NANOS`], and closes the connection after all of it. Only time in which the
//! router itself keeps up counts, and the probe gets the round trip that the connection's opening has shown on top.
//!
//! **Which requests were sent.** Frames are numbered as they are appended. Those up to `flushed` may have reached
//! the other side. Later ones are dropped with the connection, and are never sent.

use std::collections::HashMap;
use std::net::SocketAddr;

use forebay_core::message::DescribeNodeRequest;
use forebay_core::routing::{State, pause_nanos};
use forebay_core::time::Nanos;
use forebay_wire::guard::{self, Pass, SharedGuard};

use crate::frame::{self, Inbox, PROTOCOL_VERSION, SIGN_OF_LIFE};
use crate::machine::{ConnId, Effects, SendBuf};

/// The index of an upstream.
pub(super) type At = u32;

/// The timeout for connecting, and for the first probe.
const CONNECT_NANOS_MAX: u64 = Nanos::PER_SECOND;
/// An upstream that sends nothing for this long, with requests in flight, counts as stopped or unreachable.
const SILENCE_NANOS: u64 = 500 * Nanos::PER_MILLI;
/// The first and the longest reconnect delay. It doubles after each failure.
const REST_NANOS: (u64, u64) = (10 * Nanos::PER_MILLI, Nanos::PER_SECOND);
/// A shard that no request has needed for this long is not reconnected.
const WANTED_NANOS: u64 = 60 * Nanos::PER_SECOND;
/// The limit on unsent bytes for one upstream.
const OUT_BYTES_MAX: usize = 32 * 1024 * 1024;
/// A buffer that grew beyond this for a large frame is freed.
const KEEP_BYTES: usize = 256 * 1024;
/// More than the shards of the largest cluster.
const PLACES_MAX: usize = 64 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Idle,
    Connecting { since: Nanos },
    Greeting { since: Nanos },
    Open,
    Resting { until: Nanos },
}

#[derive(Debug)]
struct Upstream {
    address: SocketAddr,
    is_shard: bool,
    /// A MemDS server that left the cluster: it is never dialed again.
    is_retired: bool,
    phase: Phase,
    conn: Option<ConnId>,
    /// While the connection is open.
    pass: Option<Pass>,
    /// Numbers the connection attempts, so that a stale result is ignored.
    attempt: u32,
    inbox: Inbox,
    out: SendBuf,
    spare: Option<SendBuf>,
    sending: bool,
    queued: bool,
    appended: u64,
    flushed: u64,
    under_way: u32,
    silent_since: Nanos,
    /// The shorter of the times that the dial and the greeting have taken.
    round_trip_nanos: u64,
    probed: bool,
    failures: u32,
    wanted_at: Nanos,
    /// Until then, [eventually consistent reads](super::staleness) prefer other shards.
    avoided_until: Nanos,
}

/// A connection ended, or could not be made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ended {
    pub(super) at: At,
    /// Frames up to this number may have arrived.
    pub(super) flushed: u64,
    /// The connection never opened, so it carried no request.
    pub(super) was_unopened: bool,
}

/// All outgoing connections of one thread.
#[derive(Debug, Default)]
pub(super) struct Upstreams {
    all: Vec<Upstream>,
    by_address: HashMap<SocketAddr, At>,
    by_conn: Vec<Option<(ConnId, At)>>,
    /// Upstreams to connect or flush at the end of the turn.
    ready: Vec<At>,
    closing: Vec<ConnId>,
    /// Added to [`SILENCE_NANOS`].
    pub(super) extra_silence_nanos: u64,
}

impl Upstreams {
    /// Finds or adds the shard at this address. None if there are too many.
    pub(super) fn shard(&mut self, address: SocketAddr) -> Option<At> {
        if let Some(at) = self.by_address.get(&address) {
            return Some(*at);
        }
        if self.all.len() >= PLACES_MAX {
            return None;
        }
        let at = self.add(address, true);
        self.by_address.insert(address, at);
        Some(at)
    }

    /// Adds a MemDS server. The router connects at once, and reconnects until the server is retired.
    pub(super) fn server(&mut self, address: SocketAddr) -> At {
        let at = self.add(address, false);
        self.queue(at);
        at
    }

    /// Closes the connection to a MemDS server for good.
    pub(super) fn retire(&mut self, at: At, now: Nanos) -> Ended {
        self.all[at as usize].is_retired = true;
        self.end(at, now, 0)
    }

    pub(super) fn is_server(&self, at: At) -> bool {
        !self.all[at as usize].is_shard
    }

    fn add(&mut self, address: SocketAddr, is_shard: bool) -> At {
        self.all.push(Upstream {
            address,
            is_shard,
            is_retired: false,
            phase: Phase::Idle,
            conn: None,
            pass: None,
            attempt: 0,
            inbox: Inbox::default(),
            out: SendBuf::new(),
            spare: None,
            sending: false,
            queued: false,
            appended: 0,
            flushed: 0,
            under_way: 0,
            silent_since: Nanos(0),
            round_trip_nanos: 0,
            probed: false,
            failures: 0,
            wanted_at: Nanos(0),
            avoided_until: Nanos(0),
        });
        (self.all.len() - 1) as At
    }

    pub(super) fn address(&self, at: At) -> SocketAddr {
        self.all[at as usize].address
    }

    pub(super) fn is_open(&self, at: At) -> bool {
        self.all[at as usize].phase == Phase::Open
    }

    pub(super) fn avoid_for_reads(&mut self, at: At, until: Nanos) {
        self.all[at as usize].avoided_until = until;
    }

    pub(super) fn is_avoided(&self, at: At, now: Nanos) -> bool {
        now < self.all[at as usize].avoided_until
    }

    pub(super) fn shards(&self) -> impl Iterator<Item = At> {
        (0..self.all.len() as At).filter(|at| !self.is_server(*at))
    }

    /// Whether it is being dialed after several failures.
    pub(super) fn keeps_failing(&self, at: At) -> bool {
        let dial = &self.all[at as usize];
        dial.failures > 1 && (dial.phase != Phase::Idle || dial.queued)
    }

    pub(super) fn open_count(&self) -> usize {
        self.all.iter().filter(|dial| dial.phase == Phase::Open).count()
    }

    /// Whether any connection needs timeout checks.
    pub(super) fn is_busy(&self) -> bool {
        self.all.iter().any(|dial| match dial.phase {
            Phase::Idle => false,
            Phase::Open => dial.under_way > 0,
            Phase::Connecting { .. } | Phase::Greeting { .. } | Phase::Resting { .. } => true,
        })
    }

    /// Whether requests can be sent to this upstream now.
    pub(super) fn state(&self, at: At, now: Nanos) -> State {
        let dial = &self.all[at as usize];
        match dial.phase {
            Phase::Resting { until } if now >= until => State::Due,
            Phase::Resting { until } => State::Resting { nanos: until.since(now) },
            // It reconnects in the background, while requests go elsewhere.
            Phase::Connecting { .. } | Phase::Greeting { .. } if dial.failures > 0 => {
                State::Resting { nanos: REST_NANOS.0 }
            }
            _ => State::Ready,
        }
    }

    /// Reconnects an upstream whose backoff delay has passed.
    pub(super) fn wake(&mut self, at: At, now: Nanos) {
        let dial = &mut self.all[at as usize];
        dial.wanted_at = now;
        if matches!(dial.phase, Phase::Resting { until } if now >= until) {
            dial.phase = Phase::Idle;
            self.queue(at);
        }
    }

    /// Appends a request's frame, and returns its number. None if the send buffer is full.
    pub(super) fn append(
        &mut self,
        at: At,
        now: Nanos,
        append: impl FnOnce(&mut SendBuf),
    ) -> Option<u64> {
        let dial = &mut self.all[at as usize];
        if dial.out.len() > OUT_BYTES_MAX {
            return None;
        }
        append(&mut dial.out);
        dial.appended += 1;
        if dial.under_way == 0 {
            (dial.silent_since, dial.probed) = (now, false);
        }
        dial.under_way += 1;
        dial.wanted_at = now;
        let number = dial.appended;
        self.queue(at);
        Some(number)
    }

    /// Counts a response from this upstream.
    pub(super) fn answered(&mut self, at: At) {
        let dial = &mut self.all[at as usize];
        dial.under_way = dial.under_way.saturating_sub(1);
    }

    fn queue(&mut self, at: At) {
        let dial = &mut self.all[at as usize];
        if !dial.queued {
            dial.queued = true;
            self.ready.push(at);
        }
    }

    /// The upstream that owns a connection. None for a client's connection.
    #[inline]
    pub(super) fn of(&self, conn: ConnId) -> Option<At> {
        let (known, at) = (*self.by_conn.get(conn.slot as usize)?)?;
        (known == conn).then_some(at)
    }

    pub(super) fn connected(&mut self, token: u64, conn: ConnId, now: Nanos) {
        let (at, attempt) = (token as u32, (token >> 32) as u32);
        let dial = &mut self.all[at as usize];
        let (Phase::Connecting { since }, true) = (dial.phase, dial.attempt == attempt) else {
            // This attempt has already timed out.
            return self.closing.push(conn);
        };
        dial.round_trip_nanos = now.since(since);
        dial.conn = Some(conn);
        (dial.sending, dial.silent_since, dial.probed) = (false, now, false);
        dial.phase = Phase::Greeting { since: now };
        let slot = conn.slot as usize;
        if self.by_conn.len() <= slot {
            self.by_conn.resize(slot + 1, None);
        }
        self.by_conn[slot] = Some((conn, at));
        self.queue(at);
    }

    pub(super) fn connect_failed(&mut self, token: u64, now: Nanos, random: u64) -> Option<Ended> {
        let (at, attempt) = (token as u32, (token >> 32) as u32);
        let dial = &self.all[at as usize];
        let is_current = dial.attempt == attempt && matches!(dial.phase, Phase::Connecting { .. });
        is_current.then(|| self.end(at, now, random))
    }

    /// Handles the close of an upstream's connection.
    pub(super) fn closed(&mut self, at: At, now: Nanos, random: u64) -> Ended {
        if let Some(conn) = self.all[at as usize].conn.take() {
            self.by_conn[conn.slot as usize] = None;
        }
        self.end(at, now, random)
    }

    /// Closes a connection that sent invalid data or timed out.
    pub(super) fn drop_connection(&mut self, at: At, now: Nanos, random: u64) -> Ended {
        self.all[at as usize].failures += 1;
        self.end(at, now, random)
    }

    fn end(&mut self, at: At, now: Nanos, random: u64) -> Ended {
        let dial = &mut self.all[at as usize];
        let was_unopened = dial.phase != Phase::Open;
        if was_unopened {
            dial.failures = dial.failures.saturating_add(1);
        }
        dial.phase = match dial.failures {
            // The connection had worked, so reconnect without delay.
            0 => Phase::Idle,
            failures => {
                let nanos = pause_nanos(REST_NANOS.0, REST_NANOS.1, failures, random);
                Phase::Resting { until: now + nanos }
            }
        };
        if let Some(conn) = dial.conn.take() {
            self.by_conn[conn.slot as usize] = None;
            self.closing.push(conn);
        }
        (dial.inbox, dial.sending, dial.under_way) = (Inbox::default(), false, 0);
        dial.pass = None;
        dial.out.clear();
        let flushed = std::mem::replace(&mut dial.flushed, dial.appended);
        if !dial.is_shard {
            self.queue(at);
        }
        Ended { at, flushed, was_unopened }
    }

    /// Takes the inbox out while its frames are handled; give it back with [`Self::restore_inbox`].
    pub(super) fn take_inbox(&mut self, at: At, now: Nanos) -> Inbox {
        let dial = &mut self.all[at as usize];
        (dial.silent_since, dial.probed) = (now, false);
        std::mem::take(&mut dial.inbox)
    }

    pub(super) fn restore_inbox(&mut self, conn: ConnId, inbox: Inbox) {
        if let Some(at) = self.of(conn) {
            self.all[at as usize].inbox = inbox;
        }
    }

    /// Closes the connections that the guard no longer admits, or with `all` every connection and attempt.
    pub(super) fn close_rejected(
        &mut self,
        guard: &SharedGuard,
        all: bool,
        now: Nanos,
    ) -> Vec<Ended> {
        let mut ended = Vec::new();
        for at in 0..self.all.len() as At {
            let dial = &mut self.all[at as usize];
            if all || dial.pass.as_mut().is_some_and(|pass| !pass.is_valid(guard)) {
                dial.failures = 0;
                ended.push(self.end(at, now, 0));
            }
        }
        ended
    }

    /// Keeps the handshake open, and the backoff short: the MemDS server sends its cluster once it has reached one.
    pub(super) fn await_cluster(&mut self, at: At) {
        let dial = &mut self.all[at as usize];
        (dial.probed, dial.failures) = (true, 0);
    }

    /// Lets a connection carry requests, because its server was admitted.
    pub(super) fn open(&mut self, at: At, pass: Pass, now: Nanos) {
        let dial = &mut self.all[at as usize];
        dial.pass = Some(pass);
        if let Phase::Greeting { since } = dial.phase {
            dial.round_trip_nanos = dial.round_trip_nanos.min(now.since(since));
            (dial.phase, dial.failures) = (Phase::Open, 0);
            self.queue(at);
        }
    }

    /// Takes back a buffer whose send has finished.
    pub(super) fn sent(&mut self, at: At, mut buf: SendBuf) {
        let dial = &mut self.all[at as usize];
        buf.clear();
        dial.sending = false;
        if buf.capacity() <= KEEP_BYTES {
            dial.spare = Some(buf);
        }
        if !dial.out.is_empty() {
            self.queue(at);
        }
    }

    /// This thread was busy or paused for so long. It could neither probe nor listen, so that time is no silence.
    pub(super) fn excuse_silence(&mut self, nanos: u64, now: Nanos) {
        for dial in &mut self.all {
            dial.silent_since = now.min(dial.silent_since + nanos);
            if let Phase::Connecting { since } | Phase::Greeting { since } = &mut dial.phase {
                *since = now.min(*since + nanos);
            }
        }
    }

    /// The periodic timeout check. Adds the connections that it closes to `ended`.
    pub(super) fn listen(&mut self, now: Nanos, random: u64, ended: &mut Vec<Ended>) {
        for at in 0..self.all.len() as At {
            let dial = &mut self.all[at as usize];
            let silence = now.since(dial.silent_since);
            let is_over = match dial.phase {
                Phase::Idle => false,
                Phase::Connecting { since } | Phase::Greeting { since } => {
                    now.since(since) >= CONNECT_NANOS_MAX
                }
                Phase::Open => {
                    let allowed_nanos = SILENCE_NANOS + dial.round_trip_nanos;
                    dial.under_way > 0 && silence >= allowed_nanos + self.extra_silence_nanos
                }
                Phase::Resting { until } => {
                    let is_wanted = !dial.is_shard || now.since(dial.wanted_at) < WANTED_NANOS;
                    if now >= until {
                        dial.phase = Phase::Idle;
                        if is_wanted {
                            self.queue(at);
                        }
                    }
                    false
                }
            };
            if is_over {
                ended.push(self.drop_connection(at, now, random));
            } else if self.is_open(at) {
                self.probe(at, silence);
            }
        }
    }

    fn probe(&mut self, at: At, silence: u64) {
        let dial = &mut self.all[at as usize];
        let is_suspect = dial.under_way > 0 && silence >= SILENCE_NANOS / 2;
        if is_suspect && dial.is_shard && !std::mem::replace(&mut dial.probed, true) {
            ask_for_life(&mut dial.out);
            self.queue(at);
        }
    }

    /// Opens connections and sends buffers. Called at the end of a turn.
    pub(super) fn flush(&mut self, now: Nanos, fx: &mut Effects) {
        for index in 0..self.ready.len() {
            let at = self.ready[index];
            let dial = &mut self.all[at as usize];
            dial.queued = false;
            match dial.phase {
                Phase::Idle if !dial.is_retired => {
                    dial.attempt = dial.attempt.wrapping_add(1);
                    dial.phase = Phase::Connecting { since: now };
                    let token = u64::from(dial.attempt) << 32 | u64::from(at);
                    fx.connect.push((token, dial.address));
                }
                Phase::Greeting { .. } if !std::mem::replace(&mut dial.probed, true) => {
                    let mut question = SendBuf::new();
                    guard::append_router_request(&mut question, 0);
                    fx.send.push((dial.conn.expect("it is connected"), question));
                    dial.sending = true;
                }
                Phase::Open if !dial.sending && !dial.out.is_empty() => {
                    let next = dial.spare.take().unwrap_or_default();
                    let full = std::mem::replace(&mut dial.out, next);
                    fx.send.push((dial.conn.expect("it is open"), full));
                    (dial.sending, dial.flushed) = (true, dial.appended);
                }
                _ => {}
            }
        }
        self.ready.clear();
        fx.close.append(&mut self.closing);
    }
}

fn ask_for_life(out: &mut SendBuf) {
    let question = DescribeNodeRequest { protocol_version: PROTOCOL_VERSION };
    frame::append(out, SIGN_OF_LIFE, &question);
}
