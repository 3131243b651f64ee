//! Query and Scan. A native page ends at a partition's border; a DynamoDB page does not. So the operation reads on
//! with what is left of `Limit` and of 1 MB, until one of them is used up or the range ends. The
//! `LastEvaluatedKey` is therefore the key of the last item read. Only a throttle ends a page earlier.
//!
//! A read of an index goes to the index's derived table, and may have two stages before its first page.

mod entries;
mod lookahead;
pub(super) mod select;

use std::mem::take;

use forebay_core::admission::Units;
use forebay_core::derived::{self, index_table_name};
use forebay_core::expression::{ArchivedSortKeyCondition, SortKeyCondition};
use forebay_core::item::ItemRef;
use forebay_core::key::{KeyRef, hash_hint};
use forebay_core::limits::PAGE_ITEM_BYTES_MAX;
use forebay_core::message::{IndexUnits, PageBudget, PageContent};
use forebay_core::routing::BoundaryQuery;
use forebay_core::table::{TableRecord, even_range};
use rkyv::rancor::Failure;

use super::capacity::{Consumed, Report};
use super::clauses::{Clause, Clauses, Source};
use super::index_read::{IndexRead, await_route, check_readable};
use super::key::{index_key_error, key_attributes, key_mismatch, key_of_key};
use super::names::{optional_name, table_name};
use super::needs::{Asked, Asker, Need};
use super::page_request::PageRequest;
use super::table_description::{Table, describe_request};
use super::{Context, Next, Operation, Parsed};
use crate::auth::Right;
use crate::error::{Error, Exception, Result};
use crate::json::{ItemList, ObjectWriter, Params, decode_item};
use crate::native::{self, NativeReply, NativeRequest, unreadable};
use crate::partiql::Columns;
use entries::Entries;
use lookahead::{Lookahead, Move, Position};

const SEGMENTS_MAX: i64 = 1_000_000;
const INVALID_START: &str = "The provided starting key is invalid";

/// What the next reply is about.
#[derive(Clone, Copy, Debug)]
pub(super) enum Stage {
    /// The table's settings: MemDS has no such index, or none that is ready, and may be behind.
    Describing,
    /// The delivery of the table's earlier writes to the index, from the partition of this hash on.
    Barrier {
        hash_first: u64,
    },
    Reading,
}

/// A key condition, once it is bound to the schema.
#[derive(Debug, Default)]
struct Bound {
    /// In the table that has the rows.
    partition_key: Vec<u8>,
    sort_key: Option<SortKeyCondition>,
    /// The value of an index's first attribute: for a local one, the partition key in its table.
    first_value: Vec<u8>,
}

#[derive(Debug)]
enum Range {
    Query { descending: bool, bound: Bound },
    Scan { segment: u64, segments: u64 },
}

/// What has been read so far.
#[derive(Debug, Default)]
struct Progress {
    count: u64,
    scanned_count: u64,
    /// What counts towards 1 MB.
    item_bytes: usize,
    /// The part of that which a local index does not project.
    fetched_bytes: usize,
    /// What fetching a local index's items costs their table.
    fetched: Units,
    /// What the shards have read.
    stored_bytes: usize,
    /// The encoded key to continue after.
    resume: Option<Vec<u8>>,
    /// The attributes of the `LastEvaluatedKey`, if the last native page has one.
    last_key: Option<Vec<u8>>,
    /// The same for the last item so far, unless the projection lacks them.
    last_item_key: Option<Vec<u8>>,
    /// The hashes that a scan has yet to read, inclusive.
    hashes: (u64, u64),
    /// Of the barrier's partitions, and then of the read's.
    lookahead: Lookahead,
}

