//! The queue of pages on probation, oldest first. It is a linked list, because a page can leave it from any position.

const NONE: u32 = u32::MAX;

#[derive(Clone, Copy)]
struct Link {
    older: u32,
    newer: u32,
    /// 0 if the frame is not in the queue.
    blocks: u16,
}

const UNLINKED: Link = Link { older: NONE, newer: NONE, blocks: 0 };
pub(super) const BYTES_PER_FRAME: usize = size_of::<Link>();

/// A queue of frames, by their indexes.
pub(super) struct Probation {
    links: Vec<Link>,
    oldest: u32,
    newest: u32,
    blocks: usize,
}

impl Probation {
    pub(super) fn new(frames: usize) -> Probation {
        Probation { links: Vec::with_capacity(frames), oldest: NONE, newest: NONE, blocks: 0 }
    }

    /// The size of all pages in the queue.
    pub(super) fn blocks(&self) -> usize {
        self.blocks
    }

    pub(super) fn contains(&self, frame: u32) -> bool {
        self.links.get(frame as usize).is_some_and(|link| link.blocks > 0)
    }

    pub(super) fn push(&mut self, frame: u32, blocks: u16) {
        debug_assert!(!self.contains(frame) && blocks > 0);
        if self.links.len() <= frame as usize {
            self.links.resize(frame as usize + 1, UNLINKED);
        }
        self.links[frame as usize] = Link { older: self.newest, newer: NONE, blocks };
        match std::mem::replace(&mut self.newest, frame) {
            NONE => self.oldest = frame,
            older => self.links[older as usize].newer = frame,
        }
        self.blocks += usize::from(blocks);
    }

    pub(super) fn pop_oldest(&mut self) -> Option<u32> {
        let oldest = Some(self.oldest).filter(|frame| *frame != NONE)?;
        self.remove(oldest);
        Some(oldest)
    }

    /// Does nothing if the frame is not in the queue.
    pub(super) fn remove(&mut self, frame: u32) {
        if !self.contains(frame) {
            return;
        }
        let Link { older, newer, blocks } =
            std::mem::replace(&mut self.links[frame as usize], UNLINKED);
        match older {
            NONE => self.oldest = newer,
            older => self.links[older as usize].newer = newer,
        }
        match newer {
            NONE => self.newest = older,
            newer => self.links[newer as usize].older = older,
        }
        self.blocks -= usize::from(blocks);
    }
}
