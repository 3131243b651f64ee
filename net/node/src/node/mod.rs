//! A node: starts and stops the shard threads, one per core, and the control lane.
//!
//! ```text
//!   start ─┬─► thread "shard-0": ring, listener ─► recovery ─► Shard driven by the ring ─┐
//!          ├─► thread "shard-1": …                      ▲ mail through bounded queues ────┤
//!          └─► control threads: health, metrics, status │ eventfd wakes the ring          │
//!   stop  ───────────────────────────────────────────────────────────────────────────────►┘
//! ```
//!
//! Each shard thread creates its own ring, because a ring is bound to its thread. It recovers its store with
//! blocking I/O before the ring runs: no request can be served until then, so asynchronous I/O would gain nothing.
//! A panic on a shard aborts the process, because its state can no longer be trusted, and the WAL has every
//! acknowledged write.

mod clock_file;
pub mod config;
pub mod cores;

mod directory_watch;
mod driveless;
pub mod hardware;
mod io_watch;
mod maintenance;
pub mod memlock;
pub mod plan;
mod rights_file;
pub mod salvage;
mod shard_thread;
mod shard_tls;
mod standalone;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use forebay_core::identity::Guard;
use forebay_core::ids::ShardId;
use forebay_core::plural::counted;
pub use forebay_ring::log_span::{label, log_span};
use forebay_storage::directory::{DataDirectory, DirectoryError};
use forebay_storage::maintenance::VerifierError;
use forebay_storage::store::OpenError;
use forebay_wire::guard::SharedGuard;

use crate::cluster::standalone_identity;
use crate::lane::{Receiver, Sender, Waker, Wakeup, channel as lane};
use crate::metrics::ShardMetrics;
use crate::operator::outages::{self, Outage};
use crate::operator::{
    ControlConfig, ControlError, ControlServer, NodeSource, RoleSource, boottime_nanos,
};
use crate::replication::state_transfer::CopyBudget;
use crate::replication::{ClusterSettings, FileSettings, Joined, Topology, TopologyNode};
use crate::ring::{RingConfig, RingError, listen};
use crate::shard::{METRIC_NAMES, ShardMessage, Unreadable};
use crate::tls::{
    Arrival, Dial, HANDSHAKES_MAX, Handshaker, HandshakerPlan, Mailbox, NodeTls, Port, PortKind,
    TlsError,
};
use config::{ClusterPlace, NodeConfig};
use shard_thread::{Hello, Ports, Secure, ShardPlan};

/// The capacity of the queue from one shard to another. Further messages wait at the sender.
const MESSAGES_QUEUE: usize = 1024;
/// A shard that has not opened its files and its port by then is stuck.
const START_MAX: Duration = Duration::from_secs(30);
/// How long a failed start waits for the other shards' threads when one is stuck.
const END_MAX: Duration = Duration::from_secs(2);

