//! Table settings: what the DynamoDB API lets an application declare about a table.
//!
//! The system group stores them as the attribute `settings` of the table's item. They are not part of the
//! [`TableRecord`](super::TableRecord), which every MemDS response carries.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::features::{DERIVED, read_json};
use super::{
    DeletedBase, Derived, ExtendedSettings, FeatureState, Features, TableError, read_text,
    read_u64, to_json,
};
use crate::admission::Capacity;
use crate::item::{Item, ItemRef, Map, MapRef, Value, ValueRef};

/// Largest encoding of a table's settings: room for DynamoDB's 50 tags in any script, and for its indexes.
pub const SETTINGS_BYTES_MAX: usize = 192 * 1024;

const SETTINGS: &str = "settings";
const REVISION: &str = "revision";
const DECLARED: &str = "declared_capacity";
const PROTECTED: &str = "deletion_protection";
const INFREQUENT: &str = "infrequent_access";
const UNARCHIVED: &str = "archive_disabled";
const IMPORTED: &str = "imported_indexes";
const TAGS: &str = "tags";
const RESTORE: &str = "restore";
const SOURCE: &str = "source_table";
const BACKUP: &str = "backup";
const TIME: &str = "unix_millis";
const JOB: &str = "job";
const HISTORY: &str = "history";
const EXTENDED: &str = "extended";
const DELETED_BASE: &str = "deleted_base";
const FEATURES: &str = "features";
const FEATURE_STATE: &str = "feature_state";

/// A table's DynamoDB settings. A table created through the native protocol has the default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TableSettings {
    /// Counts the changes, so that concurrent updates do not overwrite each other.
    pub revision: u64,
    /// The billing mode and throughput that the application declared. Only the record's capacity is enforced.
    pub declared_capacity: Option<Capacity>,
    /// The table cannot be deleted.
    pub deletion_protection: bool,
    /// The table class is `STANDARD_INFREQUENT_ACCESS`; a label without effect on storage.
    pub infrequent_access: bool,
    /// The table has opted out of the cluster's archive.
    pub archive_disabled: bool,
    /// Tag values by key.
    pub tags: BTreeMap<String, String>,
    /// Where a restored table came from. Applications cannot change it.
    pub restore: Option<Restore>,
    /// In a request, None keeps the stored ones.
    pub extended: Option<ExtendedSettings>,
    /// Indexes, stream and TTL.
    pub features: Features,
    /// The indexes that an import has added unasked. Programs from before imports did so create them afterwards, which
    /// succeeds once.
    pub imported_indexes: BTreeSet<String>,
    /// How far they are. Applications cannot change it.
    pub feature_state: FeatureState,
    /// What a derived table holds. Applications cannot change it.
    pub derived: Option<Derived>,
    /// Set on a stream table that has outlived its base table. Applications cannot change it.
    pub deleted_base: Option<Box<DeletedBase>>,
    /// Earlier releases drop it when they rewrite the settings, which changes only the table's description.
    pub history: SettingsHistory,
}

/// What DescribeTable reports about past requests. It is stored as JSON. Times are in seconds since 1970, or 0 for never.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SettingsHistory {
    /// A request has named the table class.
    pub has_class: bool,
    /// The last switch to on-demand capacity.
    pub on_demand_seconds: u64,
    /// The last increase of the provisioned read or write units.
    pub increase_seconds: u64,
    /// The last decrease.
    pub decrease_seconds: u64,
    /// The decreases on that day, in UTC.
    pub decreases: u64,
    /// When the deletion of an archived table, or of the table of homes, began, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deleted_unix_millis: Option<u64>,
    /// The deleted table waits for nothing more, and its partitions may be gone.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_drained: bool,
    /// The deleted table's streams stay readable, so its partitions must deliver their last changes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keeps_stream: bool,
    /// `dev` has created the table, and no request has enabled its recovery.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_recovery_unrequested: bool,
    /// Whether an operator has set the enforced capacity. Applications cannot change it. See
    /// [`TableSettings::operator_limit`] for None.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub is_operator_limit: Option<bool>,
}

