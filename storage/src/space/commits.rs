//! The space that each lock reserves for its commit (**Rule (commit space)**).
//!
//! A lock's row holds the new item, and its deletion pays for the item's write. But the commit also copies the item
//! into the change queue and into the feed, so each lock reserves its size twice more. A large one also keeps a
//! contiguous run, which a commit takes when it finds no other.

use std::collections::BTreeMap;

use forebay_core::changes::rows::{self, RowKey};
use forebay_core::ids::GroupId;
use forebay_core::planted::{self, Bug};
use xxhash_rust::xxh3::xxh3_64;

use super::SpaceMap;
use crate::block::BLOCK_BYTES;

/// What a record and its key add to a lock's row, at most.
const RECORD_OVERHEAD_BYTES: usize = 128;

struct Reservation {
    group: GroupId,
    bytes: u64,
    /// Of the locked key. It is unknown after a restart, because large rows are not read.
    key_hash: Option<u64>,
    /// The last comparison did not find its row, which may have been in flight.
    is_doubtful: bool,
}

/// The space that is reserved for the commits of locks.
#[derive(Default)]
pub(super) struct CommitSpace {
    locks: BTreeMap<RowKey, Reservation>,
    bytes: u64,
    /// The first block and the length. They are busy, and do not count as free.
    runs: BTreeMap<RowKey, (u64, u16)>,
}

impl SpaceMap {
    /// The free blocks that only commits may use.
    #[must_use]
    pub fn commit_blocks(&self) -> u64 {
        self.commits.bytes.div_ceil(BLOCK_BYTES as u64)
    }

    /// Whether the group may have a lock on the key. Only the lock's commit writes such a key.
    #[must_use]
    pub fn may_be_locked(&self, group: GroupId, key: &[u8]) -> bool {
        let ((first, end), hash) = (rows::lock_bounds(group), xxh3_64(key));
        self.commits.locks.range(first..end).any(|(_, it)| it.key_hash.is_none_or(|it| it == hash))
    }

    /// Reserves space for a lock whose row has `row_bytes`. Repeating it changes nothing.
    ///
    /// # Errors
    /// The length of the run that is missing. The blocks are reserved nevertheless.
    pub fn reserve_commit(
        &mut self,
        group: GroupId,
        key: RowKey,
        locked_key: Option<&[u8]>,
        row_bytes: usize,
    ) -> Result<(), u16> {
        if planted::has(Bug::PrepareWithoutSpace) {
            return Ok(());
        }
        // A record of a third of a block can take all of it.
        let record_bytes = row_bytes + RECORD_OVERHEAD_BYTES;
        let bytes = 2 * (3 * record_bytes).min(record_bytes + BLOCK_BYTES) as u64;
        let key_hash = locked_key.map(xxh3_64).or_else(|| self.commits.locks.get(&key)?.key_hash);
        let earlier = self
            .commits
            .locks
            .insert(key, Reservation { group, bytes, key_hash, is_doubtful: false });
        self.commits.bytes = self.commits.bytes + bytes - earlier.as_ref().map_or(0, |it| it.bytes);
        if earlier.is_none() && record_bytes > BLOCK_BYTES {
            let blocks = 2 * record_bytes.div_ceil(BLOCK_BYTES) as u16;
            let first = self.take(blocks).ok_or(blocks)?;
            self.commits.runs.insert(key, (first, blocks));
        }
        Ok(())
    }

    /// Ends the lock's reservation, if it has one.
    pub fn release_commit(&mut self, key: &RowKey) {
        self.commits.bytes -= self.commits.locks.remove(key).map_or(0, |it| it.bytes);
        if let Some((first, blocks)) = self.commits.runs.remove(key) {
            self.clear_busy(first, blocks);
        }
    }

    /// Frees a reserved run of at least so many blocks. False if there is none.
    pub(super) fn free_commit_run(&mut self, blocks_min: u64) -> bool {
        let fitting = self.commits.runs.iter().find(|(_, run)| u64::from(run.1) >= blocks_min);
        let Some((&key, &(first, blocks))) = fitting else { return false };
        self.commits.runs.remove(&key);
        self.clear_busy(first, blocks);
        true
    }

    /// The groups that have reservations.
    #[must_use]
    pub fn locking_groups(&self) -> Vec<GroupId> {
        let mut groups = Vec::from_iter(self.commits.locks.values().map(|it| it.group));
        groups.dedup();
        groups
    }

    /// Reserves space for the group's `stored` locks, and ends the reservations that lack a row for the second time.
    pub fn follow_locks(&mut self, group: GroupId, stored: &BTreeMap<RowKey, usize>) {
        let ((first, end), mut gone) = (rows::lock_bounds(group), Vec::new());
        for (key, reservation) in self.commits.locks.range_mut(first..end) {
            if !stored.contains_key(key) && std::mem::replace(&mut reservation.is_doubtful, true) {
                gone.push(*key);
            }
        }
        gone.iter().for_each(|key| self.release_commit(key));
        for (key, bytes) in stored {
            // The lock exists, with a run or without.
            let _ = self.reserve_commit(group, *key, None, *bytes);
        }
    }
}
