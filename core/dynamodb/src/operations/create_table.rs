//! CreateTable, and the parameters that it shares with UpdateTable.

use std::collections::BTreeSet;

use forebay_core::admission::Capacity;
use forebay_core::ids::TableId;
use forebay_core::limits::KEY_ATTRIBUTE_NAME_BYTES_MAX;
use forebay_core::message::{
    ArchivedTableReply, ConfigureTarget, CreateTableRequest, ErrorCode, Kind,
};
use forebay_core::table::{
    Features, Index, IndexSchema, KEY_PART_ATTRIBUTES_MAX, KeyAttribute, KeySchema, KeyType,
    StreamView, TableRecord, TableSettings, TableStatus,
};
use forebay_policy::Action;
use serde_json::json;

use super::encryption::Encryption;
use super::index_definition::Definitions;
use super::names::table_name;
use super::needs::{Asked, Asker, Need};
use super::policy_document::{normalized, parse_policy};
use super::resource_policy::{self, ALL_RIGHTS};
use super::table_description::{Table, Totals, configure_request, describe_request};
use super::table_reader::Settling;
use super::tags::{check_tags, read_tags};
use super::throughput::Requested;
use super::{Context, Next, Operation, Parsed, vector_definition};
use crate::auth::{AccessCommand, Resource, Right};
use crate::error::{Error, Exception, Result};
use crate::json::{Document, Params, Style};
use crate::native::{self, NativeReply, unreadable};

/// DynamoDB's default quota of read units, and of write units, for one table.
pub(super) const TABLE_UNITS_MAX: u64 = 40_000;

/// Beyond this, units are invalid rather than above a quota.
const VALID_UNITS_MAX: u64 = 1_000_000_000_000;
const MODES: [&str; 2] = ["PROVISIONED", "PAY_PER_REQUEST"];

/// The settings that a request declares.
#[derive(Clone, Debug, Default)]
pub(super) struct Declared {
    mode: Option<&'static str>,
    /// Read and write units.
    throughput: Option<(u64, u64)>,
    pub(super) infrequent_access: Option<bool>,
    pub(super) deletion_protection: Option<bool>,
    /// `StreamEnabled`, and `StreamViewType`.
    stream: Option<(bool, Option<StreamView>)>,
    pub(super) limits: Requested,
    pub(super) encryption: Option<Encryption>,
}

impl Declared {
    pub(super) fn read(params: &mut Params<'_>) -> Result<Declared> {
        let mut declared = Declared::read_billing(params, "BillingMode", "ProvisionedThroughput")?;
        // The service model lacks this older name of `BillingMode`.
        declared.mode = declared.mode.or(params.choice("TableThroughputMode", &MODES)?);
        declared.infrequent_access = match params.text("TableClass")?.as_deref() {
            None => None,
            Some("STANDARD") => Some(false),
            Some("STANDARD_INFREQUENT_ACCESS") => Some(true),
            Some(_) => {
                params.check_constraints()?;
                return Err(Error::validation(
                    "Invalid table-class parameter provided. Please try again with a valid table-class value: \
                     [STANDARD, STANDARD_INFREQUENT_ACCESS].",
                ));
            }
        };
        if let Some(mut stream) = params.object("StreamSpecification")? {
            let is_enabled = stream.require("StreamEnabled").get("StreamEnabled")?;
            let name = stream.choice("StreamViewType", &StreamView::ALL.map(StreamView::name))?;
            let view = StreamView::ALL.into_iter().find(|view| Some(view.name()) == name);
            declared.stream = is_enabled.map(|is_enabled| (is_enabled, view));
            stream.reject_unread()?;
        }
        declared.limits = Requested::read(params)?;
        declared.encryption = Encryption::read(params, "SSESpecification")?;
        declared.deletion_protection = params.get("DeletionProtectionEnabled")?;
        Ok(declared)
    }

    /// What a restore declares.
    pub(super) fn read_overrides(params: &mut Params<'_>) -> Result<Declared> {
        let mut declared =
            Declared::read_billing(params, "BillingModeOverride", "ProvisionedThroughputOverride")?;
        declared.limits = Requested::read_override(params)?;
        declared.encryption = Encryption::read(params, "SSESpecificationOverride")?;
        Ok(declared)
    }

    fn read_billing(params: &mut Params<'_>, mode: &str, units: &str) -> Result<Declared> {
        let mode = params.choice(mode, &MODES)?;
        Ok(Declared { mode, throughput: read_throughput(params, units)?, ..Declared::default() })
    }

