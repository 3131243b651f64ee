//! GetShardIterator. It reads the table's settings, the shard's row, and for `LATEST` and `AT_TIMESTAMP` the record
//! to continue after.

use forebay_core::derived::stream::{Entry, Shard, ShardId, records_key, shards_key};
use forebay_core::derived::stream_table_name;
use forebay_core::expression::SortKeyCondition;
use forebay_core::table::Stream;
use serde_json::json;

use super::stream_names::{ShardIterator, StreamName, read_sequence_number, read_shard_id};
use super::stream_table::{RowQuery, Rows, StreamClock, find_stream};
use super::table_description::{Table, describe_request};
use super::{Context, Next, Operation, Parsed};
use crate::error::{Error, Exception, Result};
use crate::json::Params;
use crate::native::NativeReply;

/// `ShardIteratorType`, with the timestamp of `SequenceNumber` or `Timestamp`, in microseconds.
#[derive(Clone, Copy, Debug)]
enum Start {
    TrimHorizon,
    Latest,
    At(u64),
    After(u64),
    AtTimestamp(u64),
}

#[derive(Debug)]
struct GetShardIterator {
    name: StreamName,
    shard_id: ShardId,
    start: Start,
    found: Option<(Table, Stream)>,
    clock: StreamClock,
    /// Set once the stream is found.
    stream_table: Option<String>,
    /// Set while the last record is being read.
    shard: Option<Shard>,
}

pub(super) fn parse(params: &mut Params<'_>) -> Parsed {
    let name = StreamName::read(params.require("StreamArn"), "StreamArn")?.unwrap_or_default();
    let shard_id = read_shard_id(params.require("ShardId"), "ShardId")?;
    let types =
        ["TRIM_HORIZON", "LATEST", "AT_SEQUENCE_NUMBER", "AFTER_SEQUENCE_NUMBER", "AT_TIMESTAMP"];
    let kind = params.require("ShardIteratorType").choice("ShardIteratorType", &types)?;
    let time_micros = read_sequence_number(params)?;
    let timestamp_millis = params.unix_millis("Timestamp")?;
    params.finish()?;
    if timestamp_millis.is_some() != (kind == Some("AT_TIMESTAMP")) {
        return Err(Error::validation(
            "Must specify a Timestamp for the iterator type AT_TIMESTAMP, and none for the others",
        ));
    }
    let start = match (kind, time_micros) {
        (Some("TRIM_HORIZON"), None) => Start::TrimHorizon,
        (_, None) if let Some(millis) = timestamp_millis => {
            Start::AtTimestamp(millis.saturating_mul(1000))
        }
        (Some("LATEST"), None) => Start::Latest,
        (Some("AT_SEQUENCE_NUMBER"), Some(time)) => Start::At(time),
        (Some("AFTER_SEQUENCE_NUMBER"), Some(time)) => Start::After(time),
        _ => {
            return Err(Error::validation(
                "Must specify a SequenceNumber for the iterator types AT_SEQUENCE_NUMBER and \
                 AFTER_SEQUENCE_NUMBER, and none for the others",
            ));
        }
    };
    let shard_id = shard_id.expect("it is required");
    Ok(Box::new(GetShardIterator {
        name,
        shard_id,
        start,
        found: None,
        clock: StreamClock::default(),
        stream_table: None,
        shard: None,
    }))
}

pub(super) fn trimmed() -> Error {
    let message = "The operation attempted to read past the oldest stream record in a shard.";
    Error::new(Exception::TrimmedDataAccess, message)
}

/// **Rule (fork).** The consumer is ahead of the stream.
pub(super) fn rolled_back() -> Error {
    let message = "The shard has no record at this position. If it once had, the table was put back to an earlier \
                   state: read the table again, and continue at TRIM_HORIZON.";
    Error::new(Exception::TrimmedDataAccess, message)
}

fn check_sequence_number(time_micros: u64, shard: &Shard, horizon_micros: u64) -> Result<()> {
    if !(shard.id.opened_micros..=shard.closed_micros.unwrap_or(u64::MAX)).contains(&time_micros) {
        return Err(Error::validation("Invalid SequenceNumber: it is outside the shard's range"));
    }
    if time_micros < horizon_micros { Err(trimmed()) } else { Ok(()) }
}

impl Operation for GetShardIterator {
    fn table_names(&self) -> &[String] {
        self.stream_table.as_slice()
    }

