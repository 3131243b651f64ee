//! `failover`: measures how long writes are unavailable when the leader is killed, paused or
//! transferred, a link breaks, a disk is full or hangs, or the nodes restart one by one.
//!
//! ```text
//!   three node processes ◄── open loop of Puts, every acknowledgement in a ledger
//!        │                          │
//!   for each trial:                 │  … ok ok ok ─────── nothing ─────── ok ok ok …
//!     SIGKILL / SIGSTOP / transfer ─┘       └──── the gap, from the last success before ────┘
//!     the node returns and catches up; every key in the ledger is read and compared
//! ```
//!
//! The load uses the native client with default settings, on one partition, because successes on
//! other partitions would hide the gap. Operations start on a fixed schedule, so requests are
//! always pending. The gap is the longest time between consecutive successes, from the last success
//! before the fault until the load has been healthy for one second (a quarter of a second after a
//! leader transfer). The longest gap in the second before the fault, and the gap at the node's
//! return, are reported separately.
//!
//! After a write with an unknown outcome, its key is never written again, and may hold either the
//! last acknowledged value or the unknown one. A later write therefore cannot hide a lost one, and
//! a legal outcome never counts as a loss.
//!
//! With `--load`, the leader is killed during a saturating load instead (`heavy`). With
//! `--against`, every trial also runs on a cluster of another binary.

mod cost;
mod gray;
mod heavy;
mod report;
#[cfg(test)]
mod tests;
mod trial;

use std::path::PathBuf;
use std::time::Duration;

use forebay_launcher::ledger::Verdict;

use crate::amount::{bytes32, count, count32, seconds};
use crate::compare::table::whole;
use crate::error::BenchError;
use crate::fleet::{self, Place, share_cores};
use crate::runner::testbed::Testbed;
use crate::runner::{self, Host, Runner};
use report::FailoverResults;

forebay_core::listed_enum! {
    /// What is done to the leader.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, serde::Serialize)]
    #[serde(rename_all = "kebab-case")]
    pub(crate) enum How {
        /// Kill the leader with SIGKILL, and restart it later
        Kill,
        /// Pause the leader with SIGSTOP, and resume it later
        Stop,
        /// Transfer leadership to another node
        HandOver,
        /// Break links, but leave the leader one follower; expect no gap and no election
        Gray,
        /// Rolling restart with SIGTERM, with 3 s between nodes; expect no client error
        Restart,
        /// Fill the leader's disk while the data grows
        Full,
        /// Block all writes to the leader's disk
        Freeze,
        /// Inject no fault
        Nothing,
    }
}

impl How {
    /// What the gap is to stay below, in every trial.
    fn aim(self) -> Duration {
        match self {
            How::Kill | How::Stop | How::Restart | How::Nothing => Duration::from_millis(800),
            How::HandOver => Duration::from_millis(20),
            How::Gray => Duration::from_millis(1000),
            How::Full | How::Freeze => Duration::from_millis(2000),
        }
    }

    fn name(self) -> &'static str {
        match self {
            How::Kill => "kill",
            How::Stop => "stop",
            How::HandOver => "hand-over",
            How::Gray => "gray",
            How::Restart => "restart",
            How::Full => "full",
            How::Freeze => "freeze",
            How::Nothing => "nothing",
        }
    }

    /// It takes disks of the nodes' own.
    fn ails_disk(self) -> bool {
        matches!(self, How::Full | How::Freeze)
    }

    /// The leader is away, and comes back when writes go on.
    fn has_return(self) -> bool {
        !matches!(self, How::Nothing | How::HandOver | How::Restart)
    }
}

/// `forebay-bench failover`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct FailoverArgs {
    /// Trials of each kind [default: 50; with --load 20]
    #[arg(long, value_parser = count32(1..=100_000))]
    pub(crate) trials: Option<u32>,
    /// Faults to inject, in order; full and freeze need root and loop devices [default:
    /// kill,stop,hand-over; with --load kill]
    #[arg(long, value_enum, value_delimiter = ',', num_args = 1..)]
    pub(crate) how: Vec<How>,
    /// Use a saturating load instead of fixed-rate Puts. Each trial runs `forebay-bench load` with
    /// this many records [default: 1000000] on three fresh nodes with default memory, and injects
    /// the fault (kill or nothing) at a random time
    #[arg(long, value_name = "RECORDS", num_args = 0..=1, default_missing_value = "1000000",
          value_parser = count(100..=1_000_000_000), conflicts_with_all = ["rate", "keys"])]
    pub(crate) load: Option<u64>,
    /// Seed for the fault times [default: random, and printed]
    #[arg(long, requires = "load")]
    pub(crate) seed: Option<u64>,
    /// Path of another `forebay` binary, such as an older release. Each trial also runs on its
    /// cluster, and the report shows the ratios
    #[arg(long, value_name = "PATH", value_parser = fleet::program)]
    pub(crate) against: Option<PathBuf>,
    /// Use TLS for node links and clients, with temporary certificates. Not available with gray,
    /// whose relay must read the nodes' handshakes
    #[arg(long)]
    pub(crate) tls: bool,
    /// Puts per second, on a fixed schedule [default: 2000; with restart 3000]
    #[arg(long, value_name = "OPS_PER_SECOND", value_parser = count(10..=1_000_000))]
    pub(crate) rate: Option<u64>,
    /// Keys, written round-robin; this also limits the writes in flight
    #[arg(long, default_value_t = 4096, value_parser = count32(1..=1_000_000))]
    pub(crate) keys: u32,
    /// Value length [default: 100; with restart, full, freeze and --load 4000]
    #[arg(long, value_name = "BYTES", value_parser = bytes32(1..=100_000))]
    pub(crate) value_bytes: Option<u32>,
    /// How long a disk stays full or frozen
    #[arg(long, value_name = "SECONDS", default_value_t = 40, value_parser = seconds(1..=3600))]
    pub(crate) hold: u64,
    /// Core for the nodes [default: any]
    #[arg(long, value_name = "CORE")]
    pub(crate) server_core: Option<usize>,
    /// Parent of the nodes' temporary data directories
    #[arg(long, value_name = "DIR", default_value = ".")]
    pub(crate) data_dir: PathBuf,
    /// Write failover.md and failover.json into DIR
    #[arg(long, value_name = "DIR")]
    pub(crate) report: Option<PathBuf>,
}

