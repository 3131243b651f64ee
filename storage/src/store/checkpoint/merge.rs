//! The merge phase of a checkpoint: merges the frozen generation into the groups' trees, passes dropped trees
//! to the [reclaimer](super::reclaimer), and updates the catalog.
//!
//! [`super::pacing`] sets the work per turn. The merge skips a group whose corrupt state is about to be
//! replaced. That group's catalog entry keeps the previous checkpoint's tree.

use forebay_core::changes::rows;
use forebay_core::digest::Digest;
use forebay_core::ids::Slot;
use forebay_core::paxos::MemberRole;
use forebay_core::planted::{self, Bug};
use forebay_core::time::Nanos;

use super::input::{FrozenInput, Position, Span};
use super::reclaimer::Reclaimer;
use super::replaced::Replaced;
use super::reservation::RESERVE_BLOCKS;
use crate::store::catalog::{CatalogEntry, CatalogMember, UNCHOSEN_LSN, catalog_key};
use crate::store::disk_queue::DiskQueue;
use crate::store::groups::{GroupState, TreeSharing, borders};
use crate::store::{GroupOrdinal, Groups, Memtable, PageStore, Reports, SnapshotReceiver, Work};
use crate::tree::merge::{Change, Merge, MergeInput, MergeStep};
use crate::tree::{PageRef, Subtree, TreeRef};

/// A key of the catalog, and its new value unless it is deleted.
pub(in crate::store) type CatalogChange = (Vec<u8>, Option<Vec<u8>>);

/// The catalog's changes, sorted by key.
struct CatalogInput<'a> {
    changes: &'a [CatalogChange],
    next: &'a mut usize,
}

impl MergeInput for CatalogInput<'_> {
    fn peek(&self) -> Option<(&[u8], Change<'_>)> {
        let (key, entry) = self.changes.get(*self.next)?;
        Some((key, entry.as_deref().map_or(Change::Delete, Change::Put)))
    }

    fn advance(&mut self, _: Digest, _: Digest) {
        *self.next += 1;
    }

    fn first_key_from(&self, bound: &[u8]) -> Option<&[u8]> {
        let left = &self.changes[*self.next..];
        let at = left.partition_point(|(key, _)| &key[..] < bound);
        left.get(at).map(|(key, _)| &key[..])
    }
}

/// What the checkpoint under way stores of a group.
/// `rebuilt` is the slot at which a rebuild makes a storage replica of it.
fn catalog_entry(state: &GroupState, rebuilt: Option<Slot>) -> CatalogEntry {
    let applied_slot = rebuilt.unwrap_or(state.frozen_slot);
    let (tree, payload) = (state.tree, state.payload.clone());
    let Some(member) = &state.member else {
        return CatalogEntry {
            members: 1,
            ballot: state.ballot(),
            chosen_slot: applied_slot,
            applied_slot,
            tree,
            member: None,
            lineage: None,
            payload,
        };
    };
    let lineage = match planted::has(Bug::RangeOfNow) {
        true => &state.lineage,
        false => &state.frozen_lineage,
    };
    let lineage = lineage.as_deref().cloned();
    let frozen = &member.frozen;
    CatalogEntry {
        members: 0,
        ballot: frozen.promised,
        chosen_slot: frozen.chosen,
        applied_slot,
        tree,
        member: Some(CatalogMember {
            id: member.id,
            role: if rebuilt.is_some() { MemberRole::Storage } else { member.role },
            chosen_origin: frozen.chosen_origin,
            trimmed_slot: frozen.trimmed,
            last_slot: frozen.last,
            created_lsn: if frozen.has_unchosen { UNCHOSEN_LSN } else { member.created_lsn },
            configurations: frozen.configurations.clone(),
            lost: member.lost,
            has_reserved: state.has_reserved,
        }),
        lineage,
        payload,
    }
}

