//! The second half of a router's handling of a request, after `resolve` has found its route: forwards the request to a
//! shard, follows redirects, and delivers the response or an error.

use std::cmp::Reverse;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use forebay_core::message::{
    ArchivedErrorReply, ArchivedNotLeaderReply, EVENTUAL_VERSION, Envelope, ErrorCause, ErrorCode,
    Kind, Report, Tag, append_with_staleness_max, version_of,
};
use forebay_core::planted::{self, Bug};
use forebay_core::routing::{self, Attempt, Candidates, Event, Policy, Reason, State, Step};
use forebay_core::time::Nanos;
use forebay_wire::availability::Outcome;

use super::Router;
use super::batch::{self, Part};
use super::lookups::BEAT_NANOS;
use super::refusal::RouterRefusal;
use super::requests::{Caller, Origin, Stage};
use super::retry;
use super::routes::Route;
use super::throttles::Keys;
use super::upstreams::{At, Ended, Upstreams};
use crate::frame::{self, Frame, Header};

/// The router's retry policy. If a busy shard rejects a request, the router does not retry but passes the rejection on
/// to the client, because only the client knows how long it can wait. The router searches for a group's leader until
/// the request's deadline.
pub(super) const POLICY: Policy = Policy {
    retries_max: 0,
    redirects_max: u32::MAX,
    repeats_reads: true,
    pause_nanos: 4 * Nanos::PER_MILLI,
    busy_pause_nanos_max: 0,
    election_pause_nanos_max: 50 * Nanos::PER_MILLI,
};
/// The retry delay when no leader is known.
const NO_LEADER_NANOS: u64 = 20 * Nanos::PER_MILLI;
/// The longest time for which the router retries a request that waits for one of two things: for a new leader of the
/// system group to load the tables, or for space in a full queue.
const HELD_NANOS_MAX: u64 = 3 * Nanos::PER_SECOND;
/// The time after a request's arrival by which its MemDS lookups have normally completed.
const ANSWERED_NANOS: u64 = 3 * BEAT_NANOS;

/// The members of one partition's group, as the router's route lists them. A request's retry state machine (`Attempt`)
/// chooses among these members the shard to which the request is sent.
struct Known<'a> {
    route: &'a Route,
    upstreams: &'a mut Upstreams,
    now: Nanos,
}

impl Candidates for Known<'_> {
    type At = At;

    fn leader(&mut self) -> Option<At> {
        self.route.leader()
    }

    fn leads(&mut self, at: &At) {
        self.route.leads(*at);
    }

    fn does_not_lead(&mut self, at: &At) {
        self.route.does_not_lead(*at);
    }

    fn count(&mut self) -> usize {
        self.route.member_count()
    }

    fn nth(&mut self, number: usize) -> Option<At> {
        self.route.member(number)
    }

    fn state(&mut self, at: &At) -> State {
        self.upstreams.state(*at, self.now)
    }

    fn wake(&mut self, at: &At) {
        self.upstreams.wake(*at, self.now);
    }
}

/// A response on its way to a client.
#[derive(Clone, Copy)]
pub(super) struct Reply<'a> {
    pub(super) kind: u16,
    pub(super) version: u16,
    pub(super) payload: &'a [u8],
    pub(super) envelope: &'a Envelope<'a>,
}

