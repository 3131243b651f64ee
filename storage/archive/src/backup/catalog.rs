//! Finds a table's backups without reading other tables' manifests.
//!
//! ```text
//!   a new backup:  store its manifest ─► store its entry
//!   maintenance:   list the entries ─► list the manifests ─► add and delete entries ─► store `whole`
//! ```
//!
//! Entries sort by table and then by time, so one request lists a page of a table's backups. Until `whole` exists, a
//! reader also takes every backup that has no entry. An entry only selects a manifest to read. No deletion relies on it
//! (**Rule (deletion intent)**).

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, TryStreamExt, stream};

use super::{BEGUN, Backup, Backups, path, states_of};
use crate::error::Error;
use crate::layout::name_hash;
use crate::transfers::TRANSFERS_MAX;

/// It sorts after all entries, so a copy in key order brings it last.
const WHOLE: &str = "whole";
/// It sorts after whatever follows an id in an object's name.
const AFTER_ID: char = '_';
/// The most manifests, and the most entries, that one backup has.
const OBJECTS_MAX: usize = 3;

/// Which backups a reader wants. The default selects all.
#[derive(Clone, Copy, Debug, Default)]
pub struct BackupFilter<'a> {
    /// Those of the tables of this name.
    pub table: Option<&'a str>,
    /// Of those tables, only the one with this id.
    pub table_id: Option<u64>,
    /// Those with a greater id.
    pub after: &'a str,
    /// Only the first so many.
    pub limit: Option<usize>,
    /// Also find those that were put back since the catalog's last update. That lists all backups.
    pub is_thorough: bool,
}

/// What the name of an entry says.
struct Entry<'a> {
    hash: &'a str,
    id: &'a str,
    table: u64,
    stored_bytes: Option<u64>,
}

fn parse(name: &str) -> Option<Entry<'_>> {
    let mut parts = name.split('.');
    let (hash, id, table) =
        (parts.next()?, parts.next()?, u64::from_str_radix(parts.next()?, 16).ok()?);
    Some(Entry { hash, id, table, stored_bytes: parts.next().and_then(|it| it.parse().ok()) })
}

impl Backup {
    /// A complete backup has a second entry, with its size. A listing could miss an entry that replaces another.
    pub(super) fn entry_path(&self, stored_bytes: Option<u64>) -> String {
        let (key, hash) = (self.table.key, name_hash(self.table.name()));
        let size = stored_bytes.map_or(String::new(), |it| format!(".{it}"));
        format!("{}/catalog/{hash}.{}.{:016x}{size}", key.cluster, self.id, key.id)
    }
}