/// One group's work in a checkpoint.
#[derive(Clone, Copy, Debug)]
struct Part {
    group: GroupOrdinal,
    drop: bool,
    /// The group shares its tree after a split, and gets its own now.
    cuts: bool,
}

/// How far the merge has come.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct MergeProgress {
    pub(super) frozen_entries: usize,
    pub(super) merged_entries: usize,
    pub(super) units_used: usize,
    /// The merge waits for a corrupt page or for space on a full disk, possibly forever.
    pub(super) is_blocked: bool,
}

/// Builds a checkpoint's trees and catalog in the page cache.
pub(in crate::store) struct Merger {
    /// The catalog tree as of the last merge.
    pub(super) catalog: TreeRef,
    pub(super) progress: MergeProgress,
    pub(super) replaced: Replaced,
    pub(in crate::store) reclaimer: Reclaimer,
    merge: Merge,
    cursor: Option<Position>,
    /// Pages that the merge needs soon; empty between turns.
    read_ahead: Vec<PageRef>,
    parts: Vec<Part>,
    next_part: usize,
    /// A group was split since the freeze.
    pub(super) has_split: bool,
    catalog_changes: Vec<CatalogChange>,
    next_change: usize,
}

impl Merger {
    pub(super) fn new(catalog: TreeRef, dropped: Vec<Subtree>) -> Merger {
        Merger {
            catalog,
            progress: MergeProgress::default(),
            replaced: Replaced::new(),
            reclaimer: Reclaimer::resume(dropped),
            merge: Merge::new(TreeRef::EMPTY),
            cursor: None,
            read_ahead: Vec::new(),
            parts: Vec::new(),
            next_part: 0,
            has_split: false,
            catalog_changes: Vec::new(),
            next_change: 0,
        }
    }

    /// Lists the changed groups, and fixes the slot of each.
    pub(super) fn freeze(&mut self, frozen_entries: usize, groups: &mut Groups) {
        self.progress =
            MergeProgress { frozen_entries, merged_entries: 0, units_used: 0, ..self.progress };
        self.parts.clear();
        self.catalog_changes.clear();
        (self.next_part, self.next_change, self.has_split) = (0, 0, false);
        let is_standalone = groups.is_standalone();
        for (group, state) in groups.iter_mut() {
            if std::mem::take(&mut state.changed) {
                (state.frozen_slot, state.written.frozen) =
                    (state.applied_slot(), state.written.applied);
                if let Some(member) = &mut state.member {
                    member.freeze();
                    // **Rule (trimming).** In a group of one, this checkpoint is enough. If the entries went only
                    // with the next one, the log would hold three checkpoints' worth, not two.
                    let is_whole = state.sharing == TreeSharing::None && !member.is_damaged();
                    if is_standalone && is_whole && member.is_sole() {
                        member.freeze_trimmed();
                    }
                }
                state.frozen_lineage.clone_from(&state.lineage);
                state.tree_of = None;
                let cuts = state.sharing == TreeSharing::Shared;
                self.parts.push(Part { group, drop: state.drop_chosen, cuts });
            }
        }
        // The tree's original owner goes first: if the tree is corrupt, no child gets a part of it.
        self.parts.sort_by_key(|part| part.cuts && !groups.get(part.group).in_catalog);
    }

    /// Adds a group that was created as the checkpoint began.
    pub(in crate::store) fn include(&mut self, group: GroupOrdinal) {
        self.parts.push(Part { group, drop: false, cuts: false });
    }

    /// Blocks that the merge under way will free.
    pub(super) fn replaced_blocks(&self) -> u64 {
        self.merge.replaced_blocks()
    }

