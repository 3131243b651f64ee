//! Transactions: two-phase commit with item locks that never wait for each other.
//!
//! ```text
//!   coordinator ── Prepare ──► participants: evaluate, log locks with the final bytes
//!               ── Decide ───► home: the same for its own actions, then the receipt ◄── the commit point
//!               ── Commit ───► participants: write the items, delete the locks
//!               ── answer, and then Release ─► home: forget the participants
//!
//!   recovery, for locks older than a second ── Resolve ─► home: "committed", or raise the floor: "never"
//! ```
//!
//! A coordinator runs in a router or a client, and keeps nothing. The decision is stored at the *home*: the partition of
//! the first action, or for several tables a partition of [`HOME_TABLE`], which outlasts its unfinished commits
//! (**Rule (lasting home)**). A transaction within its home is one Decide.
//!
//! Two requests with one token can have different homes. So an attempt first *claims* its token for its home, in
//! [`HOME_TABLE`] (**Rule (token claims)**). A claim binds only its principal, but all principals share the receipt of
//! an equal request (**Rule (tokens)**).
//!
//! Locks, receipts, claims and the floor are [reserved rows](crate::changes::rows), so they share slots, checkpoints and snapshots
//! with the items (**Rule (lock rows)**). Each row and each item is an ordinary entry of its own. A step proposes its
//! entries in one turn, in an order in which every prefix is safe, and may run again from its start.
//!
//! The home stores no abort records. It has a *floor* instead: no attempt that began at or before it can commit
//! (**Rule (safe release)**, **Rule (attempt floor)**). An attempt that meets the floor by bad luck is followed by
//! another.
//!
//! A partition splits only while it has no locks. Its receipts stay with the parent, and the child refers coordinators
//! there. Clocks decide when recovery starts and how long receipts live, never atomicity.
//!
//! | module | job |
//! |---|---|
//! | `coordinator` | [`Coordinator`]: commits a transaction, or recovers one |
//! | `reader` | [`Reader`]: reads several items at one instant |
//! | `parts` | groups keys by partition |
//! | `participant` | [`serve`]: what a partition's leader does for each step |
//! | `evaluate` | conditions and updates of actions, and reads |
//! | `slices` | [`Slices`]: spreads expensive actions over several turns |
//! | `locks` | [`Locks`]: the leader's index of its rows, and its watches |
//! | `rows` | the stored formats |
//! | `token` | the names of a token's receipts and claims |
//!
//! A different request with a principal's token is a mismatch if the earlier one has committed. If that was cancelled
//! or is undecided, it runs, and at most one of the two commits. If the earlier one was for a single table that the new
//! request does not name, it is a mismatch whatever the outcome, for 30 s longer. Requests are equal only if they name
//! the same tables, so a table that was created again makes them differ.

mod coordinator;
mod evaluate;
mod locks;
mod participant;
mod parts;
mod reader;
mod rows;
mod slices;
#[cfg(test)]
mod tests;
mod token;

pub use coordinator::{Coordinator, Outcome, Request};
pub use locks::Locks;
pub use participant::{Demand, Leader, serve, sweep};
pub use parts::Located;
pub use reader::{ReadOutcome, Reader};
pub use rows::{Inheritance, locked_key};
pub use slices::Slices;

use crate::message::transact::{Failure, TransactReply, TransactRequest};

/// Actions or reads in one transaction.
pub const ACTIONS_MAX: usize = 100;
/// The size of all items that one transaction writes or reads.
pub const BYTES_MAX: u64 = 4 << 20;
/// How long a retry with the same token finds the receipt.
pub const RECEIPT_MICROS: u64 = 600_000_000;
/// The age at which recovery takes over an attempt.
pub const OVERDUE_MICROS: u64 = 1_000_000;
/// The hidden table whose partitions are the homes of transactions over several tables, and store all tokens' claims. It
/// has no items. The first transaction that needs it creates it.
///
/// Earlier versions did not reserve the name, so its random end keeps it apart from users' tables.
pub const HOME_TABLE: &str = "forebay.transactions.6d1c9a4be07f3258";
/// The message of a transaction that needs [`HOME_TABLE`] while that is being replaced.
pub const HOME_IS_DRAINING: &str =
    "the internal table for transactions is being replaced, which takes over ten minutes";
/// The message of a write whose key stayed locked. Its code is `Overloaded`, which released clients retry.
pub const CONFLICT: &str = "TransactionConflict: a transaction is in progress for the item";

/// The result of one request: any error counts as "outcome unknown".
pub type Response = Result<TransactReply, Failure>;

/// What the driver of a [`Coordinator`] or a [`Reader`] does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next<T> {
    /// After the pause, send all these at once, and pass on their responses together, in the same order.
    Round {
        /// Usually 0.
        pause_micros: u64,
        /// At least one.
        requests: Vec<TransactRequest>,
    },
    /// Answer the client, and send `afterwards` without waiting. Recovery makes up for any that is lost.
    Done {
        /// The answer.
        outcome: T,
        /// Requests that only tidy up.
        afterwards: Vec<TransactRequest>,
    },
}

impl<T> Next<T> {
    fn round(requests: Vec<TransactRequest>) -> Next<T> {
        Next::Round { pause_micros: 0, requests }
    }

    fn done(outcome: T) -> Next<T> {
        Next::Done { outcome, afterwards: Vec::new() }
    }
}