impl Backups<'_> {
    fn catalog_path(self, name: &str) -> String {
        format!("{}/catalog/{name}", self.cluster)
    }

    async fn entries(
        self,
        prefix: &str,
        after: &str,
        count_min: usize,
    ) -> Result<Vec<String>, Error> {
        self.store
            .list_range(&format!("{}/catalog", self.cluster), (prefix, after), count_min)
            .await
    }

    /// The ids that have no entry, because their manifests are unreadable. None if others may have none either.
    async fn uncatalogued(self) -> Result<Option<Vec<String>>, Error> {
        match self.store.find(&self.catalog_path(WHOLE)).await {
            Err(error) if !error.is_transient() => Ok(None),
            found => found,
        }
    }

    /// The ids of the backups that may pass the filter, oldest first. Only a manifest tells for certain.
    pub async fn candidates(self, filter: BackupFilter<'_>) -> Result<Vec<String>, Error> {
        let (after, limit) =
            (format!("{}{AFTER_ID}", filter.after), filter.limit.unwrap_or(usize::MAX));
        let after = if filter.after.is_empty() { "" } else { &after };
        let mut count_min = limit.saturating_mul(OBJECTS_MAX);
        loop {
            let (mut ids, listed) = self.list_candidates(filter, after, count_min).await?;
            ids.retain(|id| **id > *after);
            if ids.len() >= limit || listed < count_min {
                return Ok(ids.into_iter().take(limit).collect());
            }
            // Other objects have filled the page.
            count_min = usize::MAX;
        }
    }

    /// Also returns how many names a listing had that may have ended early.
    async fn list_candidates(
        self,
        filter: BackupFilter<'_>,
        after: &str,
        count_min: usize,
    ) -> Result<(BTreeSet<String>, usize), Error> {
        let Some(hash) = filter.table.map(name_hash) else {
            let names = self
                .store
                .list_range(&format!("{}/backups", self.cluster), ("", after), count_min)
                .await?;
            return Ok((states_of(&names).into_keys().collect(), names.len()));
        };
        let is_wanted =
            |it: &Entry<'_>| it.hash == hash && filter.table_id.is_none_or(|id| id == it.table);
        if !filter.is_thorough
            && let Some(unknown) = self.uncatalogued().await?
        {
            let names = self.entries(&hash, &format!("{hash}.{after}"), count_min).await?;
            let wanted = names.iter().filter_map(|it| parse(it)).filter(is_wanted);
            return Ok((wanted.map(|it| it.id.to_owned()).chain(unknown).collect(), names.len()));
        }
        let (names, mut ids) = (self.entries("", "", usize::MAX).await?, self.states().await?);
        for other in names.iter().filter_map(|it| parse(it)).filter(|it| !is_wanted(it)) {
            ids.remove(other.id);
        }
        Ok((ids.into_keys().collect(), 0))
    }

    /// The stored size of the complete backups, by table id: of the tables of one name, or of all.
    pub async fn stored_bytes(self, table: Option<&str>) -> Result<BTreeMap<u64, u64>, Error> {
        let mut ids = BTreeSet::from_iter(
            self.candidates(BackupFilter { table, ..BackupFilter::default() }).await?,
        );
        let names = self.entries(&table.map(name_hash).unwrap_or_default(), "", usize::MAX).await?;
        let mut sums = BTreeMap::new();
        for entry in names.iter().filter_map(|it| parse(it)) {
            if let Some(bytes) = entry.stored_bytes.filter(|_| ids.remove(entry.id)) {
                *sums.entry(entry.table).or_default() += bytes;
            }
        }
        let rest =
            self.read_manifests(ids.into_iter().collect()).await?.into_iter().flat_map(|it| it.1);
        for backup in rest.filter(|it| table.is_none_or(|name| name == it.table.name())) {
            *sums.entry(backup.table.key.id).or_default() += backup.stored_bytes().unwrap_or(0);
        }
        Ok(sums)
    }

    /// Brings the entries in line with the manifests, and returns the number of backups.
    pub async fn update_catalog(self) -> Result<usize, Error> {
        let (names, states) = (self.entries("", "", usize::MAX).await?, self.states().await?);
        // An entry with a size sorts last, and so counts.
        let entered =
            names.iter().filter_map(|it| parse(it)).map(|it| (it.id, it.stored_bytes.is_some()));
        let has_size = BTreeMap::from_iter(entered);
        let due =
            states.iter().filter(|(id, is_complete)| has_size.get(id.as_str()) < Some(is_complete));
        let enter = async |id: String| {
            let has_entry = has_size.contains_key(id.as_str());
            Ok::<_, Error>((!self.enter(&id, has_entry).await?).then_some(id))
        };
        let unknown: Vec<_> = stream::iter(due.map(|it| it.0.clone()))
            .map(&enter)
            .buffered(TRANSFERS_MAX)
            .try_collect()
            .await?;
        let stale =
            names.iter().filter(|it| parse(it).is_some_and(|it| !states.contains_key(it.id)));
        self.store.delete_all(stale.map(|it| self.catalog_path(it)).collect()).await?;
        let unknown = Vec::from_iter(unknown.into_iter().flatten());
        if !states.is_empty() {
            if self.uncatalogued().await?.as_ref() != Some(&unknown) {
                self.store.put_shared(&self.catalog_path(WHOLE), &unknown).await?;
            }
        } else if names.iter().any(|it| it == WHOLE) {
            self.store.delete(&self.catalog_path(WHOLE)).await?;
        }
        Ok(states.len())
    }

    /// Returns whether the backup has an entry afterwards.
    async fn enter(self, id: &str, has_entry: bool) -> Result<bool, Error> {
        let mut read = self.archive.backup(Some(self.cluster), id).await;
        if read.is_err() && !has_entry {
            read = self.store.get_json(&path(self.cluster, id, BEGUN)).await.or(read);
        }
        match read {
            Ok(backup) => {
                self.store.put(&backup.entry_path(backup.stored_bytes()), &[]).await.map(|_| true)
            }
            Err(error) if error.is_transient() => Err(error),
            Err(_) => Ok(has_entry),
        }
    }
}
