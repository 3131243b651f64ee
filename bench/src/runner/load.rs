//! An open loop of Puts, with an in-memory ledger of acknowledged writes.
//!
//! *Invariants*: a key has at most one write in flight. A key's sequence numbers only increase.
//! After a write with an unknown outcome, the key is never written again. A growing load writes
//! each key once.

use std::collections::VecDeque;
use std::mem::take;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use forebay_core::item::Item;
use forebay_launcher::ledger::{self, Key, Verdict};
use forebay_net::client::{ClientError, Table};

use super::gap::{Gaps, millis};
use super::schedule::Schedule;

/// The outcomes of a load's writes.
#[derive(Clone, Debug, Default, serde::Serialize)]
pub(crate) struct Writes {
    pub(crate) asked: u64,
    pub(crate) acknowledged: u64,
    pub(crate) unknown: u64,
    pub(crate) refused: u64,
    /// Writes that were due while every key had one in flight.
    pub(crate) not_asked: u64,
    pub(crate) first_refusal: Option<String>,
}

#[derive(Debug)]
struct State {
    keys: Vec<Key>,
    free: VecDeque<usize>,
    retired: Vec<Key>,
    /// How many keys there have ever been.
    named: u64,
    /// A key that was written is retired too.
    grows: bool,
    writes: Writes,
    /// The times of the acknowledgements, in nanoseconds since the load was created.
    successes: Vec<u64>,
}

impl State {
    /// Another key takes the place of this one, which is never written again.
    fn retire(&mut self, key: usize) {
        self.named += 1;
        let fresh = fresh(self.named);
        let ended = std::mem::replace(&mut self.keys[key], fresh);
        self.retired.push(ended);
    }
}

#[derive(Debug)]
struct Shared {
    began: Instant,
    value: String,
    state: Mutex<State>,
    /// When the latest success was; 0 before the first.
    last_success: AtomicU64,
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn nanos_at(&self, at: Instant) -> u64 {
        at.saturating_duration_since(self.began).as_nanos() as u64
    }

    async fn put(self: Arc<Self>, table: Table, key: usize) {
        let (item, number) = {
            let state = self.state();
            let Key { id, acknowledged, .. } = &state.keys[key];
            let number = acknowledged + 1;
            let item = Item::new().with("id", id.as_str()).with("number", number);
            (item.with("value", self.value.as_str()), number)
        };
        let answer = table.put(&item).send().await;
        let now = self.nanos_at(Instant::now());
        let mut state = self.state();
        state.keys[key].record(number, &answer);
        match answer {
            Ok(_) => {
                state.successes.push(now);
                state.writes.acknowledged += 1;
                self.last_success.fetch_max(now, Relaxed);
                if state.grows {
                    state.retire(key);
                }
            }
            Err(ClientError::Unknown { .. }) => {
                state.writes.unknown += 1;
                state.retire(key);
            }
            Err(error) => {
                // Nothing was written.
                state.writes.refused += 1;
                state.writes.first_refusal.get_or_insert_with(|| error.to_string());
            }
        }
        state.free.push_back(key);
    }
}

fn fresh(number: u64) -> Key {
    Key::holding(format!("k{number}"), 0)
}

/// The keys of an open loop of Puts, each with its last acknowledged write.
#[derive(Debug)]
pub(crate) struct LedgerLoad {
    shared: Arc<Shared>,
}

/// A load under way.
#[derive(Debug)]
pub(crate) struct Running {
    shared: Arc<Shared>,
    schedule: Schedule,
}

/// A load that has ended: nothing of it is under way.
#[derive(Debug)]
pub(crate) struct WriteLog {
    began: Instant,
    pub(crate) ended_at: Instant,
    pub(crate) successes: Vec<u64>,
    pub(crate) writes: Writes,
}

impl WriteLog {
    /// In the unit of the successes.
    pub(crate) fn nanos_at(&self, at: Instant) -> u64 {
        at.saturating_duration_since(self.began).as_nanos() as u64
    }

    /// The longest gaps in milliseconds: during `calm` before a fault, and from the last success before it until `end`.
    pub(crate) fn gaps_around(&self, calm: Duration, fault: Instant, end: Instant) -> [f64; 2] {
        let gaps = Gaps::of(&self.successes);
        let [before, fault, end] = [fault - calm, fault, end].map(|at| self.nanos_at(at));
        let last = gaps.last_before(fault).max(before);
        [gaps.longest(before, last), gaps.longest(last, end)].map(millis)
    }
}

impl LedgerLoad {
    /// On so many keys, with values of so many bytes.
    pub(crate) fn new(keys: u32, value_bytes: u32) -> LedgerLoad {
        let count = keys as usize;
        let state = State {
            keys: (1..=count as u64).map(fresh).collect(),
            free: (0..count).collect(),
            retired: Vec::new(),
            named: count as u64,
            grows: false,
            writes: Writes::default(),
            successes: Vec::new(),
        };
        let shared = Shared {
            began: Instant::now(),
            value: "v".repeat(value_bytes as usize),
            state: Mutex::new(state),
            last_success: AtomicU64::new(0),
        };
        LedgerLoad { shared: Arc::new(shared) }
    }

    /// Sets whether each write goes to a new key.
    pub(crate) fn grow(&self, grows: bool) {
        self.shared.state().grows = grows;
    }

    /// Begins to write, `rate` times a second.
    pub(crate) fn begin(&self, table: &Table, rate: u64) -> Running {
        let (shared, table) = (self.shared.clone(), table.clone());
        let schedule = Schedule::begin(rate, move |_, _| {
            let mut state = shared.state();
            let key = state.free.pop_front();
            state.writes.asked += u64::from(key.is_some());
            state.writes.not_asked += u64::from(key.is_none());
            Some(shared.clone().put(table.clone(), key?))
        });
        Running { shared: self.shared.clone(), schedule }
    }

    /// Compares every key with the ledger. No write may be in flight.
    pub(crate) async fn verify(&self, table: &Table) -> Verdict {
        let keys = {
            let state = self.shared.state();
            [&state.keys[..], &state.retired].concat()
        };
        ledger::verify(table, keys).await
    }
}

impl Running {
    /// Waits for a success later than `at`; whether there was one in time.
    pub(crate) async fn until_success_after(&self, at: Instant, patience: Duration) -> bool {
        let (from, deadline) = (self.shared.nanos_at(at), Instant::now() + patience);
        while self.shared.last_success.load(Relaxed) <= from {
            if Instant::now() > deadline {
                return false;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        true
    }

    /// Begins no more writes, and waits for those under way.
    pub(crate) async fn end(self) -> WriteLog {
        let ended_at = Instant::now();
        self.schedule.end().await;
        let state = &mut *self.shared.state();
        let (successes, writes) = (take(&mut state.successes), take(&mut state.writes));
        WriteLog { began: self.shared.began, ended_at, successes, writes }
    }
}
