//! A server's lifecycle, from its configuration to a clean shutdown.
//!
//! ```text
//!   validate ─► preflight ─► open the data directory ─► start ─► recovery ─► "ready …" ─► signal ─► stop
//! ```
//!
//! The ready line is the only output on standard output. The log and progress go to standard error,
//! through [`crate::logging`]. A second stop signal exits immediately.

use std::io::IsTerminal;
use std::net::SocketAddr;
use std::panic::resume_unwind;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

use forebay_core::plural::counted;
use forebay_core::size::ByteSize;
use forebay_net::metrics::{ShardMetrics, ShardPhase};
use forebay_net::node::config::NodeConfig;
use forebay_net::node::{Node, cores, log_span};
use forebay_net::replication::{ClusterSettings, FileSettings, Topology};
use forebay_net::ring;
use forebay_router::router::DynamoDbEndpoint;
use forebay_services::host;
use forebay_storage::directory::DataDirectory;

use crate::admin_client::{reload_node_certificate, use_node_certificate};
use crate::config::archive::ArchiveConfig;
use crate::config::edits::LoadedFile;
use crate::exit::{Exit, Failure};
use crate::logging::{Bar, announce};
use crate::node::archive::Archivers;
use crate::node::shutdown::GracefulShutdown;
use crate::node::stop_watchdog::{self, Heartbeat};
use crate::node::systemd::ServiceManager;
use crate::node::table_services::TableServices;
use crate::node::warnings::Warnings;
use crate::node::{background, directory_check, overview, preflight, readiness};
use crate::signals::{HANGUP, USER_1, USER_2, listen_for_signals};

/// A started server, as the main loop sees it.
pub trait Running {
    /// Where the first shard of each node listens.
    fn native_addrs(&self) -> Vec<SocketAddr> {
        self.nodes().into_iter().filter_map(|node| node.native_addrs().first().copied()).collect()
    }
    /// Where the nodes' operator HTTP listens.
    fn http_addrs(&self) -> Vec<SocketAddr> {
        self.nodes().into_iter().filter_map(Node::http_addr).collect()
    }
    /// Where the first thread of each router listens.
    fn router_addrs(&self) -> Vec<SocketAddr> {
        Vec::new()
    }
    /// Where the DynamoDB API is served.
    fn dynamodb_endpoint(&self) -> Option<DynamoDbEndpoint> {
        None
    }
    /// Whether this is `forebay dev`.
    fn is_dev(&self) -> bool {
        false
    }
    /// Called once, after the ready line.
    fn on_ready(&self) {}
    /// The metrics of all shards, in order.
    fn metrics(&self) -> Vec<Arc<ShardMetrics>> {
        self.nodes().into_iter().flat_map(Node::metrics).collect()
    }
    /// The nodes that run; a separate role has none.
    fn nodes(&self) -> Vec<&Node> {
        Vec::new()
    }
    /// The cluster's list of nodes, if this is one node of a cluster.
    fn topology(&self) -> Option<&Topology> {
        None
    }
    /// When the first certificate that is not a node's own expires, in seconds since 1970.
    fn role_certificate_ends_at(&self) -> Option<u64> {
        None
    }
    /// Whether everything is serving.
    fn is_ready(&mut self) -> bool {
        self.metrics().iter().all(|shard| shard.phase() == ShardPhase::Serving)
    }
    /// Does periodic work outside the shards.
    fn step(&mut self) -> Result<(), Failure> {
        Ok(())
    }
    /// Reloads the certificates; None if there are none.
    fn reload(&mut self) -> Option<Result<(), Failure>> {
        None
    }
    /// Takes the cluster settings in the node's file, which SIGHUP has read again.
    fn report_file(&mut self, _file: FileSettings) {}
    /// Handles SIGUSR1 (`first`) or SIGUSR2, and returns a log message; None if the server does not
    /// handle them.
    fn user_signal(&mut self, _first: bool) -> Option<String> {
        None
    }
    /// Makes a router fail its health check, and returns how long it must go on serving.
    fn drain(&self) -> Duration {
        Duration::ZERO
    }
    /// Begins a graceful shutdown, and returns the longest wait; None if the server can stop at
    /// once.
    fn leave(&mut self) -> Option<Duration> {
        None
    }
    /// The reason, once a shard has ended by itself.
    fn failure(&mut self) -> Option<Failure>;
    /// Stops every shard in order and waits for them.
    fn stop(self: Box<Self>) -> Result<(), Failure>;
}

