//! Finds and loads the [`Partition`]s that this shard leads, passes writes to them, and runs their timers.

use std::collections::BTreeSet;

use forebay_core::changes::rows::{self, TransactionRow};
use forebay_core::changes::{Cause, Queue, QueuePhase};
use forebay_core::entry::Write;
use forebay_core::ids::IdMap;
use forebay_core::item::ItemRef;
use forebay_core::message::ErrorCode;
use forebay_core::overload::Bottleneck;
use forebay_core::space::Claim;
use forebay_core::time::Nanos;
use forebay_core::transaction::Locks;
use forebay_storage::store::{GroupOrdinal, Store};

use super::Groups;
use crate::partition::{Agenda, Blocked, ItemWrite, Log, Mark, Partition, Proposed, ReplicaView};
use crate::refusal::{RETRY_NANOS, Refusal};
use crate::replication::Proposal;

/// The most partitions whose timers of one kind run in one turn. One kind trims the change log, and the other checks
/// for expired rows.
const TIMERS_AT_ONCE: usize = 64;

/// The partitions that this shard leads and has loaded. A partition stays loaded until this shard stops leading it.
#[derive(Debug, Default)]
pub(in crate::shard) struct Partitions {
    loaded: IdMap<GroupOrdinal, Partition>,
    /// The loaded partitions that may have served transactions.
    pub(in crate::shard) with_locks: BTreeSet<GroupOrdinal>,
    /// The groups whose member on this shard has just become the leader, and whose partitions are not loaded yet.
    pub(in crate::shard) unloaded: Vec<GroupOrdinal>,
}

impl Partitions {
    /// The group's partition, if it is loaded. The group's id is compared too, because the entry in `loaded` may belong
    /// to a dropped group whose ordinal has already been reused.
    #[inline]
    fn get(&self, store: &Store, group: GroupOrdinal) -> Option<&Partition> {
        self.loaded.get(&group).filter(|it| store.groups.has_id(group, it.id))
    }

    pub(in crate::shard) fn iter(
        &self,
        store: &Store,
    ) -> impl Iterator<Item = (GroupOrdinal, &Partition)> {
        self.loaded.keys().filter_map(|group| Some((*group, self.get(store, *group)?)))
    }

    /// The locks of the partitions that have served transactions.
    pub(in crate::shard) fn used_locks(
        &self,
        store: &Store,
    ) -> impl Iterator<Item = (GroupOrdinal, &Locks)> {
        let all = self.with_locks.iter().filter_map(|it| Some((*it, &self.get(store, *it)?.locks)));
        all.filter(|(_, locks)| locks.is_used())
    }

    /// The number of loaded partitions that need the pump, the service that delivers changes to indexes, streams and
    /// other regions. These are the partitions that have a configured change queue, or wait for its configuration after
    /// a split.
    pub(in crate::shard) fn queue_count(&self) -> usize {
        let phases = self.loaded.values().map(|it| &it.changes.phase);
        phases.filter(|it| matches!(it, QueuePhase::Heir | QueuePhase::Running(_))).count()
    }

    pub(super) fn remove(&mut self, group: GroupOrdinal, agenda: &mut Agenda) {
        self.with_locks.remove(&group);
        if let Some(mut partition) = self.loaded.remove(&group) {
            agenda.sweeps.release(&mut partition);
        }
    }
}

impl Groups {
    /// Proposes a put or a delete. A group without reserved rows (such as locks or change log records) has no
    /// [`Partition`], so the write is appended directly to the group's log.
    #[inline(always)]
    pub(in crate::shard) fn propose(
        &mut self,
        group: GroupOrdinal,
        request: ItemWrite<'_>,
    ) -> Result<Proposed, Blocked> {
        let proposed = if self.needs_partition(group) && self.leads(group) {
            if matches!(request.cause, Cause::Client | Cause::Remote) && self.is_braked(group) {
                return Err(Blocked::Stalled);
            }
            self.load_queue(group)
                .and_then(|(partition, mut log)| partition.propose(&mut log, request))
        } else {
            let entry = Proposal::Write(request.write);
            let mark = self
                .log(group)
                .and_then(|(mut log, _)| log.append_with_retry_record(entry, request.retry_record));
            mark.map(|mark| Proposed { mark, index_units: Vec::new() })
        };
        proposed.map_err(|blocked| self.on_blocked(group, blocked, Some(request)))
    }

    /// Whether clients' writes to the group must wait because one of its indexes or its stream lags. If so, also
    /// records that lag as the current bottleneck for the scheduler.
    pub(in crate::shard) fn is_braked(&mut self, group: GroupOrdinal) -> bool {
        let is_braked =
            self.queue(group).is_some_and(|it| it.is_braked(self.unix_micros())) && !self.stopping;
        if is_braked {
            self.agenda.bottleneck = Some((Bottleneck::Index, group));
        }
        is_braked
    }

