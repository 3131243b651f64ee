//! Handlers for Put, Delete, Update and BatchWrite.
//!
//! An unconditional Put reads nothing: the shard validates it, proposes it, and responds when its
//! log entry is chosen. A write that needs the current item sees the key's newest state, including
//! entries that are still in flight, so two consecutive conditional writes see each other. Any
//! response that depends on an entry in flight waits until that entry is chosen.

use forebay_core::admission::Units;
use forebay_core::changes::Cause;
use forebay_core::expression::ArchivedCondition;
use forebay_core::expression::work::{Evaluation, Work, pass_steps};
use forebay_core::ids::TableId;
use forebay_core::item::{ItemError, ItemRef};
use forebay_core::limits::BATCH_WRITE_ITEMS_MAX;
use forebay_core::message::{
    ArchivedBatchOperation, ArchivedBatchWriteRequest, ArchivedDeleteRequest, ArchivedPutRequest,
    ArchivedReturnValues, ArchivedUpdateRequest, ErrorCode, IndexUnits, Kind, Report,
};
use forebay_core::planted::{self, Bug};
use forebay_core::retry::{RetryRecord, Returned};
use forebay_core::table::to_json;
use forebay_storage::store::{Current, GroupOrdinal, Ticket};
use rkyv::option::ArchivedOption;

use super::restore::Found;
use super::retry::all_attributes;
use super::{Items, slices};
use crate::partition::{Blocked, ItemWrite, Mark, PUT_TOO_LARGE, Proposed, UPDATE_TOO_LARGE};
use crate::refusal::Refusal;
use crate::shard::Caller;
use crate::shard::admission::cost::{RequestCost, Target};
use crate::shard::groups::Groups;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::{Outcome, Progress, message};
use crate::shard::request::waiting::{Derived, Request, Then, Wait};

fn check_condition(condition: &ArchivedOption<ArchivedCondition>) -> Result<(), Refusal> {
    match condition {
        ArchivedOption::Some(condition) => condition.check().map_err(Refusal::from),
        ArchivedOption::None => Ok(()),
    }
}

fn refuse_return_values(wanted: ArchivedReturnValues) -> Result<(), Refusal> {
    match wanted {
        ArchivedReturnValues::None | ArchivedReturnValues::AllOld => Ok(()),
        _ => Err(Refusal::constant(
            ErrorCode::InvalidRequest,
            "this operation can return only no values or all old values",
        )),
    }
}

/// Checks that no transaction has locked the key, and that no request which spans several turns has reserved it. A
/// write makes this check before it reads its item. Without the check for locks, the write's condition could fail on a
/// value that a committed transaction is about to replace.
#[inline]
pub(super) fn check_unlocked(
    groups: &mut Groups,
    group: GroupOrdinal,
    key: &[u8],
) -> Result<(), Blocked> {
    if groups.agenda.holds.has(key) {
        return Err(Blocked::Stalled);
    }
    if groups.needs_partition(group) {
        let (partition, log) = groups.load(group)?;
        partition.check_unlocked(key, log.now)?;
    }
    Ok(())
}

/// Validates the updated item, and selects the attributes to return.
fn returned(
    request: &ArchivedUpdateRequest<'_>,
    old: Option<ItemRef<'_>>,
    new: &[u8],
) -> Result<Option<Vec<u8>>, Refusal> {
    let new_item = ItemRef::validate(new)?;
    let touched = |item| -> Result<Vec<u8>, Refusal> {
        let mut bytes = Vec::new();
        request.update.updated_into(item, &mut bytes)?;
        Ok(bytes)
    };
    Ok(match request.return_values {
        ArchivedReturnValues::None => None,
        ArchivedReturnValues::AllOld => old.map(|old| old.bytes().to_vec()),
        ArchivedReturnValues::AllNew => Some(new.to_vec()),
        ArchivedReturnValues::UpdatedOld => old.map(touched).transpose()?,
        ArchivedReturnValues::UpdatedNew => Some(touched(new_item)?),
    })
}

