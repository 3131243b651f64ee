//! A trigger's health, status and metrics, for the operator port.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use forebay_net::operator::status::Health;
use forebay_net::operator::{Family, Labelled, RoleSource};
use forebay_server::console;
use serde_json::{Value, json};

/// A handler that is down fails for every shard.
const NOTE_INTERVAL: Duration = Duration::from_secs(10);

/// How far the delivery of one shard is behind.
#[derive(Debug)]
pub(super) struct Reached {
    /// The lag at the instant `at`. It grows from then on, because the shard's task may be waiting.
    pub(super) lag_seconds: u64,
    pub(super) at: Instant,
    pub(super) stuck_lanes: u64,
}

#[derive(Debug, Default)]
pub(super) struct Stats {
    pub(super) leased_until: Option<Instant>,
    /// For each held shard.
    pub(super) reached: BTreeMap<String, Reached>,
    pub(super) unclaimed: u64,
    pub(super) filtered: u64,
    pub(super) failed: u64,
    pub(super) gaps: u64,
    delivered: u64,
    invocations: u64,
    errors: u64,
    noted_at: Option<Instant>,
}

#[derive(Debug)]
pub(super) struct Report {
    labels: Vec<(&'static str, String)>,
    started: Instant,
    stats: Mutex<Stats>,
}

impl Report {
    pub(super) fn new(table: &str, name: &str) -> Report {
        let labels = vec![("table", table.to_owned()), ("trigger", name.to_owned())];
        Report { labels, started: Instant::now(), stats: Mutex::default() }
    }

    pub(super) fn stats(&self) -> MutexGuard<'_, Stats> {
        self.stats.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn invoked(&self, delivered: usize, problem: Option<&str>) {
        let mut stats = self.stats();
        stats.invocations += 1;
        stats.delivered += delivered as u64;
        stats.errors += u64::from(problem.is_some());
        if let Some(problem) =
            problem.filter(|_| stats.noted_at.is_none_or(|at| at.elapsed() >= NOTE_INTERVAL))
        {
            stats.noted_at = Some(Instant::now());
            drop(stats);
            console::note(&format!("the handler failed: {problem}"));
        }
    }
}

impl RoleSource for Report {
    fn role(&self) -> &'static str {
        "trigger"
    }

    fn health(&self) -> Health {
        let ready = self.stats().leased_until > Some(Instant::now());
        let reason = (!ready).then(|| "it has not renewed its lease in the state table".to_owned());
        Health {
            ready,
            state: if ready { "running" } else { "waiting" }.to_owned(),
            reason,
            at_risk: None,
        }
    }

    fn status(&self) -> Value {
        let mut status = json!({
            "role": self.role(),
            "version": env!("CARGO_PKG_VERSION"),
            "uptime_seconds": self.started.elapsed().as_secs_f64(),
            "health": self.health(),
        });
        self.labels.iter().for_each(|(name, value)| status[name] = json!(value));
        self.metrics().iter().for_each(|it| status[it.name] = json!(it.values[0].value));
        status
    }

    fn metrics(&self) -> Vec<Family> {
        let stats = self.stats();
        let lag = stats.reached.values().map(|it| it.lag_seconds + it.at.elapsed().as_secs()).max();
        let families = [
            (
                "lag_seconds",
                "The age of the oldest undelivered record in its shards",
                false,
                lag.unwrap_or(0),
            ),
            (
                "held_shards",
                "Stream shards that this process holds",
                false,
                stats.reached.len() as u64,
            ),
            (
                "unclaimed_shards",
                "Readable stream shards that no process holds",
                false,
                stats.unclaimed,
            ),
            (
                "stuck_lanes",
                "Lanes whose oldest record keeps failing, and holds up the later ones",
                false,
                stats.reached.values().map(|it| it.stuck_lanes).sum(),
            ),
            ("invocations", "Events that were posted", true, stats.invocations),
            ("errors", "Invocations that failed entirely or in part", true, stats.errors),
            ("delivered_records", "Records that the handler has accepted", true, stats.delivered),
            (
                "filtered_records",
                "Records that --filter or --latest has left out",
                true,
                stats.filtered,
            ),
            ("failed_records", "Records that went to the failure table", true, stats.failed),
            ("gaps", "Places where the stream may lack changes", true, stats.gaps),
        ];
        let values = |value| vec![Labelled { labels: self.labels.clone(), value }];
        families
            .map(|(name, help, is_counter, value)| Family {
                name,
                help,
                is_counter,
                values: values(value),
            })
            .into()
    }
}
