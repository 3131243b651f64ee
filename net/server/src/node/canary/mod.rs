//! Runs a [canary] on a thread of its own, in a node's process or as `forebay canary`.
//!
//! | module | job |
//! |---|---|
//! | [`process`] | `forebay canary` |
//! | `environment` | the endpoints that the configuration gives, and admin commands |
//! | `dynamodb` | connections to the DynamoDB API |
//! | `report` | health, status and metrics |

mod dynamodb;
mod environment;
pub mod process;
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

use crate::archive::block_on;
use crate::config::canary::Targets;
use crate::exit::Failure;
use crate::node::background;
use environment::Configured;
use report::Report;

/// The access key that canaries in nodes share.
pub const KEY_NAME: &str = "forebay-canary";
/// What is wrong with a node's certificate that was made without `--host`, if it serves HTTPS.
pub const NO_HOST: &str = "the certificate names no host, so AWS clients reject it: `forebay certs DIR NAME --renew --host HOST`";
/// The longest that a shutdown waits for the last report.
const STOP_WAIT: Duration = Duration::from_secs(10);

/// Everything that a canary starts with.
#[derive(Debug)]
pub struct CanaryConfig {
    pub targets: Targets,
    /// Any nodes of the cluster. In a node's process, that node.
    pub nodes: Vec<String>,
    pub zone: Option<u16>,
    /// The file for the reports that the cluster cannot store yet.
    pub spool: PathBuf,
    /// The cluster's CA, which HTTPS endpoints may use besides the system's.
    pub authority: Option<PathBuf>,
    /// None: the canary creates a key of its own, which takes a node's certificate.
    pub access_key: Option<(String, Secret)>,
    pub host: Option<Host>,
}

/// The node in whose process a canary runs.
#[derive(Debug)]
pub struct Host {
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
