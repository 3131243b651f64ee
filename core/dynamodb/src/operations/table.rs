//! DescribeTable, DeleteTable, ListTables, and the descriptions that hardly depend on a table.

use std::ops::ControlFlow;

use forebay_core::message::{ArchivedListTablesReply, DeleteTableRequest, Kind, ListTablesRequest};
use forebay_core::table::TableStatus;
use forebay_core::time::Nanos;
use serde_json::{Value, json};

use super::create_table::TABLE_UNITS_MAX;
use super::names::{optional_table_name, table_name};
use super::table_description::{INDEX_LISTS, Table, describe_request, naming_table};
use super::table_reader::TableReader;
use super::{Context, Next, Operation, Parsed};
use crate::error::{Error, Exception, Result};
use crate::json::Params;
use crate::native::{NativeReply, NativeRequest};

const LIST_TABLES_MAX: i64 = 100;
/// How often and how many times DeleteTable checks whether the name is free.
const DELETE_POLL_NANOS: u64 = 10 * Nanos::PER_MILLI;
const DELETE_POLLS_MAX: u32 = 100;

/// A response that is a function of one table.
#[derive(Debug)]
pub(super) struct Describe {
    pub(super) name: String,
    pub(super) respond: fn(Table) -> Value,
}

impl Operation for Describe {
    fn resources(&self) -> &[String] {
        std::slice::from_ref(&self.name)
    }

    fn start(&mut self, _: &Context) -> Result<Next> {
        Ok(describe_request(&self.name))
    }

    fn reply(&mut self, _: &Context, _: usize, reply: &NativeReply) -> Result<Next> {
        Ok(Next::json(&(self.respond)(Table::from_reply(reply, &self.name)?)))
    }
}

pub(super) fn only_table_name(params: &mut Params<'_>) -> Result<String> {
    let name = table_name(params)?;
    params.finish().map(|()| name)
}

#[derive(Debug)]
struct DescribeTable {
    name: String,
    reader: TableReader,
}

pub(super) fn describe(params: &mut Params<'_>) -> Parsed {
    Ok(Box::new(DescribeTable { name: only_table_name(params)?, reader: TableReader::default() }))
}

impl Operation for DescribeTable {
    fn resources(&self) -> &[String] {
        std::slice::from_ref(&self.name)
    }

    fn start(&mut self, _: &Context) -> Result<Next> {
        Ok(describe_request(&self.name))
    }

    fn reply(&mut self, context: &Context, _: usize, reply: &NativeReply) -> Result<Next> {
        Ok(match self.reader.reply(reply, &self.name)? {
            ControlFlow::Continue(next) => next,
            ControlFlow::Break(table) => Next::json(&json!({ "Table": table.to_json(context) })),
        })
    }
}

/// A response that needs no native request.
#[derive(Debug)]
pub(super) struct Local(pub(super) fn(&Context) -> Value);

impl Operation for Local {
    fn start(&mut self, context: &Context) -> Result<Next> {
        Ok(Next::json(&self.0(context)))
    }

    fn reply(&mut self, _: &Context, _: usize, _: &NativeReply) -> Result<Next> {
        unreachable!("nothing was sent")
    }
}

pub(super) fn describe_limits(params: &mut Params<'_>) -> Parsed {
    params.finish()?;
    Ok(Box::new(Local(|_| {
        json!({
            "AccountMaxReadCapacityUnits": 2 * TABLE_UNITS_MAX,
            "AccountMaxWriteCapacityUnits": 2 * TABLE_UNITS_MAX,
            "TableMaxReadCapacityUnits": TABLE_UNITS_MAX,
            "TableMaxWriteCapacityUnits": TABLE_UNITS_MAX,
        })
    })))
}

pub(super) fn describe_endpoints(params: &mut Params<'_>) -> Parsed {
    params.finish()?;
    Ok(Box::new(Local(
        |context| json!({ "Endpoints": [{ "Address": context.host, "CachePeriodInMinutes": 1440 }] }),
    )))
}

