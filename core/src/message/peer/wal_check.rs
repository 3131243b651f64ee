//! The messages with which shards observe each other's WALs, so that a shard detects that it has
//! lost the end of its own.
//!
//! ```text
//!   A                                                        B
//!   ├─ Standing{incarnation 7, durable 9000} GroupBatch ────►│ every entry that B counts as accepted
//!   │                                                        │ by A lies below 9000 in A's WAL
//!   ╳ restarts                                               │
//!   │◄───────────────── Remembered{incarnation 7, 9000} ─────┤ the first message on every new connection
//!   │ did its WAL have incarnation 7, and reach 9000?        │
//! ```

use rkyv::{Archive, Deserialize, Serialize};

/// How far the sender's log is durable: everything that it has said so far rests on what is below. It goes
/// before each batch of groups' messages, in the same buffer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Standing {
    /// Of the log.
    pub incarnation: u64,
    /// Everything below is durable.
    pub durable_lsn: u64,
}

impl Standing {
    /// Its archive.
    #[must_use]
    pub fn to_bytes(&self) -> [u8; 16] {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&self.incarnation.to_le_bytes());
        bytes[8..].copy_from_slice(&self.durable_lsn.to_le_bytes());
        bytes
    }
}

const _: () = assert!(size_of::<ArchivedStanding>() == 16);

/// The [`Standing`] that the sender heard last of the receiver; zeros if it heard none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Remembered {
    /// Of the receiver's log.
    pub incarnation: u64,
    /// Everything below was durable.
    pub durable_lsn: u64,
}