#[derive(Debug)]
struct Page {
    table_name: [String; 1],
    /// The index's name, and that of its derived table.
    index: Option<(String, String)>,
    range: Range,
    clauses: Clauses,
    start_key: Option<Vec<u8>>,
    limit: Option<u64>,
    item_bytes_max: usize,
    select: Option<&'static str>,
    consistent: bool,
    report: Report,
    /// What the router writes of each item. Only a SELECT chooses less than everything.
    columns: Columns,
    entries: Option<Entries>,
    /// It is a part of a PartiQL SELECT.
    is_statement: bool,
    stage: Stage,
    lookups: u32,
    /// A shard has served a part of the response.
    is_admitted: bool,
    progress: Progress,
    /// The response so far. The ranges of a SELECT share it.
    items: ItemList,
}

pub(super) fn query(params: &mut Params<'_>) -> Parsed {
    let descending = params.get("ScanIndexForward")? == Some(false);
    let range = Range::Query { descending, bound: Bound::default() };
    let page = Page::parse(params, range, &[Clause::Key, Clause::QueryFilter, Clause::Projection])?;
    if page.clauses.key.is_none() {
        return Err(Error::validation(
            "Either the KeyConditions or KeyConditionExpression parameter must be specified in the request.",
        ));
    }
    Ok(Box::new(page))
}

pub(super) fn scan(params: &mut Params<'_>) -> Parsed {
    let segments = params.integer("TotalSegments", 1..=SEGMENTS_MAX)?;
    let segment = params.integer("Segment", 0..=SEGMENTS_MAX - 1)?;
    let range = Range::Scan {
        segment: segment.unwrap_or(0) as u64,
        segments: segments.unwrap_or(1) as u64,
    };
    let page = Page::parse(params, range, &[Clause::ScanFilter, Clause::Projection])?;
    match (segment, segments) {
        (Some(_), None) => Err(Error::validation(
            "The TotalSegments parameter is required but was not present in the request when Segment parameter is present",
        )),
        (None, Some(_)) => Err(Error::validation(
            "The Segment parameter is required but was not present in the request when parameter TotalSegments is present",
        )),
        (Some(segment), Some(segments)) if segment >= segments => Err(Error::validation(
            "The Segment parameter is zero-based and must be less than parameter TotalSegments",
        )),
        _ => Ok(Box::new(page)),
    }
}

impl Page {
    fn parse(params: &mut Params<'_>, range: Range, clauses: &'static [Clause]) -> Result<Page> {
        let table_name = [table_name(params)?];
        let index_name = optional_name(params, "IndexName")?;
        let report = Report::read(params)?;
        let selections =
            ["SPECIFIC_ATTRIBUTES", "COUNT", "ALL_ATTRIBUTES", "ALL_PROJECTED_ATTRIBUTES"];
        let select = params.choice("Select", &selections)?;
        let limit = params.integer("Limit", 1..=i32::MAX.into())?;
        let limit = limit.map(|limit| limit as u64);
        let consistent = params.get("ConsistentRead")?.unwrap_or(false);
        let start_key = params.raw("ExclusiveStartKey");
        let source = Source::read(params, clauses)?;
        params.finish()?;
        let start_key = start_key.map(decode_item).transpose()?;
        let clauses = source.compile()?;
        if let (Some(key), None, true) = (&clauses.key, &index_name, clauses.is_legacy) {
            key.check_at_most_two()?;
        }
        check_select(select, &clauses, index_name.is_some())?;
        let index = index_name.map(|name| {
            let derived_name = index_table_name(&table_name[0], &name);
            (name, derived_name)
        });
        Ok(Page {
            table_name,
            index,
            range,
            clauses,
            start_key,
            limit,
            item_bytes_max: PAGE_ITEM_BYTES_MAX,
            select,
            consistent,
            report,
            columns: Columns::default(),
            entries: None,
            is_statement: false,
            stage: Stage::Reading,
            lookups: 0,
            is_admitted: false,
            progress: Progress::default(),
            items: ItemList::default(),
        })
    }

    fn is_count_only(&self) -> bool {
        self.select == Some("COUNT")
    }

