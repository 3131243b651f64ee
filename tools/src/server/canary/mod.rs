//! Runs a [canary] on a thread of its own, in a node's process or as `forebay canary`.
//!
//! | module | job |
//! |---|---|
//! | [`command`] | `forebay canary` |
//! | `environment` | the endpoints that the configuration gives, and admin commands |
//! | [`dynamodb`] | connections to the DynamoDB API |
//! | `report` | health, status and metrics |

pub(crate) mod command;
pub(crate) mod dynamodb;
mod environment;
mod report;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use forebay_dynamodb::auth::Secret;
use forebay_net::metrics::ShardMetrics;
use forebay_net::operator::RoleSource;
use forebay_services::canary::{self, CanaryOptions};
use tokio::sync::watch;

use crate::common::archive::block_on;
use crate::common::exit::Failure;
use crate::server::background;
use dynamodb::ApiUrl;
use environment::Configured;
use report::Report;

/// The access key that canaries in nodes share.
pub(crate) const KEY_NAME: &str = "forebay-canary";
/// The longest that a shutdown waits for the last report.
const STOP_WAIT: Duration = Duration::from_secs(10);

/// The section `[canary]`, or the same options of `forebay canary`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Targets {
    /// False: the canary only reports its node's counts, and shows the alarms of the others.
    pub(crate) probe: bool,
    /// Routers besides those in the nodes' processes.
    pub(crate) routers: Vec<String>,
    /// DynamoDB endpoints besides those of these routers.
    pub(crate) dynamodb: Vec<ApiUrl>,
}

/// Everything that a canary starts with.
#[derive(Debug)]
pub(crate) struct CanaryConfig {
    pub(crate) targets: Targets,
    /// Any nodes of the cluster. In a node's process, that node.
    pub(crate) nodes: Vec<String>,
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
    report: Arc<Report>,
    stop: watch::Sender<()>,
    /// Disconnects when the thread has ended.
    ended: Receiver<()>,
}

impl Canary {
    /// Starts its thread, which logs in `span`.
    pub(crate) fn start(config: CanaryConfig, span: tracing::Span) -> Result<Canary, Failure> {
        let (probes, zone, _span) = (config.targets.probe, config.zone, span.entered());
        let options = CanaryOptions { probes, zone, spool: config.spool.clone() };
        let canary = canary::Canary::new(options, Arc::new(Configured::new(config)?));
        let report = Arc::new(Report { canary, started: Instant::now(), probes, zone });
        let ((stop, mut stopped), own) = (watch::channel(()), Arc::clone(&report));
        let ended = background::spawn("canary", drop, move || {
            block_on(async {
                own.canary.run(stopped.changed()).await;
                Ok(())
            })
        });
        Ok(Canary { report, stop, ended })
    }

    /// For the operator port.
    pub(crate) fn source(&self) -> Arc<dyn RoleSource> {
        self.report.clone()
    }

    /// Stores or spools the last report, and ends the thread.
    pub(crate) fn stop(self) {
        drop(self.stop);
        let _ = self.ended.recv_timeout(STOP_WAIT);
    }
}
