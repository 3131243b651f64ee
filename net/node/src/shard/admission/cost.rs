//! Finds a request's partition and minimum cost before its handler runs. Throttling and the
//! scheduler need both.

use forebay_core::admission::{Operation, Units};
use forebay_core::derived;
use forebay_core::ids::TableId;
use forebay_core::item::ItemRef;
use forebay_core::message::{
    ArchivedBatchGetRequest, ArchivedBatchWriteRequest, ArchivedDeleteRequest, ArchivedEventual,
    ArchivedGetRequest, ArchivedPutRequest, ArchivedQueryRequest, ArchivedScanRequest,
    ArchivedUpdateRequest, BatchGetRequest, GetRequest, Kind, PageBudget, PageContent,
    QueryRequest, ScanRequest,
};
use forebay_storage::store::GroupOrdinal;

use crate::shard::Caller;
use crate::shard::groups::Groups;
use crate::shard::groups::tables::Position;
use crate::shard::items::Items;
use crate::shard::request::dispatch::message;

/// The table and partition that an item request is for.
#[derive(Clone, Copy, Debug)]
pub(in crate::shard) struct Target {
    pub(in crate::shard) table: TableId,
    pub(in crate::shard) group: GroupOrdinal,
}

/// The inputs for charging a request on arrival.
pub(in crate::shard) struct RequestCost {
    pub(in crate::shard) target: Target,
    pub(in crate::shard) operation: Operation,
    pub(in crate::shard) items: usize,
    /// The item's size for a Put, otherwise 0.
    pub(in crate::shard) new_bytes: usize,
    /// False for an eventually consistent read, which any replica serves at half the cost.
    pub(super) needs_leader: bool,
    /// See [`continues_page`].
    pub(super) continues_page: bool,
    /// No quota throttles it: it writes to an index or a stream, or comes from another region.
    pub(super) is_exempt: bool,
}

impl RequestCost {
    #[inline]
    pub(in crate::shard) fn minimum(&self) -> Units {
        let each = match (self.operation, self.needs_leader) {
            (Operation::Write, _) => Units::write(0, 0),
            (Operation::Read, true) => Units::strong_read(0),
            (Operation::Read, false) => Units::eventual_read(0),
        };
        Units { halves: each.halves * self.items as u64 }
    }

    #[inline]
    pub(in crate::shard) fn reads(target: Target, items: usize, needs_leader: bool) -> RequestCost {
        RequestCost {
            target,
            operation: Operation::Read,
            items,
            new_bytes: 0,
            needs_leader,
            continues_page: false,
            is_exempt: false,
        }
    }

    #[inline]
    pub(in crate::shard) fn writes(target: Target, items: usize) -> RequestCost {
        RequestCost {
            target,
            operation: Operation::Write,
            items,
            new_bytes: 0,
            needs_leader: true,
            continues_page: false,
            is_exempt: false,
        }
    }

    #[inline]
    pub(in crate::shard) fn put(target: Target, item: &[u8]) -> RequestCost {
        RequestCost { new_bytes: item.len(), ..RequestCost::writes(target, 1) }
    }

    /// See [`RequestCost::is_exempt`].
    pub(in crate::shard) fn exempt_put(target: Target, item: &[u8]) -> RequestCost {
        RequestCost { is_exempt: true, ..RequestCost::put(target, item) }
    }
}

/// A probe, or a request for a partition's totals or deliveries, is neither throttled nor uses up capacity.
fn is_free(caller: Caller) -> bool {
    caller.budget.is_some_and(|it| {
        it == PageBudget::PROBE
            || matches!(it.content, PageContent::Totals | PageContent::Delivered)
    })
}

/// Whether the request is a page of a vector search.
pub(super) fn is_search(caller: Caller) -> bool {
    caller.budget.is_some_and(|it| it.content == PageContent::Nearest)
}

/// Whether a router asks for the rest of a page whose first part was admitted.
pub(super) fn continues_page(caller: Caller) -> bool {
    caller.budget.is_some_and(|it| it.item_bytes_max < PageBudget::default().item_bytes_max)
}

impl Items {
    /// The request's partition, if it is an item request and the partition is on this shard.
    pub(in crate::shard) fn target_of(
        &mut self,
        groups: &Groups,
        caller: Caller,
        payload: &[u8],
    ) -> Option<Target> {
        self.request_cost(groups, caller, payload).map(|cost| cost.target)
    }

