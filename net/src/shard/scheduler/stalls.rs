//! Stalled writes: those for which the store or a follower has no space right now.
//!
//! A stalled write waits in its [`Lane`], and later writes of that lane join it. Writes therefore slow down smoothly, and
//! none waits in another table's queue.

use std::cmp::Reverse;

use forebay_core::time::Nanos;

use super::{Class, Lane};
use crate::replication::Replication;
use crate::shard::groups::Groups;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::{Outcome, Payload};
use crate::shard::request::waiting::{Request, Then, Wait};
use crate::shard::{Caller, Shard};

/// A lane's writes that may stall again in one turn while the followers' window is full. If its groups have no
/// credit, every turn would otherwise run the entire queue in vain.
const FUTILE_MAX: usize = 16;
/// How often waiting elastic work looks for slack, if nothing else causes a turn.
const ELASTIC_LOOK_NANOS: u64 = 2 * Nanos::PER_MILLI;

/// Whether a write has to wait behind earlier ones.
#[inline]
pub(in crate::shard) fn must_queue(
    groups: &Groups,
    requests: &Requests,
    caller: Caller,
    payload: &[u8],
) -> bool {
    requests.waiting.counts().space > 0
        && requests.waiting.has(Wait::Stalled(Lane::of(groups, caller, payload)))
}

impl Shard {
    /// Runs stalled writes while there is space, first those of the table that has written least.
    pub(in crate::shard) fn resume_stalled(&mut self) {
        if self.requests.waiting.counts().space == 0 {
            return;
        }
        let mut lanes = std::mem::take(&mut self.stalled_lanes);
        let shares = &self.groups.store.checkpointer.shares;
        lanes.extend(self.requests.waiting.lanes().map(|it| (shares.lag_bytes(it.tenant), it)));
        lanes.sort_unstable_by_key(|(lag_bytes, it)| (Reverse(*lag_bytes), it.class, it.tenant));
        for (_, lane) in lanes.drain(..) {
            if !self.groups.has_space(lane.tenant.base()) {
                break;
            }
            self.resume_lane(lane);
        }
        self.stalled_lanes = lanes;
    }

    /// Runs stalled writes if it is their turn to go before the entries that followers here have buffered.
    pub(in crate::shard) fn resume_stalled_before_followers(&mut self) {
        let due = self.groups.replication.as_deref().filter(|it| it.members.do_leaders_go_first());
        let Some(before_bytes) = due.map(Replication::proposed_bytes) else { return };
        self.shed_expired();
        self.resume_stalled();
        let replication = self.groups.replication.as_deref_mut().expect("it was just found");
        replication.members.count_gone_first(replication.proposed_bytes() - before_bytes);
    }

    /// When elastic work next looks for slack, if any waits.
    pub(in crate::shard) fn elastic_due_at(&self) -> Option<Nanos> {
        let waiting = &self.requests.waiting;
        (waiting.counts().space > 0 && waiting.lanes().any(|it| it.class == Class::Elastic))
            .then(|| self.groups.now + ELASTIC_LOOK_NANOS)
    }

    /// A write whose group is changing its members or leader keeps its position, but does not block those behind it.
    fn resume_lane(&mut self, lane: Lane) {
        let wait = Wait::Stalled(lane);
        let (mut queue, mut futile) = (self.requests.waiting.take(wait), 0);
        while self.groups.has_space(lane.tenant)
            && let Some(Request { caller, then }) = self.requests.waiting.next(&mut queue)
        {
            if lane.class == Class::Elastic
                && !self.groups.is_overdue(caller)
                && !self.groups.admits_elastic(0)
            {
                self.requests.waiting.push(wait, Request { caller, then });
                break;
            }
            let Then::Run(payload, progress) = then else {
                unreachable!("only requests stall, never responses")
            };
            match self.dispatch(caller, &payload, progress).or_else(Outcome::wait_if_temporary) {
                Ok(Outcome::Wait(Wait::Space, progress)) => {
                    let then = Then::Run(payload, progress);
                    self.requests.waiting.push(wait, Request { caller, then });
                    let replication = self.groups.replication.as_deref();
                    futile += usize::from(replication.is_some_and(Replication::holds_writes));
                    if futile == FUTILE_MAX {
                        break;
                    }
                }
                outcome => {
                    self.apply_outcome(caller, Payload::Copied(payload), outcome);
                    if lane.class == Class::Client {
                        self.end_stall(caller);
                    }
                }
            }
        }
        self.requests.waiting.put_back(wait, queue);
    }

    /// Counts a client's write that begins to wait for space or for a brake. A service's request does not count, because
    /// it pauses no connection, and waits on purpose.
    pub(in crate::shard) fn begin_stall(&mut self, caller: Caller) {
        self.requests.connections.stalled(caller.conn, self.requests.waiting.is_crowded());
        self.groups.context.metrics.writes_stalled.add(1);
    }

    pub(super) fn end_stall(&mut self, caller: Caller) {
        self.requests.connections.unstalled(caller.conn, self.requests.waiting.is_crowded());
        // Arrival approximates the start of the stall: a write stalls in its first turn, or as soon as its page is read.
        let waited = self.groups.now.since(caller.arrived_at);
        self.groups.context.metrics.writes_stalled_nanoseconds.add(waited);
    }
}
