//! The system group's stored format: its items and their keys.
//!
//! | partition key | sort key | item |
//! |---|---|---|
//! | the table's name | | a [`TableRecord`] |
//! | its [`retired_name`] | | the record of a deleted table that waits for the archive or for an absent node. Since version 13 |
//! | `/partitions/` and the table's id, 16 hex digits | lowest hash, group, big-endian | `record`: a [`PartitionRecord`] |
//! | `/nodes` | | `json`: the [list of nodes](Topology) |
//! | `/drains` | | `json`: the ids of nodes that are being drained. Since cluster version 6 |
//! | `/maintenance` | | `json`: pairs of a node's id and the end of its maintenance, in Unix milliseconds. Since version 7 |
//! | `/keys` | | `json`: the [access keys](AccessKeys), with their secrets, until they move to `/access`. Since version 8 |
//! | `/access` | the [entry's name](forebay_dynamodb::auth::Entry::name) | `json`: a [`Change`] of the access list: a key, policy, role or issuer, the keys for sessions, or a tombstone. Since version 17 |
//! | `/archive` | | `json`: the [archive's location and settings](ClusterArchive). Since version 9 |
//! | `/archived` | | `json`: each table's earliest restorable time. Since cluster version 15 |
//! | `/holds` | | `json`: the [holds](Hold) of unfinished backups and exports. Since cluster version 16 |
//! | `/plans` | | `json`: the [backup plans](BackupPlan). Since cluster version 18 |
//! | `/regions` | | `json`: the [pairings](Pairings) with other regions, with their private keys. Since version 12 |
//! | `/rights` | | `json`: the [`Policy`] of certificates. Since version 13 |
//! | `/quotas` | | `json`: pairs of an id and a [`Quota`](forebay_core::admission::Quota). Since version 18 |
//! | `/key_uses` | the access key's id | `json`: that id, and the key's last use in Unix seconds. Since version 18 |
//! | `/audit` | 0 for changes or 1 for refusals; the inverted sequence number, big-endian | `json`: a [`Record`]. Since version 13 |
//!
//! The *cluster key* is the key with which the cluster encrypts stored secrets. Once the item `/keys` names a cluster
//! key, the access keys' secrets and the private keys in `/regions` are stored encrypted
//! ([wrapped](forebay_core::keyring)) with that key. Each encrypted value is bound to its owner, which is the access
//! key's id or the region's name.
//!
//! An item that a request has changed may also contain that request's audit record, as JSON in the attribute `audit`.
//!
//! A table's name cannot contain a slash, so it never collides with the other partition keys. The items of a table's
//! partitions are adjacent. They are in the order of their key ranges, except among partitions whose ranges begin at
//! the same hash. A partition keeps its item's key when it splits.
//!
//! **In the old format**, a table's item also contains its partitions: it is a complete [`TableDescription`]. The leader
//! migrates such a table as it loads it. If a table has both an item in the old format and separate partition items,
//! the migration was interrupted. The newer record of each partition then counts.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::ids::{GroupId, TableId};
use forebay_core::item::{Item, ItemRef, ValueRef};
use forebay_core::key::{KeyBuf, KeyRef};
use forebay_core::routing::PartitionRecord;
use forebay_core::table::{
    PartitionDescription, TableDescription, TableRecord, TableSettings, TableStatus,
};
use forebay_core::transaction::HOME_TABLE;
use forebay_dynamodb::auth::Change;
use serde::de::DeserializeOwned;

use super::Topology;
use crate::audit::{Log, Record};
use crate::cluster::archive::Archived;
use crate::cluster::archive::protocol::{BackupPlan, ClusterArchive, Hold, retired_name};
use crate::cluster::regions::pairings::Pairings;
use crate::cluster::security::keys::AccessKeys;
use crate::cluster::tables::catalog::Partitions;
use crate::cluster::tables::quotas::QuotaList;
use crate::rights::Policy;

