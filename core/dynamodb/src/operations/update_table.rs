//! UpdateTable, and the read-modify-write of a table's settings that other operations share with it.

use std::fmt::Debug;
use std::ops::ControlFlow;

use forebay_core::admission::Capacity;
use forebay_core::message::{ConfigureTarget, ErrorCode};
use serde_json::{Value, json};

use super::create_table::{Declared, Named, check_defined_once, read_named};
use super::index_definition::{self, IndexUpdate, same_throughput};
use super::names::table_name;
use super::needs::{Asked, Asker, Need};
use super::table_description::{INDEX_LISTS, Table, configure_request, describe_request};
use super::table_reader::{Settling, TableReader};
use super::vector_definition::{self, VectorUpdate};
use super::{Context, Next, Operation, Parsed};
use crate::error::{Error, Exception, Result};
use crate::json::Params;
use crate::native::NativeReply;

/// Concurrent changes after which an operation gives up.
const CONFLICTS_MAX: u32 = 16;

/// A change to a table's settings.
pub(super) trait Change: Debug + Send + 'static {
    /// Whether the response has the `TableDescription`; otherwise it is [`Change::response`].
    const IS_DESCRIBED: bool = false;

    /// Changes `table.settings`. True if that declares a capacity.
    fn apply(&self, table: &mut Table) -> Result<bool>;

    /// Adds the change's condition keys.
    fn describe<'a>(&'a self, need: Need<'a>) -> Need<'a> {
        need
    }

    /// The new [KMS key](super::encryption) to describe.
    fn kms_key(&self, _context: &Context) -> Result<Option<String>> {
        Ok(None)
    }

    fn response(&self) -> Value {
        json!({})
    }

    /// The index that the change creates.
    fn new_index(&self) -> Option<&str> {
        None
    }

    /// The error to report instead of the usual one for a table that does not exist.
    fn missing(&self, usual: Error) -> Error {
        usual
    }
}

/// What the next reply is about.
#[derive(Debug)]
enum Stage {
    Reading,
    Storing { changes_features: bool },
    Settling(Box<Settling>),
    Counting,
}

/// Reads the settings and stores their next revision; starts again if another change came first.
#[derive(Debug)]
struct Modify<C> {
    name: String,
    change: C,
    stage: Stage,
    conflicts: u32,
    reader: TableReader,
}

pub(super) fn modify(name: String, change: impl Change) -> Parsed {
    let (stage, reader) = (Stage::Reading, TableReader::default());
    Ok(Box::new(Modify { name, change, stage, conflicts: 0, reader }))
}

impl<C: Change> Modify<C> {
    fn store(&mut self, context: &Context, mut table: Table) -> Result<Next> {
        let (before, billing) = (table.settings.features.clone(), table.billing());
        let enforce_capacity = self.change.apply(&mut table)? && context.options.enforce_capacity;
        table.note_billing(billing, context);
        let Table { record, mut settings, .. } = table;
        settings.features.validate(&record.schema).map_err(Error::invalid_parameter)?;
        if let Some(arn) = self.change.kms_key(context)? {
            settings.set_kms_key(arn);
        }
        settings.revision += 1;
        self.stage = Stage::Storing { changes_features: settings.features != before };
        Ok(configure_request(
            ConfigureTarget::Existing(record.id.0),
            &settings,
            enforce_capacity,
            None,
        ))
    }

    fn finish(&mut self, context: &Context, table: Table) -> Next {
        if !C::IS_DESCRIBED {
            return Next::json(&self.change.response());
        }
        self.stage = Stage::Counting;
        let counted = self.reader.count(table);
        self.described(context, counted)
    }

    fn described(&self, context: &Context, counted: ControlFlow<Table, Next>) -> Next {
        let mut description = match counted {
            ControlFlow::Continue(next) => return next,
            ControlFlow::Break(table) => table.to_json(context),
        };
        // As in DynamoDB, the response shows a new index's first state, however far a small table has come since.
        if let Some(name) = self.change.new_index() {
            description["TableStatus"] = json!("UPDATING");
            let members = description.as_object_mut().into_iter().flatten();
            let lists = members.filter(|(member, _)| INDEX_LISTS.contains(&member.as_str()));
            let indexes = lists.filter_map(|(_, list)| list.as_array_mut()).flatten();
            for index in indexes.filter(|it| it["IndexName"] == name) {
                (index["IndexStatus"], index["Backfilling"]) = (json!("CREATING"), json!(false));
                (index["ItemCount"], index["IndexSizeBytes"]) = (json!(0), json!(0));
            }
        }
        Next::json(&json!({ "TableDescription": description }))
    }
}

impl<C: Change> Operation for Modify<C> {
    fn ask(&self, asker: &Asker<'_>) -> Asked {
        asker.ask_for_tables(self, |need| self.change.describe(need))
    }

    fn resources(&self) -> &[String] {
        std::slice::from_ref(&self.name)
    }

    fn start(&mut self, _: &Context) -> Result<Next> {
        Ok(describe_request(&self.name))
    }

    fn reply(&mut self, context: &Context, _: usize, reply: &NativeReply) -> Result<Next> {
        match &mut self.stage {
            Stage::Reading => match Table::from_reply(reply, &self.name) {
                Err(error) if error.exception == Exception::ResourceNotFound => {
                    Err(self.change.missing(error))
                }
                table => self.store(context, table?),
            },
            Stage::Storing { .. } if reply.error_code() == Some(ErrorCode::ConditionFailed) => {
                self.conflicts += 1;
                self.stage = Stage::Reading;
                match self.conflicts < CONFLICTS_MAX {
                    true => self.start(context),
                    false => Err(Error::new(
                        Exception::LimitExceeded,
                        "Too many concurrent changes to this table",
                    )),
                }
            }
            Stage::Storing { changes_features } => {
                let table = Table::from_reply(reply, &self.name)?;
                if !*changes_features || table.is_settled() {
                    return Ok(self.finish(context, table));
                }
                self.stage = Stage::Settling(Box::new(Settling::new(table)));
                self.start(context)
            }
            Stage::Settling(settling) => {
                if let Some(pause) = settling.reply(reply) {
                    return Ok(pause);
                }
                let table = settling.table();
                Ok(self.finish(context, table))
            }
            Stage::Counting => {
                let counted = self.reader.reply(reply, &self.name)?;
                Ok(self.described(context, counted))
            }
        }
    }
}

