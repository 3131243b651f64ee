//! A table's record in the system group, and the descriptions that are built from it and from its
//! partitions.
//!
//! ```text
//!   partitions   p0 p1 p2 p3 p4 p5 p6 …        100,000 of them
//!   description  [p0 p1 p2] [p3 p4 p5] …       1,024 ranges at most: neighbours are joined
//! ```
//!
//! A joined range has epoch 0, which no shard checks. It has no single leader, so the shard that
//! gets a request redirects it to the leader of the key's own partition. If that partition is on
//! another shard of the node, the redirect names that shard.

use std::collections::BTreeSet;

use super::{
    Founder, ID, KeyAttribute, KeySchema, KeyType, NAME, PartitionDescription, TableDescription,
    TableError, TableStatus, read_text, read_u64, validate_table_name,
};
use crate::admission::Capacity;
use crate::ids::{Ballot, GroupId, ShardId, Slot, TableId};
use crate::item::{Item, ItemRef, Map, MapRef, Value, ValueRef};
use crate::liveness::Peer;
use crate::paxos::{Az, Configuration, ConfigurationAt, MemberId};
use crate::planted::{self, Bug};
use crate::routing::{KeyRange, PartitionRecord};

/// Ranges in a description at most: with their members they take less than the largest item.
pub const RANGES_MAX: usize = 1024;

/// Neighbours that a description of so many partitions joins into one range.
#[must_use]
pub fn partitions_a_range(partitions: usize) -> usize {
    partitions.div_ceil(RANGES_MAX).max(1)
}

/// A table without its partitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableRecord {
    /// Identity; a table created again under the same name has another one.
    pub id: TableId,
    /// Name.
    pub name: String,
    /// Key attributes.
    pub schema: KeySchema,
    /// Seed of the partition hash.
    pub hash_seed: [u8; 16],
    /// Where the table is in its life.
    pub status: TableStatus,
    /// When it was created, since 1970.
    pub created_unix_millis: u64,
    /// Every member that a group of it begins with has been made: nobody need be asked for it again.
    pub founded: bool,
    /// How much of it may be used, once that was said. Unmetered before.
    pub capacity: Option<Capacity>,
}

const CAPACITY: &str = "capacity";
const CREATED: &str = "created_unix_millis";
const FOUNDED: &str = "founded";
const HASH_SEED: &str = "hash_seed";
const PARTITION_KEY: &str = "partition_key";
pub(super) const SORT_KEY: &str = "sort_key";
const STATUS: &str = "status";
const TYPE: &str = "type";

impl TableRecord {
    /// The name in an encoded record, without decoding the rest.
    #[must_use]
    pub fn name_in(item: ItemRef<'_>) -> Option<&str> {
        read_text(item.as_map(), NAME).ok()
    }

    /// The record as it is stored.
    #[must_use]
    pub fn to_item(&self) -> Item {
        let key_attribute = |attribute: &KeyAttribute| {
            Item::new().with(NAME, attribute.name.as_str()).with(TYPE, attribute.key_type.name()).0
        };
        let mut item = Item::new()
            .with(ID, self.id.0)
            .with(NAME, self.name.as_str())
            .with(PARTITION_KEY, key_attribute(&self.schema.partition))
            .with(HASH_SEED, self.hash_seed.to_vec())
            .with(STATUS, self.status.name())
            .with(CREATED, self.created_unix_millis);
        if let Some(sort) = &self.schema.sort {
            item = item.with(SORT_KEY, Value::M(key_attribute(sort) as Map));
        }
        let item = self.add_capacity(item);
        if self.founded { item.with(FOUNDED, Value::Bool(true)) } else { item }
    }

    /// Descriptions say nothing of it, but the item that holds one may.
    #[must_use]
    pub fn add_capacity(&self, item: Item) -> Item {
        match self.capacity {
            Some(capacity) => item.with(CAPACITY, capacity.to_value()),
            None => item,
        }
    }

