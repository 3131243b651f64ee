//! The space map on disk: writes the changed bitmaps for a checkpoint, and loads them in recovery.

use forebay_core::ids::ShardId;
use xxhash_rust::xxh3::Xxh3Default;

use super::freeing::Extents;
use super::region::{Bits, Chunks, Slot, WORDS, decode_slot, encode_slot};
use super::{REGION_BLOCKS, SLOTS, SpaceError, SpaceMap, SpaceRoot, regions_of, slot_block};
use crate::block::{BLOCK_BYTES, BlockBuf, DiskOp, Durability, OpId, ShardFile};

/// Bitmaps that one turn encodes. Unit tests have small files.
pub(super) const SLICE_BITMAPS: usize = if cfg!(test) { 1 } else { 64 };

/// A checkpoint that is closed, and whose bitmaps are being written.
///
/// The file may grow meanwhile, and gain or lose holes. A bitmap may record a hole early, because that only keeps its
/// blocks from counting as free.
#[derive(Clone, Copy)]
pub(super) struct Sealing {
    checkpoint: u64,
    file_blocks: u64,
    next_region: usize,
}

impl SpaceMap {
    /// All slices of [`SpaceMap::seal_slice`] at once.
    pub fn seal(
        &mut self,
        mut next_op: impl FnMut() -> OpId,
        mut buffer: impl FnMut() -> BlockBuf,
        writes: &mut Vec<DiskOp>,
    ) -> SpaceRoot {
        loop {
            if let Some(root) = self.seal_slice(&mut next_op, &mut buffer, writes) {
                return root;
            }
        }
    }

    /// The first call closes the checkpoint being built. Each pushes the writes of some of its bitmaps, in buffers
    /// of `buffer`, and the last returns what its superblock says of space. No page may be allocated or freed in
    /// between.
    pub fn seal_slice(
        &mut self,
        mut next_op: impl FnMut() -> OpId,
        mut buffer: impl FnMut() -> BlockBuf,
        writes: &mut Vec<DiskOp>,
    ) -> Option<SpaceRoot> {
        let begun =
            Sealing { checkpoint: self.building, file_blocks: self.file_blocks, next_region: 0 };
        let Sealing { checkpoint, file_blocks, next_region } = *self.sealing.get_or_insert(begun);
        self.building = checkpoint + 1;
        if self.defer_slice(checkpoint) {
            return None;
        }
        let regions = &mut self.regions[..regions_of(file_blocks) as usize];
        let rest = regions.iter_mut().enumerate().skip(next_region);
        for (encoded, (index, region)) in rest.filter(|(_, region)| region.dirty).enumerate() {
            if encoded == SLICE_BITMAPS {
                self.sealing = Some(Sealing { checkpoint, file_blocks, next_region: index });
                return None;
            }
            let (number, slot) = region
                .slots
                .iter_mut()
                .enumerate()
                // Of leftovers, that with the number that comes now: no two slots may have it.
                .min_by_key(|(_, s)| (s.checkpoint, s.stale != checkpoint, s.stale == 0))
                .expect("three slots");
            assert!(slot.checkpoint + 1 < checkpoint || slot.checkpoint == 0);
            let mut buf = buffer();
            let crc = encode_slot(
                &mut buf,
                self.shard,
                index as u64,
                checkpoint,
                (&region.live, region.holes),
            );
            *slot = Slot { checkpoint, crc, stale: 0 };
            region.dirty = region.slots.iter().any(|slot| slot.stale > 0);
            writes.push(DiskOp::Write {
                op: next_op(),
                file: ShardFile::Pages,
                offset_bytes: slot_block(index as u64, number as u64) * BLOCK_BYTES as u64,
                buf,
                bytes: BLOCK_BYTES,
                durability: Durability::Volatile,
            });
        }
        let slots = regions.iter().enumerate();
        let digest = digest_of(slots.map(|(i, region)| (i as u64, region.newest_slot())));
        self.sealing = None;
        Some(SpaceRoot { checkpoint, file_blocks, digest })
    }

    /// The sealed checkpoint's superblock is durable: what it no longer shares with the one before
    /// the last comes free.
    pub fn superblock_durable(&mut self, checkpoint: u64) {
        assert!(checkpoint > self.durable && checkpoint < self.building);
        self.durable = checkpoint;
        self.reuse();
        self.fill_reserve();
        self.renew_long_run();
    }

