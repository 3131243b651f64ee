//! A table as the system group describes it, and as DynamoDB's `TableDescription`.

use std::collections::BTreeMap;

use forebay_core::admission::{Capacity, Quota};
use forebay_core::item::Item;
use forebay_core::message::{
    ArchivedSettingsReply, ConfigureTableRequest, ConfigureTarget, DescribeSettingsRequest, Kind,
    SettingsReply,
};
use forebay_core::table::{
    Index, IndexSchema, KeyAttribute, Projected, TableRecord, TableSettings, TableStatus,
};
use serde_json::{Value, json};

use super::billing::describe_throughput;
use super::names::stream_label;
use super::{Context, Next};
use crate::error::{Error, Exception, Result};
use crate::native::{self, NativeReply, NativeRequest, unreadable};

pub(super) const INDEX_LISTS: [&str; 3] =
    ["GlobalSecondaryIndexes", "LocalSecondaryIndexes", "VectorIndexes"];

#[derive(Clone, Debug)]
pub(super) struct Table {
    pub(super) record: TableRecord,
    pub(super) settings: TableSettings,
    pub(super) quota: Option<Quota>,
    /// It is found once, because an update changes the settings that it depends on.
    pub(super) operator_limit: Option<Capacity>,
    /// Only a [`TableReader`](super::table_reader::TableReader) finds them.
    pub(super) totals: Option<Totals>,
    /// The same for indexes, by name.
    pub(super) index_totals: BTreeMap<String, Totals>,
}

/// `ItemCount` and `TableSizeBytes`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Totals {
    pub(super) items: u64,
    pub(super) bytes: u64,
    /// A partition is still too wide for the warm throughput.
    pub(super) is_warming: bool,
}

/// Asks for a [`Table`].
pub(crate) fn describe_request(name: &str) -> Next {
    Next::send(NativeRequest::new(&DescribeSettingsRequest { name }))
}

/// Stores the settings of a new or existing table.
pub(super) fn configure_request(
    table: ConfigureTarget<'_>,
    settings: &TableSettings,
    enforce_capacity: bool,
    policy_revision: Option<u64>,
) -> Next {
    let mut item = settings.add_to(Item::new());
    if let Some(revision) = policy_revision {
        item = item.with(crate::auth::ResourcePolicy::REVISION_ATTRIBUTE, revision);
    }
    let settings = item.to_bytes().expect("the tags were validated");
    Next::send(NativeRequest::new(&ConfigureTableRequest {
        table,
        settings: &settings,
        enforce_capacity,
    }))
}

/// Operations on tables name the missing table; those on items do not.
pub(super) fn naming_table(error: Error, name: &str) -> Error {
    match error.exception {
        Exception::ResourceNotFound => {
            Error::new(error.exception, format!("{}: Table: {name} not found", error.message))
        }
        _ => error,
    }
}

/// The `TableId` of the table in an item with its record.
pub(crate) fn table_id(item: &[u8]) -> Option<String> {
    Table::from_item(item).ok().map(|it| it.id())
}

fn key_schema_json(schema: &IndexSchema) -> Value {
    let element =
        |(key, role): (&KeyAttribute, &str)| json!({ "AttributeName": key.name, "KeyType": role });
    schema.roles().map(element).collect()
}

impl Table {
    pub(super) fn new(record: TableRecord, settings: TableSettings) -> Table {
        let operator_limit = settings.operator_limit(record.capacity);
        Table {
            record,
            settings,
            quota: None,
            operator_limit,
            totals: None,
            index_totals: BTreeMap::new(),
        }
    }

    /// Reads the reply to [`describe_request`], or to [`configure_request`] for an existing table.
    pub(super) fn from_reply(reply: &NativeReply, name: &str) -> Result<Table> {
        let reply = reply.read::<ArchivedSettingsReply<'_>>(Kind::SettingsReply, String::new);
        Table::from_item(&reply.map_err(|error| naming_table(error, name))?.0.table)
    }

    /// Reads an item with a table's record and settings.
    pub(super) fn from_item(bytes: &[u8]) -> Result<Table> {
        let item = native::item(bytes)?;
        let mut record = TableRecord::from_item(item).map_err(|_| unreadable())?;
        let settings = TableSettings::from_item(item).map_err(|_| unreadable())?;
        if settings.is_closed() && record.status == TableStatus::Active {
            record.status = TableStatus::Creating;
        }
        Ok(Table { quota: SettingsReply::quota(item), ..Table::new(record, settings) })
    }

    /// What was declared; for a table that was created natively, what is enforced. Updates are checked against it.
    pub(super) fn billing(&self) -> Capacity {
        match self.settings.declared_capacity.or(self.record.capacity) {
            Some(provisioned @ Capacity::Provisioned { .. }) => provisioned,
            _ => Capacity::OnDemand,
        }
    }

    /// What binds, and so what descriptions show.
    pub(super) fn binding_billing(&self) -> Capacity {
        self.operator_limit.unwrap_or_else(|| self.billing())
    }

    /// Whether one of its indexes serves reads.
    pub(super) fn is_ready(&self, index: &Index) -> bool {
        self.settings.feature_state.indexes.get(&index.name).is_some_and(|state| state.is_ready())
    }

    /// Whether the indexes and the stream that it was created with are still being set up.
    fn is_new(&self) -> bool {
        let TableSettings { revision, features, feature_state: state, .. } = &self.settings;
        let is_unchanged = *revision == 0;
        let is_awaited = |index: &Index| (is_unchanged || index.is_local) && !self.is_ready(index);
        (is_unchanged && state.revision > 0 && state.applied == 0)
            || features.indexes.iter().any(is_awaited)
    }

