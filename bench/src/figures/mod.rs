//! `figures`: the measurements behind the published results, each with its control.
//!
//! | item | result | control |
//! |---|---|---|
//! | puts | durable puts per second, depth 1 and 16 | valkey and redis with appendfsync always; the log floor |
//! | gets | cached gets per second, depth 1 and 16 | valkey and redis; the echo floor |
//! | replicated-puts | durable puts on three nodes | etcd |
//! | api | PutItem and GetItem of `forebay dev` | Dynoxide |
//! | production | rate and cost of signed HTTPS with an index and the archive, beyond the cache | another binary, PostgreSQL |
//! | put-cost | indexed Puts of orders, in a steady state: device bytes, space, reads per Get | RocksDB with LZ4, also with blob files |
//! | sparse-puts | small puts beyond memory, in a steady state: rate, device bytes and space | RocksDB |
//! | transfers, failover | the commands of these names | etcd; none |
//! | log | throughput of the WAL writer alone | the device at the same batch size and depth |
//! | open-loop | p99.9 and pauses at half of the peak | the same without checkpoints; the log floor |
//! | control-flood | p99.9 while the operator HTTP endpoint is flooded | the same flood of an unrelated server; a CPU hog |
//! | memory | peak resident memory and read rate, with data ten times the memory | the device's random reads |
//! | scale | puts, gets and amplification at 1k, 100k and 10M items | each other |
//! | large-table | rate and evenness of saturated puts beyond memory | another binary |
//! | table-size | the same from 0.1 to 20 times the memory, as a chart | another binary |
//! | syscalls | io_uring_enter calls per request | none |
//! | generator | the client's CPU per operation, and its timing error | redis-benchmark; a known delay |
//! | hop | latency and CPU that a router adds | direct access; a relay that only forwards bytes |
//! | constant-work | MemDS lookups, frames and CPU, with warm and cold router caches | a router that looks up only on a miss |
//! | memds-loss | errors and recovery time when all MemDS servers die | the time before |
//! | growth | throughput while a table splits by size | a table that does not split |
//! | splits | the longest gap while a large partition splits | the time before |
//! | cores | throughput against cores, as a chart | linear growth |
//! | sizing | CPU, messages and bytes per request and per idle shard; ceilings of large clusters | one shard a node |
//!
//! Every item prints its commands, so that a reader can repeat them, and starts fresh stores, so
//! that it inherits no state.

mod clusters;
mod constant_work;
mod control_flood;
pub(crate) mod control_router;
mod cores;
mod device;
mod fixed_rate;
mod generator;
mod growth;
mod headline;
mod hop;
mod interrupts;
mod librocksdb;
mod log;
mod lsm;
mod memds_loss;
mod memory;
mod open_loop;
mod page_server;
pub(crate) mod picture;
mod production;
mod requests;
mod scale;
mod sizing;
mod sparse;
mod splits;
mod steady;
mod syscalls;
mod table_size;

use std::path::PathBuf;
use std::time::Duration;

pub(crate) use page_server::{PageArgs, serve_page};

use forebay_launcher::metrics::Metrics;

use crate::amount::{count, count32, gigabytes, mib};
use crate::compare::BenchArgs;
use crate::compare::contest::{self, Contest, Entrant};
use crate::compare::noise::Probe;
use crate::error::BenchError;
use crate::fleet::Member;
use crate::runner::Runner;
use crate::runner::observe::poll;

/// What can be measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Item {
    /// Durable puts against valkey, redis and a bare ring and log
    Puts,
    /// Cached gets against valkey, redis and a bare ring
    Gets,
    /// Durable puts on three nodes against etcd
    ReplicatedPuts,
    /// The DynamoDB API against Dynoxide
    Api,
    /// Signed HTTPS, three replicas, items of 1 KB, an index and the archive, beyond the cache
    Production,
    /// Device bytes and space of the production Put in a steady state, against RocksDB
    PutCost,
    /// Small puts beyond memory, and space, against RocksDB
    SparsePuts,
    /// Transactions against etcd
    Transfers,
    /// The write outage when a leader is killed
    Failover,
    /// WAL throughput against the raw device
    Log,
    /// Latency at half of the peak, with and without checkpoints
    OpenLoop,
    /// Latency while the operator HTTP is flooded
    ControlFlood,
    /// Ten times more data than memory
    Memory,
    /// Cost as the number of items grows
    Scale,
    /// Saturated puts on a table larger than memory
    LargeTable,
    /// Saturated puts against table size
    TableSize,
    /// System calls for each request
    Syscalls,
    /// The load generator's own cost and timing error
    Generator,
    /// Latency and CPU that a router adds to a request
    Hop,
    /// Load on MemDS with warm and cold router caches
    ConstantWork,
    /// All MemDS servers killed under load
    MemdsLoss,
    /// Throughput while a table grows to 64 partitions
    Growth,
    /// Splits of a large partition under load
    Splits,
    /// Throughput against the number of cores
    Cores,
    /// Cost per request and per idle shard, and the ceilings of large clusters
    Sizing,
}

