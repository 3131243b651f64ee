//! The table of the shard's groups, with each group's tree, key range and member.
//!
//! WAL records create and drop groups, and a checkpoint stores each group as an entry of the
//! [catalog](super::catalog).
//!
//! Invariants:
//! * a group id names at most one group, and an ordinal is reused only after a checkpoint has removed its
//!   group;
//! * the member count and the history size are the sums over the members that are not dropped.

mod digest_mark;
mod member;
mod positions;
mod split;

use std::cell::Cell;
use std::collections::BTreeSet;

use forebay_core::changes::{Search, rows};
use forebay_core::digest::Digest;
use forebay_core::ids::{Ballot, GroupId, IdMap, Slot};
use forebay_core::paxos::{
    ConfigurationAt, EntryKind, Handle, Held, MemberId, MemberRole, Recovered,
};
use forebay_core::split::Lineage;
use forebay_core::time::Nanos;

use super::Tenant;
use super::catalog::CatalogEntry;
use super::write::A_MEMBER;
use super::{GroupStats, Memtable, ReplicaDictionaries, StoreStats};
use crate::overlay::Overlay;
use crate::tree::TreeRef;
use split::Birth;

pub use digest_mark::DigestAt;
pub(super) use digest_mark::{DigestMark, apply_row};
pub(super) use member::{Accepted, MemberState};
pub use split::Divided;
pub(super) use split::{TreeSharing, Upper, borders, staged_split};

/// A group's index in this shard's arrays. Ordinals are small and dense.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct GroupOrdinal(pub u32);

/// A group's id and the shard's description of it, which the store does not interpret.
#[derive(Clone, Copy, Debug)]
pub struct GroupDescriptor<'a> {
    /// The group.
    pub id: GroupId,
    /// The shard's own description.
    pub payload: &'a [u8],
}

/// The ballot of a group without a member, which holds no elections.
pub(super) const SOLE_BALLOT: Ballot = Ballot(1);

#[derive(Debug)]
pub(super) struct GroupState {
    pub(super) id: GroupId,
    /// The last slot that recovery has found of a group without a member.
    pub(super) memberless_slot: Slot,
    /// None in a directory before format 4, until [`Store::add_first_members`](crate::store::Store::add_first_members).
    pub(super) member: Option<Box<MemberState>>,
    pub(super) payload: Vec<u8>,
    /// The state at the slot of the last finished merge.
    pub(super) tree: TreeRef,
    /// Those that `tree` may need.
    pub(super) dictionaries: ReplicaDictionaries,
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
    /// Its key range and recent splits. None if it was never split: then its payload has the range.
    pub(super) lineage: Option<Box<Lineage>>,
    /// As of [`GroupState::frozen_slot`] and [`GroupState::checkpoint_slot`].
    pub(super) frozen_lineage: Option<Box<Lineage>>,
    pub(super) checkpoint_lineage: Option<Box<Lineage>>,
    pub(super) sharing: TreeSharing,
    /// The tree that it shares is another group's, which keeps everything before this group's first key.
    pub(super) is_upper_half: bool,
    /// It has applied or received [reserved rows](forebay_core::changes::rows).
    pub(super) has_reserved: bool,
    pub(super) tenant: Tenant,
    pub(super) written: WrittenBytes,
    /// The last search in its change log.
    pub(super) search: Option<Box<Search>>,
    /// The parent whose tree a checkpoint was merging when this group split off. This group gets the merged
    /// tree.
    pub(super) tree_of: Option<GroupOrdinal>,
    /// The record of its creation by a split, until that is appended to the WAL.
    pub(super) birth: Option<Box<Birth>>,
}

/// The bytes of a group's applied writes since the store was opened, without reserved rows.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WrittenBytes {
    pub(super) applied: u64,
    /// The part of them up to the last freeze, and up to the last finished merge.
    pub(super) frozen: u64,
    pub(super) merged: u64,
}

