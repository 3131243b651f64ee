//! The arguments of `load`, `run` and `verify-ledger`. Other commands build them too, to start loads
//! and runs of their own.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;

use crate::amount::{bytes, count, count32, micros, millis, seconds};
use crate::error::BenchError;
use crate::generator::Arrivals;
use crate::protocols::TargetUrl;
use crate::workload::{
    Distribution, KEY_BYTES_MAX, KEY_BYTES_MIN, RunShapeArgs, ShapeArgs, WorkloadArg,
};

/// Parses a subcommand's command line, which starts with the subcommand's name.
pub(crate) fn parse<A: Args>(
    words: impl IntoIterator<Item = impl Into<OsString> + Clone>,
) -> Result<A, clap::Error> {
    let command = A::augment_args(clap::Command::new("forebay-bench"));
    A::from_arg_matches(&command.try_get_matches_from(words)?)
}

/// What every command says about the data.
#[derive(Clone, Debug, Args)]
pub(crate) struct DataArgs {
    /// The store: forebay://HOST:PORT[,HOST:PORT…], redis://HOST:PORT, etcd://HOST:PORT[,HOST:PORT…],
    /// dynamodb+http://HOST:PORT, dynamodb+https://HOST:PORT, memcached://HOST:PORT or floor://HOST:PORT
    #[arg(long, value_name = "URL", default_value = "forebay://127.0.0.1:4700")]
    pub(crate) target: TargetUrl,
    #[command(flatten)]
    pub(crate) trust: TrustArgs,
    /// Table for the records (created if absent; redis has none)
    #[arg(long, default_value = "usertable")]
    pub(crate) table: String,
    /// Key length; a key is `user` followed by zero-padded digits
    #[arg(long, value_name = "BYTES", default_value_t = 24,
          value_parser = bytes(KEY_BYTES_MIN as u64..=KEY_BYTES_MAX as u64))]
    pub(crate) key_bytes: u64,
    /// Timeout of one operation; an operation that times out counts as an error
    #[arg(long = "timeout", value_name = "MILLISECONDS", default_value_t = 10_000,
          value_parser = millis(1..=3_600_000))]
    pub(crate) timeout_millis: u64,
}

/// Whom to believe about a server's name.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct TrustArgs {
    /// With dynamodb+https: trust only the CA certificates in this PEM file [default: the system's]
    #[arg(long, value_name = "FILE")]
    pub(crate) ca_file: Option<PathBuf>,
}

/// Longest file of certificates.
const CA_BYTES_MAX: u64 = 4 << 20;

impl TrustArgs {
    /// The file's content.
    pub(crate) fn read(&self) -> Result<Option<String>, BenchError> {
        let Some(path) = &self.ca_file else { return Ok(None) };
        let failed = |source| BenchError::File { path: path.clone(), source };
        let bytes = std::fs::metadata(path).map_err(failed)?.len();
        if bytes > CA_BYTES_MAX {
            let words =
                format!("--ca-file: the file has {bytes} bytes; the limit is {CA_BYTES_MAX}");
            return Err(BenchError::Usage(words));
        }
        let text = forebay_core::text::decode(&std::fs::read(path).map_err(failed)?);
        let encoding = |source| BenchError::Encoding { path: path.clone(), source };
        text.map(Some).map_err(encoding)
    }
}

/// What load and run share.
#[derive(Clone, Debug, Args)]
pub(crate) struct TrafficArgs {
    #[command(flatten)]
    pub(crate) data: DataArgs,
    /// Records in the table
    #[arg(long, default_value_t = 100_000,
          value_parser = count(1..=100_000_000_000))]
    pub(crate) records: u64,
    /// Value length
    #[arg(long, value_name = "BYTES", default_value_t = 100,
          value_parser = bytes(1..=390_000))]
    pub(crate) value_bytes: u64,
    /// Generator threads
    #[arg(long, default_value_t = 1, value_parser = count32(1..=1024))]
    pub(crate) threads: u32,
    /// Pin the generator threads to these cores, round-robin
    #[arg(long, value_name = "CORE", num_args = 1.., value_delimiter = ',')]
    pub(crate) core: Vec<usize>,
    /// Seed for keys, values and the operation mix; the same seed repeats a run
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    #[command(flatten)]
    pub(crate) shape: ShapeArgs,
}

/// `load`.
#[derive(Clone, Debug, Args)]
pub(crate) struct LoadArgs {
    #[command(flatten)]
    pub(crate) traffic: TrafficArgs,
    /// Take the record count, value sizes and sort keys from this scenario file
    #[arg(long, visible_alias = "scenario", value_name = "FILE.toml")]
    pub(crate) workload: Option<WorkloadArg>,
    /// Total connections, across all threads
    #[arg(long, default_value_t = 16, value_parser = count32(1..=100_000))]
    pub(crate) connections: u32,
    /// Operations outstanding on each connection
    #[arg(long, default_value_t = 16, value_parser = count32(1..=65_536))]
    pub(crate) depth: u32,
    /// Distribute the load over these `forebay-bench worker` processes. --connections is the total,
    /// --threads is per worker. Each worker uses its own --core and the credentials in its own
    /// environment
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',', num_args = 1..,
          value_parser = worker_address, conflicts_with_all = ["core", "ledger"])]
    pub(crate) workers: Vec<String>,
    /// Write checksummed values, and log each acknowledged record in FILE
    #[arg(long, value_name = "FILE")]
    pub(crate) ledger: Option<PathBuf>,
    /// After the load, read back every record in the ledger; exit code 1 if any is lost. To test
    /// failover, kill a cluster node during the load
    #[arg(long, requires = "ledger")]
    pub(crate) verify: bool,
}