    /// Reads a stored record, or that part of a stored description.
    ///
    /// # Errors
    /// If it is none.
    pub fn from_item(item: ItemRef<'_>) -> Result<TableRecord, TableError> {
        let attributes = item.as_map();
        let seed = match attributes.get(HASH_SEED) {
            Some(ValueRef::B(bytes)) => bytes.try_into().ok(),
            _ => None,
        };
        let sort = match attributes.get(SORT_KEY) {
            None => None,
            Some(ValueRef::M(sort)) => Some(read_key_attribute(sort, SORT_KEY)?),
            Some(_) => return Err(TableError::Malformed { attribute: SORT_KEY }),
        };
        let malformed = TableError::Malformed { attribute: CAPACITY };
        let capacity = match attributes.get(CAPACITY) {
            None => None,
            Some(ValueRef::M(map)) => Some(Capacity::from_map(map).ok_or(malformed)?),
            Some(_) => return Err(malformed),
        };
        let Some(ValueRef::M(partition)) = attributes.get(PARTITION_KEY) else {
            return Err(TableError::Malformed { attribute: PARTITION_KEY });
        };
        let record = TableRecord {
            id: TableId(read_u64(attributes, ID)?),
            name: read_text(attributes, NAME)?.to_owned(),
            schema: KeySchema { partition: read_key_attribute(partition, PARTITION_KEY)?, sort },
            hash_seed: seed.ok_or(TableError::Malformed { attribute: HASH_SEED })?,
            status: TableStatus::from_name(read_text(attributes, STATUS)?)
                .ok_or(TableError::Malformed { attribute: STATUS })?,
            created_unix_millis: read_u64(attributes, CREATED)?,
            founded: matches!(attributes.get(FOUNDED), Some(ValueRef::Bool(true))),
            capacity,
        };
        validate_table_name(&record.name)?;
        record.schema.validate()?;
        Ok(record)
    }

    /// The description with these ranges.
    #[must_use]
    pub fn with_partitions(self, partitions: Vec<PartitionDescription>) -> TableDescription {
        let TableRecord { id, name, schema, hash_seed, status, created_unix_millis, .. } = self;
        TableDescription { id, name, schema, hash_seed, partitions, status, created_unix_millis }
    }

    /// What clients are told of a table that has `count` partitions. `partition` gives each, in key order.
    #[must_use]
    pub fn describe<'a>(
        &self,
        count: usize,
        partition: impl Fn(usize) -> &'a PartitionRecord,
    ) -> TableDescription {
        let step = partitions_a_range(count);
        let mut ranges: Vec<PartitionDescription> = Vec::with_capacity(count.div_ceil(step));
        for first in (0..count).step_by(step) {
            let last = (first + step).min(count) - 1;
            let mut range = PartitionDescription::from(partition(first));
            range.hash_last = partition(last).range.hashes().1;
            if first != last {
                range = range.joined();
            }
            if let Some(before) = ranges.last_mut().filter(|r| r.hash_last >= range.hash_first) {
                // A hash is divided here. The range before has it, and does not serve all of it.
                *before = before.joined();
                match before.hash_last.checked_add(1).filter(|next| *next <= range.hash_last) {
                    Some(next) => range.hash_first = next,
                    None => continue,
                }
            }
            ranges.push(range);
        }
        self.clone().with_partitions(ranges)
    }

    /// A description in which only neighbours stand that are given, in key order. What lies before them and
    /// after them is one range each, of no group.
    ///
    /// # Panics
    /// If none are given.
    #[must_use]
    pub fn describe_some<'a>(
        &self,
        given: impl Iterator<Item = &'a PartitionRecord>,
    ) -> TableDescription {
        self.clone().with_partitions(filled(given.map(PartitionDescription::from).collect()))
    }
}

/// The ranges, and what lies before and after them.
fn filled(mut ranges: Vec<PartitionDescription>) -> Vec<PartitionDescription> {
    let first = ranges.first().expect("a partition").hash_first;
    let last = ranges.last().expect("a partition").hash_last;
    if let Some(before) = first.checked_sub(1) {
        ranges.insert(0, PartitionDescription::of_nobody(0, before));
    }
    if let Some(after) = last.checked_add(1) {
        ranges.push(PartitionDescription::of_nobody(after, u64::MAX));
    }
    ranges
}

impl TableDescription {
    /// The description in which only this group's partition stands: what the group's members keep. With all
    /// of them, what a table of many partitions costs would grow with their square.
    #[must_use]
    pub fn alone(&self, group: GroupId) -> Option<TableDescription> {
        let own = self.partitions.iter().find(|partition| partition.group == group)?;
        Some(self.record().with_partitions(filled(vec![*own])))
    }

    /// What it says of the table as a whole.
    #[must_use]
    pub fn record(&self) -> TableRecord {
        TableRecord {
            id: self.id,
            name: self.name.clone(),
            schema: self.schema.clone(),
            hash_seed: self.hash_seed,
            status: self.status,
            created_unix_millis: self.created_unix_millis,
            founded: false,
            capacity: None,
        }
    }
}

