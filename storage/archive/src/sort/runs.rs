//! Sorts the rows of a bulk load, so that each page of the target's tree is written once for many rows.
//!
//! A load reads one *run* of rows, writes it, and goes on with the next. A run has one temporary file, and is merged
//! only while it is read. It ends early if that file cannot grow, so a load needs no scratch space to succeed.

use std::io;
use std::rc::Rc;

use forebay_core::key::hash_hint;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{BUFFER_BYTES, Change, Merger, Sorter};
use crate::runtime::Runtime;

/// A run ascends through 16 hash ranges side by side, so that several partitions share the load.
const LANE_BITS: u32 = 4;
const ORDER_BYTES: usize = 8;
/// A run leaves so many times its size free: other runs need space, and the loaded table may be on the same drive.
const SPARE_FACTOR: u64 = 4;

/// A run yields its keys in ascending order of this number. Imports store it as their progress, so it cannot change.
#[must_use]
pub fn write_order(key: &[u8]) -> u64 {
    hash_hint(key).rotate_left(LANE_BITS)
}

fn checksum(key: &[u8], value: &[u8]) -> u64 {
    xxh3_64_with_seed(value, xxh3_64(key))
}

/// Collects one run.
pub struct RunSorter {
    sorter: Sorter,
    scratch_bytes_max: u64,
    rows: u64,
    row_bytes_max: usize,
    is_full: bool,
}

impl RunSorter {
    /// An empty run, without a file yet.
    pub fn new(runtime: Rc<dyn Runtime>, memory_bytes: usize, scratch_bytes_max: u64) -> RunSorter {
        let sorter = Sorter::new(runtime, memory_bytes);
        RunSorter { sorter, scratch_bytes_max, rows: 0, row_bytes_max: 0, is_full: false }
    }

    /// The same with the limits of an import: 64 MiB of memory, and 32 GiB of scratch space.
    pub fn for_import(runtime: Rc<dyn Runtime>) -> RunSorter {
        RunSorter::new(runtime, 64 << 20, 32 << 30)
    }

    /// Changes the limit of its memory, from the next row on.
    pub fn set_memory_bytes(&mut self, memory_bytes: usize) {
        self.sorter.memory_bytes = memory_bytes;
    }

    /// Whether the run should end. Further rows stay in memory, beyond its limit.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.is_full
    }

    /// Adds a row, which replaces any earlier one with its key.
    pub fn push(&mut self, key: &[u8], value: &[u8]) {
        let order = write_order(key);
        let key = &[&order.to_be_bytes(), key].concat();
        self.rows += 1;
        self.row_bytes_max = self.row_bytes_max.max(key.len() + value.len());
        // A key's newest row sorts first. Rows have no slot, so that field holds their checksum.
        let (time_micros, slot) = (!self.rows, checksum(key, value));
        self.sorter.buffer(order, Change { key, item: Some(value), time_micros, slot });
        let used_bytes = self.sorter.unsorted.len() + size_of_val(&self.sorter.offsets[..]);
        if !self.is_full && used_bytes >= self.sorter.memory_bytes {
            self.is_full = !self.spill();
        }
    }

    /// Moves the rows in memory to the file, if the limits and the file allow that.
    fn spill(&mut self) -> bool {
        let Sorter { runtime, memory_bytes, unsorted, files, .. } = &self.sorter;
        let file_bytes = files.last().map_or(0, |it| it.range.end) + unsorted.len() as u64;
        // The merge needs a buffer for each part of the file.
        if (files.len() + 1) * (BUFFER_BYTES + self.row_bytes_max) > *memory_bytes
            || file_bytes > self.scratch_bytes_max
            || file_bytes > runtime.spare_scratch_bytes() / SPARE_FACTOR
        {
            return false;
        }
        let file =
            files.last().map_or_else(|| self.sorter.new_file(), |it| Ok(Rc::clone(&it.file)));
        file.and_then(|file| self.sorter.spill(file)).is_ok()
    }

    /// Ends the run, and begins an empty one.
    pub fn take(&mut self) -> io::Result<SortedRun> {
        let Sorter { runtime, memory_bytes, .. } = &self.sorter;
        let empty = RunSorter::new(Rc::clone(runtime), *memory_bytes, self.scratch_bytes_max);
        let RunSorter { sorter, rows, .. } = std::mem::replace(self, empty);
        Ok(SortedRun { merger: Merger::new(&sorter.finish()?)?, rows, passed: 0 })
    }
}

/// A run that is being written.
pub struct SortedRun {
    merger: Merger,
    rows: u64,
    passed: u64,
}

