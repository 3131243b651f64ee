//! A partition as its leader sees it: the change log, the locks, and the sweeper that deletes expired rows. This module
//! decides what each write logs.
//!
//! ```text
//!   write ─► Partition::propose ─► locks, limits ─► old value ─► one record ─► Log::append ─► slot, index units
//! ```
//!
//! A [`Partition`] lives for one term, which is one uninterrupted period of leadership. The leader loads it from the
//! group's *reserved rows*: rows that are not items, such as locks and cursors. A new leader must do so before it
//! proposes a write, because those rows decide what the write logs (**Rule (logged settings)**). A group without
//! reserved rows needs no `Partition`, so its writes go straight to its [`Log`]. This module knows no connections or
//! requests: the [shard](crate::shard) lends a `Log` for each call.
//!
//! | module | job |
//! |---|---|
//! | [`mod@write`] | checks whether a write is allowed, and proposes its change log record |
//! | [`log`], [`replica`] | appends entries to the group's Paxos log; reads a replica's key range, space and rows |
//! | [`load`] | loads a partition, logs its configuration, and passes its state to a split's child |
//! | [`archive`] | starts and stops archiving, copies existing items for the archive, and moves its cursor |
//! | [`trims`] | moves the cursors of indexes, the stream and regions, and deletes the rows that all have passed |
//! | [`sweeps`] | notifies the pump when it is time to scan the partition for expired rows |
//! | [`contention`] | records which transaction locks block other requests, for `forebay admin heat` |
//! | [`space`] | on a full disk, throttles deletes and discards the backlogs of the archive and other regions |
//! | [`agenda`], [`news`], [`holds`] | per shard: timers; recently changed partitions; keys whose writes must wait |

mod agenda;
mod archive;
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

use forebay_core::changes::feed::UnloggedBase;
use forebay_core::changes::{ChangeLog, Queue, QueuePhase};
use forebay_core::ids::{GroupId, Slot};
use forebay_core::time::Nanos;
use forebay_core::transaction::Locks;

pub(crate) use agenda::Agenda;
pub(crate) use holds::Hold;
pub(crate) use log::{Blocked, Log, Mark, Term, completed};
pub(crate) use replica::{LocalTables, ReplicaView};
pub(crate) use sweeps::LedSweeper;
pub(crate) use write::{ItemWrite, LOCK_RETRY_NANOS, PUT_TOO_LARGE, Proposed, UPDATE_TOO_LARGE};

/// A leader's in-memory copy of a partition's reserved rows: the rows that are not items, such as locks and cursors.
/// The copy includes the effects of entries that are proposed but not applied yet.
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
    /// The slot of the entry that started the archiving of the partition, if this leader has proposed that entry since
    /// it was last elected. Otherwise 0.
    begun_slot: Slot,
    /// The base that the archive's pump reads from this leader without logging it. None if no pump has asked for one.
    unlogged_base: Option<Box<UnloggedBase>>,
    /// The time at which the leader loaded the partition in this term, or started to archive it. While the partition is
    /// archived, every transaction that commits after this time has an archive record.
    recording_since: Nanos,
    /// The time from which the partition's timestamps continue after its last recovery from data loss, in microseconds
    /// since 1970. It is later than every timestamp that the change log's consumers received before the loss. It is 0
    /// if the partition was never recovered. See [`Seal::floor_micros`](crate::recover::Seal::floor_micros).
    floor_micros: u64,
    /// The first timestamp after the last `admin recover` of the partition's keys, or 0 if there was no such recovery.
    /// From this time on, the archive prefers this partition's records to those that the replicas from before the
    /// recovery have written. See
    /// [`RunUpdate::recovered_micros`](forebay_core::changes::feed::RunUpdate::recovered_micros).
    pub(crate) recovered_micros: u64,
    trimming: trims::Trimming,
}

impl Partition {
    /// The partition's change queue: the part of the change log that indexes, the stream and other regions read. Panics
    /// unless the queue is loaded and has a configuration.
    pub(crate) fn queue(&mut self) -> &mut Queue {
        self.changes.queue_mut().expect("the partition is configured")
    }

    /// Whether the partition was created by a split, and still waits for its parent's configuration, such as the
    /// definitions of the indexes and the stream.
    pub(crate) fn is_heir(&self) -> bool {
        matches!(self.changes.phase, QueuePhase::Heir)
    }

    /// Whether the partition was recovered after a loss, and has not received its change queue's configuration yet.
    /// Writes wait until the configuration arrives.
    pub(crate) fn awaits_config(&self) -> bool {
        matches!(self.changes.phase, QueuePhase::Unconfigured { is_held: true, .. })
    }
}