/// Key of the list of nodes.
pub const NODES_KEY: &str = "/nodes";
/// Key of the nodes that are being drained.
pub(super) const DRAINS_KEY: &str = "/drains";
/// Key of the nodes in maintenance.
pub(super) const MAINTENANCE_KEY: &str = "/maintenance";
/// Key of the access keys.
pub(super) const ACCESS_KEYS_KEY: &str = "/keys";
/// Partition key of the items of the *access list*, which holds the DynamoDB API's access keys, roles and policies.
/// Each item holds one entry of that list.
pub(super) const ACCESS_KEY: &str = "/access";
/// Key of the item with the archive's location and settings.
pub const ARCHIVE_KEY: &str = "/archive";
/// Key of the item with the times to which the archive should be able to restore each table.
pub(super) const ARCHIVED_KEY: &str = "/archived";
/// Key of the holds, which keep tables from being deleted during backups and exports.
pub(super) const HOLDS_KEY: &str = "/holds";
/// Key of the backup plans.
pub(super) const PLANS_KEY: &str = "/plans";
/// Key of the item with the *pairings*, which say how to connect to the other regions that this cluster replicates
/// with.
pub(super) const REGIONS_KEY: &str = "/regions";
/// Key of the policy that restricts and revokes certificates.
pub(super) const RIGHTS_KEY: &str = "/rights";
/// Key of the quotas.
pub(super) const QUOTAS_KEY: &str = "/quotas";
/// Partition key of the access keys' last uses.
pub(super) const KEY_USES_KEY: &str = "/key_uses";
/// Partition key of the audit records.
pub(super) const AUDIT_KEY: &str = "/audit";
const PARTITIONS_KEY: &str = "/partitions/";
const JSON: &str = "json";
const NAME: &str = "name";
const RECORD: &str = "record";

/// The seed for hashing the keys of the system group's items. The seed need not be secret.
const SEED: [u8; 16] = [0; 16];

/// Writes to `key` the key of the item with this name: a table's name, or a fixed one such as `/nodes`.
pub fn system_key(name: &str, key: &mut KeyBuf) {
    key.set(&SEED, name.as_bytes(), &[]).expect("table names are shorter than keys may be");
}

/// The key of a partition's item.
pub(crate) fn partition_key(record: &PartitionRecord, key: &mut KeyBuf) {
    let mut sort = [0; 16];
    sort[..8].copy_from_slice(&record.range.first().hash().to_be_bytes());
    sort[8..].copy_from_slice(&record.group.0.to_be_bytes());
    let name = format!("{PARTITIONS_KEY}{:016x}", record.table.0);
    key.set(&SEED, name.as_bytes(), &sort).expect("both are short");
}

/// The key of an audit record. Within each audit log, the newest record sorts first. A new leader of the system group
/// needs only the newest record, so it can skip the rest of the log while it loads the items.
pub fn audit_key(log: Log, sequence: u64) -> KeyBuf {
    let (mut key, sort) = (KeyBuf::new(), [&[log as u8][..], &(!sequence).to_be_bytes()].concat());
    key.set(&SEED, AUDIT_KEY.as_bytes(), &sort).expect("both are short");
    key
}

/// The key of the item that stores the entry `name` of the *access list*. That list holds the access keys, roles,
/// policies and OIDC issuers.
pub(super) fn access_key(name: &str) -> KeyBuf {
    let mut key = KeyBuf::new();
    let name = &name.as_bytes()[..name.len().min(forebay_core::limits::SORT_KEY_BYTES_MAX)];
    key.set(&SEED, ACCESS_KEY.as_bytes(), name).expect("both are short");
    key
}

/// The key of the item with the last use of the access key `id`.
pub(super) fn key_use_key(id: &str) -> KeyBuf {
    let mut key = KeyBuf::new();
    key.set(&SEED, KEY_USES_KEY.as_bytes(), id.as_bytes()).expect("both are short");
    key
}

/// Encodes the item that stores one entry of the access list. None if the item would exceed the size limit of items.
pub(super) fn access_item(change: &Change) -> Option<Vec<u8>> {
    json_item(ACCESS_KEY, change)
}

/// If `key` is the key of an audit record, returns a key that sorts after all records of the same audit log. Otherwise
/// None.
pub fn audit_end(key: &[u8]) -> Option<KeyBuf> {
    KeyRef::validate(key).ok().filter(|key| key.partition_key() == AUDIT_KEY.as_bytes())?;
    Log::ALL.into_iter().map(|log| audit_key(log, 0)).find(|end| key <= end.as_bytes())
}

