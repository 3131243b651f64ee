//! What a partition's leader does for each step of a transaction.
//!
//! A step reads the state as proposed, and may be paused between any two of its entries. It then runs again from its
//! start, here or under another leader, or never. The leader sends a reply only when everything that it has proposed so
//! far is chosen; a Release alone need not wait.

mod claim;

use rkyv::rancor::Panic;

use super::evaluate::{self, Evaluated};
use super::locks::Locks;
use super::parts::{too_large, total_bytes};
use super::rows::{self, AttemptRow, Body, ClaimRow, Effect, Receipt, UNFINISHED};
use super::slices::Slices;
use super::{ACTIONS_MAX, BYTES_MAX, RECEIPT_MICROS, token};
use crate::changes::rows::TransactionRow;
use crate::clock::FUTURE_MICROS_MAX;
use crate::key::KeyBuf;
use crate::message::ErrorCode;
use crate::message::transact::{
    Address, ArchivedAction, ArchivedDecide, ArchivedGet, ArchivedStep, Attempt, ClaimNames,
    Commitment, Cost, Failure, Identity, Reason, TransactReply,
};
use crate::planted::{self, Bug};
use crate::table::KeySchema;

/// How far an attempt's start may be from the leader's clock. Beyond that, the leader tells it the time.
const SKEW_MICROS_MAX: u64 = 30_000_000;

type Numbered<T> = [rkyv::tuple::ArchivedTuple2<u8, T>];

/// What a step is about to use; see [`Leader::admit`].
#[derive(Clone, Copy, Debug)]
pub struct Demand<'a> {
    /// Its first key.
    pub key: &'a [u8],
    /// Of each item.
    pub costs: &'a [Cost],
    /// Otherwise it reads.
    pub is_write: bool,
    /// It takes its attempt's first locks here, and keeps them until a later step.
    pub begins_to_hold: bool,
}

/// The partition, as its leader has proposed it. The leader holds the lease.
pub trait Leader {
    /// Why the step cannot go on: something to wait for, or an error that leaves its outcome unknown.
    type Pause;

    /// Those of the partition.
    fn locks(&mut self) -> &mut Locks;

    /// The group's id, and the address of the partition's first key.
    fn partition(&self) -> (u64, Address);

    /// The table's key schema and hash seed.
    fn keys(&self) -> (&KeySchema, &[u8; 16]);

    /// The wall clock, in microseconds since 1970.
    fn now_micros(&self) -> u64;

    /// The time by which receipts expire. It is earlier after a [jump of the clocks](crate::clock).
    fn expiry_micros(&self) -> u64;

    /// The latest time for which the archive may have the partition's keys, or 0.
    fn archived_micros(&self) -> u64;

    /// The last slot proposed.
    fn slot(&self) -> u64;

    /// Whether the key is the partition's. Pauses at a split's fence.
    fn holds(&mut self, key: &[u8]) -> Result<bool, Self::Pause>;

    /// The items with these keys, each of which the partition holds.
    fn items(&mut self, keys: &[&[u8]]) -> Result<Vec<Option<Vec<u8>>>, Self::Pause>;

    /// The value of a row.
    fn row(&mut self, row: TransactionRow) -> Result<Option<Vec<u8>>, Self::Pause>;

    /// The pause for a row that is malformed or missing.
    fn damaged(&self) -> Self::Pause;

    /// Called for a key that another transaction has locked. A read may pause here.
    fn conflict(&mut self, key: &[u8], may_wait: bool) -> Result<(), Self::Pause>;

    /// What earlier runs of this step have evaluated, and the pause until the next turn. None: turns have no bound.
    fn slices(&mut self) -> Option<(&mut Slices, Self::Pause)> {
        None
    }

    /// Checks that the partition still takes new decisions and claims.
    fn check_decides(&self) -> Result<(), Failure> {
        Ok(())
    }

    /// Checks that nothing will reject the write when it is committed.
    fn check_write(&self, old: Option<&[u8]>, new: Option<&[u8]>) -> Result<(), Failure>;

