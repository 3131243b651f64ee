//! The HTTP server for operators (the *control lane*), and its limits.
//!
//! ```text
//!   accept ──(connections_max)──► hyper, one task a connection ──(work_max)──► blocking thread
//!             over: the longest     header bytes and seconds,                   asks the source;
//!             silent one is closed  lifetime: connection closed                 panic: 500, counted
//! ```
//!
//! The *source* is the `ControlSource` or `RoleSource` that provides the data for a response. The source is called on
//! tokio's blocking threads, so a panic in it ends only that call's task. Each call holds one of a few semaphore
//! permits. If hanging calls hold all permits, further requests time out, and the server responds to them with 503.
//! Nothing is retried.

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use forebay_ring::accept::Seat;
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{
    ALLOW, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HOST, HeaderValue, ORIGIN,
    X_CONTENT_TYPE_OPTIONS,
};
use hyper::http::uri::Authority;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::runtime::Runtime;
use tokio::sync::Semaphore;

use super::pages::{OfNode, OfRole, Pages, RoleSource};
use super::{ControlSource, exposition};

/// How long a connection must have been silent before the server, at its connection limit, may close it to accept a new
/// one. The time can be short, because a client sends its request as soon as it connects. It must be short, because a
/// health check that waits to be accepted commonly times out after a second.
const PATIENCE_NANOS: u64 = 100_000_000;

/// The address and the limits of the operator HTTP server. The defaults suit every node.
#[derive(Clone, Debug)]
pub struct ControlConfig {
    /// Where to listen; port 0 takes any free one.
    pub listen: SocketAddr,
    /// The CPU core to pin the server's threads to, so that they stay off the cores of pinned shards. With None, the
    /// threads may run on any core.
    pub core: Option<usize>,
    /// The most concurrent connections: enough for a few people and a few scrapers.
    pub connections_max: usize,
    /// The maximum size of a request's line and headers. hyper does not support a limit below 8 KiB.
    pub header_bytes_max: usize,
    /// The most headers in one request.
    pub headers_max: usize,
    /// How long a client may take to send a complete request head, including the wait for a further request.
    pub header_timeout: Duration,
    /// How long the server waits for its data source (a `ControlSource` or a `RoleSource`) to produce a response.
    pub answer_timeout: Duration,
    /// How long a connection may stay open. Closing it is harmless, because metrics scrapers reconnect.
    pub connection_lifetime: Duration,
    /// The most requests that call the server's data source (a `ControlSource` or a `RoleSource`) concurrently.
    pub work_max: usize,
    /// Whether `/heat` and `/overview` show items' keys. Only `forebay dev` on loopback sets this.
    pub shows_keys: bool,
}

impl ControlConfig {
    /// The defaults, listening at `listen`.
    #[must_use]
    pub fn at(listen: SocketAddr) -> ControlConfig {
        ControlConfig {
            listen,
            core: None,
            connections_max: 64,
            header_bytes_max: 16 * 1024,
            headers_max: 64,
            header_timeout: Duration::from_secs(5),
            answer_timeout: Duration::from_secs(5),
            connection_lifetime: Duration::from_secs(60),
            work_max: 4,
            shows_keys: false,
        }
    }
}

/// Why the operator HTTP server could not start.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// Another process already listens at the configured address. Choose another port, or stop the other process.
    #[error(
        "the operator HTTP port cannot listen at {at}: the port is taken; choose another with --http"
    )]
    PortTaken {
        /// The configured address.
        at: SocketAddr,
    },
    /// The address is not usable: not this machine's, or a privileged port.
    #[error("operator HTTP cannot listen at {at}: {source}")]
    Bind {
        /// The configured address.
        at: SocketAddr,
        /// The operating system's error.
        source: io::Error,
    },
    /// The server's threads could not be created, because the system's limit on processes or memory was reached.
    #[error("the control threads cannot start: {0}")]
    Threads(io::Error),
}

/// The operator HTTP server's counters of its own requests and connections.
#[derive(Debug, Default)]
pub struct ControlCounters {
    requests: AtomicU64,
    panics: AtomicU64,
    timeouts: AtomicU64,
    refused: AtomicU64,
}

