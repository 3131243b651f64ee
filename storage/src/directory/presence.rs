//! Checks that a running node's open files are still at their paths.
//!
//! A deleted file stays usable while it is open, so a node could acknowledge writes that its next restart
//! loses. After a move or a replacement, the next start would find other data at the path, or none. The check
//! takes a few system calls and may block on the file system, so it does not run on a shard.

use std::fs::{self, Metadata, OpenOptions};
use std::io::ErrorKind;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use forebay_core::ids::ShardId;

use super::{DataDirectory, DirectoryError, LOCK, Locked, at, direct, layout, sys};
use crate::block::BlockBuf;

/// A file's device and number there.
type Identity = (u64, u64);

/// The files of a directory as they were when it was opened.
#[derive(Clone, Debug)]
pub struct Presence {
    /// The directory.
    pub path: PathBuf,
    /// The shards that it holds.
    pub shards: Vec<ShardId>,
    files: Vec<(PathBuf, Identity)>,
}

fn identity(metadata: &Metadata) -> Identity {
    (metadata.dev(), metadata.ino())
}

impl DataDirectory {
    /// A number that changes when the node's files are copied, but not when its directories are renamed, reordered or
    /// added to; 0 if they are unreadable.
    #[must_use]
    pub fn directory_id(&self) -> u64 {
        // No other file is certain to stay. Its inode number may change with a mount, so its time of birth comes first.
        let of = |path: &PathBuf| {
            let lock = fs::metadata(path.join(LOCK)).ok()?;
            let born = lock.created().ok().and_then(|it| it.duration_since(UNIX_EPOCH).ok());
            Some(born.filter(|it| !it.is_zero()).map_or(lock.ino(), |it| it.as_nanos() as u64))
        };
        self.paths().into_iter().filter_map(of).min().unwrap_or(0)
    }

    /// Records the lock and the shards' files of each drive. Call it when they have just been opened.
    #[must_use]
    pub fn presences(&self) -> Vec<Presence> {
        let of = |path: &PathBuf| {
            let is_here = |shard: &ShardId| {
                self.check_drive(*shard).is_ok() && self.drive_path(*shard) == *path
            };
            let shards: Vec<ShardId> = self.shards().filter(is_here).collect();
            let files = shards
                .iter()
                .flat_map(|shard| ["log", "pages"].map(|name| self.shard_path(*shard).join(name)));
            let files = std::iter::once(path.join(LOCK)).chain(files);
            let files = files
                .filter_map(|file| fs::metadata(&file).ok().map(|it| (file, identity(&it))))
                .collect();
            Presence { path: path.clone(), shards, files }
        };
        self.paths().into_iter().map(of).collect()
    }

    /// Reads a block from the device, so that a drive whose shards are idle is not missed when it fails.
    fn probe(path: &Path) -> Result<(), DirectoryError> {
        let path = path.join(layout::FILE);
        let read = direct(OpenOptions::new().read(true), &path)
            .and_then(|file| file.read_at(&mut BlockBuf::zeroed(1), 0).map_err(at(&path)));
        // A lack of memory or descriptors is not the drive's fault.
        let of_device = [libc::EIO, libc::ENXIO, libc::ENODEV, libc::EUCLEAN].map(Some);
        match &read {
            Err(DirectoryError::Io { source, .. })
                if of_device.contains(&source.raw_os_error()) =>
            {
                read.map(drop)
            }
            _ => Ok(()),
        }
    }

    /// Stops using a drive after [`DataDirectory::look_for`] has failed. Returns whether the node can continue.
    pub fn give_up(&self, presence: &Presence) -> bool {
        let Some(drives) = self.drives().filter(|_| self.survives_drive_failure()) else {
            return false;
        };
        drives.found.iter().filter(|it| it.path == presence.path).for_each(|it| it.fail());
        drives.found.iter().any(|it| !it.has_failed())
    }

    /// Looks whether all files are still there.
    ///
    /// # Errors
    /// [`DirectoryError::Gone`]: from then on nothing may be acknowledged that rests on this directory. What
    /// cannot be looked at for another reason is taken to be there, unless the node can do without the drive.
    pub fn look_for(&self, presence: &Presence) -> Result<(), DirectoryError> {
        let is_gone = |(path, before): &&(PathBuf, Identity)| match fs::metadata(path) {
            Ok(metadata) => identity(&metadata) != *before,
            Err(error) => matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory),
        };
        match presence.files.iter().find(is_gone) {
            None if self.survives_drive_failure() => Self::probe(&presence.path),
            None => Ok(()),
            Some((file, _)) => Err(DirectoryError::Gone {
                path: presence.path.clone(),
                file: file.clone(),
                now_at: self.now_at(),
            }),
        }
    }

    /// Bytes that can still be written on the shard's drive; None if the file system does not say.
    #[must_use]
    pub fn available_bytes(&self, shard: ShardId) -> Option<u64> {
        sys::available_bytes(&self.shard_path(shard)).ok()
    }

    /// The size of the shard's file system.
    #[must_use]
    pub fn drive_bytes(&self, shard: ShardId) -> Option<u64> {
        sys::size_bytes(&self.shard_path(shard)).ok()
    }

    /// Where the directory is now, if it was moved.
    fn now_at(&self) -> Option<PathBuf> {
        let Locked::One(lock) = &self.lock else { return None };
        let is_linked = lock.metadata().is_ok_and(|metadata| metadata.nlink() > 0);
        let link = format!("/proc/self/fd/{}", lock.as_raw_fd());
        let lock = fs::read_link(link).ok().filter(|_| is_linked)?;
        lock.parent().map(Path::to_owned).filter(|now| *now != self.path)
    }
}
