//! The store's side of the write-ahead log (WAL): encodes members' records, queues them, and tracks their
//! durability.
//!
//! [`crate::log`] has the format, the batches and the device I/O.
//!
//! Invariants:
//! * records enter the WAL in the order in which they were requested, so a record queues behind any that is
//!   queued;
//! * pending records become durable in WAL order, and each advances the durable ticket by one;
//! * the member's positions index every appended entry that is not trimmed.

use std::collections::VecDeque;

use forebay_core::entry::{Entry, LoggedEntry};
use forebay_core::ids::{Ballot, Lsn, Slot};
use forebay_core::paxos::{Configuration, ConfigurationAt, EntryKind, Handle, PersistId};
use forebay_core::split::Lineage;
use forebay_core::time::Nanos;

use super::disk_queue::DiskQueue;
use super::memtable::entry_at;
use super::write::A_MEMBER;
use super::{GroupOrdinal, Groups, Memtable, StoreStats, WRITES_IN_FLIGHT, Work};
use crate::block::DiskDone;
use crate::log::format::{ORIGIN_BYTES, record_bytes};
use crate::log::reader::SpareBufs;
use crate::log::{AppendError, LogFailed, LogWriter, RecordHeader, RecordKind, SealedSegment};
use crate::marks::Seen;

/// A member's record, or a request to report durability.
#[derive(Clone, Debug)]
pub(super) enum Append {
    Promise(Ballot),
    /// A log replica's base includes the group's lineage, if the group was ever split.
    Base(Slot, Box<ConfigurationAt>, Option<Box<Lineage>>),
    Chosen(Slot),
    Entry {
        slot: Slot,
        ballot: Ballot,
        origin: Ballot,
        kind: EntryKind,
        handle: Handle,
        configuration: Option<Box<Configuration>>,
    },
    /// The member was created by a split.
    Birth,
    /// Reports this id when all records before it are durable.
    Id(PersistId),
}

/// Identifies a group's creation or drop by its order in the WAL; a larger ticket is later.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Ticket(u64);

/// A record that is not durable yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pending {
    /// Its record's position: durable when `durable_lsn` is above.
    position: Lsn,
    pub(super) group: GroupOrdinal,
    pub(super) entry: PendingEntry,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum PendingEntry {
    GroupCreate,
    GroupDrop,
    /// A member's records up to here.
    Persisted(PersistId),
}

/// Appends the members' records, and tracks which are durable.
pub struct Wal {
    log: LogWriter,
    /// Records whose durability is to be reported, in WAL order.
    pending: VecDeque<Pending>,
    last_ticket: Ticket,
    durable_ticket: Ticket,
    /// Members' records that wait for space or a buffer.
    appends: VecDeque<(GroupOrdinal, Append)>,
    /// Position of the newest member record.
    appended_lsn: Lsn,
    last_write_at: Nanos,
    /// See [`StoreConfig::marker_nanos`](super::StoreConfig::marker_nanos).
    marker_nanos: u64,
    /// Read buffers, shared by all who read the WAL back.
    spare_bufs: SpareBufs,
}

impl Wal {
    pub(super) fn new(log: LogWriter, marker_nanos: u64, now: Nanos) -> Wal {
        Wal {
            log,
            pending: VecDeque::with_capacity(WRITES_IN_FLIGHT),
            last_ticket: Ticket::default(),
            durable_ticket: Ticket::default(),
            appends: VecDeque::new(),
            appended_lsn: Lsn(0),
            last_write_at: now,
            marker_nanos,
            spare_bufs: SpareBufs::default(),
        }
    }

    /// Takes the completion of a batch's write or flush.
    pub(super) fn write_done(&mut self, done: DiskDone, now: Nanos) -> Result<Lsn, LogFailed> {
        self.last_write_at = now;
        self.log.done(done)
    }

    /// The oldest pending record, if it is durable.
    pub(super) fn pop_durable(&mut self) -> Option<Pending> {
        let durable_lsn = self.log.durable_lsn();
        let pending = self.pending.pop_front_if(|next| next.position < durable_lsn)?;
        self.durable_ticket.0 += 1;
        Some(pending)
    }

    pub(super) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    pub(super) fn tickets_issued(&self) -> u64 {
        self.last_ticket.0
    }

    /// Queues a record behind those that wait already.
    pub(super) fn queue(&mut self, group: GroupOrdinal, append: Append) {
        self.appends.push_back((group, append));
    }

    pub(super) fn has_queued(&self) -> bool {
        !self.appends.is_empty()
    }

