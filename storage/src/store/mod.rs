//! The storage engine of one shard, as a state machine: WAL, memtable, B-trees and checkpoints.
//!
//! ```text
//!   put ─► staged in the memtable ─► WAL batch ─► durable ─► chosen ─► applied to the active generation
//!                                                                      │ full enough, or time
//!   get ─► active ─► frozen ─► tree (page cache)                       ▼
//!                      └───────── merge in slices ◄──────────── freeze: fixes a slot per group
//!                                     │
//!                                     ▼
//!            catalog ─► pages written ─► flush ─► superblock ─► WAL trimmed, pages reusable
//! ```
//!
//! The store emits [`DiskOp`]s, receives [`DiskDone`]s, and takes the time as an argument. The shard calls
//! [`Store::turn`] once per turn of its loop.
//!
//! [`Store`] consists of parts, each with one job and private fields. A part takes the other parts that it
//! needs as arguments. A caller that needs one part uses it directly, as in `store.groups.applied_slot(group)`.
//! The methods of `Store` are the operations that span parts:
//!
//! | module | operations |
//! |---|---|
//! | `write` | admit log entries, copy them into memory, write them to the WAL, and apply them |
//! | `read` | point reads and range reads |
//! | `long_reads` | range reads over many rows: skip long sequences of deleted rows, and read pages far ahead |
//! | `feed`, `change_log` | stage the log entries that hold a change log record; read a change log's stored rows |
//! | `lifecycle` | create and drop members; turn a member with data into one that keeps only the log |
//! | `transfer` | send and install snapshots, and rebuild replicas |
//! | `recovery` | [`open`] a store |
//! | this module | the work of each turn, disk completions, shutdown |
//!
//! Invariants, asserted where the state changes:
//! - Entries are applied in slot order, and only when they are chosen.
//! - A checkpoint begins by freezing the overlay, which fixes one slot for each group. After the merge, a group's tree
//!   holds exactly the group's state at that slot.
//! - Each checkpoint writes one of two alternating superblocks. The WAL keeps everything from the *older* valid
//!   superblock's `checkpoint_lsn` on, so that recovery can start from either.
//! - After a failed WAL write or flush, the store serves and writes nothing more.

mod bulk_reads;
pub mod catalog;
mod catch_up;
mod change_log;
mod checkpoint;
mod compactor;
mod disk_queue;
mod feed;
mod groups;
mod hole_puncher;
mod items;
mod lifecycle;
mod lock_scan;
mod long_reads;
mod mark_writer;
mod memtable;
mod packing;
mod page_mover;
mod page_store;
mod read;
mod recovery;
mod repair;
mod reports;
mod scrubber;
pub mod sole;
mod state_transfer;
mod stats;
mod transfer;
mod wal;
mod wal_reader;
mod write;

#[cfg(test)]
mod tests;

use forebay_core::ids::{Lsn, ShardId};
use forebay_core::liveness::Peer;
use forebay_core::space::Claim;
use forebay_core::time::Nanos;

use crate::block::{DiskDone, DiskError, DiskOp};
use crate::log::{LogConfig, LogFailed};
use crate::marks::Seen;
use crate::space::Runs;
use checkpoint::Context;
pub use disk_queue::DiskQueue;
use disk_queue::ops;
use items::GroupItems;
use page_mover::MoverTurn;
use wal::PendingEntry;

