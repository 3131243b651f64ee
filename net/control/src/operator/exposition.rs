//! Encodes the shards' metrics in the OpenMetrics text format, with the `prometheus-client` crate.
//!
//! The metrics are not registered individually. Instead, one collector visits all shards at scrape time and reads their
//! atomics. Every metric name starts with `forebay_` and ends in its unit, and a counter's name also gets the suffix
//! `_total`. A value that belongs to one shard carries the label `shard`.

use std::collections::BTreeMap;
use std::fmt::Error;
use std::sync::{Arc, OnceLock};

use forebay_wire::availability::TableCounts;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

use super::pages::{Family, Labelled, RoleSource};
use super::server::ControlCounters;
use crate::link::{hello_refusal_names, link_refusal_names};
use crate::metrics::{Counter, LatencySum, ShardMetrics, ShardPhase, TableUsage};
use crate::tls::{NodeTls, TlsRefusal};

/// The content type of `/metrics`.
pub(super) const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Encodes all metrics of a process.
pub(super) fn encode(
    shards: Vec<Arc<ShardMetrics>>,
    tls: Option<Arc<NodeTls>>,
    roles: Vec<Arc<dyn RoleSource>>,
    control: &Arc<ControlCounters>,
) -> Result<String, Error> {
    let tls = tls.into_iter().chain(roles.iter().filter_map(|role| role.tls())).collect();
    let scrape = Scrape { shards, tls, roles, control: Arc::clone(control) };
    let mut registry = Registry::with_prefix("forebay");
    registry.register_collector(Box::new(scrape));
    let mut text = String::with_capacity(64 * 1024);
    prometheus_client::encoding::text::encode(&mut text, &registry)?;
    Ok(text)
}

#[derive(Debug)]
struct Scrape {
    shards: Vec<Arc<ShardMetrics>>,
    /// The TLS state of the node, and of each router, MemDS server or GAC server in the process. Their counters are
    /// added up.
    tls: Vec<Arc<NodeTls>>,
    roles: Vec<Arc<dyn RoleSource>>,
    control: Arc<ControlCounters>,
}

impl Collector for Scrape {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        if !self.shards.is_empty() {
            self.encode_phases(&mut encoder)?;
            self.encode_samples(&mut encoder)?;
            self.encode_labelled(&mut encoder)?;
            self.encode_latencies(&mut encoder)?;
            let tables = TableCounts::sum(self.shards.iter().map(|metrics| &metrics.tables));
            encode_families("shard", &[Family::of_tables(&tables)], &mut encoder)?;
            let usage = TableUsage::sum(self.shards.iter().map(|metrics| &metrics.usage));
            encode_families("shard", &Family::of_usage(&usage), &mut encoder)?;
        }
        for role in &self.roles {
            encode_families(role.role(), &role.metrics(), &mut encoder)?;
            encode_api_latencies(&**role, &mut encoder)?;
        }
        self.encode_tls(&mut encoder)?;
        encode_control(&self.control, &mut encoder)
    }
}

fn encode_families(
    role: &str,
    families: &[Family],
    encoder: &mut DescriptorEncoder<'_>,
) -> Result<(), Error> {
    for Family { name, help, is_counter, values } in families {
        let kind = if *is_counter { MetricType::Counter } else { MetricType::Gauge };
        let name = format!("{role}_{name}");
        let mut family = encoder.encode_descriptor(&name, help, None, kind)?;
        for Labelled { labels, value } in values {
            let mut metric = family.encode_family(labels)?;
            if *is_counter {
                metric.encode_counter::<NoLabelSet, u64, f64>(value, None)?;
            } else {
                metric.encode_gauge(value)?;
            }
        }
    }
    Ok(())
}

impl Scrape {
    fn encode_phases(&self, encoder: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
        let help = "Whether the shard serves requests";
        let mut family =
            encoder.encode_descriptor("shard_serving", help, None, MetricType::Gauge)?;
        for metrics in &self.shards {
            let serving = u64::from(metrics.phase() == ShardPhase::Serving);
            family.encode_family(&[shard_label(metrics)])?.encode_gauge(&serving)?;
        }
        Ok(())
    }

    fn encode_samples(&self, encoder: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
        let samples: Vec<_> = self.shards.iter().map(|metrics| metrics.samples()).collect();
        let Some(first) = samples.first() else { return Ok(()) };
        for (index, sample) in first.iter().enumerate() {
            let name = format!("shard_{}", sample.name);
            let kind = if sample.is_counter { MetricType::Counter } else { MetricType::Gauge };
            // The encoder appends a full stop to the help text, so remove the text's own.
            let help = sample.help.trim_end_matches('.');
            let mut family = encoder.encode_descriptor(&name, help, None, kind)?;
            for (metrics, samples) in self.shards.iter().zip(&samples) {
                let labels = [shard_label(metrics)];
                let mut metric = family.encode_family(&labels)?;
                if sample.is_counter {
                    metric.encode_counter::<NoLabelSet, u64, f64>(&samples[index].value, None)?;
                } else {
                    metric.encode_gauge(&samples[index].value)?;
                }
            }
        }
        Ok(())
    }

