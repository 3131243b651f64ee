//! The space map: which blocks of the pages file are free.
//!
//! ```text
//!   region (32,000 blocks)
//!   ┌────────┬────────┬────────┬──────────────────────────────────────────────┐
//!   │ slot A │ slot B │ slot C │ pages …                                      │
//!   └────────┴────────┴────────┴──────────────────────────────────────────────┘
//!     n−1       n       n+1: being written
//! ```
//!
//! A bitmap slot holds, for one checkpoint, a bit for each block of its region: set if the
//! checkpoint holds the block. A checkpoint writes only the regions that changed since their last
//! slot, into the slot with the lowest number, so both valid superblocks always find theirs: the
//! slot with the highest number not above their own. Three slots, because a third is being written
//! while two superblocks are valid. The superblock carries a digest over (region, number, crc) of
//! its slots, so a lost bitmap write is found.
//!
//! A slot whose number is above the superblock that recovery chose is left over from a checkpoint
//! that never completed. Its number will come again, so recovery counts such regions as changed:
//! the coming checkpoint overwrites the leftover before its number means anything.
//!
//! **Rule (page lifetime).** The checkpoint *n* that no longer holds a page still leaves it to
//! superblock *n−1*, which stays valid until superblock *n+1* is durable. So a page freed while
//! building *n* can be allocated once *n+1* is durable, and if no hold (a snapshot, read or send)
//! of a checkpoint before *n* remains. After recovery the same follows from the two superblocks'
//! bitmaps: what only the older one holds counts as freed by the newer.
//!
//! Two bits per block in memory: `busy` (must not be allocated) and `live` (held by the checkpoint
//! being built, the bit that is written). Freeing clears `live`; `busy` follows later.
//!
//! Bitmap slot (one block, little-endian):
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 4 | crc32 from offset 4 |
//! | 4 | 4 | magic "FBsm" |
//! | 8 | 2 | version, 1 |
//! | 10 | 2 | shard |
//! | 12 | 4 | region |
//! | 16 | 8 | checkpoint number |
//! | 24 | 64 | a bit for each 64 blocks: they may be a hole (`holes`). Zero before format 6 |
//! | 88 | 8 | reserved, zero |
//! | 96 | 4000 | bits, lowest bit of the first byte first |
//!
//! Invariants: `live ⊆ busy`; `busy` without `live` is exactly the deferred and reusable extents (`freeing`), what is set aside
//! (`reserved`, `long_run`, `commits`), what is borrowed for a tree that is being received, holes, metadata and blocks beyond the
//! file's end; an extent never crosses a region's end.
//!
//! Next fit keeps what is written together close together. Where random updates have left single
//! free blocks everywhere, it would write each page alone: so it goes from one long free run to the
//! next, and what lies between is used when there is none. Measured on a simulated disk, after half a
//! minute in which each checkpoint changed a few leaves in a hundred: 3 pages a write, before 1.7.
//!
//! Once the file system has refused to let the file grow, long runs are for values that need them: what
//! fits a short one goes there. Otherwise a few checkpoints would use up for single pages what the deletes
//! of large values left, and large values would stay refused.
//!
//! Left out: to remember that over a restart, which learns it from the next refusal.

use std::collections::BTreeMap;

use forebay_core::ids::ShardId;

use crate::block::{BLOCK_BYTES, DiskError, DiskOp, OpId, ShardFile};

/// Blocks of a region; its bits fill a bitmap slot.
pub const REGION_BLOCKS: u64 = 32_000;
/// Bitmap slots of a region.
pub const SLOTS: u64 = 3;
/// Blocks before region 0's bitmap slots: the superblocks.
pub const SUPERBLOCKS: u64 = 2;
/// The file grows by at least this much, or by a sixteenth if that is more, while the file system
/// has it; on a nearly full one by a quarter of that, and so on, down to [`GROW_BLOCKS_LEAST`].
pub const GROW_BLOCKS_MIN: u64 = 2_048;
/// A smaller step is not worth a metadata update of the file system.
pub const GROW_BLOCKS_LEAST: u64 = 64;

/// Free runs that pages are written into, the longest first; see [`SpaceMap::allocate`].
const RUNS_SOUGHT: [u64; 3] = [32, 16, 8];
/// Shorter ones are taken first where the file cannot grow.
const LONG_RUN: u64 = 8;

mod boundary;
mod commits;
mod freeing;
mod holes;
mod long_run;
mod persist;
mod region;
mod reserved;
mod run_index;
mod wide;