    /// Learns what the action at this position would write, to report its indexes' units.
    fn note_write(&mut self, _position: u8, _old: Option<&[u8]>, _new: Option<&[u8]>) {}

    /// Charges the step, or rejects it, or pauses it.
    fn admit(&mut self, demand: Demand<'_>) -> Result<Result<(), Failure>, Self::Pause>;

    /// Proposes a row's new value, or its deletion.
    fn log_row(&mut self, row: TransactionRow, value: Option<&[u8]>) -> Result<(), Self::Pause>;

    /// Proposes a committed write, past its lock and past all throttles (**Rule (commit space)**).
    fn log_item(
        &mut self,
        key: &[u8],
        item: Option<&[u8]>,
        commit_micros: u64,
    ) -> Result<(), Self::Pause>;
}

/// Why a step ends early.
enum Stop<P> {
    Pause(P),
    Reply(TransactReply),
}

impl<P> From<Failure> for Stop<P> {
    fn from(failure: Failure) -> Stop<P> {
        Stop::Reply(TransactReply::Rejected(failure))
    }
}

type Stepped<T, L> = Result<T, Stop<<L as Leader>::Pause>>;

fn invalid<P>(words: &str) -> Stop<P> {
    Failure::new(ErrorCode::InvalidRequest, words).into()
}

fn owned<T, A: rkyv::Deserialize<T, rkyv::api::high::HighDeserializer<Panic>>>(archived: &A) -> T {
    rkyv::rancor::ResultExt::always_ok(rkyv::deserialize::<T, Panic>(archived))
}

/// Takes a step, other than [`Overdue`](crate::message::transact::Step::Overdue), whose key the partition holds.
///
/// # Errors
/// The leader's first pause.
pub fn serve<L: Leader>(leader: &mut L, step: &ArchivedStep) -> Result<TransactReply, L::Pause> {
    let mut participant = Participant(leader);
    let shared = |token| ClaimNames { own: token, shared: token };
    let stepped = match step {
        ArchivedStep::Prepare(identity, actions) => participant.prepare(&owned(identity), actions),
        ArchivedStep::Decide(decide) => participant.decide(decide),
        ArchivedStep::Lookup { token, digest } => participant
            .replay(token.to_native(), digest.to_native())
            .map(|()| TransactReply::Absent(participant.recent_parent())),
        ArchivedStep::Commit { attempt, commit_micros } => {
            participant.commit(owned(attempt), commit_micros.to_native())
        }
        ArchivedStep::Release(attempt) => participant.release(owned(attempt)),
        ArchivedStep::Resolve { attempt, token } => {
            participant.resolve(owned(attempt), token.to_native())
        }
        ArchivedStep::Read { gets, watches } => participant.read(gets, *watches),
        ArchivedStep::Validate { keys, slot } => participant.validate(keys, slot.to_native()),
        ArchivedStep::Claim { claim, replaces, consulted } => {
            let names = shared(claim.identity.token.to_native());
            participant.claim(owned(claim), names, owned(replaces), owned(consulted))
        }
        ArchivedStep::ClaimAs { claim, names, replaces, consulted } => {
            participant.claim(owned(claim), owned(names), owned(replaces), owned(consulted))
        }
        ArchivedStep::FindClaim { token } => participant.find_claim(shared(token.to_native())),
        ArchivedStep::FindClaimAs(names) => participant.find_claim(owned(names)),
        ArchivedStep::Overdue { .. } => Err(invalid("this step is for a whole shard")),
    };
    match stepped {
        Ok(reply) | Err(Stop::Reply(reply)) => Ok(reply),
        Err(Stop::Pause(pause)) => Err(pause),
    }
}

/// An action that can commit.
struct Ready {
    key: KeyBuf,
    position: u8,
    evaluated: Evaluated,
}

struct Participant<'a, L>(&'a mut L);

