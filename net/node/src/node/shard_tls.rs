//! TLS for a shard's thread: it adopts connections from the handshaker, asks the handshaker to dial, and keeps the
//! [`Layer`] between the ring and the shard.
//!
//! ```text
//!   handshaker ─ Arrival ─► adopting ── fx.adopt, token ─► ring ── connected(token) ─► Layer, Shard
//!   handshaker ◄─ Dial ──── fx.connect of the links
//! ```
//!
//! The ring registers the descriptor as a fixed file, and the process's descriptor is then closed. A shard at its
//! connection limit rejects the new connection, as without TLS.
//!
//! While a cluster enables TLS, plaintext connections bypass the layer. When that phase ends, this module closes
//! the clients' plaintext connections, and the links close their own.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;

use forebay_core::message::peer::HelloRefusal;
use forebay_core::time::Nanos;
use tokio::sync::mpsc;

use crate::lane::Receiver;
use crate::machine::{CloseReason, ConnId, Effects, Machine, SendBuf};
use crate::metrics::ShardMetrics;
use crate::shard::{Shard, Shown};
use crate::tls::{Adopted, Arrival, Dial, Layer, NodeTls, Role, Secured, TlsRefusal};

/// A connection that the ring is taking over.
#[derive(Debug)]
struct Adopting {
    listener: usize,
    dialed: Option<u64>,
    secured: Option<Secured>,
    source: Option<SocketAddr>,
}

/// A shard's TLS sessions, and its queues to and from the handshaker.
#[derive(Debug)]
pub(crate) struct ShardTls {
    tls: Arc<NodeTls>,
    layer: Layer,
    shard: usize,
    arrivals: Receiver<Arrival>,
    dials: mpsc::Sender<Dial>,
    adopting: HashMap<u64, Adopting>,
    next_token: u64,
    /// Connections in plain text.
    plain: HashSet<ConnId>,
    /// Greetings that did not fit their certificates, as far as they were counted here.
    wrong_nodes: u64,
    /// The node's handshakes with peers that had failed because of a certificate at the last look.
    peer_certificates: u64,
}

impl ShardTls {
    /// Of the shard numbered `shard` on its node.
    pub(crate) fn new(
        tls: Arc<NodeTls>,
        shard: usize,
        arrivals: Receiver<Arrival>,
        dials: mpsc::Sender<Dial>,
    ) -> ShardTls {
        let layer = Layer::new(&tls);
        ShardTls {
            tls,
            layer,
            shard,
            arrivals,
            dials,
            adopting: HashMap::new(),
            next_token: 0,
            plain: HashSet::new(),
            wrong_nodes: 0,
            peer_certificates: 0,
        }
    }

    /// The ring and the shard are other ones, and all connections have ended with theirs.
    pub(crate) fn begin_again(&mut self) {
        self.layer = Layer::new(&self.tls);
        self.adopting.clear();
        self.plain.clear();
        self.wrong_nodes = 0;
    }

    /// The ring has taken a connection over.
    pub(crate) fn connected(&mut self, shard: &mut Shard, conn: ConnId, token: u64, now: Nanos) {
        let adopting = self.adopting.remove(&token).expect("the ring returns each token once");
        let Adopting { listener, dialed, secured, source } = adopting;
        let Some(Secured { role, name, records, early }) = secured else {
            self.plain.insert(conn);
            return shard.connected(conn, listener, dialed, now);
        };
        let (needs_grant, is_region) = (records.peer_needs_grant(), role.is_none());
        self.layer.opened(conn, records, early);
        let (operates, is_node) = (role.is_some_and(Role::operates), role == Some(Role::Node));
        let shown = Shown { name: &name, operates, is_node, is_region, needs_grant, source };
        shard.connected_as(conn, listener, dialed, Some(shown), now);
    }

    /// The ring could not take a connection over.
    pub(crate) fn refused(&mut self, shard: &mut Shard, token: u64, errno: i32, now: Nanos) {
        let adopting = self.adopting.remove(&token).expect("the ring returns each token once");
        self.tls.refusals().count(TlsRefusal::ShardFull, || format!("errno {errno}"));
        if let Some(token) = adopting.dialed {
            shard.connect_failed(token, errno, now);
        }
    }

