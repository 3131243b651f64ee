//! A shard's open files: opening, detection of copies, and blocking I/O.
//!
//! Recovery uses the blocking calls, on the shard's thread and before its ring starts. So do the portable
//! driver's disk threads.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::UNIX_EPOCH;

use super::{
    DirectoryError, WRITES_ENDED, at, create_prewritten, direct, lock_within, preallocate,
    sync_directory, sys,
};
use crate::block::{DiskDone, DiskError, DiskOp, Durability, ShardFile};
use crate::marks::{self, FileId, FileIds};
use crate::store::BlockingDisk;
use crate::{notice, portable};

/// One shard's files, open and locked. Clones share the lock, which ends with the
/// last of them and the last operation on them.
#[derive(Debug)]
pub struct ShardFiles {
    /// The log.
    pub log: File,
    /// Trees and superblocks.
    pub pages: File,
    /// What is known of the log outside it; None where the file could not be made.
    pub marks: Option<File>,
}

impl ShardFiles {
    /// Opens and locks the files of the shard at this path, once the last operation of their previous owner has
    /// ended.
    ///
    /// # Errors
    /// A file is missing or in use; what to do.
    pub fn open(shard_path: &Path) -> Result<ShardFiles, DirectoryError> {
        let open = |name| {
            let path = shard_path.join(name);
            let file = direct(OpenOptions::new().read(true).write(true), &path)?;
            if !lock_within(&file, WRITES_ENDED).map_err(at(&path))? {
                return Err(DirectoryError::InUse { path: shard_path.to_owned(), holder: None });
            }
            if portable::uses_page_cache() {
                // Recovery must read what the device has. The cache may hold a killed process's unflushed writes,
                // and pages whose writeback failed, which no flush writes again.
                file.sync_data().map_err(at(&path))?;
                sys::drop_cached_pages(&file);
            }
            Ok(file)
        };
        let (log, pages) = (open("log")?, open("pages")?);
        let marks = match make_marks(shard_path) {
            Ok(()) => Some(open("marks")?),
            // They are not needed, and a full disk must not keep a shard from starting.
            Err(error) => {
                notice::say(format_args!(
                    "{error}; the shard starts without its marks file, and may not detect a loss of the \
                     WAL's end"
                ));
                None
            }
        };
        Ok(ShardFiles { log, pages, marks })
    }

    /// Blank files in memory, for a [driveless](crate::store::Store::is_driveless) shard.
    pub fn in_memory(log_bytes: u64) -> io::Result<ShardFiles> {
        Ok(ShardFiles {
            log: sys::memory_file(log_bytes)?,
            pages: sys::memory_file(super::PAGES_BYTES_INITIAL)?,
            marks: Some(sys::memory_file(marks::FILE_BYTES)?),
        })
    }

    fn all(&self) -> impl Iterator<Item = (ShardFile, &File)> {
        let marks = self.marks.as_ref().map(|marks| (ShardFile::Marks, marks));
        [(ShardFile::Log, &self.log), (ShardFile::Pages, &self.pages)].into_iter().chain(marks)
    }

    fn file(&self, file: ShardFile) -> io::Result<&File> {
        let missing = || io::Error::from_raw_os_error(libc::ENOENT);
        self.all().find(|(name, _)| *name == file).map(|(_, file)| file).ok_or_else(missing)
    }

    /// Clones for a ring.
    ///
    /// # Errors
    /// The system's own: there are too many open files.
    pub fn for_ring(&self) -> io::Result<Vec<(ShardFile, File)>> {
        self.all().map(|(name, file)| Ok((name, file.try_clone()?))).collect()
    }
}

/// Executes an operation on its file with blocking calls. Short and interrupted transfers continue.
pub fn execute(file: &File, op: &mut DiskOp) -> io::Result<()> {
    match op {
        DiskOp::Read { offset_bytes, buf, .. } => file.read_exact_at(buf, *offset_bytes),
        DiskOp::Write { offset_bytes, buf, bytes, durability, .. } => {
            file.write_all_at(&buf[..*bytes], *offset_bytes)?;
            match durability {
                Durability::Durable => file.sync_data(),
                Durability::Volatile => Ok(()),
            }
        }
        DiskOp::Flush { .. } => file.sync_data(),
        DiskOp::Punch { offset_bytes, bytes, .. } => {
            sys::punch(file, *offset_bytes..*offset_bytes + u64::from(*bytes))
        }
        DiskOp::Grow { offset_bytes, end_bytes, .. } => {
            preallocate(file, *offset_bytes..*end_bytes)
        }
    }
}

/// Makes a shard's marks file if it is missing, or was not made to its end.
fn make_marks(shard_path: &Path) -> Result<(), DirectoryError> {
    let path = shard_path.join("marks");
    if fs::metadata(&path).is_ok_and(|found| found.len() >= marks::FILE_BYTES) {
        return Ok(());
    }
    create_prewritten(&path, marks::FILE_BYTES, &mut |_| {})?;
    sync_directory(shard_path)
}

impl BlockingDisk for ShardFiles {
    fn carry_out(&mut self, mut op: DiskOp) -> DiskDone {
        let result = self.file(op.file()).and_then(|file| execute(file, &mut op));
        // A transfer that ends early carries no errno: the file is shorter than it must be.
        let failed =
            |error: io::Error| DiskError { errno: error.raw_os_error().unwrap_or(libc::EIO) };
        op.finish(result.map_err(failed))
    }

    fn file_ids(&self) -> FileIds {
        let mut ids = FileIds::default();
        for (id, (_, file)) in ids.0.iter_mut().zip(self.all()) {
            *id = file.metadata().map_or_else(
                |_| FileId::default(),
                |found| FileId {
                    inode: found.ino(),
                    born_at: found
                        .created()
                        .ok()
                        .and_then(|born| born.duration_since(UNIX_EPOCH).ok())
                        .map_or(0, |since| since.as_nanos() as u64),
                },
            );
        }
        ids
    }
}
