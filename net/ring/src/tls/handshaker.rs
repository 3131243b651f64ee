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
use forebay_core::message::{ErrorCause, ErrorCode, ErrorReply};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tracing::Instrument;

use super::accepted::{Shaken, accept_handshakes, shake_accepted};
use super::refusals::Log;
use super::{
    NodeTls, RecordError, Records, Refusals, Role, ShakeError, TlsError, TlsRefusal, begins_tls,
    shake,
};
use crate::accept::Seat;
use crate::frame;
use crate::lane::{Receiver, Sender, Waker, channel};
use crate::link::LinkSettings;
use crate::lobby::PATIENCE_NANOS;
use crate::machine::SendBuf;

/// The connections that one event loop may have at each stage: among the dials, in a port's seats, and in its mailbox.
/// Each holds a few kilobytes.
pub const HANDSHAKES_MAX: usize = 256;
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
    /// Returns the mailbox, and the event loop's end of it.
    pub(super) fn new(waker: Waker) -> (Mailbox, Receiver<Arrival>) {
        let (arrivals, received) = channel(HANDSHAKES_MAX);
        (Mailbox { arrivals, waker }, received)
    }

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
        let mut first = [0];
        let is_plain = self.tls.accepts_plain_text()
            && matches!(stream.peek(&mut first).await, Ok(1))
            && !begins_tls(first[0]);
        let mut secured = None;
        if !is_plain {
            let loaded = self.tls.loaded();
            let (config, whom) = match which {
                PortKind::Native => (&loaded.clients, "a client"),
                PortKind::Peer => (&loaded.peers, "a peer"),
            };
            // A chain of certificates may be as long as the records allow.
            match shake_accepted(&mut stream, Arc::clone(config), usize::MAX, seat).await {
                Ok(shaken) => secured = Some(shaken),
                Err(error) => {
                    if let (PortKind::Peer, ShakeError::Records(records)) = (which, &error) {
                        self.tls.refusals().note_of_peer(records.refusal());
                    }
                    let (whom, hint) = (format!("{whom} at {from}"), tls_required(which));
                    return reject(stream, &error, self.tls.refusals(), &whom, &hint).await;
                }
            }
        }
        self.hand_over(stream, secured, which, shard, None, || format!("from {from}"));
    }

    /// Connects to a peer for a shard, and tells the shard if that fails.
    async fn dial(&self, Dial { shard, token, address, is_plain }: Dial) {
        let is_passed = self.connect(address, is_plain).await.is_some_and(|(stream, secured)| {
            let whom = || format!("to {address}");
            self.hand_over(stream, secured, PortKind::Peer, shard, Some(token), whom)
        });
        if !is_passed {
            // If this is lost too, the link times out.
            let _ = Mailbox::send(&self.mailboxes[shard], Arrival::DialFailed { token });
        }
    }

    /// A timeout is not counted here: the node may be down, and the links report that.
    async fn connect(&self, to: SocketAddr, is_plain: bool) -> Option<(TcpStream, Option<Shaken>)> {
        let dial_max = Duration::from_nanos(LinkSettings::DEFAULT.dial_nanos_max);
        if !(is_plain && self.tls.accepts_plain_text()) {
            let config = Arc::clone(&self.tls.loaded().dialing);
            let dialed = timeout(dial_max, async {
                let mut stream = TcpStream::connect(to).await?;
                let (mut records, mut early) = (Records::dialing(config), Vec::new());
                shake(&mut stream, &mut records, &mut early).await?;
                Ok::<_, ShakeError>((stream, Some((records, early))))
            });
            match dialed.await.ok()? {
                Ok(connected) => return Some(connected),
                // The peer had a certificate, but was restarted without it.
                Err(
                    ShakeError::Records(RecordError::NotTls)
                    | ShakeError::Left { .. }
                    | ShakeError::Io(_),
                ) if self.tls.accepts_plain_text() => {}
                Err(ref error @ ShakeError::Records(ref records)) => {
                    let words = || format!("the peer at {to}: {error}");
                    self.tls.refusals().count(records.refusal(), words);
                    self.tls.refusals().note_of_peer(records.refusal());
                    return None;
                }
                Err(_) => return None,
            }
        }
        // A peer without a certificate is trusted as it was before TLS was enabled.
        Some((timeout(dial_max, TcpStream::connect(to)).await.ok()?.ok()?, None))
    }

    /// Passes a connection to its shard. Returns false, and counts the reason, if that fails.
    fn hand_over(
        &self,
        stream: TcpStream,
        secured: Option<Shaken>,
        which: PortKind,
        shard: usize,
        dialed: Option<u64>,
        whom: impl Fn() -> String,
    ) -> bool {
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
                refusals.count(TlsRefusal::BrokenOff, || format!("{}: {error}", whom()));
                return false;
            }
        };
        if secured.is_some() {
            refusals.shaken();
        }
        let adopted = Adopted { descriptor, listener, dialed, secured };
        let sent = Mailbox::send(&self.mailboxes[shard], Arrival::Connection(Box::new(adopted)));
        sent.inspect_err(|_| refusals.count(TlsRefusal::ShardFull, whom)).is_ok()
    }
}

/// The ring needs blocking sockets: it waits for those in the kernel, and gets EAGAIN from others.
pub(super) fn to_blocking(stream: TcpStream) -> io::Result<OwnedFd> {
    crate::ring::set_low_latency(&socket2::SockRef::from(&stream))?;
    let stream = stream.into_std()?;
    stream.set_nonblocking(false)?;
    Ok(stream.into())
}

/// What a plaintext connection is told, in the port's own protocol.
fn tls_required(which: PortKind) -> SendBuf {
    let mut out = SendBuf::new();
    match which {
        PortKind::Native => {
            let reply = ErrorReply {
                code: ErrorCode::InvalidRequest as u16,
                retry_after_micros: 0,
                message: "this port speaks TLS: present a certificate, as in \
                          forebay+tls://HOST:PORT?certificates=DIR",
                item: None,
            };
            frame::append_error(&mut out, 0, (&reply, ErrorCause::TlsRequired.into()));
        }
        PortKind::Peer => {
            frame::append_peer(&mut out, &HelloRefused::of(HelloRefusal::WrongAuthentication));
        }
    }
    out
}

/// Counts a failed handshake, and closes its connection. A client that does not use TLS gets the `plain_reply`.
pub(super) async fn reject(
    mut stream: TcpStream,
    error: &ShakeError,
    refusals: &Refusals,
    whom: &str,
    plain_reply: &[u8],
) {
    let words = || format!("{whom}: {error}");
    match error {
        ShakeError::Records(error) => refusals.count(error.refusal(), words),
        // A port probe, such as a health check.
        ShakeError::Left { silently: true } => return,
        ShakeError::Left { .. } | ShakeError::Io(_) => refusals.count(TlsRefusal::BrokenOff, words),
    }
    // A close with unread bytes would send a reset, which can destroy the reason before the other side has read it.
    let linger = async {
        if matches!(error, ShakeError::Records(RecordError::NotTls)) {
            stream.write_all(plain_reply).await?;
        }
        stream.shutdown().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    // Within the lobby's patience, so that an eviction does not count this connection again.
    let _ = timeout(Duration::from_nanos(PATIENCE_NANOS / 2), linger).await;
}
