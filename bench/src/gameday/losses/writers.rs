//! Clients that insert new keys, singly or two in a transaction, and record each outcome.

use std::sync::{Arc, Mutex, MutexGuard};

use forebay_core::key::KeyBuf;
use forebay_net::client::availability::lock;
use forebay_net::client::{Item, Table};
use tokio::runtime::Runtime;

use super::ledger::{Key, Write, now_micros};
use crate::gameday::traffic::TIMEOUT;
use crate::runner::schedule::Schedule;

const WRITES_PER_SECOND: u64 = 100;
/// One write in so many is a transaction.
const TRANSACTION_ONE_IN: u64 = 5;

/// An open loop of writes, which take turns on the handles of one table.
pub(super) struct Writers {
    ledger: Arc<Mutex<Vec<Write>>>,
    schedule: Schedule,
}

impl Writers {
    pub(super) fn start(runtime: &Runtime, tables: &[Table]) -> Writers {
        let tables = Vec::from_iter(tables.iter().map(|it| it.with_request_timeout(TIMEOUT)));
        let (ledger, _entered) = (Arc::default(), runtime.enter());
        let own = Arc::clone(&ledger);
        let schedule = Schedule::begin(WRITES_PER_SECOND, move |number, _| {
            Some(write(Arc::clone(&own), tables[number as usize % tables.len()].clone(), number))
        });
        Writers { ledger, schedule }
    }

    pub(super) fn ledger(&self) -> MutexGuard<'_, Vec<Write>> {
        lock(&self.ledger)
    }

    pub(super) fn has_committed(&self) -> bool {
        self.ledger().iter().any(|it| it.keys.len() > 1 && it.acknowledged_micros.is_some())
    }

    pub(super) fn stop(self, runtime: &Runtime) -> Vec<Write> {
        runtime.block_on(self.schedule.end());
        std::mem::take(&mut lock(&self.ledger))
    }
}

async fn write(ledger: Arc<Mutex<Vec<Write>>>, table: Table, number: u64) {
    let key = |part| {
        let (id, mut encoded) = (format!("k{number}-{part}"), KeyBuf::new());
        encoded.set_partition(&table.description().hash_seed, id.as_bytes()).expect("it is short");
        Key { id, hex: encoded.as_bytes().iter().map(|byte| format!("{byte:02x}")).collect() }
    };
    let keys = Vec::from_iter((0..=u8::from(number.is_multiple_of(TRANSACTION_ONE_IN))).map(key));
    let put = |key: &Key| table.put(&Item::new().with("id", key.id.as_str()).with("value", number));
    let sent_micros = now_micros();
    let is_written = match &keys[..] {
        [a, b] => {
            table.client().transact_write().action(put(a)).action(put(b)).send().await.is_ok()
        }
        _ => put(&keys[0]).send().await.is_ok(),
    };
    lock(&ledger).push(Write {
        keys,
        sent_micros,
        acknowledged_micros: is_written.then(now_micros),
    });
}
