//! All tables and their partitions, in the memory of the shard that leads the system group.
//!
//! No operation scans all tables or all of a table's partitions: each costs at most logarithmic time. A caller that
//! needs all of them iterates in slices.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use forebay_core::ids::{Ballot, GroupId, Slot, TableId};
use forebay_core::liveness::Peer;
use forebay_core::paxos::ConfigurationAt;
use forebay_core::routing::{KeyRange, PartitionRecord, Separator};
use forebay_core::table::{TableDescription, TableRecord, TableSettings, TableStatus};

use crate::cluster::archive::protocol::retired_name;

/// A partition, and what is chosen of it.
#[derive(Debug)]
pub(crate) struct Partition {
    pub(crate) record: PartitionRecord,
    /// The slot of the members that the system group has written down: nobody founds a group again by what
    /// it was before.
    pub(crate) written: Slot,
    /// The epoch of the range that it has written down; 0 before it has any.
    pub(crate) recorded: u64,
}

/// The partitions of a table in key order.
#[derive(Debug, Default)]
pub(crate) struct Partitions {
    #[allow(clippy::vec_box, reason = "one more amid a hundred thousand must cost microseconds")]
    list: Vec<Box<Partition>>,
    /// Members on each shard.
    holders: BTreeMap<Peer, u32>,
    /// Neighbours that leave a gap, or overlap.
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
    /// One more, which is the last in key order if all come in order.
    pub(crate) fn push(&mut self, record: PartitionRecord) {
        let last = self.list.last();
        self.breaks += usize::from(last.is_some_and(|last| !follow(&last.record, &record)));
        for peer in peers(&record.members) {
            *self.holders.entry(peer).or_default() += 1;
        }
        let (written, recorded) = (record.members.slot, record.epoch);
        self.list.push(Box::new(Partition { record, written, recorded }));
    }