/// Where a server's signals come from, and where its ready line goes.
pub struct Supervisor {
    pub signals: Receiver<&'static str>,
    pub announce: Box<dyn Fn(String) + Send>,
    /// The server's configuration file, if it has one.
    pub file: Option<LoadedFile>,
}

impl Supervisor {
    /// For the only server of a process.
    pub fn of_process() -> Result<Supervisor, Failure> {
        Ok(Supervisor { signals: listen_for_signals()?, announce: Box::new(announce), file: None })
    }
}

/// Runs a node until a signal or a failure. `start` gets the locked directory and returns at once; recovery shows in
/// the metrics.
pub fn run_node(
    config: NodeConfig,
    archive: ArchiveConfig,
    Supervisor { signals, announce, file }: Supervisor,
    start: impl FnOnce(NodeConfig, DataDirectory) -> Result<Box<dyn Running>, Failure>,
) -> Result<(), Failure> {
    preflight::check(std::slice::from_ref(&config))?;
    super::cluster_node::check_split_brain(&config)?;
    let (config, directory) = open_all(vec![config])?.remove(0);
    // Only the shards leave these cores.
    if let Some(spare) = cores::spare(&config, directory.geometry().shards.into()) {
        ring::confine_process(&spare)?;
    }
    let (archivers, services) = (Archivers::new(archive, &config), TableServices::new(&config));
    let (tls, wait_seconds) = (config.tls.clone(), config.stop_wait_seconds);
    let running = start(config, directory)?;
    tls.iter().try_for_each(use_node_certificate)?;
    let heartbeat = Arc::default();
    let signals = stop_watchdog::start(signals, &heartbeat, running.metrics(), wait_seconds)?;
    serve(running, archivers, services, &signals, &heartbeat, file, announce)
}

/// Runs what `start` makes of several nodes' directories, until a signal or a failure.
pub fn run_nodes(
    configs: Vec<NodeConfig>,
    archive: ArchiveConfig,
    Supervisor { signals, announce, file }: Supervisor,
    start: impl FnOnce(Vec<(NodeConfig, DataDirectory)>) -> Result<Box<dyn Running>, Failure>,
) -> Result<(), Failure> {
    preflight::check(&configs)?;
    let (archivers, services) =
        (Archivers::new(archive, &configs[0]), TableServices::new(&configs[0]));
    let tls = configs.first().and_then(|config| config.tls.clone());
    let running = start(open_all(configs)?)?;
    tls.iter().try_for_each(use_node_certificate)?;
    serve(running, archivers, services, &signals, &Heartbeat::default(), file, announce)
}

/// Runs a router, MemDS or GAC server, until a signal or a failure.
pub(crate) fn run_role(
    file: Option<LoadedFile>,
    start: impl FnOnce() -> Result<Box<dyn Running>, Failure>,
) -> Result<(), Failure> {
    let signals = listen_for_signals()?;
    let (archivers, services) = (Archivers::default(), TableServices::default());
    serve(start()?, archivers, services, &signals, &Heartbeat::default(), file, announce)
}