    /// Merges for up to `budget` units. Returns whether all groups are merged.
    #[expect(clippy::too_many_arguments, reason = "names each part that it uses")]
    pub(super) fn merge_groups(
        &mut self,
        budget: usize,
        now: Nanos,
        work: &mut Work,
        groups: &mut Groups,
        memtable: &mut Memtable,
        pages: &mut PageStore,
        receiver: &mut SnapshotReceiver,
        disk: &mut DiskQueue,
    ) -> bool {
        let mut left = budget;
        while let Some(part) = self.parts.get(self.next_part).copied() {
            let shares = groups.get(part.group).sharing == TreeSharing::Shared;
            if part.drop && !(part.cuts && shares) {
                self.reclaimer.add(std::mem::take(&mut groups.get_mut(part.group).tree));
                work.run_again = true;
                self.next_part += 1;
                continue;
            }
            if part.drop && groups.get(part.group).tree == TreeRef::EMPTY {
                // An orphan with no pages to free.
                self.abandon_merge(pages);
                self.merged(part, TreeRef::EMPTY, groups);
                continue;
            }
            if receiver.commits_install(part.group) {
                if !receiver.commit_slice(pages) {
                    work.run_again = true;
                    return false;
                }
                self.next_part += 1;
                continue;
            }
            // A group dropped since the freeze has lost its frozen entries. If the WAL is lost with the drop, a
            // new member starts from this state, so the state must stay as it was.
            let state = groups.get(part.group);
            let is_gone = !part.drop && state.drop_chosen && state.has_others();
            if is_gone || groups.is_stopped(part.group) {
                if !groups.abandon_split(part.group) {
                    self.progress.is_blocked = true;
                    return false;
                }
                self.skip_group(part.group, groups, pages);
                continue;
            }
            let used = match self.merge_slice(part, left, groups, memtable, pages) {
                Ok(used) => used,
                Err(step) => {
                    self.merge_blocked(step, now, work, pages, disk);
                    if self.progress.is_blocked
                        && let MergeStep::Missing(page) = step
                    {
                        pages.suspect(part.group, page, groups);
                        self.lose_if_log_replica(part.group, page, work, groups, receiver);
                    }
                    return false;
                }
            };
            left = left.saturating_sub(used);
            if left == 0 {
                work.run_again = true;
                return false;
            }
        }
        if !self.reclaimer.commit(&mut self.catalog_changes, work, pages) {
            return false;
        }
        if memtable.overlay().is_frozen() {
            // Until a snapshot's superblock is durable, its group needs its frozen entries.
            if !receiver.commits_any_install() {
                memtable.overlay_mut().drop_frozen();
            }
            pages.space_mut().drop_frozen_aside();
        }
        receiver.decide_rebuild(groups, |group| self.parts.iter().any(|part| part.group == group));
        self.list_catalog_changes(groups, pages, receiver);
        self.merge.reset(self.catalog);
        work.run_again = true;
        true
    }

    /// Merges for up to `budget` units and returns the units used, or what the merge waits for.
    fn merge_slice(
        &mut self,
        part: Part,
        budget: usize,
        groups: &mut Groups,
        memtable: &Memtable,
        pages: &mut PageStore,
    ) -> Result<usize, MergeStep> {
        let group = part.group;

        self.progress.is_blocked = false;
        if !memtable.overlay().is_frozen() {
            self.next_part += 1;
            return Ok(0);
        }
        let number = groups.in_overlay(group);
        let state = groups.get_mut(group);
        let (first, end) = borders(state.frozen_lineage.as_deref());
        let overlay = memtable.overlay();
        let span = Span { overlay, number, reserved: rows::bounds(state.id), first, end };
        let replica_bytes = state.tree.totals().bytes;
        let cursor = self.cursor.get_or_insert_with(|| {
            match part.cuts {
                true if state.is_upper_half => self.merge.reset_within(state.tree, first, end),
                true => self.merge.reset_within(state.tree, &[], end),
                false => self.merge.reset(state.tree),
            }
            if !part.drop {
                pages.begin_packing(&mut self.merge, &state.dictionaries, replica_bytes);
            }
            span.start()
        });
        let member = state.member.as_deref_mut();
        let mark = member.and_then(|member| member.digest_mark.as_mut());
        let mark = mark.filter(|mark| mark.is_frozen());
        let replaced = (group, &mut self.replaced);
        let mut input = FrozenInput::new(span, cursor, mark, replaced);
        let step = pages.step_merge(&mut self.merge, &mut input, budget);
        self.progress.merged_entries += input.taken;
        self.read_ahead.extend(self.merge.read_ahead(&input, pages.cache()));
        pages.packing.follow(&mut self.merge.packer, &mut state.dictionaries, replica_bytes, step);
        match step {
            MergeStep::Progress => {
                self.progress.units_used += budget;
                Ok(budget)
            }
            MergeStep::Done(tree) => {
                self.progress.units_used += budget / 4;
                self.cursor = None;
                // A dropped group stays next, so that its new tree goes to the reclaimer.
                self.next_part += usize::from(!part.drop);
                self.merged(part, tree, groups);
                // Many small groups share a slice.
                Ok((budget / 4).clamp(1, 50))
            }
            blocked => Err(blocked),
        }
    }

