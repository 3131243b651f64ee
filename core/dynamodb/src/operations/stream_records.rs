//! GetRecords: one Query of the stream table. The iterator has all else, so polling never reaches the system group.

use forebay_core::derived::stream::{Entry, Event, Record, entries_from, records_key};
use forebay_core::derived::stream_table_name;
use forebay_core::item::ItemRef;
use forebay_core::key::KeyRef;
use forebay_core::limits::PAGE_ITEM_BYTES_MAX;
use forebay_core::table::{DeletedBase, KeySchema};
use serde_json::json;

use super::stream_iterator::{rolled_back, trimmed};
use super::stream_names::{ShardIterator, sequence_number};
use super::stream_table::{RowQuery, Rows, StreamClock, not_routed_yet, read_deleted};
use super::table_description::{Table, describe_request};
use super::{Context, Next, Operation, Parsed};
use crate::auth::StreamId;
use crate::error::{Error, Exception, Result};
use crate::json::{ObjectWriter, Params};
use crate::native::{self, NativeReply, unreadable};

const RECORDS_MAX: i64 = 1000;
const MICROS_PER_SECOND: u64 = 1_000_000;

/// In the order in which a deletion passes the stream from one to the other.
#[derive(Clone, Copy, Debug)]
enum Described {
    Table,
    KeptStream,
}

#[derive(Debug)]
struct GetRecords {
    /// The table and its stream table; only the latter once the table is known to be deleted.
    table_names: Vec<String>,
    /// The key of a deleted table.
    deleted_schema: Option<KeySchema>,
    /// What the next reply describes, after the table's name has not led to the iterator's table.
    describing: Option<Described>,
    iterator: ShardIterator,
    limit: u32,
    /// The timestamp that the first row must have, until that row is read.
    expected_micros: Option<u64>,
    /// The next reply has the cluster's time.
    awaits_clock: bool,
    /// The last stub before the shard's oldest record.
    skipped_micros: u64,
}

pub(super) fn parse(params: &mut Params<'_>) -> Parsed {
    let limit = params.integer("Limit", 1..=i32::MAX.into())?.unwrap_or(RECORDS_MAX);
    let iterator = ShardIterator::read(params)?;
    params.finish()?;
    if limit > RECORDS_MAX {
        let message = format!("GetRecords was called with a Limit of more than {RECORDS_MAX}");
        return Err(Error::new(Exception::LimitExceeded, message));
    }
    let table_names = vec![iterator.table.clone(), stream_table_name(&iterator.table)];
    Ok(Box::new(GetRecords {
        table_names,
        deleted_schema: None,
        describing: None,
        iterator,
        limit: limit as u32,
        expected_micros: None,
        awaits_clock: false,
        skipped_micros: 0,
    }))
}

impl GetRecords {
    fn query(&self, context: &Context, resume: Option<&[u8]>) -> Next {
        let sort_key = Some(entries_from(match self.iterator.after_micros {
            Some(time) => time.saturating_add((!self.iterator.is_at_record).into()),
            None => self.iterator.clock.horizon_micros(context),
        }));
        let partition_key = &records_key(self.iterator.shard);
        let limit = self.limit + u32::from(self.expected_micros.is_some());
        RowQuery { partition_key, sort_key, descending: false, limit, resume }
            .send(&context.tables[self.table_names.len() - 1])
    }

    /// Continues with only the stream table, if the iterator's table is being deleted, or has left its stream.
    fn find_deleted(
        &mut self,
        context: &Context,
        described: Described,
        reply: &NativeReply,
    ) -> Result<Next> {
        let (name, id) = (&self.iterator.table, self.iterator.table_ids[0]);
        let kept = DeletedBase::stream_table_name(id);
        let (table, stream_table) = match described {
            Described::Table => match Table::from_reply(reply, name) {
                Ok(table) if table.record.id.0 == id => (
                    Some(table).filter(|it| it.settings.history.keeps_stream),
                    stream_table_name(name),
                ),
                Err(error) if error.exception != Exception::ResourceNotFound => return Err(error),
                _ => {
                    self.describing = Some(Described::KeptStream);
                    return Ok(describe_request(&kept));
                }
            },
            // The caller's right is to the iterator's name, which a client can edit.
            Described::KeptStream => {
                (read_deleted(reply)?.filter(|it| it.record.name == *name), kept)
            }
        };
        self.deleted_schema = Some(table.ok_or_else(Error::not_found)?.record.schema);
        self.table_names = vec![stream_table];
        self.iterator.clock = StreamClock::read(context, reply);
        Ok(Next::Resolve)
    }

    fn record_to_json(&self, context: &Context, record: &Record<'_>) -> Result<Vec<u8>> {
        let (mut key, schema) = (Vec::new(), self.deleted_schema.as_ref());
        KeyRef::validate(record.key)
            .and_then(|encoded| {
                schema.unwrap_or(&context.tables[0].schema).write_key(encoded, &mut key)
            })
            .map_err(|_| unreadable())?;
        let key = ItemRef::trusted(&key);
        let mut change = ObjectWriter::new();
        change.literal("ApproximateCreationDateTime", record.time_micros / MICROS_PER_SECOND);
        change.item("Keys", key);
        let mut size_bytes = key.size_bytes();
        for (name, image) in [("NewImage", record.new), ("OldImage", record.old)] {
            if let Some(image) = image {
                change.stored_item(name, image)?;
                size_bytes += native::item_size(image)?;
            }
        }
        change.string("SequenceNumber", &sequence_number(record.time_micros));
        change.literal("SizeBytes", size_bytes);
        change.string("StreamViewType", self.iterator.view.name());

        let event = if record.event == Event::Expire { Event::Remove } else { record.event };
        let mut body = ObjectWriter::new();
        body.string("awsRegion", context.region());
        body.object("dynamodb", change);
        body.string(
            "eventID",
            &format!("{:016x}{:016x}", record.time_micros, self.iterator.shard.group),
        );
        body.string("eventName", event.name());
        body.string("eventSource", "aws:dynamodb");
        body.string("eventVersion", "1.1");
        if record.event == Event::Expire {
            let identity = json!({ "PrincipalId": "dynamodb.amazonaws.com", "Type": "Service" });
            body.literal("userIdentity", identity);
        }
        Ok(body.finish())
    }
}

