//! What a canary knows at the moment.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use forebay_client::availability::{
    Alarm, HISTORY_TABLE, History, Outcome, RequestCounts, Scope, TableCounts, View,
    is_internal_table, lock,
};

use super::Shared;
use super::alarms::{Alarms, Change};
use super::discovery::Plan;

/// How long a failed first try makes the canary probe everything. An alarm clears within that time.
const WATCH: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct State {
    /// None until the first discovery has succeeded.
    pub(super) plan: Option<Arc<Plan>>,
    pub(super) history: Option<Arc<History>>,
    /// Why the last discovery failed, with the outcome if a client would have failed too.
    pub(super) problem: Option<(String, Option<Outcome>)>,
    pub(super) alarms: Alarms,
    /// The firing alarms of all canaries, as last read from the history.
    pub(super) alarms_of_all: Vec<Alarm>,
    /// The probes since the start, by endpoint.
    pub(super) probes: BTreeMap<String, RequestCounts>,
    /// When the last probe ended, or else the canary started.
    pub(super) probed_at: u64,
    /// When a first try last failed.
    pub(super) failed_at: Option<Instant>,
    /// The journal has something that other canaries or operators wait for: a failure, an alarm, or a user's requests.
    pub(super) has_news: bool,
    /// The nodes whose canaries probe, each with the endpoints that it has probed, by their reports in the history.
    pub(super) probing_nodes: BTreeMap<String, BTreeSet<String>>,
    /// What all applications have reported since the start.
    pub(super) applications: TableCounts,
    /// The totals of the host's shards and of its router that the journal has.
    collected: [TableCounts; 2],
}

impl State {
    pub(super) fn new(zone: Option<u16>, now: u64) -> State {
        State {
            plan: None,
            history: None,
            problem: None,
            alarms: Alarms::new(zone),
            alarms_of_all: Vec::new(),
            probes: BTreeMap::new(),
            probed_at: now,
            failed_at: None,
            has_news: false,
            probing_nodes: BTreeMap::new(),
            applications: TableCounts::default(),
            collected: Default::default(),
        }
    }

    /// Whether a first try has failed lately.
    pub(super) fn is_troubled(&self) -> bool {
        self.failed_at.is_some_and(|at| at.elapsed() < WATCH)
    }

    /// The canary's own alarms, which are current even if the history is unavailable, and then those of the others.
    fn firing(&self) -> Vec<Alarm> {
        let own = self.alarms.firing();
        let is_new = |alarm: &&Alarm| !own.iter().any(|own| own.has_subject_of(alarm));
        own.iter().chain(self.alarms_of_all.iter().filter(is_new)).cloned().collect()
    }
}

/// What the operator port shows of a canary.
#[derive(Debug)]
pub struct CanaryStats {
    /// A discovery has succeeded.
    pub is_ready: bool,
    /// Why the last one failed.
    pub problem: Option<String>,
    /// The alarms that this canary has raised.
    pub own_alarms: Vec<Alarm>,
    /// Those of all canaries.
    pub alarms: Vec<Alarm>,
    /// The probes since the start, by endpoint.
    pub probes: BTreeMap<String, RequestCounts>,
    /// When the last probe ended, or else the canary started.
    pub probed_at: u64,
    /// What all applications have reported since the start.
    pub applications: TableCounts,
}

impl Shared {
    pub(super) fn stats(&self) -> CanaryStats {
        let state = lock(&self.state);
        CanaryStats {
            is_ready: state.plan.is_some(),
            problem: state.problem.as_ref().map(|(message, _)| message.clone()),
            own_alarms: state.alarms.firing(),
            alarms: state.firing(),
            probes: state.probes.clone(),
            probed_at: state.probed_at,
            applications: state.applications.clone(),
        }
    }

    /// Adds what the host's shards and router have counted since the last call to the journal.
    pub(super) fn collect_host_counts(&self, now: u64) {
        let mut state = lock(&self.state);
        let (Some([shards, router]), Some(plan)) =
            (self.environment.host_counts(), state.plan.clone())
        else {
            return;
        };
        let totals = [(View::Shards, shards), (View::Routers, router)];
        for (at, (view, totals)) in totals.into_iter().enumerate() {
            let collected = std::mem::take(&mut state.collected[at]);
            let new = totals.since(&collected);
            for (table, counts) in new.filter(|(table, _)| *table != HISTORY_TABLE) {
                state.has_news |= !is_internal_table(table) || counts.both().failed() > 0;
                let (table, endpoint) = (table.to_owned(), plan.host_names[at].clone());
                lock(&self.journal).add(now, Scope { view, table, endpoint }, counts);
            }
            state.collected[at] = totals;
        }
    }

    pub(super) fn evaluate_alarms(&self, now: u64) {
        let mut state = lock(&self.state);
        let changes = state.alarms.evaluate(now);
        for change in &changes {
            match change {
                Change::Raised(alarm) => tracing::error!("alarm: {}", alarm.message),
                Change::Cleared(alarm) => {
                    tracing::info!("alarm cleared: {}", alarm.message);
                    state.alarms_of_all.retain(|other| !other.has_subject_of(alarm));
                }
            }
        }
        let firing = state.alarms.firing();
        if !firing.is_empty() || !changes.is_empty() {
            state.has_news = true;
            lock(&self.journal).set_alarms(now, &firing);
        }
    }
}
