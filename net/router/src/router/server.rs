//! A router's configuration and startup. Each thread has its own ring, port and [`Router`].

use std::hash::{BuildHasher, Hasher, RandomState};
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use forebay_core::limits::ROLE_THREADS_MAX;
use forebay_wire::guard::SharedGuard;

use super::api::{ApiPort, ApiShare};
use super::drain::Drain;
use super::http::HELD_BYTES_MAX;
use super::http::access::Access;
use super::http::throttled_calls::ThrottledCalls;
use super::http::worker::Worker;
use super::limit::{FULL, SPARE_CONNECTIONS};
use super::paths::Findings;
use super::requests::REQUEST_BYTES_MAX;
use super::{DevHooks, DynamoDbConfig, Router, RouterContext, RouterMetrics, RouterRole};
use crate::clients::{Kept as _, OUTBOXES_BYTES_MAX};
use crate::frame;
use crate::lane::Wakeup;
use crate::machine::SendBuf;
use crate::ring::RingConfig;
use crate::role::AddressList;
use crate::role::{RoleError, RoleServer, ServerPlan, ThreadPlan};
use crate::tls::{HTTPS_MEMORY_BYTES, TlsFiles, WithTls};

/// A router's configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouterConfig {
    /// Where the first thread listens for clients. Thread n uses this port plus n; with port 0, each takes a free
    /// one.
    pub listen: SocketAddr,
    /// Event loops, one for each core.
    pub threads: u16,
    /// The operator port, for health, metrics and status. None: no such port.
    pub http: Option<SocketAddr>,
    /// The MemDS servers.
    pub memds: Vec<SocketAddr>,
    /// The router's availability zone. Eventually consistent reads prefer a replica in it.
    pub zone: Option<u16>,
    /// The connection limit of each thread.
    pub connections_max: u32,
    /// How long an idle thread watches for events before it sleeps; uses the whole core.
    pub busy_poll: Duration,
    /// For benchmarks: the route cache is cleared at this interval. 0 disables the cache.
    pub forget_routes: Option<Duration>,
    /// For a benchmark's control run: look up only routes that are not cached. Configuration files cannot set it.
    pub asks_on_miss_only: bool,
    /// A node certificate, for TLS with clients, nodes and MemDS servers. None: plaintext.
    pub tls: Option<TlsFiles>,
    /// Decides which cluster the server uses.
    pub guard: SharedGuard,
    /// The DynamoDB API, if it is served.
    pub dynamodb: Option<DynamoDbConfig>,
    /// The id of the node in whose process the router runs.
    pub own_node: Option<[u8; 16]>,
    /// Set in `forebay dev`.
    pub dev: Option<DevHooks>,
}

impl RouterConfig {
    /// The defaults: one thread, and no operator port.
    #[must_use]
    pub fn new(listen: SocketAddr, memds: Vec<SocketAddr>) -> RouterConfig {
        RouterConfig {
            listen,
            threads: 1,
            http: None,
            memds,
            zone: None,
            connections_max: 4096,
            busy_poll: Duration::ZERO,
            forget_routes: None,
            asks_on_miss_only: false,
            tls: None,
            guard: SharedGuard::default(),
            dynamodb: None,
            own_node: None,
            dev: None,
        }
    }

    /// The most memory that clients can make the router hold, in requests, responses and handshakes.
    #[must_use]
    pub fn clients_bytes_max(&self) -> u64 {
        let api_bytes = self.dynamodb.as_ref().map_or(0, |_| HELD_BYTES_MAX);
        let thread_bytes =
            api_bytes + REQUEST_BYTES_MAX + OUTBOXES_BYTES_MAX + <()>::INBOXES_BYTES_MAX;
        let https = self.dynamodb.as_ref().and_then(|api| api.https.as_ref());
        (usize::from(self.threads) * thread_bytes + https.map_or(0, |_| HTTPS_MEMORY_BYTES)) as u64
    }
}

static FAREWELL: LazyLock<SendBuf> = LazyLock::new(|| frame::farewell(FULL));

/// A running router.
pub type RouterServer = RoleServer<RouterRole>;

impl RouterServer {
    /// The revision of each thread's access keys, with which the router's node confirms a revocation.
    #[must_use]
    pub fn access_revisions(&self) -> Vec<Arc<std::sync::atomic::AtomicU64>> {
        self.role().threads.iter().map(|it| Arc::clone(&it.access_revision)).collect()
    }

