//! Maps a table and key to the group on this shard that holds the key's partition.

use core::net::SocketAddr;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use forebay_core::derived;
use forebay_core::ids::{IdMap, TableId};
use forebay_core::message::ErrorCode;
use forebay_core::planted::{self, Bug};
use forebay_core::routing::{KeyRange, Separator};
use forebay_core::table::TableDescription;
use forebay_core::time::Nanos;
use forebay_core::transaction::HOME_TABLE;
use forebay_storage::store::{GroupOrdinal, Store, Tenant};

use super::siblings::{Change, Entry, Publisher, Siblings};
use crate::partition::LocalTables;
use crate::refusal::Refusal;

/// A partition of this shard.
#[derive(Clone, Debug)]
struct LocalPartition {
    range: KeyRange,
    epoch: u64,
    group: GroupOrdinal,
    /// The partition's epoch (a counter that each split increments) in the table description that clients can fetch. It
    /// is 0 if this shard has not learned that epoch yet.
    described: u64,
}

/// The position in the key order at which a request starts or continues.
#[derive(Clone, Copy, Debug)]
pub(in crate::shard) enum Position<'a> {
    /// At this encoded key, or the first key after it.
    At(&'a [u8]),
    /// At the last key before the given key. `Before(None)` means at the table's last key.
    Before(Option<&'a [u8]>),
}

impl Position<'_> {
    #[inline(always)]
    pub(super) fn is_before_end_of(self, range: &KeyRange) -> bool {
        range.end().is_none_or(|end| match self {
            Position::At(key) => key < end.as_bytes(),
            Position::Before(key) => key.is_some_and(|key| key <= end.as_bytes()),
        })
    }
}

/// A table with partitions on this shard.
#[derive(Debug)]
pub(in crate::shard) struct Table {
    pub(in crate::shard) description: Arc<TableDescription>,
    /// The kind of data that the table holds, if it is a derived table (an index or streams). None for any other table.
    pub(in crate::shard) derived: Option<derived::Kind>,
    /// The table's name, or that of a derived table's base table.
    pub(in crate::shard) base_name: String,
    tenant: Tenant,
    /// Whether the table is deleted, so that only the archive and prepared transactions still need it.
    pub(in crate::shard) is_retired: bool,
    /// Whether requests may name items of this table. False for a derived table (an index or streams), for a deleted
    /// table, and for [`HOME_TABLE`], which stores the decisions of transactions.
    has_items: bool,
    /// The table's partitions on this shard, in key order.
    partitions: Vec<LocalPartition>,
    publisher: Option<Arc<Publisher>>,
}

impl Table {
    fn new(description: Arc<TableDescription>, publisher: Option<Arc<Publisher>>) -> Table {
        let derived = derived::kind_of(&description.name);
        let has_items = derived.is_none() && description.name != HOME_TABLE;
        let tenant = Tenant(derived::family_of(&description.name));
        let partitions = Vec::new();
        let base_name = derived::base_names(&description.name)
            .into_iter()
            .next()
            .unwrap_or_else(|| description.name.clone());
        Table {
            description,
            derived,
            base_name,
            tenant,
            is_retired: false,
            has_items,
            partitions,
            publisher,
        }
    }

    /// The group and the key range of each partition on this shard.
    pub(in crate::shard) fn partitions(&self) -> impl Iterator<Item = (GroupOrdinal, &KeyRange)> {
        self.partitions.iter().map(|part| (part.group, &part.range))
    }

    #[inline(always)]
    fn find(&self, position: Position<'_>) -> Option<&LocalPartition> {
        let begins = |partition: &LocalPartition| {
            let first = partition.range.first().as_bytes();
            match position {
                Position::At(key) => first.is_empty() || first <= key,
                Position::Before(key) => key.is_none_or(|key| first < key),
            }
        };
        let found = self.partitions[..self.partitions.partition_point(begins)].last()?;
        position.is_before_end_of(&found.range).then_some(found)
    }

    #[cold]
    fn not_here(&self, position: Position<'_>, epoch: u64) -> Refusal {
        let publisher = self.publisher.as_ref();
        let redirect = publisher.and_then(|it| it.redirect(self.description.id, position, epoch));
        redirect.unwrap_or_else(Refusal::not_here)
    }

