//! `disturb`: measures how overload and background work change a light client's latency.
//!
//! ```text
//!   light client ── Puts and Gets ──► usertable (global index, archive) ◄── one disturbance at a time
//!                └─ Puts and Gets ──► other                                  (same router, same shards)
//!
//!   load, find the peak │ calm │ … │ base load │ overload │ recovery │ … │ backfill │ … │ backup │ …
//!                                ▲ between windows: prepare, and wait until the cluster is idle
//! ```
//!
//! The model is CockroachDB's perturbation tests: a steady workload, one disturbance, and the result as a ratio to
//! the same run's baseline.
//!
//! | module | job |
//! |---|---|
//! | `cluster` | starts and loads the cluster, and waits until it is idle |
//! | `phases` | the disturbances |
//! | `light` | the light client |
//! | `heavy`, `overload` | the client that overloads the table; the search for the peak, and the overload's results |
//! | `pauses` | the machine's own pauses |
//! | `report`, `page` | the results as text, JSON and HTML |

mod cluster;
mod heavy;
mod light;
mod overload;
mod page;
pub(crate) mod pauses;
mod phases;
mod report;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum as _;
use forebay_net::ring;

use crate::amount::{count, count32, factor, mib, seconds};
use crate::error::BenchError;
use crate::fleet;
use crate::protocols::dynamodb::DynamoDb;
use crate::protocols::{Setup, Target, TargetUrl, tls};
use crate::report::json::write_text;
use crate::runner::Runner;
use crate::sys;
use cluster::Subject;
use light::Light;
use pauses::Sleeper;
use phases::Phase;
use report::DisturbResults;

/// The table that every phase disturbs, and the one that only the light client uses.
const TABLE: &str = "usertable";
const OTHER_TABLE: &str = "other";
/// The other table is small, so that it stays in the page cache unless a disturbance evicts it.
const OTHER_RECORDS_MAX: u64 = 2000;
/// The light client opens its connections in this time.
const WARM_UP: Duration = Duration::from_secs(1);

/// `forebay-bench disturb`.
#[derive(Clone, Debug, clap::Args, serde::Serialize)]
pub(crate) struct DisturbArgs {
    /// The phases to run, always in the order of this list and always with calm [default: all]
    #[arg(long, value_enum, value_name = "PHASE,…", value_delimiter = ',')]
    phases: Vec<Phase>,
    /// Items of 1 KB in the disturbed table
    #[arg(long, default_value_t = 310_000, value_parser = count(100..=1_000_000_000))]
    records: u64,
    /// Global indexes of the disturbed table. Each makes a Put costlier for the shards, but not for client and router
    #[arg(long, default_value_t = 1, value_parser = count32(1..=7))]
    indexes: u32,
    /// Memory of each node
    #[arg(long, value_name = "MIB", default_value_t = 32, value_parser = mib(32..=1 << 20))]
    memory_mib: u64,
    /// The light client's Puts per second on each table; it sends as many Gets
    #[arg(long, value_name = "OPS_PER_SECOND", default_value_t = 75, value_parser = count(10..=10_000))]
    rate: u64,
    /// Length of calm, of each trial of the search for the peak, and of the base load before the overload
    #[arg(long = "duration", value_name = "SECONDS", default_value_t = 20, value_parser = seconds(1..=3600))]
    duration_s: u64,
    /// The highest rate of Puts that holds with a steady index lag [default: measure it]
    #[arg(long, value_name = "OPS_PER_SECOND", value_parser = count(10..=1_000_000))]
    peak: Option<u64>,
    /// The overload's rate, as a multiple of the peak
    #[arg(long, value_name = "FACTOR", default_value_t = 2.0, value_parser = factor)]
    times_peak: f64,
    /// Length of the overload, and of the recovery that follows it
    #[arg(long = "overload-duration", value_name = "SECONDS", default_value_t = 60,
          value_parser = seconds(1..=3600))]
    overload_duration_s: u64,
    /// Limit on the overloading client's connections; a call that finds them all busy fails
    #[arg(long, default_value_t = 3000, value_parser = count32(1..=50_000))]
    connections: u32,
    /// Tables that exist before the phase many-tables creates more
    #[arg(long, default_value_t = 1000, value_parser = count32(0..=20_000))]
    tables: u32,
    /// Use HTTPS, and TLS between the nodes. Each timeout then costs the client a new handshake
    #[arg(long)]
    tls: bool,
    /// Path of the `forebay` binary to measure, such as an older release [default: the one beside this binary]
    #[arg(long, value_name = "PATH", value_parser = fleet::program)]
    #[serde(skip)]
    forebay: Option<PathBuf>,
    /// Parent of the nodes' temporary data directories; needs about 30 KB for each of --records, with one index
    #[arg(long, value_name = "DIR", default_value = ".")]
    #[serde(skip)]
    data_dir: PathBuf,
    /// Write disturb.html, disturb.md, disturb.json and each table's raw histograms (.hlog, .hgrm) into DIR
    #[arg(long, value_name = "DIR")]
    #[serde(skip)]
    report: Option<PathBuf>,
}

