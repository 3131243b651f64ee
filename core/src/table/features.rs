//! A table's *features*: its secondary indexes, its stream and its TTL.
//!
//! Users declare [`Features`]. The system group keeps their [`FeatureState`], and a [`Derived`] with each hidden table
//! that holds an index or the streams. All three are stored as JSON.
//!
//! A *revision* names one change of a table's features. It is the time of that change in microseconds since 1970, and
//! it rises with every change.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{IndexSchema, KeySchema, TableError, validate_table_name};
use crate::admission::Capacity;
use crate::derived::{index_table_name, stream, stream_table_name};
use crate::global::{Missing, ReplicaChange, Replicas, Sharing};
use crate::item::{Item, ItemRef, MapRef, ValueRef};
use crate::limits::KEY_ATTRIBUTE_NAME_BYTES_MAX;
use crate::vector::VECTOR_INDEXES_MAX;

/// Global indexes of one table.
pub const GLOBAL_INDEXES_MAX: usize = 20;
/// Local indexes of one table.
pub const LOCAL_INDEXES_MAX: usize = 5;
/// Names in all [`Projected::Include`] lists of one table.
pub const PROJECTED_ATTRIBUTES_MAX: usize = 100;
/// The JSON of one table's multi-attribute keys. Only names full of escaped characters reach it.
const MULTI_ATTRIBUTE_BYTES_MAX: usize = 64 * 1024;

pub(super) const DERIVED: &str = "derived";
const INDEX_KEYS: &str = "index_keys";

/// What users declare. The default is a table without features.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Features {
    /// Global, local and vector indexes.
    pub indexes: Vec<Index>,
    /// An item expires when this attribute is a number of seconds since 1970 that has passed.
    pub ttl_attribute: Option<String>,
    /// What the stream's records hold, while a stream is enabled.
    pub stream_view: Option<StreamView>,
}

/// A secondary index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Index {
    /// Unique in its table.
    pub name: String,
    /// Items that lack one of these attributes are not in the index.
    pub schema: IndexSchema,
    /// What it returns besides its own and the table's key attributes.
    pub projected: Projected,
    /// It has the table's partition key, stores whole items, and allows strongly consistent reads.
    pub is_local: bool,
    /// Of a global index. It is enforced if the table's capacity is.
    pub declared_capacity: Option<Capacity>,
}

impl Index {
    /// Whether it is a [vector index](crate::vector), which only SearchVectors reads.
    #[must_use]
    pub fn is_vector(&self) -> bool {
        self.schema.vector().is_some()
    }

    /// Its capacity in a table with this [operator's limit](super::TableSettings::operator_limit), whose read units it
    /// cannot exceed. Without declared units, it can write two rows for each write of the table, as a changed key needs.
    #[must_use]
    pub fn capacity_under(&self, limit: Option<Capacity>) -> Option<Capacity> {
        let Some(Capacity::Provisioned { read_units, write_units }) = limit else {
            return self.declared_capacity;
        };
        Some(match self.declared_capacity {
            Some(Capacity::Provisioned { read_units: declared, write_units }) => {
                Capacity::Provisioned { read_units: declared.min(read_units), write_units }
            }
            _ => Capacity::Provisioned { read_units, write_units: write_units.saturating_mul(2) },
        })
    }

    /// Whether it is a global secondary index.
    #[must_use]
    pub fn is_global(&self) -> bool {
        !self.is_local && !self.is_vector()
    }

    /// DynamoDB's name of the list that has it.
    #[must_use]
    pub fn list_name(&self) -> &'static str {
        match (self.is_local, self.is_vector()) {
            (true, _) => "LocalSecondaryIndexes",
            (_, true) => "VectorIndexes",
            _ => "GlobalSecondaryIndexes",
        }
    }
}

/// What a router needs to know of an [`Index`] to write to its table. It is small, because every lookup returns it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexKey {
    /// See [`Index::name`].
    pub name: String,
    /// See [`Index::schema`].
    pub schema: IndexSchema,
    /// See [`Index::is_local`].
    pub is_local: bool,
}

