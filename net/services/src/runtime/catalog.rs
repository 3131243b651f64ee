//! The tables that have or had features, as the coordinator last read them from the system group.

use std::collections::BTreeMap;
use std::rc::Rc;

use forebay_core::changes::{BaseConfig, IndexTarget, Limits};
use forebay_core::item::ItemRef;
use forebay_core::table::{TableRecord, TableSettings};

/// A table in the catalog.
#[derive(Clone)]
pub(crate) struct Table {
    pub(crate) record: TableRecord,
    pub(crate) settings: TableSettings,
}

#[derive(Clone, Default)]
pub(crate) struct Catalog {
    /// By name.
    pub(crate) tables: BTreeMap<String, Rc<Table>>,
    by_id: BTreeMap<u64, Rc<Table>>,
    /// By id: those that are or were global.
    global: BTreeMap<u64, Rc<Table>>,
}

impl Catalog {
    pub(crate) fn bases(&self) -> impl Iterator<Item = &Table> {
        self.tables.values().map(|it| &**it).filter(|table| table.settings.derived.is_none())
    }

    /// The tables that are or were global.
    pub(crate) fn global(&self) -> impl Iterator<Item = &Table> {
        self.global.values().map(|it| &**it)
    }

    pub(crate) fn get(&self, id: u64) -> Option<&Rc<Table>> {
        self.by_id.get(&id)
    }

    /// The id of a derived table's base table. A base table has its own, and so has a stream table that is all that is
    /// left of one.
    pub(crate) fn base_of(&self, id: u64) -> Option<u64> {
        let table = self.get(id)?;
        let derived = table.settings.derived.as_ref().filter(|_| !table.is_kept_stream());
        Some(derived.map_or(id, |it| it.table))
    }

    /// Replaces or removes a table. Its namesake may come first.
    pub(crate) fn set(&mut self, id: u64, table: Option<Table>) {
        if let Some(old) = self.by_id.remove(&id)
            && self.tables.get(&old.record.name).is_some_and(|it| Rc::ptr_eq(it, &old))
        {
            self.tables.remove(&old.record.name);
        }
        self.global.remove(&id);
        let Some(table) = table.map(Rc::new) else { return };
        if table.settings.feature_state.replicas.is_some() {
            self.global.insert(id, Rc::clone(&table));
        }
        self.tables.insert(table.record.name.clone(), Rc::clone(&table));
        self.by_id.insert(id, table);
    }

    /// What the table's partitions should log; None until all its derived tables exist.
    pub(crate) fn config(
        &self,
        Table { record, settings }: &Table,
        limits: Limits,
    ) -> Option<BaseConfig> {
        let state = &settings.feature_state;
        let mut config = BaseConfig {
            revision: state.revision,
            schema: record.schema.clone(),
            hash_seed: record.hash_seed,
            indexes: Vec::new(),
            ttl_attribute: settings.features.ttl_attribute.clone(),
            stream: state.stream(),
            stream_table: None,
            limits,
            regions: state.replicas.as_ref().map(|it| it.regions.clone()),
        };
        for (name, wanted) in state.derived_tables(record.id.0, &record.name, &settings.features) {
            let found = self.tables.get(&name)?;
            found
                .settings
                .derived
                .as_ref()
                .filter(|it| (it.table, it.created) == (wanted.table, wanted.created))?;
            let table = found.record.id.0;
            match wanted.index {
                Some(index) => {
                    let backfill = state.indexes.get(&index.name)?.backfill;
                    config.indexes.push(IndexTarget { index, table, backfill });
                }
                None => config.stream_table = Some(table),
            }
        }
        Some(config)
    }
}

impl Table {
    /// Reads one of [`ChangeReply::definitions`](forebay_core::message::ChangeReply::definitions).
    pub(crate) fn parse(definition: &[u8]) -> Option<Table> {
        let item = ItemRef::validate(definition).ok()?;
        Some(Table {
            record: TableRecord::from_item(item).ok()?,
            settings: TableSettings::from_item(item).ok()?,
        })
    }

    /// Whether it holds a deleted table's streams, with all their records.
    pub(crate) fn is_kept_stream(&self) -> bool {
        self.settings.deleted_base.as_ref().is_some_and(|it| it.is_complete)
    }

    pub(crate) fn is_changing(&self) -> bool {
        let state = &self.settings.feature_state;
        state.applied < state.revision
            || state.indexes.values().any(|it| it.progress.backfilled < it.backfill)
    }
}