    pub(super) fn has_stream(&self) -> bool {
        self.stream.is_some()
    }

    /// The view of the stream that the request enables.
    pub(super) fn stream_view(&self) -> Result<Option<StreamView>> {
        match self.stream {
            Some((true, None)) => Err(Error::invalid_parameter(
                "StreamViewType must be specified when StreamEnabled is true",
            )),
            Some((true, view)) => Ok(view),
            _ => Ok(None),
        }
    }

    /// The same for a new table.
    fn first_stream_view(&self) -> Result<Option<StreamView>> {
        match self.stream {
            Some((false, Some(_))) => Err(Error::invalid_parameter(
                "Table is being created with a stream disabled, UpdateViewType should not be specified",
            )),
            _ => self.stream_view(),
        }
    }

    pub(super) fn has_billing(&self) -> bool {
        self.mode.is_some() || self.throughput.is_some()
    }

    /// The declared capacity; `is_on_demand` applies if the request names no billing mode.
    pub(super) fn capacity(&self, is_on_demand: bool) -> Result<Capacity> {
        match (self.mode.map_or(is_on_demand, |mode| mode == "PAY_PER_REQUEST"), self.throughput) {
            (true, None) => Ok(Capacity::OnDemand),
            (true, Some(_)) => Err(Error::invalid_parameter(
                "Neither ReadCapacityUnits nor WriteCapacityUnits can be specified when BillingMode is PAY_PER_REQUEST",
            )),
            (false, None) => Err(Error::invalid_parameter(
                "ReadCapacityUnits and WriteCapacityUnits must both be specified when BillingMode is PROVISIONED",
            )),
            (false, Some(units)) => provisioned(units),
        }
    }
}

/// Reads optional read and write units.
pub(super) fn read_throughput(
    params: &mut Params<'_>,
    parameter: &str,
) -> Result<Option<(u64, u64)>> {
    let Some(mut units) = params.object(parameter)? else { return Ok(None) };
    // dynamodb-admin sends them as strings, which DynamoDB Local accepts.
    let mut count = |name| units.require(name).quotable_integer(name, 1..=i64::MAX);
    let (write_units, read_units) = (count("WriteCapacityUnits")?, count("ReadCapacityUnits")?);
    units.reject_unread()?;
    Ok(read_units.zip(write_units).map(|(read, write)| (read as u64, write as u64)))
}

/// The capacity of a table or global index, if it is within the quota.
pub(super) fn provisioned((read_units, write_units): (u64, u64)) -> Result<Capacity> {
    for (units, name) in [(read_units, "ReadCapacityUnits"), (write_units, "WriteCapacityUnits")] {
        if units > VALID_UNITS_MAX {
            let problem = format!("Given value {units} for {name} is out of bounds");
            return Err(Error::invalid_parameter(problem));
        }
    }
    if read_units.max(write_units) > TABLE_UNITS_MAX {
        let message = format!(
            "Subscriber limit exceeded: A table has at most {TABLE_UNITS_MAX} read and write capacity units"
        );
        return Err(Error::new(Exception::LimitExceeded, message));
    }
    Ok(Capacity::Provisioned { read_units, write_units })
}

