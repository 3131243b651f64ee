//! Counts the responses of a shard or a router thread, by table and outcome. The HTTP server for operators (the
//! *control lane*) reads the totals.
//!
//! ```text
//!   response ─► TableCounter, by table id ── now and then, try_lock ──► totals, by table name ◄── control lane
//! ```

use std::collections::{BTreeMap, HashSet};
use std::mem::offset_of;
use std::sync::Mutex;

use forebay_core::message::transact::TransactRequest;
use forebay_core::message::{
    BatchGetRequest, BatchWriteRequest, DeleteRequest, EVENTUAL_VERSION, Eventual, GetRequest,
    Kind, PutRequest, QueryRequest, ScanRequest, UpdateRequest,
};
use forebay_wire::availability::{Operation, Outcome, RequestCounts, TableCounts};
use rkyv::Archived;

/// The most distinct table ids that a `TableCounter` tracks between two calls of `publish`. A request can name any id,
/// even one that no table has, so without a limit a client could make the map grow without bound.
const IDS_MAX: usize = 16 * 1024;

/// Returns the id of the table that an encoded request for items (Get, Put, Query and so on) names. Returns 0 for any
/// other kind of request.
///
/// The payload is not validated here. The request's handler validates it later, and an overloaded server rejects the
/// request without spending time on validation. The id is read at its fixed offset in the root struct of the rkyv
/// message, which rkyv puts at the end of the payload. A malformed request yields an arbitrary id.
#[inline]
pub fn table_of(kind: Kind, version: u16, payload: &[u8]) -> u64 {
    macro_rules! from_end {
        ($request:ty, $($field:ident).+) => {
            size_of::<Archived<$request>>() - offset_of!(Archived<$request>, $($field).+)
        };
    }
    let from_end = match (kind, version == EVENTUAL_VERSION) {
        (Kind::Put, _) => from_end!(PutRequest<'_>, table),
        (Kind::Delete, _) => from_end!(DeleteRequest<'_>, table),
        (Kind::Update, _) => from_end!(UpdateRequest<'_>, table),
        (Kind::BatchWrite, _) => from_end!(BatchWriteRequest<'_>, table),
        (Kind::Transact, _) => from_end!(TransactRequest, table),
        (Kind::Get, false) => from_end!(GetRequest<'_>, table),
        (Kind::Query, false) => from_end!(QueryRequest<'_>, table),
        (Kind::Scan, false) => from_end!(ScanRequest<'_>, table),
        (Kind::BatchGet, false) => from_end!(BatchGetRequest<'_>, table),
        (Kind::Get, true) => from_end!(Eventual<GetRequest<'_>>, read.table),
        (Kind::Query, true) => from_end!(Eventual<QueryRequest<'_>>, read.table),
        (Kind::Scan, true) => from_end!(Eventual<ScanRequest<'_>>, read.table),
        (Kind::BatchGet, true) => from_end!(Eventual<BatchGetRequest<'_>>, read.table),
        _ => return 0,
    };
    let field = payload.len().checked_sub(from_end).and_then(|at| payload[at..].first_chunk());
    field.map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

/// One thread's counts of responses by table id, since the thread last published its counts.
#[derive(Debug, Default)]
pub struct TableCounter {
    by_id: BTreeMap<u64, RequestCounts>,
}

impl TableCounter {
    /// Counts one response with this `outcome` to a request of this `kind`. `table` is the table id that [`table_of`]
    /// returned for the request.
    #[inline]
    pub fn count(&mut self, table: u64, kind: Kind, outcome: Outcome) {
        if table == 0 || (self.by_id.len() >= IDS_MAX && !self.by_id.contains_key(&table)) {
            return;
        }
        let operation = match kind {
            Kind::Put | Kind::Delete | Kind::Update | Kind::BatchWrite | Kind::Transact => {
                Operation::Write
            }
            _ => Operation::Read,
        };
        self.by_id.entry(table).or_default().count(operation, outcome);
    }

    /// Moves this thread's counts into `totals`. Never blocks: while a reader holds the lock on `totals`, this counter
    /// keeps its counts until the next call. `name_of` maps a table id to its name, and the counts of an id without a
    /// name are dropped. `names` lists the tables that exist. When `totals` is full, it drops the counts of the tables
    /// that are not in `names`.
    pub fn publish<'a>(
        &mut self,
        totals: &Mutex<TableCounts>,
        name_of: impl Fn(u64) -> Option<&'a str>,
        names: impl Iterator<Item = &'a str>,
    ) {
        let Ok(mut totals) = totals.try_lock() else { return };
        let existing = std::cell::LazyCell::new(|| names.collect::<HashSet<_>>());
        totals.make_space(|table| existing.contains(table));
        // A table that had requests since the last call keeps its map entry, so that counting its next requests
        // allocates nothing.
        self.by_id.retain(|table, counts| {
            let counts = std::mem::take(counts);
            let name = name_of(*table).filter(|_| !counts.is_empty());
            name.map(|name| totals.add(name, counts)).is_some()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_found_in_either_layout_and_a_short_payload_has_none() {
        let table = 0x0102_0304_0506_0708;
        let read = GetRequest { table, epoch: 9, key: b"key", projection: None, consistent: true };
        let strong = rkyv::to_bytes::<rkyv::rancor::Failure>(&read).unwrap();
        let eventual = Eventual { read, staleness_max_millis: 5 };
        let eventual = rkyv::to_bytes::<rkyv::rancor::Failure>(&eventual).unwrap();
        assert_eq!(table_of(Kind::Get, 1, &strong), table);
        assert_eq!(table_of(Kind::Get, EVENTUAL_VERSION, &eventual), table);
        assert_eq!(table_of(Kind::Get, 1, &strong[..8]), 0);
        assert_eq!(table_of(Kind::DescribeTable, 1, &strong), 0);
    }

    #[test]
    fn counts_wait_while_a_reader_holds_the_totals() {
        let (mut counter, totals) = (TableCounter::default(), Mutex::default());
        let name_of = |table| (table == 7).then_some("shop");
        counter.count(7, Kind::Put, Outcome::Overloaded);
        counter.count(8, Kind::Get, Outcome::Rejected);
        let held = totals.lock().unwrap();
        counter.publish(&totals, name_of, std::iter::empty());
        drop(held);
        (0..2).for_each(|_| counter.publish(&totals, name_of, std::iter::empty()));
        let expected = [("shop", RequestCounts::one(Operation::Write, Outcome::Overloaded))];
        assert_eq!(totals.lock().unwrap().iter().collect::<Vec<_>>(), expected);
        assert!(counter.by_id.is_empty());
    }
}
