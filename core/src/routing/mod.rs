//! Where a request goes, and what is done when it comes back without an answer.
//!
//! ```text
//!                    what is known of the nodes: Candidates
//!                        │ who leads, who can be asked      ▲ "the leader is …"
//!                        ▼                                  │
//!   time, random ──► Attempt ──► Send { to, until } ──► the shell's connection ──► answered: done
//!                     ▲  │  └──► Wait { nanos }                   │
//!                     │  └─────► GiveUp(why)                      │
//!                     └────────────── Event ◄─────────────────────┘ no answer, or a refusal
//! ```
//!
//! One state machine for everybody who sends requests: the client, the load generator and the
//! simulator's clients. It does no I/O; whoever uses it connects, sends and sleeps as it says, and keeps
//! a table of whom it knows, behind [`Candidates`].
//!
//! | what happened | a write | a read |
//! |---|---|---|
//! | not sent, the connection broke | another connection or node | the same |
//! | not sent, time is up | [`Reason::Timeout`] or [`Reason::Unreachable`] | the same |
//! | sent, the connection broke | **[`Reason::Unknown`]** | sent again once, then [`Reason::Lost`] |
//! | sent, time is up | **[`Reason::Unknown`]** | sent again once at half time, then [`Reason::Timeout`] |
//! | "the leader is …" | sent to that leader | the same |
//! | nobody is known to lead, or the node stops | after a pause, to another node | the same |
//! | its state is too old for the read | | to the leader, if it is known, or another node |
//! | the partition was divided, and is described so | [`Reason::Refused`] at once: the description is old | the same |
//! | the node does not know the partition | to the next node; if none does, or none that does can be asked for a second, the description is old | the same |
//! | the node is busy | sent again after its pause, [`Policy::retries_max`] times | the same |
//! | the shard failed, or lost its leadership, with it begun | **[`Reason::Unknown`]**; the next one goes to another node | to another node |
//! | refused otherwise | [`Reason::Refused`] | the same |
//!
//! All of it ends with the deadline, and each attempt has what those before it left.
//!
//! **What is sent again.** A request of which no byte was handed to a socket; one that a shard refused
//! before it began it; and reads. Never a write that may have reached a node, and that holds for plain
//! Puts too, though doing one twice leaves the same item: between its two executions another client's
//! write may be acknowledged, and the second execution would undo it.
//!
//! ```text
//!   this client   Put x=1 ───────────── no answer ── Put x=1 again ─► done
//!   another                Put x=2 ─► done                             reads 1: its own write is gone
//! ```
//!
//! No condition on the item's value tells the two executions apart, and neither would returned old
//! values. So the outcome is unknown, and only the application, which may know that nobody else writes
//! this item, can repeat it. DynamoDB's own SDKs do repeat such writes; Forebay's clients do not, because
//! a history with them is not linearizable.
//!
//! **Where partitions are** say their records ([`PartitionRecord`]): range, group, members and their
//! addresses. Whoever knows all of them keeps a [`RouteMap`].
//!
//! **What an attempt does not know**: keys, tables, partitions. A request is for one group, whose members are
//! among the [`Candidates`]. Where those come from is the shell's: a table's description, or the record
//! of one partition with its members, nearest first. A description that all nodes contradict ends the
//! attempt as refused; whoever has a newer one begins another attempt, with the same deadline.

mod attempt;
mod map;
mod record;
#[cfg(test)]
mod tests;

pub use attempt::{Attempt, Event, Policy, Reason, Refusal, Request, Step};
pub use map::{Route, RouteMap};
pub use record::{KeyRange, PartitionRecord, SEPARATOR_BYTES_MAX, Separator};

/// What may be expected of a candidate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// A request may be given to it, at once or after one attempt to connect.
    Ready,
    /// It failed, and will not be tried again for so long.
    Resting {
        /// From now on.
        nanos: u64,
    },
    /// It failed, and may be tried again.
    Due,
}

/// Those who may have a member of the group that a request is for, as the caller knows them: one place
/// on each node. What is remembered here is a guess and is never trusted: a shard that does not lead does
/// not begin the request, whoever sends it there.
pub trait Candidates {
    /// How the caller names a place.
    type At: Clone + PartialEq;

    /// Who leads the group, as far as it is known.
    fn leader(&mut self) -> Option<Self::At>;
    /// `at` leads the group: it says so itself, or another one does.
    fn leads(&mut self, at: &Self::At);
    /// `at` does not lead the group, or cannot be reached.
    fn does_not_lead(&mut self, at: &Self::At);
    /// How many nodes are known.
    fn count(&mut self) -> usize;
    /// The place on the node of this number, which is less than [`Candidates::count`]; None if it has
    /// none. Those to be preferred come first.
    fn nth(&mut self, number: usize) -> Option<Self::At>;
    /// What may be expected of it.
    fn state(&mut self, at: &Self::At) -> State;
    /// It is [`State::Due`] and wanted: to be tried, if nobody does, while requests go elsewhere.
    fn wake(&mut self, _at: &Self::At) {}
    /// Nobody else can be asked at the moment. Whoever may know of more nodes is to be tried.
    fn search(&mut self) {}
}

/// The pause after `failures` failures in a row: twice as long each time, from `first` up to `longest`.
/// Half of it is `random`, so that those who were refused together do not come back together.
#[must_use]
pub fn pause_nanos(first: u64, longest: u64, failures: u32, random: u64) -> u64 {
    let doubled = first.saturating_mul(1 << failures.saturating_sub(1).min(32));
    let half = doubled.min(longest) / 2;
    half + ((u128::from(half) * u128::from(random)) >> 64) as u64
}