impl ControlCounters {
    /// The number of HTTP requests whose request line and headers could be parsed.
    #[must_use]
    pub fn requests(&self) -> u64 {
        self.requests.load(Relaxed)
    }

    /// Panics caught in handlers.
    #[must_use]
    pub fn panics(&self) -> u64 {
        self.panics.load(Relaxed)
    }

    /// The number of requests for which the server's data source produced no response in time.
    #[must_use]
    pub fn timeouts(&self) -> u64 {
        self.timeouts.load(Relaxed)
    }

    /// The number of connections that were closed at the connection limit, so that a new connection could be accepted.
    #[must_use]
    pub fn refused(&self) -> u64 {
        self.refused.load(Relaxed)
    }
}

/// A page that needs data from the whole cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterPage {
    /// The HTML of `/overview`.
    Overview,
    /// The text of `/quorums`, which lists the partitions that have no quorum.
    Quorums,
}

/// A function that renders a [`ClusterPage`]. It runs on a thread of the operator HTTP server, and may block for a
/// moment.
pub type Overview = Box<dyn Fn(ClusterPage) -> String + Send + Sync>;

/// A function that checks whether a node's replicas are ready, for `/ready`. If they are not, its error is the reason.
/// The function runs on a thread of the operator HTTP server, and may block for a moment.
pub type Readiness = Box<dyn Fn() -> Result<(), String> + Send + Sync>;

/// A running operator HTTP server. Dropping this value stops the server.
#[derive(Debug)]
pub struct ControlServer {
    runtime: Option<Runtime>,
    local_addr: SocketAddr,
    service: Arc<Service>,
}

impl ControlServer {
    /// Starts the operator HTTP server of a node: binds the address and starts the threads.
    pub fn start(
        config: ControlConfig,
        source: Arc<dyn ControlSource>,
    ) -> Result<ControlServer, ControlError> {
        ControlServer::start_pages(config, Box::new(OfNode(source)))
    }

    /// Starts the operator HTTP server of a router, a MemDS server or a GAC server: binds the address and starts the
    /// threads.
    ///
    /// # Errors
    /// The same as for [`ControlServer::start`].
    pub fn start_role(
        config: ControlConfig,
        source: Arc<dyn RoleSource>,
    ) -> Result<ControlServer, ControlError> {
        ControlServer::start_pages(config, Box::new(OfRole(source)))
    }

    fn start_pages(
        config: ControlConfig,
        pages: Box<dyn Pages>,
    ) -> Result<ControlServer, ControlError> {
        let at = config.listen;
        let listener = bind(at).map_err(|source| match source.kind() {
            io::ErrorKind::AddrInUse => ControlError::PortTaken { at },
            _ => ControlError::Bind { at, source },
        })?;
        let local_addr =
            listener.local_addr().map_err(|source| ControlError::Bind { at, source })?;
        let core = config.core;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .max_blocking_threads(config.work_max)
            .thread_name("control")
            .on_thread_start(move || {
                if let Some(id) = core {
                    // If pinning fails, the thread stays unpinned, which can only cost speed.
                    core_affinity::set_for_current(core_affinity::CoreId { id });
                }
            })
            .enable_all()
            .build()
            .map_err(ControlError::Threads)?;
        let service = Arc::new(Service {
            work: Arc::new(Semaphore::new(config.work_max)),
            counters: Arc::default(),
            overview: OnceLock::new(),
            readiness: OnceLock::new(),
            config,
            pages,
        });
        let listener = {
            let _inside = runtime.enter();
            tokio::net::TcpListener::from_std(listener)
                .map_err(|source| ControlError::Bind { at, source })?
        };
        runtime.spawn(accept(listener, Arc::clone(&service)));
        Ok(ControlServer { runtime: Some(runtime), local_addr, service })
    }

    /// The address at which the server listens.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// See [`ControlConfig::shows_keys`].
    #[must_use]
    pub fn shows_keys(&self) -> bool {
        self.service.config.shows_keys
    }

    /// The server's own counters.
    #[must_use]
    pub fn counters(&self) -> &ControlCounters {
        &self.service.counters
    }

    /// Installs the function that renders `/overview` and `/quorums`. Until this is called, both paths respond
    /// with 404. Only the first call has an effect.
    pub fn show_overview(&self, overview: impl FnOnce() -> Overview) {
        self.service.overview.get_or_init(overview);
    }

