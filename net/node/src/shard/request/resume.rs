//! Suspends requests that cannot finish yet, and resumes them. The response to a proposed write is sent from here, when
//! the write is chosen.
//!
//! A request that misses the page cache waits with a copy of its payload. When the page arrives, the request runs again
//! from the start, against the state at that time. (A Query, Scan or BatchGet continues after the last key that it
//! read.) This is correct whatever has changed meanwhile, because the interrupted execution had no effect.
//!
//! A write for which the store has no space right now waits in its [lane](crate::shard::scheduler): the scheduler's
//! queue for its table and class of request.
//!
//! **Rule (fence).** A proposed split puts a *fence* before the keys that it gives to the child. A request for such a
//! key waits until the split has finished or is abandoned. If too many requests wait at fences, the request gets
//! `NotLeader` with a retry delay. Clients of every version retry that error until their timeout.

use forebay_core::ids::Slot;
use forebay_core::message::{
    AdminReply, BatchWriteReply, Envelope, ErrorCause, ErrorCode, WriteReply,
};
use forebay_core::overload::Bottleneck;
use forebay_core::planted::{self, Bug};
use forebay_core::retry::Stamp;
use forebay_core::time::Nanos;
use forebay_storage::store::{GroupOrdinal, LongReads};

use super::connections::UNANSWERED_PAUSE;
use super::dispatch::{Outcome, Payload, Progress, is_read};
use super::waiting::{Request, Then, Wait};
use crate::partition::Mark;
use crate::refusal::Refusal;
use crate::shard::items::query::Continuation;
use crate::shard::scheduler::controller::LOADER_WRITES;
use crate::shard::scheduler::{Class, Lane};
use crate::shard::{Caller, Shard};

/// How often the requests that wait for a change queue run again to check their deadlines. A *change queue* holds a
/// partition's records of writes until the indexes, the stream and other regions have received them.
const QUEUES_CHECK_NANOS: u64 = Nanos::PER_SECOND / 4;

/// The time after which a Query or a Scan returns the items that it has so far, as a short page of results. Without
/// this limit, many Scans that share a shard's CPU would all time out, and none would finish. The limit is below the
/// 2.5 s after which the Rust client repeats a read. For clients of the DynamoDB API, a router joins the short pages.
const PAGE_NANOS_MAX: u64 = 2 * Nanos::PER_SECOND;

fn overloaded(words: &'static str, retry_millis: u64) -> Refusal {
    Refusal::constant(ErrorCode::Overloaded, words).retry_after(retry_millis * Nanos::PER_MILLI)
}

impl Shard {
    /// Acts on a handler's outcome: responds, or makes the request wait.
    #[inline(always)]
    pub(in crate::shard) fn apply_outcome(
        &mut self,
        caller: Caller,
        payload: Payload<'_>,
        outcome: Result<Outcome, Refusal>,
    ) {
        self.groups.request_arrived_at = None;
        if std::mem::take(&mut self.groups.has_checked_lease) {
            self.requests.note_leased(caller, &outcome);
        }
        match outcome.or_else(Outcome::wait_if_temporary) {
            Ok(Outcome::Done) => {}
            Ok(Outcome::Answer(mark, request)) => self.wait(Wait::Chosen(mark), request),
            Ok(Outcome::Wait(wait, progress)) => {
                return self.suspend(wait, caller, payload, progress);
            }
            Ok(Outcome::Fetch(page, progress)) if self.requests.waiting.may_stall() => {
                // A page read gets priority if it is for a read request, or for a write to a table that is within its
                // share of the shard's write throughput. A write to a table that exceeds its share would gain nothing
                // from priority, because that write has to wait for the checkpoint anyway.
                let (store, tables) = (&mut self.groups.store, &self.groups.tables);
                let goes_first = is_read(caller.kind)
                    || caller.table != 0
                        && store.checkpointer.shares.is_within_share(tables.tenant(caller.table));
                let page = if goes_first {
                    store.pages.put_requests_first(self.groups.now);
                    store.fetch(page)
                } else {
                    LongReads(store).fetch_in_bulk(page)
                };
                return self.suspend(Wait::Page(page), caller, payload, progress);
            }
            Ok(Outcome::Fetch(_, progress)) => {
                self.cut_short(
                    caller,
                    progress,
                    &overloaded("too many reads are waiting for the disk", 10),
                );
            }
            Err(refusal) if refusal.detail.cause == ErrorCause::Conflict => {
                if self.groups.may_await_lock(caller.arrived_at) {
                    return self.suspend(Wait::Locks, caller, payload, None);
                }
                self.groups.context.metrics.transaction_conflicts.add(1);
                self.requests.refuse(caller, &refusal);
            }
            Err(refusal) => self.requests.refuse(caller, &refusal),
        }
        self.requests.done_with(payload);
    }

