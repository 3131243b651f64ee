//! An open loop of reads and writes with the native client, recorded in the [`Ledger`].

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use forebay_core::item::Item;
use forebay_launcher::ledger::Key;
use forebay_net::client::{ClientError, Table};
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use tokio::runtime::Runtime;

use super::ledger::{self, Ledger, Operation};
use crate::runner::schedule::Schedule;

/// An operation fails if the client, with its retries, has no response after this long.
pub(super) const TIMEOUT: Duration = Duration::from_secs(1);

/// One operation, as its client saw it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    /// The intended start, since the traffic's start.
    pub(super) at_millis: u32,
    /// From the intended start. None for a failure.
    pub(super) latency_micros: Option<u32>,
    pub(super) is_write: bool,
}

/// Everything that the clients have seen.
#[derive(Debug, Default)]
pub(super) struct Record {
    pub(super) ledger: Ledger,
    pub(super) samples: Vec<Sample>,
    last_error: Option<ClientError>,
}

#[derive(Debug)]
struct Shared {
    began: Instant,
    record: Mutex<Record>,
}

/// Traffic under way.
#[derive(Debug)]
pub(super) struct Traffic {
    shared: Arc<Shared>,
    schedule: Schedule,
}

impl Traffic {
    /// Starts `rate` operations per second, which take turns on `tables`: handles of one table.
    pub(super) fn start(runtime: &Runtime, tables: &[Table], rate: u64, seed: u64) -> Traffic {
        let shared = Arc::new(Shared { began: Instant::now(), record: Mutex::default() });
        let tables = Vec::from_iter(tables.iter().map(|table| table.with_request_timeout(TIMEOUT)));
        let (own, mut rng, _entered) =
            (Arc::clone(&shared), SmallRng::seed_from_u64(seed), runtime.enter());
        let schedule = Schedule::begin(rate, move |number, due| {
            let operation = Operation::draw(&mut rng);
            let key = own.record().ledger.begin(operation, &mut rng);
            let table = tables[number as usize % tables.len()].clone();
            Some(Arc::clone(&own).perform(table, operation, key, due - own.began))
        });
        Traffic { shared, schedule }
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.shared.began.elapsed()
    }

    /// Whether a response has contradicted the ledger.
    pub(super) fn has_violation(&self) -> bool {
        self.shared.record().ledger.verdict.violations() > 0
    }

    pub(super) fn acknowledged_writes(&self) -> u64 {
        self.shared.record().ledger.acknowledged_writes
    }

    pub(super) fn last_error(&self) -> String {
        self.shared.record().last_error.as_ref().map_or("none".to_owned(), ToString::to_string)
    }

    /// Starts no more operations, and waits for those in flight.
    pub(super) fn stop(self, runtime: &Runtime) -> Record {
        runtime.block_on(self.schedule.end());
        std::mem::take(&mut self.shared.record())
    }
}

impl Shared {
    fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn perform(self: Arc<Self>, table: Table, operation: Operation, key: Key, at: Duration) {
        let id = Item::new().with("id", key.id.as_str());
        let outcome = match operation {
            Operation::StrongGet => table.get(&id).consistent(true).send().await,
            Operation::EventualGet => table.get(&id).consistent(false).send().await,
            Operation::Delete => table.delete(&id).return_old().send().await,
            Operation::Put | Operation::Insert => {
                table.put(&ledger::item(&key.id, key.acknowledged + 1)).return_old().send().await
            }
        };
        let latency = self.began.elapsed().saturating_sub(at);
        let mut record = self.record();
        record.ledger.end(operation, key, &outcome);
        record.samples.push(Sample {
            at_millis: at.as_millis() as u32,
            latency_micros: outcome.is_ok().then_some(latency.as_micros() as u32),
            is_write: operation.is_write(),
        });
        if let Err(error) = outcome {
            record.last_error = Some(error);
        }
    }
}
