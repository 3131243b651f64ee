//! Rebuilds a replica in place, range by range, while its member follows the log.
//!
//! ```text
//!   storage replica ─ demote ─► log replica with items
//!                                 │ begin_rebuild: applies entries again
//!                                 ▼
//!            ┌──────────────► Copying ─► Verifying ─► Committing ─► Durable ─► storage replica
//!            │                 a pass     digests at    a checkpoint's           (take_installed)
//!            │                            one slot      catalog says so
//!            └─ a gap in the log, or a lost page: a new pass, in which equal ranges do not travel
//! ```
//!
//! A [pass](super::pass) writes the items that differ into the overlay, beside the log's entries, and ordinary
//! checkpoints merge both. So no log has to keep anything for a rebuild, however long it takes, and copied items
//! survive a restart.
//!
//! **Rule (incomplete replicas).** Until the end the member is a log replica, in memory and in the catalog. So it
//! serves no read, is no source, and reports no checkpoint. It becomes a storage replica only through a checkpoint
//! whose tree had the digest of a complete replica at the same slot. A demotion changes nothing that the member has
//! promised or accepted. The caller demotes a member only when the group no longer needs its state.
//!
//! **Corrupt pages.** A merge into a log replica's tree leaves out a page that cannot be read, and the pass fetches
//! its keys again. A pass that meets such a page deletes a key in it, which leads the next merge there.
//!
//! **Lost dictionaries.** A member whose packed items cannot be decoded discards its items first.
//!
//! **Digests that keep differing.** A second failed verification in a row means a difference that no pass sees. The
//! member then discards its items, and the next rebuild is a full copy.
//!
//! **Splits.** A member that passes a split without a complete state gives the child no items. The items beyond its
//! new border are cut off before the verification. Items below its first key are corrupt: it is then copied from nothing.
//!
//! **Pace.** A pass writes only while clients' writes would not wait for it. When they wait anyway, it takes a share
//! of the room, so that it ends under any load, and writes slow evenly meanwhile.

use forebay_core::changes::rows::ITEMS_FIRST;
use forebay_core::digest::Digest;
use forebay_core::entry::Write;
use forebay_core::ids::{Ballot, Lsn, Slot};
use forebay_core::message::peer::{Differences, Ranges};
use forebay_core::paxos::MemberRole;
use forebay_core::planted::{self, Bug};
use forebay_core::routing::KeyRange;
use forebay_core::split::Lineage;
use forebay_core::time::Nanos;

use super::SnapshotReceiver;
use super::install::{InstallError, InstallProgress, InstallStage, Installed};
use super::pass::{Amount, Pass, Pause};
use super::ranges::response_bytes_max;
use super::scan::Corrupt;
use crate::overlay::KeyHash;
use crate::store::disk_queue::DiskQueue;
use crate::store::groups::{DigestMark, GroupState, TreeSharing};
use crate::store::items::GroupItems;
use crate::store::{
    Checkpointer, GroupOrdinal, Groups, Memtable, PageStore, Refused, Repair, Reports, Wal, Work,
};
use crate::tree::walk::{Cursor, Direction, Step};
use crate::tree::{LEVEL_OVERFLOW, PageRef, TreeRef};

/// After the overlay or the pages file had no room.
const RETRY_NANOS: u64 = Nanos::PER_MILLI;
/// While writes wait, a move gets one byte for so many that they add to the log. A lost replica gets one for one.
const MOVE_SHARE_PART: u64 = 4;
/// The share that a pass may save up.
const CREDIT_BYTES_MAX: i64 = 256 << 10;

/// Why a replica is rebuilt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RebuildPurpose {
    /// The group has all its replicas, and one of them moves here.
    Move,
    /// The member takes the place of a lost one.
    Replacement,
    /// The member's own state is outdated or corrupt.
    Repair,
}

