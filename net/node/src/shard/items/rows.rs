//! Stores a batch of rows that a background service has sent: rows of an index or a stream, or writes from another
//! region.
//!
//! A batch keeps its progress while it waits for pages or space, so that it costs one round trip and few WAL writes. A
//! batch ends early if it is throttled, or has waited so long that it is [overdue](Groups::is_overdue). Its response
//! then says how many rows it has stored, and the service sends the rest again.

use forebay_core::changes::Cause;
use forebay_core::derived::Row;
use forebay_core::message::ChangeReply;
use forebay_core::planted::{self, Bug};
use forebay_core::space::Claim;
use forebay_storage::store::{Current, GroupOrdinal};
use rkyv::Archived;

use super::Items;
use super::feed::{NotLogged, STALLED};
use super::queue::{ROWS_MAX, check_key, prefetch};
use crate::partition::{Blocked, ItemWrite, Term};
use crate::refusal::Refusal;
use crate::shard::Caller;
use crate::shard::admission::cost::{RequestCost, Target};
use crate::shard::groups::Groups;
use crate::shard::request::dispatch::{Outcome, Progress};
use crate::shard::scheduler::Class;

/// The number of rows that a low-priority batch (`Class::Elastic`, such as an index backfill) may store although the
/// shard has no spare capacity. The allowance applies only once the batch has waited so long that it is overdue.
const OVERDUE_ROWS: usize = 32;
/// How long a batch from another region may wait before it ends early with a partial result. The time is half of the
/// sender's timeout. It is this long because ending early is costly: the rest of the batch has to cross the link
/// between the regions again.
const REMOTE_PATIENCE_NANOS: u64 = 10 * forebay_core::time::Nanos::PER_SECOND;

/// The progress of a batch: how many of its first rows were proposed, or skipped as outdated. A change of leader may
/// drop proposed rows, so the count is valid only during the period of leadership that `term` identifies.
#[derive(Clone, Copy, Debug)]
pub(in crate::shard) struct StoredRows {
    count: usize,
    term: Term,
}

/// The rows of one request, and how many of them are stored so far.
pub(super) struct Batch<'a> {
    pub(super) caller: Caller,
    pub(super) group: GroupOrdinal,
    pub(super) class: Class,
    pub(super) rows: &'a [Archived<(Vec<u8>, Vec<u8>)>],
    /// The progress that the request made before it had to wait. None when its handler runs for the first time.
    pub(super) stored: Option<StoredRows>,
}

impl Batch<'_> {
    /// Passes the rows to `store` in order, and puts the number of stored rows in `reply`. Returns an error only if no
    /// row was stored, or if the request has to wait.
    pub(super) fn store(
        self,
        groups: &mut Groups,
        reply: &mut ChangeReply,
        mut store: impl FnMut(&mut Groups, (&[u8], &[u8])) -> Result<(), NotLogged>,
    ) -> Result<(), NotLogged> {
        let Batch { caller, group, class, rows, stored } = self;
        let (rows, term) = (&rows[..rows.len().min(ROWS_MAX)], groups.term(group));
        let first = stored.filter(|it| it.term == term).map_or(0, |it| it.count);
        let is_overdue = match class {
            Class::Client if !groups.stopping => {
                groups.now.since(caller.arrived_at) >= REMOTE_PATIENCE_NANOS
            }
            _ => groups.is_overdue(caller),
        };
        let fetch = |groups: &mut Groups, at: usize| {
            prefetch(groups, group, rows[at..].iter().map(|it| &it.0[..]))
        };
        let (mut at, mut result) = (first, Ok(()));
        // Read all missing pages before storing any row. Otherwise the batch would stop at each missing page, and the
        // few rows before that page would need a WAL write of their own.
        if stored.is_none()
            && rows.len() > 1
            && let Some(page) = fetch(groups, 0)
        {
            result = Err(Blocked::Page(page).into());
        }
        while let (Ok(()), Some(row)) = (&result, rows.get(at)) {
            let is_admitted = class != Class::Elastic
                || groups.admits_elastic(row.0.len() + row.1.len())
                || is_overdue && at < first + OVERDUE_ROWS;
            result = if is_admitted { store(groups, (&row.0, &row.1)) } else { Err(STALLED) };
            match &mut result {
                Ok(()) => at += 1,
                Err(NotLogged::Later(Outcome::Fetch(page, _))) => {
                    // Prefetch the pages of the following rows too, and wait for the last of those pages. But if no row
                    // was stored since the last wait, wait only for this row's page. Otherwise the prefetched pages
                    // could evict this row's page from the cache, and the batch might make no progress.
                    *page = fetch(groups, at).filter(|_| at > first).unwrap_or(*page);
                }
                Err(_) => {}
            }
        }
        match result {
            Err(NotLogged::Later(mut outcome)) if at == 0 || !is_overdue => {
                if let Outcome::Wait(_, progress) | Outcome::Fetch(_, progress) = &mut outcome {
                    *progress = Some(Box::new(Progress::Rows(StoredRows { count: at, term })));
                }
                return Err(NotLogged::Later(outcome));
            }
            Err(refused) if at == 0 => return Err(refused),
            Err(NotLogged::Refused(refusal)) => reply.version = refusal.retry_after_micros,
            _ => {}
        }
        reply.count = at as u64;
        Ok(())
    }
}

impl Items {
    /// Stores a row of a *derived table*, which is an internal table that holds an index or streams. Does nothing if
    /// the table already has the same or a newer version of that row.
    pub(super) fn apply_row(
        &mut self,
        groups: &mut Groups,
        caller: Caller,
        group: GroupOrdinal,
        (key, value): (&[u8], &[u8]),
        (floor, is_backfill): (u64, bool),
    ) -> Result<(), NotLogged> {
        let row = Row::parse(value).ok_or_else(Refusal::malformed)?;
        let table = check_key(groups, group, key)?;
        // **Rule (index floor).** Ignore a row whose version is below the index's *floor*, the version below which
        // tombstones may have been purged. Without its tombstone, a deleted row would come back if this old version
        // were stored.
        if row.version < floor && !planted::has(Bug::IgnoreFloor) {
            return Ok(());
        }
        self.old.clear();
        match groups.store.current(group, key, &mut self.old) {
            Current::Wait(page) => return Err(Blocked::Page(page).into()),
            Current::Damaged => return Err(Blocked::damaged().into()),
            Current::Item { .. } | Current::Absent { .. } => {}
        }
        let old = Row::parse(&self.old);
        if old.is_some_and(|old| old.version >= row.version) && !planted::has(Bug::IgnoreVersions) {
            return Ok(());
        }
        let old_bytes = old.map_or(0, |old| old.payload.len());
        self.key.set_encoded(key);
        self.throttle_located(
            groups,
            caller,
            &RequestCost::exempt_put(Target { table, group }, row.payload),
        )?;
        let claim = Claim::of_row(groups.tables.get(table.0)?.derived, row);
        let write = ItemWrite::new(key, Some(value), Cause::Client);
        groups.claiming(claim, |groups| groups.propose(group, write))?;
        let bytes = (old_bytes, row.payload.len());
        self.metering.admission.settle_exempt_write(group.0, bytes, is_backfill, groups.now);
        if row.payload.is_empty() {
            groups.watch.note_tombstone(group, row.version, floor);
        }
        let (partition, log) = &mut groups.loaded(group);
        partition.purge_beside(log, key, row.payload.len() as i64 - old_bytes as i64);
        Ok(())
    }
}
