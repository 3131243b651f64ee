//! Stores a table's [`TableSettings`], at the table's creation or later. The settings are part of the item that the
//! system group keeps for each table.

use forebay_core::admission::Capacity;
use forebay_core::ids::TableId;
use forebay_core::table::{TableSettings, TableStatus};
use forebay_core::transaction::HOME_TABLE;

use crate::cluster::tables::catalog::Table;
use crate::cluster::{Chosen, SystemState};

/// Why settings were not stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NotStored {
    /// The table does not exist.
    UnknownTable,
    /// The table is being created, restored or deleted.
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

impl SystemState {
    /// Returns the table if its settings may be changed now. Fails if the table does not exist, is not active, or is
    /// being restored.
    pub(crate) fn changeable(&mut self, id: TableId) -> Result<&mut Table, NotStored> {
        let table = self.catalog.get_mut(id).ok_or(NotStored::UnknownTable)?;
        if table.record.status != TableStatus::Active || table.settings.is_restoring() {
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
        if let Some(table) = self
            .catalog
            .get(id)
            .filter(|it| settings.archive_disabled && !it.settings.archive_disabled)
        {
            self.archiving.check_excludable(&table.record.name).map_err(NotStored::Invalid)?;
        }
        let table = self.changeable(id)?;
        NotStored::check_not_home(&table.record.name)?;
        if table.settings.derived.is_some() {
            return Err(NotStored::derived(&table.record.name));
        }
        (settings.derived, settings.deleted_base) = (None, None);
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
        // **Rule (operator's limit).**
        let limit = table.settings.operator_limit(table.record.capacity);
        if let Some(limit) = limit.filter(|limit| enforced.is_some_and(|it| it != *limit)) {
            return Err(NotStored::Invalid(format!(
                "an operator has set the capacity of table {0} ({limit}); only an operator can change it, with \
                 `forebay admin table {0}`",
                table.record.name
            )));
        }
        let capacity = enforced.or(table.record.capacity);
        settings.note_limit(capacity, limit.is_some());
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
        table.record.capacity = capacity;
        let record = table.record.clone();
        self.write_table(&record, Some(Chosen::Capacity(id)));
        Ok(true)
    }
}
