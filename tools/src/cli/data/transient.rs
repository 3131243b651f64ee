//! Tells the client errors that end by themselves from those that do not.

use std::time::Duration;

use forebay_core::message::ErrorCode;
use forebay_net::client::ClientError;

/// Longer than a node takes to restart.
pub(crate) const OUTAGE_MAX: Duration = Duration::from_secs(60);

/// Whether the error can end without anyone's intervention.
pub(crate) fn is_transient(error: &ClientError) -> bool {
    is_throttle(error) || is_outage(error)
}

pub(crate) fn is_throttle(error: &ClientError) -> bool {
    error.code() == Some(ErrorCode::Overloaded)
}

pub(crate) fn is_outage(error: &ClientError) -> bool {
    match error {
        ClientError::Timeout { .. }
        | ClientError::Unknown { .. }
        | ClientError::Lost(_)
        | ClientError::Connect { .. } => true,
        ClientError::Refused { code, .. } => matches!(
            code,
            ErrorCode::NotLeader
                | ErrorCode::LeadershipLost
                | ErrorCode::ShuttingDown
                | ErrorCode::ShardFailed
                | ErrorCode::TableNotActive
                | ErrorCode::WrongPartition
        ),
        _ => false,
    }
}
