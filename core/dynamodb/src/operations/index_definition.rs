//! Secondary indexes as CreateTable and UpdateTable declare them.

use forebay_core::admission::Capacity;
use forebay_core::limits::KEY_ATTRIBUTE_NAME_BYTES_MAX;
use forebay_core::table::{
    GLOBAL_INDEXES_MAX, Index, KEY_PART_ATTRIBUTES_MAX, KeySchema, LOCAL_INDEXES_MAX, Projected,
    TableSettings,
};

use super::create_table::{
    Named, first_repeated, global_key_schema, key_schema, provisioned, read_keys, read_throughput,
};
use super::names::optional_name;
use super::table_description::Table;
use super::throughput::Requested;
use crate::backup::{ChosenIndex, IndexChoice};
use crate::error::{Error, Exception, Result};
use crate::json::Params;

/// Names in one `NonKeyAttributes`.
const INCLUDED_MAX: usize = 20;

/// One index of a request, before it is checked against its table.
#[derive(Debug)]
pub(super) struct Definition {
    name: String,
    is_local: bool,
    keys: Named,
    projection: RequestedProjection,
    throughput: Option<(u64, u64)>,
    limits: Requested,
}

pub(super) fn index_name(params: &mut Params<'_>) -> Result<String> {
    Ok(optional_name(params.require("IndexName"), "IndexName")?.unwrap_or_default())
}

pub(super) fn one_index_at_a_time() -> Error {
    Error::new(
        Exception::LimitExceeded,
        "Subscriber limit exceeded: Only 1 online index can be created or deleted simultaneously per table",
    )
}

pub(super) fn no_index(name: &str, table: &Table) -> Error {
    let message =
        format!("Requested resource not found: Index {name} for table {}", table.record.name);
    Error::new(Exception::ResourceNotFound, message)
}

/// Fails if the table has an index of this name.
pub(super) fn check_unused(name: &str, table: &Table) -> Result<()> {
    match table.settings.features.index(name) {
        None => Ok(()),
        Some(index) if table.is_ready(index) => {
            Err(Error::validation("Attempting to create an index which already exists"))
        }
        Some(_) => Err(Error::new(
            Exception::ResourceInUse,
            format!(
                "Attempt to change a resource which is still in use: Index is being created.  Table: {} Index: {name}",
                table.record.name
            ),
        )),
    }
}

/// An index's `Projection`.
#[derive(Debug)]
pub(super) struct RequestedProjection {
    projection_type: Option<&'static str>,
    included: Option<Vec<String>>,
}

impl RequestedProjection {
    pub(super) fn read(params: &mut Params<'_>) -> Result<RequestedProjection> {
        let (mut projection_type, mut included) = (None, None::<Vec<String>>);
        if let Some(mut projection) = params.require("Projection").object("Projection")? {
            projection_type =
                projection.choice("ProjectionType", &["ALL", "INCLUDE", "KEYS_ONLY"])?;
            included = projection.get("NonKeyAttributes")?;
            if let Some(names) = &included {
                let shown = format!("[{}]", names.join(", "));
                projection.check_length("NonKeyAttributes", &shown, names.len(), 1..=INCLUDED_MAX);
                for name in names {
                    let length = 1..=KEY_ATTRIBUTE_NAME_BYTES_MAX;
                    projection.check_length("NonKeyAttributes", name, name.len(), length);
                }
            }
            projection.reject_unread()?;
        }
        Ok(RequestedProjection { projection_type, included })
    }

    pub(super) fn projected(&self) -> Result<Projected> {
        let problem = match (self.projection_type, &self.included) {
            (Some("INCLUDE"), Some(names)) if let Some(name) = first_repeated(names) => {
                format!("Duplicate element in NonKeyAttributes: {name}")
            }
            (Some("INCLUDE"), Some(names)) => return Ok(Projected::Include(names.clone())),
            (Some("ALL"), None) => return Ok(Projected::All),
            (Some("KEYS_ONLY"), None) => return Ok(Projected::KeysOnly),
            (None, _) => "Unknown ProjectionType: null".to_owned(),
            (Some(kind), None) => {
                format!("ProjectionType is {kind}, but NonKeyAttributes is not specified")
            }
            (Some(kind), Some(_)) => {
                format!("ProjectionType is {kind}, but NonKeyAttributes is specified")
            }
        };
        Err(Error::invalid_parameter(problem))
    }
}

