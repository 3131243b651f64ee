//! A shard's lifecycle phase.

/// A shard's lifecycle phase, in the usual order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum ShardPhase {
    /// The shard is opening its files and setting up its io_uring.
    Starting = 0,
    /// The shard is reading its superblock and replaying its WAL.
    Recovering = 1,
    /// The shard is serving requests.
    Serving = 2,
    /// The shard is finishing its writes before it exits.
    Stopping = 3,
    /// A write or flush of the WAL has failed. The shard serves nothing until it has recovered.
    Failed = 4,
}

impl ShardPhase {
    /// The phase's name, as `/status` and `/metrics` show it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            ShardPhase::Starting => "starting",
            ShardPhase::Recovering => "recovering",
            ShardPhase::Serving => "serving",
            ShardPhase::Stopping => "stopping",
            ShardPhase::Failed => "failed",
        }
    }

    pub(super) fn from_index(index: u64) -> ShardPhase {
        match index {
            0 => ShardPhase::Starting,
            1 => ShardPhase::Recovering,
            2 => ShardPhase::Serving,
            3 => ShardPhase::Stopping,
            _ => ShardPhase::Failed,
        }
    }
}
