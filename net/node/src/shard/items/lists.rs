//! Lists the partitions that this shard leads, in pages by group id (**Rule (bounded messages)**).

use std::collections::BTreeSet;

use forebay_core::limits::FRAME_BYTES_MAX;
use forebay_core::message::{ErrorCode, PartitionFeed, PartitionQueue};
use forebay_core::planted::{self, Bug};
use forebay_storage::store::GroupOrdinal;

use super::{feed, queue};
use crate::partition::LocalTables;
use crate::refusal::Refusal;
use crate::shard::groups::Groups;
use crate::shard::request::regions::is_shared;

/// A page ends with the partition that reaches this size.
pub(super) const PAGE_BYTES: usize = 256 << 10;
/// The size of a partition's entry without its strings and keys, about.
const ENTRY_BYTES: usize = 256;

/// Entries, and the group id at which the next page starts.
type Page<T> = (Vec<T>, Option<u64>);

/// Visits the led partitions of `tables`, or of all if there are none. `visit` returns the bytes that it has added.
/// Without `from`, the caller is a client of release 0.5.0 that cannot continue, and gets everything or an error.
fn walk(
    groups: &mut Groups,
    tables: &[u64],
    from: Option<u64>,
    mut visit: impl FnMut(&mut Groups, GroupOrdinal) -> usize,
) -> Result<Option<u64>, Refusal> {
    let named =
        BTreeSet::from_iter(tables).into_iter().filter_map(|id| groups.tables.get(*id).ok());
    let listed = named.chain(groups.tables.iter().take_while(|_| tables.is_empty()));
    let mut led: Vec<(u64, GroupOrdinal)> = listed
        .flat_map(|table| table.partitions())
        .map(|(group, _)| (groups.store.groups.id(group).0, group))
        .filter(|(id, group)| Some(*id) >= from && groups.leads(*group))
        .collect();
    led.sort_unstable();
    let mut bytes = 0;
    for (id, group) in led {
        if from.is_some() && bytes >= PAGE_BYTES && !planted::has(Bug::ListUnpaged) {
            return Ok(Some(id));
        }
        if bytes > FRAME_BYTES_MAX {
            let words = "the shard leads too many partitions for one response; upgrade the \
                         binary that sent this request";
            return Err(Refusal::constant(ErrorCode::UnsupportedVersion, words));
        }
        bytes += visit(groups, group);
    }
    Ok(None)
}

/// One whose feed is still being loaded is in the next list.
pub(super) fn feeds(
    groups: &mut Groups,
    from: Option<u64>,
) -> Result<Page<PartitionFeed>, Refusal> {
    let mut page = Vec::new();
    let next = walk(groups, &[], from, |groups, group| {
        if !groups.needs_partition(group) || groups.load(group).is_ok() {
            page.extend(feed::describe(groups, group));
        }
        ENTRY_BYTES + groups.tables.name_of(group).map_or(0, str::len)
    })?;
    Ok((page, next))
}

/// One that is still being loaded is in the next list.
/// Another `region` sees only the tables that it has a replica of.
pub(super) fn queues(
    groups: &mut Groups,
    tables: &[u64],
    from: Option<u64>,
    region: Option<&str>,
) -> Result<Page<PartitionQueue>, Refusal> {
    let mut page = Vec::new();
    let next = walk(groups, tables, from, |groups, group| {
        if groups.needs_partition(group) && groups.load_queue(group).is_err() {
            return ENTRY_BYTES;
        }
        if region.is_some_and(|region| !is_shared(groups, group, region)) {
            return 0;
        }
        if tables.is_empty() && (groups.queue(group).is_none() || groups.tables.is_retired(group)) {
            return 0;
        }
        push_queue(groups, group, &mut page)
    })?;
    Ok((page, next))
}

/// Returns the bytes that it has added.
pub(super) fn push_queue(
    groups: &Groups,
    group: GroupOrdinal,
    page: &mut Vec<PartitionQueue>,
) -> usize {
    let Some(entry) = queue::describe(groups, group) else { return 0 };
    let key_bytes = entry.first.len() + entry.end.as_ref().map_or(0, Vec::len);
    let text_bytes = entry.table_name.len() + entry.status.as_ref().map_or(0, String::len);
    page.push(entry);
    ENTRY_BYTES + key_bytes + text_bytes
}