    /// Finds the group that serves `position`, and its key range, if the group is on this shard.
    ///
    /// **Rule (the key decides).** A shard serves a request only if the key is in a range that the shard serves at that
    /// moment. The client's `epoch`, a counter that each split increments, is an additional check, which 0 disables. If
    /// the published table description has a newer epoch, the client is told to fetch that description, even if this
    /// shard serves the key.
    #[inline(always)]
    pub(in crate::shard) fn partition_at(
        &self,
        store: &Store,
        position: Position<'_>,
        epoch: u64,
    ) -> Result<(GroupOrdinal, &KeyRange), Refusal> {
        let found = self.find(position).ok_or_else(|| self.not_here(position, epoch))?;
        if epoch != 0 && epoch < found.described {
            return Err(Refusal::outdated(epoch, found.epoch));
        }
        // The range in `found` can be wider than the range in the store. That happens just after a split. It also
        // happens if an older release ordered this member's creation, because that release rounds ranges to whole
        // hashes. The request then waits until the range is updated.
        match store.groups.lineage(found.group) {
            Some(lineage) if lineage.epoch() != found.epoch || *lineage.range() != found.range => {
                Err(Refusal::at_fence(found.group))
            }
            _ => Ok((found.group, &found.range)),
        }
    }

    /// Like [`Table::partition_at`], but takes the encoded key of an item, and returns only the group.
    #[inline(always)]
    pub(in crate::shard) fn group_for(
        &self,
        store: &Store,
        key: &[u8],
        epoch: u64,
    ) -> Result<GroupOrdinal, Refusal> {
        self.check_has_items()?;
        self.partition_at(store, Position::At(key), epoch).map(|(group, _)| group)
    }

    /// Rejects a request if the table is deleted, and is kept only for the archive and prepared transactions.
    pub(in crate::shard) fn check_exists(&self) -> Result<(), Refusal> {
        match self.is_retired {
            true => Err(Refusal::constant(
                ErrorCode::UnknownTable,
                "the table with this id was deleted",
            )),
            false => Ok(()),
        }
    }

    /// Rejects a request for an item if the table has no items that clients may access; see the field `has_items`.
    #[inline(always)]
    pub(in crate::shard) fn check_has_items(&self) -> Result<(), Refusal> {
        if self.has_items {
            return Ok(());
        }
        self.check_exists()?;
        let words = match self.derived {
            Some(_) => "this table holds an index or streams, and serves only Query and Scan",
            None => "this table holds the decisions of transactions, and has no items",
        };
        Err(Refusal::constant(ErrorCode::InvalidRequest, words))
    }
}

/// The tables that have replicas on this shard, and their partitions.
#[derive(Debug, Default)]
pub(in crate::shard) struct Tables {
    by_id: IdMap<TableId, Table>,
    /// Each group's table and first key. A split leaves the parent's first key unchanged.
    by_group: IdMap<GroupOrdinal, (TableId, Separator)>,
    /// The tables that were created for a restore, and take no clients' writes yet. A table stays in the set until this
    /// shard learns that it is open.
    pub(in crate::shard) closed: BTreeSet<TableId>,
    pub(in crate::shard) siblings: Option<Siblings>,
    /// This shard's handle for the directory in which a node's shards list their partitions for each other. None until
    /// the shard knows its address in a cluster.
    publisher: Option<Arc<Publisher>>,
    unpublished: VecDeque<Change>,
    /// The groups that may have left this shard since the [journal](super::watch) was last updated. The journal tells
    /// the pump which partitions have changed.
    pub(super) withdrawn: BTreeSet<GroupOrdinal>,
}

impl Tables {
    /// Starts to list this shard's partitions in the directory that the node's shards share for redirects. `address` is
    /// the address at which this shard serves them.
    pub(in crate::shard) fn publish_at(&mut self, address: SocketAddr) {
        let is_changed = self.publisher.as_ref().is_none_or(|known| known.address != address);
        let Some(siblings) = self.siblings.clone().filter(|_| is_changed) else { return };
        self.publisher = Some(Arc::new(Publisher { siblings, address }));
        self.by_id.values_mut().for_each(|table| table.publisher.clone_from(&self.publisher));
        for group in Vec::from_iter(self.by_group.keys().copied()) {
            self.announce(group);
        }
    }