pub use catch_up::CatchUp;
pub use change_log::ChangeLogReader;
pub use checkpoint::{Checkpointer, Shares, Tenant};
pub use compactor::Compactor;
pub use groups::{DigestAt, Divided, GroupDescriptor, GroupOrdinal, Groups, LostMember};
pub use hole_puncher::{HolePuncher, UNUSED_NANOS};
pub use long_reads::LongReads;
pub use mark_writer::MarkWriter;
pub use memtable::Memtable;
pub use packing::{PACK_FROM_BYTES, ReplicaDictionaries, StoredDictionaries};
pub use page_store::PageStore;
pub use read::{Current, Found, PackedItem, PageId, RangeEnd, Read, TOGETHER_MAX, Visit};
pub use recovery::{
    BlockingDisk, INCARNATION_STEP_MAX, NewIdentity, OpenError, Opened, PagesProgress, Past,
    RecoveryProgress, Salvage, SalvagedGroup, open, open_after,
};
pub use repair::Repair;
pub use reports::{ChosenEntry, Reports};
pub use scrubber::{ScrubStats, Scrubber};
pub use state_transfer::{
    InstallError, InstallProgress, InstallStage, Installed, NewPass, NotPinned, RangeRead,
    RangeReader, RebuildNeed, RebuildPurpose, SnapshotPin, SnapshotRead, SnapshotReceiver,
    SnapshotSender,
};
pub use stats::{GroupStats, StoreStats};
pub use wal::{Ticket, Wal};
pub use wal_reader::{PastEntries, WalReader};
pub use write::{AcceptedEntry, MemberDescriptor};

/// The default for the longest time between two checkpoints. It only bounds the replay after a crash. The volume of
/// writes starts a busy shard's checkpoints, because the more changes share a page, the less each of them writes.
pub const CHECKPOINT_INTERVAL_NANOS: u64 = 240 * Nanos::PER_SECOND;

/// The memory and WAL sizes of one shard's store, and the timing of its checkpoints.
#[derive(Clone, Copy, Debug)]
pub struct StoreConfig {
    /// The log's geometry and limits.
    pub log: LogConfig,
    /// The memory limit, in bytes, of each of the overlay's two generations. One generation takes new writes, while a
    /// checkpoint merges the other into the trees.
    pub overlay_generation_bytes: usize,
    /// Memory of the page cache.
    pub cache_bytes: usize,
    /// The time after which the next checkpoint begins, if anything has changed.
    pub checkpoint_interval_nanos: u64,
    /// A checkpoint begins when the overlay's active generation has used this percentage of its memory.
    pub overlay_fill_percent: u8,
    /// A checkpoint begins when this percentage of the WAL space for clients' writes is in use. The WAL keeps every
    /// write since the second-latest checkpoint, so the space in use spans two intervals between checkpoints. In the
    /// steady state, a checkpoint therefore begins each time that half of this percentage has been written.
    pub log_fill_percent: u8,
    /// The approximate duration of one slice of a checkpoint's merge on an idle shard. The merge of the overlay into
    /// the trees runs in slices, so that the shard can serve requests between them.
    pub merge_slice_micros: u32,
    /// The pause between two steps of a throttled checkpoint; 0 disables throttling. Checkpoints that are not urgent
    /// are throttled, so that WAL writes do not queue behind page writes.
    pub checkpoint_rest_nanos: u64,
    /// Whether checkpoints are suppressed while memory and the WAL have space. Only benchmarks set this, as the control
    /// run for the cost of checkpoints.
    pub checkpoints_off: bool,
    /// Whether recovery searches the WAL only up to the write limit (the *reach*), a position beyond which the store
    /// does not write. The limit is stored in the marks file, a separate file that records the WAL's progress. Older
    /// releases write beyond the limit. So this setting is safe only if no such release can have opened the directory.
    pub log_has_reach: bool,
    /// The idle time after which the WAL gets a *marker*: a batch without records, which proves that the earlier
    /// batches are durable. Recovery then cannot mistake corruption of the last records for a write that a crash has
    /// torn.
    pub marker_nanos: u64,
    /// The size from which a replica gets a dictionary, and packs its new items. None turns packing off. Packing also
    /// needs [`PageStore::allow_version_5`].
    pub pack_from_bytes: Option<u64>,
}

impl StoreConfig {
    /// Settings for a store that no earlier release has opened, as in tests and simulations.
    #[must_use]
    pub fn new(log: LogConfig) -> StoreConfig {
        StoreConfig {
            log,
            overlay_generation_bytes: 8 << 20,
            cache_bytes: 64 << 20,
            checkpoint_interval_nanos: CHECKPOINT_INTERVAL_NANOS,
            overlay_fill_percent: 50,
            log_fill_percent: 50,
            checkpoints_off: false,
            log_has_reach: true,
            merge_slice_micros: 200,
            checkpoint_rest_nanos: 0,
            marker_nanos: 5 * Nanos::PER_MILLI,
            pack_from_bytes: Some(PACK_FROM_BYTES),
        }
    }
}

