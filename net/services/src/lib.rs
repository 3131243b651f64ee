//! The background services. Each is a client of the shards, and keeps nothing durable of its own: it may die at any
//! step, and two may run at once. They get clocks and connections from their host, so the simulator runs the same code
//! as a node. The crate's README has the exceptions, and shows what runs where.
//!
//! | module | job |
//! |---|---|
//! | `indexes` | delivers changes to indexes and streams; backfills and verifies indexes |
//! | `streams` | the rows of stream tables |
//! | `ttl` | deletes expired items, tombstones and old stream records |
//! | `global_tables` | replicates global tables to other regions, and verifies them |
//! | `transactions` | on every node: commits or aborts the transactions that were abandoned in its partitions |
//! | [`archiver`] | moves change feeds into the archive, and maintains it |
//! | [`backup`] | backups, restores, exports and imports |
//! | [`formats`] | the file formats of exports and imports |
//! | `verification` | spreads the verification of indexes and regions over the partitions' leaders |
//! | [`canary`] | measures availability as clients see it |
//! | `runtime` | what they share: the client of the cluster, the [`scheduler`] and the [`supervisor`] |
//! | [`host`] | the clocks, timers and temporary files of a real process |
#![forbid(unsafe_code)]

pub mod archiver;
pub mod backup;
pub mod canary;
pub mod formats;
mod global_tables;
pub mod host;
mod indexes;
mod runtime;
mod streams;
mod transactions;
mod ttl;
mod verification;

pub use global_tables::PeerStats;
pub use indexes::coordinator::{Coordinator, CoordinatorOptions, CoordinatorStats, IndexStats};
pub use indexes::pump::{Pump, PumpOptions, PumpStats, TableStats};
pub use runtime::cluster::Transport;
pub use runtime::{CallError, ClusterError, Reply, Request};
pub use runtime::{scheduler, supervisor};
pub use transactions::{RecoveryOptions, RecoveryStats, TransactionRecovery};
