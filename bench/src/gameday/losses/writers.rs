//! Clients that insert new keys, singly or two in a transaction, and record each outcome.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use forebay_core::key::KeyBuf;
use forebay_net::client::availability::lock;
use forebay_net::client::{Item, Table};
use tokio::runtime::Runtime;
use tokio::task::{JoinHandle, JoinSet};

use super::ledger::{Key, Write, now_micros};
use crate::gameday::traffic::TIMEOUT;

const PAUSE: Duration = Duration::from_millis(10);
/// One write in so many is a transaction.
const TRANSACTION_ONE_IN: u64 = 5;

#[derive(Default)]
struct Shared {
    stops: AtomicBool,
    ledger: Mutex<Vec<Write>>,
}

/// An open loop of writes, which take turns on the handles of one table.
pub(super) struct Writers {
    shared: Arc<Shared>,
    task: JoinHandle<()>,
}

impl Writers {
    pub(super) fn start(runtime: &Runtime, tables: &[Table]) -> Writers {
        let shared = Arc::<Shared>::default();
        let tables = tables.iter().map(|it| it.with_request_timeout(TIMEOUT)).collect();
        Writers { task: runtime.spawn(Arc::clone(&shared).run(tables)), shared }
    }

    pub(super) fn ledger(&self) -> MutexGuard<'_, Vec<Write>> {
        lock(&self.shared.ledger)
    }

    pub(super) fn has_committed(&self) -> bool {
        self.ledger().iter().any(|it| it.keys.len() > 1 && it.acknowledged_micros.is_some())
    }

    pub(super) fn stop(self, runtime: &Runtime) -> Vec<Write> {
        self.shared.stops.store(true, Relaxed);
        runtime.block_on(self.task).expect("the writers do not panic");
        std::mem::take(&mut lock(&self.shared.ledger))
    }
}

impl Shared {
    async fn run(self: Arc<Self>, tables: Vec<Table>) {
        let mut writes = JoinSet::new();
        for (table, number) in tables.iter().cycle().zip(0..) {
            if self.stops.load(Relaxed) {
                break;
            }
            writes.spawn(Arc::clone(&self).write(table.clone(), number));
            tokio::time::sleep(PAUSE).await;
        }
        writes.join_all().await;
    }

    async fn write(self: Arc<Self>, table: Table, number: u64) {
        let key = |part| {
            let (id, mut encoded) = (format!("k{number}-{part}"), KeyBuf::new());
            encoded
                .set_partition(&table.description().hash_seed, id.as_bytes())
                .expect("it is short");
            Key { id, hex: encoded.as_bytes().iter().map(|byte| format!("{byte:02x}")).collect() }
        };
        let keys =
            Vec::from_iter((0..=u8::from(number.is_multiple_of(TRANSACTION_ONE_IN))).map(key));
        let put =
            |key: &Key| table.put(&Item::new().with("id", key.id.as_str()).with("value", number));
        let sent_micros = now_micros();
        let is_written = match &keys[..] {
            [a, b] => {
                table.client().transact_write().action(put(a)).action(put(b)).send().await.is_ok()
            }
            _ => put(&keys[0]).send().await.is_ok(),
        };
        lock(&self.ledger).push(Write {
            keys,
            sent_micros,
            acknowledged_micros: is_written.then(now_micros),
        });
    }
}
