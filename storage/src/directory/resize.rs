//! Changes the number of a directory's shards.
//!
//! `node.toml` is the point of no return: new shards exist before it counts them. A lower count deletes nothing, so
//! it can be taken back until the cluster has recorded it.
//!
//! A deleted shard leaves `shard-N.removed`, with its last incarnation in decimal digits. Peers reject a shard of
//! that number unless it continues from there.

use std::fs;
use std::path::PathBuf;

use forebay_core::ids::ShardId;
use forebay_core::liveness::SHARDS_PER_NODE;

use super::{
    DataDirectory, DirectoryError, Progress, create_shard, read_if_there, remove_if_there,
    replace_file, sync_directory,
};
use crate::marks;

/// In the order of deletion. A shard without pages counts as deleted, and the marks have the incarnation.
const SHARD_FILES: [&str; 3] = ["pages", "log", "marks"];

fn removed(shard: ShardId) -> String {
    format!("shard-{shard}.removed")
}

impl DataDirectory {
    /// Sets the number of shards. The first `listed` ones, which the cluster knows, keep their files, if they have
    /// any. The others begin empty. The caller must have checked that shards which go are drained.
    ///
    /// # Errors
    /// The count is unchanged.
    pub fn resize(
        mut self,
        (count, listed): (u16, u16),
        progress: &mut dyn FnMut(Progress),
    ) -> Result<DataDirectory, DirectoryError> {
        self.drives().map_or(Ok(()), |drives| drives.assign(self.geometry.shards..count))?;
        let added = (self.geometry.shards..count).map(ShardId);
        let new = Vec::from_iter(added.filter(|it| it.0 >= listed || self.is_deleted(*it)));
        let log_bytes = self.geometry.log_bytes();
        let total_bytes = log_bytes * new.len() as u64;
        let created = (0u64..).zip(&new).try_for_each(|(index, &shard)| {
            self.delete_shard(shard)?;
            create_shard(&self.shard_path(shard), log_bytes, &mut |bytes| {
                progress(Progress { done_bytes: index * log_bytes + bytes, total_bytes });
            })?;
            sync_directory(&self.drive_path(shard))
        });
        // Give the space back, because a full disk is the likely cause.
        created.inspect_err(|_| new.iter().for_each(|shard| _ = self.delete_shard(*shard)))?;
        self.geometry.shards = count;
        let (version, cluster) = *self.mark();
        self.write_ready(version, cluster)?;
        Ok(self)
    }

    /// Deletes the files of shards beyond the count. Call it only when the cluster has recorded that count.
    ///
    /// # Errors
    /// Some files remain.
    pub fn delete_surplus_shards(&self) -> Result<(), DirectoryError> {
        let surplus = (self.geometry.shards..SHARDS_PER_NODE as u16).map(ShardId);
        surplus.filter(|it| self.check_drive(*it).is_ok()).try_for_each(|it| self.delete_shard(it))
    }

    fn is_deleted(&self, shard: ShardId) -> bool {
        let pages = self.check_drive(shard).map(|()| self.shard_path(shard).join("pages"));
        pages.is_ok_and(|path| matches!(path.try_exists(), Ok(false)))
    }

    fn delete_shard(&self, shard: ShardId) -> Result<(), DirectoryError> {
        self.check_drive(shard)?;
        let path = self.shard_path(shard);
        if !path.exists() {
            return Ok(());
        }
        if let Some(bytes) = read_if_there(&path.join("marks"))?
            && let Some((first, second)) = bytes.split_at_checked(marks::SLOT_BYTES)
            && let Some(marks) = marks::choose([first, second], shard, self.log_id())
        {
            let (name, text) = (removed(shard), marks.last_life().incarnation.to_string());
            replace_file(&self.drive_path(shard), &format!("{name}.new"), &name, text.as_bytes())?;
        }
        SHARD_FILES.iter().try_for_each(|name| remove_if_there(&path.join(name)))?;
        // It may be a mount point.
        let _ = fs::remove_dir(&path);
        Ok(())
    }

    /// The last incarnation of a deleted shard of this number; 0 if there was none.
    pub(super) fn removed_incarnation(&self, shard: ShardId) -> u64 {
        let read = |path: &PathBuf| {
            fs::read_to_string(path.join(removed(shard))).ok()?.parse::<u64>().ok()
        };
        self.paths().into_iter().filter_map(read).max().unwrap_or(0)
    }
}