/// Encodes an item of the system group that holds `value` as JSON. None if the item would exceed the size limit of
/// items.
pub(super) fn json_item(name: &str, value: &impl serde::Serialize) -> Option<Vec<u8>> {
    let json = serde_json::to_vec(value).expect("plain data serializes");
    Item::new().with(NAME, name).with(JSON, json).to_bytes().ok()
}

/// The item of a partition.
pub(crate) fn partition_item(record: &PartitionRecord) -> Vec<u8> {
    let name = format!("{PARTITIONS_KEY}{:016x}", record.table.0);
    let item = Item::new().with(NAME, name).with(RECORD, record.to_bytes());
    item.to_bytes().expect("a record is far shorter than an item may be")
}

/// The item of the list of nodes.
pub fn nodes_item(list: &Topology) -> Result<Vec<u8>, String> {
    let json = serde_json::to_vec(list).expect("plain data serializes");
    let item = Item::new().with(NAME, NODES_KEY).with(JSON, json);
    item.to_bytes().map_err(|error| error.to_string())
}

/// The item of the nodes that are being drained.
pub(super) fn drains_item(nodes: &BTreeSet<[u8; 16]>) -> Vec<u8> {
    let json = serde_json::to_vec(nodes).expect("plain data serializes");
    let item = Item::new().with(NAME, DRAINS_KEY).with(JSON, json);
    item.to_bytes().expect("the ids of all nodes that a cluster may have fit")
}

/// The item of the nodes in maintenance.
pub(super) fn maintenance_item(nodes: &BTreeMap<[u8; 16], u64>) -> Vec<u8> {
    let json = serde_json::to_vec(&Vec::from_iter(nodes)).expect("plain data serializes");
    let item = Item::new().with(NAME, MAINTENANCE_KEY).with(JSON, json);
    item.to_bytes().expect("all nodes that a cluster may have fit")
}

/// Encodes the item of the access keys. None if it would exceed the size limit of items.
pub(super) fn access_keys_item(keys: &AccessKeys) -> Option<Vec<u8>> {
    let json = serde_json::to_vec(keys).expect("plain data serializes");
    Item::new().with(NAME, ACCESS_KEYS_KEY).with(JSON, json).to_bytes().ok()
}

/// Encodes the item with the archive's settings. None if it would exceed the size limit of items.
pub fn archive_item(archive: &ClusterArchive) -> Option<Vec<u8>> {
    let json = serde_json::to_vec(archive).expect("plain data serializes");
    Item::new().with(NAME, ARCHIVE_KEY).with(JSON, json).to_bytes().ok()
}

/// Encodes the item with the tables' restorable times. None if it would exceed the size limit of items.
pub(super) fn archived_item(archived: &Archived) -> Option<Vec<u8>> {
    let json = serde_json::to_vec(archived).expect("plain data serializes");
    Item::new().with(NAME, ARCHIVED_KEY).with(JSON, json).to_bytes().ok()
}

/// Encodes the item with the *pairings*, which say how to connect to other regions. None if the item would exceed the
/// size limit of items.
pub(super) fn pairings_item(pairings: &Pairings) -> Option<Vec<u8>> {
    let json = serde_json::to_vec(pairings).expect("plain data serializes");
    Item::new().with(NAME, REGIONS_KEY).with(JSON, json).to_bytes().ok()
}

