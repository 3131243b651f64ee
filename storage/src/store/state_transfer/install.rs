//! Receives a snapshot: builds a new tree from its parts, and lists the old tree's pages.
//!
//! ```text
//!   Loading ──► Listing ──► Ready ──► Committing ──► Durable ──► taken
//!   parts       the old     a check-  in that        superblock  by the shell: the member's state
//!   arrive,     tree's      point is  checkpoint's   is on the   in memory
//!   pages are   pages       due       merge phase    disk
//!   written     │             │
//!      └────────┴─────────────┴──► abandoned: pages are returned
//! ```
//!
//! A shard installs one snapshot at a time. Pages are written as they are built, a few at a time, so that the
//! WAL and reads keep their share of the device. No page is built while a checkpoint waits for its last writes.
//!
//! Listing the old tree beforehand keeps the [committing checkpoint](super::commit) short for any tree size. If
//! a merge replaces that tree meanwhile, the listing restarts. The two page lists cost 16 bytes of memory per
//! page.

use forebay_core::changes::rows;
use forebay_core::digest::Digest;
use forebay_core::ids::{Ballot, Slot};
use forebay_core::message::peer::SnapshotHead;
use forebay_core::message::peer::snapshot::{PART_BYTES, entries, split_entry};
use forebay_core::paxos::ConfigurationAt;
use forebay_core::space::Claim;
use forebay_core::split::Lineage;
use forebay_core::time::Nanos;

use super::{Install, InstallPhase, SnapshotReceiver, digest_of};
use crate::block::BLOCK_BYTES;
use crate::space::Runs;
use crate::store::checkpoint::{Phase, RESERVE_BLOCKS};
use crate::store::disk_queue::DiskQueue;
use crate::store::{Checkpointer, GroupOrdinal, Groups, Memtable, PageStore, Refused, Work};
use crate::tree::merge::{Change, Merge, MergeInput, MergeStep};
use crate::tree::page::PageView;
use crate::tree::{TreeRef, Value};

/// Of a merge's slice, what an install may take.
const SLICE_PART: usize = 2;
/// Of the cache, what may wait to be written before no more pages are made.
const DIRTY_PART: usize = 8;
/// Room that a slice may take, beside its largest item.
const SLICE_SPACE_BYTES: usize = 1 << 20;
/// Pages of the old tree listed in one turn.
const LIST_PAGES: usize = 64;
/// Of them, fetched ahead.
const LIST_AHEAD: usize = 16;
/// After so many checkpoints, the one under way among them, all that was freed before them is free.
const CLEARING_CHECKPOINTS: u64 = 3;

/// Why a snapshot was given up, or not begun. The member is what it was.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InstallError {
    /// One is being installed on this shard: wait.
    #[error("another snapshot is being installed on this shard")]
    Busy,
    /// The member's state is as new as the snapshot: go on from the log.
    #[error("the state is at slot {applied} already")]
    Overtaken {
        /// The state's.
        applied: Slot,
    },
    /// The member's log begins after the snapshot: get a newer one.
    #[error("the log begins after slot {trimmed}, which is beyond the snapshot")]
    TooOld {
        /// The log's begin.
        trimmed: Slot,
    },
    /// A part's keys do not ascend, or it came out of turn: the source is broken. Ask another.
    #[error("an entry of the snapshot is out of order")]
    Order,
    /// This shard's memory or log is too small for an item of the group: configure more.
    #[error("an item of {bytes} bytes does not fit this shard's memory")]
    TooLarge {
        /// Of the item and its key.
        bytes: usize,
    },
    /// What arrived is not what was announced: ask another source.
    #[error(
        "{items} items of {bytes} bytes with digest {digest} arrived, {expected_items} of \
         {expected_bytes} with {expected_digest} were announced"
    )]
    Content {
        /// Items that have arrived.
        items: u64,
        /// Bytes of the keys and items that have arrived.
        bytes: u64,
        /// Digest of the items that have arrived.
        digest: Digest,
        /// Announced.
        expected_items: u64,
        /// Announced.
        expected_bytes: u64,
        /// Announced.
        expected_digest: Digest,
    },
    /// The rebuilt state is not the source's: try another source.
    #[error("the digest at slot {slot} is {digest}, and the source's is {expected}")]
    Digest {
        /// Where both were compared.
        slot: Slot,
        /// Of the rebuilt state.
        digest: Digest,
        /// Of the source.
        expected: Digest,
    },
    /// The member had items below its partition's first key. All its items were discarded: try again.
    #[error("this replica had items outside its partition")]
    ForeignItems,
    /// The member had packed items that cannot be decoded. All its items were discarded: try again.
    #[error("this replica had packed items that cannot be decoded")]
    Undecodable,
    /// Free space on the disk; then it is tried again.
    #[error("the disk is full")]
    DiskFull,
    /// The shard is closing, has failed, or has no such member.
    #[error("the shard takes no snapshots now")]
    Closed,
}

