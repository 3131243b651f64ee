//! One thread of a router, MemDS or GAC server: its ring, and the state machine that the ring drives.

use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender};

use forebay_core::time::Nanos;

use super::RoleError;
use crate::lane::Wakeup;
use crate::machine::{CloseReason, ConnId, Effects, Machine, SendBuf};
use crate::ring::{Driver, RingConfig, RingCounters};
use crate::tls::{RoleTls, WithTls};
use forebay_ring::log_span::log_span;

/// A state machine that a server's thread can run.
pub(crate) trait RoleMachine: Machine {
    /// Begins a graceful shutdown: the machine stops once it has responded to the requests in flight.
    fn stop(&mut self);

    /// Called before the first turn, with the ring's counters and its effective connection limit.
    fn runs_on(&mut self, _counters: Arc<RingCounters>, _connections_max: u32) {}
}

impl<R: RoleMachine> RoleMachine for WithTls<R> {
    fn stop(&mut self) {
        self.machine.stop();
    }

    fn runs_on(&mut self, counters: Arc<RingCounters>, connections_max: u32) {
        self.machine.runs_on(counters, connections_max);
    }
}

/// Builds a thread's state machine from the addresses of all the server's threads.
type Build<M> = Box<dyn FnOnce(&[SocketAddr]) -> M + Send>;

/// What a role decides about one of its threads.
pub(crate) struct ThreadPlan<M> {
    pub(crate) name: String,
    pub(crate) listen: SocketAddr,
    /// The shell sets `listen` and `wakeup`.
    pub(crate) ring: RingConfig,
    pub(crate) wakeup: Wakeup,
    pub(crate) machine: Build<M>,
}

/// What the shell adds to a [`ThreadPlan`].
pub(super) struct Startup {
    /// With TLS or a shared port, the handshaker owns the thread's port.
    pub(super) tls_port: Option<(SocketAddr, RoleTls)>,
    pub(super) stop: Arc<AtomicBool>,
    /// Takes this thread's address.
    pub(super) listens: Sender<SocketAddr>,
    /// Delivers the addresses of all threads.
    pub(super) all_listen: Receiver<Vec<SocketAddr>>,
}

impl<M: RoleMachine> ThreadPlan<M> {
    /// The thread's body.
    pub(super) fn run(self, startup: Startup) -> Result<(), RoleError> {
        let (tls_addr, role_tls) = startup.tls_port.unzip();
        let mut ring = Driver::new(RingConfig {
            listen: if tls_addr.is_some() { Vec::new() } else { vec![self.listen] },
            wakeup: Some(self.wakeup.as_raw_fd()),
            ..self.ring
        })?;
        let addr = tls_addr.map_or_else(|| ring.local_addr(0), Ok)?;
        let _span = log_span(addr).entered();
        // The channels close only if another thread failed to start, and that thread reports the error.
        let _ = startup.listens.send(addr);
        let Ok(addrs) = startup.all_listen.recv() else { return Ok(()) };
        let mut machine = WithTls { machine: (self.machine)(&addrs), role_tls };
        machine.runs_on(ring.counters(), ring.connections_max());
        Ok(ring.run(&mut Stoppable { machine, wakeup: self.wakeup, stop: startup.stop })?)
    }
}

/// A state machine that another thread can wake and stop.
struct Stoppable<R> {
    machine: R,
    wakeup: Wakeup,
    stop: Arc<AtomicBool>,
}

impl<R: RoleMachine> Machine for Stoppable<R> {
    fn connected(&mut self, conn: ConnId, listener: usize, token: Option<u64>, now: Nanos) {
        self.machine.connected(conn, listener, token, now);
    }

    fn connect_failed(&mut self, token: u64, errno: i32, now: Nanos) {
        self.machine.connect_failed(token, errno, now);
    }

    fn received(&mut self, conn: ConnId, bytes: &[u8], now: Nanos, fx: &mut Effects) {
        self.machine.received(conn, bytes, now, fx);
    }

    fn input_ended(&mut self, conn: ConnId) -> bool {
        self.machine.input_ended(conn)
    }

    fn sent(&mut self, conn: ConnId, buf: SendBuf, now: Nanos) {
        self.machine.sent(conn, buf, now);
    }

    fn closed(&mut self, conn: ConnId, reason: CloseReason, now: Nanos) {
        self.machine.closed(conn, reason, now);
    }

    fn turn(&mut self, now: Nanos, fx: &mut Effects) {
        self.wakeup.arm();
        if self.stop.load(Ordering::Acquire) {
            self.machine.stop();
        }
        self.machine.turn(now, fx);
    }
}
