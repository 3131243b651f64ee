//! [`Load`]: a closed loop of transfers and reads of whole banks, with an audit at its end.
//!
//! Every transfer is retried with its token until it commits. So the final state of every account is known exactly.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use forebay_core::routing::pause_nanos;
use hdrhistogram::Histogram;
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::task::JoinSet;

use super::books::{self, Books};
use super::teller::{Setback, Teller};

/// How long one operation is retried: well within the life of its token.
const PATIENCE: Duration = Duration::from_secs(180);
/// The first and the longest pause before a retry.
const PAUSE_NANOS: (u64, u64) = (1_000_000, 200_000_000);

/// What the clients do.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shape {
    pub(crate) banks: u32,
    /// The share of operations that read a bank.
    pub(crate) reads_percent: u32,
    /// Of each client, between its operations.
    pub(crate) think_time: Duration,
}

/// The counts of one kind of operation.
#[derive(Clone, Debug)]
pub(super) struct Counts {
    /// Of each operation that has succeeded, with its retries.
    pub(super) latency_micros: Histogram<u64>,
    pub(super) conflicts: u64,
    /// Other tries that have failed.
    pub(super) errors: u64,
}

impl Default for Counts {
    fn default() -> Counts {
        let latency_micros = Histogram::new(3).expect("three digits are valid");
        Counts { latency_micros, conflicts: 0, errors: 0 }
    }
}

/// What the clients have seen.
#[derive(Clone, Debug, Default)]
pub(crate) struct Record {
    pub(super) transfers: Counts,
    pub(super) reads: Counts,
    /// Transfers whose retry found that an earlier try had committed.
    pub(super) replays: u64,
    /// Until the last client stopped.
    pub(super) elapsed: Duration,
    /// The opening accounts, plus all acknowledged transfers.
    expected: Books,
    failure: Option<String>,
}

impl Record {
    pub(crate) fn summary(&self) -> String {
        let Record { transfers, reads, replays, .. } = self;
        format!(
            "{} transfers ({replays} confirmed by a retry), {} reads of a bank",
            transfers.latency_micros.len(),
            reads.latency_micros.len()
        )
    }
}

#[derive(Debug)]
struct Shared {
    shape: Shape,
    stops: AtomicBool,
    record: Mutex<Record>,
}

/// The running clients of a transfer workload. Dropping it aborts the clients.
#[derive(Debug)]
pub(crate) struct Load {
    shared: Arc<Shared>,
    clients: JoinSet<Teller>,
    began: Instant,
}

impl Load {
    /// Reads the opening accounts, and starts a client for each teller. Nothing else may write to the banks.
    pub(crate) async fn start(mut tellers: Vec<Teller>, shape: Shape) -> Result<Load, String> {
        let expected = read_all(&mut tellers[0], shape.banks).await?;
        let record = Mutex::new(Record { expected, ..Record::default() });
        let shared = Arc::new(Shared { shape, stops: false.into(), record });
        let clients = tellers.into_iter().map(|teller| Arc::clone(&shared).run(teller)).collect();
        Ok(Load { shared, clients, began: Instant::now() })
    }

    pub(super) fn summary(&self) -> String {
        self.shared.record().summary()
    }

    pub(super) fn has_failed(&self) -> bool {
        self.shared.record().failure.is_some()
    }

    /// Starts no more operations.
    pub(crate) fn stop(&self) {
        self.shared.stops.store(true, Relaxed);
    }

    /// Completes the operations in progress, and compares every account with the acknowledged transfers.
    pub(crate) async fn audit(self) -> Result<Record, String> {
        self.stop();
        let mut tellers = self.clients.join_all().await;
        let mut record = std::mem::take(&mut *self.shared.record());
        record.elapsed = self.began.elapsed();
        record.failure.take().map_or(Ok(()), Err)?;
        let stored = read_all(&mut tellers[0], self.shared.shape.banks).await?;
        record.expected.check_equals(&stored)?;
        Ok(record)
    }
}