/// Opens or creates the nodes' directories, all at once.
fn open_all(configs: Vec<NodeConfig>) -> Result<Vec<(NodeConfig, DataDirectory)>, Failure> {
    let bar = Bar::new("preparing the WAL");
    let opened = std::thread::scope(|scope| {
        // All have the same size, so the first one's progress stands for all.
        let bars = std::iter::once(Some(&bar)).chain(std::iter::repeat(None));
        let threads = configs
            .into_iter()
            .zip(bars)
            .map(|(config, bar)| scope.spawn(move || open(config, bar)));
        let threads: Vec<_> = threads.collect();
        let join = |thread: ScopedJoinHandle<'_, _>| {
            thread.join().unwrap_or_else(|panic| resume_unwind(panic))
        };
        threads.into_iter().map(join).collect::<Result<Vec<_>, Failure>>()
    })?;
    drop(bar);
    let data_dirs = opened.iter().flat_map(|(config, _)| config.data_dirs()).collect();
    host::limit(host::Resources { data_dirs, ..preflight::job_resources(&opened[0].0) });
    for (verb, is_new) in [("created", true), ("opening", false)] {
        let directories = opened.iter().map(|(_, directory)| directory);
        let directories: Vec<_> = directories.filter(|it| it.was_created() == is_new).collect();
        if let Some(first) = directories.first() {
            let paths: Vec<_> =
                directories.iter().map(|it| it.path().display().to_string()).collect();
            tracing::info!(
                "{verb} {} with {}",
                paths.join(", "),
                counted(first.geometry().shards, "shard")
            );
        }
    }
    Ok(opened)
}

fn open(config: NodeConfig, bar: Option<&Bar>) -> Result<(NodeConfig, DataDirectory), Failure> {
    config.validate()?;
    let directory = super::cluster_node::open_directory(&config, &mut |progress| {
        bar.iter().for_each(|bar| bar.set(progress.done_bytes, progress.total_bytes))
    })?;
    directory_check::check(&config, &directory)?;
    let shards = directory.geometry().shards;
    let mut config = NodeConfig { shards: Some(shards), ..config };
    // The node's own files are read from the first directory, which must be one that has the current ones.
    let is_newest =
        |path: &&mut PathBuf| path.canonicalize().is_ok_and(|it| it == directory.path());
    if let Some(newest) = config.more_data_dirs.iter_mut().find(is_newest) {
        std::mem::swap(&mut config.data_dir, newest);
    }
    // Again: the directory may have more shards than its caller knew.
    config.validate()?;
    Ok((config, directory))
}

