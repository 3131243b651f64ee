//! One region of the space map: its bits in memory, and their encoding in a bitmap slot.

use forebay_core::ids::ShardId;

use super::{REGION_BLOCKS, SLOTS, region_head};
use crate::block::BLOCK_BYTES;
use crate::tree::page::{put, u16_at, u32_at, u64_at};

const MAGIC: u32 = u32::from_le_bytes(*b"FBsm");
const VERSION: u16 = 1;
const HOLES_AT: usize = 24;
pub(super) const BITS_AT: usize = 96;
const _: () = assert!(BITS_AT + WORDS * 8 == BLOCK_BYTES);
const _: () = assert!(REGION_BLOCKS.is_multiple_of(64));

pub(super) const WORDS: usize = (REGION_BLOCKS / 64) as usize;

pub(super) type Bits = Box<[u64; WORDS]>;

/// A bit for each word of [`Bits`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Chunks([u64; WORDS.div_ceil(64)]);

impl Chunks {
    pub(super) fn has(&self, chunk: usize) -> bool {
        let (word, mask) = bit(chunk as u64);
        self.0[word] & mask != 0
    }

    pub(super) fn set(&mut self, chunk: usize, is_in: bool) {
        let (word, mask) = bit(chunk as u64);
        self.0[word] = if is_in { self.0[word] | mask } else { self.0[word] & !mask };
    }

    pub(super) fn count(&self) -> u64 {
        self.0.iter().map(|word| u64::from(word.count_ones())).sum()
    }