/// Attribute names, each with a key type or an attribute type.
pub(super) type Named = Vec<(String, &'static str)>;

/// Reads `KeySchema` or `AttributeDefinitions`. The result is meaningless after a violation.
pub(super) fn read_named(params: &mut Params<'_>, parameter: &str) -> Result<Option<Named>> {
    let (member, choices): (_, &[&str]) = match parameter {
        "KeySchema" => ("KeyType", &["HASH", "RANGE"]),
        _ => ("AttributeType", &["B", "N", "S"]),
    };
    params.objects(parameter, 0..=usize::MAX, |element| {
        let name = element
            .require("AttributeName")
            .sized_text("AttributeName", 1..=KEY_ATTRIBUTE_NAME_BYTES_MAX)?;
        let choice = element.require(member).choice(member, choices)?;
        Ok((name.unwrap_or_default().into_owned(), choice.unwrap_or_default()))
    })
}

/// Reads a `KeySchema` of at most so many attributes.
pub(super) fn read_keys(params: &mut Params<'_>, attributes_max: usize) -> Result<Named> {
    let named = read_named(params.require("KeySchema"), "KeySchema")?;
    if let Some(keys) = &named {
        let elements = keys
            .iter()
            .map(|(name, role)| format!("KeySchemaElement(attributeName={name}, keyType={role})"));
        let shown = format!("[{}]", Vec::from_iter(elements).join(", "));
        params.check_length("KeySchema", &shown, keys.len(), 1..=attributes_max);
    }
    Ok(named.unwrap_or_default())
}

#[derive(Debug)]
pub(super) struct Create {
    name: String,
    schema: KeySchema,
    settings: TableSettings,
    encryption: Option<Encryption>,
    /// The `ResourcePolicy`, until it is stored. That happens first, so that the table is never without it.
    policy: Option<String>,
    /// The revision of that policy, once it is stored.
    policy_revision: Option<u64>,
    /// Once a table with indexes or a stream has been created.
    settling: Option<Settling>,
}

pub(super) fn parse(params: &mut Params<'_>) -> Parsed {
    with_policy(params, false)
}

/// DynamoDB Local accepts unused attribute definitions beside secondary indexes, and some libraries rely on that.
pub(super) fn parse_like_local(params: &mut Params<'_>) -> Parsed {
    with_policy(params, true)
}

fn with_policy(params: &mut Params<'_>, allows_unused: bool) -> Parsed {
    let policy = params.text("ResourcePolicy")?.map(|it| it.into_owned());
    let create = read_with(params, allows_unused)?;
    policy.as_deref().map(|it| parse_policy(it, false)).transpose()?;
    Ok(Box::new(Create { policy: policy.map(normalized), ..create }))
}

pub(super) fn read(params: &mut Params<'_>) -> Result<Create> {
    read_with(params, false)
}

/// Validates the body of a CreateTable request, and returns the table's key and settings.
///
/// # Errors
/// The message with which the API would reject the request, or the name of a member that it would ignore.
pub fn table_from_json(body: &[u8]) -> std::result::Result<(KeySchema, TableSettings), String> {
    let document = Document::of_body(body).map_err(|it| it.message)?;
    let params = Params::new(document.root(), Style::of("CreateTable"));
    let mut params = params.map_err(|it| it.message)?;
    let Create { schema, settings, .. } = read(&mut params).map_err(|it| it.message)?;
    match params.into_notes().1.first() {
        Some(name) => Err(format!("{name} is no parameter of CreateTable")),
        None => Ok((schema, settings)),
    }
}

fn read_with(params: &mut Params<'_>, allows_unused: bool) -> Result<Create> {
    if params.peek("TableName").is_none() {
        return Err(Error::validation(
            "The parameter 'TableName' is required but was not present in the request",
        ));
    }
    let name = table_name(params)?;
    let definitions = read_named(params.require("AttributeDefinitions"), "AttributeDefinitions")?;
    let keys = read_keys(params, 2)?;
    let declared = Declared::read(params)?;
    let tags = read_tags(params)?;
    let requested = Definitions::read(params)?;
    let vectors = vector_definition::read_list(params, "VectorIndexes")?.unwrap_or_default();
    params.finish()?;
    let definitions = definitions.unwrap_or_default();
    let schema = key_schema(&keys, &definitions)?;
    check_defined_once(&definitions)?;
    check_tags(&tags)?;
    let capacity = declared.capacity(false)?;
    let mut indexes = requested.indexes(&schema, &definitions, capacity)?;
    for vector in &vectors {
        vector.add_to(&mut indexes, &definitions, capacity)?;
    }
    if !allows_unused || indexes.is_empty() {
        check_all_used(&definitions, &schema, &indexes)?;
    }
    let features =
        Features { indexes, stream_view: declared.first_stream_view()?, ttl_attribute: None };
    features.validate(&schema).map_err(Error::invalid_parameter)?;
    let mut settings = TableSettings {
        features,
        declared_capacity: Some(capacity),
        deletion_protection: declared.deletion_protection.unwrap_or(false),
        infrequent_access: declared.infrequent_access.unwrap_or(false),
        archive_disabled: false,
        ..TableSettings::default()
    };
    settings.history.has_class = declared.infrequent_access.is_some();
    declared.limits.apply(&mut settings, None, capacity)?;
    requested.apply_limits(&mut settings, capacity)?;
    settings.tags.extend(tags);
    Ok(Create {
        name,
        schema,
        settings,
        encryption: declared.encryption,
        policy: None,
        policy_revision: None,
        settling: None,
    })
}

pub(super) fn first_repeated<'n>(
    names: impl IntoIterator<Item = &'n String>,
) -> Option<&'n String> {
    let mut seen = BTreeSet::new();
    names.into_iter().find(|name| !seen.insert(*name))
}