    /// Installs the check of a node's replicas that `/ready` runs. Until this is called, a node's `/ready` responds
    /// with 503. Only the first call has an effect.
    pub fn show_readiness(&self, readiness: impl FnOnce() -> Readiness) {
        self.service.readiness.get_or_init(readiness);
    }
}

impl Drop for ControlServer {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            // Do not wait for the blocking threads, because a handler that hangs would keep the process alive. Such a
            // thread ends with the process.
            runtime.shutdown_background();
        }
    }
}

fn bind(at: SocketAddr) -> io::Result<TcpListener> {
    let domain = socket2::Domain::for_address(at);
    let socket = socket2::Socket::new(domain, socket2::Type::STREAM, None)?;
    // Let a restarted server bind the port even while connections of the previous process are still in TIME_WAIT.
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&at.into())?;
    socket.listen(128)?;
    Ok(socket.into())
}

struct Service {
    config: ControlConfig,
    pages: Box<dyn Pages>,
    overview: OnceLock<Overview>,
    readiness: OnceLock<Readiness>,
    work: Arc<Semaphore>,
    counters: Arc<ControlCounters>,
}

impl std::fmt::Debug for Service {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Service").field("counters", &self.counters).finish_non_exhaustive()
    }
}

async fn accept(listener: tokio::net::TcpListener, service: Arc<Service>) {
    let (seats, counters) = (service.config.connections_max, Arc::clone(&service.counters));
    let evicted = move |_| _ = counters.refused.fetch_add(1, Relaxed);
    let serve = move |stream, _, seat: Seat| {
        let service = Arc::clone(&service);
        async move {
            let config = &service.config;
            let mut http = http1::Builder::new();
            http.timer(TokioTimer::new())
                .header_read_timeout(config.header_timeout)
                .max_buf_size(config.header_bytes_max)
                .max_headers(config.headers_max);
            let respond = service_fn(|request| async {
                seat.serve();
                let response = service.respond(request).await;
                seat.progress();
                Ok::<_, Infallible>(response)
            });
            let connection = http.serve_connection(TokioIo::new(stream), respond);
            // Ignore the result. Any error was caused by the client, and hyper has already responded with 4xx where it
            // could.
            let _ = tokio::time::timeout(config.connection_lifetime, connection).await;
        }
    };
    forebay_ring::accept::accept(listener, (seats, PATIENCE_NANOS), || false, evicted, serve).await;
}

const PATHS: &str = "/health   whether the server is serving\n/ready    whether its replicas have caught up too\n\
    /metrics  metrics for Prometheus\n/status   the full \
    status, as JSON\n/heat     a node's load by table and partition in the last second, as JSON\n\
    /overview a node's cluster, for a browser\n/quorums  its partitions without a quorum\n";
const NO_PAGE: &str = "no such page; see /\n";

impl Service {
    async fn respond(self: &Arc<Self>, request: Request<Incoming>) -> Response<Full<Bytes>> {
        self.counters.requests.fetch_add(1, Relaxed);
        // The port's own pages run no script, so only another site's page sends this header.
        if request.headers().contains_key(ORIGIN) {
            return text(StatusCode::FORBIDDEN, "this port serves no requests from web pages\n");
        }
        if request.method() != Method::GET && request.method() != Method::HEAD {
            let mut refusal = text(StatusCode::METHOD_NOT_ALLOWED, "only GET and HEAD\n");
            refusal.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
            return refusal;
        }
        match request.uri().path() {
            "/" => {
                let index = format!("Forebay {}\n\n{PATHS}", self.pages.role());
                typed(StatusCode::OK, TEXT, index.into())
            }
            "/health" => self.ask(Service::health).await,
            "/ready" => self.ask(Service::ready).await,
            "/metrics" => self.ask(Service::metrics).await,
            "/status" => self.ask(Service::status).await,
            // A site whose name resolves to 127.0.0.1 can read these pages without sending an Origin.
            "/heat" | "/overview" if self.config.shows_keys && !names_loopback(&request) => {
                text(StatusCode::FORBIDDEN, "this page shows items' keys; open it at localhost\n")
            }
            "/heat" => self.ask(Service::heat).await,
            "/overview" => self.ask(Service::overview).await,
            "/quorums" => self.ask(Service::quorums).await,
            _ => text(StatusCode::NOT_FOUND, NO_PAGE),
        }
    }

