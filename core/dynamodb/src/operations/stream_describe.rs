//! DescribeStream: the stream from its table's settings, and then its shards from the stream table.

use forebay_core::derived::stream::{Shard, ShardId, shards_key};
use forebay_core::expression::SortKeyCondition;
use forebay_core::table::{KeyAttribute, Stream};
use serde_json::{Value, json};

use super::stream_names::{StreamName, read_shard_id, sequence_number, shard_name};
use super::stream_table::{RowQuery, Rows, StreamSearch};
use super::table_description::Table;
use super::{Context, Next, Operation, Parsed};
use crate::auth::StreamId;
use crate::error::{Error, Result};
use crate::json::Params;
use crate::native::NativeReply;

const SHARDS_MAX: i64 = 100;
const ROWS_AT_ONCE: u32 = 256;

#[derive(Debug, Default)]
struct DescribeStream {
    search: StreamSearch,
    limit: usize,
    start_after: Option<ShardId>,
    /// From `ShardFilter`.
    children_of: Option<ShardId>,
    shards: Vec<Shard>,
}

pub(super) fn parse(params: &mut Params<'_>) -> Parsed {
    let name = StreamName::read(params.require("StreamArn"), "StreamArn")?.unwrap_or_default();
    let limit = params.integer("Limit", 1..=SHARDS_MAX)?.unwrap_or(SHARDS_MAX) as usize;
    let start_after = read_shard_id(params, "ExclusiveStartShardId")?;
    let mut children_of = None;
    if let Some(mut filter) = params.object("ShardFilter")? {
        filter.require("Type").choice("Type", &["CHILD_SHARDS"])?;
        children_of = read_shard_id(filter.require("ShardId"), "ShardId")?;
        filter.reject_unread()?;
    }
    params.finish()?;
    Ok(Box::new(DescribeStream {
        search: StreamSearch::new(name),
        limit,
        start_after,
        children_of,
        ..Default::default()
    }))
}

fn status(table: &Table, stream: &Stream) -> &'static str {
    let applied = table.settings.feature_state.applied;
    match stream.disabled {
        None if applied < stream.created => "ENABLING",
        None => "ENABLED",
        Some(disabled) if applied < disabled => "DISABLING",
        Some(_) => "DISABLED",
    }
}

fn shard_to_json(shard: &Shard) -> Value {
    let mut range = json!({ "StartingSequenceNumber": sequence_number(shard.id.opened_micros) });
    if let Some(closed_micros) = shard.closed_micros {
        range["EndingSequenceNumber"] = json!(sequence_number(closed_micros));
    }
    let mut description = json!({ "ShardId": shard_name(shard.id), "SequenceNumberRange": range });
    if let Some(parent) = shard.parent {
        description["ParentShardId"] = json!(shard_name(parent));
    }
    description
}

impl DescribeStream {
    fn query(&self, context: &Context, stream: &Stream, resume: Option<&[u8]>) -> Next {
        // A parent sorts before its children.
        let after = self.start_after.max(self.children_of);
        let sort_key = after.map(|id| SortKeyCondition::Greater(id.to_bytes().to_vec()));
        let partition_key = &shards_key(stream.created);
        RowQuery { partition_key, sort_key, descending: false, limit: ROWS_AT_ONCE, resume }
            .send(&context.tables[0])
    }

    fn respond(&self, context: &Context, table: &Table, stream: &Stream) -> Next {
        let element = |(key, role): (&KeyAttribute, &str)| json!({ "AttributeName": key.name, "KeyType": role });
        let mut description = json!({
            "CreationRequestDateTime": (stream.created / 1000) as f64 / 1e3,
            "KeySchema": table.record.schema.keys().zip(["HASH", "RANGE"]).map(element).collect::<Value>(),
            "Shards": self.shards.iter().take(self.limit).map(shard_to_json).collect::<Value>(),
            "StreamArn": context.stream_arn(&self.search.name.table, stream.created),
            "StreamLabel": self.search.name.label,
            "StreamStatus": status(table, stream),
            "StreamViewType": stream.view.name(),
            "TableName": self.search.name.table,
        });
        if self.shards.len() > self.limit {
            description["LastEvaluatedShardId"] = json!(shard_name(self.shards[self.limit - 1].id));
        }
        Next::json(&json!({ "StreamDescription": description }))
    }
}

impl Operation for DescribeStream {
    fn table_names(&self) -> &[String] {
        self.search.stream_table.as_slice()
    }

    fn resources(&self) -> &[String] {
        std::slice::from_ref(&self.search.name.table)
    }

    fn stream(&self) -> Option<(&str, StreamId<'_>)> {
        Some(self.search.id())
    }

    fn lookup_failed(&mut self, _: usize, error: Error) -> Result<()> {
        Err(self.search.lookup_error(error))
    }

    fn start(&mut self, context: &Context) -> Result<Next> {
        Ok(match &self.search.found {
            None => self.search.start(),
            Some((_, stream)) => self.query(context, stream, None),
        })
    }

    fn reply(&mut self, context: &Context, _: usize, reply: &NativeReply) -> Result<Next> {
        let Some((table, stream)) = &self.search.found else {
            let next = self.search.reply(context, reply)?;
            return Ok(match &self.search.found {
                Some((table, stream)) if self.search.is_enabling() => {
                    self.respond(context, table, stream)
                }
                _ => next,
            });
        };
        let rows = Rows::read(context, reply, &self.search.name.table)?;
        let is_wanted = |shard: &Shard| {
            !self.search.clock.has_expired(shard, context)
                && self.children_of.is_none_or(|id| shard.parent == Some(id))
        };
        self.shards.extend(rows.shards()?.into_iter().filter(is_wanted));
        Ok(match rows.resume {
            Some(_) if self.shards.len() <= self.limit => self.query(context, stream, rows.resume),
            _ => self.respond(context, table, stream),
        })
    }
}
