//! A router's HTTPS port without cryptography: each flight of a handshake is one byte, and costs CPU time.
//!
//! ```text
//!   listen queue ─► lobby ─► HELLO ─► the handshaker's thread ─► CERTIFICATE ─► FINISHED ─► router
//! ```

use std::collections::{BTreeMap, VecDeque};

use forebay_core::time::Nanos;
use forebay_net::machine::{CloseReason, ConnId, Effects, Machine, SendBuf};
use forebay_net::tls::HTTPS_HANDSHAKES_MAX;
use forebay_ring::lobby::{Lobby, PATIENCE_NANOS, Room};
use forebay_router::router::Router;

use super::cpu::{Cores, Debt};

pub(super) const HELLO: u8 = 1;
pub(super) const CERTIFICATE: u8 = 2;
pub(super) const FINISHED: u8 = 3;
/// The server's key exchange and its signature with P-256.
const HANDSHAKE_NANOS: u64 = 400_000;
const API_LISTENER: usize = 1;

/// A connection that the router has not adopted.
#[derive(Default)]
struct Arriving {
    input: Vec<u8>,
    is_seated: bool,
    is_closing: bool,
}

/// A router behind its handshaker.
pub(super) struct WithHttps {
    router: Router,
    cores: Cores,
    debt: Debt,
    lobby: Lobby<ConnId>,
    arriving: BTreeMap<ConnId, Arriving>,
    listen_queue: VecDeque<ConnId>,
    /// The connections that may have input.
    readable: VecDeque<ConnId>,
    /// The end of the handshaker's computations, and the connections that wait for them.
    running: Option<(Nanos, Vec<ConnId>)>,
    turned_at: Nanos,
}

impl WithHttps {
    pub(super) fn new(router: Router, cores: Cores) -> WithHttps {
        let (debt, lobby, arriving, listen_queue, readable, running, turned_at) =
            Default::default();
        WithHttps {
            router,
            cores,
            debt,
            lobby,
            arriving,
            listen_queue,
            readable,
            running,
            turned_at,
        }
    }

    fn accept(&mut self, now: Nanos, fx: &mut Effects) {
        while let Some(&conn) = self.listen_queue.front() {
            if self.arriving.contains_key(&conn) {
                match self.lobby.make_room(HTTPS_HANDSHAKES_MAX, PATIENCE_NANOS, now) {
                    Room::Full => return,
                    Room::Free => {}
                    Room::Evicted(other) => {
                        self.arriving.entry(other).and_modify(|it| it.is_closing = true);
                        fx.close.push(other);
                    }
                }
                self.lobby.enter(conn, now);
                self.arriving.entry(conn).and_modify(|it| it.is_seated = true);
                self.readable.push_back(conn);
            }
            self.listen_queue.pop_front();
        }
    }

    fn read(&mut self, now: Nanos, fx: &mut Effects) {
        while let Some(conn) = self.readable.pop_front() {
            let arriving = self.arriving.get_mut(&conn).filter(|it| it.is_seated && !it.is_closing);
            match &arriving.map(|it| std::mem::take(&mut it.input)).unwrap_or_default()[..] {
                [HELLO] => self.lobby.queue(conn, now),
                [FINISHED, early @ ..] => {
                    self.arriving.remove(&conn);
                    self.lobby.leave(conn);
                    self.router.connected(conn, API_LISTENER, None, now);
                    self.router.received(conn, early, now, fx);
                }
                _ => {}
            }
        }
    }

    /// The handshaker runs only within the router's turns here, so it takes the work for about one turn at a time.
    fn compute(&mut self, now: Nanos, fx: &mut Effects) {
        let turn_nanos = now.since(std::mem::replace(&mut self.turned_at, now));
        for conn in self.running.take_if(|(end, _)| *end <= now).into_iter().flat_map(|it| it.1) {
            if self.arriving.get(&conn).is_some_and(|it| !it.is_closing) {
                let mut out = SendBuf::new();
                out.push(CERTIFICATE);
                fx.send.push((conn, out));
            }
        }
        let count = if self.running.is_some() || self.router.is_jammed() {
            0
        } else {
            1 + turn_nanos / 2 / HANDSHAKE_NANOS
        };
        let conns = Vec::from_iter((0..count).map_while(|_| self.lobby.next_queued(now)));
        if !conns.is_empty() {
            let end = self.cores.run(conns.len() as u64 * HANDSHAKE_NANOS, &self.debt, now.0);
            self.running = Some((Nanos(end), conns));
        }
    }
}

impl Machine for WithHttps {
    fn connected(&mut self, conn: ConnId, listener: usize, token: Option<u64>, now: Nanos) {
        if token.is_some() || listener != API_LISTENER {
            return self.router.connected(conn, listener, token, now);
        }
        self.arriving.insert(conn, Arriving::default());
        self.listen_queue.push_back(conn);
    }

    fn connect_failed(&mut self, token: u64, errno: i32, now: Nanos) {
        self.router.connect_failed(token, errno, now);
    }

    fn received(&mut self, conn: ConnId, bytes: &[u8], now: Nanos, fx: &mut Effects) {
        let Some(arriving) = self.arriving.get_mut(&conn) else {
            return self.router.received(conn, bytes, now, fx);
        };
        arriving.input.extend_from_slice(bytes);
        self.readable.push_back(conn);
    }

    fn sent(&mut self, conn: ConnId, buf: SendBuf, now: Nanos) {
        if !self.arriving.contains_key(&conn) {
            self.router.sent(conn, buf, now);
        }
    }

    fn closed(&mut self, conn: ConnId, reason: CloseReason, now: Nanos) {
        self.lobby.leave(conn);
        if self.arriving.remove(&conn).is_none() {
            self.router.closed(conn, reason, now);
        }
    }

    fn turn(&mut self, now: Nanos, fx: &mut Effects) {
        self.accept(now, fx);
        self.read(now, fx);
        self.compute(now, fx);
        self.router.turn(now, fx);
        fx.wake_at = fx.wake_at.into_iter().chain(self.running.as_ref().map(|(end, _)| *end)).min();
    }
}
