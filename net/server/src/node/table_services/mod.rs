//! Each node's *table services*: the threads that run the [services](forebay_services) of indexes, streams, TTL, global
//! tables and transaction recovery, off the shards' cores. Metrics, `/status` and the threads' names call them `indexer`.
//!
//! Each thread works for a few shards, and the first one also runs the coordinator.
//! The pump starts when one of these shards first holds a change queue, or leads a system group whose tables have features.
//! The coordinator starts only in the second case.
//! Recovery starts when it first leads a partition that has served transactions. The thread keeps no state that a
//! restart needs, so a shutdown does not wait for it.
//!
//! | module | job |
//! |---|---|
//! | `shards` | the services' transport |
//! | `regions` | its clients of other regions |
//! | `pairings` | keeps the other regions' nodes and certificates current |
//! | `report` | health, status and metrics |

mod pairings;
mod regions;
mod report;
mod shards;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use forebay_net::metrics::ShardMetrics;
use forebay_net::node::config::NodeConfig;
use forebay_net::node::plan::JobPlan;
use forebay_net::node::{Node, cores, log_span};
use forebay_services::host::{runtime, sleep};
use forebay_services::{
    Coordinator, CoordinatorOptions, Pump, PumpOptions, RecoveryOptions, TransactionRecovery,
};
use tokio::sync::oneshot;

use crate::address::local;
use crate::archive::block_on;
use crate::node::background;
use report::Report;
use shards::Shards;

const SHARDS_PER_THREAD: usize = 4;
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// How often the pump looks for work before it has started. A CreateTable may wait for it.
const START_INTERVAL: Duration = Duration::from_millis(100);
/// The same for the recovery and the coordinator, which on most nodes never start.
const STANDBY_INTERVAL: Duration = Duration::from_millis(250);

/// The table services of a process's nodes; the default is for a process without nodes.
#[derive(Default)]
pub(crate) struct TableServices {
    /// Of the first node.
    config: Option<NodeConfig>,
    /// By the address of the node's first shard. Dropping a sender ends its thread.
    running: BTreeMap<SocketAddr, Vec<oneshot::Sender<()>>>,
}

impl TableServices {
    pub(crate) fn new(config: &NodeConfig) -> TableServices {
        TableServices { config: Some(config.clone()), running: BTreeMap::new() }
    }

    /// Starts the threads of each node that needs them. It is cheap to call often.
    pub(crate) fn step(&mut self, nodes: &[&Node]) {
        let Some(config) = &self.config else { return };
        self.running.retain(|at, _| nodes.iter().any(|node| node.native_addrs()[0] == *at));
        let has_work = |shard: &Arc<ShardMetrics>| {
            has_features(shard) || has_transactions(shard) || shard.paired_regions.get() > 0
        };
        for node in nodes.iter().filter(|node| node.metrics().iter().any(has_work)) {
            self.running.entry(node.native_addrs()[0]).or_insert_with(|| start(config, node));
        }
    }
}

fn has_features(shard: &ShardMetrics) -> bool {
    shard.feature_tables.get() + shard.change_queues.get() > 0
}

fn has_transactions(shard: &ShardMetrics) -> bool {
    shard.transaction_partitions.get() > 0
}

fn start(config: &NodeConfig, node: &Node) -> Vec<oneshot::Sender<()>> {
    let natives = Vec::from_iter(node.native_addrs().iter().copied().map(local));
    let spare_cores = cores::spare(config, natives.len());
    let threads_max = spare_cores.as_ref().map_or(usize::MAX, |cores| cores.len().max(1));
    let count = natives.len().div_ceil(threads_max).max(SHARDS_PER_THREAD);
    let JobPlan { backfill_bytes, .. } = JobPlan::new(config.memory_bytes, natives.len() as u16);
    let index_linger = Duration::from_millis(config.index_linger_millis.into());
    let options = PumpOptions { backfill_bytes, index_linger, ..PumpOptions::default() };
    let report = Arc::<Report>::default();
    node.show_roles(vec![report.clone()]);
    let _span = log_span(node.native_addrs()[0]).entered();
    let mut stops = Vec::new();
    for (worker, (own, metrics)) in
        natives.chunks(count).zip(node.metrics().chunks(count)).enumerate()
    {
        let (natives, own, metrics) = (natives.clone(), own.to_vec(), metrics.to_vec());
        let (stop, mut stopped) = oneshot::channel();
        let (report, failed) = (Arc::clone(&report), Arc::clone(&report));
        let authority = config.tls.as_ref().map(|it| it.authority.clone());
        let work = move || {
            block_on(async {
                let shards = Shards::new(natives.clone(), own.clone(), Arc::clone(&metrics[0]));
                tokio::select! {
                    () = run(shards, options, &metrics, (&report, worker)) => {}
                    () = pairings::keep_current((own[0], &metrics[0]), authority.as_deref(), &report), if worker == 0 => {}
                    _ = &mut stopped => {}
                }
                Ok(())
            })
        };
        background::spawn("indexer", move |problem| failed.set_failure(worker, problem), work);
        stops.push(stop);
    }
    stops
}

async fn run(
    shards: Shards,
    options: PumpOptions,
    metrics: &[Arc<ShardMetrics>],
    (report, worker): (&Report, usize),
) {
    let (shards, runtime) = (Rc::new(shards), runtime());
    shards.refresh().await;
    let pump = Pump::new(shards.clone(), Rc::clone(&runtime), options);
    let recovery =
        TransactionRecovery::new(shards.clone(), Rc::clone(&runtime), RecoveryOptions::default());
    let coordinator = Coordinator::new(shards.clone(), runtime, CoordinatorOptions::default());
    let once = async |has_work: fn(&ShardMetrics) -> bool, interval| {
        while !metrics.iter().any(|shard| has_work(shard)) {
            sleep(interval).await;
        }
    };
    let coordinate = async {
        once(|shard| shard.feature_tables.get() > 0, STANDBY_INTERVAL).await;
        coordinator.run().await
    };
    let publish = async {
        loop {
            report.set_stats(worker, pump.stats(), coordinator.stats(), recovery.stats());
            sleep(REPORT_INTERVAL).await;
        }
    };
    tokio::select! {
        () = async { once(has_features, START_INTERVAL).await; tokio::join!(pump.run(), coordinate); } => {}
        () = async { once(has_transactions, STANDBY_INTERVAL).await; recovery.run().await } => {}
        () = shards.keep_fresh() => {}
        () = publish => {}
    }
}
