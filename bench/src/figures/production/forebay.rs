//! The production workload for a Forebay cluster.

use std::time::Duration;

use forebay_launcher::metrics::{Metrics, total};
use forebay_launcher::procfs;
use forebay_net::ring;

use super::Figures;
use super::store::{Measured, Round, Servers};
use crate::compare::contest;
use crate::error::BenchError;
use crate::fleet::Place;
use crate::fleet::cluster::{Cluster, Layout};
use crate::fleet::ports::free_address;
use crate::protocols::dynamodb;
use crate::runner::observe::poll;
use crate::runner::production::{
    CREATE_TABLE, ITEM_BYTES, ORDER_INDEX_KEY, VALUE_BYTES, create_index, create_index_on, quiet,
    running_job,
};
use crate::sys;

/// Each cause of device traffic, with its metrics of bytes written and bytes read.
pub(super) const CAUSES: [(&str, [&str; 2]); 6] = [
    ("WAL / its verification", ["log_written", "maintenance_verified"]),
    ("WAL compaction", ["log_compaction_written", "log_compaction_read"]),
    ("leaves", ["pages_leaf_written", "pages_leaf_read"]),
    ("interior pages", ["pages_interior_written", "pages_interior_read"]),
    ("change log", ["pages_change_log_written", "pages_change_log_read"]),
    ("extents", ["pages_extent_written", "pages_extent_read"]),
];
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const WAIT_MAX: Duration = Duration::from_secs(3_600);

/// What a cluster is loaded with.
#[derive(Clone, Copy)]
pub(super) enum Contents {
    /// The items of `production`.
    TenAttributes,
    /// The items of `put-cost`. Its Gets are eventually consistent, so that one replica serves all partitions.
    Orders,
}

/// A cluster with its items.
pub(super) struct Loaded {
    pub(super) cluster: Cluster,
    /// The arguments of `run` that describe the table.
    data: String,
}

/// Starts the nodes, and loads the table. The first call decides the number of `records`.
pub(super) fn load(
    bench: &mut Figures<'_>,
    name: &'static str,
    place: &Place,
    (nodes, contents): (usize, Contents),
    records: &mut Option<u64>,
) -> Result<Loaded, BenchError> {
    let (args, api) = (bench.args, free_address()?);
    let shape = Layout {
        nodes,
        api: Some(api),
        tls: true,
        archived: true,
        memory_mib: args.memory_mib,
        ..Layout::default()
    };
    let cluster = Cluster::start_of(&name.replace(' ', "-"), place, &shape)?;
    // It rejects a directory whose name has spaces.
    cluster.url()?;
    dynamodb::sign_with(api, cluster.create_key()?);
    let certificates = cluster.certificates().expect("it has TLS").display().to_string();
    cluster.client(CREATE_TABLE)?;
    let cache_bytes = quiet(&cluster)?.shard("cache_capacity_bytes");
    let memory_bytes = args.memory_limit_mib.map_or(cache_bytes, |mib| (mib << 20) as f64);
    let records =
        records.get_or_insert((args.times_cache * memory_bytes / ITEM_BYTES).ceil() as u64);
    let core = args.bench.client_core.map(|core| format!(" --core {core}")).unwrap_or_default();
    let (items, index, reads) = match contents {
        Contents::TenAttributes => ("attributes=10", create_index(1), ""),
        Contents::Orders => ("items=orders", create_index_on(ORDER_INDEX_KEY), " --eventual"),
    };
    let data = format!(
        "--target dynamodb+https://{api}?{items} --ca-file {certificates}/authority.pem --records {records} \
         --value-bytes {VALUE_BYTES} --connections {} --depth 1{core}",
        args.bench.connections
    );
    let load = format!("load {data}");
    let own =
        [format!("forebay {CREATE_TABLE}"), contest::shown(&load), format!("forebay {index}")];
    bench.say_commands(cluster.commands().iter().chain(&own));
    bench.runner.log(&format!("{name}: loading {records} items"));
    contest::load(&load)?;
    bench.runner.log(&format!("{name}: backfilling the index"));
    cluster.client(&index)?;
    quiet(&cluster)?;
    bench.runner.log(&format!("{name}: waiting for its jobs"));
    let loaded = Loaded { cluster, data: data + reads };
    loaded.settle().map(|()| loaded)
}

impl Servers for Loaded {
    fn run(&self, round: Round<'_>, seed: u64) -> Result<Measured, BenchError> {
        let (Loaded { cluster, data, .. }, Round { args, workload, seconds, .. }) = (self, round);
        // pgbench has no other arrivals.
        let rate = round.offered_ops_s.map(|rate| format!(" --rate {rate} --arrivals poisson"));
        let words = format!(
            "run {data} --workload {workload} --distribution uniform --duration {seconds} --warmup {}{}",
            args.warmup,
            rate.unwrap_or_default()
        );
        let metrics = Metrics::read(cluster.https()[0])?;
        let report = contest::run(&format!("{words} --seed {seed}"))?;
        let checkpoints = Metrics::read(cluster.https()[0])?.grown(&metrics, "checkpoint_number");
        let mut index_wait_s = 0.0;
        if workload != "gets" {
            // The backlog's gauge falls about a second after the last delivery.
            let (mut delivered, mut delivered_at) = (0.0, ring::now());
            poll("waiting for the index", WAIT_MAX, POLL_INTERVAL, || {
                let nodes = cluster.metrics()?;
                let count: f64 =
                    nodes.iter().map(|it| it.of("indexer_delivered_changes_total")).sum();
                if count != delivered {
                    (delivered, delivered_at) = (count, ring::now());
                }
                let backlog: f64 = nodes.iter().map(|it| it.of("indexer_backlog_bytes")).sum();
                Ok((backlog == 0.0).then_some(()).ok_or(format!("its backlog has {backlog} bytes")))
            })?;
            let ended_s = report.began_boottime_s + report.warmup_s + report.duration_s;
            index_wait_s = (delivered_at.0 as f64 / 1e9 - ended_s).max(0.0);
        }
        let latencies = |kind| report.ops.get(kind).map_or([0.0; 2], |it| [it.p50_us, it.p99_us]);
        Ok(Measured {
            command: contest::shown(&words),
            operations: report.phases.iter().map(|it| it.overall.count).sum(),
            ops_s: report.successes() as f64 / (report.duration_s + index_wait_s),
            index_wait_s,
            p99_us: report.overall.p99_us,
            get_p50_p99_us: latencies("get"),
            put_p50_p99_us: latencies("put"),
            errors: report.errors as f64,
            checkpoints,
            ..Measured::default()
        })
    }

    fn settle(&self) -> Result<(), BenchError> {
        poll("waiting for the nodes' jobs", WAIT_MAX, 10 * POLL_INTERVAL, || {
            Ok(running_job(&self.cluster)?.map_or(Ok(()), Err))
        })
    }

    fn costs(&self) -> Result<Vec<f64>, BenchError> {
        let (cluster, nodes) = (&self.cluster, self.cluster.metrics()?);
        let totals = [
            cluster.cpu_micros(),
            procfs::cpu_nanos(cluster.pids(), "router") / 1000,
            cluster.pids().filter_map(sys::read_bytes).sum(),
            cluster.written_bytes().unwrap_or(0),
        ];
        let causes = CAUSES.iter().flat_map(|(_, names)| names);
        let by_cause = causes.map(|name| total(&nodes, &format!("{name}_bytes_total")));
        Ok(totals.into_iter().map(|it| it as f64).chain(by_cause).collect())
    }
}
