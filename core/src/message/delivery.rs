//! The parts of the [requests](super::ChangeRequest) with which services follow changes instead of polling.
//!
//! A shard keeps a *journal* of what has changed. A reader keeps only its cursor, so a lost response loses nothing.

use rkyv::{Archive, Deserialize, Serialize};

use crate::changes::Consumer;

/// How far a reader has followed a journal. The default is a reader that knows nothing.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct JournalCursor {
    /// Never 0. It changes when the journal starts again.
    pub journal: u64,
    /// The number of the last change that the reader has.
    pub after: u64,
}

/// The JSON in the first of [`ChangeReply::records`](super::ChangeReply::records), in response to a [`JournalCursor`].
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct JournalPage {
    /// For the next request. If it names another journal, the reader must forget what it knew.
    pub cursor: JournalCursor,
    /// Another page follows.
    pub has_more: bool,
    /// Ids, whose meaning depends on the request.
    pub changed: Vec<u64>,
    /// The ids of what is gone.
    pub removed: Vec<u64>,
}

/// One partition in a [`ChangeRequest::Read`](super::ChangeRequest::Read).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct LogRead {
    /// Its group.
    pub group: u64,
    /// Whose cursor.
    pub consumer: Consumer,
    /// The position and the timestamp up to which the consumer now has the records.
    pub delivered: Option<(u64, u64)>,
    /// That delivery was the pump's first, or its target throttled it or had no leader. The consumer's lag then does not
    /// mean that writes are too fast.
    pub was_impeded: bool,
    /// Of the configuration that the reader has. The response lists the partition if it has another.
    pub revision: u64,
}

/// The result of a [`LogRead`].
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum ReadOutcome {
    /// So many of the response's records, which are all that are applied. After 0, a follower learns of the next one.
    All(usize),
    /// So many, and more can be read at once. After 0, the acknowledgement must be repeated.
    Part(usize),
    /// An error's code and message.
    Failed(u16, String),
}
