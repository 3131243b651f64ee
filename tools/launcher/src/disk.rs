//! Small file systems on loop devices, which fill up, freeze or fail. Mounting them needs root.
//!
//! A process that writes to a frozen file system cannot be killed. So drop the [`DiskFault`] before the process.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{FallocateFlags, fallocate, statvfs};

use crate::process::registry;
use crate::{poll, run_tool, skip};

/// mkfs.xfs makes no file system below 300 MB.
const XFS_BYTES_MIN: u64 = 320 << 20;
/// How long the kernel may hold on to a killed process's files.
const UNMOUNT_MAX: Duration = Duration::from_secs(2);

/// A mount that is removed on drop, or by [`crate::process::end_all`].
#[derive(Debug)]
pub struct Mount(PathBuf);

impl Mount {
    /// Owns what `mount` mounts on the existing path `at`.
    pub fn new<E>(at: PathBuf, mount: impl FnOnce(&Path) -> Result<(), E>) -> Result<Mount, E> {
        let mut registry = registry();
        mount(&at)?;
        registry.mounts.push(at.clone());
        Ok(Mount(at))
    }

    /// The mount point.
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        unmount(&self.0);
        registry().mounts.retain(|at| *at != self.0);
    }
}

/// The file systems that the manual recommends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileSystem {
    Ext4,
    Xfs,
}

/// A file system that is mounted beside its image. Dropping it unmounts it, and leaves the image.
#[derive(Debug)]
pub struct SmallDisk(Mount);

impl SmallDisk {
    /// Creates and mounts the image. At most `bytes` are free on it.
    pub fn create(file_system: FileSystem, image: &Path, bytes: u64) -> Result<SmallDisk, String> {
        let (at, failed) = (image.with_extension("mount"), of_file(image));
        let least = if file_system == FileSystem::Xfs { XFS_BYTES_MIN } else { 0 };
        File::create(image).and_then(|file| file.set_len(bytes.max(least))).map_err(&failed)?;
        fs::create_dir_all(&at).map_err(&failed)?;
        match file_system {
            // No blocks are reserved for root, so that a full disk is full for every user.
            FileSystem::Ext4 => run("mkfs.ext4", &["-q", "-F", "-m", "0"], &[image])?,
            FileSystem::Xfs => run("mkfs.xfs", &["-q", "-f"], &[image])?,
        }
        let disk = SmallDisk(Mount::new(at, |at| run("mount", &["-o", "loop"], &[image, at]))?);
        if let excess @ 1.. = disk.free_bytes().saturating_sub(bytes) {
            run("fallocate", &["-l", &excess.to_string()], &[&disk.path().join("ballast")])?;
        }
        Ok(disk)
    }

    /// For tests: [`SmallDisk::create`], or None after a skip.
    pub fn of(file_system: FileSystem, image: &Path, bytes: u64) -> Option<SmallDisk> {
        or_skip(SmallDisk::create(file_system, image, bytes))
    }

    /// The same with ext4.
    pub fn new(image: &Path, bytes: u64) -> Option<SmallDisk> {
        SmallDisk::of(FileSystem::Ext4, image, bytes)
    }

    /// The mount point.
    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// The bytes that files can still take.
    pub fn free_bytes(&self) -> u64 {
        let status = statvfs(self.path()).expect("it is mounted");
        status.f_bavail * status.f_frsize
    }

    /// Takes all free space.
    pub fn fill(&self) -> Result<DiskFault, String> {
        let filler = self.path().join("filler");
        let file = File::create(&filler).map_err(of_file(&filler))?;
        let (fault, mut taken) = (DiskFault::Full(filler.clone()), 0);
        // From 1 GiB at a time down to one block.
        for bytes in (12..=30).rev().map(|shift| 1 << shift) {
            while fallocate(&file, FallocateFlags::empty(), taken, bytes).is_ok() {
                taken += bytes;
            }
        }
        file.sync_all().map_err(of_file(&filler))?;
        Ok(fault)
    }

    /// Blocks all writes.
    pub fn try_freeze(&self) -> Result<DiskFault, String> {
        let device = |path: &Path| fs::metadata(path).map(|data| data.dev()).ok();
        let own = device(self.path());
        // Without the mount, this would freeze the machine's own file system.
        assert!(own.is_some() && own != self.path().parent().and_then(device), "it is mounted");
        // An interrupt waits for this lock, so that it thaws after the freeze.
        let _registry = registry();
        run("fsfreeze", &["--freeze"], &[self.path()])?;
        Ok(DiskFault::Frozen(self.path().to_owned()))
    }

    /// For tests: [`SmallDisk::try_freeze`], or None after a skip.
    pub fn freeze(&self) -> Option<DiskFault> {
        or_skip(self.try_freeze())
    }

    /// For tests: makes every access fail, as after the loss of the device. False after a skip.
    pub fn fail(&self) -> bool {
        or_skip(run("xfs_io", &["-x", "-c", "shutdown"], &[self.path()])).is_some()
    }
}

/// A fault of a disk, which lasts until it is dropped.
#[derive(Debug)]
pub enum DiskFault {
    /// This file takes all free space.
    Full(PathBuf),
    /// The file system at this mount point blocks all writes.
    Frozen(PathBuf),
}

impl Drop for DiskFault {
    fn drop(&mut self) {
        match self {
            DiskFault::Full(filler) => {
                // Unlinking frees nothing while a forked child has the file open, or before the journal commits.
                let _ = File::create(&*filler).and_then(|emptied| emptied.sync_all());
                let _ = fs::remove_file(filler);
            }
            DiskFault::Frozen(at) => thaw(at),
        }
    }
}

/// Has no effect on a file system that is not frozen.
pub(crate) fn thaw(at: &Path) {
    let _ = run("fsfreeze", &["--unfreeze"], &[at]);
}

pub(crate) fn unmount(at: &Path) {
    if poll(UNMOUNT_MAX, Duration::from_millis(20), || run("umount", &[], &[at]).ok()).is_none() {
        let _ = run("umount", &["--lazy"], &[at]);
    }
}

fn run(program: &str, words: &[&str], paths: &[&Path]) -> Result<(), String> {
    run_tool(program, words.iter().map(OsStr::new).chain(paths.iter().map(|it| it.as_os_str())))
}

fn of_file(path: &Path) -> impl Fn(std::io::Error) -> String {
    move |error| format!("{}: {error}", path.display())
}

fn or_skip<T>(result: Result<T, String>) -> Option<T> {
    result.map_err(|error| skip(format!("this test needs a small file system: {error}"))).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_disk_is_full_or_hangs_and_leaves_nothing_mounted() {
        let dir = tempfile::tempdir_in(".").unwrap();
        let Some(disk) = SmallDisk::new(&dir.path().join("image"), 32 << 20) else { return };
        let file = disk.path().join("file");
        let fault = disk.fill().unwrap();
        assert!(fs::write(&file, [1; 8192]).is_err());
        let inherited = File::open(disk.path().join("filler")).unwrap();
        drop(fault);
        fs::write(&file, [1; 8192]).unwrap();
        drop(inherited);
        let fault = disk.freeze().unwrap();
        let writing = std::thread::spawn(move || fs::write(file, [2; 8192]));
        std::thread::sleep(Duration::from_millis(50));
        assert!(!writing.is_finished());
        drop(fault);
        writing.join().unwrap().unwrap();
        let at = disk.path().to_owned();
        drop(disk);
        assert_eq!(fs::read_dir(at).unwrap().count(), 0);
    }
}