/// The groups of one shard.
#[derive(Debug, Default)]
pub struct Groups {
    states: Vec<Option<GroupState>>,
    /// The indexes of `states` that are None.
    free: BTreeSet<usize>,
    by_id: IdMap<GroupId, GroupOrdinal>,
    /// By ordinal; see [`Groups::in_overlay`].
    in_overlay: Vec<u32>,
    numbers_given: u32,
    /// No group with a lower ordinal has changed. Every mutable access lowers it.
    unchanged_below: Cell<usize>,
    /// A scan has found no corrupt or lost member, so none is needed until [`Groups::note_fault`].
    is_faultless: Cell<bool>,
    /// Members that have not been dropped.
    members: usize,
    /// Approximate WAL bytes of the entries that those members may not trim.
    history_bytes: u64,
    /// See [`Groups::members_without_entries`].
    members_without_entries: u64,
    /// See [`Groups::set_standalone`].
    is_standalone: bool,
}

/// A member that was lost with its shard's WAL.
#[derive(Clone, Copy, Debug)]
pub struct LostMember {
    /// Its group.
    pub group: GroupId,
    /// Its id, which is never used again.
    pub member: MemberId,
    /// The newest configuration that it knew to be chosen.
    pub configuration: Option<ConfigurationAt>,
}

impl Groups {
    /// Replaces the shard's description of the group. The next checkpoint stores it.
    pub fn set_payload(&mut self, group: GroupOrdinal, payload: Vec<u8>) {
        let state = self.get_mut(group);
        (state.payload, state.changed) = (payload, true);
    }

    /// The shard's description of the group.
    #[must_use]
    pub fn payload(&self, group: GroupOrdinal) -> &[u8] {
        &self.get(group).payload
    }

    pub(super) fn insert(&mut self, id: GroupId, state: GroupState) -> GroupOrdinal {
        let ordinal = self.insert_nameless(state, None);
        let old = self.by_id.insert(id, ordinal);
        assert!(old.is_none(), "group {id} exists once on a shard");
        ordinal
    }

    /// Inserts a group that its id does not find. With `beside`, it shares that group's number in the overlay.
    pub(super) fn insert_nameless(
        &mut self,
        state: GroupState,
        beside: Option<GroupOrdinal>,
    ) -> GroupOrdinal {
        let free = self.free.pop_first();
        let index = free.unwrap_or_else(|| {
            self.states.push(None);
            self.states.len() - 1
        });
        self.states[index] = Some(state);
        self.unchanged_below.update(|below| below.min(index));
        let number = beside.map_or(self.numbers_given, |other| self.in_overlay(other));
        self.numbers_given += u32::from(beside.is_none());
        self.in_overlay.resize(self.states.len(), 0);
        self.in_overlay[index] = number;
        GroupOrdinal(index as u32)
    }

    /// The group's number in the overlay. The halves of a split share it. Their keys are disjoint, so a split
    /// moves no entries.
    #[inline]
    pub(super) fn in_overlay(&self, group: GroupOrdinal) -> u32 {
        self.in_overlay[group.0 as usize]
    }

    /// Makes a group that a split created findable by its id.
    pub(super) fn name(&mut self, id: GroupId, group: GroupOrdinal) {
        let old = self.by_id.insert(id, group);
        assert!(old.is_none(), "group {id} exists once on a shard");
    }

    pub(super) fn get(&self, group: GroupOrdinal) -> &GroupState {
        self.states[group.0 as usize].as_ref().expect("ordinals name existing groups")
    }

    pub(super) fn get_mut(&mut self, group: GroupOrdinal) -> &mut GroupState {
        self.unchanged_below.update(|below| below.min(group.0 as usize));
        self.states[group.0 as usize].as_mut().expect("ordinals name existing groups")
    }

    pub(super) fn remove(&mut self, group: GroupOrdinal) {
        let state = self.states[group.0 as usize].take().expect("removed once");
        self.free.insert(group.0 as usize);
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
        self.unchanged_below.set(0);
        let numbered = self.states.iter_mut().enumerate();
        numbered.filter_map(|(index, state)| Some((GroupOrdinal(index as u32), state.as_mut()?)))
    }

    /// Starts the counts that recovery has not kept.
    pub(super) fn finish_recovery(&mut self, members: usize, members_without_entries: u64) {
        (self.members, self.members_without_entries) = (members, members_without_entries);
        self.history_bytes = self.live_members().map(|(_, member)| member.history_bytes()).sum();
    }

    /// Counts a member that was added.
    pub(super) fn count_member(&mut self) {
        self.members += 1;
    }

    /// Takes a dropped member out of the counts.
    pub(super) fn uncount_member(&mut self, group: GroupOrdinal) {
        self.members -= 1;
        self.history_bytes -= self.member(group).history_bytes();
    }

