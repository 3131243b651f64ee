//! One shard's exchange of grants and reports, a page at a time (**Rule (bounded messages)**).

use forebay_core::admission::{Grant, Report};
use forebay_core::message::{GrantEntry, GrantsRequest};

const PAGE_ENTRIES: usize = 2 * GrantsRequest::PAGE_TABLES;

/// How far the exchange of pages with one shard has come.
#[derive(Debug, Default)]
pub(super) struct Exchange {
    /// The next one.
    page: u16,
    /// Of the pages before it.
    reports: Vec<Report>,
}

impl Exchange {
    pub(super) fn is_under_way(&self) -> bool {
        self.page > 0
    }

    /// The entries of the next request.
    pub(super) fn request(&self, grants: &[Grant]) -> Vec<GrantEntry> {
        let page = grants.chunks(PAGE_ENTRIES).nth(self.page.into()).unwrap_or_default();
        page.iter().map(Into::into).chain([GrantEntry::page(self.page)]).collect()
    }

    /// Takes a reply's entries. Returns all reports after the last page.
    pub(super) fn reply(&mut self, mut reports: Vec<Report>) -> Option<Vec<Report>> {
        let has_more = reports.pop_if(|it| it.table == 0).is_some();
        self.reports.append(&mut reports);
        self.page = if has_more { self.page.wrapping_add(1) } else { 0 };
        (self.page == 0).then(|| std::mem::take(&mut self.reports))
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::admission::{Admission, Capacity, Caps};
    use forebay_core::ids::TableId;
    use forebay_core::message::ArchivedGrantsRequest;
    use forebay_core::time::Nanos;
    use rkyv::rancor::Failure;

    use super::*;

    #[test]
    fn pages_add_up_to_all_grants_and_reports() {
        let (mut shard, now) = (Admission::new(Caps::default(), Nanos(0)), Nanos(0));
        let capacity = Capacity::Provisioned { read_units: 5, write_units: 5 };
        (1..=1_300).for_each(|id| shard.set_capacity(TableId(id), capacity, [(1, 1); 2], now));
        // These have nothing to report, and add no page.
        (2_000..4_000)
            .for_each(|id| shard.set_capacity(TableId(id), Capacity::OnDemand, [(1, 1); 2], now));
        let all = shard.reports(now);
        let grant =
            |it: &Report| Grant { table: it.table, operation: it.operation, part: 1, moved: 0 };
        let granted = Vec::from_iter(all.iter().map(grant));
        let (mut exchange, mut received) = (Exchange::default(), Vec::new());
        for page in 0..3 {
            let grants = exchange.request(&granted);
            let request = GrantsRequest { server: 1, nodes: 0, grants, crowded: Vec::new() };
            let bytes = rkyv::to_bytes::<Failure>(&request).unwrap();
            let request = rkyv::access::<ArchivedGrantsRequest, Failure>(&bytes).unwrap();
            received.extend(request.grants.iter().map(|it| it.to_grant()));
            assert_eq!(received.pop().map(|it| (it.table, it.part)), Some((0, page)));
            let (mut reports, has_more) = shard.report_page(request.tables(), now);
            reports.extend(has_more.then_some(Report { table: 0, ..all[0] }));
            assert_eq!(exchange.reply(reports), (page == 2).then(|| all.clone()));
        }
        assert_eq!(received, granted);
    }
}
