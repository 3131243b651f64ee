//! JSON documents that can hold several tables: NoSQL Workbench models and `batch-write-item` requests.

use forebay_core::admission::Capacity;
use forebay_core::table::{Index, KeyAttribute, KeySchema, KeyType, Projected, TableSettings};
use forebay_dynamodb::{JsonObject, JsonValue};
use serde::Deserialize;
use serde_json::value::RawValue;

use super::super::definition::Definition;
use crate::cli::data::json::without_position;

/// One table of a document.
pub(super) struct Table<'t> {
    name: String,
    /// A model's key and indexes.
    pub(super) definition: Option<Definition>,
    /// In DynamoDB JSON.
    pub(super) items: Vec<&'t RawValue>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ModelTable<'t> {
    table_name: String,
    key_attributes: ModelKeys,
    #[serde(default)]
    global_secondary_indexes: Vec<ModelIndex>,
    #[serde(borrow, default)]
    table_data: Vec<&'t RawValue>,
    #[serde(borrow, default)]
    table_facets: Vec<Facet<'t>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ModelIndex {
    index_name: String,
    key_attributes: ModelKeys,
    projection: ModelProjection,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ModelProjection {
    projection_type: String,
    #[serde(default)]
    non_key_attributes: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Facet<'t> {
    #[serde(borrow, default)]
    table_data: Vec<&'t RawValue>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ModelKeys {
    partition_key: ModelKey,
    sort_key: Option<ModelKey>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ModelKey {
    attribute_name: String,
    attribute_type: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
enum WriteRequest<'t> {
    PutRequest {
        #[serde(borrow, rename = "Item")]
        item: &'t RawValue,
    },
}

/// The document's table of this name, or its only table. None if the object is no such document.
pub(super) fn table<'t>(object: &JsonObject<'t>, name: &str) -> Result<Option<Table<'t>>, String> {
    let mut tables = match object.get("DataModel") {
        Some(tables) if object.get("ModelName").is_some() => model(tables.text())?,
        _ => batch(object).unwrap_or_default(),
    };
    if tables.len() <= 1 {
        return Ok(tables.pop());
    }
    let names: Vec<&str> = tables.iter().map(|table| &*table.name).collect();
    let exact = names.iter().position(|it| *it == name);
    match exact.or_else(|| names.iter().position(|it| it.eq_ignore_ascii_case(name))) {
        Some(index) => Ok(Some(tables.swap_remove(index))),
        None => Err(format!(
            "the file has the tables {}: import each into a table of its name",
            names.join(", ")
        )),
    }
}

fn model(tables: &str) -> Result<Vec<Table<'_>>, String> {
    let invalid = |cause: String| format!("invalid NoSQL Workbench model: {cause}");
    let key = |key: ModelKey| match KeyType::from_name(&key.attribute_type) {
        Some(key_type) => Ok(KeyAttribute::new(&key.attribute_name, key_type)),
        None => Err(invalid(format!("{} is not a key type", key.attribute_type))),
    };
    let schema = |ModelKeys { partition_key, sort_key }| {
        let (partition, sort) = (key(partition_key)?, sort_key.map(key).transpose()?);
        Ok::<_, String>(KeySchema { partition, sort })
    };
    let tables: Vec<ModelTable<'_>> =
        serde_json::from_str(tables).map_err(|error| invalid(without_position(error)))?;
    let mut found = Vec::new();
    for table in tables {
        let mut settings = TableSettings::default();
        for index in table.global_secondary_indexes {
            let ModelProjection { projection_type, non_key_attributes } = index.projection;
            let kinds =
                [Projected::All, Projected::KeysOnly, Projected::Include(non_key_attributes)];
            let projected = kinds.into_iter().find(|it| it.name() == projection_type);
            settings.features.indexes.push(Index {
                name: index.index_name,
                schema: schema(index.key_attributes)?.into(),
                projected: projected.ok_or_else(|| {
                    invalid(format!("{projection_type} is not a projection type"))
                })?,
                is_local: false,
                declared_capacity: None,
            });
        }
        let mut items = table.table_data;
        items.extend(table.table_facets.into_iter().flat_map(|facet| facet.table_data));
        let definition =
            Some(Definition::new(schema(table.key_attributes)?, Capacity::Unmetered, settings));
        found.push(Table { name: table.table_name, definition, items });
    }
    Ok(found)
}

fn batch<'t>(object: &JsonObject<'t>) -> Option<Vec<Table<'t>>> {
    let wrapped = object.get("RequestItems").map(JsonValue::object).transpose().ok()?;
    let table = |(name, requests): (&str, JsonValue<'t>)| {
        let requests: Vec<WriteRequest<'t>> = serde_json::from_str(requests.text()).ok()?;
        let items: Vec<_> =
            requests.into_iter().map(|WriteRequest::PutRequest { item }| item).collect();
        (!items.is_empty()).then_some(Table { name: name.to_owned(), definition: None, items })
    };
    wrapped.as_ref().unwrap_or(object).iter().map(table).collect()
}
