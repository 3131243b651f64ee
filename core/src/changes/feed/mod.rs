//! The *feed*: the [change log](super) as the archive reads it, with its own positions and a running hash.
//!
//! ```text
//!   position   1       2      3       4      5                6      7
//!            Begin   Copy   Writes   Copy   Copy, complete   Tick   Writes …
//!            └────────────── the base ────────────────────┘
//! ```
//!
//! A *run* of the feed starts with [`Event::Begin`], has a random incarnation, and ends with [`Event::Stop`]. Replaying
//! a run from nothing gives the partition's items, once its base is complete. The child of a split begins a run of its
//! own, whose [`ParentRun`] names the parent's last record before the split. After `admin recover`, every control record
//! [names that recovery](RunUpdate::recovered_micros), so that readers can tell the run from those of the lost members.
//!
//! | module | job |
//! |---|---|
//! | `record` | the format of records |
//! | `state` | the replicated state: cursor, budget, progress of the base |
//! | `writer` | [`Feed`]: the leader's state machine, which makes the records |
//! | `unlogged` | [`UnloggedBase`]: a base that goes to the archive without passing through the group's log |

mod record;
mod state;
#[cfg(test)]
mod tests;
mod unlogged;
mod writer;

pub use record::{
    ArchiveRecord, Event, Head, ParentRun, Records, RunUpdate, Times, Writes, push_record,
};
pub(crate) use record::{push_numbers, take_numbers};
pub use state::{Base, FeedStatus, RunState, Stop, StopReason};
pub use unlogged::UnloggedBase;
pub use writer::{Feed, RecordStamp, TRIM_ROWS_MAX};