/// The advice that every error message about a full disk includes.
pub const HOW_TO_FREE_SPACE: &str = "add disk space, or delete items, an index or a table, or disable a stream, which keeps deleted items";

/// Why the store rejected a write. The write had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// Memory or log space is used up for the moment: retry, or wait for [`Store::has_room`].
    #[error("the shard's log or memory is full for the moment")]
    Overloaded,
    /// The pages file cannot grow to hold a checkpoint of this entry, or its free space is too fragmented. Free
    /// disk space or delete items, and then retry.
    #[error(
        "the disk is full: {free_bytes} fragmented bytes are left for checkpoints and deletes; {HOW_TO_FREE_SPACE}"
    )]
    DiskFull {
        /// The remaining free space.
        free_bytes: u64,
    },
    /// The entry is too large for a WAL record, or for the memory that the shard allows one entry. Do not retry.
    #[error("{bytes} bytes do not fit a log record, or this shard's memory")]
    TooLarge {
        /// Size of the entry.
        bytes: usize,
    },
    /// The store has failed; see [`Store::failure`].
    #[error("the shard's log has failed; restart the node to recover")]
    Failed,
    /// The store is closing.
    #[error("the shard is closing")]
    Closing,
}

/// Why the store stopped serving. A failure is final: open the store again to recover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreFailure {
    /// A WAL write or flush failed. It is never retried, because the device's contents are unknown.
    #[error(transparent)]
    Log(LogFailed),
    /// The marks file, a separate file that records the WAL's progress, could not be written. The file also holds the
    /// position beyond which the WAL must not be written. That limit can no longer be raised, so the WAL cannot
    /// continue.
    #[error("writing the marks failed: {0}; check the device")]
    Marks(DiskError),
    /// A page or superblock write or a flush failed during a checkpoint.
    #[error("a checkpoint write failed: {0}")]
    Checkpoint(DiskError),
    /// The WAL is full, and its oldest needed entries cannot be read, so the compactor cannot copy them forward to free
    /// space. After a restart, the other members of the affected groups send those entries again. Check the device.
    #[error("the WAL is full, and the entries needed from lsn {lsn} on cannot be read")]
    Unreadable {
        /// The WAL position of the oldest of those entries.
        lsn: Lsn,
    },
    /// A peer has seen this WAL in a later state than its present one, so the WAL has lost writes. Either the directory
    /// was restored from an older backup, or the device lost the WAL's end. At the next start, the shard's members are
    /// replaced.
    #[error(
        "shard {} has seen incarnation {} of this shard's WAL up to lsn {}, which the WAL now lacks: the \
         data directory was restored from an older backup, or the device lost the WAL's end; the shard's \
         members will be replaced",
        by.0, seen.incarnation, seen.durable_lsn
    )]
    Forgotten {
        /// The peer that has seen the later state.
        by: Peer,
        /// The WAL position that the peer has seen.
        seen: Seen,
    },
}

/// The result of a turn, which tells the event loop when to run the next one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Work {
    /// Whether the store has more work ready, so that the next turn should run without waiting. For example, a
    /// checkpoint merges the overlay into the B-trees over many turns.
    pub run_again: bool,
    /// The latest time for the next turn.
    pub wake_at: Option<Nanos>,
}

impl Work {
    fn wake_by(&mut self, at: Nanos) {
        self.wake_at = Some(self.wake_at.map_or(at, |sooner| sooner.min(at)));
    }
}

/// The number of writes in flight for which the store allocates memory in advance.
const WRITES_IN_FLIGHT: usize = 16_384;

/// The entry size that [`Store::has_room`] checks for: a key and an item of about a kibibyte.
const TYPICAL_ENTRY_BYTES: usize = 1_280;

