//! Vector indexes as CreateTable and UpdateTable declare them, and as DescribeTable shows them.

use forebay_core::admission::Capacity;
use forebay_core::limits::KEY_ATTRIBUTE_NAME_BYTES_MAX;
use forebay_core::table::{Index, IndexSchema, KeyAttribute, KeyType, Projected};
use forebay_core::vector::{DIMENSIONS_MAX, Distance, VECTOR_INDEXES_MAX, VectorSchema};
use serde_json::{Value, json};

use super::create_table::Named;
use super::index_definition::{
    RequestedProjection, check_unused, index_name, no_index, one_index_at_a_time,
};
use super::table_description::Table;
use crate::error::{Error, Result};
use crate::json::Params;

/// One vector index of a request, before it is checked against its table.
#[derive(Debug)]
pub(super) struct VectorDefinition {
    pub(super) name: String,
    attribute: String,
    dimensions: usize,
    distance: Distance,
    pub(super) search_schema: Named,
    projection: RequestedProjection,
}

pub(super) fn read_list(
    params: &mut Params<'_>,
    parameter: &str,
) -> Result<Option<Vec<VectorDefinition>>> {
    params.objects(parameter, 0..=usize::MAX, VectorDefinition::read)
}

fn attribute_name(params: &mut Params<'_>) -> Result<String> {
    let name = params
        .require("AttributeName")
        .sized_text("AttributeName", 1..=KEY_ATTRIBUTE_NAME_BYTES_MAX)?;
    Ok(name.unwrap_or_default().into_owned())
}

impl VectorDefinition {
    /// The result is meaningless after a violation.
    fn read(params: &mut Params<'_>) -> Result<VectorDefinition> {
        let name = index_name(params)?;
        let attribute = params.require("VectorAttribute").object("VectorAttribute")?;
        let attribute = attribute.map(|mut it| attribute_name(&mut it)).transpose()?;
        let search_schema = params.objects("SearchSchema", 1..=usize::MAX, |element| {
            let member = "SearchSchemaElementType";
            let role = element.require(member).choice(member, &["HASH", "INLINE_FILTER"])?;
            Ok((attribute_name(element)?, role.unwrap_or_default()))
        })?;
        let dimensions = params.require("Dimensions").integer("Dimensions", 1..=i64::MAX)?;
        let distance = params
            .require("DistanceFunction")
            .choice("DistanceFunction", &Distance::ALL.map(Distance::name))?;
        Ok(VectorDefinition {
            name,
            attribute: attribute.unwrap_or_default(),
            dimensions: dimensions.unwrap_or_default() as usize,
            distance: distance.and_then(Distance::from_name).unwrap_or(Distance::Cosine),
            search_schema: search_schema.unwrap_or_default(),
            projection: RequestedProjection::read(params)?,
        })
    }

    pub(super) fn projected(&self) -> Result<Projected> {
        self.projection.projected()
    }

    pub(super) fn schema(&self, types: &Named) -> Result<IndexSchema> {
        let (mut hash, mut filters) = (None, Vec::new());
        for (name, role) in &self.search_schema {
            let key_type =
                types.iter().find(|it| it.0 == *name).and_then(|it| KeyType::from_name(it.1));
            let undefined = "One element in SearchSchema is not defined in attribute definitions";
            let key = KeyAttribute::new(
                name,
                key_type.ok_or_else(|| Error::invalid_parameter(undefined))?,
            );
            if *role != "HASH" {
                filters.push(key);
            } else if hash.replace(key).is_some() {
                return Err(Error::invalid_parameter(
                    "A SearchSchema has at most one HASH element",
                ));
            }
        }
        let VectorDefinition { ref attribute, dimensions, distance, .. } = *self;
        Ok(VectorSchema { attribute, dimensions, distance, hash: hash.as_ref(), filters: &filters }
            .to_schema())
    }

    /// Adds the index to its table's.
    pub(super) fn add_to(
        &self,
        indexes: &mut Vec<Index>,
        types: &Named,
        billing: Capacity,
    ) -> Result<()> {
        check_billing(billing)?;
        let others = || indexes.iter().filter_map(|it| it.schema.vector());
        let problem = if self.dimensions > DIMENSIONS_MAX {
            format!("Number of dimensions must be between 1 and {DIMENSIONS_MAX} inclusive.")
        } else if others().count() >= VECTOR_INDEXES_MAX {
            format!("VectorIndex count exceeds the per-table limit of {VECTOR_INDEXES_MAX}")
        } else if others()
            .any(|it| it.attribute == self.attribute && it.dimensions != self.dimensions)
        {
            format!(
                "Conflicting attribute definition for '{}'. All VectorIndexes on the same vector attribute must use \
                 the same dimensions.",
                self.attribute
            )
        } else {
            let (name, schema, projected) =
                (self.name.clone(), self.schema(types)?, self.projected()?);
            indexes.push(Index {
                name,
                schema,
                projected,
                is_local: false,
                declared_capacity: None,
            });
            return Ok(());
        };
        Err(Error::invalid_parameter(problem))
    }
}

pub(super) fn check_billing(billing: Capacity) -> Result<()> {
    match billing {
        Capacity::OnDemand => Ok(()),
        _ => Err(Error::invalid_parameter(
            "Vector indexes are only supported for PAY_PER_REQUEST tables",
        )),
    }
}

/// The action of `VectorIndexUpdates`.
#[derive(Debug)]
pub(super) enum VectorUpdate {
    Create(VectorDefinition),
    Delete(String),
}

impl VectorUpdate {
    pub(super) fn read(params: &mut Params<'_>) -> Result<Option<VectorUpdate>> {
        let elements = params.objects("VectorIndexUpdates", 0..=usize::MAX, |element| {
            let create = element
                .object("Create")?
                .map(|mut it| VectorDefinition::read(&mut it))
                .transpose()?;
            let delete = element.object("Delete")?.map(|mut it| index_name(&mut it)).transpose()?;
            let action = create.map(VectorUpdate::Create).xor(delete.map(VectorUpdate::Delete));
            action.ok_or_else(|| {
                Error::invalid_parameter("A VectorIndexUpdate has exactly one of Create and Delete")
            })
        })?;
        let mut updates = elements.unwrap_or_default();
        if updates.len() > 1 { Err(one_index_at_a_time()) } else { Ok(updates.pop()) }
    }

    pub(super) fn apply(&self, table: &mut Table, types: &Named) -> Result<()> {
        match self {
            VectorUpdate::Create(new) => {
                check_unused(&new.name, table)?;
                let billing = table.billing();
                new.add_to(&mut table.settings.features.indexes, types, billing)?;
            }
            VectorUpdate::Delete(name) => {
                let mut indexes = table.settings.features.indexes.iter();
                let at = indexes.position(|it| it.name == *name && it.is_vector());
                let at = at.ok_or_else(|| no_index(name, table))?;
                table.settings.features.indexes.remove(at);
            }
        }
        Ok(())
    }
}

/// Adds what only a vector index has to its description.
pub(super) fn describe(schema: VectorSchema<'_>, description: &mut Value) {
    description["VectorAttribute"] = json!({ "AttributeName": schema.attribute });
    description["Dimensions"] = json!(schema.dimensions);
    description["DistanceFunction"] = json!(schema.distance.name());
    if schema.roles().next().is_some() {
        let elements = schema.roles().map(
            |(key, role)| json!({ "AttributeName": key.name, "SearchSchemaElementType": role }),
        );
        description["SearchSchema"] = elements.collect();
    }
}
