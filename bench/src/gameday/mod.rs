//! `gameday`: injects a seeded schedule of faults into a real cluster under traffic, and verifies the data.
//!
//! ```text
//!   schedule ─► faults ─► site: nodes in three zones ◄─ traffic ─► ledger, samples
//!                               └─────────────► verify ◄─────────────┘ └─► report
//! ```
//!
//! The next fault starts soon after all groups serve again, so it often hits a catch-up or a rebuild.
//!
//! A power-off or a cut lasts up to 2.5 s, or sometimes 7 s, which is long enough for replicas to be replaced. The nodes
//! have no rebuild delay, a small WAL and a low `split_bytes`, so faults also hit checkpoints and splits. For
//! `new-addresses` and `new-volumes`, they run on the files of `forebay generate cluster`.
//!
//! A long power-off or cut also lasts until `forebay health` has named its node and its cause.

mod ledger;
mod losses;
mod lost_zone;
mod page;
mod regions;
mod results;
mod schedule;
mod sick_node;
mod traffic;
mod transfers;
mod verify;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use clap::ValueEnum as _;
use forebay_core::plural::counted;
use forebay_core::table::{KeySchema, KeyType};
use forebay_net::client::{Client, ClientError, Table};
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::runtime::Runtime;

use crate::amount::{count, count32, seconds};
use crate::error::BenchError;
use crate::fleet;
use crate::fleet::site::{self, Site, ZONES};
use crate::interrupt;
use crate::report::json::{write_json, write_text};
use crate::runner::Runner;
use crate::transfers::Load;
use results::{Injected, Results};
use schedule::{Fault, HOLD_LONG, Kind};
use traffic::Traffic;
use verify::{Check, until};

const TABLE: &str = "gameday";
/// The traffic after the last fault.
const LAST_CALM: Duration = Duration::from_secs(2);
/// Writes that must succeed after a fault before the next one starts.
const RECOVERY_WRITES: u64 = 20;

/// `forebay-bench gameday`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct GamedayArgs {
    /// Start no fault after this time
    #[arg(long, value_name = "SECONDS", default_value_t = 120, value_parser = seconds(1..=4 * 3600))]
    duration: u64,
    /// Inject each kind of fault this many times, instead of stopping after --duration
    #[arg(long, conflicts_with = "duration", value_parser = count32(1..=500))]
    rounds: Option<u32>,
    /// Seed of the faults and the traffic [default: random, and printed]
    #[arg(long)]
    seed: Option<u64>,
    /// Kinds of faults [default: all but new-addresses and new-volumes; upgrade only with --previous]
    #[arg(long, value_enum, value_delimiter = ',', num_args = 1..)]
    faults: Vec<Kind>,
    /// Path of an older `forebay` binary: the cluster starts with it, and is upgraded and rolled back
    #[arg(long, value_name = "PATH", value_parser = fleet::program)]
    previous: Option<PathBuf>,
    /// Upgrade all nodes from --previous and finish the upgrade, so that the faults hit data of both formats
    #[arg(long, requires = "previous")]
    finish_upgrade: bool,
    /// Nodes in each of the three zones
    #[arg(long, value_name = "NODES", default_value_t = 2, value_parser = count32(1..=8))]
    nodes_per_zone: u32,
    /// Operations per second, on a fixed schedule
    #[arg(long, value_name = "OPS_PER_SECOND", default_value_t = 1000, value_parser = count(50..=20_000))]
    rate: u64,
    /// Let every power-off and cut last long, so that `forebay health` is checked in each
    #[arg(long, conflicts_with_all = ["previous", "regions", "losses", "lost_zone", "sick_node"])]
    lasting: bool,
    /// The control: leave out the disks' flushes, so that a power-off must fail the game day
    #[arg(long)]
    skip_flushes: bool,
    /// Another scenario: a global table in three regions of three nodes, with cut links and a region that loses power
    #[arg(long, conflicts_with_all = ["duration", "rounds", "faults", "previous", "nodes_per_zone", "rate", "skip_flushes", "report"])]
    regions: bool,
    /// Another scenario: five nodes with two drives each lose a quorum for good, and `forebay admin recover` restores it [default: each kind]
    #[arg(long, value_enum, value_name = "KINDS", value_delimiter = ',', num_args = 0..)]
    #[arg(conflicts_with_all = ["duration", "rounds", "faults", "previous", "nodes_per_zone", "rate", "skip_flushes", "report", "regions"])]
    losses: Option<Vec<losses::Kind>>,
    /// Another scenario: five nodes lose a zone for good, and one more node after the rebuild
    #[arg(long)]
    #[arg(conflicts_with_all = ["duration", "rounds", "faults", "previous", "nodes_per_zone", "rate", "skip_flushes", "report", "regions", "losses"])]
    lost_zone: bool,
    /// Another scenario: one of four nodes is half broken, while boto3 calls the cluster through HAProxy [default: each kind]
    #[arg(long, value_enum, value_name = "KINDS", value_delimiter = ',', num_args = 0..)]
    #[arg(conflicts_with_all = ["duration", "rounds", "faults", "previous", "nodes_per_zone", "rate", "skip_flushes", "report", "regions", "losses", "lost_zone"])]
    sick_node: Option<Vec<site::Sickness>>,
    /// A Python that has boto3
    #[arg(long, value_name = "PROGRAM", default_value = "python3", requires = "sick_node")]
    python: String,
    /// Parent of the temporary directory for disk images and logs
    #[arg(long, value_name = "DIR", default_value = ".")]
    data_dir: PathBuf,
    /// Write gameday.html and gameday.json into DIR
    #[arg(long, value_name = "DIR")]
    report: Option<PathBuf>,
}

