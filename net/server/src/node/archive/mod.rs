//! Each node's *archiver*: the threads that run the [archive library](forebay_archive), off the shards' cores and as a
//! client of the node's shards. No request waits for them.
//!
//! ```text
//!   system group's leader ◄── poll, report ── "archive" ─┬─ starts ─► "archive-pump"     the partitions that it leads
//!     (location, settings, deletions)                    └─ starts ─► "archive-verify"   only on that leader's node
//! ```
//!
//! | module | job |
//! |---|---|
//! | `follow` | follows the archive that the cluster stores, whatever the node's own configuration says |
//! | `workers` | starts those threads, "archive-restore" and "archive-check" on every node, and "archive-jobs" for backups, exports and imports on the leader's |
//! | `access_keys` | archives the access keys, on the thread of maintenance |
//! | `definitions` | keeps a copy of the tables' definitions, with or without an archive |
//! | `audit` | uploads the audit log, on "archive-jobs" |
//! | `directory` | makes sure that all nodes see the same directory, on "archive-mount" |
//! | `report` | health, status and metrics |

mod access_keys;
mod audit;
mod definitions;
mod directory;
mod follow;
mod report;
mod workers;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use forebay_net::admin::ArchiverReport;
use forebay_net::node::config::NodeConfig;
use forebay_net::node::{Node, log_span};

use crate::address::local;
use crate::config::archive::ArchiveConfig;
use crate::exit::Failure;
use crate::node::background;
use crate::node::lifecycle::Running;
use follow::Follower;
use report::Report;

const START_WAIT: Duration = Duration::from_secs(10);
/// The longest that a clean shutdown waits for the archive.
const STOP_WAIT: Duration = Duration::from_secs(7);

/// The archivers of a process's nodes; the default is for a process without nodes.
#[derive(Default)]
pub(crate) struct Archivers {
    /// With the configuration of the first node.
    config: Option<(ArchiveConfig, NodeConfig)>,
    is_needed: bool,
    /// By the address of the node's first shard.
    running: BTreeMap<SocketAddr, Archiver>,
}

struct Archiver {
    report: Arc<Report>,
    span: tracing::Span,
    /// The node's operator port has the report.
    is_shown: bool,
    /// Dropping it makes the thread flush and end.
    stop: Sender<()>,
    /// Disconnects when the thread has ended.
    ended: Receiver<()>,
}

impl Archivers {
    pub(crate) fn new(config: ArchiveConfig, node: &NodeConfig) -> Archivers {
        let is_needed = config.settings.is_some();
        Archivers { config: Some((config, node.clone())), is_needed, running: BTreeMap::new() }
    }

    /// Gives each running node an archiver. It is cheap to call often.
    pub(crate) fn step(&mut self, server: &dyn Running) {
        let Some((config, node_config)) = &mut self.config else { return };
        let is_wanted =
            |_: &mut _| server.metrics().iter().any(|shard| shard.archive_wanted.get() > 0);
        if let Some(settings) = config.on_demand.take_if(is_wanted) {
            (config.settings, self.is_needed) = (Some(settings), true);
        }
        // A process with all nodes sees whether there is an archive. Any other has to ask.
        self.is_needed |= node_config.cluster.is_some() && !server.is_dev()
            || !node_config.encryption.keys.is_empty()
            || server.metrics().iter().any(|shard| shard.archive_configured.get() > 0);
        if !self.is_needed {
            return;
        }
        let nodes = server.nodes();
        self.running.retain(|at, _| nodes.iter().any(|node| node.native_addrs()[0] == *at));
        for node in nodes {
            let start = || Archiver::start(config.clone(), node_config, node);
            let archiver = self.running.entry(node.native_addrs()[0]).or_insert_with(start);
            archiver.span.in_scope(|| archiver.report.look_for_hang(Instant::now()));
            if !archiver.is_shown && archiver.report.is_active() {
                node.show_roles(vec![archiver.report.clone()]);
                archiver.is_shown = true;
            }
        }
    }

    /// Waits a moment for `dev` to store its archive, so that a test's first request finds it.
    pub(crate) fn await_archive(&mut self, server: &dyn Running) {
        let deadline = Instant::now() + START_WAIT;
        let is_stored = || server.metrics().iter().any(|shard| shard.archive_configured.get() > 0);
        self.step(server);
        let is_coming = self.config.as_ref().is_some_and(|(config, _)| config.settings.is_some());
        while server.is_dev() && is_coming && !is_stored() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Archives the writes so far, while the nodes still serve. What it leaves stays in the feeds.
    pub(crate) fn stop(self) {
        let deadline = Instant::now() + STOP_WAIT;
        let stop = |Archiver { report, stop, ended, .. }| {
            drop(stop);
            report.is_active().then_some(ended)
        };
        for ended in self.running.into_values().filter_map(stop).collect::<Vec<_>>() {
            let _ = ended.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        }
    }
}

impl Archiver {
    fn start(config: ArchiveConfig, node_config: &NodeConfig, node: &Node) -> Archiver {
        let natives = node.native_addrs();
        let (report, (stop, stopped)) = (Arc::<Report>::default(), channel());
        let mut follower = Follower::new(
            config,
            natives.iter().copied().map(local).collect(),
            definitions::Keeper::new(node),
            ArchiverReport {
                directory_id: node.directory().directory_id(),
                accepts_copy: node_config.accept_copy,
                encryption: node_config.encryption.report(),
                ..ArchiverReport::default()
            },
            node_config.encryption.keys.clone(),
            node.cluster_settings(),
            Arc::clone(&report),
        );
        let span = log_span(natives[0]);
        let _entered = span.clone().entered();
        let ended = spawn("archive", &report, move || {
            follower.run(&stopped);
            Ok(())
        });
        Archiver { report, span, is_shown: false, stop, ended }
    }
}

/// [`background::spawn`], with a failure as a problem in the report.
fn spawn(
    name: &'static str,
    report: &Arc<Report>,
    work: impl FnMut() -> Result<(), Failure> + Send + 'static,
) -> Receiver<()> {
    let report = Arc::clone(report);
    background::spawn(name, move |problem| report.set_problem(name, problem), work)
}
