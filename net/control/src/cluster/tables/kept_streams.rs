//! Keeps a deleted table's streams readable until their retention ends.
//!
//! ```text
//!   DELETING ─► partitions closed to clients ─► stream table renamed ─► the table's name is free
//!                                                                    └─► last changes delivered ─► partitions dropped
//! ```
//!
//! The stream table gets a name that no successor needs, and a [`DeletedBase`]. The coordinator then gives the closed
//! partitions a last configuration without a stream, which ends their shards.
//!
//! **Rule (kept streams).** A kept stream ends with the last write to its table, or is dropped as a whole. So no consumer
//! misses a record unknowingly. Only a forced recovery can lose its last records, as it can any stream's.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use forebay_core::derived::{stream, stream_table_name};
use forebay_core::ids::TableId;
use forebay_core::table::{
    DeletedBase, FeatureState, Progress, Stream, TableRecord, TableSettings, TableStatus,
};
use forebay_core::time::Nanos;
use forebay_core::version::ClusterVersion;

use crate::cluster::archive::protocol::retired_name;
use crate::cluster::archive::retired;
use crate::cluster::tables::catalog::Table;
use crate::cluster::{Catalog, Chosen, SystemState};

/// The stream tables that have outlived their base tables.
#[derive(Debug, Default)]
pub struct KeptStreams {
    /// By the base table's name, and then the newest first.
    by_name: BTreeMap<(String, Reverse<String>), TableId>,
    /// By the time at which the last record has expired, in microseconds since 1970.
    by_expiry: BTreeSet<(u64, TableId)>,
}

fn expires_micros(base: &DeletedBase, settings: &TableSettings) -> u64 {
    base.revision + stream::stored_micros(settings.stream_retention_micros())
}

impl KeptStreams {
    pub(crate) fn insert(&mut self, id: TableId, settings: &TableSettings) {
        if let Some(base) = &settings.deleted_base {
            self.by_name.insert((base.name.clone(), Reverse(base.first_label())), id);
            self.by_expiry.insert((expires_micros(base, settings), id));
        }
    }

    pub(crate) fn remove(&mut self, id: TableId, settings: &TableSettings) {
        if let Some(base) = &settings.deleted_base {
            self.by_name.remove(&(base.name.clone(), Reverse(base.first_label())));
            self.by_expiry.remove(&(expires_micros(base, settings), id));
        }
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = TableId> {
        self.by_name.values().copied()
    }

    /// The stream table that a [`DeletedBase::lookup_name`] stands for.
    pub fn find(&self, catalog: &Catalog, table: &str, label: &str) -> Option<TableId> {
        let from = (table.to_owned(), Reverse(label.to_owned()));
        self.by_name.range(from..).map(|(_, id)| *id).find(|id| catalog.is_usable(*id))
    }
}

impl Catalog {
    /// The active stream table of the table `id`, under its old or its new name.
    fn stream_table_of(&self, id: TableId) -> Option<&Table> {
        let names =
            [DeletedBase::stream_table_name(id.0), stream_table_name(&self.table(id)?.name)];
        let mut found = names.iter().filter_map(|name| self.get(self.named(name)?.id));
        found.find(|it| {
            it.record.status == TableStatus::Active
                && it.settings.derived.as_ref().is_some_and(|derived| derived.table == id.0)
        })
    }

    /// The stream table that still lacks the last changes of the deleted table `id`.
    pub(crate) fn incomplete_stream(&self, id: TableId) -> Option<&Table> {
        // A restored table has its source's history.
        let base = self.get(id).filter(|it| it.record.status == TableStatus::Deleting)?;
        let history = base.settings.history;
        let table =
            self.stream_table_of(id).filter(|_| history.keeps_stream && !history.is_drained);
        table.filter(|it| {
            it.settings.deleted_base.as_ref().map_or(!self.is_retired(id), |base| !base.is_complete)
        })
    }

