//! The check of a list of data directories: each must exist, on a drive of its own, with the shards that it had.

use std::collections::HashMap;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use forebay_core::plural::counted;
use forebay_storage::directory::{DataDirectory, DirectoryError, drive_of_shard};

use super::{Found, bad, good, improve};

/// `shards` is the count for a new node.
pub(super) fn look(dirs: &[PathBuf], shards: u16) -> Found {
    let existing = DataDirectory::shards_of_any(dirs);
    let is_missing =
        |shard: &u16| dirs.iter().all(|dir| !dir.join(format!("shard-{shard}")).exists());
    let last_drive = |shard| dirs.iter().find_map(|dir| drive_of_shard(dir, shard));
    if let Some(path) = (0..existing.unwrap_or(0)).filter(is_missing).find_map(last_drive) {
        return bad(DirectoryError::DriveMissing { path });
    }
    if let Some(path) = dirs.iter().find(|dir| !dir.is_dir()) {
        return bad(DirectoryError::NoDirectory { path: path.clone() });
    }
    let mut devices = HashMap::new();
    for dir in dirs {
        if let Some(other) = dir.metadata().ok().and_then(|it| devices.insert(it.dev(), dir)) {
            let (one, other) = (other.display(), dir.display());
            return improve(format!(
                "{one} and {other} are on one file system: check that all drives are mounted"
            ));
        }
    }
    let (shards, drives) = (shards.max(existing.unwrap_or(0)), dirs.len());
    match usize::from(shards) < drives {
        true => improve(format!(
            "{} cannot use all {drives} drives: raise `shards`",
            counted(shards, "shard")
        )),
        false => good(format!("{shards} shards on {drives} drives")),
    }
}
