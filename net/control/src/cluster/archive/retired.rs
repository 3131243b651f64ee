//! Deleted tables whose last writes have yet to reach the archive. The partitions of such a table stay until the
//! archive has those writes (**Rule (archive drain)**).
//!
//! ```text
//!   DELETING ─┬─ flushed within 3 s ────────────────────────────────────────────────────► dropped
//!             └─ partitions closed to clients ─► retired: the name is free ─► flushed ──► dropped
//! ```
//!
//! To *flush* a deleted table is to archive its last writes. A *retired* table is a deleted table that has given up its
//! name, but whose partitions still exist. Its item in the system group is stored under [`retired_name`]. Its
//! partitions serve only the archive's reads of their change logs. A table is dropped without a flush if a partition
//! has lost its quorum, or if archiving ends. A table is also dropped without a flush if the majority of a partition's
//! replicas have full disks, unless a backup or an export still needs the table. Retirement has a second use: it frees
//! the name of a table that is already being dropped, while the table's [last holders](crate::cluster::tables::changes)
//! (the shards that still have its members) have yet to confirm the drop.
//!
//! A table with a stream is retired at once, and stays until [that stream](crate::cluster::tables::kept_streams) has its
//! last changes too.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::ids::TableId;
use forebay_core::liveness::Peer;
use forebay_core::paxos::{Member, MemberRole};
use forebay_core::planted::{self, Bug};
use forebay_core::time::Nanos;

use crate::cluster::archive::protocol::retired_name;
use crate::cluster::tables::homes::HomeDrain;
use crate::cluster::tables::kept_streams;
use crate::cluster::{Archiving, Catalog, Chosen, Order, SystemState};

/// How long DeleteTable waits for the archive to get the table's last writes. The wait is well below the clients'
/// default timeout of five seconds.
const FLUSH_WAIT_NANOS: u64 = 3 * Nanos::PER_SECOND;
/// The longest intervals at which the system group's leader repeats its order to close a deleted table's partitions to
/// clients. The first interval applies while DeleteTable waits. The second applies after the table's name is free. The
/// order is still repeated then, to reach shards that have restarted, and to learn from the responses whether the
/// table's disks are full.
const AGAIN_NANOS: (u64, u64) = (50 * Nanos::PER_MILLI, Nanos::PER_SECOND);
/// A shard confirms only a repetition of the order, so the first one follows at once. The interval then doubles.
const AGAIN_NANOS_MIN: u64 = Nanos::PER_MILLI;

/// How long a deleted table may keep its space on full disks, while it waits for the archive to get its last writes.
const FULL_WAIT_NANOS: u64 = 30 * Nanos::PER_SECOND;

/// The tables in the status DELETING whose partitions must still stay, because the archive or transactions still need
/// them.
#[derive(Debug, Default)]
pub struct Lingering {
    pub(in crate::cluster) unflushed: BTreeMap<TableId, Unflushed>,
    pub(in crate::cluster) home_drain: Option<HomeDrain>,
}

/// A DELETING table whose partitions still exist, usually because the archive lacks its last writes.
#[derive(Debug)]
pub(crate) struct Unflushed {
    pub due_at: Nanos,
    pause_nanos: u64,
    /// Otherwise the partitions stay only for the table's stream.
    pub awaits_archive: bool,
    /// The shards whose members have logged that the table's partitions are closed to clients.
    closed: BTreeSet<Peer>,
    /// The times of the first and the latest report that a partition of the table has full disks. A gap of
    /// `FULL_WAIT_NANOS` between two reports resets the first time. None if no report has arrived, or if the last wait
    /// of that length has ended.
    full: Option<(Nanos, Nanos)>,
}

impl Archiving {
    /// Records the time of a table's deletion in the table's settings, for the archive. The archive cannot tell that
    /// time from the change logs that it reads from the table's partitions, because those logs continue after the
    /// deletion.
    pub fn date_deletion(&self, catalog: &mut Catalog, id: TableId, unix_millis: u64) {
        if let Some(table) = catalog.get_mut(id).filter(|_| self.is_on()) {
            table.settings.history.deleted_unix_millis = Some(unix_millis);
        }
    }
}

impl Lingering {
    /// Whether any deleted table, apart from those in `known`, waits for the archive to get its last writes. `known` is
    /// a sorted list of table ids.
    pub fn has_other_deletion(&self, known: &[u64]) -> bool {
        self.awaiting_archive().any(|table| known.binary_search(&table).is_err())
    }

