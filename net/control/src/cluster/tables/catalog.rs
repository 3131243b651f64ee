//! All tables and their partitions, in the memory of the shard that leads the system group.
//!
//! Lookups and updates do not scan all tables or all of a table's partitions: a search takes at most logarithmic time.
//! A caller that needs all tables or partitions should process a few in each turn of the event loop, so that it does
//! not stall the shard.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use forebay_core::admission::Capacity;
use forebay_core::ids::{Ballot, GroupId, Slot, TableId};
use forebay_core::liveness::Peer;
use forebay_core::paxos::ConfigurationAt;
use forebay_core::routing::{KeyRange, PartitionRecord, Separator};
use forebay_core::table::{
    Derived, TableDescription, TableRecord, TableSettings, TableStatus, Throughput,
};
use forebay_core::transaction::HOME_TABLE;

use crate::cluster::archive::protocol::retired_name;
use crate::cluster::{Context, Placement};

/// A partition's record as it is in memory, and how much of that record the system group has stored durably.
#[derive(Debug)]
pub(crate) struct Partition {
    pub record: PartitionRecord,
    /// The slot, in the partition's own log, of the newest membership that the system group has stored durably. No
    /// later leader of the system group can load an earlier membership. So none can order the members of an earlier
    /// membership to be created again.
    pub written: Slot,
    /// The epoch of the partition's key range, as the system group has stored it durably. The epoch is a version
    /// number, which rises whenever the range changes. 0 until the partition's first record is chosen.
    pub recorded: u64,
}

/// The partitions of a table in key order.
#[derive(Debug, Default)]
pub struct Partitions {
    #[allow(clippy::vec_box, reason = "one more amid a hundred thousand must cost microseconds")]
    list: Vec<Box<Partition>>,
    /// For each shard, the number of members of this table's partitions that it holds.
    holders: BTreeMap<Peer, u32>,
    /// The number of pairs of neighbours in `list` whose key ranges leave a gap or overlap.
    breaks: usize,
}

fn peers(at: &ConfigurationAt) -> impl Iterator<Item = Peer> + '_ {
    at.configuration.members().iter().map(|member| member.peer)
}

fn recount(holders: &mut BTreeMap<Peer, u32>, before: &ConfigurationAt, after: &ConfigurationAt) {
    for peer in peers(after) {
        *holders.entry(peer).or_default() += 1;
    }
    for peer in peers(before) {
        let members = holders.get_mut(&peer).expect("it was counted");
        *members -= 1;
        if *members == 0 {
            holders.remove(&peer);
        }
    }
}

fn follow(before: &PartitionRecord, after: &PartitionRecord) -> bool {
    before.range.end() == Some(after.range.first())
}

impl Partitions {
    /// Appends a partition. [`Partitions::settle`] sorts those that arrive out of key order.
    pub fn push(&mut self, record: PartitionRecord) {
        let last = self.list.last();
        self.breaks += usize::from(last.is_some_and(|last| !follow(&last.record, &record)));
        for peer in peers(&record.members) {
            *self.holders.entry(peer).or_default() += 1;
        }
        let (written, recorded) = (record.members.slot, record.epoch);
        self.list.push(Box::new(Partition { record, written, recorded }));
    }

    /// Inserts the child partition of a split, whose record the system group has not stored yet. Shortens the key range
    /// of the preceding partition, so that it ends where the child begins. Returns the child's index, or None if
    /// another partition already begins at the child's first key.
    pub fn insert(&mut self, mut record: PartitionRecord) -> Option<usize> {
        let first = record.range.first().clone();
        let at = self.list.partition_point(|other| *other.record.range.first() < first);
        let next = self.list.get(at).map(|next| next.record.range.first());
        if next == Some(&first) {
            return None;
        }
        record.range = KeyRange::new(first.clone(), next.cloned())?;
        let before = &mut self.list.get_mut(at.checked_sub(1)?)?.record;
        before.range = KeyRange::new(before.range.first().clone(), Some(first))?;
        for peer in peers(&record.members) {
            *self.holders.entry(peer).or_default() += 1;
        }
        self.list.insert(at, Box::new(Partition { record, written: Slot(0), recorded: 0 }));
        Some(at)
    }

    /// The index of the partition that begins where `range` does.
    pub(crate) fn beginning_like(&self, range: &KeyRange) -> Option<usize> {
        self.list.binary_search_by(|it| it.record.range.first().cmp(range.first())).ok()
    }

