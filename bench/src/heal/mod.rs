//! `heal`: measures how a replica on a permanently lost node is replaced, and how that affects
//! foreground latency.
//!
//! ```text
//!   four node processes, one group of N GB on three of them
//!        ▲ open loop of Gets and Puts over all records       ▲ a few Puts with a ledger
//!        │
//!   … warm-up … │ before │ SIGKILL ─ dead ─► log replica on the fourth ─ copying ─► storage replica │ after │
//!                        └─ detected ─┘        target: < 2 s after that
//!                          p99.9 while healing (dead and copying) ≤ 2 × p99.9 before
//! ```
//!
//! Latencies count from the intended start. By default the killed node holds a follower, and then
//! no operation may fail. Killing the leader would add a failover, which `failover` measures
//! separately.
//!
//! Progress is polled as by `forebay admin groups`: every 50 ms until the log replica exists, then
//! every 250 ms. Times are late by at most that much. The loss counts as detected when the group's
//! leader or the system group's leader shows the first replacement step. The ledger's Puts go to
//! the same group through the native client, so their errors are what an application would see.
//!
//! Module `rebuild` covers restarted and drained nodes.

mod foreground;
mod rebuild;
mod report;
mod steps;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use forebay_net::ring;

use crate::amount::{bytes, count, count32, gigabytes, mib, seconds};
use crate::error::BenchError;
use crate::fleet::cluster::{Cluster, Layout};
use crate::fleet::{Place, share_cores};
use crate::protocols::forebay::Forebay;
use crate::run::loading::{self, LOAD_INTERVAL_MILLIS, LoadJob};
use crate::runner::load::LedgerLoad;
use crate::runner::testbed::{RECOVERY_MAX, Testbed};
use crate::runner::{self, Host, Runner, observe, tables};
use crate::workload::Distribution;
use foreground::{AFTER, BEFORE, DEAD, plan};
use report::{HealResults, HealSettings, LedgerResult, TimelineRow};
use steps::Steps;

/// The table's name, and the cluster's in messages.
const TABLE: &str = "heal";
const NAME: &str = "forebay-heal";
/// Bytes of a key; what a record takes beside key and value is small.
const KEY_BYTES: usize = 24;
/// Of the load.
const LOAD_CONNECTIONS: u32 = 16;
const LOAD_DEPTH: u32 = 16;
/// Of the foreground.
const CONNECTIONS: u32 = 16;
/// Keys of the ledger.
const LEDGER_KEYS: u32 = 512;
/// Of values in the ledger.
const LEDGER_VALUE_BYTES: u32 = 100;
/// Puts a second with a ledger.
const LEDGER_RATE: u64 = 100;
/// The nodes' snapshot rate for a loss, unless it is given.
const LOSS_SNAPSHOT_MIB: u64 = 64;
/// Foreground before the first window.
const WARM_UP: Duration = Duration::from_secs(5);

/// Whose node dies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Victim {
    /// A follower
    Follower,
    /// The leader; the results then include its failover
    Leader,
}

/// What happens to the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Case {
    /// The node is killed permanently, and a spare node replaces it
    Loss,
    /// The node is killed and restarted after --absent, in a cluster of three
    Restart,
    /// The node is drained while it serves
    Drain,
}

