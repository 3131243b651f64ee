//! Refuses the queued writes of an [overloaded](super::overload) table that have waited too long.

use forebay_core::time::Nanos;

use super::Class;
use crate::refusal::Refusal;
use crate::shard::request::dispatch::{Payload, Progress};
use crate::shard::request::waiting::{Request, Then, Wait};
use crate::shard::{Caller, Shard};

/// The queues are checked so many times in each target time.
const CHECKS_PER_TARGET: u64 = 20;
/// The shortest time between checks, because each visits every queued write.
const CHECK_NANOS_MIN: u64 = 5 * Nanos::PER_MILLI;
/// The longest time between checks, because a hold is recognised only if several of them see it.
const CHECK_NANOS_MAX: u64 = 25 * Nanos::PER_MILLI;

/// A transaction's step can stall between its locks, and a rejection would not release them.
fn has_had_effect(progress: &Progress) -> bool {
    progress.has_written()
        || matches!(progress, Progress::Transact(slices, ..) if slices.is_locking)
}

impl Shard {
    /// Checks all queues of clients' writes, if that is due.
    pub(in crate::shard) fn shed_expired(&mut self) {
        let now = self.groups.now;
        if self.expiry_due_at().is_none_or(|at| at > now) {
            return;
        }
        let overload = &mut self.requests.overload;
        let pause_nanos = overload.target_nanos / CHECKS_PER_TARGET;
        overload.check_at = now + pause_nanos.clamp(CHECK_NANOS_MIN, CHECK_NANOS_MAX);
        let lanes = self.requests.waiting.lanes().filter(|it| it.class == Class::Client);
        let stalled = lanes.map(|it| (Wait::Stalled(it), !self.groups.has_space(it.tenant)));
        let braked = self.groups.brakes.groups().map(|it| (Wait::Brake(it), true));
        let gated = self.requests.waiting.gates().map(|it| (Wait::Gate(it), false));
        for (wait, is_held) in Vec::from_iter(stalled.chain(braked).chain(gated)) {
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
                caller.is_sheddable() && !progress.as_deref().is_some_and(has_had_effect);
            if may_refuse && self.requests.overload.expires(caller, is_held, now) {
                if wait.is_client_stall() {
                    self.end_stall(caller);
                }
                self.shed(caller, Payload::Copied(payload));
            } else {
                let then = Then::Run(payload, progress);
                self.requests.waiting.push(wait, Request { caller, then });
            }
        }
    }

    /// Refuses a write because of overload.
    pub(in crate::shard) fn shed(&mut self, caller: Caller, payload: Payload<'_>) {
        let refusal = Refusal::shed();
        self.groups.context.metrics.writes_shed.add(1);
        let refusal = refusal.retry_after(self.requests.overload.target_nanos / 4);
        match caller.may_be_shed {
            // A router holds a native client's write after this error, also a transaction's step.
            false => self.requests.send_refusal(caller, &refusal),
            true => self.requests.refuse_unstarted(caller, payload.bytes(), refusal),
        }
        self.requests.done_with(payload);
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::transaction::Slices;

    use super::*;

    #[test]
    fn a_transactions_step_can_expire_only_until_it_begins_to_lock() {
        let has_had_effect = [false, true].map(|is_locking| {
            let mut slices = Slices::default();
            slices.is_locking = is_locking;
            has_had_effect(&Progress::Transact(slices, Default::default(), None))
        });
        assert_eq!(has_had_effect, [false, true]);
    }
}