    /// Whether it is a Query with an equality on each key attribute of a table.
    fn is_one_item(&self, table: &TableRecord) -> bool {
        let is_equated = |name| self.clauses.key.as_ref().and_then(|it| it.equal_value(name));
        self.index.is_none() && table.schema.keys().all(|key| is_equated(&key.name).is_some())
    }

    fn price(&self) -> fn(usize) -> Units {
        if self.consistent { Units::strong_read } else { Units::eventual_read }
    }

    /// Whether the native reads are strongly consistent.
    fn is_strong(&self, context: &Context) -> bool {
        self.consistent || (self.index.is_some() && context.options.consistent_indexes)
    }

    /// Whether the read must first wait until its index has the table's earlier writes.
    fn needs_barrier(&self, context: &Context) -> bool {
        IndexRead::of(context).is_some() && self.is_strong(context)
    }

    /// Sends the first native request.
    fn begin(&mut self, context: &Context) -> Result<Next> {
        self.prepare(context)?;
        if !self.needs_barrier(context) {
            return Ok(self.request(context));
        }
        self.stage = Stage::Barrier { hash_first: 0 };
        Ok(Next::send(self.barrier(context, &Position::Hash(0))))
    }

    /// Checks the request against the schema of the table or index, and finds the range's start.
    fn prepare(&mut self, context: &Context) -> Result<()> {
        let (table, index) = (&context.tables[0], IndexRead::of(context));
        if self.consistent && index.is_some_and(|it| !it.index.is_local) {
            return Err(Error::validation(
                "Consistent reads are not supported on global secondary indexes",
            ));
        }
        self.clauses.containers.check_read(context, table)?;
        if let Some(index) = index {
            index.check_selection(self.select, &self.clauses)?;
            self.entries = Entries::of(self, index)?;
        }
        let start = self.start_key.as_ref().map(|key| match index {
            Some(index) => index.start_key(key),
            None => key_of_key(table, key).map(|key| key.as_bytes().to_vec()),
        });
        let resume = start.transpose().map_err(|error| match error == key_mismatch() {
            true => Error::validation(INVALID_START),
            false => invalid_start(&error.message),
        })?;
        self.progress = Progress { resume, ..Progress::default() };
        match &mut self.range {
            Range::Query { bound, .. } => {
                *bound = bind(&self.clauses, table, index)?;
                self.progress.resume.iter().try_for_each(|start| {
                    check_query_start(
                        KeyRef::trusted(start),
                        &bound.partition_key,
                        bound.sort_key.as_ref(),
                    )
                })?;
                if self.start_key.is_some() && self.is_one_item(table) {
                    return Err(Error::validation(
                        "The query can return at most one row and cannot be restarted",
                    ));
                }
            }
            Range::Scan { segment, segments } => {
                let (first, last) = even_range(*segment, *segments);
                let start_hash =
                    self.progress.resume.as_ref().map(|key| KeyRef::trusted(key).hash());
                if start_hash.is_some_and(|hash| !(first..=last).contains(&hash)) {
                    return Err(invalid_start(&format!(
                        "Invalid ExclusiveStartKey. Please use ExclusiveStartKey with correct Segment. \
                         TotalSegments: {segments} Segment: {segment}"
                    )));
                }
                self.progress.hashes = (first, last);
            }
        }
        Ok(())
    }

    /// Takes the system group's word on an index that MemDS did not show as ready.
    fn described(&mut self, context: &Context, reply: &NativeReply) -> Result<Next> {
        let (name, _) = self.index.as_ref().expect("only an index is described");
        let table = Table::from_reply(reply, &self.table_name[0])?;
        let operation = if matches!(self.range, Range::Query { .. }) { "Query" } else { "Scan" };
        check_readable(&table, name, operation, self.is_statement)?;
        if IndexRead::of(context).is_some_and(|index| index.is_in(&table)) {
            return self.begin(context);
        }
        await_route(name, &mut self.lookups)
    }

