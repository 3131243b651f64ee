//! The canary: a client that never stops using the cluster, and reports what it sees.
//!
//! ```text
//!   every 5 s   discovery ──► nodes, endpoints, the canary's table
//!   every 1 s   probes, and the node's own counts ──► journal, alarms
//!   every 10 s  a transaction, an index, a stream ──► journal, alarms
//!   every 30 s  a new connection to each endpoint ──► journal, alarms
//!   every 5 s   news in the journal ──► history, or the spool    history ──► tables' alarms, other canaries' alarms
//! ```
//!
//! The loops do not wait for each other, so probes keep their rate during an outage. Unlike the other services,
//! the canary uses the applications' client and real time, because it measures what applications see.
//!
//! | module | job |
//! |---|---|
//! | `environment`, `survey` | what its process provides |
//! | `discovery`, `leaders` | finds what to probe; keeps a partition of its table led by each shard |
//! | `probe`, `features`, `connections` | the requests, and the checks of their results |
//! | `schedule` | which paths are probed in which second |
//! | `alarms` | raises an alarm when failures last |
//! | `reports`, `state` | what it stores; what it knows at the moment |
//!
//! After a failure, a canary probes every second, and those probes count only for the alarms. Rare failures take longer
//! to notice: the path from one router to one shard has a probe about every three seconds times the number of shards.
//! The index and the stream have one partition, so their probes test only the indexer of the node that leads it. The
//! spool, `canary.json`, holds up to two days of results.

mod alarms;
mod connections;
mod discovery;
mod environment;
mod features;
mod leaders;
mod probe;
mod reports;
mod schedule;
mod state;
mod survey;

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use forebay_client::availability::{Journal, lock, unix_seconds};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

pub use alarms::{add_firing, explain, first_fresh_bucket};
use discovery::Discovery;
pub use environment::{Api, Environment, Problem, Target, Via};
pub use probe::{COUNTER, Fault, KEY, Step, TIMEOUT};
use reports::Reports;
pub use state::CanaryStats;
use state::State;
pub use survey::{Survey, SurveyedNode};

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(5);
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// How long a canary that stops tries to store its last report, before it spools it.
const LAST_REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// What a [`Canary`] starts with.
#[derive(Debug)]
pub struct CanaryOptions {
    /// False: it only reports its node's counts, and shows the alarms of the others.
    pub probes: bool,

    /// Its availability zone.
    pub zone: Option<u16>,
    /// The file for the reports that the cluster cannot store yet.
    pub spool: PathBuf,
}

/// A handle to one canary's probes, reports and alarms.
#[derive(Debug)]
pub struct Canary(Arc<Shared>);

/// What the loops share with each other and with the operator port.
#[derive(Debug)]
struct Shared {
    config: CanaryOptions,
    environment: Arc<dyn Environment>,
    journal: Mutex<Journal>,
    state: Mutex<State>,
}

impl Shared {
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Environment) -> T + Send + 'static,
    ) -> T {
        let environment = Arc::clone(&self.environment);
        let done = tokio::task::spawn_blocking(move || work(&*environment)).await;
        done.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
    }
}

impl Canary {
    /// Reads the spool. It sends nothing until [`Canary::run`] is polled.
    pub fn new(config: CanaryOptions, environment: Arc<dyn Environment>) -> Canary {
        let journal = Mutex::new(Journal::new(config.zone, reports::read_spool(&config.spool)));
        let state = Mutex::new(State::new(config.zone, unix_seconds()));
        Canary(Arc::new(Shared { config, environment, journal, state }))
    }

    /// Runs in a tokio runtime until `stopped` completes, and then stores or spools the last report.
    pub async fn run(&self, stopped: impl Future) {
        // The connections of an earlier run have ended with its runtime.
        lock(&self.0.state).plan = None;
        lock(&self.0.state).history = None;
        run(&self.0, stopped).await;
    }

    /// The statistics now.
    #[must_use]
    pub fn stats(&self) -> CanaryStats {
        self.0.stats()
    }

    /// The reports that the cluster has not stored.
    #[must_use]
    pub fn unsent_reports(&self) -> usize {
        lock(&self.0.journal).unsent().len()
    }
}

async fn run(shared: &Arc<Shared>, stopped: impl Future) {
    let (mut discovery, mut reports) = (Discovery::new(), Reports::default());
    let discover = async {
        loop {
            let is_complete = discovery.refresh(shared).await;
            sleep(if is_complete { DISCOVERY_INTERVAL } else { PROBE_INTERVAL }).await;
        }
    };
    let probe = async {
        let mut ticks = interval(PROBE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut second = 0;
        loop {
            ticks.tick().await;
            second = schedule::next_second(second, unix_seconds());
            probe::start_round(shared, second as usize);
            shared.collect_host_counts(unix_seconds());
            shared.evaluate_alarms(unix_seconds());
        }
    };
    let report = async {
        loop {
            sleep(REPORT_INTERVAL).await;
            if reports.is_due(shared) {
                let is_stored = reports.store(shared).await;
                reports.spool(shared, is_stored).await;
            }
            reports.read(shared).await;
        }
    };
    tokio::select! {
        _ = stopped => {}
        _ = async { tokio::join!(discover, probe, features::run(shared), connections::run(shared), report) } => {}
    }
    shared.collect_host_counts(unix_seconds());
    if !lock(&shared.state).alarms.firing().is_empty() {
        lock(&shared.journal).set_alarms(unix_seconds(), &[]);
    }
    let is_stored = timeout(LAST_REPORT_TIMEOUT, reports.store(shared)).await;
    reports.spool(shared, is_stored.unwrap_or(false)).await;
}