    /// Queues a request to run again later, or rejects it if the queue is full.
    pub(super) fn suspend(
        &mut self,
        mut wait: Wait,
        mut caller: Caller,
        payload: Payload<'_>,
        progress: Option<Box<Progress>>,
    ) {
        let mut bottleneck = None;
        match wait {
            Wait::Space => {
                wait = Wait::Stalled(Lane::of(&self.groups, caller, payload.bytes()));
                bottleneck = self.groups.agenda.bottleneck.take().map(|(it, _)| it);
            }
            Wait::Share(Lane { class: Class::Client | Class::Read, .. }) => {
                bottleneck = Some(Bottleneck::Cpu)
            }
            Wait::Fence(_) | Wait::Locks => self.requests.untime(&mut caller),
            _ => {}
        }
        let stamp = (caller.is_stamped() && !caller.has_saved_stamp).then_some(self.items.stamp);
        let bytes = stamp.map_or(0, |_| Stamp::BYTES)
            + payload.len()
            + progress.as_deref().map_or(0, Progress::bytes);
        let waiting = &self.requests.waiting;
        if let Wait::Share(lane) | Wait::Stalled(lane) = wait
            && lane.class == Class::Client
            && progress.is_none()
            && let ahead = self.requests.controller.waiting_in(lane)
            // A write that waits only for the CPU is not rejected here while its own lane (the scheduler's queue for
            // its table and class) is short. The limits that `may_stall_routed` checks are shared by all tables, so
            // another table's backlog may have used them up.
            && (matches!(wait, Wait::Stalled(_)) || ahead >= LOADER_WRITES as usize)
            && !waiting.may_stall_routed(ahead)
            && self.requests.connections.is_router(caller.conn)
        {
            let overload = self.requests.controller.overload(lane, caller.table);
            return self.requests.shed(caller, payload, overload);
        }
        let is_sliced_read = matches!(wait, Wait::Turn(_)) && is_read(caller.kind);
        if !waiting.can_queue(wait, bytes) || is_sliced_read && !waiting.can_hold_result(bytes) {
            let refusal = match wait {
                Wait::Fence(group) => Refusal::at_fence(group),
                Wait::Turn(_) => overloaded("too many expensive requests are in progress", 20),
                Wait::Locks => Refusal::conflict().retry_after(20 * Nanos::PER_MILLI),
                Wait::Share(_) => overloaded(
                    "the shard is overloaded, and this table has more than its share of the \
                     queued requests",
                    20,
                ),
                _ => overloaded(
                    "the queue of stalled writes is full; the WAL or memory is temporarily full, \
                     or groups are changing members or leaders",
                    20,
                ),
            };
            self.cut_short(caller, progress, &refusal);
            return self.requests.done_with(payload);
        }
        caller.has_saved_stamp = caller.is_stamped();
        let then = Then::Run(self.requests.keep(stamp, payload), progress);
        match wait {
            Wait::Share(_) | Wait::Stalled(_) => {
                self.requests.enqueue(wait, Request { caller, then }, bottleneck)
            }
            _ => self.wait(wait, Request { caller, then }),
        }
    }