    fn barrier(&self, context: &Context, at: &Position) -> NativeRequest {
        let index = IndexRead::of(context).expect("only an index has a barrier");
        let (hash_first, resume) = at.start(0);
        let partition_key = match &self.range {
            Range::Query { bound, .. } => Some(&bound.first_value[..]),
            Range::Scan { .. } => None,
        };
        index.barrier(partition_key, hash_first, resume)
    }

    /// Continues the barrier or the read. A barrier returns no items, so it is its own probe.
    fn make_move(&mut self, context: &Context, next: Move) -> Next {
        let is_barrier = matches!(self.stage, Stage::Barrier { .. });
        match next {
            Move::Wait => Next::Wait,
            Move::LookUp(at) => Next::send(self.boundaries(context, &at)),
            Move::Probe(all) if is_barrier => {
                Next::Send(all.iter().map(|at| self.barrier(context, at)).collect())
            }
            Move::Probe(all) => Next::Send(all.iter().map(|at| self.probe(context, at)).collect()),
            Move::Read(at) if is_barrier => Next::send(self.barrier(context, &at)),
            Move::Read(at) => {
                let (hash_first, resume) = at.start(self.progress.hashes.0);
                (self.progress.hashes.0, self.progress.resume) =
                    (hash_first, resume.map(<[u8]>::to_vec));
                self.request(context)
            }
            Move::End if is_barrier => {
                self.progress.lookahead = Lookahead::default();
                self.request(context)
            }
            Move::End => {
                self.progress.last_key = None;
                self.respond(context)
            }
        }
    }

    fn is_descending(&self) -> bool {
        matches!((self.stage, &self.range), (Stage::Reading, Range::Query { descending: true, .. }))
    }

    fn boundaries(&self, context: &Context, at: &Position) -> NativeRequest {
        let (base, is_descending) = (context.tables[0].id.0, self.is_descending());
        let from = &at.routing_key(is_descending);
        let is_local = IndexRead::of(context).is_some_and(|it| it.index.is_local);
        let (table, hash_last) = match (self.stage, &self.range) {
            (Stage::Barrier { .. }, Range::Query { .. }) if is_local => (base, hash_hint(from)),
            (Stage::Barrier { .. }, _) => (base, u64::MAX),
            (_, Range::Query { .. }) => (table_of_rows(context), hash_hint(from)),
            (_, Range::Scan { .. }) => (table_of_rows(context), self.progress.hashes.1),
        };
        NativeRequest::boundaries(BoundaryQuery { table, hash_last, is_descending, from })
    }

    fn probe(&self, context: &Context, at: &Position) -> NativeRequest {
        let (hash_first, resume) = at.start(self.progress.hashes.0);
        let (table, is_eventual) = (table_of_rows(context), !self.is_strong(context));
        self.in_range(
            PageRequest {
                table,
                budget: PageBudget::PROBE,
                resume,
                is_eventual,
                ..PageRequest::default()
            },
            hash_first,
        )
    }

    /// Takes the reply to a probe, or to a lookup of boundaries.
    fn looked_ahead(&mut self, context: &Context, index: usize, reply: &NativeReply) -> Next {
        let is_in_range = |at: &Position| match (self.stage, &self.range, at) {
            (Stage::Reading, Range::Query { bound, .. }, Position::Key(key)) => check_query_start(
                KeyRef::trusted(key),
                &bound.partition_key,
                bound.sort_key.as_ref(),
            )
            .is_ok(),
            (Stage::Reading, Range::Query { .. }, Position::Hash(_)) => false,
            _ => true,
        };
        let is_descending = self.is_descending();
        let next = self.progress.lookahead.reply((index, reply), is_descending, is_in_range);
        self.make_move(context, next)
    }

    fn request(&mut self, context: &Context) -> Next {
        self.stage = Stage::Reading;
        Next::send(self.rest_of_page(context))
    }