/// Why a rebuild began a new pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NewPass {
    /// The member's log skipped entries.
    #[error("this replica fell behind the leader's log")]
    LogGap,
    /// A page of the member's tree cannot be read.
    #[error("a page of this replica is corrupt")]
    CorruptPage,
}

/// What a rebuild needs from its source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RebuildNeed<'a> {
    /// Nothing at the moment.
    Nothing,
    /// The response to this request, for [`SnapshotReceiver::receive_ranges`]. Each request has a new number.
    Ranges(u64, Ranges<'a>),
    /// The digest at a slot: see [`Store::verify_rebuild`](crate::store::Store::verify_rebuild). None before a slot is set.
    Digest(Option<Slot>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Copying,
    Verifying {
        slot: Option<Slot>,
        own: Option<Digest>,
        expected: Option<Digest>,
    },
    /// The catalog of the checkpoint under way has a storage replica at `slot`.
    Committing {
        slot: Slot,
        origin: Ballot,
    },
    Durable {
        slot: Slot,
        origin: Ballot,
    },
    /// The items are freed when no checkpoint is under way, and the rebuild then fails with this error.
    Discarding(InstallError),
}

const UNVERIFIED: Stage = Stage::Verifying { slot: None, own: None, expected: None };

/// The state of the rebuild that this shard is receiving. A shard has one at a time.
#[derive(Debug)]
pub(in crate::store) struct Rebuild {
    group: GroupOrdinal,
    purpose: RebuildPurpose,
    stage: Stage,
    pass: Pass,
    /// Raised whenever a request may have changed.
    request_number: u64,
    /// The source's tree, and the last slot that a source had applied.
    total: Amount,
    source_slot: Slot,
    /// A corrupt page of which the pass has read nothing: its loss undoes no work.
    blocked_on: Option<PageRef>,
    new_pass: Option<NewPass>,
    /// What the pass may write while clients' writes wait, and the log's end when that was counted.
    credit_bytes: i64,
    credited_lsn: Lsn,
    contended_bytes: u64,
}

impl Rebuild {
    pub(super) fn is_of(&self, group: GroupOrdinal) -> bool {
        self.group == group
    }

    /// The log has made this write.
    pub(in crate::store) fn note_written(&mut self, write: Write<'_>, hash: KeyHash) {
        self.pass.note_written(write, hash);
    }

    pub(super) fn progress(&self) -> InstallProgress {
        let (done, is_copying) = (self.pass.done, self.stage == Stage::Copying);
        // The source's overlay is not in its totals.
        let total = |done: u64, total: u64| if is_copying { total.max(done) } else { done };
        InstallProgress {
            group: self.group,
            slot: self.source_slot,
            stage: if is_copying { InstallStage::Loading } else { InstallStage::Committing },
            items: done.items,
            items_total: total(done.items, self.total.items),
            bytes: done.bytes,
            bytes_total: total(done.bytes, self.total.bytes),
            contended_bytes: self.contended_bytes,
        }
    }

    /// The log must reach back to the checkpoint that is about to make the member a storage replica.
    pub(super) fn trim_limit(&self, group: GroupOrdinal) -> Option<Slot> {
        match self.stage {
            Stage::Verifying { slot, expected: Some(_), .. } if self.is_of(group) => slot,
            _ => self.committed_slot(group),
        }
    }

    /// The slot of the checkpoint that makes the member a storage replica.
    pub(super) fn committed_slot(&self, group: GroupOrdinal) -> Option<Slot> {
        match self.stage {
            Stage::Committing { slot, .. } | Stage::Durable { slot, .. } if self.is_of(group) => {
                Some(slot)
            }
            _ => None,
        }
    }

    fn is_discarding(&self) -> bool {
        matches!(self.stage, Stage::Discarding(_))
    }

    pub(super) fn is_durable(&self) -> bool {
        matches!(self.stage, Stage::Durable { .. })
    }

    /// A checkpoint's superblock is durable.
    pub(super) fn superblock_durable(&mut self) {
        if let Stage::Committing { slot, origin } = self.stage {
            self.stage = Stage::Durable { slot, origin };
        }
    }
}

impl SnapshotReceiver {
    /// See [`Store::begin_rebuild`](crate::store::Store::begin_rebuild).
    pub(in crate::store) fn begin_rebuild(
        &mut self,
        group: GroupOrdinal,
        purpose: RebuildPurpose,
        groups: &mut Groups,
        wal: &Wal,
        disk: &DiskQueue,
    ) -> Result<(), InstallError> {
        if let Some(rebuild) = self.rebuild_of(group) {
            rebuild.purpose = purpose;
            return Ok(());
        }
        if self.install.is_some() {
            return Err(InstallError::Busy);
        }
        if disk.has_failed() || disk.is_closing() || !groups.get(group).is_here() {
            return Err(InstallError::Closed);
        }
        assert!(!groups.member(group).keeps_state(), "a storage replica is demoted first");
        self.end_rebuild(groups);
        self.failed = None;
        self.rebuild = Some(Box::new(Rebuild {
            group,
            purpose,
            stage: Stage::Copying,
            pass: Pass::new(!groups.member(group).damaged_pages.is_empty()),
            request_number: 0,
            total: Amount::default(),
            source_slot: Slot(0),
            blocked_on: None,
            new_pass: None,
            credit_bytes: 0,
            credited_lsn: wal.log().end_lsn(),
            contended_bytes: 0,
        }));
        Ok(())
    }

    /// See [`Store::end_rebuild`](crate::store::Store::end_rebuild).
    pub(in crate::store) fn end_rebuild(&mut self, groups: &mut Groups) {
        if let Some(rebuild) = self.rebuild.take() {
            self.reset_verification(rebuild.group, groups);
        }
    }

    pub(in crate::store) fn rebuild_of(&mut self, group: GroupOrdinal) -> Option<&mut Rebuild> {
        self.rebuild.as_deref_mut().filter(|rebuild| rebuild.is_of(group))
    }

    pub(in crate::store) fn is_rebuilding(&self, group: GroupOrdinal) -> bool {
        self.rebuild.as_deref().is_some_and(|rebuild| rebuild.is_of(group))
    }

    /// See [`Store::rebuild_need`](crate::store::Store::rebuild_need).
    pub(in crate::store) fn rebuild_need(
        &self,
        response_bytes: u64,
        pages: &PageStore,
    ) -> RebuildNeed<'_> {
        let Some(rebuild) = self.rebuild.as_deref() else { return RebuildNeed::Nothing };
        let response_bytes = response_bytes.min(response_bytes_max(pages.cache()) as u64) as u32;
        match (rebuild.stage, rebuild.pass.request(response_bytes)) {
            (Stage::Copying, Some(ranges)) => RebuildNeed::Ranges(rebuild.request_number, ranges),
            (Stage::Verifying { slot, expected: None, .. }, _) => RebuildNeed::Digest(slot),
            _ => RebuildNeed::Nothing,
        }
    }

    /// Takes the response to the request of [`Store::rebuild_need`](crate::store::Store::rebuild_need), and returns the bytes that it found equal.
    ///
    /// # Errors
    /// [`InstallError::Order`] if it does not fit the request, which stays open for another source.
    pub fn receive_ranges(&mut self, found: &Differences<'_>) -> Result<u64, InstallError> {
        let rebuild = self.rebuild.as_deref_mut().ok_or(InstallError::Closed)?;
        let request = rebuild.pass.request(0).filter(|request| found.slot >= request.at_least);
        request.ok_or(InstallError::Order)?;
        let equal_bytes = rebuild.pass.receive(found).ok_or(InstallError::Order)?;
        rebuild.total = Amount { items: found.items_total, bytes: found.bytes_total };
        rebuild.source_slot = rebuild.source_slot.max(found.slot);
        Ok(equal_bytes)
    }

    /// See [`Store::verify_rebuild`](crate::store::Store::verify_rebuild).
    pub(in crate::store) fn verify_rebuild(
        &mut self,
        lead_slots: u64,
        groups: &mut Groups,
    ) -> Option<Slot> {
        let rebuild = self.rebuild.as_deref_mut()?;
        let member = groups.get_mut(rebuild.group).member.as_deref_mut()?;
        // Before the source's slot, copied items may be of the future.
        let is_ready = member.released() >= rebuild.source_slot.max(Slot(1));
        if !is_ready || !matches!(rebuild.stage, Stage::Verifying { .. }) {
            return None;
        }
        let slot = Slot(member.released().0 + lead_slots);
        member.digest_mark = Some(DigestMark::at(slot));
        rebuild.stage = Stage::Verifying { slot: Some(slot), own: None, expected: None };
        Some(slot)
    }

    /// A complete replica has this digest at `slot`.
    pub fn confirm_rebuild(&mut self, slot: Slot, digest: Digest) {
        if let Some(rebuild) = self.rebuild.as_deref_mut()
            && let Stage::Verifying { slot: asked, expected, .. } = &mut rebuild.stage
            && *asked == Some(slot)
        {
            *expected = Some(digest);
        }
    }

    /// Why the rebuild began a new pass since the last call, if it did.
    pub fn take_new_pass(&mut self) -> Option<NewPass> {
        self.rebuild.as_deref_mut()?.new_pass.take()
    }

    /// Keys that the pass has finished may be wrong again.
    pub(in crate::store) fn begin_new_pass(
        &mut self,
        group: GroupOrdinal,
        reason: NewPass,
        groups: &mut Groups,
    ) {
        if reason == NewPass::LogGap && planted::has(Bug::IgnoreGap) {
            return;
        }
        let Some(rebuild) = self.rebuild_of(group).filter(|it| !it.is_discarding()) else { return };
        if rebuild.pass.has_begun() {
            rebuild.new_pass = Some(reason);
        }
        rebuild.pass = Pass::new(rebuild.pass.reads_extents() || reason == NewPass::CorruptPage);
        rebuild.request_number += 1;
        self.reset_verification(group, groups);
    }

    /// The member's state changes by something other than an entry. If a catalog has the storage replica already,
    /// the next one takes that back: the replica has not been notified yet.
    pub(in crate::store) fn reset_verification(
        &mut self,
        group: GroupOrdinal,
        groups: &mut Groups,
    ) {
        if let Some(rebuild) = self.rebuild_of(group).filter(|it| !it.is_discarding()) {
            rebuild.stage = Stage::Copying;
        }
        let state = groups.get_mut(group);
        if let Some(member) = state.member.as_deref_mut().filter(|member| !member.keeps_state()) {
            (member.digest_mark, state.changed) = (None, true);
        }
    }

    /// A log replica's page is corrupt: a pass that does not read everything may have missed others.
    pub(in crate::store) fn note_corrupt_page(&mut self, group: GroupOrdinal, groups: &mut Groups) {
        if self.rebuild_of(group).is_some_and(|rebuild| !rebuild.pass.reads_extents()) {
            self.begin_new_pass(group, NewPass::CorruptPage, groups);
        }
    }

    /// A merge has left a corrupt page out of a log replica's tree.
    pub(in crate::store) fn note_lost_page(
        &mut self,
        group: GroupOrdinal,
        page: PageRef,
        groups: &mut Groups,
    ) {
        if self.rebuild_of(group).is_some_and(|rebuild| rebuild.blocked_on != Some(page)) {
            self.begin_new_pass(group, NewPass::CorruptPage, groups);
        }
    }

    /// A turn's worth.
    #[expect(clippy::too_many_arguments, reason = "names each part that it uses")]
    pub(in crate::store) fn step_rebuild(
        &mut self,
        now: Nanos,
        work: &mut Work,
        groups: &mut Groups,
        wal: &Wal,
        memtable: &mut Memtable,
        pages: &mut PageStore,
        checkpointer: &mut Checkpointer,
        disk: &mut DiskQueue,
    ) {
        if disk.is_closing() {
            return self.end_rebuild(groups);
        }
        let Some(rebuild) = self.rebuild.as_deref_mut() else { return };
        let group = rebuild.group;
        // **Rule (packed corruption).**
        if groups.get(group).dictionaries.is_corrupt
            && matches!(rebuild.stage, Stage::Copying | Stage::Verifying { .. })
            && !planted::has(Bug::KeepUndecodableItems)
        {
            rebuild.stage = Stage::Discarding(InstallError::Undecodable);
        }
        match rebuild.stage {
            Stage::Copying => {
                self.copy_slice(now, work, groups, wal, memtable, pages, checkpointer, disk)
            }
            Stage::Verifying { slot: Some(slot), expected: Some(_), .. }
                if groups.member(group).released() >= slot && checkpointer.is_idle() =>
            {
                groups.get_mut(group).changed = true;
                checkpointer.want();
            }
            Stage::Discarding(error) if checkpointer.is_idle() && !groups.is_splitting(group) => {
                memtable.drop_entries(group, groups);
                let state = groups.get_mut(group);
                let tree = std::mem::take(&mut state.tree);
                state.dictionaries = Default::default();
                self.free_with_next_checkpoint(group, tree, None, groups, checkpointer);
                self.fail_rebuild(error, groups);
            }
            _ => {}
        }
    }

    #[expect(clippy::too_many_arguments, reason = "names each part that it uses")]
    fn copy_slice(
        &mut self,
        now: Nanos,
        work: &mut Work,
        groups: &mut Groups,
        wal: &Wal,
        memtable: &mut Memtable,
        pages: &mut PageStore,
        checkpointer: &mut Checkpointer,
        disk: &mut DiskQueue,
    ) {
        let mut rebuild = self.rebuild.take().expect("it is copying");
        let (group, end_lsn) = (rebuild.group, wal.log().end_lsn());
        let logged_bytes = end_lsn.0 - std::mem::replace(&mut rebuild.credited_lsn, end_lsn).0;
        let part = if rebuild.purpose == RebuildPurpose::Move { MOVE_SHARE_PART } else { 1 };
        let credit_bytes = rebuild.credit_bytes + (logged_bytes / part) as i64;
        rebuild.credit_bytes = credit_bytes.min(CREDIT_BYTES_MAX);
        let is_pressed =
            rebuild.pass.is_applying() && checkpointer.are_writes_pressed(wal, memtable);
        let pause = if is_pressed && rebuild.credit_bytes <= 0 {
            Pause::Refused(Refused::Overloaded)
        } else {
            let (was_requested, mut applied_bytes) = (rebuild.pass.request(0).is_some(), 0);
            let mut items = GroupItems::new(group, groups, memtable, pages, checkpointer, disk);
            let pause = rebuild.pass.step(&mut items, &mut applied_bytes);
            if is_pressed {
                rebuild.credit_bytes -= applied_bytes as i64;
                rebuild.contended_bytes +=
                    if checkpointer.holds_writes(wal, memtable) { applied_bytes } else { 0 };
            }
            if !was_requested && rebuild.pass.request(0).is_some() {
                rebuild.request_number += 1;
                rebuild.blocked_on = None;
                work.run_again = true;
            }
            pause
        };
        let keeps_items = rebuild.purpose == RebuildPurpose::Repair;
        match (&pause, keeps_items) {
            (Pause::Corrupt(at), _) if at.is_ahead && !rebuild.pass.is_applying() => {
                rebuild.blocked_on = Some(at.page);
            }
            // Writes come first, and the group does not need a new member's items.
            (Pause::Refused(Refused::DiskFull { .. }), false) => {
                rebuild.stage = Stage::Discarding(InstallError::DiskFull);
            }
            _ => {}
        }
        self.rebuild = Some(rebuild);
        match pause {
            Pause::Yields => work.run_again = true,
            Pause::Waits => {}
            Pause::Corrupt(at) => {
                self.remove_corrupt(group, &at, work, groups, memtable, pages, checkpointer, disk)
            }
            Pause::Refused(Refused::DiskFull { .. }) if keeps_items => {
                self.fail_rebuild(InstallError::DiskFull, groups);
            }
            Pause::Refused(Refused::TooLarge { bytes }) => {
                self.fail_rebuild(InstallError::TooLarge { bytes }, groups);
            }
            Pause::Refused(_) => work.wake_by(now + RETRY_NANOS),
            Pause::Finished => self.finish_pass(group, work, groups, pages, checkpointer, disk),
        }
    }

    /// Leads the next merge to a page that has failed twice. `key` is beyond the pass, which will restore it.
    #[expect(clippy::too_many_arguments, reason = "names each part that it uses")]
    fn remove_corrupt(
        &mut self,
        group: GroupOrdinal,
        corrupt: &Corrupt,
        work: &mut Work,
        groups: &mut Groups,
        memtable: &mut Memtable,
        pages: &mut PageStore,
        checkpointer: &mut Checkpointer,
        disk: &mut DiskQueue,
    ) {
        let (page, key) = (corrupt.page, &corrupt.key);
        pages.retry_at(page).into_iter().for_each(|until| work.wake_by(until));
        let member = groups.member(group);
        let is_due = page.level != LEVEL_OVERFLOW && member.damaged_pages.contains(&page.id);
        if is_due && checkpointer.is_idle() {
            // If there is no room, a later turn tries again.
            let slot = member.released();
            let _ = GroupItems::new(group, groups, memtable, pages, checkpointer, disk)
                .write(slot, key, None);
            checkpointer.want();
        }
    }

    /// Cuts off the items beyond the group's border, and then lets the verification begin.
    fn finish_pass(
        &mut self,
        group: GroupOrdinal,
        work: &mut Work,
        groups: &mut Groups,
        pages: &mut PageStore,
        checkpointer: &mut Checkpointer,
        disk: &mut DiskQueue,
    ) {
        if groups.is_splitting(group) {
            return;
        }
        let state = groups.get(group);
        if let Some(end) = state.lineage.as_ref().and_then(|lineage| lineage.range().end()) {
            // A merge under way may still bring items from before the split.
            if !checkpointer.is_idle() && state.frozen_lineage != state.lineage {
                return checkpointer.want();
            }
            let (tree, end) = (state.tree, end.clone());
            match Cursor::new(end.as_bytes(), None, Direction::Forward).next(pages.cache(), &tree) {
                Step::End => {}
                Step::Missing(page) if !pages.is_unreadable(page) => {
                    pages.fetch(page, disk);
                    return;
                }
                Step::Entry { .. } | Step::Missing(_) => {
                    if checkpointer.is_idle() {
                        self.free_with_next_checkpoint(
                            group,
                            tree,
                            KeyRange::new(end, None),
                            groups,
                            checkpointer,
                        );
                    }
                    return checkpointer.want();
                }
            }
        }
        // No pass sees the keys between the reserved rows and the border, and no cut removes them alone.
        let first = groups.borders(group).0;
        let mut below = Cursor::new(&ITEMS_FIRST, Some(first), Direction::Forward);
        let step = (*first > ITEMS_FIRST[..]).then(|| below.next(pages.cache(), &state.tree));
        let stage = match step {
            None | Some(Step::End) => UNVERIFIED,
            Some(Step::Missing(page)) if !pages.is_unreadable(page) => {
                pages.fetch(page, disk);
                return;
            }
            Some(_) => Stage::Discarding(InstallError::ForeignItems),
        };
        self.rebuild_of(group).expect("it is copying").stage = stage;
        work.run_again = true;
    }

    /// Gives `tree` to a dropped group without a name, which the next checkpoint removes. With `beyond`, that
    /// group gets only this range of the tree, like the upper half of a split.
    fn free_with_next_checkpoint(
        &mut self,
        group: GroupOrdinal,
        tree: TreeRef,
        beyond: Option<KeyRange>,
        groups: &mut Groups,
        checkpointer: &mut Checkpointer,
    ) {
        let state = groups.get_mut(group);
        let mut dropped = GroupState::new(state.id, Vec::new());
        (dropped.dropped, dropped.drop_chosen, dropped.tree) = (true, true, tree);
        (dropped.changed, state.changed) = (true, true);
        if let Some(beyond) = beyond {
            (dropped.lineage, dropped.is_upper_half) =
                (Some(Box::new(Lineage::new(beyond, 0))), true);
            (dropped.sharing, state.sharing) = (TreeSharing::Shared, TreeSharing::Shared);
        }
        groups.insert_nameless(dropped, None);
        checkpointer.want();
    }

    fn fail_rebuild(&mut self, error: InstallError, groups: &mut Groups) {
        let group = self.rebuild.as_deref().expect("there is one").group;
        self.end_rebuild(groups);
        self.given_up += 1;
        self.failed = Some((group, error));
    }

    /// The checkpoint has merged all groups: its catalog has the storage replica if the digests are equal.
    pub(in crate::store) fn decide_rebuild(
        &mut self,
        groups: &mut Groups,
        is_in_checkpoint: impl Fn(GroupOrdinal) -> bool,
    ) {
        let Some(rebuild) = self.rebuild.as_deref_mut() else { return };
        let Stage::Verifying { slot: Some(slot), own, expected } = &mut rebuild.stage else {
            return;
        };
        if !is_in_checkpoint(rebuild.group) {
            return;
        }
        let state = groups.get_mut(rebuild.group);
        let member = state.member.as_deref_mut().expect("members are rebuilt");
        if let Some(mark) = member.digest_mark.take_if(|mark| mark.is_frozen()) {
            *own = Some(mark.digest_of(&state.tree));
        }
        let (Some(digest), Some(expected)) = (*own, *expected) else { return };
        if digest != expected && !planted::has(Bug::SkipVerification) {
            let error = InstallError::Digest { slot: *slot, digest, expected };
            self.failed_verifications += 1;
            if self.differing.insert(state.id) {
                return self.fail_rebuild(error, groups);
            }
            rebuild.stage = Stage::Discarding(error);
            return;
        }
        self.differing.remove(&state.id);
        // If the log was trimmed past the frozen slot before the source's digest came, the next checkpoint commits.
        let (slot, origin) = (member.frozen.chosen, member.frozen.chosen_origin);
        if member.trimmed <= slot {
            rebuild.stage = Stage::Committing { slot, origin };
        }
    }

    /// The rebuilt member is a storage replica from here on.
    pub(in crate::store) fn take_rebuilt(
        &mut self,
        groups: &mut Groups,
        pages: &mut PageStore,
        repair: &mut Repair,
        reports: &mut Reports,
    ) -> Option<Installed> {
        let rebuild = self.rebuild.as_deref()?;
        let (Stage::Durable { slot, origin }, group) = (rebuild.stage, rebuild.group) else {
            return None;
        };
        self.rebuild = None;
        self.installed += 1;
        let state = groups.get_mut(group);
        (state.frozen_slot, state.checkpoint_slot, state.checkpoint_origin) = (slot, slot, origin);
        let member = state.member.as_deref_mut().expect("members are rebuilt");
        let configuration = member.configuration_after(slot).expect("the log has that slot");
        let applied = member.released();
        member.role = MemberRole::Storage;
        member.set_applied(applied);
        if member.is_damaged() {
            repair.repaired(group, groups);
        }
        // Pages that wait for their second read may have left the tree.
        repair.forget(group, pages);
        reports.note_applied(group, applied);
        Some(Installed { group, slot, origin, configuration })
    }
}
