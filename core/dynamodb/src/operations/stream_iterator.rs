//! GetShardIterator. It reads the table's settings, the shard's row, and then the record to continue at or after.
//!
//! **Rule (stream checkpoints).** A sequence number of any age is valid unless a record after it has expired, even if
//! its shard is no longer listed.

use forebay_core::derived::stream::{
    Entry, ITERATOR_LIFETIME_MICROS, RETENTION_MICROS, Shard, ShardId, entries_from, records_key,
    shards_key,
};
use forebay_core::expression::SortKeyCondition;
use serde_json::json;

use super::stream_expiry::ExpirySearch;
use super::stream_names::{ShardIterator, StreamName, read_sequence_number, read_shard_id};
use super::stream_table::{RowQuery, Rows, StreamSearch};
use super::{Context, Next, Operation, Parsed};
use crate::auth::StreamId;
use crate::error::{Error, Exception, Result};
use crate::json::Params;
use crate::native::{NativeReply, unreadable};

/// `ShardIteratorType`, with the timestamp of `SequenceNumber` or `Timestamp`, in microseconds.
#[derive(Clone, Copy, Debug)]
enum Start {
    TrimHorizon,
    /// `TRIM_HORIZON` with `ReturnLastExpired`. The iterator does not follow the horizon, so it skips no further record.
    AfterExpired,
    Latest,
    At(u64),
    After(u64),
    AtTimestamp(u64),
}

#[derive(Debug)]
struct GetShardIterator {
    search: StreamSearch,
    shard_id: ShardId,
    start: Start,
    /// Set while the last record is being read.
    shard: Option<Shard>,
    /// The shard has expired, or never existed.
    is_unlisted: bool,
    /// The entries from a sequence number on: each record's timestamp, and None for the shard's end.
    entries: Vec<Option<u64>>,
    /// Just after the last stub among those.
    deleted_before_micros: u64,
    expiry: Option<ExpirySearch>,
}