    fn rest_of_page(&self, context: &Context) -> NativeRequest {
        let Progress { scanned_count, item_bytes, hashes: (hash_first, _), .. } = self.progress;
        // Shards know the rest of a page by its smaller budget, so an empty first part must lower it too.
        let budget_max = PAGE_ITEM_BYTES_MAX - usize::from(self.is_admitted);
        let item_bytes_max = (self.item_bytes_max - item_bytes).min(budget_max) as u32;
        let content = if self.is_count_only() { PageContent::Count } else { PageContent::Items };
        let limit = self.limit.map(|limit| limit - scanned_count);
        let (content, limit, filter, projection) = match &self.entries {
            Some(it) => {
                let limit = limit.unwrap_or(u64::MAX).min(entries::ROWS_MAX);
                (PageContent::Items, Some(limit), &None, &it.entry)
            }
            None => (content, limit, &self.clauses.condition, &self.clauses.projection),
        };
        let request = PageRequest {
            table: table_of_rows(context),
            budget: PageBudget { item_bytes_max, content },
            probe: &[],
            limit: limit.unwrap_or(0) as u32,
            filter: filter.clone(),
            projection: projection.clone(),
            resume: self.progress.resume.as_deref(),
            is_eventual: !self.is_strong(context),
        };
        self.in_range(request, hash_first)
    }

    fn in_range(&self, request: PageRequest<'_>, hash_first: u64) -> NativeRequest {
        match &self.range {
            Range::Query { descending, bound } => {
                request.query(&bound.partition_key, bound.sort_key.clone(), *descending)
            }
            Range::Scan { .. } => request.scan(hash_first, self.progress.hashes.1),
        }
    }

    /// Takes in a native page, and reads on or responds.
    fn read(&mut self, context: &Context, reply: &NativeReply) -> Result<Next> {
        let (table, index) = (&context.tables[0], IndexRead::of(context));
        let (page, item_bytes) = match reply.read_page(|| self.resource_arn(context)) {
            // This shard is deep in debt. A retry would pay for the first items again.
            Err(Error {
                exception: Exception::ProvisionedThroughputExceeded | Exception::Throttling,
                ..
            }) if self.progress.last_item_key.is_some() => {
                self.progress.last_key = self.progress.last_item_key.take();
                return Ok(self.respond(context));
            }
            read => read?,
        };
        self.is_admitted = true;
        let (mut rows, mut framed) = (Vec::new(), page.items.get());
        while let Some((length, rest)) = framed.split_first_chunk() {
            let row;
            (row, framed) = rest
                .split_at_checked(u32::from_le_bytes(*length) as usize)
                .ok_or_else(unreadable)?;
            rows.push(row);
        }
        let has_rows = self.entries.is_some() || !self.is_count_only();
        let count = if has_rows { page.count.to_native() as usize } else { 0 };
        let (rows, last_row) = rows.split_at(count.min(rows.len()));
        // A row's key does not yield its attributes, so a full page of an index ends with the last row read.
        let last_key =
            last_row.last().map(|row| index.ok_or_else(unreadable)?.last_key(native::item(row)?));
        let mut progress = Progress { last_key: last_key.transpose()?, ..take(&mut self.progress) };
        let mut items = take(&mut self.items);
        if let Some((entries, index)) = self.entries.as_ref().zip(index) {
            entries.take(rows, self, index, &mut progress, &mut items)?;
        } else {
            items.reserve(page.items.len());
            rows.iter().try_for_each(|row| self.columns.write(row, items.element()))?;
            progress.count += u64::from(page.count.to_native());
            progress.item_bytes = progress.item_bytes.saturating_add(item_bytes as usize);
        }
        (self.progress, self.items) = (progress, items);
        let is_one_item = self.is_one_item(table);
        let progress = &mut self.progress;
        progress.scanned_count += u64::from(page.scanned_count.to_native());
        progress.stored_bytes = progress.stored_bytes.saturating_add(item_bytes as usize);
        progress.resume = page.resume.as_ref().map(|key| key.to_vec());
        // Its key would be no valid `ExclusiveStartKey`.
        if is_one_item && progress.scanned_count > 0 {
            return Ok(self.respond(context));
        }

        let is_full = progress.item_bytes >= self.item_bytes_max
            || self.limit.is_some_and(|limit| progress.scanned_count >= limit)
            || (progress.stored_bytes >= entries::STORED_BYTES_MAX && progress.last_key.is_some());
        if !is_full && let next @ Some(_) = Position::after(page) {
            if let Some(&item) = rows.last() {
                let index_keys = index.into_iter().flat_map(|it| it.index.schema.keys());
                progress.last_item_key =
                    key_attributes(table.schema.keys().chain(index_keys), native::item(item)?);
            }
            let next = progress.lookahead.after_read(next, page.scanned_count == 0);
            return Ok(self.make_move(context, next));
        }
        match &progress.resume {
            Some(last) if index.is_none() => {
                let key = progress.last_key.insert(Vec::new());
                let written =
                    KeyRef::validate(last).and_then(|last| table.schema.write_key(last, key));
                written.map_err(|_| unreadable())?;
            }
            Some(_) if progress.last_key.is_none() => return Err(unreadable()),
            _ => {}
        }
        Ok(self.respond(context))
    }

