//! Supports tables in the format from before cluster version 3, in which the table's item in the system group also
//! contains the records of all its partitions.
//!
//! Once the cluster version allows it, the system group's leader migrates each such table. It writes an item for each
//! partition, and then rewrites the table's item without the partitions.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::ids::{GroupId, Slot, TableId};
use forebay_core::table::TableRecord;
use forebay_core::time::Nanos;

use crate::cluster::{Catalog, Chosen, Context, SLICE, SystemState};

/// The minimum interval between writes of a table item that contains all its partitions.
const WRITE_NANOS: u64 = 100 * Nanos::PER_MILLI;

/// Tables in the format before cluster version 3, in which one item of the system group describes all partitions.
#[derive(Debug, Default)]
pub(crate) struct InlineTables {
    tables: BTreeSet<TableId>,
    /// The table that is being migrated, and how many of its partitions have been written as items of their own so far.
    taken: Option<(TableId, usize)>,
    /// Tables whose items have to be rewritten, because the membership of one of their partitions has changed.
    pub(super) dirty: BTreeSet<TableId>,
    /// For each table whose item is being written: one tuple for each partition in that write. The tuple has the
    /// partition's group, the log slot of its membership, and the epoch (version number) of its key range. The entry is
    /// removed when the write is chosen.
    writing: BTreeMap<TableId, Vec<(GroupId, Slot, u64)>>,
    written_at: Nanos,
}

impl InlineTables {
    pub(crate) fn insert(&mut self, table: TableId) {
        self.tables.insert(table);
    }

    pub(crate) fn remove(&mut self, table: TableId) {
        self.tables.remove(&table);
        self.dirty.remove(&table);
        self.writing.remove(&table);
    }

    /// The earliest time at which the next old-format table's item may be rewritten. None if no item needs rewriting.
    pub(crate) fn write_at(&self) -> Option<Nanos> {
        (!self.dirty.is_empty()).then_some(self.written_at + WRITE_NANOS)
    }
}

impl Catalog {
    pub(crate) fn inline_written(&mut self, table: TableId) {
        for (group, slot, epoch) in self.inline.writing.remove(&table).unwrap_or_default() {
            self.write(group, slot, epoch);
        }
    }

    /// Whether tables are waiting for migration.
    pub(crate) fn is_migrating(&self, context: &Context) -> bool {
        context.writes_partitions() && !self.inline.tables.is_empty()
    }
}

impl SystemState {
    /// Rewrites the item of one old-format table whose memberships have changed, unless the last such write was less
    /// than `WRITE_NANOS` ago.
    pub(super) fn write_inline(&mut self, now: Nanos) {
        if self.catalog.inline.write_at().is_none_or(|at| now < at) {
            return;
        }
        self.catalog.inline.written_at = now;
        let writing = &self.catalog.inline.writing;
        let next =
            self.catalog.inline.dirty.iter().find(|table| !writing.contains_key(*table)).copied();
        let Some(id) = next else { return };
        self.catalog.inline.dirty.remove(&id);
        let Some(table) = self.catalog.get(id) else { return };
        let all = table.partitions.some(0, table.partitions.len());
        let slots = all.map(|record| (record.group, record.members.slot, record.epoch)).collect();
        let record = table.record.clone();
        self.catalog.inline.writing.insert(id, slots);
        self.write_table(&record, Some(Chosen::MembersOf(id)));
    }

    /// Writes the next `SLICE` partitions of an old-format table as items of their own. After the table's last
    /// partition, rewrites the table's item without the partitions.
    pub(crate) fn migrate_slice(&mut self) {
        if !self.catalog.is_migrating(&self.context) {
            return;
        }
        let taken = self
            .catalog
            .inline
            .taken
            .take()
            .filter(|(id, _)| self.catalog.inline.tables.contains(id));
        let Some((id, from)) = taken.or_else(|| Some((*self.catalog.inline.tables.first()?, 0)))
        else {
            return;
        };
        let Some(table) = self.catalog.get(id) else { return self.catalog.inline.remove(id) };
        let some: Vec<_> = table.partitions.some(from, SLICE).cloned().collect();
        let upto = from + some.len();
        let is_last = upto == table.partitions.len();
        for record in some {
            let then = Chosen::Members(record.group, record.members.slot, record.epoch);
            self.context.write_partition(&record, Some(then));
        }
        if !is_last {
            self.catalog.inline.taken = Some((id, upto));
            return;
        }
        self.catalog.inline.remove(id);
        let table = self.catalog.get_mut(id).expect("just found");
        table.is_inline = false;
        let record = TableRecord { status: table.logged, ..table.record.clone() };
        self.write_table(&record, None);
    }
}
