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
//! **Nothing is copied or moved, and nothing waits.** Both halves keep the tree and the overlay's entries that
//! were there, and are told apart by their keys: no key is in both. So a split costs the same whatever the
//! partition holds, needs no page from the disk, and does not wait for a checkpoint under way. (To give each of
//! the overlay's entries another group would have taken a tenth of a second in a full one.) The next checkpoint
//! merges into each half alone ([`crate::tree::merge::Merge::reset_within`]), which writes fresh pages along
//! one path and leaves all others to the half that they are in.
//!
//! **Rule S8 (every way past it).** A member makes the child's when it passes the entry: as it applies it
//! ([`Store::choose`]), with a snapshot of a later slot ([`Store::describe_install`]), or when its log begins
//! later ([`Store::pass_splits`]); without the items in the last two cases. It makes none where the entry does
//! not list it, because it joined later or is the successor of one that lost its log, nor where the child has
//! another member already. The upper half of its state is nobody's then, and its pages are freed.
//!
//! **Rule S6 (the birth proves the parent).** The log's record of the birth goes before the child's other
//! records, into the reserve if need be.
//!
//! **Rule S10 (both or neither).** Until a durable checkpoint has both halves, the parent is neither dropped nor
//! replaced by a snapshot: a crash brings back what was before the split, and the log divides it again. If the
//! parent's pages turn out damaged meanwhile, so are the child's, which are the same ones: the shell is told of
//! all these members, lets others lead, and stops their states; then the children have no items here. Blocks
//! that only they held stay taken then, like those below any damaged page. So do those of an upper half that is
//! nobody's, if it cannot be cut off.
//!
//! **Rule S5 (slots go on).** A checkpoint of the parent vouches for the slots up to a split only where the child
//! has a durable root, too ([`Store::vouched_slot`]).

use forebay_core::ids::{GroupId, Slot};
use forebay_core::paxos::{ConfigurationAt, EntryKind, Handle, MemberId, MemberRole};
use forebay_core::planted::{self, Flaw};
use forebay_core::split::{Lineage, Origin, Split};

use super::checkpoint::Part;
use super::groups::{GroupState, Groups};
use super::members::{Append, MemberState};
use super::recovery::{OpenError, Opening, undecodable};
use super::{GroupOrdinal, Refused, Store};
use crate::log::{LogRecord, MemberBirth};
use crate::overlay::{Overlay, Staged};
use crate::space::Runs;
use crate::tree::TreeRef;
use crate::tree::halve::{self, Middle};

/// How far a group's state is its own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Division {
    /// All of its tree is, as a durable checkpoint says, if there is one.
    #[default]
    None,
    /// Its tree has the items of other groups, too.
    Shared,
    /// The checkpoint under way has given it a tree of its own.
    Cut,
}

/// What the log is to say of a member that began by a split.
#[derive(Clone, Debug)]
pub(super) struct Birth {
    parent: GroupId,
    member: MemberId,
    has_items: bool,
    pub(super) slot: Slot,
    split: Split,
}

impl Birth {
    pub(super) fn record<'a>(&self, payload: &'a [u8]) -> MemberBirth<'a> {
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
enum Upper {
    /// The entry has no effect: it was proposed for another epoch, or for other members.
    Stays,
    /// There is a member for it now.
    Child(GroupOrdinal),
    /// There is none, and there were no items here either.
    Elsewhere,
    /// Its items here are nobody's. This stands for them until they are gone.
    Nobodys(GroupOrdinal),
}

const A_MEMBER: &str = "members pass splits";
const VALID: &str = "a split was looked at when it arrived";

/// The split that was staged as an entry's bytes.
pub(super) fn staged_split(overlay: &Overlay, staged: Staged) -> Split {
    overlay.staged(staged).item.and_then(Split::from_bytes).expect(VALID)
}