/// Waits until the node serves, announces it, waits for the end.
fn serve(
    mut running: Box<dyn Running>,
    mut archivers: Archivers,
    mut services: TableServices,
    signals: &Receiver<&'static str>,
    heartbeat: &Heartbeat,
    file: Option<LoadedFile>,
    announce: impl Fn(String),
) -> Result<(), Failure> {
    let _span = match running.native_addrs()[..] {
        [native] => Some(log_span(native).entered()),
        _ => None,
    };
    let terminal = Terminal::look();
    let mut recovering = Some(ReplayProgress::new());
    let mut warnings = Warnings::new(!running.is_dev());
    let mut jobs = background::Publisher::default();
    let mut access = super::access_upkeep::AccessUpkeep::default();
    let mut shutdown: Option<GracefulShutdown> = None;
    let mut drained_at: Option<Instant> = None;
    let mut manager = ServiceManager::find(Instant::now());
    loop {
        heartbeat.beat();
        manager.alive(Instant::now());
        warnings.write(&running.nodes(), running.role_certificate_ends_at());
        running.nodes().into_iter().for_each(overview::show);
        if drained_at.is_some_and(|at| Instant::now() >= at)
            && shutdown.as_mut().is_none_or(|it| it.is_over(&running.metrics(), Instant::now()))
        {
            return manager.alive_during(|| stop(running, archivers, services, heartbeat));
        }
        let stepped = running.step().err();
        if recovering.is_none() {
            archivers.step(&*running);
            services.step(&running.nodes());
            jobs.step(&running.nodes());
            access.step(&running.nodes());
        }
        if let Some(failure) = running.failure().or(stepped) {
            drop(recovering);
            if failure.exit == Exit::DirectoryGone {
                // A clean stop would acknowledge the writes in flight, which would then be lost.
                // The process exit ends the shards instead.
                std::mem::forget(running);
                return Err(failure);
            }
            let stopped = running.stop();
            if let Err(second) = stopped {
                tracing::error!("while stopping: {}", second.message);
            }
            return Err(failure);
        }
        if let Some(recovery) = &mut recovering {
            recovery.show(&running.metrics());
            if running.is_ready() {
                recovering = None;
                running.nodes().into_iter().filter(|node| !node.is_new()).for_each(log_recovery);
                archivers.await_archive(&*running);
                running.nodes().into_iter().for_each(readiness::show);
                announce(ready_line(&*running));
                running.on_ready();
                manager.ready();
            }
        }
        let is_calm = recovering.is_none() && drained_at.is_none();
        let wait = Duration::from_millis(if is_calm { 100 } else { 5 });
        match signals.recv_timeout(wait) {
            Ok(HANGUP) if !terminal.is_gone() => {
                match running.reload().map(|done| done.and_then(|()| reload_node_certificate())) {
                    None => tracing::info!(
                        "SIGHUP ignored: there are no certificates to reload; SIGTERM stops the server"
                    ),
                    Some(Ok(())) => tracing::info!("SIGHUP, reloaded the certificates"),
                    Some(Err(failure)) => tracing::error!(
                        "SIGHUP, reloading failed, so the old certificates stay in use: {}",
                        failure.message
                    ),
                }
                if let Some(Err(failure)) = file.as_ref().map(|it| report_edits(&mut *running, it))
                {
                    tracing::error!("SIGHUP, the next start would fail: {}", failure.message);
                }
            }
            Ok(signal @ (USER_1 | USER_2))
                if let Some(words) = running.user_signal(signal == USER_1) =>
            {
                tracing::info!("{signal}, {words}");
            }
            Ok(signal) => {
                tracing::info!("{signal}, stopping; a second signal stops immediately");
                manager.stopping();
                // No group relies on a node that is not ready.
                if recovering.take().is_some() {
                    return manager.alive_during(|| stop(running, archivers, services, heartbeat));
                }
                let drain = running.drain();
                if !drain.is_zero() {
                    tracing::info!("failing the health check, and serving for {drain:?} more");
                }
                drained_at = Some(Instant::now() + drain);
                shutdown = running.leave().map(|it| GracefulShutdown::new(it, Instant::now()));
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => {
                // Without its signal thread the process can only be killed; go on serving.
                std::thread::sleep(wait);
            }
        }
    }
}

/// SIGHUP applies no edit of the configuration file, so the log says what does.
fn report_edits(running: &mut dyn Running, file: &LoadedFile) -> Result<(), Failure> {
    let cluster =
        running.topology().map_or_else(ClusterSettings::default, |it| it.settings.clone());
    file.unapplied_edits(&cluster)?.iter().for_each(|line| tracing::warn!("{line}"));
    if crate::config::roles::read(&file.path)?.is_none() {
        running.report_file(crate::config::read(&file.path)?.settings);
    }
    Ok(())
}

/// The archivers first: their last uploads need the shards.
fn stop(
    running: Box<dyn Running>,
    archivers: Archivers,
    services: TableServices,
    heartbeat: &Heartbeat,
) -> Result<(), Failure> {
    heartbeat.leave_loop();
    drop(services);
    archivers.stop();
    running.stop()
}

/// `ready native=ADDR http=ADDR shards=N router=ADDR dynamodb=URL`: the address of each node's first shard, with commas
/// between them, from which clients learn the others, and of each router; with its end.
fn ready_line(running: &dyn Running) -> String {
    let text = |addresses: Vec<SocketAddr>| {
        addresses.iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(",")
    };
    let mut line = "ready".to_owned();
    for (name, addresses) in [("native", running.native_addrs()), ("http", running.http_addrs())] {
        if !addresses.is_empty() {
            line.push_str(&format!(" {name}={}", text(addresses)));
        }
    }
    let shards = running.metrics().len();
    if shards > 0 {
        line.push_str(&format!(" shards={shards}"));
    }
    let routers = running.router_addrs();
    if !routers.is_empty() {
        line.push_str(&format!(" router={}", text(routers)));
    }
    if let Some(endpoint) = running.dynamodb_endpoint() {
        line.push_str(&format!(" dynamodb={endpoint}"));
    }
    line.push('\n');
    line
}

/// How far recovery is: a bar at a terminal, elsewhere a line now and then.
struct ReplayProgress {
    bar: Bar,
    is_at_terminal: bool,
    logged_at: Instant,
}

/// Between two lines about a recovery. Most are over before the first.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

impl ReplayProgress {
    fn new() -> ReplayProgress {
        let is_at_terminal = std::io::stderr().is_terminal();
        ReplayProgress { bar: Bar::new("recovering"), is_at_terminal, logged_at: Instant::now() }
    }

    fn show(&mut self, metrics: &[Arc<ShardMetrics>]) {
        let total: u64 = metrics.iter().map(|shard| shard.recovery_total_bytes.get()).sum();
        let done: u64 = metrics.iter().map(|shard| shard.recovery_replayed_bytes.get()).sum();
        self.bar.set(done.min(total), total);
        if let Some(words) = self.line(done.min(total), total, Instant::now()) {
            tracing::info!("{words}");
        }
    }

    /// The progress line, if one is due.
    fn line(&mut self, done_bytes: u64, total_bytes: u64, now: Instant) -> Option<String> {
        let is_due = now.duration_since(self.logged_at) >= PROGRESS_INTERVAL;
        // A separate router has no WAL, and waits for its cluster instead.
        if self.is_at_terminal || total_bytes == 0 || !is_due {
            return None;
        }
        self.logged_at = now;
        if done_bytes == total_bytes {
            let words = "not ready yet, although the WAL is read; `forebay status` shows the shards, \
                         and `forebay admin encryption` a missing cluster key";
            return Some(words.to_owned());
        }
        let (read, total) = (ByteSize(done_bytes), ByteSize(total_bytes));
        Some(format!(
            "recovering: {read} of {total} of the WAL read; the node serves when recovery is \
             complete"
        ))
    }
}

fn log_recovery(node: &Node) {
    let _span = node.native_addrs().first().map(|native| log_span(*native).entered());
    for shard in node.metrics() {
        let applied = shard.recovery_applied_entries.get();
        let millis = shard.recovery_duration_microseconds.get() as f64 / 1e3;
        let bytes = ByteSize(shard.recovery_replayed_bytes.get());
        let number = shard.shard();
        tracing::info!(
            shard = number.0,
            "shard {number} recovered {applied} entries from {bytes} of WAL in {millis:.1} ms"
        );
    }
}

/// The terminal that started the process. When it closes it sends SIGHUP, which then means stop,
/// not reload.
struct Terminal {
    was_there: bool,
}

impl Terminal {
    fn look() -> Terminal {
        Terminal { was_there: std::io::stdin().is_terminal() }
    }

    fn is_gone(&self) -> bool {
        self.was_there && !std::io::stdin().is_terminal()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use std::cell::RefCell;
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

    use forebay_core::ids::ShardId;
    use forebay_net::metrics::MetricNames;

    use super::*;

    struct Fake {
        metrics: Arc<ShardMetrics>,
        fails: bool,
        stopped: Arc<AtomicBool>,
    }

    impl Running for Fake {
        fn native_addrs(&self) -> Vec<SocketAddr> {
            vec!["127.0.0.1:1".parse().unwrap()]
        }
        fn http_addrs(&self) -> Vec<SocketAddr> {
            vec!["127.0.0.1:3".parse().unwrap()]
        }
        fn metrics(&self) -> Vec<Arc<ShardMetrics>> {
            vec![Arc::clone(&self.metrics)]
        }
        fn failure(&mut self) -> Option<Failure> {
            self.fails.then(|| Failure::new(Exit::ShardFailed, "shard 0 failed"))
        }
        fn stop(self: Box<Self>) -> Result<(), Failure> {
            self.stopped.store(true, Relaxed);
            Ok(())
        }
    }

    fn fake(fails: bool) -> (Box<Fake>, Arc<ShardMetrics>, Arc<AtomicBool>) {
        let names = MetricNames { requests: &[], replies: &[], refusals: &[] };
        let metrics = Arc::new(ShardMetrics::new(ShardId(0), names));
        let stopped = Arc::new(AtomicBool::new(false));
        let fake = Fake { metrics: Arc::clone(&metrics), fails, stopped: Arc::clone(&stopped) };
        (Box::new(fake), metrics, stopped)
    }

    fn serve_fake(
        node: Box<Fake>,
        signals: &Receiver<&'static str>,
        announce: impl Fn(String),
    ) -> Result<(), Failure> {
        let (archivers, services) = (Archivers::default(), TableServices::default());
        serve(node, archivers, services, signals, &Heartbeat::default(), None, announce)
    }

    #[test]
    fn one_ready_line_appears_only_when_every_shard_serves() {
        let (node, metrics, stopped) = fake(false);
        let (sender, signals) = channel();
        metrics.set_phase(ShardPhase::Recovering);
        let helper = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(50));
            metrics.set_phase(ShardPhase::Serving);
            std::thread::sleep(Duration::from_millis(150));
            sender.send("SIGTERM").unwrap();
        });
        let out = RefCell::new(String::new());
        serve_fake(node, &signals, |line| out.borrow_mut().push_str(&line)).unwrap();
        helper.join().unwrap();
        assert_eq!(out.into_inner(), "ready native=127.0.0.1:1 http=127.0.0.1:3 shards=1\n");
        assert!(stopped.load(Relaxed));
    }

    #[test]
    fn a_recovery_that_no_terminal_shows_says_now_and_then_how_far_it_is() {
        let (mut recovery, began) = (ReplayProgress::new(), Instant::now());
        recovery.is_at_terminal = false;
        let mut said = |seconds, read_mib: u64| {
            recovery.line(read_mib << 20, 4 << 30, began + Duration::from_secs(seconds))
        };
        assert_eq!(said(1, 100), None, "most are over before");
        let line = said(6, 1536).expect("it takes long");
        assert_eq!(
            line,
            "recovering: 1.5 GiB of 4 GiB of the WAL read; the node serves when recovery is complete"
        );
        assert_eq!(said(7, 1600), None);
        assert!(said(12, 3072).expect("it goes on").contains("3 GiB of 4 GiB"));
        assert!(said(18, 4096).expect("it waits for more").contains("missing cluster key"));
        assert_eq!(recovery.line(0, 0, began + Duration::from_secs(50)), None, "it has no WAL");
        recovery.is_at_terminal = true;
        assert_eq!(recovery.line(1, 2, began + Duration::from_secs(99)), None, "a bar shows it");
    }

    #[test]
    fn a_signal_during_recovery_stops_without_a_ready_line() {
        let (node, metrics, stopped) = fake(false);
        metrics.set_phase(ShardPhase::Recovering);
        let (sender, signals) = channel();
        sender.send("SIGINT").unwrap();
        serve_fake(node, &signals, |line| panic!("{line}")).unwrap();
        assert!(stopped.load(Relaxed));
    }

    #[test]
    fn a_failed_shard_ends_the_process_with_its_reason() {
        let (node, _metrics, stopped) = fake(true);
        let (_sender, signals) = channel();
        let failure = serve_fake(node, &signals, |_| ()).unwrap_err();
        assert_eq!(failure.exit, Exit::ShardFailed);
        assert!(stopped.load(Relaxed));
    }
}
