//! The cache's free single blocks, whose memory comes from the kernel and returns to it in whole kernel pages.
//!
//! A kernel page of 16 or 64 KiB holds several blocks, and eviction frees scattered ones. To release such a page, the
//! pool first moves the cached blocks in it to free blocks elsewhere. So the page size does not change the order of
//! eviction.
//!
//! ```text
//!   before  │ A · B · │ C · · D │        · a free block
//!   after   │ released│ C A B D │
//! ```
//!
//! With kernel pages of 4 KiB, the pool moves nothing and keeps no positions.

use std::sync::Arc;

use super::Frame;
use crate::block::{BLOCK_BYTES, BlockArena, BlockBuf};

pub(super) struct BlockPool {
    arena: Arc<BlockArena>,
    /// Blocks in one kernel page.
    page_blocks: usize,
    /// Free blocks that hold memory.
    pub(super) warm: Vec<BlockBuf>,
    /// The blocks of released kernel pages, page by page.
    pub(super) cold: Vec<BlockBuf>,
    /// For each block of the arena, its latest index in `warm` or among the frames. A block that is in neither place is
    /// lent out, as to a read.
    positions: Vec<u32>,
}

impl BlockPool {
    pub(super) fn new(blocks: usize, page_bytes: usize) -> std::io::Result<BlockPool> {
        let page_blocks = page_bytes / BLOCK_BYTES;
        Ok(BlockPool {
            arena: BlockArena::reserve(blocks, page_bytes)?,
            page_blocks,
            warm: Vec::new(),
            cold: Vec::new(),
            positions: vec![0; if page_blocks > 1 { blocks } else { 0 }],
        })
    }

    /// The size of a kernel page, by which the pool grows and shrinks.
    pub(super) fn page_bytes(&self) -> usize {
        self.page_blocks * BLOCK_BYTES
    }

    /// Takes the rest of the arena's memory from the kernel, and returns its size in bytes.
    pub(super) fn populate(&mut self) -> usize {
        self.arena.populate();
        let first = self.warm.len();
        self.warm.extend(std::iter::from_fn(|| self.arena.next_block()));
        // Taken from the end: neighbours in order, so that little is spread over few huge pages.
        self.warm[first..].reverse();
        for position in first..self.warm.len() {
            self.note_free(position);
        }
        (self.warm.len() - first) * BLOCK_BYTES
    }

    pub(super) fn take(&mut self) -> Option<BlockBuf> {
        self.warm.pop()
    }

    pub(super) fn give_back(&mut self, buf: BlockBuf) {
        self.warm.push(buf);
        self.note_free(self.warm.len() - 1);
    }

    fn note_free(&mut self, position: usize) {
        if self.page_blocks > 1
            && let Some(block) = self.warm.get(position).and_then(BlockBuf::arena_index)
        {
            self.positions[block] = position as u32;
        }
    }

    /// Records which frame holds the buffer now.
    pub(super) fn note_frame(&mut self, buf: &BlockBuf, frame: u32) {
        if self.page_blocks > 1
            && let Some(block) = buf.arena_index()
        {
            self.positions[block] = frame;
        }
    }

    /// Adds one kernel page of free blocks.
    pub(super) fn grow(&mut self) {
        for _ in 0..self.page_blocks {
            let buf = self.cold.pop().or_else(|| self.arena.next_block());
            self.give_back(buf.expect("the arena has as many blocks as the budget"));
        }
    }

    /// Releases one kernel page. Returns false if more blocks must be freed first.
    pub(super) fn shrink(&mut self, frames: &mut [Frame]) -> bool {
        if self.warm.len() < self.page_blocks {
            return false;
        }
        let first = self.cold.len();
        if self.page_blocks == 1 {
            self.cold.extend(self.warm.pop());
        } else if !self.vacate_page(frames) {
            return false;
        }
        self.arena.discard(&mut self.cold[first..]);
        true
    }

    /// Moves all blocks of one kernel page to `cold`. Returns false if each page with a free block also has one that is
    /// lent out.
    fn vacate_page(&mut self, frames: &mut [Frame]) -> bool {
        let free = self.warm.iter().rev().filter_map(BlockBuf::arena_index);
        let firsts = free.map(|block| block - block % self.page_blocks);
        let mut pages = firsts.map(|first| first..first + self.page_blocks);
        let is_here = |block| self.find_free(block).or(self.find_frame(block, frames)).is_some();
        let Some(page) = pages.find(|page| page.clone().all(is_here)) else { return false };
        // The free blocks go first, so that no frame moves within the page.
        for block in page.clone() {
            if let Some(position) = self.find_free(block) {
                self.cold.push(self.warm.swap_remove(position));
                self.note_free(position);
            }
        }
        for block in page {
            if let Some(frame) = self.find_frame(block, frames) {
                let old = frames[frame].buf.as_mut().expect("the frame holds the block");
                let mut new = self.take().expect("a whole page of blocks was free");
                new.copy_from_slice(old);
                self.note_frame(&new, frame as u32);
                self.cold.push(std::mem::replace(old, new));
            }
        }
        true
    }

    fn find_free(&self, block: usize) -> Option<usize> {
        let position = self.positions[block] as usize;
        (self.warm.get(position)?.arena_index()? == block).then_some(position)
    }

    fn find_frame(&self, block: usize, frames: &[Frame]) -> Option<usize> {
        let position = self.positions[block] as usize;
        (frames.get(position)?.buf.as_ref()?.arena_index()? == block).then_some(position)
    }
}
