//! `figures --only sizing`: the costs and ceilings in `RESULTS.md`.
//!
//! It counts what three nodes spend per request and while idle, with one shard each and with several. Counts and CPU
//! time hold on a machine that is too small to show the speed. [`ceilings`] extrapolates from them.

mod ceilings;

use std::net::SocketAddr;
use std::time::Instant;

use forebay_core::plural::counted;
use forebay_launcher::procfs;

use super::{Figures, PUBLISHED_AFTER};
use crate::compare::BenchArgs;
use crate::compare::statistics::{Spread, quotient};
use crate::compare::table::{Table, micros};
use crate::error::BenchError;
use crate::fleet::cluster::{Cluster, Layout};
use crate::fleet::ports::free_address;
use crate::fleet::{Place, client};
use crate::report::json::Report;
use crate::runner::observe::until_led;
use crate::runner::tables::{connect, create_patiently};

const GROUPS_PER_SHARD: u32 = 16;
/// The ports of a node and its roles must fit one of the launcher's blocks.
const SHARDS_MAX: u16 = 32;
/// Connections of the native protocol, and the requests in flight for each of them and each shard of a node.
const NATIVE_LOAD: (u16, u16) = (8, 16);

/// The columns of a [`Cost`].
const COLUMNS: [&str; 9] = [
    "CPU µs",
    "shards",
    "router",
    "MemDS",
    "GAC",
    "peer messages",
    "packets",
    "network bytes",
    "disk bytes",
];
/// The prefixes of the threads' names, for the first columns.
const THREADS: [&str; 5] = ["", "shard-", "router-", "memds", "gac"];

/// What all nodes have spent together.
type Cost = [f64; COLUMNS.len()];

pub(super) fn sizing(bench: &mut Figures<'_>) -> Result<(), BenchError> {
    let (args, many) = (&bench.args.bench, bench.args.shards.unwrap_or(8).min(SHARDS_MAX));
    let mut table = Table::of(["per"].into_iter().chain(COLUMNS).map(str::to_owned).collect());
    let mut row = |name: &str, cost: Cost| {
        eprintln!("{name}: {} µs", micros(cost[0]));
        table.cells([name.to_owned()].into_iter().chain(cost.map(micros)).collect());
        cost
    };
    let rig = Rig::start(bench, 1)?;
    bench.begin_cluster(
        "Sizing",
        &format!(
            "{}. Three nodes without TLS, {GROUPS_PER_SHARD} groups a shard, cached values of {} B, {} native requests in \
             flight per shard of a node, {} HTTP connections. Medians of {} of {} s, summed over the nodes. \
             Packets and network bytes are all that crosses this machine's loopback interface.", rig.cluster.forebay(&["--version".to_owned()])?.lines().collect::<Vec<_>>().join(", "), args.value_bytes, NATIVE_LOAD.0 * NATIVE_LOAD.1, args.connections, counted(args.rounds, "round"), args.duration),
    );
    row("idle shard and second, 3 × 1", rig.idle()?);
    rig.load()?;
    row("Get, 3 × 1", rig.native("gets")?);
    row("GetItem, 3 × 1", rig.api("gets")?);
    let put_on_one = row("Put, 3 × 1", rig.native("puts")?);
    row("PutItem, 3 × 1", rig.api("puts")?);
    drop(rig);

    let rig = Rig::start(bench, many)?;
    let idle = row(&format!("idle shard and second, 3 × {many}"), rig.idle()?);
    rig.load()?;
    row(&format!("Get, 3 × {many}"), rig.native("gets")?);
    let get_item = row(&format!("GetItem, 3 × {many}"), rig.api("gets")?);
    let put_on_many = row(&format!("Put, 3 × {many}"), rig.native("puts")?);
    let put_item = row(&format!("PutItem, 3 × {many}"), rig.api("puts")?);
    drop(rig);

    bench.say(&table.render());
    let ratio = quotient(put_on_many[0], put_on_one[0]);
    bench.say(&format!(
        "CPU per Put with {many} shards a node is {ratio:.2} times that with one.\n"
    ));
    bench.say(&format!("**Computed** from the rows for 3 × {many}, not measured:\n"));
    bench.say(&ceilings::table(idle, get_item, put_item).render());
    Ok(())
}

/// A cluster with all roles.
struct Rig<'a> {
    args: &'a BenchArgs,
    place: Place,
    shards: u16,
    cluster: Cluster,
    api: SocketAddr,
    /// The variables with an access key, for `env`.
    key: [String; 2],
}

