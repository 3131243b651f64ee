//! The clients of `gameday --regions`, and the ledger of what they were promised.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use forebay_net::client::availability::lock;
use forebay_net::client::{Client, ClientConfig, ClientError, Item, Region, Regions, Table};
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

use super::NAMES;
use crate::error::BenchError;
use crate::gameday::TABLE;
use crate::gameday::verify::until;

/// Keys that all regions put and delete.
const HOT_KEYS: u64 = 50;
const PAUSE: Duration = Duration::from_millis(20);

/// By key: whether the item must exist in the end. Each of these keys is put once, and deleted at most once, by a
/// client that has seen it. A key whose last write has an unknown outcome is missing.
pub(super) type Ledger = BTreeMap<String, bool>;

#[derive(Default)]
struct Shared {
    ledger: Mutex<Ledger>,
    /// The number of the last key of the ledger.
    last_key: AtomicU64,
    is_over: AtomicBool,
}

pub(super) fn key(name: &str) -> Item {
    Item::new().with("id", name)
}

impl Shared {
    fn new_key(&self) -> String {
        format!("once-{}", self.last_key.fetch_add(1, Relaxed) + 1)
    }

    async fn write(&self, table: &Table, rng: &mut SmallRng) -> Result<(), ClientError> {
        let hot = key(&format!("hot-{}", rng.random_range(0..HOT_KEYS)));
        match rng.random_range(0..6) {
            0 | 1 => _ = table.put(&hot.with("value", rng.random::<u64>())).send().await?,
            2 => _ = table.delete(&hot).send().await?,
            3 | 4 => {
                let name = self.new_key();
                table.put(&key(&name)).send().await?;
                lock(&self.ledger).insert(name, true);
            }
            // A recent key, which any region may have written.
            _ => {
                let name = format!(
                    "once-{}",
                    self.last_key.load(Relaxed).saturating_sub(rng.random_range(0..200))
                );
                let is_seen = table.get(&key(&name)).send().await?.is_some();
                if is_seen && lock(&self.ledger).remove(&name).is_some() {
                    table.delete(&key(&name)).send().await?;
                    lock(&self.ledger).insert(name, false);
                }
            }
        }
        Ok(())
    }
}

async fn open(nodes: &[SocketAddr]) -> Result<Table, ClientError> {
    Client::connect(nodes, ClientConfig::default()).await?.table(TABLE).await
}

/// One writer in each region.
pub(super) struct Writers<'a> {
    runtime: &'a Runtime,
    /// By region.
    nodes: Vec<Vec<SocketAddr>>,
    shared: Arc<Shared>,
    tasks: Vec<JoinHandle<()>>,
}

impl<'a> Writers<'a> {
    pub(super) fn new(runtime: &'a Runtime, nodes: Vec<Vec<SocketAddr>>) -> Writers<'a> {
        Writers { runtime, nodes, shared: Arc::default(), tasks: Vec::new() }
    }

    pub(super) fn start(&mut self, region: usize, seed: u64) {
        let (nodes, shared) = (self.nodes[region].clone(), Arc::clone(&self.shared));
        self.tasks.push(self.runtime.spawn(async move {
            let (mut table, mut rng) = (None, SmallRng::seed_from_u64(seed));
            while !shared.is_over.load(Relaxed) {
                match &table {
                    // Errors are the faults' doing, and promise nothing.
                    Some(table) => _ = shared.write(table, &mut rng).await,
                    None => table = open(&nodes).await.ok(),
                }
                tokio::time::sleep(PAUSE).await;
            }
        }));
    }

    /// Starts a client that prefers `home`, and waits until it is served there.
    pub(super) fn start_failover(&self, home: usize) -> Result<Failover<'a>, BenchError> {
        let region = |at: usize| {
            Region::new(NAMES[at % 3], self.nodes[at % 3].clone(), ClientConfig::default())
        };
        let (regions, shared) =
            (Regions::new((home..home + 3).map(region)), Arc::clone(&self.shared));
        let progress = Arc::new(Mutex::new(None::<(Instant, Duration)>));
        let (client, seen) = (regions.clone(), Arc::clone(&progress));
        let task = self.runtime.spawn(async move {
            loop {
                // A put that is repeated in another region could outrank a delete, so nobody deletes these.
                let name = format!("failover-{}", shared.new_key());
                let item = &key(&name);
                if client
                    .write_repeatable(TABLE, |table| async move { table.put(item).send().await })
                    .await
                    .is_ok()
                {
                    lock(&shared.ledger).insert(name, true);
                    let mut seen = lock(&seen);
                    *seen = Some((
                        Instant::now(),
                        seen.map_or(Duration::ZERO, |(at, gap)| gap.max(at.elapsed())),
                    ));
                }
                tokio::time::sleep(PAUSE).await;
            }
        });
        let failover = Failover { runtime: self.runtime, regions, home, progress, task };
        failover.wait_until_at_home()?;
        Ok(failover)
    }

    /// Returns each region's table.
    pub(super) fn stop(self) -> Result<(Vec<Table>, Ledger), BenchError> {
        self.shared.is_over.store(true, Relaxed);
        self.tasks
            .into_iter()
            .for_each(|task| self.runtime.block_on(task).expect("a writer does not panic"));
        let open = |nodes: &Vec<SocketAddr>| {
            until("opening the table", || {
                self.runtime.block_on(open(nodes)).map_err(|it| it.to_string())
            })
        };
        Ok((
            self.nodes.iter().map(open).collect::<Result<_, _>>()?,
            lock(&self.shared.ledger).clone(),
        ))
    }
}

/// A client of all regions.
pub(super) struct Failover<'a> {
    runtime: &'a Runtime,
    regions: Regions,
    home: usize,
    /// The time of its last write, and its longest time without one.
    progress: Arc<Mutex<Option<(Instant, Duration)>>>,
    task: JoinHandle<()>,
}

impl Failover<'_> {
    fn wait_until_at_home(&self) -> Result<Duration, BenchError> {
        let began = Instant::now();
        until("waiting for the client to use its own region", || match *lock(&self.progress) {
            Some((at, gap)) if at > began && self.regions.current() == NAMES[self.home] => Ok(gap),
            _ => Err(format!("it uses {}", self.regions.current())),
        })
    }

    /// Waits until the client has returned to its region. Returns its longest time without a write.
    pub(super) fn end(self) -> Result<Duration, BenchError> {
        let gap = self.wait_until_at_home();
        self.task.abort();
        let _ = self.runtime.block_on(self.task);
        gap
    }
}
