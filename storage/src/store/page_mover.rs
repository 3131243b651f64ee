//! The page mover: empties the end of a pages file whose free blocks are too scattered for holes.
//!
//! ```text
//!   before   █░░█░░░█░█░░│░█░░░█░░█░░░█░░      █ page   ░ free   │ boundary
//!   after    ██░███░███░░│░░░░░░░░░░░░░░░      the hole puncher returns the end
//! ```
//!
//! The space map allocates below the boundary while it can. A *pass* reads every tree, and for each page or extent
//! beyond the boundary, it writes one of its rows to the overlay again, unchanged. The next checkpoint then replaces the
//! page. So a move passes a write's admission, needs no WAL record, and changes no digest. A crash only ends the pass.
//!
//! A pass moves no more blocks than it gains. It pauses while writes wait for a checkpoint, and ends if the file grows.
//!
//! Not moved: the catalog's pages, unreadable pages, replicas that are being repaired, and extents for which there is no
//! run below the boundary.

use forebay_core::entry::Write;
use forebay_core::ids::GroupId;
use forebay_core::planted::{self, Bug};
use forebay_core::time::Nanos;

use super::disk_queue::DiskQueue;
use super::items::GroupItems;
use super::read::just_after;
use super::{
    Checkpointer, GroupOrdinal, Groups, Memtable, PageStore, Read, Refused, SnapshotReceiver, Wal,
    Work,
};
use crate::block::BLOCK_BYTES;
use crate::overlay::KeyHash;
use crate::space::SpaceMap;
use crate::tree::page::PageView;
use crate::tree::{PageRef, Value, walk};

/// A pass must gain this part of the trees, and at least [`GAIN_BLOCKS_MIN`].
const GAIN_PART: u64 = 4;
const GAIN_BLOCKS_MIN: u64 = 256;
/// A pass reads a block in this time: 16 MiB a second.
const BLOCK_NANOS: u64 = Nanos::PER_SECOND / 4_096;
/// Blocks that one turn handles, and leaves that are read ahead.
const SLICE_BLOCKS: u64 = 32;
/// Read-ahead takes at most this part of a small cache.
const READ_AHEAD_CACHE_PART: usize = 32;
/// One checkpoint moves this part of the free blocks that the file keeps, because each move reserves three.
const BATCH_PART: u64 = 4;
const BATCH_BLOCKS_MAX: u64 = 16_384;
/// Checkpoints that a pass causes in one period of the hole puncher, at most.
const BATCHES_PER_PERIOD: u64 = 8;
/// Until the last moved page is free: the checkpoint under way, the one that moves it, and the next.
const LAST_CHECKPOINTS: u64 = 3;
/// The boundary then stays for so many periods, in which the hole puncher returns what is beyond it.
const LAST_PERIODS: u8 = 2;

/// Moves pages from the end of the file toward its start.
#[derive(Debug, Default)]
pub(super) struct PageMover {
    stage: Stage,
    /// The file's blocks without holes, and the trees' blocks, when the last pass began.
    begun_with: (u64, u64),
    batch_blocks_max: u64,
    batch_nanos: u64,
    /// The last durable checkpoint, and the blocks moved since.
    batch: (u64, u64),
    due_at: Nanos,
    pub(super) moved_blocks: u64,
    /// For simulations: one pass follows another, and also moves a quarter of the pages below the boundary.
    pub(super) is_forced: bool,
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Idle,
    Due,
    /// The last group is done before `key`.
    Moving {
        groups: Vec<GroupId>,
        key: Vec<u8>,
    },
    Freeing {
        last_checkpoint: u64,
    },
    Returning {
        periods_left: u8,
    },
}

/// Why a leaf is not finished.
enum Pause {
    Missing(PageRef),
    Later,
}

/// A leaf, as far as a pass needs it.
#[derive(Default)]
struct Leaf {
    blocks: u64,
    /// Rows to write again, and the page or extent that each moves.
    rows: Vec<(Vec<u8>, PageRef)>,
    /// The first key of the next leaf.
    next: Option<Vec<u8>>,
}

impl PageMover {
    /// The hole puncher could not return `trapped` of the blocks that were spare for a period. The file keeps `kept` more.
    pub(super) fn period_ended(
        &mut self,
        trapped: u64,
        kept: u64,
        period_nanos: u64,
        space: &mut SpaceMap,
    ) {
        let (stored, live) = (space.file_blocks() - space.hole_blocks(), space.live_blocks());
        let gain_min = (live / GAIN_PART).max(kept).max(GAIN_BLOCKS_MIN);
        // Otherwise another pass would find what the last one could not move.
        let change = stored.abs_diff(self.begun_with.0).max(live.abs_diff(self.begun_with.1));
        let is_worthwhile = trapped >= gain_min && change >= gain_min / GAIN_PART;
        match &mut self.stage {
            Stage::Idle if planted::has(Bug::MoveNoPages) => {}
            Stage::Idle if is_worthwhile || self.is_forced => {
                space.vacate_last(trapped.max(1));
                (self.stage, self.begun_with) = (Stage::Due, (stored, live));
                self.batch_blocks_max = (kept / BATCH_PART).clamp(SLICE_BLOCKS, BATCH_BLOCKS_MAX);
                self.batch_nanos = period_nanos / BATCHES_PER_PERIOD;
            }
            Stage::Idle => {}
            Stage::Returning { periods_left } if *periods_left > 1 => *periods_left -= 1,
            Stage::Due | Stage::Moving { .. } | Stage::Freeing { .. }
                if stored <= self.begun_with.0 => {}
            stage => {
                // An unfinished pass is repeated, even if the file returns to its former size.
                if matches!(stage, Stage::Due | Stage::Moving { .. }) {
                    self.begun_with = (0, 0);
                }
                space.end_vacating();
                self.stage = Stage::Idle;
            }
        }
    }
}