impl Rig<'_> {
    fn start<'a>(bench: &Figures<'a>, shards: u16) -> Result<Rig<'a>, BenchError> {
        let (args, place) = (&bench.args.bench, bench.cluster_place());
        let api = free_address()?;
        // Every round includes checkpoints, however few writes a shard gets.
        let lines = "log_segments = 4\ncheckpoint_seconds = 2\n".to_owned();
        let memory_mib = 128 * u64::from(shards);
        let shape = Layout { shards, api: Some(api), memory_mib, lines, ..Layout::default() };
        let cluster = Cluster::start_of("sizing", &place, &shape)?;
        bench.runner.block_on(async {
            let client = connect(&cluster).await?;
            let partitions = GROUPS_PER_SHARD * u32::from(shards);
            create_patiently(&client, "metered", 1).await?;
            create_patiently(&client, "usertable", partitions).await?;
            // With the system group.
            until_led(&cluster, partitions + 2)
        })?;
        // GAC servers poll at their full rate only while a table has a limit.
        let node = cluster.natives()[0].to_string();
        cluster.admin([
            "table",
            "--node",
            &node,
            "metered",
            "--read-units=1",
            "--write-units=1",
        ])?;
        let [id, secret] = cluster.create_key()?;
        let key = [format!("AWS_ACCESS_KEY_ID={id}"), format!("AWS_SECRET_ACCESS_KEY={secret}")];
        Ok(Rig { args, place, shards, cluster, api, key })
    }

    fn idle(&self) -> Result<Cost, BenchError> {
        self.median(|| {
            let began = Instant::now();
            std::thread::sleep(std::time::Duration::from_secs(self.args.duration));
            Ok(began.elapsed().as_secs_f64() * 3.0 * f64::from(self.shards))
        })
    }

    fn load(&self) -> Result<(), BenchError> {
        self.generator(&format!("load --target {}", self.cluster.url()?), None)
    }

    fn native(&self, workload: &str) -> Result<Cost, BenchError> {
        let (url, (connections, depth)) = (self.cluster.url()?, NATIVE_LOAD);
        let depth = depth * self.shards;
        self.requests(workload, &format!("{url} --connections {connections} --depth {depth}"))
    }

    fn api(&self, workload: &str) -> Result<Cost, BenchError> {
        let (api, connections) = (self.api, self.args.connections);
        self.requests(workload, &format!("dynamodb+http://{api} --connections {connections}"))
    }

    fn requests(&self, workload: &str, target: &str) -> Result<Cost, BenchError> {
        let (duration, dir) = (self.args.duration, self.cluster.dir().join("report"));
        let words =
            format!("run --workload {workload} --duration {duration} --warmup 0 --target {target}");
        self.median(|| {
            self.generator(&words, Some(format!("--report={}", dir.display())))?;
            let path = dir.join("report.json");
            let report =
                std::fs::read(&path).and_then(|json| Ok(serde_json::from_slice::<Report>(&json)?));
            Ok(report.map_err(|source| BenchError::File { path, source })?.successes() as f64)
        })
    }

    /// Runs this binary in a process of its own, because it takes access keys only from its environment.
    fn generator(&self, words: &str, last: Option<String>) -> Result<(), BenchError> {
        let program = std::env::current_exe()
            .map_err(|source| BenchError::Io { what: "finding this binary", source })?;
        let BenchArgs { records, value_bytes, .. } = self.args;
        let words = format!("{words} --records {records} --value-bytes {value_bytes}");
        let mut all = vec!["-i".to_owned()];
        all.extend(self.key.iter().cloned().chain([program.display().to_string()]));
        all.extend(words.split(' ').map(str::to_owned).chain(last));
        client::run("env", &all, &Place { core: self.args.client_core, ..self.place.clone() })
            .map(drop)
    }

    /// Each column's median over the rounds of `work`, which returns what to divide by.
    fn median(&self, work: impl Fn() -> Result<f64, BenchError>) -> Result<Cost, BenchError> {
        let mut rounds: Vec<Cost> = Vec::new();
        std::thread::sleep(PUBLISHED_AFTER);
        for _ in 0..self.args.rounds {
            // In this order, reading the metrics is not counted.
            let (published, cpu, network) = (self.published()?, self.cpu_micros(), loopback());
            let before = cost(cpu, network, published);
            let count = work()?;
            let after = cost(self.cpu_micros(), loopback(), self.published()?);
            rounds.push(std::array::from_fn(|at| quotient(after[at] - before[at], count)));
        }
        let column = |at: usize| rounds.iter().map(|cost| cost[at]).collect::<Vec<_>>();
        Ok(std::array::from_fn(|at| Spread::of(&column(at)).median))
    }

    fn cpu_micros(&self) -> [f64; THREADS.len()] {
        THREADS.map(|prefix| procfs::cpu_nanos(self.cluster.pids(), prefix) as f64 / 1e3)
    }

    /// Messages between shards, and bytes written to disk.
    fn published(&self) -> Result<[f64; 2], BenchError> {
        let nodes = self.cluster.metrics()?;
        let sum = |name| nodes.iter().map(|node| node.shard(name)).sum::<f64>();
        let disk_bytes = sum("log_written_bytes_total") + sum("checkpoint_written_bytes_total");
        Ok([sum("link_sent_messages_total"), disk_bytes])
    }
}

fn cost(cpu: [f64; THREADS.len()], [bytes, packets]: [f64; 2], [messages, disk]: [f64; 2]) -> Cost {
    let [all, shards, router, memds, gac] = cpu;
    [all, shards, router, memds, gac, messages, packets, bytes, disk]
}

/// The bytes and packets that the loopback interface has carried.
fn loopback() -> [f64; 2] {
    let text = std::fs::read_to_string("/proc/net/dev").unwrap_or_default();
    let line = text.lines().find_map(|line| line.trim_start().strip_prefix("lo:"));
    let mut numbers = line.unwrap_or_default().split_whitespace().flat_map(str::parse::<f64>);
    [(); 2].map(|()| numbers.next().unwrap_or(0.0))
}
