//! The clients: they add items, overwrite and delete a few others, and change several of those in transactions.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{Runtime, timeout};
use forebay_core::item::Item;
use forebay_core::key::KeyBuf;
use forebay_core::message::transact::{Action, Address, Failure, Get, TransactRequest, Verb};
use forebay_core::message::{DeleteRequest, ErrorCode, PutRequest, ReturnValues};
use forebay_core::table::TableRecord;
use forebay_core::transaction::{self, Coordinator, Located, Next, Outcome, ReadOutcome, Reader};
use forebay_services::Transport;
use futures_util::future::{join_all, join4};

use super::users::{Desk, Task};
use crate::indexes::Shared;
use crate::process::{Host, Response, START_MICROS};

/// The keys that are written again and again.
const REGISTERS: u64 = 12;
const PUT_PAUSE: Duration = Duration::from_millis(50);
const OVERWRITE_PAUSE: Duration = Duration::from_millis(80);
const TRANSACTION_PAUSE: Duration = Duration::from_millis(300);
const STEP_TIMEOUT: Duration = Duration::from_millis(500);
const TRANSACTION_MICROS: u64 = 1_500_000;

pub(super) struct Writers {
    host: Rc<Host<Shared>>,
    desk: Rc<RefCell<Desk>>,
    table: TableRecord,
    /// Makes every item unique.
    last_value: Cell<u64>,
    is_transacting: Cell<bool>,
}

/// An item, or for a delete only its key.
struct Change {
    key: Vec<u8>,
    item: Vec<u8>,
    is_delete: bool,
}

fn register(number: u64) -> String {
    format!("register-{}", number % REGISTERS)
}

impl Writers {
    pub(super) fn new(
        host: Rc<Host<Shared>>,
        desk: Rc<RefCell<Desk>>,
        table: TableRecord,
    ) -> Writers {
        Writers { host, desk, table, last_value: Cell::default(), is_transacting: Cell::default() }
    }

    /// Never ends, and pauses during audits.
    pub(super) async fn run(&self) {
        let add = |writer| self.repeat(PUT_PAUSE, async move || _ = self.add(writer).await);
        let overwrite = self.repeat(OVERWRITE_PAUSE, async || {
            self.write(&self.any_change(self.host.random())).await;
        });
        join4(
            add(0),
            add(1),
            overwrite,
            self.repeat(TRANSACTION_PAUSE, async || self.transact().await),
        )
        .await;
    }

    async fn repeat(&self, pause: Duration, write: impl AsyncFn()) {
        loop {
            self.host.sleep(pause).await;
            if self.desk.borrow().task != Some(Task::Audit) {
                write().await;
            }
        }
    }

    /// Puts an item with a new key. Returns whether that was acknowledged.
    pub(super) async fn add(&self, writer: usize) -> bool {
        let sent_micros = self.host.now_micros();
        let change = self.change(format!("{writer}-{}", sent_micros - START_MICROS), false);
        let is_written = self.write(&change).await;
        let entry = is_written.then(|| (change.key, (sent_micros, self.host.now_micros())));
        self.desk.borrow_mut().ledger.writes.extend(entry);
        is_written
    }

    /// Whether no transaction can change an item any more.
    pub(super) async fn are_transactions_over(&self) -> bool {
        if self.is_transacting.get() {
            return false;
        }
        let gets = (0..REGISTERS).map(|number| {
            let Change { key, item, .. } = self.change(register(number), true);
            self.locate(key, number, Get { key: item, projection: None })
        });
        let (mut reader, next) = Reader::new(gets.collect()).expect("the keys differ");
        matches!(self.drive(next, |it| reader.advance(it)).await, ReadOutcome::Items(_))
    }

    fn any_change(&self, number: u64) -> Change {
        self.change(register(number), self.host.random().is_multiple_of(3))
    }

    fn change(&self, id: String, is_delete: bool) -> Change {
        let mut key = KeyBuf::new();
        key.set_partition(&self.table.hash_seed, id.as_bytes()).expect("it is short");
        self.last_value.update(|it| it + 1);
        let item = Item::new().with("id", id);
        let item = if is_delete { item } else { item.with("v", self.last_value.get()) };
        Change {
            key: key.as_bytes().to_vec(),
            item: item.to_bytes().expect("it is small"),
            is_delete,
        }
    }