    fn resources(&self) -> &[String] {
        std::slice::from_ref(&self.name.table)
    }

    fn start(&mut self, context: &Context) -> Result<Next> {
        let Some((_, stream)) = &self.found else { return Ok(describe_request(&self.name.table)) };
        let partition_key = &shards_key(stream.created);
        let sort_key = Some(SortKeyCondition::Equal(self.shard_id.to_bytes().to_vec()));
        Ok(RowQuery { partition_key, sort_key, ..RowQuery::default() }.send(&context.tables[0]))
    }

    fn reply(&mut self, context: &Context, _: usize, reply: &NativeReply) -> Result<Next> {
        let Some((table, stream)) = &self.found else {
            self.clock = StreamClock::read(context, reply);
            self.found = Some(find_stream(context, reply, &self.name)?);
            self.stream_table = Some(stream_table_name(&self.name.table));
            return Ok(Next::Resolve);
        };
        let rows = Rows::read(context, reply, &self.name.table)?;
        let shard = match self.shard {
            Some(shard) => shard,
            None => {
                rows.shards()?.pop().filter(|it| !self.clock.has_expired(it, context)).ok_or_else(
                    || {
                        let message = "Requested resource not found: Shard does not exist";
                        Error::new(Exception::ResourceNotFound, message)
                    },
                )?
            }
        };
        let horizon_micros = self.clock.horizon_micros(context);
        let after_micros = match self.start {
            Start::TrimHorizon => None,
            // The request's time of arrival is rounded down to a second.
            Start::AtTimestamp(time)
                if time >= context.now_micros.max(self.clock.now_micros(context)) + 1_000_000 =>
            {
                return Err(Error::validation("Invalid Timestamp: it is in the future"));
            }
            Start::AtTimestamp(time) if time <= horizon_micros => None,
            Start::At(time) | Start::After(time) => {
                check_sequence_number(time, &shard, horizon_micros)?;
                // Consumers also name the start of the shard's range, or add one to a number.
                if time - shard.id.opened_micros > 1 && self.shard.replace(shard).is_none() {
                    let [low, high] =
                        [time - 1, time.saturating_add(1)].map(|it| it.to_be_bytes().to_vec());
                    let (partition_key, sort_key) =
                        (&records_key(shard.id), Some(SortKeyCondition::Between(low, high)));
                    return Ok(RowQuery {
                        partition_key,
                        sort_key,
                        limit: 1,
                        ..RowQuery::default()
                    }
                    .send(&context.tables[0]));
                }
                if rows.payloads.is_empty() && rows.resume.is_none() {
                    return Err(rolled_back());
                }
                Some(time.saturating_sub(matches!(self.start, Start::At(_)).into()))
            }
            Start::Latest | Start::AtTimestamp(_) if self.shard.is_none() => {
                self.shard = Some(shard);
                // An iterator at the timestamp itself could pass the shard's end, which may still be on its way.
                let sort_key = match self.start {
                    Start::AtTimestamp(time) => {
                        Some(SortKeyCondition::Less(time.to_be_bytes().to_vec()))
                    }
                    _ => None,
                };
                // The last row may be the shard's end.
                let partition_key = &records_key(shard.id);
                let query = RowQuery {
                    partition_key,
                    sort_key,
                    descending: true,
                    limit: 2,
                    ..RowQuery::default()
                };
                return Ok(query.send(&context.tables[0]));
            }
            Start::Latest | Start::AtTimestamp(_) => {
                rows.payloads.iter().find_map(|row| match Entry::parse(row)? {
                    Entry::Record(record) => Some(record.time_micros),
                    Entry::End => None,
                })
            }
        };
        let is_at = |row: &&[u8]| match Entry::parse(row) {
            Some(Entry::Record(record)) => Some(record.time_micros) == after_micros,
            _ => false,
        };
        let iterator = ShardIterator {
            table: self.name.table.clone(),
            table_ids: [table.record.id.0, context.tables[0].id.0],
            view: stream.view,
            shard: shard.id,
            closed_micros: shard.closed_micros,
            after_micros,
            issued_micros: context.now_micros,
            is_at_record: rows.payloads.iter().any(is_at),
            clock: self.clock,
        };
        Ok(Next::json(&json!({ "ShardIterator": iterator.encode() })))
    }
}
