//! Limits the staleness of the DynamoDB API's eventually consistent reads.
//!
//! ```text
//!   read, "at most 1 s old" ─► the replica in this zone ─ TooStale ─► the leader, or another replica
//!                                                             │ 300 ms later, without a fresh replica
//!                                                             └─► the name on MemDS ─► the read again, without the limit
//! ```
//!
//! **Rule (bounded staleness).** The replica checks the limit against its own bound, so a read in a healthy cluster
//! takes no further round trip. The router remembers a shard that has refused, and sends the next reads elsewhere first.
//! That is only a preference, because the shard may be up to date for other partitions.
//!
//! **Rule (name reuse).** A stale replica may have missed its table's deletion, and another table may have the name by
//! now. So the router looks the name up on MemDS before it drops the limit, and waits for the responses. If a server
//! knows another table by that name, or none, the old table gets no read without the limit. If no server responds, the
//! cached name serves.

use forebay_core::item::ItemRef;
use forebay_core::message::{AnswerState, Kind, Question, RouteAnswer};
use forebay_core::planted::{self, Bug};
use forebay_core::table::TableRecord;
use forebay_core::time::Nanos;

use super::Router;
use super::lookups::{Asked, What};
use super::requests::{Origin, Request, Search};
use super::upstreams::At;

/// The default limit.
pub const STALENESS_MAX_MILLIS: u32 = 1_000;
/// A read looks for a fresh replica for this long after its first refusal. Then any replica serves it.
const SEARCH_NANOS: u64 = 300 * Nanos::PER_MILLI;
/// Reads prefer other shards for this long after a refusal. The next read then tests the shard again.
const AVOIDED_NANOS: u64 = Nanos::PER_SECOND;
/// The longest wait for MemDS servers that stay connected, but do not respond about a name.
const NAME_WAIT_NANOS: u64 = Nanos::PER_SECOND;

/// A read's lookup of its table's name on MemDS.
#[derive(Clone, Copy, Debug)]
pub(super) struct NameCheck {
    pub(super) search: Search,
    /// When the wait ends. It ends early once all servers have responded or disconnected.
    pub(super) until: Nanos,
}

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
        let is_due = request.refused_stale_at.is_some_and(|at| self.now.since(at) >= SEARCH_NANOS)
            && !self.routes.is_denied(request.table, request.caller.asked_at)
            && self.routes.find(request.table, request.key.as_bytes()).is_some();
        let accepts_stale =
            is_due && (self.check_name(slot) || planted::has(Bug::FallBackUnchecked));
        self.requests.at(slot).accepts_stale = accepts_stale;
        Some(millis).filter(|_| !accepts_stale && !planted::has(Bug::ReadAnyReplica))
    }

    /// Looks up the name of the read's table on MemDS, once for each read. Returns whether the wait for that is over.
    fn check_name(&mut self, slot: u32) -> bool {
        let request = self.requests.at(slot);
        if let Some(check) = request.name_check {
            return check.until <= self.now;
        }
        let until = self.now + NAME_WAIT_NANOS;
        request.name_check = Some(NameCheck { search: Search::default(), until });
        let (table, name) = match self.routes.table(request.table) {
            Some(record) => (Question::BY_NAME, record.name.as_str()),
            None => (request.table, ""),
        };
        let (ticket, what) = (request.ticket, What::FallbackName(request.table));
        self.lookups.ask(Asked { slot, ticket, table, what, known: None }, name.as_bytes());
        false
    }

    /// Handles a MemDS server's response about the name of the table `id`.
    pub(super) fn fallback_name_answered(&mut self, id: u64, answer: &RouteAnswer<'_>) {
        let named =
            ItemRef::validate(answer.table).ok().and_then(|it| TableRecord::from_item(it).ok());
        if answer.state == AnswerState::Unknown as u8 || named.is_some_and(|it| it.id.0 != id) {
            self.deny_table(id);
        }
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
