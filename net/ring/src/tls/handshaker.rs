//! The handshaker: runs TLS handshakes in the control lane, and passes verified connections to the shards.
//!
//! ```text
//!   Port (a shard's) ─ accept ─┐                          ┌─ rejected: counted, and sent the reason
//!                              ├─► handshake, in a seat ──┤
//!   Dial (a link's) ──── dial ─┘   of the port's lobby    └─► Mailbox: the shard's queue and waker
//! ```
//!
//! It has its own threads, so a flood of unauthenticated connections does not slow a shard. Each port has its own
//! [lobby](crate::lobby), so that clients cannot lock out peers. Each handshake's time and bytes are limited, and so is
//! the queue to each shard.
//!
//! While a cluster enables TLS ([`NodeTls::accepts_plain_text`]), both plaintext and TLS are accepted, and the
//! first byte tells them apart. Otherwise a plaintext connection gets a plaintext error in the port's own protocol.
//! A rejected connection stays open briefly, so that the other side can read the reason.
//!
//! A failure of this lane affects only new connections.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use forebay_core::message::peer::{HelloRefusal, HelloRefused};
use forebay_core::message::{ErrorCode, ErrorReply};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tracing::Instrument;

use super::accepted::{accept_handshakes, shake_accepted};
use super::refusals::Log;
use super::{
    NodeTls, RecordError, Records, Refusal, Refusals, Role, ShakeError, TlsError, begins_tls, shake,
};
use crate::accept::Seat;
use crate::frame;
use crate::lane::{Sender, Waker};
use crate::machine::SendBuf;

/// The seats for handshakes, per port and event loop. Each holds a few kilobytes.
pub(super) const HANDSHAKES_MAX: usize = 256;
/// The timeout for a dial and its handshake. It matches the links' own.
const DIAL_MAX: Duration = Duration::from_secs(1);
/// The capacity of the queue of dials.
pub const DIALS_QUEUE: usize = 256;
/// The capacity of a shard's mailbox.
pub const ARRIVALS_QUEUE: usize = 256;
/// How long a rejected connection stays open, so that the other side can read the reason.
const LINGER_MAX: Duration = Duration::from_millis(500);
/// How often rejections are logged.
const LOG_TICK: Duration = Duration::from_secs(1);

/// The threads for the handshakes of so many event loops. They sleep except when many clients connect at once.
pub fn handshake_threads(event_loops: usize) -> usize {
    event_loops.div_ceil(4)
}

/// Whom a port is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortKind {
    /// Clients.
    Native,
    /// The other nodes.
    Peer,
}

/// A port of a shard.
#[derive(Debug)]
pub struct Port {
    pub listener: std::net::TcpListener,
    /// None: all mailboxes get its connections in turn.
    pub shard: Option<usize>,
    pub which: PortKind,
}

/// The queue to a shard, and its waker.
#[derive(Debug)]
pub struct Mailbox {
    pub arrivals: Sender<Arrival>,
    pub waker: Waker,
}

impl Mailbox {
    /// Returns the arrival if the mailbox is full.
    pub(super) fn send(mailbox: &Mutex<Mailbox>, arrival: Arrival) -> Result<(), Arrival> {
        let mut mailbox = mailbox.lock().unwrap_or_else(PoisonError::into_inner);
        let taken = mailbox.arrivals.try_send(arrival).map_err(|full| full.0);
        mailbox.waker.wake();
        taken
    }
}

/// A shard wants to reach a peer.
#[derive(Clone, Copy, Debug)]
pub struct Dial {
    pub shard: usize,
    pub token: u64,
    pub address: SocketAddr,
    /// The peer has no certificate yet.
    pub is_plain: bool,
}

/// A message from the handshaker to a shard.
#[derive(Debug)]
pub enum Arrival {
    Connection(Box<Adopted>),
    DialFailed { token: u64 },
}

/// A connection that is ready for requests, or for the link handshake.
#[derive(Debug)]
pub struct Adopted {
    pub descriptor: OwnedFd,
    /// The listener's index, as the ring would number it.
    pub listener: usize,
    /// The token of the dial that it answers.
    pub dialed: Option<u64>,
    /// None in plain text.
    pub secured: Option<Secured>,
}

impl Adopted {
    /// The other side's address. It cannot be read once the ring has the descriptor.
    pub fn source(&self) -> Option<SocketAddr> {
        socket2::SockRef::from(&self.descriptor).peer_addr().ok()?.as_socket()
    }
}

/// The result of a TLS handshake.
#[derive(Debug)]
pub struct Secured {
    /// The other side's role, according to its certificate; None for another region.
    pub role: Option<Role>,
    /// The name in that certificate.
    pub name: String,
    pub records: Records,
    /// Application data that arrived with the end of the handshake.
    pub early: Vec<u8>,
}

/// What a handshaker needs to start.
#[derive(Debug)]
pub struct HandshakerPlan {
    pub tls: Arc<NodeTls>,
    pub cores: Option<Vec<usize>>,
    pub listeners: Vec<Port>,
    /// By shard.
    pub mailboxes: Vec<Mailbox>,
    pub dials: mpsc::Receiver<Dial>,
}

