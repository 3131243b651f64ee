//! A partition as its leader sees it: the change log, the locks, and the sweeper that deletes expired rows. This module
//! decides what each write logs.
//!
//! ```text
//!   write ─► Partition::propose ─► locks, limits ─► old value ─► one record ─► Log::append ─► slot, index units
//! ```
//!
//! A [`Partition`] lives for one term of leadership. It is loaded before the term's first write
//! (**Rule (logged settings)**) from the group's *reserved rows*: rows that are not items, such as locks and cursors.
//! A group without reserved rows needs no `Partition`, so its writes go straight to its [`Log`]. This module knows no
//! connections or requests: the [shard](crate::shard) lends a `Log` for each call.
//!
//! | module | job |
//! |---|---|
//! | [`mod@write`] | admits a write, and proposes its record |
//! | [`log`], [`replica`] | appends to the group's log, up to a split's fence; reads its range, space and rows |
//! | [`load`] | loads a partition, logs its configuration, and passes its state to a split's child |
//! | [`archive`] | the archive's records: runs, bases, its cursor |
//! | [`trims`] | the other consumers' cursors, and the deletion of rows behind all cursors |
//! | [`sweeps`] | when rows expire |
//! | [`contention`] | which locks other requests meet |
//! | [`space`] | what is given up to free space on a full disk |
//! | [`agenda`], [`news`], [`holds`] | timers, notifications and held keys, which a shard's partitions share |
//! | [`compat`] | logs before cluster version 14 |

mod agenda;
mod archive;
mod compat;
mod contention;
mod holds;
mod load;
mod log;
mod news;
mod replica;
mod space;
mod sweeps;
#[cfg(test)]
mod tests;
mod trims;
mod write;

use forebay_core::changes::{ChangeLog, Queue, QueuePhase};
use forebay_core::ids::{GroupId, Slot};
use forebay_core::time::Nanos;
use forebay_core::transaction::Locks;

pub(crate) use agenda::Agenda;
pub(crate) use holds::Hold;
pub(crate) use log::{Blocked, Log, Mark, Term, completed};
pub(crate) use replica::{LocalTables, ReplicaView};
pub(crate) use sweeps::LedSweeper;
pub(crate) use write::{ItemWrite, LOCK_RETRY_NANOS, Proposed};

/// A leader's in-memory copy of a partition's reserved rows, including the entries that are still in flight.
#[derive(Debug)]
pub(crate) struct Partition {
    pub(crate) id: GroupId,
    pub(crate) changes: ChangeLog,
    pub(crate) locks: Locks,
    pub(crate) contention: contention::Contention,
    /// The sweeper that deletes expired rows. None if no row can expire.
    pub(crate) sweeper: Option<Box<LedSweeper>>,
    /// Whether the service that delivers the change log has read all records, and waits for the next.
    pub(crate) is_watched: bool,
    /// The slot of the entry that started the archiving of the partition, if the leader proposed that entry in this
    /// term. Otherwise 0.
    begun_slot: Slot,
    /// The time at which the leader loaded the partition in this term, or started to archive it. While the partition is
    /// archived, every transaction that commits after this time has an archive record.
    recording_since: Nanos,
    /// The time from which the partition's timestamps continue after its last recovery, in microseconds since 1970. It
    /// is 0 if the partition was never recovered. See [`Seal::floor_micros`](crate::recover::Seal::floor_micros).
    floor_micros: u64,
    /// The first timestamp after the last `admin recover` of the partition's keys, or 0 if there was no such recovery.
    /// See [`RunUpdate::recovered_micros`](forebay_core::changes::feed::RunUpdate::recovered_micros).
    pub(crate) recovered_micros: u64,
    trimming: trims::Trimming,
}

impl Partition {
    /// The partition's change queue. Panics unless the queue is loaded and has a configuration.
    pub(crate) fn queue(&mut self) -> &mut Queue {
        self.changes.queue_mut().expect("the partition is configured")
    }

    /// Whether the partition is the child of a split, and still waits for the configuration of its parent's change
    /// queue.
    pub(crate) fn is_heir(&self) -> bool {
        matches!(self.changes.phase, QueuePhase::Heir)
    }

    /// Whether the partition was recovered after a loss, and has not received its change queue's configuration yet.
    /// Writes wait until the configuration arrives.
    pub(crate) fn awaits_config(&self) -> bool {
        matches!(self.changes.phase, QueuePhase::Unconfigured { is_held: true, .. })
    }
}
