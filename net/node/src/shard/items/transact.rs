//! The handler for [steps of transactions](forebay_core::message::transact): runs the
//! [participant](forebay_core::transaction::serve) on a partition that this shard leads.

use std::collections::HashMap;

use forebay_core::admission::{Operation, Units};
use forebay_core::changes::Cause;
use forebay_core::changes::rows::{self, TransactionRow};
use forebay_core::expression::work::pass_steps;
use forebay_core::global::item_of;
use forebay_core::ids::TableId;
use forebay_core::message::transact::{
    Address, ArchivedStep, ArchivedTransactRequest, Failure, Reason, TransactReply,
};
use forebay_core::message::{Envelope, ErrorCause, ErrorCode, IndexUnits, Report, StepIndexUnits};
use forebay_core::planted::{self, Bug};
use forebay_core::space::Claim;
use forebay_core::table::{KeySchema, to_json};
use forebay_core::time::Nanos;
use forebay_core::transaction::{self, Demand, Leader, Locks, Slices};
use forebay_storage::store::{Current, GroupOrdinal, RangeEnd, Store, Visit};
use forebay_storage::tree::PageRef;

use super::Items;
use super::feed::{NotLogged, STALLED, check_certificate};
use crate::partition::{Blocked, ItemWrite, Mark, PUT_TOO_LARGE, Partition, completed};
use crate::refusal::Refusal;
use crate::shard::Caller;
use crate::shard::admission::cost::{RequestCost, Target};
use crate::shard::groups::Groups;
use crate::shard::groups::tables::Position;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::{Outcome, Progress};
use crate::shard::request::waiting::{Request, Then, Wait};

/// Locked keys of one partition (**Rule (commit space)**).
const LOCKS_MAX: usize = 8_192;
/// Receipts that one sweep of a partition reads.
const SWEEP_ROWS_MAX: usize = 256;
/// Receipts that the sweeps of one request read together.
const SWEEPS_ROWS_MAX: usize = 16 * SWEEP_ROWS_MAX;
/// Attempts in one list for recovery.
const OVERDUE_MAX: usize = 1_024;
/// What the feed's and the queue's records, or a lock, add to the images of a write, at most.
const RECORD_OVERHEAD_BYTES: usize = 8 << 10;

const WAITS_FOR_LOCKS: NotLogged = NotLogged::Later(Outcome::Wait(Wait::Locks, None));

/// A step's own copies of large values. It needs all its items in one turn, and the cache may never hold them together.
/// Extents are immutable, so a copy is valid wherever a read misses that page.
#[derive(Debug, Default)]
pub(in crate::shard) struct Extents {
    /// A bit for each key that an earlier run has read.
    read: u128,
    /// The cache has evicted one of those. Until then nothing is copied.
    is_thrashing: bool,
    values: HashMap<PageRef, Vec<u8>>,
}

impl Extents {
    pub(in crate::shard) fn bytes(&self) -> usize {
        self.values.values().map(Vec::len).sum()
    }
}

