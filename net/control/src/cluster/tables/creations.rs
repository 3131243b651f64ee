//! New tables that are not in the catalog yet, because shards are still being chosen for their partitions, a few
//! partitions in each turn of the event loop.

use std::collections::VecDeque;

use forebay_core::admission::Capacity;
use forebay_core::ids::{Ballot, GroupId, TableId};
use forebay_core::paxos::MemberId;
use forebay_core::planted::{self, Bug};
use forebay_core::routing::{KeyRange, PartitionRecord};
use forebay_core::space::Claim;
use forebay_core::table::{
    FeatureState, Features, Founder, KeySchema, TableRecord, TableSettings, TableStatus,
    even_range, founded_by, partitions_a_range,
};

use crate::cluster::tables::catalog::Partitions;
use crate::cluster::{Catalog, Chosen, Context, NotStored, Placement, Write};

/// The parameters of a request to create a table.
#[derive(Debug)]
pub struct NewTable {
    /// The table's name.
    pub name: String,
    /// The table's partition key and sort key.
    pub schema: KeySchema,
    /// The number of partitions. 0 means as many partitions as a node has shards.
    pub partitions: u32,
    /// The creation time that the table's description will show.
    pub created_unix_millis: u64,
}

/// A table that is being created, with those of its partitions for which shards have been chosen so far.
#[derive(Debug)]
pub(crate) struct Creation {
    pub record: TableRecord,
    pub settings: TableSettings,
    pub(super) count: usize,
    pub(super) partitions: Partitions,
}

impl Creation {
    /// Chooses the key range and the initial members of the table's next partition.
    pub(super) fn new_partition(
        &self,
        context: &mut Context,
        placement: &mut Placement,
    ) -> PartitionRecord {
        let index = self.partitions.len();
        let group = GroupId(context.random() | 1);
        let (first, last) = even_range(index as u64, self.count as u64);
        // The description of a table that clients receive has a limited number of key ranges. For a large table, it
        // therefore lists several adjacent partitions as one range. The partitions of one such range get their initial
        // members on the same shards.
        let place = index / partitions_a_range(self.count);
        let mut members = if index.is_multiple_of(partitions_a_range(self.count)) {
            placement.founders_beside(place, |peer| self.partitions.members_on(peer))
        } else {
            let before = self.partitions.get(index - 1).members.configuration.members();
            before.iter().map(|member| (member.peer, member.az)).collect()
        };
        let shard = members.first().map(|(peer, _)| peer.shard()).unwrap_or_default();
        if context.topology.is_none() {
            // A standalone node's partition record lists no members, because the shard chooses its only member's id
            // itself.
            members.clear();
        }
        let founder = |(peer, az)| Founder { id: MemberId(context.random() | 1), peer, az };
        let founders: Vec<Founder> = members.into_iter().map(founder).collect();
        PartitionRecord {
            table: self.record.id,
            range: KeyRange::of_hashes(first, last),
            epoch: 1,
            group,
            ballot: Ballot(0),
            members: founded_by(&founders, shard).expect("members are placed by the same rules"),
            addresses: Vec::new(),
        }
    }
}

/// The new tables that are not in the catalog yet, in the order in which their creation was requested.
#[derive(Debug, Default)]
pub struct Creations {
    pub(in crate::cluster) queue: VecDeque<Creation>,
    /// A fixed hash seed for all new tables. With None, each table gets a random one.
    pub hash_seed: Option<[u8; 16]>,
}

impl Creations {
    /// Queues a table's creation. The caller has checked that the name is free.
    pub fn create(&mut self, context: &mut Context, new: NewTable) -> TableId {
        let id = TableId(context.random() | 1);
        context.audit.bind_creation(id, &new.name);
        let mut hash_seed = [0; 16];
        hash_seed[..8].copy_from_slice(&context.random().to_le_bytes());
        hash_seed[8..].copy_from_slice(&context.random().to_le_bytes());
        let record = TableRecord {
            id,
            name: new.name,
            schema: new.schema,
            hash_seed: self.hash_seed.unwrap_or(hash_seed),
            status: TableStatus::Creating,
            created_unix_millis: new.created_unix_millis,
            founded: false,
            capacity: None,
        };
        let count = match new.partitions {
            0 => context.shard_count(),
            count => count as usize,
        };
        let (partitions, settings) = (Partitions::default(), TableSettings::default());
        self.queue.push_back(Creation { record, settings, count, partitions });
        id
    }

