//! Partitions in memory, each with a log whose unchosen entries a new leader may lose.

use std::collections::BTreeMap;
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Deref;
use std::sync::{Arc, LazyLock};

use rkyv::rancor::Panic;
use rkyv::util::AlignedVec;

use crate::changes::rows::{self, TransactionRow};
use crate::expression::{ConditionExpression, UpdateExpression};
use crate::ids::GroupId;
use crate::item::{Item, ItemRef, Value};
use crate::key::KeyBuf;
use crate::message::ErrorCode;
use crate::message::transact::{
    Action, Address, ArchivedStep, Failure, Get, Step, TransactReply, TransactRequest, Verb,
};
use crate::table::{KeySchema, KeyType};
use crate::transaction::{
    Coordinator, Demand, Leader, Located, Locks, Next, Outcome, RECEIPT_MICROS, Request, Response,
    serve, sweep,
};

/// When every test begins.
pub(super) const START_MICROS: u64 = 1_000_000_000_000;
pub(super) const TIMEOUT_MICROS: u64 = 5_000_000;
pub(super) const HOME_TABLE_ID: u64 = 9;

/// The keys have numbers, in key order. Those below [`Z`] are in the first partition of table 1.
pub(super) const W: usize = 0;
pub(super) const X: usize = 1;
/// The first key of table 1's second partition, which has all later keys too.
pub(super) const Z: usize = 2;
/// The only key of table 2.
pub(super) const OTHER: usize = 127;

const SEED: [u8; 16] = [7; 16];
static SCHEMA: LazyLock<KeySchema> = LazyLock::new(|| KeySchema::partition_only("k", KeyType::S));

/// The encoded keys, and their attributes' values.
static KEYS: LazyLock<Vec<(Vec<u8>, String)>> = LazyLock::new(|| {
    let encode = |name: String| {
        let mut key = KeyBuf::new();
        key.set(&SEED, name.as_bytes(), b"").unwrap();
        (key.as_bytes().to_vec(), name)
    };
    let mut keys = Vec::from_iter((0..=OTHER).map(|number| encode(number.to_string())));
    keys.sort();
    keys
});

pub(super) fn address(key: usize) -> Address {
    Address { table: 1 + u64::from(key == OTHER), key: KEYS[key].0.clone() }
}

pub(super) fn key_item(key: usize) -> Item {
    Item::new().with("k", KEYS[key].1.as_str())
}

/// Each item is a counter, and 0 stands for no item.
pub(super) fn item(key: usize, count: u8) -> Option<Vec<u8>> {
    (count > 0).then(|| key_item(key).with("count", u64::from(count)).to_bytes().unwrap())
}

pub(super) fn count_of(item: Option<&[u8]>) -> u8 {
    static NUMBERS: LazyLock<Vec<Value>> =
        LazyLock::new(|| (0..=u64::from(u8::MAX)).map(Into::into).collect());
    let Some(item) = item.map(|bytes| Item::from(ItemRef::trusted(bytes))) else { return 0 };
    NUMBERS.iter().position(|number| *number == item.0["count"]).unwrap() as u8
}

/// What a transaction does to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Op {
    /// Adds 1.
    Add,
    /// Puts 1 if there is no item.
    Create,
    /// Checks that there is no item.
    Check,
    Delete,
}

fn located<T>(key: usize, operation: T) -> Located<T> {
    Located { address: address(key), partition: u64::from(key >= Z), operation }
}

pub(super) fn action(&(op, key): &(Op, usize)) -> Located<Action> {
    let verb = match op {
        Op::Add => Verb::Update(UpdateExpression::new().add("count", 1).compile().unwrap()),
        Op::Create => Verb::Put,
        Op::Check => Verb::Check,
        Op::Delete => Verb::Delete,
    };
    let item = item(key, u8::from(op == Op::Create));
    let item = item.unwrap_or_else(|| key_item(key).to_bytes().unwrap());
    let condition = matches!(op, Op::Create | Op::Check)
        .then(|| ConditionExpression::not_exists("k").compile().unwrap());
    located(key, Action { item, verb, condition, return_old_on_failure: false })
}

pub(super) fn get(key: usize) -> Located<Get> {
    located(key, Get { key: key_item(key).to_bytes().unwrap(), projection: None })
}