pub(super) fn check_defined_once(definitions: &Named) -> Result<()> {
    first_repeated(definitions.iter().map(|(name, _)| name)).map_or(Ok(()), |name| {
        Err(Error::invalid_parameter(format_args!("Attribute Name is duplicated: {name}")))
    })
}

fn check_all_used(definitions: &Named, table: &KeySchema, indexes: &[Index]) -> Result<()> {
    let keys = table.keys().chain(indexes.iter().flat_map(|index| index.schema.keys()));
    let used: BTreeSet<&str> = keys.map(|key| key.name.as_str()).collect();
    match indexes {
        _ if used.len() == definitions.len() => Ok(()),
        [] => Err(Error::invalid_parameter(
            "Number of attributes in KeySchema does not exactly match number of attributes defined in AttributeDefinitions",
        )),
        _ => Err(Error::invalid_parameter(format_args!(
            "Some AttributeDefinitions are not used. AttributeDefinitions: [{}], keys used: [{}]",
            names(definitions),
            Vec::from_iter(used).join(", ")
        ))),
    }
}

fn names(list: &Named) -> String {
    list.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", ")
}

/// The schema of a global index.
pub(super) fn global_key_schema(keys: &Named, definitions: &Named) -> Result<IndexSchema> {
    let count = keys.iter().take_while(|(_, role)| *role == "HASH").count();
    let problem = if count == 0 || (count == 1 && keys.len() <= 2) {
        return key_schema(keys, definitions).map(IndexSchema::from);
    } else if keys[count..].iter().any(|(_, role)| *role == "HASH") {
        "All HASH key attributes must precede the RANGE key attributes"
    } else if count.max(keys.len() - count) > KEY_PART_ATTRIBUTES_MAX {
        "A global secondary index has at most 4 HASH and 4 RANGE key attributes"
    } else if first_repeated(keys.iter().map(|(name, _)| name)).is_some() {
        "Two elements in the KeySchema have the same name"
    } else {
        let mut partition = attributes(keys, definitions)?;
        return Ok(IndexSchema { sort: partition.split_off(count), partition });
    };
    Err(Error::validation(format!("Invalid KeySchema: {problem}")))
}

/// The schema of a table or local index.
pub(super) fn key_schema(keys: &Named, definitions: &Named) -> Result<KeySchema> {
    let invalid = |message: &str| Err(Error::validation(message));
    match &keys[..] {
        // The grammar is DynamoDB's.
        _ if definitions.len() < keys.len() => {
            return invalid("Invalid KeySchema: Some index key attribute have no definition");
        }
        [(_, "RANGE"), ..] => {
            return invalid("Invalid KeySchema: The first KeySchemaElement is not a HASH key type");
        }
        [_, (_, "HASH")] => {
            return invalid(
                "Invalid KeySchema: The second KeySchemaElement is not a RANGE key type",
            );
        }
        [(partition, _), (sort, _)] if partition == sort => {
            return invalid(
                "Both the Hash Key and the Range Key element in the KeySchema have the same name",
            );
        }
        _ => {}
    }
    let mut attributes = attributes(keys, definitions)?;
    Ok(KeySchema { partition: attributes.remove(0), sort: attributes.pop() })
}

fn attributes(keys: &Named, definitions: &Named) -> Result<Vec<KeyAttribute>> {
    let attribute = |(name, _): &(String, &str)| {
        let defined = definitions.iter().find(|(defined, _)| defined == name);
        let key_type = defined.and_then(|(_, letter)| KeyType::from_name(letter)).ok_or_else(|| {
            Error::invalid_parameter(format_args!(
                "Some index key attributes are not defined in AttributeDefinitions. Keys: [{}], AttributeDefinitions: [{}]",
                names(keys),
                names(definitions)
            ))
        });
        key_type.map(|key_type| KeyAttribute::new(name, key_type))
    };
    keys.iter().map(attribute).collect()
}

impl Create {
    fn apply_options(&mut self, context: &Context) -> Result<()> {
        self.settings.history.is_recovery_unrequested = context.options.starts_archive;
        if let Some(encryption) = &self.encryption {
            self.settings.set_kms_key(encryption.key_arn(context)?);
        }
        Ok(())
    }