    /// Applies this shard's pending changes to the node's directory of partitions. Returns false if changes remain for
    /// a later turn.
    pub(in crate::shard) fn publish(&mut self) -> bool {
        if let Some(publisher) = self.publisher.as_ref().filter(|_| !self.unpublished.is_empty()) {
            publisher.apply(&mut self.unpublished);
        }
        self.unpublished.is_empty()
    }

    fn announce(&mut self, group: GroupOrdinal) {
        let Some((table, partition)) = self.locate(group) else { return };
        if self.publisher.is_some() && !table.is_retired {
            let entry = Entry { range: partition.range.clone(), described: partition.described };
            self.unpublished.push_back(Change::Set(Arc::clone(&table.description), entry));
        }
    }

    fn withdraw(&mut self, group: GroupOrdinal) {
        self.withdrawn.insert(group);
        let listed = self.by_group.get(&group).filter(|_| self.publisher.is_some());
        self.unpublished.extend(listed.map(|(id, first)| Change::Remove(*id, first.clone())));
    }

    /// The redirect for a group whose member on this shard was removed. It names the shard of this node that now holds
    /// the partition. None if the node's directory lists no such shard.
    pub(super) fn redirect_to_successor(&self, group: GroupOrdinal) -> Option<Refusal> {
        let (publisher, (id, first)) = self.publisher.as_ref().zip(self.by_group.get(&group))?;
        // Remove this shard's entry from the node's directory first. Otherwise two shards with removed members could
        // redirect to each other.
        publisher.apply(&mut VecDeque::from([Change::Remove(*id, first.clone())]));
        publisher.redirect(*id, Position::At(first.as_bytes()), 0)
    }

    /// Temporarily adds a table that only other shards of this node hold. With the table's description, a handler can
    /// compute the request's key and redirect the client. Returns true if the table was added. In that case, the caller
    /// must remove the table again after the handler has run.
    pub(in crate::shard) fn add_foreign(&mut self, id: TableId) -> Result<bool, Refusal> {
        let is_foreign = |_: &_| id.0 != 0 && !self.by_id.contains_key(&id);
        let Some(publisher) = self.publisher.as_ref().filter(is_foreign) else { return Ok(false) };
        let Some(description) = publisher.description(id)? else { return Ok(false) };
        self.by_id.insert(id, Table::new(description, self.publisher.clone()));
        Ok(true)
    }

    /// Rejects a client's write to a table that a restore or a copy from another region is still filling. The error is
    /// retryable, because the table may have opened a moment ago without this shard knowing yet.
    #[inline(always)]
    pub(in crate::shard) fn check_is_open(&self, group: GroupOrdinal) -> Result<(), Refusal> {
        if self.closed.is_empty()
            || self.table_of(group).is_none_or(|id| !self.closed.contains(&id))
        {
            return Ok(());
        }
        let words = "the table takes no writes until its restore, or its copy from another region, is complete";
        Err(Refusal::constant(ErrorCode::Overloaded, words).retry_after(50 * Nanos::PER_MILLI))
    }

    #[inline(always)]
    pub(in crate::shard) fn get(&self, id: u64) -> Result<&Table, Refusal> {
        self.by_id.get(&TableId(id)).ok_or_else(|| {
            Refusal::constant(
                ErrorCode::UnknownTable,
                "no table with this id has a partition on this shard",
            )
        })
    }

    /// The tenant that the table's writes are charged to. A *tenant* is a table together with its indexes and streams.
    /// The store shares its write throughput among tenants.
    pub(in crate::shard) fn tenant(&self, id: u64) -> Tenant {
        self.by_id.get(&TableId(id)).map_or_else(Tenant::default, |table| table.tenant)
    }