impl Items {
    pub(in crate::shard) fn transact(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        request: &ArchivedTransactRequest,
        progress: Option<Box<Progress>>,
    ) -> Result<Outcome, Refusal> {
        (self.slices, self.extents) = match progress.map(|progress| *progress) {
            Some(Progress::Transact(slices, extents, _)) => (slices, extents),
            _ => Default::default(),
        };
        let mut units = Vec::new();
        let served = match &request.step {
            ArchivedStep::Overdue { receipt_micros } => {
                check_certificate(requests, caller)?;
                Ok((self.overdue(groups, caller, receipt_micros.to_native())?, None))
            }
            // **Rule (commit space).** The other steps end locks, and wait for a turn only after a slice of their own.
            ArchivedStep::Prepare(..) | ArchivedStep::Decide(_) | ArchivedStep::Read { .. }
                if !self.budget.take(0) =>
            {
                Err(NotLogged::Later(Outcome::next_turn(caller, None)))
            }
            _ => self.take_step(groups, caller, request, &mut units),
        };
        let mut slices = std::mem::take(&mut self.slices);
        let extents = std::mem::take(&mut self.extents);
        self.budget.charge(std::mem::take(&mut slices.steps));
        self.budget.charge(super::slices::write_steps(std::mem::take(&mut slices.bytes)));
        match served {
            Ok((reply, Some(mark))) if groups.is_ahead(mark) => Ok(Outcome::Answer(
                mark,
                Request { caller, then: Then::Transact(Box::new((reply, units))) },
            )),
            Ok((reply, _)) => {
                requests.reply_to_step(caller, &reply, &units);
                requests.answered(caller);
                Ok(Outcome::Done)
            }
            Err(NotLogged::Later(mut outcome)) => {
                let holds = slices.is_locking || matches!(outcome, Outcome::Wait(Wait::Turn(_), _));
                let keys = Some(slices.evaluated_keys()).filter(|keys| holds && !keys.is_empty());
                let hold = keys.map(|keys| groups.agenda.holds.take(keys));
                if let Outcome::Wait(_, progress) | Outcome::Fetch(_, progress) = &mut outcome {
                    *progress = Some(Box::new(Progress::Transact(slices, extents, hold)));
                }
                Ok(outcome)
            }
            Err(NotLogged::Refused(refusal)) => Err(refusal),
        }
    }

    /// Returns the reply, and what must be chosen before it is sent.
    fn take_step(
        &mut self,
        groups: &mut Groups,
        caller: Caller,
        request: &ArchivedTransactRequest,
        index_units: &mut StepIndexUnits,
    ) -> Result<(TransactReply, Option<Mark>), NotLogged> {
        let table = groups.tables.get(request.table.to_native())?;
        let (group, _) = table.partition_at(&groups.store, Position::At(&request.key), 0)?;
        let needs_items = match &request.step {
            ArchivedStep::Prepare(..) | ArchivedStep::Read { .. } => true,
            ArchivedStep::Decide(decide) if !decide.actions.is_empty() => true,
            // Any table must answer, or a lock that names it as its home would stay.
            ArchivedStep::Resolve { .. } => false,
            _ => table.derived.is_some(),
        };
        if needs_items {
            table.check_exists()?;
        }
        let allowed = if needs_items { table.check_has_items() } else { Ok(()) };
        groups.readable_key(group, &request.key)?;
        // A deposed leader may not know that the table has opened, so this follows the check of the lease.
        if let Err(refusal) = allowed {
            return Ok((TransactReply::Rejected(refusal.into()), None));
        }
        groups.load_queue(group)?;
        let mut leading = self.leading(groups, caller, group);
        let reply = transaction::serve(&mut leading, &request.step)?;
        *index_units = leading.index_units;
        let waits = match request.step {
            ArchivedStep::Release(_) | ArchivedStep::Validate { .. } => false,
            ArchivedStep::Prepare(..) => !planted::has(Bug::PrepareUnchosen),
            _ => !matches!(reply, TransactReply::Elsewhere(_)),
        };
        if let TransactReply::Cancelled(reasons) = &reply {
            let is_conflict = reasons.iter().any(|(_, it)| *it == Reason::Conflict);
            groups.context.metrics.transaction_conflicts.add(is_conflict.into());
        }
        Ok((reply, waits.then(|| groups.last_mark(group))))
    }