    /// Rebuilds the map from the file: `read` gives a block. `older` is the other superblock, if it
    /// is valid.
    ///
    /// # Errors
    /// A bitmap is lost or damaged; `inspect` can say more.
    pub fn load(
        shard: ShardId,
        newest: &SpaceRoot,
        older: Option<&SpaceRoot>,
        mut read: impl FnMut(u64) -> Option<BlockBuf>,
    ) -> Result<SpaceMap, SpaceError> {
        let mut map = SpaceMap::new(shard);
        map.building = newest.checkpoint + 1;
        map.durable = newest.checkpoint;
        map.extend(newest.file_blocks);
        let mut newest_slots = Vec::new();
        let mut older_slots = Vec::new();
        let mut only_older = Extents::default();
        for index in 0..regions_of(newest.file_blocks) {
            let found: [Option<(Slot, Bits, Chunks)>; SLOTS as usize] =
                std::array::from_fn(|slot| {
                    let block = read(slot_block(index, slot as u64))?;
                    decode_slot(&block, shard, index)
                });
            let of = |root: &SpaceRoot| {
                found
                    .iter()
                    .flatten()
                    .filter(|(slot, ..)| slot.checkpoint <= root.checkpoint)
                    .max_by_key(|(slot, ..)| slot.checkpoint)
                    .ok_or(SpaceError::BitmapLost { region: index, checkpoint: root.checkpoint })
            };
            let (slot, live, holes) = of(newest)?;
            newest_slots.push((index, *slot));
            let in_older = older.filter(|root| index < regions_of(root.file_blocks));
            let held = in_older.map(of).transpose()?;
            if let Some((slot, ..)) = held {
                older_slots.push((index, *slot));
            }
            let region = &mut map.regions[index as usize];
            region.dirty = false;
            for (place, found) in region.slots.iter_mut().zip(&found) {
                match found {
                    Some((slot, ..)) if slot.checkpoint <= newest.checkpoint => *place = *slot,
                    Some((slot, ..)) => {
                        place.stale = slot.checkpoint;
                        region.dirty = true;
                    }
                    None => {}
                }
            }
            region.live.copy_from_slice(&live[..]);
            for word in 0..WORDS {
                // Metadata and blocks beyond the file's end are never allocated.
                let in_either = held.map_or(0, |(_, held, _)| held[word]) | live[word];
                if in_either & region.busy[word] != 0 {
                    let checkpoint = newest.checkpoint;
                    return Err(SpaceError::BitmapLost { region: index, checkpoint });
                }
                let only = held.map_or(0, |(_, held, _)| held[word] & !live[word]);
                region.busy[word] |= live[word] | only;
                region.free -= (live[word] | only).count_ones();
                map.live_blocks += u64::from(live[word].count_ones());
                map.free_blocks -= u64::from((live[word] | only).count_ones());
                let mut rest = only;
                while rest != 0 {
                    let at = word as u64 * 64 + u64::from(rest.trailing_zeros());
                    only_older.push(index * REGION_BLOCKS + at, 1);
                    rest &= rest - 1;
                }
            }
            holes.iter().for_each(|chunk| _ = map.make_hole(index as usize, chunk));
            map.runs.set(index as usize, map.regions[index as usize].longest_run());
        }
        check_digest(newest, newest_slots)?;
        if let Some(older) = older {
            check_digest(older, older_slots)?;
        }
        map.deferred_blocks = only_older.blocks;
        if only_older.blocks > 0 {
            map.deferred.insert(newest.checkpoint, only_older);
        }
        Ok(map)
    }
}

fn digest_of(slots: impl Iterator<Item = (u64, Slot)>) -> u128 {
    let mut hasher = Xxh3Default::new();
    for (region, slot) in slots {
        hasher.update(&region.to_le_bytes());
        hasher.update(&slot.checkpoint.to_le_bytes());
        hasher.update(&slot.crc.to_le_bytes());
    }
    hasher.digest128()
}

fn check_digest(root: &SpaceRoot, slots: Vec<(u64, Slot)>) -> Result<(), SpaceError> {
    let (checkpoint, expected, found) =
        (root.checkpoint, root.digest, digest_of(slots.into_iter()));
    if found == expected { Ok(()) } else { Err(SpaceError::Digest { checkpoint, expected, found }) }
}
