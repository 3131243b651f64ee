//! A router's HTTPS port without cryptography: each flight of a handshake is one byte, and costs CPU time.
//!
//! ```text
//!   listen queue ─► accept ─► HELLO ─► the handshaker's thread ─► CERTIFICATE ─► FINISHED ─► router
//! ```

use std::collections::{BTreeMap, VecDeque};

use forebay_core::time::Nanos;
use forebay_net::machine::{CloseReason, ConnId, Effects, Machine, SendBuf};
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
    accepted_at: Nanos,
    is_closing: bool,
}

/// A router behind its handshaker.
pub(super) struct WithHttps {
    router: Router,
    cores: Cores,
    debt: Debt,
    arriving: BTreeMap<ConnId, Arriving>,
    listen_queue: VecDeque<ConnId>,
    /// The connections with input for the handshaker, and those that it works on with the end of that work.
    runnable: VecDeque<ConnId>,
    running: Option<(Nanos, Vec<ConnId>)>,
    accepted: VecDeque<ConnId>,
}

impl WithHttps {
    pub(super) fn new(router: Router, cores: Cores) -> WithHttps {
        let (debt, arriving, listen_queue, runnable, running, accepted) = Default::default();
        WithHttps { router, cores, debt, arriving, listen_queue, runnable, running, accepted }
    }

    fn close(&mut self, conn: ConnId, fx: &mut Effects) {
        if let Some(arriving) = self.arriving.get_mut(&conn) {
            arriving.is_closing = true;
            fx.close.push(conn);
        }
    }

    fn shake(&mut self, now: Nanos, fx: &mut Effects) {
        self.accepted.retain(|it| self.arriving.contains_key(it));
        while let Some(conn) = self
            .accepted
            .pop_front_if(|it| now.since(self.arriving[it].accepted_at) > 3 * Nanos::PER_SECOND)
        {
            self.close(conn, fx);
        }
        while let Some(conn) = self.listen_queue.pop_front() {
            let Some(arriving) = self.arriving.get_mut(&conn) else { continue };
            arriving.accepted_at = now;
            match self.accepted.len() < 256 {
                true => self.accepted.push_back(conn),
                false => self.close(conn, fx),
            }
        }
        let is_open = |it: &Arriving| !it.is_closing;
        for conn in self.running.take_if(|(end, _)| *end <= now).into_iter().flat_map(|it| it.1) {
            if self.arriving.get(&conn).is_some_and(is_open) {
                let mut out = SendBuf::new();
                out.push(CERTIFICATE);
                fx.send.push((conn, out));
            }
        }
        if self.running.is_some() {
            return;
        }
        let mut hellos = Vec::new();
        while let Some(conn) = self.runnable.pop_front() {
            let Some(arriving) = self.arriving.get_mut(&conn).filter(|it| is_open(it)) else {
                continue;
            };
            match &std::mem::take(&mut arriving.input)[..] {
                [HELLO] => hellos.push(conn),
                [FINISHED, early @ ..] => {
                    self.arriving.remove(&conn);
                    self.router.connected(conn, API_LISTENER, None, now);
                    self.router.received(conn, early, now, fx);
                }
                _ => {}
            }
        }
        if !hellos.is_empty() {
            let end = self.cores.run(hellos.len() as u64 * HANDSHAKE_NANOS, &self.debt, now.0);
            self.running = Some((Nanos(end), hellos));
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
        self.runnable.push_back(conn);
    }

    fn sent(&mut self, conn: ConnId, buf: SendBuf, now: Nanos) {
        if !self.arriving.contains_key(&conn) {
            self.router.sent(conn, buf, now);
        }
    }

    fn closed(&mut self, conn: ConnId, reason: CloseReason, now: Nanos) {
        if self.arriving.remove(&conn).is_none() {
            self.router.closed(conn, reason, now);
        }
    }

    fn turn(&mut self, now: Nanos, fx: &mut Effects) {
        self.shake(now, fx);
        self.router.turn(now, fx);
        fx.wake_at = fx.wake_at.into_iter().chain(self.running.as_ref().map(|(end, _)| *end)).min();
    }
}
