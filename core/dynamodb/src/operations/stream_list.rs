//! ListStreams. The catalog has no list of streams, so the operation describes the tables, a few at a time. Before
//! that, it collects up to a page of the streams of deleted tables.

use forebay_core::message::{
    ArchivedListTablesReply, DescribeSettingsRequest, Kind, ListTablesRequest,
};
use forebay_core::table::DeletedBase;
use serde_json::{Value, json};

use super::names::{checked_table_name, stream_label};
use super::stream_names::StreamName;
use super::stream_table::{StreamClock, read_deleted};
use super::table_description::{Table, describe_request};
use super::{Context, Next, Operation, Parsed};
use crate::error::{Error, Exception, Result};
use crate::json::Params;
use crate::native::{NativeReply, NativeRequest};

const STREAMS_MAX: i64 = 100;
const TABLES_AT_ONCE: u32 = 32;
const AFTER_ALL_LABELS: &str = "~";

#[derive(Debug, Default)]
struct ListStreams {
    only_table: Option<String>,
    start_after: Option<StreamName>,
    limit: usize,
    /// The tables that are being described, and how many of the replies are outstanding.
    batch: Vec<String>,
    outstanding: usize,
    has_more_tables: bool,
    /// With their creation times.
    found: Vec<(StreamName, u64)>,
    /// How many of those are of deleted tables. None while these are being collected.
    deleted: Option<usize>,
    error: Option<Error>,
}

pub(super) fn parse(params: &mut Params<'_>) -> Parsed {
    let only_table = params.text("TableName")?;
    if only_table.as_ref().is_some_and(|it| it.starts_with("arn:")) {
        return Err(Error::validation(
            "TableName must be at least 3 characters long and at most 255 characters long",
        ));
    }
    let only_table = only_table.map(|name| checked_table_name(params, "TableName", &name));
    let limit = params.integer("Limit", 1..=STREAMS_MAX)?.unwrap_or(STREAMS_MAX) as usize;
    let start_after = StreamName::read(params, "ExclusiveStartStreamArn")?;
    params.finish()?;
    Ok(Box::new(ListStreams { only_table, start_after, limit, ..ListStreams::default() }))
}

impl ListStreams {
    fn describe(&mut self, context: &Context, batch: Vec<String>) -> Next {
        (self.outstanding, self.batch) = (batch.len(), batch);
        if self.batch.is_empty() {
            return self.respond(context);
        }
        let request = |name: &String| NativeRequest::new(&DescribeSettingsRequest { name });
        Next::Send(self.batch.iter().map(request).collect())
    }

    fn collect(&mut self, context: &Context, table: &Table, clock: StreamClock) {
        for stream in clock.readable_streams(table, context) {
            let label = stream_label(stream.created);
            let name = StreamName { table: table.record.name.clone(), label };
            if context.namespace.contains(&name.table)
                && self.start_after.as_ref().is_none_or(|start| name.order() > start.order())
            {
                self.found.push((name, stream.created));
            }
        }
    }

    /// Takes the next deleted table. After the last one, goes on with the tables that exist.
    fn take_deleted(&mut self, context: &Context, reply: &NativeReply) -> Result<Next> {
        let is_wanted =
            |it: &Table| self.only_table.as_ref().is_none_or(|name| *name == it.record.name);
        if let Some(table) = read_deleted(reply)?.filter(is_wanted) {
            self.collect(context, &table, StreamClock::read(context, reply));
            let oldest = table.settings.feature_state.streams.first().map_or(0, |it| it.created);
            if self.found.len() <= self.limit {
                return Ok(find_deleted(
                    &table.record.name,
                    &stream_label(oldest.saturating_sub(1000)),
                ));
            }
        }
        self.deleted = Some(self.found.len());
        self.has_more_tables = self.only_table.is_none();
        // The table at which the previous page ended may have more streams.
        let first = self.only_table.clone().or(self.start_after.clone().map(|start| start.table));
        Ok(first.map_or_else(|| list_tables(""), |table| self.describe(context, vec![table])))
    }

    fn respond(&mut self, context: &Context) -> Next {
        self.found.sort_by(|a, b| a.0.order().cmp(&b.0.order()));
        // A table may have been deleted meanwhile.
        self.found.dedup_by(|a, b| a.0.order() == b.0.order());
        let summary = |(StreamName { table, label }, created): &(StreamName, u64)| {
            let arn = context.stream_arn(table, *created);
            json!({ "StreamArn": arn, "StreamLabel": label, "TableName": table })
        };
        let streams: Vec<Value> = self.found.iter().take(self.limit).map(summary).collect();
        let mut body = json!({ "Streams": streams });
        if self.found.len() > self.limit {
            body["LastEvaluatedStreamArn"] = streams[self.limit - 1]["StreamArn"].clone();
        }
        Next::json(&body)
    }
}

fn list_tables(start_after: &str) -> Next {
    Next::send(NativeRequest::new(&ListTablesRequest { start_after, limit: TABLES_AT_ONCE }))
}

fn find_deleted(table: &str, label: &str) -> Next {
    describe_request(&DeletedBase::lookup_name(table, label))
}

impl Operation for ListStreams {
    fn start(&mut self, _: &Context) -> Result<Next> {
        Ok(match (&self.start_after, &self.only_table) {
            (Some(start), _) => find_deleted(&start.table, &start.label),
            (None, table) => find_deleted(table.as_deref().unwrap_or_default(), AFTER_ALL_LABELS),
        })
    }

    fn reply(&mut self, context: &Context, index: usize, reply: &NativeReply) -> Result<Next> {
        let Some(deleted) = self.deleted else { return self.take_deleted(context, reply) };
        if self.outstanding == 0 {
            let (list, _) =
                reply.read::<ArchivedListTablesReply>(Kind::ListTablesReply, String::new)?;
            self.has_more_tables = list.more;
            return Ok(self.describe(context, list.names.iter().map(|it| it.to_string()).collect()));
        }
        match Table::from_reply(reply, &self.batch[index]) {
            Ok(table) => self.collect(context, &table, StreamClock::read(context, reply)),
            // As in DynamoDB, a table that does not exist has no streams.
            Err(error) if error.exception == Exception::ResourceNotFound => {}
            Err(error) => self.error = Some(error),
        }
        self.outstanding -= 1;
        if self.outstanding > 0 {
            return Ok(Next::Wait);
        }
        self.error.take().map_or(Ok(()), Err)?;
        Ok(match self.batch.last() {
            Some(last) if self.has_more_tables && self.found.len() - deleted <= self.limit => {
                list_tables(last)
            }
            _ => self.respond(context),
        })
    }
}
