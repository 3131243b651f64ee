//! A SELECT that names no single item: a Scan, or a Query for each key range. The ranges share `Limit` and 1 MB.
//!
//! ```text
//!   read the first range ─► read ahead all that should still fit the page ─► take their replies in order ─► …
//! ```
//!
//! The first range is read alone, because its shard admits or throttles the whole page, and because it shows how large
//! a range is. A reply that was read ahead counts only if the page would not have ended inside it. Otherwise its range is
//! read again, with exactly what is left. So the response is that of one Query after another.

use std::collections::VecDeque;
use std::mem::take;

use forebay_core::derived::index_table_name;
use forebay_core::item::ItemRef;
use forebay_core::limits::PAGE_ITEM_BYTES_MAX;

use super::super::capacity::{Consumed, Report};
use super::super::clauses::Clauses;
use super::super::index_read::IndexRead;
use super::super::needs::{Asked, Asker, Need};
use super::super::statement::Prepared;
use super::super::{Context, Next, Operation};
use super::{Bound, Page, Progress, Range, Stage};
use crate::error::{Error, Result};
use crate::json::ItemList;
use crate::native::NativeReply;
use crate::partiql::{self, Columns, Fingerprint, KeyRange, Position, Statement, Verb};

const WHOLE_TABLE: Range = Range::Scan { segment: 0, segments: 1 };
/// The size that is assumed for a range while all so far were empty.
const UNKNOWN_RANGE_BYTES: usize = 32 << 10;

#[derive(Debug)]
pub(in crate::operations) struct Select {
    /// Reads the current range.
    page: Page,
    limit: Option<u64>,
    fingerprint: Fingerprint,
    /// None for a scan.
    ranges: Option<Vec<KeyRange>>,
    position: Position,
    total: Total,
    /// The replies for the next ranges, which were read ahead.
    ahead: VecDeque<Option<NativeReply>>,
    /// How many of them have not arrived.
    awaited: usize,
}

/// Of the ranges that are finished.
#[derive(Debug, Default)]
struct Total {
    scanned_count: u64,
    item_bytes: usize,
    consumed: Consumed,
    /// The most that one range had.
    scanned_count_max: u64,
    item_bytes_max: usize,
}

impl Select {
    pub(in crate::operations) fn new(
        prepared: &Prepared,
        limit: Option<u64>,
        consistent: bool,
        report: Report,
    ) -> Select {
        let Statement { table, index, .. } = &prepared.statement;
        let page = Page {
            table_name: [table.clone()],
            index: index.as_ref().map(|name| (name.clone(), index_table_name(table, name))),
            range: WHOLE_TABLE,
            clauses: Clauses::default(),
            start_key: None,
            limit,
            item_bytes_max: PAGE_ITEM_BYTES_MAX,
            select: None,
            consistent,
            report,
            columns: Columns::default(),
            entries: None,
            is_statement: true,
            stage: Stage::Reading,
            lookups: 0,
            is_admitted: false,
            progress: Progress::default(),
            items: ItemList::default(),
        };
        Select {
            page,
            limit,
            fingerprint: prepared.fingerprint,
            ranges: None,
            position: Position::default(),
            total: Total::default(),
            ahead: VecDeque::new(),
            awaited: 0,
        }
    }

    pub(in crate::operations) fn index_table_name(&self) -> Option<&String> {
        self.page.index_table_name()
    }

    /// Asks for each key range that [`Select::start`] has planned, or for the scan.
    pub(in crate::operations) fn ask(&self, asker: &Asker<'_>, prepared: &Prepared) -> Asked {
        let (attributes, index) = (prepared.attributes(), prepared.statement.index.as_deref());
        let ask = |range: Option<&KeyRange>| {
            let need = prepared.need(self.page.report).naming(&attributes);
            let need = need.paging(asker, index, range.map(|it| &it.condition));
            let need = need.selecting(asker, None, prepared.has_columns());
            asker.ask(&Need { is_full_scan: Some(range.is_none()), ..need })
        };
        match self.ranges.as_deref() {
            None | Some([]) => ask(None),
            Some(ranges) => ranges.iter().try_for_each(|range| ask(Some(range))),
        }
    }

