//! Serves a Query or a Scan that looks ahead over empty partitions: finds their boundaries, and recognizes its probes.

use forebay_core::message::{AnswerState, Kind, PageBudget, Question, RouteAnswer};
use forebay_core::routing::BoundaryQuery;
use forebay_core::time::Nanos;

use super::Router;
use super::forward::Reply;
use super::lookups::{Asked, What};
use super::requests::{Caller, Stage};

/// The deadline of a probe or a lookup of boundaries. The read may not need that partition, and can do without both.
pub(super) const PATIENCE_NANOS: u64 = 250 * Nanos::PER_MILLI;

impl Caller {
    /// Whether the request has the budget [`PageBudget::PROBE`].
    pub(super) fn is_probe(&self) -> bool {
        self.budget == Some(PageBudget::PROBE)
    }
}

impl Router {
    /// Completes an HTTP call's task with the result of a [`BoundaryQuery`]. MemDS gets the query even if the cache has
    /// the result, so that its load does not depend on the cache.
    pub(super) fn find_boundaries(&mut self, caller: Caller, encoded: &[u8]) {
        let query = BoundaryQuery::parse(encoded).expect("the call has encoded it");
        let range_of =
            |key: &[u8]| Some(self.routes.find(query.table, key)?.record().range.clone());
        let (table, what, mut cached) = (Question::BOUNDARIES, What::CachedBoundaries, Vec::new());
        let mut asked = Asked { slot: u32::MAX, ticket: 0, table, what, known: None };
        if query.answer(range_of, &mut cached) {
            self.http.complete_with(&caller, &Reply::plain(Kind::LookupReply, &cached));
        } else {
            let Some(slot) = self.begin(caller, &[]) else { return };
            let request = self.requests.at(slot);
            (request.stage, request.until) = (Stage::Table, self.now + PATIENCE_NANOS);
            asked = Asked { slot, ticket: request.ticket, what: What::Boundaries, ..asked };
        }
        self.lookups.ask(asked, encoded);
    }

    /// Passes a MemDS server's result to the call that waits for it. False if the server has none.
    pub(super) fn boundaries_answered(&mut self, asked: &Asked, answer: RouteAnswer<'_>) -> bool {
        let is_known = answer.state == AnswerState::Known as u8;
        if is_known && let Some(request) = self.requests.get(asked.slot, asked.ticket) {
            let caller = request.caller;
            self.requests.end(asked.slot);
            self.http.complete_with(&caller, &Reply::plain(Kind::LookupReply, answer.partition));
        }
        is_known
    }
}
