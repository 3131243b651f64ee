//! GetItem, PutItem, UpdateItem and DeleteItem. Each operation sends one request of Forebay's native protocol. Further
//! requests are sent only to get item collection metrics.

use forebay_core::message::{ArchivedWriteReply, ErrorCause, GetRequest, Kind, ReturnValues};

use super::capacity::{Consumed, Report};
use super::clauses::{Clause, Clauses, Containers, Source};
use super::collection_metrics::CollectionMetrics;
use super::key::key_of_key;
use super::names::table_name;
use super::needs::{Asked, Asker, Need};
use super::write_request::{Action, WriteRequest};
use super::{Context, Next, Operation, Parsed};
use crate::auth::Right;
use crate::error::{Error, Result};
use crate::json::{ObjectWriter, Params, Raw, decode_item, is_too_large};
use crate::native::{self, NativeReply, NativeRequest};

#[derive(Debug)]
struct Get {
    table_name: [String; 1],
    key: Vec<u8>,
    clauses: Clauses,
    consistent: bool,
    report: Report,
}

pub(super) fn get(params: &mut Params<'_>) -> Parsed {
    let table_name = [table_name(params)?];
    let key = params.require("Key").raw("Key");
    let report = Report::read(params)?;
    let consistent = params.get("ConsistentRead")?.unwrap_or(false);
    let source = Source::read(params, &[Clause::Projection])?;
    params.finish()?;
    let key = decode_required(key)?;
    Ok(Box::new(Get { table_name, key, clauses: source.compile()?, consistent, report }))
}

fn decode_required(item: Option<Raw<'_>>) -> Result<Vec<u8>> {
    decode_item(item.expect("its absence is a violated constraint"))
}

impl Operation for Get {
    fn ask(&self, asker: &Asker<'_>) -> Asked {
        let need = Need::new(forebay_policy::Action::GetItem, Right::Read, &self.table_name[0])
            .reporting(self.report);
        let need = need.item(asker.table(0), &self.key).naming(&self.clauses.projection_attributes);
        asker.ask(&need.projecting(self.clauses.projection.is_some()))
    }

    fn table_names(&self) -> &[String] {
        &self.table_name
    }

    fn start(&mut self, context: &Context) -> Result<Next> {
        let table = &context.tables[0];
        key_of_key(table, &self.key)?;
        self.clauses.containers.check_read(context, table)?;
        let get = GetRequest {
            table: table.id.0,
            epoch: 0,
            key: &self.key,
            projection: self.clauses.projection.clone(),
            consistent: self.consistent,
        };
        Ok(Next::send(NativeRequest::new(&get).metered(self.report.is_wanted())))
    }

