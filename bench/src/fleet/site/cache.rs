//! A disk with a volatile write cache.
//!
//! ```text
//!   write ─► cache ── flush ──► image
//!              └──── power cut: none, or a random half, of its blocks reach the image
//! ```
//!
//! A block is written completely or not at all.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use rand::Rng;

const BLOCK_BYTES: u64 = 4096;

/// A disk image, and the writes that no flush has reached yet.
#[derive(Debug)]
pub(super) struct CachedDisk {
    image: File,
    /// The blocks written since the last flush, by offset.
    dirty: BTreeMap<u64, Vec<u8>>,
    /// The kernel still uses the disk while it unmounts it. It then reads its own writes, but none of them last.
    is_off: bool,
    ignores_flushes: bool,
    /// Every read and write fails.
    pub(super) is_broken: bool,
}

impl CachedDisk {
    pub(super) fn new(image: File) -> CachedDisk {
        CachedDisk {
            image,
            dirty: BTreeMap::new(),
            is_off: false,
            ignores_flushes: false,
            is_broken: false,
        }
    }

    pub(super) fn replace_image(&mut self, image: File) {
        (self.image, self.dirty) = (image, BTreeMap::new());
    }

    fn check(&self) -> io::Result<()> {
        if self.is_broken { Err(io::Error::from_raw_os_error(libc::EIO)) } else { Ok(()) }
    }

    pub(super) fn read(&self, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
        self.check()?;
        let (first, end) = (offset - offset % BLOCK_BYTES, offset + bytes as u64);
        let mut blocks = vec![0; (end.next_multiple_of(BLOCK_BYTES) - first) as usize];
        self.image.read_exact_at(&mut blocks, first)?;
        for (at, block) in self.dirty.range(first..end) {
            blocks[(at - first) as usize..][..block.len()].copy_from_slice(block);
        }
        blocks.drain(..(offset - first) as usize);
        blocks.truncate(bytes);
        Ok(blocks)
    }

    pub(super) fn write(&mut self, mut offset: u64, mut data: &[u8]) -> io::Result<()> {
        self.check()?;
        while !data.is_empty() {
            let skipped = offset % BLOCK_BYTES;
            let (part, rest) = data.split_at(data.len().min((BLOCK_BYTES - skipped) as usize));
            let block = match self.dirty.entry(offset - skipped) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => {
                    let mut block = vec![0; BLOCK_BYTES as usize];
                    if part.len() < block.len() {
                        self.image.read_exact_at(&mut block, *entry.key())?;
                    }
                    entry.insert(block)
                }
            };
            block[skipped as usize..][..part.len()].copy_from_slice(part);
            (offset, data) = (offset + part.len() as u64, rest);
        }
        Ok(())
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        if !self.is_off && !self.ignores_flushes {
            self.dirty.iter().try_for_each(|(at, block)| self.image.write_all_at(block, *at))?;
            self.dirty.clear();
        }
        Ok(())
    }

    /// Leaves out every later flush.
    pub(super) fn ignore_flushes(&mut self) -> io::Result<()> {
        self.flush()?;
        self.ignores_flushes = true;
        Ok(())
    }

    /// Returns the number of bytes lost.
    pub(super) fn power_off(&mut self, rng: &mut impl Rng) -> io::Result<u64> {
        // Without flushes, a random half would destroy the file system, and hide what happens to the data.
        let keeps_some = rng.random() && !self.ignores_flushes;
        self.is_off = true;
        let mut lost_bytes = 0;
        for (at, block) in &self.dirty {
            match keeps_some && rng.random() {
                true => self.image.write_all_at(block, *at)?,
                false => lost_bytes += BLOCK_BYTES,
            }
        }
        Ok(lost_bytes)
    }

    pub(super) fn power_on(&mut self) {
        if std::mem::take(&mut self.is_off) {
            self.dirty.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::SeedableRng as _;
    use rand::rngs::SmallRng;

    use super::*;

    const BLOCKS: usize = 64;
    const BYTES: usize = BLOCKS * BLOCK_BYTES as usize;

    fn disk() -> CachedDisk {
        let image = tempfile::tempfile().unwrap();
        image.set_len(BYTES as u64).unwrap();
        CachedDisk::new(image)
    }

    #[test]
    fn reads_see_all_writes_whether_flushed_or_not() {
        let (mut disk, mut model, mut rng) = (disk(), vec![0; BYTES], SmallRng::seed_from_u64(1));
        for fill in 1..=255 {
            let [written, read] = [(); 2].map(|()| {
                let at = rng.random_range(0..BYTES - 10_000);
                at..at + rng.random_range(1..10_000)
            });
            model[written.clone()].fill(fill);
            disk.write(written.start as u64, &model[written]).unwrap();
            assert_eq!(disk.read(read.start as u64, read.len()).unwrap(), model[read]);
            if fill % 16 == 0 {
                disk.flush().unwrap();
            }
        }
    }

    #[test]
    fn a_power_cut_keeps_what_was_flushed_and_at_most_part_of_the_rest() {
        let mut losses = BTreeSet::new();
        for seed in 0..10 {
            let mut disk = disk();
            disk.write(0, &[1; BYTES]).and_then(|()| disk.flush()).unwrap();
            disk.write(0, &[2; BYTES]).unwrap();
            let lost_bytes = disk.power_off(&mut SmallRng::seed_from_u64(seed)).unwrap() as usize;
            disk.write(0, &[3; BYTES]).and_then(|()| disk.flush()).unwrap();
            disk.power_on();
            let found = disk.read(0, BYTES).unwrap();
            let count = |fill| found.iter().filter(|byte| **byte == fill).count();
            assert_eq!((count(1), count(2)), (lost_bytes, BYTES - lost_bytes));
            losses.insert(lost_bytes);
        }
        assert!(losses.contains(&BYTES) && losses.len() > 1 && !losses.contains(&0), "{losses:?}");
    }
}
