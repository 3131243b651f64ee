//! [`Coordinator`]: takes one transaction through its rounds, or recovers one that another coordinator has left.
//!
//! ```text
//!   Prepare ─► Decide ─────────────────────► Settle: Commit and Release ─► the outcome
//!      ▲        │  ▲ └─ no reply ─► Resolve ──▲    │
//!      │        ▼  │                               │
//!      │       Lookup, after a split               │
//!      └──────────── another attempt ──────────────┘
//! ```
//!
//! With a token, each attempt begins with the rounds of `claim`.

mod claim;

use std::collections::BTreeMap;
use std::sync::Arc;

use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::parts::{self, Located, Part, failure_of, is_transient};
use super::{Next, Response, token};
use crate::message::ErrorCode;
use crate::message::transact::{
    Action, Address, Attempt, Commitment, Cost, Decide, Failure, Identity, Reason, Step,
    TransactReply, TransactRequest,
};
use crate::planted::{self, Bug};
use claim::{Claimant, Claiming};

/// Attempts for one request.
const ATTEMPTS_MAX: u8 = 5;
/// The pause before a step is repeated.
const RETRY_MICROS: u64 = 20_000;
/// Far less than a receipt lives. Later, the lack of a receipt would prove nothing.
const TIMEOUT_MICROS_MAX: u64 = 60_000_000;

/// A transaction to commit.
#[derive(Clone, Debug)]
pub struct Request<'a> {
    /// In the client's order.
    pub actions: Vec<Located<Action>>,
    /// The client's request token, if it has one.
    pub token: Option<&'a str>,
    /// The id of [`HOME_TABLE`](super::HOME_TABLE). Needed if the actions name several tables, and to claim a token.
    pub home_table: Option<u64>,
    /// The wall clock, in microseconds since 1970.
    pub now_micros: u64,
    /// A random number that no other coordinator has.
    pub random: u64,
    /// After this long, no step is repeated.
    pub timeout_micros: u64,
}

/// How a transaction has ended.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// All writes are visible (**Rule (complete commit)**).
    Committed {
        /// An earlier request with the token made them.
        is_replay: bool,
        /// What the actions have cost, as far as this request evaluated them.
        costs: Vec<Cost>,
    },
    /// Nothing was written. It has an entry for each action.
    Cancelled(Vec<Option<Reason>>),
    /// An earlier request with the token is still under way.
    InProgress,
    /// The token was used for other actions.
    Mismatch,
    /// This request wrote nothing.
    Failed(Failure),
    /// The transaction is, or will be, whole or absent. A retry with its token tells which.
    Unknown(Failure),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Phase {
    Claim(Claiming),
    Prepare(Vec<Part>),
    Decide,
    /// For the home with this group.
    Lookup(u64),
    /// At this partition, after this failure of Decide.
    Resolve(Address, Failure),
    /// The first responses are those of the commitment's participants. Without an outcome, another attempt follows.
    Settle(Option<Commitment>, Option<Outcome>),
}

/// What one attempt has learned.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Votes {
    /// The parts that may hold locks.
    holders: Vec<Address>,
    prepared_micros: u64,
    costs: Vec<Cost>,
    reasons: BTreeMap<u8, Reason>,
    failure: Option<Failure>,
    /// See [`TransactReply::Stale`].
    stale_micros: Option<u64>,
    /// See [`Decide::consulted`].
    consulted: Option<u64>,
}

impl Votes {
    fn may_commit(&self) -> bool {
        self.reasons.is_empty() && self.failure.is_none() && self.stale_micros.is_none()
    }
}

/// The state machine of one transactional write.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub struct Coordinator {
    /// Empty in recovery.
    actions: Arc<[Located<Action>]>,
    identity: Identity,
    digest: u64,
    claimant: Option<Claimant>,
    began_micros: u64,
    timeout_micros: u64,
    elapsed_micros: u64,
    attempts: u8,
    /// The actions that go with Decide.
    own: Part,
    votes: Votes,
    phase: Phase,
}

impl Coordinator {
    /// Begins a transaction that claims its token, if it has one. `first_table` is the name of the first action's table.
    ///
    /// # Errors
    /// Those of [`Coordinator::new`].
    pub fn claiming(
        request: Request<'_>,
        first_table: &str,
    ) -> Result<(Coordinator, Next<Outcome>), Failure> {
        Coordinator::claiming_as(None, request, first_table, 0)
    }

