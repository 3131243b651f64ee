//! [`Log`]: appends entries to one group's Paxos log, or returns what blocks them.

use forebay_core::ids::Slot;
use forebay_core::message::ErrorCode;
use forebay_core::overload::Bottleneck;
use forebay_core::retry::RetryRecord;
use forebay_core::time::Nanos;
use forebay_core::trim::TRIM_BYTES_MAX;
use forebay_storage::store::{ChangeLogReader, GroupOrdinal, RangeEnd, Refused, Store, Ticket};
use forebay_storage::tree::PageRef;

use super::{Agenda, LocalTables, ReplicaView, space};
use crate::refusal::{RETRY_NANOS, Refusal};
use crate::replication::{NotProposed, Proposal, Replication};

/// A position in the WAL or in a group's log that a response waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Mark {
    /// Reached when the WAL record that creates or drops a group is durable. The ticket identifies that record.
    Ticket(Ticket),
    /// Reached when the group has applied the slot, provided that this member is still the leader in the given `Term`
    /// (one uninterrupted period of leadership). The term matters because another leader could put a different entry in
    /// the same slot.
    Slot(GroupOrdinal, Slot, Term),
}

/// A local counter that identifies one uninterrupted period of leadership by this member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Term(pub(crate) u32);

impl Mark {
    /// Whether the log position `self` is certain to have been reached once `later` is reached.
    #[inline]
    pub(crate) fn is_within(self, later: Mark) -> bool {
        match (self, later) {
            (Mark::Ticket(own), Mark::Ticket(later)) => own <= later,
            (Mark::Slot(group, own, term), Mark::Slot(other, later, its)) => {
                (group, term) == (other, its) && own <= later
            }
            _ => false,
        }
    }
}

/// The reason why a partition could not carry out a read, or could not propose an entry.
#[derive(Debug)]
pub(crate) enum Blocked {
    /// The store has no space right now, or the group is changing its members or leader. The request waits instead of
    /// failing. Because requests wait, clients get no errors while a replica is replaced, and a leader transfer only
    /// delays them by milliseconds.
    Stalled,
    /// The operation needs this B-tree page, which is not cached and must be read from disk first.
    Page(PageRef),
    /// This replica is not the leader.
    NotLeading,
    Refused(Refusal),
}

impl Blocked {
    /// The error for a corrupt page or row.
    pub(crate) fn damaged() -> Blocked {
        Refusal::damaged().into()
    }

    /// Returns `Ok` if the request can wait and retry, and otherwise the error for the client. `NotLeading` becomes an
    /// error without the leader's address. A caller that wants to redirect the client must therefore check the
    /// leadership first.
    pub(crate) fn may_wait(self) -> Result<(), Refusal> {
        match self {
            Blocked::Stalled | Blocked::Page(_) => Ok(()),
            Blocked::NotLeading => Err(Refusal::not_leader(None)),
            Blocked::Refused(refusal) => Err(refusal),
        }
    }
}

impl From<Refusal> for Blocked {
    fn from(refusal: Refusal) -> Blocked {
        Blocked::Refused(refusal)
    }
}

impl From<RangeEnd> for Blocked {
    /// Converts the reason why a range read stopped early.
    fn from(end: RangeEnd) -> Blocked {
        if let RangeEnd::Wait(page) = end { Blocked::Page(page) } else { Blocked::damaged() }
    }
}

/// Fails if a range read has ended at a missing or corrupt page.
pub(crate) fn completed(end: RangeEnd) -> Result<(), Blocked> {
    if matches!(end, RangeEnd::Exhausted | RangeEnd::Stopped) { Ok(()) } else { Err(end.into()) }
}

/// Access to one group's replicated log and stored rows. The shard lends a `Log` to a partition for the duration of one
/// call.
pub(crate) struct Log<'a> {
    pub(crate) group: GroupOrdinal,
    pub(crate) term: Term,
    pub(crate) store: &'a mut Store,
    pub(crate) replication: &'a mut Replication,
    pub(crate) tables: &'a dyn LocalTables,
    pub(crate) agenda: &'a mut Agenda,
    pub(crate) now: Nanos,
    /// The time for timestamps, in microseconds since 1970.
    pub(crate) unix_micros: u64,
    /// The time that decides which rows have expired, in microseconds since 1970. After a jump of the wall clock, it is
    /// earlier than `unix_micros` by the size of the jump.
    pub(crate) expiry_micros: u64,
    /// Whether the entry that is being appended is a trim, which deletes change log rows and is exempt from flow
    /// control. True only within [`Log::trimming`].
    pub(crate) is_trimming: bool,
}