    /// Replaces a partition's record by `new`, if the record has the same first key as `new` and a lower epoch. The
    /// epoch is the version number of the key range. Returns the partition's index and its old record, or None if there
    /// is no such partition.
    pub fn replace(&mut self, new: &PartitionRecord) -> Option<(usize, PartitionRecord)> {
        let at = self.beginning_like(&new.range).filter(|at| self.get(*at).epoch < new.epoch)?;
        let record = PartitionRecord { range: self.get(at).range.clone(), ..new.clone() };
        let old = std::mem::replace(
            &mut *self.list[at],
            Partition { record, written: Slot(0), recorded: 0 },
        )
        .record;
        recount(&mut self.holders, &old.members, &new.members);
        Some((at, old))
    }

    /// Repairs the list of partitions if neighbouring key ranges leave a gap or overlap: sorts the list, keeps only the
    /// newest record of each group, and trims the overlaps. Returns whether each key then belongs to exactly one
    /// partition.
    pub fn settle(&mut self) -> bool {
        if self.breaks > 0 {
            // A group can be listed twice, or the list can be out of order, after an interrupted split, or an
            // interrupted migration from the old table format. The order can also be wrong if several
            // partitions begin within the same key hash.
            let mut all: BTreeMap<GroupId, PartitionRecord> = BTreeMap::new();
            for Partition { record, .. } in std::mem::take(self).list.into_iter().map(|of| *of) {
                let known = all.get(&record.group);
                if known.is_none_or(|known| record.is_newer_than(known)) {
                    all.insert(record.group, record);
                }
            }
            let mut all: Vec<PartitionRecord> = all.into_values().collect();
            all.sort_by(|a, b| a.range.first().cmp(b.range.first()).then(b.epoch.cmp(&a.epoch)));
            // If two groups begin at the same key, keep the one with the higher epoch. Both can be stored, because
            // `forebay admin recover` writes the new group's record before it deletes the old group's.
            all.dedup_by(|old, new| {
                old.range.first() == new.range.first() && old.epoch < new.epoch
            });
            for at in 1..all.len() {
                // End each range where the next one begins. They overlap after an interrupted split, because the
                // child's record is written before the parent's shortened one.
                let (before, next) = (all[at - 1].range.clone(), all[at].range.first().clone());
                if before.end().is_none_or(|end| next < *end)
                    && let Some(left) = KeyRange::new(before.first().clone(), Some(next))
                {
                    all[at - 1].range = left;
                }
            }
            all.into_iter().for_each(|record| self.push(record));
        }
        let begins = self.list.first().map(|first| first.record.range.first());
        let last = self.list.last().map(|last| last.record.range.end());
        self.breaks == 0 && begins == Some(&Separator::START) && last == Some(None)
    }

    pub fn len(&self) -> usize {
        self.list.len()
    }

    pub fn get(&self, index: usize) -> &PartitionRecord {
        &self.list[index].record
    }

    pub(crate) fn some(&self, from: usize, count: usize) -> impl Iterator<Item = &PartitionRecord> {
        self.list.iter().skip(from).take(count).map(|partition| &partition.record)
    }

    pub(crate) fn members_on(&self, peer: Peer) -> u32 {
        self.holders.get(&peer).copied().unwrap_or(0)
    }

    /// The shards that hold a member.
    pub(crate) fn holders(&self) -> impl Iterator<Item = Peer> + '_ {
        self.holders.keys().copied()
    }

    /// Removes the last partition of a table that is being discarded.
    pub fn pop(&mut self) -> Option<PartitionRecord> {
        self.list.pop().map(|partition| partition.record)
    }

    fn index_of(&self, group: GroupId, hash: u64) -> Option<usize> {
        let from =
            self.list.partition_point(|partition| partition.record.range.first().hash() < hash);
        let found = self.list[from..].iter().position(|partition| partition.record.group == group);
        found.map(|at| from + at)
    }
}

/// A table in the catalog, with its settings and partitions.
#[derive(Debug)]
pub struct Table {
    pub record: TableRecord,
    pub settings: TableSettings,
    pub partitions: Partitions,
    /// The status in the most recent write of the table's item. It takes effect when that write is chosen.
    pub(crate) logged: TableStatus,
}

