//! Writes a job's files without bursts of writeback.
//!
//! The kernel collects a file's dirty pages, and then sends them to the device together. If a node's WAL is on that
//! device, each of its writes waits for all of them.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};

/// A [`SlicedFile`] has at most so many dirty bytes.
pub(crate) const SLICE_BYTES: usize = 256 << 10;

/// A file whose writes wait for the device after each slice.
#[derive(Debug)]
pub struct SlicedFile {
    file: File,
    dirty_bytes: usize,
}

impl From<File> for SlicedFile {
    fn from(file: File) -> SlicedFile {
        SlicedFile { file, dirty_bytes: 0 }
    }
}

impl SlicedFile {
    /// Makes the file durable, and closes it.
    pub(crate) fn finish(self) -> io::Result<()> {
        self.file.sync_all()
    }
}

impl Write for SlicedFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.dirty_bytes == SLICE_BYTES {
            self.file.sync_data()?;
            self.dirty_bytes = 0;
        }
        let written = self.file.write(&bytes[..bytes.len().min(SLICE_BYTES - self.dirty_bytes)])?;
        self.dirty_bytes += written;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Read for SlicedFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.file.read(buffer)
    }
}

impl Seek for SlicedFile {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.file.seek(position)
    }
}