/// A decoded item of the system group.
#[derive(Debug)]
pub enum Known {
    /// The list of nodes. None if this binary cannot decode it, which is harmless because peers also send the list.
    Nodes(Option<Topology>),
    /// Nodes that are being drained.
    Drains(BTreeSet<[u8; 16]>),
    /// The ids of the nodes in maintenance, each with the end of its maintenance in Unix milliseconds.
    Maintenance(Vec<([u8; 16], u64)>),
    /// The access keys.
    AccessKeys(AccessKeys),
    /// An entry of the access list, such as an access key, a role or a policy, or the tombstone of a deleted entry.
    Access(Change),
    /// The archive's location and settings.
    Archive(ClusterArchive),
    /// The times to which the archive should be able to restore each table.
    Archived(Archived),
    /// The holds of unfinished backups and exports. A hold keeps a table from being deleted while the job still needs
    /// it.
    Holds(Vec<Hold>),
    /// The backup plans.
    Plans(Vec<BackupPlan>),
    /// The cluster's region name, and how to connect to the other regions that it replicates with.
    Pairings(Pairings),
    /// The access rights that are granted to the holders of TLS certificates.
    Policy(Policy),
    /// The quotas.
    Quotas(QuotaList),
    /// An access key's id, and its last use in Unix seconds.
    KeyUse(String, u64),
    /// A record of the audit log.
    Audit(Record),
    /// A table's name, key schema and status. The table's partitions are stored in separate items.
    Table(TableRecord),
    /// A table in the old format, whose item also contains its partitions.
    InlineTable(TableDescription),
    /// A partition's key range and members.
    Partition(PartitionRecord),
}

fn read_json<T: DeserializeOwned>(item: ItemRef<'_>) -> Option<T> {
    match item.as_map().get(JSON) {
        Some(ValueRef::B(json)) => serde_json::from_slice(json).ok(),
        _ => None,
    }
}

/// Decodes an item. None if this binary does not understand it.
pub fn read(key: &[u8], item: &[u8]) -> Option<Known> {
    let name = KeyRef::validate(key).ok().map(|key| key.partition_key());
    let item = ItemRef::validate(item).ok()?;
    if name == Some(NODES_KEY.as_bytes()) {
        return Some(Known::Nodes(read_json(item).map(Topology::migrated)));
    }
    if name == Some(DRAINS_KEY.as_bytes()) {
        return read_json(item).map(Known::Drains);
    }
    if name == Some(MAINTENANCE_KEY.as_bytes()) {
        return read_json(item).map(Known::Maintenance);
    }
    if name == Some(ACCESS_KEYS_KEY.as_bytes()) {
        return read_json(item).map(Known::AccessKeys);
    }
    if name == Some(ACCESS_KEY.as_bytes()) {
        return read_json(item).map(Known::Access);
    }
    if name == Some(ARCHIVE_KEY.as_bytes()) {
        return read_json(item).map(Known::Archive);
    }
    if name == Some(ARCHIVED_KEY.as_bytes()) {
        return read_json(item).map(Known::Archived);
    }
    if name == Some(HOLDS_KEY.as_bytes()) {
        return read_json(item).map(Known::Holds);
    }
    if name == Some(PLANS_KEY.as_bytes()) {
        return read_json(item).map(Known::Plans);
    }
    if name == Some(REGIONS_KEY.as_bytes()) {
        return read_json(item).map(Known::Pairings);
    }
    if name == Some(RIGHTS_KEY.as_bytes()) {
        return read_json(item).map(Known::Policy);
    }
    if name == Some(QUOTAS_KEY.as_bytes()) {
        return read_json(item).map(Known::Quotas);
    }
    if name == Some(KEY_USES_KEY.as_bytes()) {
        return read_json(item).map(|(id, unix_seconds)| Known::KeyUse(id, unix_seconds));
    }
    if name == Some(AUDIT_KEY.as_bytes()) {
        return read_json(item).map(Known::Audit);
    }
    if is_partition(key) {
        let Some(ValueRef::B(record)) = item.as_map().get(RECORD) else { return None };
        return PartitionRecord::from_bytes(record).map(Known::Partition);
    }
    if let Ok(table) = TableDescription::from_item(item) {
        return Some(Known::InlineTable(table));
    }
    TableRecord::from_item(item).ok().map(Known::Table)
}