impl<L: Leader> Participant<'_, L> {
    fn row(&mut self, row: TransactionRow) -> Stepped<Option<Vec<u8>>, L> {
        self.0.row(row).map_err(Stop::Pause)
    }

    fn log_row(&mut self, row: TransactionRow, value: Option<&[u8]>) -> Stepped<(), L> {
        self.0.log_row(row, value).map_err(Stop::Pause)
    }

    fn damaged(&self) -> Stop<L::Pause> {
        Stop::Pause(self.0.damaged())
    }

    /// A time after all that the partition has logged.
    fn next_micros(&mut self) -> u64 {
        let logged_micros = self.0.archived_micros().max(self.0.locks().clock_micros);
        self.0.now_micros().max(logged_micros + 1)
    }

    /// A wrong clock may have left timestamps and floors far in the future. They never fall, so steps must accept them.
    fn check_time(&self, micros: u64) -> Stepped<(), L> {
        match micros > self.0.now_micros() + FUTURE_MICROS_MAX {
            true => {
                Err(invalid("the transaction's time is more than a century ahead of this node's"))
            }
            false => Ok(()),
        }
    }

    /// Only the home knows its floor, which may be in the future. So no other partition can tell that a start is too late.
    fn check_start(&mut self, attempt: Attempt, floor_micros: Option<u64>) -> Stepped<(), L> {
        let now_micros = self.0.now_micros().max(floor_micros.unwrap_or(0));
        let ahead_micros_max = floor_micros.map_or(FUTURE_MICROS_MAX, |_| SKEW_MICROS_MAX);
        let is_stale = attempt.start_micros <= floor_micros.unwrap_or(0)
            || now_micros.saturating_sub(attempt.start_micros) > SKEW_MICROS_MAX
            || attempt.start_micros.saturating_sub(now_micros) > ahead_micros_max
            || self.0.locks().is_taken(attempt);
        if is_stale { Err(Stop::Reply(TransactReply::Stale(now_micros))) } else { Ok(()) }
    }

    /// Pauses before work on so many bytes, if this run has had its slice.
    fn pace(&mut self, bytes: usize) -> Stepped<(), L> {
        let Some((slices, next_turn)) = self.0.slices() else { return Ok(()) };
        if slices.take_bytes(bytes) { Ok(()) } else { Err(Stop::Pause(next_turn)) }
    }

    /// Validates the action with this index, unless an earlier run has.
    fn action_key(
        &mut self,
        (index, position): (usize, u8),
        action: &ArchivedAction,
    ) -> Stepped<KeyBuf, L> {
        if let Some((_, key)) = self.0.slices().and_then(|(slices, _)| slices.keys.get(index)) {
            return Ok(key.clone());
        }
        self.pace(action.item.len())?;
        let key = evaluate::action_key(action, self.0.keys())?;
        if let Some((slices, _)) = self.0.slices() {
            slices.keys.push((position, key.clone()));
        }
        Ok(key)
    }

    /// The encoded keys, if they are valid, different, and all the partition's.
    fn locate<T>(
        &mut self,
        operations: &Numbered<T>,
        key_of: impl Fn(&mut Self, (usize, u8), &T) -> Stepped<KeyBuf, L>,
    ) -> Stepped<Vec<KeyBuf>, L> {
        let (mut keys, mut all, mut held) = (Vec::<KeyBuf>::new(), 0u128, 0u128);
        for operation in operations {
            let (position, key) =
                (operation.0, key_of(self, (keys.len(), operation.0), &operation.1)?);
            if usize::from(position) >= ACTIONS_MAX
                || all >> position & 1 == 1
                || keys.iter().any(|other| other.as_bytes() == key.as_bytes())
            {
                return Err(invalid("a position is invalid, or a key is repeated"));
            }
            all |= 1 << position;
            held |= u128::from(self.0.holds(key.as_bytes()).map_err(Stop::Pause)?) << position;
            keys.push(key);
        }
        if held == all { Ok(keys) } else { Err(Stop::Reply(TransactReply::Elsewhere(held))) }
    }

    fn items(&mut self, keys: &[KeyBuf]) -> Stepped<Vec<Option<Vec<u8>>>, L> {
        self.0.items(&Vec::from_iter(keys.iter().map(KeyBuf::as_bytes))).map_err(Stop::Pause)
    }

    /// Why the action cannot have the key's lock.
    fn conflict(
        &mut self,
        identity: &Identity,
        position: u8,
        key: &[u8],
    ) -> Stepped<Option<Reason>, L> {
        let locks = self.0.locks();
        let own = locks.held(identity.attempt).and_then(|held| held.keys.get(&position));
        match (locks.holder(key), own) {
            (None, None) => Ok(None),
            (_, Some(own)) if own == key => Ok(None),
            (_, Some(_)) => Err(invalid("the attempt has another key at this position")),
            (Some((holder, _)), _) if token::is_same(holder.token, identity.token) => {
                Ok(Some(Reason::OwnToken))
            }
            (Some(_), _) => {
                self.0.conflict(key, false).map_err(Stop::Pause)?;
                Ok(Some(Reason::Conflict))
            }
        }
    }

    fn action(
        &mut self,
        position: u8,
        action: &ArchivedAction,
        old: Option<&[u8]>,
    ) -> Result<Evaluated, Reason> {
        let known = self.0.slices().and_then(|(slices, _)| slices.result(position, action, old));
        known.unwrap_or_else(|| evaluate::action(action, old))
    }

    /// Evaluates and charges the actions. Stops unless all of them can commit. `bytes` are the other parts' items.
    fn evaluate(
        &mut self,
        (identity, keeps_locks): (&Identity, bool),
        actions: &Numbered<ArchivedAction>,
        bytes: u64,
    ) -> Stepped<(Vec<Ready>, Vec<Cost>), L> {
        if bytes > BYTES_MAX {
            return Err(too_large().into());
        }
        let keys = self.locate(actions, Self::action_key)?;
        let first = keys.first().map(|key| key.as_bytes().to_vec());
        let (mut ready, mut costs, mut reasons) = (Vec::new(), Vec::new(), Vec::new());
        let (mut bytes, mut returned_bytes) = (bytes, 0);
        let olds = self.items(&keys)?;
        let all = actions.iter().zip(&olds).map(|(it, old)| (it.0, &it.1, old.as_deref()));
        if let Some((slices, next_turn)) = self.0.slices()
            && !slices.advance(all)?
        {
            return Err(Stop::Pause(next_turn));
        }
        for ((action, old), key) in actions.iter().zip(olds).zip(keys) {
            let (position, old) = (action.0, old.as_deref());
            let evaluated = match self.conflict(identity, position, key.as_bytes())? {
                Some(reason) => Err(reason),
                None => self.action(position, &action.1, old).and_then(|evaluated| {
                    let checked = self.0.check_write(old, evaluated.item());
                    checked.map(|()| evaluated).map_err(Reason::Invalid)
                }),
            };
            let cost = evaluate::write_cost(
                position,
                old,
                evaluated.as_ref().ok().and_then(Evaluated::item),
            );
            bytes += cost.bytes;
            if bytes > BYTES_MAX {
                return Err(too_large().into());
            }
            costs.push(cost);
            if let Ok(Effect::Write(new)) = evaluated.as_ref().map(Evaluated::effect) {
                self.0.note_write(position, old, new);
            }
            match evaluated {
                Ok(evaluated) => ready.push(Ready { key, position, evaluated }),
                Err(Reason::ConditionFailed(Some(item))) => {
                    // The reply must fit in a frame.
                    returned_bytes += item.len() as u64;
                    let item = (returned_bytes <= 2 * BYTES_MAX).then_some(item);
                    reasons.push((position, Reason::ConditionFailed(item)));
                }
                Err(reason) => reasons.push((position, reason)),
            }
        }
        let held = self.0.locks().held(identity.attempt);
        let is_charged = held.is_some_and(|it| actions.iter().any(|a| it.keys.contains_key(&a.0)));
        let begins_to_hold = keeps_locks && held.is_none() && reasons.is_empty();
        if let Some(key) = first.as_deref().filter(|_| !is_charged) {
            let demand = Demand { key, costs: &costs, is_write: true, begins_to_hold };
            self.0.admit(demand).map_err(Stop::Pause)??;
        }
        match reasons.is_empty() {
            true => Ok((ready, costs)),
            false => Err(Stop::Reply(TransactReply::Cancelled(reasons))),
        }
    }

    fn raise_floor(&mut self, micros: u64) -> Stepped<(), L> {
        if self.0.locks().floor_micros.is_none_or(|floor| floor < micros) {
            self.log_row(TransactionRow::Floor, Some(&micros.to_le_bytes()))?;
            self.0.locks().floor_micros = Some(micros);
        }
        Ok(())
    }

    fn log_attempt_row(&mut self, position: u8, row: &AttemptRow<'_>) -> Stepped<(), L> {
        self.log_row(attempt_row(row.identity.attempt, position), Some(&row.to_bytes()))?;
        let now_micros = self.0.now_micros();
        self.0.locks().insert(position, row, now_micros);
        Ok(())
    }

    fn delete_attempt_row(&mut self, attempt: Attempt, position: u8) -> Stepped<(), L> {
        self.log_row(attempt_row(attempt, position), None)?;
        self.0.locks().remove(attempt, position);
        Ok(())
    }

    /// Returns the prepare time.
    fn lock(&mut self, identity: &Identity, ready: &[Ready]) -> Stepped<u64, L> {
        self.raise_floor(0)?;
        let prepared_micros = self.next_micros();
        for Ready { key, position, evaluated } in ready {
            // **Rule (checked items).** Checked and absent items are locked too.
            let is_skipped =
                evaluated.effect() == Effect::None && planted::has(Bug::CheckWithoutLock);
            if !self.0.locks().is_locked(key.as_bytes()) && !is_skipped {
                // A step is charged until it has a lock, so it does not pause before its first.
                let paced = self.pace(evaluated.item().map_or(0, <[u8]>::len));
                if *position != ready[0].position {
                    paced?;
                }
                let (identity, body) =
                    (identity.clone(), Body::Lock(key.as_bytes(), evaluated.effect()));
                self.log_attempt_row(*position, &AttemptRow { identity, prepared_micros, body })?;
                if let Some((slices, _)) = self.0.slices() {
                    slices.is_locking = true;
                }
            }
        }
        Ok(prepared_micros)
    }

    fn prepare(
        &mut self,
        identity: &Identity,
        actions: &Numbered<ArchivedAction>,
    ) -> Stepped<TransactReply, L> {
        check_address(&identity.home)?;
        self.check_start(identity.attempt, None)?;
        let (ready, costs) = self.evaluate((identity, true), actions, 0)?;
        Ok(TransactReply::Prepared { time_micros: self.lock(identity, &ready)?, costs })
    }

    fn receipt(&mut self, token: u64) -> Stepped<Option<Receipt>, L> {
        let stored = self.row(TransactionRow::Receipt(token))?;
        stored.map(|bytes| Receipt::parse(&bytes).ok_or_else(|| self.damaged())).transpose()
    }

    /// The answer of a receipt that an earlier step has logged.
    fn commitment(&mut self, receipt: Receipt) -> Stepped<TransactReply, L> {
        let mut participants = Vec::new();
        if self.0.locks().held(receipt.attempt).is_some_and(|it| it.is_unfinished) {
            let bytes = self.row(attempt_row(receipt.attempt, UNFINISHED))?.unwrap_or_default();
            match AttemptRow::parse(UNFINISHED, &bytes).map(|it| it.body) {
                Some(Body::Unfinished(all)) => participants = all,
                _ => return Err(self.damaged()),
            }
        }
        Ok(self.committed(receipt, participants, Vec::new()))
    }

    /// `participants` are those of the unfinished commit, if there is one.
    fn committed(
        &mut self,
        Receipt { attempt, commit_micros, .. }: Receipt,
        mut participants: Vec<Address>,
        costs: Vec<Cost>,
    ) -> TransactReply {
        let own = self.0.partition().1;
        let keeper = (!participants.is_empty()).then(|| own.clone());
        let has_locks = self.0.locks().held(attempt).is_some_and(|it| !it.keys.is_empty());
        participants.extend(has_locks.then_some(own));
        TransactReply::Committed(Commitment { attempt, commit_micros, participants, keeper, costs })
    }

    /// Stops with the answer of the token's receipt, if it has one that counts under either name (**Rule (tokens)**).
    fn replay(&mut self, token: u64, digest: u64) -> Stepped<(), L> {
        let (now_micros, mut is_mismatch) = (self.0.expiry_micros(), false);
        for name in [token, token::varied(token, digest)] {
            match self.receipt(name)? {
                Some(it) if is_expired(self.0.locks(), it, now_micros, RECEIPT_MICROS) => {}
                Some(it) if it.digest == digest => return Err(Stop::Reply(self.commitment(it)?)),
                other => is_mismatch |= other.is_some(),
            }
        }
        if is_mismatch { Err(Stop::Reply(TransactReply::Mismatch)) } else { Ok(()) }
    }

    /// The parent and the time of the split, if the parent has served transactions.
    fn parent(&mut self) -> Option<(Address, u64)> {
        let (inheritance, key) = self.0.locks().inherited.clone()?;
        let parent = Address { table: self.0.partition().1.table, key };
        Some((parent, inheritance.split_micros)).filter(|_| !planted::has(Bug::IgnoreAncestors))
    }

    /// The parent, while its receipts for this partition's keys count.
    fn recent_parent(&mut self) -> Option<Address> {
        let (parent, split_micros) = self.parent()?;
        (self.0.expiry_micros() < split_micros.saturating_add(RECEIPT_MICROS)).then_some(parent)
    }

    fn decide(&mut self, decide: &ArchivedDecide) -> Stepped<TransactReply, L> {
        let (identity, digest): (Identity, _) =
            (owned(&decide.identity), decide.digest.to_native());
        let (attempt, token) = (identity.attempt, identity.token);
        // **Rule (receipts).** A receipt outranks every other answer.
        self.replay(token, digest)?;
        let group = self.0.partition().0;
        if decide.consulted.as_ref().is_none_or(|it| *it != group)
            && let Some(parent) = self.recent_parent()
        {
            return Ok(TransactReply::Inherited { group, parent });
        }
        self.0.check_decides()?;
        let floor_micros = self.0.locks().floor();
        self.check_start(
            attempt,
            Some(if planted::has(Bug::IgnoreAbortFloor) { 0 } else { floor_micros }),
        )?;
        self.check_time(decide.prepared_micros.to_native())?;
        let participants: Vec<Address> = owned(&decide.participants);
        if participants.len() > ACTIONS_MAX {
            return Err(invalid("the transaction has too many participants"));
        }
        participants.iter().chain([&identity.home]).try_for_each(check_address)?;
        let (ready, costs) =
            self.evaluate((&identity, false), &decide.actions, decide.prepared_bytes.to_native())?;
        if !decide.may_commit {
            return Ok(TransactReply::Cancelled(Vec::new()));
        }

        let prepared_micros = self.lock(&identity, &ready)?;
        if !participants.is_empty() {
            // It precedes the receipt, which it keeps from expiring (**Rule (complete commit)**).
            let body = Body::Unfinished(participants.clone());
            self.log_attempt_row(UNFINISHED, &AttemptRow { identity, prepared_micros, body })?;
        }
        let others_micros = match planted::has(Bug::CommitTimeOfHome) {
            true => 0,
            false => decide.prepared_micros.to_native(),
        };
        let receipt =
            Receipt { attempt, digest, commit_micros: prepared_micros.max(others_micros) + 1 };
        self.log_row(TransactionRow::Receipt(token), Some(&receipt.to_bytes()))?;
        // From here on the step must reply: after a split or an expiry, another run might not find the receipt. If this
        // pauses, the reply names the home as a participant.
        let _ = self.commit(attempt, receipt.commit_micros);
        Ok(self.committed(receipt, participants, costs))
    }

    fn positions(&mut self, attempt: Attempt) -> Vec<u8> {
        self.0.locks().held(attempt).map_or(Vec::new(), |it| it.keys.keys().copied().collect())
    }

    fn commit(&mut self, attempt: Attempt, commit_micros: u64) -> Stepped<TransactReply, L> {
        self.check_time(commit_micros)?;
        for position in self.positions(attempt) {
            // Only a lock raises the clock. Otherwise the home table would pass any client's time on to all tables.
            let locks = self.0.locks();
            locks.clock_micros = locks.clock_micros.max(commit_micros);
            // A repeated large write would use up the space that the lock's deletion has waited for, again and again.
            if self.0.locks().held(attempt).is_some_and(|it| it.written == Some(position)) {
                self.delete_attempt_row(attempt, position)?;
                continue;
            }
            let bytes = self.row(attempt_row(attempt, position))?.unwrap_or_default();
            match AttemptRow::parse(position, &bytes).map(|row| row.body) {
                Some(Body::Lock(_, Effect::None)) => {}
                // The key stays locked meanwhile, so the next leader may repeat this write.
                Some(Body::Lock(key, Effect::Write(item))) => {
                    self.pace(bytes.len())?;
                    self.0.log_item(key, item, commit_micros).map_err(Stop::Pause)?;
                    self.0.locks().set_written(attempt, position);
                }
                _ => return Err(self.damaged()),
            }
            self.delete_attempt_row(attempt, position)?;
        }
        Ok(TransactReply::Done)
    }

    fn release(&mut self, mut attempt: Attempt) -> Stepped<TransactReply, L> {
        if planted::has(Bug::ReleaseAnyLock) {
            attempt = self.0.locks().overdue(u64::MAX).next().map_or(attempt, |it| it.attempt);
        }
        for position in self.positions(attempt) {
            self.delete_attempt_row(attempt, position)?;
        }
        if self.0.locks().held(attempt).is_some() {
            self.delete_attempt_row(attempt, UNFINISHED)?;
        }
        Ok(TransactReply::Done)
    }

    fn resolve(&mut self, attempt: Attempt, token: u64) -> Stepped<TransactReply, L> {
        if let Some(receipt) = self.receipt(token)?.filter(|it| it.attempt == attempt) {
            return self.commitment(receipt);
        }
        self.check_time(attempt.start_micros)?;
        // **Rule (safe release).** The answer waits until the floor is chosen.
        self.raise_floor(attempt.start_micros)?;
        Ok(TransactReply::Absent(self.parent().map(|(parent, _)| parent)))
    }

    fn read(&mut self, gets: &Numbered<ArchivedGet>, watches: bool) -> Stepped<TransactReply, L> {
        let keys = self.locate(gets, |it, _, get| Ok(evaluate::get_key(get, it.0.keys())?))?;
        let mut reasons = Vec::new();
        for (get, key) in gets.iter().zip(&keys) {
            if self.0.locks().is_locked(key.as_bytes()) {
                self.0.conflict(key.as_bytes(), true).map_err(Stop::Pause)?;
                reasons.push((get.0, Reason::Conflict));
            }
        }
        let Some(first) = keys.first().filter(|_| reasons.is_empty()) else {
            return Ok(TransactReply::Cancelled(reasons));
        };
        let mut read_bytes = 0;
        let found = gets.iter().zip(self.items(&keys)?);
        let items = found.map(|(get, item)| evaluate::get((get.0, &get.1), item, &mut read_bytes));
        let items = items.collect::<Result<Vec<_>, _>>()?;
        let costs: Vec<Cost> = items.iter().map(|(cost, _)| *cost).collect();
        let demand =
            Demand { key: first.as_bytes(), costs: &costs, is_write: false, begins_to_hold: false };
        self.0.admit(demand).map_err(Stop::Pause)??;
        let reply_bytes = items.iter().flat_map(|(_, item)| item).map(Vec::len).sum::<usize>();
        if total_bytes(&costs) > BYTES_MAX || reply_bytes as u64 > 3 * BYTES_MAX {
            return Err(too_large().into());
        }
        let slot = self.0.slot();
        if watches {
            self.0.locks().watch(keys.iter().map(KeyBuf::as_bytes), slot);
        }
        Ok(TransactReply::Items { slot, items })
    }

    fn validate(
        &mut self,
        keys: &Numbered<rkyv::vec::ArchivedVec<u8>>,
        slot: u64,
    ) -> Stepped<TransactReply, L> {
        let mut reasons = Vec::new();
        for key in keys {
            let is_held = self.0.holds(&key.1).map_err(Stop::Pause)?;
            if !is_held || !self.0.locks().end_watch(&key.1, slot) {
                reasons.push((key.0, Reason::Conflict));
            }
        }
        Ok(if reasons.is_empty() { TransactReply::Done } else { TransactReply::Cancelled(reasons) })
    }
}