impl PartitionDescription {
    fn joined(self) -> PartitionDescription {
        PartitionDescription { founders: Default::default(), members: None, epoch: 0, ..self }
    }

    fn of_nobody(hash_first: u64, hash_last: u64) -> PartitionDescription {
        let (founders, members) = (Default::default(), None);
        let (group, shard) = (GroupId::SYSTEM, ShardId(0));
        PartitionDescription { group, shard, founders, members, hash_first, hash_last, epoch: 0 }
    }

    /// Whether it only fills a description: see [`TableRecord::describe_some`].
    #[must_use]
    pub fn is_of_nobody(&self) -> bool {
        self.group == GroupId::SYSTEM
    }
}

/// The configuration that a group begins with; None if no group can begin so. Without founders it is that of
/// a node that stands alone, whose member has no identity.
#[must_use]
pub fn founded_by(founders: &[Founder], shard: ShardId) -> Option<ConfigurationAt> {
    let mut members: Vec<_> = founders.iter().map(|f| (f.id, f.peer, f.az)).collect();
    if members.is_empty() {
        members.push((MemberId(0), Peer(shard.0.into()), Az(0)));
    }
    let azs: BTreeSet<Az> = members.iter().map(|(_, _, az)| *az).collect();
    let configuration = Configuration::bootstrap(&members, azs.len() as u16).ok()?;
    Some(ConfigurationAt { slot: Slot(0), configuration })
}

impl PartitionDescription {
    /// The record of a partition that was described alone; None if there can be no such members.
    #[must_use]
    pub fn to_record(&self, table: TableId) -> Option<PartitionRecord> {
        let founders: Vec<Founder> = self.founders().copied().collect();
        Some(PartitionRecord {
            table,
            range: KeyRange::of_hashes(self.hash_first, self.hash_last),
            epoch: self.epoch,
            group: self.group,
            ballot: Ballot(0),
            members: self.members.or_else(|| founded_by(&founders, self.shard))?,
            addresses: Vec::new(),
        })
    }
}

impl From<&PartitionRecord> for PartitionDescription {
    fn from(record: &PartitionRecord) -> PartitionDescription {
        let (hash_first, hash_last) = record.range.hashes();
        // **Rule (never founded).** A child's members come into being by the split alone.
        let begins = record.members.slot.0 == 0 || planted::has(Bug::FoundChild);
        let mut founders = [None; super::FOUNDERS_MAX];
        if begins {
            let members = record.members.configuration.members().iter();
            // A node that stands alone has given its member no identity.
            let members = members.filter(|member| member.id != MemberId(0));
            for (founder, member) in founders.iter_mut().zip(members) {
                *founder = Some(Founder { id: member.id, peer: member.peer, az: member.az });
            }
        }
        PartitionDescription {
            group: record.group,
            shard: record.shard(),
            founders,
            // Learners serve no requests.
            members: (!begins).then(|| record.members.without_learners()),
            hash_first,
            hash_last,
            epoch: record.epoch,
        }
    }
}