/// The origin of a restored table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restore {
    /// The name of the table that was archived.
    pub source_table: String,
    /// The backup's id, unless the table was restored to a point in time.
    pub backup: Option<String>,
    /// The moment whose items the table gets.
    pub unix_millis: u64,
    /// The state of the job that loads the table, in JSON. The table is closed to clients until this is None.
    pub job: Option<String>,
}

impl Restore {
    /// Whether the items come from the DynamoDB API's ImportTable. `backup` then is the import's id.
    #[must_use]
    pub fn is_import(&self) -> bool {
        self.source_table.is_empty()
    }

    fn to_map(&self) -> Map {
        let mut item =
            Item::new().with(SOURCE, self.source_table.as_str()).with(TIME, self.unix_millis);
        for (name, text) in [(BACKUP, &self.backup), (JOB, &self.job)] {
            if let Some(text) = text {
                item = item.with(name, text.as_str());
            }
        }
        item.0
    }

    fn from_map(map: MapRef<'_>) -> Result<Restore, TableError> {
        let optional =
            |name| map.get(name).map(|_| read_text(map, name).map(str::to_owned)).transpose();
        Ok(Restore {
            source_table: read_text(map, SOURCE)?.to_owned(),
            backup: optional(BACKUP)?,
            unix_millis: read_u64(map, TIME)?,
            job: optional(JOB)?,
        })
    }
}

impl TableSettings {
    /// Whether the table is still being restored, and so is closed to clients.
    #[must_use]
    pub fn is_restoring(&self) -> bool {
        self.restore.as_ref().is_some_and(|restore| restore.job.is_some())
    }

