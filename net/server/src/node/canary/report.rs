//! A canary's health, status and metrics, for the operator port.

use std::time::Instant;

use forebay_net::client::availability::{Alarm, Outcome};
use forebay_net::operator::status::Health;
use forebay_net::operator::{Family, Labelled, RoleSource};
use forebay_services::canary::Canary;
use serde_json::json;

#[derive(Debug)]
pub(super) struct Report {
    pub(super) canary: Canary,
    pub(super) started: Instant,
    pub(super) probes: bool,
    pub(super) zone: Option<u16>,
}

impl RoleSource for Report {
    fn role(&self) -> &'static str {
        "canary"
    }

    /// Alarms are about the cluster, and leave the canary itself healthy.
    fn health(&self) -> Health {
        let state = self.canary.stats();
        let name = match (state.is_ready, self.probes) {
            (false, _) => "waiting",
            (true, true) => "probing",
            (true, false) => "reporting",
        };
        let reason = state.problem;
        Health { ready: state.is_ready, state: name.to_owned(), reason, at_risk: None }
    }

    fn status(&self) -> serde_json::Value {
        let (health, unsent) = (self.health(), self.canary.unsent_reports());
        let state = self.canary.stats();
        json!({
            "role": self.role(),
            "version": env!("CARGO_PKG_VERSION"),
            "uptime_seconds": self.started.elapsed().as_secs_f64(),
            "health": health,
            "zone": self.zone,
            "alarms": state.alarms,
            "probes": state.probes,
            "unsent_reports": unsent,
        })
    }

    fn metrics(&self) -> Vec<Family> {
        if !self.probes {
            return Vec::new();
        }
        let text = |zone: Option<u16>| zone.map_or_else(String::new, |zone| zone.to_string());
        let (state, zone) = (self.canary.stats(), text(self.zone));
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
        let mut alarms: Vec<Labelled> = state.own_alarms.iter().cloned().map(alarm).collect();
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
}