    /// The ids of the deleted tables that wait for the archive, in ascending order.
    pub(crate) fn awaiting_archive(&self) -> impl Iterator<Item = u64> {
        self.unflushed.iter().filter(|(_, it)| it.awaits_archive).map(|(table, _)| table.0)
    }

    /// Whether the table is deleted but its partitions may stay for a long time, because the archive or transactions
    /// still need them. The partitions must stay available during that time, so their lost members must still be
    /// replaced.
    pub fn contains(&self, catalog: &Catalog, id: TableId) -> bool {
        catalog.is_retired(id) && self.unflushed.contains_key(&id)
            || self.home_drain.as_ref().is_some_and(|it| it.table == id)
    }
}

impl SystemState {
    /// Drops a DELETING table's partitions, once neither the archive nor transactions need them.
    pub(crate) fn drop_after_flush(&mut self, id: TableId, now: Nanos) {
        if self.catalog.settings(id).is_some_and(|it| it.history.is_drained) {
            return self.changes.begin_dropping(&mut self.context, &self.catalog, id, now);
        }
        if self.catalog.is_replaced_home(id) {
            self.lingering.home_drain = Some(HomeDrain::new(id, now));
            return self.changes.answer(&self.context, &self.catalog, id);
        }
        let settings = self.catalog.settings(id);
        let awaits_archive = self.archiving.is_on() && settings.is_some_and(|it| it.is_archived());
        if !awaits_archive && !settings.is_some_and(|it| it.history.keeps_stream) {
            return self.changes.begin_dropping(&mut self.context, &self.catalog, id, now);
        }
        let waits = awaits_archive && !self.catalog.is_retired(id);
        let due_at = if waits { now + FLUSH_WAIT_NANOS } else { now };
        let (pause_nanos, closed) = (AGAIN_NANOS_MIN, BTreeSet::new());
        let wait = Unflushed { due_at, pause_nanos, awaits_archive, closed, full: None };
        self.lingering.unflushed.insert(id, wait);
    }

    /// Handles the archive's confirmation that it has a deleted table's last writes.
    pub fn table_flushed(&mut self, id: TableId) {
        if let Some(wait) = self.lingering.unflushed.get_mut(&id).filter(|it| it.awaits_archive) {
            (wait.awaits_archive, wait.due_at) = (false, Nanos(0));
        }
        drop_if_unneeded(self, id);
    }

    /// Records in the deleted table's item that the table no longer waits for the archive. The table's partitions are
    /// dropped only after that write is chosen. If they were dropped first, the next leader could wait for the archive
    /// to read partitions that no longer exist.
    pub(crate) fn drop_drained(&mut self, id: TableId) {
        let Some(table) = self.catalog.get_mut(id) else { return };
        table.settings.history.is_drained = true;
        let record = table.record.clone();
        self.write_table(&record, Some(Chosen::Deleting(id)));
    }

    /// Drops the table although the archive or its stream lacks its last writes, and logs the loss.
    pub fn abandon_flush(&mut self, id: TableId, reason: &str) {
        kept_streams::abandon(self, id, reason);
        abandon_archive(self, id, reason);
    }

    /// Handles a report that a partition of a deleted table has no free space on a majority of its replicas. Once such
    /// reports have continued for `FULL_WAIT_NANOS`, the table is dropped without its last writes, unless a backup or
    /// an export needs it. The delay gives a working archive time to get those writes.
    pub fn retired_lacks_space(&mut self, id: TableId, now: Nanos) {
        kept_streams::abandon(self, id, "its disks are full");
        drop_if_unneeded(self, id);
        let Some(wait) = self.lingering.unflushed.get_mut(&id) else { return };
        let ongoing = wait.full.filter(|(_, last)| now.since(*last) < FULL_WAIT_NANOS);
        let (first, _) = *wait.full.insert((ongoing.map_or(now, |(first, _)| first), now));
        if now.since(first) < FULL_WAIT_NANOS {
            return;
        }
        wait.full = None;
        match self.archiving.check_unneeded(&self.catalog, id) {
            Ok(()) => {
                self.abandon_flush(id, "full disks have kept a partition from writing for 30 s")
            }
            Err(reason) => {
                tracing::warn!("a deleted table keeps its space on full disks: {reason}")
            }
        }
    }