/// Adds to a write's response the capacity units that the write has consumed in each index, and in the `table`.
#[inline(always)]
fn with_index_units(then: Then, indexes: &[IndexUnits], table: Units) -> Then {
    if indexes.is_empty() {
        return then;
    }
    let attributes = if let Then::Attributes(bytes) = then { Some(bytes) } else { None };
    Then::Indexed(Box::new((attributes, to_json(&indexes), table)))
}

/// The progress of a BatchWrite.
#[derive(Debug)]
pub(in crate::shard) struct BatchProgress {
    /// The outcomes of the operations handled so far, in order: 0 if the operation was proposed, or the error code if
    /// it was rejected.
    outcomes: Vec<u16>,
    /// The number of operations in the batch.
    operations: usize,
    /// The keys of the operations validated so far. None once all are validated.
    checked: Option<Vec<Vec<u8>>>,
    /// The capacity that the proposed operations consumed.
    consumed: Units,
    /// The log position of the last proposed write in each group.
    marks: Vec<Mark>,
    /// Whether this shard serves any of the batch's keys that were handled so far. The next field, `elsewhere`, holds
    /// the redirect for the first key that the shard does not serve.
    serves: bool,
    elsewhere: Option<Box<Refusal>>,
}

impl BatchProgress {
    pub(super) fn new(operations: usize) -> BatchProgress {
        BatchProgress {
            outcomes: Vec::with_capacity(operations),
            operations,
            checked: None,
            consumed: Units::ZERO,
            marks: Vec::new(),
            serves: false,
            elsewhere: None,
        }
    }

    /// Records `refusal` as the outcome of the batch's next operation.
    fn refused(&mut self, refusal: Refusal) {
        self.outcomes.push(refusal.code as u16);
        match refusal.is_redirect() {
            true => _ = self.elsewhere.get_or_insert_with(|| Box::new(refusal)),
            false => self.serves = true,
        }
    }

    /// Whether any of the writes was proposed.
    pub(in crate::shard) fn has_begun(&self) -> bool {
        !self.marks.is_empty()
    }

    /// Rejects all remaining operations with `code`.
    pub(in crate::shard) fn cut_short(mut self, code: ErrorCode) -> BatchProgress {
        self.outcomes.resize(self.operations, code as u16);
        self
    }

    /// Builds the batch's response, which must wait for one log position in each group that the batch has written to.
    /// Returns the position to wait for first, and the waiting request, which holds the other positions.
    pub(in crate::shard) fn answer(mut self, groups: &Groups, caller: Caller) -> (Mark, Request) {
        if groups.is_clustered() {
            // Replace `ShuttingDown` with `NotLeader`, so that the client retries those writes at the next leader.
            // Clients do not retry a batch's write that has failed with `ShuttingDown`.
            let stopped =
                self.outcomes.iter_mut().filter(|it| **it == ErrorCode::ShuttingDown as u16);
            stopped.for_each(|it| *it = ErrorCode::NotLeader as u16);
        }
        // If the batch has proposed no write, `marks` is empty. The default `Ticket` is a WAL position that is always
        // reached, so the response then waits for no log entry. That is safe because `marks` also has the position of
        // any entry in flight that a rollback has compared with, and no other outcome depends on such an entry.
        let BatchProgress { outcomes, mut marks, consumed, .. } = self;
        let first = marks.pop().unwrap_or(Mark::Ticket(Ticket::default()));
        (first, Request { caller: caller.consumed(consumed), then: Then::Batch(outcomes, marks) })
    }

    fn waits_for(&mut self, mark: Mark) {
        match self.marks.iter_mut().find(|earlier| earlier.is_within(mark)) {
            Some(earlier) => *earlier = mark,
            None => self.marks.push(mark),
        }
    }
}

/// The result of reading the current item of the key `Items::key`. If the item exists, `Items::old` holds a copy of it.
struct CurrentItem {
    exists: bool,
    /// Whether the item's value, or its absence, comes from a log entry that is not chosen yet.
    in_flight: bool,
}

/// The result of [`Items::evaluate`].
enum Evaluated {
    /// The condition holds, or there is none.
    Holds(CurrentItem),
    /// The write cannot proceed: it was rejected, or it has to wait.
    Stop(Outcome),
}

