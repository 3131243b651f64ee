//! `simulate`: runs the deterministic cluster simulation, once per seed.
//!
//! Results go to standard output, and progress to standard error. The seed is printed first, so
//! that every run can be reproduced.

mod summary;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Instant;

use ::forebay_simulator as simulate;
use forebay_core::plural::counted;
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};
use forebay_server::signals::listen_for_signals;
use forebay_simulator::{Failure as Found, NANOS_MIN, Options, Outcome};
use indicatif::{ProgressBar, ProgressStyle};

use summary::{Totals, summarize};

const EXAMPLES: &str = "Examples:
  forebay simulate --seeds 100              100 runs of three nodes, one simulated minute each
  forebay simulate --seeds 100 --seed 5000  the seeds 5000 to 5099
  forebay simulate --seed 5042 --trace      one seed, with a trace of events
  forebay simulate --seed 5042 --keep 3,7   with only two of its faults
  forebay simulate --nodes 1 --seeds 1000   a standalone node
  forebay simulate --nodes 4 --seeds 100    with a spare node, which replaces lost replicas
  forebay simulate --shards 2 --seeds 100   two shards per node
  forebay simulate --shards 4,2,1           nodes of different sizes
  forebay simulate --gray --seeds 100       one broken link at a time: no leader may change
  forebay simulate --disks --seeds 100      one hung, slow or full disk at a time: writes must continue
  forebay simulate --full-disks             full disks, which deletes and table changes must free
  forebay simulate --restarts --seeds 100   rolling restarts: writes must continue
  forebay simulate --splits --seeds 100     faults during partition splits
  forebay simulate --moves --nodes 4        faults during drains
  forebay simulate --shard-moves            nodes gain and lose shards, and groups move between them
  forebay simulate --rebuilds --seeds 100   faults during replica rebuilds, with small WALs
  forebay simulate --routers --seeds 100    with routers, MemDS and GAC servers
  forebay simulate --identities --seeds 99  reused addresses, clones, and replaced clusters that return
  forebay simulate --archive --seeds 100    with an archive, from which restores are checked
  forebay simulate --indexes --seeds 100    with secondary indexes, streams and a TTL, which are checked
  forebay simulate --transactions           with transactions, which must be serializable
  forebay simulate --regions                with a global table in two more regions, which must converge
  forebay simulate --seeds 10000 --jobs 2   on two threads

A seed determines the whole run. If a run fails, the command removes every fault that the failure does not need,
and prints the rest with a command that reproduces it. Ctrl-C stops after the current seed.";

