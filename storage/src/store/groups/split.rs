//! Splits: one member's state becomes two, at once and in memory.
//!
//! ```text
//!              split applied         the next checkpoint cuts    its superblock is durable
//!   parent ────┤ lower keys ─────────┤ a tree of its own ────────┤
//!              ┊ one tree, one place ┊ every page is in one      ┊ both or neither
//!              ┊ in the overlay      ┊ of the two                ┊
//!   child      └ upper keys ─────────┤ a tree of its own ────────┤ a source of snapshots
//! ```
//!
//! **A split copies nothing and waits for nothing.** Both halves keep the parent's tree and overlay entries,
//! and their key ranges tell the items apart. So a split reads no page, does not wait for a checkpoint, and
//! costs the same for any size. The next checkpoint merges each half separately
//! ([`crate::tree::merge::Merge::reset_within`]). That writes new pages along one path, and leaves every other
//! page to its half.
//!
//! **Rule (every path).** A member creates the child's member whenever it passes the split entry: by
//! applying it ([`Store::choose`](crate::store::Store::choose)), by a snapshot of a later slot ([`SnapshotReceiver::describe_install`](crate::store::SnapshotReceiver::describe_install)), or
//! by a log that begins later ([`Store::pass_splits`](crate::store::Store::pass_splits)). In the last two cases the child has no items. A member
//! creates no child if the entry does not list it, or if the child already has a member here. The upper half is
//! then an *orphan*, and its pages are freed.
//!
//! **Rule (child record).** The child's birth record precedes its other records in the WAL,
//! and may use the reserve.
//!
//! **Rule (both or neither).** Until a durable checkpoint has both halves, the parent is neither dropped
//! nor replaced by a snapshot. A crash restores the state before the split, and recovery applies the split
//! again. If the parent's pages turn out corrupt meanwhile, so are the child's. All these members then transfer
//! leadership and stop their states, and the children have no items here. Blocks that only they held are
//! leaked, as are those of an orphan that cannot be separated.
//!
//! **Rule (slot continuity).** A checkpoint of the parent lets the slots up to a split be trimmed only where the
//! child has a durable root too ([`Groups::vouched_slot`]).

use forebay_core::changes::rows::ITEMS_FIRST;
use forebay_core::ids::{GroupId, Slot};
use forebay_core::paxos::{ConfigurationAt, MemberId, MemberRole};
use forebay_core::planted::{self, Bug};
use forebay_core::split::{Lineage, Origin, Split};

use super::member::MemberState;
use super::{GroupOrdinal, GroupState, Groups};
use crate::log::MemberBirth;
use crate::overlay::{Overlay, Staged};
use crate::tree::TreeRef;

/// Whether a group shares its tree after a split.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::store) enum TreeSharing {
    /// All of its tree is, as a durable checkpoint says, if there is one.
    #[default]
    None,
    /// Its tree has the items of other groups, too.
    Shared,
    /// The checkpoint under way has given it a tree of its own.
    Cut,
}

/// The WAL record that is due for a member that a split created.
#[derive(Clone, Debug)]
pub(in crate::store) struct Birth {
    parent: GroupId,
    member: MemberId,
    has_items: bool,
    pub(in crate::store) slot: Slot,
    split: Split,
}

impl Birth {
    pub(in crate::store) fn record<'a>(&self, payload: &'a [u8]) -> MemberBirth<'a> {
        let Birth { parent, member, has_items, ref split, .. } = *self;
        MemberBirth { parent, member, has_items, split: split.clone(), payload }
    }
}

/// A member of a group passed a split.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Divided {
    /// The group.
    pub parent: GroupOrdinal,
    /// Where the entry is in its log.
    pub slot: Slot,
    /// The group of the upper half, if it has a member here now.
    pub child: Option<GroupOrdinal>,
}

/// What became of the upper half on this shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) enum Upper {
    /// The entry has no effect: it was proposed for another epoch, or for other members.
    Stays,
    /// There is a member for it now.
    Child(GroupOrdinal),
    /// There is none, and there were no items here either.
    Elsewhere,
    /// No member takes its items. This dropped group holds them until a checkpoint frees them.
    Orphan(GroupOrdinal),
}