impl GamedayArgs {
    fn nodes(&self) -> usize {
        ZONES * self.nodes_per_zone as usize
    }

    /// The chosen kinds of faults, each once.
    fn kinds(&self) -> Result<Vec<Kind>, BenchError> {
        let can_roll_back = self.previous.is_some() && !self.finish_upgrade;
        if self.faults.contains(&Kind::Upgrade) && !can_roll_back {
            let words = "--faults upgrade needs --previous, the binary to upgrade from, and no --finish-upgrade";
            return Err(BenchError::Usage(words.to_owned()));
        }
        if self.previous.is_some() && self.faults.iter().any(|it| it.needs_generated_files()) {
            let words = "--faults new-addresses and new-volumes need the current release: leave out --previous";
            return Err(BenchError::Usage(words.to_owned()));
        }
        let is_chosen = |kind: &Kind| match self.faults.is_empty() {
            true if kind.needs_generated_files() => false,
            true => *kind != Kind::Upgrade || can_roll_back,
            false => self.faults.contains(kind),
        };
        Ok(Kind::value_variants().iter().copied().filter(is_chosen).collect())
    }
}

/// `forebay-bench gameday`.
pub(crate) fn gameday(args: &GamedayArgs) -> Result<(), BenchError> {
    let kinds = args.kinds()?;
    let seed = args.seed.unwrap_or_else(|| SmallRng::from_os_rng().random::<u32>().into());
    if let Some(dir) = &args.report {
        std::fs::create_dir_all(dir).map_err(|source| BenchError::report_file(dir, source))?;
    }
    site::isolate()?;
    let runtime = Runner::start(1, None)?.runtime;
    if let Some(kinds) = &args.losses {
        return losses::run(&runtime, &args.data_dir, kinds, seed);
    }
    if let Some(kinds) = &args.sick_node {
        return sick_node::run(&runtime, &args.data_dir, &args.python, kinds, seed);
    }
    if args.lost_zone {
        return lost_zone::run(&runtime, &args.data_dir, seed);
    }
    if args.regions {
        return regions::run(&runtime, &args.data_dir, seed);
    }
    eprintln!("seed {seed}: starting {} nodes in {ZONES} zones", args.nodes());
    let is_generated = kinds.iter().any(|it| it.needs_generated_files());
    let mut site = Site::start(
        &args.data_dir,
        args.nodes(),
        args.previous.as_deref(),
        site::Region { is_generated, ..site::Region::default() },
    )?;
    let tables = open_tables(&runtime, &site)?;
    let is_supported = args.previous.is_none() || transfers::are_supported(&runtime, &tables[0])?;
    if !is_supported {
        eprintln!("no transfers: the cluster version of --previous has no transactions");
    }
    // In the control, they might wait for lost data.
    let has_transfers = is_supported && !args.skip_flushes;
    let load = has_transfers.then(|| transfers::start(&runtime, &tables)).transpose()?;
    if args.skip_flushes {
        site.ignore_flushes()?;
    }

    let is_interrupted = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&is_interrupted);
    let ends_early = interrupt::ends_early(move || flag.store(true, Relaxed));
    let mut day = Day {
        args,
        site: &mut site,
        traffic: Traffic::start(&runtime, &tables, args.rate, seed),
        is_interrupted: &is_interrupted,
        rng: SmallRng::seed_from_u64(seed),
        injected: Vec::new(),
        diagnosed: Ok(0),
    };
    let recovered = day.run(schedule::rounds(seed, &kinds, args.nodes()));
    let Day { traffic, injected, diagnosed, .. } = day;
    load.iter().for_each(Load::stop);
    let record = traffic.stop(&runtime);
    drop(ends_early);

    eprintln!("verifying");
    let recovered = recovered.map(|()| counted(injected.len(), "fault"));
    let mut checks = vec![
        Check::of("The cluster recovered from every fault", recovered.map_err(|it| it.to_string())),
        verify::responses(&record.ledger),
    ];
    if diagnosed != Ok(0) {
        let detail = diagnosed.map(|count| counted(count, "lasting fault"));
        checks.push(Check::of(verify::HEALTH_CHECK, detail));
    }
    if checks[0].passed {
        let (table, items) = verify::table(&runtime, &tables[0], &record.ledger);
        let has_lost = !table.passed;
        checks.push(table);
        // After a loss, the slow checks would only wait for states that cannot come.
        if !has_lost {
            checks.extend(load.map(|load| transfers::check(&runtime, load)));
            checks.push(verify::replicas(&site, ZONES));
            if site.has_archive() {
                let mut archive = verify::archive(&site, items, Duration::ZERO);
                if !archive.passed {
                    // A write with an unknown outcome may have crossed a healed link after the scan.
                    let (table, recounted) = verify::table(&runtime, &tables[0], &record.ledger);
                    if table.passed && recounted != items {
                        eprintln!(
                            "a late write has changed the table; verifying the archive again"
                        );
                        archive = verify::archive(&site, recounted, Duration::ZERO);
                    }
                }
                checks.push(archive);
            }
        }
        checks.push(verify::findings(&site));
    }
    let results = Results::new(args, seed, tables.len() > 1, injected, record, checks);
    if !results.passed {
        eprintln!("the disk images and logs are kept in {}", site.keep().display());
    }
    println!("{}", results.text());
    if let Some(dir) = &args.report {
        write_json(dir, "gameday.json", &results)?;
        write_text(dir, "gameday.html", &page::render(&results))?;
        println!("report       {}", dir.join("gameday.html").display());
    }
    match (results.passed, is_interrupted.load(Relaxed)) {
        (false, _) => Err(BenchError::GamedayFailed { seed }),
        (true, true) => Err(BenchError::GamedayInterrupted),
        (true, false) => Ok(()),
    }
}

