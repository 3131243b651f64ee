//! The dependencies between the two halves of a split, which otherwise have separate leaders and logs.
//!
//! ```text
//!   parent's log   … 98 │ 99: split │ 100 …      kept until two storage replicas have durable roots of both halves
//!   child's members     └► created by each member that passes 99: until then, "absent" proves nothing
//! ```
//!
//! **Rule (slot continuity).** A checkpoint of the parent lets the slots up to a split be trimmed only where the child
//! has a durable root too. A shard without a member of the child asks the child's leader, which it finds through the
//! system group's leader. It remembers the result in memory, as soon as the child's replicas report it, because the
//! child may leave this shard later.
//!
//! **Rule (every path).** An absent member of the child counts as lost only if its shard will never create it: the
//! shard was asked, and the parent's member there has passed the split or was removed. A shard that was absent for
//! several splits has no member of the parent yet, so the same goes for the members of earlier ancestors.

use forebay_core::ids::{GroupId, Slot};
use forebay_core::liveness::Peer;
use forebay_core::message::peer::MemberStep;
use forebay_core::paxos::{MemberId, MemberRole};
use forebay_core::split::{Lineage, Origin};
use forebay_core::time::Nanos;
use forebay_storage::store::{GroupOrdinal, Store};

use super::member::Members;

fn origin_of(store: &Store, group: GroupOrdinal) -> Option<Origin> {
    store.groups.lineage(group).and_then(Lineage::origin)
}

/// Two storage replicas of the group have everything up to `slot` in durable checkpoints: also what it began
/// with, if that was by a split.
pub(super) fn settle_origin(store: &mut Store, group: GroupOrdinal, slot: Slot) {
    if let Some(origin) = origin_of(store, group).filter(|origin| slot > origin.slot) {
        store.groups.settle_split(origin.parent, origin.slot);
    }
}

impl Members {
    /// The member's checkpoints let go of no more of the log than both halves allow.
    pub(super) fn vouch(&mut self, store: &Store, group: GroupOrdinal) {
        if let Some(member) = self.find(group) {
            member.replica.vouch(store.groups.vouched_slot(group));
        }
    }

    /// The same, of all members that were ever divided.
    pub(super) fn vouch_all(&mut self, store: &Store) {
        for (group, ..) in
            store.groups.members().filter(|(group, ..)| store.groups.lineage(*group).is_some())
        {
            self.vouch(store, group);
        }
    }

    /// A member has another state, durably: it may be the half that its parent's checkpoints had to do without.
    pub(super) fn vouch_after_install(&mut self, store: &Store, group: GroupOrdinal) {
        self.vouch(store, group);
        let parent = origin_of(store, group).and_then(|origin| store.groups.ordinal(origin.parent));
        if let Some(parent) = parent {
            self.vouch(store, parent);
        }
    }

    /// Whether the group's member here, if there is one, will never pass another slot.
    pub(crate) fn has_ended(&self, group: GroupId) -> bool {
        let watched = |group| &self.get(group).watched;
        self.ordinal(group).is_some_and(|group| watched(group).has_ended())
    }

    /// For tests: whether the group's leader here takes one of its members for lost.
    #[must_use]
    pub fn has_lost_member(&self, group: GroupId, now: Nanos) -> bool {
        self.ordinal(group).map(|it| self.get(it)).is_some_and(|own| {
            let known = own.replica.configuration().into_iter();
            known
                .flat_map(|it| it.configuration.members())
                .any(|it| own.watched.is_lost(it.id, now))
        })
    }

    /// The response to a child's leader that misses its member here. None if a split may still create it.
    #[must_use]
    pub fn unborn(
        &self,
        store: &Store,
        (group, member): (GroupId, MemberId),
        origin: Origin,
    ) -> Option<MemberStep> {
        let ended = self.has_ended(group) || self.has_ended(origin.parent);
        let may_have = !ended && store.groups.may_have_child(group, member, origin);
        (!may_have).then_some(MemberStep::Absent { group, member, split: origin.slot })
    }

    /// Splits for which this shard keeps its groups' logs, though the children are elsewhere. Call it periodically.
    #[must_use]
    pub fn unsettled(&self, store: &Store) -> Vec<MemberStep> {
        let caller = self.liveness.me();
        let storage = store.groups.members().filter(|(_, _, role)| *role == MemberRole::Storage);
        let splits = storage.flat_map(|(group, ..)| {
            let id = store.groups.id(group);
            store.groups.open_splits(group).map(move |(slot, child)| (id, slot, child))
        });
        let elsewhere = splits.filter(|(_, _, child)| store.groups.ordinal(*child).is_none());
        let ask = |(group, slot, child)| MemberStep::Unsettled { group, slot, child, caller };
        elsewhere.map(ask).collect()
    }

    /// Whether two storage replicas of the group have durable roots of their own, as far as its member here knows.
    #[must_use]
    pub fn has_roots(&self, store: &Store, group: GroupOrdinal) -> bool {
        let origin = origin_of(store, group);
        origin.is_none_or(|origin| self.get(group).may_trim > origin.slot)
    }

    /// Records that the child of the group's split at `slot` has two durable roots.
    pub fn settled(&mut self, store: &mut Store, group: GroupId, slot: Slot) {
        store.groups.settle_split(group, slot);
        if let Some(group) = store.groups.ordinal(group) {
            self.vouch(store, group);
        }
    }
}

/// Records an absent member, unless its shard must first be asked whether the returned split will still create it.
pub(super) fn absent(
    members: &mut Members,
    store: &Store,
    from: Peer,
    (group, member): (GroupId, MemberId),
    split: Slot,
    now: Nanos,
) -> Option<Origin> {
    let ordinal = members.ordinal(group)?;
    let found = members.find(ordinal)?;
    let known = found.replica.configuration();
    let listed = known.and_then(|known| known.configuration.find(member));
    listed.filter(|listed| listed.peer == from)?;
    if let Some(origin) = origin_of(store, ordinal).filter(|origin| origin.slot != split) {
        return Some(origin);
    }
    found.watched.is_absent(member, now);
    members.queue_report(ordinal);
    None
}