/// One shard's storage engine.
pub struct Store {
    /// The groups, and the state of their members.
    pub groups: Groups,
    /// The write-ahead log.
    pub wal: Wal,
    /// The entries in memory: those that are staged (admitted, but not applied yet), and the applied ones in the
    /// overlay.
    pub memtable: Memtable,
    /// The pages file, its cache and its space map.
    pub pages: PageStore,
    /// Runs checkpoints, which merge the overlay into the trees. Also slows writes down when checkpoints cannot keep
    /// up.
    pub checkpointer: Checkpointer,
    /// Serves snapshots to other members.
    pub sender: SnapshotSender,
    /// Installs snapshots and rebuilds replicas.
    pub receiver: SnapshotReceiver,
    /// Applies entries from the WAL to a replica whose data is older than its log, for example after a snapshot.
    pub catch_up: CatchUp,
    /// Copies old entries that are still needed to the WAL's head, so that the space behind them can be reused.
    pub compactor: Compactor,
    /// Reads entries back from the WAL.
    pub wal_reader: WalReader,
    /// Writes the marks file, which records the WAL's progress so that recovery can detect a WAL that has lost its end.
    pub marks: MarkWriter,
    /// Verifies pages in the background.
    pub scrubber: Scrubber,
    /// Returns free space to the file system.
    pub holes: HolePuncher,
    /// Tracks corruption until it is repaired.
    pub repair: Repair,
    /// What the store has to report to the Paxos replicas, such as records that have become durable and slots that were
    /// applied.
    pub reports: Reports,
    /// The disk operations that are queued or in flight.
    pub disk: DiskQueue,
    config: StoreConfig,
    is_new: bool,
    /// Whether this is an empty in-memory store, with which a shard runs while its drive is missing. Such a store can
    /// make nothing durable, so it must not hold a member of any group (**Rule (failed drive)**).
    pub is_driveless: bool,
}