/// Creates the table. Returns a handle that talks to the nodes, and one that talks to the routers if there are any.
fn open_tables(runtime: &Runtime, site: &Site) -> Result<Vec<Table>, BenchError> {
    let partitions = site.natives().len() as u32;
    let config = site.client_config()?;
    let open = async |addresses: &[String], creates| -> Result<Table, ClientError> {
        let client = Client::connect(addresses, config.clone()).await?;
        match client.table(TABLE).await {
            Err(_) if creates => {
                let schema = KeySchema::partition_only("id", KeyType::S);
                client.create_table(TABLE, schema).partitions(partitions).send().await
            }
            opened => opened,
        }
    };
    let mut tables = Vec::new();
    for addresses in [Some(site.names()), site.routers()].into_iter().flatten() {
        let attempt = || runtime.block_on(open(&addresses, tables.is_empty()));
        tables.push(until("opening the table", || attempt().map_err(|it| it.to_string()))?);
    }
    until("waiting for the first leaders", || verify::leaders(site))?;
    Ok(tables)
}

/// Waits until so many further writes are acknowledged.
fn wait_for_writes(traffic: &Traffic, writes: u64) -> Result<(), BenchError> {
    let wanted = traffic.acknowledged_writes() + writes;
    until("waiting for writes", || match traffic.acknowledged_writes() >= wanted {
        true => Ok(()),
        false => Err(format!("the last error was: {}", traffic.last_error())),
    })
}

/// A game day under way.
struct Day<'a> {
    args: &'a GamedayArgs,
    site: &'a mut Site,
    traffic: Traffic,
    is_interrupted: &'a AtomicBool,
    /// Decides which unflushed blocks survive.
    rng: SmallRng,
    injected: Vec<Injected>,
    /// The faults that `forebay health` has named, or the first that it has not.
    diagnosed: Result<usize, String>,
}