    /// Marks a table as deleted, so that clients can no longer use it. Its partitions stay for the archive and for
    /// prepared transactions. Returns false if the table is unknown or was already marked.
    pub(in crate::shard) fn retire(&mut self, id: TableId) -> bool {
        let Some(table) = self.by_id.get_mut(&id) else { return false };
        table.has_items = false;
        if std::mem::replace(&mut table.is_retired, true) {
            return false;
        }
        // Remove the partitions from the directory that this node's shards share, so that no shard redirects clients to
        // them. A client concludes that a table is gone only if no node responds with a redirect.
        for group in Vec::from_iter(table.partitions.iter().map(|partition| partition.group)) {
            self.withdraw(group);
        }
        true
    }

    /// Stops serving a table. Returns its groups.
    pub(in crate::shard) fn remove(&mut self, id: TableId) -> Vec<GroupOrdinal> {
        let partitions = self.by_id.remove(&id).into_iter().flat_map(|table| table.partitions);
        let groups: Vec<GroupOrdinal> = partitions.map(|partition| partition.group).collect();
        for group in &groups {
            self.withdraw(*group);
            self.by_group.remove(group);
        }
        groups
    }

    /// Removes the partition of a group that no longer has a member here.
    pub(in crate::shard) fn remove_group(&mut self, group: GroupOrdinal) {
        self.withdraw(group);
        let Some((id, _)) = self.by_group.remove(&group) else { return };
        let Some(table) = self.by_id.get_mut(&id) else { return };
        table.partitions.retain(|partition| partition.group != group);
        if table.partitions.is_empty() {
            self.by_id.remove(&id);
        }
    }

    /// Adds a partition of the table that `description` describes.
    pub(in crate::shard) fn add(
        &mut self,
        description: &TableDescription,
        range: KeyRange,
        epoch: u64,
        group: GroupOrdinal,
    ) {
        let new = || Table::new(Arc::new(description.clone()), self.publisher.clone());
        let table = self.by_id.entry(description.id).or_insert_with(new);
        let begins_before = |partition: &LocalPartition| partition.range.first() < range.first();
        let at = table.partitions.partition_point(begins_before);
        self.by_group.insert(group, (description.id, range.first().clone()));
        let described = 0;
        table.partitions.insert(at, LocalPartition { range, epoch, group, described });
        self.announce(group);
    }

    fn partition_mut(&mut self, group: GroupOrdinal) -> Option<&mut LocalPartition> {
        let (id, _) = self.by_group.get(&group)?;
        let partitions = &mut self.by_id.get_mut(id)?.partitions;
        partitions.iter_mut().find(|partition| partition.group == group)
    }

    /// Records that the published table description now lists the group's partition with `epoch`, a counter that each
    /// split increments. Clients that send an older epoch are then told to fetch the description again.
    pub(in crate::shard) fn described(&mut self, group: GroupOrdinal, epoch: u64) {
        if let Some(partition) = self.partition_mut(group) {
            partition.described = partition.described.max(epoch);
            self.announce(group);
        }
    }

    /// Updates the group's key range and epoch from the store. This is needed because a member that receives a snapshot
    /// can skip split entries, and the shard gets no event for those splits.
    pub(in crate::shard) fn follow(&mut self, store: &Store, group: GroupOrdinal) {
        if self.by_group.contains_key(&group)
            && let Some(lineage) = store.groups.lineage(group)
            && !planted::has(Bug::KeepOldRange)
        {
            self.set_range(group, lineage.range(), lineage.epoch());
        }
    }

    fn set_range(&mut self, group: GroupOrdinal, range: &KeyRange, epoch: u64) {
        let Some(partition) = self.partition_mut(group) else { return };
        let has_same_start = partition.range.first() == range.first();
        (partition.range, partition.epoch) = (range.clone(), epoch);
        if !has_same_start {
            self.withdraw(group);
            let (id, first) = self.by_group.get_mut(&group).expect("just found");
            first.clone_from(range.first());
            let partitions = &mut self.by_id.get_mut(&*id).expect("just found").partitions;
            partitions.sort_by(|one, other| one.range.first().cmp(other.range.first()));
        }
        self.announce(group);
    }

    /// Applies a split: shrinks the parent's range, and adds `child` if it has a member on this
    /// shard.
    pub(in crate::shard) fn apply_split(
        &mut self,
        store: &Store,
        parent: GroupOrdinal,
        child: Option<GroupOrdinal>,
    ) {
        if planted::has(Bug::KeepOldRange) {
            return;
        }
        self.follow(store, parent);
        let table = self.by_group.get(&parent).and_then(|(id, _)| self.by_id.get(id));
        let Some(table) = table else { return };
        if let Some((child, lineage)) =
            child.and_then(|child| Some((child, store.groups.lineage(child)?)))
        {
            let description = table.description.clone();
            self.add(&description, lineage.range().clone(), lineage.epoch(), child);
        }
    }