    /// The same, with a claim that binds only this principal (**Rule (tokens)**).
    ///
    /// `variant` stands for the request's parameters besides its actions. Requests with different variants are not equal.
    ///
    /// # Errors
    /// Those of [`Coordinator::new`].
    pub fn claiming_as(
        principal: Option<&str>,
        request: Request<'_>,
        first_table: &str,
        variant: u8,
    ) -> Result<(Coordinator, Next<Outcome>), Failure> {
        let table =
            request.token.map(|_| request.home_table.ok_or_else(no_home_table)).transpose()?;
        let mut coordinator = Coordinator::of_request(request)?;
        let Coordinator { claimant, identity, digest, .. } = &mut coordinator;
        *digest ^= u64::from(variant);
        *claimant = table.map(|it| Claimant::new(it, identity, first_table, principal));
        if table.is_some() && principal.is_some() {
            identity.token = token::varied(identity.token, *digest);
        }
        let next = coordinator.begin_attempt();
        Ok((coordinator, next))
    }

    /// Begins a transaction without a claim. Only its home knows its token.
    ///
    /// # Errors
    /// It has too few or too many actions, or two for one item.
    pub fn new(request: Request<'_>) -> Result<(Coordinator, Next<Outcome>), Failure> {
        let mut coordinator = Coordinator::of_request(request)?;
        let next = coordinator.begin_attempt();
        Ok((coordinator, next))
    }

    fn of_request(request: Request<'_>) -> Result<Coordinator, Failure> {
        let Request { actions, token, home_table, now_micros, random, timeout_micros } = request;
        parts::check(&actions)?;
        let token = token.map_or(random, |token| xxh3_64(token.as_bytes()));
        // **Rule (receipts).** The home depends on the request alone.
        let first = &actions[0].address;
        let home = match home_table {
            _ if actions.iter().all(|it| it.address.table == first.table) => first.clone(),
            Some(table) => token_address(table, token),
            None => return Err(no_home_table()),
        };
        let identity =
            Identity { attempt: Attempt { start_micros: now_micros, id: random }, token, home };
        Ok(Coordinator {
            digest: digest(&actions),
            actions: actions.into(),
            began_micros: now_micros,
            ..Coordinator::without_actions(identity, timeout_micros)
        })
    }

    /// Begins to recover an attempt of which `holder` has rows. [`Outcome::Unknown`] means that it has to be tried again.
    ///
    /// The driver passes on `UnknownTable` only when the system group has confirmed that the table does not exist.
    #[must_use]
    pub fn recover(
        identity: Identity,
        holder: Address,
        timeout_micros: u64,
    ) -> (Coordinator, Next<Outcome>) {
        let mut coordinator = Coordinator::without_actions(identity, timeout_micros);
        coordinator.votes.holders.push(holder);
        let abandoned = Failure::new(ErrorCode::LeadershipLost, "the attempt was abandoned");
        let next = coordinator.resolve(coordinator.identity.home.clone(), abandoned, 0);
        (coordinator, next)
    }

    fn without_actions(identity: Identity, timeout_micros: u64) -> Coordinator {
        Coordinator {
            actions: Arc::default(),
            identity,
            digest: 0,
            claimant: None,
            began_micros: 0,
            timeout_micros: timeout_micros.min(TIMEOUT_MICROS_MAX),
            elapsed_micros: 0,
            attempts: 0,
            own: 0,
            votes: Votes::default(),
            phase: Phase::Decide,
        }
    }

    /// Takes the responses of a round. `elapsed_micros` is the time since the beginning, on a monotonic clock.
    pub fn advance(&mut self, responses: Vec<Response>, elapsed_micros: u64) -> Next<Outcome> {
        self.elapsed_micros = elapsed_micros;
        let only = |mut responses: Vec<Response>| responses.pop().expect("a round has a request");
        match std::mem::replace(&mut self.phase, Phase::Decide) {
            Phase::Claim(claiming) => self.advance_claim(claiming, only(responses)),
            Phase::Prepare(parts) => self.prepared(parts, responses),
            Phase::Decide => self.decided(only(responses)),
            Phase::Lookup(group) => match only(responses) {
                Ok(TransactReply::Absent(Some(parent))) => self.look_up(group, &parent),
                Ok(TransactReply::Absent(None)) => {
                    self.votes.consulted = Some(group);
                    self.prepare(Vec::new())
                }
                Ok(reply @ (TransactReply::Committed(_) | TransactReply::Mismatch)) => {
                    self.decided(Ok(reply))
                }
                response => self.fail(failure_of(response)),
            },
            Phase::Resolve(at, cause) => self.resolved(at, cause, only(responses)),
            Phase::Settle(commitment, outcome) => self.settled(commitment, outcome, responses),
        }
    }

