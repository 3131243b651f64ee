//! Loading: a new leader of the system group builds its catalog from the group's items.
//!
//! Items arrive in the order of their keys' hashes. So a table's item may come before or after the items of its
//! partitions. The partitions of one table come together, because their items share a partition key. Each partition's
//! group is added to the catalog and to `Placement` as its item arrives. After the last item, each call of
//! `SystemState::join_loaded` joins a few tables with their partitions.

use std::collections::{BTreeMap, VecDeque};

use forebay_core::ids::TableId;
use forebay_core::item::ItemRef;
use forebay_core::key::KeyRef;
use forebay_core::table::{TableDescription, TableRecord, TableSettings, TableStatus};
use forebay_core::time::Nanos;

use crate::cluster::archive::protocol::retired_name;
use crate::cluster::items::{Known, read};
use crate::cluster::nodes::leadership;
use crate::cluster::tables::catalog::{Partitions, Table};
use crate::cluster::tables::changes::Change;
use crate::cluster::{Catalog, Chosen, Context, Placement, SLICE, SystemState, Topology};

/// The tables and partitions that have been read so far.
#[derive(Debug, Default)]
pub(super) struct Loading {
    /// The number of items read.
    items: usize,
    /// For each table: its record, its settings, the number of its item in the order of loading, and whether that item
    /// contains the partitions.
    tables: BTreeMap<TableId, (TableRecord, TableSettings, usize, bool)>,
    partitions: BTreeMap<TableId, Partitions>,
    /// The deleted tables that have two items, each with its original name. A deleted table's item is moved to a
    /// reserved *retired name*, so that the original name can be reused. If that move was interrupted, the item under
    /// the original name still exists.
    half_retired: Vec<(TableId, String)>,
}

/// A loading error: this binary cannot decode an item, or a table's partitions do not cover every key exactly once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed {
    /// The number of the faulty item. Items are numbered from 1, in key order.
    pub item: usize,
}

impl SystemState {
    /// Whether the catalog is still incomplete.
    #[inline]
    pub fn is_loading(&self) -> bool {
        self.loading.is_some()
    }

    /// Loads one item. Returns the number of partitions that the item describes, or 1 for an item without partitions.
    /// If the item is the node list, also returns that list.
    pub fn load(
        &mut self,
        key: &[u8],
        item: &[u8],
    ) -> Result<(usize, Option<Topology>), Malformed> {
        let loading = self.loading.as_mut().expect("it is loading");
        loading.items += 1;
        let malformed = Malformed { item: loading.items };
        let settings = || TableSettings::from_item(ItemRef::trusted(item)).map_err(|_| malformed);
        let known = read(key, item).ok_or(malformed)?;
        self.context.audit.load_carried(ItemRef::trusted(item));
        if let Known::Table(TableRecord { id, name, .. })
        | Known::InlineTable(TableDescription { id, name, .. }) = &known
        {
            if KeyRef::trusted(key).partition_key() == retired_name(id.0).as_bytes() {
                self.catalog.retired.insert(*id);
            }
            if let Some((record, settings, ..)) = loading.tables.get(id) {
                // A deleted table's stream table is moved in the same way, and its new item counts.
                if settings.deleted_base.is_some() {
                    loading.half_retired.push((*id, name.clone()));
                    return Ok((1, None));
                }
                loading.half_retired.push((*id, record.name.clone()));
            }
        }
        match known {
            Known::Nodes(nodes) => {
                nodes.iter().for_each(|list| self.archiving.learn_settings(&list.settings));
                return Ok((1, nodes));
            }
            Known::Drains(nodes) => self.drains.set(&self.context, &mut self.placement, nodes),
            Known::Maintenance(nodes) => {
                self.maintenance.until = nodes.into_iter().collect();
                self.maintenance.apply(&self.context, &mut self.placement);
            }
            Known::AccessKeys(keys) => {
                self.credentials.access_keys = self.credentials.unwrapped(keys)
            }
            Known::Access(change) => self.credentials.load_change(change),
            Known::Pairings(pairings) => {
                self.credentials.pairings = self.credentials.unwrapped(pairings)
            }
            Known::Archive(archive) => self.archiving.stored = Some(archive),
            Known::Archived(archived) => self.archiving.archived = archived,
            Known::Holds(holds) => self.archiving.holds.all = holds,
            Known::Plans(plans) => self.archiving.plans = plans,
            Known::Policy(policy) => self.credentials.policy = policy.into(),
            Known::Quotas(quotas) => self.catalog.quotas = quotas,
            Known::KeyUse(id, unix_seconds) => self.key_uses.load(id, unix_seconds),
            Known::Audit(record) => self.context.audit.load_filed(&record),
            Known::Table(record) => {
                loading.tables.insert(record.id, (record, settings()?, malformed.item, false));
            }
            Known::Partition(record) => {
                loading.partitions.entry(record.table).or_default().push(record.clone());
                self.catalog.register(&mut self.placement, &record);
            }
            Known::InlineTable(description) => {
                let (table, count) = (description.id, description.partitions.len());
                let record = TableRecord::from_item(ItemRef::trusted(item));
                let record = record.map_err(|_| malformed)?;
                loading.tables.insert(table, (record, settings()?, malformed.item, true));
                for partition in &description.partitions {
                    let record = partition.to_record(table).ok_or(malformed)?;
                    let loading = self.loading.as_mut().expect("it is loading");
                    loading.partitions.entry(table).or_default().push(record.clone());
                    self.catalog.register(&mut self.placement, &record);
                }
                return Ok((count, None));
            }
        }
        Ok((1, None))
    }

