//! Request routing: where a request goes, and when it is retried.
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
//! The client, the load generator and the simulator's clients all use this one state machine. It
//! does no I/O. Its caller connects, sends and sleeps as instructed, and keeps its knowledge of the
//! nodes behind [`Candidates`].
//!
//! | event | a write | a read |
//! |---|---|---|
//! | not sent, the connection broke | tries another connection or node | the same |
//! | not sent, the deadline passed | [`Reason::Timeout`] or [`Reason::Unreachable`] | the same |
//! | sent, the connection broke | **[`Reason::Unknown`]** | resent once, then [`Reason::Lost`] |
//! | sent, the deadline passed | **[`Reason::Unknown`]** | resent once at half of the timeout, then [`Reason::Timeout`] |
//! | "the leader is …" | sent to that leader | the same |
//! | no leader is known, or the node is shutting down | sent to another node after a pause | the same |
//! | the replica is too stale for the read | | sent to the leader if it is known, or to another node |
//! | the partition was split, and a newer description exists | [`Reason::Refused`] immediately: the caller's description is stale | the same |
//! | the node does not know the partition | sent to the next node; the description is stale if no node knows it, or none that does is reachable for a second | the same |
//! | the node is busy | resent after the advised delay, up to [`Policy::retries_max`] times | the same |
//! | the shard failed or lost leadership after it started the request | **[`Reason::Unknown`]**; the next request goes to another node | sent to another node |
//! | any other refusal | [`Reason::Refused`] | the same |
//!
//! All sends of a request share one deadline.
//!
//! **What is resent.** Reads, requests of which no byte reached a socket, and requests that a shard
//! refused before it started them. A write that may have reached a node is never resent. This
//! includes plain Puts, although they look idempotent: another client's write may be acknowledged
//! between the two executions, and the second would undo it.
//!
//! ```text
//!   this client   Put x=1 ───────────── no answer ── Put x=1 again ─► done
//!   another                Put x=2 ─► done                             reads 1: its own write is gone
//! ```
//!
//! Neither a condition on the item's value nor returned old values can tell the two executions
//! apart. So the outcome is unknown, and only the application can decide to repeat the write, for
//! example because it is the item's only writer. DynamoDB's own SDKs do repeat such writes.
//! Forebay's clients do not, because the resulting histories are not linearizable.
//! Only the writes of the DynamoDB API have ids, with which a router can [retry](crate::retry) them.
//!
//! **Partition records** ([`PartitionRecord`]) give each partition's key range, group, members and
//! addresses. A [`RouteMap`] indexes all of them.
//!
//! **An attempt knows nothing of keys, tables or partitions.** A request is for one group, whose
//! members are among the [`Candidates`]. The shell supplies those, from a table's description or
//! from one partition's record, nearest first. If all nodes contradict the description, the attempt
//! ends as refused. A caller with a newer description then starts another attempt with the same
//! deadline.

mod attempt;
mod boundaries;
mod map;
mod record;
#[cfg(test)]
mod tests;

pub use attempt::{Attempt, Event, NodeRefusal, Policy, Reason, Request, Step};
pub use boundaries::BoundaryQuery;
pub use map::{Route, RouteMap};
pub use record::{KeyRange, PartitionRecord, SEPARATOR_BYTES_MAX, Separator};

/// The connection state of a candidate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// It can take a request, immediately or after one attempt to connect.
    Ready,
    /// It has failed, and is backing off.
    Resting {
        /// The remaining backoff.
        nanos: u64,
    },
    /// It has failed, and its backoff is over.
    Due,
}

/// The caller's view of the shards that may hold a member of the request's group: one per node.
/// This knowledge is only a hint. A wrong guess is safe, because a shard that is not the leader
/// never starts a request that needs the leader.
pub trait Candidates {
    /// The caller's address type for a shard.
    type At: Clone + PartialEq;

    /// The group's leader, if one is known.
    fn leader(&mut self) -> Option<Self::At>;
    /// Records that `at` is the leader, according to itself or to another member.
    fn leads(&mut self, at: &Self::At);
    /// Records that `at` is not the leader, or is unreachable.
    fn does_not_lead(&mut self, at: &Self::At);
    /// How many nodes are known.
    fn count(&mut self) -> usize;
    /// The shard on node `number`, which is less than [`Candidates::count`]; None if that node has
    /// no such shard. Preferred nodes come first.
    fn nth(&mut self, number: usize) -> Option<Self::At>;
    /// The connection state of `at`.
    fn state(&mut self, at: &Self::At) -> State;
    /// Starts reconnecting to a shard that is [`State::Due`], unless that is already happening,
    /// while requests go elsewhere.
    fn wake(&mut self, _at: &Self::At) {}
    /// Called when no other node is reachable. The caller should try any source that may know more
    /// nodes.
    fn search(&mut self) {}
}

/// The backoff after `failures` consecutive failures. It doubles from `first` up to `longest`. Half
/// of it is `random`, so that clients that were refused together do not retry together.
#[must_use]
pub fn pause_nanos(first: u64, longest: u64, failures: u32, random: u64) -> u64 {
    let doubled = first.saturating_mul(1 << failures.saturating_sub(1).min(32));
    let half = doubled.min(longest) / 2;
    half + ((u128::from(half) * u128::from(random)) >> 64) as u64
}
