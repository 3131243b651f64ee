//! Small loop-mounted file systems, to simulate full or hung disks.
//!
//! ```text
//!   DIR/disk.image ── loop device ──► DIR/disk       an ext4 of its own, which nothing else uses
//! ```
//!
//! Mounting needs root and loop devices. A process that writes to a frozen file system cannot be
//! killed, so the disk is thawed before its node is stopped: by [`DiskFault`] on drop, and by
//! `process` on an interrupt.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use super::process::with_mounts;
use crate::error::BenchError;
use crate::sys;

/// The kernel may hold on to a killed process's files for a moment: so often is tried again.
const UNMOUNTS_MAX: u32 = 100;
const UNMOUNT_AGAIN: Duration = Duration::from_millis(20);
/// What is taken of a disk's room at a time, from the largest piece down to a block.
const PIECES: std::ops::RangeInclusive<u32> = 12..=30;

/// A mount that is removed when it is dropped, or on an interrupt.
#[derive(Debug)]
pub(super) struct Mount {
    at: PathBuf,
}

impl Mount {
    /// Takes charge of what `mount` mounts on the new empty file `at`.
    pub(super) fn on_file(
        at: PathBuf,
        mount: impl FnOnce(&Path) -> Result<(), BenchError>,
    ) -> Result<Mount, BenchError> {
        File::create(&at).map_err(|source| BenchError::File { path: at.clone(), source })?;
        Mount::new(at, mount)
    }

    fn new(
        at: PathBuf,
        mount: impl FnOnce(&Path) -> Result<(), BenchError>,
    ) -> Result<Mount, BenchError> {
        with_mounts(|mounts| {
            mount(&at)?;
            mounts.push(at.clone());
            Ok(Mount { at })
        })
    }

    pub(super) fn path(&self) -> &Path {
        &self.at
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        unmount(&self.at);
        with_mounts(|mounts| mounts.retain(|at| *at != self.at));
    }
}

/// A file system that is unmounted when it is dropped; its image stays.
#[derive(Debug)]
pub(crate) struct SmallDisk {
    mount: Mount,
}

impl SmallDisk {
    /// Makes one of so many bytes in `dir`.
    pub(super) fn make(dir: &Path, bytes: u64) -> Result<SmallDisk, BenchError> {
        let (image, at) = (dir.join("disk.image"), dir.join("disk"));
        let failed = |source| BenchError::File { path: image.clone(), source };
        File::create(&image).and_then(|file| file.set_len(bytes)).map_err(failed)?;
        fs::create_dir(&at).map_err(failed)?;
        // No blocks kept for root: a full disk is to be full for everybody.
        run("mkfs.ext4", &["-q", "-F", "-m", "0"], &[&image])?;
        Ok(SmallDisk { mount: Mount::new(at, |at| run("mount", &["-o", "loop"], &[&image, at]))? })
    }

    /// Where it is mounted.
    pub(super) fn path(&self) -> &Path {
        self.mount.path()
    }

    /// Takes all room that is left.
    pub(crate) fn fill(&self) -> Result<DiskFault, BenchError> {
        let filler = self.path().join("filler");
        let failed = |source| BenchError::File { path: filler.clone(), source };
        let file = File::create(&filler).map_err(failed)?;
        let ill = DiskFault::Full { filler: filler.clone() };
        let mut taken = 0;
        for bytes in PIECES.rev().map(|shift| 1 << shift) {
            while sys::allocate(&file, taken, bytes).is_ok() {
                taken += bytes;
            }
        }
        file.sync_all().map_err(failed)?;
        Ok(ill)
    }

    /// Lets nobody write.
    pub(crate) fn freeze(&self) -> Result<DiskFault, BenchError> {
        let device = |path: &Path| fs::metadata(path).map(|data| data.dev()).ok();
        let own = device(self.path());
        // What is frozen is a whole file system: never the one that all else is on.
        assert!(own.is_some() && own != self.path().parent().and_then(device), "it is mounted");
        // An interrupt waits until it can be undone.
        with_mounts(|_| run("fsfreeze", &["--freeze"], &[self.path()]))?;
        Ok(DiskFault::Frozen { at: self.path().to_owned() })
    }
}

/// What ails a disk, until it is dropped.
#[derive(Debug)]
pub(crate) enum DiskFault {
    Full { filler: PathBuf },
    Frozen { at: PathBuf },
}

impl Drop for DiskFault {
    fn drop(&mut self) {
        match self {
            DiskFault::Full { filler } => {
                // Unlinking frees nothing while a forked child has the file open, or before the journal commits.
                let _ = File::create(&*filler).and_then(|emptied| emptied.sync_all());
                let _ = fs::remove_file(filler);
            }
            DiskFault::Frozen { at } => thaw(at),
        }
    }
}

/// Lets a frozen file system go on; nothing happens to another.
pub(super) fn thaw(at: &Path) {
    let _ = run("fsfreeze", &["--unfreeze"], &[at]);
}

/// Nobody may be using it any more.
pub(super) fn unmount(at: &Path) {
    for _ in 0..UNMOUNTS_MAX {
        if run("umount", &[], &[at]).is_ok() {
            return;
        }
        std::thread::sleep(UNMOUNT_AGAIN);
    }
    let _ = run("umount", &["--lazy"], &[at]);
}

fn run(program: &str, words: &[&str], paths: &[&Path]) -> Result<(), BenchError> {
    let words = words.iter().map(OsStr::new).chain(paths.iter().map(|path| path.as_os_str()));
    try_run(program, words).map_err(|words| BenchError::NoSmallDisk { words })
}

/// Runs a system command. The error has the command's name and its message.
pub(super) fn try_run(
    program: &str,
    words: impl IntoIterator<Item = impl AsRef<OsStr>>,
) -> Result<(), String> {
    let mut command = Command::new(program);
    // Ctrl-C must not end it halfway.
    sys::prepare_child(command.args(words).stdin(Stdio::null()), None);
    let said = match command.output() {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => error.to_string(),
    };
    Err(format!("{program}: {said}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_disk_is_full_or_hangs_and_leaves_nothing_mounted() {
        let dir = tempfile::tempdir_in(".").unwrap();
        let disk = match SmallDisk::make(dir.path(), 32 << 20) {
            Ok(disk) => disk,
            Err(error) => return forebay_launcher::skip(error),
        };
        let file = disk.path().join("file");
        let ill = disk.fill().unwrap();
        assert!(fs::write(&file, [1; 8192]).is_err());
        let inherited = File::open(disk.path().join("filler")).unwrap();
        drop(ill);
        fs::write(&file, [1; 8192]).unwrap();
        drop(inherited);
        let ill = disk.freeze().unwrap();
        let writing = std::thread::spawn(move || fs::write(file, [2; 8192]));
        std::thread::sleep(Duration::from_millis(50));
        assert!(!writing.is_finished());
        drop(ill);
        writing.join().unwrap().unwrap();
        let at = disk.path().to_owned();
        drop(disk);
        assert_eq!(fs::read_dir(at).unwrap().count(), 0);
    }
}