impl Table {
    /// The table's description for clients.
    pub fn describe(&self) -> TableDescription {
        self.record.describe(self.partitions.len(), |index| self.partitions.get(index))
    }
}

/// Where a group's partition is in the catalog.
#[derive(Clone, Copy, Debug)]
struct Place {
    table: TableId,
    hash: u64,
}

/// The cluster's tables and partitions.
#[derive(Debug, Default)]
pub struct Catalog {
    tables: BTreeMap<TableId, Table>,
    names: BTreeMap<String, TableId>,
    /// Tables that are closed to clients: they are being restored, or are new replicas of global tables that still lack
    /// items. A table leaves the set when the write that opens it is chosen.
    pub closed: BTreeSet<TableId>,
    /// Deleted tables that are still in the catalog, but under a generated name, so that a new table can use the
    /// original name.
    pub(crate) retired: BTreeSet<TableId>,
    /// Each group's table, and the first key hash of its partition. This includes groups whose tables are not in
    /// `tables` yet, or no longer.
    groups: BTreeMap<GroupId, Place>,
    /// Groups whose partition records have changed in memory, and still have to be written to the system group.
    pub(in crate::cluster) dirty: BTreeSet<GroupId>,
    /// Including changes that are not chosen yet.
    pub(in crate::cluster) quotas: super::quotas::QuotaList,
}

impl Catalog {
    pub(crate) fn names(&self) -> &BTreeMap<String, TableId> {
        &self.names
    }

    /// The number of all groups, including the system group.
    pub fn group_count(&self) -> usize {
        self.groups.len() + 1
    }

    pub fn get(&self, table: TableId) -> Option<&Table> {
        self.tables.get(&table)
    }

    /// The lowest table id in the catalog that is greater than `table`.
    pub fn after(&self, table: TableId) -> Option<TableId> {
        self.tables.range((Bound::Excluded(table), Bound::Unbounded)).next().map(|(id, _)| *id)
    }

    pub fn get_mut(&mut self, table: TableId) -> Option<&mut Table> {
        self.tables.get_mut(&table)
    }

    /// The name under which the table is stored and found: its own name, or a generated one if the table is deleted and
    /// has released its name.
    pub fn name_of(&self, record: &TableRecord) -> String {
        if self.retired.contains(&record.id) {
            retired_name(record.id.0)
        } else {
            record.name.clone()
        }
    }

    pub fn retire(&mut self, id: TableId) {
        if let Some(table) = self.remove(id) {
            self.retired.insert(id);
            self.insert(table);
        }
    }

    pub fn insert(&mut self, table: Table) {
        if table.settings.is_closed() {
            self.closed.insert(table.record.id);
        }
        self.names.insert(self.name_of(&table.record), table.record.id);
        self.tables.insert(table.record.id, table);
    }

    pub fn remove(&mut self, table: TableId) -> Option<Table> {
        let table = self.tables.remove(&table)?;
        self.names.remove(&self.name_of(&table.record));
        self.retired.remove(&table.record.id);
        self.closed.remove(&table.record.id);
        Some(table)
    }

    /// Records which table and partition the group of `record` holds, so that both can be looked up by the group's id.
    pub fn know(&mut self, record: &PartitionRecord) {
        let place = Place { table: record.table, hash: record.range.first().hash() };
        self.groups.insert(record.group, place);
    }

    /// Notes that the group no longer holds a partition.
    pub fn forget(&mut self, group: GroupId) {
        self.groups.remove(&group);
    }

    /// The id of the table that the group belongs to, even if that table is not completely created yet, or is already
    /// deleted.
    pub fn table_of(&self, group: GroupId) -> Option<TableId> {
        self.groups.get(&group).map(|place| place.table)
    }

    /// The table that the group belongs to, and the index of the group's partition in that table.
    pub fn find(&self, group: GroupId) -> Option<(&Table, usize)> {
        let place = self.groups.get(&group)?;
        let table = self.tables.get(&place.table)?;
        Some((table, table.partitions.index_of(group, place.hash)?))
    }

    /// The slot, in the group's own log, of the newest membership that the system group has stored durably. None if the
    /// group is unknown.
    pub(crate) fn written(&self, group: GroupId) -> Option<Slot> {
        let (table, index) = self.find(group)?;
        Some(table.partitions.list[index].written)
    }