use freeing::{Extents, PendingExtents};
use long_run::LongRun;
use persist::Sealing;
use region::{Region, bit, for_masks};
pub use reserved::Runs;
use reserved::SetAside;
use run_index::RunIndex;

/// A run of free blocks was asked for that the file does not have now, or the map is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SpaceError {
    /// The file system refused to grow the file. Nothing is lost: refuse writes, delete or add
    /// space, and try again.
    #[error("the pages file cannot grow to {file_blocks} blocks: {error}")]
    DiskFull {
        /// Length asked for.
        file_blocks: u64,
        /// The system's answer.
        error: DiskError,
    },
    /// No bitmap slot of this region can belong to the checkpoint, or together they are not the
    /// superblock's: a lost or damaged write. Rebuild the map by walking the trees, or from peers.
    #[error("space map: region {region} has no valid bitmap for checkpoint {checkpoint}")]
    BitmapLost {
        /// The region.
        region: u64,
        /// The superblock's number.
        checkpoint: u64,
    },
    /// Every slot is valid, but together they are not the ones that the superblock counted.
    #[error(
        "space map of checkpoint {checkpoint}: digest {expected:#034x} expected, {found:#034x} found"
    )]
    Digest {
        /// The superblock's number.
        checkpoint: u64,
        /// The superblock's digest.
        expected: u128,
        /// What the slots give.
        found: u128,
    },
}

/// What recovery needs of a superblock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpaceRoot {
    /// Number of the checkpoint.
    pub checkpoint: u64,
    /// Length of the file.
    pub file_blocks: u64,
    /// The superblock's digest.
    pub digest: u128,
}

/// Free and allocated blocks of one pages file.
pub struct SpaceMap {
    shard: ShardId,
    file_blocks: u64,
    regions: Vec<Region>,
    runs: RunIndex,
    /// Where the next search begins.
    next_fit: u64,
    /// Free blocks from there on that are taken one after the other.
    run_left: u64,
    free_blocks: u64,
    live_blocks: u64,
    /// Of all time: free blocks that became pages, and pages that were freed.
    allocated_blocks: u64,
    freed_blocks: u64,
    /// By the number of the checkpoint that no longer holds them.
    deferred: BTreeMap<u64, Extents>,
    /// Counted as deferred, and still marked live.
    replaced: PendingExtents,
    /// Counted as free, and still marked busy.
    reusable: PendingExtents,
    /// [`SpaceMap::step`] has work.
    is_reusing: bool,
    sealing: Option<Sealing>,
    deferred_blocks: u64,
    /// Of pages that no checkpoint holds yet.
    borrowed_blocks: u64,
    /// Checkpoint number, number of holders.
    holds: BTreeMap<u64, u32>,
    /// The checkpoint being built.
    building: u64,
    /// Newest checkpoint whose superblock is durable.
    durable: u64,
    growing: Option<Growth>,
    /// What the file system refused last, and it may still have: a quarter of it.
    step_max: u64,
    /// It refused even what was needed least.
    is_full: bool,
    /// No run of so many blocks or more is free that is shorter than [`LONG_RUN`].
    short_runs_below: u64,
    aside: SetAside,
    wide: wide::WideLeaves,
    long_run: LongRun,
    commits: commits::CommitSpace,
    hole_blocks: u64,
    boundary: Option<u64>,
}

/// A growth under way.
#[derive(Clone, Copy, Debug)]
struct Growth {
    file_blocks: u64,
    step: u64,
    /// Less would not do.
    least: u64,
}

fn region_head(region: u64) -> u64 {
    if region == 0 { SUPERBLOCKS + SLOTS } else { SLOTS }
}

/// Block of a region's bitmap slot.
#[must_use]
pub fn slot_block(region: u64, slot: u64) -> u64 {
    debug_assert!(slot < SLOTS);
    region * REGION_BLOCKS + region_head(region) - SLOTS + slot
}

/// Regions of a file of this length; the last may be partial.
#[must_use]
pub fn regions_of(file_blocks: u64) -> u64 {
    file_blocks.div_ceil(REGION_BLOCKS)
}

impl SpaceMap {
    /// The map of a new, empty file, building checkpoint 1. The first allocation asks for growth.
    #[must_use]
    pub fn new(shard: ShardId) -> SpaceMap {
        SpaceMap {
            shard,
            file_blocks: 0,
            regions: Vec::new(),
            runs: RunIndex::default(),
            replaced: PendingExtents::default(),
            reusable: PendingExtents::default(),
            is_reusing: false,
            sealing: None,
            next_fit: 0,
            run_left: 0,
            free_blocks: 0,
            live_blocks: 0,
            allocated_blocks: 0,
            freed_blocks: 0,
            deferred: BTreeMap::new(),
            deferred_blocks: 0,
            borrowed_blocks: 0,
            holds: BTreeMap::new(),
            building: 1,
            durable: 0,
            growing: None,
            step_max: u64::MAX,
            is_full: false,
            short_runs_below: LONG_RUN,
            aside: SetAside::default(),
            wide: wide::WideLeaves::default(),
            long_run: LongRun::default(),
            commits: commits::CommitSpace::default(),
            hole_blocks: 0,
            boundary: None,
        }
    }