pub(super) fn request(actions: Vec<Located<Action>>, token: &str, random: u64) -> Request<'_> {
    Request {
        actions,
        token: Some(token),
        home_table: Some(HOME_TABLE_ID),
        now_micros: START_MICROS,
        random,
        timeout_micros: TIMEOUT_MICROS,
    }
}

pub(super) fn lost() -> Response {
    Err(Failure::new(ErrorCode::LeadershipLost, "lost"))
}

/// A client's operations never change, so their addresses tell the model's states apart.
impl<T> Hash for Located<T> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.address.hash(hasher);
    }
}

/// A value that many states share, and that is hashed once.
pub(super) struct Shared<T>(Arc<T>, u64);

impl<T: Hash> Shared<T> {
    pub(super) fn new(value: T) -> Shared<T> {
        let mut hasher = DefaultHasher::new();
        value.hash(&mut hasher);
        Shared(Arc::new(value), hasher.finish())
    }

    pub(super) fn change<R>(&mut self, change: impl FnOnce(&mut T) -> R) -> R
    where
        T: Clone,
    {
        let mut value = T::clone(self);
        let result = change(&mut value);
        *self = Shared::new(value);
        result
    }

    pub(super) fn fingerprint(&self) -> u64 {
        self.1
    }
}

impl<T> Clone for Shared<T> {
    fn clone(&self) -> Shared<T> {
        Shared(self.0.clone(), self.1)
    }
}

impl<T> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> PartialEq for Shared<T> {
    fn eq(&self, other: &Shared<T>) -> bool {
        self.1 == other.1
    }
}

impl<T> Hash for Shared<T> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write_u64(self.1);
    }
}

/// A request on its way.
pub(super) struct Sent {
    pub(super) to: Address,
    pub(super) step: Step,
    bytes: AlignedVec,
}

impl Sent {
    pub(super) fn new(TransactRequest { table, key, step }: TransactRequest) -> Sent {
        let bytes = rkyv::to_bytes::<Panic>(&step).unwrap();
        Sent { to: Address { table, key }, step, bytes }
    }
}

impl Hash for Sent {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (&self.to, &self.bytes[..]).hash(hasher);
    }
}

impl fmt::Debug for Sent {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        let step = format!("{:?}", self.step);
        let key = KEYS.iter().position(|(key, _)| *key == self.to.key);
        write!(to, "{step:.90} to table {}, key {key:?}", self.to.table)
    }
}

pub(super) type Bytes = Arc<[u8]>;
/// Of the log: a row's key, and its new value.
pub(super) type Entry = (Bytes, Option<Bytes>);

/// A partition and its leader.
#[derive(Clone, PartialEq, Hash)]
pub(super) struct Partition {
    group: GroupId,
    first: Address,
    end: Option<Vec<u8>>,
    pub(super) now_micros: u64,
    /// The items and the reserved rows, as chosen.
    pub(super) rows: BTreeMap<Bytes, Bytes>,
    pub(super) unchosen: Vec<Entry>,
    /// Entries chosen so far. None where no reader needs them counted, so that more states are equal.
    pub(super) slot: Option<u64>,
    pub(super) locks: Locks,
    /// What a new leader has before it loads the rows.
    inherited: Locks,
}

impl Partition {
    fn new(group: u64, first: Address, end: Option<Vec<u8>>) -> Partition {
        let (rows, unchosen, locks, inherited) = Default::default();
        let (group, now_micros, slot) = (GroupId(group), START_MICROS, Some(0));
        Partition { group, first, end, now_micros, rows, unchosen, slot, locks, inherited }
    }

    fn has_key(&self, key: &[u8]) -> bool {
        *self.first.key <= *key && self.end.as_deref().is_none_or(|end| key < end)
    }

    pub(super) fn first(&self) -> &Address {
        &self.first
    }

    /// The row as proposed.
    pub(super) fn current(&self, key: &[u8]) -> Option<&[u8]> {
        match self.unchosen.iter().rfind(|(other, _)| **other == *key) {
            Some((_, value)) => value.as_deref(),
            None => self.rows.get(key).map(|value| &**value),
        }
    }

    pub(super) fn write(&mut self, key: &[u8], item: Option<&[u8]>) {
        self.locks.note_write(key);
        self.unchosen.push((key.into(), item.map(Into::into)));
    }