    /// Ends a request that would have to wait but cannot. The client gets the partial result if the request has a
    /// usable one, and otherwise `refusal`.
    fn cut_short(&mut self, caller: Caller, progress: Option<Box<Progress>>, refusal: &Refusal) {
        match progress.map(|progress| *progress) {
            // A result page may be short, so the items read so far are a valid response.
            Some(Progress::Page(page)) if page.is_started() => {
                self.items.reply_page(&mut self.requests, caller, page, Continuation::BehindLast)
            }
            Some(Progress::Gets(gets)) if gets.is_started() && refusal.fence.is_none() => {
                self.items.reply_gets(&mut self.requests, caller, gets)
            }
            // **Rule (waiting writes).** Each write of the batch gets its own outcome. An error for the whole batch
            // would be wrong once some writes are proposed, because those writes may still take effect.
            Some(Progress::Writes(batch)) if batch.has_begun() || refusal.fence.is_none() => {
                let (mark, request) = batch.cut_short(refusal.code).answer(&self.groups, caller);
                self.wait(Wait::Chosen(mark), request);
            }
            _ => self.requests.refuse(caller, refusal),
        }
    }

    /// Adds a request to the shard's waiting requests. If the request would wait for a slot of a leadership term that
    /// has already ended, it fails instead.
    #[inline(always)]
    fn wait(&mut self, wait: Wait, request: Request) {
        if let Wait::Chosen(Mark::Slot(group, _, term)) = wait {
            if planted::has(Bug::ReplyUnchosen) && !matches!(request.then, Then::Run(..)) {
                return self.resume(request);
            }
            if self.groups.term(group) != term {
                return self.requests.fail(
                    request,
                    &Refusal::leadership_lost(),
                    &self.groups.not_leader(group),
                );
            }
        }
        self.requests.waiting.push(wait, request);
    }

    /// Continues a request whose wait has ended.
    #[inline]
    pub(in crate::shard) fn resume(&mut self, request: Request) {
        let Request { caller, then } = request;
        match then {
            Then::Run(payload, progress) => {
                return self.run(caller, Payload::Copied(payload), progress);
            }
            Then::Written => self.requests.acknowledge_write(caller),
            Then::Attributes(bytes) => {
                self.requests.connections.answer(caller, &WriteReply { attributes: Some(&bytes) });
            }
            Then::Indexed(reply) => {
                let (attributes, json, units) = &*reply;
                let envelope = Envelope {
                    consumed: Some(*units),
                    index_units: Some(json.as_bytes()),
                    ..Envelope::EMPTY
                };
                let message = WriteReply { attributes: attributes.as_deref() };
                self.requests.connections.reply_with(
                    caller.conn,
                    caller.correlation,
                    &envelope,
                    &message,
                );
            }
            Then::Batch(outcomes, mut marks) => {
                // The batch may have written to several groups, and its wait for one of them has ended. `marks` holds
                // the log positions in the other groups. Skip the positions that were reached meanwhile, and wait for
                // the next one, if any is left.
                while marks.pop_if(|mark| self.groups.is_settled(*mark)).is_some() {}
                if let Some(next) = marks.pop() {
                    let then = Then::Batch(outcomes, marks);
                    return self.wait(Wait::Chosen(next), Request { caller, then });
                }
                self.requests.connections.answer(caller, &BatchWriteReply { outcomes });
            }
            // **Rule (fence).** Once a split is proposed, the parent group must not serve the keys that the split gives
            // to the child group. This response depends on such a key. So reject the request instead of sending the
            // response. The client then retries at the group that owns the key after the split.
            Then::Derived(derived)
                if self.groups.replica(derived.group).is_fenced(&derived.key) =>
            {
                return self.requests.refuse(caller, &Refusal::at_fence(derived.group));
            }
            Then::Derived(derived) => match derived.refusal {
                Some(refusal) => return self.requests.refuse(caller, &refusal),
                None => self.requests.acknowledge_write(caller),
            },
            Then::Admin(answer) => {
                let reply = AdminReply { answer: &answer };
                self.requests.connections.reply(caller.conn, caller.correlation, &reply)
            }
            Then::Feed(reply) => {
                self.requests.connections.reply(caller.conn, caller.correlation, &*reply)
            }
            Then::Change(reply) => {
                self.requests.connections.reply(caller.conn, caller.correlation, &*reply)
            }
            Then::Transact(reply) => self.requests.reply_to_step(caller, &reply.0, &reply.1),
            Then::Step(step) => {
                let now = self.groups.now;
                return self.control.system_chosen(&mut self.groups, &mut self.requests, step, now);
            }
            Then::Describe => unreachable!("`run_system` sends table descriptions"),
        }
        self.requests.answered(caller);
    }