    /// Length of the file in blocks.
    #[must_use]
    pub fn file_blocks(&self) -> u64 {
        self.file_blocks
    }

    /// Blocks that can be allocated now, in runs of any length.
    #[must_use]
    pub fn free_blocks(&self) -> u64 {
        self.free_blocks + self.reusable.blocks + self.long_run_blocks()
    }

    /// Blocks that the checkpoint being built holds.
    #[must_use]
    pub fn live_blocks(&self) -> u64 {
        self.live_blocks
    }

    /// Blocks that will be free once older checkpoints and holds are gone.
    #[must_use]
    pub fn deferred_blocks(&self) -> u64 {
        self.deferred_blocks
    }

    /// Of the deferred blocks, those that two checkpoints more set free, be there changes or not:
    /// all, unless a reader pins pages of an older checkpoint.
    #[must_use]
    pub fn reclaimable_blocks(&self) -> u64 {
        if self.holds.is_empty() { self.deferred_blocks } else { 0 }
    }

    /// Free blocks that became pages since the map was made, whatever became of them.
    #[must_use]
    pub fn allocated_blocks(&self) -> u64 {
        self.allocated_blocks
    }

    /// Blocks of pages freed since the map was made.
    #[must_use]
    pub fn freed_blocks(&self) -> u64 {
        self.freed_blocks
    }

    /// Number of the checkpoint being built: the birth of every page allocated now.
    #[must_use]
    pub fn building(&self) -> u64 {
        self.building
    }

    /// Whether the checkpoint being built holds all of the extent.
    #[must_use]
    pub fn is_live(&self, id: u64, blocks: u16) -> bool {
        (id..id + u64::from(blocks)).all(|block| {
            let (word, mask) = bit(block % REGION_BLOCKS);
            self.regions
                .get((block / REGION_BLOCKS) as usize)
                .is_some_and(|region| region.live[word] & mask != 0)
        })
    }

    /// Takes a run of `blocks` free blocks for a page; None if there is none, and the file must
    /// grow ([`SpaceMap::grow`]) or pages come free first.
    pub fn allocate(&mut self, blocks: u16) -> Option<u64> {
        let id = match self.take(blocks).or_else(|| self.with_long_run(|map| map.take(blocks))) {
            Some(id) => {
                self.allocated_blocks += u64::from(blocks);
                id
            }
            None => self.take_page_run(blocks)?,
        };
        self.make_live(id, blocks);
        Some(id)
    }

    /// Makes a run of free blocks busy.
    fn take(&mut self, blocks: u16) -> Option<u64> {
        loop {
            let taken = self.take_cleared(blocks);
            if taken.is_some() || self.reusable.blocks == 0 {
                return taken;
            }
            self.clear_reusable_slice();
            self.hold_long_run();
        }
    }

    fn take_cleared(&mut self, blocks: u16) -> Option<u64> {
        let n = u64::from(blocks);
        assert!(n > 0 && n <= REGION_BLOCKS - region_head(0));
        if self.free_blocks < n {
            return None;
        }
        let below = self.find_below_boundary(n);
        let id = match below.or_else(|| if self.is_full { self.find_short(n) } else { None }) {
            Some(id) => id,
            None => {
                self.seek_run(n);
                self.find_fit(n)?
            }
        };
        self.run_left = if id == self.next_fit { self.run_left.saturating_sub(n) } else { 0 };
        let region = &mut self.regions[(id / REGION_BLOCKS) as usize];
        for_masks(id % REGION_BLOCKS, n, |word, mask| {
            assert_eq!(region.busy[word] & mask, 0);
            region.busy[word] |= mask;
        });
        region.free -= n as u32;
        self.free_blocks -= n;
        self.next_fit = (id + n) % self.file_blocks;
        Some(id)
    }

    /// Lets the next search begin at a run of free blocks as long as a write, so that pages that are
    /// written together become neighbours, also where single free blocks lie scattered; if there is
    /// none, at a shorter one. Those it leaves behind are for when there is nothing longer.
    fn seek_run(&mut self, n: u64) {
        if self.run_left >= n {
            return;
        }
        self.run_left = 0;
        for run in RUNS_SOUGHT {
            if let Some(id) = self.find_fit(run) {
                (self.next_fit, self.run_left) = (id, run);
                return;
            }
        }
    }