impl Store {
    /// This store's shard.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.config.log.shard
    }

    /// Whether this is the shard's first start, which implies that none of its members has made a Paxos promise before.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.is_new
    }

    /// Whether memory, WAL space and WAL buffers can take a typical write of the `tenant` (a table with its indexes and
    /// streams) now. Also true if the write would be rejected for a reason that waiting does not change, so that the
    /// caller stops waiting and gets the error.
    #[must_use]
    pub fn has_room(&self, tenant: Tenant) -> bool {
        if self.disk.has_failed() || self.disk.is_closing() {
            return true;
        }
        // Report no space while an earlier write still waits for the pages file to grow by a range of contiguous
        // blocks.
        if self.pages.run_wanted() > 0 && !self.pages.is_disk_full() {
            return false;
        }
        if self.checkpointer.admit_at_pace(tenant, &self.wal, &self.memtable).is_err() {
            return false;
        }
        match self.checkpointer.reservation.admit(
            TYPICAL_ENTRY_BYTES,
            Runs::default(),
            Claim::Growth,
            &self.memtable,
            &self.pages,
        ) {
            Err(Refused::Overloaded) => false,
            Err(_) => true,
            Ok(()) => {
                self.memtable.overlay().has_room(TYPICAL_ENTRY_BYTES)
                    && self.wal.log().check_room(TYPICAL_ENTRY_BYTES).is_ok()
            }
        }
    }

    /// Why the store has stopped serving, if it has.
    #[must_use]
    pub fn failure(&self) -> Option<StoreFailure> {
        self.disk.failure()
    }

    /// Whether the store has failed and has finished its last writes, so that it can be opened again. A store that has
    /// found its WAL to be missing writes (`StoreFailure::Forgotten`) first records that finding on disk.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        match self.disk.failure() {
            Some(StoreFailure::Forgotten { .. }) => self.marks.is_rollback_persisted(),
            failure => failure.is_some(),
        }
    }

    /// Begins a clean shutdown: a last checkpoint and a marker batch. See [`Store::is_closed`].
    pub fn close(&mut self) {
        self.disk.close();
    }

    /// Whether the shutdown is complete, or the store has failed. The shutdown does not wait for a checkpoint
    /// that is blocked by a corrupt page or a full disk, because the WAL has its entries.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        let checkpointed = self.checkpointer.is_idle()
            && self.memtable.overlay().entries() == 0
            && !self.groups.any_changed();
        self.disk.has_failed()
            || (self.disk.is_closing()
                && !self.wal.has_pending()
                && !self.wal.has_queued()
                && (checkpointed || self.checkpointer.is_blocked())
                && self.wal.log().is_idle()
                && !self.wal.log().needs_marker()
                && self.marks.is_marked(&self.wal))
    }

    /// Does one turn's background work, and hands out the disk operations that the store has started.
    pub fn turn(&mut self, now: Nanos, out: &mut Vec<DiskOp>) -> Work {
        let mut work = Work::default();
        if !self.disk.has_failed() {
            self.retry_page_reads(now, &mut work);
            self.append_queued();
            let Store { groups, wal, memtable, checkpointer, compactor, disk, .. } = self;
            compactor.step(now, &mut work, groups, wal, memtable, checkpointer, disk);
        }
        if !self.disk.has_failed() {
            self.step_transfers(now, &mut work);
            self.step_checkpoint(now, &mut work);
            let Store { groups, wal, memtable, pages, checkpointer, receiver, disk, .. } = self;
            // If the overlay is full, free the memory of abandoned entries (those that will never be chosen). This must
            // happen in the turn, because writes that wait for memory do not call the staging code, which would
            // otherwise free it.
            let is_full = !memtable.overlay().has_room(TYPICAL_ENTRY_BYTES);
            work.run_again |= is_full && memtable.reclaim_memory();
            lock_scan::step(now, &mut work, groups, memtable, pages, receiver, disk);
            self.scrubber.step(now, &mut work, groups, pages, checkpointer, receiver, disk);
            work.run_again |= pages.packing.refresh(groups);
            wal.seal(now, &mut work, disk);
            self.marks.step(now, &mut work, wal, checkpointer, disk);
            pages.bulk_reads.release(disk);
        }
        self.memtable.recent.set_time(now);
        self.marks.persist_rollback(&self.wal, &mut self.disk);
        self.disk.hand_out(out, now);
        work
    }

    /// Passes the completion of a disk operation to the part that started it.
    pub fn disk_done(&mut self, done: DiskDone, now: Nanos) {
        let Store { groups, wal, memtable, pages, checkpointer, receiver, repair, disk, .. } = self;
        disk.completed(done.op);
        if wal.log().owns(done.op) {
            if let Err(failed) = wal.write_done(done, now) {
                disk.fail(StoreFailure::Log(failed));
            }
            self.apply_durable();
        } else if pages.cache().owns_read(done.op) {
            pages.read_done(done, now);
        } else if self.scrubber.owns(done.op) {
            if let Some((group, page)) = self.scrubber.read_done(done, groups, pages, checkpointer)
            {
                repair.found_damaged(group, page, groups, receiver);
            }
        } else if self.wal_reader.owns(done.op) {
            self.wal_reader.read_done(done, groups, wal, checkpointer, repair, disk);
        } else if ops::belongs_to(done.op, ops::COMPACTOR) {
            self.compactor.read_done(done, now, wal, memtable, disk);
        } else if pages.finish_punch(done.op) {
            self.holes.punch_done(done.result, now);
        } else if ops::belongs_to(done.op, ops::MARKS) {
            self.marks.write_done(done, wal, disk);
        } else {
            let context = Context { groups, wal, memtable, pages, receiver, disk };
            if checkpointer.disk_done(done, now, context) {
                checkpointer.merger.publish(groups, pages, receiver, &mut self.reports);
            }
        }
    }

    /// Handles the WAL records that have become durable: completes the creation or removal of a group, or reports to a
    /// Paxos replica that its write is durable.
    fn apply_durable(&mut self) {
        while let Some(pending) = self.wal.pop_durable() {
            match pending.entry {
                PendingEntry::GroupCreate => self.groups.get_mut(pending.group).changed = true,
                PendingEntry::Persisted(id) => self.reports.note_persisted(pending.group, id),
                PendingEntry::GroupDrop => self.group_dropped(pending.group),
            }
        }
    }

    /// Reads again the pages whose read failed or found no free cache frame.
    fn retry_page_reads(&mut self, now: Nanos, work: &mut Work) {
        let Store { groups, pages, receiver, repair, disk, .. } = self;
        pages.expire_failures(now);
        pages.requests_first_until.take_if(|until| now >= *until);
        for (group, page) in pages.recheck_suspects(work, disk) {
            repair.found_damaged(group, page, groups, receiver);
        }
        pages.fetch_deferred(disk);
    }

    /// Does one turn's work on snapshots, catch-up and rebuilds.
    fn step_transfers(&mut self, now: Nanos, work: &mut Work) {
        let Store { groups, wal, memtable, pages, checkpointer, receiver, catch_up, disk, .. } =
            self;
        self.sender.expire_pins(now, work, pages, disk);
        if let Some(past) = catch_up.step(now, work, groups, wal, &mut self.wal_reader) {
            let items = GroupItems::new(past.group, groups, memtable, pages, checkpointer, disk);
            catch_up.apply(past, items, now, work, wal, &mut self.reports);
        }
        self.wal_reader.step(wal, disk);
        let is_installing =
            receiver.step_install(now, work, groups, memtable, pages, checkpointer, disk);
        if is_installing && checkpointer.is_idle() {
            checkpointer.write_pages(wal, memtable, pages, disk);
        }
        receiver.step_rebuild(now, work, groups, wal, memtable, pages, checkpointer, disk);
    }

    /// Does one turn's checkpoint work.
    fn step_checkpoint(&mut self, now: Nanos, work: &mut Work) {
        let Store { groups, wal, memtable, pages, checkpointer, receiver, holes, disk, .. } = self;
        let mover = &mut holes.mover;
        MoverTurn { mover, groups, wal, memtable, pages, checkpointer, receiver, disk }
            .step(now, work);
        work.run_again |= pages.space_mut().step() | pages.space_mut().shrink_reserve();
        if checkpointer.is_idle() {
            pages.count_wide_leaves(checkpointer.number(), now, groups, memtable);
        }
        checkpointer.step_reclaimer(now, work, pages, disk);
        checkpointer.schedule.schedule_split(now);
        let install_blocks = receiver.blocks_wanted();
        let needed =
            checkpointer.reservation.grow_ahead(install_blocks, now, work, memtable, pages, disk);
        holes.step(needed, now, work, memtable, pages, checkpointer, disk);
        let (checkpointer, context) = self.checkpoint_parts();
        if checkpointer.is_idle() && checkpointer.is_due(now, work, context) {
            // The checkpoint must contain the effect of every WAL record that is durable when the checkpoint begins. So
            // handle those records first.
            self.apply_durable();
            let (checkpointer, context) = self.checkpoint_parts();
            if checkpointer.begin(now, context) {
                self.compactor.checkpoint_began();
            }
        }
        let (checkpointer, context) = self.checkpoint_parts();
        checkpointer.step(now, work, context);
    }

    fn checkpoint_parts(&mut self) -> (&mut Checkpointer, Context<'_>) {
        let Store { groups, wal, memtable, pages, checkpointer, receiver, disk, .. } = self;
        (checkpointer, Context { groups, wal, memtable, pages, receiver, disk })
    }

    /// Direct access to one group's items.
    fn items(&mut self, group: GroupOrdinal) -> GroupItems<'_> {
        let Store { groups, memtable, pages, checkpointer, disk, .. } = self;
        GroupItems::new(group, groups, memtable, pages, checkpointer, disk)
    }
}

/// Like [`Vec::append`], but does nothing if `from` is empty, which saves a call to `memcpy`. This helps with lists
/// that are polled in every turn and are usually empty.
#[inline]
fn move_all<T>(from: &mut Vec<T>, to: &mut Vec<T>) {
    if !from.is_empty() {
        to.append(from);
    }
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store").field("shard", &self.shard()).finish_non_exhaustive()
    }
}
