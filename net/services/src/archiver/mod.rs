//! The *archiver*: fills, verifies and expires the [archive](forebay_archive).
//!
//! | module | job |
//! |---|---|
//! | `cluster` | its requests to the cluster |
//! | `pump` | on every node: moves the feeds of the partitions that it leads into the archive |
//! | `claims` | keeps a copy of the cluster from writing to the same folder |
//! | `table_list` | stores which tables the cluster has, before their records |
//! | `deleted` | archives a deleted table's last writes |
//! | `maintenance` | on the system leader's node: indexes, verification, snapshots and retention; all nodes share the large verifications |
//! | `verification`, `retention` | those steps for one table |
//! | `backups`, `wait` | makes a backup; waits until a time is restorable |
//! | `holds` | keeps a table from being deleted while a backup or an export needs it |
//! | `crew` | spreads the tasks of a large table's jobs over all nodes |
//! | `marks` | proves that a time is after all acknowledged writes, for backups |
//! | `time`, `ahead` | the cluster's time; tables whose timestamps are ahead of it |
//!
//! A replay sorts on the calling thread, so a node runs [`Maintenance`] on another thread than its [`Pump`].

mod ahead;
mod backups;
mod claims;
mod cluster;
mod crew;
mod deleted;
mod holds;
mod maintenance;
mod marks;
mod pump;
mod retention;
mod table_list;
#[cfg(test)]
pub(crate) mod tests;
mod time;
mod verification;
mod wait;

pub(crate) use backups::new_backup;
pub use backups::{begin_backup, copy_backup, finish_backup, may_resume_backup, secure_backup};
pub use claims::claiming;
pub(crate) use cluster::Admin;
pub use cluster::Shards;
pub use crew::Coordinator;
pub(crate) use crew::take_tasks;
pub use deleted::flush_deleted;
pub(crate) use maintenance::inventory::BACKUPS_PER_ROUND;
pub use maintenance::{Maintenance, MaintenanceOptions, Verifier};
pub(crate) use marks::mark_together;
pub use marks::{backlog, describe_backlog, mark};
pub use pump::{Pump, PumpOptions, PumpStats, TableStats};
pub use verification::{SnapshotPolicy, VerifyOptions, verify, verify_with};
pub use wait::{wait_marked, wait_restorable};
