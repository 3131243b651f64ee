//! Describes a job to the scheduler, and its status to operators.

use std::net::SocketAddr;
use std::time::Duration;

use forebay_core::key::hash_hint;
use serde::{Deserialize, Serialize};

/// The limits of a node's jobs.
#[derive(Clone, Copy, Debug)]
pub struct SchedulerOptions {
    /// A shard's rate while it runs only backfills and copies, and none is behind.
    pub copy_bytes_per_second: u64,
    /// The same for sweeps.
    pub sweep_bytes_per_second: u64,
    /// The same for verifications.
    pub verify_bytes_per_second: u64,
    /// The jobs of one kind that run at once on [`Budget::Node`]. All kinds together get one more.
    pub node_steps_max: usize,
    /// The rate of a node's backups, restores, exports or imports, for each of its shards.
    pub transfer_bytes_per_second: u64,
    /// A larger restore is shared by all nodes.
    pub restore_range_bytes: u64,
}

impl Default for SchedulerOptions {
    fn default() -> SchedulerOptions {
        SchedulerOptions {
            copy_bytes_per_second: 32 << 20,
            sweep_bytes_per_second: 8 << 20,
            verify_bytes_per_second: 4 << 20,
            node_steps_max: 2,
            transfer_bytes_per_second: 64 << 20,
            restore_range_bytes: 16 << 20,
        }
    }
}

/// What a job does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum JobKind {
    /// Deletes expired items.
    Ttl,
    /// Deletes tombstones, or a stream's old records.
    Purge,
    /// Fills a new index.
    Backfill,
    /// Copies a table to another region, or to the archive.
    Copy,
    /// Deletes the items whose deletes a region has lost.
    Prune,
    /// Compares an index with its table.
    VerifyIndex,
    /// Compares a table with its replica in another region.
    VerifyRegion,
    /// Verifies a table's archive, and writes its snapshots.
    VerifyArchive,
    /// Completes a backup.
    Backup,
    /// Loads a table from the archive.
    Restore,
    /// Writes a table to a bucket.
    Export,
    /// Loads a table from a bucket.
    Import,
    /// Marks the tables of a backup plan, and waits for the archive to reach that time.
    Plan,
    /// Returns a table to an earlier state, or counts what that would change.
    Rollback,
}

impl JobKind {
    /// Its name in `forebay jobs` and in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            JobKind::Ttl => "ttl",
            JobKind::Purge => "purge",
            JobKind::Backfill => "backfill",
            JobKind::Copy => "copy",
            JobKind::Prune => "prune",
            JobKind::VerifyIndex => "verify-index",
            JobKind::VerifyRegion => "verify-region",
            JobKind::VerifyArchive => "verify-archive",
            JobKind::Backup => "backup",
            JobKind::Restore => "restore",
            JobKind::Export => "export",
            JobKind::Import => "import",
            JobKind::Plan => "plan",
            JobKind::Rollback => "rollback",
        }
    }

    /// Its rate on a shard's budget. Work that recurs is slower than work that a user waits for.
    pub(super) fn bytes_per_second(self, options: &SchedulerOptions) -> u64 {
        match self {
            JobKind::VerifyIndex | JobKind::VerifyRegion => options.verify_bytes_per_second,
            JobKind::Ttl | JobKind::Purge => options.sweep_bytes_per_second,
            _ => options.copy_bytes_per_second,
        }
    }
}

/// Where a job's turns and bytes come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Budget {
    /// All jobs that read from this shard share it. A step is a few slices.
    Shard(SocketAddr),
    /// The node's jobs of one kind share it. They read an object store, and a step may take hours.
    Node {
        /// While no job is behind; `u64::MAX` for no limit.
        bytes_per_second: u64,
    },
    /// The same for jobs that mostly wait, for the archive or for their tasks. They hold no replay's memory.
    Light {
        /// As above.
        bytes_per_second: u64,
        /// How many run at once.
        steps_max: usize,
    },
}

/// A job, as its service describes it.
#[derive(Clone, Debug)]
pub struct JobSpec {
    /// What it does.
    pub kind: JobKind,
    /// Its table's name. Tables get equal shares of a budget.
    pub table: String,
    /// The index, region or backup, if any.
    pub target: String,
    /// Where its turns come from.
    pub budget: Budget,
    /// The first and the last hash of its keys.
    pub hashes: (u64, u64),
    /// Its rate rises while it is too slow to finish so long after its start.
    pub deadline: Option<Duration>,
}

impl JobSpec {
    /// A job for all keys, without a target or a deadline.
    #[must_use]
    pub fn new(kind: JobKind, table: &str, budget: Budget) -> JobSpec {
        let (table, target) = (table.to_owned(), String::new());
        JobSpec { kind, table, target, budget, hashes: (0, u64::MAX), deadline: None }
    }
}

/// The [hashes](JobSpec::hashes) of a key range.
#[must_use]
pub fn hashes(first: &[u8], end: Option<&[u8]>) -> (u64, u64) {
    (hash_hint(first), end.map_or(u64::MAX, hash_hint))
}

/// The jobs of one kind, table and target.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobStatus {
    /// See [`JobKind::name`].
    pub kind: String,
    /// The table's name.
    pub table: String,
    /// The index, region or backup, if any.
    pub target: String,
    /// Unfinished key ranges.
    pub ranges: u64,
    /// The share of the table that is left, from 0 to 1.
    pub share_left: f64,
    /// What those ranges have read or written.
    pub bytes: u64,
    /// Their average rate.
    pub bytes_per_second: u64,
    /// Of the slowest range that has made progress.
    pub seconds_left: Option<u64>,
    /// A range's rate was raised.
    pub is_behind: bool,
    /// The longest time for which a range has tried without progress.
    pub stalled_seconds: u64,
    /// Why a range's last step failed.
    pub error: Option<String>,
}

impl JobStatus {
    /// Sums up the statuses of ranges, or of nodes.
    #[must_use]
    pub fn combine(mut all: Vec<JobStatus>) -> Vec<JobStatus> {
        all.sort_by(|a, b| a.key().cmp(&b.key()));
        all.dedup_by(|next, sum| {
            let is_same = next.key() == sum.key();
            if is_same {
                sum.ranges += next.ranges;
                sum.share_left = (sum.share_left + next.share_left).min(1.0);
                sum.bytes += next.bytes;
                sum.bytes_per_second += next.bytes_per_second;
                sum.seconds_left = sum.seconds_left.max(next.seconds_left);
                sum.is_behind |= next.is_behind;
                sum.stalled_seconds = sum.stalled_seconds.max(next.stalled_seconds);
                sum.error = sum.error.take().or(next.error.take());
            }
            is_same
        });
        all
    }

    fn key(&self) -> [&str; 3] {
        [&self.table, &self.kind, &self.target]
    }
}