const A_MEMBER: &str = "members pass splits";
const VALID: &str = "a split was looked at when it arrived";

/// The split that was staged as an entry's bytes.
pub(in crate::store) fn staged_split(overlay: &Overlay, staged: Staged) -> Split {
    overlay.staged(staged).item.and_then(Split::from_bytes).expect(VALID)
}

impl Groups {
    /// The member of `parent` here passes the split at `slot`. `follows` says that its state has everything up
    /// to there.
    pub(in crate::store) fn divide(
        &mut self,
        parent: GroupOrdinal,
        slot: Slot,
        split: &Split,
        follows: bool,
    ) -> Upper {
        let state = self.get_mut(parent);
        let group = state.id;
        let member = state.member.as_deref_mut().expect(A_MEMBER);
        // **Rule (conditional entry).**
        let is_meant = member.restate(slot, split)
            && state.lineage.as_ref().is_none_or(|lineage| lineage.is_meant(split));
        if !is_meant {
            return Upper::Stays;
        }
        let lineage = Lineage::after(state.lineage.as_deref(), slot, split);
        (state.lineage, state.changed) = (Some(Box::new(lineage)), true);
        let (member, payload) = (member.id, state.payload.clone());
        let (tree, tree_of) = (state.tree, state.tree_of.unwrap_or(parent));
        if follows {
            state.sharing = TreeSharing::Shared;
        }
        let child = self.give_birth(group, member, (slot, split), &payload, follows);
        let Some(mut child_state) = child else {
            if !follows {
                return Upper::Elsewhere;
            }
            let id = split.child(group).expect(VALID).group;
            let mut upper = GroupState::new(id, Vec::new());
            (upper.dropped, upper.drop_chosen, upper.changed) = (true, true, true);
            (upper.tree, upper.tree_of) = (tree, Some(tree_of));
            (upper.sharing, upper.is_upper_half) = (TreeSharing::Shared, true);
            upper.lineage = Some(Box::new(Lineage::of_child(group, slot, split)));
            return Upper::Orphan(self.insert_nameless(upper, Some(parent)));
        };
        if follows {
            (child_state.tree, child_state.tree_of) = (tree, Some(tree_of));
            (child_state.sharing, child_state.is_upper_half) = (TreeSharing::Shared, true);
            // **Rule (dictionary lifetime).**
            if !planted::has(Bug::SplitWithoutDictionaries) {
                child_state.dictionaries = self.get(parent).dictionaries.clone();
            }
        }
        // The shard keeps the ids of recent writes, so the child has all that its parent has.
        child_state
            .member
            .as_deref()
            .expect(A_MEMBER)
            .gapless_since
            .set(self.member(parent).gapless_since.get());
        let id = child_state.id;
        let child = self.insert_nameless(child_state, follows.then_some(parent));
        self.name(id, child);
        Upper::Child(child)
    }

    /// The same for salvage, where no group has a member: the child has what the
    /// parent has from the cut on. None, if the split was proposed for another partition.
    pub(in crate::store) fn halve(
        &mut self,
        parent: GroupOrdinal,
        slot: Slot,
        split: &Split,
    ) -> Option<GroupOrdinal> {
        let state = self.get_mut(parent);
        let id = state.id;
        let child = split.child(id)?.group;
        let before = state.lineage.as_deref();
        if before.is_some_and(|before| !before.is_meant(split) || before.divided_at() >= slot) {
            return None;
        }
        state.lineage = Some(Box::new(Lineage::after(before, slot, split)));
        (state.changed, state.sharing) = (true, TreeSharing::Shared);
        let mut half = GroupState::new(child, state.payload.clone());
        (half.tree, half.tree_of) = (state.tree, Some(state.tree_of.unwrap_or(parent)));
        (half.changed, half.sharing, half.is_upper_half) = (true, TreeSharing::Shared, true);
        half.dictionaries = state.dictionaries.clone();
        half.lineage = Some(Box::new(Lineage::of_child(id, slot, split)));
        let half = self.insert_nameless(half, Some(parent));
        self.name(child, half);
        Some(half)
    }