    /// Tells the model of a request, and whether `send` has got an acknowledgement.
    async fn record(&self, changes: &[Change], send: impl Future<Output = bool>) -> bool {
        let writes =
            changes.iter().map(|it| (it.key.clone(), (!it.is_delete).then(|| it.item.clone())));
        let number = self.desk.borrow_mut().model.send(writes.collect(), self.host.now_micros());
        let is_acknowledged = send.await;
        if is_acknowledged {
            self.desk.borrow_mut().model.acknowledge(number, self.host.now_micros());
        }
        is_acknowledged
    }

    async fn write(&self, change: &Change) -> bool {
        let (table, epoch, item) = (self.table.id.0, 0, &change.item[..]);
        let (return_values, return_old_on_failure) = (ReturnValues::None, false);
        let send = async {
            if change.is_delete {
                let delete = DeleteRequest {
                    table,
                    epoch,
                    key: item,
                    condition: None,
                    return_values,
                    return_old_on_failure,
                };
                self.host.offer(&delete).await
            } else {
                let put = PutRequest {
                    table,
                    epoch,
                    item,
                    condition: None,
                    return_values,
                    return_old_on_failure,
                };
                self.host.offer(&put).await
            }
        };
        self.record(std::slice::from_ref(change), send).await
    }

    fn locate<T>(&self, key: Vec<u8>, partition: u64, operation: T) -> Located<T> {
        Located { address: Address { table: self.table.id.0, key }, partition, operation }
    }

    async fn transact(&self) {
        let (first, began) = (self.host.random() % REGISTERS, self.host.elapsed());
        let changes = [0, 1, 2].map(|offset| self.any_change(first + offset));
        let actions = (0..).zip(&changes).map(|(partition, Change { key, item, is_delete })| {
            let verb = if *is_delete { Verb::Delete } else { Verb::Put };
            let action =
                Action { item: item.clone(), verb, condition: None, return_old_on_failure: false };
            self.locate(key.clone(), partition, action)
        });
        let request = transaction::Request {
            actions: actions.collect(),
            token: None,
            home_table: None,
            now_micros: self.host.now_micros(),
            random: self.host.random(),
            timeout_micros: TRANSACTION_MICROS,
        };
        let (mut coordinator, next) = Coordinator::new(request).expect("the keys differ");
        let advance =
            |it| coordinator.advance(it, (self.host.elapsed() - began).as_micros() as u64);
        let send = async { matches!(self.drive(next, advance).await, Outcome::Committed { .. }) };
        self.is_transacting.set(true);
        self.record(&changes, send).await;
        self.is_transacting.set(false);
    }

    async fn drive<T>(
        &self,
        mut next: Next<T>,
        mut advance: impl FnMut(Vec<transaction::Response>) -> Next<T>,
    ) -> T {
        loop {
            next = match next {
                Next::Round { pause_micros, requests } => {
                    self.host.sleep(Duration::from_micros(pause_micros)).await;
                    advance(join_all(requests.iter().map(|it| self.step(it))).await)
                }
                Next::Done { outcome, afterwards } => {
                    join_all(afterwards.iter().map(|it| self.step(it))).await;
                    return outcome;
                }
            };
        }
    }

    /// Offers a step to each shard, until it may have had an effect.
    async fn step(&self, request: &TransactRequest) -> transaction::Response {
        for shard in self.host.all_shards() {
            match timeout(&*self.host, STEP_TIMEOUT, self.host.send(shard, request)).await {
                Some(Ok(Response::Transact(reply))) => return Ok(reply),
                Some(Err((Some(code), _))) if code.had_no_effect() => {}
                _ => return Err(Failure::new(ErrorCode::LeadershipLost, "the reply was lost")),
            }
        }
        Err(Failure::new(ErrorCode::NotLeader, "no shard takes the step"))
    }
}
