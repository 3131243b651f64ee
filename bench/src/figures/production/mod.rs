//! `figures --only production`: the DynamoDB API as applications use it, with every cost of a production cluster.

mod pgbench;

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};

use super::{Bench, BenchArgs};
use crate::compare::contest;
use crate::compare::statistics::{Spread, quotient};
use crate::compare::table::{Table, bytes, micros, whole};
use crate::error::BenchError;
use crate::fleet::Place;
use crate::fleet::cluster::{Cluster, Shape};
use crate::fleet::metrics::Metrics;
use crate::fleet::ports::free_port;
use crate::protocols::dynamodb;
use crate::runner::production::{CREATE_INDEX, CREATE_TABLE, ITEM_BYTES, VALUE_BYTES, quiet};
use crate::sys;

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
/// A round of writes with fewer checkpoints does not show a store's steady state.
const CHECKPOINTS_MIN: f64 = 2.0;

/// What each store is to do in one round.
#[derive(Clone, Copy)]
struct Round<'a> {
    args: &'a BenchArgs,
    workload: &'a str,
    seed: u64,
    seconds: u64,
    /// Operations per second in an open loop; None for a closed loop.
    rate: Option<u64>,
}

/// One store's round. Costs are per operation.
#[derive(Default)]
struct Measured {
    command: String,
    rate: f64,
    p50_micros: f64,
    p99_micros: f64,
    cpu_micros: f64,
    router_micros: f64,
    read_bytes: f64,
    written_bytes: f64,
    /// Those that one server completed under the load.
    checkpoints: f64,
    errors: f64,
    /// The bytes of each metric of [`CAUSES`]; empty for a peer.
    by_cause: Vec<f64>,
}

/// A loaded store's name, and the function that measures it.
type Store = (&'static str, Box<dyn Fn(Round<'_>) -> Result<Measured, BenchError>>);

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
    let stores = load_all(bench)?;
    let mut peaks = Table::new([
        "median of rounds",
        "ops/s",
        "p99 us",
        "CPU us",
        "router us",
        "read",
        "written",
        "checkpoints",
        "errors, all rounds",
    ]);
    let mut halves =
        Table::new(["open loop at half of its peak", "ops/s", "p50 us", "p99 us", "errors"]);
    let mut causes = Table::new(labelled("written / read", |at| CAUSES[at].0));
    let (mut commands, mut too_short) = (Vec::new(), BTreeSet::new());
    // With the same seed, a round would find its items in the cache, and leave the index as it is.
    let mut seed = 1;
    for (workload, title) in WORKLOADS {
        let seconds = if workload == "puts" { put_seconds(bench) } else { args.duration };
        let mut results = Vec::from_iter(stores.iter().map(|_| Vec::new()));
        for number in 1..=args.rounds {
            eprintln!("production, {title}: round {number} of {}", args.rounds);
            seed += 1;
            for ((_, measure), rounds) in stores.iter().zip(&mut results) {
                rounds.push(measure(Round { args, workload, seed, seconds, rate: None })?);
            }
        }
        let mut rates = Vec::new();
        seed += 1;
        for ((name, measure), rounds) in stores.iter().zip(results) {
            let (label, rate) = (format!("{title}, {name}"), median(&rounds, |it| it.rate));
            peaks.row(peak_row(&label, &rounds));
            if !rounds[0].by_cause.is_empty() {
                let cell = |at: usize| bytes(median(&rounds, |it| it.by_cause[at]));
                causes.row(labelled(label.clone(), |at| {
                    format!("{} / {}", cell(2 * at), cell(2 * at + 1))
                }));
            }
            if workload != "gets" && rounds.iter().any(|it| it.checkpoints < CHECKPOINTS_MIN) {
                too_short.insert((*name, title));
            }
            let half = measure(Round {
                args,
                workload,
                seed,
                seconds: args.duration,
                rate: Some((rate as u64 / 2).max(1)),
            })?;
            halves.row([
                label,
                whole(half.rate),
                micros(half.p50_micros),
                micros(half.p99_micros),
                whole(half.errors),
            ]);
            commands.extend([rounds[0].command.clone(), half.command]);
            rates.push(((*name).to_owned(), rate));
        }
        bench.rank(&format!("production, {title}"), &rates)?;
    }
    bench.say_commands(&commands);
    bench.say(&peaks.render());
    bench.say(&halves.render());
    bench.say("The WAL's writes include its compaction. A binary that lacks a metric shows 0.\n");
    bench.say(&causes.render());
    for (name, title) in too_short {
        bench.say(&format!("**Not a steady state:** {name} completed fewer than {CHECKPOINTS_MIN} checkpoints in a round of \"{title}\". \
             Raise `--duration`.\n"));
    }
    Ok(())
}

fn put_seconds(bench: &Bench<'_>) -> u64 {
    bench.args.put_duration.unwrap_or(bench.args.bench.duration)
}

/// A label, and a cell for each cause.
fn labelled<T: Clone>(label: T, cell: impl Fn(usize) -> T) -> [T; CAUSES.len() + 1] {
    std::array::from_fn(|at| if at == 0 { label.clone() } else { cell(at - 1) })
}