/// `forebay-bench heal`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct HealArgs {
    /// What happens to the node
    #[arg(long, value_enum, default_value = "loss")]
    pub(crate) case: Case,
    /// Time from the kill to the restart
    #[arg(long, value_name = "SECONDS", default_value_t = 40, value_parser = seconds(0..=86_400))]
    pub(crate) absent: u64,
    /// Records in the group, instead of --gigabytes
    #[arg(long, conflicts_with = "gigabytes", value_parser = count(1..=u64::MAX))]
    pub(crate) records: Option<u64>,
    /// Keys and values in the group, in 10^9 bytes
    #[arg(long, value_name = "GB", default_value_t = 2.0, value_parser = gigabytes)]
    pub(crate) gigabytes: f64,
    /// Value length
    #[arg(long, value_name = "BYTES", default_value_t = 1000,
          value_parser = bytes(1..=100_000))]
    pub(crate) value_bytes: u64,
    /// Foreground operations per second, on a fixed schedule
    #[arg(long, value_name = "OPS_PER_SECOND", default_value_t = 2000,
          value_parser = count(10..=1_000_000))]
    pub(crate) rate: u64,
    /// Percentage of Puts in the foreground load; the rest are strongly consistent Gets
    #[arg(long, value_name = "PERCENT", default_value_t = 50,
          value_parser = clap::value_parser!(u32).range(0..=100))]
    pub(crate) puts: u32,
    /// Key distribution of the foreground load: uniform, zipfian, hotspot:KEYS,OPS, …
    #[arg(long, default_value = "zipfian")]
    pub(crate) distribution: Distribution,
    /// Seconds of foreground load before the node is killed
    #[arg(long, value_name = "SECONDS", default_value_t = 60,
          value_parser = seconds(1..=3600))]
    pub(crate) before: u64,
    /// Seconds of foreground load after the group has three complete replicas again
    #[arg(long, value_name = "SECONDS", default_value_t = 60,
          value_parser = seconds(1..=3600))]
    pub(crate) after: u64,
    /// Role of the replica whose node is killed
    #[arg(long, value_enum, default_value = "follower")]
    pub(crate) victim: Victim,
    /// Nodes; --case restart always has three
    #[arg(long, default_value_t = 4, value_parser = count32(4..=16))]
    pub(crate) nodes: u32,
    /// The nodes' snapshot_bytes_per_second [default: 64 for --case loss, else not set]
    #[arg(long, value_name = "MIB_PER_SECOND", value_parser = mib(1..=65_536))]
    pub(crate) snapshot_mib: Option<u64>,
    /// WAL size of each node, rounded up to segments of 16 MiB [default: not set]
    #[arg(long, value_name = "MIB", value_parser = mib(64..=1 << 20))]
    pub(crate) log_mib: Option<u64>,
    /// Memory of each node
    #[arg(long, value_name = "MIB", default_value_t = 512,
          value_parser = mib(32..=1 << 20))]
    pub(crate) memory_mib: u64,
    /// Core for the nodes [default: any]
    #[arg(long, value_name = "CORE")]
    pub(crate) server_core: Option<usize>,
    /// Core for the foreground load generator [default: any]
    #[arg(long, value_name = "CORE")]
    pub(crate) client_core: Option<usize>,
    /// Parent of the nodes' temporary data directories; needs about five times --gigabytes
    #[arg(long, value_name = "DIR", default_value = ".")]
    pub(crate) data_dir: PathBuf,
    /// Write heal.md and heal.json into DIR
    #[arg(long, value_name = "DIR")]
    pub(crate) report: Option<PathBuf>,
}

impl HealArgs {
    fn records(&self) -> u64 {
        self.records.unwrap_or(((self.gigabytes * 1e9) as u64 / self.record_bytes()).max(1))
    }

    fn record_bytes(&self) -> u64 {
        self.value_bytes + 2 * KEY_BYTES as u64
    }

    fn gigabytes(&self) -> f64 {
        let of = |records| (records as f64 * self.record_bytes() as f64 / 1e6).round() / 1e3;
        self.records.map_or(self.gigabytes, of)
    }

    fn nodes(&self) -> u32 {
        if self.case == Case::Restart { 3 } else { self.nodes }
    }

    fn snapshot_mib(&self) -> Option<u64> {
        self.snapshot_mib.or((self.case == Case::Loss).then_some(LOSS_SNAPSHOT_MIB))
    }

    /// For the nodes' configuration files.
    fn config_lines(&self) -> String {
        let rate =
            self.snapshot_mib().map(|mib| format!("snapshot_bytes_per_second = \"{mib}MiB\"\n"));
        let log = self.log_mib.map(|mib| format!("log_segments = {}\n", mib.div_ceil(16)));
        rate.into_iter().chain(log).collect()
    }

    /// What a copy may take before this gives up: several times what its rate says.
    fn copy_max(&self) -> Duration {
        let bytes_per_second = (self.snapshot_mib.unwrap_or(LOSS_SNAPSHOT_MIB) << 20) as f64;
        Duration::from_secs_f64(4.0 * self.gigabytes() * 1e9 / bytes_per_second + 240.0)
    }

    fn settings(&self) -> HealSettings {
        HealSettings {
            case: self.case,
            gigabytes: self.gigabytes(),
            records: self.records(),
            value_bytes: self.value_bytes,
            rate: self.rate,
            puts_percent: self.puts,
            distribution: self.distribution.to_string(),
            victim: self.victim,
            nodes: self.nodes(),
            memory_mib: self.memory_mib,
            snapshot_mib_per_second: self.snapshot_mib(),
            log_mib: self.log_mib,
        }
    }
}