fn attempt_row(attempt: Attempt, position: u8) -> TransactionRow {
    TransactionRow::Attempt(rows::number(attempt) | u64::from(position))
}

fn check_address<P>(address: &Address) -> Result<(), Stop<P>> {
    match address.key.len() > crate::limits::ENCODED_KEY_BYTES_MAX {
        true => Err(invalid("an address is too long")),
        false => Ok(()),
    }
}

/// **Rule (complete commit).** A receipt counts for as long as a participant may need it.
fn is_expired(locks: &Locks, receipt: Receipt, now_micros: u64, lifetime_micros: u64) -> bool {
    now_micros >= receipt.commit_micros.saturating_add(lifetime_micros)
        && (locks.held(receipt.attempt).is_none() || planted::has(Bug::ExpireUnfinished))
}

/// Deletes the expired ones of the next applied receipts and claims. `slice` lists some from a token on, and says whether they are
/// the last. Returns whether so many had expired that the next slice should follow at once.
///
/// # Errors
/// The leader's first pause.
pub fn sweep<L: Leader>(
    leader: &mut L,
    lifetime_micros: u64,
    slice: impl FnOnce(&mut L, u64) -> Result<(Vec<(u64, Vec<u8>)>, bool), L::Pause>,
) -> Result<bool, L::Pause> {
    let (now_micros, (first, due_micros)) = (leader.expiry_micros(), leader.locks().sweep);
    if now_micros < due_micros && due_micros - now_micros <= lifetime_micros {
        return Ok(false);
    }
    let ((receipts, is_last), mut deleted) = (slice(leader, first)?, 0);
    let is_due = |locks: &Locks, bytes: &[u8]| {
        Receipt::parse(bytes).is_some_and(|it| is_expired(locks, it, now_micros, lifetime_micros))
            || ClaimRow::parse(0, bytes)
                .is_some_and(|it| it.is_expired(now_micros, lifetime_micros))
    };
    for (token, applied) in &receipts {
        let row = TransactionRow::Receipt(*token);
        // A new receipt for the token may be in flight.
        if is_due(leader.locks(), applied) && leader.row(row)?.as_ref() == Some(applied) {
            leader.log_row(row, None)?;
            deleted += 1;
        }
    }
    let next = receipts.last().and_then(|(token, _)| token.checked_add(1)).filter(|_| !is_last);
    leader.locks().sweep = next.map_or((0, now_micros + lifetime_micros / 10), |next| (next, 0));
    Ok(next.is_some() && 4 * deleted > receipts.len())
}
