//! A loaded store, and the measurement of one round, which is the same for all stores.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

use serde::Serialize;

use crate::compare::BenchArgs;
use crate::compare::statistics::quotient;
use crate::disturb::pauses::Sleeper;
use crate::error::BenchError;

/// With the same seed, a round would find its items in the cache, and leave the index as it is. The load's is 1.
static NEXT_SEED: AtomicU64 = AtomicU64::new(2);

/// What a store is to do in one round.
#[derive(Clone, Copy, Serialize)]
pub(super) struct Round<'a> {
    #[serde(skip)]
    pub(super) args: &'a BenchArgs,
    pub(super) workload: &'a str,
    /// After the warm-up.
    pub(super) seconds: u64,
    pub(super) connections: u32,
    /// None for a closed loop.
    pub(super) offered_ops_s: Option<u64>,
}

/// One store's round. Costs are per operation.
#[derive(Default, Serialize)]
pub(super) struct Measured {
    pub(super) command: String,
    /// With those of the warm-up, which the costs include too.
    pub(super) operations: u64,
    pub(super) ops_s: f64,
    /// The time after the load until the index was complete, which counts in `ops_s`.
    pub(super) index_wait_s: f64,
    pub(super) p99_us: f64,
    pub(super) get_p50_p99_us: [f64; 2],
    pub(super) put_p50_p99_us: [f64; 2],
    pub(super) errors: f64,
    /// Those that one server completed under the load.
    pub(super) checkpoints: f64,
    /// The share of the time in which the whole machine stood still.
    pub(super) paused_share: f64,
    /// The CPU that the other stores used meanwhile.
    pub(super) idle_stores_cores: f64,
    /// In the order of [`Servers::costs`].
    #[serde(skip)]
    pub(super) costs: Vec<f64>,
}

/// A store's running servers.
pub(super) trait Servers {
    /// Sends the load, and returns the results up to `checkpoints`.
    fn run(&self, round: Round<'_>, seed: u64) -> Result<Measured, BenchError>;

    /// Waits for the background work that the load has caused.
    fn settle(&self) -> Result<(), BenchError>;

    /// Totals: microseconds of CPU, those of routers, bytes read, bytes written, and Forebay's bytes by cause.
    fn costs(&self) -> Result<Vec<f64>, BenchError>;
}

pub(super) struct Store {
    pub(super) name: &'static str,
    /// The numbers of connections among which its best is searched, from the highest down.
    pub(super) connections: Vec<u32>,
    pub(super) servers: Box<dyn Servers>,
}

impl Store {
    /// Measures a round, while the rest of `all` is idle.
    pub(super) fn measure(&self, round: Round<'_>, all: &[Store]) -> Result<Measured, BenchError> {
        let others = || all.iter().filter(|it| it.name != self.name);
        let idle_micros =
            || others().map(|it| Ok(it.servers.costs()?[0])).sum::<Result<f64, BenchError>>();
        let (before, idle_before) = (self.servers.costs()?, idle_micros()?);
        let (began, sleeper) = (Instant::now(), Sleeper::begin());
        let ran = self.servers.run(round, NEXT_SEED.fetch_add(1, Relaxed));
        let paused_nanos: u64 = sleeper.end().spans.iter().map(|(from, to)| to.since(*from)).sum();
        let (mut measured, seconds) = (ran?, began.elapsed().as_secs_f64());
        measured.paused_share = paused_nanos as f64 / 1e9 / seconds;
        measured.idle_stores_cores = (idle_micros()? - idle_before) / 1e6 / seconds;
        if round.workload != "gets" {
            self.servers.settle()?;
        }
        let grown = self.servers.costs()?.into_iter().zip(before).map(|(after, it)| after - it);
        measured.costs = grown.map(|it| quotient(it, measured.operations as f64)).collect();
        eprintln!(
            "  {}, {} connections: {:.0} ops/s, p99 {:.1} ms, {} errors; took {:.0} s",
            self.name,
            round.connections,
            measured.ops_s,
            measured.p99_us / 1e3,
            measured.errors,
            began.elapsed().as_secs_f64()
        );
        Ok(measured)
    }

    /// The number of connections with which a trial reaches the highest rate.
    pub(super) fn best_connections(&self, trial: Round<'_>) -> Result<u32, BenchError> {
        let mut best = (0.0, self.connections[0]);
        // The lowest number is the least likely to win, so it gets the cold cache.
        for &connections in self.connections.iter().rev().filter(|_| self.connections.len() > 1) {
            let ops_s = self.measure(Round { connections, ..trial }, &[])?.ops_s;
            if ops_s > best.0 {
                best = (ops_s, connections);
            }
        }
        Ok(best.1)
    }
}
