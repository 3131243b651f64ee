//! `figures --only production`: the DynamoDB API as applications use it, with every cost of a production cluster.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use super::{Bench, SETTLE_TIMEOUT};
use crate::compare::contest;
use crate::compare::statistics::{Spread, quotient};
use crate::compare::table::{Table, bytes, micros, whole};
use crate::error::BenchError;
use crate::fleet::Place;
use crate::fleet::cluster::{Cluster, Shape};
use crate::fleet::metrics::Metrics;
use crate::fleet::ports::free_port;
use crate::protocols::dynamodb;
use crate::sys;

/// The length of each attribute but the key.
const VALUE_BYTES: u64 = 105;
/// With the key and the attributes' names.
const ITEM_BYTES: f64 = 1020.0;
/// A node whose WAL gets fewer bytes of entries in a second is not delivering to the index.
const QUIET_BYTES: f64 = 16_384.0;
const WORKLOADS: [(&str, &str); 3] = [("gets", "GetItem"), ("puts", "PutItem"), ("a", "half each")];
/// Each cause of device traffic, with its metrics of bytes written and bytes read.
const CAUSES: [(&str, [&str; 2]); 6] = [
    ("WAL / its verification", ["log_written", "maintenance_verified"]),
    ("WAL compaction", ["log_compaction_written", "log_compaction_read"]),
    ("leaves", ["pages_leaf_written", "pages_leaf_read"]),
    ("interior pages", ["pages_interior_written", "pages_interior_read"]),
    ("change log", ["pages_change_log_written", "pages_change_log_read"]),
    ("extents", ["pages_extent_written", "pages_extent_read"]),
];
/// The results of a round that come before those of the causes.
const TOTALS: usize = 7;

/// A cluster with its table.
struct Loaded {
    name: &'static str,
    cluster: Cluster,
    /// The arguments that `load` and `run` share.
    data: String,
}

pub(super) fn production(bench: &mut Bench<'_>) -> Result<(), BenchError> {
    let args = &bench.args.bench;
    bench.begin_cluster(
        "The production workload",
        &format!(
            "Signed HTTPS to one router of three nodes with TLS, {} MiB each, and an archive in a directory. Items \
             have 1 KB and ten attributes, and total {} times a node's page cache. Keys are uniform, and reads are \
             consistent. One global index has all attributes, and every PutItem changes its key. CPU and device \
             bytes are those of all nodes per operation, until the index has caught up.",
            bench.args.memory_mib, bench.args.times_cache
        ),
    );
    let place = bench.cluster_place();
    let other = bench.args.against.as_ref().map(|it| ("forebay-other", place.of_program(it)));
    let (mut all, mut records) = (Vec::new(), None);
    for (name, place) in other.into_iter().chain([("forebay", place)]) {
        all.push(load(bench, name, &place, &mut records)?);
    }
    let mut table = Table::new([
        "median of rounds",
        "ops/s",
        "p99 us",
        "CPU us",
        "router us",
        "read",
        "written",
        "errors, all rounds",
    ]);
    let mut causes = Table::new(labelled("written / read", |at| CAUSES[at].0));
    let (mut commands, mut seed) = (Vec::new(), 1);
    for (workload, title) in WORKLOADS {
        let mut results = vec![Vec::new(); all.len()];
        for number in 1..=args.rounds {
            eprintln!("production, {title}: round {number} of {}", args.rounds);
            // With the same seed, a round would find its items in the cache, and leave the index as it is.
            seed += 1;
            for (Loaded { cluster, data, .. }, rounds) in all.iter().zip(&mut results) {
                let words = format!(
                    "run {data} --workload {workload} --distribution uniform --duration {} --warmup 0",
                    args.duration
                );
                rounds.push(round(cluster, &format!("{words} --seed {seed}"))?);
                commands.push(contest::shown(&words));
            }
        }
        let mut rates = Vec::new();
        for (Loaded { name, .. }, rounds) in all.iter().zip(results) {
            let column = |at: usize| Vec::from_iter(rounds.iter().map(|round| round[at]));
            let [rate, p99, cpu, router, read, written] =
                std::array::from_fn(|at| Spread::of(&column(at)).median);
            let (label, errors) = (format!("{title}, {name}"), whole(column(6).iter().sum()));
            let median = |at: usize| bytes(Spread::of(&column(TOTALS + at)).median);
            let cell = |at| format!("{} / {}", median(2 * at), median(2 * at + 1));
            causes.row(labelled(label.clone(), cell));
            table.row([
                label,
                whole(rate),
                micros(p99),
                micros(cpu),
                micros(router),
                bytes(read),
                bytes(written),
                errors,
            ]);
            rates.push(((*name).to_owned(), rate));
        }
        bench.rank(&format!("production, {title}"), &rates)?;
    }
    bench.say_commands(&commands);
    bench.say(&table.render());
    bench.say("The WAL's writes include its compaction. A binary that lacks a metric shows 0.");
    bench.say(&causes.render());
    Ok(())
}