impl Items {
    /// The fast path for a Put that has just arrived: validate, throttle, propose.
    pub(in crate::shard) fn throttle_and_put(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        payload: &[u8],
    ) -> Result<Outcome, Refusal> {
        let request = message::<ArchivedPutRequest<'_>>(payload)?;
        let target = self.locate_put(groups, request)?;
        self.throttle_located(groups, caller, &RequestCost::put(target, &request.item))?;
        self.put_located(groups, requests, caller, request, target.group)
    }

    pub(in crate::shard) fn put(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        request: &ArchivedPutRequest<'_>,
    ) -> Result<Outcome, Refusal> {
        let target = self.locate_put(groups, request)?;
        self.put_located(groups, requests, caller, request, target.group)
    }

    #[inline(always)]
    fn put_located(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        request: &ArchivedPutRequest<'_>,
        group: GroupOrdinal,
    ) -> Result<Outcome, Refusal> {
        if let Some(outcome) = self.check_stamp(groups, requests, caller, group, &all_attributes)? {
            return Ok(outcome);
        }
        let wants_old = request.return_values == ArchivedReturnValues::AllOld;
        let mut old_exists = false;
        if wants_old || request.condition.is_some() {
            let current = match self.evaluate(
                groups,
                requests,
                caller,
                group,
                (&request.condition, Work::default()),
                request.return_old_on_failure,
            )? {
                Evaluated::Holds(current) => current,
                Evaluated::Stop(outcome) => return Ok(outcome),
            };
            old_exists = current.exists;
        }
        self.write(
            groups,
            caller,
            group,
            Some(&request.item),
            self.acknowledgement(wants_old && old_exists),
            None,
        )
    }

    pub(in crate::shard) fn delete(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        request: &ArchivedDeleteRequest<'_>,
    ) -> Result<Outcome, Refusal> {
        refuse_return_values(request.return_values)?;
        check_condition(&request.condition)?;
        let (table, epoch) = (request.table.to_native(), request.epoch.to_native());
        let group = self.locate_key(groups, table, epoch, &request.key)?;
        if let Some(outcome) = self.check_stamp(groups, requests, caller, group, &all_attributes)? {
            return Ok(outcome);
        }
        let wants_old = request.return_values == ArchivedReturnValues::AllOld;
        let mut old_exists = false;
        if wants_old || request.condition.is_some() {
            let current = match self.evaluate(
                groups,
                requests,
                caller,
                group,
                (&request.condition, Work::default()),
                request.return_old_on_failure,
            )? {
                Evaluated::Holds(current) => current,
                Evaluated::Stop(outcome) => return Ok(outcome),
            };
            old_exists = current.exists;
        }
        self.write(groups, caller, group, None, self.acknowledgement(wants_old && old_exists), None)
    }

    pub(in crate::shard) fn update(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        request: &ArchivedUpdateRequest<'_>,
    ) -> Result<Outcome, Refusal> {
        check_condition(&request.condition)?;
        let (table, epoch) = (request.table.to_native(), request.epoch.to_native());
        let group = self.locate_key(groups, table, epoch, &request.key)?;
        let schema = &groups.tables.get(table)?.description.schema;
        let names = [Some(&schema.partition), schema.sort.as_ref()];
        let names = names.map(|key| key.map_or("", |key| key.name.as_str()));
        request.update.check(&names[..schema.attributes()])?;
        let select = |item: ItemRef<'_>| returned(request, Some(item), item.bytes());
        if let Some(outcome) = self.check_stamp(groups, requests, caller, group, &select)? {
            return Ok(outcome);
        }
        let current = match self.evaluate(
            groups,
            requests,
            caller,
            group,
            (&request.condition, request.update.work()),
            request.return_old_on_failure,
        )? {
            Evaluated::Holds(current) => current,
            Evaluated::Stop(outcome) => return Ok(outcome),
        };
        let old = current.exists.then(|| ItemRef::trusted(&self.old));
        let mut new = std::mem::take(&mut self.scratch);
        new.clear();
        let applied = request.update.apply_into(old, ItemRef::trusted(&request.key), &mut new);
        let done = match applied {
            Ok(Some(_)) => match returned(request, old, &new) {
                Ok(attributes) => {
                    let then = attributes.map_or(Then::Written, Then::Attributes);
                    let returns_new = matches!(
                        request.return_values,
                        ArchivedReturnValues::AllNew | ArchivedReturnValues::UpdatedNew
                    );
                    self.write(groups, caller, group, Some(&new), then, returns_new.then_some(&new))
                }
                // This error depends on the current item. If the write that produced that item is not chosen yet, the
                // error is sent only once it is.
                Err(refusal) => Ok(self.refuse_derived(
                    groups,
                    requests,
                    caller,
                    group,
                    current.in_flight,
                    refusal,
                )),
            },
            // The update only removes attributes, and the item does not exist, so there is nothing to write.
            Ok(None) => {
                let consumed = self.metering.wrote(group, 0, 0);
                Ok(self.answer_derived(
                    groups,
                    requests,
                    caller.consumed(consumed),
                    group,
                    current.in_flight,
                ))
            }
            Err(error) => Ok(self.refuse_derived(
                groups,
                requests,
                caller,
                group,
                current.in_flight,
                error.into(),
            )),
        };
        self.scratch = new;
        done
    }