    /// The child of a split, whose record is yet to be written: the partition before it ends where it begins now,
    /// because a split takes the upper part of one. Its place; None if another one begins there.
    pub(crate) fn insert(&mut self, mut record: PartitionRecord) -> Option<usize> {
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

    /// The place of the partition that begins where `range` does.
    pub(crate) fn beginning_like(&self, range: &KeyRange) -> Option<usize> {
        self.list.binary_search_by(|it| it.record.range.first().cmp(range.first())).ok()
    }

    /// Gives the keys of an older partition with the same first key to `new`. Returns the place and the old record.
    pub(crate) fn replace(&mut self, new: &PartitionRecord) -> Option<(usize, PartitionRecord)> {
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

    /// Puts them in order if they did not come so, keeps the newer one of two of one group, and says whether
    /// each key belongs to exactly one.
    pub(crate) fn settle(&mut self) -> bool {
        if self.breaks > 0 {
            // Interrupted while a table was taken over or a split written down, or partitions that share a hash.
            let mut all: BTreeMap<GroupId, PartitionRecord> = BTreeMap::new();
            for Partition { record, .. } in std::mem::take(self).list.into_iter().map(|of| *of) {
                let known = all.get(&record.group);
                if known.is_none_or(|known| record.is_newer_than(known)) {
                    all.insert(record.group, record);
                }
            }
            let mut all: Vec<PartitionRecord> = all.into_values().collect();
            all.sort_by(|a, b| a.range.first().cmp(b.range.first()).then(b.epoch.cmp(&a.epoch)));
            // A recovery writes a new group's record before it deletes the old one's.
            all.dedup_by(|old, new| {
                old.range.first() == new.range.first() && old.epoch < new.epoch
            });
            for at in 1..all.len() {
                // The upper part was given to the next one, whose record is written first.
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

    pub(crate) fn len(&self) -> usize {
        self.list.len()
    }

    pub(crate) fn get(&self, index: usize) -> &PartitionRecord {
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

    /// Takes one away, from the end, where all go.
    pub(crate) fn pop(&mut self) -> Option<PartitionRecord> {
        self.list.pop().map(|partition| partition.record)
    }

    fn index_of(&self, group: GroupId, hash: u64) -> Option<usize> {
        let from =
            self.list.partition_point(|partition| partition.record.range.first().hash() < hash);
        let found = self.list[from..].iter().position(|partition| partition.record.group == group);
        found.map(|at| from + at)
    }
}

/// A table.
#[derive(Debug)]
pub(crate) struct Table {
    pub(crate) record: TableRecord,
    pub(crate) settings: TableSettings,
    pub(crate) partitions: Partitions,
    /// The status that is logged, and in force when that is chosen.
    pub(crate) logged: TableStatus,
    /// Its item holds the partitions too.
    pub(crate) is_inline: bool,
}

impl Table {
    /// What clients are told of it.
    pub(crate) fn describe(&self) -> TableDescription {
        self.record.describe(self.partitions.len(), |index| self.partitions.get(index))
    }
}

/// Where to look for a group.
#[derive(Clone, Copy, Debug)]
struct Place {
    table: TableId,
    hash: u64,
}

/// The cluster's tables and partitions.
#[derive(Debug, Default)]
pub(crate) struct Catalog {
    tables: BTreeMap<TableId, Table>,
    names: BTreeMap<String, TableId>,
    /// Tables that are being restored. A table leaves the set when its opening is chosen.
    pub(crate) closed: BTreeSet<TableId>,
    /// Deleted tables that have given up their names.
    pub(crate) retired: BTreeSet<TableId>,
    /// Also of tables that are not here yet, or no more.
    groups: BTreeMap<GroupId, Place>,
}

impl Catalog {
    pub(crate) fn names(&self) -> &BTreeMap<String, TableId> {
        &self.names
    }

    pub(crate) fn group_count(&self) -> usize {
        self.groups.len()
    }

    pub(crate) fn by_name(&self, name: &str) -> Option<&Table> {
        self.tables.get(self.names.get(name)?)
    }

    pub(crate) fn get(&self, table: TableId) -> Option<&Table> {
        self.tables.get(&table)
    }

    /// The number behind this one that a table has.
    pub(crate) fn after(&self, table: TableId) -> Option<TableId> {
        self.tables.range((Bound::Excluded(table), Bound::Unbounded)).next().map(|(id, _)| *id)
    }

    pub(crate) fn get_mut(&mut self, table: TableId) -> Option<&mut Table> {
        self.tables.get_mut(&table)
    }

    /// The name under which the table is stored and found.
    pub(crate) fn name_of(&self, record: &TableRecord) -> String {
        if self.retired.contains(&record.id) {
            retired_name(record.id.0)
        } else {
            record.name.clone()
        }
    }

    pub(crate) fn retire(&mut self, id: TableId) {
        if let Some(table) = self.remove(id) {
            self.retired.insert(id);
            self.insert(table);
        }
    }

    pub(crate) fn insert(&mut self, table: Table) {
        if table.settings.is_closed() {
            self.closed.insert(table.record.id);
        }
        self.names.insert(self.name_of(&table.record), table.record.id);
        self.tables.insert(table.record.id, table);
    }

    pub(crate) fn remove(&mut self, table: TableId) -> Option<Table> {
        let table = self.tables.remove(&table)?;
        self.names.remove(&self.name_of(&table.record));
        self.retired.remove(&table.record.id);
        self.closed.remove(&table.record.id);
        Some(table)
    }

    /// The group is this partition's.
    pub(crate) fn know(&mut self, record: &PartitionRecord) {
        let place = Place { table: record.table, hash: record.range.first().hash() };
        self.groups.insert(record.group, place);
    }

    /// The group is nobody's.
    pub(crate) fn forget(&mut self, group: GroupId) {
        self.groups.remove(&group);
    }

    /// The table that the group is, or was, or will be of.
    pub(crate) fn table_of(&self, group: GroupId) -> Option<TableId> {
        self.groups.get(&group).map(|place| place.table)
    }

    /// The group's table, and which of its partitions it keeps.
    pub(crate) fn find(&self, group: GroupId) -> Option<(&Table, usize)> {
        let place = self.groups.get(&group)?;
        let table = self.tables.get(&place.table)?;
        Some((table, table.partitions.index_of(group, place.hash)?))
    }

    /// Up to which slot of the group's members it is written down who they are.
    pub(crate) fn written(&self, group: GroupId) -> Option<Slot> {
        let (table, index) = self.find(group)?;
        Some(table.partitions.list[index].written)
    }

    /// Which epoch of the group's range is written down; 0 if none is.
    pub(crate) fn recorded(&self, group: GroupId) -> u64 {
        self.find(group).map_or(0, |(table, index)| table.partitions.list[index].recorded)
    }

    /// It is chosen who the members are from that slot on, and what the group holds in that epoch. Whether
    /// nothing of it was written down before.
    pub(crate) fn write(&mut self, group: GroupId, slot: Slot, epoch: u64) -> bool {
        let Some(partition) = self.partition_mut(group) else { return false };
        partition.written = slot.max(partition.written);
        let is_first = partition.recorded == 0;
        partition.recorded = epoch.max(partition.recorded);
        is_first
    }

    /// The group holds fewer keys since that epoch. Whether that is news.
    pub(crate) fn raise(&mut self, group: GroupId, epoch: u64) -> bool {
        let Some(partition) = self.partition_mut(group) else { return false };
        let is_news = epoch > partition.record.epoch;
        partition.record.epoch = epoch.max(partition.record.epoch);
        is_news
    }

    fn partition_mut(&mut self, group: GroupId) -> Option<&mut Partition> {
        let Place { table, hash } = self.groups.get(&group).copied()?;
        let partitions = &mut self.tables.get_mut(&table)?.partitions;
        let index = partitions.index_of(group, hash)?;
        Some(&mut partitions.list[index])
    }

    /// Takes in what the group's leader says of its members, if that is news.
    pub(crate) fn learn(&mut self, group: GroupId, ballot: Ballot, at: &ConfigurationAt) -> bool {
        let Some(Place { table, hash }) = self.groups.get(&group).copied() else { return false };
        let Some(table) = self.tables.get_mut(&table) else { return false };
        let Partitions { list, holders, .. } = &mut table.partitions;
        let from = list.partition_point(|partition| partition.record.range.first().hash() < hash);
        let found = list[from..].iter_mut().find(|partition| partition.record.group == group);
        let Some(record) = found.map(|partition| &mut partition.record) else { return false };
        let before = record.members;
        if !record.learn_members(ballot, at) {
            return false;
        }
        recount(holders, &before, at);
        true
    }

    /// Gives up some of what is held; true while there is more. To let go of everything at once would take
    /// milliseconds.
    pub(crate) fn shed(&mut self, count: usize) -> bool {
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
}