const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// Simulate a cluster with faults, and verify the responses that its clients get
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// How many seeds to run
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    seeds: u64,
    /// The first seed; drawn from the clock if absent
    #[arg(long, value_name = "S")]
    seed: Option<u64>,
    /// The number of nodes: 1, or 3 to 100
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = parse_nodes)]
    #[arg(default_value_if("losses", "true", "6"), default_value_if("sick_node", "true", "5"))]
    nodes: usize,
    /// Shards per node, in a cluster; a list is repeated over the nodes
    #[arg(long, value_name = "N", default_value = "1", value_delimiter = ',', value_parser = clap::value_parser!(u8).range(1..))]
    #[arg(
        default_value_if("shard_moves", "true", "3,2,3"),
        default_value_if("losses", "true", "2")
    )]
    shards: Vec<u8>,
    /// Partitions that the clients' table starts with
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u32).range(2..=1024))]
    #[arg(default_value_if("shard_moves", "true", "6"))]
    partitions: u32,
    /// Simulated seconds of client load
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = parse_seconds)]
    seconds: u64,
    /// Also corrupt one node's disk, in some runs of three nodes
    #[arg(long)]
    damage: bool,
    /// Only break one link at a time; no leader may change
    #[arg(long, conflicts_with = "damage")]
    gray: bool,
    /// Only let one node die and return; no living leader may change
    #[arg(long, conflicts_with_all = ["damage", "gray", "heavy", "disks", "full_disks", "restarts", "splits", "routers", "moves", "rebuilds", "forks"])]
    outage: bool,
    /// Only send bursts of expensive requests; no leader may change, and no write may fail
    #[arg(long, conflicts_with_all = ["damage", "gray", "disks", "restarts", "splits", "routers", "moves", "rebuilds", "archive", "indexes", "transactions", "regions"])]
    heavy: bool,
    /// Only make one disk at a time hang, slow down or fill up; writes must continue
    #[arg(long, conflicts_with_all = ["damage", "gray"])]
    disks: bool,
    /// Only restart the nodes in turn, without health checks and sometimes at new addresses; writes
    /// must continue
    #[arg(long, conflicts_with_all = ["damage", "gray", "disks"])]
    restarts: bool,
    /// Split partitions in turn, and inject faults only during the splits
    #[arg(long, conflicts_with_all = ["damage", "gray", "disks", "restarts"])]
    splits: bool,
    /// Add two routers, two MemDS and two GAC servers, which also get faults; half of the clients
    /// use the routers
    #[arg(long, conflicts_with_all = ["damage", "gray", "disks", "restarts", "splits"])]
    routers: bool,
    /// Add routers, and an SDK whose retried calls must each take effect once; combines with --splits, --moves and --rebuilds
    #[arg(long, conflicts_with_all = ["damage", "gray", "outage", "heavy", "disks", "full_disks", "restarts", "forks", "identities", "losses", "archive", "clocks", "indexes", "regions"])]
    retries: bool,
    /// Drain the nodes in turn, and inject faults at each step of a move; needs --nodes 4
    #[arg(long, conflicts_with_all = ["damage", "gray", "disks", "restarts", "splits", "routers"])]
    moves: bool,
    /// Like --moves, and nodes change their shard counts while groups are rebalanced; the defaults
    /// become --shards 3,2,3 --partitions 6
    #[arg(long, conflicts_with_all = ["damage", "gray", "disks", "restarts", "splits", "moves", "rebuilds", "heavy", "forks", "full_disks"])]
    shard_moves: bool,
    /// Rebuild replicas slowly with small WALs, and inject faults between the parts of each
    /// transfer
    #[arg(long, conflicts_with_all = ["damage", "gray", "disks", "restarts", "splits", "routers", "moves"])]
    rebuilds: bool,
    /// Also fail, remount and replace drives, and reboot nodes; combines with --moves, --splits and --rebuilds
    #[arg(long, conflicts_with_all = ["damage", "gray", "heavy", "disks", "restarts", "forks", "full_disks", "outage"])]
    drives: bool,
    /// Only copy whole clusters, put them back or run them beside their originals under one archive,
    /// and compare restores with each client's writes; with --regions, do that to a global table's regions
    #[arg(long, conflicts_with_all = ["damage", "gray", "disks", "restarts", "splits", "routers", "moves", "rebuilds", "clocks", "restores", "heavy", "indexes", "transactions"])]
    forks: bool,
    /// Only let two clusters take over each other's addresses, start a node's clone, or return a
    /// replaced cluster; each write must be in the cluster that its client addressed
    #[arg(long, conflicts_with_all = ["nodes", "shards", "partitions", "seconds", "damage", "gray", "outage", "heavy", "disks", "restarts", "splits", "routers"])]
    #[arg(conflicts_with_all = ["moves", "shard_moves", "rebuilds", "drives", "forks", "full_disks", "page_moves", "archive", "clocks", "indexes", "transactions", "regions"])]
    identities: bool,
    /// Only lose nodes and drives for good, so that groups lose their quorums, and recover them; the defaults become --nodes 6 --shards 2
    #[arg(long, conflicts_with_all = ["partitions", "damage", "gray", "outage", "heavy", "disks", "restarts", "splits", "routers", "identities"])]
    #[arg(conflicts_with_all = ["moves", "shard_moves", "rebuilds", "drives", "forks", "full_disks", "page_moves", "archive", "clocks", "indexes", "transactions", "regions"])]
    losses: bool,
    /// Only give one node a lasting fault, during which every operation on tables, nodes and keys must end; 28 consecutive
    /// seeds have all cases; the default becomes --nodes 5
    #[arg(long, conflicts_with_all = ["damage", "gray", "outage", "heavy", "disks", "restarts", "splits", "routers", "retries", "identities", "losses"])]
    #[arg(conflicts_with_all = ["moves", "shard_moves", "rebuilds", "drives", "forks", "full_disks", "page_moves", "archive", "clocks", "indexes", "transactions", "regions"])]
    sick_node: bool,
    /// Put 2, 70 or 200 ms between three zones, and change the lease and the leading zones during faults of the nodes;
    /// combines with --routers, --retries, --indexes and --transactions
    #[arg(long, conflicts_with_all = ["damage", "gray", "outage", "heavy", "disks", "restarts", "splits", "identities", "losses", "sick_node"])]
    #[arg(conflicts_with_all = ["moves", "shard_moves", "rebuilds", "drives", "forks", "full_disks", "page_moves", "archive", "clocks", "regions"])]
    far_zones: bool,
    /// Fill the disks, and with odd seeds crash nodes; deleting items, a stream, an index and a table
    /// must each free space; combines with --archive and --transactions
    #[arg(long, conflicts_with_all = ["damage", "gray", "disks", "restarts", "splits", "routers", "moves", "rebuilds"])]
    #[arg(conflicts_with_all = ["indexes", "regions", "forks", "clocks", "restores", "heavy"])]
    full_disks: bool,
    /// Stop the indexers for four seconds, so that indexes and streams have a backlog
    #[arg(long, requires = "indexes")]
    #[arg(conflicts_with_all = ["gray", "disks", "restarts", "outage", "drives", "forks", "clocks", "shard_moves"])]
    backlogs: bool,
    /// Move pages all the time
    #[arg(long, conflicts_with_all = ["gray", "heavy", "disks", "full_disks", "restarts", "outage", "drives", "forks", "clocks", "shard_moves", "idle"])]
    page_moves: bool,
    /// Pack the items of even the smallest replicas, with other dictionaries on each node
    #[arg(long)]
    packing: bool,
    /// Archive the tables to an object store with faults, and compare restores with the history;
    /// combines with the other options
    #[arg(long)]
    archive: bool,
    /// With --archive, restore a backup, and all tables at one time, into the running cluster
    #[arg(long, requires = "archive")]
    restores: bool,
    /// With --archive, run a backup plan, and roll a table back beside a writer
    #[arg(long, requires = "archive", conflicts_with_all = ["restores", "forks", "full_disks"])]
    plans: bool,
    /// Step the wall clocks by seconds to days, and compare backups with what clients were told;
    /// implies --archive
    #[arg(long)]
    clocks: bool,
    /// Stop a node's clock while the node is paused, as some hypervisors do
    #[arg(long)]
    stopping_clocks: bool,
    /// Pause the clients for long periods, and compare the archive's heartbeats with the history
    #[arg(long, requires = "archive")]
    #[arg(conflicts_with_all = ["gray", "disks", "restarts", "outage", "drives", "forks", "full_disks"])]
    idle: bool,
    /// Add secondary indexes, streams and a TTL, and compare them with the tables' items and
    /// history; combines with the other options
    #[arg(long)]
    indexes: bool,
    /// Add clients that run transactions and die at any step, and check that all are atomic and
    /// serializable; combines with the other options
    #[arg(long)]
    transactions: bool,
    /// Add two regions that share a global table with the cluster, cut their links, and check that
    /// all converge; combines with the other options
    #[arg(long)]
    regions: bool,
    /// The number of threads, each of which runs one seed at a time
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=256))]
    jobs: u16,
    /// Keep only these faults of the plan, by number; an empty list keeps none
    #[arg(long, value_name = "LIST", value_parser = parse_keep)]
    keep: Option<Keep>,
    /// Continue after a failing seed, and list all failing seeds
    #[arg(long)]
    go_on: bool,
    /// Print a trace of events
    #[arg(long)]
    trace: bool,
    /// Plant this bug, which the simulation should find
    #[cfg(feature = "planted-bugs")]
    #[arg(long, value_name = "NAME")]
    plant: Option<simulate::Bug>,
}

