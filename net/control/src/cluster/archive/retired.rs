//! Deleted tables whose last writes wait for the archive (**Rule (archive drain)**).
//!
//! ```text
//!   DELETING ─┬─ flushed within 3 s ────────────────────────────────────────────────────► dropped
//!             └─ partitions closed to clients ─► retired: the name is free ─► flushed ──► dropped
//! ```
//!
//! A *retired* table's item is stored under [`retired_name`]. Its partitions serve only the archive's reads of their
//! change logs. A lost quorum or the end of archiving drops it without a *flush* (archiving its last writes), and so do
//! full disks on the majority of a partition's replicas, unless a backup or an export still needs it. A table that is
//! being dropped is retired too, while its [last holders](crate::cluster::tables::changes) have yet to confirm.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::ids::TableId;
use forebay_core::liveness::Peer;
use forebay_core::planted::{self, Bug};
use forebay_core::time::Nanos;
use forebay_core::version::ClusterVersion;

use crate::cluster::archive::protocol::retired_name;
use crate::cluster::tables::homes::HomeDrain;
use crate::cluster::{Archiving, Catalog, Chosen, Context, Order, SystemState, node_of};

/// How long DeleteTable waits for the archive: well below the clients' default timeout of five seconds.
const FLUSH_WAIT_NANOS: u64 = 3 * Nanos::PER_SECOND;
/// The interval between orders to retire: while DeleteTable waits, and afterwards. The later orders reach restarted
/// shards and detect full disks.
const AGAIN_NANOS: (u64, u64) = (50 * Nanos::PER_MILLI, Nanos::PER_SECOND);

/// How long the archive may keep the space of a deleted table on full disks.
const FULL_WAIT_NANOS: u64 = 30 * Nanos::PER_SECOND;

/// The DELETING tables whose partitions the archive or transactions still need.
#[derive(Debug, Default)]
pub struct Lingering {
    pub(in crate::cluster) unflushed: BTreeMap<TableId, Unflushed>,
    pub(in crate::cluster) home_drain: Option<HomeDrain>,
}

/// A DELETING table whose partitions still exist, usually because the archive lacks its last writes.
#[derive(Debug)]
pub(crate) struct Unflushed {
    pub due_at: Nanos,
    /// The shards whose members have logged the table's retirement.
    closed: BTreeSet<Peer>,
    /// The times of the first and the last of consecutive reports of full disks.
    full: Option<(Nanos, Nanos)>,
}

impl Archiving {
    /// Records the time of a table's deletion in its settings, because the table's change feeds continue past it.
    pub fn date_deletion(
        &self,
        context: &Context,
        catalog: &mut Catalog,
        id: TableId,
        unix_millis: u64,
    ) {
        let is_known = self.is_on() && context.check_version(ClusterVersion::COMPLETENESS).is_ok();
        if let Some(table) = catalog.get_mut(id).filter(|_| is_known) {
            table.settings.history.deleted_unix_millis = Some(unix_millis);
        }
    }
}

impl Lingering {
    /// Whether a deleted table that is not in the sorted list `known` waits for the archive.
    pub fn has_other_deletion(&self, known: &[u64]) -> bool {
        self.unflushed.keys().any(|table| known.binary_search(&table.0).is_err())
    }