    /// The child's member as it begins, if this shard is to have one because `member` of the parent passes the
    /// split.
    pub(in crate::store) fn give_birth(
        &self,
        parent: GroupId,
        member: MemberId,
        (slot, split): (Slot, &Split),
        payload: &[u8],
        has_items: bool,
    ) -> Option<GroupState> {
        let child = split.child(parent).expect(VALID);
        let listed = split.members().configuration.find(member)?;
        if self.find(child.group).is_some() {
            return None;
        }
        let own = split.member(parent, member).expect("it is listed");
        let role = if has_items { MemberRole::Storage } else { listed.role };
        let at = ConfigurationAt { slot, configuration: child.configuration };
        let mut state = GroupState::new(child.group, payload.to_vec());
        state.member = Some(Box::new(MemberState::born(own, role, at, has_items)));
        state.lineage = Some(Box::new(Lineage::of_child(parent, slot, split)));
        state.changed = true;
        let split = split.clone();
        state.birth = Some(Box::new(Birth { parent, member, has_items, slot, split }));
        Some(state)
    }

    /// Groups whose items are in the same tree as this one's.
    fn kin(&self, group: GroupOrdinal) -> Vec<GroupOrdinal> {
        let state = self.get(group);
        if state.sharing != TreeSharing::Shared {
            return Vec::new();
        }
        let shares = |(other, with): &(GroupOrdinal, &GroupState)| {
            *other != group && with.sharing == TreeSharing::Shared && with.tree == state.tree
        };
        self.iter().filter(shares).map(|(other, _)| other).collect()
    }

    /// The keys of a group's items, as far as its lineage narrows them.
    pub(in crate::store) fn borders(&self, group: GroupOrdinal) -> (&[u8], Option<&[u8]>) {
        borders(self.get(group).lineage.as_deref())
    }

    /// What the group holds and which splits it had lately; None if it never was divided: then its payload
    /// says it.
    #[must_use]
    pub fn lineage(&self, group: GroupOrdinal) -> Option<&Lineage> {
        self.get(group).lineage.as_deref()
    }

    /// The same, as of the newest durable checkpoint: it goes with a snapshot.
    #[must_use]
    pub fn checkpoint_lineage(&self, group: GroupOrdinal) -> Option<&Lineage> {
        self.get(group).checkpoint_lineage.as_deref()
    }

    /// Whether a split of the group, or that it began with, is in no durable checkpoint yet.
    #[must_use]
    pub fn is_splitting(&self, group: GroupOrdinal) -> bool {
        self.get(group).sharing != TreeSharing::None
    }

    /// Up to here a durable checkpoint of the group says that nothing is needed of the log: beyond it lies a split
    /// whose upper half has no durable root on this shard, and is not known to have enough elsewhere
    /// ([`Groups::settle_split`]).
    #[must_use]
    pub fn vouched_slot(&self, group: GroupOrdinal) -> Slot {
        let mut open = self.open_splits(group).filter(|_| !planted::has(Bug::VouchForHalf));
        open.next().map_or(Slot(u64::MAX), |(slot, _)| Slot(slot.0 - 1))
    }