    /// Resumes all requests that were waiting for the event `over`, which has now happened.
    #[inline]
    pub(in crate::shard) fn resume_all(&mut self, over: Wait) {
        let mut queue = self.requests.waiting.take(over);
        while let Some(request) = self.requests.waiting.next(&mut queue) {
            self.resume(request);
            // A step of the control plane that was just resumed can queue another step, whose log position may already
            // be reached. So check the queue again before leaving the loop.
            if queue.is_empty() && matches!(over, Wait::Chosen(_)) {
                queue = self.requests.waiting.take(over);
            }
        }
    }

    /// Runs the requests whose page reads have completed, successfully or not.
    pub(in crate::shard) fn resume_page_waits(&mut self) {
        let mut arrived = std::mem::take(&mut self.arrived);
        arrived.drain(..).for_each(|page| self.resume_all(Wait::Page(page)));
        self.arrived = arrived;
    }

    /// Runs the requests that were waiting for a split which has finished or was abandoned. Requests may also wait for
    /// the first election in a split's child group, or for a round of heartbeats. Returns the time at which the next
    /// wait for an election expires, or None if
    /// there is none.
    pub(in crate::shard) fn resume_fenced(&mut self) -> Option<Nanos> {
        let overdue_at = self.groups.expire_first_elections();
        if self.requests.waiting.counts().fence == 0 {
            return None;
        }
        let fenced = |wait| if let Wait::Fence(group) = wait { Some(group) } else { None };
        for group in self.requests.waiting.awaited(fenced) {
            if self.groups.replica(group).is_splitting()
                || self.groups.expects_leader(group)
                || self.groups.cluster().is_some_and(|it| it.awaits_round(group))
            {
                continue;
            }
            self.groups.tables.follow(&self.groups.store, group);
            if planted::has(Bug::WaitedIsLost) && !self.groups.leads(group) {
                self.requests.fail_queue(
                    Wait::Fence(group),
                    &Refusal::leadership_lost(),
                    &Refusal::leadership_lost(),
                );
            }
            self.resume_all(Wait::Fence(group));
        }
        overdue_at.filter(|_| self.requests.waiting.counts().fence > 0)
    }

    /// Runs the requests that wait for change queues, if a queue has changed or a request's deadline may have passed. A
    /// *change queue* holds a partition's records of writes until the indexes, the stream and other regions have
    /// received them. Returns when to check again, or None if no such request waits.
    pub(in crate::shard) fn resume_queue_waits(&mut self) -> Option<Nanos> {
        let (check_at, now) = (&mut self.groups.watch.check_at, self.groups.now);
        let is_due = std::mem::take(&mut self.groups.agenda.has_news)
            || now >= *check_at
            || self.groups.stopping;
        if is_due && self.requests.waiting.counts().queues > 0 {
            *check_at = now + QUEUES_CHECK_NANOS;
            self.resume_all(Wait::Queues);
        }
        (self.requests.waiting.counts().queues > 0).then_some(self.groups.watch.check_at)
    }