    /// Whether the table's partitions may stay for long, and so need their lost members replaced.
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
        if !(self.archiving.is_on() && self.catalog.settings(id).is_some_and(|it| it.is_archived()))
        {
            return self.changes.begin_dropping(&mut self.context, &self.catalog, id, now);
        }
        let due_at = if self.catalog.is_retired(id) { now } else { now + FLUSH_WAIT_NANOS };
        self.lingering
            .unflushed
            .insert(id, Unflushed { due_at, closed: BTreeSet::new(), full: None });
    }

    /// Drops a deleted table, now that the archive has its last writes.
    pub fn table_flushed(&mut self, id: TableId, now: Nanos) {
        if self.lingering.unflushed.remove(&id).is_some() {
            self.drop_drained(id, now);
        }
    }

    /// Stores that the table no longer waits for the archive, and then drops it. Otherwise the next leader would wait
    /// for dropped partitions.
    pub(crate) fn drop_drained(&mut self, id: TableId, now: Nanos) {
        let may_wait = self.context.check_version(ClusterVersion::COMPLETENESS).is_ok();
        let Some(table) = self.catalog.get_mut(id).filter(|_| may_wait) else {
            return self.changes.begin_dropping(&mut self.context, &self.catalog, id, now);
        };
        table.settings.history.is_drained = true;
        let record = table.record.clone();
        self.write_table(&record, Some(Chosen::Deleting(id)));
    }

    /// Drops the table although the archive lacks its last writes, and logs the loss.
    pub fn abandon_flush(&mut self, id: TableId, reason: &str, now: Nanos) {
        if let Some(table) =
            self.catalog.table(id).filter(|_| self.lingering.unflushed.contains_key(&id))
        {
            tracing::warn!(
                "deleting table {} although the archive has not confirmed its last writes, because {reason}; \
                 `forebay archive status` shows the last time to which it can be restored",
                table.name
            );
        }
        self.table_flushed(id, now);
    }

    /// Handles a report that a majority of a retired partition's replicas has no free space. A working archive still
    /// gets some time to take the last writes.
    pub fn retired_lacks_space(&mut self, id: TableId, now: Nanos) {
        let Some(wait) = self.lingering.unflushed.get_mut(&id) else { return };
        let ongoing = wait.full.filter(|(_, last)| now.since(*last) < FULL_WAIT_NANOS);
        let (first, _) = *wait.full.insert((ongoing.map_or(now, |(first, _)| first), now));
        if now.since(first) < FULL_WAIT_NANOS {
            return;
        }
        wait.full = None;
        match self.archiving.check_unneeded(&self.catalog, id) {
            Ok(()) => self.abandon_flush(
                id,
                "full disks have kept a partition from writing for 30 s",
                now,
            ),
            Err(reason) => {
                tracing::warn!("a deleted table keeps its space on full disks: {reason}")
            }
        }
    }

    /// Picks one table whose order is due, and orders its shards to close its partitions to clients.
    pub(crate) fn retire_one(&mut self, now: Nanos) {
        let (is_archiving, version) =
            (self.archiving.is_on(), self.context.check_version(ClusterVersion::COMPLETENESS));
        let Some((&id, wait)) =
            self.lingering.unflushed.iter_mut().find(|(_, it)| it.due_at <= now)
        else {
            return;
        };
        if !is_archiving {
            return self.abandon_flush(id, "archiving was stopped", now);
        }
        if version.is_err() || planted::has(Bug::DropUnarchived) {
            return self.abandon_flush(id, "a longer wait requires cluster version 13", now);
        }
        wait.due_at =
            now + if self.catalog.retired.contains(&id) { AGAIN_NANOS.1 } else { AGAIN_NANOS.0 };
        if self.catalog.has_lost_quorum(&self.context, id) {
            return self.abandon_flush(id, "the nodes of a partition were removed", now);
        }
        let holders = self.catalog.get(id).into_iter().flat_map(|table| table.partitions.holders());
        self.context.orders.extend(holders.map(|to| Order::Retire { to, table: id }));
    }

    /// Handles a shard's confirmation that its members have logged the table's retirement. The name is freed once no
    /// client can write to the table.
    pub fn partitions_retired(&mut self, id: TableId, from: Peer) {
        let Some(wait) = self.lingering.unflushed.get_mut(&id) else { return };
        wait.closed.insert(from);
        let Some(table) = self.catalog.get(id).filter(|_| !self.catalog.is_retired(id)) else {
            return;
        };
        let holders = || table.partitions.holders().filter(|peer| !self.context.is_gone(*peer));
        let open = holders().filter(|peer| !self.lingering.unflushed[&id].closed.contains(peer));
        let (nodes, open) =
            (BTreeSet::from_iter(holders().map(node_of)), BTreeSet::from_iter(open.map(node_of)));
        // One node may be missing: each of its groups has a member elsewhere that has seen the retirement chosen.
        if open.len() > usize::from(nodes.len() > 1) {
            return;
        }
        tracing::warn!(
            "table {} is deleted, but keeps its disk space until the archive has its last writes; to give them up, \
             delete the table {}",
            table.record.name,
            retired_name(id.0)
        );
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