    fn encode_tls(&self, encoder: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
        if self.tls.is_empty() {
            return Ok(());
        }
        let help = "Successful TLS handshakes";
        let handshakes: u64 = self.tls.iter().map(|tls| tls.refusals().handshakes()).sum();
        encoder
            .encode_descriptor("tls_handshakes", help, None, MetricType::Counter)?
            .encode_counter::<NoLabelSet, u64, f64>(&handshakes, None)?;
        let help = "When the node's certificate expires, in seconds since 1970";
        if let Some(ends_at) = self.tls.iter().filter_map(|tls| tls.ends_at()).min() {
            encoder
                .encode_descriptor(
                    "tls_certificate_ends_unix_seconds",
                    help,
                    None,
                    MetricType::Gauge,
                )?
                .encode_gauge(&ends_at)?;
        }
        let help = "When the first of the trusted CAs expires, in seconds since 1970";
        if let Some(ends_at) = self.tls.iter().filter_map(|tls| tls.authority_ends_at()).min() {
            encoder
                .encode_descriptor(
                    "tls_authority_ends_unix_seconds",
                    help,
                    None,
                    MetricType::Gauge,
                )?
                .encode_gauge(&ends_at)?;
        }
        let help = "When the certificate of a client, operator or region that has connected expires, in seconds since 1970";
        let mut family = encoder.encode_descriptor(
            "tls_client_certificate_ends_unix_seconds",
            help,
            None,
            MetricType::Gauge,
        )?;
        for (name, ends_at) in
            BTreeMap::from_iter(self.tls.iter().flat_map(|tls| tls.clients_end_at()))
        {
            family.encode_family(&[("name", name.as_str())])?.encode_gauge(&ends_at)?;
        }
        let help = "Seconds since a client certificate with all rights and no grant last used this node, for up to a day";
        let name = "tls_unrestricted_certificate_idle_seconds";
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        let mut uses = Vec::from_iter(self.shards.iter().flat_map(|it| it.unrestricted()));
        uses.sort();
        uses.dedup_by(|later, first| later.0 == first.0);
        for (name, idle_seconds) in uses {
            family.encode_family(&[("name", name.as_str())])?.encode_gauge(&idle_seconds)?;
        }
        let help = "TLS connections that were rejected or broke";
        let mut family =
            encoder.encode_descriptor("tls_refusals", help, None, MetricType::Counter)?;
        for reason in TlsRefusal::ALL {
            let count: u64 = self.tls.iter().map(|tls| tls.refusals().get(*reason)).sum();
            family
                .encode_family(&[("reason", reason.name())])?
                .encode_counter::<NoLabelSet, u64, f64>(&count, None)?;
        }
        Ok(())
    }

    fn encode_labelled(&self, encoder: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
        type Row<'a> = (&'a [&'static str], &'a [Counter]);
        type Select = for<'a> fn(&'a ShardMetrics) -> Row<'a>;
        let families: [(&str, &str, &str, Select); 4] = [
            ("shard_requests", "Requests received", "kind", |m| (m.names().requests, &m.requests)),
            ("shard_replies", "Responses sent", "code", |m| (m.names().replies, &m.replies)),
            ("shard_frames_refused", "Invalid client frames that were rejected", "reason", |m| {
                (m.names().refusals, &m.refusals)
            }),
            (
                "shard_overload_refusals",
                "Writes refused because of overload, by the resource that limited them",
                "bottleneck",
                |m| (&forebay_core::overload::Bottleneck::NAMES, &m.bottlenecks),
            ),
        ];
        for (name, help, label, select) in families {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            for metrics in &self.shards {
                let (names, counters) = select(metrics);
                for (value, counter) in names.iter().zip(counters) {
                    let labels = [shard_label(metrics), (label, (*value).to_owned())];
                    let mut metric = family.encode_family(&labels)?;
                    metric.encode_counter::<NoLabelSet, u64, f64>(&counter.get(), None)?;
                }
            }
        }
        let help = "Handshakes, frames and messages that the peer port rejected";
        let name = "shard_link_refusals";
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
        for metrics in &self.shards {
            for (reason, counter) in link_refusal_names().zip(&metrics.link_refusals) {
                let labels = [shard_label(metrics), ("reason", reason.to_owned())];
                let mut metric = family.encode_family(&labels)?;
                metric.encode_counter::<NoLabelSet, u64, f64>(&counter.get(), None)?;
            }
        }
        let help = "Handshakes of this shard that its peers rejected";
        let name = "shard_link_refused_by_peers";
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
        for metrics in &self.shards {
            for (reason, counter) in hello_refusal_names().zip(&metrics.refused_by_peers) {
                let labels = [shard_label(metrics), ("reason", reason.to_owned())];
                let mut metric = family.encode_family(&labels)?;
                metric.encode_counter::<NoLabelSet, u64, f64>(&counter.get(), None)?;
            }
        }
        Ok(())
    }

    fn encode_latencies(&self, encoder: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
        let name = "shard_request_duration_seconds";
        let help = "Time from a request's arrival until its response is queued for sending";
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
        for metrics in &self.shards {
            for (kind, latency) in metrics.names().requests.iter().zip(&metrics.latency) {
                let labels = [shard_label(metrics), ("kind", (*kind).to_owned())];
                let mut sum = LatencySum::default();
                sum.add(latency);
                encode_histogram(&mut family, &labels, &sum)?;
            }
        }
        let name = "shard_stage_duration_seconds";
        let help = "Time that requests for items have waited in each stage, and that WAL writes have taken";
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
        for metrics in &self.shards {
            for (stage, sum) in LatencySum::by_label(metrics.timings.labelled()) {
                let labels = [shard_label(metrics), ("stage", stage.to_owned())];
                encode_histogram(&mut family, &labels, &sum)?;
            }
        }
        Ok(())
    }
}