    /// `expected` is empty, except for a rollback: see [`Items::compare_current`].
    pub(in crate::shard) fn batch_write(
        &mut self,
        groups: &mut Groups,
        caller: Caller,
        request: &ArchivedBatchWriteRequest<'_>,
        expected: &[[u8; 16]],
        progress: Option<Box<Progress>>,
    ) -> Result<Outcome, Refusal> {
        let operations = &request.operations;
        let table = request.table.to_native();
        let mut batch = match progress.map(|progress| *progress) {
            Some(Progress::Writes(batch)) => batch,
            _ => {
                BatchProgress { checked: Some(Vec::new()), ..BatchProgress::new(operations.len()) }
            }
        };
        if let Some(keys) = &mut batch.checked
            && !self.check_batch(groups, request, keys)?
        {
            return Ok(Outcome::next_turn(caller, Some(Progress::Writes(batch))));
        }
        batch.checked = None;
        for operation in operations.iter().skip(batch.outcomes.len()) {
            if !self.budget.take(slices::write_steps(operation.bytes.len())) {
                return Ok(Outcome::next_turn(caller, Some(Progress::Writes(batch))));
            }
            if caller.kind == Kind::Restore
                && !groups.admits_elastic(operation.bytes.len())
                && !groups.is_overdue(caller)
            {
                return Outcome::after(Blocked::Stalled, Some(Progress::Writes(batch)));
            }
            let item = (!operation.delete).then_some(&operation.bytes[..]);
            // Use the lenient `validate` here, because a restored item may nest deeper than a new item may.
            // `check_batch` has already applied the stricter limit to a client's batch.
            self.key_of(groups, table, operation, ItemRef::validate)?;
            // A client sends the partition's *epoch*, a number that rises with each split, so that the shard can detect
            // an outdated table description. Passing 0 skips that check. `check_batch` has already made the check, and
            // the epoch no longer matters once the batch has started.
            let located =
                groups.tables.get(table)?.group_for(&groups.store, self.key.as_bytes(), 0);
            let written = located.map_err(Blocked::from).and_then(|group| {
                if let Some(expected) = expected.get(batch.outcomes.len()) {
                    let (found, in_flight) = self.compare_current(groups, group, expected, item)?;
                    if found != Found::Expected {
                        let code = if found == Found::Other {
                            ErrorCode::ConditionFailed as u16
                        } else {
                            0
                        };
                        return Ok((code, in_flight.then(|| groups.last_mark(group)), Units::ZERO));
                    }
                }
                let (proposed, consumed) =
                    self.begin_write(groups, caller, group, item, Returned::Nothing)?;
                Ok((0, Some(proposed.mark), consumed))
            });
            match written {
                Ok((outcome, mark, consumed)) => {
                    mark.into_iter().for_each(|it| batch.waits_for(it));
                    batch.consumed += consumed;
                    batch.outcomes.push(outcome);
                    batch.serves = true;
                }
                Err(Blocked::Refused(Refusal { fence: Some(group), .. })) => {
                    let progress = Box::new(Progress::Writes(batch));
                    return Ok(Outcome::Wait(Wait::Fence(group), Some(progress)));
                }
                Err(Blocked::Refused(refusal)) => batch.refused(refusal),
                Err(blocked) => return Outcome::after(blocked, Some(Progress::Writes(batch))),
            }
        }
        // An outcome has no message, so a batch that its quota has refused entirely fails as a whole.
        if batch.outcomes.iter().all(|it| *it == ErrorCode::InvalidRequest as u16) {
            self.metering.quotas.check_table(TableId(table))?;
        }
        match batch.elsewhere.take().filter(|_| !batch.serves) {
            // **Rule (waiting writes).** Redirect the batch as a whole only if this shard serves none of its keys.
            // Otherwise each write gets its own outcome. If one foreign key were enough for a redirect, two shards that
            // each serve some of the keys could redirect the batch to each other forever.
            Some(refusal) => Err(*refusal),
            None => {
                let (mark, request) = batch.answer(groups, caller);
                Ok(Outcome::Answer(mark, request))
            }
        }
    }

