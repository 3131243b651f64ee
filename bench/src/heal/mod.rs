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
use std::time::{Duration, Instant};

use forebay_net::client::Table;

use crate::amount::{bytes, count, count32, gigabytes, mib, seconds};
use crate::error::BenchError;
use crate::fleet::cluster::{Cluster, Shape};
use crate::fleet::process::end_all_on_interrupt;
use crate::fleet::{Place, share_cores};
use crate::protocols::forebay::Forebay;
use crate::run::loading::{self, LOAD_INTERVAL_MILLIS, LoadJob};
use crate::runner::load::Load;
use crate::runner::{self, observe, tables};
use crate::sys::{self, Hardware};
use crate::workload::{Distribution, Sizes};
use foreground::{Foreground, Window, plan};
use report::{LedgerResult, Results, Settings};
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
/// How long members may take to hold the same after the load.
const SETTLE_MAX: Duration = Duration::from_secs(300);
/// How long a leader may take to be found.
const LEADER_MAX: Duration = Duration::from_secs(30);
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

    fn settings(&self) -> Settings {
        Settings {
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
    end_all_on_interrupt()?;
    let core = args.server_core.and_then(|core| share_cores(Some(core), None).0);
    let place = Place::at(&args.data_dir, core);
    let shape = Shape {
        nodes: args.nodes() as usize,
        memory_mib: args.memory_mib,
        lines: args.config_lines(),
        ..Shape::default()
    };
    let cluster = Cluster::start_of(NAME, &place, &shape)?;
    let runtime = runner::runtime(2)?;
    let target = tables::target(&cluster, TABLE)?;
    let loaded_seconds = fill(args, &target)?;
    let mut results = Results {
        hardware: Hardware::here().line(),
        disk: sys::device_of(&args.data_dir),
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
    let ended = runtime.block_on(run(args, cluster, &target, &mut results));
    // What was measured before an error is worth seeing.
    let page = results.markdown();
    println!("{page}");
    runner::publish(args.report.as_deref(), "heal", &page, &results)?;
    ended?;
    runner::require_no_loss(&results.ledger.verdict)
}

/// Writes every record once; how many seconds that took.
fn fill(args: &HealArgs, target: &Arc<Forebay>) -> Result<f64, BenchError> {
    let order = LoadJob {
        plan: crate::generator::Plan {
            interval_millis: LOAD_INTERVAL_MILLIS,
            ..plan(args, LOAD_CONNECTIONS, LOAD_DEPTH)
        },
        records: args.records(),
        sizes: Sizes::Fixed(args.value_bytes as usize),
        seed: 1,
        proofs: None,
        sequence: None,
    };
    eprintln!("loading {} records, {} GB", order.records, args.gigabytes());
    loading::load_told(target, &order)
}

/// What is measured on.
struct Bench<'a> {
    args: &'a HealArgs,
    cluster: Cluster,
    group: u64,
    table: Table,
    began: Instant,
}

async fn run(
    args: &HealArgs,
    cluster: Cluster,
    target: &Arc<Forebay>,
    results: &mut Results,
) -> Result<(), BenchError> {
    let table = tables::open(&cluster, TABLE).await?;
    let group = table.description().partitions[0].group.0;
    observe::until_equal(&cluster, group, SETTLE_MAX).await?;
    let mut bench = Bench { args, cluster, group, table, began: Instant::now() };
    bench.say("loaded; starting the foreground load");
    let load = Load::new(LEDGER_KEYS, LEDGER_VALUE_BYTES);
    // A key that is overwritten would hide a write that the rebuild has lost.
    load.grow(args.case != Case::Loss);
    let writing = load.begin(&bench.table, LEDGER_RATE);
    let foreground = Foreground::begin(args, target, args.records());
    let measured = bench.windows(&foreground, results).await;
    let ended = foreground.end()?;
    let log = writing.end().await;
    results.windows = ended.windows;
    results.rows = ended.rows;
    results.first_error = ended.first_error;
    measured?;
    if let Some(rebuilt) = results.rebuilt {
        observe::make_leader(&bench.cluster, group, rebuilt.node - 1, LEADER_MAX).await?;
    }
    results.ledger = LedgerResult {
        acknowledged: log.successes.len() as u64,
        unknown: log.unknown,
        refused: log.refused,
        not_asked: log.not_asked,
        first_refusal: log.first_refusal,
        verdict: load.verify(&bench.table).await,
    };
    runner::keep_evidence(&results.ledger.verdict, &bench.cluster);
    Ok(())
}

impl Bench<'_> {
    fn say(&self, words: &str) {
        eprintln!("{:>6.1} s  {words}", self.began.elapsed().as_secs_f64());
    }

    /// One window after the other.
    async fn windows(
        &mut self,
        foreground: &Foreground,
        results: &mut Results,
    ) -> Result<(), BenchError> {
        tokio::time::sleep(WARM_UP).await;
        foreground.mark(Window::Before);
        tokio::time::sleep(Duration::from_secs(self.args.before)).await;
        let leader = observe::leader(&self.cluster, self.group, LEADER_MAX).await?;
        let members = observe::members(&self.cluster, self.group)?;
        let follower = members.iter().map(|(node, _)| *node).find(|node| *node != leader);
        let victim = match self.args.victim {
            Victim::Leader => leader,
            Victim::Follower => follower.expect("a group of three has followers"),
        };
        match self.args.case {
            Case::Loss => {
                foreground.mark(Window::Dead);
                let killed = Instant::now();
                self.cluster.kill(victim);
                let what = if victim == leader { "the leader" } else { "a follower" };
                self.say(&format!("node {}, {what}, is killed", victim + 1));
                results.steps = steps::follow(self, victim, killed, foreground).await?;
            }
            Case::Restart => {
                results.rebuilt = Some(rebuild::restart(self, victim, foreground).await?)
            }
            Case::Drain => results.rebuilt = Some(rebuild::drain(self, victim, foreground)?),
        }
        if let Some(rebuilt) = results.rebuilt {
            self.say(&format!("three complete replicas after {:.1} s", rebuilt.seconds));
        }
        foreground.mark(Window::After);
        tokio::time::sleep(Duration::from_secs(self.args.after)).await;
        Ok(())
    }
}