/// What an UpdateTable asks for.
#[derive(Debug)]
struct Update {
    declared: Declared,
    /// They matter only to a new index, and tools send them with every update.
    attribute_types: Named,
    indexes: Vec<IndexUpdate>,
    vector: Option<VectorUpdate>,
}

pub(super) fn parse(params: &mut Params<'_>) -> Parsed {
    let name = table_name(params)?;
    if params.peek("ReplicaUpdates").is_some() {
        return super::replicas::parse(name, params);
    }
    let attribute_types = read_named(params, "AttributeDefinitions")?.unwrap_or_default();
    let declared = Declared::read(params)?;
    let vector = VectorUpdate::read(params)?;
    let indexes = IndexUpdate::read_all(params)?;
    declared.stream_view()?;
    check_defined_once(&attribute_types)?;
    if !declared.has_billing()
        && !declared.has_stream()
        && indexes.is_empty()
        && vector.is_none()
        && declared.limits.is_empty()
        && declared.encryption.is_none()
        && declared.infrequent_access.or(declared.deletion_protection).is_none()
    {
        return Err(Error::validation(
            "At least one of ProvisionedThroughput, BillingMode, StreamSpecification, GlobalSecondaryIndexUpdates, \
             OnDemandThroughput, WarmThroughput, SSESpecification, TableClass or DeletionProtectionEnabled is required",
        ));
    }
    modify(name, Update { declared, attribute_types, indexes, vector })
}

impl Update {
    fn apply_to_indexes(&self, table: &mut Table, was_on_demand: bool) -> Result<()> {
        let billing = table.billing();
        for update in &self.indexes {
            update.apply(table, &self.attribute_types)?;
        }
        if let Some(update) = &self.vector {
            // Attributes that the table has defined need no second definition.
            let indexes = table.settings.features.indexes.iter();
            let keys = table.record.schema.keys().chain(indexes.flat_map(|it| it.schema.keys()));
            let mut types = self.attribute_types.clone();
            types.extend(keys.map(|key| (key.name.clone(), key.key_type.name())));
            update.apply(table, &types)?;
        }
        if was_on_demand == (billing == Capacity::OnDemand) {
            return Ok(());
        }
        // Global indexes follow their table's billing mode, and a provisioned one needs its own throughput.
        for index in table.settings.features.indexes.iter_mut().filter(|index| !index.is_local) {
            if index.is_vector() {
                vector_definition::check_billing(billing)?;
            } else if !was_on_demand
                || !matches!(index.declared_capacity, Some(Capacity::Provisioned { .. }))
            {
                index.declared_capacity =
                    Some(index_definition::capacity(&index.name, None, billing)?);
            }
        }
        Ok(())
    }

    fn apply_to_stream(&self, table: &mut Table) -> Result<()> {
        let (current, name) = (&mut table.settings.features.stream_view, &table.record.name);
        let problem = match (*current, self.declared.stream_view()?) {
            (Some(_), Some(_)) => "Table already has an enabled stream",
            (None, None) => "Table has no stream to disable",
            (_, view) => {
                *current = view;
                return Ok(());
            }
        };
        Err(Error::validation(format!("{problem}: TableName: {name}")))
    }
}

impl Change for Update {
    const IS_DESCRIBED: bool = true;

    fn new_index(&self) -> Option<&str> {
        if let Some(VectorUpdate::Create(new)) = &self.vector {
            return Some(&new.name);
        }
        self.indexes.iter().find(|it| matches!(it, IndexUpdate::Create(_))).map(IndexUpdate::name)
    }

    fn kms_key(&self, context: &Context) -> Result<Option<String>> {
        self.declared.encryption.as_ref().map(|it| it.key_arn(context)).transpose()
    }

    fn apply(&self, table: &mut Table) -> Result<bool> {
        let (declared, current) = (&self.declared, table.billing());
        if declared.has_billing() {
            let capacity = declared.capacity(current == Capacity::OnDemand)?;
            if let Capacity::Provisioned { read_units, write_units } = capacity
                && capacity == current
                && self.indexes.is_empty()
                && declared.limits.is_empty()
            {
                return Err(same_throughput("table", (read_units, write_units)));
            }
            table.settings.declared_capacity = Some(capacity);
        }
        self.apply_to_indexes(table, current == Capacity::OnDemand)?;
        if declared.has_stream() {
            self.apply_to_stream(table)?;
        }
        let (billing, settings) = (table.billing(), &mut table.settings);
        declared.limits.apply(settings, None, billing)?;
        // A maximum binds only a table that is metered.
        let sets_maximum = declared.limits.sets_maximum()
            || self.indexes.iter().any(|it| it.limits().sets_maximum());
        if sets_maximum {
            settings.declared_capacity = Some(billing);
        }
        settings.history.has_class |= declared.infrequent_access.is_some();
        settings.infrequent_access =
            declared.infrequent_access.unwrap_or(settings.infrequent_access);
        settings.deletion_protection =
            declared.deletion_protection.unwrap_or(settings.deletion_protection);
        Ok(declared.has_billing() || sets_maximum)
    }
}