    fn leading<'a>(
        &'a mut self,
        groups: &'a mut Groups,
        caller: Caller,
        group: GroupOrdinal,
    ) -> Leading<'a> {
        let table = groups.tables.table_of(group).expect("it is a table's partition");
        Leading {
            items: self,
            groups,
            caller,
            target: Target { table, group },
            index_units: Vec::new(),
        }
    }

    fn overdue(
        &mut self,
        groups: &mut Groups,
        caller: Caller,
        receipt_micros: u64,
    ) -> Result<TransactReply, Refusal> {
        let mut used: Vec<GroupOrdinal> =
            groups.partitions.used_locks(&groups.store).map(|(group, _)| group).collect();
        groups.confirm(used.iter().copied())?;
        used.retain(|it| groups.tables.table_of(*it).is_some() && groups.readable(*it).is_ok());
        let (mut attempts, mut is_behind, now_micros) = (Vec::new(), false, groups.unix_micros());
        // The sweeps start anywhere, because one request may not reach all partitions.
        let first = forebay_core::random::next(&mut { now_micros }) as usize % used.len().max(1);
        used.rotate_left(first);
        let mut swept_rows = 0;
        for group in used {
            let mut leading = self.leading(groups, caller, group);
            let (_, address) = leading.partition();
            let overdue = leading.locks().overdue(now_micros);
            attempts.extend(overdue.map(|identity| (identity.clone(), address.clone())));
            if swept_rows >= SWEEPS_ROWS_MAX {
                continue;
            }
            let swept = transaction::sweep(&mut leading, receipt_micros, |leading, first| {
                swept_rows += 1;
                leading.receipts(first).inspect(|(rows, _)| swept_rows += rows.len())
            });
            match swept {
                Ok(has_more) => is_behind |= has_more,
                Err(NotLogged::Later(Outcome::Fetch(page, _))) => _ = groups.store.fetch(page),
                // The next sweep tries again.
                Err(_) => {}
            }
        }
        // The list starts anywhere, so that attempts with a dead home cannot hide the others.
        let first = (now_micros / 1_000 * OVERDUE_MAX as u64).checked_rem(attempts.len() as u64);
        attempts.rotate_left(first.unwrap_or(0) as usize);
        attempts.truncate(OVERDUE_MAX);
        Ok(TransactReply::Overdue { attempts, is_behind })
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Failure {
        let Refusal { code, message, retry_after_micros, detail, .. } = refusal;
        Failure { retry_after_micros, detail, ..Failure::new(code, message) }
    }
}

impl Requests {
    pub(in crate::shard) fn reply_to_step(
        &mut self,
        caller: Caller,
        reply: &TransactReply,
        units: &StepIndexUnits,
    ) {
        let json = (!units.is_empty()).then(|| to_json(units));
        let error = match reply {
            TransactReply::Rejected(failure) => Some(failure.detail.borrowed()),
            _ => None,
        };
        let envelope =
            Envelope { index_units: json.as_deref().map(str::as_bytes), error, ..Envelope::EMPTY };
        self.connections.reply_with(caller.conn, caller.correlation, &envelope, reply);
    }
}

/// A partition whose leader is here, holds the lease, and has loaded its locks.
struct Leading<'a> {
    items: &'a mut Items,
    groups: &'a mut Groups,
    caller: Caller,
    target: Target,
    index_units: StepIndexUnits,
}

/// Tokens and their receipts, and whether they are the last.
type Receipts = (Vec<(u64, Vec<u8>)>, bool);

impl Leading<'_> {
    fn led(&self) -> &Partition {
        self.groups.partition(self.target.group).expect("it is loaded")
    }

    fn current(&mut self, key: &[u8]) -> Result<Option<Vec<u8>>, Blocked> {
        let mut value = Vec::new();
        let read = if rows::is_reserved(key) { Store::current } else { Store::current_visible };
        match read(&mut self.groups.store, self.target.group, key, &mut value) {
            Current::Item { .. } => {
                self.items.budget.charge(pass_steps(value.len()));
                Ok(Some(value))
            }
            Current::Absent { .. } => Ok(None),
            Current::Wait(page) => {
                let value = self.items.extents.values.get(&page).ok_or(Blocked::Page(page))?;
                self.items.budget.charge(pass_steps(value.len()));
                Ok(item_of(value).map(<[u8]>::to_vec))
            }
            Current::Damaged => Err(Blocked::damaged()),
        }
    }

    fn key_of(&self, row: TransactionRow) -> rows::RowKey {
        row.key(self.groups.store.groups.id(self.target.group))
    }

    fn receipts(&mut self, first: u64) -> Result<Receipts, NotLogged> {
        let (_, end) = rows::bounds(self.groups.store.groups.id(self.target.group));
        let (bounds, mut found) = ((self.key_of(TransactionRow::Receipt(first)), end), Vec::new());
        let end = self.groups.store.reserved(self.target.group, bounds, &mut |key, value| {
            if let Some(TransactionRow::Receipt(token)) = rows::transaction_row(key) {
                found.push((token, value.to_vec()));
            }
            if found.len() < SWEEP_ROWS_MAX { Visit::Continue } else { Visit::Stop }
        });
        if let RangeEnd::Wait(page) = end {
            self.groups.store.fetch(page);
        }
        if found.is_empty() {
            completed(end)?;
        }
        Ok((found, end == RangeEnd::Exhausted))
    }

    /// The limits that a plain write meets when it is proposed. A Commit meets none.
    fn check_limits(&self, keys: usize) -> Result<(), Refusal> {
        let group = self.target.group;
        self.led().check_not_leaving()?;
        if self.led().locks.count() + keys > LOCKS_MAX {
            let words = "the partition has too many transactions in progress";
            let refusal = Refusal::constant(ErrorCode::Overloaded, words);
            return Err(refusal.retry_after(10 * Nanos::PER_MILLI));
        }
        self.groups.tables.check_is_open(group)?;
        self.led().check_backlog(self.groups.unix_micros())
    }
}

