//! A router's health, status and metrics, for its operator port.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use forebay_wire::availability::TableCounts;
use forebay_wire::guard::SharedGuard;
use serde_json::json;

use super::drain::Drain;
use super::{DynamoDbEndpoint, RouterMetrics};
use crate::metrics::{ApiLatency, Counter};
use crate::operator::status::Health;
use crate::operator::{Family, Labelled, RoleSource};
use crate::role::AddressList;
use crate::role::{Role, ServerInfo};
use crate::tls::{Https, NodeTls, TlsError};
use forebay_control::metrics::METRIC_NAMES;

/// Older access keys are reported: an election takes far less.
const KEYS_STALE_SECONDS: u64 = 10;

/// A router's health, status and metrics.
#[derive(Debug)]
pub struct RouterRole {
    pub(super) info: ServerInfo,
    pub(super) memds: Arc<AddressList>,
    pub(super) dynamodb: Option<DynamoDbEndpoint>,
    pub(super) https: Option<Arc<Https>>,
    pub(super) drain: Arc<Drain>,
    pub(super) paths: Arc<super::paths::Findings>,
    pub(super) zone: Option<u16>,
    pub(super) guard: SharedGuard,
    pub(super) threads: Vec<Arc<RouterMetrics>>,
}

impl RouterRole {
    fn lacks_current_keys(&self) -> bool {
        self.threads.iter().any(|thread| thread.access_keys_age_seconds.get() >= KEYS_STALE_SECONDS)
    }

    fn labelled(
        &self,
        label: &'static str,
        names: &[&str],
        counters: impl Fn(&RouterMetrics) -> &[Counter],
    ) -> Vec<Labelled> {
        let of_thread = |(thread, number): (&Arc<RouterMetrics>, usize)| {
            let values = names.iter().zip(counters(thread));
            let value = |(name, counter): (&&str, &Counter)| Labelled {
                labels: vec![("thread", number.to_string()), (label, (*name).to_owned())],
                value: counter.get(),
            };
            values.map(value).collect::<Vec<_>>()
        };
        self.threads.iter().zip(0..).flat_map(of_thread).collect()
    }
}

impl Role for RouterRole {
    /// Every thread has reached a complete MemDS server at least once.
    fn is_ready(&self) -> bool {
        self.threads.iter().all(|thread| thread.has_been_ready.get() > 0)
    }

    fn reload_certificates(&self) -> Option<Result<(), TlsError>> {
        let https = self.https.as_ref().map(|https| https.reload());
        self.info.tls.as_ref().map(|tls| tls.reload()).into_iter().chain(https).reduce(Result::and)
    }

    fn dynamodb_endpoint(&self) -> Option<DynamoDbEndpoint> {
        self.dynamodb
    }

    fn drain(&self) -> Duration {
        // Native clients need none: they are told to send their requests elsewhere.
        self.dynamodb.map_or(Duration::ZERO, |_| self.drain.begin(crate::ring::now()))
    }
}