    pub(super) fn pop_queued(&mut self) -> Option<(GroupOrdinal, Append)> {
        self.appends.pop_front()
    }

    /// Puts a record that still does not fit back at the front of the queue.
    pub(super) fn requeue(&mut self, group: GroupOrdinal, append: Append) {
        self.appends.push_front((group, append));
    }

    pub(super) fn forget_queued(&mut self, group: GroupOrdinal) {
        self.appends.retain(|(of, _)| *of != group);
    }

    /// Appends the compactor's copy of an old entry. It may use all of the reserve.
    pub(super) fn append_copy(
        &mut self,
        header: &RecordHeader,
        payload: &[u8],
    ) -> Result<(), AppendError> {
        self.appended_lsn = self.log.append_reserved(header, &[payload])?;
        Ok(())
    }

    pub(super) fn spare_bufs(&mut self) -> &mut SpareBufs {
        &mut self.spare_bufs
    }

    /// The newest ticket whose record is durable, with all earlier ones.
    #[must_use]
    pub fn durable_ticket(&self) -> Ticket {
        self.durable_ticket
    }

    /// The newest ticket issued.
    #[must_use]
    pub fn last_ticket(&self) -> Ticket {
        self.last_ticket
    }

    /// The WAL's incarnation, which every recovery raises.
    #[must_use]
    pub fn incarnation(&self) -> u64 {
        self.log.incarnation()
    }

    /// How far the WAL is durable, for peers to remember.
    #[must_use]
    pub fn position(&self) -> Seen {
        Seen { incarnation: self.log.incarnation(), durable_lsn: self.log.durable_lsn() }
    }