    /// Whether the table is closed to clients: it is being restored, or is a new replica that lacks items.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.is_restoring()
            || self.feature_state.replicas.as_ref().is_some_and(|it| it.is_filling())
    }

    /// The table's `enforced` capacity, if it is a limit that an operator has set. Release 0.5.0 has not recorded a
    /// limit's origin, so one that differs from the declared capacity counts as an operator's.
    #[must_use]
    pub fn operator_limit(&self, enforced: Option<Capacity>) -> Option<Capacity> {
        let is_undeclared = enforced != self.declared_capacity && self.derived.is_none();
        let is_operators = self.history.is_operator_limit.unwrap_or(is_undeclared);
        enforced.filter(|it| is_operators && *it != Capacity::Unmetered)
    }

    /// Records whether an operator has set the `enforced` capacity, unless [`TableSettings::operator_limit`] infers
    /// that anyway. Call it after the declared capacity has changed.
    pub fn note_limit(&mut self, enforced: Option<Capacity>, is_operators: bool) {
        self.history.is_operator_limit = None;
        let is_limit = enforced.is_some_and(|it| it != Capacity::Unmetered);
        if is_limit && self.operator_limit(enforced).is_some() != is_operators {
            self.history.is_operator_limit = Some(is_operators);
        }
    }

    /// Whether a cluster with an archive archives the table. A half-filled table must not be restorable.
    #[must_use]
    pub fn is_archived(&self) -> bool {
        !self.archive_disabled && !self.is_closed()
    }

    /// `item` with the settings as one more attribute, unless they are the default.
    #[must_use]
    pub fn add_to(&self, item: Item) -> Item {
        if *self == TableSettings::default() {
            return item;
        }
        let tag = |(key, value): (&String, &String)| (key.clone(), Value::from(value.as_str()));
        let mut settings = Item::new()
            .with(REVISION, self.revision)
            .with(PROTECTED, self.deletion_protection)
            .with(INFREQUENT, self.infrequent_access)
            .with(TAGS, self.tags.iter().map(tag).collect::<Map>());
        if self.archive_disabled {
            settings = settings.with(UNARCHIVED, true);
        }
        if let Some(capacity) = self.declared_capacity {
            settings = settings.with(DECLARED, capacity.to_value());
        }
        if let Some(restore) = &self.restore {
            settings = settings.with(RESTORE, restore.to_map());
        }
        if let Some(extended) = &self.extended {
            settings = settings.with(EXTENDED, to_json(extended).as_str());
        }
        if self.features != Features::default() {
            settings = settings.with(FEATURES, to_json(&self.features).as_str());
        }
        if !self.imported_indexes.is_empty() {
            settings = settings.with(IMPORTED, to_json(&self.imported_indexes).as_str());
        }
        if self.feature_state != FeatureState::default() {
            settings = settings.with(FEATURE_STATE, to_json(&self.feature_state).as_str());
        }
        if self.history != SettingsHistory::default() {
            settings = settings.with(HISTORY, to_json(&self.history).as_str());
        }
        if let Some(base) = &self.deleted_base {
            settings = settings.with(DELETED_BASE, to_json(base).as_str());
        }
        if let Some(derived) = &self.derived {
            settings = derived.add_to(settings);
        }
        item.with(SETTINGS, settings.0)
    }

    /// Reads what [`TableSettings::add_to`] wrote.
    pub fn from_item(item: ItemRef<'_>) -> Result<TableSettings, TableError> {
        let malformed = || TableError::Malformed { attribute: SETTINGS };
        let settings = match item.get(SETTINGS) {
            None => return Ok(TableSettings::default()),
            Some(ValueRef::M(settings)) => settings,
            Some(_) => return Err(malformed()),
        };
        let declared_capacity = match settings.get(DECLARED) {
            None => None,
            Some(ValueRef::M(map)) => Some(Capacity::from_map(map).ok_or_else(malformed)?),
            Some(_) => return Err(malformed()),
        };
        let restore = match settings.get(RESTORE) {
            None => None,
            Some(ValueRef::M(map)) => Some(Restore::from_map(map)?),
            Some(_) => return Err(malformed()),
        };
        let Some(ValueRef::M(tags)) = settings.get(TAGS) else { return Err(malformed()) };
        let tags = tags.iter().map(|(key, value)| match value {
            ValueRef::S(value) => Ok((key.to_owned(), value.to_owned())),
            _ => Err(malformed()),
        });
        Ok(TableSettings {
            revision: read_u64(settings, REVISION)?,
            declared_capacity,
            deletion_protection: settings.get(PROTECTED) == Some(ValueRef::Bool(true)),
            infrequent_access: settings.get(INFREQUENT) == Some(ValueRef::Bool(true)),
            archive_disabled: settings.get(UNARCHIVED) == Some(ValueRef::Bool(true)),
            tags: tags.collect::<Result<_, _>>()?,
            restore,
            extended: read_json(settings, EXTENDED)?,
            features: read_json(settings, FEATURES)?,
            imported_indexes: read_json(settings, IMPORTED)?,
            feature_state: read_json(settings, FEATURE_STATE)?,
            derived: read_json(settings, DERIVED)?,
            deleted_base: read_json(settings, DELETED_BASE)?,
            history: read_json(settings, HISTORY)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_round_trip_and_the_default_is_not_stored() {
        let settings = TableSettings {
            revision: 3,
            declared_capacity: Some(Capacity::Provisioned { read_units: 5, write_units: 7 }),
            deletion_protection: true,
            infrequent_access: true,
            archive_disabled: true,
            tags: [("team".to_owned(), String::new())].into(),
            restore: Some(Restore {
                source_table: "orders".to_owned(),
                backup: None,
                unix_millis: 1_700_000_000_000,
                job: Some("{}".to_owned()),
            }),
            extended: Some(ExtendedSettings::default()),
            features: Features { ttl_attribute: Some("ends".to_owned()), ..Features::default() },
            imported_indexes: ["by-city".to_owned()].into(),
            feature_state: FeatureState { revision: 9, ..FeatureState::default() },
            derived: Some(Derived { table: 4, created: 0, index: None, is_ready: true }),
            deleted_base: Some(Box::new(DeletedBase {
                name: "orders".to_owned(),
                schema: crate::derived::schema(),
                streams: Vec::new(),
                revision: 9,
                is_complete: true,
            })),
            history: SettingsHistory { decreases: 2, ..SettingsHistory::default() },
        };
        for settings in [settings, TableSettings::default()] {
            let bytes = settings.add_to(Item::new()).to_bytes().unwrap();
            let item = ItemRef::validate(&bytes).unwrap();
            assert_eq!(item.is_empty(), settings.revision == 0);
            assert_eq!(TableSettings::from_item(item), Ok(settings));
        }
    }
}
