//! TLS for a router, MemDS or GAC thread. [`WithTls`] wraps the state machine, which sees plaintext. The handshaker
//! has already verified each connection.
//!
//! ```text
//!   handshaker ─ Arrival ─► adopting ── fx.adopt, token ─► ring ── connected(token) ─► Layer, machine
//!   handshaker ◄─ Dial ──── fx.connect of the machine
//! ```
//!
//! Connections that a wrapper has not adopted pass through it, so wrappers can nest: a router has one for the
//! cluster's certificates, and inside it one for [HTTPS](super::https).
//!
//! While a cluster [enables TLS](NodeTls::accepts_plain_text), adopted connections may be plaintext. They pass through
//! too, and are closed when that phase ends.
//!
//! Shards use the [`Layer`] directly.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;

use forebay_core::time::Nanos;
use tokio::sync::mpsc;

use super::handshaker::{
    Adopted, Arrival, Dial, HANDSHAKES_MAX, Handshaker, HandshakerPlan, Mailbox, Port, PortKind,
    Secured,
};
use super::layer::Layer;
use super::{NodeTls, Refusals, Role, TlsError, TlsRefusal};
use crate::lane::{Receiver, Waker};
use crate::machine::{ANONYMOUS, CloseReason, ConnId, Effects, Machine, SendBuf, Sender};
use crate::ring::{RingConfig, RingError, listen};

/// The first token of the HTTPS wrapper. Its tokens must differ from those of the machine and the outer wrapper.
const CLIENT_TOKENS: u64 = 1 << 63;

/// A connection that the ring is taking over.
#[derive(Debug)]
struct Adopting {
    listener: usize,
    /// The machine's token, if it asked for the connection.
    dialed: Option<u64>,
    secured: Option<Secured>,
    source: Option<SocketAddr>,
}

/// The TLS state of one router, MemDS or GAC thread.
#[derive(Debug)]
pub struct RoleTls {
    refusals: Arc<Refusals>,
    layer: Layer,
    arrivals: Receiver<Arrival>,
    /// The handshaker that dials for the machine, and the thread's number there. None: dials pass through.
    dials: Option<(mpsc::Sender<Dial>, usize)>,
    adopting: HashMap<u64, Adopting>,
    next_token: u64,
    /// None for HTTPS, and for a shared port without TLS.
    tls: Option<Arc<NodeTls>>,
    /// Adopted connections without TLS.
    plain: HashSet<ConnId>,
    /// The effects for connections that pass through, during [`RoleTls::seal`].
    passing: (Vec<(ConnId, SendBuf)>, Vec<ConnId>),
}