    fn has_time(&self) -> bool {
        self.elapsed_micros < self.timeout_micros
    }

    fn begin_attempt(&mut self) -> Next<Outcome> {
        self.attempts += 1;
        self.claim(Claiming::default())
    }

    fn prepare_all(&mut self) -> Next<Outcome> {
        let mut parts = parts::guess(&self.actions);
        let is_home = self.identity.home == self.actions[0].address;
        self.own = if is_home { parts.remove(0) } else { 0 };
        self.prepare(parts)
    }

    /// Prepares these parts; with none, decides.
    fn prepare(&mut self, parts: Vec<Part>) -> Next<Outcome> {
        if !self.has_time() {
            return self.time_out();
        }
        if parts.is_empty() {
            return self.decide();
        }
        let request = |part: &Part| {
            let actions = parts::operations(&self.actions, *part);
            parts::address(&self.actions, *part)
                .request(Step::Prepare(self.identity.clone(), actions))
        };
        let requests = parts.iter().map(request).collect();
        self.phase = Phase::Prepare(parts);
        Next::round(requests)
    }

    fn prepared(&mut self, parts: Vec<Part>, responses: Vec<Response>) -> Next<Outcome> {
        let (votes, mut again) = (&mut self.votes, Vec::new());
        for (part, response) in parts.into_iter().zip(responses) {
            let address = parts::address(&self.actions, part);
            match response {
                Ok(TransactReply::Prepared { time_micros, costs }) => {
                    votes.holders.push(address.clone());
                    votes.prepared_micros = votes.prepared_micros.max(time_micros);
                    votes.costs.extend(costs);
                }
                Ok(TransactReply::Elsewhere(held)) if part.count_ones() > 1 => {
                    again.extend(parts::divide(part, held));
                }
                Ok(TransactReply::Cancelled(reasons)) if !reasons.is_empty() => {
                    votes.reasons.extend(reasons);
                }
                Ok(TransactReply::Stale(micros)) => votes.stale_micros = Some(micros),
                response => {
                    votes.holders.extend(response.is_err().then(|| address.clone()));
                    votes.failure.get_or_insert(failure_of(response));
                }
            }
        }
        if !again.is_empty() {
            return self.prepare(again);
        }
        if !self.votes.reasons.is_empty() && planted::has(Bug::CancelWithoutReceipt) {
            return self.cancel();
        }
        self.prepare(Vec::new())
    }

    fn decide(&mut self) -> Next<Outcome> {
        let votes = &self.votes;
        let decide = Decide {
            identity: self.identity.clone(),
            digest: self.digest,
            actions: parts::operations(&self.actions, self.own),
            participants: votes.holders.clone(),
            prepared_micros: votes.prepared_micros,
            prepared_bytes: parts::total_bytes(&votes.costs),
            may_commit: votes.may_commit(),
            consulted: votes.consulted,
        };
        self.phase = Phase::Decide;
        Next::round(vec![self.identity.home.request(Step::Decide(decide))])
    }

    fn decided(&mut self, response: Response) -> Next<Outcome> {
        match response {
            Ok(TransactReply::Committed(commitment)) => self.commit(commitment),
            Ok(TransactReply::Mismatch) => self.settle(None, Some(Outcome::Mismatch)),
            Ok(TransactReply::Inherited { group, parent }) => self.look_up(group, &parent),
            Ok(TransactReply::Elsewhere(held)) if self.own & !held != 0 => {
                let others = parts::positions(self.own & !held).map(|position| 1 << position);
                self.own &= held;
                self.prepare(others.collect())
            }
            Ok(TransactReply::Cancelled(reasons)) => {
                self.votes.reasons.extend(reasons);
                self.cancel()
            }
            Ok(TransactReply::Stale(micros)) => {
                self.votes.stale_micros = Some(micros);
                // A Decide that had to wait may have taken locks before the floor rose.
                self.votes.holders.push(self.identity.home.clone());
                self.cancel()
            }
            Ok(TransactReply::Rejected(failure)) => self.fail(failure),
            // **Rule (safe release).** The Decide may have committed, or may still arrive.
            response if self.votes.may_commit() && !planted::has(Bug::ReleaseAfterSilence) => {
                self.votes.holders.push(self.identity.home.clone());
                self.resolve(self.identity.home.clone(), failure_of(response), 0)
            }
            response => self.fail(failure_of(response)),
        }
    }

