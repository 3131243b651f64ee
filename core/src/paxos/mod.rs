//! Multi-Paxos, as a sans-IO state machine for each member of each group.
//!
//! ```text
//!    frames, log completions, commands              effects, in order
//!   ┌───────────────────────────────┐             ┌────────────────────────────────────┐
//!   │ Message{from, entries}        │             │ PersistPromise, PersistEntries     │
//!   │ Persisted{upto}   LogFailed   │   Replica   │ Send{to, message}                  │
//!   │ Applied  Checkpointed Trimmed ├──► step ───►│ Chosen{slot}   Discard   MayTrim   │
//!   │ SnapshotInstalled             │  (At: now,  │ Leads  StepsDown                   │
//!   │ Tick                          │  liveness,  │ NeedsSnapshot  Removed             │
//!   └───────────────────────────────┘   random)   └────────────────────────────────────┘
//!     propose · change · split · hand_over · begin_read / check_read
//! ```
//!
//! The shell stages entry bytes, appends them to the shard's WAL, and sends them over the network.
//! The state machine knows only slots, ballots and handles. It reads no clock and draws no random
//! numbers: both come in [`At`], together with the [`crate::liveness::Liveness`] that all groups of
//! the shard share. An idle group therefore sends no message and has no timer.
//!
//! # The shell's contract
//!
//! * The shell carries effects out in order, and persists in the order of the [`PersistId`]s.
//!   Effects of a later input come after those that are still waiting.
//! * The shell stages a message's entries first. If only some fit, it passes the message in with
//!   those. **If not even the first fits, it drops the message.** Without its entries, the message
//!   would be answered as a duplicate or a gap, and the leader would immediately resend everything,
//!   over and over, while the member has no space. After silence, the leader waits for
//!   [`Settings::resend_nanos`] instead.
//! * The shell may shorten a range that it sends, and sends nothing if it lacks the range's first
//!   entry. The protocol treats both as a lost message.
//! * The state machine owns a handle from [`Replica::propose`], or from the message that brought
//!   the entry, until [`Effect::Discard`] or until the slot is applied.
//! * [`Input::Trimmed`] never exceeds [`Effect::MayTrim`]. It may lag, to keep entries that a
//!   follower lacks.
//!
//! # The protocol
//! This follows Lamport, "Paxos Made Simple", sections 2 and 3. Snapshots, leases and disks that
//! lose data are handled as in Chandra, Griesemer and Redstone, "Paxos Made Live" (PODC'07, section
//! 5).
//!
//! 1. *Canvass* (`election`): a storage replica without a live leader asks whether a quorum would
//!    promise its ballot. This pre-vote changes no state, so a member behind a broken link cannot
//!    disrupt the group.
//! 2. *Prepare*: a quorum promises durably, and each member reports what it has accepted above its
//!    chosen watermark.
//! 3. *Learn* (`learning`): for each slot, the candidate takes the value with the highest ballot, fetches it if
//!    necessary, and accepts it under its own ballot. Members hold prefixes, so there are no gaps.
//!    If corrupt logs leave too few members that can report on a slot, the candidate stops.
//! 4. *Lead*: the leader proposes a no-op under its own ballot, and serves once that is chosen and
//!    applied.
//! 5. *Accept*: the leader pipelines ranges of slots, and followers acknowledge cumulatively what
//!    is durable. A slot that a quorum holds durably is chosen.
//!
//! # Where each rule is enforced
//!
//! `core/README.md` lists the rules with their tests.
//!
//! | rule | where |
//! |---|---|
//! | An acceptor accepts slot n only if it holds n−1 | `journal::put` |
//! | A new leader serves nothing until all that it learned is chosen under its own ballot and applied | `leader` |
//! | A member with a corrupt range answers "unknown", never "empty" | `acceptor`, `election` |
//! | A lease is valid only under the epochs that were current when the ballot won | `lease` |
//! | A member promises a higher ballot only after its support has expired or was relinquished | `lease::may_promise` |
//! | A restarted member first waits one lease duration | `lease::may_promise`, `liveness` |
//! | An entry adds or removes one member, after an entry of the leader's own ballot is chosen | `leader::change` |
//! | A learner has no vote | `membership` |
//! | No entry follows a change until majorities of both configurations accept it | `leader` |
//! | A candidate needs a majority of every configuration that its promises reveal | `election` |
//! | A slot is trimmed only when two storage replicas' checkpoints contain it | `leader` |
//! | After proposing a split, a leader proposes no write and serves no strong read for the upper half | `split` |
//! | A split for another epoch or other members has no effect, on any member | `split` |
//! | One split at a time, and none while a replica is missing or lacks its own checkpoint | `split` |
//! | A forced member needs all survivors' promises, and serves nothing until its release | `forced` |
//! | A failed WAL write is final: the member steps down | [`Input::LogFailed`] |
//! | A member stops if the leader contradicts its chosen entries | `contradiction` |
//!
//! Not implemented: fast quorums; flexible quorums, except for the reports in promises
//! (`election`); and reads confirmed by a round of messages. A leader without a lease rejects
//! strong reads.

mod acceptor;
mod backoff;
pub mod ballot;
mod configurations;
mod contradiction;
mod effect;
mod election;
mod encoding;
mod follower;
mod forced;
mod input;
mod journal;
mod leader;
mod learning;
mod lease;
mod membership;
mod message;
mod offered;
mod replica;
mod replication;
mod settings;
mod split;

#[cfg(test)]
mod tests;

pub use ballot::MemberNumber;
pub use effect::{Effect, Handle, PersistId};
pub use election::Campaign;
pub use encoding::{CONFIGURATION_AT_BYTES_MAX, CONFIGURATION_BYTES_MAX};
pub use input::{At, Figures, Input, Recovered, RoleName};
pub use journal::Held;
pub use leader::{NotBegun, NotProposed, PeerProgress};
pub use lease::{NotServed, ReadGrant};
pub use membership::{
    Az, Change, ChangeRefused, Configuration, MEMBERS_MAX, Member, MemberId, MemberRole,
    VOTERS_PER_AZ_MAX,
};
pub use message::{
    BallotRefusal, ConfigurationAt, EntryKind, Message, Offered, Payload, PromiseReport, Run,
};
pub use replica::Replica;
pub use settings::Settings;
pub use split::{NotSplit, SplitEntry, SplitTerms};