    /// An item with the record and settings, for a node that creates the table, and gives it an id and a hash seed.
    pub(super) fn definition(&mut self, context: &Context) -> Result<Vec<u8>> {
        self.apply_options(context)?;
        let record = TableRecord {
            id: TableId(1),
            name: self.name.clone(),
            schema: self.schema.clone(),
            hash_seed: [0; 16],
            status: TableStatus::Creating,
            created_unix_millis: 0,
            founded: false,
            capacity: self.settings.declared_capacity.filter(|_| context.options.enforce_capacity),
        };
        Ok(self.settings.add_to(record.to_item()).to_bytes().expect("the tags were validated"))
    }
}

impl Operation for Create {
    fn needed_rights(&self, right: Right) -> Vec<(Right, &String)> {
        let rights = if self.policy.is_some() { &ALL_RIGHTS[..] } else { &[right] };
        rights.iter().map(|right| (*right, &self.name)).collect()
    }

    fn ask(&self, asker: &Asker<'_>) -> Asked {
        let tags = Vec::from_iter(self.settings.tags.clone());
        let ask = |action, right| asker.ask(&Need::new(action, right, &self.name).tagging(&tags));
        ask(Action::CreateTable, Right::Admin)?;
        if !tags.is_empty() {
            ask(Action::TagResource, Right::Admin)?;
        }
        let mut rights = ALL_RIGHTS.into_iter().filter(|_| self.policy.is_some());
        rights.try_for_each(|right| ask(Action::PutResourcePolicy, right))
    }

    fn resources(&self) -> &[String] {
        std::slice::from_ref(&self.name)
    }

    fn start(&mut self, context: &Context) -> Result<Next> {
        if self.settling.is_some() {
            return Ok(describe_request(&self.name));
        }
        self.apply_options(context)?;
        if let Some(text) = self.policy.clone() {
            let resource = Resource { table: self.name.clone(), is_stream: false };
            let put =
                AccessCommand::PutResourcePolicy { resource, text, expected: None, is_new: true };
            return Ok(resource_policy::send(put));
        }
        let KeySchema { partition, sort } = &self.schema;
        let letter = |key: &KeyAttribute| key.key_type.name().as_bytes()[0];
        let create = CreateTableRequest {
            name: &self.name,
            partition_key: &partition.name,
            partition_key_type: letter(partition),
            sort_key: sort.as_ref().map_or("", |sort| &sort.name),
            sort_key_type: sort.as_ref().map_or(0, letter),
            partitions: 0,
        };
        Ok(configure_request(
            ConfigureTarget::New(create),
            &self.settings,
            context.options.enforce_capacity,
            self.policy_revision,
        ))
    }

    fn reply(&mut self, context: &Context, _: usize, reply: &NativeReply) -> Result<Next> {
        if self.policy.take().is_some() {
            self.policy_revision = resource_policy::stored(reply, &self.name)?.map(|it| it.1);
            // Every router has a change of access within a second. The table must not exist before that.
            return Ok(Next::StartAfter { nanos: forebay_core::time::Nanos::PER_SECOND });
        }
        if let Some(settling) = &mut self.settling {
            if let Some(pause) = settling.reply(reply) {
                return Ok(pause);
            }
            let table = settling.table();
            return Ok(created(table, context));
        }
        if reply.error_code() == Some(ErrorCode::TableExists) {
            return Err(Error::new(
                Exception::ResourceInUse,
                format!("Table already exists: {}", self.name),
            ));
        }
        let (reply, _) = reply.read::<ArchivedTableReply<'_>>(Kind::TableReply, String::new)?;
        let record =
            TableRecord::from_item(native::item(&reply.description)?).map_err(|_| unreadable())?;
        let mut table = Table::new(record, self.settings.clone());
        // Only a description shows whether the leader has stored extended settings.
        if self.settings.features == Features::default() && self.settings.extended.is_none() {
            return Ok(created(table, context));
        }
        table.record.status = TableStatus::Creating;
        self.settling = Some(Settling::new(table));
        self.start(context)
    }
}

fn created(mut table: Table, context: &Context) -> Next {
    table.totals = Some(Totals::default());
    let indexes = table.settings.features.indexes.iter();
    table.index_totals = indexes.map(|index| (index.name.clone(), Totals::default())).collect();
    Next::json(&json!({ "TableDescription": table.to_json(context) }))
}