    fn look_up(&mut self, group: u64, ancestor: &Address) -> Next<Outcome> {
        if !self.has_time() {
            return self.time_out();
        }
        self.phase = Phase::Lookup(group);
        let step = Step::Lookup { token: self.identity.token, digest: self.digest };
        Next::round(vec![ancestor.request(step)])
    }

    fn resolve(&mut self, at: Address, cause: Failure, pause_micros: u64) -> Next<Outcome> {
        let Identity { attempt, token, .. } = self.identity;
        let requests = vec![at.request(Step::Resolve { attempt, token })];
        self.phase = Phase::Resolve(at, cause);
        Next::Round { pause_micros, requests }
    }

    fn resolved(&mut self, at: Address, cause: Failure, response: Response) -> Next<Outcome> {
        match response {
            Ok(TransactReply::Committed(commitment)) => self.commit(commitment),
            _ if !self.has_time() => Next::done(Outcome::Unknown(cause)),
            Ok(TransactReply::Absent(Some(parent))) => self.resolve(parent, cause, 0),
            Ok(TransactReply::Absent(None)) => self.fail(cause),
            // Recovery's driver makes sure that the table does not exist. Without a home, the locks would stay for good.
            Err(failure) if failure.is(ErrorCode::UnknownTable) && self.actions.is_empty() => {
                self.fail(failure)
            }
            // The Decide has not found the table either. Otherwise the home may have committed, and then moved.
            Err(failure)
                if failure.is(ErrorCode::UnknownTable)
                    && cause.is(ErrorCode::UnknownTable)
                    && self.own != 0 =>
            {
                Next::done(Outcome::Failed(failure))
            }
            _ => self.resolve(at, cause, RETRY_MICROS),
        }
    }

    fn commit(&mut self, mut commitment: Commitment) -> Next<Outcome> {
        let is_replay = commitment.attempt != self.identity.attempt;
        // A replay releases the locks of its own attempt.
        if !is_replay && !self.actions.is_empty() {
            self.votes.holders.clear();
        }
        let mut costs = std::mem::take(&mut self.votes.costs);
        costs.append(&mut commitment.costs);
        let outcome = Outcome::Committed { is_replay, costs };
        if planted::has(Bug::AnswerBeforeCommits) {
            return Next::Done { outcome, afterwards: commits(&commitment).collect() };
        }
        self.settle(Some(commitment), Some(outcome))
    }

    /// Ends an attempt that the home has found without a receipt.
    fn cancel(&mut self) -> Next<Outcome> {
        let mut reasons = std::mem::take(&mut self.votes.reasons);
        if reasons.values().any(|reason| *reason == Reason::OwnToken) {
            // The lock may be left from an earlier attempt of this request.
            let is_own = self.attempts > 1 && self.may_repeat();
            return self.settle(None, (!is_own).then_some(Outcome::InProgress));
        }
        // A part that has failed may hold a lock of this token, so other reasons are not final (**Rule (receipts)**).
        if let Some(failure) = self.votes.failure.take() {
            return self.fail(failure);
        }
        if reasons.is_empty() || self.votes.stale_micros.is_some() {
            let words = "the transaction met too many recoveries, or the nodes' clocks differ";
            let failure = Failure::new(ErrorCode::Overloaded, words);
            return self.settle(None, (!self.may_repeat()).then_some(Outcome::Failed(failure)));
        }
        let by_position = (0..self.actions.len() as u8).map(|at| reasons.remove(&at));
        self.settle(None, Some(Outcome::Cancelled(by_position.collect())))
    }

    /// Ends an attempt that cannot commit any more.
    fn fail(&mut self, failure: Failure) -> Next<Outcome> {
        let repeats = is_transient(&failure) && self.may_repeat();
        self.settle(None, (!repeats).then_some(Outcome::Failed(failure)))
    }

