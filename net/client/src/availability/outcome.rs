//! How the client's errors count towards availability.

use forebay_wire::availability::Outcome;

use crate::error::{ClientError, Lost, UnknownCause};

impl ClientError {
    /// The outcome of an operation that ended with this error.
    #[must_use]
    #[doc(hidden)]
    pub fn outcome(&self) -> Outcome {
        use ClientError::*;
        match self {
            Refused { code, cause, .. } => Outcome::of_cause(*code, *cause),
            Timeout { .. } => Outcome::Timeout,
            Lost(lost) | Unknown { cause: UnknownCause::Lost(lost) } => lost.outcome(),
            Unknown { cause: UnknownCause::Timeout { .. } } => Outcome::Timeout,
            Unknown { cause: UnknownCause::LeadershipLost { .. } } => Outcome::NoLeader,
            Unknown { .. } | Protocol(_) => Outcome::ServerError,
            Connect { source, .. } => Outcome::of_io_error(source),
            InvalidKey(_)
            | InvalidItem(_)
            | InvalidExpression(_)
            | InvalidTable(_)
            | InvalidSegment { .. }
            | InvalidResume
            | DuplicateKey { .. }
            | TooLarge { .. } => Outcome::Rejected,
        }
    }
}

impl Lost {
    pub(crate) fn outcome(&self) -> Outcome {
        match self {
            Lost::Silent { .. } => Outcome::Timeout,
            _ => Outcome::Unreachable,
        }
    }
}