/// How far an install is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InstallStage {
    /// Parts arrive.
    Loading,
    /// Everything is here; a checkpoint is to contain it.
    Committing,
}

/// For operators.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InstallProgress {
    /// The group.
    pub group: GroupOrdinal,
    /// Of the snapshot.
    pub slot: Slot,
    /// What is going on.
    pub stage: InstallStage,
    /// Items so far.
    pub items: u64,
    /// Items in the whole snapshot.
    pub items_total: u64,
    /// Bytes of keys and items so far.
    pub bytes: u64,
    /// Bytes of keys and items in the whole snapshot.
    pub bytes_total: u64,
    /// Bytes that a rebuild has taken of the room for which writes were waiting.
    pub contended_bytes: u64,
}

/// A snapshot that is the member's state now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Installed {
    /// The group.
    pub group: GroupOrdinal,
    /// The last slot it contains.
    pub slot: Slot,
    /// Of the entry in that slot, or 0.
    pub origin: Ballot,
    /// In force after that slot.
    pub configuration: ConfigurationAt,
}

struct LoadInput<'a> {
    bytes: &'a [u8],
    at: &'a mut usize,
    complete: bool,
}

impl MergeInput for LoadInput<'_> {
    fn peek(&self) -> Option<(&[u8], Change<'_>)> {
        let ((key, item), _) = split_entry(&self.bytes[*self.at..])?;
        Some((key, Change::Put(item)))
    }

    fn advance(&mut self, _: Digest, _: Digest) {
        let (_, rest) = split_entry(&self.bytes[*self.at..]).expect("only what was seen is taken");
        *self.at = self.bytes.len() - rest.len();
    }

    fn first_key_from(&self, _: &[u8]) -> Option<&[u8]> {
        unreachable!("nothing is read ahead of a tree that is new")
    }

    fn is_unfinished(&self) -> bool {
        !self.complete
    }
}

impl SnapshotReceiver {
    /// See [`Store::begin_install`](crate::store::Store::begin_install).
    #[expect(clippy::too_many_arguments, reason = "names each part that it uses")]
    pub(in crate::store) fn begin_install(
        &mut self,
        group: GroupOrdinal,
        head: SnapshotHead,
        groups: &mut Groups,
        memtable: &Memtable,
        pages: &PageStore,
        checkpointer: &Checkpointer,
        disk: &DiskQueue,
    ) -> Result<(), InstallError> {
        if self.install.is_some() {
            return Err(InstallError::Busy);
        }
        if disk.has_failed() || disk.is_closing() {
            return Err(InstallError::Closed);
        }
        self.check_use(group, head.slot, groups)?;
        // That the file could not grow a while ago says nothing of now: the disk may have room again, and
        // what an install before this one gave back may be free.
        let room = checkpointer.reservation.admit(
            SLICE_SPACE_BYTES,
            Runs::default(),
            Claim::Growth,
            memtable,
            pages,
        );
        if pages.is_disk_full() && room.is_err() {
            self.wants_space = true;
            return Err(InstallError::DiskFull);
        }
        self.end_rebuild(groups);
        self.failed = None;
        self.wants_space = false;
        let (mut merge, dictionaries) = (Merge::borrowing(), Default::default());
        pages.begin_packing(&mut merge, &dictionaries, head.bytes);
        self.install = Some(Box::new(Install {
            group,
            head,
            stage: InstallPhase::Loading,
            merge,
            dictionaries,
            input: Vec::new(),
            at: 0,
            last_key: Vec::new(),
            complete: false,
            has_reserved: false,
            items: 0,
            bytes: 0,
            tree: TreeRef::EMPTY,
            pages: Vec::new(),
            old_pages: Vec::new(),
            old: TreeRef::EMPTY,
            catalog: None,
            lineage: None,
            children: Vec::new(),
            chosen: Slot(0),
            clears_until: None,
        }));
        Ok(())
    }

