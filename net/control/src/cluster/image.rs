//! The catalog of tables and partitions as plain data structures. A recovery (`forebay admin recover`) reads and
//! repairs the catalog in this form while the system group is not serving.

use std::collections::BTreeMap;

use forebay_core::admission::{Quota, QuotaId};
use forebay_core::archive::{ClusterArchive, retired_name};
use forebay_core::ids::TableId;
use forebay_core::key::{KeyBuf, KeyRef};
use forebay_core::liveness::Peer;
use forebay_core::paxos::{Az, MemberId};
use forebay_core::routing::PartitionRecord;
use forebay_core::table::{TableRecord, TableSettings};

use super::items::{
    self, ACCESS_KEYS_KEY, ARCHIVE_KEY, Known, QUOTAS_KEY, REGIONS_KEY, RIGHTS_KEY,
};
use crate::audit::Record;
use crate::rights::Policy;

/// A placeholder voter that does not exist, as (member id, shard, zone). `forebay admin recover` creates each new group
/// with one real member and this placeholder. The group thus has no quorum until the recovery has filled it with data
/// and lets it serve. The values cannot collide with a real member's: real member ids are odd, and no cluster has
/// enough nodes for this shard to exist.
pub const PHANTOM: (MemberId, Peer, Az) = (MemberId(2), Peer(1 << 20), Az(u16::MAX));

/// The decoded item of a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableImage {
    /// The table's name, key schema and status.
    pub record: TableRecord,
    /// The table's settings, which are stored in the same item.
    pub settings: TableSettings,
    /// Whether the table is deleted, and has given up its name.
    pub is_retired: bool,
}

impl TableImage {
    /// Decodes a table's item from the system group, or an encoded table description. None if the bytes are malformed.
    /// `is_retired` is always false in the result.
    #[must_use]
    pub fn from_bytes(item: &[u8]) -> Option<TableImage> {
        let (record, settings) = items::read_definition(item)?;
        Some(TableImage { record, settings, is_retired: false })
    }

    /// Encodes the item.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        self.settings.add_to(self.record.to_item()).to_bytes().expect("settings are bounded")
    }
}

/// The catalog that a recovery works on. It holds the decoded items of the system group that a recovery can also
/// rebuild from other nodes' data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CatalogImage {
    /// The tables, by id.
    pub tables: BTreeMap<TableId, TableImage>,
    /// Each table's partitions, whose ranges may overlap.
    pub partitions: BTreeMap<TableId, Vec<PartitionRecord>>,
    /// The archive's stored settings and state. None if the cluster has never had an archive.
    pub archive: Option<ClusterArchive>,
    /// The access rights that are granted to the holders of TLS certificates.
    pub policy: Policy,
    /// The operator's quotas.
    pub quotas: Vec<(QuotaId, Quota)>,
}

impl CatalogImage {
    /// Whether the system group's item with this key may contain secrets, so that only nodes may read it.
    pub fn is_secret(key: &[u8]) -> bool {
        let name = KeyRef::trusted(key).partition_key();
        [ACCESS_KEYS_KEY, items::ACCESS_KEY, REGIONS_KEY].iter().any(|it| it.as_bytes() == name)
    }

    /// The keys of the system group's items `/keys` and `/regions`, which contain secrets. The first holds access keys.
    /// The second holds the *pairings*, which say how to connect to other regions. The items under `/access` can
    /// contain secrets too, but are not returned, because they have no fixed keys.
    pub fn secret_keys() -> [KeyBuf; 2] {
        [ACCESS_KEYS_KEY, REGIONS_KEY].map(|name| {
            let mut key = KeyBuf::new();
            items::system_key(name, &mut key);
            key
        })
    }

    /// The key of the system group's item that stores the entry `name` of the *access list*. That list holds the access
    /// keys, roles, policies and OIDC issuers. The keys of all entries lie between the keys for the names "" and "~".
    pub fn access_key(name: &str) -> KeyBuf {
        items::access_key(name)
    }

    /// Encodes an audit record for the system group, as (key, item). None if the item would exceed the size limit of
    /// items.
    #[must_use]
    pub fn audit_row(record: &Record) -> Option<(Vec<u8>, Vec<u8>)> {
        let key = items::audit_key(record.log(), record.sequence);
        Some((key.as_bytes().to_vec(), items::json_item(items::AUDIT_KEY, record)?))
    }

    /// Adds an item of the system group to the image. Kinds of items that the image does not hold are ignored. None if
    /// this release cannot decode the item.
    pub fn load(&mut self, key: &[u8], item: &[u8]) -> Option<()> {
        match items::read(key, item)? {
            Known::Table(_) => self.load_table(key, item)?,
            Known::InlineTable(table) => {
                let records = table.partitions.iter().filter_map(|it| it.to_record(table.id));
                self.partitions.entry(table.id).or_default().extend(records);
                self.load_table(key, item)?;
            }
            Known::Partition(it) => self.partitions.entry(it.table).or_default().push(it),
            Known::Archive(archive) => self.archive = Some(archive),
            Known::Policy(policy) => self.policy = policy,
            Known::Quotas(quotas) => self.quotas = quotas,
            _ => {}
        }
        Some(())
    }

    fn load_table(&mut self, key: &[u8], item: &[u8]) -> Option<()> {
        let mut table = TableImage::from_bytes(item)?;
        table.is_retired =
            KeyRef::validate(key).ok()?.partition_key() != table.record.name.as_bytes();
        self.tables.insert(table.record.id, table);
        Some(())
    }

    /// Encodes the image as items of the system group. The result maps each item's key to its bytes.
    #[must_use]
    pub fn rows(&self) -> BTreeMap<Vec<u8>, Vec<u8>> {
        let (mut rows, mut key) = (BTreeMap::new(), KeyBuf::new());
        for record in self.partitions.values().flatten() {
            items::partition_key(record, &mut key);
            rows.insert(key.as_bytes().to_vec(), items::partition_item(record));
        }
        let mut add = |name: &str, item: Option<Vec<u8>>| {
            items::system_key(name, &mut key);
            rows.extend(item.map(|item| (key.as_bytes().to_vec(), item)));
        };
        for (id, table) in &self.tables {
            let name = if table.is_retired { &retired_name(id.0) } else { &table.record.name };
            add(name, Some(table.to_bytes()));
        }
        add(ARCHIVE_KEY, self.archive.as_ref().and_then(items::archive_item));
        add(
            RIGHTS_KEY,
            items::json_item(RIGHTS_KEY, &self.policy).filter(|_| self.policy.revision > 0),
        );
        add(
            QUOTAS_KEY,
            items::json_item(QUOTAS_KEY, &self.quotas).filter(|_| !self.quotas.is_empty()),
        );
        rows
    }
}