    /// Proposes a write that the change log does not record: an item of the system group, or a reserved row (a row that
    /// is not an item, such as a lock). Returns the write's log position, or None if the write cannot be proposed now
    /// and must be tried again later.
    pub(in crate::shard) fn propose_row(
        &mut self,
        group: GroupOrdinal,
        key: &[u8],
        item: Option<&[u8]>,
    ) -> Result<Option<Mark>, Refusal> {
        let entry = Proposal::Write(Write { key, item });
        match self.log(group).and_then(|(mut log, _)| log.append(entry)) {
            Ok(mark) => Ok(Some(mark)),
            Err(blocked) => self.on_blocked(group, blocked, None).may_wait().map(|()| None),
        }
    }

    /// Handles the parts of a partition's `Blocked` result that need access to the whole shard. For `NotLeading`, this
    /// function redirects the request, or lets it wait for a new leader. For a full disk, it lets all loaded partitions
    /// free space. Returns the final reason why the request is blocked.
    #[cold]
    pub(in crate::shard) fn on_blocked(
        &mut self,
        group: GroupOrdinal,
        blocked: Blocked,
        request: Option<ItemWrite<'_>>,
    ) -> Blocked {
        let mut refusal = match blocked {
            Blocked::NotLeading if self.expects_leader(group) => Refusal::at_fence(group),
            Blocked::NotLeading if self.takes_over(group) => return Blocked::Stalled,
            Blocked::NotLeading => self.not_leader(group),
            Blocked::Refused(refusal) => refusal,
            Blocked::Stalled | Blocked::Page(_) => return blocked,
        };
        if refusal.code == ErrorCode::DiskFull {
            for other in BTreeSet::from_iter(self.partitions.loaded.keys().copied()) {
                self.visit(other, Partition::shed_backlogs);
            }
            if let Some(request) = request.filter(|it| !matches!(it.cause, Cause::Commit(_))) {
                self.visit(group, |it, log| it.on_full_disk(log, request, &mut refusal));
            }
        }
        refusal.into()
    }

    /// Runs `propose`, and lets the entries that it makes use the disk's reserved space. A `claim` is a level that says
    /// how much of that reserve an entry may use. Each entry gets `claim`, or its own level if that is higher.
    pub(in crate::shard) fn claiming<T>(
        &mut self,
        claim: Claim,
        propose: impl FnOnce(&mut Groups) -> T,
    ) -> T {
        let outer = self.store.memtable.set_claim(claim);
        let proposed = propose(self);
        self.store.memtable.set_claim(outer);
        proposed
    }

    /// Whether the group's writes must go through a `Partition`. They must if the group has reserved rows (rows that
    /// are not items, such as locks and cursors), inherits such rows from a split, or may have proposed some that are
    /// not applied yet.
    #[inline(always)]
    pub(in crate::shard) fn needs_partition(&self, group: GroupOrdinal) -> bool {
        self.store.may_have_records(group)
            || !self.partitions.loaded.is_empty() && self.partition(group).is_some()
    }

    /// The group's partition, if it is loaded.
    #[inline]
    pub(in crate::shard) fn partition(&self, group: GroupOrdinal) -> Option<&Partition> {
        self.partitions.get(&self.store, group)
    }

    /// See [`Partition::billed_bytes`].
    #[inline]
    pub(in crate::shard) fn billed_bytes(&self, group: GroupOrdinal, item: &[u8]) -> usize {
        let item = ItemRef::trusted(item);
        self.partition(group).map_or_else(|| item.size_bytes(), |it| it.billed_bytes(item))
    }

    /// The group's change queue, which is the part of its change log that indexes, the stream and other regions read.
    /// None unless the queue is loaded and has a configuration.
    #[inline]
    pub(in crate::shard) fn queue(&self, group: GroupOrdinal) -> Option<&Queue> {
        self.partition(group)?.changes.queue()
    }