impl Groups {
    /// The member of `parent` here passes the split at `slot`. `follows` says that its state has everything up
    /// to there.
    fn divide(&mut self, parent: GroupOrdinal, slot: Slot, split: &Split, follows: bool) -> Upper {
        let state = self.get_mut(parent);
        let group = state.id;
        let member = state.member.as_deref_mut().expect(A_MEMBER);
        // **Rule S2 (conditional entry).**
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
            state.division = Division::Shared;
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
            upper.division = Division::Shared;
            upper.lineage = Some(Box::new(Lineage::of_child(group, slot, split)));
            return Upper::Nobodys(self.insert_nameless(upper, Some(parent)));
        };
        if follows {
            (child_state.tree, child_state.tree_of) = (tree, Some(tree_of));
            child_state.division = Division::Shared;
        }
        let id = child_state.id;
        let child = self.insert_nameless(child_state, follows.then_some(parent));
        self.name(id, child);
        Upper::Child(child)
    }

    /// The same for whoever reads what is left of a shard, where nobody is a member any more: the child has what the
    /// parent has from the cut on. None, if the split was proposed for another partition.
    pub(super) fn halve(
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
        (state.changed, state.division) = (true, Division::Shared);
        let mut half = GroupState::new(child, state.payload.clone());
        (half.tree, half.tree_of) = (state.tree, Some(state.tree_of.unwrap_or(parent)));
        (half.changed, half.division) = (true, Division::Shared);
        half.lineage = Some(Box::new(Lineage::of_child(id, slot, split)));
        let half = self.insert_nameless(half, Some(parent));
        self.name(child, half);
        Some(half)
    }

    /// The child's member as it begins, if this shard is to have one because `member` of the parent passes the
    /// split.
    fn give_birth(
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
        if state.division != Division::Shared {
            return Vec::new();
        }
        let shares = |(other, with): &(GroupOrdinal, &GroupState)| {
            *other != group && with.division == Division::Shared && with.tree == state.tree
        };
        self.iter().filter(shares).map(|(other, _)| other).collect()
    }

    /// The keys that a group holds, if that was ever written down.
    pub(super) fn borders(&self, group: GroupOrdinal) -> (&[u8], Option<&[u8]>) {
        let lineage = self.get(group).lineage.as_deref();
        lineage.map_or((&[], None), borders)
    }
}

/// First key and end of what a lineage holds.
pub(super) fn borders(lineage: &Lineage) -> (&[u8], Option<&[u8]>) {
    let range = lineage.range();
    (range.first().as_bytes(), range.end().map(|end| end.as_bytes()))
}

impl Store {
    /// Takes the bytes of a split into memory, like those of any entry: [`Split::to_bytes`], which were looked
    /// at.
    ///
    /// # Errors
    /// Nothing was taken; see [`Refused`].
    pub fn stage_split(&mut self, group: GroupOrdinal, split: &[u8]) -> Result<Handle, Refused> {
        // It is not merged, and a full disk is no reason to refuse it.
        self.stage_entry(group, &[], Some(split), Runs::default(), true)
    }

    /// Splits that members here have passed since the last call.
    pub fn take_divided(&mut self, divided: &mut Vec<Divided>) {
        divided.append(&mut self.divided);
    }

    /// A place that leaves about half of the group's bytes on each side, as of its newest tree.
    #[must_use]
    pub fn middle(&self, group: GroupOrdinal) -> Middle {
        match halve::middle(&self.cache, &self.groups.get(group).tree) {
            Middle::Missing(page) if self.is_damaged(page) => {
                self.suspect(group, page);
                Middle::Damaged
            }
            found => found,
        }
    }

    /// What the group holds and which splits it had lately; None if it never was divided: then its payload
    /// says it.
    #[must_use]
    pub fn lineage(&self, group: GroupOrdinal) -> Option<&Lineage> {
        self.groups.get(group).lineage.as_deref()
    }

    /// The same, as of the newest durable checkpoint: it goes with a snapshot.
    #[must_use]
    pub fn checkpoint_lineage(&self, group: GroupOrdinal) -> Option<&Lineage> {
        self.groups.get(group).checkpoint_lineage.as_deref()
    }

    /// Whether a split of the group, or that it began with, is in no durable checkpoint yet.
    #[must_use]
    pub fn is_dividing(&self, group: GroupOrdinal) -> bool {
        self.groups.get(group).division != Division::None
    }