    /// Stores the group's merged tree.
    fn merged(&mut self, part: Part, tree: TreeRef, groups: &mut Groups) {
        let state = groups.get_mut(part.group);
        (state.tree, state.written.merged) = (tree, state.written.frozen);
        state.is_upper_half &= !part.cuts;
        // A group that was split again since the freeze still shares its tree.
        let is_whole = state.lineage == state.frozen_lineage;
        if part.cuts && is_whole {
            state.sharing = TreeSharing::Cut;
        }
        if self.has_split {
            let dictionaries = state.dictionaries.clone();
            for (_, child) in groups.iter_mut().filter(|(_, s)| s.tree_of == Some(part.group)) {
                // **Rule (dictionary lifetime).** The merge may have added one since the split.
                (child.tree, child.dictionaries) = (tree, dictionaries.clone());
            }
        }
    }

    /// A log replica's items are only a head start for its rebuild: no checkpoint waits for a page of theirs that has
    /// failed twice.
    fn lose_if_log_replica(
        &mut self,
        group: GroupOrdinal,
        page: PageRef,
        work: &mut Work,
        groups: &mut Groups,
        receiver: &mut SnapshotReceiver,
    ) {
        let member = groups.get(group).member.as_deref();
        if member.is_some_and(|it| !it.keeps_state() && it.damaged_pages.contains(&page.id)) {
            self.merge.lose(page);
            receiver.note_lost_page(group, page, groups);
            work.run_again = true;
        }
    }

    /// Starts the reads that this turn's merge steps have requested.
    pub(super) fn start_read_ahead(&mut self, pages: &mut PageStore, disk: &mut DiskQueue) {
        for page in self.read_ahead.drain(..) {
            pages.prefetch(page, disk);
        }
    }

    /// Discards the merge under way.
    fn abandon_merge(&mut self, pages: &mut PageStore) {
        if self.cursor.take().is_some() {
            pages.abandon_merge(&mut self.merge);
        }
        self.progress.is_blocked = false;
    }

    /// Continues without a group whose state is to be replaced.
    fn skip_group(&mut self, group: GroupOrdinal, groups: &mut Groups, pages: &mut PageStore) {
        self.abandon_merge(pages);
        self.next_part += 1;
        let state = groups.get_mut(group);
        state.frozen_slot = state.checkpoint_slot;
    }

    fn merge_blocked(
        &mut self,
        step: MergeStep,
        now: Nanos,
        work: &mut Work,
        pages: &mut PageStore,
        disk: &mut DiskQueue,
    ) {
        self.progress.is_blocked = match step {
            MergeStep::Missing(page) => pages.is_unreadable(page),
            MergeStep::NeedSpace(_) => pages.is_disk_full(),
            _ => false,
        };
        match step {
            MergeStep::Missing(page) => match pages.retry_at(page) {
                // An unreadable page blocks the checkpoint, not the shard. It is retried at a bounded rate.
                Some(until) => work.wake_by(until),
                None => _ = pages.fetch(page, disk),
            },
            // The writes that make room are on their way, or start in this turn.
            MergeStep::CacheFull => {}
            // Admission reserved space for every entry, so this is a recovery on a disk that has filled since.
            MergeStep::NeedSpace(run) => pages.grow(run, run.max(RESERVE_BLOCKS), now, work, disk),
            MergeStep::Progress | MergeStep::Done(_) => unreachable!("not a reason to wait"),
        }
    }

