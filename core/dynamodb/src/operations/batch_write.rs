//! BatchWriteItem. Every write is validated before any is sent, against the table's keys and those of its indexes.
//!
//! If the router does not know a new index yet, the leader rejects a write with an invalid key, and the others stand.
//! Status 400 would deny their effect, so the rejected write is unprocessed instead, and fails when it is sent again.

use forebay_core::item::{ItemRef, ValueRef};
use forebay_core::limits::BATCH_WRITE_ITEMS_MAX;
use forebay_core::message::{ArchivedWriteReply, Kind};
use forebay_core::vector::VectorSchema;

use super::batch::{Tables, Tally, request_items};
use super::capacity::{Consumed, Report};
use super::collection_metrics::CollectionMetrics;
use super::key::{check_distinct, key_of_batch_item, key_of_key};
use super::needs::{Asked, Asker, Need};
use super::write_request::{Action, WriteRequest};
use super::{Context, Next, Operation, Parsed};
use crate::auth::Right;
use crate::error::{Error, Result};
use crate::json::{ObjectWriter, Params, Raw, decode_item};
use crate::native::NativeReply;

/// The member of DynamoDB's `WriteRequest`, and the member of that with the attributes.
fn members(action: &Action) -> (&'static str, &'static str) {
    match action {
        Action::Put => ("PutRequest", "Item"),
        _ => ("DeleteRequest", "Key"),
    }
}

#[derive(Debug)]
struct Write {
    table: usize,
    request: WriteRequest,
    is_processed: bool,
}

#[derive(Debug)]
struct BatchWrite {
    tables: Tables,
    writes: Vec<Write>,
    report: Report,
    metrics: CollectionMetrics,
    tally: Tally,
}

pub(super) fn parse(params: &mut Params<'_>) -> Parsed {
    let (tables, requests) = request_items(params)?;
    let report = Report::read(params)?;
    let metrics = CollectionMetrics::read(params)?;
    let mut listed = Vec::new();
    for (table, raw) in requests.into_iter().enumerate() {
        let requests = if raw.is_null() { Vec::new() } else { Params::elements(raw)? };
        let (name, shown) =
            (format!("RequestItems.{:.600}.member", tables.keys[table]), format_args!("{raw:?}"));
        params.check_length(&name, &shown, requests.len(), 1..=BATCH_WRITE_ITEMS_MAX);
        listed.extend(
            requests.into_iter().zip(1_usize..).map(|(request, number)| (table, number, request)),
        );
        listed.truncate(BATCH_WRITE_ITEMS_MAX + 1);
    }
    params.finish()?;
    if listed.len() > BATCH_WRITE_ITEMS_MAX {
        return Err(Error::validation("Too many items requested for the BatchWriteItem call"));
    }
    let write = |(table, number, raw): (usize, usize, _)| {
        // A write without faults needs no path for messages.
        let plain = [Action::Put, Action::Delete].into_iter().find_map(|action| {
            let (outer, inner) = members(&action);
            Some((action, Params::only_member(Params::only_member(raw, outer)?, inner)?))
        });
        let path = format_args!("requestItems.{}.member.{number}.member", tables.keys[table]);
        let (action, attributes) = match plain {
            Some(plain) => plain,
            None => read_write(&mut params.nested(path, raw)?)?,
        };
        let request = WriteRequest::new(action, decode_item(attributes)?);
        Ok(Write { table, request, is_processed: false })
    };
    let writes = listed.into_iter().map(write).collect::<Result<_>>()?;
    Ok(Box::new(BatchWrite { tables, writes, report, metrics, tally: Tally::default() }))
}

fn read_write<'a>(request: &mut Params<'a>) -> Result<(Action, Raw<'a>)> {
    let (action, mut inner) =
        match (request.object("PutRequest")?, request.object("DeleteRequest")?) {
            (Some(put), None) => (Action::Put, put),
            (None, Some(delete)) => (Action::Delete, delete),
            _ => {
                return Err(Error::validation(
                    "A WriteRequest must contain exactly one of PutRequest and DeleteRequest",
                ));
            }
        };
    let (_, member) = members(&action);
    let attributes = inner.require(member).raw(member);
    inner.finish()?;
    request.finish()?;
    Ok((action, attributes.expect("its absence is a violated constraint")))
}