    fn time_out(&mut self) -> Next<Outcome> {
        self.fail(Failure::new(ErrorCode::Overloaded, "the transaction timed out"))
    }

    fn may_repeat(&self) -> bool {
        !self.actions.is_empty() && self.attempts < ATTEMPTS_MAX && self.has_time()
    }

    fn releases(&mut self) -> Vec<TransactRequest> {
        let step = Step::Release(self.identity.attempt);
        self.votes.holders.drain(..).map(|holder| holder.request(step.clone())).collect()
    }

    fn settle(
        &mut self,
        commitment: Option<Commitment>,
        outcome: Option<Outcome>,
    ) -> Next<Outcome> {
        let mut requests: Vec<_> = commitment.iter().flat_map(commits).collect();
        if commitment.as_ref().is_none_or(|it| it.attempt != self.identity.attempt) {
            requests.extend(self.releases());
        }
        if requests.is_empty() {
            return self.settled(commitment, outcome, Vec::new());
        }
        self.phase = Phase::Settle(commitment, outcome);
        Next::round(requests)
    }

    /// A Release that has failed is left to recovery. A Commit is repeated (**Rule (complete commit)**).
    fn settled(
        &mut self,
        commitment: Option<Commitment>,
        outcome: Option<Outcome>,
        responses: Vec<Response>,
    ) -> Next<Outcome> {
        let Some(outcome) = outcome else { return self.repeat() };
        let Some(mut commitment) = commitment else { return Next::done(outcome) };
        let mut failure = None;
        for (at, response) in
            std::mem::take(&mut commitment.participants).into_iter().zip(responses)
        {
            match response {
                Ok(TransactReply::Done) => {}
                // Only recovery's driver makes sure that such a table was deleted.
                Err(failure) if failure.is(ErrorCode::UnknownTable) && self.actions.is_empty() => {}
                response => {
                    commitment.participants.push(at);
                    failure = Some(failure_of(response));
                }
            }
        }
        match failure {
            Some(failure) if !self.has_time() => Next::done(Outcome::Unknown(failure)),
            Some(_) => {
                let requests = commits(&commitment).collect();
                self.phase = Phase::Settle(Some(commitment), Some(outcome));
                Next::Round { pause_micros: RETRY_MICROS, requests }
            }
            None => {
                let mut afterwards = self.releases();
                let finish =
                    commitment.keeper.map(|at| at.request(Step::Release(commitment.attempt)));
                afterwards.extend(finish);
                afterwards.dedup();
                Next::Done { outcome, afterwards }
            }
        }
    }

    fn repeat(&mut self) -> Next<Outcome> {
        let stale_micros = std::mem::take(&mut self.votes).stale_micros;
        // From here on, the time of the shard that found the attempt stale counts.
        if let Some(micros) = stale_micros {
            self.began_micros = micros.saturating_sub(self.elapsed_micros);
        }
        let attempt = &mut self.identity.attempt;
        attempt.start_micros = self.began_micros.saturating_add(self.elapsed_micros + 1);
        attempt.id = xxh3_64(&attempt.id.to_le_bytes());
        match self.begin_attempt() {
            Next::Round { requests, .. } if stale_micros.is_none() => {
                Next::Round { pause_micros: RETRY_MICROS * u64::from(self.attempts - 1), requests }
            }
            next => next,
        }
    }
}

fn no_home_table() -> Failure {
    Failure::new(ErrorCode::UnknownTable, "the home table is missing")
}

fn token_address(home_table: u64, token: u64) -> Address {
    Address { table: home_table, key: token.to_be_bytes().to_vec() }
}

fn commits(commitment: &Commitment) -> impl Iterator<Item = TransactRequest> + '_ {
    let Commitment { attempt, commit_micros, .. } = *commitment;
    commitment
        .participants
        .iter()
        .map(move |at| at.request(Step::Commit { attempt, commit_micros }))
}

fn digest(actions: &[Located<Action>]) -> u64 {
    let mut hasher = Xxh3::new();
    for Located { address, operation, .. } in actions {
        hasher.update(&address.table.to_le_bytes());
        let bytes = rkyv::to_bytes::<rkyv::rancor::Failure>(operation);
        hasher.update(&bytes.expect("an action is far smaller than 4 GB"));
    }
    hasher.digest()
}