/// Why a node failed to start, or stopped.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// A ring or port could not be set up. The error says what to change.
    #[error(transparent)]
    Ring(#[from] RingError),
    /// A file of the data directory could not be opened.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// A shard's data could not be recovered.
    #[error("shard {shard}: {source}")]
    Open {
        /// Which shard.
        shard: ShardId,
        /// Why.
        source: OpenError,
    },
    /// The operator port could not be opened.
    #[error(transparent)]
    Control(#[from] ControlError),
    /// The certificates cannot be used, or the handshake threads could not be started.
    #[error(transparent)]
    Tls(Box<TlsError>),
    /// The maintenance lane could not open the WAL.
    #[error(transparent)]
    Maintenance(#[from] VerifierError),
    /// The node's copy of the certificates' rights cannot be read.
    #[error("{}: {source}; copy this file from another node, or delete it, and the node fetches it again", path.display())]
    Rights {
        /// The file.
        path: std::path::PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// A thread could not be started. Check the limits on processes and memory.
    #[error("starting a thread: {0}")]
    Thread(std::io::Error),
    /// A shard cannot read what it recovered, and serves nothing.
    #[error("shard {shard}: {source}")]
    Unreadable {
        /// Which shard.
        shard: ShardId,
        /// What it cannot read.
        source: Unreadable,
    },
    /// A shard's thread is blocked, because the device or file system does not respond. All threads that could exit
    /// have exited. Exit the process to end the rest.
    #[error(
        "a shard did not open its files and port within {} s; the files of {} stay \
         locked until this process exits; check the device and the kernel log, then restart the node", START_MAX.as_secs(), counted(threads, "blocked thread"))]
    Stuck {
        /// The number of threads that were still running.
        threads: usize,
    },
    /// A disk write failed, and the shard has stopped serving. Check the device, and restart the node.
    #[error("shard {shard} stopped serving: {reason}")]
    ShardFailed {
        /// Which shard.
        shard: ShardId,
        /// Why.
        reason: String,
    },
}

impl From<TlsError> for NodeError {
    fn from(error: TlsError) -> NodeError {
        NodeError::Tls(Box::new(error))
    }
}

#[derive(Debug)]
struct ShardHandle {
    thread: Option<JoinHandle<Result<(), NodeError>>>,
    native: SocketAddr,
    peer: Option<SocketAddr>,
    metrics: Arc<ShardMetrics>,
    waker: Waker,
    /// The queue from the node to the shard.
    told: Sender<ShardMessage>,
}

/// A running node. Dropping it without [`Node::stop`] leaves its threads running.
#[derive(Debug)]
pub struct Node {
    shards: Vec<ShardHandle>,
    stop: Arc<AtomicBool>,
    control: Option<ControlServer>,
    roles: Arc<Mutex<Vec<Arc<dyn RoleSource>>>>,
    tls: Option<Arc<NodeTls>>,
    /// Runs the TLS handshakes of clients and peers.
    handshaker: Option<Handshaker>,
    directory: Arc<DataDirectory>,
    /// Delivers an error if the data directory disappears.
    gone: mpsc::Receiver<DirectoryError>,
    cluster: Option<ClusterPlace>,
    guard: SharedGuard,
    advertise_port: Option<u16>,
    is_held: bool,
    /// Its name in the node list.
    name: Arc<Mutex<Option<String>>>,
    /// Those of the last node list.
    settings: Arc<Mutex<ClusterSettings>>,
    /// Changes to the cluster's list of nodes, as the shards learn of them.
    joins: mpsc::Receiver<Joined>,
}

impl Node {
    /// Starts every shard of `directory`, and the control lane. Recovery continues in the background; the shards'
    /// phases show its progress.
    ///
    /// # Errors
    /// A resource is missing or in use, and the error says what to change. Nothing is left running, except after
    /// [`NodeError::Stuck`].
    pub fn start(config: &NodeConfig, directory: DataDirectory) -> Result<Node, NodeError> {
        let count = usize::from(directory.geometry().shards);
        let cores = cores::plan(config, count).ok();
        let policy = rights_file::read(&directory)?;
        let tls = config.tls.as_ref().map(NodeTls::read).transpose()?.map(Arc::new);
        if let Some(tls) = &tls {
            tls.accept_plain_text(config.accept_plain_text);
        }
        let mut secured = match &tls {
            Some(tls) => Some(open_tls_ports(config, tls, count)?),
            None => None,
        };
        let stop = Arc::new(AtomicBool::new(false));
        let wakeups: Vec<Wakeup> = (0..count)
            .map(|_| Wakeup::new())
            .collect::<Result<_, _>>()
            .map_err(NodeError::Thread)?;
        let wakers: Vec<Waker> = wakeups.iter().map(Wakeup::waker).collect();
        let (mut outgoing, mut incoming) = mail_routes(count);
        let (hello, hellos) = channel();
        let (joined, joins) = channel();
        let (misses, gone) = channel();
        let directory = Arc::new(directory);
        let mut guard = Guard::of_node();
        if config.cluster.is_none() {
            guard.set_own(standalone_identity(directory.node_id().to_be_bytes()));
        }
        let mut node = Node {
            shards: Vec::new(),
            stop,
            control: None,
            roles: Arc::default(),
            settings: Arc::default(),
            tls,
            handshaker: None,
            directory,
            gone,
            cluster: config.cluster,
            guard: SharedGuard::new(guard),
            advertise_port: config.advertise_port,
            is_held: false,
            name: Arc::default(),
            joins,
        };
        let unopened = Arc::new(standalone::Unopened::new(count));
        let copy_budget = CopyBudget::new(config.rebuild_bytes_per_second, count);
        let siblings = crate::shard::Siblings::default();
        let mut go = Vec::new();
        for (index, wakeup) in wakeups.into_iter().enumerate() {
            let (told, hears) = lane(MESSAGES_QUEUE);
            incoming[index].push(hears);
            let shard = ShardId(index as u16);
            let metrics = Arc::new(ShardMetrics::new(shard, METRIC_NAMES));
            let (ports, ports_known) = channel();
            go.push(ports);
            let (files, is_driveless) = driveless::open_files(&node.directory, shard, &metrics)?;
            let plan = ShardPlan {
                shard,
                config: config.clone(),
                shards: count,
                log_path: node.directory.shard_path(shard).join("log"),
                files,
                is_driveless,
                copy_budget: copy_budget.clone(),
                node_id: node.directory.node_id(),
                log_id: node.directory.log_id(),
                // The writer of a directory of format 1 may have written beyond the limit in its marks.
                log_has_reach: !node.directory.version().is_first() || node.directory.was_created(),
                geometry: node.directory.geometry(),
                directory: Arc::clone(&node.directory),
                unopened: Arc::clone(&unopened),
                guard: node.guard.clone(),
                policy: Arc::clone(&policy),
                siblings: siblings.clone(),
                core: cores.as_ref().map(|cores| cores[index]),
                listen: match &secured {
                    Some(_) => Vec::new(),
                    None => listen_addrs(config, shard),
                },
                outgoing: std::mem::take(&mut outgoing[index]),
                incoming: std::mem::take(&mut incoming[index]),
                wakers: wakers.clone(),
                stop: Arc::clone(&node.stop),
                metrics: Arc::clone(&metrics),
                hello: Some(hello.clone()),
                ports_known,
                joined: joined.clone(),
                tls: secured.as_mut().and_then(|secured| secured.shards.pop_front()),
                certified: node.tls.as_ref().map(|tls| tls.name().to_owned()),
            };
            let thread = std::thread::Builder::new()
                .name(format!("shard-{shard}"))
                .spawn(move || shard_thread::run(plan, wakeup))
                .map_err(NodeError::Thread)?;
            node.shards.push(ShardHandle {
                thread: Some(thread),
                native: config.native,
                peer: None,
                metrics,
                waker: wakers[index].clone(),
                told,
            });
        }
        drop(hello);
        directory_watch::watch(&node.directory, &node.metrics(), &misses)?;
        let deadline = Instant::now() + START_MAX;
        for _ in 0..count {
            let left = deadline.saturating_duration_since(Instant::now());
            match hellos.recv_timeout(left) {
                Ok(Hello { shard, native, peer }) => {
                    let shard = &mut node.shards[usize::from(shard.0)];
                    let told = |bound| {
                        config
                            .cluster
                            .map_or(bound, |place| place.told(shard.metrics.shard(), bound))
                    };
                    (shard.native, shard.peer) = (native, peer.map(told));
                }
                Err(RecvTimeoutError::Timeout) => {
                    drop(go);
                    return Err(NodeError::Stuck { threads: node.abandon(END_MAX) });
                }
                // A thread exited before it reported its ports. Its result has the cause.
                Err(RecvTimeoutError::Disconnected) => {
                    drop(go);
                    let ended = NodeError::Stuck { threads: 0 };
                    return Err(node.first_error().unwrap_or(ended));
                }
            }
        }
        log_span(node.shards[0].native).in_scope(|| {
            io_watch::watch(Arc::downgrade(&node.directory), node.metrics(), node.shard_dirs())
        })?;
        let ports = Ports {
            native: node.advertised().map(|at| at.port()).collect(),
            peer: node.shards.iter().filter_map(|shard| shard.peer).collect(),
        };
        for ports_known in go {
            // A shard that has exited meanwhile reports its error when it is joined.
            let _ = ports_known.send(ports.clone());
        }
        let core = cores.and_then(|cores| cores.last().copied());
        if let Some(TlsPorts { listeners, mailboxes, dials, .. }) = secured
            && let Some(tls) = node.tls.clone()
        {
            let mailboxes = mailboxes.into_iter().zip(&wakers);
            let mailbox =
                |(arrivals, waker): (_, &Waker)| Mailbox { arrivals, waker: waker.clone() };
            let mailboxes = mailboxes.map(mailbox).collect();
            let _span = log_span(node.shards[0].native).entered();
            let cores = cores::spare(config, count);
            match Handshaker::start(HandshakerPlan { tls, cores, listeners, mailboxes, dials }) {
                Ok(handshaker) => node.handshaker = Some(handshaker),
                Err(error) => {
                    let _ = node.stop();
                    return Err(error.into());
                }
            }
        }
        if let Some(listen) = config.http {
            let shows_keys = config.http_shows_keys && listen.ip().is_loopback();
            let server = ControlConfig { core, shows_keys, ..ControlConfig::at(listen) };
            match ControlServer::start(server, node.source(config)) {
                Ok(control) => node.control = Some(control),
                Err(error) => {
                    let _ = node.stop();
                    return Err(error.into());
                }
            }
        }
        if let Some(http) = node.http_addr() {
            node.shards.iter().for_each(|it| _ = it.metrics.http_addr.set(http));
        }
        Ok(node)
    }

    fn source(&self, config: &NodeConfig) -> Arc<NodeSource> {
        Arc::new(NodeSource {
            node_id: format!("{:032x}", self.directory.node_id()),
            data_dir: self.directory.path().display().to_string(),
            name: Arc::clone(&self.name),
            shard_dirs: self.shard_dirs(),
            durable_mode: match forebay_storage::portable::is_used() {
                true => "portable".to_owned(),
                false => config.durable_mode.name().to_owned(),
            },
            pinned: cores::plan(config, self.shards.len()).is_ok(),
            started: Instant::now(),
            tls: self.tls.clone(),
            roles: Arc::clone(&self.roles),
            shards: self
                .shards
                .iter()
                .map(|shard| (shard.native, Arc::clone(&shard.metrics)))
                .collect(),
        })
    }

    /// Where the shards listen, in order.
    #[must_use]
    pub fn native_addrs(&self) -> Vec<SocketAddr> {
        self.shards.iter().map(|shard| shard.native).collect()
    }

    /// Where clients reach the shards, in order.
    fn advertised(&self) -> impl Iterator<Item = SocketAddr> {
        self.shards.iter().zip(0..).map(|(shard, number)| {
            let mapped = self.advertise_port.map(|first| first.saturating_add(number));
            SocketAddr::new(shard.native.ip(), mapped.unwrap_or(shard.native.port()))
        })
    }

    /// This node's entry for the cluster's list of nodes. None on a standalone node.
    #[must_use]
    pub fn topology_node(&self) -> Option<TopologyNode> {
        Some(TopologyNode {
            node_id: self.directory.node_id().to_be_bytes(),
            az: self.cluster?.az,
            certified: self.tls.as_ref().map(|tls| tls.name().to_owned()),
            native: self.advertised().collect(),
            peer: self.shards.iter().map(|shard| shard.peer).collect::<Option<_>>()?,
            struck_out: None,
            first_az: None,
            location: Default::default(),
            resize: Default::default(),
            moves: 0,
        })
    }

    /// The next update of this node's cluster: it was added to one, or the list of nodes changed. The caller must
    /// persist the list, and pass it to [`Node::set_topology`] now and at every start.
    #[must_use]
    pub fn take_joined(&self) -> Option<Joined> {
        self.joins.try_recv().ok()
    }

    /// Gives every shard the cluster's list of nodes. With `bootstrap`, the cluster is new, and its first three
    /// nodes create the system group. The data directory is marked first, if the active cluster version requires
    /// that.
    ///
    /// # Errors
    /// The directory belongs to another cluster, or could not be marked. No shard has received the list.
    pub fn set_topology(
        &mut self,
        topology: &Arc<Topology>,
        bootstrap: bool,
    ) -> Result<(), NodeError> {
        let cluster = u128::from_be_bytes(topology.cluster_id);
        self.directory.set_mark(topology.version, Some(cluster))?;
        self.guard.with(|it| it.set_own(topology.identity()));
        let own = topology.member(&self.directory.node_id().to_be_bytes());
        *self.name.lock().unwrap_or_else(PoisonError::into_inner) = own.map(TopologyNode::name);
        *self.settings.lock().unwrap_or_else(PoisonError::into_inner) = topology.settings.clone();
        if let Some(tls) = self.tls.as_ref().filter(|_| topology.secured) {
            tls.accept_plain_text(false);
        }
        for shard in &mut self.shards {
            let topology = Arc::clone(topology);
            // A shard that does not drain its queue has exited, and reports its error when it is joined.
            let _ = shard.told.try_send(ShardMessage::Topology { topology, bootstrap });
            shard.waker.wake();
        }
        Ok(())
    }

    /// Suspends or resumes the dialing of peers, as the node's [locator](crate::locator) decides.
    pub fn hold(&mut self, is_held: bool) {
        if std::mem::replace(&mut self.is_held, is_held) != is_held {
            for shard in &mut self.shards {
                let _ = shard.told.try_send(ShardMessage::Hold(is_held));
                shard.waker.wake();
            }
        }
    }

    /// Tells the shards that a lease alone proves nothing any more. A full queue drops the message, so repeat the call.
    pub fn distrust_clock(&mut self) {
        for shard in &mut self.shards {
            let _ = shard.told.try_send(ShardMessage::ClockMayStop);
            shard.waker.wake();
        }
    }

    /// The cluster settings, which stay current for threads beside the shards.
    #[must_use]
    pub fn cluster_settings(&self) -> Arc<Mutex<ClusterSettings>> {
        Arc::clone(&self.settings)
    }

    /// Changes what the node reports about its file. The shards keep the values that they use.
    pub fn report_file(&mut self, file: &Arc<FileSettings>) {
        for shard in &mut self.shards {
            let _ = shard.told.try_send(ShardMessage::File(Arc::clone(file)));
            shard.waker.wake();
        }
    }

    /// Shows the roles that run in the same process on the node's operator port.
    pub fn show_roles(&self, roles: Vec<Arc<dyn RoleSource>>) {
        let api = Vec::from_iter(roles.iter().flat_map(|role| role.api_latencies()));
        if let Some(first) = self.shards.first().filter(|_| !api.is_empty()) {
            first.metrics.timings.api.get_or_init(|| api);
        }
        self.roles.lock().unwrap_or_else(PoisonError::into_inner).extend(roles);
    }

    /// The roles that it shows.
    #[must_use]
    pub fn roles(&self) -> Vec<Arc<dyn RoleSource>> {
        self.roles.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The operator port, if there is one.
    #[must_use]
    pub fn control(&self) -> Option<&ControlServer> {
        self.control.as_ref()
    }

    /// The address of the operator port, if there is one.
    #[must_use]
    pub fn http_addr(&self) -> Option<SocketAddr> {
        self.control.as_ref().map(ControlServer::local_addr)
    }

    /// The shards' metrics, in order.
    #[must_use]
    pub fn metrics(&self) -> Vec<Arc<ShardMetrics>> {
        self.shards.iter().map(|shard| Arc::clone(&shard.metrics)).collect()
    }

    /// The kinds of request that this running node currently rejects, with the causes.
    #[must_use]
    pub fn outages(&self) -> Vec<Outage> {
        let shards: Vec<&ShardMetrics> = self.shards.iter().map(|shard| &*shard.metrics).collect();
        outages::of(&shards, &self.shard_dirs(), boottime_nanos(), SystemTime::now())
    }

    fn shard_dirs(&self) -> Vec<String> {
        self.directory
            .shards()
            .map(|shard| self.directory.drive_path(shard).display().to_string())
            .collect()
    }

    /// The guard for the roles and services in the node's process, which admits only the node's cluster.
    #[must_use]
    pub fn guard(&self) -> &SharedGuard {
        &self.guard
    }

    /// Its data directory.
    #[must_use]
    pub fn directory(&self) -> &Arc<DataDirectory> {
        &self.directory
    }

    /// Whether its data directory was created at this start.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.directory.was_created()
    }

    /// When the node's certificate expires, in seconds since 1970. None without TLS.
    #[must_use]
    pub fn certificate_ends_at(&self) -> Option<u64> {
        self.tls.as_ref()?.ends_at()
    }

    /// Reloads the certificates for new connections, or returns None without TLS. An error names the faulty file,
    /// and leaves the old certificates in use.
    #[must_use]
    pub fn reload_certificates(&self) -> Option<Result<(), TlsError>> {
        self.tls.as_ref().map(|tls| tls.reload())
    }

    /// The error of a shard that has exited, or [`DirectoryError::Gone`]. After the latter, exit the process at
    /// once: [`Node::stop`] would acknowledge writes in flight.
    pub fn failure(&mut self) -> Option<NodeError> {
        if let Ok(gone) = self.gone.try_recv() {
            return Some(gone.into());
        }
        let ended = |shard: &ShardHandle| shard.thread.as_ref().is_some_and(|t| t.is_finished());
        let index = self.shards.iter().position(ended)?;
        let thread = self.shards[index].thread.take().expect("just seen");
        let shard = ShardId(index as u16);
        match join(thread) {
            Err(error) => Some(error),
            Ok(()) => Some(NodeError::ShardFailed { shard, reason: "it ended".to_owned() }),
        }
    }

    /// Announces a graceful shutdown to every shard. The node keeps serving. Call [`Node::stop`] once the shards'
    /// metrics show that their groups can continue without it.
    pub fn leave(&mut self) {
        for shard in &mut self.shards {
            let _ = shard.told.try_send(ShardMessage::Leave);
            shard.waker.wake();
        }
    }

    /// Stops every shard cleanly: it rejects new requests, responds to the accepted ones, and writes a final
    /// checkpoint. Returns when all threads have exited.
    ///
    /// # Errors
    /// The error of the first shard that failed.
    pub fn stop(mut self) -> Result<(), NodeError> {
        match self.first_error() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Tells all threads to stop, and returns how many still run after `patience`. It does not join them, because a
    /// stuck thread may never exit.
    fn abandon(&mut self, patience: Duration) -> usize {
        self.stop.store(true, Ordering::Release);
        for shard in &self.shards {
            shard.waker.wake();
        }
        still_running(self.shards.iter().filter_map(|shard| shard.thread.as_ref()), patience)
    }

    /// Stops and joins all threads, and returns the first error.
    fn first_error(&mut self) -> Option<NodeError> {
        self.stop.store(true, Ordering::Release);
        for shard in &self.shards {
            shard.waker.wake();
        }
        let mut first = None;
        for shard in &mut self.shards {
            let result = shard.thread.take().map_or(Ok(()), join);
            first = first.or(result.err());
        }
        self.control = None;
        self.handshaker = None;
        first
    }
}

/// Threads that have not ended after `patience`.
fn still_running<'a, T: 'a>(
    threads: impl Iterator<Item = &'a JoinHandle<T>> + Clone,
    patience: Duration,
) -> usize {
    let deadline = Instant::now() + patience;
    loop {
        let running = threads.clone().filter(|thread| !thread.is_finished()).count();
        if running == 0 || Instant::now() >= deadline {
            return running;
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn join(thread: JoinHandle<Result<(), NodeError>>) -> Result<(), NodeError> {
    thread.join().unwrap_or_else(|_| unreachable!("a panic on a shard aborts the process"))
}

/// Where a shard listens: for clients, and in a cluster for peers.
fn listen_addrs(config: &NodeConfig, shard: ShardId) -> Vec<SocketAddr> {
    let peer = config.cluster.map(|cluster| cluster.peer_addr(shard.0));
    std::iter::once(config.native_addr(shard.0)).chain(peer).collect()
}

/// The ports of a node that uses TLS, and the queues between its handshaker and its shards.
struct TlsPorts {
    listeners: Vec<Port>,
    mailboxes: Vec<Sender<Arrival>>,
    dials: tokio::sync::mpsc::Receiver<Dial>,
    shards: VecDeque<Secure>,
}

fn open_tls_ports(
    config: &NodeConfig,
    tls: &Arc<NodeTls>,
    count: usize,
) -> Result<TlsPorts, NodeError> {
    let (dial, dials) = tokio::sync::mpsc::channel(HANDSHAKES_MAX);
    let (mut listeners, mut mailboxes, mut shards) = (Vec::new(), Vec::new(), VecDeque::new());
    for shard in 0..count {
        let mut addresses = Vec::new();
        for (which, at) in [PortKind::Native, PortKind::Peer]
            .into_iter()
            .zip(listen_addrs(config, ShardId(shard as u16)))
        {
            let RingConfig { backlog, bind_retry, .. } = RingConfig::default();
            let listener = listen(at, backlog, bind_retry)?;
            addresses.push(listener.local_addr().map_err(NodeError::Thread)?);
            listeners.push(Port { listener, shard: Some(shard), which });
        }
        let (mailbox, arrivals) = lane(HANDSHAKES_MAX);
        mailboxes.push(mailbox);
        shards.push_back(Secure {
            tls: Arc::clone(tls),
            arrivals,
            dials: dial.clone(),
            native: addresses[0],
            peer: addresses.get(1).copied(),
        });
    }
    Ok(TlsPorts { listeners, mailboxes, dials, shards })
}

type Outgoing = Vec<Option<Sender<ShardMessage>>>;
type Incoming = Vec<Receiver<ShardMessage>>;

/// A queue from every shard to every other.
fn mail_routes(count: usize) -> (Vec<Outgoing>, Vec<Incoming>) {
    let mut incoming: Vec<Incoming> = (0..count).map(|_| Vec::new()).collect();
    let routes_from = |from: usize, incoming: &mut [Incoming]| {
        let route = |(to, queue): (usize, &mut Incoming)| {
            (from != to).then(|| {
                let (sender, receiver) = lane(MESSAGES_QUEUE);
                queue.push(receiver);
                sender
            })
        };
        incoming.iter_mut().enumerate().map(route).collect()
    };
    let outgoing = (0..count).map(|from| routes_from(from, &mut incoming)).collect();
    (outgoing, incoming)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_that_can_end_are_waited_for_and_those_that_cannot_are_counted() {
        let (keep, kept) = channel::<()>();
        let threads = [
            std::thread::spawn(|| std::thread::sleep(Duration::from_millis(30))),
            std::thread::spawn(move || assert!(kept.recv().is_err(), "nothing is sent")),
        ];
        assert_eq!(still_running(threads.iter(), Duration::from_millis(300)), 1);
        assert!(threads[0].is_finished());
        drop(keep);
        assert_eq!(still_running(threads.iter(), Duration::from_secs(10)), 0);
        let said = NodeError::Stuck { threads: 1 }.to_string();
        assert!(said.contains("1 blocked thread") && said.contains("this process"), "{said}");
    }
}