impl Leader for Leading<'_> {
    type Pause = NotLogged;

    fn locks(&mut self) -> &mut Locks {
        if !self.led().locks.is_used() {
            self.groups.partitions.with_locks.insert(self.target.group);
        }
        &mut self.groups.loaded(self.target.group).0.locks
    }

    fn partition(&self) -> (u64, Address) {
        let (TableId(table), range, _) =
            self.groups.tables.partition_of(self.target.group).expect("it is a table's partition");
        let key = range.first().as_bytes().to_vec();
        (self.groups.store.groups.id(self.target.group).0, Address { table, key })
    }

    fn keys(&self) -> (&KeySchema, &[u8; 16]) {
        let table = self.groups.tables.get(self.target.table.0).expect("it has a partition here");
        (&table.description.schema, &table.description.hash_seed)
    }

    fn now_micros(&self) -> u64 {
        self.groups.unix_micros()
    }

    fn expiry_micros(&self) -> u64 {
        self.groups.expiry_micros()
    }

    fn archived_micros(&self) -> u64 {
        self.led().archived_micros(self.now_micros())
    }

    fn slot(&self) -> u64 {
        self.groups.replication.as_deref().expect("it leads").last_slot(self.target.group).0
    }

    fn holds(&mut self, key: &[u8]) -> Result<bool, NotLogged> {
        let Target { table, group } = self.target;
        let found =
            self.groups.tables.get(table.0)?.partition_at(&self.groups.store, Position::At(key), 0);
        let holds = found.is_ok_and(|(found, _)| found == group);
        match holds && self.groups.replica(group).is_fenced(key) {
            true => Err(Refusal::at_fence(group).into()),
            false => Ok(holds),
        }
    }

    fn items(&mut self, keys: &[&[u8]]) -> Result<Vec<Option<Vec<u8>>>, NotLogged> {
        if keys.iter().any(|key| self.groups.agenda.holds.has(key)) {
            return Err(STALLED);
        }
        let (mut items, mut missing) = (Vec::new(), None);
        for (index, key) in keys.iter().enumerate() {
            match self.current(key) {
                Ok(item) => {
                    items.push(item);
                    let (extents, store) = (&mut self.items.extents, &self.groups.store);
                    extents.read |= 1 << index;
                    if extents.is_thrashing
                        && let Some((page, value)) = store.pages.cached_extent(
                            self.target.group,
                            key,
                            &mut self.items.decoded,
                            &store.groups,
                        )
                    {
                        extents.values.entry(page).or_insert_with(|| value.to_vec());
                    }
                }
                // All missing pages are read at once.
                Err(Blocked::Page(page)) => {
                    self.items.extents.is_thrashing |= self.items.extents.read >> index & 1 == 1;
                    missing.replace(page).map(|earlier| self.groups.store.fetch(earlier));
                }
                Err(blocked) => return Err(blocked.into()),
            }
        }
        missing.map_or(Ok(items), |page| Err(Blocked::Page(page).into()))
    }

    fn row(&mut self, row: TransactionRow) -> Result<Option<Vec<u8>>, NotLogged> {
        Ok(self.current(&self.key_of(row))?)
    }

    fn slices(&mut self) -> Option<(&mut Slices, NotLogged)> {
        Some((&mut self.items.slices, NotLogged::Later(Outcome::next_turn(self.caller, None))))
    }

    fn damaged(&self) -> NotLogged {
        Blocked::damaged().into()
    }

    fn conflict(&mut self, key: &[u8], may_wait: bool) -> Result<(), NotLogged> {
        self.groups.visit(self.target.group, |it, log| it.contention.note(key, log.now));
        let has_time = self.groups.may_await_lock(self.caller.arrived_at);
        if may_wait && has_time { Err(WAITS_FOR_LOCKS) } else { Ok(()) }
    }

    fn check_decides(&self) -> Result<(), Failure> {
        match self.groups.is_draining_home(self.target.group) {
            true => Err(Failure::new(ErrorCode::Overloaded, transaction::HOME_IS_DRAINING)
                .because(ErrorCause::HomeDraining)),
            false => Ok(()),
        }
    }

    fn check_write(&self, old: Option<&[u8]>, new: Option<&[u8]>) -> Result<(), Failure> {
        // The table may have a queue by the time of the commit, which nothing may reject.
        let bytes = [old, new].into_iter().flatten().map(<[u8]>::len).sum::<usize>();
        if bytes + RECORD_OVERHEAD_BYTES > self.groups.store.entry_bytes_max() {
            let words = "the old and the new item together are too large for this node's log";
            return Err(Failure::new(ErrorCode::ItemTooLarge, words));
        }
        let Some(new) = new else { return Ok(()) };
        self.items.metering.quotas.check_bytes(self.groups, self.target.group)?;
        self.led().check_index_keys(new)?;
        Ok(self.led().check_local_entries(old, new, PUT_TOO_LARGE)?)
    }

    fn note_write(&mut self, position: u8, old: Option<&[u8]>, new: Option<&[u8]>) {
        if self.caller.report == Report::Indexes
            && let Some(base) =
                self.groups.partition(self.target.group).and_then(|it| it.changes.base())
        {
            let bytes: usize = [old, new].into_iter().flatten().map(<[u8]>::len).sum();
            self.items.budget.charge(pass_steps(bytes * base.indexes.len()));
            self.index_units.push((position, IndexUnits::of_write(base, old, new)));
        }
    }

    fn admit(&mut self, demand: Demand<'_>) -> Result<Result<(), Failure>, NotLogged> {
        let (target, count) = (self.target, demand.costs.len());
        if demand.begins_to_hold && self.groups.is_draining_locks(target.group) {
            return Err(WAITS_FOR_LOCKS);
        }
        if demand.is_write && self.groups.is_braked(target.group) {
            return Err(STALLED);
        }
        let (cost, operation, limits) = match demand.is_write {
            true => {
                (RequestCost::writes(target, count), Operation::Write, self.check_limits(count))
            }
            false => (RequestCost::reads(target, count, true), Operation::Read, Ok(())),
        };
        self.items.key.set_encoded(demand.key);
        let admitted =
            limits.and_then(|()| self.items.throttle_located(self.groups, self.caller, &cost));
        if admitted.is_ok() {
            let total = Units { halves: demand.costs.iter().map(|cost| cost.halves).sum() };
            self.items.metering.admission.settle(target.group.0, operation, total, cost.minimum());
        }
        Ok(admitted.map_err(Failure::from))
    }

    fn log_row(&mut self, row: TransactionRow, value: Option<&[u8]>) -> Result<(), NotLogged> {
        let mark = self.groups.propose_row(self.target.group, &self.key_of(row), value)?;
        self.groups.lock_waits.has_news |= value.is_none();
        mark.map(drop).ok_or(STALLED)
    }

    fn log_item(
        &mut self,
        key: &[u8],
        item: Option<&[u8]>,
        commit_micros: u64,
    ) -> Result<(), NotLogged> {
        let write = ItemWrite::new(key, item, Cause::Commit(commit_micros));
        self.groups.claiming(Claim::Commit, |groups| groups.propose(self.target.group, write))?;
        Ok(())
    }
}