impl Args {
    fn shards_max(&self) -> usize {
        self.shards.iter().copied().max().map_or(1, usize::from)
    }
}

#[derive(Clone, Debug)]
struct Keep(Vec<usize>);

fn parse_keep(text: &str) -> Result<Keep, String> {
    let numbers = text.split(',').filter(|number| !number.is_empty());
    let numbers = numbers.map(|number| number.trim().parse().map_err(|_| number.to_owned()));
    numbers.collect::<Result<_, _>>().map(Keep).map_err(|bad| format!("{bad} is not a number"))
}

fn parse_nodes(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(nodes @ (1 | 3..=100)) => Ok(nodes),
        _ => Err("a simulated cluster has 1 node, or 3 to 100".into()),
    }
}

fn parse_seconds(text: &str) -> Result<u64, String> {
    let least = NANOS_MIN / NANOS_PER_SECOND;
    match text.parse() {
        Ok(seconds) if (least..=86_400).contains(&seconds) => Ok(seconds),
        _ => Err(format!("a run takes {least} to 86400 simulated seconds")),
    }
}

/// Runs the seeds; a failing one ends the command.
pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let kinds = [
        (args.shards_max() > 1, "--shards"),
        (args.shard_moves, "--shard-moves"),
        (args.gray, "--gray"),
        (args.outage, "--outage"),
        (args.heavy, "--heavy"),
        (args.disks, "--disks"),
        (args.drives, "--drives"),
        (args.losses, "--losses"),
        (args.sick_node, "--sick-node"),
        (args.far_zones, "--far-zones"),
        (args.restarts, "--restarts"),
        (args.routers, "--routers"),
        (args.retries, "--retries"),
    ];
    if args.nodes * args.shards_max() > simulate::SHARDS_MAX {
        let words = format!("--nodes times --shards must be at most {}", simulate::SHARDS_MAX);
        return Err(Failure::new(Exit::Usage, words));
    }
    if args.moves && args.nodes < 4 {
        return Err(Failure::new(
            Exit::Usage,
            "--moves needs --nodes 4: a cluster of three has no node to spare",
        ));
    }
    if args.full_disks && args.nodes > 3 {
        let words = "--full-disks needs 1 or 3 nodes, so that all tables share the same disks";
        return Err(Failure::new(Exit::Usage, words));
    }
    for (given, name) in kinds {
        if given && args.nodes < 3 {
            return Err(Failure::new(
                Exit::Usage,
                format!("{name} needs a cluster of 3 nodes or more"),
            ));
        }
    }
    let first = args.seed.unwrap_or_else(seed_of_the_clock);
    let kinds = [
        (args.gray, ", gray failures only"),
        (args.outage, ", one outage only"),
        (args.heavy, ", expensive requests only"),
        (args.disks, ", disk faults only"),
        (args.drives, ", with failed drives"),
        (args.restarts, ", restarts only"),
        (args.full_disks, ", full disks"),
        (args.splits, ", splits only"),
        (args.moves, ", with moves"),
        (args.shard_moves, ", with moves between shards"),
        (args.rebuilds, ", with slow rebuilds"),
        (args.forks, ", forks only"),
        (args.losses, ", lost quorums only"),
        (args.sick_node, ", one sick node only"),
        (args.far_zones, ", with far zones"),
        (args.archive, ", with an archive"),
        (args.clocks, ", with clock steps"),
        (args.stopping_clocks, ", with clocks that stop"),
        (args.indexes, ", with indexes"),
        (args.transactions, ", with transactions"),
        (args.regions, ", with regions"),
        (args.routers || args.retries, ", with routers"),
    ];
    let kind: String = kinds.iter().filter(|(given, _)| *given).map(|(_, words)| *words).collect();
    let kind = match args.identities {
        true => "reused addresses, clones and replaced clusters".to_owned(),
        false => format!("{} s with {}{kind}", args.seconds, counted(args.nodes, "node")),
    };
    console::print(&format!("seed {first}, {} of {kind}\n", counted(args.seeds, "seed")));
    let stop = stop_on_signal()?;
    let bar = progress_bar(args.seeds);
    let began = Instant::now();
    let (mut totals, mut failing) = (Totals::default(), Vec::new());
    let mut broken: Option<(Options, Found)> = None;
    each_seed(args, first, &stop, |options, outcome| {
        totals.add(&outcome.stats);
        bar.inc(1);
        bar.set_message(totals.speed(began.elapsed().as_secs_f64()));
        if args.trace {
            show_trace(&outcome);
        }
        let Some(failure) = outcome.failure else { return true };
        if args.go_on {
            bar.suspend(|| console::print(&failed(options.seed, &failure)));
            failing.push(options.seed);
        } else if broken.as_ref().is_none_or(|(other, _)| options.seed < other.seed) {
            broken = Some((options, failure));
        }
        args.go_on
    });
    bar.finish_and_clear();
    if let Some((options, failure)) = broken {
        return Err(explain(args, &options, &failure, &stop));
    }
    summarize(&totals, failing.len(), began.elapsed().as_secs_f64());
    failing.sort_unstable();
    match failing.first() {
        None => Ok(()),
        Some(first) => Err(Failure::new(
            Exit::Simulation,
            format!(
                "{} failed, the first is {first}; to reproduce it: {}",
                counted(failing.len(), "seed"),
                again(args, *first)
            ),
        )),
    }
}

