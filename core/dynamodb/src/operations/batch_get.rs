//! BatchGetItem.

use forebay_core::item::ItemRef;
use forebay_core::limits::BATCH_GET_ITEMS_MAX;
use forebay_core::message::GetRequest;

use super::batch::{Tables, Tally, request_items};
use super::capacity::Report;
use super::clauses::{Clause, Clauses, Source, check_not_mixed};
use super::key::{check_distinct, key_of_key};
use super::needs::{Asked, Asker, Need};
use super::{Context, Next, Operation, Parsed};
use crate::auth::Right;
use crate::error::{Error, Result};
use crate::json::{ObjectWriter, Params, decode_item, write_item};
use crate::native::{self, NativeReply, NativeRequest};

/// DynamoDB's limit on the items of a response; the rest are unprocessed.
const RESPONSE_ITEM_BYTES_MAX: usize = 16 * 1024 * 1024;
const CHECKED_KEYS_MAX: usize = 2 * BATCH_GET_ITEMS_MAX;
/// What `UnprocessedKeys` repeats of a table's request.
const REPEATED: [&str; 4] =
    ["AttributesToGet", "ConsistentRead", "ProjectionExpression", "ExpressionAttributeNames"];

#[derive(Debug)]
struct TableRead {
    clauses: Clauses,
    consistent: bool,
    /// Parameters and their JSON.
    repeated: Vec<(&'static str, String)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Outcome {
    Unprocessed,
    Absent,
    Found(Vec<u8>),
}

#[derive(Debug)]
struct Read {
    table: usize,
    key: Vec<u8>,
    outcome: Outcome,
}

impl Read {
    fn found(&self) -> Option<&[u8]> {
        if let Outcome::Found(item) = &self.outcome { Some(item) } else { None }
    }
}

#[derive(Debug)]
struct BatchGet {
    tables: Tables,
    table_reads: Vec<TableRead>,
    reads: Vec<Read>,
    report: Report,
    tally: Tally,
    item_bytes: usize,
}

pub(super) fn parse(params: &mut Params<'_>) -> Parsed {
    let (tables, requests) = request_items(params)?;
    let report = Report::read(params)?;
    let (mut sources, mut keys) = (Vec::new(), Vec::new());
    for (table, raw) in requests.into_iter().enumerate() {
        let mut request =
            params.nested(format_args!("requestItems.{}.member", tables.keys[table]), raw)?;
        let repeated =
            REPEATED.iter().filter_map(|name| Some((*name, request.peek(name)?.get().to_owned())));
        let repeated: Vec<_> = repeated.collect();
        let listed = request.require("Keys").list("Keys", 1..=BATCH_GET_ITEMS_MAX)?;
        keys.extend(listed.into_iter().flatten().map(|key| (table, key)));
        let consistent = request.get("ConsistentRead")?.unwrap_or(false);
        sources.push((Source::read(&mut request, &[Clause::Projection])?, consistent, repeated));
        request.reject_unread()?;
        // Other faults come before the count, but only within a bound.
        if keys.len() > CHECKED_KEYS_MAX {
            return params.check_constraints().and(Err(too_many()));
        }
    }
    params.finish()?;
    let mut batch = BatchGet {
        tables,
        table_reads: Vec::new(),
        reads: Vec::new(),
        report,
        tally: Tally::default(),
        item_bytes: 0,
    };
    for (table, key) in keys {
        batch.reads.push(Read { table, key: decode_item(key)?, outcome: Outcome::Unprocessed });
    }
    // DynamoDB reports these before a missing table.
    check_distinct(batch.reads.iter().map(|read| (read.table, &read.key)).collect())?;
    check_not_mixed(sources.iter().map(|(source, ..)| source))?;
    for (source, consistent, repeated) in sources {
        batch.table_reads.push(TableRead { clauses: source.compile()?, consistent, repeated });
    }
    if batch.reads.len() > BATCH_GET_ITEMS_MAX { Err(too_many()) } else { Ok(Box::new(batch)) }
}

fn too_many() -> Error {
    Error::validation("Too many items requested for the BatchGetItem call")
}

impl Operation for BatchGet {
    fn ask(&self, asker: &Asker<'_>) -> Asked {
        self.reads.iter().try_for_each(|Read { table, key, .. }| {
            let clauses = &self.table_reads[*table].clauses;
            let need = Need::new(asker.action(), Right::Read, &self.tables.names[*table])
                .reporting(self.report);
            let need = need.item(asker.table(*table), key).naming(&clauses.projection_attributes);
            asker.ask(&need.projecting(clauses.projection.is_some()))
        })
    }