pub(super) fn parse(params: &mut Params<'_>) -> Parsed {
    let name = StreamName::read(params.require("StreamArn"), "StreamArn")?.unwrap_or_default();
    let shard_id = read_shard_id(params.require("ShardId"), "ShardId")?;
    let types =
        ["TRIM_HORIZON", "LATEST", "AT_SEQUENCE_NUMBER", "AFTER_SEQUENCE_NUMBER", "AT_TIMESTAMP"];
    let kind = params.require("ShardIteratorType").choice("ShardIteratorType", &types)?;
    let time_micros = read_sequence_number(params)?;
    let timestamp_millis = params.unix_millis("Timestamp")?;
    let returns_expired = params.get("ReturnLastExpired")?.unwrap_or(false);
    params.finish()?;
    let shard_id = shard_id.expect("it is required");
    let invalid = |problem| Err(Error::invalid_parameter(problem));
    let start = match (kind.unwrap_or_default(), time_micros, timestamp_millis) {
        ("AT_TIMESTAMP", _, None | Some(0)) => {
            return invalid(
                "Valid timestamp must be provided when the iterator type is AT_TIMESTAMP",
            );
        }
        ("AT_TIMESTAMP", None, Some(millis)) => Start::AtTimestamp(millis.saturating_mul(1000)),
        ("AT_TIMESTAMP", Some(_), _) | ("TRIM_HORIZON" | "LATEST", Some(_), None) => {
            return invalid("SequenceNumber should not be passed for this iterator type");
        }
        (_, _, Some(_)) => return invalid("Timestamp should not be passed for this iterator type"),
        ("TRIM_HORIZON", ..) if returns_expired => Start::AfterExpired,
        ("TRIM_HORIZON", ..) => Start::TrimHorizon,
        ("LATEST", ..) => Start::Latest,
        (_, Some(time), _) if time < shard_id.opened_micros => Start::At(shard_id.opened_micros),
        ("AT_SEQUENCE_NUMBER", Some(time), _) => Start::At(time),
        (_, Some(time), _) => Start::After(time),
        (_, None, _) => {
            return Err(Error::validation(
                "Must specify a SequenceNumber for the iterator types AT_SEQUENCE_NUMBER and AFTER_SEQUENCE_NUMBER",
            ));
        }
    };
    Ok(Box::new(GetShardIterator {
        search: StreamSearch::new(name),
        shard_id,
        start,
        shard: None,
        is_unlisted: false,
        entries: Vec::new(),
        deleted_before_micros: 0,
        expiry: None,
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

fn no_shard() -> Error {
    Error::new(Exception::ResourceNotFound, "Requested resource not found: Shard does not exist")
}

impl GetShardIterator {
    /// Reads the entries around a sequence number. Consumers also add one to a number, or subtract one.
    fn query_entries(&self, context: &Context, time: u64, resume: Option<&[u8]>) -> Next {
        let sort_key = Some(entries_from(time.saturating_sub(1)));
        let partition_key = &records_key(self.shard_id);
        RowQuery { partition_key, sort_key, descending: false, limit: 3, resume }
            .send(&context.tables[0])
    }

    /// The first entry that a consumer gets after this timestamp.
    fn entry_after(&self, after_micros: u64) -> Option<Option<u64>> {
        self.entries.iter().copied().find(|it| it.is_none_or(|time| time > after_micros))
    }

    /// Checks that the sequence number `time` is one of the shard's, and that no record after `after_micros` has expired.
    fn check_position(
        &self,
        shard: &Shard,
        (time, after_micros): (u64, u64),
        context: &Context,
    ) -> Result<()> {
        let horizon_micros =
            self.search.clock.horizon_micros(context).max(self.deleted_before_micros);
        // Earlier releases left no stub, so an older shard may lack its first records.
        let age_micros =
            self.search.clock.now_micros(context).saturating_sub(shard.id.opened_micros);
        let is_intact = age_micros <= RETENTION_MICROS + ITERATOR_LIFETIME_MICROS;
        let ends = [is_intact.then_some(shard.id.opened_micros), shard.closed_micros];
        let is_known = self.entries.iter().chain(&ends).flatten().any(|it| it.abs_diff(time) <= 1);
        match self.entry_after(after_micros) {
            Some(None) if is_known => Ok(()),
            _ if self.is_unlisted => Err(no_shard()),
            Some(Some(next)) if next < horizon_micros => Err(trimmed()),
            _ if is_known => Ok(()),
            _ if time < horizon_micros => Err(trimmed()),
            _ => Err(rolled_back()),
        }
    }
}

impl Operation for GetShardIterator {
    fn table_names(&self) -> &[String] {
        self.search.stream_table.as_slice()
    }

    fn resources(&self) -> &[String] {
        std::slice::from_ref(&self.search.name.table)
    }

    fn stream_group(&self) -> Option<u64> {
        Some(self.shard_id.group)
    }

    fn stream(&self) -> Option<(&str, StreamId<'_>)> {
        Some(self.search.id())
    }

    fn lookup_failed(&mut self, _: usize, error: Error) -> Result<()> {
        Err(self.search.lookup_error(error))
    }

    fn start(&mut self, context: &Context) -> Result<Next> {
        let Some((_, stream)) = &self.search.found else { return Ok(self.search.start()) };
        let partition_key = &shards_key(stream.created);
        let sort_key = Some(SortKeyCondition::Equal(self.shard_id.to_bytes().to_vec()));
        Ok(RowQuery { partition_key, sort_key, ..RowQuery::default() }.send(&context.tables[0]))
    }

    fn reply(&mut self, context: &Context, _: usize, reply: &NativeReply) -> Result<Next> {
        let Some((table, stream)) = &self.search.found else {
            return self.search.reply(context, reply).map_err(|error| match error.exception {
                Exception::ResourceNotFound => Error::new(
                    error.exception,
                    "Requested resource not found: Stream does not exist",
                ),
                _ => error,
            });
        };
        let rows = Rows::read(context, reply, &self.search.name.table)?;
        let shard = match self.shard {
            Some(shard) => shard,
            None => {
                match rows.shards()?.pop().filter(|it| !self.search.clock.has_expired(it, context))
                {
                    Some(shard) => shard,
                    None if matches!(self.start, Start::At(_) | Start::After(_)) => {
                        self.is_unlisted = true;
                        Shard {
                            stream: stream.created,
                            id: self.shard_id,
                            parent: None,
                            closed_micros: None,
                        }
                    }
                    None => return Err(no_shard()),
                }
            }
        };
        let horizon_micros = self.search.clock.horizon_micros(context);
        let after_micros = match self.start {
            Start::TrimHorizon => None,
            Start::AfterExpired => {
                let Some(search) = &mut self.expiry else {
                    self.shard = Some(shard);
                    let search = self.expiry.insert(ExpirySearch::new(shard.id, horizon_micros));
                    return Ok(search.query(context, None));
                };
                if let Some(next) = search.reply(context, &rows)? {
                    return Ok(next);
                }
                Some(search.last_micros)
            }
            // The request's time of arrival is rounded down to a second.
            Start::AtTimestamp(time)
                if time
                    >= context.now_micros.max(self.search.clock.now_micros(context))
                        + 1_000_000 =>
            {
                return Err(Error::invalid_parameter(
                    "Timestamp parameter cannot be greater than the current timestamp",
                ));
            }
            Start::AtTimestamp(time) if time <= horizon_micros => None,
            Start::At(time) | Start::After(time) => {
                let range = shard.id.opened_micros..=shard.closed_micros.unwrap_or(u64::MAX);
                if !range.contains(&time) && !self.is_unlisted {
                    return Err(Error::validation(
                        "Invalid SequenceNumber: it is outside the shard's range",
                    ));
                }
                if self.shard.replace(shard).is_none() {
                    return Ok(self.query_entries(context, time, None));
                }
                for row in &rows.payloads {
                    let entry = Entry::parse(row).ok_or_else(unreadable)?;
                    if let Some(stub_micros) = entry.stub_micros() {
                        self.deleted_before_micros = stub_micros + 1;
                    }
                    self.entries.push(match entry {
                        Entry::Record(record) => Some(record.time_micros),
                        Entry::End => None,
                    });
                }
                let after_micros = time.saturating_sub(matches!(self.start, Start::At(_)).into());
                if rows.resume.is_some() && self.entry_after(after_micros).is_none() {
                    return Ok(self.query_entries(context, time, rows.resume));
                }
                self.check_position(&shard, (time, after_micros), context)?;
                Some(after_micros)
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
            table: self.search.name.table.clone(),
            table_ids: [table.record.id.0, context.tables[0].id.0],
            view: stream.view,
            shard: shard.id,
            closed_micros: shard.closed_micros,
            after_micros,
            issued_micros: context.now_micros,
            is_at_record: rows.payloads.iter().any(is_at) || self.entries.contains(&after_micros),
            clock: self.search.clock,
        };
        let mut response = json!({ "ShardIterator": iterator.encode() });
        if let Some(search) = &self.expiry {
            response["LastExpiredMicros"] = json!(search.last_micros);
        }
        Ok(Next::json(&response))
    }
}