/// Runs seeds on each thread until `seen` returns false or `stop` is set. Outcomes arrive in the
/// order in which the runs end.
fn each_seed(
    args: &Args,
    first: u64,
    stop: &AtomicBool,
    mut seen: impl FnMut(Options, Outcome) -> bool,
) {
    let (next, enough) = (AtomicU64::new(0), AtomicBool::new(false));
    let (sender, outcomes) = mpsc::channel();
    std::thread::scope(|scope| {
        for _ in 0..args.jobs {
            let (sender, next, enough) = (sender.clone(), &next, &enough);
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) && !enough.load(Ordering::Relaxed) {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    if index >= args.seeds {
                        return;
                    }
                    let options = options_of(args, first.wrapping_add(index));
                    let outcome = simulate::run(&options);
                    if sender.send((options, outcome)).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);
        for (options, outcome) in outcomes {
            if !seen(options, outcome) {
                enough.store(true, Ordering::Relaxed);
            }
        }
    });
}

fn options_of(args: &Args, seed: u64) -> Options {
    Options {
        nanos: args.seconds * NANOS_PER_SECOND,
        shards: args.shards_max(),
        shard_counts: args.shards.iter().copied().map(usize::from).collect(),
        partitions: args.partitions,
        keep: args.keep.as_ref().map(|keep| keep.0.clone()),
        damage: args.damage,
        gray: args.gray || args.heavy,
        outage: args.outage,
        heavy: args.heavy,
        disks: args.disks,
        drives: args.drives,
        full_disks: args.full_disks,
        backlogs: args.backlogs,
        page_moves: args.page_moves,
        packing: args.packing,
        restarts: args.restarts,
        splits: args.splits,
        moves: args.moves || args.shard_moves,
        shard_moves: args.shard_moves,
        rebuilds: args.rebuilds,
        forks: args.forks,
        losses: args.losses,
        sick_node: args.sick_node,
        far_zones: args.far_zones,
        identities: args.identities,
        restores: args.restores || args.plans,
        plans: args.plans,
        archive: args.archive || args.clocks,
        clocks: args.clocks,
        stopping_clocks: args.stopping_clocks,
        idle: args.idle,
        indexes: args.indexes,
        transactions: args.transactions,
        regions: args.regions,
        routers: args.routers || args.retries,
        retries: args.retries,
        trace: args.trace,
        #[cfg(feature = "planted-bugs")]
        planted: args.plant,
        ..Options::new(seed, args.nodes)
    }
}

