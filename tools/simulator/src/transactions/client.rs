//! A client of transactions: drives the production [`Coordinator`] and [`Reader`], and makes plain requests.
//!
//! While the run has faults, it dies or pauses at any step, its requests are late, and its replies are lost.

use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::Runtime;
use forebay_core::item::ItemRef;
use forebay_core::key::KeyBuf;
use forebay_core::message::transact::{Address, Get, TransactRequest, Verb};
use forebay_core::message::{
    CreateTableRequest, DeleteRequest, DescribeTableRequest, ErrorCode, GetRequest, PutRequest,
    ReturnValues, UpdateRequest,
};
use forebay_core::table::{TableDescription, TableStatus};
use forebay_core::transaction::{
    self, Coordinator, HOME_TABLE, Located, Next, Outcome, ReadOutcome, Reader, Request,
};
use futures_util::future::{join, join_all};

use super::super::checks::INSPECT_NANOS;
use super::super::items::PK;
use super::super::mixed;
use super::super::process::{Host, Response, START_MICROS};
use super::connection::{Connection, lost};
use super::graph::Id;
use super::history::Answer;
use super::keys::{self, ACCOUNTS, CELLS, Change, Content, FLAGS, SPREAD_ACCOUNTS, Write};
use super::{SECOND_TABLE, Shared};

/// All clients begin their operations together, at this interval and on the same set of keys, so that they conflict.
const BEAT_MICROS: u64 = INSPECT_NANOS / 1_000;
/// They begin up to this long before the world's inspection, so that its splits meet locks.
const LEAD_MICROS: u64 = 10_000;
/// A client begins no request later than this after its first with the token.
pub(super) const RETRIES_MICROS: u64 = 3_000_000;
/// Long enough for recovery to take over.
const PAUSE_MICROS_MAX: u64 = 2_500_000;
/// Shards reject an attempt from a clock that is so far behind.
const WRONG_CLOCK_MICROS: u64 = 40_000_000;

/// A coordinator's own timeout. Between far zones, each step takes a round trip to a leader and one to its quorum.
pub(super) fn timeout_micros(round_trip_nanos: u64) -> u64 {
    1_500_000 + 10 * round_trip_nanos / 1_000
}

/// One client's transactions and plain requests.
pub(super) struct Client(pub(super) Rc<Connection>);

impl Client {
    fn host(&self) -> &Host<Shared> {
        &self.0.host
    }