impl Operation for GetRecords {
    fn table_names(&self) -> &[String] {
        &self.table_names
    }

    fn resources(&self) -> &[String] {
        std::slice::from_ref(&self.iterator.table)
    }

    fn stream(&self) -> Option<(&str, StreamId<'_>)> {
        Some((&self.iterator.table, StreamId::OfTable(self.iterator.table_ids[0])))
    }

    fn lookup_failed(&mut self, _: usize, error: Error) -> Result<()> {
        match self.deleted_schema {
            None if error.exception == Exception::ResourceNotFound => Ok(()),
            _ => Err(not_routed_yet(error)),
        }
    }

    fn stream_group(&self) -> Option<u64> {
        Some(self.iterator.shard.group)
    }

    fn start(&mut self, context: &Context) -> Result<Next> {
        // An iterator from the future has another clock's offset.
        if context.now_micros.abs_diff(self.iterator.issued_micros)
            > self.iterator.clock.iterator_lifetime_micros()
        {
            let message = "Iterator expired: a shard iterator is valid for 15 minutes, or for half of a shorter retention";
            return Err(Error::new(Exception::ExpiredIterator, message));
        }
        let ids = self.iterator.table_ids;
        let is_deleted = self.deleted_schema.is_some();
        if !context.tables.iter().map(|table| &table.id.0).eq(&ids[usize::from(is_deleted)..]) {
            if is_deleted {
                return Err(Error::not_found());
            }
            self.describing = Some(Described::Table);
            return Ok(describe_request(&self.iterator.table));
        }
        let iterator = &mut self.iterator;
        iterator.is_at_record &=
            iterator.after_micros >= Some(iterator.clock.horizon_micros(context));
        self.expected_micros = iterator.after_micros.filter(|_| iterator.is_at_record);
        self.awaits_clock = iterator.clock.lags() && !is_deleted;
        Ok(if self.awaits_clock {
            describe_request(&self.iterator.table)
        } else {
            self.query(context, None)
        })
    }

    fn reply(&mut self, context: &Context, _: usize, reply: &NativeReply) -> Result<Next> {
        if let Some(described) = self.describing.take() {
            return self.find_deleted(context, described, reply);
        }
        if std::mem::take(&mut self.awaits_clock) {
            if Table::from_reply(reply, &self.iterator.table).is_ok() {
                self.iterator.clock = StreamClock::read(context, reply);
            }
            return Ok(self.query(context, None));
        }
        let mut rows = Rows::read(context, reply, &self.iterator.table)?;
        if let Some(time) =
            self.expected_micros.take_if(|_| !rows.payloads.is_empty() || rows.resume.is_none())
        {
            match rows.payloads.first().and_then(|row| Entry::parse(row)) {
                Some(Entry::Record(it)) if it.time_micros == time => _ = rows.payloads.remove(0),
                Some(Entry::Record(it)) if it.is_stub() => return Err(trimmed()),
                _ => return Err(rolled_back()),
            }
        }
        if self.iterator.after_micros.is_none() {
            // After the retention was raised, the oldest record follows a stub that has not expired.
            let age_micros = context.now_micros.saturating_sub(self.iterator.issued_micros);
            let issued_micros = self.iterator.clock.now_micros(context).saturating_sub(age_micros);
            while let Some(time) =
                rows.payloads.first().and_then(|row| Entry::parse(row)?.stub_micros())
                && time < issued_micros
            {
                self.skipped_micros = time;
                rows.payloads.remove(0);
            }
        }
        if rows.payloads.is_empty() && rows.resume.is_some() {
            return Ok(self.query(context, rows.resume));
        }
        let horizon_micros = self.iterator.clock.horizon_micros(context);
        let mut next = ShardIterator { issued_micros: context.now_micros, ..self.iterator.clone() };
        // A position that followed the horizon would skip records that reach the stream after they have expired.
        let after_micros = *next
            .after_micros
            .get_or_insert(horizon_micros.saturating_sub(1).max(self.skipped_micros));
        // The end of a shard expires like its records.
        let mut is_over = next
            .closed_micros
            .is_some_and(|closed| closed < horizon_micros || closed <= after_micros);
        let (mut records, mut page_bytes) = (Vec::new(), 0);
        for row in rows.payloads {
            // A native page includes the row that exceeds its budget.
            page_bytes += row.len();
            if page_bytes > PAGE_ITEM_BYTES_MAX && !records.is_empty() {
                break;
            }
            match Entry::parse(row).ok_or_else(unreadable)? {
                Entry::End => is_over = true,
                Entry::Record(record)
                    if record.time_micros < horizon_micros || record.is_stub() =>
                {
                    return Err(trimmed());
                }
                Entry::Record(record) => {
                    records.push(self.record_to_json(context, &record)?);
                    (next.after_micros, next.is_at_record) = (Some(record.time_micros), true);
                }
            }
        }
        let mut body = ObjectWriter::new();
        if !is_over {
            body.string("NextShardIterator", &next.encode());
        }
        body.list("Records", records, |record, out| out.extend(record));
        Ok(Next::Done(body.finish()))
    }
}