fn seed_of_the_clock() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since.map_or(0, |since| since.as_micros() as u64 % 1_000_000_000_000)
}

/// A flag that the first signal sets. A second signal exits immediately.
fn stop_on_signal() -> Result<Arc<AtomicBool>, Failure> {
    let stop = Arc::new(AtomicBool::new(false));
    let signals = listen_for_signals()?;
    let seen = Arc::clone(&stop);
    std::thread::spawn(move || {
        if let Ok(signal) = signals.recv() {
            seen.store(true, Ordering::Relaxed);
            console::note(&format!(
                "{signal}, stopping after this seed; a second signal stops immediately"
            ));
        }
    });
    Ok(stop)
}

fn progress_bar(seeds: u64) -> ProgressBar {
    let bar = ProgressBar::new(seeds);
    let style = ProgressStyle::with_template("{pos}/{len} seeds  {msg}  {elapsed}");
    bar.set_style(style.expect("a valid template"));
    bar
}

fn show_trace(outcome: &Outcome) {
    for line in &outcome.trace {
        console::print(&format!("{line}\n"));
    }
}

fn failed(seed: u64, failure: &Found) -> String {
    let at = failure.at_nanos as f64 / 1e9;
    format!("seed {seed} FAILED ({:?}) at {at:.6} s: {}\n", failure.kind, failure.message)
}