    /// Joins up to `SLICE` tables with their partitions, after the last item is loaded. Returns true when all tables
    /// are done.
    pub fn join_loaded(&mut self, now: Nanos) -> Result<bool, Malformed> {
        for _ in 0..SLICE {
            let loading = self.loading.as_mut().expect("it is loading");
            let Some((id, (record, settings, item, is_inline))) = loading.tables.pop_first() else {
                // Partitions without a table are left from an unfinished creation, or from a deletion.
                let remains = std::mem::take(&mut loading.partitions);
                self.leftovers.queue.extend(remains.into_values());
                for (id, name) in std::mem::take(&mut loading.half_retired) {
                    self.context.free_name(id, &name, Chosen::Retired(id));
                }
                self.loading = None;
                // An index may have been loaded before the table whose name decides its quota.
                if !self.catalog.quotas.is_empty() {
                    self.notices.begin_all();
                }
                self.context.file_carried();
                leadership::apply_zones(&self.context, &self.catalog, &mut self.placement);
                return Ok(true);
            };
            let mut partitions = loading.partitions.remove(&id).unwrap_or_default();
            if !partitions.settle() {
                return Err(Malformed { item });
            }
            let is_standalone = partitions.get(0).members.configuration.members()[0].id.0 == 0;
            let (status, founded) = (record.status, record.founded || is_standalone);
            self.deriving.note(id, &settings);
            self.kept_streams.insert(id, &settings);
            self.catalog.insert(Table { record, settings, partitions, logged: status });
            self.notices.begin_if_needed(&self.catalog, id, now);
            if is_inline {
                self.migrate(id);
            }
            match status {
                // Not all initial members of the table's groups are known to exist: a shard may have been down when the
                // table was created. Queue the table, so that the missing members are created.
                TableStatus::Active if !founded => self.changes.unfounded.push_back(id),
                TableStatus::Active => {}
                TableStatus::Creating => {
                    self.changes.by_table.insert(id, Change::founding());
                    self.changes.asking.push_back(id);
                }
                TableStatus::Deleting => {
                    self.changes.by_table.insert(id, Change::dropping());
                    self.drop_after_flush(id, now);
                }
            }
        }
        Ok(false)
    }

    /// Rewrites a table of the old format: an item for each partition first, and then the table's item without them.
    fn migrate(&mut self, id: TableId) {
        let table = self.catalog.get(id).expect("it was just loaded");
        for record in table.partitions.some(0, table.partitions.len()) {
            self.context.write_partition(record, None);
        }
        self.write_table(&table.record.clone(), None);
    }
}

/// The partitions of deleted or incompletely created tables, whose records have yet to be removed from the system
/// group.
#[derive(Debug, Default)]
pub(super) struct Leftovers {
    pub(super) queue: VecDeque<Partitions>,
}

impl Leftovers {
    /// Removes up to `SLICE` of the leftover partitions.
    pub(super) fn remove_some(
        &mut self,
        context: &mut Context,
        catalog: &mut Catalog,
        placement: &mut Placement,
    ) {
        for _ in 0..SLICE {
            let Some(remains) = self.queue.front_mut() else { return };
            let Some(record) = remains.pop() else {
                self.queue.pop_front();
                continue;
            };
            catalog.forget(record.group);
            placement.forget(record.group);
            catalog.dirty.remove(&record.group);
            context.delete_partition(&record);
        }
    }
}
