//! A table's definition, and its form in an export's `table.json`.
//!
//! The file merges what the AWS CLI prints for `describe-table`, `describe-time-to-live` and `list-tags-of-resource`, so
//! users can write one for an export of DynamoDB. Only the key is required. The table's capacity is the enforced one.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::admission::Capacity;
use forebay_core::table::{
    ExtendedSettings, Features, Index, IndexSchema, KeyAttribute, KeySchema, KeyType, Projected,
    StreamView, TableSettings,
};
use forebay_core::vector::{Distance, VectorSchema};
use serde::{Deserialize, Serialize};

const ON_DEMAND: &str = "PAY_PER_REQUEST";
const PROVISIONED: &str = "PROVISIONED";
const INFREQUENT_ACCESS: &str = "STANDARD_INFREQUENT_ACCESS";
const ENABLED: &str = "ENABLED";

/// A table's key, capacity and settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Definition {
    pub schema: KeySchema,
    /// The enforced one.
    pub capacity: Capacity,
    /// The file has only what users declare.
    pub settings: TableSettings,
    /// What the file describes and an import does not create, for people.
    pub omissions: Vec<String>,
}

impl Definition {
    pub fn new(schema: KeySchema, capacity: Capacity, settings: TableSettings) -> Definition {
        Definition { schema, capacity, settings, omissions: Vec::new() }
    }
}

