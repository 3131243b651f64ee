//! Table definitions in the archive, with which a new cluster finds and recreates a table.

use forebay_core::item::ItemRef;
use forebay_core::table::{TableRecord, TableSettings};
use futures_util::{StreamExt, stream};
use serde::{Deserialize, Serialize};

use crate::archive::Archive;
use crate::error::Error;
use crate::folders::ClusterFolder;
use crate::format::json::{from_hex, to_hex};
use crate::layout::{ClusterId, Folder, TableKey};
use crate::store::REQUESTS_MAX;

/// Everything about a table but its items and partitions. It is stored as the system group's item, in hexadecimal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Definition {
    /// Id, name, schema, hash seed and capacity.
    pub record: TableRecord,
    /// Tags, and whether it has opted out of the archive.
    pub settings: TableSettings,
}

impl Definition {
    /// Reads the system group's item.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Definition> {
        let item = ItemRef::validate(bytes).ok()?;
        let record = TableRecord::from_item(item).ok()?;
        Some(Definition { record, settings: TableSettings::from_item(item).ok()? })
    }

    /// That item.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.settings.add_to(self.record.to_item()).encode(&mut bytes);
        bytes
    }
}

impl From<Definition> for String {
    fn from(definition: Definition) -> String {
        to_hex(&definition.to_bytes())
    }
}

impl TryFrom<String> for Definition {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Definition, &'static str> {
        from_hex(&text).and_then(|it| Definition::from_bytes(&it)).ok_or("invalid table definition")
    }
}

/// A table in the archive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivedTable {
    /// Its cluster and id.
    pub key: TableKey,
    /// Its last known definition.
    pub definition: Definition,
    /// When its deletion was recorded.
    pub deleted_micros: Option<u64>,
}

impl ArchivedTable {
    /// A table that exists in `cluster`.
    #[must_use]
    pub fn new(cluster: ClusterId, definition: Definition) -> ArchivedTable {
        let key = TableKey { cluster, id: definition.record.id.0 };
        ArchivedTable { key, definition, deleted_micros: None }
    }

    /// The table's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.definition.record.name
    }
}

/// Definitions are small, and a cluster may have deleted thousands of tables.
const DEFINITIONS_AT_ONCE: usize = 64;

impl Archive {
    /// The clusters that have written to the archive.
    pub async fn clusters(&self) -> Result<Vec<ClusterId>, Error> {
        let listed = self.store.list("").await?;
        self.store
            .holding_objects("", listed.iter().filter_map(|entry| entry.name.parse().ok()))
            .await
    }

    pub(crate) async fn clusters_or(
        &self,
        only: Option<ClusterId>,
    ) -> Result<Vec<ClusterId>, Error> {
        match only {
            Some(cluster) => Ok(vec![cluster]),
            None => self.clusters().await,
        }
    }

    /// The tables of one cluster or of all, deleted ones too, by name and then by time of creation. A table without an
    /// intact definition is logged and left out.
    pub async fn tables(&self, cluster: Option<ClusterId>) -> Result<Vec<ArchivedTable>, Error> {
        self.tables_named(cluster, None).await
    }

    /// The same, but it need not read the tables that have another name.
    pub async fn tables_named(
        &self,
        cluster: Option<ClusterId>,
        name: Option<&str>,
    ) -> Result<Vec<ArchivedTable>, Error> {
        let mut tables = Vec::new();
        for cluster in self.clusters_or(cluster).await? {
            let keys = stream::iter(self.folder(cluster).table_keys_named(name).await?);
            let mut found = keys.map(|key| self.table(key)).buffered(REQUESTS_MAX);
            while let Some(table) = found.next().await {
                match table {
                    Ok(table) => tables.push(table),
                    Err(
                        error @ (Error::Store { .. } | Error::Newer { .. } | Error::Key { .. }),
                    ) => return Err(error),
                    Err(Error::UnknownTable(_)) => {}
                    Err(error) => tracing::warn!(%error, "skipping a table without a definition"),
                }
            }
        }
        tables.sort_by_key(|it| (it.name().to_owned(), it.definition.record.created_unix_millis));
        Ok(tables)
    }

    /// The table's newest definition.
    pub async fn table(&self, key: TableKey) -> Result<ArchivedTable, Error> {
        self.store
            .newest(&key.folder(Folder::Definitions))
            .await?
            .ok_or(Error::UnknownTable(key.id))
    }

    /// Like [`Archive::table`], but None for a folder without a definition and without data. A directory lists a table
    /// while its first definition is being written, and retention can leave markers behind.
    pub async fn table_unless_empty(&self, key: TableKey) -> Result<Option<ArchivedTable>, Error> {
        match self.table(key).await {
            Err(Error::UnknownTable(_)) => {}
            table => return table.map(Some),
        }
        for folder in
            [Folder::Log, Folder::Snapshots, Folder::Chunks, Folder::Indexes, Folder::Verifications]
        {
            if self.store.holds_object(&key.folder(folder)).await? {
                // The definition is stored before any data, so it has arrived by now, or is lost.
                return self.table(key).await.map(Some);
            }
        }
        Ok(None)
    }

    /// [`Archive::table_unless_empty`] for each key, in order, up to the first failure of the object store.
    pub async fn tables_unless_empty(
        &self,
        keys: impl IntoIterator<Item = TableKey>,
    ) -> Vec<Result<Option<ArchivedTable>, Error>> {
        let (mut tables, mut has_failed) = (Vec::new(), false);
        let mut found = stream::iter(keys)
            .map(|key| self.table_unless_empty(key))
            .buffered(DEFINITIONS_AT_ONCE);
        while !has_failed && let Some(table) = found.next().await {
            has_failed = matches!(table, Err(Error::Store { .. }));
            tables.push(table);
        }
        tables
    }

    /// Records that the table was deleted. Maintenance does so too, within its interval.
    pub async fn mark_deleted(&self, key: TableKey) -> Result<(), Error> {
        let table = self.table(key).await?;
        if table.deleted_micros.is_some() {
            return Ok(());
        }
        let deleted_micros = Some(self.runtime().now_micros());
        self.put_table(&ArchivedTable { deleted_micros, ..table }).await
    }

    /// Stores a new version of the table's definition.
    pub async fn put_table(&self, table: &ArchivedTable) -> Result<(), Error> {
        self.store.put_version(&table.key.folder(Folder::Definitions), table).await
    }
}

impl ClusterFolder<'_> {
    /// The keys of a cluster's tables, including any whose definition is lost.
    pub async fn table_keys(self) -> Result<Vec<TableKey>, Error> {
        let entries = self.store.list(&self.path("tables")).await?;
        let ids = entries.iter().filter_map(|entry| u64::from_str_radix(&entry.name, 16).ok());
        Ok(ids.map(|id| TableKey { cluster: self.cluster, id }).collect())
    }
}