    pub(super) fn iter(self) -> impl Iterator<Item = usize> {
        let end = if self.0.iter().any(|word| *word != 0) { WORDS } else { 0 };
        (0..end).filter(move |chunk| self.has(*chunk))
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Slot {
    /// 0: blank, damaged or stale.
    pub(super) checkpoint: u64,
    pub(super) crc: u32,
    /// On disk stands this number, which has not come yet (0: no such); overwritten first.
    pub(super) stale: u64,
}

pub(super) struct Region {
    pub(super) busy: Bits,
    pub(super) live: Bits,
    /// Words of `busy` that the file system has, or is to get.
    pub(super) holes: Chunks,
    /// Those holes that it may not have yet.
    pub(super) unpunched: Chunks,
    pub(super) slots: [Slot; SLOTS as usize],
    /// `live` differs from what the newest slot says.
    pub(super) dirty: bool,
    /// Blocks not busy.
    pub(super) free: u32,
}

pub(super) fn bit(i: u64) -> (usize, u64) {
    ((i / 64) as usize, 1 << (i % 64))
}

/// Applies `change(word, mask)` to the words of bits `from..from + n`.
pub(super) fn for_masks(from: u64, n: u64, mut change: impl FnMut(usize, u64)) {
    let mut at = from;
    let end = from + n;
    while at < end {
        let low = at % 64;
        let take = (64 - low).min(end - at);
        let mask = if take == 64 { u64::MAX } else { ((1 << take) - 1) << low };
        change((at / 64) as usize, mask);
        at += take;
    }
}

impl Region {
    pub(super) fn new(region: u64) -> Region {
        let mut busy: Bits = Box::new([0; WORDS]);
        for_masks(0, region_head(region), |word, mask| busy[word] |= mask);
        let live: Bits = Box::new([0; WORDS]);
        let slots = [Slot::default(); SLOTS as usize];
        let (holes, unpunched) = Default::default();
        Region { busy, live, holes, unpunched, slots, dirty: true, free: 0 }
    }

    /// First run of `n` free blocks at or after `from`.
    pub(super) fn find_run(&self, from: u64, n: u64) -> Option<u64> {
        let mut at = from;
        while at + n <= REGION_BLOCKS {
            let (word, _) = bit(at);
            let free = !self.busy[word] >> (at % 64);
            if free == 0 {
                at = (word as u64 + 1) * 64;
                continue;
            }
            at += u64::from(free.trailing_zeros());
            let run = self.free_run(at, n);
            if run >= n {
                return Some(at);
            }
            at += run + 1;
        }
        None
    }

    /// The same, passing over runs of `below` blocks and more.
    pub(super) fn find_short_run(&self, from: u64, n: u64, below: u64) -> Option<u64> {
        let mut at = from;
        while let Some(found) = self.find_run(at, n) {
            if self.free_run(found, below) < below {
                return Some(found);
            }
            at = found + self.free_run(found, REGION_BLOCKS);
        }
        None
    }

    /// How many blocks are free from `at` on, one after the other; `max` at most.
    fn free_run(&self, at: u64, max: u64) -> u64 {
        let end = (at + max).min(REGION_BLOCKS);
        let mut next = at;
        while next < end {
            let busy = self.busy[bit(next).0] >> (next % 64);
            if busy != 0 {
                next += u64::from(busy.trailing_zeros());
                break;
            }
            next = (next / 64 + 1) * 64;
        }
        next.min(end) - at
    }

    /// The length of the longest free run.
    pub(super) fn longest_run(&self) -> u64 {
        let (mut longest, mut open) = (0, 0);
        for busy in self.busy.iter() {
            open += busy.trailing_zeros();
            if *busy == 0 {
                continue;
            }
            let (mut free, mut inside) = (!busy, 0);
            while free != 0 {
                (free, inside) = (free & (free << 1), inside + 1);
            }
            (longest, open) = (longest.max(open).max(inside), busy.leading_zeros());
        }
        longest.max(open).into()
    }

    /// An upper bound for the free run that contains `at`: its length, unless it is long.
    pub(super) fn run_bound_at(&self, at: u64) -> u64 {
        /// More than the largest item takes.
        const MEASURED: u64 = 256;
        let mut start = at;
        while start > 0 && at - start < MEASURED {
            let (word, bits) = (bit(start - 1).0, (start - 1) % 64 + 1);
            let free = u64::from((self.busy[word] << (64 - bits)).leading_zeros());
            start -= free.min(bits);
            if free < bits {
                break;
            }
        }
        let run = self.free_run(start, MEASURED);
        if run < MEASURED { run } else { REGION_BLOCKS }
    }

    pub(super) fn newest_slot(&self) -> Slot {
        *self.slots.iter().max_by_key(|slot| slot.checkpoint).expect("three slots")
    }
}

pub(super) fn encode_slot(
    block: &mut [u8],
    shard: ShardId,
    region: u64,
    checkpoint: u64,
    (live, holes): (&Bits, Chunks),
) -> u32 {
    assert_eq!(block.len(), BLOCK_BYTES);
    block[..BITS_AT].fill(0);
    put(block, 4, &MAGIC.to_le_bytes());
    put(block, 8, &VERSION.to_le_bytes());
    put(block, 10, &shard.0.to_le_bytes());
    put(block, 12, &u32::try_from(region).expect("a file of 2^47 blocks at most").to_le_bytes());
    put(block, 16, &checkpoint.to_le_bytes());
    put(block, HOLES_AT, holes.0.map(u64::to_le_bytes).as_flattened());
    let (words, _) = block[BITS_AT..].as_chunks_mut::<8>();
    for (bytes, word) in words.iter_mut().zip(live.iter()) {
        *bytes = word.to_le_bytes();
    }
    let crc = crc32fast::hash(&block[4..]);
    put(block, 0, &crc.to_le_bytes());
    crc
}

pub(super) fn decode_slot(
    block: &[u8],
    shard: ShardId,
    region: u64,
) -> Option<(Slot, Bits, Chunks)> {
    let (crc, checkpoint) = (u32_at(block, 0), u64_at(block, 16));
    let sound = block.len() == BLOCK_BYTES
        && u32_at(block, 4) == MAGIC
        && crc == crc32fast::hash(&block[4..])
        && u16_at(block, 8) == VERSION
        && u16_at(block, 10) == shard.0
        && u64::from(u32_at(block, 12)) == region
        && checkpoint > 0;
    if !sound {
        return None;
    }
    let mut bits: Bits = Box::new([0; WORDS]);
    let (words, _) = block[BITS_AT..].as_chunks::<8>();
    for (word, bytes) in bits.iter_mut().zip(words) {
        *word = u64::from_le_bytes(*bytes);
    }
    let holes = Chunks(std::array::from_fn(|word| u64_at(block, HOLES_AT + 8 * word)));
    Some((Slot { checkpoint, crc, stale: 0 }, bits, holes))
}