    /// Bytes arrived.
    pub(crate) fn received(
        &mut self,
        shard: &mut Shard,
        conn: ConnId,
        bytes: &[u8],
        now: Nanos,
        fx: &mut Effects,
    ) {
        match self.plain.contains(&conn) {
            true => shard.received(conn, bytes, now, fx),
            false => self.layer.received(shard, conn, bytes, now, fx),
        }
    }

    /// A buffer came back.
    pub(crate) fn sent(&mut self, shard: &mut Shard, conn: ConnId, buf: SendBuf, now: Nanos) {
        match self.plain.contains(&conn) {
            true => shard.sent(conn, buf, now),
            false => self.layer.sent(shard, conn, buf, now),
        }
    }

    /// A connection is gone.
    pub(crate) fn closed(
        &mut self,
        shard: &mut Shard,
        conn: ConnId,
        reason: CloseReason,
        now: Nanos,
    ) {
        if !self.plain.remove(&conn) {
            self.layer.closed(shard, conn, now);
        }
        shard.closed(conn, reason, now);
    }

    /// Takes in what the handshaker has handed over. Before the shard's turn.
    pub(crate) fn before_turn(&mut self, shard: &mut Shard, now: Nanos, fx: &mut Effects) {
        while let Ok(arrival) = self.arrivals.try_recv() {
            match arrival {
                Arrival::Connection(adopted) => {
                    let source = adopted.source();
                    let Adopted { descriptor, listener, dialed, secured } = *adopted;
                    let token = self.next_token;
                    self.next_token += 1;
                    self.adopting.insert(token, Adopting { listener, dialed, secured, source });
                    fx.adopt.push((token, descriptor));
                }
                Arrival::DialFailed { token } => {
                    let errno = libc::ECONNREFUSED;
                    shard.connect_failed(token, errno, now);
                }
            }
        }
        if !self.plain.is_empty() && !self.tls.accepts_plain_text() {
            self.plain.iter().for_each(|conn| shard.end_connection(*conn));
        }
        self.layer.before_turn(shard, now, fx);
    }

    /// Counts what the links alone can see. Now and then.
    pub(crate) fn observe(&mut self, shard: &Shard, metrics: &ShardMetrics, now: Nanos) {
        let failed = self.tls.refusals().peer_certificates();
        if failed > std::mem::replace(&mut self.peer_certificates, failed) {
            metrics.refused_by_peers_boottime_nanoseconds.set(now.0.max(1));
        }
        let Some(replication) = shard.replication() else { return };
        let refused = &replication.mesh.links.counters().refused;
        let wrong = refused[HelloRefusal::WrongCertificate.index()];
        for _ in self.wrong_nodes..wrong {
            self.tls.refusals().count(TlsRefusal::WrongNode, || {
                format!("a peer's handshake at shard {} did not match its certificate", self.shard)
            });
        }
        self.wrong_nodes = wrong;
    }

    /// Seals what the shard sends, and lets the handshaker dial. After the shard's turn.
    pub(crate) fn after_turn(&mut self, shard: &mut Shard, now: Nanos, fx: &mut Effects) {
        for (token, address) in fx.connect.drain(..) {
            let is_plain = self.tls.accepts_plain_text() && is_unnamed(shard, address);
            let dial = Dial { shard: self.shard, token, address, is_plain };
            if self.dials.try_send(dial).is_err() {
                // The handshaker is gone or drowned: the link tries again after its pause.
                shard.connect_failed(token, libc::EAGAIN, now);
                fx.run_again = true;
            }
        }
        if self.plain.is_empty() {
            return self.layer.after_turn(shard, now, fx);
        }
        let sends: Vec<_> = fx.send.extract_if(.., |(conn, _)| self.plain.contains(conn)).collect();
        let closes: Vec<_> = fx.close.extract_if(.., |conn| self.plain.contains(conn)).collect();
        self.layer.after_turn(shard, now, fx);
        fx.send.extend(sends);
        fx.close.extend(closes);
    }
}

/// Whether a node that has shown no certificate yet listens there for peers.
fn is_unnamed(shard: &Shard, address: SocketAddr) -> bool {
    let topology = shard.replication().and_then(|replication| replication.topology());
    let mut nodes = topology.into_iter().flat_map(|topology| &topology.nodes);
    nodes.any(|node| node.certified.is_none() && node.peer.contains(&address))
}