fn read_key_attribute(
    map: MapRef<'_>,
    attribute: &'static str,
) -> Result<KeyAttribute, TableError> {
    let key_type = KeyType::from_name(read_text(map, TYPE)?);
    let key_type = key_type.ok_or(TableError::Malformed { attribute })?;
    Ok(KeyAttribute::new(read_text(map, NAME)?, key_type))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::KeyBuf;
    use crate::paxos::Change;
    use crate::routing::Separator;
    use crate::table::even_range;

    fn table() -> TableRecord {
        TableRecord {
            id: TableId(u64::MAX),
            name: "x".repeat(255),
            schema: KeySchema::partition_only("x".repeat(255), KeyType::S),
            hash_seed: [255; 16],
            status: TableStatus::Creating,
            created_unix_millis: u64::MAX,
            founded: true,
            capacity: Some(Capacity::Provisioned { read_units: u64::MAX, write_units: u64::MAX }),
        }
    }

    fn partition(index: u64, range: KeyRange, slot: u64) -> PartitionRecord {
        let member = |n: u16| (MemberId(u64::MAX - u64::from(n)), Peer(256 * u32::from(n)), Az(n));
        let founders = [member(1), member(2), member(3)];
        let mut configuration = Configuration::bootstrap(&founders, 3).unwrap();
        if slot > 0 {
            let add = Change::AddLogReplica { id: MemberId(u64::MAX), peer: Peer(9), az: Az(9) };
            configuration = configuration.changed(add, 3).unwrap();
        }
        PartitionRecord {
            table: TableId(u64::MAX),
            range,
            epoch: u64::MAX,
            group: GroupId(u64::MAX - index),
            ballot: Ballot(1),
            members: ConfigurationAt { slot: Slot(slot), configuration },
            addresses: Vec::new(),
        }
    }

    fn even(count: u64, slot: u64) -> Vec<PartitionRecord> {
        let range = |part| {
            let (first, last) = even_range(part, count);
            KeyRange::of_hashes(first, last)
        };
        (0..count).map(|part| partition(part, range(part), slot)).collect()
    }

    #[test]
    fn a_table_of_any_size_is_described_in_one_item() {
        for count in [1, 3, 1000, 1024, 1025, 2500, 100_000] {
            for slot in [0, u64::MAX >> 2] {
                let partitions = even(count, slot);
                let described = table().describe(partitions.len(), |index| &partitions[index]);
                assert_eq!(described.validate(), Ok(()));
                assert!(described.partitions.len() <= RANGES_MAX);
                let bytes = described.to_item().to_bytes().expect("it fits");
                let item = ItemRef::validate(&bytes).unwrap();
                assert_eq!(TableDescription::from_item(item), Ok(described.clone()));
                let table = TableId(u64::MAX);
                let again = described.partitions.iter().map(|range| range.to_record(table));
                let is_same = |(old, new): (&PartitionRecord, Option<PartitionRecord>)| {
                    new.is_some_and(|new| PartitionRecord { ballot: old.ballot, ..new } == *old)
                };
                assert_eq!(partitions.iter().zip(again).all(is_same), count <= RANGES_MAX as u64);
                let is_whole = count <= RANGES_MAX as u64;
                assert!(described.partitions.iter().any(|range| range.epoch == 0) != is_whole);
                if is_whole {
                    assert_eq!(described.partitions.len(), partitions.len());
                }
            }
        }
    }

    #[test]
    fn partitions_that_share_a_hash_are_described_as_one() {
        let mut key = KeyBuf::new();
        key.set(&[7; 16], b"customer", b"m").unwrap();
        let hash = key.as_key().hash();
        let borders: Vec<Separator> = [&b"a"[..], b"b", b"c"]
            .iter()
            .map(|sort| {
                key.set(&[7; 16], b"customer", sort).unwrap();
                Separator::from_bytes(key.as_bytes()).unwrap()
            })
            .collect();
        let [a, b, c] = &borders[..] else { unreachable!() };
        let range = |first: &Separator, end| KeyRange::new(first.clone(), end).unwrap();
        let ranges = [
            range(&Separator::START, Some(a.clone())),
            range(a, Some(b.clone())),
            range(b, Some(c.clone())),
            range(c, None),
        ];
        let partitions: Vec<PartitionRecord> =
            ranges.into_iter().zip(0..).map(|(range, index)| partition(index, range, 0)).collect();
        let described = table().describe(4, |index| &partitions[index]);
        assert_eq!(described.validate(), Ok(()));
        let found: Vec<_> =
            described.partitions.iter().map(|r| (r.hash_first, r.hash_last, r.epoch)).collect();
        assert_eq!(found, [(0, hash, 0), (hash + 1, u64::MAX, u64::MAX)]);
    }

    #[test]
    fn some_partitions_are_described_alone() {
        let partitions = even(5, 0);
        for (from, to) in [(0, 5), (0, 2), (2, 3), (3, 5)] {
            let some = table().describe_some(partitions[from..to].iter());
            assert_eq!(some.validate(), Ok(()));
            let own = some.partitions.iter().filter(|range| !range.is_of_nobody());
            assert!(own.map(|range| range.group).eq(partitions[from..to].iter().map(|p| p.group)));
        }
    }

    #[test]
    fn records_survive_storing() {
        for founded in [false, true] {
            let capacity = founded.then_some(Capacity::OnDemand);
            let record = TableRecord { founded, capacity, ..table() };
            let bytes = record.to_item().to_bytes().unwrap();
            assert_eq!(TableRecord::from_item(ItemRef::validate(&bytes).unwrap()), Ok(record));
        }
    }
}