    /// The group's number in the overlay and its tree: the two places that hold its items.
    pub(super) fn tree(&self, group: GroupOrdinal) -> (u32, &TreeRef) {
        (self.in_overlay(group), &self.get(group).tree)
    }

    /// Every turn asks, so the search continues where the last one ended.
    pub(super) fn any_changed(&self) -> bool {
        let is_changed = |index: &usize| self.states[*index].as_ref().is_some_and(|it| it.changed);
        let first = (self.unchanged_below.get()..self.states.len()).find(is_changed);
        self.unchanged_below.set(first.unwrap_or(self.states.len()));
        first.is_some()
    }

    /// Every group that has not been dropped, or lost with its log, with the shard's description of it.
    pub fn list(&self) -> impl Iterator<Item = (GroupOrdinal, GroupDescriptor<'_>)> {
        self.iter().filter(|(_, state)| state.is_here()).map(|(group, state)| {
            (group, GroupDescriptor { id: state.id, payload: &state.payload })
        })
    }

    /// The group with this id, unless it was dropped, or lost with its log.
    #[must_use]
    pub fn ordinal(&self, id: GroupId) -> Option<GroupOrdinal> {
        self.find(id).filter(|group| self.get(*group).is_here())
    }

    /// A group's id.
    #[must_use]
    pub fn id(&self, group: GroupOrdinal) -> GroupId {
        self.get(group).id
    }

    /// Whether the ordinal still names this group.
    #[inline]
    #[must_use]
    pub fn has_id(&self, group: GroupOrdinal, id: GroupId) -> bool {
        matches!(self.states.get(group.0 as usize), Some(Some(state)) if state.id == id)
    }

    /// The group's state contains every slot up to here.
    #[must_use]
    pub fn applied_slot(&self, group: GroupOrdinal) -> Slot {
        self.get(group).applied_slot()
    }

    /// The bytes of the keys and items in the group's tree. The halves of a split share one tree until the next
    /// checkpoint, and each counts half of it.
    #[must_use]
    pub fn stored_bytes(&self, group: GroupOrdinal) -> u64 {
        let state = self.get(group);
        state.tree.totals().bytes >> u32::from(state.sharing == TreeSharing::Shared)
    }

    /// The bytes of the group's writes that are not in its tree yet. Each counts in full, whatever it replaces, and a
    /// delete counts its key.
    #[must_use]
    pub fn unmerged_bytes(&self, group: GroupOrdinal) -> u64 {
        let written = self.get(group).written;
        written.applied - written.merged
    }

    /// One group's figures.
    #[must_use]
    pub fn stats(&self, group: GroupOrdinal) -> GroupStats {
        let state = self.get(group);
        let totals = state.tree.totals();
        GroupStats {
            id: state.id,
            items: totals.items,
            bytes: totals.bytes,
            ballot: state.ballot().0,
            chosen_slot: state.chosen_slot(),
            applied_slot: state.applied_slot(),
            checkpoint_slot: state.checkpoint_slot,
            checkpoint_digest: (state.frozen_slot == state.checkpoint_slot)
                .then_some(Digest(totals.digest)),
        }
    }

    /// Every member on this shard that was not dropped or lost: its identity, and its role.
    pub fn members(&self) -> impl Iterator<Item = (GroupOrdinal, MemberId, MemberRole)> {
        let states = self.iter().filter(|(_, state)| state.is_here());
        states.filter_map(|(group, state)| {
            state.member.as_ref().map(|member| (group, member.id, member.role))
        })
    }

    /// Dates the start of the group's member, or its last gap in the log; see [`Memtable::ids_since`].
    #[inline]
    pub fn set_time(&self, group: GroupOrdinal, now: Nanos) {
        if let Some(Some(GroupState { member: Some(member), .. })) =
            self.states.get(group.0 as usize)
            && member.gapless_since.get().is_none()
        {
            member.gapless_since.set(Some(now));
        }
    }

    pub(super) fn member(&self, group: GroupOrdinal) -> &MemberState {
        self.get(group).member.as_deref().expect(A_MEMBER)
    }

    pub(super) fn live_members(&self) -> impl Iterator<Item = (GroupOrdinal, &MemberState)> {
        let states = self.iter().filter(|(_, state)| !state.dropped);
        states.filter_map(|(group, state)| Some((group, state.member.as_deref()?)))
    }