    /// Validates every operation before any is proposed, so that an invalid batch writes nothing. `keys` collects the
    /// keys of the operations validated so far. Returns false if the turn's CPU budget is spent before the end. A call
    /// in a later turn then continues after the operations in `keys`.
    fn check_batch(
        &mut self,
        groups: &Groups,
        request: &ArchivedBatchWriteRequest<'_>,
        keys: &mut Vec<Vec<u8>>,
    ) -> Result<bool, Refusal> {
        let operations = &request.operations;
        if operations.is_empty() || operations.len() > BATCH_WRITE_ITEMS_MAX {
            return Err(Refusal::new(
                ErrorCode::InvalidRequest,
                format!(
                    "the batch has {} writes; it must have 1 to {BATCH_WRITE_ITEMS_MAX}",
                    operations.len()
                ),
            ));
        }
        let (table, epoch) = (request.table.to_native(), request.epoch.to_native());
        keys.reserve(operations.len() - keys.len());
        for operation in operations.iter().skip(keys.len()) {
            if !self.budget.take(slices::write_steps(operation.bytes.len())) {
                return Ok(false);
            }
            self.key_of(groups, table, operation, ItemRef::validate_new)?;
            let key = self.key.as_bytes();
            match groups.tables.get(table)?.group_for(&groups.store, key, epoch) {
                Ok(group) if !operation.delete => groups
                    .partition(group)
                    .map_or(Ok(()), |it| it.check_index_keys(&operation.bytes))?,
                Err(refusal) if !refusal.is_redirect() && refusal.fence.is_none() => {
                    return Err(refusal);
                }
                _ => {}
            }
            if keys.iter().any(|key| key == self.key.as_bytes()) {
                return Err(Refusal::constant(
                    ErrorCode::InvalidRequest,
                    "two writes of one batch have the same key",
                ));
            }
            keys.push(self.key.as_bytes().to_vec());
        }
        Ok(true)
    }

    /// Validates one operation, and leaves its encoded key in `self.key`.
    fn key_of<'a>(
        &mut self,
        groups: &Groups,
        table: u64,
        operation: &'a ArchivedBatchOperation<'_>,
        validate_item: impl Fn(&'a [u8]) -> Result<ItemRef<'a>, ItemError>,
    ) -> Result<(), Refusal> {
        let description = &groups.tables.get(table)?.description;
        let (schema, seed) = (&description.schema, &description.hash_seed);
        if operation.delete {
            let key = ItemRef::validate(&operation.bytes)?;
            schema.extract_from_key(seed, key, &mut self.key)?;
        } else {
            schema.extract_from_item(seed, validate_item(&operation.bytes)?, &mut self.key)?;
        }
        Ok(())
    }

    /// Validates the request, leaves its item's encoded key in `self.key` and finds its partition.
    #[inline(always)]
    fn locate_put(
        &mut self,
        groups: &Groups,
        request: &ArchivedPutRequest<'_>,
    ) -> Result<Target, Refusal> {
        refuse_return_values(request.return_values)?;
        check_condition(&request.condition)?;
        let item = ItemRef::validate_new(&request.item)?;
        let (id, epoch) = (request.table.to_native(), request.epoch.to_native());
        let table = groups.tables.get(id)?;
        let description = &table.description;
        description.schema.extract_from_item(&description.hash_seed, item, &mut self.key)?;
        let group = table.group_for(&groups.store, self.key.as_bytes(), epoch)?;
        Ok(Target { table: TableId(id), group })
    }