/// Declares JSON objects whose members have DynamoDB's names, and are absent if they have their default.
macro_rules! objects {
    ($($name:ident { $($member:ident: $kind:ty),+ $(,)? })+) => {$(
        #[derive(Default, PartialEq, Serialize, Deserialize)]
        #[serde(rename_all = "PascalCase", default)]
        pub struct $name {
            $(#[serde(skip_serializing_if = "is_default")] $member: $kind,)+
        }
    )+};
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

objects! {
    Described { table: Table, time_to_live_description: Option<Ttl>, tags: Vec<Tag>, forebay: Extras }
    Table {
        table_name: String,
        attribute_definitions: Vec<Attribute>,
        key_schema: Vec<Element>,
        billing_mode_summary: Option<Billing>,
        provisioned_throughput: Option<Throughput>,
        global_secondary_indexes: Vec<SecondaryIndex>,
        local_secondary_indexes: Vec<SecondaryIndex>,
        vector_indexes: Vec<SecondaryIndex>,
        stream_specification: Option<Stream>,
        deletion_protection_enabled: bool,
        table_class_summary: Option<Class>,
        replicas: Vec<Replica>,
    }
    SecondaryIndex {
        index_name: String,
        key_schema: Vec<Element>,
        projection: Projection,
        vector_attribute: Option<Attribute>,
        search_schema: Vec<SearchElement>,
        dimensions: usize,
        distance_function: String,
        provisioned_throughput: Option<Throughput>,
    }
    Attribute { attribute_name: String, attribute_type: String }
    Element { attribute_name: String, key_type: String }
    SearchElement { attribute_name: String, search_schema_element_type: String }
    Billing { billing_mode: String }
    Throughput { read_capacity_units: u64, write_capacity_units: u64 }
    Projection { projection_type: String, non_key_attributes: Vec<String> }
    Stream { stream_enabled: bool, stream_view_type: String }
    Class { table_class: String }
    Replica { region_name: String }
    Ttl { time_to_live_status: String, attribute_name: String }
    Tag { key: String, value: String }
    Extras { declared_capacity: Option<Capacity>, archive_disabled: bool, extended: Option<ExtendedSettings> }
}

impl Described {
    pub fn new(name: &str, definition: &Definition) -> Described {
        let TableSettings { features, tags, declared_capacity, archive_disabled, extended, .. } =
            definition.settings.clone();
        let ttl = |attribute_name| Ttl { time_to_live_status: ENABLED.to_owned(), attribute_name };
        Described {
            table: Table::new(name, definition),
            time_to_live_description: features.ttl_attribute.map(ttl),
            tags: tags.into_iter().map(|(key, value)| Tag { key, value }).collect(),
            forebay: Extras { declared_capacity, archive_disabled, extended },
        }
    }

    /// None if the table's key is missing or invalid.
    pub fn definition(self) -> Option<Definition> {
        let Described { table, time_to_live_description: ttl, tags, forebay } = self;
        let (mut features, mut omissions) = (Features::default(), Vec::new());
        let global = table
            .global_secondary_indexes
            .iter()
            .chain(&table.vector_indexes)
            .map(|it| (it, false));
        for (index, is_local) in
            table.local_secondary_indexes.iter().map(|it| (it, true)).chain(global)
        {
            match table.index(index, is_local) {
                Some(index) => features.indexes.push(index),
                None => omissions.push(format!(
                    "index {}, whose key or projection is not supported",
                    index.index_name
                )),
            }
        }
        if let Some(stream) = table.stream_specification.as_ref().filter(|it| it.stream_enabled) {
            features.stream_view =
                StreamView::ALL.into_iter().find(|it| it.name() == stream.stream_view_type);
            omissions.extend(
                features
                    .stream_view
                    .is_none()
                    .then(|| "the stream, whose view is unknown".to_owned()),
            );
        }
        for Replica { region_name } in &table.replicas {
            omissions
                .push(format!("the replica in {region_name}; `forebay replicas add` creates it"));
        }
        let is_on = |it: &Ttl| [ENABLED, "ENABLING"].contains(&&*it.time_to_live_status);
        features.ttl_attribute = ttl.filter(is_on).map(|it| it.attribute_name);
        let settings = TableSettings {
            features,
            tags: BTreeMap::from_iter(tags.into_iter().map(|it| (it.key, it.value))),
            declared_capacity: forebay.declared_capacity,
            extended: forebay.extended,
            archive_disabled: forebay.archive_disabled,
            deletion_protection: table.deletion_protection_enabled,
            infrequent_access: table
                .table_class_summary
                .as_ref()
                .is_some_and(|it| it.table_class == INFREQUENT_ACCESS),
            ..TableSettings::default()
        };
        let capacity = match (&table.billing_mode_summary, &table.provisioned_throughput) {
            (Some(billing), _) if billing.billing_mode == ON_DEMAND => Capacity::OnDemand,
            (_, units) => units.as_ref().and_then(Throughput::provisioned).unwrap_or_default(),
        };
        let schema = table.schema(&table.key_schema).filter(|it| !it.is_multi_attribute())?.into();
        Some(Definition { schema, capacity, settings, omissions })
    }
}

impl Table {
    fn new(name: &str, Definition { schema, capacity, settings, .. }: &Definition) -> Table {
        let (indexes, mut seen) = (&settings.features.indexes, BTreeSet::new());
        let keys = schema.keys().chain(indexes.iter().flat_map(|index| index.schema.keys()));
        let attribute = |key: &KeyAttribute| Attribute {
            attribute_name: key.name.clone(),
            attribute_type: key.key_type.name().to_owned(),
        };
        let of_kind = |is_it: fn(&Index) -> bool| {
            indexes.iter().filter(|it| is_it(it)).map(SecondaryIndex::new).collect()
        };
        let (mode, units) = match capacity {
            Capacity::Unmetered => (None, None),
            Capacity::OnDemand => (Some(ON_DEMAND), None),
            Capacity::Provisioned { .. } => (Some(PROVISIONED), Throughput::new(*capacity)),
        };
        let stream = |view: StreamView| Stream {
            stream_enabled: true,
            stream_view_type: view.name().to_owned(),
        };
        let peers = settings.feature_state.replicas.iter().flat_map(|it| it.regions.peers());
        Table {
            table_name: name.to_owned(),
            attribute_definitions: keys
                .filter(|key| seen.insert(&key.name))
                .map(attribute)
                .collect(),
            key_schema: elements(&schema.clone().into()),
            billing_mode_summary: mode.map(|mode| Billing { billing_mode: mode.to_owned() }),
            provisioned_throughput: units,
            global_secondary_indexes: of_kind(Index::is_global),
            local_secondary_indexes: of_kind(|it| it.is_local),
            vector_indexes: of_kind(Index::is_vector),
            stream_specification: settings.features.stream_view.map(stream),
            deletion_protection_enabled: settings.deletion_protection,
            table_class_summary: settings
                .infrequent_access
                .then(|| Class { table_class: INFREQUENT_ACCESS.to_owned() }),
            replicas: peers.map(|(region, _)| Replica { region_name: region.into() }).collect(),
        }
    }

    fn attribute(&self, name: &str) -> Option<KeyAttribute> {
        let defined = self.attribute_definitions.iter().find(|it| it.attribute_name == name)?;
        Some(KeyAttribute::new(name, KeyType::from_name(&defined.attribute_type)?))
    }

    fn vector_schema(&self, index: &SecondaryIndex) -> Option<IndexSchema> {
        let [hash, filters] = ["HASH", "INLINE_FILTER"].map(|role| {
            let elements =
                index.search_schema.iter().filter(|it| it.search_schema_element_type == role);
            Vec::from_iter(elements.filter_map(|it| self.attribute(&it.attribute_name)))
        });
        let schema = VectorSchema {
            attribute: &index.vector_attribute.as_ref()?.attribute_name,
            dimensions: index.dimensions,
            distance: Distance::from_name(&index.distance_function)?,
            hash: hash.first(),
            filters: &filters,
        };
        (schema.roles().count() == index.search_schema.len()).then(|| schema.to_schema())
    }

    /// None unless each element is defined and has a role, and one is a partition key.
    fn schema(&self, elements: &[Element]) -> Option<IndexSchema> {
        let part = |role: &str| {
            elements
                .iter()
                .filter(|it| it.key_type == role)
                .filter_map(|it| self.attribute(&it.attribute_name))
                .collect()
        };
        let schema = IndexSchema { partition: part("HASH"), sort: part("RANGE") };
        (schema.partition.len() + schema.sort.len() == elements.len()
            && !schema.partition.is_empty())
        .then_some(schema)
    }

    fn index(&self, index: &SecondaryIndex, is_local: bool) -> Option<Index> {
        let Projection { projection_type, non_key_attributes } = &index.projection;
        let kinds =
            [Projected::All, Projected::KeysOnly, Projected::Include(non_key_attributes.clone())];
        let units = index.provisioned_throughput.as_ref();
        Some(Index {
            name: index.index_name.clone(),
            schema: self.vector_schema(index).or_else(|| self.schema(&index.key_schema))?,
            projected: kinds.into_iter().find(|it| it.name() == projection_type)?,
            is_local,
            declared_capacity: units.map(|it| it.provisioned().unwrap_or(Capacity::OnDemand)),
        })
    }
}

impl SecondaryIndex {
    fn new(index: &Index) -> SecondaryIndex {
        let non_key_attributes = match &index.projected {
            Projected::Include(names) => names.clone(),
            _ => Vec::new(),
        };
        let schema = match index.schema.vector() {
            None => {
                SecondaryIndex { key_schema: elements(&index.schema), ..SecondaryIndex::default() }
            }
            Some(vector) => SecondaryIndex {
                vector_attribute: Some(Attribute {
                    attribute_name: vector.attribute.to_owned(),
                    ..Attribute::default()
                }),
                search_schema: Vec::from_iter(vector.roles().map(|(key, role)| SearchElement {
                    attribute_name: key.name.clone(),
                    search_schema_element_type: role.to_owned(),
                })),
                dimensions: vector.dimensions,
                distance_function: vector.distance.name().to_owned(),
                ..SecondaryIndex::default()
            },
        };
        SecondaryIndex {
            index_name: index.name.clone(),
            projection: Projection {
                projection_type: index.projected.name().to_owned(),
                non_key_attributes,
            },
            provisioned_throughput: index.declared_capacity.and_then(Throughput::new),
            ..schema
        }
    }
}

impl Throughput {
    /// As in DynamoDB, on-demand capacity has no units.
    fn new(capacity: Capacity) -> Option<Throughput> {
        match capacity {
            Capacity::Unmetered => None,
            Capacity::OnDemand => Some(Throughput::default()),
            Capacity::Provisioned { read_units, write_units } => Some(Throughput {
                read_capacity_units: read_units,
                write_capacity_units: write_units,
            }),
        }
    }

    fn provisioned(&self) -> Option<Capacity> {
        let (read_units, write_units) = (self.read_capacity_units, self.write_capacity_units);
        (read_units.min(write_units) > 0)
            .then_some(Capacity::Provisioned { read_units, write_units })
    }
}

fn elements(schema: &IndexSchema) -> Vec<Element> {
    let element = |(key, role): (&KeyAttribute, &str)| Element {
        attribute_name: key.name.clone(),
        key_type: role.to_owned(),
    };
    schema.roles().map(element).collect()
}
