//! Tracks a shard's oldest unfinished disk operation. Other threads can read this information even while the shard's
//! thread is blocked.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use forebay_core::time::Nanos;
use forebay_storage::block::{DiskOp, ShardFile};

/// The mask for the low three bits of a disk operation's start time, as `DiskIo` stores it. These bits are replaced by
/// the operation's [`DiskTask`], so that one atomic load reads both the time and the task.
const TASK_MASK: u64 = 7;

/// The kind of a disk operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskTask {
    /// A write or flush of the WAL.
    WalWrite,
    /// A read of any file.
    Read,
    /// A write or flush of any file but the WAL.
    PageWrite,
    /// Growing a file, or returning its blocks to the file system.
    Allocation,
    /// The periodic check of the data directory.
    DirectoryCheck,
}

impl DiskTask {
    const ALL: [DiskTask; 5] = [
        DiskTask::WalWrite,
        DiskTask::Read,
        DiskTask::PageWrite,
        DiskTask::Allocation,
        DiskTask::DirectoryCheck,
    ];

    /// Classifies a shard's disk operation as a `DiskTask`.
    #[must_use]
    pub fn of(op: &DiskOp) -> DiskTask {
        match op {
            DiskOp::Read { .. } => DiskTask::Read,
            DiskOp::Grow { .. } | DiskOp::Punch { .. } => DiskTask::Allocation,
            _ if op.file() == ShardFile::Log => DiskTask::WalWrite,
            _ => DiskTask::PageWrite,
        }
    }

    /// Describes the kind of operation in words, such as "a write to the WAL", for use as the subject of a log message.
    #[must_use]
    pub fn words(self) -> &'static str {
        match self {
            DiskTask::WalWrite => "a write to the WAL",
            DiskTask::Read => "a read",
            DiskTask::PageWrite => "a write of pages or marks",
            DiskTask::Allocation => "an allocation of disk space",
            DiskTask::DirectoryCheck => "a check of the directory",
        }
    }
}

/// The oldest disk operation in flight on each of two threads: the shard's thread, and the thread that checks the
/// shard's data directory. Each thread writes its own field. A field is 0 while its thread has no operation in flight.
#[derive(Debug, Default)]
pub struct DiskIo {
    shard: AtomicU64,
    directory: AtomicU64,
}

fn encode(operation: Option<(Nanos, DiskTask)>) -> u64 {
    operation.map_or(0, |(since, task)| since.0 & !TASK_MASK | task as u64)
}

impl DiskIo {
    /// Publishes the start time and the kind of the shard's oldest disk operation in flight. None means that no
    /// operation is in flight.
    #[inline]
    pub fn set_oldest(&self, operation: Option<(Nanos, DiskTask)>) {
        self.shard.store(encode(operation), Relaxed);
    }

    /// Publishes when the running check of the shard's data directory began. None means that no check is running.
    pub fn set_checking(&self, since: Option<Nanos>) {
        self.directory.store(encode(since.map(|it| (it, DiskTask::DirectoryCheck))), Relaxed);
    }

    /// Returns the start time and the kind of the oldest disk operation in flight. None if no operation is in flight.
    #[must_use]
    pub fn oldest(&self) -> Option<(Nanos, DiskTask)> {
        let both = [&self.shard, &self.directory].map(|it| it.load(Relaxed));
        let oldest = both.into_iter().filter(|it| *it > 0).min()?;
        Some((Nanos(oldest & !TASK_MASK), DiskTask::ALL[(oldest & TASK_MASK) as usize]))
    }
}