    /// Members that were lost with this shard's log, and are still to be replaced or dropped.
    pub fn lost_members(&self) -> impl Iterator<Item = LostMember> + '_ {
        let lost = self.faulty_members().filter(|(_, member)| member.lost);
        lost.map(|(group, member)| LostMember {
            group: self.id(group),
            member: member.id,
            configuration: member.configuration_after(member.released()),
        })
    }

    /// The places and ids of the [lost members](Groups::lost_members), whose states can still be read.
    pub fn lost(&self) -> impl Iterator<Item = (GroupOrdinal, MemberId)> + '_ {
        self.faulty_members()
            .filter(|(_, member)| member.lost)
            .map(|(group, member)| (group, member.id))
    }

    /// Whether [`Store::apply_unchosen`](crate::store::Store::apply_unchosen) has changed the member's state.
    #[must_use]
    pub fn has_unchosen(&self, group: GroupOrdinal) -> bool {
        self.get(group).member.as_ref().is_some_and(|member| member.has_unchosen)
    }

    /// The newest origin in the member's log, or 0 if it is unknown, and the last slot that may have been chosen. Of
    /// a group's members, the one with the highest pair has the most chosen entries.
    #[must_use]
    pub fn log_end(&self, group: GroupOrdinal, memtable: &Memtable) -> (Ballot, Slot) {
        let member = self.member(group);
        if member.keeps_state() && !member.stopped && member.applied() < member.released() {
            return (Ballot(0), member.applied());
        }
        let mut end = (member.released_origin().plain(), member.released());
        for entry in member.accepted() {
            let is_held = match entry.handle {
                Handle::NONE => entry.kind != EntryKind::Unknown,
                handle => memtable.staged().find(handle).is_some_and(|it| !it.discarded),
            };
            // What an older leader has left behind a newer leader's entries was never chosen.
            if !is_held || entry.ballot < end.0 {
                break;
            }
            end = (end.0.max(entry.origin), end.1.next());
        }
        end
    }

    /// The group's member, and the last configuration that it has accepted.
    #[must_use]
    pub fn membership(&self, group: GroupOrdinal) -> Option<(MemberId, ConfigurationAt)> {
        let member = self.get(group).member.as_ref()?;
        Some((member.id, member.newest_configuration()?))
    }

    /// Call it when a member becomes corrupt or lost.
    pub(super) fn note_fault(&mut self) {
        self.is_faultless.set(false);
    }

    fn faulty_members(&self) -> impl Iterator<Item = (GroupOrdinal, &MemberState)> {
        let members = self.live_members().take_while(|_| !self.is_faultless.get());
        members.filter(|(_, member)| member.lost || member.is_damaged())
    }

    /// Groups without a member.
    pub fn without_member(&self) -> impl Iterator<Item = GroupOrdinal> + '_ {
        let lone = self.iter().filter(|(_, state)| state.member.is_none());
        lone.filter(|(_, state)| !state.dropped).map(|(group, _)| group)
    }

    /// Declares that no single-member group gains a member before the next start, so no follower will need its
    /// entries.
    pub fn set_standalone(&mut self) {
        self.is_standalone = true;
    }

    /// Members whose WAL lacked entries that their checkpoint contains, at this start. It is 0 unless the WAL
    /// is corrupt (**Rule (superblock)**).
    #[must_use]
    pub fn members_without_entries(&self) -> u64 {
        self.members_without_entries
    }

    /// Slots up to this one are not in this member's log.
    #[must_use]
    pub fn trimmed_slot(&self, group: GroupOrdinal) -> Slot {
        self.member(group).trimmed
    }

    /// Lets slots up to `slot` leave this member's log. The caller knows that two storage replicas' durable
    /// checkpoints contain them, or in a group of one, its own. See also [`Store::may_keep`](crate::store::Store::may_keep).
    ///
    /// # Panics
    /// If this member still needs one of them itself.
    pub fn trim(&mut self, group: GroupOrdinal, slot: Slot) {
        let state = self.get_mut(group);
        let checkpoint = state.checkpoint_slot;
        let member = state.member.as_deref_mut().expect(A_MEMBER);
        let limit = if member.keeps_state() { checkpoint } else { member.released() };
        assert!(slot <= limit, "slot {slot} is still needed here, beyond {limit}");
        let before = member.history_bytes();
        state.changed |= slot > member.trimmed;
        member.trim(slot);
        self.history_changed(group, before);
    }

    /// Whether the log has an entry of this slot, as far as is known.
    #[must_use]
    pub fn has_entry(&self, group: GroupOrdinal, slot: Slot) -> bool {
        self.member(group).positions.find(slot).is_some()
    }

    /// Updates the sum over all members, of which one changed from `before`.
    pub(super) fn history_changed(&mut self, group: GroupOrdinal, before: u64) {
        let after = self.member(group).history_bytes();
        self.history_bytes = self.history_bytes - before + after;
    }

    /// See [`Store::recovered`](crate::store::Store::recovered).
    pub(super) fn recovered(&self, group: GroupOrdinal, memtable: &Memtable) -> Recovered {
        let state = self.get(group);
        let member = self.member(group);
        let entries = member.accepted().map(|accepted| Held {
            ballot: accepted.ballot,
            origin: accepted.origin,
            handle: accepted.handle,
            bytes: memtable.staged().find(accepted.handle).map_or(0, |entry| entry.bytes),
            kind: accepted.kind,
        });
        Recovered {
            promised: member.promised,
            chosen: member.released(),
            chosen_origin: member.released_origin(),
            applied: member.applied(),
            checkpoint: if member.keeps_state() { state.checkpoint_slot } else { Slot(0) },
            trimmed: member.trimmed,
            configurations: member.configurations.clone(),
            entries: entries.collect(),
        }
    }

    /// Clamps a range to the group's keys. After a split, its tree may still hold another group's items.
    pub(super) fn within_borders(
        &self,
        group: GroupOrdinal,
        mut lower: Vec<u8>,
        mut upper: Option<Vec<u8>>,
    ) -> (Vec<u8>, Option<Vec<u8>>) {
        let (first, end) = self.borders(group);
        if lower.as_slice() < first {
            lower = first.to_vec();
        }
        if let Some(end) = end.filter(|end| upper.as_deref().is_none_or(|upper| *end < upper)) {
            upper = Some(end.to_vec());
        }
        (lower, upper)
    }

    /// The key ranges of the group's rows in the overlay: its reserved rows, and its items.
    pub(super) fn spans(&self, group: GroupOrdinal) -> [(Vec<u8>, Option<Vec<u8>>); 2] {
        let (first, end) = rows::bounds(self.id(group));
        [(first.to_vec(), Some(end.to_vec())), self.within_borders(group, Vec::new(), None)]
    }

    /// Removes the group's applied entries from the overlay.
    pub(super) fn drop_entries(&self, group: GroupOrdinal, overlay: &mut Overlay) {
        for (first, end) in self.spans(group) {
            overlay.drop_range(self.in_overlay(group), &first, end.as_deref());
        }
    }

    /// Whether the state of a member is behind what it has released.
    pub(super) fn is_behind(&self, group: GroupOrdinal) -> bool {
        let state = self.get(group);
        let member = state.member.as_deref().filter(|_| !state.dropped);
        let member = member.filter(|member| !member.stopped && !member.lost);
        member.is_some_and(|member| member.keeps_state() && member.applied() < member.released())
    }

    /// Whether the member's state is damaged and waits to be replaced.
    #[must_use]
    pub fn is_stopped(&self, group: GroupOrdinal) -> bool {
        self.get(group).member.as_ref().is_some_and(|member| member.stopped)
    }

    /// Whether a state that is to be replaced may be stopped now. After a split, the halves share a tree until
    /// a checkpoint separates them, and only corrupt pages justify not waiting (**Rule (both or neither)**).
    #[must_use]
    pub fn may_stop(&self, group: GroupOrdinal) -> bool {
        let member = self.get(group).member.as_ref();
        !self.is_splitting(group) || member.is_some_and(|member| !member.damaged_pages.is_empty())
    }

    /// Notes that the group is being dropped everywhere. [`Repair::take_damaged`](crate::store::Repair::take_damaged) then reports its corruption
    /// even without another replica.
    pub fn expect_drop(&mut self, group: GroupOrdinal) {
        if let Some(member) = self.get_mut(group).member.as_deref_mut() {
            member.is_unneeded = true;
        }
    }

    /// Whether the member's state has turned out damaged, and was not replaced yet.
    #[must_use]
    pub fn is_state_damaged(&self, group: GroupOrdinal) -> bool {
        let member = self.get(group).member.as_ref();
        member.is_some_and(|member| member.keeps_state() && member.is_damaged())
    }

    /// Clears the member's corruption, and returns the number of its corrupt pages.
    pub(super) fn take_damaged_pages(&mut self, group: GroupOrdinal) -> u64 {
        let member = self.get_mut(group).member.as_deref_mut().expect("it had a state");
        member.differs = false;
        std::mem::take(&mut member.damaged_pages).len() as u64
    }

    /// Fills in its part of the statistics.
    pub(super) fn add_stats(&self, stats: &mut StoreStats) {
        stats.log_history_bytes = self.history_bytes;
        for (_, member) in self.faulty_members() {
            stats.members_damaged += u64::from(member.is_damaged());
            stats.members_lost += u64::from(member.lost);
        }
        self.is_faultless.set(stats.members_damaged + stats.members_lost == 0);
    }

    pub(super) fn member_count(&self) -> usize {
        self.members
    }

    pub(super) fn history_bytes(&self) -> u64 {
        self.history_bytes
    }

    pub(super) fn is_standalone(&self) -> bool {
        self.is_standalone
    }

    /// Whose share of the merge rate the group's writes use.
    #[inline]
    #[must_use]
    pub fn tenant(&self, group: GroupOrdinal) -> Tenant {
        self.get(group).tenant
    }

    /// Sets the group's tenant. It is not stored, so call this after every start.
    pub fn set_tenant(&mut self, group: GroupOrdinal, tenant: Tenant) {
        self.get_mut(group).tenant = tenant;
    }
}

