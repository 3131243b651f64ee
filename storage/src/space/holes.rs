//! Holes: free blocks that are returned to the file system, in chunks of 64.
//!
//! ```text
//!   free ──► hole ──► both superblocks say so ──► punched
//!     ▲        └────────────┴───────────────────────┘
//!     └── the file "grows": its lowest holes are allocated again
//! ```
//!
//! A free block guarantees space for a write, so a hole is not free, and both superblocks must record it before
//! it is punched. Reallocating a hole needs no record first: after a crash the same holes are the lowest, and
//! allocating them again takes no space.

use std::ops::Range;

use super::region::WORDS;
use super::{REGION_BLOCKS, SpaceMap};

/// One word of a region's bits.
pub(super) const CHUNK_BLOCKS: u64 = 64;
/// Chunks that are punched at once: the file system holds up reads of the file meanwhile.
const PUNCHED_AT_ONCE: usize = 16;

pub(super) fn first_block(region: usize, chunk: usize) -> u64 {
    region as u64 * REGION_BLOCKS + chunk as u64 * CHUNK_BLOCKS
}

impl SpaceMap {
    /// Blocks that the file system has back, or is about to.
    #[must_use]
    pub fn hole_blocks(&self) -> u64 {
        self.hole_blocks
    }

    /// Makes holes of up to so many free blocks, the last ones first.
    pub fn make_holes(&mut self, blocks: u64) {
        let mut left = blocks / CHUNK_BLOCKS;
        for index in (0..self.regions.len()).rev() {
            if left == 0 || u64::from(self.regions[index].free) < CHUNK_BLOCKS {
                continue;
            }
            for chunk in (0..WORDS).rev() {
                let is_needed = self.boundary.is_some_and(|it| first_block(index, chunk) < it);
                if left > 0 && !is_needed && self.make_hole(index, chunk) {
                    self.regions[index].dirty = true;
                    left -= 1;
                }
            }
            self.runs.set(index, self.regions[index].longest_run());
        }
    }

    /// Whether all of the chunk was free, and is a hole now.
    pub(super) fn make_hole(&mut self, index: usize, chunk: usize) -> bool {
        let region = &mut self.regions[index];
        if region.busy[chunk] != 0 {
            return false;
        }
        region.busy[chunk] = u64::MAX;
        region.holes.set(chunk, true);
        region.unpunched.set(chunk, true);
        region.free -= CHUNK_BLOCKS as u32;
        self.free_blocks -= CHUNK_BLOCKS;
        self.hole_blocks += CHUNK_BLOCKS;
        true
    }

    /// Whether there are holes that the file system may not have yet.
    #[must_use]
    pub fn has_unpunched(&self) -> bool {
        self.regions.iter().any(|region| region.unpunched.iter().next().is_some())
    }

    /// The next blocks to be punched.
    pub fn take_unpunched(&mut self) -> Option<Range<u64>> {
        self.regions.iter_mut().enumerate().find_map(|(index, region)| {
            let first = region.unpunched.iter().next()?;
            let run = (first..WORDS).take_while(|chunk| region.unpunched.has(*chunk));
            let end = first + run.take(PUNCHED_AT_ONCE).count();
            (first..end).for_each(|chunk| region.unpunched.set(chunk, false));
            Some(first_block(index, first)..first_block(index, end))
        })
    }

    /// The lowest run of adjacent holes, cut off once it has `blocks`; None if there is no hole.
    pub(super) fn lowest_holes(&self, blocks: u64) -> Option<Range<u64>> {
        let regions = self.regions.iter().enumerate();
        let mut starts = regions.flat_map(|(index, region)| {
            region.holes.iter().map(move |chunk| first_block(index, chunk))
        });
        let start = starts.next()?;
        let mut end = start + CHUNK_BLOCKS;
        while end - start < blocks && starts.next() == Some(end) {
            end += CHUNK_BLOCKS;
        }
        Some(start..end)
    }

    /// The file has no holes before this block.
    pub(super) fn fill_holes(&mut self, end: u64) {
        for index in 0..self.regions.len() {
            let holes = self.regions[index].holes.iter();
            for chunk in holes.take_while(|chunk| first_block(index, chunk + 1) <= end) {
                let region = &mut self.regions[index];
                region.holes.set(chunk, false);
                region.unpunched.set(chunk, false);
                region.dirty = true;
                self.hole_blocks -= CHUNK_BLOCKS;
                self.clear_busy(first_block(index, chunk), CHUNK_BLOCKS as u16);
            }
        }
    }
}