/// The mover, with the parts that it uses in a turn.
pub(super) struct MoverTurn<'a> {
    pub(super) mover: &'a mut PageMover,
    pub(super) groups: &'a mut Groups,
    pub(super) wal: &'a Wal,
    pub(super) memtable: &'a mut Memtable,
    pub(super) pages: &'a mut PageStore,
    pub(super) checkpointer: &'a mut Checkpointer,
    pub(super) receiver: &'a SnapshotReceiver,
    pub(super) disk: &'a mut DiskQueue,
}

impl MoverTurn<'_> {
    pub(super) fn step(&mut self, now: Nanos, work: &mut Work) {
        let mover = &mut *self.mover;
        if matches!(mover.stage, Stage::Idle | Stage::Returning { .. }) || self.disk.is_closing() {
            return;
        }
        let number = self.checkpointer.number();
        if mover.batch.0 != number {
            mover.batch = (number, 0);
        }
        let is_batch_full = mover.batch.1 >= mover.batch_blocks_max;
        let checkpoint_at = self.checkpointer.schedule.finished_at() + mover.batch_nanos;
        let due_at = mover.due_at;
        self.mover.stage = match std::mem::take(&mut mover.stage) {
            Stage::Due => {
                work.run_again = true;
                let groups = self.groups.list().map(|(_, group)| group.id).collect();
                Stage::Moving { groups, key: Vec::new() }
            }
            Stage::Moving { groups, .. } if groups.is_empty() => {
                work.run_again = true;
                Stage::Freeing { last_checkpoint: number + LAST_CHECKPOINTS }
            }
            Stage::Moving { mut groups, mut key } if !is_batch_full => {
                match now < due_at {
                    true => work.wake_by(due_at),
                    false => self.move_slice(&mut groups, &mut key, now, work),
                }
                Stage::Moving { groups, key }
            }
            Stage::Freeing { last_checkpoint } if number >= last_checkpoint => {
                Stage::Returning { periods_left: LAST_PERIODS }
            }
            waiting => {
                if now < checkpoint_at {
                    work.wake_by(checkpoint_at);
                } else if self.checkpointer.is_idle() {
                    self.checkpointer.schedule.begin_early();
                }
                waiting
            }
        };
    }

    fn move_slice(
        &mut self,
        groups: &mut Vec<GroupId>,
        key: &mut Vec<u8>,
        now: Nanos,
        work: &mut Work,
    ) {
        let mut blocks = 0u64;
        while let Some(&id) = groups.last().filter(|_| blocks < SLICE_BLOCKS) {
            let group = self.groups.ordinal(id).filter(|group| self.is_intact(*group));
            match group.map_or(Ok(None), |group| self.move_leaf(group, key, &mut blocks)) {
                Ok(Some(next)) => *key = next,
                Ok(None) => {
                    groups.pop();
                    key.clear();
                    blocks += 1;
                }
                Err(Pause::Missing(page)) => {
                    self.pages.prefetch(page, self.disk);
                    break;
                }
                Err(Pause::Later) => blocks = blocks.max(SLICE_BLOCKS),
            }
        }
        self.mover.due_at = now + blocks.max(1) * BLOCK_NANOS;
        work.wake_by(self.mover.due_at);
    }

    /// Whether the group's tree and overlay are its state, and nothing is replacing that.
    fn is_intact(&self, group: GroupOrdinal) -> bool {
        let member = self.groups.get(group).member.as_deref();
        member.is_some_and(|member| member.tells_of_state() && !member.is_damaged())
            && !self.groups.is_behind(group)
            && self.receiver.progress().is_none_or(|install| install.group != group)
    }

    /// Moves what the leaf of `key` has from there on, and adds the blocks that it read. Returns the next leaf's key.
    fn move_leaf(
        &mut self,
        group: GroupOrdinal,
        key: &mut Vec<u8>,
        blocks: &mut u64,
    ) -> Result<Option<Vec<u8>>, Pause> {
        if self.groups.is_splitting(group)
            || self.checkpointer.are_writes_pressed(self.wal, self.memtable)
        {
            return Err(Pause::Later);
        }
        let Leaf { blocks: leaf_blocks, rows, next } = self.find_leaf(group, key)?;
        for (row, page) in rows {
            if *blocks >= SLICE_BLOCKS {
                return Err(Pause::Later);
            }
            if self.pages.space_mut().has_run_below_boundary(page.blocks)
                && let Some(item) = self.merged_item(group, &row)?
            {
                let MoverTurn { groups, memtable, pages, checkpointer, disk, .. } = self;
                let mut items = GroupItems::new(group, groups, memtable, pages, checkpointer, disk);
                match items.rewrite(Write { key: &row, item: Some(&item) }) {
                    Ok(()) => {
                        let item_blocks = (item.len() / BLOCK_BYTES) as u64;
                        *blocks += item_blocks;
                        self.mover.batch.1 += item_blocks + leaf_blocks;
                        self.mover.moved_blocks += u64::from(page.blocks);
                    }
                    Err(Refused::Overloaded) => return Err(Pause::Later),
                    Err(_) => {}
                }
            }
            *key = just_after(&row);
        }
        *blocks += leaf_blocks.max(1);
        Ok(next)
    }

    /// Finds the leaf of `key`. A subtree that cannot be read counts as an empty leaf.
    fn find_leaf(&mut self, group: GroupOrdinal, key: &[u8]) -> Result<Leaf, Pause> {
        let (cache, space, mut leaf) = (self.pages.cache(), self.pages.space(), Leaf::default());
        let Some(root) = self.groups.get(group).tree.root else { return Ok(leaf) };
        let key_at = |view: &PageView<'_>, index| {
            let mut key = Vec::new();
            view.key_into(index, &mut key);
            key
        };
        let must_move = |page: PageRef| {
            space.is_beyond_boundary(page.id) || self.mover.is_forced && page.crc.is_multiple_of(4)
        };
        // An interior page moves with its first leaf.
        let (mut page, mut is_beyond) = (root.page, must_move(root.page));
        let (mut parent, mut patch) = (None, &[][..]);
        while let Some(view) = cache.peek(&page).map(|it| PageView::new(it, patch)) {
            if page.level == 0 {
                leaf.blocks = page.blocks.into();
                let (Ok(first) | Err(first)) = view.search(key);
                for index in first..view.count() {
                    if let Value::Overflow(extent) = view.value(index)
                        && must_move(extent.page)
                    {
                        leaf.rows.push((key_at(&view, index), extent.page));
                    }
                }
                if is_beyond && leaf.rows.is_empty() {
                    let smallest =
                        (first..view.count()).min_by_key(|it| view.value(*it).item_bytes());
                    leaf.rows.extend(smallest.map(|index| (key_at(&view, index), page)));
                }
                return Ok(leaf);
            }
            let index = view.child_index(key);
            if index + 1 < view.count() {
                leaf.next = Some(key_at(&view, index + 1));
            }
            ((page, patch), parent) = (view.descend(index), Some((view, index)));
            is_beyond = (is_beyond && index == 0) || must_move(page);
        }
        if self.pages.is_unreadable(page) {
            return Ok(leaf);
        }
        if let Some((view, index)) = parent.filter(|_| page.level == 0) {
            let count = (SLICE_BLOCKS as usize).min(cache.blocks() / READ_AHEAD_CACHE_PART);
            let ahead =
                Vec::from_iter((index..view.count()).take(count).map(|it| view.child_page(it)));
            ahead.into_iter().for_each(|page| self.pages.prefetch(page, self.disk));
        }
        Err(Pause::Missing(page))
    }

    /// The key's item in the tree. None if the overlay has a newer one, whose merge replaces the page anyway.
    fn merged_item(&self, group: GroupOrdinal, key: &[u8]) -> Result<Option<Vec<u8>>, Pause> {
        let (number, tree) = self.groups.tree(group);
        let is_own =
            self.groups.spans(group).iter().any(|(first, end)| {
                &first[..] <= key && end.as_deref().is_none_or(|end| key < end)
            });
        let is_newer = self.memtable.overlay().get(number, key, KeyHash::of(number, key)).is_some();
        if !is_own || is_newer && !planted::has(Bug::MoveOlderItem) {
            return Ok(None);
        }
        let lookup = walk::lookup(self.pages.cache(), tree, key);
        match self.pages.resolve((group, key), lookup, &mut Vec::new(), self.groups) {
            Read::Item(item) => Ok(Some(item.to_vec())),
            Read::Wait(page) => Err(Pause::Missing(page)),
            Read::Absent | Read::Damaged => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::ids::ShardId;

    use super::*;
    use crate::block::OpId;

    #[test]
    fn a_pass_that_growth_has_ended_begins_again() {
        let (mut mover, mut space) = (PageMover::default(), SpaceMap::new(ShardId(0)));
        let mut is_due = |space: &mut SpaceMap| {
            mover.period_ended(1_024, 512, Nanos::PER_SECOND, space);
            matches!(mover.stage, Stage::Due)
        };
        for expected in [true, false] {
            assert!(space.grow(1, 1, OpId(1)).is_some() && space.grown(Ok(())) == Ok(true));
            assert_eq!(is_due(&mut space), expected);
        }
        space.make_holes(space.file_blocks() / 2);
        assert!(is_due(&mut space));
    }
}
