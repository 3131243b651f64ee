//! Lets only a few of an [overloaded](super::overload) table's writes begin at a time.
//!
//! A write cannot be refused while it waits for a page read or for its quorum. With hundreds of writes in those stages, a
//! dip in the shard's speed would make all of them time out, and their clients would send them again. So the rest wait at
//! the table's gate, where they [expire](super::expiry) in time, and without having cost a page read.

use crate::shard::Shard;
use crate::shard::request::dispatch::Payload;
use crate::shard::request::waiting::{Request, Then, Wait};

impl Shard {
    /// Whether the write that has just been admitted has to wait at its table's gate.
    #[inline]
    pub(in crate::shard) fn must_wait_at_gate(&self, table: u64) -> bool {
        self.requests.waiting.has(Wait::Gate(table))
            || !self.requests.overload.may_begin(table, 1, self.groups.now)
    }

    /// Runs the writes that may begin, because others have ended.
    pub(in crate::shard) fn resume_gated(&mut self) {
        for (table, mut waiting) in Vec::from_iter(self.requests.waiting.gates()) {
            while (self.requests.overload.may_begin(table, waiting, self.groups.now)
                || self.groups.stopping)
                && let Some(Request { caller, then }) = self.requests.waiting.pop(Wait::Gate(table))
            {
                let Then::Run(payload, _) = then else {
                    unreachable!("only requests wait at a gate, never responses")
                };
                waiting -= 1;
                self.end_stall(caller);
                let served_halves = self.items.metering.admission.served_halves();
                let is_saturated = self.requests.fair.is_saturated(served_halves);
                self.throttle_and_run(caller, Payload::Copied(payload), is_saturated);
            }
        }
    }
}