impl Shared {
    fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn run(self: Arc<Self>, mut teller: Teller) -> Teller {
        let mut rng = SmallRng::from_os_rng();
        while !self.stops.load(Relaxed) {
            if let Err(failure) = self.perform(&mut teller, &mut rng).await {
                self.record().failure.get_or_insert(failure);
                self.stops.store(true, Relaxed);
            }
            if !self.shape.think_time.is_zero() {
                tokio::time::sleep(self.shape.think_time).await;
            }
        }
        teller
    }

    async fn perform(&self, teller: &mut Teller, rng: &mut SmallRng) -> Result<(), String> {
        let (bank, mut retries) = (rng.random_range(0..self.shape.banks), Retries::begin());
        if rng.random_ratio(self.shape.reads_percent, 100) {
            read_bank(teller, bank, &mut retries, &mut Books::default()).await?;
            retries.count(&mut self.record().reads);
            return Ok(());
        }
        let (transfer, token) = (books::draw(bank, rng), format!("{:032x}", rng.random::<u128>()));
        let is_replay = loop {
            match teller.transfer(&transfer, &token).await {
                Ok(is_replay) => break is_replay,
                Err(setback) => retries.pause(setback).await?,
            }
        };
        let mut record = self.record();
        record.expected.add(transfer);
        record.replays += u64::from(is_replay);
        retries.count(&mut record.transfers);
        Ok(())
    }
}

async fn read_all(teller: &mut Teller, banks: u32) -> Result<Books, String> {
    let mut all = Books::default();
    for bank in 0..banks {
        read_bank(teller, bank, &mut Retries::begin(), &mut all).await?;
    }
    Ok(all)
}

/// Reads a bank, checks its sum, and adds its accounts to `all`.
async fn read_bank(
    teller: &mut Teller,
    bank: u32,
    retries: &mut Retries,
    all: &mut Books,
) -> Result<(), String> {
    let ids = books::ids(bank);
    let accounts = loop {
        match teller.read(&ids).await {
            Ok(accounts) => break accounts,
            Err(setback) => retries.pause(setback).await?,
        }
    };
    let mut read = Books::default();
    read.add(ids.iter().cloned().zip(accounts.iter().copied()));
    read.check_sums().map_err(|fault| format!("in a transactional read, {fault}: {accounts:?}"))?;
    all.add(ids.into_iter().zip(accounts));
    Ok(())
}

/// The failed tries of one operation.
struct Retries {
    began: Instant,
    conflicts: u32,
    errors: u32,
}

impl Retries {
    fn begin() -> Retries {
        Retries { began: Instant::now(), conflicts: 0, errors: 0 }
    }

    /// Waits before the next try, unless there must be none.
    async fn pause(&mut self, setback: Setback) -> Result<(), String> {
        let (count, words) = match setback {
            Setback::Conflict => (&mut self.conflicts, "a conflict".to_owned()),
            Setback::Transient(words) => (&mut self.errors, words),
            Setback::Fatal(words) => return Err(words),
        };
        *count += 1;
        if self.began.elapsed() > PATIENCE {
            return Err(format!(
                "an operation failed for {PATIENCE:?}; the last error was: {words}"
            ));
        }
        let (failures, random) = (self.conflicts + self.errors, SmallRng::from_os_rng().random());
        let nanos = pause_nanos(PAUSE_NANOS.0, PAUSE_NANOS.1, failures, random);
        tokio::time::sleep(Duration::from_nanos(nanos)).await;
        Ok(())
    }

    fn count(self, counts: &mut Counts) {
        let micros = self.began.elapsed().as_micros() as u64;
        counts.latency_micros.record(micros).expect("the histogram grows");
        counts.conflicts += u64::from(self.conflicts);
        counts.errors += u64::from(self.errors);
    }
}