impl Operation for BatchWrite {
    fn ask(&self, asker: &Asker<'_>) -> Asked {
        self.writes.iter().try_for_each(|Write { table, request, .. }| {
            let need = Need::new(asker.action(), Right::Write, &self.tables.names[*table])
                .reporting(self.report);
            asker.ask(&need.writing(asker.table(*table), request))
        })
    }

    fn table_names(&self) -> &[String] {
        &self.tables.names
    }

    fn member_tables(&self) -> Vec<&String> {
        self.writes.iter().map(|it| &self.tables.names[it.table]).collect()
    }

    fn start(&mut self, context: &Context) -> Result<Next> {
        let key = |write: &Write| {
            let table = &context.tables[write.table];
            let WriteRequest { action, attributes, .. } = &write.request;
            let key_of = if matches!(action, Action::Put) { key_of_batch_item } else { key_of_key };
            let key = key_of(table, attributes)?;
            // Only its leader rejects a vector of another length, so that the write stays unprocessed as in DynamoDB.
            let misfits = |it: VectorSchema<'_>| {
                let vector = ItemRef::trusted(attributes).get(it.attribute);
                matches!(vector, Some(ValueRef::L(list)) if list.len() != it.dimensions)
            };
            let indexes = context.indexes_of(table);
            if !indexes.iter().filter_map(|it| it.schema.vector()).any(misfits) {
                write.request.check_index_keys(indexes)?;
            }
            Ok((table.id, key))
        };
        check_distinct(self.writes.iter().map(key).collect::<Result<Vec<_>>>()?)?;
        self.tally = Tally::new(context.tables.len(), self.writes.len());
        let request = |write: &Write| {
            let table = &context.tables[write.table];
            self.report.meter(write.request.to_native(table), context.indexes_of(table))
        };
        Ok(Next::Send(self.writes.iter().map(request).collect()))
    }

    fn reply(&mut self, context: &Context, index: usize, reply: &NativeReply) -> Result<Next> {
        if self.metrics.is_measuring() {
            self.metrics.reply(index, reply);
        } else if !self.written(context, index, reply)? {
            return Ok(Next::Wait);
        }
        Ok(self.metrics.next(context).unwrap_or_else(|| Next::Done(self.body())))
    }
}

impl BatchWrite {
    /// Takes the reply to one write. Returns whether it was the last.
    fn written(&mut self, context: &Context, index: usize, reply: &NativeReply) -> Result<bool> {
        let write = &mut self.writes[index];
        let table_arn = || context.table_arn(&self.tables.names[write.table]);
        let read = reply.read::<ArchivedWriteReply<'_>>(Kind::WriteReply, table_arn);
        match read.and_then(|(_, units)| Ok(Consumed::new(units, reply.index_units()?))) {
            Ok(consumed) => {
                self.tally.succeeded(write.table, consumed);
                self.metrics.add(context, write.table, &write.request.attributes);
                write.is_processed = true;
            }
            Err(error) => self.tally.failed(error),
        }
        self.tally.defer_refusal();
        self.tally.is_complete()
    }

    fn body(&self) -> Vec<u8> {
        let mut unprocessed = ObjectWriter::new();
        for (table, table_key) in self.tables.keys.iter().enumerate() {
            let left =
                || self.writes.iter().filter(|write| write.table == table && !write.is_processed);
            if left().next().is_none() {
                continue;
            }
            unprocessed.list(table_key, left(), |write, out| {
                let (outer, inner) = members(&write.request.action);
                let (mut request, mut attributes) = (ObjectWriter::new(), ObjectWriter::new());
                attributes.item(inner, ItemRef::trusted(&write.request.attributes));
                request.object(outer, attributes);
                out.append(&mut request.finish());
            });
        }
        let mut body = ObjectWriter::new();
        body.object("UnprocessedItems", unprocessed);
        self.report.write_all(&mut body, &self.tables.keys, &self.tally.consumed);
        self.metrics.write_all(&mut body, &self.tables.keys);
        body.finish()
    }
}
