//! An external merge sort of writes by key and time. A replay sorts all its writes at once; imports sort
//! [runs](RunSorter) of bounded size.
//!
//! A write is encoded as key bytes (2), item bytes (4; 0 for a delete), time (8), slot (8), key and item.

mod runs;

use std::cell::RefCell;
use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::io::{self, BufWriter, Cursor, Read as _, SeekFrom, Write as _};
use std::ops::Range;
use std::rc::Rc;

use crate::format::take;
use crate::runtime::{Runtime, Scratch};

pub use runs::{RunSorter, SortedRun, write_order};

const HEADER_BYTES: usize = 22;
const BUFFER_BYTES: usize = 64 << 10;
/// So many files of one level are merged into one of the next, which bounds open files and their buffers.
const FILES_MAX: usize = 32;

#[derive(Clone, Copy)]
pub(super) struct Change<'a> {
    pub(super) key: &'a [u8],
    pub(super) item: Option<&'a [u8]>,
    pub(super) time_micros: u64,
    pub(super) slot: u64,
}

impl<'a> Change<'a> {
    pub(super) fn encoded_bytes(&self) -> usize {
        HEADER_BYTES + self.key.len() + self.item.map_or(0, <[u8]>::len)
    }

    pub(super) fn encode(&self, to: &mut impl io::Write) -> io::Result<()> {
        let item = self.item.unwrap_or_default();
        to.write_all(&(self.key.len() as u16).to_le_bytes())?;
        to.write_all(&(item.len() as u32).to_le_bytes())?;
        to.write_all(&self.time_micros.to_le_bytes())?;
        to.write_all(&self.slot.to_le_bytes())?;
        to.write_all(self.key)?;
        to.write_all(item)
    }

    /// None if `bytes` end within it.
    pub(super) fn decode(mut bytes: &'a [u8]) -> Option<Change<'a>> {
        let key_bytes = usize::from(u16::from_le_bytes(take(&mut bytes)?));
        let item_bytes = u32::from_le_bytes(take(&mut bytes)?) as usize;
        let time_micros = u64::from_le_bytes(take(&mut bytes)?);
        let slot = u64::from_le_bytes(take(&mut bytes)?);
        let (key, item) = (bytes.split_off(..key_bytes)?, bytes.split_off(..item_bytes)?);
        Some(Change { key, item: Some(item).filter(|item| !item.is_empty()), time_micros, slot })
    }

    fn order(&self) -> (&'a [u8], u64) {
        (self.key, self.time_micros)
    }
}

type SharedFile = Rc<RefCell<Box<dyn Scratch>>>;

/// Sorted writes in a part of a file, which several readers may share.
#[derive(Clone)]
pub(super) struct Sorted {
    file: SharedFile,
    range: Range<u64>,
    level: u32,
}

impl Sorted {
    /// Appends to the file.
    fn write(
        file: SharedFile,
        level: u32,
        fill: impl FnOnce(&mut BufWriter<&mut Box<dyn Scratch>>) -> io::Result<()>,
    ) -> io::Result<Sorted> {
        let mut open = file.borrow_mut();
        let start = open.seek(SeekFrom::End(0))?;
        let mut writer = BufWriter::with_capacity(BUFFER_BYTES, &mut *open);
        fill(&mut writer)?;
        writer.flush()?;
        let range = start..writer.get_mut().stream_position()?;
        Ok(Sorted { file: Rc::clone(&file), range, level })
    }
}

pub(super) struct Sorter {
    runtime: Rc<dyn Runtime>,
    memory_bytes: usize,
    unsorted: Vec<u8>,
    /// Each write's hash prefix, which decides most comparisons, and its offset.
    offsets: Vec<(u64, usize)>,
    files: Vec<Sorted>,
}

impl Sorter {
    pub(super) fn new(runtime: Rc<dyn Runtime>, memory_bytes: usize) -> Sorter {
        let (unsorted, offsets, files) = Default::default();
        Sorter { runtime, memory_bytes, unsorted, offsets, files }
    }