fn encode_api_latencies(
    role: &dyn RoleSource,
    encoder: &mut DescriptorEncoder<'_>,
) -> Result<(), Error> {
    let latencies = role.api_latencies();
    if latencies.is_empty() {
        return Ok(());
    }
    let name = "router_dynamodb_duration_seconds";
    let help =
        "Time from reading a complete request of the DynamoDB API until its response is ready";
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
    LatencySum::by_label(latencies.iter().map(|(name, it)| (*name, &**it))).iter().try_for_each(
        |(operation, sum)| encode_histogram(&mut family, &[("operation", *operation)], sum),
    )
}

/// Encodes a histogram, unless it is empty.
fn encode_histogram(
    family: &mut MetricEncoder<'_>,
    labels: &impl EncodeLabelSet,
    sum: &LatencySum,
) -> Result<(), Error> {
    let (count, seconds) = (sum.counts().iter().sum(), sum.sum_nanos as f64 / 1e9);
    if count == 0 {
        return Ok(());
    }
    family.encode_family(labels)?.encode_histogram::<NoLabelSet>(seconds, count, &sum.buckets, None)
}

fn encode_control(
    control: &ControlCounters,
    encoder: &mut DescriptorEncoder<'_>,
) -> Result<(), Error> {
    let plain: [(&str, &str, u64); 4] = [
        ("control_requests", "Operator requests", control.requests()),
        ("control_panics", "Panics caught in operator requests", control.panics()),
        ("control_timeouts", "Operator requests that timed out", control.timeouts()),
        ("control_refused", "Connections over the limit", control.refused()),
    ];
    for (name, help, value) in plain {
        encoder
            .encode_descriptor(name, help, None, MetricType::Counter)?
            .encode_counter::<NoLabelSet, u64, f64>(&value, None)?;
    }
    let commit = COMMIT.get().copied().unwrap_or("unknown");
    let version = [("version", env!("CARGO_PKG_VERSION")), ("commit", commit)];
    encoder
        .encode_descriptor("build", "The program", None, MetricType::Info)?
        .encode_info(&assert_labels(version))
}

static COMMIT: OnceLock<&str> = OnceLock::new();

/// Sets the git commit that the metric `forebay_build_info` reports. The binary passes the commit in at run time, so
/// that a new commit does not force this library to be recompiled.
pub fn set_commit(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

/// The version of this binary, with its commit if that is known.
#[must_use]
pub fn release() -> String {
    let version = env!("CARGO_PKG_VERSION");
    COMMIT.get().map_or(version.to_owned(), |commit| format!("{version} ({commit})"))
}

/// Returns its argument. It only pins the type to the trait bound that `encode_info` needs.
fn assert_labels<S: EncodeLabelSet>(labels: S) -> S {
    labels
}

fn shard_label(metrics: &ShardMetrics) -> (&'static str, String) {
    ("shard", metrics.shard().to_string())
}

#[cfg(test)]
mod tests {
    use forebay_core::ids::ShardId;

    use super::*;
    use crate::metrics::MetricNames;

    #[test]
    fn the_text_has_labels_units_cumulative_buckets_and_an_end() {
        let names = MetricNames { requests: &["put"], replies: &["ok"], refusals: &["checksum"] };
        let metrics = Arc::new(ShardMetrics::new(ShardId(1), names));
        metrics.requests[0].add(2);
        metrics.replied(0, 0, 1_500);
        metrics.replied(0, 0, u64::MAX / 4);
        metrics.log_durable_lsn.set(4096);
        let text = encode(vec![metrics], None, Vec::new(), &Arc::default()).unwrap();
        for line in [
            "# TYPE forebay_shard_log_durable_lsn gauge",
            "forebay_shard_log_durable_lsn{shard=\"1\"} 4096",
            "forebay_shard_requests_total{shard=\"1\",kind=\"put\"} 2",
            "forebay_shard_received_bytes_total{shard=\"1\"} 0",
            "forebay_shard_request_duration_seconds_count{shard=\"1\",kind=\"put\"} 2",
            "forebay_shard_request_duration_seconds_bucket{le=\"+Inf\",shard=\"1\",kind=\"put\"} 2",
        ] {
            assert!(text.lines().any(|found| found == line), "no {line} in\n{text}");
        }
        assert!(text.ends_with("# EOF\n"));
        assert!(!text.contains(".."), "a help sentence ends once");
    }
}
