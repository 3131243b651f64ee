//! The methods of a [`DataDirectory`] that concern [several drives](super::drives).

use std::path::{Path, PathBuf};

use forebay_core::ids::ShardId;

use super::drives::Drives;
use super::{
    DataDirectory, DirectoryError, Locked, Progress, Request, State, create_shard, read_node,
    remove_if_there, replace_file,
};
use crate::notice;

impl DataDirectory {
    /// Like [`DataDirectory::open_or_create`], with one directory for each drive.
    pub fn open_or_create_on(
        paths: &[PathBuf],
        request: &Request,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<DataDirectory, DirectoryError> {
        if !Drives::are_several(paths) {
            return Self::open_or_create_one(&paths[0], request, progress);
        }
        let mut drives = Drives::find(paths)?;
        drives.add_unused()?;
        let path = drives.newest.clone();
        if let Some(node) = read_node(&path)?.filter(|node| node.state == State::Ready) {
            return Self::open_ready(path, Locked::Drives(drives), &node, request, progress);
        }
        // The missing drive may know that the node has served.
        if let Some((_, path)) = drives.missing().pop() {
            return Err(DirectoryError::DriveMissing { path });
        }
        drives.change(|layout| layout.shards.clear())?;
        Self::create(path, Locked::Drives(drives), request, progress)
    }

    /// The shard count of the node that has these directories, from any that is readable. It takes no lock.
    #[must_use]
    pub fn shards_of_any(paths: &[PathBuf]) -> Option<u16> {
        Self::peek(paths).map(|(_, _, shards)| shards)
    }

    /// The readable directory with the newest files, the node's id, and its shard count. It takes no lock.
    #[must_use]
    pub fn peek(paths: &[PathBuf]) -> Option<(PathBuf, u128, u16)> {
        let generation = |path: &Path| Some(super::layout::Layout::read(path).ok()??.generation);
        let found = paths.iter().filter_map(|path| {
            let node = read_node(path).ok()?.filter(|node| node.state == State::Ready)?;
            let (id, geometry) = node.identity(path).ok()?;
            Some((path.clone(), id, geometry.shards))
        });
        found.max_by_key(|(path, _, shards)| (generation(path), *shards))
    }

    pub(super) fn drives(&self) -> Option<&Drives> {
        match &self.lock {
            Locked::One(_) => None,
            Locked::Drives(drives) => Some(drives),
        }
    }

    /// The directories of the drives that were found.
    pub(super) fn paths(&self) -> Vec<&PathBuf> {
        match self.drives() {
            Some(drives) => drives.found.iter().map(|drive| &drive.path).collect(),
            None => vec![&self.path],
        }
    }

    /// Whether the node continues without a failed drive. A standalone node has no other replicas, so it does not.
    #[must_use]
    pub fn survives_drive_failure(&self) -> bool {
        self.drives().is_some() && self.is_listed()
    }

    /// The data directory that has the shard's folder, or had it.
    #[must_use]
    pub fn drive_path(&self, shard: ShardId) -> PathBuf {
        self.drives().map_or_else(|| self.path.clone(), |drives| drives.path_of(shard.0))
    }

    /// The shard's latest incarnation, as the node's drives remember it; 0 if they do not.
    #[must_use]
    pub fn last_incarnation(&self, shard: ShardId) -> u64 {
        let entry =
            |drives: &Drives| Some(drives.layout().shards.get(usize::from(shard.0))?.incarnation);
        let known = self.drives().and_then(entry).filter(|incarnation| *incarnation > 0);
        known.unwrap_or_else(|| self.removed_incarnation(shard))
    }

    /// Stores the shard's incarnation on all drives, so that it keeps rising if the shard's own drive fails.
    pub fn note_incarnation(&self, shard: ShardId, incarnation: u64) -> Result<(), DirectoryError> {
        let Some(drives) = self.drives() else { return Ok(()) };
        drives.change_unless_full(|layout| {
            layout.shards[usize::from(shard.0)].incarnation = incarnation
        })
    }

    /// **Rule (forced recovery).** Stores that the shard's files must never be opened again, even if its drive returns.
    pub fn bar_shard(&self, shard: ShardId) -> Result<(), DirectoryError> {
        let Some(drives) = self.drives() else { return Ok(()) };
        drives.change(|layout| layout.shards[usize::from(shard.0)].is_barred = true)
    }

    /// See [`DataDirectory::bar_shard`].
    #[must_use]
    pub fn is_barred(&self, shard: ShardId) -> bool {
        self.drives().is_some_and(|it| it.is_barred(shard.0))
    }

    /// Replaces or removes `node.toml`, `cluster.json` or `definitions`, on every drive.
    pub fn set_file(&self, name: &'static str, bytes: Option<&[u8]>) -> Result<(), DirectoryError> {
        match (self.drives(), bytes) {
            (Some(drives), _) => drives.set_file(name, bytes),
            (None, Some(bytes)) => replace_file(&self.path, &format!("{name}.new"), name, bytes),
            (None, None) => remove_if_there(&self.path.join(name)),
        }
    }

    /// Fails if the shard's drive is missing or has failed. Another drive may have that path now.
    pub(super) fn check_drive(&self, shard: ShardId) -> Result<(), DirectoryError> {
        if self.is_barred(shard) {
            return Err(DirectoryError::DriveBarred { path: self.drive_path(shard) });
        }
        match self
            .drives()
            .is_some_and(|all| all.drive_of(shard.0).is_none_or(|it| it.has_failed()))
        {
            true => Err(DirectoryError::DriveMissing { path: self.drive_path(shard) }),
            false => Ok(()),
        }
    }

    /// Creates empty shards on the drives that an operator has marked as replacements.
    pub(super) fn replace_drives(
        &self,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<(), DirectoryError> {
        let Some(drives) = self.drives() else { return Ok(()) };
        drives.reassign_removed(self.geometry.shards);
        while let Some((drive, shards)) = drives.next_replacement(self.geometry.shards)? {
            let log_bytes = self.geometry.log_bytes();
            let (mut before_bytes, total_bytes) = (0, log_bytes * shards.len() as u64);
            drives.replace(drive, &shards, |shard, path| {
                notice::say(format_args!("shard {shard} starts empty in {}", drive.path.display()));
                create_shard(path, log_bytes, &mut |bytes| {
                    progress(Progress { done_bytes: before_bytes + bytes, total_bytes });
                })?;
                before_bytes += log_bytes;
                Ok::<(), DirectoryError>(())
            })?;
        }
        Ok(())
    }
}