/// Decodes all tables with their partitions from the system group's items. Items that cannot be decoded are skipped.
pub fn read_tables<'a>(items: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> Vec<TableDescription> {
    let mut tables: BTreeMap<TableId, TableRecord> = BTreeMap::new();
    let mut partitions: BTreeMap<TableId, Partitions> = BTreeMap::new();
    let mut add = |record: PartitionRecord| {
        partitions.entry(record.table).or_default().push(record);
    };
    for known in items.filter_map(|(key, item)| read(key, item)) {
        match known {
            Known::Nodes(_)
            | Known::Drains(_)
            | Known::Maintenance(_)
            | Known::AccessKeys(_)
            | Known::Access(_)
            | Known::Pairings(_)
            | Known::Policy(_)
            | Known::Quotas(_)
            | Known::KeyUse(..)
            | Known::Audit(_)
            | Known::Archived(_)
            | Known::Holds(_)
            | Known::Plans(_)
            | Known::Archive(_) => {}
            Known::Table(record) => _ = tables.insert(record.id, record),
            Known::Partition(record) => add(record),
            Known::InlineTable(table) => {
                table
                    .partitions
                    .iter()
                    .filter_map(|one| one.to_record(table.id))
                    .for_each(&mut add);
                tables.insert(table.id, table.record());
            }
        }
    }
    let whole = |record: TableRecord| {
        let mut partitions = partitions.remove(&record.id)?;
        let all = |partitions: &Partitions| {
            partitions.some(0, partitions.len()).map(PartitionDescription::from).collect()
        };
        partitions.settle().then(|| record.with_partitions(all(&partitions)))
    };
    tables.into_values().filter_map(whole).collect()
}

/// Whether the system group's item with this key holds the record of a partition.
pub fn is_partition(key: &[u8]) -> bool {
    let name = KeyRef::validate(key).ok().map(|key| key.partition_key());
    name.is_some_and(|name| name.starts_with(PARTITIONS_KEY.as_bytes()))
}

/// The record and the settings in a table's item.
pub fn read_definition(item: &[u8]) -> Option<(TableRecord, TableSettings)> {
    let item = ItemRef::validate(item).ok()?;
    Some((TableRecord::from_item(item).ok()?, TableSettings::from_item(item).ok()?))
}

/// Encodes the system group's items for a table and for its partitions, as (key, item) pairs. If `former` has an
/// earlier definition of the table, the table keeps the capacity and the settings of that definition. `has_namesake`
/// returns whether another table has the same name.
pub fn items_of(
    table: &TableRecord,
    partitions: impl Iterator<Item = PartitionRecord>,
    former: Option<&(TableRecord, TableSettings)>,
    has_namesake: impl Fn() -> bool,
) -> Vec<(KeyBuf, Vec<u8>)> {
    let item = |record: PartitionRecord| {
        let mut key = KeyBuf::new();
        partition_key(&record, &mut key);
        (key, partition_item(&record))
    };
    let mut items: Vec<(KeyBuf, Vec<u8>)> = partitions.map(item).collect();
    let mut key = KeyBuf::new();
    match table.status {
        // A deleted table is stored under a reserved name (`retired_name`), because another table may have its original
        // name by now. The exception is the internal table that stores the decisions of transactions. Unless another
        // table already has its name, that table keeps the name until the idempotency tokens of its transactions have
        // expired.
        TableStatus::Deleting if table.name != HOME_TABLE || has_namesake() => {
            system_key(&retired_name(table.id.0), &mut key)
        }
        _ => system_key(&table.name, &mut key),
    }
    let kept = former.map(|(record, settings)| (record.capacity, settings.clone()));
    let (capacity, settings) = kept.unwrap_or_default();
    let item = settings.add_to(TableRecord { capacity, ..table.clone() }.to_item());
    items.push((key, item.to_bytes().expect("a record is a valid item")));
    items
}

/// Encodes the body of a shard's response to an order to create a table's partitions. If the order covered only some of
/// the partitions, `part` is the group of the first one. If the order covered the whole table, `part` is None, and the
/// body is empty.
pub fn part_bytes(part: Option<GroupId>) -> Vec<u8> {
    part.map_or_else(Vec::new, |group| group.0.to_le_bytes().to_vec())
}

/// Decodes [`part_bytes`]. None if the response refers to the whole table.
pub fn read_part(bytes: &[u8]) -> Option<GroupId> {
    bytes.try_into().ok().map(|bytes| GroupId(u64::from_le_bytes(bytes)))
}
