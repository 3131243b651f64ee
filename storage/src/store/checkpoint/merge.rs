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

use super::input::{FrozenInput, Span};
use super::reservation::RESERVE_BLOCKS;
use super::{Checkpointer, Part, Phase};
use crate::store::catalog::{CatalogEntry, CatalogMember, catalog_key};
use crate::store::disk_queue::DiskQueue;
use crate::store::groups::{GroupState, TreeSharing, borders};
use crate::store::{GroupOrdinal, Groups, Memtable, PageStore, SnapshotReceiver, Work};
use crate::tree::merge::{Change, MergeInput, MergeStep};
use crate::tree::{PageRef, TreeRef};

/// A key of the catalog, and its new value unless it is deleted.
pub(super) type CatalogChange = (Vec<u8>, Option<Vec<u8>>);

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
            created_lsn: member.created_lsn,
            configurations: frozen.configurations.clone(),
            lost: member.lost,
            has_reserved: state.has_reserved,
        }),
        lineage,
        payload,
    }
}

impl Checkpointer {
    #[expect(clippy::too_many_arguments, reason = "names each part that it uses")]
    pub(in crate::store) fn merge_groups(
        &mut self,
        budget: usize,
        now: Nanos,
        work: &mut Work,
        groups: &mut Groups,
        memtable: &mut Memtable,
        pages: &mut PageStore,
        receiver: &mut SnapshotReceiver,
        disk: &mut DiskQueue,
    ) {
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
                    return;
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
                    self.blocked = true;
                    return;
                }
                self.skip_group(part.group, groups, pages);
                continue;
            }
            let used = match self.merge_slice(part, left, groups, memtable, pages) {
                Ok(used) => used,
                Err(step) => {
                    self.merge_blocked(step, now, work, pages, disk);
                    if self.blocked
                        && let MergeStep::Missing(page) = step
                    {
                        pages.suspect(part.group, page, groups);
                        self.lose_if_log_replica(part.group, page, work, groups, receiver);
                    }
                    return;
                }
            };
            left = left.saturating_sub(used);
            if left == 0 {
                work.run_again = true;
                return;
            }
        }
        if !self.reclaimer.commit(&mut self.catalog_changes, work, pages) {
            return;
        }
        if memtable.overlay().is_frozen() {
            // Until a snapshot's superblock is durable, its group is what it was.
            if !receiver.commits_any_install() {
                memtable.overlay_mut().drop_frozen();
            }
            pages.space_mut().drop_frozen_aside();
        }
        receiver.decide_rebuild(groups, self);
        self.list_catalog_changes(groups, receiver);
        self.merge.reset(self.catalog);
        self.phase = Phase::Catalog;
        work.run_again = true;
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

        self.blocked = false;
        if !memtable.overlay().is_frozen() {
            self.next_part += 1;
            return Ok(0);
        }
        let number = groups.in_overlay(group);
        let state = groups.get_mut(group);
        let (first, end) = borders(state.frozen_lineage.as_deref());
        let overlay = memtable.overlay();
        let span = Span { overlay, number, reserved: rows::bounds(state.id), first, end };
        let cursor = self.cursor.get_or_insert_with(|| {
            match part.cuts {
                true if state.is_upper_half => self.merge.reset_within(state.tree, first, end),
                true => self.merge.reset_within(state.tree, &[], end),
                false => self.merge.reset(state.tree),
            }
            span.start()
        });
        let member = state.member.as_deref_mut();
        let mark = member.and_then(|member| member.digest_mark.as_mut());
        let mark = mark.filter(|mark| mark.is_frozen());
        let replaced = (group, &mut self.replaced);
        let mut input = FrozenInput::new(span, cursor, mark, replaced);
        let step = pages.step_merge(&mut self.merge, &mut input, budget);
        self.merged_entries += input.taken;
        self.read_ahead.extend(self.merge.read_ahead(&input, pages.cache()));
        match step {
            MergeStep::Progress => {
                self.units_used += budget;
                Ok(budget)
            }
            MergeStep::Done(tree) => {
                self.units_used += budget / 4;
                self.cursor = None;
                // What is dropped has its pages yet to be freed.
                self.next_part += usize::from(!part.drop);
                self.merged(part, tree, groups);
                // Many small groups share a slice.
                Ok((budget / 4).clamp(1, 50))
            }
            blocked => Err(blocked),
        }
    }

    /// A merge has made the group's part of the checkpoint.
    fn merged(&mut self, part: Part, tree: TreeRef, groups: &mut Groups) {
        let state = groups.get_mut(part.group);
        state.tree = tree;
        state.is_upper_half &= !part.cuts;
        // Divided again since, it has a tree that it shares again.
        let is_whole = state.lineage == state.frozen_lineage;
        if part.cuts && is_whole {
            state.sharing = TreeSharing::Cut;
        }
        if self.divided {
            let left = groups.iter_mut().filter(|(_, s)| s.tree_of == Some(part.group));
            left.for_each(|(_, state)| state.tree = tree);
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
    pub(in crate::store) fn start_read_ahead(
        &mut self,
        pages: &mut PageStore,
        disk: &mut DiskQueue,
    ) {
        for page in self.read_ahead.drain(..) {
            pages.prefetch(page, disk);
        }
    }

    /// Discards the merge under way.
    fn abandon_merge(&mut self, pages: &mut PageStore) {
        if self.cursor.take().is_some() {
            pages.abandon_merge(&mut self.merge);
        }
        self.blocked = false;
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
        self.blocked = match step {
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

    fn list_catalog_changes(&mut self, groups: &Groups, receiver: &SnapshotReceiver) {
        for part in &self.parts {
            let state = groups.get(part.group);
            let key = catalog_key(state.id).to_vec();
            let rebuilt = receiver.rebuilt_slot(part.group);
            let entry = (!part.drop).then(|| match receiver.commits_install(part.group) {
                true => receiver.installed_entry(state).encode(),
                false => catalog_entry(state, rebuilt).encode(),
            });
            if entry.is_some() || state.in_catalog {
                self.catalog_changes.push((key, entry));
            }
        }

        self.catalog_changes.sort_unstable();
    }

    pub(in crate::store) fn merge_catalog(
        &mut self,
        budget: usize,
        now: Nanos,
        work: &mut Work,
        pages: &mut PageStore,
        disk: &mut DiskQueue,
    ) {
        self.blocked = false;
        let mut input =
            CatalogInput { changes: &self.catalog_changes, next: &mut self.next_change };
        let step = pages.step_merge(&mut self.merge, &mut input, budget);
        self.read_ahead.extend(self.merge.read_ahead(&input, pages.cache()));
        match step {
            MergeStep::Progress => work.run_again = true,
            MergeStep::Done(tree) => {
                self.catalog = tree;
                self.phase = Phase::Writing;
            }
            other => self.merge_blocked(other, now, work, pages, disk),
        }
    }
}
