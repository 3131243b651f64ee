//! The *archiver*: the work on the [archive](forebay_archive) that needs a live cluster.
//!
//! | module | job |
//! |---|---|
//! | `cluster` | its requests to the cluster |
//! | `pump` | on every node: moves the feeds of the partitions that it leads into the archive |
//! | `claims` | keeps a copy of the cluster from writing to the same folder |
//! | `table_list` | stores which tables the cluster has, before their records |
//! | `deleted` | archives a deleted table's last writes |
//! | `maintenance` | on the system leader's node: indexes, verification, snapshots and retention; all nodes share the large verifications |
//! | `marks` | proves that a time is after all acknowledged writes, for backups |
//! | `time`, `ahead` | the cluster's time; tables whose timestamps are ahead of it |
//!
//! A replay sorts on the calling thread, so a node runs [`Maintenance`] on another thread than its [`Pump`].

mod ahead;
mod claims;
mod cluster;
mod deleted;
mod maintenance;
mod marks;
mod pump;
mod table_list;
#[cfg(test)]
pub(crate) mod tests;
mod time;

pub use claims::claiming;
pub(crate) use cluster::Admin;
pub use cluster::Shards;
pub use deleted::flush_deleted;
pub use maintenance::{Maintenance, MaintenanceOptions, VerificationTask, Verifier};
pub use marks::{backlog, begin_backup, describe_backlog, finish_backup, mark};
pub use pump::{Pump, PumpOptions, PumpStats, TableStats};