    /// Which keys the group has in the snapshot that was begun, and its newest splits: what
    /// [`Groups::checkpoint_lineage`] said at the source.
    pub fn describe_install(&mut self, lineage: Lineage) {
        let install = self.install.as_deref_mut().expect("it was begun");
        install.lineage = Some(Box::new(lineage));
    }

    /// Whether a further part has room in memory.
    #[must_use]
    pub fn wants_part(&self) -> bool {
        self.install.as_deref().is_some_and(|install| {
            matches!(install.stage, InstallPhase::Loading)
                && !install.complete
                && install.input.len() - install.at < PART_BYTES
        })
    }

    /// The last key that arrived.
    #[must_use]
    pub fn last_key(&self) -> &[u8] {
        self.install.as_deref().map_or(&[], |install| &install.last_key)
    }

    /// See [`Store::install_part`](crate::store::Store::install_part).
    pub(in crate::store) fn install_part(
        &mut self,
        part: &[u8],
        last: bool,
        memtable: &Memtable,
        pages: &mut PageStore,
    ) -> Result<(), InstallError> {
        let entry_bytes_max = memtable.entry_bytes_max();
        let install = self.install.as_deref_mut().ok_or(InstallError::Closed)?;
        if !matches!(install.stage, InstallPhase::Loading) || install.complete {
            return Err(InstallError::Order);
        }
        let (mut read, mut error) = (0, None);
        let mut before: &[u8] = &install.last_key;
        let (mut items, mut bytes) = (0, 0);
        for (key, item) in entries(part) {
            let both = key.len() + item.len();
            if key <= before && !(items + install.items == 0 && key.is_empty()) {
                error = Some(InstallError::Order);
            } else if both > entry_bytes_max {
                error = Some(InstallError::TooLarge { bytes: both });
            }
            install.has_reserved |= rows::is_reserved(key);
            before = key;
            items += 1;
            bytes += both as u64;
            read += 6 + both;
        }
        if read != part.len() {
            error = Some(InstallError::Order);
        }
        if let Some(error) = error {
            self.give_up(error, pages);
            return Err(error);
        }
        if items > 0 {
            install.last_key = before.to_vec();
        }
        install.items += items;
        install.bytes += bytes;
        install.input.drain(..install.at);
        install.at = 0;
        install.input.extend_from_slice(part);
        install.complete = last;
        Ok(())
    }

    pub(super) fn install_of(&self, group: GroupOrdinal) -> Option<&Install> {
        self.install.as_deref().filter(|install| install.group == group)
    }

    /// See [`Store::cancel_install`](crate::store::Store::cancel_install).
    pub(in crate::store) fn cancel_install(&mut self, group: GroupOrdinal, pages: &mut PageStore) {
        if self.install_of(group).is_some() && !self.is_committing(group) {
            self.give_up(InstallError::Closed, pages);
            self.failed = None;
        }
    }

    pub(super) fn give_up(&mut self, error: InstallError, pages: &mut PageStore) {
        let Some(mut install) = self.install.take() else { return };
        self.given_up += 1;
        self.wants_space |= error == InstallError::DiskFull;
        pages.space_mut().return_borrowed(install.merge.take_allocated());
        pages.space_mut().return_borrowed(install.pages);
        self.failed = Some((install.group, error));
    }

    /// Ends the group's install if its snapshot is older than `slot`, and its commit has not begun.
    pub(in crate::store) fn give_up_before(
        &mut self,
        group: GroupOrdinal,
        slot: Slot,
        pages: &mut PageStore,
    ) {
        if self.install_of(group).is_some_and(|it| it.head.slot < slot)
            && !self.is_committing(group)
        {
            self.give_up(InstallError::TooOld { trimmed: slot }, pages);
        }
    }

