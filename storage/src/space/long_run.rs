//! Keeps one long run of free blocks from being fragmented.
//!
//! A delete's record holds the old image, and a commit writes its item before it deletes the lock. Both need contiguous
//! blocks before they free any. The run's blocks count as free, but they are marked busy, so only an allocation that
//! has failed without them gets them. They return to the run as soon as they are freed.

use std::ops::Range;

use super::region::bit;
use super::{REGION_BLOCKS, SpaceMap};

/// A run of free blocks that small allocations leave intact.
#[derive(Default)]
pub(super) struct LongRun {
    wanted_blocks: u16,
    range: Range<u64>,
    /// The blocks of the range that nothing uses.
    held: Vec<u64>,
}

impl SpaceMap {
    /// Keeps a run of `blocks` from now on, or a shorter one while there is none.
    pub fn keep_long_run(&mut self, blocks: u16) {
        self.long_run.wanted_blocks = blocks;
        self.renew_long_run();
    }

    /// The free blocks that are in the run.
    #[must_use]
    pub fn long_run_blocks(&self) -> u64 {
        self.long_run.held.len() as u64
    }

    /// The longest extents of which so many fit as fill an intact long run. None if all do, up to the largest record's.
    pub fn run_blocks_max(&mut self) -> Option<u16> {
        let wanted = self.long_run.wanted_blocks;
        if self.long_run_blocks() >= u64::from(wanted) {
            return None;
        }
        let lengths = Vec::from_iter(2..=wanted / 2);
        let fitting = self.with_long_run(|map| {
            lengths.partition_point(|&blocks| {
                let taken = Vec::from_iter((0..wanted / blocks).map_while(|_| map.take(blocks)));
                taken.iter().for_each(|id| map.clear_busy(*id, blocks));
                taken.len() == usize::from(wanted / blocks)
            })
        });
        lengths.get(fitting).map(|too_long| too_long - 1)
    }

    /// For simulations: occupies one in `stride` of the first `count` free blocks outside the run, until the next
    /// start.
    pub fn occupy(&mut self, count: u64, stride: u64) {
        let taken = Vec::from_iter((0..count).map_while(|_| self.borrow(1)));
        for id in taken.into_iter().filter(|id| !id.is_multiple_of(stride)) {
            self.borrowed_blocks -= 1;
            self.clear_busy(id, 1);
        }
    }

    /// Calls `allocate` while the run's blocks are available.
    pub(super) fn with_long_run<T>(&mut self, allocate: impl FnOnce(&mut SpaceMap) -> T) -> T {
        let range = std::mem::take(&mut self.long_run.range);
        while let Some(id) = self.long_run.held.pop() {
            self.clear_busy(id, 1);
        }
        let allocated = allocate(self);
        self.long_run.range = range;
        self.hold_long_run();
        allocated
    }

    /// Takes back the run's blocks that were freed.
    pub(super) fn hold_long_run(&mut self) {
        let LongRun { range, held, .. } = &mut self.long_run;
        if held.len() as u64 == range.end - range.start {
            return;
        }
        for id in range.clone() {
            let region = &mut self.regions[(id / REGION_BLOCKS) as usize];
            let (word, mask) = bit(id % REGION_BLOCKS);
            if region.busy[word] & mask == 0 {
                region.busy[word] |= mask;
                region.free -= 1;
                self.free_blocks -= 1;
                held.push(id);
            }
        }
    }

    /// Moves to another run, if that is longer than what is left of this one.
    pub(super) fn renew_long_run(&mut self) {
        self.hold_long_run();
        let mut blocks = u64::from(self.long_run.wanted_blocks);
        while blocks > self.long_run_blocks() && self.free_blocks > 0 {
            if let Some(id) = self.find_fit(blocks) {
                self.long_run.range = id..id + blocks;
                return self.with_long_run(|_| ());
            }
            blocks /= 2;
        }
    }
}
