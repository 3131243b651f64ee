//! Builds a native Query or Scan.

use forebay_core::changes::Consumer;
use forebay_core::expression::{Condition, Projection, SortKeyCondition};
use forebay_core::message::{Eventual, PageBudget, PageContent, QueryRequest, ScanRequest};

use crate::native::NativeRequest;

/// What a Query and a Scan have in common.
#[derive(Debug, Default)]
pub(super) struct PageRequest<'a> {
    pub(super) table: u64,
    pub(super) budget: PageBudget,
    /// Encoded; only [`PageContent::Nearest`] has one.
    pub(super) probe: &'a [u8],
    /// 0 for a full page.
    pub(super) limit: u32,
    pub(super) filter: Option<Condition>,
    pub(super) projection: Option<Projection>,
    pub(super) resume: Option<&'a [u8]>,
    pub(super) is_eventual: bool,
}

impl<'a> PageRequest<'a> {
    /// A request to a partition's leader that reads no item.
    pub(super) fn without_items(
        table: u64,
        content: PageContent,
        resume: Option<&'a [u8]>,
    ) -> PageRequest<'a> {
        let budget = PageBudget { item_bytes_max: 0, content };
        PageRequest { table, budget, resume, ..PageRequest::default() }
    }

    /// See [`PageBudget::barrier`].
    pub(super) fn barrier(
        table: u64,
        consumer: Consumer,
        resume: Option<&'a [u8]>,
    ) -> PageRequest<'a> {
        PageRequest {
            table,
            budget: PageBudget::barrier(consumer),
            resume,
            ..PageRequest::default()
        }
    }

    pub(super) fn query(
        self,
        partition_key: &[u8],
        sort_key: Option<SortKeyCondition>,
        descending: bool,
    ) -> NativeRequest {
        let PageRequest { table, budget, probe, limit, filter, projection, resume, is_eventual } =
            self;
        let query = QueryRequest {
            table,
            epoch: 0,
            partition_key,
            sort_key,
            descending,
            limit,
            filter,
            projection,
            resume,
            consistent: !is_eventual,
        };
        NativeRequest::with_budget(budget, probe, &query)
    }

    /// Both hashes are inclusive.
    pub(super) fn scan(self, hash_first: u64, hash_last: u64) -> NativeRequest {
        let PageRequest { table, budget, probe, limit, filter, projection, resume, is_eventual } =
            self;
        let read = ScanRequest {
            table,
            epoch: 0,
            hash_first,
            hash_last,
            limit,
            filter,
            projection,
            resume,
        };
        match is_eventual {
            true => NativeRequest::with_budget(
                budget,
                probe,
                &Eventual { read, staleness_max_millis: 0 },
            ),
            false => NativeRequest::with_budget(budget, probe, &read),
        }
    }
}
