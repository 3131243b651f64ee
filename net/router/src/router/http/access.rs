//! A router thread's access keys and policies for the DynamoDB API, which it polls from two MemDS servers.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use forebay_core::time::Nanos;
use forebay_dynamodb::auth::Verifier;
use forebay_dynamodb::http::{Request, Response};
use forebay_dynamodb::{Call, Options};

use super::super::Router;
use crate::access_keys::{AccessCache, SIGNALLED_POLL_NANOS, is_settled};
use crate::admin::{AdminAnswer, AdminCommand, KeyCommand};
use crate::frame::Frame;

/// The polling interval while a MemDS server has news, or has no list yet.
const POLL_NANOS: u64 = 250 * Nanos::PER_MILLI;
/// The polling interval until the first list of keys has arrived.
const POLL_NANOS_FIRST: u64 = 50 * Nanos::PER_MILLI;

/// The least time between two reports of the keys that are in use.
const USED_NANOS: u64 = 10 * Nanos::PER_SECOND;

/// The cached access keys, and the state of their polling.
#[derive(Debug)]
pub(in crate::router) struct Access {
    cache: AccessCache,
    verifier: Verifier,
    /// A function that reads the wall clock, in seconds since 1970. It is called for every request, because the
    /// system's time may be changed while the router runs.
    pub(super) unix_seconds: fn() -> u64,
    pub(super) poll_at: Nanos,
    /// `forebay dev` accepts any credentials, and uses only the tables' policies.
    pub(in crate::router) is_dev: bool,
    /// The time of the first poll.
    started_at: Option<Nanos>,
    /// The ids of the keys that the worker thread has verified since the last report.
    pub(super) used: BTreeSet<String>,
    report_used_at: Nanos,
}

impl Access {
    pub(in crate::router) fn new(unix_seconds: fn() -> u64) -> Access {
        let (cache, verifier) = (AccessCache::default(), Verifier::default());
        Access {
            cache,
            verifier,
            unix_seconds,
            poll_at: Nanos(0),
            is_dev: false,
            started_at: None,
            used: BTreeSet::new(),
            report_used_at: Nanos(0),
        }
    }

    pub(in crate::router) fn in_dev(self, is_dev: bool) -> Access {
        Access { is_dev, ..self }
    }

    pub(in crate::router) fn has_keys(&self) -> bool {
        self.cache.revision().is_some()
    }

    /// How long ago the system group's leader last confirmed the keys. None without keys.
    pub(in crate::router) fn age_nanos(&self, now: Nanos) -> Option<u64> {
        self.cache.age_nanos(now)
    }

    /// Verifies a request's signature, and creates the `Call` that executes the request. `Err` holds an HTTP response
    /// to send instead. That is either an error, or the finished response to a request for STS (the AWS Security Token
    /// Service), which needs no `Call`.
    pub(super) fn call(&mut self, request: Request, options: Options) -> Result<Call, Response> {
        if self.is_dev {
            return Call::unverified(request, options, &self.verifier);
        }
        let key = self.verifier.verify(&request, (self.unix_seconds)())?;
        Call::signed(request, options, key)
    }
}

impl Router {
    pub(super) fn poll_keys(&mut self) {
        let now = self.now;
        let Some(access) = self.http.access.as_mut().filter(|it| now >= it.poll_at) else { return };
        access.poll_at = match access.has_keys() {
            false => now + POLL_NANOS_FIRST,
            // The polls then share their packets with the checks of completeness.
            true if self.complete_at >= now + POLL_NANOS => self.complete_at,
            true => now.max(self.complete_at) + SIGNALLED_POLL_NANOS,
        };
        let started_at = *access.started_at.get_or_insert(now);
        let age_nanos = access.cache.age_nanos(now).unwrap_or(now.since(started_at));
        self.context.metrics.access_keys_age_seconds.set(age_nanos / Nanos::PER_SECOND);
        let command = AdminCommand::Keys(access.cache.poll());
        for server in self.lookups.chosen(&self.upstreams) {
            // The poll's correlation id is the time at which the poll is sent. The response repeats that id, which
            // tells the router how old the returned keys are at most.
            self.upstreams.append(server, now, |out| command.append_to(out, now.0));
        }
        self.report_used_keys();
    }

    /// Tells the system group which keys have signed requests, for `forebay admin keys list`.
    fn report_used_keys(&mut self) {
        let now = self.now;
        let Some(access) = self.http.access.as_mut().filter(|it| now >= it.report_used_at) else {
            return;
        };
        let mut used = std::mem::take(&mut access.used);
        used.extend(access.verifier.take_used());
        if !used.is_empty() {
            access.report_used_at = now + USED_NANOS;
            self.report_to_system(&AdminCommand::Keys(KeyCommand::Used(
                used.into_iter().collect(),
            )));
        }
    }

    /// Polls at once: a MemDS server has signalled a change, has just been connected, or was lost, perhaps with a signal.
    pub(in crate::router) fn keys_signalled(&mut self) {
        if let Some(access) = &mut self.http.access {
            access.poll_at = self.now;
        }
    }

    /// Handles a MemDS server's response to a poll for access keys. An error response is ignored, because it only means
    /// that the server has not received the keys yet.
    pub(in crate::router) fn keys_polled(&mut self, frame: &Frame<'_>) {
        let Some(access) = &mut self.http.access else { return };
        let (answer, asked_at) = (AdminAnswer::in_frame(frame), Nanos(frame.correlation));
        if !answer.as_ref().is_some_and(is_settled) {
            access.poll_at = access.poll_at.min(asked_at + POLL_NANOS);
        }
        let Some(answer) = answer else { return };
        let (update, is_paging) = access.cache.update(answer, asked_at, self.now);
        let revision = access.cache.revision().unwrap_or(u64::MAX);
        self.context.metrics.access_revision.store(revision, Ordering::Relaxed);
        if is_paging {
            access.poll_at = self.now;
        }
        if let Some(update) = update {
            access.verifier.apply(&update);
            self.context.metrics.access_keys.set(access.verifier.key_count() as u64);
            if self.http.worker.is_some() {
                self.http.offload(0, move |state| state.verifier.apply(&update), |_, (), _| {});
            }
        }
        self.http.options.accepts_encryption = self
            .http
            .access
            .as_ref()
            .is_some_and(|it| it.is_dev || it.cache.follower.drives_encrypted());
    }
}
