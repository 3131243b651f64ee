//! Temporary directories, and the cleanup when this process is interrupted.
//!
//! | exit | cleanup |
//! |---|---|
//! | normal, error or panic | `Drop` of [`forebay_launcher::Process`] and [`OwnedDir`] |
//! | SIGINT, SIGTERM | the thread of [`end_all_on_interrupt`]; during a run, the first signal only ends the run, with a report |
//! | SIGKILL | the kernel kills the children (PR_SET_PDEATHSIG); directories, mounts and cgroups remain |

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::error::BenchError;
use crate::interrupt;
use crate::sys;

/// The directories that an interrupt removes.
fn dirs() -> MutexGuard<'static, Vec<PathBuf>> {
    static DIRS: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());
    DIRS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Exit code after SIGINT or SIGTERM, as shells count it.
const INTERRUPTED: i32 = 130;

/// SIGINT and SIGTERM end the children, remove the directories, and end this process; but a run that
/// knows how to end early is told so first. To be called before any other thread starts.
pub(crate) fn end_all_on_interrupt() -> Result<(), BenchError> {
    let end = || {
        if interrupt::run_ends_early() {
            return;
        }
        // Locked until the exit, so that no other thread creates a directory.
        let dirs = dirs();
        let had_children = forebay_launcher::process::end_all();
        super::cgroup::remove_all();
        dirs.iter().for_each(|dir| drop(std::fs::remove_dir_all(dir)));
        let stopped = if had_children { "; stopped the stores that it had started" } else { "" };
        eprintln!("forebay-bench: interrupted{stopped}");
        std::process::exit(INTERRUPTED);
    };
    sys::on_interrupt(end).map_err(|source| BenchError::Io { what: "watching signals", source })
}

/// A fresh directory that goes with its owner.
#[derive(Debug)]
pub(crate) struct OwnedDir {
    path: PathBuf,
}

impl OwnedDir {
    /// Makes one below `parent`, which is created if need be.
    pub(crate) fn create(parent: &Path, name: &str) -> Result<OwnedDir, BenchError> {
        static MADE: AtomicU32 = AtomicU32::new(0);
        let number = MADE.fetch_add(1, Relaxed);
        let path = parent.join(format!(".forebay-bench-{}-{number}-{name}", std::process::id()));
        let mut dirs = dirs();
        std::fs::create_dir_all(&path)
            .map_err(|source| BenchError::File { path: path.clone(), source })?;
        dirs.push(path.clone());
        Ok(OwnedDir { path })
    }

    /// Where it is.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// It stays from here on.
    pub(crate) fn keep(&self) {
        self.disown();
    }

    /// Whether it was still this process's to remove.
    fn disown(&self) -> bool {
        let mut dirs = dirs();
        let place = dirs.iter().position(|dir| *dir == self.path);
        place.map(|place| dirs.remove(place)).is_some()
    }
}

impl Drop for OwnedDir {
    fn drop(&mut self) {
        if self.disown() {
            let _ = std::fs::remove_dir_all(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_removed_on_drop_unless_it_is_kept() {
        let parent = tempfile::tempdir().unwrap();
        for is_kept in [false, true] {
            let dir = OwnedDir::create(parent.path(), "x").unwrap();
            let path = dir.path().to_owned();
            if is_kept {
                dir.keep();
            }
            drop(dir);
            assert!(path.is_dir() == is_kept && !dirs().contains(&path));
        }
    }
}