impl FailoverArgs {
    fn hows(&self) -> Vec<How> {
        match (self.how.is_empty(), self.load) {
            (false, _) => self.how.clone(),
            (true, Some(_)) => vec![How::Kill],
            (true, None) => vec![How::Kill, How::Stop, How::HandOver],
        }
    }

    fn trials(&self) -> u32 {
        self.trials.unwrap_or(if self.load.is_some() { 20 } else { 50 })
    }

    fn rate(&self) -> u64 {
        self.rate.unwrap_or(if self.how.contains(&How::Restart) { 3000 } else { 2000 })
    }

    fn value_bytes(&self) -> u32 {
        let is_large = |how: &How| how.ails_disk() || *how == How::Restart;
        let is_large = self.load.is_some() || self.how.iter().any(is_large);
        self.value_bytes.unwrap_or(if is_large { 4000 } else { 100 })
    }

    fn check(&self) -> Result<(), BenchError> {
        let refuse = |words: &str| Err(BenchError::Usage(words.to_owned()));
        if self.tls && self.how.contains(&How::Gray) {
            return refuse(
                "--how gray does not work with --tls: the relay that breaks links must read the \
                 nodes' handshakes",
            );
        }
        let goes_with_load = |how: &How| matches!(how, How::Kill | How::Nothing);
        if self.load.is_some() && !self.how.iter().all(goes_with_load) {
            return refuse("--load works only with --how kill and --how nothing");
        }
        Ok(())
    }

    /// What is written, in words.
    fn load_words(&self) -> String {
        let bytes = self.value_bytes();
        match self.load {
            Some(records) => format!(
                "`forebay-bench load` of {} records, {bytes} B values, into fresh nodes each time",
                whole(records as f64)
            ),
            None => format!(
                "{} Puts per second on a fixed schedule, {bytes} B values, one partition, the \
                 native client's default settings",
                whole(self.rate() as f64)
            ),
        }
    }
}

/// `forebay-bench failover`.
pub(crate) fn failover(args: &FailoverArgs) -> Result<(), BenchError> {
    args.check()?;
    let runner = Runner::start(2, args.report.as_deref())?;
    let core = args.server_core.and_then(|core| share_cores(Some(core), None).0);
    let place = Place::at(&args.data_dir, core);
    let mut results = FailoverResults {
        host: Host::here(&args.data_dir),
        commands: Vec::new(),
        load: args.load_words(),
        rate: if args.load.is_some() { 0 } else { args.rate() },
        keys: args.keys,
        value_bytes: args.value_bytes(),
        trials: Vec::new(),
        prices: Vec::new(),
        verdict: Verdict::default(),
    };
    let other = args.against.as_ref().map(|program| place.of_program(program));
    let places: Vec<Place> = std::iter::once(place).chain(other).collect();
    let ended = match args.load {
        Some(records) => heavy::run(args, records, &places, &runner.runtime, &mut results),
        None => run(args, &places, &runner, &mut results),
    };
    // What was measured before an error is worth seeing.
    if !results.trials.is_empty() {
        runner.report("failover", &results.markdown(), &results)?;
    }
    ended?;
    runner::require_no_loss(&results.verdict)
}

fn run(
    args: &FailoverArgs,
    places: &[Place],
    runner: &Runner,
    results: &mut FailoverResults,
) -> Result<(), BenchError> {
    let hows = args.hows();
    let count = args.trials() as usize * hows.len();
    let mut testbeds: Vec<Option<Testbed>> = places.iter().map(|_| None).collect();
    for number in 0..count {
        let how = hows[number % hows.len()];
        for (place, slot) in places.iter().zip(&mut testbeds) {
            if slot.is_none() {
                *slot = Some(trial::start(args, place, runner)?);
            }
            let testbed = slot.as_mut().expect("just started");
            let mut trial = runner.block_on(trial::run(args, testbed, how, number / hows.len()))?;
            trial.other = place.program.is_some();
            let verdict = runner.block_on(testbed.load.verify(&testbed.table));
            if !results.take(trial, &verdict, &testbed.cluster, (number, count)) {
                return Ok(());
            }
            if how == How::Full {
                // What it wrote takes the room of the next trial.
                *slot = None;
            }
        }
    }
    Ok(())
}