impl RoleSource for RouterRole {
    fn role(&self) -> &'static str {
        "router"
    }

    fn health(&self) -> Health {
        let is_ready = self.is_ready();
        let complete = self.threads.iter().map(|thread| thread.memds_complete.get()).min();
        let (ready, state, reason) = match (is_ready, complete) {
            _ if self.drain.has_begun() => (false, "stopping", Some("the router is stopping")),
            (false, _) => (false, "waiting", Some("no MemDS server is complete yet")),
            _ if self.threads.iter().any(|thread| thread.cut_off.get() > 0) => {
                let reason = "the router refuses applications, because it reaches neither the system group's \
                              leader nor most nodes";
                (true, "cut off", Some(reason))
            }
            _ if self.paths.are_broken() => {
                let reason = "the router loses large packets to or from most other nodes, and fails `GET /`: check \
                              the MTU of its network";
                (true, "serving", Some(reason))
            }
            (true, Some(0)) => {
                let reason = "no complete MemDS server is connected: only keys with a cached route are served";
                (true, "serving", Some(reason))
            }
            (true, _) if self.lacks_current_keys() => {
                let reason = "the access keys are missing or stale, because the system group does not confirm \
                              them: new keys are rejected, and revoked ones may still work";
                (true, "serving", Some(reason))
            }
            (true, Some(1)) if self.threads.iter().any(|thread| thread.memds_wanted.get() > 1) => {
                let reason = "only one complete MemDS server is connected: requests for a table that does \
                              not exist get Overloaded instead of UnknownTable";
                (true, "serving", Some(reason))
            }
            (true, _) => (true, "serving", None),
        };
        let foreign = |at| Some(format!("; {at} {}", self.guard.with(|it| it.mismatch_at(at))?));
        let foreign = String::from_iter(self.memds.get().into_iter().filter_map(foreign));
        let reason = reason.map(|reason| format!("{reason}{foreign}"));
        Health { ready, state: state.to_owned(), reason, at_risk: None }
    }

    fn status(&self) -> serde_json::Value {
        let thread = |(thread, addr): (&Arc<RouterMetrics>, &SocketAddr)| {
            let mut values = json!({ "native": addr.to_string() });
            for sample in thread.samples() {
                values[sample.name] = sample.value.into();
            }
            values
        };
        json!({
            "role": self.role(),
            "version": env!("CARGO_PKG_VERSION"),
            "uptime_seconds": self.info.started.elapsed().as_secs_f64(),
            "health": self.health(),
            "zone": self.zone,
            "cluster_id": self.guard.current().id(),
            "dynamodb": self.dynamodb.map(|endpoint| endpoint.to_string()),
            "memds": self.memds.get().iter().map(SocketAddr::to_string).collect::<Vec<_>>(),
            "threads": self.threads.iter().zip(&self.info.addrs).map(thread).collect::<Vec<_>>(),
        })
    }

    fn tls(&self) -> Option<Arc<NodeTls>> {
        self.info.tls.clone()
    }

    fn certificate_ends_at(&self) -> Option<u64> {
        let https = self.https.as_ref().and_then(|https| https.ends_at());
        self.info.tls.iter().filter_map(|tls| tls.ends_at()).chain(https).min()
    }

    fn metrics(&self) -> Vec<Family> {
        let samples: Vec<_> = self.threads.iter().map(|thread| thread.samples()).collect();
        let mut families: Vec<Family> = Vec::new();
        for (index, first) in samples.first().into_iter().flatten().enumerate() {
            let value = |(samples, number): (&Vec<_>, usize)| {
                let sample: &crate::metrics::Sample = &samples[index];
                Labelled { labels: vec![("thread", number.to_string())], value: sample.value }
            };
            let values = samples.iter().zip(0..).map(value).collect();
            let (name, help, is_counter) = (first.name, first.help, first.is_counter);
            families.push(Family { name, help, is_counter, values });
        }
        if let Some(value) = self.https.as_ref().and_then(|https| https.ends_at()) {
            families.push(Family {
                name: "https_certificate_ends_unix_seconds",
                help: "When the certificate of the DynamoDB API expires, in seconds since 1970",
                is_counter: false,
                values: vec![Labelled { labels: Vec::new(), value }],
            });
        }
        families.push(Family {
            name: "requests",
            help: "Requests received",
            is_counter: true,
            values: self.labelled("kind", METRIC_NAMES.requests, |thread| &thread.requests),
        });
        families.push(Family {
            name: "replies",
            help: "Responses sent",
            is_counter: true,
            values: self.labelled("code", METRIC_NAMES.replies, |thread| &thread.replies),
        });
        families.push(Family::of_tables(&self.table_counts()));
        families
    }

    fn api_latencies(&self) -> Vec<ApiLatency> {
        let serving = self.threads.iter().filter(|_| self.dynamodb.is_some());
        serving.flat_map(|thread| thread.api_latencies()).collect()
    }

    fn table_counts(&self) -> TableCounts {
        TableCounts::sum(self.threads.iter().map(|thread| &thread.tables))
    }
}