    /// Up to here a durable checkpoint of the group says that nothing is needed of the log: beyond it lies a split
    /// whose upper half has no durable root on this shard, and is not known to have enough elsewhere
    /// ([`Store::settle_split`]).
    #[must_use]
    pub fn vouched_slot(&self, group: GroupOrdinal) -> Slot {
        let mut open = self.open_splits(group).filter(|_| !planted::has(Flaw::VouchForHalf));
        open.next().map_or(Slot(u64::MAX), |(slot, _)| Slot(slot.0 - 1))
    }

    /// The splits that [`Store::vouched_slot`] speaks of, and their children.
    pub fn open_splits(&self, group: GroupOrdinal) -> impl Iterator<Item = (Slot, GroupId)> + '_ {
        let state = self.groups.get(group);
        let has_root = |child: GroupId| {
            let child = self.groups.find(child).map(|child| self.groups.get(child));
            child.is_some_and(|child| child.checkpoint_slot > Slot(0) && !child.dropped)
        };
        let is_settled = |slot| state.member.as_ref().is_some_and(|m| m.is_settled(slot));
        let lineage = state.lineage.as_deref().into_iter();
        let children = lineage.flat_map(|lineage| lineage.children(state.id));
        children.filter(move |(slot, child)| !is_settled(*slot) && !has_root(*child))
    }

    /// Two storage replicas have durable roots of what left the group at `slot`, wherever they are (**Rule S5**).
    /// Nothing happens if the group has no member here.
    pub fn settle_split(&mut self, group: GroupId, slot: Slot) {
        let member = self.groups.find(group).and_then(|group| {
            let state = self.groups.get_mut(group);
            state.member.as_deref_mut()
        });
        member.into_iter().for_each(|member| member.settle(slot));
    }

    /// The log of this member is about to begin after `upto` ([`Store::persist_base`]): it makes the members of
    /// the splits that it never sees, and holds what the others hold there.
    pub fn pass_splits(&mut self, group: GroupOrdinal, lineage: Lineage, upto: Slot) {
        let made = self.make_missed(group, &lineage, upto);
        let state = self.groups.get_mut(group);
        if state.member.as_ref().is_some_and(|member| !member.keeps_state()) {
            state.lineage = Some(Box::new(lineage.at(upto)));
        }
        for child in made {
            self.announce(group, child);
        }
    }

    /// Whether this shard has that member of a child, or may still make it by passing the split that the child
    /// began with (**Rule S8**).
    #[must_use]
    pub fn may_have_child(&self, child: GroupId, member: MemberId, origin: Origin) -> bool {
        if let Some(here) = self.groups.find(child) {
            let state = self.groups.get(here);
            return state.is_here() && state.member.as_ref().is_some_and(|m| m.id == member);
        }
        let Some(parent) = self.group(origin.parent) else { return false };
        let parent = self.groups.get(parent).member.as_ref();
        parent.is_some_and(|parent| {
            parent.released() < origin.slot && origin.member(child, parent.id) == member
        })
    }

    /// Whether the member may go: if the parent's member here passed the split again, after a crash, it would make
    /// this one again, without all that it has promised.
    pub(super) fn may_forget(&mut self, group: GroupOrdinal) -> bool {
        let state = self.groups.get(group);
        let (id, own) = (state.id, state.member.as_ref().map(|member| member.id));
        let Some(origin) = state.lineage.as_ref().and_then(|lineage| lineage.origin()) else {
            return true;
        };
        let Some(parent) = self.group(origin.parent) else { return true };
        let made_it = |parent: &MemberState| own == Some(origin.member(id, parent.id));
        let parent_state = self.groups.get(parent).member.as_deref();
        let Some(made_by) = parent_state.filter(|parent| made_it(parent)) else { return true };
        made_by.released() >= origin.slot && self.note_chosen(parent, origin.slot)
    }

    /// Makes the members of splits that the member passes without their entries. Nobody is told.
    pub(super) fn make_missed(
        &mut self,
        group: GroupOrdinal,
        lineage: &Lineage,
        upto: Slot,
    ) -> Vec<GroupOrdinal> {
        let state = self.groups.get(group);
        let member = state.member.as_deref().expect(A_MEMBER);
        let (id, payload) = (state.id, state.payload.clone());
        let (own, passed) = (member.id, member.released());
        let mut made = Vec::new();
        let makes = !planted::has(Flaw::PassWithoutChild);
        for (slot, split) in lineage.missed(passed, own).filter(|(slot, _)| makes && *slot <= upto)
        {
            let birth = self.groups.give_birth(id, own, (*slot, split), &payload, false);
            if let Some(state) = birth {
                let id = state.id;
                let child = self.groups.insert_nameless(state, None);
                self.groups.name(id, child);
                self.members += 1;
                made.push(child);
            }
        }
        made
    }

    /// The shell hears of a member that began by a split, and the log before anything else of it.
    pub(super) fn announce(&mut self, parent: GroupOrdinal, child: GroupOrdinal) {
        let birth = self.groups.get(child).birth.as_ref().expect("it was just made");
        self.divided.push(Divided { parent, slot: birth.slot, child: Some(child) });
        if self.is_behind(child) {
            // It wants a snapshot.
            self.snapshots.behind.add(child);
        }
        self.append_or_queue(child, Append::Birth);
    }

    /// After a recovery: the log has yet to say of some members how they began.
    pub(super) fn log_births(&mut self) {
        let unsaid = self.groups.iter().filter(|(_, state)| state.birth.is_some());
        let unsaid: Vec<GroupOrdinal> = unsaid.map(|(group, _)| group).collect();
        for group in unsaid {
            self.append_or_queue(group, Append::Birth);
        }
    }

    /// A member here passes a split.
    pub(super) fn divide(
        &mut self,
        parent: GroupOrdinal,
        slot: Slot,
        split: &Split,
        follows: bool,
    ) {
        if follows {
            // It would be of both halves.
            self.forget_digest(parent);
        }
        let upper = self.groups.divide(parent, slot, split, follows);
        if upper == Upper::Stays {
            return;
        }
        self.reset_verification(parent);
        self.withdraw(parent, split.cut().as_bytes());
        // **Rule S9 (one at a time).** The next split waits for the checkpoint that follows.
        self.checkpoint.divided = true;
        match upper {
            Upper::Child(child) => {
                self.members += 1;
                return self.announce(parent, child);
            }
            Upper::Nobodys(upper) => {
                // A checkpoint under way is of the whole partition, and may become the snapshot of a member that
                // needs both halves.
                let (first, end) = self.groups.borders(upper);
                self.overlay.drop_active_range(self.groups.in_overlay(upper), first, end);
            }
            Upper::Stays | Upper::Elsewhere => {}
        }
        self.divided.push(Divided { parent, slot, child: None });
    }

    /// The group's entries leave the overlay.
    pub(super) fn drop_entries(&mut self, group: GroupOrdinal) {
        let (first, end) = self.groups.borders(group);
        self.overlay.drop_range(self.groups.in_overlay(group), first, end);
    }

    /// A merge has made the group's part of the checkpoint.
    pub(super) fn merged(&mut self, part: Part, tree: TreeRef) {
        let state = self.groups.get_mut(part.group);
        state.tree = tree;
        // Divided again since, it has a tree that it shares again.
        let is_whole = state.lineage == state.frozen_lineage;
        if part.cuts && is_whole {
            state.division = Division::Cut;
        }
        if self.checkpoint.divided {
            let left = self.groups.iter_mut().filter(|(_, s)| s.tree_of == Some(part.group));
            left.for_each(|(_, state)| state.tree = tree);
        }
    }

    /// The state of a group is stopped, and its checkpoint is to pass it over. False while others go on with
    /// the tree that it shares: they are about to be stopped, too.
    pub(super) fn give_up_division(&mut self, group: GroupOrdinal) -> bool {
        if self.groups.get(group).division != Division::Shared {
            return true;
        }
        let is_first = self.groups.get(group).in_catalog;
        let kin = if is_first { self.groups.kin(group) } else { Vec::new() };
        let goes_on = |other: &GroupOrdinal| !self.is_stopped(*other) && !self.is_nobodys(*other);
        if kin.iter().any(goes_on) {
            return false;
        }
        for other in kin {
            let state = self.groups.get_mut(other);
            (state.tree, state.division) = (TreeRef::EMPTY, Division::None);
        }
        let state = self.groups.get_mut(group);
        state.division = Division::None;
        if !is_first {
            state.tree = TreeRef::EMPTY;
        }
        true
    }

    /// Whether this stands for the upper half of a state that nobody here has a use for.
    pub(super) fn is_nobodys(&self, group: GroupOrdinal) -> bool {
        let state = self.groups.get(group);
        state.dropped && state.member.is_none()
    }

    /// Pages of an upper half that is nobody's cannot be read, so it is not cut off to be freed: its blocks stay
    /// taken.
    pub(super) fn leave_taken(&mut self, group: GroupOrdinal) {
        self.groups.get_mut(group).tree = TreeRef::EMPTY;
    }

    /// Members whose state is damaged with this one's.
    pub(super) fn damaged_with(&self, group: GroupOrdinal) -> Vec<GroupOrdinal> {
        let is_first = self.groups.get(group).in_catalog;
        let mut kin = if is_first { self.groups.kin(group) } else { Vec::new() };
        kin.retain(|other| !self.is_nobodys(*other));
        kin
    }
}