    fn reply(&mut self, context: &Context, _: usize, reply: &NativeReply) -> Result<Next> {
        let [name] = &self.table_name;
        let (reply, consumed) = reply.read_get(|| context.table_arn(name))?;
        let mut body = ObjectWriter::new();
        if let Some(item) = reply.item.as_ref() {
            body.stored_item("Item", item)?;
        }
        self.report.write(&mut body, context.as_given(name), consumed);
        Ok(Next::Done(body.finish()))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verb {
    Put,
    Update,
    Delete,
}

#[derive(Debug)]
struct Write {
    table_name: [String; 1],
    request: WriteRequest,
    condition_attributes: Vec<String>,
    containers: Containers,
    is_legacy: bool,
    report: Report,
    metrics: CollectionMetrics,
    /// The part of the response's JSON body that has been built so far.
    body: ObjectWriter,
}

pub(super) fn put(params: &mut Params<'_>) -> Parsed {
    write(params, Verb::Put, "Item", &[Clause::Condition])
}

pub(super) fn update(params: &mut Params<'_>) -> Parsed {
    write(params, Verb::Update, "Key", &[Clause::Update, Clause::Condition])
}

pub(super) fn delete(params: &mut Params<'_>) -> Parsed {
    write(params, Verb::Delete, "Key", &[Clause::Condition])
}

fn write(
    params: &mut Params<'_>,
    verb: Verb,
    attributes: &str,
    clauses: &'static [Clause],
) -> Parsed {
    let table_name = [table_name(params)?];
    let attributes = params.require(attributes).raw(attributes);
    let report = Report::read(params)?;
    let metrics = CollectionMetrics::read(params)?;
    let choices = ["ALL_NEW", "UPDATED_OLD", "ALL_OLD", "NONE", "UPDATED_NEW"];
    let return_values = match params.choice("ReturnValues", &choices)? {
        Some("ALL_OLD") => ReturnValues::AllOld,
        Some("ALL_NEW") => ReturnValues::AllNew,
        Some("UPDATED_OLD") => ReturnValues::UpdatedOld,
        Some("UPDATED_NEW") => ReturnValues::UpdatedNew,
        _ => ReturnValues::None,
    };
    let on_failure = params.choice("ReturnValuesOnConditionCheckFailure", &["ALL_OLD", "NONE"])?;
    let source = Source::read(params, clauses)?;
    params.finish()?;
    let attributes = match decode_required(attributes) {
        Err(error) if is_too_large(&error) => return Ok(Box::new(Oversized { table_name, error })),
        decoded => decoded?,
    };
    if verb != Verb::Update && !matches!(return_values, ReturnValues::None | ReturnValues::AllOld) {
        return Err(Error::validation("ReturnValues can only be ALL_OLD or NONE"));
    }
    let Clauses { update, condition, condition_attributes, containers, is_legacy, .. } =
        source.compile()?;
    let action = match verb {
        Verb::Put => Action::Put,
        Verb::Update => Action::Update(update.unwrap_or_default()),
        Verb::Delete => Action::Delete,
    };
    let return_old_on_failure = on_failure == Some("ALL_OLD");
    let request =
        WriteRequest { action, attributes, condition, return_values, return_old_on_failure };
    Ok(Box::new(Write {
        table_name,
        request,
        condition_attributes,
        containers,
        is_legacy,
        report,
        metrics,
        body: ObjectWriter::new(),
    }))
}

/// A write of too large an item. DynamoDB reports a missing table first.
#[derive(Debug)]
struct Oversized {
    table_name: [String; 1],
    error: Error,
}

impl Operation for Oversized {
    fn table_names(&self) -> &[String] {
        &self.table_name
    }

    fn start(&mut self, _: &Context) -> Result<Next> {
        Err(self.error.clone())
    }

    fn reply(&mut self, _: &Context, _: usize, _: &NativeReply) -> Result<Next> {
        unreachable!("it sends nothing")
    }
}

impl Operation for Write {
    fn ask(&self, asker: &Asker<'_>) -> Asked {
        let need =
            Need::new(asker.action(), Right::Write, &self.table_name[0]).reporting(self.report);
        asker.ask(&need.writing(asker.table(0), &self.request).naming(&self.condition_attributes))
    }

    fn table_names(&self) -> &[String] {
        &self.table_name
    }

    fn start(&mut self, context: &Context) -> Result<Next> {
        let table = &context.tables[0];
        self.request.check(table)?;
        self.request.check_given_size()?;
        self.containers.check(table)?;
        let indexes = context.indexes_of(table);
        self.request.check_index_keys(indexes)?;
        Ok(Next::send(self.report.meter(self.request.to_native(table), indexes)))
    }

    fn reply(&mut self, context: &Context, index: usize, reply: &NativeReply) -> Result<Next> {
        match self.metrics.is_measuring() {
            true => self.metrics.reply(index, reply),
            false => self.written(context, reply).map_err(|error| self.reworded(error))?,
        }
        Ok(self.metrics.next(context).unwrap_or_else(|| {
            let mut body = std::mem::replace(&mut self.body, ObjectWriter::new());
            self.metrics.write(&mut body);
            Next::Done(body.finish())
        }))
    }
}

impl Write {
    /// Rewords the error for an operand of the wrong type, if the request uses the legacy parameter `AttributeUpdates`.
    /// The message from the partition's leader mentions an update expression, which such a request does not have.
    fn reworded(&self, error: Error) -> Error {
        match self.is_legacy && error.cause == ErrorCause::OperandType {
            true => Error::validation("Type mismatch for attribute to update"),
            false => error,
        }
    }

    fn written(&mut self, context: &Context, reply: &NativeReply) -> Result<()> {
        let [name] = &self.table_name;
        let (written, units) =
            reply.read::<ArchivedWriteReply<'_>>(Kind::WriteReply, || context.table_arn(name))?;
        if let Some(attributes) = native::unless_empty(written.attributes.as_deref())? {
            self.body.stored_item("Attributes", attributes)?;
        }
        let consumed = Consumed::new(units, reply.index_units()?);
        self.report.write(&mut self.body, context.as_given(name), consumed);
        self.metrics.add(context, 0, &self.request.attributes);
        Ok(())
    }
}
