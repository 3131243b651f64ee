//! The *control lane*: the HTTP server for operators. It runs on its own threads, apart from the shards.
//!
//! ```text
//!   operator ── HTTP ──► control threads ── load, relaxed ──► ShardMetrics ◄── shards
//!                        (tokio, hyper)                        (no way back: nothing here
//!                                                               can make a shard wait)
//! ```
//!
//! | path | response |
//! |---|---|
//! | `/` | the list of paths |
//! | `/health` | 200 if every shard serves, else 503; the JSON says which requests the node rejects ([`outages`]) |
//! | `/ready` | like `/health`, but 503 until a node's replicas are rebuilt and caught up ([`Readiness`]) |
//! | `/metrics` | all metrics, as OpenMetrics text |
//! | `/status` | the node's status, as JSON ([`status::NodeStatus`]) |
//! | `/heat` | each table's capacity use in the last second, as JSON ([`TableHeat`](crate::admin::TableHeat)) |
//! | `/overview`, `/quorums` | the cluster as one HTML page; its partitions without a quorum, as text ([`Overview`]) |
//!
//! Routers, MemDS (routing metadata) servers and GAC (global admission control) servers serve the same paths, with the
//! data from a [`RoleSource`]. If such a server runs inside a node's process, its data appears on that node's pages.
//!
//! *Invariant*: a failure of this HTTP server affects no client's request. The server shares with the shards only
//! atomics, and lists that a shard publishes with `try_lock`. The server's connections, header bytes, connection
//! lifetime and concurrent requests are all bounded. A panic in a handler results in a 500 and is counted. The port has
//! no authentication or TLS, so it shows no item's key and no partition's boundary, except in `forebay dev` on loopback.
//! It refuses requests from web pages.

pub mod conditions;
mod exposition;
pub mod outages;
mod pages;
mod server;
mod source;
pub mod status;

#[cfg(test)]
mod tests;

pub use exposition::{release, set_commit};
pub use pages::{Family, Labelled, RoleSource};
pub use server::{
    ClusterPage, ControlConfig, ControlCounters, ControlError, ControlServer, Overview, Readiness,
};
pub use source::{NodeSource, boottime_nanos};

use std::sync::Arc;

use crate::metrics::ShardMetrics;
use crate::tls::NodeTls;
use outages::Outage;
use status::{Health, NodeStatus};

/// The interface through which the operator HTTP server reads a node's data. All methods run on that server's threads,
/// and may block. No method may make a shard wait.
pub trait ControlSource: Send + Sync + 'static {
    /// Whether the node can serve, for `/health`.
    fn health(&self) -> Health;
    /// The node's current outages (which requests it rejects, and why), for `/health`.
    fn outages(&self) -> Vec<Outage>;
    /// The node's full status, for `/status`.
    fn status(&self) -> NodeStatus;
    /// Each shard's metrics, for `/metrics`.
    fn metrics(&self) -> Vec<Arc<ShardMetrics>>;
    /// The node's TLS state, for `/metrics`. None without TLS.
    fn tls(&self) -> Option<Arc<NodeTls>> {
        None
    }
    /// The servers without shards that run in the node's process: a router, a MemDS server, or a GAC (global admission
    /// control) server.
    fn roles(&self) -> Vec<Arc<dyn RoleSource>> {
        Vec::new()
    }
}