    /// The epoch of the group's key range as the system group has stored it durably, or 0 if nothing is stored yet. A
    /// partition's epoch rises whenever its range changes.
    pub fn recorded(&self, group: GroupId) -> u64 {
        self.find(group).map_or(0, |(table, index)| table.partitions.list[index].recorded)
    }

    /// Notes that the system group has chosen a write of the group's partition record. `slot` is the slot of the
    /// record's membership in the group's own log, and `epoch` is the version number of its key range. Returns whether
    /// this is the first record of the group to be chosen.
    pub fn write(&mut self, group: GroupId, slot: Slot, epoch: u64) -> bool {
        let Some(partition) = self.partition_mut(group) else { return false };
        partition.written = slot.max(partition.written);
        let is_first = partition.recorded == 0;
        partition.recorded = epoch.max(partition.recorded);
        is_first
    }

    /// Raises the epoch, the version number of the group's key range, to `epoch` after a split has changed that range.
    /// Returns false if the epoch was already at least as high.
    pub(crate) fn raise(&mut self, group: GroupId, epoch: u64) -> bool {
        let Some(partition) = self.partition_mut(group) else { return false };
        let is_changed = epoch > partition.record.epoch;
        partition.record.epoch = epoch.max(partition.record.epoch);
        is_changed
    }

    fn partition_mut(&mut self, group: GroupId) -> Option<&mut Partition> {
        let Place { table, hash } = self.groups.get(&group).copied()?;
        let partitions = &mut self.tables.get_mut(&table)?.partitions;
        let index = partitions.index_of(group, hash)?;
        Some(&mut partitions.list[index])
    }

    /// Applies the membership that the group's leader has reported. Returns whether it was newer than the known one,
    /// and has replaced it.
    pub(crate) fn learn(&mut self, group: GroupId, ballot: Ballot, at: &ConfigurationAt) -> bool {
        let Some(Place { table, hash }) = self.groups.get(&group).copied() else { return false };
        let Some(table) = self.tables.get_mut(&table) else { return false };
        let Some(index) = table.partitions.index_of(group, hash) else { return false };
        let record = &mut table.partitions.list[index].record;
        let before = record.members;
        if !record.learn_members(ballot, at) {
            return false;
        }
        recount(&mut table.partitions.holders, &before, at);
        true
    }

    /// Drops about `count` of the catalog's entries, because dropping all at once would stall the shard. Returns true
    /// while entries remain.
    pub fn free_some(&mut self, count: usize) -> bool {
        for _ in 0..count {
            self.groups.pop_last();
            match self.tables.last_entry() {
                Some(mut last) if last.get().partitions.len() > count => {
                    (0..count).for_each(|_| _ = last.get_mut().partitions.pop());
                    return true;
                }
                Some(last) => _ = last.remove(),
                None => {}
            }
            self.names.pop_last();
        }
        !(self.groups.is_empty() && self.tables.is_empty() && self.names.is_empty())
    }

    /// The table of this name.
    pub fn named(&self, name: &str) -> Option<&TableRecord> {
        self.table(*self.names.get(name)?)
    }

    /// The table with this id.
    pub fn table(&self, id: TableId) -> Option<&TableRecord> {
        self.get(id).map(|table| &table.record)
    }

    /// The table that the group's partition belongs to.
    pub fn record_of(&self, group: GroupId) -> Option<&TableRecord> {
        self.table(self.table_of(group)?)
    }

    pub fn settings(&self, id: TableId) -> Option<&TableSettings> {
        self.get(id).map(|table| &table.settings)
    }

    /// The table's capacity, and how many partitions it has.
    pub fn capacity(&self, table: TableId) -> Option<(Capacity, usize)> {
        let table = self.get(table)?;
        Some((table.record.capacity.unwrap_or_default(), table.partitions.len()))
    }

    /// A table's description for clients.
    pub fn describe(&self, context: &Context, table: TableId) -> Option<TableDescription> {
        let mut description = self.get(table).map(Table::describe)?;
        // Reduce each partition's shard number modulo the lowest shard count of any node, so that every node has a
        // shard with that number. Without the reduction, a client would fail if none of the nodes that it knows had a
        // shard with the partition's number. If the reduced number names the wrong shard on a node with more shards,
        // that node redirects the client.
        let common = context.shard_count().max(1) as u16;
        description.partitions.iter_mut().for_each(|partition| partition.shard.0 %= common);
        Some(description)
    }

