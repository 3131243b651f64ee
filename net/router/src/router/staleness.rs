//! Limits the staleness of the DynamoDB API's eventually consistent reads.
//!
//! ```text
//!   read, "at most 1 s old" ─► the replica in this zone ─ TooStale ─► the leader, or another replica
//!                                                             │ 300 ms later, without a fresh replica
//!                                                             └─► the read again, without the limit
//! ```
//!
//! **Rule (bounded staleness).** The replica checks the limit against its own bound, so a read in a healthy cluster
//! takes no further round trip. The router remembers a shard that has refused, and sends the next reads elsewhere first.
//! That is only a preference, because the shard may be up to date for other partitions.
//!
//! A stale replica may have missed its table's deletion, and another table may have the name by now. So a refusal
//! makes the router check the table on MemDS, and a table that MemDS does not know gets no read without the limit.

use forebay_core::message::Kind;
use forebay_core::planted::{self, Bug};
use forebay_core::time::Nanos;

use super::Router;
use super::requests::{Origin, Request};
use super::upstreams::At;

/// The default limit.
pub const STALENESS_MAX_MILLIS: u32 = 1_000;
/// A read looks for a fresh replica for this long after its first refusal. Then any replica serves it.
const SEARCH_NANOS: u64 = 300 * Nanos::PER_MILLI;
/// Reads prefer other shards for this long after a refusal. The next read then tests the shard again.
const AVOIDED_NANOS: u64 = Nanos::PER_SECOND;

impl Request {
    /// Whether it is a read of the DynamoDB API that any storage replica may serve.
    pub(super) fn is_eventual_api_read(&self) -> bool {
        self.caller.origin == Origin::Http
            && !self.needs_leader
            && matches!(self.caller.kind, Kind::Get | Kind::Query | Kind::Scan)
    }
}

impl Router {
    /// Sets how old the state of a replica may be that serves an eventually consistent read of the DynamoDB API; 0 allows
    /// any age. Without this call, such reads go to the leader.
    pub fn limit_staleness(&mut self, millis: u32) {
        self.staleness_max_millis = Some(millis);
    }

    /// The limit for the request's next send.
    #[inline]
    pub(super) fn next_staleness_max(&mut self, slot: u32) -> Option<u32> {
        let request = self.requests.at(slot);
        let millis =
            self.staleness_max_millis.filter(|it| *it > 0 && request.is_eventual_api_read())?;
        let is_due = |at| {
            self.now.since(at) >= SEARCH_NANOS
                && !self.routes.is_denied(request.table, request.caller.asked_at)
        };
        request.accepts_stale = request.refused_stale_at.is_some_and(is_due)
            && self.routes.find(request.table, request.key.as_bytes()).is_some();
        Some(millis).filter(|_| !request.accepts_stale && !planted::has(Bug::ReadAnyReplica))
    }

    /// Handles a replica's refusal of such a read.
    pub(super) fn note_stale_replica(&mut self, slot: u32, at: At) {
        self.requests.at(slot).refused_stale_at.get_or_insert(self.now);
        self.upstreams.avoid_for_reads(at, self.now + AVOIDED_NANOS);
        self.context.metrics.stale_replicas_skipped.add(1);
    }

    /// The number of the member to which a read goes first, if any replica may serve it.
    pub(super) fn first_replica(&mut self, slot: u32) -> usize {
        let request = self.requests.at(slot);
        let route = request.route.as_deref().expect("its route is known");
        let is_fresh = |number: &usize| {
            !request.is_eventual_api_read()
                || route.member(*number).is_some_and(|at| !self.upstreams.is_avoided(at, self.now))
        };
        if route.is_near() && is_fresh(&0) {
            return 0;
        }
        self.turn = self.turn.wrapping_add(1);
        let fresh = (0..route.storage_count()).filter(is_fresh);
        let nth = self.turn.checked_rem(fresh.clone().count());
        nth.and_then(|nth| fresh.clone().nth(nth)).unwrap_or(self.turn)
    }
}