/// A label, and a cell for each cause.
fn labelled<T: Clone>(label: T, cell: impl Fn(usize) -> T) -> [T; CAUSES.len() + 1] {
    std::array::from_fn(|at| if at == 0 { label.clone() } else { cell(at - 1) })
}

/// The first cluster's cache decides the number of `records`.
fn load(
    bench: &mut Bench<'_>,
    name: &'static str,
    place: &Place,
    records: &mut Option<u64>,
) -> Result<Loaded, BenchError> {
    let (args, api) = (bench.args, SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()?)));
    let shape = Shape {
        api: Some(api),
        tls: true,
        archived: true,
        memory_mib: args.memory_mib,
        ..Shape::default()
    };
    let cluster = Cluster::start_of(name, place, &shape)?;
    // It rejects a directory whose name has spaces.
    cluster.url()?;
    dynamodb::sign_with(api, cluster.create_key()?);
    let certificates = cluster.certificates().expect("it has TLS").display().to_string();
    let forebay = |words: &str| {
        let words =
            format!("{words} --node {} --certificates {certificates}", cluster.natives()[0]);
        cluster.forebay(&Vec::from_iter(words.split(' ').map(str::to_owned)))
    };
    let create = "tables create usertable --key id:S --partitions 3";
    let index = "index create usertable by-field1 --key field1:S";
    forebay(create)?;
    let cache_bytes = quiet(&cluster)?.shard("cache_capacity_bytes");
    let records =
        records.get_or_insert((args.times_cache * cache_bytes / ITEM_BYTES).ceil() as u64);
    let core = args.bench.client_core.map(|core| format!(" --core {core}")).unwrap_or_default();
    let data = format!(
        "--target dynamodb+https://{api}?attributes=10 --ca-file {certificates}/authority.pem --records {records} \
         --value-bytes {VALUE_BYTES} --connections {} --depth 1{core}",
        args.bench.connections
    );
    let load = format!("load {data}");
    let own = [format!("forebay {create}"), contest::shown(&load), format!("forebay {index}")];
    bench.say_commands(cluster.commands().iter().chain(&own));
    contest::load(&load)?;
    eprintln!("production: loaded {records} items; backfilling the index");
    forebay(index)?;
    quiet(&cluster)?;
    Ok(Loaded { name, cluster, data })
}

/// One measurement, in the order of the tables' columns.
fn round(cluster: &Cluster, words: &str) -> Result<Vec<f64>, BenchError> {
    let counters = || {
        let router_micros = sys::named_threads_cpu_nanos(cluster.pids(), "router") / 1000;
        let read_bytes = cluster.pids().filter_map(sys::read_bytes).sum::<u64>();
        [cluster.cpu_micros(), router_micros, read_bytes, cluster.written_bytes().unwrap_or(0)]
    };
    let (before, causes_before) = (counters(), bytes_by_cause(cluster)?);
    let report = contest::run(words)?;
    quiet(cluster)?;
    let (after, operations) = (counters(), report.achieved_ops_s * report.duration_s);
    let [cpu, router, read, written] =
        std::array::from_fn(|at| quotient(after[at].saturating_sub(before[at]) as f64, operations));
    let totals: [f64; TOTALS] = [
        report.achieved_ops_s,
        report.overall.p99_us,
        cpu,
        router,
        read,
        written,
        report.errors as f64,
    ];
    let causes = bytes_by_cause(cluster)?.into_iter().zip(causes_before);
    Ok(totals
        .into_iter()
        .chain(causes.map(|(after, before)| quotient(after - before, operations)))
        .collect())
}

/// The metrics of [`CAUSES`], summed over the nodes.
fn bytes_by_cause(cluster: &Cluster) -> Result<Vec<f64>, BenchError> {
    let nodes =
        cluster.https().iter().map(|node| Metrics::read(*node)).collect::<Result<Vec<_>, _>>()?;
    let sum = |name| nodes.iter().map(|node| node.shard(&format!("{name}_bytes_total"))).sum();
    Ok(CAUSES.iter().flat_map(|(_, names)| names).map(sum).collect())
}

/// Waits until the first node, which has a replica of every partition, hardly writes, and its router has the
/// access key. Returns its metrics.
fn quiet(cluster: &Cluster) -> Result<Metrics, BenchError> {
    let (began, node) = (Instant::now(), cluster.https()[0]);
    while began.elapsed() < SETTLE_TIMEOUT {
        let before = Metrics::read(node)?;
        std::thread::sleep(Duration::from_secs(1));
        let after = Metrics::read(node)?;
        if after.grown(&before, "log_entry_bytes_total") < QUIET_BYTES
            && after.of("router_access_keys") > 0.0
        {
            return Ok(after);
        }
    }
    let words = "the nodes still write without a load, or the router has no access key".to_owned();
    Err(BenchError::NotInTime { what: "waiting for the cluster to settle", words })
}