impl IndexKey {
    /// A table's record with its indexes' keys, if it has any: the form in which routers learn them from MemDS.
    #[must_use]
    pub fn add_all(indexes: &[Index], item: Item) -> Item {
        let key = |Index { name, schema, is_local, .. }| IndexKey { name, schema, is_local };
        let keys: Vec<IndexKey> = indexes.iter().cloned().map(key).collect();
        if keys.is_empty() { item } else { item.with(INDEX_KEYS, to_json(&keys).as_str()) }
    }

    /// Reads what [`IndexKey::add_all`] wrote.
    pub fn read_all(item: ItemRef<'_>) -> Result<Vec<IndexKey>, TableError> {
        read_json(item.as_map(), INDEX_KEYS)
    }
}

/// See [`Index::projected`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Projected {
    /// Nothing.
    KeysOnly,
    /// These attributes.
    Include(Vec<String>),
    /// All attributes.
    All,
}

impl Projected {
    /// DynamoDB's name.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Projected::KeysOnly => "KEYS_ONLY",
            Projected::Include(_) => "INCLUDE",
            Projected::All => "ALL",
        }
    }
}

crate::listed_enum! {
    /// Which images a stream's records hold besides the key.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[non_exhaustive]
    pub enum StreamView {
        /// None.
        KeysOnly = 1,
        /// The item after the change.
        NewImage = 2,
        /// The item before it.
        OldImage = 3,
        /// Both.
        NewAndOldImages = 4,
    }
}

impl StreamView {
    /// Whether its records have the item that a write replaced.
    #[must_use]
    pub fn has_old_image(self) -> bool {
        matches!(self, StreamView::OldImage | StreamView::NewAndOldImages)
    }

    /// DynamoDB's name.
    #[must_use]
    pub fn name(self) -> &'static str {
        ["KEYS_ONLY", "NEW_IMAGE", "OLD_IMAGE", "NEW_AND_OLD_IMAGES"][self as usize - 1]
    }
}

impl Features {
    /// The index of this name.
    #[must_use]
    pub fn index(&self, name: &str) -> Option<&Index> {
        self.indexes.iter().find(|index| index.name == name)
    }

    /// Checks the features against the limits and the table's schema. The error is a message for the user.
    pub fn validate(&self, table: &KeySchema) -> Result<(), String> {
        let is_name = |name: &String| (1..=KEY_ATTRIBUTE_NAME_BYTES_MAX).contains(&name.len());
        let (mut names, mut projected) = (BTreeSet::new(), 0);
        let mut types: BTreeMap<_, _> = table.keys().map(|key| (&key.name, key.key_type)).collect();
        for index in &self.indexes {
            let invalid =
                |problem: &dyn std::fmt::Display| format!("index {}: {problem}", index.name);
            validate_table_name(&index.name).map_err(|error| invalid(&error))?;
            index.schema.validate().map_err(|error| invalid(&error))?;
            if !names.insert(&index.name) {
                return Err(invalid(&"another index has this name"));
            }
            for key in index.schema.keys() {
                if *types.entry(&key.name).or_insert(key.key_type) != key.key_type {
                    return Err(invalid(&format!("{} has another type in another key", key.name)));
                }
            }
            let has_sort_keys = index.schema.sort.len() == 1 && table.sort.is_some();
            let has_table_key = index.schema.partition.iter().eq([&table.partition]);
            if index.is_local && !(has_sort_keys && has_table_key) {
                return Err(invalid(
                    &"a local index needs the table's partition key, and both need a sort key",
                ));
            }
            if let Projected::Include(attributes) = &index.projected {
                projected += attributes.len();
                if !attributes.iter().all(is_name) {
                    return Err(invalid(&"a projected attribute's name has 1 to 255 bytes"));
                }
            }
        }
        let vectors = Vec::from_iter(self.indexes.iter().filter_map(|it| it.schema.vector()));
        for vector in &vectors {
            let name = vector.attribute;
            if types.keys().any(|key| *key == name) {
                return Err(format!(
                    "{name} cannot be both a vector and part of a key or search schema"
                ));
            }
            if vectors.iter().any(|it| it.attribute == name && it.dimensions != vector.dimensions) {
                return Err(format!("all vector indexes on {name} must have the same dimensions"));
            }
            projected += 1 + vector.filters.len();
        }
        let local = self.indexes.iter().filter(|index| index.is_local).count();
        let schemas = self.indexes.iter().map(|index| &index.schema);
        let key_bytes = schemas.filter(|it| it.is_multi_attribute()).map(|it| to_json(it).len());
        let limits = [
            (local, LOCAL_INDEXES_MAX, "local indexes"),
            (vectors.len(), VECTOR_INDEXES_MAX, "vector indexes"),
            (self.indexes.len() - local - vectors.len(), GLOBAL_INDEXES_MAX, "global indexes"),
            (projected, PROJECTED_ATTRIBUTES_MAX, "projected attributes"),
            (
                key_bytes.sum(),
                MULTI_ATTRIBUTE_BYTES_MAX,
                "bytes of multi-attribute key definitions",
            ),
        ];
        if let Some((found, max, what)) = limits.into_iter().find(|(found, max, _)| found > max) {
            return Err(format!("a table has at most {max} {what}, not {found}"));
        }
        match self.ttl_attribute.as_ref().is_none_or(is_name) {
            true => Ok(()),
            false => Err("the TTL attribute's name has 1 to 255 bytes".to_owned()),
        }
    }
}

