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

use forebay_server::exit::{Exit, Failure};

const PREFIX: &str = "forebay-ephemeral-";

/// Removes the directory when dropped.
pub(super) struct Ephemeral {
    path: PathBuf,
    lock: File,
    remover: Option<Child>,
}

impl Ephemeral {
    pub(super) fn create() -> Result<Ephemeral, Failure> {
        // `temp_dir` would take an empty variable for the working directory.
        let parent = std::env::var_os("TMPDIR").filter(|given| !given.is_empty());
        let parent = PathBuf::from(parent.unwrap_or_else(|| "/tmp".into()));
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
        File::create(marker(&ephemeral.path))?;
        fs::create_dir(ephemeral.data())?;
        Ok(ephemeral)
    }

    pub(super) fn data(&self) -> PathBuf {
        self.path.join("data")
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

/// `dev` creates this file after it has taken the lock, so an unlocked directory that has it is abandoned. The file
/// has the directory's random name, which protects a copy that the user saved under a similar name.
fn marker(directory: &Path) -> PathBuf {
    directory.join(directory.file_name().unwrap_or_default())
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
            && marker(&entry.path()).is_file()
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
        let abandon = || {
            let mut ephemeral = Ephemeral::create_in(parent.path()).unwrap();
            ephemeral.remover.as_mut().unwrap().kill().unwrap();
            ephemeral.lock.unlock().unwrap();
            std::mem::take(&mut ephemeral.path)
        };
        let [saved, own, link] =
            ["saved", "own", "link"].map(|name| parent.path().join(format!("{PREFIX}{name}")));
        fs::rename(abandon(), &saved).unwrap();
        fs::create_dir_all(own.join("data")).unwrap();
        std::os::unix::fs::symlink(&own, &link).unwrap();
        File::create(marker(&link)).unwrap();
        let abandoned = abandon();
        assert!(abandoned.exists());
        drop(Ephemeral::create_in(parent.path()).unwrap());
        assert!(!abandoned.exists());
        for kept in [&running.path, &saved, &own, &link] {
            assert!(kept.join("data").exists(), "{}", kept.display());
        }
    }
}