    /// What a throttle names.
    fn resource_arn(&self, context: &Context) -> String {
        match IndexRead::of(context).filter(|it| !it.index.is_local) {
            Some(it) => context.index_arn(&self.table_name[0], &it.index.name),
            None => context.table_arn(&self.table_name[0]),
        }
    }

    fn consumed(&self, context: &Context) -> Consumed {
        let Progress { item_bytes, fetched_bytes, fetched, .. } = self.progress;
        let units = self.price()(item_bytes - fetched_bytes);
        let Some(IndexRead { index, .. }) = IndexRead::of(context) else { return units.into() };
        let (name, is_local) = (index.name.clone(), index.is_local);
        let index = IndexUnits { name, is_local, halves: units.halves, vector_bytes: None };
        Consumed::new(fetched, [index])
    }

    /// The page of a statement has no body of its own.
    fn respond(&mut self, context: &Context) -> Next {
        if self.is_statement {
            return Next::Done(Vec::new());
        }
        let Progress { count, scanned_count, last_key, .. } = &self.progress;
        let mut body =
            if self.is_count_only() { ObjectWriter::new() } else { take(&mut self.items).finish() };
        body.literal("Count", count);
        if let Some(key) = last_key {
            body.item("LastEvaluatedKey", ItemRef::trusted(key));
        }
        body.literal("ScannedCount", scanned_count);
        self.report.write(&mut body, context.as_given(&self.table_name[0]), self.consumed(context));
        Next::Done(body.finish())
    }
}

/// The id of the table, or of its index's derived table.
fn table_of_rows(context: &Context) -> u64 {
    IndexRead::of(context).map_or(context.tables[0].id.0, |index| index.table_id)
}

/// Checks a query's key condition and filter against the key of its table or index.
fn bind(clauses: &Clauses, table: &TableRecord, read: Option<IndexRead<'_>>) -> Result<Bound> {
    let index = read.map(|it| &it.index.schema);
    let (partition, sort) = match index {
        Some(index) => (&index.partition[..], &index.sort[..]),
        None => (std::slice::from_ref(&table.schema.partition), table.schema.sort.as_slice()),
    };
    let condition = clauses.key.as_ref().expect("a query has a key condition");
    let (mut equal, sort_key) = condition.bind(partition, sort)?;
    let is_key = |name: &&String| partition.iter().chain(sort).any(|key| key.name == **name);
    if let Some(name) = clauses.condition_attributes.iter().find(is_key) {
        let filter = if clauses.is_legacy { "QueryFilter" } else { "Filter Expression" };
        return Err(Error::validation(format!(
            "{filter} can only contain non-primary key attributes: Primary key attribute: {name}"
        )));
    }
    read.map(|it| it.check_filter(&clauses.condition_attributes)).transpose()?;
    let Some(index) = index else {
        return Ok(Bound { partition_key: equal.remove(0), sort_key, ..Bound::default() });
    };
    let rows = derived::index::query(index, &table.hash_seed, &equal, sort_key.as_ref());
    let (partition_key, sort_key) = rows.map_err(index_key_error)?;
    Ok(Bound { partition_key, sort_key, first_value: equal.remove(0) })
}