fn median(rounds: &[Measured], value: impl Fn(&Measured) -> f64) -> f64 {
    Spread::of(&Vec::from_iter(rounds.iter().map(value))).median
}

fn peak_row(label: &str, rounds: &[Measured]) -> [String; 9] {
    [
        label.to_owned(),
        whole(median(rounds, |it| it.rate)),
        micros(median(rounds, |it| it.p99_micros)),
        micros(median(rounds, |it| it.cpu_micros)),
        micros(median(rounds, |it| it.router_micros)),
        bytes(median(rounds, |it| it.read_bytes)),
        bytes(median(rounds, |it| it.written_bytes)),
        whole(median(rounds, |it| it.checkpoints)),
        whole(rounds.iter().map(|it| it.errors).sum()),
    ]
}

fn load_all(bench: &mut Bench<'_>) -> Result<Vec<Store>, BenchError> {
    let (args, place) = (bench.args, bench.cluster_place());
    let other = args.against.as_ref().map(|it| ("forebay-other", place.of_program(it)));
    let (mut stores, mut records, mut tls) = (Vec::<Store>::new(), None, None);
    for (name, place) in other.into_iter().chain([("forebay", place)]) {
        let (cluster, data) = load(bench, name, &place, &mut records)?;
        // pgbench encrypts, but does not verify the server's certificate.
        tls = cluster.certificates().map(|dir| ["n1.pem", "n1.key"].map(|it| dir.join(it)));
        stores.push((name, Box::new(move |round| measure(&cluster, &data, round))));
    }
    if let (Some(programs), Some(records), Some(tls)) = (&args.postgres, records, tls) {
        let postgres = pgbench::load(bench, programs, records, tls)?;
        stores.push(("postgres", Box::new(move |round| pgbench::measure(&postgres, round))));
    }
    Ok(stores)
}

/// Also returns the arguments that `load` and `run` share. The first cluster's cache decides the number of `records`.
fn load(
    bench: &mut Bench<'_>,
    name: &'static str,
    place: &Place,
    records: &mut Option<u64>,
) -> Result<(Cluster, String), BenchError> {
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
    cluster.client(CREATE_TABLE)?;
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
    let own = [
        format!("forebay {CREATE_TABLE}"),
        contest::shown(&load),
        format!("forebay {CREATE_INDEX}"),
    ];
    bench.say_commands(cluster.commands().iter().chain(&own));
    contest::load(&load)?;
    eprintln!("production: loaded {records} items; backfilling the index");
    cluster.client(CREATE_INDEX)?;
    quiet(&cluster)?;
    Ok((cluster, data))
}

fn measure(cluster: &Cluster, data: &str, round: Round<'_>) -> Result<Measured, BenchError> {
    let Round { workload, seed, seconds, rate, .. } = round;
    let rate = rate.map(|rate| format!(" --rate {rate}")).unwrap_or_default();
    let words = format!(
        "run {data} --workload {workload} --distribution uniform --duration {seconds} --warmup 0{rate}"
    );
    let counters = || {
        let router_micros = sys::named_threads_cpu_nanos(cluster.pids(), "router") / 1000;
        let read_bytes = cluster.pids().filter_map(sys::read_bytes).sum::<u64>();
        [cluster.cpu_micros(), router_micros, read_bytes, cluster.written_bytes().unwrap_or(0)]
    };
    let (before, causes_before) = (counters(), bytes_by_cause(cluster)?);
    let metrics = Metrics::read(cluster.https()[0])?;
    let report = contest::run(&format!("{words} --seed {seed}"))?;
    let checkpoints = Metrics::read(cluster.https()[0])?.grown(&metrics, "checkpoint_number");
    quiet(cluster)?;
    let (after, operations) = (counters(), report.achieved_ops_s * report.duration_s);
    let [cpu_micros, router_micros, read_bytes, written_bytes] =
        std::array::from_fn(|at| quotient(after[at].saturating_sub(before[at]) as f64, operations));
    let causes = bytes_by_cause(cluster)?.into_iter().zip(causes_before);
    Ok(Measured {
        command: contest::shown(&words),
        rate: report.achieved_ops_s,
        p50_micros: report.overall.p50_us,
        p99_micros: report.overall.p99_us,
        cpu_micros,
        router_micros,
        read_bytes,
        written_bytes,
        checkpoints,
        errors: report.errors as f64,
        by_cause: causes.map(|(after, before)| quotient(after - before, operations)).collect(),
    })
}

/// The metrics of [`CAUSES`], summed over the nodes.
fn bytes_by_cause(cluster: &Cluster) -> Result<Vec<f64>, BenchError> {
    let nodes =
        cluster.https().iter().map(|node| Metrics::read(*node)).collect::<Result<Vec<_>, _>>()?;
    let sum = |name| nodes.iter().map(|node| node.shard(&format!("{name}_bytes_total"))).sum();
    Ok(CAUSES.iter().flat_map(|(_, names)| names).map(sum).collect())
}
