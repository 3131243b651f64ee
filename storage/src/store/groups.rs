//! The shard's groups: created and dropped by records in the shard's log, checkpointed as entries
//! of the catalog tree.

use forebay_core::ids::{Ballot, GroupId, IdMap, Slot};
use forebay_core::planted::{self, Flaw};
use forebay_core::split::Lineage;

use super::catalog::CatalogEntry;
use super::members::MemberState;
use super::split::{Birth, Division};
use super::{PendingEntry, Refused, Store, Ticket};
use crate::log::{RecordHeader, RecordKind};
use crate::space::Runs;
use crate::tree::TreeRef;

/// A group's place in this shard's arrays. Small, dense, and reused only when the group's last
/// trace is gone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct GroupOrdinal(pub u32);

/// What the shard says of a group; the store keeps it as it is.
#[derive(Clone, Copy, Debug)]
pub struct GroupDescriptor<'a> {
    /// The group.
    pub id: GroupId,
    /// The shard's own description.
    pub payload: &'a [u8],
}

/// Ballot of a group without a member: nobody competes for it.
const SOLE_BALLOT: Ballot = Ballot(1);

#[derive(Debug)]
pub(super) struct GroupState {
    pub(super) id: GroupId,
    /// The last slot that recovery has found of a group without a member.
    pub(super) lone_slot: Slot,
    /// None in a directory before format 4, until [`Store::begin_members`].
    pub(super) member: Option<Box<MemberState>>,
    pub(super) payload: Vec<u8>,
    /// The state at the slot of the last finished merge.
    pub(super) tree: TreeRef,
    /// Something of it is newer than the catalog.
    pub(super) changed: bool,
    /// Dropped by the shard: no reads or writes any more. Its pages are freed by a checkpoint.
    pub(super) dropped: bool,
    /// The drop's record is chosen.
    pub(super) drop_chosen: bool,
    /// The catalog has an entry for it.
    pub(super) in_catalog: bool,
    /// Applied slot when the checkpoint under way froze the overlay.
    pub(super) frozen_slot: Slot,
    /// The newest durable checkpoint holds everything up to here.
    pub(super) checkpoint_slot: Slot,
    /// Of the entry at `checkpoint_slot`; 0 if that is not known.
    pub(super) checkpoint_origin: Ballot,
    /// The tree that it holds.
    pub(super) checkpoint_tree: TreeRef,
    /// Its keys and newest splits; None if it never was divided: then its payload says what it holds.
    pub(super) lineage: Option<Box<Lineage>>,
    /// As of [`GroupState::frozen_slot`] and [`GroupState::checkpoint_slot`].
    pub(super) frozen_lineage: Option<Box<Lineage>>,
    pub(super) checkpoint_lineage: Option<Box<Lineage>>,
    pub(super) division: Division,
    /// It left this group while a checkpoint merged that one's tree, and has the new one when it is there.
    pub(super) tree_of: Option<GroupOrdinal>,
    /// What the log has yet to say of its beginning.
    pub(super) birth: Option<Box<Birth>>,
}

#[derive(Debug, Default)]
pub(super) struct Groups {
    states: Vec<Option<GroupState>>,
    by_id: IdMap<GroupId, GroupOrdinal>,
    /// By ordinal; see [`Groups::in_overlay`].
    in_overlay: Vec<u32>,
    numbers_given: u32,
}

impl Groups {
    pub(super) fn insert(&mut self, id: GroupId, state: GroupState) -> GroupOrdinal {
        let ordinal = self.insert_nameless(state, None);
        let old = self.by_id.insert(id, ordinal);
        assert!(old.is_none(), "group {id} exists once on a shard");
        ordinal
    }

