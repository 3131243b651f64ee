//! Reads a local index as if it stored only what it projects.
//!
//! Its rows are whole items. DynamoDB stores small *entries*, and *fetches* the items from the table only if a request
//! selects more. That decides what a filter sees, where a page ends and what it costs. So the shard returns every row,
//! cut down to its entry unless the read fetches, and the router filters, projects and counts.

use forebay_core::expression::{ArchivedCondition, ArchivedProjection, Projection};
use rkyv::rancor::Failure;
use rkyv::util::AlignedVec;

use super::{Page, Progress};
use crate::error::Result;
use crate::json::ItemList;
use crate::native::{self, unreadable};
use crate::operations::index_read::IndexRead;

/// The rows of one native page. It bounds the router's work on a reply.
pub(super) const ROWS_MAX: u64 = 1024;
/// A page also ends after so many bytes of whole items, because 1 MB of entries can stand for gigabytes.
pub(super) const STORED_BYTES_MAX: usize = 64 << 20;

/// What the router applies to each row.
#[derive(Debug)]
pub(super) struct Entries {
    /// What the shard returns of a row. None if the read fetches.
    pub(super) entry: Option<Projection>,
    filter: Option<AlignedVec>,
    projection: Option<AlignedVec>,
}

impl Entries {
    /// None if the shard's own filter and counts give the same response.
    pub(super) fn of(page: &Page, index: IndexRead<'_>) -> Result<Option<Entries>> {
        let Some(entry) = index.local_entry()? else { return Ok(None) };
        let fetches = page.select == Some("ALL_ATTRIBUTES")
            || page.clauses.projection_attributes.iter().any(|name| !index.projects(name));
        if fetches && !page.report.is_wanted() {
            return Ok(None);
        }
        let filter = page.clauses.condition.as_ref().map(rkyv::to_bytes::<Failure>);
        let projection = page.clauses.projection.as_ref().map(rkyv::to_bytes::<Failure>);
        let [filter, projection] =
            [filter, projection].map(|it| it.transpose().expect("memory takes any archive"));
        Ok(Some(Entries { entry: (!fetches).then_some(entry), filter, projection }))
    }

    /// Counts the rows of a native page, and appends those that pass the filter to the response.
    pub(super) fn take(
        &self,
        rows: &[&[u8]],
        page: &Page,
        index: IndexRead<'_>,
        progress: &mut Progress,
        items: &mut ItemList,
    ) -> Result<()> {
        let filter = self.filter.as_deref().map(native::access::<ArchivedCondition>).transpose()?;
        let projection =
            self.projection.as_deref().map(native::access::<ArchivedProjection>).transpose()?;
        let mut projected = Vec::new();
        for row in rows {
            let row = native::item(row)?;
            let bytes = row.size_bytes();
            progress.item_bytes += bytes;
            if self.entry.is_none() {
                let entry = row.iter().filter(|(name, _)| index.projects(name));
                let entry_bytes: usize = entry.map(|(name, it)| name.len() + it.size_bytes()).sum();
                progress.fetched_bytes += bytes - entry_bytes;
                progress.fetched += page.price()(bytes);
            }
            if !filter.map_or(Ok(true), |it| it.evaluate(Some(row))).map_err(|_| unreadable())? {
                continue;
            }
            progress.count += 1;
            if !page.is_count_only() {
                projected.clear();
                let item =
                    projection.map_or(Ok(row.bytes()), |it| it.apply_into(row, &mut projected));
                page.columns.write(item.map_err(|_| unreadable())?, items.element())?;
            }
        }
        Ok(())
    }
}
