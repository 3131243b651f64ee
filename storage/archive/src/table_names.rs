//! Finds a table's folders by its name, without reading the other tables' definitions.
//!
//! An entry only rules a folder out. A folder without one may have any name, so lost entries cost only time.
//!
//! The paths have a hash of each table's name, which is not encrypted. The cluster rebuilds the entries from the other
//! objects.

use std::collections::BTreeSet;

use futures_util::{StreamExt, TryStreamExt, stream};

use crate::error::Error;
use crate::folders::ClusterFolder;
use crate::layout::{TableKey, name_hash};
use crate::store::REQUESTS_MAX;

const FOLDER: &str = "table-names";

fn entry(id: u64, name: &str) -> String {
    format!("{id:016x}.{}", name_hash(name))
}

fn id_of(entry: &str) -> Option<u64> {
    u64::from_str_radix(entry.split_once('.')?.0, 16).ok()
}

impl ClusterFolder<'_> {
    async fn name_entries(self) -> Result<BTreeSet<String>, Error> {
        Ok(self.store.list(&self.path(FOLDER)).await?.into_iter().map(|it| it.name).collect())
    }

    /// The ids of the tables that are known to have another name. Without a name, there are none.
    pub async fn tables_not_named(self, name: Option<&str>) -> Result<BTreeSet<u64>, Error> {
        let Some(name) = name else { return Ok(BTreeSet::new()) };
        let entries = self.name_entries().await?;
        Ok(entries
            .iter()
            .filter_map(|it| id_of(it))
            .filter(|id| !entries.contains(&entry(*id, name)))
            .collect())
    }

    /// The keys of the tables that may have this name.
    pub(crate) async fn table_keys_named(self, name: Option<&str>) -> Result<Vec<TableKey>, Error> {
        let (mut keys, others) = (self.table_keys().await?, self.tables_not_named(name).await?);
        keys.retain(|key| !others.contains(&key.id));
        Ok(keys)
    }

    /// Stores an entry for each of these ids and names, and deletes all others.
    pub async fn update_table_names(self, tables: &[(u64, String)]) -> Result<(), Error> {
        let wanted = BTreeSet::from_iter(tables.iter().map(|(id, name)| entry(*id, name)));
        let (stored, path) =
            (self.name_entries().await?, |it: &String| self.path(&format!("{FOLDER}/{it}")));
        let puts = stream::iter(wanted.difference(&stored).map(path))
            .map(async |path| self.store.put(&path, &[]).await.map(drop));
        puts.buffered(REQUESTS_MAX).try_collect::<()>().await?;
        self.store.delete_all(stored.difference(&wanted).map(path).collect()).await
    }
}