    /// Nobody finds it by its id, which may be another one's here. Its entries stand beside those of the group
    /// that it has left, if it has them.
    pub(super) fn insert_nameless(
        &mut self,
        state: GroupState,
        beside: Option<GroupOrdinal>,
    ) -> GroupOrdinal {
        let free = self.states.iter().position(Option::is_none);
        let index = free.unwrap_or_else(|| {
            self.states.push(None);
            self.states.len() - 1
        });
        self.states[index] = Some(state);
        let number = beside.map_or(self.numbers_given, |other| self.in_overlay(other));
        self.numbers_given += u32::from(beside.is_none());
        self.in_overlay.resize(self.states.len(), 0);
        self.in_overlay[index] = number;
        GroupOrdinal(index as u32)
    }

    /// The number under which the overlay has the group's entries. Groups that were one share it: no key is
    /// in two of them, and so nothing has to be moved when they part.
    #[inline]
    pub(super) fn in_overlay(&self, group: GroupOrdinal) -> u32 {
        self.in_overlay[group.0 as usize]
    }

    /// A group that began by a split can be found.
    pub(super) fn name(&mut self, id: GroupId, group: GroupOrdinal) {
        let old = self.by_id.insert(id, group);
        assert!(old.is_none(), "group {id} exists once on a shard");
    }

    pub(super) fn get(&self, group: GroupOrdinal) -> &GroupState {
        self.states[group.0 as usize].as_ref().expect("ordinals name existing groups")
    }

    pub(super) fn get_mut(&mut self, group: GroupOrdinal) -> &mut GroupState {
        self.states[group.0 as usize].as_mut().expect("ordinals name existing groups")
    }

    pub(super) fn remove(&mut self, group: GroupOrdinal) {
        let state = self.states[group.0 as usize].take().expect("removed once");
        let id = state.id;
        if self.find(id) == Some(group) {
            self.by_id.remove(&id);
        }
    }

