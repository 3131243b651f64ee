//! The boundary beyond which the file is being emptied. Allocation takes blocks below it while there are any, and holes
//! are made only beyond it. It exists only in memory.

use super::holes::{CHUNK_BLOCKS, first_block};
use super::region::WORDS;
use super::{REGION_BLOCKS, SpaceMap};

impl SpaceMap {
    /// Sets the boundary before the last `blocks` that are not holes.
    pub fn vacate_last(&mut self, blocks: u64) {
        let mut below = (self.file_blocks - self.hole_blocks).saturating_sub(blocks);
        for (index, region) in self.regions.iter().enumerate() {
            let stored = REGION_BLOCKS - region.holes.count() * CHUNK_BLOCKS;
            if below < stored {
                let mut chunks = (0..WORDS).filter(|chunk| !region.holes.has(*chunk));
                let chunk = chunks.nth((below / CHUNK_BLOCKS) as usize);
                self.boundary = chunk.map(|chunk| first_block(index, chunk + 1));
                return;
            }
            below -= stored;
        }
    }

    /// Removes the boundary.
    pub fn end_vacating(&mut self) {
        self.boundary = None;
    }

    /// Whether a page that begins at this block should move.
    #[must_use]
    pub fn is_beyond_boundary(&self, id: u64) -> bool {
        self.boundary.is_some_and(|boundary| id >= boundary)
    }

    /// Whether a page of `blocks` would be allocated below the boundary now.
    pub fn has_run_below_boundary(&mut self, blocks: u16) -> bool {
        self.find_below_boundary(blocks.into()).is_some()
    }

    pub(super) fn find_below_boundary(&mut self, n: u64) -> Option<u64> {
        self.search(n, self.boundary?, |region, from| region.find_run(from, n))
    }
}
