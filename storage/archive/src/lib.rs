//! The archive: every table's change feed in an object store, from which any past moment can be restored.
//!
//! ```text
//!   shards ─ feed records ─► Pump ─► segments ─┬─► index ─► Timeline: which times are restorable
//!                             ▲                └─► Replay: a snapshot, merged with the records after it
//!                             │                      ├─► items in key order: restore, export, backups
//!                  requests for a new base           └─► verification ─► the next snapshot ─► retention
//! ```
//!
//! | to | use |
//! |---|---|
//! | open an archive | [`Bucket`] or [`MemoryObjects`], then [`Archive::new`] and [`Archive::with_keys`] |
//! | archive partitions, make backups, verify and expire | `forebay_services::archiver` |
//! | find a table and its restorable times | [`Archive::tables`], [`Archive::timeline`], [`Archive::status`] |
//! | read and write the other records of a cluster or a table | [`ClusterFolder`], [`TableFolder`], [`Backups`] |
//! | read a table as it was | [`Archive::replay`], [`Backup::replay`] |
//! | read a large table by key ranges, on all nodes | [`Work::divide`], [`Part::items`] |
//! | compare a replay with the partitions' digests | [`Archive::reference`] |
//!
//! Only [`Bucket`] and [`SlicedFile`] do I/O. Everything else reaches the world through [`Objects`] and [`Runtime`], and
//! iterates in a fixed order, so the simulator runs the same code as a node. Futures are not `Send`. Replay sorts on the
//! calling thread.
//!
//! Times are microseconds since 1970. [`layout`] names the objects, and [`mod@format`] defines their bytes.
#![forbid(unsafe_code)]

mod abandoned;
mod access_keys;
mod altered;
mod archive;
mod audit;
mod backup;
mod chunks;
mod claims;
mod definition;
mod error;
mod expiry;
mod findings;
mod folders;
pub mod format;
mod heartbeat;
mod index;
mod jobs;
pub mod layout;
mod objects;
mod owner;
mod partition_keys;
mod pins;
mod rebuild;
mod reference;
mod remembered;
mod replay;
mod requests;
mod run;
mod runtime;
mod skipped;
mod snapshot;
mod sort;
mod status;
mod store;
mod table_list;
mod table_names;
#[cfg(test)]
mod tests;
mod timeline;
mod totals;
mod transfers;
mod view;
mod work;
mod writeback;

pub use archive::{Archive, Limits};
pub use backup::{Backup, BackupFilter, Backups, Maker, PlanRun, RunRecord, RunTable, Runs};
pub use definition::{ArchivedTable, Definition};
pub use error::Error;
pub use findings::Mismatch;
pub use folders::{ClusterFolder, TableFolder};
pub use format::{Batch, Heartbeat, Heartbeats, Idle, Keys};
pub use futures_util::future::LocalBoxFuture;
pub use heartbeat::contradicted;
pub use index::Index;
pub use index::histories::HistoryChoice;
pub use jobs::JobRecords;
pub use layout::{ClusterId, TableKey};
pub use objects::{
    Bucket, Entry, Location, MemoryObjects, ObjectError, Objects, PAGE_ENTRIES, RenewableKey,
    TrafficCounter, Waits,
};
pub use owner::Owner;
pub use pins::PinStatus;
pub use reference::{Reference, Unsnapshotted, Verification};
pub use remembered::Remembered;
pub use replay::{ALL_HASHES, Difference, Items, Recipe, Replay};
pub use requests::Request;
pub use run::GapCause;
pub use runtime::{Runtime, Scratch, micros, timeout};
pub use sort::{RunSorter, SortedRun, write_order};
pub use status::TableStatus;
pub use store::{CheckedStore, Guard, Meter};
pub use table_list::TableList;
pub use timeline::{Gap, LastWrite, Timeline, Window};
pub use totals::Totals;
pub use view::TableView;
pub use work::{
    ArchiveTask, Crew, Part, Shuffle, Shuffled, ShuffledRange, Stage, StageCache, Work,
};
pub use writeback::SlicedFile;