/// Minimizes the failing run, and prints how to reproduce it.
fn explain(args: &Args, options: &Options, failure: &Found, stop: &AtomicBool) -> Failure {
    let seed = options.seed;
    console::print(&failed(seed, failure));
    console::note("removing the faults that the failure does not need; Ctrl-C stops that early");
    let go_on = &mut || !stop.load(Ordering::Relaxed);
    let small = simulate::minimise(options, failure.kind, go_on);
    let faults = options.plan().faults;
    console::print(&format!(
        "with {} of its {} faults it still fails:\n",
        small.kept.len(),
        faults.len()
    ));
    for index in &small.kept {
        let planned = faults[*index];
        console::print(&format!(
            "  fault {index}, {:.6} s to {:.6} s: {}\n",
            planned.at as f64 / 1e9,
            (planned.at + planned.nanos) as f64 / 1e9,
            planned.fault.describe(options.nodes)
        ));
    }
    console::print("trace:\n");
    show_trace(&small.outcome);
    let kept: Vec<String> = small.kept.iter().map(usize::to_string).collect();
    Failure::new(
        Exit::Simulation,
        format!(
            "seed {seed} failed; to reproduce it: {} --keep '{}' --trace",
            again(args, seed),
            kept.join(",")
        ),
    )
}

/// The command that runs this seed alone.
fn again(args: &Args, seed: u64) -> String {
    if args.identities {
        return format!("forebay simulate --seed {seed} --identities");
    }
    let kinds = [
        (args.damage, " --damage"),
        (args.gray, " --gray"),
        (args.outage, " --outage"),
        (args.heavy, " --heavy"),
        (args.disks, " --disks"),
        (args.drives, " --drives"),
        (args.full_disks, " --full-disks"),
        (args.backlogs, " --backlogs"),
        (args.page_moves, " --page-moves"),
        (args.packing, " --packing"),
        (args.restarts, " --restarts"),
        (args.splits, " --splits"),
        (args.moves, " --moves"),
        (args.shard_moves, " --shard-moves"),
        (args.rebuilds, " --rebuilds"),
        (args.forks, " --forks"),
        (args.losses, " --losses"),
        (args.sick_node, " --sick-node"),
        (args.far_zones, " --far-zones"),
        (args.routers, " --routers"),
    ];
    let additions = [
        (args.archive, " --archive"),
        (args.restores, " --restores"),
        (args.plans, " --plans"),
        (args.clocks, " --clocks"),
        (args.stopping_clocks, " --stopping-clocks"),
        (args.idle, " --idle"),
        (args.indexes, " --indexes"),
        (args.transactions, " --transactions"),
        (args.regions, " --regions"),
        (args.retries, " --retries"),
    ];
    let given = kinds.into_iter().chain(additions).filter(|(given, _)| *given);
    let kind: String = given.map(|(_, name)| name).collect();
    let Args { nodes, seconds, shards, partitions, .. } = args;
    let counts = shards.iter().map(u8::to_string).collect::<Vec<_>>().join(",");
    let shards =
        if counts == "1" && !args.losses { String::new() } else { format!(" --shards {counts}") };
    let kind = if *partitions == 2 { kind } else { format!(" --partitions {partitions}{kind}") };
    format!("forebay simulate --seed {seed} --nodes {nodes}{shards} --seconds {seconds}{kind}")
}