impl Opening {
    /// A member passes a split again.
    pub(super) fn divide(
        &mut self,
        parent: GroupOrdinal,
        slot: Slot,
        split: &Split,
        follows: bool,
    ) {
        if let Upper::Nobodys(upper) = self.groups.divide(parent, slot, split, follows) {
            let (first, end) = self.groups.borders(upper);
            self.overlay.drop_range(self.groups.in_overlay(upper), first, end);
        }
    }

    /// The record of a birth: what it says of the parent comes first.
    pub(super) fn replay_birth(&mut self, record: &LogRecord<'_>) -> Result<bool, OpenError> {
        let birth = MemberBirth::decode(record.payload).ok_or_else(|| undecodable(record))?;
        let MemberBirth { parent, member, has_items, split, payload } = birth;
        let (group, slot) = (record.header.group, record.header.slot);
        let own = split.member(parent, member).ok_or_else(|| undecodable(record))?;
        let proves = has_items && !planted::has(Flaw::BirthProvesNothing);
        if self.groups.find(group).is_none() && proves {
            self.replay_upto(parent, member, slot);
        }
        let child = match self.groups.find(group) {
            Some(child) => child,
            None => {
                // What the parent had here cannot be had any more.
                let state = self.groups.give_birth(parent, member, (slot, &split), payload, false);
                let state = state.ok_or_else(|| undecodable(record))?;
                let child = self.groups.insert_nameless(state, None);
                self.groups.name(group, child);
                child
            }
        };
        let state = self.groups.get_mut(child);
        let is_unsaid = state.birth.take().is_some();
        if let Some(member) = state.member.as_deref_mut().filter(|child| child.id == own)
            && is_unsaid
        {
            member.created_lsn = record.lsn;
        }
        Ok(is_unsaid)
    }

    /// The parent's slots up to the split are chosen.
    fn replay_upto(&mut self, parent: GroupId, id: MemberId, slot: Slot) {
        let Some(parent) = self.groups.find(parent) else { return };
        let member = self.groups.get_mut(parent).member.as_deref_mut();
        if let Some(member) = member.filter(|member| member.id == id && !member.lost) {
            member.choose_held(slot);
            self.apply_replayed(parent);
        }
    }

    /// Everything was read: splits that are not known to be chosen restate the members, too.
    pub(super) fn restate_members(&mut self) {
        let (overlay, staged) = (&self.overlay, &self.staged);
        // What a dropped one held is gone from memory.
        for (_, state) in self.groups.iter_mut().filter(|(_, state)| !state.dropped) {
            let Some(member) = state.member.as_deref_mut() else { continue };
            let splits: Vec<(Slot, Handle)> = member.held(EntryKind::Split).collect();
            for (slot, handle) in splits {
                member.restate(slot, &staged_split(overlay, staged.bytes_at(handle)));
            }
        }
    }
}
