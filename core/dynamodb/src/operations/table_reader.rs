//! Reads a table's description with `ItemCount` and `TableSizeBytes`. The system group does not know these two, so
//! a Scan for [`PageContent::Totals`] adds them up, with one request a partition.
//!
//! The partitions share one page's byte budget. A table within that budget is counted exactly; beyond it, partitions
//! report the totals of their last checkpoint. Each index's derived table is counted in the same way.

use std::ops::ControlFlow;

use forebay_core::admission::even_cut;
use forebay_core::derived::index_table_name;
use forebay_core::key::hash_hint;
use forebay_core::limits::PAGE_ITEM_BYTES_MAX;
use forebay_core::message::{ErrorCode, PageBudget, PageContent};
use forebay_core::table::TableStatus;
use forebay_core::time::Nanos;

use super::Next;
use super::page_request::PageRequest;
use super::table_description::{Table, Totals, describe_request};
use crate::error::Result;
use crate::native::NativeReply;

/// The pauses between an operation's checks whether its change of features has taken effect. They start short, because
/// a test suite creates many small tables.
const SETTLE_PAUSE_NANOS_MIN: u64 = Nanos::PER_MILLI;
const SETTLE_PAUSE_NANOS_MAX: u64 = 20 * Nanos::PER_MILLI;
const SETTLE_NANOS_MAX: u64 = 5 * Nanos::PER_SECOND;

/// Waits a few seconds at most until a table [is settled](Table::is_settled). The operation must send a
/// [`describe_request`] whenever it starts.
#[derive(Debug)]
pub(super) struct Settling {
    table: Table,
    waited_nanos: u64,
}

impl Settling {
    pub(super) fn new(table: Table) -> Settling {
        Settling { table, waited_nanos: 0 }
    }

    /// The pause before the next poll, or None when the wait is over. A failed poll ends it, but is no error: the
    /// change is stored, and a client must not repeat it.
    pub(super) fn reply(&mut self, reply: &NativeReply) -> Option<Next> {
        let table = Table::from_reply(reply, &self.table.record.name).ok();
        self.table = table.filter(|it| it.record.id == self.table.record.id)?;
        let nanos = (self.waited_nanos / 8).clamp(SETTLE_PAUSE_NANOS_MIN, SETTLE_PAUSE_NANOS_MAX);
        self.waited_nanos += nanos;
        (!self.table.is_settled() && self.waited_nanos < SETTLE_NANOS_MAX)
            .then_some(Next::StartAfter { nanos })
    }

    /// The latest description.
    pub(super) fn table(&self) -> Table {
        self.table.clone()
    }
}

/// Takes the replies that follow a [`describe_request`].
#[derive(Debug, Default)]
pub(super) struct TableReader {
    /// The table, while it is being counted.
    table: Option<Table>,
    /// The index that is being counted, after the table itself.
    index: Option<String>,
    /// The id of the table or derived table; None while an index's is being looked up.
    counted: Option<u64>,
    totals: Totals,
    /// The first hash of the next partition.
    hash_first: u64,
    /// The hash at which the last page ended.
    hash_reached: u64,
}

impl TableReader {
    /// The next request, or the table. A table that is not active, or has an unavailable partition, has no totals:
    /// waiters and deployment tools need its description all the same.
    pub(super) fn reply(
        &mut self,
        reply: &NativeReply,
        name: &str,
    ) -> Result<ControlFlow<Table, Next>> {
        let Some(mut table) = self.table.take() else {
            return Ok(self.count(Table::from_reply(reply, name)?));
        };
        if self.counted.is_none() {
            self.counted = Table::from_reply(reply, name).ok().map(|it| it.record.id.0);
            return Ok(self.count_next(table, None));
        }
        let Ok((page, bytes)) = reply.read_page(String::new) else {
            // MemDS learns of a restored table just after its opening. Until then routers reject its items.
            if table.settings.restore.is_some()
                && self.index.is_none()
                && reply.error_code() == Some(ErrorCode::UnknownTable)
            {
                table.record.status = TableStatus::Creating;
            }
            return Ok(ControlFlow::Break(table));
        };
        self.totals.items += u64::from(page.count.to_native());
        self.totals.bytes = self.totals.bytes.saturating_add(bytes);
        let end = page.next_hash.as_ref().map(|hash| hash.to_native());
        let end = end.or(page.resume.as_ref().map(|key| hash_hint(key))).unwrap_or(u64::MAX);
        let first = std::mem::replace(&mut self.hash_reached, end);
        let needed = table.settings.throughput(self.index.as_deref()).warm_partitions;
        self.totals.is_warming |= first < end && even_cut((first, end - 1), needed).is_some();
        if let Some(hash) = page.next_hash.as_ref() {
            self.hash_first = hash.to_native();
        } else if page.resume.is_none() {
            match self.index.take() {
                Some(index) => drop(table.index_totals.insert(index, self.totals)),
                None => table.totals = Some(self.totals),
            }
            return Ok(self.next_index(table));
        }
        Ok(self.count_next(table, page.resume.as_ref().map(|key| key.get())))
    }

    /// Begins with a table that has been described.
    pub(super) fn count(&mut self, table: Table) -> ControlFlow<Table, Next> {
        let counted = (table.record.status == TableStatus::Active).then_some(table.record.id.0);
        *self = TableReader { counted, ..TableReader::default() };
        self.count_next(table, None)
    }

    fn next_index(&mut self, table: Table) -> ControlFlow<Table, Next> {
        let mut indexes = table.settings.features.indexes.iter();
        let next =
            indexes.find(|it| table.is_ready(it) && !table.index_totals.contains_key(&it.name));
        let Some(index) = next.map(|index| index.name.clone()) else {
            return ControlFlow::Break(table);
        };
        let describe = describe_request(&index_table_name(&table.record.name, &index));
        *self = TableReader { table: Some(table), index: Some(index), ..TableReader::default() };
        ControlFlow::Continue(describe)
    }

    fn count_next(&mut self, table: Table, resume: Option<&[u8]>) -> ControlFlow<Table, Next> {
        let Some(id) = self.counted else { return ControlFlow::Break(table) };
        self.table = Some(table);
        let item_bytes_max = (PAGE_ITEM_BYTES_MAX as u64).saturating_sub(self.totals.bytes) as u32;
        let budget = PageBudget { item_bytes_max, content: PageContent::Totals };
        let request =
            PageRequest { table: id, budget, resume, is_eventual: true, ..PageRequest::default() };
        ControlFlow::Continue(Next::send(request.scan(self.hash_first, u64::MAX)))
    }
}