impl<'a> Reply<'a> {
    /// Builds a reply of this `kind` with the kind's default message version, and with an empty envelope (the frame's
    /// optional metadata).
    pub(super) fn plain(kind: Kind, payload: &'a [u8]) -> Reply<'a> {
        Reply { kind: kind as u16, version: version_of(kind), payload, envelope: &Envelope::EMPTY }
    }

    fn error(&self) -> Option<&'a ArchivedErrorReply<'a>> {
        (self.kind == Kind::ErrorReply as u16).then(|| super::keys::message(self.payload).ok())?
    }

    /// Decodes the reply as an error. None for any other reply, or if this binary cannot decode it.
    fn refusal(&self) -> Option<RouterRefusal> {
        let error = self.error()?;
        let (code, micros) =
            (ErrorCode::from_wire(error.code.to_native())?, error.retry_after_micros.to_native());
        Some(RouterRefusal::told(
            code,
            error.message.get(),
            micros,
            self.envelope.error.unwrap_or_default(),
        ))
    }
}

/// Decodes a shard's response as an error or a redirect to the leader. None for a regular reply, and for an error that
/// this binary cannot decode.
fn rejection(frame: &Frame<'_>, reached: IpAddr) -> Option<routing::NodeRefusal<SocketAddr>> {
    let (code, micros, leader) = if frame.kind == Kind::NotLeaderReply as u16 {
        let reply = frame.message::<ArchivedNotLeaderReply>()?;
        (ErrorCode::NotLeader, reply.retry_after_micros.to_native(), reply.leader(reached))
    } else if frame.kind == Kind::ErrorReply as u16 {
        let reply = frame.message::<ArchivedErrorReply<'_>>()?;
        (ErrorCode::from_wire(reply.code.to_native())?, reply.retry_after_micros.to_native(), None)
    } else {
        return None;
    };
    let retry_after_nanos = (micros > 0).then(|| micros.saturating_mul(Nanos::PER_MICRO));
    Some(routing::NodeRefusal { code, retry_after_nanos, leader })
}

/// Whether the frame is a shard's notice that it has shut down. A shard sends that notice after it has responded to
/// every request that it has read.
pub(super) fn is_stop_notice(frame: &Frame<'_>) -> bool {
    let is_stop =
        |it: &ArchivedErrorReply<'_>| it.code.to_native() == ErrorCode::ShuttingDown as u16;
    frame.correlation == 0
        && frame.kind == Kind::ErrorReply as u16
        && frame.message::<ArchivedErrorReply<'_>>().is_some_and(is_stop)
}

impl Router {
    /// Sends the request in `slot` to a shard for the first time, unless it is throttled. The request's route must be
    /// known.
    pub(super) fn start(&mut self, slot: u32) {
        if !self.admit(slot) {
            return;
        }
        let (now, request) = (self.now, self.requests.at(slot));
        if request.caller.is_sheddable && request.caller.writes_item() {
            let millis = now.since(request.caller.asked_at) / Nanos::PER_MILLI;
            request.queued_millis = millis.try_into().unwrap_or(u16::MAX);
        }
        self.begin_attempt(slot);
        let step = self.decide(slot, |attempt, known| attempt.next(now, known));
        self.carry_out(slot, step);
    }

    /// Returns true if the request may be sent. Otherwise throttles it, because one of its token buckets is empty, or
    /// because it writes to a table whose calls hold most of this thread's connections. A retry's lookup always passes,
    /// because its refusal would leave the write's outcome unknown.
    #[inline]
    pub(super) fn admit(&mut self, slot: u32) -> bool {
        let (in_flight, request) = (self.requests.count(), self.requests.at(slot));
        let is_crowded = self.limit.is_crowded_by(request.table, in_flight);
        if !is_crowded && self.throttles.is_empty() || request.is_in_doubt() {
            return true;
        }
        let refusal = Keys::of(request).and_then(|keys| match request.caller.writes_item() {
            true if is_crowded => Some(RouterRefusal::shed().retry_after(super::LOOK_NANOS)),
            _ => self.throttles.admit(keys).err(),
        });
        let Some(refusal) = refusal else { return true };
        self.context.metrics.throttled.add(1);
        self.refuse(slot, &refusal);
        false
    }

    /// Updates the router's token buckets for the request, according to whether the shard's final response has
    /// throttled the request or accepted it.
    fn update_buckets(&mut self, slot: u32, reply: &Reply<'_>) {
        let is_throttle = reply.envelope.cause().is_throttle();
        if !is_throttle && self.throttles.is_empty() {
            return;
        }
        let Some(keys) = Keys::of(self.requests.at(slot)) else { return };
        match is_throttle.then(|| reply.refusal()).flatten() {
            Some(refusal) => self.throttles.throttled(keys, &refusal, self.now),
            None => self.throttles.accepted(keys),
        }
    }