/// `forebay-bench heal`.
pub(crate) fn heal(args: &HealArgs) -> Result<(), BenchError> {
    let runner = Runner::start(2, args.report.as_deref())?;
    let core = args.server_core.and_then(|core| share_cores(Some(core), None).0);
    let place = Place::at(&args.data_dir, core);
    let shape = Layout {
        nodes: args.nodes() as usize,
        memory_mib: args.memory_mib,
        lines: args.config_lines(),
        ..Layout::default()
    };
    let cluster = Cluster::start_of(NAME, &place, &shape)?;
    let target = tables::target(&cluster, TABLE)?;
    let loaded_seconds = fill(args, &target)?;
    let mut results = HealResults {
        host: Host::here(&args.data_dir),
        commands: cluster.commands().to_vec(),
        settings: args.settings(),
        loaded_seconds,
        steps: Steps::default(),
        rebuilt: None,
        windows: Vec::new(),
        rows: Vec::new(),
        first_error: None,
        ledger: LedgerResult::default(),
    };
    let ended = runner.block_on(run(args, &runner, cluster, &target, &mut results));
    // What was measured before an error is worth seeing.
    runner.report("heal", &results.markdown(), &results)?;
    ended?;
    runner::require_no_loss(&results.ledger.verdict)
}

/// Writes every record once; how many seconds that took.
fn fill(args: &HealArgs, target: &Arc<Forebay>) -> Result<f64, BenchError> {
    let plan = crate::generator::Plan {
        interval_millis: LOAD_INTERVAL_MILLIS,
        ..plan(args, LOAD_CONNECTIONS, LOAD_DEPTH)
    };
    let order = LoadJob::plain(plan, args.records(), args.value_bytes);
    eprintln!("loading {} records, {} GB", order.records, args.gigabytes());
    loading::load_told(target, &order)
}

async fn run(
    args: &HealArgs,
    runner: &Runner,
    cluster: Cluster,
    target: &Arc<Forebay>,
    results: &mut HealResults,
) -> Result<(), BenchError> {
    let table = tables::open(&cluster, TABLE).await?;
    let mut testbed =
        Testbed::new(cluster, table, LedgerLoad::new(LEDGER_KEYS, LEDGER_VALUE_BYTES));
    testbed.until_equal()?;
    runner.log("loaded; starting the foreground load");
    // A key that is overwritten would hide a write that the rebuild has lost.
    testbed.load.grow(args.case != Case::Loss);
    let (writing, began) = (testbed.load.begin(&testbed.table, LEDGER_RATE), ring::now());
    let foreground = foreground::begin(args, target, &runner.windows, began);
    let measured = measure(args, runner, &mut testbed, results);
    let spans = runner.windows.spans(ring::now());
    let recording = foreground.end()?;
    let writes = writing.end().await.writes;
    results.windows = foreground::results(&recording, &spans);
    results.rows = recording.rows.into_iter().map(TimelineRow::of).collect();
    results.first_error = recording.first_error;
    measured?;
    if let Some(rebuilt) = results.rebuilt {
        observe::make_leader(&testbed.cluster, testbed.group, rebuilt.node - 1, RECOVERY_MAX)?;
    }
    results.ledger = LedgerResult { writes, verdict: testbed.load.verify(&testbed.table).await };
    runner::keep_evidence(&results.ledger.verdict, &testbed.cluster);
    Ok(())
}

/// Goes through the windows, and injects the fault.
fn measure(
    args: &HealArgs,
    runner: &Runner,
    testbed: &mut Testbed,
    results: &mut HealResults,
) -> Result<(), BenchError> {
    sleep(WARM_UP);
    runner.windows.begin(BEFORE);
    sleep(Duration::from_secs(args.before));
    let leader = testbed.leader()?;
    let follower = testbed.members()?.iter().map(|(node, _)| *node).find(|node| *node != leader);
    let victim = match args.victim {
        Victim::Leader => leader,
        Victim::Follower => follower.expect("a group of three has followers"),
    };
    match args.case {
        Case::Loss => {
            runner.windows.begin(DEAD);
            let killed = Instant::now();
            testbed.cluster.kill(victim);
            let what = if victim == leader { "the leader" } else { "a follower" };
            runner.log(&format!("node {}, {what}, is killed", victim + 1));
            results.steps = steps::follow(runner, testbed, victim, killed, args.copy_max())?;
        }
        Case::Restart => {
            results.rebuilt = Some(rebuild::restart(runner, testbed, victim, args.absent)?)
        }
        Case::Drain => results.rebuilt = Some(rebuild::drain(runner, testbed, victim)?),
    }
    if let Some(rebuilt) = results.rebuilt {
        runner.log(&format!("three complete replicas after {:.1} s", rebuilt.seconds));
    }
    runner.windows.begin(AFTER);
    sleep(Duration::from_secs(args.after));
    Ok(())
}