    /// Starts a router.
    ///
    /// # Errors
    /// The configuration is invalid, or a resource is missing or in use. Nothing is left running.
    pub fn start(config: RouterConfig) -> Result<RouterServer, RoleError> {
        let RouterConfig { listen, threads: count, zone, http, .. } = config;
        let has_ports = listen.port() == 0 || listen.port().checked_add(count.max(1) - 1).is_some();
        if !(1..=ROLE_THREADS_MAX).contains(&count) || !has_ports {
            return Err(RoleError::Threads);
        }
        if config.memds.is_empty() {
            return Err(RoleError::NoMemds);
        }
        let wakeups = (0..count).map(|_| Wakeup::new()).collect::<Result<Vec<_>, _>>();
        let wakeups = wakeups.map_err(RoleError::Thread)?;
        let wakers = wakeups.iter().map(Wakeup::waker).collect();
        let api = config.dynamodb.as_ref().map(|api| ApiPort::open(api, wakers)).transpose()?;
        let ApiPort { endpoint: dynamodb, https, handshaker, shares } = api.unwrap_or_default();
        let mut shares = shares.into_iter();

        let node_id = (u128::from(random()) << 64 | u128::from(random())).to_be_bytes();
        let memds = Arc::new(AddressList::default());
        memds.set(config.memds.clone());
        let drain = Arc::new(Drain::new(config.dynamodb.as_ref().and_then(|api| api.drain)));
        let metrics: Vec<Arc<RouterMetrics>> = (0..count).map(|_| Arc::default()).collect();
        let shared = Shared {
            memds: Arc::clone(&memds),
            drain: Arc::clone(&drain),
            throttled_calls: Arc::default(),
            paths: Arc::default(),
        };
        let thread = |(wakeup, number): (Wakeup, u16)| {
            let context = RouterContext {
                node_id,
                ports: Vec::new(),
                memds: config.memds.clone(),
                zone,
                forget_nanos: config.forget_routes.map(|after| after.as_nanos() as u64),
                asks_on_miss_only: config.asks_on_miss_only,
                random_seed: random(),
                metrics: Arc::clone(&metrics[usize::from(number)]),
            };
            let share = shares.next().unwrap_or_default();
            config.thread(number, wakeup, share, context, shared.clone())
        };
        let threads = wakeups.into_iter().zip(0..).map(thread).collect::<Result<_, _>>()?;
        let plan = ServerPlan { threads, shares_port: false, tls: config.tls, http, handshaker };
        RoleServer::launch(plan, |info| RouterRole {
            info,
            memds,
            dynamodb,
            https,
            guard: config.guard,
            drain,
            paths: shared.paths,
            zone,
            threads: metrics,
        })
    }

    /// The list of MemDS servers, for a thread that resolves their names.
    #[must_use]
    pub fn configured(&self) -> Arc<AddressList> {
        Arc::clone(&self.role().memds)
    }

    /// Replaces the list of MemDS servers.
    pub fn set_memds(&self, addrs: Vec<SocketAddr>) {
        self.role().memds.set(addrs);
        self.wake();
    }

    /// Each thread's metrics.
    #[must_use]
    pub fn metrics(&self) -> &[Arc<RouterMetrics>] {
        &self.role().threads
    }
}

/// What a router's threads have in common.
#[derive(Clone)]
struct Shared {
    memds: Arc<AddressList>,
    drain: Arc<Drain>,
    throttled_calls: Arc<ThrottledCalls>,
    paths: Arc<Findings>,
}

impl RouterConfig {
    fn thread(
        &self,
        number: u16,
        wakeup: Wakeup,
        share: ApiShare,
        context: RouterContext,
        shared: Shared,
    ) -> Result<ThreadPlan<WithTls<Router>>, RoleError> {
        let ApiShare { listeners, role_tls, is_jammed } = share;
        let port = if self.listen.port() == 0 { 0 } else { self.listen.port() + number };
        let (dynamodb, connections_max) = (self.dynamodb.clone(), self.connections_max);
        let (guard, own_node, dev) = (self.guard.clone(), self.own_node, self.dev.clone());
        let spawn = |_| Worker::spawn(format!("bodies-{number}"), wakeup.waker());
        let worker = dynamodb.as_ref().map(spawn).transpose().map_err(RoleError::Thread)?;
        Ok(ThreadPlan {
            name: format!("router-{number}"),
            listen: SocketAddr::new(self.listen.ip(), port),
            ring: RingConfig {
                listeners,
                connections_max: self.connections_max.saturating_add(SPARE_CONNECTIONS),
                busy_poll: self.busy_poll,
                farewell: &FAREWELL,
                ..RingConfig::default()
            },
            wakeup,
            machine: Box::new(move |addrs| {
                let ports = addrs.iter().map(SocketAddr::port).collect();
                let mut machine = Router::new(RouterContext { ports, ..context }).guarded(guard);
                machine.memds_list = shared.memds;
                (machine.http.worker, machine.http.is_jammed) = (worker, is_jammed);
                (machine.http.drain, machine.http.dev) = (shared.drain, dev);
                machine.http.throttled_calls = shared.throttled_calls;
                (machine.paths.findings, machine.paths.own_node) = (shared.paths, own_node);
                machine.limit_connections(connections_max as usize);
                if let Some(config) = &dynamodb {
                    machine.serve_dynamodb(config);
                    machine.paths.probes = number == 0 && !config.is_dev;
                    if config.is_dev {
                        machine.http.access =
                            Some(Access::new(super::api::unix_seconds).in_dev(true));
                    }
                }
                WithTls { machine, role_tls }
            }),
        })
    }
}

fn random() -> u64 {
    RandomState::new().build_hasher().finish()
}
