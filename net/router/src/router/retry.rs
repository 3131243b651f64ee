//! Makes the writes of the DynamoDB API safe to retry. The router gives each write an id (a *stamp*), and carries out
//! what [`RoutedWrite`] decides about its retries. In this module, a *lookup* is a request that asks the leader whether
//! it has already executed the write with a given id.

use forebay_core::message::{ErrorCode, Kind, PutRequest, ReturnValues};
use forebay_core::planted::{self, Bug};
use forebay_core::retry::{Absent, Invocation, LeaderTerm, RoutedWrite, Stamp};
use forebay_core::routing::Step;

use super::forward::POLICY;
use super::refusal::RouterRefusal;
use super::requests::{Caller, Request};
use super::routes::Routes;
use super::upstreams::At;
use super::{Router, batch};
use crate::frame::PAYLOAD_BYTES_MAX;
use crate::machine::SendBuf;

/// Returns a smaller payload for a Put that is sent only as a *lookup*, to ask the leader whether it has already
/// executed the write. The leader does not execute a Put that is sent as a lookup, so the item is reduced to its key.
/// Returns None if the request must be sent unchanged.
#[inline]
pub(super) fn short_lookup(request: &Request, stamp: Stamp, routes: &Routes) -> Option<SendBuf> {
    if stamp.term != LeaderTerm::NONE || request.caller.kind != Kind::Put {
        return None;
    }
    let mut key = Vec::new();
    routes.table(request.table)?.schema.write_key(request.key.as_key(), &mut key).ok()?;
    Some(batch::payload_of(&PutRequest {
        table: request.table,
        epoch: 0,
        item: &key,
        condition: None,
        return_values: ReturnValues::None,
        return_old_on_failure: false,
    }))
}

impl Router {
    /// Like [`Router::submit`], for a request of the DynamoDB API. A write of an item also gets an id, where possible,
    /// so that it can be retried safely.
    #[inline]
    pub(super) fn submit_for_call(
        &mut self,
        caller: Caller,
        payload: &[u8],
        invocation: Option<Invocation>,
    ) {
        if !caller.writes_item() || payload.len() + Stamp::BYTES > PAYLOAD_BYTES_MAX {
            return self.submit(caller, payload);
        }
        let mut write = RoutedWrite::new(invocation, || self.random());
        if invocation.is_some_and(|it| self.http.note_write(caller.conn, it)) {
            write.skip_lookup();
        }
        // Lookups bypass the throttles, so they must leave space for other tables' requests.
        if write.is_in_doubt() && self.requests.is_half_full() {
            return self.deliver_refusal(&caller, &self.undecided());
        }
        if let Some(slot) = self.begin(caller, payload) {
            self.requests.at(slot).write = Some(write);
            self.locate(slot);
        }
    }

    /// Handles a write whose response was lost, so that its outcome is unknown. Returns true if the router will ask the
    /// leader whether it has executed the write. With false, the caller must report the unknown outcome to the client.
    pub(super) fn look_up_lost(&mut self, slot: u32) -> bool {
        let Some(write) = &mut self.requests.at(slot).write else { return false };
        self.context.metrics.writes_retried.add(u64::from(!write.is_in_doubt()));
        let goes_on = write.on_loss();
        if goes_on {
            self.begin_attempt(slot);
            self.carry_out(slot, Step::Wait { nanos: POLICY.pause_nanos });
        }
        goes_on
    }

    /// Handles a leader's response that it has no record of a write's id, and that it has not executed the request that
    /// carried the id either. The router sends the write again if that is safe, and otherwise reports an unknown
    /// outcome.
    pub(super) fn write_is_absent(&mut self, slot: u32, leader: At, absent: Absent) {
        let (now, request) = (self.now, self.requests.at(slot));

        // If the write is an SDK's retry, the router has so far only asked the leader about it, and that request has
        // bypassed the router's throttling. The write must therefore pass that throttling now, before it is sent for
        // execution.
        let needs_admission = request.write.is_some_and(|it| it.is_in_doubt() && !it.is_lost());
        if !request.write.as_mut().is_some_and(|it| it.on_absent(absent, now)) {
            return self.refuse_undecided(slot);
        }
        request.route.as_ref().expect("its route is known").leads_in(leader, absent.term);
        if !needs_admission || self.admit(slot) {
            self.begin_attempt(slot);
            self.start_again(slot);
        }
    }

    /// Whether the client must get "outcome unknown" instead of the error `code`. An earlier attempt of a retried write
    /// may have taken effect, so no error may claim that the write has failed until a leader has looked up its id
    /// (**Rule (lookup first)**). Validation errors are exempt, because an invalid write was invalid in its earlier
    /// attempts too.
    pub(super) fn is_undecided(&mut self, slot: u32, code: ErrorCode) -> bool {
        use ErrorCode::{InvalidExpression, InvalidItem, InvalidKey, InvalidRequest, ItemTooLarge};
        self.requests.at(slot).is_in_doubt()
            && !matches!(
                code,
                InvalidExpression | InvalidItem | InvalidKey | InvalidRequest | ItemTooLarge
            )
            && !planted::has(Bug::RefuseBeforeLookup)
    }

    /// Completes a write with the error that tells the client that the write's outcome is unknown.
    pub(super) fn refuse_undecided(&mut self, slot: u32) {
        self.requests.at(slot).write = None;
        self.refuse(slot, &self.undecided());
    }

    /// Counts a write whose outcome is unknown in the metrics, and returns the error that tells the client so.
    fn undecided(&self) -> RouterRefusal {
        self.context.metrics.retries_undecided.add(1);
        let words = "no leader could tell whether an attempt of this write took effect; the write's outcome is not known";
        RouterRefusal::constant(ErrorCode::LeadershipLost, words)
    }
}
