//! The messages about [quotas](Quota): an operator's commands, and the exchange between shards and the system group's
//! leader.
//!
//! ```text
//!   leader ── CapacityNotice: the table is under quota 6 ─────────────────────► each shard with a replica
//!          ◄─ UsageReport: the bytes of the partitions that it leads ─────────  once a second
//!          ── QuotaStates: the limits; whether to checkpoint, or to refuse ───►
//! ```
//!
//! A shard decides from the last state that it has received, so no request causes a lookup. A shard without a table
//! under a quota sends nothing.

use forebay_core::admission::{Quota, QuotaId};
use forebay_core::size::ByteSize;
use serde::{Deserialize, Serialize};

/// The most partitions in one [`UsageReport`].
pub const REPORTED_PARTITIONS_MAX: usize = 1024;

/// What frees a quota's bytes. A deleted item can add as much to a stream as it frees.
#[must_use]
pub fn advice(stream_bytes: u64) -> String {
    let streams = match stream_bytes {
        0 => String::new(),
        bytes => format!(
            "; streams hold {}, which deletes of items add to and `forebay tail --set-retention` frees",
            ByteSize(bytes)
        ),
    };
    format!("ask an operator to raise the quota, or delete tables or items{streams}")
}

/// An admin command about quotas, for the system group's leader. Each is idempotent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum QuotaCommand {
    /// Lists the quotas with their usage.
    List,
    /// Stores the quota, in place of the one with the same pattern.
    Set(Quota),
    /// Removes the quota with this pattern.
    Remove(String),
}

/// A quota, and how much of it is used.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaUsage {
    /// The limits.
    #[serde(flatten)]
    pub quota: Quota,
    /// As of the last checkpoints.
    pub used_bytes: u64,
    /// The streams' part of those.
    pub stream_bytes: u64,
    /// The writes since then, each in full.
    pub unmerged_bytes: u64,
    /// Without indexes and streams.
    pub used_tables: u64,
    /// Puts and Updates are refused.
    pub is_full: bool,
}

/// A partition's size, according to its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionUsage {
    /// The quota of its table.
    pub quota: QuotaId,
    /// The table's id.
    pub table: u64,
    /// The group's id.
    pub group: u64,
    /// In its B-tree.
    pub bytes: u64,
    /// The writes since the last checkpoint, each in full.
    pub unmerged_bytes: u64,
}

/// A shard's report to the system group's leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageReport {
    /// Those that have changed, and now and then all.
    pub partitions: Vec<PartitionUsage>,
    /// The quotas whose state the shard wants.
    pub quotas: Vec<QuotaId>,
}

/// What shards enforce for a quota.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaState {
    /// The limits.
    pub quota: Quota,
    /// The partitions of all its tables. Without GAC servers, shards divide the units by these.
    pub partitions: u64,
    /// The bytes of their streams.
    pub stream_bytes: u64,
    /// The unmerged writes may exceed the quota's bytes, or may have freed some.
    pub wants_checkpoints: bool,
    /// Whether to refuse Puts and Updates. None while a new leader does not know.
    pub is_full: Option<bool>,
}

/// The response to a [`UsageReport`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaStates {
    /// The leader's. A new leader needs a report of all partitions.
    pub ballot: u64,
    /// None for a quota that was removed.
    pub states: Vec<(QuotaId, Option<QuotaState>)>,
}

macro_rules! json_encoding {
    ($($message:ty),*) => {$(
        impl $message {
            /// Encodes the message for another node.
            #[must_use]
            pub fn to_json(&self) -> Vec<u8> {
                serde_json::to_vec(self).expect("plain data serializes")
            }

            /// Decodes it. None if it is malformed.
            #[must_use]
            pub fn from_json(json: &[u8]) -> Option<Self> {
                serde_json::from_slice(json).ok()
            }
        }
    )*};
}
json_encoding!(UsageReport, QuotaStates);