impl Item {
    const HEADLINE: [Item; 9] = [
        Item::Puts,
        Item::Gets,
        Item::ReplicatedPuts,
        Item::Api,
        Item::Production,
        Item::PutCost,
        Item::SparsePuts,
        Item::Transfers,
        Item::Failover,
    ];
    const OTHERS: [Item; 16] = [
        Item::Generator,
        Item::Syscalls,
        Item::Log,
        Item::OpenLoop,
        Item::ControlFlood,
        Item::Memory,
        Item::Scale,
        Item::LargeTable,
        Item::TableSize,
        Item::Hop,
        Item::ConstantWork,
        Item::MemdsLoss,
        Item::Growth,
        Item::Splits,
        Item::Cores,
        Item::Sizing,
    ];
}

/// `forebay-bench figures`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct FiguresArgs {
    /// Run only these measurements
    #[arg(long, value_name = "ITEM", value_delimiter = ',', num_args = 1..)]
    pub(crate) only: Vec<Item>,
    /// Run only the headline measurements: puts, gets, replicated-puts, api, production, put-cost, sparse-puts,
    /// transfers and failover
    #[arg(long, conflicts_with = "only")]
    pub(crate) headline: bool,
    /// Path of `librocksdb.so`, which `put-cost` and `sparse-puts` load and measure
    #[arg(long, value_name = "PATH", value_parser = |path: &str| std::fs::canonicalize(path))]
    pub(crate) rocksdb: Option<PathBuf>,
    /// Directory of PostgreSQL's programs, such as /usr/lib/postgresql/15/bin; `production` then measures it too
    #[arg(long, value_name = "DIR", value_parser = postgres_programs)]
    pub(crate) postgres: Option<PathBuf>,
    /// Size of the data, as a multiple of the memory in `put-cost` and `sparse-puts`, and in `production` of
    /// --memory-limit-mib or else of the page cache
    #[arg(long, value_name = "FACTOR", default_value_t = 10.0, value_parser = factor)]
    pub(crate) times_cache: f64,
    /// Longest time that `put-cost` and `sparse-puts` load one store; the report says if it was not steady by then
    /// [default: 48 times --duration]
    #[arg(long, value_name = "SECONDS", value_parser = crate::amount::seconds(1..=864_000))]
    pub(crate) steady_limit: Option<u64>,
    /// Length of PutItem's rounds at peak rate in `production`, which need checkpoints [default: --duration]
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub(crate) put_duration: Option<u64>,
    /// Length of the rounds of the latency curve in `production` [default: --duration]
    #[arg(long, value_name = "SECONDS", value_parser = crate::amount::seconds(1..=86_400))]
    pub(crate) curve_duration: Option<u64>,
    /// Limit each server of `production` to this much memory, the kernel's cache included, with a cgroup
    #[arg(long, value_name = "MIB", value_parser = mib(64..=1 << 20))]
    pub(crate) memory_limit_mib: Option<u64>,
    /// Add a single server of these stores to the latency curve of `production`
    #[arg(long, value_name = "STORE,…", value_delimiter = ',', value_parser = ["forebay", "postgres"],
          requires_if("postgres", "postgres"))]
    pub(crate) alone: Vec<String>,
    /// Depths at which puts and gets are compared
    #[arg(long, value_delimiter = ',', num_args = 1.., default_value = "1,16",
          value_parser = count32(1..=65_536))]
    pub(crate) depths: Vec<u32>,
    /// Memory of the nodes that `memory`, `table-size`, `production`, `put-cost` and `sparse-puts` measure
    #[arg(long, value_name = "MIB", default_value_t = 128,
          value_parser = mib(32..=1 << 20))]
    pub(crate) memory_mib: u64,
    /// Largest number of items that `scale` tries
    #[arg(long, value_name = "ITEMS", default_value_t = 10_000_000,
          value_parser = count(1000..=u64::MAX))]
    pub(crate) scale_max: u64,
    /// Memory of the node that `scale` measures
    #[arg(long, value_name = "MIB", default_value_t = 2048,
          value_parser = mib(32..=1 << 20))]
    pub(crate) scale_memory_mib: u64,
    /// Records of `large-table`
    #[arg(long, value_name = "RECORDS", default_value_t = 4_000_000,
          value_parser = count(1000..=u64::MAX))]
    pub(crate) table_records: u64,
    /// Keep the data of `large-table` in DIR, and skip the load if the data is already there
    #[arg(long, value_name = "DIR")]
    pub(crate) keep_data: Option<PathBuf>,
    /// Path of another `forebay` binary, which `large-table`, `table-size` and `production`
    /// alternate with this one, and which `put-cost` and `sparse-puts` run before this one
    #[arg(long, value_name = "PATH", value_parser = crate::fleet::program)]
    pub(crate) against: Option<PathBuf>,
    /// Connections that flood the operator HTTP
    #[arg(long, default_value_t = 16, value_parser = count32(1..=64))]
    pub(crate) flood_connections: u32,
    /// Flood rate, as a percentage of the operator HTTP endpoint's peak; 100 floods without pause
    #[arg(long, value_name = "PERCENT", default_value_t = 10,
          value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) flood_percent: u32,
    /// Partitions of the table of `constant-work`
    #[arg(long, default_value_t = 1000, value_parser = count32(1..=1024))]
    pub(crate) partitions: u32,
    /// Size of the partition for `splits`, in 10^9 bytes
    #[arg(long, value_name = "GB", default_value_t = 4.0, value_parser = gigabytes)]
    pub(crate) split_gigabytes: f64,
    /// Number of splits that `splits` performs
    #[arg(long, default_value_t = 20, value_parser = count32(1..=1000))]
    pub(crate) splits: u32,
    /// The most shards of a node in `cores` and `sizing` [default: two thirds of the cores; 8]
    #[arg(long, value_parser = clap::value_parser!(u16).range(2..=256))]
    pub(crate) shards: Option<u16>,
    #[command(flatten)]
    pub(crate) bench: BenchArgs,
}