    fn shared(&self) -> std::cell::RefMut<'_, Shared> {
        self.host().shared.borrow_mut()
    }

    fn below(&self, bound: u64) -> u64 {
        self.host().random() % bound
    }

    fn one_in(&self, count: u64) -> bool {
        self.below(count) == 0
    }

    fn has_fault(&self, one_in: u64) -> bool {
        self.one_in(one_in) && self.shared().has_faults
    }

    async fn sleep(&self, micros: u64) {
        self.host().sleep(Duration::from_micros(micros)).await;
    }

    /// Creates the second table and the table of homes. It never ends.
    pub(super) async fn create_tables(self) {
        let system = Address { table: 0, key: Vec::new() };
        for (at, name) in [(1, SECOND_TABLE), (2, HOME_TABLE)] {
            while self.shared().tables[at].is_none() {
                let create = CreateTableRequest {
                    name,
                    partition_key: PK,
                    partition_key_type: b'S',
                    sort_key: "",
                    sort_key_type: 0,
                    partitions: 1,
                };
                let _ = self.0.call(&system, &create).await;
                if let Ok(Response::Table(bytes)) =
                    self.0.call(&system, &DescribeTableRequest { name }).await
                {
                    let table = TableDescription::from_item(ItemRef::trusted(&bytes)).ok();
                    let mut shared = self.shared();
                    let known = shared.tables[at].take();
                    shared.tables[at] =
                        known.or(table.filter(|it| it.status == TableStatus::Active));
                }
                self.sleep(BEAT_MICROS / 4).await;
            }
        }
        std::future::pending().await
    }

    /// Begins an operation on each beat at which it is free. It never ends.
    pub(super) async fn work(self) {
        loop {
            let now_micros = self.host().now_micros() + LEAD_MICROS;
            let beat = now_micros / BEAT_MICROS + 1;
            self.sleep(beat * BEAT_MICROS - now_micros + self.below(LEAD_MICROS)).await;
            if self.shared().is_working() {
                let sets = [ACCOUNTS, SPREAD_ACCOUNTS, CELLS, ACCOUNTS, CELLS, FLAGS];
                self.operate(sets[mixed(beat, 1) as usize % sets.len()].clone()).await;
            }
        }
    }

    async fn operate(&self, set: Range<usize>) {
        let mut keys: Vec<usize> = set.clone().collect();
        keys.sort_by_cached_key(|_| self.host().random());
        let write = |at: usize, change, is_conditional: bool| {
            let expects = is_conditional.then(|| self.shared().history.last_writer(keys[at]));
            Write { key: keys[at], change, expects }
        };
        let any = |at| {
            let changes = [Change::Put, Change::Put, Change::Add(1), Change::Delete];
            write(at, changes[self.below(4) as usize], self.one_in(2))
        };
        let (amount, is_set) = (1 + self.below(100) as i64, self.one_in(2));
        let writes = match self.below(10) {
            0..3 => return self.read(&set).await,
            _ if set == FLAGS => (0..3).map(|at| write(at, Change::Set(is_set), false)).collect(),
            3 => return self.get(keys[0]).await,
            4 | 5 if set == CELLS => return self.write(any(0)).await,
            4 => return self.write(write(0, Change::Add(0), self.one_in(2))).await,
            6 if set == CELLS => (0..1 + self.below(4) as usize).map(any).collect(),
            // Write skew: another client likely checks what this one writes, and writes what this one checks.
            _ if set == CELLS => {
                vec![any(0), write(1, Change::Check, true), write(2, Change::Check, true)]
            }
            5 => vec![
                write(0, Change::Add(-2 * amount), false),
                write(1, Change::Add(amount), false),
                write(2, Change::Add(amount), false),
            ],
            _ => vec![
                write(0, Change::Add(-amount), self.one_in(2)),
                write(1, Change::Add(amount), self.one_in(4)),
            ],
        };
        self.transact(writes).await;
    }

    fn begin(&self, writes: &mut [Write]) -> Id {
        let millis = (self.host().now_micros() - START_MICROS) / 1_000;
        self.shared().history.begin(writes, millis)
    }

    /// The key's address, and its partition as the table was created.
    fn locate(&self, key: usize) -> (Address, u64) {
        let (shared, mut encoded) = (self.shared(), KeyBuf::new());
        let table = shared.tables[keys::table(key)].as_ref().expect("the work has begun");
        encoded.set_partition(&table.hash_seed, keys::name(key).as_bytes()).expect("it is short");
        let partition = table.partitions.iter().position(|it| it.contains(encoded.as_key().hash()));
        let address = Address { table: table.id.0, key: encoded.as_bytes().to_vec() };
        (address, partition.unwrap_or(0) as u64)
    }

    /// Splits outdate the guesses of partitions, and some are wrong on purpose.
    fn locate_all<T>(&self, operations: impl Iterator<Item = (usize, T)>) -> Vec<Located<T>> {
        let guess = self.below(4);
        let locate = |(key, operation)| {
            let (address, created) = self.locate(key);
            let partition = [created, created, 0, key as u64][guess as usize];
            Located { address, partition, operation }
        };
        operations.map(locate).collect()
    }

    async fn get(&self, key: usize) {
        let (id, (address, _), item) = (self.begin(&mut []), self.locate(key), keys::key_item(key));
        let get = GetRequest {
            table: address.table,
            epoch: 0,
            key: &item,
            projection: None,
            consistent: true,
        };
        if let Ok(Response::Item(item)) = self.0.call(&address, &get).await {
            let content = item.map(|item| Content::of(key, &item));
            self.shared().history.found(id, &[(key, content)], true);
        }
    }

    /// A plain write.
    async fn write(&self, write: Write) {
        let mut writes = [write];
        let (id, (address, _)) = (self.begin(&mut writes), self.locate(write.key));
        let (request, action) = (self.shared().history.request(id), writes[0].action(id));
        let (table, epoch, key, condition) = (address.table, 0, &action.item[..], action.condition);
        let (return_values, return_old_on_failure) = (ReturnValues::None, false);
        let result = match action.verb {
            Verb::Update(update) => {
                let update = UpdateRequest {
                    table,
                    epoch,
                    key,
                    update,
                    condition,
                    return_values,
                    return_old_on_failure,
                };
                self.0.call(&address, &update).await
            }
            Verb::Delete => {
                let delete = DeleteRequest {
                    table,
                    epoch,
                    key,
                    condition,
                    return_values,
                    return_old_on_failure,
                };
                self.0.call(&address, &delete).await
            }
            Verb::Put | Verb::Check => {
                let put = PutRequest {
                    table,
                    epoch,
                    item: key,
                    condition,
                    return_values,
                    return_old_on_failure,
                };
                self.0.call(&address, &put).await
            }
        };
        let answer = match result.map_err(|failure| ErrorCode::from_wire(failure.code)) {
            Ok(_) => Answer::Committed,
            Err(Some(code)) if code.had_no_effect() => Answer::Failed,
            Err(_) => Answer::Unknown,
        };
        self.shared().history.answer(id, request, answer);
    }

    /// Reads a whole set in a transaction.
    async fn read(&self, set: &Range<usize>) {
        let get = |key| (key, Get { key: keys::key_item(key), projection: None });
        let (id, gets) = (self.begin(&mut []), self.locate_all(set.clone().map(get)));
        let (mut reader, next) = Reader::new(gets).expect("the keys differ");
        let ended = self.drive(next, |responses| reader.advance(responses)).await;
        let Some((ReadOutcome::Items(items), _)) = ended else { return };
        let content =
            |(key, (_, item)): (_, (_, Option<Vec<u8>>))| item.map(|it| Content::of(key, &it));
        let contents: Vec<_> = set.clone().zip(items).map(content).collect();
        let mut shared = self.shared();
        if let Err(problem) = keys::check_invariant(set, &contents) {
            shared.violation.get_or_insert(format!("the transactional read {id} finds {problem}"));
        }
        shared.history.found(id, &Vec::from_iter(set.clone().zip(contents)), false);
        shared.counts.reads += 1;
    }

    /// Sometimes the token is also used for the same writes in reverse, which have another first item.
    async fn transact(&self, mut writes: Vec<Write>) {
        let id = self.begin(&mut writes);
        let may_share = {
            let shared = self.shared();
            shared.has_claims && shared.has_retries && writes.len() > 1
        };
        if !may_share || !self.one_in(5) {
            return self.complete(id, None, &writes).await;
        }
        let mut reversed = Vec::from_iter(writes.iter().rev().copied());
        let rival = self.begin(&mut reversed);
        self.shared().history.share_token(rival, id);
        let later = async {
            self.sleep(self.below(if self.one_in(2) { 5_000 } else { 100_000 })).await;
            self.complete(rival, Some(id), &reversed).await;
        };
        join(self.complete(id, Some(id), &writes), later).await;
    }

    /// Retries with the token until the outcome is known. Some retries overlap the first request, or follow a success.
    async fn complete(&self, id: Id, shared_token: Option<Id>, writes: &[Write]) {
        let began_micros = self.host().now_micros();
        let may_retry = || {
            let is_early = self.host().now_micros() < began_micros + RETRIES_MICROS;
            let shared = self.shared();
            is_early && shared.has_retries && !shared.is_stopping
        };
        let retry = async |pause_micros_max| {
            self.sleep(self.below(pause_micros_max)).await;
            if may_retry() { self.request(id, shared_token, writes).await } else { Answer::Unknown }
        };
        let mut answer = match self.one_in(16) {
            true => join(self.request(id, shared_token, writes), retry(20_000)).await.0,
            false => self.request(id, shared_token, writes).await,
        };
        while matches!(answer, Answer::Unknown | Answer::Failed) && may_retry() {
            answer = retry(BEAT_MICROS).await;
        }
        if answer == Answer::Committed && self.one_in(6) && may_retry() {
            retry(RETRIES_MICROS / 2).await;
        }
    }

    /// The principal and the token of one request of an operation.
    fn sender(
        &self,
        id: Id,
        shared_token: Option<Id>,
        writes: &[Write],
    ) -> (Option<String>, String) {
        let token = shared_token.unwrap_or(id).to_string();
        // These changes name their operation, so no other request is equal.
        let is_unique = writes.iter().any(|it| matches!(it.change, Change::Put | Change::Add(_)));
        let has_principals = self.shared().has_principals;
        match shared_token {
            _ if !has_principals => (None, token),
            Some(_) => (Some("one".to_owned()), token),
            None if is_unique && id.is_multiple_of(2) => {
                (Some(format!("{id}.{}", self.below(2))), format!("common {}", id / 16))
            }
            None => (Some(self.below(3)).filter(|it| *it > 0).map(|it| it.to_string()), token),
        }
    }

    async fn request(&self, id: Id, shared_token: Option<Id>, writes: &[Write]) -> Answer {
        let (host, began) = (self.host(), self.host().elapsed());
        let behind_micros = if self.one_in(50) { WRONG_CLOCK_MICROS } else { self.below(400_000) };
        let actions = self.locate_all(writes.iter().map(|write| (write.key, write.action(id))));
        let home_table = self.shared().tables[2].as_ref().map(|table| table.id.0);
        let (principal, token) = self.sender(id, shared_token, writes);
        let request = Request {
            actions,
            token: Some(&token),
            home_table,
            now_micros: host.now_micros() - behind_micros,
            random: host.random(),
            timeout_micros: timeout_micros(self.shared().round_trip_nanos),
        };
        let has_claims = self.shared().has_claims;
        let must_claim = shared_token.is_some() || principal.is_some();
        let begun = match has_claims && (must_claim || !self.one_in(4)) {
            true => Coordinator::claiming_as(
                principal.as_deref(),
                request,
                &keys::table(writes[0].key).to_string(),
                0,
            ),
            false => Coordinator::new(request),
        };
        let (mut coordinator, next) = begun.expect("the keys differ");
        let (request, is_calm) = {
            let mut shared = self.shared();
            (shared.history.request(id), !shared.has_faults)
        };
        let advance =
            |responses| coordinator.advance(responses, (host.elapsed() - began).as_micros() as u64);
        let Some((outcome, afterwards)) = self.drive(next, advance).await else {
            return Answer::Unknown;
        };
        let answer = match outcome {
            Outcome::Committed { is_replay: false, .. } => Answer::Committed,
            Outcome::Committed { .. } => Answer::Replayed,
            Outcome::Cancelled(_) => Answer::Cancelled,
            Outcome::InProgress | Outcome::Failed(_) => Answer::Failed,
            Outcome::Unknown(_) => Answer::Unknown,
            Outcome::Mismatch if shared_token.is_some() => Answer::Mismatch,
            Outcome::Mismatch => {
                panic!("the token of operation {id} has a receipt for other actions")
            }
        };
        self.shared().note_answer(id, request, answer, is_calm);
        // **Rule (complete commit).** The writes are visible from the answer on.
        let last = writes.last().filter(|_| answer == Answer::Committed && self.one_in(2));
        let reads = join_all(last.map(|write| self.get(write.key)));
        join(reads, self.round(&afterwards)).await;
        answer
    }

    /// Returns the outcome and what is to be sent afterwards, or None if the client has died.
    async fn drive<T>(
        &self,
        mut next: Next<T>,
        mut advance: impl FnMut(Vec<transaction::Response>) -> Next<T>,
    ) -> Option<(T, Vec<TransactRequest>)> {
        loop {
            let (pause_micros, mut requests) = match next {
                Next::Done { outcome, afterwards } => return Some((outcome, afterwards)),
                Next::Round { pause_micros, requests } => (pause_micros, requests),
            };
            let fault_micros = if self.has_fault(80) { self.below(PAUSE_MICROS_MAX) } else { 0 };
            self.sleep(pause_micros + fault_micros).await;
            if self.has_fault(100) {
                requests.retain(|_| self.one_in(2));
                self.round(&requests).await;
                self.shared().counts.abandoned += 1;
                return None;
            }
            next = advance(self.round(&requests).await);
        }
    }

    async fn round(&self, requests: &[TransactRequest]) -> Vec<transaction::Response> {
        join_all(requests.iter().map(|request| self.step(request))).await
    }

    async fn step(&self, request: &TransactRequest) -> transaction::Response {
        if self.has_fault(6) {
            self.sleep(self.below(30_000)).await;
        }
        if self.has_fault(200) || self.shared().loses(&request.step) {
            return Err(lost());
        }
        let key = Address { table: request.table, key: request.key.clone() };
        match self.0.call(&key, request).await? {
            _ if self.has_fault(60) => Err(lost()),
            Response::Transact(reply) => Ok(reply),
            other => panic!("{other:?} in response to {request:?}"),
        }
    }
}
