//! A machine all of whose connections are TLS, if it has certificates: a router's thread, or a MemDS server's. It
//! believes it talks to the ring, and needs nobody's name: who comes in was checked in the handshaker.
//!
//! ```text
//!   handshaker ─ Arrival ─► adopting ── fx.adopt, token ─► ring ── connected(token) ─► Layer, machine
//!   handshaker ◄─ Dial ──── fx.connect of the machine
//! ```
//!
//! Shards have [`super::Host`], which also tells them who it is.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use forebay_core::time::Nanos;
use tokio::sync::mpsc;

use super::Refusal;
use super::handshaker::{
    ARRIVALS_QUEUE, Adopted, Arrival, DIALS_QUEUE, Desk, Dial, Door, Handshaker, HandshakerPlan,
    Secured, Which,
};
use super::layer::Layer;
use super::{NodeTls, TlsError};
use crate::lane::{Receiver, Waker, channel};
use crate::machine::{CloseReason, ConnId, Effects, Machine, SendBuf};
use crate::ring::{RingConfig, RingError, listen};

/// A connection that the ring is taking over: the machine's token, if it asked for it.
type Adopting = (Option<u64>, Option<Secured>);

/// A thread's part in TLS.
#[derive(Debug)]
pub(crate) struct Cover {
    tls: Arc<NodeTls>,
    layer: Layer,
    thread: usize,
    arrivals: Receiver<Arrival>,
    dials: mpsc::Sender<Dial>,
    adopting: HashMap<u64, Adopting>,
    next_token: u64,
}

/// Why no port could be opened for TLS.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CoverError {
    #[error(transparent)]
    Port(#[from] RingError),
    #[error(transparent)]
    Tls(#[from] TlsError),
}

impl Cover {
    /// Opens a port for each thread, which the waker wakes. Connections wait in the handshaker until their certificates
    /// are checked, as long as it is kept.
    pub(crate) fn open(
        tls: &Arc<NodeTls>,
        threads: Vec<(SocketAddr, Waker)>,
    ) -> Result<(Handshaker, Vec<(SocketAddr, Cover)>), CoverError> {
        let (dial, dials) = mpsc::channel(DIALS_QUEUE);
        let (mut doors, mut desks, mut covers) = (Vec::new(), Vec::new(), Vec::new());
        for (thread, (at, waker)) in threads.into_iter().enumerate() {
            let RingConfig { backlog, bind_retry, .. } = RingConfig::default();
            let listener = listen(at, backlog, bind_retry)?;
            let addr = listener.local_addr().map_err(TlsError::Threads)?;
            doors.push(Door { listener, shard: thread, which: Which::Native });
            let (arrived, arrivals) = channel(ARRIVALS_QUEUE);
            desks.push(Desk { arrivals: arrived, waker });
            let cover = Cover {
                tls: Arc::clone(tls),
                layer: Layer::new(Arc::clone(tls)),
                thread,
                arrivals,
                dials: dial.clone(),
                adopting: HashMap::new(),
                next_token: 0,
            };
            covers.push((addr, cover));
        }
        let plan = HandshakerPlan { tls: Arc::clone(tls), core: None, doors, desks, dials };
        Ok((Handshaker::start(plan)?, covers))
    }

    /// Takes in what the handshaker has handed over.
    fn take_arrivals<M: Machine>(&mut self, machine: &mut M, now: Nanos, fx: &mut Effects) {
        while let Ok(arrival) = self.arrivals.try_recv() {
            match arrival {
                Arrival::Connection(adopted) => {
                    let Adopted { descriptor, dialed, secured, .. } = *adopted;
                    self.next_token += 1;
                    self.adopting.insert(self.next_token, (dialed, secured));
                    fx.adopt.push((self.next_token, descriptor));
                }
                Arrival::DialFailed { token } => {
                    machine.connect_failed(token, libc::ECONNREFUSED, now);
                }
            }
        }
    }

    /// Has the handshaker dial what the machine wants to reach.
    fn dial<M: Machine>(&mut self, machine: &mut M, now: Nanos, fx: &mut Effects) {
        for (token, address) in fx.connect.drain(..) {
            let dial = Dial { shard: self.thread, token, address, is_plain: false };
            if self.dials.try_send(dial).is_err() {
                // The handshaker is gone or drowned: the machine tries again after its pause.
                machine.connect_failed(token, libc::EAGAIN, now);
                fx.run_again = true;
            }
        }
    }
}

/// See the module's docs.
#[derive(Debug)]
pub(crate) struct Covered<M> {
    pub(crate) machine: M,
    /// None in plain text.
    pub(crate) cover: Option<Cover>,
}

impl<M: Machine> Machine for Covered<M> {
    fn connected(&mut self, conn: ConnId, listener: usize, token: Option<u64>, now: Nanos) {
        let (Some(cover), Some(token)) = (&mut self.cover, token) else {
            return self.machine.connected(conn, listener, token, now);
        };
        let (dialed, secured) =
            cover.adopting.remove(&token).expect("the ring returns each token once");
        let Secured { records, early, .. } = secured.expect("the handshaker lets in no plain text");
        cover.layer.opened(conn, records, early);
        self.machine.connected(conn, 0, dialed, now);
    }

    fn connect_failed(&mut self, token: u64, errno: i32, now: Nanos) {
        let Some(cover) = &mut self.cover else {
            return self.machine.connect_failed(token, errno, now);
        };
        let (dialed, _) = cover.adopting.remove(&token).expect("the ring returns each token once");
        cover.tls.refusals().count(Refusal::ShardFull, || format!("errno {errno}"));
        if let Some(token) = dialed {
            self.machine.connect_failed(token, errno, now);
        }
    }

    fn received(&mut self, conn: ConnId, bytes: &[u8], now: Nanos, fx: &mut Effects) {
        match &mut self.cover {
            None => self.machine.received(conn, bytes, now, fx),
            Some(cover) => cover.layer.received(&mut self.machine, conn, bytes, now, fx),
        }
    }

    fn input_ended(&mut self, conn: ConnId) -> bool {
        self.cover.is_none() && self.machine.input_ended(conn)
    }

    fn sent(&mut self, conn: ConnId, buf: SendBuf, now: Nanos) {
        match &mut self.cover {
            None => self.machine.sent(conn, buf, now),
            Some(cover) => cover.layer.sent(&mut self.machine, conn, buf, now),
        }
    }

    fn closed(&mut self, conn: ConnId, reason: CloseReason, now: Nanos) {
        if let Some(cover) = &mut self.cover {
            cover.layer.closed(&mut self.machine, conn, now);
        }
        self.machine.closed(conn, reason, now);
    }

    fn woken(&mut self, now: Nanos) {
        self.machine.woken(now);
    }

    fn turn(&mut self, now: Nanos, fx: &mut Effects) {
        if let Some(cover) = &mut self.cover {
            cover.take_arrivals(&mut self.machine, now, fx);
            cover.layer.before_turn(&mut self.machine, now, fx);
        }
        self.machine.turn(now, fx);
        if let Some(cover) = &mut self.cover {
            cover.dial(&mut self.machine, now, fx);
            cover.layer.after_turn(&mut self.machine, now, fx);
        }
    }
}