impl DisturbArgs {
    fn runs(&self, phase: Phase) -> bool {
        phase == Phase::Calm || self.phases.is_empty() || self.phases.contains(&phase)
    }

    /// Each table's name and number of records.
    fn loaded_tables(&self) -> [(&'static str, u64); 2] {
        [(TABLE, self.records), (OTHER_TABLE, self.records.min(OTHER_RECORDS_MAX))]
    }
}

/// `forebay-bench disturb`.
pub(crate) fn disturb(args: &DisturbArgs) -> Result<(), BenchError> {
    // Before the nodes start, so that they inherit the limit.
    sys::raise_open_files();
    match args.tls {
        true => measure(args, tls::dynamodb),
        false => measure(args, DynamoDb::setup),
    }
}

/// Finds a table at the router.
type Connect<T> = fn(&TargetUrl, &Setup<'_>) -> Result<T, BenchError>;

fn measure<T: Target<Codec: Send>>(
    args: &DisturbArgs,
    connect: Connect<T>,
) -> Result<(), BenchError> {
    // An unusable --report directory fails the command now, and not after the load.
    let logs = light::create_logs(args)?;
    let runner = Runner::start(2, args.report.as_deref())?;
    let subject = Subject::start(args, &runner)?;
    let mut results = DisturbResults::of(&subject)?;
    let prepared = runner.block_on(prepare(&subject, connect, &mut results));
    let targets = prepared.map_err(|error| subject.failed("the preparation", error))?;

    let began = ring::now();
    let sleeper = Sleeper::begin();
    let light = Light::begin(&subject, &targets, logs, began);
    std::thread::sleep(WARM_UP);
    let ended = runner.block_on(run_phases(&subject, &targets[0], &mut results));
    let spans = runner.windows.spans(ring::now());
    results.complete(began, &spans, light.end()?, sleeper.end());

    // What was measured before an error is worth seeing.
    if let Some(dir) = &args.report {
        write_text(dir, "disturb.html", &page::render(&results))?;
    }
    runner.report("disturb", &results.markdown(), &results)?;
    ended
}

/// Loads the tables, and finds the peak if the run needs it. Returns the tables' targets.
async fn prepare<T: Target<Codec: Send>>(
    subject: &Subject<'_>,
    connect: Connect<T>,
    results: &mut DisturbResults,
) -> Result<[Arc<T>; 2], BenchError> {
    let (targets, load_rate) = subject.load(connect)?;
    if subject.args.runs(Phase::Overload) && subject.args.peak.is_none() {
        // The load had no index to maintain, and each costs at least as much as the table.
        let guess = load_rate / f64::from(2 * subject.args.indexes);
        results.peak_trials = overload::find_peak(subject, &targets[0], guess).await?;
    }
    Ok(targets)
}

async fn run_phases<T: Target<Codec: Send>>(
    subject: &Subject<'_>,
    target: &Arc<T>,
    results: &mut DisturbResults,
) -> Result<(), BenchError> {
    for &phase in Phase::value_variants().iter().filter(|phase| subject.args.runs(**phase)) {
        let ran = phases::run(phase, subject, target, results).await;
        ran.map_err(|error| subject.failed(&format!("the phase {}", phase.name()), error))?;
    }
    Ok(())
}