impl Definition {
    /// The result is meaningless after a violation.
    fn read(params: &mut Params<'_>, is_local: bool) -> Result<Definition> {
        let name = index_name(params)?;
        let keys = read_keys(params, if is_local { 2 } else { 2 * KEY_PART_ATTRIBUTES_MAX })?;
        let projection = RequestedProjection::read(params)?;
        let (throughput, limits) = match is_local {
            true => (None, Requested::default()),
            false => (read_throughput(params, "ProvisionedThroughput")?, Requested::read(params)?),
        };
        Ok(Definition { name, is_local, keys, projection, throughput, limits })
    }

    fn index(&self, table: &KeySchema, types: &Named, billing: Capacity) -> Result<Index> {
        let (name, is_local) = (self.name.clone(), self.is_local);
        let (schema, declared_capacity) = if is_local {
            let schema = key_schema(&self.keys, types)?;
            check_local(&name, &schema, table)?;
            (schema.into(), None)
        } else {
            (
                global_key_schema(&self.keys, types)?,
                Some(capacity(&name, self.throughput, billing)?),
            )
        };
        Ok(Index {
            name,
            schema,
            projected: self.projection.projected()?,
            is_local,
            declared_capacity,
        })
    }
}

/// Reads the indexes of one kind that a restore keeps.
pub(super) fn read_choice(
    params: &mut Params<'_>,
    parameter: &str,
    is_local: bool,
) -> Result<IndexChoice> {
    let list =
        params.objects(parameter, 0..=GLOBAL_INDEXES_MAX, |it| Definition::read(it, is_local))?;
    params.check_constraints()?;
    let list = match list {
        Some(list) if !list.is_empty() => list,
        other => return Ok(IndexChoice::Without(other.is_some())),
    };
    if let Some(name) = first_repeated(list.iter().map(|it| &it.name)) {
        return Err(Error::invalid_parameter(format_args!("Duplicate index name: {name}")));
    }
    let chosen = |it: &Definition| {
        Ok(ChosenIndex {
            name: it.name.clone(),
            keys: ["HASH", "RANGE"].map(|role| {
                it.keys.iter().filter(|key| key.1 == role).map(|key| key.0.clone()).collect()
            }),
            projected: it.projection.projected()?,
            provisioned: it.throughput.map(provisioned).transpose()?,
            on_demand_max: it.limits.maxima(Some(&it.name), Capacity::OnDemand)?,
            warm: it.limits.warm(&it.name)?,
        })
    };
    list.iter().map(chosen).collect::<Result<_>>().map(IndexChoice::Only)
}

fn check_local(name: &str, index: &KeySchema, table: &KeySchema) -> Result<()> {
    let (index_key, table_key) = (&index.partition.name, &table.partition.name);
    Err(Error::invalid_parameter(if table.sort.is_none() {
        "Table KeySchema does not have a range key, which is required when specifying a LocalSecondaryIndex".to_owned()
    } else if index.sort.is_none() {
        format!("Index KeySchema does not have a range key for index: {name}")
    } else if index_key != table_key {
        format!(
            "Index KeySchema does not have the same leading hash key as table KeySchema for index: {name}. index \
             hash key: {index_key}, table hash key: {table_key}"
        )
    } else {
        return Ok(());
    }))
}

/// The capacity of a global index. It has its table's billing mode.
pub(super) fn capacity(
    name: &str,
    throughput: Option<(u64, u64)>,
    billing: Capacity,
) -> Result<Capacity> {
    match (billing == Capacity::OnDemand, throughput) {
        (true, None) => Ok(Capacity::OnDemand),
        (false, Some(units)) => provisioned(units),
        (true, Some(_)) => Err(Error::invalid_parameter(format_args!(
            "ProvisionedThroughput should not be specified for index: {name} when BillingMode is PAY_PER_REQUEST"
        ))),
        (false, None) => Err(Error::invalid_parameter(format_args!(
            "ProvisionedThroughput must be specified for index: {name}"
        ))),
    }
}