    /// The next run of `n` free blocks, from where the last allocation ended.
    fn find_fit(&mut self, n: u64) -> Option<u64> {
        self.search(n, u64::MAX, |region, from| region.find_run(from, n))
    }

    /// Calls `find` for the regions that may have a run of `n` blocks: from where the last allocation ended to the
    /// file's end, and then from its start. The run begins before `limit`.
    fn search(
        &mut self,
        n: u64,
        limit: u64,
        find: impl Fn(&Region, u64) -> Option<u64>,
    ) -> Option<u64> {
        let last_region = (self.next_fit / REGION_BLOCKS) as usize;
        for (start, end) in [(self.next_fit, usize::MAX), (0, last_region + 1)] {
            let mut next = (start / REGION_BLOCKS) as usize;
            while let Some(index) = self.runs.next(next, n).filter(|index| *index < end) {
                let (region, base) = (&self.regions[index], index as u64 * REGION_BLOCKS);
                match find(region, start.saturating_sub(base)) {
                    Some(at) if base + at < limit => return Some(base + at),
                    Some(_) => break,
                    None => {}
                }
                self.runs.set(index, region.longest_run());
                next = index + 1;
            }
        }
        None
    }

    /// The next run of `n` free blocks that is no long one.
    fn find_short(&mut self, n: u64) -> Option<u64> {
        if n >= self.short_runs_below {
            return None;
        }
        let found =
            self.search(n, u64::MAX, |region, from| region.find_short_run(from, n, LONG_RUN));
        if found.is_none() {
            self.short_runs_below = n;
        }
        found
    }

    /// The checkpoint being built holds these busy blocks.
    fn make_live(&mut self, id: u64, blocks: u16) {
        assert!(self.sealing.is_none(), "the bitmaps of a closed checkpoint must not change");
        let region = &mut self.regions[(id / REGION_BLOCKS) as usize];
        for_masks(id % REGION_BLOCKS, u64::from(blocks), |word, mask| {
            assert_eq!((region.busy[word] & mask, region.live[word] & mask), (mask, 0));
            region.live[word] |= mask;
        });
        region.dirty = true;
        self.live_blocks += u64::from(blocks);
    }

    /// The next allocation takes the first free blocks of the file: pages are reused as eagerly as
    /// the lifetime rule allows.
    #[cfg(test)]
    pub(crate) fn rewind(&mut self) {
        (self.next_fit, self.run_left) = (0, u64::MAX);
    }

    /// Undoes an allocation of this checkpoint.
    #[cfg(test)]
    pub(crate) fn unallocate(&mut self, id: u64, blocks: u16) {
        self.live_blocks -= u64::from(blocks);
        self.clear_live(id, blocks);
        self.clear_busy(id, blocks);
    }

    /// Takes a run of free blocks for a page of a tree that no checkpoint holds yet: on the disk it
    /// stays free until [`SpaceMap::adopt`]. What is set aside is not touched.
    pub fn borrow(&mut self, blocks: u16) -> Option<u64> {
        let id = self.take(blocks)?;
        self.borrowed_blocks += u64::from(blocks);
        Some(id)
    }

    /// The checkpoint being built holds this borrowed extent.
    pub fn adopt(&mut self, id: u64, blocks: u16) {
        self.borrowed_blocks -= u64::from(blocks);
        self.make_live(id, blocks);
    }

    /// Blocks borrowed now.
    #[must_use]
    pub fn borrowed_blocks(&self) -> u64 {
        self.borrowed_blocks
    }

    fn clear_live(&mut self, id: u64, blocks: u16) {
        let region = &mut self.regions[(id / REGION_BLOCKS) as usize];
        for_masks(id % REGION_BLOCKS, u64::from(blocks), |word, mask| {
            assert_eq!(region.live[word] & mask, mask, "freed twice, or never allocated");
            region.live[word] &= !mask;
        });
        region.dirty = true;
    }

    fn clear_busy(&mut self, id: u64, blocks: u16) {
        let region = &mut self.regions[(id / REGION_BLOCKS) as usize];
        for_masks(id % REGION_BLOCKS, u64::from(blocks), |word, mask| {
            assert_eq!(region.busy[word] & mask, mask);
            assert_eq!(region.live[word] & mask, 0);
            region.busy[word] &= !mask;
        });
        region.free += u32::from(blocks);
        let index = (id / REGION_BLOCKS) as usize;
        let run = region.run_bound_at(id % REGION_BLOCKS);
        if run > self.runs.get(index) {
            self.runs.set(index, run);
        }
        self.short_runs_below = LONG_RUN;
        self.free_blocks += u64::from(blocks);
    }

