//! Gives the writes of the DynamoDB API their ids (*stamps*), and carries out what [`RoutedWrite`] decides about their
//! retries. A *lookup* asks the leader whether it has already executed a write.

use forebay_core::message::{ErrorCode, Kind, PutRequest, ReturnValues};
use forebay_core::planted::{self, Bug};
use forebay_core::retry::{Absent, Invocation, LeaderTerm, RoutedWrite, Stamp};
use forebay_core::routing::Step;
use forebay_core::time::Nanos;

use super::refusal::Refusal;
use super::requests::{Caller, Request};
use super::routes::Routes;
use super::upstreams::At;
use super::{Router, batch};
use crate::frame::PAYLOAD_BYTES_MAX;
use crate::machine::SendBuf;

/// How long writes are sent without ids after a shard has rejected one because the cluster's upgrade is unfinished.
const UNSTAMPED_NANOS: u64 = Nanos::PER_SECOND;
/// How long after [`UNSTAMPED_NANOS`] the router still assumes that the upgrade is probably unfinished.
const UPGRADE_NEWS_NANOS: u64 = 60 * Nanos::PER_SECOND;
/// The pause between a lost response and the first lookup.
const LOOKUP_PAUSE_NANOS: u64 = 2 * Nanos::PER_MILLI;
/// The size from which a Put is cut down to its key for a lookup. A smaller Put is sent unchanged.
const SHORTENED_BYTES_MIN: usize = 256;

/// Shortens a large Put to its item's key, if its stamp marks it as a lookup, which no leader executes.
#[inline]
pub(super) fn short_lookup(request: &Request, stamp: Stamp, routes: &Routes) -> Option<SendBuf> {
    if stamp.term != LeaderTerm::NONE
        || request.caller.kind != Kind::Put
        || request.payload.len() < SHORTENED_BYTES_MIN
    {
        return None;
    }
    let mut key = Vec::with_capacity(SHORTENED_BYTES_MIN);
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
    /// Like [`Router::submit`], for a request of the DynamoDB API.
    #[inline]
    pub(super) fn submit_for_call(
        &mut self,
        caller: Caller,
        payload: &[u8],
        invocation: Option<Invocation>,
    ) {
        if !caller.writes_item()
            || self.now < self.unstamped_until
            || payload.len() + Stamp::BYTES > PAYLOAD_BYTES_MAX
        {
            return self.submit(caller, payload);
        }
        let mut write = RoutedWrite::new(invocation, || self.random());
        if invocation.is_some_and(|it| self.http.note_write(caller.conn, it)) {
            write.skip_lookup();
        }
        if write.is_in_doubt() && !self.requests.has_space(payload.len()) {
            return self.deliver_refusal(&caller, &self.undecided());
        }
        if let Some(slot) = self.begin(caller, payload) {
            self.requests.at(slot).write = Some(write);
            self.locate(slot);
        }
    }

    /// Limits the lookups for SDK retries of writes that would be throttled as first attempts.
    ///
    /// The limit is on lookups in flight and not on their rate, because a rejected one gets status 500. With a rate
    /// limit behind a load balancer, that would be the usual response of a table that merely exceeds its capacity.
    pub(super) fn admit_lookup(&mut self, slot: u32, is_crowded: bool) -> Result<(), Refusal> {
        let request = self.requests.at(slot);
        let is_throttled = is_crowded || self.throttles.is_throttling(request.table);
        if !is_throttled
            || request.write.is_some_and(|it| it.is_lost())
            || self.requests.begin_bypass(slot)
        {
            return Ok(());
        }
        Err(Refusal::constant(ErrorCode::Overloaded, "the router has too many retries in flight"))
    }

    /// Handles a write's unknown outcome. Returns whether the router now looks the write up.
    pub(super) fn look_up_lost(&mut self, slot: u32) -> bool {
        let Some(write) = &mut self.requests.at(slot).write else { return false };
        self.context.metrics.writes_retried.add(u64::from(!write.is_in_doubt()));
        let goes_on = write.on_loss();
        if goes_on {
            self.begin_attempt(slot);
            self.carry_out(slot, Step::Wait { nanos: LOOKUP_PAUSE_NANOS });
        }
        goes_on
    }

    /// Handles the response of a leader that has neither executed nor recognised a write.
    pub(super) fn write_is_absent(&mut self, slot: u32, leader: At, absent: Absent) {
        self.awaits_upgrade = false;
        self.requests.end_bypass(slot);
        let (now, request) = (self.now, self.requests.at(slot));

        // An SDK's retry has bypassed throttling for its lookup, so it must be admitted before it is executed.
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

    /// Sends a write again without its stamp, which a shard has refused.
    pub(super) fn stamp_refused(&mut self, slot: u32) {
        (self.unstamped_until, self.awaits_upgrade) = (self.now + UNSTAMPED_NANOS, true);
        match self.requests.at(slot).write.take().is_some_and(|it| it.is_lost()) {
            true => self.refuse_undecided(slot),
            false => self.start(slot),
        }
    }

    /// **Rule (lookup first).** Whether the client must get an unknown outcome instead of this error. An invalid write
    /// was invalid in its earlier attempts too.
    pub(super) fn is_undecided(&mut self, slot: u32, code: ErrorCode) -> bool {
        use ErrorCode::{InvalidExpression, InvalidItem, InvalidKey, InvalidRequest, ItemTooLarge};
        self.requests.at(slot).is_in_doubt()
            && !matches!(
                code,
                InvalidExpression | InvalidItem | InvalidKey | InvalidRequest | ItemTooLarge
            )
            && !self.precedes_upgrade(slot, code)
            && !planted::has(Bug::RefuseBeforeLookup)
    }

    /// Whether an SDK's retry gets this error unchanged, because the cluster is below version 16 and has no ids to look
    /// up.
    fn precedes_upgrade(&mut self, slot: u32, code: ErrorCode) -> bool {
        let Request { caller, write, .. } = *self.requests.at(slot);
        // A shard has refused a stamp while the retry waited.
        let is_certain = caller.asked_at < self.unstamped_until;
        // An older rejection may be out of date. It justifies status 503, after which the SDK retries with the same id,
        // but not reporting a batch's items as unprocessed.
        let is_likely = self.awaits_upgrade
            && caller.asked_at < self.unstamped_until + UPGRADE_NEWS_NANOS
            && code == ErrorCode::NotLeader
            && self.http.writes_one_item(caller.conn);
        (is_certain || is_likely) && !write.is_some_and(|it| it.is_lost())
    }

    /// Completes a write with an unknown outcome.
    pub(super) fn refuse_undecided(&mut self, slot: u32) {
        self.requests.at(slot).write = None;
        self.refuse(slot, &self.undecided());
    }

    /// Counts a write whose outcome is unknown, and returns its error.
    fn undecided(&self) -> Refusal {
        self.context.metrics.retries_undecided.add(1);
        let words = "no leader could tell whether an attempt of this write took effect; the write's outcome is not known";
        Refusal::constant(ErrorCode::LeadershipLost, words)
    }
}
