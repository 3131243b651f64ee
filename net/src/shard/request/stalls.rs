//! Stalled writes: those for which the store or a follower has no space right now.
//!
//! Each [`Tenant`] has a queue, and its later writes join that queue. Writes therefore slow down smoothly, and are
//! rejected only when the queues are full. No write waits in another tenant's queue.

use std::cmp::Reverse;

use forebay_core::ids::GroupId;
use forebay_core::message::{ArchivedChangeRequest, ArchivedFeedRequest, Kind};
use forebay_storage::store::Tenant;

use super::Requests;
use super::dispatch::{Outcome, Payload, message, table_named};
use super::waiting::{Request, Then, Wait};
use crate::replication::Replication;
use crate::shard::groups::Groups;
use crate::shard::{Caller, Shard};

/// A tenant's writes that may stall again in one turn while the followers' window is full. If its groups have no
/// credit, every turn would otherwise run the entire queue in vain.
const FUTILE_MAX: usize = 16;

/// The tenant that a request writes to. Services name a group, and clients a table.
pub(super) fn tenant_of(groups: &Groups, caller: Caller, payload: &[u8]) -> Tenant {
    let id = match caller.kind {
        Kind::Change => match message(payload) {
            Ok(ArchivedChangeRequest::Partition(group, _)) => Some(group),
            _ => None,
        },
        Kind::Feed => match message(payload) {
            Ok(ArchivedFeedRequest::Command { group, .. }) => Some(group),
            _ => None,
        },
        _ => return groups.tables.tenant(table_named(caller, payload).unwrap_or(0)),
    };
    let group = id.and_then(|id| groups.running(GroupId(id.to_native())));
    group.map_or_else(Tenant::default, |group| groups.store.groups.tenant(group))
}

/// Whether a write has to wait behind earlier ones.
#[inline]
pub(super) fn must_queue(
    groups: &Groups,
    requests: &Requests,
    caller: Caller,
    payload: &[u8],
) -> bool {
    requests.waiting.counts().space > 0
        && requests.waiting.has_stalled(tenant_of(groups, caller, payload))
}

impl Shard {
    /// Runs stalled writes while there is space, first those of the tenant that has written least.
    pub(in crate::shard) fn resume_stalled(&mut self) {
        if self.requests.waiting.counts().space == 0 {
            return;
        }
        let mut tenants = std::mem::take(&mut self.stalled_tenants);
        let shares = &self.groups.store.checkpointer.shares;
        tenants
            .extend(self.requests.waiting.stalled_tenants().map(|it| (shares.lag_bytes(it), it)));
        tenants.sort_unstable_by_key(|it| Reverse(*it));
        for (_, tenant) in tenants.drain(..) {
            if !self.groups.has_space(tenant) {
                break;
            }
            self.resume_tenant(tenant);
        }
        self.stalled_tenants = tenants;
    }

    /// A write whose group is changing its members or leader keeps its position, but does not block those behind it.
    fn resume_tenant(&mut self, tenant: Tenant) {
        let wait = Wait::Stalled(tenant);
        let (mut queue, mut futile) = (self.requests.waiting.take(wait), 0);
        while self.groups.has_space(tenant)
            && let Some(Request { caller, then }) = self.requests.waiting.next(&mut queue)
        {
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
                    continue;
                }
                outcome => self.apply_outcome(caller, Payload::Copied(payload), outcome),
            }
            self.requests.connections.unstalled(caller.conn, self.requests.waiting.is_crowded());
            // Arrival approximates the start of the stall: a write stalls in its first turn, or as
            // soon as its page is read.
            let waited = self.groups.now.since(caller.arrived_at);
            self.groups.context.metrics.writes_stalled_nanoseconds.add(waited);
        }
        self.requests.waiting.put_back(wait, queue);
    }
}