#[derive(Debug)]
struct Shared {
    tls: Arc<NodeTls>,
    mailboxes: Vec<Mutex<Mailbox>>,
}

/// A running handshaker. Dropping it ends it.
#[derive(Debug)]
pub struct Handshaker {
    runtime: Option<Runtime>,
}

impl Drop for Handshaker {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Handshaker {
    pub fn start(plan: HandshakerPlan) -> Result<Handshaker, TlsError> {
        let mailboxes = plan.mailboxes.into_iter().map(Mutex::new).collect();
        let shared = Arc::new(Shared { tls: plan.tls, mailboxes });
        let loops = shared.mailboxes.len();
        Handshaker::spawn(plan.cores, handshake_threads(loops), || {
            for Port { listener, shard, which } in plan.listeners {
                listener.set_nonblocking(true)?;
                let (shared, refusals) = (Arc::clone(&shared), shared.tls.shared_refusals());
                let accepted = AtomicUsize::new(0);
                tokio::spawn(accept_handshakes(
                    TcpListener::from_std(listener)?,
                    HANDSHAKES_MAX * if shard.is_some() { 1 } else { loops },
                    || false,
                    refusals,
                    move |stream, from, seat| {
                        let shared = Arc::clone(&shared);
                        let shard = shard
                            .unwrap_or_else(|| accepted.fetch_add(1, Ordering::Relaxed) % loops);
                        async move { shared.receive(stream, from, &seat, shard, which).await }
                    },
                ));
            }
            tokio::spawn(log(shared.tls.shared_refusals()).in_current_span());
            tokio::spawn(dial_all(shared, plan.dials));
            Ok(())
        })
    }

    /// Starts the threads, on which the tasks run that `spawn_tasks` spawns.
    pub(super) fn spawn(
        cores: Option<Vec<usize>>,
        threads: usize,
        spawn_tasks: impl FnOnce() -> io::Result<()>,
    ) -> Result<Handshaker, TlsError> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(threads)
            .max_blocking_threads(1)
            .thread_name("handshaker")
            .on_thread_start(move || {
                if let Some(cores) = &cores {
                    // Failure leaves the thread where it is: slower perhaps, never wrong.
                    let _ = crate::ring::confine_to_cores(cores);
                }
            })
            .enable_all()
            .build()
            .map_err(TlsError::Threads)?;
        let inside = runtime.enter();
        spawn_tasks().map_err(TlsError::Threads)?;
        drop(inside);
        Ok(Handshaker { runtime: Some(runtime) })
    }
}

async fn dial_all(shared: Arc<Shared>, mut dials: mpsc::Receiver<Dial>) {
    while let Some(dial) = dials.recv().await {
        let shared = Arc::clone(&shared);
        tokio::spawn(async move { shared.dial(dial).await });
    }
}

pub(super) async fn log(refusals: Arc<Refusals>) {
    let mut log = Log::default();
    loop {
        sleep(LOG_TICK).await;
        for line in log.due(&refusals, Instant::now()) {
            tracing::warn!("{line}");
        }
    }
}

/// The reason under which a failed handshake is counted, if any.
pub(super) fn judge(error: &ShakeError) -> Option<Refusal> {
    match error {
        ShakeError::Records(error) => Some(error.refusal()),
        // A port probe, such as a health check.
        ShakeError::Left { silently: true } => None,
        ShakeError::Left { .. } | ShakeError::Io(_) => Some(Refusal::BrokenOff),
    }
}

impl Shared {
    /// Runs the handshake of an accepted connection.
    async fn receive(
        &self,
        mut stream: TcpStream,
        from: SocketAddr,
        seat: &Seat,
        shard: usize,
        which: PortKind,
    ) {
        let whom = || format!("from {from}");
        if self.tls.accepts_plain_text() {
            let mut first = [0];
            if matches!(stream.peek(&mut first).await, Ok(1)) && !begins_tls(first[0]) {
                return self.hand_over(stream, None, which, shard, None, whom);
            }
        }
        let loaded = self.tls.loaded();
        let config = match which {
            PortKind::Native => &loaded.clients,
            PortKind::Peer => &loaded.peers,
        };
        let mut records = Records::serving(Arc::clone(config));
        let refusals = self.tls.refusals();
        // A chain of certificates may be as long as `records` allows.
        match shake_accepted(&mut stream, &mut records, usize::MAX, seat).await {
            Ok(early) => self.hand_over(stream, Some((records, early)), which, shard, None, whom),
            Err(error) => {
                if let Some(refusal) = judge(&error) {
                    let whom = match which {
                        PortKind::Native => "a client",
                        PortKind::Peer => "a peer",
                    };
                    refusals.count(refusal, || format!("{whom} at {from}: {error}"));
                }
                if let ShakeError::Records(error) = error {
                    tell(&mut stream, &error, which).await;
                }
            }
        }
    }