    /// Reads the current item of `self.key` into `self.old`, and evaluates `condition` on it. Also charges the turn's
    /// CPU budget for `update`, the estimated work of the update expression that the caller applies next.
    fn evaluate(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        group: GroupOrdinal,
        (condition, update): (&ArchivedOption<ArchivedCondition>, Work),
        return_old_on_failure: bool,
    ) -> Result<Evaluated, Refusal> {
        groups.readable_key(group, self.key.as_bytes())?;
        if let Err(blocked) = check_unlocked(groups, group, self.key.as_bytes()) {
            return Outcome::after(blocked, None).map(Evaluated::Stop);
        }
        let next_turn = |groups: &mut Groups, evaluation: Evaluation| {
            let has_restarted = evaluation.restarts() > 0;
            let hold =
                has_restarted.then(|| groups.agenda.holds.take(vec![self.key.as_bytes().to_vec()]));
            Evaluated::Stop(Outcome::next_turn(caller, Some(Progress::Condition(evaluation, hold))))
        };
        if self.budget.is_exhausted() {
            return Ok(next_turn(groups, self.evaluation));
        }
        self.old.clear();
        let current = match groups.store.current_visible(group, self.key.as_bytes(), &mut self.old)
        {
            Current::Item { in_flight } => CurrentItem { exists: true, in_flight },
            Current::Absent { in_flight } => CurrentItem { exists: false, in_flight },
            Current::Wait(page) => return Ok(Evaluated::Stop(Outcome::Fetch(page, None))),
            Current::Damaged => return Err(Refusal::damaged()),
        };
        let bytes = self.old.len();
        let steps = condition.as_ref().map_or(0, |condition| condition.work().steps(bytes));
        if !self.budget.take(pass_steps(bytes) + steps + update.steps(bytes)) {
            // The turn's CPU budget is too small for the evaluation, so the request continues in a later turn, and
            // reads the item again then. Copying the item has already cost time, so charge the budget for the copy.
            self.budget.charge(pass_steps(bytes));
            return Ok(next_turn(groups, self.evaluation));
        }
        let ArchivedOption::Some(condition) = condition else {
            return Ok(Evaluated::Holds(current));
        };
        let old = current.exists.then(|| ItemRef::trusted(&self.old));
        let refusal = match slices::holds(condition, old, steps, &mut self.evaluation) {
            Ok(None) => return Ok(next_turn(groups, self.evaluation)),
            Ok(Some(true)) => return Ok(Evaluated::Holds(current)),
            Ok(Some(false)) => {
                self.metering.wrote(group, old.map_or(0, |old| old.size_bytes()), 0);
                Refusal {
                    item: (return_old_on_failure && current.exists).then(|| self.old[..].into()),
                    ..Refusal::constant(ErrorCode::ConditionFailed, "the condition does not hold")
                }
            }
            Err(refusal) => refusal,
        };
        Ok(Evaluated::Stop(self.refuse_derived(
            groups,
            requests,
            caller,
            group,
            current.in_flight,
            refusal,
        )))
    }

    /// Rejects a write for a reason that depends on the current item. If the write that produced that item is not
    /// chosen yet, the error is sent only once it is.
    fn refuse_derived(
        &mut self,
        groups: &Groups,
        requests: &mut Requests,
        caller: Caller,
        group: GroupOrdinal,
        in_flight: bool,
        refusal: Refusal,
    ) -> Outcome {
        if in_flight && !planted::has(Bug::AnswerFromInFlight) {
            return self.answer_derived_later(groups, caller, group, Some(refusal));
        }
        requests.refuse(caller, &refusal);
        Outcome::Done
    }

    /// Delays a response that depends on in-flight entries for `self.key` until they are chosen.
    fn answer_derived_later(
        &self,
        groups: &Groups,
        caller: Caller,
        group: GroupOrdinal,
        refusal: Option<Refusal>,
    ) -> Outcome {
        let then =
            Then::Derived(Box::new(Derived { group, key: self.key.as_bytes().into(), refusal }));
        Outcome::Answer(groups.last_mark(group), Request { caller, then })
    }

