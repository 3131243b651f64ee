//! Refuses the queued writes of an [overloaded](super::overload) table that have waited too long.

use forebay_core::admission::OVERLOAD_THROTTLE;
use forebay_core::message::ErrorCode;
use forebay_core::time::Nanos;

use super::Class;
use crate::refusal::Refusal;
use crate::shard::request::dispatch::{Payload, Progress};
use crate::shard::request::waiting::{Request, Then, Wait};
use crate::shard::{Caller, Shard};

/// The queues are checked so many times in each target time.
const CHECKS_PER_TARGET: u64 = 20;
/// The same for a long target. A hold is recognised only if several checks see it.
const CHECK_NANOS_MAX: u64 = 25 * Nanos::PER_MILLI;

impl Shard {
    /// Checks all queues of clients' writes, if that is due.
    pub(in crate::shard) fn shed_expired(&mut self) {
        let now = self.groups.now;
        if self.expiry_due_at().is_none_or(|at| at > now) {
            return;
        }
        let overload = &mut self.requests.overload;
        overload.check_at = now + (overload.target_nanos / CHECKS_PER_TARGET).min(CHECK_NANOS_MAX);
        let lanes = self.requests.waiting.lanes().filter(|it| it.class == Class::Client);
        let stalled = lanes.map(|it| (Wait::Stalled(it), !self.groups.has_space(it.tenant)));
        let braked = self.groups.brakes.groups().map(|it| (Wait::Brake(it), true));
        for (wait, is_held) in Vec::from_iter(stalled.chain(braked)) {
            self.shed_expired_in(wait, is_held);
        }
    }

    /// When [`Shard::shed_expired`] next has work, if any write can expire.
    pub(in crate::shard) fn expiry_due_at(&self) -> Option<Nanos> {
        let (waiting, overload) = (&self.requests.waiting, &self.requests.overload);
        (waiting.counts().space > 0 && !overload.is_empty()).then_some(overload.check_at)
    }

    /// `is_held`: the queue waits for a brake or the pacer, and not for an election. It checks every write, because one
    /// that has waited elsewhere first is behind younger ones.
    fn shed_expired_in(&mut self, wait: Wait, is_held: bool) {
        let (mut queue, now) = (self.requests.waiting.take(wait), self.groups.now);
        while let Some(Request { caller, then }) = self.requests.waiting.next(&mut queue) {
            let Then::Run(payload, progress) = then else {
                unreachable!("only requests stall, never responses")
            };
            let may_refuse =
                caller.is_sheddable() && !progress.as_deref().is_some_and(Progress::has_written);
            if may_refuse && self.requests.overload.expires(caller, is_held, now) {
                self.end_stall(caller);
                self.shed(caller, Payload::Copied(payload));
            } else {
                let then = Then::Run(payload, progress);
                self.requests.waiting.push(wait, Request { caller, then });
            }
        }
    }

    /// Refuses a write because of overload.
    pub(in crate::shard) fn shed(&mut self, caller: Caller, payload: Payload<'_>) {
        let refusal = Refusal::constant(ErrorCode::Overloaded, OVERLOAD_THROTTLE);
        self.groups.context.metrics.writes_shed.add(1);
        let refusal = refusal.retry_after(self.requests.overload.target_nanos / 4);
        self.requests.refuse_unstarted(caller, payload.bytes(), refusal);
        self.requests.done_with(payload);
    }
}
