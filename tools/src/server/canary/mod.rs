//! The canary: a client that never stops using the cluster, and reports what it sees.
//!
//! ```text
//!   every 5 s   discovery ──► nodes, endpoints, the canary's table
//!   every 1 s   probes, and the node's own counts ──► journal, alarms
//!   every 5 s   journal ──► history, or the spool        history ──► tables' alarms, other canaries' alarms
//! ```
//!
//! It runs on one thread of its own, in a node's process or as `forebay canary` ([`command`]). The three loops do not
//! wait for each other, so probes keep their rate during an outage.

pub(crate) mod command;
mod discovery;
pub(crate) mod dynamodb;
mod leaders;
mod probe;
mod reports;
mod state;

pub(crate) use discovery::KEY_NAME;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use forebay_dynamodb::auth::Secret;
use forebay_net::client::availability::{Journal, lock, unix_seconds};
use forebay_net::control::RoleSource;
use forebay_net::metrics::ShardMetrics;
use tokio::sync::oneshot;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use crate::common::exit::{Exit, Failure};
use discovery::Discovery;
use dynamodb::ApiUrl;
use reports::Reports;
use state::State;

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(5);
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// How long a canary that stops tries to store its last report, before it spools it.
const LAST_REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The section `[canary]`, or the same options of `forebay canary`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Targets {
    /// False: the canary only reports its node's counts, and shows the alarms of the others.
    pub(crate) probe: bool,
    /// Routers besides those in the nodes' processes.
    pub(crate) routers: Vec<SocketAddr>,
    /// DynamoDB endpoints besides those of these routers.
    pub(crate) dynamodb: Vec<ApiUrl>,
}

/// Everything that a canary starts with.
#[derive(Debug)]
pub(crate) struct CanaryConfig {
    pub(crate) targets: Targets,
    /// Any nodes of the cluster. In a node's process, that node.
    pub(crate) nodes: Vec<SocketAddr>,
    pub(crate) zone: Option<u16>,
    /// The file for the reports that the cluster cannot store yet.
    pub(crate) spool: PathBuf,
    /// The cluster's CA, which HTTPS endpoints may use besides the system's.
    pub(crate) authority: Option<PathBuf>,
    /// None: the canary creates a key of its own, which takes a node's certificate.
    pub(crate) access_key: Option<(String, Secret)>,
    pub(crate) host: Option<Host>,
}

/// The node in whose process a canary runs.
#[derive(Debug)]
pub(crate) struct Host {
    pub(crate) shards: Vec<Arc<ShardMetrics>>,
    pub(crate) router: Option<(Port, Arc<dyn RoleSource>)>,
    /// The DynamoDB API, and whether it uses HTTPS with the node's certificate.
    pub(crate) api: Option<(Port, bool)>,
}

/// A port of the canary's node, which the other nodes may have too.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Port {
    /// At this distance from each node's first client port.
    Shared { distance: i32 },
    /// Only at this address.
    Private(SocketAddr),
}

/// A running canary.
pub(crate) struct Canary {
    shared: Arc<Shared>,
    stop: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

/// What the loops share with each other and with the operator port.
#[derive(Debug)]
struct Shared {
    config: CanaryConfig,
    started: Instant,
    journal: Mutex<Journal>,
    state: Mutex<State>,
}

impl Canary {
    /// Starts its thread, which logs in `span`.
    pub(crate) fn start(config: CanaryConfig, span: tracing::Span) -> Result<Canary, Failure> {
        let cannot = |error| Failure::new(Exit::Other, format!("cannot start the canary: {error}"));
        let discovery = Discovery::new(&config)?;
        let journal = Mutex::new(Journal::new(config.zone, reports::read_spool(&config.spool)));
        let state = Mutex::new(State::new(config.zone, unix_seconds()));
        let shared = Arc::new(Shared { config, started: Instant::now(), journal, state });
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.thread_name("canary-io").enable_all().build().map_err(cannot)?;
        let ((stop, stopped), own) = (oneshot::channel(), Arc::clone(&shared));
        let thread = std::thread::Builder::new().name("canary".into()).spawn(move || {
            let _span = span.entered();
            runtime.block_on(run(&own, discovery, stopped));
            // A request to an unreachable node must not delay the stop.
            runtime.shutdown_background();
        });
        Ok(Canary { shared, stop, thread: thread.map_err(cannot)? })
    }

    /// For the operator port.
    pub(crate) fn source(&self) -> Arc<dyn RoleSource> {
        self.shared.clone()
    }

    /// Stores or spools the last report, and ends the thread.
    pub(crate) fn stop(self) {
        drop(self.stop);
        // The panic hook has logged a panic.
        let _ = self.thread.join();
    }
}

async fn run(shared: &Arc<Shared>, mut discovery: Discovery, stopped: oneshot::Receiver<()>) {
    let mut reports = Reports::default();
    let discover = async {
        loop {
            let is_complete = discovery.refresh(shared).await;
            sleep(if is_complete { DISCOVERY_INTERVAL } else { PROBE_INTERVAL }).await;
        }
    };
    let probe = async {
        let mut ticks = interval(PROBE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        for round in 0.. {
            ticks.tick().await;
            probe::start_round(shared, round);
            shared.collect_host_counts(unix_seconds());
            shared.evaluate_alarms(unix_seconds());
        }
    };
    let report = async {
        loop {
            sleep(REPORT_INTERVAL).await;
            let is_stored = reports.store(shared).await;
            reports.spool(shared, is_stored).await;
            reports.read(shared).await;
        }
    };
    tokio::select! {
        _ = stopped => {}
        _ = async { tokio::join!(discover, probe, report) } => {}
    }
    shared.collect_host_counts(unix_seconds());
    if !lock(&shared.state).alarms.firing().is_empty() {
        lock(&shared.journal).set_alarms(unix_seconds(), &[]);
    }
    let is_stored = timeout(LAST_REPORT_TIMEOUT, reports.store(shared)).await;
    reports.spool(shared, is_stored.unwrap_or(false)).await;
}
