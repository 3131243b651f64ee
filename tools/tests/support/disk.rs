//! A small file system of one's own on a loop device.

use std::fs::File;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

use super::{skip, text};

/// mkfs.xfs makes no file system below 300 MB.
const XFS_BYTES_MIN: u64 = 320 << 20;

/// The file systems that the manual recommends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileSystem {
    Ext4,
    Xfs,
}

/// A small file system, unmounted at the end.
pub struct SmallDisk {
    mount: TempDir,
}

impl SmallDisk {
    /// Makes an ext4 image and mounts it; None with a word about what is missing.
    pub fn new(image: &Path, bytes: u64) -> Option<SmallDisk> {
        SmallDisk::of(FileSystem::Ext4, image, bytes)
    }

    /// The same with either file system. At most `bytes` are free on it.
    pub fn of(file_system: FileSystem, image: &Path, bytes: u64) -> Option<SmallDisk> {
        let least = if file_system == FileSystem::Xfs { XFS_BYTES_MIN } else { 0 };
        File::create(image).unwrap().set_len(bytes.max(least)).unwrap();
        let mount = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let run = |program: &str, args: &[&str]| match Command::new(program).args(args).output() {
            Ok(output) if output.status.success() => Ok(()),
            Ok(output) => Err(format!("{program}: {}", String::from_utf8_lossy(&output.stderr))),
            Err(error) => Err(format!("{program}: {error}")),
        };
        let (image, at) = (text(image), text(mount.path()));
        let made = match file_system {
            // No blocks kept for root: a full disk is to be full for everybody.
            FileSystem::Ext4 => run("mkfs.ext4", &["-q", "-F", "-m", "0", image]),
            FileSystem::Xfs => run("mkfs.xfs", &["-q", "-f", image]),
        };
        match made.and_then(|()| run("mount", &["-o", "loop", image, at])) {
            Ok(()) => {
                let disk = SmallDisk { mount };
                if let excess @ 1.. = disk.free_bytes().saturating_sub(bytes) {
                    let ballast = disk.path().join("ballast");
                    run("fallocate", &["-l", &excess.to_string(), text(&ballast)]).unwrap();
                }
                Some(disk)
            }
            Err(why) => {
                skip(format!("this test mounts a small file system: {}", why.trim()));
                None
            }
        }
    }

    pub fn path(&self) -> &Path {
        self.mount.path()
    }

    /// Lets nobody write until what is returned is dropped; None with a word about what is missing.
    pub fn freeze(&self) -> Option<Frozen<'_>> {
        let output = Command::new("fsfreeze").arg("--freeze").arg(self.path()).output();
        match output {
            Ok(output) if output.status.success() => Some(Frozen { disk: self }),
            other => {
                skip(format!("this test freezes a small file system: {other:?}"));
                None
            }
        }
    }

    /// Makes every access fail, as after the loss of the device. False with a word about what is missing.
    pub fn fail(&self) -> bool {
        let output =
            Command::new("xfs_io").args(["-x", "-c", "shutdown"]).arg(self.path()).output();
        let has_failed = output.as_ref().is_ok_and(|output| output.status.success());
        if !has_failed {
            skip(format!("this test shuts a small file system down: {output:?}"));
        }
        has_failed
    }

    /// Bytes that files can still take.
    pub fn free_bytes(&self) -> u64 {
        let output = Command::new("stat").args(["-f", "-c", "%a %S", text(self.path())]).output();
        let words = String::from_utf8(output.unwrap().stdout).unwrap();
        words.split_whitespace().map(|word| word.parse::<u64>().unwrap()).product()
    }
}

/// A file system that takes no writes. Whoever waits for one cannot even be killed.
pub struct Frozen<'a> {
    disk: &'a SmallDisk,
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        let _ = Command::new("fsfreeze").arg("--unfreeze").arg(self.disk.path()).output();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let at = self.mount.path();
        let unmounted = |args: &[&str]| {
            let mut command = Command::new("umount");
            command.args(args).arg(at).output().is_ok_and(|output| output.status.success())
        };
        // The kernel may hold on to a killed process's files for a moment.
        for _ in 0..100 {
            if unmounted(&[]) {
                return;
            }
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
        unmounted(&["--lazy"]);
    }
}