    fn table_names(&self) -> &[String] {
        &self.tables.names
    }

    fn member_tables(&self) -> Vec<&String> {
        self.reads.iter().map(|it| &self.tables.names[it.table]).collect()
    }

    fn start(&mut self, context: &Context) -> Result<Next> {
        let key = |read: &Read| {
            let table = &context.tables[read.table];
            Ok((table.id, key_of_key(table, &read.key)?))
        };
        check_distinct(self.reads.iter().map(key).collect::<Result<Vec<_>>>()?)?;
        for (read, table) in self.table_reads.iter().zip(&context.tables) {
            read.clauses.containers.check_read(context, table)?;
        }
        self.tally = Tally::new(context.tables.len(), self.reads.len());
        let request = |read: &Read| {
            let TableRead { clauses, consistent, .. } = &self.table_reads[read.table];
            let (table, projection) = (context.tables[read.table].id.0, clauses.projection.clone());
            let get =
                GetRequest { table, epoch: 0, key: &read.key, projection, consistent: *consistent };
            NativeRequest::new(&get).metered(self.report.is_wanted())
        };
        Ok(Next::Send(self.reads.iter().map(request).collect()))
    }

    fn reply(&mut self, context: &Context, index: usize, reply: &NativeReply) -> Result<Next> {
        let read = &mut self.reads[index];
        let table_arn = || context.table_arn(&self.tables.names[read.table]);
        let found = reply.read_get(table_arn).and_then(|(reply, consumed)| {
            let item = reply.item.as_deref();
            Ok((item, item.map_or(Ok(0), native::item_size)?, consumed))
        });
        match found {
            Err(error) => self.tally.failed(error),
            Ok((item, size, consumed)) => {
                self.tally.succeeded(read.table, consumed);
                self.item_bytes += size;
                read.outcome = match item {
                    None => Outcome::Absent,
                    Some(_) if self.item_bytes > RESPONSE_ITEM_BYTES_MAX => Outcome::Unprocessed,
                    Some(item) => Outcome::Found(item.to_vec()),
                };
            }
        }
        Ok(if self.tally.is_complete()? { Next::Done(self.body()?) } else { Next::Wait })
    }
}

impl BatchGet {
    fn body(&self) -> Result<Vec<u8>> {
        let mut unprocessed = ObjectWriter::new();
        let mut responses = ObjectWriter::new().begin_object("Responses");
        responses.reserve(self.reads.iter().filter_map(Read::found).map(<[u8]>::len).sum());
        for (table, table_key) in self.tables.keys.iter().enumerate() {
            let reads = || self.reads.iter().filter(|read| read.table == table);
            responses.stored_items(table_key, reads().filter_map(Read::found))?;
            let left = || reads().filter(|read| read.outcome == Outcome::Unprocessed);
            if left().next().is_some() {
                let mut request = ObjectWriter::new();
                request.list("Keys", left().map(|read| ItemRef::trusted(&read.key)), write_item);
                self.table_reads[table]
                    .repeated
                    .iter()
                    .for_each(|(name, json)| request.literal(name, json));
                unprocessed.object(table_key, request);
            }
        }
        let mut body = responses.end_object();
        body.object("UnprocessedKeys", unprocessed);
        self.report.write_all(&mut body, &self.tables.keys, &self.tally.consumed);
        Ok(body.finish())
    }
}
