//! The data that a node gives its operator HTTP server: a few constants, and its shards' metrics.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Instant, SystemTime};

use forebay_core::size::duration;

use super::conditions::unhealthy_nodes;
use super::outages::{self, NO_CLUSTER_ADVICE, Outage};
use super::status::{Health, NodeStatus, ShardStatus};
use super::{ControlSource, RoleSource};
use crate::metrics::ShardMetrics;
use crate::tls::NodeTls;

/// A [`ControlSource`] that builds all its responses from the shards' metrics and a few facts about the node.
#[derive(Debug)]
pub struct NodeSource {
    /// The node's id, as 32 hexadecimal digits.
    pub node_id: String,
    /// The `HOST:PORT` under which the cluster lists the node. None until the node has such a name.
    pub name: Arc<Mutex<Option<String>>>,
    /// The node's data directory.
    pub data_dir: String,
    /// The data directory of each shard.
    pub shard_dirs: Vec<String>,
    /// How the node makes its disk writes durable: `dsync` (each write carries `RWF_DSYNC`), or `linked_fdatasync`
    /// (each write is linked to an `fdatasync` in io_uring).
    pub durable_mode: String,
    /// Whether the shards' threads are pinned to CPU cores.
    pub pinned: bool,
    /// When the process started its operator HTTP server.
    pub started: Instant,
    /// The node's certificates, and its TLS counters.
    pub tls: Option<Arc<NodeTls>>,
    /// The other servers that run in the node's process: a router, a MemDS server, and a GAC (global admission control)
    /// server. Each is added to the list once it has started.
    pub roles: Arc<Mutex<Vec<Arc<dyn RoleSource>>>>,
    /// Each shard's address and metrics, ordered by shard number.
    pub shards: Vec<(SocketAddr, Arc<ShardMetrics>)>,
}

impl NodeSource {
    fn clock_problems(&self) -> Vec<String> {
        let greatest = |nanos: fn(&ShardMetrics) -> u64| {
            let nanos = self.shards.iter().map(|(_, metrics)| nanos(metrics)).max();
            nanos.filter(|it| *it > 0).map(|it| duration(it as f64 / 1e9))
        };
        let error = greatest(|it| it.clock_error_nanoseconds.get()).map(|it| {
            format!("this node's clock is {it} from the cluster's; fix its time synchronization")
        });
        let has_rebooted = greatest(|it| it.clock_from_last_boot.get()).is_some();
        let jump = greatest(|it| it.clock_jump_nanoseconds.get()).map(|it| match has_rebooted {
            true => format!(
                "expiry lags by {it} since a reboot; synchronize the clock, or run `forebay admin accept-time`"
            ),
            false => format!("the time has jumped by {it}; correct it, or run `forebay admin accept-time`"),
        });
        let ahead = greatest(|it| it.timestamps_ahead_nanoseconds.get())
            .map(|it| format!("timestamps are {it} in the future; see `forebay archive status`"));
        [error, jump, ahead].into_iter().flatten().collect()
    }
}

impl ControlSource for NodeSource {
    fn health(&self) -> Health {
        let mut health = Health::of_shards(self.shards.iter().map(|(_, metrics)| &**metrics));
        let mut shards = self.shards.iter().map(|(_, metrics)| metrics);
        if health.ready && shards.any(|it| it.clusterless_since_boottime_nanoseconds.get() > 0) {
            health.ready = false;
            health.state = "waiting".to_owned();
            health.reason = Some(NO_CLUSTER_ADVICE.to_owned());
        }
        health
    }

    fn outages(&self) -> Vec<Outage> {
        let shards: Vec<&ShardMetrics> =
            self.shards.iter().map(|(_, metrics)| &**metrics).collect();
        outages::of(&shards, &self.shard_dirs, boottime_nanos(), SystemTime::now())
    }

    fn status(&self) -> NodeStatus {
        let now = boottime_nanos();
        let shards = self.shards.iter();
        NodeStatus {
            node_id: self.node_id.clone(),
            name: self.name.lock().ok().and_then(|name| name.clone()),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            uptime_seconds: self.started.elapsed().as_secs_f64(),
            data_dir: self.data_dir.clone(),
            durable_mode: self.durable_mode.clone(),
            pinned: self.pinned,
            health: self.health(),
            refuses: self.outages(),
            unhealthy: unhealthy_nodes(self.shards.iter().map(|(_, metrics)| &**metrics), now),
            clock_problems: self.clock_problems(),
            zones: self.shards.first().and_then(|(_, metrics)| metrics.zones()),
            shards: shards.map(|(at, m)| ShardStatus::of_metrics(at.to_string(), m, now)).collect(),
        }
    }

    fn metrics(&self) -> Vec<Arc<ShardMetrics>> {
        self.shards.iter().map(|(_, metrics)| Arc::clone(metrics)).collect()
    }

    fn tls(&self) -> Option<Arc<NodeTls>> {
        self.tls.clone()
    }

    fn roles(&self) -> Vec<Arc<dyn RoleSource>> {
        self.roles.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Returns the current time on [the clock of the shards](crate::ring::now), CLOCK_BOOTTIME, in nanoseconds.
#[must_use]
pub fn boottime_nanos() -> u64 {
    crate::ring::now().0
}