    /// The group leaves this shard.
    pub(in crate::store) fn drop_install_of(
        &mut self,
        group: GroupOrdinal,
        groups: &mut Groups,
        pages: &mut PageStore,
    ) {
        self.cancel_install(group, pages);
        let durable = |install: &Install| matches!(install.stage, InstallPhase::Durable);
        if self.install_of(group).is_some_and(durable) {
            let install = self.install.take().expect("just looked");
            // What the checkpoint has is what the drop will free.
            let state = groups.get_mut(group);
            (state.tree, state.dictionaries) = (install.tree, install.dictionaries);
        }
    }

    /// Blocks that an install would like to find free.
    pub(in crate::store) fn blocks_wanted(&self) -> u64 {
        let loads = |install: &Install| matches!(install.stage, InstallPhase::Loading);
        let loading = self.install.as_deref().is_some_and(loads);
        // One that waits for room has the file grow as soon as the disk allows it.
        if loading || self.wants_space { 2 * (SLICE_SPACE_BYTES / BLOCK_BYTES) as u64 } else { 0 }
    }

    /// Whether a checkpoint is due for the sake of an install.
    pub(in crate::store) fn is_ready(&self) -> bool {
        let ready = |install: &Install| matches!(install.stage, InstallPhase::Ready);
        self.install.as_deref().is_some_and(ready)
    }

    /// Does one turn's work. Returns false if no install was under way, or the store is closing.
    #[expect(clippy::too_many_arguments, reason = "names each part that it uses")]
    pub(in crate::store) fn step_install(
        &mut self,
        now: Nanos,
        work: &mut Work,
        groups: &mut Groups,
        memtable: &Memtable,
        pages: &mut PageStore,
        checkpointer: &mut Checkpointer,
        disk: &mut DiskQueue,
    ) -> bool {
        let Some(install) = self.install.as_deref() else { return false };
        if disk.is_closing() && !self.is_committing(install.group) {
            self.give_up(InstallError::Closed, pages);
            return false;
        }
        match install.stage {
            InstallPhase::Loading => {
                self.load_slice(now, work, groups, memtable, pages, checkpointer, disk)
            }
            InstallPhase::Listing { .. } => self.list_slice(work, groups, pages, disk),
            InstallPhase::Ready | InstallPhase::Committing { .. } | InstallPhase::Durable => {}
        }
        true
    }

    #[expect(clippy::too_many_arguments, reason = "names each part that it uses")]
    fn load_slice(
        &mut self,
        now: Nanos,
        work: &mut Work,
        groups: &Groups,
        memtable: &Memtable,
        pages: &mut PageStore,
        checkpointer: &mut Checkpointer,
        disk: &mut DiskQueue,
    ) {
        let install = self.install.as_deref().expect("it loads");
        let rest = &install.input[install.at..];
        if rest.is_empty() && !install.complete {
            return;
        }
        // A checkpoint waits for all pages to be written; and some room is the merge's.
        let dirty_max = pages.cache().blocks() * BLOCK_BYTES / DIRTY_PART;
        if matches!(checkpointer.phase(), Phase::Writing)
            || pages.cache().unwritten_bytes() > dirty_max
        {
            return;
        }
        let largest = split_entry(rest).map_or(0, |((key, item), _)| key.len() + item.len());
        let room = SLICE_SPACE_BYTES + largest;
        match checkpointer.reservation.admit(room, Runs::default(), Claim::Growth, memtable, pages)
        {
            Ok(()) => {}
            Err(Refused::DiskFull { .. }) => return self.give_up(InstallError::DiskFull, pages),
            // The file grows.
            Err(_) => return work.wake_by(now + Nanos::PER_MILLI),
        }
        let budget = checkpointer.pacing.whole_slice_units() / SLICE_PART;
        let install = self.install.as_deref_mut().expect("it loads");
        let complete = install.complete;
        let mut input = LoadInput { bytes: &install.input, at: &mut install.at, complete };
        let step = pages.step_merge(&mut install.merge, &mut input, budget.max(1));
        let packer = &mut install.merge.packer;
        pages.packing.follow(packer, &mut install.dictionaries, install.head.bytes, step);
        match step {
            MergeStep::Progress => work.run_again |= complete || install.at < install.input.len(),
            // Writes that make room are on their way, or start in this turn.
            MergeStep::CacheFull => {}
            MergeStep::NeedSpace(run) => {
                if pages.is_disk_full() {
                    return self.clear_for_install(now, work, pages, checkpointer);
                }
                pages.grow(run, run.max(RESERVE_BLOCKS), now, work, disk);
            }
            MergeStep::Missing(_) => unreachable!("a new tree has nothing to read"),
            MergeStep::Done(tree) => {
                install.tree = tree;
                install.pages = install.merge.take_allocated();
                (install.input, install.at) = (Vec::new(), 0);
                let (head, totals) = (&install.head, tree.totals());
                let digest = digest_of(&totals);
                if (totals.items, totals.bytes, digest) != (head.items, head.bytes, head.digest) {
                    let error = InstallError::Content {
                        items: totals.items,
                        bytes: totals.bytes,
                        digest,
                        expected_items: head.items,
                        expected_bytes: head.bytes,
                        expected_digest: head.digest,
                    };
                    return self.give_up(error, pages);
                }
                self.begin_listing(groups);
                work.run_again = true;
            }
        }
    }