    /// What the coordinator gets for a deleted table while its last changes are delivered: a table without features,
    /// whose name leads to the renamed stream table.
    pub fn draining_definition(&self, id: TableId) -> Option<(TableRecord, TableSettings)> {
        let Table { record, settings, .. } = self.get(id).filter(|_| self.is_retired(id))?;
        let base = self.incomplete_stream(id)?.settings.deleted_base.as_ref()?;
        let feature_state = FeatureState {
            revision: base.revision,
            indexes: BTreeMap::new(),
            streams: base.streams.clone(),
            ..settings.feature_state.clone()
        };
        let extended = settings.extended.clone();
        Some((
            TableRecord { name: retired_name(id.0), ..record.clone() },
            TableSettings { feature_state, extended, ..TableSettings::default() },
        ))
    }
}

/// Whether the streams of the table `id` would outlive its deletion.
pub(crate) fn can_keep(state: &SystemState, id: TableId) -> bool {
    let has_streams = |it: &TableSettings| !it.feature_state.streams.is_empty();
    state.context.version() >= ClusterVersion::V18
        && state.catalog.is_usable(id)
        && !state.catalog.is_closed(id)
        && state.catalog.settings(id).is_some_and(has_streams)
        && state.catalog.stream_table_of(id).is_some()
}

/// Renames the stream table of the deleted table `id`, which no client can write to any more.
pub(crate) fn keep(state: &mut SystemState, id: TableId, now: Nanos) {
    let kept = state.catalog.incomplete_stream(id).filter(|it| it.settings.deleted_base.is_none());
    let Some(kept) = kept.map(|it| it.record.id) else { return };
    let mut table = state.catalog.remove(kept).expect("it was just found");
    let Table { record, settings, .. } = state.catalog.get(id).expect("it has a stream table");
    let features = &settings.feature_state;
    let revision = (state.context.unix_millis(now) * 1_000).max(features.revision + 1_000);
    let disable = |it: &Stream| Stream { disabled: it.disabled.or(Some(revision)), ..*it };
    table.settings.deleted_base = Some(Box::new(DeletedBase {
        name: record.name.clone(),
        schema: record.schema.clone(),
        streams: features.streams.iter().map(disable).collect(),
        revision,
        is_complete: false,
    }));
    table.settings.revision += 1;
    table.settings.tags.clone_from(&settings.tags);
    table.settings.extended.get_or_insert_default().stream_retention_seconds =
        Some(settings.stream_retention_micros() / 1_000_000);
    let old_name = std::mem::replace(&mut table.record.name, DeletedBase::stream_table_name(id.0));
    tracing::info!(
        "the stream of the deleted table {} stays readable; to free its space now, delete the table {}",
        record.name,
        table.record.name
    );
    let record = table.record.clone();
    state.kept_streams.insert(kept, &table.settings);
    state.catalog.insert(table);
    state.write_table(&record, None);
    state.context.free_name(kept, &old_name, Chosen::Retired(kept));
}

/// Handles the coordinator's report on a kept stream table, or on its deleted base table. False for any other table.
pub(crate) fn report(state: &mut SystemState, id: TableId, progress: &Progress) -> bool {
    let kept = state.catalog.incomplete_stream(id).map_or(id, |it| it.record.id);
    let Ok(table) = state.changeable(kept) else { return false };
    let Some(base) = &mut table.settings.deleted_base else { return false };
    if progress.is_stream_full {
        tracing::warn!(
            "a disk is full: deleting the stream of the deleted table {} early",
            base.name
        );
        state.delete(kept);
    } else if kept != id && progress.applied >= base.revision {
        base.is_complete = true;
        table.settings.revision += 1;
        let record = table.record.clone();
        state.write_table(&record, None);
    }
    retired::drop_if_unneeded(state, id);
    true
}

/// Drops the streams of the deleted table `id` if they lack its last changes.
pub(crate) fn abandon(state: &mut SystemState, id: TableId, reason: &str) {
    let Some(kept) = state.catalog.incomplete_stream(id).map(|it| it.record.id) else { return };
    let name = &state.catalog.table(id).expect("it has a stream table").name;
    tracing::warn!("deleting the stream of the deleted table {name} early, because {reason}");
    state.delete(kept);
}

/// Deletes a kept stream table whose records have all expired. `expiry_micros` gives the time by which data
/// expires, if that is known.
#[inline]
pub fn expire(state: &mut SystemState, expiry_micros: impl FnOnce() -> Option<u64>) {
    if let Some(&(at, id)) = state.kept_streams.by_expiry.first()
        && Some(at) <= expiry_micros()
        && state.may_work()
    {
        state.kept_streams.by_expiry.pop_first();
        if state.catalog.is_usable(id) {
            state.delete(id);
        }
    }
}

/// Drops a kept stream that lacks records after a recovery of the table `id`: the stream's deleted base table, or the
/// stream table itself if a range of it `is_emptied`. A survivor's records stay, as those of a live table's stream do.
pub(crate) fn discard_after_loss(state: &mut SystemState, id: TableId, is_emptied: bool) {
    abandon(state, id, "a recovery has lost its last changes");
    let base = state.catalog.settings(id).and_then(|it| it.deleted_base.as_ref());
    if let Some(base) = base.filter(|_| is_emptied && state.catalog.is_usable(id)) {
        tracing::warn!(
            "deleting the stream of the deleted table {}, which has lost records",
            base.name
        );
        state.delete(id);
    }
}