    /// Takes a step, which pauses when it has proposed `entries_max` entries. Also tells whether it got that far.
    pub(super) fn serve(
        &mut self,
        sent: &Sent,
        entries_max: usize,
    ) -> (Option<TransactReply>, bool) {
        let step = rkyv::access::<ArchivedStep, Panic>(&sent.bytes).unwrap();
        let mut leading = Leading { partition: self, entries_left: entries_max, has_paused: false };
        (serve(&mut leading, step).ok(), leading.has_paused)
    }

    /// Sweeps the next receipts, at most `slice_rows` of them.
    pub(super) fn sweep(&mut self, slice_rows: usize) -> bool {
        let mut leading = Leading { partition: self, entries_left: usize::MAX, has_paused: false };
        let slice = |leading: &mut Leading<'_>, first| {
            let mut all = Vec::from_iter(leading.partition.receipts());
            all.retain(|(token, _)| *token >= first);
            let is_last = all.len() <= slice_rows;
            all.truncate(slice_rows);
            Ok((all, is_last))
        };
        sweep(&mut leading, RECEIPT_MICROS, slice).unwrap()
    }

    /// The chosen ones.
    pub(super) fn receipts(&self) -> impl Iterator<Item = (u64, Vec<u8>)> {
        self.rows.iter().filter_map(|(key, value)| match rows::transaction_row(key)? {
            TransactionRow::Receipt(token) => Some((token, value.to_vec())),
            _ => None,
        })
    }

    /// Chooses the first unchosen entries, and returns them.
    pub(super) fn choose(&mut self, count: usize) -> Vec<Entry> {
        let chosen = Vec::from_iter(self.unchosen.drain(..count.min(self.unchosen.len())));
        for (key, value) in chosen.iter().cloned() {
            match value {
                Some(value) => self.rows.insert(key, value),
                None => self.rows.remove(&key),
            };
        }
        self.slot = self.slot.map(|slot| slot + chosen.len() as u64);
        chosen
    }

    /// A new leader, which has only the chosen entries.
    pub(super) fn change_leader(&mut self) {
        self.unchosen.clear();
        self.locks = self.inherited.clone();
        let (first, end) = rows::lock_bounds(self.group);
        for (key, value) in self.rows.range(Bytes::from(first)..Bytes::from(end)) {
            assert!(self.locks.load(key, value, self.now_micros));
        }
    }

    /// Returns the child. All entries must be chosen.
    pub(super) fn split(&mut self, cut: Address, group: u64) -> Partition {
        let inheritance = self.locks.inheritance(self.now_micros);
        let locks = Locks::new(inheritance.map(|it| (it, self.first.key.clone())));
        let rows = self.rows.split_off(&cut.key[..]);
        let end = self.end.replace(cut.key.clone());
        let (now_micros, slot, inherited) = (self.now_micros, self.slot, locks.clone());
        Partition { now_micros, rows, slot, locks, inherited, ..Partition::new(group, cut, end) }
    }
}

struct Leading<'a> {
    partition: &'a mut Partition,
    entries_left: usize,
    has_paused: bool,
}

impl Leading<'_> {
    fn go_on(&mut self, entries: usize) -> Result<(), ()> {
        self.has_paused |= self.entries_left == 0;
        self.entries_left = self.entries_left.saturating_sub(entries);
        if self.has_paused { Err(()) } else { Ok(()) }
    }
}

impl Leader for Leading<'_> {
    type Pause = ();

    fn locks(&mut self) -> &mut Locks {
        &mut self.partition.locks
    }

    fn partition(&self) -> (u64, Address) {
        (self.partition.group.0, self.partition.first.clone())
    }

    fn keys(&self) -> (&KeySchema, &[u8; 16]) {
        (&SCHEMA, &SEED)
    }

    fn expiry_micros(&self) -> u64 {
        self.partition.now_micros
    }

    fn now_micros(&self) -> u64 {
        self.partition.now_micros
    }

    fn archived_micros(&self) -> u64 {
        0
    }

    fn slot(&self) -> u64 {
        self.partition.slot.unwrap() + self.partition.unchosen.len() as u64
    }

    fn holds(&mut self, key: &[u8]) -> Result<bool, ()> {
        Ok(self.partition.has_key(key))
    }

    fn items(&mut self, keys: &[&[u8]]) -> Result<Vec<Option<Vec<u8>>>, ()> {
        Ok(keys.iter().map(|key| self.partition.current(key).map(<[u8]>::to_vec)).collect())
    }

    fn row(&mut self, row: TransactionRow) -> Result<Option<Vec<u8>>, ()> {
        self.go_on(0)?;
        Ok(self.partition.current(&row.key(self.partition.group)).map(<[u8]>::to_vec))
    }

    fn damaged(&self) {
        panic!("a row is malformed or missing");
    }

    fn conflict(&mut self, _: &[u8], _: bool) -> Result<(), ()> {
        Ok(())
    }

    fn check_write(&self, _: Option<&[u8]>, _: Option<&[u8]>) -> Result<(), Failure> {
        Ok(())
    }

    fn admit(&mut self, _: Demand<'_>) -> Result<Result<(), Failure>, ()> {
        Ok(Ok(()))
    }

    fn log_row(&mut self, row: TransactionRow, value: Option<&[u8]>) -> Result<(), ()> {
        let key = row.key(self.partition.group);
        self.go_on(1).map(|()| self.partition.write(&key, value))
    }

    fn log_item(&mut self, key: &[u8], item: Option<&[u8]>, _: u64) -> Result<(), ()> {
        self.go_on(1).map(|()| self.partition.write(key, item))
    }
}

