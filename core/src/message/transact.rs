//! The steps of [transactions](crate::transaction), from coordinators to the leaders of partitions.
//!
//! A step is routed like a write: after a lost reply, only its coordinator may send it again.

use rkyv::{Archive, Deserialize, Serialize};

use super::{ErrorCause, ErrorCode, ErrorDetail, HasCause};
use crate::expression::{Condition, Projection, Update};

/// One step, for the partition that holds `key` (**Rule (steps by key)**). The reply is a [`TransactReply`].
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct TransactRequest {
    /// Table id.
    pub table: u64,
    /// An encoded key, or any other position in the key order.
    pub key: Vec<u8>,
    /// What the leader does.
    pub step: Step,
}

/// A position in a table. It stands for the partition that holds it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Archive, Serialize, Deserialize)]
pub struct Address {
    /// Table id.
    pub table: u64,
    /// See [`TransactRequest::key`].
    pub key: Vec<u8>,
}

impl Address {
    /// The request that takes a step here.
    #[must_use]
    pub fn request(&self, step: Step) -> TransactRequest {
        TransactRequest { table: self.table, key: self.key.clone(), step }
    }
}

/// One try to commit a transaction.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Archive, Serialize, Deserialize,
)]
pub struct Attempt {
    /// When it began, in microseconds since 1970.
    pub start_micros: u64,
    /// Random.
    pub id: u64,
}

/// What a lock says about its transaction: enough to learn the decision.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Identity {
    /// The lock's attempt.
    pub attempt: Attempt,
    /// The name of the transaction's receipt: a hash of the client's request token, and for a principal also of the
    /// actions (**Rule (tokens)**). All attempts of a request share it.
    pub token: u64,
    /// Where the decision is made.
    pub home: Address,
}

/// The one home at which a token may commit (**Rule (token claims)**).
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Claim {
    /// The token, the home, and the latest attempt that has claimed the token for that home.
    pub identity: Identity,
    /// A hash of the name of the home's table.
    pub name_hash: u64,
}

/// The two names under which a claim can bind a principal (**Rule (tokens)**).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct ClaimNames {
    /// A hash of the token and the principal.
    pub own: u64,
    /// The hash of the token alone. A claim with this name counts while the principal has no claim of its own.
    pub shared: u64,
}

/// What an [`Action`] does to its item.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Verb {
    /// Stores it.
    Put,
    /// Changes or creates it.
    Update(Update),
    /// Removes it.
    Delete,
    /// Nothing: only the condition counts.
    Check,
}

/// One write or check of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Action {
    /// The item of a put; otherwise the key attributes.
    pub item: Vec<u8>,
    /// What it does.
    pub verb: Verb,
    /// The transaction commits only if this holds for the current item.
    pub condition: Option<Condition>,
    /// Return the current item when the condition fails.
    pub return_old_on_failure: bool,
}

/// One read of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Get {
    /// The key attributes.
    pub key: Vec<u8>,
    /// Return only these attributes.
    pub projection: Option<Projection>,
}

/// See [`Step::Decide`].
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Decide {
    /// The transaction.
    pub identity: Identity,
    /// A hash of all its actions.
    pub digest: u64,
    /// The home's own actions, by position.
    pub actions: Vec<(u8, Action)>,
    /// A locked key of each prepared part.
    pub participants: Vec<Address>,
    /// Their latest prepare time.
    pub prepared_micros: u64,
    /// The size of their new items.
    pub prepared_bytes: u64,
    /// False after a Prepare has failed: the home only looks for a receipt, and gathers reasons.
    pub may_commit: bool,
    /// The group whose ancestors have no receipt for the token; see [`TransactReply::Inherited`].
    pub consulted: Option<u64>,
}

/// See [`TransactRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Step {
    /// Evaluates these actions, by position, and locks their keys. Sent once (**Rule (send once)**).
    Prepare(Identity, Vec<(u8, Action)>),
    /// To the home: prepares its own actions, logs the receipt, and commits them. Sent once (**Rule (send once)**).
    Decide(Decide),
    /// To an ancestor of the home: looks for a receipt.
    Lookup {
        /// See [`Identity::token`].
        token: u64,
        /// See [`Decide::digest`].
        digest: u64,
    },
    /// Writes the attempt's items, and removes its locks.
    Commit {
        /// It has committed.
        attempt: Attempt,
        /// See [`Commitment::commit_micros`].
        commit_micros: u64,
    },
    /// Removes all that the partition holds of an attempt that has aborted, or whose Commits are all chosen.
    Release(Attempt),
    /// To the home, and then to its ancestors: tells whether the attempt has committed. If not, it never will.
    Resolve {
        /// The attempt.
        attempt: Attempt,
        /// See [`Identity::token`].
        token: u64,
    },
    /// Reads items that no transaction has locked.
    Read {
        /// By position.
        gets: Vec<(u8, Get)>,
        /// A [`Step::Validate`] will follow.
        watches: bool,
    },
    /// Confirms that nothing has written or locked these keys since a [`Step::Read`].
    Validate {
        /// Encoded keys, by position.
        keys: Vec<(u8, Vec<u8>)>,
        /// From the read's reply.
        slot: u64,
    },
    /// From a node's own recovery, for all partitions that the shard leads: lists the attempts that seem abandoned, and
    /// deletes some old receipts. It needs a node's certificate, and has no table or key.
    Overdue {
        /// How long receipts are kept.
        receipt_micros: u64,
    },
    /// To the token's partition of the home table, before each attempt.
    Claim {
        /// For the attempt.
        claim: Claim,
        /// The attempt of a claim for another home, under which nothing has committed or can commit.
        replaces: Option<Attempt>,
        /// The group whose ancestors have no claim that counts; see [`TransactReply::Inherited`].
        consulted: Option<u64>,
    },
    /// To an ancestor of that partition: looks for a claim.
    FindClaim {
        /// See [`Identity::token`].
        token: u64,
    },
    /// A [`Step::Claim`] that binds only one principal.
    ClaimAs {
        /// For the attempt.
        claim: Claim,
        /// Where the claim is stored.
        names: ClaimNames,
        /// The attempt of a claim for another request, under which nothing has committed or can commit.
        replaces: Option<Attempt>,
        /// The group whose ancestors have no claim that counts; see [`TransactReply::Inherited`].
        consulted: Option<u64>,
    },
    /// A [`Step::FindClaim`] for one principal.
    FindClaimAs(ClaimNames),
}

