//! Lets only a few of an [overloaded](super::overload) table's writes wait for page reads at a time.
//!
//! A write is not refused while it waits for a page, because reads for refused writes would keep the device from all
//! others. With hundreds of such writes, a dip in the shard's speed would make all of them time out. So further writes that
//! miss the cache wait at the table's *gate*, where they [expire](super::expiry) in time.

use crate::shard::Shard;
use crate::shard::request::dispatch::Payload;
use crate::shard::request::waiting::{Request, Then, Wait};

impl Shard {
    /// Whether one more of the table's sheddable writes may wait for a page.
    pub(in crate::shard) fn is_gate_open(&self, table: u64) -> bool {
        let writes_max = self.requests.overload.reading_writes_max(table, self.groups.now);
        writes_max.is_none_or(|max| self.requests.waiting.reading_writes(table) < max)
    }

    /// Runs the writes at the open gates.
    pub(in crate::shard) fn resume_gated(&mut self) {
        for table in Vec::from_iter(self.requests.waiting.gates()) {
            while self.is_gate_open(table)
                && let Some(Request { caller, then }) = self.requests.waiting.pop(Wait::Gate(table))
            {
                let Then::Run(payload, progress) = then else {
                    unreachable!("only requests wait at a gate, never responses")
                };
                // Behind the stalled writes, it would only come back here.
                let outcome = self.dispatch(caller, &payload, progress);
                self.apply_outcome(caller, Payload::Copied(payload), outcome);
            }
        }
    }
}