    /// The splits that [`Groups::vouched_slot`] speaks of, and their children.
    pub fn open_splits(&self, group: GroupOrdinal) -> impl Iterator<Item = (Slot, GroupId)> + '_ {
        let state = self.get(group);
        let has_root = |child: GroupId| {
            let child = self.find(child).map(|child| self.get(child));
            child.is_some_and(|child| child.checkpoint_slot > Slot(0) && !child.dropped)
        };
        let is_settled = |slot| state.member.as_ref().is_some_and(|m| m.is_settled(slot));
        let lineage = state.lineage.as_deref().into_iter();
        let children = lineage.flat_map(|lineage| lineage.children(state.id));
        children.filter(move |(slot, child)| !is_settled(*slot) && !has_root(*child))
    }

    /// Two storage replicas have durable roots of what left the group at `slot`, wherever they are
    /// (**Rule (slot continuity)**). Nothing happens if the group has no member here.
    pub fn settle_split(&mut self, group: GroupId, slot: Slot) {
        let member = self.find(group).and_then(|group| {
            let state = self.get_mut(group);
            state.member.as_deref_mut()
        });
        member.into_iter().for_each(|member| member.settle(slot));
    }

    /// Whether this shard has that member of a child, or may still make it by passing the split that the child
    /// began with (**Rule (every path)**).
    #[must_use]
    pub fn may_have_child(&self, child: GroupId, member: MemberId, origin: Origin) -> bool {
        if let Some(here) = self.find(child) {
            let state = self.get(here);
            return state.is_here() && state.member.as_ref().is_some_and(|m| m.id == member);
        }
        let Some(parent) = self.ordinal(origin.parent) else { return false };
        let parent = self.get(parent).member.as_ref();
        parent.is_some_and(|parent| {
            parent.released() < origin.slot && origin.member(child, parent.id) == member
        })
    }

    /// Creates the children of the splits that the member skips. The caller announces them.
    pub(in crate::store) fn create_missed_children(
        &mut self,
        group: GroupOrdinal,
        lineage: &Lineage,
        upto: Slot,
    ) -> Vec<GroupOrdinal> {
        let state = self.get(group);
        let member = state.member.as_deref().expect(A_MEMBER);
        let (id, payload) = (state.id, state.payload.clone());
        let (own, passed) = (member.id, member.released());
        let mut made = Vec::new();
        let makes = !planted::has(Bug::PassWithoutChild);
        for (slot, split) in lineage.missed(passed, own).filter(|(slot, _)| makes && *slot <= upto)
        {
            let birth = self.give_birth(id, own, (*slot, split), &payload, false);
            if let Some(state) = birth {
                let id = state.id;
                let child = self.insert_nameless(state, None);
                self.name(id, child);
                self.count_member();
                made.push(child);
            }
        }
        made
    }

    /// Lets the checkpoint skip a stopped group that shares its tree. Returns false until the groups that share
    /// it are stopped too.
    pub(in crate::store) fn abandon_split(&mut self, group: GroupOrdinal) -> bool {
        if self.get(group).sharing != TreeSharing::Shared {
            return true;
        }
        let is_first = self.get(group).in_catalog;
        let kin = if is_first { self.kin(group) } else { Vec::new() };
        let goes_on = |other: &GroupOrdinal| !self.is_stopped(*other) && !self.is_orphan(*other);
        if kin.iter().any(goes_on) {
            return false;
        }
        for other in kin {
            let state = self.get_mut(other);
            (state.tree, state.sharing, state.is_upper_half) =
                (TreeRef::EMPTY, TreeSharing::None, false);
        }
        let state = self.get_mut(group);
        (state.sharing, state.is_upper_half) = (TreeSharing::None, false);
        if !is_first {
            state.tree = TreeRef::EMPTY;
        }
        true
    }

    /// Whether this is the upper half of a split for which the shard has no member.
    pub(in crate::store) fn is_orphan(&self, group: GroupOrdinal) -> bool {
        let state = self.get(group);
        state.dropped && state.member.is_none()
    }

    /// Abandons an orphan's unreadable tree. Its blocks stay allocated.
    pub(in crate::store) fn leak_tree(&mut self, group: GroupOrdinal) {
        self.get_mut(group).tree = TreeRef::EMPTY;
    }

    /// Members whose state is damaged with this one's.
    pub(in crate::store) fn damaged_with(&self, group: GroupOrdinal) -> Vec<GroupOrdinal> {
        let is_first = self.get(group).in_catalog;
        let mut kin = if is_first { self.kin(group) } else { Vec::new() };
        kin.retain(|other| !self.is_orphan(*other));
        kin
    }
}

/// First key and end of the items that a group with this lineage holds. Reserved rows lie before them.
pub(in crate::store) fn borders(lineage: Option<&Lineage>) -> (&[u8], Option<&[u8]>) {
    let range = lineage.map(Lineage::range);
    let first = range.map_or(&[][..], |range| range.first().as_bytes());
    (first.max(&ITEMS_FIRST), range.and_then(|range| Some(range.end()?.as_bytes())))
}
