//! A SELECT that names no single item: a Scan, or one Query after another, which share `Limit` and 1 MB.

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
use crate::json::ObjectWriter;
use crate::native::NativeReply;
use crate::partiql::{self, Columns, Fingerprint, KeyRange, Position, Statement, Verb};

const WHOLE_TABLE: Range = Range::Scan { segment: 0, segments: 1 };

#[derive(Debug)]
pub(in crate::operations) struct Select {
    /// Reads the current range.
    page: Page,
    limit: Option<u64>,
    fingerprint: Fingerprint,
    /// None for a scan.
    ranges: Option<Vec<KeyRange>>,
    position: Position,
    /// Of the ranges that are finished.
    total: Progress,
    consumed: Consumed,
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
        };
        Select {
            page,
            limit,
            fingerprint: prepared.fingerprint,
            ranges: None,
            position: Position::default(),
            total: Progress::default(),
            consumed: Consumed::default(),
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
        (self.position, self.total, self.consumed) =
            (position, Progress::default(), Consumed::default());
        match self.range_count() {
            0 => Ok(self.respond()),
            _ if self.is_finished() => Err(Position::invalid()),
            _ => self.read_range(context),
        }
    }

    pub(in crate::operations) fn reply(
        &mut self,
        context: &Context,
        index: usize,
        reply: &NativeReply,
    ) -> Result<Next> {
        let next = self.page.reply(context, index, reply)?;
        if !matches!(next, Next::Done(_)) {
            return Ok(next);
        }
        let consumed = self.page.consumed(context);
        let mut read = std::mem::take(&mut self.page.progress);
        if !self.total.items.is_empty() && !read.items.is_empty() {
            self.total.items.push(b',');
        }
        self.total.items.append(&mut read.items);
        self.total.scanned_count += read.scanned_count;
        self.total.item_bytes += read.item_bytes;
        // Several items of an index can have the same key.
        let end = self.range().filter(|_| self.page.index.is_none()).and_then(|it| it.end.as_ref());
        self.position.last_key = read.last_key.filter(|key| Some(key) != end);
        self.position.range += u8::from(self.position.last_key.is_none());
        // It is free to find that the last page's range had no more items, if another range follows.
        if read.scanned_count > 0 || self.page.start_key.is_none() || self.is_finished() {
            self.consumed.add(&consumed);
        }
        let is_full = self.position.last_key.is_some()
            || self.total.item_bytes >= PAGE_ITEM_BYTES_MAX
            || self.limit.is_some_and(|limit| self.total.scanned_count >= limit);
        match is_full || self.is_finished() {
            true => Ok(self.respond()),
            false => self.read_range(context),
        }
    }

    fn range(&self) -> Option<&KeyRange> {
        Some(&self.ranges.as_ref()?[usize::from(self.position.range)])
    }

    fn range_count(&self) -> usize {
        self.ranges.as_ref().map_or(1, Vec::len)
    }

    fn is_finished(&self) -> bool {
        usize::from(self.position.range) >= self.range_count()
    }

    fn read_range(&mut self, context: &Context) -> Result<Next> {
        (self.page.range, self.page.clauses.key) = match self.range().cloned() {
            Some(KeyRange { condition, is_descending: descending, .. }) => {
                let range = Range::Query { descending, bound: Bound::default() };
                (range, Some(condition))
            }
            None => (WHOLE_TABLE, None),
        };
        self.page.start_key = self.position.last_key.clone();
        self.page.limit = self.limit.map(|limit| limit - self.total.scanned_count);
        self.page.item_bytes_max = PAGE_ITEM_BYTES_MAX - self.total.item_bytes;
        self.page.start(context)
    }

    fn respond(&self) -> Next {
        let mut body = ObjectWriter::new();
        body.list("Items", [&self.total.items], |items, out| out.extend_from_slice(items));
        if !self.is_finished() {
            body.string("NextToken", &self.position.to_token(self.fingerprint));
            if let Some(key) = &self.position.last_key {
                body.item("LastEvaluatedKey", ItemRef::trusted(key));
            }
        }
        let Page { table_name: [name], report, .. } = &self.page;
        report.write(&mut body, name, self.consumed.clone());
        Next::Done(body.finish())
    }
}
