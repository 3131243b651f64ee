//! The server shell for the stateless roles: router, MemDS and GAC.
//!
//! A role supplies one state machine for each thread, and a [`Role`] that reports its health, status and metrics.
//! [`RoleServer`] does the rest: it starts the threads with their rings, ports and TLS, serves the operator port,
//! reloads certificates, reports a failed thread, and stops.
//!
//! | file | contents |
//! |---|---|
//! | `thread` | one thread: its ring, and the state machine that the ring drives |
//! | `addresses` | the servers that a role starts from |
//! | `poller` | what MemDS and GAC servers share: one of their threads polls every shard |
//! | `sources` | the connections of that thread |
//! | `watch` | the cluster that a thread's state belongs to |

mod addresses;
mod poller;
pub(crate) mod sources;
mod thread;
mod watch;

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::lane::Waker;
use crate::operator::{ControlConfig, ControlError, ControlServer, RoleSource};
use crate::ring::{RingConfig, RingError, listen};
use crate::tls::{Handshaker, NodeTls, RoleTls, TlsError, TlsFiles, TlsPortError};
pub use addresses::AddressList;
use forebay_core::limits::ROLE_THREADS_MAX;
pub(crate) use poller::role_metrics;
pub use poller::{Poller, RoleConfig, RoleMetrics};
use thread::Startup;
pub(crate) use thread::{RoleMachine, ThreadPlan};
pub(crate) use watch::{Change, Watch};

/// Why a router, MemDS or GAC server failed to start, or stopped.
#[derive(Debug, thiserror::Error)]
pub enum RoleError {
    /// A ring or port could not be set up. The error says what to change.
    #[error(transparent)]
    Ring(#[from] RingError),
    /// The operator port could not be opened.
    #[error(transparent)]
    Control(#[from] ControlError),
    /// The certificates cannot be used.
    #[error(transparent)]
    Tls(Box<TlsError>),
    /// A thread could not be started. Check the limits on processes and open files.
    #[error("starting a thread: {0}")]
    Thread(std::io::Error),
    /// Configure 1 to 64 threads, and a first port that leaves a port for each.
    #[error("a router has 1 to {ROLE_THREADS_MAX} threads, at successive ports up to 65535")]
    Threads,
    /// Configure the router's MemDS servers.
    #[error("a router needs the address of at least one MemDS server; two are recommended")]
    NoMemds,
    /// Configure some of the cluster's nodes.
    #[error("a MemDS or GAC server needs the address of at least one node")]
    NoNodes,
    /// A thread exited although the server was not stopped. Restart the server.
    #[error("a server thread exited unexpectedly")]
    Ended,
}

impl From<TlsError> for RoleError {
    fn from(error: TlsError) -> RoleError {
        RoleError::Tls(Box::new(error))
    }
}

impl From<TlsPortError> for RoleError {
    fn from(error: TlsPortError) -> RoleError {
        match error {
            TlsPortError::Port(error) => error.into(),
            TlsPortError::Tls(error) => error.into(),
        }
    }
}

/// Where a router serves the DynamoDB API. It is displayed as the endpoint URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DynamoDbEndpoint {
    /// Where it listens.
    pub addr: SocketAddr,
    /// HTTPS, not plain HTTP.
    pub is_https: bool,
}

impl fmt::Display for DynamoDbEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", if self.is_https { "https" } else { "http" }, self.addr)
    }
}

/// The state of a running role that is visible outside its threads.
pub trait Role: RoleSource {
    /// Whether the role can serve requests.
    fn is_ready(&self) -> bool;

    /// See [`RoleServer::reload_certificates`].
    fn reload_certificates(&self) -> Option<Result<(), TlsError>> {
        self.tls().map(|tls| tls.reload())
    }

    /// See [`RoleServer::drain`].
    fn drain(&self) -> Duration {
        Duration::ZERO
    }

