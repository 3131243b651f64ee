//! Repairs members whose state is corrupt: moves leadership away, stops the state, and requests a copy.
//!
//! ```text
//!   Store: a page is corrupt ─► leader? ─ yes ─► transfers leadership to an up-to-date storage replica
//!                                 │ no                    │ none: it keeps serving what it can read
//!                                 ▼                       ▼
//!                     follows a leader ─► its state is stopped ─► requests a copy ─► complete
//! ```
//!
//! [`forebay_storage::store::Repair`] detects the corruption, and [`super::state_transfer`] makes the copy. A state
//! is stopped only while the group has a leader and another storage replica, because a partly readable last
//! replica is better than none. A removed member's corrupt state is stopped when it would block the drop.
//!
//! A stopped member reports that it has no state, so it gets no leadership. It rejects eventually consistent
//! reads, and clients try another replica.

use forebay_core::ids::{GroupId, Slot};
use forebay_core::paxos::{At, MemberId, MemberRole, RoleName};
use forebay_core::time::Nanos;
use forebay_storage::store::{GroupOrdinal, Store};

use super::Replication;
use super::member::Members;
use super::state_transfer::Want;

/// A member that cannot be stopped yet is looked at again after this.
const AGAIN_NANOS: u64 = 100 * Nanos::PER_MILLI;
/// Between two attempts to hand over: longer than one lasts, because writes wait for it.
const HAND_OVER_AGAIN_NANOS: u64 = 500 * Nanos::PER_MILLI;

impl Replication {
    /// Stops the corrupt states of groups that are no longer needed, so that checkpoints do not wait for them.
    pub fn stop_unneeded(&mut self, store: &mut Store, is_unneeded: impl Fn(GroupId) -> bool) {
        let mut damaged = std::mem::take(&mut self.members.damaged);
        damaged.retain(|ordinal| {
            let is_damaged =
                store.groups.is_state_damaged(*ordinal) && !store.groups.is_stopped(*ordinal);
            let may_stop = is_damaged && store.groups.may_stop(*ordinal);
            let stops = may_stop && is_unneeded(store.groups.id(*ordinal));
            if stops {
                store.stop_state(*ordinal);
                let member = self.members.find(*ordinal);
                // A lead ends with its group.
                if member.is_some_and(|it| it.replica.figures().role != RoleName::Leading) {
                    self.members.set_stopped(*ordinal, true);
                }
            }
            !stops
        });
        self.members.damaged = damaged;
    }
}

impl Members {
    /// Gets damaged states replaced. When to come back, if there are some that have to wait.
    pub(super) fn repair(&mut self, store: &mut Store, now: Nanos) -> Option<Nanos> {
        store.repair.take_damaged(&mut self.damaged);
        if self.damaged.is_empty() {
            return None;
        }
        let mut damaged = std::mem::take(&mut self.damaged);
        damaged.retain(|ordinal| !self.begin_repair(store, *ordinal, now));
        self.damaged.append(&mut damaged);
        (!self.damaged.is_empty()).then(|| now + AGAIN_NANOS)
    }

    /// Whether nothing more is to be begun.
    fn begin_repair(&mut self, store: &mut Store, ordinal: GroupOrdinal, now: Nanos) -> bool {
        let Some(member) = self.find(ordinal) else { return true };
        let role = member.replica.figures().role;
        if member.serves {
            if now >= member.hand_over_at {
                member.hand_over_at = now + HAND_OVER_AGAIN_NANOS;
                self.hand_over_damaged(store, ordinal, now);
            }
            return false;
        }
        let follows = role == RoleName::Following && member.replica.follows().is_some();
        if !follows || self.sources(ordinal).is_empty() || !store.groups.may_stop(ordinal) {
            return false;
        }
        store.stop_state(ordinal);
        self.set_stopped(ordinal, true);
        let at_least = store.groups.applied_slot(ordinal).max(Slot(1));
        self.wants(ordinal, Want { from: None, at_least });
        true
    }

    /// Transfers leadership to a member whose state is intact, as far as is known.
    fn hand_over_damaged(&mut self, store: &mut Store, ordinal: GroupOrdinal, now: Nanos) {
        let Members { liveness, list, effects, .. } = self;
        let Some(member) = list[ordinal.0 as usize].as_deref_mut() else { return };
        let at = At { now, liveness, random: 0 };
        let known = member.replica.configuration().map(|at| at.configuration);
        let members = known.iter().flat_map(|configuration| configuration.members());
        let whole: Vec<MemberId> = members
            .filter(|other| other.id != member.id && other.role == MemberRole::Storage)
            .filter(|other| member.replica.may_promote(other.id))
            .map(|other| other.id)
            .collect();
        for other in whole {
            if member.replica.hand_over(other, at, effects).is_ok() {
                break;
            }
        }
        self.carry_out(store, ordinal);
    }

    /// The member's state is damaged and waits for another one, or is whole.
    pub(super) fn set_stopped(&mut self, ordinal: GroupOrdinal, stopped: bool) {
        let Some(member) = self.find(ordinal) else { return };
        if member.stopped != stopped {
            member.stopped = stopped;
            member.replica.set_damaged(stopped);
            self.touch(ordinal);
        }
    }
}