    /// Begins to create a table with these settings. `enforced` is the capacity limit that its shards enforce, if any.
    /// The table gets at least `partitions_min` partitions.
    pub fn create_with_settings(
        &mut self,
        context: &mut Context,
        mut new: NewTable,
        settings: TableSettings,
        enforced: Option<Capacity>,
        partitions_min: u32,
    ) -> Result<TableId, NotStored> {
        settings.features.validate(&new.schema).map_err(NotStored::Invalid)?;
        let mut feature_state = FeatureState::default();
        // The indexes and the stream of a restored table are set up only when the restore ends, and the table opens to
        // clients.
        if !settings.is_restoring() {
            let now_micros = new.created_unix_millis * 1000;
            feature_state.follow(&Features::default(), &settings.features, now_micros);
        }
        let mut settings = TableSettings { feature_state, derived: None, ..settings };
        settings.prune_throughput();
        if new.partitions == 0 {
            new.partitions = context.shard_count() as u32;
        }
        new.partitions = new.partitions.max(partitions_min).max(context.warm_partitions(&settings));
        let id = self.create(context, new);
        let creation = self.queue.back_mut().expect("it was just queued");
        (creation.settings, creation.record.capacity) = (settings, enforced);
        Ok(id)
    }

    /// Begins to create a table with the hash seed and capacity of `source`, for a restore or for a new replica of a
    /// global table. Such a table is closed to clients until it has all its items.
    pub fn create_closed(
        &mut self,
        context: &mut Context,
        new: NewTable,
        source: &TableRecord,
        settings: TableSettings,
        partitions_min: u32,
    ) -> Result<TableId, NotStored> {
        let id =
            self.create_with_settings(context, new, settings, source.capacity, partitions_min)?;
        self.queue.back_mut().expect("it was just queued").record.hash_seed = source.hash_seed;
        Ok(id)
    }

    /// Whether a table of this name is about to exist.
    pub fn is_creating(&self, name: &str) -> bool {
        self.queue.iter().any(|creation| creation.record.name == name)
    }

    /// Whether the group belongs to a table that is being deleted.
    pub fn is_being_deleted(&self, catalog: &Catalog, group: GroupId) -> bool {
        let Some(id) = catalog.table_of(group) else { return false };
        match catalog.get(id) {
            Some(table) => table.record.status == TableStatus::Deleting,
            None => self.queue.iter().all(|creation| creation.record.id != id),
        }
    }

    /// Whether the table is being created, and its item has not been proposed yet.
    pub fn begins(&self, context: &Context, id: TableId) -> bool {
        let begins = |write: &Write| write.table == id && write.then == Some(Chosen::Creating(id));
        self.queue.iter().any(|creation| creation.record.id == id)
            || context.writes.iter().any(begins)
    }

    /// Returns how much of a nearly full disk's reserved space a write of the system group may use.
    /// **Rule (free space).** A write that frees space must always find space. So a full disk rejects only the writes
    /// that create a table, and all other writes may use the entire reserve. That includes writes that free nothing:
    /// writes are logged in order, so one that waited for space would block a table's deletion behind it.
    pub fn claim_of(&self, context: &Context, write: &Write) -> Claim {
        let creates = matches!(write.then, Some(Chosen::Creating(_)))
            || write.then.is_none() && self.begins(context, write.table);
        if creates || planted::has(Bug::RejectCatalogWhenFull) {
            Claim::Growth
        } else {
            Claim::Release
        }
    }
}