fn postgres_programs(text: &str) -> Result<PathBuf, &'static str> {
    let has_all = |dir: &PathBuf| {
        ["initdb", "postgres", "psql", "pgbench"].iter().all(|it| dir.join(it).is_file())
    };
    std::fs::canonicalize(text)
        .ok()
        .filter(has_all)
        .ok_or("expected a directory with initdb, postgres, psql and pgbench")
}

fn factor(text: &str) -> Result<f64, &'static str> {
    let factor = text.parse().ok().filter(|factor| (0.01..=1000.0).contains(factor));
    factor.ok_or("expected a number from 0.01 to 1000")
}

/// The page that the measurements write, and what they share.
struct Figures<'a> {
    args: &'a FiguresArgs,
    runner: &'a Runner,
    probe: Probe,
    page: String,
    contests: Vec<Contest>,
    /// The rows of the summary.
    ranks: Vec<[String; 4]>,
}

/// `forebay-bench figures`.
pub(crate) fn figures(args: &FiguresArgs) -> Result<(), BenchError> {
    let runner = &Runner::start(2, args.bench.report.as_deref())?;
    let probe = Probe::prepare(&args.bench.data_dir)?;
    let mut bench = Figures {
        args,
        runner,
        probe,
        page: String::new(),
        contests: Vec::new(),
        ranks: Vec::new(),
    };
    bench.say(&format!(
        "# Figures\n\nBuild: {}  \n{}",
        headline::VERSION,
        args.bench.machine_lines().replace('\n', "  \n")
    ));
    let mut failed = None;
    for item in
        Item::HEADLINE.into_iter().chain(Item::OTHERS.into_iter().filter(|_| !args.headline))
    {
        if !args.only.is_empty() && !args.only.contains(&item) {
            continue;
        }
        let measured = match item {
            Item::Puts => requests::puts(&mut bench),
            Item::Gets => requests::gets(&mut bench),
            Item::ReplicatedPuts => requests::replicated_puts(&mut bench),
            Item::Api => requests::api(&mut bench),
            Item::Production => production::production(&mut bench),
            Item::PutCost => production::cost::put_cost(&mut bench),
            Item::SparsePuts => sparse::sparse_puts(&mut bench),
            Item::Transfers => headline::transfers(&mut bench),
            Item::Failover => headline::failover(&mut bench),
            Item::Log => log::log(&mut bench),
            Item::OpenLoop => open_loop::open_loop(&mut bench),
            Item::ControlFlood => control_flood::control_flood(&mut bench),
            Item::Memory => memory::memory(&mut bench),
            Item::Scale => scale::scale(&mut bench),
            Item::LargeTable => table_size::large_table(&mut bench),
            Item::TableSize => table_size::table_size(&mut bench),
            Item::Syscalls => syscalls::syscalls(&mut bench),
            Item::Generator => generator::generator(&mut bench),
            Item::Hop => hop::hop(&mut bench),
            Item::ConstantWork => constant_work::constant_work(&mut bench),
            Item::MemdsLoss => memds_loss::memds_loss(&mut bench),
            Item::Growth => growth::growth(&mut bench),
            Item::Splits => splits::splits(&mut bench),
            Item::Cores => cores::cores(&mut bench),
            Item::Sizing => sizing::sizing(&mut bench),
        };
        // What one item met is told in its place; the others are still worth having.
        if let Err(error) = measured {
            bench.say(&format!("**Not measured:** {error}\n"));
            failed.get_or_insert(error);
        }
    }
    bench.summarise();
    bench.say(&format!("Measured in {:.0} s.\n", runner.began.elapsed().as_secs_f64()));
    runner.publish("figures", &bench.page, &bench.contests)?;
    failed.map_or(Ok(()), Err)
}