    /// Acknowledges a write that changes nothing. If the write has read its item from an entry that is not chosen yet
    /// (`in_flight`), the response waits until that entry is chosen.
    fn answer_derived(
        &mut self,
        groups: &Groups,
        requests: &mut Requests,
        caller: Caller,
        group: GroupOrdinal,
        in_flight: bool,
    ) -> Outcome {
        if in_flight {
            return self.answer_derived_later(groups, caller, group, None);
        }
        requests.acknowledge_write(caller);
        requests.answered(caller);
        Outcome::Done
    }

    #[inline]
    fn acknowledgement(&self, with_old: bool) -> Then {
        if with_old { Then::Attributes(self.old.clone()) } else { Then::Written }
    }

    /// Proposes a request's single write. `then` is the response to send when the write is chosen. `source` is the item
    /// from which the response's attributes were taken, or None if they were taken from the item that the write
    /// replaces.
    #[inline(always)]
    fn write(
        &mut self,
        groups: &mut Groups,
        caller: Caller,
        group: GroupOrdinal,
        item: Option<&[u8]>,
        then: Then,
        source: Option<&[u8]>,
    ) -> Result<Outcome, Refusal> {
        let returned = match &then {
            Then::Attributes(bytes) if caller.is_stamped() => {
                Returned::of(bytes, self.key.as_bytes(), source.unwrap_or(&self.old))
            }
            _ => Returned::Nothing,
        };
        match self.begin_write(groups, caller, group, item, returned) {
            Ok((Proposed { mark, index_units }, consumed)) => {
                let then = with_index_units(then, &index_units, consumed);
                Ok(Outcome::Answer(mark, Request { caller: caller.consumed(consumed), then }))
            }
            // Whether the item is valid can depend on the one that it replaces, which may still be in flight.
            Err(Blocked::Refused(refusal)) if refusal.code == ErrorCode::InvalidItem => {
                groups.readable_key(group, self.key.as_bytes())?;
                match groups.is_ahead(groups.last_mark(group)) {
                    true => Ok(self.answer_derived_later(groups, caller, group, Some(refusal))),
                    false => Err(refusal),
                }
            }
            Err(blocked) => Outcome::after(blocked, None),
        }
    }

    /// Proposes a put of `item` under `self.key`, or a delete if `item` is None. Returns the proposal, and the capacity
    /// units that the write was charged.
    #[inline(always)]
    fn begin_write(
        &mut self,
        groups: &mut Groups,
        caller: Caller,
        group: GroupOrdinal,
        item: Option<&[u8]>,
        returned: Returned<'_>,
    ) -> Result<(Proposed, Units), Blocked> {
        if caller.kind != Kind::Restore {
            groups.tables.check_is_open(group)?;
        }
        // A rollback is exempt, because its own deletes may be what frees the quota. A restore writes to a closed table.
        let is_rollback =
            caller.kind == Kind::Restore && groups.tables.check_is_open(group).is_ok();
        if item.is_some() && !is_rollback {
            self.metering.quotas.check_bytes(groups, group)?;
        }
        let old_bytes = self.old_bytes(groups, caller, group);
        let mut write = ItemWrite::new(self.key.as_bytes(), item, Cause::Client);
        // Imports and restores write batches. A router sends each write of a BatchWriteItem by itself.
        write.too_large = match caller.kind {
            Kind::Put => Some(PUT_TOO_LARGE),
            Kind::Update => Some(UPDATE_TOO_LARGE),
            _ => None,
        };
        write.wants_index_units = caller.report == Report::Indexes;
        let new_bytes = item.map_or(0, |item| groups.billed_bytes(group, item));
        if caller.is_stamped() {
            let consumed = Units::write(old_bytes, new_bytes);
            write.retry_record = Some(RetryRecord::new(
                self.stamp.attempt,
                consumed,
                returned,
                &mut self.retry_record,
            ));
        }
        let proposed = groups.propose(group, write)?;
        if old_bytes > new_bytes {
            groups.store.checkpointer.old_size_counted(self.key.as_bytes());
        }
        Ok((proposed, self.metering.wrote(group, old_bytes, new_bytes)))
    }
}