impl SortedRun {
    /// The next keys and values, sorted by key. The batch ends with the row that reaches a limit.
    pub fn next_batch(
        &mut self,
        rows_max: usize,
        bytes_max: usize,
    ) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let (mut batch, mut bytes) = (Vec::<(Vec<u8>, Vec<u8>)>::new(), 0);
        while let Some(Change { key, item, slot, .. }) = self.merger.peek() {
            let value = item.unwrap_or_default();
            if slot != checksum(key, value) {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "a sorted row is corrupt"));
            }
            let key = &key[ORDER_BYTES..];
            if batch.last().is_none_or(|(last, _)| last != key) {
                if batch.len() >= rows_max || bytes >= bytes_max {
                    break;
                }
                bytes += key.len() + value.len();
                batch.push((key.to_vec(), value.to_vec()));
            }
            self.merger.advance()?;
            self.passed += 1;
        }
        batch.sort_unstable();
        Ok(batch)
    }

    /// The batches so far had all keys whose [`write_order`] is below this. None at the end of the run.
    #[must_use]
    pub fn next_order(&self) -> Option<u64> {
        self.merger.peek().map(|it| hash_hint(it.key))
    }

    /// The rows of the batches so far, and those that they have replaced.
    #[must_use]
    pub fn passed_rows(&self) -> u64 {
        self.passed
    }

    /// The number that is as far from `first` towards `last` as the batches so far are through the run.
    #[must_use]
    pub fn progress_between(&self, first: u64, last: u64) -> u64 {
        let width = u128::from(last.saturating_sub(first));
        first + (width * u128::from(self.passed) / u128::from(self.rows.max(1))) as u64
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::io::{Cursor, SeekFrom};
    use std::time::Duration;

    use super::*;
    use crate::{LocalBoxFuture, Scratch};

    const MEMORY_BYTES: usize = 512 << 10;
    const KEYS: u64 = 4_000;

    struct Host {
        spare_bytes: u64,
        open: fn() -> io::Result<Box<dyn Scratch>>,
    }

    const AMPLE: Host =
        Host { spare_bytes: u64::MAX, open: || Ok(Box::new(Cursor::new(Vec::new()))) };

    impl Runtime for Host {
        fn now_micros(&self) -> u64 {
            0
        }

        fn elapsed(&self) -> Duration {
            Duration::ZERO
        }

        fn sleep(&self, _: Duration) -> LocalBoxFuture<'_, ()> {
            Box::pin(async {})
        }

        fn random(&self) -> u64 {
            0
        }

        fn scratch(&self) -> io::Result<Box<dyn Scratch>> {
            (self.open)()
        }

        fn spare_scratch_bytes(&self) -> u64 {
            self.spare_bytes
        }
    }

    fn row(number: u64) -> (Vec<u8>, Vec<u8>) {
        (
            xxh3_64(&(number % KEYS).to_le_bytes()).to_be_bytes().to_vec(),
            number.to_le_bytes().repeat(32),
        )
    }

    /// Loads each key several times, checks the order and the result, and returns the number of runs.
    fn load(host: Host, scratch_bytes_max: u64, rows: u64) -> usize {
        let mut sorter = RunSorter::new(Rc::new(host), MEMORY_BYTES, scratch_bytes_max);
        let (mut table, mut runs) = (BTreeMap::new(), 0);
        for number in 1..=rows {
            sorter.push(&row(number).0, &row(number).1);
            if !sorter.is_full() && number < rows {
                continue;
            }
            let (mut run, mut lanes) = (sorter.take().unwrap(), BTreeMap::new());
            while let Some(from) = run.next_order() {
                let batch = run.next_batch(200, usize::MAX).unwrap();
                for (key, _) in &batch {
                    assert!(
                        (from..run.next_order().unwrap_or(u64::MAX)).contains(&write_order(key))
                    );
                    assert!(lanes.insert(key[0] >> 4, key.clone()).as_ref() < Some(key));
                }
                assert!(batch.len() <= 200 && lanes.len() == 16);
                table.extend(batch);
            }
            assert_eq!(run.progress_between(3, 9), 9);
            runs += 1;
        }
        assert!(table == BTreeMap::from_iter((1..=rows).map(row)));
        runs
    }

    #[test]
    fn a_run_larger_than_memory_ascends_in_every_lane_and_keeps_the_last_row_of_a_key() {
        assert_eq!(load(AMPLE, u64::MAX, 10_000), 1);
    }

    #[test]
    fn a_limit_or_a_failing_file_ends_a_run_early_and_loses_no_row() {
        let missing = Host { open: || Err(io::ErrorKind::NotFound.into()), ..AMPLE };
        let full = Host { open: || Ok(Box::new(Cursor::new([0; 9]))), ..AMPLE };
        assert_eq!([missing, full].map(|it| load(it, u64::MAX, 10_000)), [6, 6]);
        assert_eq!(load(AMPLE, 600_000, 10_000), 3);
        assert_eq!(load(Host { spare_bytes: 2_400_000, ..AMPLE }, u64::MAX, 10_000), 3);
        assert_eq!(load(AMPLE, u64::MAX, 20_000), 2, "the merge's buffers must fit in memory");
    }

    #[test]
    fn a_corrupt_temporary_file_is_an_error() {
        let mut sorter = RunSorter::new(Rc::new(AMPLE), MEMORY_BYTES, u64::MAX);
        (0..KEYS).map(row).for_each(|(key, value)| sorter.push(&key, &value));
        let file = Rc::clone(&sorter.sorter.files[0].file);
        file.borrow_mut().seek(SeekFrom::End(-1)).unwrap();
        file.borrow_mut().write_all(&[1]).unwrap();
        assert!(sorter.take().unwrap().next_batch(usize::MAX, usize::MAX).is_err());
    }
}
