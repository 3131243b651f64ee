//! Retried writes: how a write of the DynamoDB API takes effect once, although a router or an SDK sends it again.
//!
//! ```text
//!   router ── write, id 7, term 3 ──► leader ── entry, retry record with id 7 ──► every replica's RecentWrites
//!      │                                 † dies
//!      ├───── id 7, no term ────────► next leader ─┬─ has id 7 ─► the first attempt's response
//!      │                                           └─ lacks it ─► Absent: term 4, has all ids of the last 90 s
//!      └───── write, id 7, term 4 ──►
//! ```
//!
//! A leader executes a write only if its [`Stamp`] names the leader's own [`LeaderTerm`]. So a stamp without a term is a
//! lookup. A retry by an SDK begins with one, unless its router has throttled the previous attempt.
//!
//! **Rule (router's retry).** After an unknown outcome, a router has a write executed again only if a leader of a later
//! term lacks its id, and has every id since before the lost send. That proves that the lost send never takes effect:
//!
//! - It can be proposed only in the term that it names. A leader of a later term has every entry of that term that is
//!   ever chosen, because [an election](crate::paxos) discards the tails of earlier leaders.
//! - A split raises the epoch, so the terms of both halves are later than their parent's. The ids are kept by shard, so
//!   the child's member has all those of the parent's member.
//! - A member that was moved, rebuilt or restarted has skipped entries. Those were chosen before it skipped them, so it
//!   vouches only for the time since then. The same goes for ids that its memory has overwritten.
//! - Leader and router each measure a duration on their own monotonic clock. The router compares them when the response
//!   has arrived, so a delayed message can only make the proof fail.
//! - A forced recovery restores items without their ids. It begins a new era, and terms of two eras prove nothing.
//!
//! **Rule (lookup first).** Until a leader has looked up a retried write, every failure of it is an unknown outcome. The
//! lookup passes no throttle, lock or condition, and it sees the entries in flight. That leader refuses the write's
//! earlier attempts from then on. A router may skip the lookup only if it knows that no earlier attempt had an effect.
//!
//! No router knows when an SDK sent its earlier attempt. So an SDK's retry is executed whenever the leader lacks its id.
//!
//! The router derives a write's id from the SDK's invocation id, the access key, the request's body and the item's key.
//! A write without the header gets a random id. While a router has half of its limit of requests in flight, a retry
//! that needs a lookup gets status 500 instead.

mod formats;
mod recent;
mod routed;
#[cfg(test)]
mod tests;

use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128_with_seed};

use crate::ids::Ballot;

pub use formats::{Absent, RETURNED_BYTES_MAX, RetryRecord, Returned, Stamp};
pub use recent::{Found, RecentWrites};
pub use routed::RoutedWrite;

/// One attempt of an API call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Invocation {
    /// The same for all attempts of the call.
    pub hash: u128,
    /// 1 for the first attempt.
    pub attempt: u8,
}

impl Invocation {
    /// An attempt of the call that its SDK has named `id`. Calls that differ in one of the `parts` are different calls.
    #[must_use]
    pub fn new(id: &[u8], parts: &[&[u8]], attempt: u8) -> Invocation {
        let seed = parts.iter().fold(0, |seed, part| xxh3_64_with_seed(part, seed));
        Invocation { hash: xxh3_128_with_seed(id, seed), attempt }
    }

    /// The id of the call's write of one key. No call writes a key twice.
    ///
    /// The hash is not cryptographic. So 32 bits come from the table alone, and no client can construct a request that
    /// gets another table's returned values.
    #[must_use]
    pub fn write_id(self, table: u64, key: &[u8]) -> u128 {
        let hash = self.hash ^ u128::from(xxh3_64_with_seed(key, table));
        hash & (u128::MAX >> 32) | u128::from(table ^ table >> 32) << 96
    }
}

/// One write, as one HTTP request has asked for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteAttempt {
    /// See [`Invocation::write_id`].
    pub id: u128,
    /// A random number that tells HTTP requests with the same id apart.
    pub nonce: u32,
    /// See [`Invocation::attempt`].
    pub number: u8,
}

impl WriteAttempt {
    /// Whether the SDK has said that it is repeating the request.
    #[inline]
    #[must_use]
    pub fn is_retry(self) -> bool {
        self.number > 1
    }

    /// Whether both stand for the same write. Two requests that both claim to be the first attempt do not.
    #[must_use]
    pub fn is_same_write(self, other: WriteAttempt) -> bool {
        self.id == other.id && (self.nonce == other.nonce || self.is_retry() || other.is_retry())
    }
}

/// The period in which one leader serves a key without a split. A key's terms ascend within an era.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeaderTerm {
    /// The partition's epoch. It comes first, because the child of a split has ballots of its own.
    pub epoch: u64,
    /// The leader's ballot.
    pub ballot: Ballot,
}

impl LeaderTerm {
    /// No leader has this term.
    pub const NONE: LeaderTerm = LeaderTerm { epoch: 0, ballot: Ballot(0) };
}