    pub(in crate::operations) fn start(
        &mut self,
        context: &Context,
        statement: &Statement,
        position: Position,
    ) -> Result<Next> {
        let Verb::Select { columns, order } = &statement.verb else {
            unreachable!("every other statement names one item")
        };
        let schema = match IndexRead::of(context) {
            Some(it) if self.page.consistent && !it.index.is_local => {
                return Err(Error::validation(
                    "Strongly consistent read is not supported on Global Secondary Indexes",
                ));
            }
            Some(it) => &it.index.schema,
            // The page finds out why the index is missing, and then fails or has the call start again.
            None if statement.index.is_some() => return self.page.start(context),
            None => &context.tables[0].schema.clone().into(),
        };
        self.ranges = partiql::plan(statement.condition.as_ref(), order, schema)?;
        let mut attributes = Vec::new();
        let filter = |node| partiql::compile_filter(node, &mut attributes);
        let condition = statement.condition.clone().map(filter).transpose()?;
        if let Some(it) = IndexRead::of(context).filter(|_| self.ranges.is_some()) {
            it.check_filter(&attributes)?;
        }
        self.page.columns = columns.clone();
        self.page.clauses = Clauses {
            condition,
            projection: columns.projection.clone(),
            projection_attributes: columns.attributes(),
            ..Clauses::default()
        };
        (self.position, self.total) = (position, Total::default());
        (self.page.items, self.ahead) = Default::default();
        match self.range_count() {
            0 => Ok(self.respond()),
            _ if self.is_finished() => Err(Position::invalid()),
            _ => {
                self.turn_to(self.position.range.into(), 1);
                self.page.start(context)
            }
        }
    }

    pub(in crate::operations) fn reply(
        &mut self,
        context: &Context,
        index: usize,
        reply: &NativeReply,
    ) -> Result<Next> {
        if self.awaited > 0 {
            (self.ahead[index], self.awaited) = (Some(reply.clone()), self.awaited - 1);
            return if self.awaited > 0 { Ok(Next::Wait) } else { self.read_on(context) };
        }
        match self.page.reply(context, index, reply)? {
            Next::Done(_) => self.finish_range(context),
            next => return Ok(next),
        }
        self.read_on(context)
    }

    /// Goes on after a finished range, until it needs a reply that it does not have.
    fn read_on(&mut self, context: &Context) -> Result<Next> {
        while !self.is_full() && !self.is_finished() {
            if self.ahead.is_empty()
                && let Some(requests) = self.read_ahead(context)
            {
                return Ok(requests);
            }
            self.turn_to(self.position.range.into(), 1);
            let Some(reply) = self.ahead.pop_front().flatten().filter(|it| self.fits(context, it))
            else {
                return self.page.begin(context);
            };
            self.page.prepare(context)?;
            match self.page.read(context, &reply)? {
                Next::Done(_) => self.finish_range(context),
                next => return Ok(next),
            }
        }
        Ok(self.respond())
    }

    /// The requests for as many ranges as fit the page if none is larger than the largest so far. Each has an equal part
    /// of what is left. None if there are fewer than two.
    fn read_ahead(&mut self, context: &Context) -> Option<Next> {
        if self.page.needs_barrier(context) || self.page.entries.is_some() {
            return None;
        }
        let (total, first) = (&self.total, usize::from(self.position.range));
        let range_bytes =
            if total.item_bytes_max == 0 { UNKNOWN_RANGE_BYTES } else { total.item_bytes_max };
        let by_limit = |limit| (limit - total.scanned_count) / total.scanned_count_max.max(1);
        let count = (self.range_count() - first)
            .min((PAGE_ITEM_BYTES_MAX - total.item_bytes) / range_bytes)
            .min(self.limit.map_or(usize::MAX, |it| by_limit(it) as usize));
        // An invalid range fails only if the page reaches it.
        let request = |range| {
            self.turn_to(range, count);
            self.page.prepare(context).ok().map(|()| self.page.rest_of_page(context))
        };
        let requests =
            Vec::from_iter((count > 1).then_some(first..first + count)?.map_while(request));
        (self.ahead, self.awaited) = (vec![None; requests.len()].into(), requests.len());
        (!requests.is_empty()).then_some(Next::Send(requests))
    }