impl Day<'_> {
    fn run(&mut self, rounds: impl Iterator<Item = Vec<Fault>>) -> Result<(), BenchError> {
        let rounds = rounds.take(self.args.rounds.map_or(usize::MAX, |rounds| rounds as usize));
        let first = self.args.finish_upgrade.then(|| Fault::finish_upgrade(self.args.nodes()));
        for fault in first.into_iter().chain(rounds.flatten()) {
            self.pause(fault.calm)?;
            let start_s = self.traffic.elapsed().as_secs_f64();
            let is_over = self.args.rounds.is_none() && start_s >= self.args.duration as f64;
            if is_over || self.is_interrupted.load(Relaxed) || self.traffic.has_violation() {
                return Ok(());
            }
            eprintln!("{start_s:7.1} s  {}", fault.name());
            let outcome = self.inject(&fault);
            let (kind, name) = (fault.kind, fault.name());
            let end_s = self.traffic.elapsed().as_secs_f64();
            let lost_bytes = outcome.as_ref().map_or(0, |bytes| *bytes);
            self.injected.push(Injected { kind, name, start_s, end_s, lost_bytes });
            outcome?;
            self.wait_until_recovered()?;
        }
        self.pause(LAST_CALM)
    }

    /// Injects the fault and ends it. Returns the unflushed bytes that it has destroyed.
    fn inject(&mut self, fault: &Fault) -> Result<u64, BenchError> {
        match fault.kind {
            Kind::PowerNode | Kind::PowerZone | Kind::PowerAll => {
                let lost_bytes = self.site.power_off(&fault.nodes, &mut self.rng)?;
                self.hold(fault)?;
                self.site.boot(&fault.nodes)?;
                return Ok(lost_bytes);
            }
            Kind::CutLink | Kind::CutZone => {
                self.site.set_cut([&fault.nodes, &fault.peers], true)?;
                self.hold(fault)?;
                self.site.set_cut([&fault.nodes, &fault.peers], false)?;
            }
            Kind::NewAddresses => {
                let mut lost_bytes = 0;
                for swaps in [false, true] {
                    lost_bytes += self.site.power_off(&fault.nodes, &mut self.rng)?;
                    self.site.change_addresses(swaps)?;
                    self.site.boot(&fault.nodes)?;
                    self.wait_until_recovered()?;
                }
                return Ok(lost_bytes);
            }
            Kind::NewVolumes => {
                for &node in &fault.nodes {
                    let words =
                        format!("admin can-stop {} --wait --timeout 10s", self.site.names()[node]);
                    until("waiting until a node can stop", || {
                        self.site.forebay(&words).map_err(|it| it.to_string())
                    })?;
                    self.site.replace_volume(node)?;
                    until("waiting for /ready", || {
                        self.site.check_ready(node).map_err(|it| it.to_string())
                    })?;
                }
            }
            Kind::FinishUpgrade => {
                self.inject(&Fault { kind: Kind::Upgrade, ..fault.clone() })?;
                let finish = || self.site.forebay("admin finish-upgrade --node NODE");
                until("finishing the upgrade", || finish().map_err(|it| it.to_string()))?;
            }
            Kind::Restart | Kind::Upgrade | Kind::Rollback => {
                for &node in &fault.nodes {
                    match fault.kind {
                        Kind::Upgrade => self.site.install(node, None),
                        Kind::Rollback => self.site.install(node, self.args.previous.as_deref()),
                        _ => {}
                    }
                    self.site.restart(node)?;
                    self.wait_until_recovered()?;
                }
            }
        }
        Ok(0)
    }

    /// Lets a power-off or a cut last.
    fn hold(&mut self, fault: &Fault) -> Result<(), BenchError> {
        let hold = if self.args.lasting { HOLD_LONG } else { fault.hold };
        let end = self.traffic.elapsed() + hold;
        // An older release reports less.
        if hold == HOLD_LONG
            && self.args.previous.is_none()
            && let Ok(count) = self.diagnosed
        {
            let (nodes, cause) = fault.symptom();
            let line = verify::diagnosis(self.site, &nodes, cause);
            line.iter().for_each(|line| eprintln!("{:11}health {line}", ""));
            self.diagnosed =
                line.map(|_| count + 1).map_err(|it| format!("{}: {it}", fault.name()));
        }
        self.pause(end.saturating_sub(self.traffic.elapsed()))
    }

    fn wait_until_recovered(&self) -> Result<(), BenchError> {
        until("waiting for leaders", || verify::leaders(self.site))?;
        wait_for_writes(&self.traffic, RECOVERY_WRITES)
    }

    /// Lets the traffic run, unless a signal has arrived.
    fn pause(&self, time: Duration) -> Result<(), BenchError> {
        let end = self.traffic.elapsed() + time;
        while self.traffic.elapsed() < end && !self.is_interrupted.load(Relaxed) {
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(forebay_launcher::process::none_has_died()?)
    }
}