    /// Runs `answer`, which builds a response, on one of tokio's blocking threads, where it may block or panic without
    /// harm. Responds with 500 if `answer` panics, and with 503 if it does not finish in time.
    async fn ask(
        self: &Arc<Self>,
        answer: fn(&Service) -> Response<Full<Bytes>>,
    ) -> Response<Full<Bytes>> {
        let service = Arc::clone(self);
        let work = async {
            let permit = Arc::clone(&self.work).acquire_owned().await;
            let handle = tokio::task::spawn_blocking(move || {
                // The permit moves into the blocking task, and is released only when the task ends. A request that has
                // timed out thus still counts against the limit while it occupies a thread.
                let _permit = permit;
                answer(&service)
            });
            handle.await
        };
        match tokio::time::timeout(self.config.answer_timeout, work).await {
            Ok(Ok(response)) => response,
            Ok(Err(_)) => {
                self.counters.panics.fetch_add(1, Relaxed);
                text(StatusCode::INTERNAL_SERVER_ERROR, "the handler panicked; it was counted\n")
            }
            Err(_) => {
                self.counters.timeouts.fetch_add(1, Relaxed);
                text(StatusCode::SERVICE_UNAVAILABLE, "the status request timed out\n")
            }
        }
    }

    fn health(&self) -> Response<Full<Bytes>> {
        self.pages.health()
    }

    fn ready(&self) -> Response<Full<Bytes>> {
        self.pages.ready(self.readiness.get())
    }

    fn status(&self) -> Response<Full<Bytes>> {
        self.pages.status()
    }

    fn heat(&self) -> Response<Full<Bytes>> {
        self.pages
            .heat(self.config.shows_keys)
            .unwrap_or_else(|| text(StatusCode::NOT_FOUND, NO_PAGE))
    }

    fn quorums(&self) -> Response<Full<Bytes>> {
        match self.overview.get() {
            Some(page) => typed(
                StatusCode::OK,
                "text/plain; charset=utf-8",
                page(ClusterPage::Quorums).into(),
            ),
            None => text(StatusCode::NOT_FOUND, NO_PAGE),
        }
    }

    fn overview(&self) -> Response<Full<Bytes>> {
        let Some(overview) = self.overview.get() else {
            return text(StatusCode::NOT_FOUND, NO_PAGE);
        };
        let mut response = typed(
            StatusCode::OK,
            "text/html; charset=utf-8",
            overview(ClusterPage::Overview).into(),
        );
        // The page shows names and keys that users choose, and that could contain markup. So forbid the browser to run
        // scripts or to load anything.
        let policy = HeaderValue::from_static("default-src 'none'; style-src 'unsafe-inline'");
        response.headers_mut().insert(CONTENT_SECURITY_POLICY, policy);
        response
    }

    fn metrics(&self) -> Response<Full<Bytes>> {
        let encoded = self.pages.metrics(&self.counters).expect("writing to a String cannot fail");
        typed(StatusCode::OK, exposition::CONTENT_TYPE, encoded.into())
    }
}

fn names_loopback(request: &Request<Incoming>) -> bool {
    let host = request.headers().get(HOST).and_then(|it| Authority::try_from(it.as_bytes()).ok());
    host.is_some_and(|it| {
        let address = it.host().trim_matches(['[', ']']).parse::<IpAddr>();
        it.host() == "localhost" || address.is_ok_and(|it| it.is_loopback())
    })
}

pub(super) fn json(code: StatusCode, value: &impl serde::Serialize) -> Response<Full<Bytes>> {
    let mut body = serde_json::to_vec_pretty(value).expect("plain structs serialize");
    body.push(b'\n');
    typed(code, "application/json", body.into())
}

const TEXT: &str = "text/plain; charset=utf-8";

fn text(code: StatusCode, body: &'static str) -> Response<Full<Bytes>> {
    typed(code, TEXT, Bytes::from_static(body.as_bytes()))
}

fn typed(code: StatusCode, content_type: &'static str, body: Bytes) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = code;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}