    /// See [`RoleServer::dynamodb_endpoint`].
    fn dynamodb_endpoint(&self) -> Option<DynamoDbEndpoint> {
        None
    }
}

/// What the shell needs to start a server.
pub(crate) struct ServerPlan<M> {
    pub(crate) threads: Vec<ThreadPlan<M>>,
    /// The threads get the connections of the first one's port in turn.
    pub(crate) shares_port: bool,
    /// None: plaintext.
    pub(crate) tls: Option<TlsFiles>,
    /// The operator port, if there is one.
    pub(crate) http: Option<SocketAddr>,
    /// A handshaker for another port of the role, which closes when the server stops.
    pub(crate) handshaker: Option<Handshaker>,
}

/// What the shell knows about a server once all its threads listen.
#[derive(Debug)]
pub(crate) struct ServerInfo {
    pub(crate) started: Instant,
    /// Where each thread listens.
    pub(crate) addrs: Vec<SocketAddr>,
    pub(crate) tls: Option<Arc<NodeTls>>,
}

/// A running server. Dropping it without [`RoleServer::stop`] leaves its threads running.
#[derive(Debug)]
pub struct RoleServer<R> {
    role: Arc<R>,
    addr: SocketAddr,
    threads: Threads,
    control: Option<ControlServer>,
}

impl<R: Role> RoleServer<R> {
    /// Starts the threads and the operator port. After an error, nothing is left running.
    pub(crate) fn launch<M: RoleMachine + 'static>(
        plan: ServerPlan<M>,
        role: impl FnOnce(ServerInfo) -> R,
    ) -> Result<RoleServer<R>, RoleError> {
        let started = Instant::now();
        let tls = plan.tls.as_ref().map(NodeTls::read).transpose()?.map(Arc::new);
        let mut threads = Threads::default();
        threads.handshakers.extend(plan.handshaker);
        let addrs = match threads.start(plan.threads, plan.shares_port, tls.as_ref()) {
            Ok(addrs) => addrs,
            // The result of a thread that exited during startup has the cause.
            Err(error) => return Err(threads.stop().err().unwrap_or(error)),
        };
        let addr = addrs[0];
        let role = Arc::new(role(ServerInfo { started, addrs, tls }));
        let mut server = RoleServer { role, addr, threads, control: None };
        let open = |at| ControlServer::start_role(ControlConfig::at(at), server.source());
        match plan.http.map(open).transpose() {
            Ok(control) => server.control = control,
            Err(error) => {
                let _ = server.stop();
                return Err(error.into());
            }
        }
        Ok(server)
    }

    pub(crate) fn role(&self) -> &R {
        &self.role
    }

    /// Makes every thread run a turn.
    pub(crate) fn wake(&self) {
        self.threads.wake();
    }

    /// Health, status and metrics, for an operator port.
    #[must_use]
    pub fn source(&self) -> Arc<dyn RoleSource> {
        Arc::<R>::clone(&self.role)
    }

    /// Where the first thread listens. A router's clients learn the other threads' ports from it.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// The address of the operator port, if there is one.
    #[must_use]
    pub fn http_addr(&self) -> Option<SocketAddr> {
        self.control.as_ref().map(ControlServer::local_addr)
    }

    /// Where the server serves the DynamoDB API, if it does.
    #[must_use]
    pub fn dynamodb_endpoint(&self) -> Option<DynamoDbEndpoint> {
        self.role.dynamodb_endpoint()
    }

    /// Whether the server can serve requests.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.role.is_ready()
    }

    /// Reloads the certificates for new connections, or returns None if the server has no certificates. A
    /// certificate that fails to load stays as it was.
    #[must_use]
    pub fn reload_certificates(&self) -> Option<Result<(), TlsError>> {
        self.role.reload_certificates()
    }

    /// The error of a thread that has exited, if one has.
    pub fn failure(&mut self) -> Option<RoleError> {
        let exited = self.threads.joins.iter().position(JoinHandle::is_finished)?;
        Some(join(self.threads.joins.remove(exited)).err().unwrap_or(RoleError::Ended))
    }

    /// Begins to send clients away, and returns how long to wait before [`RoleServer::stop`].
    #[must_use]
    pub fn drain(&self) -> Duration {
        self.role.drain()
    }

    /// Finishes the requests in flight, for a few seconds at most, and stops.
    ///
    /// # Errors
    /// A thread had failed, and [`RoleServer::failure`] has not reported that.
    pub fn stop(mut self) -> Result<(), RoleError> {
        self.threads.stop()
    }
}

