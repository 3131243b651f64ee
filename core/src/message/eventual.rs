//! Eventually consistent reads, which any storage replica may answer, and their staleness.
//!
//! ```text
//!   version 1   GetRequest ──────────────────────────► leader ──► GetReply
//!   version 2   Eventual { GetRequest, limit } ─► any storage replica ──► Lagging { GetReply, Lag }
//! ```
//!
//! Get, Query, Scan, BatchGet and their replies have a second version that wraps the first. A
//! strong read keeps version 1, so that nodes of both versions understand it. A version 1 Get or
//! Query that is not marked consistent is also served by any storage replica, but without the lag.
//!
//! DynamoDB calls this choice ConsistentRead, and does not report the age of an eventual read.
//! Forebay reports it, and lets the reader set a limit.

use rkyv::util::AlignedVec;
use rkyv::{Archive, Serialize};

/// Of the messages here, beside version 1 of the ones that they wrap.
pub const EVENTUAL_VERSION: u16 = 2;

/// A read that any storage replica may answer from what it has applied.
#[derive(Debug, Archive, Serialize)]
pub struct Eventual<R> {
    /// The read; what it says of consistency does not count.
    pub read: R,
    /// Refuse ([`super::ErrorCode::TooStale`]) if the state may be older; 0: any age will do.
    pub staleness_max_millis: u32,
}

/// Appends the payload of a Get, Query, Scan or BatchGet of this version as an [`Eventual`] read with this limit. An
/// archive's root is at its end, so the limit can follow without serializing the read again.
pub fn append_with_staleness_max(
    out: &mut AlignedVec,
    (version, payload): (u16, &[u8]),
    staleness_max_millis: u32,
) {
    let limit = u64::from(staleness_max_millis).to_le_bytes();
    let former_bytes = if version == EVENTUAL_VERSION { limit.len() } else { 0 };
    out.extend_from_slice(&payload[..payload.len() - former_bytes]);
    out.extend_from_slice(&limit);
}

/// How far a replica's state may be behind the leader's.
///
/// | offset | bytes | field | meaning |
/// |---|---|---|---|
/// | 0 | 8 | `behind_slots` | entries that the leader has told of and that are not in the state |
/// | 8 | 8 | `age_millis` | since the replica last knew that its state was everything chosen; all ones: it never knew |
///
/// The leader reports 0 and 0. A follower derives both from its leader's messages and acknowledged heartbeats, by its
/// own clock. The age includes the time that entries are queued on the link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize)]
#[rkyv(derive(Clone, Copy, Debug))]
pub struct Lag {
    /// See the table.
    pub behind_slots: u64,
    /// See the table.
    pub age_millis: u64,
}

const _: () = {
    assert!(size_of::<ArchivedLag>() == 16);
    assert!(core::mem::offset_of!(ArchivedLag, age_millis) == 8);
};

impl Lag {
    /// Of a state that is everything chosen.
    pub const NONE: Lag = Lag { behind_slots: 0, age_millis: 0 };
    /// An age that is not known.
    pub const UNKNOWN_AGE: u64 = u64::MAX;

    /// Of an answer that was gathered from states with both lags.
    #[must_use]
    pub fn max(self, other: Lag) -> Lag {
        Lag {
            behind_slots: self.behind_slots.max(other.behind_slots),
            age_millis: self.age_millis.max(other.age_millis),
        }
    }
}

impl From<&ArchivedLag> for Lag {
    fn from(lag: &ArchivedLag) -> Lag {
        Lag { behind_slots: lag.behind_slots.to_native(), age_millis: lag.age_millis.to_native() }
    }
}

/// The answer to an [`Eventual`] read.
#[derive(Debug, Archive, Serialize)]
pub struct Lagging<R> {
    /// The answer.
    pub reply: R,
    /// Of the state that it was read from.
    pub lag: Lag,
}

#[cfg(test)]
mod tests;