/// Two partitions of table 1, one of table 2 and one of the home table, and then the children of splits.
#[derive(Clone, PartialEq, Hash)]
pub(super) struct Cluster(pub(super) Vec<Shared<Partition>>);

impl Cluster {
    pub(super) fn new() -> Cluster {
        let first = |table| Address { table, key: Vec::new() };
        let partitions = [
            Partition::new(0, first(1), Some(address(Z).key)),
            Partition::new(1, address(Z), None),
            Partition::new(2, first(2), None),
            Partition::new(3, first(HOME_TABLE_ID), None),
        ];
        Cluster(partitions.map(Shared::new).into())
    }

    /// The index of the partition that holds the address.
    pub(super) fn route(&self, to: &Address) -> usize {
        self.0.iter().position(|it| it.first.table == to.table && it.has_key(&to.key)).unwrap()
    }

    pub(super) fn count(&self, key: usize) -> u8 {
        let address = address(key);
        count_of(self.0[self.route(&address)].current(&address.key))
    }

    /// Locks and unfinished commits are left.
    pub(super) fn has_attempts(&self) -> bool {
        self.0.iter().any(|it| it.locks.overdue(u64::MAX).next().is_some())
    }

    pub(super) fn pass(&mut self, micros: u64) {
        self.0.iter_mut().for_each(|it| it.change(|it| it.now_micros += micros));
    }

    /// Takes a step without a fault.
    pub(super) fn call(&mut self, request: TransactRequest) -> Response {
        let sent = Sent::new(request);
        let at = self.route(&sent.to);
        self.0[at].change(|partition| {
            let (reply, _) = partition.serve(&sent, usize::MAX);
            partition.choose(usize::MAX);
            Ok(reply.unwrap())
        })
    }

    /// Drives a coordinator or a reader to its end, without a fault.
    pub(super) fn drive<T>(
        &mut self,
        mut next: Next<T>,
        mut advance: impl FnMut(Vec<Response>) -> Next<T>,
    ) -> T {
        for _ in 0..100 {
            match next {
                Next::Round { requests, .. } => {
                    next = advance(requests.into_iter().map(|it| self.call(it)).collect());
                }
                Next::Done { outcome, afterwards } => {
                    afterwards.into_iter().for_each(|request| _ = self.call(request));
                    return outcome;
                }
            }
        }
        panic!("the rounds do not end");
    }

    pub(super) fn transact(&mut self, request: Request<'_>) -> Outcome {
        let (mut coordinator, next) = Coordinator::new(request).unwrap();
        self.drive(next, |responses| coordinator.advance(responses, 0))
    }

    /// A recovery for each attempt that a partition has rows of.
    pub(super) fn recoveries(&self) -> Vec<(Coordinator, Next<Outcome>)> {
        let held =
            self.0.iter().flat_map(|at| at.locks.overdue(u64::MAX).map(move |it| (it, at.first())));
        held.map(|(it, at)| Coordinator::recover(it.clone(), at.clone(), TIMEOUT_MICROS)).collect()
    }

    /// One pass of recovery, without a fault.
    pub(super) fn recover(&mut self) {
        for (mut coordinator, next) in self.recoveries() {
            self.drive(next, |responses| coordinator.advance(responses, 0));
        }
    }
}
