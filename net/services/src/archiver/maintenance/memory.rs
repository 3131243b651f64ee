//! Has the system group remember which times each table has had.
//!
//! Later records and heartbeats reveal any hole in a table's history. The loss of its beginning, or of everything,
//! leaves no trace in the archive itself, so the cluster remembers the earliest time. Nothing follows the records of a
//! deleted or excluded table, so there it also remembers the latest.

use std::collections::{BTreeMap, BTreeSet};

use forebay_archive::{
    ArchivedTable, Error, Heartbeats, Remembered, Runtime, TableKey, TableStatus, micros,
};
use forebay_core::archive::ArchiveCommand;
use forebay_core::ids::TableId;
use forebay_core::message::SurveyScope;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};

use super::{Known, Maintenance};
use crate::archiver::marks::list;

/// Tables that are read at once. Each has several segments in memory.
const READS_MAX: usize = 4;

impl Maintenance {
    /// Reads the tables' folders, and compares them with what the cluster remembers.
    pub(super) async fn read_tables(
        &self,
        mut ids: BTreeSet<u64>,
        heartbeats: &Heartbeats,
    ) -> Result<(), Error> {
        let remembered = self.cluster.remember(BTreeMap::new()).await.ok();
        let unknown = remembered
            .iter()
            .flat_map(Remembered::tables)
            .map(|it| it.0)
            .filter(|id| !self.known.borrow().contains_key(id));
        ids.extend(unknown);
        let archive = self.archive.clone().remembering(remembered.clone().unwrap_or_default());
        let read = async |id| {
            (
                id,
                self.index(&archive, TableKey { cluster: self.cluster.id(), id }, heartbeats).await,
            )
        };
        let results: Vec<_> =
            stream::iter(ids.clone()).map(read).buffer_unordered(READS_MAX).collect().await;
        let (mut result, mut changes) = (Ok(()), BTreeMap::new());
        for (id, indexed) in results {
            match self.known.borrow().get(&id) {
                _ if indexed.is_err() => _ = self.outdated.borrow_mut().insert(id),
                Some(it) if self.is_leaving(&it.table) => {
                    changes.extend(Remembered::changes(id, None, None))
                }
                // Any loss is a finding in the archive by now.
                Some(Known { status, view, .. }) => {
                    let has_ended = status.deleted_micros.is_some() || status.archive_disabled;
                    if let Some(first) = view.logged.earliest_micros() {
                        let last = view.logged.latest_micros().filter(|_| has_ended);
                        changes.extend(Remembered::changes(id, Some(first), last));
                    }
                }
                None => {}
            }
            result = result.and(indexed);
        }
        let Some(mut remembered) = remembered else { return result };
        changes.retain(|id, micros| remembered.0.get(id) != micros.as_ref());
        if !changes.is_empty() {
            match self.cluster.remember(changes).await {
                Ok(changed) => remembered = changed,
                Err(_) => self.outdated.borrow_mut().extend(ids),
            }
        }
        let vanished = remembered.tables().filter(|(id, _)| {
            !self.known.borrow().contains_key(id) && !self.outdated.borrow().contains(id)
        });
        self.vanished.replace(vanished.collect());
        result
    }

    /// Stores the definition of a table whose folder has vanished, if the table still exists.
    pub(super) async fn redefine(&self, key: TableKey) -> Result<Option<ArchivedTable>, Error> {
        if !self.vanished.borrow().contains_key(&key.id) {
            return Ok(None);
        }
        let survey = |shard| list(&self.cluster, &*self.time, shard, SurveyScope::Table(key.id));
        let listed = join_all(self.cluster.shards().into_iter().map(survey)).await;
        let mut feeds = listed.into_iter().flatten().flat_map(|it| it.partitions);
        let Some(feed) = feeds.find(|it| it.table == key.id) else { return Ok(None) };
        let Ok(Some(definition)) = self.cluster.table(&feed.table_name, TableId(key.id)).await
        else {
            return Ok(None);
        };
        let table = ArchivedTable::new(key.cluster, definition);
        self.archive.put_table(&table).await.map(|()| Some(table))
    }

    /// Between two rounds, so that a new table is remembered soon.
    pub(super) async fn read_new_tables(&self) -> Result<(), Error> {
        if !self
            .cluster
            .ask(ArchiveCommand::Describe)
            .await
            .is_ok_and(|it| it.generation != self.generation.get())
        {
            return Ok(());
        }
        let keys = self.archive.folder(self.cluster.id()).table_keys().await?;
        let is_copying = |it: &TableStatus| {
            it.windows.is_empty() && !it.archive_disabled && it.deleted_micros.is_none()
        };
        let is_new = |id: &u64| self.known.borrow().get(id).is_none_or(|it| is_copying(&it.status));
        let ids = BTreeSet::from_iter(keys.iter().map(|it| it.id).filter(is_new));
        if ids.is_empty() {
            return Ok(());
        }
        self.read_tables(ids, &*self.archive.heartbeats(self.cluster.id(), 0).await?).await
    }

    /// Whether retention will soon delete the table's entire folder. The cluster must forget it first.
    pub(super) fn is_leaving(&self, table: &ArchivedTable) -> bool {
        let kept_micros = micros(self.options.retention_of(table)) / 8 * 7;
        table
            .deleted_micros
            .is_some_and(|it| it.saturating_add(kept_micros) <= self.time.now_micros())
    }
}
