//! Finds the key ranges that no group with a quorum serves. A survivor or the catalog may have missed a split, so the
//! ranges come from the boundaries that any of them knows.

use std::collections::{BTreeMap, BTreeSet};

use forebay_control::recover::CatalogImage;
use forebay_core::ids::{GroupId, TableId};
use forebay_core::routing::{KeyRange, PartitionRecord, Separator};
use forebay_core::table::TableStatus;

use crate::quorums::{Group, Groups, Quorum};

/// By table, in key order.
pub(crate) type LostRanges = BTreeMap<TableId, Vec<KeyRange>>;

/// The range's share of its table.
pub(crate) fn percent(range: &KeyRange) -> f64 {
    let (first, last) = range.hashes();
    (last - first) as f64 / u64::MAX as f64 * 100.0
}

/// The range's boundaries, as `forebay admin routes` shows them, and its share of the table.
pub(crate) fn describe(range: &KeyRange) -> String {
    let percent = percent(range);
    let first = Some(format!("{:?}", range.first())).filter(|it| !it.is_empty());
    let end = range.end().map_or("end".to_owned(), |it| format!("{it:?}"));
    format!("keys {}..{end} ({percent:.1} %)", first.as_deref().unwrap_or("start"))
}

pub(crate) fn by_table(groups: &Groups) -> BTreeMap<TableId, Vec<&Group>> {
    let mut tables = BTreeMap::<_, Vec<_>>::new();
    for (_, group) in groups.iter().filter(|(id, _)| **id != GroupId::SYSTEM) {
        tables.entry(group.newest().table).or_default().push(group);
    }
    tables
}

/// Cuts a table's keys at every known boundary.
pub(crate) fn pieces(records: &[PartitionRecord], groups: &[&Group]) -> Vec<KeyRange> {
    let ranges = records
        .iter()
        .map(|it| &it.range)
        .chain(groups.iter().flat_map(|it| &it.replicas).map(|it| &it.range));
    let bounds = ranges.flat_map(|it| [Some(it.first()), it.end()]).flatten().cloned();
    let firsts = BTreeSet::from_iter(bounds.chain([Separator::START]));
    let ends = firsts.iter().skip(1).cloned().map(Some).chain([None]);
    firsts.iter().zip(ends).filter_map(|(first, end)| KeyRange::new(first.clone(), end)).collect()
}

/// Those of active tables. The system group cancels a creation that cannot end.
pub(crate) fn lost(catalog: &CatalogImage, groups: &Groups) -> LostRanges {
    let (by_table, mut lost) = (by_table(groups), LostRanges::new());
    for (id, _) in catalog.tables.iter().filter(|(_, it)| it.record.status == TableStatus::Active) {
        let groups = by_table.get(id).map_or(&[][..], Vec::as_slice);
        let live =
            groups.iter().filter(|it| it.quorum != Quorum::Lost).map(|it| &it.newest().range);
        let live = BTreeMap::from_iter(live.map(|it| (it.first(), it)));
        let mut pieces = pieces(catalog.partitions.get(id).map_or(&[], Vec::as_slice), groups);
        pieces.retain(|piece| {
            let before = live.range::<&Separator, _>(..=piece.first()).next_back();
            before.is_none_or(|(_, range)| !range.overlaps(piece))
        });
        lost.extend((!pieces.is_empty()).then_some((*id, pieces)));
    }
    lost
}
