//! Why a transaction failed.

use std::fmt;

use forebay_core::item::Item;
use forebay_core::message::transact::Reason;
use forebay_core::message::{ErrorCode, Kind};

use crate::availability::Outcome;
use crate::error::ClientError;
use crate::wire::item;

/// Why a transaction failed. The request wrote nothing, unless [`outcome_unknown`](Self::outcome_unknown) is true.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TransactionError {
    /// There is an entry for each action or read, in order. It is `None` for those that were not at fault.
    #[error("the transaction was cancelled: {}", list(.0))]
    Cancelled(Vec<Option<CancellationReason>>),
    /// An earlier request with the same token is still in progress. Retry to learn its outcome.
    #[error("an earlier request with this token is in progress")]
    InProgress,
    /// The token was used for other actions in the last ten minutes. Use a new token.
    #[error("the token was already used for other actions")]
    TokenMismatch,
    /// An error that other operations have too.
    #[error(transparent)]
    Client(#[from] ClientError),
}

impl TransactionError {
    /// Whether only concurrent writes cancelled the transaction, so that a retry may succeed.
    #[must_use]
    pub fn is_conflict(&self) -> bool {
        matches!(self, TransactionError::Cancelled(reasons)
            if reasons.iter().flatten().all(|it| *it == CancellationReason::Conflict))
    }

    /// Whether the transaction may have committed, or may still commit. A retry with its token tells which.
    #[must_use]
    pub fn outcome_unknown(&self) -> bool {
        match self {
            TransactionError::InProgress => true,
            TransactionError::Client(error) => error.outcome_unknown(),
            _ => false,
        }
    }

    pub(super) fn cancelled(reasons: Vec<Option<Reason>>) -> TransactionError {
        let reasons = reasons.into_iter().map(|it| it.map(CancellationReason::new).transpose());
        reasons.collect::<Result<_, _>>().map_or_else(Into::into, TransactionError::Cancelled)
    }

    pub(super) fn availability(&self) -> Outcome {
        match self {
            TransactionError::Client(error) => error.outcome(),
            _ => Outcome::Rejected,
        }
    }
}

/// Why one action or read cancelled its transaction.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum CancellationReason {
    /// Its condition does not hold. It has the current item, if that exists and `return_old_on_failure` was set.
    ConditionFailed(Option<Item>),
    /// Another transaction holds the item, or a write changed the item during the read.
    Conflict,
    /// The update does not fit the current item, or its result is invalid.
    Invalid {
        /// The error that a single write would get.
        code: ErrorCode,
        /// For a person.
        message: String,
    },
}

impl CancellationReason {
    fn new(reason: Reason) -> Result<CancellationReason, ClientError> {
        Ok(match reason {
            Reason::ConditionFailed(old) => CancellationReason::ConditionFailed(
                item(old.as_deref(), Kind::TransactReply).map_err(ClientError::Protocol)?,
            ),
            Reason::Conflict | Reason::OwnToken => CancellationReason::Conflict,
            Reason::Invalid(failure) => CancellationReason::Invalid {
                code: ErrorCode::from_wire(failure.code).unwrap_or(ErrorCode::InvalidRequest),
                message: failure.message,
            },
        })
    }
}

impl fmt::Display for CancellationReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            CancellationReason::ConditionFailed(_) => "the condition failed",
            CancellationReason::Conflict => "another write is in progress for the item",
            CancellationReason::Invalid { message, .. } => message,
        })
    }
}

fn list(reasons: &[Option<CancellationReason>]) -> String {
    let reasons = reasons.iter().enumerate();
    let named = reasons.filter_map(|(at, it)| Some(format!("position {at}: {}", it.as_ref()?)));
    named.collect::<Vec<_>>().join("; ")
}