    /// Picks one deleted table that waits for the archive and whose timer is due, and orders the table's shards to
    /// close its partitions to clients. The table is dropped instead if archiving was stopped, or if a partition has
    /// permanently lost its quorum.
    pub(crate) fn retire_one(&mut self, now: Nanos) {
        let is_archiving = self.archiving.is_on();
        let Some((&id, wait)) =
            self.lingering.unflushed.iter_mut().find(|(_, it)| it.due_at <= now)
        else {
            return;
        };
        if wait.awaits_archive && (!is_archiving || planted::has(Bug::DropUnarchived)) {
            return abandon_archive(self, id, "archiving was stopped");
        }
        wait.due_at =
            now + if self.catalog.is_retired(id) { AGAIN_NANOS.1 } else { wait.pause_nanos };
        wait.pause_nanos = (2 * wait.pause_nanos).min(AGAIN_NANOS.0);
        if drop_if_unneeded(self, id) {
            return;
        }
        if self.catalog.has_lost_quorum(&self.context, id) {
            return self.abandon_flush(id, "the nodes of a partition were removed");
        }
        let holders = self.catalog.get(id).into_iter().flat_map(|table| table.partitions.holders());
        self.context.orders.extend(holders.map(|to| Order::Retire { to, table: id }));
    }

    /// Handles a shard's confirmation that its members have logged that the deleted table is closed to clients. The
    /// table's name is freed once no client can write to the table.
    pub fn partitions_retired(&mut self, id: TableId, from: Peer, now: Nanos) {
        let Some(wait) = self.lingering.unflushed.get_mut(&id) else { return };
        wait.closed.insert(from);
        let Some(table) = self.catalog.get(id).filter(|_| !self.catalog.is_retired(id)) else {
            return;
        };
        // **Rule (name reuse).** A storage replica confirms once it has applied the entry that closes its partition, and
        // that entry binds the whole group. A log replica, or a shard that has lost its member, confirms without it.
        let closed = &self.lingering.unflushed[&id].closed;
        let is_open = |it: &Member| !closed.contains(&it.peer) && !self.context.is_gone(it.peer);
        let has_applied = |it: &Member| it.role == MemberRole::Storage && closed.contains(&it.peer);
        let is_closed = |members: &[Member]| match members.iter().filter(|it| is_open(it)).count() {
            0 => true,
            1 => members.iter().any(has_applied),
            _ => false,
        };
        let partitions = || table.partitions.some(0, table.partitions.len());
        if !partitions().all(|it| is_closed(it.members.configuration.members())) {
            return;
        }
        if self.lingering.unflushed[&id].awaits_archive {
            tracing::warn!(
                "table {} is deleted, but keeps its disk space until the archive has its last writes; to give them up, \
             delete the table {}",
                table.record.name,
                retired_name(id.0)
            );
        }
        kept_streams::keep(self, id, now);
        self.retire(id);
    }

    /// Moves a deleted table's item to its [`retired_name`], so that the original name can be reused.
    pub fn retire(&mut self, id: TableId) {
        let Some(record) = self.catalog.table(id).cloned() else { return };
        self.catalog.retire(id);
        self.write_table(&record, None);
        self.context.free_name(id, &record.name, Chosen::Retired(id));
    }
}

/// Drops a deleted table if neither the archive nor its stream lacks its last writes. Returns whether it has.
pub(crate) fn drop_if_unneeded(state: &mut SystemState, id: TableId) -> bool {
    let is_unneeded = state.lingering.unflushed.get(&id).is_some_and(|it| !it.awaits_archive)
        && state.catalog.incomplete_stream(id).is_none();
    if is_unneeded {
        state.lingering.unflushed.remove(&id);
        state.drop_drained(id);
    }
    is_unneeded
}

fn abandon_archive(state: &mut SystemState, id: TableId, reason: &str) {
    let awaits_archive = state.lingering.unflushed.get(&id).is_some_and(|it| it.awaits_archive);
    if let Some(table) = state.catalog.table(id).filter(|_| awaits_archive) {
        tracing::warn!(
            "deleting table {} although the archive has not confirmed its last writes, because {reason}; \
             `forebay archive status` shows the last time to which it can be restored",
            table.name
        );
    }
    state.table_flushed(id);
}
