//! Stores a table's [`TableSettings`], at the table's creation or later. The settings are part of the item that the
//! system group keeps for each table.

use forebay_core::admission::Capacity;
use forebay_core::ids::TableId;
use forebay_core::table::{Features, TableSettings, TableStatus};
use forebay_core::transaction::HOME_TABLE;
use forebay_core::version::ClusterVersion;

use crate::cluster::tables::catalog::Table;
use crate::cluster::{Chosen, Context, SystemState};

/// Why settings were not stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NotStored {
    /// The settings need a newer cluster version than the active one. At the active version, nodes may still run older
    /// binaries, which would lose these settings when they rewrite the table's item in the system group.
    TooEarly {
        /// The active cluster version.
        active: ClusterVersion,
        /// The cluster version that the settings need.
        required: ClusterVersion,
    },
    /// The table does not exist.
    UnknownTable,
    /// The table is being created, restored or deleted, or its item in the system group is being migrated from the old
    /// format, which also contains the table's partitions.
    Busy,
    /// A concurrent change was stored first.
    Conflict,
    /// The settings are invalid. The text is a message for the user.
    Invalid(String),
    /// This region has lost its replica of a global table. As with `Invalid`, the text is a message for the user.
    ReplicaGone(String),
}

impl NotStored {
    /// The error for a request to change a derived table: an internal table that holds an index or the stream of
    /// another table. Only the system group creates, configures and deletes derived tables.
    pub fn derived(name: &str) -> NotStored {
        NotStored::Invalid(format!(
            "the name {name} is reserved for an index or a stream; change the table that it belongs to instead"
        ))
    }

    /// Fails if `name` is the name of the internal table that records which transactions have committed. That table
    /// cannot be configured.
    pub fn check_not_home(name: &str) -> Result<(), NotStored> {
        match name == HOME_TABLE {
            true => Err(NotStored::Invalid(format!(
                "the name {name} is reserved for the decisions of transactions"
            ))),
            false => Ok(()),
        }
    }
}

impl Context {
    pub(super) fn check_stores(&self, settings: &TableSettings) -> Result<(), NotStored> {
        if settings.features.indexes.iter().any(|it| it.is_vector()) {
            return self.check_version(ClusterVersion::VECTORS);
        }
        if settings.recovery_days().is_some() {
            return self.check_version(ClusterVersion::RECOVERY_PERIODS);
        }
        if settings.extended.as_ref().is_some_and(|it| it.stream_retention_seconds.is_some()) {
            return self.check_version(ClusterVersion::CHANGE_LOG);
        }
        let mut indexes = settings.features.indexes.iter();
        if settings.extended.is_some() || indexes.any(|it| it.schema.is_multi_attribute()) {
            return self.check_version(ClusterVersion::EXTENDED_SETTINGS);
        }
        if settings.features != Features::default() {
            return self.check_version(ClusterVersion::INDEXES);
        }
        self.check_version(match settings.archive_disabled || settings.restore.is_some() {
            true => ClusterVersion::FEEDS,
            false => ClusterVersion::TABLE_SETTINGS,
        })
    }
}

impl SystemState {
    /// Returns the table if its settings may be changed now. Fails if the table does not exist, is not active, or is
    /// being restored. Also fails while the table's item in the system group is being migrated from the old format,
    /// which also contains the table's partitions.
    pub(crate) fn changeable(&mut self, id: TableId) -> Result<&mut Table, NotStored> {
        let is_migrating = self.catalog.is_migrating(&self.context);
        let table = self.catalog.get_mut(id).ok_or(NotStored::UnknownTable)?;
        let is_changing = table.settings.is_restoring() || (table.is_inline && is_migrating);
        if table.record.status != TableStatus::Active || is_changing {
            return Err(NotStored::Busy);
        }
        Ok(table)
    }

    /// Stores the next revision of a table's settings. If `enforced` is set, it becomes the table's capacity limit.
    /// Returns false if exactly these settings are stored already, which makes the request idempotent.
    pub fn store_settings(
        &mut self,
        id: TableId,
        mut settings: TableSettings,
        enforced: Option<Capacity>,
        now_micros: u64,
    ) -> Result<bool, NotStored> {
        self.context.check_stores(&settings)?;
        let table = self.changeable(id)?;
        NotStored::check_not_home(&table.record.name)?;
        if table.settings.derived.is_some() {
            return Err(NotStored::derived(&table.record.name));
        }
        settings.derived = None;
        settings.imported_indexes.retain(|name| settings.features.index(name).is_some());
        settings.feature_state.clone_from(&table.settings.feature_state);
        settings.restore.clone_from(&table.settings.restore);
        if settings.extended.is_none() {
            settings.extended.clone_from(&table.settings.extended);
        }
        if let Some((new, old)) = settings.extended.as_mut().zip(table.settings.extended.as_ref()) {
            new.recovery_days = new.recovery_days.or(old.recovery_days);
        }
        settings.prune_throughput();
        if table.settings == settings {
            return Ok(false);
        }
        if settings.revision != table.settings.revision + 1 {
            return Err(NotStored::Conflict);
        }
        settings.features.validate(&table.record.schema).map_err(NotStored::Invalid)?;
        settings.feature_state.follow(&table.settings.features, &settings.features, now_micros);
        settings.version_parts(&table.settings, id.0, now_micros);
        table.settings = settings;
        table.record.capacity = enforced.or(table.record.capacity);
        let record = table.record.clone();
        self.write_table(&record, Some(Chosen::Capacity(id)));
        Ok(true)
    }
}
