//! The tables that have or had features, as the coordinator last read them from the system group.

use std::collections::BTreeMap;

use forebay_core::changes::{BaseConfig, IndexTarget, Limits};
use forebay_core::table::{TableRecord, TableSettings};

/// A table in the catalog.
#[derive(Clone)]
pub(crate) struct Table {
    pub(crate) record: TableRecord,
    pub(crate) settings: TableSettings,
}

#[derive(Default)]
pub(crate) struct Catalog {
    pub(crate) generation: u64,
    /// By name.
    pub(crate) tables: BTreeMap<String, Table>,
}

impl Catalog {
    pub(crate) fn bases(&self) -> impl Iterator<Item = &Table> {
        self.tables.values().filter(|table| table.settings.derived.is_none())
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
    pub(crate) fn is_changing(&self) -> bool {
        let state = &self.settings.feature_state;
        state.applied < state.revision
            || state.indexes.values().any(|it| it.progress.backfilled < it.backfill)
    }
}
