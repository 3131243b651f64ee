//! A partition's *change queue*: its writes with their old images, until a pump has delivered them to the table's
//! [indexes and stream](crate::derived).
//!
//! ```text
//!   leader: Queue ─► record ─► Paxos ─► apply ─┬─► the item, and the archive's feed row
//!                                              └─► a queue row ─► pump ─► derived tables ─► the row is trimmed
//! ```
//!
//! The queue lies beside the archive's [feed](crate::feed), in [reserved rows](crate::feed::rows). They differ in what
//! gives way to a slow consumer: the feed stops and leaves a gap, whereas the queue loses nothing and slows the writes.
//!
//! Every partition of a base table or a derived table logs its [`Config`] in its queue (**Rule F3**). At a split the
//! parent keeps the backlog. The child's first record names the parent's last one, and the pump delivers nothing of the
//! child before that.
//!
//! | module | job |
//! |---|---|
//! | `config` | what a partition does for its table's features |
//! | `record` | the format of records |
//! | `cursor` | how far each other region of a global table is |
//! | `queue` | [`Queue`]: the leader's state machine |

mod config;
mod cursor;
mod queue;
mod record;
#[cfg(test)]
mod tests;

pub use config::{BaseConfig, Config, IndexTarget, Limits, TTL_AGE_SECONDS_MAX};
pub use cursor::{Cursor, Cursors};
pub use queue::{Backfill, Inheritance, Lag, Queue, QueueStatus, State};
pub use record::{Body, Change, Control, Note, Place, Record, TRIM_ROWS_MAX};

/// The message of a write that is throttled because its table's indexes or stream lag. It starts with a cause that
/// released clients know.
pub const LAG_THROTTLE: &str = "TableWriteProvisionedThroughputExceeded: the table's indexes or its stream lag behind; \
     raise the indexes' capacity, or write more slowly";

/// Appends the length in 4 bytes, and the bytes.
pub(crate) fn push_part(part: &[u8], to: &mut Vec<u8>) {
    to.extend_from_slice(&(part.len() as u32).to_le_bytes());
    to.extend_from_slice(part);
}

/// The inverse of [`push_part`].
pub(crate) fn take_part<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = u32::from_le_bytes(bytes.split_off(..4)?.try_into().ok()?);
    bytes.split_off(..length as usize)
}
