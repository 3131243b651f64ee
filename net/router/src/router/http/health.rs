//! The health check, `GET /`: whether this router reaches a leader, which implies a quorum, and whether its
//! [large packets](super::super::paths) arrive.
//!
//! Any leader's response counts, so a router stays healthy while only some groups are down. The check itself probes
//! the system group, and if that is silent, some cached partitions: items are served without the system group, and a
//! router that its load balancer has dropped gets no other requests.

use forebay_core::message::transact::Step;
use forebay_core::message::{Kind, ListTablesRequest};
use forebay_core::time::Nanos;
use forebay_dynamodb::http::{Framing, Response};

use super::super::Router;
use super::super::batch::payload_of;
use super::super::requests::{Caller, Origin};
use crate::machine::{ConnId, Effects};

/// How long a leader's response counts. An election takes far less.
const REACHED_NANOS: u64 = 5 * Nanos::PER_SECOND;
/// A probe's deadline, and the least time between two rounds. Health checks commonly time out after a second.
pub(in crate::router) const PROBE_NANOS: u64 = 800 * Nanos::PER_MILLI;
/// Partitions are probed after so long without a response.
const SILENCE_NANOS: u64 = 300 * Nanos::PER_MILLI;
const PROBED_PARTITIONS_MAX: usize = 8;

/// The state of a router thread's health check.
#[derive(Debug, Default)]
pub(in crate::router) struct Health {
    /// When a leader last responded.
    reached_at: Option<Nanos>,
    /// The end of the latest round of probes.
    round_ends_at: Nanos,
    /// When the round goes on to partitions, and the connection that began it.
    fallback: Option<(Nanos, ConnId)>,
    /// Each with its deadline, ascending.
    checks: Vec<(Nanos, ConnId, Framing)>,
}

impl Health {
    pub(in crate::router) fn leader_responded(&mut self, now: Nanos) {
        (self.reached_at, self.fallback) = (Some(now), None);
    }

    fn reaches_quorum(&self, now: Nanos) -> bool {
        self.reached_at.is_some_and(|at| now.since(at) < REACHED_NANOS)
    }

    pub(super) fn wake_at(&self) -> Option<Nanos> {
        self.fallback.map(|(at, _)| at).or(self.checks.first().map(|(at, ..)| *at))
    }
}

impl Router {
    pub(super) fn check_health(&mut self, conn: ConnId, framing: Framing) {
        self.http.drain.note_health_check(self.now);
        self.http.update(conn, |connection| connection.await_response());
        if self.now >= self.http.health.round_ends_at {
            self.http.health.round_ends_at = self.now + PROBE_NANOS;
            self.http.health.fallback = Some((self.now + SILENCE_NANOS, conn));
            let request = ListTablesRequest { start_after: "", limit: 1 };
            self.send_probe(conn, Kind::ListTables, &payload_of(&request));
        }
        let health = &mut self.http.health;
        health.checks.push((health.round_ends_at, conn, framing));
    }

    /// Responds to the checks whose result no probe can change any more.
    pub(super) fn answer_health_checks(&mut self, fx: &mut Effects) {
        let now = self.now;
        if let Some((_, conn)) = self.http.health.fallback.take_if(|(at, _)| now >= *at) {
            let random = self.random();
            for address in self.routes.sample(PROBED_PARTITIONS_MAX, random) {
                // This step needs the lease, but reads no item and costs no capacity.
                let request = address.request(Step::Validate { keys: Vec::new(), slot: 0 });
                self.send_probe(conn, Kind::Transact, &payload_of(&request));
            }
        }
        let health = &mut self.http.health;
        let (is_healthy, loses_large) =
            (health.reaches_quorum(now), self.paths.findings.are_broken());
        let due = health.checks.partition_point(|(at, ..)| is_healthy || loses_large || now >= *at);
        let due: Vec<_> = health.checks.drain(..due).collect();
        for (_, conn, framing) in due {
            let response = match is_healthy {
                _ if loses_large => {
                    Response::unavailable("The router loses large packets to or from most nodes")
                }
                true if self.http.options.is_like_local => Response::unsigned(),
                true => Response::healthy(),
                false => Response::unavailable("The router reaches no quorum of nodes"),
            };
            self.respond(conn, response, framing, fx);
        }
    }

    /// Whether a response with this status ends its connection. A load balancer leaves open connections on a server that
    /// fails its checks, so their clients would never get to another. Without a quorum, only failed calls leave: all
    /// routers may be out, and still serve eventually consistent reads.
    #[inline]
    pub(super) fn sends_client_away(&self, status: u16) -> bool {
        self.paths.findings.are_broken()
            || status >= 500
                && !self.http.health.reaches_quorum(self.now)
                && self.http.drain.is_checked(self.now)
    }

    fn send_probe(&mut self, conn: ConnId, kind: Kind, payload: &[u8]) {
        self.submit(Caller { kind, ..self.caller(Origin::Probe, conn, 0) }, payload);
    }
}
