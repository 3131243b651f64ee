//! When a storage replica gives up its state to be rebuilt in place, and when a member can be rebuilt at all.
//!
//! **Rule (incomplete replicas).** A state that the group may still need is not given up. The group needs it no
//! longer when two other storage replicas have durable checkpoints that are at least as new. The trim slot shows
//! that for a member that fell behind. In an idle group the trim slot stands still, so a member with a corrupt state
//! asks the others itself.

use forebay_core::ids::Slot;
use forebay_core::message::peer::{DigestMessage, DigestStep};
use forebay_core::paxos::{MemberId, MemberRole, RoleName};
use forebay_core::planted::{self, Bug};
use forebay_core::time::Nanos;
use forebay_storage::store::{GroupOrdinal, Store};

use super::super::member::Members;
use super::transfer::Shard;
use crate::link::Links;

/// A member whose log stands still behind its source's for so long needs what its leader cannot read.
const STALLED_NANOS: u64 = 3 * Nanos::PER_SECOND;
/// Between two questions to the other storage replicas.
const ASK_NANOS: u64 = 250 * Nanos::PER_MILLI;

/// The other storage replicas that have told a digest: each has a complete state in a durable checkpoint.
#[derive(Debug, Default)]
pub(super) struct Vouchers {
    /// The last slot that was chosen here when they were asked first.
    slot: Option<Slot>,
    ask_at: Nanos,
    told: Vec<MemberId>,
}

impl Vouchers {
    pub(super) fn are_enough(&self) -> bool {
        self.told.len() >= 2
    }

    /// Asks the others if the member's state is corrupt. The question also has them write a checkpoint.
    pub(super) fn ask(&mut self, shard: &mut Shard<'_>, links: &mut Links, group: GroupOrdinal) {
        let member = shard.members.get(group);
        if !member.stopped || member.role != MemberRole::Storage {
            return;
        }
        if shard.now >= self.ask_at {
            self.ask_at = shard.now + ASK_NANOS;
            let chosen = member.replica.figures().chosen_slot;
            self.slot.get_or_insert(chosen);
            let others = shard.members.sources(group).into_iter();
            for (route, peer) in others.filter_map(|id| shard.members.route_to(group, id)) {
                links.send_large(peer, &DigestStep::new(route, chosen, DigestMessage::Ask));
            }
        }
        shard.agenda.wake_by(self.ask_at);
    }

    pub(super) fn receive(&mut self, from: MemberId, slot: Slot, message: DigestMessage) {
        let is_new = self.slot.is_some_and(|asked| slot >= asked) && !self.told.contains(&from);
        if is_new && matches!(message, DigestMessage::Tells(_)) {
            self.told.push(from);
        }
    }
}

/// Makes a log replica of a storage replica that waits for a copy, if its group no longer needs its state. It votes
/// again from then on, also while it waits for its turn.
pub(super) fn demote(
    members: &mut Members,
    store: &mut Store,
    group: GroupOrdinal,
    is_vouched: bool,
) {
    #[cfg(test)]
    if members.only_snapshots {
        return;
    }
    let Some(member) = members.find(group) else { return };
    let is_unneeded =
        is_vouched || member.replica.is_state_superseded() || planted::has(Bug::DropNeededState);
    let follows = member.replica.figures().role == RoleName::Following
        && member.replica.follows().is_some()
        && !member.watched.has_ended();
    let waits = member.role == MemberRole::Storage && member.want.is_some();
    if waits && is_unneeded && follows && store.demote(group) {
        member.replica.drop_state();
        (member.role, member.checkpoint) = (MemberRole::Log, Slot(0));
        member.compared.forget_told();
        members.checkpointed.retain(|(of, _)| *of != group);
        members.vouch_after_install(store, group);
        members.touch(group);
    }
}

/// A source has applied `slot`.
pub(super) fn note_source_at(members: &mut Members, group: GroupOrdinal, slot: Slot, now: Nanos) {
    let chosen = members.get(group).replica.figures().chosen_slot;
    let behind = &mut members.progress(group, now).behind;
    if slot > chosen && behind.is_none_or(|(stood_at, _)| stood_at != chosen) {
        *behind = Some((chosen, now));
    }
}

/// Whether the member has no state to keep, and follows the log.
pub(super) fn can_rebuild(members: &Members, group: GroupOrdinal, now: Nanos) -> bool {
    #[cfg(test)]
    if members.only_snapshots {
        return false;
    }
    let member = members.get(group);
    let chosen = member.replica.figures().chosen_slot;
    let behind = member.progress.as_ref().and_then(|progress| progress.behind);
    let is_stalled =
        behind.is_some_and(|(slot, since)| slot == chosen && now >= since + STALLED_NANOS);
    member.role == MemberRole::Log && !is_stalled
}