    /// The disk is full, and so are the free blocks: what waits for a checkpoint to be reused, also of an
    /// install that was given up, may suffice.
    fn clear_for_install(
        &mut self,
        now: Nanos,
        work: &mut Work,
        pages: &mut PageStore,
        checkpointer: &mut Checkpointer,
    ) {
        let (number, waits) = (checkpointer.number(), pages.space().reclaimable_blocks() > 0);
        let install = self.install.as_deref_mut().expect("it loads");
        let until = *install.clears_until.get_or_insert(number + CLEARING_CHECKPOINTS);
        if number >= until || !waits {
            return self.give_up(InstallError::DiskFull, pages);
        }
        checkpointer.schedule.demand();
        work.wake_by(now + Nanos::PER_MILLI);
    }

    pub(super) fn begin_listing(&mut self, groups: &Groups) {
        let install = self.install.as_deref_mut().expect("it is loaded");
        install.old = groups.get(install.group).tree;
        install.old_pages.clear();
        let stack = Vec::from_iter(install.old.subtree());
        install.stage = InstallPhase::Listing { stack };
    }

    fn list_slice(
        &mut self,
        work: &mut Work,
        groups: &mut Groups,
        pages: &mut PageStore,
        disk: &mut DiskQueue,
    ) {
        let mut install = self.install.take().expect("it lists");
        if groups.get(install.group).tree != install.old {
            self.install = Some(install);
            return self.begin_listing(groups);
        }
        let InstallPhase::Listing { stack } = &mut install.stage else { unreachable!("it lists") };
        let mut missing = false;
        for _ in 0..LIST_PAGES {
            let Some(page) = stack.last().map(|it| it.root.page) else { break };
            let Some(bytes) = pages.cache().get(&page) else {
                if pages.is_unreadable(page) {
                    // What is below it cannot be found: those blocks stay taken, and are reported by
                    // `inspect` as leaked.
                    stack.pop();
                    install.old_pages.push((page.id, page.blocks));
                    continue;
                }
                pages.fetch(page, disk);
                for next in stack.iter().rev().skip(1).take(LIST_AHEAD) {
                    pages.prefetch(next.root.page, disk);
                }
                missing = true;
                break;
            };
            let patch = stack.pop().expect("it has this page").patch;
            install.old_pages.push((page.id, page.blocks));
            let view = PageView::new(bytes, &patch);
            for index in 0..view.count() {
                if page.level > 0 {
                    stack.push(view.subtree(index));
                } else if let Value::Overflow(extent) = view.value(index) {
                    install.old_pages.push((extent.page.id, extent.page.blocks));
                }
            }
        }
        work.run_again |= !missing;
        let done = stack.is_empty();
        let group = install.group;
        if done {
            install.stage = InstallPhase::Ready;
            groups.get_mut(group).changed = true;
        }
        self.install = Some(install);
    }
}