    /// Connects to a peer for a shard.
    async fn dial(&self, dial: Dial) {
        let Dial { shard, token, address, is_plain } = dial;
        if is_plain && self.tls.accepts_plain_text() {
            return self.dial_in_plain_text(dial).await;
        }
        let mut early = Vec::new();
        let config = Arc::clone(&self.tls.loaded().dialing);
        let dialed = timeout(DIAL_MAX, async {
            let mut stream = TcpStream::connect(address).await?;
            let mut records = Records::dialing(config);
            shake(&mut stream, &mut records, &mut early).await?;
            Ok::<_, ShakeError>((stream, records))
        });
        let refusals = self.tls.refusals();
        match dialed.await {
            Ok(Ok((stream, records))) => {
                let whom = || format!("to {address}");
                let secured = Some((records, early));
                self.hand_over(stream, secured, PortKind::Peer, shard, Some(token), whom);
            }
            // The peer had a certificate, but was restarted without it.
            Ok(Err(
                ShakeError::Records(RecordError::NotTls)
                | ShakeError::Left { .. }
                | ShakeError::Io(_),
            )) if self.tls.accepts_plain_text() => self.dial_in_plain_text(dial).await,
            Ok(Err(error)) => {
                if let ShakeError::Records(records) = &error {
                    refusals.count(records.refusal(), || format!("the peer at {address}: {error}"));
                }
                self.send(shard, Arrival::DialFailed { token });
            }
            // A timeout is not counted here: the node may be down, and the links report that.
            Err(_) => {
                self.send(shard, Arrival::DialFailed { token });
            }
        }
    }

    /// Connects to a peer without a certificate, which is trusted as it was before TLS was enabled.
    async fn dial_in_plain_text(&self, dial: Dial) {
        let Dial { shard, token, address, .. } = dial;
        match timeout(DIAL_MAX, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => {
                let whom = || format!("to {address}");
                self.hand_over(stream, None, PortKind::Peer, shard, Some(token), whom);
            }
            _ => {
                self.send(shard, Arrival::DialFailed { token });
            }
        }
    }

    fn hand_over(
        &self,
        stream: TcpStream,
        secured: Option<(Records, Vec<u8>)>,
        which: PortKind,
        shard: usize,
        dialed: Option<u64>,
        whom: impl Fn() -> String,
    ) {
        let refusals = self.tls.refusals();
        let (listener, roles) = match which {
            PortKind::Native => (0, Role::DIALERS),
            PortKind::Peer => (crate::machine::PEER_LISTENER, Role::PEERS),
        };
        let secured = secured.map(|(records, early)| {
            let (role, name) = records.peer_name(roles).unzip();
            let name = name.or_else(|| records.peer_region()).expect("the verifier looked at it");
            self.tls.note_client(role, &name, &records);
            Secured { role, name, records, early }
        });
        let descriptor = match to_blocking(stream) {
            Ok(descriptor) => descriptor,
            Err(error) => {
                refusals.count(Refusal::BrokenOff, || format!("{}: {error}", whom()));
                if let Some(token) = dialed {
                    self.send(shard, Arrival::DialFailed { token });
                }
                return;
            }
        };
        if secured.is_some() {
            refusals.shaken();
        }
        let adopted = Adopted { descriptor, listener, dialed, secured };
        if !self.send(shard, Arrival::Connection(Box::new(adopted))) {
            refusals.count(Refusal::ShardFull, whom);
        }
    }

    /// Returns false if the shard's mailbox is full. If a dial's result is lost, its link times out.
    fn send(&self, shard: usize, arrival: Arrival) -> bool {
        Mailbox::send(&self.mailboxes[shard], arrival).is_ok()
    }
}

/// The ring needs blocking sockets: it waits for those in the kernel, and gets EAGAIN from others.
pub(super) fn to_blocking(stream: TcpStream) -> io::Result<OwnedFd> {
    crate::ring::set_low_latency(&socket2::SockRef::from(&stream))?;
    let stream = stream.into_std()?;
    stream.set_nonblocking(false)?;
    Ok(stream.into())
}

/// Sends the reason for a rejection, in plaintext if the other side does not use TLS.
async fn tell(stream: &mut TcpStream, error: &RecordError, which: PortKind) {
    let mut out = SendBuf::new();
    match (error, which) {
        (RecordError::NotTls, PortKind::Native) => {
            let reply = ErrorReply {
                code: ErrorCode::InvalidRequest as u16,
                retry_after_micros: 0,
                message: "this port speaks TLS: present a certificate, as in \
                          forebay+tls://HOST:PORT?certificates=DIR",
                item: None,
            };
            frame::append(&mut out, 0, &reply);
        }
        (RecordError::NotTls, PortKind::Peer) => {
            frame::append_peer(&mut out, &HelloRefused::of(HelloRefusal::WrongAuthentication));
        }
        _ => {}
    }
    linger(stream, &out).await;
}

/// Sends the last bytes, and lets the other side read them: a close with unread bytes would send a reset, which can
/// destroy them.
pub(super) async fn linger(stream: &mut TcpStream, last: &[u8]) {
    let linger = async {
        stream.write_all(last).await?;
        stream.shutdown().await?;
        let mut unread = vec![0; 4096];
        while stream.read(&mut unread).await? > 0 {}
        io::Result::Ok(())
    };
    // The other side may never read it.
    let _ = timeout(LINGER_MAX, linger).await;
}