    /// Whether a read with all that is left of the page would have read as far as this reply, or would have failed too.
    fn fits(&self, context: &Context, reply: &NativeReply) -> bool {
        let Ok((read, item_bytes)) = reply.read_page(String::new) else { return true };
        let count = read.scanned_count.to_native().into();
        item_bytes < self.page.item_bytes_max as u64 && self.page.limit.is_none_or(|it| it > count)
            || self.page.is_one_item(&context.tables[0])
    }

    fn finish_range(&mut self, context: &Context) {
        let (consumed, read) = (self.page.consumed(context), take(&mut self.page.progress));
        let total = &mut self.total;
        total.scanned_count += read.scanned_count;
        total.item_bytes += read.item_bytes;
        total.scanned_count_max = total.scanned_count_max.max(read.scanned_count);
        total.item_bytes_max = total.item_bytes_max.max(read.item_bytes);
        // Several items of an index can have the same key.
        let range = self.range(self.position.range.into());
        let end = range.filter(|_| self.page.index.is_none()).and_then(|it| it.end.as_ref());
        self.position.last_key = read.last_key.filter(|key| Some(key) != end);
        self.position.range += u8::from(self.position.last_key.is_none());
        // It is free to find that the last page's range had no more items, if another range follows.
        if read.scanned_count > 0 || self.page.start_key.is_none() || self.is_finished() {
            self.total.consumed.add(&consumed);
        }
    }

    fn is_full(&self) -> bool {
        self.position.last_key.is_some()
            || self.total.item_bytes >= PAGE_ITEM_BYTES_MAX
            || self.limit.is_some_and(|limit| self.total.scanned_count >= limit)
    }

    fn range(&self, number: usize) -> Option<&KeyRange> {
        Some(&self.ranges.as_ref()?[number])
    }

    fn range_count(&self) -> usize {
        self.ranges.as_ref().map_or(1, Vec::len)
    }

    fn is_finished(&self) -> bool {
        usize::from(self.position.range) >= self.range_count()
    }

    /// Makes the page read a range, with one of so many equal parts of what is left.
    fn turn_to(&mut self, range: usize, parts: usize) {
        (self.page.range, self.page.clauses.key) = match self.range(range).cloned() {
            Some(KeyRange { condition, is_descending: descending, .. }) => {
                let range = Range::Query { descending, bound: Bound::default() };
                (range, Some(condition))
            }
            None => (WHOLE_TABLE, None),
        };
        self.page.start_key = self.position.last_key.clone();
        // A range that exactly fills its part needs one more, to find its end.
        let part = |left: u64| (left / parts as u64 + 1).min(left);
        self.page.limit = self.limit.map(|limit| part(limit - self.total.scanned_count));
        self.page.item_bytes_max =
            part((PAGE_ITEM_BYTES_MAX - self.total.item_bytes) as u64) as usize;
    }

    fn respond(&mut self) -> Next {
        let mut body = take(&mut self.page.items).finish();
        if !self.is_finished() {
            body.string("NextToken", &self.position.to_token(self.fingerprint));
            if let Some(key) = &self.position.last_key {
                body.item("LastEvaluatedKey", ItemRef::trusted(key));
            }
        }
        let Page { table_name: [name], report, .. } = &self.page;
        report.write(&mut body, name, self.total.consumed.clone());
        Next::Done(body.finish())
    }
}