    /// Keeps every page of checkpoint `number` (a durable one) until [`SpaceMap::release`].
    pub fn hold(&mut self, number: u64) {
        assert!(number >= self.durable.saturating_sub(1), "its pages may be gone already");
        *self.holds.entry(number).or_insert(0) += 1;
    }

    /// Ends a hold.
    pub fn release(&mut self, number: u64) {
        let holders = self.holds.get_mut(&number).expect("a hold that was taken");
        *holders -= 1;
        if *holders == 0 {
            self.holds.remove(&number);
            self.reuse();
        }
    }

    /// The operation that makes room for `run` blocks more in one run, and `blocks` altogether if
    /// the file system has so many; None if one is under way. Its end goes to [`SpaceMap::grown`].
    pub fn grow(&mut self, run: u64, blocks: u64, op: OpId) -> Option<DiskOp> {
        if self.growing.is_some() {
            return None;
        }
        let head = SUPERBLOCKS + SLOTS;
        let least = (run + head).max(GROW_BLOCKS_LEAST);
        let wanted =
            GROW_BLOCKS_MIN.max((self.file_blocks - self.hole_blocks) / 16).max(blocks + head);
        let step = wanted.min(self.step_max).max(least);
        let mut target = self.file_blocks + step;
        // Room in one run: if a region ends within the step, the rest must suffice alone.
        let boundary = regions_of(self.file_blocks) * REGION_BLOCKS;
        if self.file_blocks < boundary && boundary < target {
            target = target.max(boundary + SLOTS + run);
        }
        if (1..=SLOTS).contains(&(target % REGION_BLOCKS)) {
            target += SLOTS;
        }
        let range = self.lowest_holes(step).unwrap_or(self.file_blocks..target);
        self.growing = Some(Growth { file_blocks: range.end, step, least });
        let [offset_bytes, end_bytes] = [range.start, range.end].map(|at| at * BLOCK_BYTES as u64);
        Some(DiskOp::Grow { op, file: ShardFile::Pages, offset_bytes, end_bytes })
    }

    /// Takes the end of a growth. False: it was refused, and a smaller step is to be tried at once.
    ///
    /// # Errors
    /// The file system has not even what is needed least; the map is as before.
    pub fn grown(&mut self, result: Result<(), DiskError>) -> Result<bool, SpaceError> {
        let Growth { file_blocks, step, least } = self.growing.take().expect("a growth under way");
        if let Err(error) = result {
            self.step_max = (step / 4).max(least);
            if step > least {
                return Ok(false);
            }
            self.is_full = true;
            return Err(SpaceError::DiskFull { file_blocks, error });
        }
        self.step_max = self.step_max.saturating_mul(4);
        self.is_full = false;
        self.fill_holes(file_blocks);
        if file_blocks > self.file_blocks {
            self.extend(file_blocks);
        }
        self.fill_reserve();
        self.renew_long_run();
        Ok(true)
    }

    /// Makes the blocks up to `file_blocks` free.
    fn extend(&mut self, file_blocks: u64) {
        let from = self.file_blocks;
        while (self.regions.len() as u64) < regions_of(file_blocks) {
            let region = Region::new(self.regions.len() as u64);
            self.regions.push(region);
        }
        for index in from / REGION_BLOCKS..regions_of(file_blocks) {
            let base = index * REGION_BLOCKS;
            let region = &mut self.regions[index as usize];
            let start = from.max(base + region_head(index)) - base;
            let end = file_blocks.min(base + REGION_BLOCKS) - base;
            let n = end.saturating_sub(start);
            for_masks(start, n, |word, mask| region.busy[word] &= !mask);
            region.free += n as u32;
            self.runs.set(index as usize, REGION_BLOCKS);
            region.dirty = true;
            self.free_blocks += n;
        }
        self.file_blocks = file_blocks;
        self.mask_beyond_end();
    }

    /// Blocks beyond the file's end are busy; those before it were made so by an earlier end.
    fn mask_beyond_end(&mut self) {
        let Some(region) = self.regions.last_mut() else { return };
        let used = (self.file_blocks - 1) % REGION_BLOCKS + 1;
        for_masks(used, REGION_BLOCKS - used, |word, mask| region.busy[word] |= mask);
    }
}

#[cfg(test)]
mod tests;
