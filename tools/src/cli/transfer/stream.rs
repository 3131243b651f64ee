//! The bytes that `export` writes to one file or to standard output: buffered, optionally gzipped, and resumable.
//!
//! Each buffer is compressed on its own and ends at a byte boundary, as with `pigz --independent`. A resumed export can
//! therefore continue the same gzip member, and a truncated file never looks complete.

use std::fs::{File, TryLockError};
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _, Write as _};
use std::path::{Path, PathBuf};

use crc32fast::Hasher;
use flate2::{Compress, Compression, FlushCompress};
use forebay_server::exit::{Exit, Failure, of_file};
use serde::{Deserialize, Serialize};

use crate::cli::progress::Progress;

const BUFFER_BYTES: usize = 512 << 10;
/// Deflate, without a name or a time, at the fastest level, from an unknown system.
const GZIP_HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 4, 0xff];
/// Standard output gets the last bytes of an item only with the next item, or at the end. The output of a failed export
/// is thus invalid JSON, and the next command of a pipe cannot take it for the complete table.
const HELD_BACK_BYTES: usize = "}\n".len();

/// The length and the CRC-32 of some bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Summed {
    bytes: u64,
    crc: u32,
}

impl Summed {
    fn add(&mut self, bytes: &[u8]) {
        let mut hasher = Hasher::new_with_initial(self.crc);
        hasher.update(bytes);
        *self = Summed { bytes: self.bytes + bytes.len() as u64, crc: hasher.finalize() };
    }
}

/// How much of a file is written. The default is its start.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Position {
    file: Summed,
    /// What a gzip file has before compression.
    uncompressed: Summed,
}

pub(super) struct Stream {
    /// For error messages.
    path: PathBuf,
    /// None is standard output.
    file: Option<File>,
    gzip: Option<Compress>,
    buffer: Vec<u8>,
    position: Position,
    unsynced_bytes: u64,
}

impl Stream {
    fn new(path: PathBuf, file: Option<File>) -> Stream {
        let (buffer, position) = (Vec::new(), Position::default());
        Stream { path, file, gzip: None, buffer, position, unsynced_bytes: 0 }
    }

    pub(super) fn stdout() -> Stream {
        Stream::new("-".into(), None)
    }

    /// A file in `$TMPDIR` that has no name, so no other user can open it and a kill leaves nothing.
    pub(super) fn temporary() -> Result<Stream, Failure> {
        let directory = std::env::temp_dir();
        let file = tempfile::tempfile().map_err(of_file(&directory))?;
        Ok(Stream::new(directory, Some(file)))
    }

    /// Creates or opens the file, checks its bytes before the position, and discards the others.
    pub(super) fn open(path: &Path, is_gzip: bool, position: Position) -> Result<Stream, Failure> {
        let file = File::options().read(true).append(true).create(true).open(path);
        let file = file.map_err(of_file(path))?;
        // Other errors mean that the file system has no locks.
        if let Err(TryLockError::WouldBlock) = file.try_lock() {
            let message = format!("another export is writing {}", path.display());
            return Err(Failure::new(Exit::Other, message));
        }
        if sum(&file, position.file.bytes).map_err(of_file(path))? != position.file {
            return Err(corrupt(path));
        }
        file.set_len(position.file.bytes).map_err(of_file(path))?;
        let gzip = is_gzip.then(|| Compress::new(Compression::fast(), false));
        Ok(Stream { gzip, position, ..Stream::new(path.to_owned(), Some(file)) })
    }

    /// Adds what `write` appends to the buffer.
    pub(super) fn add(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> Result<(), Failure> {
        let before = self.buffer.len();
        write(&mut self.buffer);
        self.unsynced_bytes += (self.buffer.len() - before) as u64;
        if self.buffer.len() >= BUFFER_BYTES { self.flush(false) } else { Ok(()) }
    }

    /// The bytes that were added since the last [`Stream::sync`].
    pub(super) fn unsynced_bytes(&self) -> u64 {
        self.unsynced_bytes
    }

    /// Makes the added bytes durable, and returns the position after them.
    pub(super) fn sync(&mut self) -> Result<Position, Failure> {
        self.flush(false)?;
        self.sync_file().map(|()| self.position)
    }

    /// Writes the last bytes, durably.
    pub(super) fn finish(&mut self) -> Result<(), Failure> {
        self.flush(true)?;
        self.sync_file()
    }

    /// Reads an uncompressed file from its start.
    pub(super) fn read_back<T>(
        &mut self,
        read: impl FnOnce(&mut BufReader<&File>, &Path) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        self.flush(false)?;
        let mut file = self.file.as_ref().expect("standard output is not read back");
        file.rewind().map_err(of_file(&self.path))?;
        read(&mut BufReader::with_capacity(BUFFER_BYTES, file), &self.path)
    }

    fn sync_file(&mut self) -> Result<(), Failure> {
        self.unsynced_bytes = 0;
        self.file.as_ref().map_or(Ok(()), File::sync_all).map_err(of_file(&self.path))
    }

    fn flush(&mut self, is_last: bool) -> Result<(), Failure> {
        let Some(file) = &mut self.file else {
            let end = self.buffer.len().saturating_sub(if is_last { 0 } else { HELD_BACK_BYTES });
            print(&self.buffer[..end]).map_err(of_file(&self.path))?;
            self.buffer.drain(..end);
            return Ok(());
        };
        let compressed = self
            .gzip
            .as_mut()
            .map(|gzip| compress(gzip, &self.buffer, &mut self.position.uncompressed, is_last));
        if compressed.is_some() && self.position.file.bytes == 0 {
            file.write_all(&GZIP_HEADER).map_err(of_file(&self.path))?;
            self.position.file.add(&GZIP_HEADER);
        }
        let bytes = compressed.as_ref().unwrap_or(&self.buffer);
        file.write_all(bytes).map_err(of_file(&self.path))?;
        self.position.file.add(bytes);
        self.buffer.clear();
        Ok(())
    }
}

pub(super) fn corrupt(path: &Path) -> Failure {
    let message = format!("{} is truncated or corrupt: remove it to start over", path.display());
    Failure::new(Exit::Damage, message)
}

/// A reader that left early (`| head`) ends the command without an error. Its temporary files have no names.
fn print(bytes: &[u8]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => std::process::exit(0),
        written => written,
    }
}

/// Deflate blocks that refer to no earlier text. The last ones are followed by gzip's trailer.
fn compress(gzip: &mut Compress, text: &[u8], total: &mut Summed, is_last: bool) -> Vec<u8> {
    // Deflate adds at most an eighth, so one call compresses all of the text.
    let mut out = Vec::with_capacity(text.len() + text.len() / 4 + 1024);
    let flush = if is_last { FlushCompress::Finish } else { FlushCompress::Sync };
    gzip.reset();
    gzip.compress_vec(text, &mut out, flush).expect("any bytes can be compressed");
    assert!(gzip.total_in() == text.len() as u64 && out.len() < out.capacity());
    total.add(text);
    if is_last {
        out.extend([total.crc, total.bytes as u32].map(u32::to_le_bytes).as_flattened());
    }
    out
}

/// Sums the file's first bytes, or all of a shorter file.
fn sum(file: &File, bytes: u64) -> io::Result<Summed> {
    let mut reader = BufReader::with_capacity(BUFFER_BYTES, file.take(bytes));
    let (mut summed, mut progress) = (Summed::default(), Progress::new("checking", bytes));
    while let read @ [_, ..] = reader.fill_buf()? {
        let length = read.len();
        summed.add(read);
        reader.consume(length);
        progress.update(summed.bytes, 0);
    }
    Ok(summed)
}