impl Figures<'_> {
    /// Prints a paragraph, and keeps it for the report.
    fn say(&mut self, text: &str) {
        println!("{text}");
        self.page.push_str(text);
        self.page.push('\n');
    }

    /// A title, and what is measured in a sentence or two.
    fn begin(&mut self, title: &str, explanation: &str) {
        self.say(&format!("## {title}\n\n{explanation}\n"));
    }

    /// Commands, as a block of code.
    fn say_commands<'c>(&mut self, commands: impl IntoIterator<Item = &'c String>) {
        let mut lines: Vec<&str> = Vec::new();
        for command in commands {
            if !lines.contains(&command.as_str()) {
                lines.push(command);
            }
        }
        self.say(&format!("```\n{}\n```\n", lines.join("\n")));
    }

    /// Holds a contest; its rounds go to stderr, its summary onto the page.
    fn hold(&mut self, title: &str, entrants: &[Entrant<'_>]) -> Result<Contest, BenchError> {
        let rules = self.args.bench.rules();
        let mut show = |text: &str| eprintln!("{title}: {text}");
        let contest = contest::hold(title, entrants, &rules, &self.probe, &mut show)?;
        self.say_commands(&contest.commands);
        self.say(&contest.markdown());
        self.contests.push(contest.clone());
        Ok(contest)
    }

    /// One measurement.
    fn duration(&self) -> Duration {
        Duration::from_secs(self.args.bench.duration)
    }
}

/// How long a checkpoint may keep a figure waiting.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(180);

/// The node publishes its counters every quarter of a second.
const PUBLISHED_AFTER: Duration = Duration::from_millis(600);

/// The counters of `member`, no older than this call.
fn published(member: &Member) -> Result<Metrics, BenchError> {
    std::thread::sleep(PUBLISHED_AFTER);
    member.metrics()
}

/// Waits until everything that `member` acknowledged is in its tree, then reads its counters.
fn settled(member: &Member) -> Result<Metrics, BenchError> {
    poll("waiting for a checkpoint", SETTLE_TIMEOUT, Duration::ZERO, || {
        let metrics = published(member)?;
        let overlay = metrics.shard("overlay_active_bytes") + metrics.shard("overlay_frozen_bytes");
        Ok((overlay == 0.0).then_some(metrics).ok_or(format!("{overlay} bytes are in the overlay")))
    })
}
