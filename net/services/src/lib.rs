//! The background services. Each is a client of the shards, and keeps nothing durable of its own: it may die at any
//! step, and two may run at once. None does I/O or reads a clock itself, so the simulator runs the same code as a node.
//!
//! | module | job |
//! |---|---|
//! | `indexes` | indexes, streams and TTL |
//! | `global_tables` | replicates global tables to other regions, and verifies them |
//! | `transactions` | on every node: commits or aborts the transactions that were abandoned in its partitions |
//! | [`archiver`] | moves change feeds into the archive, and maintains it |
//! | [`backup`] | serves backup calls, and restores tables |
//! | `runtime` | the client of the cluster that they share |
#![forbid(unsafe_code)]

pub mod archiver;
pub mod backup;
mod global_tables;
mod indexes;
mod runtime;
mod transactions;

pub use global_tables::PeerStats;
pub use indexes::coordinator::{Coordinator, CoordinatorOptions, CoordinatorStats, IndexStats};
pub use indexes::pump::{Pump, PumpOptions, PumpStats, TableStats};
pub use runtime::cluster::Transport;
pub use runtime::{CallError, ClusterError, Reply, Request};
pub use transactions::{Recovery, RecoveryOptions, RecoveryStats};
