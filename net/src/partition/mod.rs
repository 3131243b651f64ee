//! A partition on its leader: its change log, locks and sweeper, and the decision what each write logs.
//!
//! ```text
//!   write ─► Partition::propose ─► locks, limits ─► old value ─► one record ─► Log::append ─► slot, index units
//! ```
//!
//! A [`Partition`] lives for one term. It is loaded from the group's reserved rows before the term's first write
//! (**Rule (logged settings)**). A group without reserved rows needs none, so its writes go straight to its [`Log`].
//! This module knows no connections or requests: the [shard](crate::shard) lends a `Log` for each call.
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
    /// The slot at which archiving of the partition (a *run*) began, if this term proposed that.
    begun_slot: Slot,
    /// When this term loaded the partition, or began archiving it. Every later commit has an archive record.
    recording_since: Nanos,
    /// See [`Seal::floor_micros`](crate::recover::Seal::floor_micros).
    floor_micros: u64,
    /// See [`RunUpdate::recovered_micros`](forebay_core::changes::feed::RunUpdate::recovered_micros).
    pub(crate) recovered_micros: u64,
    trimming: trims::Trimming,
}

impl Partition {
    /// The queue of a partition that is known to have a configuration.
    pub(crate) fn queue(&mut self) -> &mut Queue {
        self.changes.queue_mut().expect("the partition is configured")
    }

    /// Whether this is a split's child that waits for its configuration.
    pub(crate) fn is_heir(&self) -> bool {
        matches!(self.changes.phase, QueuePhase::Heir)
    }

    /// Whether the partition was recovered, and its writes wait for its configuration.
    pub(crate) fn awaits_config(&self) -> bool {
        matches!(self.changes.phase, QueuePhase::Unconfigured { is_held: true, .. })
    }
}
