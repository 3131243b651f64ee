//! The status of a replica's snapshot transfer and of its last comparison, as operators see them.

use std::fmt;

use forebay_core::plural::counted;
use forebay_core::size::{ByteSize, duration};
use serde::{Deserialize, Serialize};

/// The progress of a snapshot transfer that a member is receiving, or waiting for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyStatus {
    /// The member's group.
    pub group: u64,
    /// `copying`, `verifying`, or `waiting` (for a source, or for other transfers on the shard).
    pub stage: String,
    /// The bytes of keys and items that the transfer has completed. The count includes data that was not sent because
    /// the member already had an equal copy.
    pub bytes: u64,
    /// Bytes of keys and items in the source's replica.
    pub bytes_total: u64,
    /// The bytes that the member has received over the network, including those received before the transfer restarted.
    pub bytes_received: u64,
    /// The rate at which `bytes` has grown in the last seconds.
    pub bytes_per_second: u64,
    /// The estimated remaining time, at the rate `bytes_per_second`. None while that rate is 0, or while the total size
    /// is unknown.
    pub seconds_left: Option<u64>,
    /// Whether clients' writes wait for the transfer, because the storage device cannot handle the writes and the
    /// transfer together.
    pub slows_writes: bool,
    /// How often the transfer restarted from the first key.
    pub restarts: u64,
    /// Why the transfer last restarted, or changed its source.
    pub interruption: Option<String>,
}

impl CopyStatus {
    /// Whether a replica has responded as the source of the snapshot, so that the transfer is under way.
    #[must_use]
    pub fn has_begun(&self) -> bool {
        self.stage == "verifying" || (self.stage == "copying" && self.bytes_total > 0)
    }
}

impl fmt::Display for CopyStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.stage)?;
        if self.bytes_total > 0 {
            write!(f, ", {} of {}", ByteSize(self.bytes), ByteSize(self.bytes_total))?;
        }
        if let Some(seconds) = self.seconds_left {
            let rate = ByteSize(self.bytes_per_second);
            write!(f, ", {rate} a second, about {} left", duration(seconds as f64))?;
        }
        if self.slows_writes {
            f.write_str("; writes are slowed until it ends, because the device cannot do both")?;
        }
        match (&self.interruption, self.restarts) {
            (None, _) => Ok(()),
            (Some(reason), 0) => write!(f, "; last interruption: {reason}"),
            (Some(reason), restarts) => {
                write!(f, "; {}, last interruption: {reason}", counted(restarts, "restart"))
            }
        }
    }
}

/// The result of the last comparison of a group's replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComparisonStatus {
    /// How long ago the comparison ended.
    pub seconds_ago: u64,
    /// The log slot at which the replicas were compared. Each replica's contents were taken after applying this slot.
    pub slot: u64,
    /// The number of storage replicas that took part.
    pub members: u64,
    /// The result as one word. `same` means that the replicas are equal. `replaced` means that some replicas are wrong,
    /// and that their data is replaced by a snapshot. `undecided` means that the replicas differ, and that it is
    /// unknown which are wrong.
    pub result: String,
}

impl fmt::Display for ComparisonStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ComparisonStatus { seconds_ago, members, result, .. } = self;
        match &result[..] {
            "same" => write!(f, "{members} same")?,
            "undecided" => f.write_str("DIFFERENT")?,
            result => f.write_str(result)?,
        }
        write!(f, ", {seconds_ago} s ago")
    }
}
