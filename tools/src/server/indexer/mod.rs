//! Each node's *indexer*: the thread that runs the [pump and the coordinator](forebay_services) of indexes, streams, TTL
//! and global tables, and the recovery of transactions, off the shards' cores and as a client of the cluster.
//!
//! The first two start when the node first holds a change queue, or leads a system group whose tables have features.
//! Recovery starts when it first leads a partition that has served transactions. The thread keeps no state that a
//! restart needs, so a shutdown does not wait for it.
//!
//! | module | job |
//! |---|---|
//! | `shards` | the services' transport |
//! | `regions` | its clients of other regions |
//! | `report` | health, status and metrics |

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
use forebay_net::node::{Node, cores, log_span};
use forebay_net::ring;
use forebay_services::{
    Coordinator, CoordinatorOptions, Pump, PumpOptions, Recovery, RecoveryOptions,
};
use tokio::sync::oneshot;

use crate::common::address::local;
use crate::common::archive::{block_on, runtime};
use crate::server::background;
use report::Report;
use shards::Shards;

const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// How often a task that has not started looks for work.
const START_INTERVAL: Duration = Duration::from_millis(100);

/// The indexers of a process's nodes; the default is for a process without nodes.
#[derive(Default)]
pub(crate) struct Indexers {
    /// Of the first node.
    config: Option<NodeConfig>,
    /// By the address of the node's first shard. Dropping the sender ends the thread.
    running: BTreeMap<SocketAddr, oneshot::Sender<()>>,
}

impl Indexers {
    pub(crate) fn new(config: &NodeConfig) -> Indexers {
        Indexers { config: Some(config.clone()), running: BTreeMap::new() }
    }

    /// Gives each node that needs one an indexer. It is cheap to call often.
    pub(crate) fn step(&mut self, nodes: &[&Node]) {
        let Some(config) = &self.config else { return };
        self.running.retain(|at, _| nodes.iter().any(|node| node.native_addrs()[0] == *at));
        let has_work = |shard: &Arc<ShardMetrics>| has_features(shard) || has_transactions(shard);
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

fn start(config: &NodeConfig, node: &Node) -> oneshot::Sender<()> {
    let natives = node.native_addrs();
    let spare_cores = cores::spare(config, natives.len());
    let own = natives.iter().copied().map(local).collect();
    let metrics = node.metrics().to_vec();
    let (report, (stop, stopped)) = (Arc::<Report>::default(), oneshot::channel());
    node.show_roles(vec![report.clone()]);
    let _span = log_span(natives[0]).entered();
    let failed = Arc::clone(&report);
    let work = move || {
        spare_cores.as_deref().map_or(Ok(()), ring::confine_to_cores)?;
        block_on(async {
            tokio::select! {
                () = run(Shards::new(own, Arc::clone(&metrics[0])), &metrics, &report) => {}
                _ = stopped => {}
            }
            Ok(())
        })
    };
    background::spawn("indexer", move |problem| failed.set_failure(problem), work);
    stop
}

async fn run(shards: Shards, metrics: &[Arc<ShardMetrics>], report: &Report) {
    let (shards, runtime) = (Rc::new(shards), runtime());
    shards.refresh().await;
    let pump = Pump::new(shards.clone(), Rc::clone(&runtime), PumpOptions::default());
    let recovery = Recovery::new(shards.clone(), Rc::clone(&runtime), RecoveryOptions::default());
    let coordinator = Coordinator::new(shards.clone(), runtime, CoordinatorOptions::default());
    let once = async |has_work: fn(&ShardMetrics) -> bool| {
        while !metrics.iter().any(|shard| has_work(shard)) {
            tokio::time::sleep(START_INTERVAL).await;
        }
    };
    let publish = async {
        loop {
            report.set_stats(pump.stats(), coordinator.stats(), recovery.stats());
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
    };
    tokio::select! {
        () = async { once(has_features).await; tokio::join!(pump.run(), coordinator.run()); } => {}
        () = async { once(has_transactions).await; recovery.run().await } => {}
        () = shards.keep_fresh() => {}
        () = publish => {}
    }
}