/// Why an action cancelled its transaction.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub enum Reason {
    /// Its condition does not hold. It has the current item, if that exists and was asked for.
    ConditionFailed(Option<Vec<u8>>),
    /// Another transaction has locked its key, or has written it during a read.
    Conflict,
    /// Another attempt with the same token has locked its key. Clients never see this reason (**Rule (receipts)**).
    OwnToken,
    /// It does not fit the current item, or its result is invalid.
    Invalid(Failure),
}

/// An error of a step, from a shard or from the way there.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Failure {
    /// An [`ErrorCode`]. A lost reply is [`ErrorCode::LeadershipLost`].
    pub code: u16,
    /// For a person.
    pub message: String,
    /// When trying again can help; otherwise 0.
    pub retry_after_micros: u64,
    /// The cause. It is no part of the archive: a rejected step's travels in the reply's [`Envelope`](super::Envelope).
    #[rkyv(with = rkyv::with::Skip)]
    pub detail: ErrorDetail,
}

impl Failure {
    /// One without a retry delay.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Failure {
        let detail = ErrorDetail::default();
        Failure { code: code as u16, message: message.into(), retry_after_micros: 0, detail }
    }

    /// The same failure with this cause.
    #[must_use]
    pub fn because(self, cause: ErrorCause) -> Failure {
        Failure { detail: cause.into(), ..self }
    }

    /// Whether it has this code.
    #[must_use]
    pub fn is(&self, code: ErrorCode) -> bool {
        self.code == code as u16
    }
}

impl HasCause for Failure {
    fn cause(&self) -> ErrorCause {
        self.detail.cause
    }
}

/// What one action or read has cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Cost {
    /// Its position.
    pub position: u8,
    /// Half units, already doubled.
    pub halves: u64,
    /// The size of the item that it writes or reads.
    pub bytes: u64,
}

/// The home's word that an attempt has committed.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Commitment {
    /// The request's own, or an earlier one with its token.
    pub attempt: Attempt,
    /// Later than all prepare times (**Rule (commit time)**).
    pub commit_micros: u64,
    /// The partitions that may still need a [`Step::Commit`].
    pub participants: Vec<Address>,
    /// The partition that keeps that list, until it gets a [`Step::Release`].
    pub keeper: Option<Address>,
    /// Of the home's own actions, if this request has evaluated them.
    pub costs: Vec<Cost>,
}

/// The reply to a [`TransactRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub enum TransactReply {
    /// A Commit or a Claim is chosen, a Release is proposed, or a Validate has found no change.
    Done,
    /// The locks are chosen (**Rule (durable locks)**).
    Prepared {
        /// The prepare time.
        time_micros: u64,
        /// Of each action.
        costs: Vec<Cost>,
    },
    /// The attempt has committed.
    Committed(Commitment),
    /// This partition has no receipt. After a Resolve or a Lookup, that is final unless it names its parent.
    Absent(Option<Address>),
    /// The home has split off recently, and its ancestors may have a receipt. Look there, and Decide again.
    Inherited {
        /// For [`Decide::consulted`].
        group: u64,
        /// The first to ask.
        parent: Address,
    },
    /// The token has a receipt for other actions.
    Mismatch,
    /// The reasons, by position.
    Cancelled(Vec<(u8, Reason)>),
    /// The partition holds only the keys at these positions, as bits. It did nothing.
    Elsewhere(u128),
    /// The attempt cannot commit. Another may, if it begins at this time or soon after.
    Stale(u64),
    /// The step was invalid or throttled. Unlike an error reply, this proves that the attempt has not committed here.
    Rejected(Failure),
    /// What a Read has found.
    Items {
        /// For [`Step::Validate`].
        slot: u64,
        /// For each read.
        items: Vec<(Cost, Option<Vec<u8>>)>,
    },
    /// See [`Step::Overdue`].
    Overdue {
        /// Each with the partition that holds its rows.
        attempts: Vec<(Identity, Address)>,
        /// More receipts are due: ask again without a pause.
        is_behind: bool,
    },
    /// The token has this claim.
    Claimed(Claim),
}

// A larger variant would move the fields of the messages that released binaries send.
const _: () = assert!(size_of::<ArchivedStep>() == 112 && size_of::<ArchivedTransactReply>() == 80);