    pub(super) fn find(&self, id: GroupId) -> Option<GroupOrdinal> {
        self.by_id.get(&id).copied()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (GroupOrdinal, &GroupState)> {
        let numbered = self.states.iter().enumerate();
        numbered.filter_map(|(index, state)| Some((GroupOrdinal(index as u32), state.as_ref()?)))
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (GroupOrdinal, &mut GroupState)> {
        let numbered = self.states.iter_mut().enumerate();
        numbered.filter_map(|(index, state)| Some((GroupOrdinal(index as u32), state.as_mut()?)))
    }

    pub(super) fn any_changed(&self) -> bool {
        self.iter().any(|(_, state)| state.changed)
    }
}

impl GroupState {
    pub(super) fn new(id: GroupId, payload: Vec<u8>) -> GroupState {
        GroupState {
            id,
            lone_slot: Slot(0),
            member: None,
            payload,
            tree: TreeRef::EMPTY,
            changed: false,
            dropped: false,
            drop_chosen: false,
            in_catalog: false,
            frozen_slot: Slot(0),
            checkpoint_slot: Slot(0),
            checkpoint_origin: Ballot(0),
            checkpoint_tree: TreeRef::EMPTY,
            lineage: None,
            frozen_lineage: None,
            checkpoint_lineage: None,
            division: Division::None,
            tree_of: None,
            birth: None,
        }
    }

    pub(super) fn from_catalog(id: GroupId, entry: CatalogEntry) -> GroupState {
        let CatalogEntry { ballot, chosen_slot, .. } = entry;
        let level = entry.member.as_ref().filter(|_| chosen_slot == entry.applied_slot);
        let checkpoint_origin = level.map_or(Ballot(0), |member| member.chosen_origin);
        let member = entry.member.map(|member| {
            Box::new(MemberState::restored(member, ballot, chosen_slot, entry.applied_slot))
        });
        let lineage = entry.lineage.map(Box::new);
        GroupState {
            // The tree holds the slots up to `applied_slot`; the log's later ones follow by replay.
            lone_slot: entry.applied_slot,
            id,
            member,
            payload: entry.payload,
            tree: entry.tree,
            changed: false,
            dropped: false,
            drop_chosen: false,
            in_catalog: true,
            frozen_slot: entry.applied_slot,
            checkpoint_slot: entry.applied_slot,
            checkpoint_origin,
            checkpoint_tree: entry.tree,
            frozen_lineage: None,
            checkpoint_lineage: lineage.clone(),
            lineage,
            division: Division::None,
            tree_of: None,
            birth: None,
        }
    }
}

impl GroupState {
    /// Whether anybody may ask for it.
    pub(super) fn is_here(&self) -> bool {
        !self.dropped && self.member.as_ref().is_none_or(|member| !member.lost)
    }

    /// Whether the group has other members, who have what this one may lose.
    pub(super) fn has_others(&self) -> bool {
        self.member.as_ref().is_some_and(|member| !member.is_sole())
    }

    /// The state contains every slot up to here.
    pub(super) fn applied_slot(&self) -> Slot {
        self.member.as_ref().map_or(self.lone_slot, |member| member.applied())
    }

    /// Everything up to here is known to be chosen, and in the log or in the state.
    pub(super) fn chosen_slot(&self) -> Slot {
        self.member.as_ref().map_or(self.lone_slot, |member| member.released())
    }

    /// The ballot that its leader won with, or the highest promised.
    pub(super) fn ballot(&self) -> Ballot {
        self.member.as_ref().map_or(SOLE_BALLOT, |member| member.promised)
    }
}

impl Store {
    /// Drops a group, or this shard's member of one: no reads or writes from now on; its space is
    /// free after the checkpoint after next.
    ///
    /// # Errors
    /// Nothing was begun; see [`Refused`].
    pub fn drop_group(&mut self, group: GroupOrdinal) -> Result<Ticket, Refused> {
        self.admit(0, Runs::default(), true)?;
        if self.is_dividing(group) && !planted::has(Flaw::DropHalf) {
            // **Rule S10 (both or neither).**
            self.checkpoint.hasten();
            return Err(Refused::Overloaded);
        }
        if self.has_birth_pending(group) || !self.may_forget(group) {
            return Err(Refused::Overloaded);
        }
        let state = self.groups.get_mut(group);
        assert!(!state.dropped, "a group is dropped once");
        let header = RecordHeader {
            kind: RecordKind::GROUP_DROP,
            group: state.id,
            slot: Slot(0),
            ballot: SOLE_BALLOT,
            origin: SOLE_BALLOT,
        };
        let appended = self.log.append(&header, &[]);
        let position = appended.map_err(|error| self.log_refused(error))?;
        self.groups.get_mut(group).dropped = true;
        self.drop_member(group);
        Ok(self.enqueue(position, group, PendingEntry::GroupDrop))
    }

    /// Every group that has not been dropped, or lost with its log, with the shard's description of it.
    pub fn groups(&self) -> impl Iterator<Item = (GroupOrdinal, GroupDescriptor<'_>)> {
        self.groups.iter().filter(|(_, state)| state.is_here()).map(|(group, state)| {
            (group, GroupDescriptor { id: state.id, payload: &state.payload })
        })
    }

    /// A group's id.
    #[must_use]
    pub fn group_id(&self, group: GroupOrdinal) -> GroupId {
        self.groups.get(group).id
    }

    /// The group's state contains every slot up to here.
    #[must_use]
    pub fn applied_slot(&self, group: GroupOrdinal) -> Slot {
        self.groups.get(group).applied_slot()
    }

    /// The group with this id, unless it was dropped, or lost with its log.
    #[must_use]
    pub fn group(&self, id: GroupId) -> Option<GroupOrdinal> {
        self.groups.find(id).filter(|group| self.groups.get(*group).is_here())
    }

    /// The drop of `group` is chosen: its entries leave memory, its pages the next checkpoint.
    pub(super) fn group_dropped(&mut self, group: GroupOrdinal) {
        self.drop_entries(group);
        let state = self.groups.get_mut(group);
        state.drop_chosen = true;
        state.changed = true;
    }
}