    /// Resumes the splits and the requests that wait for transactions' locks to be released. Returns when to check
    /// again.
    pub(in crate::shard) fn resume_lock_waits(&mut self) -> Option<Nanos> {
        self.groups.propose_deferred_splits();
        if self.requests.waiting.counts().locks == 0 {
            return None;
        }
        let (is_due, check_at) = self.groups.lock_waits.poll(self.groups.now);
        if is_due {
            self.resume_all(Wait::Locks);
        }
        Some(check_at)
    }

    /// Continues the requests that have yielded because an earlier turn's CPU budget was spent, until this turn's
    /// budget is spent. Tables are served round-robin, and so are the requests of each table.
    pub(in crate::shard) fn resume_slices(&mut self) {
        self.items.budget.renew();
        while !self.items.budget.is_spent()
            && let Some(Request { caller, then }) = self.requests.waiting.pop_turn()
        {
            let Then::Run(payload, progress) = then else {
                unreachable!("only requests yield, never responses")
            };
            let is_overdue = self.groups.now.since(caller.arrived_at) >= PAGE_NANOS_MAX
                && matches!(progress.as_deref(), Some(Progress::Page(page)) if page.is_started());
            // End a read early if it has taken too long, if the shard is stopping, or if its client is not reading
            // responses. If the reads of such a client ran to their end, their full-size responses would pile up in
            // memory.
            if is_read(caller.kind)
                && (is_overdue
                    || self.groups.stopping
                    || self.requests.connections.is_backlogged(caller.conn))
            {
                self.end_read(caller, Payload::Copied(payload), progress);
                continue;
            }
            // Call `dispatch` instead of `run`. `run` could queue a write behind the writes that wait for space, and
            // the write would lose its chance to use this turn's CPU budget.
            let outcome = self.dispatch(caller, &payload, progress);
            self.apply_outcome(caller, Payload::Copied(payload), outcome);
        }
        self.requests.waiting.rotate_turns();
        self.items.budget.renew();
    }

    /// Ends a read early, and responds with what it has gathered so far. A read that has gathered nothing waits
    /// instead, if possible, until its client reads responses again.
    fn end_read(&mut self, caller: Caller, payload: Payload<'_>, progress: Option<Box<Progress>>) {
        // A connection with thousands of unanswered requests would stay paused forever.
        let may_wait = self.requests.connections.kept(caller.conn).is_some()
            && self.requests.waiting.counts().outbox < UNANSWERED_PAUSE as usize / 4;
        if may_wait && !self.groups.stopping && !progress.as_deref().is_some_and(Progress::has_read)
        {
            if self.requests.connections.is_router(caller.conn) {
                let lane = Lane::of(&self.groups, caller, payload.bytes()).of_replies(caller);
                return self.suspend(Wait::Share(lane), caller, payload, progress);
            }
            self.requests.connections.pause(caller.conn);
            return self.suspend(Wait::Outbox(caller.conn), caller, payload, progress);
        }
        self.cut_short(caller, progress, &overloaded("the read cannot continue", 10));
        self.requests.done_with(payload);
    }

    /// Handles the loss of leadership: fails the requests that wait for the group's slots.
    pub(in crate::shard) fn on_step_down(&mut self, group: GroupOrdinal) {
        if planted::has(Bug::KeepWaitingAfterLead) {
            return;
        }
        let (not_leader, lost) = (self.groups.not_leader(group), Refusal::leadership_lost());
        let lost = if planted::has(Bug::LostIsRefused) { &not_leader } else { &lost };
        let slots = Mark::Slot(group, Slot(u64::MAX), self.groups.term(group));
        self.requests.fail_queue(Wait::Chosen(slots), lost, &not_leader);
        self.groups.end_term(group);
        if self.control.system.group == Some(group) {
            self.requests.refuse_changes(lost);
            self.control.system.forget();
        }
    }
}