    #[inline]
    pub(in crate::shard) fn replica(&self, group: GroupOrdinal) -> ReplicaView<'_> {
        let replication = self.replication.as_deref();
        ReplicaView { group, store: &self.store, replication, tables: &self.tables, now: self.now }
    }

    #[inline(always)]
    fn log(&mut self, group: GroupOrdinal) -> Result<(Log<'_>, &mut Partitions), Blocked> {
        let log = Log {
            group,
            term: self.term(group),
            now: self.now,
            unix_micros: self.unix_micros(),
            expiry_micros: self.expiry_micros(),
            is_trimming: false,
            store: &mut self.store,
            replication: self.replication.as_deref_mut().ok_or(Blocked::NotLeading)?,
            tables: &self.tables,
            agenda: &mut self.agenda,
        };
        Ok((log, &mut self.partitions))
    }

    /// Returns the group's partition and its log. The caller must know that the partition is loaded.
    #[inline]
    pub(in crate::shard) fn loaded(&mut self, group: GroupOrdinal) -> (&mut Partition, Log<'_>) {
        let (log, partitions) = self.log(group).expect("replication runs");
        (partitions.loaded.get_mut(&group).expect("the partition is loaded"), log)
    }

    /// Calls `act` if the partition is loaded.
    #[inline]
    pub(in crate::shard) fn visit(
        &mut self,
        group: GroupOrdinal,
        act: impl FnOnce(&mut Partition, &mut Log<'_>),
    ) {
        if let Ok((mut log, partitions)) = self.log(group)
            && let Some(partition) = partitions.loaded.get_mut(&group)
            && log.store.groups.has_id(group, partition.id)
        {
            act(partition, &mut log);
        }
    }

    /// Loads the partition of a group that this shard leads, unless it is loaded already. Returns the partition and its
    /// log.
    pub(in crate::shard) fn load(
        &mut self,
        group: GroupOrdinal,
    ) -> Result<(&mut Partition, Log<'_>), Blocked> {
        if self.partition(group).is_none() {
            if self.clock.awaits_reading(self.cluster(), self.now) || !self.load_retirement(group) {
                return Err(Blocked::Stalled);
            }
            let (mut log, partitions) = self.log(group)?;
            let partition = Partition::load(&mut log)?;
            partitions.remove(group, log.agenda);
            partitions.with_locks.extend(partition.locks.is_used().then_some(group));
            partitions.loaded.insert(group, partition);
        }
        Ok(self.loaded(group))
    }

    /// Like [`Groups::load`], but also loads the partition's [queue](Partition::load_queue).
    pub(in crate::shard) fn load_queue(
        &mut self,
        group: GroupOrdinal,
    ) -> Result<(&mut Partition, Log<'_>), Blocked> {
        let (partition, mut log) = self.load(group)?;
        partition.load_queue(&mut log).map(|()| (partition, log))
    }

    /// Loads the partitions of the groups that this shard has just begun to lead. Loading does not wait for a client's
    /// first write, because a partition may already have records to deliver or transactions to recover. Returns when to
    /// try again.
    pub(in crate::shard) fn load_new_partitions(&mut self) -> Option<Nanos> {
        for group in std::mem::take(&mut self.partitions.unloaded) {
            let replica = self.replica(group);
            if self.leads(group)
                && (replica.may_have_queue()
                    || replica.may_have_row(|id| TransactionRow::Floor.key(id))
                    || replica.may_have_row(rows::retired_key))
                && matches!(self.load_queue(group), Err(Blocked::Stalled))
            {
                self.partitions.unloaded.push(group);
            }
        }
        (!self.partitions.unloaded.is_empty()).then(|| self.now + RETRY_NANOS)
    }

    /// Runs the due timers that trim the partitions' change logs. All are due once before a checkpoint. Returns when
    /// the next timer is due.
    pub(in crate::shard) fn tidy_logs(&mut self) -> Option<Nanos> {
        let (checkpointer, agenda) = (&mut self.store.checkpointer, &mut self.agenda);
        checkpointer.expect_trims(self.now < agenda.trims_due_by);
        if let Some(until) = checkpointer.awaits_trims_until()
            && std::mem::replace(&mut agenda.tidied_for, until) != until
        {
            agenda.untidy.iter_mut().for_each(|(at, _)| *at = self.now);
        }
        for _ in 0..TIMERS_AT_ONCE {
            let &(at, group) = self.agenda.untidy.front()?;
            if self.now < at {
                return Some(at);
            }
            self.agenda.untidy.pop_front();
            self.visit(group, Partition::on_tidy_timer);
        }
        Some(self.now)
    }

    /// Runs the due timers of the sweepers, which delete the partitions' expired rows. Returns when the next timer is
    /// due.
    #[inline]
    pub(in crate::shard) fn check_sweeps(&mut self) -> Option<Nanos> {
        self.agenda.sweeps.next_at()?;
        let expiry_micros = self.expiry_micros();
        for _ in 0..TIMERS_AT_ONCE {
            let Some(group) = self.agenda.sweeps.pop_due(self.now, expiry_micros) else { break };
            self.visit(group, Partition::on_sweep_timer);
        }
        self.agenda.sweeps.next_at()
    }
}
