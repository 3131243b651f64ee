//! The temporary data directory of `dev --ephemeral`.
//!
//! | how `dev` ends | what removes the directory |
//! |---|---|
//! | a stop signal, or an error | `dev`, before it exits |
//! | SIGKILL, a second stop signal, or a crash | a child shell, which waits for the end of a pipe from `dev` |
//! | together with that shell, or on a system without one | the user's next `dev --ephemeral` |

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crate::common::exit::{Exit, Failure};

const PREFIX: &str = "forebay-ephemeral-";
/// It is created after the lock is taken, so an unlocked directory that has it is abandoned.
const DATA: &str = "data";

/// Removes the directory when dropped.
pub(super) struct Ephemeral {
    path: PathBuf,
    lock: File,
    remover: Option<Child>,
}

impl Ephemeral {
    pub(super) fn create() -> Result<Ephemeral, Failure> {
        let parent = std::env::temp_dir();
        Ephemeral::create_in(&parent).map_err(|error| {
            let message = format!(
                "--ephemeral: cannot create a directory in {}: {error}; set TMPDIR to another place",
                parent.display()
            );
            Failure::new(Exit::Other, message)
        })
    }

    fn create_in(parent: &Path) -> io::Result<Ephemeral> {
        let private = Permissions::from_mode(0o700);
        let directory =
            tempfile::Builder::new().prefix(PREFIX).permissions(private).tempdir_in(parent)?;
        let lock = File::open(directory.path())?;
        lock.lock()?;
        let remover = spawn_remover(directory.path()).ok();
        let ephemeral = Ephemeral { path: directory.keep(), lock, remover };
        remove_abandoned(parent, ephemeral.lock.metadata()?.uid());
        fs::create_dir(ephemeral.data())?;
        Ok(ephemeral)
    }

    pub(super) fn data(&self) -> PathBuf {
        self.path.join(DATA)
    }
}

impl Drop for Ephemeral {
    fn drop(&mut self) {
        let removed = fs::remove_dir_all(&self.path);
        // Waiting closes the pipe.
        let _ = self.remover.as_mut().map(Child::wait);
        if let (Err(error), true) = (removed, self.path.exists()) {
            tracing::warn!("cannot remove {}: {error}", self.path.display());
        }
    }
}

fn spawn_remover(path: &Path) -> io::Result<Child> {
    Command::new("/bin/sh")
        .args(["-c", r#"read -r line; command -p rm -rf -- "$1""#, "sh"])
        .arg(path)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        // Terminals and test runners signal the whole group of `dev`.
        .process_group(0)
        .spawn()
}

fn remove_abandoned(parent: &Path, user: u32) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with(PREFIX)
            && entry.metadata().is_ok_and(|found| found.is_dir() && found.uid() == user)
            && entry.path().join(DATA).exists()
            && File::open(entry.path()).is_ok_and(|directory| directory.try_lock().is_ok())
        {
            // Another process may be removing it too.
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_abandoned_directories_are_removed() {
        let parent = tempfile::tempdir().unwrap();
        let running = Ephemeral::create_in(parent.path()).unwrap();
        let [abandoned, starting, link] = ["abandoned", "starting", "link"]
            .map(|name| parent.path().join(format!("{PREFIX}{name}")));
        let other = parent.path().join("other");
        for path in [&abandoned.join(DATA), &starting, &other.join(DATA)] {
            fs::create_dir_all(path).unwrap();
        }
        std::os::unix::fs::symlink(&other, &link).unwrap();
        drop(Ephemeral::create_in(parent.path()).unwrap());
        assert!(!abandoned.exists());
        assert!(running.data().exists() && starting.exists() && link.join(DATA).exists());
    }
}