    pub(super) fn begin_attempt(&mut self, slot: u32) {
        let turn = if self.requests.at(slot).needs_leader { 0 } else { self.first_replica(slot) };
        let request = self.requests.at(slot);
        let kind = routing::Request::new(request.caller.kind, request.needs_leader);
        request.attempt = Some(Attempt::new(kind, POLICY, request.deadline, turn));
    }

    /// Calls `ask` with the request's retry state machine (`Attempt`), and with the group's members according to the
    /// request's current route.
    fn decide<T>(
        &mut self,
        slot: u32,
        ask: impl FnOnce(&mut Attempt<At>, &mut Known<'_>) -> T,
    ) -> T {
        let request = self.requests.at(slot);
        let route = request.route.as_deref().expect("its route is known");
        let mut known = Known { route, upstreams: &mut self.upstreams, now: self.now };
        ask(request.attempt.as_mut().expect("it has begun"), &mut known)
    }

    /// Switches the request to a newer cached route. Returns whether there was one.
    fn take_newer_route(&mut self, slot: u32) -> bool {
        let request = self.requests.at(slot);
        let newest = self.routes.find(request.table, request.key.as_bytes());
        let known = request.route.as_ref();
        let newer = newest.filter(|newest| known.is_none_or(|known| !Arc::ptr_eq(known, newest)));
        let has_newer = newer.is_some();
        if has_newer {
            request.route = newer.cloned();
        }
        has_newer
    }

    /// Sends the request again once its retry delay is over, unless its client has disconnected.
    pub(super) fn start_again(&mut self, slot: u32) {
        let (now, caller) = (self.now, self.requests.at(slot).caller);
        let is_abandoned = match caller.origin {
            Origin::Native => self.clients.kept(caller.conn).is_none(),
            Origin::Http => !self.http.owns(caller.conn),
            Origin::Detached | Origin::Probe => false,
        };
        // Give up a request whose client has disconnected. It could otherwise take effect long after the client's next
        // requests, and undo them. A transaction's request is still retried, so that the transaction releases its
        // locks.
        if is_abandoned && caller.kind != Kind::Transact {
            return self.give_up(slot, &Reason::Timeout);
        }
        self.take_newer_route(slot);
        let step = self.decide(slot, |attempt, known| attempt.next(now, known));
        self.carry_out(slot, step);
    }

    fn failed(&mut self, slot: u32, at: At, event: Event<At>) {
        let (now, random) = (self.now, self.random());
        let step =
            self.decide(slot, |attempt, known| attempt.failed(at, event, now, random, known));
        self.carry_out(slot, step);
    }

    pub(super) fn carry_out(&mut self, slot: u32, step: Step<At>) {
        let now = self.now;
        let request = self.requests.at(slot);
        match step {
            Step::Wait { nanos } => {
                (request.stage, request.until) = (Stage::Pause, request.deadline);
                self.pauses.push(Reverse((now + nanos, slot, request.ticket)));
            }
            Step::GiveUp(reason) => self.give_up(slot, &reason),
            Step::Send { to, until } => {
                let staleness_max = self.next_staleness_max(slot);
                let request = self.requests.at(slot);
                let (correlation, stamp) =
                    (request.next_correlation(slot), request.next_stamp(now));
                let lookup = stamp.and_then(|it| retry::short_lookup(request, it, &self.routes));
                let (caller, payload) =
                    (request.caller, lookup.as_ref().unwrap_or(&request.payload));
                let envelope = Envelope {
                    is_sheddable: caller.is_sheddable,
                    report: caller.report,
                    stamp,
                    budget: caller.budget,
                    tag: request.sender.as_deref().map(Tag),
                    queued_millis: request.queued_millis,
                    ..Envelope::EMPTY
                };
                let version = staleness_max.map_or(caller.version, |_| EVENTUAL_VERSION);
                let header = Header { kind: caller.kind as u16, version, correlation };
                let number = self.upstreams.append(to, now, |out| {
                    frame::append_payload(out, header, &envelope, |out| match staleness_max {
                        Some(millis) => {
                            append_with_staleness_max(out, (caller.version, payload), millis)
                        }
                        None => out.extend_from_slice(payload),
                    })
                });
                self.senders.shard = Some(to);
                match number {
                    Some(number) => {
                        (request.stage, request.until) = (Stage::Sent { at: to, number }, until);
                    }
                    None => {
                        let words = "the router's send queue to this key's shard is full";
                        let refusal = RouterRefusal::constant(ErrorCode::Overloaded, words);
                        self.refuse(slot, &refusal.retry_after(10 * Nanos::PER_MILLI));
                    }
                }
            }
        }
    }

    /// Fails a request for which no response will come.
    fn give_up(&mut self, slot: u32, reason: &Reason<At>) {
        let words = match reason {
            Reason::Unknown if self.look_up_lost(slot) => return,
            Reason::Unknown => {
                let words = "the shard that received this write disconnected or timed out; the write's outcome is not known";
                return self
                    .refuse(slot, &RouterRefusal::constant(ErrorCode::LeadershipLost, words));
            }
            Reason::Lost => {
                "the shards that received this read disconnected; a new leader may be elected soon"
            }
            Reason::Nowhere => "the router has no address for any replica of this key",
            Reason::Unreachable(at) => &format!(
                "no replica of this key can be reached; the last one tried was {}",
                self.upstreams.address(*at)
            ),
            Reason::Refused | Reason::Timeout => {
                "the router did not find the leader for this key in time"
            }
        };
        let refusal = RouterRefusal::new(ErrorCode::NotLeader, words.to_owned());
        self.refuse(slot, &refusal.retry_after(NO_LEADER_NANOS));
    }

    /// Handles the loss of the connection that the request was queued on. `sent` is true if the request may have
    /// reached the shard.
    pub(super) fn connection_ended(&mut self, slot: u32, ended: &Ended, sent: bool) {
        self.context.metrics.interrupted.add(1);
        let event = match ended.was_unopened {
            true => Event::Unreachable,
            false => Event::Lost { sent: sent && !planted::has(Bug::RepeatRouted) },
        };
        self.failed(slot, ended.at, event);
    }

    /// Handles the timeout of whatever the request currently waits for, such as a route lookup or a shard's response.
    pub(super) fn late(&mut self, slot: u32) {
        match self.requests.at(slot).stage {
            // Even if the request is still in the send buffer, it may reach the shard later. It therefore counts as
            // sent.
            Stage::Sent { at, .. } => self.failed(slot, at, Event::Late { sent: true }),
            Stage::Pause | Stage::Validation => self.give_up(slot, &Reason::Timeout),
            Stage::Presence => self.present(slot),
            Stage::Table | Stage::Route => {
                let words = "the route lookup on MemDS timed out";
                self.refuse(slot, &RouterRefusal::constant(ErrorCode::Overloaded, words));
            }
            Stage::Parts | Stage::Free => {}
        }
    }

    /// Handles a complete frame from a shard.
    pub(super) fn shard_frame(&mut self, at: At, frame: &Frame<'_>, envelope: &Envelope<'_>) {
        // A shard uses correlation id 0 for the error that it sends before it closes the connection. That error belongs
        // to no request.
        if frame.correlation == 0 {
            return;
        }
        self.upstreams.answered(at);
        if frame.correlation == super::senders::POLL {
            return self.policy_polled(at, frame);
        }
        if frame.correlation == super::contact::CONTACT {
            return self.contact_reported(at, frame);
        }
        if frame.correlation == super::unreachable::REPORT {
            return self.unreachable_reported(frame);
        }
        let Some(slot) = self.requests.answered(at, frame.correlation) else { return };
        if let Some(absent) = envelope.absent {
            return self.write_is_absent(slot, at, absent);
        }
        let reply = &Reply {
            kind: frame.kind,
            version: frame.message_version,
            payload: frame.payload,
            envelope,
        };
        // An error that this binary cannot decode is passed on, because the client may understand it.
        let Some(routing::NodeRefusal { code, retry_after_nanos, leader }) =
            rejection(frame, self.upstreams.address(at).ip())
        else {
            self.decide(slot, |attempt, known| attempt.answered(&at, known));
            let request = self.requests.at(slot);
            if request.accepts_stale {
                self.context.metrics.stale_reads.add(1);
            }
            if request.needs_leader && !request.caller.is_eventual() {
                self.http.health.leader_responded(self.now);
            }
            self.update_buckets(slot, reply);
            return self.reply(slot, reply);
        };
        let is_stale = code == ErrorCode::TooStale && self.requests.at(slot).is_eventual_api_read();
        if is_stale {
            self.note_stale_replica(slot, at);
        }
        if self.confirms_table(slot, code) {
            return;
        }
        let leader = leader.and_then(|leader| self.upstreams.shard(leader));
        let event = Event::Refused(routing::NodeRefusal { code, retry_after_nanos, leader });
        let (now, random) = (self.now, self.random());
        let step =
            self.decide(slot, |attempt, known| attempt.failed(at, event, now, random, known));
        if !matches!(step, Step::GiveUp(Reason::Refused | Reason::Unknown)) {
            self.context.metrics.redirects.add(1);
            return self.carry_out(slot, step);
        }
        if step == Step::GiveUp(Reason::Unknown) && self.look_up_lost(slot) {
            return;
        }
        match code {
            ErrorCode::UnknownTable | ErrorCode::WrongPartition
                if self.requests.at(slot).table != 0 =>
            {
                if self.take_newer_route(slot) {
                    return self.start(slot);
                }
                // The cached route is wrong. The MemDS lookup that was sent along with the request may still bring the
                // new route, so wait until that lookup has had time to complete, and then retry.
                let nanos = (self.requests.at(slot).caller.asked_at + ANSWERED_NANOS).since(now);
                if nanos > 0 {
                    self.lookups.await_answers();
                    self.begin_attempt(slot);
                    return self.carry_out(slot, Step::Wait { nanos });
                }
                if let Some(route) = &self.requests.at(slot).route {
                    self.routes.forget(route);
                }
                self.pass_error(slot, code, reply);
            }
            ErrorCode::Overloaded if self.holds(slot, envelope.cause()) => {
                self.begin_attempt(slot);
                self.carry_out(slot, Step::Wait { nanos: super::LOOK_NANOS });
            }
            // The replica's data is too stale for this eventually consistent read. The replica may be the group's only
            // one, and about to become its leader again. So retry after a pause instead of failing.
            ErrorCode::TooStale if is_stale => {
                self.carry_out(slot, Step::Wait { nanos: NO_LEADER_NANOS })
            }
            // Do not pass this redirect on, because it names a shard's address, which the router's clients must not
            // use. The client gets an error without an address instead.
            ErrorCode::NotLeader if frame.kind == Kind::NotLeaderReply as u16 => {
                self.give_up(slot, &Reason::Refused);
            }
            _ => {
                self.update_buckets(slot, reply);
                self.pass_error(slot, code, reply);
            }
        }
    }

    /// Completes a request with a shard's error.
    fn pass_error(&mut self, slot: u32, code: ErrorCode, reply: &Reply<'_>) {
        match self.is_undecided(slot, code) {
            true => self.refuse_undecided(slot),
            false => self.reply(slot, reply),
        }
    }

    /// Whether the router hides a shard's `Overloaded` error from the client, and retries the request itself.
    fn holds(&mut self, slot: u32, cause: ErrorCause) -> bool {
        let caller = self.requests.at(slot).caller;
        // Loading the tables is the last part of the system group's election, and the router hides elections.
        let is_election = cause == ErrorCause::TablesLoading;
        // An overloaded shard slows down a directly connected client by pausing its connection. It cannot pause a
        // router's connection, which many clients share, so it rejects the write, and the router slows the client down.
        let is_native_write = cause == ErrorCause::Shed && caller.origin == Origin::Native;
        (is_election || is_native_write) && self.now.since(caller.asked_at) < HELD_NANOS_MAX
    }

    /// Sends a batch request once the routes of all its keys are known, and does nothing before then. If the keys
    /// belong to several groups, the batch is split into one request for each group.
    pub(super) fn divide(&mut self, slot: u32) {
        let request = self.requests.at(slot);
        let Some(batch) = &mut request.batch else { return };
        let Some(parts) = batch.parts() else { return };
        let (caller, deadline) = (request.caller, request.deadline);
        let (table, ticket, needs_leader) = (request.table, request.ticket, request.needs_leader);
        if let [_all] = &parts[..] {
            let first = &batch.wanted[0];
            (request.route, request.key) = (first.route.clone(), first.key.clone());
            request.batch = None;
            return self.start(slot);
        }
        self.context.metrics.batches_divided.add(1);
        batch.left = parts.len();
        let cut = |numbers: Vec<u16>| {
            let first = &batch.wanted[usize::from(numbers[0])];
            let place = (first.route.clone(), first.key.clone());
            let payload =
                batch::part_of(caller.kind, caller.is_eventual(), &request.payload, &numbers);
            (numbers, place, payload)
        };
        let parts: Vec<_> = parts.into_iter().map(cut).collect();
        (request.stage, request.until) = (Stage::Parts, Nanos(u64::MAX));
        let sender = request.sender.clone();
        for (numbers, (route, key), payload) in parts {
            let part = Part { slot, ticket, numbers };
            let payload = match payload {
                Ok(payload) => payload,
                Err(refusal) => {
                    self.part_refused(&part, &refusal);
                    continue;
                }
            };
            let Some(own) = self.requests.begin(caller, &payload, deadline) else {
                let words = "the router has too many requests in flight";
                self.part_refused(&part, &RouterRefusal::constant(ErrorCode::Overloaded, words));
                continue;
            };
            let request = self.requests.at(own);
            (request.table, request.needs_leader) = (table, needs_leader);
            (request.route, request.key) = (route, key);
            request.sender.clone_from(&sender);
            request.part = Some(Box::new(part));
            self.start(own);
        }
    }

    fn part_refused(&mut self, part: &Part, refusal: &RouterRefusal) {
        let Some(request) = self.requests.get(part.slot, part.ticket) else { return };
        let batch = request.batch.as_mut().expect("it has parts");
        batch.refused(&part.numbers, refusal);
        self.part_over(part.slot);
    }

    fn part_answered(&mut self, part: &Part, reply: &Reply<'_>) {
        if reply.kind == Kind::ErrorReply as u16 {
            // If the router cannot decode the shard's error, it reports `ShardFailed`, which tells the client that a
            // write's outcome is unknown.
            let unread = || {
                RouterRefusal::constant(
                    ErrorCode::ShardFailed,
                    "a shard returned an error that this router does not \
                    know",
                )
            };
            return self.part_refused(part, &reply.refusal().unwrap_or_else(unread));
        }
        let Some(request) = self.requests.get(part.slot, part.ticket) else { return };
        let batch = request.batch.as_mut().expect("it has parts");
        batch.answered(&part.numbers, reply);
        self.part_over(part.slot);
    }

    fn part_over(&mut self, slot: u32) {
        let request = self.requests.at(slot);
        let caller = request.caller;
        let batch = request.batch.as_mut().expect("it has parts");
        if batch.left > 0 {
            return;
        }
        let consumed = (caller.report != Report::Nothing).then_some(batch.consumed);
        let envelope = &Envelope { consumed, ..Envelope::EMPTY };
        match batch.answer(caller.kind == Kind::BatchGet, caller.is_eventual()) {
            Ok((kind, payload)) => self.reply(
                slot,
                &Reply { kind: kind as u16, version: caller.version, payload: &payload, envelope },
            ),
            Err(refusal) => self.refuse(slot, &refusal),
        }
    }

    /// Sends the client the table description that the router has held back in the request's `slot`. The router holds a
    /// new table's description back until MemDS has the table's routes, or until the wait for those routes times out.
    pub(super) fn present(&mut self, slot: u32) {
        let payload = std::mem::take(&mut self.requests.at(slot).payload);
        self.answered(slot, &Reply::plain(Kind::TableReply, &payload));
        self.requests.at(slot).payload = payload;
        self.requests.end(slot);
    }

    /// Completes a request with a shard's response.
    fn reply(&mut self, slot: u32, reply: &Reply<'_>) {
        let Reply { kind, payload, .. } = *reply;
        let request = self.requests.at(slot);
        if let Some(part) = request.part.take() {
            self.requests.end(slot);
            return self.part_answered(&part, reply);
        }
        if kind == Kind::TableReply as u16 {
            return self.described(slot, payload);
        }
        let reads = !routing::Request::new(request.caller.kind, true).writes;
        let has_room = match request.caller.origin {
            Origin::Native => self.clients.has_room(payload.len()),
            Origin::Http => self.http.has_room(payload.len()),
            Origin::Detached | Origin::Probe => true,
        };
        if reads && !has_room {
            let words = "the router's memory for unsent responses is full, because clients are not reading them";
            let refusal = RouterRefusal::constant(ErrorCode::Overloaded, words);
            return self.refuse(slot, &refusal.retry_after(100 * Nanos::PER_MILLI));
        }
        self.answered(slot, reply);
        self.requests.end(slot);
    }

    fn answered(&mut self, slot: u32, reply: &Reply<'_>) {
        let caller = self.requests.at(slot).caller;
        self.context.metrics.answer_nanoseconds.add(self.now.since(caller.asked_at));
        if caller.kind == Kind::ConfigureTable && reply.kind == Kind::SettingsReply as u16 {
            self.names.forget_configured(reply.payload);
        }
        self.deliver(&caller, reply);
    }

    /// Delivers a reply to its client. Every reply leaves the router through this function.
    fn deliver(&mut self, caller: &Caller, reply: &Reply<'_>) {
        let Reply { kind, version, payload, envelope } = *reply;
        let Caller { conn, correlation, .. } = *caller;
        match caller.origin {
            Origin::Native => {
                self.clients.expect_reply(conn, payload.len());
                let header = Header { kind, version, correlation };
                self.clients.reply_by(conn, |out| {
                    frame::append_payload(out, header, envelope, |out| {
                        out.extend_from_slice(payload)
                    })
                })
            }
            Origin::Http => self.http.complete_with(caller, reply),
            Origin::Detached => {}
            Origin::Probe => return,
        }
        if kind != Kind::ErrorReply as u16 {
            self.by_table.count(caller.table, caller.kind, Outcome::Succeeded);
            return self.context.metrics.answered();
        }
        let Some(code) = reply.error().and_then(|it| ErrorCode::from_wire(it.code.to_native()))
        else {
            return;
        };
        self.context.metrics.refused(code);
        // These two errors are left out of the per-table counts of outcomes. Neither is a final outcome, because the
        // client reacts to them by sending the request again.
        if !matches!(code, ErrorCode::WrongPartition | ErrorCode::ShuttingDown) {
            let outcome = Outcome::of_cause(code, envelope.cause());
            self.by_table.count(caller.table, caller.kind, outcome);
            if outcome == Outcome::Throttled && caller.origin == Origin::Http {
                self.http.note_throttle(caller);
            }
        }
    }

    /// Completes a request with an error.
    pub(super) fn refuse(&mut self, slot: u32, refusal: &RouterRefusal) {
        if self.is_undecided(slot, refusal.code) {
            return self.refuse_undecided(slot);
        }
        let request = self.requests.at(slot);
        let (caller, part) = (request.caller, request.part.take());
        self.requests.end(slot);
        match part {
            Some(part) => self.part_refused(&part, refusal),
            None => self.deliver_refusal(&caller, refusal),
        }
    }

    pub(super) fn deliver_refusal(&mut self, caller: &Caller, refusal: &RouterRefusal) {
        let (payload, envelope) =
            (batch::payload_of(&refusal.reply()), &Envelope::of_error(refusal.detail.borrowed()));
        self.deliver(caller, &Reply { envelope, ..Reply::plain(Kind::ErrorReply, &payload) });
    }
}