    /// The table that a group on this shard belongs to.
    pub(in crate::shard) fn table_of(&self, group: GroupOrdinal) -> Option<TableId> {
        self.by_group.get(&group).map(|(id, _)| *id)
    }

    /// The name of the table that a group on this shard belongs to.
    pub(in crate::shard) fn name_of(&self, group: GroupOrdinal) -> Option<&str> {
        let (id, _) = self.by_group.get(&group)?;
        Some(self.by_id.get(id)?.description.name.as_str())
    }

    /// The table, key range and epoch of a group on this shard.
    pub(in crate::shard) fn partition_of(
        &self,
        group: GroupOrdinal,
    ) -> Option<(TableId, KeyRange, u64)> {
        let (table, found) = self.locate(group)?;
        Some((table.description.id, found.range.clone(), found.epoch))
    }

    fn locate(&self, group: GroupOrdinal) -> Option<(&Table, &LocalPartition)> {
        let (id, first) = self.by_group.get(&group)?;
        let table = self.by_id.get(id)?;
        let from = table.partitions.partition_point(|partition| partition.range.first() < first);
        Some((table, table.partitions[from..].iter().find(|partition| partition.group == group)?))
    }

    pub(in crate::shard) fn iter(&self) -> impl Iterator<Item = &Table> {
        self.by_id.values()
    }

    pub(in crate::shard) fn partition_count(&self) -> usize {
        self.by_id.values().map(|table| table.partitions.len()).sum()
    }
}

impl LocalTables for Tables {
    fn range_and_epoch(&self, group: GroupOrdinal) -> Option<(&KeyRange, u64)> {
        self.locate(group).map(|(_, partition)| (&partition.range, partition.epoch))
    }

    fn is_retired(&self, group: GroupOrdinal) -> bool {
        self.table_of(group)
            .and_then(|id| self.by_id.get(&id))
            .is_some_and(|table| table.is_retired)
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::table::{KeySchema, KeyType, TableRecord, TableStatus};

    use super::*;

    #[test]
    fn a_rounded_range_that_becomes_exact_is_found_and_leaves_no_stale_redirect() {
        let (id, siblings) = (TableId(1), Siblings::default());
        let record = TableRecord {
            id,
            name: "days".to_owned(),
            schema: KeySchema::partition_only("id", KeyType::S),
            hash_seed: Default::default(),
            status: TableStatus::Active,
            created_unix_millis: 0,
            founded: false,
            capacity: None,
        };
        let description = record.with_partitions(Vec::new());
        let key = |day: u8| [0, 0, 0, 0, 0, 0, 0, 7, day];
        let at = |day| Separator::from_bytes(&key(day)).unwrap();
        let days = |first, end| KeyRange::new(at(first), Some(at(end))).unwrap();
        let mut tables = Tables { siblings: Some(siblings.clone()), ..Tables::default() };
        tables.publish_at(([127, 0, 0, 1], 1).into());
        let other = Publisher { siblings, address: ([127, 0, 0, 1], 2).into() };
        let redirects = |day: u8| other.redirect(id, Position::At(&key(day)), 0).is_some();

        let (early, late) = (GroupOrdinal(0), GroupOrdinal(1));
        tables.add(&description, days(10, 20), 2, early);
        tables.add(&description, KeyRange::of_hashes(7, 7), 4, late);
        tables.set_range(late, &days(30, 40), 4);
        let find = |day: u8| Some(tables.by_id[&id].find(Position::At(&key(day)))?.group);
        assert_eq!([5, 15, 35].map(find), [None, Some(early), Some(late)]);
        assert!(tables.publish());
        assert_eq!([5, 15, 35].map(redirects), [false, true, true]);
        tables.remove_group(late);
        assert!(tables.publish());
        assert_eq!([5, 15, 35].map(redirects), [false, true, false]);
    }
}