/// `run`.
#[derive(Clone, Debug, Args)]
pub(crate) struct RunArgs {
    /// Operation mix: a to f, puts, gets, ledger, or a scenario file
    #[arg(long, visible_alias = "scenario", value_name = "NAME|FILE.toml", default_value = "a")]
    pub(crate) workload: WorkloadArg,
    #[command(flatten)]
    pub(crate) traffic: TrafficArgs,
    /// Total connections, across all threads
    #[arg(long, default_value_t = 64, value_parser = count32(1..=100_000))]
    pub(crate) connections: u32,
    /// Operations outstanding on each connection
    #[arg(long, default_value_t = 1, value_parser = count32(1..=65_536))]
    pub(crate) depth: u32,
    /// Seconds to measure [default: 10; with --spawn 30]
    #[arg(long, value_name = "SECONDS",
          value_parser = seconds(1..=864_000))]
    pub(crate) duration: Option<u64>,
    /// Seconds of warm-up before the measurement
    #[arg(long, value_name = "SECONDS", default_value_t = 1,
          value_parser = seconds(0..=86_400))]
    pub(crate) warmup: u64,
    /// Run an open loop at this rate, and measure latency from each intended start [default: closed
    /// loop]
    #[arg(long, value_name = "OPS_PER_SECOND",
          value_parser = count(1..=100_000_000))]
    pub(crate) rate: Option<u64>,
    /// Arrival process of an open loop
    #[arg(long, value_enum, default_value = "fixed")]
    pub(crate) arrivals: Arrivals,
    /// Override the workload's key distribution: uniform, zipfian, zipfian:THETA, latest,
    /// latest:THETA, sequential, hotspot:KEYS,OPS or moving-hotspot:KEYS,OPS,EVERY (KEYS and OPS in
    /// percent, EVERY in operations)
    #[arg(long)]
    pub(crate) distribution: Option<Distribution>,
    /// Write report.html, report.json, latency.svg and the raw histograms (.hlog, .hgrm) into DIR
    #[arg(long, value_name = "DIR")]
    pub(crate) report: Option<PathBuf>,
    /// Give the generator threads real-time priority (SCHED_FIFO; needs root)
    #[arg(long)]
    pub(crate) realtime: bool,
    /// Busy-poll instead of sleeping. This uses a full core per thread, and removes tens of
    /// microseconds of wake-up time from the latencies (`self-test` shows how much)
    #[arg(long, requires = "rate")]
    pub(crate) spin: bool,
    #[command(flatten)]
    pub(crate) shape: RunShapeArgs,
    #[command(flatten)]
    pub(crate) find: FindRateArgs,
    /// Log each acknowledged put in FILE (with --workload ledger)
    #[arg(long, value_name = "FILE")]
    pub(crate) ledger: Option<PathBuf>,
    /// After the run, read back every put in the ledger, and report any that are missing. The run
    /// reopens lost connections, so you can kill a cluster node to test failover
    #[arg(long, requires = "ledger")]
    pub(crate) verify: bool,
    /// Start Forebay in a fresh directory, load it, find its peak throughput, and measure at half
    /// of that (or at --rate)
    #[arg(long, conflicts_with_all = ["target", "ledger", "realtime"])]
    pub(crate) spawn: bool,
    /// Parent of the temporary data directory for --spawn [default: the current directory]
    #[arg(long, value_name = "DIR", requires = "spawn")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Generate the load on these `forebay-bench worker` processes, and merge their results into
    /// one report. --connections and --rate are totals, --threads is per worker. Each worker uses
    /// its own --core and the credentials in its own environment
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',', num_args = 1..,
          value_parser = worker_address, conflicts_with_all = ["ledger", "spawn", "core"])]
    pub(crate) workers: Vec<String>,
    /// Extra remarks that the calling command adds to the report.
    #[arg(skip)]
    pub(crate) remarks: Vec<String>,
}

impl RunArgs {
    /// Seconds to measure; `default` if the command line does not say.
    pub(crate) fn duration_or(&self, default: u64) -> u64 {
        self.duration.unwrap_or(default)
    }
}

/// `verify-ledger`.
#[derive(Clone, Debug, Args)]
pub(crate) struct VerifyArgs {
    /// The store: forebay://HOST:PORT or redis://HOST:PORT
    #[arg(long, value_name = "URL")]
    pub(crate) target: TargetUrl,
    #[command(flatten)]
    pub(crate) trust: TrustArgs,
    /// The file that `run --workload ledger --ledger FILE` or `load --ledger FILE` wrote
    #[arg(long, value_name = "FILE")]
    pub(crate) ledger: PathBuf,
    /// Timeout of one read
    #[arg(long = "timeout", value_name = "MILLISECONDS", default_value_t = 10_000,
          value_parser = millis(1..=3_600_000))]
    pub(crate) timeout_millis: u64,
}

/// What is searched for.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct FindRateArgs {
    /// Search for the highest rate whose p99 stays within --p99-us; starts at --rate, or 1000
    #[arg(long, requires = "p99_us", conflicts_with_all = ["ledger", "spawn", "think_time"])]
    pub(crate) find_rate: bool,
    /// The p99 latency limit for --find-rate
    #[arg(long, value_name = "MICROSECONDS", requires = "find_rate",
          value_parser = micros(1..=60_000_000))]
    pub(crate) p99_us: Option<u64>,
}

/// `HOST:PORT`, as one writes it.
fn worker_address(text: &str) -> Result<String, String> {
    match text.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => {
            Ok(text.to_owned())
        }
        _ => Err("expected HOST:PORT of a `forebay-bench worker`".to_owned()),
    }
}