    /// Whether every partition follows the declared features, no replica is leaving, and this one lacks nothing.
    /// An index that was added later may still be backfilling.
    pub(super) fn is_settled(&self) -> bool {
        let state = &self.settings.feature_state;
        let replicas = state.replicas.as_ref();
        state.applied >= state.revision
            && !self.is_new()
            && replicas.is_none_or(|it| !it.has_removal() && it.resync().is_none())
    }

    fn status(&self) -> &'static str {
        match self.record.status {
            TableStatus::Active if self.is_new() => TableStatus::Creating.name(),
            TableStatus::Active if !self.is_settled() => "UPDATING",
            status => status.name(),
        }
    }

    /// Whether an index that was added to the existing table is not ready yet.
    pub(super) fn is_backfilling(&self) -> bool {
        let indexes = &self.settings.features.indexes;
        self.record.status == TableStatus::Active
            && !self.is_new()
            && !indexes.iter().all(|it| self.is_ready(it))
    }

    fn id(&self) -> String {
        let id = format!("{:016x}{:016x}", self.record.id.0, self.record.created_unix_millis);
        [&id[..8], &id[8..12], &id[12..16], &id[16..20], &id[20..]].join("-")
    }

    /// Each key attribute of the table and its indexes, once, in the order of their names.
    fn attribute_definitions(&self) -> Value {
        let indexes = self.settings.features.indexes.iter();
        let keys = self.record.schema.keys().chain(indexes.flat_map(|index| index.schema.keys()));
        let keys = BTreeMap::from_iter(keys.map(|key| (&key.name, key)));
        let definition = |key: &KeyAttribute| json!({ "AttributeName": key.name, "AttributeType": key.key_type.name() });
        keys.into_values().map(definition).collect()
    }

    fn index_json(&self, index: &Index, context: &Context) -> Value {
        let mut projection = json!({ "ProjectionType": index.projected.name() });
        if let Projected::Include(names) = &index.projected {
            projection["NonKeyAttributes"] = json!(names);
        }
        let mut description = json!({
            "IndexArn": context.index_arn(&self.record.name, &index.name),
            "IndexName": index.name,
            "Projection": projection,
        });
        match index.schema.vector() {
            Some(vector) => super::vector_definition::describe(vector, &mut description),
            None => description["KeySchema"] = key_schema_json(&index.schema),
        }
        if let Some(totals) = self.index_totals.get(&index.name) {
            description["IndexSizeBytes"] = json!(totals.bytes);
            description["ItemCount"] = json!(totals.items);
        }
        if index.is_local {
            return description;
        }
        let status = match self.record.status {
            TableStatus::Active if !self.is_ready(index) => TableStatus::Creating,
            status => status,
        };
        if index.is_global() {
            describe_throughput(&mut description, index.capacity_under(self.operator_limit));
            self.describe_limits(&mut description, Some(&index.name), status.name());
        }
        description["IndexStatus"] = json!(status.name());
        // DynamoDB shows it only for an index that was added to an existing table.
        if status == TableStatus::Creating && self.status() != status.name() {
            description["Backfilling"] = json!(true);
        }
        description
    }

    /// Adds the indexes and the stream to a `TableDescription`.
    fn describe_features(&self, description: &mut Value, context: &Context) {
        let TableSettings { features, feature_state, .. } = &self.settings;
        for member in INDEX_LISTS {
            let indexes = features.indexes.iter().filter(|index| index.list_name() == member);
            let indexes: Vec<Value> =
                indexes.map(|index| self.index_json(index, context)).collect();
            if !indexes.is_empty() {
                description[member] = indexes.into();
            }
        }
        if let Some(replicas) = &feature_state.replicas {
            super::replicas::describe(replicas, &self.record.name, description);
        }
        if let Some(view) = features.stream_view {
            description["StreamSpecification"] =
                json!({ "StreamEnabled": true, "StreamViewType": view.name() });
        }
        if let Some(stream) = feature_state.streams.last() {
            description["LatestStreamArn"] =
                json!(context.stream_arn(&self.record.name, stream.created));
            description["LatestStreamLabel"] = json!(stream_label(stream.created));
        }
    }

    /// The `TableDescription`.
    pub(super) fn to_json(&self, context: &Context) -> Value {
        let Table { record, settings, totals, .. } = self;
        let mut description = json!({
            "AttributeDefinitions": self.attribute_definitions(),
            "CreationDateTime": record.created_unix_millis as f64 / 1e3,
            "DeletionProtectionEnabled": settings.deletion_protection,
            "KeySchema": key_schema_json(&record.schema.clone().into()),
            "TableArn": self.arn(context),
            "TableId": self.id(),
            "TableName": record.name,
            "TableStatus": self.status(),
        });
        self.describe_billing(&mut description, self.status(), context);
        self.describe_quota(&mut description);
        self.describe_features(&mut description, context);
        super::encryption::describe(settings, &mut description, context);
        if let Some(totals) = totals {
            description["ItemCount"] = json!(totals.items);
            description["TableSizeBytes"] = json!(totals.bytes);
        }
        if let Some(restore) = settings.restore.as_ref().filter(|it| !it.is_import()) {
            let source = &restore.source_table;
            let mut summary = json!({
                "RestoreDateTime": restore.unix_millis as f64 / 1e3,
                "RestoreInProgress": self.status() == TableStatus::Creating.name(),
                "SourceTableArn": context.table_arn(source),
            });
            if let Some(id) = &restore.backup {
                summary["SourceBackupArn"] = json!(context.backup_arn(source, id));
            }
            description["RestoreSummary"] = summary;
        }
        description
    }
}