/// Why no port could be opened for TLS.
#[derive(Debug, thiserror::Error)]
pub enum TlsPortError {
    #[error(transparent)]
    Port(#[from] RingError),
    #[error(transparent)]
    Tls(#[from] TlsError),
}

impl RoleTls {
    /// Opens a TLS port for each thread, given its address and waker. The ports accept connections until the
    /// handshaker is dropped. With `shares_port`, all threads get connections from the first one's port.
    pub fn open(
        tls: &Arc<NodeTls>,
        threads: Vec<(SocketAddr, Waker)>,
        shares_port: bool,
    ) -> Result<(Handshaker, Vec<(SocketAddr, RoleTls)>), TlsPortError> {
        let (dial, dials) = mpsc::channel(HANDSHAKES_MAX);
        let (mut listeners, mut mailboxes, mut per_thread) = (Vec::new(), Vec::new(), Vec::new());
        for (thread, (at, waker)) in threads.into_iter().enumerate() {
            if thread == 0 || !shares_port {
                let RingConfig { backlog, bind_retry, .. } = RingConfig::default();
                let (listener, shard) =
                    (listen(at, backlog, bind_retry)?, (!shares_port).then_some(thread));
                listeners.push(Port { listener, shard, which: PortKind::Native });
            }
            let port = listeners.last().expect("the first thread has one");
            let addr = port.listener.local_addr().map_err(TlsError::Threads)?;
            let (mailbox, arrivals) = Mailbox::new(waker);
            mailboxes.push(mailbox);
            let role_tls = RoleTls::for_clients(tls.shared_refusals(), arrivals);
            per_thread.push((
                addr,
                RoleTls {
                    dials: Some((dial.clone(), thread)),
                    layer: Layer::new(tls),
                    next_token: 0,
                    tls: Some(Arc::clone(tls)),
                    ..role_tls
                },
            ));
        }
        let plan =
            HandshakerPlan { tls: Arc::clone(tls), cores: None, listeners, mailboxes, dials };
        Ok((Handshaker::start(plan)?, per_thread))
    }

    /// A state that only adopts connections, and does not dial.
    pub(super) fn for_clients(refusals: Arc<Refusals>, arrivals: Receiver<Arrival>) -> RoleTls {
        RoleTls {
            layer: Layer::for_clients(Arc::clone(&refusals)),
            refusals,
            arrivals,
            dials: None,
            adopting: HashMap::new(),
            next_token: CLIENT_TOKENS,
            tls: None,
            plain: HashSet::new(),
            passing: Default::default(),
        }
    }

    /// Adopts the connections that the handshaker has passed on.
    fn take_arrivals<M: Machine>(&mut self, machine: &mut M, now: Nanos, fx: &mut Effects) {
        while let Ok(arrival) = self.arrivals.try_recv() {
            match arrival {
                Arrival::Connection(adopted) => {
                    let source = adopted.source();
                    let Adopted { descriptor, listener, dialed, secured } = *adopted;
                    if let Some(Secured { role: None, name, .. }) = &secured {
                        let words = || format!("the region {name} may connect only to nodes");
                        self.refusals.count(TlsRefusal::WrongRole, words);
                        continue;
                    }
                    self.next_token += 1;
                    self.adopting
                        .insert(self.next_token, Adopting { listener, dialed, secured, source });
                    fx.adopt.push((self.next_token, descriptor));
                }
                Arrival::DialFailed { token } => {
                    machine.connect_failed(token, libc::ECONNREFUSED, now);
                }
            }
        }
    }

    /// Passes the machine's connection requests to the handshaker.
    fn dial<M: Machine>(&mut self, machine: &mut M, now: Nanos, fx: &mut Effects) {
        let Some((dials, thread)) = &self.dials else { return };
        for (token, address) in fx.connect.drain(..) {
            let dial = Dial { shard: *thread, token, address, is_plain: false };
            if dials.try_send(dial).is_err() {
                // The handshaker is gone or overloaded. The machine retries after its backoff.
                machine.connect_failed(token, libc::EAGAIN, now);
                fx.run_again = true;
            }
        }
    }

    /// Encrypts what the machine sends on the layer's connections.
    fn seal<M: Machine>(&mut self, machine: &mut M, now: Nanos, fx: &mut Effects) {
        let RoleTls { layer, passing: (sends, closes), .. } = self;
        sends.extend(fx.send.extract_if(.., |(conn, _)| !layer.owns(*conn)));
        closes.extend(fx.close.extract_if(.., |conn| !layer.owns(*conn)));
        layer.after_turn(machine, now, fx);
        fx.send.append(sends);
        fx.close.append(closes);
    }
}

/// A state machine whose connections are encrypted.
#[derive(Debug)]
pub struct WithTls<M> {
    pub machine: M,
    /// None in plain text.
    pub role_tls: Option<RoleTls>,
}

impl<M> WithTls<M> {
    /// The layer that has this connection.
    fn layer_of(role_tls: &mut Option<RoleTls>, conn: ConnId) -> Option<&mut Layer> {
        let layer = &mut role_tls.as_mut()?.layer;
        layer.owns(conn).then_some(layer)
    }
}

impl<M: Machine> Machine for WithTls<M> {
    fn connected(&mut self, conn: ConnId, listener: usize, token: Option<u64>, now: Nanos) {
        let Some(role_tls) = &mut self.role_tls else {
            return self.machine.connected(conn, listener, token, now);
        };
        let Some(adopting) = token.and_then(|token| role_tls.adopting.remove(&token)) else {
            // The handshaker has the machine's first port, so the ring numbers the others one too low.
            let listener = listener + usize::from(role_tls.dials.is_some());
            return self.machine.connected(conn, listener, token, now);
        };
        let Adopting { listener, dialed, secured, source } = adopting;
        let Some(Secured { records, early, role, name }) = secured else {
            role_tls.plain.insert(conn);
            self.machine.connected(conn, listener, dialed, now);
            return self.machine.identify(conn, Sender::new(ANONYMOUS, source));
        };
        let needs_grant = records.peer_needs_grant();
        role_tls.layer.opened(conn, records, early);
        self.machine.connected(conn, listener, dialed, now);
        // An HTTPS client has no certificate.
        let identity = role.filter(|_| !name.is_empty()).map(|it| [it.prefix(), &name].concat());
        let sender = Sender::new(identity.as_deref().unwrap_or(ANONYMOUS), source);
        self.machine.identify(conn, Sender { needs_grant, ..sender });
        if role != Some(Role::Node) {
            self.machine.restrict(conn);
        }
    }

    fn identify(&mut self, conn: ConnId, sender: Sender) {
        self.machine.identify(conn, sender);
    }

    fn restrict(&mut self, conn: ConnId) {
        self.machine.restrict(conn);
    }

    fn connect_failed(&mut self, token: u64, errno: i32, now: Nanos) {
        let mut token = Some(token);
        if let Some(role_tls) = &mut self.role_tls
            && let Some(adopting) = token.and_then(|token| role_tls.adopting.remove(&token))
        {
            role_tls.refusals.count(TlsRefusal::ShardFull, || format!("errno {errno}"));
            token = adopting.dialed;
        }
        if let Some(token) = token {
            self.machine.connect_failed(token, errno, now);
        }
    }

    fn received(&mut self, conn: ConnId, bytes: &[u8], now: Nanos, fx: &mut Effects) {
        match Self::layer_of(&mut self.role_tls, conn) {
            None => self.machine.received(conn, bytes, now, fx),
            Some(layer) => layer.received(&mut self.machine, conn, bytes, now, fx),
        }
    }

    fn input_ended(&mut self, conn: ConnId) -> bool {
        Self::layer_of(&mut self.role_tls, conn).is_none() && self.machine.input_ended(conn)
    }

    fn sent(&mut self, conn: ConnId, buf: SendBuf, now: Nanos) {
        match Self::layer_of(&mut self.role_tls, conn) {
            None => self.machine.sent(conn, buf, now),
            Some(layer) => layer.sent(&mut self.machine, conn, buf, now),
        }
    }

    fn closed(&mut self, conn: ConnId, reason: CloseReason, now: Nanos) {
        if let Some(role_tls) = &mut self.role_tls {
            role_tls.plain.remove(&conn);
            role_tls.layer.closed(&mut self.machine, conn, now);
        }
        self.machine.closed(conn, reason, now);
    }

    fn woken(&mut self, now: Nanos) {
        self.machine.woken(now);
    }

    fn turn(&mut self, now: Nanos, fx: &mut Effects) {
        if let Some(role_tls) = &mut self.role_tls {
            role_tls.take_arrivals(&mut self.machine, now, fx);
            role_tls.layer.before_turn(&mut self.machine, now, fx);
        }
        self.machine.turn(now, fx);
        if let Some(role_tls) = &mut self.role_tls {
            role_tls.dial(&mut self.machine, now, fx);
            role_tls.seal(&mut self.machine, now, fx);
            if !role_tls.plain.is_empty()
                && role_tls.tls.as_ref().is_some_and(|tls| !tls.accepts_plain_text())
            {
                fx.close.extend(role_tls.plain.drain());
            }
        }
    }
}