impl Log<'_> {
    /// Proposes `entry` in the next slot of the group's log. Returns the log position that is reached when the entry is
    /// applied.
    #[inline(always)]
    pub(crate) fn append(&mut self, entry: Proposal<'_>) -> Result<Mark, Blocked> {
        self.append_with_retry_record(entry, None)
    }

    /// Like [`Log::append`], but can store a *retry record* in the entry. That record holds the write's id and its
    /// response, so that a retry of the write gets the same response instead of running again.
    #[inline(always)]
    pub(crate) fn append_with_retry_record(
        &mut self,
        entry: Proposal<'_>,
        retry_record: Option<RetryRecord<'_>>,
    ) -> Result<Mark, Blocked> {
        let (group, holds) = (self.group, &self.agenda.holds);
        if self.replication.holds_writes_of(self.store, group) && !self.is_trimming {
            self.agenda.bottleneck = Some((Bottleneck::Follower, group));
            return Err(self.explain(NotProposed::Changing, entry));
        }
        if !holds.is_empty() && entry.has_key(|key| holds.has(key)) {
            return Err(Blocked::Stalled);
        }
        if self.replication.followers_reject(self.store, group, entry, self.now) {
            return Err(space::followers_full().into());
        }
        match self.replication.propose_with_retry_record(self.store, group, entry, retry_record) {
            Ok(slot) => Ok(Mark::Slot(group, slot, self.term)),
            Err(reason) => Err(self.explain(reason, entry)),
        }
    }

    /// Converts the reason why replication has rejected a proposal into a `Blocked`. This function is inlined, so that
    /// on the path of a plain write the compiler never has to build the `Log` struct in memory.
    #[inline(always)]
    fn explain(&mut self, reason: NotProposed, entry: Proposal<'_>) -> Blocked {
        match reason {
            NotProposed::Changing if entry.has_key(|key| self.replica().is_fenced(key)) => {
                Refusal::at_fence(self.group).into()
            }
            NotProposed::Changing => Blocked::Stalled,
            NotProposed::Refused(Refused::Overloaded) => {
                self.agenda.bottleneck = Some((Bottleneck::Checkpoint, self.group));
                Blocked::Stalled
            }
            NotProposed::Refused(Refused::Failed) => {
                Refusal::not_started(self.replication.topology().is_some()).into()
            }
            NotProposed::Refused(Refused::DiskFull { .. })
                if self.replication.yields_when_full(self.store, self.group, entry, self.now) =>
            {
                Blocked::Stalled
            }
            NotProposed::Refused(refused) => Blocked::Refused(refused.into()),
            NotProposed::NotLeading => Blocked::NotLeading,
            NotProposed::NotNow => {
                let words = "too many writes are waiting for the group's other replicas";
                Refusal::constant(ErrorCode::Overloaded, words).retry_after(RETRY_NANOS).into()
            }
        }
    }

    /// Runs `append`, which appends a trim: an entry that deletes about `bytes` of change log rows. The trim is exempt
    /// from two limiters: the store's pacing of writes, and flow control for lagging followers. On a saturated shard,
    /// clients' waiting writes take all the capacity that those limiters release. Without the exemption, trims would
    /// therefore starve, and the change logs would grow without limit.
    pub(crate) fn trimming(
        &mut self,
        bytes: u64,
        append: impl FnOnce(&mut Self) -> Result<Mark, Blocked>,
    ) -> Result<Mark, Blocked> {
        let outer = self.store.checkpointer.set_within_batch(true);
        self.is_trimming = true;
        let appended = append(self);
        self.is_trimming = false;
        self.store.checkpointer.set_within_batch(outer);
        appended.inspect(|_| self.store.checkpointer.note_trim(bytes.min(TRIM_BYTES_MAX)))
    }

    /// The [`Mark`] that is reached when the group's last entry is applied.
    pub(crate) fn last_mark(&self) -> Mark {
        Mark::Slot(self.group, self.replication.last_slot(self.group), self.term)
    }

    #[inline]
    pub(crate) fn replica(&self) -> ReplicaView<'_> {
        let Log { group, tables, now, .. } = *self;
        ReplicaView { group, store: self.store, replication: Some(self.replication), tables, now }
    }

    /// A reader for the change log's rows. It sees only rows whose entries are applied.
    pub(crate) fn rows(&mut self) -> ChangeLogReader<'_> {
        self.store.change_log(self.group)
    }

    /// If `blocked` names a missing page, starts to read that page and returns `Stalled`. This suits a caller that
    /// tries again later, instead of waiting for the page. Any other reason is returned unchanged.
    pub(super) fn prefetch(&mut self, blocked: Blocked) -> Blocked {
        let Blocked::Page(page) = blocked else { return blocked };
        self.store.fetch(page);
        Blocked::Stalled
    }
}