    /// The request's partition and cost. Leaves the request's first key in `self.key`.
    pub(in crate::shard) fn request_cost(
        &mut self,
        groups: &Groups,
        caller: Caller,
        payload: &[u8],
    ) -> Option<RequestCost> {
        match caller.kind {
            Kind::Put => {
                let put = message::<ArchivedPutRequest<'_>>(payload).ok()?;
                let table = put.table.to_native();
                self.find_item(groups, table, &put.item)
                    .map(|target| RequestCost::put(target, &put.item))
            }
            Kind::Delete => {
                let delete = message::<ArchivedDeleteRequest<'_>>(payload).ok()?;
                let table = delete.table.to_native();
                self.find_key(groups, table, &delete.key)
                    .map(|target| RequestCost::writes(target, 1))
            }
            Kind::Update => {
                let update = message::<ArchivedUpdateRequest<'_>>(payload).ok()?;
                let table = update.table.to_native();
                self.find_key(groups, table, &update.key)
                    .map(|target| RequestCost::writes(target, 1))
            }
            Kind::BatchWrite => {
                let batch = message::<ArchivedBatchWriteRequest<'_>>(payload).ok()?;
                let (first, table) = (batch.operations.first()?, batch.table.to_native());
                let target = match first.delete {
                    true => self.find_key(groups, table, &first.bytes),
                    false => self.find_item(groups, table, &first.bytes),
                };
                target.map(|target| RequestCost::writes(target, batch.operations.len()))
            }
            Kind::Query | Kind::Scan if is_free(caller) => None,
            _ if caller.is_eventual() => self.eventual_cost(groups, caller.kind, payload),
            Kind::Get => {
                let get = message::<ArchivedGetRequest<'_>>(payload).ok()?;
                self.get_cost(groups, get, get.consistent)
            }
            Kind::BatchGet => {
                let batch = message::<ArchivedBatchGetRequest<'_>>(payload).ok()?;
                self.batch_get_cost(groups, batch, true)
            }
            Kind::Query => {
                let query = message::<ArchivedQueryRequest<'_>>(payload).ok()?;
                self.query_cost(groups, query, query.consistent)
            }
            Kind::Scan => {
                self.scan_cost(groups, message::<ArchivedScanRequest<'_>>(payload).ok()?, true)
            }
            _ => None,
        }
    }

    /// Like [`Items::request_cost`], for eventually consistent reads.
    fn eventual_cost(
        &mut self,
        groups: &Groups,
        kind: Kind,
        payload: &[u8],
    ) -> Option<RequestCost> {
        match kind {
            Kind::Get => {
                let eventual = message::<ArchivedEventual<GetRequest<'_>>>(payload).ok()?;
                self.get_cost(groups, &eventual.read, false)
            }
            Kind::BatchGet => {
                let eventual = message::<ArchivedEventual<BatchGetRequest<'_>>>(payload).ok()?;
                self.batch_get_cost(groups, &eventual.read, false)
            }
            Kind::Query => {
                let eventual = message::<ArchivedEventual<QueryRequest<'_>>>(payload).ok()?;
                self.query_cost(groups, &eventual.read, false)
            }
            Kind::Scan => {
                let eventual = message::<ArchivedEventual<ScanRequest<'_>>>(payload).ok()?;
                self.scan_cost(groups, &eventual.read, false)
            }
            _ => None,
        }
    }

    fn get_cost(
        &mut self,
        groups: &Groups,
        get: &ArchivedGetRequest<'_>,
        is_strong: bool,
    ) -> Option<RequestCost> {
        let table = get.table.to_native();
        self.find_key(groups, table, &get.key)
            .map(|target| RequestCost::reads(target, 1, is_strong))
    }

    fn batch_get_cost(
        &mut self,
        groups: &Groups,
        batch: &ArchivedBatchGetRequest<'_>,
        is_strong: bool,
    ) -> Option<RequestCost> {
        let (table, items) = (batch.table.to_native(), batch.keys.len());
        self.find_key(groups, table, batch.keys.first()?)
            .map(|target| RequestCost::reads(target, items, is_strong))
    }

    fn query_cost(
        &mut self,
        groups: &Groups,
        query: &ArchivedQueryRequest<'_>,
        is_strong: bool,
    ) -> Option<RequestCost> {
        let table = query.table.to_native();
        let seed = &groups.tables.get(table).ok()?.description.hash_seed;
        self.key.set_partition(seed, &query.partition_key).ok()?;
        self.find(groups, table).map(|target| RequestCost::reads(target, 1, is_strong))
    }

    fn scan_cost(
        &mut self,
        groups: &Groups,
        scan: &ArchivedScanRequest<'_>,
        is_strong: bool,
    ) -> Option<RequestCost> {
        let table = scan.table.to_native();
        match scan.resume.as_ref() {
            Some(key) => self.key.set_encoded(key.get()),
            None => self.key.set_hash_bound(scan.hash_first.to_native()),
        }
        self.find(groups, table).map(|target| RequestCost::reads(target, 1, is_strong))
    }

    fn find_key(&mut self, groups: &Groups, table: u64, key: &[u8]) -> Option<Target> {
        let description = &groups.tables.get(table).ok()?.description;
        let (seed, key) = (&description.hash_seed, ItemRef::validate(key).ok()?);
        description.schema.extract_from_key(seed, key, &mut self.key).ok()?;
        self.find(groups, table)
    }

    fn find_item(&mut self, groups: &Groups, table: u64, item: &[u8]) -> Option<Target> {
        let description = &groups.tables.get(table).ok()?.description;
        let (seed, item) = (&description.hash_seed, ItemRef::validate_new(item).ok()?);
        description.schema.extract_from_item(seed, item, &mut self.key).ok()?;
        self.find(groups, table)
    }

    /// The partition that `self.key` belongs to.
    fn find(&self, groups: &Groups, table: u64) -> Option<Target> {
        let known = groups.tables.get(table).ok()?;
        let (store, key) = (&groups.store, self.key.as_bytes());
        let group = match known.derived {
            // An index has rows instead of items, and a read capacity of its own.
            Some(derived::Kind::Index) => known.partition_at(store, Position::At(key), 0).ok()?.0,
            _ => known.group_for(store, key, 0).ok()?,
        };
        Some(Target { table: TableId(table), group })
    }
}