/// What the system group knows of a table's features. The default is a table that never had any.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeatureState {
    /// Of the last change.
    pub revision: u64,
    /// Every partition follows this revision, or a later one.
    pub applied: u64,
    /// One for each declared index, by name.
    pub indexes: BTreeMap<String, IndexState>,
    /// The enabled stream, and those that can still be read; the oldest first.
    pub streams: Vec<Stream>,
    /// The table has had a stream, and keeps its stream table.
    pub has_stream_table: bool,
    /// Of a table that is or was global.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<Replicas>,
}

/// See [`FeatureState::indexes`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexState {
    /// The revision that declared the index. It tells the index from an earlier one of its name.
    pub created: u64,
    /// The revision that asked for its latest backfill: its creation, or a rebuild.
    pub backfill: u64,
    /// How far the work has come.
    pub progress: IndexProgress,
}

/// What the coordinator reports about an index.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexProgress {
    /// The [`IndexState::backfill`] that was completed last; 0 before the first.
    pub backfilled: u64,
    /// Of the backfill under way.
    pub percent: u8,
    /// The last verification covers the writes up to this time, in microseconds since 1970; 0 if there was none since
    /// the backfill.
    pub verified_micros: u64,
    /// The rows that it found missing, wrong or left over.
    pub differences: u64,
}

impl IndexState {
    /// Whether the index serves reads. It goes on doing so during a rebuild.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.progress.backfilled > 0
    }
}

/// One stream of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stream {
    /// The revision that enabled it. Its label is made of this time.
    pub created: u64,
    /// What its records hold.
    pub view: StreamView,
    /// The revision that disabled it.
    pub disabled: Option<u64>,
}

/// What the coordinator reports about a table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The [`FeatureState::revision`] that the report is about.
    pub revision: u64,
    /// See [`FeatureState::applied`].
    pub applied: u64,
    /// By name.
    pub indexes: BTreeMap<String, IndexProgress>,
    /// Full disks leave a partition of the stream table no majority with space.
    #[serde(default)]
    pub is_stream_full: bool,
}

impl FeatureState {
    fn next_revision(&mut self, now_micros: u64) -> u64 {
        // Stream labels have milliseconds, and must differ.
        self.revision = now_micros.max(self.revision + 1_000);
        self.revision
    }

    /// Takes in a change of the features from `old` to `new`, if they differ.
    pub fn follow(&mut self, old: &Features, new: &Features, now_micros: u64) {
        if old == new {
            return;
        }
        let revision = self.next_revision(now_micros);
        let definition = |index: &Index| Index { declared_capacity: None, ..index.clone() };
        self.indexes.retain(|name, _| {
            new.index(name)
                .is_some_and(|it| old.index(name).map(definition) == Some(definition(it)))
        });
        for index in &new.indexes {
            let state =
                IndexState { created: revision, backfill: revision, ..IndexState::default() };
            self.indexes.entry(index.name.clone()).or_insert(state);
        }
        if old.stream_view != new.stream_view {
            self.streams.iter_mut().for_each(|it| _ = it.disabled.get_or_insert(revision));
            let enabled = |view| Stream { created: revision, view, disabled: None };
            self.streams.extend(new.stream_view.map(enabled));
            self.has_stream_table = true;
        }
        self.streams.retain(|it| it.is_readable(now_micros));
        // The state must stay small, however often a stream is switched.
        self.streams.drain(..self.streams.len().saturating_sub(100));
    }

