//! Requests to the partitions of a table that is being [restored](crate::table::Restore) or rolled back.
//! They need a node's or an
//! operator's certificate, and no capacity limit applies to them.

use rkyv::{Archive, Serialize};

use super::{BatchWriteRequest, ScanRequest};
use crate::digest::Digest;

/// Only the partition's leader serves it. Every request may be repeated.
#[derive(Debug, Archive, Serialize)]
pub enum RestoreRequest<'a> {
    /// Stores any number of items. The reply is a [`BatchWriteReply`](super::BatchWriteReply).
    Load {
        /// The end of the sender's lease. The shard proposes nothing after it, so a delayed request cannot overwrite
        /// a client's write once the table is open.
        deadline_unix_millis: u64,
        /// The items.
        batch: BatchWriteRequest<'a>,
    },
    /// Reads one page. In the [`PageReply`](super::PageReply), `items` holds only their
    /// [`Digest`](crate::digest::Digest).
    Digest(ScanRequest<'a>),
    /// Writes to an open table for a rollback, each item only if it is still the expected one (**Rule (rollback)**).
    /// In the [`BatchWriteReply`](super::BatchWriteReply), an item that already has its new value counts as written,
    /// and any other as `ConditionFailed`. Since cluster version 18.
    Replace {
        /// The shard proposes nothing after it, so a delayed request cannot outlive its rollback.
        deadline_unix_millis: u64,
        /// The puts and deletes.
        batch: BatchWriteRequest<'a>,
        /// The [`item_digest`] that each operation expects.
        expected: Vec<[u8; 16]>,
    },
}

// A message is found by its size, so no new variant may be larger than the released `Digest`.
const _: () = assert!(
    size_of::<ArchivedRestoreRequest<'_>>() == 8 + size_of::<super::ArchivedScanRequest<'_>>()
);

/// Stands for an encoded item, or for its absence, in [`RestoreRequest::Replace`].
#[must_use]
pub fn item_digest(item: Option<&[u8]>) -> [u8; 16] {
    item.map_or(Digest::EMPTY, |it| Digest::of(&[], it)).to_bytes()
}
