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

use super::member::Members;
use super::state_transfer::Want;

/// A member that cannot be stopped yet is looked at again after this.
const AGAIN_NANOS: u64 = 100 * Nanos::PER_MILLI;
/// Between two attempts to hand over: longer than one lasts, because writes wait for it.
const HAND_OVER_AGAIN_NANOS: u64 = 500 * Nanos::PER_MILLI;

impl Members {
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

/// The members whose corrupt state is yet to be stopped.
#[derive(Debug, Default)]
pub(super) struct Repairs {
    pub(super) damaged: Vec<GroupOrdinal>,
}

impl Repairs {
    /// Begins the repairs that can begin. Returns when to try the others again.
    pub(super) fn turn(
        &mut self,
        members: &mut Members,
        store: &mut Store,
        now: Nanos,
    ) -> Option<Nanos> {
        store.repair.take_damaged(&mut self.damaged);
        self.damaged.retain(|ordinal| !begin_repair(members, store, *ordinal, now));
        (!self.damaged.is_empty()).then(|| now + AGAIN_NANOS)
    }

    pub(super) fn stop_unneeded(
        &mut self,
        members: &mut Members,
        store: &mut Store,
        is_unneeded: impl Fn(GroupId) -> bool,
    ) {
        self.damaged.retain(|ordinal| {
            let is_damaged =
                store.groups.is_state_damaged(*ordinal) && !store.groups.is_stopped(*ordinal);
            let may_stop = is_damaged && store.groups.may_stop(*ordinal);
            let stops = may_stop && is_unneeded(store.groups.id(*ordinal));
            if stops {
                store.stop_state(*ordinal);
                let member = members.find(*ordinal);
                // A lead ends with its group.
                if member.is_some_and(|it| it.replica.figures().role != RoleName::Leading) {
                    members.set_stopped(*ordinal, true);
                }
            }
            !stops
        });
    }
}

/// Whether nothing more is to be begun.
fn begin_repair(
    members: &mut Members,
    store: &mut Store,
    ordinal: GroupOrdinal,
    now: Nanos,
) -> bool {
    let Some(member) = members.find(ordinal) else { return true };
    let role = member.replica.figures().role;
    if member.serves {
        if now >= member.hand_over_at {
            member.hand_over_at = now + HAND_OVER_AGAIN_NANOS;
            hand_over_damaged(members, store, ordinal, now);
        }
        return false;
    }
    let follows = role == RoleName::Following && member.replica.follows().is_some();
    if !follows || members.sources(ordinal).is_empty() || !store.groups.may_stop(ordinal) {
        return false;
    }
    store.stop_state(ordinal);
    members.set_stopped(ordinal, true);
    let at_least = store.groups.applied_slot(ordinal).max(Slot(1));
    members.wants(ordinal, Want { from: None, at_least });
    true
}

/// Transfers leadership to a member whose state is intact, as far as is known.
fn hand_over_damaged(members: &mut Members, store: &mut Store, ordinal: GroupOrdinal, now: Nanos) {
    let Members { liveness, list, effects, .. } = members;
    let Some(member) = list[ordinal.0 as usize].as_deref_mut() else { return };
    let at = At { now, liveness, random: 0 };
    let known = member.replica.configuration().map(|at| at.configuration);
    let listed = known.iter().flat_map(|configuration| configuration.members());
    let whole: Vec<MemberId> = listed
        .filter(|other| other.id != member.id && other.role == MemberRole::Storage)
        .filter(|other| member.replica.may_promote(other.id))
        .map(|other| other.id)
        .collect();
    for other in whole {
        if member.replica.hand_over(other, at, effects).is_ok() {
            break;
        }
    }
    members.carry_out(store, ordinal);
}