    /// Asks for a new backfill of one index, or of all. False if there is no such index.
    pub fn rebuild(&mut self, only: Option<&str>, now_micros: u64) -> bool {
        if only.is_some_and(|name| !self.indexes.contains_key(name)) {
            return false;
        }
        let revision = self.next_revision(now_micros);
        for (_, index) in
            self.indexes.iter_mut().filter(|(name, _)| only.is_none_or(|it| it == *name))
        {
            let backfilled = index.progress.backfilled;
            index.backfill = revision;
            index.progress = IndexProgress { backfilled, ..IndexProgress::default() };
        }
        true
    }

    /// Disables the stream and enables a new one, by which consumers learn that records may be lost or undone.
    pub fn restart_stream(&mut self, now_micros: u64) {
        let Some(old) = self.stream() else { return };
        let created = self.next_revision(now_micros);
        self.streams.iter_mut().for_each(|it| _ = it.disabled.get_or_insert(created));
        self.streams.push(Stream { created, ..old });
    }

    /// The table with this id may have lost writes that its indexes, its stream or other regions have.
    pub fn resync(&mut self, table: u64, now_micros: u64) {
        if self.revision == 0 {
            return;
        }
        self.rebuild(None, now_micros);
        self.restart_stream(now_micros);
        if let Some(replicas) = self.replicas.as_ref().filter(|it| it.regions.has_peers()) {
            let change =
                ReplicaChange::Resync { after: replicas.regions.copy, has_lost_values: true };
            let changed = self.change_replicas(table, &change, now_micros);
            changed.expect("the table has replicas");
        }
    }

    /// Changes the replicas of the table with this id. The error is a message for the user.
    pub fn change_replicas(
        &mut self,
        table: u64,
        change: &ReplicaChange,
        now_micros: u64,
    ) -> Result<(), String> {
        let mut next = self.clone();
        // Partitions take their time from revisions, and a write from before the floor would be ignored.
        let floor_micros = self.replicas.as_ref().map_or(0, |it| it.regions.floor_micros);
        let revision = next.next_revision(now_micros.max(floor_micros));
        if let ReplicaChange::Add { own, region } = change {
            if own == region {
                return Err(format!("the table is in {region} already"));
            }
            if self.replicas.as_ref().is_some_and(|it| it.regions.awaits_release()) {
                return Err(format!(
                    "the replica in {own} was removed; delete its table, or run `forebay replicas release` first"
                ));
            }
            if self.replicas.as_ref().is_none_or(|it| it.regions.is_detached()) {
                next.replicas = Some(Replicas::first(revision, own, table));
            }
        }
        let replicas =
            next.replicas.as_mut().ok_or("the table has no replicas in other regions")?;
        let members = &replicas.regions.members;
        match change {
            ReplicaChange::Drain(region) | ReplicaChange::Remove(region)
                if !members.contains_key(region) =>
            {
                return Err(format!("the table has no replica in {region}"));
            }
            ReplicaChange::Release if !replicas.regions.is_detached() => {
                return Err(format!(
                    "the replica in {} is not removed; release it in its own region, once its removal is complete",
                    replicas.regions.region
                ));
            }
            ReplicaChange::Repair(Missing::Trust(region))
                if members
                    .get(region)
                    .is_none_or(|it| it.is_removed || !replicas.is_filled(it)) =>
            {
                return Err(format!("the table has no complete replica in {region}"));
            }
            ReplicaChange::Add { own, region } => {
                let is_leaving =
                    |it: &&String| members.get(*it).is_some_and(|it| replicas.is_leaving(it));
                if let Some(it) = [own, region].into_iter().find(is_leaving) {
                    return Err(format!("the replica in {it} is being removed; wait for that"));
                }
            }
            _ => {}
        }
        replicas.safeguards.get_or_insert_default();
        if matches!(change, ReplicaChange::Add { .. }) && !replicas.regions.has_peers() {
            replicas.sharing = Some(Sharing::default());
        }
        replicas.change(change, revision);
        if self.replicas.as_ref().is_some_and(|it| it.regions == replicas.regions) {
            next.revision = self.revision;
        } else if matches!(change, ReplicaChange::RaiseFloor { .. })
            && self.applied == self.revision
        {
            // A partition with a lower floor is not behind, and users see no update under way.
            next.applied = revision;
        }
        *self = next;
        Ok(())
    }

