//! A partition's *change log*: its writes, each stored once, until every consumer has them.
//!
//! ```text
//!   leader ─► record ─► Paxos ─► apply ─┬─► the item
//!                                       └─► one row of the log
//!
//!   … trimmed │ 41  42  43  44  45  46  47 │ head
//!             ▲       ▲       ▲           ▲
//!       global index  archive  region     stream, local indexes        a cursor each
//! ```
//!
//! A pump reads the rows after a consumer's cursor, delivers them, and acknowledges them. The leader then logs one
//! record, which stores the cursors and [trims](crate::trim) the rows up to the lowest, equally on every replica. No
//! consumer waits for another. A log that nobody writes to gets no records.
//!
//! | consumer | cursor | at its budget |
//! |---|---|---|
//! | each global index, the local indexes, the stream | a [`Consumer`]'s | writes are slowed, and then rejected |
//! | each other region | [`Cursor`] | the cursor is dropped, and a copy follows |
//! | the archive | in [`feed::RunState`] | its run ends, and a new base follows the gap |
//!
//! # Rows
//!
//! The log has two sequences of [reserved rows](rows). The *queue* holds the changes with their old images, and the
//! partition's [`Config`] (**Rule (logged settings)**). The archive reads the same rows: such a *shared* change
//! contains its [feed] record. What no other consumer reads is in the feed's own rows: bases, ticks, and the changes that
//! concern no index, stream or region. So a base never counts against an index's budget.
//!
//! A stalled archive must not keep old images without end. When it [holds](Queue::held) a sixteenth of its budget in
//! shared rows, or a disk is full, new changes get a feed row too. The queue is then trimmed around the held rows.
//!
//! # Splits
//!
//! The parent keeps the backlog. The child's first record [names](Note::after) the parent's last one, and a consumer gets
//! nothing from the child before its own cursor in the parent has passed that.
//!
//! # Before cluster version 14
//!
//! No change is shared, indexes and stream have [one cursor](Consumer::All), and a record trims at most 64 rows. Positions
//! and rows are the same, so [the switch](Queue::upgrade) moves no data and waits for no consumer.
//!
//! | module | job |
//! |---|---|
//! | `log` | [`ChangeLog`]: turns a write into one record for all consumers |
//! | `queue` | [`Queue`]: the configuration, cursors and trims of all consumers but the archive |
//! | `consumer`, `cursor` | the progress of derived tables, and of other regions |
//! | `brake` | slows writes to the rate of deliveries |
//! | [`feed`] | the archive's records, runs and cursor |
//! | `record`, [`rows`] | the format of the queue's records, and the rows that each record writes |
//! | `old_image` | reduces an old image to what the consumers need |
//! | `search` | finds the archive's position among shared rows |
//! | [`check`] | the verifications that a partition runs |
//! | `config`, `status` | what the coordinator tells a partition, and what its leader reports |

mod brake;
pub mod check;
mod config;
mod consumer;
mod cursor;
pub mod feed;
mod log;
mod old_image;
mod queue;
mod record;
pub mod rows;
mod search;
mod status;
#[cfg(test)]
mod tests;

pub use config::{BaseConfig, Config, IndexTarget, Limits, TTL_AGE_SECONDS_MAX, has_expired};
pub use consumer::{Consumer, LAG_THROTTLE};
pub use cursor::{Cursor, Cursors};
pub use log::{Cause, ChangeLog, FULL_DISK_BUDGET_PART, LeaderWrite, QueuePhase, RecordBuffers};
pub use old_image::ChangedIndexes;
pub use queue::{Backfill, Inheritance, Queue, Span, State, Tail};
pub use record::{Body, Change, Control, Note, Place, Record, TRIM_ROWS_MAX};
pub use search::Search;
pub use status::{ConsumerStatus, Lag, QueueStatus};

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
