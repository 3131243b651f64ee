//! What a canary knows at the moment, and how the operator port shows it.

use std::collections::BTreeMap;
use std::sync::Arc;

use forebay_net::client::availability::{
    Alarm, HISTORY_TABLE, History, Outcome, RequestCounts, Scope, TableCounts, View, lock,
};
use forebay_net::control::status::Health;
use forebay_net::control::{Family, Labelled, RoleSource};
use forebay_net::tls::NodeTls;
use serde_json::json;

use super::Shared;
use super::discovery::Plan;
use crate::common::availability::alarms::{Alarms, Change};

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
            applications: TableCounts::default(),
            collected: Default::default(),
        }
    }

    /// The canary's own alarms, which are current even if the history is unavailable, and then those of the others.
    fn firing(&self) -> Vec<Alarm> {
        let own = self.alarms.firing();
        let is_new = |alarm: &&Alarm| !own.iter().any(|own| own.has_subject_of(alarm));
        own.iter().chain(self.alarms_of_all.iter().filter(is_new)).cloned().collect()
    }
}

impl Shared {
    /// Adds what the host's shards and router have counted since the last call to the journal.
    pub(super) fn collect_host_counts(&self, now: u64) {
        let mut state = lock(&self.state);
        let (Some(host), Some(plan)) = (&self.config.host, state.plan.clone()) else { return };
        let shards = TableCounts::sum(host.shards.iter().map(|shard| &shard.tables));
        let router = host.router.as_ref().map(|(_, router)| router.table_counts());
        let totals = [(View::Shards, shards), (View::Routers, router.unwrap_or_default())];
        for (at, (view, totals)) in totals.into_iter().enumerate() {
            let new = totals.since(&state.collected[at]);
            for (table, counts) in new.filter(|(table, _)| *table != HISTORY_TABLE) {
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
            lock(&self.journal).set_alarms(now, &firing);
        }
    }
}

impl RoleSource for Shared {
    fn role(&self) -> &'static str {
        "canary"
    }

    /// Alarms are about the cluster, and leave the canary itself healthy.
    fn health(&self) -> Health {
        let state = lock(&self.state);
        let name = match (&state.plan, self.config.targets.probe) {
            (None, _) => "waiting",
            (Some(_), true) => "probing",
            (Some(_), false) => "reporting",
        };
        let reason = state.problem.as_ref().map(|(message, _)| message.clone());
        Health { ready: state.plan.is_some(), state: name.to_owned(), reason, at_risk: None }
    }

    fn status(&self) -> serde_json::Value {
        let (health, unsent) = (self.health(), lock(&self.journal).unsent().len());
        let state = lock(&self.state);
        json!({
            "role": self.role(),
            "version": env!("CARGO_PKG_VERSION"),
            "uptime_seconds": self.started.elapsed().as_secs_f64(),
            "health": health,
            "zone": self.config.zone,
            "alarms": state.firing(),
            "probes": state.probes,
            "unsent_reports": unsent,
        })
    }

    fn metrics(&self) -> Vec<Family> {
        if !self.config.targets.probe {
            return Vec::new();
        }
        let text = |zone: Option<u16>| zone.map_or_else(String::new, |zone| zone.to_string());
        let (state, zone) = (lock(&self.state), text(self.config.zone));
        let (mut probes, mut retried) = (Vec::new(), Vec::new());
        for (endpoint, counts) in &state.probes {
            probes
                .extend(Labelled::of_requests(&[("zone", &zone), ("endpoint", endpoint)], counts));
            let labels = vec![("zone", zone.clone()), ("endpoint", endpoint.clone())];
            retried.push(Labelled { labels, value: counts.both()[Outcome::Retried] });
        }
        let of_table = |(table, counts)| Labelled::of_requests(&[("table", table)], &counts);
        let applications = state.applications.iter().flat_map(of_table).collect();
        let alarm = |alarm: Alarm| Labelled {
            labels: vec![
                ("view", alarm.view.name().to_owned()),
                ("zone", text(alarm.zone)),
                ("endpoint", alarm.endpoint.unwrap_or_default()),
                ("table", alarm.table.unwrap_or_default()),
            ],
            value: 1,
        };
        let mut alarms: Vec<Labelled> = state.alarms.firing().into_iter().map(alarm).collect();
        if alarms.is_empty() {
            alarms.push(Labelled { labels: Vec::new(), value: 0 });
        }
        let probed = vec![Labelled { labels: vec![("zone", zone)], value: state.probed_at }];
        let family = |name, is_counter, help, values| Family { name, help, is_counter, values };
        vec![
            family("requests", true, "The canary's requests, after their retries", probes),
            family("retried", true, "Requests that succeeded after a failed first try", retried),
            family("application_requests", true, "What all applications report", applications),
            family("alarm", false, "1 for each alarm that this canary has raised", alarms),
            family("probed_unix_seconds", false, "When the last probe ended", probed),
        ]
    }

    fn tls(&self) -> Option<Arc<NodeTls>> {
        None
    }
}