    pub(super) fn push(&mut self, change: Change<'_>) -> io::Result<()> {
        let hash = forebay_core::key::hash_hint(change.key);
        self.buffer(hash, change);
        if self.unsorted.len() < self.memory_bytes {
            return Ok(());
        }
        self.spill(self.new_file()?)?;
        while let Some(first) = self.files.len().checked_sub(FILES_MAX)
            && self.files[first].level == self.files[self.files.len() - 1].level
        {
            let level = self.files[first].level + 1;
            let mut merger = Merger::new(&self.files.split_off(first))?;
            self.files.push(Sorted::write(self.new_file()?, level, |file| {
                while let Some(change) = merger.peek() {
                    change.encode(file)?;
                    merger.advance()?;
                }
                Ok(())
            })?);
        }
        Ok(())
    }

    fn buffer(&mut self, hash: u64, change: Change<'_>) {
        self.offsets.push((hash, self.unsorted.len()));
        change.encode(&mut self.unsorted).expect("memory takes any bytes");
    }

    fn new_file(&self) -> io::Result<SharedFile> {
        Ok(Rc::new(RefCell::new(self.runtime.scratch()?)))
    }

    /// After an error, the writes are still in memory.
    fn spill(&mut self, file: SharedFile) -> io::Result<()> {
        let at = |offset: usize| Change::decode(&self.unsorted[offset..]).expect("it was encoded");
        self.offsets.sort_unstable_by(|a, b| {
            a.0.cmp(&b.0).then_with(|| (at(a.1).order(), a.1).cmp(&(at(b.1).order(), b.1)))
        });
        self.files.push(Sorted::write(file, 0, |file| {
            self.offsets.iter().try_for_each(|&(_, offset)| at(offset).encode(file))
        })?);
        self.offsets.clear();
        self.unsorted.clear();
        Ok(())
    }

    /// The last writes stay in memory, so a small replay needs no temporary file.
    pub(super) fn finish(mut self) -> io::Result<Vec<Sorted>> {
        let memory = Cursor::new(Vec::with_capacity(self.unsorted.len()));
        self.spill(Rc::new(RefCell::new(Box::new(memory))))?;
        Ok(self.files)
    }
}

/// A file's next write. The greatest reader has the least write, as [`BinaryHeap`] needs.
struct Reader {
    /// Its range is what is still unread.
    sorted: Sorted,
    buffer: Vec<u8>,
    offset: usize,
}

impl Reader {
    fn current(&self) -> Change<'_> {
        Change::decode(&self.buffer[self.offset..]).expect("the buffer was filled")
    }

    /// Reads until the buffer has a complete write. False at the end of the file.
    fn fill(&mut self) -> io::Result<bool> {
        while Change::decode(&self.buffer[self.offset..]).is_none() {
            self.buffer.drain(..std::mem::take(&mut self.offset));
            let (mut file, kept) = (self.sorted.file.borrow_mut(), self.buffer.len());
            let unread = &mut self.sorted.range;
            let read = (unread.end - unread.start).min(BUFFER_BYTES as u64);
            file.seek(SeekFrom::Start(unread.start))?;
            self.buffer.reserve_exact(read as usize);
            if (&mut *file).take(read).read_to_end(&mut self.buffer)? as u64 != read {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            unread.start += read;
            if read == 0 {
                return if kept == 0 {
                    Ok(false)
                } else {
                    Err(io::ErrorKind::UnexpectedEof.into())
                };
            }
        }
        Ok(true)
    }
}

impl Ord for Reader {
    fn cmp(&self, other: &Reader) -> Ordering {
        other.current().order().cmp(&self.current().order())
    }
}

impl PartialOrd for Reader {
    fn partial_cmp(&self, other: &Reader) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Reader {
    fn eq(&self, other: &Reader) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Reader {}

/// A cursor over the writes of several files, in order.
pub(super) struct Merger(BinaryHeap<Reader>);

impl Merger {
    pub(super) fn new(files: &[Sorted]) -> io::Result<Merger> {
        let mut readers = BinaryHeap::new();
        for sorted in files.iter().cloned() {
            let mut reader = Reader { sorted, buffer: Vec::new(), offset: 0 };
            if reader.fill()? {
                readers.push(reader);
            }
        }
        Ok(Merger(readers))
    }

    pub(super) fn peek(&self) -> Option<Change<'_>> {
        self.0.peek().map(Reader::current)
    }

    pub(super) fn advance(&mut self) -> io::Result<()> {
        let Some(mut reader) = self.0.peek_mut() else { return Ok(()) };
        reader.offset += reader.current().encoded_bytes();
        let filled = reader.fill();
        if !matches!(filled, Ok(true)) {
            PeekMut::pop(reader);
        }
        filled.map(drop)
    }
}