/// A server's threads, and the handshakers that pass them TLS connections.
#[derive(Debug, Default)]
struct Threads {
    joins: Vec<JoinHandle<Result<(), RoleError>>>,
    wakers: Vec<Waker>,
    stop: Arc<AtomicBool>,
    handshakers: Vec<Handshaker>,
}

impl Threads {
    /// Starts the threads, and returns their addresses. No thread serves until all of them listen.
    fn start<M: RoleMachine + 'static>(
        &mut self,
        plans: Vec<ThreadPlan<M>>,
        shares_port: bool,
        tls: Option<&Arc<NodeTls>>,
    ) -> Result<Vec<SocketAddr>, RoleError> {
        let mut tls_ports = Vec::new().into_iter();
        if let Some(tls) = tls {
            let ports = plans.iter().map(|plan| (plan.listen, plan.wakeup.waker()));
            let (handshaker, opened) = RoleTls::open(tls, ports.collect(), shares_port)?;
            self.handshakers.push(handshaker);
            tls_ports = opened.into_iter();
        } else if shares_port {
            let RingConfig { backlog, bind_retry, .. } = RingConfig::default();
            let socket = listen(plans[0].listen, backlog, bind_retry)?;
            let addr = socket.local_addr().map_err(RoleError::Thread)?;
            let wakers = plans.iter().map(|plan| plan.wakeup.waker()).collect();
            let (handshaker, shares) = RoleTls::share_plain(socket, 0, wakers)?;
            self.handshakers.push(handshaker);
            tls_ports = std::iter::repeat(addr).zip(shares).collect::<Vec<_>>().into_iter();
        }
        let (mut own_addrs, mut all_addrs) = (Vec::new(), Vec::new());
        for plan in plans {
            let ((listens, own_addr), (send_all, all_listen)) = (channel(), channel());
            let stop = Arc::clone(&self.stop);
            let startup = Startup { tls_port: tls_ports.next(), stop, listens, all_listen };
            self.wakers.push(plan.wakeup.waker());
            let builder = std::thread::Builder::new().name(plan.name.clone());
            self.joins.push(builder.spawn(|| plan.run(startup)).map_err(RoleError::Thread)?);
            own_addrs.push(own_addr);
            all_addrs.push(send_all);
        }
        let addrs = own_addrs.iter().map(|addr| addr.recv().map_err(|_| RoleError::Ended));
        let addrs = addrs.collect::<Result<Vec<_>, _>>()?;
        for thread in all_addrs {
            // A thread that has exited meanwhile reports its error when it is joined.
            let _ = thread.send(addrs.clone());
        }
        Ok(addrs)
    }

    fn wake(&self) {
        self.wakers.iter().for_each(Waker::wake);
    }

    /// Joins every thread, and returns the first error.
    fn stop(&mut self) -> Result<(), RoleError> {
        // Closes the TLS ports, so that no new connection arrives.
        self.handshakers.clear();
        self.stop.store(true, Ordering::Release);
        self.wake();
        let results: Vec<_> = self.joins.drain(..).map(join).collect();
        results.into_iter().collect()
    }
}

fn join(thread: JoinHandle<Result<(), RoleError>>) -> Result<(), RoleError> {
    thread.join().unwrap_or(Err(RoleError::Ended))
}
