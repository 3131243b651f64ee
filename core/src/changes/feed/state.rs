//! The replicated state of a feed. Control records carry it, and the group stores the newest in a row of its own.
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 8 | incarnation |
//! | 8 | 8 | budget in bytes |
//! | 16 | 8 | cursor |
//! | 24 | 8 | trimmed position |
//! | 32 | 8 | trimmed bytes |
//! | 40 | 8 | position of the stop; 0 while the feed runs |
//! | 48 | 1 | the last [`StopReason`]; 0 if there was none |
//! | 49 | 1 | 1 if the base is complete |
//! | 50 | the rest | the last key that the base has copied |

use rkyv::{Archive, Deserialize, Serialize};

use super::Head;
use super::record::{push_numbers, take, take_numbers};
use crate::key::KeyRef;

/// Why a run of a feed ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize, thiserror::Error)]
pub enum StopReason {
    /// The consumer asked for it: the table opted out, a backup has finished, or a new base is needed.
    #[error("archiving was turned off")]
    Requested = 1,
    /// The consumer fell too far behind.
    #[error("the backlog exceeded its budget")]
    Budget = 2,
    /// The backlog was discarded to free disk space.
    #[error("a disk was full")]
    DiskFull = 3,
    /// `forebay recover` may have lost records, or kept some that were never chosen (**Rule (recovered runs)**).
    #[error("a partition was recovered after the loss of its replicas")]
    Recovered = 4,
}

/// The end of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Stop {
    /// The feed runs. This is why the run before it ended, if there was one.
    Running(Option<StopReason>),
    /// The run's last record is at `position`. Later records only trim, and no consumer needs them.
    Stopped {
        /// Of the [stop record](super::Event::Stop).
        position: u64,
        /// Why.
        reason: StopReason,
    },
}

/// How far the copy sweep of a run has come.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Base {
    /// The keys up to this one are copied; empty at first.
    Copying(Vec<u8>),
    /// The run's records hold every item of the partition.
    Complete,
}

/// A run's incarnation, cursor, budget and base.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct RunState {
    /// Identifies the run.
    pub incarnation: u64,
    /// The leader stops the feed when the backlog exceeds this.
    pub budget_bytes: u64,
    /// The consumer has the records up to this position, or they were discarded. It only rises (**Rule (cursors)**).
    pub cursor: u64,
    /// The rows up to this position are deleted.
    pub trimmed: u64,
    /// Their bytes.
    pub trimmed_bytes: u64,
    /// Whether the run has ended.
    pub stop: Stop,
    /// How far its base is.
    pub base: Base,
}

impl RunState {
    /// Whether writes get records.
    #[must_use]
    pub fn is_running(&self) -> bool {
        matches!(self.stop, Stop::Running(_))
    }

    /// Its encoding.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let RunState { incarnation, budget_bytes, cursor, trimmed, trimmed_bytes, .. } = *self;
        let (stopped_at, reason) = match self.stop {
            Stop::Running(reason) => (0, reason),
            Stop::Stopped { position, reason } => (position, Some(reason)),
        };
        let mut bytes = Vec::new();
        push_numbers(
            &[incarnation, budget_bytes, cursor, trimmed, trimmed_bytes, stopped_at],
            &mut bytes,
        );
        bytes.extend([
            reason.map_or(0, |reason| reason as u8),
            u8::from(self.base == Base::Complete),
        ]);
        if let Base::Copying(after) = &self.base {
            bytes.extend_from_slice(after);
        }
        bytes
    }

    /// None unless this release could have written the bytes.
    #[must_use]
    pub fn from_bytes(mut bytes: &[u8]) -> Option<RunState> {
        use StopReason::{Budget, DiskFull, Recovered, Requested};
        let [incarnation, budget_bytes, cursor, trimmed, trimmed_bytes, position] =
            take_numbers(&mut bytes)?;
        let [code, is_complete] = take(&mut bytes)?;
        let reason =
            [Requested, Budget, DiskFull, Recovered].into_iter().find(|it| *it as u8 == code);
        let stop = match (position, reason) {
            (0, _) if code == 0 || reason.is_some() => Stop::Running(reason),
            (1.., Some(reason)) => Stop::Stopped { position, reason },
            _ => return None,
        };
        let base = match (is_complete, bytes) {
            (1, []) => Base::Complete,
            (0, after) if after.is_empty() || KeyRef::validate(after).is_ok() => {
                Base::Copying(after.to_vec())
            }
            _ => return None,
        };
        Some(RunState { incarnation, budget_bytes, cursor, trimmed, trimmed_bytes, stop, base })
    }
}

/// A feed's state and its head, as its leader reports them.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct FeedStatus {
    /// As of the head.
    pub state: RunState,
    /// The last record. It may still be in flight.
    pub head: Head,
}

impl FeedStatus {
    /// The last position that the consumer needs.
    #[must_use]
    pub fn end(&self) -> u64 {
        match self.state.stop {
            Stop::Running(_) => self.head.position,
            Stop::Stopped { position, .. } => position,
        }
    }

    /// Whether the run has ended, and none of its records waits for delivery. Only then can a new run begin.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        !self.state.is_running() && self.state.cursor >= self.end()
    }

    /// Bytes of the records that the replicas store.
    #[must_use]
    pub fn backlog_bytes(&self) -> u64 {
        self.head.offset_bytes.saturating_sub(self.state.trimmed_bytes)
    }

    /// The last position whose row may be deleted.
    #[must_use]
    pub fn trimmable(&self) -> u64 {
        if self.is_finished() { self.head.position } else { self.state.cursor }
    }

    /// Whether another [`Advance`](crate::message::FeedCommand::Advance) would free space. Each adds a row itself.
    #[must_use]
    pub fn is_trim_due(&self) -> bool {
        self.trimmable() > self.state.trimmed + 1
    }
}