#[derive(Debug)]
struct List {
    start_after: String,
    limit: u32,
}

pub(super) fn list(params: &mut Params<'_>) -> Parsed {
    let start_after = optional_table_name(params, "ExclusiveStartTableName")?;
    let start_after = start_after.unwrap_or_else(|| params.namespace.to_string());
    let limit = params.integer("Limit", 1..=LIST_TABLES_MAX)?.unwrap_or(LIST_TABLES_MAX) as u32;
    params.finish()?;
    Ok(Box::new(List { start_after, limit }))
}

impl Operation for List {
    fn start(&mut self, _: &Context) -> Result<Next> {
        Ok(Next::send(NativeRequest::new(&ListTablesRequest {
            start_after: &self.start_after,
            limit: self.limit,
        })))
    }

    fn reply(&mut self, context: &Context, _: usize, reply: &NativeReply) -> Result<Next> {
        let (list, _) =
            reply.read::<ArchivedListTablesReply>(Kind::ListTablesReply, String::new)?;
        let mut names: Vec<&str> = list.names.iter().map(|name| name.as_str()).collect();
        names.retain(|name| context.namespace.contains(name));
        let mut body = json!({ "TableNames": names });
        if list.more && names.len() == list.names.len() {
            body["LastEvaluatedTableName"] = json!(names.last());
        }
        Ok(Next::json(&body))
    }
}

/// Describes the table, deletes it, and waits a moment for its name to be free: tests create it again at once.
#[derive(Debug)]
struct Delete {
    name: String,
    reader: TableReader,
    table: Option<Table>,
    /// Checks since the deletion was acknowledged.
    polls: Option<u32>,
}

pub(super) fn delete(params: &mut Params<'_>) -> Parsed {
    Ok(Box::new(Delete {
        name: only_table_name(params)?,
        reader: TableReader::default(),
        table: None,
        polls: None,
    }))
}

impl Operation for Delete {
    fn resources(&self) -> &[String] {
        std::slice::from_ref(&self.name)
    }

    fn start(&mut self, _: &Context) -> Result<Next> {
        Ok(describe_request(&self.name))
    }

    fn reply(&mut self, context: &Context, _: usize, reply: &NativeReply) -> Result<Next> {
        let name = &self.name;
        let Some(table) = &mut self.table else {
            let table = match self.reader.reply(reply, name)? {
                ControlFlow::Continue(next) => return Ok(next),
                ControlFlow::Break(table) => table,
            };
            let table = self.table.insert(table);
            if table.settings.deletion_protection && !table.settings.is_restoring() {
                return Err(Error::validation(
                    "Resource cannot be deleted as it is currently protected against deletion. Disable deletion \
                     protection first.",
                ));
            }
            if table.is_backfilling() && !context.options.is_like_local {
                return Err(Error::new(
                    Exception::ResourceInUse,
                    "Attempt to change a resource which is still in use: Cannot delete table while indexes are \
                     being created, updated, or deleted.",
                ));
            }
            return Ok(Next::send(NativeRequest::new(&DeleteTableRequest { name })));
        };
        let Some(polls) = &mut self.polls else {
            reply
                .expect(Kind::TableReply, String::new)
                .map_err(|error| naming_table(error, name))?;
            self.polls = Some(0);
            return Ok(describe_request(name));
        };
        *polls += 1;
        let is_there =
            Table::from_reply(reply, name).is_ok_and(|now| now.record.id == table.record.id);
        if is_there && *polls < DELETE_POLLS_MAX {
            return Ok(Next::StartAfter { nanos: DELETE_POLL_NANOS });
        }
        table.record.status = TableStatus::Deleting;
        let mut description = table.to_json(context);
        let omitted = ["KeySchema", "AttributeDefinitions", "CreationDateTime"];
        let members = description.as_object_mut().expect("a description is an object");
        members.retain(|name, _| !omitted.iter().chain(&INDEX_LISTS).any(|it| it == name));
        Ok(Next::json(&json!({ "TableDescription": description })))
    }
}