    /// Segments of the log that do not change until they are trimmed, oldest first.
    pub fn sealed_segments(&self) -> impl Iterator<Item = SealedSegment> + '_ {
        self.log.sealed_segments()
    }

    /// Neither a recovery nor a member needs the WAL before this position.
    #[must_use]
    pub fn trim_lsn(&self) -> Lsn {
        self.log.trim_lsn()
    }

    /// Whether the WAL has not overwritten its bytes from `lsn` on. Only then does a mismatch that a background
    /// reader found mean corruption.
    #[must_use]
    pub fn still_holds(&self, lsn: Lsn) -> bool {
        self.log.still_holds(lsn)
    }

    /// Whether the WAL has space for one more record of `unlogged_bytes`.
    pub(super) fn has_space_for(&self, unlogged_bytes: usize, memtable: &Memtable) -> bool {
        // Staged entries that are not logged yet come first, and may begin a batch in a new segment.
        let before = memtable.staged().unlogged_bytes() + self.log.config().largest_batch_bytes();
        self.log.free_bytes() >= before + unlogged_bytes as u64
    }

    /// Registers a record for [`Wal::pop_durable`].
    pub(super) fn enqueue(
        &mut self,
        position: Lsn,
        group: GroupOrdinal,
        entry: PendingEntry,
    ) -> Ticket {
        self.pending.push_back(Pending { position, group, entry });
        self.last_ticket.0 += 1;
        self.last_ticket
    }

    /// Encodes a member's record into the open batch.
    pub(super) fn append_member(
        &mut self,
        group: GroupOrdinal,
        append: &Append,
        groups: &mut Groups,
        memtable: &mut Memtable,
    ) -> Result<(), AppendError> {
        let state = groups.get(group);
        let id = state.id;
        let header =
            |kind, slot, ballot| RecordHeader { kind, group: id, slot, ballot, origin: ballot };
        let (none, kept) = (Ballot(0), self.log.config().reserve_bytes / 2);
        let appended = match append {
            Append::Id(persist) => {
                let entry = PendingEntry::Persisted(*persist);
                self.enqueue(self.appended_lsn, group, entry);
                return Ok(());
            }
            Append::Promise(ballot) => {
                self.log.append_keeping(kept, &header(RecordKind::PROMISE, Slot(0), *ballot), &[])
            }
            Append::Chosen(slot) => {
                self.log.append_keeping(kept, &header(RecordKind::CHOSEN, *slot, none), &[])
            }
            Append::Base(base, at, lineage) => {
                let mut bytes = Vec::new();
                at.encode(&mut bytes);
                lineage.iter().for_each(|lineage| lineage.encode(&mut bytes));
                self.log.append_keeping(kept, &header(RecordKind::BASE, *base, none), &[&bytes])
            }
            Append::Birth => {
                let birth = state.birth.as_deref().expect("the log has yet to say it");
                let header = header(RecordKind::BIRTH, birth.slot, none);
                let prefix = birth.record(&state.payload).prefix();
                self.log.append_keeping(kept, &header, &[&prefix, &state.payload])
            }
            Append::Entry { slot, ballot, origin, kind, handle, configuration } => {
                let (slot, ballot, origin) = (*slot, *ballot, *origin);
                let mut bytes = Vec::new();
                let entry = match kind {
                    EntryKind::NoOp => Entry::NoOp,
                    EntryKind::Configuration => {
                        configuration.as_deref().expect("it has one").encode(&mut bytes);
                        Entry::Configuration(&bytes)
                    }
                    EntryKind::Data | EntryKind::Split => {
                        entry_at(memtable.overlay(), *kind, memtable.staged().get(*handle))
                    }
                    EntryKind::Unknown => unreachable!("nobody accepts what nobody knows"),
                };
                LoggedEntry { retry_record: memtable.staged_retry_record(*handle), entry }.encode(
                    |kind, payload| {
                        let header = RecordHeader {
                            kind: RecordKind(kind),
                            group: id,
                            slot,
                            ballot,
                            origin,
                        };
                        self.log.append_keeping(kept, &header, payload)
                    },
                )
            }
        };
        let position = appended?;
        let before = groups.member(group).history_bytes();
        self.appended(group, append, position, groups, memtable);
        groups.history_changed(group, before);
        Ok(())
    }

    /// Updates the member's state for a record that was appended at `position`.
    fn appended(
        &mut self,
        group: GroupOrdinal,
        append: &Append,
        position: Lsn,
        groups: &mut Groups,
        memtable: &mut Memtable,
    ) {
        self.appended_lsn = position;
        if let Append::Birth = append {
            let state = groups.get_mut(group);
            state.birth = None;
            state.member.as_deref_mut().expect(A_MEMBER).created_lsn = position;
        }
        let Append::Entry { slot, ballot, origin, kind, handle, configuration } = append else {
            return;
        };
        let batch = self.log.batch_lsn();
        let payload_bytes = match kind {
            EntryKind::Data => {
                let retry_record_bytes =
                    memtable.staged_retry_record(*handle).map_or(0, |it| it.bytes().len() + 1);
                memtable.staged().get(*handle).bytes as usize + 2 + retry_record_bytes
            }
            EntryKind::Split => memtable.staged().get(*handle).bytes as usize,
            _ => configuration.as_deref().map_or(0, Configuration::encoded_bytes),
        };
        let origin_bytes = if origin == ballot { 0 } else { ORIGIN_BYTES };
        let bytes = record_bytes(payload_bytes + origin_bytes) as u64;
        let member = groups.get_mut(group).member.as_deref_mut().expect(A_MEMBER);
        if *slot > member.trimmed {
            member.positions.note(self.log.config(), *slot, *ballot, batch, bytes);
        }
        if let Some(accepted) = member.get_mut(*slot)
            && (accepted.ballot, accepted.handle) == (*ballot, *handle)
        {
            accepted.logged = true;
        }
        if *handle != Handle::NONE {
            memtable.staged_mut().logged(*handle);
        }
    }

    /// Closes the open batch, and writes a marker batch if the WAL is idle or closing.
    pub(super) fn seal(&mut self, now: Nanos, work: &mut Work, disk: &mut DiskQueue) {
        self.log.seal(disk.ops_mut());
        if self.log.needs_marker() {
            let due = self.last_write_at + self.marker_nanos;
            if now >= due || disk.is_closing() {
                self.log.marker(disk.ops_mut());
            } else {
                work.wake_by(due);
            }
        }
    }

    /// Fills in its part of the statistics.
    pub(super) fn add_stats(&self, stats: &mut StoreStats) {
        stats.log = self.log.stats();
        stats.log_batches_in_flight = self.log.in_flight() as u64;
        stats.durable_lsn = self.log.durable_lsn();
        stats.next_lsn = self.log.end_lsn();
        stats.trim_lsn = self.log.trim_lsn();
        stats.log_free_bytes = self.log.free_bytes();
        stats.log_capacity_bytes = self.log.config().capacity_bytes();
    }

    pub(super) fn log(&self) -> &LogWriter {
        &self.log
    }

    pub(super) fn log_mut(&mut self) -> &mut LogWriter {
        &mut self.log
    }

    pub(super) fn last_write_at(&self) -> Nanos {
        self.last_write_at
    }
}
