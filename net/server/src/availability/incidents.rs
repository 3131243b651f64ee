//! Joins failures that are close in time into incidents, and names each one's likely cause.

use std::collections::{BTreeMap, BTreeSet};

use forebay_net::client::availability::{
    Alarm, Counts, Outcome, Report, Row, View, is_internal_table,
};
use serde::Serialize;

use super::explain;

/// Failures that are no further apart belong to one incident.
const GAP_SECONDS: u64 = 60;

/// A period with failures.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Incident {
    pub since: u64,
    pub until: u64,
    /// The requests that failed. Several views may have counted the same request.
    pub failed: BTreeMap<View, u64>,
    pub tables: BTreeSet<String>,
    /// The zones of the clients that saw failures.
    pub(crate) zones: BTreeSet<u16>,
    pub(crate) endpoints: BTreeSet<String>,
    pub(crate) nodes_down: BTreeSet<String>,
    pub likely_cause: String,
}

/// A row with failures, or an alarm.
#[derive(Debug)]
struct Evidence {
    between: (u64, u64),
    view: View,
    counts: Counts,
    table: Option<String>,
    zone: Option<u16>,
    endpoint: Option<String>,
    nodes_down: BTreeSet<String>,
    alarm: Option<String>,
}

/// Collects the evidence of a period.
#[derive(Debug, Default)]
pub(super) struct Incidents(Vec<Evidence>);

impl Incidents {
    pub(super) fn add_row(&mut self, report: &Report, row: &Row) {
        let Some(between) = row.failed_between else { return };
        self.0.push(Evidence {
            between,
            view: row.scope.view,
            counts: row.counts.both(),
            table: Some(row.scope.table.clone()).filter(|table| !is_internal_table(table)),
            zone: report.zone.filter(|_| row.scope.view.is_client()),
            endpoint: row.scope.endpoint.clone(),
            nodes_down: report.nodes_down.clone(),
            alarm: None,
        });
    }

    /// An endpoint's alarm is an incident even if every retry succeeded.
    pub(super) fn add_alarm(&mut self, alarm: &Alarm) {
        self.0.push(Evidence {
            between: (alarm.since, alarm.until),
            view: alarm.view,
            counts: Counts::default(),
            table: alarm.table.clone(),
            zone: alarm.zone,
            endpoint: alarm.endpoint.clone(),
            nodes_down: BTreeSet::new(),
            alarm: alarm.endpoint.is_some().then(|| alarm.message.clone()),
        });
    }

    /// Oldest first.
    pub(super) fn finish(mut self) -> Vec<Incident> {
        self.0.sort_by_key(|evidence| evidence.between);
        let (mut incidents, mut first, mut until) = (Vec::new(), 0, 0);
        for (at, evidence) in self.0.iter().enumerate() {
            until = evidence.between.1.max(until);
            let next = self.0.get(at + 1);
            if next.is_none_or(|next| next.between.0.saturating_sub(until) > GAP_SECONDS) {
                incidents.push(join(&self.0[first..=at], until));
                first = at + 1;
            }
        }
        incidents
    }
}

fn join(all: &[Evidence], until: u64) -> Incident {
    let mut counts = BTreeMap::<View, Counts>::new();
    all.iter().for_each(|evidence| *counts.entry(evidence.view).or_default() += evidence.counts);
    counts.retain(|_, counts| counts.failed() > 0);
    let mut incident = Incident {
        since: all[0].between.0,
        until,
        failed: counts.iter().map(|(view, counts)| (*view, counts.failed())).collect(),
        tables: all.iter().filter_map(|evidence| evidence.table.clone()).collect(),
        zones: all.iter().filter_map(|evidence| evidence.zone).collect(),
        endpoints: all.iter().filter_map(|evidence| evidence.endpoint.clone()).collect(),
        nodes_down: all.iter().flat_map(|evidence| evidence.nodes_down.clone()).collect(),
        likely_cause: String::new(),
    };
    let alarm = all.iter().find_map(|evidence| evidence.alarm.clone());
    let mut cause = alarm.unwrap_or_else(|| likely_cause(&incident, &counts));
    if !incident.nodes_down.is_empty() {
        cause += &format!("; down: {}", Vec::from_iter(incident.nodes_down.clone()).join(", "));
    }
    incident.likely_cause = cause;
    incident
}

fn likely_cause(incident: &Incident, counts: &BTreeMap<View, Counts>) -> String {
    let mut all = Counts::default();
    counts.values().for_each(|counts| all += *counts);
    // A timeout is a symptom, so any other failure that is not rare explains more.
    all[Outcome::Timeout] = all[Outcome::Timeout].div_ceil(10);
    let failure = all.main_failure();
    let mut cause = failure.map_or("failures", explain).to_owned();
    if let [endpoint] = Vec::from_iter(&incident.endpoints)[..] {
        cause += &format!(", at {endpoint}");
    }
    if let [zone] = Vec::from_iter(&incident.zones)[..] {
        cause += &format!(", seen from zone {zone}");
    }
    cause
}
