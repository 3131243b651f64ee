//! Periodic warnings of a running server: rejected client requests, rejected peer messages and
//! expiring certificates.
//!
//! Each line names its node, because `dev` runs several.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime};

use forebay_core::calendar::utc;
use forebay_net::client::availability::unix_seconds;
use forebay_net::metrics::ShardsLog;
use forebay_net::node::{Node, log_span};
use forebay_net::operator::outages;

/// The interval between checks.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// What the server has warned about, and when.
#[derive(Debug, Default)]
pub(crate) struct Warnings {
    nodes: HashMap<SocketAddr, NodeWarnings>,
    checked_at: Option<Instant>,
    /// Also logs ignored peer messages that need no action.
    logs_routine: bool,
    /// Of a process without a node, or of the DynamoDB API.
    role_certificate: ExpiryWarning,
}

/// The state for one node, keyed by its client address, which survives a restart.
#[derive(Debug)]
struct NodeWarnings {
    span: tracing::Span,
    outages: outages::Log,
    refused: ShardsLog,
    certificate: ExpiryWarning,
}

#[derive(Debug, Default)]
struct ExpiryWarning {
    logged_at: Option<Instant>,
}

/// How long before its expiry a certificate causes a daily warning.
pub const EXPIRY_WARNING: Duration = Duration::from_secs(30 * 86_400);
const DAY: Duration = Duration::from_secs(86_400);

impl ExpiryWarning {
    fn log_if_due(&mut self, holder: &str, ends_at: Option<u64>, now: Instant) {
        let Some(ends_at) = ends_at else { return };
        let unix = unix_seconds();
        let is_soon = ends_at < unix + EXPIRY_WARNING.as_secs();
        if !is_soon || self.logged_at.is_some_and(|at| now.duration_since(at) < DAY) {
            return;
        }
        self.logged_at = Some(now);
        let (ends, is_over) = (utc(ends_at), ends_at <= unix);
        let then = if is_over { "expired" } else { "expires" };
        tracing::warn!(
            "this {holder}'s certificate {then} {ends}; new connections fail after that time. \
             Renew it with `forebay certs DIR NAME --renew`, install it, and send the {holder} a \
             SIGHUP"
        );
    }
}

impl Warnings {
    pub(crate) fn new(logs_routine: bool) -> Warnings {
        Warnings { logs_routine, ..Warnings::default() }
    }

    /// Logs the lines that are due. It is cheap to call often.
    pub(crate) fn write(&mut self, nodes: &[&Node], role_certificate_ends_at: Option<u64>) {
        let now = Instant::now();
        if self.checked_at.is_some_and(|at| now.duration_since(at) < POLL_INTERVAL) {
            return;
        }
        self.checked_at = Some(now);
        self.role_certificate.log_if_due("server", role_certificate_ends_at, now);
        for node in nodes {
            let Some(native) = node.native_addrs().first().copied() else { continue };
            let state = self.nodes.entry(native).or_insert_with(|| NodeWarnings {
                span: log_span(native),
                outages: outages::Log::default(),
                refused: ShardsLog::default(),
                certificate: ExpiryWarning::default(),
            });
            let _span = state.span.clone().entered();
            state.certificate.log_if_due("node", node.certificate_ends_at(), now);
            let mut current = node.outages();
            current.retain(|it| !it.is_hang());
            for line in state.outages.due(&current, SystemTime::now()) {
                match line {
                    outages::Line::Refuses(words) => tracing::warn!("{words}"),
                    outages::Line::Over(words) => tracing::info!("{words}"),
                }
            }
            for line in state.refused.due(&node.metrics(), now) {
                match line.is_ordinary {
                    true if !self.logs_routine => {}
                    true => tracing::info!(shard = line.shard, "{}", line.words),
                    false => tracing::warn!(shard = line.shard, "{}", line.words),
                }
            }
        }
    }
}