impl GroupState {
    pub(super) fn new(id: GroupId, payload: Vec<u8>) -> GroupState {
        GroupState {
            id,
            memberless_slot: Slot(0),
            member: None,
            payload,
            tree: TreeRef::EMPTY,
            dictionaries: ReplicaDictionaries::default(),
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
            sharing: TreeSharing::None,
            is_upper_half: false,
            has_reserved: false,
            tenant: Tenant::default(),
            written: WrittenBytes::default(),
            search: None,
            tree_of: None,
            birth: None,
        }
    }

    pub(super) fn from_catalog(id: GroupId, entry: CatalogEntry) -> GroupState {
        let CatalogEntry { ballot, chosen_slot, .. } = entry;
        let level = entry.member.as_ref().filter(|_| chosen_slot == entry.applied_slot);
        let checkpoint_origin = level.map_or(Ballot(0), |member| member.chosen_origin);
        let has_reserved = entry.member.as_ref().is_some_and(|member| member.has_reserved);
        let member = entry.member.map(|member| {
            Box::new(MemberState::restored(member, ballot, chosen_slot, entry.applied_slot))
        });
        let lineage = entry.lineage.map(Box::new);
        GroupState {
            // The tree holds the slots up to `applied_slot`; the log's later ones follow by replay.
            memberless_slot: entry.applied_slot,
            id,
            member,
            payload: entry.payload,
            tree: entry.tree,
            dictionaries: ReplicaDictionaries::default(),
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
            sharing: TreeSharing::None,
            is_upper_half: false,
            has_reserved,
            tenant: Tenant::default(),
            written: WrittenBytes::default(),
            search: None,
            tree_of: None,
            birth: None,
        }
    }
}

impl GroupState {
    /// Whether the group is neither dropped nor lost.
    pub(super) fn is_here(&self) -> bool {
        !self.dropped && self.member.as_ref().is_none_or(|member| !member.lost)
    }

    /// Whether the group has other members, from which this one can recover.
    pub(super) fn has_others(&self) -> bool {
        self.member.as_ref().is_some_and(|member| !member.is_sole())
    }

    /// The state contains every slot up to here.
    pub(super) fn applied_slot(&self) -> Slot {
        self.member.as_ref().map_or(self.memberless_slot, |member| member.applied())
    }

    /// Everything up to here is known to be chosen, and in the log or in the state.
    pub(super) fn chosen_slot(&self) -> Slot {
        self.member.as_ref().map_or(self.memberless_slot, |member| member.released())
    }

    /// The ballot that its leader won with, or the highest promised.
    pub(super) fn ballot(&self) -> Ballot {
        self.member.as_ref().map_or(SOLE_BALLOT, |member| member.promised)
    }
}