    /// The table names that sort after `name`, in ascending order.
    pub fn names_after(&self, name: &str) -> impl Iterator<Item = &String> {
        let after = (Bound::Excluded(name), Bound::Unbounded);
        let names = self.names().range::<str, _>(after);
        names.filter(|(_, id)| !self.is_retired(**id)).map(|(name, _)| name)
    }

    pub fn is_closed(&self, id: TableId) -> bool {
        self.closed.contains(&id)
    }

    pub fn is_restoring(&self, id: TableId) -> bool {
        self.is_closed(id) && self.settings(id).is_some_and(|it| it.restore.is_some())
    }

    /// Whether the table is active, and not being restored.
    pub fn is_usable(&self, id: TableId) -> bool {
        self.table(id).is_some_and(|it| it.status == TableStatus::Active) && !self.is_restoring(id)
    }

    pub fn is_retired(&self, id: TableId) -> bool {
        self.retired.contains(&id)
    }

    /// Whether the table is in the catalog. A deleted table does not count if it is kept only until unreachable shards
    /// have dropped their members.
    pub fn exists(&self, id: TableId) -> bool {
        self.settings(id).is_some_and(|it| !(it.history.is_drained && self.is_retired(id)))
    }

    /// The table, of any status, whose [`retired_name`] is `name`. That is the generated name under which a deleted
    /// table stays in the catalog after it has released its own name.
    pub fn with_retired_name(&self, name: &str) -> Option<&TableRecord> {
        let id = u64::from_str_radix(name.rsplit('.').next()?, 16).ok()?;
        self.table(TableId(id)).filter(|_| retired_name(id) == name)
    }

    pub fn has_lost_quorum(&self, context: &Context, id: TableId) -> bool {
        let Some(partitions) = self.get(id).map(|it| &it.partitions) else { return false };
        partitions.holders().any(|peer| context.is_gone(peer))
            && partitions.some(0, partitions.len()).any(|it| context.is_lost(it))
    }

    pub(crate) fn register(&mut self, placement: &mut Placement, record: &PartitionRecord) {
        self.know(record);
        let peers = record.members.configuration.members().iter().map(|member| member.peer);
        placement.know(record.group, record.shard(), peers);
        placement.groups.set_table(record.group, record.table);
    }

    /// The throughput settings of the index whose rows are stored in the internal table that `derived` describes.
    /// Returns the default settings if that table holds streams instead of an index.
    pub(crate) fn throughput_of(&self, derived: &Derived) -> Throughput {
        let index = self.settings(TableId(derived.table)).zip(derived.index.as_ref());
        index.map(|(base, index)| base.throughput(Some(&index.name))).unwrap_or_default()
    }

    /// Whether the table is [`HOME_TABLE`], the hidden table that holds the decisions of transactions, and is being
    /// deleted in order to be replaced by a new one. False if the deletion only cancels the table's creation, because a
    /// table that was never active has no transactions to finish.
    pub(crate) fn is_replaced_home(&self, id: TableId) -> bool {
        self.get(id).is_some_and(|it| {
            it.record.name == HOME_TABLE && it.settings.history.deleted_unix_millis.is_some()
        })
    }

    /// Notes that a group's record is chosen in the system group. If it is the group's first record, registers the
    /// group with placement, which maintains its members from then on.
    pub(crate) fn record_chosen(
        &mut self,
        placement: &mut Placement,
        group: GroupId,
        slot: Slot,
        epoch: u64,
    ) {
        if !self.write(group, slot, epoch) {
            return;
        }
        if let Some((table, index)) = self.find(group) {
            let record = table.partitions.get(index);
            let peers = record.members.configuration.members().iter().map(|member| member.peer);
            if placement.know(group, record.shard(), peers) {
                placement.groups.set_table(group, record.table);
                placement.split_transfers.push(group);
            }
        }
    }

    pub(crate) fn table_shared_with(&self, region: &str) -> Option<&str> {
        let mut tables = self.names().values().filter_map(|id| self.get(*id));
        let shared = tables.find(|table| {
            let replicas = table.settings.feature_state.replicas.as_ref();
            replicas.is_some_and(|it| it.regions.peers().any(|(peer, _)| peer == region))
        });
        Some(&shared?.record.name)
    }
}