/// UpdateTable has other words than CreateTable for a throughput that does not suit the billing mode.
fn check_updated_throughput(
    name: &str,
    throughput: Option<(u64, u64)>,
    billing: Capacity,
) -> Result<()> {
    Err(Error::invalid_parameter(match (billing == Capacity::OnDemand, throughput) {
        (true, Some(_)) => format!(
            "Neither ReadCapacityUnits nor WriteCapacityUnits can be specified for index: {name} when BillingMode is \
             PAY_PER_REQUEST"
        ),
        (false, None) => format!(
            "Both ReadCapacityUnits and WriteCapacityUnits must be specified for index: {name}"
        ),
        _ => return Ok(()),
    }))
}

/// `LocalSecondaryIndexes` and `GlobalSecondaryIndexes`, each with its name.
#[derive(Debug)]
pub(super) struct Definitions(Vec<(&'static str, Vec<Definition>)>);

impl Definitions {
    pub(super) fn read(params: &mut Params<'_>) -> Result<Definitions> {
        let mut lists = Vec::new();
        for (name, is_local) in [("GlobalSecondaryIndexes", false), ("LocalSecondaryIndexes", true)]
        {
            let list = params.objects(name, 0..=usize::MAX, |it| Definition::read(it, is_local))?;
            lists.extend(list.map(|list| (name, list)));
        }
        // DynamoDB reports the global indexes' violated constraints first, and their other faults last.
        lists.reverse();
        Ok(Definitions(lists))
    }

    /// Adds the indexes' on-demand maxima and warm throughput to a new table's settings.
    pub(super) fn apply_limits(
        &self,
        settings: &mut TableSettings,
        billing: Capacity,
    ) -> Result<()> {
        let mut all = self.0.iter().flat_map(|(_, list)| list);
        all.try_for_each(|it| it.limits.apply(settings, Some(&it.name), billing))
    }

    /// The indexes of a new table.
    pub(super) fn indexes(
        &self,
        table: &KeySchema,
        types: &Named,
        billing: Capacity,
    ) -> Result<Vec<Index>> {
        let mut indexes = Vec::<Index>::new();
        for (parameter, list) in &self.0 {
            let invalid = |problem| Err(Error::invalid_parameter(problem));
            match list.first().map(|first| first.is_local) {
                None => return invalid(format!("List of {parameter} is empty")),
                Some(true) if list.len() > LOCAL_INDEXES_MAX => {
                    return invalid(format!(
                        "Number of LocalSecondaryIndexes exceeds per-table limit of {LOCAL_INDEXES_MAX}"
                    ));
                }
                Some(false) if list.len() > GLOBAL_INDEXES_MAX => {
                    return invalid(format!(
                        "GlobalSecondaryIndex count exceeds the per-table limit of {GLOBAL_INDEXES_MAX}"
                    ));
                }
                Some(_) => {}
            }
            for definition in list {
                if indexes.iter().any(|other| other.name == definition.name) {
                    return invalid(format!("Duplicate index name: {}", definition.name));
                }
                indexes.push(definition.index(table, types, billing)?);
            }
        }
        Ok(indexes)
    }
}

/// One action of `GlobalSecondaryIndexUpdates`.
#[derive(Debug)]
pub(super) enum IndexUpdate {
    Create(Definition),
    Update { name: String, throughput: Option<(u64, u64)>, limits: Requested },
    Delete { name: String },
}

impl IndexUpdate {
    /// Reads the request's last parameter.
    pub(super) fn read_all(params: &mut Params<'_>) -> Result<Vec<IndexUpdate>> {
        let elements =
            params.objects("GlobalSecondaryIndexUpdates", 0..=usize::MAX, IndexUpdate::read)?;
        params.finish()?;
        let elements = elements.unwrap_or_default();
        if elements.iter().any(Vec::is_empty) {
            return Err(Error::invalid_parameter(
                "One of GlobalSecondaryIndexUpdate.Update, GlobalSecondaryIndexUpdate.Create, \
                 GlobalSecondaryIndexUpdate.Delete must not be null",
            ));
        }
        let updates: Vec<IndexUpdate> = elements.into_iter().flatten().collect();
        let mut names = std::collections::BTreeSet::new();
        if let Some(name) = updates.iter().map(IndexUpdate::name).find(|it| !names.insert(*it)) {
            return Err(Error::invalid_parameter(format_args!(
                "Only one global secondary index update per index is allowed simultaneously. Index: {name}"
            )));
        }
        if updates.iter().filter(|it| !matches!(it, IndexUpdate::Update { .. })).count() > 1 {
            return Err(one_index_at_a_time());
        }
        Ok(updates)
    }

    fn read(element: &mut Params<'_>) -> Result<Vec<IndexUpdate>> {
        let mut updates = Vec::new();
        for action in ["Update", "Create", "Delete"] {
            let Some(params) = &mut element.object(action)? else { continue };
            updates.push(match action {
                "Create" => IndexUpdate::Create(Definition::read(params, false)?),
                "Delete" => IndexUpdate::Delete { name: index_name(params)? },
                _ => {
                    let (name, units) = (index_name(params)?, "ProvisionedThroughput");
                    let limits = Requested::read(params)?;
                    if limits.is_empty() {
                        params.require(units);
                    }
                    IndexUpdate::Update {
                        name,
                        throughput: read_throughput(params, units)?,
                        limits,
                    }
                }
            });
            params.reject_unread()?;
        }
        Ok(updates)
    }

    pub(super) fn name(&self) -> &str {
        let (IndexUpdate::Create(Definition { name, .. })
        | IndexUpdate::Update { name, .. }
        | IndexUpdate::Delete { name }) = self;
        name
    }

    pub(super) fn limits(&self) -> Requested {
        match self {
            IndexUpdate::Create(Definition { limits, .. }) | IndexUpdate::Update { limits, .. } => {
                *limits
            }
            IndexUpdate::Delete { .. } => Requested::default(),
        }
    }

    /// Changes the indexes of a table that already has its new billing mode.
    pub(super) fn apply(&self, table: &mut Table, types: &Named) -> Result<()> {
        let (name, billing, features) = (self.name(), table.billing(), &table.settings.features);
        let global = features.indexes.iter().position(|it| it.name == name && it.is_global());
        match (self, global) {
            (IndexUpdate::Create(definition), _) => {
                check_unused(name, table)?;
                if features.indexes.iter().filter(|it| it.is_global()).count() >= GLOBAL_INDEXES_MAX
                {
                    let message = format!(
                        "Subscriber limit exceeded: Number of global secondary indexes exceeds per-table limit of \
                         {GLOBAL_INDEXES_MAX}"
                    );
                    return Err(Error::new(Exception::LimitExceeded, message));
                }
                check_updated_throughput(name, definition.throughput, billing)?;
                let index = definition.index(&table.record.schema, types, billing)?;
                table.settings.features.indexes.push(index);
            }
            (IndexUpdate::Update { throughput: None, .. }, Some(_)) => {}
            (
                IndexUpdate::Update { throughput: units @ Some((read, write)), limits, .. },
                Some(at),
            ) => {
                check_updated_throughput(name, *units, billing)?;
                let new = capacity(name, *units, billing)?;
                let old = table.settings.features.indexes[at].declared_capacity.replace(new);
                if old == Some(new) && limits.is_empty() {
                    return Err(same_throughput(&format!("index {name}"), (*read, *write)));
                }
            }
            (IndexUpdate::Delete { .. }, Some(at)) => {
                drop(table.settings.features.indexes.remove(at))
            }
            (_, None) if features.index(name).is_some_and(|it| it.is_local) => {
                return Err(Error::invalid_parameter(format_args!(
                    "Index {name} is a local secondary index, which cannot be updated or deleted"
                )));
            }
            (_, None) => return Err(no_index(name, table)),
        }
        self.limits().apply(&mut table.settings, Some(name), billing)
    }
}

/// The error for an UpdateTable that gives `owner`, the table or an index, the throughput that it has.
pub(super) fn same_throughput(owner: &str, (read, write): (u64, u64)) -> Error {
    let kind = owner.split(' ').next().unwrap_or_default();
    Error::validation(format!(
        "The provisioned throughput for the {owner} will not change. The requested value equals the current value. \
         Current ReadCapacityUnits provisioned for the {kind}: {read}. Requested ReadCapacityUnits: {read}. Current \
         WriteCapacityUnits provisioned for the {kind}: {write}. Requested WriteCapacityUnits: {write}. Refer to the \
         Amazon DynamoDB Developer Guide for current limits and how to request higher limits."
    ))
}
