//! The statistics of a store and of its groups, for metrics and status.

use forebay_core::digest::Digest;
use forebay_core::ids::{GroupId, Lsn, Slot};
use forebay_core::time::Nanos;

use super::Store;
use crate::cache::CacheStats;
use crate::log::LogStats;

/// One shard's storage in numbers.
#[derive(Clone, Copy, Debug, Default)]
pub struct StoreStats {
    pub log: LogStats,
    pub log_batches_in_flight: u64,
    pub durable_lsn: Lsn,
    pub next_lsn: Lsn,
    pub trim_lsn: Lsn,
    pub log_free_bytes: u64,
    pub log_capacity_bytes: u64,
    pub cache: CacheStats,
    pub cache_capacity_bytes: u64,
    pub overlay_active_bytes: u64,
    pub overlay_frozen_bytes: u64,
    pub overlay_capacity_bytes: u64,
    pub checkpoint_number: u64,
    pub checkpoint_finished_at: Nanos,
    pub checkpoint_nanos: u64,
    pub checkpoint_written_bytes: u64,
    pub page_bytes: u64,
    pub pages_file_bytes: u64,
    pub pages_free_blocks: u64,
    /// Bytes of the pages file that the file system has back.
    pub pages_returned_bytes: u64,
    pub pages_moved_bytes: u64,
    pub pages_dropped_bytes: u64,
    pub pages_live_blocks: u64,
    pub page_read_errors: u64,
    pub log_read_errors: u64,
    pub log_copied_records: u64,
    pub log_compaction_read_bytes: u64,
    pub log_compaction_written_bytes: u64,
    pub log_history_bytes: u64,
    pub snapshots_installed: u64,
    pub snapshots_given_up: u64,
    pub snapshot_served_bytes: u64,
    pub rebuilds_different: u64,
    pub snapshot_arrived_bytes: u64,
    pub damaged_pages: u64,
    pub repaired_pages: u64,
    pub members_damaged: u64,
    pub members_different: u64,
    pub members_lost: u64,
    pub log_damaged_ranges: u64,
}

/// One group in numbers.
#[derive(Clone, Copy, Debug)]
pub struct GroupStats {
    /// The group.
    pub id: GroupId,
    /// Items in its tree.
    pub items: u64,
    /// Bytes of their keys and items.
    pub bytes: u64,
    /// Ballot of its leader.
    pub ballot: u64,
    /// Newest chosen slot.
    pub chosen_slot: Slot,
    /// Newest applied slot.
    pub applied_slot: Slot,
    /// The newest durable checkpoint holds everything up to here.
    pub checkpoint_slot: Slot,
    /// The content digest there; None while the next checkpoint is under way.
    pub checkpoint_digest: Option<Digest>,
}

impl Store {
    /// The shard's statistics.
    #[must_use]
    pub fn stats(&self) -> StoreStats {
        let mut stats = StoreStats {
            // Includes the cache's tables, as its usage does.
            cache_capacity_bytes: self.config.cache_bytes as u64,
            ..StoreStats::default()
        };
        self.groups.add_stats(&mut stats);
        self.wal.add_stats(&mut stats);
        self.memtable.add_stats(&mut stats);
        self.pages.add_stats(&mut stats);
        self.checkpointer.add_stats(&mut stats);
        self.compactor.add_stats(&mut stats);
        self.sender.add_stats(&mut stats);
        self.receiver.add_stats(&mut stats);
        self.repair.add_stats(&mut stats);
        stats.pages_moved_bytes = self.holes.mover.moved_blocks * stats.page_bytes;
        stats
    }
}
