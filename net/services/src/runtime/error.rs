//! Why a request failed. Errors are classified here alone, and by their codes and causes.

use std::net::SocketAddr;
use std::time::Duration;

use forebay_core::message::{ErrorCause, ErrorCode, HasCause};

/// One request's error response, or the lack of any response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct CallError {
    /// None if no response arrived.
    pub code: Option<ErrorCode>,
    /// What the error means beyond its code.
    pub cause: ErrorCause,
    /// For people.
    pub message: String,
    /// The delay that the shard advises before a retry.
    pub retry_after: Option<Duration>,
    /// The leader, according to a shard that does not lead.
    pub leader: Option<SocketAddr>,
}

/// What an error means for the sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Class {
    /// The route is right. Wait, and send the request there again.
    Throttled,
    /// The leader, the partition or its state has changed. Look it up again.
    Outdated,
    /// No response arrived. Try another shard.
    Silent,
    /// The route is right, but the error lasts until its cause is removed.
    Rejected,
}

impl Class {
    pub(crate) fn of(code: Option<ErrorCode>) -> Class {
        match code {
            None => Class::Silent,
            Some(ErrorCode::Overloaded) => Class::Throttled,
            Some(
                ErrorCode::ConditionFailed
                | ErrorCode::LeadershipLost
                | ErrorCode::NotLeader
                | ErrorCode::ShardFailed
                | ErrorCode::ShuttingDown
                | ErrorCode::TableNotActive
                | ErrorCode::UnknownTable
                | ErrorCode::WrongPartition,
            ) => Class::Outdated,
            Some(_) => Class::Rejected,
        }
    }

    pub(crate) fn keeps_route(self) -> bool {
        matches!(self, Class::Throttled | Class::Rejected)
    }
}

impl CallError {
    /// An error response without advice.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> CallError {
        CallError { code: Some(code), ..CallError::silent(message) }
    }

    /// No response arrived.
    pub fn silent(message: impl Into<String>) -> CallError {
        let (cause, message) = (ErrorCause::Other, message.into());
        CallError { code: None, cause, message, retry_after: None, leader: None }
    }

    pub(crate) fn unexpected(shard: SocketAddr) -> CallError {
        CallError::new(ErrorCode::MalformedMessage, format!("{shard} sent an unexpected response"))
    }

    pub(crate) fn class(&self) -> Class {
        Class::of(self.code)
    }

    /// Whether the error lasts until someone removes its cause.
    #[must_use]
    pub fn is_lasting(&self) -> bool {
        self.class() == Class::Rejected
    }

    /// Whether the request may have taken effect, or still may.
    pub(crate) fn is_outcome_unknown(&self) -> bool {
        !self.code.is_some_and(ErrorCode::had_no_effect)
    }
}

/// Why a service's step failed. Every step may be repeated.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClusterError {
    /// Normal after a throttle, or a change of leader or state. The service tries again soon.
    #[error("the partition is busy, or its leader or state has changed")]
    Stale,
    /// Any other error, which the service reports before it retries.
    #[error("{1}")]
    Failed(ErrorCause, String),
}

impl ClusterError {
    pub(crate) fn failed(message: String) -> ClusterError {
        ClusterError::Failed(ErrorCause::Other, message)
    }
}

impl HasCause for ClusterError {
    fn cause(&self) -> ErrorCause {
        if let ClusterError::Failed(cause, _) = self { *cause } else { ErrorCause::Other }
    }
}

impl HasCause for CallError {
    fn cause(&self) -> ErrorCause {
        self.cause
    }
}

impl From<CallError> for ClusterError {
    fn from(error: CallError) -> ClusterError {
        match error.class() {
            Class::Throttled | Class::Outdated => ClusterError::Stale,
            Class::Silent | Class::Rejected => ClusterError::Failed(error.cause, error.message),
        }
    }
}