    fn list_catalog_changes(
        &mut self,
        groups: &mut Groups,
        pages: &mut PageStore,
        receiver: &SnapshotReceiver,
    ) {
        for part in &self.parts {
            if part.drop {
                groups.get_mut(part.group).dictionaries = Default::default();
            }
            let state = groups.get(part.group);
            let key = catalog_key(state.id).to_vec();
            let rebuilt = receiver.rebuilt_slot(part.group);
            let entry = (!part.drop).then(|| match receiver.commits_install(part.group) {
                true => receiver.installed_entry(state).encode(),
                false => catalog_entry(state, rebuilt).encode(),
            });
            if entry.is_some() || state.in_catalog {
                self.catalog_changes.push((key, entry));
                let installed = receiver.installed_dictionaries(part.group).filter(|_| !part.drop);
                let dictionaries = installed.unwrap_or(&state.dictionaries);
                pages.packing.list_group(state.id, dictionaries, &mut self.catalog_changes);
            }
        }
        pages.packing.list_unused(&mut self.catalog_changes);
        self.catalog_changes.sort_unstable();
    }

    /// Returns whether the catalog is complete.
    pub(super) fn merge_catalog(
        &mut self,
        budget: usize,
        now: Nanos,
        work: &mut Work,
        pages: &mut PageStore,
        disk: &mut DiskQueue,
    ) -> bool {
        self.progress.is_blocked = false;
        let mut input =
            CatalogInput { changes: &self.catalog_changes, next: &mut self.next_change };
        let step = pages.step_merge(&mut self.merge, &mut input, budget);
        self.read_ahead.extend(self.merge.read_ahead(&input, pages.cache()));
        match step {
            MergeStep::Progress => work.run_again = true,
            MergeStep::Done(tree) => {
                self.catalog = tree;
                return true;
            }
            other => self.merge_blocked(other, now, work, pages, disk),
        }
        false
    }

    /// Records in each group of the finished checkpoint what is durable now, and reports it.
    pub(in crate::store) fn publish(
        &mut self,
        groups: &mut Groups,
        pages: &mut PageStore,
        receiver: &mut SnapshotReceiver,
        reports: &mut Reports,
    ) {
        receiver.superblock_durable();
        for part in self.parts.drain(..) {
            if receiver.commits_install(part.group) {
                receiver.install_durable(part.group, groups, pages);
                continue;
            }
            let state = groups.get_mut(part.group);
            if part.drop {
                groups.remove(part.group);
            } else {
                state.in_catalog = true;
                let frozen = state.member.as_ref().map(|member| &member.frozen);
                let level = frozen.filter(|frozen| frozen.chosen == state.frozen_slot);
                state.checkpoint_origin =
                    level.map(|frozen| frozen.chosen_origin).unwrap_or_default();
                state.checkpoint_slot = state.frozen_slot;
                state.checkpoint_tree = state.tree;
                state.checkpoint_lineage = state.frozen_lineage.take();
                if state.sharing == TreeSharing::Cut {
                    state.sharing = TreeSharing::None;
                }
                if state.member.as_ref().is_some_and(|member| member.keeps_state()) {
                    reports.note_checkpointed(part.group, state.frozen_slot);
                }
                if let Some(member) = state.member.as_deref_mut().filter(|_| !state.dropped) {
                    let before = member.history_bytes();
                    member.trim(member.frozen.trimmed);
                    groups.history_changed(part.group, before);
                }
                groups.settle_digest(part.group, reports);
            }
        }
    }
}