fn check_select(select: Option<&str>, clauses: &Clauses, has_index: bool) -> Result<()> {
    let projection = if clauses.is_legacy { "AttributesToGet" } else { "ProjectionExpression" };
    let message = match (select, clauses.projection.is_some()) {
        (Some("SPECIFIC_ATTRIBUTES"), false) => {
            let message = "Must specify the AttributesToGet or ProjectionExpression when choosing to get SPECIFIC_ATTRIBUTES";
            return Err(Error::validation(message).counted());
        }
        (Some("COUNT"), true) => {
            format!("Cannot specify the {projection} when choosing to get only the Count")
        }
        (Some(all @ ("ALL_ATTRIBUTES" | "ALL_PROJECTED_ATTRIBUTES")), true) => {
            format!("Cannot specify the {projection} when choosing to get {all}")
        }
        (Some("ALL_PROJECTED_ATTRIBUTES"), false) if !has_index => {
            "ALL_PROJECTED_ATTRIBUTES can be used only when Querying using an IndexName".into()
        }
        _ => return Ok(()),
    };
    Err(Error::validation(message))
}

fn check_query_start(
    start: KeyRef<'_>,
    partition_key: &[u8],
    sort_key: Option<&SortKeyCondition>,
) -> Result<()> {
    let is_in_partition = start.partition_key() == partition_key;
    let Some(sort_key) = sort_key else {
        let outside =
            "The provided starting key is outside query boundaries based on provided conditions";
        return if is_in_partition { Ok(()) } else { Err(Error::validation(outside)) };
    };
    let archive = rkyv::to_bytes::<Failure>(sort_key).expect("memory takes any archive");
    let range = native::access::<ArchivedSortKeyCondition>(&archive)?;
    match is_in_partition && range.matches(start.sort_key()) {
        true => Ok(()),
        false => Err(Error::validation(
            "The provided starting key does not match the range key predicate",
        )),
    }
}

fn invalid_start(problem: &str) -> Error {
    Error::validation(format!("{INVALID_START}: {problem}"))
}

impl Operation for Page {
    fn ask(&self, asker: &Asker<'_>) -> Asked {
        let Clauses { key, condition_attributes, projection, projection_attributes, .. } =
            &self.clauses;
        let index = self.index.as_ref().map(|it| it.0.as_str());
        let need =
            Need::new(asker.action(), Right::Read, &self.table_name[0]).reporting(self.report);
        let need = need
            .paging(asker, index, key.as_ref())
            .naming(condition_attributes)
            .naming(projection_attributes);
        asker.ask(&need.selecting(asker, self.select, projection.is_some()))
    }

    fn table_names(&self) -> &[String] {
        &self.table_name
    }

    fn index_table_name(&self) -> Option<&String> {
        self.index.as_ref().map(|(_, derived_name)| derived_name)
    }

    fn start(&mut self, context: &Context) -> Result<Next> {
        self.items = ItemList::default();
        if self.index.is_some() && !IndexRead::of(context).is_some_and(IndexRead::is_ready) {
            self.stage = Stage::Describing;
            return Ok(describe_request(&self.table_name[0]));
        }
        self.begin(context)
    }

    fn reply(&mut self, context: &Context, index: usize, reply: &NativeReply) -> Result<Next> {
        match self.stage {
            _ if self.progress.lookahead.is_waiting() => {
                Ok(self.looked_ahead(context, index, reply))
            }
            Stage::Describing => self.described(context, reply),
            Stage::Reading => self.read(context, reply),
            Stage::Barrier { .. } => {
                let (page, _) = reply.read_page(|| context.table_arn(&self.table_name[0]))?;
                let next = self.progress.lookahead.after_read(Position::after(page), true);
                Ok(self.make_move(context, next))
            }
        }
    }
}