    /// Takes in a report, unless it is about another revision. Readiness never goes back.
    pub fn report(&mut self, progress: &Progress) {
        if progress.revision != self.revision {
            return;
        }
        self.applied = self.applied.max(progress.applied);
        for (name, index) in &mut self.indexes {
            let backfilled = index.progress.backfilled;
            if let Some(new) = progress.indexes.get(name).filter(|it| it.backfilled >= backfilled) {
                index.progress = new.clone();
            }
        }
        // **Rule (free space).**
        if progress.is_stream_full {
            self.discard_streams();
        }
    }

    /// Gives up the streams' table as a whole, so that no reader misses records unknowingly. False if there is none, or a
    /// stream is enabled.
    pub fn discard_streams(&mut self) -> bool {
        let is_unused = self.has_stream_table && self.stream().is_none();
        if is_unused {
            (self.streams, self.has_stream_table) = (Vec::new(), false);
            self.next_revision(0);
        }
        is_unused
    }

    /// The stream that is enabled.
    #[must_use]
    pub fn stream(&self) -> Option<Stream> {
        self.streams.last().copied().filter(|it| it.disabled.is_none())
    }

    /// The derived tables that the table with this id, name and these features needs, with their names.
    #[must_use]
    pub fn derived_tables(
        &self,
        id: u64,
        name: &str,
        features: &Features,
    ) -> Vec<(String, Derived)> {
        let indexes = features.indexes.iter().filter_map(|index| {
            let state = self.indexes.get(&index.name)?;
            let (created, is_ready) = (state.created, state.is_ready());
            let derived = Derived { table: id, created, index: Some(index.clone()), is_ready };
            Some((index_table_name(name, &index.name), derived))
        });
        let streams = Derived { table: id, created: 0, index: None, is_ready: true };
        indexes.chain(self.has_stream_table.then(|| (stream_table_name(name), streams))).collect()
    }
}

impl Stream {
    /// Whether it is enabled, or its last records have not expired yet.
    #[must_use]
    pub fn is_readable(&self, now_micros: u64) -> bool {
        self.disabled.is_none_or(|at| now_micros < at.saturating_add(stream::RETENTION_MICROS))
    }
}

/// What a [derived table](crate::derived) holds. `table` and `created` are its identity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Derived {
    /// The id of the base table.
    pub table: u64,
    /// The index's [`IndexState::created`]; 0 for the streams.
    pub created: u64,
    /// None for the streams.
    pub index: Option<Index>,
    /// See [`IndexState::is_ready`].
    pub is_ready: bool,
}

impl Derived {
    /// A table's record with this as one more attribute: the form in which routers learn it from MemDS.
    #[must_use]
    pub fn add_to(&self, item: Item) -> Item {
        item.with(DERIVED, to_json(self).as_str())
    }

    /// Reads what [`Derived::add_to`] wrote; None if the record is another table's.
    pub fn from_item(item: ItemRef<'_>) -> Result<Option<Derived>, TableError> {
        read_json(item.as_map(), DERIVED)
    }
}

/// The JSON of one of this module's types, or of a [queue's](crate::changes).
pub fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("its maps have text keys")
}

/// The inverse of [`to_json`].
#[must_use]
pub fn from_json<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    serde_json::from_slice(bytes).ok()
}

/// The default if the attribute is absent.
pub(super) fn read_json<T: DeserializeOwned + Default>(
    map: MapRef<'_>,
    attribute: &'static str,
) -> Result<T, TableError> {
    let value = match map.get(attribute) {
        None => Some(T::default()),
        Some(ValueRef::S(json)) => from_json(json.as_bytes()),
        Some(_) => None,
    };
    value.ok_or(TableError::Malformed { attribute })
}
