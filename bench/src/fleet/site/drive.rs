//! A [`CachedDisk`] as a file, served through FUSE.
//!
//! ```text
//!   node ─► ext4 ─► loop device ─► DIR/drive (FUSE) ─► CachedDisk ─► DIR/disk.image
//! ```
//!
//! The loop device turns each flush of ext4 into an fsync of the file. This process must never mount or open the
//! file itself: when it is killed, it would wait for its own FUSE thread.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, UNIX_EPOCH};

use fuser::{
    FileAttr, FileHandle, FileType, Filesystem, FopenFlags, INodeNo, LockOwner, OpenFlags,
    ReplyAttr, ReplyData, ReplyEmpty, ReplyOpen, ReplyWrite, Request, Session, WriteFlags,
};

use super::cache::CachedDisk;
use super::{Mount, mount_on_file, system};
use crate::error::BenchError;

const IMAGE: &str = "disk.image";
/// The image is sparse.
const DISK_BYTES: u64 = 16 << 30;
/// How long the kernel may take to unmount the file system of a process that has ended.
const RELEASE_MAX: Duration = Duration::from_secs(60);

#[derive(Debug)]
struct Shared {
    disk: Mutex<CachedDisk>,
    /// Flushes wait while this is locked.
    flush_gate: Mutex<()>,
    opens: AtomicU32,
    is_hung: AtomicBool,
}

impl Shared {
    fn flush_gate(&self) -> MutexGuard<'_, ()> {
        self.flush_gate.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn disk(&self) -> MutexGuard<'_, CachedDisk> {
        self.disk.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The disk for a request of the node, once the drive no longer hangs.
    fn serving(&self) -> MutexGuard<'_, CachedDisk> {
        while self.is_hung.load(SeqCst) {
            std::thread::sleep(Duration::from_millis(50));
        }
        self.disk()
    }
}

/// A mounted file whose unflushed writes can be discarded.
#[derive(Debug)]
pub(super) struct Drive {
    shared: Arc<Shared>,
    mount: Mount,
}

impl Drive {
    /// Creates a drive with an empty ext4 in `dir`.
    pub(super) fn create(dir: &Path) -> Result<Drive, BenchError> {
        let image = format(&dir.join(IMAGE))?;
        let shared = Arc::new(Shared {
            disk: CachedDisk::new(image).into(),
            flush_gate: Mutex::default(),
            opens: 0.into(),
            is_hung: false.into(),
        });
        let mount = mount_on_file(dir.join("drive"), |at| {
            let session = Session::new(Served(Arc::clone(&shared)), at, &fuser::Config::default())
                .map_err(|error| BenchError::NoSite { words: format!("FUSE: {error}") })?;
            std::thread::spawn(|| session.run());
            Ok(())
        })?;
        Ok(Drive { shared, mount })
    }

    /// Replaces its contents with an empty ext4. Its node must have ended.
    pub(super) fn erase(&self) -> Result<(), BenchError> {
        self.wait_until_released()?;
        let path = self.path().with_file_name(IMAGE);
        std::fs::remove_file(&path)
            .map_err(|source| BenchError::File { path: path.clone(), source })?;
        self.disk().replace_image(format(&path)?);
        Ok(())
    }

    /// The file to mount.
    pub(super) fn path(&self) -> &Path {
        self.mount.path()
    }

    /// Lets no request complete, or lets them all.
    pub(super) fn set_hung(&self, is_hung: bool) {
        self.shared.is_hung.store(is_hung, SeqCst);
    }

    /// Lets no flush complete until the guard is dropped.
    pub(super) fn stall_flushes(&self) -> MutexGuard<'_, ()> {
        self.shared.flush_gate()
    }

    pub(super) fn disk(&self) -> MutexGuard<'_, CachedDisk> {
        self.shared.disk()
    }

    /// Waits until no loop device uses the drive. That can outlast the node, whose io_uring closes its files later.
    pub(super) fn wait_until_released(&self) -> Result<(), BenchError> {
        let deadline = Instant::now() + RELEASE_MAX;
        while self.shared.opens.load(SeqCst) > 0 {
            if Instant::now() > deadline {
                let (path, source) = (self.path().to_owned(), io::ErrorKind::ResourceBusy.into());
                return Err(BenchError::File { path, source });
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        Ok(())
    }
}

/// Creates an image with an empty ext4.
fn format(path: &Path) -> Result<File, BenchError> {
    let image = File::create_new(path)
        .and_then(|image| image.set_len(DISK_BYTES).map(|()| image))
        .map_err(|source| BenchError::File { path: path.to_owned(), source })?;
    // The image is all zeros, so the journal needs no initialization.
    let options = "-q -F -b 4096 -N 4096 -J size=32 -E lazy_itable_init=0,lazy_journal_init=1";
    system("mkfs.ext4", options.split(' ').chain([&*path.to_string_lossy()]))?;
    Ok(image)
}

impl Drop for Drive {
    /// Leaves a complete image, for diagnosis.
    fn drop(&mut self) {
        let _ = self.wait_until_released();
        let _ = self.disk().flush();
    }
}

/// A file system whose root is the one file.
struct Served(Arc<Shared>);

impl Filesystem for Served {
    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let attributes = FileAttr {
            ino,
            size: DISK_BYTES,
            blocks: DISK_BYTES / 512,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: FileType::RegularFile,
            perm: 0o600,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        };
        reply.attr(&Duration::from_secs(3600), &attributes);
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        self.0.opens.fetch_add(1, SeqCst);
        // The page cache would remember what the disk has lost.
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn release(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        self.0.opens.fetch_sub(1, SeqCst);
        reply.ok();
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        bytes: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        match self.0.serving().read(offset, bytes as usize) {
            Ok(data) => reply.data(&data),
            Err(error) => reply.error(error.into()),
        }
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        match self.0.serving().write(offset, data) {
            Ok(()) => reply.written(data.len() as u32),
            Err(error) => reply.error(error.into()),
        }
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        let _gate = self.0.flush_gate();
        match self.0.serving().flush() {
            Ok(()) => reply.ok(),
            Err(error) => reply.error(error.into()),
        }
    }
}
